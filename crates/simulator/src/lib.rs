//! Runs whole clusters on one thread, for testing: the production code of `warrenmq-cluster` and `warrenmq-storage`
//! with simulated disks, networks, clocks and clients.
//!
//! [`run`] executes the scenario of one seed: a few seconds of injected faults, then recovery. It panics if a guarantee
//! is violated or the cluster does not recover. A seed always produces the same run. `trouble.rs` defines the faults,
//! `checker.rs` the invariants, and [`machine`] a stand-in for the broker's shards.
//!
//! [`run_with_moves`] also moves replicas between the hosts (`moves.rs`), and checks the invariants in `move_checker.rs`.

mod checker;
mod client;
pub mod machine;
mod move_checker;
mod moves;
mod process;
mod trouble;
mod world;

use std::{collections::BTreeSet, time::Duration};

use storage::GroupId;

pub use moves::MoveStep;
use world::World;

/// How long trouble lasts.
const TROUBLE: Duration = Duration::from_secs(7);
/// After that everything must be well within this time.
const RECOVERY: Duration = Duration::from_secs(20);
/// A move takes dozens of consecutive writes, and a write can take 0.7 s.
const RECOVERY_WITH_MOVES: Duration = Duration::from_secs(120);
/// For this time, a converged placement must not change.
const STABLE: Duration = Duration::from_secs(2);

/// What happened in a run.
#[derive(Clone, Debug, Default)]
pub struct Story {
    /// Entries that were applied, on all nodes together.
    pub applied: u64,
    /// Snapshots that took a log's place.
    pub installed: u64,
    /// The steps of moves that a crash has followed.
    pub crashes: BTreeSet<MoveStep>,
    /// Different for different stories.
    pub fingerprint: u64,
}

/// Runs a cluster through what the seed has for it.
///
/// # Panics
/// If something was not as it must be; the message says what.
pub fn run(seed: u64) -> Story {
    let mut world = World::new(seed);
    survive_faults(&mut world, RECOVERY);
    finish(&world)
}

/// Like [`run`], on four to six hosts with three replicas per group. The replicas move during the faults.
///
/// # Panics
/// If an invariant is violated, or the placement does not converge.
pub fn run_with_moves(seed: u64) -> Story {
    let mut world = World::with_moves(seed);
    survive_faults(&mut world, RECOVERY_WITH_MOVES);
    if world.moves_mut().needs_rebalance {
        // The operator requests a new plan after an outage, as the manual says.
        world.moves_mut().planned_for.clear();
        let is_rebalanced =
            |world: &World| world.moves.as_ref().is_some_and(|it| !it.needs_rebalance) && is_well(world);
        assert!(world.run(world.now + RECOVERY_WITH_MOVES, is_rebalanced), "not rebalanced: {}", describe(&world));
    }
    let placement = |world: &mut World| {
        let moves = world.moves_mut();
        (moves.metadata.clone(), moves.checker.configurations())
    };
    let converged = placement(&mut world);
    // Even a new plan moves nothing.
    world.moves_mut().planned_for.clear();
    world.run(world.now + STABLE, |_| false);
    assert!(placement(&mut world) == converged, "the placement has changed without a fault: {}", describe(&world));
    finish(&world)
}

fn survive_faults(world: &mut World, recovery: Duration) {
    world.run(TROUBLE, |_| false);
    world.become_calm();
    let end = world.now + recovery;
    assert!(world.run(end, is_well), "not well after {recovery:?} of calm: {}", describe(world));
}

/// Checks the final state of each replica.
fn finish(world: &World) -> Story {
    let mut fingerprint = world.now.as_micros() as u64;
    for group in (0..world.groups).map(GroupId) {
        for host in &world.hosts {
            let Some(machine) = host.process.as_ref().expect("it is well").machine(group) else { continue };
            world.checker.finish(group, host.member, machine);
            fingerprint = fingerprint.rotate_left(5) ^ machine.hash();
        }
    }
    let crashes = world.moves.as_ref().map(|moves| moves.crashes.clone()).unwrap_or_default();
    Story { applied: world.checker.applied, installed: world.checker.installed, crashes, fingerprint }
}

