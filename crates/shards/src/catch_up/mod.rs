//! A replica's part in snapshot transfers: it sends its state to a follower that is too far behind for the log, or receives one.
//!
//! The leader sends a manifest, and the follower fetches what it lacks (`incremental.rs`). While a node of an earlier release is
//! connected, the leader sends a full transfer with all messages instead (`legacy/`).

mod incremental;
mod legacy;
mod manifest;
mod space;

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use cluster::{Event as GroupEvent, MemberId, SnapshotId};
use durable::snapshot;
use inboxes::{FeatureLevel, ShardInput};
use queue::QueueId;
use replication::INCOMING_GROUP_OFFSET;
use runtime::{abort_on_panic, background};
use storage::{Entry, GroupId, Index, Log, Operation, Placed, StorageError, Submission, Term, Ticket};
use tokio::sync::watch;

use self::incremental::CatchUp;
use self::legacy::streams::{IncomingStreams, OutgoingStreams};
use self::legacy::{Incoming, Outgoing};
use self::manifest::{MAX_MANIFEST_BYTES, Manifest};
use crate::early_deletions::EarlyDeletions;
use crate::replica_snapshot::{self, Restored, remove_checkpoint};
use crate::replica_state::ReplicaState;
use crate::streams::states::{states_of, streams_of};

/// The term of the entries that hold the messages of a full transfer. Their group has one writer and no elections.
const TERM: Term = Term(1);
/// Data of an interrupted catch-up is deleted when a leader has offered no snapshot for this long.
const KEEP_UNUSED_FOR: Duration = Duration::from_secs(10);

/// Gives a catch-up task access to its replica.
pub(crate) trait Follower: Send + Sync {
    /// Runs `call` under the replica's lock, unless the replica leads or is closed.
    fn between_turns(&self, call: &mut dyn FnMut(&mut Transfers, &mut ReplicaState));
}

/// The transfers in progress.
pub(crate) struct Transfers {
    /// The replica that owns this value.
    follower: Weak<dyn Follower>,
    /// The manifest on offer.
    manifest: Option<(SnapshotId, Bytes)>,
    /// The full transfer on offer.
    outgoing: Option<Outgoing>,
    /// Raft wants a snapshot, and none could be made yet.
    is_wanted: bool,
    /// A snapshot on offer that cannot be sent.
    failed: Option<SnapshotId>,
    /// The incoming snapshot, until it is stored.
    receiving: Option<Receiving>,
    /// A stored snapshot that waits for Raft to install it.
    arrived: Option<Arrived>,
    /// Held by the catch-up task, so that its successor starts after it has ended.
    task: Arc<tokio::sync::Mutex<()>>,
    /// `None` if no data of an earlier catch-up can be left.
    leftovers: Option<Leftovers>,
    /// The snapshots for which a catch-up has deleted data, until the replica's stored state includes them.
    deletions: EarlyDeletions,
    /// The ticket of the last submission to the log for a full transfer.
    last_ticket: u64,
    /// The last entry of the group that holds the messages of full transfers.
    last_index: Index,
}

