//! Connects a node to its cluster, and drives its Raft groups.
//!
//! Each part uses only those below it:
//!
//! | Part | Responsibility |
//! |---|---|
//! | [`Driver`] | Runs the inter-node connections and the timer, and passes their events to the other parts |
//! | [`ClusterTime`] | Agrees on the time with the other nodes |
//! | [`Membership`] | Formation, joining, placement, removal and recovery |
//! | [`Groups`] | Runs the turns of [`cluster::Node`]; a [`GroupHandle`] gives access to one group |
//! | [`LogHost`] | Runs lightly loaded connections on the log thread |
//! | [`Peers`] | This node's identity, and the liveness and feature levels of the others; sends messages and requests |
//! | [`ShardTable`], [`MetadataHandle`] | The mailboxes of the shards and of the metadata task |

mod driver;
mod former_cluster;
#[doc(hidden)]
pub mod fuzzing;
mod groups;
mod link_tls;
mod log_host;
mod membership;
mod metadata_handle;
mod peers;
mod settings;
mod start_error;
mod table;
mod time;
mod timeouts;
mod transport;
mod wire;

pub use driver::Driver;
pub use former_cluster::FormerCluster;
pub use groups::{ClosedGroup, GroupHandle, Groups, INCOMING_GROUP_OFFSET, MAX_MESSAGE_BYTES};
pub use inboxes::FeatureLevel;
pub use link_tls::{LinkIdentity, LinkTls};
pub use log_host::{Guest, LogHost, SentTo, Traffic};
pub use membership::direct_request::request_directly;
pub use membership::invitation::{Caller, asked_to_join};
pub use membership::joining::{
    JoinError, RunningNode, check_join, is_removed_according_to, join_cluster, member_among_peers, running_nodes,
};
pub use membership::quorum_check::{HealthyCluster, QuorumCheck, QuorumError, has_majority_without};
pub use membership::stored_formation::{self, StoredFormation, store_joined};
pub use membership::{ClusterNode, Dismissal, LogEnds, MAX_ADDRESS_BYTES, Membership, ShardMap};
pub use metadata_handle::MetadataHandle;
pub use peers::{ExchangeLink, IncomingRequest, MAX_QUEUED_REQUESTS, PeerState, Peers};
pub use settings::{ClusterSettings, is_name_of};
pub use start_error::{DataLoss, StartError};
pub use table::{Announcement, InlineLimits, InlineTurn, ShardLoad, ShardTable};
pub use time::{CLOCK_TOLERANCE_MS, ClockStatus, ClusterTime, recorded_clock_lead};
pub use timeouts::Timeouts;
pub use transport::{CommandConnection, Credentials};
pub use wire::{ExchangeStateBatch, NodeMessage, PeerRequest, ShardStatus, encode_batch, encode_events};
