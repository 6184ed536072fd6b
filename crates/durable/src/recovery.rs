//! A durable shard at a start: its snapshot, then what the log has after it.

use cluster::{FIRST_INDEX, PROPOSED_TAG};
use queue::{Chunk, Machine, Place, QueueId, Sequence, Settings, Shard};
use rustc_hash::FxHashMap;
use storage::{
    FileId, FileKind, FileNumber, GroupId, Index, IndexRun, Interval, QueueKey, RUN_BYTES, Run, SegmentNumber,
    StorageError, StoredEntry,
};
use topology::ShardId;

use crate::annotations::annotations;
use crate::entry::{self, LogOp};
use crate::moving::chunk_of_run;
use crate::salvage::{Losses, follower_settings};
use crate::store::{Store, for_each_entry, shard_group};
use crate::{Runs, sharing, snapshot};

/// Messages that are lost in damage that was accepted, by queue.
pub type Lost = FxHashMap<QueueId, u64>;

/// A shard as it was when the node stopped.
pub struct Recovered {
    /// The queues.
    pub shard: Shard,
    /// The last entry of the log; all are applied.
    pub last: u64,
    /// Messages that lay in accepted damage.
    pub lost: Lost,
}

/// Reads a shard of a lone node, as releases kept it for which such a node was no cluster. `queues` are those that exist; what the log has for others is passed over.
///
/// # Errors
/// A log that cannot be read, or a snapshot that is damaged while the log no longer has what led to it.
pub fn replay(
    store: &Store,
    durable_shard: ShardId,
    queues: Vec<(QueueId, Settings)>,
) -> Result<Recovered, StorageError> {
    let log = store.log();
    let group = shard_group(durable_shard);
    let status = log.status(group);
    let compacted = status.as_ref().map_or(0, |status| status.compacted.0.0);
    let last = status.as_ref().map_or(0, |status| status.last.0);
    let Restored { applied, mut shard, mut losses } = restore(store, durable_shard, queues, compacted)?;
    for_each_entry(log, group, Index(applied.max(compacted)), Index(last), |stored| {
        match &stored.lost {
            Some(left) => losses.pass_over(&mut shard, stored, left),
            None => apply(&mut shard, stored, &losses, &mut Runs::default())?,
        }
        Ok::<(), StorageError>(())
    })?;
    find_messages(store, group, &mut shard, &mut losses)?;
    Ok(Recovered { shard, last, lost: losses.messages })
}

/// Applies what the log has behind the entry `applied` to a replica that is the only one. Returns the last entry that was applied: an entry of the consensus core's own,
/// a change of members, is left to it, with all behind.
///
/// # Errors
/// A log that cannot be read, or messages that are nowhere.
pub fn replay_own(
    store: &Store,
    durable_shard: ShardId,
    applied: u64,
    shard: &mut Shard,
    runs: &mut Runs,
) -> Result<u64, StorageError> {
    let (log, group) = (store.log(), shard_group(durable_shard));
    let Some(status) = log.status(group) else { return Ok(applied) };
    let mut losses = Losses::of_replica(true);
    let (mut applied, mut is_left) = (Index(applied).max(status.compacted.0), false);
    for_each_entry(log, group, applied, status.last, |stored| {
        is_left |= !(stored.tag == PROPOSED_TAG || stored.payload.is_empty());
        if is_left {
            return Ok(());
        }
        if !stored.payload.is_empty() {
            apply(shard, stored, &losses, runs)?;
        }
        applied = stored.index;
        Ok::<(), StorageError>(())
    })?;
    if !is_left {
        find_messages(store, group, shard, &mut losses)?;
    }
    // Nothing of it was retained yet.
    shard.take_releases();
    Ok(applied.0)
}

