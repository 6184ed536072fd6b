//! The client side of a shard, and the choice of the node to which it forwards.

use std::sync::atomic::Ordering;

use cluster::MemberId;
use inboxes::{Event, ShardSlot};
use storage::Term;

use crate::connections::{Disk, ShardConnections};
use crate::forwarder::{Forwarder, Transport};

const SHARD_RECOVERED: &str =
    "a queue or stream that this connection consumes from was recovered from the loss of its replicas";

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

    /// Leaders of earlier terms must not be used. Returns whether the term is new.
    pub(crate) fn note_leader_term(&mut self, term: Term) -> bool {
        let is_new = term > self.term;
        if is_new {
            (self.term, self.announced) = (term, None);
        }
        is_new
    }

    /// Closes the connections that have deliveries from before a recovery of the shard. A recovered queue can give their sequence
    /// numbers to new messages, which a late acknowledgement would remove. A stream consumer would skip the reused offsets.
    pub(crate) fn drop_deliveries_of_earlier_epoch(&mut self) {
        let epoch = cluster::epoch_of(self.term);
        if std::mem::replace(&mut self.connections.epoch, epoch) != epoch {
            for connection in self.forwarder.drop_deliveries() {
                if let Some(handle) = self.connections.local_handle(connection) {
                    handle.is_closed_in_bulk.store(true, Ordering::Relaxed);
                }
                self.connections.send(connection, Event::Close(SHARD_RECOVERED.into()));
            }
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
        self.drop_deliveries_of_earlier_epoch();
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
