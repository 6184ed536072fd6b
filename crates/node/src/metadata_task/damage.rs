//! The metadata of a cluster's only node, without what is lost in damage that was accepted.
//!
//! The consensus core hands out a lost entry as an empty one. Here it would take more along: changes of a run count in their order, so all that came
//! behind a lost one would be passed over. So the log is applied before the node leads, and the outcome is stored.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster::{FIRST_INDEX, PROPOSED_TAG};
use durable::{METADATA, Orphan, for_each_entry, orphans};
use metadata::{Change, LostEntries, Op, PLACE_BITS, index_of, record_for};
use queue::QueueId;
use shards::replica_snapshot;
use storage::{Index, StorageError};

use super::items::Items;
use super::state::encode;
use super::{NAME, ReplicatedMetadata};

impl ReplicatedMetadata {
    /// The last entry that is contained.
    pub(crate) fn applied(&self) -> Index {
        self.state.applied
    }

    /// Goes on without what is lost. Queues with messages come back without a record: under the name by which messages were published to them, if there
    /// is one.
    ///
    /// # Errors
    /// The disk.
    pub(crate) fn pass_over_damage(&mut self) -> Result<(), StorageError> {
        let shards = Arc::clone(&self.shards);
        let store = shards.store();
        let Some(status) = store.log().status(METADATA) else { return Ok(()) };
        let mut lost = LostEntries { behind: status.last.max(self.state.applied), ..LostEntries::default() };
        if self.state.applied < status.compacted.0 && status.compacted.0 > FIRST_INDEX {
            lost.up_to = status.compacted.0;
        }
        let applied = self.state.applied.max(status.compacted.0);
        for_each_entry(store.log(), METADATA, applied, status.last, |stored| {
            lost.between.extend(stored.lost.is_some().then_some(stored.index.0));
            Ok::<(), StorageError>(())
        })?;
        let known: Vec<QueueId> = (0..shards.settings().durable_shards)
            .flat_map(|shard| shards.directory().queues_of_shard(shards.durable_shard(shard)))
            .map(|(queue, _)| queue)
            .collect();
        let is_lost = |queue: QueueId| lost.may_have(queue) && !known.contains(&queue);
        let orphans = orphans(store, shards.settings().durable_shards, replica_snapshot::saved_queues, &is_lost)?;
        if orphans.is_empty() && lost.between.is_empty() && lost.up_to == Index(0) {
            return Ok(());
        }
        let mut orphans: BTreeMap<QueueId, Orphan> = orphans.into_iter().map(|orphan| (orphan.id, orphan)).collect();
        self.has_gaps = true;
        self.adopt(&mut orphans, applied);
        for_each_entry(store.log(), METADATA, applied, status.last, |stored| {
            self.state.applied = stored.index;
            match &stored.lost {
                Some(left) => self.pass_over(stored.index, left, &mut orphans),
                None if stored.tag != PROPOSED_TAG || stored.payload.is_empty() => {}
                None => self.apply_entry(stored.index, &stored.payload),
            }
            Ok::<(), StorageError>(())
        })?;
        // New queues get other identities.
        let last = orphans.keys().map(|queue| Index(index_of(*queue))).fold(lost.behind, Index::max);
        self.adopt(&mut orphans, last);
        self.has_gaps = false;
        self.state.applied = last;
        self.compaction.replaced(last);
        store.snapshots().store(NAME, &[encode(&shards, &self.state)]).map(drop)
    }

    /// Makes records for the queues that were declared up to an entry, and takes them out.
    fn adopt(&mut self, orphans: &mut BTreeMap<QueueId, Orphan>, up_to: Index) {
        for (id, orphan) in std::mem::take(orphans) {
            if index_of(id) <= up_to.0 {
                let change = record_for(self.shards.directory(), &orphan);
                self.declare(&change, id);
            } else {
                orphans.insert(id, orphan);
            }
        }
    }

    /// An entry is lost, and this is left of it, unchecked. The queues that it declared come back with what can be read of their records.
    fn pass_over(&mut self, index: Index, left: &[u8], orphans: &mut BTreeMap<QueueId, Orphan>) {
        tracing::error!(entry = %index, "a metadata change was lost to corruption; check exchanges, bindings, users and policies");
        let items = Items::new(left).into_iter().flatten();
        for (place, (.., mut change)) in (0..).zip(items.map_while(Result::ok)) {
            let Op::DeclareQueue(declare) = &mut change.op else { continue };
            let id = QueueId(index.0 << PLACE_BITS | place);
            if let Some(name) = orphans.remove(&id).and_then(|orphan| orphan.name) {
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
