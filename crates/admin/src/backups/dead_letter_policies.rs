//! Keeps the dead letter routes of the queues that a merge adds.
//!
//! A merge leaves out the policies of existing virtual hosts. A new queue would then discard the messages that it has dead-lettered
//! before. It gets a policy of its own instead, which permits no more than its arguments could.

use std::collections::BTreeMap;

use backup::definitions::items;
use serde_json::{Value, json};
use topology::Topology;

use super::forecast::{Forecast, skips_unsupported_policies};

/// The cluster's own policies take precedence.
const PRIORITY: i32 = -1_000_000;

/// Adds those policies to `document`, which has the definitions that the merge imports. `original` has the backup's policies.
pub(super) fn add_dead_letter_policies(document: &mut Value, original: &Value, existing: &Value) {
    let mut vhosts: BTreeMap<&str, Vec<(&str, &Value)>> =
        items(existing, "vhosts").iter().filter_map(|it| Some((it["name"].as_str()?, Vec::new()))).collect();
    for (section, source) in [("policies", original), ("queues", &*document)] {
        for item in items(source, section) {
            if let Some(definitions) = item["vhost"].as_str().and_then(|vhost| vhosts.get_mut(vhost)) {
                definitions.push((section, item));
            }
        }
    }
    let mut policies = items(document, "policies").to_vec();
    for (vhost, definitions) in vhosts {
        let forecast = Forecast::new(&Topology::new(vhost), &definitions, skips_unsupported_policies(original, vhost));
        let of_arguments = forecast.settings(&[]);
        for (queue, settings) in forecast.settings(&definitions) {
            let route = (&settings.dead_letter_exchange, &settings.dead_letter_routing_key);
            let is_declared = of_arguments
                .get(queue)
                .is_some_and(|it| (&it.dead_letter_exchange, &it.dead_letter_routing_key) == route);
            if let (false, (Some(exchange), key)) = (is_declared, route) {
                policies.push(policy(vhost, queue, exchange, key.as_deref()));
            }
        }
    }
    if let Some(sections) = document.as_object_mut() {
        sections.insert("policies".into(), policies.into());
    }
}

fn policy(vhost: &str, queue: &str, exchange: &str, routing_key: Option<&str>) -> Value {
    let mut definition = json!({"dead-letter-exchange": exchange});
    if let Some(key) = routing_key {
        definition["dead-letter-routing-key"] = key.into();
    }
    // A queue name can have the maximum length of a policy name.
    let name = format!("merged-{queue:.50}-{:08x}", crc32c::crc32c(queue.as_bytes()));
    let pattern = format!("^{}$", regex::escape(queue));
    json!({"vhost": vhost, "name": name, "pattern": pattern, "apply-to": "queues", "priority": PRIORITY, "definition": definition})
}
