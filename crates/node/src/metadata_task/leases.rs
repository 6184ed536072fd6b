//! Metadata leases, which decide when a node may serve clients from its copy of the metadata.
//!
//! Nodes apply a change at different times, and a paused or partitioned node can have stale metadata without knowing it. Such a node would
//! confirm a message as unroutable although its queue was declared on another node. A node therefore uses its metadata only under a *lease*.
//! It requests the lease from the leader, which responds with its applied index. When the node has applied that index, its metadata is current
//! as of the request. The lease lasts for a fixed duration from the request.
//!
//! A change is confirmed only after each lease holder has applied it, or its lease has expired. The leader tracks the holders, and broadcasts
//! the index that all have applied. A confirmed change is therefore visible on every node.
//!
//! A node requests leases only while clients use it. The leader relies on its Raft lease, during which no other node leads. A new leader does
//! not know the leases of its predecessor, so it waits for all nodes until those leases have expired.
//!
//! The duration derives from the election timeout, which differs between nodes during a rolling change. Each node therefore publishes its
//! value in the metadata. A holder uses the shortest of its own and the published values, and a leader waits for the longest. The holder
//! chooses when it has applied the granted index. If its metadata is at least as new as a leader's, it has a value that this leader has
//! counted: the leader's own, or the one that the leader published before its restart. If its metadata is older, the same is true with the
//! roles reversed. A member that has published no value is assumed to have one within the range of the others.

use std::time::Duration;

use cluster::MemberId;
use inboxes::ReplyTo;
use rustc_hash::FxHashMap;
use storage::Index;

/// The election timeout divided by this is the lease duration. Changes wait that long for a failed node. It must exceed the
/// round-trip time between nodes.
const LEASE_DIVISOR: u32 = 3;
/// The lease duration divided by this is the interval between renewals and between retries.
const RENEWAL_DIVISOR: u32 = 4;
/// A holder shortens its lease by this percentage, to allow for clock drift.
const CLOCK_DRIFT_PERCENT: u32 = 10;

/// The duration of a lease for each side. Both are equal if all members have the same election timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Durations {
    /// How long this node uses a lease that it holds.
    pub(super) held: Duration,
    /// How long this node, as the leader, waits for the lease of another node.
    pub(super) awaited: Duration,
}

impl Durations {
    /// Derives them from this node's election timeout and the published ones. The latter include this node's value before its restart.
    pub(super) fn new(own: Duration, published: impl Iterator<Item = Duration>) -> Self {
        let (shortest, longest) = published.fold((own, own), |(min, max), it| (min.min(it), max.max(it)));
        Self { held: shortest / LEASE_DIVISOR, awaited: longest / LEASE_DIVISOR }
    }
}

/// The leader's record of the lease holders and their applied indexes.
#[derive(Debug, Default)]
pub(super) struct Holders {
    holders: FxHashMap<MemberId, Holder>,
    /// When the leases of the previous leader expire at the latest.
    inherited_until: Duration,
    /// The requests that wait for this leader's Raft lease, with their times on the requester's clock.
    requests: FxHashMap<MemberId, Duration>,
}

#[derive(Debug)]
struct Holder {
    applied: Index,
    until: Duration,
}

impl Holders {
    /// Resets the record when this node becomes the leader.
    pub(super) fn begin(&mut self, now: Duration, lease: Duration) {
        *self = Self { inherited_until: now + lease, ..Self::default() };
    }

    /// Records a lease request. Changes wait for the node only if [`Self::record_applied`] has recorded it.
    pub(super) fn record_request(&mut self, member: MemberId, requested_at: Duration) {
        self.requests.insert(member, requested_at);
    }

    /// Changes no longer wait for this node.
    pub(super) fn remove(&mut self, member: MemberId) {
        self.holders.remove(&member);
    }

    /// Whether a lease request is pending.
    pub(super) fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Records the applied index of another node.
    pub(super) fn record_applied(&mut self, member: MemberId, applied: Index) {
        let until = self.inherited_until;
        self.holders.entry(member).or_insert(Holder { applied, until }).applied = applied;
    }

    /// Grants and returns the pending requests. The caller must hold the Raft lease.
    pub(super) fn grant(&mut self, now: Duration, lease: Duration) -> Vec<(MemberId, Duration)> {
        for member in self.requests.keys() {
            if let Some(holder) = self.holders.get_mut(member) {
                // An earlier lease can be longer, if the election timeout was lowered since.
                holder.until = holder.until.max(now + lease);
            }
        }
        self.requests.drain().collect()
    }

