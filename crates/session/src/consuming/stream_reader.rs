//! The reader of a stream consumer. It reads this node's replica directly, or fetches chunks from another node if there is none.
//!
//! The shard knows the consumer but never has a message for it. The reader supplies messages while the consumer has credit and its
//! connection has room. At the end of the stream, it waits for an event.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{self, Poll, Wake, Waker};
use std::time::Duration;
use std::{fmt, io, vec};

use amqp::{AMQPValue, FieldTable, MethodId, ReplyCode};
use amqp10::filter::Filters;
use bytes::Bytes;
use inboxes::{ConnectionHandle, Event, LinkCredit, ReadAhead, ReadPosition, ShardSlot, Waiter};
use node::{Alarms, Reservation};
use queue::{Message, QueueId, Reply, Token};
use runtime::{background, clock};
use shards::convert;
use stream::{Entries, Entry, FilterSpec, OffsetSpec, ReadError, Reader};
use tokio::sync::{Semaphore, oneshot};
use topology::{QueueRecord, age_ms, integer, type_name};

use super::remote_stream::RemoteStream;
use crate::context::Context;
use crate::error::Refusal;
use crate::request::SubscribeSpec;

/// The argument that sets the start position.
const OFFSET: &str = "x-stream-offset";
/// A background read ends at this many bytes or chunks, which bounds the memory of a consumer.
const READ_AHEAD_BYTES: usize = 256 * 1024;
const READ_AHEAD_CHUNKS: usize = 256;
/// A waiting consumer keeps this many bytes without a reservation, so that it does not read a chunk again for each small message.
const UNRESERVED_BYTES: usize = 8 * 1024;
/// A consumer with a filter reads in the background from this lag on, because credit does not limit the messages that it skips.
const INLINE_SCAN_BYTES: u64 = 8 * 1024;
/// A finished read returns the node's permit after this time at the latest, so that a stalled connection does not stop other reads.
const PERMIT_TIMEOUT: Duration = Duration::from_millis(250);
/// The most background reads of one kind whose results a connection has not seen.
const MAX_CONNECTION_READS: usize = 16;
/// The delay before a failed disk read is repeated.
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The permits for the background reads of one connection. They have no timeout, so results do not accumulate while the connection is slow.
#[derive(Debug)]
pub(super) struct ConnectionPermits {
    local: Semaphore,
    /// These are separate, so that an unresponsive node does not delay the local reads.
    pub(super) remote: Semaphore,
}

impl Default for ConnectionPermits {
    fn default() -> Self {
        Self { local: Semaphore::new(MAX_CONNECTION_READS), remote: Semaphore::new(MAX_CONNECTION_READS) }
    }
}

/// How many more messages the client accepts.
#[derive(Debug)]
enum Credit {
    /// The prefetch minus the unsettled deliveries.
    Prefetch(u32),
    /// Credit that the client grants.
    Granted(Arc<LinkCredit>),
}

impl Credit {
    fn is_exhausted(&self) -> bool {
        match self {
            Self::Prefetch(left) => *left == 0,
            Self::Granted(credit) => credit.left() == 0,
        }
    }

    /// Uses credit for one message. Returns `false` if the client has just revoked it.
    fn take(&mut self) -> bool {
        match self {
            Self::Prefetch(left) => {
                *left -= 1;
                true
            }
            Self::Granted(credit) => credit.take(),
        }
    }
}

/// How far a consumer is from its first delivery.
enum Start {
    /// This node's replica may be behind the leader, so the start position is resolved after a read barrier.
    NeedsBarrier(OffsetSpec),
    /// The start position is set when the barrier has passed, or the leader has resolved it.
    AfterBarrier(Arc<OnceLock<Resolved>>),
    /// The reader is at its start position, and the subscription is not confirmed yet.
    Positioned,
    Started,
}

