//! Tells all nodes about the shards that this node leads, once the nodes outnumber the replication factor or shards have records.
//!
//! A node without a replica learns its leader from these announcements, and the planner learns that a move is complete.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use replication::{FeatureLevel, NodeMessage, ShardStatus};
use shards::Shards;
use topology::ShardId;

/// The longest time between two announcements. A new leader, configuration or link causes one at once.
const MAX_INTERVAL: Duration = Duration::from_millis(500);
/// How long the measured size of a shard is used. Measuring it visits every queue.
const SIZE_TTL: Duration = Duration::from_secs(2);

/// Runs until the node exits.
pub(crate) async fn announce_shards(shards: Arc<Shards>) {
    let (peers, groups, mut changes) = (shards.peers(), shards.groups(), shards.membership().watch_placement());
    while !shards.membership().needs_announcements() {
        if changes.changed().await.is_err() {
            return;
        }
    }
    let (mut sizes, mut measured_at) = (BTreeMap::new(), peers.now());
    loop {
        if peers.now() >= measured_at + SIZE_TTL {
            (sizes, measured_at) = (BTreeMap::new(), peers.now());
        }
        let statuses: Vec<_> = shards.table().shard_ids().filter_map(|it| status(&shards, it, &mut sizes)).collect();
        if !statuses.is_empty() {
            statuses.iter().for_each(|status| groups.status_announced(peers.me(), status.clone()));
            let message = NodeMessage::Shards(statuses).encode();
            for member in peers.connected() {
                if peers.peer_supports(member, FeatureLevel::PARTIAL_REPLICATION) {
                    peers.send_encoded(member, message.clone());
                }
            }
        }
        let _ = tokio::time::timeout(MAX_INTERVAL.min(peers.election_timeout() / 2), groups.status_changed()).await;
    }
}

/// `None` unless this node leads the shard.
fn status(shards: &Shards, shard: ShardId, sizes: &mut BTreeMap<ShardId, u64>) -> Option<ShardStatus> {
    let (view, load) = (shards.groups().status(shard).filter(|view| view.leading)?, shards.table().load(shard));
    Some(ShardStatus {
        shard,
        term: view.term,
        committed: view.committed,
        configured_at: view.configured_at,
        lagging: view.lagging.clone(),
        configuration: view.configuration,
        queues: load.queues(),
        bytes: *sizes.entry(shard).or_insert_with(|| shards.replica_bytes(shard).unwrap_or(0)),
        messages: load.messages(),
    })
}
