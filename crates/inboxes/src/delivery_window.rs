//! Bounds the deliveries between the queues and a client's socket, and shares that window fairly among the client's consumers.
//!
//! The shards of a connection's consumers run concurrently, so without a schedule the fastest one would fill the window. The schedule
//! is start-time fair queuing. Each consumer has a *position*: the bytes that it has received, which its shard counts. A consumer
//! that finds the window full, or whose position has reached the *horizon*, is parked and becomes a [`Waiter`]. When the window has
//! drained, the waiters with the lowest positions are resumed as a *wave*, and the horizon moves a little beyond them.
//!
//! A connection with one consumer needs no positions, and one whose window never fills has no horizon.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;

use crate::forwarding::ShardSlot;
use crate::handle::ConnectionHandle;

/// How far a consumer can fall behind the leading one. This bounds the bytes for which a consumer that was idle has precedence. It
/// exceeds the window, so that a consumer of a slower shard can make up for a whole window that it missed.
const MAX_LAG_BYTES: u64 = 2 * ConnectionHandle::OUTSTANDING_HIGH as u64;
/// The most waiters of one wave. This bounds the resumes that are wasted when a few large messages fill the window.
const MAX_WAVE: usize = 64;
/// The least distance from the lowest position to the horizon. A smaller share would not be worth its resume.
const MIN_SHARE_BYTES: u64 = 16 * 1024;
/// The horizon of a window without contention.
const NO_HORIZON: u64 = u64::MAX;

/// What waits for room in a connection's window.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Waiter {
    /// A parked consumer, by its number within the connection.
    Consumer(u32),
    /// The forwarder of a shard, which withholds credit from the shard's leader.
    Shard(ShardSlot),
}

#[derive(Debug, Default)]
struct Waiters {
    positions: BTreeMap<Waiter, u64>,
    /// The entries of `positions`, lowest position first.
    order: BTreeSet<(u64, Waiter)>,
    /// The size of recent waves. It decays slowly, because the members of a wave become waiters again at different times.
    contenders: usize,
}

/// The state of a connection's schedule.
#[derive(Debug)]
pub(crate) struct Schedule {
    consumers: AtomicUsize,
    /// The highest position at which a delivery has begun.
    lead: AtomicU64,
    /// No delivery begins at or beyond this position. It is never zero.
    horizon: AtomicU64,
    /// Whether `waiters` has any. It changes only under their lock.
    has_waiters: AtomicBool,
    waiters: Mutex<Waiters>,
}

impl Default for Schedule {
    fn default() -> Self {
        Self {
            consumers: AtomicUsize::new(0),
            lead: AtomicU64::new(0),
            horizon: AtomicU64::new(NO_HORIZON),
            has_waiters: AtomicBool::new(false),
            waiters: Mutex::default(),
        }
    }
}

impl ConnectionHandle {
    /// The size of the window. Half a megabyte keeps a socket busy for longer than a round trip to the shards takes.
    pub const OUTSTANDING_HIGH: usize = 512 * 1024;
    /// Waiters are resumed while fewer bytes are outstanding.
    pub const OUTSTANDING_LOW: usize = Self::OUTSTANDING_HIGH / 2;
    /// The cost of a delivery beyond its message: its event and its frames.
    pub const DELIVERY_OVERHEAD: usize = 160;

    /// The number of consumers that share the window.
    #[inline]
    pub fn consumers(&self) -> usize {
        self.schedule.consumers.load(Ordering::Relaxed)
    }

    /// Sets the number of consumers. `exists` identifies the waiters that must be kept.
    pub fn set_consumers(&self, count: usize, exists: impl Fn(u32) -> bool) {
        self.schedule.consumers.store(count, Ordering::Relaxed);
        let mut waiters = self.schedule.waiters.lock();
        if waiters.order.len() > 2 * count + MAX_WAVE {
            let is_kept = |waiter: Waiter| !matches!(waiter, Waiter::Consumer(consumer) if !exists(consumer));
            waiters.positions.retain(|&waiter, _| is_kept(waiter));
            waiters.order.retain(|&(_, waiter)| is_kept(waiter));
            self.schedule.has_waiters.store(!waiters.order.is_empty(), Ordering::SeqCst);
        }
    }

