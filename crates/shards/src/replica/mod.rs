//! A durable shard on one of several nodes: applies what is committed, and is leader of the queues while this node leads, forwarder else.

use std::sync::Arc;

use cluster::{Committed, Event as GroupEvent, LeaseTerm, MemberId};
use durable::entry::{self, LogOp};
use durable::{
    Files, Guard, Moved, Reader, annotations, follower_settings, moving, shard_group, snapshot, stamp_of, timestamp_of,
};
use inboxes::ShardInput;
use queue::{Batch, CommittedMessage, Effect, Journal, Machine, Message, QueueId, Release, Shard, Targets};
use replication::Cluster;
use runtime::{Mailbox, TurnLoad, background, clock};
use storage::{FileKind, GroupId, Index, Log};
use tokio::sync::oneshot;

use crate::catching_up::Transfers;
use crate::disk::Disk;
use crate::forwarder::{Forwarder, return_unseen};
use crate::inline::is_quick;
use crate::leading::Leading;
use crate::replica_snapshot::{self, Restored, Runs};
use crate::shard_connections::ShardConnections;
use crate::shards::Shards;
use crate::stream_appends::StreamAppends;
use crate::stream_states::{states_of, streams_of};

/// The state is stored when this much was logged since the last time: so much is applied again after a start, and so much at least stays in the
/// log for a node that was away.
const SAVE_AFTER_BYTES: u64 = 128 * 1024 * 1024;

/// What is known of the state on disk.
#[derive(Default)]
struct Saving {
    is_under_way: bool,
    /// A snapshot file was found at startup, or has been stored since.
    has_file: bool,
    /// Bytes of entries since it was made.
    bytes: u64,
    /// The last entry in the newest state, and in the one before: the log keeps what followed that one.
    newest: u64,
    older: u64,
    /// The log wants to be rid of old entries: it keeps less.
    is_pressed: bool,
    is_due: bool,
    /// Messages that were moved, or are lost: their old places are given up when a state without these is on disk.
    moved: Vec<(Vec<Release>, Guard)>,
    /// The same, in the state that is being stored.
    storing: Vec<(Vec<Release>, Guard)>,
}

/// The task.
pub(crate) struct Replica {
    pub(crate) shards: Arc<Shards>,
    pub(crate) cluster: Arc<Cluster>,
    /// Among all shards of the node; other nodes call it the same.
    pub(crate) index: u32,
    pub(crate) durable_shard: u32,
    pub(crate) group: GroupId,
    inbox: Arc<Mailbox<ShardInput>>,
    pub(crate) log: Log,
    pub(crate) reader: Reader,
    pub(crate) shard: Shard,
    /// What is being moved was listed in this very shard. One that was put together anew may have more: what a leader had settled and did not get into
    /// the log is there again.
    pub(crate) is_listed: bool,
    /// Compaction or a repair is copying messages. Only one of them runs at a time.
    pub(crate) is_moving: bool,
    /// The last entry of the log at startup. Until it is applied, the state can refer to files that were deleted since.
    pub(crate) replay_end: u64,
    pub(crate) peers: ShardConnections,
    pub(crate) effects: Vec<Effect>,
    pub(crate) forwarder: Forwarder,
    /// Batches from this number on were not sent to the leader.
    unsent: u64,
    pub(crate) runs: Runs,
    pub(crate) applied: u64,
    /// The same, while the group has not been told.
    unreported: Option<Index>,
    /// The monotonic time at which this replica started.
    pub(crate) started_ms: u64,
    pub(crate) leading: Option<Leading>,
    /// A node has led since this node started.
    pub(crate) knows_a_leader: bool,
    /// The term in which this node was elected, while it waits for the metadata before it leads.
    elected_in: Option<u64>,
    /// Until when the group's lead is sure.
    pub(crate) lease: LeaseTerm,
    /// What forwarders said while this node did not lead, or not yet.
    pub(crate) deferred: Vec<ShardInput>,
    saving: Saving,
    pub(crate) transfers: Transfers,
    stream_appends: StreamAppends,
    /// Who waits until a batch of this node is applied here, by its number: one for each connection at most.
    read_barriers: Vec<(u64, oneshot::Sender<()>)>,
    /// When the task will look at the queues, if nothing is in the inbox before.
    pub(crate) task_sleeps_until: Option<u64>,
    /// The capture of a backup that is starting.
    pub(crate) capture: std::sync::Weak<durable::Capture>,
}

