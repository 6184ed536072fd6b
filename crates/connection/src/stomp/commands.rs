//! Validates the frames of a client, and carries them out or translates them into steps.

use amqp::{AMQPValue, FieldTable, Name};
use inboxes::{ProtocolKind, names};
use queue::Outcome;
use session::{BindingSpec, OpenSpec, PublishOptions, QueueSpec, new_record};
use stomp::options::{AckMode, QueueOptions, consumer_arguments, is_durable};
use stomp::{Destination, Frame, Heartbeats, Rejection, TEMP_QUEUE_PREFIX, Version, convert, subscription_queue_name};
use topology::DestinationKind;

use super::settings::StompLogin;
use super::state::{CHANNEL, Context, Fault, ID_SEPARATOR};
use super::step::{NewSubscription, Step};
use super::subscriptions::{self, Subscription};
use crate::protocol::Phase;

/// What an AMQP 0-9-1 header frame has in addition to the properties, in bytes.
const HEADER_FRAME_OVERHEAD: usize = 20;

/// What becomes of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Handled {
    Consumed,
    /// The frame stays in the input until the queued steps are done or an alarm has cleared.
    Postponed,
}

pub(super) fn handle(cx: &mut Context<'_>, frame: &mut Frame<'_>) -> Result<Handled, Fault> {
    let is_connect = matches!(&*frame.command, "CONNECT" | "STOMP");
    match cx.wire.phase {
        Phase::Handshake if is_connect => return connect(cx, frame, true).map(|()| Handled::Consumed),
        Phase::Handshake if cx.state.settings.implicit_connect && !cx.state.is_websocket => {
            return connect(cx, &mut Frame::default(), false).map(|()| Handled::Postponed);
        }
        Phase::Handshake => return Err(Rejection::new("Illegal command", "You must log in using CONNECT first").into()),
        _ if is_connect => return Err(Fault::Fatal(Rejection::new("Illegal command", "You are already logged in"))),
        _ if cx.state.version == Version::V1_0 => frame.trim_values(),
        _ => {}
    }
    match &*frame.command {
        "SEND" => {
            let result = send(cx, frame);
            if let Err(Fault::Invalid(_)) = result
                && let Some(id) = frame.get("transaction")
            {
                cx.state.transactions.mark_incomplete(id);
            }
            return result;
        }
        "SUBSCRIBE" => subscribe(cx, frame)?,
        "UNSUBSCRIBE" => unsubscribe(cx, frame)?,
        "ACK" | "NACK" => settle(cx, frame)?,
        "BEGIN" | "COMMIT" | "ABORT" => transaction(cx, frame)?,
        "DISCONNECT" => {
            // A close drops the deliveries in transit, and the queues have already removed those without an acknowledgement.
            let cancellations = cx.state.subscriptions.auto_ack_tags().map(Step::Unsubscribe);
            cx.state.steps.extend([Step::AwaitConfirms].into_iter().chain(cancellations).chain([Step::Close]));
        }
        command => {
            return Err(Rejection::new("Bad command", format!("Could not interpret command \"{command}\"\n")).into());
        }
    }
    cx.state.current_receipt = frame.get("receipt").map(Into::into);
    cx.state.steps.extend(cx.state.current_receipt.clone().map(Step::Receipt));
    if frame.command == "DISCONNECT" {
        cx.state.steps.push_back(Step::Disconnect);
    }
    Ok(Handled::Consumed)
}

fn connect(cx: &mut Context<'_>, frame: &mut Frame<'_>, answers: bool) -> Result<(), Fault> {
    cx.state.version = Version::negotiate(frame)?;
    if cx.state.version == Version::V1_0 {
        frame.trim_values();
    }
    cx.state.heartbeats = Heartbeats::negotiate(frame)?;
    cx.state.session_id = names::server_named("session-");
    cx.session.set_protocol(ProtocolKind::Stomp { minor: cx.state.version as u8, websocket: cx.state.is_websocket });
    let mut client_properties = FieldTable::default();
    for (name, value) in [("product", "STOMP client"), ("session_id", &cx.state.session_id)] {
        client_properties.insert(name.into(), AMQPValue::LongString(value.into()));
    }
    let open = OpenSpec {
        vhost: frame.get("host").unwrap_or(&cx.state.settings.default_vhost).to_owned(),
        channel_max: 1,
        heartbeat_secs: cx.state.heartbeats.receive_secs.into(),
        client_properties,
        ..OpenSpec::default()
    };
    let authenticate = Step::Authenticate(login(cx, frame));
    cx.state.steps.extend([authenticate, Step::Open(Box::new(open)), Step::OpenChannel, Step::Connected { answers }]);
    Ok(())
}

