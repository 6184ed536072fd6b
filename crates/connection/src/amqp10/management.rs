//! The `/management` node: a pair of links that carries HTTP-like requests for queues, exchanges and bindings.
//!
//! A request is a message whose subject is the method, whose `to` is the path and whose body is a map. The subject of the response is
//! the status. `resources.rs` interprets the paths.

use amqp10::convert::Payload;
use amqp10::message::{Message, section};
use amqp10::performative::SENDER_SETTLED;
use amqp10::session::{Arrived, End, LinkRequest, Parcel};
use amqp10::value::{Items, Reader, Value};
use amqp10::{Condition, encode};
use bytes::BytesMut;
use session::{DeleteQueueSpec, ErrorKind, Refusal, Reply};

use super::attach::{AttachError, refused};
use super::deliver::id_of;
use super::resources::{Immediate, Operation, Response};
use super::state::{Adapter, Awaited, Failure, Link, Request, Subject};

/// The path for replacing the user's token.
const TOKENS: &str = "/auth/tokens";
/// The largest request, in bytes. It is far above the largest argument table.
const MAX_REQUEST_BYTES: u64 = 16 * 1024 * 1024;

impl Adapter<'_> {
    /// Attaches the link of a pair that carries requests.
    pub(super) fn attach_requests(&mut self, number: u16, link: &LinkRequest) -> Result<(), AttachError> {
        self.check_pair(number, link, |link| matches!(link, Link::Requests { .. }))?;
        let (machine, out) = self.machine(number);
        machine.attach_requests(link, MAX_REQUEST_BYTES, out);
        self.endpoint(number).links.insert(link.handle, Link::Requests { name: link.name.clone() });
        Ok(())
    }

    /// Attaches the link of a pair that carries responses.
    pub(super) fn attach_responses(&mut self, number: u16, link: &LinkRequest) -> Result<(), AttachError> {
        self.check_pair(number, link, |link| matches!(link, Link::Responses { .. }))?;
        // All responses are settled when they are sent.
        let mut link = link.clone();
        link.sender_settles = Some(SENDER_SETTLED);
        let (machine, out) = self.machine(number);
        machine.attach_receiver(&link, End::AsAsked, &[], out);
        self.endpoint(number).links.insert(link.handle, Link::Responses { name: link.name });
        Ok(())
    }

    fn check_pair(&mut self, number: u16, link: &LinkRequest, is_same: fn(&Link) -> bool) -> Result<(), AttachError> {
        if link.properties().get("paired") != Some(Value::Bool(true)) {
            let text = "Link property 'paired' is not set to boolean value 'true'";
            return Err(refused(Condition::InvalidField, text));
        }
        let named = |other: &&Link| match other {
            Link::Requests { name } | Link::Responses { name } => *name == link.name,
            _ => false,
        };
        let mut others = self.endpoint(number).links.values().filter(named);
        if others.any(is_same) {
            return Err(refused(
                Condition::PreconditionFailed,
                "this half of the management link pair is already attached",
            ));
        }
        Ok(())
    }

    /// Handles a request.
    pub(super) fn request(&mut self, number: u16, arrived: &Arrived<'_>) -> Result<(), Failure> {
        let end = |condition, text: &str| Failure::of_session(condition, text);
        let endpoint = self.endpoint(number);
        let Some(Link::Requests { name }) = endpoint.links.get(&arrived.handle) else { return Ok(()) };
        let is_pair = |link: &Link| matches!(link, Link::Responses { name: other } if other == name);
        let responses = endpoint.links.iter().find(|(_, link)| is_pair(link)).map(|(&handle, _)| handle);
        let responses = responses
            .ok_or_else(|| end(Condition::PreconditionFailed, "received transfer on half open management link pair"))?;
        if endpoint.machine.credit(responses) == 0 {
            let text = "insufficient credit (0) for management link from RabbitMQ to client";
            return Err(end(Condition::PreconditionFailed, text));
        }
        endpoint.machine.admit_request()?;
        let message = Message::decode_request(&arrived.message)
            .map_err(|error| end(Condition::DecodeError, &error.to_string()))?;
        let mut id = BytesMut::new();
        encode::value(&mut id, message.properties.message_id);
        let (method, path) =
            (message.properties.subject.unwrap_or_default(), message.properties.to.unwrap_or_default());
        tracing::debug!(connection = %self.session.log_name(), method, path, "management request");
        let parsed = match (method, path, body_of(&message)) {
            ("PUT", TOKENS, Value::Binary(token)) => Ok((Operation::UpdateSecret(token.to_vec()), Subject::Token)),
            ("PUT", TOKENS, _) => Err(Immediate::Response(Response::text("400", "the token must be a binary value"))),
            (_, _, Value::Map(body)) => self.parse(method, path, body),
            _ => self.parse(method, path, Items::default()),
        };
        let id = id.freeze();
        let response = match parsed {
            Err(Immediate::Response(response)) => Some(response),
            Err(Immediate::Failure(failure)) => return Err(failure),
            Ok((operation, subject)) => match self.perform(number, operation) {
                Ok(()) => {
                    let request = Request { responses, id: id.clone(), subject };
                    self.endpoint(number).awaited = Some(Awaited::Request(Box::new(request)));
                    None
                }
                Err(session::Error::Refused(refusal)) => Some(response_to(&subject, refusal)?),
                Err(retry) => return Err(retry.into()),
            },
        };
        let (machine, out) = self.machine(number);
        machine.handled(arrived.handle, false, out);
        if let Some(response) = response {
            self.respond(number, responses, &id, response);
        }
        Ok(())
    }

    fn perform(&mut self, number: u16, operation: Operation) -> session::Result {
        let session = &mut *self.session;
        match operation {
            Operation::DeclareQueue(spec) => session.declare_queue(number, spec),
            Operation::PurgeQueue(name) => session.purge_queue(number, &name),
            Operation::DeleteQueue(name) => {
                session.delete_queue(number, DeleteQueueSpec { name, ..Default::default() })
            }
            Operation::DeclareExchange(spec) => session.declare_exchange(number, spec),
            Operation::DeleteExchange(name) => session.delete_exchange(number, &name, false),
            Operation::Bind(spec) => session.bind(number, spec),
            Operation::Unbind(spec) => session.unbind(number, spec),
            Operation::UpdateSecret(token) => {
                session.update_secret(&token);
                Ok(())
            }
        }
    }

    /// Responds to the request that carried a new token.
    pub(super) fn token_accepted(&mut self) {
        let is_renewal =
            |awaited: &mut Awaited| matches!(awaited, Awaited::Request(it) if it.subject == Subject::Token);
        let mut endpoints = self.state.endpoints.iter_mut();
        let found = endpoints.find_map(|(&number, endpoint)| Some((number, endpoint.awaited.take_if(is_renewal)?)));
        if let Some((number, Awaited::Request(request))) = found {
            self.respond(number, request.responses, &request.id, Response::empty("204"));
        }
    }

    pub(super) fn request_done(
        &mut self,
        number: u16,
        request: &Request,
        reply: Result<Reply, Refusal>,
    ) -> Result<(), Failure> {
        let response = match reply {
            Ok(reply) => self.describe_reply(&request.subject, reply),
            Err(refusal) => response_to(&request.subject, refusal)?,
        };
        self.respond(number, request.responses, &request.id, response);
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
        let delivery_id = id_of(self.session.take_delivery_tag(number));
        let sent = self.endpoint(number).machine.send(Parcel { handle, delivery_id, payload, cost: 0 });
        match sent {
            Ok(()) => self.pump(number),
            Err(fault) => self.raise(number, fault),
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

/// The response to a refused request. Refused access ends the session instead.
fn response_to(subject: &Subject, refusal: Refusal) -> Result<Response, Failure> {
    let status = match (refusal.kind(), subject) {
        (ErrorKind::PermissionDenied | ErrorKind::AccessRefused, _) => return Err(refusal.into()),
        (ErrorKind::LimitExceeded, _) => "403",
        (ErrorKind::PreconditionFailed, Subject::Queue { .. } | Subject::Exchange) => "409",
        (ErrorKind::NotFound, Subject::Queue { .. } | Subject::Requester | Subject::Count) => "404",
        _ => "400",
    };
    Ok(Response::text(status, refusal.text()))
}
