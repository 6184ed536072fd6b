//! Exports the messages of a stream page by page.

use std::fmt::Display;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use amqp::{Properties, PropertiesBuilder, Property, TableWriter};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use queue::Message;
use runtime::background;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use shards::convert::{OFFSET, take};
use shards::split_envelope;
use stream::{Batch, ChunkRef, Entries, Entry, ReadError, Reader, Stream};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};
use topology::{QueueKind, QueueRecord, values};

use crate::queues::no_queue;
use crate::remote_streams::StreamQuery;
use crate::{Admin, AdminError, Row, row};

use stream::OffsetSpec;

/// A page ends behind the message that makes it larger than this, in bytes: it is in memory as a whole.
const MAX_PAGE_BYTES: usize = 4 * 1024 * 1024;
/// A page ends behind so many messages: small ones take more room here than in the stream.
const MAX_PAGE_MESSAGES: usize = 10_000;
/// How long one page waits for the repair of corrupt chunks. The node that has asked for the page waits five seconds in total.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a follower tries to read a page from its own replica. It covers one round trip and one read. A longer wait indicates an
/// unresponsive leader or a slow disk.
const FOLLOWER_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Names of what batches can be compressed with, by their numbers in the stream protocol.
const COMPRESSIONS: [&str; 8] = ["none", "gzip", "snappy", "lz4", "zstd", "user", "user", "user"];

/// The last message that is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StretchEnd {
    /// That with this offset.
    Offset(u64),
    /// The last one that was published until then, in milliseconds since 1970.
    Time(i64),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "OffsetSpec")]
enum SerializedOffset {
    First,
    Last,
    Next,
    Offset(u64),
    Timestamp(i64),
}

/// Which messages of a stream are wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stretch {
    /// The first one.
    #[serde(with = "SerializedOffset")]
    pub from: OffsetSpec,
    /// The last one; `None`: that of the stream.
    pub to: Option<StretchEnd>,
    /// At most so many.
    pub count: Option<u64>,
}

/// Some messages of a stream.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct StreamPage {
    /// In the order of their offsets.
    pub messages: Vec<Row>,
    /// The offset at which the requested range starts. It is `None` if a node of an earlier release has read the page.
    pub first: Option<u64>,
    /// The offset with which the next page begins, if there is one.
    pub next: Option<u64>,
    /// The offset of the last message that is wanted, however many there are; `None`: nothing is.
    pub last: Option<u64>,
}

impl Admin {
    /// A page of a stream's messages. With `is_local`, it comes from this node's replica, which can lack confirmed messages.
    ///
    /// # Errors
    /// There is no such stream, no suitable replica responds, or the disk cannot be read.
    pub async fn stream_page(
        &self,
        vhost: &str,
        name: &str,
        stretch: Stretch,
        is_local: bool,
    ) -> Result<StreamPage, AdminError> {
        let record = self.find_queue(vhost, name)?;
        if record.kind != QueueKind::Stream {
            return Err(no_queue(vhost, name));
        }
        let local_read = self.local_stream_page(&record, stretch);
        let page = if !is_local {
            if let Ok(Some(page)) = timeout(FOLLOWER_READ_TIMEOUT, self.follower_page(&record, stretch)).await {
                Ok(page)
            } else {
                self.read_current(&record, StreamQuery::Export(stretch), decode_page, local_read).await
            }
        } else if self.node.shards().table().is_stored_locally(record.location) {
            local_read.await
        } else {
            Err(AdminError::Unavailable(format!("this node has no replica of stream '{name}'")))
        };
        // The stream may have been deleted during the read.
        let page = page.map_err(|error| self.find_queue(vhost, name).err().unwrap_or(error))?;
        self.audit("stream.export", vhost, &record.name).with("messages", page.messages.len()).succeeded();
        Ok(page)
    }

