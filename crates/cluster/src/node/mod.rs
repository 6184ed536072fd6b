//! All Raft groups of a node. They share a clock, a disk, and one frame per peer and turn.
//!
//! The driver calls one method per input, then [`Node::turn`], and dispatches the outputs. Nothing here blocks, reads a clock
//! or draws a random number. [`Node::lock_group`] runs one group concurrently with the others.

mod balance;
mod locked_group;
mod memory_limits;
mod peers;
mod snapshots;
mod transfer;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use raft::eraftpb::{Message, MessageType};
use storage::{GroupId, Index, Log, Placed, StorageError, StoredEntry, Term, Ticket};

use crate::{
    config::Config,
    error::{ClusterError, ProposeError},
    event::{Event, Fault, Proposed},
    group::{
        AckMark, AppendLoad, AssignedReplicas, AwaitedVoters, Disk, Fetch, Group, GroupCounts, GroupStart, Output,
        Payload, Removal, StartRisk, Tombstone,
    },
    input::Malformed,
    member::{Configuration, ConfigurationChange, MemberId},
    wire::{self, Outgoing, PeerMessage},
};

use locked_group::Deferred;
pub use locked_group::LockedGroup;
use peers::Peers;
use transfer::Transfers;

/// The most ticks that are made up after a pause, so that a follower receives a heartbeat before it starts an election.
const MAX_TICKS: u32 = 3;

/// The outputs of a turn, which the driver dispatches.
#[derive(Debug, Default)]
pub struct Outputs {
    /// Messages for the peers' outboxes, in order. The driver may drop those that do not fit.
    pub sends: Vec<(MemberId, Outgoing)>,
    /// Events for the groups' applications, in order.
    pub events: Vec<(GroupId, Event)>,
    /// Reads of the log ([`Log::entries`]) to be done on another thread and answered by [`Node::fetched`].
    pub fetches: Vec<(GroupId, Fetch)>,
    /// The messages that peers encoded with [`wire::encode_user`].
    pub user: Vec<(MemberId, Bytes)>,
}

/// The Raft state of a group on this node.
#[derive(Clone, Debug)]
pub struct GroupView {
    /// Its term.
    pub term: Term,
    /// The leader, if this node knows one.
    pub leader: Option<MemberId>,
    /// This node leads, and accepts proposals.
    pub leading: bool,
    /// A leadership transfer is in progress.
    pub transferring: bool,
    /// The last committed index that is known here.
    pub committed: Index,
    /// The last index that was passed to the state machine.
    pub emitted: Index,
    /// The last index that the state machine has applied.
    pub applied: Index,
    /// The last entry.
    pub last: Index,
    /// The last compacted index.
    pub compacted: Index,
    /// Its members.
    pub configuration: Configuration,
    /// The index of the entry that created `configuration`.
    pub configured_at: Index,
    /// On a leader, the match index of each other member.
    pub matched: Vec<(MemberId, Index)>,
    /// The highest index that a leader has reported as committed, in an append or a snapshot offer. A follower can lack it.
    pub leader_commit: Index,
    /// On a leader, the members that have not caught up.
    pub lagging: Vec<MemberId>,
    /// Writes that the log has not reported yet.
    pub unwritten: usize,
    /// The disk is full, and the group is retrying a write.
    pub blocked: bool,
    /// It has stopped on this node.
    pub failed: bool,
    /// What this member has done since the node started.
    pub counts: GroupCounts,
}

impl GroupView {
    /// On a leader, whether a member has stored all committed entries.
    pub fn has_committed(&self, member: MemberId) -> bool {
        self.leader == Some(member) || self.matched.iter().any(|it| it.0 == member && it.1 >= self.committed)
    }
}

