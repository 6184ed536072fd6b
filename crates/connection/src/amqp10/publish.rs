//! Messages from the client: from transfers to a publish like any other, and back to what became of it.

use std::sync::Arc;

use amqp::{Exception, MAX_NAME_BYTES, MethodId, Properties, ReplyCode};
use amqp10::convert::from_client;
use amqp10::message::{Message, term};
use amqp10::performative::Transfer;
use amqp10::session::{Arrived, Fate};
use amqp10::value::Value;
use amqp10::{Condition, Error, Fault as Said, address};
use metadata::Counted;
use queue::Overflow;
use runtime::pool;
use shards::{Record, Route};
use topology::auth::{Permission, Resource};

use super::held::keep;
use super::{Fault10, Link, error_of, rights};
use crate::confirms::Confirm;
use crate::session::Session;

/// By how much a message typically grows when it is converted.
const CONVERSION_BYTES: usize = 64;

/// Where messages on a link go.
#[derive(Debug)]
pub(super) struct Sender {
    /// The exchange; `None`: each message says where it goes.
    pub(super) exchange: Option<String>,
    pub(super) key: Key,
    /// The queue that was made for the link, and goes with it.
    pub(super) temporary: Option<Box<str>>,
}

/// The routing key of messages on a link.
#[derive(Debug)]
pub(super) enum Key {
    Fixed(String),
    /// The subject of each message.
    Subject,
    /// The name of the queue that is being made for the link.
    Queue,
}

/// A message that was published, until the client is told what became of it.
#[derive(Debug)]
pub(super) struct Published {
    handle: u32,
    delivery_id: u32,
    /// The client does not want to know.
    settled: bool,
    /// No queue wanted it.
    is_returned: bool,
    /// Where it went, if a queue there may refuse it.
    route: Option<Arc<Route>>,
    is_told: bool,
}

/// Why a message without a target of its link is not taken.
fn no_address(condition: Condition, text: impl Into<String>) -> Refused {
    Refused::Message(Error::new(condition, text))
}

/// Why a message is not taken.
enum Refused {
    /// It alone is refused.
    Message(Error),
    /// No queue gets it, and the link ends.
    Link(Error),
    Fault(Fault10),
}

impl From<Fault10> for Refused {
    fn from(fault: Fault10) -> Self {
        Self::Fault(fault)
    }
}

impl Session {
    pub(super) fn transfer(&mut self, number: u16, transfer: &Transfer<'_>, payload: &[u8]) -> Result<(), Fault10> {
        let conversation = self.conversation(number);
        let arrived = conversation.talk.transfer(transfer, payload)?;
        if let Some(arrived) = arrived {
            self.take_message(number, &arrived)?;
        }
        // The link may have ended the session.
        if self.amqp10().conversations.contains_key(&number) {
            let (talk, out) = self.talk(number);
            talk.replenish(out);
        }
        Ok(())
    }

    /// Publishes a message, or does what a request wants.
    pub(super) fn take_message(&mut self, number: u16, arrived: &Arrived<'_>) -> Result<(), Fault10> {
        let taken = match self.conversation(number).links.get(&arrived.handle) {
            Some(Link::Requests { .. }) => self.request(number, arrived),
            Some(Link::Sender(_)) => self.publish_message(number, arrived),
            _ => Ok(()),
        };
        match taken {
            Err(Fault10::Ask(question)) => {
                self.hold(number, question, keep(arrived));
                Ok(())
            }
            taken => taken,
        }
    }

    fn publish_message(&mut self, number: u16, arrived: &Arrived<'_>) -> Result<(), Fault10> {
        let (handle, id, settled) = (arrived.handle, arrived.delivery_id, arrived.settled);
        let refused = match self.try_publish(number, arrived) {
            Ok(()) => {
                let (talk, out) = self.talk(number);
                talk.handled(handle, true, out);
                if self.has_lost_queue(number, handle) {
                    return Err(Said::Link(handle, Error::new(Condition::ResourceDeleted, "")).into());
                }
                return Ok(());
            }
            Err(refused) => refused,
        };
        let (error, fate) = match refused {
            Refused::Fault(fault) => return Err(fault),
            Refused::Message(error) if !settled => {
                let (talk, out) = self.talk(number);
                talk.tell_fates(std::iter::once((id, &Fate::Rejected(error))), out);
                talk.handled(handle, false, out);
                return Ok(());
            }
            // No client would hear of it otherwise.
            Refused::Message(error) => {
                let tag = Value::Binary(&arrived.delivery_tag);
                (error.with_info(|info| _ = info.entry(Value::Symbol("delivery-tag"), tag)), None)
            }
            Refused::Link(error) => (error, (!settled).then_some(Fate::Released)),
        };
        if let Some(fate) = fate {
            let (talk, out) = self.talk(number);
            talk.tell_fates(std::iter::once((id, &fate)), out);
        }
        Err(Said::Link(handle, error).into())
    }

