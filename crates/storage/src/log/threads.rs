//! The two threads of a log in the product. The simulator has none: it calls `turn` and `maintain` itself.

use std::{
    io, thread,
    time::{Duration, Instant},
};

use super::{Log, Writer};

/// While the disk is full, maintenance looks for space so often.
const FULL_RETRY: Duration = Duration::from_millis(500);
/// How often the end of the log is recorded. After a crash, the loss of a tail that is younger than this goes unnoticed.
const RECORD_END_INTERVAL: Duration = Duration::from_secs(1);

/// The running threads; closing waits for everything submitted before to be written.
pub struct LogThreads {
    log: Log,
    threads: Vec<thread::JoinHandle<()>>,
}

impl LogThreads {
    /// Starts the writer and the maintenance thread. Each has a clone of `guard`, and drops it when it ends: also by a panic, after which nothing
    /// that is submitted is written.
    pub fn start<G: Clone + Send + 'static>(log: Log, mut writer: Writer, guard: &G) -> io::Result<LogThreads> {
        let mut threads = LogThreads { log: log.clone(), threads: Vec::new() };
        threads.spawn("log-writer", guard, move || writer.run())?;
        threads.spawn("log-maintenance", guard, move || log.run_maintenance())?;
        Ok(threads)
    }

    fn spawn<G: Clone + Send + 'static>(
        &mut self,
        name: &str,
        guard: &G,
        work: impl FnOnce() + Send + 'static,
    ) -> io::Result<()> {
        let guard = guard.clone();
        let guarded = move || {
            let _guard = guard;
            work();
        };
        self.threads.push(thread::Builder::new().name(name.into()).spawn(guarded)?);
        Ok(())
    }

    /// Writes what has been submitted, then ends the threads.
    pub fn close(mut self) {
        self.end();
    }

    fn end(&mut self) {
        if self.threads.is_empty() {
            return;
        }
        self.log.close();
        // A completion runs on the writer thread and can drop the last owner of the log. A thread cannot join itself.
        let current = thread::current().id();
        for thread in self.threads.drain(..).filter(|thread| thread.thread().id() != current) {
            if thread.join().is_err() {
                tracing::error!("internal error: a write-ahead log thread panicked");
            }
        }
        self.log.record_final_end();
    }
}

impl Drop for LogThreads {
    fn drop(&mut self) {
        self.end();
    }
}

impl Log {
    /// Tells writer and maintenance to end once everything submitted is written.
    pub fn close(&self) {
        let mut inbox = self.shared.inbox.lock();
        inbox.closed = true;
        self.shared.wake(inbox);
        self.shared.wake_maintenance();
    }

    fn run_maintenance(&self) {
        let mut record_at = Instant::now();
        loop {
            if let Err(error) = self.maintain() {
                // The log itself goes on: its files are as they were, and the next occasion tries again.
                tracing::error!(%error, "write-ahead log maintenance failed");
            }
            loop {
                if Instant::now() >= record_at {
                    self.record_end();
                    record_at = Instant::now() + RECORD_END_INTERVAL;
                }
                let (mut wanted, is_full) = (self.shared.maintenance.lock(), self.shared.pool.is_full());
                if !*wanted {
                    let until = if is_full { Instant::now() + FULL_RETRY } else { record_at };
                    self.shared.wake_maintenance.wait_until(&mut wanted, until);
                }
                if std::mem::take(&mut *wanted) || is_full {
                    break;
                }
            }
            if self.shared.inbox.lock().closed {
                return;
            }
        }
    }
}
