//! A client that sends ops directly to the shards, for tests whose ops or interleavings a session cannot produce.

use std::sync::Arc;

use bytes::Bytes;
use inboxes::{ConnectionHandle, Event, ShardSlot};
use queue::{ConsumerId, QueueId, Targets};
use shards::{Record, Staging};

use crate::world::World;

pub(super) struct ShardClient {
    host: usize,
    handle: Arc<ConnectionHandle>,
    pub(super) staging: Staging,
}

impl ShardClient {
    pub(super) fn new(world: &World, host: usize) -> Self {
        let node = &world.process(host).expect("the node is running").node;
        let handle = ConnectionHandle::new(node.connections().new_id());
        Self { host, staging: Staging::new(handle.id.0), handle }
    }

    pub(super) fn id(&self) -> u64 {
        self.handle.id.0
    }

    /// The client's only consumer.
    pub(super) fn consumer(&self) -> ConsumerId {
        ConsumerId { connection: self.id(), local: 1 }
    }

    pub(super) fn enqueue(&mut self, shard: ShardSlot, queue: QueueId, record: Record) {
        let Record { bytes, envelope_bytes, properties_bytes } = record;
        self.staging.enqueue_own(shard, Targets::One(queue), Bytes::from(bytes), envelope_bytes, properties_bytes, 0);
    }

    /// Sends the staged ops.
    pub(super) fn flush(&mut self, world: &World) {
        let process = world.process(self.host).expect("the node is running");
        process.within(|process| self.staging.flush(process.node.shards(), &self.handle, false, drop));
    }

    pub(super) fn take_events(&self) -> Vec<Event> {
        let mut events = Vec::new();
        self.handle.mailbox.take(&mut events);
        events
    }
}
