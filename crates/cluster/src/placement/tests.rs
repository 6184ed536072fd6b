use super::*;

const SHARDS: u32 = 12;

fn members(raw: impl IntoIterator<Item = u64>) -> Vec<MemberId> {
    raw.into_iter().filter_map(MemberId::from_raw).collect()
}

/// One letter per node.
fn in_zones(zones: &str) -> (Rules, Vec<MemberId>) {
    let nodes = members(1..=zones.len() as u64);
    let zones = nodes.iter().zip(zones.chars()).map(|(node, zone)| (*node, zone.to_string().into())).collect();
    (Rules { zones, ..Rules::default() }, nodes)
}

fn assign(rules: &Rules, nodes: &[MemberId], lost: &[u64]) -> Vec<Assignment> {
    rules.assign(SHARDS, nodes, &members(lost.iter().copied()).into_iter().collect())
}

fn led_by_each(nodes: &[MemberId], leaders: &[MemberId]) -> Vec<usize> {
    nodes.iter().map(|node| leaders.iter().filter(|leader| *leader == node).count()).collect()
}

fn shard_leaders(groups: &[Assignment]) -> Vec<MemberId> {
    groups[1..].iter().map(|group| group.leader).collect()
}

#[test]
fn five_or_more_nodes_have_five_voters_and_lead_equal_shares() {
    for count in 1..=9 {
        let nodes = members(1..=count);
        let groups = assign(&Rules::default(), &nodes, &[]);
        let expected = if count >= 5 { 5 } else { nodes.len().min(3) };
        assert!(groups.iter().all(|group| group.voters.len() == expected && group.voters.contains(&group.leader)));
        let led = led_by_each(&nodes, &shard_leaders(&groups));
        assert!(led.iter().max().unwrap() - led.iter().min().unwrap() <= 1, "{count} nodes lead {led:?}");
    }
}

#[test]
fn a_mixed_cluster_has_the_voters_and_leaders_of_earlier_releases() {
    let rules = Rules { voters: Some(3), leads_by_number: true, ..Rules::default() };
    let nodes = members(1..=5);
    let of = |group: usize, lost: &[u64]| assign(&rules, &nodes, lost).swap_remove(group);
    assert_eq!(of(1, &[]), Assignment { voters: members([1, 2, 3]), leader: nodes[1] });
    assert_eq!(of(3, &[]), Assignment { voters: members([1, 4, 5]), leader: nodes[0] });
    assert_eq!(of(8, &[]), Assignment { voters: members([2, 3, 4]), leader: nodes[3] });
    assert_eq!(of(1, &[2, 4]), Assignment { voters: members([1, 3, 5]), leader: nodes[2] });
    assert_eq!(of(1, &[1, 2, 4]).voters, members([2, 3, 5]));
    // An upgrade moves no leader of three nodes.
    assert_eq!(assign(&rules, &nodes[..3], &[]), assign(&Rules::default(), &nodes[..3], &[]));
}

#[test]
fn lost_voters_are_replaced_and_the_last_three_nodes_vote_alone() {
    let voters = |rules: &Rules, count, lost: &[u64]| assign(rules, &members(1..=count), lost).swap_remove(1).voters;
    assert_eq!(voters(&Rules::default(), 7, &[2]), members([1, 3, 4, 5, 6]));
    assert_eq!(voters(&Rules::default(), 5, &[2]), members(1..=5));
    assert_eq!(voters(&Rules::default(), 5, &[2, 4]), members([1, 3, 5]));
    assert_eq!(voters(&Rules { voters: Some(5), ..Rules::default() }, 5, &[2, 4]), members(1..=5));
}

#[test]
fn shrunk_nodes_vote_on_the_metadata_only_if_it_lacks_other_nodes() {
    let rules = Rules { shrunk: members(1..=3).into_iter().collect(), ..Rules::default() };
    let voters = |count, lost: &[u64]| assign(&rules, &members(1..=count), lost).swap_remove(0).voters;
    assert_eq!(voters(9, &[]), members(4..=8));
    assert_eq!(voters(7, &[4]), members(5..=7));
    assert_eq!(voters(6, &[4]), members([1, 5, 6]));
    assert_eq!(voters(6, &[1, 4, 5]), members([2, 3, 6]));
    let five_voters = Rules { voters: Some(5), ..rules.clone() };
    assert_eq!(assign(&five_voters, &members(1..=6), &[4])[0].voters, members([1, 5, 6]));
    let five_replicas = Rules { factor: Some(5), ..rules.clone() };
    assert_eq!(assign(&five_replicas, &members(1..=7), &[])[0].voters, members([1, 4, 5, 6, 7]));
}

