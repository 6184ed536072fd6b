//! Client connections: the task that owns a socket, and the protocol adapters.
//!
//! The [`Acceptor`] starts one task per client (`task.rs`). The task moves bytes between the socket and a `Connection`
//! (`connection.rs`), which drives a [`session::Session`] through a protocol adapter. An adapter implements `Protocol`
//! (`protocol.rs`). It only translates frames into the session's requests, and the session's outputs into frames. Adapters are sibling
//! modules that do not import each other.
//!
//! The stream protocol has its own task in `stream-connection`, because it sends chunks straight from files.

mod acceptor;
mod amqp;
mod amqp091;
mod amqp10;
mod connection;
mod local;
mod mqtt;
mod protocol;
mod socket;
mod spooled_input;
mod spooled_output;
mod spooled_prefix;
mod stomp;
mod suspended_output;
mod task;
mod waiting_deliveries;

pub use self::mqtt::publish_wills;
pub use self::stomp::{StompLogin, StompSettings};
pub use acceptor::{Acceptor, ListenerProtocol, Transport};
pub use local::LocalConnection;
pub use spooled_input::SpooledInput;
pub use spooled_output::{BLOCK_BYTES, OffloadSchedule, SpooledOutput, UNREADABLE_OUTPUT};
pub use suspended_output::SuspendedOutput;
