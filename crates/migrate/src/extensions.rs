//! Omits the settings that RabbitMQ lacks from a migration back to it.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use topology::{DISPATCH_ARGUMENTS, is_dispatch_key};

use crate::definitions::{Definitions, Key, Section, VHOST_LIMITS};

/// What was removed from the definitions of the source.
#[derive(Clone, Debug, Default)]
pub(crate) struct Omitted {
    /// The names of the removed settings of each object.
    settings: BTreeMap<Key, Vec<String>>,
    /// The policies and limits that have no other setting. On the source, such a policy still overrides those of lower priority.
    pub(crate) objects: Definitions,
}

impl Omitted {
    /// Removes the settings from `source`.
    pub(crate) fn take(source: &mut Definitions, target: &Definitions) -> Self {
        let mut omitted = Self::default();
        for (key, item) in source.0.clone() {
            let mut value = item.value.clone();
            let (path, is_omitted): (&str, fn(&str) -> bool) = match key.section {
                Section::Queues => ("/arguments", |name| DISPATCH_ARGUMENTS.contains(&name)),
                Section::Policies => ("/definition", is_dispatch_key),
                Section::Parameters if key.is_policy() => ("/value/definition", is_dispatch_key),
                Section::Parameters if key.parts[1] == VHOST_LIMITS => ("/value", |name| name == "max-storage-bytes"),
                _ => continue,
            };
            let mut names = remove(value.pointer_mut(path), is_omitted);
            names.extend(remove(Some(&mut value), |name| matches!(name, "paused" | "previous_arguments")));
            if names.is_empty() {
                continue;
            }
            let is_empty = value.pointer(path).and_then(Value::as_object).is_some_and(|it| it.is_empty());
            if is_empty && key.section != Section::Queues {
                omitted.objects.0.extend(source.0.remove_entry(&key));
            } else if target.get(&key).is_none_or(|copy| copy.fingerprint != item.fingerprint) {
                // RabbitMQ stores unknown arguments. A queue that has them there already must not look changed.
                source.insert(key.section, &value, item.position);
            }
            omitted.settings.insert(key, names);
        }
        omitted
    }

    /// One line of the plan for each object.
    pub(crate) fn lines(&self) -> impl Iterator<Item = String> {
        self.settings.iter().map(|(key, names)| format!("{key}: {}", names.join(", ")))
    }
}

/// The queues that deliver no messages.
pub(crate) fn paused_queues(definitions: &Definitions) -> BTreeSet<Key> {
    definitions.section(Section::Queues).filter(|(_, item)| item.flag("paused")).map(|(key, _)| key.clone()).collect()
}

/// Removes fields from an object, and returns their names.
fn remove(object: Option<&mut Value>, is_omitted: fn(&str) -> bool) -> Vec<String> {
    let Some(Value::Object(fields)) = object else { return Vec::new() };
    let names = fields.keys().filter(|name| is_omitted(name)).cloned().collect();
    fields.retain(|name, _| !is_omitted(name));
    names
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::safety;
    use crate::survey::Survey;

    fn policy(name: &str, priority: u8, definition: &Value) -> Value {
        json!({"vhost": "/", "name": name, "pattern": "", "apply-to": "queues", "priority": priority, "definition": definition})
    }

    #[test]
    fn settings_that_rabbitmq_lacks_are_reported_and_omitted() {
        let mut source = Definitions::read(&json!({
            "vhosts": [{"name": "/", "limits": {"max-storage-bytes": 1}}],
            "policies": [policy("p", 0, &json!({"message-group-by": "type", "max-length": 5}))],
            "queues": [{"vhost": "/", "name": "q", "arguments": {"x-delivery-rate": "1/s"}, "paused": true}],
        }));
        let omitted = Omitted::take(&mut source, &Definitions::default());
        let expected = Definitions::read(&json!({
            "vhosts": [{"name": "/"}],
            "policies": [policy("p", 0, &json!({"max-length": 5}))],
            "queues": [{"vhost": "/", "name": "q", "arguments": {}}],
        }));
        assert_eq!(source, expected);
        let lines = [
            "vhost-limits 'limits': max-storage-bytes",
            "policy 'p': message-group-by",
            "queue 'q': x-delivery-rate, paused",
        ];
        assert_eq!(Vec::from_iter(omitted.lines()), lines);
    }

    #[test]
    fn messages_stay_in_a_paused_queue_and_where_an_omitted_policy_hides_a_ttl() {
        let mut survey = Survey::default();
        survey.source.definitions = Definitions::read(&json!({
            "policies": [policy("ttl", 0, &json!({"message-ttl": 5})), policy("rate", 1, &json!({"delivery-rate": "1/s"}))],
            "queues": [{"vhost": "/", "name": "a"}, {"vhost": "/", "name": "b", "paused": true}],
        }));
        survey.paused_queues = paused_queues(&survey.source.definitions);
        survey.omitted = Omitted::take(&mut survey.source.definitions, &Definitions::default());
        let holds: Vec<_> =
            safety::rules(&survey, &survey.source.definitions).into_values().filter_map(|it| it.hold).collect();
        assert!(holds[0].contains("shorter message TTL") && holds[1].contains("paused"), "{holds:?}");
    }
}
