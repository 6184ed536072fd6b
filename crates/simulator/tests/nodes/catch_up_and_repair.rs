//! Incremental catch-up and repair, interrupted by power failures and leader changes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::FIRST_INDEX;
use durable::{Files, Guard, METADATA};
use inboxes::{MetadataInput, ReplicaInput, ShardInput};
use runtime::simulated;
use shards::IntegrityCounts;
use storage::{FileSystem as _, GroupId, Index};
use topology::ShardId;

use crate::client::QueueRef;
use crate::scenario::Scenario;
use crate::trials::group_of;
use crate::world::{SHARDS, World};

/// Longer than a catch-up or a repair takes.
const TIMEOUT_MS: u64 = 30_000;
/// The checker's messages have about this size on average.
const MESSAGE_BYTES: u64 = 600;

impl Scenario {
    pub(super) fn fill(&mut self, host: usize, queue: QueueRef, messages: u64) {
        let client = self.client(host);
        for _ in 0..messages / 50 {
            let confirmed = self.checker.confirmed + 50;
            self.tell(client, |client, publish| (0..50).for_each(|_| publish(client, queue)));
            self.until(TIMEOUT_MS, "publishes are not confirmed", |scenario| scenario.checker.confirmed >= confirmed);
        }
        self.leave(client);
    }

    fn counts(&self, host: usize) -> IntegrityCounts {
        self.world.process(host).map(|it| it.node.shards().integrity().counts()).unwrap_or_default()
    }

    /// A follower has `held` messages, and is down while `missed` more are published and compacted. Returns the hosts, leader first.
    fn with_absent_follower(seed: u64, held: u64, missed: u64) -> (Self, QueueRef, [usize; 3]) {
        let (mut scenario, queue) = Self::with_one_queue(seed);
        let roles @ [leader, other, absent] = scenario.roles(queue);
        scenario.fill(leader, queue, held);
        scenario.pass(200);
        scenario.world.crash(absent, true);
        scenario.world.hosts[absent].start_at = u64::MAX;
        scenario.fill(leader, queue, missed);
        scenario.pass(200);
        [leader, other].into_iter().for_each(|host| scenario.world.shorten_log(host));
        scenario.pass(500);
        scenario.world.hosts[absent].start_at = scenario.world.now;
        (scenario, queue, roles)
    }

    /// All replicas are equal, and `host` delivers every confirmed message from its own files.
    fn verify_through(&mut self, host: usize, queue: QueueRef) {
        self.until(TIMEOUT_MS, "the replicas do not converge", |scenario| scenario.is_healthy());
        let replicas = self.compare_replicas();
        self.move_leader(group_of(queue), host);
        self.drain(&replicas);
    }

    /// The segments of a host, and their sizes.
    fn segments(&self, host: usize) -> Vec<(PathBuf, u64)> {
        let dir = Path::new("data/segments");
        let files = self.world.hosts[host].fs.list(dir).expect("the directory exists").into_iter();
        files.filter(|file| file.name.ends_with(".segment")).map(|file| (dir.join(file.name), file.bytes)).collect()
    }

    /// Lets the host lose power at one of its next file system calls, and waits for its restart.
    pub(super) fn lose_power_after(&mut self, host: usize, calls: u64) {
        self.world.hosts[host].fs.lose_power_after(calls);
        let end = self.world.now + 2000;
        while self.world.process(host).is_some() && self.world.now < end {
            self.step();
        }
        self.world.crash(host, true);
        self.until(TIMEOUT_MS, "the node does not start", |scenario| scenario.world.process(host).is_some());
    }
}

#[test]
fn a_returning_follower_fetches_only_the_messages_that_it_missed() {
    let (mut scenario, queue, [.., absent]) = Scenario::with_absent_follower(1, 1000, 200);
    scenario.until(TIMEOUT_MS, "the follower does not catch up", |scenario| scenario.is_healthy());
    let received = scenario.counts(absent).catch_up_received_bytes;
    assert!((1..400 * MESSAGE_BYTES).contains(&received), "{received} bytes");
    scenario.verify_through(absent, queue);
}

