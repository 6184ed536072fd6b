//! Stories whose trouble comes at one certain moment, which seeds seldom find.

use std::sync::Arc;
use std::task::{Context, Waker};

use durable::{METADATA, shard_group};
use inboxes::{ConnectionHandle, ReplyTo};
use queue::{Outcome, Token};
use storage::GroupId;
use topology::ConnectionId;

use super::client::{Client, Mood, Place};
use super::scripts::{FIRST_QUEUE, Round, Step};
use super::story::{SMALL_QUEUE, SMALL_QUEUE_LENGTH, Story, find};
use super::tests::log_if_wanted;
use super::wire::Wire;
use super::world::{Process, World};

/// Long enough for others to elect a leader, and for that one to give messages away; too short to be taken for dead.
const STOPPED_MS: u64 = 2500;
/// Longer than a new leader waits for consumers.
const RETURN_MS: u64 = 10_000;
/// As long as an entry may take to be committed.
const COMMIT_MS: u64 = 8;

pub(super) fn group_of(place: Place) -> GroupId {
    shard_group(place.shard - 1)
}

impl Story {
    pub(super) fn with_one_queue(seed: u64) -> (Self, Place) {
        let story = Self::with_queues(seed, 1);
        let place = story.places[0];
        (story, place)
    }

    pub(super) fn with_queues(seed: u64, queues: usize) -> Self {
        log_if_wanted();
        let mut story = Self::begin(World::new(seed, 3), queues);
        // Until their leaders have heard of all.
        story.pass(500);
        story
    }

    pub(super) fn pass(&mut self, ms: u64) {
        (0..ms).for_each(|_| self.step());
    }

    /// Who leads the shard of a queue, and the others.
    pub(super) fn roles(&self, place: Place) -> [usize; 3] {
        let group = group_of(place);
        let leads = |host: usize| {
            self.world.process(host).and_then(|it| it.cluster.view(group)).is_some_and(|view| view.leading)
        };
        let leader = (0..3).find(|&host| leads(host)).expect("the cluster is well");
        [leader, (leader + 1) % 3, (leader + 2) % 3]
    }

    /// An operator moves the leader of a group.
    pub(super) fn move_leader(&mut self, group: GroupId, to: usize) {
        let member = self.world.process(to).expect("it lives").cluster.me();
        for process in self.world.processes() {
            // Others than the leader have nothing to hand over.
            process.within(|process| process.cluster.call(|node, _| node.transfer_leader(group, member)));
        }
        let leads = |it: &Process| it.cluster.view(group).is_some_and(|view| view.leading);
        self.until(1000, "the leader does not move", |story| story.world.process(to).is_some_and(leads));
    }

    /// Breaks the connection of two nodes. They make another at once.
    pub(super) fn cut(&mut self, one: usize, other: usize) {
        let between = |wire: &&mut Wire| wire.hosts.contains(&one) && wire.hosts.contains(&other);
        self.world.wires.iter_mut().filter(between).for_each(Wire::cut);
        self.world.hosts[one].connect_at = self.world.now + 1;
    }

    /// All nodes are there, and have a leader for the queue's shard.
    pub(super) fn heal(&mut self, place: Place) {
        self.until(RETURN_MS, "not all nodes come back", |story| {
            let world = &story.world;
            let leads = |it: &&Process| it.cluster.view(group_of(place)).is_some_and(|view| view.leading);
            world.processes().filter(|it| it.is_ready()).count() == 3 && world.processes().filter(leads).count() == 1
        });
        self.pass(500);
    }

    /// Who leads after a crash waits for consumers; if the node that led before is back, it leads again soon, and waits anew.
    fn until_gone(&mut self, place: Place) {
        self.until(2 * RETURN_MS, "an auto-delete queue stays", |story| {
            story.world.processes().all(|process| find(process, place.number).is_none())
        });
    }

    /// A client that does nothing but what it is told.
    pub(super) fn client(&mut self, host: usize) -> usize {
        let process = self.world.process(host).expect("it lives");
        let mut client = process.within(|process| Client::new(host, &process.broker, Mood::Busy));
        client.act_at = u64::MAX;
        self.clients.push(client);
        self.clients.len() - 1
    }

