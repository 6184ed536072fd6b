//! Both sides of a snapshot transfer: ordering, flow control, retries and timeouts. The application defines the
//! contents.
//!
//! ```text
//! leader                                   receiver
//!   app:  offer_snapshot
//!   Offer ───────────────────────────────▶ app:  SnapshotOffered, accept_snapshot(have, offset)
//!   app:  PieceWanted(have)  ◀──────────── Accept
//!   app:  snapshot_piece
//!   Piece ───────────────────────────────▶ app:  SnapshotPiece, snapshot_stored
//!   more, within a window    ◀──────────── Stored
//!   ...                                    the last is stored: Raft replaces the log
//!   Raft resumes its appends  ◀─────────── Stored(done), and raft's own acknowledgement
//! ```

use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::Message;
use storage::{GroupId, Index, Term};

use super::{
    Node,
    transfer::{
        IDLE_TIMEOUT, MIN_BACKLOG_BYTES, OFFER_TTL, Offer, PIECE_BYTES, RETRY_INTERVAL, Receiving, SILENCE_TIMEOUT,
        STORE_RETRY_DELAY, Sending, WINDOW_BYTES,
    },
};
use crate::{
    event::{Event, SnapshotId},
    group::{self, Group},
    member::{Configuration, MemberId},
    wire::{self, SnapshotMessage},
};

impl Node {
    // ---- the sender's application
    // -------------------------------------------------------------------------------------

    /// Answers [`Event::SnapshotWanted`] with a snapshot at the applied `index`. The application keeps it until
    /// [`Event::SnapshotReleased`]. Returns `None` if it is no longer needed.
    pub fn offer_snapshot(&mut self, group: GroupId, index: Index, now: Duration) -> Option<SnapshotId> {
        self.transfers.wanted.remove(&group);
        let snapshot = self.group_mut(group)?.offer(index)?;
        self.transfers.offers.insert(group, Offer { snapshot, used_at: now });
        Some(snapshot)
    }

    /// Answers [`Event::PieceWanted`] with the bytes at `offset`. A stale or duplicate piece is ignored.
    pub fn snapshot_piece(
        &mut self,
        group: GroupId,
        to: MemberId,
        snapshot: SnapshotId,
        offset: u64,
        bytes: Bytes,
        last: bool,
    ) {
        let Some(sending) = self.transfers.sending.get_mut(&(group, to)) else { return };
        if sending.snapshot != snapshot || sending.sent != offset || !sending.piece_requested || sending.finished {
            return;
        }
        sending.piece_requested = false;
        sending.sent += bytes.len() as u64;
        sending.finished = last;
        let piece = SnapshotMessage::Piece { snapshot, offset, last, bytes };
        self.outputs.sends.push((to, wire::encode_snapshot(group, &piece)));
        self.request_piece(group, to);
    }

    /// The application cannot produce the snapshot on offer. Its transfers end, and [`Event::SnapshotWanted`] asks for a new one.
    pub fn abandon_snapshot(&mut self, group: GroupId, snapshot: SnapshotId) {
        if self.transfers.offers.get(&group).is_none_or(|offer| offer.snapshot != snapshot) {
            return;
        }
        self.release_offer(group);
        let sending = self.transfers.sending.keys().filter(|(of, _)| *of == group);
        let receivers: Vec<MemberId> = sending.map(|(_, to)| *to).collect();
        receivers.into_iter().for_each(|to| self.abort_sending(group, to));
    }

    /// Abandons the snapshot on offer if it keeps the log from being compacted up to `up_to`, and the group has a majority without
    /// its receivers. A transfer to a frozen disk or over a slow link could otherwise fill this node's disk, and so could an offer that outlasts its transfers.
    pub fn abandon_outdated_snapshot(&mut self, group: GroupId, up_to: Index) {
        let Some(snapshot) = self.transfers.offers.get(&group).map(|offer| offer.snapshot) else { return };
        let sending = self.transfers.sending.keys().filter(|(of, _)| *of == group);
        let receivers: Vec<MemberId> = sending.map(|(_, to)| *to).collect();
        let is_other = |voter| voter == self.me || self.peers.is_up(voter) && !receivers.contains(&voter);
        let has_majority = self.groups.get(&group).is_some_and(|it| it.lock().configuration().quorum(is_other));
        if snapshot.index < up_to && has_majority {
            self.abandon_snapshot(group, snapshot);
        }
    }

