//! Having a node that is stopped join a cluster: one of the cluster's nodes is asked which it is and who is in it, and the answer is kept in a new
//! data directory. When the node starts it connects to all of them, and is let in.
//!
//! What was in the data directory goes when the answer is there. A crash in between leaves an empty one: a node that has not joined.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use cluster::MemberId;
use cluster::formation::{Announcement, Id, Standing};
use cluster::link::{Established, HandshakeError, Inbox, Local, Role};
use cluster::wire::PeerMessage;
use durable::{erase, open_snapshots};
use inboxes::{MAX_NODES, NodeMessage};
use storage::StorageError;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use crate::link::{Credentials, HANDSHAKE_PATIENCE, NoLink, Reader};
use crate::quorum_check::is_unlisted;
use crate::settings::ClusterSettings;
use crate::start_error::StartError;
use crate::stored_formation::{Contacts, store_joined};

/// How long a node of the list may take to say whether it is in a cluster. One that is silent may be stopped as well.
const PEER_PATIENCE: Duration = Duration::from_secs(2);

/// A node that was alone becomes a cluster when it is asked, and is asked again until then: it reads its data once more.
const GROWTH_PATIENCE: Duration = Duration::from_secs(60);
/// So long after the last time.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(250);

/// Why a node has not joined.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// No server answers there, or no node.
    #[error("{address}: {reason}")]
    Unreachable {
        /// Who was asked.
        address: String,
        /// What happened.
        reason: String,
    },
    /// The secrets differ.
    #[error("{address} has a different cluster secret; cluster.secret_file must have the same content on all nodes")]
    Secret {
        /// Who was asked.
        address: String,
    },
    /// The node that was asked has none itself.
    #[error("{address} has not formed its cluster yet; it is waiting for its configured peers")]
    NoCluster {
        /// Who was asked.
        address: String,
    },
    /// This node cannot be one of several as it is.
    #[error(transparent)]
    Start(#[from] StartError),
}

impl From<StorageError> for JoinError {
    fn from(error: StorageError) -> Self {
        Self::Start(error.into())
    }
}

/// Has a node join the cluster that the node at `address` is in. No broker runs on its data directory, and what is there is given up.
///
/// # Errors
/// It has joined nothing then, and can try again; unless its disk failed, it is as it was.
pub async fn join_cluster(own: &ClusterSettings, data_dir: &Path, address: &str) -> Result<(), JoinError> {
    let (cluster, contacts) = find_cluster(own, address).await?;
    erase(data_dir).map_err(StorageError::io("empty", data_dir))?;
    let (snapshots, _lock) = open_snapshots(data_dir)?;
    Ok(store_joined(&snapshots, cluster, &contacts)?)
}

/// Checks that the node at `address` can be joined, without changing this node.
///
/// # Errors
/// As [`join_cluster`].
pub async fn check_join(own: &ClusterSettings, address: &str) -> Result<(), JoinError> {
    find_cluster(own, address).await.map(drop)
}

async fn find_cluster(own: &ClusterSettings, address: &str) -> Result<(Id, Contacts), JoinError> {
    let credentials = Credentials::load(own)?;
    let local = stranger(own)?;
    let deadline = Instant::now() + GROWTH_PATIENCE;
    let mut has_hung_up = false;
    let answered = loop {
        let asked = timeout(HANDSHAKE_PATIENCE, ask(local.clone(), &credentials, address, &mut has_hung_up)).await;
        let answered = asked.unwrap_or_else(|_| Err(std::io::Error::from(std::io::ErrorKind::TimedOut).into()));
        if matches!(answered, Ok(Some(_))) || !has_hung_up || Instant::now() >= deadline {
            break answered;
        }
        tokio::time::sleep(ASK_AGAIN_AFTER).await;
    };
    let address = address.to_owned();
    let Introduction { cluster, mut contacts, .. } = match answered {
        Ok(Some(answer)) => answer,
        Ok(None) => return Err(JoinError::NoCluster { address }),
        Err(NoLink::Refused(HandshakeError::Refused | HandshakeError::Secret)) => {
            return Err(JoinError::Secret { address });
        }
        Err(error) => return Err(JoinError::Unreachable { address, reason: error.to_string() }),
    };
    if let Some((_, first)) = contacts.first_mut() {
        // What it calls itself may not be known here; the operator's word for it is.
        *first = address.into();
    }
    Ok((cluster, contacts))
}

/// This node for others that do not know it yet. They will know it by the id that is in its data directory when it is one of them.
pub(crate) fn stranger(own: &ClusterSettings) -> Result<Local, StartError> {
    let mut random = [0; 16];
    getrandom::fill(&mut random)
        .map_err(|error| StartError::Links(format!("cannot get random bytes from the operating system: {error}")))?;
    Ok(Local { node: storage::identity::uuid(random), cluster: [0; 16], name: own.name.clone() })
}

