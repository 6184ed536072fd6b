//! The forwarder's side of a session with the leader of a shard. It keeps the requests and the unacknowledged deliveries of this node's
//! clients, so that it can report them to the next leader.
//!
//! A batch is kept until it is done. After a change of leader or a new inter-node connection, a new session begins. The forwarder first
//! sends the holdings. They include the messages of pending settlements, which the leader would otherwise deliver again. It then repeats
//! the batches, without the requests that were answered.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use cluster::MemberId;
use inboxes::{
    ConnectionHandle, Connections, Event, FeatureLevel, Limit, NodeMessage, Request, Share, Waiter, encode_batch,
};
use queue::{
    Batch, ConsumerId, ConsumerSpec, Delivery, Enqueue, Holding, Intervals, Op, Outcome, QueueId, Reply, Token,
};
use replication::Cluster;
use rustc_hash::FxHashMap;

use crate::credits::{Credits, of_connection};
use crate::sequence_set::SequenceSet;
use crate::shard_connections::ShardConnections;

/// The least cost of deliveries that is reported to the leader as taken. It is well below what the leader needs to resume consumers.
const TAKEN_BYTES: usize = ConnectionHandle::OUTSTANDING_HIGH / 8;
/// After each such amount of surplus deliveries, the consumers of the channel that caused the last one lose their unused credit. That
/// takes a message to the leader for each of them, which a small surplus is not worth.
const WITHDRAWAL_BYTES: usize = ConnectionHandle::OUTSTANDING_HIGH;
/// The surplus deliveries that a shard keeps for channels with a full prefetch. They cannot be evicted, so further ones are requeued.
const MAX_SURPLUS_BYTES: usize = 8 << 20;

/// A batch that is not done.
#[derive(Clone, Debug)]
pub(crate) struct PendingBatch {
    /// Its number within this node's incarnation. The batch itself has the connection's number.
    pub(crate) number: u64,
    pub(crate) batch: Arc<Batch>,
}

/// The state of a consumer or holder in one queue.
#[derive(Clone, Debug, Default)]
struct Held {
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
enum Asked {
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

/// The forwarder of a shard.
pub(crate) struct Forwarder {
    cluster: Arc<Cluster>,
    /// The shard's index on this node.
    shard: u32,
    /// The shard's index on the leader.
    address: u32,
    leader: Option<MemberId>,
    session: u64,
    /// When the session began, or was last probed.
    since: Duration,
    probe: Option<Probe>,
    next: u64,
    /// No leader has seen batches from this number on.
    unseen: u64,
    kept: VecDeque<PendingBatch>,
    /// By connection and token, with the number of the batch: a channel reuses its token for its next request.
    asked: FxHashMap<(u64, Token), (u64, Asked)>,
    held: BTreeMap<(ConsumerId, QueueId), Held>,
    /// Consumers whose detachment was sent and is not done. The leader requeues their late deliveries, so these are not recorded as held.
    leaving: BTreeSet<(ConsumerId, QueueId)>,
    /// By connection.
    unreported: FxHashMap<u64, Unreported>,
    /// The connections for which a withheld report may have become possible in this turn.
    resumed: Vec<u64>,
    /// Deliveries that exceed their consumer's link credit or shared prefetch, and wait for it. They are not part of the connection's
    /// delivery window, which its other channels need. The credit that the leader enforces bounds them.
    beyond: BTreeMap<ConsumerId, VecDeque<Delivery>>,
    /// The length of the deliveries that were added to `beyond` since the last withdrawal, or since it was empty.
    surplus_bytes: usize,
    /// The consumer that last received one of these.
    served: ConsumerId,
    credits: Credits,
}

impl Forwarder {
    pub(crate) fn new(cluster: Arc<Cluster>, shard: u32, address: u32) -> Self {
        Self {
            cluster,
            shard,
            address,
            leader: None,
            session: 0,
            since: Duration::ZERO,
            probe: None,
            next: 1,
            unseen: 1,
            kept: VecDeque::new(),
            asked: FxHashMap::default(),
            held: BTreeMap::new(),
            leaving: BTreeSet::new(),
            unreported: FxHashMap::default(),
            resumed: Vec::new(),
            beyond: BTreeMap::new(),
            surplus_bytes: 0,
            credits: Credits::default(),
            served: ConsumerId { connection: 0, local: 0 },
        }
    }

