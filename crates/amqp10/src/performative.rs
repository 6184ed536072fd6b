//! What frames say: the performatives of connections, sessions and links (section 2.7 of the specification), read in place.
//!
//! A connection begins with `open` from both sides and ends with `close`. On it are sessions (`begin`, `end`), each a conversation of its own with windows in
//! both directions (`flow`). On a session are links (`attach`, `detach`), each from a *source* to a *target* in one direction, with a credit that the receiver
//! gives (`flow`). Messages go over links by `transfer`, in as many frames as they take, and what becomes of them is told by `disposition`.

use crate::encode;
use crate::error::{Condition, Error, Fault};
use crate::value::{Items, Malformed, Reader, Value};

/// Descriptors of performatives.
pub mod code {
    /// `open`
    pub const OPEN: u64 = 0x10;
    /// `begin`
    pub const BEGIN: u64 = 0x11;
    /// `attach`
    pub const ATTACH: u64 = 0x12;
    /// `flow`
    pub const FLOW: u64 = 0x13;
    /// `transfer`
    pub const TRANSFER: u64 = 0x14;
    /// `disposition`
    pub const DISPOSITION: u64 = 0x15;
    /// `detach`
    pub const DETACH: u64 = 0x16;
    /// `end`
    pub const END: u64 = 0x17;
    /// `close`
    pub const CLOSE: u64 = 0x18;
}

/// A sender whose messages are settled when they are sent.
pub const SENDER_SETTLED: u8 = 1;
/// A sender whose messages are all to be settled.
pub const SENDER_UNSETTLED: u8 = 0;
/// A receiver that settles at once.
pub const RECEIVER_FIRST: u8 = 0;
/// A receiver that settles when the sender has.
pub const RECEIVER_SECOND: u8 = 1;

/// A performative.
#[derive(Clone, Debug, PartialEq)]
pub enum Performative<'a> {
    /// The first on a connection.
    Open(Open<'a>),
    /// The first on a session.
    Begin(Begin),
    /// The first on a link.
    Attach(Box<Attach<'a>>),
    /// Room for more.
    Flow(Flow),
    /// A message, or a part of it.
    Transfer(Transfer<'a>),
    /// What became of messages.
    Disposition(Disposition<'a>),
    /// The end of a link.
    Detach(Detach),
    /// The end of a session.
    End,
    /// The end of the connection.
    Close,
}

/// `open`
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Open<'a> {
    /// The name of the client.
    pub container_id: &'a str,
    /// Whom it wants to speak to.
    pub hostname: Option<&'a str>,
    /// Largest frame that it takes, in bytes; `None`: any.
    pub max_frame_size: Option<u32>,
    /// Highest number of a session.
    pub channel_max: Option<u16>,
    /// It hangs up if it hears nothing for so long, in milliseconds; `None`: never.
    pub idle_time_out_ms: Option<u32>,
    /// What it says of itself.
    pub properties: Items<'a>,
}

/// `begin`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Begin {
    /// The number of its first transfer.
    pub next_outgoing_id: u32,
    /// How many transfers it takes.
    pub incoming_window: u32,
    /// Highest number of a link.
    pub handle_max: Option<u32>,
}

/// `attach`
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Attach<'a> {
    /// The link's name, which outlives its number.
    pub name: &'a str,
    /// The link's number.
    pub handle: u32,
    /// The client receives; else it sends.
    pub is_receiver: bool,
    /// [`SENDER_UNSETTLED`], [`SENDER_SETTLED`], or 2 if the sender decides for each message.
    pub sender_settles: Option<u8>,
    /// [`RECEIVER_FIRST`] or [`RECEIVER_SECOND`].
    pub receiver_settles: Option<u8>,
    /// Where messages come from.
    pub source: Value<'a>,
    /// Where they go.
    pub target: Value<'a>,
    /// Deliveries of an earlier link of this name that are not settled, or a part of them.
    pub resumes: bool,
    /// Where the sender begins to count.
    pub initial_delivery_count: Option<u32>,
    /// Largest message that the client takes, in bytes; `None`: any.
    pub max_message_size: Option<u64>,
    /// More about the link.
    pub properties: Items<'a>,
}

