//! How a group begins: from its log, or from the members that formation agreed on.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use raft::{Config as RaftConfig, INVALID_ID, RawNode, StateRole};
use storage::{GroupId, Index, Log, Operation, Term};

use super::{
    Disk, Group, GroupCounts, cache,
    divergence::Inherited,
    epoch::EpochEntry,
    hard_state::HardState,
    lease::{Lease, LeaseTerm},
    replica_log::ReplicaLog,
    writes::{Write, Writes},
};
use crate::{
    config::Config,
    error::ClusterError,
    logger::logger,
    member::{Configuration, MemberId},
};

/// Where a new group's log begins: after an entry that never was. So a member that has nothing is always given a snapshot, and
/// with it the members.
const BEGINNING: (u64, u64) = (1, 1);
/// That entry's index: nothing is missing in a log that begins behind it.
pub const FIRST_INDEX: Index = Index(BEGINNING.0);

/// A member waits for others to be elected for at most so many election timeouts, however slow the disk is.
pub(super) const LONGEST_ELECTION: usize = 20;

/// A group to open.
#[derive(Clone, Debug)]
pub struct GroupStart {
    /// Which one. 0 is the metadata's.
    pub group: GroupId,
    /// The user's durable state is that of this index. 0: it has none.
    pub applied: Index,
    /// The voters that formation agreed on, if this start creates the group. An existing group keeps its configuration.
    /// Empty on a node that joins: a leader will add it.
    pub bootstrap: Option<Configuration>,
    /// A sole voter starts although its log lacks committed entries. No other copy exists, and an operator has accepted the loss.
    pub accept_damage: bool,
    /// Makes this node the group's only member, after the permanent loss of a majority. Its whole log becomes committed, except that
    /// membership changes in it are ignored. The caller must prevent all further contact with the former members.
    pub force_sole_voter: bool,
}

/// The members of a group, as this node's log remembers them. `None`: the group is not there yet.
///
/// # Errors
/// The record cannot be read.
pub fn stored_members(log: &Log, group: GroupId) -> Result<Option<Configuration>, ClusterError> {
    let record = log.status(group).map(|status| status.hard_state).filter(|record| !record.is_empty());
    let members = record.map(|record| HardState::decode(&record).map(|state| state.configuration));
    members.transpose().map_err(|_| ClusterError::HardState { group })
}

impl Group {
    /// Opens the group's log on this node, or begins it.
    pub(crate) fn open(
        me: MemberId,
        config: &Arc<Config>,
        disk: &Arc<Disk>,
        log: &Log,
        start: &GroupStart,
        now: Duration,
    ) -> Result<Group, ClusterError> {
        Self::open_in_epoch(me, config, disk, log, start, None, now)
    }

