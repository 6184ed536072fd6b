//! Restricts the first election after a start, in which this member's log may be shorter than what it has acknowledged.
//!
//! Raft elects a candidate whose log is as current as those of a majority. That protects committed entries only if no disk has lost
//! any. A disk can be restored from a snapshot, and a corrupt last write looks like a torn one. A restricted member therefore supports
//! only the most current log among enough voters that one of them has each committed entry. Pre-vote requests carry the end of the
//! sender's log, so no further message type is needed.
//!
//! The caller bounds the wait: see [`crate::Node::await_voters`] and [`crate::Node::waive_absent_voters`].

use std::collections::{BTreeMap, BTreeSet};

use raft::eraftpb::{Message, MessageType};
use raft::{CAMPAIGN_TRANSFER, StateRole};

use super::{Group, Output};
use crate::member::MemberId;

/// The term and the index of a log's last entry. A greater value is a more current log.
type LogEnd = (u64, u64);

/// Why a member restricts its first election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartRisk {
    /// Any node may run on a restored disk. The member waits for all voters, or for a leader.
    Restart,
    /// This node has discarded a write that it may have acknowledged. The member waits until no absent voters can have formed a
    /// majority with it, or until a leader has sent it the log.
    TruncatedLog,
}

/// The voters that a restricted member waits for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AwaitedVoters {
    /// Voters that have not reported the end of their log.
    pub absent: Vec<MemberId>,
    /// Whether the other voters could elect a leader without the restriction.
    pub has_majority: bool,
    /// Whether elections are suspended until the member knows where the metadata places the group.
    pub lacks_placement: bool,
}

/// Where the metadata places a group. The default stands for an unknown placement.
#[derive(Clone, Debug, Default)]
pub struct AssignedReplicas {
    /// The nodes that can be in the current configuration.
    pub possible: Vec<MemberId>,
    /// The nodes that have received the group and are not leaving it.
    pub settled: Vec<MemberId>,
}

/// The state of a restricted member.
#[derive(Debug)]
pub(super) struct FirstElection {
    risk: StartRisk,
    /// The latest report of each other voter.
    log_ends: BTreeMap<MemberId, LogEnd>,
    /// The nodes that have reported since the last tick, and are not voters in this member's configuration. This member is a voter in
    /// their configuration, so they wait for its report.
    waiting_non_voters: BTreeSet<MemberId>,
    /// Whether the member has stopped waiting for reports. It still compares those that it has.
    is_wait_over: bool,
    /// A node that it does not know as a voter has campaigned with a newer log, so its own voters may never return.
    has_unknown_candidate: bool,
}

impl Group {
    /// Sets or lifts the restriction. It does not apply to a new member or a sole voter.
    pub(crate) fn await_voters(&mut self, risk: Option<StartRisk>) {
        let applies = self.inherited.is_some() && !self.is_sole_voter();
        self.first_election = risk.filter(|_| applies).map(|risk| FirstElection {
            risk,
            log_ends: BTreeMap::new(),
            waiting_non_voters: BTreeSet::new(),
            is_wait_over: false,
            has_unknown_candidate: false,
        });
    }

    pub(crate) fn set_assigned_replicas(&mut self, replicas: Option<AssignedReplicas>) {
        self.assigned_replicas = replicas;
    }

    /// Whether the group may have moved away from both this member and a candidate. A restored disk lacks its tombstone, so such nodes
    /// could form a majority of their old configuration.
    pub(super) fn may_both_be_former_replicas(&self, candidate: u64) -> bool {
        let is_other = |replica: &MemberId| *replica != self.me && replica.raw() != candidate;
        !self.is_history_confirmed()
            && self.assigned_replicas.as_ref().is_some_and(|it| it.possible.iter().all(is_other))
    }

    /// Whether this member's log may predate a completed move, so that it must not be elected.
    fn may_have_missed_move(&self) -> bool {
        let is_newer = |assigned: &AssignedReplicas| {
            !self.configuration().voters.iter().all(|it| assigned.possible.contains(it))
                || !assigned.settled.iter().all(|it| self.configuration().contains(*it))
        };
        !self.is_history_confirmed() && self.assigned_replicas.as_ref().is_some_and(is_newer)
    }

    /// Stops waiting for further reports, and discards those of disconnected voters.
    pub(crate) fn waive_absent_voters(&mut self, is_connected: impl Fn(MemberId) -> bool) {
        if let Some(first) = &mut self.first_election {
            first.is_wait_over = true;
            first.log_ends.retain(|voter, _| is_connected(*voter));
        }
    }

    /// Lifts the restriction if one of the voters is among these nodes, which have not restarted.
    pub(crate) fn end_wait_beside(&mut self, uninterrupted: &[MemberId]) {
        if self.other_voters().any(|voter| uninterrupted.contains(&voter)) {
            self.first_election = None;
        }
    }

