//! Runs the planner against model shards whose leaders commit each desired configuration after a random delay.

use storage::SimRng;

use super::*;

fn member(raw: u64) -> MemberId {
    MemberId::from_raw(raw).expect("it is not zero")
}

struct Model {
    rules: Rules,
    factor: usize,
    shards: u32,
    members: Vec<MemberId>,
    future_standbys: Vec<MemberId>,
    successors: BTreeMap<MemberId, MemberId>,
    /// These members are down, and have exceeded `cluster.replace_after`.
    down: BTreeSet<MemberId>,
    /// These members are down or have a frozen disk, and are still eligible.
    unresponsive: BTreeSet<MemberId>,
    partly_connected: BTreeSet<MemberId>,
    shrunk: BTreeSet<MemberId>,
    room: BTreeMap<MemberId, u64>,
    reports: BTreeMap<GroupId, ShardReport>,
    recoveries: BTreeMap<GroupId, Recovery>,
    rng: SimRng,
    /// The number of replicas that were copied.
    copies: usize,
}

impl Model {
    /// Twelve equally loaded shards on all of `nodes`.
    fn new(nodes: u64, factor: usize, seed: u64) -> Self {
        let members: Vec<MemberId> = (1..=nodes).map(member).collect();
        let configuration = Configuration::of_voters(members.iter().copied());
        let report = ShardReport { epoch: Some(0), configuration, queues: 3, bytes: 1000, lagging: Vec::new() };
        Self {
            rules: Rules::default(),
            factor,
            shards: 12,
            members,
            future_standbys: Vec::new(),
            successors: BTreeMap::new(),
            down: BTreeSet::new(),
            unresponsive: BTreeSet::new(),
            partly_connected: BTreeSet::new(),
            shrunk: BTreeSet::new(),
            room: BTreeMap::new(),
            reports: (1..=12).map(|group| (GroupId(group), report.clone())).collect(),
            recoveries: BTreeMap::new(),
            rng: SimRng::new(seed),
            copies: 0,
        }
    }

    fn connected(&self) -> Vec<MemberId> {
        self.members
            .iter()
            .chain(&self.future_standbys)
            .copied()
            .filter(|node| !self.down.contains(node) && !self.unresponsive.contains(node))
            .collect()
    }

    fn eligible(&self) -> Vec<MemberId> {
        self.members.iter().copied().filter(|node| !self.down.contains(node) && !self.shrunk.contains(node)).collect()
    }

    /// Runs one planning step, and checks the invariants of moves.
    fn step(&mut self, is_plan_outdated: bool) {
        let connected = self.connected();
        let planner = Planner {
            future_standbys: &self.future_standbys,
            successors: &self.successors,
            rules: &self.rules,
            factor: self.factor,
            shards: self.shards,
            members: &self.members,
            eligible: &self.eligible(),
            connected: &connected,
            unresponsive: &self.unresponsive,
            partly_connected: &self.partly_connected,
            lost: &self.down,
            room: &self.room,
            reports: &self.reports,
            recoveries: &std::mem::take(&mut self.recoveries),
            is_plan_outdated,
        };
        self.rules.shards = planner.next_records().expect("all configurations are known");
        for node in &self.members {
            let led =
                self.rules.shards.iter().filter(|(it, _)| self.reports.get(it).is_some_and(|it| it.epoch.is_some()));
            let incoming = led.filter(|(_, record)| record.incoming() == Some(*node) && !is_single_copy(record));
            assert!(incoming.count() <= MAX_INCOMING_MOVES);
        }
        for (group, record) in &self.rules.shards {
            let running = |nodes: &[MemberId]| nodes.iter().filter(|node| connected.contains(node)).count();
            assert!(record.next.iter().filter(|node| !record.replicas.contains(node)).count() <= 1, "{record:?}");
            // The shard's leader gives up no replica before the receiver has caught up.
            let is_waiting = record.incoming().is_some_and(|node| self.unresponsive.contains(&node));
            assert!(is_waiting || running(&record.next) >= running(&record.replicas).min(self.factor), "{record:?}");
            let report = self.reports.entry(*group).or_default();
            if !record.founders.is_empty() {
                report.configuration = Configuration::of_voters(record.founders.iter().copied());
                report.epoch = Some(record.epoch);
            } else if report.epoch.is_some()
                && self.rng.one_in(3)
                && record.incoming().is_none_or(|node| connected.contains(&node))
            {
                let next = if record.next.is_empty() { &self.members } else { &record.next };
                self.copies += next.iter().filter(|node| !report.configuration.contains(**node)).count();
                report.configuration = Configuration::of_voters(next.iter().copied());
            }
        }
    }

