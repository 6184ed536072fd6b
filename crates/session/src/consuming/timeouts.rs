//! Consumer timeouts: deliveries that a client does not settle in time.
//!
//! The session inspects its unsettled deliveries when the oldest one can have timed out. A connection without any needs no timer.
//! The timeout is the consumer's `x-consumer-timeout`, else the queue's, else the node's.

use std::time::{Duration, Instant};

use amqp::{MethodId, ReplyCode};
use queue::{Outcome, QueueId};
use rustc_hash::FxHashMap;
use topology::{QueueKind, QueueRecord};

use super::channel::Channel;
use super::settle::stage_ops;
use super::state::Consuming;
use super::unacked::{Source, Unacked};
use crate::context::Context;
use crate::error::Refusal;
use crate::output::Output;
use crate::request::TimeoutPolicy;

/// RabbitMQ's default. It applies only to quorum queues.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// The timeout for deliveries from a queue. `own_ms` is the consumer's argument. A configured zero means no timeout.
pub(super) fn timeout_for(cx: &Context, record: &QueueRecord, own_ms: Option<u64>) -> Option<Duration> {
    let default = if record.kind == QueueKind::Quorum { DEFAULT_TIMEOUT } else { Duration::ZERO };
    let configured = own_ms.or(record.settings.consumer_timeout_ms).map(Duration::from_millis);
    Some(configured.or_else(|| cx.node.settings().consumer_timeout.get()).unwrap_or(default))
        .filter(|timeout| !timeout.is_zero())
}

impl Consuming {
    /// When [`Self::expire`] is due.
    #[inline]
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.next_timeout
    }

    #[inline]
    pub(super) fn start_timeout(&mut self, cx: &Context, timeout: Option<Duration>) {
        let Some(due) = timeout.and_then(|timeout| cx.now.checked_add(timeout)) else { return };
        if self.next_timeout.is_none_or(|next| due < next) {
            self.next_timeout = Some(due);
        }
    }

    /// Applies changed policies and queue updates to the existing consumers.
    pub(crate) fn update_timeouts(&mut self, cx: &Context) {
        for consumer in self.consumers.values_mut() {
            if let Some(record) = cx.queue_by_id(consumer.queue) {
                consumer.queue_kind = record.kind;
                consumer.timeout = timeout_for(cx, &record, consumer.own_timeout_ms);
            }
        }
        self.next_timeout = Some(cx.now);
    }

    /// Restarts all timeouts after the connection was blocked and could not settle anything.
    pub(crate) fn restart_timeouts(&mut self, cx: &Context) {
        self.channels.values_mut().for_each(|channel| channel.unacked.restart(cx.now_ms));
        self.next_timeout = Some(cx.now);
    }

    /// Handles the deliveries that have timed out. Nothing times out while the connection is blocked.
    pub(crate) fn expire(&mut self, cx: &mut Context, is_blocked: bool) {
        self.next_timeout = None;
        if is_blocked {
            return;
        }
        for number in cx.channels.numbers() {
            for (late, timeout) in self.find_expired(cx, number) {
                if !self.time_out(cx, number, late, timeout) {
                    break;
                }
            }
        }
    }

    /// Finds the oldest delivery of each consumer of the channel that has timed out, and schedules the next check.
    fn find_expired(&mut self, cx: &Context, number: u16) -> Vec<(Unacked, Duration)> {
        let Some(Channel { unacked, .. }) = self.channels.get(&number).map(Box::as_ref) else { return Vec::new() };
        let with_timeout = |&Source { consumer, queue, .. }| {
            // A fetched message, or that of a cancelled consumer, has the queue's timeout.
            let timeout = match self.consumers.get(&consumer) {
                Some(consumer) => consumer.timeout,
                None => cx.queue_by_id(queue).and_then(|record| timeout_for(cx, &record, None)),
            };
            Some(((consumer, queue), timeout?))
        };
        let mut unchecked: FxHashMap<(u32, QueueId), Duration> = unacked.sources().filter_map(with_timeout).collect();
        let (mut expired, mut next) = (Vec::new(), Duration::MAX);
        let mut deliveries = unacked.iter().filter(|entry| !entry.is_returned());
        // The first delivery of a consumer is the first to time out.
        while !unchecked.is_empty()
            && let Some(entry) = deliveries.next()
        {
            let Some(timeout) = unchecked.remove(&(entry.consumer, entry.queue)) else { continue };
            match Duration::from_millis(entry.at_ms).saturating_add(timeout) {
                due if due <= Duration::from_millis(cx.now_ms) => expired.push((entry, timeout)),
                due => next = next.min(due),
            }
        }
        self.next_timeout = [self.next_timeout, cx.created_at.checked_add(next)].into_iter().flatten().min();
        expired
    }

    /// Requeues all deliveries of the late consumer. Returns whether the channel continues.
    fn time_out(&mut self, cx: &mut Context, channel: u16, late: Unacked, timeout: Duration) -> bool {
        let (timeout_ms, record) = (timeout.as_millis(), cx.queue_by_id(late.queue));
        let queue = record.as_ref().map_or("", |record| &*record.name);
        tracing::warn!(connection = %cx.log_name(), channel, queue, timeout_ms, "consumer has timed out waiting for delivery acknowledgement");
        let returned =
            self.channel(channel).map(|channel| channel.unacked.return_all(late.consumer)).unwrap_or_default();
        // They do not count as failed, because the consumer may be stuck on any one of them.
        stage_ops(cx, Outcome::Requeue, &returned);
        let is_quorum = record.is_some_and(|record| record.kind == QueueKind::Quorum);
        match cx.options.consumer_timeout {
            TimeoutPolicy::Release => {
                cx.emit(Output::Released { channel, tags: returned.iter().map(|entry| entry.tag).collect() });
            }
            TimeoutPolicy::CancelConsumer if is_quorum && self.consumers.contains_key(&late.consumer) => {
                self.evict(cx, late.consumer, true, None);
            }
            TimeoutPolicy::CancelConsumer | TimeoutPolicy::FailChannel => {
                let text = format!(
                    "delivery acknowledgement on channel {channel} timed out. Timeout value used: {timeout_ms} ms. This timeout \
                     value can be configured, see consumers doc guide to learn more"
                );
                let refusal = Refusal::new(ReplyCode::PreconditionFailed, text, MethodId::NONE);
                cx.emit(Output::ChannelFailed { channel, refusal });
                return false;
            }
        }
        true
    }
}