    pub(crate) fn leader(&self) -> Option<MemberId> {
        self.leader
    }

    /// Whether any request is unanswered or any consumer attached.
    pub(crate) fn is_in_use(&self) -> bool {
        !self.kept.is_empty() || !self.held.is_empty()
    }

    /// The batches that are not done, from this number on.
    pub(crate) fn kept_from(&self, number: u64) -> Vec<PendingBatch> {
        let start = self.kept.partition_point(|kept| kept.number < number);
        self.kept.range(start..).cloned().collect()
    }

    pub(crate) fn find(&self, number: u64) -> Option<&Arc<Batch>> {
        let at = self.kept.binary_search_by_key(&number, |kept| kept.number).ok()?;
        Some(&self.kept[at].batch)
    }

    /// The number that the next batch gets.
    pub(crate) fn next_number(&self) -> u64 {
        self.next
    }

    /// Keeps a batch until it is done.
    pub(crate) fn keep(&mut self, batch: Batch) {
        for op in &batch.ops {
            let asked = match op {
                Op::Enqueue(_) | Op::Settle { .. } | Op::Annotate { .. } => continue,
                Op::Attach { queue, consumer, spec, token: Some(token) } => {
                    (*token, Asked::Attach(*consumer, *queue, *spec))
                }
                Op::Detach { queue, consumer, requeue, token: Some(token) } => {
                    (*token, Asked::Detach(*consumer, *queue, *requeue))
                }
                Op::Get { queue, holder, no_ack, token } => (*token, Asked::Get(*holder, *queue, *no_ack)),
                Op::Pick { queue, mover, token, .. } => (*token, Asked::Pick(*mover, *queue)),
                other => match token_of(other) {
                    Some(token) => (token, Asked::Other),
                    None => continue,
                },
            };
            self.asked.insert((batch.connection, asked.0), (self.next, asked.1));
        }
        self.kept.push_back(PendingBatch { number: self.next, batch: Arc::new(batch) });
        self.next += 1;
    }

    /// Whether an op must still be applied: it has no reply, or its reply has not arrived.
    pub(crate) fn is_open(&self, number: u64, connection: u64, op: &Op) -> bool {
        let asked = |token| self.asked.get(&(connection, token)).is_some_and(|(asked, _)| *asked == number);
        token_of(op).is_none_or(asked)
    }

    /// Records that these ops of a batch were answered.
    pub(crate) fn answered(&mut self, number: u64, connection: u64, ops: &[Op]) {
        for token in ops.iter().filter_map(token_of) {
            let key = (connection, token);
            if self.asked.get(&key).is_some_and(|(asked, _)| *asked == number) {
                self.asked.remove(&key);
            }
        }
    }

