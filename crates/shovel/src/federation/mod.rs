//! Federation: exchanges and queues that get messages from other brokers, as policies say.

mod link;
mod lock;
mod received;
mod upstream;

pub(crate) use link::{clean_up, run};
pub(crate) use upstream::Upstream;
pub use upstream::{UPSTREAM, UPSTREAM_SET, check_upstream, upstreams};
