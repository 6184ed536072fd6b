//! A broker's definitions in a normal form, so that those of RabbitMQ and WarrenMQ can be compared.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use shovel::ENTRY_EXCHANGE_PREFIX;
use topology::policy::SKIPPING_VHOSTS_FIELD;

use crate::baseline::PARAMETER_PREFIX;
use crate::side::OWN_USER;

/// The component of dynamic shovels.
const SHOVEL: &str = "shovel";
pub(crate) const OPERATOR_POLICY: &str = "operator_policy";
pub(crate) const VHOST_LIMITS: &str = "vhost-limits";
const QUEUE_TYPE: &str = "x-queue-type";
pub(crate) const CLASSIC: &str = "classic";
pub(crate) const QUORUM: &str = "quorum";
pub(crate) const STREAM: &str = "stream";

/// A section of a definitions document. Objects can be created in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Section {
    Vhosts,
    Users,
    GlobalParameters,
    Parameters,
    Policies,
    Exchanges,
    /// RabbitMQ 4.3 requires the exchange to exist.
    TopicPermissions,
    /// A user without topic permissions can use every topic. Permissions are therefore created after them, and deleted before them.
    Permissions,
    Queues,
    Bindings,
}

impl Section {
    pub(crate) const ALL: [Self; 10] = [
        Self::Vhosts,
        Self::Users,
        Self::GlobalParameters,
        Self::Parameters,
        Self::Policies,
        Self::Exchanges,
        Self::TopicPermissions,
        Self::Permissions,
        Self::Queues,
        Self::Bindings,
    ];

    /// The name in the document, the fields that identify an object, and the fields that are compared.
    fn layout(self) -> (&'static str, &'static [&'static str], &'static [&'static str]) {
        match self {
            Self::Vhosts => ("vhosts", &["name"], &["metadata"]),
            Self::Users => ("users", &["name"], &["password_hash", "tags", "limits"]),
            Self::Permissions => ("permissions", &["vhost", "user"], &["configure", "write", "read"]),
            Self::TopicPermissions => ("topic_permissions", &["vhost", "user", "exchange"], &["write", "read"]),
            Self::GlobalParameters => ("global_parameters", &["name"], &["value"]),
            Self::Parameters => ("parameters", &["vhost", "component", "name"], &["value"]),
            Self::Policies => ("policies", &["vhost", "name"], &["pattern", "apply-to", "priority", "definition"]),
            Self::Exchanges => {
                ("exchanges", &["vhost", "name"], &["type", "durable", "auto_delete", "internal", "arguments"])
            }
            Self::Queues => ("queues", &["vhost", "name"], &["type", "durable", "auto_delete", "arguments"]),
            Self::Bindings => {
                ("bindings", &["vhost", "source", "destination_type", "destination", "routing_key", "arguments"], &[])
            }
        }
    }

    pub(crate) fn name(self) -> &'static str {
        self.layout().0
    }
}

/// The identity of an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) section: Section,
    /// The values of the section's identifying fields.
    pub(crate) parts: Vec<String>,
}

impl Key {
    pub(crate) fn new(section: Section, parts: &[&str]) -> Self {
        Self { section, parts: parts.iter().map(|&part| part.to_owned()).collect() }
    }

    pub(crate) fn of(section: Section, value: &Value) -> Self {
        let part = |field: &&str| match &value[*field] {
            Value::String(text) => text.clone(),
            // Void and empty arguments also distinguish bindings.
            Value::Object(arguments) if !arguments.is_empty() => {
                let mut sorted = Value::Object(arguments.clone());
                sorted.sort_all_objects();
                sorted.to_string()
            }
            other => canonical(other).to_string(),
        };
        Self { section, parts: section.layout().1.iter().map(part).collect() }
    }

    /// The virtual host that the object is or belongs to.
    pub(crate) fn vhost(&self) -> Option<&str> {
        (!matches!(self.section, Section::Users | Section::GlobalParameters)).then(|| self.parts[0].as_str())
    }

    /// The user that the object is or belongs to.
    pub(crate) fn user(&self) -> Option<&str> {
        match self.section {
            Section::Users => Some(&self.parts[0]),
            Section::Permissions | Section::TopicPermissions => Some(&self.parts[1]),
            _ => None,
        }
    }

    /// The source and the destination of a binding.
    pub(crate) fn ends(&self) -> Option<[Key; 2]> {
        let (Section::Bindings, [vhost, source, kind, destination, ..]) = (self.section, &self.parts[..]) else {
            return None;
        };
        let section = if kind == "queue" { Section::Queues } else { Section::Exchanges };
        Some([Key::new(Section::Exchanges, &[vhost, source]), Key::new(section, &[vhost, destination])])
    }

