//! Applies committed entries to the queues and streams.

use cluster::{Committed, Proposed};
use durable::entry::{self, LogOp};
use durable::{BatchId, BatchResult, annotations, follower_settings, stamp_of};
use queue::{CommittedMessage, Journal, Machine, Message, QueueId, Targets};
use storage::FileKind;

use super::{Clients, Replica};
use crate::streams::appends::StreamAppends;

impl Replica {
    /// Applies an entry. The replicated state changes in the same way on every replica.
    pub(super) fn apply(&mut self, committed: &Committed, clients: &mut Clients) {
        let Committed { payload, tail, location, index, .. } = committed;
        self.state.count_applied(payload.len() + tail.len());
        let prepared = self.decoded.pop_front_if(|(decoded_index, _)| decoded_index == index);
        let Some(decoded) = prepared.map(|(_, decoded)| decoded).or_else(|| entry::decode_committed(committed)) else {
            // The leader runs a newer release, or this node's memory is corrupt.
            tracing::error!(shard = self.state.id.0, %index, "cannot decode a committed Raft entry; aborting the process");
            panic!("cannot decode entry {index} of shard {}", self.state.id);
        };
        let leads = self.leader.is_some();
        let has_room = leads && self.state.context.body_cache().has_room();
        let mut may_cache = has_room;
        let captures: Vec<_> = self.captures.iter().filter_map(std::sync::Weak::upgrade).collect();
        let (mut is_restored, mut is_identified) = (false, false);
        let (may_deliver, mut has_message_ttl) = (self.may_serve(), false);
        let (mut batch, mut position) = (BatchId::default(), 0);
        let (mut retained, mut sharing, mut messages) = (0, storage::Sharing::default(), 0);
        // A restored batch has an entry of its own.
        let mut returned_before = None;
        for op in decoded.ops {
            match op {
                LogOp::Batch { run, number } => {
                    self.state.runs.batches.insert(run, number);
                    (batch, position) = (BatchId { incarnation: run, number }, 0);
                    let open = self.leader.as_ref().and_then(|leader| leader.open_batch(batch));
                    is_restored = open.is_some_and(|open| open.restored_time().is_some());
                    is_identified = false;
                    may_cache = has_room && !is_restored;
                    returned_before = open.and_then(|open| open.restored_attempts()).and_then(|(queue, attempts)| {
                        Some((queue, self.state.queues.queue(queue)?.next_sequence(), attempts))
                    });
                }
                LogOp::Enqueue { mut targets, message, marks } => {
                    let chunk = entry::chunk_of(*location, &message, decoded.now_ms, marks);
                    for capture in &captures {
                        let queues = targets.as_slice().iter().copied().filter(|queue| !queue.is_stream());
                        capture.record(&self.state.queues, &queues.collect::<Vec<_>>(), &chunk, &message);
                    }
                    let message = message.resolve(std::slice::from_ref(payload)).expect("checked when it was decoded");
                    // Most messages have no TTL or priority, so their properties need not be read.
                    let has_stamp = marks.timed || marks.ranked;
                    let stamp = stamp_of(if has_stamp { message.properties() } else { &[] }, decoded.now_ms);
                    if targets.as_slice().iter().any(|queue| queue.is_stream())
                        && !self.append_to_streams(&mut targets, &message, batch, decoded.now_ms)
                    {
                        self.reject(batch, position, clients);
                    }
                    let (targets, bytes) = (targets.as_slice(), message.len() as u64);
                    let origin = (batch.incarnation, batch.number, position);
                    // A backup has unacknowledged messages, which did not count towards the length limit. An identifier makes the
                    // shard drop retransmissions, so a limit that has arrived since the proposal must not reject the original.
                    self.state.queues.set_rejects_nothing(std::mem::take(&mut is_identified) || is_restored);
                    let logged = CommittedMessage { targets, message, stamp, chunk, may_cache, may_deliver, origin };
                    let taken = self.state.queues.enqueue_logged(logged, &mut clients.connections, &mut self.effects);
                    retained += taken.queues * bytes;
                    if taken.queues > 1 {
                        sharing.add(bytes, taken.queues, taken.queues * bytes);
                    }
                    if taken.refused {
                        self.reject(batch, position, clients);
                    }
                    position += 1;
                    messages += 1;
                    has_message_ttl |= marks.timed;
                }
                LogOp::Identify(identity) => {
                    is_identified = true;
                    self.state.runs.publishes.record(identity);
                    self.leader.iter_mut().for_each(|leader| leader.publish_committed(identity.id));
                }
                LogOp::Result { batch, result } => self.state.runs.results.record(batch, result),
                LogOp::Remove { queue, sequences } => self.state.queues.remove(queue, &sequences),
                // The leader counted these when they happened, and keeps the counts after it steps down.
                LogOp::Returned { queue, returned } if !leads && self.led_in != Some(committed.term.0) => {
                    if let Some(machine) = self.state.queues.queue_mut(queue) {
                        machine.note_return(&returned);
                    }
                }
                LogOp::Annotated { queue, annotations: added, sequences } if !leads => {
                    if let Some(machine) = self.state.queues.queue_mut(queue) {
                        machine.note_annotations(&sequences, &annotations(&added));
                    }
                }
                // The leader records some letters only now.
                LogOp::Leaving { queue, reason, sequences } => {
                    if let Some(machine) = self.state.queues.queue_mut(queue) {
                        machine.note_leaving(reason, &sequences);
                    }
                }
                LogOp::Used { queue, until_ms } => {
                    self.state.queues.commit_use(queue, until_ms, leads);
                    if until_ms == Journal::DELETED {
                        // Every replica asks, because the leader may fail before its request arrives.
                        self.state.context.forget_queue(queue);
                    }
                }
                LogOp::Delivered { queue, up_to } => self.state.queues.note_handed_out(queue, up_to),
                LogOp::Returned { .. } | LogOp::Annotated { .. } => {}
                LogOp::Create { queue } => {
                    // The leader may have deleted the queue before its creation was committed.
                    if self.state.queues.queue(queue).is_none() && !self.state.queues.is_ended(queue) {
                        self.state.queues.restore(queue, Machine::new(queue, follower_settings()));
                    }
                }
                LogOp::Drop { queue } => {
                    self.state.queues.drop_logged(queue);
                    if queue.is_stream() {
                        self.state.delete_stream(queue);
                    }
                }
            }
        }
        if let Some((queue, first, attempts)) = returned_before {
            self.state.queues.restore_attempts(queue, first, attempts);
        }
        if has_message_ttl && let (Some(leader), mut cx) = self.split(clients) {
            leader.note_message_ttl(&mut cx);
        }
        self.finish_appends(decoded.now_ms);
        self.state.context.table().load(self.state.id).add_messages(messages);
        if retained > 0
            && let FileKind::Log(file) = location.file.kind()
        {
            self.state.reader.log().retain(file, retained);
            self.state.reader.log().note_sharing(file, sharing);
        }
        if let (Some(leader), mut cx) = self.split(clients) {
            leader.applied(Proposed { index: *index, term: committed.term }, &mut cx);
        }
    }