/// Where a consumer starts.
#[derive(Clone, Copy)]
enum Resolved {
    /// This node's replica has applied the barrier.
    Local(OffsetSpec),
    /// The leader's offset, which this node's replica may not have reached.
    Remote(u64),
}

pub(super) struct StreamReader {
    name: Arc<str>,
    /// `None` during a background read, which waits for the disk or for another node.
    position: Option<ReadPosition>,
    remote: Arc<RemoteStream>,
    /// Closes when a remote stream has new messages. Dropping it ends the wait.
    remote_wait: Option<oneshot::Receiver<()>>,
    read_permits: Arc<Semaphore>,
    /// `Some` if the consumer has a filter of any kind.
    scan_permits: Option<Arc<Semaphore>>,
    /// Dropping it returns the permits of the last background read, or cancels a read that still waits for them.
    read_guard: Option<oneshot::Sender<()>>,
    /// The error that ended the last background read. It takes effect when the chunks before it are delivered.
    read_error: Option<ReadError>,
    /// The offset of the last read error that was logged.
    unreadable_offset: Option<u64>,
    /// The offset that this node's outdated replica could not provide. It is read from another node.
    blocked_offset: Option<u64>,
    /// Covers the buffers that the consumer had when it last began to wait.
    reservation: Option<Reservation>,
    /// Copies of messages from freed chunks, with their offsets. They follow `next`, and precede `batch`, `chunk` and `ahead`.
    copies: VecDeque<(u64, Bytes)>,
    /// The chunks from background reads, with their first offsets.
    ahead: VecDeque<(u64, Bytes)>,
    /// The total size of the chunks in `ahead`.
    ahead_bytes: usize,
    /// Earlier messages of a chunk are skipped, because a reader starts with a whole chunk.
    first_offset: u64,
    filters: Arc<Filters>,
    credit: Credit,
    start: Start,
    /// The rest of the current chunk, and the offset of its next message.
    chunk: Bytes,
    next_offset: u64,
    /// The full size of the current chunk, which stays allocated while `chunk` or `batch` has a part of it.
    chunk_bytes: usize,
    /// The rest of the current sub-entry batch.
    batch: vec::IntoIter<Bytes>,
    /// A message that waits for credit.
    next: Option<(u64, Message)>,
    /// The position in the connection's delivery window at which its last delivery ended.
    window_end: u64,
    signal: Arc<Signal>,
}

impl fmt::Debug for StreamReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StreamReader")
            .field("position", &self.position)
            .field("credit", &self.credit)
            .finish_non_exhaustive()
    }
}

/// Tells a connection that a consumer's stream has more data.
pub(super) struct Signal {
    handle: Weak<ConnectionHandle>,
    consumer: u32,
    pub(super) connection_permits: Arc<ConnectionPermits>,
}

impl Signal {
    /// Passes the result of a background read to the connection.
    pub(super) fn send_read(&self, position: ReadPosition, chunks: Vec<(u64, Bytes)>, end: Result<(), ReadError>) {
        if let Some(handle) = self.handle.upgrade() {
            let read = ReadAhead { consumer: self.consumer, position, chunks, end };
            handle.mailbox.send(Event::StreamRead(Box::new(read)));
        }
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        if let Some(handle) = self.handle.upgrade() {
            handle.mailbox.send(Event::StreamReadable { consumer: self.consumer });
        }
    }
}

