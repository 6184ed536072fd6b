//! Subscriptions: each gets the chunks of a stream, one after the other, for as long as it has credit.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use inboxes::{FeatureLevel, Notice};
use metadata::Counted;
use queue::QueueId;
use stream::{FilterSpec, OffsetSpec, ReadError, Reader};
use stream_protocol::chunk::HEAD_BYTES;
use stream_protocol::read::Pairs;
use stream_protocol::{Code, answer, request};
use topology::QueueRecord;

use crate::groups::{GroupKey, Member};
use crate::output::ChunkData;
use crate::remote_reader::{ReadPermits, RemoteReader};
use crate::single_active::SingleActive;
use crate::task::{Connection, OUTPUT_HIGH, Phase};

/// How long a client may take to answer a consumer update. Others may wait for that.
const UPDATE_PATIENCE: Duration = Duration::from_secs(60);
/// After so long a stream is read again that could not be.
const READ_RETRY: Duration = Duration::from_secs(1);
/// Properties that are filter values begin with it.
const FILTER: &str = "filter.";

/// Where a subscription reads its chunks.
#[derive(Debug)]
pub(crate) enum Source {
    /// This node's replica.
    Local(Reader),
    /// The replica of another node.
    Remote(RemoteReader),
}

impl Source {
    /// The offset from which the next chunk is searched.
    pub(crate) fn next_offset(&self) -> u64 {
        match self {
            Self::Local(reader) => reader.next_offset(),
            Self::Remote(reader) => reader.next_offset(),
        }
    }
}

/// A subscription.
#[derive(Debug)]
pub(crate) struct Subscription {
    pub(crate) stream: Arc<QueueRecord>,
    /// Where it begins, unless the client says something else when it becomes active.
    pub(crate) offset: OffsetSpec,
    filter: Option<FilterSpec>,
    /// None while it waits for its turn among single active consumers.
    pub(crate) reader: Option<Source>,
    pub(crate) credit: u32,
    pub(crate) properties: Vec<(String, String)>,
    group: Option<GroupKey>,
    pub(crate) is_active: bool,
    /// Messages that it got.
    pub(crate) consumed: u64,
    /// When a failed read is repeated.
    retry_at: Option<Instant>,
    /// A clone of `Streaming::subscriptions`.
    _counted: Arc<()>,
}

/// The result of an attempt to deliver a chunk.
enum Step {
    Delivered,
    /// The reader has found no matching chunk yet, and has more to read.
    Skipped,
    Idle,
}

/// A consumer update that is not answered.
#[derive(Clone, Copy, Debug)]
struct Asked {
    subscription: u8,
    is_active: bool,
    until: Instant,
}

/// The subscriptions of a connection, by their numbers.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    pub(crate) all: BTreeMap<u8, Subscription>,
    /// Who was looked at last.
    last: u8,
    /// By correlation.
    asked: BTreeMap<u32, Asked>,
    next_correlation: u32,
    remote_reads: ReadPermits,
}

impl Subscriptions {
    /// Whose turn it is.
    fn next(&mut self) -> Option<u8> {
        let behind = self.all.range((Bound::Excluded(self.last), Bound::Unbounded)).next();
        let (number, _) = behind.or_else(|| self.all.first_key_value())?;
        self.last = *number;
        Some(*number)
    }

    /// Frees the read buffers of all subscriptions.
    pub(crate) fn release_read_ahead(&mut self) {
        for source in self.all.values_mut().filter_map(|it| it.reader.as_mut()) {
            match source {
                Source::Local(reader) => reader.release_buffer(),
                Source::Remote(reader) => reader.release_reserved(),
            }
        }
    }

    /// When something is due.
    pub(crate) fn next_tick(&self) -> Option<Instant> {
        let retries = self.all.values().filter_map(|subscription| subscription.retry_at);
        self.asked.values().map(|asked| asked.until).chain(retries).min()
    }

    /// Whether an answer takes too long.
    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        self.asked.values().any(|asked| now >= asked.until)
    }
}

pub(crate) fn offset_spec(offset: request::OffsetSpec) -> OffsetSpec {
    match offset {
        request::OffsetSpec::First => OffsetSpec::First,
        request::OffsetSpec::Last => OffsetSpec::Last,
        request::OffsetSpec::Next => OffsetSpec::Next,
        request::OffsetSpec::Offset(offset) => OffsetSpec::Offset(offset),
        request::OffsetSpec::Timestamp(time_ms) => OffsetSpec::Timestamp(time_ms),
    }
}

