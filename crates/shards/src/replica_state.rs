//! The Raft state machine of a durable shard, and the files that it needs: its snapshots, and the compaction of its messages.

use std::sync::Arc;

use cluster::{FIRST_INDEX, GroupView};
use durable::stored::missing_files;
use durable::{Files, Guard, Moved, Reader, Runs, moving, shard_group, snapshot};
use inboxes::{ReplicaInput, ShardInput, ShardSlot};
use queue::{QueueId, Release, Shard};
use replication::GroupHandle;
use runtime::{Mailbox, background};
use storage::{FileId, FileKind, Index, StorageError};
use topology::ShardId;

use crate::context::ShardContext;
use crate::context::integrity_state::Subject;
use crate::replica_snapshot::{self, Restored};
use crate::streams::states::{states_of, streams_of};

/// The bytes of entries between two snapshots. A start replays at most this much, and a lagging follower finds this much in the log.
const SNAPSHOT_INTERVAL_BYTES: u64 = 128 * 1024 * 1024;

#[derive(Default)]
struct Snapshots {
    /// A background thread is writing a snapshot. At most one does.
    is_storing: bool,
    /// A snapshot file was found at startup, or has been stored since.
    has_file: bool,
    /// The last attempt has failed. On a full disk, attempts repeat several times per second, so only the first failure is logged.
    is_failing: bool,
    /// The bytes of the entries that were applied since the last snapshot began.
    applied_bytes: u64,
    /// The last entry in the newest snapshot.
    newest: u64,
    /// A snapshot is requested before its interval has passed.
    is_due: bool,
    /// After the next snapshot, the log keeps no entries for lagging followers.
    truncates_log: bool,
    /// The former locations of moved or lost messages. The stored snapshot refers to them, so the next one releases them.
    obsolete: Vec<(Vec<Release>, Guard)>,
    /// The locations that the snapshot in progress releases.
    releasing: Vec<(Vec<Release>, Guard)>,
}

/// The result of the applied entries.
pub(crate) struct ReplicaState {
    pub(crate) context: Arc<ShardContext>,
    pub(crate) id: ShardId,
    pub(crate) slot: ShardSlot,
    pub(crate) group: GroupHandle,
    pub(crate) reader: Reader,
    /// The queues after the entry `applied`. On a leader, they also hold the consumers and the unlogged settlements.
    pub(crate) queues: Shard,
    /// The last batch of each incarnation, and the publish identifiers, up to the entry `applied`.
    pub(crate) runs: Runs,
    pub(crate) applied: u64,
    /// The last entry of the log at startup. Until it is applied, the queues can refer to files that were deleted since.
    replay_end: u64,
    snapshots: Snapshots,
    /// Compaction or a repair is copying messages. Only one of them runs at a time.
    is_moving: bool,
    /// The move in progress covers all live messages in its files.
    is_move_valid: bool,
    /// The replica is closing, and starts no snapshot or compaction.
    is_stopped: bool,
    /// The streams of a stopped replica.
    closed_streams: Vec<Arc<stream::Stream>>,
}

impl ReplicaState {
    pub(crate) fn new(context: Arc<ShardContext>, id: ShardId, restored: Restored) -> Self {
        let (store, peers, group) = (context.store(), context.peers(), shard_group(id));
        let reader = Reader::new(store.log().clone(), store.segments().clone(), group);
        let members = cluster::stored_members(store.log(), group).ok().flatten();
        reader.set_replicated(members.map_or(peers.has_links(), |members| members.members() != [peers.me()]));
        let has_file = store.fs().open(&replica_snapshot::path(store.dir(), id)).is_ok();
        Self {
            id,
            slot: context.table().durable_slot(id),
            group: context.groups().handle(group),
            reader,
            queues: restored.shard,
            runs: restored.runs,
            applied: restored.applied,
            replay_end: store.log().status(group).map_or(0, |status| status.last.0),
            snapshots: Snapshots { has_file, newest: restored.applied, ..Snapshots::default() },
            is_moving: false,
            is_move_valid: false,
            is_stopped: false,
            closed_streams: Vec::new(),
            context,
        }
    }

