//! Streams on their way: they are copied, and stay as they are at the old broker.
//!
//! Where copying goes on after a break is read from the copy ([`shovel::copied_up_to`]), so nothing comes twice. That there is no more to copy can only be seen by nothing coming.

use std::time::{Duration, Instant};

use shovel::{Error, LaneStatus, copied_up_to};
use tokio::task::JoinSet;

use crate::side::{CONNECTION_NAME, Side, Sockets};

/// Streams of which it is looked at once how far they were copied: each takes a connection, and some seconds.
const SOUGHT_AT_ONCE: usize = 16;
/// When nothing has come for so long, a stream has no more.
const QUIET: Duration = Duration::from_secs(2);
/// The same when the broker has counted more: some messages are for clients of the stream protocol only.
const LONG_QUIET: Duration = Duration::from_secs(15);

/// How far a stream is copied.
#[derive(Clone, Debug, Default)]
pub(crate) struct StreamState {
    /// Where copying begins, if that is known.
    pub(crate) begins_at: Option<u64>,
    is_sought: bool,
    /// Behind the last message that came.
    next_offset: u64,
    /// When the last one came, or was expected.
    busy_at: Option<Instant>,
}

impl StreamState {
    /// A lane has been opened.
    pub(crate) fn began(&mut self) {
        self.busy_at = Some(Instant::now());
    }

    /// What the lane has done.
    pub(crate) fn take(&mut self, status: &LaneStatus) {
        if status.next_offset > self.next_offset || status.open > 0 {
            self.next_offset = self.next_offset.max(status.next_offset);
            self.busy_at = Some(Instant::now());
        }
    }

    /// The lane has ended: what of its messages is at the destination has to be looked at.
    pub(crate) fn ended(&mut self) {
        self.begins_at = None;
    }

    /// Messages that are not copied, of so many that the old broker has.
    pub(crate) fn left(&self, messages: u64) -> u64 {
        if self.is_quiet_for(LONG_QUIET) { 0 } else { messages.saturating_sub(self.next_offset) }
    }

    /// Nothing more has come for a while.
    pub(crate) fn is_quiet(&self) -> bool {
        self.is_quiet_for(QUIET)
    }

    fn is_quiet_for(&self, time: Duration) -> bool {
        self.busy_at.is_some_and(|at| at.elapsed() >= time)
    }
}

/// Those of which it is being looked how far they were copied.
#[derive(Debug, Default)]
pub(crate) struct Sought(JoinSet<(String, Result<u64, Error>)>);

impl Sought {
    /// Begins to look, if that has not begun and others are not enough.
    pub(crate) fn seek(
        &mut self,
        network: Sockets,
        sides: &[Side; 2],
        vhost: &str,
        name: &str,
        state: &mut StreamState,
    ) {
        if state.is_sought || self.0.len() >= SOUGHT_AT_ONCE {
            return;
        }
        state.is_sought = true;
        let [old, new] = sides;
        let (uris, from, name) = (new.uris(vhost), old.facts.cluster_id.clone(), name.to_owned());
        self.0.spawn(async move {
            let found = copied_up_to(&network, &uris, CONNECTION_NAME, &name, &from).await;
            (name, found)
        });
    }

    /// The next stream of which that is known now, or why it is not.
    pub(crate) fn next(&mut self) -> Option<(String, Result<u64, Error>)> {
        // A thread that panics has said why.
        self.0.try_join_next()?.ok()
    }
}

/// Notes what was found.
pub(crate) fn found(state: &mut StreamState, found: Result<u64, Error>) -> Option<String> {
    state.is_sought = false;
    match found {
        Ok(offset) => {
            (state.begins_at, state.next_offset) = (Some(offset), offset);
            None
        }
        Err(error) => Some(error.to_string()),
    }
}
