//! Incremental catch-up and repair, interrupted by power failures and leader changes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use durable::{Files, Guard};
use inboxes::ShardInput;
use runtime::simulated;
use shards::IntegrityCounts;
use storage::{FileSystem as _, GroupId, Index};

use super::client::Place;
use super::story::Story;
use super::trials::group_of;
use super::world::SHARDS;

/// Longer than a catch-up or a repair takes.
const TIMEOUT_MS: u64 = 30_000;
/// The checker's messages have about this size on average.
const MESSAGE_BYTES: u64 = 600;

impl Story {
    fn fill(&mut self, host: usize, place: Place, messages: u64) {
        let client = self.client(host);
        for _ in 0..messages / 50 {
            let confirmed = self.checker.confirmed + 50;
            self.tell(client, |client, publish| (0..50).for_each(|_| publish(client, place)));
            self.until(TIMEOUT_MS, "publishes are not confirmed", |story| story.checker.confirmed >= confirmed);
        }
        self.leave(client);
    }

    fn counts(&self, host: usize) -> IntegrityCounts {
        self.world.process(host).map(|it| it.broker.shards().integrity().counts()).unwrap_or_default()
    }

    /// A follower has `held` messages, and is down while `missed` more are published and compacted. Returns the hosts, leader first.
    fn with_absent_follower(seed: u64, held: u64, missed: u64) -> (Self, Place, [usize; 3]) {
        let (mut story, place) = Self::with_one_queue(seed);
        let roles @ [leader, other, absent] = story.roles(place);
        story.fill(leader, place, held);
        story.pass(200);
        story.world.crash(absent, true);
        story.world.hosts[absent].start_at = u64::MAX;
        story.fill(leader, place, missed);
        story.pass(200);
        [leader, other].into_iter().for_each(|host| story.world.shorten_log(host));
        story.pass(500);
        story.world.hosts[absent].start_at = story.world.now;
        (story, place, roles)
    }

    /// All replicas are equal, and `host` delivers every confirmed message from its own files.
    fn verify_through(&mut self, host: usize, place: Place) {
        self.until(TIMEOUT_MS, "the replicas do not converge", |story| story.is_well());
        let replicas = self.compare_replicas();
        self.move_leader(group_of(place), host);
        self.drain(&replicas);
    }

    /// The segments of a host, and their sizes.
    fn segments(&self, host: usize) -> Vec<(PathBuf, u64)> {
        let dir = Path::new("data/segments");
        let files = self.world.hosts[host].fs.list(dir).expect("the directory exists").into_iter();
        files.filter(|file| file.name.ends_with(".segment")).map(|file| (dir.join(file.name), file.bytes)).collect()
    }

    /// Lets the host lose power at one of its next file system calls, and waits for its restart.
    fn lose_power_after(&mut self, host: usize, calls: u64) {
        self.world.hosts[host].fs.lose_power_after(calls);
        let end = self.world.now + 2000;
        while self.world.process(host).is_some() && self.world.now < end {
            self.step();
        }
        self.world.crash(host, true);
        self.until(TIMEOUT_MS, "the node does not start", |story| story.world.process(host).is_some());
    }
}

#[test]
fn a_returning_follower_fetches_only_the_messages_that_it_missed() {
    let (mut story, place, [.., absent]) = Story::with_absent_follower(1, 1000, 200);
    story.until(TIMEOUT_MS, "the follower does not catch up", |story| story.is_well());
    let received = story.counts(absent).catch_up_received_bytes;
    assert!((1..400 * MESSAGE_BYTES).contains(&received), "{received} bytes");
    story.verify_through(absent, place);
}

#[test]
fn catch_up_survives_a_power_failure() {
    // The follower makes about this many file system calls from the receipt of the messages to their installation.
    for calls in (0..20).step_by(2) {
        let (mut story, place, [.., absent]) = Story::with_absent_follower(calls, 100, 100);
        story.until(TIMEOUT_MS, "nothing is fetched", |story| story.counts(absent).catch_up_received_bytes > 0);
        story.lose_power_after(absent, calls);
        story.verify_through(absent, place);
    }
}

#[test]
fn catch_up_resumes_after_a_failure_of_either_side() {
    for is_leader_lost in [false, true] {
        let (mut story, place, [leader, _, absent]) = Story::with_absent_follower(2, 0, 2500);
        story.until(TIMEOUT_MS, "nothing is stored", |story| !story.segments(absent).is_empty());
        let stored: u64 = story.segments(absent).iter().map(|(_, bytes)| bytes).sum();
        story.world.crash(if is_leader_lost { leader } else { absent }, true);
        story.until(TIMEOUT_MS, "the follower does not catch up", |story| story.is_well());
        let total: u64 = story.segments(absent).iter().map(|(_, bytes)| bytes).sum();
        let received = story.counts(absent).catch_up_received_bytes;
        assert!(stored < total, "the failure came too late");
        assert!(received < if is_leader_lost { total } else { total - stored }, "{received} of {total} bytes");
        story.verify_through(absent, place);
    }
}