/// Applies what the log has behind the entry `applied` to a replica that is the only one, with damage that was accepted. Entries behind a lost one number
/// their messages as if it were there, so they cannot be applied one by one when they are committed. `runs` are those of nodes, with their last batches.
/// If the log begins behind `applied`, the state in between is lost: what lies in segments takes its place.
///
/// Answers the last entry, and how many messages of which queue are lost. `None`: the log is intact, `is_forced` is not set, and nothing was changed.
///
/// # Errors
/// A log that cannot be read.
pub fn replay_replica(
    store: &Store,
    durable_shard: ShardId,
    applied: u64,
    shard: &mut Shard,
    runs: &mut Runs,
    is_forced: bool,
) -> Result<Option<(u64, Lost)>, StorageError> {
    let (log, group) = (store.log(), shard_group(durable_shard));
    // The snapshot can refer to messages in a log that is lost completely.
    let (compacted, last) = log.status(group).map_or((Index(0), Index(applied)), |it| (it.compacted.0, it.last));
    let has_state = applied >= compacted.0 || compacted <= FIRST_INDEX;
    let applied = Index(applied).max(compacted);
    let mut is_whole = has_state && !is_forced;
    for_each_entry(log, group, applied, last, |stored| {
        is_whole &= stored.lost.is_none();
        Ok::<(), StorageError>(())
    })?;
    // The log may end before what the state has of it.
    let gone = |chunk: Chunk| is_gone(store, group, chunk.place());
    if is_whole && !shard.queues().flat_map(|(_, machine)| machine.chunks()).any(gone) {
        return Ok(None);
    }
    if !has_state {
        tracing::error!(
            shard = durable_shard.0,
            "shard snapshot is lost; rebuilding its queues from the stored messages, so acknowledged messages may be \
             redelivered"
        );
        *shard = salvage(store, group, None)?;
    }
    let mut losses = Losses::of_replica(has_state);
    for_each_entry(log, group, applied, last, |stored| {
        match &stored.lost {
            Some(left) => losses.pass_over(shard, stored, left),
            // The consensus core's own.
            None if stored.tag != PROPOSED_TAG || stored.payload.is_empty() => {}
            None => apply(shard, stored, &losses, runs)?,
        }
        Ok::<(), StorageError>(())
    })?;
    find_messages(store, group, shard, &mut losses)?;
    Ok(Some((last.0, losses.messages)))
}

fn find_messages(store: &Store, group: GroupId, shard: &mut Shard, losses: &mut Losses) -> Result<(), StorageError> {
    for queue in shard.queues().map(|(queue, _)| queue).collect::<Vec<_>>() {
        let machine = shard.queue_mut(queue).expect("the key was listed above");
        losses.mark_redelivered(machine);
    }
    locate(store, group, shard, losses)
}

/// What a shard was before the entries that the log still has.
struct Restored {
    /// The last entry that counts in it.
    applied: u64,
    shard: Shard,
    /// If it was put together without its snapshot, messages are not numbered as they were.
    losses: Losses,
}

fn restore(
    store: &Store,
    durable_shard: ShardId,
    queues: Vec<(QueueId, Settings)>,
    compacted: u64,
) -> Result<Restored, StorageError> {
    let path = snapshot::path(store.dir(), durable_shard);
    let bytes = match storage::read_checksummed(&**store.fs(), &path) {
        Ok(bytes) => Some(bytes),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => {
            return Err(StorageError::Io { action: "read", path, source: std::sync::Arc::new(error) });
        }
    };
    if let Some(found) = bytes.as_deref().and_then(snapshot::newer_format) {
        return Err(StorageError::NewerFormat { file: path, found, supported: snapshot::FORMAT });
    }
    let (applied, saved) = match bytes.as_deref().map(snapshot::decode) {
        Some(Some((applied, saved))) if applied >= compacted => (applied, saved),
        None if compacted == 0 => (0, Vec::new()),
        // The log starts later than what is here: the state in between is lost.
        _ => {
            let what = format!("the snapshot of shard {durable_shard} up to entry {compacted} is missing");
            let damaged = StorageError::damaged(path.clone(), 0, what);
            if !store.accepts_damage() {
                return Err(damaged);
            }
            if bytes.is_some() {
                // A new one takes its place.
                let aside = storage::fs::free_name(&**store.fs(), &path, "damaged")?;
                store.fs().rename(&path, &aside).map_err(StorageError::io("rename", path))?;
            }
            tracing::error!(
                error = %damaged,
                "shard snapshot is lost; rebuilding its queues from the stored messages, so acknowledged messages \
                 may be redelivered"
            );
            let shard = salvage(store, shard_group(durable_shard), Some(queues))?;
            return Ok(Restored { applied: compacted, shard, losses: Losses::of_all_numbers() });
        }
    };
    let mut settings: FxHashMap<QueueId, Settings> = queues.into_iter().collect();
    let mut shard = Shard::new();
    for queue in saved {
        if let Some(settings) = settings.remove(&queue.id) {
            shard.restore(queue.id, queue.into_machine(settings));
        }
    }
    for (id, settings) in settings {
        shard.restore(id, Machine::new(id, settings));
    }
    Ok(Restored { applied, shard, losses: Losses::default() })
}

