//! The metadata state machine: virtual hosts, exchanges, queues, bindings, users, permissions and parameters.
//!
//! The [`Directory`] is the state, and a [`Change`] is the input. The same changes in the same order produce the same
//! state on every node and after every restart. The task that replicates and applies changes is in the `node` crate.
//!
//! [`snapshot`] encodes the state as a list of changes, so that the log can be compacted. `recovery` reads the
//! single-node format of earlier releases.

pub mod admin;
mod admin_op;
mod apply;
mod cluster_op;
mod directory;
mod directory_events;
#[cfg(test)]
mod directory_tests;
mod encoded;
mod event_facts;
pub mod events;
mod limits;
pub mod mqtt;
mod op;
mod parameters;
mod queue_ids;
mod queue_index;
mod recovery;
pub mod snapshot;
mod tally;
#[cfg(test)]
mod tests;
mod vhost;
mod vhost_defaults;

pub use admin_op::{AdminOp, VhostInfo};
pub use apply::{Applied, apply_in_cluster, delete_used_up};
pub use cluster_op::{ClusterOp, NodeRecord, OwnerNode};
pub use directory::{
    CLUSTER_NAME, Directory, FORMER_CLUSTER_PREFIX, PLACEMENT, RESTORE, RESTORE_CLAIM_PREFIX,
    RESTORE_DEFINITIONS_PREFIX, RESTORE_PROGRESS_PREFIX, SKIP_UNSUPPORTED_POLICIES, USER_LIMITS, VHOST_LIMITS,
    VHOST_MAKER,
};
pub use directory_events::Before;
pub use encoded::EncodedChange;
pub use event_facts::{channel_pid, connection_pid};
pub use limits::{UserLimits, VhostLimits};
pub use op::{Binding, Change, Changes, DeclareQueue, ENTRY_FORMAT, Input, Op, OpError, decode_entry};
pub use queue_ids::{PLACE_BITS, declaration_of, index_of, is_durable, local_queue};
pub use recovery::{LostEntries, RECOVERED_VHOST, RecoveryError, record_for, recover, recovered_queues, remove_alone};
pub use tally::{ByExchangeAndQueue, CHURN, Churn, Counted, Happened, MESSAGE_SIZES, Shown, Sizes, Tally};
pub use vhost::Vhost;
pub use vhost_defaults::{DefaultUser, DefaultValue, VhostDefaults};
