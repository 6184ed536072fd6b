//! The nodes of the cluster.

use admin::{Admin, CHURN, LEADER_FIELDS, Row, auth_attempts};
use serde_json::{Map, Value, json};
use topology::auth::Mechanism;

use crate::Served;
use crate::call::{Answer, Call, Outcome, Site};
use crate::failure::Failure;
use crate::listing::Listing;
use crate::samples::Kind;

/// Figures of a node that have a rate: first [`GAUGES`] that go up and down, then what only grows.
pub(crate) const RATED: [&str; 9] = [
    "mem_used",
    "fd_used",
    "sockets_used",
    "proc_used",
    "disk_free",
    "io_read_count",
    "io_read_bytes",
    "io_write_count",
    "io_write_bytes",
];
/// See [`RATED`].
pub(crate) const GAUGES: usize = 5;
/// What RabbitMQ counts of parts that this broker does not have. Clients read them as numbers.
const NOT_HERE: [&str; 15] = [
    "io_read_avg_time",
    "io_write_avg_time",
    "io_sync_count",
    "io_sync_avg_time",
    "io_seek_count",
    "io_seek_avg_time",
    "io_reopen_count",
    "mnesia_ram_tx_count",
    "mnesia_disk_tx_count",
    "msg_store_read_count",
    "msg_store_write_count",
    "queue_index_read_count",
    "queue_index_write_count",
    "gc_num",
    "gc_bytes_reclaimed",
];
/// Parts of the memory by RabbitMQ's names, which are Erlang's.
const MEMORY_PARTS: [&str; 25] = [
    "connection_readers",
    "connection_writers",
    "connection_channels",
    "connection_other",
    "queue_procs",
    "quorum_queue_procs",
    "quorum_queue_dlx_procs",
    "stream_queue_procs",
    "stream_queue_replica_reader_procs",
    "stream_queue_coordinator_procs",
    "plugins",
    "metadata_store",
    "other_proc",
    "metrics",
    "mgmt_db",
    "mnesia",
    "quorum_ets",
    "metadata_store_ets",
    "other_ets",
    "binary",
    "msg_index",
    "code",
    "atom",
    "other_system",
    "allocated_unused",
];

/// What a node tells the others of its process.
pub(crate) fn facts(site: &Site) -> Row {
    let (facts, settings) = (&site.facts, &site.settings);
    let listener = |one: &Served| {
        let (address, has_tls) = (one.address, one.tls.is_some());
        json!({"protocol": one.protocol, "ip_address": address.ip().to_string(), "port": address.port(), "tls": has_tls, "socket_opts": {}})
    };
    let context = |one: &Served| {
        let path = if settings.path_prefix.is_empty() { "/" } else { &settings.path_prefix };
        let options = one.tls.as_ref().map_or_else(
            || json!([]),
            |tls| {
                let files = tls.settings();
                json!({"certfile": files.certificate.display().to_string(), "keyfile": files.key.display().to_string()})
            },
        );
        json!({"description": "RabbitMQ Management", "path": path, "ip": one.address.ip().to_string(), "port": one.address.port().to_string(), "ssl_opts": options})
    };
    let is_api = |one: &&Served| matches!(one.protocol, "http" | "https");
    let mechanism = |one: Mechanism, description: &str| {
        let is_enabled = site.administration.node().settings().logins.offers(one, true);
        json!({"name": one.name(), "description": description, "enabled": is_enabled})
    };
    let version = settings.version.as_str();
    let listeners = facts.listeners.borrow().clone();
    let facts = json!({
        "listeners": listeners.iter().map(listener).collect::<Vec<_>>(),
        "contexts": listeners.iter().filter(is_api).map(context).collect::<Vec<_>>(),
        "config_files": facts.config_files,
        "log_files": facts.log_files,
        "rabbitmq_version": version,
        "rates_mode": site.administration.node().settings().rates_mode.get().name(),
        "applications": [{"name": "warrenmq", "description": "WarrenMQ", "version": env!("CARGO_PKG_VERSION")}],
        "enabled_plugins": ["rabbitmq_management"],
        "auth_mechanisms": [
            mechanism(Mechanism::Plain, "SASL PLAIN authentication mechanism"),
            mechanism(Mechanism::AmqPlain, "QPid AMQPLAIN mechanism"),
            mechanism(Mechanism::Anonymous, "SASL ANONYMOUS authentication mechanism"),
            mechanism(Mechanism::External, "SASL EXTERNAL authentication with a client certificate"),
        ],
    });
    facts.as_object().cloned().unwrap_or_default()
}