/// The Raft state of a node.
pub struct Node {
    me: MemberId,
    config: Arc<Config>,
    disk: Arc<Disk>,
    log: Log,
    /// The open groups. Each has its own lock for [`Node::lock_group`].
    groups: BTreeMap<GroupId, Mutex<Group>>,
    /// The outputs of single-group turns that need a turn of the whole node.
    deferred: Deferred,
    /// The connection state and the latest status of each other node.
    peers: Peers,
    /// Decides whether the groups batch their appends, and which followers receive entries first.
    append_load: AppendLoad,
    /// The snapshot transfers in progress.
    transfers: Transfers,
    /// The outputs that the next turn returns.
    outputs: Outputs,
    next_tick: Duration,
    /// See [`wire::NodeStatus::reach`].
    reach: u8,
    /// What `reach` would be if no member could replace this node. Only a start or long round trips lower it.
    usable_reach: u8,
    /// This node transfers its leaderships, because it is stopping or in maintenance mode.
    draining: bool,
    /// See [`Node::set_starting`].
    is_starting: bool,
    /// See [`Node::avoid_leadership`].
    avoids_leadership: bool,
    /// See [`Node::set_outgoing_nodes`].
    outgoing_nodes: BTreeSet<MemberId>,
    /// See [`Node::set_missing_links`].
    missing_links: BTreeSet<(MemberId, MemberId)>,
    /// When the disk was last found stalled. `None` after it has recovered.
    stalled_at: Option<Duration>,
    /// When each peer last had a full log or a frozen disk. A peer leaves it after `recovered_after`.
    blocked_peers: BTreeMap<MemberId, Duration>,
    /// The peers with a frozen disk, as of the last call of [`Node::note_blocked_peers`].
    frozen_peers: BTreeSet<MemberId>,
    /// A write is so overdue that it may never complete.
    is_frozen: bool,
    /// When each peer was last reported by [`Node::note_distant_peer`]. An entry expires after `recovered_after`.
    distant_peers: BTreeMap<MemberId, Duration>,
    /// This node votes in a group in which every majority includes a distant peer, so it could not keep that group's lease.
    is_distant: bool,
    /// See [`Node::set_clock_outliers`].
    clock_outliers: BTreeSet<MemberId>,
    /// See [`Node::set_standbys`].
    standbys: BTreeSet<MemberId>,
    /// See [`Node::set_lost`].
    lost: BTreeSet<MemberId>,
    /// See [`Node::set_dispensable`].
    dispensable: BTreeSet<MemberId>,
    /// See [`Node::set_shrunk`].
    shrunk: BTreeSet<MemberId>,
    /// The start of the current pause between two leadership balancing steps.
    balanced_at: Duration,
    /// When this node last broadcast its status.
    status_sent_at: Duration,
    /// Since when another node has reached more members than this one.
    outreached_since: Option<Duration>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("me", &self.me).field("groups", &self.groups.len()).finish_non_exhaustive()
    }
}

impl Node {
    /// Opens the groups. `log` is this node's, whose [`storage::Completion`] the driver passes on to [`Node::written`] and
    /// [`Node::write_failed`].
    ///
    /// # Errors
    /// The log has lost entries, or does not match the application's snapshot.
    pub fn open(
        me: MemberId,
        config: Config,
        log: Log,
        starts: &[GroupStart],
        now: Duration,
    ) -> Result<Node, ClusterError> {
        let mut node = Node {
            me,
            next_tick: now + config.tick,
            config: Arc::new(config),
            disk: Arc::default(),
            log,
            groups: BTreeMap::new(),
            deferred: Deferred::default(),
            peers: Peers::default(),
            append_load: AppendLoad::default(),
            transfers: Transfers::default(),
            outputs: Outputs::default(),
            reach: 0,
            usable_reach: 0,
            draining: false,
            is_starting: false,
            avoids_leadership: false,
            outgoing_nodes: BTreeSet::new(),
            missing_links: BTreeSet::new(),
            stalled_at: None,
            blocked_peers: BTreeMap::new(),
            frozen_peers: BTreeSet::new(),
            is_frozen: false,
            distant_peers: BTreeMap::new(),
            is_distant: false,
            clock_outliers: BTreeSet::new(),
            standbys: BTreeSet::new(),
            lost: BTreeSet::new(),
            dispensable: BTreeSet::new(),
            shrunk: BTreeSet::new(),
            balanced_at: now,
            status_sent_at: now,
            outreached_since: None,
        };
        starts.iter().try_for_each(|start| node.open_group(start, now))?;
        Ok(node)
    }

