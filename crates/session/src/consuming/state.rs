//! The consuming state of a session: its channels and consumers, and how they end.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use amqp::{MethodId, ReplyCode};
use amqp10::filter::Filters;
use inboxes::{ChannelDescription, ConsumerDescription, Limiter, ShardSlot};
use queue::{Op, QueueId, SmallMap};
use rustc_hash::FxHashMap;

use super::channel::{Channel, Consumer};
use super::responders::Responders;
use super::resume::Wave;
use super::stream_reader::ConnectionPermits;
use super::unacked::UnackedTable;
use crate::channels::{Pending, not_open};
use crate::context::Context;
use crate::error::Refusal;

/// The most consumers that one connection can create in its lifetime. The higher numbers are reserved for shovels, federation links and
/// message actions.
const MAX_CONSUMER_NUMBER: u32 = (queue::ConsumerId::SHOVEL & !queue::ConsumerId::RELAY) - 1;

/// The consuming state of a session. Its fields are private to this module's directory.
#[derive(Debug, Default)]
pub(crate) struct Consuming {
    pub(super) channels: SmallMap<u16, Box<Channel>>,
    pub(super) consumers: SmallMap<u32, Box<Consumer>>,
    last_consumer: u32,
    /// The channels that have resumed as many consumers as their shared prefetch had room for, and may have more parked ones.
    pub(super) resuming: BTreeSet<u16>,
    /// The last wave, until it has a result.
    pub(super) wave: Option<Wave>,
    pub(crate) responders: Responders,
    /// The consumers that the broker has cancelled and that the adapter does not know about yet.
    pub(super) cancelled: VecDeque<(u32, Option<Refusal>)>,
    /// The acknowledging consumers that the broker has detached without waiting for their queues, with their channels. Their deliveries in
    /// flight must be requeued, and hold places in a shared prefetch.
    pub(super) evicted: FxHashMap<u32, (u16, Holder)>,
    /// The earliest time at which a delivery can time out.
    pub(super) next_timeout: Option<Instant>,
    /// The cost of the deliveries that the adapter has taken and not yet written to the socket.
    pub(super) unwritten_cost: usize,
    /// The permits for the background reads of its stream consumers. The first such consumer creates them.
    pub(super) stream_reads: Option<Arc<ConnectionPermits>>,
}

/// A consumer, or the holder of fetched messages, that is detached from its queue.
///
/// Holders are detached in this order. Consumers without acknowledgements come first, because they would otherwise receive and lose
/// the messages that the others return.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Holder {
    shard: ShardSlot,
    queue: QueueId,
    acknowledges: bool,
    consumer: u32,
}

impl Consuming {
    pub(crate) fn add_channel(&mut self, cx: &Context, number: u16) {
        self.channels.insert(number, Box::new(Channel::new(cx)));
    }

    /// Removes a released channel. Returns the number of consumers that ended with it.
    pub(crate) fn remove_channel(&mut self, number: u16) -> usize {
        self.channels.remove(&number).map_or(0, |channel| channel.ended_consumers)
    }

    #[inline]
    pub(super) fn channel(&mut self, number: u16) -> Result<&mut Channel, Refusal> {
        self.channels.get_mut(&number).map(Box::as_mut).ok_or_else(not_open)
    }

    #[inline]
    pub(super) fn consumer(&self, number: u32) -> Option<&Consumer> {
        self.consumers.get(&number).map(Box::as_ref)
    }

    /// A consumer number that the connection has never used.
    pub(super) fn new_consumer_number(&mut self, operation: MethodId) -> Result<u32, Refusal> {
        if self.last_consumer == MAX_CONSUMER_NUMBER {
            let text = "too many consumers were created on this connection; open a new connection";
            return Err(Refusal::new(ReplyCode::NotAllowed, text, operation));
        }
        self.last_consumer += 1;
        Ok(self.last_consumer)
    }

