//! Detects a follower whose metadata leases expire before it can use them.
//!
//! The shards of such a node cannot remove messages by rule, so the node leaves their leadership to other voters. Only a lease that the
//! leader has granted counts. A failed leader or an election affects all followers equally, and must not move leadership.

use std::time::Duration;

/// A node lags after this many election timeouts without a valid lease. A failed leader is replaced sooner.
const LAGGING_AFTER: u32 = 2;
/// A node stops lagging after this many election timeouts in which no lease was late. It keeps leadership from flapping under overload.
const RECOVERED_AFTER: u32 = 10;

/// Whether this node obtains its leases in time.
///
/// The durations are sums of check intervals, so a pause of the process counts as one interval.
#[derive(Debug, Default)]
pub(super) struct LeaseLag {
    /// The time since the first grant that no valid lease has followed.
    missing_for: Option<Duration>,
    /// A valid lease has arrived since the last check.
    has_new_lease: bool,
    /// The time for which the leases have been valid again. `None` if the node does not lag.
    recovering_for: Option<Duration>,
}

impl LeaseLag {
    /// Records that the leader has granted a lease.
    pub(super) fn record_grant(&mut self) {
        self.missing_for.get_or_insert(Duration::ZERO);
    }

    /// Records that this node has applied the index of a granted lease.
    pub(super) fn record_activation(&mut self, is_valid: bool) {
        self.has_new_lease = is_valid;
        if is_valid {
            self.missing_for = None;
        } else if self.is_lagging() {
            self.recovering_for = Some(Duration::ZERO);
        }
    }

    /// Forgets the grants so far, after a leader change or a reconnect. A lagging node still has to recover.
    pub(super) fn forget_grants(&mut self) {
        self.missing_for = None;
    }

    /// Updates the state. Call it once per `interval`.
    pub(super) fn check(&mut self, interval: Duration, election_timeout: Duration) {
        self.missing_for = self.missing_for.map(|time| time + interval);
        let has_new_lease = std::mem::take(&mut self.has_new_lease);
        if self.missing_for.is_some_and(|time| time > election_timeout * LAGGING_AFTER) {
            self.recovering_for = Some(Duration::ZERO);
        } else if has_new_lease {
            let recovering_for = self.recovering_for.map(|time| time + interval);
            self.recovering_for = recovering_for.filter(|time| *time < election_timeout * RECOVERED_AFTER);
        }
    }

    /// Whether this node should leave leadership to other voters.
    pub(super) fn is_lagging(&self) -> bool {
        self.recovering_for.is_some()
    }

    /// Whether the node must request a lease even if no client needs one. A node that has given up its shards may be idle.
    pub(super) fn needs_probe(&self) -> bool {
        self.missing_for.is_some() || self.is_lagging()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(500);
    const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

    /// Runs checks that each follow one lease.
    fn receive_leases(lag: &mut LeaseLag, count: usize, is_valid: bool) {
        for _ in 0..count {
            lag.record_grant();
            lag.record_activation(is_valid);
            lag.check(INTERVAL, ELECTION_TIMEOUT);
        }
    }

    fn run_checks(lag: &mut LeaseLag, count: usize) {
        (0..count).for_each(|_| lag.check(INTERVAL, ELECTION_TIMEOUT));
    }

    #[test]
    fn a_node_lags_until_its_leases_have_been_valid_for_the_recovery_period() {
        let mut lag = LeaseLag::default();
        receive_leases(&mut lag, 5, false);
        assert!(lag.is_lagging());
        receive_leases(&mut lag, 19, true);
        receive_leases(&mut lag, 1, false);
        receive_leases(&mut lag, 19, true);
        run_checks(&mut lag, 100);
        assert!(lag.is_lagging() && lag.needs_probe());
        receive_leases(&mut lag, 1, true);
        assert!(!lag.is_lagging() && !lag.needs_probe());
    }

    #[test]
    fn a_node_that_cannot_apply_the_granted_index_lags() {
        let mut lag = LeaseLag::default();
        lag.record_grant();
        run_checks(&mut lag, 5);
        assert!(lag.is_lagging());
    }

    #[test]
    fn occasional_late_leases_and_a_failed_leader_are_not_a_lag() {
        let mut lag = LeaseLag::default();
        for _ in 0..10 {
            receive_leases(&mut lag, 4, false);
            receive_leases(&mut lag, 1, true);
            assert!(!lag.is_lagging());
        }
        run_checks(&mut lag, 100);
        lag.record_grant();
        lag.forget_grants();
        run_checks(&mut lag, 100);
        assert!(!lag.is_lagging());
    }
}
