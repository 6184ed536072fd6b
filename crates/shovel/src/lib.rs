//! Shovels: tasks that take messages from a queue or exchange of one broker to another broker, or to another place on the same.
//!
//! [`Shovels`] keeps those running that a node is to run. Each run (`run.rs`) is two connections, on which a client logs in (`client.rs`), and a `Transfer` (`transfer.rs`)
//! between them, which publishes each delivery and acknowledges it when the destination has confirmed it. An end can be the node itself: then the same
//! frames go through memory.
//!
//! An end that speaks AMQP 1.0 is behind a bridge (`bridge/`), which looks like a broker of 0-9-1.
//!
//! A link of federation (`federation/`) is the same with another idea of what becomes of a message, and of when there is something to do.
//!
//! Whole brokers move over [`Lanes`], which take many queues over one connection at each end; [`Inspector`] counts what they have.
//!
//! What the node has to do with all that is the trait [`Host`]. This crate knows no broker, no cluster and no HTTP: which shovels run where, and who may define them, is decided
//! outside.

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
mod run;
mod status;
mod supervisor;
mod transfer;
mod uri;
mod window;

pub use client::client_properties;
pub use definition::{SHOVEL, StaticShovel, check_shovel, local_ends, without_passwords};
pub use error::Error;
pub use federation::{UPSTREAM, UPSTREAM_SET, check_upstream, upstreams};
pub use host::{Assigned, Binding, Connecting, Host, Job, Link, LinkKind, LocalStream, Network, Stream};
pub use inspector::{Counts, Inspector};
pub use lanes::{Copying, LaneState, LaneStatus, Lanes, Manner, copied_up_to};
pub use supervisor::Shovels;
pub use tls_client::TlsOptions;
pub use uri::{Mechanism, Remote, Uri, without_secrets};
