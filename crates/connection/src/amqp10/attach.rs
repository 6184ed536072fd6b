//! Links begin: what their addresses mean, and what has to be there first.

use std::sync::Arc;

use amqp::methods::{AMQPClass, basic, queue as queue_class};
use amqp::{AMQPValue, Exception, FieldTable, LimitError, MethodId, Name, ShortString, short_string};
use amqp10::address::{self, Source, Target};
use amqp10::filter::Filters;
use amqp10::performative::Attach;
use amqp10::semantics::{self, SourceNode};
use amqp10::session::{End, LinkRequest};
use amqp10::terminus::{self, Filter, Kind, Terminus};
use amqp10::value::Value;
use amqp10::{Condition, Error, Fault as Said};
use bytes::BytesMut;
use inboxes::{LinkCredit, names};
use topology::QueueKind;
use topology::auth::{Permission, Resource};

use super::held::What;
use super::publish::{Key, Sender};
use super::{Activity, Asked, Fault10, Link, error_of, is_missing_permission, rights, stream_filters};
use crate::channel::Fault;
use crate::direct_reply;
use crate::session::Session;

/// The address of the node that takes requests.
pub(super) const MANAGEMENT: &str = "/management";
/// Names that a queue may have at most, in bytes: a client's own parts are left out where they would not fit.
const LONGEST_OWN_PARTS: usize = 150;

/// A link on its way.
#[derive(Debug)]
pub(super) struct Attaching {
    link: LinkRequest,
    /// What is to be done before, the next one last. It stays until it is answered.
    steps: Vec<AMQPClass>,
    purpose: Purpose,
    /// The queue that is made for it.
    temporary: Option<Box<str>>,
}

#[derive(Debug)]
enum Purpose {
    Send(Sender),
    Receive(Arc<LinkCredit>),
    /// Answers that no queue keeps.
    ReceiveReplies,
}

/// Refuses a link.
pub(super) fn refused(condition: Condition, text: impl Into<String>) -> Refusal {
    Refusal::Link(Error::new(condition, text))
}

/// Why there is no link.
#[derive(Debug)]
pub(super) enum Refusal {
    /// It is refused, and the session goes on.
    Link(Error),
    /// Something worse.
    Fault(Fault10),
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Self::Link(error)
    }
}

impl From<LimitError> for Refusal {
    fn from(error: LimitError) -> Self {
        refused(Condition::InvalidField, format!("Attach refused: {error}"))
    }
}

impl From<Fault10> for Refusal {
    fn from(fault: Fault10) -> Self {
        Self::Fault(fault)
    }
}

/// A declare of a queue, as an address of version 1 or a dynamic link means it. Without a name the server makes one up.
fn declare(name: &Name, durable: bool, exclusive: bool) -> AMQPClass {
    AMQPClass::Queue(queue_class::AMQPMethod::Declare(queue_class::Declare {
        queue: name.to_short(),
        durable,
        exclusive,
        ..queue_class::Declare::default()
    }))
}

/// The queue that a step is for has its name now.
fn name_queue(step: &mut AMQPClass, name: &ShortString) {
    let queue = match step {
        AMQPClass::Queue(queue_class::AMQPMethod::Bind(bind)) => &mut bind.queue,
        AMQPClass::Basic(basic::AMQPMethod::Consume(consume)) => &mut consume.queue,
        _ => return,
    };
    *queue = name.clone();
}

fn consume(link: &LinkRequest, queue: &Name) -> AMQPClass {
    let mut arguments = FieldTable::default();
    for (property, argument) in
        [("rabbitmq:priority", "x-priority"), ("rabbitmq:consumer-timeout", "x-consumer-timeout")]
    {
        let value = match link.properties().get(property) {
            Some(Value::Int(value)) => AMQPValue::LongInt(value),
            Some(Value::Uint(value)) => AMQPValue::LongUInt(value),
            _ => continue,
        };
        arguments.insert(argument.into(), value);
    }
    stream_filters::add_arguments(&link.source(), &mut arguments);
    AMQPClass::Basic(basic::AMQPMethod::Consume(basic::Consume {
        queue: queue.to_short(),
        consumer_tag: link.handle.to_string().as_str().into(),
        no_ack: link.is_settled(),
        arguments,
        ..basic::Consume::default()
    }))
}

