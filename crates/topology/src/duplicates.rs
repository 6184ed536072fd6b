//! Message deduplication: the key that a publisher gives a message, and the keys that a deduplicating exchange has seen.
//!
//! An exchange keeps its keys in a bounded cache, which the nodes of a cluster share (`exchange_state.rs`). A deduplicating queue
//! (`x-message-deduplication`) knows a key while it has the message, also after a restart.
//!
//! The confirm of a dropped duplicate stands for the first message with its key, so it waits for the result of that [`Original`].

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use amqp::{FieldTable, Properties};
use parking_lot::Mutex;
use queue::Message;

use super::exchange_state::{ExchangeState, MAX_TOLD_BYTES};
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

/// The order in which keys came is tidied up when most of it is about keys that are forgotten; below so many it is left alone.
const SMALL: usize = 64;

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
    /// In the order in which they came. One whose number is another by now was seen again, or forgotten.
    order: VecDeque<(Key, u64)>,
    bytes: usize,
    next: u64,
}

#[derive(Debug)]
struct SeenKey {
    /// Until when the key counts, in milliseconds since 1970.
    until_ms: u64,
    number: u64,
    /// Set until the key's message is stored.
    original: Option<Original>,
}

impl Keys {
    /// What is known of a key that counts.
    fn find(&self, key: &[u8], now: u64) -> Option<&SeenKey> {
        self.live.get(key).filter(|seen| seen.until_ms > now)
    }

    /// Remembers a key that does not count, and forgets others if there are more than `size`.
    fn add(&mut self, key: &Key, until_ms: u64, original: Option<Original>, now: u64, size: usize) {
        self.remove(key);
        let bytes = key.len() + KEY_OVERHEAD;
        self.shrink(now, |keys| keys.live.len() >= size || keys.bytes + bytes > MAX_BYTES);
        if self.order.len() > self.live.len() * 2 + SMALL {
            let Self { live, order, .. } = self;
            order.retain(|(key, number)| live.get(key).is_some_and(|seen| seen.number == *number));
        }
        let number = self.next;
        self.next += 1;
        self.bytes += bytes;
        self.live.insert(Arc::clone(key), SeenKey { until_ms, number, original });
        self.order.push_back((Arc::clone(key), number));
    }

    fn remove(&mut self, key: &Key) {
        if self.live.remove(key).is_some() {
            self.bytes -= key.len() + KEY_OVERHEAD;
        }
    }

    /// Forgets the oldest ones while `too_many`, and what is over at the old end.
    fn shrink(&mut self, now: u64, too_many: impl Fn(&Self) -> bool) {
        while let Some((key, number)) = self.order.front() {
            let counts = self.find(key, now).is_some_and(|seen| seen.number == *number);
            if counts && !too_many(self) {
                return;
            }
            let (key, number) = self.order.pop_front().expect("the entry was checked above");
            if self.live.get(&key).is_some_and(|seen| seen.number == number) {
                self.remove(&key);
            }
        }
    }
}

/// The key of a message that is not stored yet. If it is dropped without [`Claim::stored`], the exchange forgets the key and the
/// duplicates of the message are rejected.
#[derive(Debug)]
pub struct Claim {
    seen: Arc<Seen>,
    key: Key,
    /// The key can expire and return with another message, which then has a higher number.
    number: u64,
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

    /// All queues have accepted the message. Returns the state for the other nodes.
    pub fn stored(self) -> ExchangeState {
        let until_ms =
            self.seen.keys.lock().live.get_mut(&self.key).filter(|it| it.number == self.number).map(|seen| {
                seen.original = None;
                seen.until_ms
            });
        self.original.set_result(true);
        let key =
            until_ms.filter(|_| self.key.len() <= MAX_TOLD_BYTES).map(|until_ms| (Arc::clone(&self.key), until_ms));
        ExchangeState { keys: key.into_iter().collect(), ..ExchangeState::of(&self.seen.exchange) }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if self.original.is_stored() {
            return;
        }
        let mut keys = self.seen.keys.lock();
        if keys.live.get(&self.key).is_some_and(|seen| seen.number == self.number) {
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

    /// Another node has seen a key.
    pub(super) fn learn(&self, key: &Key, until_ms: u64) {
        let now = (self.clock)();
        let mut keys = self.keys.lock();
        if until_ms > now && keys.find(key, now).is_none() {
            keys.add(key, until_ms, None, now, self.size);
        }
    }

    /// All keys whose messages arrived, in the order in which they came, and until when they count.
    pub(super) fn all(&self) -> Vec<(Key, u64)> {
        let (now, keys) = ((self.clock)(), self.keys.lock());
        let known = |(key, number): &(Key, u64)| {
            let seen = keys.find(key, now).filter(|seen| seen.number == *number && seen.original.is_none())?;
            Some((Arc::clone(key), seen.until_ms))
        };
        keys.order.iter().filter_map(known).collect()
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
        keys.add(&key, until_ms, Some(original.clone()), now, self.size);
        Sight::New(Claim { seen: Arc::clone(self), key, number: keys.next - 1, original })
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
        assert_eq!(here.all(), []);
        assert_eq!(first.stored().keys, here.all());
        let learn = |keys: &[(Key, u64)]| keys.iter().for_each(|(key, until_ms)| there.learn(key, *until_ms));
        learn(&here.all());
        assert!(!arrives(&there, &key(1)) && arrives(&there, &key(2)), "the second one was unconfirmed");
        learn(&second.stored().keys);
        assert!(matches!(here.look(&key(2)), Sight::Duplicate(None)));
        assert_eq!(here.all().len(), 2);
        (3..6).for_each(|number| learn(&keep(number).stored().keys));
        assert_eq!(there.all(), here.all(), "each has as many as it may");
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
