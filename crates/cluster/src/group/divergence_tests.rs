//! Acknowledgements and pre-votes between members whose committed logs differ.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use raft::eraftpb::{EntryType, Message, MessageType};
use raft::{CAMPAIGN_PRE_ELECTION, INVALID_ID, StateRole};
use storage::{Entry, GroupId, Identity, Index, Log, LogOptions, Operation, SimFs, Submission, Term, Ticket};

use super::{Group, Output, Position, TermStart, make_snapshot, raft_entry, replay_tests::Ignored};
use crate::event::{Event, Fault, SnapshotId};
use crate::{Config, Configuration, GroupStart, MemberId, PROPOSED_TAG};

const LEADER: u8 = 1;
const FOLLOWER: u8 = 2;
/// The term of the leader. All stored entries have term 1.
const TERM: u64 = 2;

fn id(node: u8) -> MemberId {
    MemberId::of([node; 16])
}

fn voters() -> Configuration {
    Configuration::of_voters([1, 2, 3].map(id))
}

struct Member {
    group: Group,
    out: Output,
    _writer: storage::Writer,
}

impl Member {
    /// A member that has committed the entries up to `last`.
    fn open(node: u8, last: u64, is_compacted: bool) -> Self {
        let options = LogOptions { file_bytes: 1 << 20, reserve_bytes: 16 << 10, ..LogOptions::default() };
        let (fs, identity) = (Arc::new(SimFs::new(1)), Identity { node: [node; 16], cluster: [0; 16] });
        let (log, mut writer, _) = Log::open(fs, "log".as_ref(), identity, options, Arc::new(Ignored)).unwrap();
        let append = |index| {
            let (index, term, payload) = (Index(index), Term(1), Bytes::from_static(b"entry"));
            Operation::Append(Entry::new(index, term, PROPOSED_TAG, payload))
        };
        let (group, operations) = (GroupId(1), (1..=last).map(append).collect());
        log.submit(Submission { group, ticket: Ticket(1), critical: false, lazy: false, operations });
        writer.turn();
        let (applied, bootstrap) = (Index(if is_compacted { last } else { 0 }), Some(voters()));
        let start = GroupStart { group, applied, bootstrap, accept_damage: false, force_sole_voter: false };
        let config = Arc::new(Config::default());
        let group = Group::open(id(node), &config, &Arc::default(), &log, &start, Duration::ZERO).unwrap();
        Self { group, out: Output::default(), _writer: writer }
    }

    /// A leader whose term starts at index 11.
    fn leader() -> Self {
        let mut leader = Self::open(LEADER, 10, false);
        leader.group.raft.raft.become_candidate();
        leader.group.raft.raft.become_leader();
        assert_eq!((leader.group.term(), leader.group.last()), (TERM, 11));
        leader
    }

    /// Returns the messages that the member sends in response.
    fn receive(&mut self, messages: impl IntoIterator<Item = Message>) -> Vec<Message> {
        for message in messages {
            self.group.receive(message, Duration::ZERO, &mut self.out);
        }
        std::mem::take(&mut self.group.raft.raft.msgs)
    }

    fn acknowledged(&mut self, append: Message) -> Vec<u64> {
        self.receive([append]).iter().filter(|response| !response.reject).map(|response| response.index).collect()
    }

    fn has_diverged(&self) -> bool {
        self.out.events.iter().any(|event| matches!(event, Event::Failed(Fault::Diverged { .. })))
    }
}

fn message(kind: MessageType, from: u8, to: u8) -> Message {
    let mut message = Message::default();
    message.set_msg_type(kind);
    (message.from, message.to, message.term) = (id(from).raw(), id(to).raw(), TERM);
    message
}

/// An append of entries with these terms, after an entry of term 1.
fn append(index: u64, terms: &[u64]) -> Message {
    let mut append = message(MessageType::MsgAppend, LEADER, FOLLOWER);
    (append.index, append.log_term, append.commit) = (index, 1, index);
    for (term, index) in terms.iter().zip(index + 1..) {
        append.entries.push(raft_entry(index, *term, EntryType::EntryNormal, Bytes::new()));
    }
    append
}

fn response(kind: MessageType, index: u64) -> Message {
    let mut response = message(kind, FOLLOWER, LEADER);
    (response.index, response.commit) = (index, index);
    response
}

