//! Metrics of Raft: of this node's replicas, and of the log in which they all write.

use std::sync::Arc;

use admin::{GroupCounts, OwnQueue, OwnReplica, OwnWork};
use serde_json::Value;

use super::families::{Families, Kind, Labels, MetricOf, Shown, metrics_of};

const REPLICAS: &str = "ra_metrics";
/// How RabbitMQ names the system of replicas for queues, and what counts in it.
const SYSTEM: [(&str, &str); 2] = [("module", "rabbit_fifo"), ("ra_system", "quorum_queues")];

/// A replica, and the queue that is shown for it. Durable queues share a few: each has the numbers of its own.
struct Replica<'a> {
    replica: &'a OwnReplica,
    queue: Option<(Arc<str>, Arc<str>)>,
}

/// What `quorum_status` says of replicas: name, kind, meaning and field.
const STANDING: [(&str, Kind, &str, &str); 8] = [
    ("raft_term", Kind::Counter, "Current Raft term", "Term"),
    ("raft_commit_index", Kind::Counter, "Raft commit index", "Commit Index"),
    ("raft_commands", Kind::Counter, "Raft entries committed", "Commit Index"),
    ("raft_last_index", Kind::Counter, "Index of the last Raft entry", "Last Written"),
    ("raft_last_written_index", Kind::Counter, "Index of the last Raft entry on disk", "Last Written"),
    ("raft_last_applied", Kind::Gauge, "Index of the last applied Raft entry", "Last Applied"),
    ("raft_snapshot_index", Kind::Counter, "Index of the last Raft entry removed by compaction", "Snapshot Index"),
    ("raft_effective_machine_version", Kind::Gauge, "Format version of Raft entries", "Machine Version"),
];

/// Name, meaning and value of something that replicas do.
type Done = (&'static str, &'static str, fn(&GroupCounts) -> u64);

const DONE: [Done; 10] = [
    ("raft_elections", "Raft elections started by this node", |counts| counts.elections),
    ("raft_pre_vote_elections", "Raft pre-vote rounds started by this node", |counts| counts.pre_votes),
    ("raft_aer_received_follower", "Append requests received from leaders", |counts| counts.appends_received),
    ("raft_aer_received_follower_empty", "Empty append requests received from leaders", |counts| {
        counts.empty_appends_received
    }),
    ("raft_aer_replies_success", "Successful append responses from followers", |counts| counts.appends_taken),
    ("raft_aer_replies_fail", "Failed append responses from followers", |counts| counts.appends_refused),
    ("raft_rpcs_sent", "Raft messages sent to other nodes", |counts| counts.messages_sent),
    ("raft_msgs_sent", "Raft messages sent to other nodes", |counts| counts.messages_sent),
    ("raft_snapshot_installed", "Raft snapshots installed", |counts| counts.snapshots_installed),
    ("raft_term_and_voted_for_updates", "Raft term and vote updates written", |counts| counts.terms_written),
];

/// What RabbitMQ's replicas have, and these do not.
const NOT_HERE: [&str; 31] = [
    "raft_checkpoint_bytes_written",
    "raft_checkpoint_index",
    "raft_checkpoints",
    "raft_checkpoints_promoted",
    "raft_checkpoints_written",
    "raft_aux_commands",
    "raft_forced_gcs",
    "raft_invalid_reply_mode_commands",
    "raft_mem_tables",
    "raft_reserved_1",
    "raft_reserved_2",
    "raft_command_flushes",
    "raft_consistent_queries",
    "raft_local_queries",
    "raft_read_closed_mem_tbl",
    "raft_read_mem_table",
    "raft_dropped_sends",
    "raft_fetch_term",
    "raft_major_compaction_segments_compacted",
    "raft_major_compaction_segments_written",
    "raft_major_compactions",
    "raft_minor_compactions",
    "raft_read_cache",
    "raft_read_ops",
    "raft_read_segment",
    "raft_release_cursors",
    "raft_send_msg_effects_sent",
    "raft_snapshot_bytes_written",
    "raft_snapshots_sent",
    "raft_snapshots_written",
    "raft_write_resends",
];

const OF_LOG: &[MetricOf<OwnWork>] = metrics_of! {
    REPLICAS Counter "raft_batches" "Batches written to the write-ahead log" |work| work.log.activity.frames as f64;
    REPLICAS Counter "raft_writes" "Entries written to the write-ahead log" |work| work.log.activity.entries as f64;
    REPLICAS Counter "raft_entries" "Entries written to the write-ahead log" |work| work.log.activity.entries as f64;
    REPLICAS Counter "raft_bytes_written" "Bytes written to the write-ahead log" |work| work.log.activity.bytes as f64;
    REPLICAS Counter "raft_wal_files" "Write-ahead log files started" |work| work.log.activity.files as f64;
    REPLICAS Gauge "raft_max_file_size" "Size of one write-ahead log file in bytes" |work| work.log_file_bytes as f64;
    REPLICAS Gauge "raft_current_file_size" "Total size of the write-ahead log in bytes" |work| work.log.log_bytes as f64;
    REPLICAS Counter "raft_segments" "Segment files with messages compacted out of the write-ahead log" |work| work.segments as f64;
};

