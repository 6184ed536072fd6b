//! Replication progress: how far each node is behind the leaders of the Raft groups.
//!
//! Only a group's leader knows what its followers have synced, so all nodes are asked about the groups that they lead. Under load, a
//! follower is nearly always some entries behind. It counts as caught up if it has, within [`CATCH_UP_WINDOW`], everything that was
//! committed when the check began.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::{Configuration, MemberId};
use replication::ShardMap;
use serde_json::{Value, json};
use storage::GroupId;
use tokio::time::Instant;

use crate::Admin;
use crate::request::Request;

/// How far a follower may be behind in time and still count as caught up.
const CATCH_UP_WINDOW: Duration = Duration::from_secs(1);
/// The pause between two rounds of requests within that window.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A node that takes longer to respond does not count as caught up.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A report as it is sent: the group, its term and commit index, and each member with its matched index.
type EncodedReport = (u32, u64, u64, Vec<(u64, u64)>);

/// What a leader reports about its group.
#[derive(Clone, Debug, Default)]
struct GroupReport {
    term: u64,
    committed: u64,
    /// The last index that each member has synced. 0 if it has not responded to this leader yet.
    matched: BTreeMap<u64, u64>,
}

/// The progress of all nodes.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    group_count: usize,
    /// A member is measured only in the groups to which this assigns it.
    map: Arc<ShardMap>,
    /// The latest report of each group that has a leader.
    reports: BTreeMap<GroupId, GroupReport>,
    /// The commit index in each group's first report.
    targets: BTreeMap<GroupId, u64>,
    /// This node and those that responded in the latest round.
    responsive: BTreeSet<MemberId>,
}

impl Progress {
    fn add(&mut self, group: GroupId, report: GroupReport) {
        // A deposed leader may report, too.
        if self.reports.get(&group).is_none_or(|known| known.term <= report.term) {
            let is_new_term = self.reports.get(&group).is_none_or(|known| known.term < report.term);
            if is_new_term {
                self.targets.insert(group, report.committed);
            }
            self.reports.insert(group, report);
        }
    }

    fn matched(&self, group: GroupId, member: MemberId) -> Option<u64> {
        Some(self.reports.get(&group)?.matched.get(&member.raw()).copied().unwrap_or(0))
    }

    fn has_reached_target(&self, group: GroupId, member: MemberId) -> Option<bool> {
        Some(self.matched(group, member)? >= *self.targets.get(&group)?)
    }

    /// Whether a member responds and has caught up in a group.
    pub(crate) fn is_caught_up(&self, group: GroupId, member: MemberId) -> bool {
        self.responsive.contains(&member) && self.has_reached_target(group, member) == Some(true)
    }

    /// Whether `voters` form a majority only together with a `writable` one that is catching up. The saturated connection of a
    /// catch-up delays responses, so a timeout does not show that a voter is current.
    fn needs_lagging_voter(&self, group: GroupId, voters: Vec<MemberId>, writable: &[MemberId]) -> bool {
        let connected = || voters.iter().filter(|voter| writable.contains(voter) || self.responsive.contains(voter));
        let has_timeout = connected().any(|voter| !self.responsive.contains(voter));
        connected().any(|voter| self.has_reached_target(group, *voter).map_or(has_timeout, |reached| !reached))
            && !Configuration::of_voters(voters).quorum(|voter| self.is_caught_up(group, voter))
    }

    /// The groups that a member should store.
    fn groups_of(&self, member: MemberId) -> impl Iterator<Item = GroupId> + Clone {
        let is_assigned = move |group: &GroupId| self.map.replicas(*group).is_none_or(|it| it.contains(&member));
        (0..self.group_count as u32).map(GroupId).filter(is_assigned)
    }

