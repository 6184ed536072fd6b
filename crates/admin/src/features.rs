//! RabbitMQ's feature flags and deprecated features, which tools look at before an upgrade.
//!
//! With RabbitMQ a flag that is on says that all nodes of a cluster know something. Here nodes agree on what they say to each other
//! when they connect, so nothing waits for a flag: all are on, and there is nothing to enable.

use serde_json::Value;

use crate::{Admin, Row, row};

/// The fields of [`feature_flags`].
pub const FEATURE_FLAG_FIELDS: &[&str] = &["name", "state", "stability", "provided_by", "desc", "doc_url"];
/// The fields of [`deprecated_features`].
pub const DEPRECATED_FEATURE_FIELDS: &[&str] =
    &["name", "deprecation_phase", "state", "provided_by", "desc", "doc_url"];

/// The flags of RabbitMQ 4.3 and what they were for.
const FLAGS: [(&str, &str); 33] = [
    ("classic_mirrored_queue_version", "Mirrored queues have versions"),
    ("classic_queue_type_delivery_support", "Classic queues deliver as the other types do"),
    ("detailed_queues_endpoint", "The HTTP API has a listing of queues with all details"),
    ("direct_exchange_routing_v2", "Direct exchanges have an index of their own"),
    ("drop_unroutable_metric", "Messages that are routed nowhere are counted"),
    ("empty_basic_get_metric", "basic.get of an empty queue is counted"),
    ("feature_flags_v2", "Feature flags are enabled on all nodes at once"),
    ("implicit_default_bindings", "Bindings to the default exchange are not stored"),
    ("khepri_db", "What is declared is replicated by Raft"),
    ("listener_records_in_ets", "Each node keeps its own listeners"),
    ("maintenance_mode_status", "Nodes know which of them are in maintenance"),
    ("message_containers", "Messages are kept in one form for all protocols"),
    ("message_containers_deaths_v2", "The deaths of a message are kept in order"),
    ("quorum_queue", "Queues of the type quorum"),
    ("quorum_queue_non_voters", "Replicas that have no vote yet"),
    ("rabbit_exchange_type_local_random", "Exchanges of the type x-local-random"),
    ("rabbitmq_4.0.0", "All nodes are of release 4.0 or later"),
    ("rabbitmq_4.1.0", "All nodes are of release 4.1 or later"),
    ("rabbitmq_4.2.0", "All nodes are of release 4.2 or later"),
    ("rabbitmq_4.3.0", "All nodes are of release 4.3 or later"),
    ("restart_streams", "Streams can be restarted"),
    ("stream_filtering", "Consumers of streams filter messages"),
    ("stream_queue", "Queues of the type stream"),
    ("stream_sac_coordinator_unblock_group", "Groups of consumers of a stream do not block"),
    ("stream_single_active_consumer", "Streams have single active consumers"),
    ("stream_update_config_command", "Settings of streams change while they run"),
    ("tie_binding_to_dest_with_keep_while_cond", "Bindings go with their destination"),
    ("topic_binding_projection_v4", "Topic exchanges have an index of their own"),
    ("topic_binding_projection_v5", "The same, smaller"),
    ("track_qq_members_uids", "Replicas of quorum queues have identities"),
    ("tracking_records_in_ets", "Each node keeps its own connections"),
    ("user_limits", "Users have limits of connections and channels"),
    ("virtual_host_metadata", "Virtual hosts have descriptions and tags"),
];

/// Those of them that 4.3 does not require yet.
const STABLE: &[&str] = &[
    "rabbitmq_4.3.0",
    "tie_binding_to_dest_with_keep_while_cond",
    "topic_binding_projection_v4",
    "topic_binding_projection_v5",
    "track_qq_members_uids",
];

/// Features that RabbitMQ drops, when, and whether clients of this node may use them.
const DEPRECATED: [(&str, &str, bool, &str); 8] = [
    ("amqp_address_v1", "denied_by_default", false, "The older form of addresses in AMQP 1.0"),
    ("amqp_filter_set_bug", "denied_by_default", false, "Filters of AMQP 1.0 as older releases read them"),
    ("classic_queue_mirroring", "removed", false, "Mirrored classic queues"),
    ("global_qos", "denied_by_default", true, "A prefetch for all consumers of a channel"),
    (
        "management_metrics_collection",
        "permitted_by_default",
        true,
        "Figures of queues and connections in the HTTP API",
    ),
    ("queue_master_locator", "denied_by_default", true, "The argument x-queue-master-locator"),
    ("ram_node_type", "removed", false, "Nodes without a disk"),
    ("transient_nonexcl_queues", "permitted_by_default", true, "Queues that are neither durable nor exclusive"),
];

/// RabbitMQ's feature flags, all of them on.
#[must_use]
pub fn feature_flags() -> Vec<Row> {
    let flag = |(name, about): (&str, &str)| {
        let (stability, require_level) = if STABLE.contains(&name) { ("stable", "none") } else { ("required", "hard") };
        row([
            ("name", name.into()),
            ("state", "enabled".into()),
            ("stability", stability.into()),
            ("require_level", require_level.into()),
            ("experiment_level", "supported".into()),
            ("provided_by", "rabbit".into()),
            ("callbacks", Value::Array(Vec::new())),
            ("desc", about.into()),
            ("doc_url", "".into()),
        ])
    };
    FLAGS.into_iter().map(flag).collect()
}

/// Features that RabbitMQ drops.
#[must_use]
pub fn deprecated_features() -> Vec<Row> {
    let feature = |(name, phase, is_permitted, about): (&str, &str, bool, &str)| {
        row([
            ("name", name.into()),
            ("deprecation_phase", phase.into()),
            ("state", if is_permitted { "permitted" } else { "denied" }.into()),
            (
                "provided_by",
                if name.starts_with("management_") { "rabbitmq_management_agent" } else { "rabbit" }.into(),
            ),
            ("desc", about.into()),
            ("doc_url", "".into()),
        ])
    };
    DEPRECATED.into_iter().map(feature).collect()
}

impl Admin {
    /// Whether there are queues that are neither durable nor exclusive, which RabbitMQ will drop.
    #[must_use]
    pub fn has_transient_queues(&self) -> bool {
        let vhosts = self.node.directory().vhosts();
        let is_transient =
            |record: &std::sync::Arc<topology::QueueRecord>| !record.durable && record.exclusive_owner.is_none();
        vhosts.iter().any(|vhost| vhost.read().queues().any(is_transient))
    }
}