    pub(super) fn release_offer(&mut self, group: GroupId) {
        if let Some(offer) = self.transfers.offers.remove(&group) {
            self.with_group(group, |group, _| group.withdraw_offer());
            self.outputs.events.push((group, Event::SnapshotReleased { snapshot: offer.snapshot }));
        }
    }

    fn request_piece(&mut self, group: GroupId, to: MemberId) {
        let Some(sending) = self.transfers.sending.get_mut(&(group, to)) else { return };
        let full = sending.sent - sending.stored >= WINDOW_BYTES;
        if sending.piece_requested || sending.finished || !sending.accepted || full {
            return;
        }
        sending.piece_requested = true;
        let (snapshot, offset, have) = (sending.snapshot, sending.sent, sending.have.take());
        let event = Event::PieceWanted { to, snapshot, offset, max_bytes: PIECE_BYTES, have };
        self.outputs.events.push((group, event));
    }

    // ---- the receiver's application
    // -----------------------------------------------------------------------------------

    /// Answers [`Event::SnapshotOffered`]. An interrupted transfer of the same snapshot resumes at `offset`. `have`
    /// describes the data that the sender can omit, in at most 1 MiB.
    pub fn accept_snapshot(&mut self, group: GroupId, snapshot: SnapshotId, offset: u64, have: Bytes, now: Duration) {
        let Some(receiving) = self.transfers.receiving.get_mut(&group) else { return };
        if receiving.snapshot != snapshot || receiving.accepted {
            return;
        }
        (receiving.accepted, receiving.have) = (true, have);
        (receiving.received, receiving.stored) = (offset, offset);
        self.send_accept(group, now);
    }

    /// Acknowledges the bytes up to `offset`. The whole snapshot must be durable before its end is acknowledged.
    pub fn snapshot_stored(&mut self, group: GroupId, snapshot: SnapshotId, offset: u64, now: Duration) {
        let Some(receiving) = self.transfers.receiving.get_mut(&group) else { return };
        if receiving.snapshot != snapshot || offset < receiving.stored || offset > receiving.received {
            return;
        }
        receiving.stored = offset;
        receiving.active_at = now;
        if !receiving.complete || receiving.stored < receiving.received {
            let stored = SnapshotMessage::Stored { snapshot, offset, done: false };
            return self.outputs.sends.push((snapshot.maker, wire::encode_snapshot(group, &stored)));
        }
        if receiving.installing {
            return;
        }
        let (term, contents) = (receiving.term, receiving.contents.clone());
        receiving.installing = true;
        let taken = self.group_mut(group).is_some_and(|group| group.install(snapshot, term, contents));
        if !taken {
            self.drop_receiving(group);
            self.send_done(group, snapshot);
        }
    }

    /// The application cannot store the snapshot. After a delay, the transfer is dropped, and the leader's next offer starts it again.
    pub fn snapshot_store_failed(&mut self, group: GroupId, snapshot: SnapshotId, now: Duration) {
        let receiving = self.transfers.receiving.get_mut(&group);
        if let Some(receiving) = receiving.filter(|it| it.snapshot == snapshot && !it.installing) {
            (receiving.accepted, receiving.failed_at) = (false, Some(now));
        }
    }

    // ---- raft ---------------------------------------------------------------------------------------------------------

    /// Starts a transfer for Raft's `MsgSnapshot`.
    pub(super) fn send_snapshot(&mut self, group: GroupId, mut message: Message, now: Duration) {
        let Some(to) = MemberId::from_raw(message.to) else { return };
        let contents = message.take_snapshot();
        let (index, term) = (Index(contents.get_metadata().index), Term(contents.get_metadata().term));
        let snapshot = SnapshotId { index, term, maker: self.me };
        let known = self.transfers.offers.get_mut(&group).filter(|offer| offer.snapshot == snapshot);
        match known {
            Some(offer) => offer.used_at = now,
            None => return self.abort_sending(group, to),
        }
        let sending = Sending {
            snapshot,
            term: message.term,
            contents,
            accepted: false,
            have: None,
            sent: 0,
            stored: 0,
            piece_requested: false,
            finished: false,
            is_leader_reassigned: false,
            active_at: now,
            sent_at: now,
        };
        self.transfers.sending.insert((group, to), sending);
        self.send_offer(group, to);
    }

