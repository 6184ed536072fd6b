//! Feature negotiation: which messages and operations the other nodes can decode.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use cluster::MemberId;
use inboxes::FeatureLevel;
use runtime::background;

use super::stored_levels::KnownLevels;
use super::{PeerState, Peers};

/// The feature levels that apply to the whole cluster. They are read without a lock.
#[derive(Default)]
pub(super) struct LowestLevels {
    /// The lowest level among the members, and the other nodes that can vote or become members.
    common: AtomicU8,
    /// The lowest level with which the cluster admits a node.
    admission: AtomicU8,
}

impl Peers {
    /// The last known level of each other node, by raw member ID.
    pub(crate) fn known_levels(&self) -> Vec<(u64, FeatureLevel)> {
        self.levels.known.read().list()
    }

    /// Whether this node has ever been connected to another member.
    pub(crate) fn has_met_peers(&self) -> bool {
        !self.known_levels().is_empty()
    }

    /// Whether a node has this level. Check it before sending a message that older nodes cannot decode.
    ///
    /// A node announces its level in the first message of each link. For a node that is down, the last known level counts.
    pub fn peer_supports(&self, member: MemberId, level: FeatureLevel) -> bool {
        member == self.me || self.levels.known.read().of(member.raw()) >= level
    }

    /// Whether every member has this level, including members that are down. Check it before proposing a log entry that older nodes cannot
    /// decode. The answer is `false` until the members are known. Costs one atomic load.
    ///
    /// Nodes can answer differently at the same moment, so the effect of applying an entry must never depend on the answer.
    pub fn all_support(&self, level: FeatureLevel) -> bool {
        !self.has_links() || FeatureLevel(self.lowest_levels.common.load(Ordering::Acquire)) >= level
    }

    /// Whether a member, or a removed one that can still vote, has announced a lower level. An unknown level does not count.
    pub fn has_member_known_below(&self, level: FeatureLevel) -> bool {
        self.has_current_member_known_below(level) || self.leaving_below(level).is_some()
    }

    fn has_current_member_known_below(&self, level: FeatureLevel) -> bool {
        let nodes = self.member_records();
        let known = self.levels.known.read();
        nodes.keys().any(|member| *member != self.me.raw() && known.is_below(*member, level))
    }

    /// Whether a node has a lower level than every member. The cluster may then use features that the node lacks.
    pub fn is_below_all_members(&self, node: MemberId) -> bool {
        let level = self.levels.known.read().of(node.raw());
        level < FeatureLevel::CURRENT && !self.has_current_member_known_below(FeatureLevel(level.0 + 1))
    }

    /// The name of a member that is not known to have this level, or of a removed one that can still vote and lacks it.
    pub fn member_below(&self, level: FeatureLevel) -> Option<Box<str>> {
        self.current_member_below(level).or_else(|| {
            let node = self.leaving_below(level)?;
            let name = self.any_name(node).unwrap_or_else(|| node.to_string());
            Some(format!("{name} (removed, but still a replica)").into())
        })
    }

    /// The name of a member that is not known to have this level. Removed members do not count.
    pub fn current_member_below(&self, level: FeatureLevel) -> Option<Box<str>> {
        let nodes = self.member_records();
        let known = self.levels.known.read();
        let mut others = nodes.iter().filter(|(member, _)| **member != self.me.raw());
        others.find(|(member, _)| known.of(**member) < level).map(|(_, node)| node.name.clone())
    }

    /// A removed member that can still vote, and has announced a lower level.
    fn leaving_below(&self, level: FeatureLevel) -> Option<MemberId> {
        let leaving = self.leaving();
        let known = self.levels.known.read();
        leaving.into_iter().find(|node| self.is_removed_node_below(&known, node.raw(), level))
    }

    /// Whether a removed member keeps the cluster below `level`.
    ///
    /// An unknown level does not count, because the node may never connect again. It could then block its own replacement. Neither does a
    /// level that the cluster no longer admits: that node could block the recovery of the shards that it was lost with.
    fn is_removed_node_below(&self, known: &KnownLevels, node: u64, level: FeatureLevel) -> bool {
        known.is_below(node, level) && known.of(node) >= self.admission_level()
    }

    fn admission_level(&self) -> FeatureLevel {
        FeatureLevel(self.lowest_levels.admission.load(Ordering::Acquire))
    }

