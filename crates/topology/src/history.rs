//! The last messages of a recent-history exchange, which each new binding receives.
//!
//! They are kept in memory and lost when all nodes stop, as with RabbitMQ. `exchange_state.rs` describes their replication.
//!
//! Messages have no stamps while a member runs a release without them. Such messages are kept in the order of their arrival, and a
//! longer list from another node replaces them.

use std::collections::VecDeque;
use std::sync::Arc;

use amqp::FieldTable;
use bytes::Bytes;
use parking_lot::Mutex;
use queue::{Message, MessageRef};

use super::exchange_state::{ExchangeState, FIRST_TIME, Stamp, StateChange, StateCursor, next_time};
use super::{Clock, field_value};

const LENGTH: &str = "x-recent-history-length";
/// How many messages are kept when the exchange does not say.
const DEFAULT_LENGTH: usize = 20;
/// Messages of one exchange are kept up to this many bytes, whatever its length says: it may ask for 2^63 of them, and memory that is never
/// given back would hold publishers back for good.
const MAX_BYTES: usize = 16 * 1024 * 1024;

/// A message that is kept, with its exchange and routing key in front.
#[derive(Clone, Debug)]
pub struct Remembered {
    /// Envelope, properties and body.
    pub bytes: Bytes,
    /// The length of the first of them.
    pub envelope_bytes: u16,
    /// The length of the second.
    pub properties_bytes: u32,
}

impl Remembered {
    /// A copy of a message of another node. `hold` counts the bytes in memory.
    pub fn copy(message: &Message, hold: impl FnOnce(Vec<u8>) -> Bytes) -> Self {
        let (envelope, properties) = (message.envelope(), message.properties());
        Self {
            bytes: hold([envelope, properties, message.body_bytes()].concat()),
            envelope_bytes: u16::try_from(envelope.len()).expect("two short strings are at most 512 bytes"),
            properties_bytes: u32::try_from(properties.len()).expect("headers are smaller than 4 GiB"),
        }
    }

    /// The message, as other nodes are told of it.
    pub fn message(&self) -> Message {
        let place = MessageRef {
            buffer: 0,
            start: 0,
            len: u32::try_from(self.bytes.len()).expect("messages are limited to less than 4 GiB"),
            envelope_bytes: self.envelope_bytes,
            properties_bytes: self.properties_bytes,
        };
        place.resolve(std::slice::from_ref(&self.bytes)).expect("the whole buffer is the message")
    }
}

/// The last messages.
#[derive(Debug)]
pub struct History {
    /// The name of the exchange.
    pub exchange: Arc<str>,
    length: usize,
    clock: Clock,
    kept: Mutex<Kept>,
}

#[derive(Debug, Default)]
struct Kept {
    /// Sorted by stamp.
    entries: VecDeque<Entry>,
    bytes: usize,
    /// See [`ExchangeState::cutoff`]. A node that never received a large message would otherwise keep the messages that it evicted.
    cutoff: u64,
}

#[derive(Debug)]
struct Entry {
    stamp: Stamp,
    /// The message was published on this node.
    is_local: bool,
    /// The version of the topology that routed the message.
    version: u64,
    message: Remembered,
}

impl Kept {
    fn last_time(&self) -> u64 {
        self.entries.back().map_or(self.cutoff, |entry| entry.stamp.time)
    }

    /// The number of entries before this time.
    fn count_before(&self, time: u64) -> usize {
        self.entries.partition_point(|entry| entry.stamp.time < time)
    }

    /// Inserts an entry unless its stamp is known, and enforces the limits.
    fn insert(&mut self, entry: Entry, length: usize) {
        if let Err(index) = self.entries.binary_search_by_key(&entry.stamp, |entry| entry.stamp) {
            self.bytes += entry.message.bytes.len();
            self.entries.insert(index, entry);
            self.evict(length);
        }
    }

    fn evict(&mut self, length: usize) {
        while let Some(time) = self.entries.front().map(|oldest| oldest.stamp.time) {
            if self.entries.len() <= length && time > self.cutoff {
                if self.bytes <= MAX_BYTES {
                    return;
                }
                if time >= FIRST_TIME {
                    self.cutoff = time;
                }
            }
            self.remove_oldest();
        }
    }