impl Replica {
    pub(crate) fn new(shards: Arc<Shards>, cluster: Arc<Cluster>, durable_shard: u32, restored: Restored) -> Self {
        let index = shards.durable_shard(durable_shard);
        let log = shards.store().log().clone();
        let group = shard_group(durable_shard);
        let reader = Reader::new(log.clone(), shards.store().segments().clone(), group);
        let members = cluster::stored_members(&log, group).ok().flatten();
        reader.set_replicated(members.map_or(cluster.has_links(), |members| members.members() != [cluster.me()]));
        let Restored { shard, runs, applied, staged, .. } = restored;
        let has_file = shards.store().fs().open(&replica_snapshot::path(shards.store().dir(), durable_shard)).is_ok();
        Self {
            inbox: shards.shard_inbox(index as usize),
            forwarder: Forwarder::new(Arc::clone(&cluster), index, index),
            peers: ShardConnections::of_durable_shard(
                Disk::Log(reader.clone(), Arc::clone(shards.memory())),
                Arc::clone(&cluster),
            ),
            transfers: Transfers::new(&log, group, staged),
            replay_end: log.status(group).map_or(0, |status| status.last.0),
            is_moving: false,
            stream_appends: StreamAppends::default(),
            read_barriers: Vec::new(),
            shards,
            cluster,
            index,
            durable_shard,
            group,
            log,
            reader,
            shard,
            is_listed: false,
            effects: Vec::new(),
            unreported: None,
            unsent: 1,
            runs,
            applied,
            started_ms: clock::monotonic_ms(),
            leading: None,
            knows_a_leader: false,
            elected_in: None,
            lease: LeaseTerm::default(),
            deferred: Vec::new(),
            saving: Saving { has_file, newest: applied, older: applied, ..Saving::default() },
            task_sleeps_until: None,
            capture: std::sync::Weak::new(),
        }
    }

    /// Comes before the first turn. Returns where the inputs come.
    pub(crate) fn begin(&mut self) -> Arc<Mailbox<ShardInput>> {
        self.forget_incoming();
        Arc::clone(&self.inbox)
    }

    /// Applies all that waits in the inbox.
    pub(crate) fn take_turn(&mut self) -> TurnLoad {
        let mut inputs = Vec::new();
        self.inbox.take(&mut inputs);
        let taken = inputs.len();
        self.shard.set_time(clock::bounds_ms());
        self.turn(&mut inputs);
        TurnLoad { items: taken, has_more_work: self.shard.has_unfinished_work() }
    }

    /// Has the task take a turn.
    pub(crate) fn wake_task(&self) {
        self.inbox.send(ShardInput::Retry);
    }

    pub(crate) fn turn(&mut self, inputs: &mut Vec<ShardInput>) {
        let mut flushed = Vec::new();
        self.refresh_settings();
        for input in inputs.drain(..) {
            self.take(input, &mut flushed);
        }
        if self.leading.is_some() {
            self.lead();
        } else {
            self.unsent = self.forwarder.send_from(self.unsent);
            self.forwarder.go_on(&mut self.peers);
        }
        self.report_defects();
        if self.reader.is_cut_off() && self.has_others() {
            self.shards.failure().give_up(&"the disk has been unreadable for a minute; other nodes have its data");
        }
        self.dispatch();
        if !self.peers.is_inline && self.shards.body_cache().evict(&mut self.shard, &mut self.peers) {
            self.wake_task();
        }
        self.report_usage();
        self.cluster.shard_load(self.durable_shard).set_queues(self.shard.len());
        // Behind confirms and deliveries, which need not wait for it.
        if let Some(up_to) = self.unreported.take() {
            self.cluster.applied(self.group, up_to);
        }
        for done in flushed {
            // The caller may have stopped waiting.
            let _ = done.send(());
        }
        if !self.read_barriers.is_empty() {
            let applied = self.runs.batches.get(&self.cluster.incarnation()).copied().unwrap_or(0);
            let passed = self.read_barriers.extract_if(.., |(number, done)| *number <= applied || done.is_closed());
            passed.for_each(|(_, done)| _ = done.send(()));
        }
        self.offer();
        if !self.peers.is_inline && (self.saving.is_due || self.saving.bytes > SAVE_AFTER_BYTES) {
            self.save();
        }
    }