    pub(super) fn snapshot_installed(&mut self, group: GroupId, index: Index, now: Duration) {
        let Some(receiving) = self.transfers.receiving.get(&group) else { return };
        let snapshot = receiving.snapshot;
        if snapshot.index == index {
            self.transfers.receiving.remove(&group);
            self.send_done(group, snapshot);
        }
        self.balanced_at = now;
    }

    /// Only a leader sends snapshots.
    pub(super) fn stop_sending(&mut self, group: GroupId) {
        self.transfers.sending.retain(|(of, _), _| *of != group);
    }

    /// A group installs only the snapshot of its current leader. That leader may send log entries instead, which must not be applied
    /// beside a transfer.
    pub(super) fn drop_offer_of_former_leader(&mut self, group: GroupId, leader: MemberId) {
        let Some(term) = self.group_mut(group).map(|it| it.term()) else { return };
        let is_outdated = |it: &Receiving| it.snapshot.maker != leader && it.term < term && !it.installing;
        if self.transfers.receiving.get(&group).is_some_and(is_outdated) {
            self.drop_receiving(group);
        }
    }

    /// Drops an [`Event::SnapshotWanted`] if one is unanswered, or a snapshot is on offer.
    pub(super) fn filter_wanted(&mut self, now: Duration) {
        let (wanted, offers) = (&mut self.transfers.wanted, &self.transfers.offers);
        self.outputs.events.retain(|(group, event)| match event {
            Event::SnapshotWanted if wanted.contains_key(group) || offers.contains_key(group) => false,
            Event::SnapshotWanted => {
                wanted.insert(*group, now);
                true
            }
            _ => true,
        });
    }

    // ---- the peer -----------------------------------------------------------------------------------------------------

    pub(super) fn snapshot_message(&mut self, group: GroupId, peer: MemberId, message: SnapshotMessage, now: Duration) {
        match message {
            SnapshotMessage::Offer { snapshot, term, configuration, configured_at } => {
                let contents = group::make_snapshot(snapshot.index.0, snapshot.term.0, &configuration, configured_at);
                self.offered(group, snapshot, term, &configuration, contents, now);
            }
            SnapshotMessage::Accept { snapshot, offset, have } => {
                let Some(sending) = self.transfers.sending.get_mut(&(group, peer)) else { return };
                if sending.snapshot != snapshot {
                    return;
                }
                sending.active_at = now;
                // The missing pieces may still be queued. If they are lost, the receiver repeats its acceptance.
                if sending.accepted && self.peers.has_snapshot_backlog(peer) {
                    return;
                }
                sending.accepted = true;
                sending.have = Some(have);
                (sending.sent, sending.stored) = (offset, offset);
                (sending.piece_requested, sending.finished) = (false, false);
                self.request_piece(group, peer);
            }
            SnapshotMessage::Refuse { snapshot } => {
                if self.transfers.sending.get(&(group, peer)).is_some_and(|sending| sending.snapshot == snapshot) {
                    self.abort_sending(group, peer);
                    // A member that was removed and added again never accepts a snapshot from before its removal.
                    let outdated = self.group_mut(group).filter(|it| snapshot.index.0 < it.configured_at());
                    let Some(members) = outdated.map(|it| it.configuration().members()) else { return };
                    // A transfer to a removed or silent member would keep the snapshot on offer until its timeout. A transfer
                    // to a standby can last indefinitely, and must not delay a move.
                    let is_in_use = self.transfers.sending.iter().any(|((of, to), sending)| {
                        let is_active = now < sending.active_at + SILENCE_TIMEOUT;
                        *of == group && members.contains(to) && !self.standbys.contains(to) && is_active
                    });
                    if !is_in_use {
                        self.abandon_snapshot(group, snapshot);
                    }
                }
            }
            SnapshotMessage::Piece { snapshot, offset, last, bytes } => {
                let Some(receiving) = self.transfers.receiving.get_mut(&group) else { return };
                let next = receiving.snapshot == snapshot && receiving.received == offset;
                if !next || !receiving.accepted || receiving.complete {
                    return;
                }
                receiving.received += bytes.len() as u64;
                receiving.complete = last;
                receiving.active_at = now;
                self.outputs.events.push((group, Event::SnapshotPiece { snapshot, offset, bytes, last }));
            }
            SnapshotMessage::Stored { snapshot, offset, done } => {
                let Some(sending) = self.transfers.sending.get_mut(&(group, peer)) else { return };
                if sending.snapshot != snapshot || offset > sending.sent && !done {
                    return;
                }
                sending.stored = sending.stored.max(offset.min(sending.sent));
                sending.active_at = now;
                if done {
                    self.transfers.sending.remove(&(group, peer));
                    self.with_group(group, |group, _| group.snapshot_sent(peer, true));
                } else {
                    self.request_piece(group, peer);
                }
            }
        }
    }

