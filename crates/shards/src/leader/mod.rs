//! The leader of a durable shard: assigns messages to consumers, and turns batches into log entries.
//!
//! The messages and removals of a turn become one entry. When it is committed, its messages are in their queues and its batches
//! are done. Settlements alone wait a few milliseconds for an entry that they can share.
//!
//! A new leader first waits for the connected forwarders to report their consumers. Until then, and whenever its lease has
//! expired, it does nothing that a client could observe.

mod batches;
mod disconnected;
pub(crate) mod entry_builder;
mod filters;
mod letters;
mod proposals;
mod replies;
mod reports;
mod requests;
pub(crate) mod serve;
mod settlements;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use cluster::{MemberId, ProposeError, Proposed};
use durable::{BatchId, BatchResult, BatchResults, Runs, follower_settings};
use inboxes::Payload;
use queue::{Batch, Effect, FailoverTimeouts, Machine, Op, PublishId, QueueId, Settings, Shard};
use rustc_hash::FxHashMap;

use self::batches::OpenBatches;
use self::disconnected::DisconnectedNodes;
use self::letters::WithheldLetters;
use self::proposals::Proposals;
use self::replies::WithheldReplies;
use self::reports::Reports;
pub(crate) use self::requests::DeferredInput;
use self::settlements::Settlements;
use crate::connections::ShardConnections;
use crate::forwarder::{Forwarder, Transport};
use crate::settings_gate::{SettingsGate, SettingsSource};

/// How long settlements wait for an entry that they can share.
const SETTLE_MS: u64 = 5;
/// The delay that replaces [`SETTLE_MS`] while the entry has deferred messages. Turns on the log thread use it too, because an
/// expired deadline moves a turn to the shard's task.
/// The acknowledgement of a deferred message waits for two entries, and must be on disk within 50 ms.
const DEFER_MS: u64 = 16;
/// A turn on the log thread rounds the deadline of settlements up to a multiple of this, so that those of several shards share a sync.
const SETTLE_STEP_MS: u64 = 8;
/// The delay before a refused proposal is repeated.
const RETRY_MS: u64 = 10;
/// The polling interval and the delay of settlements while a log is full. The log's reserve must last until consumers free space.
const FULL_LOG_MS: u64 = 100;

/// The node on which a leader runs. These values can change within a turn, so the leader reads each when it needs it.
pub(crate) trait Environment: SettingsSource + Transport {
    /// Whether the delivery lease is valid now.
    fn has_lease(&self) -> bool;
    /// The time for a new entry: the upper bound of the cluster time.
    fn entry_time_ms(&self) -> u64;
    /// Whether the log of any node has room for removals only.
    fn is_log_full(&self) -> bool;
    /// Whether new messages must stay out of the log, because a log is full or their timestamp would be uncertain.
    fn blocks_messages(&self) -> bool;
    /// Whether an entry of this size is larger than a log file.
    fn needs_own_file(&self, bytes: u64) -> bool;
    /// Claims room for such an entry. Returns `false` if the disk of any connected replica lacks it.
    fn claim_disk_space(&self, bytes: u64) -> bool;
    /// Whether another node can become the leader, and all nodes can decode batch results.
    fn logs_results(&self) -> bool;
    /// Whether classic queues deliver before the sync by default.
    fn delivers_before_sync(&self) -> bool;
    /// How long the consumers of a dead node keep the messages of this queue.
    fn consumer_disconnected_timeout_ms(&self, queue: QueueId) -> u64;
    /// Whether another node can have clients: it is not a standby, and is not considered dead.
    fn may_have_clients(&self, node: MemberId) -> bool;
    /// Whether this node lacks a majority of the cluster, or has only just regained it.
    fn may_be_cut_off(&self) -> bool;
    /// Whether a node is stopping gracefully, or is in maintenance mode. `None` stands for this node. A disconnected node keeps its last
    /// state.
    fn is_draining(&self, node: Option<MemberId>) -> bool;
    /// Whether the metadata has a record of this queue.
    fn has_record(&self, queue: QueueId) -> bool;
    /// Whether the metadata has applied the declaration of this queue. The queue may have been deleted since.
    fn knows_declaration(&self, queue: QueueId) -> bool;
    /// Whether the metadata has applied the removal of this queue's record.
    fn knows_removal(&self, queue: QueueId) -> bool {
        self.knows_declaration(queue) && !self.has_record(queue)
    }
    /// Counts a buffer towards the node's memory use.
    fn hold(&self, buffer: Vec<u8>) -> Bytes;
    /// Drains the effects, and sends the resulting events.
    fn dispatch(&self, connections: &mut ShardConnections, effects: &mut Vec<Effect>);
}

