//! A replica gives its state to a node that lacks too much, or gets it from one ([`crate::transfer`]).

use bytes::Bytes;
use cluster::{Event as GroupEvent, MemberId, SnapshotId};
use durable::snapshot;
use inboxes::{FeatureLevel, ShardInput};
use replication::INCOMING_GROUP_OFFSET;
use storage::{Entry, GroupId, Index, Log, Operation, Placed, Submission, Term, Ticket};

use crate::replica::Replica;
use crate::replica_snapshot::{self, Restored};
use crate::stream_states::{states_of, streams_of};
use crate::stream_transfer::{IncomingStreams, OutgoingStreams};
use crate::transfer::{HAVE_NOTHING, Incoming, Outgoing};

/// There is one writer and no vote.
const TERM: Term = Term(1);

/// What is under way.
#[derive(Default)]
pub(crate) struct Transfers {
    outgoing: Option<Outgoing>,
    incoming: Option<Incoming>,
    /// What came in whole, until the log has taken it over.
    arrived: Option<(SnapshotId, Restored, IncomingStreams)>,
    /// The core wants a state, and there was none to be had.
    is_wanted: bool,
    /// A snapshot on offer that cannot be sent.
    failed: Option<SnapshotId>,
    next_ticket: u64,
    /// The last entry beside the shard's.
    last_index: Index,
}

impl Transfers {
    /// Of a node that starts; an earlier run may have left something.
    pub(crate) fn new(log: &Log, group: GroupId) -> Self {
        let last_index = log.status(beside(group)).map_or(Index(0), |status| status.last);
        Self { last_index, ..Self::default() }
    }

    /// Whether all that another node sends is stored, but not put together yet.
    pub(crate) fn is_complete(&self) -> bool {
        self.incoming.as_ref().is_some_and(Incoming::is_complete)
    }

    /// Whether a state from another node is about to take the place of this one's.
    pub(crate) fn has_arrived(&self) -> bool {
        self.arrived.is_some()
    }
}

fn beside(group: GroupId) -> GroupId {
    GroupId(group.0 + INCOMING_GROUP_OFFSET)
}

impl Replica {
    /// Whether messages have to stay where they are.
    pub(crate) fn is_being_copied(&self) -> bool {
        self.transfers.outgoing.is_some()
    }

    pub(crate) fn transfer_event(&mut self, event: GroupEvent) {
        match event {
            GroupEvent::SnapshotWanted => {
                self.transfers.is_wanted = true;
                self.offer();
            }
            GroupEvent::SnapshotReleased { .. } => self.transfers.outgoing = None,
            GroupEvent::PieceWanted { to, snapshot, offset, max_bytes, .. } => {
                if let Some(outgoing) = self.transfers.outgoing.as_mut().filter(|it| it.snapshot == snapshot) {
                    outgoing.asked.push((to, offset, max_bytes));
                    self.send_pieces();
                }
            }
            GroupEvent::SnapshotOffered { snapshot } => {
                tracing::info!(group = %self.group, index = %snapshot.index, "receiving a snapshot from the leader");
                self.transfers.incoming = Some(Incoming::new(snapshot));
                let (cluster, group) = (&self.cluster, self.group);
                cluster.call(|node, now| node.accept_snapshot(group, snapshot, 0, HAVE_NOTHING, now));
            }
            GroupEvent::SnapshotPiece { snapshot, bytes, last, .. } => self.take_piece(snapshot, &bytes, last),
            GroupEvent::SnapshotDropped { snapshot } => {
                let streams = self.shards.store().streams();
                if let Some(incoming) = self.transfers.incoming.take_if(|it| it.snapshot == Some(snapshot)) {
                    incoming.streams.discard(streams);
                }
                if let Some((.., arrived)) = self.transfers.arrived.take_if(|(arrived, ..)| *arrived == snapshot) {
                    arrived.discard(streams);
                }
                self.forget_incoming();
            }
            GroupEvent::SnapshotInstalled { index, .. } => self.install(index),
            other => tracing::debug!(group = %self.group, event = ?other, "ignored a Raft event"),
        }
    }

