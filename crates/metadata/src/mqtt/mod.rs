//! The replicated MQTT state of a virtual host: sessions, wills and retained messages.
//!
//! A session's subscriptions and undelivered messages are not here: they are the bindings and the contents of its queues. The state
//! changes only through an [`MqttOp`]. Ops carry the time and the limits that they depend on, so every node reaches the same result.

mod apply;
mod exchanges;
mod fence;
mod op;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
pub use topology::MQTT_QUEUE_PREFIX as QUEUE_PREFIX;

pub use self::apply::{Effects, Eviction, apply, delete_user, queue_declared};
pub use self::exchanges::{Assignment, Exchanges, PendingPublish, Progress, QueuePosition, SessionExchanges};
pub use self::fence::Fence;
pub use self::op::MqttOp;
pub(crate) use self::op::{FIRST_KIND, LAST_KIND};
use crate::OwnerNode;

/// The longest client identifier that fits into a queue name.
pub const MAX_CLIENT_ID_BYTES: usize = amqp::MAX_NAME_BYTES - QUEUE_PREFIX.len() - "qos1".len();
/// The session expiry interval that means "never".
pub const NEVER_EXPIRES: u32 = u32::MAX;

/// The largest retained message: topic, properties and payload. It covers the default of `max_message_size`, with the largest properties.
pub const MAX_RETAINED_MESSAGE_BYTES: usize = (16 << 20) + (128 << 10);

/// The size of a will such as a device's status. Larger wills cannot use up the room for these.
pub const SMALL_WILL_BYTES: u64 = 1024;

/// The names of a session's queues for QoS 0 subscriptions and for all others.
#[must_use]
pub fn session_queues(client_id: &str) -> [String; 2] {
    [0, 1].map(|qos| format!("{QUEUE_PREFIX}{client_id}qos{qos}"))
}

/// The client identifier for which [`session_queues`] has this name.
#[must_use]
pub fn client_of_queue(name: &str) -> Option<&str> {
    let name = name.strip_prefix(QUEUE_PREFIX)?;
    name.strip_suffix("qos0").or_else(|| name.strip_suffix("qos1"))
}

/// The name of the queue of a shared subscription. `filter` includes `$share/GROUP/`.
#[must_use]
pub fn shared_queue(filter: &str) -> String {
    format!("{QUEUE_PREFIX}{filter}-shared")
}

/// The `x-expires` argument of a session's queues, which takes effect after an import. Beyond ten years, its limit, there is none.
#[must_use]
pub fn queue_expiry_ms(expiry_secs: u32) -> Option<i64> {
    let ms = u64::from(expiry_secs) * 1000;
    (1..=amqp::MAX_TTL_MS).contains(&ms).then_some(ms.cast_signed())
}

/// The expiry interval of an imported session, which consists only of its queues.
#[must_use]
pub fn imported_expiry_secs(topology: &topology::Topology, client_id: &str) -> u32 {
    let queues = session_queues(client_id).into_iter().filter_map(|name| topology.find_queue(&name));
    let expiries = queues.map(|queue| {
        let ms = queue.arguments.inner().get("x-expires").and_then(topology::integer);
        ms.and_then(|ms| u32::try_from(ms / 1000).ok()).unwrap_or(NEVER_EXPIRES)
    });
    expiries.max().unwrap_or(0)
}

/// An application message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The QoS: 0, 1 or 2.
    pub qos: u8,
    /// The encoded MQTT 5.0 properties.
    pub properties: Bytes,
    /// The payload.
    pub payload: Bytes,
}

/// A retained message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retained {
    /// The message.
    pub message: Message,
    /// When it expires, in milliseconds since the Unix epoch; `u64::MAX` means never.
    pub expires_at_ms: u64,
}

impl Message {
    /// The size that counts towards limits.
    fn bytes_with(&self, topic: &str) -> u64 {
        (topic.len() + self.properties.len() + self.payload.len()) as u64
    }
}