    /// The permissions that a topic permission restricts, and its exchange.
    pub(crate) fn restricts(&self) -> Option<[Key; 2]> {
        let (Section::TopicPermissions, [vhost, user, exchange]) = (self.section, &self.parts[..]) else { return None };
        Some([Key::new(Section::Permissions, &[vhost, user]), Key::new(Section::Exchanges, &[vhost, exchange])])
    }

    /// The objects whose deletion also deletes this one.
    pub(crate) fn owners(&self) -> impl Iterator<Item = Key> {
        let vhost = self.vhost().map(|vhost| Key::new(Section::Vhosts, &[vhost]));
        let user = self.user().map(|user| Key::new(Section::Users, &[user]));
        let ends = self.ends().into_iter().flatten().filter(|end| !end.is_system_exchange());
        vhost.into_iter().chain(user).chain(ends).filter(move |owner| owner != self)
    }

    /// Brokers create these exchanges themselves.
    pub(crate) fn is_system_exchange(&self) -> bool {
        self.section == Section::Exchanges && (self.parts[1].is_empty() || self.parts[1].starts_with("amq."))
    }

    /// Whether the object is a policy or an operator policy.
    pub(crate) fn is_policy(&self) -> bool {
        self.section == Section::Policies || (self.section == Section::Parameters && self.parts[1] == OPERATOR_POLICY)
    }

    /// Objects of a broker itself, or of the migration.
    fn is_internal(&self) -> bool {
        let name = self.parts[0].as_str();
        match self.section {
            Section::GlobalParameters => name.starts_with("internal") || name.starts_with(PARAMETER_PREFIX),
            Section::Exchanges => self.is_system_exchange() || self.parts[1].starts_with(ENTRY_EXCHANGE_PREFIX),
            Section::Bindings => self.parts[1].is_empty() || self.parts[1].starts_with(ENTRY_EXCHANGE_PREFIX),
            _ => self.user() == Some(OWN_USER),
        }
    }
}

/// The description of an object in messages.
impl std::fmt::Display for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let part = |index: usize| &self.parts[index];
        match self.section {
            Section::Vhosts => return write!(f, "vhost '{}'", part(0)),
            Section::Users => write!(f, "user '{}'", part(0)),
            Section::Permissions => write!(f, "permissions of user '{}'", part(1)),
            Section::TopicPermissions => write!(f, "topic permissions of user '{}' for '{}'", part(1), part(2)),
            Section::GlobalParameters => write!(f, "global parameter '{}'", part(0)),
            Section::Parameters => write!(f, "{} '{}'", part(1), part(2)),
            Section::Policies => write!(f, "policy '{}'", part(1)),
            Section::Exchanges => write!(f, "exchange '{}'", part(1)),
            Section::Queues => write!(f, "queue '{}'", part(1)),
            Section::Bindings => write!(f, "binding of '{}' to '{}' with key '{}'", part(3), part(1), part(4)),
        }?;
        self.vhost().filter(|vhost| *vhost != "/").map_or(Ok(()), |vhost| write!(f, " in vhost '{vhost}'"))
    }
}

/// One object.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Item {
    /// The object as it is imported.
    pub(crate) value: Value,
    /// Equal on both brokers if the object is equivalent.
    pub(crate) fingerprint: String,
    /// The position in its section. The mapping of a consistent-hash exchange depends on the order of its bindings.
    pub(crate) position: usize,
    /// Of a virtual host: it applies policies with keys that a queue's type does not support, as earlier WarrenMQ releases did.
    pub(crate) applies_unsupported_policies: bool,
}

impl Item {
    /// A field that is a string, or else the empty string.
    pub(crate) fn text(&self, field: &str) -> &str {
        self.value[field].as_str().unwrap_or_default()
    }

    pub(crate) fn flag(&self, field: &str) -> bool {
        self.value[field] == true
    }
}

/// Objects by identity.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Definitions(pub(crate) BTreeMap<Key, Item>);

impl Definitions {
    /// Reads a definitions document.
    pub(crate) fn read(document: &Value) -> Self {
        let mut all = Self::default();
        for section in Section::ALL {
            for (position, value) in document[section.name()].as_array().into_iter().flatten().enumerate() {
                all.insert(section, value, position);
            }
        }
        if let Some(skipping) = document[SKIPPING_VHOSTS_FIELD].as_array() {
            let with_policies = all.0.keys().filter(|key| key.is_policy()).map(|key| key.parts[0].clone());
            let others: Vec<String> = with_policies.filter(|vhost| !skipping.iter().any(|it| it == vhost)).collect();
            for vhost in others {
                if let Some(item) = all.0.get_mut(&Key::new(Section::Vhosts, &[&vhost])) {
                    item.applies_unsupported_policies = true;
                }
            }
        }
        all
    }

