//! The progress of a stream, which is copied and stays unchanged on the source.
//!
//! The position at which copying resumes is read from the copy ([`shovel::copied_up_to`]), so nothing is duplicated.

use std::time::{Duration, Instant};

use shovel::{Error, LaneStatus, copied_up_to, stream_end};
use tokio::task::JoinSet;

use crate::side::{CONNECTION_NAME, Side, Sockets};

/// The number of concurrent searches. Each takes two connections and a few seconds.
const MAX_SEARCHES: usize = 16;
/// AMQP does not signal the end of a stream. A stream that delivers nothing for this long has no more messages.
const QUIET: Duration = Duration::from_secs(2);
/// The same if the source's count is higher than the last offset. RabbitMQ's count includes stored consumer offsets.
const LONG_QUIET: Duration = Duration::from_secs(15);

/// The offset at which copying resumes, and an offset that the source has reached.
type Found = Result<(u64, u64), Error>;

/// How far a stream is copied.
#[derive(Clone, Debug, Default)]
pub(crate) struct StreamState {
    /// The offset for the next lane, if it is known.
    pub(crate) resumes_at: Option<u64>,
    is_searching: bool,
    /// The offset after the last message that was read.
    next_offset: u64,
    /// The copy is incomplete below this offset. Unlike the message count, it is also meaningful after retention has truncated the stream.
    end: u64,
    /// When the lane last made progress. `None` if no lane has opened, or if it failed.
    active_at: Option<Instant>,
}

impl StreamState {
    /// Records that a lane has opened.
    pub(crate) fn began(&mut self) {
        self.active_at = Some(Instant::now());
    }

    pub(crate) fn update(&mut self, status: &LaneStatus) {
        if status.next_offset > self.next_offset || status.unconfirmed > 0 {
            self.next_offset = self.next_offset.max(status.next_offset);
            self.active_at = Some(Instant::now());
        }
    }

    /// Records that the lane has ended. After a failure, the progress is unknown until the next search.
    pub(crate) fn ended(&mut self, is_clean: bool) {
        self.resumes_at = None;
        if !is_clean {
            (self.next_offset, self.active_at) = (0, None);
        }
    }

    /// Records the result of a search. Returns its error.
    pub(crate) fn found(&mut self, found: Found) -> Option<String> {
        self.is_searching = false;
        let recorded =
            found.map(|(offset, end)| (self.resumes_at, self.next_offset, self.end) = (Some(offset), offset, end));
        recorded.err().map(|error| error.to_string())
    }

    /// The messages that are not copied yet. `messages` is the source's count.
    pub(crate) fn left(&self, messages: u64) -> u64 {
        let end = if self.is_quiet_for(LONG_QUIET) { self.end } else { self.end.max(messages) };
        end.saturating_sub(self.next_offset)
    }

    pub(crate) fn is_quiet(&self) -> bool {
        self.is_quiet_for(QUIET)
    }

    fn is_quiet_for(&self, time: Duration) -> bool {
        self.active_at.is_some_and(|at| at.elapsed() >= time)
    }
}

/// The running searches for the positions of streams.
#[derive(Debug, Default)]
pub(crate) struct Searches(JoinSet<(String, Found)>);

impl Searches {
    /// Starts a search, unless the stream has one or too many are running.
    pub(crate) fn start(
        &mut self,
        network: Sockets,
        [source, target]: &[Side; 2],
        vhost: &str,
        name: &str,
        state: &mut StreamState,
    ) {
        if state.is_searching || self.0.len() >= MAX_SEARCHES {
            return;
        }
        state.is_searching = true;
        let (from, to, cluster, name) =
            (source.uris(vhost), target.uris(vhost), source.facts.cluster_id.clone(), name.to_owned());
        self.0.spawn(async move {
            let offset = copied_up_to(&network, &to, CONNECTION_NAME, &name, &cluster);
            let found = tokio::try_join!(offset, stream_end(&network, &from, CONNECTION_NAME, &name));
            (name, found)
        });
    }

    /// The next finished search.
    pub(crate) fn next(&mut self) -> Option<(String, Found)> {
        // A task that panics has already printed the reason.
        self.0.try_join_next()?.ok()
    }
}