    /// Opens one more group.
    ///
    /// # Errors
    /// As [`Node::open`].
    pub fn open_group(&mut self, start: &GroupStart, now: Duration) -> Result<(), ClusterError> {
        let mut group = Group::open(self.me, &self.config, &self.disk, &self.log, start, now)?;
        group.skip_terms_of_sole_voter();
        self.groups.insert(start.group, Mutex::new(group));
        Ok(())
    }

    /// The first step of closing a group. The caller then asks the leader for [`Node::removal_of`] this node. Returns `None` while
    /// the group leads or is busy.
    pub fn ack_mark(&self, group: GroupId) -> Option<AckMark> {
        self.groups.get(&group)?.lock().ack_mark()
    }

    /// Confirms, as a group's leader, that the group no longer needs a node.
    pub fn removal_of(&self, group: GroupId, member: MemberId) -> Option<Removal> {
        self.groups.get(&group)?.lock().removal_of(member)
    }

    /// Closes a group, unless it has acknowledged entries since `mark` or knows a later term. It has no further events or writes.
    pub fn close_group(&mut self, group: GroupId, mark: AckMark, removal: Removal) -> Option<Tombstone> {
        let tombstone = self.group_mut(group)?.tombstone(mark, removal)?;
        self.remove_group(group);
        Some(tombstone)
    }

    /// Stops this node's member of a group if it belongs to an earlier epoch. See [`crate::epoch_of`].
    pub fn fence(&mut self, group: GroupId, epoch: u64) {
        self.with_group(group, |group, _| group.fence(epoch));
    }

    /// Closes a fenced group. Returns `None` while it is busy.
    pub fn close_fenced_group(&mut self, group: GroupId) -> Option<Tombstone> {
        let tombstone = self.group_mut(group)?.tombstone_of_fenced()?;
        self.remove_group(group);
        Some(tombstone)
    }

    /// Makes a fenced member the only voter of the new epoch. Only one node may do that. Returns `false` while the group is busy.
    ///
    /// # Errors
    /// As [`Node::open`].
    pub fn found_epoch(&mut self, group: GroupId, now: Duration) -> Result<bool, ClusterError> {
        let Some(founder) = self.group_mut(group).map(|it| it.as_founder(now)).transpose()?.flatten() else {
            return Ok(false);
        };
        self.replace_group(group, founder);
        Ok(true)
    }

    /// The last entry of a group's log. `None` if this node has never received the group's state.
    pub fn last_position(&self, group: GroupId) -> Option<crate::Position> {
        self.groups.get(&group)?.lock().last_position()
    }

    /// The last entry of a group that counts as committed, and the last one that may be because a peer has restarted. `None` as for
    /// [`Node::last_position`].
    pub fn possibly_committed(&self, group: GroupId) -> Option<(crate::Position, crate::Position)> {
        self.groups.get(&group)?.lock().possibly_committed()
    }

    /// Makes a fenced member a learner of the new epoch, with its log and its state. A member of that epoch must have confirmed that
    /// it [has committed](Node::has_committed_entry) `verified`, the last entry of the log. Returns `false` while the group is busy, or
    /// if the arguments are out of date.
    ///
    /// # Errors
    /// As [`Node::open`].
    pub fn join_epoch(
        &mut self,
        group: GroupId,
        members: &crate::EpochMembers,
        verified: crate::Position,
        now: Duration,
    ) -> Result<bool, ClusterError> {
        let learner = self.group_mut(group).map(|it| it.as_learner(members, verified, now)).transpose()?.flatten();
        let Some(learner) = learner else { return Ok(false) };
        self.replace_group(group, learner);
        self.outputs.events.push((group, Event::Members(members.configuration.clone())));
        Ok(true)
    }

    fn replace_group(&mut self, id: GroupId, group: Group) {
        self.drop_receiving(id);
        self.release_offer(id);
        self.remove_group(id);
        self.groups.insert(id, Mutex::new(group));
    }

    fn remove_group(&mut self, group: GroupId) {
        self.groups.remove(&group);
        self.stop_sending(group);
        self.transfers.receiving.remove(&group);
        self.transfers.offers.remove(&group);
        self.transfers.wanted.remove(&group);
    }

