//! The two ends of a link: where its messages come from, and where they go (section 3.5 of the specification).

use bytes::BytesMut;

use crate::encode;
use crate::performative::Outcome;
use crate::value::{Items, Value};

/// The descriptor of `source`.
pub const SOURCE: u64 = 0x28;
/// The descriptor of `target`.
pub const TARGET: u64 = 0x29;
/// The descriptor of `coordinator`, the target for transactions.
const COORDINATOR: u64 = 0x30;
/// A message goes to one receiver.
pub const MOVE: &str = "move";
/// A message goes to all receivers.
pub(crate) const COPY: &str = "copy";
/// The capability of a queue that lives as long as its link.
pub const TEMPORARY_QUEUE: &str = "temporary-queue";
/// The capability of an address for answers that no queue keeps.
pub const VOLATILE_QUEUE: &str = "rabbitmq:volatile-queue";
/// What a queue for a link lives as long as.
const LINK_DETACH: &str = "link-detach";

/// What an end of a link is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// There is none.
    None,
    /// Something with an address.
    Node,
    /// Who takes part in transactions.
    Coordinator,
}

/// An end of a link, as the client asked for it. A source has more fields than a target.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Terminus<'a> {
    /// What it is.
    pub kind: Kind,
    /// Its address, which is [`Value::Null`] or [`Value::String`] where it makes sense.
    pub address: Value<'a>,
    /// How much of the link outlives it: 0 nothing, 1 its configuration, 2 also what is not settled.
    pub durable: u32,
    /// The server is to make a node for the link.
    pub dynamic: bool,
    /// Which outcomes a receiver uses, of a source; `Null`: all.
    pub outcomes: Value<'a>,
    /// What the client can do, or wants.
    pub capabilities: Value<'a>,
    /// Whether a source moves or copies its messages; `Null`: the server decides.
    pub distribution_mode: Value<'a>,
    /// Which messages it wants, of a source.
    pub filter: Value<'a>,
    fields: Items<'a>,
}

/// What a receiver wants of the messages of a source.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Filter<'a> {
    /// What the client calls it.
    pub key: Value<'a>,
    /// Its kind, which is its descriptor; empty, if that is a number.
    pub kind: &'a str,
    /// Its value.
    pub value: Value<'a>,
    /// Both, as it was asked for.
    encoded: Value<'a>,
}

impl Filter<'_> {
    /// Whether its descriptor is this symbol or this code.
    pub(crate) fn is(&self, (symbol, code): (&str, u64)) -> bool {
        self.kind == symbol || matches!(self.encoded, Value::Described(it) if it.descriptor() == Value::Ulong(code))
    }
}

impl<'a> Terminus<'a> {
    /// Reads an end of a link. What is no such thing is none.
    #[must_use]
    pub fn decode(value: Value<'a>) -> Self {
        let (mut kind, mut fields) = (Kind::None, Items::default());
        if let Value::Described(described) = value {
            kind = match described.descriptor() {
                Value::Ulong(COORDINATOR) | Value::Symbol("amqp:coordinator:list") => Kind::Coordinator,
                Value::Ulong(SOURCE | TARGET) | Value::Symbol("amqp:source:list" | "amqp:target:list") => Kind::Node,
                _ => Kind::None,
            };
            if let Ok(Value::List(list)) = described.value() {
                fields = list;
            }
        }
        let is_source = matches!(value, Value::Described(described)
            if matches!(described.descriptor(), Value::Ulong(SOURCE) | Value::Symbol("amqp:source:list")));
        let field = |place| fields.iter().nth(place).and_then(Result::ok).unwrap_or(Value::Null);
        let of_source = |place| if is_source { field(place) } else { Value::Null };
        Self {
            kind,
            address: if kind == Kind::Node { field(0) } else { Value::Null },
            durable: if let Value::Uint(durable) = field(1) { durable } else { 0 },
            dynamic: kind == Kind::Node && field(4) == Value::Bool(true),
            outcomes: of_source(9),
            capabilities: field(if is_source { 10 } else { 6 }),
            distribution_mode: of_source(6),
            filter: of_source(7),
            fields,
        }
    }

    /// Whether it names this capability.
    #[must_use]
    pub fn has_capability(&self, capability: &str) -> bool {
        self.capabilities.symbols().any(|one| one == capability)
    }

