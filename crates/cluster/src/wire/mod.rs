//! The wire format of inter-node messages. Integers are little-endian. `docs/formats.md` specifies the layout.
//!
//! Each message occupies one frame of an inter-node connection ([`crate::link`]). The connection supplies the message's length, its
//! sender and the negotiated version of this encoding.
//!
//! The decoder checks every count and length against the input, so the frame's size bounds its allocations. Payloads are slices of the
//! frame's buffer, not copies. The decoder checks only the syntax. The receiver validates the content: a group validates a Raft
//! message before it passes the message to the Raft library.

mod raft_message;
mod snapshot;

use bytes::{BufMut, Bytes, BytesMut};
use raft::eraftpb::{Message, MessageType};
use storage::GroupId;

use crate::{
    input::{Input, Malformed},
    member::MemberId,
};

pub use snapshot::{MAX_HAVE_BYTES, SnapshotMessage};

/// The version of this encoding.
pub const WIRE_VERSION: u16 = 1;

/// The largest inter-node message. It has room for a body of 512 MiB, which a node can have stored before it formed a cluster.
pub const MAX_MESSAGE_BYTES: usize = 544 << 20;

/// The maximum number of Raft messages in one frame. It allows several messages for each group of a node.
pub const MAX_BATCH: usize = 4096;

/// The group whose appends overtake those of other groups on a connection. It holds the metadata, without which a node serves no clients.
pub const PRIORITY_GROUP: GroupId = GroupId(0);

/// The traffic class of a message. A connection sends `Control` first, and divides the remaining bandwidth among the other classes.
/// Frames of one class keep their order, except for [`Outgoing::has_priority`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Class {
    /// Votes, heartbeats, acknowledgements and node statuses. They are small, and a delay causes timeouts.
    Control = 0,
    /// Raft appends (`AppendEntries`) that carry log entries, or must stay in order with them.
    Append = 1,
    /// Messages of the application above Raft: forwarded batches, deliveries and requests.
    User = 2,
    /// Snapshot transfers.
    Bulk = 3,
}

impl Class {
    /// All classes, in the order of their numbers.
    pub const ALL: [Class; 4] = [Class::Control, Class::Append, Class::User, Class::Bulk];

    /// The class with this number, or `None` if the number is unknown.
    pub fn from_raw(raw: u8) -> Option<Class> {
        Class::ALL.get(usize::from(raw)).copied()
    }
}

/// An encoded message that is ready to be sent.
#[derive(Clone, Debug)]
pub struct Outgoing {
    /// The traffic class, which determines the send priority.
    pub class: Class,
    /// The message overtakes the queued messages of its class that have no priority, within half of the bandwidth of the class.
    /// This flag is not transmitted.
    pub has_priority: bool,
    /// The buffers whose concatenation is the message. They are separate so that payloads are not copied.
    pub parts: Vec<Bytes>,
}

impl Outgoing {
    /// The size of the message in bytes.
    pub fn len(&self) -> usize {
        self.parts.iter().map(Bytes::len).sum()
    }

    /// Whether the message has no bytes.
    pub fn is_empty(&self) -> bool {
        self.parts.iter().all(Bytes::is_empty)
    }

    /// Whether [`encode_user`] has encoded the message, in any class.
    pub fn is_user(&self) -> bool {
        self.parts.first().and_then(|head| head.first()) == Some(&KIND_USER)
    }

    /// The message as one contiguous buffer. It copies the bytes if there are several parts.
    pub fn to_bytes(&self) -> Bytes {
        match &self.parts[..] {
            [one] => one.clone(),
            parts => parts.concat().into(),
        }
    }
}

/// The health that a node reports to its peers. A leader uses it to choose the target of a leadership transfer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node is stopping or in maintenance mode, and transfers its leaderships.
    pub draining: bool,
    /// The node's disk is slow or full, or was so recently.
    pub stalled: bool,
    /// The number of members with which the node can communicate in both directions, including itself. A node subtracts one if it
    /// should not lead, for example during its start. The value is at least 2, with two exceptions: [`Self::NOT_RECEIVING`], and 0 from
    /// a release that does not report it.
    pub reach: u8,
}

