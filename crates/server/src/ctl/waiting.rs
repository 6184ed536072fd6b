//! What a node answers that serves no clients: its broker is stopped, or not ready yet. Such a node is alive, and says what it waits for.

use serde_json::{Value, json};

use super::answers::{Answer, Refusal, Request};
use crate::config::Config;
use crate::phase::{Need, Phase};

/// In the words of `rabbitmqctl`, which scripts look for.
const NOT_BOOTED: &str = "RabbitMQ on this node is not running or has not fully booted yet (check with is_booting)";

/// How the process is known.
pub(super) fn process() -> Value {
    json!({"pid": std::process::id(), "is_running": false})
}

/// The broker is stopped.
pub(super) fn not_running() -> Refusal {
    let text = "this command requires the 'rabbit' app to be running on the target node. Start it with 'rabbitmqctl start_app'.";
    Refusal { kind: "state", text: text.to_owned() }
}

/// The broker has stopped while it ran a command.
pub(super) fn interrupted() -> Refusal {
    let text = "the broker was stopped while this command was running; the command may have taken effect";
    Refusal { kind: "unavailable", text: text.to_owned() }
}

/// Answers a request. May wait for the disk.
///
/// # Errors
/// Only a broker that serves clients can answer it.
pub(super) fn answer(config: &Config, phase: &Phase, request: &Request) -> Result<Answer, Refusal> {
    let unavailable = |text: String| Err(Refusal { kind: "unavailable", text });
    let awaited = phase.awaited();
    if let (Phase::Waiting(broker, Need::LaterPods | Need::Members(_)), Some(awaited)) = (phase, &awaited) {
        // The readiness probes of Helm charts.
        match request.command.as_str() {
            "check_running" => return Ok(Answer::Value(status(config, phase, awaited))),
            "check_local_alarms" => return Ok(Answer::Value(broker.admin().local_alarms().into())),
            _ => {}
        }
    }
    match (request.command.as_str(), awaited) {
        ("rotate_logs", _) => {
            crate::logging::rotate();
            Ok(Answer::Done)
        }
        ("server_version", _) => {
            Ok(Answer::Value(json!({"node": config.node_name, "rabbitmq_version": broker::RABBITMQ_VERSION})))
        }
        ("ping" | "is_running" | "is_booting", None) => {
            let mut status = process();
            status["node"] = config.node_name.as_str().into();
            Ok(Answer::Value(status))
        }
        ("check_running" | "check_readiness" | "await_startup" | "wait", None) => unavailable(NOT_BOOTED.to_owned()),
        (_, None) => Err(not_running()),
        ("ping" | "is_running" | "is_booting" | "status" | "cluster_status", Some(awaited)) => {
            Ok(Answer::Value(status(config, phase, &awaited)))
        }
        ("check_running" | "check_readiness" | "await_startup" | "wait", Some(awaited)) => {
            unavailable(format!("{NOT_BOOTED}\nThe node is waiting for {awaited}"))
        }
        (_, Some(awaited)) => unavailable(format!("this node is not serving clients yet: it is waiting for {awaited}")),
    }
}

/// The same fields as of a node that serves clients, as far as they are known.
fn status(config: &Config, phase: &Phase, awaited: &str) -> Value {
    let mut status = match phase.broker() {
        Some(broker) => broker.admin().status(),
        None => json!({
            "pid": std::process::id(),
            "os": "Linux",
            "is_under_maintenance": false,
            "rabbitmq_version": broker::RABBITMQ_VERSION,
            "product_name": "WarrenMQ",
            "product_version": env!("CARGO_PKG_VERSION"),
            "warrenmq_commit": broker::admin::build_info::commit(),
            "node": config.node_name,
            "cluster_name": config.cluster_name,
            "data_directory": config.data_dir.display().to_string(),
            "alarms": [],
        }),
    };
    status["is_running"] = false.into();
    status["waits_for"] = awaited.into();
    status["listeners"] = json!([]);
    status["nodes"] = phase.nodes();
    status
}
