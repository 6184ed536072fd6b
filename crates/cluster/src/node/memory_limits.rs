//! The limits on the memory of entries that apply to all groups together, so that it does not grow with the number of groups.
//!
//! They are enforced once per tick. The traffic of one tick can therefore exceed them.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::Node;

impl Node {
    /// Throttles the followers that have more than [`crate::Config::inflight_bytes`] of this node's entries in flight.
    pub(super) fn limit_bytes_in_flight(&mut self) {
        let mut bytes_by_follower = BTreeMap::<u64, usize>::new();
        for (follower, bytes) in self.groups.values_mut().flat_map(|group| group.get_mut().appends_in_flight()) {
            *bytes_by_follower.entry(follower).or_default() += bytes;
        }
        bytes_by_follower.retain(|_, bytes| *bytes > self.config.inflight_bytes);
        for group in self.groups.values_mut().map(Mutex::get_mut) {
            group.throttle_followers(|follower| bytes_by_follower.contains_key(&follower));
        }
    }

    /// Divides [`crate::Config::node_cache_bytes`] among the groups. Those that exceed an equal share get what the others leave.
    pub(super) fn limit_caches(&mut self) {
        let share = self.config.node_cache_bytes / self.groups.len().max(1);
        let (mut left, mut large_groups) = (self.config.node_cache_bytes, 0);
        for bytes in self.groups.values_mut().map(|group| group.get_mut().cached_bytes()) {
            if bytes > share { large_groups += 1 } else { left -= bytes }
        }
        let budget = (left / large_groups.max(1)).max(share).min(self.config.cache_bytes);
        self.groups.values_mut().for_each(|group| group.get_mut().set_cache_budget(budget));
    }
}
