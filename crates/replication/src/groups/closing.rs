//! Closes a group while the node runs. [`cluster::Node::close_group`] has the safety rules.
//!
//! | Removal request | Contents, little-endian |
//! |---|---|
//! | Request | The group (u32) |
//! | Response | The leader's term and commit index (u64 each), or nothing if the removal is not confirmed |
//! | Request for a proof | The group (u32), the epoch, and the index and the term of one of the replica's entries (u64 each) |
//! | Response | The byte 1 if the responder has committed that entry in that epoch. Any other response proves nothing. |

use std::time::Duration;

use bytes::Bytes;
use cluster::{MemberId, Position, Removal, Tombstone, epoch_of};
use inboxes::FeatureLevel;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use storage::{GroupId, Index, StorageError, Term};
use tokio::sync::oneshot;

use super::{GroupHandle, Groups};
use crate::wire::PeerRequest;

/// The pause before a tombstone is written again, after the log has refused it.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The response that lets a fenced replica keep its data. Earlier releases never send it.
const ENTRY_IS_COMMITTED: &[u8] = &[1];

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
    /// Stops the group if its `leader` confirms that this node has been removed from it. The other replicas can have been restored from
    /// older copies. `save_all` must therefore first succeed unless the leader proves that it has this node's committed entries, and
    /// `save_tail` unless it also has the later ones that may be committed.
    pub async fn close(
        &self,
        leader: MemberId,
        save_all: impl Future<Output = bool>,
        save_tail: impl Future<Output = bool>,
    ) -> Option<ClosedGroup> {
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
        if let Some((committed, tail)) = self.groups.inspect(|node| node.possibly_committed(self.id))? {
            let (epoch, leader) = (epoch_of(removal.term), [leader]);
            let is_saved = match self.is_committed_in_epoch(epoch, committed, &leader).await? {
                false => save_all.await,
                true => tail == committed || self.is_committed_in_epoch(epoch, tail, &leader).await? || save_tail.await,
            };
            is_saved.then_some(())?;
        }
        let tombstone = self.with_node(|node, _| node.close_group(self.id, mark, removal))??;
        Some(self.closed(tombstone))
    }

    /// The last entry of the local log. `None` if this node has never received the group's state.
    pub fn last_position(&self) -> Option<Position> {
        self.groups.inspect(|node| node.last_position(self.id)).flatten()
    }

    /// Whether one of `members` proves that `epoch` has committed an entry. Often only the founder can, because the others began with a
    /// snapshot. Returns `None` if there is no proof and one of them has not responded.
    pub async fn is_committed_in_epoch(&self, epoch: u64, entry: Position, members: &[MemberId]) -> Option<bool> {
        let peers = &self.groups.peers;
        let numbers = [epoch, entry.index, entry.max_term].into_iter().flat_map(u64::to_le_bytes);
        let body: Bytes = self.id.0.to_le_bytes().into_iter().chain(numbers).collect();
        let mut have_all_responded = true;
        for &member in members {
            match peers.request_data(member, PeerRequest::Removal(body.clone()), peers.election_timeout()).await {
                Some(response) if response == ENTRY_IS_COMMITTED => return Some(true),
                Some(_) => {}
                None => have_all_responded = false,
            }
        }
        have_all_responded.then_some(false)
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
    let Some((group, rest)) = request.split_first_chunk::<4>() else { return Bytes::new() };
    let group = GroupId(u32::from_le_bytes(*group));
    if let (&[epoch, index, term], []) = rest.as_chunks::<8>() {
        let [epoch, index, term] = [epoch, index, term].map(u64::from_le_bytes);
        let entry = Position { index, min_term: term, max_term: term };
        let is_committed = groups.inspect(|node| {
            node.view(group).is_some_and(|view| epoch_of(view.term) == epoch) && node.has_committed_entry(group, entry)
        });
        return if is_committed == Some(true) { Bytes::from_static(ENTRY_IS_COMMITTED) } else { Bytes::new() };
    }
    let removal = groups.inspect(|node| node.removal_of(group, from)).flatten();
    removal.into_iter().flat_map(|it| [it.term.0, it.index.0]).flat_map(u64::to_le_bytes).collect()
}
