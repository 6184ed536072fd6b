//! Serves a batch. Settlements apply at once, and messages go into an entry. The other ops are *commands*. They run at once too,
//! unless they would overtake uncommitted messages of their connection.

use std::sync::Arc;

use cluster::MemberId;
use durable::BatchId;
use queue::{Batch, Departure, Effect, Op, QueueId, Settings, Shard};
use rustc_hash::{FxHashMap, FxHashSet};

use super::batches::{BLOCKED, OpenBatch};
use super::entry_builder::is_unawaited;
use super::filters::{self, has_enqueue};
use super::{Context, Environment, Leader};
use crate::forwarder::node_stop;

/// The consumer number in a settlement for no queue that makes its batch wait for the messages that a full log holds back. Only
/// nodes of an earlier release send it, before they confirm a duplicate.
pub(super) const AWAITS_BLOCKED_MESSAGES: u32 = u32::MAX;

impl Leader {
    /// `from` is `None` for a batch of this node. `is_repeated` means that this leader has accepted the batch before.
    pub(super) fn serve(
        &mut self,
        from: Option<MemberId>,
        id: BatchId,
        mut batch: Arc<Batch>,
        is_repeated: bool,
        cx: &mut Context<'_, impl Environment>,
    ) {
        let connection = batch.connection;
        if !self.proposals.entry.deferred.is_empty() && !is_unawaited(&batch) {
            // It may have to follow the deferred messages.
            self.proposals.entry.end_deferral();
        }
        if self.batches.get(id).is_some() {
            filters::repeat_rejections(from, id, &batch, &self.results, cx);
            // A new session has repeated it. Its unanswered commands run again, because their replies may have been lost.
            let open = self.batches.get_mut(id);
            filters::remove_answered(&mut open.batch, &batch);
            let (batch, departure) = (Arc::clone(&open.batch), open.departure);
            if open.next_op.is_some() {
                open.next_op = Some(0);
            } else if let Some(next_op) = self.run_commands(from, id, &batch, 0, departure, cx) {
                self.batches.get_mut(id).next_op = Some(next_op);
                self.batches.enqueue(id, connection, None);
            }
            return;
        }
        let (mut has_messages, mut is_settling, mut settles_uncommitted) = (false, batch.urgent, false);
        let (mut awaits_blocked, mut has_detach, mut is_node_stop) = (false, false, false);
        for op in &batch.ops {
            match op {
                Op::Enqueue(_) => has_messages = true,
                Op::Settle { .. } if node_stop::is_mark(op) => is_node_stop = true,
                Op::Settle { queue, consumer, outcome, sequences } => {
                    settles_uncommitted |= cx.queues.settle(*queue, *consumer, sequences, *outcome);
                    awaits_blocked |= *queue == QueueId(0) && consumer.local == AWAITS_BLOCKED_MESSAGES;
                    is_settling = true;
                }
                Op::Annotate { queue, sequences, annotations, until_ms } => {
                    cx.queues.annotate(*queue, sequences, annotations, *until_ms);
                    is_settling = true;
                }
                // Without an entry, the next leader could miss the queue, or send the dead letters again.
                Op::Create { .. } | Op::DeadLetterDone { .. } => is_settling = true,
                Op::Detach { .. } => has_detach = true,
                Op::Attach { .. } | Op::Get { .. } | Op::Declared { .. } => cx.queues.note_request(op),
                _ => {}
            }
        }
        has_messages = has_messages && self.accepts_messages(from, id, &mut batch, is_repeated, cx);
        // Messages stay out of a full log, so that the removals which free space are not queued behind them.
        let is_blocked = if has_messages {
            self.batches.has_blocked() || cx.env.blocks_messages()
        } else {
            // A batch that was done or logged before already follows all earlier messages of its node.
            awaits_blocked && self.batches.has_blocked() && !is_repeated && !has_enqueue(&batch)
        };
        if has_messages && !is_blocked {
            filters::remove_duplicates(&mut batch, &mut self.proposed_ids, cx);
            has_messages = has_enqueue(&batch);
        }
        tracing::trace!(connection, ?id, has_messages, is_settling, "processing a batch");
        // A repeated batch that was done precedes the queued ones.
        let must_queue = has_messages || is_blocked || (!is_repeated && self.batches.has_queued(connection));
        // Nodes of an earlier release send no mark.
        let departure = match (is_node_stop || (has_detach && cx.env.is_draining(from)), from) {
            (false, _) => Departure::Client,
            (true, Some(_)) => Departure::OtherNodeStops,
            (true, None) => Departure::ThisNodeStops,
        };
        let next_op = if must_queue { Some(0) } else { self.run_commands(from, id, &batch, 0, departure, cx) };
        is_settling |= next_op.is_none() && needs_commit(departure);
        let entry =
            (has_messages || is_blocked).then(|| if is_blocked { BLOCKED } else { self.log_messages(id, &batch, cx) });
        if is_settling {
            self.settlements.add(id, batch.urgent, settles_uncommitted.then(|| self.proposals.last_needed()));
        } else if next_op.is_none() {
            return report_done(from, id, connection, cx);
        }
        self.batches.insert(id, OpenBatch { from, batch, next_op, is_settling, departure });
        if next_op.is_some() {
            self.batches.enqueue(id, connection, entry);
        }
    }

