//! When a queue was last used, for queue expiry and auto-delete.

use crate::{ConsumerId, FailoverTimeouts, Journal, Machine};

/// A use is logged as lasting for this fraction of the queue's expiry, so that frequent uses share one record. The next leader keeps
/// the queue at most that much longer.
const USE_ROUNDED_TO: u64 = 16;

/// A consumer that ends with its node counts as a use for this much longer. The node takes up to five seconds to close its connections,
/// and its clients cannot reconnect meanwhile.
pub(crate) const NODE_STOP_MS: u64 = 10_000;

/// After an outage, clients get a queue's expiry to return, within these bounds. The lower one limits the wake-ups during the outage. The upper
/// one covers usual reconnection delays, and lets a long expiry end between repeated outages.
const OUTAGE_GRACE_MS: (u64, u64) = (100, 30_000);

impl ConsumerId {
    /// The reserved number of a shovel's consumer on a durable auto-delete queue. The queue outlives this consumer, because the shovel
    /// reconnects. A leader of an earlier release treats it as any other consumer.
    pub const SHOVEL: u32 = u32::MAX - 1;

    pub(crate) fn counts_for_auto_delete(self) -> bool {
        self.local != Self::SHOVEL
    }
}

impl Machine {
    /// Records a use, such as the start or end of a consumer.
    pub(crate) fn used(&mut self, now: u64) {
        let Some(upkeep) = &mut self.upkeep else { return };
        // A stopping node extends a use beyond the present, until a consumer returns.
        let extended_to =
            if self.consumers.len() == 0 { upkeep.used_at.min(now.saturating_add(NODE_STOP_MS)) } else { 0 };
        upkeep.used_at = now.max(extended_to);
        let expires_ms = self.settings.rule(|limits| limits.expires_ms);
        let auto_delete = self.settings.auto_delete;
        if !self.settings.durable {
            return;
        }
        if auto_delete && self.consumers.len() > 0 && !self.consumers.ids().any(ConsumerId::counts_for_auto_delete) {
            // Without a record, the next leader waits for a first consumer, and counts an expiry from its election.
            if (1..Journal::DELETED).contains(&upkeep.used_until_ms) || upkeep.used_until_ms == Journal::IN_USE {
                self.log_use(0);
            }
            return;
        }
        let was_consumed = upkeep.used_until_ms == Journal::IN_USE;
        // An auto-delete queue remembers that it has had a consumer. Any queue may still have one on a late node.
        let stays_consumed = was_consumed && (auto_delete || self.reservation.awaits_reports);
        let is_tracked = expires_ms.is_some() || auto_delete;
        let is_consumed = (is_tracked && self.consumers.len() > 0) || stays_consumed;
        let is_record_outdated = match expires_ms {
            Some(_) => now > upkeep.used_until_ms,
            // Uses are no longer logged. A new leader must not apply a later expiry policy to the old time.
            None => (1..Journal::DELETED).contains(&upkeep.used_until_ms),
        };
        if is_consumed != was_consumed || is_record_outdated {
            let rounded = expires_ms.map_or(0, |expires_ms| now.saturating_add(expires_ms / USE_ROUNDED_TO));
            self.log_use(if is_consumed { Journal::IN_USE } else { rounded });
        }
    }

    pub(crate) fn log_use(&mut self, until_ms: u64) {
        if self.used_until_ms() != Journal::DELETED {
            self.need_upkeep().used_until_ms = until_ms;
        }
        self.journal.used_until_ms = Some(until_ms);
    }

    /// Until when the log counts the queue as used; 0 if it has no such record.
    #[must_use]
    pub fn used_until_ms(&self) -> u64 {
        self.upkeep.as_ref().map_or(0, |upkeep| upkeep.used_until_ms)
    }

    /// Applies a logged use.
    pub fn note_use(&mut self, until_ms: u64) {
        if self.used_until_ms() != Journal::DELETED {
            let upkeep = self.need_upkeep();
            (upkeep.used_until_ms, upkeep.committed_until_ms) = (until_ms, until_ms);
        }
    }

    /// Records a redeclaration, which is a use for some queue types.
    pub(crate) fn declared(&mut self, now: u64) {
        if self.settings.auto_delete && self.consumers.len() == 0 && self.used_until_ms() == Journal::IN_USE {
            // The deletion is only postponed. The client expects a new queue, which waits for its first consumer.
            self.log_use(now);
        }
        if self.settings.limits.as_deref().is_some_and(|limits| !limits.expires_though_declared) {
            self.used(now);
        }
    }

    /// Whether the queue has no consumer, and its settings delete it when it is unused.
    pub(crate) fn may_be_abandoned(&self) -> bool {
        self.consumers.len() == 0
            && (self.settings.auto_delete || self.settings.rule(|limits| limits.expires_ms).is_some())
    }

