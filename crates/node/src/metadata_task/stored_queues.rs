//! Reads the durable queues and the placement from the metadata of a stopped node.

use std::collections::BTreeMap;

use durable::METADATA;
use metadata::{AdminOp, Change, Op, PLACE_BITS, PLACEMENT, declaration_of, snapshot};
use queue::QueueId;
use storage::{Index, Log, Snapshots, StorageError};
use topology::ShardId;

use super::NAME;
use super::items::Items;
use super::state::decode_header;
use crate::placement::StoredPlacement;

/// The result is for a report. It can include queues whose declaration was refused.
#[derive(Debug, Default)]
pub(crate) struct StoredQueues {
    /// The shard of each queue and delayed exchange, by virtual host and name.
    pub(crate) shards: BTreeMap<(Box<str>, Box<str>), ShardId>,
    /// The keys of `shards`, by the ID of their declaration.
    names: BTreeMap<QueueId, (Box<str>, Box<str>)>,
    /// The record of each virtual host, for the conditions of later changes.
    vhosts: BTreeMap<Box<str>, AdminOp>,
    pub(crate) placement: StoredPlacement,
}

impl StoredQueues {
    /// # Errors
    /// The snapshot or the log cannot be read.
    pub(crate) fn read(snapshots: &Snapshots, log: &Log) -> Result<Self, StorageError> {
        let (mut stored, mut applied) = (Self::default(), Index(0));
        let loaded = snapshots.load(NAME)?;
        let directory = loaded.as_ref().and_then(|loaded| decode_header(&loaded.contents));
        if let Some((_, index, changes)) = directory.and_then(|(_, directory)| snapshot::decode(directory).ok()) {
            applied = index;
            changes.flatten().for_each(|change| stored.add(&change, None));
        }
        let Some(status) = log.status(METADATA) else { return Ok(stored) };
        durable::for_each_entry(log, METADATA, applied.max(status.compacted.0), status.last, |entry| {
            let items = Items::new(&entry.payload).into_iter().filter(|_| entry.tag == cluster::PROPOSED_TAG);
            for (place, (.., change)) in (0..).zip(items.flatten().flatten()) {
                stored.add(&change, Some(QueueId(entry.index.0 << PLACE_BITS | place)));
            }
            Ok::<(), StorageError>(())
        })?;
        Ok(stored)
    }

    /// A declaration in the log has its ID from its position.
    fn add(&mut self, change: &Change, position: Option<QueueId>) {
        if let Op::DeleteQueue { id } | Op::RecreateQueue { previous: id, .. } = &change.op
            && let Some(key) = self.names.remove(&declaration_of(*id))
        {
            self.shards.remove(&key);
        }
        if let Some((name, id, shard)) = change.op.new_queue() {
            let key = (Box::from(&*change.vhost), Box::from(name));
            if !self.shards.contains_key(&key) {
                self.shards.insert(key.clone(), shard);
                self.names.insert(declaration_of(position.unwrap_or(id)), key);
            }
        }
        if let Op::Admin(op) = &change.op {
            let record = self.vhosts.get(&change.vhost);
            let is_skipped = matches!(&**op, AdminOp::Conditional { expected, .. } if expected.as_deref() != record);
            match op.unconditional() {
                _ if is_skipped => {}
                put @ AdminOp::PutVhost(_) => _ = self.vhosts.insert(change.vhost.clone(), put.clone()),
                AdminOp::DeleteVhost => {
                    self.vhosts.remove(&change.vhost);
                    self.shards.retain(|(vhost, _), _| **vhost != *change.vhost);
                }
                AdminOp::SetParameter { component, name, value } if **component == *PLACEMENT => {
                    self.placement.add(name, &serde_json::from_str(value).unwrap_or_default());
                }
                _ => {}
            }
        }
    }
}
