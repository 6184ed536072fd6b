//! What a node cannot do without: its queues, its metadata, its log, its part in the cluster. If such a part panics, nobody knows what of its last
//! step was done, and nobody would do the next: clients would wait for ever, and the other nodes would count on this one. So the process ends at once,
//! as by `kill -9`: what was confirmed is on disk, and the next start, or another node, goes on with it. The panic of a client's connection ends
//! that connection only.

use std::sync::OnceLock;
use std::thread::panicking;

use crate::simulated;

static BEFORE_ABORT: OnceLock<fn()> = OnceLock::new();

/// Names what is to be done before a fault ends the process: log lines may still be on their way. It must return soon.
pub fn before_abort(last_words: fn()) {
    let _ = BEFORE_ABORT.set(last_words);
}

/// Ends the process if a panic ends what it is kept for.
#[derive(Debug)]
pub struct AbortOnPanic {
    /// The panic is somebody else's, who is being cleaned up after.
    is_cleanup: bool,
}

impl AbortOnPanic {
    /// Guards the scope that keeps it.
    pub fn new() -> Self {
        Self { is_cleanup: panicking() }
    }
}

impl Default for AbortOnPanic {
    fn default() -> Self {
        Self::new()
    }
}

impl Clone for AbortOnPanic {
    fn clone(&self) -> Self {
        Self::new()
    }
}

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if panicking() && !self.is_cleanup {
            tracing::error!("internal error: a critical task panicked; aborting the process");
            if let Some(last_words) = BEFORE_ABORT.get() {
                last_words();
            }
            // A simulation notices by itself, and other tests go on.
            if !simulated::is_on() {
                std::process::abort();
            }
        }
    }
}

/// Starts a task that the node needs for as long as it runs.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(async move {
        let _vital = AbortOnPanic::new();
        task.await;
    });
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    use super::*;

    /// Set in the process that is to end.
    const CHILD: &str = "WARRENMQ_TEST_VITAL";

    /// A shard's task panicked, and the runtime kept that to itself: the node went on, and its clients waited for ever.
    #[test]
    fn the_process_ends_when_a_vital_task_panics() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        if std::env::var_os(CHILD).is_some() {
            before_abort(|| println!("last words"));
            runtime.block_on(async {
                spawn(async { panic!("as if a queue were not in order") });
                std::future::pending::<()>().await;
            });
        }
        let name = "abort_on_panic::tests::the_process_ends_when_a_vital_task_panics";
        let mut child = Command::new(std::env::current_exe().unwrap());
        let ended = child.args(["--exact", "--nocapture", name]).env(CHILD, "").output().unwrap();
        assert_eq!(ended.status.signal(), Some(6), "{ended:?}");
        assert!(String::from_utf8_lossy(&ended.stdout).contains("last words"), "{ended:?}");
    }

    #[test]
    fn cleaning_up_after_a_panic_of_a_connection_ends_nothing() {
        struct Held;
        impl Drop for Held {
            fn drop(&mut self) {
                assert!(AbortOnPanic::new().is_cleanup);
            }
        }
        let panicked = std::panic::catch_unwind(|| {
            let _held = Held;
            panic!("as if a connection were not in order");
        });
        assert!(panicked.is_err());
        assert!(!AbortOnPanic::new().is_cleanup);
    }
}