    /// The position of a consumer's next delivery. `end` is the result of its last [`reserve`](Self::reserve), or zero.
    #[inline]
    pub fn position(&self, end: u64) -> u64 {
        if self.consumers() <= 1 {
            return 0;
        }
        end.max(self.schedule.lead.load(Ordering::Relaxed).saturating_sub(MAX_LAG_BYTES))
    }

    /// Whether a delivery may begin at this position. It may be of any size, so that every message can be delivered.
    #[inline]
    pub fn has_room(&self, position: u64) -> bool {
        self.outstanding.load(Ordering::Relaxed) < Self::OUTSTANDING_HIGH
            && position < self.schedule.horizon.load(Ordering::Relaxed)
    }

    /// Counts a message of this size as outstanding. Returns the position at which it ends.
    #[inline]
    pub fn reserve(&self, position: u64, bytes: usize) -> u64 {
        let cost = bytes + Self::DELIVERY_OVERHEAD;
        self.outstanding.fetch_add(cost, Ordering::Relaxed);
        if position > self.schedule.lead.load(Ordering::Relaxed) {
            // A concurrent delivery may overwrite this with a slightly lower position, until the next one corrects it.
            self.schedule.lead.store(position, Ordering::Relaxed);
        }
        position + cost as u64
    }

    /// Deliveries of this cost are no longer outstanding.
    #[inline]
    pub fn release(&self, cost: usize) {
        self.outstanding.fetch_sub(cost, Ordering::SeqCst);
    }

    /// Adds a waiter. Returns whether the caller must send [`Event::WindowOpen`](crate::Event::WindowOpen), because no write may follow
    /// that would resume it. The caller and the connection each write their variable before they read the other's, so no wake-up is lost.
    #[must_use]
    pub fn park(&self, waiter: Waiter, position: u64) -> bool {
        let mut waiters = self.schedule.waiters.lock();
        if let Some(earlier) = waiters.positions.insert(waiter, position) {
            waiters.order.remove(&(earlier, waiter));
        }
        waiters.order.insert((position, waiter));
        // Consumers that are not parked could otherwise keep the window from ever draining.
        self.schedule.horizon.fetch_min(position + Self::OUTSTANDING_HIGH as u64, Ordering::Relaxed);
        self.schedule.has_waiters.store(true, Ordering::SeqCst);
        self.outstanding.load(Ordering::SeqCst) < Self::OUTSTANDING_LOW
    }

    /// Whether the window has waiters and room for them.
    #[inline]
    pub fn is_wave_due(&self) -> bool {
        self.has_waiters() && self.outstanding.load(Ordering::SeqCst) < Self::OUTSTANDING_LOW
    }

    /// Whether any waiter is registered.
    pub fn has_waiters(&self) -> bool {
        self.schedule.has_waiters.load(Ordering::SeqCst)
    }

    /// Removes the waiters that the caller must resume now, and moves the horizon so that they share one window.
    pub fn take_wave(&self) -> Vec<Waiter> {
        let mut waiters = self.schedule.waiters.lock();
        let Some(&(lowest, _)) = waiters.order.first() else { return Vec::new() };
        waiters.contenders = waiters.order.len().min(MAX_WAVE).max(waiters.contenders / 2);
        let share = MIN_SHARE_BYTES.max((Self::OUTSTANDING_HIGH / waiters.contenders) as u64);
        let horizon = if waiters.contenders == 1 { NO_HORIZON } else { lowest + share };
        let mut wave = Vec::new();
        while let Some(&(_, waiter)) = waiters.order.first().filter(|(at, _)| *at < horizon && wave.len() < MAX_WAVE) {
            waiters.order.pop_first();
            waiters.positions.remove(&waiter);
            wave.push(waiter);
        }
        self.schedule.horizon.store(horizon, Ordering::Relaxed);
        self.schedule.has_waiters.store(!waiters.order.is_empty(), Ordering::SeqCst);
        wave
    }

