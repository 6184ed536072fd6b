//! Keeps the disk use of durable queues close to their live data. Schedules the compaction of log files and segments, requests
//! snapshots so that the log can drop entries, and deletes dead segments.

use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::time::Duration;

use durable::{Files, Guard, shard_group};
use inboxes::ReplicaInput;
use runtime::background;
use rustc_hash::FxHashMap;
use storage::{Admission, FileNumber, SegmentNumber, StorageError};
use tokio::time::Instant;
use topology::ShardId;

use crate::shards::Shards;

/// The time between two checks. A fast device fills a log file in a quarter of a second.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// After this time without an entry, the node is idle and frees all space that it does not need.
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// Spare log files are deleted after this time without use.
const UNUSED_AFTER: Duration = Duration::from_secs(10);
/// The delay before a failed compaction is repeated.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// The time between two attempts at a snapshot that releases files.
const SNAPSHOT_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The time between two searches for mostly dead segments, which cost more than other checks.
const REWRITE_INTERVAL: Duration = Duration::from_secs(2);
/// The compaction of a full log with little live data leaves this fraction of a log file free for snapshots.
const COPY_MARGIN_DIVISOR: u64 = 4;

/// The task.
pub struct LogKeeper {
    shards: Arc<Shards>,
    /// Alive while a shard or a background thread works for the keeper.
    moving: Weak<()>,
    /// The newest log file at startup. Only the files up to it can have an earlier `message_log.file_size`.
    last_inherited_file: FileNumber,
    /// The log leaves room for the copy of an oversized file.
    keeps_copy_room: bool,
    /// The log files whose compaction was requested last, and when.
    compacted: Option<(RangeInclusive<FileNumber>, Instant)>,
    rewritten: Instant,
    /// When failed snapshots were last requested again.
    repeated_snapshots: Instant,
    /// The segments that were mostly dead at the last check, with their numbers of live messages.
    due: FxHashMap<SegmentNumber, u64>,
    /// The end of the log at the last check. It has not moved since `quiet_since`.
    end: (FileNumber, u32),
    quiet_since: Instant,
    /// The spare files have been deleted since the node became idle.
    has_freed_spares: bool,
    /// When unused spare files were last deleted.
    trimmed: Instant,
}

impl LogKeeper {
    /// For the log of these shards.
    pub fn new(shards: Arc<Shards>) -> Self {
        let now = Instant::now();
        let end = shards.store().log().end();
        Self {
            shards,
            moving: Weak::new(),
            compacted: None,
            rewritten: now,
            repeated_snapshots: now,
            due: FxHashMap::default(),
            last_inherited_file: end.0,
            keeps_copy_room: false,
            end,
            quiet_since: now,
            has_freed_spares: false,
            trimmed: now,
        }
    }

    /// Runs for as long as the node does.
    pub async fn run(mut self) {
        let mut interval = tokio::time::interval(CHECK_INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            self.check(Instant::now());
        }
    }

    fn check(&mut self, now: Instant) {
        let log = self.shards.store().log();
        if log.stopped().is_some() {
            return;
        }
        let end = log.end();
        if end != self.end {
            (self.end, self.quiet_since) = (end, now);
            self.has_freed_spares = false;
        }
        self.keeps_copy_room = self.keep_copy_room();
        let is_idle = now.duration_since(self.quiet_since) >= IDLE_AFTER;
        self.repeat_failed_snapshots(now);
        if self.moving.strong_count() > 0 {
            return;
        }
        let may_compact = !self.shards.has_pinned_files();
        if may_compact && (self.delete_dead() || self.compact_log(now, is_idle) || self.rewrite(now)) {
            return;
        }
        self.request_snapshots(is_idle);
        if is_idle && !self.has_freed_spares {
            self.has_freed_spares = true;
            self.in_background("cannot delete spare write-ahead log files", |shards| {
                shards.store().log().release_free_files()
            });
        } else if now >= self.trimmed + UNUSED_AFTER {
            self.trimmed = now;
            self.in_background("cannot delete unused write-ahead log files", |shards| {
                shards.store().log().release_unused_files()
            });
        }
    }

    /// Makes the log leave room for the copy of a file that is larger than the configured size, and returns whether it does. If the disk
    /// lacks that room from the outset, the log may use the remaining space, because waiting would free nothing.
    fn keep_copy_room(&self) -> bool {
        let store = self.shards.store();
        let bytes = store.log().oversized_file_bytes(self.last_inherited_file);
        let has_room = || store.fs().free_bytes(store.dir()).is_ok_and(|free| free >= bytes);
        let keeps_room = bytes > 0 && (self.keeps_copy_room || has_room());
        store.log().set_extra_free_bytes(if keeps_room { bytes } else { 0 });
        keeps_room
    }

