//! A node of three and a peer that knows the secret and lies: whatever it says, the node goes on, or stops a group with a
//! reason. (What it then believes is another matter: raft does not survive liars.)

use std::{
    path::Path,
    sync::{Arc, Mutex},
};

use raft::eraftpb::{EntryType, MessageType};
use storage::{Completion, LogOptions, SimFs, SimRng, Written};

use super::*;
use crate::{
    event::SnapshotId,
    group::raft_entry,
    wire::{Class, RaftBatch, SnapshotMessage},
};

const GROUP: GroupId = GroupId(0);
const KINDS: [MessageType; 9] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
    MessageType::MsgTimeoutNow,
];

#[derive(Default)]
pub(super) struct Reports(pub(super) Mutex<Vec<(GroupId, Ticket, Vec<Placed>)>>);

impl Completion for Reports {
    fn written(&self, written: Written<'_>) {
        self.0.lock().unwrap().push((written.group, written.up_to, written.placed.to_vec()));
    }

    fn failed(&self, _: GroupId, _: Ticket, error: &StorageError) {
        panic!("the log refused what raft made of it: {error}");
    }
}

struct Lied {
    node: Node,
    writer: storage::Writer,
    log: Log,
    reports: Arc<Reports>,
    now: Duration,
    rng: SimRng,
    led: bool,
    failed: bool,
    committed: u64,
    superseded: Option<(Index, Index)>,
}

impl Lied {
    fn new(seed: u64) -> Lied {
        let reports = Arc::new(Reports::default());
        let options = LogOptions {
            file_bytes: 256 << 10,
            reserve_bytes: 16 << 10,
            reserve_files: 0,
            free_files: 0,
            ..LogOptions::default()
        };
        let identity = storage::Identity { node: [1; 16], cluster: [0; 16] };
        let completion = Arc::clone(&reports) as Arc<dyn Completion>;
        let fs = Arc::new(SimFs::new(seed));
        let (log, writer, _) = Log::open(fs, Path::new("log"), identity, options, completion).unwrap();
        let members = [1, 2, 3].map(|id| MemberId::of([id; 16]));
        let bootstrap = Some(Configuration::of_voters(members));
        let start =
            GroupStart { group: GROUP, applied: Index(0), bootstrap, accept_damage: false, force_sole_voter: false };
        let now = Duration::ZERO;
        let config = Config { cache_bytes: 200, append_bytes: 100, seed, ..Config::default() };
        let mut node = Node::open(members[0], config, log.clone(), &[start], now).unwrap();
        node.link_up(members[1], now);
        let rng = SimRng::new(seed);
        Lied { node, writer, log, reports, now, rng, led: false, failed: false, committed: 0, superseded: None }
    }

    /// A number that is near what the node knows, most of the time.
    fn near(&mut self, of: u64) -> u64 {
        match self.rng.below(12) {
            0 => self.rng.next_u64() >> self.rng.below(64),
            1 => 0,
            _ => (of + self.rng.below(4)).saturating_sub(self.rng.below(4)),
        }
    }

