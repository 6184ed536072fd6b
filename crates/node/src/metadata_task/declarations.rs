//! Selects the changes of a log entry that become visible together.
//!
//! Consecutive declarations and bindings in one virtual host are applied under one lock of its topology. The resulting state is the same
//! as if they were applied one by one, so the nodes of a cluster need not select the same changes.

use metadata::events::{Cause, NODE_USER};
use metadata::{Change, ClusterOp, Op};
use queue::QueueId;

use super::pending::Kept;

/// A change of a log entry that is about to be applied.
pub(super) struct Logged {
    pub(super) change: Change,
    /// The ID of a queue that the change creates.
    pub(super) id: QueueId,
    /// This incarnation of the node has proposed it.
    pub(super) is_own: bool,
    /// This node's request for it.
    pub(super) kept: Option<Kept>,
}

impl Logged {
    /// Whether `next` becomes visible together with this change.
    pub(super) fn is_applied_with(&self, next: &Self) -> bool {
        is_declaration(&self.change.op)
            && is_declaration(&next.change.op)
            && self.change.vhost == next.change.vhost
            && self.user() == next.user()
    }

    pub(super) fn cause(&self) -> Cause<'_> {
        self.user().map_or(Cause::Elsewhere, Cause::User)
    }

    /// The user that the events of the change name. `None`: another node publishes them.
    fn user(&self) -> Option<&str> {
        let reply_to = self.kept.as_ref().and_then(|kept| kept.reply_to.as_ref());
        self.is_own.then(|| reply_to.map_or(NODE_USER, |reply_to| reply_to.handle.user()))
    }
}

/// Whether a change only adds to a topology.
fn is_declaration(op: &Op) -> bool {
    match op {
        Op::DeclareExchange { .. }
        | Op::DeclareDelays { .. }
        | Op::DeclareQueue(_)
        | Op::BindQueue(_)
        | Op::BindExchange(_) => true,
        Op::Cluster(op) => matches!(**op, ClusterOp::DeclareExchange { .. } | ClusterOp::DeclareQueue { .. }),
        _ => false,
    }
}
