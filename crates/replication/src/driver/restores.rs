//! Protects this node's log from leaders that were elected with the vote of a restored peer.

use std::sync::Arc;

use cluster::{MemberId, Node};
use inboxes::RunHistory;
use runtime::background;

use super::Cluster;

impl Cluster {
    /// Takes the run histories in a status message.
    pub(super) fn histories_received(&self, from: MemberId, histories: &[(u64, RunHistory)]) {
        let members = self.members();
        let is_member = |raw| members.iter().any(|member| member.raw() == raw);
        if let Some(member) = self.histories.receive(from.raw(), histories, is_member) {
            let peer = self.peers().into_iter().find(|peer| peer.member.raw() == member);
            let node = peer.map_or_else(|| member.to_string(), |peer| peer.name);
            tracing::warn!(node, "a peer runs on an older copy of its data directory");
        }
        if self.histories.has_restored_peer() {
            self.with(|node, _| node.distrust_leaders());
            if self.node.read().as_ref().is_some_and(Node::is_history_confirmed) {
                self.histories.accept_restore();
            }
        }
        if self.histories.take_unsaved() {
            let histories = Arc::clone(&self.histories);
            background::run_in(&self.runtime, move || histories.save());
        }
    }
}
