//! The numbers refer to the broker's failover rules in `docs/internals/replication.md`.

use inboxes::ConnectionHandle;
use queue::{Attempts, Message, Sequence};
use topology::ConnectionId;

use super::*;
use crate::connections::Disk;
use crate::test_support::*;

const MESSAGE_BYTES: usize = 10_000;

struct Fixture {
    forwarder: Forwarder,
    connections: ShardConnections,
    client: Arc<ConnectionHandle>,
    node: FakeNode,
}

impl Fixture {
    /// A forwarder whose first batch has attached a consumer.
    fn new() -> Self {
        let (mut connections, client) =
            (ShardConnections::new(Disk::Remote), ConnectionHandle::new(ConnectionId(CONNECTION)));
        connections.register(Arc::clone(&client));
        let forwarder = Forwarder::new(ShardSlot::default(), 1);
        let mut it = Self { forwarder, connections, client, node: FakeNode::default() };
        it.connect(Some(1));
        it.submit([consume()]);
        it.receive([Event::Reply { token: TOKEN, reply: Reply::Attached { arrival: 1 } }, done(1)]);
        it
    }

    fn submit(&mut self, ops: impl Into<Vec<Op>>) {
        self.forwarder.submit(batch(70, ops));
        self.forwarder.send_new(&&self.node);
    }

    /// Returns the requests that begin the session.
    fn connect(&mut self, leader: Option<u64>) -> Vec<Request> {
        self.node.requests.take();
        self.forwarder.connect(leader.map(member), None, &mut self.connections, &&self.node);
        self.forwarder.send_new(&&self.node);
        self.node.requests.take()
    }

    /// Returns the events that reach the client.
    fn receive(&mut self, events: impl IntoIterator<Item = Event>) -> Vec<Event> {
        let (leader, events) = (self.forwarder.leader().unwrap(), events.into_iter().map(|it| (CONNECTION, it)));
        self.forwarder.receive(leader, self.node.session.get(), events.collect(), &mut self.connections, &&self.node);
        self.connections.flush_local();
        let mut received = Vec::new();
        self.client.mailbox.take(&mut received);
        received
    }
}

fn done(number: u64) -> Event {
    Event::BatchDone { shard: ShardSlot::default(), number }
}

fn delivery(sequence: u64) -> Event {
    let (sequence, message) = (Sequence(sequence), Message::from_parts(b"\0\0", b"\0\0", b""));
    let attempts = Attempts::default();
    Event::Deliver(Delivery { consumer: CONSUMER, queue: QUEUE, sequence, redelivered: false, attempts, message })
}

fn settle(sequence: u64, outcome: Outcome) -> Op {
    Op::Settle { queue: QUEUE, consumer: CONSUMER, outcome, sequences: Intervals::one(Sequence(sequence)) }
}

/// The messages that a new session claims, and the only batch that it repeats.
fn resent(requests: &[Request]) -> (Vec<u64>, &Batch) {
    let [Request::Hello { holdings, .. }, Request::Batch(batch)] = requests else { panic!("{requests:?}") };
    (holdings.iter().flat_map(|it| it.held.iter()).map(|sequence| sequence.0).collect(), batch)
}

#[test]
fn rule_1_pending_requests_are_resent_without_requeues() {
    let mut it = Fixture::new();
    it.receive([1, 2, 3].map(delivery));
    it.submit([settle(1, Outcome::Ack), settle(2, Outcome::Requeue), publish(9)]);
    let requests = it.connect(Some(2));
    let (held, batch) = resent(&requests);
    assert_eq!((held, batch.number), (vec![1, 3], 2));
    assert!(matches!(batch.ops[..], [Op::Settle { outcome: Outcome::Ack, .. }, Op::Enqueue(_)]), "{batch:?}");
}

#[test]
fn a_late_delivery_leaves_no_state_of_a_closed_connection() {
    let mut it = Fixture::new();
    it.connections.unregister(CONNECTION);
    it.forwarder.close_connection(CONNECTION, &&it.node);
    it.receive([delivery(1)]);
    assert!(it.forwarder.unreported.is_empty());
}