/// `flow`
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Flow {
    /// The number of the next transfer that the client expects; `None`: it has seen no `begin` yet.
    pub next_incoming_id: Option<u32>,
    /// How many transfers it takes from there on.
    pub incoming_window: u32,
    /// The number of its own next transfer.
    pub next_outgoing_id: u32,
    /// The link that it speaks of; `None`: of the session only.
    pub link: Option<LinkFlow>,
}

/// What a `flow` says of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct LinkFlow {
    /// The link.
    pub handle: u32,
    /// How many messages the client knows to be sent; `None`: it knows nothing yet.
    pub delivery_count: Option<u32>,
    /// How many more it takes.
    pub credit: u32,
    /// What is not used of that at once is to be forgotten.
    pub drain: bool,
    /// It wants to be told how things are.
    pub echo: bool,
}

/// `transfer`
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Transfer<'a> {
    /// The link.
    pub handle: u32,
    /// The number of the message on its session; needed in its first transfer only.
    pub delivery_id: Option<u32>,
    /// Its name on the link.
    pub delivery_tag: &'a [u8],
    /// No receiver needs to settle it.
    pub settled: Option<bool>,
    /// Another part follows.
    pub more: bool,
    /// When the receiver settles this message.
    pub receiver_settles: Option<u8>,
    /// The message is not to count: its sender gave it up.
    pub aborted: bool,
}

/// `disposition`
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Disposition<'a> {
    /// It is about messages that the client received; else about those that it sent.
    pub is_receiver: bool,
    /// From this message on.
    pub first: u32,
    /// To this one.
    pub last: u32,
    /// The client has forgotten them.
    pub settled: bool,
    /// What became of them.
    pub state: Value<'a>,
}

/// `detach`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Detach {
    /// The link.
    pub handle: u32,
    /// It does not come back.
    pub closed: bool,
}

/// What becomes of a message (section 3.4 of the specification).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome<'a> {
    /// It was processed.
    Accepted,
    /// It makes no sense to the receiver.
    Rejected,
    /// It was not looked at: others may have it.
    Released,
    /// It goes back with a remark.
    Modified {
        /// The attempt counts as a failure.
        delivery_failed: bool,
        /// It is not to come to this receiver again.
        undeliverable_here: bool,
        /// Annotations that it gets.
        annotations: Items<'a>,
    },
}

