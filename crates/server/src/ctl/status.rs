//! How a node and its cluster are, in words and in JSON with the names of RabbitMQ. The node says what it knows; one of an older version says less.

use std::fmt::Write as _;

use serde_json::{Map, Value, json};

use super::arguments::CommandLine;
use super::client::Node;
use super::format::{Format, cell};

/// What is said of Erlang where RabbitMQ's tools name its version.
const NO_ERLANG: &str = "none";
/// How often nodes of a cluster hear of each other at least, in seconds: what RabbitMQ calls `net_ticktime`.
const TICK_SECONDS: u64 = 1;
/// The names of each unit of memory and disk space, and its size in bytes.
const UNITS: [(&str, f64); 11] = [
    ("bytes", 1.0),
    ("k kb kilobytes", 1e3),
    ("ki kib", 1024.0),
    ("m mb megabytes", 1e6),
    ("mi mib", 1_048_576.0),
    ("g gb gigabytes", 1e9),
    ("gi gib", 1_073_741_824.0),
    ("t tb terabytes", 1e12),
    ("ti tib", 1_099_511_627_776.0),
    ("p pb petabytes", 1e15),
    ("pi pib", 1_125_899_906_842_624.0),
];

/// A unit, by its name.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unit {
    name: &'static str,
    bytes: f64,
}

impl Unit {
    /// The one that is asked for, by default gigabytes.
    pub(super) fn of(line: &CommandLine) -> Option<Self> {
        let wanted = line.option("unit").unwrap_or("gb").to_ascii_lowercase();
        let mut units =
            UNITS.into_iter().flat_map(|(names, bytes)| names.split(' ').map(move |name| Self { name, bytes }));
        units.find(|unit| unit.name == wanted)
    }

