//! A replica's part in snapshot transfers: it sends its state to a follower that is too far behind for the log, or receives one.
//!
//! The leader sends a manifest, and the follower fetches what it lacks (`incremental.rs`). While a node of an earlier release is
//! connected, the leader sends a full transfer with all messages instead (`transfer.rs`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster::{Event as GroupEvent, MemberId, SnapshotId};
use durable::snapshot;
use inboxes::{FeatureLevel, ShardInput};
use queue::QueueId;
use replication::INCOMING_GROUP_OFFSET;
use runtime::abort_on_panic;
use storage::{Entry, GroupId, Index, Log, Operation, Placed, StorageError, Submission, Term, Ticket};
use tokio::sync::watch;

use crate::incremental::{CatchUp, remove_checkpoint};
use crate::manifest::{self, MAX_MANIFEST_BYTES, Manifest};
use crate::replica::Replica;
use crate::replica_snapshot::{self, Restored};
use crate::stream_states::{states_of, streams_of};
use crate::stream_transfer::{IncomingStreams, OutgoingStreams};
use crate::transfer::{Incoming, Outgoing};

/// The term of the entries that hold the messages of a full transfer. Their group has one writer and no elections.
const TERM: Term = Term(1);
/// Data of an interrupted catch-up is deleted when a leader has offered no snapshot for this long.
const KEEP_UNUSED_FOR: Duration = Duration::from_secs(10);

/// The transfers in progress.
#[derive(Default)]
pub(crate) struct Transfers {
    /// The manifest on offer.
    manifest: Option<(SnapshotId, Bytes)>,
    /// The full transfer on offer.
    outgoing: Option<Outgoing>,
    /// Raft wants a snapshot, and none could be made yet.
    is_wanted: bool,
    /// A snapshot on offer that cannot be sent.
    failed: Option<SnapshotId>,
    receiving: Option<Receiving>,
    /// A stored snapshot that waits for Raft to install it.
    arrived: Option<Arrived>,
    /// Held by the catch-up task, so that its successor starts after it has ended.
    task: Arc<tokio::sync::Mutex<()>>,
    /// `None` if no data of an earlier catch-up can be left.
    leftovers: Option<Leftovers>,
    next_ticket: u64,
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
}

/// Uncounted segments, and the staged chunks of these streams.
#[derive(Default)]
struct Leftovers {
    streams: BTreeSet<QueueId>,
    unused_since: Option<Duration>,
}

impl Transfers {
    /// For a replica that starts. `staged` are the streams with chunks from an interrupted catch-up.
    pub(crate) fn new(log: &Log, group: GroupId, staged: Vec<QueueId>) -> Self {
        let last_index = log.status(beside(group)).map_or(Index(0), |status| status.last);
        let leftovers = Some(Leftovers { streams: staged.into_iter().collect(), unused_since: None });
        Self { last_index, leftovers, ..Self::default() }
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
}

fn beside(group: GroupId) -> GroupId {
    GroupId(group.0 + INCOMING_GROUP_OFFSET)
}

impl Replica {
    /// Whether messages must stay at their locations, because a snapshot in transit refers to them.
    pub(crate) fn is_being_copied(&self) -> bool {
        self.transfers.outgoing.is_some() || self.transfers.has_arrived()
    }

    /// Whether this replica is too far behind for the log.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.transfers.receiving.is_some()
    }

    pub(crate) fn is_fetching(&self, snapshot: SnapshotId) -> bool {
        matches!(self.transfers.receiving, Some(Receiving::Fetching(current, ..)) if current == snapshot)
    }

