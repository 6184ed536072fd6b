//! Self-checking messages. The id of a message determines its body, so a receiver can verify every byte.

use super::history::{DeliveryId, History, MessageId, RequestId, Route, Rule};
use super::topology::KEYS;
use crate::random::Random;
use std::sync::LazyLock;

/// The largest body. It spans several frames and several reads of the broker.
pub const MAX_BODY_BYTES: usize = 200_000;
/// A body of at least this length starts with the message id.
pub const ID_BYTES: usize = 8;
/// Number of different offsets into [`NOISE`] at which bodies start. A prime, so that consecutive ids differ.
const OFFSETS: usize = 65_521;

/// The bytes that all bodies are cut from.
static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut random = Random::new(0);
    (0..(MAX_BODY_BYTES + OFFSETS).div_ceil(8)).flat_map(|_| random.number().to_be_bytes()).collect()
});

/// The properties and the body length of a message.
#[derive(Clone, Debug, Default)]
pub struct Content {
    /// The length of the body.
    pub length: usize,
    /// Whether the message is persistent.
    pub persistent: bool,
    /// Whether the `message-id` property carries the id. A body shorter than [`ID_BYTES`] needs it.
    pub has_id: bool,
    /// Whether the message has headers.
    pub has_headers: bool,
    /// The priority.
    pub priority: Option<u8>,
    /// The per-message TTL in milliseconds.
    pub expiration: Option<u64>,
    /// The direct reply-to consumer that replies go to.
    pub reply_to: Option<RequestId>,
}

/// The body of a message.
pub fn body(id: MessageId, length: usize) -> Vec<u8> {
    let offset = id * 7919 % OFFSETS;
    let mut body = NOISE[offset..offset + length].to_vec();
    if length >= ID_BYTES {
        body[..ID_BYTES].copy_from_slice(&(id as u64).to_be_bytes());
    }
    body
}

/// The value of the header that the headers exchange routes by.
pub fn key_header(route: Route) -> &'static str {
    match route {
        Route::Exchange(_, key) => KEYS[key],
        _ => "none",
    }
}

/// The exchange name and routing key of a route.
pub fn envelope(history: &History, route: Route) -> (String, String) {
    match route {
        Route::Queue(queue) => (String::new(), history.queues[queue].name.clone()),
        Route::Exchange(exchange, key) => (exchange.name(&history.prefix), KEYS[key].to_owned()),
        Route::Reply(consumer) => (String::new(), history.reply_addresses[&consumer].clone()),
    }
}

/// A message as it arrived, in terms that both protocols share.
#[derive(Debug, Default)]
pub struct Received {
    /// The `message-id` property.
    pub id: Option<String>,
    /// The header that [`key_header`] sets.
    pub key_header: Option<String>,
    /// The exchange name and routing key, if the protocol reports them.
    pub envelope: Option<(String, String)>,
    /// `x-first-death-queue` and `x-first-death-reason`.
    pub death: Option<(String, String)>,
    /// `x-stream-offset`.
    pub offset: Option<u64>,
    /// The `reply-to` property.
    pub reply_to: Option<String>,
    /// The body.
    pub body: Vec<u8>,
}

impl Received {
    /// Finds the published message and compares the two. Reports a difference as [`Rule::Corrupt`].
    pub fn identify(&self, history: &mut History) -> Option<MessageId> {
        let id = match &self.id {
            Some(id) => id.parse().ok(),
            None => self.body.first_chunk().map(|id| u64::from_be_bytes(*id) as MessageId),
        };
        let Some(id) = id.filter(|&id| id < history.publishes.len()) else {
            history.report(Rule::Corrupt, format!("a message of {} bytes was never published", self.body.len()));
            return None;
        };
        let (route, content) = (history.publishes[id].route, &history.publishes[id].content);
        let keeps_envelope = self.death.is_none() && !matches!(route, Route::Reply(_));
        let differences = [
            ("body", self.body != body(id, content.length)),
            ("message-id", self.id.is_some() != content.has_id),
            ("headers", self.key_header.as_deref() != content.has_headers.then(|| key_header(route))),
            (
                "routing key",
                keeps_envelope && self.envelope.as_ref().is_some_and(|got| *got != envelope(history, route)),
            ),
        ];
        if let Some((part, _)) = differences.into_iter().find(|(_, differs)| *differs) {
            history.report(Rule::Corrupt, format!("message {id} arrived with a different {part}"));
        }
        Some(id)
    }

    /// Verifies the message and records its delivery. Returns `None` if the message cannot be identified.
    pub fn record(self, history: &mut History, request: RequestId, redelivered: bool) -> Option<DeliveryId> {
        let message = self.identify(history)?;
        if let (Some(consumer), Some(address)) = (history.publishes[message].content.reply_to, self.reply_to) {
            history.reply_addresses.entry(consumer).or_insert(address);
        }
        let delivery = history.deliver(request, message, redelivered);
        history.deliveries[delivery].offset = self.offset;
        history.deliveries[delivery].death = self
            .death
            .and_then(|(name, reason)| Some((history.queues.iter().position(|queue| queue.name == name)?, reason)));
        Some(delivery)
    }
}
