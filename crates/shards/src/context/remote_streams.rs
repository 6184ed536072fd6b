//! The shared state of the reads of streams that other nodes store.

use parking_lot::Mutex;
use queue::QueueId;
use rustc_hash::FxHashMap;
use tokio::sync::{Semaphore, watch};

/// The reads that a node has in flight. Those of the largest cluster fit into one node's queue of incoming requests.
const MAX_READS: usize = replication::MAX_QUEUED_REQUESTS / cluster::MAX_MEMBERS;

/// The state that the consumers of remote streams share.
#[derive(Debug)]
pub(crate) struct RemoteStreams {
    pub(crate) read_permits: Semaphore,
    /// The reads of all shards without a majority take turns. Their remaining replicas can be slow, and must not occupy every permit.
    pub(crate) outage_permit: Semaphore,
    /// The next offset of each stream for which consumers wait. Each entry has a task that polls a replica.
    pub(crate) ends: Mutex<FxHashMap<QueueId, watch::Sender<u64>>>,
}

impl Default for RemoteStreams {
    fn default() -> Self {
        Self { read_permits: Semaphore::new(MAX_READS), outage_permit: Semaphore::new(1), ends: Mutex::default() }
    }
}