/// The stages of an incoming snapshot.
enum Receiving {
    /// The first piece will show the kind of the transfer.
    Offered(SnapshotId),
    Manifest(SnapshotId, Vec<u8>),
    /// The manifest of this many bytes is complete. The task ends when the sender is dropped.
    Fetching(SnapshotId, u64, #[expect(dead_code, reason = "dropping it cancels the task")] watch::Sender<()>),
    Full(Box<Incoming>),
}

impl Receiving {
    fn snapshot(&self) -> Option<SnapshotId> {
        match self {
            Self::Offered(snapshot) | Self::Manifest(snapshot, _) | Self::Fetching(snapshot, ..) => Some(*snapshot),
            Self::Full(incoming) => incoming.snapshot,
        }
    }
}

struct Arrived {
    snapshot: SnapshotId,
    restored: Restored,
    /// The stream segments of a full transfer.
    streams: Option<IncomingStreams>,
    /// The leader's first offset of each stream, if a catch-up of another history may have deleted it here.
    first_offsets: Vec<(QueueId, u64)>,
}

/// Uncounted segments, and the staged chunks of these streams.
#[derive(Default)]
struct Leftovers {
    streams: BTreeSet<QueueId>,
    unused_since: Option<Duration>,
}

impl Transfers {
    /// For a replica that starts. `staged` are the streams with chunks from an interrupted catch-up.
    pub(crate) fn new(
        log: &Log,
        group: GroupId,
        staged: Vec<QueueId>,
        deletions: EarlyDeletions,
        follower: Weak<dyn Follower>,
    ) -> Self {
        let last_index = log.status(incoming_group(group)).map_or(Index(0), |status| status.last);
        let leftovers = Some(Leftovers { streams: staged.into_iter().collect(), unused_since: None });
        Self {
            follower,
            manifest: None,
            outgoing: None,
            is_wanted: false,
            failed: None,
            receiving: None,
            arrived: None,
            task: Arc::default(),
            leftovers,
            deletions,
            last_ticket: 0,
            last_index,
        }
    }

    fn incoming(&mut self) -> Option<&mut Incoming> {
        if let Some(Receiving::Full(incoming)) = &mut self.receiving { Some(incoming) } else { None }
    }

    /// Whether all messages of a full transfer are stored, but its snapshot is not.
    pub(crate) fn is_complete(&self) -> bool {
        matches!(&self.receiving, Some(Receiving::Full(incoming)) if incoming.is_complete())
    }

    /// Whether a snapshot from another node is about to replace this replica's state.
    pub(crate) fn has_arrived(&self) -> bool {
        self.arrived.is_some()
    }

    /// Whether messages must stay at their locations, because a snapshot in transit refers to them.
    pub(crate) fn is_being_copied(&self) -> bool {
        self.outgoing.is_some() || self.has_arrived()
    }

    /// Whether this replica is too far behind for the log.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.receiving.is_some()
    }

    pub(crate) fn is_fetching(&self, snapshot: SnapshotId) -> bool {
        matches!(self.receiving, Some(Receiving::Fetching(current, ..)) if current == snapshot)
    }

    /// Whether a catch-up has deleted data that is live at the applied index.
    pub(crate) fn has_deleted_live_data(&self, state: &ReplicaState) -> bool {
        self.deletions.has_any_after(state.applied)
    }

    /// Permits the deletion of data that `snapshot` no longer has. Returns `false` if that snapshot is no longer wanted. Blocks.
    fn record_deletion(&mut self, snapshot: SnapshotId, state: &ReplicaState) -> Result<bool, StorageError> {
        // Another leader can have sent the log instead. The snapshot lacks the messages of the entries after its index.
        if !self.is_fetching(snapshot) || state.applied >= snapshot.index.0 {
            return Ok(false);
        }
        let store = state.context.store();
        loop {
            match self.deletions.record(&**store.fs(), store.dir(), state.id, snapshot) {
                Err(error) if error.is_full() && store.log().give_up_reserve()? => {}
                recorded => return recorded.map(|()| true),
            }
        }
    }

    /// The replica's stored state includes the early deletions up to this index.
    pub(crate) fn forget_deletions(&mut self, up_to: u64, state: &ReplicaState) {
        let store = state.context.store();
        self.deletions.remove_up_to(&**store.fs(), store.dir(), state.id, up_to);
    }

    /// Whether the committed entries up to an index may be applied. Stops the node if their history lacks an early deletion.
    #[inline]
    pub(crate) fn may_apply(&mut self, up_to: Index, state: &mut ReplicaState) -> bool {
        !self.has_deleted_live_data(state) || self.verify_deletions(up_to, state)
    }

