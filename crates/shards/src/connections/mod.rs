//! The connections that a shard serves: the events for each, and whether it can take more deliveries.

mod backlog;
mod disk;
pub(crate) mod sessions;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cluster::MemberId;
use inboxes::{ConnectionHandle, Event, FeatureLevel, Limit, ShardSlot, Share, Waiter};
use queue::{Admission, Chunk, ConsumerId, Departure, Effect, LoadedMessage, Op, QueueId, Shard, SpilledMessage};
use replication::encode_events;
use rustc_hash::FxHashMap;
use topology::ConnectionId;

use self::backlog::{Backlogs, Precedence};
pub(crate) use self::disk::Disk;
use self::sessions::Sessions;
use crate::context::ShardContext;

/// The window positions that a connection may keep beyond twice the number of its consumers. The surplus belongs to ended consumers.
const SPARE_POSITIONS: usize = 16;

/// The connections that a shard serves.
pub(crate) struct ShardConnections {
    connections: FxHashMap<u64, Client>,
    /// Connections that have something in `outgoing`, each once.
    touched: Vec<u64>,
    /// Where the shard's evicted messages are.
    pub(crate) disk: Disk,
    /// Other nodes whose clients use this shard.
    pub(crate) sessions: Sessions,
    backlogs: Backlogs,
    /// How the next delivery for another node is admitted to its backlog.
    precedence: Precedence,
    /// The last message that was admitted was for a consumer with a shared limit.
    is_shared: bool,
    /// The thread that runs this turn also writes the resulting output to the sockets.
    pub(crate) is_inline: bool,
    /// The shard's epoch in which the current deliveries and dead letters were made.
    pub(crate) epoch: u64,
    /// Why the batch that is being executed ends its consumers. Only a durable shard sets it, because only its queues outlive a node.
    pub(crate) departure: Departure,
}

struct Client {
    handle: Arc<ConnectionHandle>,
    /// The events of this turn.
    outgoing: Vec<Event>,
    /// The number of events in its last turn, as an estimate for the next.
    expected_events: usize,
    /// The link credit or shared prefetch of consumers.
    shares: FxHashMap<u32, Share>,
    /// By consumer, the position in the delivery window at which its last delivery ended. A missing entry counts as zero.
    window_ends: FxHashMap<u32, u64>,
    /// Set if the connection is on another node.
    remote: Option<Box<Remote>>,
}

impl Client {
    fn new(handle: Arc<ConnectionHandle>, remote: Option<Box<Remote>>) -> Self {
        Self {
            handle,
            outgoing: Vec::new(),
            expected_events: 0,
            shares: FxHashMap::default(),
            window_ends: FxHashMap::default(),
            remote,
        }
    }

    /// The position of a consumer's next delivery.
    #[inline]
    fn position(&self, consumer: u32) -> u64 {
        if self.handle.consumers() <= 1 {
            return 0;
        }
        self.handle.position(self.window_ends.get(&consumer).copied().unwrap_or(0))
    }

    #[inline(always)]
    fn reserve(&mut self, consumer: u32, position: u64, bytes: usize) {
        let (end, consumers) = (self.handle.reserve(position, bytes), self.handle.consumers());
        if consumers > 1
            && self.window_ends.insert(consumer, end).is_none()
            && self.window_ends.len() > 2 * consumers + SPARE_POSITIONS
        {
            // The shard does not report which consumers have ended. The others lose their lead, which is harmless.
            self.window_ends = FxHashMap::default();
        }
    }
}

/// A connection on another node. Its handle here is the window of the deliveries that its forwarder has not reported as taken.
struct Remote {
    node: MemberId,
    /// The queues of its consumers.
    consumers: FxHashMap<u32, QueueId>,
}

impl Admission for ShardConnections {
    #[inline]
    fn admit(&mut self, consumer: ConsumerId, bytes: usize) -> bool {
        let Some(client) = self.connections.get_mut(&consumer.connection) else { return false };
        let position = client.position(consumer.local);
        if !client.handle.has_room(position) {
            self.park(consumer.connection, Waiter::Consumer(consumer.local), position);
            return false;
        }
        let mut backlog = client.remote.as_ref().map(|remote| self.backlogs.of(remote.node));
        if backlog.as_mut().is_some_and(|backlog| !backlog.admit(consumer, self.precedence)) {
            return false;
        }
        let share = if client.shares.is_empty() { None } else { client.shares.get(&consumer.local) };
        if share.is_some_and(|share| !share.take(consumer.local)) {
            return false;
        }
        self.is_shared = share.is_some_and(Share::is_shared);
        client.reserve(consumer.local, position, bytes);
        if let Some(backlog) = backlog {
            backlog.deliveries.add(bytes);
        }
        true
    }

