//! Closing and reopening a group among three nodes.

use storage::{Completion, Identity, LogOptions, SimFs, Writer};

use super::{tests::Reports, *};
use crate::has_tombstone;

pub(super) const GROUP: GroupId = GroupId(0);

pub(super) fn member(host: usize) -> MemberId {
    MemberId::of([host as u8 + 1; 16])
}

fn start(bootstrap: Option<Configuration>) -> GroupStart {
    GroupStart { group: GROUP, applied: Index(0), bootstrap, accept_damage: false, force_sole_voter: false }
}

/// Fully connected nodes with one group.
pub(super) struct Cluster {
    pub(super) nodes: Vec<Node>,
    disks: Vec<(Writer, Arc<Reports>)>,
    pub(super) now: Duration,
    /// No node can store a snapshot.
    is_disk_full: bool,
    /// This node neither runs nor receives messages.
    pub(super) stopped: Option<MemberId>,
    /// The writes of this node do not complete.
    pub(super) frozen_disk: Option<MemberId>,
    /// A node, and the round trip of its connections.
    pub(super) latency: Option<(MemberId, Duration)>,
    /// The delayed messages, each with its arrival time, sender and receiver.
    in_flight: Vec<(Duration, MemberId, MemberId, Bytes)>,
}

impl Cluster {
    /// Three nodes. Node 0 leads, and node 2 leaves and returns.
    fn new() -> Self {
        let mut cluster = Self::with_voters(3);
        cluster.resize(3);
        cluster
    }

    /// The nodes have no leader until the first [`Self::run`].
    pub(super) fn with_voters(count: usize) -> Self {
        Self::with_config(count, &Config::default())
    }

    pub(super) fn with_config(count: usize, config: &Config) -> Self {
        let open = |host| {
            let reports = Arc::new(Reports::default());
            let options = LogOptions { file_bytes: 1 << 20, reserve_bytes: 16 << 10, ..LogOptions::default() };
            let (fs, identity) = (Arc::new(SimFs::new(1)), Identity { node: [1; 16], cluster: [0; 16] });
            let completion = Arc::clone(&reports) as Arc<dyn Completion>;
            let (log, writer, _) = Log::open(fs, "log".as_ref(), identity, options, completion).unwrap();
            let starts = [start(Some(Configuration::of_voters((0..count).map(member))))];
            let mut node = Node::open(member(host), config.clone(), log, &starts, Duration::ZERO).unwrap();
            (0..count).filter(|peer| *peer != host).for_each(|peer| node.link_up(member(peer), Duration::ZERO));
            (node, (writer, reports))
        };
        let (nodes, disks) = (0..count).map(open).unzip();
        Self {
            nodes,
            disks,
            now: Duration::ZERO,
            is_disk_full: false,
            stopped: None,
            frozen_disk: None,
            latency: None,
            in_flight: Vec::new(),
        }
    }

    fn sync(&mut self, host: usize) {
        let (writer, reports) = &mut self.disks[host];
        writer.turn();
        for (group, up_to, placed) in reports.0.lock().unwrap().drain(..) {
            self.nodes[host].written(group, up_to, &placed, self.now);
        }
    }