    fn show(self, bytes: &Value) -> String {
        match bytes.as_f64() {
            Some(bytes) if self.bytes > 1.0 => {
                format!("{:?} {}", (bytes / self.bytes * 1e4).round() / 1e4, self.name)
            }
            Some(_) => format!("{bytes} {}", self.name),
            None => "(not available)".to_owned(),
        }
    }
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// What a node waits for that serves no clients yet, as a sentence.
pub(super) fn waits_for(status: &Value) -> Option<String> {
    status["waits_for"].as_str().map(|awaited| format!("The node is waiting for {awaited}"))
}

/// An alarm, as RabbitMQ says it.
pub(super) fn alarm(resource: &str, node: &str) -> String {
    let what = match resource {
        "memory" => "Memory",
        "disk" => "Free disk space",
        other => other,
    };
    format!("{what} alarm on node {node}")
}

/// Alarms of a node as objects.
fn alarm_objects(names: &Value, node: &Value) -> Vec<Value> {
    items(names).iter().map(|name| json!({"type": "resource_limit", "resource": name, "node": node})).collect()
}

/// The answer to `status --formatter json`.
fn node_json(status: &Value) -> Value {
    let mut json = status.clone();
    let set = |json: &mut Value, name: &str, default: Value| {
        if json[name].is_null() {
            json[name] = default;
        }
    };
    json["warrenmq_version"] = status["product_version"].clone();
    // Of RabbitMQ's own releases these are empty, and scripts take what they say for another product.
    json["product_name"] = "".into();
    json["product_version"] = "".into();
    json["alarms"] = alarm_objects(&status["alarms"], &status["node"]).into();
    json["erlang_version"] = NO_ERLANG.into();
    json["crypto_lib_version"] = NO_ERLANG.into();
    json["net_ticktime"] = TICK_SECONDS.into();
    json["tags"] = json!([]);
    json["vm_memory_calculation_strategy"] = "rss".into();
    let data = status["data_directory"].clone();
    for (name, default) in [
        ("active_plugins", json!([])),
        ("config_files", json!([])),
        ("log_files", json!([])),
        ("listeners", json!([])),
        ("enabled_plugin_file", "".into()),
        ("raft_data_directory", data),
        ("run_queue", 0.into()),
        ("processes", json!({"limit": 0, "used": 0})),
    ] {
        set(&mut json, name, default);
    }
    json
}

/// The answer to `status`.
fn node_text(status: &Value, unit: Unit) -> String {
    let text = |name: &str| cell(&status[name]);
    let list = |name: &str| items(&status[name]).iter().map(|item| format!(" * {}\n", cell(item))).collect::<String>();
    let alarms: String =
        items(&status["alarms"]).iter().map(|name| format!("{}\n", alarm(&cell(name), &text("node")))).collect();
    let or_none = |text: String| if text.is_empty() { "(none)\n".to_owned() } else { text };
    let mut out = waits_for(status).map(|awaited| format!("{awaited}\n\n")).unwrap_or_default();
    let _ = write!(
        out,
        "Runtime\n\nOS PID: {}\nOS: {}\nUptime (seconds): {}\nIs under maintenance?: {}\nRabbitMQ version: {}\n\
         Product: {} {}\nNode name: {}\nCluster name: {}\n",
        text("pid"),
        text("os"),
        text("uptime"),
        text("is_under_maintenance"),
        text("rabbitmq_version"),
        text("product_name"),
        build_of(status),
        text("node"),
        text("cluster_name"),
    );
    let _ = write!(
        out,
        "\nPlugins\n\nEnabled plugin file: {}\nEnabled plugins:\n\n{}",
        text("enabled_plugin_file"),
        list("active_plugins")
    );
    let _ = write!(out, "\nData directory\n\nNode data directory: {}\n", text("data_directory"));
    let _ = write!(
        out,
        "\nConfig files\n\n{}\nLog file(s)\n\n{}",
        or_none(list("config_files")),
        or_none(list("log_files"))
    );
    let _ = write!(out, "\nAlarms\n\n{}\nTags\n\n(none)\n", or_none(alarms));
    let memory = &status["memory"];
    let setting = &status["vm_memory_high_watermark_setting"];
    let setting = match (&setting["relative"], &setting["absolute"]) {
        (Value::Null, Value::Null) => "(not available)".to_owned(),
        (Value::Null, bytes) => unit.show(bytes),
        (share, _) => format!("{share} of available memory"),
    };
    let _ = write!(
        out,
        "\nMemory\n\nTotal memory used: {}\nCalculation strategy: rss\nMemory high watermark setting: {setting}, computed to: {}\n\n{}",
        unit.show(&memory["total"]["rss"]),
        unit.show(&status["vm_memory_high_watermark_limit"]),
        breakdown_text(memory, unit),
    );
    let _ = write!(
        out,
        "\nFree Disk Space\n\nLow free disk space watermark: {}\nFree disk space: {}\n",
        unit.show(&status["disk_free_limit"]),
        unit.show(&status["disk_free"]),
    );
    let totals = &status["totals"];
    let _ = write!(
        out,
        "\nTotals\n\nConnection count: {}\nQueue count: {}\nVirtual host count: {}\n\nListeners\n\n{}",
        cell(&totals["connection_count"]),
        cell(&totals["queue_count"]),
        cell(&totals["virtual_host_count"]),
        or_none(listeners_text(status)),
    );
    out
}

/// Categories of memory, the largest first, with their share in percent.
fn breakdown(memory: &Value) -> Vec<(&String, u64, f64)> {
    let total = memory["total"]["rss"].as_f64().filter(|total| *total > 0.0).unwrap_or(1.0);
    let categories = memory.as_object().into_iter().flatten().filter_map(|(name, bytes)| Some((name, bytes.as_u64()?)));
    let share = |bytes: u64| (bytes as f64 / total * 1e4).round() / 100.0;
    let mut categories: Vec<_> = categories.map(|(name, bytes)| (name, bytes, share(bytes))).collect();
    categories.sort_by_key(|(_, bytes, _)| std::cmp::Reverse(*bytes));
    categories
}

fn breakdown_text(memory: &Value, unit: Unit) -> String {
    let line =
        |(name, bytes, share): (&String, u64, f64)| format!("{name}: {} ({share:?}%)\n", unit.show(&bytes.into()));
    breakdown(memory).into_iter().map(line).collect()
}

/// The answer to `memory_breakdown`.
pub(super) fn memory(status: &Value, unit: Unit, format: Format) -> String {
    let categories = breakdown(&status["memory"]);
    match format {
        Format::Json | Format::JsonStream => {
            let object = categories
                .into_iter()
                .map(|(name, bytes, share)| (name.clone(), json!({"bytes": bytes, "percentage": share})));
            format!("{}\n", Value::Object(object.collect()))
        }
        Format::Csv => {
            let names =
                categories.iter().flat_map(|(name, ..)| [format!("{name}.bytes"), format!("{name}.percentage")]);
            let values = categories.iter().flat_map(|(_, bytes, share)| [json!(bytes), json!(share)]);
            format.rows(&names.collect::<Vec<_>>(), &[values.collect()], true)
        }
        _ => breakdown_text(&status["memory"], unit),
    }
}

/// The nodes of a cluster with what each said of itself, if it did.
fn nodes(status: &Value) -> Vec<(String, &Value)> {
    let found = |name: &str| if status["node"] == name { status } else { &status["others"][name] };
    // A node that is alone may go by another name in its cluster.
    let own = items(&status["nodes"]).iter().find(|node| node["is_self"] == true).map(|node| &node["name"]);
    let of = |node: &Value| {
        let name = cell(&node["name"]);
        let said = if Some(&node["name"]) == own { status } else { found(&name) };
        (name, said)
    };
    items(&status["nodes"]).iter().map(of).collect()
}

/// The version and commit in a node's status. Version 0.1.0 reports no commit.
fn build_of(status: &Value) -> String {
    format!("{} ({})", cell(&status["product_version"]), status["warrenmq_commit"].as_str().unwrap_or("unknown"))
}

/// The listeners of a node; one of an older version does not say whose they are.
fn listeners_of(name: &str, said: &Value) -> Value {
    let named = |listener: &Value| {
        let mut listener = listener.clone();
        listener["node"] = name.into();
        listener
    };
    items(&said["listeners"]).iter().map(named).collect()
}

/// The answer to `cluster_status --formatter json`.
fn cluster_json(status: &Value) -> Value {
    let mut json = status.clone();
    let nodes = nodes(status);
    let state = |running: bool| -> Value {
        let of_state = items(&status["nodes"]).iter().filter(|node| !running || node["running"] == true);
        of_state.map(|node| node["name"].clone()).collect()
    };
    let running: Vec<_> = nodes.iter().filter(|(_, said)| !said.is_null()).collect();
    let by_name = |value: &dyn Fn(&str, &Value) -> Value| -> Value {
        Value::Object(running.iter().map(|(name, said)| (name.clone(), value(name, said))).collect::<Map<_, _>>())
    };
    json["disk_nodes"] = state(false);
    json["running_nodes"] = state(true);
    json["partitions"] = json!({});
    json["cluster_tags"] = json!([]);
    json["listeners"] = by_name(&listeners_of);
    json["cpu_cores"] = by_name(&|_, said| said["cpu_cores"].as_u64().unwrap_or(0).into());
    json["versions"] = by_name(&|_, said| {
        json!({
            "rabbitmq_name": "RabbitMQ", "rabbitmq_version": said["rabbitmq_version"], "erlang_version": NO_ERLANG,
            "warrenmq_version": said["product_version"], "warrenmq_commit": said["warrenmq_commit"],
        })
    });
    json["alarms"] =
        running.iter().flat_map(|(name, said)| alarm_objects(&said["local_alarms"], &name.as_str().into())).collect();
    let maintenance = items(&status["nodes"]).iter().map(|node| (cell(&node["name"]), maintenance(node).into()));
    json["maintenance_status"] = Value::Object(maintenance.collect());
    if let Some(fields) = json.as_object_mut() {
        fields.remove("others");
    }
    json
}

fn maintenance(node: &Value) -> &'static str {
    if node["maintenance"] == true { "marked for maintenance" } else { "not under maintenance" }
}

