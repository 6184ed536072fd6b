//! The shared state of the reads of streams that other nodes store.

use std::sync::Arc;

use cluster::MemberId;
use parking_lot::Mutex;
use queue::QueueId;
use rustc_hash::FxHashMap;
use tokio::sync::{Semaphore, watch};

/// The reads that a node has in flight. Those of the largest cluster fit into one node's queue of incoming requests.
const MAX_READS: usize = replication::MAX_QUEUED_REQUESTS / cluster::MAX_MEMBERS;
/// The reads from one node. The remaining permits keep a slow connection from delaying the streams of other leaders.
const MAX_READS_PER_LEADER: usize = MAX_READS * 3 / 4;

/// The state that the consumers of remote streams share.
#[derive(Debug)]
pub(crate) struct RemoteStreams {
    pub(crate) read_permits: Semaphore,
    /// The permits of each leader for which a read is in progress or waits.
    leader_permits: Mutex<FxHashMap<Option<MemberId>, Arc<Semaphore>>>,
    /// The reads of all shards without a majority take turns. Their remaining replicas can be slow, and must not occupy every permit.
    pub(crate) outage_permit: Semaphore,
    /// The next offset of each stream for which consumers wait. Each entry has a task that polls a replica.
    pub(crate) ends: Mutex<FxHashMap<QueueId, watch::Sender<u64>>>,
}

impl Default for RemoteStreams {
    fn default() -> Self {
        Self {
            read_permits: Semaphore::new(MAX_READS),
            leader_permits: Mutex::default(),
            outage_permit: Semaphore::new(1),
            ends: Mutex::default(),
        }
    }
}

impl RemoteStreams {
    /// The permits for the reads of the shards that a node leads. A read needs one before it waits for [`Self::read_permits`].
    pub(crate) fn permits_of(&self, leader: Option<MemberId>) -> Arc<Semaphore> {
        let mut all = self.leader_permits.lock();
        all.retain(|_, permits| Arc::strong_count(permits) > 1);
        Arc::clone(all.entry(leader).or_insert_with(|| Semaphore::new(MAX_READS_PER_LEADER).into()))
    }
}
