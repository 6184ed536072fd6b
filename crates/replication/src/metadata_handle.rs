//! The interface through which other tasks reach the metadata task and check its lease.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use cluster::LeaseTerm;
use inboxes::MetadataInput;
use parking_lot::RwLock;
use runtime::Mailbox;
use tokio::time::Instant;

/// The metadata task's mailbox, and the lease state that only this task sets.
#[derive(Debug)]
pub struct MetadataHandle {
    mailbox: Arc<Mailbox<MetadataInput>>,
    /// The origin of the lease times, which is also that of the Raft clock.
    started: Instant,
    /// When the lease that the metadata leader granted to this node expires, in microseconds.
    up_to_date_until: AtomicU64,
    /// The Raft lease of the metadata group. It is expired unless this node leads the group.
    leader_lease: RwLock<LeaseTerm>,
    /// The lease has been checked since [`Self::take_relied_on`], so it is worth renewing.
    was_relied_on: AtomicBool,
    /// See [`Self::is_propagating`].
    is_propagating: AtomicBool,
}

impl MetadataHandle {
    /// A handle without a lease. `started` is the origin of the lease times.
    pub fn new(started: Instant) -> Self {
        Self {
            mailbox: Arc::default(),
            started,
            up_to_date_until: AtomicU64::new(0),
            leader_lease: RwLock::default(),
            was_relied_on: AtomicBool::new(false),
            is_propagating: AtomicBool::new(false),
        }
    }

    /// Sends an input to the metadata task.
    pub fn send(&self, input: MetadataInput) {
        self.mailbox.send(input);
    }

    /// The mailbox, for the task that reads it.
    pub fn mailbox(&self) -> &Arc<Mailbox<MetadataInput>> {
        &self.mailbox
    }

    /// Whether this node holds the lease, and so has applied every completed change. [`MetadataInput::CatchUp`] waits for that.
    pub fn is_up_to_date(&self) -> bool {
        if !self.was_relied_on.load(Ordering::Relaxed) {
            self.was_relied_on.store(true, Ordering::Relaxed);
        }
        self.holds_lease()
    }

    /// Like [`Self::is_up_to_date`], but causes no renewal. In an idle cluster, only the metadata leader holds the lease.
    pub(crate) fn holds_lease(&self) -> bool {
        let now = self.started.elapsed();
        let is_leased = now.as_micros() < u128::from(self.up_to_date_until.load(Ordering::Acquire));
        is_leased || now < self.leader_lease.read().until()
    }

    /// Sets the Raft lease when this node gains or loses the leadership of the metadata.
    pub fn set_leader_lease(&self, lease: LeaseTerm) {
        *self.leader_lease.write() = lease;
    }

    /// Sets the expiry of the lease that the leader has granted.
    pub fn set_up_to_date_until(&self, until: Duration) {
        self.up_to_date_until.store(u64::try_from(until.as_micros()).unwrap_or(u64::MAX), Ordering::Release);
    }

    /// Whether this node has applied a metadata change that another node which serves clients may still lack.
    pub fn is_propagating(&self) -> bool {
        self.is_propagating.load(Ordering::Acquire)
    }

    /// Sets [`Self::is_propagating`].
    pub fn set_propagating(&self, is_propagating: bool) {
        self.is_propagating.store(is_propagating, Ordering::Release);
    }

    /// Whether [`Self::is_up_to_date`] has been called since the last call.
    pub fn take_relied_on(&self) -> bool {
        self.was_relied_on.swap(false, Ordering::Relaxed)
    }
}
