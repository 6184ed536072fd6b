//! The interface between a state machine and its Raft group.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster::{GroupView, Node, ProposeError, Proposed};
use inboxes::Payload;
use storage::{GroupId, Index};

use super::Groups;
use super::log_catch_up::compaction_index;
use super::turns::Handler;

/// One Raft group. Its events arrive in the mailbox of its state machine.
#[derive(Clone)]
pub struct GroupHandle {
    pub(super) groups: Arc<Groups>,
    pub(super) id: GroupId,
}

impl GroupHandle {
    /// The group's number.
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// See [`Groups::view`].
    pub fn view(&self) -> Option<GroupView> {
        self.groups.view(self.id)
    }

    /// See [`Node::matches_leader`].
    pub fn matches_leader(&self) -> bool {
        self.groups.inspect(|node| node.matches_leader(self.id)) == Some(true)
    }

    /// See [`Groups::has_lease`].
    pub fn has_lease(&self) -> bool {
        self.groups.has_lease(self.id)
    }

    /// Proposes entries in order until one is refused. Accepted entries are removed, and reported to `each`.
    pub fn propose(&self, entries: &mut VecDeque<Payload>, mut each: impl FnMut(Proposed)) -> Result<(), ProposeError> {
        let proposed = self.groups.with_group(self.id, Handler::Shard, |group, _| {
            while let Some(entry) = entries.front() {
                let Payload { messages, ops } = entry.clone();
                let bytes = messages.len() + ops.len();
                each(match messages.is_empty() {
                    true => group.propose(ops, Bytes::new())?,
                    false => group.propose(messages, ops)?,
                });
                self.groups.catch_up_limit.count_proposed(self.id, bytes);
                entries.pop_front();
            }
            Ok(())
        });
        proposed.unwrap_or(Err(ProposeError::NoGroup))
    }

    /// See [`Node::allow_append_batching`].
    pub fn allow_append_batching(&self, is_allowed: bool) {
        self.groups.inspect(|node| node.allow_append_batching(self.id, is_allowed));
    }

    /// Reports that the state machine has applied the entries up to this index.
    pub fn applied(&self, up_to: Index) {
        self.groups.with_group(self.id, Handler::Shard, |group, _| group.applied(up_to));
    }

    /// Lets the log drop the entries up to this index, which a stored snapshot covers.
    pub fn compact(&self, up_to: Index) {
        // The log requests compaction again for as long as it is too large.
        let must_free_space = self.groups.log.must_free_dead_space();
        let up_to = compaction_index(up_to, self.groups.delayed_follower_index(self.id), must_free_space);
        if must_free_space {
            self.groups.with_node(|node, _| node.abandon_outdated_snapshot(self.id, up_to));
        }
        self.groups.with_node(|node, now| node.compact(self.id, up_to, now));
    }

    /// Lets the log delete old files that only this group's uncommitted entries keep.
    pub fn rewrite_uncommitted(&self) {
        self.groups.with_node(|node, now| node.rewrite_uncommitted(self.id, now));
    }

    /// Answers [`cluster::Event::Superseded`].
    pub fn superseded_saved(&self, is_saved: bool) {
        self.groups.with_node(|node, _| node.superseded_saved(self.id, is_saved));
    }

    /// Calls the Raft node, for snapshot and leadership transfers. This blocks all groups.
    pub fn with_node<R>(&self, call: impl FnOnce(&mut Node, Duration) -> R) -> Option<R> {
        self.groups.with_node(call)
    }
}
