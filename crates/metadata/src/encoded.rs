//! The only way from a [`Change`] to the bytes of a log entry.
//!
//! Every replica decodes a committed entry, at once and at each start, so an entry that cannot be decoded would stop the whole cluster. A change is
//! therefore validated and decoded once before it is proposed, whichever protocol it came from.

use amqp::{CheckedTable, Exception, LimitError, MAX_TABLE_BYTES, Name, ReplyCode};
use bytes::{Bytes, BytesMut};

use crate::cluster_op::ClusterOp;
use crate::mqtt::{MAX_RETAINED_MESSAGE_BYTES, MqttOp};
use crate::op::{Binding, Change, Changes, Op};

/// Largest encoded change, in bytes: the largest table with room for the other fields. It also bounds changes without a table, such as permissions.
const MAX_CHANGE_BYTES: usize = MAX_TABLE_BYTES + 4096;

/// An encoded change that is known to decode.
#[derive(Clone, Debug)]
pub struct EncodedChange(Bytes);

impl EncodedChange {
    /// Validates and encodes a change.
    ///
    /// # Errors
    /// 406 if a name or table exceeds its limit.
    pub fn new(change: &Change) -> Result<Self, Exception> {
        let refused = |text: String| Exception::new(ReplyCode::PreconditionFailed, text, change.op.method());
        check_limits(change).map_err(|error| refused(error.to_string()))?;
        let mut out = BytesMut::new();
        change.encode(&mut out);
        let is_retained = matches!(&change.op, Op::Cluster(op) if matches!(**op, ClusterOp::Mqtt(MqttOp::Retain { .. } | MqttOp::TryRetain { .. } | MqttOp::Fenced { .. })));
        let (bytes, max) = (out.len(), MAX_CHANGE_BYTES + if is_retained { MAX_RETAINED_MESSAGE_BYTES } else { 0 });
        if bytes > max {
            return Err(refused(format!("change of {bytes} bytes exceeds the maximum of {max} bytes")));
        }
        Changes(&out).try_for_each(|decoded| decoded.map(drop)).map_err(|error| refused(error.to_string()))?;
        Ok(Self(out.freeze()))
    }

    /// The bytes, with their length in front.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

fn check_limits(change: &Change) -> Result<(), LimitError> {
    let names: &[&str] = match &change.op {
        Op::DeclareExchange { name, .. } | Op::DeleteExchange { name, .. } => &[name],
        Op::BindQueue(binding) | Op::UnbindQueue(binding) | Op::BindExchange(binding) | Op::UnbindExchange(binding) => {
            let Binding { destination, source, routing_key, .. } = binding;
            &[destination, source, routing_key]
        }
        Op::DeclareQueue(declare) | Op::RecreateQueue { declare, .. } => &[&declare.name],
        Op::DeclareDelays { exchange, .. } => &[exchange],
        Op::Cluster(op) => match &**op {
            ClusterOp::DeclareExchange { name, .. } => &[name],
            ClusterOp::DeclareQueue { declare, .. } => &[&declare.name],
            ClusterOp::AddNode { node, .. } => &[&node.name, &node.address],
            ClusterOp::OwnerGone { .. }
            | ClusterOp::RemoveNode { .. }
            | ClusterOp::ReadmitNode { .. }
            | ClusterOp::Mqtt(_)
            | ClusterOp::Nothing
            | ClusterOp::Rejected { .. } => &[],
        },
        Op::DeleteQueue { .. } | Op::Admin(_) => &[],
    };
    Name::check(&change.vhost)?;
    names.iter().try_for_each(|name| Name::check(name))?;
    match change.op.arguments().map(CheckedTable::check) {
        // Earlier releases had no limit on values, and their bindings can be removed.
        Some(Err(LimitError::TooManyValues)) if change.op.is_removal() => Ok(()),
        checked => checked.unwrap_or(Ok(())),
    }
}