impl StreamReader {
    /// Opens the stream for a new consumer, and takes the filters out of `spec`.
    pub(super) fn open(
        cx: &Context,
        consumer: u32,
        spec: &mut SubscribeSpec,
        prefetch: u32,
        record: &Arc<QueueRecord>,
        connection_permits: Arc<ConnectionPermits>,
    ) -> Result<Self, Refusal> {
        let label = cx.queue_text(&record.name);
        let refused = |code, text| Refusal::new(code, text, MethodId::BASIC_CONSUME);
        let credit = match &spec.credit {
            Some(credit) => Credit::Granted(Arc::clone(credit)),
            None if prefetch == 0 => {
                let text = format!("consumer prefetch count is not set for stream {label}");
                return Err(refused(ReplyCode::PreconditionFailed, text));
            }
            None if spec.no_ack => {
                let text = format!("automatic acknowledgement not supported by stream {label}");
                return Err(refused(ReplyCode::NotImplemented, text));
            }
            None => Credit::Prefetch(prefetch),
        };
        let from = offset_of(&spec.arguments).map_err(|reason| {
            refused(ReplyCode::PreconditionFailed, format!("invalid arg '{OFFSET}' for {label}: {reason}"))
        })?;
        let (shards, filter) = (cx.node.shards(), filter_of(&spec.arguments));
        let has_filter = filter.is_some() || !spec.filters.are_none();
        let remote = Arc::new(RemoteStream::new(shards, record, filter));
        let reader = remote.local_reader(from).map_err(|error| {
            refused(ReplyCode::InternalError, format!("{label} is temporarily unreadable: {error}"))
        })?;
        let (position, next_offset, needs_barrier) = match reader {
            Some(reader) => {
                // A barrier is a log entry, and none is written during a disk alarm.
                let needs_barrier = shards.needs_stream_barrier(record, from) && !cx.node.alarms().is_disk_short();
                let next_offset = reader.next_offset();
                (ReadPosition::Local(reader), next_offset, needs_barrier)
            }
            None => (ReadPosition::Remote { offset: 0, is_at_end: false }, 0, true),
        };
        Ok(Self {
            name: Arc::clone(&record.name),
            first_offset: if let OffsetSpec::Offset(offset) = from { offset } else { 0 },
            filters: Arc::new(std::mem::take(&mut spec.filters)),
            next_offset,
            position: Some(position),
            remote,
            remote_wait: None,
            read_permits: Arc::clone(cx.node.alarms().stream_reads()),
            scan_permits: has_filter.then(|| Arc::clone(cx.node.alarms().stream_scans())),
            read_guard: None,
            read_error: None,
            unreadable_offset: None,
            blocked_offset: None,
            reservation: None,
            copies: VecDeque::new(),
            ahead: VecDeque::new(),
            ahead_bytes: 0,
            credit,
            start: if needs_barrier { Start::NeedsBarrier(from) } else { Start::Positioned },
            chunk: Bytes::new(),
            chunk_bytes: 0,
            batch: Vec::new().into_iter(),
            next: None,
            window_end: 0,
            signal: Arc::new(Signal { handle: Arc::downgrade(&cx.handle), consumer, connection_permits }),
        })
    }

    pub(super) fn needs_barrier(&self) -> bool {
        matches!(self.start, Start::NeedsBarrier(_))
    }

    /// Delivers the shard's reply again when the start position is known, or the barrier has timed out.
    pub(super) fn repeat_reply_after_barrier(
        &mut self,
        cx: &Context,
        (shard, queue): (ShardSlot, QueueId),
        token: Token,
        reply: Reply,
    ) {
        let Start::NeedsBarrier(from) = self.start else { return };
        let resolved = Arc::new(OnceLock::new());
        self.start = Start::AfterBarrier(Arc::clone(&resolved));
        let (remote, is_local) = (Arc::clone(&self.remote), matches!(self.position, Some(ReadPosition::Local(_))));
        let (shards, id) = (Arc::clone(cx.node.shards()), cx.node.connections().new_id());
        let handle = Arc::downgrade(&cx.handle);
        tokio::spawn(async move {
            let has_passed = is_local && shards.stream_barrier(id, shard, queue).await;
            let position = match is_local && remote.is_local() {
                true => has_passed.then_some(Resolved::Local(from)),
                false => remote.resolve(from).await.map(Resolved::Remote),
            };
            position.into_iter().for_each(|position| _ = resolved.set(position));
            if let Some(handle) = handle.upgrade() {
                handle.mailbox.send(Event::Reply { token, reply });
            }
        });
    }

