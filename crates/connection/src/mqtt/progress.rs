//! The connection's side of [`Progress`], which makes QoS 2 exactly once across a node failure.
//!
//! A message from the client gets a [`PublishId`], which is saved before the message is routed. Its retransmission has the same
//! identifier on any node, so each shard accepts only one copy.
//!
//! A message to the client is recorded with its PUBREC, and stays recorded until its queue has committed the acknowledgement.

use std::collections::BTreeMap;

use metadata::mqtt::{PendingPublish, Progress, QueuePosition};
use queue::{PublishId, PublishIdentity};

/// The most publishes, and the most deliveries, in a save. That keeps it below the size limit of a metadata change.
const MAX_SAVED: usize = 8192;
/// A connection cannot learn whether the last acknowledgements of its predecessors were committed. It keeps this many of their records
/// for each place in its window, which covers the messages in flight and several commits.
const INHERITED_PER_WINDOW: usize = 8;

/// The checksum that tells a retransmission from another message.
pub(super) fn checksum(topic: &str, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(topic.as_bytes()), payload)
}

/// How far the acknowledgement of a delivery is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Settlement {
    AwaitsNextSave,
    AwaitsCurrentSave,
    /// It is committed when this turn of the session is done.
    InTurn(u64),
    /// An earlier connection held the delivery.
    Unknown,
}

#[derive(Debug, Default)]
pub(super) struct ProgressTracker {
    pending: BTreeMap<u16, PendingPublish>,
    next_number: u64,
    /// The last committed save has no publish of this connection with a lower number.
    completed_below: u64,
    /// The same for the save in flight.
    saving_below: u64,
    /// Oldest first.
    delivered: Vec<(QueuePosition, Settlement)>,
}

impl ProgressTracker {
    pub(super) fn resumed(Progress { pending, delivered }: &Progress, max_window: u16) -> Self {
        let first = delivered.len().saturating_sub(INHERITED_PER_WINDOW * usize::from(max_window));
        Self {
            pending: pending.iter().map(|publish| (publish.packet_id, *publish)).collect(),
            delivered: delivered[first..].iter().map(|position| (*position, Settlement::Unknown)).collect(),
            ..Self::default()
        }
    }

    /// Gives a message from the client an identifier, unless it is a retransmission.
    pub(super) fn begin_publish(&mut self, connection: u64, packet_id: u16, checksum: u32) {
        match self.pending.get(&packet_id) {
            Some(pending) if pending.checksum == checksum => {}
            None if self.pending.len() >= MAX_SAVED => {}
            _ => {
                let id = PublishId { connection, number: self.next_number };
                self.next_number += 1;
                self.pending.insert(packet_id, PendingPublish { packet_id, checksum, id });
            }
        }
    }

    pub(super) fn pending_ids(&self) -> impl Iterator<Item = u16> {
        self.pending.keys().copied()
    }

    pub(super) fn identity(&self, connection: u64, packet_id: u16) -> Option<PublishIdentity> {
        let id = self.pending.get(&packet_id)?.id;
        Some(PublishIdentity {
            id,
            completed_below: if id.connection == connection { self.completed_below } else { 0 },
        })
    }

    /// The message is confirmed or refused. The next one with its packet identifier is another message.
    pub(super) fn end_publish(&mut self, packet_id: u16) {
        self.pending.remove(&packet_id);
    }

    /// Records a PUBREC. `is_held`: this connection acknowledges the delivery after the next save.
    pub(super) fn note_delivered(&mut self, position: QueuePosition, is_held: bool) {
        self.delivered.push((position, if is_held { Settlement::AwaitsNextSave } else { Settlement::Unknown }));
    }

    pub(super) fn begin_save(&mut self, connection: u64, is_turn_done: impl Fn(u64) -> bool) -> Progress {
        self.delivered.retain(|(_, settlement)| !matches!(*settlement, Settlement::InTurn(turn) if is_turn_done(turn)));
        self.delivered.drain(..self.delivered.len().saturating_sub(MAX_SAVED));
        self.advance(Settlement::AwaitsNextSave, Settlement::AwaitsCurrentSave);
        let own = self.pending.values().filter(|publish| publish.id.connection == connection);
        self.saving_below = own.map(|publish| publish.id.number).min().unwrap_or(self.next_number);
        Progress {
            pending: self.pending.values().copied().collect(),
            delivered: self.delivered.iter().map(|(position, _)| *position).collect(),
        }
    }

    /// The save is committed, and the acknowledgements that waited for it are in this turn of the session.
    pub(super) fn end_save(&mut self, turn: u64) {
        self.completed_below = self.saving_below;
        self.advance(Settlement::AwaitsCurrentSave, Settlement::InTurn(turn));
    }

    fn advance(&mut self, from: Settlement, to: Settlement) {
        self.delivered
            .iter_mut()
            .filter(|(_, settlement)| *settlement == from)
            .for_each(|(_, settlement)| *settlement = to);
    }
}