/// What a subscription wants of a stream; `None`: everything.
pub(crate) fn filter_spec(properties: Pairs<'_>) -> Option<FilterSpec> {
    let values = properties.filter(|(name, _)| name.starts_with(FILTER)).map(|(_, value)| value.as_bytes().to_vec());
    let values: Vec<Vec<u8>> = values.collect();
    let match_unfiltered = properties.get("match-unfiltered") == Some("true");
    (!values.is_empty()).then_some(FilterSpec { values, match_unfiltered })
}

/// What a client asks for.
pub(crate) struct Wanted<'a> {
    pub(crate) number: u8,
    pub(crate) offset: request::OffsetSpec,
    pub(crate) credit: u16,
    pub(crate) properties: Pairs<'a>,
}

impl Connection {
    /// Waits until `from` resolves on this node's replica as it does on the leader. Returns `false` on timeout, or without a replica.
    pub(crate) async fn can_resolve(&self, stream: &QueueRecord, from: OffsetSpec) -> bool {
        let shards = self.node.shards();
        if shards.is_remote_stream(stream) {
            return false;
        }
        // A barrier is a log entry, and none is written during a disk alarm.
        let is_current = !shards.needs_stream_barrier(stream, from)
            || self.node.alarms().is_disk_short()
            || shards.stream_barrier(self.node.connections().new_id(), shards.slot(stream), stream.id).await;
        is_current && !shards.is_remote_stream(stream)
    }

    /// Begins a subscription to a stream that the user may read. Its number is free. Without `remote`, it reads the local replica.
    pub(crate) fn subscribe(
        &mut self,
        stream: &Arc<QueueRecord>,
        wanted: &Wanted<'_>,
        remote: Option<RemoteReader>,
    ) -> Code {
        let is_local = remote.is_none();
        let Wanted { number, offset, credit, properties } = *wanted;
        let is_single_active = properties.get("single-active-consumer") == Some("true");
        let group = match (is_single_active, properties.get("name")) {
            (false, _) => None,
            (true, None | Some("")) => {
                tracing::warn!(connection = %self.log_name(), "refused a subscription: a single active consumer requires a name");
                return Code::PreconditionFailed;
            }
            (true, Some(name)) => {
                let vhost = self.vhost().name().into();
                Some(GroupKey { vhost, stream: stream.name.as_ref().into(), name: name.into() })
            }
        };
        let mut subscription = Subscription {
            _counted: Arc::clone(&self.streaming.subscriptions),
            stream: Arc::clone(stream),
            offset: offset_spec(offset),
            filter: filter_spec(properties),
            reader: remote.filter(|_| group.is_none()).map(Source::Remote),
            credit: credit.into(),
            properties: properties.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            is_active: group.is_none(),
            group,
            consumed: 0,
            retry_at: None,
        };
        if is_local && subscription.group.is_none() {
            match self.node.shards().stream(stream).reader(subscription.offset, subscription.filter.clone()) {
                Ok(reader) => subscription.reader = Some(Source::Local(reader)),
                Err(error) => {
                    tracing::error!(stream = &*stream.name, "cannot read a stream: {error}");
                    return Code::StreamNotAvailable;
                }
            }
        }
        self.subscriptions.all.insert(number, subscription);
        self.begin_to_use(stream);
        if is_local && self.node.shards().is_remote_stream(stream) {
            // The replica has closed at this moment.
            self.notices.send(Notice::Gone(stream.id));
        }
        Code::Ok
    }

    /// A subscription is told that it has begun: a single active consumer gets in line.
    pub(crate) fn subscribed(&mut self, number: u8) {
        let Some(Subscription { group: Some(group), properties, .. }) = self.subscriptions.all.get(&number) else {
            return;
        };
        let super_stream = properties.iter().find(|(name, _)| name == "super-stream").map(|(_, name)| name.as_str());
        let partition = super_stream.and_then(|super_stream| self.partition_index(super_stream, &group.stream));
        SingleActive::join(&self.streaming, group, partition, self.member(number), &self.notices);
    }

    fn member(&self, subscription: u8) -> Member {
        Member { connection: self.handle.id.0, subscription }
    }

