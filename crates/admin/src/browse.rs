//! Browsing a queue: its messages as they lie there, page by page. Nothing is taken, marked or reordered.
//!
//! Who decides about the queue is asked, in steps ([`queue::Look`]), so that its clients are served in between. What is on disk only is
//! read beside the queue's shard. On another node that happens there, and the page comes as the answer to a question.

use std::time::Duration;

use amqp::Properties;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use cluster::MemberId;
use durable::{read_to_look, shard_group};
use inboxes::{Query, ShardInput};
use queue::{Look, Message, QueueId, Seen, Sequence, Sight, Stamp, Standing};
use replication::PeerRequest;
use serde_json::{Value, json};
use shards::{Shards, split_envelope};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout};
use topology::{QueueKind, QueueLocation, QueueRecord, values};

use crate::message_filter::MessageFilter;
use crate::request::{BrowseRequest, Request};
use crate::{Admin, AdminError, Row};

/// Most messages on a page.
pub const MAX_PAGE_MESSAGES: usize = 1000;
/// A page ends with the message that makes it larger than this, in bytes: properties and what is wanted of payloads.
pub const MAX_PAGE_BYTES: usize = 16 * 1024 * 1024;
/// A page ends after so many messages, whether or not they are what is looked for ...
pub(crate) const MAX_EXAMINED: u64 = 100_000;
/// ... or after this time.
pub(crate) const PAGE_PATIENCE: Duration = Duration::from_secs(2);
/// Pages that are made at a time on a node: each reads from the disk, and holds messages in memory. More wait.
pub(crate) static PAGES: Semaphore = Semaphore::const_new(4);

/// How long a shard may take for a step. Under load it comes behind what clients have sent.
const STEP_PATIENCE: Duration = Duration::from_secs(5);
/// How long another node may send no part of a page.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// While nobody leads the queue it is asked again, so often and with such a pause.
const TRIES: u32 = 15;
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// A page waits for this many pauses for the repair of corrupt messages. It must end within [`RESPONSE_TIMEOUT`].
const REPAIR_PAUSES: u32 = 25;

/// What somebody wants to see of a queue.
#[derive(Clone, Debug, Default)]
pub struct Browse {
    /// The sequence from which on.
    pub from: u64,
    /// How many messages, at most [`MAX_PAGE_MESSAGES`].
    pub count: usize,
    /// How much of each payload, in bytes.
    pub payload_bytes: usize,
    /// Which messages.
    pub filter: MessageFilter,
}

/// A message that lies in a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Browsed {
    /// Its place in the queue, for life.
    pub sequence: u64,
    /// `ready`, `unacked` (with a consumer), `delayed` (held back after it failed) or `dead_lettering` (on its way from the queue).
    pub state: &'static str,
    /// A consumer may have seen it.
    pub redelivered: bool,
    /// When it came, in milliseconds since 1970.
    pub enqueued_at_ms: u64,
    /// When its time is over, in milliseconds since 1970.
    pub expires_at_ms: Option<u64>,
    /// The exchange to which it was published.
    pub exchange: String,
    /// Its routing key.
    pub routing_key: String,
    /// Its properties, as on the wire.
    pub properties: Bytes,
    /// Length of the payload.
    pub payload_bytes: usize,
    /// The payload's beginning, as much as was wanted.
    pub payload: Bytes,
}

impl Browsed {
    /// The fields of [`Browsed::to_row`].
    pub const FIELDS: [&str; 12] = [
        "sequence",
        "state",
        "redelivered",
        "exchange",
        "routing_key",
        "timestamp",
        "expires",
        "properties",
        "payload_bytes",
        "payload",
        "payload_encoding",
        "truncated",
    ];

