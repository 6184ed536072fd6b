//! Measures how long each node has reported the frozen disk alarm.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::MemberId;

/// For each node with the alarm, the time at which this node first saw it.
#[derive(Debug, Default)]
pub(super) struct DiskAlarms(BTreeMap<MemberId, Duration>);

impl DiskAlarms {
    /// Records the nodes that report the alarm now. An interruption restarts a node's time.
    pub(super) fn update(&mut self, nodes: impl IntoIterator<Item = MemberId>, now: Duration) {
        self.0 = nodes.into_iter().map(|node| (node, self.0.get(&node).copied().unwrap_or(now))).collect();
    }

    /// The nodes whose alarms have lasted for at least `duration`.
    pub(super) fn older_than(&self, duration: Duration, now: Duration) -> BTreeSet<MemberId> {
        self.0.iter().filter(|(_, since)| now.saturating_sub(**since) >= duration).map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_uninterrupted_alarm_counts() {
        let [frozen, slow] = [1, 2].map(|raw| MemberId::from_raw(raw).unwrap());
        let (mut alarms, seconds) = (DiskAlarms::default(), Duration::from_secs);
        alarms.update([frozen, slow], seconds(0));
        alarms.update([frozen], seconds(1));
        assert!(alarms.older_than(seconds(5), seconds(4)).is_empty());
        alarms.update([frozen, slow], seconds(6));
        assert_eq!(alarms.older_than(seconds(5), seconds(6)), BTreeSet::from([frozen]));
        alarms.update([], seconds(7));
        assert!(alarms.older_than(seconds(5), seconds(20)).is_empty());
    }
}