#[test]
fn a_follower_with_a_longer_history_stops_under_an_idle_leader() {
    for is_compacted in [false, true] {
        let (mut leader, mut follower) = (Member::leader(), Member::open(FOLLOWER, 40, is_compacted));
        let responses = follower.receive([append(10, &[])]);
        assert_eq!(Vec::from_iter(responses.iter().map(|it| (it.index, it.commit))), [(10, 10)]);
        assert!(follower.receive(leader.receive(responses)).is_empty());
        assert!(follower.has_diverged());
        assert_eq!(leader.group.matched(id(FOLLOWER)), Some(10));
    }
}

#[test]
fn stale_appends_and_a_lower_commit_index_do_not_stop_a_healthy_follower() {
    for is_compacted in [false, true] {
        let mut follower = Member::open(FOLLOWER, 40, is_compacted);
        assert_eq!(follower.acknowledged(append(10, &[1, 1])), [12]);
        assert_eq!(follower.acknowledged(append(39, &[1, TERM])), [40]);
        assert_eq!(follower.acknowledged(append(40, &[TERM])), [41]);
        // The entry of the leader's term verifies the whole log.
        assert_eq!(follower.acknowledged(append(10, &[])), [40]);
        assert!(!follower.group.is_failed());
    }
}

#[test]
fn a_follower_matches_its_leader_only_with_an_entry_of_that_term() {
    for (index, is_healthy) in [(40, true), (10, false)] {
        let mut follower = Member::open(FOLLOWER, 40, false);
        follower.receive([message(MessageType::MsgHeartbeat, LEADER, FOLLOWER)]);
        assert!(!follower.group.matches_leader());
        follower.receive([append(index, &[TERM])]);
        assert_eq!(follower.group.matches_leader(), is_healthy);
    }
    // The conflict stops this follower before it adopts the leader's term.
    let mut follower = Member::open(FOLLOWER, 40, false);
    follower.group.raft.raft.become_follower(1, id(LEADER).raw());
    follower.receive([append(10, &[TERM])]);
    assert!(follower.has_diverged() && !follower.group.matches_leader());
}

#[test]
fn a_snapshot_below_the_commit_index_does_not_acknowledge_the_commit_index() {
    let mut follower = Member::open(FOLLOWER, 40, false);
    follower.receive([message(MessageType::MsgHeartbeat, LEADER, FOLLOWER)]);
    let snapshot = SnapshotId { index: Index(10), term: Term(1), maker: id(LEADER) };
    assert!(!follower.group.install(snapshot, TERM, make_snapshot(10, 1, &voters(), 1)));
    assert!(follower.group.raft.raft.msgs.is_empty());
}

#[test]
fn a_leader_ignores_and_probes_a_diverged_follower_of_an_earlier_release() {
    let mut leader = Member::leader();
    assert!(leader.receive([response(MessageType::MsgAppendResponse, 11)]).is_empty());
    assert_eq!(leader.group.matched(id(FOLLOWER)), Some(0));
    for commit in [11, 40] {
        let mut follower = Member::open(FOLLOWER, commit, false);
        follower.receive(leader.receive([response(MessageType::MsgHeartbeatResponse, commit)]));
        assert!(follower.has_diverged());
    }
}

#[test]
fn a_new_leader_accepts_a_higher_commit_index_of_an_earlier_term() {
    let mut leader = Member::leader();
    leader.group.raft.raft.raft_log.committed = 5;
    leader.receive([response(MessageType::MsgAppendResponse, 10)]);
    assert_eq!(leader.group.matched(id(FOLLOWER)), Some(10));
}

#[test]
fn a_candidate_ignores_the_pre_vote_of_a_voter_whose_committed_entry_it_lacks() {
    use StateRole::{Candidate, PreCandidate};
    for (last, is_compacted, voter_commit, role) in [
        (40, false, 11, PreCandidate),
        (40, true, 11, PreCandidate),
        (10, false, 11, PreCandidate),
        (40, false, 10, Candidate),
        (40, true, 10, Candidate),
    ] {
        let (mut voter, mut candidate) = (Member::leader(), Member::open(FOLLOWER, last, is_compacted));
        voter.group.raft.raft.raft_log.committed = voter_commit;
        voter.group.step_down();
        let raft = &mut candidate.group.raft.raft;
        raft.become_follower(TERM + 1, INVALID_ID);
        raft.campaign(CAMPAIGN_PRE_ELECTION);
        let mut request = raft.msgs.drain(..).find(|request| request.to == id(LEADER).raw()).unwrap();
        // The candidate's log ends in a later term than the voter's, and it has committed that entry.
        (request.log_term, request.commit_term) = (TERM + 1, if last > 11 { TERM + 1 } else { 1 });
        let responses = voter.receive([request]);
        assert_eq!(Vec::from_iter(responses.iter().map(|response| response.reject)), [false]);
        candidate.receive(responses);
        assert_eq!(candidate.group.raft.raft.state, role, "{last} {is_compacted} {voter_commit}");
    }
}

