//! Peer discovery through DNS, Consul or etcd (`cluster_formation.peer_discovery_backend`).
//!
//! The first node creates the cluster, and the others join it; [`decide`] has the rules. A node creates a cluster only
//! while it holds the backend's lock, and registers as a member before it releases the lock. Two nodes that start
//! together therefore create one cluster. A node with data knows its cluster and only registers.
//!
//! ```text
//!  no data ── lock, register, list ──► a member exists ────► join it ─────────► run
//!     ▲                │                                      │ no response       ▲
//!     │                ├── this node is first ── "member" ────│───────────────────┤
//!     │                └── another node is first              │                   │
//!     └──────────────── retry interval ◄──────────────────────┘        with data ─┘
//! ```

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context as _, bail};
use broker::{Broker, JoinError, Settings};
use discovery::{Own, Peer, Registry};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::config::{Cleanup, Config, PeerDiscovery, is_named_by_ip};
use crate::reset_guard;

/// The interval at which a waiting node repeats its log message.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// The timeout for deregistration during shutdown.
const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout for a registration to appear in the node list, and the polling interval.
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// This node's registration with the backend.
#[derive(Debug)]
pub(crate) struct Registration {
    registry: Arc<Registry>,
    /// The renewal and cleanup tasks.
    tasks: Vec<JoinHandle<()>>,
}

/// The next step of a node that has no cluster.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    /// Create the cluster.
    Create,
    /// Try to join these peers. If none has a cluster, log the reason and retry.
    Join(Vec<Peer>, String),
}

/// Finds a cluster if the node has none, and registers the node. Returns `None` if no backend is configured.
///
/// # Errors
/// The backend is unavailable, or the peers reject this node.
pub(crate) async fn enter(config: &Config, settings: &Settings) -> anyhow::Result<Option<Registration>> {
    let Some(wanted) = &config.cluster.discovery else { return Ok(None) };
    let own = settings.cluster.as_ref().context(
        "peer discovery requires a cluster secret of at least 16 bytes: set RABBITMQ_ERLANG_COOKIE or \
         cluster.secret_file to the same secret on all nodes",
    )?;
    let own = Own { name: own.name.clone(), address: own.address.clone() };
    let registry = Registry::new(&wanted.registry, own).context("cluster_formation")?;
    let registry = Arc::new(if wanted.registers { registry } else { registry.without_registration() });
    if broker::is_unused(&config.data_dir) {
        find(&registry, wanted, config, settings).await?;
    }
    if let Err(error) = registry.register(true).await {
        // The data directory identifies the cluster, so the node can start.
        tracing::warn!("peer discovery: registration failed; retrying: {error}");
    }
    let mut registration = Registration { registry, tasks: Vec::new() };
    if let Some(interval) = registration.registry.keep_interval() {
        registration.tasks.push(tokio::spawn(keep(Arc::clone(&registration.registry), interval)));
    }
    Ok(Some(registration))
}

impl Registration {
    /// Starts the periodic check for members that are down and no longer registered.
    pub(crate) fn clean_up(&mut self, wanted: &PeerDiscovery, broker: &Arc<Broker>) {
        let Some(cleanup) = wanted.cleanup else { return };
        if self.registry.has_node_names() {
            self.tasks.push(tokio::spawn(clean_up(Arc::clone(&self.registry), cleanup, Arc::downgrade(broker))));
        } else {
            tracing::warn!("cluster_formation.node_cleanup has no effect: the DNS backend provides no node names");
        }
    }

