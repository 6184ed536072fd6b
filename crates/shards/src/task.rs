//! Queues in the memory of another node, as this node's clients reach them.

use std::sync::Arc;
use std::time::Duration;

use cluster::MemberId;
use inboxes::ShardInput;
use queue::Batch;
use replication::Cluster;
use runtime::Mailbox;
use tokio::time::Instant;

use crate::forwarder::{Forwarder, return_unseen};
use crate::shard_connections::ShardConnections;
use crate::shards::Shards;
use crate::turns::fails_with_lost_queue;

/// How long requests wait for an owner node that the cluster can reach but this node cannot. A dead node loses its queues sooner.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(12);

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
    /// Since when there has been no connection to the owner node, or when requests last failed for that reason. `None` while connected.
    unreachable_since: Option<Instant>,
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
            peers: ShardConnections::new(crate::disk::Disk::Remote),
            forwarder,
            unsent: 1,
            unreachable_since: Some(Instant::now()),
        }
    }

    /// Runs for as long as the node does.
    pub async fn run(mut self) {
        let mut inputs = Vec::new();
        loop {
            let deadline = self.deadline();
            let take = std::future::poll_fn(|context| self.inbox.poll_take(context, &mut inputs));
            match deadline {
                Some(deadline) => _ = tokio::time::timeout_at(deadline, take).await,
                None => take.await,
            }
            for input in inputs.drain(..) {
                self.take(input);
            }
            self.fail_unanswerable();
            self.unsent = self.forwarder.send_from(self.unsent);
            self.forwarder.go_on(&mut self.peers);
            self.peers.flush(&self.shards, self.shard);
            tokio::task::yield_now().await;
        }
    }

    /// When waiting requests fail; `None` while the owner node is connected or nothing waits.
    fn deadline(&self) -> Option<Instant> {
        self.unreachable_since
            .filter(|_| self.forwarder.is_in_use())
            .map(|since| since + self.shards.cluster().timeouts().scale(UNREACHABLE_TIMEOUT))
    }

    /// Fails requests that the owner node will not answer. While it is connected it answers itself, also for its earlier incarnations.
    fn fail_unanswerable(&mut self) {
        let Some(deadline) = self.deadline() else { return };
        if !self.has_queues() {
            self.forwarder.give_up(fails_with_lost_queue, &mut self.peers);
        } else if deadline <= Instant::now() {
            tracing::warn!(
                "a node with transient queues is unreachable from this node; failing the requests that wait for it"
            );
            self.unreachable_since = Some(Instant::now());
            self.forwarder.give_up(|publish| publish != 0, &mut self.peers);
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
                self.unreachable_since = (!is_up).then(|| self.unreachable_since.unwrap_or_else(Instant::now));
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