    /// A client with a consumer of a queue, which its host knows by now.
    pub(super) fn consumer(&mut self, host: usize, place: Place) -> (usize, u32) {
        let client = self.client(host);
        let mut consumer = 0;
        self.tell(client, |client, _| consumer = client.consume(place, 50));
        self.pass(50);
        (client, consumer)
    }

    /// A client that takes and acknowledges all there is.
    pub(super) fn drainer(&mut self, host: usize, place: Place) -> usize {
        let drainer = self.client(host);
        self.tell(drainer, |client, _| _ = client.consume(place, 50));
        (self.clients[drainer].mood, self.clients[drainer].act_at) = (Mood::Draining, 0);
        drainer
    }

    /// A client settles all that it has.
    pub(super) fn settle(&mut self, client: usize, outcome: Outcome) {
        let Self { world, clients, checker, .. } = self;
        let client = &mut clients[client];
        let process = world.hosts[client.host].process.as_ref().expect("it lives");
        process.within(|_| client.settle_all(outcome, checker));
    }

    /// A client ends its connection.
    pub(super) fn leave(&mut self, client: usize) {
        let client = self.clients.remove(client);
        let host = self.world.process(client.host).expect("it lives");
        host.within(|_| client.end(false, &mut self.checker));
    }

    /// Has a client do something in one turn.
    pub(super) fn tell(&mut self, client: usize, act: impl FnOnce(&mut Client, &mut dyn FnMut(&mut Client, Place))) {
        let Self { world, clients, checker, .. } = self;
        let World { hosts, rng, .. } = world;
        let client = &mut clients[client];
        let process = hosts[client.host].process.as_ref().expect("it lives");
        process.within(|_| {
            act(client, &mut |client, place| client.publish(place, rng, checker));
            client.flush(false);
        });
    }
}

#[test]
fn a_leader_that_was_stopped_gives_nobody_what_others_have_had() {
    for commit_ms in 0..COMMIT_MS {
        let (mut story, place) = Story::with_one_queue(1);
        let [leader, other, _] = story.roles(place);
        let (client, _) = story.consumer(leader, place);
        story.tell(client, |client, publish| {
            publish(client, place);
            client.get(place);
        });
        story.pass(commit_ms);
        story.world.hosts[leader].paused_until = story.world.now + STOPPED_MS;
        story.drainer(other, place);
        // The checker knows who has had what.
        story.pass(2 * STOPPED_MS);
    }
}

#[test]
fn what_waits_for_a_connection_when_its_node_is_stopped_goes_back() {
    let (mut story, place) = Story::with_one_queue(8);
    let [leader, other, _] = story.roles(place);
    let [client, getter] = [(); 2].map(|()| story.client(leader));
    story.tell(client, |client, _| _ = client.consume(place, 1));
    story.pass(50);
    // Their tasks do not run before the node is stopped.
    [client, getter].into_iter().for_each(|client| story.clients[client].hear_at = u64::MAX);
    story.tell(client, |client, publish| (0..2).for_each(|_| publish(client, place)));
    story.pass(50);
    story.tell(getter, |client, _| client.get(place));
    story.pass(50);
    story.world.hosts[leader].paused_until = story.world.now + STOPPED_MS;
    let drainer = story.drainer(other, place);
    story.pass(STOPPED_MS - 1);
    assert_eq!(story.clients[drainer].taken.len(), 2, "others get what nobody has seen");
    [client, getter].into_iter().for_each(|client| story.clients[client].hear_at = 0);
    story.pass(STOPPED_MS);
    story.clients.truncate(2);
    story.tell(client, |client, publish| (0..2).for_each(|_| publish(client, place)));
    [client, getter].into_iter().for_each(|client| story.clients[client].finish());
    story.until(1000, "the clients have what they asked for", |story| story.clients.iter().all(Client::is_idle));
}

#[test]
fn a_node_that_was_stopped_gives_its_clients_nothing_that_others_have_had() {
    let (mut story, place) = Story::with_one_queue(2);
    let [leader, next, forwarder] = story.roles(place);
    let [client, publisher] = [forwarder, leader].map(|host| story.client(host));
    story.tell(client, |client, _| _ = client.consume(place, 50));
    story.pass(50);
    story.world.hosts[forwarder].paused_until = story.world.now + STOPPED_MS;
    story.tell(publisher, |client, publish| publish(client, place));
    story.pass(50);
    // The message is on its way to the node, and the next leader does not hear of that.
    story.move_leader(group_of(place), next);
    story.drainer(next, place);
    story.pass(2 * STOPPED_MS);
}