    fn lie(&mut self) -> Outgoing {
        let view = self.node.view(GROUP).unwrap();
        let (me, peer) = (MemberId::of([1; 16]), MemberId::of([2; 16]));
        let (term, last, commit) = (view.term.0, view.last.0, view.committed.0);
        if self.rng.one_in(12) {
            let snapshot = SnapshotId { index: Index(self.near(last + 2)), term: Term(self.near(term)), maker: peer };
            let voters = [me, peer].into_iter().take(1 + self.rng.below(2) as usize);
            let configuration = Configuration::of_voters(voters);
            let offset = self.near(0);
            let message = match self.rng.below(3) {
                0 => SnapshotMessage::Offer {
                    snapshot,
                    term: self.near(term),
                    configuration,
                    configured_at: self.near(1),
                },
                1 => SnapshotMessage::Accept {
                    snapshot: SnapshotId { maker: me, ..snapshot },
                    offset,
                    have: Bytes::new(),
                },
                _ => SnapshotMessage::Piece {
                    snapshot,
                    offset,
                    last: self.rng.one_in(2),
                    bytes: Bytes::from_static(b"x"),
                },
            };
            return wire::encode_snapshot(GROUP, &message);
        }
        let mut message = Message::default();
        let kind = KINDS[self.rng.below(9) as usize];
        message.set_msg_type(kind);
        message.term = match kind {
            MessageType::MsgRequestVoteResponse if !self.rng.one_in(4) => term,
            MessageType::MsgRequestPreVoteResponse if !self.rng.one_in(4) => term + 1,
            _ => self.near(term),
        };
        (message.index, message.log_term) = (self.near(last), self.near(term));
        (message.commit, message.commit_term) = (self.near(commit), self.near(term));
        (message.reject, message.reject_hint) = (self.rng.one_in(3), self.near(last));
        message.context = match kind {
            MessageType::MsgRequestVote if self.rng.one_in(3) => Bytes::from_static(raft::CAMPAIGN_TRANSFER),
            _ => self.rng.next_u64().to_le_bytes().to_vec().into(),
        };
        if kind == MessageType::MsgHeartbeat && !self.rng.one_in(50) {
            // Beyond the last it is taken for proof of a lost log, and the group stops.
            message.commit = message.commit.min(last);
        }
        if kind == MessageType::MsgAppend {
            // The encoding numbers them itself.
            let count = self.rng.below(4);
            let base = self.near(term).min(message.term);
            (message.log_term, message.index) = match self.rng.below(3) {
                0 => (message.log_term, message.index),
                _ => (self.log.term(GROUP, Index(last)).map_or(1, |term| term.0), last),
            };
            let entries = (0..count).map(|_| {
                let kind = if self.rng.one_in(6) { EntryType::EntryConfChangeV2 } else { EntryType::EntryNormal };
                let payload = match self.rng.below(4) {
                    0 => Bytes::new(),
                    1 => Bytes::from_static(&[1, 3, 1, 1, 1, 1, 1, 1, 1, 1]),
                    _ => Bytes::from_static(b"a payload"),
                };
                raft_entry(0, base.max(1), kind, payload)
            });
            message.set_entries(entries.collect::<Vec<_>>().into());
        }
        let mut batch = RaftBatch::new(Class::Control);
        batch.add(GROUP, &message);
        batch.finish().unwrap()
    }

    /// The peer behaves until the node leads.
    fn elect(&mut self) {
        for _ in 0..60 {
            self.now += Duration::from_millis(150);
            self.node.tick(self.now);
            self.work();
            let view = self.node.view(GROUP).unwrap();
            let mut batch = RaftBatch::new(Class::Control);
            for (kind, term) in [
                (MessageType::MsgRequestPreVoteResponse, view.term.0 + 1),
                (MessageType::MsgRequestVoteResponse, view.term.0),
                (MessageType::MsgAppendResponse, view.term.0),
            ] {
                let mut message = Message::default();
                message.set_msg_type(kind);
                (message.term, message.index) = (term, view.last.0);
                batch.add(GROUP, &message);
            }
            let bytes = batch.finish().unwrap().to_bytes();
            self.node.receive(MemberId::of([2; 16]), &bytes, self.now).unwrap();
            if self.led {
                return;
            }
        }
    }