/// The limits of the retained messages of a virtual host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetainedLimits {
    /// The number of messages.
    pub messages: u64,
    /// The total size of their topics, properties and payloads.
    pub bytes: u64,
}

impl RetainedLimits {
    const NONE: Self = Self { messages: u64::MAX, bytes: u64::MAX };
}

/// The message that is published when a connection ends unexpectedly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Will {
    /// The exchange for which the client was authorized.
    pub exchange: Box<str>,
    /// The topic name.
    pub topic: Box<str>,
    /// The message.
    pub message: Message,
    /// The RETAIN flag.
    pub retain: bool,
    /// The delay between the end of the connection and the publication.
    pub delay_secs: u32,
}

impl Will {
    /// The size that counts towards limits, with an allowance for its keys and fixed fields.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        const OVERHEAD_BYTES: u64 = 200;
        self.message.bytes_with(&self.topic) + OVERHEAD_BYTES
    }
}

/// The will of a connection that has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingWill {
    /// The will.
    pub will: Will,
    /// When it is published, in milliseconds since the Unix epoch.
    pub due_at_ms: u64,
}

/// The connection that uses a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    /// The connection's ID, which is unique in the cluster.
    pub connection: u64,
    /// The node that serves it.
    pub node: OwnerNode,
}

/// The packet identifiers of unfinished QoS 2 exchanges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PacketIds {
    /// Messages from the client that were published. The server expects PUBREL.
    pub received: Box<[u16]>,
    /// Messages that the client has received. The server expects PUBCOMP.
    pub released: Box<[u16]>,
}

/// The options of a session's shared subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedOptions {
    /// The options byte of SUBSCRIBE.
    pub flags: u8,
    /// The subscription identifier, or 0.
    pub id: u32,
}

/// For each filter whose retained messages a client has not all acknowledged: the last acknowledged topic, or an empty text.
pub type RetainedCursors = BTreeMap<Box<str>, Box<str>>;

/// What is known about the past of a session's queues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueHistory {
    /// They come from imported definitions, so a dot in a binding key can stand for a dot in the filter.
    pub is_imported: bool,
    /// The session had both queues. If one is missing, its subscriptions are lost.
    pub had_both: bool,
}

/// A session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Session {
    /// The current connection.
    pub owner: Option<Owner>,
    /// The current connection found an existing session.
    pub is_resumed: bool,
    /// The session had a queue. If none is left, an operator has deleted the session.
    pub had_queues: bool,
    /// How long the session outlives its connection.
    pub expiry_secs: u32,
    /// When the last connection ended, in milliseconds since the Unix epoch.
    pub disconnected_at_ms: u64,
    /// The will of the current connection.
    pub will: Option<Box<Will>>,
    /// The QoS 2 state.
    pub packet_ids: PacketIds,
    /// The shared subscriptions by filter.
    pub shared: BTreeMap<Box<str>, SharedOptions>,
}

impl Session {
    /// The size of the connection's will if that is large and delayed, else 0.
    #[must_use]
    pub fn reserved_will_bytes(&self) -> u64 {
        let delayed = self.will.as_deref().filter(|will| will.delay_secs > 0);
        delayed.map(Will::bytes).filter(|bytes| *bytes > SMALL_WILL_BYTES).unwrap_or(0)
    }

    /// Whether the session expires within `period_ms`, if its connection ends now.
    #[must_use]
    pub fn expires_within(&self, now_ms: u64, period_ms: u64) -> bool {
        let start_ms = if self.owner.is_some() { now_ms } else { self.disconnected_at_ms };
        let expires_at_ms = start_ms.saturating_add(u64::from(self.expiry_secs) * 1000);
        self.expiry_secs != NEVER_EXPIRES && expires_at_ms <= now_ms.saturating_add(period_ms)
    }

    fn is_expired(&self, now_ms: u64) -> bool {
        let expires_at_ms = self.disconnected_at_ms.saturating_add(u64::from(self.expiry_secs) * 1000);
        self.owner.is_none() && self.expiry_secs != NEVER_EXPIRES && expires_at_ms <= now_ms
    }
}

