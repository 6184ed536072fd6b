//! Decides which cluster a new node joins if a node was recovered from the cluster that it is joining.
//!
//! That cluster is usually lost. It still runs after a failover drill or a recovery behind a network partition, and the node then stays in it.

use std::time::Duration;

use durable::METADATA;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::joining::has_lease_holder;
use super::{Dismissal, Membership};
use crate::former_cluster::FormerCluster;

/// A cluster that has had no metadata leader for this time counts as lost. An election takes less.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The recovered cluster that has contacted a new node.
pub(super) struct RecoveredCluster {
    /// This node had no metadata at its start.
    started_empty: bool,
    found: watch::Sender<Option<FormerCluster>>,
}

impl RecoveredCluster {
    pub(super) fn new(started_empty: bool) -> Self {
        Self { started_empty, found: watch::Sender::default() }
    }

    /// Whether this node has started without data, and has not completed that start.
    pub(super) fn is_new_node(&self, own: &Membership) -> bool {
        let is_starting = own.groups.inspect(|node| node.is_starting()) != Some(false);
        own.is_awaiting_admission() || self.started_empty && is_starting && own.formation.founders().is_empty()
    }

    pub(super) fn report(&self, cluster: FormerCluster) {
        self.found.send_replace(Some(cluster));
    }

    /// Returns the recovered cluster if this node's own cluster is lost. A node that has received data is dismissed instead.
    pub(super) async fn wait(&self, own: &Membership) -> FormerCluster {
        let mut found = self.found.subscribe();
        let found = found.wait_for(Option::is_some).await.ok().and_then(|found| found.clone());
        let recovered = found.expect("the sender lives as long as the membership");
        let mut deadline = Instant::now() + LEADERLESS_TIMEOUT;
        while !own.outlived_recovery.is_of(recovered.id) || own.is_awaiting_admission() {
            let (addresses, probed_at) = (own.neighbours().into_values().map(String::from).collect(), Instant::now());
            if has_lease_holder(own.peers.settings(), own.formation.cluster_id(), addresses).await {
                deadline = Instant::now() + LEADERLESS_TIMEOUT;
                if own.groups.has_entries(METADATA) {
                    own.outlived_recovery.record(recovered.id);
                }
            } else if probed_at >= deadline {
                if own.is_awaiting_admission() {
                    return recovered;
                }
                own.dismiss_self(Dismissal::Recovered(recovered.node));
                break;
            }
            sleep(PROBE_INTERVAL).await;
        }
        std::future::pending().await
    }
}
