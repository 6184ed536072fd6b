//! Nodes that join, shrink or stay away, added shards, a standby, and the forced recovery of a shard.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IoSlice;
use std::path::Path;

use cluster::placement::{Recovery, ShardRecord};
use cluster::{MemberId, epoch_of};
use durable::{METADATA, shard_group};
use node::placement::{NodeFlag, request_recovery, request_replan, set_record};
use storage::{FileSystem as _, GroupId, Index, SimFs};
use topology::ShardId;

use crate::client::QueueRef;
use crate::scenario::{FAULTS_MS, RECOVERY_MS, Scenario};
use crate::seeds::log_if_wanted;
use crate::world::{Process, SHARDS, World};

/// `cluster.replace_after`. Some of the ordinary crashes and partitions last longer.
const REPLACE_AFTER_MS: u64 = 1500;
/// `cluster.lost_after`, which cancels the moves to a node.
const LOST_AFTER_MS: u64 = 2000;
/// The placement counts as final after this long without a change. It covers the wait of a new metadata leader.
const STABLE_MS: u64 = 2000;
/// A metadata leader that is replaced after this time has not planned yet.
const TRANSFER_INTERVAL_MS: u64 = 200;
/// The only host that is shrunk, so that three nodes always remain.
const SHRUNK_HOST: usize = 1;

/// The records of the shards, and the versions of their Raft configurations.
type Placement = (BTreeMap<GroupId, ShardRecord>, Vec<(u64, Index)>);

impl World {
    /// Enables partial replication with short timeouts, before the nodes start.
    pub(super) fn enable_replacement(&mut self) {
        self.enable_partial_replication();
        for host in &mut self.hosts {
            (host.placement.replace_after_ms, host.lost_after_ms) = (Some(REPLACE_AFTER_MS), LOST_AFTER_MS);
        }
    }

    fn member(&self, host: usize) -> Option<MemberId> {
        self.process(host).map(|process| process.node.peers().me())
    }

    fn records(&self, host: usize) -> BTreeMap<GroupId, ShardRecord> {
        self.process(host).map(|it| it.node.membership().shard_map().rules().shards.clone()).unwrap_or_default()
    }

    /// The epoch in which a host leads a shard.
    fn led_epoch(&self, host: usize, shard: ShardId) -> Option<u64> {
        let view = self.process(host)?.node.groups().status(shard)?;
        view.leading.then(|| epoch_of(view.term))
    }

    /// Starts moves, or interrupts one.
    fn operate(&mut self) {
        let host = self.serving_host();
        match self.rng.below(8) {
            0..=2 => {
                let Some(member) = self.member(SHRUNK_HOST) else { return };
                let is_shrunk = self.records(host).values().any(|record| record.target.contains(&member));
                self.change_placement(host, NodeFlag::Shrunk.set(member, is_shrunk));
            }
            3 => self.change_placement(host, request_replan(true)),
            4 => self.move_random_replica(),
            // Two absent nodes would stop most shards, and so most moves.
            5 if self.processes().count() == self.hosts.len() => {
                self.crash(host, true);
                self.hosts[host].start_at = self.now + REPLACE_AFTER_MS + self.rng.below(2 * LOST_AFTER_MS);
            }
            _ => self.interrupt_move(host),
        }
    }

    /// Cuts the power of a node that takes part in a move, between two of its next file system calls.
    fn interrupt_move(&mut self, observer: usize) {
        let records = self.records(observer);
        let moving = records.values().filter(|record| record.next != record.replicas);
        let members: Vec<MemberId> = moving.flat_map(|it| it.replicas.iter().chain(&it.next)).copied().collect();
        let Some(&member) = members.get(self.rng.below(members.len().max(1) as u64) as usize) else { return };
        if let Some(host) = (0..self.hosts.len()).find(|host| self.member(*host) == Some(member)) {
            let calls = self.rng.below(30);
            self.hosts[host].fs.lose_power_after(calls);
        }
    }

