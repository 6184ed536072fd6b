//! What is void after a restart need not wait for the disk, where no other node has to know it: declares of exclusive queues, above all, for which clients wait.
//!
//! The change is proposed like any other, and applied at once. When its entry is committed it comes again, and is passed over by its number. Should the node
//! die in between, nobody is there who has been told of it.

use cluster::Proposed;
use inboxes::Payload;
use metadata::{Change, ClusterOp, Op, is_durable};

use super::items::Items;
use super::{ReplicatedMetadata, mqtt};

impl ReplicatedMetadata {
    /// Applies an entry that was just proposed, if it is of that kind and all before it are applied.
    pub(super) fn apply_early(&mut self, proposed: &[Proposed], entries: &[Payload]) {
        let ([Proposed { index, .. }], [entry]) = (proposed, entries) else { return };
        let is_void = |items: Items<'_>| items.flatten().all(|(.., change)| self.is_void_after_restart(&change));
        if *index == self.state.applied.max(self.applied_early).next()
            && self.state.nodes.len() == 1
            && self.group.view().is_some_and(|view| view.configuration.members().len() == 1)
            && Items::new(&entry.ops).is_ok_and(is_void)
        {
            self.apply_entry(*index, &entry.ops);
            self.applied_early = *index;
            self.answers.give(*index);
        }
    }

    fn is_void_after_restart(&self, change: &Change) -> bool {
        match &change.op {
            Op::Cluster(op) => match &**op {
                ClusterOp::Nothing | ClusterOp::DeclareExchange { .. } | ClusterOp::DeclareQueue { .. } => true,
                ClusterOp::Mqtt(op) => {
                    self.shards.directory().vhost(&change.vhost).is_some_and(|vhost| mqtt::is_transient(&vhost, op))
                }
                _ => false,
            },
            Op::DeleteQueue { id } => !is_durable(*id),
            Op::BindQueue(binding) | Op::UnbindQueue(binding) => {
                self.shards.directory().vhost(&change.vhost).is_some_and(|vhost| {
                    vhost.read().find_queue(&binding.destination).is_some_and(|record| !record.durable)
                })
            }
            _ => false,
        }
    }
}