#[test]
fn what_a_client_asks_is_done_in_order_though_the_link_to_the_host_is_made_anew() {
    let (mut story, place) = Story::with_one_queue(3);
    let [leader, _, forwarder] = story.roles(place);
    let client = story.client(forwarder);
    // The first turn is done, and its answers are lost; the second one is not in the log yet when both are sent again.
    story.world.blocked_until[leader][forwarder] = u64::MAX;
    let mut consumer = 0;
    story.tell(client, |client, publish| {
        publish(client, place);
        consumer = client.consume(place, 50);
    });
    story.pass(50);
    let now = story.world.now;
    story.world.hosts.iter_mut().for_each(|host| host.stalled_until = now + 50);
    story.tell(client, |client, publish| {
        publish(client, place);
        client.cancel(consumer);
    });
    story.pass(10);
    story.world.blocked_until[leader][forwarder] = 0;
    story.cut(leader, forwarder);
    story.pass(200);
    story.clients[client].finish();
    story.until(1000, "what the consumer got is settled", |story| story.clients[0].is_idle());
}

#[test]
fn only_what_a_full_queue_refused_is_refused_again_when_the_link_to_the_host_is_made_anew() {
    let mut story = Story::with_queues(9, 1 + SMALL_QUEUE);
    let place = story.places[SMALL_QUEUE];
    let [leader, _, forwarder] = story.roles(place);
    let client = story.client(forwarder);
    // The answers are lost.
    story.world.blocked_until[leader][forwarder] = u64::MAX;
    story.tell(client, |client, publish| (0..=SMALL_QUEUE_LENGTH).for_each(|_| publish(client, place)));
    story.pass(200);
    story.world.blocked_until[leader][forwarder] = 0;
    story.cut(leader, forwarder);
    story.until(1000, "the publisher is answered", |story| story.clients[0].is_idle());
    assert_eq!(story.checker.confirmed, SMALL_QUEUE_LENGTH as u64);
}

#[test]
fn an_auto_delete_queue_goes_though_its_last_consumer_died_with_its_leader() {
    let (mut story, _) = Story::with_one_queue(4);
    let [place, unused] = [1, 2].map(|number| story.declare(number, true));
    let [leader, ..] = story.roles(place);
    story.consumer(leader, place);
    story.world.crash(leader, false);
    story.until_gone(place);
    assert!(story.world.processes().all(|process| find(process, unused.number).is_some()), "it had no consumer yet");
}

#[test]
fn an_auto_delete_queue_goes_though_its_leader_dies_when_its_last_consumer_leaves() {
    let (mut story, _) = Story::with_one_queue(5);
    for commit_ms in 0..COMMIT_MS {
        let place = story.declare(1 + commit_ms as usize, true);
        let [leader, _, forwarder] = story.roles(place);
        let (client, consumer) = story.consumer(forwarder, place);
        story.tell(client, |client, _| client.cancel(consumer));
        story.pass(commit_ms);
        story.world.crash(leader, false);
        story.until_gone(place);
        story.clients.clear();
        story.heal(place);
    }
}

#[test]
fn an_auto_delete_queue_goes_though_nobody_but_its_leader_knew_that_it_is_to() {
    let (mut story, _) = Story::with_one_queue(7);
    let place = story.declare(1, true);
    let [leader, other, _] = story.roles(place);
    story.move_leader(METADATA, other);
    story.pass(500);
    let (client, consumer) = story.consumer(leader, place);
    // The queue's own log has a majority without the leader of the metadata.
    story.world.blocked_until[leader][other] = u64::MAX;
    story.tell(client, |client, _| client.cancel(consumer));
    story.pass(50);
    story.world.crash(leader, true);
    // Another node must take over. A leader that has just started keeps auto-delete queues for their consumers.
    story.world.hosts[leader].start_at = story.world.now + 3000;
    story.world.blocked_until[leader][other] = 0;
    story.until_gone(place);
}

