//! The result of the first message with a deduplication key. The results of its duplicates depend on it.

use std::sync::Arc;

use parking_lot::Mutex;

/// Receives whether the original was stored.
type Waiter = Box<dyn FnOnce(bool) + Send>;

enum State {
    /// The message is being routed, or its queues have not answered yet.
    InFlight(Vec<Waiter>),
    /// The open transaction of this connection and channel holds the message. No duplicate waits for that, because a transaction has no time limit.
    Uncommitted((u64, u16)),
    Stored,
    Rejected,
}

/// The first message with a deduplication key.
#[derive(Clone)]
pub struct Original(Arc<Mutex<State>>);

impl std::fmt::Debug for Original {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Original")
    }
}

impl Original {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(State::InFlight(Vec::new()))))
    }

    /// Whether all queues of the message have accepted it.
    #[must_use]
    pub fn is_stored(&self) -> bool {
        matches!(*self.0.lock(), State::Stored)
    }

    /// Whether the open transaction of this connection and channel holds the message.
    #[must_use]
    pub fn is_held_by(&self, channel: (u64, u16)) -> bool {
        matches!(*self.0.lock(), State::Uncommitted(holder) if holder == channel)
    }

    /// Calls `waiter` exactly once, with whether the message is stored. That can happen before this returns, or on another thread.
    pub fn on_result(&self, waiter: impl FnOnce(bool) + Send + 'static) {
        let is_stored = match &mut *self.0.lock() {
            State::InFlight(waiters) => return waiters.push(Box::new(waiter)),
            state => matches!(state, State::Stored),
        };
        waiter(is_stored);
    }

    pub(super) fn set_uncommitted(&self, channel: (u64, u16)) {
        self.replace(State::Uncommitted(channel));
    }

    pub(super) fn set_committed(&self) {
        let mut state = self.0.lock();
        if matches!(*state, State::Uncommitted(_)) {
            *state = State::InFlight(Vec::new());
        }
    }

    pub(super) fn set_result(&self, is_stored: bool) {
        self.replace(if is_stored { State::Stored } else { State::Rejected });
    }

    fn replace(&self, state: State) {
        let is_stored = matches!(state, State::Stored);
        let previous = std::mem::replace(&mut *self.0.lock(), state);
        if let State::InFlight(waiters) = previous {
            waiters.into_iter().for_each(|waiter| waiter(is_stored));
        }
    }
}
