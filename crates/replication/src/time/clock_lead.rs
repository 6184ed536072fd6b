//! Records on disk that this node's system clock is ahead of the cluster time.
//!
//! A single node trusts its clock, so `warrenmq recover` would make an outvoted clock expire messages. The snapshot `clock-lead` has the
//! lead and the system time of the last write, in milliseconds (u64 each, little endian). It exists only while the clock is ahead.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use runtime::{background, clock};
use storage::Snapshots;

const NAME: &str = "clock-lead";
/// How often the record is rewritten. A correction while the node is stopped is recognized by a system time before the recorded one.
const WRITE_INTERVAL_MS: u64 = 10_000;

/// How far the clock of a stopped node was ahead of its cluster. `None` if it was not, or has evidently been set back since.
#[must_use]
pub fn recorded_clock_lead(snapshots: &Snapshots) -> Option<Duration> {
    let stored = snapshots.load(NAME).ok()??;
    let (&[lead_ms, system_ms], []) = stored.contents.as_chunks().0.split_first_chunk::<2>()? else { return None };
    (clock::system_ms() >= u64::from_le_bytes(system_ms)).then(|| Duration::from_millis(u64::from_le_bytes(lead_ms)))
}

pub(super) struct StoredClockLead {
    snapshots: Snapshots,
    state: Mutex<State>,
}

struct State {
    exists: bool,
    /// The monotonic time before which the record is not rewritten.
    next_write_ms: u64,
    /// Two writes of one snapshot must not overlap.
    is_being_written: bool,
}

impl StoredClockLead {
    pub(super) fn load(snapshots: Snapshots) -> Self {
        let exists = !matches!(snapshots.load(NAME), Ok(None));
        Self { snapshots, state: Mutex::new(State { exists, next_write_ms: 0, is_being_written: false }) }
    }

    /// Writes or deletes the record in the background, if that is due.
    pub(super) fn update(self: &Arc<Self>, lead_ms: Option<u64>) {
        let (mut state, now_ms) = (self.state.lock(), clock::monotonic_ms());
        let is_due = match lead_ms {
            Some(_) => now_ms >= state.next_write_ms,
            None => state.exists,
        };
        if !is_due || state.is_being_written {
            return;
        }
        state.is_being_written = true;
        drop(state);
        let (this, system_ms) = (Arc::clone(self), clock::system_ms());
        background::run(move || {
            let result = match lead_ms {
                Some(lead_ms) => {
                    let record = Bytes::from_iter([lead_ms, system_ms].into_iter().flat_map(u64::to_le_bytes));
                    this.snapshots.store(NAME, &[record]).map(drop)
                }
                None => this.snapshots.remove(NAME),
            };
            if let Err(error) = result {
                tracing::warn!(%error, "cannot record whether the clock of this node is ahead");
            }
            let next_write_ms = lead_ms.map_or(0, |_| now_ms + WRITE_INTERVAL_MS);
            *this.state.lock() = State { exists: lead_ms.is_some(), next_write_ms, is_being_written: false };
        });
    }
}