    fn reject(&mut self, batch: BatchId, position: usize, clients: &mut Clients) {
        if let (Some(leader), mut cx) = self.split(clients) {
            leader.message_rejected(batch, position, &mut cx);
        }
    }

    /// Appends a message to the streams among its targets, and removes those. Returns `false` if one is deleted or rejects it.
    fn append_to_streams(&mut self, targets: &mut Targets, message: &Message, batch: BatchId, now_ms: u64) -> bool {
        let (streams, others): (Vec<QueueId>, Vec<QueueId>) =
            targets.as_slice().iter().partition(|queue| queue.is_stream());
        let mut is_gone = false;
        for queue in streams {
            // A stream whose deletion is not committed still receives messages.
            if self.state.queues.queue(queue).is_none() && !self.state.queues.is_ended(queue) {
                is_gone = true;
                continue;
            }
            // After a failure, a stream can lack earlier messages, and this one would get a wrong offset. The next start replays it.
            if self.state.context.failure().is_set() {
                is_gone |= StreamAppends::may_reject(message);
                continue;
            }
            let added = self.stream_appends.add(self.state.context.store().streams(), queue, message, now_ms);
            if matches!(added, Ok(false)) {
                is_gone = true;
                // Every replica records it, because the leader can fail before it logs the rejection. Such a batch has only restored chunks.
                if self.state.context.logs_results() {
                    self.state.runs.results.record(batch, BatchResult::Rejected { first: 0, last: u64::MAX });
                }
            }
            if let Err(error) = added {
                self.state.context.failure().give_up(&format!("cannot write stream messages to disk: {error}"));
            }
        }
        *targets = Targets::Many(others.into());
        !is_gone
    }

    fn finish_appends(&mut self, now_ms: u64) {
        if self.state.context.failure().is_set() {
            return self.stream_appends.discard();
        }
        match self.stream_appends.finish(now_ms) {
            Ok(false) => {}
            Ok(true) => self.state.context.retention_is_due.notify_one(),
            Err(error) => {
                self.state.context.failure().give_up(&format!("cannot write stream messages to disk: {error}"))
            }
        }
    }
}
