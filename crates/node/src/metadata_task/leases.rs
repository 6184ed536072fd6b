//! Which nodes may rely on the metadata that they have.
//!
//! A change is applied on some nodes earlier than on others, and a node that was frozen or cut off is far behind without knowing it. If it
//! routed by what it has, it would confirm a message as one that nobody wants although its queue was declared, on another node, a
//! minute ago. So a node serves its clients from its metadata only while it has a *lease*. It asks the leader, which says how far the metadata is;
//! when the node has applied that much it is up to date as of the moment when it asked, and may rely on that for a while from then.
//! In return a change is answered only when each node with a lease has applied it, or the lease has run out: the leader keeps
//! count and tells everybody how far all are. So a client that heard of a change, in whatever way, finds it on every node.
//!
//! Nodes ask only while clients want something of them. The leader itself relies on Raft's lease: as long as it lasts nobody else
//! leads. A new leader does not know who has a lease of the one before, and waits for everybody until those are over.

use std::time::Duration;

use cluster::MemberId;
use inboxes::ReplyTo;
use rustc_hash::FxHashMap;
use storage::Index;

/// The share of the election timeout for which a lease lasts. It is how long answers wait for a node that has just died, and
/// on the way from node to node and back it should not run out.
const LEASE_SHARE: u32 = 3;
/// A node that is relied on asks again after this share of a lease.
const ASK_AGAIN_SHARE: u32 = 4;
/// A holder takes its lease for this much shorter than the leader does, in percent: clocks are not equally fast.
const CAUTION_PERCENT: u32 = 10;

/// How long a lease lasts.
pub(super) fn lease(election_timeout: Duration) -> Duration {
    election_timeout / LEASE_SHARE
}

/// On the leader: who relies on the metadata, and how far they are.
#[derive(Debug, Default)]
pub(super) struct Holders {
    holders: FxHashMap<MemberId, Holder>,
    /// Until then others may have leases of the leader before.
    inherited_until: Duration,
    /// Questions that wait until this leader is sure that it still is one: when they were asked, on the clock of who asks.
    questions: FxHashMap<MemberId, Duration>,
}

#[derive(Debug)]
struct Holder {
    applied: Index,
    until: Duration,
}

impl Holders {
    /// This node leads from now on.
    pub(super) fn begin(&mut self, now: Duration, lease: Duration) {
        *self = Self { inherited_until: now + lease, ..Self::default() };
    }

    /// A node asks for a lease. Changes wait for it only if [`Self::heard`] has recorded it.
    pub(super) fn asked(&mut self, member: MemberId, asked_at: Duration) {
        self.questions.insert(member, asked_at);
    }

    /// Changes no longer wait for this node.
    pub(super) fn remove(&mut self, member: MemberId) {
        self.holders.remove(&member);
    }

    /// Whether somebody waits for an answer.
    pub(super) fn are_asking(&self) -> bool {
        !self.questions.is_empty()
    }

    /// Another node has applied so much.
    pub(super) fn heard(&mut self, member: MemberId, applied: Index) {
        let until = self.inherited_until;
        self.holders.entry(member).or_insert(Holder { applied, until }).applied = applied;
    }

    /// The questions that can be answered now, since this leader is one: each node may rely on what it has, once it is as far as this one.
    pub(super) fn grant(&mut self, now: Duration, lease: Duration) -> Vec<(MemberId, Duration)> {
        for member in self.questions.keys() {
            if let Some(holder) = self.holders.get_mut(member) {
                holder.until = now + lease;
            }
        }
        self.questions.drain().collect()
    }

    /// How far all are that may rely on the metadata; `applied` is how far this node is.
    pub(super) fn known_to_all(&self, applied: Index, others: impl Iterator<Item = MemberId>, now: Duration) -> Index {
        if now < self.inherited_until && others.into_iter().any(|member| !self.holders.contains_key(&member)) {
            return Index(0);
        }
        let relying = self.holders.values().filter(|holder| holder.until > now);
        relying.map(|holder| holder.applied).fold(applied, Index::min)
    }

    /// When somebody who is behind has no lease any more.
    pub(super) fn deadline(&self, applied: Index, now: Duration) -> Option<Duration> {
        let behind = self.holders.values().filter(|holder| holder.applied < applied).map(|holder| holder.until);
        behind.chain([self.inherited_until]).filter(|until| *until > now).min()
    }
}

/// On every other node: its own lease.
#[derive(Debug, Default)]
pub(super) struct Lease {
    until: Duration,
    /// Who waits for it, and since when.
    waiting: Vec<(Duration, ReplyTo)>,
    /// The question that is on its way.
    asked_at: Option<Duration>,
    /// A question that was answered: good when this much is applied here.
    granted: Option<(Duration, Index)>,
    /// When it is looked next whether clients want something of this node.
    look_at: Duration,
}

impl Lease {
    /// A request cannot go on without.
    pub(super) fn wait(&mut self, now: Duration, reply_to: ReplyTo) {
        self.waiting.push((now, reply_to));
    }