/// Queues with all that is left of them: in segments, and in files of the log that are kept for their messages. Nothing says which of these were settled, so
/// they come back. One that is in both places comes twice: the log has no numbers by which it could be told from an equal message.
/// `None`: the queues of a replica, which are those that something is left of.
pub(crate) fn salvage(
    store: &Store,
    group: GroupId,
    queues: Option<Vec<(QueueId, Settings)>>,
) -> Result<Shard, StorageError> {
    let mut found: FxHashMap<QueueKey, Vec<Chunk>> = FxHashMap::default();
    for segment in store.segments().of_group(group) {
        for run in store.segments().index(segment)?.runs {
            let each = bytes_each(&run);
            let chunks = run.intervals.iter().flat_map(|&interval| runs_of(run.queue, segment, interval, each));
            found.entry(run.queue).or_default().extend(chunks);
        }
    }
    let losses = if queues.is_some() { Losses::of_all_numbers() } else { Losses::of_replica(false) };
    let queues = queues.unwrap_or_else(|| found.keys().map(|queue| (QueueId(queue.0), follower_settings())).collect());
    let mut shard = Shard::new();
    for (id, settings) in queues {
        let mut chunks = found.remove(&QueueKey(id.0)).unwrap_or_default();
        chunks.sort_unstable_by_key(|chunk| chunk.first);
        // A crash may have left messages in two segments.
        let mut end = 0;
        chunks.retain(|chunk| {
            let follows = chunk.first >= end;
            end = end.max(chunk.end());
            follows
        });
        let next = Sequence(end);
        shard.restore(id, Machine::restore(id, settings, next, next, chunks, &[]));
    }
    store.log().compacted_entries(group, |stored| {
        if stored.tag != PROPOSED_TAG || stored.payload.is_empty() {
            return Ok(());
        }
        apply(&mut shard, stored, &losses, &mut Runs::default())
    })?;
    Ok(shard)
}