    /// Whether the messages of a batch must be logged. Otherwise they were served before, or are rejected now.
    fn accepts_messages(
        &mut self,
        from: Option<MemberId>,
        id: BatchId,
        batch: &mut Arc<Batch>,
        is_repeated: bool,
        cx: &mut Context<'_, impl Environment>,
    ) -> bool {
        let is_logged = cx.applied.batches.get(&id.incarnation).is_some_and(|&last| id.number <= last);
        if is_logged || is_repeated {
            for publish in if is_repeated { Vec::new() } else { filters::possibly_rejected(id, batch, cx) } {
                self.record_rejections(id, (publish, publish), batch.logs_rejections, &cx.env);
            }
            if filters::repeat_rejections(from, id, batch, &self.results, cx) {
                filters::remove_messages(batch);
            }
            filters::remove_moved_sources(batch);
            return false;
        }
        let is_oversized = filters::reject_oversized(from, id, batch, cx);
        if is_oversized {
            self.record_rejections(id, (0, u64::MAX), batch.logs_rejections, &cx.env);
            filters::remove_messages(batch);
        }
        !is_oversized
    }

    /// Adds the messages of a batch to an entry, and offers them to queues that deliver before the sync. Returns the entry's number.
    fn log_messages(&mut self, id: BatchId, batch: &Batch, cx: &mut Context<'_, impl Environment>) -> u64 {
        let is_default = cx.env.delivers_before_sync();
        let delivers_early = is_default || self.settings.delivers_early;
        if delivers_early {
            cx.queues.propose((id.incarnation, id.number), batch, is_default);
        }
        self.proposals.add_messages(id, batch, delivers_early, &cx.env)
    }

    /// Adds the blocked messages to entries, if nothing blocks them any more.
    pub(super) fn log_blocked(&mut self, cx: &mut Context<'_, impl Environment>) {
        if !self.batches.has_blocked() || cx.env.blocks_messages() {
            return;
        }
        let mut entries = FxHashMap::default();
        for id in self.batches.take_blocked() {
            let batch = &mut self.batches.get_mut(id).batch;
            filters::remove_duplicates(batch, &mut self.proposed_ids, cx);
            if has_enqueue(batch) {
                let batch = Arc::clone(batch);
                entries.insert(id, self.log_messages(id, &batch, cx));
            }
        }
        self.batches.unblock(&entries);
    }

    /// Continues the batches whose entries are committed. Their commands can deliver messages, so this needs the lease.
    pub(super) fn complete(&mut self, cx: &mut Context<'_, impl Environment>) {
        let committed = self.proposals.last_committed();
        let has_work = self.batches.ready_at(0, committed).is_some() || self.settlements.has_committed(committed);
        if !has_work || !self.may_serve(&cx.env) {
            return;
        }
        // A batch that has to wait delays only the later ones of its connection. They stay in the queue, before `at`.
        let (mut waiting, mut at) = (FxHashSet::default(), 0);
        while let Some(id) = self.batches.ready_at(at, committed) {
            let OpenBatch { from, batch, next_op, is_settling, departure } = self.batches.get_mut(id).clone();
            if waiting.contains(&batch.connection) {
                self.note_wait(id, &batch, next_op.unwrap_or(0), cx.queues);
                at += 1;
                continue;
            }
            let will_repeat =
                from.is_some_and(|node| cx.connections.sessions.will_repeat(node, id.incarnation, id.number));
            let next_op =
                next_op.filter(|_| !will_repeat).and_then(|op| self.run_commands(from, id, &batch, op, departure, cx));
            if next_op.is_some() {
                waiting.insert(batch.connection);
            } else {
                self.batches.dequeue(at, batch.connection);
                if needs_commit(departure) && !is_settling {
                    self.batches.get_mut(id).is_settling = true;
                    self.settlements.add(id, true, None);
                }
            }
            if self.batches.update(id, |open| open.next_op = next_op).is_some() {
                report_done(from, id, batch.connection, cx);
            }
        }
        for id in self.settlements.take_committed(committed) {
            if let Some(done) = self.batches.update(id, |open| open.is_settling = false) {
                report_done(done.from, id, done.batch.connection, cx);
            }
        }
    }