/// A node's replication state, for `cluster_status`.
fn replication(node: &Value) -> String {
    let lag = node["replication_lag"].as_u64().map(|entries| format!("replication lag {entries} entries"));
    match (&node["running"], &node["is_complete"], &node["has_all_data"]) {
        (Value::Bool(false), ..) => format!("does not run{}", lag.map(|lag| format!(", {lag}")).unwrap_or_default()),
        (_, Value::Bool(true), _) => "has all data".to_owned(),
        (.., Value::Bool(false)) => format!("is catching up, {}", lag.as_deref().unwrap_or("replication lag unknown")),
        _ => "replication progress unknown".to_owned(),
    }
}

/// The section of `cluster_status` about voters and zones. Empty for a single node, and for a node of an earlier release.
fn placement_text(status: &Value) -> String {
    let placement = &status["placement"];
    if placement.is_null() || items(&status["nodes"]).len() < 2 {
        return String::new();
    }
    let (voters, failures) = (cell(&placement["voters"]), cell(&placement["tolerated_node_failures"]));
    let zones = placement["zones"].as_object().into_iter().flatten();
    let zones =
        zones.map(|(node, zone)| format!("Node: {node}, zone: {}={}\n", cell(&placement["zone_tag"]), cell(zone)));
    let warnings = items(&placement["warnings"]).iter().map(|warning| format!("Warning: {}\n", cell(warning)));
    let factor = placement["replication_factor"].as_u64().map(|factor| {
        let (shards, moves) = (cell(&placement["shards"]), cell(&placement["pending_moves"]));
        format!("Replicas per shard: {factor}\nShards: {shards}, of which {moves} are moving\n")
    });
    let standbys = items(&placement["standbys"]).iter().map(|node| format!("Standby: {}\n", cell(node)));
    let shrunk = items(&placement["shrunk"]).iter().map(|node| format!("Shrunk: {}\n", cell(node)));
    let names: Vec<String> = items(&placement["metadata_voters"]).iter().map(cell).collect();
    let is_subset = (1..items(&status["nodes"]).len()).contains(&names.len());
    let metadata = is_subset.then(|| format!("Metadata voters: {}\n", names.join(", ")));
    let lines: String =
        metadata.into_iter().chain(factor).chain(standbys).chain(shrunk).chain(zones).chain(warnings).collect();
    format!("Placement\n\nVoters per Raft group: {voters}\nSimultaneous node failures tolerated: {failures}\n{lines}\n")
}