/// Applies an entry; of one that numbers messages otherwise than the shard does only the messages.
fn apply(shard: &mut Shard, stored: &StoredEntry, losses: &Losses, runs: &mut Runs) -> Result<(), StorageError> {
    let Some(decoded) = entry::decode(&stored.payload) else {
        let what = format!("shard entry {} has a format that this release does not support", stored.index);
        return Err(StorageError::damaged("log", u64::from(stored.location.offset), what));
    };
    for op in decoded.ops {
        match op {
            LogOp::Enqueue { targets, message, marks } => {
                let chunk = entry::chunk_of(stored.location, &message, decoded.now_ms, marks);
                // What is for streams is in files of their own.
                for queue in targets.as_slice().iter().filter(|queue| !queue.is_stream()) {
                    if let Some(machine) = losses.queue(shard, *queue) {
                        machine.enqueue_stored(chunk);
                    }
                }
            }
            LogOp::Remove { queue, sequences } => {
                if let Some(machine) = shard.queue_mut(queue) {
                    // What was never retained need not be released.
                    machine.remove(&losses.sure(queue, sequences), &mut Vec::new());
                }
            }
            // A node that is alone writes none of these.
            LogOp::Batch { run, number } => drop(runs.batches.insert(run, number)),
            LogOp::Identify(identity) => runs.publishes.record(identity),
            LogOp::Result { batch, result } => runs.results.record(batch, result),
            LogOp::Create { queue } => drop(losses.queue(shard, queue)),
            LogOp::Drop { queue } => shard.drop_logged(queue),
            _ if !losses.knows_numbers() => {}
            LogOp::Returned { queue, returned } => {
                if let Some(machine) = shard.queue_mut(queue) {
                    machine.note_return(&returned);
                }
            }
            LogOp::Annotated { queue, annotations: added, sequences } => {
                if let Some(machine) = shard.queue_mut(queue) {
                    machine.note_annotations(&sequences, &annotations(&added));
                }
            }
            LogOp::Leaving { queue, reason, sequences } => {
                if let Some(machine) = shard.queue_mut(queue) {
                    machine.note_leaving(reason, &sequences);
                }
            }
            LogOp::Delivered { queue, up_to } => {
                if let Some(machine) = shard.queue_mut(queue) {
                    machine.note_handed_out(up_to);
                }
            }
            // The time of unused queues begins anew with the node.
            LogOp::Used { .. } => {}
        }
    }
    Ok(())
}

/// Finds messages whose file is gone: they were copied into a segment, or to another one, after the snapshot was made. The end of a file may be
/// gone, too, if its damage was accepted. Comes after the replay, which says what of them is alive.
///
/// # Errors
/// Messages that are nowhere, unless that is accepted.
fn locate(store: &Store, group: GroupId, shard: &mut Shard, losses: &mut Losses) -> Result<(), StorageError> {
    let segments = store.segments();
    let gone = |place: Place| is_gone(store, group, place);
    let mut wanted: FxHashMap<QueueKey, Vec<Interval>> = FxHashMap::default();
    for (queue, machine) in shard.queues() {
        for chunk in machine.chunks_in(&gone) {
            let alive = machine.live_in(&chunk).into_iter().map(|(first, last)| Interval { first, last });
            wanted.entry(QueueKey(queue.0)).or_default().extend(alive);
        }
    }
    let mut found: FxHashMap<QueueKey, Vec<Chunk>> = FxHashMap::default();
    for segment in if wanted.is_empty() { Vec::new() } else { segments.of_group(group) } {
        for run in segments.index(segment)?.runs {
            if let Some(wanted) = wanted.get_mut(&run.queue) {
                let each = bytes_each(&run);
                for interval in take_common(wanted, &run.intervals) {
                    found.entry(run.queue).or_default().extend(runs_of(run.queue, segment, interval, each));
                }
            }
        }
    }
    for queue in wanted.into_keys() {
        let mut runs = found.remove(&queue).unwrap_or_default();
        runs.sort_unstable_by_key(|run| run.first);
        let machine = shard.queue_mut(QueueId(queue.0)).expect("the entry was found above");
        let lost = machine.relocate(&gone, &runs, &mut Vec::new(), &mut FxHashMap::default());
        if lost > 0 {
            if !store.accepts_damage() {
                let lost = format!(
                    "{lost} messages of queue {queue} are missing from both the write-ahead log and the segments"
                );
                return Err(StorageError::damaged(store.dir().join("segments"), 0, lost));
            }
            *losses.messages.entry(QueueId(queue.0)).or_default() += lost;
        }
    }
    Ok(())
}

/// Whether nothing is left of a place of messages.
fn is_gone(store: &Store, group: GroupId, place: Place) -> bool {
    match FileId::from_raw(place.file).kind() {
        FileKind::Log(file) => !store.log().has(file, place.offset),
        FileKind::Segment(segment) => !store.segments().has(group, segment),
    }
}

/// How many bytes a message of a run has, about.
fn bytes_each(run: &IndexRun) -> u64 {
    run.bytes.div_ceil(run.count().max(1))
}

