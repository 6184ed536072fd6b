//! MQTT sessions in the metadata: the effects of their changes, and the changes that the leader initiates.

use std::time::Duration;

use amqp::{AMQPValue, Exception, MethodId, ReplyCode};
use inboxes::{ConnectionHandle, Event, FeatureLevel, ProtocolKind};
use metadata::events::Cause;
use metadata::mqtt::{self, Fence, MqttOp};
use metadata::{Applied, Change, ClusterOp, Op, OwnerNode, Vhost};
use queue::QueueId;
use runtime::clock;
use rustc_hash::FxHashMap;
use tokio::time::Instant;

use super::ReplicatedMetadata;

/// How long a node keeps its MQTT clients without a metadata leader. An election takes far less.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection can repeat its claim of a session. It exceeds the time after which the connection gives up.
const CLAIM_TIMEOUT_MS: u64 = 35_000;

/// The connections that are taking over a session, each with the time of its first claim. That claim evicts the owner, which starts
/// the expiry interval. The session must not expire before the next claim. Every node derives this from the log, and none stores it.
#[derive(Default)]
pub(super) struct Takeovers(FxHashMap<u64, u64>);

impl Takeovers {
    fn note(&mut self, op: &MqttOp, applied: Applied) {
        let MqttOp::Connect { owner, now_ms, .. } = op else { return };
        if applied == Applied::Changed {
            self.0.remove(&owner.connection);
        } else {
            self.0.insert(owner.connection, *now_ms);
        }
    }

    pub(super) fn remove_abandoned(&mut self) {
        let now_ms = clock::now_ms();
        self.0.retain(|_, began_ms| now_ms < began_ms.saturating_add(CLAIM_TIMEOUT_MS));
        topology::shrink_if_sparse(&mut self.0);
    }

    /// The time up to which sessions may expire.
    fn expiry_time(&self, now_ms: u64) -> u64 {
        self.0.values().copied().fold(now_ms, u64::min)
    }
}

impl ReplicatedMetadata {
    /// Closes the MQTT connections of a node without a majority. The protocol has no other way to make a device try another node.
    pub(super) fn close_mqtt_without_leader(&mut self, now: Instant) {
        if self.leads || self.leader.is_some() {
            self.had_leader_at = now;
        }
        if now < self.had_leader_at + self.peers.timeouts().scale(LEADERLESS_TIMEOUT) {
            return;
        }
        self.had_leader_at = now;
        for vhost in self.shards.directory().vhosts() {
            let owners: Vec<_> = vhost.mqtt().sessions().filter_map(|(_, session)| session.owner).collect();
            for owner in owners.iter().filter(|owner| owner.node == self.peers.owner_node()) {
                let handle = self.connections.lock().get(&owner.connection).cloned();
                handle.inspect(|handle| handle.close_in_bulk("this node cannot reach a majority".into()));
            }
        }
    }

    /// Makes a change of a subscription or a retained message depend on its MQTT connection still owning the session.
    pub(super) fn fence_mqtt_request(&self, change: &Change, requester: &ConnectionHandle) -> Option<Change> {
        let info = requester.info.get().filter(|info| matches!(info.protocol, ProtocolKind::Mqtt { .. }))?;
        let needs_fence = match &change.op {
            Op::Cluster(op) => matches!(**op, ClusterOp::Mqtt(MqttOp::TryRetain { .. })),
            op => matches!(op, Op::BindQueue(_) | Op::UnbindQueue(_)),
        };
        // A single node applies all changes in the order of their requests.
        if !needs_fence || self.peers.is_single_node() || !self.peers.all_support(FeatureLevel::EXACTLY_ONCE) {
            return None;
        }
        let AMQPValue::LongString(client_id) = info.client_properties.get("client_id")? else { return None };
        let op = Fence::Owner(requester.id.0).guard(str::from_utf8(client_id.as_bytes()).ok()?, change)?;
        Some(Change { vhost: change.vhost.clone(), op: op.into() })
    }

