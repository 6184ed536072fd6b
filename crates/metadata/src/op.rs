//! The changes of what is durable, and how they are written.
//!
//! An *entry* of the metadata's log is a format version and changes, one after the other; a snapshot has the same changes behind a header
//! of its own ([`crate::snapshot`]). Integers are little-endian.
//!
//! | bytes | field of an entry |
//! |---|---|
//! | 1 | format version, 2 |
//! | .. | changes |
//!
//! | bytes | field of a change |
//! |---|---|
//! | 4 | length of all that follows |
//! | 1 | kind, as numbered below |
//! | 2 + .. | name of the virtual host, with its length in front |
//! | .. | the fields of the kind |
//!
//! | kind | | fields |
//! |---|---|---|
//! | 1 | declare exchange | name, type (0 direct, 1 fanout, 2 topic, 3 headers, and so on as in `KINDS`), flags (1 auto-delete, 2 internal), arguments |
//! | 2 | delete exchange | name, flags (1 only if unused) |
//! | 3 | bind queue | queue, exchange, key, arguments |
//! | 4 | unbind queue | queue, exchange, key, arguments |
//! | 5 | bind exchange | destination, source, key, arguments |
//! | 6 | unbind exchange | destination, source, key, arguments |
//! | 7 | declare queue | id (8), shard (4), name, flags (1 auto-delete), arguments |
//! | 8 | delete queue | id (8) |
//! | 13 | declare the queues of a delayed exchange | id of the first (8), shard (4), name of the exchange |
//! | 28 | recreate queue | id of the previous queue (8), then as kind 7 |
//!
//! Kinds 9 to 12, 14, 15 and 30 are in [`crate::cluster_op`], and only clusters write them; 16 to 27, 29 and 31 are in [`crate::admin_op`]; version 1 had none of
//! them. Kinds 32 to 45 are in [`crate::mqtt`].
//!
//! Names and keys have one byte of length in front. Arguments are a field table as on the wire: four bytes of length, big-endian,
//! then the entries. A change has no bytes behind its last field; an unknown kind, type or flag is refused, not passed over.

#[cfg(test)]
mod tests;

use amqp::table::{TableError, check_entries, encode_table};
use amqp::{FieldTable, LimitError, MethodId, RawTable};
use bytes::BytesMut;
use queue::QueueId;
use topology::{ExchangeKind, ShardId};

use crate::admin_op::{self, AdminOp};
use crate::cluster_op::{self, ClusterOp};
use crate::mqtt::{self, MqttOp};

/// Version of the entries that are written.
pub const ENTRY_FORMAT: u8 = 2;
/// The version without virtual hosts, users and parameters: virtual hosts came from the configuration.
pub(crate) const WITHOUT_VHOSTS: u8 = 1;

const DECLARE_DELAYS: u8 = 13;
const RECREATE_QUEUE: u8 = 28;

const AUTO_DELETE: u8 = 1;
const INTERNAL: u8 = 2;
const IF_UNUSED: u8 = 1;

/// The types of exchanges by their number.
const KINDS: [ExchangeKind; 11] = [
    ExchangeKind::Direct,
    ExchangeKind::Fanout,
    ExchangeKind::Topic,
    ExchangeKind::Headers,
    ExchangeKind::ConsistentHash,
    ExchangeKind::Random,
    ExchangeKind::LocalRandom,
    ExchangeKind::ModulusHash,
    ExchangeKind::RecentHistory,
    ExchangeKind::Delayed,
    ExchangeKind::Deduplication,
];

/// Why bytes are no changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OpError {
    /// Written by a later release.
    #[error("format {0} was written by a newer release; this release supports up to format {ENTRY_FORMAT}")]
    Newer(u8),
    /// The bytes end within a field, or go on after the last.
    #[error("invalid length")]
    Length,
    /// A number that stands for nothing.
    #[error("unknown {what}: {value}")]
    Unknown {
        /// Of what.
        what: &'static str,
        /// The number.
        value: u8,
    },
    /// A name that is not UTF-8.
    #[error("a name is not UTF-8")]
    Text,
    /// Arguments that are no field table.
    #[error("the arguments are not a valid field table")]
    Table,
    /// Arguments that exceed the nesting limit.
    #[error("{}", LimitError::TooDeep)]
    TooDeep,
    /// A password hash that is none.
    #[error("a password hash is malformed")]
    Password,
}

impl From<TableError> for OpError {
    fn from(error: TableError) -> Self {
        if error == TableError::TooDeep { Self::TooDeep } else { Self::Table }
    }
}