    fn work(&mut self) {
        for _ in 0..3 {
            let outputs = self.node.turn(self.now);
            for (group, event) in outputs.events {
                match event {
                    Event::Committed { up_to, .. } => {
                        self.committed = up_to.0;
                        self.node.applied(group, up_to);
                    }
                    Event::Leading { .. } => self.led = true,
                    Event::Failed(_) => self.failed = true,
                    Event::Superseded { first, last } => self.superseded = Some((first, last)),
                    Event::SnapshotOffered { snapshot } => {
                        self.node.accept_snapshot(group, snapshot, 0, Bytes::new(), self.now);
                    }
                    Event::SnapshotPiece { snapshot, offset, bytes, .. } => {
                        self.node.snapshot_stored(group, snapshot, offset + bytes.len() as u64, self.now);
                    }
                    Event::SnapshotWanted => {
                        let applied = self.node.view(group).unwrap().applied;
                        self.node.offer_snapshot(group, applied, self.now);
                    }
                    Event::PieceWanted { to, snapshot, offset, .. } => {
                        self.node.snapshot_piece(group, to, snapshot, offset, Bytes::from_static(b"x"), true);
                    }
                    _ => {}
                }
            }
            for (group, fetch) in outputs.fetches {
                let entries = self.log.entries(group, fetch.from, fetch.max_bytes);
                self.node.fetched(group, fetch.from, entries);
            }
            if self.rng.one_in(2) {
                self.write();
            }
        }
    }

    fn write(&mut self) {
        self.writer.turn();
        for (group, up_to, placed) in std::mem::take(&mut *self.reports.0.lock().unwrap()) {
            self.node.written(group, up_to, &placed, self.now);
        }
    }
}

#[test]
fn a_lying_peer_does_not_end_the_node() {
    let (mut led, mut committed, mut failed) = (0, 0, 0);
    for seed in 0..400 {
        let mut lied = Lied::new(seed);
        if seed % 2 == 0 {
            lied.elect();
        }
        for _ in 0..150 {
            let lie = lied.lie().to_bytes();
            // Numbers out of all bounds are refused as malformed, and the link would be closed.
            let _ = lied.node.receive(MemberId::of([2; 16]), &lie, lied.now);
            // Now and then it is quiet for long enough to stand for election.
            let ticks = if lied.rng.one_in(10) { 14 } else { lied.rng.below(2) };
            for _ in 0..ticks {
                lied.now += Duration::from_millis(150);
                lied.node.tick(lied.now);
            }
            if lied.rng.one_in(4) {
                let _ = lied.node.propose(GROUP, Bytes::from_static(b"mine"));
            }
            if lied.rng.one_in(20) {
                let applied = lied.node.view(GROUP).unwrap().applied;
                lied.node.compact(GROUP, Index(applied.0.saturating_sub(2)), lied.now);
            }
            lied.work();
        }
        led += u32::from(lied.led);
        committed += u32::from(lied.committed > 5);
        failed += u32::from(lied.failed);
    }
    assert!(led > 100 && committed > 100 && failed < 400, "lies were believed: {led} {committed} {failed}");
}

/// A leader that lost its place and was elected again knows nothing any more of what it was asked before, though it is the same node.
#[test]
fn a_leader_that_is_elected_again_is_a_new_one() {
    let mut follower = Lied::new(1);
    let leader = MemberId::of([2; 16]);
    let mut heard = Vec::new();
    for term in [3, 3, 5, 5] {
        let mut heartbeat = Message::default();
        heartbeat.set_msg_type(MessageType::MsgHeartbeat);
        heartbeat.term = term;
        let mut batch = RaftBatch::new(Class::Control);
        batch.add(GROUP, &heartbeat);
        follower.node.receive(leader, &batch.finish().unwrap().to_bytes(), follower.now).unwrap();
        for (_, event) in follower.node.turn(follower.now).events {
            if let Event::Following { term, leader: Some(leader) } = event {
                heard.push((term.0, leader));
            }
        }
        follower.write();
    }
    assert_eq!(heard, [(3, leader), (5, leader)]);
}