/// The client's user and password, or `None` if its certificate identifies it.
fn login(cx: &Context<'_>, frame: &Frame<'_>) -> Option<StompLogin> {
    let (settings, user) = (&cx.state.settings, frame.get("login"));
    if settings.http_login && cx.state.is_websocket {
        return Some(settings.default_login.clone());
    }
    let has_certificate = cx.session.tls().is_some_and(|tls| tls.certificate.is_some());
    if user.is_none() && settings.certificate_login && has_certificate {
        return None;
    }
    let passcode = frame.headers.iter().find(|header| header.name == "passcode").map(|header| header.bytes());
    let user = user.unwrap_or(&settings.default_login.user);
    // The default password is never tried for another user.
    let default = if user == settings.default_login.user { &settings.default_login.password[..] } else { &[] };
    Some(StompLogin { user: user.to_owned(), password: passcode.unwrap_or(default).to_vec() })
}

fn send(cx: &mut Context<'_>, frame: &Frame<'_>) -> Result<Handled, Fault> {
    let destination = Destination::of(frame)?;
    if !cx.state.is_send_begun && cx.session.block_on_alarm() {
        return Ok(Handled::Postponed);
    }
    let temp_queue = frame.get("reply-to").filter(|to| to.starts_with(TEMP_QUEUE_PREFIX));
    let reply_tag = temp_queue.map(|id| subscriptions::tag_of_id("reply-to", id)).transpose()?;
    let reply_queue = reply_tag.as_ref().and_then(|tag| cx.state.subscriptions.get(tag)).map(|reply| &*reply.queue);
    let properties = convert::to_properties(frame, reply_queue)?;
    let frame_max = cx.session.node().settings().frame_max as usize;
    if properties.len() + HEADER_FRAME_OVERHEAD > frame_max {
        // AMQP 0-9-1 consumers receive the properties in one frame.
        return Err(
            Rejection::new("Invalid header", format!("The headers exceed frame_max ({frame_max} bytes).\n")).into()
        );
    }
    if !cx.state.is_frame_prepared {
        let missing_reply_tag = reply_tag.filter(|_| reply_queue.is_none());
        let declaration = shared_queue_declaration(cx, frame, &destination)?;
        cx.state.steps.extend(declaration);
        cx.state.steps.extend(missing_reply_tag.into_iter().flat_map(reply_queue_steps));
        if !cx.state.steps.is_empty() {
            (cx.state.is_frame_prepared, cx.state.current_receipt) = (true, frame.get("receipt").map(Into::into));
            return Ok(Handled::Postponed);
        }
    }
    let (exchange, routing_key) = destination.route(&cx.state.settings.topic_exchange);
    let mut record = new_record(exchange, routing_key, &properties, frame.body).map_err(session::Error::from)?;
    let receipt = frame.get("receipt").map(Into::into);
    match frame.get("transaction") {
        Some(id) => add_to_transaction(cx, id, Step::Publish { record, receipt })?,
        None => {
            let published = cx.session.publish(CHANNEL, &mut record, PublishOptions::default())?;
            cx.state.receipts.add_publish(published.number, receipt);
        }
    }
    Ok(Handled::Consumed)
}

/// Declares a `/queue/` destination on its first use, and again after it was deleted. Other frames need not repeat its options.
fn shared_queue_declaration(
    cx: &Context<'_>,
    frame: &Frame<'_>,
    destination: &Destination,
) -> Result<Option<Step>, Rejection> {
    let Destination::Queue(name) = destination else { return Ok(None) };
    if cx.state.declared.contains(name) && cx.session.vhost().read().find_queue(name).is_some() {
        return Ok(None);
    }
    Ok(Some(Step::Declare { spec: queue_spec(name.clone(), QueueOptions::of(frame, destination)?), is_shared: true }))
}

