//! Keeps the disk that durable queues use near what is alive in them: decides which files of the log are to be emptied and when, has
//! shards store their state so that the log can forget, and lets dead segments go.

use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::time::Duration;

use durable::{Files, Guard, shard_group};
use inboxes::{ReplicaInput, ShardInput};
use runtime::background;
use rustc_hash::FxHashMap;
use storage::{Admission, FileNumber, SegmentNumber, StorageError};
use tokio::time::Instant;
use topology::ShardId;

use crate::shards::Shards;

/// How often it looks. A fast device fills a file of the log in a quarter of a second.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// Without an entry for so long, the node is at rest: it then gives up all space that it does not need.
const REST_AFTER: Duration = Duration::from_secs(10);
/// Free files that the log has not needed for so long are given up.
const UNUSED_AFTER: Duration = Duration::from_secs(10);
/// Files that could not be emptied are tried again after this.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// How often it looks for segments that are mostly dead, which takes longer.
const REWRITE_INTERVAL: Duration = Duration::from_secs(2);

/// The task.
pub struct LogKeeper {
    shards: Arc<Shards>,
    /// Whether a shard still moves messages.
    moving: Weak<()>,
    /// The last files that were to be emptied, and when.
    emptied: Option<(RangeInclusive<FileNumber>, Instant)>,
    rewritten: Instant,
    /// Segments that were mostly dead at the last look, and how many messages were alive in each.
    due: FxHashMap<SegmentNumber, u64>,
    /// Where the log ended at the last look, and since when.
    end: (FileNumber, u32),
    quiet_since: Instant,
    /// Since the node is at rest, its free files have been given up.
    at_rest: bool,
    /// When it last gave up free files that were not needed.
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
            emptied: None,
            rewritten: now,
            due: FxHashMap::default(),
            end,
            quiet_since: now,
            at_rest: false,
            trimmed: now,
        }
    }

    /// Runs for as long as the node does.
    pub async fn run(mut self) {
        let mut interval = tokio::time::interval(LOOK_INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            self.look(Instant::now());
        }
    }

    fn look(&mut self, now: Instant) {
        let log = self.shards.store().log();
        if log.stopped().is_some() {
            return;
        }
        let end = log.end();
        if end != self.end {
            (self.end, self.quiet_since) = (end, now);
            self.at_rest = false;
        }
        let rests = now.duration_since(self.quiet_since) >= REST_AFTER;
        if self.moving.strong_count() > 0 {
            return;
        }
        let may_compact = !self.shards.has_pinned_files();
        if may_compact && (self.delete_dead() || self.empty_files(now, rests) || self.rewrite(now)) {
            return;
        }
        self.shorten(rests);
        if rests && !self.at_rest {
            self.at_rest = true;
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

    /// Has what is alive in the oldest files of the log copied out, if that is due.
    fn empty_files(&mut self, now: Instant, rests: bool) -> bool {
        let Some(files) = self.shards.store().log().copy_out_due(rests.then_some(0)) else { return false };
        let again = self.emptied.as_ref().is_some_and(|(last, when)| *last == files && now < *when + RETRY_AFTER);
        if again {
            return false;
        }
        let guard = self.guard();
        for shard_id in self.shards.table().shard_ids() {
            self.send(shard_id, Files::Log(files.clone()), &guard);
        }
        self.emptied = Some((files, now));
        true
    }

    fn rewrite(&mut self, now: Instant) -> bool {
        if now < self.rewritten + REWRITE_INTERVAL {
            return false;
        }
        self.rewritten = now;
        let guard = self.guard();
        let mut seen = FxHashMap::default();
        for shard_id in self.shards.table().shard_ids() {
            let due = self.shards.store().segments().rewrite_due(shard_group(shard_id));
            seen.extend(due.iter().copied());
            // What changed since the last look is being drained.
            let unchanged = |&(segment, alive): &(SegmentNumber, u64)| self.due.get(&segment) == Some(&alive);
            let due: Vec<SegmentNumber> = due.into_iter().filter(unchanged).map(|(segment, _)| segment).collect();
            if !due.is_empty() {
                self.send(shard_id, Files::Segments(due), &guard);
            }
        }
        self.due = seen;
        Arc::strong_count(&guard) > 1
    }

    /// A file of the log stays while any group needs an entry in it: those that need the oldest store their state. The metadata looks after itself.
    fn shorten(&self, rests: bool) {
        let log = self.shards.store().log();
        let no_slack = rests || log.admission() == Admission::CriticalOnly;
        if log.excess_bytes(no_slack.then_some(0)) == 0 {
            return;
        }
        let Some((groups, _)) = log.most_retentive_groups().filter(|&(_, file)| file < self.end.0) else { return };
        // Others are groups in which something waits for a moment.
        let is_shard = |id: &ShardId| id.index() < self.shards.table().shard_ids().len();
        for shard_id in groups.into_iter().filter_map(durable::group_shard).filter(is_shard) {
            self.shards.table().durable_mailbox(shard_id).send(ShardInput::Replica(ReplicaInput::MakeSnapshot));
        }
    }

    fn guard(&mut self) -> Guard {
        let guard = Guard::default();
        self.moving = Arc::downgrade(&guard);
        guard
    }

    fn send(&self, shard_id: ShardId, files: Files, guard: &Guard) {
        let guard = Arc::clone(guard);
        self.shards.table().durable_mailbox(shard_id).send(ShardInput::Replica(ReplicaInput::Compact { files, guard }));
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
