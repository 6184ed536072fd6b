//! Handles authenticated callers from outside this node's cluster: nodes that want to join, and a former cluster.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cluster::link::{Established, Local, Role};
use cluster::{GroupView, MemberId};
use storage::StorageError;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::Membership;
use super::joining::{Introduction, membership, read_introduction};
use super::stored_formation::store_joined;
use crate::former_cluster::FormerCluster;
use crate::settings::{ClusterSettings, is_name_of};
use crate::start_error::StartError;
use crate::transport::{
    Credentials, FAILURE_PAUSE, HANDSHAKE_TIMEOUT, LinkError, Listeners, Reader, remote_commands, temporary_identity,
};

/// How long an unconfirmed claim is reported. A running node repeats its claim several times within this period.
const CLAIM_TTL: Duration = Duration::from_secs(10);

/// A node that has connected and knows the secret.
#[derive(Debug)]
pub enum Caller {
    /// A node with this name that does not know this one as a member.
    Newcomer(String),
    /// A member of a cluster that lists this node.
    FormerCluster(FormerCluster),
}

impl FormerCluster {
    /// Reads the introduction of a node that has connected. `None`: it has no cluster, or that does not list `local`.
    pub(crate) async fn of_caller(reader: &mut Reader, established: Established, local: &Local) -> Option<Self> {
        let node = established.name.clone();
        let read = read_introduction(reader, established, MemberId::of(local.node));
        Self::of(node, timeout(HANDSHAKE_TIMEOUT, read).await.ok()?.ok()??, &local.name)
    }

    /// The cluster that `node` has introduced. `None`: it does not list the node `own`.
    pub(super) fn of(node: String, introduction: Introduction, own: &str) -> Option<Self> {
        let Introduction { cluster: id, contacts, has_met_peers, may_be_outdated, .. } = introduction;
        let is_member = membership(&contacts, own)?;
        Some(Self {
            node,
            is_member,
            is_recovered: false,
            leaves_peers: false,
            leaves_first: false,
            id,
            contacts,
            has_met_peers,
            may_be_outdated,
        })
    }

    /// Whether `own` has to join this cluster. Of two nodes that have always run alone and list each other, at most one gives way. A node
    /// whose cluster has had a majority of its node list is not provisional, even if it is the last member. Neither is one that was given
    /// its list later.
    fn takes_precedence_over(&self, own: &Membership) -> bool {
        let is_unused = own.is_unused.load(Ordering::Acquire);
        let is_listed = own.lists(&self.node);
        match (self.has_met_peers, own.peers.has_met_peers()) {
            (true, _) if is_unused => true,
            (true, false) => self.is_member || is_listed && own.formation.is_formed_without_peers(),
            (true, true) => self.dissolves_minority(own),
            (false, true) => false,
            (false, false) => {
                is_listed && own.formation.is_formed_without_peers() && self.node < own.peers.settings().name
            }
        }
    }

    /// Whether it is the turn of `own` to leave a provisional minority for this cluster.
    ///
    /// The members leave one at a time, as with `reset`, so the founder has all confirmed messages in the end. It then hands them over.
    fn dissolves_minority(&self, own: &Membership) -> bool {
        let Some(founder) = own.founder_of_minority() else { return false };
        // The minority serves clients, so it gives way only to a cluster that does so too.
        if self.may_be_outdated || membership(&self.contacts, &founder) != Some(true) {
            return false;
        }
        let (others, name) = (own.others(), &own.peers.settings().name);
        // A removed member stays in the Raft groups until it has given up its votes, and connected until it has learned of that.
        let has_no_removed_member = |view: GroupView| view.configuration.members().len() <= others.len() + 1;
        let is_settled = own.peers.connected().len() == others.len()
            && own.groups.ids().filter_map(|group| own.groups.view(group)).all(has_no_removed_member);
        is_settled && others.iter().all(|other| *name != founder && (*other == founder || other < name))
    }

    /// Makes the node of an empty data directory join this cluster when it starts.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn rejoin(&self, data_dir: &Path) -> Result<(), StorageError> {
        let (snapshots, _lock) = durable::open_snapshots(data_dir)?;
        store_joined(&snapshots, self.id, &self.contacts)
    }
}

impl Membership {
    /// Returns when this node's cluster is provisional, and a member of another cluster that lists it connects.
    pub async fn former_cluster(&self) -> FormerCluster {
        self.await_former_cluster(false).await
    }

    /// The same for a cluster of any size that has never served a client.
    pub async fn former_cluster_of_unused(&self) -> FormerCluster {
        self.await_former_cluster(true).await
    }

    /// Whether a caller from another cluster can claim this node.
    pub(crate) fn is_looking_for_former_cluster(&self) -> bool {
        let members = self.peers.members().len();
        self.former_cluster.receiver_count() > 0
            && members > 0
            && (members == 1 || self.is_unused.load(Ordering::Acquire) || self.founder_of_minority().is_some())
    }

    /// The node that has created this cluster alone, if the cluster has never had a majority of the node list.
    fn founder_of_minority(&self) -> Option<String> {
        // The levels of removed members stay known.
        let nodes = self.peers.members().len().max(self.peers.known_levels().len() + 1);
        (2 * nodes <= self.peers.settings().peers.len()).then(|| self.formation.sole_founder())?
    }

