//! What drives a session apart from requests: events from other tasks, the clock, and the end of each turn.

use std::time::Instant;

use amqp::{Exception, MethodId, ReplyCode};
use inboxes::{Event, ShardSlot};
use metadata::Applied;
use queue::{Delivery, Token};
use replication::SentTo;
use shards::Turn;
use topology::auth::{Access, Permission, Resource};

use super::{ADMITTED, CAUGHT_UP, QUEUE_NAMES_RELEASED, REQUESTER_READY, Session};
use crate::authorization::denied;
use crate::channels::{AfterTurn, Pending};
use crate::context::Queued;
use crate::declaring::{bindings, exchanges, queues};
use crate::error::{ErrorKind, Refusal};
use crate::output::{Delivered, Output, Reply};
use crate::publishing::ENTRY_BYTES;
use crate::{direct_reply, login};

impl Session {
    /// Sets the time. This must precede each turn.
    #[inline]
    pub fn set_now(&mut self, now: Instant) {
        self.cx.now = now;
        self.cx.now_ms = u64::try_from(now.duration_since(self.cx.created_at).as_millis()).unwrap_or(u64::MAX);
    }

    /// Whether the process was paused since the last call, long enough for other nodes to elect new leaders. Call this after taking
    /// events from the mailbox, and pass the result to [`event`](Self::event).
    #[inline]
    pub fn was_paused(&mut self) -> bool {
        self.cx.node.peers().resumed_from_pause(&mut self.resumed_at)
    }

    /// Whether a stream consumer waits for the event of a background read, which may yield further deliveries.
    #[must_use]
    pub fn is_reading_stream(&self, consumer: u32) -> bool {
        self.consuming.is_reading_stream(consumer)
    }

    /// Handles an event from the mailbox, and returns the delivery if it is one. Take all outputs before the next event.
    #[inline]
    pub fn event(&mut self, event: Event, was_paused: bool) -> Option<Delivered> {
        if let Event::Deliver(delivery) = event {
            return Some(self.deliver(&delivery, was_paused)?.with_message(delivery.message));
        }
        self.other_event(event, was_paused);
        None
    }

    /// Like [`event`](Self::event) for a delivery, but the message stays with the caller. Moving it through the calls costs a sixth
    /// of the throughput of small messages.
    #[inline(always)]
    pub fn deliver(&mut self, delivery: &Delivery, was_paused: bool) -> Option<Delivered<()>> {
        if was_paused {
            return self.consuming.deliver_after_pause(&mut self.cx, delivery);
        }
        self.consuming.deliver(&mut self.cx, delivery)
    }

    /// The next result or notification.
    #[inline]
    pub fn next_output(&mut self) -> Option<Output> {
        if self.cx.outputs.is_empty() && !self.consuming.has_cancellations() { None } else { self.take_output() }
    }

    fn take_output(&mut self) -> Option<Output> {
        while let Some(queued) = self.cx.outputs.pop_front() {
            let output = match queued {
                Queued::Output(output) => Some(output),
                Queued::ReadStream { consumer, budget } => {
                    self.consuming.next_from_stream(&mut self.cx, consumer, budget).map(Output::Deliver)
                }
            };
            if output.is_some() {
                return output;
            }
        }
        self.consuming.next_cancellation(&self.cx)
    }