#[test]
fn a_learner_that_never_responds_gets_no_vote() {
    let Lied { mut node, mut writer, reports, mut now, .. } = Lied::new(1);
    let (group, me, absent) = (GroupId(1), node.me(), MemberId::of([3; 16]));
    let bootstrap = Some(Configuration::of_voters([me]));
    let start = GroupStart { group, applied: Index(0), bootstrap, accept_damage: false, force_sole_voter: false };
    node.open_group(&start, now).unwrap();
    node.set_members(group, vec![me, absent], Vec::new());
    for _ in 0..100 {
        now += Duration::from_millis(100);
        node.tick(now);
        node.turn(now);
        writer.turn();
        for (group, up_to, placed) in std::mem::take(&mut *reports.0.lock().unwrap()) {
            node.written(group, up_to, &placed, now);
        }
        node.applied(group, node.view(group).unwrap().emitted);
    }
    let configuration = node.view(group).unwrap().configuration;
    assert_eq!((configuration.voters, configuration.learners), (vec![me], vec![absent]));
}

#[test]
fn a_group_commits_while_another_is_locked() {
    let Lied { mut node, mut writer, reports, mut now, .. } = Lied::new(1);
    let (own, bootstrap) = (GroupId(1), Some(Configuration::of_voters([node.me()])));
    node.open_group(
        &GroupStart { group: own, applied: Index(0), bootstrap, accept_damage: false, force_sole_voter: false },
        now,
    )
    .unwrap();
    let mut write = || {
        writer.turn();
        std::mem::take(&mut *reports.0.lock().unwrap())
    };
    for _ in 0..40 {
        now += Duration::from_millis(100);
        node.tick(now);
        node.turn(now);
        write().into_iter().for_each(|(group, up_to, placed)| node.written(group, up_to, &placed, now));
    }
    let _busy = node.lock_group(GROUP).unwrap();
    let mut group = node.lock_group(own).unwrap();
    group.propose(Bytes::from_static(b"entry"), Bytes::new()).unwrap();
    group.turn(now, |outputs| assert!(outputs.events.is_empty(), "it is not on disk yet"));
    let (mut group, mut events) = (node.lock_group(own).unwrap(), Vec::new());
    write().into_iter().for_each(|(_, up_to, placed)| group.written(up_to, &placed, now));
    group.turn(now, |outputs| events = outputs.events);
    assert!(
        matches!(&events[..], [(_, Event::Committed { entries, .. })] if entries[0].payload == "entry"),
        "{events:?}"
    );
}

impl Lied {
    /// The peer, as leader of `term`, sends one entry after the entry `previous` (index and term).
    fn hear_append(&mut self, term: u64, previous: (u64, u64), commit: u64) {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgAppend);
        (message.term, message.index, message.log_term, message.commit) = (term, previous.0, previous.1, commit);
        let entry = raft_entry(previous.0 + 1, term, EntryType::EntryNormal, Bytes::from_static(b"a payload"));
        message.set_entries(vec![entry].into());
        let mut batch = RaftBatch::new(Class::Control);
        batch.add(GROUP, &message);
        self.node.receive(MemberId::of([2; 16]), &batch.finish().unwrap().to_bytes(), self.now).unwrap();
        for _ in 0..3 {
            self.work();
            self.write();
        }
    }

    /// A follower with the entries 2 and 3 of term 2.
    fn follower(commit: u64) -> Lied {
        let mut follower = Lied::new(1);
        follower.hear_append(2, (1, 1), 1);
        follower.hear_append(2, (2, 2), commit);
        assert_eq!((follower.failed, follower.log.term(GROUP, Index(3))), (false, Some(Term(2))));
        follower
    }
}

#[test]
fn a_member_stops_if_a_leader_lacks_its_committed_entries() {
    // The new leader's log is shorter, or already longer.
    for previous in [(2, 2), (3, 3)] {
        let mut follower = Lied::follower(3);
        follower.hear_append(3, previous, 2);
        assert_eq!((follower.failed, follower.log.term(GROUP, Index(3))), (true, Some(Term(2))));
    }
}

