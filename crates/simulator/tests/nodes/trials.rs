//! Scenarios that inject a fault at a specific moment, which random seeds rarely hit.

use std::sync::Arc;
use std::task::{Context, Waker};

use durable::{METADATA, shard_group};
use inboxes::{ConnectionHandle, Event, ReplyTo, ShardSlot};
use queue::{ConsumerSpec, Op, Reply, Token};
use replication::ShardTable;
use session::new_record;
use storage::GroupId;
use topology::{ConnectionId, QueueRecord};

use crate::checker::Delivered;
use crate::client::{Client, Mode, QueueRef};
use crate::connection::NO_PROPERTIES;
use crate::scenario::{SMALL_QUEUE, SMALL_QUEUE_LENGTH, Scenario, find};
use crate::scripts::{FIRST_QUEUE, Round, Step};
use crate::seeds::log_if_wanted;
use crate::shard_client::ShardClient;
use crate::wire::Wire;
use crate::world::{Process, World};

/// Long enough for others to elect a leader, and for that one to give messages away; too short to be taken for dead.
const STOPPED_MS: u64 = 2500;
/// Longer than a new leader waits for consumers.
const RETURN_MS: u64 = 10_000;
/// As long as an entry may take to be committed.
const COMMIT_MS: u64 = 8;

pub(super) fn group_of(queue: QueueRef) -> GroupId {
    shard_group(table().shard_id(queue.shard).expect("the queue is durable"))
}

/// The slot of a durable queue.
pub(super) fn slot_of(record: &QueueRecord) -> ShardSlot {
    table().slot(record.location)
}

/// All simulated nodes have the same slots for their durable shards.
fn table() -> ShardTable {
    ShardTable::new(1, crate::world::SHARDS, false)
}

impl Scenario {
    pub(super) fn with_one_queue(seed: u64) -> (Self, QueueRef) {
        let scenario = Self::with_queues(seed, 1);
        let queue = scenario.queues[0];
        (scenario, queue)
    }

    pub(super) fn with_queues(seed: u64, queues: usize) -> Self {
        log_if_wanted();
        let mut scenario = Self::begin(World::new(seed, 3), queues);
        // Until their leaders have heard of all.
        scenario.pass(500);
        scenario
    }

    pub(super) fn pass(&mut self, ms: u64) {
        (0..ms).for_each(|_| self.step());
    }

    /// Who leads the shard of a queue, and the others.
    pub(super) fn roles(&self, queue: QueueRef) -> [usize; 3] {
        let group = group_of(queue);
        let leads = |host: usize| {
            self.world.process(host).and_then(|it| it.node.groups().view(group)).is_some_and(|view| view.leading)
        };
        let leader = (0..3).find(|&host| leads(host)).expect("the cluster is well");
        [leader, (leader + 1) % 3, (leader + 2) % 3]
    }

    /// An operator moves the leader of a group.
    pub(super) fn move_leader(&mut self, group: GroupId, to: usize) {
        let member = self.world.process(to).expect("it lives").node.peers().me();
        for process in self.world.processes() {
            // Others than the leader have nothing to hand over.
            process.within(|process| {
                process.node.groups().handle(group).with_node(|node, _| node.transfer_leader(group, member))
            });
        }
        let leads = |it: &Process| it.node.groups().view(group).is_some_and(|view| view.leading);
        self.until(1000, "the leader does not move", |scenario| scenario.world.process(to).is_some_and(leads));
    }

    /// Breaks the connection of two nodes. They make another at once.
    pub(super) fn cut(&mut self, one: usize, other: usize) {
        let between = |wire: &&mut Wire| wire.hosts.contains(&one) && wire.hosts.contains(&other);
        self.world.wires.iter_mut().filter(between).for_each(Wire::cut);
        self.world.hosts[one].connect_at = self.world.now + 1;
    }

    /// All nodes are there, and have a leader for the queue's shard.
    pub(super) fn heal(&mut self, queue: QueueRef) {
        self.until(RETURN_MS, "not all nodes come back", |scenario| {
            let world = &scenario.world;
            let leads = |it: &&Process| it.node.groups().view(group_of(queue)).is_some_and(|view| view.leading);
            world.processes().filter(|it| it.is_ready()).count() == 3 && world.processes().filter(leads).count() == 1
        });
        self.pass(500);
    }

