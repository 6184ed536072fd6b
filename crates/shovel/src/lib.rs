//! Shovels and federation links: tasks that move messages between brokers, or within one.
//!
//! [`Shovels`] supervises the shovels that a node runs. Each run (`run.rs`) has two client connections (`client.rs`)
//! and a `Transfer` (`transfer.rs`), which publishes each delivery and acknowledges it after the destination's confirm.
//! A local endpoint exchanges the same frames in memory. An AMQP 1.0 endpoint is behind a bridge (`bridge/`) that looks
//! like an AMQP 0-9-1 broker.
//!
//! Federation links (`federation/`) reuse this mechanism with their own rules for rewriting messages and for when to
//! consume. Migration uses [`Lanes`], which moves many queues over one connection per broker, and [`Inspector`], which
//! counts their messages.
//!
//! The node is behind the [`Host`] trait. The caller decides which shovels run where, and who may define them.

mod auto_delete;
mod bridge;
mod check;
mod client;
mod definition;
mod error;
mod federation;
mod host;
mod inspector;
mod lanes;
mod message;
mod pinning;
mod route_probe;
mod run;
mod spool;
mod status;
mod supervisor;
mod transfer;
mod uri;
mod window;

pub use amqp::client::Mechanism;
pub use client::client_properties;
pub use definition::{SHOVEL, STOPPED, StaticShovel, check_shovel, local_ends, relaxed_key, without_passwords};
pub use error::Error;
pub use federation::{UPSTREAM, UPSTREAM_SET, check_upstream, upstreams};
pub use host::{Assigned, Binding, Connecting, Host, Job, Link, LinkKind, LocalStream, Network, RemoteStatus, Stream};
pub use inspector::{Counts, Inspector};
pub use lanes::{
    Budget, Copying, ENTRY_EXCHANGE_PREFIX, LaneOptions, LaneState, LaneStatus, Lanes, Reading, copied_up_to,
    stream_end,
};
pub use route_probe::probe_routes;
pub use spool::Spool;
pub use supervisor::Shovels;
pub use uri::{Remote, TlsDefaults, Uri, without_secrets};
