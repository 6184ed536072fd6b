//! Links begin: what a client asks for, kept until it is known whether it gets that, and the answers.

use bytes::{Bytes, BytesMut};

use super::Session;
use crate::encode;
use crate::error::{Condition, Error, Fault};
use crate::frame::performative;
use crate::performative::{Attach, RECEIVER_FIRST, RECEIVER_SECOND, SENDER_SETTLED, SENDER_UNSETTLED, code};
use crate::terminus::{Kind, Terminus};
use crate::value::{Items, Reader, Value};

/// An `attach` of a client, kept.
#[derive(Clone, Debug)]
pub struct LinkRequest {
    /// The link's name.
    pub name: Box<str>,
    /// Its number.
    pub handle: u32,
    /// The client receives; else it sends.
    pub is_receiver: bool,
    /// How the sender settles, as the client said it.
    pub sender_settles: Option<u8>,
    receiver_settles: Option<u8>,
    source: Bytes,
    target: Bytes,
    pub(super) initial_delivery_count: u32,
    pub(super) max_message_size: Option<u64>,
    properties: Bytes,
}

impl LinkRequest {
    /// Keeps what a client asked for.
    #[must_use]
    pub fn new(attach: &Attach<'_>) -> Self {
        let encoded = |value| {
            let mut out = BytesMut::new();
            encode::value(&mut out, value);
            out.freeze()
        };
        Self {
            name: attach.name.into(),
            handle: attach.handle,
            is_receiver: attach.is_receiver,
            sender_settles: attach.sender_settles,
            receiver_settles: attach.receiver_settles,
            source: encoded(attach.source),
            target: encoded(attach.target),
            initial_delivery_count: attach.initial_delivery_count.unwrap_or(0),
            max_message_size: attach.max_message_size,
            properties: if attach.properties.is_empty() {
                Bytes::new()
            } else {
                encoded(Value::Map(attach.properties))
            },
        }
    }

    /// Where messages come from.
    #[must_use]
    pub fn source(&self) -> Terminus<'_> {
        Terminus::decode(Reader::new(&self.source).value().unwrap_or(Value::Null))
    }

    /// Where they go.
    #[must_use]
    pub fn target(&self) -> Terminus<'_> {
        Terminus::decode(Reader::new(&self.target).value().unwrap_or(Value::Null))
    }

    /// More that it says of the link.
    #[must_use]
    pub fn properties(&self) -> Items<'_> {
        match Reader::new(&self.properties).value() {
            Ok(Value::Map(properties)) => properties,
            _ => Items::default(),
        }
    }

    /// Whether messages are settled when the server sends them.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.sender_settles == Some(SENDER_SETTLED)
    }

    /// What nobody gets from this server, whatever the addresses are.
    ///
    /// # Errors
    /// When it asks for such a thing.
    pub fn check(&self, resumes: bool) -> Result<(), Error> {
        let text = if self.target().kind == Kind::Coordinator {
            "Transactions not supported"
        } else if resumes {
            "Link recovery not supported"
        } else if self.receiver_settles == Some(RECEIVER_SECOND) && !self.is_settled() {
            "rcv-settle-mode second not supported"
        } else {
            return Ok(());
        };
        Err(Error::new(Condition::NotImplemented, text))
    }
}

/// An end of a link in an answer.
#[derive(Clone, Copy, Debug)]
pub enum End<'a> {
    /// As the client asked for it.
    AsAsked,
    /// Something else, encoded.
    Encoded(&'a [u8]),
}

impl Session {
    /// Whether there can be a link with this number.
    ///
    /// # Errors
    /// There cannot, or there is one: the session ends.
    pub fn check_handle(&self, handle: u32) -> Result<(), Fault> {
        if handle > self.handle_max {
            let max = self.handle_max;
            let text = format!("link handle value ({handle}) exceeds maximum link handle value ({max})");
            return Err(Fault::Session(Error::new(Condition::FramingError, text)));
        }
        if self.incoming.contains_key(&handle) || self.outgoing.contains_key(&handle) {
            let text = format!("handle {handle} is already associated with a link");
            return Err(Fault::Session(Error::new(Condition::HandleInUse, text)));
        }
        Ok(())
    }

    /// Says no to a link: it is attached without the end that the server should have had, and detached.
    pub fn refuse(&mut self, link: &LinkRequest, error: &Error, out: &mut BytesMut) {
        performative(out, self.channel, code::ATTACH, |attach| {
            attach.put(Value::String(&link.name)).put(Value::Uint(link.handle)).put(Value::Bool(!link.is_receiver));
            attach.put_some(link.sender_settles).put_some(link.receiver_settles);
            let (source, target) = (encoded(&link.source), encoded(&link.target));
            if link.is_receiver {
                attach.put(Value::Null).put(target).put(Value::Null).put(Value::Null).put(Value::Uint(0));
            } else {
                attach.put(source).put(Value::Null);
            }
        });
        self.fail(link.handle, error, out);
    }

    /// Answers an `attach` of a client that is to send.
    pub(super) fn answer_sender(
        &self,
        link: &LinkRequest,
        target: End<'_>,
        offered: &[&str],
        max_message_size: u64,
        out: &mut BytesMut,
    ) {
        performative(out, self.channel, code::ATTACH, |attach| {
            attach.put(Value::String(&link.name)).put(Value::Uint(link.handle)).put(Value::Bool(true));
            attach.put_some(link.sender_settles).put(Value::Ubyte(RECEIVER_FIRST));
            attach.put(encoded(&link.source)).put(end(target, &link.target));
            attach.put(Value::Null).put(Value::Null).put(Value::Null).put(Value::Ulong(max_message_size));
            put_capabilities(attach, offered);
            attach.put(Value::Null).put(self.properties_back(link));
        });
    }

    /// Answers an `attach` of a client that is to receive.
    pub(super) fn answer_receiver(&self, link: &LinkRequest, source: End<'_>, offered: &[&str], out: &mut BytesMut) {
        performative(out, self.channel, code::ATTACH, |attach| {
            attach.put(Value::String(&link.name)).put(Value::Uint(link.handle)).put(Value::Bool(false));
            attach.put(Value::Ubyte(if link.is_settled() { SENDER_SETTLED } else { SENDER_UNSETTLED }));
            attach.put_some(link.receiver_settles);
            // As with RabbitMQ a source that the server describes comes without the client's own end.
            let target = if let End::AsAsked = source { encoded(&link.target) } else { Value::Null };
            attach.put(end(source, &link.source)).put(target);
            attach.put(Value::Null).put(Value::Null).put(Value::Uint(0)).put_some(link.max_message_size);
            put_capabilities(attach, offered);
            attach.put(Value::Null).put(self.properties_back(link));
        });
    }

    /// Only a pair of links for requests and answers says again that it is one.
    fn properties_back<'l>(&self, link: &'l LinkRequest) -> Value<'l> {
        let properties = link.properties();
        if properties.get("paired").is_some() { Value::Map(properties) } else { Value::Null }
    }
}

fn put_capabilities(attach: &mut encode::Writer<'_>, offered: &[&str]) {
    if offered.is_empty() {
        attach.put(Value::Null);
    } else {
        attach.write(|out| encode::symbols(out, offered));
    }
}

fn encoded(bytes: &[u8]) -> Value<'_> {
    Reader::new(bytes).value().unwrap_or(Value::Null)
}

fn end<'a>(end: End<'a>, asked: &'a [u8]) -> Value<'a> {
    match end {
        End::AsAsked => encoded(asked),
        End::Encoded(bytes) => encoded(bytes),
    }
}