    /// Whether this node cannot exchange messages with a majority of a group's voters.
    pub fn is_cut_off(&self, group: GroupId) -> bool {
        let is_reached = |voter| voter == self.me || self.peers.is_reachable(voter);
        self.groups.get(&group).is_some_and(|group| !group.lock().configuration().quorum(is_reached))
    }

    /// Whether nothing has arrived on the link to a peer for an election timeout.
    pub fn is_silent(&self, peer: MemberId) -> bool {
        self.peers.is_silent(peer)
    }

    /// This node.
    pub fn me(&self) -> MemberId {
        self.me
    }

    /// The Raft state of a group on this node.
    pub fn view(&self, group: GroupId) -> Option<GroupView> {
        let offered = self.transfers.receiving.get(&group).map_or(Index(0), |it| it.snapshot.index);
        let group = self.groups.get(&group)?.lock();
        let others = group.configuration().members().into_iter().filter(|member| *member != self.me);
        let matched = others.filter_map(|member| Some((member, Index(group.matched(member)?))));
        let matched: Vec<_> = if group.is_leader() { matched.collect() } else { Vec::new() };
        Some(GroupView {
            term: Term(group.term()),
            leader: group.leader(),
            leading: group.is_leading(),
            transferring: group.is_transferring(),
            committed: Index(group.committed()),
            emitted: Index(group.emitted()),
            applied: Index(group.applied()),
            last: Index(group.last()),
            compacted: Index(group.compacted()),
            configuration: group.configuration().clone(),
            configured_at: Index(group.configured_at()),
            leader_commit: offered.max(Index(group.leader_commit())),
            lagging: matched.iter().map(|(member, _)| *member).filter(|it| !group.has_caught_up(*it)).collect(),
            matched,
            unwritten: group.unwritten(),
            blocked: group.is_blocked(),
            failed: group.is_failed(),
            counts: group.counts(),
        })
    }

    /// Until when this node may deliver for a group; in the past if it may not.
    pub fn lease_until(&self, group: GroupId) -> Duration {
        self.groups.get(&group).map_or(Duration::ZERO, |group| group.lock().lease_until())
    }

    /// Whether this node's log of a group is known to be a prefix of the current leader's.
    pub fn matches_leader(&self, group: GroupId) -> bool {
        self.groups.get(&group).is_some_and(|group| group.lock().matches_leader())
    }

    /// These peers run on restored disks. From now on, their groups stop rather than give up entries that an earlier run of this node wrote.
    pub fn distrust_leaders(&mut self, restored: &[MemberId]) {
        self.each_group(|group, _| group.distrust_leaders(restored));
    }

    /// Whether everything that an earlier run of this node wrote is known to be part of the cluster's history.
    pub fn is_history_confirmed(&self) -> bool {
        self.groups.values().all(|group| group.lock().is_history_confirmed())
    }

    /// Asks for [`Event::Superseded`] before a leader replaces entries of an earlier run.
    pub fn report_superseded(&self, group: GroupId) {
        if let Some(group) = self.groups.get(&group) {
            group.lock().report_superseded();
        }
    }

    /// A peer has restarted, and may have lost entries that it had acknowledged. Asks for [`Event::Superseded`] before a leader replaces
    /// any entry that is stored now.
    pub fn peer_restarted(&self) {
        self.groups.values().for_each(|group| group.lock().peer_restarted());
    }

    /// Whether any entry can still cause [`Event::Superseded`]. The request for that event does not survive a restart.
    pub fn watches_entries(&self) -> bool {
        self.groups.values().any(|group| group.lock().watches_entries())
    }

    /// Answers [`Event::Superseded`]. After a failure, the event is repeated.
    pub fn superseded_saved(&mut self, group: GroupId, is_saved: bool) {
        self.with_group(group, |group, _| group.superseded_saved(is_saved));
    }

    /// Records the new terms of each group. A group without other members needs that too, because it can be a copy from before they joined.
    /// Returns all recorded terms, for the application to store.
    pub fn record_term_starts(&self) -> Vec<(GroupId, crate::TermStart)> {
        let mut starts = Vec::new();
        for (&id, group) in &self.groups {
            let mut group = group.lock();
            group.record_term_start();
            starts.extend(group.term_starts().iter().map(|&start| (id, start)));
        }
        starts
    }