#[test]
fn an_auto_delete_queue_stays_while_a_consumer_comes_back_and_over_a_start_of_all_nodes() {
    let (mut story, _) = Story::with_one_queue(6);
    let place = story.declare(1, true);
    let [leader, _, forwarder] = story.roles(place);
    story.consumer(forwarder, place);
    story.world.crash(leader, false);
    let is_there = |story: &Story| story.world.processes().all(|process| find(process, place.number).is_some());
    story.pass(RETURN_MS);
    assert!(is_there(&story), "its consumer is still there");
    (0..3).for_each(|host| story.world.crash(host, true));
    story.heal(place);
    story.pass(RETURN_MS);
    assert!(is_there(&story), "its consumer may come back");
    let (client, consumer) = story.consumer(forwarder, place);
    story.tell(client, |client, _| client.cancel(consumer));
    story.until_gone(place);
}

/// A client hears that its queue is declared, and tells a publisher elsewhere. That one's node led the metadata a moment ago, and has heard neither of the
/// queue nor of its successor: were it sure of what it knows, it would confirm messages that nobody has.
#[test]
fn a_leader_whose_links_are_reset_at_the_other_ends_relies_on_its_metadata_no_more_when_others_change_it() {
    for seed in 0..8 {
        let mut story = Story::with_queues(seed, 1);
        let leads = |it: &Process| it.within(|it| it.cluster.leads_surely(METADATA));
        let leader = (0..3).find(|host| story.world.process(*host).is_some_and(leads)).expect("the cluster is well");
        let until = story.world.now + 3000;
        story.world.deafen(leader, until);
        let handle = ConnectionHandle::new(ConnectionId(u64::MAX));
        let reply_to = ReplyTo { handle: Arc::clone(&handle), token: Token(1) };
        story.ask_for_queue((leader + 1) % 3, 1, false, Some(reply_to));
        let mut answers = Vec::new();
        story.until(2000, "no answer to a declare", |_| {
            let _ = handle.mailbox.poll_take(&mut Context::from_waker(Waker::noop()), &mut answers);
            !answers.is_empty()
        });
        while story.world.now < until {
            let it = story.world.process(leader).expect("it lives");
            let is_sure = it.within(|it| it.broker.cluster().is_up_to_date());
            assert!(!is_sure || find(it, 1).is_some(), "seed {seed}: it does not know the queue, and relies on that");
            story.step();
        }
    }
}

/// Queues come and go all the time. The metadata's few entries must not keep the log's files, with all the consumed messages in them, until there is a pause.
#[test]
fn the_log_forgets_metadata_that_all_nodes_have_and_keeps_what_one_lacks() {
    let (mut story, place) = Story::with_one_queue(1);
    let publisher = story.client(0);
    story.drainer(0, place);
    let view =
        |story: &Story, host| story.world.process(host).and_then(|it| it.cluster.view(METADATA)).expect("it lives");
    let work = |story: &mut Story, numbers| {
        for number in numbers {
            story.ask_for_queue(0, number, false, None);
            story.tell(publisher, |client, publish| (0..300).for_each(|_| publish(client, place)));
            story.pass(500);
        }
    };
    let before = view(&story, 0).committed;
    work(&mut story, 1..15);
    assert!((0..3).all(|host| view(&story, host).compacted > before));

    // Its links stay open.
    story.world.hosts[2].paused_until = story.world.now + 10_000;
    work(&mut story, 15..29);
    let behind = view(&story, 2).last;
    assert!((0..2).all(|host| view(&story, host).compacted <= behind && behind < view(&story, host).committed));
}

/// The entry that creates a queue is committed after the leader has deleted the queue. It must not bring the queue back, or the queue
/// would accept messages that the pending deletion then removes.
#[test]
fn a_queue_that_is_deleted_before_its_creation_is_committed_accepts_no_messages() {
    let script =
        [Step::Declare(0), Step::DeleteIfEmpty(0), Step::Publish(1), Step::Count(1, 3..=3), Step::Claim(3..=3)];
    for seed in 0..8 {
        let mut story = Story::begin(World::new(seed, 1), 0);
        for queue in FIRST_QUEUE..FIRST_QUEUE + 10 {
            story.rounds.extend(Round::start(&story.world, [0, 0], queue, &script));
            story.until(1000, "the round does not end", |story| story.rounds.is_empty());
        }
        story.pass(500);
        story.verify_claims();
    }
}
