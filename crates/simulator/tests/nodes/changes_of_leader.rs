//! Scenarios of what is under way on a node when it loses the lead of a shard, wins it, or gets its state from another one.

use std::time::Duration;

use amqp::FieldTable;
use cluster::{ConfigurationChange, MemberChange};
use durable::METADATA;
use durable::moving::{Files, Guard};
use inboxes::{ClientInput, Event, LeaderInput, MetadataInput, ReplicaInput, Request, ShardInput};
use metadata::{Change, ClusterOp, DeclareQueue};
use queue::{Batch, Op, Outcome, QueueId, Targets};
use runtime::simulated;
use storage::FileNumber;
use topology::ShardId;

use crate::replicas;
use crate::scenario::{STREAM, Scenario};
use crate::scripts::{FIRST_QUEUE, Round, Step};
use crate::shard_client::ShardClient;
use crate::trials::group_of;
use crate::world::Process;

/// As long as an entry may take to be committed.
const COMMIT_MS: u64 = 8;
/// Longer than a state takes to be stored.
const STORED_MS: u64 = 400;

/// An acknowledgement waits for the log, and with it all that was asked at that time is asked again when another node leads. If that is the client's own, it has
/// heard already that the client has ended.
#[test]
fn a_client_that_has_ended_since_it_asked_keeps_no_message_when_its_node_leads_next() {
    for commit_ms in 0..COMMIT_MS {
        let (mut scenario, queue) = Scenario::with_one_queue(10);
        let [leader, next, other] = scenario.roles(queue);
        let client = scenario.client(next);
        scenario.tell(client, |client, publish| (0..2).for_each(|_| publish(client, queue)));
        scenario.pass(50);
        scenario.tell(client, |client, _| client.get(queue));
        scenario.pass(50);
        scenario.tell(client, |client, _| {
            client.settle_all(Outcome::Ack);
            client.get(queue);
        });
        scenario.leave(client);
        scenario.pass(commit_ms);
        assert_eq!(scenario.roles(queue)[0], leader);
        scenario.move_leader(group_of(queue), next);
        let drainer = scenario.drainer(other, queue);
        scenario.until(2000, "the second message is not delivered", |scenario| {
            scenario.clients[drainer].taken.iter().any(|(_, message)| *message == 2)
        });
    }
}

/// A node stores its state while a later one comes in from another node. Were the older put in its place, the node could not start any more: the log begins behind
/// the later one.
#[test]
fn a_state_that_is_being_stored_does_not_take_the_place_of_a_later_one_from_another_node() {
    let (mut scenario, queue) = Scenario::with_one_queue(12);
    let [leader, other, away] = scenario.roles(queue);
    let publisher = scenario.client(leader);
    let publish = |scenario: &mut Scenario| {
        scenario.tell(publisher, |client, publish| (0..20).for_each(|_| publish(client, queue)));
        scenario.pass(50);
    };
    publish(&mut scenario);
    scenario.world.shorten_log(away);
    scenario.pass(STORED_MS);
    scenario.world.crash(away, false);
    scenario.world.hosts[away].start_at = u64::MAX;
    // The others go on without it, and forget what it lacks.
    for _ in 0..3 {
        publish(&mut scenario);
        [leader, other].into_iter().for_each(|host| scenario.world.shorten_log(host));
        scenario.pass(STORED_MS);
    }
    scenario.world.hosts[away].start_at = scenario.world.now;
    scenario.pass(2);
    simulated::fix_work_duration(Some(Duration::from_millis(STORED_MS)));
    scenario.world.shorten_log(away);
    scenario.pass(2);
    simulated::fix_work_duration(None);
    scenario.heal(queue);
    scenario.pass(2 * STORED_MS);
    scenario.world.crash(away, false);
    scenario.heal(queue);
}

/// A leader copies live messages out of old files of its log, without one that it has settled. It loses its place before the settlement is
/// committed, so the message is alive again. If the copies counted, this replica would have lost it.
#[test]
fn copies_that_lack_an_uncommitted_settlement_do_not_count_after_the_lead_is_lost() {
    const CUT_OFF_MS: u64 = 4000;
    let (mut scenario, queue) = Scenario::with_one_queue(14);
    let [leader, ..] = scenario.roles(queue);
    let client = scenario.client(leader);
    scenario.tell(client, |client, publish| (0..3).for_each(|_| publish(client, queue)));
    scenario.pass(50);
    scenario.tell(client, |client, _| client.get(queue));
    scenario.pass(50);
    let until = scenario.world.now + CUT_OFF_MS;
    scenario.world.blocked_until[leader].fill(until);
    scenario.tell(client, |client, _| client.settle_all(Outcome::Ack));
    scenario.pass(COMMIT_MS);
    simulated::fix_work_duration(Some(Duration::from_millis(CUT_OFF_MS - 2 * STORED_MS)));
    let files = Files::Log(FileNumber(0)..=FileNumber(1000));
    let process = scenario.world.process(leader).expect("it lives");
    process.within(|it| {
        it.node
            .shards()
            .mailbox(queue.shard)
            .send(ShardInput::Replica(ReplicaInput::Compact { files, guard: Guard::default() }))
    });
    scenario.pass(2);
    simulated::fix_work_duration(None);
    scenario.pass(CUT_OFF_MS - 2 * STORED_MS);
    scenario.world.shorten_log(leader);
    scenario.pass(STORED_MS);
    assert_ne!(scenario.roles(queue)[0], leader);
    assert_eq!(replicas::of(&scenario.world, leader).queues[&queue.id].messages.len(), 3);
}

