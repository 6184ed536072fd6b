//! The metadata of a cluster's only node, without what is lost in damage that was accepted.
//!
//! The consensus core hands out a lost entry as an empty one. Here it would take more along: changes of a run count in their order, so all that came
//! behind a lost one would be passed over. So the log is applied before the node leads, and the outcome is stored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cluster::{FIRST_INDEX, PROPOSED_TAG};
use durable::{METADATA, Orphan, for_each_entry, orphans};
use metadata::{Change, LostEntries, Op, PLACE_BITS, RECOVERED_VHOST, declaration_of, index_of, record_for};
use queue::QueueId;
use shards::replica_snapshot;
use storage::{Index, StorageError};
use topology::ShardId;

use super::items::Items;
use super::state::encode;
use super::{NAME, ReplicatedMetadata};

impl ReplicatedMetadata {
    /// The last entry that is contained.
    pub(crate) fn applied(&self) -> Index {
        self.state.applied
    }

    /// Goes on without what is lost. Queues with messages come back without a record: under the name by which messages were published to them, if there
    /// is one. A node that `is_recovering` can have missed the virtual host of a queue that follows its log.
    ///
    /// # Errors
    /// The disk.
    pub(crate) fn pass_over_damage(&mut self, is_recovering: bool) -> Result<(), StorageError> {
        let shards = Arc::clone(&self.shards);
        let store = shards.store();
        // If the whole log is lost, streams still have their own files.
        let (compacted, end) =
            store.log().status(METADATA).map_or((Index(0), Index(0)), |it| (it.compacted.0, it.last));
        let mut lost = LostEntries { behind: end.max(self.state.applied), ..LostEntries::default() };
        if self.state.applied < compacted && compacted > FIRST_INDEX {
            lost.up_to = compacted;
        }
        let applied = self.state.applied.max(compacted);
        for_each_entry(store.log(), METADATA, applied, end, |stored| {
            lost.between.extend(stored.lost.is_some().then_some(stored.index.0));
            Ok::<(), StorageError>(())
        })?;
        let known: Vec<QueueId> = shards
            .table()
            .shard_ids()
            .flat_map(|shard| shards.directory().queues_at(topology::QueueLocation::Durable(shard)))
            .map(|(queue, _)| queue)
            .collect();
        let first_lost = if lost.up_to > Index(0) { Some(0) } else { lost.between.first().copied() };
        let follows_loss = |queue| first_lost.is_some_and(|first| index_of(queue) > first);
        let is_affected = |queue: QueueId| (lost.may_have(queue) || follows_loss(queue)) && !known.contains(&queue);
        let affected = orphans(store, shards.table().shard_count(), replica_snapshot::saved_queues, &is_affected)?;
        let (orphans, later): (Vec<_>, Vec<_>) = affected.into_iter().partition(|queue| lost.may_have(queue.id));
        let declarations: BTreeSet<QueueId> = later.iter().map(|queue| declaration_of(queue.id)).collect();
        if orphans.is_empty() && lost.between.is_empty() && lost.up_to == Index(0) {
            return Ok(());
        }
        let mut orphans: BTreeMap<QueueId, Orphan> = orphans.into_iter().map(|orphan| (orphan.id, orphan)).collect();
        self.has_gaps = true;
        self.adopt(&mut orphans, applied);
        for_each_entry(store.log(), METADATA, applied, end, |stored| {
            self.state.applied = stored.index;
            match &stored.lost {
                Some(left) => self.pass_over(stored.index, left, &mut orphans),
                None if stored.tag != PROPOSED_TAG || stored.payload.is_empty() => {}
                None => {
                    self.clear_way_for(&declarations, stored.index, &stored.payload);
                    self.apply_entry(stored.index, &stored.payload);
                }
            }
            Ok::<(), StorageError>(())
        })?;
        orphans.extend(self.detach_delays_without_exchange(later).into_iter().map(|orphan| (orphan.id, orphan)));
        // New queues get other identities.
        let last = orphans.keys().map(|queue| Index(index_of(*queue))).fold(lost.behind, Index::max);
        if is_recovering && last > lost.behind {
            // With a second virtual host, the queues go to this one, in which no user has permissions.
            shards.directory().put_vhost(RECOVERED_VHOST, None);
        }
        self.adopt(&mut orphans, last);
        self.has_gaps = false;
        self.state.applied = last;
        self.compaction.replaced(last);
        store.snapshots().store(NAME, &[encode(&shards, &self.state)]).map(drop)
    }