/// A change of a virtual host, or of what belongs to none.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    /// The virtual host's name; empty: none.
    pub vhost: Box<str>,
    /// What changes.
    pub op: Op,
}

/// What changes: a method of the exchange or queue class on durable things, with what the node added.
#[derive(Clone, Debug, PartialEq)]
pub enum Op {
    /// Makes a durable exchange.
    DeclareExchange {
        /// Its name.
        name: Box<str>,
        /// Its type.
        kind: ExchangeKind,
        /// Goes with its last binding as a source.
        auto_delete: bool,
        /// Clients cannot publish to it.
        internal: bool,
        /// Its arguments.
        arguments: FieldTable,
    },
    /// Removes a durable exchange and the bindings at both its ends.
    DeleteExchange {
        /// Its name.
        name: Box<str>,
        /// Only if it is the source of no durable binding.
        if_unused: bool,
    },
    /// Binds a durable queue to a durable exchange.
    BindQueue(Binding),
    /// Removes such a binding.
    UnbindQueue(Binding),
    /// Binds a durable exchange to another.
    BindExchange(Binding),
    /// Removes such a binding.
    UnbindExchange(Binding),
    /// Makes the record of a durable queue.
    DeclareQueue(DeclareQueue),
    /// Removes the record of a durable queue that its shard has removed, and the bindings to it.
    DeleteQueue {
        /// The queue.
        id: QueueId,
    },
    /// Deletes a queue, and declares a durable one of the same name that takes over its bindings and its pause. It is a plain
    /// declaration if the name is free, and has no effect if another queue has the name.
    RecreateQueue {
        /// The queue that is deleted.
        previous: QueueId,
        /// The new queue.
        declare: DeclareQueue,
    },
    /// Makes the queues in which the messages of a delayed exchange wait, unless they are there.
    DeclareDelays {
        /// The identity of the first one. Given when the change is written.
        id: QueueId,
        /// The durable shard that they live on. Given when the change is written.
        shard: ShardId,
        /// The name of the exchange.
        exchange: Box<str>,
    },
    /// A change of what lives in memory only, which clusters write.
    Cluster(Box<ClusterOp>),
    /// Anything else.
    Admin(Box<AdminOp>),
}

impl From<AdminOp> for Op {
    fn from(op: AdminOp) -> Self {
        Self::Admin(Box::new(op))
    }
}

/// A binding in a change.
#[derive(Clone, Debug, PartialEq)]
pub struct Binding {
    /// The name of the queue or exchange that it leads to.
    pub destination: Box<str>,
    /// The name of the exchange that routes by it.
    pub source: Box<str>,
    /// The binding key.
    pub routing_key: Box<str>,
    /// Its arguments.
    pub arguments: FieldTable,
}

/// A durable queue in a change.
#[derive(Clone, Debug, PartialEq)]
pub struct DeclareQueue {
    /// Its identity, which follows from the place of the change in the log. Given when the change is written.
    pub id: QueueId,
    /// The durable shard that it lives on. Given when the change is written, and kept, so that a queue can live elsewhere than others
    /// that were made like it.
    pub shard: ShardId,
    /// Its name.
    pub name: Box<str>,
    /// Goes with its last consumer.
    pub auto_delete: bool,
    /// Its arguments.
    pub arguments: FieldTable,
}

impl Op {
    /// Whether it creates no definition. A full disk does not limit such changes.
    #[must_use]
    pub fn is_removal(&self) -> bool {
        match self {
            Self::DeleteExchange { .. } | Self::UnbindQueue(_) | Self::UnbindExchange(_) | Self::DeleteQueue { .. } => {
                true
            }
            Self::Admin(op) => op.is_removal(),
            Self::Cluster(change) => {
                !matches!(**change, ClusterOp::DeclareExchange { .. } | ClusterOp::DeclareQueue { .. })
            }
            Self::DeclareExchange { .. }
            | Self::BindQueue(_)
            | Self::BindExchange(_)
            | Self::DeclareQueue(_)
            | Self::RecreateQueue { .. }
            | Self::DeclareDelays { .. } => false,
        }
    }
}

