//! Stores where terms began while a member was absent, so that the member can compare its log even after a compaction.
//!
//! The snapshot `term-starts` has one record for each term: its group, its first index and its number (u64 each, little endian).

use std::sync::Arc;

use cluster::{Node, TermStart};
use parking_lot::Mutex;
use runtime::background;
use storage::{GroupId, Index, Snapshots, Term};

const NAME: &str = "term-starts";

pub(super) struct StoredTermStarts {
    snapshots: Snapshots,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The snapshot as it is on disk.
    contents: Vec<u8>,
    /// Two writes of one snapshot must not overlap.
    is_being_written: bool,
}

impl StoredTermStarts {
    pub(super) fn new(snapshots: Snapshots) -> Self {
        Self { snapshots, state: Mutex::default() }
    }

    /// Passes the stored term starts to groups that have just been opened.
    pub(super) fn load(&self, node: &mut Node) {
        let stored = self.snapshots.load(NAME);
        let stored = stored.inspect_err(|error| tracing::warn!(%error, "cannot read the record of earlier elections"));
        let contents = stored.ok().flatten().map(|stored| stored.contents.to_vec()).unwrap_or_default();
        let numbers: Vec<u64> = contents.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
        for &[group, index, term] in numbers.as_chunks().0 {
            let Ok(group) = u32::try_from(group) else { continue };
            node.add_term_start(GroupId(group), TermStart { index: Index(index), term: Term(term) });
        }
        self.state.lock().contents = contents;
    }

    /// Stores the term starts in the background if they have changed.
    pub(super) fn store(self: &Arc<Self>, starts: &[(GroupId, TermStart)]) {
        let numbers = starts.iter().flat_map(|(group, start)| [group.0.into(), start.index.0, start.term.0]);
        let contents: Vec<u8> = numbers.flat_map(u64::to_le_bytes).collect();
        let mut stored = self.state.lock();
        if stored.is_being_written || stored.contents == contents {
            return;
        }
        let this = Arc::clone(self);
        stored.is_being_written = true;
        background::run(move || {
            let result = this.snapshots.store(NAME, &[contents.clone().into()]);
            let mut stored = this.state.lock();
            stored.is_being_written = false;
            match result {
                Ok(_) => stored.contents = contents,
                Err(error) => tracing::debug!(%error, "cannot store the record of elections; will retry"),
            }
        });
    }
}