    pub(crate) fn transfer_event(&mut self, event: GroupEvent) {
        match event {
            GroupEvent::SnapshotWanted => {
                self.transfers.is_wanted = true;
                self.offer();
            }
            GroupEvent::Superseded { first, last } => {
                crate::discarded::save_messages(&self.shards, self.group, first, last)
            }
            GroupEvent::SnapshotReleased { .. } => (self.transfers.manifest, self.transfers.outgoing) = (None, None),
            GroupEvent::PieceWanted { to, snapshot, offset, max_bytes, have } => {
                if let Some(outgoing) = self.transfers.outgoing.as_mut().filter(|it| it.snapshot == snapshot) {
                    outgoing.asked.push((to, offset, max_bytes));
                    self.send_pieces();
                } else if have.is_some_and(|have| have != manifest::MARK) {
                    // A node of an earlier release has connected since the offer.
                    self.withdraw_manifest(snapshot);
                } else {
                    self.send_manifest(to, snapshot, offset, max_bytes);
                }
            }
            GroupEvent::SnapshotOffered { snapshot } => {
                tracing::info!(group = %self.group, index = %snapshot.index, "receiving a snapshot from the leader");
                self.transfers.receiving = Some(Receiving::Offered(snapshot));
                let (cluster, group) = (&self.cluster, self.group);
                cluster.call(|node, now| node.accept_snapshot(group, snapshot, 0, manifest::MARK, now));
            }
            GroupEvent::SnapshotPiece { snapshot, bytes, last, .. } => self.take_piece(snapshot, &bytes, last),
            GroupEvent::SnapshotDropped { snapshot } => {
                let streams = self.shards.store().streams();
                if let Some(Receiving::Full(full)) =
                    self.transfers.receiving.take_if(|it| it.snapshot() == Some(snapshot))
                {
                    full.streams.discard(streams);
                }
                if let Some(arrived) = self.transfers.arrived.take_if(|arrived| arrived.snapshot == snapshot) {
                    arrived.streams.into_iter().for_each(|received| received.discard(streams));
                }
                self.forget_incoming();
            }
            GroupEvent::SnapshotInstalled { index, .. } => self.install(index),
            other => tracing::debug!(group = %self.group, event = ?other, "ignored a Raft event"),
        }
    }

    // ---- the sender ---------------------------------------------------------------------------------------------------

    /// Makes a snapshot for a follower that needs one.
    pub(crate) fn offer(&mut self) {
        // A receiver resumes a transfer that has the same index, so the replacement needs a later one.
        if let Some(failed) = self.transfers.failed.take_if(|failed| failed.index.0 < self.applied) {
            self.cluster.call(|node, _| node.abandon_snapshot(self.group, failed));
        }
        if !self.transfers.is_wanted {
            return;
        }
        let can_fetch = |member: &MemberId| self.cluster.peer_supports(*member, FeatureLevel::LARGE_CLUSTERS);
        let is_incremental = self.cluster.connected().iter().all(can_fetch);
        // A full transfer reads the current locations, and would omit the messages of a file that is released or missing.
        if !is_incremental && (self.is_moving || self.report_missing_files()) {
            return;
        }
        let (streams, ids) = (self.shards.store().streams(), streams_of(&self.shard));
        let Some(mut states) = states_of(streams, &ids) else { return };
        if !self.cluster.all_support(FeatureLevel::NEGOTIATED) && !is_incremental {
            states.iter_mut().for_each(|(_, state)| state.tracking.truncate_for_legacy_node());
        }
        self.transfers.is_wanted = false;
        let (group, applied) = (self.group, Index(self.applied));
        let offered = self.cluster.call(|node, now| node.offer_snapshot(group, applied, now)).flatten();
        let Some(snapshot) = offered else { return };
        let state = replica_snapshot::encode(&self.shard, &self.runs, &states, self.applied);
        if is_incremental {
            self.transfers.manifest = Some((snapshot, Manifest::encode(&state, streams, &ids)));
            return;
        }
        let copies = OutgoingStreams::of(streams, &ids);
        let inbox = self.shards.shard_inbox(self.index as usize);
        let more = move || inbox.send(ShardInput::Retry);
        let store = self.shards.store();
        match Outgoing::begin(snapshot, store.fs(), store.dir(), state, self.reader.clone(), copies, more) {
            Ok(outgoing) => self.transfers.outgoing = Some(outgoing),
            Err(error) => {
                tracing::error!(%group, %error, "cannot prepare a snapshot for another node");
                self.transfers.failed = Some(snapshot);
            }
        }
    }

