//! What a node answers about itself: how it is, and what it was told to be.

use std::collections::BTreeMap;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::time::Duration;

use broker::admin::{Admin, NotReady, Row, auth_attempts, feature_flags};
use broker::tls::seconds;
use serde_json::{Value, json};

use super::answers::{Answer, Refusal, Request, listing, unknown, usage};
use super::plugins;
use super::server::NodeFacts;
use crate::config::{Environment, LogLevel};
use crate::node::App;

/// How long other nodes may take to say how they are, so that one that hangs does not hold up who wants to know the rest.
const PATIENCE: Duration = Duration::from_secs(1);
/// How far back `log_tail` reads, in bytes.
const MAX_TAIL_BYTES: u64 = 1 << 20;

/// Answers a request about the node itself.
///
/// # Errors
/// What the client is told.
pub(super) async fn answer(admin: &Admin, app: &App, request: &Request) -> Result<Answer, Refusal> {
    let (facts, settings) = (&app.facts, app.broker.settings());
    match request.command.as_str() {
        "status" | "check_port_connectivity" | "check_port_listener" | "check_protocol_listener" | "listeners" => {
            Ok(Answer::Value(status(admin, app)))
        }
        "cluster_status" => {
            let (mut status, mut of_progress) = (status(admin, app), app.broker.admin());
            let (nodes, others) = tokio::join!(of_progress.nodes_with_progress(), others(app, admin));
            status["nodes"] = json!(nodes);
            status["has_quorum"] = admin.has_quorum().into();
            status["frozen_disk_outage"] = admin.frozen_disk_outage().into();
            status["placement"] = admin.placement();
            status["others"] = json!(others);
            status["feature_flags"] = feature_flags().into_iter().map(Value::Object).collect();
            Ok(Answer::Value(status))
        }
        "await_online_nodes" => Ok(Answer::Value(with_nodes(admin.status(), admin.nodes()))),
        "check_if_new_quorum_queue_replicas_have_finished_initial_sync" => {
            Ok(Answer::Value(with_nodes(admin.status(), app.broker.admin().nodes_with_progress().await)))
        }
        "check_readiness" => admin.check_ready().await.map(|()| Answer::Value(admin.status())).map_err(not_ready),
        "node_health_check" => {
            // Liveness probes run this command. A restart neither clears a resource alarm nor restores a quorum.
            Ok(Answer::Value(admin.local_alarms().into_iter().filter(|alarm| *alarm == "frozen disk").collect()))
        }
        // The last ones: a node that answers has read, or got, all that was declared, and that has a virtual host at least.
        "ping"
        | "check_running"
        | "is_running"
        | "is_booting"
        | "server_version"
        | "await_startup"
        | "wait"
        | "check_if_metadata_store_is_initialized"
        | "check_if_metadata_store_is_initialized_with_data" => Ok(Answer::Value(admin.status())),
        // For clients of older versions.
        "alarms" | "check_alarms" => Ok(Answer::Value(admin.alarms().into())),
        "check_local_alarms" => Ok(Answer::Value(admin.local_alarms().into())),
        "environment" => Ok(Answer::Value(facts.run_time.with_current_values(settings, facts.environment.clone()))),
        "rotate_logs" => {
            crate::logging::rotate();
            Ok(Answer::Done)
        }
        // Virtual hosts that are there are running: a node that cannot recover one does not start. Memory is given back at once, and snapshots are made when
        // they are due.
        "check_virtual_hosts" | "force_gc" | "force_checkpoint" => Ok(Answer::Done),
        "check_certificate_expiration" => ending_certificates(facts, request),
        "set_vm_memory_high_watermark" => facts.run_time.set_watermark(settings, request).map(|()| check_alarms(app)),
        "set_disk_free_limit" => facts.run_time.set_disk_limit(settings, request).map(|()| check_alarms(app)),
        watch @ ("activate_free_disk_space_monitoring" | "deactivate_free_disk_space_monitoring") => {
            facts.run_time.watch_disk(&settings.disk_free_limit_bytes, watch.starts_with("activate"));
            Ok(check_alarms(app))
        }
        "set_log_level" => set_log_level(admin, request.argument(0)?),
        "list_feature_flags" => {
            let columns = request.columns()?;
            Ok(listing(&columns, feature_flags()))
        }
        "enable_feature_flag" => match request.argument(0)? {
            name if name == "all" || feature_flags().iter().any(|flag| flag["name"] == name) => Ok(Answer::Done),
            name => Err(Refusal { kind: "refused", text: format!("the feature flag \"{name}\" is not supported") }),
        },
        "list_deprecated_features" => {
            let columns = request.columns()?;
            let used = used_features(admin);
            let rows = admin.deprecated_features().into_iter();
            let is_listed = |row: &Row| !request.has("used") || used.iter().any(|name| row["name"] == *name);
            Ok(listing(&columns, rows.filter(is_listed).collect()))
        }
        "check_if_any_deprecated_features_are_used" => Ok(Answer::Value(used_features(admin).into())),
        "has_reached_target_cluster_size" => {
            let ((members, running), wanted) = (admin.cluster_size(), target_cluster_size(admin, app));
            Ok(Answer::Value(json!({"members": members, "running": running, "wanted": wanted})))
        }
        "os_env" => {
            let variables: BTreeMap<_, _> =
                Environment::of_process().map(|environment| environment.shown()).unwrap_or_default();
            Ok(Answer::Value(variables.into_iter().map(|(name, value)| format!("{name}={value}")).collect()))
        }
        "command_line_arguments" => {
            let words = std::env::args_os().map(|word| Value::from(word.to_string_lossy()));
            Ok(Answer::Value(words.collect()))
        }
        "discover_peers" => {
            let names = admin.nodes().into_iter().filter_map(|node| node.get("name").cloned());
            Ok(Answer::Value(names.collect()))
        }
        "maybe_stuck" => Ok(Answer::Value(match admin.local_alarms().contains(&"frozen disk") {
            true => json!(["The disk is not responding"]),
            false => json!(["There are no stuck processes"]),
        })),
        "list_node_auth_attempt_stats" => {
            let columns = ["protocol", "auth_attempts", "auth_attempts_failed", "auth_attempts_succeeded"];
            // Attempts are not tracked by source, which is RabbitMQ's default.
            let rows = if request.has("by-source") { Vec::new() } else { auth_attempts(&admin.own_node()) };
            Ok(listing(&columns, rows))
        }
        "reset_node_auth_attempt_metrics" => {
            admin.forget_logins();
            Ok(Answer::Done)
        }
        "scrub" => Ok(Answer::Value(admin.scrub(request.has("accept-loss")).await)),
        "log_tail" => tail(app, request).await,
        other => Err(unknown(other)),
    }
}

