//! This node's member of one Raft group. It connects the `raft` crate to the write-ahead log, and adds write ordering,
//! vote restrictions and the leader lease. The *application* is the replicated state machine.
//!
//! A group never blocks. Inputs change its state. [`Group::turn`] then submits writes to the log, and returns messages
//! and events. Input that arrives during a sync forms the next turn.

mod append_batching;
mod cache;
mod catch_up;
mod closing;
mod disk;
mod divergence;
#[cfg(test)]
mod divergence_tests;
mod election;
mod epoch;
mod first_election;
mod first_term;
mod guard;
mod hard_state;
mod in_flight;
mod lag;
mod lease;
mod membership;
mod open;
mod position;
#[cfg(test)]
mod replay_tests;
mod replica_log;
mod resend;
mod rewrite;
mod snapshots;
mod superseded;
mod term_starts;
mod turn;
mod uncommitted;
mod withdrawal;
mod writes;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use raft::{
    Error as RaftError, RawNode, StateRole,
    eraftpb::{Entry as RaftEntry, EntryType, Message, MessageType},
};
use storage::{Admission, GroupId, Index, Location, Log, Placed, StorageError, StoredEntry, Term, Ticket};

use crate::{
    config::Config,
    error::ProposeError,
    event::{Event, Fault, Proposed},
    member::{Configuration, ConfigurationChange, MemberId},
};

pub(crate) use append_batching::AppendLoad;
pub use cache::PROPOSED_TAG;
pub(crate) use cache::{Payload, kind, payload, raft_entry, tag};
pub use closing::{AckMark, Removal, Tombstone, has_tombstone};
pub(crate) use disk::Disk;
pub use epoch::{EpochMembers, MAX_EPOCH, epoch_of, first_term};
pub use first_election::{AssignedReplicas, AwaitedVoters, StartRisk};
pub(crate) use guard::MAX_NUMBER;
pub use hard_state::fuzz_records;
pub use lease::LeaseTerm;
pub use open::{FIRST_INDEX, GroupStart, stored_members};
pub use position::{Position, StoredEnd};
pub use replica_log::Fetch;
pub(crate) use snapshots::{configured_at, make as make_snapshot};
pub use term_starts::TermStart;

use append_batching::AppendBatcher;
use catch_up::CatchUp;
use divergence::Inherited;
use first_election::FirstElection;
use guard::Verdict;
use lease::{Lease, Stamp};
use membership::Desired;
use replica_log::ReplicaLog;
use uncommitted::Uncommitted;
use writes::Writes;

/// The outputs of a turn.
#[derive(Default)]
pub(crate) struct Output {
    pub(crate) messages: Vec<Message>,
    pub(crate) events: Vec<Event>,
    pub(crate) fetches: Vec<Fetch>,
}

/// A member's metrics since its node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupCounts {
    /// Elections in which it was a candidate.
    pub elections: u64,
    /// Pre-vote rounds that it started.
    pub pre_votes: u64,
    /// Append requests from a leader.
    pub appends_received: u64,
    /// Those append requests that had no entry.
    pub empty_appends_received: u64,
    /// Successful append responses from followers.
    pub appends_taken: u64,
    /// Append responses that were rejections.
    pub appends_refused: u64,
    /// Messages to other members.
    pub messages_sent: u64,
    /// Snapshots that it installed from a leader.
    pub snapshots_installed: u64,
    /// Writes of a new term or vote.
    pub terms_written: u64,
}