    /// Adds an object from a document or a listing, unless it is internal.
    pub(crate) fn insert(&mut self, section: Section, value: &Value, position: usize) {
        let key = Key::of(section, value);
        if key.is_internal() || !value.is_object() {
            return;
        }
        let mut value = value.clone();
        match section {
            Section::Vhosts => self.normalize_vhost(&mut value),
            Section::Users => normalize_user(&mut value),
            Section::Parameters if key.is_policy() && value["value"].is_object() => {
                value["value"]["definition"] = as_object(&value["value"]["definition"]);
            }
            Section::Exchanges => value["internal"] = (value["internal"] == true).into(),
            Section::Queues => self.normalize_queue(&key, &mut value),
            _ => {}
        }
        let fingerprint = fingerprint(section, &value);
        self.0.insert(key, Item { value, fingerprint, position, applies_unsupported_policies: false });
    }

    /// RabbitMQ imports limits only as a parameter, and WarrenMQ exports them only as a field.
    fn normalize_vhost(&mut self, value: &mut Value) {
        let limits = as_object(&value["limits"]);
        if limits.as_object().is_some_and(|limits| !limits.is_empty()) {
            let parameter =
                json!({"vhost": value["name"], "component": VHOST_LIMITS, "name": "limits", "value": limits});
            self.insert(Section::Parameters, &parameter, 0);
        }
        let mut metadata = Map::new();
        for field in ["description", "tags", "default_queue_type", "protected_from_deletion"] {
            let found = value["metadata"].get(field).or_else(|| value.get(field));
            metadata.extend(
                found.filter(|it| !it.is_null() && *it != "undefined").map(|it| (field.to_owned(), it.clone())),
            );
        }
        // An import that omits the field keeps the target's protection.
        metadata.entry("protected_from_deletion").or_insert(false.into());
        *value = json!({"name": value["name"], "metadata": metadata});
    }

    /// RabbitMQ's import ignores `type`, and gives a queue without `x-queue-type` the default type of its virtual host.
    fn normalize_queue(&self, key: &Key, value: &mut Value) {
        value["arguments"] = as_object(&value["arguments"]);
        let declared = value["type"].as_str().or_else(|| value["arguments"][QUEUE_TYPE].as_str());
        let kind = declared.unwrap_or(CLASSIC).trim_start_matches("rabbit_").trim_end_matches("_queue").to_owned();
        let vhost = self.get(&Key::new(Section::Vhosts, &[&key.parts[0]]));
        let default = vhost.and_then(|vhost| vhost.value["metadata"]["default_queue_type"].as_str());
        // WarrenMQ then lists the same arguments as the source.
        value["implicit_type"] = value["arguments"].get(QUEUE_TYPE).is_none().into();
        if kind != CLASSIC || default.is_some_and(|default| default != CLASSIC) {
            value["arguments"][QUEUE_TYPE] = kind.as_str().into();
        }
        value["type"] = kind.into();
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&Item> {
        self.0.get(key)
    }

    pub(crate) fn contains(&self, key: &Key) -> bool {
        self.0.contains_key(key)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Key, &Item)> {
        self.0.iter()
    }

    /// The objects of a section whose identifying fields start with `prefix`.
    pub(crate) fn under(&self, section: Section, prefix: &[&str]) -> impl Iterator<Item = (&Key, &Item)> + use<'_> {
        let first = Key::new(section, prefix);
        let range = self.0.range(first.clone()..);
        range.take_while(move |(key, _)| key.section == section && key.parts.starts_with(&first.parts))
    }

    pub(crate) fn section(&self, section: Section) -> impl Iterator<Item = (&Key, &Item)> {
        self.under(section, &[])
    }

    /// Removes and returns the objects that match.
    pub(crate) fn take(&mut self, is_taken: impl Fn(&Key) -> bool) -> Self {
        Self(self.0.extract_if(.., |key, _| is_taken(key)).collect())
    }

    /// Removes and returns the dynamic shovels, which must run on only one broker.
    pub(crate) fn take_shovels(&mut self) -> Self {
        self.take(|key| key.section == Section::Parameters && key.parts[1] == SHOVEL)
    }
}

/// RabbitMQ before 3.9 exports tags as one string.
fn normalize_user(value: &mut Value) {
    let mut tags: Vec<String> = match &value["tags"] {
        Value::String(tags) => tags.split(',').map(|tag| tag.trim().to_owned()).collect(),
        tags => tags.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect(),
    };
    tags.retain(|tag| !tag.is_empty());
    value["tags"] = tags.into();
}

