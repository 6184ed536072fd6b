//! Where the messages of delayed exchanges wait.
//!
//! A delayed exchange has queues of the server's own, which no client can name: one in which messages wait whose time comes soon, ordered by
//! that time, and one for each longer *range*. In these all messages stay for the same while, so that the first to come is the first to go,
//! and move on to a shorter range when it is over. So a message is written a few times in its life, is on disk like any other, and memory
//! holds only what is due within [`SHORTEST_MS`], whatever the number of messages.
//!
//! What leaves such a queue is dead-lettered, and routed when it is due: the broker's affair.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use amqp::FieldTable;
use queue::{Order, QueueId, QueueLimits};

use super::headers::{HeaderSource, HeaderValue};
use super::location::{QueueLocation, ShardId};
use super::{ExchangeKind, QueueKind, QueueRecord, QueueSettings, Topology, field_value};
use crate::policy::Applied;

/// The argument that says how a delayed exchange routes.
const DELAYED_TYPE: &str = "x-delayed-type";
/// The header that says for how many milliseconds a message is held back.
pub const DELAY_HEADER: &str = "x-delay";
/// The messages of a longer range stay for this long, and so many times longer in the next one: the last of them for 2.8 days.
const SHORTEST_MS: u64 = 60_000;
const FACTOR: u64 = 8;
const RANGES: u8 = 6;
/// The ranges' queues are numbered in these bits of an identity. Below are the places in the metadata's log, above is the mark of queues in
/// memory.
pub const RANGE_SHIFT: u32 = 56;

/// The queues of a delayed exchange, by range.
pub type Ranges = Arc<[Arc<QueueRecord>]>;

/// A message is held back by an exchange.
#[derive(Clone, Debug)]
pub struct Delay {
    /// The queues of that exchange.
    pub ranges: Ranges,
    /// For so many milliseconds.
    pub ms: u64,
}

/// The queues of all delayed exchanges.
#[derive(Debug, Default)]
pub(super) struct Delays {
    by_exchange: HashMap<Arc<str>, Ranges>,
    by_id: BTreeMap<QueueId, Arc<QueueRecord>>,
}

/// The range for a message that has so long to wait, and for how long it stays there.
pub fn range_of(wait_ms: u64) -> (usize, u64) {
    let mut found = (0, wait_ms);
    let mut stay = SHORTEST_MS;
    for range in 1..usize::from(RANGES) {
        if wait_ms >= stay {
            found = (range, stay);
        }
        stay *= FACTOR;
    }
    found
}

/// For how long a message is to be held back, if it is. As with RabbitMQ's plugin, texts and other numbers count, too.
pub(super) fn delay_of(message: &dyn HeaderSource) -> Option<u64> {
    let ms = match message.get(DELAY_HEADER.as_bytes())? {
        HeaderValue::Int(ms) => ms,
        HeaderValue::Str(text) => std::str::from_utf8(text).ok()?.parse().ok()?,
        HeaderValue::Float(ms) => ms as i64,
        _ => return None,
    };
    u64::try_from(ms).ok().filter(|&ms| ms > 0)
}

/// The type by which a delayed exchange with these arguments routes.
pub(super) fn delayed_type(arguments: &FieldTable) -> Option<ExchangeKind> {
    let name = std::str::from_utf8(field_value::string(arguments.inner().get(DELAYED_TYPE)?)?).ok()?;
    ExchangeKind::from_name(name).filter(|&kind| kind != ExchangeKind::Delayed)
}

/// The settings of the queue of a range.
fn settings(range: u8) -> QueueSettings {
    let order = if range == 0 { Order::Deadline } else { Order::Arrival };
    QueueSettings {
        limits: QueueLimits { dead_letters: true, order, ..QueueLimits::default() },
        ..QueueSettings::default()
    }
}

impl Delays {
    pub(super) fn find(&self, id: QueueId) -> Option<&Arc<QueueRecord>> {
        self.by_id.get(&id)
    }

    fn remove(&mut self, exchange: &str) -> Option<Ranges> {
        let ranges = self.by_exchange.remove(exchange)?;
        ranges.iter().for_each(|record| drop(self.by_id.remove(&record.id)));
        Some(ranges)
    }
}