#[test]
fn a_late_pick_leaves_no_holding_of_a_stopped_mover() {
    for is_reply_first in [true, false] {
        let (mut it, mover, sequences) = (Fixture::new(), ConsumerId::mover(CONNECTION), Intervals::one(Sequence(1)));
        it.submit([Op::Pick { queue: QUEUE, mover, sequences: sequences.clone(), token: TOKEN }]);
        it.submit([Op::Settle {
            queue: QUEUE,
            consumer: mover,
            outcome: Outcome::Requeue,
            sequences: sequences.clone(),
        }]);
        let mut reply = Some(Event::Reply { token: TOKEN, reply: Reply::Picked(sequences) });
        it.receive(reply.take_if(|_| is_reply_first));
        it.connections.unregister(CONNECTION);
        it.forwarder.close_connection(CONNECTION, &&it.node);
        it.receive(reply);
        assert!(it.forwarder.holdings().iter().all(|holding| holding.held.is_empty()), "{is_reply_first}");
    }
}

#[test]
fn a_recovery_closes_the_connection_of_an_idle_stream_consumer() {
    let mut it = Fixture::new();
    assert!(it.forwarder.drop_deliveries().is_empty(), "an idle consumer of a queue continues");
    let (queue, consumer) = (QueueId(2).of_stream(), ConsumerId { local: 2, ..CONSUMER });
    it.submit([Op::Attach { queue, consumer, spec: ConsumerSpec::default(), token: Some(TOKEN) }]);
    it.receive([Event::Reply { token: TOKEN, reply: Reply::Attached { arrival: 1 } }, done(2)]);
    assert_eq!(it.forwarder.drop_deliveries(), BTreeSet::from([CONNECTION]));
}

#[test]
fn a_recovery_drops_the_pending_removal_of_a_dead_letter() {
    let mut it = Fixture::new();
    it.submit([publish(9), Op::DeadLetterDone { queue: QUEUE, sequences: Intervals::one(Sequence(1)) }]);
    it.forwarder.drop_deliveries();
    let batch = it.forwarder.find(2).expect("the batch is pending");
    assert!(matches!(batch.ops[..], [Op::Enqueue(_)]), "{batch:?}");
}

#[test]
fn rule_1_a_requeue_that_no_leader_has_seen_is_sent() {
    let mut it = Fixture::new();
    it.receive([delivery(1)]);
    it.connect(None);
    it.submit([settle(1, Outcome::Requeue)]);
    let requests = it.connect(Some(2));
    let (held, batch) = resent(&requests);
    assert_eq!((held, batch.ops.len()), (vec![1], 1));
}

#[test]
fn rule_2_deliveries_between_a_cancel_and_its_reply_are_reported() {
    let mut it = Fixture::new();
    it.submit([Op::Detach {
        queue: QUEUE,
        consumer: CONSUMER,
        requeue: false,
        is_bulk_close: false,
        token: Some(TOKEN),
    }]);
    it.receive([delivery(4)]);
    assert_eq!(resent(&it.connect(Some(2))).0, [4]);
    it.receive([delivery(5), Event::Reply { token: TOKEN, reply: Reply::Detached }]);
    assert_eq!(resent(&it.connect(Some(3))).0, [4, 5]);
}

#[test]
fn rule_6_events_after_a_pause_wait_until_the_leader_confirms_the_session() {
    let mut it = Fixture::new();
    it.node.resumed_at.set(Duration::from_secs(1));
    assert!(it.receive([delivery(1)]).is_empty());
    assert!(matches!(it.receive([done(2)])[..], [Event::Deliver(_)]));
}

#[test]
fn rule_7_an_answered_request_is_not_resent_and_its_batch_completes_once() {
    let mut it = Fixture::new();
    let purged = || Event::Reply { token: TOKEN, reply: Reply::Purged(1) };
    it.submit([Op::Purge { queue: QUEUE, token: Some(TOKEN) }]);
    assert_eq!(resent(&it.connect(Some(2))).1.ops.len(), 1);
    assert_eq!(it.receive([purged()]).len(), 1);
    assert!(resent(&it.connect(Some(3))).1.ops.is_empty());
    assert!(matches!(it.receive([purged(), done(2), done(2)])[..], [Event::BatchDone { number: 70, .. }]));
}

