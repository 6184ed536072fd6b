//! RabbitMQ's log categories, and the audit trail. Each is a set of `tracing` targets, and the longest matching target decides.

use broker::admin::AUDIT_CATEGORY;

/// The categories that `log.CATEGORY.level` can name, with their targets.
const CATEGORIES: [(&str, &[&str]); 7] = [
    (AUDIT_CATEGORY, &[AUDIT_CATEGORY]),
    (
        "connection",
        &[
            "warrenmq_connection",
            "warrenmq_server::accept",
            "warrenmq_session",
            "warrenmq_stream_connection",
            "warrenmq_websocket",
        ],
    ),
    ("channel", &["channel", "warrenmq_session::consuming"]),
    ("user", &["warrenmq_auth_backends", "warrenmq_session::authorization", "warrenmq_session::permissions"]),
    ("queue", &["warrenmq_dead_letter", "warrenmq_shards"]),
    ("federation", &["warrenmq_shovel::federation"]),
    ("ra", &["raft", "warrenmq_cluster", "warrenmq_replication"]),
];

/// The targets of a category. There are none if WarrenMQ does not have it.
pub(crate) fn targets_of(category: &str) -> &'static [&'static str] {
    CATEGORIES.iter().find(|(name, _)| *name == category).map_or(&[], |(_, targets)| targets)
}