    fn take(&mut self, input: ShardInput, flushed: &mut Vec<oneshot::Sender<()>>) {
        match input {
            ShardInput::Batch(mut batch) => {
                return_unseen(&mut self.forwarder, &mut batch, &mut self.peers);
                self.forwarder.keep(batch);
            }
            ShardInput::ReadBarrier(batch, done) => {
                self.read_barriers.push((self.forwarder.next_number(), done));
                self.forwarder.keep(*batch);
            }
            ShardInput::Capture(capture, started) => {
                if let Some(capture) = capture.upgrade() {
                    capture.start(&self.shard);
                }
                self.capture = capture;
                let _ = started.send(());
            }
            ShardInput::Ops(ops) => {
                self.forwarder.keep(Batch { connection: 0, number: 0, urgent: false, ops, buffers: Vec::new() });
            }
            ShardInput::Register(handle) => self.peers.register(handle),
            ShardInput::Unregister(connection) => self.end(connection),
            ShardInput::Limit(consumer, share) => self.forwarder.limit(consumer, share, &mut self.peers),
            ShardInput::Group(event) => self.group_event(event),
            ShardInput::Forwarded { .. } => self.take_forwarded(input),
            ShardInput::FromLeader { from, session, events } => {
                self.forwarder.hear(from, session, events, &mut self.peers);
            }
            ShardInput::Link { member, is_up } => self.link_changed(member, is_up),
            ShardInput::MakeSnapshot => (self.saving.is_due, self.saving.is_pressed) = (true, true),
            ShardInput::SnapshotStored { applied } => self.saved(applied),
            ShardInput::Leave { files, guard } => self.leave(files, guard),
            ShardInput::Moved { moved, guard } => self.moved(moved, guard),
            ShardInput::Flush(done) => {
                if let Some(leading) = &mut self.leading {
                    self.shard.end_to_hand_out();
                    // There is no later entry for it to ride along with.
                    leading.is_urgent = true;
                }
                flushed.push(done);
            }
            ShardInput::Survey(only, answer) => {
                if self.leading.is_some() {
                    let _ = answer.send(self.shard.figures(only.as_deref(), timestamp_of, &mut self.peers));
                }
            }
            ShardInput::StorageBytes(queues, answer) => {
                if self.leading.is_some() {
                    let _ = answer.send(self.shard.storage_bytes(&queues));
                }
            }
            // Who asks a node that does not lead, or not surely, hears nothing, and asks again.
            ShardInput::Look(queue, from, answer) => {
                if self.may_serve() {
                    let _ = answer.send(self.shard.look(queue, from));
                }
            }
            ShardInput::MessageGroups(queue, count, answer) => {
                if let Some(machine) = self.shard.queue(queue).filter(|_| self.may_serve()) {
                    let _ = answer.send(machine.message_groups(count));
                }
            }
            ShardInput::ForwarderLost(_) if self.leading.is_some() => self.take_forwarded(input),
            // These are of what came from another node: entries of the group itself are reported by the core.
            ShardInput::Written(placed) => self.incoming_written(&placed),
            ShardInput::Failed(error) => self.incoming_refused(&error),
            ShardInput::Retry => {
                self.send_pieces();
                self.lead_if_ready();
            }
            // A former leader has no letters in flight, and ignores them.
            ShardInput::FailedLetters(letters) if self.leading.is_some() => self.shard.park_letters(letters),
            ShardInput::FailedLetters(_) | ShardInput::ForwarderLost(_) | ShardInput::OwnerGone => {}
        }
    }

    fn has_others(&self) -> bool {
        self.cluster.view(self.group).is_some_and(|view| view.configuration.members().len() > 1)
    }