    /// After a crash, the new leader waits for consumers to return. If the previous leader takes over again, that wait restarts.
    fn until_gone(&mut self, queue: QueueRef) {
        self.until(2 * RETURN_MS, "an auto-delete queue stays", |scenario| {
            scenario.world.processes().all(|process| find(process, queue.number).is_none())
        });
    }

    /// Adds a client that has yet to authenticate, and returns its index.
    fn add_client(&mut self, host: usize, mode: Mode) -> usize {
        let process = self.world.process(host).expect("the node is running");
        self.clients.push(process.within(|process| Client::connect(host, process, mode)));
        self.clients.len() - 1
    }

    /// Connects a scripted client, and waits until it is ready.
    pub(super) fn client(&mut self, host: usize) -> usize {
        let client = self.add_client(host, Mode::Scripted);
        self.until_ready(client);
        client
    }

    fn is_ready(&self, client: usize) -> bool {
        let client = &self.clients[client];
        self.world.process(client.host()).expect("the node is running").within(|_| client.is_ready())
    }

    fn until_ready(&mut self, client: usize) {
        self.until(RETURN_MS, "the session accepts no requests", |scenario| scenario.is_ready(client));
    }

    /// Connects a scripted client with an attached consumer. Returns the client and the consumer's channel.
    pub(super) fn consumer(&mut self, host: usize, queue: QueueRef) -> (usize, u16) {
        let client = self.client(host);
        let mut consumer = 0;
        self.tell(client, |client, _| consumer = client.consume(queue, 50));
        self.until(RETURN_MS, "the consumer is not attached", |scenario| !scenario.clients[client].awaits_reply());
        self.pass(50);
        (client, consumer)
    }

    /// Adds a client that acknowledges every message of a queue. No time passes.
    pub(super) fn drainer(&mut self, host: usize, queue: QueueRef) -> usize {
        let drainer = self.add_client(host, Mode::Draining);
        self.clients[drainer].consume(queue, 50);
        drainer
    }

    /// Ends a client's connection.
    pub(super) fn leave(&mut self, client: usize) {
        let client = self.clients.remove(client);
        self.end_client(client);
    }

    /// Waits until a client is ready, and then makes the requests of `act` in one turn. The second argument of `act` publishes.
    pub(super) fn tell(&mut self, index: usize, act: impl FnOnce(&mut Client, &mut dyn FnMut(&mut Client, QueueRef))) {
        self.until_ready(index);
        let Self { world: World { hosts, rng, now, .. }, clients, checker, .. } = self;
        let client = &mut clients[index];
        act(client, &mut |client, queue| client.publish(queue, rng, checker));
        hosts[client.host()].process.as_ref().expect("the node is running").within(|_| client.turn(*now, checker));
        assert!(!client.has_queued_requests(), "a retry changes the timing of the scenario: {client:?}");
    }
}

#[test]
fn a_leader_that_was_stopped_gives_nobody_what_others_have_had() {
    for commit_ms in 0..COMMIT_MS {
        let (mut scenario, queue) = Scenario::with_one_queue(1);
        let [leader, other, _] = scenario.roles(queue);
        let (client, _) = scenario.consumer(leader, queue);
        scenario.tell(client, |client, publish| {
            publish(client, queue);
            client.get(queue);
        });
        scenario.pass(commit_ms);
        scenario.world.hosts[leader].paused_until = scenario.world.now + STOPPED_MS;
        scenario.drainer(other, queue);
        // The checker knows who has had what.
        scenario.pass(2 * STOPPED_MS);
    }
}