    /// The highest index that all lease holders have applied. `applied` is this node's index.
    pub(super) fn known_to_all(&self, applied: Index, others: impl Iterator<Item = MemberId>, now: Duration) -> Index {
        if now < self.inherited_until && others.into_iter().any(|member| !self.holders.contains_key(&member)) {
            return Index(0);
        }
        let active = self.holders.values().filter(|holder| holder.until > now);
        active.map(|holder| holder.applied).fold(applied, Index::min)
    }

    /// The next expiry of a lease that can delay a change.
    pub(super) fn deadline(&self, applied: Index, now: Duration) -> Option<Duration> {
        let lagging = self.holders.values().filter(|holder| holder.applied < applied).map(|holder| holder.until);
        lagging.chain([self.inherited_until]).filter(|until| *until > now).min()
    }
}

/// A follower's own lease.
#[derive(Debug, Default)]
pub(super) struct Lease {
    until: Duration,
    /// The operations that wait for the lease, with their arrival times.
    waiting: Vec<(Duration, ReplyTo)>,
    /// The time of the request in flight.
    requested_at: Option<Duration>,
    /// The time of a granted request, and the index that this node must apply before the lease is valid.
    granted: Option<(Duration, Index)>,
    /// When to check next whether clients use this node.
    check_at: Duration,
}

impl Lease {
    /// Adds an operation that waits for the lease.
    pub(super) fn wait(&mut self, now: Duration, reply_to: ReplyTo) {
        self.waiting.push((now, reply_to));
    }

    /// Whether an operation waits for the lease.
    pub(super) fn is_awaited(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Forgets the request in flight. It may be lost after a leader change or a reconnect.
    pub(super) fn forget_request(&mut self) {
        self.requested_at = None;
    }

    /// Records the leader's response to the request of this time. `index` is the leader's applied index.
    pub(super) fn record_grant(&mut self, requested_at: Duration, index: Index) {
        self.requested_at = None;
        // An earlier grant is kept until its index is applied. Otherwise a node with a constant lag would never get a lease.
        self.granted.get_or_insert((requested_at, index));
    }

    /// Activates the granted lease if its index is applied. Returns its expiry time.
    ///
    /// The index of a diverged log proves nothing, so the log must also match the leader's. That does not delay a healthy follower, because
    /// the granted index includes an entry of the leader's term.
    pub(super) fn activate(
        &mut self,
        applied: Index,
        lease: Duration,
        matches_leader: impl FnOnce() -> bool,
    ) -> Option<Duration> {
        let (requested_at, _) = self.granted.take_if(|(_, index)| *index <= applied && matches_leader())?;
        self.until = requested_at + lease * (100 - CLOCK_DRIFT_PERCENT) / 100;
        Some(self.until)
    }

    /// Removes and returns the operations that arrived before the lease expires at `until`.
    pub(super) fn take_ready(&mut self, until: Duration) -> Vec<ReplyTo> {
        self.waiting.extract_if(.., |(since, _)| *since < until).map(|(_, reply_to)| reply_to).collect()
    }

    /// The latest time for the next call of [`Self::should_request`].
    pub(super) fn deadline(&self, now: Duration, lease: Duration) -> Option<Duration> {
        if self.granted.is_some() {
            None
        } else if self.waiting.is_empty() {
            (self.until > now).then_some(self.check_at)
        } else {
            Some(self.requested_at.map_or(now, |requested_at| requested_at + lease / RENEWAL_DIVISOR))
        }
    }

    /// Whether to send a request now. `is_used` reports whether clients have used the lease since the last check.
    pub(super) fn should_request(&mut self, now: Duration, lease: Duration, is_used: impl FnOnce() -> bool) -> bool {
        if self.deadline(now, lease).is_none_or(|at| at > now) {
            return false;
        }
        self.check_at = now + lease / RENEWAL_DIVISOR;
        let is_needed = !self.waiting.is_empty() || is_used();
        if is_needed {
            self.requested_at = Some(now);
        }
        is_needed
    }
}

#[cfg(test)]
mod tests {
    use queue::Token;

    use super::*;
    use inboxes::ConnectionHandle;
    use topology::ConnectionId;

    const LEASE: Duration = Duration::from_millis(400);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn member(raw: u64) -> MemberId {
        MemberId::from_raw(raw).expect("not zero")
    }