    pub(super) fn step(&mut self, host: usize) {
        if self.stopped == Some(member(host)) {
            return;
        }
        if self.frozen_disk != Some(member(host)) {
            self.sync(host);
        }
        let (node, now) = (&mut self.nodes[host], self.now);
        node.tick(now);
        let Outputs { sends, events, fetches, .. } = node.turn(now);
        for (group, fetch) in fetches {
            node.fetched(group, fetch.from, node.log.entries(group, fetch.from, fetch.max_bytes));
        }
        for (group, event) in events {
            match event {
                Event::Committed { up_to, .. } => node.applied(group, up_to),
                Event::SnapshotWanted => _ = node.offer_snapshot(group, node.view(group).unwrap().applied, now),
                Event::SnapshotOffered { snapshot } => node.accept_snapshot(group, snapshot, 0, Bytes::new(), now),
                Event::PieceWanted { to, snapshot, .. } => {
                    node.snapshot_piece(group, to, snapshot, 0, "x".into(), true)
                }
                Event::SnapshotPiece { .. } if self.is_disk_full => {}
                Event::SnapshotPiece { snapshot, .. } => node.snapshot_stored(group, snapshot, 1, now),
                Event::Failed(fault) => panic!("{fault}"),
                _ => {}
            }
        }
        for (to, message) in sends {
            if self.stopped == Some(to) {
                continue;
            }
            let latency = self.latency.filter(|(slow, _)| [member(host), to].contains(slow));
            let delay = latency.map_or(Duration::ZERO, |(_, round_trip)| round_trip / 2);
            self.in_flight.push((now + delay, member(host), to, message.to_bytes()));
        }
        for (_, from, to, bytes) in self.in_flight.extract_if(.., |message| message.0 <= now) {
            let receiver = self.nodes.iter_mut().find(|node| node.me == to).unwrap();
            receiver.receive(from, &bytes, now).unwrap();
        }
    }

    /// Simulates three seconds.
    pub(super) fn run(&mut self) {
        self.run_for(3);
    }

    /// Simulates this many seconds.
    pub(super) fn run_for(&mut self, seconds: u32) {
        self.run_steps(seconds * 100);
    }

    /// Simulates this many steps of ten milliseconds.
    pub(super) fn run_steps(&mut self, steps: u32) {
        for _ in 0..steps {
            self.now += Duration::from_millis(10);
            (0..self.nodes.len()).for_each(|host| self.step(host));
        }
    }

    /// Makes the first nodes the only members, within three simulated seconds.
    pub(super) fn resize(&mut self, voters: usize) {
        let voters: Vec<_> = (0..voters).map(member).collect();
        self.nodes[0].set_members(GROUP, voters.clone(), Vec::new());
        self.run();
        let view = self.nodes[0].view(GROUP).unwrap();
        assert!(view.leading && view.configuration.voters == voters, "{view:?}");
    }

    fn remove(&mut self) -> (AckMark, Removal) {
        assert_eq!(self.nodes[0].removal_of(GROUP, member(2)), None);
        self.resize(2);
        assert_eq!(self.nodes[1].removal_of(GROUP, member(2)), None, "only the leader confirms");
        (self.nodes[2].ack_mark(GROUP).unwrap(), self.nodes[0].removal_of(GROUP, member(2)).unwrap())
    }

    fn close_and_reopen(&mut self) -> Removal {
        let (mark, removal) = self.remove();
        let tombstone = self.nodes[2].close_group(GROUP, mark, removal).unwrap();
        self.nodes[2].log.submit(tombstone.submission());
        self.sync(2);
        assert!(has_tombstone(&self.nodes[2].log, GROUP));
        self.nodes[2].open_group(&start(None), self.now).unwrap();
        removal
    }
}

#[test]
fn a_confirmation_is_void_after_the_node_is_added_again() {
    let mut cluster = Cluster::new();
    let (mark, removal) = cluster.remove();
    cluster.resize(3);
    let removal = Removal { index: cluster.nodes[0].view(GROUP).unwrap().committed, ..removal };
    assert!(cluster.nodes[2].close_group(GROUP, mark, removal).is_none());
}

#[test]
fn a_removed_member_with_a_later_term_closes_and_can_be_added_again() {
    let mut cluster = Cluster::new();
    let (_, removal) = cluster.remove();
    let mut request = Message::default();
    request.set_msg_type(MessageType::MsgRequestVote);
    (request.from, request.to, request.term) = (member(1).raw(), member(2).raw(), removal.term.0 + 100);
    (request.index, request.log_term) = (removal.index.0, removal.term.0);
    cluster.run();
    let now = cluster.now;
    cluster.nodes[2].with_group(GROUP, |group, out| group.receive(request, now, out));
    cluster.run();
    let term = cluster.nodes[2].view(GROUP).unwrap().term;
    assert!(term > cluster.nodes[0].view(GROUP).unwrap().term);

    let mark = cluster.nodes[2].ack_mark(GROUP).unwrap();
    let tombstone = cluster.nodes[2].close_group(GROUP, mark, removal).unwrap();
    cluster.nodes[2].log.submit(tombstone.submission());
    cluster.sync(2);
    cluster.nodes[2].open_group(&start(None), cluster.now).unwrap();
    assert_eq!(cluster.nodes[2].view(GROUP).unwrap().term, term);
    let voters = Vec::from_iter((0..3).map(member));
    cluster.nodes.iter_mut().for_each(|node| node.set_members(GROUP, voters.clone(), Vec::new()));
    cluster.run_for(20);
    assert_eq!(cluster.nodes[2].view(GROUP).unwrap().configuration.voters, voters);
}