    /// Ends a subscription. Returns whether there was one.
    pub(crate) fn unsubscribe(&mut self, number: u8) -> bool {
        let Some(subscription) = self.subscriptions.all.remove(&number) else { return false };
        self.subscriptions.asked.retain(|_, asked| asked.subscription != number);
        if let Some(group) = &subscription.group {
            self.streaming.single_active.leave(&self.node, group, self.member(number));
        }
        self.stop_using(&subscription.stream);
        true
    }

    /// A subscription may have more chunks.
    pub(crate) fn credit(&mut self, number: u8, credit: u16) {
        let refused = match self.subscriptions.all.get_mut(&number) {
            None => Code::SubscriptionIdDoesNotExist,
            Some(subscription) => {
                subscription.credit = subscription.credit.saturating_add(credit.into());
                if subscription.reader.is_some() {
                    return;
                }
                // It counts for when it is active.
                Code::PreconditionFailed
            }
        };
        self.count_error(refused);
        answer::credit_refused(self.output.buffer(), number, refused);
    }

    // ---- chunks -----------------------------------------------------------------------------------------------------

    /// Puts chunks into the output, for one subscription after the other, until all have what they may have or enough waits for the socket.
    pub(crate) fn deliver(&mut self, context: &mut Context<'_>) -> bool {
        let (mut any, mut idle) = (false, 0);
        while idle < self.subscriptions.all.len() && self.output.len() < OUTPUT_HIGH && self.phase == Phase::Open {
            let Some(number) = self.subscriptions.next() else { break };
            match self.deliver_to(number, context) {
                Step::Delivered => (any, idle) = (true, 0),
                Step::Idle => idle += 1,
                Step::Skipped => {
                    // Skipped chunks use neither credit nor output, so only this yield lets other tasks run.
                    context.waker().wake_by_ref();
                    break;
                }
            }
        }
        any
    }

    /// Delivers the next chunk of a subscription.
    fn deliver_to(&mut self, number: u8, context: &mut Context<'_>) -> Step {
        let Some(subscription) = self.subscriptions.all.get_mut(&number) else { return Step::Idle };
        let reader = match subscription.reader.as_mut().filter(|_| subscription.credit > 0) {
            Some(Source::Local(reader)) => reader,
            Some(Source::Remote(_)) => return self.deliver_remote_chunk(number, context),
            None => return Step::Idle,
        };
        if subscription.retry_at.is_some_and(|at| self.now < at) {
            return Step::Idle;
        }
        subscription.retry_at = None;
        let next = match reader.is_near_end() {
            true => reader.next_chunk(),
            // It may wait for the disk, and other connections of this thread go on elsewhere.
            false => tokio::task::block_in_place(|| reader.next_chunk()),
        };
        let read = match next {
            Ok(Some(chunk)) => match ChunkData::of(&chunk, &self.socket) {
                Ok(data) => Ok((*chunk.header(), data)),
                Err(error) => {
                    // The retry reads the chunk again. Keeping the chunk would keep its file open.
                    let offset = chunk.header().first_offset;
                    reader.seek(OffsetSpec::Offset(offset)).expect("only a seek to a timestamp reads the disk");
                    // A seek in the deleted files of a closed replica ends at the end of the stream.
                    if reader.has_ended() {
                        subscription.reader = Some(Source::Remote(RemoteReader::new(offset)));
                        return Step::Skipped;
                    }
                    Err(ReadError::Io(error))
                }
            },
            Ok(None) if reader.poll_readable(context).is_ready() => return Step::Skipped,
            Ok(None) => return Step::Idle,
            Err(error) => Err(error),
        };
        let (header, data) = match read {
            Ok(read) => read,
            // All that use the stream hear of that, and this one with them.
            Err(ReadError::Deleted) => return Step::Idle,
            Err(error) => {
                tracing::error!(stream = &*subscription.stream.name, "cannot read a stream; retrying: {error}");
                subscription.retry_at = Some(self.now + READ_RETRY);
                return Step::Idle;
            }
        };
        let committed = self.wants_committed.then(|| reader.committed_chunk().unwrap_or(header.first_offset));
        let buffer = self.output.buffer();
        answer::deliver(buffer, number, committed, HEAD_BYTES + header.data_bytes as usize);
        buffer.extend_from_slice(&header.to_wire());
        self.output.data(data);
        subscription.credit -= 1;
        subscription.consumed += u64::from(header.records);
        self.session.counters().add(Counted::StreamDeliver, header.records.into());
        Step::Delivered
    }

