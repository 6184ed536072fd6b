//! Reads the captured messages from disk and sends them to the backup command.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::io::{self, BufWriter};
use std::ops::ControlFlow;
use std::os::unix::net::UnixStream;

use anyhow::Context as _;
use backup::block::{Builder, Message};
use backup::frame::{Header, Kind, Reader, Writer};
use backup::protocol::{Report, Stored};
use backup::{Manifest, Missing, QueueEntry};
use node::Node;
use queue::{Chunk, QueueId, Stamp};
use serde::{Deserialize, Serialize};
use shards::PinnedFiles;
use storage::{GroupId, StorageError};
use stream::StreamCopy;
use tokio::sync::oneshot;

use super::cancellation::Cancellation;
use super::participant::FinishedCapture;
use super::remote::RemoteFrames;
use super::{LastBackup, status};

/// The most memory for the unfinished blocks of all queues.
const MAX_PENDING_BYTES: usize = 32 << 20;

/// Where the messages of a manifest entry are.
pub(super) enum Messages {
    Queue { group: GroupId, chunks: Vec<Chunk> },
    Stream(StreamCopy),
}

/// Receives the blocks of a backup.
pub(super) type Sink<'a> = dyn FnMut(&Header, &[u8]) -> io::Result<()> + 'a;

/// The destination of the blocks that this node reads.
pub(super) struct Output<'a> {
    sink: &'a mut Sink<'a>,
    node: &'a Node,
    cancellation: Cancellation,
    missing: Missing,
}

impl<'a> Output<'a> {
    pub(super) fn new(node: &'a Node, sink: &'a mut Sink<'a>) -> Self {
        Self { sink, node, cancellation: Cancellation::new(node), missing: Missing::new() }
    }

    /// The messages that were omitted.
    pub(super) fn into_missing(self) -> Missing {
        self.missing
    }

    /// Records messages that are corrupt on this node. Each queue reports them in ascending order.
    fn omit(&mut self, entry: &QueueEntry, first: u64, end: u64) {
        if first < end {
            self.missing.entry(entry.id).or_default().push(first, end);
        }
    }

    fn write(&mut self, header: &Header, payload: &[u8]) -> io::Result<()> {
        if let Some(reason) = self.cancellation.reason(self.node) {
            return Err(io::Error::other(reason));
        }
        (self.sink)(header, payload)
    }
}

/// The captured queues of one node that a manifest lists.
pub(super) struct Selection {
    entries: Vec<QueueEntry>,
    /// One item for each entry.
    sources: Vec<Messages>,
    pinned: Option<PinnedFiles>,
}

/// What a participant needs for the copy: the queues of the manifest, and their entries in the previous backup.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Wanted {
    queues: BTreeSet<u64>,
    previous: Vec<QueueEntry>,
    previous_ms: u64,
}

impl Wanted {
    /// The part that concerns these queues.
    pub(super) fn only(&self, queues: &BTreeSet<u64>) -> Self {
        let previous = self.previous.iter().filter(|entry| queues.contains(&entry.id)).cloned().collect();
        Self { queues: &self.queues & queues, previous, previous_ms: self.previous_ms }
    }
}

impl Selection {
    /// Finds the messages that the previous backup lacks. Blocks.
    pub(super) fn new(node: &Node, capture: FinishedCapture, wanted: &Wanted) -> Self {
        let previous: BTreeMap<u64, &QueueEntry> = wanted.previous.iter().map(|queue| (queue.id, queue)).collect();
        let mut selection = Self { entries: Vec::new(), sources: Vec::new(), pinned: Some(capture.pinned) };
        for (mut entry, source) in capture.queues.into_iter().filter(|(entry, _)| wanted.queues.contains(&entry.id)) {
            let previous =
                previous.get(&entry.id).filter(|it| continues(node, &entry, &source, it, wanted.previous_ms));
            entry.copied_from = previous.map_or(0, |previous| previous.next);
            selection.entries.push(entry);
            selection.sources.push(source);
        }
        selection
    }

    /// The first sequence number or offset that is copied, by queue ID.
    pub(super) fn copied_from(&self) -> Vec<(u64, u64)> {
        self.entries.iter().map(|entry| (entry.id, entry.copied_from)).collect()
    }

    /// Sends the blocks of one part. The log files are released after the queues.
    pub(super) fn send(&mut self, part: Part, output: &mut Output<'_>) -> anyhow::Result<()> {
        if part == Part::Queues {
            let _pinned = self.pinned.take();
            return send_queues(&self.entries, &self.sources, output);
        }
        for (entry, source) in self.entries.iter().zip(std::mem::take(&mut self.sources)) {
            if let Messages::Stream(copy) = source {
                send_stream(entry, &copy, output).with_context(|| format!("cannot back up {entry}"))?;
            }
        }
        Ok(())
    }
}

/// A part of the copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    Queues,
    Streams,
}