    pub(crate) fn dispatch(&mut self) {
        if self.peers.is_inline && !self.effects.iter().all(is_quick) {
            // The task has time to wait for others.
            return;
        }
        if let Some(leading) = &mut self.leading {
            // The record is removed when the deletion is committed, because this leader may already have been replaced.
            self.effects.retain(|effect| {
                let Effect::QueueGone { queue } = *effect else { return true };
                leading.ending.push(queue);
                leading.entry.delete_queue(queue);
                false
            });
            leading.log_ends(&self.shards);
        }
        self.peers.dispatch(&self.shards, self.index, &mut self.effects);
    }

    /// A connection of this node is gone.
    fn end(&mut self, connection: u64) {
        if self.leading.is_some() {
            self.serve_own();
        } else {
            self.unsent = self.forwarder.send_from(self.unsent);
        }
        self.forwarder.end(connection);
        self.dispatch();
        self.peers.unregister(connection);
    }

    fn link_changed(&mut self, member: MemberId, is_up: bool) {
        self.forwarder_link_changed(member, is_up);
        if self.leading.is_none() && is_up && self.forwarder.leader() == Some(member) {
            self.connect(Some(member));
        }
    }

    fn connect(&mut self, leader: Option<MemberId>) {
        self.forwarder.connect(leader, &mut self.peers);
        self.unsent = self.forwarder.send_from(u64::MAX);
    }

    // ---- the group ----------------------------------------------------------------------------------------------------

    fn group_event(&mut self, event: GroupEvent) {
        match event {
            GroupEvent::Committed { entries, up_to } => {
                for entry in &entries {
                    self.apply(entry);
                    self.committed(entry);
                }
                self.applied = up_to.0;
                self.unreported = Some(up_to);
            }
            GroupEvent::Leading { term, lease } => {
                tracing::debug!(shard = self.durable_shard, %term, "this node is now the leader of a shard");
                (self.elected_in, self.lease) = (Some(term.0), lease);
                self.reader.set_replicated(self.has_others());
                self.lead_if_ready();
            }
            GroupEvent::Following { leader, .. } => {
                (self.elected_in, self.lease) = (None, LeaseTerm::default());
                self.step_down();
                let leader = leader.filter(|&leader| leader != self.cluster.me());
                if leader.is_some() {
                    self.knows_a_leader = true;
                    // Forwarders that took this node for the leader have heard better by now.
                    self.deferred.clear();
                }
                self.connect(leader);
            }
            GroupEvent::Members(members) => self.reader.set_replicated(members.members() != [self.cluster.me()]),
            // What had to wait for it is done in this turn.
            GroupEvent::Lease => {}
            GroupEvent::Failed(fault) => {
                tracing::debug!(shard = self.durable_shard, %fault, "shard stopped on this node");
                self.elected_in = None;
                self.step_down();
                self.connect(None);
                self.shards.group_failed(&fault);
            }
            other => self.transfer_event(other),
        }
    }

    /// Begins to lead, if this node was elected and knows how the queues behave.
    fn lead_if_ready(&mut self) {
        if let Some(term) = self.elected_in.take_if(|_| self.shards.directory().knows_metadata()) {
            self.begin_to_lead(term);
        }
    }