    #[cold]
    fn verify_deletions(&mut self, up_to: Index, state: &mut ReplicaState) -> bool {
        let term_at = |index| state.reader.log().term(state.group.id(), index);
        let Some(index) = self.deletions.find_conflict(state.applied, up_to, term_at) else {
            if !self.deletions.has_any_after(up_to.0) {
                // The records stay until that snapshot is stored, because a crash can lose the commit index.
                state.request_snapshot();
            }
            return true;
        };
        let me = state.context.peers().me();
        // After a forced recovery, the operator has chosen this replica, and no other one has the data.
        if state.group.view().is_some_and(|view| view.configuration.members() == [me]) {
            self.forget_deletions(u64::MAX, state);
            return true;
        }
        state.context.failure().give_up(&format!(
            "the replica of shard {} diverges from the cluster's: an incomplete catch-up has deleted messages that were removed up to \
             entry {index}, but other nodes were restored from older copies and still have them. The remaining data is kept. Start \
             this node with an empty data directory",
            state.id
        ));
        false
    }

    pub(crate) fn handle_event(&mut self, event: GroupEvent, state: &ReplicaState) {
        match event {
            GroupEvent::SnapshotWanted => {
                self.is_wanted = true;
                self.offer(state);
            }
            GroupEvent::Superseded { first, last } => {
                crate::discarded::save_messages(&state.context, state.group.id(), first, last)
            }
            GroupEvent::SnapshotReleased { .. } => (self.manifest, self.outgoing) = (None, None),
            GroupEvent::PieceWanted { to, snapshot, offset, max_bytes, have } => {
                if let Some(outgoing) = self.outgoing.as_mut().filter(|it| it.snapshot == snapshot) {
                    outgoing.asked.push((to, offset, max_bytes));
                    self.send_pieces(state);
                } else if have.is_some_and(|have| have != manifest::MARK) {
                    // A node of an earlier release has connected since the offer.
                    self.withdraw_manifest(snapshot);
                } else {
                    self.send_manifest(to, snapshot, offset, max_bytes, state);
                }
            }
            GroupEvent::SnapshotOffered { snapshot } => {
                tracing::info!(group = %state.group.id(), index = %snapshot.index, "receiving a snapshot from the leader");
                self.receiving = Some(Receiving::Offered(snapshot));
                state
                    .group
                    .with_node(|node, now| node.accept_snapshot(state.group.id(), snapshot, 0, manifest::MARK, now));
            }
            GroupEvent::SnapshotPiece { snapshot, bytes, last, .. } => {
                self.receive_piece(snapshot, &bytes, last, state)
            }
            GroupEvent::SnapshotDropped { snapshot } => {
                let streams = state.context.store().streams();
                if let Some(Receiving::Full(full)) = self.receiving.take_if(|it| it.snapshot() == Some(snapshot)) {
                    full.discard(state.reader.log(), streams);
                }
                if let Some(arrived) = self.arrived.take_if(|arrived| arrived.snapshot == snapshot) {
                    arrived.streams.into_iter().for_each(|received| received.discard(streams));
                }
                self.compact_incoming(state);
            }
            other => tracing::debug!(group = %state.group.id(), event = ?other, "ignored a Raft event"),
        }
    }