    /// Whether the queue that a link sends to is gone: it was there when the link began, and its last message reached nobody.
    fn has_lost_queue(&mut self, number: u16, handle: u32) -> bool {
        let conversation = self.conversation(number);
        let Some(Link::Sender(sender)) = conversation.links.get(&handle) else { return false };
        let sends_to_queue = sender.exchange.as_deref() == Some("") && matches!(sender.key, Key::Fixed(_));
        sends_to_queue && conversation.published.back().is_some_and(|published| published.is_returned)
    }

    fn try_publish(&mut self, number: u16, arrived: &Arrived<'_>) -> Result<(), Refused> {
        let handle = arrived.handle;
        let end_link =
            |condition, text: String| Refused::from(Fault10::from(Said::Link(handle, Error::new(condition, text))));
        let message =
            Message::decode(&arrived.message).map_err(|error| end_link(Condition::DecodeError, error.to_string()))?;
        let has_earlier_node = self.node.cluster().earlier_node().is_some();
        if !has_earlier_node && let Some(record) = self.convert_plain(number, arrived, &message) {
            let published = self.publish_converted(number, arrived, record);
            return published.map_err(|exception| refused_for(handle, exception, Refused::Link));
        }
        let (exchange, key, is_anonymous) = self.target_of(number, handle, &message)?;
        let refuse_address = |error| if is_anonymous { Refused::Message(error) } else { Refused::Link(error) };
        if let Some(copies) = message.annotation("x-cc").filter(|copies| !is_list_of_text(*copies)) {
            let text = format!("bad value for 'x-cc' message-annotation: {}", term(copies));
            return Err(refuse_address(Error::new(Condition::InvalidField, text)));
        }
        if exchange.len() > MAX_NAME_BYTES || key.len() > MAX_NAME_BYTES {
            let text = format!("exchange name and routing key must not exceed {MAX_NAME_BYTES} bytes each");
            return Err(refuse_address(Error::new(Condition::InvalidField, text)));
        }
        let mut bytes = Vec::with_capacity(arrived.message.len() + exchange.len() + key.len() + CONVERSION_BYTES);
        for text in [&exchange, &key] {
            bytes.push(u8::try_from(text.len()).expect("the length was checked above"));
            bytes.extend_from_slice(text.as_bytes());
        }
        let envelope_bytes = u16::try_from(bytes.len()).expect("two short strings");
        let mut properties_bytes = from_client(&message, &mut bytes);
        if has_earlier_node {
            properties_bytes = drop_sections(&mut bytes, usize::from(envelope_bytes), properties_bytes);
        }
        let record = Record { bytes, envelope_bytes, properties_bytes };
        let head = usize::from(envelope_bytes) + properties_bytes as usize;
        let properties = Properties::from_raw_trusted(&record.bytes[usize::from(envelope_bytes)..head]);
        if let Err(fault) = self.check_user_id(&properties) {
            return Err(match Fault10::from(fault) {
                Fault10::Refused(exception) => end_link(Condition::UnauthorizedAccess, exception.text),
                fault => fault.into(),
            });
        }
        if self.user().authority().is_some() {
            let envelope = &record.bytes[..usize::from(envelope_bytes)];
            rights(self.ask_about_message(number, envelope, properties))?;
        }
        let published = self.publish_converted(number, arrived, record);
        published.map_err(|exception| refused_for(handle, exception, refuse_address))
    }

    /// Converts a message that needs no checks: its link has a fixed target, and it has neither annotations nor a user id.
    fn convert_plain(&self, number: u16, arrived: &Arrived<'_>, message: &Message<'_>) -> Option<Record> {
        let is_plain =
            message.annotations.is_empty() && message.properties.user_id.is_none() && self.user().authority().is_none();
        let conversation = self.amqp10.as_ref().filter(|_| is_plain)?.conversations.get(&number)?;
        let Link::Sender(sender) = conversation.links.get(&arrived.handle)? else { return None };
        let key = match &sender.key {
            Key::Fixed(key) => key.as_str(),
            Key::Subject | Key::Queue => message.properties.subject.unwrap_or_default(),
        };
        let exchange = sender.exchange.as_deref()?;
        let lengths = [u8::try_from(exchange.len()).ok()?, u8::try_from(key.len()).ok()?];
        let mut bytes = pool::take_record();
        bytes.reserve_exact(arrived.message.len() + exchange.len() + key.len() + CONVERSION_BYTES);
        for (length, text) in lengths.into_iter().zip([exchange, key]) {
            bytes.push(length);
            bytes.extend_from_slice(text.as_bytes());
        }
        let envelope_bytes = u16::from(lengths[0]) + u16::from(lengths[1]) + 2;
        let properties_bytes = from_client(message, &mut bytes);
        Some(Record { bytes, envelope_bytes, properties_bytes })
    }

