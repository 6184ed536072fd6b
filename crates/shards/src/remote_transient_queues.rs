//! Queues in the memory of another node, as this node's clients reach them.

use std::sync::Arc;

use cluster::MemberId;
use inboxes::ShardInput;
use queue::Batch;
use replication::Cluster;
use runtime::Mailbox;

use crate::forwarder::{Forwarder, return_unseen};
use crate::shard_connections::ShardConnections;
use crate::shards::Shards;

/// The task for one other node.
pub struct RemoteTransientQueues {
    shards: Arc<Shards>,
    cluster: Arc<Cluster>,
    shard: u32,
    inbox: Arc<Mailbox<ShardInput>>,
    peers: ShardConnections,
    forwarder: Forwarder,
    /// Batches from this number on were not sent.
    unsent: u64,
    is_linked: bool,
}

impl RemoteTransientQueues {
    /// For the other node that has this place among the shards.
    pub fn new(shards: Arc<Shards>, cluster: Arc<Cluster>, shard: u32) -> Self {
        let inbox = shards.shard_inbox(shard as usize);
        let forwarder = Forwarder::new(Arc::clone(&cluster), shard, 0);
        Self {
            shards,
            cluster,
            shard,
            inbox,
            peers: ShardConnections::new(None),
            forwarder,
            unsent: 1,
            is_linked: false,
        }
    }

    /// Runs for as long as the node does.
    pub async fn run(mut self) {
        let mut inputs = Vec::new();
        loop {
            std::future::poll_fn(|context| self.inbox.poll_take(context, &mut inputs)).await;
            for input in inputs.drain(..) {
                self.take(input);
            }
            // While the owner node is connected it answers itself, also for queues of its earlier incarnations.
            if !self.is_linked && self.forwarder.is_in_use() && !self.has_queues() {
                self.forwarder.give_up(&mut self.peers);
            }
            self.unsent = self.forwarder.send_from(self.unsent);
            self.forwarder.go_on(&mut self.peers);
            self.peers.flush(&self.shards, self.shard);
            tokio::task::yield_now().await;
        }
    }

    /// Whether the metadata has any queue in the memory of this node.
    fn has_queues(&self) -> bool {
        let vhosts = self.shards.directory().vhosts();
        vhosts.iter().any(|vhost| vhost.read().all_queues().any(|record| record.shard == self.shard))
    }

    fn take(&mut self, input: ShardInput) {
        match input {
            ShardInput::Batch(mut batch) => {
                return_unseen(&mut self.forwarder, &mut batch, &mut self.peers);
                self.forwarder.keep(batch);
            }
            ShardInput::Ops(ops) => {
                self.forwarder.keep(Batch { connection: 0, number: 0, urgent: false, ops, buffers: Vec::new() });
            }
            ShardInput::Register(handle) => self.peers.register(handle),
            ShardInput::Unregister(connection) => self.end(connection),
            ShardInput::Limit(consumer, share) => self.forwarder.limit(consumer, share, &mut self.peers),
            ShardInput::FromLeader { from, session, events } => {
                self.forwarder.hear(from, session, events, &mut self.peers);
            }
            ShardInput::Link { member, is_up } if self.cluster.transient_shard_of(member) == self.shard => {
                self.is_linked = is_up;
                if is_up {
                    self.connect(Some(member));
                }
            }
            _ => {}
        }
    }

    fn connect(&mut self, home: Option<MemberId>) {
        self.forwarder.connect(home, &mut self.peers);
        self.unsent = self.forwarder.send_from(u64::MAX);
    }

    fn end(&mut self, connection: u64) {
        self.unsent = self.forwarder.send_from(self.unsent);
        self.forwarder.end(connection);
        self.peers.flush(&self.shards, self.shard);
        self.peers.unregister(connection);
    }
}