    fn remove_oldest(&mut self) {
        self.bytes -= self.entries.pop_front().map_or(0, |oldest| oldest.message.bytes.len());
    }
}

impl History {
    /// An empty history with the length in the exchange's arguments.
    pub(super) fn new(exchange: &Arc<str>, arguments: &FieldTable, clock: Clock) -> Self {
        let length = length(arguments).unwrap_or(DEFAULT_LENGTH);
        Self { exchange: Arc::clone(exchange), length, clock, kept: Mutex::default() }
    }

    /// Adds a message that this version of the topology has routed. `origin` is this node's raw member ID, or `None` while a member
    /// does not support stamps.
    pub fn add(&self, version: u64, message: Remembered, origin: Option<u64>) -> StateChange {
        let mut kept = self.kept.lock();
        let last = kept.last_time();
        let time = if origin.is_some() { next_time(self.clock, last) } else { last.saturating_add(1) };
        let stamp = Stamp { time, origin: origin.unwrap_or(0) };
        kept.insert(Entry { stamp, is_local: true, version, message }, self.length);
        StateChange { exchange: Arc::clone(&self.exchange), time }
    }

    /// Merges a page from another node. Bindings after `version` receive its messages.
    pub(super) fn merge(&self, version: u64, state: &ExchangeState, hold: impl Fn(Vec<u8>) -> Bytes) {
        let copies: Vec<_> = state.messages.iter().map(|message| Remembered::copy(message, &hold)).collect();
        let mut kept = self.kept.lock();
        kept.cutoff = kept.cutoff.max(state.cutoff);
        kept.evict(self.length);
        if state.is_all {
            let unstamped = kept.count_before(FIRST_TIME);
            if unstamped >= copies.len() {
                return;
            }
            (0..unstamped).for_each(|_| kept.remove_oldest());
        }
        for (index, message) in copies.into_iter().enumerate() {
            let time = if state.is_all { index as u64 } else { kept.last_time() }.saturating_add(1);
            let stamp = state.stamps.get(index).copied().unwrap_or(Stamp { time, origin: 0 });
            kept.insert(Entry { stamp, is_local: false, version, message }, self.length);
        }
    }

    /// Reads the next page. A page has either stamped or unstamped messages.
    pub(super) fn read(&self, cursor: &mut StateCursor, budget: &mut usize) -> ExchangeState {
        let (kept, mut state) = (self.kept.lock(), ExchangeState::of(&self.exchange));
        let (is_stamped, is_resync) = (cursor.times.start >= FIRST_TIME, cursor.is_resync);
        let end = cursor.times.end.min(kept.last_time().saturating_add(1));
        cursor.times.end = if is_stamped { end } else { end.min(FIRST_TIME) };
        // The receiver cannot merge unstamped messages, so it needs all of them in one page.
        state.is_all = is_resync && !is_stamped;
        let entries = kept.entries.range(kept.count_before(cursor.times.start)..).map(|entry| {
            (entry.stamp.time, (is_resync || entry.is_local).then_some((entry.message.bytes.len(), entry)))
        });
        let initial = if state.is_all { usize::MAX } else { *budget };
        let mut left = initial;
        let page = cursor.take_page(entries, &mut left);
        *budget = budget.saturating_sub(initial - left);
        cursor.times.end = end;
        state.messages = page.iter().map(|entry| entry.message.message()).collect();
        if is_stamped {
            (state.stamps, state.cutoff) = (page.iter().map(|entry| entry.stamp).collect(), kept.cutoff);
        }
        state
    }

    /// The messages that were routed before a binding of this version, oldest first.
    pub(super) fn before(&self, version: u64) -> Vec<Remembered> {
        let kept = self.kept.lock();
        kept.entries.iter().filter(|entry| entry.version < version).map(|entry| entry.message.clone()).collect()
    }
}

/// The length that the arguments of an exchange ask for, or why they make no sense.
pub(super) fn length(arguments: &FieldTable) -> Result<usize, String> {
    let Some(value) = arguments.inner().get(LENGTH) else { return Ok(DEFAULT_LENGTH) };
    match field_value::integer(value) {
        Some(length) if length > 0 => Ok(usize::try_from(length).unwrap_or(usize::MAX)),
        _ => Err(format!("Invalid argument {}, '{LENGTH}' must be a positive integer", field_value::term(value))),
    }
}

