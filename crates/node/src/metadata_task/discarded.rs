//! Saves the definitions and retained MQTT messages of log entries that a leader is about to replace, as a backup.
//!
//! Normally such changes were never acknowledged. They may have been if another node was restored from an older copy. A backup cannot
//! express a deletion, so a deletion only cancels an earlier change of the same entries.

use std::collections::BTreeMap;

use backup::definitions::{PAUSED, PREVIOUS_ARGUMENTS};
use backup::{Manifest, RetainedMessage};
use durable::METADATA;
use metadata::mqtt::{MqttOp, Retained};
use metadata::{AdminOp, Binding, CLUSTER_NAME, Change, ClusterOp, Directory, Op, PLACE_BITS, VHOST_MAKER};
use queue::QueueId;
use serde_json::{Map, Value, json};
use shards::ShardContext;
use storage::{Index, StorageError};
use topology::auth::{HashAlgorithm, PasswordHash};
use topology::policy::POLICY;
use topology::values;

use super::items::Items;

/// A retained message as a backup has it.
#[must_use]
pub fn retained_for_backup(vhost: &str, topic: &str, retained: &Retained) -> RetainedMessage {
    RetainedMessage {
        vhost: vhost.to_owned(),
        topic: topic.to_owned(),
        qos: retained.message.qos,
        properties: retained.message.properties.clone(),
        payload: retained.message.payload.clone(),
        expires_at_ms: Some(retained.expires_at_ms).filter(|at| *at != u64::MAX),
    }
}

/// Writes the backup, unless the entries add nothing durable.
pub(super) fn write_backup(context: &ShardContext, first: Index, last: Index) -> Result<(), StorageError> {
    let (store, directory, mut additions) = (context.store(), context.directory(), Additions::default());
    let on_error = |error| shards::discarded::skip_if_lost(context, error);
    durable::for_each_readable_entry(store.log(), METADATA, (first, last), on_error, |entry| {
        if entry.tag == cluster::PROPOSED_TAG {
            for (place, (.., change)) in (0..).zip(Items::new(&entry.payload).into_iter().flatten().flatten()) {
                additions.apply(&change, QueueId(entry.index.0 << PLACE_BITS | place), directory);
            }
        }
    })?;
    for (queue, (vhost, name)) in &additions.queues {
        shards::discarded::write_name(store, *queue, vhost, name)?;
    }
    let Some(manifest) = additions.into_manifest() else { return Ok(()) };
    let term = store.log().term(METADATA, first).map_or(0, |term| term.0);
    let name = format!("definitions-{term}-{}.wmqbackup", first.0);
    let contents = manifest.to_file().map_err(StorageError::io("encode", &name))?;
    let path = shards::discarded::write_file(store, &name, [contents])?;
    tracing::warn!(file = %path.display(), "saved definitions or retained MQTT messages that the cluster lacks");
    Ok(())
}

/// What a sequence of changes creates or sets.
#[derive(Default)]
struct Additions {
    /// The items of a definitions document, by section, virtual host and identifying fields.
    definitions: BTreeMap<(&'static str, String, Vec<String>), Value>,
    /// The virtual hosts and names of the declared queues.
    queues: BTreeMap<QueueId, (String, String)>,
    /// By virtual host and topic.
    retained: BTreeMap<(String, String), RetainedMessage>,
    /// The records that these changes have set or deleted, by virtual host and user.
    records: BTreeMap<(String, Option<Box<str>>), Option<AdminOp>>,
}

impl Additions {
    /// Sets an item, or removes it if there is none.
    fn set(&mut self, section: &'static str, vhost: &str, key: &[&str], item: Option<Value>) {
        let key = (section, vhost.to_owned(), key.iter().map(|field| (*field).to_owned()).collect());
        match item {
            Some(item) => self.definitions.insert(key, item),
            None => self.definitions.remove(&key),
        };
    }