    /// Transfers the leadership of the metadata, unless its preferred leader has it in a group of five voters. Returns that host.
    fn pass_on_metadata_leadership(&self) -> Option<usize> {
        let led = |host| Some((host, self.process(host)?.node.groups().view(METADATA).filter(|view| view.leading)?));
        let (host, view) = (0..self.hosts.len()).find_map(led)?;
        let (process, voters) = (self.process(host)?, view.configuration.voters);
        let (me, rules) = (process.node.peers().me(), process.node.membership().placement_rules());
        let preferred = rules.assign(0, &process.node.peers().members(), &BTreeSet::new()).first()?.leader;
        if preferred == me && voters.len() == 5 {
            return Some(host);
        }
        let next = voters.into_iter().filter(|voter| *voter != me).max_by_key(|voter| *voter == preferred)?;
        process
            .within(|it| it.node.groups().handle(METADATA).with_node(|node, _| node.transfer_leader(METADATA, next)));
        None
    }

    /// Kills a node, which then stays down.
    fn stop_host(&mut self, host: usize) {
        self.crash(host, false);
        self.hosts[host].start_at = u64::MAX;
    }

    /// A snapshot of a host's disk.
    fn copy_disk(&mut self, host: usize) -> SimFs {
        let (copy, source) = (SimFs::new(self.rng.next_u64()), &self.hosts[host].fs);
        for name in ["", "log", "segments", "snapshots", "streams", "stream-starts"] {
            let directory = Path::new("data").join(name);
            for path in source.list(&directory).expect("it has power").iter().map(|it| directory.join(&it.name)) {
                let (file, contents) =
                    (copy.create(&path).expect("it is new"), source.contents(&path).expect("it exists"));
                file.write_at(&[IoSlice::new(&contents)], 0).and_then(|()| file.sync()).expect("it has space");
            }
            copy.sync_dir(&directory).expect("it has power");
        }
        copy
    }

    /// Partitions these hosts from all others until `until`.
    fn separate(&mut self, hosts: [usize; 2], until: u64) {
        for other in (0..self.hosts.len()).filter(|other| !hosts.contains(other)) {
            for host in hosts {
                (self.blocked_until[host][other], self.blocked_until[other][host]) = (until, until);
            }
        }
    }
}

impl Scenario {
    /// Injects faults and operations. Meanwhile a standby joins, and a node that doubles the number of shards.
    pub(super) fn scale(&mut self) {
        self.had_restarts = true;
        let is_standby_first = self.world.rng.one_in(2);
        for is_standby in [is_standby_first, !is_standby_first] {
            self.inject_faults(FAULTS_MS / 2, World::operate);
            self.under_load_until("the first node does not restart", |it| {
                it.world.process(0).is_some_and(Process::is_ready)
            });
            self.world.join(0);
            let host = self.world.hosts.last_mut().expect("it has just been added");
            host.is_standby = is_standby;
            host.placement.shards = Some(if is_standby { SHARDS } else { 2 * SHARDS });
        }
        self.inject_faults(FAULTS_MS, World::operate);
    }

    /// Starts the stopped nodes, and checks that a queue has the messages 1 to `count`.
    fn restart_and_expect_all(&mut self, queue: QueueRef, count: u64) {
        let now = self.world.now;
        self.world.hosts.iter_mut().for_each(|host| host.start_at = now);
        self.had_restarts = true;
        self.until(2 * RECOVERY_MS, "the cluster does not recover", |it| it.is_healthy());
        let drainer = self.drainer(0, queue);
        self.until(RECOVERY_MS, "messages are missing", |it| it.clients[drainer].taken.len() as u64 >= count);
        let taken: Vec<u64> = self.clients[drainer].taken.iter().map(|(_, message)| *message).collect();
        assert_eq!(taken, Vec::from_iter(1..=count));
    }

    pub(super) fn placement(&self) -> Placement {
        (self.world.records(0), self.moves.versions())
    }

    /// Waits until all moves are complete, and the planner has started no further one for some time.
    pub(super) fn await_stable_placement(&mut self) -> Placement {
        let (mut last, mut changed_at) = (self.placement(), self.world.now);
        self.until(RECOVERY_MS, "the placement does not converge", |scenario| {
            let placement = scenario.placement();
            let is_done = |it: &ShardRecord| it.founders.is_empty() && it.replicas == it.target && it.next == it.target;
            if placement != last || !placement.0.values().all(is_done) {
                (last, changed_at) = (placement, scenario.world.now);
            }
            scenario.world.now >= changed_at + STABLE_MS && scenario.is_healthy()
        });
        last
    }
}