    /// Checks that every member can apply a change whose `setting` has a duration that does not fit into 32 bits.
    ///
    /// # Errors
    /// The reason, with the name of a node that must be upgraded first.
    pub fn check_long_duration(&self, setting: &str) -> Result<(), String> {
        let Some(node) = self.member_below(FeatureLevel::LONG_DURATIONS) else { return Ok(()) };
        Err(format!(
            "'{setting}' is above {}: node {node} runs a release that does not support longer durations, or has not connected yet",
            u32::MAX
        ))
    }

    /// Checks that every member accepts a value of `setting` that requires [`FeatureLevel::RELAXED_VALIDATION`].
    ///
    /// # Errors
    /// The reason, with the name of a node that must be upgraded first.
    pub fn check_relaxed_value(&self, setting: &str) -> Result<(), String> {
        let Some(node) = self.member_below(FeatureLevel::RELAXED_VALIDATION) else { return Ok(()) };
        Err(format!("node {node} runs a release that rejects this value of '{setting}', or has not connected yet"))
    }

    /// Checks that every member has the level that a feature requires.
    ///
    /// # Errors
    /// The reason, with the name of a node that must be upgraded first.
    pub fn require_level(&self, level: FeatureLevel, feature: &str) -> Result<(), String> {
        let Some(node) = self.member_below(level) else { return Ok(()) };
        Err(format!("node {node} runs a release that does not support {feature}, or has not connected yet"))
    }

    /// The name of a connected node below [`FeatureLevel::STREAMS`]. It cannot decode AMQP 1.0 messages or [`queue::Op::Pick`].
    pub fn earlier_node(&self) -> Option<Box<str>> {
        if self.all_support(FeatureLevel::STREAMS) {
            return None;
        }
        let is_earlier =
            |peer: &&PeerState| peer.has_announced() && !self.peer_supports(peer.member, FeatureLevel::STREAMS);
        self.list().iter().find(is_earlier).map(|peer| peer.name.as_str().into())
    }

    /// Records the levels in a node's status message.
    pub(crate) fn levels_received(&self, from: MemberId, level: FeatureLevel, others: &[(u64, FeatureLevel)]) {
        let changed = {
            let members = self.members.read();
            let is_member = |member| {
                member != self.me.raw() && (members.records().contains_key(&member) || members.is_leaving(member))
            };
            self.levels.known.write().update(from.raw(), level, others, is_member)
        };
        self.update_common_level();
        if self.levels.is_unsaved.swap(false, Ordering::AcqRel) || changed {
            let levels = Arc::clone(&self.levels);
            background::run(move || levels.save());
        }
    }

    /// Deletes the level of a node that belongs to another cluster.
    pub(crate) fn forget_level(&self, member: MemberId) {
        self.levels.known.write().remove(member.raw());
        self.update_common_level();
        let levels = Arc::clone(&self.levels);
        background::run(move || levels.save());
    }

    /// Records the lowest level with which the cluster admits a node, according to the applied metadata.
    pub fn set_admission_level(&self, level: FeatureLevel) {
        if self.lowest_levels.admission.swap(level.0, Ordering::AcqRel) != level.0 {
            self.update_common_level();
        }
    }

    /// Recomputes the lowest level.
    pub(super) fn update_common_level(&self) {
        let connected: Vec<u64> =
            self.states.read().iter().filter(|peer| peer.has_announced()).map(|peer| peer.member.raw()).collect();
        let members = self.members.read();
        let nodes = members.records();
        // The write lock orders concurrent updates.
        let known = self.levels.known.write();
        let is_counted = |node: &u64| self.is_removed_node_below(&known, *node, FeatureLevel::CURRENT);
        let leaving = members.leaving().map(MemberId::raw).filter(is_counted);
        let others = nodes.keys().copied().filter(|member| *member != self.me.raw()).chain(leaving);
        let own = if nodes.is_empty() { FeatureLevel::BASE } else { FeatureLevel::CURRENT };
        let lowest = known.lowest(others, &connected, self.admission_level()).min(own);
        self.lowest_levels.common.store(lowest.0, Ordering::Release);
    }
}

impl PeerState {
    /// The node is connected and has sent a status message.
    pub(crate) fn has_announced(&self) -> bool {
        self.is_up && self.incarnation != 0
    }
}
