//! Requests to other nodes. A response is sent in pieces, so that a large one does not delay other messages on the link.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cluster::MemberId;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::{mpsc, oneshot};

use super::Peers;
use crate::wire::{NodeMessage, PeerRequest};

/// The largest response that is accepted: a message of the maximum size, and the messages before it in the same response.
const MAX_RESPONSE_BYTES: usize = cluster::wire::MAX_MESSAGE_BYTES;
const PIECE_BYTES: usize = 128 << 10;
/// A response pauses while the link's outbox is larger, so that deliveries do not queue behind it.
const MAX_WAITING_BYTES: usize = 1 << 20;
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The capacity of each queue of incoming requests. Further requests are dropped.
pub const MAX_QUEUED_REQUESTS: usize = 256;

/// How often [`Peers::request_data`] checks the connection and the progress of the response.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// A request from another node, to be passed to [`Peers::respond`].
#[derive(Debug)]
pub struct IncomingRequest {
    /// The requesting node.
    pub from: MemberId,
    pub(crate) number: u64,
    /// Its kind and body.
    pub request: PeerRequest,
}

struct PendingResponse {
    from: MemberId,
    /// The pieces so far; at most [`MAX_RESPONSE_BYTES`].
    bytes: Vec<u8>,
    done: oneshot::Sender<Vec<u8>>,
}

/// The requests in progress, in both directions.
pub(super) struct Requests {
    next_number: AtomicU64,
    /// This node's requests by number. The next request removes those whose caller has stopped waiting.
    pending: Mutex<FxHashMap<u64, PendingResponse>>,
    /// Incoming admin requests.
    admin: mpsc::Sender<IncomingRequest>,
    /// Incoming requests for stored data, which `data_receiver` yields.
    data: mpsc::Sender<IncomingRequest>,
    data_receiver: tokio::sync::Mutex<mpsc::Receiver<IncomingRequest>>,
}

impl Requests {
    pub(super) fn new(admin: mpsc::Sender<IncomingRequest>) -> Self {
        let (data, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        Self { next_number: AtomicU64::new(0), pending: Mutex::default(), admin, data, data_receiver: receiver.into() }
    }
}

impl Peers {
    /// Sends a request. Returns `None` if the response is too large. The node may never respond, so the caller needs a timeout.
    pub async fn request(&self, member: MemberId, request: PeerRequest) -> Option<Vec<u8>> {
        self.send_request(member, request).1.await.ok()
    }

    /// Like [`Self::request`], for a response that can be large. Fails when the node disconnects or sends nothing for `idle_timeout`.
    pub async fn request_data(
        &self,
        member: MemberId,
        request: PeerRequest,
        idle_timeout: Duration,
    ) -> Option<Vec<u8>> {
        let (number, mut response) = self.send_request(member, request);
        let (mut received, mut idle) = (0, Duration::ZERO);
        while idle < idle_timeout && self.connected().contains(&member) {
            if let Ok(response) = tokio::time::timeout(PROGRESS_INTERVAL, &mut response).await {
                return response.ok();
            }
            let bytes = self.requests.pending.lock().get(&number).map_or(0, |entry| entry.bytes.len());
            let has_grown = std::mem::replace(&mut received, bytes) != bytes;
            idle = if has_grown { Duration::ZERO } else { idle + PROGRESS_INTERVAL };
        }
        None
    }

    fn send_request(&self, member: MemberId, request: PeerRequest) -> (u64, oneshot::Receiver<Vec<u8>>) {
        let number = self.requests.next_number.fetch_add(1, Ordering::Relaxed);
        let (done, response) = oneshot::channel();
        {
            let mut pending = self.requests.pending.lock();
            pending.retain(|_, entry| !entry.done.is_closed());
            pending.insert(number, PendingResponse { from: member, bytes: Vec::new(), done });
        }
        self.send(member, &NodeMessage::Request { number, request });
        (number, response)
    }

    /// Sends a request to all connected nodes except the standbys, concurrently. Returns the responses that arrive within `timeout`.
    pub async fn request_all(self: &Arc<Self>, request: PeerRequest, timeout: Duration) -> Vec<Vec<u8>> {
        let mut tasks = tokio::task::JoinSet::new();
        for member in self.connected_without_standbys() {
            let (peers, request) = (Arc::clone(self), request.clone());
            tasks.spawn(
                async move { tokio::time::timeout(timeout, peers.request(member, request)).await.ok().flatten() },
            );
        }
        tasks.join_all().await.into_iter().flatten().collect()
    }

    /// Adds a piece to a response. An abandoned or oversized response is discarded.
    pub(crate) fn response_received(&self, from: MemberId, number: u64, is_last: bool, piece: &[u8]) {
        let mut pending = self.requests.pending.lock();
        let Some(entry) = pending.get_mut(&number).filter(|entry| entry.from == from) else { return };
        if entry.bytes.len() + piece.len() > MAX_RESPONSE_BYTES || entry.done.is_closed() {
            pending.remove(&number);
            return;
        }
        entry.bytes.extend_from_slice(piece);
        if is_last && let Some(entry) = pending.remove(&number) {
            let _ = entry.done.send(entry.bytes);
        }
    }

    /// Queues a request for the task that serves its kind.
    pub(crate) fn request_received(&self, incoming: IncomingRequest) {
        let is_admin = matches!(incoming.request, PeerRequest::Admin(_));
        let queue = if is_admin { &self.requests.admin } else { &self.requests.data };
        if let Err(error) = queue.try_send(incoming) {
            tracing::warn!(%error, "dropped a request from another node: this node is overloaded or shutting down");
        }
    }

    /// Waits for the next request for stored data.
    pub async fn next_data_request(&self) -> Option<IncomingRequest> {
        self.requests.data_receiver.lock().await.recv().await
    }

    /// Sends the response to a request.
    pub async fn respond(&self, request: &IncomingRequest, response: Bytes) {
        let (to, number) = (request.from, request.number);
        let mut rest = response;
        loop {
            let piece = rest.split_to(rest.len().min(PIECE_BYTES));
            let is_last = rest.is_empty();
            self.send(to, &NodeMessage::Response { number, is_last, piece });
            if is_last {
                return;
            }
            while self.link(to).map_or(0, |link| link.waiting_user_bytes()) > MAX_WAITING_BYTES {
                tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
            }
        }
    }
}
