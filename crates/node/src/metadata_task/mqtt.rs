//! MQTT sessions in the metadata: the effects of their changes, and the changes that the leader initiates.

use std::time::Duration;

use inboxes::Event;
use metadata::events::Cause;
use metadata::mqtt::{self, MqttOp};
use metadata::{Applied, Change, OwnerNode, Vhost};
use runtime::clock;
use tokio::time::Instant;

use super::ReplicatedMetadata;

/// How long a node keeps its MQTT clients without a metadata leader. An election takes far less.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(10);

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
                handle.inspect(|handle| handle.mailbox.send(Event::Close("this node cannot reach a majority".into())));
            }
        }
    }

    pub(super) fn apply_mqtt(&mut self, vhost: &Vhost, op: &MqttOp, cause: Cause<'_>) -> Applied {
        let (applied, effects) = mqtt::apply(vhost, op, cause);
        self.apply_mqtt_effects(effects);
        applied
    }

    pub(super) fn delete_mqtt_sessions_of(&mut self, user: &str, cause: Cause<'_>) {
        for vhost in self.shards.directory().vhosts() {
            self.apply_mqtt_effects(mqtt::delete_user(&vhost, user, cause));
        }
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