    fn offered(
        &mut self,
        group: GroupId,
        snapshot: SnapshotId,
        term: u64,
        configuration: &Configuration,
        contents: raft::eraftpb::Snapshot,
        now: Duration,
    ) {
        let Some(member) = self.groups.get(&group).filter(|it| it.lock().is_of_own_epoch(term)) else { return };
        // A founder that is still applying its log can offer a snapshot of the previous epoch. A refusal makes it offer a newer one.
        let is_outdated = group::epoch_of(snapshot.term) < group::epoch_of(Term(term))
            || member.lock().removal_index().is_some_and(|it| snapshot.index.0 < it);
        let is_from_former_leader = term < member.lock().term();
        if is_outdated || is_from_former_leader || !configuration.contains(self.me) {
            return self.send_refusal(group, snapshot);
        }
        let checked = member.lock().check_snapshot_history(snapshot, term);
        if let Err(fault) = checked {
            self.with_group(group, |group, out| group.fail(fault, out));
            return self.send_refusal(group, snapshot);
        }
        if !member.lock().wants(snapshot) {
            return self.send_done(group, snapshot);
        }
        // The leader repeats its offer.
        if self.with_group(group, Group::may_replace_log) == Some(false) {
            return;
        }
        match self.transfers.receiving.get_mut(&group) {
            Some(receiving) if receiving.snapshot == snapshot => {
                // The leader's term may have changed, if it was elected again.
                receiving.term = term.max(receiving.term);
                receiving.active_at = now;
                if receiving.accepted && !receiving.installing {
                    self.send_accept(group, now);
                }
            }
            Some(receiving) if receiving.installing || receiving.term > term => self.send_refusal(group, snapshot),
            found => {
                if found.is_some() {
                    self.drop_receiving(group);
                }
                let receiving = Receiving {
                    snapshot,
                    term,
                    contents,
                    accepted: false,
                    have: Bytes::new(),
                    received: 0,
                    stored: 0,
                    complete: false,
                    installing: false,
                    failed_at: None,
                    active_at: now,
                    sent_at: now,
                };
                self.transfers.receiving.insert(group, receiving);
                self.outputs.events.push((group, Event::SnapshotOffered { snapshot }));
            }
        }
    }

    pub(super) fn drop_receiving(&mut self, group: GroupId) {
        if let Some(receiving) = self.transfers.receiving.remove(&group) {
            self.outputs.events.push((group, Event::SnapshotDropped { snapshot: receiving.snapshot }));
        }
    }

    fn abort_sending(&mut self, group: GroupId, to: MemberId) {
        self.transfers.sending.remove(&(group, to));
        self.with_group(group, |group, _| group.snapshot_sent(to, false));
    }

    // ---- links and time -----------------------------------------------------------------------------------------------

    /// Reports the bytes of snapshot messages in a peer's outbox. The driver calls it before it passes on a snapshot message of that peer.
    pub fn set_snapshot_backlog(&mut self, peer: MemberId, bytes: usize) {
        self.peers.set_snapshot_backlog(peer, bytes >= MIN_BACKLOG_BYTES);
    }

    pub(super) fn resume_transfers(&mut self, peer: MemberId, now: Duration) {
        let repeated: Vec<GroupId> = self.sending_to(peer);
        for group in repeated {
            if let Some(sending) = self.transfers.sending.get_mut(&(group, peer)) {
                sending.sent_at = now;
            }
            self.send_offer(group, peer);
        }
    }

    /// The pieces in flight are lost. The receiver reports its offset in response to the next offer.
    pub(super) fn pause_transfers(&mut self, peer: MemberId) {
        for group in self.sending_to(peer) {
            if let Some(sending) = self.transfers.sending.get_mut(&(group, peer)) {
                (sending.accepted, sending.piece_requested) = (false, false);
            }
        }
    }