/// A member of a Raft group.
///
/// Invariants:
/// - `emitted` never decreases. It covers only entries that are committed and on the local disk.
/// - A vote or an acknowledgement is sent only after the writes of its `Ready` and all earlier ones are on disk.
/// - Only the leader accepts proposals. Raft never forwards one.
pub(crate) struct Group {
    id: GroupId,
    me: MemberId,
    config: Arc<Config>,
    /// The write latency of the node's disk, which extends election timeouts.
    disk: Arc<Disk>,
    raft: RawNode<ReplicaLog>,
    writes: Writes,
    batcher: AppendBatcher,
    uncommitted: Uncommitted,
    rewrite: rewrite::Rewrite,
    /// The committed entries after `emitted`, with their locations on disk.
    pending: VecDeque<(RaftEntry, Location)>,
    /// The ID of the write that stores a new configuration. Its entry is not emitted until it is on disk.
    configuration_write: Option<u64>,
    /// The last index that was passed to the application.
    emitted: u64,
    /// The last committed entry of the latest `Ready` for which entries were read from disk.
    replayed: u64,
    /// The first entry of a new leader's term. [`Event::Leading`] waits until it is emitted.
    lead_from: Option<u64>,
    /// When the voters' promises to the previous leader expire. [`Event::Leading`] also waits for that.
    lead_at: Option<Duration>,
    /// [`Event::Leading`] was emitted in this term. The member becomes the Raft leader earlier.
    leading: bool,
    /// When `leading` was last set.
    leading_since: Duration,
    /// The term and the leader in the last [`Event::Following`]. `None` on a leader.
    reported_leader: Option<(u64, Option<MemberId>)>,
    /// The promises that followers have made to this leader.
    lease: Lease,
    /// When the lease expires, as computed in the last turn.
    lease_until: Duration,
    /// Shares `lease_until` with the application. Each term has its own.
    lease_term: LeaseTerm,
    /// When the leader sends its next lease heartbeats.
    renew_lease_at: Duration,
    /// This member has promised a leader that no other leader acts before this time.
    promised_until: Duration,
    /// On a candidate, the latest `promised_until` among the members that voted for it.
    voters_promised_until: Duration,
    /// This leader has sent `MsgTimeoutNow` in its term, so it must step down even if the transfer times out.
    timeout_now_sent: bool,
    /// A leadership transfer is in progress. The leader has no lease and refuses proposals.
    transferring: bool,
    /// A restarted member has forgotten its promise. Before this time, it votes only in a leadership transfer.
    no_votes_until: Duration,
    /// When to campaign ahead of the election timeout, for example because the leader has closed its connection.
    campaign_at: Option<Duration>,
    /// How often that campaign is repeated if no leader emerges.
    campaigns_left: u32,
    /// The count of random numbers so far. With the seed, it determines the next one.
    random_count: u64,
    /// See [`crate::Node::set_time`].
    time_ms: u64,
    /// This node or a peer has restarted since this member's last candidacy, and may have forgotten a vote.
    follows_restart: bool,
    /// The term, role, leader and vote after the last call into Raft, to detect a change.
    last_raft_state: (u64, StateRole, u64, u64),
    /// The counters for the metrics.
    counts: GroupCounts,
    /// In ticks. It replaces Raft's randomized timeout.
    election_timeout: usize,
    /// The elections that have timed out after this member had voted, since it last knew a leader.
    timed_out_elections: u32,
    /// The commit index in the last hard state that was submitted to the log.
    commit_written: u64,
    /// The ticks since the last periodic write of the commit index.
    ticks_since_commit: u32,
    history: lag::IndexHistory,
    /// The configuration that the leader works towards, once the application has set one.
    desired: Option<Desired>,
    /// The voter that should lead, if one was set.
    assigned_leader: Option<MemberId>,
    /// The entries that an earlier incarnation wrote, until a leader has committed them or sent a snapshot.
    inherited: Option<Inherited>,
    /// Set while this member restricts its first election.
    first_election: Option<FirstElection>,
    /// See [`crate::Node::set_assigned_replicas`].
    assigned_replicas: Option<AssignedReplicas>,
    /// Delays the replacement of entries from before a restart until the application has saved them.
    superseded: superseded::Superseded,
    /// Where the terms of this log began, oldest first.
    term_starts: Vec<TermStart>,
    offered_term_starts: term_starts::OfferedTermStarts,
    /// The appends that were in flight at the last tick, or were sent since.
    sent_appends: Vec<in_flight::SentAppend>,
    /// Whether this member still lacks the entries that it missed while it was away.
    catch_up: CatchUp,
    /// The commit index in the latest append of a leader. It can exceed the last index of this log.
    leader_commit: u64,
    /// The later epoch that has stopped this member. It then takes no part in Raft.
    fenced_by: Option<u64>,
    /// Tracks the commits that full logs block. It does not concern slow disks.
    stall: withdrawal::Stall,
    /// The group needs a turn.
    dirty: bool,
    /// The group has emitted [`Event::Failed`], and no longer takes part in Raft.
    failed: bool,
}

impl Group {
    pub(crate) fn term(&self) -> u64 {
        self.raft.raft.term
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raft.raft.state == StateRole::Leader && !self.failed
    }

