//! Joins a stopped node to a cluster. The node requests the cluster's ID and addresses from one member, and stores them in a
//! new data directory. At its next start, it connects to all members and is admitted.
//!
//! The old data is deleted after the response. A crash at that point leaves an empty directory that has joined no cluster.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use cluster::formation::{Agreement, Announcement, Founder, Id, Standing};
use cluster::link::{Established, HandshakeError, Inbox, Local, Role};
use cluster::wire::PeerMessage;
use cluster::{MAX_MEMBERS, MemberId};
use durable::{erase, open_snapshots, stored_node_id};
use inboxes::FeatureLevel;
use storage::StorageError;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use super::quorum_check::{is_name_connected, is_unlisted, metadata_log};
use super::stored_formation::{Contacts, store_joined};
use crate::former_cluster::FormerCluster;
use crate::settings::{ClusterSettings, is_name_of};
use crate::start_error::StartError;
use crate::transport::{Credentials, HANDSHAKE_TIMEOUT, LinkError, Reader, temporary_identity};
use crate::wire::{MAX_NODES, NodeMessage};

/// A configured peer that does not respond within this time counts as stopped.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a single node may take to restart in cluster mode after the first request.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
/// How long [`check_join`] waits for a closed port. A single node closes its port while it restarts for another node's request, and
/// gives its clients five seconds to disconnect.
const CLOSED_PORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two requests during that restart.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Why a node has not joined.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// No node responds at the address.
    #[error("{address}: {reason}")]
    Unreachable {
        /// The address of the other node.
        address: String,
        /// What happened.
        reason: String,
    },
    /// The secrets differ.
    #[error("{address} has a different cluster secret; cluster.secret_file must have the same content on all nodes")]
    Secret {
        /// The address of the other node.
        address: String,
    },
    /// The other node has no cluster yet.
    #[error("{address} has not formed its cluster yet; it is waiting for its configured peers")]
    NoCluster {
        /// The address of the other node.
        address: String,
    },
    /// This node is a standby, which an older metadata leader would admit as a voter.
    #[error(
        "a node of the cluster at {address} runs a release without standbys. Upgrade all nodes, and delete removed nodes from their node lists"
    )]
    NoStandbys {
        /// The address of the other node.
        address: String,
    },
    /// This node would replace that member as soon as it stops.
    #[error(
        "the member at {address} is running under this node's name. Give this node another name, or stop that member to replace it"
    )]
    NameInUse {
        /// The address of that member.
        address: String,
    },
    /// The cluster would never admit this node.
    #[error(
        "the cluster at {address} already has the maximum of {MAX_MEMBERS} nodes, including standbys. Remove a node first, also from \
         the node lists of the others"
    )]
    Full {
        /// The address of the other node.
        address: String,
    },
    /// That node waits for this one to admit it, so this node has the only copy of their cluster.
    #[error("the node at {address} has joined this node. Start this node with start_app instead")]
    OwnCluster {
        /// The address of the other node.
        address: String,
    },
    /// This node's configuration or data directory cannot be used.
    #[error(transparent)]
    Start(#[from] StartError),
}

impl From<StorageError> for JoinError {
    fn from(error: StorageError) -> Self {
        Self::Start(error.into())
    }
}

/// Joins the cluster of the node at `address`, and deletes this node's data. The broker must be stopped.
///
/// # Errors
/// The node has not joined. Its data is unchanged unless the disk has failed.
pub async fn join_cluster(own: &ClusterSettings, data_dir: &Path, address: &str) -> Result<(), JoinError> {
    let (cluster, contacts) = find_cluster(own, address, Duration::ZERO).await?;
    let founded_by = |node| Agreement::of(vec![Founder { name: own.name.clone(), node }]).cluster;
    if stored_node_id(data_dir).map(founded_by) == Some(cluster) {
        return Err(JoinError::OwnCluster { address: address.to_owned() });
    }
    erase(data_dir).map_err(StorageError::io("empty", data_dir))?;
    let (snapshots, _lock) = open_snapshots(data_dir)?;
    Ok(store_joined(&snapshots, cluster, &contacts)?)
}

