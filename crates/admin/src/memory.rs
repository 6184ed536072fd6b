//! What the node's memory is used for, in the categories of `rabbitmq-diagnostics memory_breakdown`, which dashboards and scripts expect to be there.

use serde_json::{Value, json};

use crate::Admin;

/// Categories of RabbitMQ for parts that this node does not have, or does not count one by one: they are in `other_proc`.
const NOT_COUNTED: [&str; 23] = [
    "allocated_unused",
    "atom",
    "connection_channels",
    "connection_other",
    "connection_readers",
    "connection_writers",
    "metadata_store",
    "metadata_store_ets",
    "metrics",
    "mgmt_db",
    "mnesia",
    "msg_index",
    "other_ets",
    "other_system",
    "plugins",
    "queue_procs",
    "quorum_ets",
    "quorum_queue_dlx_procs",
    "quorum_queue_procs",
    "reserved_unallocated",
    "stream_queue_coordinator_procs",
    "stream_queue_procs",
    "stream_queue_replica_reader_procs",
];

impl Admin {
    /// The memory that the process holds, in bytes by category: `binary` are messages, `code` is the program, `other_proc` all else. They add up to
    /// `total.rss`; `strategy` names which of the totals the alarm looks at.
    #[must_use]
    pub fn memory(&self) -> Value {
        let resident = runtime::memory::resident_bytes().unwrap_or(0);
        let code = runtime::memory::mapped_bytes().unwrap_or(0).min(resident);
        let messages = self.node.shards().memory().bytes().min(resident - code);
        let mut memory = json!({
            "binary": messages,
            "code": code,
            "other_proc": resident - code - messages,
            "strategy": "rss",
            // The allocator gives back what is free: all that is held is in use.
            "total": {"rss": resident, "allocated": resident, "erlang": resident},
        });
        for category in NOT_COUNTED {
            memory[category] = 0.into();
        }
        memory
    }
}
