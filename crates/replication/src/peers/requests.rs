//! Requests to other nodes. A response is sent in pieces, so that a large one does not delay other messages on the link.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cluster::MemberId;
use cluster::wire::{Class, encode_user};
use inboxes::FeatureLevel;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::{mpsc, oneshot};

use super::Peers;
use crate::wire::{NodeMessage, PeerRequest};

/// The largest response that is accepted: a message of the maximum size, and the messages before it in the same response.
const MAX_RESPONSE_BYTES: usize = cluster::wire::MAX_MESSAGE_BYTES;
const PIECE_BYTES: usize = 128 << 10;
/// While the link's outbox is larger, a response has only one piece in it, so that deliveries do not queue behind the response.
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
    pub(super) fn new(incarnation: u64, admin: mpsc::Sender<IncomingRequest>) -> Self {
        let (data, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        // A late response to an earlier incarnation of this node must not match a request of this one.
        Self {
            next_number: AtomicU64::new(incarnation >> 1),
            pending: Mutex::default(),
            admin,
            data,
            data_receiver: receiver.into(),
        }
    }
}

impl Peers {
    /// Sends a request. Returns `None` if the response is too large. The node may never respond, so the caller needs a timeout.
    pub async fn request(&self, member: MemberId, request: PeerRequest) -> Option<Vec<u8>> {
        self.send_request(member, request).1.await.ok()
    }

    /// Like [`Self::request`], for a response that can be large. Fails when the node disconnects or sends nothing for `idle_timeout`.
    /// The time that the request or a piece waits behind other messages on the link does not count.
    pub async fn request_data(
        &self,
        member: MemberId,
        request: PeerRequest,
        idle_timeout: Duration,
    ) -> Option<Vec<u8>> {
        let (number, mut response) = self.send_request(member, request);
        let (mut received, mut progress_at) = (0, self.now());
        while self.connected().contains(&member) {
            // Read before the wait, so that the check below sees every piece that has preceded the clock report.
            let is_overdue = self.delivered_until(member) >= progress_at + idle_timeout;
            if let Ok(response) = tokio::time::timeout(PROGRESS_INTERVAL, &mut response).await {
                return response.ok();
            }
            let bytes = self.requests.pending.lock().get(&number).map_or(0, |entry| entry.bytes.len());
            if std::mem::replace(&mut received, bytes) != bytes {
                progress_at = self.now();
            } else if is_overdue {
                break;
            }
        }
        // The last piece and its removal from `pending` can coincide with the check.
        response.try_recv().ok()
    }

    /// The time until which the user messages of both directions have been delivered. Clock requests and their reports stay in order
    /// with those messages. A release without clock reports is assumed to have no backlog.
    fn delivered_until(&self, member: MemberId) -> Duration {
        let responsive_at = self.states.read().iter().find(|peer| peer.member == member).map(|peer| peer.responsive_at);
        responsive_at.filter(|_| self.peer_supports(member, FeatureLevel::CLOCKS)).unwrap_or_else(|| self.now())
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
        let (from, number) = (incoming.from, incoming.number);
        if let Err(error) = queue.try_send(incoming) {
            tracing::warn!(%error, "dropped a request from another node: this node is overloaded or shutting down");
            // An empty response to a data request is a refusal. The requester then need not wait for its timeout.
            if !is_admin && let Some(link) = self.link(from) {
                let refusal = NodeMessage::Response { number, is_last: true, piece: Bytes::new() };
                link.send(encode_user(refusal.encode(), Class::User));
            }
        }
    }

    /// Waits for the next request for stored data.
    pub async fn next_data_request(&self) -> Option<IncomingRequest> {
        self.requests.data_receiver.lock().await.recv().await
    }

