//! Work that waits for the disk or computes for long: done where it holds up no task.

use tokio::runtime::Handle;

use crate::abort_on_panic::AbortOnPanic;
use crate::simulated;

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
