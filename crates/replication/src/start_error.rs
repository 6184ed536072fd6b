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
    #[error("the first user cannot be made as default_user, default_pass and default_permissions say")]
    FirstUser(#[from] topology::auth::AuthError),
    /// A node of a cluster has lost something, and must not answer for it any more.
    #[error(
        "{0}. What other nodes of its cluster have, it gets again: start it with an empty data directory. The only node of a cluster goes on without what is \
         lost: start it once with --accept-damage"
    )]
    Replica(String),
    /// This node cannot take part in its cluster.
    #[error("the cluster: {0}")]
    Cluster(#[from] cluster::ClusterError),
    /// The node cannot be in its cluster as it is set up.
    #[error("the cluster: {0}")]
    Links(String),
    /// The address for other nodes cannot be had.
    #[error("the cluster: cannot listen on {address}: {source}")]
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
