//! Starting and cancelling consumers, and their prefetch.

use std::sync::Arc;

use amqp::{FieldTable, MethodId, ReplyCode};
use inboxes::{ClientInput, Limit, Limiter, Requester, ShardInput, Share, names};
use queue::{ConsumerId, ConsumerSpec, Op};
use topology::auth::{Permission, Resource};
use topology::{QueueKind, integer, strip_crlf, type_name};

use super::channel::Consumer;
use super::responders::backlog_limit;
use super::state::Consuming;
use super::stream_reader::StreamReader;
use super::timeouts::timeout_for;
use crate::admission::given_name;
use crate::channels::Pending;
use crate::context::Context;
use crate::direct_reply::REPLY_TO_QUEUE;
use crate::error::{Refusal, Result};
use crate::output::{Output, Reply};
use crate::permissions::Permissions;
use crate::request::SubscribeSpec;

fn refused(code: ReplyCode, text: impl Into<String>) -> Refusal {
    Refusal::new(code, text, MethodId::BASIC_CONSUME)
}

/// Whether an in-process shovel asks to keep its auto-delete source queue.
fn is_shovel(cx: &Context, spec: &SubscribeSpec) -> bool {
    spec.arguments.inner().contains_key("x-internal-shovel")
        && cx.handle.info.get().is_some_and(|it| it.local.is_none())
}

/// Marks a new consumer number if the connection has the name of a program that forwards messages.
pub(super) fn mark_if_relay(cx: &Context, number: u32) -> u32 {
    const PREFIXES: [&str; 3] = ["Shovel ", "Federation link ", "warrenmq migrate"];
    let name = cx.handle.info.get().and_then(|info| given_name(info));
    let is_relay = name.is_some_and(|name| PREFIXES.iter().any(|prefix| name.starts_with(prefix)));
    if is_relay { number | ConsumerId::RELAY } else { number }
}

impl Consuming {
    /// Sets the prefetch of each new consumer. As on RabbitMQ, this lifts the shared prefetch.
    pub(crate) fn set_prefetch(&mut self, cx: &mut Context, number: u16, limit: u32) -> Result<(), Refusal> {
        let channel = self.channel(number)?;
        channel.prefetch = limit;
        if channel.limiter.is_some() { self.set_shared_prefetch(cx, number, 0) } else { Ok(()) }
    }

    /// Sets one prefetch for all consumers of the channel, including the existing ones.
    pub(crate) fn set_shared_prefetch(&mut self, cx: &mut Context, number: u16, limit: u32) -> Result<(), Refusal> {
        let channel = self.channel(number)?;
        if let Some(limiter) = &channel.limiter {
            limiter.set_limit(limit);
        } else if limit != 0 {
            let prefetched = channel.unacked.sources().filter(|source| Some(source.consumer) != channel.holder);
            let used: usize = prefetched.map(|source| source.deliveries).sum();
            channel.limiter = Some(Limiter::new(limit, u32::try_from(used).unwrap_or(u32::MAX)));
            self.channels[&number].consumers.values().for_each(|&consumer| self.share_limit(cx, consumer));
        }
        self.channels[&number].consumers.values().for_each(|&consumer| self.resume(cx, consumer));
        Ok(())
    }

    /// Gives a consumer's shard access to its credit, or to its channel's shared prefetch.
    fn share_limit(&self, cx: &mut Context, number: u32) {
        let consumer = &self.consumers[&number];
        let shared = || self.channels[&consumer.channel].limiter.clone().map(Limit::Channel);
        let Some(limit) = consumer.credit.clone().map(Limit::Link).or_else(shared) else { return };
        cx.staging.register(consumer.shard, cx.node.shards(), &cx.handle);
        let input =
            ShardInput::Client(ClientInput::Limit(cx.consumer_id(number), Share { limit, no_ack: consumer.no_ack }));
        cx.node.shards().mailbox(consumer.shard).send(input);
    }