    fn send_manifest(&self, to: MemberId, snapshot: SnapshotId, offset: u64, max_bytes: usize) {
        let Some((_, manifest)) = self.transfers.manifest.as_ref().filter(|(id, _)| *id == snapshot) else { return };
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(manifest.len());
        let piece = manifest.slice(start..manifest.len().min(start + max_bytes));
        let last = start + piece.len() == manifest.len();
        self.cluster.call(|node, _| node.snapshot_piece(self.group, to, snapshot, offset, piece, last));
    }

    fn withdraw_manifest(&mut self, snapshot: SnapshotId) {
        if self.transfers.manifest.take_if(|(id, _)| *id == snapshot).is_some() {
            self.transfers.failed = Some(snapshot);
        }
    }

    /// Ends the full transfer on offer. Raft requests a new snapshot.
    pub(crate) fn withdraw_full_transfer(&mut self) {
        if let Some(outgoing) = self.transfers.outgoing.take() {
            self.transfers.failed = Some(outgoing.snapshot);
        }
    }

    /// Sends the requested pieces of a full transfer that are ready.
    pub(crate) fn send_pieces(&mut self) {
        let Some(outgoing) = &mut self.transfers.outgoing else { return };
        if outgoing.has_failed() {
            return self.withdraw_full_transfer();
        }
        let (group, snapshot) = (self.group, outgoing.snapshot);
        for (to, offset, max_bytes) in std::mem::take(&mut outgoing.asked) {
            match outgoing.piece(offset, max_bytes) {
                Some((piece, last)) => {
                    self.cluster.call(|node, _| node.snapshot_piece(group, to, snapshot, offset, piece, last));
                }
                None => outgoing.asked.push((to, offset, max_bytes)),
            }
        }
    }

    // ---- the receiver -------------------------------------------------------------------------------------------------

    fn take_piece(&mut self, snapshot: SnapshotId, piece: &Bytes, last: bool) {
        let Some(receiving) = self.transfers.receiving.as_mut().filter(|it| it.snapshot() == Some(snapshot)) else {
            return;
        };
        if let Receiving::Offered(_) = receiving {
            *receiving = match piece.starts_with(&manifest::MARK) {
                true => Receiving::Manifest(snapshot, Vec::new()),
                false => Receiving::Full(Box::new(Incoming::new(snapshot))),
            };
        }
        let Receiving::Manifest(_, bytes) = receiving else { return self.take_full_piece(piece, last) };
        bytes.extend_from_slice(piece);
        let received = bytes.len() as u64;
        if !last && bytes.len() <= MAX_MANIFEST_BYTES {
            return self.tell_stored(Some(snapshot), received);
        }
        let Some(manifest) = Manifest::decode(bytes).filter(|_| last) else {
            self.transfers.receiving = None;
            return tracing::error!(group = %self.group, error = "cannot decode the manifest", "snapshot transfer aborted");
        };
        // The last piece is acknowledged when the data is complete. Until then, the leader repeats its offer.
        let (cancel, wanted) = watch::channel(());
        *receiving = Receiving::Fetching(snapshot, received, cancel);
        let leftovers = self.transfers.leftovers.get_or_insert_default();
        leftovers.streams.extend(manifest.streams.iter().map(|(id, _)| *id));
        leftovers.unused_since = None;
        let (catch_up, task) = (CatchUp::new(self, snapshot, manifest, wanted), Arc::clone(&self.transfers.task));
        abort_on_panic::spawn(async move {
            let _exclusive = task.lock().await;
            catch_up.run().await;
        });
    }

    /// Stores the state that an incremental catch-up has produced, and hands its snapshot to Raft. Returns `false` if entries are
    /// waiting to be applied, because they could invalidate that state.
    pub(crate) fn complete_catch_up(&mut self, snapshot: SnapshotId, restored: Restored) -> Result<bool, StorageError> {
        let Some(Receiving::Fetching(_, received, _)) = self.transfers.receiving else { return Ok(false) };
        self.store_incoming(snapshot, &restored)?;
        let (group, applied) = (self.group, self.applied);
        let is_handed_over = self.cluster.call(|node, now| {
            let is_idle = node.view(group).is_some_and(|view| view.committed.0 <= applied);
            if is_idle {
                node.snapshot_stored(group, snapshot, received, now);
            }
            is_idle
        });
        if is_handed_over == Some(true) {
            self.transfers.receiving = None;
            self.transfers.arrived = Some(Arrived { snapshot, restored, streams: None });
        }
        Ok(is_handed_over == Some(true))
    }

