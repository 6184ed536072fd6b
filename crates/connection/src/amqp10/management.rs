//! The node `/management`: queues, exchanges and bindings are declared, read and removed by requests over a pair of links, as HTTP would say it.
//!
//! A request is a message whose subject is the method, whose `to` is the path and whose body is a map; its answer has the status as its subject. Each becomes a method
//! of AMQP 0-9-1, so that rights, limits and texts are those of all other clients. What RabbitMQ checks before that, and its words for it, are in `requests.rs`.

use amqp::methods::AMQPClass;
use amqp::methods::connection::{AMQPMethod, UpdateSecret};
use amqp::{Exception, LongString, MethodId, ReplyCode, ShortString};
use amqp10::convert::Payload;
use amqp10::message::{Message, section};
use amqp10::performative::SENDER_SETTLED;
use amqp10::session::{Arrived, End, LinkRequest, Parcel};
use amqp10::value::{Items, Reader, Value};
use amqp10::{Condition, Error, Fault as Said, encode};
use bytes::{Bytes, BytesMut};

use super::attach::{Refusal, refused};
use super::requests::{Answered, Then};
use super::{Asked, Fault10, Link, error_of};
use crate::channel::Fault;
use crate::session::Session;

/// Where a request brings a new token to.
const TOKENS: &str = "/auth/tokens";
/// Largest request, in bytes.
const MAX_REQUEST_BYTES: u64 = 16 * 1024 * 1024;

/// A request that waits for the answer to its method.
#[derive(Debug)]
pub(super) struct Request {
    /// The link that the answer goes over.
    answers: u32,
    /// The encoded id of the request.
    id: Bytes,
    /// What the answer becomes.
    then: Then,
}

/// A status and a body, encoded.
pub(super) struct Response {
    pub(super) status: &'static str,
    pub(super) body: BytesMut,
}

impl Response {
    /// Without a body.
    pub(super) fn empty(status: &'static str) -> Self {
        Self::of(status, Value::Null)
    }

    pub(super) fn of(status: &'static str, value: Value<'_>) -> Self {
        let mut body = BytesMut::new();
        encode::value(&mut body, value);
        Self { status, body }
    }

    /// A refusal.
    pub(super) fn text(status: &'static str, text: &str) -> Self {
        Self::of(status, Value::String(text))
    }
}

impl Session {
    /// The half of a pair on which requests come.
    pub(super) fn attach_requests(&mut self, number: u16, link: &LinkRequest) -> Result<(), Refusal> {
        self.check_pair(number, link, |link| matches!(link, Link::Requests { .. }))?;
        let (talk, out) = self.talk(number);
        talk.attach_requests(link, MAX_REQUEST_BYTES, out);
        self.conversation(number).links.insert(link.handle, Link::Requests { name: link.name.clone() });
        Ok(())
    }

    /// The half on which answers go.
    pub(super) fn attach_answers(&mut self, number: u16, link: &LinkRequest) -> Result<(), Refusal> {
        self.check_pair(number, link, |link| matches!(link, Link::Answers { .. }))?;
        // All answers are settled when they are sent.
        let mut link = link.clone();
        link.sender_settles = Some(SENDER_SETTLED);
        let (talk, out) = self.talk(number);
        talk.attach_receiver(&link, End::AsAsked, &[], out);
        self.conversation(number).links.insert(link.handle, Link::Answers { name: link.name });
        Ok(())
    }

    fn check_pair(&mut self, number: u16, link: &LinkRequest, is_same: fn(&Link) -> bool) -> Result<(), Refusal> {
        if link.properties().get("paired") != Some(Value::Bool(true)) {
            let text = "Link property 'paired' is not set to boolean value 'true'";
            return Err(refused(Condition::InvalidField, text));
        }
        let named = |other: &&Link| match other {
            Link::Requests { name } | Link::Answers { name } => *name == link.name,
            _ => false,
        };
        let mut others = self.conversation(number).links.values().filter(named);
        if others.any(is_same) {
            return Err(refused(
                Condition::PreconditionFailed,
                "this half of the management link pair is already attached",
            ));
        }
        Ok(())
    }