#[test]
fn entries_that_may_be_committed_are_replaced_only_if_no_member_of_the_group_was_restored() {
    for (is_restored, term) in [(false, 3), (true, 2)] {
        let mut follower = Lied::follower(2);
        let start = GroupStart {
            group: GROUP,
            applied: Index(0),
            bootstrap: None,
            accept_damage: false,
            force_sole_voter: false,
        };
        follower.node.open_group(&start, follower.now).unwrap();
        follower.node.distrust_leaders(&[MemberId::of([if is_restored { 2 } else { 9 }; 16])]);
        follower.hear_append(3, (2, 2), 2);
        assert_eq!((follower.failed, follower.log.term(GROUP, Index(3))), (is_restored, Some(Term(term))));
    }
}

#[test]
fn a_running_follower_saves_the_entries_from_before_a_restart_of_a_peer() {
    let mut follower = Lied::follower(2);
    for term in [3, 4] {
        follower.node.peer_restarted();
        follower.hear_append(term, (2, 2), 2);
        assert_eq!(follower.superseded.take(), Some((Index(3), Index(3))));
        assert_eq!(follower.log.term(GROUP, Index(3)), Some(Term(term - 1)), "the entry stays until it is saved");
        assert!(follower.node.watches_entries());
        follower.node.superseded_saved(GROUP, true);
        assert!(!follower.node.watches_entries());
        follower.hear_append(term, (2, 2), 2);
        assert_eq!(follower.log.term(GROUP, Index(3)), Some(Term(term)));
    }
    follower.hear_append(5, (2, 2), 2);
    assert_eq!((follower.superseded, follower.log.term(GROUP, Index(3))), (None, Some(Term(5))), "no further restart");
}

#[test]
fn a_follower_releases_applied_entries_when_no_election_can_need_them() {
    let mut follower = Lied::follower(3);
    let mut heartbeat = Message::default();
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    (heartbeat.term, heartbeat.commit) = (2, 3);
    let mut batch = RaftBatch::new(Class::Control);
    batch.add(GROUP, &heartbeat);
    let heartbeat = batch.finish().unwrap().to_bytes();
    let mut first_cached_after = |seconds| {
        while follower.now < Duration::from_secs(seconds) {
            follower.now += Duration::from_millis(50);
            follower.node.receive(MemberId::of([2; 16]), &heartbeat, follower.now).unwrap();
            follower.node.tick(follower.now);
            follower.work();
        }
        follower.node.with_group(GROUP, |group, _| group.first_cached()).unwrap()
    };
    assert!(first_cached_after(3) <= 2);
    assert_eq!(first_cached_after(7), 4);
}

impl Lied {
    /// Both peers acknowledge the leader's log up to `index`.
    fn hear_acknowledgements(&mut self, index: Index) {
        self.hear_acknowledgements_of(&[2, 3], index);
    }

    fn hear_acknowledgements_of(&mut self, peers: &[u8], index: Index) {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgAppendResponse);
        (message.term, message.index) = (self.node.view(GROUP).unwrap().term.0, index.0);
        for &peer in peers {
            let mut batch = RaftBatch::new(Class::Control);
            batch.add(GROUP, &message);
            self.node.receive(MemberId::of([peer; 16]), &batch.finish().unwrap().to_bytes(), self.now).unwrap();
        }
    }
}

#[test]
fn a_leader_that_is_removed_steps_down_before_its_next_write_completes() {
    let mut leader = Lied::new(1);
    leader.elect();
    let me = leader.node.me();
    let removal = ConfigurationChange(vec![crate::MemberChange::Remove(me)]);
    let last = leader.node.change_members(GROUP, &removal).unwrap().index;
    leader.node.turn(leader.now);
    leader.write();
    leader.node.propose(GROUP, Bytes::from_static(b"in flight")).unwrap();
    leader.hear_acknowledgements(last);
    leader.node.turn(leader.now);
    leader.write();
    let view = leader.node.view(GROUP).unwrap();
    assert!(!view.configuration.contains(me), "{view:?}");
    assert_eq!((view.leading, view.leader), (false, None));
}