/// Checks that the node at `address` can be joined, without changing this node. Unlike [`join_cluster`], it waits for a closed port.
///
/// # Errors
/// As [`join_cluster`].
pub async fn check_join(own: &ClusterSettings, address: &str) -> Result<(), JoinError> {
    find_cluster(own, address, CLOSED_PORT_TIMEOUT).await.map(drop)
}

/// Whether the node at `address` no longer lists this node as a member, and a node with current metadata confirms that.
pub async fn is_removed_according_to(own: &ClusterSettings, address: &str) -> bool {
    let Some(first) = introduction_without(own, address).await else { return false };
    if !first.may_be_outdated {
        return true;
    }
    // In an idle cluster, only the metadata leader holds a lease. The first contact is the node that has answered.
    for (_, address) in first.contacts.iter().skip(1).filter(|(_, address)| !address.is_empty()) {
        let other = introduction_without(own, address).await;
        if other.is_some_and(|other| other.cluster == first.cluster && !other.may_be_outdated) {
            return true;
        }
    }
    false
}

/// The introduction of the node at `address`, if that node has data and does not list this one as a member.
async fn introduction_without(own: &ClusterSettings, address: &str) -> Option<Introduction> {
    let (credentials, local) = (Credentials::load(own).ok()?, temporary_identity(own).ok()?);
    let response = timeout(PEER_TIMEOUT, request_introduction(local, &credentials, address, &mut false)).await;
    response.ok()?.ok()?.filter(|other| other.has_data && membership(&other.contacts, &own.name) != Some(true))
}

