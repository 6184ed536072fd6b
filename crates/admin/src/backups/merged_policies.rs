//! Keeps the dead letter routes, overflow modes and delivery limits of the queues that a merge adds.
//!
//! A merge leaves out the policies of existing virtual hosts. A new queue would then discard the messages that it has dead-lettered
//! before. It gets a policy of its own instead, which permits no more than its arguments could.

use std::collections::{BTreeMap, BTreeSet};

use backup::definitions::{items, withhold_privileged};
use queue::Overflow;
use serde_json::{Map, Value, json};
use topology::{DeadLetterStrategy, QueueSettings, Topology};

use super::forecast::{Forecast, POLICY_SECTIONS, skips_unsupported_policies};

/// The cluster's own policies take precedence.
const PRIORITY: i32 = -1_000_000;

/// Removes the definitions that a merge leaves out, and describes them. Adds the policies of the new queues. `document` has the definitions that
/// the cluster lacks, and `original` has the backup's policies.
pub(super) fn restrict_to_merge(document: &mut Value, original: &Value, existing: &Value) -> Vec<String> {
    let [queues, old_policies] =
        [(&*document, "queues"), (original, "policies")].map(|(it, section)| by_vhost(it, &[section]));
    let (current_policies, mut added, mut routing_queues) =
        (by_vhost(existing, &POLICY_SECTIONS), Vec::new(), BTreeSet::new());
    for vhost in items(existing, "vhosts").iter().filter_map(|it| it["name"].as_str()) {
        let Some(queues) = queues.get(vhost) else { continue };
        let [old, current] = [original, existing]
            .map(|it| Forecast::new(&Topology::new(vhost), queues, skips_unsupported_policies(it, vhost)));
        let [old_policies, current_policies] =
            [&old_policies, &current_policies].map(|it| it.get(vhost).map_or(&[][..], Vec::as_slice));
        let (declared, in_cluster) = (old.settings(&[]), current.settings(current_policies));
        for (queue, settings) in old.settings(old_policies) {
            let keys = declared.get(queue).map(|declared| protecting_keys(&settings, declared)).unwrap_or_default();
            added.extend((!keys.is_empty()).then(|| policy(vhost, queue, keys)));
            if routes_or_rejects(&settings) || in_cluster.get(queue).is_none_or(routes_or_rejects) {
                routing_queues.insert((vhost.to_owned(), queue.to_owned()));
            }
        }
    }
    let withheld = withhold_privileged(document, existing, &routing_queues);
    if let Some(Value::Array(policies)) = document.get_mut("policies") {
        policies.append(&mut added);
    }
    withheld
}

/// The items of some sections, each with its section.
fn by_vhost<'a>(document: &'a Value, sections: &[&'static str]) -> BTreeMap<&'a str, Vec<(&'a str, &'a Value)>> {
    let mut vhosts = BTreeMap::<_, Vec<_>>::new();
    for &section in sections {
        for item in items(document, section) {
            vhosts.entry(item["vhost"].as_str().unwrap_or_default()).or_default().push((section, item));
        }
    }
    vhosts
}

fn routes_or_rejects(settings: &QueueSettings) -> bool {
    settings.dead_letter_exchange.is_some() || settings.limits.overflow != Overflow::DropHead
}

/// The policy keys that keep messages under `original`, and that the arguments alone (`declared`) lack.
fn protecting_keys(original: &QueueSettings, declared: &QueueSettings) -> Map<String, Value> {
    let keys = |it: &QueueSettings| {
        let overflow = match it.limits.overflow {
            Overflow::DropHead => None,
            Overflow::RejectPublish => Some("reject-publish"),
            Overflow::RejectPublishDlx => Some("reject-publish-dlx"),
        };
        let is_at_least_once = it.dead_letter_strategy == Some(DeadLetterStrategy::AtLeastOnce);
        [
            ("dead-letter-exchange", json!(it.dead_letter_exchange)),
            ("dead-letter-routing-key", json!(it.dead_letter_routing_key)),
            ("dead-letter-strategy", json!(is_at_least_once.then_some("at-least-once"))),
            ("overflow", json!(overflow)),
            ("delivery-limit", json!(it.limits.delivery_limit.map_or(-1, i64::from))),
        ]
    };
    let differing = keys(original).into_iter().zip(keys(declared)).filter(|(old, new)| old != new && !old.1.is_null());
    differing.map(|((key, value), _)| (key.to_owned(), value)).collect()
}

fn policy(vhost: &str, queue: &str, definition: Map<String, Value>) -> Value {
    // A queue name can have the maximum length of a policy name.
    let name = format!("merged-{queue:.50}-{:08x}", crc32c::crc32c(queue.as_bytes()));
    let pattern = format!("^{}$", regex::escape(queue));
    json!({"vhost": vhost, "name": name, "pattern": pattern, "apply-to": "queues", "priority": PRIORITY, "definition": definition})
}