    /// Reads a page from this node's replica, if the node is a follower and has written the whole range.
    ///
    /// A current replica resolves the range to offsets. Unlike a read barrier on a follower, that usually needs no log entry. It
    /// therefore works with a full log, and a lagging node detects its lag without a timeout.
    async fn follower_page(&self, record: &QueueRecord, stretch: Stretch) -> Option<StreamPage> {
        let shards = self.node.shards();
        let leader = self.node.groups().leader(record.location.shard()?)?;
        if leader == self.node.peers().me() || shards.is_remote_stream(record) {
            return None;
        }
        let query = StreamQuery::Export(Stretch { count: Some(0), ..stretch });
        let range = self.ask_replica(record, query, decode_page).await.ok()?;
        let (first, last) = (range.first?, range.last?);
        if shards.is_remote_stream(record) || shards.stream(record).status().next_offset <= last {
            return None;
        }
        let resolved = Stretch { from: OffsetSpec::Offset(first), to: Some(StretchEnd::Offset(last)), ..stretch };
        let page = self.local_stream_page(record, resolved).await.ok()?;
        // Retention may have deleted the start of the range here, or the replica may have closed.
        (page.first == range.first && page.last == range.last && !shards.is_remote_stream(record)).then_some(page)
    }

    pub(crate) async fn local_stream_page(
        &self,
        record: &QueueRecord,
        stretch: Stretch,
    ) -> Result<StreamPage, AdminError> {
        let (stream, name) = (self.node.shards().stream(record), Arc::clone(&record.name));
        let mut page = read_in_background(move || PageReader::open(&stream, name, stretch)?.read()).await?;
        let deadline = Instant::now() + REPAIR_TIMEOUT;
        while page.awaits_repair {
            let offset = page.reader.next_offset();
            let repaired = timeout_at(deadline, poll_fn(|context| page.reader.poll_readable(context))).await;
            if repaired.is_ok() {
                page = read_in_background(move || page.read()).await?;
            } else if page.writer.messages.is_empty() {
                return Err(unreadable(format_args!("the chunk at offset {offset} waits for its repair")));
            } else {
                page.writer.next = Some(offset);
                break;
            }
        }
        let Writer { messages, next, first, end, left, .. } = page.writer;
        // The next page starts at the unwritten chunks. It comes from a replica that has written them, or fails.
        let next = next.or((end < page.range_end && left > 0).then_some(end));
        Ok(StreamPage { messages, first: Some(first), next, last: page.range_end.checked_sub(1) })
    }
}

fn decode_page(response: Value) -> Option<StreamPage> {
    serde_json::from_value(response).ok()
}

fn unreadable(cause: impl Display) -> AdminError {
    AdminError::Unavailable(format!("the stream is temporarily unreadable: {cause}"))
}

async fn read_in_background(
    read: impl FnOnce() -> Result<PageReader, ReadError> + Send + 'static,
) -> Result<PageReader, AdminError> {
    let (done, page) = oneshot::channel();
    background::run(move || _ = done.send(read()));
    page.await.map_err(|_| AdminError::Unavailable("the node is shutting down".to_owned()))?.map_err(unreadable)
}

/// A page that is being read.
struct PageReader {
    reader: Reader,
    writer: Writer,
    /// The end of the requested range, including chunks that this replica has not written yet.
    range_end: u64,
    /// The page is incomplete, because the next chunk is being repaired.
    awaits_repair: bool,
}

impl PageReader {
    fn open(stream: &Arc<Stream>, name: Arc<str>, stretch: Stretch) -> Result<Self, ReadError> {
        let end = stream.logged_end();
        let range_end = match stretch.to {
            None => end,
            Some(StretchEnd::Offset(offset)) => end.min(offset.saturating_add(1)),
            Some(StretchEnd::Time(ms)) => end.min(stream.end_before(ms.saturating_add(1))?),
        };
        let first = stream.resolve_logged(stretch.from)?;
        let reader = stream.reader(OffsetSpec::Offset(first), None)?;
        let writer = Writer {
            name,
            // The chunk of an offset begins before it.
            first,
            end: stream.readable_end(first..range_end)?,
            left: stretch.count.unwrap_or(u64::MAX),
            room: MAX_PAGE_BYTES,
            messages: Vec::new(),
            next: None,
        };
        Ok(Self { reader, writer, range_end, awaits_repair: false })
    }

    /// Reads until the page is complete or a chunk must be repaired. Blocks.
    fn read(mut self) -> Result<Self, ReadError> {
        self.awaits_repair = false;
        while self.reader.next_offset() < self.writer.end && self.writer.left > 0 && !self.awaits_repair {
            let before = self.reader.next_offset();
            match self.reader.next_chunk()? {
                Some(chunk) if self.writer.chunk(&chunk)? => {}
                Some(_) => break,
                None if self.reader.awaits_repair() => self.awaits_repair = true,
                // The reader may have skipped chunks that cannot be repaired.
                None if self.reader.next_offset() == before => break,
                None => {}
            }
        }
        Ok(self)
    }
}