    /// Applies an entry: on every replica alike.
    fn apply(&mut self, committed: &Committed) {
        let Committed { payload, tail, location, index, .. } = committed;
        self.saving.bytes += (payload.len() + tail.len()) as u64;
        let Some(decoded) = entry::decode_committed(committed) else {
            // It was checked by the leader's release, which is newer than this one, or the memory is not to be trusted.
            tracing::error!(shard = self.durable_shard, %index, "cannot decode a committed Raft entry; aborting the process");
            panic!("cannot decode entry {index} of shard {}", self.durable_shard);
        };
        let leads = self.leading.is_some();
        let has_room = leads && self.shards.body_cache().has_room();
        let (mut may_cache, capture) = (has_room, self.capture.upgrade());
        self.shard.set_restoring(false);
        let (may_deliver, mut has_message_ttl) = (self.may_serve(), false);
        let (mut batch, mut place_in_batch) = ((0, 0), 0);
        let (mut retained, mut sharing, mut messages) = (0, storage::Sharing::default(), 0);
        // A restored batch has an entry of its own.
        let mut returned_before = None;
        for op in decoded.ops {
            match op {
                LogOp::Batch { run, number } => {
                    self.runs.batches.insert(run, number);
                    (batch, place_in_batch) = ((run, number), 0);
                    let open = self.leading.as_ref().and_then(|leading| leading.open.get(&batch));
                    let is_restored = open.is_some_and(|open| open.batch.restored_time().is_some());
                    self.shard.set_restoring(is_restored);
                    may_cache = has_room && !is_restored;
                    returned_before =
                        open.and_then(|open| open.batch.restored_attempts()).and_then(|(queue, attempts)| {
                            Some((queue, self.shard.queue(queue)?.next_sequence(), attempts))
                        });
                }
                LogOp::Enqueue { mut targets, message, marks } => {
                    let chunk = entry::chunk_of(*location, &message, decoded.now_ms, marks);
                    if let Some(capture) = &capture {
                        let queues = targets.as_slice().iter().copied().filter(|queue| !queue.is_stream());
                        capture.record(&self.shard, &queues.collect::<Vec<_>>(), &chunk, &message);
                    }
                    let message = message.resolve(std::slice::from_ref(payload)).expect("checked when it was decoded");
                    // Most say nothing of it: what nobody looks at need not come out of memory.
                    let says_more = marks.timed || marks.ranked;
                    let stamp = stamp_of(if says_more { message.properties() } else { &[] }, decoded.now_ms);
                    if targets.as_slice().iter().any(|queue| queue.is_stream())
                        && !self.append_to_streams(&mut targets, &message, decoded.now_ms)
                    {
                        self.refused(batch, place_in_batch);
                    }
                    let (targets, bytes) = (targets.as_slice(), message.len() as u64);
                    let origin = (batch.0, batch.1, place_in_batch);
                    let logged = CommittedMessage { targets, message, stamp, chunk, may_cache, may_deliver, origin };
                    let taken = self.shard.enqueue_logged(logged, &mut self.peers, &mut self.effects);
                    retained += taken.queues * bytes;
                    if taken.queues > 1 {
                        sharing.add(bytes, taken.queues, taken.queues * bytes);
                    }
                    if taken.refused {
                        self.refused(batch, place_in_batch);
                    }
                    place_in_batch += 1;
                    messages += 1;
                    has_message_ttl |= marks.timed;
                }
                LogOp::Identify(identity) => {
                    self.runs.publishes.record(identity);
                    self.leading.iter_mut().for_each(|leading| _ = leading.proposed_ids.remove(&identity.id));
                }
                LogOp::Remove { queue, sequences } => self.shard.remove(queue, &sequences),
                // The leader counted these when they happened.
                LogOp::Returned { queue, returned } if !leads => {
                    if let Some(machine) = self.shard.queue_mut(queue) {
                        machine.note_return(&returned);
                    }
                }
                LogOp::Annotated { queue, annotations: added, sequences } if !leads => {
                    if let Some(machine) = self.shard.queue_mut(queue) {
                        machine.note_annotations(&sequences, &annotations(&added));
                    }
                }
                LogOp::Leaving { queue, reason, sequences } if !leads => {
                    if let Some(machine) = self.shard.queue_mut(queue) {
                        machine.note_leaving(reason, &sequences);
                    }
                }
                LogOp::Used { queue, until_ms: Journal::DELETED } => {
                    self.shard.note_deleted(queue);
                    // Every replica asks, because the leader may fail before its request arrives.
                    self.shards.forget_queue(queue);
                }
                LogOp::Used { queue, until_ms } if !leads => {
                    if let Some(machine) = self.shard.queue_mut(queue) {
                        machine.note_use(until_ms);
                    }
                }
                LogOp::Delivered { queue, up_to } => self.shard.note_handed_out(queue, up_to),
                LogOp::Returned { .. } | LogOp::Annotated { .. } | LogOp::Leaving { .. } | LogOp::Used { .. } => {}
                LogOp::Create { queue } => {
                    // The leader may have deleted the queue before its creation was committed.
                    if self.shard.queue(queue).is_none() && !self.shard.is_ended(queue) {
                        self.shard.restore(queue, Machine::new(queue, follower_settings()));
                    }
                }
                LogOp::Drop { queue } => {
                    self.shard.drop_logged(queue);
                    if queue.is_stream() {
                        self.shards.store().streams().delete(queue.0);
                        self.shards.stream_users().gone(queue);
                    }
                }
            }
        }
        if let Some((queue, first, attempts)) = returned_before {
            self.shard.restore_attempts(queue, first, attempts);
        }
        if has_message_ttl {
            self.note_message_ttl();
        }
        self.finish_appends(decoded.now_ms);
        self.cluster.shard_load(self.durable_shard).add_messages(messages);
        if retained > 0
            && let FileKind::Log(file) = location.file.kind()
        {
            self.log.retain(file, retained);
            self.log.note_sharing(file, sharing);
        }
    }

