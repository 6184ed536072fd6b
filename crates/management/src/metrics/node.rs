//! Metrics of the node: its process, its machine, and what its clients do.

use admin::{Admin, DeadLetters, OwnWork, Row, build_info};
use serde_json::Value;

use super::families::{Families, Kind, Labels, MetricOf, Shown, metrics_of};
use crate::resources::nodes::memory_of;
use crate::samples::now_ms;

const CHURN: &str = "connection_churn_metrics";
const COARSE: &str = "node_coarse_metrics";
const METRICS: &str = "node_metrics";
const PERSISTER: &str = "node_persister_metrics";
const LOGINS: &str = "auth_attempt_metrics";
const LOGINS_BY_SOURCE: &str = "auth_attempt_detailed_metrics";
const VHOSTS: &str = "vhost_status";
/// In no group of `/metrics/detailed`.
const OTHER: &str = "";
/// Sums of what is told of each connection and channel elsewhere, with those that have gone.
const SUMS: &str = "sums";

const OF_NODE: &[MetricOf<Row>] = metrics_of! {
    CHURN Counter "connections_opened_total" "Connections opened" |node| number(node, "connection_created");
    CHURN Counter "connections_closed_total" "Connections closed" |node| number(node, "connection_closed");
    CHURN Counter "channels_opened_total" "Channels opened" |node| number(node, "channel_created");
    CHURN Counter "channels_closed_total" "Channels closed" |node| number(node, "channel_closed");
    CHURN Counter "queues_declared_total" "Queue declarations" |node| number(node, "queue_declared");
    CHURN Counter "queues_created_total" "Queues created" |node| number(node, "queue_created");
    CHURN Counter "queues_deleted_total" "Queues deleted" |node| number(node, "queue_deleted");
    COARSE Gauge "process_open_fds" "Open file descriptors, including sockets" |node| number(node, "fd_used");
    COARSE Gauge "process_resident_memory_bytes" "Resident memory in bytes" |node| number(node, "mem_used");
    COARSE Gauge "disk_space_available_bytes" "Free disk space for the data directory in bytes" |node| number(node, "disk_free");
    METRICS Gauge "process_max_fds" "File descriptor limit" |node| number(node, "fd_total");
    METRICS Gauge "resident_memory_limit_bytes" "Memory high watermark in bytes; publishers are blocked above it" |node| number(node, "mem_limit");
    METRICS Gauge "disk_space_available_limit_bytes" "Free disk space limit in bytes; publishers are blocked below it" |node| number(node, "disk_free_limit");
    METRICS Gauge "erlang_uptime_seconds" "Time since the node started" |node| number(node, "uptime") / 1000.0;
    PERSISTER Counter "io_read_ops_total" "Read operations on files and sockets" |node| number(node, "io_read_count");
    PERSISTER Counter "io_read_bytes_total" "Bytes read from disk" |node| number(node, "io_read_bytes");
    PERSISTER Counter "io_write_ops_total" "Write operations on files and sockets" |node| number(node, "io_write_count");
    PERSISTER Counter "io_write_bytes_total" "Bytes written to disk" |node| number(node, "io_write_bytes");
    COARSE Gauge "erlang_processes_used" "Threads in use" |node| number(node, "proc_used");
    COARSE Counter "erlang_scheduler_context_switches_total" "Voluntary context switches" |node| number(node, "context_switches");
    METRICS Gauge "erlang_processes_limit" "Thread limit" |node| number(node, "proc_total");
    OTHER Gauge "connections" "Open client connections" |node| of_vhosts(node, &["connections"]);
    SUMS Counter "connection_incoming_bytes_total" "Bytes received from clients" |node| of_vhosts(node, &["recv_oct"]);
    SUMS Counter "connection_outgoing_bytes_total" "Bytes sent to clients" |node| of_vhosts(node, &["send_oct"]);
    OTHER Gauge "channels" "Open client channels" |node| of_vhosts(node, &["channels"]);
    SUMS Counter "channel_messages_published_total" "Messages published by clients" |node| done(node, "publish");
    SUMS Counter "channel_messages_confirmed_total" "Messages confirmed to publishers" |node| done(node, "confirm");
    SUMS Counter "channel_messages_unroutable_returned_total" "Unroutable messages returned to publishers" |node| done(node, "return_unroutable");
    SUMS Counter "channel_messages_unroutable_dropped_total" "Unroutable messages dropped" |node| done(node, "drop_unroutable");
    SUMS Counter "channel_messages_delivered_ack_total" "Messages delivered to consumers with manual acknowledgement" |node| done(node, "deliver");
    SUMS Counter "channel_messages_delivered_total" "Messages delivered to consumers with automatic acknowledgement" |node| done(node, "deliver_no_ack");
    SUMS Counter "channel_get_ack_total" "Messages fetched with basic.get with manual acknowledgement" |node| done(node, "get");
    SUMS Counter "channel_get_total" "Messages fetched with basic.get with automatic acknowledgement" |node| done(node, "get_no_ack");
    SUMS Counter "channel_get_empty_total" "basic.get calls on an empty queue" |node| done(node, "get_empty");
    SUMS Counter "channel_messages_redelivered_total" "Messages redelivered" |node| done(node, "redeliver");
    SUMS Counter "channel_messages_acked_total" "Messages acknowledged by consumers" |node| done(node, "ack");
    SUMS Counter "connection_process_reductions_total" "Messages published, fetched or settled on connections (a substitute for Erlang reductions)" work;
    SUMS Counter "channel_process_reductions_total" "Messages published, fetched or settled on channels (a substitute for Erlang reductions)" work;
};

