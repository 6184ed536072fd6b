//! Replicates the state of deduplication and recent-history exchanges.
//!
//! Each node has the whole state in memory, so a publish never waits for another node. One task per link reads the new entries from
//! the exchanges and sends them. The exchanges are the only buffer: a slow peer skips only entries that have been evicted.
//!
//! Only one unacknowledged piece is in flight per link. That bounds the delay of other messages, including the time in socket buffers.
//!
//! A node requests a resync whenever it may have missed entries. The state survives as long as one node runs.
//!
//! State names its exchange, and a name can be reused. A node therefore ignores state that the sender may have read before the exchange
//! was declared. The sender repeats the state when it has applied the declaration.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cluster::MemberId;
use inboxes::{ExchangeStateSync, FeatureLevel};
use parking_lot::Mutex;
use replication::{ExchangeLink, ExchangeStateBatch, NodeMessage, Peers};
use shards::Shards;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use topology::{ExchangeState, StateCursor};

/// How long a starting node waits for the state. The transfer continues afterwards.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
/// The size of a link's first piece, and the lower bound. It takes a third of a second at 50 kB/s.
const MIN_PIECE_BYTES: usize = 16 << 10;
/// Bounds the delay of other messages when a fast link suddenly becomes slow.
const MAX_PIECE_BYTES: usize = 256 << 10;
/// Further pieces are dropped. A peer sends one at a time, and each of its previous links can have left one.
const MAX_QUEUED_PIECES: usize = 64;
/// Pieces shrink while their acknowledgements take this much longer than a round trip, and grow otherwise.
const TARGET_DELAY: Duration = Duration::from_millis(50);
/// How often a task checks the outbox or the applied metadata while it waits for them.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The transfers to and from all nodes.
#[derive(Debug)]
pub(crate) struct ExchangeStateTransfer {
    /// One permit for each complete response.
    responses: Semaphore,
    /// This node has requested the state at startup. From then on, it requests a resync after each event that can leave a gap.
    has_fetched: AtomicBool,
    /// State is ignored if its sender had not applied this metadata index. It is that of the last recovery of a shard, or that of the last
    /// loaded snapshot, which is the upper bound for the declarations of the exchanges in that snapshot.
    min_sender_index: Mutex<u64>,
    sessions: Mutex<BTreeMap<MemberId, Session>>,
}

/// The inputs of a link's task.
#[derive(Clone, Debug)]
struct Session {
    link: ExchangeLink,
    pieces: mpsc::Sender<Piece>,
    /// The peer's last acknowledgement.
    acknowledged: Arc<watch::Sender<Ack>>,
}

/// See [`ExchangeStateSync::Ack`].
#[derive(Clone, Copy, Debug, Default)]
struct Ack {
    number: u64,
    resync_index: u64,
}

/// See [`ExchangeStateSync::Piece`].
#[derive(Debug)]
struct Piece {
    number: u64,
    offset: usize,
    is_last: bool,
    bytes: Bytes,
}

impl ExchangeStateTransfer {
    pub(crate) fn new() -> Self {
        Self {
            responses: Semaphore::new(0),
            has_fetched: AtomicBool::new(false),
            min_sender_index: Mutex::new(0),
            sessions: Mutex::default(),
        }
    }

    /// Records the index of a metadata snapshot. Call it before state can be merged into the snapshot's exchanges.
    pub(crate) fn set_snapshot_index(&self, index: u64) {
        *self.min_sender_index.lock() = index;
    }

    /// Forgets the deduplication keys when a shard is recovered. The recovery can have lost their messages, and the exchanges would
    /// confirm and drop the republished copies. Call it before `index` is published as applied.
    pub(crate) fn forget_keys(&self, index: u64, shards: &Shards) {
        *self.min_sender_index.lock() = index;
        shards.directory().vhosts().iter().for_each(|vhost| vhost.read().forget_deduplication_keys());
        self.resync(shards.peers());
    }

    /// Requests the state from all connected nodes, and waits for their responses.
    pub(crate) async fn fetch(&self, peers: &Peers) {
        self.has_fetched.store(true, Ordering::SeqCst);
        let others = peers.connected_without_standbys();
        others.iter().for_each(|&member| self.request(peers, member));
        let count = u32::try_from(others.len()).expect("the node count is small");
        if timeout(FETCH_TIMEOUT, self.responses.acquire_many(count)).await.is_err() {
            tracing::warn!("timed out fetching deduplication and recent-history exchange state from other nodes");
        }
    }

    fn request(&self, peers: &Peers, member: MemberId) {
        if self.has_fetched.load(Ordering::SeqCst) {
            peers.send(member, &NodeMessage::ExchangeStateSync(ExchangeStateSync::Request));
        }
    }

    /// Requests a resync from the connected nodes. Earlier releases are left out, because they respond without flow control.
    pub(crate) fn resync(&self, peers: &Peers) {
        for member in peers.connected_without_standbys() {
            if peers.peer_supports(member, FeatureLevel::EXCHANGE_STAMPS) {
                self.request(peers, member);
            }
        }
    }

