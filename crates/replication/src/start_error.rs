//! Why a node does not start, or cannot take part in its cluster.

use storage::StorageError;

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
    /// The first user cannot be made as configured.
    #[error("cannot create the default user from default_user, default_pass and default_permissions")]
    FirstUser(#[from] topology::auth::AuthError),
    /// A node of a cluster has lost something, and must not answer for it any more.
    #[error(
        "{0}. If a majority of the cluster is running, start this node with an empty data directory to resynchronize \
         it. If the other nodes are permanently lost, keep this data directory and run `warrenmq recover`. If this is \
         the only node, start it once with --accept-damage to discard the lost data"
    )]
    Replica(String),
    /// This node cannot take part in its cluster.
    #[error("cluster error: {0}")]
    Cluster(#[from] cluster::ClusterError),
    /// The node cannot be in its cluster as it is set up.
    #[error("cluster configuration: {0}")]
    Links(String),
    /// The address for other nodes cannot be had.
    #[error("cannot listen on {address} for inter-node connections: {source}")]
    Listen {
        /// As it is configured.
        address: std::net::SocketAddr,
        /// What the system says.
        source: std::io::Error,
    },
    /// The system refused a thread.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
}

impl StartError {
    /// The same, said of a node in a cluster.
    pub fn of_replica(self) -> Self {
        match self {
            Self::Storage(StorageError::Damaged(damage)) => Self::Replica(damage.to_string()),
            Self::Cluster(
                error @ (cluster::ClusterError::LogShortened { .. } | cluster::ClusterError::StateMissing { .. }),
            ) => Self::Replica(error.to_string()),
            other => other,
        }
    }
}
