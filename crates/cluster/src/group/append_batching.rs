//! Batches the append messages for which no commit waits.
//!
//! A commit needs only a majority. A busy leader therefore sends each entry at once to its fastest voters, and sends one merged
//! message per [`FLUSH_INTERVAL`] to the other followers. An append without entries only announces a commit, and is merged into the
//! next append for every follower. For Raft, a held message equals one that the network has delayed, so safety is not affected.

use std::collections::BTreeMap;
use std::time::Duration;

use raft::ProgressState;
use raft::eraftpb::Message;

use super::{Group, Output};

/// The longest time for which a message is held. A commit waits this much longer when one of the fastest voters stalls.
const FLUSH_INTERVAL: Duration = Duration::from_millis(20);
/// A node batches if its entries are at most this far apart on average. Below that rate, the saving is not worth a delay.
const MAX_ENTRY_INTERVAL: Duration = Duration::from_millis(5);
/// The period over which the rate of entries is measured.
const RATE_WINDOW: Duration = Duration::from_millis(100);
/// A batch with this many entries is sent at once. It must stay below `Config::inflight_appends`, which also counts held messages.
const MAX_HELD_ENTRIES: usize = 32;
/// A batch with this many bytes is sent at once, because its sync is then a small part of its cost.
const MAX_HELD_BYTES: usize = 1 << 20;
/// A new sample contributes one part in this many to a smoothed response time.
const SMOOTHING: u32 = 8;

/// The measurements that all groups of a node share. The groups therefore batch together and choose the same followers, so that the
/// other followers sync less often.
#[derive(Debug, Default)]
pub(crate) struct AppendLoad {
    /// The smoothed time from sending entries to their acknowledgement, by Raft ID.
    response_times: BTreeMap<u64, Duration>,
    /// The start of the current [`RATE_WINDOW`].
    window_start: Duration,
    /// The entries that the batching groups have appended since then.
    entries: u64,
    /// The previous window had at least one entry per [`MAX_ENTRY_INTERVAL`].
    is_busy: bool,
}

impl AppendLoad {
    /// Ends the current window if it is due.
    pub(crate) fn measure_rate(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.window_start);
        if elapsed >= RATE_WINDOW {
            self.is_busy =
                MAX_ENTRY_INTERVAL.saturating_mul(u32::try_from(self.entries).unwrap_or(u32::MAX)) >= elapsed;
            (self.window_start, self.entries) = (now, 0);
        }
    }

    /// Adds the latest sample of a follower, and returns its expected response time.
    fn response_time(&mut self, id: u64, follower: &mut Follower, now: Duration) -> Duration {
        let smoothed = self.response_times.entry(id).or_default();
        if let Some(sample) = follower.sample.take() {
            *smoothed = (*smoothed * (SMOOTHING - 1) + sample) / SMOOTHING;
        }
        // A follower that has stalled produces no sample.
        follower.timed.map_or(*smoothed, |(_, sent_at)| now.saturating_sub(sent_at).max(*smoothed))
    }
}

/// A follower to which Raft had passed all entries at the last flush.
#[derive(Default)]
struct Follower {
    /// The majority does not need this follower.
    is_deferred: bool,
    held: Option<Message>,
    /// The payload bytes in `held`.
    held_bytes: usize,
    /// The last index and the send time of the unacknowledged message that is being timed.
    timed: Option<(u64, Duration)>,
    /// The latest response time that is not in [`AppendLoad`] yet.
    sample: Option<Duration>,
}

impl Follower {
    fn send(&mut self, mut append: Message, now: Duration, out: &mut Vec<Message>) {
        let bytes: usize = append.entries.iter().map(|entry| entry.data.len() + entry.context.len()).sum();
        match &mut self.held {
            Some(held) if held.term == append.term && last_index(held) == append.index => {
                append.take_entries().into_iter().for_each(|entry| held.entries.push(entry));
                held.commit = append.commit;
            }
            _ => {
                self.release(now, out);
                self.held = Some(append);
            }
        }
        self.held_bytes += bytes;
        let entries = self.held.as_ref().map_or(0, |held| held.entries.len());
        if entries > 0 && !self.is_deferred || entries >= MAX_HELD_ENTRIES || self.held_bytes >= MAX_HELD_BYTES {
            self.release(now, out);
        }
    }