#[test]
fn a_tombstone_keeps_its_term_and_does_not_vote() {
    let mut cluster = Cluster::new();
    let removal = cluster.close_and_reopen();
    let mut request = Message::default();
    request.set_msg_type(MessageType::MsgRequestVote);
    (request.from, request.to) = (member(1).raw(), member(2).raw());
    (request.term, request.index, request.log_term) = (removal.term.0 + 1, 1, 1);
    let later = cluster.now + Duration::from_secs(60);
    cluster.nodes[2].receive_decoded(member(1), PeerMessage::Raft(vec![(GROUP, request)]), later);
    let view = cluster.nodes[2].view(GROUP).unwrap();
    assert_eq!((view.term, view.last), (removal.term, Index(0)));
}

#[test]
fn a_node_returns_only_through_a_snapshot_from_after_its_removal() {
    let mut cluster = Cluster::new();
    let before_removal = cluster.nodes[0].view(GROUP).unwrap().applied;
    let removal = cluster.close_and_reopen();
    cluster.nodes[0].offer_snapshot(GROUP, before_removal, cluster.now).unwrap();
    cluster.resize(3);
    assert!(cluster.nodes[2].view(GROUP).unwrap().compacted >= removal.index);
    assert!(!has_tombstone(&cluster.nodes[2].log, GROUP));
}

#[test]
fn a_node_that_restarts_during_its_catch_up_takes_over_the_term_starts() {
    let mut cluster = Cluster::new();
    cluster.close_and_reopen();
    let starts = cluster.nodes[0].record_term_starts();
    assert!(!starts.is_empty());
    cluster.is_disk_full = true;
    cluster.nodes[0].set_members(GROUP, vec![member(0), member(1)], vec![member(2)]);
    cluster.run();

    let (log, now) = (cluster.nodes[2].log.clone(), cluster.now);
    cluster.nodes[2] = Node::open(member(2), Config::default(), log, &[start(None)], now).unwrap();
    for peer in 0..2 {
        cluster.nodes[peer].link_down(member(2), true, now);
        cluster.nodes[peer].link_up(member(2), now);
        cluster.nodes[2].link_up(member(peer), now);
    }
    cluster.is_disk_full = false;
    cluster.run();
    assert!(!has_tombstone(&cluster.nodes[2].log, GROUP));
    assert_eq!(cluster.nodes[2].record_term_starts(), starts);
}

#[test]
fn a_snapshot_is_abandoned_for_compaction_unless_a_majority_needs_its_receiver() {
    let mut cluster = Cluster::new();
    cluster.close_and_reopen();
    cluster.is_disk_full = true;
    cluster.nodes[0].set_members(GROUP, vec![member(0), member(1)], vec![member(2)]);
    cluster.run();
    let leader = &mut cluster.nodes[0];
    let offered = leader.transfers.offers[&GROUP].snapshot.index;
    leader.abandon_outdated_snapshot(GROUP, offered);
    leader.link_down(member(1), false, cluster.now);
    leader.abandon_outdated_snapshot(GROUP, offered.next());
    assert!(!leader.transfers.offers.is_empty());
    leader.link_up(member(1), cluster.now);
    leader.abandon_outdated_snapshot(GROUP, offered.next());
    assert!(leader.transfers.offers.is_empty());
}