fn queue_spec(name: Name, QueueOptions { durable, exclusive, auto_delete, arguments }: QueueOptions) -> Box<QueueSpec> {
    Box::new(QueueSpec { name, durable, exclusive, auto_delete, arguments: arguments.into(), ..QueueSpec::default() })
}

fn reply_queue_steps(tag: Name) -> [Step; 2] {
    let spec = Box::new(QueueSpec { exclusive: true, auto_delete: true, ..QueueSpec::default() });
    let subscription = Subscription { mode: AckMode::Auto, queue: Name::default(), is_topic: false, consumer: None };
    let subscribe = NewSubscription { tag, subscription, prefetch: None, arguments: FieldTable::default() };
    [Step::Declare { spec, is_shared: false }, Step::Subscribe(Box::new(subscribe))]
}

/// The ID of a durable subscription, or `None` if the frame refers to a transient one.
fn durable_id<'a>(frame: &'a Frame<'_>) -> Result<Option<&'a str>, Rejection> {
    let missing = || Rejection::new("Missing Header", "Header 'id' is required for durable subscriptions");
    is_durable(frame).then(|| frame.get("id").ok_or_else(missing)).transpose()
}

fn subscribe(cx: &mut Context<'_>, frame: &Frame<'_>) -> Result<(), Fault> {
    let (durable_id, destination) = (durable_id(frame)?, Destination::of(frame)?);
    let (tag, mode) = (subscriptions::tag_of(frame)?, AckMode::of(frame)?);
    let (prefetch, arguments) = (frame.integer("prefetch-count")?, consumer_arguments(frame)?.into());
    if cx.state.subscriptions.get(&tag).is_some() {
        let detail = format!("A subscription identified by '{tag}' already exists.");
        return Err(Fault::Fatal(Rejection::new("Duplicated subscription identifier", detail)));
    }
    let queue = match &destination {
        Destination::Queue(queue) | Destination::ExistingQueue(queue) => {
            let declaration = shared_queue_declaration(cx, frame, &destination)?;
            cx.state.steps.extend(declaration);
            queue.clone()
        }
        Destination::Topic(key) => bind_new_queue(cx, frame, &destination, key, durable_id)?,
        Destination::Exchange(_, key) => bind_new_queue(cx, frame, &destination, key, durable_id)?,
    };
    let subscription =
        Subscription { mode, queue, is_topic: matches!(destination, Destination::Topic(_)), consumer: None };
    cx.state.steps.push_back(Step::Subscribe(Box::new(NewSubscription { tag, subscription, prefetch, arguments })));
    Ok(())
}

/// Queues the steps that declare and bind the queue of a topic or exchange subscription, and returns its name.
fn bind_new_queue(
    cx: &mut Context<'_>,
    frame: &Frame<'_>,
    destination: &Destination,
    key: &Name,
    durable_id: Option<&str>,
) -> Result<Name, Rejection> {
    let queue = match (frame.get("x-queue-name").filter(|name| !name.is_empty()), durable_id) {
        (Some(name), _) => {
            Name::new(name).map_err(|_| Rejection::invalid_header("x-queue-name", "at most 255 bytes long"))?
        }
        (None, Some(id)) => subscription_queue_name(key, id),
        (None, None) => Name::truncated(&names::server_named("stomp-subscription-")),
    };
    let spec = queue_spec(queue.clone(), QueueOptions::of(frame, destination)?);
    let binding = Box::new(BindingSpec {
        source: Name::truncated(destination.route(&cx.state.settings.topic_exchange).0),
        kind: DestinationKind::Queue,
        destination: queue.clone(),
        key: key.clone(),
        arguments: FieldTable::default(),
    });
    // An exclusive queue is deleted with the connection.
    cx.state.steps.extend((!spec.exclusive).then(|| Step::CheckBinding(binding.clone())));
    cx.state.steps.extend([Step::Declare { spec, is_shared: false }, Step::Bind(binding)]);
    Ok(queue)
}

