//! Messages that the node publishes by itself: dead letters and delayed messages.
//!
//! [`DeadLetterPublisher`] is the task; it routes through an [`Outlet`], as messages do that an operator moves.

mod counts;
pub mod death;
pub mod delayed_message;
mod outlet;
mod publisher;

pub use counts::{DeadLetterCounts, DeadLetters};
pub use outlet::{Outgoing, Outlet, Reached};
pub use publisher::DeadLetterPublisher;