impl<'a> Outcome<'a> {
    /// The symbols of all outcomes, as sources name them.
    pub const SYMBOLS: [&'static str; 4] =
        ["amqp:accepted:list", "amqp:rejected:list", "amqp:released:list", "amqp:modified:list"];
    /// The descriptor of `accepted`.
    pub const ACCEPTED: u64 = 0x24;
    /// The descriptor of `rejected`.
    pub const REJECTED: u64 = 0x25;
    /// The descriptor of `released`.
    pub const RELEASED: u64 = 0x26;
    /// The descriptor of `modified`.
    pub const MODIFIED: u64 = 0x27;

    /// Reads the state of a delivery. `None`: it is no outcome.
    ///
    /// # Errors
    /// When it is malformed.
    pub fn decode(state: Value<'a>) -> Result<Option<Self>, Malformed> {
        let Value::Described(described) = state else { return Ok(None) };
        Ok(Some(match code_of(described.descriptor(), &Self::SYMBOLS, Self::ACCEPTED) {
            Some(Self::ACCEPTED) => Self::Accepted,
            Some(Self::REJECTED) => Self::Rejected,
            Some(Self::RELEASED) => Self::Released,
            Some(Self::MODIFIED) => {
                let Value::List(fields) = described.value()? else { return Ok(None) };
                let mut fields = fields.iter().map(|field| field.unwrap_or(Value::Null));
                let mut next = || fields.next().unwrap_or(Value::Null);
                let (failed, elsewhere, annotations) = (next(), next(), next());
                Self::Modified {
                    delivery_failed: failed == Value::Bool(true),
                    undeliverable_here: elsewhere == Value::Bool(true),
                    annotations: if let Value::Map(annotations) = annotations { annotations } else { Items::default() },
                }
            }
            _ => return Ok(None),
        }))
    }
}

/// A descriptor as a number; a symbol stands for the number of its place among `symbols`, the first of which has the number `first`.
pub(crate) fn code_of(descriptor: Value<'_>, symbols: &[&str], first: u64) -> Option<u64> {
    match descriptor {
        Value::Ulong(code) => Some(code),
        Value::Symbol(name) => symbols.iter().position(|known| *known == name).map(|at| first + at as u64),
        _ => None,
    }
}

/// The symbols of performatives, in the order of their numbers.
const SYMBOLS: [&str; 9] = [
    "amqp:open:list",
    "amqp:begin:list",
    "amqp:attach:list",
    "amqp:flow:list",
    "amqp:transfer:list",
    "amqp:disposition:list",
    "amqp:detach:list",
    "amqp:end:list",
    "amqp:close:list",
];

impl<'a> Performative<'a> {
    /// Reads the body of a frame. Returns also its payload, which is only there behind a `transfer`.
    ///
    /// # Errors
    /// The connection cannot go on: what follows would be misunderstood.
    pub fn decode(body: &'a [u8]) -> Result<(Self, &'a [u8]), Fault> {
        let mut reader = Reader::new(body);
        let Value::Described(described) = reader.value()? else { return Err(unknown(Value::Null)) };
        let descriptor = described.descriptor();
        let Value::List(list) = described.value()? else { return Err(unknown(descriptor)) };
        let code = code_of(descriptor, &SYMBOLS, code::OPEN).ok_or_else(|| unknown(descriptor))?;
        let mut fields = Fields { items: list.iter(), code };
        let performative = match code {
            code::OPEN => Self::Open(Open::read(&mut fields)?),
            code::BEGIN => Self::Begin(Begin::read(&mut fields)?),
            code::ATTACH => Self::Attach(Box::new(Attach::read(&mut fields)?)),
            code::FLOW => Self::Flow(Flow::read(&mut fields)?),
            code::TRANSFER => Self::Transfer(Transfer::read(&mut fields)?),
            code::DISPOSITION => Self::Disposition(Disposition::read(&mut fields)?),
            code::DETACH => {
                Self::Detach(Detach { handle: fields.needed_u32("handle")?, closed: fields.flag()?.unwrap_or(false) })
            }
            code::END => Self::End,
            code::CLOSE => Self::Close,
            _ => return Err(unknown(descriptor)),
        };
        Ok((performative, reader.rest()))
    }
}

fn unknown(descriptor: Value<'_>) -> Fault {
    Fault::Connection(Error::new(Condition::DecodeError, format!("unknown performative descriptor {descriptor:?}")))
}

/// The fields of a composite value, one after the other. Those at the end may be left out.
pub(crate) struct Fields<I> {
    pub(crate) items: I,
    pub(crate) code: u64,
}

impl<'a, I: Iterator<Item = Result<Value<'a>, Malformed>>> Fields<I> {
    pub(crate) fn value(&mut self) -> Result<Value<'a>, Malformed> {
        self.items.next().unwrap_or(Ok(Value::Null))
    }

    pub(crate) fn skip(&mut self, fields: usize) -> Result<(), Malformed> {
        (0..fields).try_for_each(|_| self.value().map(|_| ()))
    }

    fn text(&mut self) -> Result<Option<&'a str>, Error> {
        match self.value()? {
            Value::Null => Ok(None),
            Value::String(text) => Ok(Some(text)),
            other => Err(self.wrong(other)),
        }
    }

    fn flag(&mut self) -> Result<Option<bool>, Error> {
        match self.value()? {
            Value::Null => Ok(None),
            Value::Bool(flag) => Ok(Some(flag)),
            other => Err(self.wrong(other)),
        }
    }

    fn u8(&mut self) -> Result<Option<u8>, Error> {
        match self.value()? {
            Value::Null => Ok(None),
            Value::Ubyte(number) => Ok(Some(number)),
            other => Err(self.wrong(other)),
        }
    }

    fn u16(&mut self) -> Result<Option<u16>, Error> {
        match self.value()? {
            Value::Null => Ok(None),
            Value::Ushort(number) => Ok(Some(number)),
            other => Err(self.wrong(other)),
        }
    }

    fn u32(&mut self) -> Result<Option<u32>, Error> {
        match self.value()? {
            Value::Null => Ok(None),
            Value::Uint(number) => Ok(Some(number)),
            other => Err(self.wrong(other)),
        }
    }

    fn u64(&mut self) -> Result<Option<u64>, Error> {
        match self.value()? {
            Value::Null => Ok(None),
            Value::Ulong(number) => Ok(Some(number)),
            other => Err(self.wrong(other)),
        }
    }

    fn map(&mut self) -> Result<Items<'a>, Error> {
        match self.value()? {
            Value::Null => Ok(Items::default()),
            Value::Map(map) => Ok(map),
            other => Err(self.wrong(other)),
        }
    }

    fn needed_u32(&mut self, name: &str) -> Result<u32, Error> {
        self.u32()?.ok_or_else(|| self.missing(name))
    }

    fn missing(&self, name: &str) -> Error {
        Error::new(Condition::DecodeError, format!("{} is missing the mandatory field {name}", self.name()))
    }

    fn wrong(&self, found: Value<'_>) -> Error {
        Error::new(Condition::DecodeError, format!("{} has a field of the wrong type: {found:?}", self.name()))
    }

    fn name(&self) -> &'static str {
        let place = usize::try_from(self.code.wrapping_sub(code::OPEN)).ok();
        place.and_then(|place| SYMBOLS.get(place)).map_or("a value", |symbol| &symbol[5..symbol.len() - 5])
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        Self::Connection(error)
    }
}

