//! What the tasks of a node stand on: mailboxes, the clock, work in the background, buffers.
//!
//! Knows nothing of AMQP or of queues. A simulation replaces the clock and the background through [`simulated`].

pub mod abort_on_panic;
pub mod background;
mod budget;
pub mod clock;
mod failure;
mod mailbox;
pub mod memory;
pub mod pool;
pub mod simulated;

pub use abort_on_panic::AbortOnPanic;
pub use budget::MessageMemory;
pub use failure::Failure;
pub use mailbox::{Mailbox, YieldPolicy};