    fn other_event(&mut self, event: Event, was_paused: bool) {
        let cx = &mut self.cx;
        match event {
            Event::Deliver(_) => unreachable!("`event` handles deliveries"),
            Event::BatchDone { shard, number } => self.batch_done(shard, number),
            Event::Rejected { shard, number, publish } => cx.turns.refused(shard, number, publish),
            Event::OriginalSettled { turn, publish, is_stored } => {
                if let Some(turn) = self.publishing.original_settled(turn, publish, is_stored) {
                    self.turn_done(&turn);
                }
            }
            Event::Reply { token: REQUESTER_READY, .. } => cx.responding.requester_is_ready(),
            Event::Reply { token, reply } => {
                self.continue_request(token, |this, channel, pending| {
                    this.shard_replied(channel, pending, reply, was_paused)
                });
            }
            Event::Metadata { token, result } => self.metadata_replied(token, result),
            Event::Cancelled { consumer } => self.consuming.cancel(consumer, None),
            Event::Activity { consumer, is_active, ready } => {
                if let Some(channel) = self.consuming.channel_of(consumer) {
                    cx.emit(Output::Activity { channel, consumer, is_active, ready });
                }
            }
            Event::StreamReadable { consumer } => self.consuming.read_stream(cx, consumer),
            Event::StreamRead(read) => self.consuming.stream_was_read(cx, *read),
            Event::DirectReply { channel, key, message } => self.consuming.direct_reply(cx, channel, key, message),
            Event::ResponderPaused(responder) => self.consuming.responders.pause(cx, responder),
            // The end of the turn resumes the consumers.
            Event::WindowOpen => {}
            Event::Alarm => self.alarm_changed(),
            Event::PoliciesChanged => self.consuming.update_timeouts(cx),
            Event::Shutdown => {
                self.terminate(ErrorKind::Forced, "broker forced connection closure with reason 'shutdown'")
            }
            Event::Close(text) => self.terminate(ErrorKind::Forced, &text),
            Event::LoggedIn(login) => {
                if !cx.is_released() {
                    self.login.authenticated(cx, &mut self.permissions, &login.0, login.1);
                }
                self.backpressure.end_background_request(cx);
            }
            Event::Renewed(renewed) => {
                if cx.is_open() {
                    if let Ok(Some(user)) = &renewed {
                        self.permissions.set_user(user.clone(), cx.now);
                        login::reauthorize(cx, user, self.consuming.queues());
                    }
                    let updated = renewed.map(drop).map_err(|reason| login::secret_refused(cx, &reason));
                    cx.emit(Output::SecretUpdated(updated));
                }
                self.backpressure.end_background_request(cx);
            }
            Event::Forbidden { consumer } => self.forbid(consumer),
            Event::Answer(answer) => {
                self.permissions.decided(cx, answer.0, answer.1);
                self.backpressure.end_background_request(cx);
            }
            // The receiver may have timed out.
            Event::Describe(receiver) => _ = receiver.send(self.describe()),
        }
        self.backpressure.check_channel(&mut self.cx);
    }

    fn terminate(&mut self, kind: ErrorKind, text: &str) {
        let exception = Exception::new(ReplyCode::ConnectionForced, text, MethodId::NONE);
        self.cx.emit(Output::Terminate(Refusal::with_kind(kind, exception)));
    }

    /// Cancels a consumer whose queue the user may no longer read. It keeps its unsettled deliveries.
    fn forbid(&mut self, consumer: u32) {
        let Some(queue) = self.consumer_queue(consumer) else { return };
        let read = Access::Resource(Resource::Queue(&queue.name), Permission::Read);
        let refusal = denied(self.user(), self.vhost().name(), read, MethodId::BASIC_CONSUME);
        self.consuming.evict(&mut self.cx, consumer, false, Some(refusal));
    }

    fn alarm_changed(&mut self) {
        self.cx.emit(Output::AlarmChanged);
        if self.cx.node.alarms().is_memory_short() {
            self.consuming.release_read_ahead();
        }
        if self.cx.blocks_publishers() {
            self.publishing.abort_transactions(&mut self.cx);
            return self.backpressure.block_if_backlogged(&mut self.cx, &self.publishing);
        }
        self.publishing.reset_alarm_allowance();
        if self.backpressure.unblock() {
            self.consuming.restart_timeouts(&self.cx);
            self.cx.emit(Output::Unblocked);
        }
    }

    // ---- replies ----------------------------------------------------------------------------------------------------

    /// Continues the request with this token. The reply is ignored if its channel was closed in the meantime.
    fn continue_request(&mut self, token: Token, step: impl FnOnce(&mut Self, u16, Pending) -> Result<(), Refusal>) {
        let Some(channel) = self.cx.channels.issuer(token) else { return };
        let Some(pending) = self.cx.channels.finish(channel) else { return };
        if let Err(refusal) = step(self, channel, pending) {
            self.cx.emit(Output::Reply { channel, reply: Err(refusal) });
        }
    }

    fn shard_replied(
        &mut self,
        channel: u16,
        pending: Pending,
        reply: queue::Reply,
        was_paused: bool,
    ) -> Result<(), Refusal> {
        use queue::Reply::{Counts, Get, Gone, Purged};
        let cx = &mut self.cx;
        match (pending, reply) {
            (Pending::CountDeclared(queue), Counts(counts)) => queues::counted(cx, channel, &queue.spec.name, counts),
            (Pending::CountStream(name), Counts(counts)) => queues::declared_with(cx, channel, &name, counts),
            (Pending::CountDeclared(queue), Gone) => {
                cx.check_reachable(&queue.spec.name, MethodId::QUEUE_DECLARE)?;
                // Either the queue was just deleted and its record is about to follow, or its owner node has not created it yet.
                cx.await_metadata(channel, Pending::RedeclareQueue(queue));
            }
            (Pending::FindRequester(name), reply) => {
                direct_reply::declared(cx, channel, &name, matches!(reply, Counts(_)))?
            }
            (Pending::Count, Counts(counts)) => cx.reply(channel, Reply::Counted(Some(counts))),
            (Pending::Count, _) => cx.reply(channel, Reply::Counted(None)),
            (Pending::Purge(name), Purged(messages)) => {
                cx.node.events().queue_purged(cx.vhost().name(), &name, cx.handle.user(), messages);
                cx.reply(channel, Reply::QueuePurged { messages });
            }
            (Pending::Purge(name), _) => return Err(cx.queue_is_gone(&name, MethodId::QUEUE_PURGE)),
            (Pending::DeleteQueue(id, spec), reply) => queues::deleted(cx, channel, (id, spec), &reply)?,
            (Pending::Get(get), Get(got)) => self.consuming.got(cx, channel, get, got, was_paused)?,
            (Pending::Get(get), _) => return Err(cx.queue_is_gone(&get.name, MethodId::BASIC_GET)),
            (Pending::Subscribe { queue, consumer }, reply) => {
                self.consuming.subscribed(cx, channel, (queue, consumer), reply)?;
            }
            (Pending::Unsubscribe { tag, consumer }, _) => self.consuming.unsubscribed(cx, channel, tag, consumer),
            (pending, reply) => {
                tracing::error!(?pending, ?reply, "internal error: unexpected reply from a queue");
                return Err(Refusal::internal());
            }
        }
        Ok(())
    }

