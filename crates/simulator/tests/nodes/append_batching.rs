//! A busy leader sends each entry at once only to the followers that its majority needs.

use crate::client::QueueRef;
use crate::scenario::Scenario;
use crate::trials::group_of;

const ENTRIES: u64 = 300;

/// Publishes [`ENTRIES`] messages, one per millisecond. Returns the append messages that each follower has received meanwhile.
fn publish_steadily(scenario: &mut Scenario, client: usize, queue: QueueRef, followers: [usize; 2]) -> [u64; 2] {
    let received = |scenario: &Scenario, host| {
        let view = scenario.world.process(host).and_then(|it| it.node.groups().view(group_of(queue)));
        view.expect("the node runs").counts.appends_received
    };
    let before = followers.map(|host| received(scenario, host));
    for _ in 0..ENTRIES {
        scenario.tell(client, |client, publish| publish(client, queue));
        scenario.step();
    }
    [0, 1].map(|at| received(scenario, followers[at]) - before[at])
}

#[test]
fn two_followers_receive_little_more_than_one_message_per_entry() {
    let (mut scenario, queue) = Scenario::with_one_queue(0);
    let [leader, followers @ ..] = scenario.roles(queue);
    let client = scenario.client(leader);
    publish_steadily(&mut scenario, client, queue, followers);
    let appends: u64 = publish_steadily(&mut scenario, client, queue, followers).iter().sum();
    assert!((ENTRIES..ENTRIES * 3 / 2).contains(&appends), "{appends} append messages");
    scenario.pass(50);
    assert_eq!(scenario.checker.confirmed, 2 * ENTRIES);
    assert_eq!(scenario.compare_replicas().queues[&queue.id].messages.len() as u64, 2 * ENTRIES);
}

#[test]
fn entries_go_to_the_other_follower_at_once_while_one_disk_stalls() {
    let (mut scenario, queue) = Scenario::with_one_queue(0);
    // The leader rightly waits longer for a follower while the other one is slow too.
    scenario.world.faults.remove_long_delays();
    let [leader, one, other] = scenario.roles(queue);
    let client = scenario.client(leader);
    for followers @ [stalled, _] in [[one, other], [other, one]] {
        publish_steadily(&mut scenario, client, queue, followers);
        scenario.world.hosts[stalled].stalled_until = scenario.world.now + ENTRIES;
        let [_, appends] = publish_steadily(&mut scenario, client, queue, followers);
        assert!(appends > ENTRIES * 9 / 10, "{appends} append messages");
    }
}

#[test]
fn shards_that_are_busy_only_in_total_batch_their_appends() {
    const ROUNDS: u64 = 50;
    let mut scenarios = (0..).map(|seed| Scenario::with_queues(seed, 3));
    let mut scenario = scenarios.find(|it| it.queues[0].shard != it.queues[2].shard).expect("the range is endless");
    // Queue 1 has a length limit.
    let queues = [scenario.queues[0], scenario.queues[2]];
    let [leader, ..] = scenario.roles(queues[0]);
    scenario.move_leader(group_of(queues[1]), leader);
    let client = scenario.client(leader);
    // Each shard gets 167 entries per second.
    let publish_to_both = |scenario: &mut Scenario| {
        for queue in (0..ROUNDS).flat_map(|_| queues) {
            scenario.tell(client, |client, publish| publish(client, queue));
            scenario.pass(3);
        }
        let views =
            scenario.world.processes().flat_map(|it| queues.map(|queue| it.node.groups().view(group_of(queue))));
        views.map(|view| view.expect("the node runs").counts.appends_received).sum::<u64>()
    };
    let before = publish_to_both(&mut scenario);
    let appends = publish_to_both(&mut scenario) - before;
    // Without batching, both followers receive each entry and its commit separately.
    assert!(appends < 2 * ROUNDS * 7 / 2, "{appends} append messages");
}
