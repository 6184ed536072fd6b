//! Attaching links: what their addresses mean, and the queues, bindings and consumers that they need.

use std::sync::Arc;

use amqp::{AMQPValue, FieldTable, LimitError, MethodId, Name};
use amqp10::address::{self, Source, Target};
use amqp10::filter::Filters;
use amqp10::performative::Attach;
use amqp10::semantics::{self, SourceNode};
use amqp10::session::{End, LinkRequest};
use amqp10::terminus::{self, Filter, Kind, Terminus};
use amqp10::value::Value;
use amqp10::{Condition, Error};
use bytes::BytesMut;
use session::{BindingSpec, ErrorKind, QueueSpec, REPLY_TO_QUEUE, Refusal, Reply, SubscribeSpec};
use topology::auth::{Permission, Resource};
use topology::{DestinationKind, QueueKind};

use super::state::{Activity, Adapter, Attaching, Awaited, Failure, Link, Role, Sender, Step, error_of};
use super::stream_filters;

/// The address of the management node.
const MANAGEMENT: &str = "/management";
/// The most bytes of container ID and link name in the name of a dynamic queue. Longer ones are left out, so that the name fits.
const MAX_NAME_PARTS_BYTES: usize = 150;
/// The step that creates the queue of a dynamic link.
const DECLARE_TEMPORARY: Step = Step::Declare { durable: false, exclusive: true };

/// Why a link is not attached.
#[derive(Debug)]
pub(super) enum AttachError {
    /// The link is refused, and the session continues.
    Link(Error),
    Other(Failure),
}

pub(super) fn refused(condition: Condition, text: impl Into<String>) -> AttachError {
    AttachError::Link(Error::new(condition, text))
}

impl From<Error> for AttachError {
    fn from(error: Error) -> Self {
        Self::Link(error)
    }
}

impl From<LimitError> for AttachError {
    fn from(error: LimitError) -> Self {
        refused(Condition::InvalidField, format!("Attach refused: {error}"))
    }
}

/// As on RabbitMQ, a missing permission ends the session.
impl From<session::Error> for AttachError {
    fn from(error: session::Error) -> Self {
        match error {
            session::Error::Refused(refusal) if refusal.kind() != ErrorKind::PermissionDenied => {
                Self::Link(error_of(&refusal))
            }
            error => Self::Other(error.into()),
        }
    }
}

/// The consumer arguments that a link's properties and filters stand for.
fn consumer_arguments(link: &LinkRequest) -> FieldTable {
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
    arguments
}

/// The terminus whose address the client asked for.
fn terminus_of(link: &LinkRequest) -> Terminus<'_> {
    if link.is_receiver { link.source() } else { link.target() }
}