impl<'a> Open<'a> {
    fn read(fields: &mut Fields<impl Iterator<Item = Result<Value<'a>, Malformed>>>) -> Result<Self, Error> {
        let container_id = fields.text()?.ok_or_else(|| fields.missing("container-id"))?;
        let (hostname, max_frame_size) = (fields.text()?, fields.u32()?);
        let (channel_max, idle_time_out_ms) = (fields.u16()?, fields.u32()?.filter(|&ms| ms > 0));
        // Languages of texts, and what the client can do beyond the specification.
        fields.skip(4)?;
        Ok(Self { container_id, hostname, max_frame_size, channel_max, idle_time_out_ms, properties: fields.map()? })
    }
}

impl Begin {
    fn read<'a>(fields: &mut Fields<impl Iterator<Item = Result<Value<'a>, Malformed>>>) -> Result<Self, Error> {
        fields.skip(1)?;
        let next_outgoing_id = fields.needed_u32("next-outgoing-id")?;
        let incoming_window = fields.needed_u32("incoming-window")?;
        fields.skip(1)?;
        Ok(Self { next_outgoing_id, incoming_window, handle_max: fields.u32()? })
    }
}

impl<'a> Attach<'a> {
    fn read(fields: &mut Fields<impl Iterator<Item = Result<Value<'a>, Malformed>>>) -> Result<Self, Error> {
        let name = fields.text()?.ok_or_else(|| fields.missing("name"))?;
        let handle = fields.needed_u32("handle")?;
        let is_receiver = fields.flag()?.ok_or_else(|| fields.missing("role"))?;
        let (sender_settles, receiver_settles) = (fields.u8()?, fields.u8()?);
        let (source, target) = (fields.value()?, fields.value()?);
        let unsettled = fields.map()?;
        let resumes = fields.flag()?.unwrap_or(false) || !unsettled.is_empty();
        let (initial_delivery_count, max_message_size) = (fields.u32()?, fields.u64()?.filter(|&bytes| bytes > 0));
        fields.skip(2)?;
        Ok(Self {
            name,
            handle,
            is_receiver,
            sender_settles,
            receiver_settles,
            source,
            target,
            resumes,
            initial_delivery_count,
            max_message_size,
            properties: fields.map()?,
        })
    }
}

impl Flow {
    fn read<'a>(fields: &mut Fields<impl Iterator<Item = Result<Value<'a>, Malformed>>>) -> Result<Self, Error> {
        let next_incoming_id = fields.u32()?;
        let incoming_window = fields.needed_u32("incoming-window")?;
        let next_outgoing_id = fields.needed_u32("next-outgoing-id")?;
        fields.skip(1)?;
        let handle = fields.u32()?;
        let (delivery_count, credit) = (fields.u32()?, fields.u32()?.unwrap_or(0));
        fields.skip(1)?;
        let (drain, echo) = (fields.flag()?.unwrap_or(false), fields.flag()?.unwrap_or(false));
        let link = handle.map(|handle| LinkFlow { handle, delivery_count, credit, drain, echo });
        Ok(Self { next_incoming_id, incoming_window, next_outgoing_id, link })
    }
}

