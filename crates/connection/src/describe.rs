//! What is open on a connection, for listings.

use inboxes::{ChannelDescription, ConsumerDescription, Description, Limiter};
use rustc_hash::FxHashMap;

use crate::session::Session;

impl Session {
    /// All channels and consumers.
    pub(crate) fn describe(&self) -> Description {
        let mut channels: Vec<ChannelDescription> = self
            .channels
            .iter()
            .map(|(&number, channel)| ChannelDescription {
                number,
                confirm: channel.confirms.is_some(),
                transactional: channel.transaction.is_some(),
                prefetch: channel.prefetch,
                global_prefetch: channel.limiter.as_deref().map_or(0, Limiter::limit),
                unacked: channel.unacked.iter().count(),
                uncommitted_publishes: channel.transaction.as_ref().map_or(0, |tx| tx.uncommitted_messages()),
                uncommitted_acks: channel
                    .transaction
                    .as_ref()
                    .map_or(0, |tx| tx.settled.iter().map(|(_, settled)| settled.len()).sum()),
                unconfirmed: channel.confirms.as_ref().map_or(0, |confirms| confirms.unconfirmed()),
                consumers: channel.consumers.len(),
                tally: channel.tally.total(),
                exchanges: channel.tally.exchanges().cloned().collect(),
                queues: channel.tally.queues().copied().collect(),
                routed: channel.tally.by_exchange_and_queue(),
            })
            .collect();
        channels.sort_unstable_by_key(|channel| channel.number);
        // By consumer: how many messages it has, and when it got the last one.
        let mut held: FxHashMap<u32, (u64, u64)> = FxHashMap::default();
        let deliveries = self.channels.values().flat_map(|channel| channel.unacked.iter());
        for delivery in deliveries.filter(|delivery| !delivery.is_returned()) {
            let (count, last_ms) = held.entry(delivery.consumer).or_default();
            *count += 1;
            *last_ms = delivery.at_ms.max(*last_ms);
        }
        let mut locals: Vec<_> = self.consumers.iter().collect();
        locals.sort_unstable_by_key(|(local, _)| **local);
        let consumers = locals
            .into_iter()
            .map(|(&local, consumer)| ConsumerDescription {
                local,
                channel: consumer.channel,
                queue: consumer.queue,
                tag: consumer.tag.clone(),
                no_ack: consumer.no_ack,
                exclusive: consumer.exclusive,
                prefetch: consumer.prefetch,
                timeout_ms: consumer
                    .timeout
                    .map_or(0, |timeout| u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)),
                arguments: consumer.arguments.clone(),
                unacked: held.get(&local).map_or(0, |(count, _)| *count),
                idle_ms: held.get(&local).map_or(0, |(_, last_ms)| self.now_ms.saturating_sub(*last_ms)),
                next_offset: consumer.stream.as_ref().map(|stream| stream.next_offset()),
            })
            .collect();
        let sessions = self.describe_sessions();
        Description { blocked: self.blocked.is_some(), channels, consumers, sessions, ..Description::default() }
    }
}
