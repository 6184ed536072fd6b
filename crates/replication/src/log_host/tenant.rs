//! The log thread's side of hosting: it polls the connections between two syncs.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use storage::Tenant;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::Sleep;

use super::policy::{Policy, WINDOW};
use super::{INLINE_LIMITS, IS_POLLING, LogHost};
use crate::table::ShardTable;
use crate::transport::Link;

/// Connections are evicted when none has had durable traffic for this long, so that an idle node's watchdog sleeps.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The most connections that are polled before a sync. Larger rounds would only delay their first messages.
const POLLS_PER_ROUND: u32 = 256;

/// Runs hosted connections on the log thread.
pub(super) struct HostTenant {
    host: Arc<LogHost>,
    table: Weak<ShardTable>,
    workers: Handle,
    /// Created on the log thread, because a runtime must not be dropped in an asynchronous context.
    runtime: Option<(Runtime, Pin<Box<Sleep>>)>,
    policy: Policy,
    /// The start of the policy's window, and the thread's CPU time then.
    window: (Instant, Duration),
    /// When a hosted connection last had durable traffic, or none was hosted.
    active_at: Instant,
    due_shards: Vec<topology::ShardId>,
}

impl HostTenant {
    /// Starts the watchdog on the current runtime.
    pub(super) fn new(host: Arc<LogHost>, table: Weak<ShardTable>) -> Self {
        let workers = Handle::current();
        workers.spawn(Arc::clone(&host).watch());
        let (now, policy) = (Instant::now(), Policy::default());
        Self {
            host,
            table,
            workers,
            runtime: None,
            policy,
            window: (now, Duration::ZERO),
            active_at: now,
            due_shards: Vec::new(),
        }
    }

    /// Opens or closes the host at the end of a window.
    fn decide(&mut self, now: Instant) {
        if now < self.window.0 + WINDOW {
            return;
        }
        let cpu_time = platform::thread_cpu_time();
        let (started_at, cpu_time_before) = std::mem::replace(&mut self.window, (now, cpu_time));
        let is_allowed = self.policy.end_window(now - started_at, cpu_time.saturating_sub(cpu_time_before));
        if self.host.connections() == 0 {
            self.active_at = now;
        }
        if is_allowed && now < self.active_at + IDLE_TIMEOUT && self.runtime.is_some() {
            self.host.is_open.store(true, Ordering::SeqCst);
        } else {
            self.host.close();
        }
    }

    /// Does nothing if the runtime exists, or if the system has no descriptors for it.
    fn start_runtime(&mut self) {
        if self.runtime.is_none()
            && let Ok(runtime) = Builder::new_current_thread().enable_all().event_interval(POLLS_PER_ROUND).build()
        {
            let timer = {
                let _context = runtime.enter();
                Box::pin(tokio::time::sleep(Duration::ZERO))
            };
            self.host.runtime.get_or_init(|| runtime.handle().clone());
            self.runtime = Some((runtime, timer));
        }
    }
}

impl Tenant for HostTenant {
    fn synced(&mut self, elapsed: Duration, is_device_slow: bool) {
        Link::uncork();
        self.start_runtime();
        self.policy.synced(elapsed, is_device_slow);
        self.decide(Instant::now());
    }

    fn run(&mut self, poll_writer: &dyn Fn(&mut Context<'_>) -> Poll<()>, timeout: Duration) -> bool {
        if self.host.connections() == 0 {
            return false;
        }
        let now = Instant::now();
        self.decide(now);
        let Self { host, table, workers, runtime: Some((runtime, timer)), due_shards, active_at, .. } = self else {
            return false;
        };
        timer.as_mut().reset((now + timeout).into());
        let mut poll = |context: &mut Context<'_>| {
            while host.due_shards.poll_take(context, due_shards).is_ready() {
                Link::cork();
                *active_at = now;
                due_shards.sort_unstable();
                due_shards.dedup();
                let table = table.upgrade();
                for shard in due_shards.drain(..) {
                    let Some(table) = &table else { break };
                    let (replica, mailbox) = (table.local_replica(shard), table.durable_mailbox(shard));
                    if !replica.is_some_and(|replica| replica.take_turn(mailbox, workers, INLINE_LIMITS)) {
                        host.handovers.fetch_add(1, Ordering::Relaxed);
                        mailbox.wake();
                    }
                }
            }
            Link::uncork();
            if poll_writer(context).is_ready() { Poll::Ready(()) } else { timer.as_mut().poll(context) }
        };
        let rounds = async {
            if poll_fn(|context| Poll::Ready(poll_writer(context).is_ready())).await {
                // Submissions from other threads must not starve the connections. The first yield polls the sockets, and the second
                // runs their tasks.
                tokio::task::yield_now().await;
                tokio::task::yield_now().await;
            }
            poll_fn(&mut poll).await;
        };
        host.phase.fetch_add(1, Ordering::Relaxed);
        IS_POLLING.set(true);
        runtime.block_on(rounds);
        IS_POLLING.set(false);
        host.phase.fetch_add(1, Ordering::Relaxed);
        true
    }
}

impl Drop for HostTenant {
    fn drop(&mut self) {
        self.host.close();
    }
}