    /// Allows deliveries, because the subscription is confirmed.
    pub(super) fn start(&mut self) -> Result<(), ReadError> {
        if let Start::AfterBarrier(resolved) = &self.start {
            match resolved.get().copied() {
                None => return Err(io::Error::other("timed out waiting for the stream's leader").into()),
                Some(Resolved::Remote(offset)) => self.read_remotely(offset),
                Some(Resolved::Local(from)) => match (self.remote.reader_after_barrier(from)?, from) {
                    (Some(reader), _) => {
                        self.next_offset = reader.next_offset();
                        self.position = Some(ReadPosition::Local(reader));
                    }
                    (None, OffsetSpec::Offset(offset)) => self.read_remotely(offset),
                    (None, _) => return Err(io::Error::other("this node's replica has just closed").into()),
                },
            }
        }
        self.start = Start::Started;
        Ok(())
    }

    /// Continues at this offset in the replica of another node. All buffers are empty.
    fn read_remotely(&mut self, offset: u64) {
        (self.position, self.remote_wait) = (Some(ReadPosition::Remote { offset, is_at_end: false }), None);
        (self.first_offset, self.next_offset) = (self.first_offset.max(offset), offset);
    }

    /// Reads this offset from another node, even if this node's replica should have it. All buffers are empty.
    fn leave_outdated_replica(&mut self, offset: u64) {
        self.blocked_offset = Some(offset);
        self.read_remotely(offset);
        Waker::from(Arc::clone(&self.signal)).wake();
    }

    /// The offset of the next message, or the offset from which it is searched.
    pub(super) fn next_offset(&self) -> u64 {
        let buffered = self.copies.front().map_or(self.next_offset, |(offset, _)| *offset);
        self.next.as_ref().map_or(buffered, |(offset, _)| *offset)
    }

    pub(super) fn filters(&self) -> &Filters {
        &self.filters
    }

    /// Whether a background read is in progress.
    pub(super) fn is_reading(&self) -> bool {
        self.position.is_none()
    }

    /// The client has settled a delivery.
    pub(super) fn settled(&mut self) {
        if let Credit::Prefetch(left) = &mut self.credit {
            *left += 1;
        }
    }

    pub(super) fn add_chunks(&mut self, position: ReadPosition, chunks: Vec<(u64, Bytes)>, error: Option<ReadError>) {
        (self.position, self.read_error) = (Some(position), error);
        self.ahead_bytes += chunks.iter().map(|(_, data)| data.len()).sum::<usize>();
        self.ahead.extend(chunks);
    }

    /// The consumer has to wait. It keeps its buffers only if the node's read-ahead budget has room for them.
    pub(super) fn limit_read_ahead(&mut self, alarms: &Alarms) {
        self.reservation = None;
        if alarms.is_memory_short() {
            return self.release_read_ahead();
        }
        let buffer_bytes = match &self.position {
            Some(ReadPosition::Local(reader)) => reader.buffer_bytes(),
            Some(ReadPosition::Remote { .. }) => 0,
            None => return,
        };
        let current = if self.chunk.is_empty() && self.batch.len() == 0 { 0 } else { self.chunk_bytes };
        let bytes = buffer_bytes + current + self.ahead_bytes + self.ahead.capacity() * size_of::<(u64, Bytes)>();
        if bytes > UNRESERVED_BYTES {
            self.reservation = alarms.reserve_read_ahead(bytes as u64);
            if self.reservation.is_none() {
                self.keep_first_messages();
            }
        }
    }

    /// Replaces the buffers by copies of their first messages.
    fn keep_first_messages(&mut self) {
        let (mut copies, mut bytes, mut first_dropped) = (VecDeque::new(), 0, None);
        while let Some((offset, message)) = self.next_buffered() {
            bytes += message.len() + size_of::<(u64, Bytes)>();
            // A consumer would starve if others filled the connection's window during each read of a large message.
            let awaits_window = copies.is_empty() && !self.credit.is_exhausted();
            if bytes > UNRESERVED_BYTES && !awaits_window {
                first_dropped = Some(offset);
                break;
            }
            copies.push_back((offset, Bytes::copy_from_slice(&message)));
        }
        self.free_buffers(first_dropped);
        self.copies = copies;
    }

