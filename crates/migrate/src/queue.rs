//! The migration state of one queue.

use std::time::Instant;

use shovel::{Counts, LaneState, LaneStatus};

use crate::definitions::STREAM;
use crate::listing::Listed;
use crate::safety::Rules;
use crate::streams::StreamState;
use crate::way::Way;

/// An open lane.
#[derive(Clone, Debug)]
pub(crate) struct Lane {
    pub(crate) way: Way,
    /// The index of its connection pair in the virtual host.
    pub(crate) pair: usize,
    pub(crate) has_consumer: bool,
    pub(crate) is_closing: bool,
    pub(crate) status: LaneStatus,
}

impl Lane {
    pub(crate) fn is_busy(&self) -> bool {
        self.status.is_fetching || self.status.unconfirmed > 0
    }
}

/// The counters of lanes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    /// Messages that moved to the target, and to the source.
    pub(crate) moved: [u64; 2],
    /// Messages that can be duplicates.
    pub(crate) redelivered: u64,
    /// Messages with their own TTL.
    pub(crate) expiring: u64,
}

/// A queue of the source.
#[derive(Clone, Debug, Default)]
pub(crate) struct Queue {
    pub(crate) rules: Rules,
    /// The ready messages on the source when the queue was first counted.
    pub(crate) before: Option<u32>,
    /// The counts on the source and the target, without the migration's consumer. `None` means that the queue is unavailable there.
    pub(crate) counts: [Option<Counts>; 2],
    /// The statistics on both brokers. They are fetched only if a queue has a byte limit.
    pub(crate) statistics: [Listed; 2],
    /// The counters of closed lanes.
    closed: Totals,
    pub(crate) lane: Option<Lane>,
    /// When a client last had a consumer on the source.
    pub(crate) consumed_at: Option<Instant>,
    /// A client has had a consumer on the target.
    pub(crate) was_consumed_on_target: bool,
    pub(crate) failed_at: Option<Instant>,
    /// Why the last lane failed.
    pub(crate) failure: Option<String>,
    /// The lane is not reopened, because each attempt would count towards the queue's delivery limit.
    pub(crate) is_abandoned: bool,
    /// The target's queue has reached its length limit.
    pub(crate) is_target_full: bool,
    pub(crate) stream: StreamState,
}

impl Queue {
    pub(crate) fn totals(&self) -> Totals {
        let mut totals = self.closed;
        if let Some(Lane { way, status, .. }) = &self.lane {
            totals.moved[*way as usize] += status.moved;
            totals.redelivered += status.redelivered;
            totals.expiring += status.expiring;
        }
        totals
    }

    pub(crate) fn is_stream(&self) -> bool {
        self.rules.kind == STREAM
    }

    /// The ready and in-flight messages that only the source has.
    pub(crate) fn left(&self) -> u64 {
        let ready = self.counts[0].map_or(0, |counts| counts.ready.into());
        let unread = if self.is_stream() { self.stream.left(ready) } else { ready };
        unread + self.lane.as_ref().filter(|lane| lane.way == Way::Over).map_or(0, |lane| lane.status.unconfirmed)
    }

    /// Whether a client consumes from the queue on the source (0) or the target (1).
    pub(crate) fn has_consumers(&self, side: usize) -> bool {
        self.counts[side].is_some_and(|counts| counts.consumers > 0)
    }

    /// Why the queue's messages must not be moved to the target.
    pub(crate) fn hold(&self) -> Option<&str> {
        let without_consumer = self.rules.hold_without_consumer.as_deref().filter(|_| !self.has_consumers(1));
        self.rules.hold.as_deref().or(without_consumer).or(self.failure.as_deref().filter(|_| self.is_abandoned))
    }

    /// Whether waiting does not help, because the messages cannot move until the operator acts.
    pub(crate) fn is_stuck(&self) -> bool {
        let target_drains = self.has_consumers(1) || self.rules.settings[1].message_ttl.is_some();
        self.hold().is_some() || (self.is_target_full && !target_drains)
    }

    /// Why the queue's messages are not moving.
    pub(crate) fn obstacle(&self) -> Option<&str> {
        let is_full = self.is_target_full.then_some("the queue has reached its length limit on the target");
        self.hold().or(is_full).or(self.failure.as_deref())
    }

    /// The size of the ready messages on a broker, if the statistics are current.
    pub(crate) fn ready_bytes(&self, side: usize) -> Option<u64> {
        let Listed { ready, ready_bytes, .. } = self.statistics[side];
        ready_bytes.filter(|_| ready == self.counts[side].map(|counts| counts.ready.into()))
    }

    /// Records that the lane has ended.
    pub(crate) fn end_lane(&mut self) {
        self.closed = self.totals();
        let lane = self.lane.take();
        self.stream.ended(lane.is_some_and(|lane| lane.status.state == LaneState::Closed));
    }
}
