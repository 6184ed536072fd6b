//! Protects existing MQTT sessions from a restore. Only a CONNECT loads and authorizes the stored subscriptions of a session.

use std::collections::{BTreeMap, BTreeSet};

use amqp::ReplyCode;
use backup::QueueKind;
use backup::definitions::{MQTT_SESSIONS, items, reconcile};
use backup::protocol::{IfExists, Report, RestorePlan};
use inboxes::FeatureLevel;
use metadata::Change;
use metadata::mqtt::{Fence, MqttOp, NEVER_EXPIRES, client_of_queue, session_queues, shared_queue};
use runtime::clock;
use serde_json::Value;

use super::connected_clients::column;
use super::merged_policies::restrict_to_merge;
use crate::Admin;

/// A virtual host and a queue name.
type QueueName = [String; 2];
/// A virtual host, a client ID, a queue name, and a binding key. The key of a shared subscription is empty.
type Subscription = [String; 4];
/// Seconds, by virtual host and client ID.
type ExpiryIntervals = BTreeMap<[String; 2], u32>;

const CONNECTED: &str = "whose MQTT client is connected and may lack access to its topics";
const OFFLINE: &str = "whose MQTT client has other subscriptions now and may lack access to its topics";
const WITHOUT_BINDINGS: &str = "whose MQTT subscriptions are left out, so that its client must begin a new session";
const WITHOUT_MEMBERS: &str = "whose MQTT clients no longer have that shared subscription";

/// The MQTT sessions at the start of a restore, and their effect on its plan.
#[derive(Default)]
pub(super) struct MqttPlan {
    /// The reason for each omitted queue, by its ID in the backup.
    pub(super) withheld: BTreeMap<u64, &'static str>,
    /// The queues of the existing sessions. A client that reconnects while its queue is deleted loses the rest of its session.
    pub(super) session_queues: BTreeSet<QueueName>,
    /// The queues that must get no other subscriptions, each with the reason.
    protected: BTreeMap<QueueName, &'static str>,
    /// The queues whose connections would deliver a message of a forbidden topic. Only a resumed session checks each message.
    unchecked: BTreeSet<QueueName>,
    /// The queues that get other subscriptions.
    changed: BTreeSet<QueueName>,
    /// The IDs of the connections that own a session.
    connections: BTreeSet<u64>,
    /// The subscriptions in a merged backup. Their clients can have made them after they last used this cluster.
    merged: BTreeSet<Subscription>,
    /// The expiry intervals of the sessions in a merged backup.
    renewed: ExpiryIntervals,
}

fn fields<const N: usize>(item: &Value, names: [&str; N]) -> [String; N] {
    names.map(|name| item[name].as_str().unwrap_or_default().to_owned())
}

fn bound_queue(binding: &Value) -> Option<QueueName> {
    (binding["destination_type"] == "queue").then(|| fields(binding, ["vhost", "destination"]))
}

fn queues_of(vhost: &str, client_id: &str) -> [QueueName; 2] {
    session_queues(client_id).map(|queue| [vhost.to_owned(), queue])
}

fn shared_filters(session: &Value) -> impl Iterator<Item = &str> {
    session["shared_subscriptions"].as_object().into_iter().flatten().map(|(filter, _)| filter.as_str())
}

fn shared_queues(definitions: &Value) -> BTreeSet<QueueName> {
    let mut queues = BTreeSet::new();
    for session in items(definitions, MQTT_SESSIONS) {
        let [vhost] = fields(session, ["vhost"]);
        queues.extend(shared_filters(session).map(|filter| [vhost.clone(), shared_queue(filter)]));
    }
    queues
}

fn subscriptions(definitions: &Value) -> BTreeSet<Subscription> {
    let own = items(definitions, "bindings").iter().filter_map(|binding| {
        let ([vhost, queue], [key]) = (bound_queue(binding)?, fields(binding, ["routing_key"]));
        Some([vhost, client_of_queue(&queue)?.to_owned(), queue, key])
    });
    let shared = items(definitions, MQTT_SESSIONS).iter().flat_map(|session| {
        let [vhost, client_id] = fields(session, ["vhost", "client_id"]);
        shared_filters(session).map(move |it| [vhost.clone(), client_id.clone(), shared_queue(it), String::new()])
    });
    own.chain(shared).collect()
}

