//! Stories of what is under way on a node when it loses the lead of a shard, wins it, or gets its state from another one.

use std::time::Duration;

use queue::Outcome;
use runtime::simulated;

use super::story::Story;
use super::trials::group_of;

/// As long as an entry may take to be committed.
const COMMIT_MS: u64 = 8;
/// Longer than a state takes to be stored.
const STORED_MS: u64 = 400;

/// An acknowledgement waits for the log, and with it all that was asked at that time is asked again when another node leads. If that is the client's own, it has
/// heard already that the client has ended.
#[test]
fn a_client_that_has_ended_since_it_asked_keeps_no_message_when_its_node_leads_next() {
    for commit_ms in 0..COMMIT_MS {
        let (mut story, place) = Story::with_one_queue(10);
        let [leader, next, other] = story.roles(place);
        let client = story.client(next);
        story.tell(client, |client, publish| (0..2).for_each(|_| publish(client, place)));
        story.pass(50);
        story.tell(client, |client, _| client.get(place));
        story.pass(50);
        story.settle(client, Outcome::Ack);
        story.tell(client, |client, _| client.get(place));
        story.leave(client);
        story.pass(commit_ms);
        assert_eq!(story.roles(place)[0], leader);
        story.move_leader(group_of(place), next);
        let drainer = story.drainer(other, place);
        story.until(2000, "the second message is with nobody", |story| {
            story.clients[drainer].taken.iter().any(|(_, message)| *message == 2)
        });
    }
}

/// A node stores its state while a later one comes in from another node. Were the older put in its place, the node could not start any more: the log begins behind
/// the later one.
#[test]
fn a_state_that_is_being_stored_does_not_take_the_place_of_a_later_one_from_another_node() {
    let (mut story, place) = Story::with_one_queue(12);
    let [leader, other, away] = story.roles(place);
    let publisher = story.client(leader);
    let publish = |story: &mut Story| {
        story.tell(publisher, |client, publish| (0..20).for_each(|_| publish(client, place)));
        story.pass(50);
    };
    publish(&mut story);
    story.world.shorten_log(away);
    story.pass(STORED_MS);
    story.world.crash(away, false);
    story.world.hosts[away].start_at = u64::MAX;
    // The others go on without it, and forget what it lacks.
    for _ in 0..3 {
        publish(&mut story);
        [leader, other].into_iter().for_each(|host| story.world.shorten_log(host));
        story.pass(STORED_MS);
    }
    story.world.hosts[away].start_at = story.world.now;
    story.pass(2);
    simulated::fix_work_duration(Some(Duration::from_millis(STORED_MS)));
    story.world.shorten_log(away);
    story.pass(2);
    simulated::fix_work_duration(None);
    story.heal(place);
    story.pass(2 * STORED_MS);
    story.world.crash(away, false);
    story.heal(place);
}
