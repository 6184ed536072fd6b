//! Drives the consensus core: links between nodes, formation and joining.
//!
//! [`Cluster`] owns the [`Node`](cluster::Node) and the links, and hands what comes of them to the inboxes of shards and metadata. A call of one of its
//! methods makes the core's turn on the spot, on the caller's thread: no task has to be woken between a batch and its way to the disks.

mod driver;
mod exchange_state_sync;
mod feature_levels;
mod invitation;
mod joining;
mod link;
mod link_tls;
mod pause_detector;
mod questions;
mod run_histories;
mod settings;
mod start_error;
pub mod stored_formation;

pub use driver::{
    Cluster, ClusterNode, INCOMING_GROUP_OFFSET, Inboxes, InlineTurn, MAX_ADDRESS_BYTES, MAX_INLINE_STEPS,
    MAX_MESSAGE_BYTES, MAX_OTHER_NODES, Payload,
};
pub use inboxes::FeatureLevel;
pub use invitation::{Caller, FormerCluster, asked_to_join};
pub use joining::{JoinError, join_cluster, member_among_peers};
pub use link::Credentials;
pub use link_tls::{LinkIdentity, LinkTls};
pub use questions::{MAX_QUESTIONS, Question, STREAM_QUESTION};
pub use settings::ClusterSettings;
pub use start_error::StartError;
pub use stored_formation::{StoredFormation, store_joined};