    fn admit_expiring(&mut self, consumer: ConsumerId, bytes: usize) -> bool {
        if self.node_of(consumer.connection).is_none() {
            return false;
        }
        let before = std::mem::replace(&mut self.precedence, Precedence::OverLimit);
        let is_admitted = self.admit(consumer, bytes);
        self.precedence = before;
        is_admitted
    }

    fn has_room(&mut self, consumer: ConsumerId) -> bool {
        let Some(client) = self.connections.get(&consumer.connection) else { return false };
        let position = client.position(consumer.local);
        if !client.handle.has_room(position) {
            self.park(consumer.connection, Waiter::Consumer(consumer.local), position);
            return false;
        }
        client.remote.as_ref().is_none_or(|remote| self.backlogs.of(remote.node).admit(consumer, self.precedence))
            && client.shares.get(&consumer.local).is_none_or(|share| share.has_room(consumer.local))
    }

    fn may_get(&mut self, connection: u64) -> bool {
        self.node_of(connection).is_none_or(|node| self.has_room_for_replies(node))
    }

    fn count_get(&mut self, connection: u64, bytes: usize) {
        if let Some(node) = self.node_of(connection) {
            self.backlogs.of(node).replies.add(bytes);
        }
    }

    fn is_others_turn(&self) -> bool {
        self.is_shared
    }

    fn read_chunk(&mut self, queue: QueueId, chunk: &Chunk) -> Option<Vec<Option<LoadedMessage>>> {
        self.disk.read(queue, chunk)
    }

    fn read_unchecked(&mut self, place: queue::Place, length: u32) -> Option<bytes::Bytes> {
        self.disk.read_unchecked(place, length)
    }

    fn can_spill(&self) -> bool {
        self.disk.can_spill()
    }

