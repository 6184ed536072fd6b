//! Messages (section 3.2 of the specification): sections one behind the other, each a described value.
//!
//! ```text
//! header? delivery-annotations? message-annotations? │ properties? application-properties? body │ footer?
//!                                                    └───────────── the bare message ──────────┘
//! body = data+ │ amqp-sequence+ │ amqp-value
//! ```
//!
//! What is in front of the bare message is changed on the way. The bare message never is: its receiver may compare it with a hash.

use std::fmt::Write as _;

use crate::performative::{Fields, code_of};
use crate::value::{Items, Malformed, Reader, Value};

/// Descriptors of sections.
pub mod section {
    /// `header`
    pub const HEADER: u64 = 0x70;
    /// `delivery-annotations`
    pub const DELIVERY_ANNOTATIONS: u64 = 0x71;
    /// `message-annotations`
    pub const MESSAGE_ANNOTATIONS: u64 = 0x72;
    /// `properties`
    pub const PROPERTIES: u64 = 0x73;
    /// `application-properties`
    pub const APPLICATION_PROPERTIES: u64 = 0x74;
    /// `data`
    pub const DATA: u64 = 0x75;
    /// `amqp-sequence`
    pub const SEQUENCE: u64 = 0x76;
    /// `amqp-value`
    pub const VALUE: u64 = 0x77;
    /// `footer`
    pub const FOOTER: u64 = 0x78;
}

/// The symbols of sections, in the order of their numbers.
const SYMBOLS: [&str; 9] = [
    "amqp:header:list",
    "amqp:delivery-annotations:map",
    "amqp:message-annotations:map",
    "amqp:properties:list",
    "amqp:application-properties:map",
    "amqp:data:binary",
    "amqp:amqp-sequence:list",
    "amqp:amqp-value:*",
    "amqp:footer:map",
];

/// Bytes that are no message. The text says why, in RabbitMQ's words where it has some.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("failed to parse message: {0}")]
pub struct NoMessage(pub String);

impl From<Malformed> for NoMessage {
    fn from(malformed: Malformed) -> Self {
        Self(malformed.to_string())
    }
}

/// A message as it was sent.
#[derive(Clone, Debug, PartialEq)]
pub struct Message<'a> {
    /// How it is to be delivered.
    pub header: Header,
    /// For those on its way.
    pub annotations: Items<'a>,
    /// What everybody knows of messages.
    pub properties: Properties<'a>,
    /// The same as it was encoded, with all its fields.
    pub property_fields: Items<'a>,
    /// What the application says of it.
    pub application_properties: Items<'a>,
    /// The bare message and the footer, as they are encoded.
    pub bare: &'a [u8],
    /// Of that, body and footer.
    pub body: &'a [u8],
    /// The descriptor of the first section of the body.
    pub body_kind: u64,
}

/// The section `header`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// It survives a restart.
    pub durable: bool,
    /// Its priority.
    pub priority: Option<u8>,
    /// How long it lives, in milliseconds.
    pub ttl_ms: Option<u32>,
}

/// The section `properties`. Ids are [`Value::Ulong`], [`Value::Uuid`], [`Value::Binary`] or [`Value::String`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Properties<'a> {
    /// The message's id.
    pub message_id: Value<'a>,
    /// Who sent it.
    pub user_id: Option<&'a [u8]>,
    /// Where it goes.
    pub to: Option<&'a str>,
    /// What it is about.
    pub subject: Option<&'a str>,
    /// Where answers go.
    pub reply_to: Option<&'a str>,
    /// Which message it answers.
    pub correlation_id: Value<'a>,
    /// MIME type of the body.
    pub content_type: Option<&'a str>,
    /// MIME encoding of the body.
    pub content_encoding: Option<&'a str>,
    /// When it was made, in milliseconds since 1970.
    pub creation_time_ms: Option<i64>,
    /// Which group of messages it belongs to.
    pub group_id: Option<&'a str>,
}

impl Default for Properties<'_> {
    fn default() -> Self {
        Self {
            message_id: Value::Null,
            user_id: None,
            to: None,
            subject: None,
            reply_to: None,
            correlation_id: Value::Null,
            content_type: None,
            content_encoding: None,
            creation_time_ms: None,
            group_id: None,
        }
    }
}

