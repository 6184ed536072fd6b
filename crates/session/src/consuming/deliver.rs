//! Deliveries from queues, streams and direct replies.

use std::sync::Arc;

use amqp::{MethodId, ReplyCode};
use inboxes::{Event, ReadAhead, ReplyKey};
use metadata::{Counted, Tally};
use queue::{Attempts, Delivery, GetReply, Message, Op, Outcome, Sequence};
use stream::ReadError;
use topology::auth::{Permission, Resource};
use topology::{QueueKind, strip_crlf};

use super::channel::Consumer;
use super::state::Consuming;
use super::subscribe::mark_if_relay;
use super::timeouts::timeout_for;
use super::unacked::Unacked;
use crate::channels::{Pending, PendingGet};
use crate::context::{Context, Queued};
use crate::error::{Refusal, Result};
use crate::output::{Delivered, Got, Output, Reply, delivery_cost};
use crate::permissions::Permissions;
use crate::trace;

/// The most messages that a stream consumer receives before other tasks get to run.
const STREAM_BUDGET: usize = 512;

/// Counts a delivery or a fetch for the channel's queue, the connection and the queue type.
#[inline(always)]
fn count_delivery(cx: &mut Context, of_queue: &mut Tally, kind: QueueKind, what: Counted, redelivered: bool) {
    let mut count = |what| {
        of_queue.count(what);
        cx.counters.count(what);
        cx.handle.consumed.add(kind, what, 1);
    };
    count(what);
    if redelivered {
        count(Counted::Redeliver);
    }
}

impl Consuming {
    /// Assigns a tag to a delivery. Returns `None` if its consumer has ended.
    #[inline(always)]
    pub(crate) fn deliver(&mut self, cx: &mut Context, delivery: &Delivery) -> Option<Delivered<()>> {
        let Some(consumer) = self.consumer(delivery.consumer.local) else {
            self.requeue_orphan(cx, delivery);
            return None;
        };
        let &Consumer { channel: number, no_ack, shard, timeout, queue_kind, .. } = consumer;
        let &Delivery { consumer: id, queue, sequence, redelivered, attempts, ref message } = delivery;
        self.unwritten_cost += delivery_cost(message);
        self.wave = None;
        let channel = self.channels.get_mut(&number)?;
        let tag = channel.take_tag();
        let counted = if no_ack { Counted::DeliverNoAck } else { Counted::Deliver };
        count_delivery(cx, channel.counters.of(queue), queue_kind, counted, redelivered);
        if !no_ack {
            channel.unacked.push(Unacked { tag, queue, shard, consumer: id.local, sequence, at_ms: cx.now_ms });
            self.start_timeout(cx, timeout);
        }
        if cx.vhost().is_traced() {
            trace::delivered(cx, number, queue, redelivered, message);
        }
        Some(Delivered { channel: number, consumer: id.local, tag, redelivered, attempts, message: () })
    }

    /// Requeues a message that was in flight when the broker cancelled its consumer. If the consumer ended with its channel, the
    /// queue has requeued the message already and ignores this.
    #[cold]
    fn requeue_orphan(&mut self, cx: &mut Context, delivery: &Delivery) {
        if let Some(&(channel, _)) = self.evicted.get(&delivery.consumer.local) {
            self.return_shared_prefetch(cx, channel, 1);
        }
        if let Some(record) = cx.queue_by_id(delivery.queue).filter(|_| !self.channels.is_empty()) {
            cx.staging.settle(
                cx.node.shards().slot(&record),
                delivery.queue,
                delivery.consumer,
                Outcome::Requeue,
                delivery.sequence,
            );
        }
        cx.handle.release(delivery_cost(&delivery.message));
    }

