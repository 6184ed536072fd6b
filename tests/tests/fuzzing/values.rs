//! Names, numbers and nested values for all protocols: mostly those that the broker gives a meaning, and sometimes those at and beyond its limits.

use warrenmq_tests::random::Random;

/// A value that each protocol encodes in its own way.
#[derive(Clone, Debug)]
pub(crate) enum Value {
    Null,
    Bool(bool),
    Int(i64),
    Float(f64),
    Timestamp(i64),
    Text(String),
    Bytes(Vec<u8>),
    List(Vec<Value>),
    Map(Fields),
    /// A null inside this many lists, or maps. It is a variant of its own so that the encoders need no recursion for it.
    Nested {
        depth: usize,
        in_maps: bool,
    },
}

pub(crate) type Fields = Vec<(String, Value)>;

/// What a field expects.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Number,
    Flag,
    Text,
    Queue,
    Exchange,
    Keys,
    Word(&'static [&'static str]),
    /// Some of these fields.
    Table(Schema),
    /// All of these fields.
    Record(Schema),
    List(&'static Kind),
    Any,
}

pub(crate) type Schema = &'static [(&'static str, Kind)];

use Kind::{Any, Exchange, Flag, Keys, List, Number, Queue, Record, Text, Word};

const AGES: Kind = Word(&["1s", "7D", "99999999999Y", "0s", "D"]);
pub(crate) const QUEUE_TYPES: Kind = Word(&["classic", "quorum", "stream"]);
pub(crate) const EXCHANGE_TYPES: &[&str] = &[
    "direct",
    "fanout",
    "topic",
    "headers",
    "x-consistent-hash",
    "x-random",
    "x-local-random",
    "x-modulus-hash",
    "x-recent-history",
    "x-delayed-message",
    "x-message-deduplication",
];

pub(crate) const QUEUE_ARGUMENTS: Schema = &[
    ("x-queue-type", QUEUE_TYPES),
    ("x-message-ttl", Number),
    ("x-expires", Number),
    ("x-max-length", Number),
    ("x-max-length-bytes", Number),
    ("x-max-priority", Number),
    ("x-overflow", Word(&["drop-head", "reject-publish", "reject-publish-dlx"])),
    ("x-dead-letter-exchange", Exchange),
    ("x-dead-letter-routing-key", Queue),
    ("x-dead-letter-strategy", Word(&["at-least-once", "at-most-once"])),
    ("x-delivery-limit", Number),
    ("x-consumer-timeout", Number),
    ("x-single-active-consumer", Flag),
    ("x-delayed-retry-type", Word(&["all", "failed", "returned"])),
    ("x-delayed-retry-min", Number),
    ("x-delayed-retry-max", Number),
    ("x-message-deduplication", Flag),
    ("x-max-age", AGES),
    ("x-stream-max-segment-size-bytes", Number),
    ("x-stream-filter-size-bytes", Number),
    ("x-initial-cluster-size", Number),
    ("x-moves-here", Flag),
];

pub(crate) const EXCHANGE_ARGUMENTS: Schema = &[
    ("alternate-exchange", Exchange),
    ("x-delayed-type", Word(EXCHANGE_TYPES)),
    ("x-cache-size", Number),
    ("x-cache-ttl", Number),
    ("x-recent-history-length", Number),
    ("hash-header", Word(&["a", "x-death"])),
    ("hash-property", Word(&["message_id", "correlation_id", "timestamp"])),
    ("x-super-stream", Flag),
];

pub(crate) const BINDING_ARGUMENTS: Schema = &[
    ("x-match", Word(&["all", "any", "all-with-x", "any-with-x"])),
    ("a", Any),
    ("x-stream-partition-order", Number),
    ("x-bound-from", List(&Record(&[("hops", Number), ("cluster-name", Text), ("vhost", Text)]))),
];

pub(crate) const CONSUMER_ARGUMENTS: Schema = &[
    ("x-priority", Number),
    ("x-consumer-timeout", Number),
    ("x-stream-offset", Word(&["first", "first", "last", "next", "1h", "99999999999Y"])),
    ("x-stream-offset", Number),
    ("x-stream-filter", Keys),
    ("x-stream-match-unfiltered", Flag),
];

const DEATH: Schema = &[
    ("queue", Queue),
    ("exchange", Exchange),
    ("reason", Word(&["rejected", "expired", "maxlen", "delivery_limit"])),
    ("count", Number),
    ("time", Any),
    ("routing-keys", Keys),
    ("original-expiration", Text),
];