/// The leader takes the others for dead before it notices that it has lost the majority.
#[test]
fn a_metadata_leader_that_returns_from_a_partition_deletes_no_queues_of_the_majority() {
    let (mut scenario, queue) = Scenario::with_one_queue(3);
    let leads = |host: &usize| {
        scenario.world.process(*host).and_then(|it| it.node.groups().view(METADATA)).is_some_and(|it| it.leading)
    };
    let leader = (0..3).find(leads).expect("the cluster is healthy");
    let owner = (leader + 1) % 3;
    scenario.world.process(owner).expect("it runs").within(|process| {
        let (name, arguments) = ("replies".into(), FieldTable::default());
        let declare = DeclareQueue { id: QueueId(0), shard: ShardId(0), name, auto_delete: false, arguments };
        let op = ClusterOp::DeclareQueue { declare, home: process.node.peers().owner_node(), owner: None }.into();
        let change = Change { vhost: "/".into(), op };
        process.node.metadata().send(MetadataInput::Change { change, reply_to: None });
    });
    scenario.pass(2000);
    let until = scenario.world.now + 4000;
    for other in (0..3).filter(|&other| other != leader) {
        scenario.world.blocked_until[leader][other] = until;
        scenario.world.blocked_until[other][leader] = until;
        scenario.cut(leader, other);
    }
    scenario.pass(4000);
    scenario.heal(queue);
    scenario.pass(3000);
    let has_queue = |it: &Process| it.node.vhost("/").is_some_and(|vhost| vhost.read().find_queue("replies").is_some());
    assert!(scenario.world.processes().all(has_queue));
}

/// The new leader commits the declaration, and announces that to all nodes while the old leader cannot hear it.
#[test]
fn a_declaration_is_answered_when_its_node_returns_from_a_partition() {
    for partition_after_ms in 0..COMMIT_MS {
        let (mut scenario, _) = Scenario::with_one_queue(3);
        let leads = |host: &usize| {
            scenario.world.process(*host).and_then(|it| it.node.groups().view(METADATA)).is_some_and(|it| it.leading)
        };
        let leader = (0..3).find(leads).expect("the cluster is healthy");
        let script = [Step::Declare(0), Step::Claim(0..=0)];
        scenario.rounds.extend(Round::start(&scenario.world, [leader; 2], FIRST_QUEUE, &script));
        scenario.pass(partition_after_ms);
        let until = scenario.world.now + 3000;
        for other in (0..3).filter(|&other| other != leader) {
            scenario.world.blocked_until[leader][other] = until;
            scenario.world.blocked_until[other][leader] = until;
            scenario.cut(leader, other);
        }
        scenario
            .until(10_000, "the declaration is not answered", |scenario| scenario.claims.contains_key(&FIRST_QUEUE));
    }
}

/// A forwarder can begin a session with a former leader before it learns of the current one, which then serves the same requests.
/// A forwarder of an earlier release does not name the term.
#[test]
fn a_new_leader_ignores_requests_from_before_its_election() {
    let (mut scenario, queue) = Scenario::with_one_queue(0);
    let [leader, next, forwarder] = scenario.roles(queue);
    let process = |host| scenario.world.process(host).expect("all nodes are running");
    let (from, run) = (process(forwarder).node.peers().me(), process(forwarder).node.peers().incarnation());
    let purge = Batch { number: 1, ops: vec![Op::Purge { queue: queue.id, token: None }], ..Batch::default() };
    for request in [
        Request::Hello { run, term: None, holdings: Vec::new(), credits: Vec::new(), full_windows: Vec::new() },
        Request::Batch(purge),
    ] {
        let input = ShardInput::Leader(LeaderInput::Forwarded { from, session: 0, request });
        process(next).within(|it| it.node.shards().mailbox(queue.shard).send(input));
    }
    scenario.fill(leader, queue, 50);
    scenario.pass(50);
    // The forwarder's next session would replace the stale one.
    scenario.world.blocked_until[forwarder][next] = scenario.world.now + 250;
    scenario.move_leader(group_of(queue), next);
    scenario.pass(500);
    assert_eq!(scenario.compare_replicas().queues[&queue.id].messages.len(), 50);
}

