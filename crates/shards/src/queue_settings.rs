//! How shards learn from the metadata which queues there are, and how they behave.
//!
//! A node that starts, or was cut off, goes through the metadata's past: also through a length limit or a time to live that was lifted long ago. No queue may
//! act on that. So a queue's leader goes by its own metadata, whatever another node says, and a node that starts says nothing before it has reached the present.

use queue::{Op, QueueId, Settings};
use topology::QueueRecord;

use crate::shards::Shards;

impl Shards {
    /// A queue was declared. Called under the topology's lock: ops of clients that find the record come behind this one.
    pub fn queue_created(&self, record: &QueueRecord) {
        if !self.withholds(record) {
            self.send_ops(record.shard, vec![create(record)]);
        }
    }

    /// A policy changed what counts for a queue.
    pub fn queue_settings_changed(&self, record: &QueueRecord) {
        self.configure_stream(record);
        if !self.is_elsewhere(record.shard) && !self.withholds(record) {
            self.send_ops(record.shard, vec![Op::Configure { queue: record.id, settings: record.machine_settings() }]);
        }
    }

    /// The metadata was replaced by another node's, with changes that were not seen one by one.
    pub fn metadata_replaced(&self) {
        for vhost in self.directory().vhosts() {
            for record in vhost.read().queues() {
                if self.has_queues_of(record.shard) {
                    self.queue_settings_changed(record);
                } else {
                    self.configure_stream(record);
                }
            }
        }
    }

    /// The metadata has all that was declared before this node started: shards hear what has come of it, and may lead.
    pub fn metadata_known(&self) {
        let withheld = self.withheld.lock().take().unwrap_or_default();
        for vhost in self.directory().vhosts() {
            let topology = vhost.read();
            topology.queues().for_each(|record| self.configure_stream(record));
            for record in topology.all_queues().filter(|record| withheld.contains(&record.id)) {
                self.send_ops(record.shard, vec![create(record)]);
            }
        }
        self.directory().set_knows_metadata();
        self.wake_replicas();
    }

    /// How a queue behaves by this node's metadata; `None` if it is not there yet, or not any more.
    pub(crate) fn queue_settings(&self, queue: QueueId) -> Option<Settings> {
        let vhosts = self.directory().vhosts();
        vhosts.iter().find_map(|vhost| Some(vhost.read().find_queue_by_id(queue)?.machine_settings()))
    }

    /// Whether news of a queue waits for [`Self::metadata_known`].
    fn withholds(&self, record: &QueueRecord) -> bool {
        self.is_durable(record.shard) && self.withheld.lock().as_mut().map(|all| all.insert(record.id)).is_some()
    }
}

fn create(record: &QueueRecord) -> Op {
    Op::Create { queue: record.id, settings: record.machine_settings() }
}
