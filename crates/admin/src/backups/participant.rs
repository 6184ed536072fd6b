//! One node's part of a backup: the captures of some shards, and the extent of their streams.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{anyhow, ensure};
use backup::{QueueEntry, Ranges};
use durable::{Capture, CaptureError, CapturedQueue, shard_group};
use node::Node;
use queue::QueueId;
use shards::PinnedFiles;
use stream::{State, Stream};
use topology::{QueueRecord, ShardId};

use super::capture::{all_queues, describe};
use super::copy::Messages;
use super::{on_thread, read_barrier};

/// Shards that have taken their snapshots, and record new messages.
pub(super) struct StartedCapture {
    shards: Vec<ShardId>,
    captures: Vec<Arc<Capture>>,
    stream_states: BTreeMap<QueueId, State>,
    pinned: PinnedFiles,
}

/// The captured queues, and the locations of their messages.
pub(super) struct FinishedCapture {
    pub(super) queues: Vec<(QueueEntry, Messages)>,
    pub(super) pinned: PinnedFiles,
}

/// The queues of these shards, each with its virtual host and its shard.
fn queues_of(node: &Node, shards: &[ShardId]) -> Vec<(String, Arc<QueueRecord>, ShardId)> {
    let with_shard = |(vhost, record): (String, Arc<QueueRecord>)| {
        let shard = record.location.shard().filter(|shard| shards.contains(shard))?;
        Some((vhost, record, shard))
    };
    all_queues(node).into_iter().filter_map(with_shard).collect()
}

impl StartedCapture {
    /// Takes the snapshots. The pinned files also keep the replicas from being deleted.
    pub(super) async fn new(node: &Node, shards: Vec<ShardId>) -> Self {
        let pinned = node.shards().pin_files();
        // A publishing ID is read before the second barrier, so that the stream has the messages that it covers.
        let streams = queues_of(node, &shards).into_iter().filter(|(_, record, _)| record.id.is_stream());
        let stream_states = streams.map(|(_, record, _)| (record.id, node.shards().stream(&record).state())).collect();
        Self { captures: node.shards().start_captures(&shards).await, shards, stream_states, pinned }
    }

    /// Ends the recording after a read barrier. All participants must have taken their snapshots. Also returns the manifest's entries.
    pub(super) async fn finish(self, node: &Node) -> anyhow::Result<(Vec<QueueEntry>, FinishedCapture)> {
        let Self { shards, captures, mut stream_states, pinned } = self;
        read_barrier(node, &shards).await?;
        let mut captured = on_thread(move || finish_all(captures))?.await?;
        let (mut entries, mut queues) = (Vec::new(), Vec::new());
        for (vhost, record, shard) in queues_of(node, &shards) {
            let mut entry = describe(QueueEntry::default(), &vhost, &record);
            let messages = if record.id.is_stream() {
                let state = stream_states.remove(&record.id).unwrap_or_default();
                capture_stream(&node.shards().stream(&record), &state, &mut entry)
            } else {
                let queue = captured.remove(&record.id).unwrap_or_default();
                (entry.live, entry.next) = (Ranges(queue.live), queue.next_sequence);
                let attempts = queue.attempts.into_iter();
                entry.attempts = attempts.map(|(first, end, it)| (first, end, it.acquired, it.failed)).collect();
                Messages::Queue { group: shard_group(shard), chunks: queue.chunks }
            };
            let (attempts, publishers, offsets) = Default::default();
            queues.push((QueueEntry { attempts, publishers, offsets, ..entry.clone() }, messages));
            entries.push(entry);
        }
        // A replica that was deleted before its files were pinned has empty streams.
        let is_stored = |shard: &ShardId| node.shards().has_replica(*shard);
        ensure!(shards.iter().all(is_stored), "a replica has moved to another node; try again");
        ensure!(!node.shards().failure().is_set(), "this node has failed, and its streams can be incomplete");
        Ok((entries, FinishedCapture { queues, pinned }))
    }
}

fn finish_all(captures: Vec<Arc<Capture>>) -> anyhow::Result<BTreeMap<QueueId, CapturedQueue>> {
    let mut queues = BTreeMap::new();
    for capture in captures {
        queues.append(&mut capture.finish().map_err(|error| match error {
            CaptureError::Interrupted => anyhow!("this node was catching up with the cluster; try again"),
            CaptureError::Overflow => anyhow!("this node is too far behind the publishers; try again"),
        })?);
    }
    Ok(queues)
}

fn capture_stream(stream: &Arc<Stream>, State { tracking, .. }: &State, entry: &mut QueueEntry) -> Messages {
    let logged_end = stream.logged_end();
    let copy = stream.copy();
    let mut offsets = copy.offsets();
    (entry.publishers, entry.offsets) = (sorted(tracking.publishers()), sorted(tracking.offsets()));
    if logged_end > offsets.end {
        tracing::warn!(stream = entry.name.as_str(), "the backup omits messages that wait for disk space");
        // The copy reports these messages as missing. Any publishing ID can cover one of them, and the restored
        // stream would then drop it as a duplicate when its publisher sends it again.
        offsets.end = logged_end;
        entry.publishers.clear();
    }
    entry.next = offsets.end;
    entry.live.0.extend((!offsets.is_empty()).then_some((offsets.start, offsets.end)));
    Messages::Stream(copy)
}

fn sorted<'a>(references: impl Iterator<Item = (&'a [u8], u64)>) -> Vec<(String, u64)> {
    let mut list: Vec<_> =
        references.map(|(name, value)| (String::from_utf8_lossy(name).into_owned(), value)).collect();
    list.sort_unstable();
    list
}