async fn find_cluster(
    own: &ClusterSettings,
    address: &str,
    closed_port_timeout: Duration,
) -> Result<(Id, Contacts), JoinError> {
    let credentials = Credentials::load(own)?;
    let local = temporary_identity(own)?;
    let started = Instant::now();
    let mut was_closed = false;
    let response = loop {
        let request =
            timeout(HANDSHAKE_TIMEOUT, request_introduction(local.clone(), &credentials, address, &mut was_closed))
                .await;
        let response = request.unwrap_or_else(|_| Err(std::io::Error::from(std::io::ErrorKind::TimedOut).into()));
        let retry_timeout = match &response {
            Ok(Some(_)) => Duration::ZERO,
            _ if was_closed => RESTART_TIMEOUT,
            Err(LinkError::Io(error) | LinkError::Tls(error)) if error.kind() != std::io::ErrorKind::InvalidData => {
                closed_port_timeout
            }
            _ => Duration::ZERO,
        };
        if started.elapsed() >= retry_timeout {
            break response;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    let address = address.to_owned();
    let Introduction { cluster, mut contacts, .. } = match response {
        Ok(Some(introduction))
            if own.is_standby && introduction.has_member_below(FeatureLevel::PARTIAL_REPLICATION) =>
        {
            return Err(JoinError::NoStandbys { address });
        }
        Ok(Some(introduction)) => introduction,
        Ok(None) => return Err(JoinError::NoCluster { address }),
        Err(LinkError::Refused(HandshakeError::Refused | HandshakeError::Secret)) => {
            return Err(JoinError::Secret { address });
        }
        Err(error) => return Err(JoinError::Unreachable { address, reason: error.to_string() }),
    };
    if !has_room_for(&contacts, &own.name) {
        return Err(JoinError::Full { address });
    }
    if let Some((_, first)) = contacts.first_mut() {
        // The announced address may not resolve here, but the operator's address does.
        *first = address.as_str().into();
    }
    for (_, announced) in contacts.iter().filter(|(name, announced)| **name == *own.name && !announced.is_empty()) {
        let probe = probe(credentials.clone(), temporary_identity(own)?, announced.to_string(), cluster);
        let probed = timeout(PEER_TIMEOUT, probe).await;
        // On this host, the announced address can be unreachable or lead to this node, as it does on a cloned machine.
        if matches!(probed, Ok(Ok(Some((node, _)))) if node.has_data && node.name == own.name)
            || is_name_connected(credentials.clone(), temporary_identity(own)?, address.clone()).await
        {
            return Err(JoinError::NameInUse { address: announced.to_string() });
        }
    }
    Ok((cluster, contacts))
}

/// Whether the nodes of an introduction leave room for this node. A node that replaces a member of the same name needs none.
fn has_room_for(contacts: &Contacts, own: &str) -> bool {
    contacts.iter().filter(|(name, _)| !is_name_of(name, own)).count() < MAX_MEMBERS
}

/// `None` if an introduction does not list this node. Otherwise, whether it lists it as a member and not only as a configured peer.
pub(crate) fn membership(contacts: &Contacts, own: &str) -> Option<bool> {
    contacts.iter().filter(|(name, _)| is_name_of(name, own)).map(|(_, address)| !address.is_empty()).max()
}

/// The first configured peer that reports a cluster that is not among `own_ids`, and that cluster if it lists this node.
/// A hand-over resolves two conflicts, which therefore do not count: this node `is_provisional` and the other cluster lists it as a
/// member, or this node was recovered and the other one has always been alone.
///
/// # Errors
/// The secret or the certificates cannot be used.
pub fn member_among_peers(
    own: &ClusterSettings,
    own_ids: &[Id],
    is_provisional: bool,
) -> Result<Option<(String, Option<FormerCluster>)>, StartError> {
    if own.peers.is_empty() {
        return Ok(None);
    }
    let credentials = Credentials::load(own)?;
    let local = temporary_identity(own)?;
    let search = async {
        for (name, address) in own.peers.iter().filter(|(name, _)| *name != own.name) {
            let mut was_closed = false;
            let request = request_introduction(local.clone(), &credentials, address, &mut was_closed);
            if let Ok(Ok(Some(other))) = timeout(PEER_TIMEOUT, request).await
                && !own_ids.contains(&other.cluster)
                && !(is_provisional && membership(&other.contacts, &own.name) == Some(true))
                && (own_ids.len() == 1 || other.has_met_peers)
            {
                return Some((name.clone(), FormerCluster::of(name.clone(), other, &own.name)));
            }
        }
        None
    };
    // The caller is on a runtime thread, where `block_on` is not allowed.
    std::thread::scope(|scope| {
        let request = scope.spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            Ok(runtime.block_on(search))
        });
        request.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// A node that has answered a probe.
#[derive(Clone, Debug)]
pub struct RunningNode {
    /// Its member ID.
    pub id: MemberId,
    /// Its name.
    pub name: String,
    /// It has received the cluster's metadata. Older releases do not report that.
    pub has_data: bool,
    /// The given members that it does not list. Older releases do not report them.
    pub unlisted: Vec<MemberId>,
    /// The term and the index of its last metadata entry, if its member list may be outdated. `None` if it holds a metadata lease.
    /// Older releases do not report it.
    pub metadata_end: Option<(u64, u64)>,
}

/// The nodes of a cluster that run at these addresses, or at the addresses that those nodes report. Each is asked about `members`.
///
/// # Errors
/// The secret or the certificates cannot be used, or a running node does not accept them.
pub async fn running_nodes(
    own: &ClusterSettings,
    cluster: Id,
    addresses: Vec<String>,
    members: &[MemberId],
) -> Result<Vec<RunningNode>, StartError> {
    let credentials = Credentials::load(own)?;
    let (mut probed, mut running) = (BTreeSet::new(), Vec::<RunningNode>::new());
    let mut probes = tokio::task::JoinSet::new();
    let (mut unprobed, max_addresses) = (addresses.clone(), addresses.len() + MAX_NODES);
    loop {
        for address in unprobed.drain(..) {
            if !address.is_empty() && probed.len() < max_addresses && probed.insert(address.clone()) {
                let probe = probe(credentials.clone(), temporary_identity(own)?, address.clone(), cluster);
                probes.spawn(async move { (address, timeout(HANDSHAKE_TIMEOUT, probe).await) });
            }
        }
        let Some(joined) = probes.join_next().await else { return Ok(running) };
        let (address, result) = joined.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        match result {
            // A node can have several addresses.
            Ok(Ok(Some((mut node, introduction)))) if running.iter().all(|known| known.id != node.id) => {
                unprobed.extend(introduction.contacts.into_iter().map(|(_, address)| address.into()));
                let log = if introduction.may_be_outdated && !members.is_empty() {
                    metadata_log(credentials.clone(), temporary_identity(own)?, address.clone()).await
                } else {
                    None
                };
                node.metadata_end = log.as_ref().map(|log| log.end);
                // A restarted node lists only the members of its last snapshot until a leader commits its log.
                let configured = log.map(|log| log.members).unwrap_or_default();
                for &member in members {
                    if configured.contains(&member) {
                        continue;
                    }
                    if is_unlisted(credentials.clone(), temporary_identity(own)?, address.clone(), member).await {
                        node.unlisted.push(member);
                    }
                }
                running.push(node);
            }
            // A proxy can accept and close a connection for a node that is down. Any other reply comes from a running process, such as
            // a node with other TLS settings.
            Ok(Err(LinkError::Io(error))) if error.kind() != std::io::ErrorKind::InvalidData => {}
            Ok(Err(refusal)) => return Err(StartError::Links(refusal.to_string())),
            Ok(Ok(_)) | Err(_) => {}
        }
    }
}

/// Whether a node of `cluster` at one of these addresses holds a metadata lease, which shows that the cluster has a majority.
pub(super) async fn has_lease_holder(own: &ClusterSettings, cluster: Id, addresses: Vec<String>) -> bool {
    let (Ok(credentials), Ok(local)) = (Credentials::load(own), temporary_identity(own)) else { return false };
    let mut probes = tokio::task::JoinSet::new();
    for address in addresses {
        probes.spawn(timeout(PEER_TIMEOUT, probe(credentials.clone(), local.clone(), address, cluster)));
    }
    let holds_lease =
        |(node, introduction): &(RunningNode, Introduction)| node.has_data && !introduction.may_be_outdated;
    probes.join_all().await.into_iter().flatten().flatten().flatten().any(|answer| holds_lease(&answer))
}

/// The node at `address` with its introduction, if it belongs to `cluster`.
async fn probe(
    credentials: Credentials,
    local: Local,
    address: String,
    cluster: Id,
) -> Result<Option<(RunningNode, Introduction)>, LinkError> {
    let (socket, me) = (credentials.connect(&address).await?, MemberId::of(local.node));
    let (mut reader, _writer, established) = credentials.open(socket, Role::Connector, local).await?;
    let (id, name) = (MemberId::of(established.node), established.name.clone());
    let introduction = read_introduction(&mut reader, established, me).await?.filter(|it| it.cluster == cluster);
    Ok(introduction
        .map(|it| (RunningNode { id, name, has_data: it.has_data, unlisted: Vec::new(), metadata_end: None }, it)))
}

/// Requests a node's cluster ID and known addresses. `was_closed` is set if the node authenticates but does not respond.
async fn request_introduction(
    local: Local,
    credentials: &Credentials,
    address: &str,
    was_closed: &mut bool,
) -> Result<Option<Introduction>, LinkError> {
    let me = MemberId::of(local.node);
    let socket = credentials.connect(address).await?;
    // Dropping the writer would end the link.
    let (mut reader, _writer, established) = credentials.open(socket, Role::Connector, local).await?;
    *was_closed = true;
    let introduction = read_introduction(&mut reader, established, me).await?;
    *was_closed = false;
    Ok(introduction)
}

/// The first messages that a cluster member sends on a connection.
pub(crate) struct Introduction {
    pub(crate) cluster: Id,
    pub(crate) contacts: Contacts,
    /// It has been connected to another member, or its release does not report that.
    pub(crate) has_met_peers: bool,
    /// It has received the cluster's metadata.
    pub(crate) has_data: bool,
    /// It may have missed a change of the members.
    pub(crate) may_be_outdated: bool,
    /// The feature levels of the node and of all nodes that it has met, including removed ones.
    levels: Vec<FeatureLevel>,
}

impl Introduction {
    /// Whether a member runs a release below this level. A lower level can belong to a removed node, so it counts only if too few
    /// nodes have reached `level`.
    fn has_member_below(&self, level: FeatureLevel) -> bool {
        let members = self.contacts.iter().filter(|(_, address)| !address.is_empty()).count();
        let upgraded = self.levels.iter().filter(|it| **it >= level).count();
        upgraded < members.min(self.levels.len())
    }
}

/// Reads the first messages of a link: the other node's cluster and the nodes that it knows. `None`: it has no cluster.
pub(crate) async fn read_introduction(
    reader: &mut Reader,
    established: Established,
    me: MemberId,
) -> Result<Option<Introduction>, LinkError> {
    let Established { node, rest, .. } = established;
    let (mut inbox, mut buffer) = (Inbox::default(), vec![0; 4096]);
    inbox.input(&rest);
    let (mut standing, mut nodes, mut has_met_peers, mut has_data) = (None, None, true, false);
    let (mut levels, mut may_be_outdated) = (Vec::new(), false);
    let unreadable = |_| std::io::Error::other("cannot decode the peer's response");
    loop {
        while let Some((_, bytes)) = inbox.next_message().map_err(unreadable)? {
            let Ok(PeerMessage::User(bytes)) = cluster::wire::decode(&bytes, MemberId::of(node), me) else { continue };
            match NodeMessage::decode(&bytes) {
                Ok(NodeMessage::Formation(sent)) => {
                    standing = Announcement::decode(&sent, node).ok().map(|sent| sent.standing)
                }
                Ok(NodeMessage::Nodes(sent)) => nodes = Some(sent),
                Ok(NodeMessage::NodeStatus {
                    level,
                    others,
                    histories,
                    has_data: reported,
                    may_be_outdated: lacks_lease,
                    ..
                }) => {
                    // A later status does not describe the node list.
                    may_be_outdated |= lacks_lease;
                    levels = others.iter().map(|(_, other)| *other).chain([level]).collect();
                    has_data = reported;
                    has_met_peers = !others.is_empty() || histories.is_empty();
                }
                _ => {}
            }
        }
        if let (Some(standing), Some(nodes)) = (&standing, &mut nodes) {
            return Ok(match standing {
                Standing::Member(cluster) => Some(Introduction {
                    cluster: *cluster,
                    contacts: std::mem::take(nodes),
                    has_met_peers,
                    has_data,
                    may_be_outdated,
                    levels,
                }),
                _ => None,
            });
        }
        match reader.read(&mut buffer).await? {
            0 => return Err(std::io::Error::other("the peer closed the connection").into()),
            count => inbox.input(&buffer[..count]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cluster_has_room_only_for_a_replacement() {
        let nodes = |count| (0..count).map(|number| (format!("n{number}").into(), "host:25672".into())).collect();
        assert!(has_room_for(&nodes(MAX_MEMBERS - 1), "new"));
        assert!(!has_room_for(&nodes(MAX_MEMBERS), "new"));
        assert!(has_room_for(&nodes(MAX_MEMBERS), "n7"));
    }
}