    /// Delivers the next chunk of a subscription that reads from another node, or returns it to this node's replica.
    fn deliver_remote_chunk(&mut self, number: u8, context: &mut Context<'_>) -> Step {
        if let Some(reader) = self.reader_of_current_replica(number) {
            self.subscriptions.all.entry(number).and_modify(|it| it.reader = Some(Source::Local(reader)));
            return Step::Skipped;
        }
        let Some(subscription) = self.subscriptions.all.get_mut(&number) else { return Step::Idle };
        let Some(Source::Remote(reader)) = &mut subscription.reader else { return Step::Idle };
        if reader.is_idle() {
            let (shards, filter) = (self.node.shards().context(), subscription.filter.clone());
            reader.start_read(shards, &subscription.stream, filter, &self.subscriptions.remote_reads);
        }
        let (offset, chunk) = match reader.poll_chunk(context) {
            Poll::Ready(Some(chunk)) => chunk,
            Poll::Ready(None) => return Step::Skipped,
            Poll::Pending => return Step::Idle,
        };
        let committed = self.wants_committed.then(|| reader.last_chunk().unwrap_or(offset));
        let records = stream::Header::records_on_wire(&chunk).into();
        answer::deliver(self.output.buffer(), number, committed, chunk.len());
        self.output.data(ChunkData::Read(chunk));
        subscription.credit -= 1;
        if subscription.credit == 0 {
            reader.pause(self.node.alarms());
        }
        subscription.consumed += records;
        self.session.counters().add(Counted::StreamDeliver, records);
        Step::Delivered
    }

    /// A local reader for a remote subscription between two reads, if this node has a current replica that has reached its position.
    fn reader_of_current_replica(&self, number: u8) -> Option<Reader> {
        let Subscription { reader: Some(Source::Remote(remote)), stream, filter, .. } =
            self.subscriptions.all.get(&number)?
        else {
            return None;
        };
        let offset = remote.is_idle().then(|| remote.next_offset())?;
        let reader = self.read_replica(stream, |replica| replica.reader(OffsetSpec::Offset(offset), filter.clone()));
        reader?.ok().filter(|reader| reader.next_offset() >= offset)
    }

    /// Whether the other nodes can supply the chunks of a subscription.
    pub(crate) fn can_read_remotely(&self) -> bool {
        self.node.peers().all_support(FeatureLevel::CHUNK_HEADERS)
    }

    /// Continues the subscriptions to a stream from another node.
    fn leave_replica(&mut self, stream: QueueId) {
        let can_continue = self.can_read_remotely();
        let mut subscriptions = self.subscriptions.all.values_mut().filter(|it| it.stream.id == stream);
        if can_continue {
            for subscription in subscriptions {
                if let Some(Source::Local(reader)) = &subscription.reader {
                    subscription.reader = Some(Source::Remote(RemoteReader::new(reader.next_offset())));
                    subscription.retry_at = None;
                }
            }
        } else if subscriptions.next().is_some() {
            // The metadata update makes the client drop its publishers of that stream too.
            self.stream_is_gone(stream);
        }
    }

    // ---- single active consumers, and streams that go ---------------------------------------------------------------

    /// Takes what others have told this connection.
    pub(crate) fn take_notices(&mut self) -> bool {
        let mut notices = Vec::new();
        self.notices.take(&mut notices);
        let any = !notices.is_empty();
        for notice in notices {
            match notice {
                Notice::SingleActive { subscription, is_active } => self.activate(subscription, is_active),
                Notice::ReplicaClosed(stream) => self.leave_replica(stream),
                Notice::Gone(stream) => self.stream_is_gone(stream),
            }
        }
        any
    }

    /// Tells a single active consumer that it is the active one now, or is not any more.
    fn activate(&mut self, number: u8, is_active: bool) {
        let Some(subscription) = self.subscriptions.all.get_mut(&number) else { return };
        subscription.is_active = is_active;
        subscription.reader = None;
        let correlation = self.subscriptions.next_correlation;
        self.subscriptions.next_correlation = correlation.wrapping_add(1);
        let asked = Asked { subscription: number, is_active, until: self.now + UPDATE_PATIENCE };
        self.subscriptions.asked.insert(correlation, asked);
        answer::consumer_update(self.output.buffer(), correlation, number, is_active);
    }

