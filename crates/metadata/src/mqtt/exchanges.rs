//! What sessions need to complete their QoS 2 exchanges after a node failure. It requires `FeatureLevel::EXACTLY_ONCE`.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use queue::PublishId;

use super::Message;

/// The largest assigned message. It fits into a metadata change.
const MAX_ASSIGNMENT_BYTES: u64 = 1_000_000;
/// The total size of the assigned messages of a virtual host. Every node holds them in memory.
const MAX_ASSIGNED_BYTES: u64 = 64 << 20;
/// The allowance for the fixed fields of an assignment and its claim.
const ASSIGNMENT_OVERHEAD_BYTES: u64 = 200;

/// A message in a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueuePosition {
    /// The queue's ID.
    pub queue: u64,
    /// The message's sequence number.
    pub sequence: u64,
    /// The checksum of its topic and payload. A queue can reuse sequence numbers after it has lost the end of its log.
    pub checksum: u32,
}

/// A message from the client that some of its queues may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingPublish {
    /// Its packet identifier.
    pub packet_id: u16,
    /// The checksum of its topic and payload. A client that has lost its state can reuse the packet identifier.
    pub checksum: u32,
    /// The identifier by which the shards recognize it.
    pub id: PublishId,
}

/// A message of a shared subscription that belongs to one session until its PUBREC.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// Its packet identifier.
    pub packet_id: u16,
    /// Its position in the shared queue.
    pub position: QueuePosition,
    /// The topic name.
    pub topic: Box<str>,
    /// The RETAIN flag.
    pub retain: bool,
    /// The message, as it is sent.
    pub message: Message,
}

impl Assignment {
    fn bytes(&self) -> u64 {
        self.message.bytes_with(&self.topic) + ASSIGNMENT_OVERHEAD_BYTES
    }
}

/// The part of a session's QoS 2 state that each save replaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The messages from the client that are not confirmed yet.
    pub pending: Box<[PendingPublish]>,
    /// The messages that the client has received and that their queues may deliver again, oldest first.
    pub delivered: Box<[QueuePosition]>,
}

/// The unfinished QoS 2 exchanges of a session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionExchanges {
    /// The state of the last save.
    pub progress: Progress,
    /// The assigned messages, oldest first.
    pub assigned: Vec<Assignment>,
}

impl SessionExchanges {
    fn claims(&self) -> impl Iterator<Item = QueuePosition> {
        self.progress.delivered.iter().copied().chain(self.assigned.iter().map(|assignment| assignment.position))
    }
}

/// The unfinished QoS 2 exchanges of a virtual host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exchanges {
    /// By client identifier. Each has a session, and none is empty.
    sessions: BTreeMap<Box<str>, SessionExchanges>,
    /// How often each position occurs in `sessions`.
    claims: BTreeMap<QueuePosition, u32>,
    assigned_bytes: u64,
}

impl Exchanges {
    /// The exchanges of a session.
    #[must_use]
    pub fn of(&self, client_id: &str) -> Option<&SessionExchanges> {
        self.sessions.get(client_id)
    }

    /// Whether a session has received or stored this message. Another delivery of it is a duplicate.
    #[must_use]
    pub fn is_claimed(&self, position: QueuePosition) -> bool {
        self.claims.contains_key(&position)
    }

    /// Whether the limits allow an assignment. Concurrent assignments can exceed the total by what is in flight.
    #[must_use]
    pub fn has_room_for(&self, assignment: &Assignment) -> bool {
        assignment.bytes() <= MAX_ASSIGNMENT_BYTES && self.assigned_bytes + assignment.bytes() <= MAX_ASSIGNED_BYTES
    }

    pub(super) fn sessions(&self) -> impl Iterator<Item = (&str, &SessionExchanges)> {
        self.sessions.iter().map(|(client_id, exchanges)| (&**client_id, exchanges))
    }

    pub(super) fn assign(&mut self, client_id: &str, assignment: Assignment) {
        *self.claims.entry(assignment.position).or_default() += 1;
        self.assigned_bytes += assignment.bytes();
        self.sessions.entry(client_id.into()).or_default().assigned.push(assignment);
    }

    /// Replaces the progress of a session, and keeps only the assignments at the positions `kept`, which are sorted.
    pub(super) fn save(&mut self, client_id: &str, progress: Progress, kept: &[QueuePosition]) {
        let mut exchanges = SessionExchanges { progress, ..self.remove(client_id) };
        exchanges.assigned.retain(|assignment| kept.binary_search(&assignment.position).is_ok());
        exchanges.claims().for_each(|position| *self.claims.entry(position).or_default() += 1);
        self.assigned_bytes += exchanges.assigned.iter().map(Assignment::bytes).sum::<u64>();
        if exchanges != SessionExchanges::default() {
            self.sessions.insert(client_id.into(), exchanges);
        }
    }

    pub(super) fn remove(&mut self, client_id: &str) -> SessionExchanges {
        let exchanges = self.sessions.remove(client_id).unwrap_or_default();
        for position in exchanges.claims() {
            match self.claims.entry(position) {
                Entry::Occupied(count) if *count.get() == 1 => _ = count.remove(),
                count => _ = count.and_modify(|count| *count -= 1),
            }
        }
        self.assigned_bytes -= exchanges.assigned.iter().map(Assignment::bytes).sum::<u64>();
        exchanges
    }
}