fn fingerprint(section: Section, value: &Value) -> String {
    let mut fields: Value = section.layout().2.iter().map(|&field| (field, value[field].clone())).collect();
    match section {
        Section::Vhosts => {
            let is_default = |it: &Value| *it == CLASSIC || *it == false;
            fields["metadata"]
                .as_object_mut()
                .into_iter()
                .for_each(|metadata| metadata.retain(|_, it| !is_default(it)));
        }
        Section::Users => {
            if let Some(tags) = fields["tags"].as_array_mut() {
                tags.sort_by(|one, other| one.as_str().cmp(&other.as_str()));
                tags.dedup();
            }
        }
        Section::Queues => fields["arguments"][QUEUE_TYPE] = Value::Null,
        // WarrenMQ implements this type as a fanout exchange.
        Section::Exchanges if fields["type"] == "x-federation-upstream" => fields["type"] = "fanout".into(),
        _ => {}
    }
    canonical(&fields).to_string()
}

/// Sorts keys and removes empty values, which brokers and releases export in different forms. The values of arguments are kept, because
/// an empty string is meaningful there: it names the default exchange.
fn canonical(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let is_empty =
                |name: &str, it: &Value| it.is_null() || (*it == "" && matches!(name, "description" | "password_hash"));
            let fields = fields.iter().map(|(name, it)| (name.as_str(), canonical(it)));
            let sorted: BTreeMap<_, _> = fields.filter(|(name, it)| !is_empty(name, it)).collect();
            if sorted.is_empty() { Value::Null } else { sorted.into_iter().collect() }
        }
        Value::Array(items) if items.is_empty() => Value::Null,
        Value::Array(items) => items.iter().map(canonical).collect(),
        other => other.clone(),
    }
}

/// Converts the lists that some releases export in place of an object: `[["key", 1]]` and `[{"name": "key", "value": 1}]`.
fn as_object(value: &Value) -> Value {
    let entry = |entry: &Value| {
        let (name, value) = if entry.is_array() { (&entry[0], &entry[1]) } else { (&entry["name"], &entry["value"]) };
        Some((name.as_str()?.to_owned(), value.clone()))
    };
    match value {
        Value::Object(_) => value.clone(),
        list => list.as_array().into_iter().flatten().filter_map(entry).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fingerprints(document: &Value) -> Vec<(String, String)> {
        Definitions::read(document).iter().map(|(key, item)| (key.to_string(), item.fingerprint.clone())).collect()
    }

    #[test]
    fn objects_of_the_broker_and_the_migration_are_omitted() {
        let mut all = Definitions::read(&json!({
            "users": [{"name": "anna"}, {"name": OWN_USER}],
            "parameters": [{"vhost": "/", "component": "shovel", "name": "s"}, {"vhost": "v", "component": "x", "name": "s"}],
            "global_parameters": [{"name": "internal_cluster_id"}, {"name": "warrenmq-migrate.0a.0"}],
            "exchanges": [{"vhost": "/", "name": "amq.rabbitmq.log"}, {"vhost": "/", "name": "warrenmq-migrate.q"}],
        }));
        let labels = |all: &Definitions| all.iter().map(|(key, _)| key.to_string()).collect::<Vec<_>>();
        assert_eq!(labels(&all.take_shovels()), ["shovel 's'"]);
        assert_eq!(labels(&all), ["user 'anna'", "x 's' in vhost 'v'"]);
    }

    #[test]
    fn the_export_formats_of_both_brokers_are_equivalent() {
        let policy = |definition| json!({"vhost": "v", "component": "operator_policy", "name": "p", "value": {"definition": definition}});
        let rabbit = json!({
            "vhosts": [{"name": "v", "limits": {"max-queues": 5}, "metadata": {"default_queue_type": "classic"}}],
            "users": [{"name": "a", "password_hash": "x", "tags": "monitoring,management", "limits": {}}],
            "parameters": [policy(json!([["expires", 1000]]))],
            "queues": [{"vhost": "v", "name": "q", "durable": true, "arguments": {"x-queue-type": "classic"}}],
        });
        let warren = json!({
            "vhosts": [{"name": "v", "limits": [{"name": "max-queues", "value": 5}], "metadata": {"description": "", "tags": []}}],
            "users": [{"name": "a", "password_hash": "x", "tags": ["management", "monitoring"]}],
            "parameters": [policy(json!({"expires": 1000}))],
            "queues": [{"vhost": "v", "name": "q", "type": "classic", "durable": true, "arguments": []}],
        });
        assert_eq!(fingerprints(&rabbit), fingerprints(&warren));
    }

    #[test]
    fn a_queue_keeps_its_type_under_any_default() {
        let all = Definitions::read(&json!({
            "vhosts": [{"name": "v", "metadata": {"default_queue_type": "quorum"}}],
            "queues": [{"vhost": "v", "name": "a", "type": "classic"}, {"vhost": "w", "name": "b", "type": "quorum"}],
        }));
        let types: Vec<_> =
            all.section(Section::Queues).map(|(_, it)| it.value["arguments"][QUEUE_TYPE].clone()).collect();
        assert_eq!(types, ["classic", "quorum"]);
    }
}