    /// Makes a snapshot for a follower that needs one.
    pub(crate) fn offer(&mut self, state: &ReplicaState) {
        // A receiver resumes a transfer that has the same index, so the replacement needs a later one.
        if let Some(failed) = self.failed.take_if(|failed| failed.index.0 < state.applied) {
            state.group.with_node(|node, _| node.abandon_snapshot(state.group.id(), failed));
        }
        if !self.is_wanted {
            return;
        }
        let can_fetch = |member: &MemberId| state.context.peers().peer_supports(*member, FeatureLevel::LARGE_CLUSTERS);
        let is_incremental = state.context.peers().connected_in_cluster().iter().all(can_fetch);
        // A full transfer reads the current locations, and would omit the messages of a file that is released or missing.
        if !is_incremental && (state.is_moving() || state.report_missing_files()) {
            return;
        }
        // The streams of a failed node can lack the messages of applied entries.
        if state.context.failure().is_set() {
            return;
        }
        let (streams, ids) = (state.context.store().streams(), streams_of(&state.queues));
        let Some(mut states) = states_of(streams, &ids) else { return };
        if !state.context.peers().all_support(FeatureLevel::NEGOTIATED) && !is_incremental {
            states.iter_mut().for_each(|(_, it)| it.tracking.truncate_for_legacy_node());
        }
        self.is_wanted = false;
        let (group, applied) = (state.group.id(), Index(state.applied));
        let offered = state.group.with_node(|node, now| node.offer_snapshot(group, applied, now)).flatten();
        let Some(snapshot) = offered else { return };
        let encoded = replica_snapshot::encode(&state.queues, &state.runs, &states, state.applied);
        if is_incremental {
            self.manifest = Some((snapshot, Manifest::encode(&encoded, streams, &ids)));
            return;
        }
        let copies = OutgoingStreams::of(streams, &ids);
        let inbox = Arc::clone(state.mailbox());
        let more = move || inbox.send(ShardInput::Wake);
        let store = state.context.store();
        match Outgoing::begin(snapshot, store.fs(), store.dir(), encoded, state.reader.clone(), copies, more) {
            Ok(outgoing) => self.outgoing = Some(outgoing),
            Err(error) => {
                tracing::error!(%group, %error, "cannot prepare a snapshot for another node");
                self.failed = Some(snapshot);
            }
        }
    }

    fn send_manifest(&self, to: MemberId, snapshot: SnapshotId, offset: u64, max_bytes: usize, state: &ReplicaState) {
        let Some((_, manifest)) = self.manifest.as_ref().filter(|(id, _)| *id == snapshot) else { return };
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(manifest.len());
        let piece = manifest.slice(start..manifest.len().min(start + max_bytes));
        let last = start + piece.len() == manifest.len();
        state.group.with_node(|node, _| node.snapshot_piece(state.group.id(), to, snapshot, offset, piece, last));
    }

    fn withdraw_manifest(&mut self, snapshot: SnapshotId) {
        if self.manifest.take_if(|(id, _)| *id == snapshot).is_some() {
            self.failed = Some(snapshot);
        }
    }

    /// Ends the full transfer on offer. Raft requests a new snapshot.
    pub(crate) fn withdraw_full_transfer(&mut self) {
        if let Some(outgoing) = self.outgoing.take() {
            self.failed = Some(outgoing.snapshot);
        }
    }

    /// Sends the requested pieces of a full transfer that are ready.
    pub(crate) fn send_pieces(&mut self, state: &ReplicaState) {
        let Some(outgoing) = &mut self.outgoing else { return };
        if outgoing.has_failed() {
            return self.withdraw_full_transfer();
        }
        let (group, snapshot) = (state.group.id(), outgoing.snapshot);
        for (to, offset, max_bytes) in std::mem::take(&mut outgoing.asked) {
            match runtime::background::in_place(|| outgoing.piece(offset, max_bytes)) {
                Some((piece, last)) => {
                    state.group.with_node(|node, _| node.snapshot_piece(group, to, snapshot, offset, piece, last));
                }
                None => outgoing.asked.push((to, offset, max_bytes)),
            }
        }
    }

