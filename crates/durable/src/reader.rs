//! Reading messages of a queue back from disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use queue::{Chunk, ChunkKind, LoadedMessage, Message, MessageRef, QueueId, Release};
use runtime::MessageMemory;
use storage::{FileId, FileKind, GroupId, HEAD_BYTES, Log, QueueKey, Segments, StorageError};

use crate::entry_reading::read_messages;
use crate::repair::repaired;
use crate::stamps::stamp_of;

/// A segment can be rewritten while it is looked for, and the new one, too; not many times within one look.
const MAX_REWRITES: u32 = 16;
/// Messages below this size, in bytes, are copied out of what was read. That has up to a frame of the log, a megabyte, with the messages of other queues:
/// a slice would keep it all in memory.
const COPY_BELOW_BYTES: usize = 512 * 1024;

/// Where other nodes have everything, one whose disk could not be read for so long leaves the work to them. Shortages of descriptors or memory, and
/// network disks that come back, are over by then.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Failed reads that are further apart do not count as one outage. A queue and compaction both retry sooner.
const MAX_OUTAGE_GAP: Duration = Duration::from_secs(30);

/// Reads for one durable shard.
#[derive(Clone)]
pub struct Reader {
    log: Log,
    segments: Segments,
    group: GroupId,
    defects: Arc<Defects>,
    outage: Arc<Outage>,
}

/// The corruption that reads have found.
#[derive(Debug, Default)]
struct Defects {
    /// Other nodes have the shard's messages. Corrupt messages then wait for a repair instead of being dropped.
    is_replicated: AtomicBool,
    is_reported: AtomicBool,
    /// At most one error for each file.
    reported: Mutex<BTreeMap<FileId, StorageError>>,
}

/// A time in which the system refuses to read: it is told when it begins and when it is over, not for each try.
#[derive(Debug, Default)]
struct Outage {
    is_on: AtomicBool,
    /// The times of the first and the latest failure.
    failures: Mutex<Option<(Instant, Instant)>>,
    /// The files for which a repair has found no source or no disk space during this outage. Locked after `failures`.
    blocked_repairs: Mutex<Vec<FileId>>,
}

impl Outage {
    fn goes_on(&self, group: GroupId, error: &StorageError) {
        let (mut failures, now) = (self.failures.lock(), Instant::now());
        let since = failures.filter(|(_, latest)| now - *latest < MAX_OUTAGE_GAP).map_or(now, |(since, _)| since);
        if since == now {
            self.blocked_repairs.lock().clear();
        }
        if failures.replace((since, now)).is_none() {
            self.is_on.store(true, Ordering::Relaxed);
            tracing::error!(%group, %error, "messages are temporarily unreadable; they remain on disk and their delivery is delayed");
        }
    }

    fn is_over(&self, group: GroupId) {
        if self.is_on.load(Ordering::Relaxed)
            && let Some((since, _)) = self.failures.lock().take()
        {
            self.is_on.store(false, Ordering::Relaxed);
            let seconds = since.elapsed().as_secs();
            tracing::warn!(%group, seconds, "messages are readable again");
        }
    }
}

impl Reader {
    /// For the shard that has this group of the log.
    pub fn new(log: Log, segments: Segments, group: GroupId) -> Self {
        Self { log, segments, group, defects: Arc::default(), outage: Arc::default() }
    }

    /// Sets whether other nodes have the shard's messages. It applies to all clones.
    pub fn set_replicated(&self, is_replicated: bool) {
        self.defects.is_replicated.store(is_replicated, Ordering::Relaxed);
    }

    /// Whether corrupt messages wait for a repair.
    pub fn is_replicated(&self) -> bool {
        self.defects.is_replicated.load(Ordering::Relaxed)
    }

    pub(crate) fn report_corrupt(&self, file: FileId, error: &StorageError) {
        self.defects.reported.lock().entry(file).or_insert_with(|| error.clone());
        self.defects.is_reported.store(true, Ordering::Release);
    }

    /// Takes the files that reads have found to be corrupt (`Damaged`), unreadable (`Unreadable`) or absent (`Gone`). Cheap if there are none.
    pub fn take_defects(&self) -> BTreeMap<FileId, StorageError> {
        if !self.defects.is_reported.load(Ordering::Relaxed) {
            return BTreeMap::new();
        }
        self.defects.is_reported.store(false, Ordering::Relaxed);
        std::mem::take(&mut self.defects.reported.lock())
    }

    /// Whether the system has refused to read for longer than a shortage takes, and other replicas may have the messages.
    pub fn is_cut_off(&self) -> bool {
        self.outage.is_on.load(Ordering::Relaxed)
            && self.outage.failures.lock().is_some_and(|(since, latest)| latest - since > OUTAGE_TIMEOUT)
            && self.outage.blocked_repairs.lock().is_empty()
    }

