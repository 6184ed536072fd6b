//! Detects peers whose data directory was restored from an older copy while this node was down.
//!
//! Each node stores its own [`RunHistory`] and those that its peers announce. The snapshot `runs` has one record for each node:
//!
//! | bytes | field, little endian |
//! |---|---|
//! | 8 | member id |
//! | 8 | number of starts |
//! | 32 | ids of the last four runs, newest first |

use std::collections::{BTreeMap, BTreeSet};

use cluster::MemberId;
use parking_lot::Mutex;
use storage::{Snapshots, StorageError};

use crate::wire::{MAX_NODES, REMEMBERED_RUNS, RunHistory};

const NAME: &str = "runs";

type Histories = BTreeMap<u64, RunHistory>;

/// The run histories of this node and its peers, by member id.
pub(crate) struct RunHistories {
    me: u64,
    state: Mutex<State>,
    /// Locked during a write: two writes of one snapshot must not overlap.
    snapshots: Mutex<Snapshots>,
}

#[derive(Default)]
struct State {
    /// What the previous run knew.
    previous: Histories,
    /// What each node has announced about itself in this run, and this node's own history once it is stored.
    current: Histories,
    /// The peers that contradict `previous`. The snapshot is not updated while one does, so that a restart detects the same.
    restored: BTreeSet<u64>,
    is_unsaved: bool,
    /// The latest history of each other member that any peer has announced in this run.
    latest: Histories,
}

impl RunHistories {
    /// Reads the stored histories.
    pub(crate) fn load(me: u64, snapshots: Snapshots) -> Self {
        let stored = snapshots
            .load(NAME)
            .inspect_err(|error| tracing::warn!(%error, "cannot read the restart history of the cluster's nodes"));
        let previous = stored.ok().flatten().map(|stored| decode(&stored.contents)).unwrap_or_default();
        Self { me, state: Mutex::new(State { previous, ..State::default() }), snapshots: Mutex::new(snapshots) }
    }

    /// Records the start of a run. It is announced only if it is on disk: otherwise the next start would look like a restore.
    pub(crate) fn begin(&self, run: u64) {
        let mut all = self.state.lock().previous.clone();
        let own = all.get(&self.me).copied().unwrap_or_default().with_run(run);
        all.insert(self.me, own);
        match store(&self.snapshots.lock(), &all) {
            Ok(()) => _ = self.state.lock().current.insert(self.me, own),
            Err(error) => {
                tracing::warn!(%error, "cannot store this node's restart history; other nodes cannot detect if it is restored from a \
                     backup")
            }
        }
    }

    /// The peers that have been running since before this node's start.
    pub(crate) fn uninterrupted_peers(&self) -> Vec<MemberId> {
        let State { previous, current, .. } = &*self.state.lock();
        let peers =
            current.keys().filter(|member| **member != self.me && previous.get(*member) == current.get(*member));
        peers.copied().filter_map(MemberId::from_raw).collect()
    }

    /// Whether a peer has started since this node's previous run last heard of it.
    pub(crate) fn has_restarted_peer(&self) -> bool {
        let State { previous, current, .. } = &*self.state.lock();
        current.iter().any(|(member, history)| *member != self.me && previous.get(member) != Some(history))
    }

    /// The histories for a status message.
    pub(crate) fn announcement(&self) -> Vec<(u64, RunHistory)> {
        self.state.lock().current.iter().take(MAX_NODES).map(|(&member, &history)| (member, history)).collect()
    }

