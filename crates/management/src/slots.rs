//! The limit on concurrent HTTP connections.
//!
//! When all slots are taken, a new connection replaces the one that has gone longest without a request. Idle, slow and unauthenticated clients
//! therefore cannot keep others out. A connection is never replaced while the node executes an authenticated request on it.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The slots of one HTTP service.
#[derive(Debug)]
pub(crate) struct Slots {
    capacity: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// A counter that identifies connections and orders their activity.
    clock: u64,
    taken: HashMap<u64, Occupant>,
}

#[derive(Debug)]
struct Occupant {
    active_at: u64,
    is_protected: bool,
    /// Dropping it closes the connection.
    _eviction: oneshot::Sender<()>,
}

/// The slot of one connection. Dropping it frees the slot.
#[derive(Debug)]
pub(crate) struct Slot {
    slots: Arc<Slots>,
    id: u64,
}

/// Protects a connection from eviction until it is dropped.
#[derive(Debug)]
pub(crate) struct Protection(Arc<Slot>);

impl Slots {
    pub(crate) fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self { capacity, state: Mutex::default() })
    }

    /// Takes a slot. The receiver completes when the connection is evicted. `None`: all connections are protected.
    pub(crate) fn take(self: &Arc<Self>) -> Option<(Arc<Slot>, oneshot::Receiver<()>)> {
        let mut state = self.state.lock();
        if state.taken.len() >= self.capacity {
            let candidates = state.taken.iter().filter(|(_, occupant)| !occupant.is_protected);
            let oldest = *candidates.min_by_key(|(_, occupant)| occupant.active_at)?.0;
            state.taken.remove(&oldest);
        }
        state.clock += 1;
        let (id, (eviction, evicted)) = (state.clock, oneshot::channel());
        state.taken.insert(id, Occupant { active_at: id, is_protected: false, _eviction: eviction });
        Some((Arc::new(Slot { slots: Arc::clone(self), id }), evicted))
    }
}

impl Slot {
    /// Records that a request has arrived.
    pub(crate) fn touch(&self) {
        self.update(false);
    }

    pub(crate) fn protect(self: Arc<Self>) -> Protection {
        self.update(true);
        Protection(self)
    }

    fn update(&self, is_protected: bool) {
        let state = &mut *self.slots.state.lock();
        state.clock += 1;
        if let Some(occupant) = state.taken.get_mut(&self.id) {
            (occupant.active_at, occupant.is_protected) = (state.clock, is_protected);
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.state.lock().taken.remove(&self.id);
    }
}

impl Drop for Protection {
    fn drop(&mut self) {
        self.0.touch();
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn the_least_recently_active_unprotected_connection_is_evicted() {
        let slots = Slots::new(2);
        let take = || slots.take().expect("a slot");
        let ((first, mut first_evicted), (_second, mut second_evicted)) = (take(), take());
        first.touch();
        let (third, _) = take();
        assert_eq!(first_evicted.try_recv(), Err(TryRecvError::Empty));
        assert_eq!(second_evicted.try_recv(), Err(TryRecvError::Closed));
        let (_first, protection) = (first.protect(), Arc::clone(&third).protect());
        assert!(slots.take().is_none());
        drop(protection);
        assert!(slots.take().is_some());
        assert_eq!(first_evicted.try_recv(), Err(TryRecvError::Empty));
    }
}