#[test]
fn a_sole_voter_stops_when_another_leader_has_a_later_term() {
    let mut restored = Lied::new(1);
    let bootstrap = Some(Configuration::of_voters([restored.node.me()]));
    let group = GroupId(1);
    let start = GroupStart { group, applied: Index(0), bootstrap, accept_damage: false, force_sole_voter: false };
    restored.node.open_group(&start, restored.now).unwrap();
    let mut heartbeat = Message::default();
    heartbeat.set_msg_type(MessageType::MsgHeartbeat);
    heartbeat.term = 9;
    let mut batch = RaftBatch::new(Class::Control);
    batch.add(group, &heartbeat);
    restored.node.receive(MemberId::of([2; 16]), &batch.finish().unwrap().to_bytes(), restored.now).unwrap();
    let events = restored.node.turn(restored.now).events;
    assert!(events.iter().any(|(_, event)| matches!(event, Event::Failed(Fault::RanAlone))), "{events:?}");
}

impl Lied {
    /// The reach that the node reports while both peers report that they reach `theirs`.
    fn reported_reach(&mut self, theirs: u8) -> u8 {
        self.now += Duration::from_millis(300);
        for peer in [2, 3].map(|id| MemberId::of([id; 16])) {
            let status = wire::NodeStatus { reach: theirs, ..wire::NodeStatus::default() };
            self.node.receive_decoded(peer, PeerMessage::Status(status), self.now);
        }
        self.node.tick(self.now);
        let sends = std::mem::take(&mut self.node.outputs.sends);
        let status = |(to, sent): (MemberId, Outgoing)| match wire::decode(&sent.to_bytes(), self.node.me(), to) {
            Ok(PeerMessage::Status(status)) => Some(status.reach),
            _ => None,
        };
        sends.into_iter().filter_map(status).next_back().unwrap()
    }
}

#[test]
fn a_returning_node_yields_leadership_until_it_has_caught_up() {
    let mut follower = Lied::new(1);
    follower.node.link_up(MemberId::of([3; 16]), follower.now);
    follower.hear_append(2, (1, 1), 3);
    assert_eq!(follower.reported_reach(3), 2);
    assert_eq!(follower.reported_reach(2), 3, "only this node reaches both peers");
    follower.node.set_outgoing_nodes([MemberId::of([3; 16])].into());
    assert_eq!(follower.reported_reach(3), 2, "the other member can still replace it");
    follower.hear_append(2, (2, 2), 3);
    assert_eq!(follower.reported_reach(3), 3);
    follower.hear_append(2, (3, 2), 9);
    assert_eq!(follower.reported_reach(3), 3, "a later lag is load");
}

#[test]
fn a_leaving_leader_keeps_its_group_while_the_future_voters_do_not_reach_each_other() {
    for transfers in [false, true] {
        let mut leader = Lied::new(1);
        let [one, other] = [2, 3].map(|id| MemberId::of([id; 16]));
        leader.node.link_up(other, leader.now);
        leader.elect();
        if !transfers {
            leader.node.set_missing_links([(one, other)].into());
        }
        leader.node.set_members(GROUP, vec![one, other], vec![one, other]);
        leader.hear_acknowledgements(leader.node.view(GROUP).unwrap().last);
        leader.now += leader.node.config.tick;
        leader.node.tick(leader.now);
        let view = leader.node.view(GROUP).unwrap();
        assert_eq!((view.leader, view.transferring), (Some(leader.node.me()), transfers));
    }
}

#[test]
fn a_leaving_leader_promotes_its_replacement_if_the_other_voters_are_drained() {
    let mut leader = Lied::new(1);
    let peers = [2, 3, 4].map(|id| MemberId::of([id; 16]));
    peers[1..].iter().for_each(|peer| leader.node.link_up(*peer, leader.now));
    leader.elect();
    leader.node.set_members(GROUP, peers.into(), peers.into());
    for _ in 0..10 {
        let view = leader.node.view(GROUP).unwrap();
        if view.configuration.voters.contains(&peers[2]) {
            return;
        }
        assert!(!view.transferring, "a drained voter would hand the group back");
        leader.hear_acknowledgements_of(&[2, 3, 4], view.last);
        for peer in &peers[..2] {
            let status = wire::NodeStatus { draining: true, ..wire::NodeStatus::default() };
            leader.node.receive_decoded(*peer, PeerMessage::Status(status), leader.now);
        }
        leader.now += leader.node.config.tick;
        leader.node.tick(leader.now);
        leader.work();
    }
    panic!("the learner was not promoted");
}