#[test]
fn a_founder_that_failed_before_the_first_election_catches_up() {
    let mut world = World::new(1, 3);
    let view = |world: &World, host| world.process(host).and_then(|it| it.node.groups().status(ShardId(0)));
    let step_until = |world: &mut World, condition: &dyn Fn(&World) -> bool| {
        let end = world.now + TIMEOUT_MS;
        while !condition(world) {
            assert!(world.now < end, "the condition does not hold in time");
            world.step();
        }
    };
    step_until(&mut world, &|world| (0..3).all(|host| view(world, host).is_some()));
    assert_eq!(view(&world, 2).map(|it| it.committed), Some(FIRST_INDEX));
    world.crash(2, false);
    world.hosts[2].start_at = u64::MAX;
    step_until(&mut world, &|world| {
        (0..2).filter(|_| world.now % 500 == 0).for_each(|host| world.shorten_log(host));
        (0..2).all(|host| view(world, host).is_some_and(|it| it.compacted > FIRST_INDEX))
    });
    world.hosts[2].start_at = world.now;
    Scenario::begin(world, 1).until(TIMEOUT_MS, "the founder does not catch up", |scenario| scenario.is_healthy());
}

#[test]
fn catch_up_survives_a_power_failure() {
    // The follower makes about this many file system calls from the receipt of the messages to their installation.
    for calls in (0..20).step_by(2) {
        let (mut scenario, queue, [.., absent]) = Scenario::with_absent_follower(calls, 100, 100);
        scenario
            .until(TIMEOUT_MS, "nothing is fetched", |scenario| scenario.counts(absent).catch_up_received_bytes > 0);
        scenario.lose_power_after(absent, calls);
        scenario.verify_through(absent, queue);
    }
}

#[test]
fn catch_up_resumes_after_a_failure_of_either_side() {
    for is_leader_lost in [false, true] {
        let (mut scenario, queue, [leader, _, absent]) = Scenario::with_absent_follower(2, 0, 2500);
        scenario.until(TIMEOUT_MS, "nothing is stored", |scenario| !scenario.segments(absent).is_empty());
        let stored: u64 = scenario.segments(absent).iter().map(|(_, bytes)| bytes).sum();
        scenario.world.crash(if is_leader_lost { leader } else { absent }, true);
        scenario.until(TIMEOUT_MS, "the follower does not catch up", |scenario| scenario.is_healthy());
        let total: u64 = scenario.segments(absent).iter().map(|(_, bytes)| bytes).sum();
        let received = scenario.counts(absent).catch_up_received_bytes;
        assert!(stored < total, "the failure came too late");
        assert!(received < if is_leader_lost { total } else { total - stored }, "{received} of {total} bytes");
        scenario.verify_through(absent, queue);
    }
}

#[test]
fn a_corrupt_or_missing_segment_is_repaired_despite_a_power_failure() {
    for calls in 0..6 {
        let (mut scenario, queue, [.., victim]) = Scenario::with_absent_follower(calls, 0, 100);
        scenario.until(TIMEOUT_MS, "the follower does not catch up", |scenario| scenario.is_healthy());
        let ((segment, bytes), fs) = (scenario.segments(victim).remove(0), scenario.world.hosts[victim].fs.clone());
        match calls % 3 {
            0 => assert!(fs.damage(&segment, bytes / 2, 1)),
            1 => fs.open(&segment).and_then(|file| file.truncate(bytes / 2).and_then(|()| file.sync())).unwrap(),
            _ => fs.remove(&segment).and_then(|()| fs.sync_dir(Path::new("data/segments"))).unwrap(),
        }
        scenario.until(TIMEOUT_MS, "the corruption is not found", |scenario| scenario.counts(victim).found > 0);
        scenario.lose_power_after(victim, calls);
        scenario.until(TIMEOUT_MS, "the corruption is not repaired", |scenario| {
            let is_repaired = scenario.segments(victim).iter().all(|(path, _)| *path != segment);
            let counts = scenario.counts(victim);
            is_repaired && counts.scrubs > 0 && counts.found == counts.repaired
        });
        scenario.verify_through(victim, queue);
    }
}

