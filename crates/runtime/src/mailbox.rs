//! The line between two tasks: many senders, one receiver, items handed over in bulk.
//!
//! A receiver takes all that waits at once, so a lock and a wake-up are paid per batch, not per item. The line itself has no
//! limit: each user says what bounds it (a connection's unapplied bytes for a shard's inbox, the bytes of its outbox for
//! a connection's mailbox).

use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

/// A line of items for one receiver.
#[derive(Debug)]
pub struct Mailbox<T> {
    inner: Mutex<Inner<T>>,
}

#[derive(Debug)]
struct Inner<T> {
    items: Vec<T>,
    waker: Option<Waker>,
}

impl<T> Default for Mailbox<T> {
    fn default() -> Self {
        Self { inner: Mutex::new(Inner { items: Vec::new(), waker: None }) }
    }
}

impl<T> Mailbox<T> {
    /// Adds an item and wakes the receiver.
    pub fn send(&self, item: T) {
        let mut inner = self.inner.lock();
        inner.items.push(item);
        let waker = inner.waker.take();
        drop(inner);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Adds an item and wakes nobody: the task that does this sees to the item, or wakes the receiver.
    pub fn put(&self, item: T) {
        self.inner.lock().items.push(item);
    }

    /// Moves all that waits into `items`, which must be empty, in place of the receiver, which may be asleep and stays so.
    pub fn take_over(&self, items: &mut Vec<T>) {
        debug_assert!(items.is_empty(), "the previous batch was processed");
        std::mem::swap(&mut self.inner.lock().items, items);
    }

    /// Puts back what was taken over, before all that came since, and wakes the receiver.
    pub fn put_back(&self, items: &mut Vec<T>) {
        let mut inner = self.inner.lock();
        items.append(&mut inner.items);
        std::mem::swap(&mut inner.items, items);
        let waker = inner.waker.take();
        drop(inner);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Adds all of `items`, which is left empty, and wakes the receiver.
    pub fn send_all(&self, items: &mut Vec<T>) {
        if items.is_empty() {
            return;
        }
        let mut inner = self.inner.lock();
        if inner.items.is_empty() {
            std::mem::swap(&mut inner.items, items);
        } else {
            inner.items.append(items);
        }
        let waker = inner.waker.take();
        drop(inner);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Wakes the receiver, which finds out by itself what there is to do.
    pub fn wake(&self) {
        let waker = self.inner.lock().waker.take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Frees unused capacity.
    pub fn shrink(&self) {
        self.inner.lock().items.shrink_to_fit();
    }

    /// Whether nothing waits.
    pub fn is_empty(&self) -> bool {
        self.inner.lock().items.is_empty()
    }

    /// Moves all that waits into `items`, which must be empty. The receiver is awake: until it asks to be woken again, by one of the methods
    /// that can be pending, nobody does.
    pub fn take(&self, items: &mut Vec<T>) {
        debug_assert!(items.is_empty(), "the previous batch was processed");
        let mut inner = self.inner.lock();
        inner.waker = None;
        std::mem::swap(&mut inner.items, items);
    }

    /// Pending while nothing waits.
    pub fn poll_ready(&self, context: &mut Context<'_>) -> Poll<()> {
        self.inner.lock().poll_ready(context)
    }

    /// Moves all that waits into `items`, which must be empty; pending while nothing does.
    pub fn poll_take(&self, context: &mut Context<'_>, items: &mut Vec<T>) -> Poll<()> {
        debug_assert!(items.is_empty(), "the previous batch was processed");
        let mut inner = self.inner.lock();
        std::task::ready!(inner.poll_ready(context));
        std::mem::swap(&mut inner.items, items);
        Poll::Ready(())
    }
}

impl<T> Inner<T> {
    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if !self.items.is_empty() {
            return Poll::Ready(());
        }
        if !self.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            self.waker = Some(context.waker().clone());
        }
        Poll::Pending
    }
}

/// What a receiver has done in a turn.
#[derive(Clone, Copy, Debug)]
pub struct TurnLoad {
    /// The items that it took from its mailbox.
    pub items: usize,
    /// It has used up its time slice, and will continue without a new item. The tasks that it has woken wait on its thread until it
    /// yields.
    pub has_more_work: bool,
}

/// When a receiver lets others run between two turns.
///
/// Under load it should: what they send meanwhile is then one large next turn, where each would otherwise wake the receiver for a turn of its
/// own. With little to do it should not: the runtime would look at all sockets and wake another thread only to find the receiver again, which
/// is several system calls for each message. So it is tried now and then, and done for as long as it brings something together.
#[derive(Debug, Default)]
pub struct YieldPolicy {
    turns: u32,
    /// Others ran before the turn that was just done.
    paused: bool,
    worth_it: bool,
}

impl YieldPolicy {
    /// So many turns are between two trials: few enough to notice load within a millisecond of it.
    const TRY_EVERY: u32 = 16;

    /// Yields after a turn if that is useful.
    pub async fn pause<T>(&mut self, mailbox: &Mailbox<T>, load: TurnLoad) {
        if self.should_pause(mailbox, load.items) || load.has_more_work {
            tokio::task::yield_now().await;
        }
    }

    fn should_pause<T>(&mut self, mailbox: &Mailbox<T>, items: usize) -> bool {
        if self.paused {
            self.worth_it = items > 1;
        }
        self.turns = self.turns.wrapping_add(1);
        // Who has more to do already must let others run in any case.
        self.paused = self.worth_it || self.turns.is_multiple_of(Self::TRY_EVERY) || !mailbox.is_empty();
        self.paused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_receiver_with_more_work_lets_the_tasks_run_that_it_has_woken() {
        let (mailbox, mut policy) = (Mailbox::<u32>::default(), YieldPolicy::default());
        let other = tokio::spawn(async {});
        policy.pause(&mailbox, TurnLoad { items: 1, has_more_work: false }).await;
        assert!(!other.is_finished());
        policy.pause(&mailbox, TurnLoad { items: 1, has_more_work: true }).await;
        assert!(other.is_finished());
    }

    #[test]
    fn a_receiver_pauses_for_as_long_as_that_brings_items_together() {
        let mailbox = Mailbox::<u32>::default();
        let mut pace = YieldPolicy::default();
        let calm = (0..64).filter(|_| pace.should_pause(&mailbox, 1)).count();
        assert_eq!(calm, 4, "now and then");
        while !pace.should_pause(&mailbox, 1) {}
        assert!((0..64).all(|_| pace.should_pause(&mailbox, 3)), "under load");
        assert!(!pace.should_pause(&mailbox, 1), "the load is over");
        mailbox.send(1);
        assert!(pace.should_pause(&mailbox, 1), "there is more");
    }

    #[test]
    fn what_was_taken_over_and_put_back_comes_first() {
        let mailbox = Mailbox::default();
        let (mut context, mut items) = (Context::from_waker(Waker::noop()), Vec::new());
        mailbox.put(1);
        mailbox.take_over(&mut items);
        mailbox.send(2);
        mailbox.put_back(&mut items);
        assert!(items.is_empty() && mailbox.poll_take(&mut context, &mut items).is_ready());
        assert_eq!(items, [1, 2]);
    }

    #[test]
    fn items_arrive_in_order_and_in_bulk() {
        let mailbox = Mailbox::default();
        let mut context = Context::from_waker(Waker::noop());
        let mut items = Vec::new();
        assert!(mailbox.poll_take(&mut context, &mut items).is_pending());
        mailbox.send(1);
        mailbox.send_all(&mut vec![2, 3]);
        assert!(mailbox.poll_take(&mut context, &mut items).is_ready());
        assert_eq!(items, [1, 2, 3]);
        items.clear();
        assert!(mailbox.poll_take(&mut context, &mut items).is_pending());
    }
}
