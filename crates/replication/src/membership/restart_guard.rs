//! Protects committed entries after a restart, when this node's disk or a peer's may be out of date.
//!
//! The node waits a bounded time for all voters before its first elections. It also distrusts leaders that may have been
//! elected with the vote of a restored peer.

use std::sync::Arc;
use std::time::Duration;

use cluster::{ClusterError, GroupStart, MemberId, Node, StartRisk};
use durable::{Store, TRUNCATED, group_shard};
use parking_lot::Mutex;
use runtime::background;
use storage::{GroupId, Snapshots};

use super::move_guard::MoveGuard;
use super::run_histories::RunHistories;
use super::stored_formation::StoredFormation;
use crate::groups::Groups;
use crate::peers::Peers;
use crate::wire::RunHistory;

/// A node that truncated its log waits this many times as long. It has evidence of a loss, which a restart alone is not.
const TRUNCATED_LOG_FACTOR: u32 = 3;
/// The time for an election after the voter with the newest log has ended its own wait.
const ELECTION_MARGIN: Duration = Duration::from_secs(5);
/// Voters that start together report within this time, so a shorter wait is not logged.
const LOG_AFTER: Duration = Duration::from_secs(2);

/// A wait that is in progress.
struct VoterWait {
    /// Since when the voters that are present could have elected a leader.
    majority_since: Option<Duration>,
    is_logged: bool,
}

pub(crate) struct RestartGuard {
    peers: Arc<Peers>,
    groups: Arc<Groups>,
    snapshots: Snapshots,
    risk: StartRisk,
    histories: Arc<RunHistories>,
    /// Set from the opening of the groups until their first elections. Locked before the Raft groups.
    voter_wait: Mutex<Option<VoterWait>>,
    /// After a wait that has timed out: until when each group can elect only the newest log among its connected voters.
    newest_log_until: Mutex<Vec<(GroupId, Duration)>>,
}

impl RestartGuard {
    pub(super) fn new(groups: Arc<Groups>, store: &Store) -> Self {
        let (peers, snapshots) = (Arc::clone(groups.peers()), store.snapshots().clone());
        let risk = if store.has_truncated_log() { StartRisk::TruncatedLog } else { StartRisk::Restart };
        let histories = Arc::new(RunHistories::load(peers.me().raw(), snapshots.clone()));
        if peers.has_links() {
            histories.begin(peers.incarnation());
        }
        Self {
            peers,
            groups,
            snapshots,
            risk,
            histories,
            voter_wait: Mutex::default(),
            newest_log_until: Mutex::default(),
        }
    }

    /// Opens the groups, and restricts their first elections.
    pub(super) fn open_groups(&self, starts: &[GroupStart]) -> Result<(), ClusterError> {
        let mut voter_wait = self.voter_wait.lock();
        self.groups.open(starts, move |node| {
            node.await_voters(Some(self.risk));
            super::move_guard::await_placement(node, starts);
            *voter_wait = Some(VoterWait { majority_since: None, is_logged: false });
            self.watch_superseded(node);
            node.distrust_leaders(&self.histories.restored_peers());
        })
    }

    /// Ends the wait when it is complete, needless or timed out.
    pub(super) fn poll(&self, formation: &StoredFormation, move_guard: &MoveGuard) {
        self.poll_newest_log(move_guard);
        let mut slot = self.voter_wait.lock();
        let Some(wait) = slot.as_mut() else { return };
        let is_truncated = self.risk == StartRisk::TruncatedLog;
        let uninterrupted = self.histories.uninterrupted_peers();
        if !is_truncated && !uninterrupted.is_empty() {
            // A standby, or a node without a replica, also keeps running while all voters of a group restart.
            self.groups.with_node(|node, _| node.end_wait_beside(&uninterrupted));
        }
        let mut newest_log_until = None;
        if let Some(awaited) = self.groups.inspect(Node::awaited_voters).flatten() {
            let now = self.peers.now();
            wait.majority_since = awaited.has_majority.then(|| wait.majority_since.unwrap_or(now));
            let Some(waited) = wait.majority_since.map(|since| now - since) else { return };
            let factor = if is_truncated { TRUNCATED_LOG_FACTOR } else { 1 };
            let timeout = Duration::from_millis(self.peers.settings().full_restart_timeout_ms) * factor;
            let nodes =
                || awaited.absent.iter().map(|member| self.name_of(*member, formation)).collect::<Vec<_>>().join(", ");
            let are_replaced =
                !awaited.absent.is_empty() && awaited.absent.iter().all(|it| self.is_replaced(*it, formation));
            if waited < timeout && !are_replaced {
                if waited >= LOG_AFTER && !awaited.absent.is_empty() && !std::mem::replace(&mut wait.is_logged, true) {
                    tracing::warn!(
                        nodes = nodes(),
                        timeout_s = timeout.as_secs(),
                        "waiting for the remaining voters before the first election, because they may have newer data"
                    );
                }
                return;
            }
            if !awaited.absent.is_empty() {
                tracing::warn!(nodes = nodes(), "electing leaders without the remaining voters");
            }
            newest_log_until = Some(now + self.newest_log_timeout());
        }
        *slot = None;
        drop(slot);
        self.save_histories();
        if let Some(deadline) = newest_log_until {
            *self.newest_log_until.lock() = self.groups.ids().map(|group| (group, deadline)).collect();
            self.poll_newest_log(move_guard);
        } else {
            self.groups.with_node(|node, _| node.await_voters(None));
        }
        if is_truncated && let Err(error) = self.snapshots.remove(TRUNCATED) {
            tracing::warn!(%error, "cannot delete the record of a log truncation");
        }
    }