    /// Exchange and routing key of a message, and whether it says so itself.
    fn target_of(
        &mut self,
        number: u16,
        handle: u32,
        message: &Message<'_>,
    ) -> Result<(String, String, bool), Refused> {
        let Some(Link::Sender(sender)) = self.conversation(number).links.get(&handle) else {
            unreachable!("only senders publish");
        };
        if let Some(exchange) = &sender.exchange {
            let key = match &sender.key {
                Key::Fixed(key) => key.clone(),
                Key::Subject | Key::Queue => message.properties.subject.unwrap_or_default().to_owned(),
            };
            return Ok((exchange.clone(), key, false));
        }
        let Some(to) = message.properties.to else {
            return Err(no_address(
                Condition::PreconditionFailed,
                "anonymous terminus requires 'to' address to be set",
            ));
        };
        let bad = || no_address(Condition::PreconditionFailed, format!("bad 'to' address string: {to}"));
        let target = address::target(to).ok_or_else(bad)?;
        let (exchange, key) = (target.exchange, target.routing_key.unwrap_or_default());
        rights(self.authorize(Resource::Exchange(&exchange), Permission::Write, MethodId::BASIC_PUBLISH))?;
        let topology = self.vhost().read();
        if topology.find_exchange(&exchange).is_some_and(|found| found.internal) {
            let text = format!("forbidden to publish to internal {}", topology.exchange_text(&exchange));
            return Err(Fault10::from(Said::Link(handle, Error::new(Condition::UnauthorizedAccess, text))).into());
        }
        Ok((exchange, key, true))
    }

    /// Publishes as `basic.publish` with `mandatory` does, and keeps what is needed to tell the client of the outcome.
    fn publish_converted(&mut self, number: u16, arrived: &Arrived<'_>, record: Record) -> Result<(), Exception> {
        let (envelope, _, body) = record.parts();
        self.tally.count(Counted::Publish);
        self.sizes.count(body.len() as u64);
        let channel = self.open(number);
        channel.tally.publishes(envelope);
        channel.tally.of_publish(Counted::Publish, 1);
        channel.incoming.mandatory = !arrived.settled;
        let next = channel.confirms.as_ref().map_or(1, |confirms| confirms.next_number());
        let conversation = self.conversation(number);
        if conversation.published.is_empty() {
            conversation.first_published = next;
        }
        conversation.published.push_back(Published {
            handle: arrived.handle,
            delivery_id: arrived.delivery_id,
            settled: arrived.settled,
            is_returned: false,
            route: None,
            is_told: false,
        });
        self.publish_record(number, record).map_err(|fault| {
            self.conversation(number).published.pop_back();
            match Fault10::from(fault) {
                Fault10::Refused(exception) => exception,
                fault => Exception::new(ReplyCode::InternalError, format!("{fault:?}"), MethodId::NONE),
            }
        })
    }

    /// The message that is being published reached no queue. `false`: the client speaks AMQP 0-9-1, and gets it back.
    pub(crate) fn note_returned(&mut self, number: u16) -> bool {
        let conversation = self.amqp10.as_mut().and_then(|amqp10| amqp10.conversations.get_mut(&number));
        let published = conversation.and_then(|conversation| conversation.published.back_mut());
        if let Some(published) = published {
            published.is_returned = true;
        }
        self.amqp10.is_some()
    }

    /// Where the message that is being published goes, if a queue there may refuse it.
    pub(crate) fn note_route(&mut self, number: u16, route: &Arc<Route>) {
        let conversation = self.amqp10.as_mut().and_then(|amqp10| amqp10.conversations.get_mut(&number));
        if let Some(published) = conversation.and_then(|conversation| conversation.published.back_mut()) {
            published.route = Some(Arc::clone(route));
        }
    }

