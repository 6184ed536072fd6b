//! When the metadata's state is stored, so that the log can forget its entries.
//!
//! A single entry keeps its file of the log, and all later ones, with the consumed messages in them. But a node that lacks an entry which is forgotten gets the
//! whole state, and has to close its clients' connections. So nodes tell each other how far they are, and what all have goes at once.

use std::sync::Arc;
use std::time::Duration;

use cluster::MemberId;
use durable::METADATA;
use inboxes::{MetadataInput, Progress};
use replication::NodeMessage;
use runtime::background;
use rustc_hash::FxHashMap;
use storage::{Admission, Index, StorageError};
use tokio::time::Instant;

use super::state::encode;
use super::{NAME, ReplicatedMetadata};

/// The state is stored when so many bytes were applied since the last time.
const SAVE_AFTER_BYTES: usize = 4 << 20;
/// The log keeps what a node lacks for at least so long: one that is back by then keeps its clients.
const KEEP_FOR: Duration = Duration::from_secs(10);
/// Storing states to free files of the log writes no more than this: one of many queues is stored less often.
const SAVED_BYTES_PER_SECOND: f64 = 4e6;

/// What is stored, and what the other nodes have.
pub(super) struct Compaction {
    unsaved_bytes: usize,
    pub(super) is_saving: bool,
    saved_at: Instant,
    saved_bytes: usize,
    /// The last entry in the newest stored state. The log forgets up to there when the next one is stored.
    saved: Index,
    /// How far other members have applied, as they said. Those of earlier releases say it to the leader alone.
    applied_by: FxHashMap<u64, Index>,
    /// What the others were told of this node.
    told: Index,
}

impl Compaction {
    /// Of a node whose stored state ends with this entry.
    pub(super) fn new(saved: Index) -> Self {
        Self {
            unsaved_bytes: 0,
            is_saving: false,
            saved_at: Instant::now(),
            saved_bytes: 0,
            saved,
            applied_by: FxHashMap::default(),
            told: Index(0),
        }
    }

    /// Entries of so many bytes were applied.
    pub(super) fn applied(&mut self, bytes: usize) {
        self.unsaved_bytes += bytes;
    }

    /// Whether a start would have too much to apply. A large snapshot is rewritten only after as many bytes of changes.
    pub(super) fn has_grown(&self) -> bool {
        self.unsaved_bytes > SAVE_AFTER_BYTES.max(self.saved_bytes)
    }

    /// Another node has applied so much.
    pub(super) fn heard(&mut self, member: MemberId, applied: Index) {
        self.applied_by.insert(member.raw(), applied);
    }

    /// A link is new: the node at its other end may not know how far this one is.
    pub(super) fn tell_again(&mut self) {
        self.told = Index(0);
    }

    /// A state that did not come from the log's entries is stored; it ends with this entry.
    pub(super) fn replaced(&mut self, saved: Index) {
        (self.saved, self.unsaved_bytes) = (saved, 0);
    }
}

impl ReplicatedMetadata {
    /// Tells the others how far this node is, and stores the state if the log keeps files for the metadata alone.
    pub(super) fn release_log_files(&mut self) {
        let Self { compaction, state, peers, .. } = self;
        if std::mem::replace(&mut compaction.told, state.applied) != state.applied {
            peers.broadcast(&NodeMessage::Progress(Progress::Applied(state.applied.0)));
        }
        compaction.applied_by.retain(|member, _| !state.forgotten.contains(member));
        let mut others = state.nodes.keys().filter(|member| **member != peers.me().raw());
        let all_have_it = others.all(|member| compaction.applied_by.get(member) >= Some(&compaction.saved));
        let age = compaction.saved_at.elapsed();
        let is_cheap = compaction.saved_bytes as f64 <= age.as_secs_f64() * SAVED_BYTES_PER_SECOND;
        let log = self.shards.store().log();
        let lacks_space = || log.admission() != Admission::Open || log.must_free_dead_space();
        let retained = log.most_retentive_groups();
        let keeps_files = retained.is_some_and(|(groups, file)| groups.contains(&METADATA) && file < log.end().0);
        if keeps_files && (all_have_it && is_cheap || age >= KEEP_FOR || lacks_space()) {
            self.save();
        }
    }

    /// Begins to store the state, unless that is under way.
    pub(super) fn save(&mut self) {
        let compaction = &mut self.compaction;
        if std::mem::replace(&mut compaction.is_saving, true) {
            return;
        }
        let contents = encode(&self.shards, &self.state);
        (compaction.unsaved_bytes, compaction.saved_at, compaction.saved_bytes) = (0, Instant::now(), contents.len());
        let (shards, inbox, index) = (Arc::clone(&self.shards), Arc::clone(&self.inbox), self.state.applied);
        background::run(move || {
            let store = shards.store();
            let stored = store.write_to_shorten(|| store.snapshots().store(NAME, std::slice::from_ref(&contents)));
            inbox.send(MetadataInput::Stored(index, stored.map(|_| ())));
        });
    }

    /// Storing the state that ends with this entry is over.
    pub(super) fn stored(&mut self, index: Index, result: Result<(), StorageError>) {
        self.compaction.is_saving = false;
        match result {
            // A snapshot from the leader was installed meanwhile.
            _ if index < self.compaction.saved => self.save(),
            // The one before stays good for a node that was away, and should the newest be damaged.
            Ok(()) => self.group.compact(std::mem::replace(&mut self.compaction.saved, index)),
            Err(error) => {
                tracing::error!(%error, "cannot write a metadata snapshot; the write-ahead log keeps the entries")
            }
        }
    }
}
