//! Publishes the wills that are due. The metadata leader does so, whichever node the client was connected to.
//!
//! Batches run concurrently, and each will is removed as soon as its own queues have confirmed it. A slow queue therefore delays no
//! other will.
//!
//! A new connection of the client [relays](relay) a will that is slow. Both copies have the same publish identifier, so a shard accepts
//! only the first one, which precedes the messages of the new connection.

use std::future::poll_fn;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use inboxes::FeatureLevel;
use metadata::Vhost;
use metadata::mqtt::{Fence, MqttOp, Will};
use mqtt::convert::{Mapping, Publisher};
use mqtt::{Message, Properties, Qos};
use node::Node;
use queue::{PublishId, PublishIdentity};
use runtime::clock;
use rustc_hash::{FxHashMap, FxHashSet};
use session::{AlarmPolicy, Confirm, Options, Output, Session};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use topology::auth::{Access, Permission, Resource, User};

use super::publish::{publish_stored, retained_copy};
use super::takeover::fenced;
use super::{CHANNEL, mapping, propose};

/// The longest time between two checks. A node that becomes the leader is not notified.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The wills that are published together.
const BATCH: usize = 1000;
/// The most batches in progress. Each has a session. A virtual host without a batch may exceed it, because the batches of another can
/// wait for a shard without a majority.
const MAX_BATCHES: usize = 256;
/// How long the queues may take to confirm a batch. It is published again after that.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);
/// The number in the publish identifier of a will. Its connection numbers the other messages from 0.
const WILL_NUMBER: u64 = u64::MAX;

/// A will with its client identifier and connection.
type DueWill = (Box<str>, u64, Will);

/// Publishes MQTT wills for as long as the node runs.
pub async fn publish_wills(node: Arc<Node>) {
    // The connections whose wills are in a batch.
    let (mut batches, mut in_progress) = (JoinSet::new(), FxHashSet::<u64>::default());
    // The connections whose pending wills are stored as retained messages. A retry would replace a newer retained message.
    let mut retained = FxHashSet::<u64>::default();
    // The batches that exceed one step of a fan-out take turns.
    let fan_out = Arc::new(Mutex::new(()));
    loop {
        node.shards().body_cache().await_eviction().await;
        let mut pause = CHECK_INTERVAL;
        let is_leader = node.directory().knows_metadata() && node.groups().has_lease(durable::METADATA);
        let was_retained = if is_leader { std::mem::take(&mut retained) } else { FxHashSet::default() };
        for vhost in if is_leader { node.directory().vhosts() } else { Vec::new() } {
            let (now_ms, mut due) = (clock::now_ms(), Vec::<DueWill>::new());
            let state = vhost.mqtt();
            let is_full = batches.len() >= MAX_BATCHES && state.pending_wills().any(|it| in_progress.contains(&it.1));
            for (client_id, connection, pending) in state.pending_wills() {
                retained.extend(was_retained.get(&connection));
                if is_full || in_progress.contains(&connection) {
                    // The end of a batch starts the next round.
                } else if pending.due_at_ms <= now_ms && due.len() < BATCH {
                    due.push((client_id.into(), connection, pending.will.clone()));
                } else {
                    pause = pause.min(Duration::from_millis(pending.due_at_ms.saturating_sub(now_ms)));
                }
            }
            drop(state);
            if !due.is_empty() {
                let connections: Vec<u64> = due.iter().map(|(_, connection, _)| *connection).collect();
                in_progress.extend(&connections);
                let (node, fan_out) = (Arc::clone(&node), Arc::clone(&fan_out));
                let mut stored = connections.iter().copied().filter(|it| retained.contains(it)).collect();
                batches.spawn(async move {
                    if publish_batch(&node, vhost, due, &mut stored, &fan_out).await.is_none() {
                        tokio::time::sleep(CHECK_INTERVAL).await;
                    }
                    (connections, stored)
                });
            }
        }
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = node.directory().mqtt_wills_changed().notified() => {}
            Some(ended) = batches.join_next() => match ended {
                Ok((connections, stored)) => {
                    connections.iter().for_each(|connection| _ = in_progress.remove(connection));
                    retained.extend(stored);
                }
                Err(_) => in_progress.clear(),
            },
        }
    }
}