#[test]
fn catch_up_takes_from_another_replica_what_is_corrupt_on_the_leader() {
    let (mut scenario, queue, [leader, _, absent]) = Scenario::with_absent_follower(3, 0, 1500);
    let fs = scenario.world.hosts[leader].fs.clone();
    let log = fs.list(Path::new("data/log")).expect("the directory exists").into_iter().map(|file| file.name);
    let oldest = log.filter(|name| name.ends_with(".log")).min().expect("the log has a file");
    assert!(fs.damage(&Path::new("data/log").join(oldest), 200_000, 1));
    scenario.until(TIMEOUT_MS, "the leader is not repaired", |scenario| scenario.counts(leader).repaired > 0);
    scenario.verify_through(absent, queue);
}

#[test]
fn a_segment_rewrite_keeps_its_messages_when_the_node_loses_leadership() {
    const REWRITE_MS: u64 = 1000;
    let (mut scenario, queue, [next_leader, other, host]) = Scenario::with_absent_follower(4, 0, 100);
    scenario.until(TIMEOUT_MS, "the follower does not catch up", |scenario| scenario.is_healthy());
    scenario.pass(1000);
    scenario.move_leader(group_of(queue), host);
    scenario.pass(500);
    let input = scenario.segments(host);

    simulated::fix_work_duration(Some(Duration::from_millis(REWRITE_MS)));
    scenario.world.process(host).expect("the node runs").within(|process| {
        let files = Files::Segments(process.node.store().segments().of_group(group_of(queue)));
        process
            .node
            .shards()
            .mailbox(queue.shard)
            .send(ShardInput::Replica(ReplicaInput::Compact { files, guard: Guard::default() }));
    });
    scenario.step();
    simulated::fix_work_duration(None);
    scenario.move_leader(group_of(queue), next_leader);
    scenario.pass(50);
    assert_eq!(scenario.segments(host), input, "the rewrite ended before the leader change");
    // Without peers, no repair can hide a loss.
    for peer in [next_leader, other] {
        scenario.world.crash(peer, false);
        scenario.world.hosts[peer].start_at = scenario.world.now + 3 * REWRITE_MS;
    }
    scenario.pass(2 * REWRITE_MS);
    let output = scenario.segments(host);
    assert!(!output.is_empty(), "the node has deleted its only copy of the messages");
    scenario.heal(queue);
    scenario.verify_through(host, queue);
}

#[test]
fn a_replacement_reports_its_roles_as_assigned_only_when_it_votes() {
    for seed in 0..8 {
        let (mut scenario, _) = Scenario::with_one_queue(seed);
        scenario.world.wipe(2, 0);
        scenario.until(TIMEOUT_MS, "the node never gets its roles", |scenario| {
            let Some(node) = scenario.world.process(2).map(|process| &process.node) else { return false };
            let has_roles =
                node.membership().nodes().iter().any(|it| it.member == node.peers().me() && it.has_assigned_roles);
            let votes = |group| {
                node.groups()
                    .view(GroupId(group))
                    .is_some_and(|it| it.configuration.voters.contains(&node.peers().me()))
            };
            assert!(!has_roles || (0..=SHARDS).all(votes), "seed {seed}: another failure would stop a group");
            has_roles
        });
        assert_eq!(scenario.world.process(2).expect("the node runs").node.membership().nodes().len(), 3, "seed {seed}");
    }
}