#[test]
fn leader_balancing_waits_for_a_snapshot_transfer_unless_the_leader_is_reassigned() {
    let mut cluster = Cluster::new();
    cluster.close_and_reopen();
    cluster.is_disk_full = true;
    cluster.nodes[1].drain();
    cluster.nodes.iter_mut().for_each(|node| node.set_preferred_leader(GROUP, member(1)));
    cluster.nodes[0].set_members(GROUP, vec![member(0), member(1)], vec![member(2)]);
    cluster.run_for(5);
    cluster.nodes[1].revive();
    cluster.run_for(9);
    assert!(cluster.nodes[0].view(GROUP).unwrap().leading);
    [0, 1].into_iter().for_each(|host| cluster.nodes[0].set_preferred_leader(GROUP, member(host)));
    cluster.run();
    assert!(cluster.nodes[1].view(GROUP).unwrap().leading);
}

#[test]
fn a_shrunk_node_does_not_keep_its_vote_in_place_of_a_voter_that_is_down() {
    let mut cluster = Cluster::with_voters(5);
    cluster.run();
    cluster.stopped = Some(member(2));
    cluster.run_for(9);
    for node in &mut cluster.nodes {
        node.set_shrunk(BTreeSet::from([member(3)]));
        node.set_members(GROUP, (0..3).map(member).collect(), (0..5).map(member).collect());
    }
    cluster.run_for(9);
    assert_eq!(cluster.nodes[0].view(GROUP).unwrap().configuration.voters, [0, 1, 4].map(member));
}

#[test]
fn a_move_keeps_its_source_while_another_voter_is_down() {
    let mut cluster = Cluster::with_voters(4);
    cluster.run();
    cluster.stopped = Some(member(2));
    cluster.run_for(9);
    for node in &mut cluster.nodes {
        node.set_members(GROUP, (0..3).map(member).collect(), (0..3).map(member).collect());
    }
    let members = |cluster: &mut Cluster| {
        cluster.run_for(9);
        let Configuration { voters, learners, .. } = cluster.nodes[0].view(GROUP).unwrap().configuration;
        (voters, learners)
    };
    assert_eq!(members(&mut cluster), ([0, 1, 3].map(member).into(), vec![member(2)]));
    cluster.stopped = None;
    assert_eq!(members(&mut cluster), ([0, 1, 2].map(member).into(), Vec::new()));
}

#[test]
fn restarted_members_that_have_missed_a_move_elect_no_leader() {
    let placed =
        |hosts: [usize; 3]| AssignedReplicas { possible: hosts.map(member).into(), settled: hosts.map(member).into() };
    for (assigned, is_current) in
        [(placed([0, 1, 2]), true), (placed([0, 1, 3]), false), (AssignedReplicas::default(), false)]
    {
        let mut cluster = Cluster::new();
        for (host, node) in cluster.nodes.iter_mut().enumerate() {
            *node = Node::open(member(host), Config::default(), node.log.clone(), &[start(None)], cluster.now).unwrap();
            (0..3).filter(|peer| *peer != host).for_each(|peer| node.link_up(member(peer), cluster.now));
            node.set_assigned_replicas(GROUP, Some(assigned.clone()));
        }
        (0..3).for_each(|_| cluster.run());
        assert_eq!(cluster.nodes.iter().any(|node| node.view(GROUP).unwrap().leading), is_current, "{assigned:?}");
    }
}