    fn metadata_replied(&mut self, token: Token, result: Result<Applied, Exception>) {
        match token {
            QUEUE_NAMES_RELEASED => {
                self.closing.queue_names = false;
                return self.continue_close();
            }
            CAUGHT_UP => self.cx.caught_up(),
            ADMITTED => match result {
                _ if self.cx.is_released() => {}
                Ok(_) => self.enter(),
                Err(exception) => self.cx.emit(Output::Opened(Err(exception.into()))),
            },
            _ => return self.continue_request(token, |this, channel, pending| this.changed(channel, pending, result?)),
        }
        self.backpressure.end_background_request(&mut self.cx);
    }

    fn changed(&mut self, channel: u16, pending: Pending, applied: Applied) -> Result<(), Refusal> {
        let cx = &mut self.cx;
        match pending {
            Pending::Change(reply) => cx.reply(channel, *reply),
            Pending::Bind(spec) => {
                if applied == Applied::Changed {
                    bindings::send_recent_history(cx, &spec);
                }
                cx.reply(channel, Reply::Bound(spec.kind));
            }
            Pending::CreateQueue(queue) if applied == Applied::Changed => {
                cx.reply(channel, Reply::QueueDeclared { name: (*queue.spec.name).into(), messages: 0, consumers: 0 });
            }
            // Another connection created the queue first, so it may have messages by now.
            Pending::CreateQueue(queue) | Pending::RedeclareQueue(queue) => queues::declare(cx, channel, queue)?,
            Pending::RedeleteQueue(id, spec) => queues::delete_again(cx, channel, id, spec)?,
            Pending::RedeclareExchange(spec) => exchanges::declare(cx, channel, *spec)?,
            pending => {
                tracing::error!(?pending, "internal error: unexpected reply from the metadata store");
                return Err(Refusal::internal());
            }
        }
        Ok(())
    }

    // ---- time -------------------------------------------------------------------------------------------------------