impl Session {
    pub(super) fn attach(&mut self, number: u16, attach: &Attach<'_>) -> Result<(), Fault10> {
        self.conversation(number).talk.check_handle(attach.handle)?;
        let link = LinkRequest::new(attach);
        let attached = match link.check(attach.resumes) {
            Err(error) => Err(Refusal::Link(error)),
            Ok(()) if attach.is_receiver => self.attach_receiver(number, &link),
            Ok(()) => self.attach_sender(number, &link),
        };
        match attached {
            Ok(()) => Ok(()),
            Err(Refusal::Fault(fault)) => Err(fault),
            Err(Refusal::Link(error)) => {
                self.refuse_link(number, &link, &error);
                Ok(())
            }
        }
    }

    fn refuse_link(&mut self, number: u16, link: &LinkRequest, error: &Error) {
        tracing::warn!(connection = %self.log_name(), channel = number, link = %link.name, %error, "refused to attach an AMQP 1.0 link");
        let (talk, out) = self.talk(number);
        talk.refuse(link, error, out);
    }

    // ---- the client sends -------------------------------------------------------------------------------------------

    fn attach_sender(&mut self, number: u16, link: &LinkRequest) -> Result<(), Refusal> {
        let target = link.target();
        if target.address == Value::String(MANAGEMENT) && link.is_settled() {
            return self.attach_requests(number, link);
        }
        if target.kind == Kind::None {
            return Err(refused(Condition::InvalidField, "Attach refused: target_required"));
        }
        let unknown = link.source().unknown_outcomes();
        if !unknown.is_empty() {
            return Err(refused(Condition::NotImplemented, format!("Outcomes not supported: {unknown:?}")));
        }
        if target.dynamic {
            if !target.wants_temporary_queue() {
                return Err(refused(Condition::NotImplemented, "Dynamic target not supported"));
            }
            self.check_write("")?;
            let sender = Sender { exchange: Some(String::new()), key: Key::Queue, temporary: None };
            let steps = vec![declare(&Name::default(), false, true)];
            return self.begin_attaching(number, link, steps, Purpose::Send(sender));
        }
        let (found, durable) = (self.find_target(&target)?, target.durable > 0);
        let Some(Target { exchange, routing_key, queue }) = found else {
            let sender = Sender { exchange: None, key: Key::Subject, temporary: None };
            return self.begin_attaching(number, link, Vec::new(), Purpose::Send(sender));
        };
        let mut steps = Vec::new();
        if let Some(queue) = queue {
            if queue.is_declared {
                semantics::check_queue_target(&target)?;
                steps.extend(self.declare_missing(&Name::new(&queue.name)?, durable));
            } else {
                self.check_queue(&queue.name)?;
            }
        }
        self.check_write(&exchange)?;
        let key = routing_key.map_or(Key::Subject, Key::Fixed);
        let sender = Sender { exchange: Some(exchange), key, temporary: None };
        self.begin_attaching(number, link, steps, Purpose::Send(sender))
    }

    /// What an address stands for. `None`: there is none, and each message says where it goes.
    fn find_target(&self, target: &Terminus<'_>) -> Result<Option<Target>, Refusal> {
        let found = match target.address {
            Value::Null => return Ok(None),
            Value::String(address) if address::is_version_2(address) => address::target(address),
            Value::String(address) => {
                self.check_version_1(address)?;
                address::old_target(address)
            }
            _ => None,
        };
        found.map(Some).ok_or_else(|| bad_address(target.address))
    }

    /// What an address of version 1 does for a queue that is not there. One that is there is taken as it is.
    fn declare_missing(&self, name: &Name, durable: bool) -> Option<AMQPClass> {
        let is_missing = self.vhost().read().find_queue(name).is_none();
        is_missing.then(|| declare(name, durable, false))
    }

    fn check_version_1(&self, address: &str) -> Result<(), Refusal> {
        if self.node.settings().permits_amqp_address_v1 {
            return Ok(());
        }
        let text = format!("Attach refused: {{amqp_address_v1_not_permitted,{address:?}}}");
        Err(refused(Condition::InvalidField, text))
    }

    fn check_queue(&self, name: &str) -> Result<(), Refusal> {
        let topology = self.vhost().read();
        // A client that waits for direct replies has no queue that could be found.
        if topology.find_queue(name).is_some() || name.starts_with("amq.rabbitmq.reply-to.") {
            return Ok(());
        }
        Err(refused(Condition::NotFound, topology.no_queue(name, MethodId::NONE).text))
    }