/// The state that a leader borrows for one call. It outlives the leader's term.
pub(crate) struct Context<'a, E> {
    pub(crate) env: E,
    pub(crate) queues: &'a mut Shard,
    /// The batches and publish identifiers in the applied entries.
    pub(crate) applied: &'a Runs,
    /// Keeps the batches of this node's clients.
    pub(crate) forwarder: &'a mut Forwarder,
    pub(crate) connections: &'a mut ShardConnections,
    /// The effects that are not dispatched yet.
    pub(crate) effects: &'a mut Vec<Effect>,
    /// The inputs of other nodes that could not be served yet, in their order of arrival.
    pub(crate) deferred: &'a mut Vec<DeferredInput>,
}

/// The facts from which a leader starts.
pub(crate) struct Election {
    pub(crate) term: u64,
    /// The shard's queues in the metadata, up to `metadata_index`.
    pub(crate) records: FxHashMap<QueueId, Settings>,
    pub(crate) metadata_index: u64,
    /// The connected nodes, and how long the leader waits for their reports.
    pub(crate) forwarders: BTreeSet<MemberId>,
    pub(crate) hello_timeout_ms: u64,
    /// The other members, and how long the queues wait for the report of any node.
    pub(crate) members: BTreeSet<MemberId>,
    pub(crate) late_timeout_ms: u64,
    pub(crate) timeouts: FailoverTimeouts,
    /// This node has known no earlier leader since it started.
    pub(crate) is_first: bool,
    /// How long this replica has been open. A recovery of the shard restarts that time.
    pub(crate) uptime_ms: u64,
}

/// The state of one term of leadership. Dropping it loses nothing that a client was promised.
#[derive(Default)]
pub(crate) struct Leader {
    /// The Raft term in which this node was elected.
    term: u64,
    reports: Reports,
    disconnected: DisconnectedNodes,
    /// This node's own batches from this number on have not been served in this term.
    next_own: u64,
    /// Holds back the inputs and deadlines that no metadata lease covers.
    settings: SettingsGate,
    batches: OpenBatches,
    proposals: Proposals,
    settlements: Settlements,
    replies: WithheldReplies,
    letters: WithheldLetters,
    /// The results in the applied entries, and all results of this term.
    results: BatchResults,
    /// Deleted queues whose records are still in the metadata. The log keeps them, so that the next leader does not create them.
    deleted: Vec<QueueId>,
    /// The publish identifiers in uncommitted entries.
    proposed_ids: BTreeSet<PublishId>,
    /// When to repeat a refused proposal, or to check a full log again.
    retry_at_ms: Option<u64>,
}