    /// Whether a member has caught up in all its groups. `None` if that is unknown.
    pub(crate) fn has_all_data(&self, member: MemberId) -> Option<bool> {
        let results: Vec<_> = self.groups_of(member).map(|group| self.has_reached_target(group, member)).collect();
        if results.contains(&Some(false)) {
            return Some(false);
        }
        (!results.contains(&None) && self.responsive.contains(&member)).then_some(true)
    }

    /// The number of groups in which a member has acknowledged nothing to the leader, for example because it needs a snapshot.
    pub(crate) fn unacknowledged_groups(&self, member: MemberId) -> usize {
        self.groups_of(member).filter(|group| self.matched(*group, member) == Some(0)).count()
    }

    /// The committed entries that a member lacks, in all its groups together. `None` if that is unknown.
    pub(crate) fn lag(&self, member: MemberId, is_running: bool) -> Option<u64> {
        let of_group = |group| {
            // A new leader knows nothing about a node that is down.
            let matched = self.matched(group, member).filter(|matched| *matched > 0 || is_running)?;
            Some(self.reports.get(&group)?.committed.saturating_sub(matched))
        };
        self.groups_of(member).map(of_group).try_fold(0, |sum: u64, lag| Some(sum.saturating_add(lag?)))
    }
}

impl Admin {
    /// The response to another node: group, term, commit index and matched indexes of each group that this node leads.
    pub(crate) fn own_progress(&self) -> Value {
        let report = |group: GroupId| {
            let view = self.node.groups().view(group).filter(|view| view.leading)?;
            let members = view.matched.iter().copied().chain([(self.node.peers().me(), view.committed)]);
            let matched: Vec<[u64; 2]> = members.map(|(member, index)| [member.raw(), index.0]).collect();
            Some(json!([group.0, view.term.0, view.committed.0, matched]))
        };
        self.groups().filter_map(report).collect()
    }

    /// Waits until all responsive nodes have caught up, for at most [`CATCH_UP_WINDOW`].
    pub(crate) async fn settled_progress(&mut self) -> Progress {
        let deadline = Instant::now() + CATCH_UP_WINDOW;
        let mut progress = self.progress().await;
        while progress.responsive.iter().any(|&member| progress.has_all_data(member) != Some(true))
            && self.has_quorum()
            && Instant::now() < deadline
        {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.update_progress(&mut progress).await;
        }
        progress
    }

    /// Whether the other voters of one of this node's groups form a majority only together with a voter that is catching up.
    pub async fn would_leave_lagging_majority(&mut self) -> bool {
        let (progress, me) = (self.settled_progress().await, self.node.peers().me());
        let writable = self.node.groups().writable_peers();
        self.groups().any(|group| {
            let mut others = self.node.membership().configuration(group).voters;
            let is_voter = others.contains(&me);
            others.retain(|voter| *voter != me);
            is_voter && progress.needs_lagging_voter(group, others, &writable)
        })
    }

    /// The progress at this moment.
    pub(crate) async fn progress(&mut self) -> Progress {
        let map = self.node.membership().shard_map();
        let mut progress = Progress { group_count: self.groups().count(), map, ..Progress::default() };
        self.update_progress(&mut progress).await;
        progress
    }

    async fn update_progress(&mut self, progress: &mut Progress) {
        let mut responses = self.ask_members(&Request::Progress).await;
        responses.push((self.node.peers().me(), self.own_progress()));
        progress.responsive = responses.iter().map(|(member, _)| *member).collect();
        let has_older_node = responses.iter().any(|(_, response)| response.is_null());
        for (_, response) in responses {
            let reports: Vec<EncodedReport> = serde_json::from_value(response).unwrap_or_default();
            for (group, term, committed, matched) in reports {
                if (group as usize) < progress.group_count {
                    progress
                        .add(GroupId(group), GroupReport { term, committed, matched: matched.into_iter().collect() });
                }
            }
        }
        if has_older_node {
            let groups = Arc::clone(self.node.groups());
            for group in self.groups().filter(|&group| groups.view(group).is_some_and(|view| !view.leading)) {
                if let Some(report) = self.report_from_replicas(group).await {
                    progress.add(group, report);
                }
            }
        }
    }

