//! A node that is alone hears of others that want to be in a cluster with it: a node that connects to it and knows its secret does.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use cluster::MemberId;
use cluster::formation::Id;
use cluster::link::{Established, Local, Role};
use storage::StorageError;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::driver::Cluster;
use crate::joining::{read_introduction, stranger};
use crate::link::{Credentials, HANDSHAKE_PATIENCE, Reader};
use crate::settings::ClusterSettings;
use crate::start_error::StartError;
use crate::stored_formation::{Contacts, store_joined};

/// Those who have not proved yet that they know the secret: each holds a socket and half a kilobyte.
const MAX_STRANGERS: usize = 16;
/// A node that is refused is refused again: no hurry.
const REFUSAL_PAUSE: Duration = Duration::from_secs(1);

/// A node that has connected and knows the secret.
#[derive(Debug)]
pub enum Caller {
    /// A node with this name that does not know this one as a member.
    Newcomer(String),
    /// A member of a cluster that lists this node.
    FormerCluster(FormerCluster),
}

/// A cluster that lists this node as a member, although this node's data directory does not belong to it.
#[derive(Clone, Debug)]
pub struct FormerCluster {
    /// The member that connected.
    pub node: String,
    id: Id,
    pub(crate) contacts: Contacts,
}

impl FormerCluster {
    /// Reads the introduction of a node that has connected. `None`: it has no cluster, or that does not list `local`.
    pub(crate) async fn of_caller(reader: &mut Reader, established: Established, local: &Local) -> Option<Self> {
        let node = established.name.clone();
        let read = read_introduction(reader, established, MemberId::of(local.node));
        let (id, contacts) = timeout(HANDSHAKE_PATIENCE, read).await.ok()?.ok()??;
        contacts.iter().any(|(name, _)| **name == *local.name).then_some(Self { node, id, contacts })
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

impl Cluster {
    /// Returns when this node is the only member of its cluster, and a member of another cluster that lists it connects.
    pub async fn former_cluster(&self) -> FormerCluster {
        let mut found = self.former_cluster.subscribe();
        let found = found.wait_for(Option::is_some).await.ok().and_then(|found| found.clone());
        found.expect("the sender lives as long as the cluster")
    }
}

/// Waits for another node that knows the secret. It is hung up on: it comes again, when this node is a cluster.
///
/// # Errors
/// The secret or the certificates cannot be used, or the address not be listened on.
pub async fn asked_to_join(settings: &ClusterSettings) -> Result<Caller, StartError> {
    let credentials = Credentials::load(settings)?;
    let Some(address) = settings.listen else { return std::future::pending().await };
    let cannot_listen = |source| StartError::Listen { address, source };
    let listener = TcpListener::bind(address).await.map_err(cannot_listen)?;
    let local = stranger(settings)?;
    let mut strangers = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if strangers.len() < MAX_STRANGERS => match accepted {
                Ok((socket, peer)) => _ = strangers.spawn(identify(socket, peer, credentials.clone(), local.clone())),
                Err(_) => tokio::time::sleep(REFUSAL_PAUSE).await,
            },
            Some(caller) = strangers.join_next() => if let Ok(Some(caller)) = caller {
                return Ok(caller);
            },
        }
    }
}

/// `None`: the other end is no node, or has another secret.
async fn identify(socket: TcpStream, peer: SocketAddr, credentials: Credentials, local: Local) -> Option<Caller> {
    match timeout(HANDSHAKE_PATIENCE, credentials.open(socket, Role::Listener, local.clone())).await {
        Ok(Ok((.., established))) if established.cluster == [0; 16] => Some(Caller::Newcomer(established.name)),
        Ok(Ok((mut reader, _writer, established))) => {
            let name = established.name.clone();
            let former = FormerCluster::of_caller(&mut reader, established, &local).await;
            Some(former.map_or(Caller::Newcomer(name), Caller::FormerCluster))
        }
        Ok(Err(error)) => {
            tracing::debug!(%peer, %error, "inter-node handshake failed");
            tokio::time::sleep(REFUSAL_PAUSE).await;
            None
        }
        Err(_) => None,
    }
}
