//! The manifest: the definitions, and the messages that each queue had at the time of the backup.

use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, io};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::RetainedMessage;
use crate::frame::{Kind, Span, Writer};
use crate::progress::report;

/// The most incomplete backups beside a complete one. It bounds their disk space if corruption keeps spreading.
const MAX_ASIDE: u32 = 100;

/// The `missing` range of a queue whose shard had no majority. No message has this number. Earlier releases take it for a corrupt
/// message, so they also report the backup as incomplete.
const UNAVAILABLE: (u64, u64) = (u64::MAX - 1, u64::MAX);

/// The messages that a node could not read, by queue ID.
pub type Missing = BTreeMap<u64, Ranges>;

/// The table of contents of a backup.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    /// The release that wrote the backup.
    pub product_version: String,
    /// Identifies the cluster, so that an incremental backup continues only its own predecessor.
    pub cluster_id: String,
    /// The cluster's name, for operators.
    pub cluster_name: String,
    /// The time of the backup in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The number of transient queues, whose messages are not backed up.
    pub transient_queues: u64,
    /// The document that `export_definitions` writes.
    pub definitions: Value,
    /// The durable queues and streams.
    pub queues: Vec<QueueEntry>,
    /// The retained MQTT messages. Backups of earlier releases have none.
    #[serde(default)]
    pub retained: Vec<RetainedMessage>,
    /// The number of retained messages that exceeded [`crate::MAX_RETAINED_BYTES`].
    #[serde(default)]
    pub omitted_retained: u64,
    /// A restore was running or interrupted, so queues can lack messages.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unfinished_restore: bool,
    /// The data files of a backup directory, oldest first.
    pub files: Vec<DataFile>,
}

/// A queue, a stream, or one of the internal queues of a delayed exchange.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueEntry {
    /// The ID by which blocks refer to it.
    pub id: u64,
    /// Its virtual host.
    pub vhost: String,
    /// Its name, or that of the delayed exchange.
    pub name: String,
    /// Its type.
    pub kind: QueueKind,
    /// Whether it has a dead letter exchange, or has had one.
    pub dead_letters: bool,
    /// The sequence numbers or offsets of its messages.
    pub live: Ranges,
    /// The messages that were corrupt on the node, or waited for disk space. They are not in `live`.
    #[serde(default, skip_serializing_if = "Ranges::is_empty")]
    pub missing: Ranges,
    /// The delivery counts: sorted half-open ranges of sequence numbers, each with its returns and the failures among them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attempts: Vec<(u64, u64, u32, u32)>,
    /// The sequence number or offset of its next message.
    pub next: u64,
    /// The messages below this number were copied by earlier backups.
    pub copied_from: u64,
    /// A stream's named publishers with their last publishing IDs.
    pub publishers: Vec<(String, u64)>,
    /// A stream's named consumers with their stored offsets.
    pub offsets: Vec<(String, u64)>,
}

/// The type of a [`QueueEntry`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QueueKind {
    /// A classic or quorum queue.
    #[default]
    Queue,
    /// A stream.
    Stream,
    /// The internal queue of a delayed exchange for this range of delays.
    Delayed(u8),
}

impl QueueEntry {
    /// Records that the backup has none of its messages, and that their number is unknown.
    pub fn mark_unavailable(&mut self) {
        self.missing = Ranges(vec![UNAVAILABLE]);
    }

    /// Whether its shard had no majority during the backup.
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        self.missing.0 == [UNAVAILABLE]
    }

    /// The order of a restore. Queues that send messages to other queues come last, so that dead-lettered and delayed messages do not
    /// overtake restored ones.
    #[must_use]
    pub fn phase(&self) -> u8 {
        match self.kind {
            QueueKind::Stream => 0,
            QueueKind::Queue => 1 + u8::from(self.dead_letters),
            QueueKind::Delayed(_) => 3,
        }
    }

    /// How often a message was returned, and how many of these returns were failures.
    #[must_use]
    pub fn attempts_of(&self, sequence: u64) -> (u32, u32) {
        let range = self.attempts.get(self.attempts.partition_point(|range| range.1 <= sequence));
        range.filter(|range| range.0 <= sequence).map_or((0, 0), |range| (range.2, range.3))
    }

    /// The offset that a stream's message gets in a restore. A stream cannot have gaps, so messages move up by the number of missing ones
    /// that follow them. A consumer that resumes at an original offset can then repeat messages, but it skips none.
    #[must_use]
    pub fn restored_offset(&self, offset: u64) -> u64 {
        offset.saturating_add(self.missing.count_within(offset.saturating_add(1), u64::MAX))
    }

    pub(crate) fn type_name(&self) -> &'static str {
        match self.kind {
            QueueKind::Queue => "queue",
            QueueKind::Stream => "stream",
            QueueKind::Delayed(_) => "delayed exchange",
        }
    }
}