    /// Whether the application may act as the leader.
    pub(crate) fn is_leading(&self) -> bool {
        self.leading
    }

    /// When this member last began to lead.
    pub(crate) fn leading_since(&self) -> Duration {
        self.leading_since
    }

    pub(crate) fn leader(&self) -> Option<MemberId> {
        MemberId::from_raw(self.raft.raft.leader_id)
    }

    pub(crate) fn configuration(&self) -> &Configuration {
        &self.raft.raft.store().hard.configuration
    }

    pub(crate) fn committed(&self) -> u64 {
        self.raft.raft.raft_log.committed
    }

    pub(crate) fn last(&self) -> u64 {
        self.raft.raft.raft_log.last_index()
    }

    pub(crate) fn compacted(&self) -> u64 {
        self.raft.raft.store().compacted().0
    }

    pub(crate) fn emitted(&self) -> u64 {
        self.emitted
    }

    pub(crate) fn applied(&self) -> u64 {
        self.raft.raft.raft_log.applied
    }

    pub(crate) fn is_failed(&self) -> bool {
        self.failed
    }

    pub(crate) fn is_dirty(&self) -> bool {
        self.dirty
    }

    pub(crate) fn counts(&self) -> GroupCounts {
        self.counts
    }

    /// How long the oldest write is overdue.
    pub(crate) fn write_late_by(&self, now: Duration) -> Duration {
        self.writes.late_by(now)
    }

    pub(crate) fn unwritten(&self) -> usize {
        self.writes.len()
    }

    /// Whether a write waits for disk space.
    pub(crate) fn is_blocked(&self) -> bool {
        self.writes.is_blocked()
    }

    /// A member's match index. It is meaningful only on a leader.
    pub(crate) fn matched(&self, member: MemberId) -> Option<u64> {
        self.raft.raft.prs().get(member.raw()).map(|progress| progress.matched)
    }

    /// The lowest match index of the other members. A follower assumes 0, because it may have to send them any entry
    /// after an election.
    fn lowest_match_index(&self) -> u64 {
        let members = self.configuration().members();
        let others = members.into_iter().filter(|member| *member != self.me);
        let matched = |member| if self.is_leader() { self.matched(member).unwrap_or(0) } else { 0 };
        others.map(matched).min().unwrap_or(u64::MAX)
    }

    pub(crate) fn cached_bytes(&self) -> usize {
        self.raft.raft.store().cache.bytes()
    }

    pub(crate) fn set_cache_budget(&mut self, bytes: usize) {
        self.raft.mut_store().cache.set_budget(bytes, self.emitted);
    }

    #[cfg(test)]
    pub(crate) fn first_cached(&self) -> u64 {
        self.raft.raft.store().cache.first()
    }

    fn log(&self) -> Log {
        self.raft.raft.store().log().clone()
    }

    // ---- inputs -------------------------------------------------------------------------------------------------------

    /// Proposes an entry. The next turn writes and replicates it.
    pub(crate) fn propose(&mut self, payload: Payload) -> Result<Proposed, ProposeError> {
        if !self.is_leader() || !self.leading {
            return Err(ProposeError::NotLeader);
        }
        if payload.bytes.is_empty() || payload.len() > self.config.max_entry_bytes {
            return Err(ProposeError::Size);
        }
        if self.transferring || self.raft.raft.lead_transferee.is_some() {
            return Err(ProposeError::Transferring);
        }
        let bytes = payload.len() as u64;
        if !self.uncommitted.has_room(bytes, self.config.uncommitted_bytes) {
            return Err(ProposeError::Busy);
        }
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.me.raw();
        message.set_entries(vec![raft_entry(0, 0, EntryType::EntryNormal, payload)].into());
        let proposed = self.raft.raft.step(message);
        self.proposed(proposed).inspect(|proposed| self.uncommitted.add(proposed.index.0, bytes))
    }

    fn proposed(&mut self, proposed: raft::Result<()>) -> Result<Proposed, ProposeError> {
        self.after_raft();
        match proposed {
            Ok(()) => Ok(Proposed { index: Index(self.last()), term: Term(self.term()) }),
            Err(RaftError::ProposalDropped) => Err(ProposeError::Busy),
            Err(_) => Err(ProposeError::NotLeader),
        }
    }

