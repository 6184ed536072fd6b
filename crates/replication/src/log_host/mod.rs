//! Hosts client and inter-node connections with light durable traffic on the log thread.
//!
//! Handing a message to the log thread and back costs more CPU time than processing and syncing it. The log thread therefore
//! polls the sockets of such connections itself, runs their shards' turns, syncs, and writes the replies.
//!
//! Hosting is only an optimization. The connection's own task stays on the worker pool, and takes the connection back when it is
//! *evicted*: when the [policy] says so, or when the log thread does not return from the disk.

mod guest;
mod policy;
mod tenant;
mod traffic;

use std::cell::Cell;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use inboxes::{ShardInput, ShardSlot};
use runtime::Mailbox;
use storage::Log;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use topology::ShardId;

pub use self::guest::Guest;
use self::tenant::HostTenant;
pub use self::traffic::{SentTo, Traffic};
use crate::table::{InlineLimits, ShardTable};

/// These limits are high, because the log thread has to write the output of hosted connections in any case.
const INLINE_LIMITS: InlineLimits = InlineLimits { steps: 1024, bytes: 512 * 1024 };
/// Connections are evicted when the log thread has been away from their sockets for one or two of these intervals.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(20);
/// They are also evicted when one round of polls lasts for this many intervals, because a connection is blocking the thread. An idle
/// round ends after 50 ms.
const POLLING_INTERVALS: u32 = 5;

thread_local! {
    /// This thread is the log thread, and it is polling hosted connections.
    static IS_POLLING: Cell<bool> = const { Cell::new(false) };
}

/// The only interface to hosting.
pub struct LogHost {
    log: Log,
    /// The log thread's runtime, once it has accepted connections.
    runtime: OnceLock<Handle>,
    is_open: AtomicBool,
    connections: AtomicUsize,
    arrived: Notify,
    evicted: Notify,
    /// Counts how often the log thread has begun and ended polling. It is odd during polling.
    phase: AtomicU64,
    /// The durable shards that have input from hosted connections. It is emptied after each round of polls.
    due_shards: Mailbox<ShardId>,
    /// Counts the turns of those shards that were left to the workers.
    handovers: AtomicU64,
}

/// A hosted task, which ends when this is dropped.
struct Hosted<'a>(&'a LogHost, JoinHandle<()>);

impl Drop for Hosted<'_> {
    fn drop(&mut self) {
        self.1.abort();
        self.0.connections.fetch_sub(1, Ordering::SeqCst);
    }
}

impl LogHost {
    pub(crate) fn new(log: Log) -> Self {
        Self {
            log,
            runtime: OnceLock::new(),
            is_open: AtomicBool::new(false),
            connections: AtomicUsize::new(0),
            arrived: Notify::new(),
            evicted: Notify::new(),
            phase: AtomicU64::new(0),
            due_shards: Mailbox::default(),
            handovers: AtomicU64::new(0),
        }
    }

    /// The log thread's side of the host. No connection is hosted unless the log writer runs it.
    pub fn tenant(self: &Arc<Self>, table: &Arc<ShardTable>) -> Box<dyn storage::Tenant> {
        Box::new(HostTenant::new(Arc::clone(self), Arc::downgrade(table)))
    }

    /// The limits of the turn after a sync, if any connection is hosted.
    pub(crate) fn inline_limits(&self) -> Option<InlineLimits> {
        (self.connections() > 0).then_some(INLINE_LIMITS)
    }

    pub(crate) fn handovers(&self) -> u64 {
        self.handovers.load(Ordering::Relaxed)
    }

    /// Whether the log thread accepts connections.
    fn is_open(&self) -> bool {
        self.is_open.load(Ordering::SeqCst)
    }

    /// The number of hosted connections.
    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }

    /// Runs a connection's task on the log thread. Returns when the task has ended, or is refused or evicted. After an eviction, the
    /// task may be polled once more and is dropped much later.
    async fn run(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut evicted = pin!(self.evicted.notified());
        evicted.as_mut().enable();
        let Some(runtime) = self.runtime.get().filter(|_| self.is_open()) else { return };
        let is_first = self.connections.fetch_add(1, Ordering::SeqCst) == 0;
        let mut hosted = Hosted(self, runtime.spawn(task));
        if is_first {
            self.log.interrupt();
            self.arrived.notify_one();
        }
        tokio::select! {
            _ = &mut hosted.1 => {}
            () = evicted => {}
        }
    }

    /// Sends a connection's input to a shard. For a hosted caller and a durable shard, the log thread runs the shard's turn
    /// after the current round of polls. Otherwise the shard's task is woken.
    #[inline]
    pub fn send(&self, table: &ShardTable, slot: ShardSlot, input: ShardInput) {
        let Some(shard) = table.shard_id(slot).filter(|_| IS_POLLING.get()) else {
            return table.mailbox(slot).send(input);
        };
        table.mailbox(slot).put(input);
        self.due_shards.send(shard);
    }

    /// Evicts all connections, and refuses new ones.
    fn close(&self) {
        self.is_open.store(false, Ordering::SeqCst);
        self.evicted.notify_waiters();
    }

    /// Closes the host whenever the disk or a connection holds up the log thread.
    async fn watch(self: Arc<Self>) {
        let mut stalled_intervals = 0_u32;
        loop {
            if self.connections() == 0 {
                self.arrived.notified().await;
                stalled_intervals = 0;
            }
            let before = self.phase.load(Ordering::Relaxed);
            tokio::time::sleep(WATCHDOG_INTERVAL).await;
            let is_stalled = self.phase.load(Ordering::Relaxed) == before;
            stalled_intervals = if is_stalled { stalled_intervals.saturating_add(1) } else { 0 };
            let limit = if before.is_multiple_of(2) { 1 } else { POLLING_INTERVALS };
            if stalled_intervals >= limit && self.connections() > 0 {
                self.close();
            }
        }
    }
}
