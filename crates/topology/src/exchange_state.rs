//! The replicated state of exchanges: deduplication keys and recent history.
//!
//! Each entry has a [`Stamp`]. An exchange keeps the entries with the highest stamps, so nodes converge regardless of the order in
//! which they receive entries. Senders read the state in pages, and keep no copy of it.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use queue::Message;

use super::{Clock, Topology};

/// The lowest time of a stamp. Lower times only number the entries of a history that nodes without stamps share.
pub(super) const FIRST_TIME: u64 = 1 << 32;
/// Lets an exchange stamp a million entries per second before its times run ahead of the clock.
const TICKS_PER_MS: u64 = 1000;
/// What an entry costs in a page besides its bytes. Skipped entries cost it too, which bounds the duration of a read.
const ENTRY_OVERHEAD: usize = 24;

/// Orders the entries of an exchange in the same way on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp {
    /// A hybrid logical clock: the cluster time in microseconds, but higher than all times that the origin knew.
    pub time: u64,
    /// The raw member ID of the node that received the message. It is 0 for keys, and if the node is unknown.
    pub origin: u64,
}

/// The time of a new entry that follows an entry with the time `last`.
pub(super) fn next_time(clock: Clock, last: u64) -> u64 {
    clock().saturating_mul(TICKS_PER_MS).max(FIRST_TIME).max(last.saturating_add(1))
}

/// Identifies a new entry that the other nodes need.
#[derive(Clone, Debug)]
pub struct StateChange {
    /// The name of the exchange.
    pub exchange: Arc<str>,
    /// The time of the entry.
    pub time: u64,
}

/// The entries of an exchange that remain to be sent to a node.
#[derive(Clone, Debug)]
pub struct StateCursor {
    /// Their times. The range is empty when all have been read.
    pub times: Range<u64>,
    /// Includes the entries that came from other nodes.
    pub is_resync: bool,
}

impl StateCursor {
    /// Selects all entries that exist at the first read.
    pub fn resync() -> Self {
        Self { times: 0..u64::MAX, is_resync: true }
    }

    /// Takes entries until `budget` is used up, and advances past them. `entries` yields the times from the cursor's start on, each with
    /// the size and the entry unless it is skipped.
    pub(super) fn take_page<T>(
        &mut self,
        entries: impl Iterator<Item = (u64, Option<(usize, T)>)>,
        budget: &mut usize,
    ) -> Vec<T> {
        let (mut page, mut previous, end) = (Vec::new(), None, self.times.end);
        for (time, entry) in entries.take_while(|(time, _)| *time < end) {
            // The cursor cannot point between entries with the same time.
            if *budget == 0 && previous != Some(time) {
                self.times.start = time;
                return page;
            }
            previous = Some(time);
            *budget = budget.saturating_sub(ENTRY_OVERHEAD + entry.as_ref().map_or(0, |(bytes, _)| *bytes));
            page.extend(entry.map(|(_, entry)| entry));
        }
        self.times.start = end;
        page
    }
}

/// A page of an exchange's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExchangeState {
    /// The name of the exchange.
    pub exchange: Arc<str>,
    /// `messages` has all of the sender's messages without a stamp.
    pub is_all: bool,
    /// Keys with their expiry times, in milliseconds since the Unix epoch.
    pub keys: Vec<(Arc<[u8]>, u64)>,
    /// Oldest first.
    pub messages: Vec<Message>,
    /// One for each key or message, or none. Earlier releases send none.
    pub stamps: Vec<Stamp>,
    /// The size limit of the history has evicted the messages up to this time. 0 if it has evicted none.
    pub cutoff: u64,
}

impl ExchangeState {
    /// An empty page.
    pub fn of(exchange: &Arc<str>) -> Self {
        Self {
            exchange: Arc::clone(exchange),
            is_all: false,
            keys: Vec::new(),
            messages: Vec::new(),
            stamps: Vec::new(),
            cutoff: 0,
        }
    }
}

impl Topology {
    /// Merges a page from another node. `hold` counts bytes towards the node's memory use.
    pub fn learn(&self, state: &ExchangeState, hold: impl Fn(Vec<u8>) -> Bytes) {
        let Some(exchange) = self.exchanges.find(&state.exchange).map(|id| self.exchanges.get(id)) else { return };
        if let Some(seen) = &exchange.seen {
            seen.merge(state);
        }
        if let Some(history) = &exchange.history {
            history.merge(self.version, state, hold);
        }
    }

    /// Empties the caches of the deduplication exchanges, except for the keys of messages in flight.
    pub fn forget_deduplication_keys(&self) {
        self.exchanges().filter_map(|exchange| exchange.seen.as_ref()).for_each(|seen| seen.forget_stored());
    }

    /// The names of the exchanges that have replicated state.
    pub fn stateful_exchanges(&self) -> Vec<Arc<str>> {
        let stateful = self.exchanges().filter(|it| it.seen.is_some() || it.history.is_some());
        stateful.map(|it| Arc::clone(&it.name)).collect()
    }

    /// Reads the next page of an exchange's state, and subtracts its size from `budget`. Returns `None` if the exchange has no state.
    pub fn read_state(&self, name: &str, cursor: &mut StateCursor, budget: &mut usize) -> Option<ExchangeState> {
        let exchange = self.exchanges.get(self.exchanges.find(name)?);
        match &exchange.seen {
            Some(seen) => Some(seen.read(cursor, budget)),
            None => Some(exchange.history.as_ref()?.read(cursor, budget)),
        }
    }
}
