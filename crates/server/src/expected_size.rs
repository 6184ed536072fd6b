//! Keeps a new node from serving clients until its cluster has a majority of `cluster_formation.target_cluster_size_hint`.
//!
//! A node with an empty disk cannot tell a new installation from a cluster whose other nodes are down. A majority of the expected
//! nodes includes one that has the data, unless most disks are lost.

use std::time::Duration;

use anyhow::Context as _;
use broker::Broker;

use crate::config::{Config, MIN_REPLICAS};
use crate::supervisor::Claim;

/// How often the number of members is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The number of members that a new node waits for.
pub(crate) fn majority(config: &Config) -> usize {
    config.cluster.expected_nodes / 2 + 1
}

/// Marks the data directory of a new node, so that a restart does not end the wait.
///
/// # Errors
/// The marker cannot be written.
pub(crate) fn prepare(config: &Config) -> anyhow::Result<()> {
    let dir = &config.data_dir;
    if majority(config) > 1 {
        let marked = std::fs::create_dir_all(dir).and_then(|()| broker::mark_awaiting_nodes(dir, true));
        marked.with_context(|| format!("cannot write to the data directory {}", dir.display()))?;
    }
    Ok(())
}

/// Returns when enough nodes have joined, or the cluster is in use. Calls `on_wait` if neither is true yet.
///
/// # Errors
/// The marker cannot be looked up or deleted.
pub(crate) async fn wait(config: &Config, broker: &Broker, on_wait: impl FnOnce()) -> anyhow::Result<()> {
    if !broker::is_awaiting_nodes(&config.data_dir)? {
        return Ok(());
    }
    let needed = majority(config);
    // With partial replication, a node can have its roles while a shard still has only its founder.
    let has_voters = || broker.admin().placement()["voters"].as_u64() >= Some(needed.min(MIN_REPLICAS) as u64);
    // A future standby is not one of the expected nodes, even while it votes. The others could form a second majority.
    let members = || {
        let nodes = broker.node().membership().nodes();
        nodes.iter().filter(|node| node.has_assigned_roles && !node.is_standby && !node.wants_standby).count()
    };
    let may_serve = || {
        needed == 1
            // An older member serves clients, so this node stores their messages and must not give way to another cluster.
            || broker.admin().durable_queue_count() > 0
            || members() >= needed && has_voters()
    };
    if !may_serve() {
        tracing::info!(
            "waiting until {needed} nodes have joined before serving clients; to run fewer nodes, lower \
             cluster_formation.target_cluster_size_hint"
        );
        on_wait();
    }
    while !may_serve() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    broker::mark_awaiting_nodes(&config.data_dir, false).context("cannot update the data directory")
}

/// Returns when another cluster lists a node that has never served clients. The nodes that wait with it give way too.
pub(crate) async fn claimed(config: &Config, broker: &Broker) -> Claim {
    if !broker::is_awaiting_nodes(&config.data_dir).unwrap_or(false) {
        return std::future::pending().await;
    }
    Claim(broker.node().membership().former_cluster_of_unused().await)
}
