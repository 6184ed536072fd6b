//! The audit records of metadata changes.

use amqp::Exception;
use metadata::{AdminOp, Change, Op, PLACEMENT, RESTORE, USER_LIMITS, VHOST_LIMITS, VHOST_MAKER};
use node::Node;
use node::audit::{Actor, Record};
use serde_json::Value;
use topology::policy::{OPERATOR_POLICY, POLICY};
use topology::values;

use crate::users::tags_json;
use crate::{AdminError, DEFINITIONS_HASH};

/// Ends the record of a failed operation. It is logged only if the operation can still take effect.
pub(crate) fn failed(record: Record, exception: &Exception) {
    if !matches!(AdminError::from(exception.clone()), AdminError::Unavailable(_)) {
        record.discard();
    }
}

/// Starts the record of a change that is about to be submitted. Declarations and internal bookkeeping have none.
pub(crate) fn of_change(actor: &Actor, node: &Node, Change { vhost, op }: &Change) -> Option<Record> {
    let record = |action, name: &str| actor.record(action, vhost, name);
    let op = match op {
        Op::Admin(op) => op.unconditional(),
        Op::DeleteExchange { name, .. } => return Some(record("exchange.delete", name)),
        _ => return None,
    };
    Some(match op {
        AdminOp::PutVhost(info) => {
            record(if node.vhost(vhost).is_some() { "vhost.update" } else { "vhost.create" }, vhost)
                .with("tags", Vec::from_iter(info.tags.iter().map(|tag| &**tag)))
                .with("default_queue_type", info.default_queue_type.as_deref())
                .with("protected_from_deletion", info.protected)
        }
        AdminOp::DeleteVhost => record("vhost.delete", vhost),
        AdminOp::PutUser { name, password, tags } => {
            let is_same = node.access().user(name).map(|user| user.password() == password.as_ref());
            let password = match (is_same, password) {
                (_, None) => "none",
                (Some(true), _) => "unchanged",
                _ => "set",
            };
            record(if is_same.is_some() { "user.update" } else { "user.create" }, name)
                .with("password", password)
                .with("tags", tags_json(tags))
        }
        AdminOp::DeleteUser { name } => record("user.delete", name),
        AdminOp::SetPermissions { user, configure, write, read } => {
            record("permission.set", user).with("configure", &**configure).with("write", &**write).with("read", &**read)
        }
        AdminOp::ClearPermissions { user } => record("permission.clear", user),
        AdminOp::SetTopicPermissions { user, exchange, write, read } => record("topic_permission.set", user)
            .with("exchange", &**exchange)
            .with("write", &**write)
            .with("read", &**read),
        AdminOp::ClearTopicPermissions { user, exchange } => {
            record("topic_permission.clear", user).with("exchange", exchange.as_deref())
        }
        AdminOp::SetParameter { component, name, value } => of_parameter(actor, vhost, component, name, Some(value))?,
        AdminOp::ClearParameter { component, name } => of_parameter(actor, vhost, component, name, None)?,
        AdminOp::FormerRoute { .. } | AdminOp::Conditional { .. } => return None,
        AdminOp::SetQueuePaused { name, is_paused } => {
            record(if *is_paused { "queue.pause" } else { "queue.resume" }, name)
        }
        AdminOp::UpdateQueue { name, arguments, .. } => {
            record("queue.update", name).with("arguments", values::object(arguments))
        }
    })
}

/// `value` is the new value as JSON, or `None` if the parameter is cleared.
fn of_parameter(actor: &Actor, vhost: &str, component: &str, name: &str, value: Option<&str>) -> Option<Record> {
    let record = |set, clear| actor.record(if value.is_some() { set } else { clear }, vhost, name);
    let record = match component {
        PLACEMENT | RESTORE | VHOST_MAKER => return None,
        "" if name == DEFINITIONS_HASH => return None,
        POLICY => record("policy.set", "policy.clear"),
        OPERATOR_POLICY => record("operator_policy.set", "operator_policy.clear"),
        VHOST_LIMITS => record("vhost_limits.set", "vhost_limits.clear"),
        USER_LIMITS => record("user_limits.set", "user_limits.clear"),
        // Any other value can contain a secret, such as the password in a shovel's URI.
        "" => return Some(record("global_parameter.set", "global_parameter.clear")),
        _ => return Some(record("parameter.set", "parameter.clear").with("component", component)),
    };
    Some(match value.and_then(|json| serde_json::from_str::<Value>(json).ok()) {
        Some(value) => record.with("value", value),
        None => record,
    })
}
