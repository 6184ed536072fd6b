//! Authenticated TCP and TLS connections on the inter-node port.

mod alternate_port;
mod exchange_backlog;
mod handshake;
mod link;
pub(crate) mod remote_commands;
mod send_budget;
mod socket;

pub(crate) use self::alternate_port::{FAILURE_PAUSE, Listeners};
pub(crate) use self::exchange_backlog::ExchangeBacklog;
pub use self::handshake::Credentials;
pub(crate) use self::handshake::{HANDSHAKE_TIMEOUT, LinkError, Side, Writer, handshake, temporary_identity};
pub(crate) use self::link::{CloseOnDrop, Link};
pub use self::remote_commands::CommandConnection;
pub(crate) use self::socket::Reader;