#[test]
fn a_voter_that_has_missed_a_move_does_not_delay_the_first_election() {
    let mut cluster = Cluster::with_voters(4);
    cluster.nodes.iter_mut().for_each(|node| node.set_preferred_leader(GROUP, member(0)));
    cluster.run();
    cluster.resize(3);
    // The replica of node 2 moves to node 3 while node 1 is stopped.
    cluster.stopped = Some(member(1));
    let voters = [0, 1, 3];
    cluster.nodes[0].set_members(GROUP, voters.map(member).into(), Vec::new());
    cluster.run();
    assert!(cluster.nodes[0].removal_of(GROUP, member(2)).is_some());
    // A node that has deleted its replica sends no reports.
    cluster.stopped = Some(member(2));
    for host in voters {
        let (node, now) = (&mut cluster.nodes[host], cluster.now);
        *node = Node::open(member(host), Config::default(), node.log.clone(), &[start(None)], now).unwrap();
        voters.into_iter().filter(|peer| *peer != host).for_each(|peer| node.link_up(member(peer), now));
        node.await_voters(Some(StartRisk::Restart));
    }
    assert_eq!(cluster.nodes[1].awaited_voters().unwrap().absent, [member(0), member(2)]);
    (0..3).for_each(|_| cluster.run());
    for host in voters {
        assert!(cluster.nodes[host].view(GROUP).unwrap().leader.is_some(), "node {host}");
        assert_eq!(cluster.nodes[host].awaited_voters(), None, "node {host}");
    }
}

/// Node 2 is a learner with this round trip, and is to become a voter while the leader commits `entries` of `bytes` each every 10 ms.
fn is_promoted_under_load(round_trip: Duration, entries: usize, bytes: usize) -> bool {
    let mut cluster = Cluster::new();
    cluster.nodes[0].set_members(GROUP, vec![member(0), member(1)], vec![member(2)]);
    cluster.run();
    cluster.latency = Some((member(2), round_trip));
    for step in 0..600 {
        if step == 300 {
            cluster.nodes[0].set_members(GROUP, (0..3).map(member).collect(), Vec::new());
        }
        (0..entries).for_each(|_| _ = cluster.nodes[0].propose(GROUP, vec![0; bytes].into()).unwrap());
        cluster.now += Duration::from_millis(10);
        (0..3).for_each(|host| cluster.step(host));
    }
    cluster.nodes[0].view(GROUP).unwrap().configuration.voters.contains(&member(2))
}

#[test]
fn a_learner_that_lacks_few_large_entries_is_not_promoted() {
    assert!(!is_promoted_under_load(Duration::from_millis(1600), 1, 4 << 10));
    assert!(is_promoted_under_load(Duration::from_millis(1600), 1, 100), "a long round trip alone is no obstacle");
}

#[test]
fn a_learner_that_lacks_only_recent_entries_is_promoted() {
    assert!(is_promoted_under_load(Duration::from_millis(600), 1, 16 << 10));
    assert!(is_promoted_under_load(Duration::from_millis(140), 40, 100));
}

#[test]
fn silent_links_are_no_majority() {
    let mut cluster = Cluster::new();
    assert!(!cluster.nodes[0].is_cut_off(GROUP));
    cluster.nodes[0].tick(cluster.now + Duration::from_secs(2));
    assert!(cluster.nodes[0].is_cut_off(GROUP));
}

#[test]
fn the_wait_for_former_voters_can_time_out_beside_a_newer_candidate() {
    let mut cluster = Cluster::new();
    let (node, now) = (&mut cluster.nodes[1], cluster.now);
    *node = Node::open(member(1), Config::default(), node.log.clone(), &[start(None)], now).unwrap();
    node.await_voters(Some(StartRisk::Restart));
    let GroupView { term: Term(term), last: Index(last), .. } = node.view(GROUP).unwrap();
    // The first request is only a learner's report.
    for commit in [0, last + 2] {
        let mut request = Message::default();
        request.set_msg_type(MessageType::MsgRequestPreVote);
        (request.from, request.to, request.term) = (member(3).raw(), member(1).raw(), term + 1);
        (request.log_term, request.index, request.commit) = (term, last + 2, commit);
        node.with_group(GROUP, |group, out| group.receive(request, now, out));
        assert_eq!(node.awaited_voters().unwrap().has_majority, commit > 0);
    }
}

