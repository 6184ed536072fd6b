//! The changes of the MQTT state and their encoding. `docs/formats.md` lists the fields of each kind.

use bytes::{BufMut, Bytes, BytesMut};
use queue::PublishId;

use super::{
    Assignment, Fence, Message, Owner, PacketIds, PendingPublish, PendingWill, Progress, QueueHistory, QueuePosition,
    Retained, RetainedCursors, RetainedLimits, Session, SharedOptions, Will,
};
use crate::OwnerNode;
use crate::op::{Input, OpError, text};

pub(crate) const FIRST_KIND: u8 = 32;
pub(crate) const LAST_KIND: u8 = 51;

/// A change of the MQTT state. It requires `FeatureLevel::MQTT`.
///
/// An op that names a `connection` is ignored unless that connection owns the session. Times are milliseconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the description of each variant covers its fields")]
pub enum MqttOp {
    /// Creates or resumes a session. If another connection owns the session, that connection is evicted. The op then takes effect only
    /// with `force`, so that the other connection can store its final state first.
    Connect {
        client_id: Box<str>,
        owner: Owner,
        clean_start: bool,
        force: bool,
        expiry_secs: u32,
        will: Option<Will>,
        now_ms: u64,
    },
    /// Ends a connection and stores its final state. Without `packet_ids`, the stored ones remain.
    Disconnect {
        client_id: Box<str>,
        connection: u64,
        publishes_will: bool,
        had_queues: bool,
        expiry_secs: u32,
        packet_ids: Option<PacketIds>,
        now_ms: u64,
    },
    /// Replaces the QoS 2 state.
    SavePacketIds { client_id: Box<str>, connection: u64, packet_ids: PacketIds },
    /// Adds or replaces a shared subscription, or removes it if there are no options.
    Share { client_id: Box<str>, connection: u64, filter: Box<str>, options: Option<SharedOptions> },
    /// Ends all connections of a node incarnation.
    NodeDown { run: u64, now_ms: u64 },
    /// Removes expired sessions and retained messages.
    Expire { now_ms: u64 },
    /// Removes a pending will.
    WillPublished { client_id: Box<str>, connection: u64 },
    /// Replaces or removes the retained message of a topic. A message that exceeds the limits only removes its predecessor.
    Retain { topic: Box<str>, retained: Option<Retained>, limits: RetainedLimits },
    /// A session in a snapshot.
    RestoreSession { client_id: Box<str>, session: Session },
    /// A pending will in a snapshot.
    RestoreWill { client_id: Box<str>, connection: u64, will: PendingWill },
    /// Replaces the retained cursors of a session. A snapshot names no connection. It requires `FeatureLevel::RELAXED_VALIDATION`.
    SaveRetainedCursors { client_id: Box<str>, connection: Option<u64>, cursors: RetainedCursors },
    /// Records the user with whom a session is deleted, or in a snapshot the user of the connection's pending will.
    /// This op and the following ones require `FeatureLevel::EXACTLY_ONCE`.
    SetUser { client_id: Box<str>, connection: Option<u64>, user: Box<str> },
    /// Replaces the QoS 2 state. Only the assignments at the sorted positions `assigned` remain.
    SaveProgress {
        client_id: Box<str>,
        connection: Option<u64>,
        packet_ids: PacketIds,
        progress: Progress,
        assigned: Box<[QueuePosition]>,
    },
    /// Assigns a message of a shared subscription to a session, unless a session has claimed it.
    Assign { client_id: Box<str>, connection: Option<u64>, assignment: Assignment },
    /// Replaces the history of a session's queues. It requires `FeatureLevel::EXACTLY_ONCE`.
    SaveQueueHistory { client_id: Box<str>, connection: Option<u64>, history: QueueHistory },
    /// Replaces the packet identifiers of the QoS 2 messages from the session's queue that have no PUBREC.
    SaveInterrupted { client_id: Box<str>, connection: Option<u64>, packet_ids: Box<[u16]> },
    /// Records the Maximum Packet Size of a session's connection, until that ends.
    SetPacketLimit { client_id: Box<str>, connection: Option<u64>, max_bytes: u32 },
    /// Like [`Self::Retain`], but a message that exceeds the limits changes nothing.
    TryRetain { topic: Box<str>, retained: Option<Retained>, limits: RetainedLimits },
    /// An encoded change that takes effect only if `fence` holds for the client.
    Fenced { client_id: Box<str>, fence: Fence, change: Bytes },
    /// Records whether a session lacks subscriptions that its client expects. Setting that evicts its connection. It requires
    /// `FeatureLevel::INCOMPLETE_SESSIONS`.
    SetIncomplete { client_id: Box<str>, connection: Option<u64>, is_incomplete: bool },
}

