//! The effect of a recovery from a lost majority on membership: on the survivor, and on nodes that still have the old cluster ID.

use std::sync::atomic::Ordering;

use cluster::MemberId;
use storage::{GroupId, Index, StorageError};

use super::Cluster;

impl Cluster {
    /// Whether `warrenmq recover` has marked this node, and the former members have not been removed yet.
    pub fn is_recovering(&self) -> bool {
        self.formation.is_recovering()
    }

    /// Completes a recovery. The metadata must list no other member.
    ///
    /// # Errors
    /// The record cannot be written. The next start repeats the recovery.
    pub fn end_recovery(&self) -> Result<(), StorageError> {
        self.formation.end_recovery()?;
        self.set_members();
        Ok(())
    }

    /// Whether the node that [`Self::dismissed`] names was recovered without this one.
    pub fn is_excluded_by_recovery(&self) -> bool {
        self.is_excluded_by_recovery.load(Ordering::Acquire)
    }

    /// Handles another node's notice that this one is not a member.
    pub(super) fn dismissal_received(&self, from: MemberId) {
        let (name, announced) = self.with_peer(from, |peer, _| (peer.name.clone(), peer.cluster));
        // Only a recovered node completes a handshake with a node of another cluster ID.
        if let Some(recovered) = announced.filter(|cluster| *cluster != self.id()) {
            if self.has_no_data() {
                return self.join_recovered(&name, recovered);
            }
            self.is_excluded_by_recovery.store(true, Ordering::Release);
        }
        self.dismissed_by.send_replace(Some(name));
    }

    fn has_no_data(&self) -> bool {
        let is_empty = |group| self.log.status(GroupId(group)).is_none_or(|status| status.last == Index(0));
        self.founders().is_empty() && (0..=self.inboxes.durable_shards).all(is_empty)
    }

    /// A replacement node that was started before the recovery has nothing to lose. It reconnects with the new cluster ID.
    fn join_recovered(&self, node: &str, cluster: [u8; 16]) {
        match self.formation.join_instead(cluster) {
            Ok(()) => tracing::info!(node, "this node has no data yet; joining the recovered cluster"),
            Err(error) => tracing::error!(node, %error, "cannot join the recovered cluster; retrying"),
        }
        self.links.read().values().for_each(|link| link.close());
    }
}