/// Each node runs, agrees, waits for nothing, and has only the replicas that are assigned to it.
fn is_well(world: &World) -> bool {
    let groups = || (0..world.groups).map(GroupId);
    world.clients.iter().all(client::Client::is_idle)
        && groups().all(|group| {
            let Some((voters, replicas)) = world.final_placement(group) else { return false };
            let last = world.checker.last(group);
            let mut leaders = 0;
            let all = world.hosts.iter().all(|host| {
                let Some(process) = &host.process else { return false };
                if !replicas.contains(&host.member) {
                    return process.is_deleted(group);
                }
                let Some(view) = process.node.view(group) else { return false };
                leaders += u32::from(view.leading);
                process.machine(group).is_some_and(|machine| machine.applied >= last)
                    && view.configuration.voters == voters
                    && view.configuration.members() == replicas
                    && !view.configuration.is_joint()
                    && view.applied == view.committed
            });
            all && leaders == 1
        })
}

fn describe(world: &World) -> String {
    let mut out = format!("links {:?}, desired {:?}, moves {:?}", world.links, world.desired, world.moves);
    for host in &world.hosts {
        out += &format!("\n{}:", host.member);
        let Some(process) = &host.process else {
            out += " not running";
            continue;
        };
        for group in (0..world.groups).map(GroupId) {
            let applied = process.machine(group).map(|machine| machine.applied);
            out += &format!("\n  {group}: state {applied:?} {:?}", process.node.view(group));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION_TIMEOUT: Duration = world::TICK.saturating_mul(world::ELECTION_TICKS);

    fn leads(world: &World, host: usize) -> bool {
        term_of_lead(world, host) > 0
    }

    /// A calm cluster of at least three, if the seed has one, and who leads group 0.
    fn calm(seed: u64) -> Option<(World, usize)> {
        let mut world = World::new(seed);
        if world.hosts.len() < 3 {
            return None;
        }
        (world.trouble.clocks_jump, world.trouble.quick_restarts) = (false, true);
        world.hosts.iter_mut().for_each(|host| host.crawl = Duration::ZERO);
        world.become_calm();
        assert!(world.run(Duration::from_secs(10), is_well), "{}", describe(&world));
        let leader = (0..world.hosts.len()).find(|host| leads(&world, *host)).expect("it is well");
        Some((world, leader))
    }

    /// The term in which a host leads group 0; 0: it does not.
    fn term_of_lead(world: &World, host: usize) -> u64 {
        let view = world.hosts[host].process.as_ref().and_then(|process| process.node.view(GroupId(0)));
        view.filter(|view| view.leading).map_or(0, |view| view.term.0)
    }

    /// Its leader gets into trouble, and the time until there is a new one: who was killed may be back, and be elected.
    fn failover(seed: u64, trouble: impl FnOnce(&mut World, usize)) -> Option<Duration> {
        let (mut world, leader) = calm(seed)?;
        // Members that have just started do not vote yet.
        let later = world.now + Duration::from_secs(1);
        world.run(later, |_| false);
        let (since, term) = (world.now, term_of_lead(&world, leader));
        trouble(&mut world, leader);
        let end = world.now + Duration::from_secs(10);
        while (0..world.hosts.len()).all(|host| term_of_lead(&world, host) <= term) {
            let step = world.now + Duration::from_millis(1);
            assert!(step < end, "nobody leads: {}", describe(&world));
            world.run(step, |_| false);
        }
        Some(world.now - since)
    }

    #[test]
    fn a_killed_leader_is_replaced_at_once_and_a_silent_one_after_the_election_timeout() {
        let mut killed: Vec<Duration> =
            (0..40).filter_map(|seed| failover(seed, |world, leader| world.crash(leader, false))).collect();
        killed.sort_unstable();
        let (median, worst) = (killed[killed.len() / 2], killed[killed.len() - 1]);
        // What the others have promised the leader, and little more.
        assert!(median <= Duration::from_millis(110) && worst <= Duration::from_millis(400), "{median:?} {worst:?}");
        let stopped = (0..40).filter_map(|seed| {
            failover(seed, |world, leader| world.hosts[leader].paused_until = world.now + Duration::from_secs(30))
        });
        let worst = stopped.max().expect("some seeds have three hosts");
        // An election timeout of half a second, two members that stand one after the other, and the votes.
        assert!(worst <= Duration::from_millis(800), "{worst:?}");
    }

    /// A leader loses one follower; when that one is about to be elected, the other followers are restarted, and have forgotten
    /// whom they heard of a moment ago. The checker wants that nobody delivers while another may.
    #[test]
    fn restarted_followers_do_not_end_a_lease_that_they_prolonged() {
        for seed in 0..120 {
            let Some((mut world, leader)) = calm(seed) else { continue };
            let others: Vec<usize> = (0..world.hosts.len()).filter(|host| *host != leader).collect();
            let (first, rest) = others.split_first().expect("at least two");
            world.block(leader, *first, Duration::from_secs(5));
            let later = world.now + Duration::from_millis(400 + seed * 13 % 700);
            world.run(later, |_| false);
            for other in rest {
                world.block(leader, *other, Duration::from_secs(5));
                world.crash(*other, false);
            }
            let end = world.now + Duration::from_secs(2);
            world.run(end, |_| false);
        }
    }

    /// What a firewall does: the followers take the leader for dead and elect another at once, and the leader hears nothing of it. The checker wants
    /// that the new one does not deliver before the lease of the old one is over.
    #[test]
    fn a_leader_whose_links_are_reset_at_the_other_ends_only_delivers_no_more_once_another_does() {
        let (mut replaced, mut longest) = (0, Duration::ZERO);
        for seed in 0..60 {
            let took = failover(seed, |world, leader| {
                for other in (0..world.hosts.len()).filter(|host| *host != leader) {
                    world.reset_end(other, leader, Duration::from_secs(2));
                }
            });
            replaced += u32::from(took.is_some());
            longest = longest.max(took.unwrap_or_default());
        }
        assert!(replaced > 20, "the test tests: {replaced}");
        assert!(longest <= Duration::from_millis(400), "{longest:?}");
    }

    /// An election takes two writes, one after the other, and each takes longer here than a leader may be silent.
    #[test]
    fn there_is_a_leader_though_each_write_takes_longer_than_an_election_timeout() {
        for seed in 0..20 {
            let mut world = World::new(seed);
            world.hosts.iter_mut().for_each(|host| host.crawl = Duration::from_millis(550));
            world.become_calm();
            assert!(world.run(Duration::from_secs(20), is_well), "seed {seed}: {}", describe(&world));
        }
    }

    /// The network is broken between a leader and one of the others for good. What it leads moves to somebody whom all hear.
    #[test]
    fn a_leader_that_does_not_hear_everybody_gives_way_to_one_that_does() {
        let mut moved = 0;
        for seed in 0..40 {
            let Some((mut world, leader)) = calm(seed) else { continue };
            let other = (0..world.hosts.len()).find(|host| *host != leader).expect("at least two");
            world.block(leader, other, Duration::from_secs(60));
            let end = world.now + Duration::from_secs(6);
            let is_led =
                |world: &World| (0..world.hosts.len()).any(|it| it != leader && it != other && leads(world, it));
            assert!(world.run(end, is_led), "seed {seed}: {}", describe(&world));
            // It stays there.
            let later = world.now + Duration::from_secs(5);
            world.run(later, |_| false);
            assert!(is_led(&world), "seed {seed}: {}", describe(&world));
            moved += 1;
        }
        assert!(moved > 10, "the test tests: {moved}");
    }

    /// The same, after the link to that somebody was reset while there was nothing to say: raft then only probes it until there is.
    #[test]
    fn a_leader_gives_way_to_one_whose_link_was_reset_before() {
        let mut moved = 0;
        for seed in 0..40 {
            let Some((mut world, leader)) = calm(seed).filter(|(world, _)| world.hosts.len() == 3) else { continue };
            let idle = world.now + Duration::from_secs(20);
            world.run(idle, |world| world.clients.iter().all(client::Client::is_idle));
            let others: Vec<usize> = (0..3).filter(|host| *host != leader).collect();
            world.cut(leader, others[0], false);
            let later = world.now + Duration::from_secs(1);
            world.run(later, |_| false);
            if !leads(&world, leader) {
                continue;
            }
            world.block(leader, others[1], Duration::from_secs(60));
            // Sooner than the silent link is given up, after which the simulation makes a new one.
            let end = world.now + Duration::from_secs(2);
            assert!(world.run(end, |world| leads(world, others[0])), "seed {seed}: {}", describe(&world));
            moved += 1;
        }
        assert!(moved > 5, "the test tests: {moved}");
    }

    /// Messages are lost in one direction between two nodes, and their connection stays open. The clients of both nodes need leaders
    /// that they can reach.
    #[test]
    fn one_way_loss_moves_all_leaders_to_other_nodes_within_three_election_timeouts() {
        let mut tested = 0;
        for seed in 0..40 {
            let Some((mut world, leader)) = calm(seed) else { continue };
            let later = world.now + Duration::from_secs(1);
            world.run(later, |_| false);
            let other = (leader + 1) % world.hosts.len();
            world.blocked.insert(if seed % 2 == 0 { (leader, other) } else { (other, leader) });
            let is_led_by_others = |world: &World| {
                let others = world.hosts.iter().enumerate().filter(|(host, _)| ![leader, other].contains(host));
                let mut groups = (0..world.groups).map(GroupId);
                groups.all(|group| others.clone().any(|(_, host)| view(host, group).is_some_and(|view| view.leading)))
            };
            for delay in [ELECTION_TIMEOUT * 3, Duration::from_secs(3)] {
                let later = world.now + delay;
                world.run(later, |_| false);
                assert!(is_led_by_others(&world), "seed {seed}: {}", describe(&world));
            }
            tested += 1;
        }
        assert!(tested > 10, "only {tested} seeds have three or more nodes");
    }

    fn view(host: &world::Host, group: GroupId) -> Option<cluster::GroupView> {
        host.process.as_ref()?.node.view(group)
    }

    /// Tells every node that these hosts should vote in group 0, and lets the leader act on it.
    fn request_voters(world: &mut World, hosts: &[usize]) {
        let all: Vec<_> = world.hosts.iter().map(|host| host.member).collect();
        let voters: Vec<_> = hosts.iter().map(|host| all[*host]).collect();
        for process in world.hosts.iter_mut().filter_map(|host| host.process.as_mut()) {
            process.node.set_members(GroupId(0), voters.clone(), all.clone());
        }
        let later = world.now + Duration::from_secs(3);
        world.run(later, |_| false);
    }

    /// The number of voters of group 0, if it has a leader and no membership change is in progress.
    fn settled_voters(world: &World) -> Option<usize> {
        let leading = world.hosts.iter().filter_map(|host| view(host, GroupId(0))).find(|view| view.leading)?;
        (!leading.configuration.is_joint()).then_some(leading.configuration.voters.len())
    }

    #[test]
    fn voters_change_only_if_the_new_voters_are_reachable() {
        let mut tested = 0;
        for seed in (0..60).filter(|seed| World::new(*seed).hosts.len() == 5) {
            let (mut world, leader) = calm(seed).expect("it has five nodes");
            let [a, b, c, d, e] = [0, 1, 2, 3, 4].map(|offset| (leader + offset) % 5);
            let isolate = |world: &mut World| {
                for (down, up) in [d, e].into_iter().flat_map(|down| [a, b, c].map(|up| (down, up))) {
                    world.blocked.extend([(down, up), (up, down)]);
                }
                let later = world.now + Duration::from_secs(2);
                world.run(later, |_| false);
            };
            isolate(&mut world);
            request_voters(&mut world, &[a, d, e]);
            assert_eq!(settled_voters(&world), Some(5), "seed {seed}: {}", describe(&world));
            request_voters(&mut world, &[a, b, c]);
            assert_eq!(settled_voters(&world), Some(3), "seed {seed}: {}", describe(&world));
            request_voters(&mut world, &[a, b, c, d, e]);
            assert_eq!(settled_voters(&world), Some(3), "seed {seed}: {}", describe(&world));
            world.blocked.clear();
            assert!(world.run(world.now + RECOVERY, is_well), "seed {seed}: {}", describe(&world));
            tested += 1;
        }
        assert!(tested > 3, "only {tested} seeds have five nodes");
    }

    /// A leader that is to leave hands over when the learner has caught up. The next leader must keep the group until it has heard
    /// from the learner too.
    #[test]
    fn a_move_to_a_node_with_a_slow_disk_completes() {
        for seed in 0..12 {
            let mut world = World::with_moves(seed);
            for (number, host) in world.hosts.iter_mut().enumerate() {
                host.crawl = Duration::from_millis(if number < moves::FACTOR { 0 } else { 200 });
            }
            world.moves_mut().shrunk = Some(seed as usize % moves::FACTOR);
            world.become_calm();
            assert!(world.run(RECOVERY, is_well), "seed {seed}: {}", describe(&world));
        }
    }

    /// The members with fast disks must not start the next election before a slow voter has synced its vote.
    #[test]
    fn a_leader_is_elected_if_only_a_minority_has_fast_disks() {
        for seed in 0..30 {
            let Some((mut world, leader)) = calm(seed) else { continue };
            let (count, term) = (world.hosts.len(), term_of_lead(&world, leader));
            for (number, host) in world.hosts.iter_mut().enumerate() {
                let is_fast = (number + count - leader - 1) % count < (count - 1) / 2;
                host.crawl = Duration::from_millis(if is_fast { 0 } else { 2500 });
            }
            let has_new_leader = |world: &World| (0..count).any(|host| term_of_lead(world, host) > term);
            let limit = world.now + Duration::from_secs(40);
            world.hosts[leader].paused_until = limit;
            assert!(world.run(limit, has_new_leader), "seed {seed}: {}", describe(&world));
        }
    }

    #[test]
    fn leaders_are_not_balanced_while_a_majority_has_stalled_disks() {
        let mut tested = 0;
        for seed in 0..30 {
            let Some((mut world, _)) = calm(seed).filter(|(world, _)| world.hosts.len() == 5) else { continue };
            world.run(world.now + Duration::from_secs(5), |_| false);
            let leader = (0..5).find(|host| leads(&world, *host)).expect("the cluster is calm");
            let (preferred, term) = ((leader + 1) % 5, term_of_lead(&world, leader));
            let end = world.now + Duration::from_secs(10);
            (2..5).for_each(|offset| world.hosts[(leader + offset) % 5].stalled_until = end);
            world.new_batch(0);
            world.run(world.now + Duration::from_secs(2), |_| false);
            let (member, life) = (world.hosts[preferred].member, world.hosts[leader].life);
            world.with(leader, life, |process, _| process.node.set_preferred_leader(GroupId(0), member));
            assert!(!world.run(end, |world| term_of_lead(world, leader) != term), "seed {seed}: {}", describe(&world));
            tested += 1;
        }
        assert!(tested > 1, "only {tested} seeds have five nodes");
    }

    /// Calls `test` with the seed, the world and the leader of group 0 of several balanced three-node clusters.
    fn for_three_nodes(test: impl Fn(u64, &mut World, usize)) {
        let mut tested = 0;
        for seed in 0..30 {
            let Some((mut world, _)) = calm(seed).filter(|(world, _)| world.hosts.len() == 3) else { continue };
            world.run(world.now + Duration::from_secs(5), |_| false);
            let leader = (0..3).find(|host| leads(&world, *host)).expect("the cluster is calm");
            test(seed, &mut world, leader);
            tested += 1;
        }
        assert!(tested > 1, "only {tested} seeds have three nodes");
    }

    #[test]
    fn a_slow_leader_stays_if_a_successor_would_need_its_vote() {
        for_three_nodes(|seed, world, leader| {
            let (absent, term) = ((leader + 1) % 3, term_of_lead(world, leader));
            for other in (0..3).filter(|other| *other != absent) {
                world.blocked.extend([(absent, other), (other, absent)]);
                world.cut(absent, other, false);
            }
            let end = world.now + ELECTION_TIMEOUT * 8;
            world.hosts[leader].stalled_until = end;
            world.new_batch(leader);
            assert!(!world.run(end, |world| term_of_lead(world, leader) != term), "seed {seed}: {}", describe(world));
        });
    }

    #[test]
    fn a_slow_leader_yields_to_a_leaving_voter_only_if_its_disk_is_frozen() {
        for_three_nodes(|seed, world, leader| {
            let (slow, term, start) = ((leader + 1) % 3, term_of_lead(world, leader), world.now);
            // The learner never connects, so the change that removes the third voter cannot complete.
            let learner = cluster::MemberId::from_raw(u64::MAX >> 8).expect("it is not 0");
            let voters = vec![world.hosts[leader].member, world.hosts[slow].member, learner];
            world.hosts[slow].stalled_until = start + Duration::from_secs(30);
            world.new_batch(leader);
            world.run(start + Duration::from_secs(2), |_| false);
            let life = world.hosts[leader].life;
            world.with(leader, life, |process, _| process.node.set_members(GroupId(0), voters, Vec::new()));
            world.hosts[leader].stalled_until = start + Duration::from_secs(30);
            world.new_batch(leader);
            let has_yielded = |world: &World| term_of_lead(world, leader) != term;
            assert!(!world.run(world.now + ELECTION_TIMEOUT * 7, has_yielded), "seed {seed}: {}", describe(world));
            assert!(world.run(start + Duration::from_secs(20), has_yielded), "seed {seed}: {}", describe(world));
        });
    }

    #[test]
    fn a_slow_leader_stays_if_no_other_node_reaches_all_members() {
        for_three_nodes(|seed, world, leader| {
            let (one, other, term) = ((leader + 1) % 3, (leader + 2) % 3, term_of_lead(world, leader));
            world.blocked.extend([(one, other), (other, one)]);
            world.cut(one, other, false);
            world.run(world.now + ELECTION_TIMEOUT * 3, |_| false);
            let end = world.now + ELECTION_TIMEOUT * 8;
            world.hosts[leader].stalled_until = end;
            world.new_batch(0);
            assert!(!world.run(end, |world| term_of_lead(world, leader) != term), "seed {seed}: {}", describe(world));
        });
    }

    #[test]
    fn a_leader_with_a_frozen_disk_yields_to_a_drained_voter() {
        for_three_nodes(|seed, world, leader| {
            for other in (0..3).filter(|other| *other != leader) {
                world.with(other, world.hosts[other].life, |process, _| process.node.drain());
            }
            world.run(world.now + Duration::from_secs(2), |_| false);
            let end = world.now + Duration::from_secs(20);
            world.hosts[leader].stalled_until = end;
            world.new_batch(0);
            let is_replaced = |world: &World| (0..3).any(|host| host != leader && leads(world, host));
            assert!(world.run(end, is_replaced), "seed {seed}: {}", describe(world));
        });
    }

    #[test]
    fn a_leader_steps_down_if_its_disk_freezes_during_its_election() {
        for_three_nodes(|seed, world, leader| {
            let (next, end) = ((leader + 1) % 3, world.now + Duration::from_secs(30));
            let (member, life) = (world.hosts[next].member, world.hosts[leader].life);
            world.hosts[next].crawl = Duration::from_millis(50);
            world.with(leader, life, |process, _| process.node.set_preferred_leader(GroupId(0), member));
            while view(&world.hosts[next], GroupId(0)).is_none_or(|view| view.leader != Some(member)) {
                assert!(world.now < end, "seed {seed}: {}", describe(world));
                world.run(world.now + Duration::from_millis(1), |_| false);
            }
            world.hosts[next].stalled_until = end;
            let is_replaced = |world: &World| (0..3).any(|host| host != next && leads(world, host));
            assert!(world.run(end, is_replaced), "seed {seed}: {}", describe(world));
        });
    }

    /// A leader hands over, and hears nothing more: neither that it worked, nor that it did not.
    #[test]
    fn a_leader_that_hands_over_delivers_no_more() {
        let mut moved = 0;
        for seed in 0..60 {
            let Some((mut world, leader)) = calm(seed) else { continue };
            let others: Vec<usize> = (0..world.hosts.len()).filter(|host| *host != leader).collect();
            let (heir, life) = (world.hosts[others[0]].member, world.hosts[leader].life);
            world.with(leader, life, |process, _| _ = process.node.transfer_leader(GroupId(0), heir));
            for other in &others {
                world.blocked.insert((*other, leader));
            }
            let end = world.now + Duration::from_secs(2);
            moved += u32::from(world.run(end, |world| leads(world, others[0])));
            world.run(end, |_| false);
        }
        assert!(moved > 20, "the test tests: {moved}");
    }
}