    /// Records whether the last repair of a file has found no other replica with its messages, or no disk space.
    pub fn set_repair_blocked(&self, file: FileId, is_blocked: bool) {
        let mut files = self.outage.blocked_repairs.lock();
        files.retain(|other| *other != file);
        files.extend(is_blocked.then_some(file));
    }

    /// Reports work with the shard's files that failed, and is tried again.
    pub(crate) fn report_failure(&self, error: &StorageError, what: &'static str) {
        if let StorageError::Unreadable(_) = error {
            // The log or the segments report the bad block for repair.
            tracing::debug!(group = %self.group, %error, "{what}");
        } else if error.is_refusal() && !error.is_full() {
            // A full disk is still readable, and consumers need this node to free it.
            self.outage.goes_on(self.group, error);
        } else {
            tracing::error!(group = %self.group, %error, "{what}");
        }
    }

    /// Reports what cannot be read. A file that is gone held nothing that is still wanted.
    fn report(&self, queue: QueueId, chunk: &Chunk, error: &StorageError) {
        tracing::error!(?queue, ?chunk, %error, "stored messages are unreadable and are lost on this node");
    }

    /// Where new messages lie.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Where old messages were moved to.
    pub fn segments(&self) -> &Segments {
        &self.segments
    }

    /// The shard's group of the log.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Gives up what is needed no more on disk. Returns what else is, as soon as the shard's state without it is stored: lost messages.
    #[must_use]
    pub fn release(&self, mut releases: Vec<Release>) -> Vec<Release> {
        releases.retain(|release| {
            if !release.lost {
                self.give_up(release);
            }
            release.lost
        });
        releases
    }

    /// Gives up all of this.
    pub fn release_all(&self, releases: &[Release]) {
        releases.iter().for_each(|release| self.give_up(release));
    }

    fn give_up(&self, release: &Release) {
        match FileId::from_raw(release.file).kind() {
            FileKind::Log(file) => self.log.release(file, release.bytes),
            FileKind::Segment(segment) => {
                self.segments.release(segment, release.messages);
                self.segments.release_bytes(segment, release.bytes);
            }
        }
    }

    /// Reads what a chunk holds for a queue, in order: one for each of its numbers. What is damaged is lost: it is reported, once,
    /// with file and place, and stands as `None`; so does what has no record. `None` in place of all: the system refuses to read at present,
    /// which says nothing of the messages. On a replicated shard, corruption also returns `None`, and the file is reported for repair.
    /// The buffers of the result are counted in `memory`.
    pub fn read_chunk(
        &self,
        queue: QueueId,
        chunk: &Chunk,
        memory: &Arc<MessageMemory>,
    ) -> Option<Vec<Option<LoadedMessage>>> {
        let read = if let ChunkKind::Run { .. } = chunk.kind {
            self.read_run(queue, chunk)
        } else {
            self.read_entry(queue, chunk)
        };
        match read {
            Ok(mut messages) => {
                for paged in messages.iter_mut().flatten() {
                    if let Some(message) = repaired(queue, &paged.message) {
                        paged.message = message;
                    }
                }
                let all = messages.iter_mut().flatten().map(|paged| &mut paged.message);
                let (small, large): (Vec<_>, Vec<_>) = all.partition(|message| message.len() < COPY_BELOW_BYTES);
                Message::detach_together(small, |buffer| memory.intern(buffer.into()));
                large.into_iter().for_each(|message| message.wrap(|bytes| memory.intern(bytes)));
                self.outage.is_over(self.group);
                Some(messages)
            }
            Err(error) if error.is_refusal() => {
                self.outage.goes_on(self.group, &error);
                if error.damage().is_some() {
                    self.report_corrupt(FileId::from_raw(chunk.file), &error);
                }
                None
            }
            Err(error) => {
                self.report_corrupt(FileId::from_raw(chunk.file), &error);
                None
            }
        }
    }

    /// # Errors
    /// The system refuses to read.
    fn read_entry(&self, queue: QueueId, chunk: &Chunk) -> Result<Vec<Option<LoadedMessage>>, StorageError> {
        let lost = || Ok(vec![None; chunk.count as usize]);
        let messages = match read_messages(&self.log, queue, chunk) {
            Ok(Some(messages)) => messages,
            Ok(None) if self.is_replicated() => return Err(self.incomplete(chunk)),
            Ok(None) => return lost(),
            Err(error) if error.is_refusal() || self.is_replicated() => return Err(error),
            Err(error) => {
                self.report(queue, chunk, &error);
                return lost();
            }
        };
        let loaded = |(message, offset): (Message, u32)| {
            let stamp = stamp_of(message.properties(), chunk.enqueued_at_ms);
            Some(LoadedMessage { message, stamp, offset })
        };
        Ok(messages.into_iter().map(loaded).collect())
    }