#[test]
fn missed_log_entries_are_rate_limited_unless_the_majority_depends_on_them() {
    for is_needed in [false, true] {
        let (mut scenario, queue) = Scenario::with_one_queue(3);
        let [leader, other, absent] = scenario.roles(queue);
        let last =
            |scenario: &Scenario, host| Some(scenario.world.process(host)?.node.groups().view(group_of(queue))?.last);
        scenario.world.crash(absent, false);
        scenario.world.hosts[absent].start_at = u64::MAX;
        scenario.fill(leader, queue, 1500);
        // The restarted leader has to read the entries from its disk.
        scenario.world.crash(leader, false);
        scenario.world.crash(other, false);
        scenario.until(TIMEOUT_MS, "no leader is elected", |scenario| {
            scenario.world.processes().any(|it| it.node.groups().view(group_of(queue)).is_some_and(|view| view.leading))
        });
        let [leader, ..] = scenario.roles(queue);
        let (other, end) = (3 - leader - absent, last(&scenario, leader));
        scenario.world.hosts[absent].start_at = scenario.world.now;
        scenario.until(TIMEOUT_MS, "nothing is sent", |scenario| last(scenario, absent) > Some(Index(5)));
        if is_needed {
            scenario.world.crash(other, false);
            scenario.world.hosts[other].start_at = u64::MAX;
        }
        // In this much simulated time, the limit allows about half of the entries.
        scenario.pass(1000);
        assert_eq!(last(&scenario, absent) >= end, is_needed);
        scenario.world.shorten_log(leader);
        scenario.until(TIMEOUT_MS, "the follower does not catch up", |scenario| last(scenario, absent) >= end);
        assert_eq!(scenario.counts(absent).catch_up_received_bytes, 0, "the follower received a snapshot");
    }
}

#[test]
fn a_metadata_snapshot_is_sent_again_after_a_full_disk() {
    const ABSENT: usize = 2;
    let (mut scenario, _) = Scenario::with_one_queue(6);
    let installed = |scenario: &Scenario| {
        let view = scenario.world.process(ABSENT).and_then(|it| it.node.groups().view(METADATA));
        view.expect("the node runs").counts.snapshots_installed
    };
    scenario.world.deafen(ABSENT, u64::MAX);
    for number in 1..4 {
        scenario.propose_queue(0, number, false, None);
        scenario.pass(6000);
        for process in scenario.world.processes() {
            process.within(|it| it.node.metadata().send(MetadataInput::StoreSnapshot));
        }
    }
    scenario.pass(500);
    scenario.world.hosts[ABSENT].fs.set_capacity(0);
    scenario.world.end_faults();
    scenario.pass(3000);
    assert_eq!(installed(&scenario), 0, "the disk is full");
    scenario.world.hosts[ABSENT].fs.set_capacity(u64::MAX);
    scenario.until(TIMEOUT_MS, "the snapshot is not sent again", |scenario| installed(scenario) == 1);
}

#[test]
fn a_shard_stays_available_while_its_preferred_leader_catches_up() {
    let (mut scenario, queue) = Scenario::with_one_queue(4);
    let group = group_of(queue);
    let view = |scenario: &Scenario, host| scenario.world.process(host)?.node.groups().view(group);
    let leads = |scenario: &Scenario, host| view(scenario, host).is_some_and(|view| view.leading);
    // The leaders are balanced after this much simulated time.
    scenario.pass(7000);
    let [preferred, one, other] = scenario.roles(queue);
    scenario.world.crash(preferred, false);
    scenario.world.hosts[preferred].start_at = u64::MAX;
    scenario.fill(one, queue, 1500);
    // Restarted nodes read the missed entries from their disks, under the rate limit.
    scenario.world.crash(one, false);
    scenario.world.crash(other, false);
    scenario.until(TIMEOUT_MS, "no leader is elected", |it| leads(it, one) || leads(it, other));
    scenario.pass(7000);
    let [leader, ..] = scenario.roles(queue);
    let end = view(&scenario, leader).map(|view| view.last);
    scenario.world.process(leader).expect("the node runs").node.groups().limit_log_catch_up(32 << 10);
    scenario.world.hosts[preferred].start_at = scenario.world.now;
    let started = scenario.world.now;
    let available_at = std::cell::Cell::new(started);
    scenario.until(2 * TIMEOUT_MS, "the follower does not catch up", |it| {
        if it.world.processes().any(|process| process.within(|it| it.node.groups().has_lease(group))) {
            available_at.set(it.world.now);
        }
        assert!(it.world.now < available_at.get() + 500, "the shard is unavailable");
        view(it, preferred).map(|view| view.last) >= end
    });
    assert!(scenario.world.now > started + 6000, "the catch-up ended before the leaders were balanced");
    assert_eq!(scenario.counts(preferred).catch_up_received_bytes, 0, "the follower received a snapshot");
    scenario.until(TIMEOUT_MS, "the leadership does not return", |it| leads(it, preferred));
}
