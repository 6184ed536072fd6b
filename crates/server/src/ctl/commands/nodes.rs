//! Nodes: how they are, starting and stopping them, clusters, and settings that can be changed while they run.

use super::{Command, MANY, Section, command, query};

/// By subject, in the order of the help.
pub(super) const SECTIONS: &[Section] = &[
    ("This node", THIS_NODE),
    ("Cluster", CLUSTER),
    ("Settings at run time", SETTINGS),
    ("Secrets in RabbitMQ's files", SECRETS),
];

const THIS_NODE: &[Command] = &[
    query("status", "", 0, 0, "Shows how the node is: memory, disk, alarms, listeners", "Status of node {node} ..."),
    query(
        "ping",
        "",
        0,
        0,
        "Says whether the process runs",
        "Will ping {node}. This only checks if the node answers, not what it does",
    ),
    query("autocomplete", "[<prefix>]", 0, 1, "Lists commands, for a shell that completes their names", ""),
    query("version", "", 0, 0, "Prints the version of RabbitMQ whose tools these are", ""),
    query(
        "server_version",
        "",
        0,
        0,
        "Prints the version of RabbitMQ that the node stands for",
        "Asking node {node} for its RabbitMQ version...",
    ),
    query(
        "await_startup",
        "[--timeout <seconds>]",
        0,
        0,
        "Waits until the node serves clients",
        "Waiting for node {node} to boot ...",
    ),
    query("wait", "<pidfile> | --pid <pid>", 0, 1, "Waits for a process with an id from a file, and for the node", "")
        .on_own_machine(),
    command(
        "stop_app",
        "",
        0,
        0,
        "Stops the broker; the process stays",
        "Stopping rabbit application on node {node} ...",
    )
    .on_own_machine(),
    command("start_app", "", 0, 0, "Starts the broker again", "Starting node {node} ...").on_own_machine(),
    command("stop", "[<pidfile>]", 0, 1, "Stops the node", "Stopping and halting node {node} ...").on_own_machine(),
    command("shutdown", "", 0, 0, "Stops the node and waits for its end", "Shutting down RabbitMQ node {node}")
        .on_own_machine(),
    command("reset", "", 0, 0, "Empties a stopped node, and takes it out of its cluster", "Resetting node {node} ...")
        .on_own_machine(),
    command(
        "force_reset",
        "",
        0,
        0,
        "Empties a stopped node without asking the other nodes of its cluster",
        "Forcefully resetting node {node} ...",
    )
    .on_own_machine(),
    command("rotate_logs", "", 0, 0, "Begins a new log file", "Rotating logs for node {node} ..."),
    command(
        "suspend_listeners",
        "",
        0,
        0,
        "Takes no new clients",
        "Will suspend client connection listeners on node {node}. The node will no longer accept client connections!",
    ),
    command(
        "resume_listeners",
        "",
        0,
        0,
        "Takes clients again",
        "Will resume client connection listeners on node {node}. The node will now accept client connections",
    ),
    query(
        "report",
        "",
        0,
        0,
        "Prints all that helps with a question about the node",
        "Reporting server status of node {node} ...",
    ),
    query("eval", "<expression>", 0, MANY, "Answers a few Erlang expressions that scripts ask RabbitMQ", ""),
    query("eval_file", "<file>", 1, 1, "Answers a few Erlang expressions, from a file", ""),
    query(
        "force_gc",
        "",
        0,
        0,
        "Nothing to do: there is no garbage",
        "Will ask all processes on node {node} to schedule a full sweep GC",
    ),
];

