//! Keeps a restore from changing state that clients read only when they connect: publishing IDs and MQTT subscriptions.

use std::collections::{BTreeMap, BTreeSet};

use backup::definitions::items;
use backup::protocol::RestorePlan;
use backup::{Manifest, QueueKind};
use metadata::mqtt::session_queues;
use serde_json::Value;

use crate::{Admin, Row};

/// Named stream publishers, each as the stream's ID in the backup and the publisher's reference.
pub(super) type PublisherNames = BTreeSet<(u64, String)>;

fn fields<const N: usize>(item: &Value, names: [&str; N]) -> [String; N] {
    names.map(|name| item[name].as_str().unwrap_or_default().to_owned())
}

fn column<'a>(row: &'a Row, name: &str) -> &'a str {
    row.get(name).and_then(Value::as_str).unwrap_or_default()
}

/// The virtual host and the name of the queue that a binding leads to.
fn bound_queue(binding: &Value) -> Option<[String; 2]> {
    (binding["destination_type"] == "queue").then(|| fields(binding, ["vhost", "destination"]))
}

impl Admin {
    /// The number of stream protocol consumers, by the stream's ID in the backup. A shard counts only those of other protocols.
    pub(super) async fn count_stream_consumers(&mut self, plan: &RestorePlan) -> BTreeMap<u64, u64> {
        let streams = plan.manifest.queues.iter();
        let streams = streams.filter(|it| self.target_of(plan, it).is_some_and(|record| record.id.is_stream()));
        let ids: BTreeMap<_, _> = streams.map(|it| ([it.vhost.as_str(), it.name.as_str()], it.id)).collect();
        let rows = if ids.is_empty() { Vec::new() } else { self.stream_consumers().await };
        let mut counts = BTreeMap::new();
        for id in rows.iter().filter_map(|row| ids.get(&["vhost", "stream"].map(|name| column(row, name)))) {
            *counts.entry(*id).or_default() += 1;
        }
        counts
    }

    /// The publishers that use a stream of this cluster with a lower publishing ID than in the backup. With the ID of the backup,
    /// the stream would confirm their next messages and drop them as duplicates.
    pub(super) async fn publishers_behind_backup(&mut self, plan: &RestorePlan) -> PublisherNames {
        let entries = plan.manifest.queues.iter().filter(|entry| !entry.publishers.is_empty());
        let streams = entries.filter_map(|entry| Some((entry, self.target_of(plan, entry)?)));
        let streams: Vec<_> = streams.filter(|(_, record)| record.id.is_stream()).collect();
        let rows = if streams.is_empty() { Vec::new() } else { self.stream_publishers().await };
        let connected: BTreeSet<_> =
            rows.iter().map(|row| ["vhost", "stream", "reference"].map(|name| column(row, name))).collect();
        let mut behind = PublisherNames::new();
        for (entry, record) in streams {
            let stream = self.node.shards().stream(&record);
            for (reference, id) in &entry.publishers {
                let is_connected = connected.contains(&[&entry.vhost, &entry.name, reference].map(String::as_str));
                if stream.publisher_sequence(reference).map_or(is_connected, |current| current < *id) {
                    behind.insert((entry.id, reference.clone()));
                }
            }
        }
        behind
    }

    /// The session queues of the connected MQTT clients, by virtual host and name. The value tells whether the queue can take a message
    /// of any topic: the user may read all topics, or the session is resumed and so authorizes the messages that match no subscription.
    fn connected_mqtt_queues(&self) -> BTreeMap<[String; 2], bool> {
        let mut queues = BTreeMap::new();
        for vhost in self.node.directory().vhosts() {
            let permissions = self.select_topic_permissions(None, Some(vhost.name()));
            let restricted: BTreeSet<_> = permissions.iter().map(|row| column(row, "user")).collect();
            let state = vhost.mqtt();
            for (client_id, session) in state.sessions() {
                if session.owner.is_some_and(|owner| !self.node.peers().has_ended(owner.node)) {
                    let takes_any_topic =
                        session.is_resumed || state.user(client_id).is_some_and(|user| !restricted.contains(user));
                    queues.extend(
                        session_queues(client_id).map(|queue| ([vhost.name().to_owned(), queue], takes_any_topic)),
                    );
                }
            }
        }
        queues
    }

    /// Removes the subscriptions of connected MQTT clients from the definitions, because only a CONNECT authorizes stored ones.
    /// It also removes a client's queue if `existing` lacks that queue or one of its subscriptions, or if its messages could bypass
    /// a topic permission. Returns the IDs of those queues.
    pub(super) fn withhold_mqtt_subscriptions(&self, manifest: &mut Manifest, existing: &Value) -> BTreeSet<u64> {
        let connected = self.connected_mqtt_queues();
        let is_connected = |binding: &Value| bound_queue(binding).is_some_and(|queue| connected.contains_key(&queue));
        let route = |binding: &Value| fields(binding, ["vhost", "destination", "source", "routing_key"]);
        let routes: BTreeSet<_> = items(existing, "bindings").iter().filter(|it| is_connected(it)).map(route).collect();
        let mut withheld: BTreeSet<_> = connected.keys().cloned().collect();
        for queue in items(existing, "queues") {
            withheld.remove(&fields(queue, ["vhost", "name"]));
        }
        let filled =
            manifest.queues.iter().filter(|it| !it.live.is_empty()).map(|it| [it.vhost.clone(), it.name.clone()]);
        withheld.extend(filled.filter(|queue| connected.get(queue) == Some(&false)));
        if let Some(Value::Array(bindings)) = manifest.definitions.get_mut("bindings") {
            let removed = bindings.extract_if(.., |binding| is_connected(binding));
            withheld.extend(removed.filter(|it| !routes.contains(&route(it))).filter_map(|it| bound_queue(&it)));
        }
        if let Some(Value::Array(queues)) = manifest.definitions.get_mut("queues") {
            queues.retain(|queue| !withheld.contains(&fields(queue, ["vhost", "name"])));
        }
        let queues = manifest.queues.iter().filter(|entry| entry.kind == QueueKind::Queue);
        queues.filter(|it| withheld.contains(&[it.vhost.clone(), it.name.clone()])).map(|it| it.id).collect()
    }
}