    /// Plans, and completes all moves. Returns the number of copies. A further plan must then move nothing.
    fn converge(&mut self) -> usize {
        self.step(true);
        let is_done = |it: &ShardRecord| it.founders.is_empty() && it.replicas == it.target && it.next == it.target;
        for round in 0.. {
            assert!(round < 2000, "the moves do not end: {:?}", self.rules.shards);
            if self.rules.shards.values().all(is_done) {
                break;
            }
            self.step(false);
        }
        let settled = self.rules.shards.clone();
        self.step(true);
        assert_eq!(self.rules.shards, settled);
        std::mem::take(&mut self.copies)
    }

    /// The number of replicas on each member, among the shards with or without queues.
    fn counts(&self, are_loaded: bool) -> Vec<usize> {
        let shards = self.rules.shards.iter().filter(|(group, _)| (self.reports[group].queues > 0) == are_loaded);
        let count = |node| shards.clone().filter(|(_, record)| record.replicas.contains(node)).count();
        self.members.iter().map(count).collect()
    }
}

#[test]
fn growing_from_three_to_nine_nodes_copies_each_replica_at_most_once() {
    let mut model = Model::new(3, 3, 1);
    assert_eq!(model.converge(), 0);
    assert!(model.rules.shards.values().all(|record| *record == ShardRecord::default()));
    (model.members, model.shards) = ((1..=9).map(member).collect(), 36);
    assert_eq!(model.converge(), 24);
    assert_eq!((model.counts(true), model.counts(false)), (vec![4; 9], vec![8; 9]));
}

#[test]
fn only_a_large_backlog_outweighs_the_queues_of_other_shards() {
    for (bytes, is_even) in [(10_000, true), (1 << 30, false)] {
        let mut model = Model::new(6, 3, 1);
        model.reports.iter_mut().for_each(|(group, it)| it.bytes = if *group == GroupId(1) { bytes } else { 0 });
        model.converge();
        assert_eq!(model.counts(true) == [6; 6], is_even, "{:?}", model.counts(true));
    }
}

#[test]
fn a_fully_replicated_cluster_only_deletes_copies() {
    let mut model = Model::new(9, 3, 2);
    let copies = model.converge();
    assert_eq!((copies, model.counts(true)), (0, vec![4; 9]));
}

#[test]
fn replicas_spread_over_zones_before_they_balance() {
    let mut model = Model::new(6, 3, 3);
    model.converge();
    model.rules.zones = (1..).map(member).zip(["a", "b", "c", "c", "c", "c"].map(Box::from)).collect();
    model.converge();
    assert_eq!(model.counts(true), [12, 12, 3, 3, 3, 3]);
}

#[test]
fn each_step_of_a_move_keeps_one_replica_per_zone() {
    let mut model = Model::new(3, 3, 9);
    model.members = (1..=6).map(member).collect();
    model.shrunk = (1..=3).map(member).collect();
    model.rules.zones = (1..).map(member).zip(["a", "b", "c", "c", "b", "a"].map(Box::from)).collect();
    for round in 0..500 {
        model.step(round == 0);
        for record in model.rules.shards.values() {
            let zones: BTreeSet<_> = record.next.iter().map(|node| &model.rules.zones[node]).collect();
            assert_eq!(zones.len(), 3, "{record:?}");
        }
    }
    assert_eq!(model.counts(true), [0, 0, 0, 12, 12, 12]);
}