fn number(row: &Row, name: &str) -> f64 {
    row.get(name).and_then(Value::as_f64).unwrap_or(0.0)
}

/// A number that each virtual host has, summed up.
fn of_vhosts(node: &Row, path: &[&str]) -> f64 {
    let vhosts = node.get("vhosts").and_then(Value::as_object).into_iter().flat_map(|vhosts| vhosts.values());
    let number = |vhost| path.iter().fold(vhost, |value: &Value, name| &value[*name]).as_f64().unwrap_or(0.0);
    vhosts.map(number).sum()
}

/// What clients of this node did with messages.
fn done(node: &Row, what: &str) -> f64 {
    of_vhosts(node, &["message_stats", what])
}

/// All that they did, each as one.
fn work(node: &Row) -> f64 {
    ["publish", "deliver_get", "get_empty", "ack"].into_iter().map(|what| done(node, what)).sum()
}

/// Which node of which cluster this is: dashboards join everything with it.
pub(super) fn add_identity(families: &mut Families, admin: &Admin, node: &Row, version: &str, endpoint: &str) {
    let status = admin.status();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let (name, cluster) = (text(&node["name"]), text(&status["cluster_name"]));
    let id = admin.cluster_id();
    let identity = vec![
        ("rabbitmq_node", &*name),
        ("rabbitmq_cluster", &*cluster),
        ("rabbitmq_cluster_permanent_id", &*id),
        ("rabbitmq_endpoint", endpoint),
    ];
    let build = vec![
        ("rabbitmq_version", version),
        ("prometheus_plugin_version", version),
        ("prometheus_client_version", "none"),
        ("erlang_version", "none"),
        ("product_name", "WarrenMQ"),
        ("product_version", build_info::VERSION),
    ];
    for (name, help, labels) in [
        ("rabbitmq_identity_info", "Node and cluster identity", identity),
        ("rabbitmq_build_info", "WarrenMQ version and the RabbitMQ version that it is compatible with", build),
    ] {
        families.add_whole(name.to_owned(), Kind::Untyped, help, [(labels, 1.0)]);
    }
}

/// Adds the version and commit of this node.
pub(super) fn add_build_info(families: &mut Families) {
    let labels = vec![("version", build_info::VERSION), ("commit", build_info::commit())];
    families.add_whole("warrenmq_build_info".to_owned(), Kind::Gauge, "WarrenMQ version and commit", [(labels, 1.0)]);
}

/// Adds the expiry time of each certificate file.
pub(super) fn add_certificates(families: &mut Families, admin: &Admin) {
    let help = "Unix time at which the first certificate of a file expires; 0 if the file is unreadable";
    let expiries = admin.certificate_expiries();
    let series = expiries.iter().map(|(file, seconds)| (vec![("file", file.as_str())], *seconds as f64));
    families.add_whole("warrenmq_certificate_expiry_timestamp_seconds".to_owned(), Kind::Gauge, help, series);
}