pub(crate) const HEADERS: Schema = &[
    ("a", Any),
    ("x-a", Any),
    ("CC", Keys),
    ("BCC", Keys),
    ("x-cc", Keys),
    ("x-delay", Number),
    ("x-death", List(&Record(DEATH))),
    ("x-opt-deaths", List(&Record(DEATH))),
    ("x-first-death-queue", Queue),
    ("x-deduplication-header", Any),
    ("x-cache-ttl", Number),
    ("x-delivery-count", Number),
    ("x-stream-filter-value", Text),
    ("x-stream-offset", Number),
    ("x-basic-type", Text),
    ("x-exchange", Exchange),
    ("x-routing-key", Queue),
    ("x-original-exchange", Exchange),
    ("x-original-routing-key", Queue),
    ("x-opt-delivery-time", Number),
    ("x-shovelled", Any),
];

/// Makes the values of one step.
pub(crate) struct Generator {
    pub(crate) random: Random,
    /// How many values in a hundred are extreme. It varies, because a step with many of them ends at its first request.
    extreme_percent: u64,
}

impl Generator {
    pub(crate) fn new(mut random: Random) -> Self {
        let extreme_percent = *random.one_of(&[1, 5, 10, 30]);
        Self { random, extreme_percent }
    }

    pub(crate) fn below(&mut self, limit: usize) -> usize {
        self.random.below(limit as u64) as usize
    }

    pub(crate) fn flag(&mut self) -> bool {
        self.random.percent(50)
    }

    pub(crate) fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        self.random.one_of(choices).clone()
    }

    pub(crate) fn is_extreme(&mut self) -> bool {
        self.random.percent(self.extreme_percent)
    }

    /// Up to `most` results of a function.
    pub(crate) fn some<T>(&mut self, most: usize, mut make: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.below(most + 1)).map(|_| make(self)).collect()
    }

    /// Changes a few bytes of an encoded request, rarely.
    pub(crate) fn corrupt(&mut self, mut bytes: Vec<u8>) -> Vec<u8> {
        if !bytes.is_empty() && self.is_extreme() && self.random.percent(20) {
            for _ in 0..=self.below(3) {
                let (at, any) = (self.below(bytes.len()), self.random.number() as u8);
                bytes[at] = self.pick(&[0, 1, 0x7f, 0x80, 0xff, any]);
            }
        }
        bytes
    }

    pub(crate) fn number(&mut self) -> i64 {
        if self.is_extreme() || self.random.percent(15) {
            let power = 1_i64.wrapping_shl(self.pick(&[7, 8, 15, 16, 31, 32, 53, 62, 63]));
            let near = power.wrapping_sub(self.pick(&[0, 1]));
            return self.pick(&[near, near, near.wrapping_neg(), -1]);
        }
        self.pick(&[0, 1, 1, 2, 3, 10, 20, 100, 1000])
    }

    fn extreme_text(&mut self) -> String {
        if self.flag() {
            let (unit, bytes) =
                (self.pick(&["n", "ä", "€", "a.", "9"]), self.pick(&[240, 254, 255, 256, 258, 1000, 20_000]));
            return unit.repeat(bytes / unit.len());
        }
        let odd = [
            "",
            " ",
            "\0",
            "a\r\nb",
            "%",
            "%ff",
            "/",
            "#.*.#",
            "(",
            "\"'\\",
            "amq.",
            "amq.gen-a",
            "amq.rabbitmq.reply-to",
            "amq.rabbitmq.reply-to.",
            "amq.rabbitmq.reply-to.g1.€€€€€€€€€€€€",
            "18446744073709551616",
            "1e999",
            "\u{10ffff}",
        ];
        self.pick(&odd).to_owned()
    }

    pub(crate) fn word(&mut self, words: &[&str]) -> String {
        if self.is_extreme() { self.extreme_text() } else { self.pick(words).to_owned() }
    }

    pub(crate) fn text(&mut self) -> String {
        self.word(&["a", "a.b", "1", "10", "q0", "q1", "s0", "*", "#", ""])
    }

    pub(crate) fn queue(&mut self) -> String {
        self.word(&["q0", "q0", "q1", "q1", "s0", "q2", "q3", "s1"])
    }

    /// The name for a declaration or deletion, which mostly spares the queues that a round starts with.
    pub(crate) fn new_queue(&mut self) -> String {
        if self.random.percent(3) { self.queue() } else { self.word(&["q2", "q3", "s1"]) }
    }

    pub(crate) fn exchange(&mut self) -> String {
        self.word(&["", "", "x0", "x1", "x2", "x3", "amq.topic", "amq.headers"])
    }

    pub(crate) fn new_exchange(&mut self) -> String {
        if self.random.percent(3) { self.exchange() } else { self.word(&["x2", "x3"]) }
    }

    pub(crate) fn body(&mut self) -> Vec<u8> {
        let bytes = if self.is_extreme() { self.pick(&[4096, 70_000, 140_000]) } else { self.below(20) };
        let byte = self.random.number() as u8;
        vec![byte; bytes]
    }

    pub(crate) fn any(&mut self) -> Value {
        self.any_within(3)
    }

    fn any_within(&mut self, depth: usize) -> Value {
        match self.below(if depth == 0 { 7 } else { 11 }) {
            0 => Value::Null,
            1 => Value::Bool(self.flag()),
            2 => Value::Int(self.number()),
            3 => Value::Float(self.pick(&[0.5, -0.0, 1e300, -1e300, f64::NAN, f64::INFINITY])),
            4 => Value::Timestamp(self.number()),
            5 => Value::Text(if self.flag() { self.text() } else { self.extreme_text() }),
            6 => Value::Bytes(self.some(20, |g| g.random.number() as u8)),
            7 => Value::List(self.some(3, |g| g.any_within(depth - 1))),
            8 => Value::Map(self.some(3, |g| (g.text(), g.any_within(depth - 1)))),
            9 if self.is_extreme() => Value::List(vec![Value::Null; self.pick(&[300, 16_383, 20_000])]),
            _ => Value::Nested { depth: self.pick(&[2, 31, 33, 60, 62, 63, 64, 70, 120, 3000]), in_maps: self.flag() },
        }
    }

    pub(crate) fn value(&mut self, kind: Kind) -> Value {
        if self.is_extreme() && self.flag() {
            return self.any();
        }
        match kind {
            Kind::Number => Value::Int(self.number()),
            Kind::Flag => Value::Bool(self.flag()),
            Kind::Text => Value::Text(self.text()),
            Kind::Queue => Value::Text(self.queue()),
            Kind::Exchange => Value::Text(self.exchange()),
            Kind::Keys => Value::List(self.some(3, |g| g.value(Queue))),
            Kind::Word(words) => Value::Text(self.word(words)),
            Kind::Table(schema) => Value::Map(self.table(schema)),
            Kind::Record(schema) => Value::Map(self.record(schema)),
            Kind::List(kind) => Value::List(self.some(3, |g| g.value(*kind))),
            Kind::Any => self.any(),
        }
    }

    /// A few fields of a schema, and sometimes an unknown one.
    pub(crate) fn table(&mut self, schema: Schema) -> Fields {
        let mut fields = self.some(3, |g| {
            let (name, kind) = g.pick(schema);
            (name.to_owned(), g.value(kind))
        });
        if self.is_extreme() {
            fields.push((self.word(&["x-other"]), self.any()));
        }
        fields
    }

    /// Nearly all fields of a schema.
    pub(crate) fn record(&mut self, schema: Schema) -> Fields {
        let mut fields: Fields = schema.iter().map(|&(name, kind)| (name.to_owned(), self.value(kind))).collect();
        if !fields.is_empty() && self.is_extreme() {
            fields.remove(self.below(fields.len()));
        }
        fields
    }
}

