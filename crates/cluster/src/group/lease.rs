//! The leader lease: the time during which no other leader can act.
//!
//! A heartbeat carries the leader's clock and requests a *promise*: the follower lets no other leader act for that
//! long. The response echoes both. The lease therefore starts when the heartbeats that a quorum has answered were
//! *sent*. A promise outlives its connection, because a closed or refused connection does not prove that the leader has
//! stopped.
//!
//! A follower still starts an election as soon as its leader closes the connection. Each vote carries the remaining
//! time of the voter's promise, and the new leader waits for it. That wait overlaps with the election and the first
//! commit. No promise lasts longer than the follower's election timeout: the follower shortens a longer one in its response.
//!
//! Four cases need further rules:
//!
//! - A leader gives up its lease before a leadership transfer, which releases the promises. If the transfer fails, it steps
//!   down, because the request may still be in flight. It starts no transfer while its predecessor may have a lease.
//! - A restarted member has forgotten its promise, so it does not vote during its first election timeout.
//! - A leader that steps down treats the rest of its lease as its own promise.
//! - The promise of a member of an earlier release ends with its connection.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::member::{Configuration, MemberId};

/// Of the eight bytes that a heartbeat carries and its answer brings back: the leader's clock, in microseconds.
const CLOCK_BITS: u32 = 48;
/// Then the promise, in milliseconds. An earlier release has zeros here: it asks for none.
const PROMISE_BITS: u32 = 15;

/// Until when a leader may deliver, as it stands at any moment: for its user, who need not be told each time that it is prolonged.
#[derive(Clone, Debug, Default)]
pub struct LeaseTerm(Arc<SharedLease>);

#[derive(Debug, Default)]
struct SharedLease {
    until_micros: AtomicU64,
    /// A user has found the lease expired and waits for [`crate::Event::Lease`].
    is_awaited: AtomicBool,
}

impl LeaseTerm {
    /// On the clock that is given to the node; zero if there is no lease.
    pub fn until(&self) -> Duration {
        Duration::from_micros(self.0.until_micros.load(Ordering::SeqCst))
    }

    /// Whether the lease is valid at `now`. If it is not, its next extension raises [`crate::Event::Lease`].
    ///
    /// The group cannot detect every expiry itself, because the time of its turn can be earlier than the caller's.
    pub fn covers(&self, now: Duration) -> bool {
        now < self.until() || {
            self.0.is_awaited.store(true, Ordering::SeqCst);
            now < self.until()
        }
    }

    /// Sets the end of the lease. Returns whether that extends it for a user who has found it expired.
    pub(super) fn set(&self, until: Duration) -> bool {
        let previous = self.0.until_micros.swap(micros(until), Ordering::SeqCst);
        micros(until) > previous && self.0.is_awaited.swap(false, Ordering::SeqCst)
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// What a heartbeat carries for the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// When it left, on the leader's clock.
    pub(crate) sent: Duration,
    /// How long a node that answers is bound. Whole milliseconds.
    pub(crate) promise: Duration,
    /// It is for the lease alone: raft need not hear the answer.
    pub(crate) is_renewal: bool,
}

impl Stamp {
    /// The longest promise that can be asked for.
    pub(crate) const MAX_PROMISE: Duration = Duration::from_millis((1 << PROMISE_BITS) - 1);

    pub(crate) fn encode(self) -> [u8; 8] {
        let promise = self.promise.min(Self::MAX_PROMISE).as_millis() as u64;
        let clock = micros(self.sent) & ((1 << CLOCK_BITS) - 1);
        (clock | promise << CLOCK_BITS | u64::from(self.is_renewal) << (CLOCK_BITS + PROMISE_BITS)).to_le_bytes()
    }

    /// What the leader finds in an answer; `now` tells what its clock had beyond its bits. `None` if this was never sent.
    pub(crate) fn decode(bytes: &[u8], now: Duration) -> Option<Stamp> {
        let bits = u64::from_le_bytes(*bytes.first_chunk()?);
        let age = micros(now).wrapping_sub(bits) & ((1 << CLOCK_BITS) - 1);
        Some(Stamp {
            sent: now.checked_sub(Duration::from_micros(age))?,
            promise: Stamp::promise_in(bytes),
            is_renewal: bits >> (CLOCK_BITS + PROMISE_BITS) != 0,
        })
    }

