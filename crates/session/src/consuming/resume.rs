//! Resumes consumers that the connection's delivery window or a channel's shared prefetch has parked.

use std::time::{Duration, Instant};

use inboxes::Waiter;
use queue::{Op, QueueId};

use super::channel::Consumer;
use super::state::Consuming;
use crate::context::Context;

/// How long a wave without any result delays the next one. This keeps a shard without a leader from stalling the other shards.
const WAVE_TIMEOUT: Duration = Duration::from_millis(10);

/// Consumers that were resumed together, and have not caused a delivery yet. If the next wave followed at once, it could overtake them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wave {
    /// The turn that carries the resumes.
    turn: u64,
    expires_at: Instant,
}

impl Consuming {
    /// Resumes a consumer that was parked or has received credit. A stream consumer reads by itself, and does not wait for its shard.
    pub(crate) fn resume(&self, cx: &mut Context, number: u32) {
        match self.consumer(number) {
            Some(Consumer { stream: Some(_), .. }) => self.read_stream(cx, number),
            Some(it) => cx.staging.op(it.shard, Op::Resume { queue: it.queue, consumer: cx.consumer_id(number) }),
            None => {}
        }
    }

    /// Must precede the flush of a turn's ops.
    #[inline]
    pub(crate) fn end_turn(&mut self, cx: &mut Context) {
        if cx.handle.consumers() != self.consumers.len() {
            cx.handle.set_consumers(self.consumers.len(), |number| self.consumers.contains_key(&number));
        }
        self.use_window(cx);
    }

    // ---- the delivery window ----------------------------------------------------------------------------------------

    /// The cost of the deliveries in the adapter's output buffer.
    #[inline]
    pub(crate) fn unwritten_cost(&self) -> usize {
        self.unwritten_cost
    }

    pub(crate) fn defer(&mut self, cost: usize) {
        self.unwritten_cost -= cost;
    }

    pub(crate) fn undefer(&mut self, cost: usize) {
        self.unwritten_cost += cost;
    }

    /// The socket has taken `written` bytes of the output buffer, and `remaining` bytes are left.
    #[inline]
    pub(crate) fn written(&mut self, cx: &mut Context, written: usize, remaining: usize) {
        // The cost of a delivery only estimates its encoded size. Releasing the written bytes instead of their share would let the
        // buffer grow without bound if the estimate is too low.
        let released = match remaining {
            0 => self.unwritten_cost,
            _ => usize::try_from(self.unwritten_cost as u128 * written as u128 / (written + remaining) as u128)
                .expect("a share is at most the whole"),
        };
        if released > 0 {
            self.unwritten_cost -= released;
            cx.handle.release(released);
            self.responders.requester_has_read(cx);
            self.use_window(cx);
        }
    }

    #[inline]
    fn use_window(&mut self, cx: &mut Context) {
        if cx.handle.is_wave_due() && self.wave.is_none_or(|wave| wave.expires_at <= cx.now) {
            self.resume_wave(cx);
        }
    }

    fn resume_wave(&mut self, cx: &mut Context) {
        self.wave = Some(Wave { turn: cx.turns.current(), expires_at: cx.now + WAVE_TIMEOUT });
        for waiter in cx.handle.take_wave() {
            match waiter {
                Waiter::Consumer(number) => self.resume(cx, number),
                // This op resumes no consumer. It makes the forwarder check the window again.
                Waiter::Shard(shard) => {
                    cx.staging.op(shard, Op::Resume { queue: QueueId(0), consumer: cx.consumer_id(0) });
                }
            }
        }
    }

    /// When a turn is needed for the next wave, unless an event causes one earlier.
    #[inline]
    pub(crate) fn next_wave(&self, cx: &Context) -> Option<Instant> {
        self.wave.filter(|_| cx.handle.is_wave_due()).map(|wave| wave.expires_at)
    }

    /// The shards have applied the batches of a turn. If its wave found only empty queues, the next wave can follow.
    #[inline]
    pub(crate) fn turn_done(&mut self, turn: u64) {
        self.wave.take_if(|wave| wave.turn == turn);
    }

    // ---- the shared prefetch ----------------------------------------------------------------------------------------

    /// Frees places in a channel's shared prefetch.
    pub(super) fn return_shared_prefetch(&mut self, cx: &mut Context, number: u16, places: u32) {
        if let Some(limiter) = self.channels.get(&number).and_then(|channel| channel.limiter.as_ref()) {
            limiter.give_back(places);
            self.fill_shared_prefetch(cx, number);
        }
    }

    /// Resumes one parked consumer per free place, in round-robin order. Resuming all of them would always give the places to the
    /// fastest shard.
    fn fill_shared_prefetch(&mut self, cx: &mut Context, number: u16) {
        let Some(channel) = self.channels.get_mut(&number) else { return };
        let Some(limiter) = &channel.limiter else { return };
        let mut room = limiter.room();
        while room > 0
            && let Some(next) = limiter.take_parked(channel.resumed_last)
        {
            channel.resumed_last = next;
            if let Some(&Consumer { shard, queue, .. }) = self.consumers.get(&next).map(Box::as_ref) {
                cx.staging.op(shard, Op::Resume { queue, consumer: cx.consumer_id(next) });
                room -= 1;
                if room == 0 {
                    self.resuming.insert(number);
                }
            }
        }
    }

    /// A shard has applied a batch. If the resumed consumers' queues were empty, the next consumers get the free places.
    #[inline]
    pub(crate) fn batch_done(&mut self, cx: &mut Context) {
        if !self.resuming.is_empty() {
            std::mem::take(&mut self.resuming).into_iter().for_each(|channel| self.fill_shared_prefetch(cx, channel));
        }
    }
}
