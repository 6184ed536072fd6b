//! Consumers: `basic.qos`, `basic.consume`, `basic.cancel`, deliveries, `basic.get`.

use std::borrow::Cow;
use std::sync::Arc;

use amqp::methods::AMQPClass;
use amqp::methods::basic::{AMQPMethod, Cancel, CancelOk, Consume, Qos, QosOk};
use amqp::{Exception, FieldTable, MethodId, Properties, PropertiesBuilder, RawValue, ReplyCode, TableWriter, encode};
use inboxes::{ConnectionHandle, Limit, Limiter, ShardInput, Share, names};
use metadata::Counted;
use queue::{Attempts, ConsumerId, ConsumerSpec, Delivery, Op, Outcome, QueueId, Sequence};
use topology::QueueKind;
use topology::auth::{Permission, Resource};
use topology::integer;
use topology::type_name;

use crate::amqp10::deliver::Delivered;
use crate::channel::{Channel, Consumer, Fault, Pending};
use crate::direct_reply;
use crate::session::{Phase, Session};
use crate::unacked::Unacked;

impl Session {
    /// `basic.qos`. `payload` is the whole method: the codec drops `prefetch-size`.
    pub(crate) fn qos(&mut self, number: u16, qos: &Qos, payload: &[u8]) -> Result<(), Fault> {
        let prefetch_size =
            payload.get(4..8).map_or(0, |size| u32::from_be_bytes(size.try_into().expect("four bytes")));
        if prefetch_size != 0 {
            let text = format!("prefetch_size!=0 ({prefetch_size})");
            return Err(Exception::new(ReplyCode::NotImplemented, text, MethodId::BASIC_QOS).into());
        }
        let limit = u32::from(qos.prefetch_count);
        if qos.global {
            self.limit_channel(number, limit);
        } else {
            self.open(number).prefetch = limit;
            // As with RabbitMQ this lifts a limit of the whole channel: who wants both sets that one last.
            if self.open(number).limiter.is_some() {
                self.limit_channel(number, 0);
            }
        }
        self.send(number, AMQPClass::Basic(AMQPMethod::QosOk(QosOk {})));
        Ok(())
    }

    /// One limit for all consumers of the channel, those that are there included.
    fn limit_channel(&mut self, number: u16, limit: u32) {
        let channel = self.open(number);
        if let Some(limiter) = &channel.limiter {
            limiter.set_limit(limit);
        } else if limit != 0 {
            let held = channel.unacked.iter().filter(|entry| Some(entry.consumer) != channel.holder).count();
            channel.limiter = Some(Limiter::new(limit, u32::try_from(held).unwrap_or(u32::MAX)));
            let locals: Vec<u32> = channel.consumers.values().copied().collect();
            for local in locals {
                self.share_limiter(number, local);
            }
        }
        self.resume_consumers(Some(number));
    }

    /// Tells the shard of a consumer that it shares its channel's limit, or what its link takes.
    fn share_limiter(&mut self, number: u16, local: u32) {
        let of_link = self.credit_of_new_link(number).map(Limit::Link);
        let Some(limit) = of_link.or_else(|| self.open(number).limiter.clone().map(Limit::Channel)) else { return };
        let Some(consumer) = self.consumers.get(&local) else { return };
        let id = ConsumerId { connection: self.handle.id.0, local };
        self.staging.register(consumer.shard, self.node.shards(), &self.handle);
        self.node.shards().shard(consumer.shard).send(ShardInput::Limit(id, Share { limit, no_ack: consumer.no_ack }));
    }

    /// Consumers that were turned away can take messages again: of one channel, or of all.
    pub(crate) fn resume_consumers(&mut self, channel: Option<u16>) {
        let connection = self.handle.id.0;
        for (&local, consumer) in &self.consumers {
            if channel.is_none_or(|channel| channel == consumer.channel) && consumer.stream.is_none() {
                let resume = Op::Resume { queue: consumer.queue, consumer: ConsumerId { connection, local } };
                self.staging.op(consumer.shard, resume);
            }
        }
        self.read_streams(channel);
    }

    /// The limit of a channel has room again: its consumers go on, each time from another one on.
    pub(crate) fn resume_in_turn(&mut self, number: u16) {
        let channel = self.open(number);
        let mut locals: Vec<u32> = channel.consumers.values().copied().collect();
        locals.sort_unstable();
        let next = locals.partition_point(|&local| local <= channel.resumed_last);
        locals.rotate_left(next);
        channel.to_resume = locals.into();
        self.resume_next(number);
    }