/// Six nodes in three zones. Node 6, which shares its zone with node 5, has no room.
fn zones_with_a_full_node() -> Model {
    let mut model = Model::new(6, 3, 16);
    model.rules.zones = (1..).map(member).zip(["a", "a", "b", "b", "c", "c"].map(Box::from)).collect();
    model.converge();
    model.room.insert(member(6), 1999);
    model
}

#[test]
fn a_shrink_waits_for_room_in_its_zone() {
    let mut model = zones_with_a_full_node();
    model.shrunk.insert(member(5));
    (0..200).for_each(|round| model.step(round == 0));
    assert_eq!(model.counts(true), [6; 6]);
}

#[test]
fn a_rebuild_in_another_zone_is_undone_when_its_own_zone_has_room() {
    let mut model = zones_with_a_full_node();
    model.members.retain(|node| *node != member(5));
    (0..200).for_each(|round| model.step(round == 0));
    let counts = model.counts(true);
    assert_eq!((counts.iter().sum::<usize>(), counts[4]), (36, 6));
    model.room.clear();
    (0..200).for_each(|_| model.step(false));
    for record in model.rules.shards.values() {
        let zones: BTreeSet<_> = record.replicas.iter().map(|node| &model.rules.zones[node]).collect();
        assert_eq!((zones.len(), &record.target), (3, &record.replicas), "{record:?}");
    }
}

#[test]
fn a_move_into_a_new_zone_takes_any_usable_node_of_that_zone() {
    for (usable, other) in [(5, 6), (6, 5)] {
        for is_full in [true, false] {
            let mut model = Model::new(4, 3, 17);
            model.rules.zones = (1..).map(member).zip(["a", "a", "b", "b", "c", "c"].map(Box::from)).collect();
            model.converge();
            model.members = (1..=6).map(member).collect();
            model.room.extend([(member(5), 1999), (member(6), 1999)]);
            (0..50).for_each(|round| model.step(round == 0));
            model.room.retain(|node, _| is_full && *node == member(other));
            model.unresponsive.extend((!is_full).then_some(member(other)));
            (0..300).for_each(|_| model.step(false));
            assert_eq!(model.counts(true)[usable as usize - 1], 12, "{:?}", model.rules.shards);
        }
    }
}

#[test]
fn a_replacement_gets_the_shards_of_its_predecessor_although_another_node_is_emptier() {
    let mut model = Model::new(5, 3, 5);
    model.converge();
    let (former, successor) = (member(5), member(7));
    let shards_of = |model: &Model, node| -> BTreeSet<GroupId> {
        model.rules.shards.iter().filter(|(_, record)| record.target.contains(&node)).map(|(group, _)| *group).collect()
    };
    let inherited = shards_of(&model, former);
    model.members = [1, 2, 3, 4, 6, 7].map(member).into();
    model.successors.insert(former, successor);
    model.step(true);
    assert_eq!(shards_of(&model, successor), inherited);
    let others_first = |record: &&ShardRecord| {
        record.replicas.contains(&former) && record.incoming().is_some_and(|node| node != successor)
    };
    for _ in 0..100 {
        assert_eq!(model.rules.shards.values().find(others_first), None);
        model.step(false);
    }
    assert!(inherited.iter().all(|group| model.rules.shards[group].replicas.contains(&successor)));
}

#[test]
fn a_late_replacement_cancels_the_other_moves_of_its_shards() {
    for seed in 0..20 {
        let mut model = Model::new(5, 3, seed);
        model.converge();
        let (former, successor) = (member(5), member(6));
        model.members = [1, 2, 3, 4].map(member).into();
        model.step(true);
        model.members.push(successor);
        model.successors.insert(former, successor);
        model.step(true);
        for record in model.rules.shards.values().filter(|record| record.replicas.contains(&former)) {
            assert!(record.incoming().is_none_or(|node| node == successor), "seed {seed}: {record:?}");
        }
    }
}