    /// Proposes a configuration change.
    pub(crate) fn change_members(&mut self, change: &ConfigurationChange) -> Result<Proposed, ProposeError> {
        if !self.is_leader() || !self.leading {
            return Err(ProposeError::NotLeader);
        }
        if self.raft.raft.has_pending_conf() || self.configuration_write.is_some() {
            return Err(ProposeError::ChangePending);
        }
        if self.configuration().is_joint() != change.0.is_empty() || change.0.len() > crate::member::MAX_MEMBERS {
            return Err(ProposeError::ChangePending);
        }
        if self.transferring || self.raft.raft.lead_transferee.is_some() {
            return Err(ProposeError::Transferring);
        }
        let context = if change.0.is_empty() { Vec::new() } else { change.encode() };
        let proposed = self.raft.propose_conf_change(context, change.to_raft());
        self.proposed(proposed)
    }

    /// Handles a message from an authenticated peer.
    pub(crate) fn receive(&mut self, mut message: Message, now: Duration, out: &mut Output) {
        if self.failed || !self.is_of_own_epoch(message.term) {
            return;
        }
        let kind = message.get_msg_type();
        match guard::check(&self.raft, &mut message) {
            Verdict::Step => {}
            Verdict::Drop(why) => {
                tracing::debug!(group = %self.id, from = message.from, ?kind, reason = why, "dropped a Raft message");
                return;
            }
            Verdict::LostLog(_) if self.is_sole_voter() => return self.fail(Fault::RanAlone, out),
            Verdict::LostLog(needed) => {
                let last = Index(self.last());
                return self.fail(Fault::LostLog { last, needed: Index(needed) }, out);
            }
        }
        if let Err(fault) = self.check_history(&message) {
            return self.fail(fault, out);
        }
        if kind == MessageType::MsgAppend {
            self.note_probe(&message);
        }
        if self.probe_diverged_follower(&message) {
            return;
        }
        if !self.passes_first_election(&message) || kind == MessageType::MsgAppend && !self.may_append(&message, out) {
            return;
        }
        match kind {
            MessageType::MsgAppend => {
                self.counts.appends_received += 1;
                self.counts.empty_appends_received += u64::from(message.entries.is_empty());
                self.track_catch_up(&message);
                if self.awaits_snapshot_of_epoch() {
                    return self.request_snapshot(&message);
                }
                // The response would wait for the disk, and the leader repeats an empty append after each heartbeat.
                if message.entries.is_empty() && self.writes.is_backlogged() {
                    return;
                }
            }
            MessageType::MsgAppendResponse if message.reject => self.counts.appends_refused += 1,
            MessageType::MsgAppendResponse => {
                self.counts.appends_taken += 1;
                self.batcher.acknowledged(&message, now);
                self.resume_after_lost_probe(&message);
            }
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote if !self.may_vote(&message, now) => return,
            MessageType::MsgRequestPreVoteResponse if !message.reject && self.lacks_commit_of_voter(&message) => return,
            // Raft would advance the commit index in the middle of the campaign.
            MessageType::MsgRequestPreVoteResponse if !message.reject => (message.commit, message.commit_term) = (0, 0),
            MessageType::MsgTimeoutNow if !self.accepts_transfer(&message) => return,
            _ => {}
        }
        let is_answer = kind == MessageType::MsgHeartbeatResponse && message.term == self.term() && self.is_leader();
        if is_answer && (self.extend_lease(&message, now) || self.query_paused_follower(message.from)) {
            self.dirty = true;
            return;
        }
        self.note_promises(&mut message, now);
        let heartbeat =
            (kind == MessageType::MsgHeartbeat).then(|| (message.from, Stamp::promise_in(&message.context)));
        // While later entries are in flight, a later append carries the new commit index.
        let has_more = kind == MessageType::MsgAppendResponse && message.index < self.last();
        self.raft.skip_bcast_commit(has_more);
        let (limit, queued) = (self.acknowledgement_limit(&message), self.raft.raft.msgs.len());
        // An error means that Raft ignores the message, for example one from a former member.
        let _ = self.raft.step(message);
        if let Some(limit) = limit {
            self.limit_acknowledgements(queued, limit);
        }
        if kind == MessageType::MsgRequestPreVote {
            self.add_commit_to_pre_votes(queued);
        }
        self.raft.skip_bcast_commit(false);
        if let Some((leader, promise)) = heartbeat
            && self.raft.raft.leader_id == leader
        {
            self.promised_until = self.promised_until.max(now + promise);
        }
        self.after_raft();
    }