    fn receive_piece(&mut self, snapshot: SnapshotId, piece: &Bytes, last: bool, state: &ReplicaState) {
        let Some(receiving) = self.receiving.as_mut().filter(|it| it.snapshot() == Some(snapshot)) else {
            return;
        };
        if let Receiving::Offered(_) = receiving {
            *receiving = match piece.starts_with(&manifest::MARK) {
                true => Receiving::Manifest(snapshot, Vec::new()),
                false => Receiving::Full(Box::new(Incoming::new(snapshot))),
            };
        }
        let Receiving::Manifest(_, bytes) = receiving else { return self.receive_full_piece(piece, last, state) };
        bytes.extend_from_slice(piece);
        let received = bytes.len() as u64;
        if !last && bytes.len() <= MAX_MANIFEST_BYTES {
            return self.report_stored(Some(snapshot), received, state);
        }
        let Some(manifest) = Manifest::decode(bytes).filter(|_| last) else {
            self.receiving = None;
            return tracing::error!(group = %state.group.id(), error = "cannot decode the manifest", "snapshot transfer aborted");
        };
        // The last piece is acknowledged when the data is complete. Until then, the leader repeats its offer.
        let (cancel, wanted) = watch::channel(());
        *receiving = Receiving::Fetching(snapshot, received, cancel);
        let leftovers = self.leftovers.get_or_insert_default();
        leftovers.streams.extend(manifest.streams.iter().map(|(id, _)| *id));
        leftovers.unused_since = None;
        let (catch_up, task) =
            (CatchUp::new(state, self.follower.clone(), snapshot, manifest, wanted), Arc::clone(&self.task));
        abort_on_panic::spawn(async move {
            let _exclusive = task.lock().await;
            catch_up.run().await;
        });
    }

    /// Stores the state that an incremental catch-up has produced, and hands its snapshot to Raft. Returns `false` if entries are
    /// waiting to be applied, because they could invalidate that state.
    pub(crate) fn complete_catch_up(
        &mut self,
        snapshot: SnapshotId,
        restored: Restored,
        first_offsets: Vec<(QueueId, u64)>,
        state: &ReplicaState,
    ) -> Result<bool, StorageError> {
        let Some(Receiving::Fetching(_, received, _)) = self.receiving else { return Ok(false) };
        self.store_incoming(snapshot, &restored, state)?;
        let group = state.group.id();
        let is_handed_over = state.group.with_node(|node, now| {
            let is_idle = node.view(group).is_some_and(|view| state.has_applied_all(&view));
            if is_idle {
                node.snapshot_stored(group, snapshot, received, now);
            }
            is_idle
        });
        if is_handed_over == Some(true) {
            self.receiving = None;
            self.arrived = Some(Arrived { snapshot, restored, streams: None, first_offsets });
        }
        Ok(is_handed_over == Some(true))
    }

    fn store_incoming(
        &self,
        snapshot: SnapshotId,
        restored: &Restored,
        state: &ReplicaState,
    ) -> Result<(), StorageError> {
        let bytes = replica_snapshot::encode(&restored.shard, &restored.runs, &restored.streams, snapshot.index.0);
        let store = state.context.store();
        let path = replica_snapshot::incoming_path(store.dir(), state.id);
        background::in_place(|| snapshot::store_at(&**store.fs(), store.dir(), &path, &bytes))
    }

    fn receive_full_piece(&mut self, piece: &Bytes, last: bool, state: &ReplicaState) {
        let Transfers { receiving: Some(Receiving::Full(incoming)), last_ticket, last_index, .. } = self else {
            return;
        };
        let (log, group) = (state.reader.log(), incoming_group(state.group.id()));
        let submit = |payload| {
            (*last_ticket, *last_index) = (*last_ticket + 1, last_index.next());
            let operations = vec![Operation::Append(Entry::new(*last_index, TERM, 0, payload))];
            log.submit(Submission { group, ticket: Ticket(*last_ticket), critical: false, lazy: false, operations });
            *last_index
        };
        state.context.integrity().count_received(piece.len() as u64);
        if let Err(error) = incoming.take(piece, last, state.context.store().streams(), submit) {
            return self.abort_full_transfer(&error, state);
        }
        self.acknowledge(state);
    }

    /// Frees the data of the incoming full transfer. The leader starts it again after a delay.
    fn abort_full_transfer(&mut self, error: &dyn std::error::Error, state: &ReplicaState) {
        let Some(Receiving::Full(full)) = self.receiving.take_if(|it| matches!(it, Receiving::Full(_))) else { return };
        let group = state.group.id();
        tracing::error!(%group, %error, "snapshot transfer aborted");
        if let Some(snapshot) = full.snapshot {
            state.group.with_node(|node, now| node.snapshot_store_failed(group, snapshot, now));
        }
        full.discard(state.reader.log(), state.context.store().streams());
    }