    fn release(&mut self, now: Duration, out: &mut Vec<Message>) {
        let Some(append) = self.held.take() else { return };
        self.held_bytes = 0;
        if !append.entries.is_empty() {
            self.timed.get_or_insert((last_index(&append), now));
        }
        out.push(append);
    }
}

fn last_index(append: &Message) -> u64 {
    append.index + append.entries.len() as u64
}

/// The held append messages of a group.
#[derive(Default)]
pub(super) struct AppendBatcher {
    /// The state machine tolerates followers that lag by [`FLUSH_INTERVAL`].
    is_allowed: bool,
    /// The last index at the previous flush or tick.
    last_index: u64,
    /// The group counts as idle from this time. An idle group holds no messages, so it adds no work to the flushes of the others.
    idle_at: Duration,
    /// The next flush. It is set only in a tick, after which the driver reads the deadline again.
    flush_at: Option<Duration>,
    /// By Raft ID. Messages for other members are never held. Empty while `flush_at` is `None`.
    followers: BTreeMap<u64, Follower>,
}

impl AppendBatcher {
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.flush_at
    }

    /// Holds an append message, or adds it to `out`.
    pub(super) fn send(&mut self, append: Message, now: Duration, out: &mut Vec<Message>) {
        match self.followers.get_mut(&append.to) {
            Some(follower) => follower.send(append, now, out),
            None => out.push(append),
        }
    }

    /// Takes a follower's acceptance of an append message.
    pub(super) fn acknowledged(&mut self, response: &Message, now: Duration) {
        if let Some(follower) = self.followers.get_mut(&response.from)
            && let Some((_, sent_at)) = follower.timed.take_if(|(index, _)| *index <= response.index)
        {
            follower.sample = Some(now.saturating_sub(sent_at));
        }
    }
}

impl Group {
    /// Sets whether followers may lag by [`FLUSH_INTERVAL`]. It takes effect at the next flush.
    pub(crate) fn allow_append_batching(&mut self, is_allowed: bool) {
        self.batcher.is_allowed = is_allowed;
    }

    /// Sends the held messages when they are due, and chooses the followers that are deferred until the next flush.
    pub(crate) fn flush_appends(&mut self, load: &mut AppendLoad, now: Duration, out: &mut Output) {
        if self.batcher.flush_at.is_some_and(|at| now < at) {
            return;
        }
        let (batcher, raft) = (&mut self.batcher, &self.raft.raft);
        let (configuration, last) = (&raft.store().hard.configuration, raft.raft_log.last_index());
        let mut previous = std::mem::take(&mut batcher.followers);
        previous.values_mut().for_each(|follower| follower.release(now, &mut out.messages));
        batcher.flush_at = None;
        let appended = last.saturating_sub(std::mem::replace(&mut batcher.last_index, last));
        if !self.leading || !batcher.is_allowed || configuration.is_joint() {
            return;
        }
        if appended > 0 {
            load.entries = load.entries.saturating_add(appended);
            batcher.idle_at = now + RATE_WINDOW;
        }
        if !load.is_busy || now >= batcher.idle_at {
            return;
        }
        let mut voters = Vec::new();
        for (&id, progress) in raft.prs().iter() {
            if id == raft.id || progress.state != ProgressState::Replicate || progress.next_idx <= last {
                continue;
            }
            let mut follower = Follower { is_deferred: true, ..previous.remove(&id).unwrap_or_default() };
            if configuration.voters.iter().any(|voter| voter.raw() == id) {
                voters.push((load.response_time(id, &mut follower, now), id));
            }
            batcher.followers.insert(id, follower);
        }
        voters.sort_unstable();
        for (_, id) in voters.into_iter().take(configuration.voters.len() / 2) {
            batcher.followers.entry(id).and_modify(|follower| follower.is_deferred = false);
        }
        // All groups flush at the same multiples of the interval, so that their messages share a frame.
        let phase = Duration::from_nanos((now.as_nanos() % FLUSH_INTERVAL.as_nanos()) as u64);
        batcher.flush_at = (!batcher.followers.is_empty()).then(|| now - phase + FLUSH_INTERVAL);
    }
}