impl fmt::Display for QueueEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} '{}' in vhost '{}'", self.type_name(), self.name.escape_debug(), self.vhost.escape_debug())
    }
}

/// A file with blocks in a backup directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataFile {
    /// The number in the file's name. The manifest has no paths, so it cannot refer to a file outside the directory.
    pub(crate) number: u64,
    pub(crate) bytes: u64,
    /// The checksum in the file's end frame.
    pub(crate) checksum: u32,
    /// The queues that use the file. Blocks of other queues are obsolete.
    pub(crate) extents: Vec<Extent>,
}

/// The blocks of one queue in one file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Extent {
    #[serde(flatten)]
    pub(crate) span: Span,
    pub(crate) bytes: u64,
}

/// A set of numbers, as sorted and disjoint half-open ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ranges(pub Vec<(u64, u64)>);

impl Ranges {
    /// The parts of the set from `first` up to, but not including, `end`.
    pub fn within(&self, first: u64, end: u64) -> impl Iterator<Item = (u64, u64)> {
        let skipped = self.0.partition_point(|range| range.1 <= first);
        let clipped = self.0[skipped..].iter().map(move |range| (range.0.max(first), range.1.min(end)));
        clipped.take_while(|range| range.0 < range.1)
    }

    /// How many numbers the set has from `first` up to, but not including, `end`.
    #[must_use]
    pub fn count_within(&self, first: u64, end: u64) -> u64 {
        self.within(first, end).map(|(first, end)| end - first).sum()
    }

    /// How many numbers the set has.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count_within(0, u64::MAX)
    }

    /// Whether the set has no number.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a range that starts at or after the end of the set.
    pub fn push(&mut self, first: u64, end: u64) {
        match self.0.last_mut() {
            _ if first >= end => {}
            Some(last) if last.1 == first => last.1 = end,
            _ => self.0.push((first, end)),
        }
    }

    fn without(&self, other: &Self) -> Self {
        let mut rest = Self::default();
        for &(mut first, end) in &self.0 {
            for (removed_first, removed_end) in other.within(first, end) {
                rest.push(std::mem::replace(&mut first, removed_end), removed_first);
            }
            rest.push(first, end);
        }
        rest
    }

    fn is_valid(&self) -> bool {
        self.0.iter().all(|range| range.0 < range.1) && self.0.windows(2).all(|pair| pair[0].1 <= pair[1].0)
    }
}

impl Manifest {
    /// Checks what the JSON types do not guarantee.
    ///
    /// # Errors
    /// The manifest is inconsistent.
    pub fn validate(&self) -> anyhow::Result<()> {
        let (mut ids, mut names, mut messages) = (BTreeSet::new(), BTreeSet::new(), Some(0u64));
        for queue in &self.queues {
            ensure!(queue.live.is_valid() && queue.missing.is_valid(), "the manifest has invalid ranges for {queue}");
            let is_new = ids.insert(queue.id) && names.insert((&queue.vhost, &queue.name, queue.kind));
            ensure!(is_new, "the manifest lists {queue} twice");
            messages = messages.and_then(|sum| sum.checked_add(queue.live.count())?.checked_add(queue.missing.count()));
            let mut references = queue.publishers.iter().chain(&queue.offsets);
            let is_short = references.all(|(name, _)| name.len() <= stream::MAX_REFERENCE_BYTES);
            ensure!(is_short, "the manifest has an invalid publisher or consumer name for {queue}");
        }
        ensure!(messages.is_some(), "the manifest has an impossible number of messages");
        ensure!(self.retained.iter().all(RetainedMessage::is_valid), "the manifest has an invalid retained message");
        let is_ordered = self.files.is_sorted_by(|a, b| a.number < b.number);
        ensure!(is_ordered, "the manifest lists its data files out of order");
        Ok(())
    }

