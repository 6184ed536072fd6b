//! The messages in a single file of a data directory, whatever state it is in: for files that were set aside because of damage. Nothing else of the
//! directory is needed, and nothing is written.

use std::path::Path;

use amqp::Properties;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use queue::{Message, QueueId};
use serde_json::{Map, Value};
use storage::aside::{Content, Found};
use storage::{QueueKey, StorageError};
use topology::values;

use crate::entry::{self, LogOp};
use crate::reader;

/// A message in a file. It may have been settled long ago: the file does not say.
#[derive(Clone, Debug)]
pub struct FoundMessage {
    /// Where in the file it, or its entry, begins.
    pub offset: u64,
    /// Its checksum does not fit: some of it, or of what came with it, is not as it was written.
    pub is_damaged: bool,
    /// The identities of the queues that it is in.
    pub queues: Vec<u64>,
    /// Its place in its queue, if the file says so.
    pub sequence: Option<u64>,
    /// When it was published, in milliseconds since 1970; 0 if that is not known.
    pub published_at_ms: u64,
    /// The exchange that it was published to.
    pub exchange: String,
    /// Its routing key.
    pub routing_key: String,
    message: Message,
}

impl FoundMessage {
    /// Its body.
    #[must_use]
    pub fn body(&self) -> Bytes {
        self.message.body()
    }

    /// See [`message_to_exact_json`].
    #[must_use]
    pub fn to_json(&self) -> Map<String, Value> {
        message_to_exact_json(&self.message)
    }
}

/// A message in the format of RabbitMQ's HTTP API, which `warrenmq restore` imports.
#[must_use]
pub fn message_to_json(message: &Message) -> Map<String, Value> {
    let (body, (exchange, routing_key)) = (message.body(), names_of(message));
    let (payload, encoding) = match std::str::from_utf8(&body) {
        Ok(text) => (Value::from(text), "string"),
        Err(_) => (Value::from(STANDARD.encode(&body)), "base64"),
    };
    let properties = values::properties(Properties::from_raw_trusted(message.properties()));
    let fields = [
        ("exchange", exchange.into()),
        ("routing_key", routing_key.into()),
        ("properties", properties.into()),
        ("payload_bytes", body.len().into()),
        ("payload", payload),
        ("payload_encoding", encoding.into()),
    ];
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// The same with the encoded properties in base64, from which an import restores them exactly.
#[must_use]
pub fn message_to_exact_json(message: &Message) -> Map<String, Value> {
    let mut object = message_to_json(message);
    object.insert("encoded_properties".to_owned(), STANDARD.encode(message.properties()).into());
    object
}

/// Finds the messages in a file of the log or a segment. Keeps one entry, or one segment, in memory. `unpack` returns the messages of
/// a stream's log record.
///
/// # Errors
/// The file cannot be read, or is neither.
pub fn read_aside(
    path: &Path,
    unpack: fn(&Message) -> Vec<Message>,
    each: &mut dyn FnMut(FoundMessage),
) -> Result<(), StorageError> {
    storage::aside::read(path, &mut |Found { offset, is_damaged, content }| match content {
        Content::Entry { payload, .. } => {
            // Of the metadata, and what is damaged beyond recognition.
            let Some(decoded) = entry::decode(&payload) else { return };
            for op in decoded.ops {
                let LogOp::Enqueue { targets, message, .. } = op else { continue };
                let Some(message) = message.resolve(std::slice::from_ref(&payload)) else { continue };
                for message in if message.is_record() { unpack(&message) } else { vec![message] } {
                    let queues = targets.as_slice().iter().map(|queue| queue.0).collect();
                    each(found(offset, is_damaged, queues, None, decoded.now_ms, message));
                }
            }
        }
        Content::Message { queue: QueueKey(queue), sequence, body } => {
            let Some((reference, published_at_ms)) = reader::split(&body) else { return };
            if let Some(message) = reference.resolve(&[body]) {
                each(found(offset, is_damaged, vec![QueueId(queue).0], Some(sequence), published_at_ms, message));
            }
        }
    })
}

fn found(
    offset: u64,
    is_damaged: bool,
    queues: Vec<u64>,
    sequence: Option<u64>,
    published_at_ms: u64,
    message: Message,
) -> FoundMessage {
    let (exchange, routing_key) = names_of(&message);
    FoundMessage { offset, is_damaged, queues, sequence, published_at_ms, exchange, routing_key, message }
}

/// The exchange and the routing key of a message that may be corrupt.
fn names_of(message: &Message) -> (String, String) {
    let mut rest = message.envelope();
    let mut name = || {
        let (&length, names) = rest.split_first()?;
        let (name, others) = names.split_at_checked(length.into())?;
        rest = others;
        Some(String::from_utf8_lossy(name).into_owned())
    };
    (name().unwrap_or_default(), name().unwrap_or_default())
}