    /// Frees what was read ahead, unless a read is in progress. It is read again when it is needed.
    pub(super) fn release_read_ahead(&mut self) {
        if self.position.is_some() {
            let next = self.next.take().map(|(offset, _)| offset);
            let first_dropped = next.or_else(|| self.next_buffered().map(|(offset, _)| offset));
            self.free_buffers(first_dropped);
        }
    }

    /// Frees all buffers, and moves the reader back to the first undelivered message that they had.
    fn free_buffers(&mut self, first_dropped: Option<u64>) {
        if let Some(ReadPosition::Local(reader)) = &mut self.position {
            reader.release_buffer();
        }
        if let Some(offset) = first_dropped {
            let has_moved = |reader: &mut Reader| {
                reader.seek(OffsetSpec::Offset(offset)).expect("only a seek to a timestamp reads the disk");
                // A seek in the deleted files of a closed replica ends at the end of the stream.
                !reader.has_ended()
            };
            let is_local = match &mut self.position {
                Some(ReadPosition::Local(reader)) => has_moved(reader),
                _ => false,
            };
            if !is_local {
                self.read_remotely(offset);
            }
            (self.first_offset, self.next_offset, self.read_error) = (offset, offset, None);
        }
        (self.copies, self.batch, self.chunk, self.ahead, self.ahead_bytes, self.reservation) = Default::default();
    }

    /// Takes the next message with its offset, if the consumer has credit and the connection has room for it.
    pub(super) fn take(&mut self, handle: &ConnectionHandle) -> Result<Option<(u64, Message)>, ReadError> {
        if self.position.is_some() {
            self.read_guard = None;
        }
        if !matches!(self.start, Start::Started) || self.credit.is_exhausted() {
            return Ok(None);
        }
        // Nothing is read for a connection without room.
        let position = handle.position(self.window_end);
        if !handle.has_room(position) {
            if handle.park(Waiter::Consumer(self.signal.consumer), position) {
                handle.mailbox.send(Event::WindowOpen);
            }
            return Ok(None);
        }
        self.find_next()?;
        let Some((_, message)) = &self.next else { return Ok(None) };
        if !self.credit.take() {
            return Ok(None);
        }
        self.window_end = handle.reserve(position, message.len());
        Ok(self.next.take())
    }

    /// Fills `self.next`. If no message is available, an event follows when there is one.
    fn find_next(&mut self) -> Result<(), ReadError> {
        while self.next.is_none() {
            if let Some((offset, message)) = self.next_buffered() {
                if matches(&self.filters, &message) {
                    self.next = Some((offset, convert::take(&message, &self.name, offset)));
                }
            } else if !self.read_chunk()? {
                break;
            }
        }
        Ok(())
    }

    /// Takes the next message that has already been read, with its offset.
    fn next_buffered(&mut self) -> Option<(u64, Bytes)> {
        if let Some(copy) = self.copies.pop_front() {
            return Some(copy);
        }
        loop {
            if let Some(message) = self.batch.next().or_else(|| self.next_in_chunk()) {
                let offset = self.next_offset;
                self.next_offset += 1;
                if offset >= self.first_offset {
                    return Some((offset, message));
                }
            } else if self.chunk.is_empty() && self.batch.len() == 0 {
                (self.next_offset, self.chunk) = self.ahead.pop_front()?;
                self.chunk_bytes = self.chunk.len();
                self.ahead_bytes -= self.chunk_bytes;
            }
        }
    }

