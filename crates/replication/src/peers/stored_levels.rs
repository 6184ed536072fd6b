//! The feature levels of the other nodes. They are stored, so a node that restarts still knows the level of a member that is down.
//!
//! The snapshot `feature-levels` has one record for each node:
//!
//! | bytes | field |
//! |---|---|
//! | 8 | member id, little endian |
//! | 1 | feature level |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use inboxes::FeatureLevel;
use parking_lot::{Mutex, RwLock};
use storage::Snapshots;

use crate::wire::MAX_NODES;

const NAME: &str = "feature-levels";
const RECORD_BYTES: usize = 9;

/// The last known level of each node, by member id.
#[derive(Default)]
pub(crate) struct KnownLevels {
    levels: BTreeMap<u64, FeatureLevel>,
    /// Nodes that have announced their own level since this node started.
    announced: BTreeSet<u64>,
}

impl KnownLevels {
    pub(crate) fn of(&self, member: u64) -> FeatureLevel {
        self.levels.get(&member).copied().unwrap_or_default()
    }

    /// Whether a node is known to have a lower level.
    pub(crate) fn is_below(&self, member: u64, level: FeatureLevel) -> bool {
        self.levels.get(&member).is_some_and(|known| *known < level)
    }

    /// The lowest level of the members and the connected nodes. A connected node counts because this node may not have applied its
    /// membership yet. A refused node stays connected, and does not count. That is one below `admission_level`, or any earlier release
    /// after all members have been upgraded.
    pub(crate) fn lowest(
        &self,
        members: impl Iterator<Item = u64>,
        connected: &[u64],
        admission_level: FeatureLevel,
    ) -> FeatureLevel {
        let of_members = members.map(|member| self.of(member)).fold(FeatureLevel::CURRENT, Ord::min);
        let is_admitted = |level: &FeatureLevel| *level >= admission_level && of_members < FeatureLevel::CURRENT;
        connected.iter().map(|node| self.of(*node)).filter(is_admitted).fold(of_members, Ord::min)
    }

    pub(crate) fn list(&self) -> Vec<(u64, FeatureLevel)> {
        self.levels.iter().map(|(&member, &level)| (member, level)).collect()
    }

    /// Records the level that `sender` announced, and the levels that it reports for other members. Returns whether anything changed.
    ///
    /// A report of another node can be out of date, so it only raises a level, and never contradicts the node's own announcement.
    pub(crate) fn update(
        &mut self,
        sender: u64,
        level: FeatureLevel,
        reported: &[(u64, FeatureLevel)],
        is_member: impl Fn(u64) -> bool,
    ) -> bool {
        self.announced.insert(sender);
        let mut changed = self.levels.insert(sender, level) != Some(level);
        for &(member, level) in reported {
            if is_member(member) && !self.announced.contains(&member) && level > self.of(member) {
                self.levels.insert(member, level);
                changed = true;
            }
        }
        // Removed nodes are dropped only at the limit: while the log is replayed, the list of members is incomplete.
        if self.levels.len() > MAX_NODES {
            self.levels.retain(|&member, _| member == sender || is_member(member));
            self.announced.retain(|member| self.levels.contains_key(member));
        }
        changed
    }

    pub(crate) fn remove(&mut self, member: u64) {
        self.levels.remove(&member);
        self.announced.remove(&member);
    }

    fn encode(&self) -> Vec<u8> {
        self.levels.iter().flat_map(|(member, level)| member.to_le_bytes().into_iter().chain([level.0])).collect()
    }

    fn decode(bytes: &[u8]) -> Self {
        let (records, _) = bytes.as_chunks::<RECORD_BYTES>();
        let record = |&[member @ .., level]: &[u8; RECORD_BYTES]| (u64::from_le_bytes(member), FeatureLevel(level));
        Self { levels: records.iter().take(MAX_NODES).map(record).collect(), announced: BTreeSet::new() }
    }
}

/// [`KnownLevels`] and their snapshot.
pub(crate) struct StoredLevels {
    pub(crate) known: RwLock<KnownLevels>,
    /// The snapshot is older than `known`.
    pub(crate) is_unsaved: AtomicBool,
    /// Locked during a write: two writes of one snapshot must not overlap.
    snapshots: Mutex<Snapshots>,
}

impl StoredLevels {
    /// An unreadable snapshot is not an error: the nodes announce their levels again.
    pub(crate) fn load(snapshots: Snapshots) -> Self {
        let stored = snapshots.load(NAME).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the stored feature levels of the other nodes");
            None
        });
        let known = stored.map(|stored| KnownLevels::decode(&stored.contents)).unwrap_or_default();
        Self { known: RwLock::new(known), is_unsaved: AtomicBool::new(false), snapshots: Mutex::new(snapshots) }
    }

    /// Writes the snapshot. Blocks.
    pub(crate) fn save(&self) {
        let snapshots = self.snapshots.lock();
        let bytes = self.known.read().encode();
        if let Err(error) = snapshots.store(NAME, &[bytes.into()]) {
            tracing::debug!(%error, "cannot store the feature levels of the other nodes; will retry");
            self.is_unsaved.store(true, Ordering::Release);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_fills_in_for_an_absent_member_but_never_overrides_its_announcement() {
        let mut known = KnownLevels::default();
        let reported = [(2, FeatureLevel::CURRENT), (9, FeatureLevel::CURRENT)];
        assert!(known.update(1, FeatureLevel::CURRENT, &reported, |member| member < 9));
        assert_eq!((known.of(2), known.of(9)), (FeatureLevel::CURRENT, FeatureLevel::BASE));
        assert!(!known.update(1, FeatureLevel::CURRENT, &[(2, FeatureLevel::STREAMS)], |_| true));

        assert!(known.update(2, FeatureLevel::STREAMS, &[], |_| true));
        assert!(!known.update(1, FeatureLevel::CURRENT, &reported[..1], |_| true));
        assert_eq!(known.of(2), FeatureLevel::STREAMS);
        assert_eq!(KnownLevels::decode(&known.encode()).list(), known.list());
    }

    #[test]
    fn a_refused_node_does_not_lower_the_level() {
        let (mut known, required) = (KnownLevels::default(), FeatureLevel::PARTIAL_REPLICATION);
        known.update(1, FeatureLevel::CURRENT, &[], |_| true);
        known.update(2, FeatureLevel::STREAMS, &[], |_| true);
        known.update(3, required, &[], |_| true);
        assert_eq!(known.lowest([1].into_iter(), &[1, 2], FeatureLevel::BASE), FeatureLevel::CURRENT);
        assert_eq!(known.lowest([1, 3].into_iter(), &[1, 2], required), required);
        assert_eq!(known.lowest([1, 3].into_iter(), &[1, 2], FeatureLevel::BASE), FeatureLevel::STREAMS);
        assert_eq!(known.lowest([1, 2].into_iter(), &[1], required), FeatureLevel::STREAMS);
    }

    #[test]
    fn removed_nodes_do_not_accumulate() {
        let mut known = KnownLevels::default();
        for sender in 1..=3 * MAX_NODES as u64 {
            known.update(sender, FeatureLevel::CURRENT, &[], |member| member == 1);
            assert!(known.list().len() <= MAX_NODES);
        }
        assert_eq!(known.of(1), FeatureLevel::CURRENT);
    }
}