    /// `id` is the ID that the change gives to a new queue. `directory` names the queues that were declared earlier.
    fn apply(&mut self, Change { vhost, op }: &Change, id: QueueId, directory: &Directory) {
        match op {
            Op::DeclareExchange { name, kind, auto_delete, internal, arguments } => {
                let item = json!({
                    "vhost": vhost, "name": name, "type": kind.name(), "durable": true, "auto_delete": auto_delete,
                    "internal": internal, "arguments": values::object(arguments),
                });
                self.set("exchanges", vhost, &[name], Some(item));
            }
            Op::DeleteExchange { name, .. } => {
                self.set("exchanges", vhost, &[name], None);
                self.remove_bindings(vhost, "exchange", name);
            }
            Op::DeclareQueue(queue) | Op::RecreateQueue { declare: queue, .. } => {
                let item = json!({
                    "vhost": vhost, "name": queue.name, "durable": true, "auto_delete": queue.auto_delete,
                    "arguments": values::object(&queue.arguments),
                });
                self.set("queues", vhost, &[&queue.name], Some(item));
                self.queues.insert(id, (vhost.to_string(), queue.name.to_string()));
            }
            Op::DeleteQueue { id } => {
                let older = || directory.queue_record(*id).map(|record| record.name.to_string());
                if let Some(name) = self.queues.get(id).map(|(_, name)| name.clone()).or_else(older) {
                    self.set("queues", vhost, &[&name], None);
                    self.remove_bindings(vhost, "queue", &name);
                }
            }
            Op::BindQueue(binding) => self.set_binding(vhost, "queue", binding, true),
            Op::UnbindQueue(binding) => self.set_binding(vhost, "queue", binding, false),
            Op::BindExchange(binding) => self.set_binding(vhost, "exchange", binding, true),
            Op::UnbindExchange(binding) => self.set_binding(vhost, "exchange", binding, false),
            Op::Admin(op) if self.record_change(vhost, op) => self.apply_admin(vhost, op.unconditional()),
            Op::Admin(_) => {}
            Op::Cluster(op) => {
                if let ClusterOp::Mqtt(op) = &**op
                    && let Some(change) = op.fenced_change()
                {
                    self.apply(&change, id, directory);
                }
                if let ClusterOp::Mqtt(op) = &**op
                    && let MqttOp::Retain { topic, retained, .. } | MqttOp::TryRetain { topic, retained, .. } = op
                {
                    let key = (vhost.to_string(), topic.to_string());
                    match retained {
                        Some(retained) => self.retained.insert(key, retained_for_backup(vhost, topic, retained)),
                        None => self.retained.remove(&key),
                    };
                }
            }
            // The import of the exchange declares them again.
            Op::DeclareDelays { .. } => {}
        }
    }

    /// Removes the bindings that are deleted with this queue or exchange.
    fn remove_bindings(&mut self, vhost: &str, kind: &str, name: &str) {
        self.definitions.retain(|(section, owner, _), item| {
            let is_destination = item["destination_type"] == kind && item["destination"] == name;
            let is_source = kind == "exchange" && item["source"] == name;
            !(*section == "bindings" && owner == vhost && (is_destination || is_source))
        });
    }

    fn set_binding(&mut self, vhost: &str, kind: &str, binding: &Binding, is_bound: bool) {
        let item = json!({
            "vhost": vhost, "source": binding.source, "destination": binding.destination, "destination_type": kind,
            "routing_key": binding.routing_key, "arguments": values::object(&binding.arguments),
        });
        self.set("bindings", vhost, &[&item.to_string()], is_bound.then_some(item));
    }

    /// Tracks the records of users and virtual hosts. Returns `false` for a change whose condition is known to fail.
    fn record_change(&mut self, vhost: &str, op: &AdminOp) -> bool {
        let (user, record) = match op.unconditional() {
            put @ AdminOp::PutUser { name, .. } => (Some(name.clone()), Some(put.clone())),
            AdminOp::DeleteUser { name } => (Some(name.clone()), None),
            put @ AdminOp::PutVhost(_) => (None, Some(put.clone())),
            AdminOp::DeleteVhost => (None, None),
            _ => return true,
        };
        let key = (vhost.to_owned(), user);
        if let (AdminOp::Conditional { expected, .. }, Some(current)) = (op, self.records.get(&key))
            && expected.as_deref() != current.as_ref()
        {
            return false;
        }
        self.records.insert(key, record);
        true
    }