/// The MQTT state of a virtual host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MqttState {
    sessions: BTreeMap<Box<str>, Session>,
    /// The client identifiers of the sessions that have each shared subscription.
    shared_members: BTreeMap<Box<str>, BTreeSet<Box<str>>>,
    /// The known Maximum Packet Sizes, by client identifier. Each has a connected session.
    packet_limits: BTreeMap<Box<str>, u32>,
    /// By client identifier. Each has a session, and none is empty.
    interrupted: BTreeMap<Box<str>, Box<[u16]>>,
    /// By client identifier. Each has a session, and none is empty.
    retained_cursors: BTreeMap<Box<str>, RetainedCursors>,
    /// The user of the last connection, by client identifier. Each has a session.
    users: BTreeMap<Box<str>, Box<str>>,
    /// By client identifier. Each has a session.
    queue_histories: BTreeMap<Box<str>, QueueHistory>,
    /// The client identifiers of the sessions that lack subscriptions.
    incomplete: BTreeSet<Box<str>>,
    exchanges: Exchanges,
    /// By client identifier and connection.
    wills: BTreeMap<(Box<str>, u64), PendingWill>,
    /// The sum of [`Will::bytes`] over `wills`.
    will_bytes: u64,
    /// The sum of [`Session::reserved_will_bytes`].
    reserved_will_bytes: u64,
    /// The users of `wills` by connection, as far as they are known.
    will_users: BTreeMap<u64, Box<str>>,
    retained: BTreeMap<Box<str>, Retained>,
    retained_bytes: u64,
}

impl MqttState {
    /// The session of a client.
    #[must_use]
    pub fn session(&self, client_id: &str) -> Option<&Session> {
        self.sessions.get(client_id)
    }

    /// All sessions by client identifier.
    pub fn sessions(&self) -> impl ExactSizeIterator<Item = (&str, &Session)> {
        self.sessions.iter().map(|(client_id, session)| (&**client_id, session))
    }

    /// The retained messages that a session has still to receive.
    #[must_use]
    pub fn retained_cursors(&self, client_id: &str) -> Option<&RetainedCursors> {
        self.retained_cursors.get(client_id)
    }

    /// The history of a session's queues.
    #[must_use]
    pub fn queue_history(&self, client_id: &str) -> QueueHistory {
        self.queue_histories.get(client_id).copied().unwrap_or_default()
    }

    /// Whether a session lacks subscriptions that its client expects.
    #[must_use]
    pub fn is_incomplete(&self, client_id: &str) -> bool {
        self.incomplete.contains(client_id)
    }

    /// The internal user of a session's last connection, if it is known.
    #[must_use]
    pub fn user(&self, client_id: &str) -> Option<&str> {
        self.users.get(client_id).map(|user| &**user)
    }

    /// The internal user who set the pending will of a connection, if it is known.
    #[must_use]
    pub fn will_user(&self, connection: u64) -> Option<&str> {
        self.will_users.get(&connection).map(|user| &**user)
    }

    /// The total size of the large delayed wills of connected clients.
    #[must_use]
    pub fn reserved_will_bytes(&self) -> u64 {
        self.reserved_will_bytes
    }

    /// The sessions that keep a queue: the one that owns it, or those that have its shared subscription.
    #[must_use]
    pub fn sessions_of_queue(&self, name: &str) -> Vec<&Session> {
        let filter = name.strip_prefix(QUEUE_PREFIX).and_then(|name| name.strip_suffix("-shared"));
        let members = filter.and_then(|filter| self.shared_members.get(filter)).into_iter().flatten().map(|id| &**id);
        members.chain(client_of_queue(name)).filter_map(|client_id| self.session(client_id)).collect()
    }

    /// Whether a session has this shared subscription.
    #[must_use]
    pub fn has_members(&self, filter: &str) -> bool {
        self.shared_members.contains_key(filter)
    }