#[test]
fn a_replacement_that_is_not_yet_eligible_gets_only_the_shards_of_its_predecessor() {
    let mut model = Model::new(5, 3, 5);
    model.converge();
    let (former, successor) = (member(5), member(6));
    let before = model.rules.shards.clone();
    model.members = [1, 2, 3, 4, 6].map(member).into();
    model.shrunk.insert(successor);
    model.successors.insert(former, successor);
    model.step(true);
    for (group, record) in &model.rules.shards {
        assert_eq!(record.target.contains(&successor), before[group].replicas.contains(&former), "{record:?}");
        assert_eq!(record.target.len(), 3, "{record:?}");
    }
}

#[test]
fn a_partly_connected_node_receives_only_the_shards_that_lack_a_replica() {
    let mut model = Model::new(3, 3, 6);
    model.members.push(member(4));
    model.partly_connected = [1, 4].map(member).into();
    model.shards = 16;
    (0..50).for_each(|round| model.step(round == 0));
    assert_eq!((model.copies, model.rules.shards.len()), (0, 12));
    model.down.insert(member(2));
    model.converge();
    assert!(model.rules.shards.values().all(|record| record.replicas == [1, 3, 4].map(member)));
}

#[test]
fn a_shard_keeps_absent_replicas_if_nothing_can_replace_them() {
    let mut model = Model::new(4, 3, 4);
    model.converge();
    model.down = [1, 2].map(member).into();
    model.converge();
    assert!(model.rules.shards.values().all(|record| record.replicas.len() == 3));
    assert_eq!(model.counts(true)[2..], [12, 12]);
}

#[test]
fn the_replicas_of_a_shrunk_node_do_not_wait_for_a_node_that_may_return() {
    let mut model = Model::new(5, 3, 1);
    model.converge();
    let (shrunk, absent) = (member(4), member(5));
    let except = |node| model.members.iter().copied().filter(|it| *it != node).collect::<Vec<_>>();
    let planner = Planner {
        future_standbys: &[],
        successors: &BTreeMap::new(),
        rules: &model.rules,
        factor: model.factor,
        shards: model.shards,
        members: &model.members,
        eligible: &except(shrunk),
        connected: &except(absent),
        unresponsive: &BTreeSet::new(),
        partly_connected: &BTreeSet::new(),
        lost: &BTreeSet::new(),
        room: &model.room,
        reports: &model.reports,
        recoveries: &BTreeMap::new(),
        is_plan_outdated: true,
    };
    let records = planner.next_records().expect("all configurations are known");
    for record in records.values().filter(|record| record.replicas.contains(&shrunk)) {
        assert!(record.target.len() == 3 && !record.target.contains(&shrunk), "{record:?}");
        assert_eq!(record.target.contains(&absent), record.replicas.contains(&absent), "{record:?}");
    }
}

#[test]
fn a_shrink_completes_if_a_node_becomes_unresponsive_before_or_during_it() {
    for failure_round in 0..10 {
        let mut model = Model::new(5, 3, failure_round);
        model.converge();
        model.shrunk = [member(2)].into();
        for round in 0..400 {
            model.unresponsive.extend((round == failure_round).then_some(member(3)));
            model.step(round == 0);
        }
        assert_eq!(model.counts(true)[1], 0, "round {failure_round}: {:?}", model.rules.shards);
        assert!(model.rules.shards.values().all(|record| record.replicas.len() == 3));
    }
}

#[test]
fn an_unresponsive_node_keeps_its_replicas_without_a_shrink_or_if_the_zones_need_it() {
    let mut model = Model::new(5, 3, 16);
    model.rules.zones = (1..).map(member).zip(["a", "a", "b", "b", "c"].map(Box::from)).collect();
    model.converge();
    model.unresponsive = [member(3)].into();
    assert_eq!(model.converge(), 0);
    (model.unresponsive, model.shrunk) = ([member(5)].into(), [member(1)].into());
    (0..100).for_each(|round| model.step(round == 0));
    assert!(model.rules.shards.values().all(|record| record.target.contains(&member(5))));
}

