//! The deadline of a shard's next turn, which turns on the log thread set and clear without involving the shard's task.
//!
//! Under steady traffic, each acknowledgement sets a deadline, and the next publish clears it. The task therefore keeps its timer when
//! the deadline is cleared or postponed. It runs a turn only if the deadline is still due when the timer expires.

use std::future::poll_fn;
use std::task::Poll;

use parking_lot::Mutex;
use runtime::{Mailbox, clock};

/// The times are cluster times in milliseconds. The setters need the shard's lock, which orders them.
#[derive(Default)]
pub(super) struct Deadline(Mutex<Times>);

#[derive(Default)]
struct Times {
    due_ms: Option<u64>,
    /// When the task's timer expires. It is set and not later than `due_ms` while that is set.
    timer_ms: Option<u64>,
}

impl Deadline {
    /// Sets the deadline after a turn of the task.
    pub(super) fn set(&self, due_ms: Option<u64>) {
        *self.0.lock() = Times { due_ms, timer_ms: due_ms };
    }

    /// Sets the deadline after a turn on another thread. Wakes the task if it has to move its timer.
    pub(super) fn set_inline<T>(&self, due_ms: Option<u64>, mailbox: &Mailbox<T>) {
        let mut times = self.0.lock();
        times.due_ms = due_ms;
        if due_ms.is_some_and(|due_ms| times.timer_ms.is_none_or(|timer_ms| due_ms < timer_ms)) {
            times.timer_ms = due_ms;
            drop(times);
            mailbox.wake();
        }
    }

    /// Waits until the mailbox has input or the deadline is due.
    pub(super) async fn wait<T>(&self, mailbox: &Mailbox<T>, timer: &mut clock::Timer) {
        loop {
            let timer_ms = self.0.lock().timer_ms;
            // The mailbox registers the waker before the comparison, so no change is missed.
            let has_input = poll_fn(|context| match mailbox.poll_ready(context) {
                Poll::Pending if self.0.lock().timer_ms == timer_ms => Poll::Pending,
                polled => Poll::Ready(polled.is_ready()),
            });
            let needs_turn = tokio::select! {
                biased;
                has_input = has_input => has_input,
                () = timer.sleep_until(timer_ms.unwrap_or_default()), if timer_ms.is_some() => self.expire_timer(),
            };
            if needs_turn {
                return;
            }
        }
    }

    /// Moves the timer to the deadline, and returns whether that is due.
    fn expire_timer(&self) -> bool {
        let mut times = self.0.lock();
        times.timer_ms = times.due_ms;
        times.due_ms.is_some_and(|due_ms| due_ms <= clock::now_ms())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;

    /// Starts a wait, and then sets deadlines relative to the start. Returns the milliseconds until the wait ends, up to 500.
    async fn waited_ms(deadlines: &[Option<u64>]) -> Option<u64> {
        let (shared, start_ms) = (Arc::new((Deadline::default(), Mailbox::<()>::default())), clock::now_ms());
        let waiter = Arc::clone(&shared);
        let task = tokio::spawn(async move { waiter.0.wait(&waiter.1, &mut clock::Timer::default()).await });
        tokio::task::yield_now().await;
        deadlines.iter().for_each(|due_ms| shared.0.set_inline(due_ms.map(|it| start_ms + it), &shared.1));
        tokio::time::timeout(Duration::from_millis(500), task).await.ok().map(|_| clock::now_ms() - start_ms)
    }

    #[tokio::test]
    async fn only_the_last_deadline_of_the_inline_turns_causes_a_turn() {
        assert_eq!(waited_ms(&[Some(10), None]).await, None);
        assert!(waited_ms(&[Some(10), None, Some(40)]).await.is_some_and(|ms| ms >= 40));
        assert!(waited_ms(&[Some(3_600_000), Some(10)]).await.is_some());
    }
}