/// The messages have the numbers 1 to 150. Only the former majority has the second fifty.
#[test]
fn a_former_majority_gives_up_its_history_after_a_recovery() {
    for do_restart in [false, true] {
        let (mut scenario, queue, shard, observer) = Scenario::with_partial_replication(0);
        let &[first, second, survivor] = &scenario.world.replica_hosts(shard)[..] else { panic!("three replicas") };
        let (majority, founder) = ([first, second], scenario.world.member(survivor).expect("it is running"));
        scenario.fill(observer, queue, 50);
        scenario.until(RECOVERY_MS, "the survivor does not catch up", |it| it.is_healthy());
        scenario.pass(STABLE_MS);
        scenario.world.crash(survivor, false);
        scenario.world.hosts[survivor].start_at = u64::MAX;
        scenario.pass(STABLE_MS);
        scenario.fill(observer, queue, 50);
        (51..=100).for_each(|message| scenario.checker.answered(queue.number, message, false));

        scenario.world.separate(majority, u64::MAX);
        scenario.world.hosts[survivor].start_at = scenario.world.now;
        scenario.until(RECOVERY_MS, "the survivor does not start", |it| {
            it.world.process(survivor).is_some_and(Process::is_ready)
        });
        scenario.world.change_placement(
            observer,
            request_recovery(shard, Some(Recovery { epoch: 1, founder, down: Vec::new() })),
        );
        scenario.until(RECOVERY_MS, "the founder does not lead", |it| it.world.led_epoch(survivor, shard) == Some(1));
        scenario.fill(observer, queue, 50);

        scenario.until(RECOVERY_MS, "the former majority has no leader of its own", |it| {
            majority.iter().any(|host| it.world.led_epoch(*host, shard) == Some(0))
        });
        if do_restart {
            majority.into_iter().for_each(|host| scenario.world.crash(host, true));
            scenario.pass(RECOVERY_MS / 2);
            let has_leader = majority.iter().any(|host| scenario.world.led_epoch(*host, shard).is_some());
            assert!(!has_leader, "restarted replicas elect no leader without current metadata");
        }
        scenario.world.separate(majority, 0);
        scenario.await_stable_placement();
        scenario.verify_closed_replicas();
        scenario.compare_replicas();
        // The founder is not needed any more.
        scenario.world.crash(survivor, true);
        scenario.world.hosts[survivor].start_at = u64::MAX;
        let drainer = scenario.drainer(first, queue);
        scenario.until(RECOVERY_MS, "messages are missing", |it| it.clients[drainer].taken.len() >= 100);
        scenario.pass(STABLE_MS);
        let taken: Vec<u64> = scenario.clients[drainer].taken.iter().map(|(_, message)| *message).collect();
        assert_eq!(taken, Vec::from_iter((1..=50).chain(101..=150)));
    }
}

/// Restores two replicas from before a move. The record names the nodes from before the move, as after a cancellation.
#[test]
fn the_newest_log_wins_after_a_cancelled_move_and_a_restart() {
    let (mut scenario, queue, shard, receiver) = Scenario::with_partial_replication(0);
    scenario.fill(receiver, queue, 50);
    scenario.await_stable_placement();
    let (former, record) =
        (scenario.world.replica_hosts(shard), scenario.world.records(0)[&shard_group(shard)].clone());
    let copies: Vec<_> = former.iter().map(|host| scenario.world.copy_disk(*host)).collect();
    scenario.world.choose_leader(shard, receiver);
    scenario.until(RECOVERY_MS, "the shard does not move", |it| it.world.led_epoch(receiver, shard).is_some());
    scenario.await_stable_placement();
    scenario.fill(receiver, queue, 50);
    scenario.pass(STABLE_MS);

    let current = scenario.world.replica_hosts(shard);
    let newest = *former.iter().find(|host| current.contains(host)).expect("two replicas stay");
    // The node that gave up its replica is down, so that the leader cannot return its vote.
    former.iter().filter(|host| !current.contains(host)).for_each(|host| scenario.world.stop_host(*host));
    scenario.world.change_placement(receiver, set_record(shard, &record));
    scenario
        .until(RECOVERY_MS, "the move is not cancelled", |it| it.world.records(newest)[&shard_group(shard)] == record);
    (0..scenario.world.hosts.len()).for_each(|host| scenario.world.stop_host(host));
    for (host, copy) in former.into_iter().zip(copies).filter(|(host, _)| *host != newest) {
        scenario.world.hosts[host].fs = copy;
    }
    scenario.restart_and_expect_all(queue, 100);
}