    /// The voter with the newest log may have only just begun its own wait.
    fn newest_log_timeout(&self) -> Duration {
        Duration::from_millis(self.peers.settings().full_restart_timeout_ms) * TRUNCATED_LOG_FACTOR + ELECTION_MARGIN
    }

    /// Prefers the newest log among the connected voters until each group has a leader. The deadline covers a voter that cannot be elected.
    /// It is postponed while the [`MoveGuard`] may be the reason.
    fn poll_newest_log(&self, move_guard: &MoveGuard) {
        let mut deadlines = std::mem::take(&mut *self.newest_log_until.lock());
        if deadlines.is_empty() {
            return;
        }
        let Some(awaited) = self.groups.inspect(Node::awaited_voters).flatten() else { return };
        let (now, connected) = (self.peers.now(), self.peers.connected());
        let is_restricted = |shard| awaited.lacks_placement || move_guard.has_pending_deadline(shard, now);
        for (_, deadline) in deadlines.iter_mut().filter(|(group, _)| group_shard(*group).is_some_and(is_restricted)) {
            *deadline = now + self.newest_log_timeout();
        }
        let expired: Vec<_> = deadlines.extract_if(.., |(_, deadline)| now >= *deadline).collect();
        self.groups.with_node(|node, _| {
            node.waive_absent_voters(|voter| connected.contains(&voter));
            for (group, _) in expired {
                if node.end_wait(group).is_some_and(|awaited| awaited.has_majority) {
                    tracing::warn!(%group, "the voter with the newest log was not elected in time; electing any voter");
                }
            }
        });
        *self.newest_log_until.lock() = deadlines;
    }

    /// Whether a node with the member's name has connected under another ID, because it has lost its disk.
    fn is_replaced(&self, member: MemberId, formation: &StoredFormation) -> bool {
        let name = self.name_of(member, formation);
        // Another member can have the same name.
        let is_new = |node: MemberId| node != member && self.peers.member_name(node).is_none();
        self.peers.list().iter().any(|peer| peer.is_up && peer.name == name && is_new(peer.member))
    }

    fn name_of(&self, member: MemberId, formation: &StoredFormation) -> String {
        let known = self.peers.member_records().get(&member.raw()).map(|node| node.name.to_string());
        let founder = || formation.founders().into_iter().find(|(founder, _)| *founder == member).map(|(_, name)| name);
        known.or_else(founder).unwrap_or_else(|| member.to_string())
    }

    /// The run histories for a status message.
    pub(crate) fn histories(&self) -> Vec<(u64, RunHistory)> {
        self.histories.announcement()
    }

    /// Takes the run histories in a status message.
    pub(crate) fn histories_received(&self, from: MemberId, histories: &[(u64, RunHistory)]) {
        let members = self.peers.members();
        let is_member = |raw| members.iter().any(|member| member.raw() == raw);
        for member in self.histories.receive(from.raw(), histories, is_member) {
            let peer = self.peers.list().into_iter().find(|peer| peer.member.raw() == member);
            let node = peer.map_or_else(|| member.to_string(), |peer| peer.name);
            tracing::warn!(node, "a peer runs on an older copy of its data directory");
        }
        if self.histories.shows_restart(from.raw(), histories, is_member) {
            self.groups.inspect(Node::peer_restarted);
        }
        self.groups.inspect(|node| self.watch_superseded(node));
        let restored = self.histories.restored_peers();
        if !restored.is_empty() {
            self.groups.with_node(|node, _| node.distrust_leaders(&restored));
            if self.groups.inspect(Node::is_history_confirmed) == Some(true) {
                self.histories.accept_restore();
            }
        }
        self.save_histories();
    }

    /// Deletes the run history of a node that belongs to another cluster.
    pub(crate) fn forget_history(&self, member: MemberId) {
        self.histories.forget(member.raw());
        self.save_histories();
    }

    /// Stores the peers' histories if they have changed. That waits for the first elections: after a further restart, a peer that is
    /// still waiting would otherwise look as if it had kept running. For the same reason, it waits until the entries from before a peer's
    /// restart are committed or saved.
    fn save_histories(&self) {
        let is_settled = self.groups.inspect(|node| !node.watches_entries()) == Some(true);
        if is_settled && self.voter_wait.lock().is_none() && self.histories.take_unsaved() {
            let histories = Arc::clone(&self.histories);
            background::run(move || histories.save());
        }
    }

    /// A peer that has restarted may run on a copy of its disk that was taken while it ran. Its history does not show that.
    fn watch_superseded(&self, node: &Node) {
        if self.histories.has_restarted_peer() {
            self.groups.ids().for_each(|group| node.report_superseded(group));
        }
    }
}