    fn store_incoming(&self, snapshot: SnapshotId, restored: &Restored) -> Result<(), StorageError> {
        let bytes = replica_snapshot::encode(&restored.shard, &restored.runs, &restored.streams, snapshot.index.0);
        let store = self.shards.store();
        let path = replica_snapshot::incoming_path(store.dir(), self.durable_shard);
        snapshot::store_at(&**store.fs(), store.dir(), &path, &bytes)
    }

    fn take_full_piece(&mut self, piece: &Bytes, last: bool) {
        let Transfers { receiving: Some(Receiving::Full(incoming)), next_ticket, last_index, .. } = &mut self.transfers
        else {
            return;
        };
        let (log, group) = (&self.log, beside(self.group));
        let submit = |payload| {
            (*next_ticket, *last_index) = (*next_ticket + 1, last_index.next());
            let operations =
                vec![Operation::Append(Entry { index: *last_index, term: TERM, tag: 0, payload, tail: Bytes::new() })];
            log.submit(Submission { group, ticket: Ticket(*next_ticket), critical: false, lazy: false, operations });
            *last_index
        };
        self.shards.integrity().count_received(piece.len() as u64);
        if let Err(error) = incoming.take(piece, last, self.shards.store().streams(), submit) {
            tracing::error!(group = %self.group, %error, "snapshot transfer aborted");
            self.transfers.receiving = None;
            return;
        }
        self.acknowledge();
    }

    /// Messages of a full transfer are on disk.
    pub(crate) fn incoming_written(&mut self, placed: &[Placed]) {
        let Some(incoming) = self.transfers.incoming() else { return };
        for placed in placed {
            let bytes = incoming.placed(placed.index, placed.location);
            if let storage::FileKind::Log(file) = placed.location.file.kind() {
                self.log.retain(file, bytes);
            }
        }
        self.acknowledge();
    }

    /// The log has no space for the messages of a full transfer. The sender tries again later.
    pub(crate) fn incoming_refused(&mut self, error: &StorageError) {
        tracing::error!(group = %self.group, %error, "cannot store the snapshot received from another node");
        self.transfers.receiving.take_if(|receiving| matches!(receiving, Receiving::Full(_)));
        let group = beside(self.group);
        self.transfers.last_index = self.log.status(group).map_or(Index(0), |status| status.last);
        self.log.resume(group);
    }

    /// Acknowledges the stored part of a full transfer. The end waits for a local snapshot that is being stored, which would replace it.
    pub(crate) fn acknowledge(&mut self) {
        if !self.transfers.is_complete() {
            let settled = self.transfers.incoming().filter(|it| it.is_settled()).map(|it| (it.snapshot, it.received));
            return settled.into_iter().for_each(|(snapshot, received)| self.tell_stored(snapshot, received));
        }
        if self.is_saving() {
            return;
        }
        let Some(Receiving::Full(incoming)) = self.transfers.receiving.take() else { return };
        let (Some(snapshot), received) = (incoming.snapshot, incoming.received) else { return };
        let (restored, streams) = match incoming.finish() {
            Ok(restored) => restored,
            Err(error) => return tracing::error!(group = %self.group, %error, "snapshot transfer aborted"),
        };
        if let Err(error) = self.store_incoming(snapshot, &restored) {
            return tracing::error!(group = %self.group, %error, "cannot store the snapshot received from another node");
        }
        self.transfers.arrived = Some(Arrived { snapshot, restored, streams: Some(streams) });
        self.tell_stored(Some(snapshot), received);
    }

    fn tell_stored(&self, snapshot: Option<SnapshotId>, bytes: u64) {
        if let Some(snapshot) = snapshot {
            let group = self.group;
            self.cluster.call(|node, now| node.snapshot_stored(group, snapshot, bytes, now));
        }
    }