    fn check_write(&self, exchange: &str) -> Result<(), Refusal> {
        rights(self.authorize(Resource::Exchange(exchange), Permission::Write, MethodId::BASIC_PUBLISH))?;
        let topology = self.vhost().read();
        match topology.find_exchange(exchange) {
            None => Err(refused(Condition::NotFound, topology.no_exchange(exchange, MethodId::NONE).text)),
            Some(found) if found.internal => {
                let text = format!("forbidden to publish to internal {}", topology.exchange_text(exchange));
                Err(refused(Condition::UnauthorizedAccess, text))
            }
            Some(_) => Ok(()),
        }
    }

    // ---- the client receives ----------------------------------------------------------------------------------------

    fn attach_receiver(&mut self, number: u16, link: &LinkRequest) -> Result<(), Refusal> {
        let source = link.source();
        if source.address == Value::String(MANAGEMENT) {
            return self.attach_answers(number, link);
        }
        if source.kind == Kind::None {
            return Err(refused(Condition::InvalidField, "Attach refused: source_required"));
        }
        let unknown = source.unknown_outcomes();
        if !unknown.is_empty() {
            return Err(refused(Condition::NotImplemented, format!("Outcomes not supported: {unknown:?}")));
        }
        let credit = Purpose::Receive(Arc::default());
        if source.wants_answers() && link.is_settled() {
            let steps = vec![consume(link, &Name::new(direct_reply::PSEUDO_QUEUE)?)];
            return self.begin_attaching(number, link, steps, Purpose::ReceiveReplies);
        }
        if source.dynamic {
            if !source.wants_temporary_queue() {
                return Err(refused(Condition::NotImplemented, "Dynamic source not supported"));
            }
            semantics::check_source(&source, SourceNode::Subscription)?;
            let steps = vec![consume(link, &Name::default()), declare(&Name::default(), false, true)];
            return self.begin_attaching(number, link, steps, credit);
        }
        let Value::String(address) = source.address else { return Err(bad_address(source.address)) };
        if address.starts_with("/queues/") {
            let queue = address::source_queue(address).ok_or_else(|| bad_address(source.address))?;
            self.check_queue(&queue)?;
            self.check_read(&queue)?;
            self.check_owner(&queue)?;
            self.check_semantics(&source, &queue)?;
            if self.is_stream(&queue) && stream_filters::has_invalid_offset(&source) {
                let stream = self.vhost().read().queue_text(&queue);
                let text = format!("failed consuming from stream {stream}: invalid_max_age");
                return Err(refused(Condition::PreconditionFailed, text));
            }
            return self.begin_attaching(number, link, vec![consume(link, &Name::new(&queue)?)], credit);
        }
        self.check_version_1(address)?;
        let durable = source.durable > 0;
        let steps = match address::old_source(address).ok_or_else(|| bad_address(source.address))? {
            Source::Queue(queue) if queue.is_declared => {
                self.check_semantics(&source, &queue.name)?;
                let declare = self.declare_missing(&Name::new(&queue.name)?, durable);
                std::iter::once(consume(link, &Name::new(&queue.name)?)).chain(declare).collect()
            }
            Source::Queue(queue) => {
                self.check_queue(&queue.name)?;
                self.check_read(&queue.name)?;
                self.check_owner(&queue.name)?;
                self.check_semantics(&source, &queue.name)?;
                vec![consume(link, &Name::new(&queue.name)?)]
            }
            Source::Binding { exchange, key } => {
                semantics::check_source(&source, SourceNode::Subscription)?;
                let bind = queue_class::Bind {
                    exchange: short_string(&exchange)?,
                    routing_key: short_string(&key)?,
                    ..queue_class::Bind::default()
                };
                let bind = AMQPClass::Queue(queue_class::AMQPMethod::Bind(bind));
                vec![consume(link, &Name::default()), bind, declare(&Name::default(), durable, false)]
            }
        };
        self.begin_attaching(number, link, steps, credit)
    }

    /// Checks that a queue delivers messages in the way that the source asks for.
    fn check_semantics(&self, source: &Terminus<'_>, queue: &str) -> Result<(), Error> {
        semantics::check_source(source, if self.is_stream(queue) { SourceNode::Stream } else { SourceNode::Queue })
    }

