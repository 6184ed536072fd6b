//! AMQP 1.0 on the wire, without I/O.
//!
//! # The protocol in one page
//!
//! A client opens with eight bytes and logs in ([`opening`]); then both sides say what they take, with `open`. All that follows is *frames* ([`frame`]): a size, the
//! number of a session, and a *performative* ([`performative`]), perhaps with a part of a message behind it. On a connection are *sessions*, on a session
//! *links*, each for messages in one direction, from a *source* to a *target* that have addresses ([`address`]). [`session`] tells how both sides hold messages
//! back, and say what became of them.
//!
//! Everything is built of *values* that say their type ([`value`]). A message is a few of them, its sections ([`message`]).
//!
//! # Two versions of AMQP, one kind of message
//!
//! The server keeps messages as AMQP 0-9-1 has them. [`convert`] says what becomes of each field, and how nothing gets lost that only 1.0 knows.
//!
//! # What a peer can do to us
//!
//! Nothing by size: frames are limited before they are read, and lengths and counts in values are compared and never allocated. Nothing by nesting: values are
//! read in place, one level at a time, and what is kept is refused when it is deeper than [`value::MAX_DEPTH`]. The targets `amqp10_*` in `fuzz/` look for what
//! this overlooks.
//!
//! The crate knows no socket and no clock, no users, queues or exchanges; `connection` does. The specification is "OASIS Advanced Message Queuing Protocol (AMQP)
//! Version 1.0"; sections that are named here are of its part 1 (types), 2 (transport), 3 (messaging) or 5 (security).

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