    /// Whether this node is about to leave its cluster for another one. No node may join it or give way to it any more.
    pub(crate) fn is_giving_way(&self) -> bool {
        self.is_giving_way.load(Ordering::Acquire)
    }

    /// Reports a caller's cluster to the subscriber if this node has to join it. Returns whether it did.
    pub(crate) fn offer_former_cluster(&self, former: FormerCluster) -> bool {
        let gives_way = former.takes_precedence_over(self) && self.check_claim(&former);
        let leaves_first = gives_way && !self.others().is_empty() && former.dissolves_minority(self);
        let former = FormerCluster { leaves_first, ..former };
        gives_way.then(|| self.former_cluster.send_replace(Some(former))).is_some()
    }

    /// Whether a provisional node may act on a cluster's claim. Otherwise this records it as an [unconfirmed claim](Self::unconfirmed_claim).
    ///
    /// A node that is configured to run alone may have been removed from that cluster on purpose. Only a member with current metadata
    /// can rule that out. The wait does not delay the cluster, because this node would join it without a vote.
    pub(super) fn check_claim(&self, former: &FormerCluster) -> bool {
        let settings = self.peers.settings();
        let expects_cluster = self.is_unused.load(Ordering::Acquire)
            || settings.uses_discovery
            || settings.founder.is_some()
            || self.lists(&former.node);
        if expects_cluster || !former.may_be_outdated {
            return true;
        }
        if self.unconfirmed_claim().is_none() {
            tracing::warn!(
                node = former.node,
                "another cluster may have this node as a member; waiting for its majority to confirm that"
            );
        }
        *self.unconfirmed_claim.lock() = Some((former.node.clone(), Instant::now()));
        false
    }

    /// A running node of another cluster that lists this one as a member, but may have outdated metadata.
    pub fn unconfirmed_claim(&self) -> Option<String> {
        let (node, received) = self.unconfirmed_claim.lock().clone()?;
        (received.elapsed() < CLAIM_TTL).then_some(node)
    }

    /// Whether the configured node list has this node.
    fn lists(&self, node: &str) -> bool {
        self.peers.settings().peers.iter().any(|(name, _)| is_name_of(name, node))
    }

    async fn await_former_cluster(&self, is_unused: bool) -> FormerCluster {
        self.is_unused.store(is_unused, Ordering::Release);
        let mut found = self.former_cluster.subscribe();
        let found = found.wait_for(Option::is_some).await.ok().and_then(|found| found.clone());
        self.is_giving_way.store(true, Ordering::Release);
        let leaves_peers = self.peers.has_met_peers() || !self.others().is_empty();
        FormerCluster { leaves_peers, ..found.expect("the sender lives as long as the cluster") }
    }
}

/// Waits for a node that knows the secret, and closes its connection. The caller retries until this node is in cluster mode.
/// A `provisional` node ignores the claims that fail its check for current metadata.
///
/// # Errors
/// The secret or the certificates cannot be used, or the address not be listened on.
pub async fn asked_to_join(
    settings: &ClusterSettings,
    provisional: Option<Arc<Membership>>,
) -> Result<Caller, StartError> {
    let credentials = Credentials::load(settings)?;
    let Some(address) = settings.listen else { return std::future::pending().await };
    let listeners = Listeners::bind(address, settings.alternate_port).await?;
    let local = temporary_identity(settings)?;
    Ok(listeners
        .accept_until(|socket, peer| identify(socket, peer, credentials.clone(), local.clone(), provisional.clone()))
        .await)
}

/// Returns `None` if the caller is not a node, has another secret, or has an unconfirmed claim.
async fn identify(
    socket: TcpStream,
    peer: SocketAddr,
    credentials: Credentials,
    local: Local,
    provisional: Option<Arc<Membership>>,
) -> Option<Caller> {
    match timeout(HANDSHAKE_TIMEOUT, credentials.open(socket, Role::Listener, local.clone())).await {
        Ok(Ok((reader, writer, established))) if established.is_cli => {
            remote_commands::accept(peer, reader, writer, established);
            None
        }
        Ok(Ok((.., established))) if established.cluster == [0; 16] => Some(Caller::Newcomer(established.name)),
        Ok(Ok((mut reader, _writer, established))) => {
            let name = established.name.clone();
            let former = FormerCluster::of_caller(&mut reader, established, &local).await;
            // A starting member also contacts the nodes that were removed after its last snapshot.
            let is_ignored = |(former, own): (&FormerCluster, Arc<Membership>)| {
                if former.is_member { !own.check_claim(former) } else { former.has_met_peers && former.may_be_outdated }
            };
            if former.as_ref().zip(provisional).is_some_and(is_ignored) {
                // The caller reconnects as soon as this connection closes.
                tokio::time::sleep(FAILURE_PAUSE).await;
                return None;
            }
            Some(former.map_or(Caller::Newcomer(name), Caller::FormerCluster))
        }
        Ok(Err(LinkError::Probe)) => None,
        Ok(Err(error)) => {
            if error.is_authentication_failure() {
                tracing::warn!(%peer, %error, "inter-node handshake failed");
            } else {
                tracing::debug!(%peer, %error, "inter-node handshake failed");
            }
            tokio::time::sleep(FAILURE_PAUSE).await;
            None
        }
        Err(_) => None,
    }
}
