//! The messages that tasks exchange, and their mailboxes.
//!
//! A shard receives [`ShardInput`], the metadata task [`MetadataInput`], and a connection an [`Event`] through its
//! [`ConnectionHandle`]. Senders depend on this crate instead of on the receivers,
//! which avoids dependency cycles.

mod connection_facts;
mod connections;
mod delivery_window;
mod description;
mod direct_replies;
mod feature_level;
mod forwarding;
mod handle;
mod limiter;
mod link_credit;
mod metadata_input;
pub mod names;
mod open_connections;
mod payload;
mod protocol_counters;
mod shard_input;
mod stream_users;

pub use connection_facts::{address, of_closed_connection, of_connection};
pub use connections::Connections;
pub use delivery_window::Waiter;
pub use description::{
    ChannelDescription, ClientProperties, ConnectionInfo, ConsumerDescription, Description, ProtocolKind, unmapped,
};
pub use direct_replies::{
    ADDRESS_PREFIX, DirectReplies, PausedResponder, ReplyConsumer, ReplyKey, Requester, RequesterQuery,
};
pub use feature_level::FeatureLevel;
pub use forwarding::{Request, ShardAddress, ShardSlot};
pub use handle::{ConnectionHandle, Event, ReadAhead, ReadPosition, ServeNow};
pub use limiter::{Limit, Limiter, Share};
pub use link_credit::LinkCredit;
pub use metadata_input::{ExchangeStateSync, Freshness, MAX_GROUP_CHANGES, MetadataInput, Progress, ReplyTo};
pub use open_connections::{Counts, OpenConnections};
pub use payload::Payload;
pub use protocol_counters::{Consumed, ProtocolCounters, ProtocolTotals};
pub use shard_input::{ClientInput, LeaderInput, Query, ReplicaInput, ShardInput, wait_for_input};
pub use stream_users::{Notice, StreamUsers};