    /// Gives a message to those of its targets that are streams, and leaves the others. Returns `false` if a stream is gone or rejects it.
    fn append_to_streams(&mut self, targets: &mut Targets, message: &Message, now_ms: u64) -> bool {
        let (streams, others): (Vec<QueueId>, Vec<QueueId>) =
            targets.as_slice().iter().partition(|queue| queue.is_stream());
        let mut is_gone = false;
        for queue in streams {
            // One that has ended here may be there again: the log decides.
            if self.shard.queue(queue).is_none() && !self.shard.is_ended(queue) {
                is_gone = true;
                continue;
            }
            let added = self.stream_appends.add(self.shards.store().streams(), queue, message, now_ms);
            is_gone |= matches!(added, Ok(false));
            if let Err(error) = added {
                self.shards.failure().give_up(&format!("cannot write stream messages to disk: {error}"));
            }
        }
        *targets = Targets::Many(others.into());
        !is_gone
    }

    fn finish_appends(&mut self, now_ms: u64) {
        match self.stream_appends.finish(now_ms) {
            Ok(false) => {}
            Ok(true) => self.shards.retention_is_due.notify_one(),
            Err(error) => self.shards.failure().give_up(&format!("cannot write stream messages to disk: {error}")),
        }
    }

    // ---- accounts -----------------------------------------------------------------------------------------------------

    pub(crate) fn report_usage(&mut self) {
        self.shards.body_cache().report(self.index, &mut self.shard);
        let lost = self.reader.release(self.shard.take_releases());
        if !lost.is_empty() {
            self.saving.moved.push((lost, Guard::default()));
            self.saving.is_due = true;
        }
    }

    /// Runs a removal that no applied entry repeats after a restart. Its files stay until a snapshot without the messages is durable.
    pub(crate) fn remove_unlogged(&mut self, remove: impl FnOnce(&mut Shard)) {
        self.report_usage();
        remove(&mut self.shard);
        self.saving.moved.push((self.shard.take_releases(), Guard::default()));
        self.saving.is_pressed = true;
        self.save_again();
    }

    /// The queues are put together anew. Returns what they were.
    pub(crate) fn replace_shard(&mut self, shard: Shard) -> Shard {
        self.is_listed = false;
        std::mem::replace(&mut self.shard, shard)
    }

    /// Reduces the queues to their replicated state, with these settings.
    pub(crate) fn reset_shard(&mut self, settings: impl FnMut(QueueId) -> queue::Settings) {
        self.is_listed = false;
        self.shard.reset(settings);
    }

    /// Has what the shard needs of these files copied.
    fn leave(&mut self, files: Files, guard: Guard) {
        if self.is_being_copied() || self.is_moving || self.shards.has_pinned_files() {
            // What is being read for another node stays where it is; the files are tried again.
            return;
        }
        self.is_listed = true;
        let inbox = Arc::clone(&self.inbox);
        let done = move |moved| inbox.send(ShardInput::Moved { moved, guard });
        self.is_moving = moving::leave(&self.shard, &self.reader, files, done);
    }

