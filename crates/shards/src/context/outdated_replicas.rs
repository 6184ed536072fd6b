//! Detects the local replicas that are far behind their leaders. A catch-up can take hours, so reads of such a shard go to other nodes,
//! as on a node without a replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use inboxes::FeatureLevel;
use parking_lot::RwLock;
use storage::Index;
use topology::{QueueLocation, ShardId};

use super::ShardContext;

/// How often the replicas are compared with their leaders.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A replica becomes outdated when it has lacked a committed entry for this long. Readers wait for a shorter catch-up, such as that
/// after a restart.
const OUTDATED_LAG: Duration = Duration::from_secs(3);
/// It is current again below this lag. The gap keeps readers from moving back and forth.
const CURRENT_LAG: Duration = Duration::from_secs(1);

/// The shards whose local replica is outdated.
#[derive(Debug, Default)]
pub(crate) struct OutdatedReplicas(RwLock<BTreeSet<ShardId>>);

impl OutdatedReplicas {
    pub(crate) fn contains(&self, shard: ShardId) -> bool {
        self.0.read().contains(&shard)
    }
}

/// Measures the lag of one follower in time.
#[derive(Default)]
struct Lag {
    /// A committed index that the log lacks, and when that was first observed.
    missing: Option<(Index, Duration)>,
    /// When the follower last had a connected leader.
    measured_at: Duration,
    is_outdated: bool,
}

impl Lag {
    fn update(&mut self, last: Index, leader_commit: Index, now: Duration) {
        self.measured_at = now;
        match self.missing {
            _ if last >= leader_commit => *self = Self::default(),
            Some((index, since)) if last < index => self.is_outdated |= now - since >= OUTDATED_LAG,
            reached => {
                self.is_outdated &= reached.is_some_and(|(_, since)| now - since >= CURRENT_LAG);
                self.missing = Some((leader_commit, now));
            }
        }
    }
}

/// Runs until the node exits. A replica that stays without a connected leader counts as current, because it can be the best one left.
pub async fn watch_replica_lag(context: Arc<ShardContext>) {
    let (peers, mut lags) = (context.peers(), BTreeMap::<ShardId, Lag>::new());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let sources = if peers.all_support(FeatureLevel::PARTIAL_REPLICATION) { peers.connected() } else { Vec::new() };
        for shard in context.table().shard_ids() {
            let lag = lags.entry(shard).or_default();
            match context.groups().status(shard) {
                Some(view) if view.leader.is_some_and(|it| sources.contains(&it)) => {
                    lag.update(view.last, view.leader_commit, peers.now());
                }
                // An election does not change the state.
                Some(view) if !view.leading && peers.now() < lag.measured_at + OUTDATED_LAG => {}
                _ => *lag = Lag::default(),
            }
            if lag.is_outdated != context.outdated_replicas.contains(shard) {
                set_outdated(&context, shard, lag.is_outdated);
            }
        }
    }
}

/// Records the change, and then notifies the consumers of the shard's streams.
fn set_outdated(context: &ShardContext, shard: ShardId, is_outdated: bool) {
    let mut outdated = context.outdated_replicas.0.write();
    let _ = if is_outdated { outdated.insert(shard) } else { outdated.remove(&shard) };
    drop(outdated);
    for (id, _) in context.directory().queues_at(QueueLocation::Durable(shard)) {
        let Some(stream) = context.store().streams().find(id.0).filter(|_| id.is_stream()) else { continue };
        stream.set_outdated(is_outdated);
        if is_outdated {
            context.stream_users().replica_closed(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a follower is outdated after each second, while its leader commits ten entries per second.
    fn outdated_by_second(last_indexes: &[u64]) -> Vec<bool> {
        let mut lag = Lag::default();
        let update = |(second, last): (u64, &u64)| {
            lag.update(Index(*last), Index(100 + second * 10), Duration::from_secs(second));
            lag.is_outdated
        };
        (0..).zip(last_indexes).map(update).collect()
    }

    #[test]
    fn a_follower_that_is_always_slightly_behind_stays_current() {
        assert_eq!(outdated_by_second(&[95, 105, 115, 125, 135]), [false; 5]);
    }

    #[test]
    fn a_follower_is_outdated_until_it_has_caught_up_with_new_entries_too() {
        assert_eq!(outdated_by_second(&[0, 30, 60, 90, 120, 150]), [false, false, false, true, true, false]);
    }
}