const CLUSTER: &[Command] = &[
    query(
        "cluster_status",
        "",
        0,
        0,
        "Shows the nodes, and what each leads and has",
        "Cluster status of node {node} ...",
    ),
    command(
        "join_cluster",
        "<existing_cluster_member>",
        1,
        1,
        "Makes a stopped, empty node a member of a cluster",
        "Clustering node {node} with {0}",
    )
    .on_own_machine(),
    command(
        "forget_cluster_node",
        "<node>",
        1,
        1,
        "Takes a node that does not run out of the cluster",
        "Removing node {0} from the cluster",
    ),
    query(
        "await_online_nodes",
        "<count>",
        1,
        1,
        "Waits until so many nodes run",
        "Will wait for at least {0} nodes to join the cluster of {node}. Timeout: {patience} seconds.",
    ),
    command(
        "set_cluster_name",
        "<name>",
        1,
        1,
        "Sets the name that clients are told",
        "Setting cluster name to {0} ...",
    ),
    query(
        "list_feature_flags",
        "[<column>...]",
        0,
        MANY,
        "Lists RabbitMQ's feature flags",
        "Listing feature flags ...",
    ),
    command(
        "enable_feature_flag",
        "<name>|all",
        1,
        1,
        "Nothing to do: all that is there is enabled",
        "Enabling feature flag \"{0}\" ...",
    ),
    query(
        "list_deprecated_features",
        "[--used] [<column>...]",
        0,
        MANY,
        "Lists features that RabbitMQ will drop",
        "Listing deprecated features ...",
    ),
    command(
        "drain",
        "",
        0,
        0,
        "Puts the node into maintenance: it leads nothing and serves no clients",
        "Will put node {node} into maintenance mode. The node will no longer serve any client traffic!",
    ),
    command(
        "revive",
        "",
        0,
        0,
        "Ends maintenance",
        "Will put node {node} back into regular operating mode. The node will again serve client traffic and host primary queue replicas.",
    ),
    query(
        "await_online_quorum_plus_one",
        "[--timeout <seconds>]",
        0,
        0,
        "Waits until the node can stop and all queues go on",
        "Will wait for a quorum + 1 of nodes to be online for all quorum queues and streams ...",
    ),
    query(
        "await_online_synchronized_mirror",
        "[--timeout <seconds>]",
        0,
        0,
        "Always done: there are no mirrored queues",
        "",
    ),
    query(
        "has_reached_target_cluster_size",
        "",
        0,
        0,
        "Fails while nodes of the cluster are missing",
        "Checking if target cluster size has been reached on node {node} ...",
    ),
    command("post_upgrade", "", 0, 0, "Shows how many queues each node leads", "Executing post upgrade tasks..."),
    query("rename_cluster_node", "<old node> <new node>...", 2, MANY, "Does nothing, as since RabbitMQ 4", ""),
    query("update_cluster_nodes", "<node>", 1, 1, "Does nothing, as since RabbitMQ 4", ""),
];

const SETTINGS: &[Command] = &[
    command(
        "reload_config",
        "",
        0,
        0,
        "Reloads log levels and alarm thresholds from the configuration, and lists the changes that require a restart",
        "Reloading the configuration of node {node} ...",
    )
    .on_own_machine(),
    command(
        "set_vm_memory_high_watermark",
        "<fraction> | absolute <size>",
        1,
        2,
        "Blocks publishers above this share of the memory, or this size, until the next start",
        "Setting memory threshold on {node} to {memory} ...",
    ),
    command(
        "set_disk_free_limit",
        "<size> | mem_relative <fraction>",
        1,
        2,
        "Blocks publishers below this free disk space, until the next start",
        "Setting disk free limit on {node} to {disk} ...",
    ),
    command(
        "deactivate_free_disk_space_monitoring",
        "",
        0,
        0,
        "Blocks nobody for want of disk space, until the log has no room",
        "Deactivating free disk space monitoring on node {node}...",
    ),
    command(
        "activate_free_disk_space_monitoring",
        "",
        0,
        0,
        "Looks at the free disk space again",
        "[Re-]activating free disk space monitoring on node {node}...",
    ),
    command(
        "set_log_level",
        "debug|info|warning|error|critical|none",
        1,
        1,
        "Logs lines from this importance on, until the next start",
        "Setting log level to \"{0}\" ...",
    ),
    query("environment", "", 0, 0, "Shows the settings in force", "Application environment of node {node} ..."),
];

const SECRETS: &[Command] = &[
    query("encode", SECRET, 1, 2, "Encrypts an Erlang term for advanced.config of RabbitMQ", ""),
    query("decode", SECRET, 1, 2, "Decrypts a value of advanced.config of RabbitMQ", ""),
    query("encrypt_conf_value", SECRET, 1, 2, "Encrypts an Erlang term for rabbitmq.conf of RabbitMQ", ""),
    query("decrypt_conf_value", SECRET, 1, 2, "Decrypts a value of rabbitmq.conf of RabbitMQ", ""),
    query("list_ciphers", "", 0, 0, "Lists the ciphers for such values", ""),
];
const SECRET: &str = "<value> [<passphrase>] [--cipher <cipher>] [--hash <hash>] [--iterations <number>]";