    /// The client answers: it says where the consumer begins, or that it has stepped down.
    pub(crate) async fn consumer_updated(&mut self, correlation: u32, offset: Option<request::OffsetSpec>) {
        let Some(Asked { subscription: number, is_active, .. }) = self.subscriptions.asked.remove(&correlation) else {
            tracing::warn!(connection = %self.log_name(), correlation, "ignored an unsolicited consumer update response");
            return;
        };
        let Some(subscription) = self.subscriptions.all.get_mut(&number) else { return };
        if !is_active {
            if let Some(group) = subscription.group.clone() {
                let member = self.member(number);
                self.streaming.single_active.stepped_down(&self.node, &group, member);
            }
            return;
        }
        let offset = offset.map_or(subscription.offset, offset_spec);
        let (stream, filter) = (Arc::clone(&subscription.stream), subscription.filter.clone());
        let is_current = self.can_resolve(&stream, offset).await;
        let local = is_current.then(|| self.read_replica(&stream, |replica| replica.reader(offset, filter)));
        let reader = match local.flatten() {
            Some(reader) => reader.map(Source::Local),
            None if !is_current && !self.node.shards().is_remote_stream(&stream) => {
                Err(std::io::Error::other("this node's replica is too far behind its leader"))
            }
            None if !self.can_read_remotely() => return self.stream_is_gone(stream.id),
            None => match self.resolve_on_leader(&stream, offset).await {
                Some(offset) => Ok(Source::Remote(RemoteReader::new(offset))),
                None => return self.stream_is_gone(stream.id),
            },
        };
        match (reader, self.subscriptions.all.get_mut(&number)) {
            (Ok(reader), Some(subscription)) => subscription.reader = Some(reader),
            (Ok(_), None) => {}
            (Err(error), _) => {
                tracing::error!(stream = &*stream.name, "cannot read a stream; closing the connection: {error}");
                self.end();
            }
        }
    }

    /// The connection ends.
    pub(crate) fn leave_streams(&mut self) {
        let numbers: Vec<u8> = self.subscriptions.all.keys().copied().collect();
        numbers.into_iter().for_each(|number| _ = self.unsubscribe(number));
        for publisher in std::mem::take(&mut self.publishers.all).into_values() {
            self.stop_using(&publisher.stream);
        }
    }

    /// Has the client told when the stream goes.
    pub(crate) fn begin_to_use(&self, stream: &QueueRecord) {
        let shards = self.node.shards();
        shards.stream_users().add_user(stream.id, &self.notices);
        let is_deleted = match shards.is_remote_stream(stream) {
            true => shards.directory().queue_record(stream.id).is_none(),
            false => shards.stream_status(stream.id).is_none(),
        };
        if is_deleted {
            // It went at this moment.
            self.node.shards().stream_users().gone(stream.id);
        }
    }

    /// A stream is gone for this connection: its publishers and subscriptions with it, and the client is told.
    pub(crate) fn stream_is_gone(&mut self, stream: QueueId) {
        let of_stream = |(number, subscription): (&u8, &Subscription)| {
            (subscription.stream.id == stream).then(|| (*number, subscription.stream.name.to_string()))
        };
        let subscriptions: Vec<(u8, String)> = self.subscriptions.all.iter().filter_map(of_stream).collect();
        let published = self.publishers.forget_stream(stream);
        let Some(name) = subscriptions.first().map(|(_, name)| name.clone()).or(published) else { return };
        subscriptions.iter().for_each(|(number, _)| _ = self.unsubscribe(*number));
        self.count_error(Code::StreamNotAvailable);
        answer::metadata_update(self.output.buffer(), &name, Code::StreamNotAvailable);
    }

    /// Forgets a stream for which there is no publisher and no subscription left.
    pub(crate) fn stop_using(&self, stream: &QueueRecord) {
        let publishers = self.publishers.all.values().map(|publisher| publisher.stream.id);
        let mut used = self.subscriptions.all.values().map(|subscription| subscription.stream.id).chain(publishers);
        if !used.any(|other| other == stream.id) {
            self.node.shards().stream_users().remove_user(stream.id, &self.notices);
        }
    }
}
