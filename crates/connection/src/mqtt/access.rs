//! What a client needs to resume, replace or take over a session: the permissions for everything in it, and room under the limits.
//!
//! A client identifier is no credential. The checks run before the claim, so a refused client does not evict the session's owner. They are
//! repeated until the claim has succeeded, because the owner can add subscriptions meanwhile.

use std::collections::HashSet;

use metadata::mqtt::{SMALL_WILL_BYTES, Will, imported_expiry_secs, session_queues, shared_queue};
use mqtt::{Reason, topic};
use runtime::clock;
use session::Session;
use topology::auth::{Permission, Resource};

use super::{Stop, mapping};

/// The multiple of the limit at which small wills are refused too.
const SMALL_WILL_FACTOR: u64 = 4;
/// The room for wills that are due, beyond that of the delayed ones. They stay in the metadata while their queues have no majority.
const MAX_DUE_WILL_BYTES: u64 = 64 << 20;

/// A permission that the existing session requires.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) enum Requirement {
    Queue(String, Permission),
    /// The permission key of a subscription.
    Subscription(String),
    /// The exchange and routing key of a will, which a new connection triggers or cancels.
    Will(Box<str>, String),
    /// The write permission on the exchange, for unfinished QoS 2 publishes.
    Publish,
}

impl Requirement {
    /// Whether it is needed to receive the session's messages.
    pub(super) fn is_for_reading(&self) -> bool {
        matches!(self, Self::Subscription(_) | Self::Queue(_, Permission::Read))
    }

    fn check(&self, session: &Session) -> session::Result {
        match self {
            Self::Queue(name, permission) => session.authorize(Resource::Queue(name), *permission),
            Self::Subscription(key) => session.authorize_topic_read(mapping(session.node()).exchange, key),
            Self::Will(exchange, key) => session.authorize_publish(exchange, key),
            Self::Publish => session.authorize(Resource::Exchange(mapping(session.node()).exchange), Permission::Write),
        }
    }
}

/// The progress of a connection's permission checks. An authorization backend answers one at a time.
#[derive(Debug, Default)]
pub(super) struct Checks {
    pending: Vec<Requirement>,
    granted: HashSet<Requirement>,
}

impl Checks {
    /// Succeeds once all `current` requirements are granted.
    pub(super) fn run(&mut self, session: &Session, current: impl FnOnce() -> Vec<Requirement>) -> session::Result {
        self.run_pending(session)?;
        self.pending = current();
        self.run_pending(session)
    }

    fn run_pending(&mut self, session: &Session) -> session::Result {
        while let Some(requirement) = self.pending.last() {
            if !self.granted.contains(requirement) {
                requirement.check(session)?;
            }
            self.granted.extend(self.pending.pop());
        }
        Ok(())
    }
}

/// What the session of this client requires of a connection that asks for this expiry interval.
pub(super) fn requirements(
    session: &Session,
    client_id: &str,
    clean_start: bool,
    expiry_secs: u32,
) -> Vec<Requirement> {
    let mapping = mapping(session.node());
    let key_of = |topic: &str| {
        let mut key = String::new();
        mapping.keys.routing_key(topic, &mut key);
        key
    };
    let of_will = |will: &Will| Requirement::Will(will.exchange.clone(), key_of(&will.topic));
    let state = session.vhost().mqtt();
    let stored = state.session(client_id);
    let wills = state.pending_wills_of(client_id).map(|(_, pending)| &pending.will);
    let mut all: Vec<_> = wills.chain(stored.and_then(|stored| stored.will.as_deref())).map(of_will).collect();
    let is_publishing = stored.is_some_and(|stored| !stored.packet_ids.received.is_empty())
        || state.exchanges().of(client_id).is_some_and(|exchanges| !exchanges.progress.pending.is_empty());
    all.extend((is_publishing && state.user(client_id) != Some(session.user().name())).then_some(Requirement::Publish));
    let topology = session.vhost().read();
    // A shorter interval deletes the queues earlier, or at the end of this connection.
    let longest_secs = stored.map_or_else(|| imported_expiry_secs(&topology, client_id).max(1), |it| it.expiry_secs);
    let longest_secs = longest_secs.min(session.node().settings().mqtt.max_session_expiry_secs);
    // A new connection deletes a session that ends with its connection, or that has lost its queues.
    let has_queues = session_queues(client_id).iter().any(|name| topology.find_queue(name).is_some());
    let is_deleted = clean_start || stored.is_some_and(|it| it.expiry_secs == 0 || it.had_queues && !has_queues);
    let shared = stored.iter().flat_map(|stored| stored.shared.keys());
    let shared: Vec<_> =
        shared.filter(|filter| topology.find_queue(&shared_queue(filter)).is_some()).cloned().collect();
    // An assigned message can outlast its subscription.
    let is_subscribed =
        |name: &str| shared.iter().filter_map(|it| topic::plain_filter(it)).any(|it| topic::matches(it, name));
    let assigned = state.exchanges().of(client_id).into_iter().flat_map(|exchanges| &exchanges.assigned);
    let mut unmatched: Vec<_> = assigned.filter(|it| !is_subscribed(&it.topic)).map(|it| it.topic.clone()).collect();
    drop(state);

    let mut permissions = Vec::from_iter((!clean_start).then_some(Permission::Read));
    permissions.extend((is_deleted || expiry_secs < longest_secs).then_some(Permission::Configure));
    let of_queue =
        |name: &str| Vec::from_iter(permissions.iter().map(|needed| Requirement::Queue(name.to_owned(), *needed)));
    for queue in session_queues(client_id).iter().filter_map(|name| topology.find_queue(name)) {
        all.extend(of_queue(&queue.name));
        for binding in topology.bindings_to_queue(queue.id).filter(|binding| binding.source == mapping.exchange) {
            let mut filter = String::new();
            mapping.keys.filter(binding.routing_key, &mut filter);
            unmatched.retain(|name| !topic::matches(&filter, name));
            all.push(Requirement::Subscription(key_of(&filter)));
        }
    }
    all.extend(unmatched.iter().map(|name| Requirement::Subscription(key_of(name))));
    for filter in shared {
        all.extend(of_queue(&shared_queue(&filter)));
        all.extend(topic::plain_filter(&filter).map(|filter| Requirement::Subscription(key_of(filter))));
    }
    all
}