#[test]
fn a_compacted_entry_is_compared_with_the_term_before_a_later_term_start() {
    for (previous_term, term, may_have) in [(1, 1, true), (1, 2, false), (0, 2, true)] {
        let mut member = Member::open(FOLLOWER, 40, true);
        member.group.raft.mut_store().restart(40, 3);
        member.group.add_term_start(TermStart { index: Index(20), term: Term(3), previous_term: Term(previous_term) });
        assert_eq!(member.group.may_have(Position { index: 11, min_term: term, max_term: term }), may_have);
    }
}

#[test]
fn a_member_that_has_kept_running_skips_terms_once_after_the_restart_of_a_peer() {
    let mut member = Member::open(FOLLOWER, 10, false);
    (member.group.inherited, member.group.follows_restart) = (None, false);
    let mut step_of_next_term = |has_peer_restarted| {
        if has_peer_restarted {
            member.group.peer_restarted();
        }
        let before = member.group.term();
        member.group.raft.raft.become_candidate();
        member.group.after_raft();
        member.group.term() - before
    };
    assert_eq!(
        [false, true, false].map(|has_peer_restarted| step_of_next_term(has_peer_restarted) > 1),
        [false, true, false]
    );
}

#[test]
fn the_start_of_another_history_outlasts_many_elections_and_a_catch_up() {
    const LEADER_TERM: u64 = 1000;
    let mut leader = Member::open(LEADER, 500, true);
    leader.group.raft.mut_store().restart(500, 900);
    // The restored nodes skipped to term 700 at index 11, and then held 200 ordinary elections.
    for number in 0..=200 {
        let (term, previous_term) = (Term(700 + number), Term(if number == 0 { 1 } else { 699 + number }));
        leader.group.add_term_start(TermStart { index: Index(11 + number), term, previous_term });
    }
    assert_eq!(leader.group.term_starts().len(), 65);
    let mut newcomer = Member::open(3, 10, false);
    newcomer.receive(leader.group.probes(id(3), LEADER_TERM));
    let snapshot = SnapshotId { index: Index(500), term: Term(900), maker: id(LEADER) };
    assert!(newcomer.group.install(snapshot, LEADER_TERM, make_snapshot(500, 900, &voters(), 1)));
    assert_eq!(newcomer.group.term_starts(), leader.group.term_starts());

    let mut late = Member::open(FOLLOWER, 40, false);
    late.receive(newcomer.group.probes(id(FOLLOWER), LEADER_TERM));
    assert!(late.has_diverged());
}

#[test]
fn a_history_with_lower_terms_conflicts_before_and_after_the_compacted_log() {
    // This log has term 1 up to index 19, and then term 500 up to index 40.
    for (index, term, has_diverged) in
        [(19, 1, false), (25, 500, false), (60, 500, false), (25, 300, true), (60, 300, true)]
    {
        let mut member = Member::open(FOLLOWER, 40, true);
        member.group.raft.mut_store().restart(40, 500);
        member.group.add_term_start(TermStart { index: Index(20), term: Term(500), previous_term: Term(1) });
        member.receive([Message { term: 1000, log_term: term, commit: 0, ..append(index, &[]) }]);
        assert_eq!(member.has_diverged(), has_diverged, "{index} {term}");
    }
}

#[test]
fn term_starts_from_before_an_accepted_corruption_are_dropped() {
    let start =
        |index, term, previous| TermStart { index: Index(index), term: Term(term), previous_term: Term(previous) };
    let mut member = Member::open(FOLLOWER, 40, true);
    member.group.add_term_start(start(10, 600, 1));
    assert_eq!(member.group.term_starts(), []);
    // The log has since been compacted in a later term.
    member.group.raft.mut_store().restart(40, 900);
    [start(10, 600, 1), start(30, 900, 4)].into_iter().for_each(|it| member.group.add_term_start(it));
    assert_eq!(member.group.term_starts(), [start(30, 900, 4)]);
}
