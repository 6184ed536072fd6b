//! The state that only some queues need: timers, dead letters, deduplication keys and unfinished work.
//!
//! A queue without an [`Upkeep`] pays one check of an empty pointer per turn.

use crate::collections::{SequenceMap, SortedSet};
use crate::dead_letters::Letters;
use crate::duplicates::Keys;
use crate::preparation::Preparation;
use crate::returns::RetryTimer;
use crate::scattered::Hint;
use crate::{Machine, Order, Sequence, Settings};

#[derive(Debug, Default)]
pub(crate) struct Upkeep {
    /// The time of this turn in milliseconds since the Unix epoch.
    pub(crate) now: u64,
    /// Messages from this one on were enqueued in this turn. A waiting consumer receives them even if their TTL is zero.
    pub(crate) fresh_from: Sequence,
    /// When the queue was last used.
    pub(crate) used_at: u64,
    /// Until when the log counts the queue as used; 0 if it has no such record.
    pub(crate) used_until_ms: u64,
    /// The same without the leader's uncommitted records.
    pub(crate) committed_until_ms: u64,
    /// [`FailoverTimeouts::consumers_return_ms`](crate::FailoverTimeouts::consumers_return_ms) at the last leader change.
    pub(crate) consumers_return_ms: Option<u64>,
    /// Has an element for each slot in the state `Delayed`.
    pub(crate) delayed: SortedSet<RetryTimer>,
    pub(crate) letters: Letters,
    /// Messages that were dropped at their delivery limit and have not been reported.
    pub(crate) given_up: u64,
    pub(crate) keys: Keys,
    /// Only messages with a slot have one.
    pub(crate) hints: SequenceMap<Hint>,
    pub(crate) preparation: Preparation,
}

impl Machine {
    /// Whether the queue needs more than delivery.
    #[inline]
    #[must_use]
    pub fn has_upkeep(&self) -> bool {
        self.upkeep.is_some()
    }

    pub(crate) fn need_upkeep(&mut self) -> &mut Upkeep {
        let fresh_from = self.next;
        self.upkeep.get_or_insert_with(|| Box::new(Upkeep { fresh_from, ..Upkeep::default() }))
    }

    /// The time of this turn; 0 without an upkeep.
    pub(crate) fn now(&self) -> u64 {
        self.upkeep.as_ref().map_or(0, |upkeep| upkeep.now)
    }

    /// Sets the time of this turn.
    #[inline]
    pub(crate) fn set_now(&mut self, now: u64) {
        if let Some(upkeep) = &mut self.upkeep {
            upkeep.now = now;
        }
    }

    /// Ends the turn: the messages so far are no longer fresh.
    pub(crate) fn end_turn(&mut self) {
        if let Some(upkeep) = &mut self.upkeep {
            upkeep.fresh_from = self.next;
        }
    }

    /// Replaces the settings.
    pub(crate) fn configure(&mut self, settings: Settings, (now, latest): (u64, u64)) {
        let had_expiry = self.settings.rule(|limits| limits.expires_ms).is_some();
        let indexing = |settings: &Settings| {
            let ttl_ms = settings.rule(|limits| limits.message_ttl_ms).filter(|_| settings.order() == Order::Deadline);
            (settings.order(), ttl_ms, settings.rule(|limits| limits.unique))
        };
        let previous = std::mem::replace(&mut self.settings, settings);
        if indexing(&previous) != indexing(&self.settings) {
            self.reorder();
        }
        if previous.consumer_strategy != self.settings.consumer_strategy {
            self.consumers.set_strategy(self.settings.consumer_strategy);
        }
        self.configure_dispatch();
        if self.settings.need_upkeep() {
            self.need_upkeep();
        }
        if !had_expiry || self.settings.rule(|limits| limits.expires_ms).is_none() {
            self.used(latest);
        }
        self.set_now(now);
    }

    /// When the queue must be served next if no op arrives.
    pub(crate) fn deadline(&self) -> Option<u64> {
        let Upkeep { letters, now, .. } = &**self.upkeep.as_ref()?;
        let deletion = letters.deletion_due_ms.filter(|due| due > now);
        [
            self.abandoned_at(),
            self.next_retry(),
            letters.resume_at(),
            self.next_expiry(),
            self.next_dispatch(),
            deletion,
        ]
        .into_iter()
        .flatten()
        .min()
    }
}
