//! Message deduplication: the key that a publisher gives a message, and the keys that a deduplicating exchange has seen.
//!
//! An exchange keeps its keys in a bounded cache, which the nodes of a cluster share (`exchange_state.rs`). A deduplicating queue
//! (`x-message-deduplication`) knows a key while it has the message, also after a restart.
//!
//! The confirm of a dropped duplicate stands for the first message with its key, so it waits for the result of that [`Original`].

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use amqp::{FieldTable, Properties};
use parking_lot::Mutex;
use queue::Message;

use super::exchange_state::{ExchangeState, Stamp, StateChange, StateCursor, next_time};
use super::headers::{HeaderSource, HeaderValue, MessageHeaders};
use super::original::Original;
use super::{Clock, field_value};

/// The header that says by what a message is known.
const KEY_HEADER: &[u8] = b"x-deduplication-header";
/// The argument and the header that say for how many milliseconds an exchange remembers a key.
const TTL: &str = "x-cache-ttl";
const SIZE: &str = "x-cache-size";
const PERSISTENCE: &str = "x-cache-persistence";
/// An exchange remembers keys up to this many bytes, whatever its size says: it may ask for 2^63 of them.
const MAX_BYTES: usize = 64 * 1024 * 1024;
/// What a key takes beside its bytes, about.
const KEY_OVERHEAD: usize = 96;
/// A longer key is not replicated, because inter-node messages have a maximum size.
const MAX_REPLICATED_KEY_BYTES: usize = 1 << 20;

pub(super) type Key = Arc<[u8]>;

/// The key of a message. Values of other types are other keys; tables and arrays are none.
fn key_of(message: &dyn HeaderSource) -> Option<Vec<u8>> {
    let (kind, bytes) = match message.get(KEY_HEADER)? {
        HeaderValue::Str(text) | HeaderValue::Bytes(text) => (b's', text.to_vec()),
        HeaderValue::Int(number) => (b'i', number.to_be_bytes().to_vec()),
        HeaderValue::Timestamp(number) => (b'i', number.to_be_bytes().to_vec()),
        HeaderValue::Float(number) => (b'f', number.to_bits().to_be_bytes().to_vec()),
        HeaderValue::Bool(value) => (b'b', vec![u8::from(value)]),
        HeaderValue::Void => (b'v', Vec::new()),
        HeaderValue::Nested(_) | HeaderValue::Other => return None,
    };
    Some([&[kind], &bytes[..]].concat())
}

/// The digest of that key, for a queue.
pub fn key_of_message(message: &Message) -> Option<queue::KeyDigest> {
    let properties = Properties::from_raw_trusted(message.properties());
    // Most messages have no headers, and are told from others by two bytes.
    properties.headers()?;
    <sha2::Sha256 as sha2::Digest>::digest(key_of(&MessageHeaders(properties))?).first_chunk().copied()
}

/// Whether a deduplicating queue compares a message with these properties to others.
#[must_use]
pub fn has_deduplication_key(properties: Properties<'_>) -> bool {
    key_of(&MessageHeaders(properties)).is_some()
}

/// The keys that an exchange has seen.
#[derive(Debug)]
pub(crate) struct Seen {
    exchange: Arc<str>,
    size: usize,
    ttl_ms: Option<u64>,
    clock: Clock,
    keys: Mutex<Keys>,
}

#[derive(Debug, Default)]
struct Keys {
    live: HashMap<Key, SeenKey>,
    /// The same keys, sorted by the time of their stamps.
    order: BTreeSet<(u64, Key)>,
    bytes: usize,
    /// The highest time that a key has had.
    last_time: u64,
}

#[derive(Debug)]
struct SeenKey {
    /// When the key expires, in milliseconds since the Unix epoch.
    until_ms: u64,
    /// The time of its stamp.
    time: u64,
    /// Its message was published on this node.
    is_local: bool,
    /// Set until the key's message is stored.
    original: Option<Original>,
}

impl Keys {
    /// Finds a key that has not expired.
    fn find(&self, key: &[u8], now: u64) -> Option<&SeenKey> {
        self.live.get(key).filter(|seen| seen.until_ms > now)
    }

    /// Adds or replaces a key. Then evicts the oldest keys while they are expired or exceed the limits.
    fn add(&mut self, key: &Key, seen: SeenKey, now: u64, size: usize) {
        self.remove(key);
        self.last_time = self.last_time.max(seen.time);
        self.bytes += key.len() + KEY_OVERHEAD;
        self.order.insert((seen.time, Arc::clone(key)));
        self.live.insert(Arc::clone(key), seen);
        while let Some((_, oldest)) = self.order.first() {
            if self.live.len() <= size && self.bytes <= MAX_BYTES && self.find(oldest, now).is_some() {
                return;
            }
            let oldest = Arc::clone(oldest);
            self.remove(&oldest);
        }
    }

