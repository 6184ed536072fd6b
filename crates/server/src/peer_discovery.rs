//! A new node finds its cluster by a registry (`cluster_formation.peer_discovery_backend`), and stands there as long as it runs.
//!
//! The node that comes first begins the cluster, and others join it. [`decide`] has the rules. A node begins only while it has the registry's lock, and says at once that it
//! does: two that start at the same moment do not both begin one. A node with data knows its cluster, so it only registers.
//!
//! ```text
//!  no data ── lock, register, list ──► a member is there ──► join it ─────────► run
//!     ▲                │                                      │ nobody answers    ▲
//!     │                ├── this node is first ── "member" ────│───────────────────┤
//!     │                └── another one is first               │                   │
//!     └──────────────── after a moment ◄──────────────────────┘        with data ─┘
//! ```

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context as _, bail};
use broker::{Broker, JoinError, Settings};
use discovery::{Own, Peer, Registry};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::config::{Cleanup, Config, PeerDiscovery};

/// How often the log says what the node waits for.
const REMIND: Duration = Duration::from_secs(30);
/// How long a registry may take to hear that the node is gone, while the node stops.
const FAREWELL: Duration = Duration::from_secs(3);

/// How long a registry may take to list a node that has registered, and how often it is looked.
const LISTED_WITHIN: Duration = Duration::from_secs(10);
const LOOK_INTERVAL: Duration = Duration::from_millis(50);

/// This node's place in a registry.
#[derive(Debug)]
pub(crate) struct Place {
    registry: Arc<Registry>,
    /// What keeps it there.
    tasks: Vec<JoinHandle<()>>,
}

/// What a node without a cluster does next.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    /// No node was there before: it is the cluster.
    Begin,
    /// One of these may be in a cluster. If none is, for this reason it is tried again.
    Ask(Vec<Peer>, String),
}

/// Finds the cluster of a node that has none, and registers the node. `None`: nothing of that is configured.
///
/// # Errors
/// The registry cannot be asked, or those that are found do not let this node in.
pub(crate) async fn enter(config: &Config, settings: &Settings) -> anyhow::Result<Option<Place>> {
    let Some(wanted) = &config.cluster.discovery else { return Ok(None) };
    let own = settings.cluster.as_ref().context(
        "nodes that find each other need a secret that all of them share: give them the same RABBITMQ_ERLANG_COOKIE, or cluster.secret_file, with \
         16 bytes at least",
    )?;
    let own = Own { name: own.name.clone(), address: own.address.clone() };
    let registry = Arc::new(Registry::new(&wanted.registry, own).context("cluster_formation")?);
    if broker::is_unused(&config.data_dir) {
        find(&registry, wanted, settings).await?;
    }
    if let Err(error) = registry.register(true).await {
        // Its cluster is on its disk.
        tracing::warn!("this node is not registered yet, and will try again: {error}");
    }
    let mut place = Place { registry, tasks: Vec::new() };
    if let Some(interval) = place.registry.keep_interval() {
        place.tasks.push(tokio::spawn(keep(Arc::clone(&place.registry), interval)));
    }
    Ok(Some(place))
}

impl Place {
    /// Looks for nodes of the cluster that are gone and stand in the registry no longer.
    pub(crate) fn clean_up(&mut self, wanted: &PeerDiscovery, broker: &Arc<Broker>) {
        let Some(cleanup) = wanted.cleanup else { return };
        if self.registry.takes_registrations() {
            self.tasks.push(tokio::spawn(clean_up(Arc::clone(&self.registry), cleanup, Arc::downgrade(broker))));
        } else {
            tracing::warn!("cluster_formation.node_cleanup has no effect: DNS does not tell the names of nodes");
        }
    }

