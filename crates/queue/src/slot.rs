//! The delivery state of one message.

use crate::Stamp;
use crate::holders::HolderIndex;

/// In milliseconds, this is more than 8,000 years.
const U48_MAX: u64 = (1 << 48) - 1;

/// The state of a message that is not settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// It can be delivered.
    Ready,
    /// It was requeued and waits for its retry.
    Delayed,
    /// It is unacknowledged; [`Slot::holder`] has it.
    Held,
    /// It is being dead-lettered.
    Leaving,
}

/// A time or a counter in six bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct U48([u8; 6]);

impl U48 {
    #[inline]
    pub(crate) fn new(value: u64) -> Self {
        let [a, b, c, d, e, f, ..] = value.min(U48_MAX).to_le_bytes();
        Self([a, b, c, d, e, f])
    }

    /// The largest value stands for `u64::MAX`.
    #[inline]
    pub(crate) fn get(self) -> u64 {
        let [a, b, c, d, e, f] = self.0;
        let value = u64::from_le_bytes([a, b, c, d, e, f, 0, 0]);
        if value == U48_MAX { u64::MAX } else { value }
    }
}

/// What a queue must know of a message without its body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slot {
    pub(crate) state: State,
    /// Valid in the state `Held`.
    pub(crate) holder: HolderIndex,
    /// The length of the body.
    pub(crate) body_bytes: u32,
    enqueued_at: U48,
    ttl: U48,
    priority: u8,
    flags: u8,
}

/// Unacknowledged messages stay within their memory target only if a slot has this size.
const _: () = assert!(size_of::<Option<Slot>>() == 24);

const HAS_PRIORITY: u8 = 1;
const REDELIVERED: u8 = 1 << 1;
const ESTIMATED: u8 = 1 << 2;
const ADOPTED: u8 = 1 << 3;

impl Slot {
    /// The slot of a ready message.
    #[inline]
    pub(crate) fn new(stamp: Stamp, body_bytes: u32) -> Self {
        Self {
            state: State::Ready,
            holder: HolderIndex::default(),
            body_bytes,
            enqueued_at: U48::new(stamp.enqueued_at_ms),
            ttl: U48::new(stamp.ttl_ms),
            priority: stamp.priority.unwrap_or(0),
            flags: if stamp.priority.is_some() { HAS_PRIORITY } else { 0 },
        }
    }

    /// The slot of a ready message that has not been read. It has no stamp, and its size is an estimate.
    pub(crate) fn estimated(body_bytes: u32) -> Self {
        Self { flags: ESTIMATED, ..Self::new(Stamp::default(), body_bytes) }
    }

    /// Replaces the estimates.
    pub(crate) fn refine(&mut self, stamp: Stamp, body_bytes: u32) {
        let exact = Self::new(stamp, body_bytes);
        let flags = exact.flags | (self.flags & (REDELIVERED | ADOPTED));
        *self = Self { state: self.state, holder: self.holder, flags, ..exact };
    }

    #[inline]
    pub(crate) fn is_estimated(&self) -> bool {
        self.flags & ESTIMATED != 0
    }

    #[inline]
    pub(crate) fn stamp(&self) -> Stamp {
        let priority = (self.flags & HAS_PRIORITY != 0).then_some(self.priority);
        Stamp { enqueued_at_ms: self.enqueued_at.get(), ttl_ms: self.ttl.get(), priority }
    }

    /// Whether this leader has requeued the message after a delivery.
    #[inline]
    pub(crate) fn is_redelivered(&self) -> bool {
        self.flags & REDELIVERED != 0
    }

    pub(crate) fn mark_redelivered(&mut self) {
        self.flags |= REDELIVERED;
    }

    /// Gives the message to a holder.
    #[inline]
    pub(crate) fn hold(&mut self, holder: HolderIndex) {
        (self.state, self.holder) = (State::Held, holder);
        self.flags &= !ADOPTED;
    }

    /// Whether a client holds the message only because its node has reported that. Valid in the state `Held`.
    pub(crate) fn is_adopted(&self) -> bool {
        self.flags & ADOPTED != 0
    }

    pub(crate) fn mark_adopted(&mut self) {
        self.flags |= ADOPTED;
    }
}