/// Puts a page together.
struct Writer {
    name: Arc<str>,
    /// The first offset that is wanted, and that behind the last one.
    first: u64,
    end: u64,
    /// Messages that are still wanted.
    left: u64,
    /// Bytes for which there is still room.
    room: usize,
    messages: Vec<Row>,
    next: Option<u64>,
}

impl Writer {
    /// Adds what is wanted of a chunk. `false`: the page ends.
    fn chunk(&mut self, chunk: &ChunkRef) -> Result<bool, ReadError> {
        let (data, time) = (chunk.read()?, chunk.header().timestamp_ms);
        let mut offset = chunk.header().first_offset;
        for entry in Entries::new(&data) {
            let next = offset + u64::from(entry.records());
            let goes_on = match entry {
                Entry::Message(message) => self.message(offset, time, message),
                Entry::Batch(batch) if batch.compression == 0 => {
                    (offset..).zip(batch.messages()).all(|(offset, message)| self.message(offset, time, message))
                }
                Entry::Batch(batch) => self.compressed(offset, time, &batch),
            };
            if !goes_on {
                return Ok(false);
            }
            offset = next;
        }
        Ok(true)
    }

    /// Adds a line for so many messages from this offset on, if they are wanted. `false`: the page ends.
    fn put(&mut self, offset: u64, messages: u64, bytes: usize, fields: impl FnOnce() -> Row) -> bool {
        if offset >= self.end || self.left == 0 {
            return false;
        }
        if offset + messages <= self.first {
            return true;
        }
        if self.room == 0 || self.messages.len() >= MAX_PAGE_MESSAGES {
            self.next = Some(offset);
            return false;
        }
        self.room = self.room.saturating_sub(bytes);
        self.left = self.left.saturating_sub(messages);
        self.messages.push(fields());
        true
    }

    fn message(&mut self, offset: u64, time: i64, bytes: &[u8]) -> bool {
        let name = Arc::clone(&self.name);
        self.put(offset, 1, bytes.len(), || row_of(offset, time, &take(bytes, &name, offset)))
    }

    /// Messages that only clients of the stream protocol can read stay together.
    fn compressed(&mut self, offset: u64, time: i64, batch: &Batch<'_>) -> bool {
        self.put(offset, batch.records.into(), batch.data.len(), || {
            row([
                ("offset", offset.into()),
                ("timestamp", time.into()),
                ("messages", batch.records.into()),
                ("compression", COMPRESSIONS[usize::from(batch.compression & 7)].into()),
                ("payload", STANDARD.encode(batch.data).into()),
                ("payload_encoding", "base64".into()),
            ])
        })
    }
}

/// A message as JSON. A binary payload is in base64, and so are properties that JSON cannot represent exactly.
fn row_of(offset: u64, time: i64, message: &Message) -> Row {
    let (exchange, routing_key) = split_envelope(message.envelope());
    // The offset has a field of its own.
    let exact = without_offset(Properties::from_raw_trusted(message.properties()));
    // The readable form omits AMQP 1.0 sections, as a delivery to an AMQP 0-9-1 client does.
    let plain = Properties::from_raw_trusted(&exact).without_sections();
    let properties = values::properties(Properties::from_raw_trusted(plain.as_deref().unwrap_or(&exact)));
    let is_exact = values::wire_properties(&properties).is_ok_and(|wire| wire == exact);
    let body = message.body();
    let (payload, encoding) = match std::str::from_utf8(&body) {
        Ok(text) => (text.to_owned(), "string"),
        Err(_) => (STANDARD.encode(&body), "base64"),
    };
    let mut row = row([
        ("offset", offset.into()),
        ("timestamp", time.into()),
        ("exchange", exchange.into()),
        ("routing_key", routing_key.into()),
        ("properties", properties.into()),
        ("payload", payload.into()),
        ("payload_encoding", encoding.into()),
    ]);
    row.extend((!is_exact).then(|| ("encoded_properties".to_owned(), STANDARD.encode(exact).into())));
    row
}

fn without_offset(properties: Properties<'_>) -> Vec<u8> {
    let mut headers = TableWriter::new();
    headers.copy_without(properties.headers().unwrap_or_default(), &[OFFSET]);
    match headers.finish() {
        headers if headers.is_empty() => PropertiesBuilder::from(properties).remove(Property::Headers).build(),
        headers => PropertiesBuilder::from(properties).set_headers_raw(&headers).build(),
    }
}