    /// Handles a delivery that was in the mailbox while the process was paused. Another leader may have given the message to another
    /// consumer since, so it is requeued and the current leader decides.
    #[cold]
    pub(crate) fn deliver_after_pause(&mut self, cx: &mut Context, delivery: &Delivery) -> Option<Delivered<()>> {
        // A delivery without acknowledgement has left its queue, and no other node has the queues in this node's memory.
        let is_at_risk =
            |consumer: &&Consumer| !consumer.no_ack && !cx.node.shards().table().is_local_memory(consumer.shard);
        let Some(consumer) = self.consumer(delivery.consumer.local).filter(is_at_risk) else {
            return self.deliver(cx, delivery);
        };
        cx.staging.settle(consumer.shard, delivery.queue, delivery.consumer, Outcome::Requeue, delivery.sequence);
        let number = consumer.channel;
        if let Some(credit) = &consumer.credit {
            credit.give_back();
            self.resume(cx, delivery.consumer.local);
        }
        self.return_shared_prefetch(cx, number, 1);
        cx.handle.release(delivery_cost(&delivery.message));
        None
    }

    pub(crate) fn direct_reply(&mut self, cx: &mut Context, channel: u16, key: ReplyKey, message: Message) {
        let consumer = self.channels.get(&channel).and_then(|channel| channel.reply_consumer.as_ref());
        let Some(consumer) = consumer.filter(|consumer| consumer.key == key) else {
            cx.count_dropped_reply("the requester no longer exists");
            return cx.handle.release(delivery_cost(&message));
        };
        self.unwritten_cost += delivery_cost(&message);
        cx.emit(Output::DirectReply { channel, consumer_tag: Arc::clone(&consumer.tag), message });
    }

    // ---- fetching without a consumer --------------------------------------------------------------------------------

    pub(crate) fn get(
        &mut self,
        cx: &mut Context,
        permissions: &Permissions,
        number: u16,
        queue: &str,
        no_ack: bool,
    ) -> Result {
        let (name, operation) = (strip_crlf(queue), MethodId::BASIC_GET);
        permissions.check(cx, Resource::Queue(&name), Permission::Read, operation)?;
        let record = cx.vhost().read().access_queue(&name, cx.handle.id, operation)?;
        if record.kind == QueueKind::Stream {
            let text = format!("basic.get not supported by stream queues {}", cx.queue_text(&name));
            return Err(Refusal::new(ReplyCode::NotImplemented, text, operation).into());
        }
        if record.kind == QueueKind::Quorum && record.settings.single_active_consumer {
            let text = format!(
                "cannot obtain access to locked {}. basic.get operations are not supported by quorum queues with single \
                 active consumer",
                cx.queue_text(&name)
            );
            return Err(Refusal::new(ReplyCode::ResourceLocked, text, operation).into());
        }
        let holder = match self.channel(number)?.holder {
            Some(holder) => holder,
            None => mark_if_relay(cx, self.new_consumer_number(operation)?),
        };
        self.channel(number)?.holder = Some(holder);
        let get = PendingGet {
            name: name.into(),
            queue: record.id,
            queue_kind: record.kind,
            shard: cx.node.shards().slot(&record),
            holder,
            no_ack,
        };
        request(cx, number, Box::new(get));
        Ok(())
    }

    /// Handles the shard's reply to a fetch. After a pause, a message that needs an acknowledgement is requeued and fetched again.
    pub(crate) fn got(
        &mut self,
        cx: &mut Context,
        number: u16,
        get: Box<PendingGet>,
        got: Option<GetReply>,
        is_after_pause: bool,
    ) -> Result<(), Refusal> {
        let (channel, PendingGet { queue, shard, holder, no_ack, .. }) = (self.channel(number)?, &*get);
        let (queue, shard, holder, no_ack) = (*queue, *shard, *holder, *no_ack);
        let Some(GetReply { sequence, redelivered, attempts, message, remaining, .. }) = got else {
            count_delivery(cx, channel.counters.of(queue), get.queue_kind, Counted::GetEmpty, false);
            cx.reply(number, Reply::Got(None));
            return Ok(());
        };
        if is_after_pause && !no_ack {
            cx.staging.settle(shard, queue, cx.consumer_id(holder), Outcome::Requeue, sequence);
            request(cx, number, get);
            return Ok(());
        }
        let counted = if no_ack { Counted::GetNoAck } else { Counted::Get };
        count_delivery(cx, channel.counters.of(queue), get.queue_kind, counted, redelivered);
        let tag = channel.take_tag();
        if !no_ack {
            channel.unacked.push(Unacked { tag, queue, shard, consumer: holder, sequence, at_ms: cx.now_ms });
            self.start_timeout(cx, cx.queue_by_id(queue).and_then(|record| timeout_for(cx, &record, None)));
        }
        let delivery = Delivered { channel: number, consumer: holder, tag, redelivered, attempts, message };
        if cx.vhost().is_traced() {
            trace::delivered(cx, delivery.channel, queue, delivery.redelivered, &delivery.message);
        }
        cx.reply(number, Reply::Got(Some(Box::new(Got { delivery, remaining }))));
        Ok(())
    }

