//! What nodes have on disk of their queues, told in a way that is the same on all of them.

use std::collections::BTreeMap;
use std::path::Path;

use queue::{QueueId, Returned, Sequence};
use shards::replica_snapshot;

use crate::world::World;

/// A queue, without where its messages lie.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Queue {
    next: Sequence,
    /// The messages that are there.
    pub(super) messages: Vec<u64>,
    returned: Vec<(Sequence, Returned)>,
}

/// The state of all durable shards, each after so many entries.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Replicas {
    pub(super) applied: Vec<u64>,
    pub(super) queues: BTreeMap<QueueId, Queue>,
    runs: Vec<BTreeMap<u64, u64>>,
}

/// The snapshots of one replica of each shard. `rank` selects among its replicas, and wraps around.
pub(super) fn of(world: &World, rank: usize) -> Replicas {
    let mut replicas = Replicas::default();
    for shard in world.shards() {
        let hosts = world.replica_hosts(shard);
        let bytes =
            world.hosts[hosts[rank % hosts.len()]].fs.contents(&replica_snapshot::path(Path::new("data"), shard));
        let restored = bytes
            .map(|bytes| replica_snapshot::decode(&bytes, |_| durable::follower_settings()).expect("a whole state"));
        let restored = restored.unwrap_or_default();
        replicas.applied.push(restored.applied);
        replicas.runs.push(restored.runs.batches.into_iter().collect());
        for (id, machine) in restored.shard.queues() {
            let alive = machine.chunks().flat_map(|chunk| machine.live_in(&chunk));
            let messages = alive.flat_map(|(first, last)| first..=last).collect();
            let returned = machine.returned().collect();
            replicas.queues.insert(id, Queue { next: machine.next_sequence(), messages, returned });
        }
    }
    replicas
}