    /// Deregisters the node.
    pub(crate) async fn leave(self) {
        self.tasks.iter().for_each(JoinHandle::abort);
        match timeout(DEREGISTER_TIMEOUT, self.registry.unregister()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!("peer discovery: deregistration failed; the registration will expire: {error}")
            }
            Err(_) => tracing::warn!("peer discovery: deregistration timed out; the registration will expire"),
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

/// Returns when this node has joined a cluster or has decided to create one.
async fn find(registry: &Registry, wanted: &PeerDiscovery, config: &Config, settings: &Settings) -> anyhow::Result<()> {
    let may_create = !reset_guard::expects_definitions(config);
    let (mut failures, mut round) = (0_u32, 0_u32);
    let mut logged: Option<(String, Instant)> = None;
    loop {
        let reason = match attempt(registry, wanted, round, is_named_by_ip(&settings.node_name), may_create).await {
            Ok(Next::Create) if !may_create => return Err(reset_guard::refusal(config)),
            Ok(Next::Create) => {
                tracing::info!("peer discovery: found no existing cluster; creating one");
                return Ok(());
            }
            Ok(Next::Join(peers, reason)) => {
                failures = 0;
                if join_any(&peers, settings).await? {
                    return Ok(());
                }
                reason
            }
            Err(error) => {
                failures = failures.saturating_add(1);
                if failures > wanted.retries {
                    bail!(
                        "peer discovery failed: {error}. Correct the cluster_formation settings, or list the nodes in \
                         cluster_formation.classic_config.nodes"
                    );
                }
                error.to_string()
            }
        };
        tracing::debug!("peer discovery: attempt {round} found no cluster: {reason}");
        if logged.as_ref().is_none_or(|(last, at)| *last != reason || at.elapsed() >= LOG_INTERVAL) {
            tracing::info!("peer discovery: waiting to join a cluster: {reason}");
            logged = Some((reason, Instant::now()));
        }
        round = round.saturating_add(1);
        sleep(wanted.retry_interval).await;
    }
}

/// Registers this node and decides the next step, under the backend's lock.
async fn attempt(
    registry: &Registry,
    wanted: &PeerDiscovery,
    round: u32,
    has_ip_name: bool,
    may_create: bool,
) -> Result<Next, discovery::Error> {
    let lock = registry.lock().await?;
    let decided = async {
        let nodes = register(registry, false).await?;
        let is_dns = !registry.has_node_names();
        // Only this node's kind of registration shows whether a peer has a cluster. Otherwise it must ask the peers.
        let is_settling = !registry.takes_registrations() && round < wanted.settle_attempts;
        // An orchestrator that registers the nodes may not have registered this one yet.
        let is_unlisted = !is_dns && !nodes.iter().any(|node| node.is_self);
        let is_retrying = is_settling || (round < wanted.retries && (is_unlisted || nodes.len() < wanted.nodes));
        // A Kubernetes service hides pods that are not ready. If they stopped waiting, each would create a cluster.
        let is_incomplete = is_dns && has_ip_name && nodes.len() < wanted.nodes.max(1);
        let expects_more = is_retrying || is_incomplete;
        let next = decide(nodes, wanted.nodes, expects_more);
        if next == Next::Create && may_create {
            // The next holder of the lock must see this node as a member.
            register(registry, true).await?;
        }
        Ok(next)
    };
    let decided = decided.await;
    registry.unlock(lock).await;
    decided
}

/// Registers this node, and returns the node list once it includes the registration.
async fn register(registry: &Registry, is_member: bool) -> Result<Vec<Peer>, discovery::Error> {
    registry.register(is_member).await?;
    let begin = Instant::now();
    loop {
        let nodes = registry.nodes().await?;
        let is_listed = nodes.iter().any(|node| node.is_self && node.is_member == is_member);
        if is_listed || !registry.takes_registrations() {
            return Ok(nodes);
        }
        if begin.elapsed() > LISTING_TIMEOUT {
            let problem = "the backend does not list this node after its registration; check for another node with the same name or ID, for failing health checks, and that the ACL token can read services and nodes";
            return Err(discovery::Error::Settings(problem.to_owned()));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Chooses the next step from the discovered nodes. `expects_more`: further nodes may still appear.
fn decide(nodes: Vec<Peer>, wanted: usize, expects_more: bool) -> Next {
    let is_first = nodes.first().is_none_or(|first| first.is_self);
    let count = nodes.len();
    let (mut members, others): (Vec<_>, Vec<_>) =
        nodes.into_iter().filter(|node| !node.is_self).partition(|node| node.is_member);
    let reason = match (members.first(), others.first()) {
        (Some(member), _) => format!("cluster member {} is unreachable", member.name),
        (None, _) if expects_more && count < wanted => format!("discovered {count} of {wanted} nodes"),
        (None, _) if is_first && !expects_more => return Next::Create,
        (None, Some(first)) if !is_first => format!("the first node, {}, has not created the cluster yet", first.name),
        (None, _) => "more nodes may still appear".to_owned(),
    };
    members.extend(others);
    Next::Join(members, reason)
}

/// Joins the cluster of the first peer that has one. Returns `false` if none has.
///
/// # Errors
/// A peer rejects this node permanently.
async fn join_any(peers: &[Peer], settings: &Settings) -> anyhow::Result<bool> {
    for peer in peers {
        match broker::join_cluster(settings, &peer.address).await {
            Ok(()) => {
                tracing::info!(node = peer.name, "peer discovery: joining the cluster of a discovered node");
                return Ok(true);
            }
            Err(
                error @ (JoinError::Secret { .. }
                | JoinError::NoStandbys { .. }
                | JoinError::NameInUse { .. }
                | JoinError::Full { .. }
                | JoinError::Start(_)),
            ) => {
                return Err(error.into());
            }
            Err(error) => tracing::debug!("{error}"),
        }
    }
    Ok(false)
}

/// Renews the registration periodically.
async fn keep(registry: Arc<Registry>, interval: Duration) {
    let mut is_failing = false;
    loop {
        sleep(interval).await;
        match registry.keep().await {
            Ok(()) if std::mem::take(&mut is_failing) => tracing::info!("peer discovery: registration restored"),
            Ok(()) => {}
            Err(error) if !std::mem::replace(&mut is_failing, true) => {
                tracing::warn!("peer discovery: cannot renew the registration: {error}");
            }
            Err(_) => {}
        }
    }
}

/// Removes or logs members that are down and not registered. A restarting node is absent briefly, so a member must be
/// absent in two consecutive checks.
async fn clean_up(registry: Arc<Registry>, cleanup: Cleanup, broker: Weak<Broker>) {
    let (mut named, mut missed) = (BTreeSet::new(), BTreeSet::new());
    loop {
        sleep(cleanup.interval).await;
        let Some(broker) = broker.upgrade() else { return };
        let mut admin = broker.admin();
        let nodes = admin.nodes();
        let away = nodes.iter().filter(|node| node["running"] == false).filter_map(|node| node["name"].as_str());
        let away: BTreeSet<String> = away.map(str::to_owned).collect();
        named.retain(|name| away.contains(name));
        if away.is_empty() {
            missed.clear();
            continue;
        }
        let registered = match registry.nodes().await {
            Ok(registered) => registered,
            Err(error) => {
                tracing::debug!("peer discovery: node cleanup skipped: {error}");
                continue;
            }
        };
        // If the backend has another name for this node, or none, the absence of a member's name proves nothing.
        if registered.iter().all(|peer| peer.name != broker.settings().node_name) {
            tracing::warn!("peer discovery: node cleanup skipped: the backend does not list this node by its name");
            continue;
        }
        let gone = away.into_iter().filter(|name| registered.iter().all(|peer| peer.name != *name)).collect();
        let before = std::mem::replace(&mut missed, gone);
        for name in before.intersection(&missed) {
            if cleanup.only_warns {
                if named.insert(name.clone()) {
                    tracing::warn!("node {name} is down and not registered; remove it with forget_cluster_node");
                }
                continue;
            }
            match admin.forget_node(name).await {
                Ok(()) => tracing::warn!("removed node {name} from the cluster: it was down and not registered"),
                Err(error) => tracing::warn!("cannot remove node {name}, which is down and not registered: {error}"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Peers by name. `self` is this node, and names that start with `member` have a cluster.
    fn nodes(names: &[&str]) -> Vec<Peer> {
        let peer = |name: &&str| Peer {
            name: (*name).to_owned(),
            address: format!("{name}:1"),
            is_self: *name == "self",
            is_member: name.starts_with("member"),
        };
        names.iter().map(peer).collect()
    }

    fn asked(next: Next) -> Vec<String> {
        match next {
            Next::Create => Vec::new(),
            Next::Join(peers, _) => peers.into_iter().map(|peer| peer.name).collect(),
        }
    }

    #[test]
    fn the_first_node_creates_the_cluster_unless_one_exists() {
        assert_eq!(decide(nodes(&["self", "b"]), 0, false), Next::Create);
        assert_eq!(asked(decide(nodes(&["self", "b", "member"]), 0, false)), ["member", "b"]);
        assert_eq!(asked(decide(nodes(&["a", "self"]), 0, false)), ["a"]);
    }

    #[test]
    fn the_first_node_waits_for_expected_nodes() {
        assert_eq!(asked(decide(nodes(&["self", "b"]), 3, true)), ["b"]);
        assert_eq!(decide(nodes(&["self", "b"]), 3, false), Next::Create);
        assert_eq!(decide(Vec::new(), 0, false), Next::Create);
        assert!(matches!(decide(nodes(&["self"]), 0, true), Next::Join(_, _)));
    }
}