#[test]
fn removed_members_lose_their_votes_before_their_replicas_are_rebuilt() {
    let replicas = members(1..=5);
    let record = ShardRecord { replicas: replicas.clone(), next: replicas, ..ShardRecord::default() };
    let rules = Rules { shards: [(GroupId(1), record)].into(), ..Rules::default() };
    for rules in [Rules { voters: Some(5), ..rules.clone() }, rules] {
        assert_eq!(assign(&rules, &members([1, 3, 5, 6]), &[])[1].voters, members([1, 3, 5]));
    }
}

#[test]
fn a_move_that_replaces_one_of_two_lost_replicas_gives_the_other_no_vote() {
    let record = ShardRecord { replicas: members(1..=5), next: members([1, 3, 4, 5, 6]), ..ShardRecord::default() };
    let rules = Rules { shards: [(GroupId(1), record)].into(), ..Rules::default() };
    assert_eq!(assign(&rules, &members(1..=7), &[2, 4])[1].voters, members([1, 3, 5, 6]));
}

#[test]
fn every_layout_of_three_zones_survives_the_loss_of_any_zone() {
    for count in 3..=7 {
        for layout in 0..3_u32.pow(count) {
            let zones: String =
                (0..count).map(|node| ['a', 'b', 'c'][(layout / 3_u32.pow(node) % 3) as usize]).collect();
            if !"abc".chars().all(|zone| zones.contains(zone)) {
                continue;
            }
            let (rules, nodes) = in_zones(&zones);
            for Assignment { voters, .. } in assign(&rules, &nodes, &[]) {
                for zone in zones.bytes() {
                    let in_zone = voters.iter().filter(|voter| zones.as_bytes()[voter.raw() as usize - 1] == zone);
                    assert!(in_zone.count() * 2 < voters.len(), "{zones}: {voters:?}");
                }
            }
        }
    }
}

#[test]
fn zones_reduce_the_voters_only_if_that_helps() {
    for (zones, voters, critical) in [("aabbc", 5, ""), ("aaabc", 3, ""), ("aaabb", 5, "a"), ("aaabbcc", 5, "")] {
        let (rules, nodes) = in_zones(zones);
        let group = assign(&rules, &nodes, &[]).swap_remove(0);
        assert_eq!(group.voters.len(), voters, "{zones}");
        assert_eq!(
            String::from_iter(rules.critical_zones(&Configuration::of_voters(group.voters))),
            critical,
            "{zones}"
        );
    }
}

#[test]
fn a_lost_voter_is_replaced_from_its_own_zone() {
    let (mut rules, nodes) = in_zones("abcbca");
    rules.voters = Some(3);
    assert_eq!(assign(&rules, &nodes, &[1])[1].voters, members([2, 3, 6]));
}

#[test]
fn a_chosen_leader_becomes_a_voter_unless_it_has_left_the_cluster() {
    let nodes = members(1..=7);
    let rules = Rules { leaders: [(GroupId(1), nodes[6])].into(), ..Rules::default() };
    assert_eq!(assign(&rules, &nodes, &[])[1], Assignment { voters: members([1, 2, 3, 4, 7]), leader: nodes[6] });
    assert_eq!(assign(&rules, &nodes[..6], &[]), assign(&Rules::default(), &nodes[..6], &[]));
}

#[test]
fn the_groups_of_a_dead_node_are_spread_over_the_others() {
    let voters = members(1..=3);
    let leaders =
        (1..=SHARDS).filter_map(|group| leader_by_number(GroupId(group), &voters, |voter| voter != voters[1]));
    assert_eq!(led_by_each(&voters, &leaders.collect::<Vec<_>>()), [6, 0, 6]);
}

#[test]
fn rebalancing_separates_busy_shards_and_then_moves_nothing() {
    let nodes = members(1..=3);
    let default = shard_leaders(&assign(&Rules::default(), &nodes, &[]));
    let loads = [900, 0, 0, 1000, 0, 0, 500, 0, 0, 450, 0, 0];
    let leaders = rebalance(&nodes, &loads, &default, &default, |_, _| true);
    assert!(leaders[0] != leaders[3] && leaders[6] == leaders[9] && ![leaders[0], leaders[3]].contains(&leaders[6]));
    assert_eq!(led_by_each(&nodes, &leaders), [4, 4, 4]);
    let similar = [1000, 0, 0, 990, 0, 0, 480, 0, 0, 500, 0, 0];
    assert_eq!(rebalance(&nodes, &similar, &default, &leaders, |_, _| true), leaders);
    assert_eq!(rebalance(&nodes, &[7; 12], &default, &leaders, |_, _| true), default);
}