    /// Messages of a full transfer are on disk.
    pub(crate) fn incoming_written(&mut self, placed: &[Placed], state: &ReplicaState) {
        let Some(incoming) = self.incoming() else { return };
        for placed in placed {
            let bytes = incoming.placed(placed.index, placed.location);
            if let storage::FileKind::Log(file) = placed.location.file.kind() {
                state.reader.log().retain(file, bytes);
            }
        }
        self.acknowledge(state);
    }

    /// The log has no space for the messages of a full transfer. The sender tries again later.
    pub(crate) fn incoming_failed(&mut self, error: &StorageError, state: &ReplicaState) {
        self.abort_full_transfer(error, state);
        let group = incoming_group(state.group.id());
        self.last_index = state.reader.log().status(group).map_or(Index(0), |status| status.last);
        state.reader.log().resume(group);
    }

    /// Acknowledges the stored part of a full transfer. The end waits for a local snapshot that is being stored, which would replace it.
    pub(crate) fn acknowledge(&mut self, state: &ReplicaState) {
        if !self.is_complete() {
            let settled = self.incoming().filter(|it| it.is_settled()).map(|it| (it.snapshot, it.received));
            return settled.into_iter().for_each(|(snapshot, received)| self.report_stored(snapshot, received, state));
        }
        if state.is_storing_snapshot() {
            return;
        }
        let Some(Receiving::Full(incoming)) = self.receiving.take() else { return };
        let (Some(snapshot), received) = (incoming.snapshot, incoming.received) else { return };
        let (restored, streams) = match incoming.finish() {
            Ok(restored) => restored,
            Err(error) => return tracing::error!(group = %state.group.id(), %error, "snapshot transfer aborted"),
        };
        if let Err(error) = self.store_incoming(snapshot, &restored, state) {
            return Self::report_store_failure(snapshot, &error, state);
        }
        self.arrived = Some(Arrived { snapshot, restored, streams: Some(streams), first_offsets: Vec::new() });
        self.report_stored(Some(snapshot), received, state);
    }

    /// Only a full disk is retried. The messages of each attempt stay in the log until the node restarts.
    fn report_store_failure(snapshot: SnapshotId, error: &StorageError, state: &ReplicaState) {
        let group = state.group.id();
        tracing::error!(%group, %error, "cannot store the snapshot received from another node");
        if error.is_full() {
            state.group.with_node(|node, now| node.snapshot_store_failed(group, snapshot, now));
        }
    }

    fn report_stored(&self, snapshot: Option<SnapshotId>, bytes: u64, state: &ReplicaState) {
        if let Some(snapshot) = snapshot {
            let group = state.group.id();
            state.group.with_node(|node, now| node.snapshot_stored(group, snapshot, bytes, now));
        }
    }

    /// The log now starts after the received snapshot, which becomes the replica's state. The replica must not lead.
    pub(crate) fn install(&mut self, index: Index, state: &mut ReplicaState) {
        let arrived = self.arrived.take_if(|arrived| arrived.snapshot.index == index);
        let Arrived { restored: Restored { shard, runs, streams: states, .. }, streams, first_offsets, .. } =
            arrived.expect("an installed snapshot is stored locally");
        tracing::info!(group = %state.group.id(), %index, queues = shard.len(), "installed a snapshot; the replica is in sync");
        let store = Arc::clone(state.context.store());
        if streams.is_none() {
            // Before the release of the old state, with which it shares files.
            durable::retain(&store, &shard);
        }
        state.install(shard, runs, index.0);
        let installed = match streams {
            Some(received) => received.install(store.streams(), &states),
            None => states.into_iter().try_for_each(|(id, it)| store.streams().of(id.0).commit_staged(it)),
        };
        if let Err(error) = installed {
            state.context.failure().give_up(&format!("cannot read the streams received from another node: {error}"));
        }
        match replica_snapshot::repair_stream_starts(&store, first_offsets) {
            Ok(()) => self.forget_deletions(u64::MAX, state),
            Err(error) => state.context.failure().give_up(&error),
        }
        let taken = replica_snapshot::install_incoming(&**store.fs(), store.dir(), state.id);
        if let Err(error) = taken.and_then(|()| remove_checkpoint(&store, state.id)) {
            tracing::error!(group = %state.group.id(), %error, "cannot install the received snapshot on disk; the next start will complete this");
        }
        self.compact_incoming(state);
    }