    pub(crate) fn mailbox(&self) -> &Arc<Mailbox<ShardInput>> {
        self.context.table().mailbox(self.slot)
    }

    /// The size of the messages in all queues and streams.
    pub(crate) fn stored_bytes(&self) -> u64 {
        let streams = streams_of(&self.queues).into_iter().filter_map(|id| self.context.stream_status(id));
        self.queues.queues().map(|(_, queue)| queue.storage_bytes()).chain(streams.map(|stream| stream.bytes)).sum()
    }

    pub(crate) fn has_other_replicas(&self) -> bool {
        self.group.view().is_some_and(|view| view.configuration.members().len() > 1)
    }

    /// Whether the replica has a leader, and has applied the entries that it had at startup.
    pub(crate) fn has_replayed_log(&self) -> bool {
        self.group.view().is_some_and(|view| view.leader.is_some() && self.applied >= self.replay_end.min(view.last.0))
    }

    /// Whether the replica has applied every entry that its group has committed. The entry that begins a group has no effect, and is never
    /// applied.
    pub(crate) fn has_applied_all(&self, view: &GroupView) -> bool {
        view.committed.0 <= self.applied.max(view.compacted.min(FIRST_INDEX).0)
    }

    /// Reports the cached bodies, and releases the disk space of removed messages.
    pub(crate) fn report_usage(&mut self) {
        self.context.body_cache().report(self.slot, &mut self.queues);
        let lost = self.reader.release(self.queues.take_releases());
        if !lost.is_empty() {
            self.release_after_snapshot(lost, Guard::default());
        }
    }

    pub(crate) fn is_snapshot_due(&self) -> bool {
        let snapshots = &self.snapshots;
        !snapshots.is_storing && (snapshots.is_due || snapshots.applied_bytes > SNAPSHOT_INTERVAL_BYTES)
    }

    fn release_after_snapshot(&mut self, releases: Vec<Release>, guard: Guard) {
        self.snapshots.obsolete.push((releases, guard));
        self.snapshots.is_due = true;
    }

    /// Runs a removal that no applied entry repeats after a restart. Its files stay until a snapshot without the messages is durable.
    pub(crate) fn remove_unlogged(&mut self, remove: impl FnOnce(&mut Shard)) {
        self.report_usage();
        remove(&mut self.queues);
        self.snapshots.obsolete.push((self.queues.take_releases(), Guard::default()));
        self.snapshots.truncates_log = true;
        self.request_snapshot();
    }

    /// Adopts a received snapshot that is on disk. Deletes the streams that it lacks, and releases the files of the former queues.
    pub(crate) fn install(&mut self, queues: Shard, runs: Runs, applied: u64) {
        self.invalidate_move();
        let mut old = std::mem::replace(&mut self.queues, queues);
        streams_of(&old)
            .into_iter()
            .filter(|id| self.queues.queue(*id).is_none())
            .for_each(|id| self.delete_stream(id));
        let ids: Vec<QueueId> = old.queues().map(|(queue, _)| queue).collect();
        ids.into_iter().for_each(|queue| old.drop_logged(queue));
        self.reader.release_all(&old.take_releases());
        (self.runs, self.applied) = (runs, applied);
        (self.snapshots.newest, self.snapshots.applied_bytes, self.snapshots.has_file) = (applied, 0, true);
    }

    /// Starts no further snapshot or compaction. Returns whether none is in progress, and no backup reads the files.
    pub(crate) fn stop(&mut self) -> bool {
        if !std::mem::replace(&mut self.is_stopped, true) {
            self.close_streams();
        }
        let is_copied = self.closed_streams.iter().any(|stream| stream.is_being_copied());
        !is_copied && !self.is_moving && !self.snapshots.is_storing && !self.context.has_pinned_files()
    }

    /// Makes stream consumers change to another replica now, because the deletion can wait for a backup.
    fn close_streams(&mut self) {
        // A stream can have consumers before this replica has applied its creation.
        let declared = self.context.directory().queues_at(topology::QueueLocation::Durable(self.id));
        let mut ids = streams_of(&self.queues);
        ids.extend(declared.into_iter().map(|(queue, _)| queue).filter(|queue| queue.is_stream()));
        for stream in ids.into_iter().filter_map(|id| self.context.store().streams().find(id.0)) {
            if stream.close() {
                self.context.stream_users().replica_closed(QueueId(stream.id()));
                self.closed_streams.push(stream);
            }
        }
    }

