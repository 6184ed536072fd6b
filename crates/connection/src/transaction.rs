//! A transaction of a channel (`tx` class): what was published and settled since the last commit or rollback.

use std::sync::Arc;

use bytes::Bytes;
use queue::Outcome;
use shards::Route;
use topology::{Claim, QueueRecord, Topology};

use crate::unacked::Unacked;

/// A publish that waits for the commit. It was routed when it came, to names of queues: which queues these are, the commit decides. Its bytes
/// count in the node's message memory.
#[derive(Debug)]
pub(crate) struct HeldPublish {
    pub(crate) message: Bytes,
    pub(crate) envelope_bytes: u16,
    pub(crate) properties_bytes: u32,
    pub(crate) mandatory: bool,
    pub(crate) route: Arc<Route>,
    /// The queues of the route, as they were.
    pub(crate) queues: Vec<Arc<QueueRecord>>,
    /// Keys that deduplicating exchanges forget unless it is committed.
    pub(crate) claims: Vec<Claim>,
}

impl HeldPublish {
    /// Where the message goes now: a queue that was deleted and declared again meanwhile gets it, one that is gone does not.
    pub(crate) fn current_route(&self, topology: &Topology) -> Arc<Route> {
        let find = |queue: &Arc<QueueRecord>| topology.find_queue(&queue.name);
        if self.queues.iter().all(|queue| find(queue).is_some_and(|now| now.id == queue.id)) {
            return Arc::clone(&self.route);
        }
        let queues: Vec<_> = self.queues.iter().filter_map(|queue| find(queue).cloned()).collect();
        Arc::new(Route::to(&queues))
    }
}

/// What a commit carries out.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    pub(crate) publishes: Vec<HeldPublish>,
    pub(crate) settled: Vec<(Outcome, Vec<Unacked>)>,
}