impl NodeStatus {
    /// The reach that tells the recipient that its messages do not arrive. Earlier releases send it when they receive from no peer.
    pub const NOT_RECEIVING: u8 = 1;

    /// Whether the node is fit to lead: it is neither draining nor stalled.
    pub fn is_good(self) -> bool {
        !self.draining && !self.stalled
    }
}

/// A decoded message from a peer.
#[derive(Clone, Debug, PartialEq)]
pub enum PeerMessage {
    /// A batch of Raft messages, each with the group that it is addressed to.
    Raft(Vec<(GroupId, Message)>),
    /// A step in the transfer of a group's snapshot.
    Snapshot(GroupId, SnapshotMessage),
    /// The peer's health.
    Status(NodeStatus),
    /// A message of the application above Raft. This crate does not interpret its bytes.
    User(Bytes),
}

// The first byte of a message identifies its type.
const KIND_RAFT: u8 = 1;
const KIND_SNAPSHOT: u8 = 2;
const KIND_STATUS: u8 = 3;
const KIND_USER: u8 = 4;

// A status is one byte: these two flags, and the reach.
const STATUS_DRAINING: u8 = 1;
const STATUS_STALLED: u8 = 2;
/// The reach occupies the bits above the flags. Earlier releases ignore those bits.
const REACH_SHIFT: u32 = 2;
const _: () = assert!(crate::member::MAX_MEMBERS < 1 << (u8::BITS - REACH_SHIFT));

/// Decodes a message that `from` sent to `to`.
///
/// # Errors
/// The bytes are not a valid message. The sender is incompatible or malicious, so the caller must close the connection.
pub fn decode(bytes: &Bytes, from: MemberId, to: MemberId) -> Result<PeerMessage, Malformed> {
    if bytes.len() > MAX_MESSAGE_BYTES {
        return Err(Malformed("too long"));
    }
    let mut input = Input::new(bytes);
    let message = match input.u8()? {
        KIND_RAFT => {
            let count = usize::from(input.u16()?);
            if count > MAX_BATCH || count * raft_message::LEAST_BYTES > input.len() {
                return Err(Malformed("message count exceeds the data"));
            }
            let messages = (0..count).map(|_| raft_message::decode(&mut input, bytes, from, to));
            PeerMessage::Raft(messages.collect::<Result<_, _>>()?)
        }
        KIND_SNAPSHOT => {
            let group = GroupId(input.u32()?);
            PeerMessage::Snapshot(group, SnapshotMessage::decode(&mut input, bytes, from)?)
        }
        KIND_STATUS => {
            let flags = input.u8()?;
            PeerMessage::Status(NodeStatus {
                draining: flags & STATUS_DRAINING != 0,
                stalled: flags & STATUS_STALLED != 0,
                reach: flags >> REACH_SHIFT,
            })
        }
        KIND_USER => {
            let length = input.len();
            PeerMessage::User(input.shared(length, bytes)?)
        }
        _ => return Err(Malformed("unknown message type")),
    };
    input.end()?;
    Ok(message)
}

/// Encodes a [`PeerMessage::Status`].
pub fn encode_status(status: NodeStatus) -> Outgoing {
    let flags = (u8::from(status.draining) * STATUS_DRAINING)
        | (u8::from(status.stalled) * STATUS_STALLED)
        | status.reach << REACH_SHIFT;
    Outgoing { class: Class::Control, has_priority: false, parts: vec![Bytes::from(vec![KIND_STATUS, flags])] }
}