impl Op {
    /// The arguments that came with the method, if it has any.
    #[must_use]
    pub fn arguments(&self) -> Option<&FieldTable> {
        match self {
            Self::DeclareExchange { arguments, .. } => Some(arguments),
            Self::BindQueue(binding)
            | Self::UnbindQueue(binding)
            | Self::BindExchange(binding)
            | Self::UnbindExchange(binding) => Some(&binding.arguments),
            Self::DeclareQueue(declare) | Self::RecreateQueue { declare, .. } => Some(&declare.arguments),
            Self::Cluster(change) => match &**change {
                ClusterOp::DeclareExchange { arguments, .. } => Some(arguments),
                ClusterOp::DeclareQueue { declare, .. } => Some(&declare.arguments),
                _ => None,
            },
            Self::Admin(op) => match &**op {
                AdminOp::UpdateQueue { arguments, .. } => Some(arguments),
                _ => None,
            },
            Self::DeleteExchange { .. } | Self::DeleteQueue { .. } | Self::DeclareDelays { .. } => None,
        }
    }

    /// Name, identity and shard of the queue that it makes, if it makes one.
    #[must_use]
    pub fn new_queue(&self) -> Option<(&str, QueueId, ShardId)> {
        match self {
            Self::DeclareQueue(declare) | Self::RecreateQueue { declare, .. } => {
                Some((&declare.name, declare.id, declare.shard))
            }
            Self::DeclareDelays { id, shard, exchange } => Some((exchange, *id, *shard)),
            _ => None,
        }
    }

    /// The name of the durable or transient queue that it declares. Queue limits apply to these changes.
    #[must_use]
    pub fn declared_queue(&self) -> Option<&str> {
        match self {
            Self::DeclareQueue(declare) => Some(&declare.name),
            Self::Cluster(change) => match &**change {
                ClusterOp::DeclareQueue { declare, .. } => Some(&declare.name),
                _ => None,
            },
            _ => None,
        }
    }

    /// The method that asks for it.
    #[must_use]
    pub fn method(&self) -> MethodId {
        match self {
            Self::DeclareExchange { .. } | Self::DeclareDelays { .. } => MethodId::EXCHANGE_DECLARE,
            Self::DeleteExchange { .. } => MethodId::EXCHANGE_DELETE,
            Self::BindQueue(_) => MethodId::QUEUE_BIND,
            Self::UnbindQueue(_) => MethodId::QUEUE_UNBIND,
            Self::BindExchange(_) => MethodId::EXCHANGE_BIND,
            Self::UnbindExchange(_) => MethodId::EXCHANGE_UNBIND,
            Self::DeclareQueue(_) | Self::RecreateQueue { .. } => MethodId::QUEUE_DECLARE,
            Self::DeleteQueue { .. } => MethodId::QUEUE_DELETE,
            Self::Cluster(change) => match **change {
                ClusterOp::DeclareExchange { .. } => MethodId::EXCHANGE_DECLARE,
                ClusterOp::DeclareQueue { .. } => MethodId::QUEUE_DECLARE,
                _ => MethodId::NONE,
            },
            Self::Admin(_) => MethodId::NONE,
        }
    }
}

impl Change {
    /// Appends the change with its length.
    ///
    /// # Panics
    /// If a name is too long. Snapshots have decoded names only, and new changes go through [`EncodedChange::new`](crate::EncodedChange::new).
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        let start = out.len();
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&[self.op.kind()]);
        let length = u16::try_from(self.vhost.len()).expect("names of virtual hosts are short");
        out.extend_from_slice(&length.to_le_bytes());
        out.extend_from_slice(self.vhost.as_bytes());
        self.op.encode(out);
        let length = u32::try_from(out.len() - start - 4).expect("a method fits a frame, and a change the method");
        out[start..start + 4].copy_from_slice(&length.to_le_bytes());
    }
}