    /// Postpones an expiry that is due before clients have had time to return from an outage.
    pub(crate) fn outlast_outage(&mut self, outage_end_ms: u64) {
        if let (Some(expires_ms), Some(upkeep)) = (self.settings.rule(|limits| limits.expires_ms), &mut self.upkeep) {
            let earliest = outage_end_ms.saturating_add(expires_ms.clamp(OUTAGE_GRACE_MS.0, OUTAGE_GRACE_MS.1));
            upkeep.used_at = upkeep.used_at.max(earliest.saturating_sub(expires_ms));
        }
    }

    /// Whether the queue has been unused for so long that it is deleted.
    pub(crate) fn is_abandoned(&self) -> bool {
        let now = self.upkeep.as_ref().map(|upkeep| upkeep.now);
        self.abandoned_at().is_some_and(|at| now >= Some(at))
    }

    /// When the queue is deleted unless it is used before. It outlives its dead letters.
    pub(crate) fn abandoned_at(&self) -> Option<u64> {
        let is_unused = self.consumers.len() == 0 && !self.reservation.awaits_reports;
        let upkeep = self.upkeep.as_ref().filter(|_| is_unused && !self.may_have_letters())?;
        let expires_ms = self.settings.rule(|limits| limits.expires_ms);
        // The last consumer of this auto-delete queue ended under another leader.
        let is_left_over = self.settings.auto_delete && upkeep.used_until_ms == Journal::IN_USE;
        let return_ms = upkeep.consumers_return_ms.unwrap_or(FailoverTimeouts::DEFAULT.consumers_return_ms);
        let timeout_ms = expires_ms.into_iter().chain(is_left_over.then_some(return_ms)).min()?;
        Some(upkeep.used_at.saturating_add(timeout_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{QueueId, QueueLimits, Settings};

    #[test]
    fn a_new_leader_keeps_an_auto_delete_queue_whose_last_consumer_was_a_shovel() {
        let settings = Settings { durable: true, auto_delete: true, ..Settings::default() };
        let [client, shovel] = [1, ConsumerId::SHOVEL].map(|local| ConsumerId { connection: 1, local });
        for (first_to_end, is_kept) in [(client, true), (shovel, false)] {
            let mut machine = Machine::new(QueueId(1), settings.clone());
            for consumer in [client, shovel] {
                machine.attach(consumer, crate::ConsumerSpec::default()).expect("no consumer is exclusive");
                machine.used(100);
            }
            machine.detach(first_to_end, true);
            machine.used(200);
            let until_ms = machine.take_journal().used_until_ms.expect("the queue has had a consumer");
            machine.note_use(until_ms);
            machine.reset(settings.clone());
            machine.begin((300, 300), 0, false, FailoverTimeouts::DEFAULT);
            assert_eq!(machine.abandoned_at().is_none(), is_kept);
        }
    }

    #[test]
    fn the_extension_for_a_stopping_node_survives_another_use_and_a_leader_change() {
        let limits = QueueLimits { expires_ms: Some(1000), ..QueueLimits::default() };
        let settings = Settings { durable: true, limits: Some(limits.into()), ..Settings::default() };
        let mut machine = Machine::new(QueueId(1), settings.clone());
        machine.used(100 + NODE_STOP_MS);
        machine.used(200);
        assert_eq!(machine.abandoned_at(), Some(11_100));
        let until_ms = machine.take_journal().used_until_ms.expect("the use is logged");
        machine.note_use(until_ms);
        machine.reset(settings);
        machine.begin((300, 300), 0, false, FailoverTimeouts::DEFAULT);
        assert!(machine.abandoned_at() >= Some(11_100));
    }

    #[test]
    fn a_new_leader_does_not_count_an_expiry_from_a_cleared_policy() {
        let plain = Settings { durable: true, ..Settings::default() };
        let limits = QueueLimits { expires_ms: Some(1000), ..QueueLimits::default() };
        let expiring = Settings { limits: Some(limits.into()), ..plain.clone() };
        let [mut leader, mut follower] = [(); 2].map(|()| Machine::new(QueueId(1), plain.clone()));
        for (settings, now) in [(expiring.clone(), 100), (plain, 200)] {
            leader.configure(settings, (now, now));
            if let Some(until_ms) = leader.take_journal().used_until_ms {
                follower.note_use(until_ms);
            }
        }
        follower.reset(expiring);
        follower.begin((50_000, 50_000), 0, false, FailoverTimeouts::DEFAULT);
        assert_eq!(follower.abandoned_at(), Some(51_000));
    }
}
