//! Consumers of streams: they read this node's copy by themselves, and what they settle is credit for more.
//!
//! To its shard such a consumer is one like others, for which there never is a message. Here it has a reader of the stream's files. A turn delivers as much as the
//! client takes: its prefetch or the credit of its link, and what its socket has room for. Then it waits for an acknowledgement, for the socket, or at the end of the
//! stream, which wakes it by an event.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::{fmt, io, vec};

use amqp::methods::basic::Consume;
use amqp::{AMQPValue, Exception, FieldTable, MethodId, ReplyCode};
use amqp10::filter::Filters;
use bytes::Bytes;
use inboxes::{ConnectionHandle, Event, LinkCredit, ReadAhead};
use queue::{Attempts, ConsumerId, Delivery, Message, Op, Reply, Sequence, Token};
use runtime::{background, clock};
use shards::convert;
use stream::{Batch, Entries, Entry, FilterSpec, OffsetSpec, ReadError, Reader};
use topology::QueueRecord;
use topology::age_ms;
use topology::integer;
use topology::type_name;

use crate::channel::Fault;
use crate::session::Session;
use crate::unacked::Unacked;

/// The argument that says where a consumer begins.
const OFFSET: &str = "x-stream-offset";
/// So much, or so many chunks, are read at once on another thread.
const AHEAD_BYTES: usize = 256 * 1024;
const AHEAD_CHUNKS: usize = 256;
/// Messages that are delivered in one turn at most: others want to run, too.
const MOST_AT_ONCE: usize = 512;

/// How many messages the client takes now.
#[derive(Debug)]
enum Credit {
    /// Its prefetch, less what is out with it.
    Prefetch(u32),
    /// That of a link of AMQP 1.0.
    Link(Arc<LinkCredit>),
}

impl Credit {
    fn is_used_up(&self) -> bool {
        match self {
            Self::Prefetch(left) => *left == 0,
            Self::Link(credit) => credit.left() == 0,
        }
    }

    /// The message does not go out after all.
    fn give_back(&mut self) {
        match self {
            Self::Prefetch(left) => *left += 1,
            Self::Link(credit) => credit.give_back(),
        }
    }

    /// Uses it for one message. `false`: it was taken back just now.
    fn take(&mut self) -> bool {
        match self {
            Self::Prefetch(left) => {
                *left -= 1;
                true
            }
            Self::Link(credit) => credit.take(),
        }
    }
}

/// The start position of a consumer on a node whose replica may be behind the leader.
enum Start {
    /// It is resolved after a read barrier, which is not sent yet.
    NeedsBarrier(OffsetSpec),
    /// The flag is set when the barrier has passed.
    AfterBarrier(OffsetSpec, Arc<AtomicBool>),
}

/// What a consumer has of a stream.
pub(crate) struct StreamConsumer {
    name: Arc<str>,
    /// `None`: it is reading on another thread, because that may wait for the disk.
    reader: Option<Reader>,
    /// Chunks that it has read there.
    ahead: VecDeque<(u64, Bytes)>,
    /// Messages before this one were not asked for: a reader begins with a whole chunk.
    first_offset: u64,
    /// Which messages a client of AMQP 1.0 wants.
    filters: Filters,
    credit: Credit,
    /// `None`: the reader is at its start position.
    start: Option<Start>,
    /// The client knows that it consumes.
    is_started: bool,
    /// Of the chunk that was read last: what is left, and its next offset.
    chunk: Bytes,
    next_offset: u64,
    /// Of a batch in it: the messages that are left.
    batch: vec::IntoIter<Bytes>,
    /// The next message, which waits for credit or for the socket.
    next: Option<(u64, Message)>,
    signal: Arc<Signal>,
}

impl fmt::Debug for StreamConsumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StreamConsumer")
            .field("reader", &self.reader)
            .field("credit", &self.credit)
            .finish_non_exhaustive()
    }
}

/// Reads some chunks, until they are enough for a while.
fn read_ahead(reader: &mut Reader) -> (Vec<(u64, Bytes)>, Result<(), ReadError>) {
    let (mut chunks, mut bytes) = (Vec::new(), 0);
    while bytes < AHEAD_BYTES && chunks.len() < AHEAD_CHUNKS {
        let read = reader.next_chunk().and_then(|chunk| match chunk {
            Some(chunk) => Ok(Some((chunk.header().first_offset, chunk.read()?))),
            None => Ok(None),
        });
        match read {
            Ok(Some((first_offset, data))) => {
                bytes += data.len();
                chunks.push((first_offset, data));
            }
            Ok(None) => break,
            Err(error) => return (chunks, Err(error)),
        }
    }
    (chunks, Ok(()))
}