/// The answer to `cluster_status`.
fn cluster_text(status: &Value) -> String {
    let listed = items(&status["nodes"]);
    let names = |wanted: &dyn Fn(&Value) -> bool| {
        let names: Vec<String> = listed.iter().filter(|node| wanted(node)).map(|node| cell(&node["name"])).collect();
        names.join("\n")
    };
    let (all, running) = (names(&|_| true), names(&|node| node["running"] == true));
    let maintenance: String =
        listed.iter().map(|node| format!("Node: {}, status: {}\n", cell(&node["name"]), maintenance(node))).collect();
    let led = listed.iter().filter_map(|node| Some((node, node.get("durable_shards_led")?)));
    let led = led
        .map(|(node, count)| format!("{}: leads {count} durable shards, {}\n", cell(&node["name"]), replication(node)));
    let mut led: String = led.collect();
    if let Some(outage) = status["frozen_disk_outage"].as_str() {
        let _ = writeln!(led, "\nNo quorum: {outage}.");
    } else if status["has_quorum"] == false {
        led.push_str("\nNo quorum: this node cannot reach a majority. If the other nodes are permanently lost, see `warrenmq recover`.\n");
    }
    let led = if led.is_empty() { led } else { format!("Replicas\n\n{led}\n") };
    let awaited = waits_for(status).map(|awaited| format!("{awaited}\n\n")).unwrap_or_default();
    let known: Vec<_> = nodes(status).into_iter().filter(|(_, said)| !said.is_null()).collect();
    let lines = |line: &dyn Fn(&str, &Value) -> String| -> String {
        known.iter().map(|(name, said)| line(name, said)).collect()
    };
    let cores: u64 = known.iter().filter_map(|(_, said)| said["cpu_cores"].as_u64()).sum();
    let versions = lines(&|name, said| {
        format!("{name}: RabbitMQ {} on WarrenMQ {}\n", cell(&said["rabbitmq_version"]), build_of(said))
    });
    let cores_by_node =
        lines(&|name, said| format!("Node: {name}, available CPU cores: {}\n", cell(&said["cpu_cores"])));
    let alarms = lines(&|name, said| {
        items(&said["local_alarms"]).iter().map(|resource| format!("{}\n", alarm(&cell(resource), name))).collect()
    });
    let listeners = lines(&|name, said| {
        let line = |listener: &Value| format!("Node: {name}, interface: {}", listener_text(listener));
        items(&said["listeners"]).iter().map(line).collect()
    });
    let flags: String = items(&status["feature_flags"])
        .iter()
        .map(|flag| format!("Flag: {}, state: {}\n", cell(&flag["name"]), cell(&flag["state"])))
        .collect();
    let or_none = |text: String| if text.is_empty() { "(none)\n".to_owned() } else { text };
    let placement = placement_text(status);
    format!(
        "{awaited}Basics\n\nCluster name: {}\nTotal CPU cores available cluster-wide: {cores}\n\nCluster Tags\n\n(none)\n\n\
         Disk Nodes\n\n{all}\n\nRunning Nodes\n\n{running}\n\nVersions\n\n{versions}\nCPU Cores\n\n{cores_by_node}\n\
         Maintenance status\n\n{maintenance}\n{led}Alarms\n\n{}\nNetwork Partitions\n\n(none)\n\n{placement}Listeners\n\n{}\nFeature flags\n\n{}",
        cell(&status["cluster_name"]),
        or_none(alarms),
        or_none(listeners),
        or_none(flags),
    )
}

