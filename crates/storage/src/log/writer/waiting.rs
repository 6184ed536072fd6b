//! The writer thread's loop: it waits for submissions, for overlapping syncs, or in its tenant.

use std::{
    task::{Context, Poll},
    time::{Duration, Instant},
};

use super::{Turn, Writer};
use crate::log::{Inbox, Tenant};

/// After this long without work, the writer adds an empty frame, which proves that the previous frame was synced.
const IDLE: Duration = Duration::from_millis(50);

impl Writer {
    /// Lends the writer thread to `tenant` between its turns.
    pub fn set_tenant(&mut self, tenant: Box<dyn Tenant>) {
        self.tenant = Some(tenant);
    }

    /// The writer thread. Returns when the log is closed.
    pub fn run(&mut self) {
        self.is_threaded = true;
        loop {
            self.shared.at_disk.set(self.overlapping.oldest_start());
            let is_syncing = !self.overlapping.is_idle();
            let has_work = match is_syncing {
                true => self.wait_during_syncs(),
                false => self.wait_in_tenant().unwrap_or_else(|| self.wait_for_work()),
            };
            self.shared.at_disk.set(self.overlapping.oldest_start().or_else(|| Some(Instant::now())));
            self.finish_overlapping(false);
            if has_work && self.turn() == Turn::Closed {
                return self.shared.at_disk.set(None);
            }
            if !has_work && !is_syncing {
                self.idle();
            }
        }
    }

    /// Sleeps until the oldest sync has ended or another turn can begin. Returns whether one can.
    fn wait_during_syncs(&self) -> bool {
        let can_turn = |inbox: &Inbox| inbox.closed || inbox.urgent && self.overlapping.has_free_thread();
        let mut inbox = self.shared.inbox.lock();
        while !can_turn(&inbox) && inbox.sync_results[self.overlapping.oldest_thread()].is_none() {
            self.shared.wake_writer.wait(&mut inbox);
        }
        can_turn(&inbox)
    }

    /// Runs the tenant until a turn is due, or for [`IDLE`]. Returns whether there is work, or `None` if the tenant is idle.
    fn wait_in_tenant(&mut self) -> Option<bool> {
        let poll_writer = |context: &mut Context<'_>| {
            let mut inbox = self.shared.inbox.lock();
            if inbox.urgent || inbox.closed {
                return Poll::Ready(());
            }
            (inbox.waker, inbox.wakes_by_itself) = (Some(context.waker().clone()), true);
            Poll::Pending
        };
        self.tenant.as_mut()?.run(&poll_writer, IDLE).then(|| {
            let mut inbox = self.shared.inbox.lock();
            (inbox.waker, inbox.wakes_by_itself) = (None, false);
            inbox.urgent || inbox.closed || !inbox.messages.is_empty()
        })
    }

    /// Sleeps until there is something to write. Returns `false` after [`IDLE`] without work if the last frame is unproven.
    fn wait_for_work(&self) -> bool {
        let mut inbox = self.shared.inbox.lock();
        while inbox.messages.is_empty() && !inbox.urgent && !inbox.closed {
            if !self.can_prove() {
                self.shared.wake_writer.wait(&mut inbox);
                continue;
            }
            inbox.wakes_by_itself = true;
            let timed_out = self.shared.wake_writer.wait_for(&mut inbox, IDLE).timed_out();
            inbox.wakes_by_itself = false;
            if timed_out {
                // Lazy submissions have waited long enough.
                return inbox.urgent || !inbox.messages.is_empty();
            }
        }
        // Lazy submissions wait for an urgent one, up to a deadline.
        let deadline = Instant::now() + IDLE;
        while !inbox.urgent && !inbox.closed {
            if self.shared.wake_writer.wait_until(&mut inbox, deadline).timed_out() {
                break;
            }
        }
        true
    }
}