/// The sessions in the definitions. Only those with shared subscriptions have an entry of their own, and the others consist of their queues.
fn expiry_intervals(definitions: &Value) -> ExpiryIntervals {
    let seconds = |value: Option<u64>| value.and_then(|it| u32::try_from(it).ok()).unwrap_or(NEVER_EXPIRES);
    let of_queues = items(definitions, "queues").iter().filter_map(|queue| {
        let [vhost, name] = fields(queue, ["vhost", "name"]);
        let expiry_secs = queue["arguments"]["x-expires"].as_u64().map(|ms| ms.div_ceil(1000));
        Some(([vhost, client_of_queue(&name)?.to_owned()], seconds(expiry_secs)))
    });
    let of_sessions = items(definitions, MQTT_SESSIONS).iter();
    let of_sessions =
        of_sessions.map(|it| (fields(it, ["vhost", "client_id"]), seconds(it["expiry_seconds"].as_u64())));
    of_queues.chain(of_sessions).collect()
}

fn retain(definitions: &mut Value, section: &str, keep: impl FnMut(&Value) -> bool) {
    if let Some(Value::Array(items)) = definitions.get_mut(section) {
        items.retain(keep);
    }
}

/// The queues that lose a binding in a merge.
fn partly_bound_queues(plan: &RestorePlan, existing: &Value) -> BTreeSet<QueueName> {
    if plan.if_exists != IfExists::Merge {
        return BTreeSet::new();
    }
    let mut document = plan.manifest.definitions.clone();
    reconcile(&mut document, existing, false);
    let bindings = items(&document, "bindings").to_vec();
    restrict_to_merge(&mut document, &plan.policies, existing);
    let kept: BTreeSet<_> = items(&document, "bindings").iter().map(Value::to_string).collect();
    bindings.iter().filter(|binding| !kept.contains(&binding.to_string())).filter_map(bound_queue).collect()
}

impl Admin {
    fn survey_mqtt_sessions(&self, plan: &RestorePlan, queues: &BTreeSet<QueueName>) -> MqttPlan {
        let mut mqtt = MqttPlan::default();
        for vhost in self.node.directory().vhosts() {
            let permissions = self.select_topic_permissions(None, Some(vhost.name()));
            let restricted: BTreeSet<_> = permissions.iter().map(|row| column(row, "user")).collect();
            let state = vhost.mqtt();
            for (client_id, session) in state.sessions() {
                let own = queues_of(vhost.name(), client_id);
                let is_restricted = state.user(client_id).is_none_or(|user| restricted.contains(user));
                mqtt.session_queues.extend(own.clone());
                if let Some(owner) = session.owner.filter(|owner| !self.node.peers().has_ended(owner.node)) {
                    mqtt.connections.insert(owner.connection);
                    mqtt.unchecked.extend(own.iter().filter(|_| is_restricted && !session.is_resumed).cloned());
                    mqtt.protected.extend(own.map(|queue| (queue, CONNECTED)));
                } else if is_restricted
                    && !plan.selects_queues
                    && (!session.shared.is_empty() || own.iter().any(|queue| queues.contains(queue)))
                {
                    // With one forbidden subscription, the client could not connect to receive its messages.
                    mqtt.protected.extend(own.map(|queue| (queue, OFFLINE)));
                }
            }
        }
        mqtt
    }