/// Bytes behind their length of 32 bits.
pub(crate) fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

/// Percent-encodes a segment of a path.
pub(crate) fn escaped(text: &str) -> String {
    let escape =
        |byte: u8| if byte.is_ascii_alphanumeric() { char::from(byte).to_string() } else { format!("%{byte:02X}") };
    text.bytes().map(escape).collect()
}

impl Value {
    pub(crate) fn json(&self) -> String {
        let quoted = |text: &str| serde_json::Value::from(text).to_string();
        match self {
            Self::Null => "null".to_owned(),
            Self::Bool(flag) => flag.to_string(),
            Self::Int(number) => number.to_string(),
            Self::Timestamp(number) => number.cast_unsigned().to_string(),
            Self::Float(number) => serde_json::Value::from(*number).to_string(),
            Self::Text(text) => quoted(text),
            Self::Bytes(bytes) => quoted(&String::from_utf8_lossy(bytes)),
            Self::List(items) => format!("[{}]", items.iter().map(Self::json).collect::<Vec<_>>().join(",")),
            Self::Map(fields) => {
                let fields: Vec<_> =
                    fields.iter().map(|(name, value)| format!("{}:{}", quoted(name), value.json())).collect();
                format!("{{{}}}", fields.join(","))
            }
            Self::Nested { depth, in_maps: true } => format!("{}1{}", r#"{"a":"#.repeat(*depth), "}".repeat(*depth)),
            Self::Nested { depth, in_maps: false } => format!("{}1{}", "[".repeat(*depth), "]".repeat(*depth)),
        }
    }

    /// The value as a word on a command line, in a query or in a property of the stream protocol.
    pub(crate) fn word(&self) -> String {
        if let Self::Text(text) = self { text.clone() } else { self.json() }
    }
}