    /// A request came.
    pub(super) fn request(&mut self, number: u16, arrived: &Arrived<'_>) -> Result<(), Fault10> {
        let end = |condition, text: &str| Fault10::from(Said::Session(Error::new(condition, text)));
        let conversation = self.conversation(number);
        let Some(Link::Requests { name }) = conversation.links.get(&arrived.handle) else { return Ok(()) };
        let is_pair = |link: &Link| matches!(link, Link::Answers { name: other } if other == name);
        let answers = conversation.links.iter().find(|(_, link)| is_pair(link)).map(|(&handle, _)| handle);
        let answers = answers
            .ok_or_else(|| end(Condition::PreconditionFailed, "received transfer on half open management link pair"))?;
        if conversation.talk.credit(answers) == 0 {
            let text = "insufficient credit (0) for management link from RabbitMQ to client";
            return Err(end(Condition::PreconditionFailed, text));
        }
        let message = Message::decode_request(&arrived.message)
            .map_err(|error| Fault10::from(Said::Session(Error::new(Condition::DecodeError, error.to_string()))))?;
        let mut id = BytesMut::new();
        encode::value(&mut id, message.properties.message_id);
        let (method, path) =
            (message.properties.subject.unwrap_or_default(), message.properties.to.unwrap_or_default());
        tracing::debug!(connection = %self.log_name(), method, path, "management request");
        let understood = match (method, path) {
            ("PUT", TOKENS) => update_secret(&message),
            _ => self.understand(method, path, map_of(&message)),
        };
        let response = match understood {
            Err(Answered::Now(response)) => Some(response),
            Err(Answered::Fault(fault)) => return Err(fault),
            Ok((method, then)) => {
                let request = Request { answers, id: id.clone().freeze(), then };
                self.conversation(number).asked = Some(Asked::Request(Box::new(request)));
                self.begin_request(number, method)?;
                None
            }
        };
        let (talk, out) = self.talk(number);
        talk.handled(arrived.handle, false, out);
        if let Some(response) = response {
            self.respond(number, answers, &id, response);
        }
        Ok(())
    }

    /// Has the method of a request handled, unless another server has to say first whether the user may.
    fn begin_request(&mut self, number: u16, method: AMQPClass) -> Result<(), Fault10> {
        if let AMQPClass::Connection(AMQPMethod::UpdateSecret(update)) = method {
            self.update_secret(update.new_secret.as_bytes());
            return Ok(());
        }
        match self.cold_method(number, MethodId::NONE, method, &[]) {
            Err(Fault::Ask(question)) => {
                self.conversation(number).asked = None;
                return Err(Fault10::Ask(question));
            }
            Err(fault) => self.fault(number, fault),
            Ok(()) => {}
        }
        Ok(())
    }

    /// A new token was taken: answers the request that it came with.
    pub(super) fn token_taken(&mut self) {
        let is_renewal = |asked: &mut Asked| matches!(asked, Asked::Request(request) if request.then == Then::Renewed);
        let mut conversations = self.amqp10().conversations.iter_mut();
        let found = conversations.find_map(|(&number, found)| Some((number, found.asked.take_if(is_renewal)?)));
        if let Some((number, Asked::Request(request))) = found {
            self.respond(number, request.answers, &request.id, Response::empty("204"));
        }
    }

    /// The method of a request was answered.
    pub(super) fn answer_request(
        &mut self,
        number: u16,
        request: Request,
        answer: Result<AMQPClass, Exception>,
    ) -> Result<(), Fault10> {
        let response = match answer {
            Ok(ok) => self.describe_answer(&request.then, ok),
            Err(exception) if exception.code == ReplyCode::AccessRefused => {
                return Err(Said::Session(error_of(&exception)).into());
            }
            Err(exception) => request.then.refusal(&exception),
        };
        self.respond(number, request.answers, &request.id, response);
        Ok(())
    }

    fn respond(&mut self, number: u16, handle: u32, id: &[u8], response: Response) {
        let mut message = BytesMut::new();
        encode::composite(&mut message, section::PROPERTIES, |properties| {
            properties.put(Value::Null).put(Value::Null).put(Value::Null).put(Value::String(response.status));
            properties.put(Value::Null).put(Reader::new(id).value().unwrap_or(Value::Null));
        });
        encode::descriptor_of(&mut message, section::APPLICATION_PROPERTIES);
        encode::map(&mut message, |map| _ = map.entry(Value::String("http:response"), Value::String("1.1")));
        encode::descriptor_of(&mut message, section::VALUE);
        message.extend_from_slice(&response.body);
        let payload = Payload { head: message.freeze(), ..Payload::default() };
        let delivery_id = self.next_delivery_id(number);
        let sent = self.conversation(number).talk.send(Parcel { handle, delivery_id, payload, cost: 0 });
        match sent {
            Ok(()) => self.pump(number),
            Err(fault) => self.amqp10_fault(number, fault.into()),
        }
    }
}

/// The value in a request's body.
fn body_of<'a>(message: &Message<'a>) -> Value<'a> {
    match Reader::new(message.body).value() {
        Ok(Value::Described(described)) if message.body_kind == section::VALUE => {
            described.value().unwrap_or(Value::Null)
        }
        _ => Value::Null,
    }
}

fn map_of<'a>(message: &Message<'a>) -> Items<'a> {
    if let Value::Map(body) = body_of(message) { body } else { Items::default() }
}

/// A new token for the living connection.
fn update_secret(message: &Message<'_>) -> Result<(AMQPClass, Then), Answered> {
    let Value::Binary(token) = body_of(message) else {
        return Err(Answered::Now(Response::text("400", "the token must be a binary value")));
    };
    let new_secret = LongString::from(token.to_vec());
    let update = UpdateSecret { new_secret, reason: ShortString::default() };
    Ok((AMQPClass::Connection(AMQPMethod::UpdateSecret(update)), Then::Renewed))
}
