//! Which nodes have links to each other, according to this node and its connected peers.

use std::collections::{BTreeMap, BTreeSet};

use cluster::{Configuration, MemberId};

/// The links that each node reports. An empty list is no evidence, because standbys and older releases report none.
#[derive(Default)]
pub(crate) struct Links(BTreeMap<MemberId, Vec<MemberId>>);

impl Links {
    pub(super) fn add(&mut self, node: MemberId, links: Vec<MemberId>) {
        self.0.insert(node, links);
    }

    /// Whether a voter can lead a majority without the `excluded` nodes. Raft messages are not relayed, so it needs a link to each
    /// node of that majority.
    pub(super) fn has_majority(&self, configuration: &Configuration, excluded: &BTreeSet<MemberId>) -> bool {
        let is_usable = |voter: MemberId| !excluded.contains(&voter) && self.is_running(voter);
        configuration.voters.iter().chain(&configuration.outgoing).any(|&leader| {
            is_usable(leader) && configuration.quorum(|voter| is_usable(voter) && self.may_be_linked(leader, voter))
        })
    }

    /// Whether a node is down, or fewer than half of the other running `members` can have a link to it. With only one other member,
    /// a broken link says nothing about either end.
    pub(crate) fn is_cut_off(&self, node: MemberId, members: &[MemberId]) -> bool {
        let others = || members.iter().filter(|other| **other != node && self.is_running(**other));
        let linked = others().filter(|other| self.may_be_linked(**other, node)).count();
        !self.is_running(node) || (others().count() > 1 && linked * 2 < others().count())
    }

    /// The pairs of running `members` that have no link to each other.
    pub(crate) fn missing_between(&self, members: &[MemberId]) -> Vec<[MemberId; 2]> {
        let running = Vec::from_iter(members.iter().copied().filter(|node| self.is_running(*node)));
        let pairs =
            running.iter().enumerate().flat_map(|(at, one)| running[at + 1..].iter().map(|other| [*one, *other]));
        pairs.filter(|[one, other]| !self.may_be_linked(*one, *other)).collect()
    }

    pub(crate) fn is_running(&self, node: MemberId) -> bool {
        self.0.contains_key(&node) || self.0.values().any(|links| links.contains(&node))
    }

    /// A link counts as broken if at least one of its ends has a report, and no end reports the link.
    fn may_be_linked(&self, one: MemberId, other: MemberId) -> bool {
        let reports = |from: MemberId, to: MemberId| {
            self.0.get(&from).filter(|links| !links.is_empty()).map(|links| links.contains(&to))
        };
        let ends = [reports(one, other), reports(other, one)];
        one == other || ends.contains(&Some(true)) || ends == [None, None]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_cut_off_if_most_others_do_not_reach_it() {
        let [a, b, c, d] = [1, 2, 3, 4].map(|raw| MemberId::from_raw(raw).unwrap());
        let cut_off = |reports: &[(MemberId, Vec<MemberId>)]| {
            let links = Links(reports.iter().cloned().collect());
            Vec::from_iter([a, b, c, d].into_iter().filter(|node| links.is_cut_off(*node, &[a, b, c, d])))
        };
        assert_eq!(cut_off(&[(b, vec![c, d]), (c, vec![a, b, d]), (d, vec![a, b, c])]), [], "one link is broken");
        assert_eq!(cut_off(&[(b, vec![c, d]), (c, vec![b, d]), (d, vec![a, b, c])]), [a]);
        assert_eq!(cut_off(&[(a, vec![d]), (b, vec![c, d]), (c, vec![b, d]), (d, vec![a, b, c])]), [a]);
        assert_eq!(cut_off(&[(a, vec![b, c]), (b, vec![]), (c, vec![])]), [d], "older releases report no links");
        assert_eq!(cut_off(&[(a, vec![])]), [b, c, d]);
        assert_eq!(cut_off(&[(a, vec![d]), (d, vec![a, b, c])]), [a], "b and c can have a link to each other");
        let links = Links([(a, vec![d]), (b, vec![d]), (d, vec![a, b])].into());
        assert!(!links.is_cut_off(a, &[a, b, c]), "c is down, and d does not count");
    }

    #[test]
    fn voters_without_a_link_to_each_other_are_no_majority() {
        let [a, b, frozen, observer] = [1, 2, 3, 4].map(|raw| MemberId::from_raw(raw).unwrap());
        let has_majority = |reports: &[(MemberId, Vec<MemberId>)]| {
            let mut links = Links::default();
            links.add(observer, vec![a, b, frozen]);
            reports.iter().for_each(|(node, reported)| links.add(*node, reported.clone()));
            links.has_majority(&Configuration::of_voters([a, b, frozen]), &BTreeSet::from([frozen]))
        };
        assert!(!has_majority(&[(a, vec![frozen, observer]), (b, vec![frozen, observer])]));
        assert!(!has_majority(&[(a, vec![frozen, observer])]));
        assert!(has_majority(&[(a, vec![b, observer]), (b, vec![a, observer])]));
        assert!(has_majority(&[(a, vec![]), (b, vec![])]), "older releases report no links");
    }
}