    /// # Errors
    /// The system refuses to read.
    fn read_run(&self, queue: QueueId, chunk: &Chunk) -> Result<Vec<Option<LoadedMessage>>, StorageError> {
        let mut found = vec![None; chunk.count as usize];
        let (mut next, mut rewrites, is_replicated) = (chunk.first, 0, self.is_replicated());
        while next < chunk.end() {
            let read = match is_replicated {
                true => Ok(self.read_intact_run(queue, chunk)?),
                false => self.segments.read_queue(self.group, QueueKey(queue.0), next, u64::from(chunk.bytes)),
            };
            let messages = match read {
                Ok(messages) => messages,
                Err(StorageError::Gone { .. }) if rewrites < MAX_REWRITES => {
                    rewrites += 1;
                    continue;
                }
                Err(error) if error.is_refusal() => return Err(error),
                Err(error) => {
                    self.report(queue, chunk, &error);
                    break;
                }
            };
            let Some(last) = messages.last() else { break };
            next = if is_replicated { chunk.end() } else { last.sequence.saturating_add(1) };
            for message in messages {
                let index = usize::try_from(message.sequence - chunk.first).ok();
                let Some(slot) = index.and_then(|index| found.get_mut(index)) else { break };
                let Some((reference, enqueued_at_ms)) = split(&message.body) else {
                    tracing::error!(
                        ?queue,
                        sequence = message.sequence,
                        "message in a segment is truncated and is lost on this node"
                    );
                    continue;
                };
                *slot = reference.resolve(&[message.body]).map(|message| {
                    let stamp = stamp_of(message.properties(), enqueued_at_ms);
                    LoadedMessage { message, stamp, offset: 0 }
                });
            }
        }
        Ok(found)
    }

    /// Reads all records of a run from its own segment, or fails.
    fn read_intact_run(&self, queue: QueueId, chunk: &Chunk) -> Result<Vec<storage::Message>, StorageError> {
        let FileKind::Segment(segment) = FileId::from_raw(chunk.file).kind() else {
            return Err(self.incomplete(chunk));
        };
        match self.segments.read_range(segment, QueueKey(queue.0), chunk.first..chunk.end())? {
            (_, Some(corruption)) => Err(corruption),
            (messages, None) if messages.len() < chunk.records() as usize => Err(self.incomplete(chunk)),
            (messages, None) => Ok(messages),
        }
    }

    fn incomplete(&self, chunk: &Chunk) -> StorageError {
        let path = match FileId::from_raw(chunk.file).kind() {
            FileKind::Log(file) => self.log.path_of(file),
            FileKind::Segment(segment) => self.segments.path_of(segment),
        };
        StorageError::damaged(path, chunk.offset.into(), "it has fewer messages than the queue expects")
    }
}

/// Set in the length of the envelope in a head that has the time. Envelopes are at most 512 bytes.
const HAS_TIME: u16 = 1 << 15;
/// Length of a head without the time, as earlier versions wrote it.
const SHORT_HEAD_BYTES: usize = 6;

/// What is put before a message in a segment: the lengths of its envelope and properties, and when it entered its queue.
pub(crate) fn head(envelope_bytes: u16, properties_bytes: u32, enqueued_at_ms: u64) -> [u8; HEAD_BYTES] {
    let mut head = [0; HEAD_BYTES];
    head[..2].copy_from_slice(&(envelope_bytes | HAS_TIME).to_le_bytes());
    head[2..6].copy_from_slice(&properties_bytes.to_le_bytes());
    head[6..].copy_from_slice(&enqueued_at_ms.to_le_bytes());
    head
}

/// Where the message is in a segment's record, and when it entered its queue (0: not known).
pub(crate) fn split(record: &[u8]) -> Option<(MessageRef, u64)> {
    let (head, rest) = record.split_first_chunk::<SHORT_HEAD_BYTES>()?;
    let [a, b, properties @ ..] = *head;
    let (marked, properties_bytes) = (u16::from_le_bytes([a, b]), u32::from_le_bytes(properties));
    let (enqueued_at_ms, message) = if marked & HAS_TIME == 0 {
        (0, rest)
    } else {
        let (time, message) = rest.split_first_chunk()?;
        (u64::from_le_bytes(*time), message)
    };
    let len = u32::try_from(message.len()).ok()?;
    let start = u32::try_from(record.len() - message.len()).ok()?;
    let envelope_bytes = marked & !HAS_TIME;
    Some((MessageRef { buffer: 0, start, len, envelope_bytes, properties_bytes }, enqueued_at_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heads_of_both_versions_are_read() {
        let message = MessageRef { buffer: 0, start: 14, len: 5, envelope_bytes: 3, properties_bytes: 2 };
        let record = [&head(3, 2, 1_700_000_000_000)[..], b"12345"].concat();
        assert_eq!(split(&record), Some((message, 1_700_000_000_000)));
        let old = [&[3, 0, 2, 0, 0, 0][..], b"12345"].concat();
        assert_eq!(split(&old), Some((MessageRef { start: 6, ..message }, 0)));
        assert_eq!(split(&record[..13]), None);
    }
}
