//! Closes a group while the node runs. [`cluster::Node::close_group`] has the safety rules.
//!
//! | Removal request | Contents, little-endian |
//! |---|---|
//! | Request | The group (u32) |
//! | Response | The leader's term and commit index (u64 each), or nothing if the removal is not confirmed |

use std::time::Duration;

use bytes::Bytes;
use cluster::{MemberId, Removal, Tombstone};
use inboxes::FeatureLevel;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use storage::{GroupId, Index, StorageError, Term};
use tokio::sync::oneshot;

use super::{GroupHandle, Groups};
use crate::wire::PeerRequest;

/// The pause before a tombstone is written again, after the log has refused it.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The tombstones that are being written. A closed group has no other write in progress.
#[derive(Default)]
pub(super) struct TombstoneWrites(Mutex<FxHashMap<GroupId, oneshot::Sender<Result<(), StorageError>>>>);

impl TombstoneWrites {
    pub(super) fn complete(&self, group: GroupId, result: Result<(), StorageError>) {
        if let Some(waiter) = self.0.lock().remove(&group) {
            let _ = waiter.send(result);
        }
    }
}

/// A group that has stopped, but still has its log. A restart at this point opens it again.
pub struct ClosedGroup {
    handle: GroupHandle,
    tombstone: Tombstone,
}

impl ClosedGroup {
    /// Replaces the group's log with its tombstone. Returns when that is on disk.
    pub async fn write_tombstone(self) {
        let GroupHandle { groups, id } = self.handle;
        loop {
            let (done, result) = oneshot::channel();
            groups.tombstone_writes.0.lock().insert(id, done);
            groups.log.submit(self.tombstone.submission());
            let Err(error) = result.await.expect("only one task closes a group") else { return };
            tracing::warn!(group = %id, %error, "cannot record the removal of a replica; retrying");
            tokio::time::sleep(RETRY_INTERVAL).await;
            groups.log.resume(id);
        }
    }
}

impl GroupHandle {
    /// Stops the group if its `leader` confirms that this node has been removed from it.
    pub async fn close(&self, leader: MemberId) -> Option<ClosedGroup> {
        let peers = &self.groups.peers;
        if !peers.peer_supports(leader, FeatureLevel::OPTIONAL_REPLICAS) {
            return None;
        }
        // The turn flushes all acknowledgements. They have a higher priority on the link, so they precede the request.
        let mark = self.with_node(|node, _| node.ack_mark(self.id))??;
        let request = PeerRequest::Removal(Bytes::copy_from_slice(&self.id.0.to_le_bytes()));
        let response = peers.request_data(leader, request, peers.election_timeout()).await?;
        let (&[term, index], []) = response.as_chunks() else { return None };
        let removal = Removal { term: Term(u64::from_le_bytes(term)), index: Index(u64::from_le_bytes(index)) };
        let tombstone = self.with_node(|node, _| node.close_group(self.id, mark, removal))??;
        Some(self.closed(tombstone))
    }

    /// Stops a group that a later epoch has fenced. Returns `None` while it is busy.
    pub fn close_fenced(&self) -> Option<ClosedGroup> {
        Some(self.closed(self.with_node(|node, _| node.close_fenced_group(self.id))??))
    }

    fn closed(&self, tombstone: Tombstone) -> ClosedGroup {
        self.groups.leaderless.lock().remove(&self.id);
        ClosedGroup { handle: self.clone(), tombstone }
    }
}

/// Responds to the body of a removal request.
pub(crate) fn removal_response(groups: &Groups, from: MemberId, request: &[u8]) -> Bytes {
    let group = request.first_chunk().map(|bytes| GroupId(u32::from_le_bytes(*bytes)));
    let removal = groups.inspect(|node| node.removal_of(group?, from)).flatten();
    removal.into_iter().flat_map(|it| [it.term.0, it.index.0]).flat_map(u64::to_le_bytes).collect()
}
