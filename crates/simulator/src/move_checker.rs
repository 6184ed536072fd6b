//! The invariants of membership changes. `checker.rs` checks that a group has one history and loses nothing.
//!
//! - All members apply the same configuration at an index, and none gets past a change that it has not stored.
//! - No copy is deleted while the committed configuration includes it.
//! - A change of the voters does not reduce the number of up-to-date voters.
//! - A standby never votes.

use std::collections::{BTreeMap, BTreeSet};

use cluster::{Configuration, MemberId};
use storage::{GroupId, Index};

use crate::{
    moves::{FACTOR, MoveStep},
    process::Process,
};

/// A replica that lacks at most this many entries is up to date. A leader promotes a learner that lacks 256, and has some in flight.
const MAX_LAG: u64 = 320;

/// What has been observed of one group.
#[derive(Default)]
struct Group {
    /// The newest configuration. A replica applies a configuration only after its commit.
    configuration: Configuration,
    configured_at: Index,
    /// All configurations, by the index of their entry.
    history: BTreeMap<Index, Configuration>,
    /// The members that have stored that configuration, or an earlier one without being removed since.
    holders: BTreeSet<MemberId>,
    /// The end of each open replica's durable log, as of the last time that it was running.
    log_ends: BTreeMap<MemberId, u64>,
}

#[derive(Default)]
pub(crate) struct MoveChecker {
    groups: BTreeMap<GroupId, Group>,
}

impl MoveChecker {
    /// Checks a member's replica. Returns the step that it has taken if it is the first to apply a configuration.
    pub(crate) fn observe(
        &mut self,
        id: GroupId,
        member: MemberId,
        process: &Process,
        standbys: &BTreeSet<MemberId>,
    ) -> Option<MoveStep> {
        let group = self.groups.entry(id).or_default();
        let Some(view) = process.node.view(id).filter(|view| !view.configuration.is_empty()) else {
            // A new learner has no copy until its first snapshot.
            let is_needed = group.holders.contains(&member) || votes(&group.configuration, member);
            let is_deleted = process.node.view(id).is_none();
            assert!(!(is_needed && is_deleted), "{member} has closed group {id}, but is in {:?}", group.configuration);
            group.log_ends.remove(&member);
            return None;
        };
        let log_end = process.log_end(id);
        group.log_ends.insert(member, log_end);
        let known = group.history.entry(view.configured_at).or_insert_with(|| view.configuration.clone());
        assert_eq!(*known, view.configuration, "configuration {} of group {id} at {member}", view.configured_at);
        // The log does not have a snapshot's configuration until the snapshot is on disk.
        if view.emitted == view.configured_at && view.emitted > view.compacted {
            let stored = process.stored_members(id);
            assert_eq!(stored.as_ref(), Some(&*known), "{member} has emitted a change of group {id} before storing it");
        }
        let mut step = None;
        if view.configured_at > group.configured_at {
            let (old, new) = (&group.configuration, view.configuration);
            assert!(!standbys.iter().any(|it| votes(&new, *it)), "a standby votes in group {id}: {new:?}");
            let is_current = |voter: &&MemberId| {
                group.log_ends.get(voter).is_some_and(|end| *end > 0 && end + MAX_LAG >= view.configured_at.0)
            };
            let [before, after] = [old, &new].map(|it| it.voters.iter().filter(is_current).count());
            assert!(
                after >= before.min(FACTOR),
                "group {id}: {new:?} has {after} up-to-date voters, {old:?} had {before}"
            );
            step = step_between(old, &new);
            group.holders.retain(|holder| new.contains(*holder));
            (group.configuration, group.configured_at) = (new, view.configured_at);
        }
        // A first snapshot takes effect before it is on disk.
        if log_end > 0 && view.configured_at == group.configured_at && group.configuration.contains(member) {
            group.holders.insert(member);
        }
        step
    }

    /// The newest configuration of each group.
    pub(crate) fn configurations(&self) -> Vec<(Index, Configuration)> {
        self.groups.values().map(|group| (group.configured_at, group.configuration.clone())).collect()
    }
}

fn votes(configuration: &Configuration, member: MemberId) -> bool {
    configuration.voters.contains(&member) || configuration.outgoing.contains(&member)
}

fn step_between(old: &Configuration, new: &Configuration) -> Option<MoveStep> {
    match (old.is_joint(), new.is_joint()) {
        (false, true) => Some(MoveStep::JointEntered),
        (true, false) => Some(MoveStep::JointLeft),
        _ => new.learners.iter().any(|learner| !old.contains(*learner)).then_some(MoveStep::LearnerAdded),
    }
}