    /// What a follower finds in a heartbeat: the clock is another's.
    pub(crate) fn promise_in(bytes: &[u8]) -> Duration {
        let bits = bytes.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        Duration::from_millis(bits >> CLOCK_BITS & ((1 << PROMISE_BITS) - 1))
    }

    /// The encoded stamp with its promise reduced to `longest`. `None` if the promise does not exceed that.
    pub(crate) fn shortened(bytes: &[u8], longest: Duration) -> Option<[u8; 8]> {
        let bits = u64::from_le_bytes(*bytes.first_chunk()?);
        let excess_ms = Stamp::promise_in(bytes).as_millis().saturating_sub(longest.as_millis()) as u64;
        (excess_ms > 0).then(|| (bits - (excess_ms << CLOCK_BITS)).to_le_bytes())
    }
}

/// What a peer has answered.
#[derive(Clone, Copy, Debug, Default)]
struct Answered {
    /// When the latest answered heartbeat was sent.
    sent: Duration,
    /// Until when the peer is bound, with some caution.
    until: Duration,
}

/// What the peers have promised.
#[derive(Debug, Default)]
pub(crate) struct Lease {
    answered: BTreeMap<MemberId, Answered>,
    /// When a quorum's latest answered heartbeats were sent.
    contact: Duration,
    /// What it takes until a quorum has answered: the longest of late, slowly forgotten.
    round_trip: Duration,
    /// The last result of [`Lease::until`] and its configuration, while `answered` is unchanged. Every turn of a leader needs it.
    computed: Option<(Configuration, Duration)>,
}

impl Lease {
    /// No node was heard of: a new leader.
    pub(crate) fn clear(&mut self) {
        (self.answered, self.contact, self.computed) = (BTreeMap::new(), Duration::ZERO, None);
    }

    /// A peer answered a heartbeat. It counts its promise from when the heartbeat came, which was later than it was sent; a tenth
    /// is for clocks of unlike speed.
    pub(crate) fn heard(&mut self, peer: MemberId, stamp: Stamp) {
        self.computed = None;
        let Answered { sent, until } = self.answered.entry(peer).or_default();
        *sent = stamp.sent.max(*sent);
        *until = (stamp.sent + stamp.promise * 9 / 10).max(*until);
    }

    /// A peer's link is closed.
    pub(crate) fn forget(&mut self, peer: MemberId) {
        self.answered.remove(&peer);
        self.computed = None;
    }

    /// Until when a quorum is bound: zero if it is not, `MAX` if `me` is a quorum.
    pub(crate) fn until(&mut self, me: MemberId, configuration: &Configuration, now: Duration) -> Duration {
        if let Some((_, until)) = self.computed.as_ref().filter(|(known, _)| known == configuration) {
            return *until;
        }
        let answered = |member: &MemberId| self.answered.get(member).copied().unwrap_or_default();
        let contact = by_quorum(me, configuration, |member| answered(member).sent);
        let until = by_quorum(me, configuration, |member| answered(member).until);
        if contact > self.contact && contact < Duration::MAX {
            self.contact = contact;
            self.round_trip = now.saturating_sub(contact).max(self.round_trip * 15 / 16);
        }
        self.computed = Some((configuration.clone(), until));
        until
    }