    /// Whether this member has a replica of the group whose log certainly lacks the entry.
    pub fn lacks(&self, group: GroupId, position: crate::Position) -> bool {
        self.groups.get(&group).is_some_and(|group| !group.lock().may_have(position))
    }

    /// Whether this member has a replica of the group that has certainly committed the entry.
    pub fn has_committed_entry(&self, group: GroupId, position: crate::Position) -> bool {
        self.groups.get(&group).is_some_and(|group| group.lock().has_committed_entry(position))
    }

    /// Takes an element of [`Node::record_term_starts`] from an earlier run.
    pub fn add_term_start(&mut self, group: GroupId, start: crate::TermStart) {
        self.with_group(group, |group, _| group.add_term_start(start));
    }

    /// Restricts the first election of each group after a start, or lifts the restriction. A group whose voters have all reported, or
    /// that finds a leader, ends its wait by itself. The caller decides how long the others wait.
    pub fn await_voters(&mut self, risk: Option<StartRisk>) {
        self.each_group(|group, _| group.await_voters(risk));
    }

    /// Lifts the restriction of [`Node::await_voters`] for one group. Returns what the group was waiting for.
    pub fn end_wait(&mut self, group: GroupId) -> Option<AwaitedVoters> {
        let awaited = self.groups.get(&group)?.lock().awaited_voters()?;
        self.with_group(group, |group, _| group.await_voters(None));
        Some(awaited)
    }

    /// Restricts the elections after a restart to the replicas that know of a group's moves. `None` lifts the restriction.
    pub fn set_assigned_replicas(&mut self, group: GroupId, replicas: Option<AssignedReplicas>) {
        self.with_group(group, |group, _| group.set_assigned_replicas(replicas));
    }

    /// Lets the restricted groups elect a leader without the absent voters. They support only the most current log among the connected ones.
    pub fn waive_absent_voters(&mut self, is_connected: impl Fn(MemberId) -> bool) {
        self.each_group(|group, _| group.waive_absent_voters(&is_connected));
    }

    /// Lifts the restriction of each group that has a voter among these nodes, which have not restarted.
    pub fn end_wait_beside(&mut self, uninterrupted: &[MemberId]) {
        self.each_group(|group, _| group.end_wait_beside(uninterrupted));
    }

    /// The voters that the groups wait for. `None`: no group is restricted.
    pub fn awaited_voters(&self) -> Option<AwaitedVoters> {
        self.groups.values().filter_map(|group| group.lock().awaited_voters()).reduce(|mut all, group| {
            all.absent.extend(group.absent);
            all.absent.sort_unstable();
            all.absent.dedup();
            all.has_majority |= group.has_majority;
            all.lacks_placement |= group.lacks_placement;
            all
        })
    }

    // ---- time ---------------------------------------------------------------------------------------------------------

    /// When [`Node::tick`] is to be called next.
    pub fn deadline(&self) -> Duration {
        let groups = self.groups.values().filter_map(|group| group.lock().deadline());
        groups.fold(self.next_tick, Duration::min)
    }

    /// Sets the members that have been down for so long that no change of voters waits for them.
    pub fn set_lost(&mut self, lost: BTreeSet<MemberId>) {
        self.lost = lost;
    }

    /// Sets the members whose votes can lapse without a replacement, while they are absent and a future voter catches up.
    pub fn set_dispensable(&mut self, members: BTreeSet<MemberId>) {
        self.dispensable = members;
    }

    /// Sets the members that an operator has shrunk. They give up their votes even if a remaining voter is down.
    pub fn set_shrunk(&mut self, members: BTreeSet<MemberId>) {
        self.shrunk = members;
    }