    pub(super) fn apply_mqtt(
        &mut self,
        vhost: &Vhost,
        op: &MqttOp,
        id: QueueId,
        cause: Cause<'_>,
    ) -> Result<Applied, Exception> {
        let (applied, effects) = mqtt::apply(vhost, op, cause);
        self.apply_mqtt_effects(effects);
        self.mqtt_takeovers.note(op, applied);
        match op.fenced_change() {
            None => Ok(applied),
            // Accepted corruption can have removed the change that met the condition.
            Some(change) if applied == Applied::Changed || self.has_gaps => self.apply(&change, id, cause),
            Some(change) => {
                if let Op::Cluster(op) = &change.op
                    && let ClusterOp::Mqtt(op) = &**op
                {
                    self.mqtt_takeovers.note(op, Applied::Unchanged);
                }
                let text = "the MQTT session changed while the request was in flight";
                Err(Exception::new(ReplyCode::ResourceLocked, text, MethodId::NONE))
            }
        }
    }

    pub(super) fn delete_mqtt_sessions_of(&mut self, user: &str, cause: Cause<'_>) {
        for vhost in self.shards.directory().vhosts() {
            self.apply_mqtt_effects(mqtt::delete_user(&vhost, user, cause));
        }
    }

    pub(super) fn add_to_mqtt_session(&mut self, vhost: &Vhost, queue: &str, cause: Cause<'_>) {
        self.apply_mqtt_effects(mqtt::queue_declared(vhost, queue, cause));
    }

    fn apply_mqtt_effects(&mut self, effects: mqtt::Effects) {
        // Before the queues go, so that a connection reports the eviction and not the loss of a queue.
        for (connection, eviction) in effects.evicted {
            let handle = self.connections.lock().get(&connection).cloned();
            handle.inspect(|handle| handle.mailbox.send(Event::Close(eviction.text().into())));
        }
        effects.deleted.iter().for_each(|record| self.forget(record));
        effects.reconfigured.iter().for_each(|record| self.shards.queue_settings_changed(record));
        if effects.has_wills {
            self.shards.directory().mqtt_wills_changed().notify_one();
        }
    }

    /// On the leader: ends the connections of nodes that are down, and removes what has expired.
    pub(super) fn reconcile_mqtt(&mut self, is_down: impl Fn(OwnerNode) -> bool) {
        if !self.time.has_time() {
            return;
        }
        let (now_ms, latest_ms) = clock::bounds_ms();
        let now_ms = self.mqtt_takeovers.expiry_time(now_ms);
        for vhost in self.shards.directory().vhosts() {
            let state = vhost.mqtt();
            let down = state.owner_nodes().into_iter().filter(|&(run, member)| is_down(OwnerNode { run, member }));
            let down = down.map(|(run, _)| MqttOp::NodeDown { run, now_ms: latest_ms });
            for op in down.chain(state.has_expired(now_ms).then_some(MqttOp::Expire { now_ms })) {
                self.conclude_change(&Change { vhost: vhost.name().into(), op: op.into() });
            }
        }
    }
}

/// Whether a restart of a single node undoes the op anyway: it concerns a session without a will that ends with its connection.
pub(super) fn is_transient(vhost: &Vhost, op: &MqttOp) -> bool {
    let (MqttOp::Connect { client_id, expiry_secs: 0, will: None, .. }
    | MqttOp::Disconnect { client_id, expiry_secs: 0, .. }) = op
    else {
        return false;
    };
    let state = vhost.mqtt();
    let is_durable = |name: &String| vhost.read().find_queue(name).is_some_and(|record| record.durable);
    let is_plain =
        |session: &mqtt::Session| session.expiry_secs == 0 && session.will.is_none() && session.shared.is_empty();
    state.session(client_id).is_none_or(is_plain)
        && !state.has_pending_will(client_id)
        && !mqtt::session_queues(client_id).iter().any(is_durable)
}