    /// Tells as many consumers as there are places. Should their queues have nothing for them, others are told when their shards have looked: if all were told at
    /// once, the place would be for the shard that is quickest.
    pub(crate) fn resume_next(&mut self, number: u16) {
        let connection = self.handle.id.0;
        let Some(channel) = self.channels.get_mut(&number) else { return };
        let room = channel.limiter.as_ref().map_or(u32::MAX, |limiter| limiter.room());
        for _ in 0..room {
            let Some(local) = channel.to_resume.pop_front() else { break };
            channel.resumed_last = local;
            if let Some(consumer) = self.consumers.get(&local) {
                let resume = Op::Resume { queue: consumer.queue, consumer: ConsumerId { connection, local } };
                self.staging.op(consumer.shard, resume);
            }
        }
        if !channel.to_resume.is_empty() && !self.resuming.contains(&number) {
            self.resuming.push(number);
        }
    }

    /// `basic.consume`.
    pub(crate) fn consume(&mut self, number: u16, consume: &Consume) -> Result<(), Fault> {
        let method = MethodId::BASIC_CONSUME;
        if consume.queue.as_str() == direct_reply::PSEUDO_QUEUE {
            return self.consume_replies(number, consume);
        }
        let name = self.queue_name(number, consume.queue.as_str(), method)?;
        let tag = consume.consumer_tag.as_str();
        if self.open(number).consumers.contains_key(tag) {
            let text = format!("attempt to reuse consumer tag '{tag}'");
            return Err(Exception::new(ReplyCode::NotAllowed, text, method).into());
        }
        let max = self.node.settings().consumers_per_channel;
        if let Some(max) = max.filter(|&max| self.open(number).consumers.len() >= max as usize) {
            let text = format!("reached maximum ({max}) of consumers per channel");
            return Err(Exception::new(ReplyCode::NotAllowed, text, method).into());
        }
        self.authorize(Resource::Queue(&name), Permission::Read, method)?;
        let record = self.vhost().read().access_queue(&name, self.handle.id, method)?;
        let priority = self.consumer_priority(&consume.arguments, &name)?;
        let own_timeout_ms = self.consumer_timeout(&consume.arguments, &name)?;
        let timeout = self.settle_timeout(&record, own_timeout_ms);
        let channel = self.open(number);
        if record.kind == QueueKind::Quorum && channel.limiter.as_ref().is_some_and(|limiter| limiter.is_limited()) {
            let text = format!("{} does not support global qos", self.vhost().read().queue_text(&name));
            return Err(Exception::new(ReplyCode::NotImplemented, text, method).into());
        }
        // As with RabbitMQ a consumer cannot have a quorum queue for itself: that is what a single active one is for.
        let exclusive = consume.exclusive && record.kind == QueueKind::Classic;
        let spec = ConsumerSpec { no_ack: consume.no_ack, exclusive, prefetch: channel.prefetch, priority };
        let tag: Arc<str> = if tag.is_empty() { names::server_named("amq.ctag-").into() } else { tag.into() };
        let local = self.new_local();
        let is_stream = record.kind == QueueKind::Stream;
        let stream = is_stream.then(|| self.open_stream(number, local, consume, &record)).transpose()?;
        let consumer = Consumer {
            channel: number,
            tag: Arc::clone(&tag),
            no_ack: consume.no_ack,
            exclusive: spec.exclusive,
            prefetch: spec.prefetch,
            timeout,
            own_timeout_ms,
            arguments: consume.arguments.clone(),
            queue: record.id,
            shard: record.shard,
            stream,
        };
        self.consumers.insert(local, consumer);
        self.open(number).consumers.insert(tag, local);
        self.share_limiter(number, local);
        let pending = Pending::Consume { name: name.into(), local, nowait: consume.nowait };
        let token = Some(self.pend(number, pending));
        let id = ConsumerId { connection: self.handle.id.0, local };
        self.staging.op(record.shard, Op::Attach { queue: record.id, consumer: id, spec, token });
        Ok(())
    }

    fn consumer_priority(&self, arguments: &FieldTable, queue: &str) -> Result<i32, Fault> {
        let priority = self.integer_argument(arguments, "x-priority", queue)?.unwrap_or(0);
        // Priorities only order consumers: beyond 32 bits the nearest value orders the same.
        Ok(i32::try_from(priority).unwrap_or(if priority < 0 { i32::MIN } else { i32::MAX }))
    }

