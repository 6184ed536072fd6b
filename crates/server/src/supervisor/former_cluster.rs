//! A node that lost its disk must not found a second cluster beside the one that still lists it.
//!
//! Such a node may know no peers, but they know it: they connect to its address four times a second. A node that starts with an empty data
//! directory and a shared secret therefore listens first, and rejoins if a cluster names it as a member. If none does, it founds its own and
//! leaves a marker file. A cluster that names it later was unreachable at that time. The node then stops and keeps its data.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use broker::{Broker, Caller, ClusterSettings, FormerCluster};

use super::Supervisor;
use crate::node_settings;

/// Covers several connection attempts of a peer, and the one-second pause after a failed handshake.
const LISTEN_TIME: Duration = Duration::from_secs(2);
/// The marker in the data directory. It is empty, or names the node whose cluster lists this one.
const MARKER: &str = "founded-on-empty-disk";

/// Records that an operator has reset or recovered the node, so that it is separate on purpose.
pub(crate) fn remove_marker(data_dir: &Path) {
    // It exists only on some nodes.
    let _ = std::fs::remove_file(data_dir.join(MARKER));
}

impl Supervisor {
    fn marker(&self) -> PathBuf {
        self.config.data_dir.join(MARKER)
    }

    /// Runs once, before the first broker of the process starts.
    ///
    /// # Errors
    /// The node has founded a second cluster, and the first one still lists it; or the data directory cannot be written.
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
            if std::fs::metadata(self.marker()).is_ok_and(|marker| marker.len() > 0) {
                if let Some(former) = listen(&own).await {
                    anyhow::bail!(self.split_brain(&former));
                }
                self.write_marker("");
            }
            return Ok(());
        }
        // A node that knows its peers asks them.
        let knows_peers = own.peers.len() > 1 || config.cluster.discovery.is_some();
        let former = if knows_peers { None } else { listen(&own).await };
        let Some(former) = former else {
            self.write_marker("");
            return Ok(());
        };
        tracing::warn!(
            node = former.node,
            "the data directory is empty, and a cluster lists this node as a member: rejoining it"
        );
        former.rejoin(data_dir).context("cannot rejoin the cluster")?;
        if uses_own_secret {
            broker::mark_grown(data_dir, true).context("cannot rejoin the cluster")?;
        }
        Ok(())
    }

    fn write_marker(&self, contents: &str) {
        if let Err(error) = std::fs::write(self.marker(), contents) {
            tracing::debug!(%error, "cannot write {}", self.marker().display());
        }
    }

    /// Whether the node was founded without an operator's decision.
    pub(super) fn was_founded_on_empty_disk(&self) -> bool {
        self.marker().exists()
    }

    /// Returns the reason to stop when another cluster lists the running node as a member.
    pub(super) async fn claimed(&self, broker: &Broker) -> String {
        if !self.was_founded_on_empty_disk() {
            return std::future::pending().await;
        }
        self.split_brain(&broker.node().cluster().former_cluster().await)
    }

    /// Records the conflict, so that the next start checks before it accepts clients, and explains it.
    pub(super) fn split_brain(&self, former: &FormerCluster) -> String {
        self.write_marker(&former.node);
        format!(
            "this node founded its own cluster on an empty data directory, but the cluster of {other} lists it as a member. Its data is \
             unchanged. To rejoin that cluster, start this node with an empty data directory. To run it separately, for example to move its \
             messages, run `forget_cluster_node {this}` on {other} and start this node again",
            other = former.node,
            this = self.config.node_name,
        )
    }
}

/// Listens for [`LISTEN_TIME`]. Other callers are disconnected and try again.
async fn listen(own: &ClusterSettings) -> Option<FormerCluster> {
    let claim = async {
        loop {
            // The start reports an address or a secret that cannot be used.
            if let Caller::FormerCluster(former) = broker::asked_to_join(own).await.ok()? {
                return Some(former);
            }
        }
    };
    tokio::time::timeout(LISTEN_TIME, claim).await.ok().flatten()
}
