//! Single active consumers: of the consumers of a stream that have a common name, one gets something. This decides which; it knows no connection, no other
//! node and no clock.
//!
//! In a group of its own stream the first that came stays active until it goes. Streams of a super stream share their consumers out: partition `n` goes to the
//! consumer `n` modulo their number. When somebody comes or goes, the active one may have to step down, and only when it has said that it did,
//! the next one begins: never do two read at the same time.

use std::collections::BTreeMap;

/// Consumers of a stream under one name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct GroupKey {
    pub(crate) vhost: Box<str>,
    pub(crate) stream: Box<str>,
    pub(crate) name: Box<str>,
}

/// A consumer. Connections have numbers that no other node gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Member {
    pub(crate) connection: u64,
    pub(crate) subscription: u8,
}

/// What a node says of one of its consumers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) member: Member,
    /// It is active, or was told not to be and has not answered yet.
    pub(crate) is_reading: bool,
}

#[derive(Clone, Copy, Debug)]
struct Known {
    node: u64,
    report: Report,
}

/// The members, the first that came first.
#[derive(Debug, Default)]
struct Group {
    partition: Option<usize>,
    members: Vec<Known>,
}

/// All groups, as the node knows them that decides.
#[derive(Debug, Default)]
pub(crate) struct Groups(BTreeMap<GroupKey, Group>);

impl Groups {
    /// A node says which consumers of a group it has: all of them. Answers who may be active, if it is one of these. Without `may_begin` nobody becomes
    /// active who is not.
    pub(crate) fn report(
        &mut self,
        node: u64,
        key: &GroupKey,
        partition: Option<usize>,
        reports: &[Report],
        may_begin: bool,
    ) -> Option<Member> {
        let group = self.0.entry(key.clone()).or_default();
        group.partition = partition.or(group.partition);
        let said = |member: Member| reports.iter().find(|report| report.member == member).copied();
        group.members.retain_mut(|known| {
            if known.node != node {
                return true;
            }
            let report = said(known.report.member);
            known.report = report.unwrap_or(known.report);
            report.is_some()
        });
        for report in reports {
            if !group.members.iter().any(|known| known.report.member == report.member) {
                group.members.push(Known { node, report: *report });
            }
        }
        let chosen = group.choose(may_begin).filter(|known| known.node == node).map(|known| known.report.member);
        if group.members.is_empty() {
            self.0.remove(key);
        }
        chosen
    }

    /// A node is gone, with its consumers.
    pub(crate) fn forget_node(&mut self, node: u64) {
        self.0.retain(|_, group| {
            group.members.retain(|known| known.node != node);
            !group.members.is_empty()
        });
    }

    /// The groups in which a node has consumers.
    pub(crate) fn of_node(&self, node: u64) -> Vec<GroupKey> {
        let has = |group: &Group| group.members.iter().any(|known| known.node == node);
        self.0.iter().filter(|(_, group)| has(group)).map(|(key, _)| key.clone()).collect()
    }
}

impl Group {
    /// Who is to be active, if nobody else reads.
    fn choose(&mut self, may_begin: bool) -> Option<Known> {
        let reading = self.members.iter().position(|known| known.report.is_reading);
        let wanted = match self.partition {
            Some(partition) => partition.checked_rem(self.members.len())?,
            None => reading.unwrap_or(0),
        };
        let chosen = self.members.get_mut(wanted)?;
        if reading.map_or(!may_begin, |reading| reading != wanted) {
            return None;
        }
        chosen.report.is_reading = true;
        Some(*chosen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> GroupKey {
        GroupKey { vhost: "/".into(), stream: "s".into(), name: "app".into() }
    }

    fn consumer(connection: u64, is_reading: bool) -> Report {
        Report { member: Member { connection, subscription: 0 }, is_reading }
    }

    fn active(groups: &mut Groups, node: u64, partition: Option<usize>, reports: &[Report]) -> Option<u64> {
        groups.report(node, &key(), partition, reports, true).map(|member| member.connection)
    }

    #[test]
    fn the_first_is_active_until_it_goes() {
        let mut groups = Groups::default();
        assert_eq!(active(&mut groups, 1, None, &[consumer(1, false)]), Some(1));
        assert_eq!(active(&mut groups, 1, None, &[consumer(1, true), consumer(2, false)]), Some(1));
        assert_eq!(active(&mut groups, 1, None, &[consumer(2, false)]), Some(2));
        assert_eq!(active(&mut groups, 1, None, &[]), None);
        assert!(groups.0.is_empty(), "nothing is left of a group without members");
    }

    #[test]
    fn partitions_are_shared_out_and_nobody_begins_before_the_other_has_stepped_down() {
        let mut groups = Groups::default();
        assert_eq!(active(&mut groups, 1, Some(1), &[consumer(1, false)]), Some(1));
        // Partition 1 of two consumers is the second one's.
        assert_eq!(active(&mut groups, 2, Some(1), &[consumer(2, false)]), None, "the first one reads");
        assert_eq!(active(&mut groups, 1, Some(1), &[consumer(1, true)]), None, "it is to step down");
        assert_eq!(active(&mut groups, 2, Some(1), &[consumer(2, false)]), None, "it has not yet");
        assert_eq!(active(&mut groups, 1, Some(1), &[consumer(1, false)]), None);
        assert_eq!(active(&mut groups, 2, Some(1), &[consumer(2, false)]), Some(2));
        groups.forget_node(2);
        assert_eq!(active(&mut groups, 1, Some(1), &[consumer(1, false)]), Some(1));
        assert_eq!(groups.of_node(1), [key()]);
    }

    #[test]
    fn who_decides_anew_lets_those_go_on_who_read() {
        let mut groups = Groups::default();
        assert_eq!(groups.report(1, &key(), None, &[consumer(1, false)], false), None, "another node may have one");
        assert_eq!(groups.report(2, &key(), None, &[consumer(2, true)], false), Some(consumer(2, true).member));
        assert_eq!(active(&mut groups, 1, None, &[consumer(1, false)]), None);
    }
}