    /// The messages lie in new places from now on. The old ones are given up when the new ones are in the state on disk: entries behind that
    /// are applied again after a start, one after the other, and nobody could look for what is missing.
    fn moved(&mut self, moved: Option<Moved>, guard: Guard) {
        self.is_moving = false;
        let Some(moved) = moved else { return };
        if !self.is_listed {
            return moving::discard(&self.reader, &moved);
        }
        self.report_usage();
        let releases = moving::arrive(&mut self.shard, &self.reader, &moved);
        self.saving.moved.push((releases, guard));
        self.saving.is_due = true;
    }

    // ---- the state on disk ----------------------------------------------------------------------------------------------

    fn save(&mut self) {
        // What has arrived from another node takes the place of this state.
        if self.saving.is_under_way || self.applied == 0 || self.transfers.has_arrived() {
            return;
        }
        let streams = streams_of(&self.shard);
        let Some(states) = states_of(self.shards.store().streams(), &streams) else { return };
        self.saving.is_under_way = true;
        (self.saving.is_due, self.saving.bytes) = (false, 0);
        self.saving.storing.append(&mut self.saving.moved);
        let applied = self.applied;
        let bytes = replica_snapshot::encode(&self.shard, &self.runs, &states, applied);
        let (shards, inbox, durable_shard) = (Arc::clone(&self.shards), Arc::clone(&self.inbox), self.durable_shard);
        background::run(move || {
            let store = shards.store();
            // Their files are written without a sync: from now on the log may forget what is in them.
            if let Err(error) = store.streams().sync(streams.iter().map(|stream| stream.0)) {
                shards.failure().give_up(&error);
                return inbox.send(ShardInput::SnapshotStored { applied: None });
            }
            let path = replica_snapshot::path(store.dir(), durable_shard);
            let stored = store.write_to_shorten(|| snapshot::store_at(&**store.fs(), store.dir(), &path, &bytes));
            if let Err(error) = &stored {
                tracing::error!(shard = durable_shard, %error, "cannot write a shard snapshot; the write-ahead log keeps the entries");
            }
            inbox.send(ShardInput::SnapshotStored { applied: stored.is_ok().then_some(applied) });
        });
    }

    /// The state on disk is that of this entry, and the log begins behind it.
    pub(crate) fn saved_as(&mut self, applied: u64) {
        (self.saving.newest, self.saving.older, self.saving.bytes) = (applied, applied, 0);
        self.saving.has_file = true;
    }

    /// Nothing of this shard is needed any more.
    pub(crate) fn release_all(&self, mut shard: Shard) {
        let queues: Vec<QueueId> = shard.queues().map(|(queue, _)| queue).collect();
        queues.into_iter().for_each(|queue| shard.drop_logged(queue));
        self.reader.release_all(&shard.take_releases());
    }

    /// Requests a snapshot if entries were applied since the last one.
    pub(crate) fn save_soon(&mut self) {
        if self.applied > self.saving.newest {
            self.save_again();
        }
    }

    /// Requests a snapshot.
    pub(crate) fn save_again(&mut self) {
        self.saving.is_due = true;
        self.wake_task();
    }

    /// Whether a snapshot of this replica must exist on disk.
    pub(crate) fn has_saved(&self) -> bool {
        self.saving.has_file
    }

    /// Whether the state is being stored.
    pub(crate) fn is_saving(&self) -> bool {
        self.saving.is_under_way
    }

    fn saved(&mut self, applied: Option<u64>) {
        self.saving.is_under_way = false;
        if self.transfers.is_complete() {
            self.acknowledge();
        }
        let Some(applied) = applied else {
            let mut storing = std::mem::take(&mut self.saving.storing);
            storing.append(&mut self.saving.moved);
            self.saving.moved = storing;
            return;
        };
        for (releases, _guard) in std::mem::take(&mut self.saving.storing) {
            self.reader.release_all(&releases);
        }
        self.saving.has_file = true;
        self.saving.older = std::mem::replace(&mut self.saving.newest, applied);
        // Who is away gets what it lacks from the log. Where nobody can be, files are used again sooner.
        let is_enough = std::mem::take(&mut self.saving.is_pressed) || !self.has_others();
        let needed_from = if is_enough { applied } else { self.saving.older };
        self.cluster.compact(self.group, Index(needed_from));
    }
}
