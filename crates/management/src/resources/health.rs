//! Health checks. Each responds with 200 and `"status": "ok"`, or with 503 and a reason.

use admin::NotReady;
use serde_json::{Value, json};
use tls::seconds;

use crate::call::{Answer, Call, Outcome};
use crate::failure::Failure;

fn ok() -> Outcome {
    Ok(Answer::Object(json!({"status": "ok"})))
}

fn failed(reason: &str, mut more: Value) -> Outcome {
    more["status"] = "failed".into();
    more["reason"] = reason.into();
    Ok(Answer::Failed(more))
}

fn no_alarms(names: &[&str], reason: &str, node: &str) -> Outcome {
    if names.is_empty() {
        return ok();
    }
    let alarms: Vec<Value> = names.iter().map(|resource| json!({"node": node, "resource": resource})).collect();
    failed(reason, json!({"alarms": alarms}))
}

/// No node has an alarm.
pub(crate) async fn alarms(call: &mut Call) -> Outcome {
    let node = &call.site.administration.node().settings().node_name;
    no_alarms(&call.admin.alarms(), "There are alarms in effect in the cluster", node)
}

/// This node has no alarm.
pub(crate) async fn local_alarms(call: &mut Call) -> Outcome {
    let node = &call.site.administration.node().settings().node_name;
    no_alarms(&call.admin.local_alarms(), "There are alarms in effect on the node", node)
}

/// Always passes: a node that cannot load a virtual host does not start.
pub(crate) async fn virtual_hosts(_: &mut Call) -> Outcome {
    ok()
}

/// The node listens on a port.
pub(crate) async fn port(call: &mut Call) -> Outcome {
    let wanted: i64 = call.part("port").parse().map_err(|_| Failure::bad_request("Invalid port"))?;
    let ports: Vec<i64> = call.site.facts.listeners.borrow().iter().map(|one| one.address.port().into()).collect();
    if ports.contains(&wanted) {
        return Ok(Answer::Object(json!({"status": "ok", "port": wanted})));
    }
    failed("No active listener", json!({"missing": wanted, "ports": ports}))
}

/// The node listens for each of these protocols.
pub(crate) async fn protocols(call: &mut Call) -> Outcome {
    let mut active: Vec<&str> = call.site.facts.listeners.borrow().iter().map(|one| one.protocol).collect();
    active.dedup();
    let wanted = call.part("protocols").to_lowercase();
    let usual = |protocol: &str| match protocol {
        "amqp091" | "amqp0.9.1" | "amqp0-9-1" | "amqp0_9_1" | "amqp10" | "amqp1.0" | "amqp1-0" | "amqp1_0" => {
            "amqp".to_owned()
        }
        "amqps" | "amqp+ssl" | "amqp+tls" => "amqp/ssl".to_owned(),
        "http1" | "http1.1" | "http_api" | "management" | "management_ui" | "ui" => "http".to_owned(),
        "cli" | "distribution" => "clustering".to_owned(),
        "mqtts" | "mqtt+ssl" | "mqtt+tls" => "mqtt/ssl".to_owned(),
        "stomps" | "stomp+ssl" | "stomp+tls" => "stomp/ssl".to_owned(),
        "mqtt3.1" | "mqtt3.1.1" | "mqtt31" | "mqtt311" | "mqtt3_1" | "mqtt3_1_1" => "mqtt".to_owned(),
        "stomp1.0" | "stomp1.1" | "stomp1.2" | "stomp10" | "stomp11" | "stomp12" => "stomp".to_owned(),
        "webmqtt" | "web-mqtt" | "web_mqtt" => "http/web-mqtt".to_owned(),
        "webstomp" | "web-stomp" | "web_stomp" => "http/web-stomp".to_owned(),
        "web-mqtt/ssl" | "web-mqtt/tls" | "web-mqtt+ssl" | "web-mqtt+tls" => "https/web-mqtt".to_owned(),
        "web-stomp/ssl" | "web-stomp/tls" | "web-stomp+ssl" | "web-stomp+tls" => "https/web-stomp".to_owned(),
        other => other.to_owned(),
    };
    let missing: Vec<String> = wanted.split(',').map(usual).filter(|name| !active.contains(&name.as_str())).collect();
    if missing.is_empty() {
        return Ok(Answer::Object(json!({"status": "ok", "protocols": active})));
    }
    failed("No active listener", json!({"missing": missing, "protocols": active}))
}

/// Every queue keeps a quorum of up-to-date replicas if this node stops.
pub(crate) async fn quorum_critical(call: &mut Call) -> Outcome {
    if call.admin.nodes().len() == 1 {
        return Ok(Answer::Object(json!({"status": "ok", "reason": "single node cluster"})));
    }
    let mut endangered = call.admin.endangered_rows().await;
    if endangered.is_empty() {
        return ok();
    }
    let visible = call.visible_vhosts()?;
    endangered.retain(|row| row["type"] == "process" || visible.iter().any(|name| row["virtual_host"] == **name));
    failed(
        "There are queues that would lose their quorum if the target node is shut down",
        json!({"queues": endangered}),
    )
}