/// Publishes wills of a virtual host, and waits until they are removed. Returns `None` after a timeout.
async fn publish_batch(
    node: &Arc<Node>,
    vhost: Arc<Vhost>,
    mut due: Vec<DueWill>,
    stored: &mut FxHashSet<u64>,
    fan_out: &Mutex<()>,
) -> Option<()> {
    // The wills that a previous leader has published are removed by then.
    node.wait_for_metadata().await.ok()?;
    let peer = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let mut session = Session::unlisted(node, Some(User::of_node()), vhost, peer, Instant::now());
    session.set_options(Options { alarms: AlarmPolicy::Exempt, ..Options::default() });
    session.open_unlimited_channel(CHANNEL);
    for refused in due.extract_if(.., |due| !is_permitted(&session, due)) {
        tracing::warn!(client_id = &*refused.0, reason = "its user has lost the permission", "discarded an MQTT will");
        remove(&session, &refused);
    }
    let is_published =
        tokio::time::timeout(CONFIRM_TIMEOUT, publish(node, &mut session, &due, stored, fan_out)).await.ok().flatten();
    session.end();
    node.wait_for_metadata().await.ok()?;
    is_published
}

/// Whether no new connection of its client has cancelled a will.
fn is_pending(session: &Session, (client_id, connection, _): &DueWill) -> bool {
    Fence::Will(*connection).holds(&session.vhost().mqtt(), client_id)
}

/// Whether the user who set a will may still publish it. The decision of an external backend is not repeated.
fn is_permitted(session: &Session, (client_id, connection, will): &DueWill) -> bool {
    let Some(name) = session.vhost().mqtt().will_user(*connection).map(str::to_owned) else { return true };
    let (access, mut key) = (session.node().access(), String::new());
    mapping(session.node()).keys.routing_key(&will.topic, &mut key);
    let Some(user) = access.user(&name).map(|user| user.with_client_id(client_id)) else { return false };
    let exchange = Access::Resource(Resource::Exchange(&will.exchange), Permission::Write);
    let topic = Access::Topic { exchange: &will.exchange, routing_key: &key, permission: Permission::Write };
    [exchange, topic].into_iter().all(|wanted| access.allows(&user, session.vhost().name(), wanted))
}