    /// Consumes one entry of the current chunk. Returns `None` at its end, and after opening a batch.
    fn next_in_chunk(&mut self) -> Option<Bytes> {
        let chunk = std::mem::take(&mut self.chunk);
        let mut entries = Entries::new(&chunk);
        let entry = entries.next()?;
        self.chunk = chunk.slice_ref(entries.rest());
        match entry {
            Entry::Message(message) => Some(chunk.slice_ref(message)),
            Entry::Batch(batch) => {
                let records = batch.records;
                let messages: Vec<Bytes> = batch.messages().map(|message| chunk.slice_ref(message)).collect();
                // As on RabbitMQ, only stream protocol clients can read compressed batches.
                if messages.is_empty() {
                    self.next_offset += u64::from(records);
                }
                self.batch = messages.into_iter();
                None
            }
        }
    }

    /// Sends the next chunks to the connection as an event, once the node has a permit for the read.
    fn read_in_background(&mut self, mut reader: Reader) {
        let (signal, permits) = (Arc::clone(&self.signal), Arc::clone(&self.read_permits));
        let (filters, scan_permits) = (Arc::clone(&self.filters), self.scan_permits.clone());
        let (guard, mut guard_dropped) = oneshot::channel();
        self.read_guard = Some(guard);
        // The budget does not count a reader that waits for a permit.
        reader.release_buffer();
        self.ahead.shrink_to_fit();
        tokio::spawn(async move {
            let connection_permits = Arc::clone(&signal.connection_permits);
            let acquire = async {
                let connection_permit = connection_permits.local.acquire().await;
                let scan_permit = match &scan_permits {
                    Some(permits) => Some(permits.acquire().await),
                    None => None,
                };
                (connection_permit, scan_permit, permits.acquire().await)
            };
            let (_connection_permit, scan_permit, read_permit) = tokio::select! {
                biased;
                _ = &mut guard_dropped => return,
                acquired = acquire => acquired,
            };
            let (finish, finished) = oneshot::channel::<()>();
            background::run(move || {
                let mut chunks = Vec::new();
                let end = read_ahead(&mut reader, &filters, &mut chunks);
                signal.send_read(ReadPosition::Local(reader), chunks, end);
                drop(finish);
            });
            let _ = finished.await;
            drop(scan_permit);
            await_consumer(guard_dropped, read_permit).await;
        });
    }

    /// Reads the next chunk into `ahead`. Returns `false` if there is none yet.
    fn read_chunk(&mut self) -> Result<bool, ReadError> {
        if let Some(error) = self.read_error.take() {
            return self.retry_later(error);
        }
        match self.position {
            None => Ok(false),
            Some(ReadPosition::Remote { offset, is_at_end }) => {
                self.read_remote_chunks(offset, is_at_end);
                Ok(false)
            }
            Some(ReadPosition::Local(_)) => self.read_local_chunk().or_else(|error| self.retry_later(error)),
        }
    }

    /// Repeats a failed disk read after a delay, and returns any other error. All buffers are empty.
    fn retry_later(&mut self, error: ReadError) -> Result<bool, ReadError> {
        if matches!(self.position, Some(ReadPosition::Local(_))) && !self.remote.is_local() {
            self.leave_outdated_replica(self.next_offset.max(self.first_offset));
            return Ok(false);
        }
        let may_be_transient = matches!(&error, ReadError::Io(error) if error.kind() != io::ErrorKind::NotFound);
        if !may_be_transient || !matches!(self.position, Some(ReadPosition::Local(_))) {
            return Err(error);
        }
        let offset = self.next_offset.max(self.first_offset);
        if self.unreadable_offset.replace(offset) != Some(offset) {
            tracing::error!(stream = &*self.name, %error, "cannot read a stream; retrying");
        }
        // The reader can have passed the chunk whose data is unreadable.
        self.free_buffers(Some(offset));
        if let Some(position) = self.position.take() {
            let signal = Arc::clone(&self.signal);
            tokio::spawn(async move {
                tokio::time::sleep(READ_RETRY_DELAY).await;
                signal.send_read(position, Vec::new(), Ok(()));
            });
        }
        Ok(false)
    }