#[test]
fn a_corrupt_or_missing_segment_is_repaired_despite_a_power_failure() {
    for calls in 0..6 {
        let (mut story, place, [.., victim]) = Story::with_absent_follower(calls, 0, 100);
        story.until(TIMEOUT_MS, "the follower does not catch up", |story| story.is_well());
        let ((segment, bytes), fs) = (story.segments(victim).remove(0), story.world.hosts[victim].fs.clone());
        match calls % 3 {
            0 => assert!(fs.damage(&segment, bytes / 2, 1)),
            1 => fs.open(&segment).and_then(|file| file.truncate(bytes / 2).and_then(|()| file.sync())).unwrap(),
            _ => fs.remove(&segment).and_then(|()| fs.sync_dir(Path::new("data/segments"))).unwrap(),
        }
        story.until(TIMEOUT_MS, "the corruption is not found", |story| story.counts(victim).found > 0);
        story.lose_power_after(victim, calls);
        story.until(TIMEOUT_MS, "the corruption is not repaired", |story| {
            let is_repaired = story.segments(victim).iter().all(|(path, _)| *path != segment);
            let counts = story.counts(victim);
            is_repaired && counts.scrubs > 0 && counts.found == counts.repaired
        });
        story.verify_through(victim, place);
    }
}

#[test]
fn catch_up_takes_from_another_replica_what_is_corrupt_on_the_leader() {
    let (mut story, place, [leader, _, absent]) = Story::with_absent_follower(3, 0, 1500);
    let fs = story.world.hosts[leader].fs.clone();
    let log = fs.list(Path::new("data/log")).expect("the directory exists").into_iter().map(|file| file.name);
    let oldest = log.filter(|name| name.ends_with(".log")).min().expect("the log has a file");
    assert!(fs.damage(&Path::new("data/log").join(oldest), 200_000, 1));
    story.until(TIMEOUT_MS, "the leader is not repaired", |story| story.counts(leader).repaired > 0);
    story.verify_through(absent, place);
}

#[test]
fn a_segment_rewrite_keeps_its_output_when_the_node_loses_leadership() {
    const REWRITE_MS: u64 = 1000;
    let (mut story, place, [next_leader, other, host]) = Story::with_absent_follower(4, 0, 100);
    story.until(TIMEOUT_MS, "the follower does not catch up", |story| story.is_well());
    story.pass(1000);
    story.move_leader(group_of(place), host);
    story.pass(500);
    let input = story.segments(host);

    simulated::fix_work_duration(Some(Duration::from_millis(REWRITE_MS)));
    story.world.process(host).expect("the node runs").within(|process| {
        let files = Files::Segments(process.broker.store().segments().of_group(group_of(place)));
        process.broker.shards().shard(place.shard).send(ShardInput::Leave { files, guard: Guard::default() });
    });
    story.step();
    simulated::fix_work_duration(None);
    story.move_leader(group_of(place), next_leader);
    story.pass(50);
    assert_eq!(story.segments(host), input, "the rewrite ended before the leader change");
    // Without peers, no repair can hide a loss.
    for peer in [next_leader, other] {
        story.world.crash(peer, false);
        story.world.hosts[peer].start_at = story.world.now + 3 * REWRITE_MS;
    }
    story.pass(2 * REWRITE_MS);
    let output = story.segments(host);
    assert!(!output.is_empty(), "the node has deleted its only copy of the messages");
    assert!(output.iter().all(|segment| !input.contains(segment)), "the segments were not rewritten");
    story.heal(place);
    story.verify_through(host, place);
}

#[test]
fn a_replacement_reports_its_roles_as_assigned_only_when_it_votes() {
    for seed in 0..8 {
        let (mut story, _) = Story::with_one_queue(seed);
        story.world.wipe(2, 0);
        story.until(TIMEOUT_MS, "the node never gets its roles", |story| {
            let Some(cluster) = story.world.process(2).map(|process| &process.cluster) else { return false };
            let has_roles = cluster.nodes().iter().any(|node| node.member == cluster.me() && node.has_assigned_roles);
            let votes =
                |group| cluster.view(GroupId(group)).is_some_and(|it| it.configuration.voters.contains(&cluster.me()));
            assert!(!has_roles || (0..=SHARDS).all(votes), "seed {seed}: another failure would stop a group");
            has_roles
        });
        assert_eq!(story.world.process(2).expect("the node runs").cluster.nodes().len(), 3, "seed {seed}");
    }
}

#[test]
fn missed_log_entries_are_rate_limited_unless_the_majority_depends_on_them() {
    for is_needed in [false, true] {
        let (mut story, place) = Story::with_one_queue(5);
        let [leader, other, absent] = story.roles(place);
        let last = |story: &Story, host| Some(story.world.process(host)?.cluster.view(group_of(place))?.last);
        story.world.crash(absent, false);
        story.world.hosts[absent].start_at = u64::MAX;
        story.fill(leader, place, 1500);
        // The restarted leader has to read the entries from its disk.
        story.world.crash(leader, false);
        story.world.crash(other, false);
        story.until(TIMEOUT_MS, "no leader is elected", |story| {
            story.world.processes().any(|it| it.cluster.view(group_of(place)).is_some_and(|view| view.leading))
        });
        let [leader, ..] = story.roles(place);
        let (other, end) = (3 - leader - absent, last(&story, leader));
        story.world.hosts[absent].start_at = story.world.now;
        story.until(TIMEOUT_MS, "nothing is sent", |story| last(story, absent) > Some(Index(5)));
        if is_needed {
            story.world.crash(other, false);
            story.world.hosts[other].start_at = u64::MAX;
        }
        // In this much simulated time, the limit allows about half of the entries.
        story.pass(1000);
        assert_eq!(last(&story, absent) >= end, is_needed);
        story.world.shorten_log(leader);
        story.until(TIMEOUT_MS, "the follower does not catch up", |story| last(story, absent) >= end);
        assert_eq!(story.counts(absent).catch_up_received_bytes, 0, "the follower received a snapshot");
    }
}
