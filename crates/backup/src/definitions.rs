//! Selects the definitions that a restore imports.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

/// The sections whose items can conflict: the section, the name of an item, and the fields that identify one.
const SECTIONS: [(&str, &str, &[&str]); 9] = [
    ("users", "user", &["name"]),
    ("vhosts", "vhost", &["name"]),
    ("permissions", "permissions", &["user", "vhost"]),
    ("topic_permissions", "topic permissions", &["user", "exchange", "vhost"]),
    ("parameters", "parameter", &["name", "component", "vhost"]),
    ("global_parameters", "global parameter", &["name"]),
    ("policies", "policy", &["name", "vhost"]),
    ("queues", "queue", &["name", "vhost"]),
    ("exchanges", "exchange", &["name", "vhost"]),
];

/// The items of a section.
#[must_use]
pub fn items<'a>(document: &'a Value, section: &str) -> &'a [Value] {
    document[section].as_array().map_or(&[], Vec::as_slice)
}

fn text<'a>(item: &'a Value, field: &str) -> &'a str {
    item[field].as_str().unwrap_or_default()
}

fn retain(document: &mut Value, section: &str, keep: impl FnMut(&Value) -> bool) {
    if let Some(Value::Array(items)) = document.get_mut(section) {
        items.retain(keep);
    }
}

/// Keeps these virtual hosts with their contents, and no users or global parameters.
pub(crate) fn select_vhosts(document: &mut Value, vhosts: &[String]) {
    for section in SECTIONS.map(|(section, ..)| section).into_iter().chain(["bindings"]) {
        let field = if section == "vhosts" { "name" } else { "vhost" };
        retain(document, section, |item| vhosts.iter().any(|vhost| item[field] == **vhost));
    }
}

/// Keeps the queues with these names, their virtual hosts, their bindings and the exchanges that they are bound to.
pub(crate) fn select_queues(document: &mut Value, names: &[String]) {
    let select = |section: &str, keep: &dyn Fn(&Value) -> bool| -> Vec<Value> {
        items(document, section).iter().filter(|item| keep(item)).cloned().collect()
    };
    let is_named = |name: &Value| names.iter().any(|wanted| name == wanted);
    let queues = select("queues", &|queue| is_named(&queue["name"]));
    let bindings = select("bindings", &|item| item["destination_type"] == "queue" && is_named(&item["destination"]));
    let sources: BTreeSet<_> = bindings.iter().map(|item| (text(item, "vhost"), text(item, "source"))).collect();
    let exchanges = select("exchanges", &|item| sources.contains(&(text(item, "vhost"), text(item, "name"))));
    let vhosts = select("vhosts", &|vhost| queues.iter().any(|queue| queue["vhost"] == vhost["name"]));
    *document = json!({"vhosts": vhosts, "queues": queues, "exchanges": exchanges, "bindings": bindings});
}

/// Removes the items that must not be imported over `existing`, and returns a note for each difference. Queues and exchanges are never
/// overwritten.
pub fn reconcile(document: &mut Value, existing: &Value, may_overwrite: bool) -> Vec<String> {
    let mut notes = Vec::new();
    let users = items(document, "users").iter().chain(items(existing, "users"));
    let users: BTreeSet<String> = users.map(|user| text(user, "name").to_owned()).collect();
    for (section, noun, fields) in SECTIONS {
        let key = |item: &Value| -> String {
            let part = |field: &&str| format!("{field} '{}'", text(item, field).escape_debug());
            fields.iter().map(part).collect::<Vec<_>>().join(", ")
        };
        let present: BTreeMap<String, &Value> = items(existing, section).iter().map(|item| (key(item), item)).collect();
        let overwrites = may_overwrite && !matches!(section, "queues" | "exchanges");
        retain(document, section, |item| {
            let key = key(item);
            if fields.contains(&"user") && !users.contains(text(item, "user")) {
                notes.push(format!("skipped {noun} ({key}): the user does not exist"));
                return false;
            }
            let Some(&current) = present.get(&key) else { return true };
            if current != item {
                let action = if overwrites { "overwrote" } else { "kept" };
                notes.push(format!("{action} existing {noun} ({key}), which differed from the backup"));
            }
            current != item && overwrites
        });
    }
    notes
}

/// Moves the shovels and federation upstreams into a document of their own. They start when all messages are restored.
pub fn split_off_links(document: &mut Value) -> Value {
    let is_link = |item: &mut Value| {
        matches!(text(item, "component"), "shovel" | "federation-upstream" | "federation-upstream-set")
    };
    let links: Vec<Value> = match document.get_mut("parameters") {
        Some(Value::Array(parameters)) => parameters.extract_if(.., is_link).collect(),
        _ => Vec::new(),
    };
    json!({"parameters": links})
}
