//! The load of each durable shard, and the choice of a shard for a new queue.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use cluster::MemberId;
use durable::shard_group;
use topology::LeaderLocator;

use super::Cluster;

/// Assigned queues that have not appeared after this time no longer count: their declarations have failed.
const DECLARE_TIMEOUT: Duration = Duration::from_secs(2);

/// The load of a durable shard. Every replica applies every entry, so each node measures all shards.
#[derive(Debug, Default)]
pub struct ShardLoad {
    queues: AtomicU64,
    /// Queues that this node has assigned to the shard and that do not exist yet.
    declaring: AtomicU64,
    messages: AtomicU64,
}

impl ShardLoad {
    /// Sets the number of queues. Only the replica calls it.
    pub fn set_queues(&self, count: usize) {
        let (count, before) = (count as u64, self.queues());
        if count != before {
            self.queues.store(count, Relaxed);
            let created = count.saturating_sub(before);
            let _ = self.declaring.fetch_update(Relaxed, Relaxed, |declaring| Some(declaring.saturating_sub(created)));
        }
    }

    /// Counts published messages.
    pub fn add_messages(&self, count: u64) {
        self.messages.fetch_add(count, Relaxed);
    }

    /// The number of queues and streams.
    pub fn queues(&self) -> u64 {
        self.queues.load(Relaxed)
    }

    /// The number of published messages that this node has applied since it started.
    pub fn messages(&self) -> u64 {
        self.messages.load(Relaxed)
    }
}

impl Cluster {
    /// The load of a durable shard.
    pub fn shard_load(&self, shard: u32) -> &ShardLoad {
        &self.shard_loads[shard as usize]
    }

    /// The durable shard for a new queue.
    pub fn shard_for_new_queue(&self, locator: LeaderLocator) -> u32 {
        let mut assigned_at = self.queue_assigned_at.lock();
        let now = self.now();
        if now.saturating_sub(std::mem::replace(&mut *assigned_at, now)) > DECLARE_TIMEOUT {
            self.shard_loads.iter().for_each(|load| load.declaring.store(0, Relaxed));
        }
        let shard = match locator {
            LeaderLocator::ClientLocal => self.next_local_shard(),
            LeaderLocator::Balanced => self.least_loaded_shard(),
        };
        self.shard_load(shard).declaring.fetch_add(1, Relaxed);
        shard
    }

    /// The shards that this node leads, in turn; all shards if it leads none.
    fn next_local_shard(&self) -> u32 {
        let shards = self.inboxes.durable_shards;
        let turn = self.next_queue.fetch_add(1, Relaxed);
        let leads = |shard: &u32| self.view(shard_group(*shard)).is_some_and(|view| view.leading);
        let led: Vec<u32> = (0..shards).filter(leads).collect();
        if led.is_empty() { turn % shards } else { led[turn as usize % led.len()] }
    }

    /// The shard with the fewest queues, on the node with the fewest queues. A shard counts for its preferred leader, so a short outage
    /// does not skew the lasting distribution.
    fn least_loaded_shard(&self) -> u32 {
        let leaders = self.preferred_leaders();
        let leader_of = |shard: u32| leaders.get(shard as usize).copied();
        let counts: Vec<u64> =
            self.shard_loads.iter().map(|load| load.queues() + load.declaring.load(Relaxed)).collect();
        let shards = 0..self.inboxes.durable_shards;
        let of_node = |node: Option<MemberId>| -> u64 {
            shards.clone().filter(|shard| leader_of(*shard) == node).map(|shard| counts[shard as usize]).sum()
        };
        shards.clone().min_by_key(|shard| (of_node(leader_of(*shard)), counts[*shard as usize])).unwrap_or(0)
    }
}
