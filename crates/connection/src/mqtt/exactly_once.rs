//! The state of QoS 2 exchanges.
//!
//! A persistent session replicates the packet identifiers of unfinished exchanges. A packet that reports a change of them is held back until
//! that change is committed. One save is in flight at a time, and it covers all changes that were made before it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use metadata::mqtt::{Assignment, PacketIds, QueuePosition};
use mqtt::Ack;

use super::progress::ProgressTracker;

/// A packet that waits for a save, with the delivery tag to acknowledge then, or 0.
pub(super) type Gated = (Ack, u64);

/// Where a message to the client comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The session's own queue.
    Session,
    /// The queue of a shared subscription.
    Shared,
    /// Either queue, and the session stores a copy.
    Assigned,
}

/// An assigned message that this connection has not sent yet.
#[derive(Debug)]
pub(super) struct Unsent {
    pub(super) assignment: Assignment,
    pub(super) is_committed: bool,
    pub(super) is_resumed: bool,
}

#[derive(Debug, Default)]
pub(super) struct ExactlyOnce {
    /// Messages from the client that their queues have not confirmed yet. A node failure can still lose them.
    pub(super) unconfirmed: BTreeSet<u16>,
    /// Confirmed messages from the client, until PUBREL.
    pub(super) received: BTreeSet<u16>,
    /// The identifiers of earlier connections' unfinished publishes, until the client uses them in a PUBLISH.
    inherited: BTreeSet<u16>,
    /// Messages to the client, from PUBREC until PUBCOMP.
    pub(super) released: BTreeSet<u16>,
    /// The `released` identifiers of the previous connection, if it saved no progress. Their queue may deliver these messages again.
    pub(super) delivered_before: BTreeSet<u16>,
    /// Messages from queues to the client, until PUBREC.
    pub(super) unreceived: BTreeMap<u16, (QueuePosition, Origin)>,
    /// The identifiers of earlier connections' messages without a PUBREC, until the session's queue repeats or skips them.
    pub(super) interrupted: BTreeSet<u16>,
    /// The delivery tags of shared messages whose PUBREC waits for a save.
    pub(super) received_shared: BTreeSet<u64>,
    /// Oldest first.
    pub(super) unsent: VecDeque<Unsent>,
    pub(super) progress: ProgressTracker,
    /// The number of committed saves.
    pub(super) saves: u64,
    /// The packets that wait, oldest first.
    gated: VecDeque<Gated>,
    /// How many of them the save in flight covers.
    saving: Option<usize>,
    is_dirty: bool,
}

impl ExactlyOnce {
    pub(super) fn resumed(ids: &PacketIds, progress: Option<ProgressTracker>) -> Self {
        let released: BTreeSet<u16> = ids.released.iter().copied().collect();
        let received = ids.received.iter().copied().collect();
        let delivered_before = if progress.is_some() { BTreeSet::new() } else { released.clone() };
        let mut progress = progress.unwrap_or_default();
        // The previous connection can have received their confirms after its last save.
        ids.received.iter().for_each(|packet_id| progress.end_publish(*packet_id));
        let inherited = ids.received.iter().copied().chain(progress.pending_ids()).collect();
        Self { received, inherited, delivered_before, released, progress, ..Self::default() }
    }

    /// Ends an inherited exchange whose identifier arrives with a new message. After a restore, a recovery or a handover, the session
    /// can have exchanges that the client has completed.
    pub(super) fn check_inherited(&mut self, packet_id: u16, is_retransmission: bool) {
        if self.inherited.remove(&packet_id) && !is_retransmission {
            self.received.remove(&packet_id);
            self.progress.end_publish(packet_id);
        }
    }

    /// The sorted positions of the assigned messages.
    pub(super) fn assigned(&self) -> Box<[QueuePosition]> {
        let assigned = self.unreceived.values().filter(|(_, origin)| *origin == Origin::Assigned);
        let mut positions: Box<[_]> = assigned.map(|(position, _)| *position).collect();
        positions.sort_unstable();
        positions
    }

    /// Requests a save, and returns the value that `saves` has after its commit.
    pub(super) fn request_save(&mut self) -> u64 {
        self.is_dirty = true;
        self.saves + 1 + u64::from(self.saving.is_some())
    }

    pub(super) fn contains(&self, packet_id: u16) -> bool {
        self.received.contains(&packet_id) || self.unconfirmed.contains(&packet_id)
    }

    /// The number of messages from the client that await PUBREL.
    pub(super) fn unreleased(&self) -> usize {
        self.received.len() + self.unconfirmed.len()
    }

    pub(super) fn packet_ids(&self) -> PacketIds {
        PacketIds {
            received: self.received.iter().copied().collect(),
            released: self.released.iter().copied().collect(),
        }
    }

    /// Records a change, and holds back the packet that reports it.
    pub(super) fn changed(&mut self, packet: Option<Gated>) {
        self.is_dirty = true;
        self.gated.extend(packet);
    }

    pub(super) fn gated_packets(&self) -> usize {
        self.gated.len()
    }

    /// Returns whether a save must start now.
    pub(super) fn begin_save(&mut self) -> bool {
        let is_due = self.is_dirty && self.saving.is_none();
        if is_due {
            (self.is_dirty, self.saving) = (false, Some(self.gated.len()));
        }
        is_due
    }

    /// Returns the packets that may be sent now.
    pub(super) fn end_save(&mut self) -> Vec<Gated> {
        self.saves += 1;
        let packets: Vec<Gated> = self.gated.drain(..self.saving.take().unwrap_or(0)).collect();
        for (_, tag) in &packets {
            self.received_shared.remove(tag);
        }
        packets
    }
}