    /// Moves the messages that the node could not read from `live` to `missing`.
    pub(crate) fn mark_missing(&mut self, mut missing: Missing) -> anyhow::Result<()> {
        for queue in &mut self.queues {
            let Some(ranges) = missing.remove(&queue.id) else { continue };
            ensure!(ranges.is_valid(), "the missing messages of {queue} have invalid ranges");
            (queue.live, queue.missing) = (queue.live.without(&ranges), ranges);
        }
        self.validate()
    }

    /// Whether `previous`, a backup of the same cluster, may have a message that this backup is missing.
    ///
    /// Dead-lettering, a shovel or a restore gives a message another queue ID or sequence number. `previous` can therefore have
    /// any message that it does not list as missing itself. An unavailable queue can have received such messages between two outages.
    pub(crate) fn is_worse_than(&self, previous: &Self) -> bool {
        let missing: BTreeMap<u64, &Ranges> = previous.queues.iter().map(|queue| (queue.id, &queue.missing)).collect();
        let lacks_more = |queue: &QueueEntry| match missing.get(&queue.id) {
            Some(missing) => queue.is_unavailable() || !queue.missing.without(missing).is_empty(),
            None => !queue.missing.is_empty(),
        };
        self.has_unfinished_restore && !previous.has_unfinished_restore || self.queues.iter().any(lacks_more)
    }

    /// The first of the names `incomplete`, `incomplete-2` and so on under which this backup replaces no better one, and none of
    /// another cluster. If all are taken, it is the last name of this cluster, so that new messages are still backed up.
    pub(crate) fn name_aside(&self, read: impl Fn(&str) -> Option<Self>) -> anyhow::Result<String> {
        let numbered = (2..=MAX_ASIDE).map(|number| format!("incomplete-{number}"));
        let mut last = None;
        for name in std::iter::once("incomplete".to_owned()).chain(numbered) {
            match read(&name) {
                Some(stored) if stored.cluster_id != self.cluster_id => {}
                Some(stored) if self.is_worse_than(&stored) => last = Some(name),
                _ => return Ok(name),
            }
        }
        let full = format!("{MAX_ASIDE} incomplete backups exist already");
        let name = last.with_context(|| format!("{full}; move them to another place"))?;
        report(&format!("warning: {full}, so this one replaces '{name}'; move them to another place"));
        Ok(name)
    }

    /// One sentence for each queue that has missing messages, and one for an unfinished restore.
    pub(crate) fn describe_missing(&self) -> impl Iterator<Item = String> {
        let queues = self.queues.iter().filter(|queue| !queue.missing.is_empty());
        let unfinished = "a restore was running or interrupted during the backup, so its queues can lack messages";
        let corrupt = queues.map(|queue| {
            if queue.is_unavailable() {
                return format!(
                    "the backup lacks all messages of {queue}, because most of its replicas were unreachable"
                );
            }
            let lacks_end = queue.kind == QueueKind::Stream
                && queue.missing.count_within(queue.next.saturating_sub(1), queue.next) > 0;
            let other_cause =
                if lacks_end { ". The newest ones may be intact, and wait for disk space on the node" } else { "" };
            format!("the backup lacks {} corrupt messages of {queue}{other_cause}", queue.missing.count())
        });
        corrupt.chain(self.has_unfinished_restore.then(|| unfinished.to_owned()))
    }

    /// The number of messages that the node could not read. An unavailable queue counts as one.
    #[must_use]
    pub fn missing_messages(&self) -> u64 {
        self.queues.iter().map(|queue| queue.missing.count()).sum()
    }

    /// A single-file backup that has this manifest and no blocks.
    ///
    /// # Errors
    /// The manifest is too large.
    pub fn to_file(&self) -> io::Result<Vec<u8>> {
        let mut writer = Writer::for_file(Vec::new())?;
        writer.json(Kind::Manifest, self)?;
        writer.end()?;
        Ok(writer.into_inner())
    }

    /// The number of messages in queues and streams.
    #[must_use]
    pub fn messages(&self) -> u64 {
        self.queues.iter().map(|queue| queue.live.count()).sum()
    }
}