/// Encodes a [`PeerMessage::User`] whose payload is the concatenation of `parts`.
pub fn encode_user(parts: impl IntoIterator<Item = Bytes>, class: Class) -> Outgoing {
    let head = Bytes::from_static(&[KIND_USER]);
    Outgoing { class, has_priority: false, parts: std::iter::once(head).chain(parts).collect() }
}

/// Encodes a [`PeerMessage::Snapshot`].
pub fn encode_snapshot(group: GroupId, message: &SnapshotMessage) -> Outgoing {
    let mut head = BytesMut::with_capacity(64);
    head.put_u8(KIND_SNAPSHOT);
    head.put_u32_le(group.0);
    let tail = message.encode(&mut head);
    let parts = std::iter::once(head.freeze()).chain(tail.filter(|tail| !tail.is_empty())).collect();
    Outgoing { class: Class::Bulk, has_priority: false, parts }
}

/// Builds one [`PeerMessage::Raft`] from the Raft messages for one peer and one traffic class.
#[derive(Debug)]
pub(crate) struct RaftBatch {
    /// The traffic class of all messages in the batch.
    class: Class,
    /// The batch has only appends of [`PRIORITY_GROUP`].
    has_priority: bool,
    /// The encoded bytes that follow `parts`. They move to `parts` when a message adds entry payloads.
    head: BytesMut,
    /// The completed buffers, in wire order: encoded headers, and the entry payloads that they describe.
    parts: Vec<Bytes>,
    /// The number of Raft messages. [`Self::finish`] writes it into the batch header.
    count: u16,
    /// The encoded size of the Raft messages, including their payloads.
    bytes: usize,
}

impl RaftBatch {
    pub(crate) fn new(class: Class) -> RaftBatch {
        let mut head = BytesMut::with_capacity(256);
        head.put_u8(KIND_RAFT);
        head.put_u16_le(0);
        RaftBatch { class, has_priority: class == Class::Append, head, parts: Vec::new(), count: 0, bytes: 0 }
    }

    /// The traffic class of a Raft message.
    pub(crate) fn class_of(message: &Message) -> Class {
        // A follower rejects an empty append that overtakes the entries before it, and the leader then resends them. The probes
        // that must precede a snapshot offer have no commit index.
        let follows_entries = message.get_msg_type() == MessageType::MsgAppend && message.commit != 0;
        if message.get_entries().is_empty() && !follows_entries { Class::Control } else { Class::Append }
    }

    /// Appends a Raft message of `group`. The caller checks [`Self::is_full`] first.
    pub(crate) fn add(&mut self, group: GroupId, message: &Message) {
        let before = self.head.len();
        let payloads = raft_message::encode(group, message, &mut self.head);
        self.bytes += self.head.len() - before;
        if !payloads.is_empty() {
            self.parts.push(self.head.split().freeze());
            self.bytes += payloads.iter().map(Bytes::len).sum::<usize>();
            self.parts.extend(payloads);
        }
        self.count += 1;
        self.has_priority &= group == PRIORITY_GROUP;
    }

    /// Whether a message with a payload of `next_bytes` needs a new batch. An empty batch accepts any size.
    pub(crate) fn is_full(&self, next_bytes: usize) -> bool {
        usize::from(self.count) >= MAX_BATCH || self.count > 0 && self.bytes + next_bytes > BATCH_BYTES
    }

    /// Completes the batch. Returns `None` if it is empty.
    pub(crate) fn finish(mut self) -> Option<Outgoing> {
        if self.count == 0 {
            return None;
        }
        if !self.head.is_empty() {
            self.parts.push(self.head.freeze());
        }
        let mut first = self.parts[0].to_vec();
        first[1..3].copy_from_slice(&self.count.to_le_bytes());
        self.parts[0] = first.into();
        Some(Outgoing { class: self.class, has_priority: self.has_priority, parts: self.parts })
    }
}

/// The size limit of a batch, which bounds the delay of the frames behind it. A single message can exceed it.
const BATCH_BYTES: usize = 1 << 20;

#[cfg(test)]
mod tests;