/// A section and where it begins.
pub(crate) struct Section<'a> {
    pub(crate) code: u64,
    pub(crate) at: usize,
    pub(crate) value: Value<'a>,
}

/// The next section. `None`: there is none.
#[inline(always)]
pub(crate) fn next<'a>(whole: &'a [u8], reader: &mut Reader<'a>) -> Result<Option<Section<'a>>, NoMessage> {
    let rest = reader.rest();
    let at = whole.len() - rest.len();
    let no_section = || NoMessage(format!("{{not_a_message_section,{{position,{at}}}}}"));
    // As nearly all clients name a section.
    if let [0, 0x53, code @ 0x70..=0x78, value @ ..] = rest {
        *reader = Reader::new(value);
        return Ok(Some(Section { code: (*code).into(), at, value: reader.value()? }));
    }
    match rest.first() {
        None => return Ok(None),
        Some(0) => {}
        Some(_) => return Err(no_section()),
    }
    let Value::Described(described) = reader.value()? else { return Err(no_section()) };
    let code = code_of(described.descriptor(), &SYMBOLS, section::HEADER);
    let code = code.filter(|code| (section::HEADER..=section::FOOTER).contains(code)).ok_or_else(no_section)?;
    Ok(Some(Section { code, at, value: described.value()? }))
}

impl<'a> Message<'a> {
    /// Takes a message apart, up to its body, and looks at all that it says in front of that.
    ///
    /// # Errors
    /// When it is none.
    #[inline(always)]
    pub fn decode(bytes: &'a [u8]) -> Result<Self, NoMessage> {
        let message = Self::take_apart(bytes)?;
        if message.body.is_empty() { Err(NoMessage("missing_amqp_message_body".to_owned())) } else { Ok(message) }
    }

    /// The same for a request: some clients send one without a body, and Proton for Python has the empty body in front of all else. As with RabbitMQ that is fine.
    ///
    /// # Errors
    /// When it is none.
    pub fn decode_request(bytes: &'a [u8]) -> Result<Self, NoMessage> {
        let mut message = Self::take_apart(bytes)?;
        let mut behind = Reader::new(message.body);
        while let Some(Section { code, value, .. }) = next(message.body, &mut behind)? {
            if let (section::PROPERTIES, Value::List(fields)) = (code, value) {
                message.properties = Properties::read(fields)?;
            }
        }
        Ok(message)
    }

    #[inline(always)]
    fn take_apart(bytes: &'a [u8]) -> Result<Self, NoMessage> {
        let mut message = Self {
            header: Header::default(),
            annotations: Items::default(),
            properties: Properties::default(),
            property_fields: Items::default(),
            application_properties: Items::default(),
            bare: &[],
            body: &[],
            body_kind: 0,
        };
        let (mut reader, mut last) = (Reader::new(bytes), 0);
        let mut bare_at = None;
        while let Some(Section { code, at, value }) = next(bytes, &mut reader)? {
            if code <= last {
                return Err(NoMessage(format!("{{message_sections_out_of_order,{{position,{at}}}}}")));
            }
            last = code;
            match (code, value) {
                (section::HEADER, Value::List(fields)) => message.header = Header::read(fields),
                (section::DELIVERY_ANNOTATIONS, Value::Map(annotations)) => check_annotations(annotations)?,
                (section::MESSAGE_ANNOTATIONS, Value::Map(annotations)) => {
                    check_annotations(annotations)?;
                    message.annotations = annotations;
                }
                (section::PROPERTIES, Value::List(fields)) => {
                    bare_at = bare_at.or(Some(at));
                    message.properties = Properties::read(fields)?;
                    message.property_fields = fields;
                }
                (section::APPLICATION_PROPERTIES, Value::Map(properties)) => {
                    bare_at = bare_at.or(Some(at));
                    value.check()?;
                    message.application_properties = properties;
                }
                (section::DATA, Value::Binary(_)) | (section::SEQUENCE, Value::List(_)) | (section::VALUE, _) => {
                    message.bare = &bytes[bare_at.unwrap_or(at)..];
                    message.body = &bytes[at..];
                    message.body_kind = code;
                    // What is behind the first section is looked at by code that wants to have it; lengths must be right.
                    let mut rest = reader;
                    while next(bytes, &mut rest)?.is_some() {}
                    return Ok(message);
                }
                (section::FOOTER, _) => break,
                _ => return Err(NoMessage(format!("{{bad_message_section,{{position,{at}}}}}"))),
            }
        }
        Ok(message)
    }

