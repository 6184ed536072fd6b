//! What can still be said of entries that are lost in damage that was accepted.
//!
//! A queue numbers its messages itself, so an entry that is lost would number all later ones otherwise, and what removes one message would remove
//! another. Mostly the ops of the entry are still there, and say how many messages it brought. If not, only removals of earlier messages are sure: the
//! later ones stay, and those of them that were settled come back.

use std::collections::BTreeMap;

use bytes::Bytes;
use queue::{Intervals, Machine, QueueId, Settings, Shard};
use rustc_hash::FxHashMap;
use storage::{Index, StorageError, StoredEntry};
use topology::ShardId;

use crate::entry::{self, LogOp};
use crate::snapshot;
use crate::store::{Store, for_each_entry, shard_group};

/// How a queue behaves where nothing is decided: on a node that does not lead it, and before its record is known.
pub fn follower_settings() -> Settings {
    Settings { durable: true, ..Settings::default() }
}

/// What a replay has lost so far.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    /// Messages, by queue.
    pub(crate) messages: FxHashMap<QueueId, u64>,
    /// Where each queue was when an entry was lost of which nothing is known: from there on the log numbers messages otherwise.
    sure_below: Option<FxHashMap<QueueId, u64>>,
    /// Which queues there are stands in the log itself, and may be lost.
    is_of_replica: bool,
}

impl Losses {
    /// Nothing is known of how the log numbers messages.
    pub(crate) fn of_all_numbers() -> Self {
        Self { sure_below: Some(FxHashMap::default()), ..Self::default() }
    }

    /// Those of a node in a cluster. `knows_numbers`: of how the log numbers messages.
    pub(crate) fn of_replica(knows_numbers: bool) -> Self {
        let losses = if knows_numbers { Self::default() } else { Self::of_all_numbers() };
        Self { is_of_replica: true, ..losses }
    }

    /// A queue for which the log has a message. `None`: it is gone. Where the metadata does not say so before, one that is gone is there until it does.
    pub(crate) fn queue<'a>(&self, shard: &'a mut Shard, queue: QueueId) -> Option<&'a mut Machine> {
        if self.is_of_replica && shard.queue(queue).is_none() {
            shard.restore(queue, Machine::new(queue, follower_settings()));
        }
        shard.queue_mut(queue)
    }

    /// Whether the log numbers messages as the shard does.
    pub(crate) fn knows_numbers(&self) -> bool {
        self.sure_below.is_none()
    }

    /// Those of these messages that are surely meant.
    pub(crate) fn sure(&self, queue: QueueId, sequences: Intervals) -> Intervals {
        let Some(sure_below) = &self.sure_below else { return sequences };
        let end = sure_below.get(&queue).copied().unwrap_or_default();
        sequences.iter().take_while(|sequence| sequence.0 < end).collect()
    }

    /// Ends a replay. Where numbers are not known, neither is which messages a consumer has had: all count as redelivered.
    pub(crate) fn mark_redelivered(&self, machine: &mut Machine) {
        if !self.knows_numbers() {
            machine.note_handed_out(machine.next_sequence());
        }
    }

    /// Passes over an entry of which only this is left, unchecked.
    pub(crate) fn pass_over(&mut self, shard: &mut Shard, stored: &StoredEntry, left: &Bytes) {
        let Some(messages) = messages_of(left) else {
            if self.sure_below.is_none() {
                tracing::error!(
                    entry = %stored.index,
                    "write-ahead log entry is unreadable; any messages in it are lost and cannot be counted, and messages \
                     that were acknowledged after it may be redelivered"
                );
                self.sure_below =
                    Some(shard.queues().map(|(queue, machine)| (queue, machine.next_sequence().0)).collect());
            }
            return;
        };
        for (chunk, targets) in messages
            .iter()
            .map(|(message, targets)| (entry::chunk_of(stored.location, message, 0, queue::Marks::default()), targets))
        {
            for queue in targets.as_slice() {
                let Some(machine) = self.queue(shard, *queue) else { continue };
                let sequence = machine.next_sequence();
                machine.enqueue_stored(chunk);
                machine.remove(&Intervals::one(sequence), &mut Vec::new());
                *self.messages.entry(*queue).or_default() += 1;
            }
        }
    }
}

/// The messages of an entry whose checksum does not fit, with their queues. `None`: its ops do not make sense. They do if the messages lie one behind
/// the other.
fn messages_of(left: &Bytes) -> Option<Vec<(queue::MessageRef, queue::Targets)>> {
    let mut end = 0;
    let mut messages = Vec::new();
    for op in entry::decode(left)?.ops {
        if let LogOp::Enqueue { targets, message, .. } = op {
            if message.start < end {
                return None;
            }
            end = message.start + message.len;
            messages.push((message, targets));
        }
    }
    // What else an entry says names messages, perhaps wrong ones.
    (!messages.is_empty()).then_some(messages)
}

