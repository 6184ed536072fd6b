//! Finds the stream protocol consumers and publishers that a restore would affect.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use backup::QueueEntry;
use backup::protocol::{IfExists, RestorePlan};
use queue::QueueId;
use serde_json::Value;
use topology::QueueRecord;

use crate::{Admin, Row};

/// Named stream publishers, each as the stream's ID in the backup and the publisher's reference.
pub(super) type PublisherNames = BTreeSet<(u64, String)>;

pub(super) fn column<'a>(row: &'a Row, name: &str) -> &'a str {
    row.get(name).and_then(Value::as_str).unwrap_or_default()
}

/// The publishing IDs that a merge stores. Without `tracking`, the merged ID might raise the stream's, so all publishers get 0. That
/// can duplicate messages, but it drops none.
fn lowered_ids(merged: &[(String, u64)], tracking: Option<&Value>) -> Vec<(String, u64)> {
    let lowered = |(reference, id): &(String, u64)| match tracking {
        Some(tracking) => (tracking["writers"][reference].as_u64() > Some(*id)).then(|| (reference.clone(), *id)),
        None => Some((reference.clone(), 0)),
    };
    merged.iter().filter_map(lowered).collect()
}

impl Admin {
    /// The number of stream protocol consumers, by the stream's ID in the backup. A shard counts only those of other protocols.
    pub(super) async fn count_stream_consumers(&mut self, plan: &RestorePlan) -> BTreeMap<u64, u64> {
        let streams = plan.manifest.queues.iter();
        let streams = streams.filter(|it| self.target_of(plan, it).is_some_and(|record| record.id.is_stream()));
        let ids: BTreeMap<_, _> = streams.map(|it| ([it.vhost.as_str(), it.name.as_str()], it.id)).collect();
        let rows = if ids.is_empty() { Vec::new() } else { self.stream_consumers().await };
        let mut counts = BTreeMap::new();
        for id in rows.iter().filter_map(|row| ids.get(&["vhost", "stream"].map(|name| column(row, name)))) {
            *counts.entry(*id).or_default() += 1;
        }
        counts
    }

    /// The publishers that use a stream of this cluster with a lower publishing ID than in the backup. With the ID of the backup,
    /// the stream would confirm their next messages and drop them as duplicates.
    ///
    /// `is_replaced` tells whether an interrupted restore can have recreated a stream. Its earlier publishers are then unknown, so all count.
    pub(super) async fn publishers_behind_backup(
        &mut self,
        plan: &RestorePlan,
        is_replaced: impl Fn(QueueId) -> bool,
    ) -> PublisherNames {
        let entries = plan.manifest.queues.iter().filter(|entry| !entry.publishers.is_empty());
        let streams = entries.filter_map(|entry| Some((entry, self.target_of(plan, entry)?)));
        let streams: Vec<_> = streams.filter(|(_, record)| record.id.is_stream()).collect();
        let rows = if streams.is_empty() { Vec::new() } else { self.stream_publishers().await };
        let connected: BTreeSet<_> =
            rows.iter().map(|row| ["vhost", "stream", "reference"].map(|name| column(row, name))).collect();
        let mut behind = PublisherNames::new();
        for (entry, record) in streams {
            // If no replica responds, every publisher counts as behind. That can duplicate messages, but it drops none.
            let tracking = self.tracking_of(&record).await;
            for (reference, id) in &entry.publishers {
                let is_connected = connected.contains(&[&entry.vhost, &entry.name, reference].map(String::as_str));
                let current = tracking.as_ref().map_or(Some(0), |tracking| tracking["writers"][reference].as_u64());
                if current.map_or(is_connected || is_replaced(record.id), |current| current < *id) {
                    behind.insert((entry.id, reference.clone()));
                }
            }
        }
        behind
    }

    /// For each stream of this cluster, the publishers of a merged backup whose ID is lower than the cluster's. They began on a
    /// provisional node and continue from that ID, so the stream would confirm their next messages and drop them as duplicates.
    pub(super) async fn merged_publishers_behind(&mut self, plan: &RestorePlan) -> Vec<(QueueEntry, Arc<QueueRecord>)> {
        let mut streams = Vec::new();
        let is_merge = plan.if_exists == IfExists::Merge;
        for entry in plan.manifest.queues.iter().filter(|entry| is_merge && !entry.publishers.is_empty()) {
            let Some(record) = self.target_of(plan, entry).filter(|record| record.id.is_stream()) else { continue };
            let tracking = self.tracking_of(&record).await.ok();
            let publishers = lowered_ids(&entry.publishers, tracking.as_ref());
            let behind = QueueEntry { offsets: Vec::new(), publishers, ..entry.clone() };
            streams.extend((!behind.publishers.is_empty()).then_some((behind, record)));
        }
        streams
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_merge_leaves_no_publishing_id_above_the_merged_one_and_raises_none() {
        let merged = ["ahead", "behind", "unknown"].map(|reference| (reference.to_owned(), 5));
        let tracking = json!({"writers": {"ahead": 9, "behind": 2}});
        assert_eq!(lowered_ids(&merged, Some(&tracking)), merged[..1]);
        assert_eq!(lowered_ids(&merged, None), merged.map(|(reference, _)| (reference, 0)));
    }
}
