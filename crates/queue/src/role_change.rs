//! The change of a durable queue between follower and leader.
//!
//! Both roles start from the replicated state alone: no consumers, no timers, no slots and no cached bodies. The locations are kept,
//! so a promotion does not take longer with a larger backlog.

use crate::{Journal, Machine, Settings, Tally};

/// A node resends its pending requests after its report. A queue that is due for deletion as unused waits this long for them.
const RESENT_REQUESTS_MS: u64 = 1000;

/// How long a new leader waits for the other nodes, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailoverTimeouts {
    /// An auto-delete queue is deleted if none of its consumers is reported within this time.
    pub consumers_return_ms: u64,
    /// Dead-lettering is paused for this time, in which the leader learns which messages of its predecessor have arrived. That takes
    /// milliseconds, or one election if the leader of the target queue has failed too.
    pub dead_letters_arrive_ms: u64,
}

impl FailoverTimeouts {
    /// The timeouts for the default election timeout.
    pub const DEFAULT: Self = Self { consumers_return_ms: 6000, dead_letters_arrive_ms: 1000 };
}

impl Default for FailoverTimeouts {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl Machine {
    /// Discards the leader-local state. The result equals the queue that a snapshot would restore.
    pub(crate) fn reset(&mut self, settings: Settings) {
        let old = std::mem::replace(self, Self::new(self.id, settings));
        self.note_handed_out(old.handed_out_up_to());
        if let Some(upkeep) = old.upkeep.as_ref().filter(|upkeep| upkeep.committed_until_ms > 0) {
            self.note_use(upkeep.committed_until_ms);
        }
        (self.next, self.locations, self.returns) = (old.next, old.locations, old.returns);
        self.returns.forget_unlogged();
        self.make_stored_ready();
    }

    /// Makes this node the queue's leader. The queue's idle time continues, but not from before `up_since`, when the node started.
    /// `after_start` means that no node has led it since then, so an auto-delete queue waits for a new first consumer.
    pub(crate) fn begin(
        &mut self,
        (now, latest): (u64, u64),
        up_since: u64,
        after_start: bool,
        timeouts: FailoverTimeouts,
    ) {
        self.begin_to_hand_out();
        if after_start {
            // Replayed messages do not count as published.
            self.tally = Tally::default();
        }
        if after_start && self.settings.auto_delete && self.used_until_ms() == Journal::IN_USE {
            self.log_use(latest);
        }
        self.begun = (self.next, latest);
        if !after_start && self.settings.dead_letters() {
            self.need_upkeep().letters.paused_until_ms = now.saturating_add(timeouts.dead_letters_arrive_ms);
        }
        if let Some(upkeep) = &mut self.upkeep {
            upkeep.consumers_return_ms = Some(timeouts.consumers_return_ms);
        }
        self.begin_indexing();
        if self.locations.marks().timed {
            self.need_upkeep();
        }
        let has_expiry = self.settings.rule(|limits| limits.expires_ms).is_some();
        match &mut self.upkeep {
            Some(upkeep) if has_expiry && (1..Journal::IN_USE).contains(&upkeep.used_until_ms) => {
                upkeep.used_at =
                    upkeep.used_until_ms.min(latest.saturating_add(crate::usage::NODE_STOP_MS)).max(up_since);
            }
            _ => self.used(latest),
        }
    }

    /// Whether messages that appear ready may be unacknowledged on a node that has not reported.
    #[inline]
    pub(crate) fn may_have_late_holders(&self) -> bool {
        self.reservation.awaits_reports && self.locations.live().intersects(0, self.reservation.marked.0)
    }

    /// Ends the wait for late nodes. Returns whether the queue may have postponed a removal.
    pub(crate) fn end_reports(&mut self, latest: u64, timeouts: FailoverTimeouts) -> bool {
        let was_waiting = std::mem::take(&mut self.reservation.awaits_reports);
        let Some(upkeep) = self.upkeep.as_mut().filter(|_| was_waiting) else { return false };
        if self.consumers.len() > 0 || upkeep.used_until_ms != Journal::IN_USE {
            // A consumer or a declaration has cancelled a postponed auto-delete.
            upkeep.consumers_return_ms = Some(timeouts.consumers_return_ms);
        } else if !self.settings.auto_delete {
            // The consumers of a dead node end now, so the expiry starts now.
            self.used(latest);
        }
        if let Some(at) = self.abandoned_at() {
            self.need_upkeep().used_at += (latest + RESENT_REQUESTS_MS).saturating_sub(at);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Chunk, ConsumerId, Intervals, Marks, Message, QueueId, Reason, Sequence, Stamp};

    fn durable() -> Settings {
        Settings { durable: true, ..Settings::default() }
    }

    #[test]
    fn a_promoted_follower_keeps_its_replicated_state() {
        let mut machine = Machine::new(QueueId(1), durable());
        for offset in 0..100 {
            let marks = Marks { timed: offset == 0, ranked: false };
            machine.enqueue_stored(Chunk { count: 10, file: 1, offset, marks, ..Chunk::default() });
        }
        machine.remove(&(5..8).map(Sequence).collect(), &mut Vec::new());
        machine.note_handed_out(Sequence(20));
        machine.note_leaving(Reason::Expired, &Intervals::one(Sequence(30)));
        machine.note_use(77);

        machine.reset(durable());
        assert_eq!((machine.counts().ready, machine.next_sequence()), (997, Sequence(1000)));
        assert_eq!((machine.handed_out_up_to(), machine.used_until_ms()), (Sequence(20), 77));
        assert!(machine.leaving().eq([(Sequence(30), Reason::Expired)]));
        assert!(machine.locations.marks().timed);
        machine.remove(&(0..10).map(Sequence).collect(), &mut Vec::new());
        assert!(!machine.locations.marks().timed);
    }

    #[test]
    fn a_former_leader_keeps_the_messages_whose_removal_is_not_logged() {
        let mut machine = Machine::new(QueueId(1), durable());
        for offset in 0..3 {
            let message = Message::from_parts(b"\0\0", b"\0\0", b"body");
            let chunk = Chunk { count: 1, file: 1, offset, ..Chunk::default() };
            machine.enqueue_committed(message, Stamp::default(), chunk, true, 0);
        }
        machine.enqueue_stored(Chunk { count: 10, file: 2, ..Chunk::default() });
        machine.hand_out_freely();
        assert!(machine.get(ConsumerId { connection: 1, local: 1 }, false).is_some());
        machine.purge();
        assert_eq!(machine.counts().ready, 0);

        machine.reset(durable());
        assert_eq!((machine.counts().ready, machine.counts().unacked), (13, 0));
        assert_eq!((machine.bodies.len(), machine.take_journal()), (0, Journal::default()));
    }
}