impl Op {
    fn kind(&self) -> u8 {
        match self {
            Self::DeclareExchange { .. } => 1,
            Self::DeleteExchange { .. } => 2,
            Self::BindQueue(_) => 3,
            Self::UnbindQueue(_) => 4,
            Self::BindExchange(_) => 5,
            Self::UnbindExchange(_) => 6,
            Self::DeclareQueue(_) => 7,
            Self::DeleteQueue { .. } => 8,
            Self::RecreateQueue { .. } => RECREATE_QUEUE,
            Self::DeclareDelays { .. } => DECLARE_DELAYS,
            Self::Cluster(change) => change.kind(),
            Self::Admin(op) => op.kind(),
        }
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::DeclareExchange { name, kind, auto_delete, internal, arguments } => {
                put_name(name, out);
                let number = KINDS.iter().position(|known| known == kind).expect("all types have a number");
                let flags = flag(*auto_delete, AUTO_DELETE) | flag(*internal, INTERNAL);
                out.extend_from_slice(&[u8::try_from(number).expect("the type count is small"), flags]);
                encode_table(arguments, out);
            }
            Self::DeleteExchange { name, if_unused } => {
                put_name(name, out);
                out.extend_from_slice(&[flag(*if_unused, IF_UNUSED)]);
            }
            Self::BindQueue(binding)
            | Self::UnbindQueue(binding)
            | Self::BindExchange(binding)
            | Self::UnbindExchange(binding) => {
                put_name(&binding.destination, out);
                put_name(&binding.source, out);
                put_name(&binding.routing_key, out);
                encode_table(&binding.arguments, out);
            }
            Self::DeclareQueue(declare) => declare.encode(out),
            Self::RecreateQueue { previous, declare } => {
                out.extend_from_slice(&previous.0.to_le_bytes());
                declare.encode(out);
            }
            Self::DeleteQueue { id } => out.extend_from_slice(&id.0.to_le_bytes()),
            Self::DeclareDelays { id, shard, exchange } => {
                out.extend_from_slice(&id.0.to_le_bytes());
                out.extend_from_slice(&shard.0.to_le_bytes());
                put_name(exchange, out);
            }
            Self::Cluster(change) => change.encode(out),
            Self::Admin(op) => op.encode(out),
        }
    }
}

impl DeclareQueue {
    fn encode(&self, out: &mut BytesMut) {
        out.extend_from_slice(&self.id.0.to_le_bytes());
        out.extend_from_slice(&self.shard.0.to_le_bytes());
        put_name(&self.name, out);
        out.extend_from_slice(&[flag(self.auto_delete, AUTO_DELETE)]);
        encode_table(&self.arguments, out);
    }
}

pub(crate) fn flag(set: bool, bit: u8) -> u8 {
    if set { bit } else { 0 }
}

pub(crate) fn put_name(name: &str, out: &mut BytesMut) {
    out.extend_from_slice(&[u8::try_from(name.len()).expect("names came as short strings")]);
    out.extend_from_slice(name.as_bytes());
}

/// Reads an entry. What memory it takes is bounded by the size of the entry.
///
/// # Errors
/// Says what is wrong first.
pub fn decode_entry(entry: &[u8]) -> Result<Vec<Change>, OpError> {
    let (&version, rest) = entry.split_first().ok_or(OpError::Length)?;
    check_format(version)?;
    Changes(rest).collect()
}

/// Refuses the formats of later releases, and 0, which no release writes.
pub(crate) fn check_format(version: u8) -> Result<(), OpError> {
    match version {
        WITHOUT_VHOSTS..=ENTRY_FORMAT => Ok(()),
        0 => Err(OpError::Unknown { what: "format", value: 0 }),
        newer => Err(OpError::Newer(newer)),
    }
}

/// Changes one after the other. Ends after the first that cannot be read.
#[derive(Clone, Debug)]
pub struct Changes<'a>(pub &'a [u8]);

impl Iterator for Changes<'_> {
    type Item = Result<Change, OpError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let mut input = Input(self.0);
        let change = input.u32().and_then(|length| {
            let bytes = input.take(length as usize)?;
            let mut change = Input(bytes);
            match decode_change(&mut change) {
                Err(OpError::TooDeep) => rejected(&mut Input(bytes)),
                Ok(_) if !change.0.is_empty() => Err(OpError::Length),
                decoded => decoded,
            }
        });
        self.0 = if change.is_ok() { input.0 } else { &[] };
        Some(change)
    }
}

/// Stands in for a change whose arguments exceed the nesting limit, which earlier releases could commit. No node ever applied such a change.
fn rejected(input: &mut Input<'_>) -> Result<Change, OpError> {
    let kind = input.u8()?;
    let vhost = input.vhost()?;
    let subject = match kind {
        1 | cluster_op::DECLARE_EXCHANGE => format!("declaration of exchange {:?}", input.name()?),
        7 | cluster_op::DECLARE_QUEUE => {
            let _place = (input.u64()?, input.u32()?);
            format!("declaration of queue {:?}", input.name()?)
        }
        _ => format!("binding of {:?} to exchange {:?}", input.name()?, input.name()?),
    };
    let reason = format!("{subject} in vhost {vhost:?}: {}", OpError::TooDeep).into();
    Ok(Change { vhost, op: ClusterOp::Rejected { reason }.into() })
}