    // ---- streams ----------------------------------------------------------------------------------------------------

    /// Schedules deliveries to a stream consumer.
    pub(crate) fn read_stream(&self, cx: &mut Context, consumer: u32) {
        cx.outputs.push_back(Queued::ReadStream { consumer, budget: STREAM_BUDGET });
    }

    /// Reads the next delivery of a stream consumer, and schedules the one after it.
    pub(crate) fn next_from_stream(&mut self, cx: &mut Context, number: u32, budget: usize) -> Option<Delivered> {
        let consumer = self.consumers.get_mut(&number)?;
        let stream = consumer.stream.as_mut()?;
        let (offset, message) = match stream.take(&cx.handle) {
            Ok(Some(next)) => next,
            Ok(None) => {
                stream.limit_read_ahead(cx.node.alarms());
                return None;
            }
            Err(error) => {
                self.cancel_reader(cx, number, &error);
                return None;
            }
        };
        match budget {
            1 => cx.handle.mailbox.send(Event::StreamReadable { consumer: number }),
            _ => cx.outputs.push_front(Queued::ReadStream { consumer: number, budget: budget - 1 }),
        }
        let (queue, sequence, attempts) = (consumer.queue, Sequence(offset), Attempts::default());
        let consumer = cx.consumer_id(number);
        let delivery = Delivery { consumer, queue, sequence, redelivered: false, attempts, message };
        Some(self.deliver(cx, &delivery)?.with_message(delivery.message))
    }

    /// Frees what the stream consumers have read ahead.
    pub(crate) fn release_read_ahead(&mut self) {
        self.consumers.values_mut().filter_map(|it| it.stream.as_mut()).for_each(|stream| stream.release_read_ahead());
    }

    /// A background thread has read chunks for a consumer.
    pub(crate) fn stream_was_read(&mut self, cx: &mut Context, read: ReadAhead) {
        let ReadAhead { consumer, position, chunks, end } = read;
        let Some(stream) = self.consumers.get_mut(&consumer).and_then(|it| it.stream.as_mut()) else { return };
        // After a deletion, the next read fails in the same way, and the consumer then changes to another replica.
        stream.add_chunks(position, chunks, end.err().filter(|error| !matches!(error, ReadError::Deleted)));
        self.read_stream(cx, consumer);
    }

    /// Cancels a consumer whose stream is unreadable. The client may try again on this or another node.
    pub(super) fn cancel_reader(&mut self, cx: &mut Context, number: u32, error: &ReadError) {
        let Some(tag) = self.tag_of(number) else { return };
        tracing::error!(connection = cx.log_name(), tag = &**tag, %error, "cannot read a stream; cancelled its consumer");
        self.detach(cx, number, true);
        self.cancel(number, None);
    }
}

fn request(cx: &mut Context, channel: u16, get: Box<PendingGet>) {
    let (queue, shard, holder, no_ack) = (get.queue, get.shard, cx.consumer_id(get.holder), get.no_ack);
    cx.is_turn_full |= !cx.node.shards().table().is_durable(shard);
    cx.ask_shard(channel, Pending::Get(get), shard, |token| Op::Get { queue, holder, no_ack, token });
}