#[cfg(test)]
mod tests {
    use amqp::AMQPValue;

    use super::*;

    fn message(bytes: usize) -> Remembered {
        Remembered { bytes: vec![0; bytes].into(), envelope_bytes: 2, properties_bytes: 2 }
    }

    fn lengths(history: &History, version: u64) -> Vec<usize> {
        history.before(version).iter().map(|message| message.bytes.len()).collect()
    }

    fn history(length: i32, clock: Clock) -> History {
        let mut arguments = FieldTable::default();
        arguments.insert(LENGTH.into(), AMQPValue::LongInt(length));
        History::new(&"x".into(), &arguments, clock)
    }

    fn publish(history: &History, origin: Option<u64>, sizes: &[usize]) {
        sizes.iter().for_each(|&bytes| drop(history.add(1, message(bytes), origin)));
    }

    /// Transfers the smallest possible pages.
    fn transfer(from: &History, to: &History, is_resync: bool) {
        let mut cursor = StateCursor { is_resync, ..StateCursor::resync() };
        while !cursor.times.is_empty() {
            to.merge(1, &from.read(&mut cursor, &mut 1), Bytes::from);
        }
    }

    #[test]
    fn the_last_messages_stay_for_bindings_that_they_did_not_see() {
        let history = history(2, || 0);
        for (version, bytes) in [(1, 10), (1, 11), (2, 12)] {
            history.add(version, message(bytes), Some(1));
        }
        assert_eq!(lengths(&history, 3), [11, 12]);
        assert_eq!(lengths(&history, 2), [11], "the last one was routed by the binding itself");
    }

    #[test]
    fn a_resync_keeps_the_newest_messages_of_both_nodes() {
        let (stale, current) = (history(3, || 1 << 40), history(3, || 1 << 41));
        publish(&stale, Some(1), &[10, 11, 12]);
        publish(&current, Some(2), &[20, 21]);
        for _ in 0..2 {
            transfer(&stale, &current, true);
            transfer(&current, &stale, true);
            assert_eq!([lengths(&stale, 2), lengths(&current, 2)], [[12, 20, 21]; 2]);
        }
    }

    #[test]
    fn a_page_does_not_end_between_messages_with_the_same_time() {
        let [first, second, third] = [(); 3].map(|()| history(20, || 0));
        publish(&first, Some(1), &[10, 11]);
        publish(&second, Some(2), &[20, 21]);
        transfer(&second, &first, false);
        transfer(&first, &third, false);
        assert_eq!(lengths(&third, 2), [10, 11], "updates have only local messages");
        transfer(&first, &third, true);
        assert_eq!(lengths(&third, 2), [10, 20, 11, 21]);
    }

    #[test]
    fn unstamped_messages_are_not_duplicated_after_an_upgrade() {
        let (whole, late) = (history(20, || 0), history(20, || 0));
        publish(&whole, None, &[10, 11]);
        publish(&late, None, &[12]);
        transfer(&late, &whole, false);
        publish(&late, Some(2), &[13]);
        for _ in 0..2 {
            transfer(&late, &whole, true);
            transfer(&whole, &late, true);
            assert_eq!([lengths(&whole, 2), lengths(&late, 2)], [[10, 11, 12, 13]; 2]);
        }
    }

    #[test]
    fn large_messages_are_kept_as_far_as_there_is_room() {
        let (history, peer) = (history(20, || 0), history(20, || 0));
        publish(&history, Some(1), &[9]);
        transfer(&history, &peer, false);
        publish(&history, Some(1), &[MAX_BYTES / 2; 5]);
        assert_eq!(lengths(&history, 2).len(), 2);
        publish(&history, Some(1), &[MAX_BYTES + 1]);
        assert!(lengths(&history, 2).is_empty());
        publish(&history, Some(1), &[7]);
        transfer(&history, &peer, false);
        assert_eq!([lengths(&history, 2), lengths(&peer, 2)], [[7]; 2]);
    }
}