impl Leader {
    /// Reconciles the queues with the metadata, and adopts the consumers of this node. `time_ms` returns the bounds of the cluster time.
    pub(crate) fn start(
        election: Election,
        time_ms: impl Fn() -> (u64, u64),
        cx: &mut Context<'_, impl Environment>,
    ) -> Self {
        let records = election.records;
        cx.queues.reset(|queue| records.get(&queue).cloned().unwrap_or_else(follower_settings));
        cx.queues.set_failover_timeouts(election.timeouts);
        cx.queues.keep_ended();
        cx.queues.set_term(election.term);
        let started_ms = time_ms().0;
        let unrecorded = cx.queues.queues().map(|(queue, _)| queue).filter(|queue| !records.contains_key(queue));
        let (removed, undeclared): (Vec<_>, _) =
            unrecorded.partition(|queue| metadata::index_of(*queue) <= election.metadata_index);
        let mut leader = Self {
            term: election.term,
            reports: Reports {
                late: &election.members | &election.forwarders,
                late_until_ms: started_ms + election.late_timeout_ms,
                awaited: election.forwarders,
                awaited_until_ms: started_ms + election.hello_timeout_ms,
                disconnected: BTreeSet::new(),
                due_at_ms: Some(started_ms),
                ended_at_ms: None,
            },
            settings: SettingsGate::for_new_leader(undeclared),
            results: cx.applied.results.clone(),
            ..Self::default()
        };
        for queue in removed {
            tracing::debug!(?queue, "deleting a queue that is no longer in the metadata");
            cx.queues.end_queue(queue);
            leader.proposals.entry.urgent_ops(&cx.env).drop_queue(queue);
        }
        for (queue, settings) in records {
            leader.settings.note(&settings);
            if cx.queues.queue(queue).is_none() {
                cx.queues.restore(queue, Machine::new(queue, settings));
            }
        }
        // A leader creates a queue before the entry commits, so an unused one can remain from an earlier term of this node. The other
        // replicas would then ignore its messages. They ignore a repeated creation.
        let mut unused: Vec<QueueId> =
            cx.queues.queues().filter(|(_, machine)| machine.next_sequence().0 == 0).map(|(queue, _)| queue).collect();
        unused.sort_unstable();
        unused.into_iter().for_each(|queue| leader.proposals.entry.urgent_ops(&cx.env).create(queue));
        if cx.queues.queues().any(|(_, machine)| machine.may_have_message_ttl()) {
            leader.settings.note_message_ttl();
        }
        cx.queues.end_deleted(cx.effects);
        let (now_ms, latest_ms) = time_ms();
        cx.queues.set_time((now_ms, latest_ms));
        cx.queues.await_reports();
        cx.queues.begin(now_ms, latest_ms.saturating_sub(election.uptime_ms), election.is_first);
        for holding in cx.forwarder.stop_forwarding(cx.connections, &cx.env) {
            if !cx.queues.adopt(&holding) && holding.spec.is_some() {
                cx.effects.push(Effect::CancelConsumer { consumer: holding.consumer });
            }
        }
        leader.begin_turn(cx);
        cx.deferred.iter_mut().for_each(|deferred| deferred.turn = leader.settings.turn());
        leader.receive_deferred(cx);
        leader
    }

    /// Ends the term, and discards its uncommitted decisions. The forwarders resend their batches to the next leader.
    pub(crate) fn step_down(mut self, cx: &mut Context<'_, impl Environment>) {
        self.dispatch(cx);
        // The deleted queues are left out. Their consumers were cancelled, and settlements no longer reach them.
        let mut own = cx.queues.holdings();
        own.retain(|holding| cx.connections.is_local(holding.consumer.connection));
        cx.forwarder.resume_forwarding(own, self.next_own);
        cx.connections.dismiss_forwarders();
        cx.queues.reset(|_| follower_settings());
    }