fn decode_change(input: &mut Input<'_>) -> Result<Change, OpError> {
    let kind = input.u8()?;
    let vhost = input.vhost()?;
    let op = match kind {
        1 => {
            let (name, kind, auto_delete, internal, arguments) = input.exchange()?;
            Op::DeclareExchange { name, kind, auto_delete, internal, arguments }
        }
        2 => Op::DeleteExchange { name: input.name()?, if_unused: input.flags(IF_UNUSED)? != 0 },
        3 => Op::BindQueue(input.binding()?),
        4 => Op::UnbindQueue(input.binding()?),
        5 => Op::BindExchange(input.binding()?),
        6 => Op::UnbindExchange(input.binding()?),
        7 => Op::DeclareQueue(input.queue()?),
        8 => Op::DeleteQueue { id: QueueId(input.u64()?) },
        RECREATE_QUEUE => Op::RecreateQueue { previous: QueueId(input.u64()?), declare: input.queue()? },
        DECLARE_DELAYS => {
            Op::DeclareDelays { id: QueueId(input.u64()?), shard: ShardId(input.u32()?), exchange: input.name()? }
        }
        cluster_op::DECLARE_EXCHANGE..=cluster_op::REMOVE_NODE | cluster_op::READMIT_NODE => {
            ClusterOp::decode(kind, input)?.into()
        }
        mqtt::FIRST_KIND..=mqtt::LAST_KIND => MqttOp::decode(kind, input)?.into(),
        admin_op::FIRST_KIND.. => AdminOp::decode(kind, input)?.into(),
        value => return Err(OpError::Unknown { what: "change type", value }),
    };
    Ok(Change { vhost, op })
}

pub(crate) fn text(bytes: &[u8]) -> Result<Box<str>, OpError> {
    std::str::from_utf8(bytes).map(Into::into).map_err(|_| OpError::Text)
}

/// Fields read one after the other, with every length checked before it is used.
pub struct Input<'a>(pub &'a [u8]);

impl<'a> Input<'a> {
    pub(crate) fn take(&mut self, length: usize) -> Result<&'a [u8], OpError> {
        let (head, rest) = self.0.split_at_checked(length).ok_or(OpError::Length)?;
        self.0 = rest;
        Ok(head)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], OpError> {
        let (head, rest) = self.0.split_first_chunk::<N>().ok_or(OpError::Length)?;
        self.0 = rest;
        Ok(*head)
    }

    pub(crate) fn u8(&mut self) -> Result<u8, OpError> {
        Ok(self.array::<1>()?[0])
    }

    pub(crate) fn u32(&mut self) -> Result<u32, OpError> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    /// The next eight bytes as a number. Fails if there are fewer.
    pub fn u64(&mut self) -> Result<u64, OpError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    fn vhost(&mut self) -> Result<Box<str>, OpError> {
        let length = u16::from_le_bytes(self.array()?);
        text(self.take(usize::from(length))?)
    }

    pub(crate) fn name(&mut self) -> Result<Box<str>, OpError> {
        let length = self.u8()?;
        text(self.take(usize::from(length))?)
    }

    pub(crate) fn flags(&mut self, known: u8) -> Result<u8, OpError> {
        match self.u8()? {
            flags if flags & !known == 0 => Ok(flags),
            value => Err(OpError::Unknown { what: "flag", value }),
        }
    }

    pub(crate) fn table(&mut self) -> Result<FieldTable, OpError> {
        let length = u32::from_be_bytes(self.array()?);
        let entries = self.take(length as usize)?;
        check_entries(entries)?;
        Ok(RawTable::new(entries).to_table())
    }

    /// Name, type, auto-delete, internal, arguments.
    pub(crate) fn exchange(&mut self) -> Result<(Box<str>, ExchangeKind, bool, bool, FieldTable), OpError> {
        let name = self.name()?;
        let number = self.u8()?;
        let kind = KINDS.get(usize::from(number)).copied();
        let kind = kind.ok_or(OpError::Unknown { what: "exchange type", value: number })?;
        let flags = self.flags(AUTO_DELETE | INTERNAL)?;
        Ok((name, kind, flags & AUTO_DELETE != 0, flags & INTERNAL != 0, self.table()?))
    }

    pub(crate) fn queue(&mut self) -> Result<DeclareQueue, OpError> {
        Ok(DeclareQueue {
            id: QueueId(self.u64()?),
            shard: ShardId(self.u32()?),
            name: self.name()?,
            auto_delete: self.flags(AUTO_DELETE)? != 0,
            arguments: self.table()?,
        })
    }

    fn binding(&mut self) -> Result<Binding, OpError> {
        Ok(Binding {
            destination: self.name()?,
            source: self.name()?,
            routing_key: self.name()?,
            arguments: self.table()?,
        })
    }
}