/// A value with a binary encoding. Integers are little-endian.
trait Field: Sized {
    fn put(&self, out: &mut BytesMut);
    fn read(input: &mut Input<'_>) -> Result<Self, OpError>;
}

macro_rules! integer_fields {
    ($($integer:ty),*) => {$(
        impl Field for $integer {
            fn put(&self, out: &mut BytesMut) {
                out.put_slice(&self.to_le_bytes());
            }

            fn read(input: &mut Input<'_>) -> Result<Self, OpError> {
                input.array().map(Self::from_le_bytes)
            }
        }
    )*};
}

/// A struct is its fields in the listed order.
macro_rules! struct_fields {
    ($($name:ident { $($field:ident),* })*) => {$(
        impl Field for $name {
            fn put(&self, out: &mut BytesMut) {
                $(self.$field.put(out);)*
            }

            fn read(input: &mut Input<'_>) -> Result<Self, OpError> {
                Ok(Self { $($field: Field::read(input)?),* })
            }
        }
    )*};
}

/// An op is its fields in the listed order. Its kind is in the header of the change.
macro_rules! ops {
    ($($kind:literal $name:ident { $($field:ident),* })*) => {
        impl MqttOp {
            pub(crate) fn kind(&self) -> u8 {
                match self {
                    $(Self::$name { .. } => $kind,)*
                }
            }

            pub(crate) fn encode(&self, out: &mut BytesMut) {
                match self {
                    $(Self::$name { $($field),* } => { $($field.put(out);)* })*
                }
            }

            pub(crate) fn decode(kind: u8, input: &mut Input<'_>) -> Result<Self, OpError> {
                match kind {
                    $($kind => Ok(Self::$name { $($field: Field::read(input)?),* }),)*
                    value => Err(OpError::Unknown { what: "change type", value }),
                }
            }
        }
    };
}

integer_fields!(u8, u16, u32, u64);

struct_fields! {
    OwnerNode { run, member }
    Owner { connection, node }
    Message { qos, properties, payload }
    Retained { message, expires_at_ms }
    RetainedLimits { messages, bytes }
    Will { exchange, topic, message, retain, delay_secs }
    PendingWill { will, due_at_ms }
    PacketIds { received, released }
    SharedOptions { flags, id }
    PublishId { connection, number }
    PendingPublish { packet_id, checksum, id }
    QueuePosition { queue, sequence, checksum }
    Progress { pending, delivered }
    QueueHistory { is_imported, had_both }
    Assignment { packet_id, position, topic, retain, message }
    Session { owner, is_resumed, had_queues, expiry_secs, disconnected_at_ms, will, packet_ids, shared }
}

ops! {
    32 Connect { client_id, owner, clean_start, force, expiry_secs, will, now_ms }
    33 Disconnect { client_id, connection, publishes_will, had_queues, expiry_secs, packet_ids, now_ms }
    34 SavePacketIds { client_id, connection, packet_ids }
    35 Share { client_id, connection, filter, options }
    36 NodeDown { run, now_ms }
    37 Expire { now_ms }
    38 WillPublished { client_id, connection }
    39 Retain { topic, retained, limits }
    40 RestoreSession { client_id, session }
    41 RestoreWill { client_id, connection, will }
    42 SaveRetainedCursors { client_id, connection, cursors }
    43 SetUser { client_id, connection, user }
    44 SaveProgress { client_id, connection, packet_ids, progress, assigned }
    45 Assign { client_id, connection, assignment }
    46 SaveQueueHistory { client_id, connection, history }
    47 SaveInterrupted { client_id, connection, packet_ids }
    48 SetPacketLimit { client_id, connection, max_bytes }
    49 TryRetain { topic, retained, limits }
    50 Fenced { client_id, fence, change }
    51 SetIncomplete { client_id, connection, is_incomplete }
}

fn put_length(length: usize, out: &mut BytesMut) {
    u32::try_from(length).expect("the fields come from MQTT packets, which are smaller than 4 GiB").put(out);
}

fn read_bytes<'a>(input: &mut Input<'a>) -> Result<&'a [u8], OpError> {
    let length = input.u32()?;
    input.take(length as usize)
}

