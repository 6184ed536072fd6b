//! Accounts for the memory that a message takes in every queue of a fan-out.
//!
//! The bytes of a message are shared, but each queue has its own entry for it. With small messages and many queues these entries
//! take thousands of times more memory than the client has sent, so they are counted before the shards create them.

use std::collections::VecDeque;

use node::{Alarms, Reservation};
use shards::Staging;

/// The memory of one message in one queue, rounded up.
pub(crate) const ENTRY_BYTES: u64 = 128;
/// A connection is not read while this many entries (4 MiB) wait to be created. That is enough for full batches, and little
/// enough for an alarm to stop many publishers in time.
const MAX_ENTRIES_IN_FLIGHT: u64 = 32 * 1024;

/// The queue entries of a connection that its shards have not created yet, beyond one per message.
#[derive(Debug, Default)]
pub(super) struct FanOut {
    /// Turn, entries, and their memory.
    turns: VecDeque<(u64, u64, Reservation)>,
    in_flight: u64,
    /// Entries that were accepted during the current alarm.
    during_alarm: u64,
}

impl FanOut {
    /// Whether the connection may stage another message.
    #[inline]
    pub(super) fn has_room(&self, staging: &Staging) -> bool {
        self.in_flight + staging.extra_copies() < MAX_ENTRIES_IN_FLIGHT
    }

    /// Reserves memory for the entries of a turn.
    pub(super) fn begin_turn(&mut self, turn: u64, entries: u64, alarms: &Alarms, is_alarm: bool) {
        let Some(reservation) = reserve(alarms, entries) else { return };
        self.turns.push_back((turn, entries, reservation));
        self.in_flight += entries;
        self.during_alarm = if is_alarm { self.during_alarm + entries } else { 0 };
    }

    /// The entries of a turn exist now, and count in the node's resident memory.
    pub(super) fn end_turn(&mut self, turn: u64) {
        if let Ok(at) = self.turns.binary_search_by_key(&turn, |(turn, ..)| *turn) {
            self.in_flight -= self.turns.remove(at).map_or(0, |(_, entries, _)| entries);
        }
    }

    /// Whether the connection has published too much since the alarm began. A client with credit-based flow control may use up its credit during
    /// an alarm, and credit counts messages, not queues.
    pub(super) fn exceeds_alarm_allowance(&self) -> bool {
        self.during_alarm >= MAX_ENTRIES_IN_FLIGHT
    }

    /// The alarm has cleared.
    pub(super) fn reset_alarm_allowance(&mut self) {
        self.during_alarm = 0;
    }
}

/// Counts the memory of so many queue entries against the watermark.
pub(super) fn reserve(alarms: &Alarms, entries: u64) -> Option<Reservation> {
    (entries > 0).then(|| alarms.reserve(entries * ENTRY_BYTES))
}