    /// When [`tick`](Self::tick) is due.
    #[inline]
    pub fn next_tick(&self) -> Option<Instant> {
        let consuming = &self.consuming;
        [
            consuming.next_timeout(),
            consuming.next_wave(&self.cx),
            consuming.responders.next_tick(),
            self.permissions.expires_at(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Handles an expired credential, consumer timeouts and a stalled requester. A [`flush`](Self::flush) must follow.
    pub fn tick(&mut self) {
        self.consuming.responders.tick(&self.cx);
        let is_due = |at: Option<Instant>| self.cx.is_open() && at.is_some_and(|at| self.cx.now >= at);
        if is_due(self.permissions.expires_at()) {
            self.terminate(ErrorKind::InvalidCredential, "credential expired");
        } else if is_due(self.consuming.next_timeout()) {
            self.consuming.expire(&mut self.cx, self.backpressure.is_blocked());
        }
    }

    // ---- turns ------------------------------------------------------------------------------------------------------

    /// Whether any op waits for [`flush`](Self::flush).
    #[inline]
    pub fn has_staged_ops(&self) -> bool {
        self.cx.staging.has_ops()
    }

    /// Whether a [`flush`](Self::flush) must precede further input. An in-memory shard applies a batch as a whole, so it could not limit
    /// the replies to several `basic.get` requests in one batch.
    #[inline]
    pub fn is_turn_full(&self) -> bool {
        self.cx.is_turn_full
    }

    /// Has the shards log the staged ops without delay. Returns their turn for [`is_turn_done`](Self::is_turn_done).
    pub fn expedite_turn(&mut self) -> u64 {
        self.cx.is_urgent |= self.cx.staging.has_ops();
        self.cx.turns.current()
    }

    /// Whether the connection has its limit of queue entries in flight, or has used up those that an alarm allows. An adapter then keeps
    /// the messages that it has read ahead, until the next event.
    pub fn is_fan_out_full(&self) -> bool {
        !self.publishing.has_room(&self.cx)
            || (self.publishing.exceeds_alarm_allowance() && self.backpressure.is_blocked())
    }

    /// Whether a publish still waits for its confirm.
    pub fn has_unconfirmed(&self) -> bool {
        self.publishing.has_unconfirmed()
    }

    /// Whether the shards have committed the ops of a turn.
    pub fn is_turn_done(&self, turn: u64) -> bool {
        self.cx.turns.is_done(turn)
    }

    /// Where batches were sent since the last call.
    #[inline]
    pub fn take_sent_to(&mut self) -> SentTo {
        std::mem::take(&mut self.sent_to)
    }

    /// Ends the turn: sends the staged ops to the shards. Outputs may follow.
    pub fn flush(&mut self) {
        let cx = &mut self.cx;
        cx.is_turn_full = false;
        self.consuming.end_turn(cx);
        cx.handle.tally.show(&cx.counters);
        if cx.outputs.is_empty() && cx.outputs.capacity() > 0 {
            // An idle connection holds no buffer.
            cx.outputs = std::collections::VecDeque::new();
        }
        let mut waiting = self.publishing.end_turn(cx);
        let (mut batches, extra_copies) = (Vec::new(), cx.staging.extra_copies());
        cx.staging.flush(cx.node.shards(), &cx.handle, cx.is_urgent, |sent| {
            self.backpressure.sent(sent.bytes, cx.node.alarms());
            let is_durable = cx.node.shards().table().is_durable(sent.shard);
            self.sent_to.durable |= is_durable;
            self.sent_to.transient |= !is_durable;
            batches.push((sent.shard, sent.number, sent.bytes));
        });
        if self.backpressure.is_disconnected() {
            let bytes: u64 = batches.iter().map(|&(_, _, bytes)| bytes as u64).sum();
            cx.node.alarms().count_disconnected(bytes + extra_copies * ENTRY_BYTES);
        }
        self.backpressure.block_if_backlogged(cx, &self.publishing);
        if std::mem::take(&mut cx.is_urgent) {
            waiting.extend(cx.channels.take_awaiting_turn(cx.turns.current()));
        }
        if (!batches.is_empty() || !waiting.is_empty())
            && let Some(turn) = cx.turns.end(batches, waiting)
            && let Some(turn) = self.publishing.batches_done(cx, turn)
        {
            self.turn_done(&turn);
            self.backpressure.check_channel(&mut self.cx);
        }
    }

    /// Records that the connection is about to wait. Unless it is busy, frees the unused buffers and the cached routes, and returns `true`.
    #[inline]
    pub fn shrink_if_idle(&mut self) -> bool {
        let is_idle = self.activity.record(self.cx.now_ms);
        if is_idle {
            self.publishing.shrink();
            self.consuming.shrink();
        }
        is_idle
    }

    fn batch_done(&mut self, shard: ShardSlot, number: u64) {
        let (bytes, done) = self.cx.turns.batch_done(shard, number);
        self.backpressure.applied(bytes, &mut self.publishing);
        if let Some(turn) = done.and_then(|turn| self.publishing.batches_done(&self.cx, turn)) {
            self.turn_done(&turn);
        }
        self.consuming.batch_done(&mut self.cx);
    }

    /// All batches of a turn are done, and the originals of its duplicates have their results.
    fn turn_done(&mut self, turn: &Turn) {
        self.publishing.turn_done(&mut self.cx, turn);
        self.consuming.turn_done(turn.id);
        for &(channel, _) in &turn.waiting {
            let Some(&Pending::Turn(id, then)) = self.cx.channels.pending(channel) else { continue };
            if id != turn.id {
                continue;
            }
            self.cx.channels.finish(channel);
            let reply = match then {
                AfterTurn::Settle => continue,
                AfterTurn::Release => Ok(Reply::ChannelReleased),
                AfterTurn::Close => {
                    self.remove_channel(channel);
                    Ok(Reply::ChannelClosed)
                }
                // The text is RabbitMQ's. The transaction's settlements are not applied.
                AfterTurn::Commit if turn.refused_of(channel).next().is_some() => {
                    Err(Refusal::new(ReplyCode::PreconditionFailed, "partial tx completion", MethodId::TX_COMMIT))
                }
                AfterTurn::Commit if self.consuming.commit(&mut self.cx, channel) => {
                    self.cx.await_turn(channel, AfterTurn::Commit);
                    continue;
                }
                AfterTurn::Commit => Ok(Reply::Committed),
            };
            self.cx.emit(Output::Reply { channel, reply });
        }
        if self.closing.turn.take_if(|id| *id == turn.id).is_some() {
            self.continue_close();
        }
    }
}