impl Field for bool {
    fn put(&self, out: &mut BytesMut) {
        out.put_u8(u8::from(*self));
    }

    fn read(input: &mut Input<'_>) -> Result<Self, OpError> {
        Ok(input.flags(1)? == 1)
    }
}

impl Field for Fence {
    fn put(&self, out: &mut BytesMut) {
        let (kind, value) = match *self {
            Self::NoSession => (0, None),
            Self::Owner(connection) => (1, Some(connection)),
            Self::OfflineSince(at_ms) => (2, Some(at_ms)),
            Self::Will(connection) => (3, Some(connection)),
        };
        out.put_u8(kind);
        value.iter().for_each(|value| value.put(out));
    }

    fn read(input: &mut Input<'_>) -> Result<Self, OpError> {
        match u8::read(input)? {
            0 => Ok(Self::NoSession),
            1 => u64::read(input).map(Self::Owner),
            2 => u64::read(input).map(Self::OfflineSince),
            3 => u64::read(input).map(Self::Will),
            value => Err(OpError::Unknown { what: "MQTT fence", value }),
        }
    }
}

impl Field for Bytes {
    fn put(&self, out: &mut BytesMut) {
        put_length(self.len(), out);
        out.put_slice(self);
    }

    fn read(input: &mut Input<'_>) -> Result<Self, OpError> {
        read_bytes(input).map(Self::copy_from_slice)
    }
}

impl Field for Box<str> {
    fn put(&self, out: &mut BytesMut) {
        put_length(self.len(), out);
        out.put_slice(self.as_bytes());
    }

    fn read(input: &mut Input<'_>) -> Result<Self, OpError> {
        text(read_bytes(input)?)
    }
}

impl Field for Box<Will> {
    fn put(&self, out: &mut BytesMut) {
        Will::put(self, out);
    }

    fn read(input: &mut Input<'_>) -> Result<Self, OpError> {
        Will::read(input).map(Self::new)
    }
}

impl<T: Field> Field for Option<T> {
    fn put(&self, out: &mut BytesMut) {
        self.is_some().put(out);
        self.iter().for_each(|value| value.put(out));
    }

    fn read(input: &mut Input<'_>) -> Result<Self, OpError> {
        bool::read(input)?.then(|| T::read(input)).transpose()
    }
}

impl<T: Field> Field for Box<[T]> {
    fn put(&self, out: &mut BytesMut) {
        put_length(self.len(), out);
        self.iter().for_each(|item| item.put(out));
    }

    fn read(input: &mut Input<'_>) -> Result<Self, OpError> {
        (0..input.u32()?).map(|_| T::read(input)).collect()
    }
}

impl<T: Field> Field for std::collections::BTreeMap<Box<str>, T> {
    fn put(&self, out: &mut BytesMut) {
        put_length(self.len(), out);
        for (filter, options) in self {
            filter.put(out);
            options.put(out);
        }
    }

    fn read(input: &mut Input<'_>) -> Result<Self, OpError> {
        let entries = (0..input.u32()?).map(|_| Ok((Field::read(input)?, Field::read(input)?)));
        let entries: Vec<(Box<str>, T)> = entries.collect::<Result<_, OpError>>()?;
        // Each value has exactly one encoding.
        if entries.is_sorted_by(|a, b| a.0 < b.0) { Ok(entries.into_iter().collect()) } else { Err(OpError::Length) }
    }
}