    /// The parts of a body of data sections, each with what is encoded in front of it, and what is behind the last. `None`: the body is
    /// something else.
    #[must_use]
    pub fn data(&self) -> Option<Data<'a>> {
        (self.body_kind == section::DATA).then_some(Data { rest: self.body })
    }

    /// An annotation.
    #[must_use]
    pub fn annotation(&self, name: &str) -> Option<Value<'a>> {
        self.annotations.get(name)
    }
}

/// The data sections at the front of some bytes.
#[derive(Clone, Copy, Debug)]
pub struct Data<'a> {
    rest: &'a [u8],
}

impl<'a> Data<'a> {
    /// What is behind them: a footer, or nothing.
    #[must_use]
    pub const fn rest(&self) -> &'a [u8] {
        self.rest
    }
}

impl<'a> Iterator for Data<'a> {
    /// What is encoded in front of the data, and the data.
    type Item = (&'a [u8], &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let mut reader = Reader::new(self.rest);
        let section = next(self.rest, &mut reader).ok()??;
        let Value::Binary(data) = section.value else { return None };
        if section.code != section::DATA {
            return None;
        }
        let front = &self.rest[..self.rest.len() - reader.rest().len() - data.len()];
        self.rest = reader.rest();
        Some((front, data))
    }
}

/// Keys of annotations are symbols that begin with `x-`; all others are reserved.
fn check_annotations(annotations: Items<'_>) -> Result<(), NoMessage> {
    Value::Map(annotations).check()?;
    let is_reserved = |key: &Value<'_>| !matches!(key, Value::Symbol(key) if key.starts_with("x-"));
    match annotations.pairs().map(|(key, _)| key).find(is_reserved) {
        None => Ok(()),
        Some(key) => Err(NoMessage(format!("{{reserved_annotation_key,{}}}", term(key)))),
    }
}

impl Header {
    fn read(fields: Items<'_>) -> Self {
        let mut fields = fields.iter().map(|field| field.unwrap_or(Value::Null));
        let mut next = || fields.next().unwrap_or(Value::Null);
        let (durable, priority, ttl) = (next(), next(), next());
        Self {
            durable: matches!(durable, Value::Bool(true)),
            priority: if let Value::Ubyte(priority) = priority { Some(priority) } else { None },
            ttl_ms: if let Value::Uint(ttl) = ttl { Some(ttl) } else { None },
        }
    }
}

impl<'a> Properties<'a> {
    fn read(fields: Items<'a>) -> Result<Self, Malformed> {
        let mut fields = Fields { items: fields.iter(), code: section::PROPERTIES };
        let text = |value: Value<'a>| if let Value::String(text) = value { Some(text) } else { None };
        let symbol = |value: Value<'a>| if let Value::Symbol(symbol) = value { Some(symbol) } else { None };
        let message_id = fields.value()?;
        let user_id = if let Value::Binary(user) = fields.value()? { Some(user) } else { None };
        let (to, subject, reply_to) = (text(fields.value()?), text(fields.value()?), text(fields.value()?));
        let correlation_id = fields.value()?;
        let (content_type, content_encoding) = (symbol(fields.value()?), symbol(fields.value()?));
        fields.skip(1)?;
        let creation_time_ms = if let Value::Timestamp(ms) = fields.value()? { Some(ms) } else { None };
        let group_id = text(fields.value()?);
        Ok(Self {
            message_id,
            user_id,
            to,
            subject,
            reply_to,
            correlation_id,
            content_type,
            content_encoding,
            creation_time_ms,
            group_id,
        })
    }
}

/// An error text quotes about this many bytes of a value.
const MAX_TERM_BYTES: usize = 1024;

/// A value in the notation of Erlang's terms, which RabbitMQ's error texts have: clients' tests look for them. A large value is cut off.
#[must_use]
pub fn term(value: Value<'_>) -> String {
    let mut text = String::new();
    write_term(&mut text, value, crate::value::MAX_DEPTH);
    text
}