    pub(super) fn remove_consumer(&mut self, number: u32) -> Option<Consumer> {
        let consumer = *self.consumers.remove(&number)?;
        if let Some(channel) = self.channels.get_mut(&consumer.channel) {
            channel.consumers.remove(&consumer.tag);
            channel.limiter.iter().for_each(|limiter| limiter.forget(number));
        }
        Some(consumer)
    }

    /// Detaches a consumer from its queue and cancels it. Unless `requeue` is set, it keeps its unsettled deliveries.
    pub(crate) fn evict(&mut self, cx: &mut Context, consumer: u32, requeue: bool, refusal: Option<Refusal>) {
        if let Some(&Consumer { channel, shard, queue, no_ack: false, .. }) = self.consumer(consumer) {
            self.evicted.insert(consumer, (channel, Holder { shard, queue, acknowledges: true, consumer }));
        }
        self.detach(cx, consumer, requeue);
        self.cancel(consumer, refusal);
    }

    /// Ends the consumers of these channels and requeues their unsettled deliveries, in order. Returns whether any op was staged.
    pub(crate) fn release(&mut self, cx: &mut Context, numbers: &[u16]) -> bool {
        let evicted = self.evicted.extract_if(|_, (channel, _)| numbers.contains(channel));
        let mut holders: BTreeSet<Holder> = evicted.map(|(_, (_, holder))| holder).collect();
        for &number in numbers {
            let Some(channel) = self.channels.get_mut(&number) else { continue };
            let (unacked, uncommitted) = (std::mem::take(&mut channel.unacked), channel.uncommitted.take());
            let holder = |shard, queue, consumer| Holder { shard, queue, acknowledges: true, consumer };
            holders.extend(unacked.sources().map(|it| holder(it.shard, it.queue, it.consumer)));
            let settled = uncommitted.iter().flatten().flat_map(|(_, settled)| settled);
            holders.extend(settled.map(|it| holder(it.shard, it.queue, it.consumer)));
            // A fetch whose reply is in flight holds its message too.
            if let Some(Pending::Get(get)) = cx.channels.pending(number)
                && !get.no_ack
            {
                holders.insert(holder(get.shard, get.queue, get.holder));
            }
            if channel.reply_consumer.take().is_some() {
                self.responders.resume();
            }
            channel.ended_consumers += channel.consumers.len();
            for &consumer in std::mem::take(&mut channel.consumers).values() {
                let Some(ended) = self.consumers.remove(&consumer) else { continue };
                ended.announce(cx, false);
                holders.insert(Holder {
                    shard: ended.shard,
                    queue: ended.queue,
                    acknowledges: !ended.no_ack,
                    consumer,
                });
            }
        }
        let is_bulk_close = cx.is_closed_in_bulk();
        for &Holder { shard, queue, consumer, .. } in &holders {
            let consumer = cx.consumer_id(consumer);
            cx.staging.op(shard, Op::Detach { queue, consumer, requeue: true, is_bulk_close, token: None });
        }
        !holders.is_empty()
    }

    /// Frees the tables of the channels without unsettled deliveries.
    pub(crate) fn shrink(&mut self) {
        for channel in self.channels.values_mut().filter(|channel| channel.unacked.len() == 0) {
            channel.unacked = UnackedTable::default();
        }
    }

    /// The durable shards in which these channels have settled messages.
    pub(crate) fn settled_in(&self, numbers: &[u16]) -> BTreeSet<ShardSlot> {
        let channels = numbers.iter().filter_map(|number| self.channels.get(number));
        channels.flat_map(|channel| channel.settled_in.iter().copied()).collect()
    }

    // ---- inspection -------------------------------------------------------------------------------------------------

    #[inline]
    pub(crate) fn tag_of(&self, consumer: u32) -> Option<&Arc<str>> {
        self.consumers.get(&consumer).map(|consumer| &consumer.tag)
    }

    pub(crate) fn channel_of(&self, consumer: u32) -> Option<u16> {
        self.consumers.get(&consumer).map(|consumer| consumer.channel)
    }

    pub(crate) fn queue_of(&self, consumer: u32) -> Option<QueueId> {
        self.consumers.get(&consumer).map(|consumer| consumer.queue)
    }

