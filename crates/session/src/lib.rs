//! The protocol-neutral part of a client session: authentication, authorization and admission to a virtual host.
//!
//! AMQP 0-9-1, AMQP 1.0, the stream protocol, the HTTP API, message actions and shovels all use this crate. [`log_in`] turns credentials into a
//! [`topology::auth::User`]. [`decide`] takes that user, never a name, and selects the backend that is responsible for it. [`authorize`] is the
//! same decision for callers that can wait for an external backend.

pub mod admission;
mod authentication;
mod authorization;
mod sasl;

pub use authentication::{is_renewable, log_in, log_in_internally, renew, time_to_expiry};
pub use authorization::{Decision, accessible_vhosts, ask, authorize, decide, question};
pub use sasl::{Origin, SaslError};