#[test]
fn what_waits_for_a_connection_when_its_node_is_stopped_goes_back() {
    let (mut scenario, queue) = Scenario::with_one_queue(8);
    let [leader, other, _] = scenario.roles(queue);
    let [client, getter] = [(); 2].map(|()| scenario.client(leader));
    scenario.tell(client, |client, _| _ = client.consume(queue, 1));
    scenario.pass(50);
    // Their tasks do not run before the node is stopped.
    [client, getter].into_iter().for_each(|client| scenario.clients[client].poll_at = u64::MAX);
    scenario.tell(client, |client, publish| (0..2).for_each(|_| publish(client, queue)));
    scenario.pass(50);
    scenario.tell(getter, |client, _| client.get(queue));
    scenario.pass(50);
    scenario.world.hosts[leader].paused_until = scenario.world.now + STOPPED_MS;
    let drainer = scenario.drainer(other, queue);
    scenario.pass(STOPPED_MS - 1);
    assert_eq!(scenario.clients[drainer].taken.len(), 2, "undelivered messages go to other consumers");
    [client, getter].into_iter().for_each(|client| scenario.clients[client].poll_at = 0);
    scenario.pass(STOPPED_MS);
    scenario.clients.truncate(2);
    scenario.tell(client, |client, publish| (0..2).for_each(|_| publish(client, queue)));
    [client, getter].into_iter().for_each(|client| scenario.clients[client].finish());
    scenario
        .until(1000, "the clients have what they asked for", |scenario| scenario.clients.iter().all(Client::is_idle));
}

#[test]
fn a_node_that_was_stopped_gives_its_clients_nothing_that_others_have_had() {
    let (mut scenario, queue) = Scenario::with_one_queue(2);
    let [leader, next, forwarder] = scenario.roles(queue);
    let [client, publisher] = [forwarder, leader].map(|host| scenario.client(host));
    scenario.tell(client, |client, _| _ = client.consume(queue, 50));
    scenario.pass(50);
    scenario.world.hosts[forwarder].paused_until = scenario.world.now + STOPPED_MS;
    scenario.tell(publisher, |client, publish| publish(client, queue));
    scenario.pass(50);
    // The message is on its way to the node, and the next leader does not hear of that.
    scenario.move_leader(group_of(queue), next);
    scenario.drainer(next, queue);
    scenario.pass(2 * STOPPED_MS);
}

/// This bypasses the session, which sends the cancellation only after the reply to the subscription.
#[test]
fn what_a_client_asks_is_done_in_order_though_the_link_to_the_host_is_made_anew() {
    let (mut scenario, queue) = Scenario::with_one_queue(3);
    let [leader, _, forwarder] = scenario.roles(queue);
    let mut client = ShardClient::new(&scenario.world, forwarder);
    let consumer = client.consumer();
    let mut publish_and = |scenario: &mut Scenario, op| {
        let (_, body) = scenario.checker.publish(queue.number, client.id(), &mut scenario.world.rng);
        client.enqueue(queue.shard, queue.id, new_record("", "", NO_PROPERTIES, &body).expect("the names are short"));
        client.staging.op(queue.shard, op);
        client.flush(&scenario.world);
    };
    // The replies to the first batch are lost. The second batch is not in the log yet when both are sent again.
    scenario.world.blocked_until[leader][forwarder] = u64::MAX;
    let spec = ConsumerSpec { prefetch: 50, ..ConsumerSpec::default() };
    publish_and(&mut scenario, Op::Attach { queue: queue.id, consumer, spec, token: Some(Token(1)) });
    scenario.pass(50);
    let now = scenario.world.now;
    scenario.world.hosts.iter_mut().for_each(|host| host.stalled_until = now + 50);
    publish_and(
        &mut scenario,
        Op::Detach { queue: queue.id, consumer, requeue: false, is_bulk_close: false, token: Some(Token(2)) },
    );
    scenario.pass(10);
    scenario.world.blocked_until[leader][forwarder] = 0;
    scenario.cut(leader, forwarder);
    scenario.pass(1200);
    let (mut replies, mut batches) = (Vec::new(), Vec::new());
    for event in client.take_events() {
        match event {
            Event::Reply { token, reply: Reply::Attached { .. } | Reply::Detached } => replies.push(token),
            Event::BatchDone { number, .. } => batches.push(number),
            Event::Deliver(delivery) => {
                assert_eq!(replies, [Token(1)], "the consumer is not attached: {delivery:?}");
                let (sequence, redelivered) = (delivery.sequence.0, delivery.redelivered);
                let delivered =
                    Delivered { queue: queue.number, sequence, redelivered, by: (forwarder, client.id(), 1) };
                scenario.checker.delivered(&delivered, delivery.message.body_bytes(), scenario.world.now);
            }
            event => panic!("unexpected {event:?}"),
        }
    }
    assert_eq!((replies, batches), (vec![Token(1), Token(2)], vec![1, 2]));
}