    /// Sends the response to a request. It stops when the link ends, because the queued pieces are then lost.
    pub async fn respond(&self, request: &IncomingRequest, response: Bytes) {
        let (to, number) = (request.from, request.number);
        let Some(link) = self.link(to) else { return };
        let is_current = || self.link(to).is_some_and(|current| Arc::ptr_eq(&current, &link));
        let mut rest = response;
        while is_current() {
            let piece = rest.split_to(rest.len().min(PIECE_BYTES));
            let is_last = rest.is_empty();
            link.send(encode_user(NodeMessage::Response { number, is_last, piece }.encode(), Class::User));
            if is_last {
                return;
            }
            // Other traffic can keep the outbox above the limit indefinitely, so the wait also ends when this piece has left.
            let piece_end = link.waiting_user_range().end;
            while is_current()
                && link.waiting_user_bytes() > MAX_WAITING_BYTES
                && link.waiting_user_range().start < piece_end
            {
                tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::pin::pin;

    use storage::{SimFs, Snapshots};
    use tokio::io::{AsyncReadExt, DuplexStream};
    use tokio::time::timeout;

    use super::*;
    use crate::settings::ClusterSettings;
    use crate::transport::Link;

    const PEER: [u8; 16] = [2; 16];
    const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

    /// A node with a link to [`PEER`], and the other end of that link.
    fn connected_node() -> (Peers, DuplexStream) {
        let snapshots = Snapshots::open(Arc::new(SimFs::new(1)), Path::new("snapshots"), [1; 16]).unwrap();
        let peers = Peers::new(ClusterSettings::alone("a"), [1; 16], 1, snapshots, mpsc::channel(1).0);
        let (writer, reader) = tokio::io::duplex(PIECE_BYTES);
        let link = Link::new(PEER, Box::new(writer));
        tokio::spawn(Arc::clone(&link).write());
        assert!(peers.add_link(PEER, "b", &link));
        peers.levels.known.write().update(MemberId::of(PEER).raw(), FeatureLevel::CURRENT, &[], |_| true);
        (peers, reader)
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_times_out_only_after_the_backlog_of_its_link_has_arrived() {
        let ((peers, _reader), member) = (connected_node(), MemberId::of(PEER));
        let request = || peers.request_data(member, PeerRequest::Fetch(Bytes::new()), IDLE_TIMEOUT);
        let mut delayed = pin!(request());
        assert!(timeout(IDLE_TIMEOUT * 3, &mut delayed).await.is_err(), "no clock report has arrived");
        peers.response_received(member, 0, true, b"data");
        assert_eq!(delayed.await.unwrap(), b"data");

        let mut unanswered = pin!(request());
        assert!(timeout(IDLE_TIMEOUT * 2, &mut unanswered).await.is_err());
        peers.update(member, |peer| peer.responsive_at = peers.now());
        assert_eq!(timeout(IDLE_TIMEOUT, unanswered).await, Ok(None));
    }

    #[test]
    fn incarnations_do_not_share_request_numbers() {
        let first_number = |incarnation| Requests::new(incarnation, mpsc::channel(1).0).next_number.into_inner();
        assert_ne!(first_number(1 << 40), first_number(1 << 41));
    }

    #[tokio::test]
    async fn the_status_of_a_previous_link_does_not_end_a_new_incarnation() {
        let ((peers, _reader), member) = (connected_node(), MemberId::of(PEER));
        let new = metadata::OwnerNode { run: 8, member: member.raw() };
        peers.update(member, |peer| (peer.incarnation, peer.is_status_current) = (7, true));
        assert!(peers.has_ended(new));
        assert!(peers.add_link(PEER, "b", &Link::new(PEER, Box::new(tokio::io::sink()))));
        assert!(!peers.has_ended(new));
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_progresses_while_other_messages_keep_the_outbox_full() {
        let ((peers, mut reader), from) = (connected_node(), MemberId::of(PEER));
        let deliver = |bytes| peers.send_encoded(from, vec![Bytes::from(vec![0; bytes])]);
        deliver(3 * MAX_WAITING_BYTES);
        let request = IncomingRequest { from, number: 0, request: PeerRequest::Fetch(Bytes::new()) };
        let mut responding = pin!(peers.respond(&request, vec![0; 2 * PIECE_BYTES].into()));
        let mut chunk = vec![0; PIECE_BYTES];
        for _ in 0..100 {
            if timeout(DRAIN_POLL_INTERVAL * 2, &mut responding).await.is_ok() {
                return;
            }
            deliver(PIECE_BYTES);
            reader.read_exact(&mut chunk).await.unwrap();
        }
        panic!("the last piece is never sent");
    }
}
