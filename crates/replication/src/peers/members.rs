//! Which nodes belong to the cluster.
//!
//! A *member* is a node that the applied metadata lists. A removal ends the membership at once, but the Raft groups release the node only
//! after its replacements have caught up. Until then it is *leaving*: it can vote, lead, have clients and hold the only intact copy of a message.

use std::collections::{BTreeMap, BTreeSet};

use cluster::MemberId;
use metadata::NodeRecord;

/// The members and the leaving nodes, by raw ID. No node is in both sets.
#[derive(Default)]
pub(super) struct Members {
    /// Empty until the metadata is known.
    current: BTreeMap<u64, NodeRecord>,
    /// The record is missing if the removal precedes the metadata snapshot from which this node started.
    leaving: BTreeMap<u64, Option<NodeRecord>>,
    /// The removed nodes that no group needs any more. `None` until a starting node has applied its committed metadata.
    pub(super) released: Option<BTreeSet<MemberId>>,
}

impl Members {
    pub(super) fn records(&self) -> &BTreeMap<u64, NodeRecord> {
        &self.current
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = MemberId> {
        self.current.keys().copied().filter_map(MemberId::from_raw)
    }

    pub(super) fn leaving(&self) -> impl Iterator<Item = MemberId> {
        self.leaving.keys().copied().filter_map(MemberId::from_raw)
    }

    pub(super) fn leaving_record(&self, node: MemberId) -> Option<&NodeRecord> {
        self.leaving.get(&node.raw())?.as_ref()
    }

    /// Whether a node is a member, or the members are unknown.
    pub(super) fn may_be_member(&self, node: MemberId) -> bool {
        self.current.is_empty() || self.current.contains_key(&node.raw())
    }

    pub(super) fn is_leaving(&self, node: u64) -> bool {
        self.leaving.contains_key(&node)
    }

    pub(super) fn set(&mut self, members: &BTreeMap<u64, NodeRecord>, leaving: &BTreeSet<u64>) {
        self.set_leaving(leaving);
        self.current.clone_from(members);
    }

    /// Returns whether the set has changed.
    pub(super) fn set_leaving(&mut self, nodes: &BTreeSet<u64>) -> bool {
        let is_changed = self.leaving.keys().ne(nodes);
        self.leaving.retain(|node, _| nodes.contains(node));
        for node in nodes {
            self.leaving.entry(*node).or_insert_with(|| self.current.get(node).cloned());
        }
        is_changed
    }
}