    /// Deletes the streams, and releases the disk space and the memory of all messages.
    pub(crate) fn release(mut self) {
        self.install(Shard::new(), Runs::default(), 0);
        self.closed_streams.iter().for_each(|stream| self.context.store().streams().delete(stream.id()));
        self.report_usage();
        self.context.table().load(self.id).set_queues(0);
        for (releases, _) in self.snapshots.obsolete.iter().chain(&self.snapshots.releasing) {
            self.reader.release_all(releases);
        }
    }

    pub(crate) fn delete_stream(&self, stream: QueueId) {
        self.context.store().streams().delete(stream.0);
        let users = self.context.stream_users();
        if self.is_stopped { users.replica_closed(stream) } else { users.gone(stream) }
    }

    pub(crate) fn is_moving(&self) -> bool {
        self.is_moving
    }

    /// Starts to copy the live messages out of these files, unless that is not possible now. The log keeper repeats its request.
    pub(crate) fn start_compaction(&mut self, files: Files, guard: Guard) {
        if !self.is_moving && !self.is_stopped && !self.context.has_pinned_files() {
            let mailbox = Arc::clone(self.mailbox());
            let done = move |moved| mailbox.send(ShardInput::Replica(ReplicaInput::Moved { moved, guard }));
            (self.is_moving, self.is_move_valid) = (moving::leave(&self.queues, &self.reader, files, done), true);
        }
    }

    /// Lists the messages in a corrupt file. A [`ReplicaInput::Moved`] must follow.
    pub(crate) fn start_repair(&mut self, file: FileId) -> Option<moving::Repair> {
        let repair = (!self.is_moving).then(|| moving::Repair::of(&self.queues, &self.reader, file))??;
        (self.is_moving, self.is_move_valid) = (true, true);
        Some(repair)
    }

    /// Discards the result of the move in progress. A change of role restores the messages whose settlements were not logged.
    pub(crate) fn invalidate_move(&mut self) {
        self.is_move_valid = false;
    }

    /// Switches to the new locations of moved messages.
    pub(crate) fn finish_move(&mut self, moved: Option<Moved>, guard: Guard) {
        self.is_moving = false;
        let Some(moved) = moved else { return };
        if !self.is_move_valid {
            return moving::discard(&self.reader, &moved);
        }
        self.report_usage();
        let releases = moving::arrive(&mut self.queues, &self.reader, &moved);
        self.release_after_snapshot(releases, guard);
    }

    /// Reports the errors that reads have found. Returns whether any of them is corruption.
    pub(crate) fn report_defects(&self) -> bool {
        let (defects, mut is_corrupt) = (self.reader.take_defects(), false);
        for (file, error) in &defects {
            is_corrupt |= self.context.integrity().found_in(Subject::Messages(*file), error) && !error.is_refusal();
        }
        if defects.values().any(|error| matches!(error, StorageError::Gone { .. })) {
            is_corrupt |= self.report_missing_files();
        }
        is_corrupt
    }

    /// Reports the files that hold live messages but were missing at startup. Returns whether there are any.
    pub(crate) fn report_missing_files(&self) -> bool {
        // A move in progress may be replacing the missing file.
        if self.is_moving || !self.has_replayed_log() {
            return false;
        }
        let (store, missing) = (self.context.store(), missing_files(&self.queues, &self.reader));
        for &file in &missing {
            let path = match file.kind() {
                FileKind::Log(number) => store.log().path_of(number),
                FileKind::Segment(number) => store.segments().path_of(number),
            };
            self.context.integrity().found(Subject::Messages(file), path, "the file is missing");
        }
        !missing.is_empty()
    }

    /// Whether a snapshot of this replica must exist on disk.
    pub(crate) fn has_snapshot(&self) -> bool {
        self.snapshots.has_file
    }

    pub(crate) fn is_storing_snapshot(&self) -> bool {
        self.snapshots.is_storing
    }

