//! Clients of the stream protocol, and super streams.

use super::{Command, MANY, Section, command, query};

/// By subject, in the order of the help.
pub(super) const SECTIONS: &[Section] = &[("Streams", STREAMS)];

const STREAMS: &[Command] = &[
    query(
        "stream_status",
        "[-p <vhost>] <stream> [--tracking]",
        1,
        1,
        "Shows the replicas of a stream",
        "Status of stream {0} on node {node} ...",
    ),
    query(
        "export_stream",
        "[-p <vhost>] <stream> [--from first|last|<offset>|<time>|<age>] [--to <offset>|<time>|<age>] [--count <n>] \
         [--local]",
        1,
        1,
        "Writes a stream's messages to standard output as JSON lines. Times look like 2026-01-31T12:00:00Z, and ages \
         like 10m, 1h or 7D. --local reads this node's replica without a majority, and can miss confirmed messages",
        "",
    ),
    query(
        "list_stream_connections",
        "[<column>...]",
        0,
        MANY,
        "Lists stream protocol connections",
        "Listing stream connections ...",
    ),
    query(
        "list_stream_publishers",
        "[-p <vhost>] [<column>...]",
        0,
        MANY,
        "Lists stream protocol publishers",
        "Listing stream publishers ...",
    ),
    query(
        "list_stream_consumers",
        "[-p <vhost>] [<column>...]",
        0,
        MANY,
        "Lists stream protocol consumers",
        "Listing stream consumers ...",
    ),
    query(
        "list_stream_consumer_groups",
        "[-p <vhost>] [<column>...]",
        0,
        MANY,
        "Lists single active consumer groups",
        "Listing stream consumer groups ...",
    ),
    query(
        "list_stream_group_consumers",
        "[-p <vhost>] --stream <stream> --reference <name> [<column>...]",
        0,
        MANY,
        "Lists the consumers of a group",
        "Listing group consumers ...",
    ),
    query(
        "list_stream_tracking",
        "[-p <vhost>] <stream> [--all | --offset | --writer]",
        1,
        1,
        "Lists stored consumer offsets and the last publishing ID of each publisher",
        "Listing tracking information for stream {0} ...",
    ),
    command(
        "reset_offset",
        "[-p <vhost>] --stream <stream> --reference <name>",
        0,
        0,
        "Sets the stored offset of a consumer to 0",
        "Resetting stored offset ...",
    ),
    command(
        "activate_stream_consumer",
        "[-p <vhost>] --stream <stream> --reference <name>",
        0,
        0,
        "Checks that a consumer group exists; its active consumer is selected automatically",
        "Activating a consumer in the group ...",
    ),
    command(
        "restart_stream",
        "[-p <vhost>] <stream>",
        1,
        1,
        "Makes stream protocol clients recreate their publishers and subscriptions, and prints the stream's leader",
        "Restarting stream {0}...",
    ),
    command(
        "add_replica",
        "[-p <vhost>] <stream> <node>",
        2,
        2,
        "No-op: replicas are placed per shard",
        "Adding a replica for stream {0} on node {1}...",
    ),
    command(
        "delete_replica",
        "[-p <vhost>] <stream> <node>",
        2,
        2,
        "Not supported: use forget_cluster_node",
        "Removing a replica of queue {0} on node {1}...",
    ),
    query(
        "coordinator_status",
        "",
        0,
        0,
        "Shows the replicas of the metadata store, which acts as the stream coordinator",
        "Status of stream coordinator ...",
    ),
    command(
        "add_super_stream",
        "[-p <vhost>] <name> [--partitions <number> | --binding-keys <keys>] [--max-length-bytes <size>] [--max-age <duration>] \
         [--stream-max-segment-size-bytes <size>] [--leader-locator <strategy>] [--initial-cluster-size <nodes>]",
        1,
        1,
        "Creates a super stream: an exchange and its partition streams",
        "Adding a super stream...",
    ),
    command(
        "delete_super_stream",
        "[-p <vhost>] <name>",
        1,
        1,
        "Deletes a super stream and its partitions",
        "Deleting a super stream...",
    ),
];