    /// Like [`Group::open`]. With an `entry`, the member enters that epoch, unless it is in that one or a later one.
    pub(super) fn open_in_epoch(
        me: MemberId,
        config: &Arc<Config>,
        disk: &Arc<Disk>,
        log: &Log,
        start: &GroupStart,
        entry: Option<EpochEntry<'_>>,
        now: Duration,
    ) -> Result<Group, ClusterError> {
        let group = start.group;
        let mut writes = Writes::new(group, Arc::clone(disk));
        let status = log.status(group);
        let (mut compacted, mut last) =
            status.as_ref().map_or(((0, 0), 0), |status| ((status.compacted.0.0, status.compacted.1.0), status.last.0));
        // A member that never received a snapshot has no state to keep.
        let is_discarded = start.force_sole_voter && last == 0;
        let remembered = status.map(|status| status.hard_state).filter(|record| !record.is_empty() && !is_discarded);
        let is_new = remembered.is_none();
        let mut operations = Vec::new();
        let mut hard = match (&remembered, &start.bootstrap) {
            (Some(bytes), _) => HardState::decode(bytes).map_err(|_| ClusterError::HardState { group })?,
            (None, None) => return Err(ClusterError::NotBootstrapped { group }),
            (None, Some(members)) if members.is_empty() => HardState::default(),
            (None, Some(members)) if last == 0 => {
                (compacted, last) = (BEGINNING, BEGINNING.0);
                operations.push(Operation::SnapshotMark { index: Index(BEGINNING.0), term: Term(BEGINNING.1) });
                begin(BEGINNING, members)
            }
            // A log of a node that was alone, without raft: all of it is committed. What its user has the state of is not sent to others: they get that
            // state, as the entries may mean nothing to them.
            (None, Some(members)) => {
                let term = log.term(group, Index(last)).unwrap_or(Term(1));
                if start.applied == Index(last) {
                    compacted = (last, term.0);
                    operations.push(Operation::CompactTo { index: Index(last), term });
                }
                begin((last, term.0), members)
            }
        };
        if start.force_sole_voter {
            (hard.configuration, hard.configured_at) = (Configuration::of_voters([me]), last);
        }
        let epoch = match entry {
            None => 0,
            Some(EpochEntry::Founder(epoch)) => epoch,
            Some(EpochEntry::Learner(members)) => {
                (hard.configuration, hard.configured_at) = (members.configuration.clone(), members.configured_at.0);
                members.epoch
            }
        };
        if hard.term < super::first_term(epoch).0 {
            (hard.term, hard.vote) = (super::first_term(epoch).0, INVALID_ID);
        }
        let mut applied = start.applied.0;
        if applied == 0 && compacted == BEGINNING {
            applied = BEGINNING.0;
        }
        if applied < compacted.0 {
            let (applied, compacted) = (Index(applied), Index(compacted.0));
            return Err(ClusterError::StateMissing { group, applied, compacted });
        }
        let needed = hard.commit.max(applied);
        let is_shortened = needed > last;
        if is_shortened {
            let is_sole_voter = hard.configuration.voters == [me] && !hard.configuration.is_joint();
            if !(start.accept_damage && is_sole_voter) {
                return Err(ClusterError::LogShortened { group, last: Index(last), needed: Index(needed) });
            }
            if applied > last {
                // The log goes on behind the user's state.
                (compacted, last) = ((applied, hard.term), applied);
                operations.push(Operation::SnapshotMark { index: Index(applied), term: Term(hard.term) });
            }
        }
        hard.commit = needed.min(last);
        if is_shortened || start.force_sole_voter || entry.is_some() || is_new && !hard.configuration.is_empty() {
            operations.push(Operation::HardState(hard.encode()));
            writes.add(log, Write { operations, ..Write::default() }, now);
        }
        // A restarted member may have extended a leader's lease just before it stopped.
        let no_votes_until = if is_new { now } else { now + config.election_timeout() };
        let commit_written = hard.commit;
        let store = ReplicaLog::new(group, log.clone(), compacted, last, hard, config.cache_bytes);
        let raft = RawNode::new(&raft_config(me, config, applied), store, &logger(group.0))?;
        let mut opened = Group {
            id: group,
            me,
            config: Arc::clone(config),
            disk: Arc::clone(disk),
            raft,
            writes,
            batcher: super::AppendBatcher::default(),
            uncommitted: super::Uncommitted::default(),
            rewrite: super::rewrite::Rewrite::default(),
            pending: VecDeque::new(),
            configuration_write: None,
            emitted: applied,
            replayed: 0,
            lead_from: None,
            lead_at: None,
            leading: false,
            leading_since: Duration::ZERO,
            reported_leader: None,
            lease: Lease::default(),
            lease_until: Duration::ZERO,
            lease_term: LeaseTerm::default(),
            renew_lease_at: Duration::ZERO,
            promised_until: Duration::ZERO,
            voters_promised_until: Duration::ZERO,
            timeout_now_sent: false,
            transferring: false,
            no_votes_until,
            campaign_at: None,
            campaigns_left: 0,
            random_count: 0,
            time_ms: 0,
            follows_restart: !is_new,
            last_raft_state: (0, StateRole::Follower, INVALID_ID, INVALID_ID),
            counts: GroupCounts::default(),
            election_timeout: 0,
            timed_out_elections: 0,
            commit_written,
            ticks_since_commit: 0,
            history: super::lag::IndexHistory::default(),
            desired: None,
            assigned_leader: None,
            inherited: (!is_new).then_some(Inherited { last, is_protected: false }),
            first_election: None,
            assigned_replicas: None,
            superseded: super::superseded::Superseded::default(),
            term_starts: Vec::new(),
            offered_term_starts: super::term_starts::OfferedTermStarts::default(),
            sent_appends: Vec::new(),
            catch_up: super::CatchUp::Unknown,
            leader_commit: 0,
            fenced_by: None,
            stall: super::withdrawal::Stall::default(),
            dirty: true,
            failed: false,
        };
        if opened.is_sole_voter() {
            // No other node could have been promised anything.
            opened.no_votes_until = now;
            opened.campaign_at = Some(now);
        }
        if opened.configuration().learners.contains(&me) && opened.awaits_snapshot_of_epoch() {
            // The member has joined with a proof that its log is a prefix of the epoch's history.
            opened.inherited = None;
        }
        opened.set_election_timeout();
        opened.after_raft();
        Ok(opened)
    }
}

fn begin((commit, term): (u64, u64), members: &Configuration) -> HardState {
    HardState { term, vote: 0, commit, configured_at: commit, configuration: members.clone() }
}

fn raft_config(me: MemberId, config: &Config, applied: u64) -> RaftConfig {
    RaftConfig {
        id: me.raw(),
        election_tick: config.election_ticks as usize,
        heartbeat_tick: config.heartbeat_ticks as usize,
        max_election_tick: config.election_ticks as usize * LONGEST_ELECTION,
        applied,
        max_size_per_msg: config.append_bytes,
        max_inflight_msgs: config.inflight_appends,
        check_quorum: true,
        pre_vote: true,
        max_committed_size_per_ready: config.handout_bytes,
        ..RaftConfig::default()
    }
}

// The log's tags are part of its format: what is written with one is read with it for ever.
const _: () = assert!(matches!(cache::kind(0), Some(raft::eraftpb::EntryType::EntryNormal)));
