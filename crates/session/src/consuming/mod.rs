//! Consuming: consumers, deliveries, settlements and consumer timeouts.

mod channel;
mod deliver;
mod remote_stream;
mod responders;
mod resume;
mod settle;
mod state;
mod stream_reader;
mod subscribe;
mod timeouts;
mod unacked;

pub(crate) use state::Consuming;
