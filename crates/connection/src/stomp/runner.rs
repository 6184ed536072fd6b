//! Runs a connection's steps, and handles the session's replies to them.

use std::time::Duration;

use amqp::Name;
use session::{Credentials, DeclareMode, DeleteQueueSpec, ExchangeSpec, PublishOptions, Refusal, Reply, SubscribeSpec};
use stomp::options::AckMode;
use stomp::{Heartbeats, Rejection};
use topology::auth::{Permission, Resource};

use super::state::{CHANNEL, Context, Fault};
use super::step::{NewSubscription, Step};
use crate::protocol::Phase;

/// The most `/queue/` destinations that a connection remembers before it forgets those that were deleted.
const PRUNE_DECLARED_FROM: usize = 1024;
/// The capacity that remains when all steps have run. A commit adds a step for each frame of its transaction.
const KEPT_STEPS: usize = 16;

/// The state of a step after it has run.
enum Progress {
    Done,
    /// The session will reply.
    Requested,
    /// The step runs again after the next output.
    Waiting,
}

/// Runs steps until one has to wait. Returns whether any has run.
pub(super) fn advance(cx: &mut Context<'_>) -> bool {
    let mut has_run = false;
    while !cx.state.awaits_reply && cx.session.wants_input() && cx.wire.phase != Phase::Gone {
        let Some(mut step) = cx.state.steps.pop_front() else { break };
        cx.session.begin_input();
        match run(cx, &mut step) {
            Ok(Progress::Done) => {}
            Ok(Progress::Requested) => {
                cx.state.awaits_reply = true;
                cx.state.steps.push_front(step);
            }
            Ok(Progress::Waiting) => {
                cx.state.steps.push_front(step);
                break;
            }
            Err(fault) => {
                if fail(cx, &step, fault) {
                    cx.state.steps.push_front(step);
                }
                return true;
            }
        }
        cx.session.end_request();
        has_run = true;
    }
    if cx.state.steps.is_empty() {
        cx.state.steps.shrink_to(KEPT_STEPS);
    }
    has_run
}

fn run(cx: &mut Context<'_>, step: &mut Step) -> Result<Progress, Fault> {
    let session = &mut *cx.session;
    match step {
        Step::Authenticate(None) => session.authenticate(Credentials::Certificate)?,
        Step::Authenticate(Some(login)) => {
            let vhost = if let Some(Step::Open(spec)) = cx.state.steps.front() { Some(&*spec.vhost) } else { None };
            session.authenticate_for(Credentials::Password { user: &login.user, password: &login.password }, vhost)?;
        }
        Step::Open(spec) => session.open(spec)?,
        Step::OpenChannel => session.open_channel(CHANNEL)?,
        Step::CheckBinding(binding) => {
            let queue = Resource::Queue(&binding.destination);
            session.authorize(queue, Permission::Read)?;
            session.authorize_binding(&binding.source, &binding.key, queue)?;
            let exchange =
                ExchangeSpec { name: binding.source.clone(), mode: DeclareMode::Passive, ..ExchangeSpec::default() };
            session.declare_exchange(CHANNEL, exchange)?;
        }
        Step::Declare { spec, .. } => session.declare_queue(CHANNEL, (**spec).clone())?,
        Step::Bind(binding) => session.bind(CHANNEL, (**binding).clone())?,
        Step::Subscribe(new) => {
            let NewSubscription { tag, subscription, prefetch, arguments } = &**new;
            prefetch.map_or(Ok(()), |limit| session.set_prefetch(CHANNEL, limit))?;
            let (queue, no_ack) = (subscription.queue.clone(), subscription.mode == AckMode::Auto);
            let spec = SubscribeSpec {
                queue,
                tag: tag.clone(),
                no_ack,
                arguments: arguments.clone(),
                ..SubscribeSpec::default()
            };
            session.subscribe(CHANNEL, spec)?;
        }
        Step::Unsubscribe(tag) => session.unsubscribe(CHANNEL, tag)?,
        Step::DeleteQueue(name) => {
            session.delete_queue(CHANNEL, DeleteQueueSpec { name: name.clone(), ..DeleteQueueSpec::default() })?;
        }
        Step::Close => session.close()?,
        _ => return run_without_reply(cx, step),
    }
    Ok(Progress::Requested)
}