fn write_term(out: &mut String, value: Value<'_>, depth: usize) {
    let Some(depth) = depth.checked_sub(1).filter(|_| out.len() < MAX_TERM_BYTES) else { return out.push_str("...") };
    let tagged = |out: &mut String, tag: &str, value: &dyn std::fmt::Display| _ = write!(out, "{{{tag},{value}}}");
    match value {
        Value::Null => out.push_str("undefined"),
        Value::Bool(value) => _ = write!(out, "{value}"),
        Value::Ubyte(value) => tagged(out, "ubyte", &value),
        Value::Ushort(value) => tagged(out, "ushort", &value),
        Value::Uint(value) => tagged(out, "uint", &value),
        Value::Ulong(value) => tagged(out, "ulong", &value),
        Value::Byte(value) => tagged(out, "byte", &value),
        Value::Short(value) => tagged(out, "short", &value),
        Value::Int(value) => tagged(out, "int", &value),
        Value::Long(value) => tagged(out, "long", &value),
        Value::Float(value) => _ = write!(out, "{{float,{value:?}}}"),
        Value::Double(value) => _ = write!(out, "{{double,{value:?}}}"),
        Value::Char(value) => tagged(out, "char", &value),
        Value::Timestamp(value) => tagged(out, "timestamp", &value),
        Value::String(text) => tagged(out, "utf8", &binary_term(text.as_bytes())),
        Value::Symbol(text) => tagged(out, "symbol", &binary_term(text.as_bytes())),
        Value::Binary(bytes) => tagged(out, "binary", &binary_term(bytes)),
        Value::Uuid(bytes) => tagged(out, "uuid", &binary_term(&bytes)),
        Value::Decimal(bytes) => tagged(out, "as_is", &binary_term(bytes)),
        Value::List(items) => {
            out.push_str("{list,[");
            write_terms(out, items.iter().map_while(Result::ok), depth);
            out.push_str("]}");
        }
        Value::Array(items) => {
            out.push_str("{array,[");
            write_terms(out, items.iter().map_while(Result::ok), depth);
            out.push_str("]}");
        }
        Value::Map(map) => {
            out.push_str("{map,[");
            for (place, (key, value)) in map.pairs().enumerate() {
                out.push_str(if place > 0 { ",{" } else { "{" });
                write_terms(out, [key, value].into_iter(), depth);
                out.push('}');
                if out.len() >= MAX_TERM_BYTES {
                    break;
                }
            }
            out.push_str("]}");
        }
        Value::Described(described) => {
            out.push_str("{described,");
            let value = described.value().unwrap_or(Value::Null);
            write_terms(out, [described.descriptor(), value].into_iter(), depth);
            out.push('}');
        }
    }
}

fn write_terms<'a>(out: &mut String, values: impl Iterator<Item = Value<'a>>, depth: usize) {
    for (place, value) in values.enumerate() {
        if place > 0 {
            out.push(',');
        }
        write_term(out, value, depth);
        if out.len() >= MAX_TERM_BYTES {
            break;
        }
    }
}

