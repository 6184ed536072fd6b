//! Drives the consensus core: inter-node connections, cluster formation and joining.
//!
//! [`Cluster`] owns the [`Node`](cluster::Node) and the connections, and forwards their output to the mailboxes of the
//! shards and the metadata task. Its methods run the core's turn on the caller's thread, so a batch reaches the log
//! without waking another task.

mod alternate_port;
mod driver;
mod exchange_state_sync;
mod feature_levels;
mod invitation;
mod joining;
mod link;
mod link_tls;
mod log_host;
mod pause_detector;
mod questions;
mod quorum_check;
mod remote_commands;
mod run_histories;
mod settings;
mod start_error;
pub mod stored_formation;
mod time_agreement;
mod timeouts;

pub use driver::{
    Cluster, ClusterNode, INCOMING_GROUP_OFFSET, Inboxes, InlineLimits, InlineTurn, MAX_ADDRESS_BYTES,
    MAX_MESSAGE_BYTES, MAX_OTHER_NODES, Payload, ShardLoad, record_truncation,
};
pub use inboxes::FeatureLevel;
pub use invitation::{Caller, FormerCluster, asked_to_join, is_name_of};
pub use joining::{JoinError, RunningNode, check_join, join_cluster, member_among_peers, running_nodes};
pub use link::Credentials;
pub use link_tls::{LinkIdentity, LinkTls};
pub use log_host::LogHost;
pub use questions::{FETCH_QUESTION, MAX_QUESTIONS, Question, STREAM_QUESTION};
pub use quorum_check::{HealthyCluster, QuorumCheck, QuorumError};
pub use remote_commands::CommandConnection;
pub use settings::ClusterSettings;
pub use start_error::{DataLoss, StartError};
pub use stored_formation::{StoredFormation, store_joined};
pub use time_agreement::{CLOCK_TOLERANCE_MS, ClockStatus};
pub use timeouts::Timeouts;