    pub(crate) fn subscribe(
        &mut self,
        cx: &mut Context,
        permissions: &Permissions,
        number: u16,
        mut spec: SubscribeSpec,
    ) -> Result {
        let channel = self.channel(number)?;
        if channel.consumers.contains_key(&*spec.tag) {
            return Err(refused(ReplyCode::NotAllowed, format!("attempt to reuse consumer tag '{}'", spec.tag)).into());
        }
        let tag: Arc<str> =
            if spec.tag.is_empty() { names::server_named("amq.ctag-").into() } else { (*spec.tag).into() };
        if &*spec.queue == REPLY_TO_QUEUE {
            return Ok(self.subscribe_to_replies(cx, number, tag, spec.no_ack)?);
        }
        let max = cx.node.settings().consumers_per_channel;
        if let Some(max) = max.filter(|&max| channel.consumers.len() >= max as usize) {
            let text = format!("reached maximum ({max}) of consumers per channel");
            return Err(refused(ReplyCode::NotAllowed, text).into());
        }
        let name: Box<str> = strip_crlf(&spec.queue).into();
        permissions.check(cx, Resource::Queue(&name), Permission::Read, MethodId::BASIC_CONSUME)?;
        let record = cx.vhost().read().access_queue(&name, cx.handle.id, MethodId::BASIC_CONSUME)?;
        let (priority, own_timeout_ms) = parse_arguments(&spec.arguments).map_err(|(argument, reason)| {
            let text = format!("invalid arg '{argument}' for {}: {reason}", cx.queue_text(&name));
            refused(ReplyCode::PreconditionFailed, text)
        })?;
        let (prefetch, shared_prefetch) = (channel.prefetch, channel.limiter.as_deref().map_or(0, Limiter::limit));
        let local = match self.new_consumer_number(MethodId::BASIC_CONSUME)? {
            // A number is never reused, so only the first consumer can have the reserved one.
            1 if record.durable && record.auto_delete && is_shovel(cx, &spec) => ConsumerId::SHOVEL,
            local => mark_if_relay(cx, local),
        };
        let window = if prefetch > 0 { prefetch } else { shared_prefetch };
        let open_stream = || {
            let permits = self.stream_reads.get_or_insert_default();
            StreamReader::open(cx, local, &mut spec, window, &record, Arc::clone(permits)).map(Box::new)
        };
        let stream = (record.kind == QueueKind::Stream).then(open_stream).transpose()?;
        // As on RabbitMQ, a quorum queue ignores `exclusive`. It has single active consumers instead.
        let (no_ack, exclusive) = (spec.no_ack, spec.exclusive && record.kind == QueueKind::Classic);
        let consumer = Consumer {
            channel: number,
            tag: Arc::clone(&tag),
            no_ack,
            exclusive,
            prefetch,
            credit: spec.credit,
            timeout: timeout_for(cx, &record, own_timeout_ms),
            own_timeout_ms,
            arguments: spec.arguments,
            queue: record.id,
            queue_kind: record.kind,
            shard: cx.node.shards().slot(&record),
            stream,
        };
        self.consumers.insert(local, Box::new(consumer));
        self.channel(number)?.consumers.insert(tag, local);
        self.share_limit(cx, local);
        let (consumer, spec) = (cx.consumer_id(local), ConsumerSpec { no_ack, exclusive, prefetch, priority });
        let attach = |token| Op::Attach { queue: record.id, consumer, spec, token: Some(token) };
        cx.ask_shard(
            number,
            Pending::Subscribe { queue: name, consumer: local },
            cx.node.shards().slot(&record),
            attach,
        );
        Ok(())
    }

    fn subscribe_to_replies(
        &mut self,
        cx: &mut Context,
        number: u16,
        tag: Arc<str>,
        no_ack: bool,
    ) -> Result<(), Refusal> {
        let channel = self.channel(number)?;
        if !no_ack {
            return Err(refused(ReplyCode::PreconditionFailed, "reply consumer cannot acknowledge"));
        }
        if channel.reply_consumer.is_some() {
            return Err(refused(ReplyCode::PreconditionFailed, "reply consumer already set"));
        }
        let requester = Requester { connection: Arc::clone(&cx.handle), channel: number };
        cx.handle.set_backlog_limit(backlog_limit(cx));
        let consumer = cx.node.direct_replies().register(
            Arc::clone(&tag),
            requester,
            cx.vhost().name(),
            Some(cx.node.peers().me()),
        );
        channel.reply_consumer = Some(Box::new(consumer));
        cx.reply(number, Reply::Subscribed { tag, consumer: None });
        Ok(())
    }

