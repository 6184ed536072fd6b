//! The link state and the status of each peer, and the messages that this turn has batched for it.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use raft::eraftpb::Message;
use storage::GroupId;

use crate::{
    member::MemberId,
    wire::{Class, NodeStatus, Outgoing, PRIORITY_GROUP, RaftBatch, encode_status},
};

#[derive(Debug, Default)]
struct Peer {
    /// The peer is connected.
    up: bool,
    status: NodeStatus,
    /// It is disconnected, and was draining when its connection ended.
    was_draining: bool,
    /// Since when it has been connected with a good status.
    good_since: Duration,
    /// When its last message arrived.
    heard_at: Mutex<Duration>,
    /// Nothing has arrived from it for an election timeout.
    is_silent: bool,
    /// Snapshot pieces were waiting in its outbox when its last snapshot message arrived.
    has_snapshot_backlog: bool,
    /// The last status that this node sent to it.
    sent_status: Option<NodeStatus>,
    batches: Batches,
}

/// The Raft messages for a peer in the current turn, by traffic class.
#[derive(Debug, Default)]
struct Batches {
    control: Option<RaftBatch>,
    /// The appends of [`PRIORITY_GROUP`].
    priority_append: Option<RaftBatch>,
    append: Option<RaftBatch>,
}

/// Every peer that has been connected.
#[derive(Debug, Default)]
pub(super) struct Peers(BTreeMap<MemberId, Peer>);

impl Peers {
    pub(super) fn up(&mut self, peer: MemberId, now: Duration) {
        let peer = self.0.entry(peer).or_default();
        *peer = Peer { up: true, good_since: now, heard_at: Mutex::new(now), ..Peer::default() };
    }

    pub(super) fn down(&mut self, peer: MemberId) {
        let was_draining = self.is_draining(peer) || self.was_draining(peer);
        self.0.insert(peer, Peer { was_draining, ..Peer::default() });
    }

    pub(super) fn is_up(&self, peer: MemberId) -> bool {
        self.0.get(&peer).is_some_and(|peer| peer.up)
    }

    pub(super) fn set_status(&mut self, peer: MemberId, status: NodeStatus, now: Duration) {
        if let Some(peer) = self.0.get_mut(&peer) {
            if !peer.status.is_good() && status.is_good() {
                peer.good_since = now;
            }
            peer.status = status;
        }
    }

    /// Whether a peer is connected, and neither drains nor has a stalled disk.
    pub(super) fn is_good(&self, peer: MemberId) -> bool {
        self.0.get(&peer).is_some_and(|peer| peer.up && peer.status.is_good())
    }

    /// Whether a peer is connected, and reports no stalled disk.
    pub(super) fn has_fast_disk(&self, peer: MemberId) -> bool {
        self.0.get(&peer).is_some_and(|peer| peer.up && !peer.status.stalled)
    }

    /// Restarts the time for which a peer has been able to lead.
    pub(super) fn restart_good_since(&mut self, peer: MemberId, now: Duration) {
        if let Some(peer) = self.0.get_mut(&peer) {
            peer.good_since = now;
        }
    }

    pub(super) fn set_snapshot_backlog(&mut self, peer: MemberId, has_backlog: bool) {
        if let Some(peer) = self.0.get_mut(&peer) {
            peer.has_snapshot_backlog = has_backlog;
        }
    }

    pub(super) fn has_snapshot_backlog(&self, peer: MemberId) -> bool {
        self.0.get(&peer).is_some_and(|peer| peer.has_snapshot_backlog)
    }

    /// Records the arrival of a message.
    pub(super) fn heard(&self, peer: MemberId, now: Duration) {
        if let Some(peer) = self.0.get(&peer) {
            *peer.heard_at.lock() = now;
        }
    }

    /// Marks the peers from which nothing has arrived since this time. A release that reports no reach sends no periodic status either.
    pub(super) fn mark_silent(&mut self, since: Duration) {
        for peer in self.0.values_mut() {
            peer.is_silent = peer.status.reach != 0 && *peer.heard_at.get_mut() < since;
        }
    }

    pub(super) fn is_silent(&self, peer: MemberId) -> bool {
        self.0.get(&peer).is_some_and(|peer| peer.up && peer.is_silent)
    }

    /// Whether messages pass in both directions.
    pub(super) fn is_reachable(&self, peer: MemberId) -> bool {
        self.0
            .get(&peer)
            .is_some_and(|peer| peer.up && !peer.is_silent && peer.status.reach != NodeStatus::NOT_RECEIVING)
    }

    /// Sends this node's status to the peers for which it has changed, or to all if `is_due`.
    pub(super) fn send_status(&mut self, status: NodeStatus, is_due: bool, sends: &mut Vec<(MemberId, Outgoing)>) {
        for (member, peer) in self.0.iter_mut().filter(|(_, peer)| peer.up) {
            let reach = if peer.is_silent { NodeStatus::NOT_RECEIVING } else { status.reach };
            let status = NodeStatus { reach, ..status };
            if peer.sent_status.replace(status) != Some(status) || is_due {
                sends.push((*member, encode_status(status)));
            }
        }
    }

    /// The reach that a peer has reported, or 0 if it is unknown.
    pub(super) fn reach(&self, peer: MemberId) -> u8 {
        self.0.get(&peer).filter(|peer| peer.up).map_or(0, |peer| peer.status.reach)
    }

    /// Whether a peer has at least this reach. A release that reports no reach is assumed to reach all members.
    pub(super) fn has_reach(&self, peer: MemberId, reach: u8) -> bool {
        self.reach(peer) == 0 || self.reach(peer) >= reach
    }

