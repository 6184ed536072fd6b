//! Recognizes *light durable traffic*: small exchanges with durable queues only. The log thread hosts such connections.

/// A poll that reads and writes more than this is heavy. A wake-up then costs little beside the copying.
const LIGHT_BYTES: usize = 256 * 1024;
/// The score at which a connection moves to the log thread. Moving costs about as much as two polls.
const LIGHT_SCORE: u8 = 8;
/// The score that a poll with other traffic loses. Three quarters of the polls must be light for the score to hold.
const PENALTY: u8 = 3;
/// A connection leaves when its handovers have cost this much more than its light polls have earned. Handovers come in bursts, for
/// example while a worker handles a shard's timer, or until an inter-node connection has moved.
const MAX_HANDOVER_DEBT: u8 = 32 * PENALTY;
/// The light polls that a connection must make after it has left the log thread by itself, so that it does not move back and forth.
const BACKOFF_POLLS: u16 = 1000;
/// The same for an inter-node connection. It is lower, because an election drives the connection away, and all clients depend on it.
const LINK_BACKOFF_POLLS: u16 = 64;

/// The kinds of shards for which a connection had input in a poll.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SentTo {
    /// A shard with a log.
    pub durable: bool,
    /// A shard in the memory of a node.
    pub transient: bool,
}

/// A summary of a connection's recent polls, and the thread that polls it.
#[derive(Debug, Default)]
pub struct Traffic {
    bytes: u32,
    score: u8,
    handover_debt: u8,
    is_link: bool,
    backoff: u16,
    is_hosted: bool,
    /// Counts the returns to the workers. A hosted task that sees another count has been evicted.
    stay: u32,
}

impl Traffic {
    /// An inter-node connection moves with its first light poll. Hosted clients gain only if it has moved before them.
    pub(crate) fn of_link() -> Self {
        Self { score: LIGHT_SCORE - 1, is_link: true, ..Self::default() }
    }

    /// Counts bytes that were read or written.
    pub fn count(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_add(u32::try_from(bytes).unwrap_or(u32::MAX));
    }

    /// Scores the poll that has ended.
    pub fn end_poll(&mut self, sent_to: SentTo) {
        let bytes = std::mem::take(&mut self.bytes) as usize;
        if bytes <= LIGHT_BYTES && sent_to.durable && !sent_to.transient {
            self.score = LIGHT_SCORE.min(self.score + 1);
            self.backoff = self.backoff.saturating_sub(1);
            self.handover_debt = self.handover_debt.saturating_sub(1);
        } else if bytes > LIGHT_BYTES || sent_to.transient {
            self.score = self.score.saturating_sub(PENALTY);
        }
    }

    /// A worker has run a shard's turn for the connection, for example because its queue has a backlog on disk. Hosting then adds
    /// wake-ups.
    pub fn count_handover(&mut self) {
        if self.is_hosted {
            self.handover_debt = self.handover_debt.saturating_add(PENALTY);
        }
    }

    pub(super) fn stay(&self) -> u32 {
        self.stay
    }

    /// The log thread polls the connection. Returns whether that is its first poll of this stay.
    pub(super) fn begin_hosting(&mut self) -> bool {
        !std::mem::replace(&mut self.is_hosted, true)
    }

    /// The connection returns to the workers.
    pub(super) fn end_hosting(&mut self) {
        let (score, backoff) = if self.is_link { (LIGHT_SCORE - 1, LINK_BACKOFF_POLLS) } else { (0, BACKOFF_POLLS) };
        self.backoff = if self.is_still_light() { 0 } else { backoff };
        self.handover_debt = 0;
        (self.score, self.is_hosted, self.stay) = (score, false, self.stay.wrapping_add(1));
    }

    pub(super) fn has_become_light(&self) -> bool {
        self.score == LIGHT_SCORE && self.backoff == 0
    }

    pub(super) fn is_still_light(&self) -> bool {
        self.score > 0 && self.handover_debt < MAX_HANDOVER_DEBT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DURABLE: SentTo = SentTo { durable: true, transient: false };

    fn poll(traffic: &mut Traffic, times: impl Into<u16>, bytes: usize, sent_to: SentTo) {
        for _ in 0..times.into() {
            traffic.count(bytes);
            traffic.end_poll(sent_to);
        }
    }

    #[test]
    fn a_connection_returns_soon_after_an_eviction_and_late_after_leaving() {
        let mut traffic = Traffic::default();
        poll(&mut traffic, LIGHT_SCORE, 100, DURABLE);
        traffic.end_hosting();
        poll(&mut traffic, LIGHT_SCORE, 100, DURABLE);
        assert!(traffic.has_become_light());
        traffic.begin_hosting();
        (1..MAX_HANDOVER_DEBT / PENALTY).for_each(|_| traffic.count_handover());
        assert!(traffic.is_still_light());
        traffic.count_handover();
        traffic.end_hosting();
        poll(&mut traffic, BACKOFF_POLLS - 1, 100, DURABLE);
        assert!(!traffic.has_become_light());
        poll(&mut traffic, 1_u8, 100, DURABLE);
        assert!(traffic.has_become_light());
    }

    #[test]
    fn only_small_exchanges_with_durable_queues_are_light() {
        for (bytes, sent_to) in [(LIGHT_BYTES + 1, DURABLE), (100, SentTo { durable: true, transient: true })] {
            let mut traffic = Traffic::default();
            poll(&mut traffic, 100_u8, bytes, sent_to);
            poll(&mut traffic, LIGHT_SCORE - 1, LIGHT_BYTES, DURABLE);
            assert!(!traffic.has_become_light());
            poll(&mut traffic, 1_u8, LIGHT_BYTES, DURABLE);
            poll(&mut traffic, 100_u8, 8, SentTo::default());
            assert!(traffic.has_become_light(), "heartbeats change nothing");
            poll(&mut traffic, 2_u8, bytes, sent_to);
            assert!(traffic.is_still_light());
            poll(&mut traffic, 1_u8, bytes, sent_to);
            assert!(!traffic.is_still_light());
        }
    }
}