#[test]
fn a_new_leader_does_not_yield_to_a_leaving_voter_at_once() {
    let mut leader = Lied::new(1);
    let (me, leaving, absent) = (leader.node.me(), MemberId::of([2; 16]), MemberId::of([3; 16]));
    leader.elect();
    leader.node.set_members(GROUP, vec![me, absent], vec![me, absent]);
    let (elected_at, grace) = (leader.now, leader.node.config.scaled(Duration::from_secs(2)));
    while !leader.node.view(GROUP).unwrap().transferring {
        assert!(leader.now < elected_at + grace * 2, "the leader yields in the end");
        leader.hear_acknowledgements(leader.node.view(GROUP).unwrap().last);
        let status = wire::NodeStatus { reach: 3, ..wire::NodeStatus::default() };
        leader.node.receive_decoded(leaving, PeerMessage::Status(status), leader.now);
        leader.now += leader.node.config.tick;
        leader.node.tick(leader.now);
    }
    assert!(leader.now >= elected_at + grace / 2);
}

#[test]
fn a_node_without_clients_reports_its_full_reach_if_no_member_has_it() {
    let mut node = Lied::new(1);
    node.node.link_up(MemberId::of([3; 16]), node.now);
    node.node.avoid_leadership();
    assert_eq!(node.reported_reach(3), 2);
    assert_eq!(node.reported_reach(2), 3);
}

#[test]
fn a_starting_node_reports_a_lower_reach() {
    let mut node = Lied::new(1);
    node.node.link_up(MemberId::of([3; 16]), node.now);
    node.node.set_starting(true);
    assert_eq!(node.reported_reach(3), 2);
    assert_eq!(node.reported_reach(2), 2, "nodes that start together stay equal");
    node.node.set_starting(false);
    assert_eq!(node.reported_reach(3), 3);
}

impl Lied {
    /// The leader receives the peer's response, which acknowledges `index`. Returns the class and the entry count of each resulting append.
    fn appends_after(&mut self, kind: MessageType, index: Index) -> Vec<(Class, usize)> {
        let (me, peer) = (self.node.me(), MemberId::of([2; 16]));
        let mut response = Message::default();
        response.set_msg_type(kind);
        (response.term, response.index) = (self.node.view(GROUP).unwrap().term.0, index.0);
        let mut batch = RaftBatch::new(Class::Control);
        batch.add(GROUP, &response);
        self.node.receive(peer, &batch.finish().unwrap().to_bytes(), self.now).unwrap();
        let mut appends = Vec::new();
        for (_, sent) in self.node.turn(self.now).sends {
            let Ok(PeerMessage::Raft(messages)) = wire::decode(&sent.to_bytes(), me, peer) else { continue };
            let sent_appends = messages.iter().filter(|(_, message)| message.get_msg_type() == MessageType::MsgAppend);
            appends.extend(sent_appends.map(|(_, append)| (sent.class, append.entries.len())));
        }
        appends
    }
}

#[test]
fn an_entry_in_transit_is_neither_overtaken_nor_sent_again_unless_it_was_lost() {
    use MessageType::{MsgAppendResponse, MsgHeartbeatResponse};
    let mut leader = Lied::new(1);
    leader.elect();
    let matched = leader.node.view(GROUP).unwrap().last;
    leader.hear_acknowledgements(matched);
    leader.node.propose(GROUP, Bytes::from_static(b"large")).unwrap();
    leader.node.turn(leader.now);
    assert_eq!(leader.appends_after(MsgHeartbeatResponse, Index(0)), [(Class::Append, 0)]);

    leader.node.link_up(MemberId::of([2; 16]), leader.now);
    assert_eq!(leader.appends_after(MsgHeartbeatResponse, Index(0)), [(Class::Append, 1)]);
    assert_eq!(leader.appends_after(MsgHeartbeatResponse, Index(0)), [(Class::Append, 0)]);
    assert_eq!(leader.appends_after(MsgAppendResponse, matched), [(Class::Append, 1)]);
}