/// The restored replicas can campaign only when the metadata has a majority again.
#[test]
fn the_newest_log_wins_after_a_long_wait_for_the_metadata() {
    for number in 0..3 {
        let (mut scenario, queue, shard, observer) = Scenario::with_partial_replication(0);
        // The metadata gets five voters, of which at most two store the shard.
        scenario.world.join(observer);
        scenario.fill(observer, queue, 50);
        scenario.await_stable_placement();
        let metadata = scenario.world.process(0).and_then(|it| it.node.groups().view(METADATA)).expect("it is running");
        let is_learner =
            |host: &usize| scenario.world.member(*host).is_some_and(|it| metadata.configuration.learners.contains(&it));
        let learner = (0..scenario.world.hosts.len()).find(is_learner).expect("one of six nodes does not vote");
        scenario.world.choose_leader(shard, learner);
        scenario.until(RECOVERY_MS, "the shard does not move", |it| it.world.led_epoch(learner, shard).is_some());
        scenario.await_stable_placement();
        let mut replicas = scenario.world.replica_hosts(shard);
        let newest = replicas.remove(number);
        let copies: Vec<_> = replicas.iter().map(|host| (*host, scenario.world.copy_disk(*host))).collect();
        scenario.fill(observer, queue, 50);
        scenario.pass(STABLE_MS);
        (0..scenario.world.hosts.len()).for_each(|host| scenario.world.stop_host(host));
        for (host, copy) in copies {
            (scenario.world.hosts[host].fs, scenario.world.hosts[host].start_at) = (copy, scenario.world.now);
        }
        scenario.world.hosts[newest].start_at = scenario.world.now;
        scenario.pass(RECOVERY_MS);
        scenario.restart_and_expect_all(queue, 100);
    }
}

#[test]
fn a_recovery_is_dropped_if_its_founder_is_not_a_member() {
    let (mut scenario, queue, shard, observer) = Scenario::with_partial_replication(0);
    let founder = cluster::MemberId::from_raw(1).expect("not zero");
    scenario
        .world
        .change_placement(observer, request_recovery(shard, Some(Recovery { epoch: 1, founder, down: Vec::new() })));
    scenario.pass(STABLE_MS);
    let observer_epoch = scenario.world.process(observer).map(|it| it.node.membership().epoch(shard));
    assert_eq!(observer_epoch, Some(0));
    scenario.fill(observer, queue, 50);
}

#[test]
fn a_late_recovery_is_dropped_if_the_shard_has_a_majority_again() {
    let (mut scenario, queue, shard, observer) = Scenario::with_partial_replication(0);
    scenario.fill(observer, queue, 50);
    // The command found no replica, and chose its own node.
    let founder = scenario.world.member(observer).expect("it is running");
    scenario
        .world
        .change_placement(observer, request_recovery(shard, Some(Recovery { epoch: 1, founder, down: Vec::new() })));
    scenario.pass(STABLE_MS);
    let observer_epoch = scenario.world.process(observer).map(|it| it.node.membership().epoch(shard));
    assert_eq!(observer_epoch, Some(0));
    scenario.restart_and_expect_all(queue, 50);
}

/// The nodes that join receive no shard before the first plan. In some seeds, one of them is the preferred leader of the metadata.
#[test]
fn a_metadata_leader_without_replicas_makes_the_first_plan() {
    log_if_wanted();
    let mut is_covered = false;
    for seed in 0..4 {
        let mut world = World::new(seed, 3);
        world.enable_partial_replication();
        let mut scenario = Scenario::begin(world, 1);
        let mut leader = None;
        scenario.until(RECOVERY_MS, "the metadata has no five voters", |Scenario { world, .. }| {
            // A new leader waits for some time before it plans.
            if world.now.is_multiple_of(TRANSFER_INTERVAL_MS) {
                leader = world.pass_on_metadata_leadership();
                (world.hosts.len()..6).for_each(|_| world.join(0));
            }
            leader.is_some()
        });
        is_covered |= leader >= Some(3) && scenario.world.records(0).is_empty();
        scenario.await_stable_placement();
    }
    assert!(is_covered, "no seed has a new node as the leader before the first plan");
}