    /// Builds a report from the `quorum_status` rows of a group, because an earlier release does not report as a leader.
    async fn report_from_replicas(&mut self, group: GroupId) -> Option<GroupReport> {
        let mut rows = self.ask_members(&Request::Group { group: group.0 }).await;
        rows.push((self.node.peers().me(), json!([self.own_replica(group)])));
        let number = |rows: &Value, field: &str| rows[0][field].as_u64().unwrap_or(0);
        let leaders = rows.iter().map(|(_, rows)| rows).filter(|rows| rows[0]["Raft State"] == "leader");
        let leader = leaders.max_by_key(|rows| number(rows, "Term"))?;
        let synced = |rows: &Value| number(rows, "Commit Index").min(number(rows, "Log Index"));
        let matched = rows.iter().map(|(member, rows)| (member.raw(), synced(rows))).collect();
        Some(GroupReport { term: number(leader, "Term"), committed: number(leader, "Commit Index"), matched })
    }

    /// Asks the other running members. One that has already timed out is not asked again.
    async fn ask_members(&mut self, request: &Request) -> Vec<(MemberId, Value)> {
        let mut nodes = self.node.membership().nodes();
        nodes.retain(|node| {
            node.member != self.node.peers().me() && node.is_running && !self.silent.contains(&node.name)
        });
        let limit = if self.is_in_a_hurry { crate::elsewhere::SHORT_TIMEOUT } else { RESPONSE_TIMEOUT };
        self.ask_nodes(nodes.into_iter().map(|node| (node.member, node.name)).collect(), request, limit).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(term: u64, committed: u64, follower: u64) -> GroupReport {
        GroupReport { term, committed, matched: [(2, follower)].into() }
    }

    #[test]
    fn a_late_response_does_not_hide_a_lagging_voter() {
        let (group, voters) = (GroupId(0), [1, 2].map(|raw| MemberId::from_raw(raw).unwrap()));
        let mut progress = Progress { responsive: [voters[1]].into(), ..Progress::default() };
        assert!(progress.needs_lagging_voter(group, voters.into(), &voters), "the leader has not responded");
        progress.responsive = [voters[0]].into();
        progress.add(group, GroupReport { term: 1, committed: 10, matched: [(1, 10), (2, 5)].into() });
        assert!(progress.needs_lagging_voter(group, voters.into(), &voters));
        assert!(!progress.needs_lagging_voter(group, voters.into(), &voters[..1]), "the follower is down");
        progress.add(group, GroupReport { term: 1, committed: 10, matched: [(1, 10), (2, 10)].into() });
        assert!(!progress.needs_lagging_voter(group, voters.into(), &voters));
    }

    #[test]
    fn a_follower_under_load_is_caught_up_when_it_reaches_the_first_commit_index() {
        let follower = MemberId::from_raw(2).unwrap();
        let mut progress = Progress { group_count: 2, responsive: [follower].into(), ..Progress::default() };
        progress.add(GroupId(0), report(1, 10, 10));
        assert_eq!(
            (progress.has_all_data(follower), progress.lag(follower, true)),
            (None, None),
            "no leader in group 1"
        );
        progress.add(GroupId(1), report(3, 100, 90));
        assert_eq!((progress.has_all_data(follower), progress.lag(follower, true)), (Some(false), Some(10)));
        progress.add(GroupId(1), report(2, 50, 50));
        assert_eq!(progress.has_all_data(follower), Some(false), "a deposed leader is ignored");
        progress.add(GroupId(1), report(3, 120, 105));
        assert_eq!((progress.has_all_data(follower), progress.lag(follower, true)), (Some(true), Some(15)));
        progress.responsive.clear();
        assert_eq!(progress.has_all_data(follower), None);
        assert!(!progress.is_caught_up(GroupId(1), follower));
    }
}