#[test]
fn a_fenced_member_keeps_its_log_until_it_installs_a_snapshot_of_the_new_epoch() {
    let mut cluster = Cluster::new();
    cluster.nodes.iter_mut().for_each(|node| node.fence(GROUP, 1));
    cluster.run();
    let last = cluster.nodes[2].last_position(GROUP).unwrap();
    assert!(cluster.nodes[0].found_epoch(GROUP, cluster.now).unwrap());
    cluster.nodes[0].set_members(GROUP, vec![member(0)], vec![member(2)]);
    cluster.run();

    let founder = &cluster.nodes[0];
    let GroupView { configuration, configured_at, applied, .. } = founder.view(GROUP).unwrap();
    let beyond = crate::Position { index: last.index + 1, ..last };
    assert!(founder.has_committed_entry(GROUP, last) && !founder.has_committed_entry(GROUP, beyond));

    let members = crate::EpochMembers { epoch: 1, configuration, configured_at };
    assert!(!cluster.nodes[1].join_epoch(GROUP, &members, last, cluster.now).unwrap(), "it is not a learner");
    assert!(!cluster.nodes[2].join_epoch(GROUP, &members, beyond, cluster.now).unwrap());
    assert!(cluster.nodes[2].join_epoch(GROUP, &members, last, cluster.now).unwrap());
    assert_eq!(cluster.nodes[2].last_position(GROUP), Some(last));
    cluster.run();
    let view = cluster.nodes[2].view(GROUP).unwrap();
    assert!(view.compacted >= applied && view.leader == Some(member(0)), "{view:?}");
    assert_eq!(view.configuration, members.configuration);

    let founder = &mut cluster.nodes[0];
    founder.record_term_starts();
    assert_eq!(founder.compact(GROUP, applied, cluster.now), applied);
    assert!(founder.has_committed_entry(GROUP, last), "the proof outlasts a compaction");
}

#[test]
fn a_founder_proves_an_entry_that_it_compacted_before_the_recovery() {
    let mut cluster = Cluster::new();
    let last = cluster.nodes[2].last_position(GROUP).unwrap();
    cluster.stopped = Some(member(2));
    assert!(cluster.nodes[0].transfer_leader(GROUP, member(1)));
    cluster.run();
    let founder = &mut cluster.nodes[1];
    let applied = founder.view(GROUP).unwrap().applied;
    founder.link_down(member(2), true, cluster.now);
    founder.record_term_starts();
    assert!(applied.0 > last.index && founder.compact(GROUP, applied, cluster.now) == applied);

    cluster.nodes.iter_mut().for_each(|node| node.fence(GROUP, 1));
    cluster.run();
    assert!(cluster.nodes[1].found_epoch(GROUP, cluster.now).unwrap());
    cluster.run();
    assert!(cluster.nodes[1].has_committed_entry(GROUP, last));
}

#[test]
fn a_compacted_entry_of_another_history_is_recognized_although_no_member_was_disconnected() {
    let mut cluster = Cluster::new();
    let copied = cluster.nodes[2].last_position(GROUP).unwrap();
    assert!(cluster.nodes[0].transfer_leader(GROUP, member(1)));
    cluster.run();
    let node = &mut cluster.nodes[1];
    let GroupView { applied, term: Term(term), .. } = node.view(GROUP).unwrap();
    node.record_term_starts();
    assert!(applied.0 > copied.index && node.compact(GROUP, applied, cluster.now) == applied);
    assert!(!node.lacks(GROUP, copied));
    assert!(node.lacks(GROUP, crate::Position { min_term: term, max_term: term, ..copied }));
}

#[test]
fn a_restarted_sole_voter_skips_terms_although_it_has_no_other_member() {
    let term_after_restart = |seed| {
        let mut cluster = Cluster::with_voters(1);
        let (log, config) = (cluster.nodes[0].log.clone(), Config { seed, ..Config::default() });
        let starts = [GroupStart { group: GroupId(1), ..start(Some(Configuration::of_voters([member(0)]))) }];
        for _ in 0..2 {
            cluster.nodes[0] = Node::open(member(0), config.clone(), log.clone(), &starts, cluster.now).unwrap();
            cluster.disks[0].0.turn();
        }
        cluster.nodes[0].view(GroupId(1)).unwrap().term
    };
    assert_ne!(term_after_restart(1), term_after_restart(2));
}