#[test]
fn a_shrunk_node_restores_the_factor_as_a_last_resort() {
    let mut model = Model::new(4, 3, 6);
    model.shrunk = [member(4)].into();
    model.converge();
    assert_eq!(model.counts(true), [12, 12, 12, 0]);
    model.down = [member(1)].into();
    model.converge();
    assert_eq!(model.counts(true), [0, 12, 12, 12]);
}

#[test]
fn moves_wait_for_disk_space_and_not_for_shards_without_a_leader() {
    let mut model = Model::new(3, 3, 7);
    model.members.push(member(4));
    model.room.insert(member(4), 1999);
    (0..20).for_each(|round| model.step(round == 0));
    assert!(model.rules.shards.values().all(|record| record.incoming().is_none()));
    model.room.clear();
    model.reports.values_mut().for_each(|report| report.lagging = vec![member(4)]);
    (0..20).for_each(|_| model.step(false));
    for (group, report) in &mut model.reports {
        report.lagging.clear();
        report.epoch.take_if(|_| model.rules.shards[group].incoming().is_some());
    }
    (0..200).for_each(|_| model.step(false));
    assert_eq!(model.counts(true)[3], 9 - MAX_INCOMING_MOVES);
}

#[test]
fn the_replicas_of_a_failed_or_shrunk_node_go_to_the_nodes_that_have_space() {
    for has_failed in [true, false] {
        let mut model = Model::new(6, 3, 11);
        model.converge();
        let before = model.counts(true)[1];
        model.room.insert(member(2), 0);
        if has_failed { &mut model.down } else { &mut model.shrunk }.insert(member(1));
        (0..200).for_each(|round| model.step(round == 0));
        assert!(model.rules.shards.values().all(|record| record.replicas.len() == 3));
        assert_eq!(model.counts(true)[..2], [0, before]);
    }
}

#[test]
fn a_factor_that_is_raised_to_the_number_of_nodes_waits_for_disk_space() {
    let mut model = Model::new(4, 3, 12);
    model.converge();
    model.room.insert(member(1), 1999);
    model.members.push(member(5));
    model.factor = 5;
    (0..200).for_each(|round| model.step(round == 0));
    assert_eq!(model.counts(true), [9, 12, 12, 12, 12]);
    model.room.clear();
    model.converge();
    assert!(model.rules.shards.values().all(|record| *record == ShardRecord::default()));
}

#[test]
fn a_removal_that_leaves_as_many_nodes_as_the_factor_waits_for_disk_space() {
    let mut model = Model::new(4, 3, 13);
    model.converge();
    model.room.insert(member(1), 1999);
    model.members.pop();
    (0..200).for_each(|round| model.step(round == 0));
    assert_eq!(model.counts(true), [9, 12, 12]);
    // The sizes of the shards are unknown after a restart of all nodes.
    let (reports, records) = (model.reports.clone(), model.rules.shards.clone());
    model.reports.values_mut().for_each(|report| (report.epoch, report.bytes) = (None, 0));
    model.step(false);
    assert_eq!(model.rules.shards, records);
    model.reports = reports;
    // The node's space is unknown while it restarts.
    model.room.clear();
    model.down.insert(member(1));
    (0..20).for_each(|_| model.step(false));
    assert_eq!(model.counts(true), [9, 12, 12]);
    model.down.clear();
    model.converge();
    assert!(model.rules.shards.values().all(|record| *record == ShardRecord::default()));
}

#[test]
fn a_removal_below_the_factor_waits_for_disk_space() {
    let mut model = Model::new(6, 5, 14);
    model.converge();
    model.room.insert(member(1), 1999);
    model.members.truncate(4);
    (0..200).for_each(|round| model.step(round == 0));
    assert_eq!(model.counts(true), [10, 12, 12, 12]);
    model.room.clear();
    model.converge();
    assert!(model.rules.shards.values().all(|record| *record == ShardRecord::default()));
}

#[test]
fn the_last_replica_of_a_shard_is_copied_to_a_node_without_room() {
    let mut model = Model::new(4, 3, 15);
    model.converge();
    model.room.extend([(member(1), 1999), (member(2), 1999)]);
    model.members.truncate(2);
    (0..200).for_each(|round| model.step(round == 0));
    assert!(model.reports.values().all(|report| report.configuration.members() == model.members));
}

