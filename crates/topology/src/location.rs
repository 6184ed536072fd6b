//! Where a queue's messages are.

use std::fmt;

/// Identifies a durable shard. IDs count from 0, and are the same on all nodes and on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u32);

impl ShardId {
    /// The most durable shards of a cluster. Each is a Raft group with its own heartbeats, timers and task.
    pub const MAX_COUNT: u32 = 256;

    /// The IDs in a cluster with `count` durable shards.
    pub fn all(count: u32) -> impl ExactSizeIterator<Item = Self> + Clone {
        (0..count).map(Self)
    }

    /// The position in a list of all durable shards.
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The shard that owns a queue, as seen from this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum QueueLocation {
    /// This node's in-memory shard with this index.
    LocalMemory(u32),
    /// A replicated shard.
    Durable(ShardId),
    /// The memory of the node with this member ID. That includes earlier incarnations of this node.
    RemoteMemory(u64),
}

impl QueueLocation {
    /// The durable shard, or `None` for an in-memory queue.
    pub fn shard(self) -> Option<ShardId> {
        match self {
            Self::Durable(shard) => Some(shard),
            Self::LocalMemory(_) | Self::RemoteMemory(_) => None,
        }
    }

    /// Whether the queue is on a durable shard.
    pub fn is_durable(self) -> bool {
        matches!(self, Self::Durable(_))
    }

    /// Whether the queue is in the memory of another node.
    pub fn is_remote(self) -> bool {
        matches!(self, Self::RemoteMemory(_))
    }
}
