//! The last runs of a node. Two histories of one node disagree only if its data directory was restored from an older copy.

/// How many runs a history names. A restore is detected unless the node has restarted this often since.
pub(crate) const REMEMBERED_RUNS: usize = 4;

/// The last runs of a node on one data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RunHistory {
    /// How often the node has started.
    pub starts: u64,
    /// The random ids of the last runs, newest first. Unused places are 0.
    pub runs: [u64; REMEMBERED_RUNS],
}

impl RunHistory {
    /// The history after one more start.
    #[must_use]
    pub fn with_run(mut self, run: u64) -> Self {
        self.runs.rotate_right(1);
        self.runs[0] = run;
        Self { starts: self.starts.saturating_add(1), ..self }
    }

    /// Whether the two histories name different runs for the same start.
    #[must_use]
    pub fn contradicts(&self, other: &Self) -> bool {
        let (older, newer) = if self.starts <= other.starts { (self, other) } else { (other, self) };
        let lead = usize::try_from(newer.starts - older.starts).unwrap_or(usize::MAX);
        newer.runs.iter().skip(lead).zip(&older.runs).any(|(one, other)| one != other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarts_continue_a_history_and_a_restore_contradicts_it() {
        let copied = RunHistory::default().with_run(11);
        let known = copied.with_run(12);
        let mut continued = known;
        for run in 13..20 {
            continued = continued.with_run(run);
            assert!(!known.contradicts(&continued) && !continued.contradicts(&known));
        }
        let restored = copied.with_run(21);
        assert!(known.contradicts(&restored) && known.contradicts(&restored.with_run(22)));
        assert!(known.with_run(13).contradicts(&restored));
    }
}
