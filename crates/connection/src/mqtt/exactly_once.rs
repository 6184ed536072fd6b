//! The state of QoS 2 exchanges.
//!
//! A persistent session replicates the packet identifiers of unfinished exchanges. A packet that reports a change of them is held back until
//! that change is committed. One save is in flight at a time, and it covers all changes that were made before it.

use std::collections::{BTreeSet, VecDeque};

use metadata::mqtt::PacketIds;
use mqtt::Ack;

/// A packet that waits for a save, with the delivery tag to acknowledge then, or 0.
pub(super) type Gated = (Ack, u64);

#[derive(Debug, Default)]
pub(super) struct ExactlyOnce {
    /// Messages from the client that their queues have not confirmed yet. They are not saved, because a node failure can still lose them.
    pub(super) unconfirmed: BTreeSet<u16>,
    /// Confirmed messages from the client, until PUBREL.
    pub(super) received: BTreeSet<u16>,
    /// Messages to the client, from PUBREC until PUBCOMP.
    pub(super) released: BTreeSet<u16>,
    /// The `released` identifiers of the previous connection. Their queue may deliver these messages again.
    pub(super) delivered_before: BTreeSet<u16>,
    /// The packets that wait, oldest first.
    gated: VecDeque<Gated>,
    /// How many of them the save in flight covers.
    saving: Option<usize>,
    is_dirty: bool,
}

impl ExactlyOnce {
    pub(super) fn resumed(ids: &PacketIds) -> Self {
        let released: BTreeSet<u16> = ids.released.iter().copied().collect();
        let received = ids.received.iter().copied().collect();
        Self { received, delivered_before: released.clone(), released, ..Self::default() }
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
        self.gated.drain(..self.saving.take().unwrap_or(0)).collect()
    }
}