#[test]
fn only_what_a_full_queue_refused_is_refused_again_when_the_link_to_the_host_is_made_anew() {
    let mut scenario = Scenario::with_queues(9, 1 + SMALL_QUEUE);
    let queue = scenario.queues[SMALL_QUEUE];
    let [leader, _, forwarder] = scenario.roles(queue);
    let client = scenario.client(forwarder);
    // The answers are lost.
    scenario.world.blocked_until[leader][forwarder] = u64::MAX;
    scenario.tell(client, |client, publish| (0..=SMALL_QUEUE_LENGTH).for_each(|_| publish(client, queue)));
    scenario.pass(200);
    scenario.world.blocked_until[leader][forwarder] = 0;
    scenario.cut(leader, forwarder);
    scenario.until(1000, "the publisher is answered", |scenario| scenario.clients[0].is_idle());
    assert_eq!(scenario.checker.confirmed, SMALL_QUEUE_LENGTH as u64);
}

#[test]
fn an_auto_delete_queue_goes_though_its_last_consumer_died_with_its_leader() {
    let (mut scenario, _) = Scenario::with_one_queue(4);
    let [queue, unused] = [1, 2].map(|number| scenario.declare(number, true));
    let [leader, ..] = scenario.roles(queue);
    scenario.consumer(leader, queue);
    scenario.world.crash(leader, false);
    // Another node must take over. A leader that has just started keeps auto-delete queues for their consumers.
    scenario.world.hosts[leader].start_at = scenario.world.now + 3000;
    scenario.until_gone(queue);
    assert!(scenario.world.processes().all(|process| find(process, unused.number).is_some()), "it had no consumer yet");
}

#[test]
fn an_auto_delete_queue_goes_though_its_leader_dies_when_its_last_consumer_leaves() {
    let (mut scenario, _) = Scenario::with_one_queue(5);
    for commit_ms in 0..COMMIT_MS {
        let queue = scenario.declare(1 + commit_ms as usize, true);
        let [leader, _, forwarder] = scenario.roles(queue);
        let (client, consumer) = scenario.consumer(forwarder, queue);
        scenario.tell(client, |client, _| client.cancel(consumer));
        scenario.pass(commit_ms);
        scenario.world.crash(leader, false);
        scenario.until_gone(queue);
        scenario.clients.clear();
        scenario.heal(queue);
    }
}

#[test]
fn an_auto_delete_queue_goes_though_nobody_but_its_leader_knew_that_it_is_to() {
    let (mut scenario, _) = Scenario::with_one_queue(7);
    let queue = scenario.declare(1, true);
    let [leader, other, _] = scenario.roles(queue);
    scenario.move_leader(METADATA, other);
    scenario.pass(500);
    let (client, consumer) = scenario.consumer(leader, queue);
    // The queue's own log has a majority without the leader of the metadata.
    scenario.world.blocked_until[leader][other] = u64::MAX;
    scenario.tell(client, |client, _| client.cancel(consumer));
    scenario.pass(50);
    scenario.world.crash(leader, true);
    // Another node must take over. A leader that has just started keeps auto-delete queues for their consumers.
    scenario.world.hosts[leader].start_at = scenario.world.now + 3000;
    scenario.world.blocked_until[leader][other] = 0;
    scenario.until_gone(queue);
}

#[test]
fn an_auto_delete_queue_stays_while_a_consumer_comes_back_and_over_a_start_of_all_nodes() {
    let (mut scenario, _) = Scenario::with_one_queue(6);
    let queue = scenario.declare(1, true);
    let [leader, _, forwarder] = scenario.roles(queue);
    scenario.consumer(forwarder, queue);
    scenario.world.crash(leader, false);
    let is_there =
        |scenario: &Scenario| scenario.world.processes().all(|process| find(process, queue.number).is_some());
    scenario.pass(RETURN_MS);
    assert!(is_there(&scenario), "its consumer is still there");
    (0..3).for_each(|host| scenario.world.crash(host, true));
    scenario.heal(queue);
    scenario.pass(RETURN_MS);
    assert!(is_there(&scenario), "its consumer may come back");
    let (client, consumer) = scenario.consumer(forwarder, queue);
    scenario.tell(client, |client, _| client.cancel(consumer));
    scenario.until_gone(queue);
}

