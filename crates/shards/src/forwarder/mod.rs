//! The forwarder's side of a session with the leader of a shard. It keeps the requests and the unacknowledged deliveries of this node's
//! clients, so that it can report them to the next leader.
//!
//! A batch is kept until it is done. After a change of leader or a new inter-node connection, a new session begins. The forwarder first
//! sends the holdings. They include the messages of pending settlements, which the leader would otherwise deliver again. It then repeats
//! the batches, without the requests that were answered.

mod credits;
mod events;
pub(crate) mod node_stop;
mod outage;
mod sequence_set;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cluster::MemberId;
use inboxes::{ConnectionHandle, Connections, Event, Request, ShardSlot, Share};
use queue::{
    Batch, ConsumerId, ConsumerSpec, Delivery, Enqueue, Holding, Intervals, Op, Outcome, QueueId, Reply, Token,
};
use rustc_hash::FxHashMap;
use stream::Record;

use self::credits::{Credits, of_connection};
use self::outage::Outage;
use self::sequence_set::SequenceSet;
use crate::connections::ShardConnections;

/// The inter-node connections and the clock of a forwarder. No method blocks.
pub(crate) trait Transport {
    /// The monotonic time.
    fn now(&self) -> Duration;
    /// When this node last resumed from a pause.
    fn resumed_at(&self) -> Duration;
    /// A session number that is higher than all earlier ones of this incarnation.
    fn next_session(&self) -> u64;
    /// Whether the leader's release limits deliveries to a consumer's credit.
    fn enforces_credit(&self, leader: MemberId) -> bool;
    /// Whether the leader's release checks the term of a session.
    fn checks_term(&self, leader: MemberId) -> bool;
    /// Whether the leader's release can begin a session with full delivery windows.
    fn accepts_full_windows(&self, leader: MemberId) -> bool;
    /// Whether the leader's release supports [`Batch::logs_rejections`].
    fn logs_rejections(&self, leader: MemberId) -> bool;
    /// Sends a request. It is lost if the leader is not connected.
    fn send(&self, leader: MemberId, session: u64, request: Request);
    /// Sends the ops of a batch that pass `filter`, without copying its messages.
    fn send_batch(&self, leader: MemberId, session: u64, batch: &PendingBatch, filter: impl Fn(&Op) -> bool);
}

/// A batch that is not done.
#[derive(Clone, Debug)]
pub(crate) struct PendingBatch {
    /// Its number within this node's incarnation. The batch itself has the connection's number.
    pub(crate) number: u64,
    pub(crate) batch: Arc<Batch>,
}

impl PendingBatch {
    pub(crate) fn has_bulk_close(&self) -> bool {
        self.batch.ops.iter().any(|op| matches!(op, Op::Detach { is_bulk_close: true, .. }))
    }

    /// The batch for a leader that cannot decode a bulk close. That leader counts the deliveries as failed.
    pub(crate) fn without_bulk_close(&self) -> Batch {
        let mut ops = self.batch.ops.clone();
        for op in &mut ops {
            if let Op::Detach { is_bulk_close, .. } = op {
                *is_bulk_close = false;
            }
        }
        Batch { ops, buffers: self.batch.buffers.clone(), ..*self.batch }
    }

    fn remove_ops(&mut self, is_removed: impl Fn(&Op) -> bool) {
        let ops = self.batch.ops.iter().filter(|op| !is_removed(op)).cloned().collect();
        self.batch = Arc::new(Batch { ops, buffers: self.batch.buffers.clone(), ..*self.batch });
    }

    /// Prepares the batch for a leader that may not log its rejections. All later leaders must know that too.
    fn clear_logs_rejections(&mut self) {
        if self.batch.logs_rejections {
            let (ops, buffers) = (self.batch.ops.clone(), self.batch.buffers.clone());
            self.batch = Arc::new(Batch { logs_rejections: false, ops, buffers, ..*self.batch });
        }
    }
}

/// Whether an op of this batch refers to messages that were delivered earlier. The stored offset of a stream consumer does.
fn is_settlement(op: &Op, batch: &Batch) -> bool {
    matches!(op, Op::Settle { .. } | Op::Annotate { .. } | Op::DeadLetterDone { .. })
        || matches!(stream_record(op, batch), Some(Record::Offset { .. }))
}