/// Whether a DISCONNECT may give the session this expiry interval.
pub(super) fn may_set_expiry(session: &Session, client_id: &str, expiry_secs: u32) -> session::Result<bool> {
    let all = requirements(session, client_id, false, expiry_secs);
    let mut needed = all.iter().filter(|it| matches!(it, Requirement::Queue(_, Permission::Configure)));
    match needed.try_for_each(|requirement| requirement.check(session)) {
        Err(session::Error::Refused(_)) => Ok(false),
        result => result.map(|()| true),
    }
}

/// Checks the permissions to join a shared subscription. They precede the membership, because its end can delete the queue.
pub(super) fn check_join(session: &Session, filter: &str, permission_key: &str) -> session::Result {
    let (queue, has_members) = (shared_queue(filter), session.vhost().mqtt().has_members(filter));
    if !has_members {
        session.authorize(Resource::Queue(&queue), Permission::Configure)?;
    }
    session.authorize_binding(mapping(session.node()).exchange, permission_key, Resource::Queue(&queue))?;
    session.authorize_topic_read(mapping(session.node()).exchange, permission_key)?;
    session.authorize(Resource::Queue(&queue), Permission::Read)
}

/// Refuses a new session or will beyond the limits of the virtual host.
pub(super) fn check_limits(session: &Session, client_id: &str, will: Option<&Will>) -> Result<(), Stop> {
    let (settings, state) = (&session.node().settings().mqtt, session.vhost().mqtt());
    let exceeded = |key: &str| Err(Stop::Failed(Reason::QUOTA_EXCEEDED, format!("the virtual host has reached {key}")));
    if state.session(client_id).is_none() && state.sessions().len() as u64 >= settings.max_sessions {
        return exceeded("mqtt.max_sessions");
    }
    // A returning client cancels or triggers its own delayed will, which makes room.
    let is_delayed = |(_, pending): &(u64, &metadata::mqtt::PendingWill)| pending.due_at_ms > clock::now_ms();
    let own_bytes: u64 = state.pending_wills_of(client_id).filter(is_delayed).map(|(_, it)| it.will.bytes()).sum();
    let own_bytes = own_bytes + state.session(client_id).map_or(0, |stored| stored.reserved_will_bytes());
    let growth = will.filter(|will| will.delay_secs > 0).map_or(0, Will::bytes).saturating_sub(own_bytes);
    let factor = if growth <= SMALL_WILL_BYTES { SMALL_WILL_FACTOR } else { 1 };
    let used = state.pending_will_bytes() + state.reserved_will_bytes();
    if growth > 0 && used + growth > settings.max_pending_will_bytes.saturating_mul(factor) {
        return exceeded("mqtt.max_pending_will_bytes");
    }
    let delayed_limit = settings.max_pending_will_bytes.saturating_mul(SMALL_WILL_FACTOR);
    if will.is_some() && state.pending_will_bytes() > delayed_limit.saturating_add(MAX_DUE_WILL_BYTES) {
        return exceeded("the limit of wills that wait for their queues");
    }
    Ok(())
}