/// Submits three messages, and an acknowledgement with the last one.
fn with_three_messages() -> Fixture {
    let mut it = Fixture::new();
    it.connect(None);
    for (number, ops) in (70..).zip([vec![publish(1)], vec![publish(2)], vec![publish(3), settle(1, Outcome::Ack)]]) {
        it.forwarder.submit(Batch { buffers: vec![vec![0; MESSAGE_BYTES].into()], ..batch(number, ops) });
    }
    it
}

#[test]
fn an_outage_drops_only_the_newest_messages_of_closed_connections() {
    let (mut it, limit) = (with_three_messages(), Some(MESSAGE_BYTES * 3 / 2));
    it.forwarder.limit_messages(limit, &it.connections);
    assert_eq!(it.forwarder.pending_from(0).len(), 3);
    it.forwarder.close_connection(CONNECTION, &&it.node);
    it.connections.unregister(CONNECTION);
    it.forwarder.limit_messages(limit, &it.connections);
    let pending = it.forwarder.pending_from(0);
    let [first, last] = &pending[..] else { panic!("{pending:?}") };
    assert!(matches!(first.batch.ops[..], [Op::Enqueue(queue::Enqueue { publish: 1, .. })]));
    assert!(matches!(last.batch.ops[..], [Op::Settle { .. }]) && last.batch.buffers.is_empty());
}

#[test]
fn an_outage_does_not_remove_the_original_of_a_dropped_replacement() {
    let mut it = Fixture::new();
    it.connect(None);
    let removal = Op::DeadLetterDone { queue: QUEUE, sequences: queue::Intervals::one(Sequence(1)) };
    it.forwarder.submit(Batch { buffers: vec![vec![0; MESSAGE_BYTES].into()], ..batch(70, vec![publish(1), removal]) });
    it.forwarder.close_connection(CONNECTION, &&it.node);
    it.connections.unregister(CONNECTION);
    it.forwarder.limit_messages(Some(0), &it.connections);
    let pending = it.forwarder.pending_from(0);
    assert!(pending.is_empty(), "{pending:?}");
}

#[test]
fn a_change_of_leader_keeps_the_messages_of_closed_connections() {
    let mut it = with_three_messages();
    it.forwarder.close_connection(CONNECTION, &&it.node);
    it.connections.unregister(CONNECTION);
    it.forwarder.limit_messages(None, &it.connections);
    assert_eq!(it.forwarder.pending_from(0).len(), 3);
}

#[test]
fn late_deliveries_without_acknowledgement_wait_for_the_next_leaders_reply() {
    let mut it = Fixture::new();
    let (consumer, spec) =
        (ConsumerId { local: 2, ..CONSUMER }, ConsumerSpec { no_ack: true, ..ConsumerSpec::default() });
    it.submit([Op::Attach { queue: QUEUE, consumer, spec, token: Some(TOKEN) }]);
    let old_session = it.node.session.get();
    it.connect(Some(2));
    let attached = || Event::Reply { token: TOKEN, reply: Reply::Attached { arrival: 2 } };
    let Event::Deliver(late) = delivery(7) else { unreachable!() };
    let events = vec![(CONNECTION, attached()), (CONNECTION, Event::Deliver(Delivery { consumer, ..late }))];
    it.forwarder.receive(member(1), old_session, events, &mut it.connections, &&it.node);
    let retry = |it: &mut Fixture| {
        let unclaimed = it.forwarder.take_unclaimed();
        it.forwarder.deliver_settled(unclaimed, &mut it.connections);
        it.receive([])
    };
    assert!(retry(&mut it).is_empty());
    assert!(matches!(it.receive([attached()])[..], [Event::Reply { .. }]));
    assert!(matches!(retry(&mut it)[..], [Event::Deliver(Delivery { sequence: Sequence(7), redelivered: true, .. })]));
}