/// A part of a segment as chunks of a size that is brought back at once. `each` is how many bytes a message has, about.
fn runs_of(queue: QueueKey, segment: SegmentNumber, interval: Interval, each: u64) -> Vec<Chunk> {
    let step = (RUN_BYTES / each.max(1)).clamp(1, u64::from(u32::MAX));
    let mut runs = Vec::new();
    let mut first = interval.first;
    loop {
        let last = interval.last.min(first.saturating_add(step - 1));
        let count = last - first + 1;
        runs.extend(chunk_of_run(&Run { queue, first, last, count, bytes: (count * each).min(RUN_BYTES), segment }));
        if last == interval.last {
            return runs;
        }
        first = last + 1;
    }
}

/// What two sorted, disjoint lists have in common; the first one keeps the rest.
fn take_common(wanted: &mut Vec<Interval>, have: &[Interval]) -> Vec<Interval> {
    let (mut common, mut rest) = (Vec::new(), Vec::with_capacity(wanted.len()));
    let mut at = 0;
    for mut interval in wanted.drain(..) {
        while have.get(at).is_some_and(|have| have.last < interval.first) {
            at += 1;
        }
        let mut left = true;
        for have in have[at..].iter().take_while(|have| have.first <= interval.last) {
            if interval.first < have.first {
                rest.push(Interval { first: interval.first, last: have.first - 1 });
            }
            let last = interval.last.min(have.last);
            common.push(Interval { first: interval.first.max(have.first), last });
            left = last < interval.last;
            interval.first = last.saturating_add(1);
        }
        if left {
            rest.push(interval);
        }
    }
    *wanted = rest;
    common
}

/// Retains a shard's messages at startup, and restores the estimate of those that its queues share.
pub fn account(store: &Store, shard: &Shard) {
    retain(store, shard);
    sharing::restore(store.log(), shard.queues().map(|(_, machine)| machine.chunks()));
}

/// Adds a shard's messages to the live counts of the log files and segments.
pub fn retain(store: &Store, shard: &Shard) {
    let mut in_log: FxHashMap<FileNumber, u64> = FxHashMap::default();
    let mut in_segments: FxHashMap<SegmentNumber, (u64, u64)> = FxHashMap::default();
    for claim in shard.queues().flat_map(|(_, machine)| machine.claims()) {
        match FileId::from_raw(claim.file).kind() {
            FileKind::Log(file) => *in_log.entry(file).or_default() += claim.bytes,
            FileKind::Segment(segment) => {
                let (messages, bytes) = in_segments.entry(segment).or_default();
                *messages += claim.messages;
                *bytes += claim.bytes;
            }
        }
    }
    in_log.into_iter().for_each(|(file, bytes)| store.log().retain(file, bytes));
    for (segment, (messages, bytes)) in in_segments {
        store.segments().retain(segment, messages);
        store.segments().retain_bytes(segment, bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn intervals(list: &[(u64, u64)]) -> Vec<Interval> {
        list.iter().map(|&(first, last)| Interval { first, last }).collect()
    }

    #[test]
    fn what_is_found_is_taken_once_and_the_rest_stays_wanted() {
        let mut wanted = intervals(&[(0, 9), (20, 29), (40, 40)]);
        let common = take_common(&mut wanted, &intervals(&[(2, 3), (5, 22), (40, 99)]));
        assert_eq!(common, intervals(&[(2, 3), (5, 9), (20, 22), (40, 40)]));
        assert_eq!(wanted, intervals(&[(0, 1), (4, 4), (23, 29)]));
        assert_eq!(take_common(&mut wanted, &intervals(&[(0, u64::MAX)])), intervals(&[(0, 1), (4, 4), (23, 29)]));
        assert!(wanted.is_empty());
    }

    #[test]
    fn a_part_of_a_segment_is_cut_into_chunks_that_follow_each_other() {
        let runs = runs_of(QueueKey(1), SegmentNumber(1), Interval { first: 5, last: 1504 }, 1024);
        assert_eq!(
            runs.iter().map(|run| (run.first, run.count)).collect::<Vec<_>>(),
            [(5, 512), (517, 512), (1029, 476)]
        );
    }
}
