//! Limits of consumers that their connections set and shards look at before each delivery.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use crate::link_credit::LinkCredit;

/// `basic.qos` with `global`: one limit for all consumers of a channel, on whatever shards their queues are.
#[derive(Debug)]
pub struct Limiter {
    limit: AtomicU32,
    used: AtomicU32,
    parked: AtomicBool,
}

impl Limiter {
    /// So many places, of which some are taken; a limit of 0 is none.
    pub fn new(limit: u32, used: u32) -> Arc<Self> {
        Arc::new(Self { limit: AtomicU32::new(limit), used: AtomicU32::new(used), parked: AtomicBool::new(false) })
    }

    /// Changes the limit; 0 is none. The caller resumes the consumers.
    pub fn set_limit(&self, limit: u32) {
        self.limit.store(limit, Ordering::SeqCst);
    }

    /// Whether there is a limit.
    pub fn is_limited(&self) -> bool {
        self.limit.load(Ordering::SeqCst) != 0
    }

    /// Takes so many places, at least one of which is free. After a `false` the consumer waits to be resumed. As with
    /// [`ConnectionHandle::outstanding`], the second look closes the gap between finding no place and raising the flag.
    fn take(&self, count: u32) -> bool {
        if self.try_take(count) {
            return true;
        }
        self.parked.store(true, Ordering::SeqCst);
        self.try_take(count)
    }

    fn try_take(&self, count: u32) -> bool {
        let limit = self.limit.load(Ordering::SeqCst);
        let take = |used: u32| (limit == 0 || used < limit).then(|| used + count);
        self.used.fetch_update(Ordering::SeqCst, Ordering::SeqCst, take).is_ok()
    }

    /// How many places are free.
    pub fn room(&self) -> u32 {
        match self.limit() {
            0 => u32::MAX,
            limit => limit.saturating_sub(self.used.load(Ordering::SeqCst)),
        }
    }

    /// How many places are free after `waiting` messages have taken theirs. After a 0 the consumer waits to be resumed.
    pub fn room_after(&self, waiting: u32) -> u32 {
        let room = || self.room().saturating_sub(waiting);
        match room() {
            0 => {
                self.parked.store(true, Ordering::SeqCst);
                room()
            }
            room => room,
        }
    }

    /// The limit; 0 is none.
    pub fn limit(&self) -> u32 {
        self.limit.load(Ordering::SeqCst)
    }

    /// Gives places back. Returns whether the channel's consumers are to be resumed.
    pub fn give_back(&self, count: u32) -> bool {
        let give = |used: u32| Some(used.saturating_sub(count));
        let _ = self.used.fetch_update(Ordering::SeqCst, Ordering::SeqCst, give);
        self.parked.swap(false, Ordering::SeqCst)
    }
}

/// What limits a consumer beside its own prefetch.
#[derive(Clone, Debug)]
pub enum Limit {
    /// Its part in the limit of its channel.
    Channel(Arc<Limiter>),
    /// What the client takes on its link.
    Link(Arc<LinkCredit>),
}

/// A consumer's part in a [`Limit`].
#[derive(Clone, Debug)]
pub struct Share {
    /// The limit.
    pub limit: Limit,
    /// As with RabbitMQ, what needs no acknowledgement waits for a place in a channel's limit like everything else, and does not take it.
    pub no_ack: bool,
}

impl Share {
    /// Whether the consumer may have a message. After a `false` it waits to be resumed.
    pub fn take(&self) -> bool {
        match &self.limit {
            Limit::Channel(limiter) => limiter.take(u32::from(!self.no_ack)),
            Limit::Link(credit) => credit.take(),
        }
    }

    /// It does not get it after all.
    pub fn give_back(&self) {
        match &self.limit {
            Limit::Channel(limiter) => _ = limiter.give_back(u32::from(!self.no_ack)),
            Limit::Link(credit) => credit.give_back(),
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
        assert!(no_ack.take() && no_ack.take() && acks.take());
        assert!(!acks.take() && !no_ack.take());
        assert!(limiter.give_back(1), "somebody was turned away");
        assert!(!limiter.give_back(0), "nobody since");
        assert!(no_ack.take() && acks.take());
        assert!(!acks.take());
        limiter.set_limit(0);
        assert!(acks.take());
    }
}
