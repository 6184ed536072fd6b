//! The nodes that have not reported their consumers and unacknowledged messages in this term.
//!
//! The leader serves no client while it briefly waits for the connected ones. After that they are *late*, like the disconnected
//! nodes that are not considered dead yet. While any node is late, the queues postpone the decisions that need its report.

use std::collections::BTreeSet;

use cluster::MemberId;

use super::Environment;

/// How often the leader checks whether a late node is considered dead.
const POLL_MS: u64 = 100;

/// The missing reports, and the times until which the leader waits for them.
#[derive(Default)]
pub(super) struct Reports {
    /// The connected nodes. No client is served until it is empty.
    pub(super) awaited: BTreeSet<MemberId>,
    pub(super) awaited_until_ms: u64,
    /// All nodes that may have clients. It includes `awaited`.
    pub(super) late: BTreeSet<MemberId>,
    pub(super) late_until_ms: u64,
    /// The nodes whose link has ended, and that have neither reported again nor been declared dead.
    pub(super) disconnected: BTreeSet<MemberId>,
    /// When [`Self::expire`] is due. `None` once no node is late.
    pub(super) due_at_ms: Option<u64>,
    /// Since when no node is late, until a metadata lease covers that time and the queues stop waiting.
    pub(super) ended_at_ms: Option<u64>,
}

impl Reports {
    pub(super) fn received(&mut self, node: MemberId) {
        self.awaited.remove(&node);
        self.late.remove(&node);
        self.disconnected.remove(&node);
    }

    /// Makes the disconnected nodes late if this node may be the one that is cut off. Their clients can be waiting for its queues.
    /// Returns whether the queues must begin to wait.
    #[inline]
    pub(super) fn await_disconnected(&mut self, now_ms: u64, env: &impl Environment) -> bool {
        if self.disconnected.is_empty() || !env.may_be_cut_off() {
            return false;
        }
        self.late.append(&mut self.disconnected);
        self.due_at_ms.replace(now_ms).is_none()
    }

    /// Applies the timeouts, and forgets the dead nodes. Returns `true` once, when no node is late any more.
    pub(super) fn expire(&mut self, now_ms: u64, env: &impl Environment) -> bool {
        if self.due_at_ms.is_none() {
            return false;
        }
        if env.may_be_cut_off() {
            self.late_until_ms = self.late_until_ms.max(now_ms + POLL_MS);
        }
        self.late.retain(|&node| now_ms < self.late_until_ms && env.may_have_clients(node));
        self.awaited.retain(|node| now_ms < self.awaited_until_ms && self.late.contains(node));
        let until_ms = if self.awaited.is_empty() { self.late_until_ms } else { self.awaited_until_ms };
        self.due_at_ms = (!self.late.is_empty()).then(|| until_ms.min(now_ms + POLL_MS));
        self.late.is_empty()
    }
}
