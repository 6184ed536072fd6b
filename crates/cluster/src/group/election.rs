//! Election timing, vote restrictions, lease renewal and leadership transfer.

use std::time::Duration;

use raft::{
    CAMPAIGN_TRANSFER, INVALID_ID, StateRole,
    eraftpb::{Message, MessageType},
};
use storage::{Operation, SimRng};

use super::{Group, Output, Stamp, is_running, open::LONGEST_ELECTION, writes::Write};
use crate::{
    event::{Event, Fault},
    member::MemberId,
};

/// How often a member repeats its campaign after the leader has closed its connection. Other voters may notice that
/// later.
const CAMPAIGN_RETRIES: u32 = 4;
/// The interval between those campaigns, without the disk latency.
const CAMPAIGN_RETRY_INTERVAL: Duration = Duration::from_millis(60);
/// The delay between the campaigns of two members. The first one usually has its votes by then.
const STAGGER: Duration = Duration::from_millis(25);

/// The first candidate waits this many ticks beyond the election timeout. Other voters may have received the last
/// heartbeat later, and refuse to vote until their own timeout.
const FIRST_CANDIDATE_TICKS: usize = 2;
/// Each further candidate waits this many ticks longer.
const TICKS_PER_RANK: usize = 2;
/// The sequential writes in an election: the candidate's own vote, and then the other votes.
const ELECTION_WRITES: u32 = 2;
/// A follower cannot tell which entries the other members have, so it caches applied entries for this many election timeouts.
/// If it is elected, it can then send the previous leader's last entries without reading the disk.
const CACHE_ELECTION_TIMEOUTS: u32 = 3;
/// A learner forgets a silent leader after this many election timeouts. No election depends on it, so it tolerates a slow link.
const LEARNER_ELECTION_TIMEOUTS: usize = 3;

/// The renewals per lease duration on a slow network. The lease survives a late response.
const RENEWALS_PER_LEASE: u32 = 4;
/// The interval of the renewals on a fast network. It equals the default tick, so that they need no wake-up of their own.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_millis(50);
/// A promise is extended by this many measured round trips, so that the lease outlasts the responses in flight.
const ROUND_TRIPS: u32 = 4;

impl Group {
    /// Advances Raft's logical clock by one tick.
    pub(crate) fn tick(&mut self, now: Duration, out: &mut Output) {
        if self.failed {
            return;
        }
        let log = self.log();
        if !is_running(&log) {
            let error = log.stopped().expect("a stopped group accepts no input");
            return self.fail(Fault::Disk(error), out);
        }
        self.writes.retry(&log);
        let has_leader = self.leader().is_some();
        self.stall.abstains_until.take_if(|until| has_leader || *until <= now);
        if self.is_leader() || self.may_campaign() {
            let was_awaiting_votes = self.awaits_votes();
            self.raft.tick();
            if was_awaiting_votes && !self.awaits_votes() {
                self.timed_out_elections = self.timed_out_elections.saturating_add(1);
            }
        }
        self.expire_learners_leader();
        self.after_raft();
        self.announce_log_end(out);
        self.watch_transfer();
        self.history.tick(self.committed(), self.last(), self.config.election_ticks);
        self.store_commit_index(now);
        if self.leader().is_some() {
            let period = self.config.election_timeout() * CACHE_ELECTION_TIMEOUTS;
            self.raft.mut_store().cache.expire(self.emitted, now, period);
        }
    }

    /// A learner never campaigns, so Raft would keep a leader that has stepped down for lack of a majority. The same holds for a
    /// replica that has not received its first snapshot.
    fn expire_learners_leader(&mut self) {
        let is_learner = !self.raft.raft.promotable();
        let timeout = self.config.election_ticks as usize * LEARNER_ELECTION_TIMEOUTS;
        let raft = &mut self.raft.raft;
        let is_following = raft.state == StateRole::Follower && raft.leader_id != INVALID_ID;
        if is_learner && is_following && raft.election_elapsed >= timeout {
            let term = raft.term;
            raft.become_follower(term, INVALID_ID);
        }
    }