    /// Removes the horizon if nothing waits. Until the window is full again, no consumer is parked.
    pub fn clear_horizon_if_idle(&self) {
        if self.schedule.waiters.lock().order.is_empty() {
            self.schedule.horizon.store(NO_HORIZON, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use topology::ConnectionId;

    use super::*;

    /// Consumers with endless backlogs, whose shards answer in the order of their numbers.
    struct Busy {
        handle: Arc<ConnectionHandle>,
        ends: Vec<u64>,
        received: Vec<usize>,
    }

    impl Busy {
        fn new(consumers: usize) -> Self {
            let handle = ConnectionHandle::new(ConnectionId(1));
            handle.set_consumers(consumers, |_| true);
            Self { handle, ends: vec![0; consumers], received: vec![0; consumers] }
        }

        fn deliver(&mut self, consumer: u32, bytes: usize) {
            let end = &mut self.ends[consumer as usize];
            while self.handle.has_room(self.handle.position(*end)) {
                *end = self.handle.reserve(self.handle.position(*end), bytes);
                self.received[consumer as usize] += 1;
            }
            let _ = self.handle.park(Waiter::Consumer(consumer), self.handle.position(*end));
        }

        /// Drains the window and serves one wave. Returns its size.
        fn wave(&mut self, bytes: usize) -> usize {
            self.handle.release(self.handle.outstanding.load(Ordering::Relaxed));
            assert!(self.handle.is_wave_due());
            let mut wave = self.handle.take_wave();
            wave.sort_unstable();
            for waiter in &wave {
                let &Waiter::Consumer(consumer) = waiter else { panic!("{waiter:?} was never parked") };
                self.deliver(consumer, bytes);
            }
            wave.len()
        }
    }

    #[test]
    fn busy_consumers_get_equal_shares_from_waves_of_bounded_size() {
        for (consumers, bytes) in [(2u32, 10_000), (16, 10_000), (16, 2_000_000), (1000, 60_000)] {
            let mut busy = Busy::new(consumers as usize);
            (0..consumers).for_each(|consumer| busy.deliver(consumer, bytes));
            while busy.received.iter().sum::<usize>() < 200 * consumers as usize {
                assert!(busy.wave(bytes) <= MAX_WAVE);
            }
            assert!(busy.received.iter().all(|count| (170..230).contains(count)), "{:?}", busy.received);
        }
    }

    #[test]
    fn a_consumer_that_was_idle_does_not_starve_the_others() {
        let mut busy = Busy::new(2);
        busy.deliver(0, 100_000);
        (0..1000).for_each(|_| _ = busy.wave(100_000));
        busy.received[0] = 0;
        busy.deliver(1, 100_000);
        (0..100).for_each(|_| _ = busy.wave(100_000));
        assert!(busy.received[0].abs_diff(busy.received[1]) < 20, "{:?}", busy.received);
    }

    #[test]
    fn a_waiter_is_resumed_once_when_the_window_has_drained() {
        let handle = ConnectionHandle::new(ConnectionId(1));
        handle.reserve(0, ConnectionHandle::OUTSTANDING_HIGH);
        assert!(!handle.has_room(0) && !handle.park(Waiter::Consumer(7), 0) && !handle.park(Waiter::Consumer(7), 5));
        handle.release(ConnectionHandle::OUTSTANDING_LOW);
        assert!(!handle.is_wave_due());
        handle.release(ConnectionHandle::OUTSTANDING_LOW);
        assert!(handle.is_wave_due());
        assert_eq!(handle.take_wave(), [Waiter::Consumer(7)]);
        assert!(!handle.is_wave_due());
        assert!(handle.park(Waiter::Shard(ShardSlot::from_index(1)), 0), "no write follows");
    }

    #[test]
    fn cancelled_consumers_do_not_accumulate() {
        let handle = ConnectionHandle::new(ConnectionId(1));
        for consumer in 0..1000 {
            let _ = handle.park(Waiter::Consumer(consumer), 0);
            handle.set_consumers(0, |_| false);
        }
        assert!(handle.schedule.waiters.lock().positions.len() <= MAX_WAVE);
    }
}
