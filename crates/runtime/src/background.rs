//! Work that waits for the disk or computes for long: done where it holds up no task.

use std::cell::Cell;

use tokio::runtime::Handle;

use crate::abort_on_panic::AbortOnPanic;
use crate::simulated;

thread_local! {
    /// The thread belongs to a multi-threaded runtime. The current handle cannot tell, because the log thread enters that runtime.
    static IS_RUNTIME_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// A multi-threaded runtime calls this at the start of each of its threads.
pub fn register_runtime_thread() {
    IS_RUNTIME_THREAD.set(true);
}

/// Runs blocking work on this thread. A worker first passes its other tasks to another thread, so that a hung disk cannot stop them.
pub fn in_place<T>(work: impl FnOnce() -> T) -> T {
    if IS_RUNTIME_THREAD.get() { tokio::task::block_in_place(work) } else { work() }
}

/// Has it done on a thread for such work.
pub fn run(work: impl FnOnce() + Send + 'static) {
    run_in(&Handle::current(), work);
}

/// The same from a thread that is not the runtime's. A simulation has one thread: there the work is a task, so that a seed tells the same story each time.
pub fn run_in(runtime: &Handle, work: impl FnOnce() + Send + 'static) {
    if let Some(duration) = simulated::work_duration() {
        runtime.spawn(async move {
            tokio::time::sleep(duration).await;
            work();
        });
        return;
    }
    runtime.spawn_blocking(move || {
        // A task waits for the result.
        let _vital = AbortOnPanic::new();
        work();
    });
}
