//! Limits on queues, for a cluster as a whole.
//!
//! A node refuses a declare that is too much by what it knows. Several that come at once, through several nodes, are each within the limit by that.
//! So the leader looks at what it proposes, with what is on its way: in the place of a declare that is too much it puts a change that changes nothing.
//! Who asked finds that its queue is not there, looks again, and refuses. All nodes apply the same entries, whatever their release.

use std::collections::BTreeSet;

use metadata::{Directory, Op};

use crate::settings::Limits;

/// Queues whose declares were proposed by this node and are not applied yet, by virtual host and name. Only queues under a limit are listed.
#[derive(Debug, Default)]
pub(super) struct DeclaredQueues(BTreeSet<(Box<str>, Box<str>)>);

impl DeclaredQueues {
    /// Whether a change may be proposed: any but the declare of a queue for which there is no room.
    pub(super) fn admit(&mut self, directory: &Directory, limits: Limits, vhost: &str, op: &Op) -> bool {
        let Some(name) = op.declared_queue() else { return true };
        let Some(found) = directory.vhost(vhost) else { return true };
        if limits.queues.or(found.limits().max_queues).is_none() {
            return true;
        }
        let queue = (Box::from(vhost), Box::from(name));
        if self.0.contains(&queue) || found.read().find_queue(name).is_some() {
            return true;
        }
        let on_their_way = self.0.iter().filter(|(other, _)| **other == *vhost).count();
        let of_vhost = (found.read().queue_count() + on_their_way) as u64;
        let has_room = found.limits().max_queues.is_none_or(|limit| of_vhost < limit)
            && limits.queues.is_none_or(|limit| directory.queue_count() + (self.0.len() as u64) < limit);
        if has_room {
            self.0.insert(queue);
        }
        has_room
    }

    /// A change has come back from the log.
    pub(super) fn applied(&mut self, vhost: &str, op: &Op) {
        if !self.0.is_empty()
            && let Some(name) = op.declared_queue()
        {
            self.0.remove(&(Box::from(vhost), Box::from(name)));
        }
    }

    /// Another node leads, or this one anew: what it had proposed may never come.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}