/// Applies a changed limit, so that its alarm is set or cleared before the command returns.
fn check_alarms(app: &App) -> Answer {
    app.broker.node().alarms().check();
    Answer::Done
}

/// Listeners whose certificates end soon.
fn ending_certificates(facts: &NodeFacts, request: &Request) -> Result<Answer, Refusal> {
    let (within, unit) = (request.option("within").unwrap_or("4"), request.option("unit").unwrap_or("weeks"));
    let within: u32 = within.parse().map_err(|_| usage(format!("--within : {within}")))?;
    let seconds = seconds(within, unit).ok_or_else(|| {
        usage(format!("unit '{unit}' is not supported. Please use one of: days, weeks, months, years"))
    })?;
    let ending = facts.listeners().into_iter().filter_map(|listener| {
        let mut ending = listener.tls.as_ref()?.ending(seconds)?;
        let Value::Object(named) = listener.to_json(&Value::Null) else { return None };
        ending.as_object_mut()?.extend(named);
        Some(ending)
    });
    Ok(Answer::Value(ending.collect()))
}

/// All that the node knows of itself.
pub(super) fn status(admin: &Admin, app: &App) -> Value {
    let (mut status, facts) = (admin.status(), &app.facts);
    let node = status["node"].clone();
    let listeners = facts.listeners();
    let all: Vec<Value> = listeners.iter().map(|listener| listener.to_json(&node)).collect();
    // In maintenance it does not listen for clients.
    let is_open = *app.is_open.borrow();
    let open = listeners.iter().zip(&all).filter(|(listener, _)| is_open || !listener.is_for_clients);
    let open: Vec<Value> = open.map(|(_, json)| json.clone()).collect();
    let protocols: Vec<&str> = listeners.iter().map(|listener| listener.protocol).collect();
    let metrics = app.runtime.metrics();
    let more = json!({
        "listeners": open,
        "all_listeners": all,
        "config_files": facts.config_files,
        "log_files": facts.log_files,
        "enabled_plugin_file": facts.enabled_plugins_file,
        "active_plugins": plugins::active(&protocols),
        "cpu_cores": std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
        // Tasks take the place of processes. There may be as many as memory has room for.
        "processes": {"limit": u32::MAX, "used": metrics.num_alive_tasks()},
        "run_queue": metrics.global_queue_depth(),
        "vm_memory_high_watermark_setting": facts.run_time.watermark(),
    });
    if let (Value::Object(status), Value::Object(more)) = (&mut status, more) {
        status.extend(more);
    }
    status
}