    fn remove(&mut self, key: &Key) {
        if let Some((key, seen)) = self.live.remove_entry(key) {
            self.bytes -= key.len() + KEY_OVERHEAD;
            self.order.remove(&(seen.time, key));
        }
    }
}

/// The key of a message that is not stored yet. If it is dropped without [`Claim::stored`], the exchange forgets the key and the
/// duplicates of the message are rejected.
#[derive(Debug)]
pub struct Claim {
    seen: Arc<Seen>,
    key: Key,
    /// The key can expire and return with another message, which then has a higher time.
    time: u64,
    original: Original,
}

impl Claim {
    /// The open transaction of this connection and channel holds the message. Its duplicates are rejected until [`Self::commit`].
    pub fn hold(&self, channel: (u64, u16)) {
        self.original.set_uncommitted(channel);
    }

    /// The transaction sends the message to its queues.
    pub fn commit(&self) {
        self.original.set_committed();
    }

    /// All queues have accepted the message. Returns the change for the other nodes.
    pub fn stored(self) -> StateChange {
        if let Some(seen) = self.seen.keys.lock().live.get_mut(&self.key).filter(|it| it.time == self.time) {
            seen.original = None;
        }
        self.original.set_result(true);
        StateChange { exchange: Arc::clone(&self.seen.exchange), time: self.time }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if self.original.is_stored() {
            return;
        }
        let mut keys = self.seen.keys.lock();
        if keys.live.get(&self.key).is_some_and(|seen| seen.time == self.time) {
            keys.remove(&self.key);
        }
        drop(keys);
        // The key is removed first, so that the retry of a rejected duplicate passes.
        self.original.set_result(false);
    }
}

/// What becomes of a message.
#[derive(Debug)]
pub(super) enum Sight {
    /// It has no key.
    Unknown,
    New(Claim),
    /// It is dropped. The original is set unless it is stored.
    Duplicate(Option<Original>),
}

impl Seen {
    /// No keys, as many as the arguments of its exchange say.
    pub(super) fn new(exchange: &Arc<str>, arguments: &FieldTable, clock: Clock) -> Self {
        let (size, ttl_ms) = settings(arguments).unwrap_or((1, None));
        let size = usize::try_from(size).unwrap_or(usize::MAX);
        Self { exchange: Arc::clone(exchange), size, ttl_ms, clock, keys: Mutex::default() }
    }

    /// Merges a page from another node.
    pub(super) fn merge(&self, state: &ExchangeState) {
        let (now, mut keys) = ((self.clock)(), self.keys.lock());
        for (index, (key, until_ms)) in state.keys.iter().enumerate() {
            if *until_ms > now && keys.find(key, now).is_none() {
                let time = state.stamps.get(index).map_or_else(|| next_time(self.clock, keys.last_time), |it| it.time);
                keys.add(key, SeenKey { until_ms: *until_ms, time, is_local: false, original: None }, now, self.size);
            }
        }
    }

    /// Removes the keys whose messages are stored.
    pub(super) fn forget_stored(&self) {
        let mut keys = self.keys.lock();
        let stored = keys.live.iter().filter(|(_, seen)| seen.original.is_none());
        let stored: Vec<Key> = stored.map(|(key, _)| Arc::clone(key)).collect();
        stored.iter().for_each(|key| keys.remove(key));
    }

    /// Reads the next page of the keys whose messages are stored.
    pub(super) fn read(&self, cursor: &mut StateCursor, budget: &mut usize) -> ExchangeState {
        let (now, keys, is_resync) = ((self.clock)(), self.keys.lock(), cursor.is_resync);
        cursor.times.end = cursor.times.end.min(keys.last_time.saturating_add(1));
        let first: (u64, Key) = (cursor.times.start, Vec::new().into());
        let entries = keys.order.range(first..).map(|(time, key)| {
            let seen = keys.find(key, now).filter(|seen| {
                seen.original.is_none() && (is_resync || seen.is_local) && key.len() <= MAX_REPLICATED_KEY_BYTES
            });
            (*time, seen.map(|seen| (key.len(), (key, seen))))
        });
        let page = cursor.take_page(entries, budget);
        ExchangeState {
            keys: page.iter().map(|&(key, seen)| (Arc::clone(key), seen.until_ms)).collect(),
            stamps: page.iter().map(|(_, seen)| Stamp { time: seen.time, origin: 0 }).collect(),
            ..ExchangeState::of(&self.exchange)
        }
    }