    fn sending_to(&self, peer: MemberId) -> Vec<GroupId> {
        self.transfers.sending.keys().filter(|(_, to)| *to == peer).map(|(group, _)| *group).collect()
    }

    pub(super) fn poll_transfers(&mut self, now: Duration) {
        let waited = |since: Duration| now.saturating_sub(since);
        let mut repeated = Vec::new();
        let mut timed_out = Vec::new();
        for (&(group, to), sending) in &mut self.transfers.sending {
            if waited(sending.active_at) > IDLE_TIMEOUT {
                timed_out.push((group, to));
            } else if waited(sending.active_at) > RETRY_INTERVAL && waited(sending.sent_at) > RETRY_INTERVAL {
                // A message was lost. A repeated offer makes the receiver report its progress.
                sending.sent_at = now;
                repeated.push((group, to));
            }
            if let Some(offer) = self.transfers.offers.get_mut(&group) {
                offer.used_at = now;
            }
        }
        repeated.into_iter().for_each(|(group, to)| self.send_offer(group, to));
        timed_out.into_iter().for_each(|(group, to)| self.abort_sending(group, to));
        self.poll_receiving(now);
        let unused = self.transfers.offers.iter().filter(|(_, offer)| waited(offer.used_at) > OFFER_TTL);
        for group in unused.map(|(group, _)| *group).collect::<Vec<_>>() {
            self.release_offer(group);
        }
        self.transfers.wanted.retain(|_, since| waited(*since) <= IDLE_TIMEOUT);
    }

    fn poll_receiving(&mut self, now: Duration) {
        let waited = |since: Duration| now.saturating_sub(since);
        let open = self.transfers.receiving.iter().filter(|(_, receiving)| !receiving.installing);
        for group in open.map(|(group, _)| *group).collect::<Vec<_>>() {
            let Receiving { snapshot, accepted, complete, failed_at, active_at, sent_at, .. } =
                self.transfers.receiving[&group];
            // The log can have reached the snapshot's index.
            let is_overtaken = self.group_mut(group).is_some_and(|it| !it.wants(snapshot));
            if is_overtaken
                || waited(active_at) > IDLE_TIMEOUT
                || failed_at.is_some_and(|at| waited(at) > STORE_RETRY_DELAY)
            {
                self.drop_receiving(group);
            } else if accepted && !complete && waited(active_at.max(sent_at)) > RETRY_INTERVAL {
                // A piece or the acceptance was lost. The leader continues from the received offset.
                self.send_accept(group, now);
            }
        }
    }

    fn send_offer(&mut self, group: GroupId, to: MemberId) {
        let Some(sending) = self.transfers.sending.get(&(group, to)) else { return };
        // A repeated offer needs them too, because the receiver can have restarted.
        let probes = self.groups.get(&group).map(|it| it.lock().probes(to, sending.term)).unwrap_or_default();
        self.outputs.sends.extend(self.peers.encode(group, &probes));
        let message = SnapshotMessage::Offer {
            snapshot: sending.snapshot,
            term: sending.term,
            configuration: Configuration::from_raft(sending.contents.get_metadata().get_conf_state()),
            configured_at: group::configured_at(&sending.contents),
        };
        self.outputs.sends.push((to, wire::encode_snapshot(group, &message)));
    }

    fn send_accept(&mut self, group: GroupId, now: Duration) {
        let Some(receiving) = self.transfers.receiving.get_mut(&group) else { return };
        receiving.sent_at = now;
        let (snapshot, offset, have) = (receiving.snapshot, receiving.received, receiving.have.clone());
        let accept = SnapshotMessage::Accept { snapshot, offset, have };
        self.outputs.sends.push((snapshot.maker, wire::encode_snapshot(group, &accept)));
    }

    fn send_refusal(&mut self, group: GroupId, snapshot: SnapshotId) {
        let refuse = SnapshotMessage::Refuse { snapshot };
        self.outputs.sends.push((snapshot.maker, wire::encode_snapshot(group, &refuse)));
    }

    fn send_done(&mut self, group: GroupId, snapshot: SnapshotId) {
        let done = SnapshotMessage::Stored { snapshot, offset: 0, done: true };
        self.outputs.sends.push((snapshot.maker, wire::encode_snapshot(group, &done)));
    }
}