    /// Handles the deadlines that fall between ticks.
    pub(crate) fn poll(&mut self, now: Duration) {
        self.dirty |= self.lead_at.take_if(|at| *at <= now).is_some();
        let Some(_) = self.campaign_at.take_if(|at| *at <= now) else { return };
        if self.failed || self.leader().is_some() || !self.raft.raft.promotable() {
            return;
        }
        if now < self.no_votes_until {
            self.campaign_at = Some(self.no_votes_until);
            return;
        }
        let retry_at = now + self.config.scaled(CAMPAIGN_RETRY_INTERVAL) + self.disk.delay() * ELECTION_WRITES;
        if !self.may_campaign() {
            self.campaign_at = Some(retry_at);
            return;
        }
        // An error means that this member cannot campaign now.
        let _ = self.raft.campaign();
        self.after_raft();
        if let Some(left) = self.campaigns_left.checked_sub(1) {
            self.campaigns_left = left;
            self.campaign_at = Some(retry_at);
        }
    }

    /// Whether it is safe to campaign. A sole voter wins at once, which `raft` allows only if its whole log is on disk.
    /// A campaign also searches the log for configuration changes, which fails while a snapshot replaces the log.
    fn may_campaign(&self) -> bool {
        self.fenced_by.is_none()
            && self.stall.abstains_until.is_none()
            && !(self.writes.has_snapshot() || self.is_sole_voter() && self.writes.has_entries())
    }

