//! The queues, exchanges and bindings of a run, and the routing rules that the checker expects.

use crate::methods::text;
use crate::random::Random;
use amq_protocol::types::{AMQPValue, FieldTable};

/// Index into [`History::queues`](super::history::History::queues).
pub type QueueId = usize;

/// Routing keys of exchanges. A message or binding refers to one by its index.
pub const KEYS: [&str; 4] = ["a.a", "a.b", "b.a", "b.b"];
/// Binding keys of the topic exchange, each with the indexes of the [`KEYS`] that it matches.
const PATTERNS: [(&str, &[usize]); 4] = [("a.*", &[0, 1]), ("*.b", &[1, 3]), ("#", &[0, 1, 2, 3]), ("b.a.#", &[2])];
/// The header that the headers exchange routes by.
pub const KEY_HEADER: &str = "key";
/// A TTL in milliseconds that no run reaches.
pub const LONG_TTL: u64 = 3_600_000;
/// The delivery limit of a quorum queue without `x-delivery-limit`.
const DEFAULT_DELIVERY_LIMIT: usize = 20;

/// The exchanges of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exchange {
    /// A direct exchange.
    Direct,
    /// A fanout exchange.
    Fanout,
    /// A topic exchange.
    Topic,
    /// A headers exchange.
    Headers,
    /// A fanout exchange without queues. The topic exchange is bound to it.
    Relay,
    /// A direct exchange without bindings. Its alternate exchange is the direct exchange.
    Fallback,
}

impl Exchange {
    /// Exchanges that queues are bound to.
    pub const BINDABLE: [Exchange; 4] = [Self::Direct, Self::Fanout, Self::Topic, Self::Headers];
    /// All exchanges.
    pub const ALL: [Exchange; 6] =
        [Self::Direct, Self::Fanout, Self::Topic, Self::Headers, Self::Relay, Self::Fallback];

    /// The exchange's name in the run with this prefix.
    pub fn name(self, prefix: &str) -> String {
        format!("{prefix}-{self:?}")
    }

    /// The exchange type.
    pub fn kind(self) -> &'static str {
        match self {
            Self::Direct | Self::Fallback => "direct",
            Self::Fanout | Self::Relay => "fanout",
            Self::Topic => "topic",
            Self::Headers => "headers",
        }
    }
}

/// A binding of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Binding {
    /// The source.
    pub exchange: Exchange,
    /// The destination.
    pub queue: QueueId,
    /// Index of the binding key.
    pub key: usize,
}

impl Binding {
    /// Whether the binding routes a message that is published to `exchange` with the routing key `key`.
    pub fn matches(self, exchange: Exchange, key: usize) -> bool {
        let source = match exchange {
            Exchange::Relay => Exchange::Topic,
            Exchange::Fallback => Exchange::Direct,
            other => other,
        };
        self.exchange == source
            && match source {
                Exchange::Fanout => true,
                Exchange::Topic => PATTERNS[self.key].1.contains(&key),
                _ => self.key == key,
            }
    }

    /// The binding key and arguments on the wire.
    pub fn key_and_arguments(self) -> (&'static str, FieldTable) {
        let mut arguments = FieldTable::default();
        if self.exchange == Exchange::Headers {
            arguments.insert(KEY_HEADER.into(), text(KEYS[self.key]));
        }
        (if self.exchange == Exchange::Topic { PATTERNS[self.key].0 } else { KEYS[self.key] }, arguments)
    }
}

/// The value of `x-queue-type`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum QueueType {
    /// A classic queue.
    #[default]
    Classic,
    /// A quorum queue.
    Quorum,
    /// A stream.
    Stream,
}

/// A queue's properties and arguments. Every declaration of the queue uses the same ones.
#[derive(Clone, Debug, Default)]
pub struct QueueSpec {
    /// The name. A server-named queue has an empty name until `queue.declare-ok` arrives.
    pub name: String,
    /// Whether the broker chooses the name.
    pub server_named: bool,
    /// The type.
    pub kind: QueueType,
    /// Whether the queue is durable.
    pub durable: bool,
    /// The connection that owns the queue, if the queue is exclusive.
    pub owner: Option<usize>,
    /// Whether the queue is deleted with its last consumer.
    pub auto_delete: bool,
    /// `x-expires`, in milliseconds.
    pub expires: Option<u64>,
    /// `x-message-ttl`, in milliseconds.
    pub message_ttl: Option<u64>,
    /// `x-max-length`.
    pub max_length: Option<usize>,
    /// `x-max-length-bytes`.
    pub max_bytes: Option<usize>,
    /// `x-overflow`, unless it is `drop-head`.
    pub overflow: Option<&'static str>,
    /// `x-max-priority`.
    pub max_priority: Option<u8>,
    /// `x-delivery-limit`. A negative value disables the limit.
    pub delivery_limit: Option<i64>,
    /// `x-single-active-consumer`.
    pub single_active: bool,
    /// The queue that receives this queue's dead letters.
    pub dead_letter_queue: Option<QueueId>,
    /// Whether this queue receives dead letters. Clients do not publish to it.
    pub holds_dead_letters: bool,
    /// Whether clients may ask to be the exclusive consumer.
    pub exclusive_consumers: bool,
    /// Arguments that do not change which messages the queue must deliver.
    pub other_arguments: Vec<(&'static str, AMQPValue)>,
}

impl QueueSpec {
    /// A durable queue that receives dead letters and never drops one.
    pub fn for_dead_letters(name: String, kind: QueueType) -> QueueSpec {
        let delivery_limit = (kind == QueueType::Quorum).then_some(-1);
        QueueSpec { name, kind, durable: true, delivery_limit, holds_dead_letters: true, ..QueueSpec::default() }
    }