    /// Advances the timers. It must be called at [`Node::deadline`] or earlier.
    pub fn tick(&mut self, now: Duration) {
        let mut ticks = 0;
        while self.next_tick <= now && ticks < MAX_TICKS {
            ticks += 1;
            self.next_tick += self.config.tick;
            self.each_group(|group, out| group.tick(now, out));
        }
        if self.next_tick <= now {
            self.next_tick = now + self.config.tick;
        }
        let mut append_load = std::mem::take(&mut self.append_load);
        self.each_group(|group, out| {
            group.poll(now);
            group.flush_appends(&mut append_load, now, out);
            group.renew_lease(now, out);
        });
        append_load.measure_rate(now);
        self.append_load = append_load;
        if ticks > 0 {
            self.poll_transfers(now);
            self.limit_bytes_in_flight();
            self.limit_caches();
            self.watch_disk(now);
            self.watch_round_trips(now);
            self.watch_peers(now);
            let can_commit =
                |member| member == self.me || self.peers.is_reachable(member) && !self.frozen_peers.contains(&member);
            // An earlier release reports no links, and packet loss can affect one direction only.
            let is_linked =
                |one, other| !self.missing_links.contains(&(one, other)) && !self.missing_links.contains(&(other, one));
            let keeps_leadership = |peer| {
                self.peers.is_good(peer)
                    && !self.clock_outliers.contains(&peer)
                    && self.peers.has_reach(peer, self.reach)
            };
            let may_vote = |member| !self.standbys.contains(&member) && !self.outgoing_nodes.contains(&member);
            let may_keep_vote = |member| may_vote(member) && !self.shrunk.contains(&member);
            for group in self.groups.values_mut().map(Mutex::get_mut) {
                group.reconcile(can_commit, is_linked, keeps_leadership, may_keep_vote, &self.lost, &self.standbys);
                group.demote_absent_voter(can_commit, may_vote, &self.lost, &self.dispensable);
            }
            self.balance(now);
        }
    }

    /// Sets the cluster time in milliseconds since the Unix epoch, from which the first election after a start derives its term.
    /// Call it before each [`Node::tick`]. Without it, that term is only random.
    pub fn set_time(&mut self, time_ms: u64) {
        self.groups.values_mut().for_each(|group| group.get_mut().set_time(time_ms));
    }

    fn each_group(&mut self, mut act: impl FnMut(&mut Group, &mut Output)) {
        let mut out = Output::default();
        for (id, group) in &mut self.groups {
            act(group.get_mut(), &mut out);
            collect(*id, &mut out, &mut self.outputs, &mut self.peers, &mut Vec::new());
        }
    }

    fn group_mut(&mut self, id: GroupId) -> Option<&mut Group> {
        self.groups.get_mut(&id).map(Mutex::get_mut)
    }

    fn with_group<T>(&mut self, id: GroupId, act: impl FnOnce(&mut Group, &mut Output) -> T) -> Option<T> {
        let mut out = Output::default();
        let result = act(self.group_mut(id)?, &mut out);
        // Snapshots are only announced in a turn.
        collect(id, &mut out, &mut self.outputs, &mut self.peers, &mut Vec::new());
        Some(result)
    }

    // ---- the turn -----------------------------------------------------------------------------------------------------

    /// Processes all pending work, and submits the resulting writes to the log.
    pub fn turn(&mut self, now: Duration) -> Outputs {
        let mut announced = Vec::new();
        for (id, mut out) in self.deferred.take() {
            collect(id, &mut out, &mut self.outputs, &mut self.peers, &mut announced);
        }
        for (id, group) in &mut self.groups {
            let group = group.get_mut();
            if group.is_dirty() {
                let mut out = Output::default();
                group.turn(now, &mut out);
                collect(*id, &mut out, &mut self.outputs, &mut self.peers, &mut announced);
            }
        }
        for (group, message) in announced {
            // The probes of the log precede the offer.
            self.peers.flush(&mut self.outputs.sends);
            self.send_snapshot(group, message, now);
        }
        self.update_transfers(now);
        self.peers.flush(&mut self.outputs.sends);
        std::mem::take(&mut self.outputs)
    }

    // ---- peers --------------------------------------------------------------------------------------------------------

    /// Reports a new authenticated link, which replaces any earlier one.
    pub fn link_up(&mut self, peer: MemberId, now: Duration) {
        if self.peers.is_up(peer) {
            self.link_down(peer, false, now);
        }
        self.peers.up(peer, now);
        self.announce();
        self.each_group(|group, _| group.ping());
        self.resume_transfers(peer, now);
    }