    // ---- the sender ---------------------------------------------------------------------------------------------------

    /// Freezes the state for a follower that needs it.
    pub(crate) fn offer(&mut self) {
        // A receiver resumes a transfer that has the same index, so the replacement needs a later one.
        if let Some(failed) = self.transfers.failed.take_if(|failed| failed.index.0 < self.applied) {
            self.cluster.call(|node, _| node.abandon_snapshot(self.group, failed));
        }
        if !self.transfers.is_wanted {
            return;
        }
        let (streams, ids) = (self.shards.store().streams(), streams_of(&self.shard));
        let Some(mut states) = states_of(streams, &ids) else { return };
        if !self.cluster.all_support(FeatureLevel::NEGOTIATED) {
            states.iter_mut().for_each(|(_, state)| state.tracking.truncate_for_legacy_node());
        }
        self.transfers.is_wanted = false;
        let (group, applied) = (self.group, Index(self.applied));
        let offered = self.cluster.call(|node, now| node.offer_snapshot(group, applied, now)).flatten();
        let Some(snapshot) = offered else { return };
        let copies = OutgoingStreams::of(streams, &ids);
        let state = replica_snapshot::encode(&self.shard, &self.runs, &states, self.applied);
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

    /// Sends what was asked for and is there by now.
    pub(crate) fn send_pieces(&mut self) {
        let Some(outgoing) = &mut self.transfers.outgoing else { return };
        if outgoing.has_failed() {
            self.transfers.failed = Some(outgoing.snapshot);
            self.transfers.outgoing = None;
            return;
        }
        let (group, snapshot) = (self.group, outgoing.snapshot);
        let mut ready: Vec<(MemberId, u64, Bytes, bool)> = Vec::new();
        for (to, offset, max_bytes) in std::mem::take(&mut outgoing.asked) {
            match outgoing.piece(offset, max_bytes) {
                Some((piece, last)) => ready.push((to, offset, piece, last)),
                None => outgoing.asked.push((to, offset, max_bytes)),
            }
        }
        if self.is_damaged() {
            // Looked at after the pieces: a state that lacks messages is sent by nobody.
            return;
        }
        for (to, offset, piece, last) in ready {
            self.cluster.call(|node, _| node.snapshot_piece(group, to, snapshot, offset, piece, last));
        }
    }

    // ---- the receiver -------------------------------------------------------------------------------------------------

    fn take_piece(&mut self, snapshot: SnapshotId, piece: &Bytes, last: bool) {
        let Transfers { incoming, next_ticket, last_index, .. } = &mut self.transfers;
        let Some(incoming) = incoming.as_mut().filter(|it| it.snapshot == Some(snapshot)) else { return };
        let (log, group) = (&self.log, beside(self.group));
        let submit = |payload| {
            (*next_ticket, *last_index) = (*next_ticket + 1, last_index.next());
            let operations =
                vec![Operation::Append(Entry { index: *last_index, term: TERM, tag: 0, payload, tail: Bytes::new() })];
            log.submit(Submission { group, ticket: Ticket(*next_ticket), critical: false, lazy: false, operations });
            *last_index
        };
        if let Err(error) = incoming.take(piece, last, self.shards.store().streams(), submit) {
            tracing::error!(group = %self.group, %error, "snapshot transfer aborted");
            self.transfers.incoming = None;
            return;
        }
        self.acknowledge();
    }

    /// Messages that came in are on disk.
    pub(crate) fn incoming_written(&mut self, placed: &[Placed]) {
        let Some(incoming) = &mut self.transfers.incoming else { return };
        for placed in placed {
            let bytes = incoming.placed(placed.index, placed.location);
            if let storage::FileKind::Log(file) = placed.location.file.kind() {
                self.log.retain(file, bytes);
            }
        }
        self.acknowledge();
    }

    /// The log had no space for them: the sender tries again later.
    pub(crate) fn incoming_refused(&mut self, error: &storage::StorageError) {
        tracing::error!(group = %self.group, %error, "cannot store the snapshot received from another node");
        self.transfers.incoming = None;
        let group = beside(self.group);
        self.transfers.last_index = self.log.status(group).map_or(Index(0), |status| status.last);
        self.log.resume(group);
    }

    /// Tells the sender how much is safe here. The last of it is when all is, and when no older state is being stored, which would take its place.
    pub(crate) fn acknowledge(&mut self) {
        if self.transfers.is_complete() && self.is_saving() {
            return;
        }
        let Some(incoming) = self.transfers.incoming.take_if(|incoming| incoming.is_complete()) else {
            if let Some(incoming) = self.transfers.incoming.as_ref().filter(|it| it.is_settled()) {
                self.tell_stored(incoming.snapshot, incoming.received);
            }
            return;
        };
        let (snapshot, received) = (incoming.snapshot, incoming.received);
        let (restored, streams) = match incoming.finish() {
            Ok(restored) => restored,
            Err(error) => return tracing::error!(group = %self.group, %error, "snapshot transfer aborted"),
        };
        let Some(id) = snapshot else { return };
        let bytes = replica_snapshot::encode(&restored.shard, &restored.runs, &restored.streams, id.index.0);
        let store = self.shards.store();
        let path = replica_snapshot::incoming_path(store.dir(), self.durable_shard);
        // Rare, and nobody is served by this replica meanwhile.
        if let Err(error) = snapshot::store_at(&**store.fs(), store.dir(), &path, &bytes) {
            return tracing::error!(group = %self.group, %error, "cannot store the snapshot received from another node");
        }
        self.transfers.arrived = Some((id, restored, streams));
        self.tell_stored(snapshot, received);
    }

    fn tell_stored(&self, snapshot: Option<SnapshotId>, bytes: u64) {
        if let Some(snapshot) = snapshot {
            let group = self.group;
            self.cluster.call(|node, now| node.snapshot_stored(group, snapshot, bytes, now));
        }
    }

    /// The log begins behind what came in: it is the state from now on.
    fn install(&mut self, index: Index) {
        let arrived = self.transfers.arrived.take_if(|(snapshot, ..)| snapshot.index == index);
        let (_, Restored { shard, runs, streams: states, .. }, streams) =
            arrived.expect("an installed snapshot is stored locally");
        tracing::info!(group = %self.group, %index, queues = shard.len(), "installed a snapshot; the replica is in sync");
        self.step_down();
        if let Some(capture) = self.capture.upgrade() {
            capture.interrupt();
        }
        let old = self.replace_shard(shard);
        for gone in streams_of(&old).into_iter().filter(|stream| self.shard.queue(*stream).is_none()) {
            self.shards.store().streams().delete(gone.0);
            self.shards.stream_users().gone(gone);
        }
        self.release_all(old);
        (self.runs, self.applied) = (runs, index.0);
        let store = self.shards.store();
        if let Err(error) = streams.install(store.streams(), &states) {
            self.shards.failure().give_up(&format!("cannot read the streams received from another node: {error}"));
        }
        if let Err(error) = replica_snapshot::take_over(&**store.fs(), store.dir(), self.durable_shard) {
            tracing::error!(group = %self.group, %error, "cannot install the received snapshot on disk; the next start will complete this");
        }
        self.saved_as(index.0);
        self.forget_incoming();
    }

    /// The messages are held by their queues now: the log need not keep them as entries.
    pub(crate) fn forget_incoming(&mut self) {
        let group = beside(self.group);
        let Some(status) = self.log.status(group).filter(|status| status.last > status.compacted.0) else { return };
        self.transfers.next_ticket += 1;
        let operations = vec![Operation::CompactTo { index: status.last, term: TERM }];
        let ticket = Ticket(self.transfers.next_ticket);
        self.log.submit(Submission { group, ticket, critical: true, lazy: true, operations });
    }
}
