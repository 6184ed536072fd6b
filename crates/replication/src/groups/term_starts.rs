//! Stores where the last terms began, so that an absent or restored member can compare its log even after a compaction.
//!
//! The snapshot `term-starts` has one record for each term: its group, its first index and its number (u64 each, little endian).
//! It follows a record of the same form for the preceding entry, whose group has [`PREDECESSOR_FLAG`].

use std::sync::Arc;

use cluster::{Node, TermStart};
use parking_lot::Mutex;
use runtime::background;
use storage::{GroupId, Index, Snapshots, Term};

const NAME: &str = "term-starts";
/// Earlier releases ignore a record whose group does not fit in 32 bits.
const PREDECESSOR_FLAG: u64 = 1 << u32::BITS;

pub(super) struct StoredTermStarts {
    snapshots: Snapshots,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// What the snapshot on disk has.
    starts: Vec<(GroupId, TermStart)>,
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
        let starts = stored.ok().flatten().map(|stored| decode(&stored.contents)).unwrap_or_default();
        for &(group, start) in &starts {
            node.add_term_start(group, start);
        }
        self.state.lock().starts = starts;
    }

    /// Stores the term starts in the background if they have changed.
    pub(super) fn store(self: &Arc<Self>, starts: Vec<(GroupId, TermStart)>) {
        let mut stored = self.state.lock();
        if stored.is_being_written || stored.starts == starts {
            return;
        }
        let this = Arc::clone(self);
        stored.is_being_written = true;
        background::run(move || {
            let result = this.snapshots.store(NAME, &[encode(&starts).into()]);
            let mut stored = this.state.lock();
            stored.is_being_written = false;
            match result {
                Ok(_) => stored.starts = starts,
                Err(error) => tracing::debug!(%error, "cannot store the record of elections; will retry"),
            }
        });
    }
}

fn encode(starts: &[(GroupId, TermStart)]) -> Vec<u8> {
    let numbers = starts.iter().flat_map(|(group, start)| {
        let (group, index) = (u64::from(group.0), start.index.0);
        [PREDECESSOR_FLAG | group, index.saturating_sub(1), start.previous_term.0, group, index, start.term.0]
    });
    numbers.flat_map(u64::to_le_bytes).collect()
}

fn decode(contents: &[u8]) -> Vec<(GroupId, TermStart)> {
    let numbers: Vec<u64> = contents.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
    let (mut starts, mut previous_term) = (Vec::new(), Term(0));
    for &[group, index, term] in numbers.as_chunks().0 {
        if let Ok(group) = u32::try_from(group) {
            starts.push((GroupId(group), TermStart { index: Index(index), term: Term(term), previous_term }));
        }
        previous_term = Term(if group & PREDECESSOR_FLAG == 0 { 0 } else { term });
    }
    starts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_previous_term_is_stored_and_is_unknown_in_the_records_of_earlier_releases() {
        let start = |index, term, previous| {
            (GroupId(1), TermStart { index: Index(index), term: Term(term), previous_term: Term(previous) })
        };
        let mut contents = encode(&[start(10, 5, 3)]);
        contents.extend([1, 20, 8].into_iter().flat_map(u64::to_le_bytes));
        assert_eq!(decode(&contents), [start(10, 5, 3), start(20, 8, 0)]);
    }
}