    /// Tells the client what became of messages, as confirms have it.
    pub(crate) fn tell_outcomes(&mut self, number: u16, confirms: &[Confirm]) {
        let vhost = self.vhost.clone();
        let Some(conversation) = self.amqp10().conversations.get_mut(&number) else { return };
        let (mut fates, mut links) = (Vec::new(), Vec::new());
        for confirm in confirms {
            let (tag, multiple, is_refused) = match *confirm {
                Confirm::Ack { tag, multiple } => (tag, multiple, false),
                Confirm::Nack { tag, multiple } => (tag, multiple, true),
            };
            let Some(last) = tag.checked_sub(conversation.first_published).and_then(|last| usize::try_from(last).ok())
            else {
                continue;
            };
            let first = if multiple { 0 } else { last };
            let told = conversation.published.iter_mut().take(last + 1).skip(first);
            for published in told.filter(|published| !published.is_told) {
                published.is_told = true;
                links.push(published.handle);
                let fate = match (is_refused, published.is_returned) {
                    (true, _) => Fate::Rejected(refusal(published.route.as_deref(), vhost.as_deref())),
                    (false, true) => Fate::Released,
                    (false, false) => Fate::Accepted,
                };
                if !published.settled {
                    fates.push((published.delivery_id, fate));
                }
            }
        }
        while conversation.published.front().is_some_and(|published| published.is_told) {
            conversation.published.pop_front();
            conversation.first_published += 1;
        }
        let (talk, out) = self.talk(number);
        talk.tell_fates(fates.iter().map(|(id, fate)| (*id, fate)), out);
        for messages in links.chunk_by(|one, next| one == next) {
            talk.confirmed(messages[0], u32::try_from(messages.len()).unwrap_or(u32::MAX), out);
        }
    }
}

/// Drops what a message says beyond its form in 0-9-1: nodes of earlier releases would hand it to clients. Returns how long the properties behind `start` are then.
fn drop_sections(bytes: &mut Vec<u8>, start: usize, properties_bytes: u32) -> u32 {
    let properties = start..start + properties_bytes as usize;
    match Properties::from_raw_trusted(&bytes[properties.clone()]).without_sections() {
        None => properties_bytes,
        Some(plain) => {
            let plain_bytes = u32::try_from(plain.len()).expect("the new length is below the validated one");
            bytes.splice(properties, plain);
            plain_bytes
        }
    }
}

/// What an exception of a publish means. `refuse_address`: what ends if the address is wrong.
fn refused_for(handle: u32, exception: Exception, refuse_address: impl FnOnce(Error) -> Refused) -> Refused {
    match exception.code {
        ReplyCode::NotFound => refuse_address(error_of(&exception)),
        ReplyCode::AccessRefused => Fault10::from(Said::Session(error_of(&exception))).into(),
        _ => {
            let error = Error::new(error_of(&exception).condition, exception.text);
            Fault10::from(Said::Link(handle, error)).into()
        }
    }
}

/// Why a queue refused a message: it is full, as far as is known which one that was.
fn refusal(route: Option<&Route>, vhost: Option<&metadata::Vhost>) -> Error {
    let queues = route.iter().flat_map(|route| &route.shards).flat_map(|(_, targets)| targets.as_slice());
    let topology = vhost.map(|vhost| vhost.read());
    let full = queues.filter_map(|&id| topology.as_ref()?.find_queue_by_id(id).cloned());
    let Some(queue) = full.into_iter().find(|queue| queue.settings.limits.overflow != Overflow::DropHead) else {
        return Error::new(Condition::PreconditionFailed, "a queue is unavailable");
    };
    let text = format!("queue '{}' exceeded maximum length", queue.name);
    Error::new(Condition::ResourceLimitExceeded, text).with_info(|info| {
        info.entry(Value::Symbol("queue"), Value::String(&queue.name));
        info.entry(Value::Symbol("reason"), Value::Symbol("maxlen"));
    })
}

fn is_list_of_text(value: Value<'_>) -> bool {
    matches!(value, Value::List(items) if items.iter().all(|item| matches!(item, Ok(Value::String(_)))))
}

#[cfg(test)]
mod tests {
    use amqp::{PropertiesBuilder, TableWriter};

    use super::*;

    #[test]
    fn earlier_releases_get_messages_without_sections() {
        let kept = PropertiesBuilder::new().set_headers_and_sections(TableWriter::new(), b"kept").set_priority(3);
        let kept = kept.build();
        let mut bytes = [b"\0\x01q", &kept[..], b"body"].concat();
        let properties_bytes = drop_sections(&mut bytes, 3, u32::try_from(kept.len()).expect("short"));
        let plain = PropertiesBuilder::new().set_priority(3).build();
        assert_eq!((bytes, properties_bytes as usize), ([b"\0\x01q", &plain[..], b"body"].concat(), plain.len()));
    }
}
