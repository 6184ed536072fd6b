//! Detects a shard task that is blocked, for example in a read of a bad sector or a hung disk.
//!
//! Such a task proposes nothing, so its node has no overdue write that would move the leadership.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

/// A task counts as blocked after this time. A turn takes milliseconds, and an overloaded machine can extend it to a second or two.
const BLOCKED_AFTER: Duration = Duration::from_secs(5);

/// The task marks its synchronous work, and a monitor samples the marks. The task reads no clock.
#[derive(Default)]
pub(super) struct TurnWatch {
    /// It is odd during the work. Only the task writes it.
    marks: AtomicU64,
    sample: Mutex<Sample>,
}

#[derive(Default)]
struct Sample {
    marks: u64,
    /// When the monitor first saw this value.
    since: Duration,
    /// The node has led the shard during this work.
    has_led: bool,
}

impl TurnWatch {
    pub(super) fn during<T>(&self, work: impl FnOnce() -> T) -> T {
        let marks = self.marks.load(Ordering::Relaxed);
        self.marks.store(marks + 1, Ordering::Relaxed);
        let result = work();
        self.marks.store(marks + 2, Ordering::Relaxed);
        result
    }

    /// How long the task of a leader has been blocked. The result lasts beyond the leadership, which would otherwise return to this node.
    /// A follower is ignored, because it can install a large snapshot in one turn.
    pub(super) fn blocked_for(&self, now: Duration, is_leading: impl FnOnce() -> bool) -> Option<Duration> {
        let (marks, mut sample) = (self.marks.load(Ordering::Relaxed), self.sample.lock());
        if marks != sample.marks || marks.is_multiple_of(2) {
            *sample = Sample { marks, since: now, has_led: false };
            return None;
        }
        sample.has_led = sample.has_led || is_leading();
        Some(now.saturating_sub(sample.since)).filter(|duration| sample.has_led && *duration >= BLOCKED_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_long_turn_of_a_leader_counts() {
        let watch = TurnWatch::default();
        let at = |seconds, is_leading| watch.blocked_for(Duration::from_secs(seconds), || is_leading);
        assert_eq!([at(0, true), at(10, true)], [None, None], "the task is idle");
        assert_eq!([20, 30].map(|seconds| watch.during(|| at(seconds, true))), [None, None], "it makes progress");
        watch.during(|| assert_eq!([at(40, false), at(50, false)], [None, None], "it is a follower"));
        watch.during(|| {
            assert_eq!([at(60, true), at(64, true)], [None, None]);
            assert_eq!(at(66, false), Some(Duration::from_secs(6)));
        });
        assert_eq!(at(70, true), None);
    }
}
