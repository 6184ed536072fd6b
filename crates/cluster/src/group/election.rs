//! When a member stands for election, votes, hands over, and may trust its lease.

use std::time::Duration;

use raft::{
    CAMPAIGN_TRANSFER, INVALID_ID, ProgressState, StateRole,
    eraftpb::{Message, MessageType},
};
use storage::{Operation, SimRng};

use super::{Group, Output, Stamp, admits, open::LONGEST_ELECTION, writes::Write};
use crate::{
    event::{Event, Fault},
    member::MemberId,
};

/// After a leader's link was closed, a member asks for votes again so often: the others may learn of it a little later.
const CAMPAIGNS: u32 = 4;
/// And after such a time, if the disk is quick.
const CAMPAIGN_AGAIN: Duration = Duration::from_millis(60);
/// Members ask one after the other, so far apart that the first one's votes are usually back.
const STAGGER: Duration = Duration::from_millis(25);

/// The first to stand after a leader's silence waits for so many ticks beyond the election timeout: the others may have heard of the leader
/// a little later, and vote for nobody until then.
const FIRST_TICKS: usize = 2;
/// And each other for so many more.
const NEXT_TICKS: usize = 2;
/// Writes that an election takes, one after the other: the candidate's vote for itself, and the others' votes.
const WRITES: u32 = 2;
/// A follower cannot tell which entries the other members have, so it caches applied entries for this many election timeouts.
/// If it is elected, it can then send the previous leader's last entries without reading the disk.
const CACHE_ELECTION_TIMEOUTS: u32 = 3;

/// A lease is prolonged so many times before it would run out: a lost answer does no harm.
const BEATS: u32 = 4;
/// A promise is longer by so many of the round trips that are measured: the answer to one heartbeat is on its way when the next one leaves.
const ROUND_TRIPS: u32 = 4;

impl Group {
    /// Raft's clock goes on by one.
    pub(crate) fn tick(&mut self, now: Duration, out: &mut Output) {
        if self.failed {
            return;
        }
        let log = self.log();
        if !admits(&log) {
            let error = log.stopped().expect("a stopped group accepts no input");
            return self.fail(Fault::Disk(error), out);
        }
        self.writes.retry(&log);
        if self.is_leader() || self.may_stand() {
            self.raft.tick();
        }
        self.after_raft();
        self.announce_log_end(out);
        self.watch_transfer();
        self.remember_commit(now);
        if self.leader().is_some() {
            let period = self.config.election_timeout() * CACHE_ELECTION_TIMEOUTS;
            self.raft.mut_store().cache.expire(self.handed, now, period);
        }
    }

    /// What is due at a time rather than at a tick.
    pub(crate) fn poll(&mut self, now: Duration) {
        self.dirty |= self.lead_at.take_if(|at| *at <= now).is_some();
        let Some(_) = self.campaign_at.take_if(|at| *at <= now) else { return };
        if self.failed || self.leader().is_some() || !self.raft.raft.promotable() {
            return;
        }
        if now < self.deaf_until {
            self.campaign_at = Some(self.deaf_until);
            return;
        }
        let again = now + self.config.scaled(CAMPAIGN_AGAIN) + self.disk.delay() * WRITES;
        if !self.may_stand() {
            self.campaign_at = Some(again);
            return;
        }
        // Fails only where it is no use.
        let _ = self.raft.campaign();
        self.after_raft();
        if let Some(left) = self.campaigns_left.checked_sub(1) {
            self.campaigns_left = left;
            self.campaign_at = Some(again);
        }
    }

    /// Whether raft can be a candidate. A sole voter is elected at once, which raft allows only when all that it has is on disk; and it looks for
    /// changes of members in entries that are not there any more while a snapshot takes their place.
    fn may_stand(&self) -> bool {
        !(self.writes.has_snapshot() || self.is_sole_voter() && self.writes.has_entries())
    }

