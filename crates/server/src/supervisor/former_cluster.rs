//! A node that lost its disk must not found a second cluster beside the one that still lists it.
//!
//! Such a node may know no peers, but they know it: they connect to its address four times a second. A node that starts with an empty data
//! directory and a shared secret therefore listens first, and rejoins if a cluster names it as a member. If none does, it founds a provisional
//! cluster and leaves a marker file. A cluster that names it later was unreachable at that time. The node then joins that cluster, and
//! [hands over](crate::handover) its data. Nodes that have joined the provisional cluster leave it before that.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use broker::{Broker, Caller, ClusterSettings, FormerCluster};

use super::{End, State, Stored, Supervisor, spawn_with_runtime};
use crate::config::Config;
use crate::phase::Phase;
use crate::{handover, node_settings};

/// Covers several connection attempts of a peer, and the one-second pause after a failed handshake.
const LISTEN_TIME: Duration = Duration::from_secs(2);

/// How often a joining node checks that its cluster still exists.
const DISSOLUTION_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The consecutive checks that must fail. They span five seconds, in which each peer is contacted again and reports its status.
const DISSOLUTION_POLLS: u32 = 20;

/// The reason why a broker stops or does not start: another cluster lists its node.
#[derive(Debug)]
pub(crate) struct Claim(pub(crate) FormerCluster);

impl std::fmt::Display for Claim {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the cluster of {} lists this node", self.0.node)
    }
}

impl std::error::Error for Claim {}

/// The reason why a broker does not start: the cluster that its node was joining no longer exists.
#[derive(Debug)]
pub(crate) struct ClusterDissolved;

impl std::fmt::Display for ClusterDissolved {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the cluster that this node was joining no longer exists")
    }
}

impl std::error::Error for ClusterDissolved {}

/// Returns when a node without data cannot be admitted any more, and can find another cluster by itself.
pub(crate) async fn cluster_dissolved(config: &Config, broker: &Broker) -> ClusterDissolved {
    // A node that is being repaired can have messages outside its log.
    let can_start_over =
        broker.settings().cluster.as_ref().is_some_and(knows_peers) && !broker::is_repairing(&config.data_dir);
    if !can_start_over {
        return std::future::pending().await;
    }
    let mut polls = 0;
    while polls < DISSOLUTION_POLLS {
        tokio::time::sleep(DISSOLUTION_POLL_INTERVAL).await;
        polls = if broker.node().driver().is_cluster_dissolved() { polls + 1 } else { 0 };
    }
    ClusterDissolved
}

fn knows_peers(own: &ClusterSettings) -> bool {
    own.peers.len() > 1 || own.uses_discovery
}

/// Records that an operator has reset or recovered the node, so that it is separate on purpose.
pub(crate) fn remove_marker(data_dir: &Path) {
    // It exists only on some nodes.
    let _ = broker::mark_founded_on_empty_disk(data_dir, false);
}

impl Supervisor {
    /// Runs before `start_app`. A node that is configured to find a cluster starts after a reset as it would in a new process.
    ///
    /// # Errors
    /// The data directory cannot be written.
    pub(crate) async fn prepare_empty_start(&self) -> anyhow::Result<()> {
        let (state, cluster) = (self.state.lock().await, &self.config.cluster);
        let expects_cluster = cluster.peers.len() > 1 || cluster.founder.is_some() || cluster.discovery.is_some();
        if !matches!(*state, State::Stopped(_)) {
            return Ok(());
        }
        broker::complete_emptying(&self.config.data_dir).context("the node cannot start")?;
        if expects_cluster && broker::is_unused(&self.config.data_dir) {
            self.close_cli_listener().await;
            self.look_for_former_cluster().await?;
        }
        Ok(())
    }

    /// Runs before the first broker of the process starts, and before a later one on an emptied data directory.
    ///
    /// # Errors
    /// The data directory cannot be written.
    pub(super) async fn look_for_former_cluster(&self) -> anyhow::Result<()> {
        let (data_dir, mut config) = (&self.config.data_dir, self.config.clone());
        let uses_own_secret = config.cluster.secret_file.is_none();
        if uses_own_secret && !config.cluster.is_own_secret_shared {
            return Ok(());
        }
        config.cluster.use_own_secret();
        // The start reports invalid settings.
        let Some(own) = node_settings::settings(&config).ok().and_then(|settings| settings.cluster) else {
            return Ok(());
        };
        if !broker::is_unused(data_dir) {
            return Ok(());
        }
        // Only an outdated node can have this one as a member after it has left.
        let is_separate = own.peers.len() <= 1 && broker::has_left_cluster(data_dir);
        // A node that knows its peers asks them.
        let former = if knows_peers(&own) { None } else { listen(&own).await };
        let Some(former) = former.filter(|former| !(is_separate && former.is_member)) else {
            if !is_separate && let Err(error) = broker::mark_founded_on_empty_disk(data_dir, true) {
                tracing::debug!(%error, "cannot mark the data directory as provisional");
            }
            return Ok(());
        };
        tracing::warn!(
            node = former.node,
            "the data directory is empty, and a cluster lists this node as a member: rejoining it"
        );
        self.rejoin(&former)
    }