    /// Starts the next read of a remote stream, or waits for new messages. An event follows.
    fn read_remote_chunks(&mut self, offset: u64, is_at_end: bool) {
        if is_at_end {
            let wait = self.remote_wait.get_or_insert_with(|| self.remote.wait(offset, &self.signal));
            if wait.try_recv() == Err(oneshot::error::TryRecvError::Empty) {
                return;
            }
        }
        self.remote_wait = None;
        // This node's replica takes over when it has reached the consumer's position.
        if (self.blocked_offset != Some(offset) || self.remote.is_local())
            && let Ok(Some(reader)) = self.remote.local_reader(OffsetSpec::Offset(offset))
            && reader.next_offset() >= offset
        {
            self.position = Some(ReadPosition::Local(reader));
            return Waker::from(Arc::clone(&self.signal)).wake();
        }
        self.position = None;
        self.ahead.shrink_to_fit();
        self.read_guard = Some(self.remote.read(offset, &self.filters, self.scan_permits.clone(), &self.signal));
    }

    fn read_local_chunk(&mut self) -> Result<bool, ReadError> {
        let has_filter = self.scan_permits.is_some();
        let is_cheap =
            |reader: &Reader| if has_filter { reader.lags_less_than(INLINE_SCAN_BYTES) } else { reader.is_near_end() };
        let is_expensive = |position: &mut ReadPosition| matches!(position, ReadPosition::Local(reader) if !is_cheap(reader) && !reader.has_ended());
        if let Some(ReadPosition::Local(reader)) = self.position.take_if(is_expensive) {
            self.read_in_background(reader);
        }
        let Some(ReadPosition::Local(reader)) = &mut self.position else { return Ok(false) };
        let next = match reader.next_chunk() {
            // This node's replica has closed. If the stream was deleted instead, its shard cancels the consumer.
            Err(ReadError::Deleted) => {
                let offset = reader.next_offset();
                self.read_remotely(offset);
                Waker::from(Arc::clone(&self.signal)).wake();
                return Ok(false);
            }
            next => next?,
        };
        if let Some(chunk) = next {
            let data = chunk.read()?;
            self.ahead_bytes += data.len();
            self.ahead.push_back((chunk.header().first_offset, data));
            return Ok(true);
        }
        let waker = Waker::from(Arc::clone(&self.signal));
        if reader.poll_readable(&mut task::Context::from_waker(&waker)) == Poll::Ready(()) {
            // The reader has skipped many chunks and yields to other tasks.
            waker.wake();
        } else if reader.is_outdated() && !self.remote.is_local() {
            let offset = reader.next_offset();
            self.leave_outdated_replica(offset);
        }
        Ok(false)
    }
}

/// Waits until the consumer has seen the result of a read. The node's permit is returned after [`PERMIT_TIMEOUT`] at the latest.
pub(super) async fn await_consumer(mut guard_dropped: oneshot::Receiver<()>, node_permit: impl Send) {
    let has_timed_out = tokio::time::timeout(PERMIT_TIMEOUT, &mut guard_dropped).await.is_err();
    drop(node_permit);
    if has_timed_out {
        let _ = guard_dropped.await;
    }
}

fn matches(filters: &Filters, message: &[u8]) -> bool {
    let decoded = || amqp10::message::Message::decode(message);
    filters.are_none() || decoded().is_ok_and(|message| filters.want(&message, clock::now_ms().cast_signed()))
}