/// A queue with messages whose record is lost.
#[derive(Debug)]
pub struct Orphan {
    /// The queue.
    pub id: QueueId,
    /// The shard that has its messages.
    pub shard: ShardId,
    /// As messages say that were published to it by its name.
    pub name: Option<String>,
}

/// The last entry that is in the stored state of a durable shard, and the queues that are in it.
pub(crate) type SavedQueues = fn(&Store, ShardId) -> Result<(u64, Vec<QueueId>), StorageError>;

/// The same of a node that is alone. A damaged state has none.
///
/// # Errors
/// The state cannot be read.
pub fn saved_queues(store: &Store, durable_shard: ShardId) -> Result<(u64, Vec<QueueId>), StorageError> {
    let path = snapshot::path(store.dir(), durable_shard);
    match storage::read_checksummed(&**store.fs(), &path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(StorageError::io("read", path)(error)),
        saved => {
            let (applied, queues) = snapshot::decode(&saved.unwrap_or_default()).unwrap_or_default();
            Ok((applied, queues.into_iter().map(|queue| queue.id).collect()))
        }
    }
}

/// Looks through all durable shards for queues for which `is_lost` says that nothing is known of them any more.
///
/// # Errors
/// The log or a snapshot cannot be read.
pub fn orphans(
    store: &Store,
    durable_shards: u32,
    saved_queues: SavedQueues,
    is_lost: &dyn Fn(QueueId) -> bool,
) -> Result<Vec<Orphan>, StorageError> {
    let (mut found, mut without_snapshot) = (BTreeMap::new(), None);
    for durable_shard in ShardId::all(durable_shards) {
        let orphan = |id| Orphan { id, shard: durable_shard, name: None };
        let (applied, queues) = saved_queues(store, durable_shard)?;
        found.extend(queues.into_iter().filter(|&id| is_lost(id)).map(|id| (id, orphan(id))));
        let (log, group) = (store.log(), shard_group(durable_shard));
        let Some(status) = log.status(group) else { continue };
        if status.compacted.0 > Index(applied).max(cluster::FIRST_INDEX) {
            without_snapshot = Some(durable_shard);
            let salvaged = crate::recovery::salvage(store, group, None)?;
            found.extend(salvaged.queues().filter(|&(id, _)| is_lost(id)).map(|(id, _)| (id, orphan(id))));
        }
        // What is in the state already can still say what a queue is called.
        for_each_entry(log, group, status.compacted.0, status.last, |stored| {
            let is_news = stored.index > Index(applied);
            for op in entry::decode(&stored.payload).map(|decoded| decoded.ops).unwrap_or_default() {
                match op {
                    LogOp::Drop { queue } if is_news => _ = found.remove(&queue),
                    // A record without data, such as a read barrier, does not show that its stream exists.
                    LogOp::Enqueue { message, .. } if message.is_record() && message.properties_bytes == 0 => {}
                    LogOp::Enqueue { targets, message, .. } => {
                        for &queue in targets.as_slice().iter().filter(|&&queue| is_lost(queue)) {
                            if is_news {
                                found.entry(queue).or_insert(orphan(queue));
                            }
                            if let Some(orphan) = found.get_mut(&queue).filter(|orphan| orphan.name.is_none()) {
                                let message = message.resolve(std::slice::from_ref(&stored.payload));
                                orphan.name = message.and_then(|message| name_of(message.envelope()));
                            }
                        }
                    }
                    _ => {}
                }
            }
            Ok::<(), StorageError>(())
        })?;
    }
    if let Some(shard) = without_snapshot.or(store.has_lost_log_entries().then_some(ShardId(0))) {
        // No log or snapshot names these streams any more, so any shard can take them.
        for id in store.streams().unrestored().into_iter().map(QueueId).filter(|&id| is_lost(id)) {
            found.entry(id).or_insert(Orphan { id, shard, name: None });
        }
    }
    Ok(found.into_values().collect())
}

/// The routing key of a message that was published to the default exchange: the name of its queue.
fn name_of(envelope: &[u8]) -> Option<String> {
    let (&exchange_bytes, rest) = envelope.split_first()?;
    let (&length, name) = rest.split_first().filter(|_| exchange_bytes == 0)?;
    let name = std::str::from_utf8(name.get(..usize::from(length))?).ok()?;
    (!name.is_empty()).then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_is_named_by_messages_that_were_published_to_it_directly() {
        assert_eq!(name_of(b"\0\x05queue"), Some("queue".to_owned()));
        assert_eq!(name_of(b"\x02ex\x03key"), None);
        assert_eq!(name_of(b"\0\x05que"), None);
        assert_eq!(name_of(&[0, 0]), None);
    }
}