    /// Starts the transfers on a new link.
    pub(crate) fn link_opened(self: &Arc<Self>, member: MemberId, shards: &Arc<Shards>) {
        if self.session(member, shards).is_some() {
            self.request(shards.peers(), member);
        }
    }

    /// Handles a message from another node.
    pub(crate) fn receive(self: &Arc<Self>, from: MemberId, message: ExchangeStateSync, shards: &Arc<Shards>) {
        match (message, self.session(from, shards)) {
            // Earlier releases send no metadata index.
            (ExchangeStateSync::State { vhost, state }, _) => _ = self.merge(shards, &vhost, &state, u64::MAX),
            (ExchangeStateSync::Done, _) => self.responses.add_permits(1),
            (_, None) => {}
            (ExchangeStateSync::Request, Some(session)) => session.link.schedule_resync(),
            (ExchangeStateSync::Piece { number, offset, is_last, bytes }, Some(session)) => {
                let _ = session.pieces.try_send(Piece { number, offset, is_last, bytes });
            }
            (ExchangeStateSync::Ack { number, resync_index }, Some(session)) => {
                session.acknowledged.send_replace(Ack { number, resync_index });
            }
        }
    }

    /// The session of the current link to a node. Starts its task if necessary.
    fn session(self: &Arc<Self>, member: MemberId, shards: &Arc<Shards>) -> Option<Session> {
        let link = shards.peers().exchange_link(member)?;
        let mut sessions = self.sessions.lock();
        if let Some(session) = sessions.get(&member).filter(|session| session.link.is_same(&link)) {
            return Some(session.clone());
        }
        let ((pieces, incoming), (acknowledged, acks)) =
            (mpsc::channel(MAX_QUEUED_PIECES), watch::channel(Ack::default()));
        let session = Session { link: link.clone(), pieces, acknowledged: Arc::new(acknowledged) };
        sessions.insert(member, session.clone());
        drop(sessions);
        let (transfer, shards) = (Arc::clone(self), Arc::clone(shards));
        runtime::abort_on_panic::spawn(async move {
            let sender =
                Sender { member, link: &link, shards: &shards, acks, piece_bytes: MIN_PIECE_BYTES, resync_index: None };
            tokio::select! {
                biased;
                () = link.closed() => {}
                () = transfer.receive_pieces(&link, &shards, incoming) => {}
                () = sender.run() => {}
            }
            transfer.sessions.lock().retain(|_, session| !session.link.is_same(&link));
            // The other nodes may have received more from that node.
            if shards.peers().member_name(member).is_some() {
                transfer.resync(shards.peers());
            }
        });
        Some(session)
    }

    /// Merges state that the sender read after it had applied `index_before_read`. If the exchange may have been declared later, ignores
    /// the state and returns the index that the sender must apply first.
    fn merge(&self, shards: &Shards, vhost: &str, state: &ExchangeState, index_before_read: u64) -> Option<u64> {
        // The lock is held during the merge, so that `forget_keys` removes whatever has passed the previous index.
        let min_sender_index = self.min_sender_index.lock();
        let vhost = shards.directory().vhost(vhost)?;
        let topology = vhost.read();
        let declared_index = topology.find_exchange(&state.exchange)?.declared_index;
        let required_index = declared_index.max(*min_sender_index);
        if index_before_read < required_index {
            return Some(required_index);
        }
        topology.learn(state, |bytes| shards.memory().hold(bytes));
        None
    }

    /// Reassembles and merges the batches of one link.
    async fn receive_pieces(&self, link: &ExchangeLink, shards: &Shards, mut pieces: mpsc::Receiver<Piece>) {
        let mut buffer = Vec::new();
        while let Some(Piece { number, offset, is_last, bytes }) = pieces.recv().await {
            // Pieces of the previous link can precede the first batch.
            if offset != buffer.len() || offset > cluster::wire::MAX_MESSAGE_BYTES {
                buffer.clear();
            }
            let mut resync_index = None;
            if offset == buffer.len() {
                buffer.extend_from_slice(&bytes);
                if is_last {
                    resync_index = self.merge_batch(shards, Bytes::from(std::mem::take(&mut buffer))).await;
                }
            }
            link.send(ExchangeStateSync::Ack { number, resync_index: resync_index.unwrap_or(0) });
        }
    }

    /// Returns the highest result of [`Self::merge`].
    async fn merge_batch(&self, shards: &Shards, bytes: Bytes) -> Option<u64> {
        let Some(batch) = ExchangeStateBatch::decode(&bytes) else {
            tracing::error!("cannot decode the exchange state from another node; ignoring it");
            return None;
        };
        while shards.directory().metadata_applied() < batch.metadata_index {
            sleep(POLL_INTERVAL).await;
        }
        batch.states.iter().filter_map(|(vhost, state)| self.merge(shards, vhost, state, batch.index_before_read)).max()
    }
}

/// The entries of one exchange that remain to be sent.
struct Pending {
    vhost: Arc<str>,
    exchange: Arc<str>,
    cursor: StateCursor,
}