fn run_without_reply(cx: &mut Context<'_>, step: &mut Step) -> Result<Progress, Fault> {
    match step {
        Step::Connected { answers } => {
            cx.session.enable_confirms(CHANNEL)?;
            let Heartbeats { send_secs, receive_secs } = cx.state.heartbeats;
            // As in RabbitMQ, the server sends twice per interval and tolerates one missed heartbeat.
            cx.wire.heartbeat_interval = Duration::from_secs(send_secs.into()) / 2;
            cx.wire.idle_timeout = Duration::from_secs(receive_secs.into()) * 2;
            cx.wire.phase = Phase::Running;
            if *answers {
                cx.write_connected();
            }
        }
        Step::Publish { record, receipt } => {
            let bytes = record.bytes.capacity() as u64;
            let published = cx.session.publish(CHANNEL, record, PublishOptions::default())?;
            cx.state.transactions.committing.remove(bytes);
            cx.state.receipts.add_publish(published.number, receipt.take());
        }
        Step::Settle { consumer, delivery, outcome } => {
            for tags in cx.state.subscriptions.take_covered(*consumer, *delivery) {
                cx.session.settle(CHANNEL, tags, *outcome)?;
            }
        }
        Step::AwaitConfirms if !cx.state.receipts.is_settled() => return Ok(Progress::Waiting),
        Step::CheckAcceptedAfter(number) if cx.state.receipts.has_rejection_after(*number) => {
            return Err(Fault::Fatal(Rejection::new(
                "precondition_failed",
                "PRECONDITION_FAILED - partial tx completion",
            )));
        }
        Step::Receipt(id) => {
            cx.state.receipts.add(std::mem::take(id));
            cx.write_due_receipts();
        }
        Step::Disconnect => cx.close(),
        _ => {}
    }
    Ok(Progress::Done)
}

/// Ends the step that waits for a reply. `reply` is `None` for the requests of the connection itself.
pub(super) fn replied(cx: &mut Context<'_>, result: Result<Option<Reply>, Refusal>) {
    let Some(step) = cx.state.steps.pop_front() else { return };
    cx.state.awaits_reply = false;
    match (step, result) {
        (step, Err(refusal)) => _ = fail(cx, &step, refusal.into()),
        (Step::Declare { spec, is_shared: true }, _) => remember_declared(cx, spec.name),
        (Step::Declare { spec, .. }, Ok(Some(Reply::QueueDeclared { name, .. }))) if spec.name.is_empty() => {
            if let Some(Step::Subscribe(new)) = cx.state.steps.front_mut() {
                new.subscription.queue = Name::truncated(&name);
            }
        }
        (Step::Subscribe(mut new), Ok(Some(Reply::Subscribed { consumer, .. }))) => {
            new.subscription.consumer = consumer;
            cx.state.subscriptions.insert(&new.tag, new.subscription);
        }
        (Step::Unsubscribe(tag), _) => cx.state.subscriptions.remove(&tag),
        _ => {}
    }
    // The receipt of SUBSCRIBE precedes the deliveries among the next outputs.
    advance(cx);
}

/// Closes the connection after a refused login.
pub(super) fn authentication_failed(cx: &mut Context<'_>) {
    let user = match cx.state.steps.pop_front() {
        Some(Step::Authenticate(Some(login))) => Some(login.user),
        _ => {
            let certificate = cx.session.tls().and_then(|tls| tls.certificate.as_ref());
            certificate.and_then(|certificate| tls::login_name(certificate, cx.session.node().settings().login_name))
        }
    };
    let detail = format!("Access refused for user '{}'", user.unwrap_or_default());
    cx.handle_fault(Fault::Fatal(Rejection::new("Bad CONNECT", detail)), None);
}

/// Answers the fault of a step. Returns whether the step has to be repeated.
fn fail(cx: &mut Context<'_>, step: &Step, fault: Fault) -> bool {
    let fault = match (step, fault) {
        (Step::Open(spec), Fault::Session(session::Error::Refused(refusal))) => {
            tracing::warn!(connection = %cx.session.log_name(), "STOMP login failed: {}", refusal.text());
            let detail = match refusal.kind() {
                session::ErrorKind::NotAccepting => "The node is not accepting client connections".to_owned(),
                _ => format!("Virtual host '{}' access denied", spec.vhost),
            };
            Fault::Fatal(Rejection::new("Bad CONNECT", detail))
        }
        (_, fault) => fault,
    };
    let receipt = cx.state.current_receipt.clone();
    cx.handle_fault(fault, receipt.as_deref())
}

/// The set is pruned whenever its size reaches a power of two, so it stays proportional to the number of existing queues.
fn remember_declared(cx: &mut Context<'_>, name: Name) {
    if cx.state.declared.len() >= PRUNE_DECLARED_FROM && cx.state.declared.len().is_power_of_two() {
        let topology = cx.session.vhost().read();
        cx.state.declared.retain(|queue| topology.find_queue(queue).is_some());
    }
    cx.state.declared.insert(name);
}