    /// Looks at a message, and remembers it.
    pub(super) fn look(self: &Arc<Self>, message: &dyn HeaderSource) -> Sight {
        let Some(key) = key_of(message) else { return Sight::Unknown };
        let ttl_ms = match message.get(TTL.as_bytes()) {
            Some(HeaderValue::Int(ms)) => u64::try_from(ms).ok(),
            _ => self.ttl_ms,
        };
        let now = (self.clock)();
        let key: Key = key.into();
        let mut keys = self.keys.lock();
        if let Some(seen) = keys.find(&key, now) {
            return Sight::Duplicate(seen.original.clone());
        }
        let (until_ms, original) = (ttl_ms.map_or(u64::MAX, |ms| now.saturating_add(ms)), Original::new());
        let time = next_time(self.clock, keys.last_time);
        keys.add(&key, SeenKey { until_ms, time, is_local: true, original: Some(original.clone()) }, now, self.size);
        Sight::New(Claim { seen: Arc::clone(self), key, time, original })
    }
}

/// Size and time to live that the arguments of an exchange ask for, or why they make no sense.
pub(super) fn settings(arguments: &FieldTable) -> Result<(u64, Option<u64>), String> {
    let number = |name: &str| {
        let value = arguments.inner().get(name)?;
        let text = || std::str::from_utf8(field_value::string(value)?).ok()?.parse().ok();
        Some(
            field_value::integer(value)
                .or_else(text)
                .and_then(|number| u64::try_from(number).ok())
                .filter(|&it| it > 0),
        )
    };
    let size = number(SIZE)
        .flatten()
        .ok_or_else(|| format!("Missing or invalid argument, '{SIZE}' must be an integer greater than 0"))?;
    let ttl_ms = match number(TTL) {
        Some(None) => return Err(format!("Invalid argument, '{TTL}' must be an integer greater than 0")),
        ttl_ms => ttl_ms.flatten(),
    };
    match arguments.inner().get(PERSISTENCE).map(field_value::string) {
        None | Some(Some(b"memory")) => Ok((size, ttl_ms)),
        _ => Err(format!("Invalid argument, '{PERSISTENCE}' can only be 'memory'")),
    }
}

#[cfg(test)]
mod tests {
    use amqp::AMQPValue;

    use super::*;

    fn seen(size: i32) -> Arc<Seen> {
        let mut arguments = FieldTable::default();
        arguments.insert(SIZE.into(), AMQPValue::LongInt(size));
        Arc::new(Seen::new(&"x".into(), &arguments, || 1_000))
    }

    fn message(key: AMQPValue) -> FieldTable {
        let mut headers = FieldTable::default();
        headers.insert("x-deduplication-header".into(), key);
        headers
    }

    fn all(seen: &Seen) -> ExchangeState {
        let mut budget = usize::MAX;
        seen.read(&mut StateCursor::resync(), &mut budget)
    }

    /// Whether the message is new; then it arrives.
    fn arrives(seen: &Arc<Seen>, headers: &FieldTable) -> bool {
        match seen.look(headers) {
            Sight::New(claim) => drop(claim.stored()),
            Sight::Unknown => {}
            Sight::Duplicate(_) => return false,
        }
        true
    }

    #[test]
    fn a_duplicate_gets_the_result_of_its_original() {
        for is_stored in [true, false] {
            let (seen, message) = (seen(3), message(AMQPValue::LongInt(1)));
            let Sight::New(claim) = seen.look(&message) else { panic!("the key is new") };
            let Sight::Duplicate(Some(original)) = seen.look(&message) else { panic!("the key is in flight") };
            let (sender, results) = std::sync::mpsc::channel();
            let wait = || {
                let sender = sender.clone();
                original.on_result(move |is_stored| sender.send(is_stored).expect("the receiver exists"));
            };
            wait();
            claim.hold((1, 1));
            wait();
            assert_eq!(Vec::from_iter(results.try_iter()), [false; 2], "no duplicate waits for a transaction");
            claim.commit();
            wait();
            assert!(results.try_recv().is_err());
            if is_stored {
                drop(claim.stored())
            } else {
                drop(claim)
            }
            wait();
            assert_eq!(Vec::from_iter(results.try_iter()), [is_stored; 2]);
            assert_eq!(arrives(&seen, &message), !is_stored);
        }
    }