    /// Removes the sessions, subscriptions and queues from a plan that would harm an existing session.
    pub(super) fn plan_mqtt_sessions(&self, plan: &mut RestorePlan, existing: &Value) -> MqttPlan {
        let queues: BTreeSet<_> = items(existing, "queues").iter().map(|it| fields(it, ["vhost", "name"])).collect();
        let mut mqtt = self.survey_mqtt_sessions(plan, &queues);
        if plan.if_exists == IfExists::Merge {
            mqtt.merged = subscriptions(&plan.manifest.definitions);
            mqtt.renewed = expiry_intervals(&plan.manifest.definitions);
        }
        for [vhost, queue] in partly_bound_queues(plan, existing) {
            // The client would resume the new session, and would not subscribe again.
            let own = client_of_queue(&queue).map(|client_id| queues_of(&vhost, client_id));
            let new = own.filter(|own| !own.iter().any(|it| queues.contains(it) || mqtt.session_queues.contains(it)));
            mqtt.protected.extend(new.into_iter().flatten().map(|queue| (queue, WITHOUT_BINDINGS)));
        }
        let (definitions, entries) = (&mut plan.manifest.definitions, &plan.manifest.queues);
        let shared = shared_queues(definitions);
        retain(definitions, MQTT_SESSIONS, |session| {
            let [vhost, client_id] = fields(session, ["vhost", "client_id"]);
            let own = queues_of(&vhost, &client_id);
            let is_new = !mqtt.session_queues.contains(&own[0]) && !mqtt.protected.contains_key(&own[0]);
            mqtt.changed.extend(own.into_iter().filter(|_| is_new));
            is_new
        });
        // Only the departure of its last member deletes the queue of a shared subscription.
        let with_members = &shared_queues(definitions) | &shared_queues(existing);
        let abandoned = shared.difference(&with_members).map(|queue| (queue.clone(), WITHOUT_MEMBERS));
        let mut withheld: BTreeMap<_, _> = abandoned.chain(mqtt.protected.clone()).collect();
        withheld.retain(|queue, _| !queues.contains(queue));
        let filled = entries.iter().filter(|it| !it.live.is_empty()).map(|it| [it.vhost.clone(), it.name.clone()]);
        withheld.extend(filled.filter(|queue| mqtt.unchecked.contains(queue)).map(|queue| (queue, CONNECTED)));

        let route = |binding: &Value| fields(binding, ["vhost", "destination", "source", "routing_key"]);
        let routes: BTreeSet<_> = items(existing, "bindings").iter().map(route).collect();
        retain(definitions, "bindings", |binding| {
            let Some(queue) = bound_queue(binding) else { return true };
            let is_new = !routes.contains(&route(binding));
            if let Some(&reason) = mqtt.protected.get(&queue).or_else(|| withheld.get(&queue)) {
                withheld.extend(is_new.then_some((queue, reason)));
                return false;
            }
            mqtt.changed.extend(is_new.then_some(queue));
            true
        });
        retain(definitions, "queues", |queue| !withheld.contains_key(&fields(queue, ["vhost", "name"])));
        let entries = entries.iter().filter(|entry| entry.kind == QueueKind::Queue);
        mqtt.withheld =
            entries.filter_map(|it| Some((it.id, *withheld.get(&[it.vhost.clone(), it.name.clone()])?))).collect();
        mqtt
    }

    /// Restarts the expiry interval of the offline sessions that a merged backup has too. Their clients can have used the other cluster last.
    pub(super) async fn renew_merged_sessions(&mut self, mqtt: &MqttPlan) -> anyhow::Result<()> {
        if mqtt.renewed.is_empty() || !self.node.peers().all_support(FeatureLevel::INCOMPLETE_SESSIONS) {
            return Ok(());
        }
        let renewal = |([vhost, client_id], expiry_secs): (&[String; 2], &u32)| {
            let mut session =
                self.node.vhost(vhost)?.mqtt().session(client_id).filter(|it| it.owner.is_none())?.clone();
            let fence = Fence::OfflineSince(session.disconnected_at_ms);
            session.disconnected_at_ms = session.disconnected_at_ms.max(clock::latest_ms());
            session.expiry_secs = session.expiry_secs.max(*expiry_secs);
            let change = |op: MqttOp| Change { vhost: vhost.as_str().into(), op: op.into() };
            let restore = change(MqttOp::RestoreSession { client_id: client_id.as_str().into(), session });
            fence.guard(client_id, &restore).map(change)
        };
        let changes = mqtt.renewed.iter().filter_map(renewal).collect();
        // The fence fails if the client has connected meanwhile, which renews the session too.
        let mut errors = self.link.changes(changes).await.into_iter().filter_map(Result::err);
        match errors.find(|error| error.code != ReplyCode::ResourceLocked) {
            Some(error) => Err(crate::AdminError::from(error).into()),
            None => Ok(()),
        }
    }

