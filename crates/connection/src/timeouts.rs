//! Deliveries that a client does not settle in time.
//!
//! Every unsettled delivery has the time at which it was made. The session looks at them when the first one may be too old, so a connection
//! that settles all it gets has a timer that is seldom due, and one that holds nothing has none. How long they may take is said by the consumer
//! (`x-consumer-timeout` among its arguments), else by its queue, where the lower of argument and policy counts, else by the node.
//!
//! As with RabbitMQ 4.3 a consumer of a quorum queue that is too late is cancelled, if the client understands that, and what it held goes back. In
//! all other cases the channel is closed, as earlier versions do. The half hour that nobody asked for counts for quorum queues alone.

use std::time::{Duration, Instant};

use amqp::methods::AMQPClass;
use amqp::methods::basic::{AMQPMethod, Cancel};
use amqp::{Exception, MethodId, ReplyCode};
use queue::{ConsumerId, Op, Outcome, QueueId};
use rustc_hash::FxHashMap;
use topology::{QueueKind, QueueRecord};

use crate::session::Session;
use crate::unacked::Unacked;

/// How long deliveries from quorum queues may take if nobody says anything else: RabbitMQ's default.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30 * 60);

impl Session {
    /// How long deliveries of a queue may take; `own`: what the consumer says itself, in milliseconds. `None`, or 0 where it is said: for ever.
    pub(crate) fn settle_timeout(&self, record: &QueueRecord, own: Option<u64>) -> Option<Duration> {
        let of_node = || match (self.node.settings().consumer_timeout, record.kind) {
            (Some(said), _) => said,
            (None, QueueKind::Quorum) => DEFAULT_TIMEOUT,
            (None, _) => Duration::ZERO,
        };
        let timeout = own.or(record.settings.consumer_timeout_ms).map_or_else(of_node, Duration::from_millis);
        (!timeout.is_zero()).then_some(timeout)
    }

    /// A delivery was made now that may take so long.
    #[inline]
    pub(crate) fn settle_within(&mut self, timeout: Option<Duration>) {
        let Some(due) = timeout.and_then(|timeout| self.now.checked_add(timeout)) else { return };
        if self.settle_by.is_none_or(|at| due < at) {
            self.settle_by = Some(due);
        }
    }

    /// Policies changed: other timeouts may count for consumers that are there.
    pub(crate) fn look_up_timeouts(&mut self) {
        let Some(vhost) = self.vhost.clone() else { return };
        let topology = vhost.read();
        let timeouts: Vec<(u32, Option<Duration>)> = self
            .consumers
            .iter()
            .filter_map(|(&local, consumer)| {
                let record = topology.find_queue_by_id(consumer.queue)?;
                Some((local, self.settle_timeout(record, consumer.own_timeout_ms)))
            })
            .collect();
        for (local, timeout) in timeouts {
            self.consumers.get_mut(&local).expect("the key was listed above").timeout = timeout;
        }
        self.settle_by = Some(self.now);
    }

    /// The client was not read for a while, and could settle nothing: its time begins anew.
    pub(crate) fn restart_consumer_timeouts(&mut self) {
        for channel in self.channels.values_mut() {
            channel.unacked.restart(self.now_ms);
        }
        self.settle_by = Some(self.now);
    }

    /// Ends consumers and channels that are too late with something.
    pub(crate) fn end_late_consumers(&mut self) {
        self.settle_by = None;
        if self.blocked.is_some() {
            return;
        }
        let numbers: Vec<u16> = self.channels.keys().copied().collect();
        for number in numbers {
            while let Some((late, timeout)) = self.find_late(number) {
                self.end_late(number, late, timeout);
            }
        }
    }

    /// A delivery of the channel that has taken too long. If there is none, the next look is when there may be.
    fn find_late(&mut self, number: u16) -> Option<(Unacked, Duration)> {
        let channel = self.channels.get(&number)?;
        let mut timeouts: FxHashMap<(u32, QueueId), Option<Duration>> = FxHashMap::default();
        let mut next = None;
        for entry in channel.unacked.iter().filter(|entry| !entry.is_returned()) {
            let timeout = *timeouts.entry((entry.consumer, entry.queue)).or_insert_with(|| self.timeout_of(entry));
            let Some(timeout) = timeout else { continue };
            let due = Duration::from_millis(entry.at_ms).saturating_add(timeout);
            if due <= Duration::from_millis(self.now_ms) {
                return Some((*entry, timeout));
            }
            next = Some(next.map_or(due, |next: Duration| next.min(due)));
        }
        let due: Option<Instant> = next.and_then(|next| self.opened_at.checked_add(next));
        self.settle_by = [self.settle_by, due].into_iter().flatten().min();
        None
    }

    /// What came by `basic.get`, or to a consumer that was cancelled, has the queue's.
    fn timeout_of(&self, entry: &Unacked) -> Option<Duration> {
        if let Some(consumer) = self.consumers.get(&entry.consumer) {
            return consumer.timeout;
        }
        let topology = self.vhost().read();
        topology.find_queue_by_id(entry.queue).and_then(|record| self.settle_timeout(record, None))
    }

    fn end_late(&mut self, number: u16, late: Unacked, timeout: Duration) {
        let timeout_ms = timeout.as_millis();
        let record = self.vhost().read().find_queue_by_id(late.queue).cloned();
        let queue = record.as_ref().map_or("", |record| &*record.name);
        let connection = self.log_name();
        tracing::warn!(%connection, channel = number, queue, timeout_ms, "consumer has timed out waiting for delivery acknowledgement");
        // Its messages go back without having failed: the consumer may be stuck on any of them.
        let id = ConsumerId { connection: self.handle.id.0, local: late.consumer };
        let returned = self.open(number).unacked.return_all(late.consumer);
        for entry in &returned {
            self.staging.settle(entry.shard, entry.queue, id, Outcome::Requeue, entry.sequence);
        }
        if self.release_late(number, &returned) {
            return;
        }
        let is_quorum = record.is_some_and(|record| record.kind == QueueKind::Quorum);
        let consumer = self.consumers.get(&late.consumer).map(|consumer| consumer.tag.clone());
        if let Some(tag) = consumer.filter(|_| is_quorum && self.client.consumer_cancel_notify) {
            self.staging.op(late.shard, Op::Detach { queue: late.queue, consumer: id, requeue: true, token: None });
            self.consumers.remove(&late.consumer);
            self.open(number).consumers.remove(&tag);
            let cancel = Cancel { consumer_tag: (&*tag).into(), nowait: true };
            return self.send(number, AMQPClass::Basic(AMQPMethod::Cancel(cancel)));
        }
        let text = format!(
            "delivery acknowledgement on channel {number} timed out. Timeout value used: {timeout_ms} ms. This timeout value can be \
             configured, see consumers doc guide to learn more"
        );
        let exception = Exception::new(ReplyCode::PreconditionFailed, text, MethodId::NONE);
        self.channel_exception(number, &exception);
    }
}