    fn spill(&mut self, messages: &[SpilledMessage<'_>]) -> Option<u64> {
        self.disk.spill(messages)
    }

    fn extend_spilled(&mut self, file: u64, messages: &[SpilledMessage<'_>]) -> bool {
        self.disk.extend_spilled(file, messages)
    }

    fn consumer_ended(&mut self, consumer: ConsumerId) {
        if let Some(client) = self.connections.get_mut(&consumer.connection) {
            client.shares.remove(&consumer.local);
        }
        self.set_remote_consumer(consumer, None);
    }

    fn departure(&self, _connection: u64) -> Departure {
        self.departure
    }

    fn clock_ms(&self) -> u64 {
        runtime::clock::now_ms()
    }
}

impl ShardConnections {
    pub(crate) fn new(disk: Disk) -> Self {
        Self {
            connections: FxHashMap::default(),
            touched: Vec::new(),
            disk,
            sessions: Sessions::default(),
            backlogs: Backlogs::default(),
            precedence: Precedence::None,
            is_shared: false,
            is_inline: false,
            epoch: 0,
            departure: Departure::Client,
        }
    }

    pub(crate) fn register(&mut self, handle: Arc<ConnectionHandle>) {
        self.connections.insert(handle.id.0, Client::new(handle, None));
    }

    /// Registers a connection on another node.
    pub(crate) fn register_forwarded(&mut self, node: MemberId, connection: u64) {
        let remote = Box::new(Remote { node, consumers: FxHashMap::default() });
        self.connections.insert(connection, Client::new(ConnectionHandle::new(ConnectionId(connection)), Some(remote)));
    }

    /// Removes all connections of other nodes, because this node no longer leads the shard.
    pub(crate) fn dismiss_forwarders(&mut self) {
        self.sessions = Sessions::default();
        self.backlogs.clear_waiters();
        self.connections.retain(|_, client| client.remote.is_none());
    }

    /// Whether a connection of any node is registered.
    pub(crate) fn has(&self, connection: u64) -> bool {
        self.connections.contains_key(&connection)
    }

    /// Whether a connection is one of this node.
    pub(crate) fn is_local(&self, connection: u64) -> bool {
        self.connections.get(&connection).is_some_and(|client| client.remote.is_none())
    }

    /// The node of a connection, unless that is this node.
    fn node_of(&self, connection: u64) -> Option<MemberId> {
        Some(self.connections.get(&connection)?.remote.as_ref()?.node)
    }

    /// Whether another `basic.get` of this node's clients may take a message. Otherwise the shard is woken when one may.
    pub(crate) fn has_room_for_replies(&mut self, node: MemberId) -> bool {
        !self.backlogs.of(node).replies.is_full()
    }

    /// The handle of a connection of this node.
    pub(crate) fn local_handle(&self, connection: u64) -> Option<&Arc<ConnectionHandle>> {
        self.connections.get(&connection).filter(|client| client.remote.is_none()).map(|client| &client.handle)
    }

    /// A consumer's link credit or shared prefetch.
    pub(crate) fn share(&self, consumer: ConsumerId) -> Option<&Share> {
        self.connections.get(&consumer.connection)?.shares.get(&consumer.local)
    }

    /// Records the queue of a consumer on another node, or with `None` that the consumer has ended.
    pub(crate) fn set_remote_consumer(&mut self, consumer: ConsumerId, queue: Option<QueueId>) {
        let Some(Client { handle, remote: Some(remote), .. }) = self.connections.get_mut(&consumer.connection) else {
            return;
        };
        match queue {
            Some(queue) => remote.consumers.insert(consumer.local, queue),
            None => remote.consumers.remove(&consumer.local),
        };
        // The extra one stands for its consumers in other shards. Positions are then counted even for a single consumer, as they are
        // on the connection's node.
        handle.set_consumers(remote.consumers.len() + 1, |local| remote.consumers.contains_key(&local));
    }

    /// Makes something wait for room in a connection's delivery window.
    #[cold]
    pub(crate) fn park(&mut self, connection: u64, waiter: Waiter, position: u64) {
        let Some(client) = self.connections.get(&connection) else { return };
        if client.handle.park(waiter, position) && client.remote.is_none() {
            self.send(connection, Event::WindowOpen);
        }
    }

    /// Passes on a delivery from a leader on another node, whether or not the window has room. Returns its position.
    #[inline]
    pub(crate) fn deliver_forwarded(&mut self, delivery: queue::Delivery) -> u64 {
        let consumer = delivery.consumer;
        let Some(client) = self.connections.get_mut(&consumer.connection) else { return 0 };
        let position = client.position(consumer.local);
        client.reserve(consumer.local, position, delivery.message.len());
        self.send(consumer.connection, Event::Deliver(delivery));
        position
    }

    /// Counts a whole delivery window as outstanding for a connection of another node, until its forwarder reports it as taken.
    pub(crate) fn fill_window(&mut self, connection: u64) {
        if let Some(Client { handle, remote: Some(_), .. }) = self.connections.get(&connection) {
            handle.outstanding.store(ConnectionHandle::OUTSTANDING_HIGH, Ordering::Relaxed);
        }
    }

    /// A forwarder reports that a connection has taken deliveries of this cost. Serves the consumers that waited for that.
    ///
    /// Afterwards, either enough is outstanding for another report to follow, or nothing waits and only a full window parks a consumer.
    pub(crate) fn taken(&mut self, connection: u64, cost: u64, shard: &mut Shard, effects: &mut Vec<Effect>) {
        let Some(Client { handle, remote: Some(_), .. }) = self.connections.get(&connection) else { return };
        let handle = Arc::clone(handle);
        // The report is not trusted to stay within what is outstanding.
        handle.release(usize::try_from(cost).unwrap_or(usize::MAX).min(handle.outstanding.load(Ordering::Relaxed)));
        while handle.is_wave_due() {
            for waiter in handle.take_wave() {
                if let Waiter::Consumer(local) = waiter {
                    self.resume_remote(ConsumerId { connection, local }, shard, effects);
                }
            }
            shard.deliver(self, effects);
        }
        handle.clear_horizon_if_idle();
    }

    /// Whether consumers of a connection wait for room in its delivery window.
    pub(crate) fn has_parked_consumers(&self, connection: u64) -> bool {
        self.connections.get(&connection).is_some_and(|client| client.handle.has_waiters())
    }

    #[inline]
    pub(crate) fn has_backlog_waiters(&self) -> bool {
        self.backlogs.has_waiters()
    }

    /// Serves the consumers that wait for a backlog, in their order of arrival, while it has room.
    pub(crate) fn serve_backlog_waiters(&mut self, shard: &mut Shard, effects: &mut Vec<Effect>) {
        self.precedence = Precedence::OverWaiters;
        while let Some(consumer) = self.backlogs.next_waiter() {
            self.resume_remote(consumer, shard, effects);
            shard.deliver(self, effects);
        }
        self.precedence = Precedence::None;
    }

    fn resume_remote(&mut self, consumer: ConsumerId, shard: &mut Shard, effects: &mut Vec<Effect>) {
        if let Some(Client { remote: Some(remote), .. }) = self.connections.get(&consumer.connection)
            && let Some(&queue) = remote.consumers.get(&consumer.local)
        {
            shard.execute(consumer.connection, Op::Resume { queue, consumer }, self, effects);
        }
    }

    pub(crate) fn unregister(&mut self, connection: u64) {
        self.connections.remove(&connection);
    }

    pub(crate) fn limit(&mut self, consumer: ConsumerId, share: Share) {
        if let Some(client) = self.connections.get_mut(&consumer.connection) {
            client.shares.insert(consumer.local, share);
        }
    }

    /// A consumer on another node takes this many deliveries in its node's session.
    pub(crate) fn set_credit(&mut self, consumer: ConsumerId, limit: u32) {
        let Some(client) = self.connections.get_mut(&consumer.connection).filter(|client| client.remote.is_some())
        else {
            return;
        };
        let new_link = || Share { limit: Limit::Link(Arc::default()), no_ack: false };
        if let Limit::Link(credit) = &client.shares.entry(consumer.local).or_insert_with(new_link).limit {
            credit.set_limit(limit);
        }
    }

    /// The node of a connection begins a session, in which the credit of its links is counted from zero.
    pub(crate) fn forget_credits(&mut self, connection: u64) {
        if let Some(client) = self.connections.get_mut(&connection).filter(|client| client.remote.is_some()) {
            client.shares.clear();
        }
    }

    /// Turns effects into events, and sends each connection its events at once.
    pub(crate) fn dispatch(&mut self, context: &ShardContext, shard: ShardSlot, effects: &mut Vec<Effect>) {
        for effect in effects.drain(..) {
            match effect {
                Effect::Deliver(delivery) => self.send(delivery.consumer.connection, Event::Deliver(delivery)),
                Effect::BatchDone { connection, number } => {
                    self.send(connection, Event::BatchDone { shard, number });
                }
                Effect::Rejected { connection, number, publish } => {
                    self.send(connection, Event::Rejected { shard, number, publish });
                }
                Effect::DeadLetter(letter) => context.emit_dead_letter(shard, self.epoch, *letter),
                Effect::Reply { connection, token, reply } => self.send(connection, Event::Reply { token, reply }),
                Effect::CancelConsumer { consumer } => {
                    self.consumer_ended(consumer);
                    self.send(consumer.connection, Event::Cancelled { consumer: consumer.local });
                }
                Effect::Activity { consumer: ConsumerId { connection, local }, is_active, ready } => {
                    let remote = self.connections.get(&connection).and_then(|client| client.remote.as_ref());
                    // Nodes of earlier releases cannot decode this event. Only AMQP 1.0 clients need it.
                    if remote.is_none_or(|remote| context.peers().peer_supports(remote.node, FeatureLevel::ANNOTATIONS))
                    {
                        self.send(connection, Event::Activity { consumer: local, is_active, ready });
                    }
                }
                Effect::GivenUp { queue, messages } => context.log_dropped(queue, messages),
                Effect::QueueGone { queue } => context.forget_queue(queue),
            }
        }
        self.flush(context, shard);
    }

    /// Queues an event for a connection until the next flush.
    #[inline]
    pub(crate) fn send(&mut self, connection: u64, event: Event) {
        let Some(client) = self.connections.get_mut(&connection) else { return };
        if let Some(remote) = &client.remote {
            return self.sessions.send(remote.node, connection, event);
        }
        if client.outgoing.is_empty() {
            self.touched.push(connection);
            client.outgoing.reserve(client.expected_events);
        }
        client.outgoing.push(event);
    }

    /// Sends the queued events.
    pub(crate) fn flush(&mut self, context: &ShardContext, shard: ShardSlot) {
        let claims = self.backlogs.take_claims(context.table().mailbox(shard));
        self.sessions.flush(|node, session, events| {
            let may_repeat = events.len() > 1 && context.peers().peer_supports(node, FeatureLevel::REPEATED_MESSAGES);
            let mut parts = encode_events(context.address(shard), session, &events, may_repeat);
            claims.attach(node, &mut parts);
            context.peers().send_encoded(node, parts);
        });
        self.flush_local();
    }

    /// Sends the queued events for the connections of this node.
    pub(crate) fn flush_local(&mut self) {
        for connection in self.touched.drain(..) {
            if let Some(client) = self.connections.get_mut(&connection) {
                client.expected_events = client.outgoing.len();
                if self.is_inline {
                    client.handle.serve_now(&mut client.outgoing);
                } else {
                    client.handle.mailbox.send_all(&mut client.outgoing);
                }
                // An idle connection would otherwise keep a buffer in each shard that it has used.
                client.outgoing.shrink_to_fit();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use inboxes::LinkCredit;

    use super::*;
    use crate::test_support::{CONNECTION, CONSUMER, QUEUE, TOKEN, batch, consume, member};

    fn registered() -> ShardConnections {
        let mut connections = ShardConnections::new(Disk::Remote);
        connections.register(ConnectionHandle::new(ConnectionId(CONNECTION)));
        connections
    }

    #[test]
    fn the_credit_of_a_consumer_is_freed_when_it_ends_or_is_refused() {
        let create = Op::Create { queue: QUEUE, settings: queue::Settings::default() };
        let detach = Op::Detach { queue: QUEUE, consumer: CONSUMER, requeue: false, is_bulk_close: false, token: None };
        for ops in [vec![consume()], vec![create, consume(), detach]] {
            let (mut connections, credit) = (registered(), Arc::new(LinkCredit::default()));
            connections.limit(CONSUMER, Share { limit: Limit::Link(Arc::clone(&credit)), no_ack: false });
            Shard::new().apply(batch(1, ops), &mut connections, &mut Vec::new());
            assert_eq!(Arc::strong_count(&credit), 1);
        }
    }

    /// Three connections of another node each consume from a queue with these settings, and a large message is routed to all queues.
    fn fan_out(settings: &queue::Settings) -> (ShardConnections, Shard, Vec<Effect>) {
        const BYTES: u32 = 5 << 20;
        let (mut connections, mut shard, mut effects) = (ShardConnections::new(Disk::Remote), Shard::new(), Vec::new());
        shard.set_time((1, 1));
        let (mut ops, queues) = (Vec::new(), [1, 2, 3].map(QueueId));
        for queue in queues {
            let consumer = ConsumerId { connection: queue.0, local: 1 };
            connections.register_forwarded(member(2), consumer.connection);
            connections.set_remote_consumer(consumer, Some(queue));
            ops.push(Op::Create { queue, settings: settings.clone() });
            ops.push(Op::Attach { queue, consumer, spec: queue::ConsumerSpec::default(), token: None });
        }
        let message = queue::MessageRef { buffer: 0, start: 0, len: BYTES, envelope_bytes: 2, properties_bytes: 2 };
        ops.push(Op::Enqueue(queue::Enqueue::plain(queue::Targets::Many(queues.to_vec().into()), message)));
        let batch = queue::Batch { buffers: vec![vec![0; BYTES as usize].into()], ..batch(1, ops) };
        shard.apply(batch, &mut connections, &mut effects);
        shard.deliver(&mut connections, &mut effects);
        (connections, shard, effects)
    }

    fn deliveries(effects: &[Effect]) -> usize {
        effects.iter().filter(|effect| matches!(effect, Effect::Deliver(_))).count()
    }

    #[test]
    fn a_large_delivery_for_another_node_waits_until_the_previous_one_is_written() {
        let (mut connections, mut shard, mut effects) = fan_out(&queue::Settings::default());
        for sent in 1..=3 {
            let claims = connections.backlogs.take_claims(&Arc::default());
            connections.serve_backlog_waiters(&mut shard, &mut effects);
            assert_eq!(deliveries(&effects), sent);
            drop(claims);
            connections.serve_backlog_waiters(&mut shard, &mut effects);
        }
    }

    #[test]
    fn a_message_with_a_ttl_of_zero_does_not_wait_for_the_deliveries_of_other_connections() {
        let limits = queue::QueueLimits { message_ttl_ms: Some(0), ..Default::default() };
        let (_, _, effects) = fan_out(&queue::Settings { limits: Some(Box::new(limits)), ..Default::default() });
        assert_eq!(deliveries(&effects), 3);
    }

    #[test]
    fn a_large_get_reply_delays_the_next_get_of_the_same_node() {
        let (mut connections, mut shard, mut effects) = fan_out(&queue::Settings::default());
        let get = |queue| {
            let holder = ConsumerId { connection: 1, local: 2 };
            Op::Get { queue: QueueId(queue), holder, no_ack: true, token: TOKEN }
        };
        assert!(connections.may_get(2));
        (1..=3).for_each(|queue| shard.execute(1, get(queue), &mut connections, &mut effects));
        assert!(shard.must_wait(&get(1), &mut connections, &mut effects));
        drop(connections.backlogs.take_claims(&Arc::default()));
        assert!(connections.may_get(2));
    }

    #[test]
    fn a_burst_of_events_leaves_no_buffer() {
        let mut connections = registered();
        for _ in 0..2 {
            (0..500).for_each(|_| connections.send(CONNECTION, Event::WindowOpen));
            connections.flush_local();
        }
        assert_eq!(connections.connections[&CONNECTION].outgoing.capacity(), 0);
    }
}