impl Adapter<'_> {
    pub(super) fn attach(&mut self, number: u16, attach: &Attach<'_>) -> Result<(), Failure> {
        self.endpoint(number).machine.check_handle(attach.handle)?;
        self.session.check_lease()?;
        let link = LinkRequest::new(attach);
        let attached = match link.check(attach.resumes) {
            Err(error) => Err(error.into()),
            Ok(()) if attach.is_receiver => self.attach_receiver(number, &link),
            Ok(()) => self.attach_sender(number, &link),
        };
        attached.or_else(|error| self.refuse_link(number, &link, error))
    }

    fn refuse_link(&mut self, number: u16, link: &LinkRequest, error: AttachError) -> Result<(), Failure> {
        let error = match error {
            AttachError::Link(error) => error,
            AttachError::Other(failure) => return Err(failure),
        };
        tracing::warn!(connection = %self.session.log_name(), channel = number, link = %link.name, %error, "refused to attach an AMQP 1.0 link");
        let (machine, out) = self.machine(number);
        machine.refuse(link, &error, out);
        Ok(())
    }

    // ---- the client sends -------------------------------------------------------------------------------------------

    fn attach_sender(&mut self, number: u16, link: &LinkRequest) -> Result<(), AttachError> {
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
            let sender = Sender::new(Some(String::new()), None);
            return self.begin_steps(number, link, "", vec![DECLARE_TEMPORARY], Role::Sender(sender));
        }
        let (found, durable) = (self.find_target(&target)?, target.durable > 0);
        let Some(Target { exchange, routing_key, queue }) = found else {
            let sender = Sender::new(None, None);
            return self.begin_steps(number, link, "", Vec::new(), Role::Sender(sender));
        };
        let (mut steps, mut declared) = (Vec::new(), String::new());
        if let Some(queue) = queue {
            if queue.is_declared {
                semantics::check_queue_target(&target)?;
                steps.extend(self.declare_missing(&queue.name, durable));
                declared = queue.name;
            } else {
                self.check_queue(&queue.name)?;
            }
        }
        self.check_write(&exchange)?;
        let sender = Sender::new(Some(exchange), routing_key);
        self.begin_steps(number, link, &declared, steps, Role::Sender(sender))
    }

    /// Resolves a target address. Returns `None` for the anonymous terminus.
    fn find_target(&self, target: &Terminus<'_>) -> Result<Option<Target>, AttachError> {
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

    /// A version 1 address declares its queue if it does not exist. An existing queue is used regardless of its properties.
    fn declare_missing(&self, name: &str, durable: bool) -> Option<Step> {
        let is_missing = self.session.vhost().read().find_queue(name).is_none();
        is_missing.then_some(Step::Declare { durable, exclusive: false })
    }

    fn check_version_1(&self, address: &str) -> Result<(), AttachError> {
        if self.session.node().settings().permits_amqp_address_v1 {
            return Ok(());
        }
        let text = format!("Attach refused: {{amqp_address_v1_not_permitted,{address:?}}}");
        Err(refused(Condition::InvalidField, text))
    }

    fn check_queue(&self, name: &str) -> Result<(), AttachError> {
        let topology = self.session.vhost().read();
        // A direct reply address has no queue record.
        if topology.find_queue(name).is_some() || name.starts_with("amq.rabbitmq.reply-to.") {
            return Ok(());
        }
        Err(refused(Condition::NotFound, topology.no_queue(name, MethodId::NONE).text))
    }

    fn check_write(&self, exchange: &str) -> Result<(), AttachError> {
        self.session.authorize(Resource::Exchange(exchange), Permission::Write)?;
        let topology = self.session.vhost().read();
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

    fn attach_receiver(&mut self, number: u16, link: &LinkRequest) -> Result<(), AttachError> {
        let source = link.source();
        if source.address == Value::String(MANAGEMENT) {
            return self.attach_responses(number, link);
        }
        if source.kind == Kind::None {
            return Err(refused(Condition::InvalidField, "Attach refused: source_required"));
        }
        let unknown = source.unknown_outcomes();
        if !unknown.is_empty() {
            return Err(refused(Condition::NotImplemented, format!("Outcomes not supported: {unknown:?}")));
        }
        let role = Role::Receiver(Arc::default(), None);
        if source.wants_answers() && link.is_settled() {
            return self.begin_steps(number, link, REPLY_TO_QUEUE, vec![Step::Subscribe], Role::Replies);
        }
        if source.dynamic {
            if !source.wants_temporary_queue() {
                return Err(refused(Condition::NotImplemented, "Dynamic source not supported"));
            }
            semantics::check_source(&source, SourceNode::Subscription)?;
            return self.begin_steps(number, link, "", vec![Step::Subscribe, DECLARE_TEMPORARY], role);
        }
        let Value::String(address) = source.address else { return Err(bad_address(source.address)) };
        if address.starts_with("/queues/") {
            let queue = address::source_queue(address).ok_or_else(|| bad_address(source.address))?;
            self.check_source_queue(&source, &queue)?;
            if self.is_stream(&queue) && stream_filters::has_invalid_offset(&source) {
                let stream = self.session.vhost().read().queue_text(&queue);
                let text = format!("failed consuming from stream {stream}: invalid_max_age");
                return Err(refused(Condition::PreconditionFailed, text));
            }
            return self.begin_steps(number, link, &queue, vec![Step::Subscribe], role);
        }
        self.check_version_1(address)?;
        let (durable, mut steps) = (source.durable > 0, vec![Step::Subscribe]);
        let queue = match address::old_source(address).ok_or_else(|| bad_address(source.address))? {
            Source::Queue(queue) if queue.is_declared => {
                self.check_semantics(&source, &queue.name)?;
                steps.extend(self.declare_missing(&queue.name, durable));
                queue.name
            }
            Source::Queue(queue) => {
                self.check_source_queue(&source, &queue.name)?;
                queue.name
            }
            Source::Binding { exchange, key } => {
                semantics::check_source(&source, SourceNode::Subscription)?;
                steps.push(Step::Bind { exchange: Name::new(&exchange)?, key: Name::new(&key)? });
                steps.push(Step::Declare { durable, exclusive: false });
                String::new()
            }
        };
        self.begin_steps(number, link, &queue, steps, role)
    }

    /// Checks an existing source queue, in RabbitMQ's order.
    fn check_source_queue(&self, source: &Terminus<'_>, queue: &str) -> Result<(), AttachError> {
        self.check_queue(queue)?;
        self.session.authorize(Resource::Queue(queue), Permission::Read)?;
        let topology = self.session.vhost().read();
        let owner = topology.find_queue(queue).and_then(|found| found.exclusive_owner);
        if owner.is_some_and(|owner| owner != self.session.handle().id) {
            let text = format!("cannot obtain exclusive access to locked {}", topology.queue_text(queue));
            return Err(refused(Condition::ResourceLocked, text));
        }
        drop(topology);
        Ok(self.check_semantics(source, queue)?)
    }

    /// Checks that a queue delivers messages in the way that the source asks for.
    fn check_semantics(&self, source: &Terminus<'_>, queue: &str) -> Result<(), Error> {
        semantics::check_source(source, if self.is_stream(queue) { SourceNode::Stream } else { SourceNode::Queue })
    }

    fn is_stream(&self, queue: &str) -> bool {
        self.session.vhost().read().find_queue(queue).is_some_and(|found| found.kind == QueueKind::Stream)
    }

    // ---- steps ------------------------------------------------------------------------------------------------------

    fn begin_steps(
        &mut self,
        number: u16,
        link: &LinkRequest,
        queue: &str,
        steps: Vec<Step>,
        role: Role,
    ) -> Result<(), AttachError> {
        let attaching = Attaching { link: link.clone(), queue: Name::new(queue)?, steps, role };
        self.next_step(number, Box::new(attaching)).map_err(AttachError::Other)
    }

    /// Requests the next step, or attaches the link after the last one.
    pub(super) fn next_step(&mut self, number: u16, attaching: Box<Attaching>) -> Result<(), Failure> {
        let Some(step) = attaching.steps.last() else {
            self.attached(number, *attaching);
            return Ok(());
        };
        self.endpoint(number).awaited = Some(match self.request_step(number, &attaching, step) {
            Ok(()) => Awaited::Attach(attaching),
            Err(AttachError::Other(Failure::Retry(retry))) => {
                self.session.wait(retry);
                Awaited::AttachRetry(attaching)
            }
            Err(error) => return self.refuse_link(number, &attaching.link, error),
        });
        Ok(())
    }

    fn request_step(&mut self, number: u16, attaching: &Attaching, step: &Step) -> Result<(), AttachError> {
        let (link, queue) = (&attaching.link, attaching.queue.clone());
        match *step {
            Step::Declare { durable, exclusive } => {
                let name_prefix = self.name_prefix(link);
                let spec = QueueSpec { name: queue, name_prefix, durable, exclusive, ..QueueSpec::default() };
                self.session.declare_queue(number, spec)?;
            }
            Step::Bind { ref exchange, ref key } => {
                let (source, key, arguments) = (exchange.clone(), key.clone(), FieldTable::default());
                let spec = BindingSpec { source, kind: DestinationKind::Queue, destination: queue, key, arguments };
                self.session.bind(number, spec)?;
            }
            Step::Subscribe => {
                let spec = SubscribeSpec {
                    filters: self.filters(link, &queue)?,
                    queue,
                    tag: Name::new(&link.handle.to_string())?,
                    no_ack: link.is_settled(),
                    exclusive: false,
                    arguments: consumer_arguments(link),
                    credit: if let Role::Receiver(credit, _) = &attaching.role {
                        Some(Arc::clone(credit))
                    } else {
                        None
                    },
                };
                self.session.subscribe(number, spec)?;
            }
        }
        Ok(())
    }

    /// The name of a dynamic link's queue shows who owns it.
    fn name_prefix(&self, link: &LinkRequest) -> Option<String> {
        let (container, name) = (&self.state.container, &link.name);
        let fits = container.len() + name.len() < MAX_NAME_PARTS_BYTES;
        let is_dynamic = link.source().dynamic || link.target().dynamic;
        is_dynamic.then(|| if fits { format!("amq.dyn-{container}-{name}-") } else { "amq.dyn.gen-".to_owned() })
    }

    /// The filter expressions of a link from a stream.
    fn filters(&self, link: &LinkRequest, queue: &str) -> Result<Filters, AttachError> {
        if !self.is_stream(queue) {
            return Ok(Filters::default());
        }
        self.session.authorize(Resource::Queue(queue), Permission::Read)?;
        Filters::decode(link.source().filter).map_err(|error| {
            let stream = self.session.vhost().read().queue_text(queue);
            refused(Condition::PreconditionFailed, format!("invalid filter for {stream}: {}", error.description))
        })
    }

    pub(super) fn step_done(
        &mut self,
        number: u16,
        mut attaching: Box<Attaching>,
        reply: Result<Reply, Refusal>,
    ) -> Result<(), Failure> {
        attaching.steps.pop();
        match (reply, &mut attaching.role) {
            (Ok(Reply::QueueDeclared { name, .. }), _) => attaching.queue = Name::truncated(&name),
            (Ok(Reply::Subscribed { consumer, .. }), Role::Receiver(_, slot)) => *slot = consumer,
            (Ok(_), _) => {}
            (Err(refusal), _) => {
                return self.refuse_link(number, &attaching.link, session::Error::from(refusal).into());
            }
        }
        self.next_step(number, attaching)
    }

    fn attached(&mut self, number: u16, Attaching { link, queue, role, .. }: Attaching) {
        let asked = terminus_of(&link);
        let temporary: Option<Box<str>> = match role {
            Role::Replies => self.session.reply_address(number).map(Box::from),
            _ => asked.dynamic.then(|| (*queue).into()),
        };
        let address = temporary.as_deref().map(address::of_queue);
        let mut end = BytesMut::new();
        let attached = match role {
            Role::Sender(mut sender) => {
                if let Some(address) = &address {
                    terminus::encode_temporary(&mut end, terminus::TARGET, address, None);
                    sender.key = Some(queue.to_string());
                }
                sender.temporary = temporary;
                let target = if end.is_empty() { End::AsAsked } else { End::Encoded(&end) };
                let is_stream =
                    sender.exchange.as_deref() == Some("") && sender.key.as_ref().is_some_and(|it| self.is_stream(it));
                let offered = if is_stream { &stream_filters::CAPABILITIES[..] } else { &[] };
                let max_message_size = self.session.node().settings().max_message_bytes;
                let (machine, out) = self.machine(number);
                machine.attach_sender(&link, target, offered, max_message_size, out);
                Link::Sender(sender)
            }
            Role::Receiver(credit, consumer) => {
                let Some(consumer) = consumer else { return };
                let filters = self.session.stream_filters(consumer);
                match (&address, filters) {
                    (Some(address), _) => {
                        terminus::encode_temporary(&mut end, terminus::SOURCE, address, Some(asked.outcomes))
                    }
                    (None, Some(filters)) => {
                        let applies =
                            |filter: &Filter<'_>| stream_filters::counts(filter) || filters.counts(filter.key);
                        asked.encode_stream(&applies, &mut end);
                    }
                    (None, None) => asked.encode_source(&mut end),
                }
                let offered = if filters.is_some() { &stream_filters::CAPABILITIES[..] } else { &[] };
                let (machine, out) = self.machine(number);
                machine.attach_receiver(&link, End::Encoded(&end), offered, out);
                let is_quorum =
                    self.session.consumer_queue(consumer).is_some_and(|queue| queue.kind == QueueKind::Quorum);
                let activity = if is_quorum { Activity::Unknown } else { Activity::Unreported };
                Link::Receiver { consumer, credit, temporary, activity }
            }
            Role::Replies => {
                let Some(address) = &address else { return };
                terminus::encode_temporary(&mut end, terminus::SOURCE, address, None);
                let (machine, out) = self.machine(number);
                machine.attach_receiver(&link, End::Encoded(&end), &[], out);
                Link::Replies
            }
        };
        let address = address.or_else(|| asked.address.text().map(str::to_owned)).unwrap_or_default();
        let endpoint = self.endpoint(number);
        endpoint.names.insert(link.handle, (link.name.clone(), address.into()));
        endpoint.links.insert(link.handle, attached);
    }
}

fn bad_address(address: Value<'_>) -> AttachError {
    refused(Condition::InvalidField, format!("Attach refused: {{bad_address,{}}}", amqp10::message::term(address)))
}