    fn is_stream(&self, queue: &str) -> bool {
        self.vhost().read().find_queue(queue).is_some_and(|found| found.kind == QueueKind::Stream)
    }

    fn check_read(&self, queue: &str) -> Result<(), Refusal> {
        Ok(rights(self.authorize(Resource::Queue(queue), Permission::Read, MethodId::BASIC_CONSUME))?)
    }

    /// Only the connection that declared an exclusive queue receives from it.
    fn check_owner(&self, queue: &str) -> Result<(), Refusal> {
        let topology = self.vhost().read();
        let owner = topology.find_queue(queue).and_then(|found| found.exclusive_owner);
        if owner.is_none_or(|owner| owner == self.handle.id) {
            return Ok(());
        }
        let text = format!("cannot obtain exclusive access to locked {}", topology.queue_text(queue));
        Err(refused(Condition::ResourceLocked, text))
    }

    // ---- step by step -----------------------------------------------------------------------------------------------

    fn begin_attaching(
        &mut self,
        number: u16,
        link: &LinkRequest,
        steps: Vec<AMQPClass>,
        purpose: Purpose,
    ) -> Result<(), Refusal> {
        let attaching = Box::new(Attaching { link: link.clone(), steps, purpose, temporary: None });
        self.next_step(number, attaching);
        Ok(())
    }

    /// Does the next thing that the link needs, or attaches it.
    pub(super) fn next_step(&mut self, number: u16, attaching: Box<Attaching>) {
        let Some(step) = attaching.steps.last().cloned() else { return self.attached(number, *attaching) };
        self.conversation(number).asked = Some(Asked::Link(attaching));
        match self.cold_method(number, MethodId::NONE, step, &[]) {
            Ok(()) => {}
            Err(Fault::Ask(question)) => {
                if let Some(Asked::Link(attaching)) = self.conversation(number).asked.take() {
                    self.hold(number, question, What::Link(attaching));
                }
            }
            Err(fault) => self.fault(number, fault),
        }
    }

    /// A step is done, or was refused.
    pub(super) fn go_on_attaching(
        &mut self,
        number: u16,
        mut attaching: Box<Attaching>,
        answer: Result<AMQPClass, Exception>,
    ) -> Result<(), Fault10> {
        attaching.steps.pop();
        match answer {
            Ok(AMQPClass::Queue(queue_class::AMQPMethod::DeclareOk(ok))) => {
                let is_dynamic = match &attaching.purpose {
                    Purpose::Send(_) => attaching.link.target().dynamic,
                    Purpose::Receive(_) | Purpose::ReceiveReplies => attaching.link.source().dynamic,
                };
                attaching.temporary = is_dynamic.then(|| ok.queue.as_str().into());
                attaching.steps.iter_mut().for_each(|step| name_queue(step, &ok.queue));
            }
            Ok(_) => {}
            // A missing permission ends the session, whichever step needed it.
            Err(exception) if is_missing_permission(&exception) => {
                return Err(Said::Session(error_of(&exception)).into());
            }
            Err(exception) => {
                self.refuse_link(number, &attaching.link, &error_of(&exception));
                return Ok(());
            }
        }
        self.next_step(number, attaching);
        Ok(())
    }