fn remove(session: &Session, (client_id, connection, _): &DueWill) {
    propose(session, MqttOp::WillPublished { client_id: client_id.clone(), connection: *connection }, None);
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

/// Stores the retained wills that are not in `stored`, and adds them to it. Then publishes all wills, and removes each when it is confirmed.
async fn publish(
    node: &Node,
    session: &mut Session,
    due: &[DueWill],
    stored: &mut FxHashSet<u64>,
    fan_out: &Mutex<()>,
) -> Option<()> {
    let settings = &node.settings().mqtt;
    let new: Vec<_> = due.iter().filter(|(_, connection, will)| will.retain && !stored.contains(connection)).collect();
    if settings.stores_retained && !new.is_empty() {
        for (client_id, connection, will) in new.iter().filter(|due| is_pending(session, due)) {
            let (state, retained) = (session.vhost().mqtt(), retained_copy(&message_of(will), &will.message.payload));
            if !state.can_retain(&will.topic, retained.as_ref(), settings.retained_limits) {
                tracing::warn!(client_id = &**client_id, "an MQTT retained message was not stored");
            }
            let op = state.retain_will_op(&will.topic, retained, settings.retained_limits);
            drop(state);
            propose(session, fenced(session, client_id, Fence::Will(*connection), op), None);
        }
        node.wait_for_metadata().await.ok()?;
        stored.extend(new.iter().map(|(_, connection, _)| *connection));
    }
    session.enable_confirms(CHANNEL).ok()?;
    // The wills of one step are confirmed together, so those for a shard without a majority go last.
    let (blocked, others) = due.iter().partition(|(.., will)| {
        let mut key = String::new();
        mapping(node).keys.routing_key(&will.topic, &mut key);
        session.routes_to_unavailable_shard(&will.exchange, &key)
    });
    publish_in_steps(node, session, others, fan_out).await?;
    publish_in_steps(node, session, blocked, fan_out).await
}

/// Publishes wills, and waits until all are confirmed. A large fan-out takes several steps.
async fn publish_in_steps(node: &Node, session: &mut Session, due: Vec<&DueWill>, fan_out: &Mutex<()>) -> Option<()> {
    let (mut unconfirmed, mut turn) = (FxHashMap::default(), None);
    for due in due {
        if session.is_fan_out_full() {
            remove_when_confirmed(session, &mut unconfirmed).await;
            drop(turn.take());
            turn = Some(fan_out.lock().await);
            node.shards().body_cache().await_eviction().await;
        }
        if !is_pending(session, due) {
            continue;
        }
        session.begin_input();
        // A retry means that the node is no longer sure to be the leader.
        match route(session, due).ok()? {
            Some(number) => _ = unconfirmed.insert(number, due),
            None => remove(session, due),
        }
    }
    remove_when_confirmed(session, &mut unconfirmed).await;
    Some(())
}

/// Waits for the confirms of these wills, which are listed by publish number.
async fn remove_when_confirmed(session: &mut Session, unconfirmed: &mut FxHashMap<u64, &DueWill>) {
    while !unconfirmed.is_empty() {
        let Output::Confirms { confirms, .. } = next_output(session).await else { continue };
        for Confirm::Ack { tag, multiple } | Confirm::Nack { tag, multiple } in confirms {
            let confirmed = unconfirmed.extract_if(|number, _| *number == tag || multiple && *number < tag);
            confirmed.for_each(|(_, due)| remove(session, due));
        }
    }
}

/// Sends a will to its queues. Returns its publish number, or `None` if it is refused.
fn route(session: &mut Session, (client_id, connection, will): &DueWill) -> Result<Option<u64>, session::Retry> {
    let node = Arc::clone(session.node());
    let (message, mapping, mut key) =
        (message_of(will), Mapping { exchange: &will.exchange, ..mapping(&node) }, String::new());
    mapping.keys.routing_key(message.topic, &mut key);
    let is_marked = session.vhost().read().has_mqtt_aliases();
    let is_annotated = node.settings().mqtt.annotates_client_id;
    let publisher = Publisher { client_id, has_no_local: false, is_annotated, is_marked };
    let properties = mapping.to_stored(&message, publisher, clock::latest_ms);
    let identity =
        PublishIdentity { id: PublishId { connection: *connection, number: WILL_NUMBER }, completed_below: 0 };
    let identity = node.peers().all_support(FeatureLevel::EXACTLY_ONCE).then_some(&identity);
    match publish_stored(session, mapping, &key, &message, &properties, identity) {
        Ok(published) => Ok(Some(published.number)),
        Err(session::Error::Refused(refusal)) => {
            tracing::warn!(client_id = &**client_id, reason = refusal.text(), "discarded an MQTT will");
            Ok(None)
        }
        Err(session::Error::Retry(retry)) => Err(retry),
    }
}

/// Publishes the pending will of an earlier connection through the client's new one. Returns its publish number if it was published.
pub(super) fn relay(session: &mut Session, due: &DueWill) -> Result<Option<u64>, session::Retry> {
    let is_idempotent = session.node().peers().all_support(FeatureLevel::EXACTLY_ONCE);
    if is_idempotent && is_permitted(session, due) { route(session, due) } else { Ok(None) }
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
