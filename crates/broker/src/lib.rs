//! Assembles a node, its protocols and its administration, and re-exports what the binary needs.
//!
//! The program that starts and stops a [`Broker`] owns it. Lower crates do not know this type; each receives only the
//! parts that it uses.

mod broker;

pub use broker::{Broker, join_cluster};
pub use cluster::{MAX_MEMBERS, MemberId};
pub use connection::{Acceptor, ListenerProtocol, StompSettings, Transport};
pub use durable::{
    FoundMessage, HANDOVER, HANDOVER_INCOMPLETE, HISTORY, cancel_leaving, check_output_path, complete_emptying,
    dismissal, erase, give_up_wiped_identity, has_grown, has_left_cluster, is_awaiting_nodes, is_founded_on_empty_disk,
    is_leaving, is_repairing, is_unused, mark_awaiting_nodes, mark_founded_on_empty_disk, mark_grown,
    mark_left_cluster, pin_data_dir, read_aside, reasons_to_keep_data, retire, retired_files,
};
pub use metadata::{DefaultUser, DefaultValue, VhostDefaults};
pub use node::{AlarmResource, IntegritySettings, RatesMode, Restrictions};
pub use node::{
    Amqp10Limits, Interceptors, Limits, MqttSettings, RABBITMQ_VERSION, Settings, StreamSettings, Threshold, placement,
    recovery, startup_repair,
};
pub use replication::{
    Caller, ClusterSettings, CommandConnection, Credentials, DataLoss, Dismissal, FormerCluster, JoinError,
    LinkIdentity, LinkTls, MAX_ADDRESS_BYTES, QuorumError, RunningNode, StartError, asked_to_join, check_join,
    is_removed_according_to, running_nodes,
};
pub use runtime::abort_on_panic::before_abort;
pub use runtime::memory;
pub use shards::discarded::unpack_record;
pub use stream_connection::Streaming;
pub use topology::{auth, policy};
pub use {admin, metadata, tls, topology};