    fn consumer_timeout(&self, arguments: &FieldTable, queue: &str) -> Result<Option<u64>, Fault> {
        const TIMEOUT: &str = "x-consumer-timeout";
        let Some(timeout) = self.integer_argument(arguments, TIMEOUT, queue)? else { return Ok(None) };
        let refusal = |_| self.invalid_argument(TIMEOUT, queue, &format!("{{value_negative,{timeout}}}"));
        u64::try_from(timeout).map(Some).map_err(refusal)
    }

    fn integer_argument(&self, arguments: &FieldTable, name: &str, queue: &str) -> Result<Option<i64>, Fault> {
        let Some(value) = arguments.inner().get(name) else { return Ok(None) };
        let refusal = || {
            let reason = format!("\"expected integer, got {}\"", type_name(value));
            self.invalid_argument(name, queue, &reason)
        };
        integer(value).map(Some).ok_or_else(refusal)
    }

    fn invalid_argument(&self, name: &str, queue: &str, reason: &str) -> Fault {
        let queue = self.vhost().read().queue_text(queue);
        let text = format!("invalid arg '{name}' for {queue}: {reason}");
        Exception::new(ReplyCode::PreconditionFailed, text, MethodId::BASIC_CONSUME).into()
    }

    /// `basic.cancel`. What is on its way is delivered before `cancel-ok`.
    pub(crate) fn cancel(&mut self, number: u16, cancel: &Cancel) -> Result<(), Fault> {
        let tag = cancel.consumer_tag.as_str();
        if self.cancel_replies(number, tag) {
            if !cancel.nowait {
                self.cancel_ok(number, tag);
            }
            return Ok(());
        }
        let Some((tag, &local)) = self.open(number).consumers.get_key_value(tag) else {
            if !cancel.nowait {
                self.cancel_ok(number, tag);
            }
            return Ok(());
        };
        let pending = Pending::Cancel { tag: Arc::clone(tag), local, nowait: cancel.nowait };
        let token = Some(self.pend(number, pending));
        let consumer = &self.consumers[&local];
        let id = ConsumerId { connection: self.handle.id.0, local };
        let detach = Op::Detach { queue: consumer.queue, consumer: id, requeue: false, token };
        self.staging.op(consumer.shard, detach);
        Ok(())
    }

    pub(crate) fn cancel_ok(&mut self, number: u16, tag: &str) {
        self.send(number, AMQPClass::Basic(AMQPMethod::CancelOk(CancelOk { consumer_tag: tag.into() })));
    }

    /// A queue is gone under a consumer: those who asked for it are told.
    pub(crate) fn consumer_cancelled(&mut self, local: u32) {
        // An AMQP 1.0 attach that is waiting to be written must precede the detach.
        self.take_answers();
        // Perhaps it is this connection that deletes the queue: then delete-ok comes first.
        // The consumer can still wait for its consume-ok or attach, which must come first too.
        let is_unconfirmed =
            |channel: &Channel| matches!(channel.pending, Some(Pending::Consume { local: it, .. }) if it == local);
        let channel = self.consumers.get(&local).and_then(|consumer| self.channels.get(&consumer.channel));
        if self.waits_for_change() || channel.is_some_and(is_unconfirmed) {
            self.held_cancels.push(local);
            return;
        }
        let Some(consumer) = self.consumers.remove(&local) else { return };
        self.announce_consumer(&consumer, false);
        if let Some(channel) = self.channels.get_mut(&consumer.channel) {
            channel.consumers.remove(&consumer.tag);
        }
        self.end_link_of_queue(consumer.channel, &consumer.tag);
        if self.client.consumer_cancel_notify {
            let cancel = Cancel { consumer_tag: (&*consumer.tag).into(), nowait: true };
            self.send(consumer.channel, AMQPClass::Basic(AMQPMethod::Cancel(cancel)));
        }
    }

    /// Returns a message that was in flight when the broker cancelled its consumer. If the consumer ended with its channel, the queue
    /// has requeued the message already and ignores this.
    #[cold]
    fn requeue_undelivered(&mut self, consumer: ConsumerId, queue: QueueId, sequence: Sequence) {
        if self.phase != Phase::Running {
            return;
        }
        let shard = self.vhost().read().find_queue_by_id(queue).map(|record| record.shard);
        if let Some(shard) = shard {
            self.staging.settle(shard, queue, consumer, Outcome::Requeue, sequence);
        }
    }