    /// The message as people read it. A payload that is no text is base64.
    #[must_use]
    pub fn to_row(&self) -> Row {
        let properties = values::properties(Properties::from_raw_trusted(&self.properties));
        let is_cut = self.payload.len() < self.payload_bytes;
        let (payload, encoding) = match std::str::from_utf8(&self.payload) {
            Ok(text) => (text.to_owned(), "string"),
            // A cut may go through a letter.
            Err(error) if is_cut && error.error_len().is_none() => {
                (String::from_utf8_lossy(&self.payload[..error.valid_up_to()]).into_owned(), "string")
            }
            Err(_) => (STANDARD.encode(&self.payload), "base64"),
        };
        let values: [Value; 12] = [
            self.sequence.into(),
            self.state.into(),
            self.redelivered.into(),
            self.exchange.as_str().into(),
            self.routing_key.as_str().into(),
            self.enqueued_at_ms.into(),
            self.expires_at_ms.into(),
            properties.into(),
            self.payload_bytes.into(),
            payload.into(),
            encoding.into(),
            is_cut.into(),
        ];
        Self::FIELDS.iter().map(|field| (*field).to_owned()).zip(values).collect()
    }
}

/// Some of a queue's messages.
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// In the order of their sequences.
    pub messages: Vec<Browsed>,
    /// From which sequence on there may be more.
    pub next: Option<u64>,
    /// How many messages were looked at for it.
    pub examined: u64,
    /// The sequence that the next message to come will get.
    pub end: u64,
    /// Messages of a stream that were passed over: they are compressed in batches, which only clients of the stream protocol read.
    pub compressed: u64,
    /// The sequence numbers of the messages of a queue that were skipped because they are corrupt or unreadable.
    pub unreadable: Vec<u64>,
    /// Changes when the sequence numbers can be reused: when the queue is declared again, or its shard or the cluster is recovered.
    pub generation: String,
}

const STATES: [&str; 4] = ["ready", "unacked", "delayed", "dead_lettering"];

fn state_of(standing: Standing) -> &'static str {
    let place = match standing {
        Standing::Ready => 0,
        Standing::Out(_) => 1,
        Standing::Delayed => 2,
        Standing::Leaving => 3,
    };
    STATES[place]
}

/// A message that was found, with all of it.
pub(crate) struct Found {
    pub(crate) sequence: Sequence,
    pub(crate) standing: Standing,
    pub(crate) redelivered: bool,
    pub(crate) stamp: Stamp,
    pub(crate) expires_at_ms: Option<u64>,
    pub(crate) message: Message,
}

impl Found {
    /// What is kept of it: copies, so that the queue's memory is its own.
    pub(crate) fn browsed(&self, payload_bytes: usize) -> Browsed {
        let (exchange, routing_key) = split_envelope(self.message.envelope());
        let body = self.message.body_bytes();
        Browsed {
            sequence: self.sequence.0,
            state: state_of(self.standing),
            redelivered: self.redelivered,
            enqueued_at_ms: self.stamp.enqueued_at_ms,
            expires_at_ms: self.expires_at_ms,
            exchange: exchange.to_owned(),
            routing_key: routing_key.to_owned(),
            properties: Bytes::copy_from_slice(self.message.properties()),
            payload_bytes: body.len(),
            payload: Bytes::copy_from_slice(&body[..body.len().min(payload_bytes)]),
        }
    }
}

/// The queue is decided about elsewhere, or by nobody at present.
pub(crate) struct Elsewhere;

/// One step of a look at a queue of this node. `Ok(None)`: there is no such queue.
pub(crate) async fn look_at(
    shards: &Shards,
    location: QueueLocation,
    queue: QueueId,
    from: Sequence,
) -> Result<Option<Look>, Elsewhere> {
    let (answer, answered) = oneshot::channel();
    shards.mailbox(shards.table().slot(location)).send(ShardInput::Query(Query::Look(queue, from, answer)));
    timeout(STEP_PATIENCE, answered).await.map_err(|_| Elsewhere)?.map_err(|_| Elsewhere)
}

impl Admin {
    /// A page of a queue's messages, whichever node has them.
    ///
    /// # Errors
    /// Virtual host or queue are not there; nobody leads the queue at present.
    pub async fn browse(&mut self, vhost: &str, queue: &str, browse: &Browse) -> Result<Page, AdminError> {
        let page = self.read_page(vhost, queue, browse).await?;
        if !page.messages.is_empty() {
            self.audit("messages.browse", vhost, queue).with("messages", page.messages.len()).succeeded();
        }
        Ok(page)
    }