    /// Makes the clients whose merged subscriptions were left out subscribe again. The definitions must be imported.
    pub(super) async fn mark_incomplete_sessions(
        &mut self,
        mqtt: &MqttPlan,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        if mqtt.merged.is_empty() || !self.node.peers().all_support(FeatureLevel::INCOMPLETE_SESSIONS) {
            return Ok(());
        }
        let present = subscriptions(&self.export_exact_definitions());
        let mut clients: BTreeSet<_> = mqtt.merged.difference(&present).map(|[vhost, id, ..]| (vhost, id)).collect();
        // A connection that got no Session Present expects no earlier subscription.
        let may_resume = |session: &metadata::mqtt::Session| session.owner.is_none() || session.is_resumed;
        clients.retain(|(vhost, id)| {
            self.node.vhost(vhost).is_some_and(|it| it.mqtt().session(id).is_none_or(may_resume))
        });
        let changes = clients.into_iter().map(|(vhost, id)| Change {
            vhost: vhost.as_str().into(),
            op: MqttOp::SetIncomplete { client_id: id.as_str().into(), connection: None, is_incomplete: true }.into(),
        });
        let mut marked = 0;
        for result in self.link.changes(changes.collect()).await {
            marked += usize::from(result.map_err(crate::AdminError::from)? == metadata::Applied::Changed);
        }
        if marked > 0 {
            report.notes.push(format!(
                "warning: {marked} MQTT sessions lack subscriptions of the backup. Their clients get no Session Present, and must subscribe again"
            ));
        }
        Ok(())
    }

    /// Closes the connections that began after `mqtt` was planned and whose sessions the restore changes.
    /// Their next CONNECT loads and authorizes the whole session. The definitions must be imported.
    pub(super) async fn close_late_mqtt_clients(
        &mut self,
        plan: &RestorePlan,
        mut mqtt: MqttPlan,
        report: &mut Report,
    ) {
        for session in items(&plan.manifest.definitions, MQTT_SESSIONS) {
            let [vhost, client_id] = fields(session, ["vhost", "client_id"]);
            let found = self.node.vhost(&vhost).and_then(|it| it.mqtt().session(&client_id).cloned());
            if found.is_some_and(|found| shared_filters(session).any(|filter| !found.shared.contains_key(filter))) {
                let [vhost, client_id] = [vhost.escape_debug(), client_id.escape_debug()];
                report.problems.push(format!(
                    "the shared subscriptions of MQTT client '{client_id}' in vhost '{vhost}', which connected during the \
                     restore and must subscribe again"
                ));
            }
        }
        let accepted: BTreeSet<_> = report.accepted.iter().copied().collect();
        let filled = plan.manifest.queues.iter().filter(|it| accepted.contains(&it.id) && !it.live.is_empty());
        mqtt.changed.extend(filled.map(|it| [it.vhost.clone(), it.name.clone()]));
        if self.node.directory().vhosts().iter().all(|vhost| vhost.mqtt().sessions().next().is_none()) {
            return;
        }
        // An imported session can overwrite the claim of a connection, so the sessions do not name all of them.
        for connection in self.connections().await {
            let mut properties = connection.client_properties.as_array().into_iter().flatten();
            let Some(client_id) = properties.find(|it| it[0] == "client_id").and_then(|it| it[2].as_str()) else {
                continue;
            };
            let Some(vhost) = self.node.vhost(&connection.vhost) else { continue };
            let owner = vhost.mqtt().session(client_id).and_then(|session| session.owner);
            // This includes a clean session. Its exclusive queue gets the bindings that the import planned before that queue existed.
            let is_changed = |queue: &QueueName| mqtt.changed.contains(queue);
            if connection.protocol.contains("MQTT")
                && owner.is_none_or(|owner| !mqtt.connections.contains(&owner.connection))
                && queues_of(vhost.name(), client_id).iter().any(is_changed)
                && self.close_connection(&connection.pid, "a restore has changed the MQTT session").await.is_ok()
            {
                let [vhost, client_id] = [vhost.name(), client_id].map(str::escape_debug);
                report.notes.push(format!(
                    "warning: disconnected MQTT client '{client_id}' in vhost '{vhost}', which connected while its session was restored"
                ));
            }
        }
    }
}