    /// Whether a shared subscription has another connected member that is not known to refuse a packet of this size.
    #[must_use]
    pub fn other_member_accepts(&self, filter: &str, client_id: &str, packet_bytes: usize) -> bool {
        self.shared_members.get(filter).into_iter().flatten().any(|member| {
            **member != *client_id
                && self.packet_limits.get(member).is_none_or(|max| packet_bytes <= *max as usize)
                && self.session(member).is_some_and(|session| session.owner.is_some())
        })
    }

    /// The packet identifiers of [`MqttOp::SaveInterrupted`].
    #[must_use]
    pub fn interrupted(&self, client_id: &str) -> &[u16] {
        self.interrupted.get(client_id).map(|ids| &**ids).unwrap_or_default()
    }

    /// The unfinished QoS 2 exchanges.
    #[must_use]
    pub fn exchanges(&self) -> &Exchanges {
        &self.exchanges
    }

    /// The node incarnations that serve connections, as `(run, member)`.
    #[must_use]
    pub fn owner_nodes(&self) -> BTreeSet<(u64, u64)> {
        let mut nodes = BTreeSet::new();
        for Owner { node, .. } in self.sessions.values().filter_map(|session| session.owner) {
            nodes.insert((node.run, node.member));
        }
        nodes
    }

    /// Whether [`MqttOp::Expire`] would remove anything.
    #[must_use]
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.sessions.values().any(|session| session.is_expired(now_ms))
            || self.retained.values().any(|retained| retained.expires_at_ms <= now_ms)
    }

    /// The wills that are not published yet, with their client identifiers and connections.
    pub fn pending_wills(&self) -> impl Iterator<Item = (&str, u64, &PendingWill)> {
        self.wills.iter().map(|((client_id, connection), will)| (&**client_id, *connection, will))
    }

    /// The wills of one client that are not published yet, with their connections.
    pub fn pending_wills_of(&self, client_id: &str) -> impl Iterator<Item = (u64, &PendingWill)> {
        self.wills
            .range((client_id.into(), 0)..=(client_id.into(), u64::MAX))
            .map(|((_, connection), will)| (*connection, will))
    }

    /// Whether a will of this client is not published yet.
    #[must_use]
    pub fn has_pending_will(&self, client_id: &str) -> bool {
        self.pending_wills_of(client_id).next().is_some()
    }

    /// The total size of the wills that are not published yet.
    #[must_use]
    pub fn pending_will_bytes(&self) -> u64 {
        self.will_bytes
    }

    /// Whether a retained message fits the limits. A deletion always does, and so does a replacement that is not larger.
    #[must_use]
    pub fn can_retain(&self, topic: &str, retained: Option<&Retained>, limits: RetainedLimits) -> bool {
        let Some(new) = retained else { return true };
        let old_bytes = self.retained.get(topic).map(|old| old.message.bytes_with(topic));
        let growth = new.message.bytes_with(topic).saturating_sub(old_bytes.unwrap_or(0));
        (old_bytes.is_some() || (self.retained.len() as u64) < limits.messages)
            && (growth == 0 || self.retained_bytes + growth <= limits.bytes)
    }

    /// The op that stores or deletes the retained message of a topic. `None`: the message exceeds a limit.
    ///
    /// Unless all nodes support [`MqttOp::TryRetain`], a replacement is checked here and has no limits of its own. Concurrent
    /// replacements can then exceed the size limit.
    #[must_use]
    pub fn retain_op(
        &self,
        topic: &str,
        retained: Option<Retained>,
        mut limits: RetainedLimits,
        supports_try_retain: bool,
    ) -> Option<MqttOp> {
        if retained.as_ref().is_some_and(|new| new.message.bytes_with(topic) > MAX_RETAINED_MESSAGE_BYTES as u64) {
            return None;
        }
        if supports_try_retain {
            return Some(MqttOp::TryRetain { topic: topic.into(), retained, limits });
        }
        if self.retained.contains_key(topic) {
            limits = self.can_retain(topic, retained.as_ref(), limits).then_some(RetainedLimits::NONE)?;
        }
        Some(MqttOp::Retain { topic: topic.into(), retained, limits })
    }

    /// The op for a retained will. If the will exceeds a limit, the op deletes the previous message, which would report the client as connected.
    #[must_use]
    pub fn retain_will_op(&self, topic: &str, retained: Option<Retained>, limits: RetainedLimits) -> MqttOp {
        // The limits can have been lowered, which must not prevent a replacement.
        let limits = RetainedLimits {
            messages: limits.messages.max(self.retained.len() as u64),
            bytes: limits.bytes.max(self.retained_bytes),
        };
        MqttOp::Retain { topic: topic.into(), retained, limits }
    }

    /// The retained messages from `start` on, in the order of their topics.
    pub fn retained_from<'a>(&'a self, start: Bound<&str>) -> impl Iterator<Item = (&'a str, &'a Retained)> + use<'a> {
        self.retained.range::<str, _>((start, Bound::Unbounded)).map(|(topic, retained)| (&**topic, retained))
    }

    /// The ops that rebuild this state, for a snapshot.
    pub(crate) fn to_ops(&self) -> impl Iterator<Item = MqttOp> {
        let limits = RetainedLimits::NONE;
        let sessions = self.sessions.iter().map(|(client_id, session)| MqttOp::RestoreSession {
            client_id: client_id.clone(),
            session: session.clone(),
        });
        let wills = self.pending_wills().map(|(client_id, connection, will)| MqttOp::RestoreWill {
            client_id: client_id.into(),
            connection,
            will: will.clone(),
        });
        let retained = self.retained.iter().map(move |(topic, retained)| MqttOp::Retain {
            topic: topic.clone(),
            retained: Some(retained.clone()),
            limits,
        });
        let cursors = self.retained_cursors.iter().map(|(client_id, cursors)| MqttOp::SaveRetainedCursors {
            client_id: client_id.clone(),
            connection: None,
            cursors: cursors.clone(),
        });
        let users = self.users.iter().map(|(client_id, user)| MqttOp::SetUser {
            client_id: client_id.clone(),
            connection: None,
            user: user.clone(),
        });
        let will_users = self.pending_wills().filter_map(|(client_id, connection, _)| {
            let user = self.will_user(connection)?.into();
            Some(MqttOp::SetUser { client_id: client_id.into(), connection: Some(connection), user })
        });
        let exchanges = self.exchanges.sessions().flat_map(|(client_id, exchanges)| {
            let progress = MqttOp::SaveProgress {
                client_id: client_id.into(),
                connection: None,
                packet_ids: self.session(client_id).map(|session| session.packet_ids.clone()).unwrap_or_default(),
                progress: exchanges.progress.clone(),
                assigned: Box::default(),
            };
            let assign = move |assignment| MqttOp::Assign { client_id: client_id.into(), connection: None, assignment };
            std::iter::once(progress).chain(exchanges.assigned.iter().cloned().map(assign))
        });
        let histories = self.queue_histories.iter().map(|(client_id, &history)| MqttOp::SaveQueueHistory {
            client_id: client_id.clone(),
            connection: None,
            history,
        });
        let interrupted = self.interrupted.iter().map(|(client_id, ids)| MqttOp::SaveInterrupted {
            client_id: client_id.clone(),
            connection: None,
            packet_ids: ids.clone(),
        });
        let packet_limits = self.packet_limits.iter().map(|(client_id, &max_bytes)| MqttOp::SetPacketLimit {
            client_id: client_id.clone(),
            connection: None,
            max_bytes,
        });
        let incomplete = self.incomplete.iter().map(|client_id| MqttOp::SetIncomplete {
            client_id: client_id.clone(),
            connection: None,
            is_incomplete: true,
        });
        sessions
            .chain(incomplete)
            .chain(interrupted)
            .chain(packet_limits)
            .chain(histories)
            .chain(wills)
            .chain(retained)
            .chain(cursors)
            .chain(users)
            .chain(will_users)
            .chain(exchanges)
    }
}