#[test]
fn a_consumer_whose_end_is_pending_has_no_credit_in_a_new_session() {
    let detach = Op::Detach { queue: QUEUE, consumer: CONSUMER, requeue: true, is_bulk_close: false, token: None };
    for (op, expected) in [(publish(9), &[][..]), (detach, &[(CONSUMER, 0)][..]), (Op::Abandon, &[(CONSUMER, 0)][..])] {
        let mut it = Fixture::new();
        it.submit([op]);
        let requests = it.connect(Some(2));
        let [Request::Hello { holdings, credits, .. }, ..] = &requests[..] else { panic!("{requests:?}") };
        assert_eq!((holdings.len(), &credits[..]), (1, expected));
    }
}

#[test]
fn a_repeated_resume_gives_no_credit_to_a_consumer_whose_end_is_pending() {
    let (mut it, credit) = (Fixture::new(), Arc::new(inboxes::LinkCredit::default()));
    credit.set_limit(5);
    it.forwarder.limit(CONSUMER, Share { limit: inboxes::Limit::Link(credit), no_ack: true }, &mut it.connections);
    it.submit([Op::Resume { queue: QUEUE, consumer: CONSUMER }]);
    it.submit([Op::Detach { queue: QUEUE, consumer: CONSUMER, requeue: false, is_bulk_close: false, token: None }]);
    let requests = it.connect(Some(2));
    assert!(!requests.iter().any(|request| matches!(request, Request::Credit { limit: 1.., .. })), "{requests:?}");
}

#[test]
fn a_client_that_is_gone_gets_no_credit_and_no_new_consumer_in_a_new_session() {
    let mut it = Fixture::new();
    let consumer = ConsumerId { local: 2, ..CONSUMER };
    it.submit([Op::Attach { queue: QUEUE, consumer, spec: ConsumerSpec::default(), token: Some(TOKEN) }]);
    it.client.is_released.store(true, Ordering::SeqCst);
    let requests = it.connect(Some(2));
    let [Request::Hello { credits, .. }, Request::Batch(batch)] = &requests[..] else { panic!("{requests:?}") };
    assert_eq!(credits[..], [(CONSUMER, 0)]);
    assert!(batch.ops.is_empty(), "{batch:?}");
}

#[test]
fn a_cancelled_link_returns_the_messages_that_exceed_its_credit() {
    let mut it = Fixture::new();
    let share = Share { limit: inboxes::Limit::Link(Arc::default()), no_ack: false };
    it.forwarder.limit(CONSUMER, share, &mut it.connections);
    assert!(it.receive([delivery(1)]).is_empty());
    it.receive([Event::Cancelled { consumer: CONSUMER.local }]);
    it.forwarder.send_new(&&it.node);
    assert!(it.forwarder.holdings().is_empty(), "{:?}", it.forwarder.holdings());
}

#[test]
fn the_messages_of_a_named_stream_publisher_are_resent_only_while_it_is_connected() {
    for (name, is_connected, is_resent) in [(Some("p"), true, true), (Some("p"), false, false), (None, false, true)] {
        let (mut it, mut builder) = (Fixture::new(), stream::RecordBuilder::new(name));
        builder.message(1, None, b"event");
        let (record, data_bytes) = builder.finish();
        let (len, properties_bytes) = (record.len() as u32, data_bytes as u32);
        let message = queue::MessageRef { buffer: 0, start: 0, len, envelope_bytes: 0, properties_bytes };
        let append = Op::Enqueue(Enqueue::plain(queue::Targets::One(QueueId(2).of_stream()), message));
        it.forwarder.submit(Batch { buffers: vec![record.into()], ..batch(70, [append]) });
        if !is_connected {
            it.connections.unregister(CONNECTION);
        }
        let requests = it.connect(Some(2));
        let has_append =
            requests.iter().any(|request| matches!(request, Request::Batch(batch) if !batch.ops.is_empty()));
        assert_eq!(has_append, is_resent, "{name:?} {is_connected}");
    }
}

#[test]
fn a_batch_that_an_older_leader_has_received_no_longer_claims_logged_rejections() {
    let mut it = Fixture::new();
    it.forwarder.submit(Batch { logs_rejections: true, ..batch(70, [publish(1)]) });
    let claims = [false, true, false].map(|is_older| {
        it.node.has_older_peer.set(is_older);
        resent(&it.connect(Some(2))).1.logs_rejections
    });
    assert_eq!(claims, [true, false, false]);
}