/// Adds the numbers of the node.
pub(super) fn add(families: &mut Families, node: &Row, work: &OwnWork, is_wanted: &dyn Fn(&str) -> bool) {
    let labels: fn(&Row) -> Labels<'_> = |_| Vec::new();
    families.add_all(OF_NODE, std::slice::from_ref(node), &Shown { is_aggregated: true, labels, is_wanted });
    if is_wanted(PERSISTER) {
        add_log(families, work);
    }
    add_nothing(families, is_wanted);
    if is_wanted(OTHER) {
        add_stream_errors(families, work);
    }
    if is_wanted(LOGINS) {
        for (name, help, places) in [
            ("auth_attempts_total", "Authentication attempts", &[0, 1][..]),
            ("auth_attempts_succeeded_total", "Successful authentication attempts", &[0]),
            ("auth_attempts_failed_total", "Failed authentication attempts", &[1]),
        ] {
            let sum =
                |protocol: &str| places.iter().filter_map(|&place| node["logins"][protocol][place].as_f64()).sum();
            let values = ["amqp091", "http"].map(|protocol| (vec![("protocol", protocol)], sum(protocol)));
            families.add(name, Kind::Counter, help, values);
        }
    }
    if is_wanted(LOGINS_BY_SOURCE) && !is_wanted(SUMS) {
        for (name, help) in [
            ("auth_attempts_detailed_total", "Authentication attempts by source (not tracked)"),
            ("auth_attempts_detailed_succeeded_total", "Successful authentication attempts by source (not tracked)"),
            ("auth_attempts_detailed_failed_total", "Failed authentication attempts by source (not tracked)"),
        ] {
            families.add(name, Kind::Counter, help, []);
        }
    }
    if is_wanted(OTHER) {
        add_dead_letters(families, work);
        let alarm = |name| f64::from(u8::from(node[name] == true));
        for (name, help, field) in [
            ("alarms_memory_used_watermark", "1 while the memory alarm is set", "mem_alarm"),
            ("alarms_free_disk_space_watermark", "1 while the free disk space alarm is set", "disk_free_alarm"),
        ] {
            families.add(name, Kind::Untyped, help, [(Vec::new(), alarm(field))]);
        }
        let started_at = (now_ms() as f64 - number(node, "uptime")) / 1000.0;
        let help = "Node start time as a Unix timestamp in seconds";
        families.add_whole("process_start_time_seconds".to_owned(), Kind::Gauge, help, [(Vec::new(), started_at)]);
    }
}

/// Adds what the log does on disk.
fn add_log(families: &mut Families, work: &OwnWork) {
    let written = &work.log.activity;
    for (name, help, value) in [
        ("io_sync_ops_total", "Write-ahead log syncs", written.syncs.count() as f64),
        ("io_sync_time_seconds_total", "Total time spent in write-ahead log syncs", written.syncs.sum_us as f64 / 1e6),
        ("msg_store_write_total", "Entries written to the write-ahead log", written.entries as f64),
    ] {
        families.add(name, Kind::Counter, help, [(Vec::new(), value)]);
    }
}

/// What RabbitMQ counts of its runtime and its older ways to store things, and there is nothing of here.
const NOT_HERE: [(&str, Kind, &str); 13] = [
    (COARSE, Kind::Counter, "erlang_gc_runs_total"),
    (COARSE, Kind::Counter, "erlang_gc_reclaimed_bytes_total"),
    (METRICS, Kind::Gauge, "erlang_scheduler_run_queue"),
    (METRICS, Kind::Gauge, "erlang_net_ticktime_seconds"),
    (PERSISTER, Kind::Counter, "io_reopen_ops_total"),
    (PERSISTER, Kind::Counter, "io_read_time_seconds_total"),
    (PERSISTER, Kind::Counter, "io_write_time_seconds_total"),
    (PERSISTER, Kind::Counter, "io_seek_ops_total"),
    (PERSISTER, Kind::Counter, "io_seek_time_seconds_total"),
    (PERSISTER, Kind::Counter, "queue_index_read_ops_total"),
    (PERSISTER, Kind::Counter, "queue_index_write_ops_total"),
    (PERSISTER, Kind::Counter, "schema_db_disk_tx_total"),
    (PERSISTER, Kind::Counter, "schema_db_ram_tx_total"),
];

/// Adds zeros for what is not here, so that panels and alerts which add it to something else go on working.
fn add_nothing(families: &mut Families, is_wanted: &dyn Fn(&str) -> bool) {
    for (_, kind, name) in NOT_HERE.into_iter().filter(|(family, ..)| is_wanted(family)) {
        families.add(
            name,
            kind,
            "Not applicable to WarrenMQ; exported for compatibility with RabbitMQ",
            [(Vec::new(), 0.0)],
        );
    }
}

