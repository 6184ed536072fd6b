//! The client side of a shard, and the choice of the node to which it forwards.

use cluster::MemberId;
use inboxes::ShardSlot;
use storage::Term;

use crate::connections::{Disk, ShardConnections};
use crate::forwarder::{Forwarder, Transport};

/// The shard's task owns it, so it outlives a replica.
pub(crate) struct Clients {
    pub(crate) forwarder: Forwarder,
    pub(crate) connections: ShardConnections,
    /// Some node has led since this node started.
    pub(crate) has_had_leader: bool,
    /// The highest term that is known to have a leader. It stays 0 for an in-memory shard.
    term: Term,
    /// The leader of that term, if it has announced itself. It overrides the local replica, which may have left the group.
    announced: Option<MemberId>,
}

impl Clients {
    pub(crate) fn new(slot: ShardSlot, incarnation: u64) -> Self {
        let (forwarder, connections) = (Forwarder::new(slot, incarnation), ShardConnections::new(Disk::Remote));
        Self { forwarder, connections, has_had_leader: false, term: Term(0), announced: None }
    }

    /// The local replica knows the leader of this term.
    pub(crate) fn note_leader_term(&mut self, term: Term) {
        if term > self.term {
            (self.term, self.announced) = (term, None);
        }
    }

    /// Begins a session with the leader that the local replica follows, unless an announcement is at least as recent.
    pub(crate) fn follow(&mut self, leader: Option<MemberId>, transport: &impl Transport) {
        if self.announced.is_none() || self.announced != self.forwarder.leader() {
            self.connect(self.announced.or(leader), transport);
        }
    }

    /// Begins a session with the leader of the highest known term.
    pub(crate) fn connect(&mut self, leader: Option<MemberId>, transport: &impl Transport) {
        let term = (self.term > Term(0)).then_some(self.term.0);
        self.forwarder.connect(leader, term, &mut self.connections, transport);
    }

    /// Records the announcement of another node. Returns whether the forwarder needs a new session with it.
    pub(crate) fn note_announcement(&mut self, term: Term, leader: MemberId) -> bool {
        if term < self.term {
            return false;
        }
        (self.announced, self.has_had_leader) = (Some(leader), true);
        std::mem::replace(&mut self.term, term) < term || self.forwarder.leader() != self.announced
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{FakeNode, member};

    #[test]
    fn the_leader_of_the_highest_term_gets_one_session() {
        let (mut clients, node) = (Clients::new(ShardSlot::default(), 1), &FakeNode::default());
        assert!(clients.note_announcement(Term(5), member(2)));
        for outdated in [None, Some(member(3))] {
            clients.note_leader_term(Term(4));
            clients.follow(outdated, &node);
            assert_eq!((clients.forwarder.leader(), node.session.get()), (Some(member(2)), 1));
        }
        assert!(!clients.note_announcement(Term(5), member(2)) && !clients.note_announcement(Term(4), member(3)));
        assert!(clients.note_announcement(Term(6), member(2)), "a re-elected leader has lost its sessions");
        clients.note_leader_term(Term(7));
        clients.follow(Some(member(3)), &node);
        assert_eq!(clients.forwarder.leader(), Some(member(3)));
    }
}