    /// When [`Group::poll`] is due.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        let beat = self.needs_beats().then_some(self.beat_at);
        [self.campaign_at, self.lead_at, beat].into_iter().flatten().min()
    }

    pub(super) fn is_sole_voter(&self) -> bool {
        let configuration = self.configuration();
        configuration.voters == [self.me] && !configuration.is_joint()
    }

    /// The other side closed its link, or the link was given up (`closed_by_peer` is false).
    pub(crate) fn link_down(&mut self, peer: MemberId, closed_by_peer: bool, now: Duration) {
        self.lease.forget(peer);
        if self.failed {
            return;
        }
        self.raft.report_unreachable(peer.raw());
        let raft = &mut self.raft.raft;
        if closed_by_peer && raft.state == StateRole::Follower && raft.leader_id == peer.raw() {
            // The process is gone, or something between the two has broken the link. Another is elected at once, and begins when nobody is bound
            // to this one any more.
            let term = raft.term;
            raft.become_follower(term, INVALID_ID);
            if raft.promotable() {
                self.campaigns_left = CAMPAIGNS;
                self.campaign_at = Some(now + self.stagger(peer));
            }
        }
        self.after_raft();
    }

    fn stagger(&mut self, dead: MemberId) -> Duration {
        let rank = self.rank(Some(dead));
        // The candidate that was first remembers its own vote on disk before it asks for others.
        let apart = self.config.scaled(STAGGER) + self.disk.delay();
        apart * u32::try_from(rank).unwrap_or(0) + Duration::from_micros(self.draw() % 3000)
    }

    /// This member's place among those who may follow a leader. The first is who should lead then, so that nothing has to be moved afterwards.
    fn rank(&self, leader: Option<MemberId>) -> usize {
        let voters = &self.configuration().voters;
        let first = self.preferred_leader(|voter| Some(voter) != leader);
        let left: Vec<MemberId> = voters.iter().copied().filter(|voter| Some(*voter) != leader).collect();
        let place = |member: Option<MemberId>| left.iter().position(|voter| Some(*voter) == member).unwrap_or(0);
        (place(Some(self.me)) + left.len() - place(first)) % left.len().max(1)
    }

    pub(super) fn draw(&mut self) -> u64 {
        self.draws += 1;
        let mixed = self.config.seed ^ self.me.raw().rotate_left(32) ^ (u64::from(self.id.0) << 48) ^ self.draws;
        SimRng::new(mixed).next_u64()
    }

    /// How long this member waits for a silent leader. Members stand one after the other: by chance two would at times stand at once, and
    /// both wait again. Who has voted waits until the votes can be on disk.
    pub(super) fn set_election_timeout(&mut self) {
        let least = self.config.election_ticks as usize;
        let patience = (least + FIRST_TICKS + NEXT_TICKS * self.rank(self.leader())).min(2 * least - 1);
        let is_voting = self.leader().is_none() && self.raft.raft.vote != INVALID_ID;
        let writes = if is_voting { self.disk.delay() * WRITES } else { Duration::ZERO };
        let ticks = writes.as_micros().div_ceil(self.config.tick.as_micros().max(1));
        let ticks = usize::try_from(ticks).unwrap_or(usize::MAX);
        self.election_timeout = patience.saturating_add(ticks).min(least * LONGEST_ELECTION - 1);
    }

    // ---- votes --------------------------------------------------------------------------------------------------------

    /// Whether a request for a vote may be answered. On a tombstone, the log is empty and any candidate would look current.
    pub(super) fn may_vote(&self, request: &Message, now: Duration) -> bool {
        (now >= self.deaf_until || request.context == CAMPAIGN_TRANSFER)
            && !self.is_of_other_history(request)
            && self.removal_index().is_none()
    }

    /// Whether a request to take over is the present leader's.
    pub(super) fn may_take_over(&self, request: &Message) -> bool {
        let raft = &self.raft.raft;
        request.term == raft.term
            && raft.leader_id == request.from
            && !self.writes.is_blocked()
            && !self.writes.has_snapshot()
    }

    // ---- the lease ----------------------------------------------------------------------------------------------------

    /// An answered heartbeat prolongs the lease. Whether that was all it was for.
    pub(super) fn lease_heard(&mut self, answer: &Message, now: Duration) -> bool {
        let stamp = Stamp::decode(&answer.context, now);
        if let (Some(peer), Some(stamp)) = (MemberId::from_raw(answer.from), stamp) {
            self.lease.heard(peer, stamp);
        }
        stamp.is_some_and(|stamp| stamp.is_beat)
    }

    /// How long followers are to be bound: longer where answers take long, or the lease would run out again and again.
    fn promise(&self) -> Duration {
        let longest = self.config.longest_promise().min(Stamp::MAX_PROMISE);
        (self.config.promise + self.lease.round_trip() * ROUND_TRIPS).min(longest)
    }

    /// Prolongs the lease when it is time. Raft's own heartbeats come too seldom for that, and cost more.
    pub(crate) fn beat(&mut self, now: Duration, out: &mut Output) {
        let interval = self.promise() / BEATS;
        // Those of all groups go together: one that is due soon does not wait.
        if !self.needs_beats() || now + interval / 2 < self.beat_at {
            return;
        }
        self.beat_at = now + interval;
        let stamp = Stamp { sent: now, promise: self.promise(), is_beat: true };
        let (configuration, raft) = (self.configuration(), &self.raft.raft);
        let mut voters = [&configuration.voters[..], &configuration.outgoing[..]].concat();
        voters.sort_unstable();
        voters.dedup();
        let messages = voters.into_iter().filter(|voter| *voter != self.me).map(|voter| {
            let mut message = Message::default();
            message.set_msg_type(MessageType::MsgHeartbeat);
            (message.from, message.to, message.term) = (self.me.raw(), voter.raw(), raft.term);
            // No more than it has.
            message.commit = self.matched(voter).unwrap_or(0).min(raft.raft_log.committed);
            message.context = stamp.encode().to_vec().into();
            message
        });
        out.messages.extend(messages);
    }

    /// It has a lease that ends if nobody answers.
    fn needs_beats(&self) -> bool {
        self.is_leader() && !self.is_sole_voter() && !self.transferring
    }

    /// What raft's heartbeats carry.
    pub(super) fn stamp(&self, now: Duration) -> Stamp {
        Stamp { sent: now, promise: self.promise(), is_beat: false }
    }

    /// Before raft sees a message: whether it frees this member from what it has promised, or says what another has.
    pub(super) fn note_promises(&mut self, message: &mut Message, now: Duration) {
        match message.get_msg_type() {
            // The leader has given its lease up before it asked for this.
            MessageType::MsgTimeoutNow => self.bound_until = Duration::ZERO,
            MessageType::MsgRequestVote if message.context == CAMPAIGN_TRANSFER && message.term > self.term() => {
                self.bound_until = Duration::ZERO;
            }
            MessageType::MsgRequestVoteResponse if !message.reject && message.commit_term == 0 => {
                let bound = Duration::from_micros(std::mem::take(&mut message.commit));
                if message.term == self.term() && self.raft.raft.state == StateRole::Candidate {
                    let bound_until = now + bound.min(self.config.longest_promise());
                    self.voters_bound_until = self.voters_bound_until.max(bound_until);
                }
            }
            _ => {}
        }
    }

    /// A vote says for how long the voter is bound to another leader. Raft has no use for a commit index without a term, nor has an earlier
    /// release.
    pub(super) fn add_promise(&self, message: &mut Message, now: Duration) {
        if message.get_msg_type() == MessageType::MsgRequestVoteResponse && !message.reject {
            let bound = self.bound_until.saturating_sub(now);
            message.commit = u64::try_from(bound.as_micros()).unwrap_or(0);
        }
    }

    pub(super) fn tell_lease(&mut self, now: Duration, out: &mut Output) {
        let until = if self.leading && !self.transferring {
            self.lease.until(self.me, &self.raft.raft.store().hard.configuration, now)
        } else {
            Duration::ZERO
        };
        let is_awaited = self.lease_term.set(until);
        if is_awaited || (until > now && self.lease_until <= now) {
            out.events.push(Event::Lease);
        }
        self.lease_until = until;
    }

    /// Until when this leader may deliver.
    pub(crate) fn lease_until(&self) -> Duration {
        if self.leading && !self.transferring { self.lease_until } else { Duration::ZERO }
    }

    /// As leader no more: what it had of a lease binds it like a promise.
    pub(super) fn give_up_lease(&mut self, now: Duration) {
        self.bound_until = self.bound_until.max(self.lease_until().min(now + self.config.longest_promise()));
        self.lease_term.set(Duration::ZERO);
    }

    // ---- handing over -------------------------------------------------------------------------------------------------

    /// The voter that knows most, among those that may lead.
    pub(crate) fn transferee(&self, may_lead: impl Fn(MemberId) -> bool) -> Option<MemberId> {
        let progress = |member: MemberId| self.raft.raft.prs().get(member.raw());
        let others = self.configuration().voters.iter().copied().filter(|voter| *voter != self.me && may_lead(*voter));
        others
            .filter(|voter| self.is_near(*voter))
            .max_by_key(|voter| (progress(*voter).map_or(0, |it| it.matched), std::cmp::Reverse(*voter)))
    }

    /// Whether a member follows. One whose link was reset is probed until there is something to send, though it may have all.
    fn is_near(&self, member: MemberId) -> bool {
        let progress = self.raft.raft.prs().get(member.raw());
        progress.is_some_and(|it| it.state == ProgressState::Replicate || it.matched == self.last())
    }

    /// Asks another to take over. Until that has happened, or has come to nothing, this leader takes no proposals and has no
    /// lease. False if it cannot be asked.
    pub(crate) fn transfer(&mut self, to: MemberId) -> bool {
        // Who does not lead yet may not ask: an earlier leader may have a lease.
        if !self.is_leader()
            || !self.leading
            || self.transferring
            || to == self.me
            || !self.is_near(to)
            || !self.configuration().voters.contains(&to)
        {
            return false;
        }
        self.transferring = true;
        self.raft.transfer_leader(to.raw());
        self.after_raft();
        true
    }

    pub(crate) fn is_transferring(&self) -> bool {
        self.transferring
    }

    /// A transfer that came to nothing: a request that has left may still arrive, and let another be elected against all
    /// patience. So the node that asked leads no longer in this term.
    fn watch_transfer(&mut self) {
        if !self.transferring || self.raft.raft.lead_transferee.is_some() || !self.is_leader() {
            return;
        }
        self.transferring = false;
        if self.timeout_now_sent {
            let term = self.term();
            self.raft.raft.become_follower(term, INVALID_ID);
        }
        self.after_raft();
    }

    /// Now and then an idle group's commit index goes to disk, so that a start need not wait for a leader to know it.
    fn remember_commit(&mut self, now: Duration) {
        self.ticks_since_commit += 1;
        let news = self.committed() > self.commit_written;
        if !news || self.ticks_since_commit < self.config.election_ticks || !self.writes.is_empty() {
            return;
        }
        self.ticks_since_commit = 0;
        let committed = self.committed();
        self.raft.mut_store().hard.commit = committed;
        let operations: Vec<Operation> = vec![self.hard_state()];
        let log = self.log();
        self.writes.add(&log, Write { operations, lazy: true, ..Write::default() }, now);
    }
}