    /// Reports the end of a peer's current link.
    ///
    /// `closed_by_peer` means end of file or a reset. The peer has then probably died, so its groups hold elections immediately.
    pub fn link_down(&mut self, peer: MemberId, closed_by_peer: bool, now: Duration) {
        self.peers.down(peer);
        self.each_group(|group, _| group.link_down(peer, closed_by_peer, now));
        self.pause_transfers(peer);
    }

    /// A message of an authenticated peer.
    ///
    /// # Errors
    /// The message is malformed, and the link must be closed.
    pub fn receive(&mut self, peer: MemberId, bytes: &Bytes, now: Duration) -> Result<(), Malformed> {
        self.receive_decoded(peer, wire::decode(bytes, peer, self.me)?, now);
        Ok(())
    }

    /// Handles a message that [`wire::decode`] has decoded.
    pub fn receive_decoded(&mut self, peer: MemberId, message: PeerMessage, now: Duration) {
        self.peers.heard(peer, now);
        match message {
            PeerMessage::Raft(messages) => {
                for (group, message) in messages {
                    self.with_group(group, |group, out| group.receive(message, now, out));
                }
            }
            PeerMessage::Snapshot(group, message) => self.snapshot_message(group, peer, message, now),
            PeerMessage::Status(status) => self.peers.set_status(peer, status, now),
            PeerMessage::User(bytes) => self.outputs.user.push((peer, bytes)),
        }
    }

    // ---- the log ------------------------------------------------------------------------------------------------------

    /// From [`storage::Completion::written`].
    pub fn written(&mut self, group: GroupId, up_to: Ticket, placed: &[Placed], now: Duration) {
        self.with_group(group, |group, out| group.written(up_to, placed, now, out));
    }

    /// From [`storage::Completion::failed`].
    pub fn write_failed(&mut self, group: GroupId, ticket: Ticket, error: &StorageError) {
        self.with_group(group, |group, out| group.write_failed(ticket, error, out));
    }

    /// Lets a sole member or a follower discard the writes that a full disk has refused, so that it can free space.
    ///
    /// # Errors
    /// The group cannot be opened again.
    pub fn withdraw_refused(&mut self, id: GroupId, now: Duration) -> Result<(), ClusterError> {
        if let Some(group) = self.group_mut(id)
            && let Some(reopened) = group.without_refused(now)?
        {
            *group = reopened;
        }
        Ok(())
    }

    /// Lets a leader step down if the logs of a majority have no room for its entries. `full` has the members with a full log, and
    /// `connected` has the peers that are up. Call it periodically while any log is full.
    pub fn step_down_if_stalled(&mut self, id: GroupId, full: &[MemberId], connected: &[MemberId], now: Duration) {
        if let Some(group) = self.group_mut(id) {
            group.step_down_if_stalled(full, connected, now);
        }
    }

    /// Passes the result of a [`Fetch`] to its group. An error other than `Gone` stops the group.
    pub fn fetched(&mut self, group: GroupId, from: Index, entries: Result<Vec<StoredEntry>, StorageError>) {
        self.with_group(group, |group, out| match entries {
            Ok(entries) => group.fetched(from, entries),
            Err(StorageError::Gone { .. }) => group.fetched(from, Vec::new()),
            Err(error) => group.fail(Fault::Disk(error), out),
        });
    }

    // ---- the application
    // ----------------------------------------------------------------------------------------------

    /// Proposes an entry. The proposals between two turns are replicated together. The entry is committed if an
    /// [`Event::Committed`] has its index and term, and is lost if that index has another term.
    ///
    /// # Errors
    /// Nothing was proposed.
    pub fn propose(&mut self, group: GroupId, payload: Bytes) -> Result<Proposed, ProposeError> {
        self.propose_with_tail(group, payload, Bytes::new())
    }

    /// Proposes the concatenation of two buffers. The first must not be empty.
    ///
    /// # Errors
    /// Nothing was proposed.
    pub fn propose_with_tail(&mut self, group: GroupId, bytes: Bytes, tail: Bytes) -> Result<Proposed, ProposeError> {
        self.group_mut(group).ok_or(ProposeError::NoGroup)?.propose(Payload { bytes, tail })
    }