/// Appends a copy of each run of matching entries in `data` as a chunk. A sub-entry batch matches if any of its messages does.
pub(super) fn copy_matches(filters: &Filters, mut offset: u64, data: &[u8], chunks: &mut Vec<(u64, Bytes)>) {
    let (mut entries, mut run_offset, mut run) = (Entries::new(data), offset, 0..0);
    while let Some(entry) = entries.next() {
        offset += u64::from(entry.records());
        let end = data.len() - entries.rest().len();
        let is_match = match entry {
            Entry::Message(message) => matches(filters, message),
            Entry::Batch(batch) => batch.messages().any(|message| matches(filters, message)),
        };
        if is_match {
            run.end = end;
            continue;
        }
        if !run.is_empty() {
            chunks.push((run_offset, Bytes::copy_from_slice(&data[run])));
        }
        (run_offset, run) = (offset, end..end);
    }
    // An empty last run still advances the consumer's offset.
    chunks.push((run_offset, Bytes::copy_from_slice(&data[run])));
}

fn read_ahead(reader: &mut Reader, filters: &Filters, chunks: &mut Vec<(u64, Bytes)>) -> Result<(), ReadError> {
    let mut bytes = 0;
    while bytes < READ_AHEAD_BYTES && chunks.len() < READ_AHEAD_CHUNKS {
        let Some(chunk) = reader.next_chunk()? else { break };
        let (offset, data) = (chunk.header().first_offset, chunk.read()?);
        bytes += data.len();
        if !filters.are_none() {
            copy_matches(filters, offset, &data, chunks);
        } else if data.len() < reader.buffer_bytes() {
            // A slice would keep the reader's whole buffer allocated, including the chunks that a filter has skipped.
            chunks.push((offset, Bytes::copy_from_slice(&data)));
        } else {
            chunks.push((offset, data));
        }
    }
    Ok(())
}

/// The start position. The default is the next message.
fn offset_of(arguments: &FieldTable) -> Result<OffsetSpec, String> {
    let Some(value) = arguments.inner().get(OFFSET) else { return Ok(OffsetSpec::Next) };
    let seconds_to_ms = |seconds: u64| i64::try_from(seconds.saturating_mul(1000)).unwrap_or(i64::MAX);
    match value {
        AMQPValue::ByteArray(bytes) if bytes.as_slice() == b"first" => Ok(OffsetSpec::First),
        AMQPValue::ByteArray(bytes) if bytes.as_slice() == b"last" => Ok(OffsetSpec::Last),
        AMQPValue::ByteArray(bytes) if bytes.as_slice() == b"next" => Ok(OffsetSpec::Next),
        AMQPValue::LongString(text) => match text.as_bytes() {
            b"first" => Ok(OffsetSpec::First),
            b"last" => Ok(OffsetSpec::Last),
            b"next" => Ok(OffsetSpec::Next),
            other => match age_ms(other) {
                Some(ms) => Ok(OffsetSpec::Timestamp(clock::now_ms().saturating_sub(ms).cast_signed())),
                None => {
                    let text = String::from_utf8_lossy(other);
                    Err(format!("{{invalid_stream_offset_arg,{{longstr,<<{text:?}>>}}}}"))
                }
            },
        },
        AMQPValue::Timestamp(seconds) => Ok(OffsetSpec::Timestamp(seconds_to_ms(*seconds))),
        other => match integer(other) {
            Some(offset) => Ok(OffsetSpec::Offset(u64::try_from(offset).unwrap_or(0))),
            None => Err(format!("{{invalid_stream_offset_arg,{}}}", type_name(other))),
        },
    }
}

/// The filter values that select chunks.
fn filter_of(arguments: &FieldTable) -> Option<FilterSpec> {
    let text = |value: &AMQPValue| match value {
        AMQPValue::LongString(text) => Some(text.as_bytes().to_vec()),
        _ => None,
    };
    let values: Vec<Vec<u8>> = match arguments.inner().get("x-stream-filter")? {
        AMQPValue::FieldArray(values) => values.as_slice().iter().filter_map(text).collect(),
        value => text(value).into_iter().collect(),
    };
    let match_unfiltered = arguments.inner().get("x-stream-match-unfiltered") == Some(&AMQPValue::Boolean(true));
    (!values.is_empty()).then_some(FilterSpec { values, match_unfiltered })
}