    /// A queue of this type with random arguments. Each optional argument has a chance of `percent`.
    pub fn random(random: &mut Random, kind: QueueType, percent: u64, dead_letter_queue: QueueId) -> QueueSpec {
        let mut spec = QueueSpec { kind, durable: true, ..QueueSpec::default() };
        let number = AMQPValue::LongLongInt;
        let mut optional = vec![("x-queue-leader-locator", text(random.one_of::<&str>(&["client-local", "balanced"])))];
        match kind {
            QueueType::Stream => optional.extend([
                ("x-max-age", text("1D")),
                ("x-max-length-bytes", number(1 << 30)),
                ("x-stream-max-segment-size-bytes", number(50_000)),
                ("x-stream-filter-size-bytes", number(32)),
                ("x-initial-cluster-size", number(3)),
            ]),
            QueueType::Quorum => {
                spec.add_limits(random, percent, dead_letter_queue, &["reject-publish"]);
                spec.delivery_limit = random.percent(percent).then(|| *random.one_of(&[-1, 1, 3]));
                optional.extend([("x-quorum-initial-group-size", number(3)), ("x-max-in-memory-length", number(2))]);
                optional.extend([("x-max-in-memory-bytes", number(1000)), ("x-consumer-timeout", number(3_600_000))]);
                if spec.overflow.is_some() && spec.dead_letter_queue.is_some() {
                    spec.other_arguments.push(("x-dead-letter-strategy", text("at-least-once")));
                }
                if random.percent(percent) {
                    let retry = text(random.one_of::<&str>(&["all", "failed", "returned"]));
                    spec.other_arguments.push(("x-delayed-retry-type", retry));
                    spec.other_arguments
                        .extend([("x-delayed-retry-min", number(5)), ("x-delayed-retry-max", number(40))]);
                }
            }
            QueueType::Classic => {
                spec.add_limits(random, percent, dead_letter_queue, &["reject-publish", "reject-publish-dlx"]);
                spec.durable = random.percent(50);
                spec.auto_delete = random.percent(percent / 2);
                spec.max_priority = random.percent(percent).then(|| *random.one_of(&[1, 5]));
                spec.exclusive_consumers = !spec.single_active && random.percent(percent / 2);
                optional.extend([("x-queue-mode", text("lazy")), ("x-queue-version", number(2))]);
                optional.push(("x-message-deduplication", AMQPValue::Boolean(true)));
            }
        }
        spec.other_arguments.extend(optional.into_iter().filter(|_| random.percent(percent)));
        spec
    }

    fn add_limits(&mut self, random: &mut Random, percent: u64, dead_letters: QueueId, overflows: &[&'static str]) {
        self.expires = random.percent(percent / 2).then(|| *random.one_of(&[100, LONG_TTL, LONG_TTL]));
        self.message_ttl = random.percent(percent).then(|| *random.one_of(&[0, 5, 50, LONG_TTL]));
        self.max_length = random.percent(percent).then(|| *random.one_of(&[1, 3, 10]));
        self.max_bytes = random.percent(percent / 2).then(|| *random.one_of(&[500, 50_000]));
        let has_limit = self.max_length.is_some() || self.max_bytes.is_some();
        self.overflow = (has_limit && random.percent(50)).then(|| *random.one_of(overflows));
        self.single_active = random.percent(percent / 2);
        self.dead_letter_queue = random.percent(2 * percent).then_some(dead_letters);
    }

    /// The number of failed deliveries above which the queue drops a message.
    pub fn effective_delivery_limit(&self) -> Option<usize> {
        let limit = self.delivery_limit.map_or(Some(DEFAULT_DELIVERY_LIMIT), |limit| usize::try_from(limit).ok());
        limit.filter(|_| self.kind == QueueType::Quorum)
    }

    /// The arguments of `queue.declare`. `queues` resolves the name of the dead-letter queue.
    pub fn arguments(&self, queues: &[QueueSpec]) -> FieldTable {
        let number = |value: u64| AMQPValue::LongLongInt(value as i64);
        let modelled = [
            ("x-queue-type", Some(text(&format!("{:?}", self.kind).to_lowercase()))),
            ("x-expires", self.expires.map(number)),
            ("x-message-ttl", self.message_ttl.map(number)),
            ("x-max-length", self.max_length.map(|length| number(length as u64))),
            ("x-max-length-bytes", self.max_bytes.map(|bytes| number(bytes as u64))),
            ("x-overflow", self.overflow.map(text)),
            ("x-max-priority", self.max_priority.map(|priority| number(priority.into()))),
            ("x-delivery-limit", self.delivery_limit.map(AMQPValue::LongLongInt)),
            ("x-single-active-consumer", self.single_active.then_some(AMQPValue::Boolean(true))),
            ("x-dead-letter-exchange", self.dead_letter_queue.map(|_| text(""))),
            ("x-dead-letter-routing-key", self.dead_letter_queue.map(|queue| text(&queues[queue].name))),
        ];
        let present = modelled.into_iter().filter_map(|(name, value)| Some((name, value?)));
        let mut arguments = FieldTable::default();
        for (name, value) in present.chain(self.other_arguments.iter().cloned()) {
            arguments.insert(name.into(), value);
        }
        arguments
    }
}
