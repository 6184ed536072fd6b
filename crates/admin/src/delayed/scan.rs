//! One step in the scan of a delayed exchange's internal queue. The queue's leader reads and filters the messages.
//!
//! A step shows the committed state. It includes messages whose move is not committed, because their next queue does not have them yet.

use std::ops::Range;
use std::time::Duration;

use dead_letter::delayed_message::DelayedMessage;
use queue::{Look, Message, QueueId, Sequence, Standing};
use replication::PeerRequest;
use runtime::clock;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::{Instant, sleep};
use topology::QueueRecord;

use super::DelayedFilter;
use crate::browse::{
    Found, MAX_PAGE_BYTES, PAGES, RETRY_PAUSE, RepairWait, look_at, missing_sequences, page_from_json, page_to_json,
};
use crate::request::Request;
use crate::{Admin, AdminError, Browsed, Page};

/// How long another node may take to start its response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before a step is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A request for one step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ScanRequest {
    pub(crate) queue: u64,
    pub(crate) sequences: Range<u64>,
    pub(crate) count: usize,
    pub(crate) payload_bytes: usize,
    pub(crate) filter: Value,
}

/// A message in a delayed exchange.
#[derive(Debug)]
pub(crate) struct Waiting {
    /// In milliseconds since the Unix epoch.
    pub(crate) due_ms: u64,
    pub(crate) is_history_of_client: bool,
    /// Its sequence number, state and times refer to its internal queue.
    pub(crate) message: Browsed,
}

impl Waiting {
    pub(super) fn bytes(&self) -> usize {
        self.message.properties.len() + self.message.payload.len()
    }
}

/// The result of a step.
#[derive(Debug, Default)]
pub(crate) struct Step {
    /// The matching messages, in sequence order.
    pub(crate) messages: Vec<Waiting>,
    /// Where the next step starts; `None` at the end of the queue or of the requested sequence numbers.
    pub(crate) next: Option<u64>,
    /// The sequence number of the queue's next message.
    pub(crate) end: u64,
    pub(crate) examined: u64,
}

impl Step {
    fn into_json(self) -> Value {
        let Self { messages, next, end, examined } = self;
        let (delays, messages): (Vec<_>, Vec<_>) =
            messages.into_iter().map(|it| ((it.due_ms, it.is_history_of_client), it.message)).unzip();
        let mut page = page_to_json(&Page { messages, next, end, examined, ..Page::default() });
        page["delays"] = serde_json::json!(delays);
        page
    }

    fn from_json(mut page: Value) -> Option<Self> {
        let Page { messages, next, end, examined, .. } = page_from_json(&page)?;
        let delays: Vec<(u64, bool)> = serde_json::from_value(page.get_mut("delays")?.take()).ok()?;
        let waiting = |((due_ms, is_history_of_client), message)| Waiting { due_ms, is_history_of_client, message };
        Some(Self { messages: delays.into_iter().zip(messages).map(waiting).collect(), next, end, examined })
    }
}

impl Admin {
    /// Runs a step on the queue's leader, and waits at most `leader_timeout` for an election.
    pub(crate) async fn scan_delayed(
        &self,
        record: &QueueRecord,
        request: ScanRequest,
        leader_timeout: Duration,
    ) -> Result<Step, AdminError> {
        let deadline = Instant::now() + leader_timeout;
        while Instant::now() < deadline {
            if self.node.directory().vhost_of(record.id).is_none() {
                return Err(AdminError::NotFound(format!("exchange '{}' was deleted", record.name)));
            }
            let step = match self.host_of(record.location) {
                None => self.scan_here(&request).await,
                Some(leader) => {
                    let encoded = Request::ScanDelayed(request.clone()).encode();
                    let response =
                        self.node.peers().request_data(leader, PeerRequest::Admin(encoded), RESPONSE_TIMEOUT).await;
                    response.and_then(|bytes| Step::from_json(serde_json::from_slice(&bytes).ok()?))
                }
            };
            if let Some(step) = step {
                return Ok(step);
            }
            sleep(RETRY_INTERVAL).await;
        }
        Err(AdminError::Unavailable(format!(
            "cannot read the delayed messages of exchange '{}'; check which nodes are running with 'rabbitmqctl cluster_status'",
            record.name
        )))
    }

    /// Responds to another node with a step, or with `null` if it must be repeated.
    pub(crate) async fn answer_scan_delayed(&self, request: &ScanRequest) -> Value {
        self.scan_here(request).await.map_or(Value::Null, Step::into_json)
    }

    /// Reads the messages of one step. It waits for the repair of corrupt ones, and skips those that remain corrupt.
    async fn read_step(&self, record: &QueueRecord, from: Sequence) -> Option<(Look, Vec<Found>)> {
        let mut repair = RepairWait::default();
        'look: loop {
            let look = look_at(self.node.shards(), record.location, record.id, from).await.ok()??;
            let mut all = Vec::new();
            for seen in look.seen.iter().chain(&look.settled) {
                let found = self.read(record, &look, seen).await;
                let missing = missing_sequences(seen, found.as_deref().unwrap_or_default());
                if self.awaits_repair(record, seen, &missing, &mut repair).await {
                    sleep(RETRY_PAUSE).await;
                    continue 'look;
                }
                all.extend(found?);
            }
            return Some((look, all));
        }
    }

    /// Returns `None` if this node does not lead the queue, or compaction has just moved the messages.
    async fn scan_here(&self, request: &ScanRequest) -> Option<Step> {
        let (queue, sequences) = (QueueId(request.queue), &request.sequences);
        let filter = DelayedFilter::read(request.filter.as_object()?).ok()?;
        let record = self.node.directory().vhost_of(queue)?.read().find_queue_by_id(queue).cloned()?;
        let _permit = PAGES.acquire().await.ok()?;
        let (look, mut all) = self.read_step(&record, Sequence(sequences.start)).await?;
        all.retain(|found| sequences.contains(&found.sequence.0));
        all.sort_by_key(|found| found.sequence);
        let next = look.next.map(|next| next.0).filter(|next| sequences.contains(next));
        let (mut step, mut bytes) = (Step { next, end: look.end.0, ..Step::default() }, 0);
        for found in &all {
            if step.messages.len() >= request.count || bytes >= MAX_PAGE_BYTES {
                step.next = Some(found.sequence.0);
                break;
            }
            step.examined += 1;
            if let Some(waiting) = unpack(found, &filter, request.payload_bytes) {
                bytes += waiting.bytes();
                step.messages.push(waiting);
            }
        }
        Some(step)
    }
}

/// The published message inside a message of an internal queue, if it matches and is not being routed.
fn unpack(found: &Found, filter: &DelayedFilter, payload_bytes: usize) -> Option<Waiting> {
    let DelayedMessage { due_ms, is_history_of_client, properties, body } = DelayedMessage::open(&found.message)?;
    let message = Message::from_parts(found.message.envelope(), properties, body);
    let is_routed = found.standing == Standing::Leaving && due_ms <= clock::now_ms();
    if is_routed || !filter.matches(due_ms, &message) {
        return None;
    }
    Some(Waiting { due_ms, is_history_of_client, message: Found { message, ..*found }.browsed(payload_bytes) })
}