    /// The outcomes that it names and nobody knows.
    #[must_use]
    pub fn unknown_outcomes(&self) -> Vec<&'a str> {
        self.outcomes.symbols().filter(|outcome| !Outcome::SYMBOLS.contains(outcome)).collect()
    }

    /// Whether it asks for a queue that lives as long as its link.
    #[must_use]
    pub fn wants_temporary_queue(&self) -> bool {
        self.dynamic && self.address == Value::Null && self.has_capability(TEMPORARY_QUEUE)
    }

    /// Whether it asks for an address for answers that no queue keeps.
    #[must_use]
    pub fn wants_answers(&self) -> bool {
        let field = |place| self.fields.iter().nth(place).and_then(Result::ok).unwrap_or(Value::Null);
        self.dynamic
            && self.address == Value::Null
            && self.has_capability(VOLATILE_QUEUE)
            && self.durable == 0
            && field(2) == Value::Symbol(LINK_DETACH)
            && matches!(field(3), Value::Null | Value::Uint(0))
    }

    /// The filters of a source. What does not say of which kind it is, is none.
    pub fn filters(&self) -> impl Iterator<Item = Filter<'a>> + use<'a> {
        let filters = if let Value::Map(filters) = self.filter { filters } else { Items::default() };
        filters.pairs().filter_map(|(key, encoded)| {
            let Value::Described(filter) = encoded else { return None };
            Some(Filter {
                key,
                kind: filter.descriptor().text().unwrap_or_default(),
                value: filter.value().ok()?,
                encoded,
            })
        })
    }

    /// Appends a source as it is in force: as it was asked for, with what the server decides. There are no filters on queues, so none is in force.
    pub fn encode_source(&self, out: &mut BytesMut) {
        self.encode(MOVE, &|_| false, out);
    }

    /// The same of a stream. `counts`: whether a filter is in force.
    pub fn encode_stream(&self, counts: &dyn Fn(&Filter<'a>) -> bool, out: &mut BytesMut) {
        self.encode(COPY, counts, out);
    }

    fn encode(&self, mode: &str, counts: &dyn Fn(&Filter<'a>) -> bool, out: &mut BytesMut) {
        encode::composite(out, SOURCE, |source| {
            let asked: Vec<Value<'_>> = self.fields.iter().map_while(Result::ok).take(6).collect();
            (0..6).for_each(|place| _ = source.put(asked.get(place).copied().unwrap_or(Value::Null)));
            source.put(Value::Symbol(mode));
            if self.filter == Value::Null {
                source.put(Value::Null);
            } else {
                source.write(|out| {
                    encode::map(out, |map| {
                        for filter in self.filters().filter(counts) {
                            map.entry(filter.key, filter.encoded);
                        }
                    });
                });
            }
            put_outcomes(source, self.outcomes);
        });
    }
}

fn put_outcomes(source: &mut encode::Writer<'_>, outcomes: Value<'_>) {
    source.write(|out| encode::composite(out, Outcome::RELEASED, |_| ()));
    match outcomes {
        Value::Null => source.write(|out| encode::symbols(out, &Outcome::SYMBOLS)),
        outcomes => source.put(outcomes),
    };
}

/// Appends the end of a link for which the server has made a queue, or an address for answers. `outcomes`: those that its client uses; `None`: there are none.
pub fn encode_temporary(out: &mut BytesMut, descriptor: u64, address: &str, outcomes: Option<Value<'_>>) {
    encode::composite(out, descriptor, |terminus| {
        let is_volatile = descriptor == SOURCE && outcomes.is_none();
        terminus.put(Value::String(address)).put(if is_volatile { Value::Null } else { Value::Uint(0) });
        terminus.put(Value::Symbol(LINK_DETACH)).put(Value::Uint(0));
        terminus.put(Value::Bool(true));
        terminus.write(|out| {
            encode::map(out, |properties| {
                properties.write(|out| encode::value(out, Value::Symbol("lifetime-policy")));
                properties.write(|out| {
                    out.extend_from_slice(&[0]);
                    encode::value(out, Value::Symbol("amqp:delete-on-close:list"));
                    encode::value(out, Value::List(Items::default()));
                });
                properties.write(|out| encode::value(out, Value::Symbol("supported-dist-modes")));
                properties.write(|out| encode::symbols(out, &[MOVE]));
            });
        });
        if descriptor == SOURCE {
            terminus.put(Value::Symbol(MOVE)).put(Value::Null);
            match outcomes {
                Some(outcomes) => put_outcomes(terminus, outcomes),
                None => _ = terminus.put(Value::Null).put(Value::Null),
            }
        } else {
            // RabbitMQ repeats the capability only in a target.
            terminus.write(|out| encode::symbols(out, &[TEMPORARY_QUEUE]));
        }
    });
}
