//! Opens and closes this node's replicas to match the [`ShardMap`](replication::ShardMap), and announces its leaderships.

use std::sync::Arc;
use std::time::Duration;

use durable::shard_group;
use replication::{FeatureLevel, NodeMessage};
use shards::Shards;
use storage::Term;
use topology::ShardId;

/// How often a manager checks its shard. This delays a failover for the nodes without a replica.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a leader repeats its announcement, for nodes that have reconnected.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);

/// Manages one durable shard. Each shard has its own task, because closing a replica can wait for a backup.
pub(crate) struct ShardManager {
    shards: Arc<Shards>,
    shard: ShardId,
    /// The term and the time of this node's last announcement.
    announced: Option<(Term, Duration)>,
}

impl ShardManager {
    pub(crate) fn new(shards: Arc<Shards>, shard: ShardId) -> Self {
        Self { shards, shard, announced: None }
    }

    /// Runs until the node exits. The node must have opened its groups.
    pub(crate) async fn run(mut self) {
        loop {
            let is_assigned = self.shards.membership().shard_map().has_replica(self.shard, self.shards.peers().me());
            match (self.shards.groups().status(self.shard), is_assigned) {
                (Some(view), _) if view.leading => self.announce(view.term),
                (Some(_), Some(false)) => self.try_close().await,
                (None, Some(true)) => self.open(),
                _ => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// All nodes receive the announcement, because a member of the group may not have opened its replica yet.
    fn announce(&mut self, term: Term) {
        let peers = self.shards.peers();
        if self.announced.is_some_and(|(known, at)| known == term && peers.now() < at + ANNOUNCE_INTERVAL) {
            return;
        }
        self.announced = Some((term, peers.now()));
        for member in peers.connected() {
            if peers.peer_supports(member, FeatureLevel::OPTIONAL_REPLICAS) {
                peers.send(member, &NodeMessage::Leader { shard: self.shard, term });
            }
        }
    }

    fn open(&self) {
        shards::open_replica(&self.shards, self.shard);
        self.shards.membership().reopen_group(self.shard).expect("a closed group has a valid tombstone");
        tracing::info!(shard = %self.shard, "opened a replica");
    }

    /// Does nothing until the leader has removed this node from the group.
    async fn try_close(&self) {
        let groups = self.shards.groups();
        let Some(leader) = groups.leader(self.shard) else { return };
        let Some(closed) = groups.handle(shard_group(self.shard)).close(leader).await else { return };
        shards::close_replica(&self.shards, self.shard, closed.write_tombstone()).await;
        tracing::info!(shard = %self.shard, "closed a replica");
    }
}