    /// Handles the shard's reply to a subscription.
    pub(crate) fn subscribed(
        &mut self,
        cx: &mut Context,
        channel: u16,
        (queue, number): (Box<str>, u32),
        reply: queue::Reply,
    ) -> Result<(), Refusal> {
        let attached = self.consumers.get_mut(&number).filter(|_| matches!(reply, queue::Reply::Attached { .. }));
        let Some(consumer) = attached else {
            self.remove_consumer(number);
            return Err(match reply {
                queue::Reply::Gone => cx.queue_is_gone(&queue, MethodId::BASIC_CONSUME),
                _ => refused(ReplyCode::AccessRefused, format!("{} in exclusive use", cx.queue_text(&queue))),
            });
        };
        if let Some(stream) = consumer.stream.as_mut().filter(|stream| stream.needs_barrier()) {
            let token = cx.channels.begin(channel, Pending::Subscribe { queue, consumer: number });
            stream.repeat_reply_after_barrier(cx, (consumer.shard, consumer.queue), token, reply);
            return Ok(());
        }
        consumer.announce(cx, true);
        cx.reply(channel, Reply::Subscribed { tag: Arc::clone(&consumer.tag), consumer: Some(number) });
        match consumer.stream.as_mut().map(|stream| stream.start()) {
            Some(Ok(())) => self.read_stream(cx, number),
            Some(Err(error)) => self.cancel_reader(cx, number, &error),
            None => {}
        }
        Ok(())
    }

    /// Cancels a consumer. Deliveries in flight precede the reply, and unsettled deliveries stay with the channel.
    pub(crate) fn unsubscribe(&mut self, cx: &mut Context, number: u16, tag: &str) -> Result<(), Refusal> {
        let channel = self.channel(number)?;
        let is_reply_consumer = channel.reply_consumer.take_if(|consumer| *consumer.tag == *tag).is_some();
        let Some(&local) = channel.consumers.get(tag).filter(|_| !is_reply_consumer) else {
            cx.reply(number, Reply::Unsubscribed { tag: tag.into() });
            return Ok(());
        };
        let (Consumer { tag, queue, shard, .. }, consumer) = (&*self.consumers[&local], cx.consumer_id(local));
        let detach =
            |token| Op::Detach { queue: *queue, consumer, requeue: false, is_bulk_close: false, token: Some(token) };
        cx.ask_shard(number, Pending::Unsubscribe { tag: Arc::clone(tag), consumer: local }, *shard, detach);
        Ok(())
    }

    pub(crate) fn unsubscribed(&mut self, cx: &mut Context, channel: u16, tag: Arc<str>, consumer: u32) {
        if let Some(consumer) = self.remove_consumer(consumer) {
            consumer.announce(cx, false);
        }
        cx.reply(channel, Reply::Unsubscribed { tag });
    }

    /// Ends a consumer without a reply, and requeues its unsettled deliveries.
    pub(crate) fn abort(&mut self, cx: &mut Context, number: u32) {
        self.detach(cx, number, true);
        let Some(consumer) = self.remove_consumer(number) else { return };
        consumer.announce(cx, false);
        if let Ok(channel) = self.channel(consumer.channel) {
            channel.unacked.take_all(number).for_each(drop);
        }
    }

    pub(crate) fn abort_reply_consumer(&mut self, channel: u16) {
        if let Ok(channel) = self.channel(channel) {
            channel.reply_consumer = None;
        }
    }

    /// Detaches a consumer from its queue without waiting.
    pub(crate) fn detach(&self, cx: &mut Context, number: u32, requeue: bool) {
        if let Some(&Consumer { shard, queue, .. }) = self.consumer(number) {
            let (consumer, is_bulk_close) = (cx.consumer_id(number), requeue && cx.is_closed_in_bulk());
            cx.staging.op(shard, Op::Detach { queue, consumer, requeue, is_bulk_close, token: None });
        }
    }