fn with_nodes(mut status: Value, nodes: Vec<Row>) -> Value {
    status["nodes"] = json!(nodes);
    status
}

fn not_ready(reason: NotReady) -> Refusal {
    Refusal {
        kind: "unavailable",
        text: format!("RabbitMQ on this node is running but cannot serve clients: {reason}"),
    }
}

/// The statuses of the other running nodes, by name. They are requested concurrently. A standby with a congested link is omitted.
pub(super) async fn others(app: &App, admin: &Admin) -> BTreeMap<String, Value> {
    let mut congested = app.broker.node().membership().nodes();
    congested.retain(|node| app.broker.node().peers().is_congested_standby(node.member));
    let nodes = admin.nodes().into_iter().filter(|node| congested.iter().all(|it| node["name"] != *it.name));
    let others =
        nodes.filter(|node| node.get("is_self").is_some_and(|is_self| *is_self == false) && node["running"] == true);
    let asked: Vec<_> = others
        .filter_map(|node| node["name"].as_str().map(str::to_owned))
        .map(|name| {
            let broker = std::sync::Arc::clone(&app.broker);
            let order = json!({"node": name, "command": "status", "arguments": [], "options": {}});
            let of = name.clone();
            (name, tokio::spawn(async move { broker.admin().order(&of, order, PATIENCE).await }))
        })
        .collect();
    let mut said = BTreeMap::new();
    for (name, answer) in asked {
        if let Ok(Ok(Value::Array(lines))) = answer.await
            && let Some(value) = lines.into_iter().find_map(|mut line| Some(line.get_mut("value")?.take()))
        {
            said.insert(name, value);
        }
    }
    said
}

/// The target cluster size hint if it applies, and otherwise the number of members without standbys.
pub(super) fn target_cluster_size(admin: &Admin, app: &App) -> usize {
    match app.config.cluster.expected_nodes {
        0 => admin.cluster_size().0,
        hint => hint,
    }
}

/// Features in use that RabbitMQ drops, as far as one can see it: queues that are neither durable nor exclusive.
fn used_features(admin: &Admin) -> Vec<&'static str> {
    if admin.has_transient_queues() { vec!["transient_nonexcl_queues"] } else { Vec::new() }
}

fn set_log_level(admin: &Admin, level: &str) -> Result<Answer, Refusal> {
    let unsupported = |_| Refusal {
        kind: "unavailable",
        text: format!("level {level} is not supported. Try one of debug, info, warning, error, critical, none"),
    };
    let new: LogLevel = level.parse().map_err(unsupported)?;
    let record = admin.audit("log_level.set", "", "").with("level", level);
    // The level can disable or enable the audit trail. The record is written while the trail is enabled.
    if matches!(new, LogLevel::Debug | LogLevel::Info) {
        crate::logging::set_level(new);
        record.succeeded();
    } else {
        record.succeeded();
        crate::logging::set_level(new);
    }
    tracing::info!(level, "log level changed until the next restart");
    Ok(Answer::Done)
}

/// The last lines of the node's log file.
async fn tail(app: &App, request: &Request) -> Result<Answer, Refusal> {
    let refuse = |text: String| Refusal { kind: "unavailable", text };
    let number = request.option("number").unwrap_or(super::LOG_LINES);
    let number: usize = number.parse().map_err(|_| usage(format!("--number : {number}")))?;
    let path = app.facts.log_files.first().cloned();
    let path = path.ok_or_else(|| refuse("The node has no log file; it logs to standard error".to_owned()))?;
    // Its disk may not answer, which is nobody else's business.
    let file = path.clone();
    let read = tokio::task::spawn_blocking(move || end_of(Path::new(&file))).await;
    let bytes = read.map_err(std::io::Error::other).flatten();
    let bytes = bytes.map_err(|error| refuse(format!("cannot read {path}: {error}")))?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    Ok(Answer::Value(lines[lines.len().saturating_sub(number)..].into()))
}

/// The last [`MAX_TAIL_BYTES`] of a file.
fn end_of(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut file = std::fs::File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(MAX_TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(MAX_TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}