/// Tells a connection that a consumer can go on.
struct Signal {
    handle: Weak<ConnectionHandle>,
    consumer: u32,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        if let Some(handle) = self.handle.upgrade() {
            handle.mailbox.send(Event::StreamReadable { consumer: self.consumer });
        }
    }
}

impl StreamConsumer {
    /// Has the next message ready. `false`: there is none, and somebody says when there is.
    fn prepare(&mut self) -> Result<bool, ReadError> {
        while self.next.is_none() {
            let offset = self.next_offset;
            let message = if let Some(message) = self.batch.next() {
                message
            } else {
                let mut entries = Entries::new(&self.chunk);
                let found = entries.next();
                let rest = self.chunk.len() - entries.rest().len();
                match found {
                    None => {
                        if !self.read()? {
                            return Ok(false);
                        }
                        continue;
                    }
                    Some(Entry::Message(message)) => {
                        let message = self.chunk.slice_ref(message);
                        self.chunk = self.chunk.slice(rest..);
                        message
                    }
                    Some(Entry::Batch(batch)) => {
                        self.open(batch_of(&self.chunk, batch), batch.records);
                        self.chunk = self.chunk.slice(rest..);
                        continue;
                    }
                }
            };
            self.next_offset = offset + 1;
            if offset >= self.first_offset && self.wants(&message) {
                self.next = Some((offset, convert::take(&message, &self.name, offset)));
            }
        }
        Ok(true)
    }

    /// The offset of the message that comes next, or of the place from which on it is looked for.
    pub(crate) fn next_offset(&self) -> u64 {
        self.next.as_ref().map_or(self.next_offset, |(offset, _)| *offset)
    }

    /// The filters that look at messages.
    pub(crate) fn filters(&self) -> &Filters {
        &self.filters
    }

    fn wants(&self, message: &[u8]) -> bool {
        let decoded = || amqp10::message::Message::decode(message);
        self.filters.are_none()
            || decoded().is_ok_and(|message| self.filters.want(&message, clock::now_ms().cast_signed()))
    }

    /// Goes on with the messages of a batch. What is compressed only clients of the stream protocol can read, as with RabbitMQ.
    fn open(&mut self, messages: Vec<Bytes>, records: u16) {
        if messages.is_empty() {
            self.next_offset += u64::from(records);
        }
        self.batch = messages.into_iter();
    }

    /// Reads the next chunk. `false`: there is none yet.
    fn read(&mut self) -> Result<bool, ReadError> {
        if let Some((first_offset, data)) = self.ahead.pop_front() {
            (self.next_offset, self.chunk) = (first_offset, data);
            return Ok(true);
        }
        let Some(mut reader) = self.reader.take() else { return Ok(false) };
        if !reader.is_near_end() {
            let signal = Arc::clone(&self.signal);
            background::run(move || {
                let (chunks, end) = read_ahead(&mut reader);
                if let Some(handle) = signal.handle.upgrade() {
                    let read = Box::new(ReadAhead { consumer: signal.consumer, reader, chunks, end });
                    handle.mailbox.send(Event::StreamRead(read));
                }
            });
            return Ok(false);
        }
        let found = reader.next_chunk();
        let reader = self.reader.insert(reader);
        match found? {
            Some(chunk) => {
                (self.chunk, self.next_offset) = (chunk.read()?, chunk.header().first_offset);
                Ok(true)
            }
            None => {
                let waker = Waker::from(Arc::clone(&self.signal));
                if reader.poll_readable(&mut Context::from_waker(&waker)) == Poll::Ready(()) {
                    // It has passed over much, and goes on when others have had their turn.
                    waker.wake();
                }
                Ok(false)
            }
        }
    }
}

fn batch_of(chunk: &Bytes, batch: Batch<'_>) -> Vec<Bytes> {
    batch.messages().map(|message| chunk.slice_ref(message)).collect()
}

