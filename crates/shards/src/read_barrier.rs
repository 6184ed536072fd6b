//! A read barrier for stream consumers.
//!
//! The replica of a consumer's node can be behind the leader. A start position that is relative to the end of the stream is
//! resolved only after that replica has applied everything that was confirmed before the subscription.

use std::time::Duration;

use bytes::Bytes;
use durable::shard_group;
use inboxes::{ClientInput, ConnectionHandle, ReplicaInput, ShardInput, ShardSlot};
use queue::{Batch, Enqueue, MessageRef, Op, QueueId, Targets};
use stream::{OffsetSpec, Record};
use tokio::sync::oneshot;
use topology::{ConnectionId, QueueRecord, ShardId};

use crate::context::outdated_replicas::POLL_INTERVAL;
use crate::shards::Shards;

/// A replica that needs longer is far behind, and the consumer is better served by another node.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(30);

impl Shards {
    /// Whether `from` could resolve to an earlier offset on this node than on the leader.
    pub fn needs_stream_barrier(&self, record: &QueueRecord, from: OffsetSpec) -> bool {
        let depends_on_end = match from {
            OffsetSpec::First => false,
            OffsetSpec::Offset(offset) => offset > self.stream(record).status().next_offset,
            OffsetSpec::Last | OffsetSpec::Next | OffsetSpec::Timestamp(_) => true,
        };
        let is_current = || record.location.shard().is_some_and(|id| self.is_current_leader(id));
        depends_on_end && !self.peers().is_single_node() && !is_current()
    }

    /// Whether this node leads a shard and has applied all committed entries. A new leader can still be applying its predecessor's.
    pub fn is_current_leader(&self, id: ShardId) -> bool {
        let groups = self.groups();
        groups.has_lease(shard_group(id)) && groups.status(id).is_some_and(|view| view.applied >= view.committed)
    }

    /// Sends an empty record through the stream's log and waits until this node has applied it. `id` is an unused connection id.
    /// Returns `false` on timeout, or when the replica becomes outdated.
    pub async fn stream_barrier(&self, id: ConnectionId, shard: ShardSlot, stream: QueueId) -> bool {
        let record = Bytes::from(Record::boundary());
        let len = u32::try_from(record.len()).expect("an empty record has a few bytes");
        let message = MessageRef { buffer: 0, start: 0, len, envelope_bytes: 0, properties_bytes: 0 };
        let ops = vec![Op::Enqueue(Enqueue::plain(Targets::One(stream), message))];
        let batch = Batch { connection: id.0, number: 1, ops, buffers: vec![record], ..Batch::default() };
        let (done, applied) = oneshot::channel();
        self.mailbox(shard).send(ShardInput::Client(ClientInput::Register(ConnectionHandle::new(id))));
        let _registration = Registration { shards: self, shard, id };
        self.mailbox(shard).send(ShardInput::Replica(ReplicaInput::ReadBarrier(Box::new(batch), done)));
        let becomes_outdated = async {
            let is_outdated = |id| self.outdated_replicas.contains(id) && !self.reads_locally(id);
            while !self.table().shard_id(shard).is_some_and(is_outdated) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            result = tokio::time::timeout(BARRIER_TIMEOUT, applied) => matches!(result, Ok(Ok(()))),
            () = becomes_outdated => false,
        }
    }
}

/// Unregisters the barrier's connection, also when the wait is cancelled.
struct Registration<'a> {
    shards: &'a Shards,
    shard: ShardSlot,
    id: ConnectionId,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.shards.mailbox(self.shard).send(ShardInput::Client(ClientInput::Unregister(self.id.0)));
    }
}