    /// Runs the commands of a batch from the op `first` on. Returns the index of an op that has to wait for a commit or a lagging queue.
    fn run_commands(
        &mut self,
        from: Option<MemberId>,
        id: BatchId,
        batch: &Batch,
        first: usize,
        departure: Departure,
        cx: &mut Context<'_, impl Environment>,
    ) -> Option<usize> {
        let connection = batch.connection;
        let is_connected = cx.connections.has(connection);
        cx.connections.departure = departure;
        for (index, op) in batch.ops.iter().enumerate().skip(first) {
            match op {
                // The publisher slows down until the queue's removals have caught up.
                Op::Enqueue(enqueue)
                    if cx.queues.may_lag() && enqueue.targets.as_slice().iter().any(|queue| cx.queues.lags(*queue)) =>
                {
                    return Some(index);
                }
                Op::Enqueue(_) | Op::Settle { .. } | Op::Annotate { .. } | Op::Restore { .. } | Op::Identify(_) => {}
                // No client would ever settle the deliveries.
                Op::Attach { .. } | Op::Get { .. } | Op::Pick { .. } if !is_connected => {}
                Op::Create { queue, settings } if cx.queues.queue(*queue).is_none() => {
                    self.create(*queue, settings, cx)
                }
                // Every node sends a creation before its clients use a queue, so most creations find that it exists.
                Op::Create { queue, settings } | Op::Configure { queue, settings } => {
                    if cx.queues.queue(*queue).is_some_and(|machine| machine.settings() != settings) {
                        let settings = self.current_settings(*queue, settings, &cx.env);
                        self.settings.reconfigure(*queue, settings, cx.queues);
                    }
                }
                // An earlier leader has answered it. Other forwarders omit such ops themselves.
                _ if from.is_none() && !cx.forwarder.is_unanswered(id.number, connection, op) => {}
                _ => {
                    let committed = self.proposals.last_committed();
                    if cx.queues.must_wait(op, cx.connections, cx.effects) {
                        self.note_wait(id, batch, index, cx.queues);
                        return Some(index);
                    }
                    if !self.replies.execute(connection, id, op, committed, &mut self.results, cx) {
                        return Some(index);
                    }
                    if from.is_none() {
                        cx.forwarder.answered(id.number, connection, std::slice::from_ref(op));
                    }
                }
            }
        }
        None
    }

    /// The ops of a batch from `first` on have to wait. While a node is late, that can outlast their client's timeout and
    /// their queue's expiry. The leader then repeats this call at each poll of the late nodes.
    fn note_wait(&mut self, id: BatchId, batch: &Batch, first: usize, queues: &mut Shard) {
        if !self.reports.late.is_empty() {
            let ops = batch.ops.get(first..).unwrap_or_default();
            self.replies.note_wait(batch.connection, id, ops, queues);
            ops.iter().for_each(|op| queues.note_request(op));
        }
    }

    /// Creates a declared queue whose creation has not arrived, because its senders have restarted. Returns `false` while this node's
    /// metadata cannot tell such a queue from a deleted one.
    #[inline]
    pub(super) fn prepare_queue(&mut self, queue: QueueId, cx: &mut Context<'_, impl Environment>) -> bool {
        if cx.queues.queue(queue).is_some() {
            return true;
        }
        let is_known = cx.env.knows_declaration(queue);
        if let Some(settings) = cx.env.queue_settings(queue) {
            self.create(queue, &settings, cx);
        }
        is_known
    }

    fn create(&mut self, queue: QueueId, received: &Settings, cx: &mut Context<'_, impl Environment>) {
        // The sender may not have applied the queue's deletion yet.
        if cx.env.knows_removal(queue) {
            return;
        }
        if cx.queues.is_ended(queue) {
            // A replica that lacked the record when it applied the deletion has not requested its removal.
            self.proposals.entry.urgent_ops(&cx.env).deleted(queue);
        } else {
            let settings = self.current_settings(queue, received, &cx.env);
            cx.queues.execute(0, Op::Create { queue, settings }, cx.connections, cx.effects);
            self.proposals.entry.urgent_ops(&cx.env).create(queue);
        }
    }

    /// Received settings may be superseded, so they apply only while this node's metadata lacks the queue.
    fn current_settings(&mut self, queue: QueueId, received: &Settings, env: &impl Environment) -> Settings {
        let settings = env.queue_settings(queue).unwrap_or_else(|| received.clone());
        self.settings.note(&settings);
        settings
    }
}

/// Whether a batch that has ended consumers is done only after the next entry. That entry records that their auto-delete queues stay.
fn needs_commit(departure: Departure) -> bool {
    departure != Departure::Client
}

fn report_done(from: Option<MemberId>, id: BatchId, connection: u64, cx: &mut Context<'_, impl Environment>) {
    if let Some(node) = from {
        cx.connections.sessions.send_done(node, id.incarnation, connection, id.number);
    } else if let Some(batch) = cx.forwarder.done(id.number) {
        cx.effects.push(Effect::BatchDone { connection, number: batch.number });
    }
}
