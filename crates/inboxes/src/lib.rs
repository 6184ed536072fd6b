//! The messages that tasks and nodes exchange, and their mailboxes.
//!
//! A shard receives [`ShardInput`], the metadata task [`MetadataInput`], a connection an [`Event`] through its
//! [`ConnectionHandle`], and another node a [`NodeMessage`]. Senders depend on this crate instead of on the receivers,
//! which avoids dependency cycles.

mod connection_facts;
mod connections;
mod delivery_window;
mod description;
mod direct_replies;
mod feature_level;
#[doc(hidden)]
pub mod fuzzing;
mod handle;
mod limiter;
mod link_credit;
mod metadata_input;
pub mod names;
mod open_connections;
mod protocol_counters;
mod run_history;
mod shard_input;
mod stream_users;
mod wire;

pub use connection_facts::{address, of_closed_connection, of_connection};
pub use connections::Connections;
pub use delivery_window::Waiter;
pub use description::{
    ChannelDescription, ClientProperties, ConnectionInfo, ConsumerDescription, Description, ProtocolKind, unmapped,
};
pub use direct_replies::{
    ADDRESS_PREFIX, DirectReplies, PausedResponder, ReplyConsumer, ReplyKey, Requester, RequesterQuestion,
};
pub use feature_level::FeatureLevel;
pub use handle::{ConnectionHandle, Event, ReadAhead, ServeNow};
pub use limiter::{Limit, Limiter, Share};
pub use link_credit::LinkCredit;
pub use metadata_input::{Freshness, MetadataInput, Progress, ReplyTo};
pub use open_connections::{Counts, OpenConnections};
pub use protocol_counters::{Consumed, ProtocolCounters, ProtocolTotals};
pub use run_history::{REMEMBERED_RUNS, RunHistory};
pub use shard_input::{ShardInput, work_or_time};
pub use stream_users::{Notice, StreamUsers};
pub use wire::{ClockReport, ExchangeStateSync, MAX_NODES, NodeMessage, Request, encode_batch};