    /// Sends a message to its consumer.
    pub(crate) fn deliver(&mut self, delivery: Delivery) {
        let Delivery { consumer: id, queue, sequence, redelivered, attempts, message } = delivery;
        let cost = message.len() + ConnectionHandle::DELIVERY_OVERHEAD;
        self.unwritten_deliveries += cost;
        let Some(consumer) = self.consumers.get(&id.local) else {
            return self.requeue_undelivered(id, queue, sequence);
        };
        let Some(channel) = self.channels.get_mut(&consumer.channel) else { return };
        let tag = channel.delivery_tag();
        let what = if consumer.no_ack { Counted::DeliverNoAck } else { Counted::Deliver };
        for tally in [&mut self.tally, channel.tally.of_queue(queue)] {
            tally.count(what);
            tally.add(Counted::Redeliver, redelivered.into());
        }
        if !consumer.no_ack {
            let (shard, at_ms) = (consumer.shard, self.now_ms);
            channel.unacked.push(Unacked { tag, queue, shard, consumer: id.local, sequence, at_ms });
        }
        let (channel, timeout) = (consumer.channel, consumer.timeout.filter(|_| !consumer.no_ack));
        if self.amqp10.is_some() {
            let consumer_tag = Arc::clone(&consumer.tag);
            let delivered = Delivered { message: &message, redelivered, attempts, cost };
            self.send_over_link(channel, &consumer_tag, tag, &delivered);
        } else {
            let out = self.outbox.buffer();
            encode::deliver_method(out, channel, &consumer.tag, tag, redelivered, message.envelope());
            let properties = with_attempts(message.properties(), attempts);
            self.outbox.content_with(channel, self.frame_max, &properties, message.body_bytes(), || message.body());
        }
        self.settle_within(timeout);
        if self.is_traced() {
            self.trace_delivery(channel, queue, redelivered, &message);
        }
    }

    /// `basic.get`.
    pub(crate) fn get(&mut self, number: u16, queue: &str, no_ack: bool) -> Result<(), Fault> {
        let method = MethodId::BASIC_GET;
        let name = self.queue_name(number, queue, method)?;
        self.authorize(Resource::Queue(&name), Permission::Read, method)?;
        let record = self.vhost().read().access_queue(&name, self.handle.id, method)?;
        if record.kind == QueueKind::Stream {
            let text = format!("basic.get not supported by stream queues {}", self.vhost().read().queue_text(&name));
            return Err(Exception::new(ReplyCode::NotImplemented, text, method).into());
        }
        if record.kind == QueueKind::Quorum && record.settings.single_active_consumer {
            let text = format!(
                "cannot obtain access to locked {}. basic.get operations are not supported by quorum queues with single \
                 active consumer",
                self.vhost().read().queue_text(&name)
            );
            return Err(Exception::new(ReplyCode::ResourceLocked, text, method).into());
        }
        let holder = match self.open(number).holder {
            Some(holder) => holder,
            None => self.new_local(),
        };
        self.open(number).holder = Some(holder);
        let holds = (!no_ack).then_some((record.id, holder));
        let token =
            self.pend(number, Pending::Get { name: name.into(), queue: record.id, shard: record.shard, holder: holds });
        let id = ConsumerId { connection: self.handle.id.0, local: holder };
        self.staging.op(record.shard, Op::Get { queue: record.id, holder: id, no_ack, token });
        Ok(())
    }
}

/// The properties of a message as they are delivered: one that came back to a queue that tracks that says how often.
pub(crate) fn with_attempts(properties: &[u8], attempts: Attempts) -> Cow<'_, [u8]> {
    const ACQUIRED_COUNT: &str = "x-acquired-count";
    const DELIVERY_COUNT: &str = "x-delivery-count";
    if attempts.acquired == 0 {
        return Cow::Borrowed(properties);
    }
    let properties = Properties::from_raw_trusted(properties);
    let mut writer = TableWriter::new();
    writer.copy_without(properties.headers().unwrap_or_default(), &[ACQUIRED_COUNT, DELIVERY_COUNT]);
    writer.put(ACQUIRED_COUNT, RawValue::I64(attempts.acquired.into()));
    if attempts.failed > 0 {
        writer.put(DELIVERY_COUNT, RawValue::I64(attempts.failed.into()));
    }
    Cow::Owned(PropertiesBuilder::from(properties).set_headers_raw(&writer.finish()).build())
}
