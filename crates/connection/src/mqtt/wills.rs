//! Publishes the wills that are due. Only the metadata leader does so, whichever node the client was connected to.

use std::future::poll_fn;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use metadata::Vhost;
use metadata::mqtt::{MqttOp, Will};
use mqtt::convert::{Mapping, Publisher};
use mqtt::{Message, Properties, Qos};
use node::Node;
use runtime::clock;
use session::{AlarmPolicy, Confirm, Options, Output, Session};
use topology::auth::User;

use super::publish::{publish_stored, retain_op};
use super::{CHANNEL, mapping, propose};

/// The longest time between two checks. A node that becomes the leader is not notified.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The wills that are published together.
const BATCH: usize = 1000;
/// How long the queues may take to confirm a batch. It is published again after that.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);

/// A will with its client identifier and connection.
type DueWill = (Box<str>, u64, Will);

/// Publishes MQTT wills for as long as the node runs.
pub async fn publish_wills(node: Arc<Node>) {
    loop {
        let mut pause = CHECK_INTERVAL;
        let is_leader = node.directory().knows_metadata() && node.cluster().leads_surely(durable::METADATA);
        for vhost in if is_leader { node.directory().vhosts() } else { Vec::new() } {
            let next = vhost.mqtt().pending_wills().map(|(.., pending)| pending.due_at_ms).min();
            let Some(left) = next.map(|at| Duration::from_millis(at.saturating_sub(clock::now_ms()))) else { continue };
            if !left.is_zero() || publish_due(&node, vhost).await.is_some() {
                pause = pause.min(left);
            }
        }
        let _ = tokio::time::timeout(pause, node.directory().mqtt_wills_changed().notified()).await;
    }
}

/// Publishes one batch of a virtual host's wills. Returns `None` after a timeout.
async fn publish_due(node: &Arc<Node>, vhost: Arc<Vhost>) -> Option<()> {
    // The previous batch, also that of a previous leader, is removed by then.
    node.wait_for_metadata().await.ok()?;
    let now_ms = clock::now_ms();
    let due: Vec<DueWill> = (vhost.mqtt().pending_wills())
        .filter(|(.., pending)| pending.due_at_ms <= now_ms)
        .take(BATCH)
        .map(|(client_id, connection, pending)| (client_id.into(), connection, pending.will.clone()))
        .collect();
    if due.is_empty() {
        return Some(());
    }
    let peer = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let mut session = Session::unlisted(node, Some(User::of_node()), vhost, peer, Instant::now());
    session.set_options(Options { alarms: AlarmPolicy::Exempt, ..Options::default() });
    session.open_unlimited_channel(CHANNEL);
    let is_published = tokio::time::timeout(CONFIRM_TIMEOUT, publish(node, &mut session, &due)).await.ok().flatten();
    session.end();
    is_published?;
    for (client_id, connection, _) in due {
        propose(&session, MqttOp::WillPublished { client_id, connection }, None);
    }
    Some(())
}

fn message_of(will: &Will) -> Message<'_> {
    Message {
        topic: &will.topic,
        qos: Qos::from_bits(will.message.qos).unwrap_or_default(),
        retain: will.retain,
        properties: Properties::from_raw_trusted(&will.message.properties),
        payload: &will.message.payload,
    }
}

/// Stores the retained wills, publishes all of them, and waits for their confirms.
async fn publish(node: &Node, session: &mut Session, due: &[DueWill]) -> Option<()> {
    let settings = &node.settings().mqtt;
    if settings.stores_retained && due.iter().any(|(.., will)| will.retain) {
        for (.., will) in due.iter().filter(|(.., will)| will.retain) {
            propose(session, retain_op(settings, &message_of(will), &will.message.payload).0, None);
        }
        node.wait_for_metadata().await.ok()?;
    }
    session.enable_confirms(CHANNEL).ok()?;
    let mut unconfirmed = Vec::new();
    for (client_id, _, will) in due {
        let (message, mapping, mut key) =
            (message_of(will), Mapping { exchange: &will.exchange, ..mapping(node) }, String::new());
        mapping.keys.routing_key(message.topic, &mut key);
        let publisher = Publisher { client_id, has_no_local: false, is_annotated: settings.annotates_client_id };
        let properties = mapping.to_stored(&message, publisher, clock::now_ms);
        session.begin_input();
        match publish_stored(session, mapping, &key, &message, &properties) {
            Ok(published) => unconfirmed.push(published.number),
            Err(session::Error::Refused(refusal)) => {
                tracing::warn!(client_id = &**client_id, reason = refusal.text(), "discarded an MQTT will");
            }
            // The node is no longer sure to be the leader.
            Err(session::Error::Retry(_)) => return None,
        }
    }
    while !unconfirmed.is_empty() {
        let Output::Confirms { confirms, .. } = next_output(session).await else { continue };
        for Confirm::Ack { tag, multiple } | Confirm::Nack { tag, multiple } in confirms {
            unconfirmed.retain(|number| *number > tag || !multiple && *number != tag);
        }
    }
    Some(())
}

/// Drives a session without a client until it has an output. It must have no consumers.
pub(super) async fn next_output(session: &mut Session) -> Output {
    let mut events = Vec::new();
    loop {
        session.set_now(Instant::now());
        session.flush();
        if let Some(output) = session.next_output() {
            return output;
        }
        poll_fn(|context| session.handle().mailbox.poll_take(context, &mut events)).await;
        events.drain(..).for_each(|event| _ = session.event(event, false));
    }
}
