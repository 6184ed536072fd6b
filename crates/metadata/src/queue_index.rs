//! Finds the virtual host of a queue by its ID. Shards know only the ID.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::RwLock;
use queue::QueueId;
use topology::Topology;

use crate::vhost::Vhost;

/// The queues of all virtual hosts. It is locked after a topology, if both are needed.
#[derive(Debug, Default)]
pub(crate) struct QueueIndex(RwLock<BTreeMap<QueueId, Weak<Vhost>>>);

impl QueueIndex {
    pub(crate) fn vhost_of(&self, queue: QueueId) -> Option<Arc<Vhost>> {
        self.0.read().get(&queue)?.upgrade()
    }

    /// Changes the topology of `vhost`, and indexes the result.
    ///
    /// The index stays locked during the change. A shard hears of a new queue before the change returns, and must find it.
    pub(crate) fn update<R>(
        &self,
        vhost: &Weak<Vhost>,
        topology: &mut Topology,
        change: impl FnOnce(&mut Topology) -> R,
    ) -> R {
        let mut index = self.0.write();
        let result = change(topology);
        for queue in topology.take_changed_queues() {
            match topology.find_queue_by_id(queue) {
                Some(_) => index.insert(queue, Weak::clone(vhost)),
                None => index.remove(&queue),
            };
        }
        result
    }

    /// Removes the queues of a deleted virtual host.
    pub(crate) fn remove_all(&self, topology: &Topology) {
        let mut index = self.0.write();
        topology.all_queues().for_each(|record| _ = index.remove(&record.id));
    }
}

#[cfg(test)]
mod tests {
    use amqp::FieldTable;
    use topology::{ConnectionId, QueueDeclare, QueueLocation, ShardId};

    use super::*;
    use crate::Directory;
    use crate::events::Cause;

    #[test]
    fn the_index_follows_declarations_and_deletions() {
        let directory = Directory::new("node", "/", &[]);
        let [first, second] = ["first", "second"].map(|name| {
            directory.put_vhost(name, None);
            directory.vhost(name).expect("it was created above")
        });
        let declare = QueueDeclare {
            name: "q",
            server_named: false,
            passive: false,
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments: &FieldTable::default(),
            connection: ConnectionId(1),
        };
        first.apply(Cause::Elsewhere, |topology| {
            topology.create_queue(QueueId(1), QueueLocation::LocalMemory(0), &declare)
        });
        second.replay(|topology| topology.create_queue(QueueId(2), QueueLocation::LocalMemory(0), &declare));
        let delays = first.replay(|topology| topology.create_delays("later", QueueId(3), ShardId(0))[1].id);
        let found = || [QueueId(1), QueueId(2), delays].map(|id| directory.vhost_of(id).map(|it| it.name().to_owned()));
        assert_eq!(found(), ["first", "second", "first"].map(|name| Some(name.to_owned())));

        first.apply(Cause::Elsewhere, |topology| [1, 3].map(|id| topology.delete_queue(QueueId(id))));
        assert_eq!(found(), [None, Some("second".to_owned()), None]);
        directory.clear();
        assert_eq!(found(), [None, None, None]);
    }
}
