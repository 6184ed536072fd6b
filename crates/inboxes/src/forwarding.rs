//! How shards are addressed, and the requests that a forwarder sends to a shard's leader.

use queue::{Batch, ConsumerId, Holding};
use topology::ShardId;

/// A shard's position in this node's shard table. Slots are dense, and are never stored or sent to another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardSlot(u32);

impl ShardSlot {
    /// The inverse of [`Self::index`].
    pub const fn from_index(index: usize) -> Self {
        Self(index as u32)
    }

    /// The position in a vector that has one element per slot.
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

/// Identifies a shard in the messages between its leader and a forwarder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ShardAddress {
    /// The in-memory shard of the leader's node.
    Memory,
    /// A replicated shard.
    Durable(ShardId),
}

/// A request from a forwarder to a shard's leader.
#[derive(Debug)]
#[expect(missing_docs, reason = "the text of a variant says what its fields are")]
pub enum Request {
    /// Starts a session, and replaces the state of the forwarder's earlier sessions.
    Hello {
        /// The incarnation of the forwarder's node. Batches are numbered within it.
        run: u64,
        /// The term of the leader for which the session is meant. `None` for an in-memory shard, and between different releases.
        term: Option<u64>,
        /// The forwarder's consumers and their unacknowledged messages.
        holdings: Vec<Holding>,
        /// The credit of those consumers that have a link or a channel limit. Empty for a leader that does not enforce credit.
        credits: Vec<(ConsumerId, u32)>,
        /// The connections whose delivery window is full. The leader counts a whole window as outstanding for each of them.
        full_windows: Vec<u64>,
    },
    /// A consumer accepts this many deliveries in the session, counted from its first credit. The count wraps around.
    Credit { consumer: ConsumerId, limit: u32 },
    /// Ops of a connection, under the forwarder's batch number.
    Batch(Batch),
    /// A connection has closed and has released its messages.
    Ended { connection: u64 },
    /// A connection has written this many bytes of deliveries to its socket.
    Taken { connection: u64, bytes: u64 },
}