/// Whether a row of [`Admin::node_figures`] comes from a node that responded.
pub(crate) fn has_figures(node: &Row) -> bool {
    node.contains_key("mem_used")
}

/// Whether sums over these rows cover the whole cluster. Without a quorum, the unreachable nodes may be serving clients.
pub(crate) fn are_totals_known(admin: &Admin, nodes: &[Row]) -> bool {
    let members = admin.nodes();
    let is_standby = |node: &Row| members.iter().any(|it| it["standby"] == true && it["name"] == node["name"]);
    admin.reaches_quorum() && nodes.iter().all(|node| has_figures(node) || node["running"] == false || is_standby(node))
}

/// Adds to each node what it leads and how far its replicas lag.
async fn add_replication(call: &mut Call, nodes: &mut [Value]) {
    if call.is_without_stats() {
        return;
    }
    let (members, leaders) = (call.admin.nodes_with_progress().await, call.admin.leaders());
    for node in nodes {
        let Some(member) = members.iter().find(|member| member["name"] == node["name"]) else { continue };
        for field in ["leads_metadata", "standby", "durable_shards_led", "replication_lag", "has_all_data"] {
            node[field] = member[field].clone();
        }
        node["is_serving_node"] = member["is_self"].clone();
        let led = leaders.iter().filter(|row| row[LEADER_FIELDS[0]] == member["name"]).flat_map(Row::values);
        node["queues_led"] = led.filter_map(Value::as_u64).sum::<u64>().into();
    }
}

/// All nodes.
pub(crate) async fn list(call: &mut Call) -> Outcome {
    let rows = call.admin.node_figures().await;
    let mut nodes: Vec<Value> = rows.into_iter().map(|row| node(call, row)).collect::<Result<_, _>>()?;
    add_replication(call, &mut nodes).await;
    Ok(Answer::List(Listing::new(nodes)))
}

async fn find(call: &mut Call) -> Result<Row, Failure> {
    let name = call.part("node").to_owned();
    if !call.admin.nodes().iter().any(|node| node["name"] == name.as_str()) {
        return Err(Failure::not_found());
    }
    let found = call.admin.node_figures().await.into_iter().find(|row| row["name"] == name.as_str());
    found.ok_or_else(Failure::not_found)
}

/// The same for a request that needs the node's own numbers.
async fn find_responsive(call: &mut Call) -> Result<Row, Failure> {
    let row = Some(find(call).await?).filter(has_figures);
    row.ok_or_else(|| Failure::unavailable("the node is down or did not respond"))
}

/// One node.
pub(crate) async fn get(call: &mut Call) -> Outcome {
    let row = find(call).await?;
    let (memory, binary) =
        if has_figures(&row) { (memory_of(&row), binary_of(&row)) } else { (Value::Null, Value::Null) };
    let mut node = node(call, row)?;
    add_replication(call, std::slice::from_mut(&mut node)).await;
    if call.query.is_true("memory") {
        node["memory"] = memory;
    }
    if call.query.is_true("binary") {
        node["binary"] = binary;
    }
    Ok(Answer::Object(node))
}

fn node(call: &Call, mut row: Row) -> Result<Value, Failure> {
    row.remove("mem_of_messages");
    for name in ["listeners", "vhosts", "logins"] {
        row.remove(name);
    }
    if call.is_without_stats() || row["running"] != true || !has_figures(&row) {
        row.retain(|name, _| ["name", "type", "running", "being_drained"].contains(&name.as_str()));
        return Ok(row.into());
    }
    let range = call.query.range("node_stats")?;
    let name = row["name"].as_str().unwrap_or_default().to_owned();
    let now: Vec<(&str, u64)> = RATED
        .into_iter()
        .chain(CHURN)
        .map(|field| (field, row.get(field).and_then(Value::as_u64).unwrap_or(0)))
        .collect();
    call.site.samples.describe(Kind::Data, &name, &now, range, &mut row);
    let mut nothing = Map::new();
    call.site.samples.describe(Kind::Data, "nothing", &NOT_HERE.map(|name| (name, 0)), range, &mut nothing);
    row.extend(nothing);
    let Value::Object(more) = json!({
        "partitions": [],
        "cluster_links": [],
        "net_ticktime": 60,
        "run_queue": 0,
        "mem_calculation_strategy": "rss",
        "exchange_types": super::overview::exchange_types(),
        "erlang_version": "none",
        "erlang_full_version": "none",
        "crypto_lib_version": "none",
    }) else {
        unreachable!("the JSON object was built above")
    };
    row.extend(more);
    Ok(row.into())
}

