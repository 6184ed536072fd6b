//! The limits of consumers that their connections set and that shards check before each delivery.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;

use crate::link_credit::LinkCredit;

/// `basic.qos` with `global`: one prefetch for all consumers of a channel, across shards. Each unsettled delivery takes a *place*.
#[derive(Debug)]
pub struct Limiter {
    limit: AtomicU32,
    used: AtomicU32,
    /// The consumers that found no free place and have not been resumed since.
    parked: Mutex<BTreeSet<u32>>,
}

impl Limiter {
    /// A limiter with `used` of its places taken. A limit of zero is unlimited.
    pub fn new(limit: u32, used: u32) -> Arc<Self> {
        Arc::new(Self { limit: AtomicU32::new(limit), used: AtomicU32::new(used), parked: Mutex::default() })
    }

    /// Changes the limit. Zero is unlimited. The caller resumes the consumers.
    pub fn set_limit(&self, limit: u32) {
        self.limit.store(limit, Ordering::SeqCst);
    }

    /// Whether there is a limit.
    pub fn is_limited(&self) -> bool {
        self.limit.load(Ordering::SeqCst) != 0
    }

    /// Runs `attempt`, and parks the consumer if it fails. It is repeated under the lock, so the connection either has freed its
    /// places before that, or finds the consumer afterwards.
    fn or_park<T>(&self, consumer: u32, attempt: impl Fn() -> Option<T>) -> Option<T> {
        attempt().or_else(|| {
            let mut parked = self.parked.lock();
            let result = attempt();
            if result.is_none() {
                parked.insert(consumer);
            }
            result
        })
    }

    /// Takes `count` places if at least one is free, and parks the consumer otherwise.
    fn take(&self, consumer: u32, count: u32) -> bool {
        let take = |used: u32| (used < self.limit() || !self.is_limited()).then(|| used + count);
        self.or_park(consumer, || self.used.try_update(Ordering::SeqCst, Ordering::SeqCst, take).ok()).is_some()
    }

    /// How many places are free.
    pub fn room(&self) -> u32 {
        match self.limit() {
            0 => u32::MAX,
            limit => limit.saturating_sub(self.used.load(Ordering::SeqCst)),
        }
    }

    /// How many places are free after `waiting` messages have taken theirs. If none is, the consumer is parked.
    pub fn room_after(&self, consumer: u32, waiting: u32) -> u32 {
        self.or_park(consumer, || self.room().checked_sub(waiting).filter(|room| *room > 0)).unwrap_or(0)
    }

    /// The limit. Zero is unlimited.
    pub fn limit(&self) -> u32 {
        self.limit.load(Ordering::SeqCst)
    }

    /// Frees places. The caller resumes parked consumers.
    pub fn give_back(&self, count: u32) {
        let give = |used: u32| Some(used.saturating_sub(count));
        let _ = self.used.try_update(Ordering::SeqCst, Ordering::SeqCst, give);
    }

    /// Removes the parked consumer that follows `previous` in round-robin order.
    pub fn take_parked(&self, previous: u32) -> Option<u32> {
        let mut parked = self.parked.lock();
        let next = *parked.range(previous.saturating_add(1)..).next().or(parked.first())?;
        parked.take(&next)
    }

    /// Forgets a consumer that has ended.
    pub fn forget(&self, consumer: u32) {
        self.parked.lock().remove(&consumer);
    }
}

/// A limit of a consumer in addition to its own prefetch.
#[derive(Clone, Debug)]
pub enum Limit {
    /// The shared prefetch of its channel.
    Channel(Arc<Limiter>),
    /// The credit of its AMQP 1.0 link.
    Link(Arc<LinkCredit>),
}

/// A consumer's part in a [`Limit`].
#[derive(Clone, Debug)]
pub struct Share {
    /// The limit.
    pub limit: Limit,
    /// As in RabbitMQ, a delivery without acknowledgement waits for a free place in a shared prefetch, but does not take it.
    pub no_ack: bool,
}

impl Share {
    /// Uses the limit for one delivery to the consumer with this number. After `false`, the consumer waits to be resumed.
    pub fn take(&self, consumer: u32) -> bool {
        match &self.limit {
            Limit::Channel(limiter) => limiter.take(consumer, u32::from(!self.no_ack)),
            Limit::Link(credit) => credit.take(),
        }
    }

    /// Like [`Share::take`], but uses nothing.
    pub fn has_room(&self, consumer: u32) -> bool {
        match &self.limit {
            Limit::Channel(limiter) => limiter.take(consumer, 0),
            Limit::Link(credit) => credit.left() > 0,
        }
    }

    /// Whether other consumers wait for the same places.
    pub fn is_shared(&self) -> bool {
        matches!(&self.limit, Limit::Channel(limiter) if limiter.is_limited())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limiter_gives_out_as_many_places_as_its_limit() {
        let limiter = Limiter::new(2, 1);
        let [acks, no_ack] = [false, true].map(|no_ack| Share { limit: Limit::Channel(Arc::clone(&limiter)), no_ack });
        assert!(no_ack.take(1) && no_ack.take(1) && acks.take(2));
        assert!(!acks.take(2) && !no_ack.take(1) && !acks.take(3));
        limiter.give_back(1);
        let resumed = [1, 2, 3, 1].map(|previous| limiter.take_parked(previous));
        assert_eq!(resumed, [Some(2), Some(3), Some(1), None]);
        assert!(no_ack.take(1) && acks.take(2));
        assert!(!acks.take(2));
        limiter.set_limit(0);
        assert!(acks.take(2));
    }
}
