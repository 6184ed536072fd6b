//! The whole state on its way from or to another node.

use std::sync::Arc;
use std::time::Duration;

use amqp::Exception;
use bytes::Bytes;
use cluster::{Event as GroupEvent, SnapshotId};
use durable::METADATA;
use metadata::{Applied, ClusterOp};
use queue::{Op, QueueId};
use runtime::background::in_place;
use storage::Index;
use tokio::time::Instant;

use super::items::Items;
use super::pending::Validity;
use super::state::{decode, encode};
use super::{INCOMING, NAME, ReplicatedMetadata, Transfers};

/// The delay before a received snapshot is written again after a disk error. Each attempt blocks the metadata task.
const STORE_RETRY_DELAY: Duration = Duration::from_secs(5);

impl ReplicatedMetadata {
    /// The whole state goes to a node that lacks too much for the log, or comes from one.
    pub(super) fn transfer_event(&mut self, event: GroupEvent) {
        let Transfers { outgoing, incoming, unstored, arrived } = &mut self.transfers;
        match event {
            GroupEvent::SnapshotWanted => {
                let applied = self.state.applied;
                let offered = self.group.with_node(|node, now| node.offer_snapshot(METADATA, applied, now)).flatten();
                *outgoing = offered.map(|snapshot| (snapshot, encode(&self.shards, &self.state)));
            }
            GroupEvent::SnapshotReleased { .. } => *outgoing = None,
            GroupEvent::PieceWanted { to, snapshot, offset, max_bytes, .. } => {
                let Some((_, state)) = outgoing.as_ref().filter(|(id, _)| *id == snapshot) else { return };
                let from = usize::try_from(offset).unwrap_or(usize::MAX).min(state.len());
                let piece = state.slice(from..state.len().min(from + max_bytes));
                let last = from + piece.len() == state.len();
                self.group.with_node(|node, _| node.snapshot_piece(METADATA, to, snapshot, offset, piece, last));
            }
            GroupEvent::SnapshotOffered { snapshot } => {
                (*incoming, *unstored) = (Some((snapshot, Vec::new())), None);
                self.group.with_node(|node, now| node.accept_snapshot(METADATA, snapshot, 0, Bytes::new(), now));
            }
            GroupEvent::SnapshotPiece { snapshot, bytes, last, .. } => {
                let Some((_, state)) = incoming.as_mut().filter(|(id, _)| *id == snapshot) else { return };
                state.extend_from_slice(&bytes);
                let stored = state.len() as u64;
                if last {
                    let state = Bytes::from(std::mem::take(state));
                    return self.store_received_snapshot(snapshot, state);
                }
                self.group.with_node(|node, now| node.snapshot_stored(METADATA, snapshot, stored, now));
            }
            GroupEvent::SnapshotDropped { .. } => (*incoming, *unstored) = (None, None),
            GroupEvent::SnapshotInstalled { index, .. } => {
                let (_, state) = arrived.take_if(|(id, _)| id.index == index).expect("the snapshot was stored earlier");
                *incoming = None;
                self.install(index, &state);
            }
            other => tracing::debug!(event = ?other, "ignored a Raft event"),
        }
    }

    /// Stores a complete snapshot, and hands it to Raft. After a disk error it stays in memory, so that the leader need not send it again.
    fn store_received_snapshot(&mut self, snapshot: SnapshotId, state: Bytes) {
        let store = self.shards.store();
        if store.log().is_stalled() {
            self.transfers.unstored = Some((snapshot, state, Instant::now()));
            return;
        }
        if let Err(error) = in_place(|| store.snapshots().store(INCOMING, std::slice::from_ref(&state))) {
            self.transfers.unstored = Some((snapshot, state, Instant::now() + STORE_RETRY_DELAY));
            return tracing::error!(%error, "cannot store the metadata snapshot received from another node; retrying");
        }
        let stored = state.len() as u64;
        self.transfers.arrived = Some((snapshot, state));
        self.group.with_node(|node, now| node.snapshot_stored(METADATA, snapshot, stored, now));
    }

    /// Called periodically.
    pub(super) fn retry_unstored_snapshot(&mut self) {
        if let Some((snapshot, state, _)) = self.transfers.unstored.take_if(|(.., at)| *at <= Instant::now()) {
            self.store_received_snapshot(snapshot, state);
        }
    }

    /// The log begins behind a state that came from another node: it is the state from now on.
    pub(super) fn install(&mut self, index: Index, contents: &Bytes) {
        let shards = Arc::clone(&self.shards);
        self.connections.close("this node fell too far behind the cluster and is resynchronizing", |_| true);
        let run = self.peers.incarnation();
        let own_queues: Vec<QueueId> =
            self.state.homes.iter().filter(|(_, home)| home.run == run).map(|(id, _)| *id).collect();
        self.exchange_states.set_snapshot_index(index.0);
        shards.replace_metadata(|| {
            shards.directory().clear();
            self.state = decode(&shards, contents).expect("the leader's snapshot is decodable");
            self.state.applied = index;
            shards.directory().set_metadata_applied(index.0);
        });
        // The snapshot has replaced the exchanges, and has none of their state.
        self.exchange_states.resync(&self.peers);
        for queue in own_queues.into_iter().filter(|queue| !self.state.homes.contains_key(queue)) {
            let delete = Op::Delete { queue, if_unused: false, if_empty: false, token: None };
            shards.send_ops(shards.table().slot(shards.table().memory_location(queue)), vec![delete]);
        }
        self.apply_placement();
        self.compaction.replaced(index);
        self.answer_from_afar(index);
        self.withdraw_after_deletion(index, None);
        // A write of the same file can be in progress. Another one follows it.
        if !self.compaction.is_saving
            && let Err(error) = in_place(|| shards.store().snapshots().store(NAME, std::slice::from_ref(contents)))
        {
            tracing::error!(%error, "cannot install the received metadata snapshot on disk; the next start will complete this");
        }
        self.tell_nodes();
    }

    /// Changes of this node that the state of another contains already will not come by any more, and nobody knows what became of them.
    pub(super) fn answer_from_afar(&mut self, index: Index) {
        let last = self.state.runs.get(&self.peers.incarnation()).copied().unwrap_or(0);
        while let Some(kept) = self.kept.pop_front_if(|kept| kept.number <= last) {
            let was_a_question = kept.validity != Validity::Withdrawn
                && matches!(Items(&kept.item).next(), Some(Ok((.., change))) if change.op == ClusterOp::Nothing.into());
            let lost = || {
                let text = "this node fell too far behind the cluster; the outcome of the request is unknown";
                Exception::new(amqp::ReplyCode::InternalError, text, amqp::MethodId::NONE)
            };
            self.answers.add(index, kept.reply_to, if was_a_question { Ok(Applied::Unchanged) } else { Err(lost()) });
        }
    }
}