    #[test]
    fn other_nodes_learn_the_keys_of_what_has_arrived() {
        let (here, there) = (seen(3), seen(3));
        let key = |number| message(AMQPValue::LongInt(number));
        let keep = |number| match here.look(&key(number)) {
            Sight::New(claim) => claim,
            other => panic!("{other:?}"),
        };
        let (first, second) = (keep(1), keep(2));
        assert!(matches!(here.look(&key(2)), Sight::Duplicate(Some(_))));
        assert_eq!(all(&here).keys, []);
        drop(first.stored());
        there.merge(&all(&here));
        assert!(!arrives(&there, &key(1)) && arrives(&there, &key(2)), "the second one was unconfirmed");
        drop(second.stored());
        assert!(matches!(here.look(&key(2)), Sight::Duplicate(None)));
        assert_eq!(all(&here).keys.len(), 2);
        (3..6).for_each(|number| drop(keep(number).stored()));
        there.merge(&all(&here));
        assert_eq!(all(&there), all(&here), "each has as many as it may");
    }

    #[test]
    fn the_keys_of_a_stale_node_do_not_evict_newer_keys() {
        let (stale, current) = (seen(3), seen(3));
        let key = |number| message(AMQPValue::LongInt(number));
        assert!((0..3).all(|number| arrives(&stale, &key(number))));
        current.merge(&all(&stale));
        assert!((3..6).all(|number| arrives(&current, &key(number))));
        current.merge(&all(&stale));
        stale.merge(&all(&current));
        assert!(!(3..6).any(|number| arrives(&current, &key(number)) || arrives(&stale, &key(number))));
    }

    #[test]
    fn a_deduplicating_exchange_must_say_how_many_keys_it_remembers() {
        let of = |name: &str, value| {
            let mut arguments = FieldTable::default();
            arguments.insert(SIZE.into(), AMQPValue::LongString("7".into()));
            arguments.insert(name.into(), value);
            settings(&arguments)
        };
        assert_eq!(of(TTL, AMQPValue::LongInt(5)), Ok((7, Some(5))));
        assert_eq!(of(PERSISTENCE, AMQPValue::LongString("memory".into())), Ok((7, None)));
        let text = "Missing or invalid argument, 'x-cache-size' must be an integer greater than 0";
        assert_eq!(settings(&FieldTable::default()), Err(text.to_owned()));
        assert_eq!(of(SIZE, AMQPValue::LongInt(0)), Err(text.to_owned()));
        assert!(of(TTL, AMQPValue::LongInt(-1)).is_err());
        assert!(of(PERSISTENCE, AMQPValue::LongString("disk".into())).is_err());
    }

    #[test]
    fn keys_are_told_apart_by_type_and_value() {
        let seen = seen(100);
        let keys = [
            AMQPValue::LongString("1".into()),
            AMQPValue::LongInt(1),
            AMQPValue::Double(1.0),
            AMQPValue::Boolean(true),
            AMQPValue::Void,
        ];
        assert!(keys.iter().all(|key| arrives(&seen, &message(key.clone()))));
        assert!(!keys.iter().any(|key| arrives(&seen, &message(key.clone()))));
        assert!(!arrives(&seen, &message(AMQPValue::LongLongInt(1))), "the width means nothing");
        let none = FieldTable::default();
        assert!(arrives(&seen, &none) && arrives(&seen, &none));
    }

    #[test]
    fn the_oldest_keys_go_when_there_are_too_many() {
        let seen = seen(3);
        let key = |number| message(AMQPValue::LongInt(number));
        assert!((0..4).all(|number| arrives(&seen, &key(number))));
        assert!(!arrives(&seen, &key(3)) && !arrives(&seen, &key(1)));
        assert!(arrives(&seen, &key(0)), "the first one was forgotten");
        for _ in 0..1000 {
            drop(seen.look(&key(100)));
        }
        assert!(seen.keys.lock().order.len() < 200, "what came to nothing leaves nothing behind");
        assert!((5..8).all(|number| arrives(&seen, &key(number))));
        let keys = seen.keys.lock();
        assert_eq!((keys.live.len(), keys.bytes), (3, 3 * (9 + KEY_OVERHEAD)));
    }

    #[test]
    fn a_message_that_came_to_nothing_can_come_again() {
        let seen = seen(10);
        let headers = message(AMQPValue::LongInt(1));
        drop(seen.look(&headers));
        assert!(arrives(&seen, &headers) && !arrives(&seen, &headers));
    }

    #[test]
    fn a_key_is_forgotten_after_its_time() {
        let seen = seen(10);
        let mut headers = message(AMQPValue::LongInt(1));
        headers.insert(TTL.into(), AMQPValue::LongInt(0));
        assert!(arrives(&seen, &headers) && arrives(&seen, &headers));
    }
}