    /// Makes the node of an empty data directory join `former` at its next start.
    fn rejoin(&self, former: &FormerCluster) -> anyhow::Result<()> {
        former.rejoin(&self.config.data_dir).context("cannot rejoin the cluster")?;
        if self.config.cluster.secret_file.is_none() {
            broker::mark_grown(&self.config.data_dir, true).context("cannot rejoin the cluster")?;
        }
        Ok(())
    }

    /// Makes a stopped node that has received no data start like a new one. Its pending handovers stay.
    ///
    /// # Errors
    /// The data directory cannot be written.
    pub(super) async fn start_over(&self) -> anyhow::Result<()> {
        let mut state = self.state.lock().await;
        if !matches!(*state, State::Stopped(_)) {
            return Ok(());
        }
        tracing::warn!("{ClusterDissolved}; looking for a cluster again");
        self.erase()?;
        *state = State::Stopped(Stored::EMPTY);
        self.look_for_former_cluster().await
    }

    /// Whether the node was founded without an operator's decision.
    pub(super) fn was_founded_on_empty_disk(&self) -> bool {
        broker::is_founded_on_empty_disk(&self.config.data_dir)
    }

    /// Returns when another cluster lists the running node as a member.
    pub(super) async fn claimed(&self, broker: &Broker) -> Claim {
        if !self.was_founded_on_empty_disk() || self.has_failed_to_leave.load(Ordering::Relaxed) {
            return std::future::pending().await;
        }
        Claim(broker.node().membership().former_cluster().await)
    }

    /// Prepares the data directory of a stopped provisional cluster for joining `former`.
    ///
    /// # Errors
    /// The data cannot be exported or moved. Nothing is lost.
    pub(super) async fn give_way_to(&self, former: &FormerCluster) -> anyhow::Result<()> {
        let mut state = self.state.lock().await;
        if former.is_recovered && matches!(*state, State::Stopped(_)) {
            tracing::info!(node = former.node, "this node has no data yet; joining the recovered cluster");
            if broker::is_repairing(&self.config.data_dir) {
                self.retire("rejoining")?;
            } else {
                self.erase()?;
            }
            return self.rejoin(former);
        }
        // Another node may have joined in the meantime, and would be left with the data and without a majority.
        let is_awaiting = broker::is_awaiting_nodes(&self.config.data_dir)?;
        if former.leaves_first && !is_awaiting && matches!(*state, State::Stopped(_)) {
            return self.leave_minority(&mut state, former).await;
        }
        if !matches!(&*state, State::Stopped(stored) if is_awaiting || stored.others.is_empty()) {
            return Ok(());
        }
        tracing::warn!(
            node = former.node,
            "this node started a provisional cluster on an empty disk, but another cluster lists it: rejoining it"
        );
        // Commands report that the node is starting.
        self.phase.send_replace(Phase::Beginning);
        let _end = End(self.phase.clone());
        let (dir, config) = (&self.config.data_dir, self.effective_config());
        // A broker that ends during its start leaves no summary, so the state does not list its peers.
        if is_awaiting && !former.leaves_peers {
            // It has never served a client.
            broker::erase(dir).with_context(|| format!("cannot empty {}", dir.display()))?;
        } else if is_awaiting {
            // Another member may have served clients.
            self.retire("rejoining")?;
        } else {
            let exported = spawn_with_runtime(move |runtime| runtime.block_on(handover::export(&config)));
            let is_alone = exported.await.context("the broker panicked")?.with_context(|| {
                format!(
                    "this node started a provisional cluster on an empty disk, and cannot export its data for the cluster of {other}, which \
                     lists it. Its data is unchanged. Remove the cause and start it again. To run it separately, remove it from \
                     the node lists, and run `forget_cluster_node {this}` on {other} if it is a member there",
                    other = former.node,
                    this = self.config.node_name,
                )
            })?;
            if !is_alone {
                tracing::warn!("another node has joined this one meanwhile, so it stays in its cluster");
                return Ok(());
            }
            broker::retire(dir).with_context(|| format!("cannot move the data in {}", dir.display()))?;
        }
        *state = State::Stopped(Stored::EMPTY);
        remove_marker(dir);
        self.rejoin(former)
    }

    /// Removes a stopped node from a provisional cluster that has other members, and prepares it for joining `former`.
    async fn leave_minority(&self, state: &mut State, former: &FormerCluster) -> anyhow::Result<()> {
        tracing::warn!(
            node = former.node,
            "this node is in a provisional cluster, but another cluster has a majority: leaving to join that one"
        );
        // Commands report that the node is starting.
        self.phase.send_replace(Phase::Beginning);
        let _end = End(self.phase.clone());
        if let Err(error) = self.leave(std::future::pending()).await {
            self.has_failed_to_leave.store(true, Ordering::Relaxed);
            tracing::error!("cannot leave the provisional cluster: {error:#}; restart this node to retry");
            return Ok(());
        }
        self.retire("rejoining")?;
        *state = State::Stopped(Stored::EMPTY);
        self.rejoin(former)
    }
}

/// Listens for [`LISTEN_TIME`]. Other callers are disconnected and try again.
async fn listen(own: &ClusterSettings) -> Option<FormerCluster> {
    let claim = async {
        loop {
            // The start reports an address or a secret that cannot be used.
            if let Caller::FormerCluster(former) = broker::asked_to_join(own, None).await.ok()? {
                return Some(former);
            }
        }
    };
    tokio::time::timeout(LISTEN_TIME, claim).await.ok().flatten()
}