/// A client could connect and log in.
pub(crate) async fn in_service(call: &mut Call) -> Outcome {
    call.admin.check_ready().await.map_or_else(not_ready, |()| ok())
}

/// The readiness probe: the node is in service and below its connection limit.
pub(crate) async fn ready(call: &mut Call) -> Outcome {
    match call.admin.check_ready().await {
        Ok(()) => below_connection_limit(call).await,
        Err(reason) => not_ready(reason),
    }
}

fn not_ready(reason: NotReady) -> Outcome {
    match reason {
        // RabbitMQ's text.
        NotReady::Maintenance => failed("this rabbit node is not in service", json!({})),
        reason => failed(&reason.to_string(), json!({})),
    }
}

/// The node is below its connection limit.
pub(crate) async fn below_connection_limit(call: &mut Call) -> Outcome {
    let connections = call.site.administration.node().connections().count() as u64;
    match call.site.administration.node().settings().limits.connections {
        Some(limit) if connections >= limit => {
            failed("node connection limit is reached", json!({"limit": limit, "connections": connections}))
        }
        _ => ok(),
    }
}

/// The cluster has at least its target number of members. A member that is down counts, and a standby does not.
pub(crate) async fn cluster_size(call: &mut Call) -> Outcome {
    let ((members, online), expected) = (call.admin.cluster_size(), call.site.facts.target_cluster_size);
    if members >= expected {
        return ok();
    }
    failed(
        "target cluster size is not reached",
        json!({"cluster_size": members, "target_cluster_size": expected, "online": online, "target": expected}),
    )
}

/// No certificate expires within the given period.
pub(crate) async fn certificates(call: &mut Call) -> Outcome {
    let within: i64 = call.part("within").parse().map_err(|_| Failure::bad_request("Invalid expiration value."))?;
    let within = u32::try_from(within.max(0)).unwrap_or(u32::MAX);
    let seconds = seconds(within, call.part("unit")).ok_or_else(|| {
        Failure::bad_request("Time unit not recognised. Supported units: days, weeks, months, years.")
    })?;
    let node = &call.site.administration.node().settings().node_name;
    let listeners = call.site.facts.listeners.borrow().clone();
    let ending = listeners.iter().filter_map(|one| {
        let mut ending = one.tls.as_ref()?.ending(seconds)?;
        ending["node"] = node.as_str().into();
        ending["protocol"] = one.protocol.into();
        ending["interface"] = one.address.ip().to_string().into();
        ending["port"] = one.address.port().into();
        Some(ending)
    });
    let ending: Vec<Value> = ending.collect();
    if ending.is_empty() { ok() } else { failed("Certificates expiring", json!({"expired": ending})) }
}

/// Always passes: the HTTP API starts after the metadata is loaded.
pub(crate) async fn metadata(_: &mut Call) -> Outcome {
    ok()
}

/// Every durable queue has a leader.
pub(crate) async fn leaders(call: &mut Call) -> Outcome {
    let vhost = call.has_part("vhost").then(|| call.part("vhost").to_owned());
    if vhost.as_ref().is_some_and(|vhost| !call.admin.has_vhost(vhost)) {
        return ok();
    }
    let pattern = if call.has_part("pattern") { call.part("pattern") } else { "" };
    let leaderless = call.admin.leaderless(vhost.as_deref(), pattern).await?;
    if leaderless.is_empty() {
        return ok();
    }
    let visible = call.visible_vhosts()?;
    let queues: Vec<String> =
        leaderless.into_iter().filter(|(vhost, _)| visible.contains(vhost)).map(|(_, text)| text).collect();
    failed("There are leaderless quorum queues", json!({"queues": queues}))
}

/// The user can open a channel in the virtual host, and the node has a quorum and is no standby.
pub(crate) async fn aliveness(call: &mut Call) -> Outcome {
    let vhost = call.vhost()?;
    call.client(&vhost)?;
    if call.admin.is_standby() {
        return not_ready(NotReady::Standby);
    }
    call.admin.check_metadata_lease().await.map_or_else(not_ready, |()| ok())
}

/// The named node is a member, and this node has a quorum and no alarm.
pub(crate) async fn node(call: &mut Call) -> Outcome {
    if call.has_part("node") && !call.admin.nodes().iter().any(|node| node["name"] == call.part("node")) {
        return Err(Failure::not_found());
    }
    match call.admin.check_metadata_lease().await {
        Ok(()) => local_alarms(call).await,
        Err(reason) => not_ready(reason),
    }
}
