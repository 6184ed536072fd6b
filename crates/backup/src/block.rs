//! Blocks: consecutive messages of one queue, or consecutive chunks of one stream.

use amqp::Properties;
use anyhow::{Context as _, ensure};
use stream::StoredChunk;

use crate::frame::{Header, Kind, Span};

/// The largest block with more than one message or chunk. A restore turns a block into one log entry.
pub const BLOCK_BYTES: usize = 512 * 1024;
/// The sequence number, the enqueue time and three lengths.
pub const MESSAGE_HEADER_BYTES: usize = 26;

/// A queue message in a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Message<'a> {
    /// Its position in the queue.
    pub sequence: u64,
    /// Its enqueue time in milliseconds since the Unix epoch.
    pub enqueued_at_ms: u64,
    /// The exchange and the routing key, as two short strings.
    pub envelope: &'a [u8],
    /// The AMQP 0-9-1 property flags and properties.
    pub properties: &'a [u8],
    /// The body.
    pub body: &'a [u8],
}

impl<'a> Message<'a> {
    /// The length of the envelope, properties and body.
    #[must_use]
    pub fn content_bytes(&self) -> usize {
        self.envelope.len() + self.properties.len() + self.body.len()
    }

    /// Takes a message from the front of `input`.
    ///
    /// # Errors
    /// The message is malformed.
    pub fn take(input: &mut &'a [u8]) -> anyhow::Result<Self> {
        let message = Self::split(input).context("a message extends beyond its block")?;
        let is_valid =
            is_envelope(message.envelope) && Properties::from_raw_trusted(message.properties).is_well_formed();
        ensure!(is_valid && message.sequence < u64::MAX, "message {} is malformed", message.sequence);
        Ok(message)
    }

    /// Whether an encoded message, which has been validated, has its own TTL.
    pub(crate) fn has_ttl(mut encoded: &'a [u8]) -> bool {
        Self::split(&mut encoded).is_some_and(|it| Properties::from_raw_trusted(it.properties).expiration().is_some())
    }

    fn split(input: &mut &'a [u8]) -> Option<Self> {
        fn field<const N: usize>(input: &mut &[u8]) -> Option<[u8; N]> {
            input.split_off(..N)?.try_into().ok()
        }
        let (sequence, enqueued_at_ms) = (u64::from_le_bytes(field(input)?), u64::from_le_bytes(field(input)?));
        let envelope = usize::from(u16::from_le_bytes(field(input)?));
        let (properties, body) = (u32::from_le_bytes(field(input)?), u32::from_le_bytes(field(input)?));
        Some(Self {
            sequence,
            enqueued_at_ms,
            envelope: input.split_off(..envelope)?,
            properties: input.split_off(..properties as usize)?,
            body: input.split_off(..body as usize)?,
        })
    }
}

fn is_envelope(bytes: &[u8]) -> bool {
    fn skip_text(bytes: &[u8]) -> Option<&[u8]> {
        let (&length, rest) = bytes.split_first()?;
        let (text, rest) = rest.split_at_checked(length.into())?;
        (text.is_ascii() || std::str::from_utf8(text).is_ok()).then_some(rest)
    }
    skip_text(bytes).and_then(skip_text).is_some_and(<[u8]>::is_empty)
}

/// Builds the blocks of one queue or stream.
#[derive(Debug)]
pub struct Builder {
    kind: Kind,
    span: Span,
    payload: Vec<u8>,
}

impl Builder {
    /// An empty block.
    #[must_use]
    pub fn new(kind: Kind, queue: u64) -> Self {
        Self { kind, span: Span { queue, ..Span::default() }, payload: Vec::new() }
    }

    /// The memory that the builder holds.
    #[must_use]
    pub fn allocated_bytes(&self) -> usize {
        self.payload.capacity()
    }

    /// Whether a message or chunk of this length fits. An empty block accepts any length.
    #[must_use]
    pub fn has_room_for(&self, bytes: usize) -> bool {
        self.payload.is_empty() || self.payload.len() + MESSAGE_HEADER_BYTES + bytes <= BLOCK_BYTES
    }

    /// Appends a message of less than 4 GiB.
    pub fn push(&mut self, message: &Message<'_>) {
        let Message { sequence, enqueued_at_ms, envelope, properties, body } = *message;
        self.payload.reserve(MESSAGE_HEADER_BYTES + message.content_bytes());
        self.payload.extend_from_slice(&sequence.to_le_bytes());
        self.payload.extend_from_slice(&enqueued_at_ms.to_le_bytes());
        self.payload.extend_from_slice(&(envelope.len() as u16).to_le_bytes());
        self.payload.extend_from_slice(&(properties.len() as u32).to_le_bytes());
        self.payload.extend_from_slice(&(body.len() as u32).to_le_bytes());
        [envelope, properties, body].into_iter().for_each(|part| self.payload.extend_from_slice(part));
        self.span.extend(Span { first: sequence, end: sequence + 1, count: 1, ..self.span });
    }

    /// Appends a stream chunk.
    pub fn push_chunk(&mut self, chunk: &StoredChunk<'_>) {
        self.payload.extend_from_slice(chunk.bytes);
        self.span.extend(span_of_chunk(self.span.queue, chunk));
    }

    /// Passes the block to `write` unless it is empty, and starts the next one.
    ///
    /// # Errors
    /// The error of `write`.
    pub fn flush(&mut self, write: impl FnOnce(&Header, &[u8]) -> std::io::Result<()>) -> std::io::Result<()> {
        if !self.payload.is_empty() {
            write(&Header::new(self.kind, self.span, &self.payload)?, &self.payload)?;
        }
        self.payload.clear();
        self.span.count = 0;
        Ok(())
    }
}

fn span_of_chunk(queue: u64, chunk: &StoredChunk<'_>) -> Span {
    Span {
        queue,
        first: chunk.header.first_offset,
        end: chunk.header.next_offset(),
        count: chunk.header.records.into(),
    }
}

/// Validates a block, and visits each message or chunk with its encoded bytes.
///
/// # Errors
/// The block is malformed, or does not match its header.
pub fn for_each_item<'a>(
    header: &Header,
    payload: &'a [u8],
    mut visit: impl FnMut(Span, &'a [u8]),
) -> anyhow::Result<()> {
    let (mut input, queue) = (payload, header.span.queue);
    let mut found = Span { queue, ..Span::default() };
    while !input.is_empty() {
        let before = input;
        ensure!(before.len() == payload.len() || payload.len() <= BLOCK_BYTES, "a block is too large");
        let item = if header.kind == Kind::Chunks {
            span_of_chunk(queue, &StoredChunk::take(&mut input).context("a stream chunk is malformed")?)
        } else {
            let sequence = Message::take(&mut input)?.sequence;
            Span { queue, first: sequence, end: sequence + 1, count: 1 }
        };
        ensure!(item.first >= found.end, "the messages of a block are out of order");
        found.extend(item);
        visit(item, &before[..before.len() - input.len()]);
    }
    ensure!(found == header.span, "a block does not match its header");
    Ok(())
}