/// The record that an op of this batch sends to a stream.
fn stream_record(op: &Op, batch: &Batch) -> Option<Record> {
    let Op::Enqueue(Enqueue { message, .. }) = op else { return None };
    let message = message.is_record().then(|| message.resolve(&batch.buffers))??;
    let (data, trailer) = message.record();
    Record::decode(data, trailer)
}

/// The state of a consumer or holder in one queue.
#[derive(Clone, Debug, Default)]
struct Held {
    /// `None` for a holder, and for a consumer that has ended.
    spec: Option<ConsumerSpec>,
    /// Its position in the order in which consumers attached to the queue.
    arrival: u64,
    sequences: SequenceSet,
}

/// The deliveries to a connection that were not reported to the leader as taken. The leader stops when they fill its window.
#[derive(Clone, Copy, Debug, Default)]
struct Unreported {
    cost: usize,
    /// The position of the last one in the connection's delivery window.
    position: u64,
    /// A consumer has attached since the last report. It may have received nothing, so `position` does not stand for it.
    has_new_consumer: bool,
}

/// An unanswered request, with the details that are needed if its reply changes the holdings.
#[derive(Clone, Copy, Debug)]
enum PendingRequest {
    Attach(ConsumerId, QueueId, ConsumerSpec),
    /// The flag says whether its deliveries are requeued.
    Detach(ConsumerId, QueueId, bool),
    Get(ConsumerId, QueueId, bool),
    Pick(ConsumerId, QueueId),
    Other,
}

/// Checks that a session is still valid after this node was paused.
///
/// Events that waited in the socket during the pause may be obsolete: another leader may have given the same messages to other
/// consumers. They are withheld until the leader completes an empty batch, which it does only in a current session and under its
/// lease. A new session would not do, because it repeats requests whose effect must happen once, such as a get or a purge.
struct Probe {
    /// The number of the empty batch.
    number: u64,
    /// Bounded like the deliveries and replies in flight that it consists of.
    withheld: Vec<(u64, Event)>,
}

/// Whether the current session is known to have outlasted the last pause of this node.
#[derive(Default)]
struct Verification {
    /// When the session began, or was last probed.
    verified_at: Duration,
    /// Set while the leader's events are withheld.
    probe: Option<Probe>,
}

/// The forwarder of a shard. While this node leads, it only numbers and keeps the batches, and the leader reads them in place.
pub(crate) struct Forwarder {
    /// Identifies the shard in the events for connections.
    shard: ShardSlot,
    /// This node's incarnation, within which batches are numbered.
    incarnation: u64,
    /// `None` while this node leads, or knows no leader.
    leader: Option<MemberId>,
    /// The number of the current session. Events with another number are stale.
    session: u64,
    verification: Verification,
    /// The number of the next batch. Numbers are never reused.
    next: u64,
    /// No leader has seen batches from this number on.
    unseen: u64,
    /// Batches from this number on have not been sent in this session.
    unsent: u64,
    /// The batches that are not done, in ascending order.
    pending: VecDeque<PendingBatch>,
    /// The unanswered requests by connection and token, with the number of the batch: a channel reuses its token for its next request.
    requests: FxHashMap<(u64, Token), (u64, PendingRequest)>,
    /// The consumers and their unsettled deliveries. Empty while this node leads, because its queues then track them.
    held: BTreeMap<(ConsumerId, QueueId), Held>,
    /// Consumers whose detachment was sent and is not done. The leader requeues their late deliveries, so these are not recorded as held.
    detaching: BTreeSet<(ConsumerId, QueueId)>,
    /// Late deliveries of an earlier session for consumers without acknowledgement whose attach is unanswered. They have left their queues.
    /// That session's delivery window bounds them.
    unclaimed: Vec<(u64, Event)>,
    /// By connection.
    unreported: FxHashMap<u64, Unreported>,
    /// The connections for which a withheld report may have become possible in this turn.
    resumed: Vec<u64>,
    /// Deliveries that exceed their consumer's link credit or shared prefetch, and wait for it. They are not part of the connection's
    /// delivery window, which its other channels need. The credit that the leader enforces bounds them.
    surplus: BTreeMap<ConsumerId, VecDeque<Delivery>>,
    /// The length of the deliveries that were added to `surplus` since the last withdrawal, or since it was empty.
    surplus_bytes: usize,
    /// The consumer that last received one of these.
    last_served: ConsumerId,
    /// The credit that the leader has been granted in this session.
    credits: Credits,
    /// The limit on `pending` while the shard has no majority.
    outage: Outage,
}