fn unsubscribe(cx: &mut Context<'_>, frame: &Frame<'_>) -> Result<(), Rejection> {
    let (is_durable, tag) = (durable_id(frame)?.is_some(), subscriptions::tag_of(frame)?);
    let Some(subscription) = cx.state.subscriptions.get(&tag) else {
        let name = subscriptions::name_of(&tag);
        let detail = format!("UNSUBSCRIBE must refer to an existing subscription.\nSubscription '{name}' not found.\n");
        return Err(Rejection::new("No subscription found", detail));
    };
    let deletion = (is_durable && subscription.is_topic).then(|| Step::DeleteQueue(subscription.queue.clone()));
    cx.state.steps.extend([Step::Unsubscribe(tag)].into_iter().chain(deletion));
    Ok(())
}

fn settle(cx: &mut Context<'_>, frame: &Frame<'_>) -> Result<(), Fault> {
    let (command, header) = (&frame.command, if cx.state.version == Version::V1_2 { "id" } else { "message-id" });
    let Some(id) = frame.get(header) else {
        return Err(
            Rejection::new("Missing header", format!("\"{command}\" must include the \"{header}\" header\n")).into()
        );
    };
    let Some((tag, session_id, delivery)) = parse_message_id(id) else {
        let detail = format!("\"{command}\" must include a valid \"{header}\" header\n");
        return Err(Rejection::new("Invalid header", detail).into());
    };
    let Some(&Subscription { consumer, .. }) = cx.state.subscriptions.get(tag) else {
        return Err(
            Rejection::new("Subscription not found", format!("Message with id \"{id}\" has no subscription")).into()
        );
    };
    if session_id != cx.state.session_id {
        // The tag would settle an unrelated message.
        let detail = format!("PRECONDITION_FAILED - unknown delivery tag {delivery}");
        return Err(Fault::Fatal(Rejection::new("precondition_failed", detail)));
    }
    let outcome = match frame.flag("requeue").unwrap_or(cx.state.settings.nack_requeues) {
        _ if command == "ACK" => Outcome::Ack,
        true => Outcome::Requeue,
        false => Outcome::Discard,
    };
    let step = Step::Settle { consumer, delivery, outcome };
    match frame.get("transaction") {
        Some(id) => add_to_transaction(cx, id, step)?,
        None => cx.state.steps.push_back(step),
    }
    Ok(())
}

/// Returns the consumer tag, the session ID and the delivery tag.
fn parse_message_id(id: &str) -> Option<(&str, &str, u64)> {
    let (rest, delivery) = id.rsplit_once(ID_SEPARATOR)?;
    let (tag, session_id) = rest.rsplit_once(ID_SEPARATOR)?;
    Some((tag, session_id, delivery.parse().ok()?))
}

fn add_to_transaction(cx: &mut Context<'_>, id: &str, step: Step) -> Result<(), Fault> {
    cx.state.transactions.admit(cx.session.node(), id, &step).map_err(Fault::Fatal)?;
    cx.state.transactions.add(id, step)?;
    cx.state.transactions.check_limits().map_err(Fault::Fatal)
}

fn transaction(cx: &mut Context<'_>, frame: &Frame<'_>) -> Result<(), Fault> {
    let Some(id) = frame.get("transaction") else {
        let detail = format!("\"{}\" must include a 'transaction' header\n", frame.command);
        return Err(Rejection::new("Missing transaction", detail).into());
    };
    if frame.command == "BEGIN" {
        cx.state.transactions.begin(id);
        return cx.state.transactions.check_limits().map_err(Fault::Fatal);
    }
    let transaction = cx.state.transactions.take(id)?;
    if frame.command == "COMMIT" {
        if transaction.is_incomplete {
            let detail = "PRECONDITION_FAILED - a SEND frame of the transaction was refused";
            return Err(Fault::Fatal(Rejection::new("precondition_failed", detail)));
        }
        // An alarm can block a commit with a wide fan-out, so its messages count until they are published.
        cx.state.transactions.committing = transaction.memory;
        // The settlements follow the confirms, so a failure in between can duplicate a message but cannot lose it.
        let barrier = [Step::AwaitConfirms, Step::CheckAcceptedAfter(cx.state.receipts.published())];
        cx.state.steps.extend(transaction.publishes.into_iter().chain(barrier).chain(transaction.settlements));
    }
    Ok(())
}