    /// Takes the histories in a status message. Returns the peers that newly turn out to be restored.
    pub(crate) fn receive(
        &self,
        sender: u64,
        histories: &[(u64, RunHistory)],
        is_member: impl Fn(u64) -> bool,
    ) -> Vec<u64> {
        let mut state = self.state.lock();
        let State { previous, current, restored, is_unsaved, .. } = &mut *state;
        if let Some(&(_, history)) = histories.iter().find(|(member, _)| *member == sender) {
            let before = current.insert(sender, history);
            *is_unsaved |= before != Some(history);
        }
        // Removed nodes are dropped only at the limit: while the log is replayed, the list of members is incomplete.
        if previous.len() + current.len() > 2 * MAX_NODES {
            for histories in [&mut *previous, current] {
                histories.retain(|&member, _| member == self.me || member == sender || is_member(member));
            }
        }
        // A report about a third node can be out of date, so only the sender's own count must not be lower.
        let is_restored = |(member, history): &&(u64, RunHistory)| {
            let known = previous.get(member).filter(|_| *member != self.me);
            known.is_some_and(|known| known.contradicts(history) || *member == sender && history.starts < known.starts)
        };
        histories
            .iter()
            .filter(is_restored)
            .map(|(member, _)| *member)
            .filter(|member| restored.insert(*member))
            .collect()
    }

    /// Whether the histories in a status message show that a member has restarted during this run.
    pub(crate) fn shows_restart(
        &self,
        sender: u64,
        histories: &[(u64, RunHistory)],
        is_member: impl Fn(u64) -> bool,
    ) -> bool {
        let (latest, mut has_restarted) = (&mut self.state.lock().latest, false);
        latest.retain(|member, _| is_member(*member));
        for &(member, history) in histories.iter().filter(|(member, _)| *member != self.me && is_member(*member)) {
            let known = latest.entry(member).or_insert(history);
            // A report about a third node can be out of date.
            if member == sender || history.starts > known.starts || history.contradicts(known) {
                has_restarted |= std::mem::replace(known, history) != history;
            }
        }
        has_restarted
    }

    /// Deletes what a peer has announced in this run.
    pub(crate) fn forget(&self, member: u64) {
        let mut state = self.state.lock();
        state.is_unsaved |= state.current.remove(&member).is_some();
    }

    /// Whether an earlier run was connected to another node.
    pub(crate) fn knows_peers(&self) -> bool {
        self.state.lock().previous.keys().any(|member| *member != self.me)
    }

    pub(crate) fn restored_peers(&self) -> Vec<MemberId> {
        self.state.lock().restored.iter().copied().filter_map(MemberId::from_raw).collect()
    }

    /// The restore has lost nothing that this node has.
    pub(crate) fn accept_restore(&self) {
        let mut state = self.state.lock();
        state.previous.retain(|&member, _| member == self.me);
        (state.restored, state.is_unsaved) = (BTreeSet::new(), true);
    }

    /// Whether [`Self::save`] is due. Resets that.
    pub(crate) fn take_unsaved(&self) -> bool {
        let mut state = self.state.lock();
        state.restored.is_empty() && std::mem::take(&mut state.is_unsaved)
    }

    /// Writes the snapshot. Blocks.
    pub(crate) fn save(&self) {
        let snapshots = self.snapshots.lock();
        let all: Histories = {
            let state = self.state.lock();
            if !state.restored.is_empty() {
                return;
            }
            state.previous.iter().chain(&state.current).map(|(&member, &history)| (member, history)).collect()
        };
        if let Err(error) = store(&snapshots, &all) {
            tracing::debug!(%error, "cannot store the restart history of the cluster's nodes; will retry");
            self.state.lock().is_unsaved = true;
        }
    }
}

fn store(snapshots: &Snapshots, histories: &Histories) -> Result<(), StorageError> {
    let numbers =
        histories.iter().flat_map(|(&member, history)| [member, history.starts].into_iter().chain(history.runs));
    let bytes: Vec<u8> = numbers.flat_map(u64::to_le_bytes).collect();
    snapshots.store(NAME, &[bytes.into()]).map(drop)
}

fn decode(bytes: &[u8]) -> Histories {
    let numbers: Vec<u64> = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
    let (records, _) = numbers.as_chunks::<{ 2 + REMEMBERED_RUNS }>();
    records.iter().map(|&[member, starts, runs @ ..]| (member, RunHistory { starts, runs })).collect()
}