    pub(crate) fn count_applied(&mut self, bytes: usize) {
        self.snapshots.applied_bytes += bytes as u64;
    }

    /// Requests a snapshot in this turn, after which the log drops all applied entries.
    pub(crate) fn request_truncation(&mut self) {
        (self.snapshots.is_due, self.snapshots.truncates_log) = (true, true);
        // No snapshot covers the last entries of a shard without a majority.
        self.group.rewrite_uncommitted();
    }

    /// Requests a snapshot between two turns.
    pub(crate) fn request_snapshot(&mut self) {
        self.snapshots.is_due = true;
        self.mailbox().send(ShardInput::Wake);
    }

    pub(crate) fn request_snapshot_if_changed(&mut self) {
        if self.applied > self.snapshots.newest {
            self.request_snapshot();
        }
    }

    /// Starts to store a snapshot in the background. A [`ReplicaInput::SnapshotStored`] follows.
    pub(crate) fn store_snapshot_if_due(&mut self) {
        let is_due = self.is_snapshot_due();
        let Self { snapshots, id, applied, .. } = self;
        let (id, applied) = (*id, *applied);
        if !is_due || applied == 0 || self.is_stopped {
            return;
        }
        // The state can lack the effects of an applied entry, so the next start must replay the log.
        if self.context.failure().is_set() {
            return;
        }
        let streams = streams_of(&self.queues);
        let Some(states) = states_of(self.context.store().streams(), &streams) else {
            // A stream waits for disk space. The log keeper must be able to free some, and must not wait for this snapshot.
            snapshots.obsolete.iter_mut().for_each(|(_, guard)| *guard = Guard::default());
            return;
        };
        (snapshots.is_storing, snapshots.is_due, snapshots.applied_bytes) = (true, false, 0);
        snapshots.releasing.append(&mut snapshots.obsolete);
        let bytes = replica_snapshot::encode(&self.queues, &self.runs, &states, applied);
        let (context, mailbox) = (Arc::clone(&self.context), Arc::clone(self.mailbox()));
        let report = move |applied| mailbox.send(ShardInput::Replica(ReplicaInput::SnapshotStored { applied }));
        let is_failing = self.snapshots.is_failing;
        background::run(move || {
            let store = context.store();
            // Stream files are written without a sync, and the snapshot lets the log drop their entries.
            if let Err(error) = store.streams().sync(streams.iter().map(|stream| stream.0)) {
                context.failure().give_up(&error);
                return report(None);
            }
            let path = replica_snapshot::path(store.dir(), id);
            let stored = store.write_to_shorten(|| snapshot::store_at(&**store.fs(), store.dir(), &path, &bytes));
            if !is_failing && let Err(error) = &stored {
                tracing::error!(shard = id.0, %error, "cannot write a shard snapshot; the write-ahead log keeps the entries");
            }
            report(stored.is_ok().then_some(applied));
        });
    }

    /// Releases the files and entries that a snapshot has made obsolete. `resume` first continues the work that waited for its end.
    pub(crate) fn snapshot_stored(&mut self, applied: Option<u64>, resume: impl FnOnce(&Self)) {
        (self.snapshots.is_storing, self.snapshots.is_failing) = (false, applied.is_none());
        resume(self);
        let Some(applied) = applied else {
            // The next snapshot releases the locations. The log keeper requests it, and must not wait for this one.
            self.snapshots.releasing.iter_mut().for_each(|(_, guard)| *guard = Guard::default());
            if !self.snapshots.releasing.is_empty() {
                self.context.failed_snapshots.lock().insert(self.id);
            }
            return;
        };
        for (releases, _guard) in std::mem::take(&mut self.snapshots.releasing) {
            self.reader.release_all(&releases);
        }
        self.snapshots.has_file = true;
        let previous = std::mem::replace(&mut self.snapshots.newest, applied);
        // The entries since the previous snapshot stay for lagging followers.
        let drops_all = std::mem::take(&mut self.snapshots.truncates_log) || !self.has_other_replicas();
        self.group.compact(Index(if drops_all { applied } else { previous }));
    }
}
