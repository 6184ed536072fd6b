//! The last loss of messages to corruption. It is stored, because an operator decides by it whether an old data directory is still needed.
//!
//! The snapshot `last-loss` has the time in milliseconds since 1970 (u64), followed by a description as text.

use bytes::Bytes;
use parking_lot::Mutex;
use runtime::clock;
use storage::Snapshots;

const NAME: &str = "last-loss";

/// Messages that no replica could supply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// When the node gave them up, in milliseconds since 1970.
    pub at_ms: u64,
    /// What was lost.
    pub description: String,
}

pub(super) struct LossRecord {
    snapshots: Snapshots,
    last: Mutex<Option<Loss>>,
}

impl std::fmt::Debug for LossRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.last.fmt(f)
    }
}

impl LossRecord {
    /// An unreadable record counts as missing. The scrub reports it.
    pub(super) fn load(snapshots: Snapshots) -> Self {
        let last = snapshots.load(NAME).ok().flatten().and_then(|loaded| {
            let (at_ms, description) = loaded.contents.split_first_chunk()?;
            Some(Loss { at_ms: u64::from_le_bytes(*at_ms), description: String::from_utf8_lossy(description).into() })
        });
        Self { snapshots, last: Mutex::new(last) }
    }

    pub(super) fn last(&self) -> Option<Loss> {
        self.last.lock().clone()
    }

    /// Replaces the record, and syncs it.
    pub(super) fn record(&self, description: String) {
        runtime::background::in_place(|| self.store(description));
    }

    fn store(&self, description: String) {
        let (at_ms, mut last) = (clock::system_ms(), self.last.lock());
        let contents = [Bytes::from([&at_ms.to_le_bytes(), description.as_bytes()].concat())];
        // The scrub repairs a corrupt generation from the other one.
        if let Err(error) = (0..2).try_for_each(|_| self.snapshots.store(NAME, &contents).map(drop)) {
            tracing::warn!(%error, "cannot store the report of lost messages; a restart clears it");
        }
        *last = Some(Loss { at_ms, description });
    }
}