    fn reply_to() -> ReplyTo {
        ReplyTo { handle: ConnectionHandle::new(ConnectionId(1)), token: Token(1) }
    }

    #[test]
    fn a_change_is_known_to_all_when_each_holder_has_it_or_its_lease_has_expired() {
        let others = || [member(2), member(3)].into_iter();
        let mut holders = Holders::default();
        holders.begin(ms(1000), LEASE);
        assert_eq!(
            holders.known_to_all(Index(5), others(), ms(1100)),
            Index(0),
            "leases of the previous leader may be valid"
        );
        holders.record_applied(member(2), Index(5));
        holders.record_applied(member(3), Index(4));
        assert_eq!(holders.known_to_all(Index(5), others(), ms(1100)), Index(4));
        assert_eq!(holders.deadline(Index(5), ms(1100)), Some(ms(1400)));
        assert_eq!(holders.known_to_all(Index(5), others(), ms(1400)), Index(5), "those leases have expired");

        holders.record_applied(member(3), Index(5));
        holders.record_request(member(3), ms(77));
        assert_eq!(holders.grant(ms(1500), LEASE), [(member(3), ms(77))]);
        assert_eq!(holders.known_to_all(Index(6), others(), ms(1600)), Index(5));
        assert_eq!(holders.known_to_all(Index(6), others(), ms(1900)), Index(6));
    }

    #[test]
    fn a_holder_uses_the_shortest_election_timeout_and_a_leader_the_longest() {
        let of = |own, published: &[u64]| {
            let Durations { held, awaited } = Durations::new(ms(own), published.iter().copied().map(ms));
            (held.as_millis(), awaited.as_millis())
        };
        assert_eq!(of(6000, &[]), (2000, 2000), "no member has published its value");
        assert_eq!(of(6000, &[900, 900]), (300, 2000), "this node has restarted with a higher value");
        assert_eq!(of(900, &[6000, 6000]), (300, 2000), "this node has restarted with a lower value");
        assert_eq!(of(3000, &[900, 3000, 6000]), (300, 2000));
    }

    #[test]
    fn a_shorter_grant_does_not_end_the_wait_for_an_earlier_lease() {
        let mut holders = Holders::default();
        holders.begin(ms(0), ms(2000));
        holders.record_applied(member(2), Index(4));
        holders.record_request(member(2), ms(7));
        assert_eq!(holders.grant(ms(100), LEASE).len(), 1);
        assert_eq!(holders.known_to_all(Index(5), [member(2)].into_iter(), ms(1000)), Index(4));
    }

    #[test]
    fn a_lease_counts_from_the_request_and_begins_when_the_node_has_caught_up() {
        let mut lease = Lease::default();
        assert!(!lease.should_request(ms(10), LEASE, || true), "no operation waits");
        lease.wait(ms(10), reply_to());
        assert!(lease.should_request(ms(10), LEASE, || false));
        assert!(!lease.should_request(ms(20), LEASE, || false), "a request is in flight");
        lease.record_grant(ms(10), Index(7));
        assert_eq!(lease.activate(Index(6), LEASE, || true), None);
        assert!(!lease.should_request(ms(300), LEASE, || true), "the node must catch up first");
        assert_eq!(lease.activate(Index(7), LEASE, || true), Some(ms(370)));
        assert_eq!(lease.take_ready(ms(370)).len(), 1);
        assert!(!lease.should_request(ms(320), LEASE, || false), "the lease is unused");
        assert!(!lease.should_request(ms(350), LEASE, || true), "the next check is not due");
        assert_eq!(lease.deadline(ms(380), LEASE), None, "the lease may expire");
    }

    #[test]
    fn a_lease_does_not_begin_while_the_log_can_have_diverged() {
        let mut lease = Lease::default();
        lease.record_grant(ms(10), Index(7));
        assert_eq!(lease.activate(Index(40), LEASE, || false), None);
        assert_eq!(lease.activate(Index(41), LEASE, || true), Some(ms(370)));
    }

    #[test]
    fn an_operation_that_arrives_after_expiry_waits_for_the_next_lease() {
        let mut lease = Lease::default();
        lease.wait(ms(10), reply_to());
        assert!(lease.should_request(ms(10), LEASE, || false));
        lease.wait(ms(900), reply_to());
        lease.record_grant(ms(10), Index(0));
        let until = lease.activate(Index(0), LEASE, || true).expect("the index is applied");
        assert_eq!(lease.take_ready(until).len(), 1);
        assert!(lease.should_request(ms(901), LEASE, || false));
    }
}