impl Topology {
    /// Makes the queues for what a delayed exchange of this name holds back; `id` and `shard` are those of the first. Nothing, if they are
    /// there.
    pub fn create_delays(&mut self, exchange: &str, id: QueueId, shard: ShardId) -> &[Arc<QueueRecord>] {
        if self.delays.by_exchange.contains_key(exchange) {
            return &[];
        }
        let name: Arc<str> = exchange.into();
        let record = |range: u8| {
            Arc::new(QueueRecord {
                has_implicit_type: false,
                id: QueueId(id.0 | u64::from(range) << RANGE_SHIFT),
                name: Arc::clone(&name),
                durable: true,
                exclusive_owner: None,
                auto_delete: false,
                arguments: Arc::default(),
                previous_arguments: None,
                former_route: None,
                is_paused: false,
                has_mqtt_session: false,
                kind: QueueKind::Classic,
                location: QueueLocation::Durable(shard),
                policies: Applied::default(),
                settings: Arc::new(settings(range)),
                delays: Some(range),
            })
        };
        let ranges: Ranges = (0..RANGES).map(record).collect();
        self.delays.by_id.extend(ranges.iter().map(|record| (record.id, Arc::clone(record))));
        self.changed_queues.extend(ranges.iter().map(|record| record.id));
        self.changed();
        self.delays.by_exchange.entry(name).or_insert(ranges)
    }

    /// The queues for what the delayed exchange of this name holds back.
    pub fn delays_of(&self, exchange: &str) -> Option<&Ranges> {
        self.delays.by_exchange.get(exchange)
    }

    /// The first of the queues of each delayed exchange, oldest first.
    pub fn first_delays(&self) -> impl Iterator<Item = &Arc<QueueRecord>> {
        self.delays.by_id.values().filter(|record| record.delays == Some(0))
    }

    /// All queues, the server's own among them.
    pub fn all_queues(&self) -> impl Iterator<Item = &Arc<QueueRecord>> {
        self.queues().chain(self.delays.by_id.values())
    }

    /// What an exchange held back goes with it.
    pub(super) fn drop_delays(&mut self, exchange: &str) {
        let Some(ranges) = self.delays.remove(exchange) else { return };
        self.changed_queues.extend(ranges.iter().map(|record| record.id));
        self.orphans.extend(ranges.iter().cloned());
    }

    /// The same, found by the identity of the first queue.
    pub(super) fn drop_delays_by_id(&mut self, id: QueueId) -> Option<Arc<QueueRecord>> {
        let record = Arc::clone(self.delays.by_id.get(&id)?);
        self.drop_delays(&record.name);
        Some(record)
    }

    /// The queues of delayed exchanges that went since this was last asked. Their shards still have them.
    pub fn take_orphans(&mut self) -> Vec<Arc<QueueRecord>> {
        std::mem::take(&mut self.orphans)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_moves_to_shorter_ranges_until_it_is_due() {
        const DAY: u64 = 24 * 3600 * 1000;
        for delay in [1, 59_999, 60_000, 90_000, 7 * 3600 * 1000, DAY, 60 * DAY] {
            let (mut left, mut moves, mut last) = (delay, 0, usize::from(RANGES));
            loop {
                let (range, stay) = range_of(left);
                assert!(range <= last && stay <= left, "{left} ms of {delay} in range {range} for {stay} ms");
                assert!(range > 0 || left < SHORTEST_MS, "{left} ms of {delay} would be in memory");
                left -= stay;
                if left == 0 {
                    break;
                }
                (last, moves) = (range, moves + 1);
            }
            assert!(moves <= 60, "{delay} ms take {moves} moves");
        }
    }

    #[test]
    fn delays_are_numbers_above_zero() {
        let delay = |value| {
            let mut headers = FieldTable::default();
            headers.insert(DELAY_HEADER.into(), value);
            delay_of(&headers)
        };
        use amqp::AMQPValue::{Boolean, Double, LongInt, LongLongInt, LongString};
        assert_eq!(delay(LongInt(5)), Some(5));
        assert_eq!(delay(LongLongInt(5_184_000_000)), Some(5_184_000_000));
        assert_eq!(delay(LongString("70".into())), Some(70));
        assert_eq!(delay(Double(7.9)), Some(7));
        for none in [LongInt(0), LongInt(-5), LongString("soon".into()), Boolean(true)] {
            assert_eq!(delay(none), None);
        }
        assert_eq!(delay_of(&FieldTable::default()), None);
    }
}