    /// [`Self::browse`] for an operation that has its own audit record.
    pub(crate) async fn read_page(&mut self, vhost: &str, queue: &str, browse: &Browse) -> Result<Page, AdminError> {
        let Browse { from, count, payload_bytes, .. } = *browse;
        let (filter, first) = (browse.filter.to_json(), self.find_queue(vhost, queue)?);
        let request = BrowseRequest {
            vhost: vhost.into(),
            queue: queue.into(),
            queue_id: Some(first.id.0),
            from,
            count,
            payload_bytes,
            filter,
        };
        let question = Request::Browse(request).encode();
        for _ in 0..TRIES {
            let record = self.find_same_queue(vhost, &first)?;
            // It precedes the read, so that no page has a later generation than its messages.
            let generation = self.generation(&record);
            if record.kind == QueueKind::Stream {
                return Ok(Page { generation, ..self.browse_stream(&record, browse).await? });
            }
            let page = match self.host_of(record.location) {
                Some(host) => match self.browse_there(host, question.clone()).await {
                    Some(page) if self.may_trust_page(host, vhost, &record).await => Some(page),
                    _ => None,
                },
                None => self.browse_here(&record, browse).await.ok(),
            };
            if let Some(page) = page {
                return Ok(Page { generation, ..page });
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(AdminError::Unavailable(format!(
            "queue '{queue}' has no leader; check which nodes are running with 'rabbitmqctl cluster_status'"
        )))
    }

    /// See [`Page::generation`]. A recovery of the cluster changes its ID, and one of a shard changes the epoch.
    pub(crate) fn generation(&self, record: &QueueRecord) -> String {
        let membership = self.node.membership();
        let [a, b, c, d, ..] = membership.formation().cluster_id();
        let epoch = record.location.shard().map_or(0, |shard| membership.epoch(shard));
        format!("{:08x}-{}-{epoch}", u32::from_be_bytes([a, b, c, d]), record.id.0)
    }

    /// The other node that leads a location. `None` if this node leads it, or the leader is unknown.
    pub(crate) fn host_of(&self, location: QueueLocation) -> Option<MemberId> {
        match location {
            QueueLocation::LocalMemory(_) => None,
            QueueLocation::RemoteMemory(owner) => MemberId::from_raw(owner),
            QueueLocation::Durable(shard) => {
                self.node.groups().leader(shard).filter(|&leader| leader != self.node.peers().me())
            }
        }
    }

    /// Whether a page of `host` is from this queue. An earlier release ignores the ID in the request, and reads any queue of that name.
    async fn may_trust_page(&self, host: MemberId, vhost: &str, queue: &QueueRecord) -> bool {
        self.node.peers().peer_supports(host, inboxes::FeatureLevel::FENCED_CHANGES)
            || self.node.catch_up(RESPONSE_TIMEOUT).await && self.find_same_queue(vhost, queue).is_ok()
    }

    async fn browse_there(&self, host: MemberId, question: Bytes) -> Option<Page> {
        let answer = self.node.peers().request_data(host, PeerRequest::Admin(question), RESPONSE_TIMEOUT).await?;
        page_from_json(&serde_json::from_slice(&answer).ok()?)
    }

    /// Responds to another node with a page, or with `null` if this node does not lead the queue.
    pub(crate) async fn answer_browse(&self, request: BrowseRequest) -> Value {
        let BrowseRequest { vhost, queue, queue_id, from, count, payload_bytes, filter } = request;
        let filter = filter.as_object().and_then(|fields| MessageFilter::read(fields).ok());
        let (Some(filter), Ok(record)) = (filter, self.find_queue(&vhost, &queue)) else {
            return Value::Null;
        };
        if self.host_of(record.location).is_some() || queue_id.is_some_and(|id| id != record.id.0) {
            return Value::Null;
        }
        let browse = Browse { from, count, payload_bytes, filter };
        self.browse_here(&record, &browse).await.map_or(Value::Null, |page| page_to_json(&page))
    }

    async fn browse_here(&self, record: &QueueRecord, browse: &Browse) -> Result<Page, Elsewhere> {
        let _place = PAGES.acquire().await.expect("the semaphore is never closed");
        let deadline = Instant::now() + PAGE_PATIENCE;
        let count = browse.count.min(MAX_PAGE_MESSAGES);
        let (mut page, mut bytes) = (Page { next: Some(browse.from), ..Page::default() }, 0);
        let (mut must_look, mut repair) = (true, RepairWait::default());
        while let Some(from) = page.next.filter(|_| must_look || Instant::now() < deadline) {
            must_look = false;
            let Some(look) = look_at(self.node.shards(), record.location, record.id, Sequence(from)).await? else {
                return Ok(Page::default());
            };
            page.next = look.next.map(|next| next.0);
            page.end = look.end.0;
            for seen in &look.seen {
                let found = self.read(record, &look, seen).await.unwrap_or_default();
                let missing = missing_sequences(seen, &found);
                must_look = self.awaits_repair(record, seen, &missing, &mut repair).await;
                if must_look {
                    // The next look has the new location of moved or repaired messages.
                    page.next = Some(first_of(seen));
                    tokio::time::sleep(RETRY_PAUSE).await;
                    break;
                }
                page.unreadable.extend(missing);
                for found in found {
                    if page.messages.len() >= count || bytes >= MAX_PAGE_BYTES || page.examined >= MAX_EXAMINED {
                        page.next = Some(found.sequence.0);
                        page.unreadable.retain(|sequence| *sequence < found.sequence.0);
                        return Ok(page);
                    }
                    page.examined += 1;
                    if browse.filter.matches(found.standing, found.stamp.enqueued_at_ms, &found.message) {
                        let browsed = found.browsed(browse.payload_bytes);
                        bytes += browsed.properties.len() + browsed.payload.len();
                        page.messages.push(browsed);
                    }
                }
            }
        }
        Ok(page)
    }

    /// Whether a page should read a chunk again, because the `missing` messages may have been consumed or moved meanwhile, or are being repaired.
    pub(crate) async fn awaits_repair(
        &self,
        record: &QueueRecord,
        seen: &Seen,
        missing: &[u64],
        wait: &mut RepairWait,
    ) -> bool {
        let (Some(&first), Seen::OnDisk { chunk, .. }, Some(shard)) = (missing.first(), seen, record.location.shard())
        else {
            return false;
        };
        wait.pauses += 1;
        if wait.first_missing.replace((first, chunk.file)) != Some((first, chunk.file)) {
            return wait.pauses <= REPAIR_PAUSES;
        }
        let (node, queue, chunk) = (std::sync::Arc::clone(&self.node), record.id, *chunk);
        let is_repairable = tokio::task::spawn_blocking(move || node.shards().check_chunk(shard, queue, &chunk)).await;
        is_repairable.unwrap_or(false) && wait.pauses <= REPAIR_PAUSES
    }

    /// The messages of a step, without the corrupt ones. `None` if they have moved, or cannot be read at present.
    pub(crate) async fn read(&self, record: &QueueRecord, look: &Look, seen: &Seen) -> Option<Vec<Found>> {
        let found = |Sight { sequence, standing, redelivered, stamp, message }| {
            let expires_at_ms = look.lifetimes.deadline(sequence, stamp);
            Found { sequence, standing, redelivered, stamp, expires_at_ms, message }
        };
        let (chunk, outlines) = match seen {
            Seen::Here(sight) => return Some(vec![found(sight.clone())]),
            Seen::OnDisk { chunk, messages } => (*chunk, messages),
        };
        let (node, queue) = (std::sync::Arc::clone(&self.node), record.id);
        let group = shard_group(record.location.shard()?);
        let reading = tokio::task::spawn_blocking(move || read_to_look(node.store(), group, queue, &chunk));
        let messages = reading.await.ok()?.ok()?;
        let sights = messages.into_iter().filter_map(|(number, message, stamp)| {
            let index = outlines.binary_search_by_key(&number, |outline| outline.sequence.0).ok()?;
            Some(outlines[index].complete(message, stamp))
        });
        Some(sights.map(found).collect())
    }
}

/// The progress of a page's wait for corrupt messages.
#[derive(Default)]
pub(crate) struct RepairWait {
    /// The first message that the previous read has lacked, and its file.
    first_missing: Option<(u64, u64)>,
    pauses: u32,
}

/// The messages that the queue has, but that the read of their chunk has not `found`. Both lists are sorted.
pub(crate) fn missing_sequences(seen: &Seen, found: &[Found]) -> Vec<u64> {
    let Seen::OnDisk { messages, .. } = seen else { return Vec::new() };
    let is_missing = |sequence: &Sequence| found.binary_search_by_key(sequence, |it| it.sequence).is_err();
    messages.iter().map(|outline| outline.sequence).filter(is_missing).map(|sequence| sequence.0).collect()
}

/// Where a look goes on that begins with this again.
fn first_of(seen: &Seen) -> u64 {
    match seen {
        Seen::Here(sight) => sight.sequence.0,
        Seen::OnDisk { chunk, messages } => messages.first().map_or(chunk.first, |first| first.sequence.0),
    }
}

// ---- between nodes ------------------------------------------------------------------------------------------------------

pub(crate) fn page_to_json(page: &Page) -> Value {
    let message = |message: &Browsed| {
        json!([
            message.sequence,
            message.state,
            message.redelivered,
            message.enqueued_at_ms,
            message.expires_at_ms,
            message.exchange,
            message.routing_key,
            STANDARD.encode(&message.properties),
            message.payload_bytes,
            STANDARD.encode(&message.payload),
        ])
    };
    let messages: Vec<Value> = page.messages.iter().map(message).collect();
    json!({"messages": messages, "next": page.next, "examined": page.examined, "end": page.end, "compressed": page.compressed,
        "unreadable": page.unreadable})
}

pub(crate) fn page_from_json(page: &Value) -> Option<Page> {
    let bytes = |value: &Value| Some(Bytes::from(STANDARD.decode(value.as_str()?).ok()?));
    let message = |message: &Value| {
        Some(Browsed {
            sequence: message[0].as_u64()?,
            state: STATES.into_iter().find(|state| message[1] == *state)?,
            redelivered: message[2].as_bool()?,
            enqueued_at_ms: message[3].as_u64()?,
            expires_at_ms: message[4].as_u64(),
            exchange: message[5].as_str()?.to_owned(),
            routing_key: message[6].as_str()?.to_owned(),
            properties: bytes(&message[7])?,
            payload_bytes: usize::try_from(message[8].as_u64()?).ok()?,
            payload: bytes(&message[9])?,
        })
    };
    let messages: Option<Vec<Browsed>> = page["messages"].as_array()?.iter().map(message).collect();
    let number = |name: &str| page[name].as_u64();
    Some(Page {
        messages: messages?,
        next: number("next"),
        examined: number("examined")?,
        end: number("end")?,
        compressed: number("compressed").unwrap_or(0),
        unreadable: page["unreadable"].as_array().into_iter().flatten().filter_map(Value::as_u64).collect(),
        generation: String::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_comes_from_another_node_as_it_was() {
        let message = Browsed {
            sequence: 7,
            state: "unacked",
            redelivered: true,
            enqueued_at_ms: 1_766_567_890_123,
            expires_at_ms: None,
            exchange: "x".to_owned(),
            routing_key: "k".to_owned(),
            properties: Bytes::from_static(&[0, 0]),
            payload_bytes: 5,
            payload: Bytes::from_static(&[0xff, 0]),
        };
        let shown = message.to_row();
        assert_eq!((&shown["payload"], &shown["payload_encoding"]), (&json!("/wA="), &json!("base64")));
        let cut = Browsed { payload: Bytes::from_static("aü".as_bytes()).slice(..2), ..message.clone() }.to_row();
        assert_eq!((&cut["payload"], &cut["truncated"]), (&json!("a"), &json!(true)), "a letter is whole or left out");
        let page = Page {
            messages: vec![message],
            next: Some(8),
            examined: 3,
            end: 20,
            unreadable: vec![6],
            ..Page::default()
        };
        let read = page_from_json(&page_to_json(&page)).expect("it is a page");
        assert_eq!(read.unreadable, [6]);
        assert_eq!((read.messages, read.next, read.examined, read.end), (page.messages, Some(8), 3, 20));
        assert!(page_from_json(&Value::Null).is_none());
    }
}
