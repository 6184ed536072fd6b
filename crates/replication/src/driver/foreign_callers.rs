//! Tracks the nodes of other clusters that keep contacting this node as their member.
//!
//! A node without a node list connects only to its own members, so such a caller is its only evidence of a split.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::wire::MAX_NODES;

/// A caller is reported after it has kept calling for this long. A node that is dismissed, or that gives way, stops before then.
const REPORT_AFTER: Duration = Duration::from_secs(5);
/// How long a call is remembered. A running node repeats it several times within this period.
const CALL_TTL: Duration = Duration::from_secs(10);

/// All times are from the Raft clock.
#[derive(Debug, Default)]
pub(super) struct ForeignCallers {
    /// When the last handshake was refused for its cluster ID, which happens before the authentication.
    refused_at: Option<Duration>,
    /// The first and the last call, by node name.
    calls: BTreeMap<Box<str>, (Duration, Duration)>,
}

impl ForeignCallers {
    pub(super) fn handshake_refused(&mut self, now: Duration) {
        self.refused_at = Some(now);
    }

    /// Whether the next handshake should authenticate a node of another cluster.
    pub(super) fn expects_caller(&self, now: Duration) -> bool {
        self.refused_at.is_some_and(|at| now < at + CALL_TTL)
    }

    /// Records a call from an authenticated node.
    pub(super) fn record(&mut self, name: &str, now: Duration) {
        self.calls.retain(|_, (_, last)| now < *last + CALL_TTL);
        if self.calls.len() < MAX_NODES || self.calls.contains_key(name) {
            self.calls.entry(name.into()).or_insert((now, now)).1 = now;
        }
    }

    pub(super) fn names(&self, now: Duration) -> impl Iterator<Item = Box<str>> {
        let is_lasting =
            move |&(first, last): &(Duration, Duration)| last >= first + REPORT_AFTER && now < last + CALL_TTL;
        self.calls.iter().filter(move |(_, times)| is_lasting(times)).map(|(name, _)| name.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_is_reported_while_it_keeps_calling() {
        let (mut callers, at) = (ForeignCallers::default(), Duration::from_secs);
        callers.record("once", at(0));
        (0..=5).for_each(|second| callers.record("again", at(second)));
        assert_eq!(Vec::from_iter(callers.names(at(6))), [Box::from("again")]);
        assert_eq!(callers.names(at(15)).count(), 0);
        callers.record("again", at(15));
        assert_eq!(callers.names(at(15)).count(), 0);
    }
}
