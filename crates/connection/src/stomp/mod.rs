//! The STOMP adapter.
//!
//! A connection uses one channel in confirm mode. `commands` validates a frame and either carries it out at once or turns it into
//! `step`s, such as declare, bind and subscribe. `runner` makes one session request per step, and no further frame is read until all
//! steps are done. A transaction is a list of steps that COMMIT releases.

mod adapter;
mod commands;
mod receipts;
mod runner;
mod settings;
mod state;
mod step;
mod subscriptions;
mod transactions;

pub(crate) use adapter::Stomp;
pub use settings::{StompLogin, StompSettings};