    /// The streams that have files on this node and a declaration in the directory or the unapplied log, with their shards.
    ///
    /// # Errors
    /// The log cannot be read.
    pub(crate) fn declared_streams(&self) -> Result<Vec<(ShardId, QueueId)>, StorageError> {
        let (store, mut shards) = (self.shards.store(), BTreeMap::new());
        for shard in self.shards.table().shard_ids() {
            let queues = self.shards.directory().queues_at(topology::QueueLocation::Durable(shard));
            shards.extend(queues.into_iter().map(|(queue, _)| (queue, shard)));
        }
        if let Some(status) = store.log().status(METADATA) {
            for_each_entry(store.log(), METADATA, self.state.applied.max(status.compacted.0), status.last, |stored| {
                let items = Items::new(&stored.payload).into_iter().filter(|_| stored.tag == PROPOSED_TAG);
                for (place, (.., change)) in (0..).zip(items.flatten().flatten()) {
                    let id = QueueId(stored.index.0 << PLACE_BITS | place).of_stream();
                    shards.extend(change.op.new_queue().map(|(.., shard)| (id, shard)));
                }
                Ok::<(), StorageError>(())
            })?;
        }
        let stored = store.streams().unrestored().into_iter().map(QueueId);
        Ok(stored.filter_map(|stream| Some((*shards.get(&stream)?, stream))).collect())
    }

    /// Makes the declarations of these queues in an intact entry succeed. A shard has data of each, so it succeeded originally. The
    /// creation of its virtual host, or the deletion of its predecessor, may be among the lost changes.
    fn clear_way_for(&mut self, queues: &BTreeSet<QueueId>, index: Index, payload: &[u8]) {
        for (place, (.., change)) in (0..).zip(Items::new(payload).into_iter().flatten().flatten()) {
            let id = QueueId(index.0 << PLACE_BITS | place);
            let Some((name, ..)) = change.op.new_queue().filter(|_| queues.contains(&id)) else { continue };
            let directory = self.shards.directory();
            directory.put_vhost(&change.vhost, None);
            let deletion = directory.vhost(&change.vhost).and_then(|vhost| match change.op {
                Op::DeclareDelays { .. } => {
                    vhost.read().delays_of(name).map(|_| Op::DeleteExchange { name: name.into(), if_unused: false })
                }
                // The change itself deletes this predecessor, and keeps its bindings.
                Op::RecreateQueue { previous, .. }
                    if vhost.read().find_queue(name).is_some_and(|it| it.id == previous) =>
                {
                    None
                }
                _ => vhost.read().find_queue(name).map(|predecessor| Op::DeleteQueue { id: predecessor.id }),
            });
            if let Some(op) = deletion {
                self.declare(&Change { vhost: change.vhost.clone(), op }, id);
            }
        }
    }

    /// Returns those of these queues that hold the messages of a delayed exchange whose declaration is lost. Their records are removed,
    /// but their shards keep the messages.
    fn detach_delays_without_exchange(&self, mut queues: Vec<Orphan>) -> Vec<Orphan> {
        let directory = self.shards.directory();
        queues.retain(|queue| {
            let Some((vhost, record)) = directory.vhost_of(queue.id).zip(directory.queue_record(queue.id)) else {
                return false;
            };
            record.delays.is_some() && vhost.read().find_exchange(&record.name).is_none()
        });
        for queue in &queues {
            let Some(vhost) = directory.vhost_of(queue.id) else { continue };
            vhost.apply(metadata::events::Cause::Elsewhere, |topology| {
                topology.delete_queue(queue.id);
                topology.take_orphans();
            });
        }
        queues
    }

    /// Makes records for the queues that were declared up to an entry, and takes them out.
    fn adopt(&mut self, orphans: &mut BTreeMap<QueueId, Orphan>, up_to: Index) {
        for (id, orphan) in std::mem::take(orphans) {
            if index_of(id) > up_to.0 {
                orphans.insert(id, orphan);
            } else if self.shards.directory().queue_record(id).is_none() {
                let change = record_for(self.shards.directory(), &orphan);
                self.declare(&change, id);
            }
        }
    }

    /// An entry is lost, and this is left of it, unchecked. The queues that it declared come back with what can be read of their records.
    fn pass_over(&mut self, index: Index, left: &[u8], orphans: &mut BTreeMap<QueueId, Orphan>) {
        tracing::error!(entry = %index, "a metadata change was lost to corruption; check exchanges, bindings, users and policies");
        let items = Items::new(left).into_iter().flatten();
        for (place, (.., mut change)) in (0..).zip(items.map_while(Result::ok)) {
            let (Op::DeclareQueue(declare) | Op::RecreateQueue { declare, .. }) = &mut change.op else { continue };
            let id = QueueId(index.0 << PLACE_BITS | place);
            // The orphan stays, because corruption can have changed the type, and with it the ID, of the declared queue.
            let orphan = orphans.get(&id).or_else(|| orphans.get(&id.of_stream()));
            if let Some(name) = orphan.and_then(|orphan| orphan.name.clone()) {
                declare.name = name.into();
            }
            self.declare(&change, id);
        }
        self.adopt(orphans, index);
    }

    fn declare(&mut self, change: &Change, id: QueueId) {
        if let Err(error) = self.apply(change, id, metadata::events::Cause::Elsewhere) {
            tracing::error!(queue = id.0, %error, "cannot recreate a queue whose definition was lost");
        }
    }
}