impl Session {
    /// What a consumer needs to read a stream.
    pub(crate) fn open_stream(
        &mut self,
        number: u16,
        local: u32,
        consume: &Consume,
        record: &QueueRecord,
    ) -> Result<Box<StreamConsumer>, Fault> {
        let label = self.vhost().read().queue_text(&record.name);
        let refused = |code, text| Fault::from(Exception::new(code, text, MethodId::BASIC_CONSUME));
        let credit = match self.credit_of_new_link(number) {
            Some(credit) => Credit::Link(credit),
            None => {
                let channel = self.open(number);
                let of_channel = channel.limiter.as_ref().map_or(0, |limiter| limiter.limit());
                let prefetch = if channel.prefetch > 0 { channel.prefetch } else { of_channel };
                if prefetch == 0 {
                    let text = format!("consumer prefetch count is not set for stream {label}");
                    return Err(refused(ReplyCode::PreconditionFailed, text));
                }
                if consume.no_ack {
                    let text = format!("automatic acknowledgement not supported by stream {label}");
                    return Err(refused(ReplyCode::NotImplemented, text));
                }
                Credit::Prefetch(prefetch)
            }
        };
        let from = offset_of(&consume.arguments).map_err(|reason| {
            refused(ReplyCode::PreconditionFailed, format!("invalid arg '{OFFSET}' for {label}: {reason}"))
        })?;
        let filters = self.filters_of_new_link(number).map_err(|error| {
            refused(ReplyCode::PreconditionFailed, format!("invalid filter for {label}: {}", error.description))
        })?;
        // A barrier is a log entry, and none is written during a disk alarm.
        let needs_barrier =
            self.node.shards().needs_stream_barrier(record, from) && !self.node.alarms().is_disk_short();
        let reader =
            self.node.shards().stream(record).reader(from, filter_of(&consume.arguments)).map_err(|error| {
                refused(ReplyCode::InternalError, format!("{label} is temporarily unreadable: {error}"))
            })?;
        let signal = Signal { handle: Arc::downgrade(&self.handle), consumer: local };
        Ok(Box::new(StreamConsumer {
            name: Arc::clone(&record.name),
            first_offset: if let OffsetSpec::Offset(offset) = from { offset } else { 0 },
            filters,
            next_offset: reader.next_offset(),
            reader: Some(reader),
            ahead: VecDeque::new(),
            credit,
            start: needs_barrier.then_some(Start::NeedsBarrier(from)),
            is_started: false,
            chunk: Bytes::new(),
            batch: Vec::new().into_iter(),
            next: None,
            signal: Arc::new(signal),
        }))
    }

    /// Whether the consumer reads a stream and must wait for [`Self::reply_after_barrier`] before it is confirmed.
    pub(crate) fn needs_barrier(&self, local: u32) -> bool {
        let stream = self.consumers.get(&local).and_then(|consumer| consumer.stream.as_ref());
        stream.is_some_and(|stream| matches!(stream.start, Some(Start::NeedsBarrier(_))))
    }

    /// Delivers the shard's reply again when this node's replica has caught up, or the barrier has timed out.
    pub(crate) fn reply_after_barrier(&mut self, local: u32, token: Token, reply: Reply) {
        let Some(consumer) = self.consumers.get_mut(&local) else { return };
        let Some(stream) = &mut consumer.stream else { return };
        let Some(Start::NeedsBarrier(from)) = stream.start else { return };
        let has_passed = Arc::new(AtomicBool::new(false));
        stream.start = Some(Start::AfterBarrier(from, Arc::clone(&has_passed)));
        let (shards, id) = (Arc::clone(self.node.shards()), self.node.connections().new_id());
        let (shard, queue, handle) = (consumer.shard, consumer.queue, Arc::downgrade(&self.handle));
        tokio::spawn(async move {
            has_passed.store(shards.stream_barrier(id, shard, queue).await, Ordering::Release);
            if let Some(handle) = handle.upgrade() {
                handle.mailbox.send(Event::Reply { token, reply });
            }
        });
    }

    /// The client knows that it consumes: if it is a stream, messages come from now on.
    pub(crate) fn start_stream(&mut self, local: u32) {
        let Some(stream) = self.consumers.get_mut(&local).and_then(|consumer| consumer.stream.as_mut()) else { return };
        if let (Some(Start::AfterBarrier(from, has_passed)), Some(reader)) = (stream.start.take(), &mut stream.reader) {
            let sought = match has_passed.load(Ordering::Acquire) {
                true => reader.seek(from),
                false => Err(io::Error::other("this node's replica is too far behind its leader")),
            };
            stream.next_offset = reader.next_offset();
            if let Err(error) = sought {
                return self.cancel_reader(local, &error.into());
            }
        }
        stream.is_started = true;
        self.read_stream(local);
    }