impl<'a> Transfer<'a> {
    fn read(fields: &mut Fields<impl Iterator<Item = Result<Value<'a>, Malformed>>>) -> Result<Self, Error> {
        let (handle, delivery_id) = (fields.needed_u32("handle")?, fields.u32()?);
        let delivery_tag = match fields.value()? {
            Value::Null => &[],
            Value::Binary(tag) => tag,
            other => return Err(fields.wrong(other)),
        };
        fields.skip(1)?;
        let (settled, more, receiver_settles) = (fields.flag()?, fields.flag()?.unwrap_or(false), fields.u8()?);
        fields.skip(2)?;
        let aborted = fields.flag()?.unwrap_or(false);
        Ok(Self { handle, delivery_id, delivery_tag, settled, more, receiver_settles, aborted })
    }
}

impl<'a> Disposition<'a> {
    fn read(fields: &mut Fields<impl Iterator<Item = Result<Value<'a>, Malformed>>>) -> Result<Self, Error> {
        let is_receiver = fields.flag()?.ok_or_else(|| fields.missing("role"))?;
        let first = fields.needed_u32("first")?;
        let (last, settled) = (fields.u32()?.unwrap_or(first), fields.flag()?.unwrap_or(false));
        Ok(Self { is_receiver, first, last, settled, state: fields.value()? })
    }

    /// Appends it as an answer: what it says is settled on this side, too.
    pub fn encode_answer(&self, fields: &mut encode::Writer<'_>) {
        fields.put(Value::Bool(!self.is_receiver)).put(Value::Uint(self.first));
        fields.put_some(Some(self.last).filter(|&last| last != self.first));
        fields.put(Value::Bool(true)).put(self.state);
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;

    fn encoded(descriptor: u64, write: impl FnOnce(&mut encode::Writer<'_>)) -> Vec<u8> {
        let mut out = BytesMut::new();
        encode::composite(&mut out, descriptor, write);
        out.to_vec()
    }

    #[test]
    fn fields_that_were_left_out_have_their_defaults() {
        let body = encoded(code::TRANSFER, |fields| _ = fields.put(Value::Uint(3)).put(Value::Uint(9)));
        let with_payload = [&body[..], b"payload"].concat();
        let expected = Transfer { handle: 3, delivery_id: Some(9), ..Transfer::default() };
        assert_eq!(Performative::decode(&with_payload), Ok((Performative::Transfer(expected), &b"payload"[..])));
    }

    #[test]
    fn a_symbol_names_a_performative_as_its_number_does() {
        let mut body = BytesMut::from(&b"\0"[..]);
        encode::value(&mut body, Value::Symbol("amqp:end:list"));
        encode::value(&mut body, Value::List(Items::default()));
        assert_eq!(Performative::decode(&body), Ok((Performative::End, &b""[..])));
    }

    #[test]
    fn what_is_needed_and_of_the_right_type_is_asked_for() {
        let text = |body: &[u8]| match Performative::decode(body) {
            Err(Fault::Connection(error)) => error.description,
            other => panic!("{other:?}"),
        };
        assert_eq!(
            text(&encoded(code::OPEN, |fields| _ = fields.put(Value::Null))),
            "open is missing the mandatory field container-id"
        );
        let body = encoded(code::BEGIN, |fields| _ = fields.put(Value::Null).put(Value::String("0")));
        assert_eq!(text(&body), "begin has a field of the wrong type: \"0\"");
        assert_eq!(text(&encoded(0x99, |fields| _ = fields.put(Value::Null))), "unknown performative descriptor 153ul");
    }

    #[test]
    fn outcomes_are_told_apart() {
        let modified = encoded(Outcome::MODIFIED, |fields| _ = fields.put(Value::Bool(true)).put(Value::Null));
        for (state, expected) in [
            (encoded(Outcome::ACCEPTED, |_| ()), Some(Outcome::Accepted)),
            (encoded(Outcome::RELEASED, |_| ()), Some(Outcome::Released)),
            (
                modified,
                Some(Outcome::Modified {
                    delivery_failed: true,
                    undeliverable_here: false,
                    annotations: Items::default(),
                }),
            ),
            (encoded(0x23, |_| ()), None),
        ] {
            assert_eq!(Outcome::decode(Reader::new(&state).value().expect("a value")), Ok(expected));
        }
    }

    proptest::proptest! {
        #[test]
        fn any_body_is_read_without_panic(code in 0x10_u8..0x1a, count: u8, fields: Vec<u8>) {
            let length = u8::try_from(fields.len() + 1).unwrap_or(u8::MAX);
            let body = [&[0, 0x53, code, 0xc0, length, count][..], &fields].concat();
            let _ = Performative::decode(&body);
        }
    }
}