#[test]
fn snapshot_pieces_are_not_sent_again_while_they_are_queued() {
    let Lied { mut node, now, .. } = Lied::new(1);
    let peer = MemberId::of([2; 16]);
    let snapshot = SnapshotId { index: Index(1), term: Term(1), maker: node.me() };
    let sending = transfer::Sending {
        is_leader_reassigned: false,
        snapshot,
        term: 1,
        contents: raft::eraftpb::Snapshot::default(),
        accepted: true,
        have: None,
        sent: transfer::WINDOW_BYTES,
        stored: 0,
        piece_requested: false,
        finished: false,
        active_at: now,
        sent_at: now,
    };
    node.transfers.sending.insert((GROUP, peer), sending);
    for (backlog, is_resent) in [(transfer::PIECE_BYTES, false), (0, true)] {
        node.set_snapshot_backlog(peer, backlog);
        let accept = SnapshotMessage::Accept { snapshot, offset: 0, have: Bytes::new() };
        node.receive_decoded(peer, PeerMessage::Snapshot(GROUP, accept), now);
        let is_wanted = node.outputs.events.iter().any(|(_, event)| matches!(event, Event::PieceWanted { .. }));
        assert_eq!(is_wanted, is_resent);
    }
}

impl Lied {
    /// A member offers a snapshot of entry 4 as the leader of `term`. Returns whether a transfer is open afterwards.
    fn receive_offer(&mut self, maker: u8, term: u64) -> bool {
        let snapshot = SnapshotId { index: Index(4), term: Term(2), maker: MemberId::of([maker; 16]) };
        let configuration = self.node.view(GROUP).unwrap().configuration;
        let offer = SnapshotMessage::Offer { snapshot, term, configuration, configured_at: 1 };
        self.node.receive_decoded(snapshot.maker, PeerMessage::Snapshot(GROUP, offer), self.now);
        self.is_receiving()
    }

    fn is_receiving(&self) -> bool {
        self.node.transfers.receiving.contains_key(&GROUP)
    }
}

#[test]
fn a_transfer_ends_when_the_log_reaches_its_index() {
    let mut follower = Lied::follower(3);
    assert!(follower.receive_offer(2, 2));
    follower.hear_append(2, (3, 2), 4);
    follower.node.poll_transfers(follower.now);
    assert!(!follower.is_receiving());
}

#[test]
fn a_former_leader_has_no_transfer() {
    let mut follower = Lied::follower(3);
    assert!(follower.receive_offer(3, 2));
    follower.hear_append(3, (3, 2), 3);
    assert!(!follower.is_receiving(), "the new leader ends the transfer");
    assert!(!follower.receive_offer(3, 2), "a late offer is refused");
}

#[test]
fn an_idle_leader_renews_its_lease_without_wake_ups_between_ticks() {
    let mut lied = Lied::new(1);
    lied.elect();
    assert!(lied.led);
    let mut renewals = 0;
    for _ in 0..10 {
        let previous = std::mem::replace(&mut lied.now, lied.node.deadline());
        assert_eq!(lied.now - previous, Config::default().tick);
        lied.node.tick(lied.now);
        let sends = lied.node.turn(lied.now).sends;
        let is_raft = |sent: &Outgoing| {
            matches!(wire::decode(&sent.to_bytes(), lied.node.me(), MemberId::of([2; 16])), Ok(PeerMessage::Raft(_)))
        };
        renewals += usize::from(sends.iter().any(|(_, sent)| is_raft(sent)));
    }
    assert_eq!(renewals, 10);
}
