//! Predicts which definitions the target will reject, so that the plan can list them.

use serde_json::Value;
use topology::policy::{Author, Policy};

use crate::changes::Problems;
use crate::definitions::{CLASSIC, Definitions, Item, Key, QUORUM, STREAM, Section, VHOST_LIMITS};
use crate::side::Facts;

/// The runtime parameter components that WarrenMQ implements, other than operator policies.
const COMPONENTS: [&str; 4] = [shovel::SHOVEL, shovel::UPSTREAM, shovel::UPSTREAM_SET, VHOST_LIMITS];

/// The objects of `put` that the target will reject. `existing` is what it already has.
pub(crate) fn find(put: &Definitions, existing: &Definitions, target: &Facts) -> Problems {
    let mut found = Problems::new();
    for (key, item) in put.iter() {
        let lost_owner = || key.owners().find(|owner| found.contains_key(owner) && !existing.contains(owner));
        if let Some(reason) = reason(key, item, target).or_else(|| Some(format!("{} is not migrated", lost_owner()?))) {
            found.insert(key.clone(), reason);
        }
    }
    found
}

fn reason(key: &Key, item: &Item, target: &Facts) -> Option<String> {
    let kind = item.text("type");
    match key.section {
        Section::Exchanges if !target.supports_exchange_type(kind) => {
            Some(format!("the target does not support the type {kind}. Declare the exchange there with another type"))
        }
        Section::Queues if ![CLASSIC, QUORUM, STREAM].contains(&kind) => {
            Some(format!("the target does not support the type {kind}"))
        }
        Section::Queues if !target.is_warren && key.parts[1].starts_with("amq.") => {
            Some("RabbitMQ does not import queues whose names start with 'amq.'".to_owned())
        }
        Section::Queues if !item.flag("durable") && target.denies_transient_queues => {
            Some("the target denies transient non-exclusive queues".to_owned())
        }
        _ if key.is_policy() => policy_reason(key, item, target),
        Section::Parameters if target.is_warren && !COMPONENTS.contains(&item.text("component")) => {
            Some("WarrenMQ does not have this plugin".to_owned())
        }
        Section::Parameters if target.is_warren && item.text("component") == shovel::SHOVEL => {
            shovel::check_shovel(item.text("name"), &item.value["value"]).err()
        }
        _ => None,
    }
}

fn policy_reason(key: &Key, item: &Item, target: &Facts) -> Option<String> {
    let (value, author) = match key.section {
        Section::Policies => (&item.value, Author::User),
        _ => (&item.value["value"], Author::Operator),
    };
    if !target.is_warren {
        let is_rejected = target.version >= (4, 0) && has_mirroring_keys(value);
        return is_rejected.then(|| "RabbitMQ 4 rejects queue mirroring keys".to_owned());
    }
    let fields = ["pattern", "apply-to", "priority", "definition"].into_iter();
    let fields: Value = fields.filter_map(|field| Some((field, value.get(field)?.clone()))).collect();
    Policy::from_value(item.text("name"), &fields, author).err()
}

/// Whether a policy configures classic queue mirroring.
pub(crate) fn has_mirroring_keys(policy: &Value) -> bool {
    policy["definition"].as_object().is_some_and(|keys| keys.keys().any(|key| key.starts_with("ha-")))
}