/// Bytes as Erlang shows them: as text where all can be printed.
#[must_use]
pub fn binary_term(bytes: &[u8]) -> String {
    let bytes = &bytes[..bytes.len().min(MAX_TERM_BYTES)];
    match str::from_utf8(bytes) {
        Ok(text) if !text.chars().any(char::is_control) => {
            let mark = if text.is_ascii() { "" } else { "/utf8" };
            format!("<<\"{}\"{mark}>>", text.replace('\\', "\\\\").replace('"', "\\\""))
        }
        _ => {
            let numbers: Vec<String> = bytes.iter().map(u8::to_string).collect();
            format!("<<{}>>", numbers.join(","))
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::encode;

    /// A section with any value.
    fn put(out: &mut BytesMut, code: u64, value: Value<'_>) {
        encode::descriptor_of(out, code);
        encode::value(out, value);
    }

    fn reason(bytes: &[u8]) -> String {
        Message::decode(bytes).expect_err("no message").0
    }

    #[test]
    fn all_sections_are_found_and_the_bare_message_is_untouched() {
        let mut out = BytesMut::new();
        encode::composite(&mut out, section::HEADER, |header| {
            header.put(Value::Bool(true)).put(Value::Ubyte(4)).put(Value::Uint(60_000));
        });
        encode::descriptor_of(&mut out, section::MESSAGE_ANNOTATIONS);
        encode::map(&mut out, |map| _ = map.entry(Value::Symbol("x-a"), Value::Int(1)));
        let bare_at = out.len();
        encode::composite(&mut out, section::PROPERTIES, |properties| {
            properties.put(Value::Ulong(7)).put(Value::Binary(b"guest")).put(Value::String("/queues/q"));
        });
        encode::descriptor_of(&mut out, section::APPLICATION_PROPERTIES);
        encode::map(&mut out, |map| _ = map.entry(Value::String("k"), Value::String("v")));
        let body_at = out.len();
        put(&mut out, section::DATA, Value::Binary(b"one"));
        put(&mut out, section::DATA, Value::Binary(b"two"));
        let footer_at = out.len();
        encode::descriptor_of(&mut out, section::FOOTER);
        encode::map(&mut out, |map| _ = map.entry(Value::Symbol("x-f"), Value::Null));

        let message = Message::decode(&out).expect("a message");
        assert_eq!(message.header, Header { durable: true, priority: Some(4), ttl_ms: Some(60_000) });
        assert_eq!(message.annotation("x-a"), Some(Value::Int(1)));
        assert_eq!((message.properties.message_id, message.properties.to), (Value::Ulong(7), Some("/queues/q")));
        assert_eq!(message.application_properties.get("k"), Some(Value::String("v")));
        assert_eq!((message.bare, message.body), (&out[bare_at..], &out[body_at..]));
        let mut data = message.data().expect("data sections");
        let parts: Vec<_> = data.by_ref().collect();
        assert_eq!(parts, [(&b"\0\x53\x75\xa0\x03"[..], &b"one"[..]), (b"\0\x53\x75\xa0\x03", b"two")]);
        assert_eq!(data.rest(), &out[footer_at..]);
    }

    #[test]
    fn a_request_may_have_its_empty_body_in_front_or_none() {
        let mut properties = BytesMut::new();
        encode::composite(&mut properties, section::PROPERTIES, |properties| {
            properties.put(Value::Ulong(7)).put(Value::Null).put(Value::String("/queues/q")).put(Value::String("GET"));
        });
        let empty = b"\0\x53\x77\x40";
        for request in [[&properties, &empty[..]].concat(), [&empty[..], &properties].concat(), properties.to_vec()] {
            let request = Message::decode_request(&request).expect("a request").properties;
            assert_eq!((request.to, request.subject), (Some("/queues/q"), Some("GET")));
        }
    }

    #[test]
    fn what_is_no_message_is_refused_in_the_words_of_rabbitmq() {
        assert_eq!(reason(b"\xff\xff"), "{not_a_message_section,{position,0}}");
        assert_eq!(reason(b""), "missing_amqp_message_body");
        let mut out = BytesMut::new();
        encode::composite(&mut out, section::PROPERTIES, |properties| _ = properties.put(Value::Ulong(7)));
        assert_eq!(reason(&out), "missing_amqp_message_body");
        out.extend_from_slice(b"\0\x53\x99\x40");
        assert_eq!(reason(&out), "{not_a_message_section,{position,8}}");
        let mut out = BytesMut::new();
        encode::descriptor_of(&mut out, section::MESSAGE_ANNOTATIONS);
        encode::map(&mut out, |map| _ = map.entry(Value::Symbol("own"), Value::Null));
        assert_eq!(reason(&out), "{reserved_annotation_key,{symbol,<<\"own\">>}}");
    }

    #[test]
    fn values_are_shown_as_erlang_does() {
        let mut out = BytesMut::new();
        encode::map(&mut out, |map| {
            map.entry(Value::String("a\"b"), Value::Long(-1)).entry(Value::Symbol("s"), Value::Bool(true));
        });
        let map = Reader::new(&out).value().expect("a map");
        assert_eq!(term(map), r#"{map,[{{utf8,<<"a\"b">>},{long,-1}},{{symbol,<<"s">>},true}]}"#);
        assert_eq!(term(Value::Binary(&[1, 255])), "{binary,<<1,255>>}");
        assert_eq!(term(Value::String("ä")), "{utf8,<<\"ä\"/utf8>>}");
    }

    proptest::proptest! {
        #[test]
        fn any_bytes_are_a_message_or_none(bytes: Vec<u8>) {
            let _ = Message::decode(&bytes).map(|message| message.data().map(Iterator::count));
        }
    }
}
