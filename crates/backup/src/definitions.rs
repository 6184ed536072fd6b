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

/// The prefix of the exchanges to which the broker itself publishes: events, log lines and traces.
pub const BROKER_EXCHANGE_PREFIX: &str = "amq.rabbitmq.";

/// The global parameter with the cluster's name. A single node has it only after `set_cluster_name`.
const CLUSTER_NAME: &str = "cluster_name";

/// The section with the persistent MQTT sessions that have shared subscriptions.
pub const MQTT_SESSIONS: &str = "mqtt_sessions";
/// The field with an item's arguments as an AMQP table in base64. It is present if JSON does not preserve them.
pub const ENCODED_ARGUMENTS: &str = "encoded_arguments";
/// The field that is `true` for a paused queue.
pub const PAUSED: &str = "paused";
/// The field with the arguments that a queue had before its last update.
pub const PREVIOUS_ARGUMENTS: &str = "previous_arguments";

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
    for section in SECTIONS.map(|(section, ..)| section).into_iter().chain(["bindings", MQTT_SESSIONS]) {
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

/// Removes the queues that a restart would remove, with their bindings. Their clients declare them again.
pub fn remove_transient_queues(document: &mut Value) {
    let name_of = |item: &Value, field| (text(item, "vhost").to_owned(), text(item, field).to_owned());
    let mut removed = BTreeSet::new();
    retain(document, "queues", |queue| {
        removed.extend((queue["durable"] == false).then(|| name_of(queue, "name")));
        queue["durable"] != false
    });
    retain(document, "bindings", |it| {
        it["destination_type"] != "queue" || !removed.contains(&name_of(it, "destination"))
    });
}

/// A document with only the policies, the operator policies, and the rule that selects among them.
pub(crate) fn only_policies(document: &Value) -> Value {
    let fields = ["policies", "parameters", "warrenmq_skip_unsupported_policies"];
    let mut policies: Value = fields.into_iter().map(|field| (field, document[field].clone())).collect();
    retain(&mut policies, "parameters", |item| item["component"] == "operator_policy");
    policies
}

/// Gives the queues their state in `existing`, so that replacing a queue neither pauses nor resumes it.
/// Returns a warning for each running queue that is paused in the document.
pub fn keep_pauses(document: &mut Value, existing: &Value) -> Vec<String> {
    let key = |queue: &Value| key_of(queue, &["name", "vhost"]);
    let paused: BTreeMap<_, _> = items(existing, "queues").iter().map(|it| (key(it), it[PAUSED] == true)).collect();
    let mut notes = Vec::new();
    for queue in document["queues"].as_array_mut().into_iter().flatten().filter(|queue| queue["type"] != "stream") {
        match paused.get(&key(queue)) {
            Some(true) => queue[PAUSED] = true.into(),
            Some(false) => {
                let removed = queue.as_object_mut().and_then(|fields| fields.remove(PAUSED));
                notes.extend(
                    removed.map(|_| format!("warning: existing queue ({}) is paused only in the backup", key(queue))),
                );
            }
            None => {}
        }
    }
    notes
}

/// Keeps the default queue type of each virtual host that has a queue of that type which the document lacks. With another default,
/// the clients of that queue could not declare it. Returns a warning for each one.
pub fn keep_default_queue_types(document: &mut Value, existing: &Value, node_default: &str) -> Vec<String> {
    let default_of =
        |vhost: &Value| vhost["metadata"]["default_queue_type"].as_str().unwrap_or(node_default).to_owned();
    let key = |queue: &Value| key_of(queue, &["name", "vhost", "type"]);
    let restored: BTreeSet<_> = items(document, "queues").iter().map(key).collect();
    let others = items(existing, "queues").iter().filter(|it| it["durable"] == true && !restored.contains(&key(it)));
    let used: BTreeSet<_> = others.map(|queue| (text(queue, "vhost"), text(queue, "type"))).collect();
    let defaults = items(existing, "vhosts").iter().map(|vhost| (text(vhost, "name"), default_of(vhost)));
    let kept: BTreeMap<_, _> = defaults.filter(|(name, kind)| used.contains(&(*name, kind.as_str()))).collect();
    let mut notes = Vec::new();
    for vhost in document["vhosts"].as_array_mut().into_iter().flatten().filter(|it| it["metadata"].is_object()) {
        if let Some(kind) = kept.get(text(vhost, "name")).filter(|kind| **kind != default_of(vhost)) {
            vhost["metadata"]["default_queue_type"] = kind.as_str().into();
            notes.push(format!(
                "warning: vhost ({}) keeps the default queue type {kind}, because it has such queues that are not in the backup",
                key_of(vhost, &["name"])
            ));
        }
    }
    notes
}

/// Warns about each user of the document that has access to one of its virtual hosts only in `existing`.
#[must_use]
pub fn describe_extra_access(document: &Value, existing: &Value) -> Vec<String> {
    let names = |section| -> BTreeSet<&str> { items(document, section).iter().map(|it| text(it, "name")).collect() };
    let (users, vhosts) = (names("users"), names("vhosts"));
    let [granted, current] = [document, existing]
        .map(|it| BTreeSet::from_iter(items(it, "permissions").iter().map(|it| [text(it, "user"), text(it, "vhost")])));
    let extra = current.difference(&granted).filter(|[user, vhost]| users.contains(user) && vhosts.contains(vhost));
    extra.map(|names| {
        let [user, vhost] = names.map(str::escape_debug);
        format!("warning: user '{user}' keeps its access to vhost '{vhost}', which it lacks in the backup; clear_permissions removes it")
    }).collect()
}

/// Warns about each user in `existing` that the backup lacks. A restore that selects no users has no such warning.
#[must_use]
pub fn describe_extra_users(document: &Value, existing: &Value) -> Vec<String> {
    let restored: BTreeSet<_> = items(document, "users").iter().map(|user| text(user, "name")).collect();
    let users = items(existing, "users").iter().map(|user| text(user, "name"));
    let describe = |user: &str| {
        let user = user.escape_debug();
        format!("warning: user '{user}' is not in the backup and keeps its access; delete_user removes it")
    };
    users.filter(|user| !restored.is_empty() && !restored.contains(user)).map(describe).collect()
}

/// Removes the users and their permissions.
pub(crate) fn remove_users(document: &mut Value) {
    for section in ["users", "permissions", "topic_permissions"] {
        retain(document, section, |_| false);
    }
}

/// Adds the bindings of `existing` that lead to these queues, and the exchanges that can be deleted together with them.
/// Returns these items, each with its section, also if the document had them already.
pub fn add_routes(
    document: &mut Value,
    existing: &Value,
    queues: &BTreeSet<(&str, &str)>,
) -> Vec<(&'static str, Value)> {
    let vhosts: BTreeSet<&str> = queues.iter().map(|(vhost, _)| *vhost).collect();
    let is_needed = |section: &str, item: &Value| match section {
        _ if !vhosts.contains(text(item, "vhost")) => false,
        "exchanges" => item["auto_delete"] == true,
        _ => item["destination_type"] != "queue" || queues.contains(&(text(item, "vhost"), text(item, "destination"))),
    };
    let mut routes = Vec::new();
    for section in ["exchanges", "bindings"] {
        let mut all = items(document, section).to_vec();
        let mut known: BTreeSet<String> = all.iter().map(Value::to_string).collect();
        for item in items(existing, section).iter().filter(|it| is_needed(section, it)) {
            all.extend(known.insert(item.to_string()).then(|| item.clone()));
            routes.push((section, item.clone()));
        }
        document[section] = all.into();
    }
    routes
}

/// Whether two items are equal. A backup of an earlier release has no encoded arguments.
fn is_same(current: &Value, item: &Value) -> bool {
    let (Some(current), Some(item)) = (current.as_object(), item.as_object()) else { return false };
    let is_compared = |(field, _): &(&String, &Value)| *field != ENCODED_ARGUMENTS;
    current.iter().filter(is_compared).eq(item.iter().filter(is_compared))
}

/// Describes both definitions of a queue, unless clients can declare them in the same way.
#[must_use]
pub fn describe_queue_change(current: &Value, restored: &Value) -> Option<String> {
    let describe = |queue: &Value| {
        let transient = if queue["durable"] == false { "transient " } else { "" };
        let auto_delete = if queue["auto_delete"] == true { "auto-delete " } else { "" };
        format!("{transient}{auto_delete}{} with the arguments {}", text(queue, "type"), queue["arguments"])
    };
    let differs = ["type", "durable", "auto_delete", "arguments"].iter().any(|field| current[field] != restored[field]);
    differs.then(|| format!("Current: {}. Restored: {}", describe(current), describe(restored)))
}

/// Removes the items that must not be imported over `existing`, and returns a note for each difference. Queues and exchanges are never
/// overwritten.
pub fn reconcile(document: &mut Value, existing: &Value, may_overwrite: bool) -> Vec<String> {
    let mut notes = Vec::new();
    let users = items(document, "users").iter().chain(items(existing, "users"));
    let users: BTreeSet<String> = users.map(|user| text(user, "name").to_owned()).collect();
    for (section, noun, fields) in SECTIONS {
        let key = |item: &Value| key_of(item, fields);
        let present: BTreeMap<String, &Value> = items(existing, section).iter().map(|item| (key(item), item)).collect();
        let overwrites = may_overwrite && !matches!(section, "queues" | "exchanges");
        retain(document, section, |item| {
            let key = key(item);
            if fields.contains(&"user") && !users.contains(text(item, "user")) {
                notes.push(format!("skipped {noun} ({key}): the user does not exist"));
                return false;
            }
            let Some(&current) = present.get(&key) else { return true };
            if !is_same(current, item) {
                let action = if overwrites { "overwrote" } else { "kept" };
                notes.push(format!("{action} existing {noun} ({key}), which differed from the backup"));
            }
            !is_same(current, item) && overwrites
        });
    }
    notes
}

/// Removes the items that could change the access to existing data or its retention, and returns a description of each. `document` has
/// been [reconciled](reconcile).
///
/// What remains is the topology, and the policies and permissions of new virtual hosts. A new binding of an existing exchange remains only
/// if it cannot divert, reject or expose that exchange's messages. `routing_queues` has the virtual host and the name of each new queue that
/// will dead-letter or reject messages because of a policy.
pub fn withhold_privileged(
    document: &mut Value,
    existing: &Value,
    routing_queues: &BTreeSet<(String, String)>,
) -> Vec<String> {
    let names = |section| -> BTreeSet<&str> { items(existing, section).iter().map(|it| text(it, "name")).collect() };
    let (vhosts, users, mut withheld) = (names("vhosts"), names("users"), Vec::new());
    for (section, noun, fields) in SECTIONS {
        retain(document, section, |item| {
            let is_of_new_vhost = !vhosts.contains(text(item, "vhost"));
            let is_harmless = match section {
                "vhosts" | "queues" | "exchanges" => true,
                "policies" => is_of_new_vhost,
                "permissions" | "topic_permissions" => is_of_new_vhost && users.contains(text(item, "user")),
                "parameters" => is_of_new_vhost && !is_link(item),
                _ => false,
            };
            withheld.extend((!is_harmless).then(|| format!("{noun} ({})", key_of(item, fields))));
            is_harmless
        });
    }
    let exchanges: BTreeMap<_, _> =
        items(existing, "exchanges").iter().map(|it| ((text(it, "vhost"), text(it, "name")), it)).collect();
    let restricted = restricted_vhosts(existing);
    // Such an exchange gives a further queue a copy, and the other queues what they had before.
    let only_copies = |exchange: &&Value| {
        matches!(text(exchange, "type"), "direct" | "fanout" | "topic" | "headers")
            && ["alternate-exchange", "x-alternate-exchange"].iter().all(|key| exchange["arguments"][key].is_null())
    };
    let bindings: BTreeSet<String> = items(existing, "bindings").iter().map(Value::to_string).collect();
    // Such a queue neither rejects a message nor passes it on.
    let is_plain =
        |queue: &&Value| ["x-overflow", "x-dead-letter-exchange"].iter().all(|key| queue["arguments"][key].is_null());
    let new_plain_queues: BTreeSet<(String, String)> = (items(document, "queues").iter().filter(is_plain))
        .map(|queue| (text(queue, "vhost").to_owned(), text(queue, "name").to_owned()))
        .filter(|queue| !routing_queues.contains(queue))
        .collect();
    retain(document, "bindings", |item| {
        let vhost = text(item, "vhost");
        let source = text(item, "source");
        let exchange = exchanges.get(&(vhost, source));
        let has_source = exchange.is_some() || (source.starts_with("amq.") && vhosts.contains(vhost));
        let destination = (vhost.to_owned(), text(item, "destination").to_owned());
        let is_harmless = item["destination_type"] == "queue"
            && new_plain_queues.contains(&destination)
            && exchange.is_none_or(only_copies)
            && !restricted.contains(vhost)
            && !source.starts_with(BROKER_EXCHANGE_PREFIX);
        let is_new_route = has_source && !is_harmless && !bindings.contains(&item.to_string());
        let fields = ["source", "destination", "routing_key", "vhost"];
        withheld.extend(is_new_route.then(|| format!("binding ({})", key_of(item, &fields))));
        !is_new_route
    });
    withheld
}

/// The virtual hosts in which a user can read only some messages, or a policy sets an alternate exchange.
fn restricted_vhosts(existing: &Value) -> BTreeSet<&str> {
    let routes = |policy: &Value| !policy["definition"]["alternate-exchange"].is_null();
    let policies = items(existing, "policies").iter().filter(|policy| routes(policy));
    let operator_policies = items(existing, "parameters").iter().filter(|parameter| routes(&parameter["value"]));
    let readers =
        items(existing, "permissions").iter().filter(|it| !matches!(text(it, "read"), ".*" | "^.*$" | "" | "^$"));
    let all = policies.chain(operator_policies).chain(readers).chain(items(existing, "topic_permissions"));
    all.map(|item| text(item, "vhost")).collect()
}

fn key_of(item: &Value, fields: &[&str]) -> String {
    let part = |field: &&str| format!("{field} '{}'", text(item, field).escape_debug());
    fields.iter().map(part).collect::<Vec<_>>().join(", ")
}

fn is_link(parameter: &Value) -> bool {
    matches!(text(parameter, "component"), "shovel" | "federation-upstream" | "federation-upstream-set")
}

/// Moves the shovels and federation upstreams into a document of their own. They start when all messages are restored.
pub fn split_off_links(document: &mut Value) -> Value {
    let links: Vec<Value> = match document.get_mut("parameters") {
        Some(Value::Array(parameters)) => parameters.extract_if(.., |item| is_link(item)).collect(),
        _ => Vec::new(),
    };
    json!({"parameters": links})
}

/// Marks the shovels and federation upstreams as stopped.
pub(crate) fn stop_links(document: &mut Value) {
    let links = document["parameters"].as_array_mut().into_iter().flatten().filter(|item| is_link(item));
    // The value of an upstream set is an array. Its links stop with their upstreams.
    for value in links.filter_map(|link| link["value"].as_object_mut()) {
        value.insert("stopped".into(), true.into());
    }
}

/// Removes the items that would change a shovel, upstream or upstream set that is not stopped in `existing`, and describes each.
/// Such a change can end a link, which deletes its internal queue with the messages in it.
pub fn withhold_link_changes(document: &mut Value, existing: &Value) -> Vec<String> {
    let active = items(existing, "parameters").iter().filter(|item| is_link(item) && item["value"]["stopped"] != true);
    let active: BTreeMap<String, &Value> = active.map(|link| (describe_link(link), link)).collect();
    let mut withheld = Vec::new();
    retain(document, "parameters", |item| {
        let link = describe_link(item);
        let is_change = active.get(&link).is_some_and(|current| !is_same(current, item));
        withheld.extend(is_change.then_some(link));
        !is_change
    });
    withheld
}

fn has_active_upstream(document: &Value) -> bool {
    let is_active = |it: &Value| it["component"] == "federation-upstream" && it["value"]["stopped"] != true;
    items(document, "parameters").iter().any(is_active)
}

/// Removes another cluster name from the document if `existing` has an active upstream, and returns a note. The queue of an exchange link
/// is named after the cluster, so a renamed cluster would not receive the messages in it.
pub fn keep_cluster_name(document: &mut Value, existing: &Value, current: &str) -> Option<String> {
    let is_change = |it: &Value| it["name"] == CLUSTER_NAME && it["value"] != current;
    if !has_active_upstream(existing) || !items(document, "global_parameters").iter().any(is_change) {
        return None;
    }
    retain(document, "global_parameters", |it| !is_change(it));
    Some(format!("kept the cluster name '{}', because its federation links depend on it", current.escape_debug()))
}

/// Warns if the upstreams of a backup will run under another cluster name than `original`. `document` has the imported definitions.
#[must_use]
pub fn describe_cluster_rename(backup: &Value, document: &Value, original: &str, current: &str) -> Option<String> {
    let imported = items(document, "global_parameters").iter().find(|it| it["name"] == CLUSTER_NAME);
    let name = imported.map_or(current, |it| text(it, "value"));
    (name != original && has_active_upstream(backup)).then(|| {
        let [name, original] = [name, original].map(str::escape_debug);
        format!(
            "warning: federated exchanges do not receive the messages that their upstreams hold for cluster '{original}', because \
             this cluster is named '{name}'. If it replaces that cluster, run set_cluster_name '{original}' and restart the links"
        )
    })
}

fn describe_link(link: &Value) -> String {
    format!("{} ({})", text(link, "component"), key_of(link, &["name", "vhost"]))
}

/// Describes the shovels and federation upstreams that are not stopped, and whose URIs name a host.
pub(crate) fn remote_links(document: &Value) -> impl Iterator<Item = String> {
    let has_host = |uri: &str| {
        let authority = uri.split_once("://").and_then(|(_, rest)| rest.split(['/', '?']).next());
        authority.is_some_and(|authority| !authority.is_empty() && !authority.ends_with('@'))
    };
    let is_remote = move |link: &&Value| {
        let uris = ["src-uri", "dest-uri", "uri"].map(|key| &link["value"][key]);
        let mut uris = uris.into_iter().flat_map(|uri| uri.as_array().map_or(std::slice::from_ref(uri), Vec::as_slice));
        is_link(link) && link["value"]["stopped"] != true && uris.any(|uri| uri.as_str().is_some_and(has_host))
    };
    items(document, "parameters").iter().filter(is_remote).map(describe_link)
}

/// Moves the limits of virtual hosts that have no queue limit yet into `later`. A virtual host can have more queues than a limit that was
/// set later.
pub fn defer_queue_limits(document: &mut Value, later: &mut Value, has_limit: impl Fn(&str) -> bool) {
    // The parameters have the same limits.
    for vhost in document["vhosts"].as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
        vhost.remove("limits");
    }
    if let Some((parameters, later)) = document["parameters"].as_array_mut().zip(later["parameters"].as_array_mut()) {
        later
            .extend(parameters.extract_if(.., |it| it["component"] == "vhost-limits" && !has_limit(text(it, "vhost"))));
    }
}

/// Moves the bindings through which the broker could publish to these streams into `last`, and returns whether there are any.
/// A stream rejects its restored messages after any other one, and an operator cannot stop the broker's events.
pub fn defer_broker_bindings(document: &mut Value, last: &mut Value, streams: &BTreeSet<(&str, &str)>) -> bool {
    let vhosts: BTreeSet<&str> = streams.iter().map(|(vhost, _)| *vhost).collect();
    let is_deferred = |binding: &mut Value| {
        let (vhost, destination) = (text(binding, "vhost"), text(binding, "destination"));
        let can_reach_stream = match text(binding, "destination_type") {
            "queue" => streams.contains(&(vhost, destination)),
            _ => vhosts.contains(vhost),
        };
        can_reach_stream && text(binding, "source").starts_with(BROKER_EXCHANGE_PREFIX)
    };
    let Some(Value::Array(bindings)) = document.get_mut("bindings") else { return false };
    last["bindings"] = bindings.extract_if(.., is_deferred).collect();
    !items(last, "bindings").is_empty()
}
