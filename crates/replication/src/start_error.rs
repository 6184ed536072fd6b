//! Why a node does not start, or cannot take part in its cluster.

use std::sync::Arc;

use cluster::Fault;
use storage::{Damage, StorageError};

use crate::former_cluster::FormerCluster;

/// Corrupt or missing data without which a replica cannot take part in Raft.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DataLoss {
    /// A file is corrupt or missing.
    #[error("{0}")]
    File(Arc<Damage>),
    /// A Raft group lacks entries or its snapshot, and the file is unknown.
    #[error("{0}")]
    Group(String),
}

impl DataLoss {
    /// The loss that has stopped a Raft group, if that is the fault.
    pub fn of_fault(fault: &Fault) -> Option<Self> {
        match fault {
            Fault::Disk(error) => error.damage().cloned().map(Self::File),
            Fault::LostLog { .. } => Some(Self::Group(fault.to_string())),
            _ => None,
        }
    }
}

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The data directory cannot be used as it is.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The durable exchanges, queues and bindings cannot be recovered.
    #[error(transparent)]
    Metadata(#[from] metadata::RecoveryError),
    /// The configuration of the default user is invalid.
    #[error("cannot create the default user from default_user, default_pass and default_permissions")]
    FirstUser(#[from] topology::auth::AuthError),
    /// A cluster member has lost data that it may have acknowledged.
    #[error(
        "{0}. If other nodes are down, start them and then this node. If a majority of the cluster is running, move this \
         data directory away and start this node with an empty data directory to resynchronize it. Keep the old directory until \
         all nodes have all data and `problems` reports no lost messages, because it can have their only intact copy. If only the other replicas \
         of a shard are permanently lost, follow \"A last replica on a corrupt node\" in docs/scaling.md. If the other nodes are permanently \
         lost, keep this data directory and run `warrenmq recover`. If this is the only node, start it once with --accept-damage to discard \
         the lost data"
    )]
    Replica(DataLoss),
    /// This node has always run alone, and has to hand over its data to a cluster of the other listed nodes.
    #[error("this node has run alone, and {} has formed another cluster meanwhile. Start this node to hand over its data", .0.node)]
    Provisional(Box<FormerCluster>),
    /// The recovery of this node would dismiss a working majority.
    #[error(
        "`warrenmq recover` was run on this node, but the other members have a majority again or have had one since, and may have confirmed \
         newer messages. To keep their data, move this data directory away and start this node with an empty one. If they have lost \
         their majority permanently, also recover one of them. To keep only this node's data, stop them, and delete the file `dismissed` in this data directory"
    )]
    MajorityReturned,
    /// This node cannot take part in its cluster.
    #[error("cluster error: {0}")]
    Cluster(#[from] cluster::ClusterError),
    /// The cluster configuration is invalid.
    #[error("cluster configuration: {0}")]
    Links(String),
    /// The inter-node listener cannot be bound.
    #[error("cannot listen on {address} for inter-node connections: {source}")]
    Listen {
        /// The configured address.
        address: std::net::SocketAddr,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The system refused a thread.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
}

impl StartError {
    /// Whether the disk is full. A lack of file descriptors does not count.
    #[must_use]
    pub fn lacks_disk_space(&self) -> bool {
        matches!(self, Self::Storage(StorageError::Full { .. }))
    }

    /// The corrupt or missing data, if that is the cause.
    pub fn data_loss(&self) -> Option<DataLoss> {
        match self {
            Self::Replica(loss) => Some(loss.clone()),
            Self::Storage(error) => error.damage().cloned().map(DataLoss::File),
            _ => None,
        }
    }

    /// Adds the remedies for a cluster member to an error about lost data.
    pub fn of_replica(self) -> Self {
        match self {
            Self::Storage(StorageError::Damaged(damage) | StorageError::Unreadable(damage)) => {
                Self::Replica(DataLoss::File(damage))
            }
            Self::Cluster(
                error @ (cluster::ClusterError::LogShortened { .. } | cluster::ClusterError::StateMissing { .. }),
            ) => Self::Replica(DataLoss::Group(error.to_string())),
            other => other,
        }
    }
}