    pub(crate) fn filters_of(&self, consumer: u32) -> Option<&Filters> {
        Some(self.consumers.get(&consumer)?.stream.as_ref()?.filters())
    }

    pub(crate) fn is_reading_stream(&self, consumer: u32) -> bool {
        matches!(self.consumer(consumer), Some(Consumer { stream: Some(stream), .. }) if stream.is_reading())
    }

    /// All consumers with their queues.
    pub(crate) fn queues(&self) -> impl Iterator<Item = (u32, QueueId)> {
        self.consumers.iter().map(|(&number, consumer)| (number, consumer.queue))
    }

    pub(crate) fn reply_address(&self, channel: u16) -> Option<&str> {
        Some(&self.channels.get(&channel)?.reply_consumer.as_ref()?.address)
    }

    pub(crate) fn next_tag(&self, channel: u16) -> u64 {
        self.channels.get(&channel).map_or(1, |channel| channel.next_tag)
    }

    pub(crate) fn take_tag(&mut self, channel: u16) -> u64 {
        self.channel(channel).map_or(0, Channel::take_tag)
    }

    pub(crate) fn unsettled(&self, channel: u16) -> usize {
        self.channels.get(&channel).map_or(0, |channel| channel.unacked.len())
    }

    pub(crate) fn describe_channel(&self, number: u16) -> Option<ChannelDescription> {
        let channel = self.channels.get(&number)?;
        Some(ChannelDescription {
            number,
            prefetch: channel.prefetch,
            global_prefetch: channel.limiter.as_deref().map_or(0, Limiter::limit),
            unacked: channel.unacked.len(),
            uncommitted_acks: channel.uncommitted.iter().flatten().map(|(_, settled)| settled.len()).sum(),
            consumers: channel.consumers.len(),
            tally: channel.counters.total(),
            queues: channel.counters.entries().to_vec(),
            // The publishing state fills in the rest.
            confirm: false,
            transactional: false,
            uncommitted_publishes: 0,
            unconfirmed: 0,
            exchanges: Vec::new(),
            routed: metadata::ByExchangeAndQueue::default(),
        })
    }

    pub(crate) fn describe_consumers(&self, cx: &Context) -> Vec<ConsumerDescription> {
        // By consumer: its unsettled deliveries, and the time of the last one.
        let mut held: FxHashMap<u32, (u64, u64)> = FxHashMap::default();
        let deliveries = self.channels.values().flat_map(|channel| channel.unacked.iter());
        for delivery in deliveries.filter(|delivery| !delivery.is_returned()) {
            let (count, last_ms) = held.entry(delivery.consumer).or_default();
            (*count, *last_ms) = (*count + 1, delivery.at_ms.max(*last_ms));
        }
        let describe = |local: u32, consumer: &Consumer| ConsumerDescription {
            local,
            channel: consumer.channel,
            queue: consumer.queue,
            tag: consumer.tag.clone(),
            no_ack: consumer.no_ack,
            exclusive: consumer.exclusive,
            prefetch: consumer.prefetch,
            timeout_ms: consumer.timeout.map_or(0, |timeout| u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)),
            arguments: consumer.arguments.clone(),
            unacked: held.get(&local).map_or(0, |(count, _)| *count),
            idle_ms: held.get(&local).map_or(0, |(_, last_ms)| cx.now_ms.saturating_sub(*last_ms)),
            next_offset: consumer.stream.as_ref().map(|stream| stream.next_offset()),
        };
        let mut consumers: Vec<_> = self.consumers.iter().map(|(&local, consumer)| describe(local, consumer)).collect();
        consumers.sort_unstable_by_key(|consumer| consumer.local);
        consumers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumer_numbers_end_before_the_reserved_ones() {
        let mut consuming = Consuming { last_consumer: MAX_CONSUMER_NUMBER - 1, ..Consuming::default() };
        assert_eq!(consuming.new_consumer_number(MethodId::BASIC_CONSUME).ok(), Some(MAX_CONSUMER_NUMBER));
        assert!(consuming.new_consumer_number(MethodId::BASIC_CONSUME).is_err());
    }
}
