//! The AMQP 1.0 codec and its session and link state machines, without I/O.
//!
//! # Protocol overview
//!
//! A client sends a protocol header and authenticates ([`opening`]). Both sides then announce their limits with `open`.
//! All further traffic consists of *frames* ([`frame`]): a size, a session number, a *performative* ([`performative`])
//! and possibly part of a message.
//!
//! A connection has *sessions*, and a session has *links*. A link carries messages in one direction, from a *source* to
//! a *target* ([`address`]). [`session`] implements flow control and settlement. Everything is encoded as
//! self-describing *values* ([`value`]), and a message is a sequence of sections ([`message`]).
//!
//! # Message conversion
//!
//! The broker stores messages in AMQP 0-9-1 form. [`convert`] maps each field and preserves those that exist only in
//! AMQP 1.0.
//!
//! # Untrusted input
//!
//! Frame sizes are checked before the frames are read. Declared lengths and counts are validated and never used to
//! allocate. Values are read in place, one level at a time, and stored values are rejected beyond [`value::MAX_DEPTH`].
//! The `amqp10_*` targets in `fuzz/` test these properties.
//!
//! This crate has no sockets, clock, users, queues or exchanges; `connection` has them. Section numbers refer to "OASIS
//! Advanced Message Queuing Protocol (AMQP) Version 1.0", parts 1 (types), 2 (transport), 3 (messaging) and 5
//! (security).

#![forbid(unsafe_code)]

pub mod address;
pub mod amend;
pub mod client;
pub mod convert;
pub mod encode;
mod error;
pub mod filter;
pub mod frame;
pub mod message;
pub mod opening;
pub mod performative;
pub mod semantics;
pub mod session;
pub mod terminus;
pub mod transfer;
pub mod value;

pub use error::{Condition, Error, Fault};
