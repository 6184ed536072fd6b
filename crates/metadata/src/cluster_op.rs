//! Changes of what lives in memory only, in a cluster.
//!
//! A node that is alone changes such things by itself. In a cluster all nodes have to know them, in the same order, so they go through the
//! metadata's log too; but they go with their *home*: the run of the node that made them. A run is the time from a start of a node to
//! its end, and has a number that is never used twice.
//!
//! | kind | | fields |
//! |---|---|---|
//! | 9 | declare exchange | as kind 1 |
//! | 10 | declare queue | as kind 7, then home (8), member (8), exclusive to the connection (8; 0: to none) |
//! | 11 | home gone | home (8) |
//! | 12 | nothing | |
//! | 14 | add node | member (8), name, address |
//! | 15 | remove node | member (8) |
//! | 30 | readmit node | member (8), its replacement (8) |

use amqp::FieldTable;
use bytes::BytesMut;
use topology::{ConnectionId, ExchangeKind};

use crate::mqtt::MqttOp;
use crate::op::{DeclareQueue, Input, Op, OpError, put_name};

pub(crate) const DECLARE_EXCHANGE: u8 = 9;
pub(crate) const DECLARE_QUEUE: u8 = 10;
const HOME_GONE: u8 = 11;
const NOTHING: u8 = 12;
const ADD_NODE: u8 = 14;
pub(crate) const REMOVE_NODE: u8 = 15;
pub(crate) const READMIT_NODE: u8 = 30;

/// Where something lives that lives in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct OwnerNode {
    /// The run of the node.
    pub run: u64,
    /// The node, as the cluster knows it.
    pub member: u64,
}

/// A node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRecord {
    /// Its name.
    pub name: Box<str>,
    /// Where the others reach it; empty while nobody knows.
    pub address: Box<str>,
}

/// A change that only a cluster writes.
#[derive(Clone, Debug, PartialEq)]
pub enum ClusterOp {
    /// Makes an exchange that does not survive a restart.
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
    /// Makes the record of a queue in memory.
    DeclareQueue {
        /// As of any queue. Its shard means nothing.
        declare: DeclareQueue,
        /// Where its messages are.
        home: OwnerNode,
        /// The connection that alone may use it.
        owner: Option<ConnectionId>,
    },
    /// A run of a node has ended: all that lived there is gone.
    OwnerGone {
        /// The run.
        run: u64,
    },
    /// A node belongs to the cluster from now on, and votes when it has everything; or it did before, and is reached elsewhere.
    AddNode {
        /// The node, as the cluster knows it.
        member: u64,
        /// What is known of it.
        node: NodeRecord,
    },
    /// A node does not belong to the cluster any more.
    RemoveNode {
        /// The node.
        member: u64,
    },
    /// A removed member takes over the name and address of its replacement, which is removed. It has no effect unless `member` is
    /// removed and `replacement` is a member. It requires `FeatureLevel::READMISSION`.
    ReadmitNode {
        /// The member that has returned with its data.
        member: u64,
        /// The member that the same node became on an empty data directory.
        replacement: u64,
    },
    /// A change of MQTT sessions, wills or retained messages.
    Mqtt(MqttOp),
    /// Nothing: who asked for it knows that all that was asked for before has taken effect.
    Nothing,
    /// What the decoder returns for a committed change that exceeds the nesting limit. Every replica skips it. It is encoded as [`ClusterOp::Nothing`].
    Rejected {
        /// Names the change and the limit, for the server log.
        reason: Box<str>,
    },
}

impl From<ClusterOp> for Op {
    fn from(change: ClusterOp) -> Self {
        Self::Cluster(Box::new(change))
    }
}

impl From<MqttOp> for Op {
    fn from(op: MqttOp) -> Self {
        ClusterOp::Mqtt(op).into()
    }
}

impl NodeRecord {
    /// Appends the record's bytes.
    pub fn encode(&self, out: &mut BytesMut) {
        put_name(&self.name, out);
        put_name(&self.address, out);
    }

    /// Reads a record. Fails if the bytes are none.
    pub fn decode(input: &mut Input<'_>) -> Result<Self, OpError> {
        Ok(Self { name: input.name()?, address: input.name()? })
    }
}

impl ClusterOp {
    pub(crate) fn kind(&self) -> u8 {
        match self {
            Self::DeclareExchange { .. } => DECLARE_EXCHANGE,
            Self::DeclareQueue { .. } => DECLARE_QUEUE,
            Self::OwnerGone { .. } => HOME_GONE,
            Self::Nothing | Self::Rejected { .. } => NOTHING,
            Self::AddNode { .. } => ADD_NODE,
            Self::RemoveNode { .. } => REMOVE_NODE,
            Self::ReadmitNode { .. } => READMIT_NODE,
            Self::Mqtt(op) => op.kind(),
        }
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::DeclareExchange { name, kind, auto_delete, internal, arguments } => {
                let (name, kind, arguments) = (name.clone(), *kind, arguments.clone());
                Op::DeclareExchange { name, kind, auto_delete: *auto_delete, internal: *internal, arguments }
                    .encode(out);
            }
            Self::DeclareQueue { declare, home, owner } => {
                Op::DeclareQueue(declare.clone()).encode(out);
                for number in [home.run, home.member, owner.map_or(0, |owner| owner.0)] {
                    out.extend_from_slice(&number.to_le_bytes());
                }
            }
            Self::OwnerGone { run } => out.extend_from_slice(&run.to_le_bytes()),
            Self::Mqtt(op) => op.encode(out),
            Self::Nothing | Self::Rejected { .. } => {}
            Self::AddNode { member, node } => {
                out.extend_from_slice(&member.to_le_bytes());
                node.encode(out);
            }
            Self::RemoveNode { member } => out.extend_from_slice(&member.to_le_bytes()),
            Self::ReadmitNode { member, replacement } => {
                out.extend_from_slice(&member.to_le_bytes());
                out.extend_from_slice(&replacement.to_le_bytes());
            }
        }
    }

    pub(crate) fn decode(kind: u8, input: &mut Input<'_>) -> Result<Self, OpError> {
        Ok(match kind {
            DECLARE_EXCHANGE => {
                let (name, kind, auto_delete, internal, arguments) = input.exchange()?;
                Self::DeclareExchange { name, kind, auto_delete, internal, arguments }
            }
            DECLARE_QUEUE => {
                let declare = input.queue()?;
                let home = OwnerNode { run: input.u64()?, member: input.u64()? };
                let owner = Some(input.u64()?).filter(|&owner| owner != 0).map(ConnectionId);
                Self::DeclareQueue { declare, home, owner }
            }
            HOME_GONE => Self::OwnerGone { run: input.u64()? },
            NOTHING => Self::Nothing,
            ADD_NODE => Self::AddNode { member: input.u64()?, node: NodeRecord::decode(input)? },
            REMOVE_NODE => Self::RemoveNode { member: input.u64()? },
            READMIT_NODE => Self::ReadmitNode { member: input.u64()?, replacement: input.u64()? },
            value => return Err(OpError::Unknown { what: "change type", value }),
        })
    }
}