/// Sends this node's state over one link.
struct Sender<'a> {
    member: MemberId,
    link: &'a ExchangeLink,
    shards: &'a Shards,
    acks: watch::Receiver<Ack>,
    /// The current size limit of a piece.
    piece_bytes: usize,
    /// The peer has ignored state, and needs a resync when this node has applied this metadata index.
    resync_index: Option<u64>,
}

impl Sender<'_> {
    async fn run(mut self) {
        let (mut updates, mut resync) = (VecDeque::new(), None);
        loop {
            let index_before_read = self.shards.directory().metadata_applied();
            if self.resync_index.take_if(|index| *index <= index_before_read).is_some() {
                self.link.schedule_resync();
            }
            if updates.is_empty() {
                self.link.take_changes(|vhost, exchange, times| {
                    let cursor = StateCursor { times, is_resync: false };
                    updates.push_back(Pending { vhost: Arc::clone(vhost), exchange, cursor });
                });
            }
            if resync.is_none() && self.link.take_resync() {
                resync = Some(self.all_exchanges());
            }
            if updates.is_empty() && resync.is_none() {
                if self.resync_index.is_some() {
                    let _ = timeout(POLL_INTERVAL, self.link.changed()).await;
                } else {
                    self.link.changed().await;
                }
                continue;
            }
            // Updates and a resync share each batch, so neither starves the other.
            let mut batch = ExchangeStateBatch { index_before_read, ..ExchangeStateBatch::default() };
            self.read(&mut updates, &mut batch);
            if let Some(pending) = &mut resync {
                self.read(pending, &mut batch);
            }
            batch.metadata_index = self.shards.directory().metadata_applied();
            if batch.states.is_empty() {
                tokio::task::yield_now().await;
            } else if self.shards.peers().peer_supports(self.member, FeatureLevel::EXCHANGE_STAMPS) {
                let bytes = batch.encode();
                drop(batch);
                self.send_pieces(bytes).await;
            } else {
                send_unacknowledged(self.link, batch).await;
            }
            if resync.take_if(|pending| pending.is_empty()).is_some() {
                self.link.send(ExchangeStateSync::Done);
            }
        }
    }

    fn all_exchanges(&self) -> VecDeque<Pending> {
        let mut all = VecDeque::new();
        for vhost in self.shards.directory().vhosts() {
            let name: Arc<str> = vhost.name().into();
            let pending = |exchange| Pending { vhost: Arc::clone(&name), exchange, cursor: StateCursor::resync() };
            all.extend(vhost.read().stateful_exchanges().into_iter().map(pending));
        }
        all
    }

    /// Adds about half a piece to `batch`. The exchanges take turns.
    fn read(&self, queue: &mut VecDeque<Pending>, batch: &mut ExchangeStateBatch) {
        let mut budget = self.piece_bytes / 2;
        while budget > 0
            && let Some(mut pending) = queue.pop_front()
        {
            let Some(vhost) = self.shards.directory().vhost(&pending.vhost) else { continue };
            let state = vhost.read().read_state(&pending.exchange, &mut pending.cursor, &mut budget);
            let Some(state) = state else { continue };
            if !state.keys.is_empty() || !state.messages.is_empty() || state.cutoff > 0 {
                batch.states.push((Box::from(&*pending.vhost), state));
            }
            if !pending.cursor.times.is_empty() {
                queue.push_back(pending);
            }
        }
    }

    async fn send_pieces(&mut self, mut rest: Bytes) {
        let (peers, mut offset) = (self.shards.peers(), 0);
        while !rest.is_empty() {
            let (length, number, sent_at) = (rest.len().min(self.piece_bytes), peers.next_session(), Instant::now());
            let bytes = rest.split_to(length);
            self.link.send(ExchangeStateSync::Piece { number, offset, is_last: rest.is_empty(), bytes });
            offset += length;
            // It fails only after the link has been replaced, which also ends this task.
            let ack = self.acks.wait_for(|ack| ack.number == number).await.ok().map(|ack| *ack);
            let Some(Ack { resync_index, .. }) = ack else { return std::future::pending().await };
            if resync_index > 0 {
                self.resync_index = self.resync_index.max(Some(resync_index));
            }
            if sent_at.elapsed() > Duration::from_millis(peers.round_trip_ms()) + TARGET_DELAY {
                self.piece_bytes = (self.piece_bytes / 2).max(MIN_PIECE_BYTES);
            } else if length >= self.piece_bytes / 4 {
                // A short piece is no evidence of bandwidth.
                self.piece_bytes = (self.piece_bytes * 2).min(MAX_PIECE_BYTES);
            }
        }
    }
}

/// Sends a batch to an earlier release, which acknowledges nothing. Only the outbox limits the rate.
async fn send_unacknowledged(link: &ExchangeLink, batch: ExchangeStateBatch) {
    for (vhost, state) in batch.states {
        while link.waiting_bytes() > MAX_PIECE_BYTES {
            sleep(POLL_INTERVAL).await;
        }
        link.send(ExchangeStateSync::State { vhost, state });
    }
    tokio::task::yield_now().await;
}