impl Part {
    /// The queues of all nodes come first, so that no log is pinned longer than necessary.
    pub(super) const IN_ORDER: [Self; 2] = [Self::Queues, Self::Streams];
}

/// Serves the backup command. Drops `copying` when it has released the captured files.
pub(super) fn send(
    node: &Node,
    socket: &UnixStream,
    mut manifest: Manifest,
    own: FinishedCapture,
    mut remote: Vec<RemoteFrames>,
    copying: oneshot::Sender<()>,
) -> anyhow::Result<()> {
    backup::lower_priority();
    let failed = "the backup command has failed";
    let mut requests = Reader::new(socket);
    let base: Option<Manifest> = requests.json(Kind::Manifest).context(failed)?;
    // Restored messages keep their age, so `continues` cannot tell them from those of the previous backup.
    let base = base.filter(|base| !status::has_restored_since(node, base.created_ms));
    let base =
        base.filter(|base| base.cluster_id == manifest.cluster_id && base.validate().is_ok()).unwrap_or_default();
    let queues = manifest.queues.iter().map(|entry| entry.id).collect();
    let wanted = Wanted { queues, previous: base.queues, previous_ms: base.created_ms };
    let own = Selection::new(node, own, &wanted);
    let mut copied_from = BTreeMap::from_iter(own.copied_from());
    for participant in &mut remote {
        copied_from.extend(participant.select(&wanted)?);
    }
    for entry in &mut manifest.queues {
        entry.copied_from = copied_from.get(&entry.id).copied().unwrap_or(0);
    }
    let sent = send_frames(node, socket, &mut requests, &manifest, own, remote);
    drop(copying);
    let missing = match sent {
        Ok(missing) => missing,
        Err(error) => {
            // A failed write is only a consequence if the command has reported an error or exited.
            if requests.is_readable()? {
                requests.json::<Stored>(Kind::Control).context(failed)?;
            }
            return Err(error);
        }
    };

    let Stored { bytes } = requests.json(Kind::Control).context(failed)?;
    let backup = LastBackup { created_ms: manifest.created_ms, bytes };
    let (missing, unavailable) = (missing.values().map(|it| it.count()).sum(), manifest.missing_messages());
    if manifest.has_unfinished_restore {
        let error = "a restore was running or interrupted, so the backup can lack messages";
        tracing::warn!(error, bytes, "backup is incomplete");
        status::record_failure(node, error);
    } else if unavailable > 0 {
        let error = format!("the backup lacks {unavailable} queues, because most of their replicas were unreachable");
        tracing::warn!(error, bytes, "backup is incomplete");
        status::record_failure(node, &error);
    } else if missing > 0 {
        tracing::warn!(missing, bytes, "backup is incomplete: it omits corrupt messages");
        status::record_stored(node, backup, missing);
    } else {
        tracing::info!(messages = manifest.messages(), bytes, "backup completed");
        status::record_stored(node, backup, missing);
        backup.store(node.store().dir()).context("cannot record the backup in the data directory")?;
    }
    Ok(Writer::new(socket).json(Kind::Control, &Report::default())?)
}

/// Sends the manifest, the messages of all participants and the end frame. Returns the messages that were omitted.
fn send_frames(
    node: &Node,
    socket: &UnixStream,
    requests: &mut Reader<&UnixStream>,
    manifest: &Manifest,
    mut own: Selection,
    mut remote: Vec<RemoteFrames>,
) -> anyhow::Result<Missing> {
    let mut writer = Writer::new(BufWriter::new(socket));
    writer.json(Kind::Manifest, manifest)?;
    let mut sink = |header: &Header, payload: &[u8]| {
        // The command sends nothing during the transfer unless it fails.
        if requests.is_readable()? {
            return Err(io::Error::other("the backup command has cancelled the backup"));
        }
        writer.write(header, payload)
    };
    let mut output = Output::new(node, &mut sink);
    for part in Part::IN_ORDER {
        own.send(part, &mut output)?;
        for participant in &mut remote {
            let mut missing = participant.relay(&mut |header, payload| output.write(header, payload))?;
            output.missing.append(&mut missing);
        }
    }
    let missing = output.into_missing();
    if !missing.is_empty() {
        writer.json(Kind::Missing, &missing)?;
    }
    writer.end()?;
    Ok(missing)
}