    /// The queues now hold the messages of a full transfer, so the log need not keep them as entries.
    pub(crate) fn compact_incoming(&mut self, state: &ReplicaState) {
        let group = incoming_group(state.group.id());
        let Some(status) = state.reader.log().status(group).filter(|status| status.last > status.compacted.0) else {
            return;
        };
        self.last_ticket += 1;
        let operations = vec![Operation::CompactTo { index: status.last, term: TERM }];
        let ticket = Ticket(self.last_ticket);
        state.reader.log().submit(Submission { group, ticket, critical: true, lazy: true, operations });
    }

    /// Deletes what a crash or a catch-up has left, once the replica follows its leader's log. Called periodically, and blocks.
    pub(crate) fn delete_leftovers(&mut self, state: &ReplicaState) {
        let Some(was_unused) = self.leftovers.as_ref().map(|it| it.unused_since.is_some()) else { return };
        let is_transferring = self.is_catching_up() || self.has_arrived() || self.task.try_lock().is_err();
        // A repair can find the messages of a missing segment in an uncounted one.
        let is_unused = !is_transferring
            && !state.reader.log().is_stalled()
            && state.has_replayed_log()
            && (was_unused || !(state.is_moving() || state.report_missing_files()));
        let (now, Some(leftovers)) = (state.context.peers().now(), &mut self.leftovers) else { return };
        leftovers.unused_since = is_unused.then(|| leftovers.unused_since.unwrap_or(now));
        // A recovery saves this data first, one shard after the other.
        let is_needed = state.context.membership().formation().is_recovering() || state.context.has_pinned_files();
        if is_needed || state.is_moving() || leftovers.unused_since.is_none_or(|since| now < since + KEEP_UNUSED_FOR) {
            return;
        }
        let store = state.context.store();
        store.segments().release_uncounted(state.group.id());
        let mut streams = leftovers.streams.iter().filter_map(|id| store.streams().find(id.0));
        match remove_checkpoint(store, state.id).and_then(|()| streams.try_for_each(|it| it.discard_staged())) {
            Ok(()) => self.leftovers = None,
            Err(error) => tracing::debug!(%error, "cannot delete the data of an interrupted catch-up; will retry"),
        }
    }

    /// Cancels all transfers. Returns whether the catch-up task has ended.
    pub(crate) fn stop(&mut self, state: &ReplicaState) -> bool {
        (self.is_wanted, self.manifest, self.outgoing) = (false, None, None);
        let incoming =
            [self.receiving.as_ref().and_then(Receiving::snapshot), self.arrived.as_ref().map(|it| it.snapshot)];
        for snapshot in incoming.into_iter().flatten() {
            self.handle_event(GroupEvent::SnapshotDropped { snapshot }, state);
        }
        Arc::strong_count(&self.task) == 1
    }

    /// The streams that may have chunks from a catch-up, even if the replica's state does not have them.
    pub(crate) fn staged_streams(&self) -> impl Iterator<Item = QueueId> {
        self.leftovers.iter().flat_map(|it| it.streams.iter().copied())
    }

    /// Whether [`Self::delete_leftovers`] has work to do.
    pub(crate) fn has_leftovers(&self) -> bool {
        self.leftovers.is_some()
    }
}

/// The log group that holds the messages of incoming full transfers.
fn incoming_group(group: GroupId) -> GroupId {
    GroupId(group.0 + INCOMING_GROUP_OFFSET)
}
