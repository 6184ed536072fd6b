//! The functions that `rabbitmqctl eval` knows: those with which scripts ask how a node is, and tests of applications make trouble.

use std::cell::RefCell;

use broker::AlarmResource;
use broker::admin::{Admin, Row, deprecated_features, feature_flags};
use serde_json::{Value, json};

use super::answers::{Answer, Refusal};
use super::eval::{EvalError, Term, evaluate};
use super::node_answers::status;
use crate::node::App;

/// What an expression does. That happens when all of it has turned out to have a value.
enum Effect {
    Alarm { resource: AlarmResource, is_on: bool },
    CloseConnection { pid: String },
}

/// The resource in `{resource_limit, memory, Node}`, if that is this node.
fn resource_of(alarm: &Term, own: &str) -> Option<AlarmResource> {
    let resources = [("memory", AlarmResource::Memory), ("disk", AlarmResource::Disk)];
    resources.into_iter().find(|(name, _)| *alarm == alarm_term(name, own)).map(|(_, resource)| resource)
}

fn alarm_term(resource: &str, node: &str) -> Term {
    Term::Tuple(["resource_limit", resource, node].map(Term::atom).into())
}

/// Answers an Erlang expression, and does what it says.
///
/// # Errors
/// It is no expression, or has a function that is not known.
pub(super) async fn answer(admin: &mut Admin, app: &App, expression: &str) -> Result<Answer, Refusal> {
    let (term, effects) = eval(admin, app, expression)?;
    for effect in effects {
        match effect {
            Effect::Alarm { resource, is_on } => app.broker.node().alarms().force(resource, is_on),
            Effect::CloseConnection { pid } => admin.close_connection(&pid, "killed by an operator").await?,
        }
    }
    Ok(Answer::Value(json!({"term": term.to_string(), "value": term.to_json()})))
}

/// A setting as a term.
fn setting(value: &Value) -> Term {
    match value {
        Value::Bool(is_on) => Term::atom(if *is_on { "true" } else { "false" }),
        Value::Array(items) => Term::List(items.iter().map(setting).collect()),
        Value::String(text) => Term::Binary(text.clone()),
        other => other.as_i64().map_or_else(|| Term::Text(other.to_string()), Term::Integer),
    }
}

/// The value of an expression, and what is to be done for it.
fn eval(admin: &Admin, app: &App, expression: &str) -> Result<(Term, Vec<Effect>), Refusal> {
    let nodes = admin.nodes();
    let name = |node: &Row| node["name"].as_str().unwrap_or_default().to_owned();
    let all: Vec<String> = nodes.iter().map(name).collect();
    let running: Vec<String> = nodes.iter().filter(|node| node["running"] == true).map(name).collect();
    let own = &app.broker.settings().node_name;
    let count = |number: usize| Term::Integer(i64::try_from(number).unwrap_or(i64::MAX));
    let truth = |is_so: bool| Term::atom(if is_so { "true" } else { "false" });
    let effects = RefCell::new(Vec::new());
    let cause = |effect: Effect, value: &str| {
        effects.borrow_mut().push(effect);
        Term::atom(value)
    };
    let call = |function: &str, arguments: &[Term]| {
        Some(match (function, arguments) {
            ("node" | "erlang:node", []) => Term::atom(own),
            ("rabbit_nodes:reached_target_cluster_size", []) => truth(running.len() >= all.len()),
            ("rabbit_nodes:target_cluster_size_hint" | "rabbit_nodes:total_count", []) => count(all.len()),
            ("rabbit_nodes:running_count", []) => count(running.len()),
            ("rabbit_nodes:is_single_node_cluster", []) => truth(all.len() == 1),
            ("rabbit_nodes:list_members" | "rabbit_nodes:all" | "rabbit_db_cluster:members", []) => {
                Term::atoms(all.iter().map(String::as_str))
            }
            ("rabbit_nodes:list_running" | "rabbit_nodes:all_running" | "rabbit_nodes:list_reachable", []) => {
                Term::atoms(running.iter().map(String::as_str))
            }
            ("rabbit_nodes:cluster_name", []) => Term::Binary(app.broker.node().cluster_name()),
            ("rabbit:is_running" | "rabbit:is_serving" | "rabbit:is_booted", [] | [Term::Atom(_)]) => truth(true),
            ("rabbit:is_booting", [] | [Term::Atom(_)]) => truth(false),
            ("rabbit_misc:version" | "rabbit:product_version" | "rabbit:base_product_version", []) => {
                Term::Text(broker::RABBITMQ_VERSION.to_owned())
            }
            ("rabbit_maintenance:is_being_drained_local_read", [Term::Atom(node)]) if node == own => {
                truth(app.broker.node().is_closed_to_clients())
            }
            ("rabbit_alarm:get_alarms" | "rabbit:alarms", []) => {
                Term::List(admin.local_alarms().iter().map(|name| alarm_term(name, own)).collect())
            }
            ("rabbit_vhost:list_names" | "rabbit_vhost:list", []) => {
                let name = |vhost: Row| Term::Binary(vhost["name"].as_str().unwrap_or_default().to_owned());
                Term::List(admin.vhosts().into_iter().map(name).collect())
            }
            ("rabbit_feature_flags:is_enabled", [Term::Atom(name)]) => {
                truth(feature_flags().iter().any(|flag| flag["name"] == name.as_str()))
            }
            ("rabbit_amqqueue:count", []) => {
                count(status(admin, app)["totals"]["queue_count"].as_u64().unwrap_or(0) as usize)
            }
            ("length" | "erlang:length", [Term::List(items)]) => count(items.len()),
            ("application:get_env", [Term::Atom(application), Term::Atom(name)]) if application == "rabbit" => {
                match &app.facts.environment[name] {
                    Value::Null => Term::atom("undefined"),
                    value => Term::Tuple(vec![Term::atom("ok"), setting(value)]),
                }
            }
            ("nodes" | "erlang:nodes", []) => {
                Term::atoms(running.iter().filter(|node| *node != own).map(String::as_str))
            }
            ("rabbit_deprecated_features:is_permitted", [Term::Atom(name)]) => truth(match name.as_str() {
                "amqp_address_v1" => app.broker.settings().permits_amqp_address_v1,
                name => deprecated_features().iter().any(|one| one["name"] == name && one["state"] == "permitted"),
            }),
            ("rabbit_alarm:set_alarm", [Term::Tuple(alarm)]) => {
                cause(Effect::Alarm { resource: resource_of(alarm.first()?, own)?, is_on: true }, "ok")
            }
            ("rabbit_alarm:clear_alarm", [alarm]) => {
                cause(Effect::Alarm { resource: resource_of(alarm, own)?, is_on: false }, "ok")
            }
            ("rabbit_misc:string_to_pid", [pid @ Term::Text(_)]) => pid.clone(),
            ("exit" | "erlang:exit", [Term::Text(pid), Term::Atom(reason)]) if reason != "normal" => {
                cause(Effect::CloseConnection { pid: pid.clone() }, "true")
            }
            ("os:getpid", []) => Term::Text(std::process::id().to_string()),
            _ => return None,
        })
    };
    let term = evaluate(expression, &call).map_err(|error| match error {
        EvalError::Syntax(text) => Refusal { kind: "usage", text },
        EvalError::NoValue(text) => Refusal { kind: "unavailable", text: format!("Evaluation failed: {text}") },
    })?;
    Ok((term, effects.into_inner()))
}
