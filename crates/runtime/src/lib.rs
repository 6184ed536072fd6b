//! Building blocks for a node's tasks: mailboxes, the clock, background work and buffers.
//!
//! This crate does not know about AMQP or queues. A simulation replaces the clock and the background work through
//! [`simulated`].

pub mod abort_on_panic;
pub mod background;
mod budget;
pub mod clock;
mod disconnect;
mod failure;
mod mailbox;
pub mod memory;
pub mod pool;
pub mod simulated;

pub use abort_on_panic::AbortOnPanic;
pub use budget::{MIN_INTERNED_BYTES, MessageMemory};
pub use disconnect::{DisconnectWatch, STALL_CHECK_INTERVAL, STALL_TIMEOUT, is_read_closed};
pub use failure::Failure;
pub use mailbox::{Mailbox, TurnLoad, YieldPolicy};