    /// `None` if the member is not restricted.
    pub(crate) fn awaited_voters(&self) -> Option<AwaitedVoters> {
        let first = self.first_election.as_ref()?;
        let absent: Vec<_> = self.other_voters().filter(|voter| !first.log_ends.contains_key(voter)).collect();
        let has_majority = self.leader().is_none()
            && (first.has_unknown_candidate || self.configuration().quorum(|voter| !absent.contains(&voter)));
        let lacks_placement = self.assigned_replicas.as_ref().is_some_and(|it| it.possible.is_empty());
        Some(AwaitedVoters { absent, has_majority, lacks_placement })
    }

    /// Reports the end of this log in a pre-vote request that starts no campaign. The recipients are the other voters, and each node that
    /// waits for this member. The two sets differ if a member has missed a configuration change.
    pub(super) fn announce_log_end(&mut self, out: &mut Output) {
        if self.is_leader() {
            // It receives no heartbeat that would end the restriction.
            self.first_election = None;
        }
        let Some(first) = &mut self.first_election else { return };
        let mut recipients = std::mem::take(&mut first.waiting_non_voters);
        if self.leader().is_some() {
            return;
        }
        // A candidate reports to the voters in its own requests.
        if self.raft.raft.state == StateRole::Follower {
            recipients.extend(self.other_voters());
        }
        let (log_term, index) = self.log_end();
        out.messages.extend(recipients.into_iter().map(|recipient| {
            let mut message = Message::default();
            message.set_msg_type(MessageType::MsgRequestPreVote);
            (message.from, message.to, message.term) = (self.me.raw(), recipient.raw(), self.term() + 1);
            (message.log_term, message.index) = (log_term, index);
            message
        }));
    }

    /// Takes note of a peer's message, and returns whether Raft may see it.
    pub(super) fn passes_first_election(&mut self, message: &Message) -> bool {
        if message.get_msg_type() == MessageType::MsgRequestPreVoteResponse
            && !message.reject
            && self.may_have_missed_move()
        {
            return false;
        }
        let Some(risk) = self.first_election.as_ref().map(|first| first.risk) else { return true };
        match message.get_msg_type() {
            // A leader hands over only to a member that has its whole log.
            MessageType::MsgRequestVote if message.context == CAMPAIGN_TRANSFER => true,
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                let end = (message.log_term, message.index);
                let voter = self.other_voters().find(|voter| voter.raw() == message.from);
                // A learner also reports the end of its log, but without a commit index.
                let is_unknown_candidate = voter.is_none() && message.commit > 0 && end > self.log_end();
                if let Some(first) = &mut self.first_election {
                    first.log_ends.extend(voter.map(|voter| (voter, end)));
                    first.waiting_non_voters.extend(MemberId::from_raw(message.from).filter(|_| voter.is_none()));
                    first.has_unknown_candidate |= is_unknown_candidate;
                }
                self.may_support(end)
            }
            MessageType::MsgRequestPreVoteResponse if !message.reject => {
                // A voter without any state of this group sends no requests. Its pre-vote shows that its log is not more current.
                let (end, voter) = (self.log_end(), self.other_voters().find(|voter| voter.raw() == message.from));
                if let (Some(first), Some(voter)) = (&mut self.first_election, voter) {
                    first.log_ends.entry(voter).or_insert(end);
                }
                self.may_support(end)
            }
            MessageType::MsgHeartbeat if message.term >= self.term() => {
                // An entry of the leader's term follows all entries that were committed in earlier terms. The leader
                // itself notices the loss of an entry of its own term. The entry must be durable, because a full disk can refuse it.
                let log = &self.raft.raft.raft_log;
                if risk == StartRisk::Restart || log.match_term(log.persisted, message.term) {
                    self.first_election = None;
                }
                true
            }
            _ => true,
        }
    }

    /// Whether a candidate with this log has every entry that may have been committed.
    fn may_support(&self, candidate: LogEnd) -> bool {
        let Some(FirstElection { risk, log_ends, is_wait_over, .. }) = &self.first_election else { return true };
        let is_unverified = |voter: &MemberId| !log_ends.contains_key(voter);
        let has_heard_enough = match risk {
            StartRisk::Restart => !self.other_voters().any(|voter| is_unverified(&voter)),
            StartRisk::TruncatedLog => !self.configuration().quorum(|voter| is_unverified(&voter)),
        };
        (*is_wait_over || has_heard_enough) && log_ends.values().all(|end| *end <= candidate)
    }

    fn log_end(&self) -> LogEnd {
        (self.raft.raft.raft_log.last_term(), self.last())
    }

    fn other_voters(&self) -> impl Iterator<Item = MemberId> {
        let configuration = self.configuration();
        let leaving = configuration.outgoing.iter().filter(|voter| !configuration.voters.contains(voter));
        configuration.voters.iter().chain(leaving).copied().filter(|voter| *voter != self.me)
    }
}