    /// Deliveries were settled, however that was: consumers of streams have room for as many more.
    pub(crate) fn credit_streams(&mut self, settled: &[Unacked]) {
        let mut entries = settled.iter().filter(|entry| entry.queue.is_stream()).peekable();
        while let Some(entry) = entries.next() {
            let consumer = self.consumers.get_mut(&entry.consumer);
            if let Some(Credit::Prefetch(left)) = consumer.and_then(|it| it.stream.as_mut()).map(|it| &mut it.credit) {
                *left += 1;
            }
            if entries.peek().is_none_or(|next| next.consumer != entry.consumer) {
                self.read_stream(entry.consumer);
            }
        }
    }

    /// Delivers what a consumer of a stream can have now.
    pub(crate) fn read_stream(&mut self, local: u32) {
        for _ in 0..MOST_AT_ONCE {
            let Some(consumer) = self.consumers.get_mut(&local) else { return };
            let Some(stream) = consumer.stream.as_mut().filter(|stream| stream.is_started) else { return };
            if stream.credit.is_used_up() {
                return;
            }
            match stream.prepare() {
                Ok(true) => {}
                // Of its end the consumer hears from the shard.
                Ok(false) | Err(ReadError::Deleted) => return,
                Err(error) => return self.cancel_reader(local, &error),
            }
            let Some((offset, message)) = stream.next.take() else { return };
            let has_credit = stream.credit.take();
            if !has_credit || !self.handle.reserve(message.len()) {
                // The client says when it takes more, or the socket when it has room.
                stream.next = Some((offset, message));
                if has_credit {
                    stream.credit.give_back();
                }
                return;
            }
            self.deliver(Delivery {
                consumer: ConsumerId { connection: self.handle.id.0, local },
                queue: self.consumers[&local].queue,
                sequence: Sequence(offset),
                redelivered: false,
                attempts: Attempts::default(),
                message,
            });
        }
        self.handle.mailbox.send(Event::StreamReadable { consumer: local });
    }

    /// Chunks were read for a consumer.
    pub(crate) fn stream_was_read(&mut self, read: ReadAhead) {
        let ReadAhead { consumer, reader, chunks, end } = read;
        let Some(stream) = self.consumers.get_mut(&consumer).and_then(|consumer| consumer.stream.as_mut()) else {
            return;
        };
        stream.reader = Some(reader);
        stream.ahead.extend(chunks);
        match end {
            Ok(()) => self.read_stream(consumer),
            // It hears of that from the shard.
            Err(ReadError::Deleted) => {}
            Err(error) => self.cancel_reader(consumer, &error),
        }
    }

    /// The disk cannot be read: the client may try again, here or at another node.
    fn cancel_reader(&mut self, local: u32, error: &ReadError) {
        if let Some(consumer) = self.consumers.get(&local) {
            let (connection, tag) = (self.log_name(), &*consumer.tag);
            tracing::error!(connection, tag, %error, "cannot read a stream; cancelled its consumer");
            let id = ConsumerId { connection: self.handle.id.0, local };
            let detach = Op::Detach { queue: consumer.queue, consumer: id, requeue: true, token: None };
            self.staging.op(consumer.shard, detach);
            self.consumer_cancelled(local);
        }
    }

    /// The socket has room again.
    pub(crate) fn read_streams(&mut self, channel: Option<u16>) {
        let is_meant = |of: u16| channel.is_none_or(|channel| channel == of);
        let streams = self.consumers.iter().filter(|(_, it)| it.stream.is_some() && is_meant(it.channel));
        let streams: Vec<u32> = streams.map(|(local, _)| *local).collect();
        streams.into_iter().for_each(|local| self.read_stream(local));
    }
}

/// Where a consumer wants to begin. Without a word: with what comes.
fn offset_of(arguments: &FieldTable) -> Result<OffsetSpec, String> {
    let Some(value) = arguments.inner().get(OFFSET) else { return Ok(OffsetSpec::Next) };
    let seconds_to_ms = |seconds: u64| i64::try_from(seconds.saturating_mul(1000)).unwrap_or(i64::MAX);
    match value {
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

/// What of a stream a consumer wants.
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
