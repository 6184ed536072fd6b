//! Replicas of durable queues. They are placed per shard, so they can be changed per node, but not per queue.

use axum::http::StatusCode;
use serde_json::{Value, json};

use crate::call::{Answer, Call, Outcome};
use crate::failure::Failure;

const PER_SHARD: &str =
    "Replicas cannot be changed per queue, because they are placed per shard; use shrink or forget_cluster_node";

/// Enforces `management.restrictions.quorum_queue_replica_operations.disabled`.
fn check_restriction(call: &Call) -> Result<(), Failure> {
    if call.site.settings.allows_replica_operations {
        return Ok(());
    }
    let reason = "Broker settings disallow quorum queue replica operations.";
    Err(Failure::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", reason))
}

/// The type of the queue in the path.
async fn kind(call: &mut Call) -> Result<Value, Failure> {
    let (vhost, name) = (call.vhost()?, call.part("queue").to_owned());
    let rows = call.admin.queues(&vhost, &["name", "type"]).await?;
    let found = rows.into_iter().find(|row| row["name"] == name.as_str());
    found.map(|row| row["type"].clone()).ok_or_else(Failure::not_found)
}

/// RabbitMQ's reason for refusing a quorum queue operation on a queue of another type.
fn not_quorum(kind: &Value) -> Option<&'static str> {
    match kind.as_str() {
        Some("quorum") => None,
        Some("classic") => Some("classic_queue_not_supported"),
        _ => Some("not_quorum_queue"),
    }
}

fn is_member(call: &Call, node: &str) -> bool {
    call.admin.nodes().iter().any(|known| known["name"] == node)
}

/// The replicas of a queue, as each node sees its own.
pub(crate) async fn status(call: &mut Call) -> Outcome {
    if let Some(reason) = not_quorum(&kind(call).await?) {
        return Ok(Answer::Failed(json!({"status": "failed", "reason": reason})));
    }
    let (vhost, name) = (call.vhost()?, call.part("queue").to_owned());
    let replicas = call.admin.replicas(&vhost, &name).await?.into_iter().map(|row| {
        let field = |name: &str| row.get(name).cloned().unwrap_or_default();
        let last = row.get("Last Log Index").cloned().unwrap_or_else(|| field("Log Index"));
        let is_learner = field("Raft State") == "learner";
        json!({
            "Node Name": field("Node Name"),
            "Raft State": if is_learner { "follower".into() } else { field("Raft State") },
            "Membership": if is_learner { "non_voter" } else { "voter" },
            "Last Log Index": last,
            "Last Written": last,
            "Last Applied": field("Commit Index"),
            "Commit Index": field("Commit Index"),
            "Snapshot Index": field("Snapshot Index"),
            "Term": field("Term"),
            "Machine Version": field("Machine Version"),
        })
    });
    Ok(Answer::Value(replicas.collect()))
}

/// The node in the body of a request about a queue's replicas.
async fn node_of_quorum_queue(call: &mut Call) -> Result<(), Failure> {
    check_restriction(call)?;
    let kind = kind(call).await?;
    let fields = call.fields_with(&["node"])?;
    if let Some(reason) = not_quorum(&kind) {
        return Err(Failure::unavailable(reason));
    }
    match is_member(call, fields["node"].as_str().unwrap_or_default()) {
        true => Ok(()),
        false => Err(Failure::bad_request("Node is not a cluster member")),
    }
}

/// A node is to have a replica.
pub(crate) async fn add(call: &mut Call) -> Outcome {
    node_of_quorum_queue(call).await?;
    Ok(Answer::Done)
}

/// A node is to have none.
pub(crate) async fn delete(call: &mut Call) -> Outcome {
    node_of_quorum_queue(call).await?;
    if call.admin.nodes().len() == 1 {
        return Err(Failure::unavailable("last_node"));
    }
    Err(Failure::bad_request(PER_SHARD))
}

fn check_node(call: &Call) -> Result<(), Failure> {
    if is_member(call, call.part("node")) { Ok(()) } else { Err(Failure::not_found()) }
}

/// Lets a node receive replicas again.
pub(crate) async fn grow(call: &mut Call) -> Outcome {
    check_restriction(call)?;
    check_node(call)?;
    let node = call.part("node").to_owned();
    call.admin.grow(&node).await?;
    Ok(Answer::Done)
}

/// Moves all replicas away from a node, and waits for that.
pub(crate) async fn shrink(call: &mut Call) -> Outcome {
    check_restriction(call)?;
    check_node(call)?;
    let node = call.part("node").to_owned();
    call.admin.shrink(&node).await?;
    Ok(Answer::Done)
}

/// The durable shards with their leaders and replicas.
pub(crate) async fn shards(call: &mut Call) -> Outcome {
    Ok(Answer::Value(call.admin.shards().into()))
}

/// Spreads the leaders over the nodes by load.
pub(crate) async fn rebalance(call: &mut Call) -> Outcome {
    call.admin.rebalance().await?;
    Ok(Answer::Done)
}

/// What RabbitMQ 3 could do with mirrored queues, and 4 cannot.
pub(crate) async fn act(call: &mut Call) -> Outcome {
    if !call.admin.has_queue(&call.vhost()?, call.part("queue")) {
        return Err(Failure::missing("queue_not_found"));
    }
    let fields = call.fields_with(&["action"])?;
    Err(Failure::bad_request(format!("unknown action {}", fields["action"])))
}
