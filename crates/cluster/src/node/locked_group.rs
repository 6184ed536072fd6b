//! The work of one group, beside that of others: as many cores can propose, replicate and commit as there are groups.
//!
//! Entries and their answers need nothing of the node but who is linked. What concerns more than its group (a change of role, a snapshot) is
//! *deferred* to the next [`Node::turn`], and so is all that follows it, so that events keep their order.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use raft::eraftpb::MessageType;
use storage::{GroupId, Index, Placed, Ticket};

use super::{Node, Outputs};
use crate::{
    error::ProposeError,
    event::{Event, Proposed},
    group::{Group, Output, Payload},
    member::MemberId,
    wire::PeerMessage,
};

/// What turns of single groups left for the node's. Each thread that leaves something makes that turn next.
#[derive(Default)]
pub(super) struct Deferred {
    has_any: AtomicBool,
    outputs: Mutex<Vec<(GroupId, Output)>>,
}

impl Deferred {
    pub(super) fn take(&mut self) -> Vec<(GroupId, Output)> {
        *self.has_any.get_mut() = false;
        std::mem::take(self.outputs.get_mut())
    }
}

/// A group that one thread has to itself. Ends with [`LockedGroup::turn`].
pub struct LockedGroup<'a> {
    node: &'a Node,
    id: GroupId,
    group: MutexGuard<'a, Group>,
    out: Output,
}

impl Node {
    /// Takes the lock of a group. `None`: there is no such group.
    pub fn lock_group(&self, id: GroupId) -> Option<LockedGroup<'_>> {
        Some(LockedGroup { node: self, id, group: self.groups.get(&id)?.lock(), out: Output::default() })
    }

    /// Whether [`Node::turn`] is due, before any other method that changes the node.
    pub fn has_deferred(&self) -> bool {
        self.deferred.has_any.load(Ordering::Acquire)
    }
}

impl PeerMessage {
    /// The group, if all of the message is Raft's and for the same one.
    pub fn sole_group(&self) -> Option<GroupId> {
        let Self::Raft(messages) = self else { return None };
        let (first, _) = messages.first()?;
        messages.iter().all(|(group, _)| group == first).then_some(*first)
    }

    /// Whether the message appends or acknowledges entries of a group that `is_wanted` accepts.
    pub fn replicates(&self, is_wanted: impl Fn(GroupId) -> bool) -> bool {
        let Self::Raft(messages) = self else { return false };
        let kinds = [MessageType::MsgAppend, MessageType::MsgAppendResponse];
        messages.iter().any(|(group, message)| is_wanted(*group) && kinds.contains(&message.get_msg_type()))
    }
}

impl LockedGroup<'_> {
    /// As [`Node::propose_with_tail`].
    ///
    /// # Errors
    /// Nothing was proposed.
    pub fn propose(&mut self, bytes: Bytes, tail: Bytes) -> Result<Proposed, ProposeError> {
        self.group.propose(Payload { bytes, tail })
    }

    /// As [`Node::written`].
    pub fn written(&mut self, up_to: Ticket, placed: &[Placed], now: Duration) {
        self.group.written(up_to, placed, now, &mut self.out);
    }

    /// As [`Node::applied`].
    pub fn applied(&mut self, index: Index) {
        self.group.set_applied(index);
    }

    /// As [`Node::receive_decoded`], for a message whose [`PeerMessage::sole_group`] this is.
    pub fn receive(&mut self, peer: MemberId, message: PeerMessage, now: Duration) {
        debug_assert_eq!(message.sole_group(), Some(self.id));
        self.node.peers.heard(peer, now);
        if let PeerMessage::Raft(messages) = message {
            messages.into_iter().for_each(|(_, message)| self.group.receive(message, now, &mut self.out));
        }
    }

    /// Works off what has come up. `carry_out` is called under the lock, unless all is deferred: see [`Node::has_deferred`].
    pub fn turn(self, now: Duration, carry_out: impl FnOnce(Outputs)) {
        let Self { node, id, mut group, mut out } = self;
        if group.is_dirty() {
            group.turn(now, &mut out);
        }
        let is_own_affair = out.events.iter().all(|event| matches!(event, Event::Committed { .. } | Event::Lease))
            && out.messages.iter().all(|message| message.get_msg_type() != MessageType::MsgSnapshot);
        if !is_own_affair || node.has_deferred() {
            node.deferred.outputs.lock().push((id, out));
            return node.deferred.has_any.store(true, Ordering::Release);
        }
        carry_out(Outputs {
            sends: node.peers.encode(id, &out.messages),
            events: out.events.into_iter().map(|event| (id, event)).collect(),
            fetches: out.fetches.into_iter().map(|fetch| (id, fetch)).collect(),
            user: Vec::new(),
        });
    }
}