/// Of the log, too, but RabbitMQ has them for each queue: name, kind, meaning and value.
type OfQueue = (&'static str, Kind, &'static str, fn(&OwnWork) -> f64);

const OF_LOG_BY_QUEUE: [OfQueue; 4] = [
    ("raft_write_ops", Kind::Counter, "Batches written to the write-ahead log", |work| work.log.activity.frames as f64),
    ("raft_num_segments", Kind::Gauge, "Segment files with messages compacted out of the write-ahead log", |work| {
        work.segments as f64
    }),
    ("raft_open_segments", Kind::Gauge, "Segment files with messages compacted out of the write-ahead log", |work| {
        work.segments as f64
    }),
    ("raft_commit_latency_seconds", Kind::Gauge, "Duration of the last write-ahead log sync on this node", |work| {
        seconds(work.log.activity.syncs.last_us)
    }),
];

fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}

fn labels<'a>(replica: &'a Replica<'_>) -> Labels<'a> {
    let queue = replica.queue.iter().flat_map(|(vhost, queue)| [("vhost", &**vhost), ("queue", &**queue)]);
    SYSTEM.into_iter().chain(queue).collect()
}

/// Adds the numbers of replicas and of the log: sums, or (`is_by_queue`) those of each queue's replica.
pub(super) fn add(
    families: &mut Families,
    replicas: &[OwnReplica],
    queues: &[OwnQueue],
    work: &OwnWork,
    is_by_queue: bool,
    is_wanted: &dyn Fn(&str) -> bool,
) {
    if !is_wanted(REPLICAS) {
        return;
    }
    let of_queue = |queue: &OwnQueue| {
        let replica = replicas.iter().find(|replica| Some(replica.group) == queue.group)?;
        Some(Replica { replica, queue: Some((Arc::clone(&queue.vhost), Arc::clone(&queue.name))) })
    };
    let shown: Vec<Replica<'_>> = if is_by_queue {
        queues.iter().filter_map(of_queue).collect()
    } else {
        replicas.iter().map(|replica| Replica { replica, queue: None }).collect()
    };
    let mut add = |name: &str, kind, help: &str, value: &dyn Fn(&OwnReplica) -> f64| {
        if is_by_queue {
            families.add(name, kind, help, shown.iter().map(|shown| (labels(shown), value(shown.replica))));
        } else {
            let sum = shown.iter().map(|shown| value(shown.replica)).sum();
            families.add(name, kind, &format!("{help} (sum)"), [(SYSTEM.to_vec(), sum)]);
        }
    };
    for (name, kind, help, field) in STANDING {
        add(name, kind, help, &|replica| replica.row.get(field).and_then(Value::as_f64).unwrap_or(0.0));
    }
    for (name, help, value) in DONE {
        add(name, Kind::Counter, help, &|replica| value(&replica.counts) as f64);
    }
    for name in NOT_HERE {
        add(name, Kind::Counter, "Not applicable to WarrenMQ; exported for compatibility with RabbitMQ", &|_| 0.0);
    }
    for (name, kind, help, value) in OF_LOG_BY_QUEUE {
        if is_by_queue {
            families.add(name, kind, help, shown.iter().map(|shown| (self::labels(shown), value(work))));
        } else {
            families.add(name, kind, help, [(SYSTEM.to_vec(), value(work))]);
        }
    }
    let labels: fn(&OwnWork) -> Labels<'_> = |_| SYSTEM.to_vec();
    families.add_all(OF_LOG, std::slice::from_ref(work), &Shown { is_aggregated: false, labels, is_wanted });
}

/// Adds what only the sums of all queues have.
pub(super) fn add_longest(families: &mut Families, work: &OwnWork) {
    let syncs = &work.log.activity.syncs;
    for (name, help, value) in [
        (
            "raft_max_commit_latency_seconds",
            "Duration of the longest write-ahead log sync on this node",
            seconds(syncs.longest_us),
        ),
        (
            "raft_max_num_segments",
            "Segment files with messages compacted out of the write-ahead log",
            work.segments as f64,
        ),
    ] {
        families.add(name, Kind::Gauge, help, [(vec![SYSTEM[1]], value)]);
    }
}