    /// Whether somebody waits.
    pub(super) fn is_awaited(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// There is another leader, or another link to it: what was asked may be lost.
    pub(super) fn forget_question(&mut self) {
        self.asked_at = None;
    }

    /// The leader was so far when it had the question of this time.
    pub(super) fn answered(&mut self, asked_at: Duration, index: Index) {
        self.asked_at = None;
        // The one before is kept until it is reached, or a node that is always a little behind would never have a lease.
        self.granted.get_or_insert((asked_at, index));
    }

    /// Until when the node may rely on what it has, if that is news.
    pub(super) fn renewed(&mut self, applied: Index, lease: Duration) -> Option<Duration> {
        let (asked_at, _) = self.granted.take_if(|(_, index)| *index <= applied)?;
        self.until = asked_at + lease * (100 - CAUTION_PERCENT) / 100;
        Some(self.until)
    }

    /// Who can go on: those who came before a lease ended.
    pub(super) fn served(&mut self, until: Duration) -> Vec<ReplyTo> {
        self.waiting.extract_if(.., |(since, _)| *since < until).map(|(_, reply_to)| reply_to).collect()
    }

    /// When [`Self::must_ask`] is to be called at the latest.
    pub(super) fn deadline(&self, now: Duration, lease: Duration) -> Option<Duration> {
        if self.granted.is_some() {
            None
        } else if self.waiting.is_empty() {
            Some(self.look_at).filter(|_| self.until > now)
        } else {
            Some(self.asked_at.map_or(now, |asked_at| asked_at + lease / ASK_AGAIN_SHARE))
        }
    }

    /// Whether to ask now. `is_used`: clients have relied on the lease since the last time.
    pub(super) fn must_ask(&mut self, now: Duration, lease: Duration, is_used: impl FnOnce() -> bool) -> bool {
        if self.deadline(now, lease).is_none_or(|at| at > now) {
            return false;
        }
        self.look_at = now + lease / ASK_AGAIN_SHARE;
        let asks = !self.waiting.is_empty() || is_used();
        if asks {
            self.asked_at = Some(now);
        }
        asks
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
    fn a_change_is_known_to_all_when_each_holder_has_it_or_has_no_lease_any_more() {
        let others = || [member(2), member(3)].into_iter();
        let mut holders = Holders::default();
        holders.begin(ms(1000), LEASE);
        assert_eq!(holders.known_to_all(Index(5), others(), ms(1100)), Index(0), "leases of the leader before");
        holders.heard(member(2), Index(5));
        holders.heard(member(3), Index(4));
        assert_eq!(holders.known_to_all(Index(5), others(), ms(1100)), Index(4));
        assert_eq!(holders.deadline(Index(5), ms(1100)), Some(ms(1400)));
        assert_eq!(holders.known_to_all(Index(5), others(), ms(1400)), Index(5), "those are over");

        holders.heard(member(3), Index(5));
        holders.asked(member(3), ms(77));
        assert_eq!(holders.grant(ms(1500), LEASE), [(member(3), ms(77))]);
        assert_eq!(holders.known_to_all(Index(6), others(), ms(1600)), Index(5));
        assert_eq!(holders.known_to_all(Index(6), others(), ms(1900)), Index(6));
    }

    #[test]
    fn a_lease_counts_from_the_question_and_begins_when_the_node_has_caught_up() {
        let mut lease = Lease::default();
        assert!(!lease.must_ask(ms(10), LEASE, || true), "nobody wants anything");
        lease.wait(ms(10), reply_to());
        assert!(lease.must_ask(ms(10), LEASE, || false));
        assert!(!lease.must_ask(ms(20), LEASE, || false), "the answer is on its way");
        lease.answered(ms(10), Index(7));
        assert_eq!(lease.renewed(Index(6), LEASE), None);
        assert!(!lease.must_ask(ms(300), LEASE, || true), "it has to catch up first");
        assert_eq!(lease.renewed(Index(7), LEASE), Some(ms(370)));
        assert_eq!(lease.served(ms(370)).len(), 1);
        assert!(!lease.must_ask(ms(320), LEASE, || false), "it is not used");
        assert!(!lease.must_ask(ms(350), LEASE, || true), "it was looked a moment ago");
        assert_eq!(lease.deadline(ms(380), LEASE), None, "it may end");
    }

    #[test]
    fn who_came_after_a_lease_had_ended_waits_for_the_next() {
        let mut lease = Lease::default();
        lease.wait(ms(10), reply_to());
        assert!(lease.must_ask(ms(10), LEASE, || false));
        lease.wait(ms(900), reply_to());
        lease.answered(ms(10), Index(0));
        let until = lease.renewed(Index(0), LEASE).expect("it has all");
        assert_eq!(lease.served(until).len(), 1);
        assert!(lease.must_ask(ms(901), LEASE, || false));
    }
}