impl Forwarder {
    pub(crate) fn new(shard: ShardSlot, incarnation: u64) -> Self {
        Self {
            shard,
            incarnation,
            leader: None,
            session: 0,
            verification: Verification::default(),
            next: 1,
            unseen: 1,
            unsent: 1,
            pending: VecDeque::new(),
            requests: FxHashMap::default(),
            held: BTreeMap::new(),
            detaching: BTreeSet::new(),
            unclaimed: Vec::new(),
            unreported: FxHashMap::default(),
            resumed: Vec::new(),
            surplus: BTreeMap::new(),
            surplus_bytes: 0,
            credits: Credits::default(),
            outage: Outage::default(),
            last_served: ConsumerId { connection: 0, local: 0 },
        }
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    pub(crate) fn leader(&self) -> Option<MemberId> {
        self.leader
    }

    /// Whether any request is unanswered or any consumer attached.
    pub(crate) fn is_in_use(&self) -> bool {
        !self.pending.is_empty() || !self.held.is_empty()
    }

    /// Whether a batch that ends a consumer or holder is not done.
    pub(crate) fn has_pending_detach(&self) -> bool {
        self.pending.iter().flat_map(|pending| &pending.batch.ops).any(|op| matches!(op, Op::Detach { .. }))
    }

    /// The batches that are not done, from this number on.
    pub(crate) fn pending_from(&self, number: u64) -> Vec<PendingBatch> {
        let start = self.pending.partition_point(|pending| pending.number < number);
        self.pending.range(start..).cloned().collect()
    }

    pub(crate) fn find(&self, number: u64) -> Option<&Arc<Batch>> {
        let at = self.pending.binary_search_by_key(&number, |pending| pending.number).ok()?;
        Some(&self.pending[at].batch)
    }

    /// The number that the next batch gets.
    pub(crate) fn next_number(&self) -> u64 {
        self.next
    }

    /// Keeps a batch until it is done.
    pub(crate) fn submit(&mut self, batch: Batch) {
        for op in &batch.ops {
            let request = match op {
                Op::Enqueue(_) | Op::Settle { .. } | Op::Annotate { .. } => continue,
                Op::Attach { queue, consumer, spec, token: Some(token) } => {
                    (*token, PendingRequest::Attach(*consumer, *queue, *spec))
                }
                Op::Detach { queue, consumer, requeue, token: Some(token), .. } => {
                    (*token, PendingRequest::Detach(*consumer, *queue, *requeue))
                }
                Op::Get { queue, holder, no_ack, token } => (*token, PendingRequest::Get(*holder, *queue, *no_ack)),
                Op::Pick { queue, mover, token, .. } => (*token, PendingRequest::Pick(*mover, *queue)),
                other => match token_of(other) {
                    Some(token) => (token, PendingRequest::Other),
                    None => continue,
                },
            };
            self.requests.insert((batch.connection, request.0), (self.next, request.1));
        }
        self.pending.push_back(PendingBatch { number: self.next, batch: Arc::new(batch) });
        self.next += 1;
    }

    /// Keeps a batch that belongs to no client.
    fn submit_internal(&mut self, ops: Vec<Op>) {
        self.submit(Batch { connection: Connections::reserved_id(self.incarnation), ops, ..Batch::default() });
    }

    /// Whether an op must still be applied: it has no reply, or its reply has not arrived.
    pub(crate) fn is_unanswered(&self, number: u64, connection: u64, op: &Op) -> bool {
        let is_pending = |token| self.requests.get(&(connection, token)).is_some_and(|(origin, _)| *origin == number);
        token_of(op).is_none_or(is_pending)
    }

    /// Records that these ops of a batch were answered.
    pub(crate) fn answered(&mut self, number: u64, connection: u64, ops: &[Op]) {
        for token in ops.iter().filter_map(token_of) {
            let key = (connection, token);
            if self.requests.get(&key).is_some_and(|(origin, _)| *origin == number) {
                self.requests.remove(&key);
            }
        }
    }

    /// Removes a batch that is done. Returns `None` if it was removed before.
    pub(crate) fn done(&mut self, number: u64) -> Option<Arc<Batch>> {
        let at = self.pending.binary_search_by_key(&number, |pending| pending.number).ok()?;
        let batch = self.pending.remove(at)?.batch;
        self.answered(number, batch.connection, &batch.ops);
        for op in &batch.ops {
            match op {
                Op::Detach { queue, consumer, requeue, .. } => self.detached(*consumer, *queue, *requeue),
                Op::Abandon => {
                    self.held.retain(|(consumer, _), _| consumer.connection != batch.connection);
                    self.detaching.retain(|(consumer, _)| consumer.connection != batch.connection);
                }
                _ => {}
            }
        }
        Some(batch)
    }

    /// A consumer was detached. Until then it is reported to the next leader, because its end may delete an auto-delete queue.
    fn detached(&mut self, consumer: ConsumerId, queue: QueueId, requeue: bool) {
        self.credits.remove(consumer);
        if requeue {
            self.detaching.remove(&(consumer, queue));
        }
        if let Some(held) = self.held.get_mut(&(consumer, queue)) {
            held.spec = None;
            if requeue || held.sequences.is_empty() {
                self.held.remove(&(consumer, queue));
            }
        }
    }

    /// Begins a new session, because the leader has changed or the connection to it is new. An in-memory shard has no `term`.
    pub(crate) fn connect(
        &mut self,
        leader: Option<MemberId>,
        term: Option<u64>,
        connections: &mut ShardConnections,
        transport: &impl Transport,
    ) {
        if let Some(probe) = self.verification.probe.take() {
            self.deliver_settled(probe.withheld, connections);
        }
        (self.leader, self.unsent) = (leader, self.next);
        (self.session, self.verification.verified_at) = (transport.next_session(), transport.now());
        self.unreported.clear();
        tracing::debug!(
            shard = self.shard.index(),
            ?leader,
            session = self.session,
            pending = self.pending.len(),
            "shard leader changed"
        );
        self.drop_seen_requeues();
        self.withdraw_abandoned(connections);
        self.drop_abandoned_appends(connections);
        let Some(leader) = leader else { return };
        if !transport.logs_rejections(leader) {
            self.pending.iter_mut().for_each(PendingBatch::clear_logs_rejections);
        }
        let mut links = self.credits.begin_session();
        let holdings = self.holdings();
        // The others are not attached yet. Their credit is sent with their `Op::Attach`.
        let attached: BTreeSet<ConsumerId> = holdings.iter().map(|holding| holding.consumer).collect();
        let leaving = self.leaving_consumers(connections);
        // A repeated `Op::Resume` would otherwise renew their credit.
        leaving.iter().for_each(|consumer| self.credits.close(*consumer));
        links.retain(|consumer| attached.contains(consumer) && !leaving.contains(consumer));
        links.sort_unstable();
        let mut credits: Vec<(ConsumerId, u32)> =
            links.into_iter().filter_map(|it| Some((it, self.credit_limit(leader, it, transport)?))).collect();
        // Their detachments can wait behind uncommitted messages. No client would receive what the leader delivers meanwhile.
        credits.extend(leaving.into_iter().filter(|_| transport.enforces_credit(leader)).map(|consumer| (consumer, 0)));
        let term = term.filter(|_| transport.checks_term(leader));
        let full_windows =
            if transport.accepts_full_windows(leader) { self.full_windows(connections) } else { Vec::new() };
        let hello =
            Request::Hello { run: self.incarnation, term, holdings, credits, full_windows: full_windows.clone() };
        transport.send(leader, self.session, hello);
        for connection in full_windows {
            let window = Unreported { cost: ConnectionHandle::OUTSTANDING_HIGH, position: 0, has_new_consumer: true };
            self.unreported.insert(connection, window);
            self.report_taken(connection, connections, transport);
        }
        let mut ended = BTreeSet::new();
        for pending in std::mem::take(&mut self.pending) {
            self.send(leader, &pending, transport);
            if pending.batch.connection != 0 && !connections.is_local(pending.batch.connection) {
                ended.insert(pending.batch.connection);
            }
            self.pending.push_back(pending);
        }
        for connection in ended {
            transport.send(leader, self.session, Request::Ended { connection });
        }
    }

    /// The connections that have a consumer and a full delivery window. The leader must know them, or each session would send another
    /// window to a client that does not read.
    fn full_windows(&self, connections: &ShardConnections) -> Vec<u64> {
        let attached = self.held.iter().filter(|(_, held)| held.spec.is_some());
        let mut full: Vec<u64> = attached.map(|((consumer, _), _)| consumer.connection).collect();
        full.dedup();
        full.retain(|connection| connections.local_handle(*connection).is_some_and(|handle| !handle.has_room(0)));
        full
    }

    /// The attached consumers that a pending op ends, or whose client is gone.
    fn leaving_consumers(&self, connections: &ShardConnections) -> BTreeSet<ConsumerId> {
        let (mut detached, mut abandoned) = (BTreeSet::new(), BTreeSet::new());
        for PendingBatch { number, batch } in &self.pending {
            for op in &batch.ops {
                match *op {
                    Op::Detach { consumer, .. } if self.is_unanswered(*number, batch.connection, op) => {
                        detached.insert(consumer);
                    }
                    Op::Abandon => _ = abandoned.insert(batch.connection),
                    _ => {}
                }
            }
        }
        let attached = self.held.iter().filter(|(_, held)| held.spec.is_some()).map(|((consumer, _), _)| *consumer);
        let is_gone = |connection: u64| abandoned.contains(&connection) || !has_client(connections, connection);
        attached.filter(|it| detached.contains(it) || is_gone(it.connection)).collect()
    }

    /// Drops the unanswered requests of clients that are gone, so that a delete or purge that timed out does not take effect later. A late
    /// attach would delete an auto-delete queue, because its detachment follows.
    fn withdraw_abandoned(&mut self, connections: &ShardConnections) {
        self.requests.retain(|(connection, _), (_, request)| {
            has_client(connections, *connection) || matches!(request, PendingRequest::Detach(..))
        });
    }

    /// Drops the unconfirmed messages of named stream publishers that are gone. A successor can have continued after the last stored
    /// publishing ID, and the stream would take its messages for duplicates of these.
    fn drop_abandoned_appends(&mut self, connections: &ShardConnections) {
        for PendingBatch { batch, .. } in
            self.pending.iter_mut().filter(|it| !has_client(connections, it.batch.connection))
        {
            let is_named =
                |op: &Op| matches!(stream_record(op, batch), Some(Record::Append(it)) if it.has_named_publisher());
            if batch.ops.iter().any(is_named) {
                let ops = batch.ops.iter().filter(|op| !is_named(op)).cloned().collect();
                *batch = Arc::new(Batch { ops, buffers: batch.buffers.clone(), ..**batch });
            }
        }
    }

    /// The consumers and their unacknowledged deliveries, for the next leader.
    pub(crate) fn holdings(&self) -> Vec<Holding> {
        let mut all = self.held.clone();
        for op in self.pending.iter().flat_map(|pending| &pending.batch.ops) {
            // A requeued message is not claimed, so the next leader considers it ready.
            if let Op::Settle { queue, consumer, sequences, outcome: Outcome::Ack | Outcome::Discard } = op
                && !sequences.is_empty()
            {
                all.entry((*consumer, *queue)).or_default().sequences.extend(sequences.iter());
            }
        }
        let holding = |((consumer, queue), Held { spec, arrival, sequences })| {
            let held: Intervals = sequences.iter().collect();
            Holding { queue, consumer, spec, arrival, held }
        };
        all.into_iter().map(holding).collect()
    }

    /// Removes the requeues that a leader may have applied. Their messages may have been delivered again, even to the same consumer, so
    /// they must not be repeated. A failed delivery is not counted if the last leader did not log it.
    fn drop_seen_requeues(&mut self) {
        let is_requeue = |op: &Op| matches!(op, Op::Settle { outcome: Outcome::Requeue | Outcome::Fail, .. });
        // A batch that no leader has seen has not requeued anything yet.
        let seen = self.pending.iter_mut().take_while(|pending| pending.number < self.unseen);
        for pending in seen.filter(|pending| pending.batch.ops.iter().any(is_requeue)) {
            pending.remove_ops(is_requeue);
        }
    }

    /// Forgets the consumers of all connections that have unacknowledged deliveries or pending settlements, and drops those settlements.
    /// Returns the connections, which the caller must close. A stream consumer always counts, because its position can be beyond the
    /// end of the recovered stream.
    pub(crate) fn drop_deliveries(&mut self) -> BTreeSet<u64> {
        let holders = self.held.iter().filter(|((_, queue), held)| queue.is_stream() || !held.sequences.is_empty());
        let mut connections: BTreeSet<u64> = holders.map(|((consumer, _), _)| consumer.connection).collect();
        for pending in &mut self.pending {
            let batch = Arc::clone(&pending.batch);
            let is_removed = |op: &Op| is_settlement(op, &batch);
            if batch.ops.iter().any(is_removed) {
                connections.insert(batch.connection);
                pending.remove_ops(is_removed);
            }
        }
        self.held.retain(|(consumer, _), _| !connections.contains(&consumer.connection));
        self.surplus.retain(|consumer, _| !connections.contains(&consumer.connection));
        self.verification.probe = None;
        connections
    }

    /// This node has stopped leading, and takes the holdings from its queues. It has not applied the batches from `unseen` on.
    pub(crate) fn resume_forwarding(&mut self, holdings: Vec<Holding>, unseen: u64) {
        self.unseen = self.unseen.max(unseen);
        let entry = |holding: Holding| {
            let mut sequences = SequenceSet::default();
            sequences.extend(holding.held.iter());
            ((holding.consumer, holding.queue), Held { spec: holding.spec, arrival: holding.arrival, sequences })
        };
        self.held = holdings.into_iter().map(entry).collect();
    }

    /// This node has become the leader. Returns the holdings, which its queues track from now on.
    pub(crate) fn stop_forwarding(
        &mut self,
        connections: &mut ShardConnections,
        transport: &impl Transport,
    ) -> Vec<Holding> {
        if let Some(probe) = self.verification.probe.take() {
            self.deliver_settled(probe.withheld, connections);
        }
        // A leader does not serve `surplus`. Unclaimed messages become ready, and those without acknowledgement have left their queue.
        while let Some((&consumer, _)) = self.surplus.first_key_value() {
            if connections.share(consumer).is_some_and(|share| share.no_ack) {
                self.pass_on(consumer, usize::MAX, connections);
            }
            for delivery in self.remove_surplus(consumer).into_iter().flatten() {
                if let Some(held) = self.held.get_mut(&(consumer, delivery.queue)) {
                    held.sequences.remove(delivery.sequence);
                }
            }
        }
        self.drop_seen_requeues();
        self.withdraw_abandoned(connections);
        self.drop_abandoned_appends(connections);
        let holdings = self.holdings();
        self.held.clear();
        self.leader = None;
        self.session = transport.next_session();
        holdings
    }

    /// Sends the batches that were submitted since the last call. Without a leader, they wait for the next session.
    pub(crate) fn send_new(&mut self, transport: &impl Transport) {
        if let Some(leader) = self.leader {
            for pending in self.pending_from(self.unsent) {
                self.send(leader, &pending, transport);
            }
        }
        self.unsent = self.next;
    }

    fn send(&mut self, leader: MemberId, pending: &PendingBatch, transport: &impl Transport) {
        let PendingBatch { number, batch } = pending;
        self.unseen = self.unseen.max(number + 1);
        self.track(batch);
        for op in &batch.ops {
            if let Op::Attach { consumer, .. } | Op::Resume { consumer, .. } = *op
                && let Some(limit) = self.credit_limit(leader, consumer, transport)
            {
                transport.send(leader, self.session, Request::Credit { consumer, limit });
            }
        }
        transport.send_batch(leader, self.session, pending, |op| self.is_unanswered(*number, batch.connection, op));
    }

    /// A consumer of this node has a limit beside its prefetch.
    pub(crate) fn limit(&mut self, consumer: ConsumerId, share: Share, connections: &mut ShardConnections) {
        self.credits.add(consumer, &share);
        connections.limit(consumer, share);
    }

    /// The credit to tell the leader, if the consumer has a limit and the leader enforces credit.
    fn credit_limit(&mut self, leader: MemberId, consumer: ConsumerId, transport: &impl Transport) -> Option<u32> {
        let waiting = match self.credits.limiter(consumer) {
            // The surplus of all its consumers takes the channel's free places first.
            Some(limiter) => (self.surplus.range(of_connection(consumer.connection)))
                .filter(|&(&other, _)| self.credits.shares(other, limiter))
                .flat_map(|(_, deliveries)| deliveries)
                .take(limiter.room() as usize)
                .count(),
            None => self.surplus.get(&consumer).map_or(0, VecDeque::len),
        };
        transport.enforces_credit(leader).then(|| self.credits.limit(consumer, waiting))?
    }

    /// A connection has ended. All its batches precede this call.
    pub(crate) fn close_connection(&mut self, connection: u64, transport: &impl Transport) {
        self.unreported.remove(&connection);
        self.outage.close_connection(connection);
        let first_pending = self.pending.front().map_or(self.next, |pending| pending.number);
        self.credits.close_connection(connection, self.next, first_pending);
        self.surplus.extract_if(of_connection(connection), |_, _| true).for_each(drop);
        // The reply to a pick can arrive between the mover's last requeue and its end.
        let mover = ConsumerId::mover(connection);
        self.held.extract_if((mover, QueueId(0))..=(mover, QueueId(u64::MAX)), |_, _| true).for_each(drop);
        if let Some(leader) = self.leader {
            transport.send(leader, self.session, Request::Ended { connection });
        }
    }

    /// Applies a batch that is being sent to the holdings.
    fn track(&mut self, batch: &Batch) {
        for op in &batch.ops {
            match op {
                Op::Settle { queue, consumer, sequences, .. } => {
                    if let Some(held) = self.held.get_mut(&(*consumer, *queue)) {
                        sequences.iter().for_each(|sequence| held.sequences.remove(sequence));
                        if held.spec.is_none() && held.sequences.is_empty() {
                            self.held.remove(&(*consumer, *queue));
                        }
                    }
                }
                Op::Detach { queue, consumer, requeue: true, .. } => {
                    if let Some(held) = self.held.get_mut(&(*consumer, *queue)) {
                        held.sequences.clear();
                    }
                    self.detaching.insert((*consumer, *queue));
                    self.remove_surplus(*consumer);
                }
                Op::Abandon => {
                    let of_connection = |(key, _): &(&(ConsumerId, QueueId), _)| key.0.connection == batch.connection;
                    for (key, held) in self.held.iter_mut().filter(of_connection) {
                        held.sequences.clear();
                        self.detaching.insert(*key);
                    }
                }
                Op::Resume { .. } if self.resumed.last() != Some(&batch.connection) => {
                    self.resumed.push(batch.connection)
                }
                _ => {}
            }
        }
    }

    /// Fails all requests and cancels all consumers, because the leader will not answer. `is_failed` says which publishes are nacked.
    pub(crate) fn fail_all(&mut self, is_failed: impl Fn(u64) -> bool, connections: &mut ShardConnections) {
        let requests = std::mem::take(&mut self.requests);
        for PendingBatch { number, batch } in std::mem::take(&mut self.pending) {
            for token in batch.ops.iter().filter_map(token_of) {
                if requests.get(&(batch.connection, token)).is_some_and(|(origin, _)| *origin == number) {
                    connections.send(batch.connection, Event::Reply { token, reply: Reply::Gone });
                }
            }
            for op in &batch.ops {
                if let Op::Enqueue(Enqueue { publish, .. }) = *op
                    && is_failed(publish)
                {
                    let (shard, number) = (self.shard, batch.number);
                    connections.send(batch.connection, Event::Rejected { shard, number, publish });
                }
            }
            connections.send(batch.connection, Event::BatchDone { shard: self.shard, number: batch.number });
        }
        for ((consumer, _), held) in std::mem::take(&mut self.held) {
            if held.spec.is_some() {
                connections.send(consumer.connection, Event::Cancelled { consumer: consumer.local });
            }
        }
        self.verification.probe = None;
        self.detaching.clear();
        self.surplus.clear();
        self.unreported.clear();
    }
}

/// Whether the client of one of this node's connections is still connected, as far as the node knows.
fn has_client(connections: &ShardConnections, connection: u64) -> bool {
    connections.local_handle(connection).is_some_and(|it| !it.is_released.load(Ordering::SeqCst))
}

/// The token of an op's reply.
pub(crate) fn token_of(op: &Op) -> Option<Token> {
    match op {
        Op::Declared { token, .. } | Op::Count { token, .. } | Op::Get { token, .. } | Op::Pick { token, .. } => {
            Some(*token)
        }
        Op::Delete { token, .. } | Op::Purge { token, .. } | Op::Attach { token, .. } | Op::Detach { token, .. } => {
            *token
        }
        Op::Enqueue(_)
        | Op::Settle { .. }
        | Op::Annotate { .. }
        | Op::Create { .. }
        | Op::Configure { .. }
        | Op::DeadLetterDone { .. }
        | Op::Resume { .. }
        | Op::Restore { .. }
        | Op::Identify(_)
        | Op::Abandon => None,
    }
}