    /// How long a heartbeat and its answers take, when they take long.
    pub(crate) fn round_trip(&self) -> Duration {
        self.round_trip
    }
}

/// The latest time that a quorum has reached, `me` among them, in both halves of a joint configuration.
fn by_quorum(me: MemberId, configuration: &Configuration, time: impl Fn(&MemberId) -> Duration) -> Duration {
    let of = |members: &[MemberId]| {
        let reached = |member: &MemberId| if *member == me { Duration::MAX } else { time(member) };
        let mut times: Vec<Duration> = members.iter().map(reached).collect();
        times.sort_unstable();
        // A majority was there at this time or later.
        times.get(members.len().saturating_sub(1) / 2).copied().unwrap_or(Duration::MAX)
    };
    of(&configuration.voters).min(of(&configuration.outgoing))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(raw: u64) -> MemberId {
        MemberId::from_raw(raw).unwrap()
    }

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Answered a heartbeat of that time, which asked for a tenth of a second.
    fn stamp(sent: u64) -> Stamp {
        Stamp { sent: ms(sent), promise: ms(100), is_renewal: true }
    }

    #[test]
    fn a_quorum_includes_the_leader_itself() {
        let three = Configuration::of_voters([1, 2, 3].map(member));
        let mut lease = Lease::default();
        assert_eq!(lease.until(member(1), &three, ms(1)), Duration::ZERO);
        lease.heard(member(2), stamp(70));
        lease.heard(member(2), stamp(60));
        assert_eq!(lease.until(member(1), &three, ms(75)), ms(160), "it counts from the sending, with caution");
        assert_eq!(lease.round_trip(), ms(5));
        let five = Configuration::of_voters([1, 2, 3, 4, 5].map(member));
        assert_eq!(lease.until(member(1), &five, ms(80)), Duration::ZERO);
        lease.heard(member(4), stamp(50));
        assert_eq!(lease.until(member(1), &five, ms(80)), ms(140));
        lease.forget(member(2));
        assert_eq!(lease.until(member(1), &three, ms(80)), Duration::ZERO);
        let one = Configuration::of_voters([member(1)]);
        assert_eq!(lease.until(member(1), &one, ms(80)), Duration::MAX);
    }

    #[test]
    fn a_joint_configuration_needs_both() {
        let mut lease = Lease::default();
        let joint = Configuration {
            voters: [1, 2, 3].map(member).to_vec(),
            outgoing: [1, 4, 5].map(member).to_vec(),
            ..Configuration::default()
        };
        lease.heard(member(2), stamp(9));
        assert_eq!(lease.until(member(1), &joint, ms(10)), Duration::ZERO);
        lease.heard(member(5), stamp(7));
        assert_eq!(lease.until(member(1), &joint, ms(10)), ms(97));
    }

    #[test]
    fn a_stamp_comes_back_as_it_was_also_when_the_clock_has_more_bits() {
        for sent in [0, 5_000_000, (1 << CLOCK_BITS) - 3, (1 << CLOCK_BITS) + 9].map(Duration::from_micros) {
            let stamp = Stamp { sent, promise: ms(450), is_renewal: sent > ms(1) };
            assert_eq!(Stamp::decode(&stamp.encode(), sent + ms(3)), Some(stamp));
        }
        // What an earlier release sends is its clock alone.
        let earlier = Stamp::decode(&7_000_000u64.to_le_bytes(), ms(7001));
        assert_eq!(earlier, Some(Stamp { sent: ms(7000), promise: Duration::ZERO, is_renewal: false }));
        assert_eq!(Stamp::decode(&8_000_000u64.to_le_bytes(), ms(7001)), None, "from the future");
    }

    #[test]
    fn a_follower_echoes_no_longer_promise_than_it_keeps() {
        let requested = Stamp { promise: ms(4750), ..stamp(70) };
        let echoed = Stamp::shortened(&requested.encode(), ms(950)).unwrap();
        assert_eq!(Stamp::decode(&echoed, ms(80)), Some(Stamp { promise: ms(950), ..requested }));
        assert_eq!(Stamp::shortened(&requested.encode(), ms(4750)), None);
        assert_eq!(Stamp::shortened(&[], ms(950)), None);
    }

    #[test]
    fn a_user_that_saw_the_lease_expired_is_notified_of_its_extension() {
        let (term, ms) = (LeaseTerm::default(), Duration::from_millis);
        assert!(!term.set(ms(100)));
        assert!(term.covers(ms(99)));
        assert!(!term.set(ms(110)), "no user waits");
        assert!(!term.covers(ms(110)));
        assert!(!term.set(ms(110)), "the lease is unchanged");
        assert!(term.set(ms(200)));
        assert!(!term.set(ms(300)), "the user was notified");
    }
}
