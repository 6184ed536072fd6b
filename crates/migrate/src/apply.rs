//! Creates, updates and deletes definitions through a broker's management API.

use serde_json::{Value, json};

use crate::api::{Api, ApiError, part};
use crate::binding_arguments;
use crate::changes::Problems;
use crate::definitions::{Definitions, Item, Key, Section, VHOST_LIMITS};
use crate::hash_order::is_hash_binding;
use crate::side::Side;

/// Objects per import request. A larger request could time out on a busy broker.
const BATCH: usize = 250;

/// Imports objects. Returns those that the broker rejected, or that are unsafe without a rejected one; all others are imported.
///
/// `source` has the exchanges that the bindings refer to.
pub(crate) async fn put(target: &Side, objects: &Definitions, source: &Definitions) -> Result<Problems, ApiError> {
    let mut rejected = Problems::new();
    for section in Section::ALL {
        // WarrenMQ replaces a rejected topic permission with one that denies all topics. RabbitMQ would allow all topics.
        if section == Section::Permissions && !target.facts.is_warren {
            rejected.extend(unrestricted_permissions(objects, &rejected));
        }
        let accepted = objects.section(section).filter(|(key, _)| !rejected.contains_key(key));
        let (mut ordered, others): (Vec<_>, Vec<_>) = accepted.partition(|(key, _)| is_hash_binding(key, source));
        // RabbitMQ imports the bindings of one request concurrently, so those whose order matters get a request each.
        ordered.sort_by_key(|(_, item)| item.position);
        let mut batches: Vec<&[(&Key, &Item)]> = others.chunks(BATCH).chain(ordered.chunks(1)).rev().collect();
        while let Some(batch) = batches.pop() {
            let values: Vec<&Value> = batch.iter().map(|(_, item)| &item.value).collect();
            let mut document = json!({ section.name(): values });
            if matches!(section, Section::Vhosts | Section::Users) {
                // WarrenMQ then replaces user limits, and gives the importing user no permissions that the source does not have.
                document["product_name"] = "WarrenMQ".into();
            }
            match (target.api.post("definitions", &document).await, batch) {
                (Ok(_), _) => {}
                (Err(error), _) if error.is_unavailable() => return Err(error),
                (Err(error), [(key, _)]) => {
                    // WarrenMQ puts the name of the object before the reason.
                    let reason = error.to_string();
                    rejected
                        .insert((*key).clone(), reason.rsplit_once("': ").map_or(&*reason, |(_, why)| why).to_owned());
                }
                // Bisection finds the rejected objects.
                (Err(_), _) => batches.extend(batch.chunks(batch.len().div_ceil(2)).rev()),
            }
        }
    }
    Ok(rejected)
}

/// The permissions among `objects` whose topic permission was rejected.
fn unrestricted_permissions(objects: &Definitions, rejected: &Problems) -> Problems {
    let restricted =
        rejected.keys().filter_map(Key::restricts).filter(|[permissions, _]| objects.contains(permissions));
    let reason = |exchange: &Key| format!("the user's topic permissions for '{}' were rejected", exchange.parts[1]);
    restricted.map(|[permissions, exchange]| (permissions, reason(&exchange))).collect()
}

/// Deletes an object. An exchange is deleted only if it has no bindings. The caller checks that a queue or virtual host is unused.
pub(crate) async fn delete(api: &Api, key: &Key, item: &Item) -> Result<(), ApiError> {
    let parts: Vec<String> = key.parts.iter().map(|name| part(name)).collect();
    let path = match (key.section, &parts[..]) {
        (Section::Bindings, [vhost, source, kind, destination, ..]) => {
            let ends = format!("bindings/{vhost}/e/{source}/{}/{destination}", if kind == "queue" { "q" } else { "e" });
            return delete_binding(api, &ends, key, item).await;
        }
        (Section::Parameters, [vhost, _, name]) if key.is_policy() => format!("operator-policies/{vhost}/{name}"),
        (Section::Parameters, [vhost, component, _]) if component == VHOST_LIMITS => {
            for limit in item.value["value"].as_object().into_iter().flat_map(|limits| limits.keys()) {
                api.delete(&format!("vhost-limits/{vhost}/{}", part(limit))).await?;
            }
            return Ok(());
        }
        (Section::Parameters, [vhost, component, name]) => format!("parameters/{component}/{vhost}/{name}"),
        (Section::Exchanges, [vhost, name]) => format!("exchanges/{vhost}/{name}?if-unused=true"),
        (section, parts) => format!("{}/{}", section.name().replace('_', "-"), parts.join("/")),
    };
    api.delete(&path).await
}

/// The API identifies a binding by a key that the broker computes from its routing key and arguments.
async fn delete_binding(api: &Api, ends: &str, key: &Key, item: &Item) -> Result<(), ApiError> {
    let listed = match api.list(ends).await {
        Err(error) if error.is_not_found() => return Ok(()),
        listed => listed?,
    };
    for row in listed.iter().filter(|row| row["routing_key"] == item.value["routing_key"]) {
        if binding_arguments::is_row_of(key, row) {
            api.delete(&format!("{ends}/{}", part(row["properties_key"].as_str().unwrap_or_default()))).await?;
        }
    }
    Ok(())
}