    fn attached(&mut self, number: u16, attaching: Attaching) {
        let Attaching { link, purpose, mut temporary, .. } = attaching;
        if let Purpose::ReceiveReplies = purpose {
            temporary = self.reply_address(number);
        }
        let max_message_size = self.node.settings().max_message_bytes;
        let mut end = BytesMut::new();
        let address = temporary.as_deref().map(address::of_queue);
        let purpose = match purpose {
            Purpose::Send(mut sender) => {
                if let Some(address) = &address {
                    terminus::encode_temporary(&mut end, terminus::TARGET, address, None);
                }
                if let (Key::Queue, Some(queue)) = (&sender.key, &temporary) {
                    sender.key = Key::Fixed(queue.to_string());
                }
                sender.temporary = temporary;
                let target = if end.is_empty() { End::AsAsked } else { End::Encoded(&end) };
                let is_stream = match (sender.exchange.as_deref(), &sender.key) {
                    (Some(""), Key::Fixed(queue)) => self.is_stream(queue),
                    _ => false,
                };
                let offered = if is_stream { &stream_filters::CAPABILITIES[..] } else { &[] };
                let (talk, out) = self.talk(number);
                talk.attach_sender(&link, target, offered, max_message_size, out);
                Link::Sender(sender)
            }
            Purpose::Receive(credit) => {
                let source = link.source();
                let tag = link.handle.to_string();
                let Some(&local) = self.open(number).consumers.get(&*tag) else { return };
                let stream = self.consumers.get(&local).and_then(|consumer| consumer.stream.as_ref());
                match (&address, stream) {
                    (Some(address), _) => {
                        terminus::encode_temporary(&mut end, terminus::SOURCE, address, Some(source.outcomes));
                    }
                    (None, Some(stream)) => {
                        let counts =
                            |filter: &Filter<'_>| stream_filters::counts(filter) || stream.filters().counts(filter.key);
                        source.encode_stream(&counts, &mut end);
                    }
                    (None, None) => source.encode_source(&mut end),
                }
                let offered = if stream.is_some() { &stream_filters::CAPABILITIES[..] } else { &[] };
                let (talk, out) = self.talk(number);
                talk.attach_receiver(&link, End::Encoded(&end), offered, out);
                let queue = self.consumers.get(&local).map(|consumer| consumer.queue);
                let record = queue.and_then(|queue| self.vhost().read().find_queue_by_id(queue).cloned());
                let is_told = record.is_some_and(|record| record.kind == QueueKind::Quorum);
                let activity = if is_told { Activity::Unknown } else { Activity::Untold };
                Link::Receiver { local, credit, temporary, activity }
            }
            Purpose::ReceiveReplies => {
                let Some(address) = &address else { return };
                terminus::encode_temporary(&mut end, terminus::SOURCE, address, None);
                let (talk, out) = self.talk(number);
                talk.attach_receiver(&link, End::Encoded(&end), &[], out);
                Link::Replies
            }
        };
        let asked = if link.is_receiver { link.source() } else { link.target() };
        let address = address.or_else(|| asked.address.text().map(str::to_owned)).unwrap_or_default();
        let conversation = self.conversation(number);
        conversation.named.insert(link.handle, (link.name.clone(), address.into()));
        conversation.links.insert(link.handle, purpose);
    }

    /// The credit of the link whose consumer is being started. `None`: the client speaks AMQP 0-9-1.
    pub(crate) fn credit_of_new_link(&self, number: u16) -> Option<Arc<LinkCredit>> {
        match &self.amqp10.as_ref()?.conversations.get(&number)?.asked {
            Some(Asked::Link(attaching)) => match &attaching.purpose {
                Purpose::Receive(credit) => Some(Arc::clone(credit)),
                Purpose::Send(_) | Purpose::ReceiveReplies => None,
            },
            _ => None,
        }
    }

    /// Which messages of a stream the link wants whose consumer is being started.
    ///
    /// # Errors
    /// A filter makes no sense.
    pub(crate) fn filters_of_new_link(&self, number: u16) -> Result<Filters, Error> {
        let conversation = self.amqp10.as_ref().and_then(|amqp10| amqp10.conversations.get(&number));
        match conversation.and_then(|conversation| conversation.asked.as_ref()) {
            Some(Asked::Link(attaching)) => Filters::decode(attaching.link.source().filter),
            _ => Ok(Filters::default()),
        }
    }

    /// A name for a queue whose client gave none. That of a link says whose it is.
    pub(crate) fn made_up_name(&self, number: u16) -> String {
        let amqp10 = self.amqp10.as_ref();
        let asked = amqp10.and_then(|amqp10| amqp10.conversations.get(&number)?.asked.as_ref());
        let (Some(amqp10), Some(Asked::Link(attaching))) = (amqp10, asked) else {
            return names::server_named("amq.gen-");
        };
        let (container, link) = (&amqp10.container, &attaching.link);
        let is_dynamic = link.source().dynamic || link.target().dynamic;
        if is_dynamic && container.len() + link.name.len() < LONGEST_OWN_PARTS {
            return names::server_named(&format!("amq.dyn-{container}-{}-", link.name));
        }
        names::server_named(if is_dynamic { "amq.dyn.gen-" } else { "amq.gen-" })
    }
}

fn bad_address(address: Value<'_>) -> Refusal {
    refused(Condition::InvalidField, format!("Attach refused: {{bad_address,{}}}", amqp10::message::term(address)))
}