/// Whether the previous backup has all messages of a queue below `previous.next`.
///
/// A cluster that was reset to an older copy of its data reuses sequence numbers. Messages with reused numbers are newer than the
/// previous backup, so the enqueue time of the last one reveals them.
fn continues(node: &Node, entry: &QueueEntry, source: &Messages, previous: &QueueEntry, previous_ms: u64) -> bool {
    let is_covered = |(first, end)| previous.live.count_within(first, end) == end - first;
    let is_same = (&entry.vhost, &entry.name, entry.kind) == (&previous.vhost, &previous.name, previous.kind);
    if !is_same || entry.next < previous.next || !entry.live.within(0, previous.next).all(is_covered) {
        return false;
    }
    let Some((_, end)) = entry.live.within(0, previous.next).last() else { return true };
    match source {
        Messages::Queue { group, chunks } => {
            let chunk = chunks.get(chunks.partition_point(|chunk| chunk.end() < end));
            let messages = chunk.and_then(|chunk| read(node, *group, entry, chunk).ok()).unwrap_or_default();
            messages.iter().any(|(sequence, _, stamp)| sequence + 1 == end && stamp.enqueued_at_ms <= previous_ms)
        }
        Messages::Stream(copy) => {
            let mut is_old = false;
            let found = copy.for_each_chunk(end - 1, |chunk| {
                is_old = chunk.header.next_offset() == end && chunk.header.timestamp_ms <= previous_ms.cast_signed();
                ControlFlow::Break(())
            });
            found.is_ok() && is_old
        }
    }
}

fn read(
    node: &Node,
    group: GroupId,
    entry: &QueueEntry,
    chunk: &Chunk,
) -> Result<Vec<(u64, queue::Message, Stamp)>, StorageError> {
    let read = || durable::read_to_look(node.store(), group, QueueId(entry.id), chunk);
    // A compaction that began before the backup can replace a segment once.
    read().or_else(|error| if matches!(error, StorageError::Gone { .. }) { read() } else { Err(error) })
}

/// Sends the new messages of all queues. It reads in file order, because the queues share the log's files.
fn send_queues(entries: &[QueueEntry], sources: &[Messages], output: &mut Output<'_>) -> anyhow::Result<()> {
    let location = |queue: usize, index: usize| {
        let Messages::Queue { chunks, .. } = &sources[queue] else { return None };
        chunks.get(index).map(|chunk| Reverse((chunk.file, chunk.offset, queue, index)))
    };
    let mut next: BinaryHeap<_> = (0..entries.len()).filter_map(|queue| location(queue, 0)).collect();
    let (mut blocks, mut pending_bytes) = (BTreeMap::<usize, Builder>::new(), 0);
    while let Some(Reverse((.., queue, index))) = next.pop() {
        next.extend(location(queue, index + 1));
        let (entry, Messages::Queue { group, chunks }) = (&entries[queue], &sources[queue]) else { continue };
        let chunk = &chunks[index];
        let mut wanted = entry
            .live
            .within(chunk.first.max(entry.copied_from), chunk.end())
            .flat_map(|(first, end)| first..end)
            .peekable();
        if wanted.peek().is_none() {
            continue;
        }
        let messages = match read(output.node, *group, entry, chunk) {
            // The files are pinned, so one that is still missing after the retry was deleted outside the node.
            Err(error) if error.damage().is_some() || matches!(error, StorageError::Gone { .. }) => Vec::new(),
            result => result.with_context(|| format!("cannot read {entry}"))?,
        };
        let block = blocks.entry(queue).or_insert_with(|| Builder::new(Kind::Messages, entry.id));
        pending_bytes -= block.allocated_bytes();
        for (sequence, message, stamp) in messages {
            while let Some(skipped) = wanted.next_if(|wanted| *wanted < sequence) {
                output.omit(entry, skipped, skipped + 1);
            }
            if wanted.next_if_eq(&sequence).is_none() {
                continue;
            }
            if !block.has_room_for(message.len()) {
                block.flush(|header, payload| output.write(header, payload))?;
            }
            let (envelope, properties, body) = (message.envelope(), message.properties(), message.body_bytes());
            block.push(&Message { sequence, enqueued_at_ms: stamp.enqueued_at_ms, envelope, properties, body });
        }
        wanted.for_each(|skipped| output.omit(entry, skipped, skipped + 1));
        pending_bytes += block.allocated_bytes();
        if pending_bytes > MAX_PENDING_BYTES {
            flush_all(&mut blocks, output)?;
            pending_bytes = 0;
        }
    }
    Ok(flush_all(&mut blocks, output)?)
}

fn flush_all(blocks: &mut BTreeMap<usize, Builder>, output: &mut Output<'_>) -> io::Result<()> {
    std::mem::take(blocks)
        .into_values()
        .try_for_each(|mut block| block.flush(|header, payload| output.write(header, payload)))
}

fn send_stream(entry: &QueueEntry, copy: &StreamCopy, output: &mut Output<'_>) -> io::Result<()> {
    let Some((mut next, end)) = entry.live.within(entry.copied_from, u64::MAX).next() else { return Ok(()) };
    let (mut block, mut written) = (Builder::new(Kind::Chunks, entry.id), Ok(()));
    copy.for_each_chunk(next, |chunk| {
        output.omit(entry, std::mem::replace(&mut next, chunk.header.next_offset()), chunk.header.first_offset);
        if !block.has_room_for(chunk.bytes.len()) {
            written = block.flush(|header, payload| output.write(header, payload));
        }
        block.push_chunk(&chunk);
        if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    written?;
    output.omit(entry, next, end);
    block.flush(|header, payload| output.write(header, payload))
}