    /// All of the group's submissions up to a ticket are on disk.
    pub(crate) fn written(&mut self, up_to: Ticket, placed: &[Placed], now: Duration, out: &mut Output) {
        let done = self.writes.written(up_to, placed, now);
        self.finish(done, out);
    }

    /// Handles a failed write. A full disk is retried, and any other error stops the group.
    pub(crate) fn write_failed(&mut self, ticket: Ticket, error: &StorageError, out: &mut Output) {
        let used_reserve = self.writes.uses_reserve();
        if !self.writes.refused(ticket) || self.failed {
            return;
        }
        if error.is_full() {
            if !used_reserve {
                tracing::debug!(group = %self.id, %error, "disk is full; the Raft group waits for free space");
            }
            return;
        }
        self.fail(Fault::Disk(error.clone()), out);
    }

    /// Records the application's applied index.
    pub(crate) fn set_applied(&mut self, index: Index) {
        let index = index.0.min(self.emitted);
        if index > self.applied() {
            self.raft.advance_apply_to(index);
            self.after_raft();
        }
    }

    /// Passes the result of a [`Fetch`] to Raft.
    pub(crate) fn fetched(&mut self, from: Index, entries: Vec<StoredEntry>) {
        let contexts = self.raft.mut_store().fetched(from.0, entries);
        if !self.failed {
            contexts.into_iter().for_each(|context| self.raft.on_entries_fetched(context));
        }
        self.raft.mut_store().forget_fetched();
        self.after_raft();
    }

    /// Compacts the log up to an index that a durable snapshot covers. The entries after a snapshot on offer stay.
    /// Returns the last compacted index.
    pub(crate) fn compact(&mut self, index: Index, now: Duration) -> Index {
        let offered = self.raft.raft.store().offer.as_ref().map_or(u64::MAX, |offer| offer.get_metadata().index);
        let index = index.0.min(self.applied()).min(offered);
        let compacted = self.compacted();
        if index <= compacted || self.failed {
            return Index(compacted);
        }
        let term = self.raft.raft.raft_log.term(index).expect("applied entries are known by their term");
        self.raft.mut_store().compact(index, term);
        let operations = vec![storage::Operation::CompactTo { index: Index(index), term: Term(term) }];
        let log = self.log();
        self.writes.add(&log, writes::Write { operations, lazy: true, ..writes::Write::default() }, now);
        Index(index)
    }

    /// Stops the group permanently.
    pub(crate) fn fail(&mut self, fault: Fault, out: &mut Output) {
        if self.failed {
            return;
        }
        tracing::error!(group = %self.id, error = %fault, "Raft group stopped on this node");
        if self.raft.raft.state == StateRole::Leader && matches!(fault, Fault::Disk(_)) {
            // A leadership transfer needs no disk write.
            if let Some(transferee) = self.transferee(|_| true).filter(|_| self.leading) {
                self.raft.transfer_leader(transferee.raw());
            }
            let ask = std::mem::take(&mut self.raft.raft.msgs);
            out.messages.extend(ask.into_iter().filter(|message| message.get_msg_type() == MessageType::MsgTimeoutNow));
        }
        self.failed = true;
        self.leading = false;
        self.lease_term.set(Duration::ZERO);
        self.dirty = false;
        out.events.push(Event::Failed(fault));
    }

    /// Must follow every call that can change Raft's state.
    fn after_raft(&mut self) {
        self.skip_terms();
        let soft = (self.raft.raft.term, self.raft.raft.state, self.raft.raft.leader_id, self.raft.raft.vote);
        if soft != self.last_raft_state {
            let (_, role, ..) = soft;
            self.counts.pre_votes += u64::from(role == StateRole::PreCandidate && role != self.last_raft_state.1);
            // A sole voter is elected at once.
            let stands = matches!(role, StateRole::Candidate | StateRole::Leader);
            self.counts.elections += u64::from(stands && soft.0 != self.last_raft_state.0);
            self.last_raft_state = soft;
            self.set_election_timeout();
        }
        // Raft may have chosen a new random timeout.
        self.raft.raft.set_randomized_election_timeout(self.election_timeout);
        self.dirty = true;
    }
}

/// Whether the log has not stopped after a disk error.
fn is_running(log: &Log) -> bool {
    log.admission() != Admission::Stopped
}