#[test]
fn the_replicas_of_two_future_standbys_wait_for_room() {
    let mut model = Model::new(5, 3, 15);
    model.converge();
    model.room.extend([1, 2, 3].map(|node| (member(node), 1999)));
    model.future_standbys = model.members.split_off(3);
    let copies = model.copies;
    (0..200).for_each(|round| model.step(round == 0));
    assert_eq!(model.copies, copies);
}

#[test]
fn future_standbys_keep_their_replicas_until_other_members_return() {
    let mut model = Model::new(5, 3, 15);
    model.down.extend([2, 3].map(member));
    model.converge();
    model.future_standbys = model.members.split_off(3);
    model.converge();
    assert!(model.rules.shards.values().all(|record| record.replicas == [1, 4, 5].map(member)));
    model.down.clear();
    model.converge();
    assert!(model.rules.shards.values().all(|record| record.replicas == [1, 2, 3].map(member)));
}

#[test]
fn no_running_replica_is_given_up_while_a_remaining_one_lags() {
    let mut model = Model::new(5, 3, 8);
    model.reports.values_mut().for_each(|report| report.lagging = vec![member(1)]);
    (0..50).for_each(|round| model.step(round == 0));
    for record in model.rules.shards.values() {
        assert_eq!(record.replicas.len(), if record.target.contains(&member(1)) { 5 } else { 3 });
    }
}

#[test]
fn only_the_first_of_two_recoveries_takes_effect() {
    let mut model = Model::new(5, 3, 5);
    model.converge();
    for founder in [4, 5].map(member) {
        model.recoveries.insert(GroupId(1), Recovery { epoch: 1, founder, down: Vec::new() });
        model.step(false);
        assert_eq!(
            (model.rules.shards[&GroupId(1)].epoch, &model.rules.shards[&GroupId(1)].replicas[..]),
            (1, &[member(4)][..])
        );
    }
    model.converge();
    assert_eq!(model.rules.shards[&GroupId(1)].replicas.len(), 3);
}

#[test]
fn a_recovery_is_obsolete_while_another_node_can_confirm_messages() {
    let nodes = |ids: &[u64]| Vec::from_iter(ids.iter().copied().map(member));
    let configuration = Configuration::of_voters(nodes(&[1, 2, 3]));
    let (led, unled) =
        (ShardReport { epoch: Some(0), configuration, ..ShardReport::default() }, ShardReport::default());
    let (first, record) = (Recovery { epoch: 1, founder: member(3), down: Vec::new() }, ShardRecord::default());
    assert!(first.is_obsolete(&record, &led, &nodes(&[2, 3])));
    assert!(!first.is_obsolete(&record, &led, &nodes(&[3, 4])), "the report of the leader is outdated");
    assert!(!first.is_obsolete(&record, &unled, &nodes(&[1, 2, 3])), "restored replicas can fail to elect a leader");
    let late = Recovery { down: nodes(&[1, 2]), ..first };
    assert!(late.is_obsolete(&record, &unled, &nodes(&[1, 4, 5])), "a replica has returned, and has no leader yet");
    assert!(!late.is_obsolete(&record, &unled, &nodes(&[3, 4, 5])));

    let second = Recovery { epoch: 2, founder: member(4), down: Vec::new() };
    let record = ShardRecord { epoch: 1, founders: nodes(&[3]), ..record };
    assert!(second.is_obsolete(&record, &unled, &nodes(&[3, 4])));
    assert!(!second.is_obsolete(&record, &unled, &nodes(&[4])), "the first founder has failed");
}

#[test]
fn a_recovery_does_not_wait_for_a_shard_with_unknown_members() {
    let mut model = Model::new(5, 3, 5);
    model.reports.insert(GroupId(2), ShardReport::default());
    model.recoveries.insert(GroupId(1), Recovery { epoch: 1, founder: member(4), down: Vec::new() });
    model.step(false);
    assert_eq!(model.rules.shards[&GroupId(1)].founders, [member(4)]);
    model.converge();
    assert_eq!(model.rules.shards[&GroupId(1)].replicas.len(), 3);
    assert!(!model.rules.shards.contains_key(&GroupId(2)));
}