    /// The connected peers that report a stalled disk.
    pub(super) fn stalled(&self) -> impl Iterator<Item = MemberId> {
        self.0.iter().filter(|(_, peer)| peer.up && peer.status.stalled).map(|(member, _)| *member)
    }

    pub(super) fn is_draining(&self, peer: MemberId) -> bool {
        self.0.get(&peer).is_some_and(|peer| peer.up && peer.status.draining)
    }

    pub(super) fn was_draining(&self, peer: MemberId) -> bool {
        self.0.get(&peer).is_some_and(|peer| peer.was_draining)
    }

    /// How long a peer has been able to lead.
    pub(super) fn good_for(&self, peer: MemberId, now: Duration) -> Duration {
        self.0.get(&peer).map_or(Duration::ZERO, |peer| now.saturating_sub(peer.good_since))
    }

    /// Adds a Raft message to its receiver's batch. Without a connection it is dropped, which Raft tolerates.
    pub(super) fn add(&mut self, group: GroupId, message: &Message, sends: &mut Vec<(MemberId, Outgoing)>) {
        let Some(to) = MemberId::from_raw(message.to) else { return };
        let Some(peer) = self.0.get_mut(&to).filter(|peer| peer.up) else { return };
        peer.batches.add(to, group, message, sends);
    }

    /// Ends the turn, and emits the batches of each peer.
    pub(super) fn flush(&mut self, sends: &mut Vec<(MemberId, Outgoing)>) {
        self.0.iter_mut().for_each(|(member, peer)| peer.batches.flush(*member, sends));
    }

    /// Batches and emits the messages of a single group's turn.
    pub(super) fn encode(&self, group: GroupId, messages: &[Message]) -> Vec<(MemberId, Outgoing)> {
        let mut sends = Vec::new();
        for (&to, _) in self.0.iter().filter(|(_, peer)| peer.up) {
            let mut batches = Batches::default();
            for message in messages.iter().filter(|message| message.to == to.raw()) {
                batches.add(to, group, message, &mut sends);
            }
            batches.flush(to, &mut sends);
        }
        sends
    }
}

impl Batches {
    fn add(&mut self, to: MemberId, group: GroupId, message: &Message, sends: &mut Vec<(MemberId, Outgoing)>) {
        let class = RaftBatch::class_of(message);
        let batch = match class {
            Class::Control => &mut self.control,
            _ if group == PRIORITY_GROUP => &mut self.priority_append,
            _ => &mut self.append,
        };
        let bytes: usize = message.get_entries().iter().map(|entry| entry.data.len() + entry.context.len()).sum();
        if batch.as_ref().is_some_and(|batch| batch.is_full(bytes)) {
            sends.extend(batch.take().and_then(RaftBatch::finish).map(|outgoing| (to, outgoing)));
        }
        batch.get_or_insert_with(|| RaftBatch::new(class)).add(group, message);
    }

    fn flush(&mut self, to: MemberId, sends: &mut Vec<(MemberId, Outgoing)>) {
        let batches = [self.control.take(), self.priority_append.take(), self.append.take()].into_iter().flatten();
        sends.extend(batches.filter_map(RaftBatch::finish).map(|outgoing| (to, outgoing)));
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{EntryType, MessageType};

    use super::*;
    use crate::{
        group::raft_entry,
        link::{FRAGMENT_BYTES, Inbox, Outbox, OutboxLimits},
        wire::{PeerMessage, decode},
    };

    #[test]
    fn metadata_appends_overtake_a_full_queue_of_shard_appends_and_keep_their_order() {
        let (me, peer, shard) = (MemberId::of([1; 16]), MemberId::of([2; 16]), GroupId(1));
        let (mut outbox, mut inbox) = (Outbox::new(OutboxLimits([2500; 4])), Inbox::default());
        let mut send = |appends: &[(GroupId, u64)]| {
            let (mut batches, mut sends) = (Batches::default(), Vec::new());
            for &(group, index) in appends {
                let mut append = Message::default();
                append.set_msg_type(MessageType::MsgAppend);
                (append.term, append.log_term, append.index) = (1, 1, index);
                append.entries.push(raft_entry(
                    index + 1,
                    1,
                    EntryType::EntryNormal,
                    bytes::Bytes::from(vec![0; 1000]),
                ));
                batches.add(peer, group, &append, &mut sends);
            }
            batches.flush(peer, &mut sends);
            sends.into_iter().for_each(|(_, message)| assert!(outbox.push(message)));
            // The first message is still in transit after all calls.
            outbox.next_fragment(10).iter().for_each(|part| inbox.input(part));
        };
        send(&[(shard, 1)]);
        send(&[(shard, 2)]);
        send(&[(shard, 3), (PRIORITY_GROUP, 1)]);
        send(&[(PRIORITY_GROUP, 2)]);
        while outbox.waiting() > 0 {
            outbox.next_fragment(FRAGMENT_BYTES).iter().for_each(|part| inbox.input(part));
        }
        let mut arrived = Vec::new();
        while let Some((class, bytes)) = inbox.next_message().unwrap() {
            assert_eq!(class, Class::Append);
            let Ok(PeerMessage::Raft(appends)) = decode(&bytes, me, peer) else { panic!("not a Raft message") };
            arrived.extend(appends.iter().map(|(group, append)| (*group, append.index)));
        }
        assert_eq!(arrived, [(shard, 1), (PRIORITY_GROUP, 1), (PRIORITY_GROUP, 2), (shard, 2), (shard, 3)]);
    }
}