    /// When [`Group::poll`] is due.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        let renewal = self.needs_lease_renewal().then_some(self.renew_lease_at);
        [self.campaign_at, self.lead_at, renewal, self.batcher.deadline()].into_iter().flatten().min()
    }

    pub(super) fn is_sole_voter(&self) -> bool {
        let configuration = self.configuration();
        configuration.voters == [self.me] && !configuration.is_joint()
    }

    /// Handles the end of the connection to a peer.
    pub(crate) fn link_down(&mut self, peer: MemberId, closed_by_peer: bool, now: Duration) {
        self.lease.forget(peer);
        if self.failed {
            return;
        }
        if self.leader().is_none_or(|leader| leader == peer || leader == self.me) {
            self.catch_up = super::CatchUp::Unknown;
        }
        self.raft.report_unreachable(peer.raw());
        let raft = &mut self.raft.raft;
        if closed_by_peer && raft.state == StateRole::Follower && raft.leader_id == peer.raw() {
            // The leader has probably died, so the election starts at once. The winner still waits until all promises
            // to that leader have expired.
            let term = raft.term;
            raft.become_follower(term, INVALID_ID);
            if raft.promotable() {
                self.campaigns_left = CAMPAIGN_RETRIES;
                self.campaign_at = Some(now + self.stagger(peer));
            }
        }
        self.after_raft();
    }

    fn stagger(&mut self, dead: MemberId) -> Duration {
        let rank = self.rank(Some(dead));
        // The preceding candidate syncs its own vote before it requests the others.
        let apart = self.config.scaled(STAGGER) + self.disk.delay();
        apart * u32::try_from(rank).unwrap_or(0) + Duration::from_micros(self.next_random() % 3000)
    }

    /// This member's position among the successors of `leader`. The preferred leader is first, so that no leadership
    /// transfer has to follow.
    fn rank(&self, leader: Option<MemberId>) -> usize {
        let voters = &self.configuration().voters;
        let first = self.preferred_leader(|voter| Some(voter) != leader);
        let left: Vec<MemberId> = voters.iter().copied().filter(|voter| Some(*voter) != leader).collect();
        let place = |member: Option<MemberId>| left.iter().position(|voter| Some(*voter) == member).unwrap_or(0);
        (place(Some(self.me)) + left.len() - place(first)) % left.len().max(1)
    }

    pub(super) fn next_random(&mut self) -> u64 {
        self.random_count += 1;
        let mixed = self.config.seed ^ self.me.raw().rotate_left(32) ^ (u64::from(self.id.0) << 48) ^ self.random_count;
        SimRng::new(mixed).next_u64()
    }

    /// Sets the election timeout by rank, because random timeouts sometimes cause a split vote. A member that has voted
    /// also allows for the time to sync the votes. It knows only its own disk, so its timeout doubles with each repeated failure.
    pub(super) fn set_election_timeout(&mut self) {
        if self.leader().is_some() {
            self.timed_out_elections = 0;
        }
        let least = self.config.election_ticks as usize;
        let timeout = (least + FIRST_CANDIDATE_TICKS + TICKS_PER_RANK * self.rank(self.leader())).min(2 * least - 1);
        let is_voting = self.leader().is_none() && self.raft.raft.vote != INVALID_ID;
        let writes = if is_voting { self.disk.delay() * ELECTION_WRITES } else { Duration::ZERO };
        let ticks = writes.as_micros().div_ceil(self.config.tick.as_micros().max(1));
        let ticks = usize::try_from(ticks).unwrap_or(usize::MAX);
        let doublings = if self.awaits_votes() { self.timed_out_elections.saturating_sub(1) } else { 0 };
        let backed_off = timeout.saturating_mul(2_usize.saturating_pow(doublings));
        self.election_timeout = timeout.saturating_add(ticks).max(backed_off).min(least * LONGEST_ELECTION - 1);
    }

    /// Whether this member has voted in the current term, and waits for the result.
    fn awaits_votes(&self) -> bool {
        let raft = &self.raft.raft;
        self.leader().is_none() && raft.vote != INVALID_ID && raft.state != StateRole::PreCandidate
    }

    // ---- votes --------------------------------------------------------------------------------------------------------

    /// Whether a request for a vote may be answered. On a tombstone, the log is empty and any candidate would look current.
    pub(super) fn may_vote(&self, request: &Message, now: Duration) -> bool {
        (now >= self.no_votes_until || request.context == CAMPAIGN_TRANSFER)
            && !self.is_of_other_history(request)
            && !self.may_both_be_former_replicas(request.from)
            && self.removal_index().is_none()
    }

    /// Whether a `MsgTimeoutNow` is from the current leader, and this member is able to campaign.
    pub(super) fn accepts_transfer(&self, request: &Message) -> bool {
        let raft = &self.raft.raft;
        request.term == raft.term
            && raft.leader_id == request.from
            && !self.writes.is_blocked()
            && !self.writes.has_snapshot()
    }

    // ---- the lease ----------------------------------------------------------------------------------------------------

    /// Extends the lease with a heartbeat response. Returns `true` if it answers a lease heartbeat, which Raft need not
    /// see.
    pub(super) fn extend_lease(&mut self, response: &Message, now: Duration) -> bool {
        let stamp = Stamp::decode(&response.context, now);
        if let (Some(peer), Some(stamp)) = (MemberId::from_raw(response.from), stamp) {
            self.lease.heard(peer, stamp);
        }
        stamp.is_some_and(|stamp| stamp.is_renewal)
    }

    /// The duration of the promise that this leader requests. It grows with the round-trip time.
    fn promise(&self) -> Duration {
        let longest = self.config.longest_promise().min(Stamp::MAX_PROMISE);
        (self.config.promise + self.lease.round_trip() * ROUND_TRIPS).min(longest)
    }

    /// Whether this member leads, and a majority answers its heartbeats within half an election timeout. That is ample for a lease.
    pub(crate) fn has_fast_heartbeats(&self) -> bool {
        self.leading && self.lease.round_trip() < self.config.election_timeout() / 2
    }

    /// Sends lease heartbeats if they are due. Raft's own heartbeats are too infrequent and cost more.
    pub(crate) fn renew_lease(&mut self, now: Duration, out: &mut Output) {
        let promise = self.promise();
        let interval = MIN_RENEWAL_INTERVAL.clamp(promise / RENEWALS_PER_LEASE, promise / 2);
        // A renewal that is almost due is sent early, so that all groups share one frame.
        if !self.needs_lease_renewal() || now + interval / 2 < self.renew_lease_at {
            return;
        }
        self.renew_lease_at = now + interval;
        let stamp = Stamp { sent: now, promise, is_renewal: true };
        let (configuration, raft) = (self.configuration(), &self.raft.raft);
        let mut voters = [&configuration.voters[..], &configuration.outgoing[..]].concat();
        voters.sort_unstable();
        voters.dedup();
        let messages = voters.into_iter().filter(|voter| *voter != self.me).map(|voter| {
            let mut message = Message::default();
            message.set_msg_type(MessageType::MsgHeartbeat);
            (message.from, message.to, message.term) = (self.me.raw(), voter.raw(), raft.term);
            // A follower's commit index must not exceed its match index.
            message.commit = self.matched(voter).unwrap_or(0).min(raft.raft_log.committed);
            message.context = stamp.encode().to_vec().into();
            message
        });
        out.messages.extend(messages);
    }

    /// Whether this member has a lease that depends on other voters.
    fn needs_lease_renewal(&self) -> bool {
        self.is_leader() && !self.is_sole_voter() && !self.transferring
    }

    /// The context for Raft's own heartbeats.
    pub(super) fn stamp(&self, now: Duration) -> Stamp {
        Stamp { sent: now, promise: self.promise(), is_renewal: false }
    }

    /// Limits the promise that a heartbeat requests, releases this member's promise in a leadership transfer, or records
    /// the promise in a vote. It must precede Raft's step.
    pub(super) fn note_promises(&mut self, message: &mut Message, now: Duration) {
        match message.get_msg_type() {
            // The leader can have a longer election timeout. It relies on the promise that the response echoes.
            MessageType::MsgHeartbeat => {
                if let Some(stamp) = Stamp::shortened(&message.context, self.config.longest_promise()) {
                    message.context = stamp.to_vec().into();
                }
            }
            // The leader gave up its lease before it started the transfer.
            MessageType::MsgTimeoutNow => self.promised_until = Duration::ZERO,
            MessageType::MsgRequestVote if message.context == CAMPAIGN_TRANSFER && message.term > self.term() => {
                self.promised_until = Duration::ZERO;
            }
            MessageType::MsgRequestVoteResponse if !message.reject && message.commit_term == 0 => {
                let bound = Duration::from_micros(std::mem::take(&mut message.commit));
                if message.term == self.term() && self.raft.raft.state == StateRole::Candidate {
                    // The voter can have a longer election timeout than this member.
                    let promised_until = now + bound.min(Stamp::MAX_PROMISE);
                    self.voters_promised_until = self.voters_promised_until.max(promised_until);
                }
            }
            _ => {}
        }
    }

    /// Adds the remaining time of this member's promise to a vote, in the `commit` field. Raft and earlier releases
    /// ignore that field if `commit_term` is 0.
    pub(super) fn add_promise(&self, message: &mut Message, now: Duration) {
        if message.get_msg_type() == MessageType::MsgRequestVoteResponse && !message.reject {
            let bound = self.promised_until.saturating_sub(now);
            message.commit = u64::try_from(bound.as_micros()).unwrap_or(0);
        }
    }

    pub(super) fn publish_lease(&mut self, now: Duration, out: &mut Output) {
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

    /// Ends the lease of a leader that steps down. The remaining time becomes its own promise.
    pub(super) fn give_up_lease(&mut self, now: Duration) {
        self.promised_until = self.promised_until.max(self.lease_until().min(now + self.config.longest_promise()));
        self.lease_term.set(Duration::ZERO);
    }

    // ---- leadership transfer
    // ------------------------------------------------------------------------------------------

    /// The eligible voter with the highest match index.
    pub(crate) fn transferee(&self, may_lead: impl Fn(MemberId) -> bool) -> Option<MemberId> {
        let progress = |member: MemberId| self.raft.raft.prs().get(member.raw());
        let others = self.configuration().voters.iter().copied().filter(|voter| *voter != self.me && may_lead(*voter));
        others
            .filter(|voter| self.can_take_over(*voter))
            .max_by_key(|voter| (progress(*voter).map_or(0, |it| it.matched), std::cmp::Reverse(*voter)))
    }

    /// Starts a leadership transfer, and returns whether it did. The leader has no lease and refuses proposals until
    /// the transfer ends.
    pub(crate) fn transfer(&mut self, to: MemberId) -> bool {
        // A transfer releases all promises. Until `leading` is set, the previous leader may still rely on them.
        if !self.is_leader()
            || !self.leading
            || self.transferring
            || to == self.me
            || !self.can_take_over(to)
            || !self.configuration().voters.contains(&to)
        {
            return false;
        }
        self.transferring = true;
        self.raft.transfer_leader(to.raw());
        self.after_raft();
        true
    }

    /// Makes this leader a follower, without a successor.
    pub(crate) fn step_down(&mut self) {
        let term = self.term();
        self.raft.raft.become_follower(term, INVALID_ID);
        self.after_raft();
    }

    pub(crate) fn is_transferring(&self) -> bool {
        self.transferring
    }

    /// Repeats the request of a transfer, or ends one that has timed out. A delayed `MsgTimeoutNow` could still elect its
    /// recipient regardless of promises, so a leader that has sent one steps down.
    fn watch_transfer(&mut self) {
        if !self.transferring || !self.is_leader() {
            return;
        }
        if let Some(transferee) = self.raft.raft.lead_transferee {
            // The transferee ignores the request until it has applied all committed membership changes.
            if self.timeout_now_sent {
                self.raft.raft.send_timeout_now(transferee);
            }
            return;
        }
        self.transferring = false;
        if self.timeout_now_sent {
            let term = self.term();
            self.raft.raft.become_follower(term, INVALID_ID);
        }
        self.after_raft();
    }

    /// Periodically stores an idle group's commit index, so that a restarted member can apply its log without a leader.
    fn store_commit_index(&mut self, now: Duration) {
        self.ticks_since_commit += 1;
        let has_advanced = self.committed() > self.commit_written;
        if !has_advanced || self.ticks_since_commit < self.config.election_ticks || !self.writes.is_empty() {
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