/// What programs are told.
pub(super) fn json(command: &str, node: &str, value: &Value) -> Value {
    match command {
        "status" => node_json(value),
        "cluster_status" => cluster_json(value),
        "listeners" => json!({"result": "ok", "node": node, "listeners": listeners_of(node, value)}),
        "alarms" => match alarms(value) {
            alarms if alarms.is_empty() => json!({"result": "ok", "node": node, "alarms": []}),
            alarms => {
                let own = format!(" {}", cell(&value["node"]));
                let (local, global): (Vec<_>, Vec<_>) = alarms.into_iter().partition(|alarm| alarm.ends_with(&own));
                json!({"result": "ok", "local": local, "global": global, "message": format!("Node {node} reported alarms")})
            }
        },
        _ => value.clone(),
    }
}

/// The files that `log_location` shows: the main file, and with `--all` also the files of categories.
pub(super) fn log_locations<'a>(line: &CommandLine, status: &'a Value) -> &'a [Value] {
    let files = items(&status["log_files"]);
    if line.options.contains_key("all") { files } else { &files[..files.len().min(1)] }
}

/// What people are told.
pub(super) fn words(command: &str, node: &Node, line: &CommandLine, value: &Value) -> String {
    let is_quiet = line.has("quiet") || line.has("silent");
    match command {
        "status" => node_text(value, Unit::of(line).unwrap_or(Unit { name: "gb", bytes: 1e9 })),
        "cluster_status" => cluster_text(value),
        "environment" => environment(value),
        "ping" => match waits_for(value) {
            Some(awaited) if !is_quiet => format!("Ping succeeded\nThe node is not serving clients yet. {awaited}\n"),
            _ => "Ping succeeded\n".to_owned(),
        },
        "server_version" => format!("{}\n", cell(&value["rabbitmq_version"])),
        "listeners" => match listeners_text(value) {
            text if text.is_empty() => format!("Node {} reported no enabled listeners.\n", node.name),
            text => text,
        },
        "alarms" => match alarms(value) {
            alarms if !alarms.is_empty() => format!("{}\n", alarms.join("\n")),
            _ => format!("Node {} reported no alarms, local or clusterwide\n", node.name),
        },
        "log_location" => match log_locations(line, value) {
            [] => "The node has no log file; it logs to standard error\n".to_owned(),
            files => files.iter().map(|file| format!("{}\n", cell(file))).collect(),
        },
        "delete_queue" => format!("Queue was successfully deleted with {} ready messages\n", cell(value)),
        "close_all_connections" | "close_all_user_connections" => format!("Closed {} connections\n", cell(value)),
        // An empty line, as from RabbitMQ: Ansible reads the first one.
        "list_vhost_limits" if value.as_object().is_none_or(Map::is_empty) => "\n".to_owned(),
        "list_user_limits" if !value.is_object() => String::new(),
        "list_vhost_limits" | "list_user_limits" => format!("{value}\n"),
        "eval" | "eval_file" => format!("{}\n", value["term"].as_str().unwrap_or_default()),
        _ => match value {
            // Lines that were put together by the node.
            Value::Array(lines) => {
                lines.iter().map(|line| format!("{}\n", line.as_str().unwrap_or_default())).collect()
            }
            other => format!("{}\n", cell(other)),
        },
    }
}

/// Whether the node with this name is a standby, and is not the node that has responded.
fn is_other_standby(status: &Value, name: &str) -> bool {
    items(&status["nodes"]).iter().any(|it| it["name"] == name && it["standby"] == true && it["is_self"] != true)
}

/// The alarms of a cluster, a line for each. The alarms of a standby count only on that standby, because they block no other node.
pub(super) fn alarms(status: &Value) -> Vec<String> {
    let mut known = Vec::new();
    let mut lines = Vec::new();
    for (name, said) in nodes(status).into_iter().filter(|(name, _)| !is_other_standby(status, name)) {
        for resource in items(&said["local_alarms"]) {
            known.push(resource);
            lines.push(alarm(&cell(resource), &name));
        }
    }
    // Of a node that does not answer now, or of an older version, only that there is one is known.
    let others = items(&status["alarms"]).iter().filter(|resource| !known.contains(resource));
    let is_alone = items(&status["nodes"]).len() < 2;
    let node = if is_alone { cell(&status["node"]) } else { "(unknown)".to_owned() };
    lines.extend(others.map(|resource| alarm(&cell(resource), &node)));
    lines
}