/// Adds how often clients of the stream protocol were told that something was not done.
fn add_stream_errors(families: &mut Families, work: &OwnWork) {
    for (name, count) in &work.stream_errors {
        let (name, value) =
            (format!("global_stream_error_{name}_total"), (vec![("protocol", "stream")], *count as f64));
        families.add(&name, Kind::Counter, "Stream protocol commands that failed", [value]);
    }
}

/// Why messages became dead letters: name, meaning and value.
type Reason = (&'static str, &'static str, fn(&DeadLetters) -> u64);

/// Adds dead letters by RabbitMQ's names.
fn add_dead_letters(families: &mut Families, work: &OwnWork) {
    let reasons: [Reason; 5] = [
        ("rejected", "because a consumer rejected them", |letters| letters.rejected),
        ("expired", "because their TTL expired", |letters| letters.expired),
        ("maxlen", "because of a queue length limit", |letters| letters.max_len),
        ("delivery_limit", "because of the delivery limit", |letters| letters.delivery_limit),
        ("confirmed", "and confirmed by their target queues", |letters| {
            let all = letters.rejected + letters.expired + letters.max_len + letters.delivery_limit;
            if letters.is_at_least_once { all } else { 0 }
        }),
    ];
    for (name, help, value) in reasons {
        let values = work.dead_letters.iter().map(|letters| {
            let strategy = if letters.is_at_least_once { "at_least_once" } else { "at_most_once" };
            (vec![("queue_type", letters.kind.module()), ("dead_letter_strategy", strategy)], value(letters) as f64)
        });
        let (name, help) =
            (format!("global_messages_dead_lettered_{name}_total"), format!("Messages dead-lettered {help}"));
        families.add(&name, Kind::Counter, &help, values);
    }
}

/// Adds that the virtual hosts are there, by a name without the prefix.
pub(super) fn add_vhosts(families: &mut Families, vhosts: &[String], is_wanted: &dyn Fn(&str) -> bool) {
    if is_wanted(VHOSTS) {
        let values = vhosts.iter().map(|vhost| (vec![("vhost", &**vhost)], 1.0));
        let name = "rabbitmq_cluster_vhost_status".to_owned();
        families.add_whole(name, Kind::Gauge, "1 while a virtual host is running", values);
    }
}

/// Parts of the memory: RabbitMQ's name among metrics, and among those of its API.
const MEMORY: [(&str, &str); 26] = [
    ("atom_table", "atom"),
    ("binary_heap", "binary"),
    ("classic_metadata_store", "mnesia"),
    ("classic_queue_erlang_process", "queue_procs"),
    ("client_connection_channel", "connection_channels"),
    ("client_connection_other", "connection_other"),
    ("client_connection_reader", "connection_readers"),
    ("client_connection_writer", "connection_writers"),
    ("code_module", "code"),
    ("management_stats_db", "mgmt_db"),
    ("message_index", "msg_index"),
    ("metrics", "metrics"),
    ("modern_metadata_store", "metadata_store"),
    ("modern_metadata_store_ets_table", "metadata_store_ets"),
    ("other_erlang_process", "other_proc"),
    ("other_ets_table", "other_ets"),
    ("other_system", "other_system"),
    ("plugin", "plugins"),
    ("quorum_queue_dlx_erlang_process", "quorum_queue_dlx_procs"),
    ("quorum_queue_erlang_process", "quorum_queue_procs"),
    ("quorum_queue_ets_table", "quorum_ets"),
    ("runtime_allocated_unused", "allocated_unused"),
    ("runtime_reserved_unallocated", "reserved_unallocated"),
    ("stream_coordinator_erlang_process", "stream_queue_coordinator_procs"),
    ("stream_erlang_process", "stream_queue_procs"),
    ("stream_replica_reader_erlang_process", "stream_queue_replica_reader_procs"),
];

/// Adds what the memory is used for.
pub(super) fn add_memory(families: &mut Families, node: &Row) {
    let parts = memory_of(node);
    for (name, part) in MEMORY {
        let bytes = parts[part].as_f64().unwrap_or(0.0);
        let help = format!("Memory in the HTTP API's category {part}");
        families.add(&format!("memory_{name}_bytes"), Kind::Gauge, &help, [(Vec::new(), bytes)]);
    }
}