    fn delete_dead(&mut self) -> bool {
        let dead = self.shards.store().segments().has_dead();
        if dead {
            self.in_background("cannot delete obsolete segments", |shards| {
                let pins = shards.pins.lock();
                if *pins > 0 { Ok(()) } else { shards.store().segments().delete_dead().map(drop) }
            });
        }
        dead
    }

    /// Requests the compaction of the oldest log files, if it is due.
    fn compact_log(&mut self, now: Instant, is_idle: bool) -> bool {
        let no_slack = is_idle || self.is_full_with_room_to_copy();
        let Some(files) = self.shards.store().log().copy_out_due(no_slack.then_some(0)) else { return false };
        let again = self.compacted.as_ref().is_some_and(|(last, when)| *last == files && now < *when + RETRY_AFTER);
        if again {
            return false;
        }
        let guard = self.guard();
        for shard_id in self.shards.table().shard_ids() {
            self.send(shard_id, Files::Log(files.clone()), &guard);
        }
        self.compacted = Some((files, now));
        true
    }

    /// Whether the log needs its dead space to continue. With less room, a copy could take the space of a snapshot.
    fn is_full_with_room_to_copy(&self) -> bool {
        let (store, file_bytes) = (self.shards.store(), u64::from(self.shards.settings().log_file_bytes));
        let needed = || file_bytes.min(store.log().usage().live_bytes + file_bytes / COPY_MARGIN_DIVISOR);
        store.log().admission() == Admission::CriticalOnly
            && store.fs().free_bytes(store.dir()).is_ok_and(|free| free >= needed())
    }

    fn rewrite(&mut self, now: Instant) -> bool {
        if now < self.rewritten + REWRITE_INTERVAL {
            return false;
        }
        self.rewritten = now;
        let guard = self.guard();
        let mut seen = FxHashMap::default();
        let store = self.shards.store();
        // The copies of all shards together may take half of the free space.
        let mut room = store.fs().free_bytes(store.dir()).unwrap_or(u64::MAX) / 2;
        let mut is_first = true;
        for shard_id in self.shards.table().shard_ids() {
            let due = self.shards.store().segments().rewrite_due(shard_group(shard_id));
            seen.extend(due.iter().copied());
            // A segment that has changed since the last check is being drained.
            let unchanged = |&(segment, alive): &(SegmentNumber, u64)| self.due.get(&segment) == Some(&alive);
            let mut due: Vec<SegmentNumber> = due.into_iter().filter(unchanged).map(|(segment, _)| segment).collect();
            if store.segments().file_bytes(&due) > room {
                // A single rewrite at a time makes room for the next one.
                due = store.segments().first_mostly_dead(&due).filter(|_| is_first).into_iter().collect();
            }
            if !due.is_empty() {
                (room, is_first) = (room.saturating_sub(store.segments().file_bytes(&due)), false);
                self.send(shard_id, Files::Segments(due), &guard);
            }
        }
        self.due = seen;
        Arc::strong_count(&guard) > 1
    }

    /// Requests snapshots from the shards that need the oldest log file. The metadata task stores its own.
    fn request_snapshots(&self, is_idle: bool) {
        let log = self.shards.store().log();
        let no_slack = is_idle || log.admission() == Admission::CriticalOnly;
        if log.excess_bytes(no_slack.then_some(0)) == 0 {
            return;
        }
        let Some((groups, _)) = log.most_retentive_groups().filter(|&(_, file)| file < self.end.0) else { return };
        // The other groups hold incoming transfers, which end by themselves.
        let is_shard = |id: &ShardId| id.index() < self.shards.table().shard_ids().len();
        for shard_id in groups.into_iter().filter_map(durable::group_shard).filter(is_shard) {
            self.shards.table().send_to_replica(shard_id, ReplicaInput::MakeSnapshot);
        }
    }

    /// A shard without entries in the log would store no further snapshot, and would keep its former files in use.
    fn repeat_failed_snapshots(&mut self, now: Instant) {
        if now < self.repeated_snapshots + SNAPSHOT_RETRY_INTERVAL {
            return;
        }
        self.repeated_snapshots = now;
        let failed = std::mem::take(&mut *self.shards.failed_snapshots.lock());
        for shard_id in failed {
            self.shards.table().send_to_replica(shard_id, ReplicaInput::MakeSnapshot);
        }
    }

    fn guard(&mut self) -> Guard {
        let guard = Guard::default();
        self.moving = Arc::downgrade(&guard);
        guard
    }

    fn send(&self, shard_id: ShardId, files: Files, guard: &Guard) {
        self.shards.table().send_to_replica(shard_id, ReplicaInput::Compact { files, guard: Arc::clone(guard) });
    }

    fn in_background<F>(&mut self, failure: &'static str, work: F)
    where
        F: FnOnce(&Shards) -> Result<(), StorageError> + Send + 'static,
    {
        let guard = self.guard();
        let shards = Arc::clone(&self.shards);
        background::run(move || {
            if let Err(error) = work(&shards) {
                tracing::error!(%error, "{failure}");
            }
            drop(guard);
        });
    }
}