/// A client declares a queue and notifies a publisher on the previous metadata leader. That node knows neither the queue nor the new
/// leader. If it trusted its metadata, it would confirm messages that no queue has stored.
#[test]
fn a_leader_whose_links_are_reset_at_the_other_ends_relies_on_its_metadata_no_more_when_others_change_it() {
    for seed in 0..8 {
        let mut scenario = Scenario::with_queues(seed, 1);
        let leads = |it: &Process| it.within(|it| it.node.groups().has_lease(METADATA));
        let leader = (0..3).find(|host| scenario.world.process(*host).is_some_and(leads)).expect("the cluster is well");
        let until = scenario.world.now + 3000;
        scenario.world.deafen(leader, until);
        let handle = ConnectionHandle::new(ConnectionId(u64::MAX));
        let reply_to = ReplyTo { handle: Arc::clone(&handle), token: Token(1) };
        scenario.propose_queue((leader + 1) % 3, 1, false, Some(reply_to));
        let mut answers = Vec::new();
        scenario.until(2000, "no answer to a declare", |_| {
            let _ = handle.mailbox.poll_take(&mut Context::from_waker(Waker::noop()), &mut answers);
            !answers.is_empty()
        });
        while scenario.world.now < until {
            let it = scenario.world.process(leader).expect("it lives");
            let is_sure = it.within(|it| it.node.metadata().is_up_to_date());
            assert!(!is_sure || find(it, 1).is_some(), "seed {seed}: it does not know the queue, and relies on that");
            scenario.step();
        }
    }
}

/// Queues come and go all the time. The metadata's few entries must not keep the log's files, with all the consumed messages in them, until there is a pause.
#[test]
fn the_log_forgets_metadata_that_all_nodes_have_and_keeps_what_one_lacks() {
    let (mut scenario, queue) = Scenario::with_one_queue(1);
    let publisher = scenario.client(0);
    scenario.drainer(0, queue);
    let view = |scenario: &Scenario, host| {
        scenario.world.process(host).and_then(|it| it.node.groups().view(METADATA)).expect("it lives")
    };
    let work = |scenario: &mut Scenario, numbers| {
        for number in numbers {
            scenario.propose_queue(0, number, false, None);
            scenario.tell(publisher, |client, publish| (0..300).for_each(|_| publish(client, queue)));
            scenario.pass(500);
        }
    };
    let before = view(&scenario, 0).committed;
    work(&mut scenario, 1..15);
    assert!((0..3).all(|host| view(&scenario, host).compacted > before));

    // Its links stay open.
    scenario.world.hosts[2].paused_until = scenario.world.now + 10_000;
    work(&mut scenario, 15..29);
    let behind = view(&scenario, 2).last;
    assert!((0..2).all(|host| view(&scenario, host).compacted <= behind && behind < view(&scenario, host).committed));
}

/// The entry that creates a queue is committed after the leader has deleted the queue. It must not bring the queue back, or the queue
/// would accept messages that the pending deletion then removes.
#[test]
fn a_queue_that_is_deleted_before_its_creation_is_committed_accepts_no_messages() {
    let script =
        [Step::Declare(0), Step::DeleteIfEmpty(0), Step::Publish(1), Step::Count(1, 3..=3), Step::Claim(3..=3)];
    for seed in 0..8 {
        let mut scenario = Scenario::begin(World::new(seed, 1), 0);
        for queue in FIRST_QUEUE..FIRST_QUEUE + 10 {
            scenario.rounds.extend(Round::start(&scenario.world, [0, 0], queue, &script));
            scenario.until(1000, "the round does not end", |scenario| scenario.rounds.is_empty());
        }
        scenario.pass(500);
        scenario.verify_claims();
    }
}