fn is_single_copy(record: &ShardRecord) -> bool {
    record.epoch > 0 && record.replicas.len() == 1
}

#[test]
fn the_second_copy_of_a_recovered_shard_does_not_wait_for_space_or_other_moves() {
    let mut model = Model::new(4, 3, 5);
    model.converge();
    model.room = model.members.iter().map(|node| (*node, 0)).collect();
    model.recoveries = model
        .reports
        .keys()
        .map(|group| (*group, Recovery { epoch: 1, founder: member(4), down: Vec::new() }))
        .collect();
    model.step(false);
    model.step(false);
    assert_eq!(model.rules.shards.values().filter(|record| record.incoming().is_some()).count(), 12);
}

#[test]
fn the_second_copy_of_a_recovered_shard_prefers_a_node_with_space() {
    let mut model = Model::new(4, 3, 5);
    model.converge();
    model.down = [member(3)].into();
    model.room.insert(member(1), 0);
    model.recoveries.insert(GroupId(1), Recovery { epoch: 1, founder: member(4), down: Vec::new() });
    model.step(true);
    model.step(false);
    assert_eq!(model.rules.shards[&GroupId(1)].incoming(), Some(member(2)));
}

#[test]
fn copies_of_recovered_shards_do_not_delay_other_moves() {
    let mut model = Model::new(4, 3, 5);
    let nodes = |ids: &[u64]| Vec::from_iter(ids.iter().copied().map(member));
    for (group, report) in &mut model.reports {
        // The first two shards have been recovered on node 1. All lack a replica on node 4.
        let (epoch, replicas, next) = match group.0 {
            1 | 2 => (1, nodes(&[1]), nodes(&[1, 4])),
            _ => (0, nodes(&[1, 2]), nodes(&[1, 2])),
        };
        (report.epoch, report.configuration) = (Some(epoch), Configuration::of_voters(replicas.iter().copied()));
        let record = ShardRecord { epoch, founders: Vec::new(), replicas, next, target: nodes(&[1, 2, 4]) };
        model.rules.shards.insert(*group, record);
    }
    model.step(false);
    let others = model.rules.shards.values().filter(|record| record.epoch == 0 && record.incoming().is_some());
    assert_eq!(others.count(), MAX_INCOMING_MOVES);
}

#[test]
fn the_planner_converges_after_random_changes() {
    for seed in 0..100 {
        let mut rng = SimRng::new(seed);
        let mut model = Model::new(3 + rng.below(7), [3, 3, 4, 5][rng.below(4) as usize], seed);
        model
            .reports
            .values_mut()
            .for_each(|report| (report.queues, report.bytes) = (rng.below(5), rng.below(1 << 40)));
        for new in 100..112 {
            let node = model.members[rng.below(model.members.len() as u64) as usize];
            match rng.below(6) {
                0 | 1 => model.members.push(member(new)),
                2 if model.members.len() > 3 => model.members.retain(|it| *it != node),
                3 => model.down = [node].into(),
                4 => model.shrunk = [node].into(),
                _ => _ = model.rules.leaders.insert(GroupId(1 + rng.below(12) as u32), node),
            }
            if seed % 2 == 0 {
                model.rules.zones = model.members.iter().map(|it| (*it, (it.raw() % 3).to_string().into())).collect();
            }
            model.shards = model.shards.max(4 * model.members.len() as u32);
            model.step(true);
            (0..rng.below(6)).for_each(|_| model.step(false));
        }
        model.down.clear();
        model.converge();
        let eligible = model.eligible();
        for record in model.rules.shards.values().filter(|_| model.members.len() > model.factor) {
            assert_eq!(record.replicas.len(), model.factor, "seed {seed}");
            assert!(record.replicas.iter().all(|node| eligible.contains(node)), "seed {seed}: {record:?}");
        }
    }
}