    /// When the leader needs a turn even without input.
    pub(crate) fn next_timer(&self, queues: &Shard) -> Option<u64> {
        let has_idle_letters = self.letters.has_unlogged() && self.settlements.due_at_ms().is_none();
        let entry = (self.is_entry_due() || has_idle_letters).then_some(0);
        let requeue = self.disconnected.due_at_ms().filter(|_| !self.settings.is_waiting());
        [queues.next_timer(), entry, self.reports.due_at_ms, requeue, self.retry_at_ms, self.settlements.due_at_ms()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Whether the leader has waited for the consumers, knows the current settings, and no other node can be leading.
    pub(crate) fn may_serve(&self, env: &impl Environment) -> bool {
        self.reports.awaited.is_empty() && !self.settings.is_closed() && env.has_lease()
    }

    /// Whether at most `limit` batches wait for a commit, they only publish and settle, and no dead letter waits.
    pub(crate) fn has_little_queued(&self, limit: usize) -> bool {
        let mut queued = self.batches.queued();
        queued.len() <= limit
            && self.letters.is_empty()
            && queued.all(|it| it.ops.iter().all(|op| matches!(op, Op::Enqueue(_) | Op::Settle { .. })))
    }

    /// Applies the policies that have changed, and checks the metadata lease if the shard needs it.
    pub(crate) fn begin_turn(&mut self, cx: &mut Context<'_, impl Environment>) {
        self.settings.begin_turn(&cx.env, cx.queues);
        if self.settings.admits_uncovered() {
            self.count_pending(cx);
        }
    }

    /// Serves the waiting batches, delivers, and closes the entry if it is due. [`Self::propose`] must follow.
    pub(crate) fn end_turn(&mut self, now_ms: u64, cx: &mut Context<'_, impl Environment>) {
        if self.reports.await_disconnected(now_ms, &cx.env) {
            self.reports.ended_at_ms = None;
            cx.queues.await_reports();
        }
        if self.reports.expire(now_ms, &cx.env) {
            self.reports.ended_at_ms = Some(now_ms);
        }
        // The limits then apply to the messages that the late nodes held.
        let is_covered = |at_ms: &mut u64| !self.settings.is_waiting() || *at_ms <= self.settings.covered_until_ms();
        if self.reports.ended_at_ms.take_if(is_covered).is_some() {
            cx.queues.end_reports();
        }
        if self.disconnected.due_at_ms().is_some() {
            self.disconnected.expire(now_ms, &mut self.settings, cx);
        }
        if self.may_serve(&cx.env) {
            self.complete(cx);
            self.log_blocked(cx);
            self.receive_deferred(cx);
            self.serve_own(cx);
            // A batch may have found that the settings are not current.
            if self.settings.admits_deliveries(&cx.env, cx.queues) {
                cx.queues.deliver(cx.connections, cx.effects);
            }
        }
        self.dispatch(cx);
        self.close_entry_if_due(now_ms, cx);
        self.settings.end_turn(cx.forwarder.next_number());
    }

    /// Logs the deletions among the effects, and dispatches the other effects.
    pub(crate) fn dispatch(&mut self, cx: &mut Context<'_, impl Environment>) {
        let is_quick =
            |it: &Effect| matches!(it, Effect::Deliver(_) | Effect::BatchDone { .. } | Effect::Rejected { .. });
        if cx.connections.is_inline && !cx.effects.iter().all(is_quick) {
            // Other effects can wait for a lock, so the log thread leaves them to the shard's task.
            return;
        }
        // The record is removed when the deletion is committed, because this leader may already have been replaced.
        cx.effects.retain(|effect| {
            if let Effect::DeadLetter(letter) = effect
                && cx.queues.queue(letter.queue).is_some_and(|machine| machine.settings().deduplicates())
            {
                self.letters.await_changes();
            }
            let Effect::QueueGone { queue } = *effect else { return true };
            self.deleted.push(queue);
            self.proposals.entry.urgent_ops(&cx.env).deleted(queue);
            false
        });
        // A record that this node has not applied yet would create the dropped queue again, and its removal would then take new messages.
        for queue in self.deleted.extract_if(.., |queue| cx.env.knows_removal(*queue)) {
            self.proposals.entry.urgent_ops(&cx.env).drop_queue(queue);
        }
        self.letters.filter(cx.effects, self.proposals.last_committed());
        cx.env.dispatch(cx.connections, cx.effects);
    }

    /// Prepares a graceful shutdown: reduces the reservations to what was delivered, and logs the settlements in this turn.
    pub(crate) fn flush(&mut self, queues: &mut Shard) {
        queues.end_to_hand_out();
        self.settlements.is_urgent = true;
    }

    fn is_entry_due(&self) -> bool {
        self.proposals.entry.is_urgent || self.settlements.is_urgent || self.replies.needs_entry()
    }

    fn close_entry_if_due(&mut self, now_ms: u64, cx: &mut Context<'_, impl Environment>) {
        self.settlements.collect_journals(cx.queues, &cx.env);
        let entry = &mut self.proposals.entry;
        // An open entry keeps its timestamp. The messages of an uncovered input must not get one from before the lease request.
        if self.settings.is_waiting()
            || !entry.deferred.iter().all(|queue| cx.queues.queue(*queue).is_some_and(Machine::has_delivered_proposed))
        {
            entry.end_deferral();
        }
        let is_deferring = !entry.deferred.is_empty();
        self.settlements.schedule(now_ms, is_deferring, |since_ms| match cx.connections.is_inline {
            _ if cx.env.is_log_full() => since_ms + FULL_LOG_MS,
            _ if is_deferring => since_ms + DEFER_MS,
            true => (since_ms + DEFER_MS).next_multiple_of(SETTLE_STEP_MS),
            false => since_ms + SETTLE_MS,
        });
        if !self.is_entry_due() && self.settlements.due_at_ms().is_none_or(|due| due > now_ms) {
            if self.settlements.due_at_ms().is_none() {
                self.letters.logged(self.proposals.last_needed());
            }
            return;
        }
        self.proposals.add_journals(self.settlements.take_journals(), &cx.env);
        if self.replies.needs_entry() {
            // An entry is written even if nothing changed: its commit proves that this node was the leader.
            let ops = self.proposals.entry.ops(&cx.env);
            // A purge and its result are committed together: the journals have its removals.
            self.replies.unlogged_results().filter(|_| cx.env.logs_results()).for_each(|(id, it)| ops.result(id, it));
        }
        let entry = self.proposals.close_entry(&cx.env);
        self.letters.logged(entry);
        let is_needed = |connection| cx.connections.has(connection) || self.batches.queued().len() > 0;
        self.replies.logged(entry, self.proposals.last_committed(), is_needed);
        if self.settlements.logged(entry) {
            self.complete(cx);
        }
    }

    /// Passes the closed entries to `propose`. It removes those that Raft accepts, and appends their positions to the second list.
    pub(crate) fn propose(
        &mut self,
        now_ms: u64,
        propose: impl FnOnce(&mut VecDeque<Payload>, &mut VecDeque<Proposed>) -> Result<(), ProposeError>,
    ) {
        self.retry_at_ms = match self.proposals.propose(propose) {
            // The forwarders resend their batches to the next leader.
            Ok(()) | Err(ProposeError::NotLeader) => self.batches.has_blocked().then_some(now_ms + FULL_LOG_MS),
            Err(_) => Some(now_ms + RETRY_MS),
        };
    }

    /// A batch that this leader has accepted and that is not done.
    pub(crate) fn open_batch(&self, id: BatchId) -> Option<&Arc<Batch>> {
        self.batches.get(id).map(|open| &open.batch)
    }

    /// A queue has rejected the message at this position of a committed batch.
    pub(crate) fn message_rejected(&mut self, id: BatchId, position: usize, cx: &mut Context<'_, impl Environment>) {
        self.letters.await_changes();
        let Some(open) = self.batches.get(id) else { return };
        let Some(publish) = filters::enqueues(&open.batch).nth(position).map(|enqueue| enqueue.publish) else { return };
        filters::reject(open.from, id, &open.batch, crate::publish_name::rejected_by_queue(publish), cx);
        // The nacks for this node's clients cannot be lost.
        if open.from.is_some() && publish != 0 {
            self.record_rejections(id, (publish, publish), open.batch.logs_rejections, &cx.env);
        }
    }

    /// Records a range of rejected publishes. It is logged no later than the messages' removal and their node's later batches.
    /// `must_log`: the batch's node knows that all members can decode it, which this node may not know yet.
    fn record_rejections(&mut self, id: BatchId, (first, last): (u64, u64), must_log: bool, env: &impl Environment) {
        self.results.record(id, BatchResult::Rejected { first, last });
        if must_log || env.logs_results() {
            self.proposals.entry.add_rejections(id, (first, last), env);
        }
    }

    /// An entry with this publish identifier is being applied.
    pub(crate) fn publish_committed(&mut self, id: PublishId) {
        self.proposed_ids.remove(&id);
    }

    /// A message with its own TTL has been enqueued.
    pub(crate) fn note_message_ttl(&mut self, cx: &mut Context<'_, impl Environment>) {
        self.settings.note_message_ttl();
        self.settings.admits_deliveries(&cx.env, cx.queues);
    }

    /// The entry at this position has been applied. It may be an earlier leader's.
    pub(crate) fn applied(&mut self, position: Proposed, cx: &mut Context<'_, impl Environment>) {
        if let Some(entry) = self.proposals.commit(position) {
            self.settlements.committed(entry, |id| self.batches.get(id).is_some_and(|open| open.batch.urgent));
            self.complete(cx);
        }
    }
}
