//! What a node has, as definitions.

use amqp::FieldTable;
use backup::definitions::MQTT_SESSIONS;
use metadata::Vhost;
use serde_json::{Map, Value, json};
use topology::policy::Author;
use topology::{BindingView, Topology, values};

use super::extensions::{MqttExport, add_encoded_arguments};
use crate::queues::destination_kind;
use crate::{Admin, AdminError};

/// Adds an item with arguments to its section.
type Push = fn(&mut Vec<Value>, Value, &FieldTable);

impl Admin {
    /// The definitions of the whole node.
    #[must_use]
    pub fn export_definitions(&self) -> Value {
        self.export_definitions_for("")
    }

    /// The same for a caller that returns only the part for `vhost`, which the audit record names.
    #[must_use]
    pub fn export_definitions_for(&self, vhost: &str) -> Value {
        self.audit("definitions.export", vhost, "").succeeded();
        self.export_with(|section, item, _| section.push(item))
    }

    /// The same for a backup, with the exact types and bytes of all arguments.
    pub(crate) fn export_exact_definitions(&self) -> Value {
        self.export_with(push_exact)
    }

    fn export_with(&self, push: Push) -> Value {
        let settings = self.node.settings();
        let mut vhosts = self.node.directory().vhosts();
        vhosts.sort_unstable_by(|a, b| a.name().cmp(b.name()));
        let (mut queues, mut exchanges, mut bindings) = (Vec::new(), Vec::new(), Vec::new());
        let mut mqtt_sessions = Vec::new();
        for vhost in &vhosts {
            let mqtt = MqttExport::of(vhost);
            mqtt_sessions.extend(mqtt.sessions());
            let topology = vhost.read();
            // Such a queue means nothing without its connections.
            let is_omitted = |name: &str| {
                mqtt.is_transient(name) || topology.find_queue(name).is_some_and(|it| it.exclusive_owner.is_some())
            };
            export_queues(&topology, is_omitted, &mut queues, push);
            export_exchanges(&topology, &mut exchanges, push);
            let is_exported = |binding: &BindingView<'_>| {
                binding.destination_kind != topology::DestinationKind::Queue || !is_omitted(binding.destination)
            };
            export_bindings(&topology, topology.bindings().filter(is_exported), &mut bindings, push);
        }
        // Limits are exported twice. RabbitMQ imports them only from the `vhost-limits` parameters.
        let parameters = self.parameters().into_iter();
        let mut document = json!({
            "rabbit_version": settings.product_version,
            "rabbitmq_version": settings.product_version,
            "product_name": "WarrenMQ",
            "product_version": env!("CARGO_PKG_VERSION"),
            "rabbitmq_definition_format": "cluster",
            "original_cluster_name": self.node.cluster_name(),
            "users": self.user_records(),
            "vhosts": vhosts.iter().map(|vhost| self.export_vhost(vhost)).collect::<Vec<_>>(),
            "permissions": self.permissions(),
            "topic_permissions": self.topic_permissions(),
            "parameters": parameters.chain(self.operator_policies()).collect::<Vec<_>>(),
            "global_parameters": self.global_parameters(),
            "policies": self.policies(Author::User),
            "queues": queues,
            "exchanges": exchanges,
            "bindings": bindings,
        });
        if !mqtt_sessions.is_empty() {
            document[MQTT_SESSIONS] = mqtt_sessions.into();
        }
        self.export_policy_selection(&mut document);
        document
    }

    fn export_vhost(&self, vhost: &Vhost) -> Value {
        let info = vhost.info();
        let info = info.as_deref().cloned().unwrap_or_default();
        let tags: Value = info.tags.iter().map(|tag| Value::from(tag.as_ref())).collect();
        let mut metadata = Map::new();
        metadata.insert("description".to_owned(), info.description.as_ref().into());
        metadata.insert("tags".to_owned(), tags.clone());
        if let Some(kind) = info.default_queue_type.as_deref() {
            metadata.insert("default_queue_type".to_owned(), kind.into());
        }
        if info.protected {
            metadata.insert("protected_from_deletion".to_owned(), true.into());
        }
        let limits = self.vhost_limits(vhost.name()).ok().filter(Value::is_object).unwrap_or_else(|| json!({}));
        json!({
            "name": vhost.name(), "description": info.description.as_ref(), "tags": tags,
            "metadata": metadata, "limits": limits,
        })
    }

    /// Operator policies are parameters in the document, too.
    fn operator_policies(&self) -> Vec<crate::Row> {
        let parameters = self.node.directory().parameters();
        let operators = parameters.iter().filter(|(_, component, ..)| *component == topology::policy::OPERATOR_POLICY);
        let rows = operators.map(|(vhost, component, name, value)| {
            crate::row([
                ("vhost", vhost.into()),
                ("component", component.into()),
                ("name", name.into()),
                ("value", value.clone()),
            ])
        });
        rows.collect()
    }
}

fn push_exact(section: &mut Vec<Value>, mut item: Value, arguments: &FieldTable) {
    add_encoded_arguments(&mut item, arguments);
    section.push(item);
}

fn export_queues(topology: &Topology, is_omitted: impl Fn(&str) -> bool, out: &mut Vec<Value>, push: Push) {
    for queue in topology.queues().filter(|queue| !is_omitted(&queue.name)) {
        let mut item = json!({
            "name": &*queue.name,
            "vhost": topology.vhost(),
            "type": queue.kind.name(),
            "durable": queue.durable,
            "auto_delete": queue.auto_delete,
            "arguments": values::object(&queue.arguments),
        });
        super::queue_state::export(queue, &mut item);
        if queue.has_implicit_type {
            item["implicit_type"] = true.into();
        }
        push(out, item, &queue.arguments);
    }
}

fn export_exchanges(topology: &Topology, out: &mut Vec<Value>, push: Push) {
    let own = |name: &str| !name.is_empty() && !name.starts_with("amq.");
    for exchange in topology.exchanges().filter(|exchange| own(&exchange.name)) {
        let item = json!({
            "name": &*exchange.name,
            "vhost": topology.vhost(),
            "type": exchange.kind.name(),
            "durable": exchange.durable,
            "auto_delete": exchange.auto_delete,
            "internal": exchange.internal,
            "arguments": values::object(&exchange.arguments),
        });
        push(out, item, &exchange.arguments);
    }
}

fn export_bindings<'a>(
    topology: &Topology,
    bindings: impl Iterator<Item = BindingView<'a>>,
    out: &mut Vec<Value>,
    push: Push,
) {
    for binding in bindings {
        let item = json!({
            "source": binding.source,
            "vhost": topology.vhost(),
            "destination": binding.destination,
            "destination_type": destination_kind(binding.destination_kind),
            "routing_key": binding.routing_key,
            "arguments": values::object(binding.arguments),
        });
        push(out, item, binding.arguments);
    }
}

/// An error that names the document.
pub(super) fn not_definitions(what: impl std::fmt::Display) -> AdminError {
    AdminError::Invalid(format!("invalid definitions: {what}"))
}