    /// Detaches the consumers whose deliveries would be lost, or would use up a delivery limit. The others stay until their remaining
    /// settlements have arrived, because their end can delete an auto-delete queue, or activate another consumer. That would
    /// reorder messages, so a single active consumer with a limit above 0 is detached only if the client's input `is_stalled`.
    pub(crate) fn detach_lossy(&self, cx: &mut Context, is_stalled: bool) {
        for (&number, consumer) in self.consumers.iter() {
            let uses_up_limit = cx.queue_by_id(consumer.queue).is_some_and(|queue| {
                let limit = queue.machine_settings().limits.and_then(|limits| limits.delivery_limit);
                limit.is_some_and(|limit| {
                    limit == 0 || !queue.auto_delete && (is_stalled || !queue.settings.single_active_consumer)
                })
            });
            if consumer.no_ack || uses_up_limit {
                self.detach(cx, number, false);
            }
        }
    }

    #[inline]
    pub(crate) fn has_consumers(&self) -> bool {
        !self.consumers.is_empty()
    }

    /// Records that the broker has cancelled a consumer.
    pub(crate) fn cancel(&mut self, consumer: u32, refusal: Option<Refusal>) {
        self.cancelled.push_back((consumer, refusal));
    }

    #[inline]
    pub(crate) fn has_cancellations(&self) -> bool {
        !self.cancelled.is_empty()
    }

    /// The next cancellation that the client may see. It follows the reply to the subscription, and the reply to a deletion of the
    /// queue by this connection. A refusal does not wait for such a reply, because a stream consumer reads until it is removed.
    pub(crate) fn next_cancellation(&mut self, cx: &Context) -> Option<Output> {
        while !self.cancelled.is_empty() {
            let is_subscribing = |number: u32| {
                let pending = self.channel_of(number).and_then(|channel| cx.channels.pending(channel));
                matches!(pending, Some(&Pending::Subscribe { consumer, .. }) if consumer == number)
            };
            let is_due = |(number, refusal): &(u32, Option<Refusal>)| {
                (refusal.is_some() || !cx.channels.await_change()) && !is_subscribing(*number)
            };
            let index = self.cancelled.iter().position(is_due)?;
            let (number, refusal) = self.cancelled.remove(index)?;
            if let Some(consumer) = self.remove_consumer(number) {
                consumer.announce(cx, false);
                return Some(Output::Cancelled { channel: consumer.channel, consumer_tag: consumer.tag, refusal });
            }
        }
        None
    }

    /// Asks a consumer's queue for its counts. The messages that it can deliver now precede the reply.
    pub(crate) fn count(&self, cx: &mut Context, channel: u16, consumer: u32) {
        match self.consumer(consumer) {
            Some(&Consumer { shard, queue, .. }) => {
                cx.ask_shard(channel, Pending::Count, shard, |token| Op::Count { queue, token });
            }
            None => cx.reply(channel, Reply::Counted(None)),
        }
    }
}

/// Returns a consumer's priority and timeout, or the invalid argument with RabbitMQ's reason.
fn parse_arguments(arguments: &FieldTable) -> Result<(i32, Option<u64>), (&'static str, String)> {
    const TIMEOUT: &str = "x-consumer-timeout";
    let get = |name: &'static str| {
        let value = arguments.inner().get(name);
        let invalid = |value| (name, format!("\"expected integer, got {}\"", type_name(value)));
        value.map(|value| integer(value).ok_or_else(|| invalid(value))).transpose()
    };
    let priority = get("x-priority")?.unwrap_or(0);
    // Priorities only order consumers, so the nearest 32-bit value is equivalent.
    let priority = i32::try_from(priority).unwrap_or(if priority < 0 { i32::MIN } else { i32::MAX });
    let timeout = get(TIMEOUT)?.map(|ms| u64::try_from(ms).map_err(|_| (TIMEOUT, format!("{{value_negative,{ms}}}"))));
    Ok((priority, timeout.transpose()?))
}