/// The settings, as a list of terms, one to a line.
fn environment(settings: &Value) -> String {
    let settings = settings.as_object().into_iter().flatten();
    let lines: Vec<String> = settings
        .map(|(name, value)| match value {
            Value::String(_) => format!("      {{{name},{value}}}"),
            Value::Null => format!("      {{{name},undefined}}"),
            other => format!("      {{{name},{}}}", cell(other)),
        })
        .collect();
    format!("[{{rabbit,\n     [\n{}]}}].\n", lines.join(",\n"))
}

/// Where a node listens, a line for each.
fn listeners_text(status: &Value) -> String {
    items(&status["listeners"]).iter().map(|listener| format!("Interface: {}", listener_text(listener))).collect()
}

fn listener_text(listener: &Value) -> String {
    let part = |name: &str| cell(&listener[name]);
    format!(
        "{}, port: {}, protocol: {}, purpose: {}\n",
        part("interface"),
        part("port"),
        part("protocol"),
        part("purpose")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status() -> Value {
        json!({
            "node": "a@b", "rabbitmq_version": "4.3.6", "product_name": "WarrenMQ", "product_version": "0.1.0",
            "data_directory": "/d", "alarms": ["disk"], "local_alarms": ["disk"], "cpu_cores": 2,
            "listeners": [{"interface": "[::]", "port": 5672, "protocol": "amqp", "purpose": "AMQP 0-9-1"}],
            "memory": {"binary": 250, "code": 0, "other_proc": 750, "total": {"rss": 1000}, "strategy": "rss"},
            "nodes": [{"name": "a@b", "running": true}, {"name": "c@d", "running": true}, {"name": "e@f", "running": false}],
            "others": {"c@d": {"rabbitmq_version": "4.3.6", "local_alarms": ["memory"], "cpu_cores": 4}},
        })
    }

    #[test]
    fn the_alarms_of_a_standby_count_only_on_that_standby() {
        let mut status = status();
        status["nodes"][1]["standby"] = true.into();
        assert_eq!(alarms(&status), [alarm("disk", "a@b")]);
        status["nodes"][0]["standby"] = true.into();
        status["nodes"][0]["is_self"] = true.into();
        assert_eq!(alarms(&status), [alarm("disk", "a@b")]);
    }

    #[test]
    fn a_node_of_an_earlier_release_has_an_unknown_commit() {
        assert_eq!(build_of(&json!({"product_version": "0.1.0"})), "0.1.0 (unknown)");
    }

    #[test]
    fn cluster_status_has_the_keys_that_scripts_read() {
        let json = cluster_json(&status());
        assert_eq!(json["running_nodes"], json!(["a@b", "c@d"]));
        assert_eq!(json["disk_nodes"], json!(["a@b", "c@d", "e@f"]));
        assert_eq!((&json["partitions"], &json["cpu_cores"]["c@d"]), (&json!({}), &json!(4)));
        assert_eq!(json["listeners"]["a@b"][0]["node"], "a@b");
        assert_eq!(json["alarms"][1], json!({"type": "resource_limit", "resource": "memory", "node": "c@d"}));
        let text = cluster_text(&status());
        assert!(text.contains("Free disk space alarm on node a@b\nMemory alarm on node c@d\n"), "{text}");
    }

    #[test]
    fn memory_is_shown_by_category_with_shares() {
        let json: Value =
            serde_json::from_str(&memory(&status(), Unit { name: "mb", bytes: 1e6 }, Format::Json)).expect("JSON");
        assert_eq!(json["binary"], json!({"bytes": 250, "percentage": 25.0}));
        let text = memory(&status(), Unit { name: "bytes", bytes: 1.0 }, Format::Table);
        assert!(text.starts_with("other_proc: 750 bytes (75.0%)\n"), "{text}");
    }

    #[test]
    fn an_older_node_that_says_less_has_all_keys() {
        let json = node_json(&json!({"node": "a", "data_directory": "/d", "alarms": []}));
        assert_eq!((&json["raft_data_directory"], &json["active_plugins"]), (&json!("/d"), &json!([])));
    }
}