    /// Takes the node out of the registry.
    pub(crate) async fn leave(self) {
        self.tasks.iter().for_each(JoinHandle::abort);
        match timeout(FAREWELL, self.registry.unregister()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!("this node stays registered until it is missed: {error}"),
            Err(_) => tracing::warn!("this node stays registered until it is missed: the registry does not answer"),
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

/// Returns when this node has joined a cluster, or is the one that begins it.
async fn find(registry: &Registry, wanted: &PeerDiscovery, settings: &Settings) -> anyhow::Result<()> {
    let (mut failures, mut round) = (0_u32, 0_u32);
    let mut reminded: Option<(String, Instant)> = None;
    loop {
        let reason = match look(registry, wanted, round).await {
            Ok(Next::Begin) => {
                tracing::info!("no other node has a cluster: this one begins it, and others join");
                return Ok(());
            }
            Ok(Next::Ask(peers, reason)) => {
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
                        "the other nodes cannot be found: {error}. Correct cluster_formation, or name the nodes in \
                         cluster_formation.classic_config.nodes"
                    );
                }
                error.to_string()
            }
        };
        if reminded.as_ref().is_none_or(|(said, at)| *said != reason || at.elapsed() >= REMIND) {
            tracing::info!("this node looks for its cluster: {reason}");
            reminded = Some((reason, Instant::now()));
        }
        round = round.saturating_add(1);
        sleep(wanted.retry_interval).await;
    }
}

/// Registers, and decides while nobody else does.
async fn look(registry: &Registry, wanted: &PeerDiscovery, round: u32) -> Result<Next, discovery::Error> {
    let lock = registry.lock().await?;
    let decided = async {
        let nodes = register(registry, false).await?;
        // Who says who it is may be believed at once; DNS may not have heard of all nodes yet.
        let is_patient = round < wanted.retries && (!registry.takes_registrations() || nodes.len() < wanted.nodes);
        let next = decide(nodes, wanted.nodes, is_patient);
        if next == Next::Begin {
            // The next one that has the lock has to see it.
            register(registry, true).await?;
        }
        Ok(next)
    };
    let decided = decided.await;
    registry.unlock(lock).await;
    decided
}

/// Registers, and lists all nodes as soon as this one is among them: a registry may need a moment.
async fn register(registry: &Registry, is_member: bool) -> Result<Vec<Peer>, discovery::Error> {
    registry.register(is_member).await?;
    let begin = Instant::now();
    loop {
        let nodes = registry.nodes().await?;
        let is_listed = nodes.iter().any(|node| node.is_self && node.is_member == is_member);
        if is_listed || !registry.takes_registrations() {
            return Ok(nodes);
        }
        if begin.elapsed() > LISTED_WITHIN {
            let problem = "this node has registered, and the registry does not list it: is another one registered under the same name or id?";
            return Err(discovery::Error::Settings(problem.to_owned()));
        }
        sleep(LOOK_INTERVAL).await;
    }
}

/// What a node does that finds these others. `is_patient`: more of them may appear.
fn decide(nodes: Vec<Peer>, wanted: usize, is_patient: bool) -> Next {
    let is_first = nodes.first().is_none_or(|first| first.is_self);
    let count = nodes.len();
    let (mut members, others): (Vec<_>, Vec<_>) =
        nodes.into_iter().filter(|node| !node.is_self).partition(|node| node.is_member);
    let reason = match (members.first(), others.first()) {
        (Some(member), _) => format!("{} is in one, and cannot be reached yet", member.name),
        (None, _) if is_patient && count < wanted => format!("{count} of {wanted} nodes are there"),
        (None, _) if is_first && !is_patient => return Next::Begin,
        (None, Some(first)) if !is_first => format!("{} came first, and has not begun one yet", first.name),
        (None, _) => "other nodes may still appear".to_owned(),
    };
    members.extend(others);
    Next::Ask(members, reason)
}

/// Joins the cluster of the first that is in one.
///
/// # Errors
/// One that is there refuses this node, and always will.
async fn join_any(peers: &[Peer], settings: &Settings) -> anyhow::Result<bool> {
    for peer in peers {
        match broker::join_cluster(settings, &peer.address).await {
            Ok(()) => {
                tracing::info!(node = peer.name, "this node joins the cluster that another one is in");
                return Ok(true);
            }
            Err(error @ (JoinError::Secret { .. } | JoinError::Start(_))) => return Err(error.into()),
            Err(error) => tracing::debug!("{error}"),
        }
    }
    Ok(false)
}

/// Says again and again that the node runs.
async fn keep(registry: Arc<Registry>, interval: Duration) {
    let mut is_told = false;
    loop {
        sleep(interval).await;
        match registry.keep().await {
            Ok(()) if std::mem::take(&mut is_told) => tracing::info!("this node is registered again"),
            Ok(()) => {}
            Err(error) if !std::mem::replace(&mut is_told, true) => {
                tracing::warn!("the registry of nodes hears nothing of this one: {error}");
            }
            Err(_) => {}
        }
    }
}

/// Forgets nodes that are gone, or names them. One that is just being started again is not there for a moment, so two looks in a row have to miss it.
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
                tracing::debug!("nodes that are gone are not looked for: {error}");
                continue;
            }
        };
        let gone = away.into_iter().filter(|name| registered.iter().all(|peer| peer.name != *name)).collect();
        let before = std::mem::replace(&mut missed, gone);
        for name in before.intersection(&missed) {
            if cleanup.only_warns {
                if named.insert(name.clone()) {
                    tracing::warn!(
                        "node {name} is gone, and not registered: forget_cluster_node takes it out of the cluster"
                    );
                }
                continue;
            }
            match admin.forget_node(name).await {
                Ok(()) => tracing::warn!("node {name} was gone, and not registered: it is no longer in the cluster"),
                Err(error) => tracing::warn!("node {name} is gone, and cannot be taken out of the cluster: {error}"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `self`, `member` and anybody else.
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
            Next::Begin => Vec::new(),
            Next::Ask(peers, _) => peers.into_iter().map(|peer| peer.name).collect(),
        }
    }

    #[test]
    fn the_first_node_begins_unless_there_is_a_cluster() {
        assert_eq!(decide(nodes(&["self", "b"]), 0, false), Next::Begin);
        assert_eq!(asked(decide(nodes(&["self", "b", "member"]), 0, false)), ["member", "b"]);
        assert_eq!(asked(decide(nodes(&["a", "self"]), 0, false)), ["a"]);
    }

    #[test]
    fn nodes_that_are_expected_are_awaited_for_a_while() {
        assert_eq!(asked(decide(nodes(&["self", "b"]), 3, true)), ["b"]);
        assert_eq!(decide(nodes(&["self", "b"]), 3, false), Next::Begin);
        assert_eq!(decide(Vec::new(), 0, false), Next::Begin);
        assert!(matches!(decide(nodes(&["self"]), 0, true), Next::Ask(_, _)));
    }
}