    fn apply_admin(&mut self, vhost: &str, op: &AdminOp) {
        match op {
            AdminOp::PutVhost(info) => {
                let item = json!({
                    "name": vhost, "description": info.description, "tags": info.tags,
                    "default_queue_type": info.default_queue_type, "protected_from_deletion": info.protected,
                });
                self.set("vhosts", vhost, &[], Some(item));
            }
            AdminOp::DeleteVhost => {
                self.definitions.retain(|(_, owner, _), _| owner != vhost);
                self.retained.retain(|(owner, _), _| owner != vhost);
            }
            AdminOp::PutUser { name, password, tags } => {
                let algorithm = password.as_ref().map_or(HashAlgorithm::default(), PasswordHash::algorithm);
                let item = json!({
                    "name": name, "password_hash": password.as_ref().map(PasswordHash::to_base64).unwrap_or_default(),
                    "hashing_algorithm": algorithm.module_name(), "tags": Vec::from_iter(tags.iter().map(|tag| tag.as_str())),
                });
                self.set("users", "", &[name], Some(item));
            }
            AdminOp::DeleteUser { name } => {
                self.set("users", "", &[name], None);
                self.definitions.retain(|_, item| item["user"] != **name);
            }
            AdminOp::SetPermissions { user, configure, write, read } => {
                let item = json!({"vhost": vhost, "user": user, "configure": configure, "write": write, "read": read});
                self.set("permissions", vhost, &[user], Some(item));
            }
            AdminOp::ClearPermissions { user } => self.set("permissions", vhost, &[user], None),
            AdminOp::SetTopicPermissions { user, exchange, write, read } => {
                let item = json!({"vhost": vhost, "user": user, "exchange": exchange, "write": write, "read": read});
                self.set("topic_permissions", vhost, &[user, exchange], Some(item));
            }
            AdminOp::ClearTopicPermissions { user, exchange } => {
                self.definitions.retain(|(section, owner, _), item| {
                    let is_of_user = *section == "topic_permissions" && owner == vhost && item["user"] == **user;
                    !(is_of_user && exchange.as_ref().is_none_or(|exchange| item["exchange"] == **exchange))
                });
            }
            AdminOp::SetParameter { component, name, value } => {
                self.set_parameter(vhost, component, name, serde_json::from_str(value).ok());
            }
            AdminOp::ClearParameter { component, name } => self.set_parameter(vhost, component, name, None),
            AdminOp::FormerRoute { .. } | AdminOp::Conditional { .. } => {}
            AdminOp::SetQueuePaused { name, is_paused } => {
                self.set_queue_field(vhost, name, PAUSED, (*is_paused).into())
            }
            AdminOp::UpdateQueue { name, arguments, previous } => {
                self.set_queue_field(vhost, name, "arguments", values::object(arguments));
                self.set_queue_field(vhost, name, PREVIOUS_ARGUMENTS, values::object(previous));
            }
        }
    }

    /// Changes a queue that these entries declared. A restore does not change the definition of an existing queue.
    fn set_queue_field(&mut self, vhost: &str, name: &str, field: &str, value: Value) {
        if let Some(item) = self.definitions.get_mut(&("queues", vhost.to_owned(), vec![name.to_owned()])) {
            item[field] = value;
        }
    }

    fn set_parameter(&mut self, vhost: &str, component: &str, name: &str, value: Option<Value>) {
        let (section, item) = match (vhost, component, value) {
            // Nodes set these themselves, or a definitions document has no section for them.
            ("", _, _) if !component.is_empty() || name == CLUSTER_NAME => return,
            (_, VHOST_MAKER, _) => return,
            ("", _, value) => ("global_parameters", value.map(|value| json!({"name": name, "value": value}))),
            (_, POLICY, Some(Value::Object(mut policy))) => {
                policy.extend([("vhost".to_owned(), vhost.into()), ("name".to_owned(), name.into())]);
                ("policies", Some(policy.into()))
            }
            (_, POLICY, _) => ("policies", None),
            (_, _, value) => {
                let item = |value| json!({"vhost": vhost, "component": component, "name": name, "value": value});
                ("parameters", value.map(item))
            }
        };
        self.set(section, vhost, &[component, name], item);
    }

    fn into_manifest(self) -> Option<Manifest> {
        if self.definitions.is_empty() && self.retained.is_empty() {
            return None;
        }
        let mut sections: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
        for ((section, ..), item) in self.definitions {
            sections.entry(section).or_default().push(item);
        }
        let sections: Map<_, _> = sections.into_iter().map(|(name, items)| (name.to_owned(), items.into())).collect();
        Some(Manifest {
            product_version: env!("CARGO_PKG_VERSION").into(),
            created_ms: runtime::clock::now_ms(),
            definitions: sections.into(),
            retained: self.retained.into_values().collect(),
            ..Manifest::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use amqp::FieldTable;
    use metadata::DeclareQueue;

    use super::*;

    #[test]
    fn a_binding_is_not_saved_if_its_queue_or_exchange_was_deleted() {
        let directory = crate::Settings::default().empty_directory();
        let bind = |source: &str, destination: &str| {
            let (source, destination, arguments) = (source.into(), destination.into(), FieldTable::default());
            Op::BindQueue(Binding { source, destination, routing_key: "".into(), arguments })
        };
        let (id, arguments) = (QueueId(7), FieldTable::default());
        let ops = [
            Op::DeclareQueue(DeclareQueue {
                id,
                shard: topology::ShardId(0),
                name: "deleted".into(),
                auto_delete: false,
                arguments,
            }),
            bind("kept", "deleted"),
            bind("deleted", "kept"),
            bind("kept", "kept"),
            Op::DeleteQueue { id },
            Op::DeleteExchange { name: "deleted".into(), if_unused: false },
        ];
        let mut additions = Additions::default();
        ops.into_iter().for_each(|op| additions.apply(&Change { vhost: "/".into(), op }, id, &directory));
        let definitions = additions.into_manifest().expect("one binding remains").definitions;
        let [binding] = backup::definitions::items(&definitions, "bindings") else { panic!("{definitions}") };
        assert_eq!([&binding["source"], &binding["destination"]], ["kept", "kept"]);
    }
}