    /// Removes a batch that is done. Returns `None` if it was removed before.
    pub(crate) fn done(&mut self, number: u64) -> Option<Arc<Batch>> {
        let at = self.kept.binary_search_by_key(&number, |kept| kept.number).ok()?;
        let batch = self.kept.remove(at)?.batch;
        self.answered(number, batch.connection, &batch.ops);
        for op in &batch.ops {
            match op {
                Op::Detach { queue, consumer, requeue, .. } => self.detached(*consumer, *queue, *requeue),
                Op::Abandon => {
                    self.held.retain(|(consumer, _), _| consumer.connection != batch.connection);
                    self.leaving.retain(|(consumer, _)| consumer.connection != batch.connection);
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
            self.leaving.remove(&(consumer, queue));
        }
        if let Some(held) = self.held.get_mut(&(consumer, queue)) {
            held.spec = None;
            if requeue || held.sequences.is_empty() {
                self.held.remove(&(consumer, queue));
            }
        }
    }

    // ---- sessions -----------------------------------------------------------------------------------------------------

    /// Begins a new session, because the leader has changed or the connection to it is new.
    pub(crate) fn connect(&mut self, leader: Option<MemberId>, peers: &mut ShardConnections) {
        if let Some(probe) = self.probe.take() {
            self.deliver_settled(probe.withheld, peers);
        }
        self.leader = leader;
        (self.session, self.since) = (self.cluster.next_session(), self.cluster.now());
        self.unreported.clear();
        tracing::debug!(
            shard = self.address,
            ?leader,
            session = self.session,
            kept = self.kept.len(),
            "shard leader changed"
        );
        self.forget_returns();
        self.withdraw_abandoned(peers);
        let Some(leader) = leader else { return };
        let mut links = self.credits.begin_session();
        let holdings = self.holdings();
        // The others are not attached yet. Their credit is sent with their `Op::Attach`.
        let attached: BTreeSet<ConsumerId> = holdings.iter().map(|holding| holding.consumer).collect();
        links.retain(|consumer| attached.contains(consumer));
        links.sort_unstable();
        let credits = links.into_iter().filter_map(|it| Some((it, self.credit_limit(leader, it)?))).collect();
        let hello = Request::Hello { run: self.cluster.incarnation(), holdings, credits };
        self.say(leader, hello);
        let mut ended = BTreeSet::new();
        for kept in std::mem::take(&mut self.kept) {
            self.send(leader, &kept);
            if kept.batch.connection != 0 && !peers.is_local(kept.batch.connection) {
                ended.insert(kept.batch.connection);
            }
            self.kept.push_back(kept);
        }
        for connection in ended {
            self.say(leader, Request::Ended { connection });
        }
    }

    /// Drops the unanswered requests of clients that are gone, so that a delete or purge that timed out does not take effect later.
    fn withdraw_abandoned(&mut self, peers: &ShardConnections) {
        self.asked.retain(|(connection, _), (_, asked)| {
            let is_awaited = peers.local_handle(*connection).is_some_and(|it| !it.is_released.load(Ordering::SeqCst));
            is_awaited || matches!(asked, Asked::Attach(..) | Asked::Detach(..))
        });
    }

    /// The consumers and their unacknowledged deliveries, for the next leader.
    pub(crate) fn holdings(&self) -> Vec<Holding> {
        let mut all = self.held.clone();
        for op in self.kept.iter().flat_map(|kept| &kept.batch.ops) {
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
    fn forget_returns(&mut self) {
        let goes_back = |op: &Op| matches!(op, Op::Settle { outcome: Outcome::Requeue | Outcome::Fail, .. });
        // A batch that no leader has seen has not requeued anything yet.
        let seen = self.kept.iter_mut().take_while(|kept| kept.number < self.unseen);
        for kept in seen.filter(|kept| kept.batch.ops.iter().any(goes_back)) {
            let Batch { connection, number, urgent, ref ops, ref buffers } = *kept.batch;
            let ops = ops.iter().filter(|op| !goes_back(op)).cloned().collect();
            kept.batch = Arc::new(Batch { connection, number, urgent, ops, buffers: buffers.clone() });
        }
    }

    /// This node has stopped leading, and takes the holdings from its queues. It has not applied the batches from `unseen` on.
    pub(crate) fn take_over(&mut self, holdings: Vec<Holding>, unseen: u64) {
        self.unseen = self.unseen.max(unseen);
        let entry = |holding: Holding| {
            let mut sequences = SequenceSet::default();
            sequences.extend(holding.held.iter());
            ((holding.consumer, holding.queue), Held { spec: holding.spec, arrival: holding.arrival, sequences })
        };
        self.held = holdings.into_iter().map(entry).collect();
    }

    /// This node has become the leader. Returns the holdings, which its queues track from now on.
    pub(crate) fn hand_over(&mut self, peers: &mut ShardConnections) -> Vec<Holding> {
        // A leader does not serve `beyond`. Unclaimed messages become ready, and those without acknowledgement have left their queue.
        while let Some((&consumer, _)) = self.beyond.first_key_value() {
            if peers.share(consumer).is_some_and(|share| share.no_ack) {
                self.pass_on(consumer, usize::MAX, peers);
            }
            for delivery in self.remove_beyond(consumer).into_iter().flatten() {
                if let Some(held) = self.held.get_mut(&(consumer, delivery.queue)) {
                    held.sequences.remove(delivery.sequence);
                }
            }
        }
        self.forget_returns();
        self.withdraw_abandoned(peers);
        let holdings = self.holdings();
        self.held.clear();
        self.leader = None;
        self.probe = None;
        self.session = self.cluster.next_session();
        holdings
    }

    /// Sends the batches from this number on. Returns the number of the next batch.
    pub(crate) fn send_from(&mut self, number: u64) -> u64 {
        if let Some(leader) = self.leader {
            for kept in self.kept_from(number) {
                self.send(leader, &kept);
            }
        }
        self.next
    }

    fn send(&mut self, leader: MemberId, kept: &PendingBatch) {
        let PendingBatch { number, batch } = kept;
        self.unseen = self.unseen.max(number + 1);
        self.track(batch);
        for op in &batch.ops {
            if let Op::Attach { consumer, .. } | Op::Resume { consumer, .. } = *op
                && let Some(limit) = self.credit_limit(leader, consumer)
            {
                self.say(leader, Request::Credit { consumer, limit });
            }
        }
        let wanted = |op: &Op| self.is_open(*number, batch.connection, op);
        let parts: Vec<Bytes> = encode_batch(self.address, self.session, *number, batch, wanted);
        self.cluster.tell(leader, parts);
    }

    /// A consumer of this node has a limit beside its prefetch.
    pub(crate) fn limit(&mut self, consumer: ConsumerId, share: Share, peers: &mut ShardConnections) {
        self.credits.add(consumer, &share);
        peers.limit(consumer, share);
    }

    /// The credit to tell the leader, if the consumer has a limit and the leader enforces credit.
    fn credit_limit(&mut self, leader: MemberId, consumer: ConsumerId) -> Option<u32> {
        let waiting = match self.credits.limiter(consumer) {
            // The surplus of all its consumers takes the channel's free places first.
            Some(limiter) => (self.beyond.range(of_connection(consumer.connection)))
                .filter(|&(&other, _)| self.credits.shares(other, limiter))
                .flat_map(|(_, deliveries)| deliveries)
                .take(limiter.room() as usize)
                .count(),
            None => self.beyond.get(&consumer).map_or(0, VecDeque::len),
        };
        self.cluster.peer_supports(leader, FeatureLevel::NEGOTIATED).then(|| self.credits.limit(consumer, waiting))?
    }

    fn say(&self, leader: MemberId, request: Request) {
        let (shard, session) = (self.address, self.session);
        self.cluster.tell(leader, NodeMessage::ToLeader { shard, session, request }.encode());
    }

    /// A connection has ended. All its batches precede this call.
    pub(crate) fn end(&mut self, connection: u64) {
        self.unreported.remove(&connection);
        let first_pending = self.kept.front().map_or(self.next, |pending| pending.number);
        self.credits.close_connection(connection, self.next, first_pending);
        self.beyond.extract_if(of_connection(connection), |_, _| true).for_each(drop);
        if let Some(leader) = self.leader {
            self.say(leader, Request::Ended { connection });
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
                    self.leaving.insert((*consumer, *queue));
                    self.remove_beyond(*consumer);
                }
                Op::Abandon => {
                    let of_connection = |(key, _): &(&(ConsumerId, QueueId), _)| key.0.connection == batch.connection;
                    for (key, held) in self.held.iter_mut().filter(of_connection) {
                        held.sequences.clear();
                        self.leaving.insert(*key);
                    }
                }
                Op::Resume { .. } if self.resumed.last() != Some(&batch.connection) => {
                    self.resumed.push(batch.connection)
                }
                _ => {}
            }
        }
    }

    // ---- events from the leader -------------------------------------------------------------------------------------------

    /// Returns the events that may take effect now. See [`Probe`].
    fn withhold_after_pause(&mut self, mut events: Vec<(u64, Event)>) -> Vec<(u64, Event)> {
        if self.since < self.cluster.resumed_at() {
            self.since = self.cluster.now();
            let withheld = self.probe.take().map(|probe| probe.withheld).unwrap_or_default();
            self.probe = Some(Probe { number: self.next, withheld });
            self.keep_own(Vec::new());
        }
        let Some(probe) = &mut self.probe else { return events };
        let is_answer =
            |(_, event): &(u64, Event)| matches!(event, Event::BatchDone { number, .. } if *number == probe.number);
        let is_answered = events.iter().any(is_answer);
        probe.withheld.append(&mut events);
        self.probe.take_if(|_| is_answered).map(|probe| probe.withheld).unwrap_or_default()
    }

    /// Passes the leader's events on to the connections of this node.
    pub(crate) fn hear(
        &mut self,
        from: MemberId,
        session: u64,
        events: Vec<(u64, Event)>,
        peers: &mut ShardConnections,
    ) {
        if self.leader != Some(from) || self.session != session {
            tracing::debug!(shard = self.address, ?from, session, "ignored events from an earlier forwarding session");
            if self.leader == Some(from) {
                self.deliver_settled(events, peers);
            }
            return;
        }
        let (mut delivered, mut renewals) = (BTreeSet::new(), Vec::new());
        for (connection, event) in self.withhold_after_pause(events) {
            match event {
                Event::BatchDone { number, .. } => {
                    if let Some(batch) = self.done(number) {
                        let (shard, number) = (self.shard, batch.number);
                        peers.send(batch.connection, Event::BatchDone { shard, number });
                    }
                }
                Event::Rejected { number, publish, .. } => {
                    if let Some(batch) = self.find(number) {
                        let (shard, number) = (self.shard, batch.number);
                        peers.send(batch.connection, Event::Rejected { shard, number, publish });
                    }
                }
                Event::Reply { token, reply } => {
                    // A new leader may repeat a reply, which is ignored.
                    if let Some((_, asked)) = self.asked.remove(&(connection, token)) {
                        self.learn(asked, &reply);
                        match asked {
                            Asked::Attach(..) => self.consumer_attached(connection, peers),
                            Asked::Detach(consumer, _, false) => self.return_late(consumer, peers),
                            _ => {}
                        }
                        peers.send(connection, Event::Reply { token, reply });
                    }
                }
                Event::Deliver(delivery) => {
                    let (queue, consumer) = (delivery.queue, delivery.consumer);
                    let is_credit_used = self.credits.count(consumer);
                    // The first surplus delivery withdraws the rest of the credit, which other consumers have used.
                    if self.deliver(delivery, peers) || is_credit_used {
                        renewals.push(Op::Resume { queue, consumer });
                    }
                    if self.surplus_bytes >= WITHDRAWAL_BYTES {
                        self.surplus_bytes = 0;
                        renewals.extend(self.withdraw_credit(consumer));
                        renewals.extend(self.requeue_excess(consumer, peers));
                    }
                    delivered.insert(connection);
                }
                Event::Cancelled { consumer } => {
                    let id = ConsumerId { connection, local: consumer };
                    // Its surplus must not take places in the channel's prefetch, because the connection would drop it.
                    if self.credits.limiter(id).is_some() {
                        self.return_late(id, peers);
                    }
                    self.credits.remove(id);
                    // Its unsettled deliveries stay with its channel.
                    let ended = self.held.extract_if((id, QueueId(0))..=(id, QueueId(u64::MAX)), |_, held| {
                        held.spec = None;
                        held.sequences.is_empty()
                    });
                    ended.for_each(drop);
                    peers.send(connection, Event::Cancelled { consumer });
                }
                Event::Activity { .. } => peers.send(connection, event),
                _ => {}
            }
        }
        for connection in delivered {
            self.report_taken(connection, peers);
        }
        if !renewals.is_empty() {
            self.keep_own(renewals);
        }
    }

    /// The ops that renew the credit of the consumers that share a full prefetch with `consumer`, which takes their credit away.
    fn withdraw_credit(&self, consumer: ConsumerId) -> impl Iterator<Item = Op> + '_ {
        self.credits.with_credit_beside(consumer).into_iter().filter_map(|consumer| {
            let (&(_, queue), _) = self.held.range((consumer, QueueId(0))..=(consumer, QueueId(u64::MAX))).next()?;
            Some(Op::Resume { queue, consumer })
        })
    }

    /// Requeues the surplus of a consumer with a channel-wide prefetch, if the shard holds too much. A leader that enforces no credit
    /// would deliver it again at once.
    fn requeue_excess(&mut self, consumer: ConsumerId, peers: &ShardConnections) -> Option<Op> {
        peers.share(consumer).filter(|share| !share.no_ack && matches!(share.limit, Limit::Channel(_)))?;
        self.leader.filter(|leader| self.cluster.peer_supports(*leader, FeatureLevel::NEGOTIATED))?;
        let mut totals = self.beyond.values().flatten().scan(0, |total, delivery| {
            *total += delivery.message.len();
            Some(*total)
        });
        if totals.any(|total| total > MAX_SURPLUS_BYTES) { self.requeue_beyond(consumer) } else { None }
    }

    /// Keeps a batch that belongs to no client.
    fn keep_own(&mut self, ops: Vec<Op>) {
        self.keep(Batch { connection: Connections::reserved_id(self.cluster.incarnation()), ops, ..Batch::default() });
    }

    /// Passes on the deliveries without acknowledgement among the events of an earlier session. They have left their queues and are not repeated.
    fn deliver_settled(&mut self, events: Vec<(u64, Event)>, peers: &mut ShardConnections) {
        for (_, event) in events {
            if let Event::Deliver(delivery) = event
                && let Some(held) = self.held.get(&(delivery.consumer, delivery.queue))
                && held.spec.is_some_and(|spec| spec.no_ack)
            {
                self.deliver(delivery, peers);
            }
        }
    }

    /// Applies a reply to the holdings.
    fn learn(&mut self, asked: Asked, reply: &Reply) {
        match (asked, reply) {
            (Asked::Attach(consumer, queue, spec), Reply::Attached { arrival }) => {
                let held = self.held.entry((consumer, queue)).or_default();
                (held.spec, held.arrival) = (Some(spec), *arrival);
            }
            (Asked::Get(holder, queue, false), Reply::Get(Some(got))) if !self.leaving.contains(&(holder, queue)) => {
                self.held.entry((holder, queue)).or_default().sequences.insert(got.sequence);
            }
            (Asked::Pick(mover, queue), Reply::Picked(picked)) => {
                self.held.entry((mover, queue)).or_default().sequences.extend(picked.iter());
            }
            (Asked::Detach(consumer, queue, requeue), _) => self.detached(consumer, queue, requeue),
            _ => {}
        }
    }

    /// Returns whether the consumer's remaining credit must be withdrawn, because its limit has been reached.
    fn deliver(&mut self, delivery: Delivery, peers: &mut ShardConnections) -> bool {
        let (consumer, connection) = (delivery.consumer, delivery.consumer.connection);
        if let Some(held) = self.held.get_mut(&(consumer, delivery.queue))
            && !self.leaving.contains(&(consumer, delivery.queue))
            && !held.spec.is_some_and(|spec| spec.no_ack)
        {
            held.sequences.insert(delivery.sequence);
        }
        let unreported = self.unreported.entry(connection).or_default();
        unreported.cost += delivery.message.len() + ConnectionHandle::DELIVERY_OVERHEAD;
        let (is_first, share) = (!self.beyond.contains_key(&consumer), peers.share(consumer));
        let is_within_limit = is_first && share.is_none_or(|share| share.take(consumer.local));
        // A message without acknowledgement has left its queue. If it waited for a place in the prefetch, it could be lost.
        if is_within_limit || share.is_some_and(|share| share.no_ack && matches!(share.limit, Limit::Channel(_))) {
            unreported.position = peers.deliver_forwarded(delivery);
            return !is_within_limit;
        }
        self.surplus_bytes = delivery.message.len() + if self.beyond.is_empty() { 0 } else { self.surplus_bytes };
        self.beyond.entry(consumer).or_default().push_back(delivery);
        is_first
    }

    fn remove_beyond(&mut self, consumer: ConsumerId) -> Option<VecDeque<Delivery>> {
        self.beyond.remove(&consumer).inspect(|_| self.resumed.push(consumer.connection))
    }

    /// Returns deliveries that were in flight when their consumer was cancelled and that exceeded its limit.
    ///
    /// The leader considers them unacknowledged, and the connection has not seen them, so nothing else would return them.
    fn return_late(&mut self, consumer: ConsumerId, peers: &mut ShardConnections) {
        // A link releases what arrives before its detach is answered. Messages without acknowledgement have left their queue.
        if peers.share(consumer).is_some_and(|share| share.no_ack || matches!(share.limit, Limit::Link(_))) {
            self.pass_on(consumer, usize::MAX, peers);
        } else if let Some(requeue) = self.requeue_beyond(consumer) {
            self.keep_own(vec![requeue]);
        }
    }

    /// Removes the deliveries that wait beyond a consumer's limit, and returns the operation that requeues them.
    fn requeue_beyond(&mut self, consumer: ConsumerId) -> Option<Op> {
        let unseen = self.remove_beyond(consumer)?;
        let sequences = unseen.iter().map(|delivery| delivery.sequence).collect();
        Some(Op::Settle { queue: unseen.front()?.queue, consumer, outcome: Outcome::Requeue, sequences })
    }

    /// Ends a turn: uses the room that connections have made in their delivery windows and shared prefetches.
    pub(crate) fn go_on(&mut self, peers: &mut ShardConnections) {
        let mut is_going_on = !self.beyond.is_empty();
        while std::mem::take(&mut is_going_on) {
            let later = self.beyond.range((Bound::Excluded(self.served), Bound::Unbounded));
            let in_turn: Vec<ConsumerId> =
                later.chain(self.beyond.range(..=self.served)).map(|(&consumer, _)| consumer).collect();
            for consumer in in_turn {
                if peers.share(consumer).is_none_or(|share| share.take(consumer.local)) {
                    self.pass_on(consumer, 1, peers);
                    (self.served, is_going_on) = (consumer, true);
                }
            }
        }
        while let Some(connection) = self.resumed.pop() {
            self.report_taken(connection, peers);
        }
    }

    /// Passes deliveries on that waited beyond a limit.
    fn pass_on(&mut self, consumer: ConsumerId, count: usize, peers: &mut ShardConnections) {
        let Some(waiting) = self.beyond.get_mut(&consumer) else { return };
        for delivery in waiting.drain(..count.min(waiting.len())) {
            peers.deliver_forwarded(delivery);
        }
        if waiting.is_empty() {
            self.remove_beyond(consumer);
        }
    }

    /// Lets the leader send more deliveries to a connection, if its window has room for the consumer of the last one. Otherwise the
    /// shard waits in that consumer's place. The leader serves the connection's consumers evenly, so one position stands for all.
    fn report_taken(&mut self, connection: u64, peers: &mut ShardConnections) {
        let Some(&Unreported { cost, position, has_new_consumer }) =
            self.unreported.get(&connection).filter(|it| it.cost >= TAKEN_BYTES)
        else {
            return;
        };
        // A leader of an earlier release enforces no credit, so only its window bounds the surplus deliveries.
        if self.beyond.range(of_connection(connection)).next().is_some()
            && self.leader.is_some_and(|leader| !self.cluster.peer_supports(leader, FeatureLevel::NEGOTIATED))
        {
            return;
        }
        if let Some(handle) = peers.local_handle(connection) {
            let position = if has_new_consumer { handle.position(0) } else { position };
            if !handle.has_room(position) {
                return peers.park(connection, Waiter::Shard(self.shard), position);
            }
        }
        self.unreported.remove(&connection);
        if let Some(leader) = self.leader {
            self.say(leader, Request::Taken { connection, bytes: cost as u64 });
        }
    }

    fn consumer_attached(&mut self, connection: u64, peers: &mut ShardConnections) {
        if peers.is_local(connection) {
            self.unreported.entry(connection).or_default().has_new_consumer = true;
            self.report_taken(connection, peers);
        }
    }

    /// Fails all requests and cancels all consumers, because the leader will not answer. `is_failed` says which publishes are nacked.
    pub(crate) fn give_up(&mut self, is_failed: impl Fn(u64) -> bool, peers: &mut ShardConnections) {
        let asked = std::mem::take(&mut self.asked);
        for PendingBatch { number, batch } in std::mem::take(&mut self.kept) {
            for token in batch.ops.iter().filter_map(token_of) {
                if asked.get(&(batch.connection, token)).is_some_and(|(asked, _)| *asked == number) {
                    peers.send(batch.connection, Event::Reply { token, reply: Reply::Gone });
                }
            }
            for op in &batch.ops {
                if let Op::Enqueue(Enqueue { publish, .. }) = *op
                    && is_failed(publish)
                {
                    let (shard, number) = (self.shard, batch.number);
                    peers.send(batch.connection, Event::Rejected { shard, number, publish });
                }
            }
            peers.send(batch.connection, Event::BatchDone { shard: self.shard, number: batch.number });
        }
        for ((consumer, _), held) in std::mem::take(&mut self.held) {
            if held.spec.is_some() {
                peers.send(consumer.connection, Event::Cancelled { consumer: consumer.local });
            }
        }
        self.probe = None;
        self.leaving.clear();
        self.beyond.clear();
        self.unreported.clear();
    }
}

/// Requeues the deliveries that wait beyond the limit of a consumer that the batch ends. The client has not seen them, so they must not count
/// as failed deliveries. Those without acknowledgement have left their queue, so a cancelled consumer receives them instead.
pub(crate) fn return_unseen(forwarder: &mut Forwarder, batch: &mut Batch, peers: &mut ShardConnections) {
    if forwarder.beyond.is_empty() {
        return;
    }
    let mut at = 0;
    while at < batch.ops.len() {
        let (ended, is_cancelled) = match batch.ops[at] {
            Op::Detach { consumer, requeue, .. } => (vec![consumer], !requeue),
            Op::Abandon => {
                (forwarder.beyond.range(of_connection(batch.connection)).map(|(id, _)| *id).collect(), false)
            }
            _ => (Vec::new(), false),
        };
        for consumer in ended {
            if !peers.share(consumer).is_some_and(|share| share.no_ack) {
                let requeue = forwarder.requeue_beyond(consumer);
                let count = usize::from(requeue.is_some());
                batch.ops.splice(at..at, requeue);
                at += count;
            } else if is_cancelled {
                forwarder.pass_on(consumer, usize::MAX, peers);
            }
        }
        at += 1;
    }
}

/// The token of an op's reply.
fn token_of(op: &Op) -> Option<Token> {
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