/// The requests for a former term can also be in transit until that term's leader has been elected again.
#[test]
fn a_leader_ignores_a_session_of_its_former_term() {
    let (mut scenario, queue) = Scenario::with_one_queue(0);
    let [leader, next, forwarder] = scenario.roles(queue);
    let node = &scenario.world.process(forwarder).expect("all nodes are running").node;
    let (from, run) = (node.peers().me(), node.peers().incarnation());
    let term = node.groups().view(group_of(queue)).map(|view| view.term.0);
    scenario.move_leader(group_of(queue), next);
    scenario.fill(next, queue, 50);
    scenario.pass(50);
    scenario.world.blocked_until[forwarder][leader] = scenario.world.now + 250;
    scenario.move_leader(group_of(queue), leader);
    let purge = Batch { number: 1, ops: vec![Op::Purge { queue: queue.id, token: None }], ..Batch::default() };
    for request in [
        Request::Hello { run, term, holdings: Vec::new(), credits: Vec::new(), full_windows: Vec::new() },
        Request::Batch(purge),
    ] {
        let input = ShardInput::Leader(LeaderInput::Forwarded { from, session: 0, request });
        let process = scenario.world.process(leader).expect("all nodes are running");
        process.within(|it| it.node.shards().mailbox(queue.shard).send(input));
    }
    scenario.pass(500);
    assert_eq!(scenario.compare_replicas().queues[&queue.id].messages.len(), 50);
}

#[test]
fn a_leadership_transfer_during_a_membership_change_needs_no_election_timeout() {
    for delay_ms in 0..6 {
        let (mut scenario, queue) = Scenario::with_one_queue(delay_ms);
        let ([leader, next, _], group) = (scenario.roles(queue), group_of(queue));
        let process = |host| scenario.world.process(host).expect("all nodes are running");
        let change = ConfigurationChange(vec![MemberChange::Voter(process(next).node.peers().me())]);
        let handle = process(leader).node.groups().handle(group);
        let proposed = process(leader).within(|_| handle.with_node(|node, _| node.change_members(group, &change)));
        assert!(matches!(proposed, Some(Ok(_))));
        scenario.pass(delay_ms);
        let started = scenario.world.now;
        scenario.move_leader(group, next);
        assert!(scenario.world.now < started + 200, "the transfer timed out");
    }
}

/// Every replica rejects the chunks when it applies their entry. The leader can be replaced before it has applied the entry itself.
#[test]
fn restored_chunks_that_a_stream_rejects_are_not_confirmed_by_the_next_leader() {
    const PARTITION_MS: u64 = 3000;
    /// One byte that is no chunk, and the trailer of restored chunks.
    const RECORD: &[u8] = &[0, 3];
    for partition_after_ms in (0..COMMIT_MS).step_by(2) {
        let (mut scenario, _) = Scenario::with_one_queue(3);
        let stream = scenario.declare(STREAM, false);
        scenario.pass(500);
        let [leader, ..] = scenario.roles(stream);
        let mut client = ShardClient::new(&scenario.world, leader);
        client.staging.enqueue_own(stream.shard, Targets::One(stream.id), RECORD.into(), 0, 1, 1);
        client.flush(&scenario.world);
        scenario.pass(partition_after_ms);
        let until = scenario.world.now + PARTITION_MS;
        for other in (0..3).filter(|&other| other != leader) {
            scenario.world.blocked_until[leader][other] = until;
            scenario.world.blocked_until[other][leader] = until;
        }
        let mut events = Vec::new();
        scenario.until(4 * PARTITION_MS, "the batch is not done", |_| {
            events.extend(client.take_events());
            events.iter().any(|event| matches!(event, Event::BatchDone { .. }))
        });
        assert!(matches!(events[0], Event::Rejected { .. }), "after {partition_after_ms} ms: {events:?}");
    }
}

/// The node of the consumer is paused for longer than a new leader delays its clients, but is not considered dead.
#[test]
fn a_purge_spares_the_unacknowledged_messages_of_a_late_node() {
    const PAUSE_MS: u64 = 1000;
    let (mut scenario, queue) = Scenario::with_one_queue(0);
    let [leader, next, late] = scenario.roles(queue);
    scenario.fill(leader, queue, 100);
    // Its prefetch is 50.
    scenario.consumer(late, queue);
    scenario.pass(200);
    scenario.world.hosts[late].paused_until = scenario.world.now + PAUSE_MS;
    scenario.move_leader(group_of(queue), next);
    let purge = ClientInput::Ops(vec![Op::Purge { queue: queue.id, token: None }]);
    let process = scenario.world.process(next).expect("all nodes are running");
    process.within(|it| it.node.shards().mailbox(queue.shard).send(ShardInput::Client(purge)));
    scenario.pass(2 * PAUSE_MS);
    assert_eq!(scenario.compare_replicas().queues[&queue.id].messages.len(), 50);
}