/// Which of the other nodes of a list is in a cluster that is not among `own_ids`, as far as they answer. Waits for each for `PEER_PATIENCE` at most.
/// A hand-over resolves two conflicts, which therefore do not count: this node `is_provisional` and the other cluster lists it as a member, or this node
/// was recovered and the other one has always been alone.
///
/// # Errors
/// The secret or the certificates cannot be used.
pub fn member_among_peers(
    own: &ClusterSettings,
    own_ids: &[Id],
    is_provisional: bool,
) -> Result<Option<String>, StartError> {
    if own.peers.is_empty() {
        return Ok(None);
    }
    let credentials = Credentials::load(own)?;
    let local = stranger(own)?;
    let look = async {
        for (name, address) in own.peers.iter().filter(|(name, _)| *name != own.name) {
            let mut has_hung_up = false;
            let asked = ask(local.clone(), &credentials, address, &mut has_hung_up);
            if let Ok(Ok(Some(other))) = timeout(PEER_PATIENCE, asked).await
                && !own_ids.contains(&other.cluster)
                && !(is_provisional && crate::invitation::membership(&other.contacts, &own.name) == Some(true))
                && (own_ids.len() == 1 || other.has_met_peers)
            {
                return Some(name.clone());
            }
        }
        None
    };
    // The node is being started by a thread of a runtime, which cannot wait for anything.
    std::thread::scope(|scope| {
        let asked = scope.spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            Ok(runtime.block_on(look))
        });
        asked.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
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
                let probe = probe(credentials.clone(), stranger(own)?, address.clone(), cluster);
                probes.spawn(async move { (address, timeout(HANDSHAKE_PATIENCE, probe).await) });
            }
        }
        let Some(joined) = probes.join_next().await else { return Ok(running) };
        let (address, result) = joined.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        match result {
            // A node can have several addresses.
            Ok(Ok(Some((mut node, contacts)))) if running.iter().all(|known| known.id != node.id) => {
                unprobed.extend(contacts.into_iter().map(|(_, address)| address.into()));
                for &member in members {
                    if is_unlisted(credentials.clone(), stranger(own)?, address.clone(), member).await {
                        node.unlisted.push(member);
                    }
                }
                running.push(node);
            }
            // A proxy can accept and close a connection for a node that is down. Any other reply comes from a running process, such as
            // a node with other TLS settings.
            Ok(Err(NoLink::Io(error))) if error.kind() != std::io::ErrorKind::InvalidData => {}
            Ok(Err(refusal)) => return Err(StartError::Links(refusal.to_string())),
            Ok(Ok(_)) | Err(_) => {}
        }
    }
}

/// The node at `address` with the addresses that it knows, if it belongs to `cluster`.
async fn probe(
    credentials: Credentials,
    local: Local,
    address: String,
    cluster: Id,
) -> Result<Option<(RunningNode, Contacts)>, NoLink> {
    let (socket, me) = (credentials.connect(&address).await?, MemberId::of(local.node));
    let (mut reader, _writer, established) = credentials.open(socket, Role::Connector, local).await?;
    let (id, name) = (MemberId::of(established.node), established.name.clone());
    let introduction = read_introduction(&mut reader, established, me).await?.filter(|it| it.cluster == cluster);
    Ok(introduction.map(|it| (RunningNode { id, name, has_data: it.has_data, unlisted: Vec::new() }, it.contacts)))
}

/// Asks a node which cluster it is in, and for the addresses of the nodes that it knows. `has_hung_up`: it was there, and did not answer.
async fn ask(
    local: Local,
    credentials: &Credentials,
    address: &str,
    has_hung_up: &mut bool,
) -> Result<Option<Introduction>, NoLink> {
    let me = MemberId::of(local.node);
    let socket = credentials.connect(address).await?;
    // The other direction is kept: closing it would end the link.
    let (mut reader, _writer, established) = credentials.open(socket, Role::Connector, local).await?;
    *has_hung_up = true;
    let introduction = read_introduction(&mut reader, established, me).await?;
    *has_hung_up = false;
    Ok(introduction)
}

/// What a cluster member says about itself when it connects.
pub(crate) struct Introduction {
    pub(crate) cluster: Id,
    pub(crate) contacts: Contacts,
    /// It has been connected to another member, or runs a release that does not say.
    pub(crate) has_met_peers: bool,
    pub(crate) has_data: bool,
}

/// Reads the first messages of a link: the other node's cluster and the nodes that it knows. `None`: it has no cluster.
pub(crate) async fn read_introduction(
    reader: &mut Reader,
    established: Established,
    me: MemberId,
) -> Result<Option<Introduction>, NoLink> {
    let Established { node, rest, .. } = established;
    let (mut inbox, mut buffer) = (Inbox::default(), vec![0; 4096]);
    inbox.input(&rest);
    let (mut standing, mut nodes, mut has_met_peers, mut has_data) = (None, None, true, false);
    let unreadable = |_| std::io::Error::other("cannot decode the peer's response");
    loop {
        while let Some((_, bytes)) = inbox.next_message().map_err(unreadable)? {
            let Ok(PeerMessage::User(bytes)) = cluster::wire::decode(&bytes, MemberId::of(node), me) else { continue };
            match NodeMessage::decode(&bytes) {
                Ok(NodeMessage::Formation(said)) => {
                    standing = Announcement::decode(&said, node).ok().map(|said| said.standing)
                }
                Ok(NodeMessage::Nodes(said)) => nodes = Some(said),
                Ok(NodeMessage::NodeStatus { others, histories, has_data: reported, .. }) => {
                    has_data = reported;
                    has_met_peers = !others.is_empty() || histories.is_empty();
                }
                _ => {}
            }
        }
        if let (Some(standing), Some(nodes)) = (&standing, &mut nodes) {
            return Ok(match standing {
                Standing::Member(cluster) => {
                    Some(Introduction { cluster: *cluster, contacts: std::mem::take(nodes), has_met_peers, has_data })
                }
                _ => None,
            });
        }
        match reader.read(&mut buffer).await? {
            0 => return Err(std::io::Error::other("the peer closed the connection").into()),
            count => inbox.input(&buffer[..count]),
        }
    }
}