/// What the memory of a node is used for: what waits in messages, and the rest.
pub(crate) fn memory_of(row: &Row) -> Value {
    let number = |name: &str| row.get(name).and_then(Value::as_u64).unwrap_or(0);
    let (all, messages) = (number("mem_used"), number("mem_of_messages").min(number("mem_used")));
    let mut parts: Map<String, Value> = MEMORY_PARTS.iter().map(|name| ((*name).to_owned(), 0.into())).collect();
    parts.insert("reserved_unallocated".to_owned(), 0.into());
    parts.insert("binary".to_owned(), messages.into());
    parts.insert("other_system".to_owned(), (all - messages).into());
    parts.insert("strategy".to_owned(), "rss".into());
    parts.insert("total".to_owned(), json!({"rss": all, "allocated": all, "erlang": all}));
    parts.into()
}

/// Whose messages are in memory: those of queues.
fn binary_of(row: &Row) -> Value {
    const PARTS: [&str; 15] = [
        "queue_procs",
        "quorum_queue_procs",
        "quorum_queue_dlx_procs",
        "stream_queue_procs",
        "stream_queue_replica_reader_procs",
        "stream_queue_coordinator_procs",
        "connection_readers",
        "connection_writers",
        "connection_channels",
        "connection_other",
        "metadata_store",
        "msg_index",
        "mgmt_db",
        "plugins",
        "other",
    ];
    let mut parts: Map<String, Value> = PARTS.iter().map(|name| ((*name).to_owned(), 0.into())).collect();
    parts.insert("queue_procs".to_owned(), row.get("mem_of_messages").cloned().unwrap_or_else(|| 0.into()));
    parts.into()
}

/// How often somebody tried to log in to a node, by protocol.
pub(crate) async fn logins(call: &mut Call) -> Outcome {
    let row = find_responsive(call).await?;
    Ok(Answer::Value(auth_attempts(&row).into()))
}

/// The same by address and user, of which no record is kept, as with RabbitMQ unless it is told to.
pub(crate) async fn logins_by_source(call: &mut Call) -> Outcome {
    find(call).await?;
    Ok(Answer::Value(json!([])))
}

/// Forgets them.
pub(crate) async fn forget_logins(call: &mut Call) -> Outcome {
    let row = find(call).await?;
    if row.get("name").and_then(Value::as_str) == call.admin.own_name().as_deref() {
        call.admin.forget_logins();
        return Ok(Answer::Done);
    }
    Err(Failure::bad_request(
        "Authentication attempt counters can be reset only through the HTTP API of their own node",
    ))
}

/// The memory of a node.
pub(crate) async fn memory(call: &mut Call) -> Outcome {
    let row = find_responsive(call).await?;
    Ok(Answer::Object(json!({"memory": memory_of(&row)})))
}

/// The memory of Erlang's ETS tables. The response is the one that RabbitMQ gives if no table matches.
pub(crate) async fn ets_memory(call: &mut Call) -> Outcome {
    find(call).await?;
    Ok(Answer::Object(json!({"ets_tables_memory": "no_tables"})))
}

/// The memory of a node in percent.
pub(crate) async fn relative_memory(call: &mut Call) -> Outcome {
    let memory = memory_of(&find_responsive(call).await?);
    let total = memory["total"]["rss"].as_u64().unwrap_or(0).max(1);
    let parts = memory.as_object().into_iter().flatten().filter_map(|(name, bytes)| {
        Some((name.clone(), Value::from(bytes.as_u64()?.saturating_mul(100).div_ceil(total))))
    });
    let mut parts: Map<String, Value> = parts.collect();
    parts.insert("total".to_owned(), 100.into());
    Ok(Answer::Object(json!({"memory": parts})))
}