    /// The log now starts after the received snapshot, which becomes the replica's state.
    fn install(&mut self, index: Index) {
        let arrived = self.transfers.arrived.take_if(|arrived| arrived.snapshot.index == index);
        let Arrived { restored: Restored { shard, runs, streams: states, .. }, streams, .. } =
            arrived.expect("an installed snapshot is stored locally");
        tracing::info!(group = %self.group, %index, queues = shard.len(), "installed a snapshot; the replica is in sync");
        self.step_down();
        if let Some(capture) = self.capture.upgrade() {
            capture.interrupt();
        }
        let store = Arc::clone(self.shards.store());
        if streams.is_none() {
            // Before the release of the old state, with which it shares files.
            durable::retain(&store, &shard);
        }
        let old = self.replace_shard(shard);
        for gone in streams_of(&old).into_iter().filter(|stream| self.shard.queue(*stream).is_none()) {
            store.streams().delete(gone.0);
            self.shards.stream_users().gone(gone);
        }
        self.release_all(old);
        (self.runs, self.applied) = (runs, index.0);
        let installed = match streams {
            Some(received) => received.install(store.streams(), &states),
            None => states.into_iter().try_for_each(|(id, state)| store.streams().of(id.0).commit_staged(state)),
        };
        if let Err(error) = installed {
            self.shards.failure().give_up(&format!("cannot read the streams received from another node: {error}"));
        }
        let taken = replica_snapshot::take_over(&**store.fs(), store.dir(), self.durable_shard);
        if let Err(error) = taken.and_then(|()| remove_checkpoint(&store, self.durable_shard)) {
            tracing::error!(group = %self.group, %error, "cannot install the received snapshot on disk; the next start will complete this");
        }
        self.saved_as(index.0);
        self.forget_incoming();
    }

    /// The queues now hold the messages of a full transfer, so the log need not keep them as entries.
    pub(crate) fn forget_incoming(&mut self) {
        let group = beside(self.group);
        let Some(status) = self.log.status(group).filter(|status| status.last > status.compacted.0) else { return };
        self.transfers.next_ticket += 1;
        let operations = vec![Operation::CompactTo { index: status.last, term: TERM }];
        let ticket = Ticket(self.transfers.next_ticket);
        self.log.submit(Submission { group, ticket, critical: true, lazy: true, operations });
    }

    /// Deletes what a crash or a catch-up has left, once the replica follows its leader's log. Called periodically, and blocks.
    pub(crate) fn delete_leftovers(&mut self) {
        let Some(was_unused) = self.transfers.leftovers.as_ref().map(|it| it.unused_since.is_some()) else { return };
        let is_transferring =
            self.is_catching_up() || self.transfers.has_arrived() || self.transfers.task.try_lock().is_err();
        // A repair can find the messages of a missing segment in an uncounted one.
        let is_unused = !is_transferring && self.has_replayed_log() && (was_unused || self.has_all_files());
        let (now, Some(leftovers)) = (self.cluster.now(), &mut self.transfers.leftovers) else { return };
        leftovers.unused_since = is_unused.then(|| leftovers.unused_since.unwrap_or(now));
        if self.is_moving || leftovers.unused_since.is_none_or(|since| now < since + KEEP_UNUSED_FOR) {
            return;
        }
        let store = self.shards.store();
        store.segments().release_uncounted(self.group);
        let mut streams = leftovers.streams.iter().filter_map(|id| store.streams().find(id.0));
        match remove_checkpoint(store, self.durable_shard).and_then(|()| streams.try_for_each(|it| it.discard_staged()))
        {
            Ok(()) => self.transfers.leftovers = None,
            Err(error) => tracing::debug!(%error, "cannot delete the data of an interrupted catch-up; will retry"),
        }
    }

    fn has_all_files(&self) -> bool {
        !self.is_moving && !self.report_missing_files()
    }

    /// Whether [`Self::delete_leftovers`] has work to do.
    pub(crate) fn has_leftovers(&self) -> bool {
        self.transfers.leftovers.is_some()
    }
}