    /// Lets a busy leader of this group delay, by up to 20 ms, the append messages for which no commit waits. It is off
    /// when a group opens.
    pub fn allow_append_batching(&self, group: GroupId, is_allowed: bool) {
        if let Some(group) = self.groups.get(&group) {
            group.lock().allow_append_batching(is_allowed);
        }
    }

    /// Records the application's applied index.
    pub fn applied(&mut self, group: GroupId, index: Index) {
        self.with_group(group, |group, _| group.set_applied(index));
    }

    /// Compacts the log up to an index that a durable snapshot covers. Returns the last compacted index.
    pub fn compact(&mut self, group: GroupId, index: Index, now: Duration) -> Index {
        self.with_group(group, |group, _| group.compact(index, now)).unwrap_or_default()
    }

    /// Writes a group's uncommitted entries again if nothing else of the group keeps old log files. Returns whether it has started to.
    pub fn rewrite_uncommitted(&mut self, group: GroupId, now: Duration) -> bool {
        self.with_group(group, |group, _| group.rewrite_uncommitted(now)).unwrap_or(false)
    }

    /// Sets the desired voters and learners. The leader applies them step by step, so all nodes must set the same.
    pub fn set_members(&mut self, group: GroupId, voters: Vec<MemberId>, learners: Vec<MemberId>) {
        self.with_group(group, |group, _| group.set_desired(voters, learners));
    }

    /// Sets the voter that should lead a group while it is healthy. All nodes must agree. Without one, the group's number decides.
    pub fn set_preferred_leader(&mut self, group: GroupId, leader: MemberId) {
        if self.with_group(group, |group, _| group.set_preferred_leader(leader)) == Some(true) {
            let transfers = self.transfers.sending.iter_mut().filter(|((of, _), _)| *of == group);
            transfers.for_each(|(_, sending)| sending.is_leader_reassigned = true);
        }
    }

    /// Proposes one configuration change.
    ///
    /// # Errors
    /// Not the leader, or another change is under way.
    pub fn change_members(&mut self, group: GroupId, change: &ConfigurationChange) -> Result<Proposed, ProposeError> {
        self.group_mut(group).ok_or(ProposeError::NoGroup)?.change_members(change)
    }

    /// Starts a leadership transfer. Returns `false` if this node does not lead, or `to` is not a replicating voter.
    pub fn transfer_leader(&mut self, group: GroupId, to: MemberId) -> bool {
        self.with_group(group, |group, _| group.transfer(to)).unwrap_or(false)
    }

    fn update_transfers(&mut self, now: Duration) {
        let mut installed = Vec::new();
        let mut lost = Vec::new();
        for (group, event) in &self.outputs.events {
            match event {
                Event::SnapshotInstalled { index, .. } => installed.push((*group, *index)),
                Event::Following { leader, .. } => lost.push((*group, *leader)),
                Event::Failed(_) => lost.push((*group, None)),
                _ => {}
            }
        }
        installed.into_iter().for_each(|(group, index)| self.snapshot_installed(group, index, now));
        for (group, leader) in lost {
            self.stop_sending(group);
            leader.into_iter().for_each(|leader| self.drop_offer_of_former_leader(group, leader));
        }
        self.filter_wanted(now);
    }
}

/// Distributes a group's output to the peers' batches, the snapshot transfers and the node's outputs.
fn collect(
    group: GroupId,
    out: &mut Output,
    outputs: &mut Outputs,
    peers: &mut Peers,
    announced: &mut Vec<(GroupId, Message)>,
) {
    outputs.events.extend(out.events.drain(..).map(|event| (group, event)));
    outputs.fetches.extend(out.fetches.drain(..).map(|fetch| (group, fetch)));
    for message in out.messages.drain(..) {
        if message.get_msg_type() == MessageType::MsgSnapshot {
            announced.push((group, message));
        } else {
            peers.add(group, &message, &mut outputs.sends);
        }
    }
}

#[cfg(test)]
mod balance_tests;
#[cfg(test)]
mod closing_tests;
#[cfg(test)]
mod memory_limits_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod uncommitted_tests;
