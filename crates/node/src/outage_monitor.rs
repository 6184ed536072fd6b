//! Finds the durable shards that have no majority, so that the memory which waits for them is limited.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use durable::{METADATA, shard_group};
use inboxes::{Connections, Event};
use shards::Shards;

use crate::settings::Settings;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A shard is unavailable after this time without a majority. An inter-node connection that was only reset returns sooner.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(1);
/// The messages for all unavailable shards may take this fraction of the memory high watermark.
const WATERMARKS_PER_BUDGET: u64 = 8;
/// The budget under a watermark that an operator has lowered to block publishers.
const MIN_BUDGET_BYTES: u64 = 8 << 20;

/// Runs until the node exits.
pub(crate) async fn monitor_outages(shards: Arc<Shards>, connections: Arc<Connections>, settings: Arc<Settings>) {
    let (peers, table, mut lost_at) = (shards.peers(), shards.table(), BTreeMap::new());
    let timeout = peers.timeouts().scale(OUTAGE_TIMEOUT);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let (now, mut unavailable) = (peers.now(), Vec::new());
        // Without the metadata, the node has no working shard to protect. Its publishes all wait, and the memory alarm limits them.
        let is_serving = shards.membership().has_writable_quorum(METADATA);
        for shard in table.shard_ids() {
            let slot = table.durable_slot(shard);
            if !is_serving || shards.membership().has_writable_quorum(shard_group(shard)) {
                lost_at.remove(&slot);
            } else if now.saturating_sub(*lost_at.entry(slot).or_insert(now)) >= timeout {
                unavailable.push(slot);
            }
        }
        let budget = (settings.memory_high_watermark_bytes.bytes() / WATERMARKS_PER_BUDGET).max(MIN_BUDGET_BYTES);
        let has_new_outage = unavailable.iter().any(|slot| !shards.outages().contains(*slot));
        shards.outages().report(table, &unavailable, usize::try_from(budget).unwrap_or(usize::MAX));
        if has_new_outage {
            // A connection that already waits for the shard must begin to watch for a disconnect.
            connections.tell_all(|| Event::Alarm);
        }
    }
}
