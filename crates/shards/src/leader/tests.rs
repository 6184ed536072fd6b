//! The numbers refer to the broker's failover rules in `docs/internals/replication.md`.

use durable::entry::{self, LogOp};
use inboxes::{Event, LeaderInput, Request, ShardSlot};
use queue::{CommittedMessage, Overflow, QueueLimits, Reply, Token};
use storage::{FileId, FileNumber, Index, Location, Term};

use super::*;
use crate::connections::Disk;
use crate::test_support::*;

/// A leader with one queue, and a session with a forwarder.
struct Fixture {
    leader: Leader,
    node: FakeNode,
    queues: Shard,
    applied: Runs,
    forwarder: Forwarder,
    connections: ShardConnections,
    effects: Vec<Effect>,
    deferred: Vec<DeferredInput>,
    settings: Settings,
    /// The nodes that do not report to the next leader.
    late: BTreeSet<MemberId>,
    uncommitted: Vec<(Proposed, Bytes)>,
    last_index: Index,
    session: u64,
    now_ms: u64,
}

impl Fixture {
    fn new(limits: Option<QueueLimits>) -> Self {
        let mut it = Self {
            leader: Leader::default(),
            node: FakeNode::default(),
            queues: Shard::new(),
            applied: Runs::default(),
            forwarder: Forwarder::new(ShardSlot::default(), 1),
            connections: ShardConnections::new(Disk::Remote),
            effects: Vec::new(),
            deferred: Vec::new(),
            settings: Settings { limits: limits.map(Box::new), ..follower_settings() },
            late: BTreeSet::new(),
            uncommitted: Vec::new(),
            last_index: Index(0),
            session: 0,
            now_ms: 1,
        };
        it.fail_over();
        it
    }

    fn split(&mut self) -> (&mut Leader, Context<'_, &FakeNode>) {
        let Self { leader, node, queues, applied, forwarder, connections, effects, deferred, .. } = self;
        (leader, Context { env: node, queues, applied, forwarder, connections, effects, deferred })
    }

    /// Replaces the leader. Its uncommitted entries are lost.
    fn fail_over(&mut self) {
        self.begin_term();
        self.commit();
    }

    /// Like [`Self::fail_over`], but the new leader's first entries stay uncommitted.
    fn begin_term(&mut self) {
        let election = Election {
            term: self.session + 1,
            records: [(QUEUE, self.settings.clone())].into_iter().collect(),
            metadata_index: 0,
            forwarders: [member(2)].into(),
            hello_timeout_ms: 300,
            members: self.late.clone(),
            late_timeout_ms: 10_000,
            timeouts: FailoverTimeouts::DEFAULT,
            is_first: false,
            uptime_ms: 0,
        };
        let (now_ms, (leader, mut cx)) = (self.now_ms, self.split());
        std::mem::take(leader).step_down(&mut cx);
        *leader = Leader::start(election, || (now_ms, now_ms), &mut cx);
        self.uncommitted.clear();
        self.reconnect();
        self.turn();
    }

    fn receive(&mut self, request: Request) {
        let (session, (leader, mut cx)) = (self.session, self.split());
        leader.receive(LeaderInput::Forwarded { from: member(2), session, request }, &mut cx);
    }

    fn reconnect(&mut self) {
        self.session += 1;
        self.receive(Request::Hello {
            run: 2,
            term: Some(self.leader.term),
            holdings: Vec::new(),
            credits: Vec::new(),
            full_windows: Vec::new(),
        });
    }

    fn lose_forwarder(&mut self) {
        let (leader, mut cx) = self.split();
        leader.receive(LeaderInput::ForwarderLost(member(2)), &mut cx);
    }

    fn send(&mut self, number: u64, ops: impl Into<Vec<Op>>) -> Vec<Event> {
        self.receive(Request::Batch(batch(number, ops)));
        self.turn()
    }

    /// Sends a batch as a node does whose cluster has no older release.
    fn send_after_upgrade(&mut self, number: u64, ops: impl Into<Vec<Op>>) -> Vec<Event> {
        self.receive(Request::Batch(Batch { logs_rejections: true, ..batch(number, ops) }));
        self.turn()
    }

    fn take_dead_letters(&mut self) -> usize {
        self.node.effects.take().iter().filter(|effect| matches!(effect, Effect::DeadLetter(_))).count()
    }

    fn begin_turn(&mut self) {
        self.queues.set_now(self.now_ms);
        let (leader, mut cx) = self.split();
        leader.begin_turn(&mut cx);
    }

    /// Answers the lease request with an expired lease, and runs the turns that serve and commit the covered inputs.
    fn serve_with_expired_lease(&mut self) -> Vec<Event> {
        self.node.grant_expired_lease();
        self.begin_turn();
        let mut events = self.turn();
        for _ in 0..3 {
            self.begin_turn();
            // The fixture does not apply reservations from the log.
            self.queues.note_handed_out(QUEUE, queue::Sequence(100));
            events.extend(self.commit());
        }
        events
    }

    /// Ends a turn, and returns its events for the current session.
    fn turn(&mut self) -> Vec<Event> {
        self.now_ms += FULL_LOG_MS;
        let (now_ms, (leader, mut cx)) = (self.now_ms, self.split());
        leader.end_turn(now_ms, &mut cx);
        leader.dispatch(&mut cx);
        self.leader.propose(now_ms, |entries, positions| {
            for entry in entries.drain(..) {
                self.last_index = self.last_index.next();
                let position = Proposed { index: self.last_index, term: Term(1) };
                positions.push_back(position);
                self.uncommitted.push((position, entry.ops));
            }
            Ok(())
        });
        self.node.events.take().into_iter().filter(|(session, _)| *session == self.session).map(|it| it.1).collect()
    }

    /// Runs turns and commits for this long, and advances the time of the queues too. Returns the events.
    fn run_for(&mut self, duration_ms: u64) -> Vec<Event> {
        let (end_ms, mut events) = (self.now_ms + duration_ms, Vec::new());
        while self.now_ms < end_ms {
            self.queues.set_now(self.now_ms);
            events.extend(self.commit());
        }
        events
    }

    /// Applies the enqueues and removals of the proposed entries, and ends the turn.
    fn commit(&mut self) -> Vec<Event> {
        for (proposed, payload) in std::mem::take(&mut self.uncommitted) {
            let (mut id, mut position) = (BatchId::default(), 0);
            for op in entry::decode(&payload).unwrap().ops {
                let (leader, mut cx) = self.split();
                match op {
                    LogOp::Batch { run, number } => {
                        self.applied.batches.insert(run, number);
                        (id, position) = (BatchId { incarnation: run, number }, 0);
                    }
                    LogOp::Enqueue { targets, message, marks } => {
                        let location =
                            Location { file: FileId::log(FileNumber(proposed.index.0)), offset: 0, length: 99 };
                        let message = CommittedMessage {
                            targets: targets.as_slice(),
                            chunk: entry::chunk_of(location, &message, 0, marks),
                            message: message.resolve(std::slice::from_ref(&payload)).unwrap(),
                            stamp: durable::stamp_of(&[], 0),
                            may_cache: true,
                            may_deliver: true,
                            origin: (id.incarnation, id.number, position),
                        };
                        if cx.queues.enqueue_logged(message, cx.connections, cx.effects).refused {
                            leader.message_rejected(id, position, &mut cx);
                        }
                        position += 1;
                    }
                    LogOp::Result { batch, result } => self.applied.results.record(batch, result),
                    LogOp::Remove { queue, sequences } => cx.queues.remove(queue, &sequences),
                    LogOp::Used { queue, until_ms } => cx.queues.commit_use(queue, until_ms, true),
                    _ => {}
                }
            }
            let (leader, mut cx) = self.split();
            leader.applied(proposed, &mut cx);
        }
        self.turn()
    }

    fn has_proposed(&self, is_wanted: impl Fn(&LogOp) -> bool) -> bool {
        self.uncommitted.iter().flat_map(|(_, payload)| entry::decode(payload).unwrap().ops).any(|op| is_wanted(&op))
    }

    /// The messages that the next leader would have.
    fn logged_messages(&self) -> u64 {
        let machine = self.queues.logged_queue(QUEUE).unwrap();
        machine.chunks().flat_map(|it| machine.live_in(&it)).map(|(first, last)| last + 1 - first).sum()
    }
}

fn limit_of_one() -> QueueLimits {
    QueueLimits { max_length: Some(1), overflow: Overflow::RejectPublish, ..QueueLimits::default() }
}

macro_rules! assert_events {
    ($events:expr, $expected:pat) => {
        let events = $events;
        assert!(matches!(events[..], $expected), "{events:?}");
    };
}

#[test]
fn rule_1_the_next_leader_logs_the_uncommitted_batches_of_its_own_node() {
    let mut it = Fixture::new(None);
    it.forwarder.submit(batch(70, [publish(1)]));
    it.turn();
    assert_events!(it.node.effects.take(), []);
    it.fail_over();
    assert_events!(it.node.effects.take(), [Effect::BatchDone { number: 70, .. }]);
    assert_eq!(it.logged_messages(), 1);
}

#[test]
fn rule_5_a_request_that_waited_for_the_log_also_waits_for_the_lease() {
    let mut it = Fixture::new(None);
    assert_events!(it.send(1, [publish(1), consume()]), []);
    it.node.is_lease_expired.set(true);
    assert_events!(it.commit(), []);
    it.node.is_lease_expired.set(false);
    assert_events!(it.turn(), [Event::Reply { .. }, Event::BatchDone { .. }]);
}

#[test]
fn rule_7_a_resent_batch_takes_effect_once() {
    let mut it = Fixture::new(None);
    it.send(1, [publish(1)]);
    it.reconnect();
    assert_events!(it.send(1, [publish(1)]), []);
    assert_events!(it.commit(), [Event::BatchDone { number: 1, .. }]);
    it.fail_over();
    assert_events!(it.send(1, [publish(1)]), [Event::BatchDone { number: 1, .. }]);
    it.commit();
    assert_eq!(it.logged_messages(), 1);
}

#[test]
fn rule_7_a_resent_move_does_not_remove_a_message_that_it_has_skipped() {
    let mut it = Fixture::new(None);
    it.send(1, [publish(1)]);
    it.commit();
    let sequences = queue::Intervals::one(queue::Sequence(0));
    let mover = queue::ConsumerId::mover(CONNECTION + 1);
    it.send(2, [Op::Pick { queue: QUEUE, mover, sequences: sequences.clone(), token: TOKEN }]);
    let moving = [publish(2), Op::DeadLetterDone { queue: QUEUE, sequences: sequences.clone() }];
    it.send(3, moving.clone());
    it.commit();
    assert!(it.queues.contains_any(QUEUE, &sequences), "the move skips a message that another action holds");
    it.send(
        4,
        [Op::Settle { queue: QUEUE, consumer: mover, outcome: queue::Outcome::Requeue, sequences: sequences.clone() }],
    );
    it.commit();
    it.reconnect();
    it.send(3, moving);
    it.commit();
    assert!(it.queues.contains_any(QUEUE, &sequences));
}

#[test]
fn rule_7_a_reply_from_before_a_hello_belongs_to_the_previous_session() {
    let mut it = Fixture::new(None);
    it.receive(Request::Batch(batch(1, [consume()])));
    it.reconnect();
    assert_events!(it.send(1, [consume()]), [Event::Reply { .. }, Event::BatchDone { .. }]);
}

#[test]
fn rule_9_a_purge_or_delete_is_answered_after_its_commit() {
    let token = Some(TOKEN);
    for op in [Op::Purge { queue: QUEUE, token }, Op::Delete { queue: QUEUE, if_unused: false, if_empty: false, token }]
    {
        let mut it = Fixture::new(None);
        it.send(1, [publish(1)]);
        it.commit();
        assert_events!(it.send(2, [op.clone()]), []);
        assert_events!(it.turn(), []);
        // No `QueueGone` has asked the metadata to remove the record.
        assert_events!(it.node.effects.take(), []);
        it.fail_over();
        assert_events!(it.send(2, [op]), []);
        assert_events!(it.commit(), [Event::Reply { reply: Reply::Purged(1) | Reply::Deleted(1), .. }, _]);
    }
}

#[test]
fn rule_13_a_resent_batch_is_rejected_again() {
    let mut it = Fixture::new(Some(limit_of_one()));
    it.send(1, [publish(1), publish(2)]);
    assert_events!(it.commit(), [Event::Rejected { publish: 2, .. }, Event::BatchDone { .. }]);
    assert_eq!(it.logged_messages(), 2, "the rejected message stays until its removal is committed");
    it.reconnect();
    assert_events!(it.send(1, [publish(1), publish(2)]), [Event::Rejected { publish: 2, .. }, Event::BatchDone { .. }]);
    it.commit();
    assert_eq!(it.logged_messages(), 1);
    it.settings.limits = None;
    it.fail_over();
    assert_events!(it.send(1, [publish(1), publish(2)]), [Event::Rejected { publish: 2, .. }, Event::BatchDone { .. }]);
}

#[test]
fn rule_13_a_rejection_outlives_a_partition_and_its_limit() {
    let mut it = Fixture::new(Some(limit_of_one()));
    it.send(1, [publish(1), publish(2)]);
    it.commit();
    it.commit();
    it.lose_forwarder();
    it.queues.reconfigure(QUEUE, follower_settings());
    it.reconnect();
    assert_events!(it.send(1, [publish(1), publish(2)]), [Event::Rejected { publish: 2, .. }, Event::BatchDone { .. }]);
}

#[test]
fn rule_13_what_an_older_release_may_have_rejected_is_nacked_after_the_upgrade() {
    let mut it = Fixture::new(Some(limit_of_one()));
    it.node.has_older_peer.set(true);
    it.send(1, [publish(1), publish(2)]);
    it.commit();
    it.commit();
    assert_eq!(it.applied.results, BatchResults::default());
    it.node.has_older_peer.set(false);
    it.fail_over();
    for _ in 0..2 {
        assert_events!(it.send(1, [publish(1), publish(2)]), [Event::Rejected { .. }, Event::Rejected { .. }, _]);
        it.reconnect();
    }
}

#[test]
fn rule_13_the_next_leader_nacks_only_what_was_rejected() {
    // The first leader may not know yet that all members are upgraded.
    for has_older_peer in [false, true] {
        let mut it = Fixture::new(Some(limit_of_one()));
        it.node.has_older_peer.set(has_older_peer);
        it.send_after_upgrade(1, [publish(1), publish(2)]);
        it.commit();
        it.commit();
        it.fail_over();
        let events = it.send_after_upgrade(1, [publish(1), publish(2)]);
        assert_events!(events, [Event::Rejected { publish: 2, .. }, Event::BatchDone { .. }]);
        assert_eq!(it.logged_messages(), 1);
    }
}

#[test]
fn rule_13_a_message_whose_rejection_is_not_committed_is_confirmed_and_kept() {
    for overflow in [Overflow::RejectPublish, Overflow::RejectPublishDlx] {
        let mut it = Fixture::new(Some(QueueLimits { overflow, dead_letters: true, ..limit_of_one() }));
        // A new leader pauses its dead letters.
        it.run_for(20_000);
        it.send_after_upgrade(1, [publish(1), publish(2)]);
        assert_events!(it.commit(), [Event::Rejected { publish: 2, .. }, Event::BatchDone { .. }]);
        it.fail_over();
        assert_events!(it.send_after_upgrade(1, [publish(1), publish(2)]), [Event::BatchDone { .. }]);
        it.run_for(20_000);
        assert_eq!((it.logged_messages(), it.take_dead_letters()), (2, 0), "{overflow:?}");
    }
}

#[test]
fn rule_13_a_rejected_message_is_dead_lettered_when_its_rejection_is_committed() {
    let limits = QueueLimits { overflow: Overflow::RejectPublishDlx, dead_letters: true, ..limit_of_one() };
    let mut it = Fixture::new(Some(limits));
    it.run_for(20_000);
    it.send_after_upgrade(1, [publish(1), publish(2)]);
    it.commit();
    assert_eq!(it.take_dead_letters(), 0);
    it.commit();
    assert_eq!(it.take_dead_letters(), 1);
}

#[test]
fn a_deduplicating_queue_sends_a_dead_letter_only_after_the_log_has_it() {
    let unique = Some(queue::KeyOf(|_| None));
    for overflow in [Overflow::DropHead, Overflow::RejectPublishDlx] {
        let mut it = Fixture::new(Some(QueueLimits { overflow, unique, dead_letters: true, ..limit_of_one() }));
        it.run_for(20_000);
        // No rejection is logged for a publish without a confirm.
        it.send_after_upgrade(1, [publish(0), publish(0)]);
        let is_leaving = |op: &LogOp| matches!(op, LogOp::Leaving { .. });
        let has_logged = (0..3).any(|_| {
            it.commit();
            assert_eq!(it.take_dead_letters(), 0, "{overflow:?}");
            it.has_proposed(is_leaving)
        });
        assert!(has_logged);
        assert_eq!(it.queues.queue(QUEUE).unwrap().leaving().count(), 0);
        it.commit();
        assert_eq!(it.take_dead_letters(), 1);
    }
}

#[test]
fn rule_7_a_committed_purge_does_not_run_again() {
    let purge = || [Op::Purge { queue: QUEUE, token: Some(TOKEN) }];
    for interrupt in [Fixture::reconnect, Fixture::lose_forwarder, Fixture::fail_over] {
        let mut it = Fixture::new(None);
        it.send(1, [publish(1), publish(2)]);
        it.commit();
        it.send(2, purge());
        it.commit();
        it.forwarder.submit(batch(70, [publish(1)]));
        it.turn();
        it.commit();
        interrupt(&mut it);
        it.reconnect();
        let mut events = it.send(2, purge());
        events.extend(it.commit());
        assert_events!(events, [Event::Reply { reply: Reply::Purged(2), .. }, Event::BatchDone { .. }]);
        assert_eq!(it.logged_messages(), 1);
    }
}

#[test]
fn rule_7_a_committed_deletion_is_not_reported_as_a_missing_queue() {
    let delete = || [Op::Delete { queue: QUEUE, if_unused: false, if_empty: false, token: Some(TOKEN) }];
    let mut it = Fixture::new(None);
    it.send(1, delete());
    it.commit();
    it.reconnect();
    assert_events!(it.send(1, delete()), [Event::Reply { reply: Reply::Deleted(0), .. }, Event::BatchDone { .. }]);
}

#[test]
fn a_deleted_queue_stays_in_the_log_until_the_leader_has_applied_the_removal_of_its_record() {
    let is_drop = |op: &LogOp| matches!(op, LogOp::Drop { queue: QUEUE });
    let mut it = Fixture::new(None);
    it.node.unknown_queue.set(Some(QUEUE));
    it.send(1, [Op::Delete { queue: QUEUE, if_unused: false, if_empty: true, token: Some(TOKEN) }]);
    assert!(it.queues.is_ended(QUEUE) && !it.has_proposed(is_drop));
    it.node.unknown_queue.set(None);
    it.turn();
    assert!(!it.has_proposed(is_drop));
    it.node.removed_queue.set(Some(QUEUE));
    it.turn();
    assert!(it.has_proposed(is_drop));
}

#[test]
fn a_late_creation_does_not_recreate_a_queue_whose_record_is_removed() {
    let (mut it, queue) = (Fixture::new(None), QueueId(QUEUE.0 + 1));
    it.node.removed_queue.set(Some(queue));
    it.send(1, [Op::Create { queue, settings: follower_settings() }]);
    assert!(it.queues.queue(queue).is_none());
}

#[test]
fn a_deletion_is_logged_again_when_the_declaration_arrives_after_it() {
    let mut it = Fixture::new(None);
    it.node.unknown_queue.set(Some(QUEUE));
    it.send(1, [Op::Delete { queue: QUEUE, if_unused: false, if_empty: false, token: Some(TOKEN) }]);
    it.commit();
    it.node.unknown_queue.set(None);
    it.send(2, [Op::Create { queue: QUEUE, settings: follower_settings() }]);
    assert!(it.has_proposed(|op| matches!(op, LogOp::Used { queue: QUEUE, until_ms: queue::Journal::DELETED })));
    assert!(it.queues.is_ended(QUEUE));
}

#[test]
fn a_new_leader_applies_the_settings_of_a_late_declaration_before_it_serves() {
    let (mut it, queue) = (Fixture::new(None), QueueId(1 << 32));
    it.send(1, [Op::Create { queue, settings: follower_settings() }]);
    it.fail_over();
    it.node.declared_queue.set(Some(queue));
    it.node.declared_limits.replace(Some(Box::new(limit_of_one())));
    let (leader, mut cx) = it.split();
    leader.begin_turn(&mut cx);
    assert_eq!(it.queues.queue(queue).unwrap().settings().limits.as_deref(), Some(&limit_of_one()));
}

#[test]
fn a_full_log_blocks_only_the_connections_that_publish() {
    let mut it = Fixture::new(None);
    let purge = || Op::Purge { queue: QUEUE, token: Some(TOKEN) };
    it.node.is_log_full.set(true);
    it.send(1, [publish(1)]);
    it.send(2, []);
    it.receive(Request::Batch(Batch { connection: CONNECTION + 1, ..batch(3, [purge()]) }));
    it.turn();
    assert_events!(it.commit(), [Event::Reply { .. }, Event::BatchDone { number: 3, .. }]);
    it.node.is_log_full.set(false);
    assert_events!(it.turn(), []);
    assert_events!(it.commit(), [Event::BatchDone { number: 1, .. }, Event::BatchDone { number: 2, .. }]);
}

#[test]
fn the_confirm_of_a_duplicate_waits_for_the_messages_that_a_full_log_blocks() {
    let mut it = Fixture::new(None);
    let consumer = queue::ConsumerId { connection: CONNECTION + 1, local: super::serve::AWAITS_BLOCKED_MESSAGES };
    let (outcome, sequences) = (queue::Outcome::Ack, queue::Intervals::default());
    let barrier = Op::Settle { queue: queue::QueueId(0), consumer, outcome, sequences };
    it.node.is_log_full.set(true);
    it.send(1, [publish(1)]);
    it.receive(Request::Batch(Batch { connection: CONNECTION + 1, urgent: true, ..batch(2, [barrier]) }));
    assert_events!(it.turn(), []);
    assert_events!(it.commit(), []);
    it.node.is_log_full.set(false);
    assert_events!(it.turn(), []);
    assert_events!(it.commit(), [Event::BatchDone { number: 1, .. }, Event::BatchDone { number: 2, .. }]);
}

#[test]
fn the_next_leader_does_not_confirm_a_message_for_which_the_disk_had_no_room() {
    let mut it = Fixture::new(None);
    let oversized = || Batch { buffers: vec![vec![0; OVERSIZED_BYTES].into()], ..batch(1, [publish(1)]) };
    it.receive(Request::Batch(oversized()));
    it.send(2, [publish(2)]);
    it.commit();
    assert_eq!(it.logged_messages(), 1);
    it.fail_over();
    it.receive(Request::Batch(oversized()));
    assert_events!(it.turn(), [Event::Rejected { publish: 1, .. }, Event::BatchDone { number: 1, .. }]);
    // The batch fits into the log files of this leader.
    it.fail_over();
    assert_events!(it.send(1, [publish(1)]), [Event::Rejected { publish: 1, .. }, Event::BatchDone { number: 1, .. }]);
}

#[test]
fn a_dead_nodes_consumer_ends_after_the_timeout_or_when_its_node_no_longer_reports_it() {
    for reconnects in [false, true] {
        let mut it = Fixture::new(None);
        it.node.disconnected_timeout_ms.set(60_000);
        it.send(1, [consume()]);
        it.commit();
        it.lose_forwarder();
        it.turn();
        assert_eq!(it.queues.holdings().len(), 1);
        if reconnects {
            it.reconnect();
        } else {
            it.now_ms = 60_000;
        }
        it.turn();
        assert!(it.queues.holdings().is_empty() && it.leader.disconnected.due_at_ms().is_none());
    }
}

#[test]
fn rule_16_a_reelected_leader_logs_a_creation_that_was_not_committed() {
    let mut it = Fixture::new(None);
    let queue = QueueId(QUEUE.0 + (1 << 20));
    let is_creation = |op: &LogOp| matches!(op, LogOp::Create { queue: created } if *created == queue);
    it.send(1, [Op::Create { queue, settings: follower_settings() }]);
    assert!(it.has_proposed(is_creation));
    it.begin_term();
    assert!(it.has_proposed(is_creation));
}

#[test]
fn rule_18_a_reelected_leader_logs_a_drop_that_was_not_committed() {
    let (mut it, queue) = (Fixture::new(None), QueueId(0));
    // The metadata has no record of it.
    it.queues.restore(queue, Machine::new(queue, follower_settings()));
    for _ in 0..2 {
        it.begin_term();
        assert!(it.has_proposed(|op| matches!(op, LogOp::Drop { queue: dropped } if *dropped == queue)));
    }
}

#[test]
fn rule_18_a_reelected_leader_logs_a_first_consumer_that_was_not_committed() {
    let mut it = Fixture::new(None);
    it.settings.auto_delete = true;
    for _ in 0..2 {
        it.fail_over();
        it.send(1, [consume()]);
        it.turn();
        assert!(it.has_proposed(|op| matches!(op, LogOp::Used { until_ms: queue::Journal::IN_USE, .. })));
    }
}

#[test]
fn a_declaration_cancels_a_postponed_auto_delete() {
    for is_declared in [false, true] {
        let mut it = Fixture::new(None);
        it.settings.auto_delete = true;
        it.fail_over();
        it.send(1, [consume()]);
        it.turn();
        it.commit();
        // The next leader learns of no consumer.
        it.fail_over();
        let (queue, token) = (QUEUE, TOKEN);
        it.send(2, [if is_declared { Op::Declared { queue, token } } else { Op::Count { queue, token } }]);
        it.queues.set_now(60_000);
        it.turn();
        assert_eq!(it.queues.queue(QUEUE).is_some(), is_declared);
    }
}

/// The leader has changed, and node 3 is late. Its consumer holds the first of two messages.
fn with_late_node(configure: impl FnOnce(&mut Settings)) -> Fixture {
    let mut it = Fixture::new(None);
    it.send(1, [publish(1), publish(2)]);
    it.commit();
    it.queues.note_handed_out(QUEUE, queue::Sequence(1));
    configure(&mut it.settings);
    it.late.insert(member(3));
    it.fail_over();
    it
}

fn report_late_consumer(it: &mut Fixture) -> Vec<Event> {
    let consumer = queue::ConsumerId { connection: CONNECTION + 1, local: 1 };
    let spec = Some(queue::ConsumerSpec { prefetch: 1, ..queue::ConsumerSpec::default() });
    let held = queue::Intervals::one(queue::Sequence(0));
    let holdings = vec![queue::Holding { queue: QUEUE, consumer, spec, arrival: 0, held }];
    let request = Request::Hello { run: 3, term: None, holdings, credits: Vec::new(), full_windows: Vec::new() };
    let (leader, mut cx) = it.split();
    leader.receive(LeaderInput::Forwarded { from: member(3), session: 99, request }, &mut cx);
    it.turn()
}

#[test]
fn rule_17_a_request_waits_for_a_late_report() {
    let (queue, token) = (QUEUE, Some(TOKEN));
    let spec = queue::ConsumerSpec { exclusive: true, ..queue::ConsumerSpec::default() };
    let delete = Op::Delete { queue, if_unused: true, if_empty: false, token };
    for op in [delete, Op::Attach { queue, consumer: CONSUMER, spec, token }] {
        let mut it = with_late_node(|_| {});
        assert_events!(it.send(2, [op]), []);
        assert_events!(report_late_consumer(&mut it), [Event::Reply { reply: Reply::InUse, .. }, _]);
    }
}

#[test]
fn rule_17_the_wait_ends_with_the_report_the_death_of_the_node_or_the_timeout() {
    type End = fn(&mut Fixture);
    let ends: [(End, u64); 3] = [
        (|it| drop(report_late_consumer(it)), 1),
        (|it| it.node.dead_node.set(Some(member(3))), 0),
        (|it| it.now_ms += 10_000, 0),
    ];
    for (end, spared) in ends {
        let mut it = with_late_node(|_| {});
        it.send(2, [Op::Purge { queue: QUEUE, token: Some(TOKEN) }]);
        assert_events!(it.commit(), []);
        end(&mut it);
        it.turn();
        assert_events!(it.commit(), [Event::Reply { reply: Reply::Purged(_), .. }, _]);
        assert_eq!(it.logged_messages(), spared);
    }
}

#[test]
fn rule_17_the_wait_does_not_time_out_without_a_majority() {
    let mut it = with_late_node(|_| {});
    it.node.is_cut_off.set(true);
    it.send(2, [Op::Delete { queue: QUEUE, if_unused: true, if_empty: false, token: Some(TOKEN) }]);
    assert_events!(it.run_for(30_000), []);
    assert_events!(report_late_consumer(&mut it), [Event::Reply { reply: Reply::InUse, .. }, _]);
}

#[test]
fn rule_17_a_queue_does_not_expire_on_the_minority_side() {
    for is_cut_off in [true, false] {
        let mut it = Fixture::new(expire_after(2000).map(|limits| *limits));
        it.node.is_cut_off.set(is_cut_off);
        let (leader, mut cx) = it.split();
        leader.node_disconnected(member(2), &mut cx);
        it.run_for(30_000);
        assert_eq!(it.queues.queue(QUEUE).is_some(), is_cut_off);
        it.reconnect();
        it.run_for(3000);
        assert!(it.queues.queue(QUEUE).is_none(), "the returning node has not used it");
    }
}

#[test]
fn rule_19_a_publish_waits_for_the_declaration_of_a_queue_whose_creation_was_lost() {
    let (mut it, queue) = (Fixture::new(None), QueueId(2));
    let Op::Enqueue(enqueue) = publish(1) else { unreachable!("it is a publish") };
    it.node.unknown_queue.set(Some(queue));
    it.send(1, [Op::Enqueue(queue::Enqueue { targets: queue::Targets::One(queue), ..enqueue })]);
    assert_events!(it.commit(), []);
    it.node.declared_queue.set(it.node.unknown_queue.take());
    it.turn();
    assert!(it.has_proposed(|op| matches!(op, LogOp::Create { queue: created } if *created == queue)));
    assert_events!(it.commit(), [Event::BatchDone { .. }]);
    assert_eq!(it.queues.queue(queue).expect("it was created").counts().ready, 1);
}

#[test]
fn rule_17_a_postponed_removal_spares_newer_messages() {
    let (queue, token) = (QUEUE, Some(TOKEN));
    let delete = Op::Delete { queue, if_unused: true, if_empty: false, token };
    for (op, remaining) in [(Op::Purge { queue, token }, 1), (delete, 3)] {
        let mut it = with_late_node(|_| {});
        it.send(2, [op]);
        it.receive(Request::Batch(queue::Batch { connection: CONNECTION + 2, ..batch(3, vec![publish(3)]) }));
        it.turn();
        it.commit();
        it.node.dead_node.set(Some(member(3)));
        it.turn();
        it.commit();
        assert_eq!(it.queues.queue(QUEUE).expect("it is not deleted").counts().ready, remaining);
        assert_eq!(it.logged_messages(), remaining);
    }
}

#[test]
fn rule_17_a_purge_behind_a_postponed_one_spares_newer_messages() {
    let mut it = with_late_node(|_| {});
    let purge = |token| Op::Purge { queue: QUEUE, token: Some(Token(token)) };
    it.send(2, [purge(1), purge(2)]);
    it.send(3, [purge(3)]);
    it.receive(Request::Batch(queue::Batch { connection: CONNECTION + 2, ..batch(4, vec![publish(3)]) }));
    it.turn();
    it.commit();
    it.node.dead_node.set(Some(member(3)));
    let replies = (0..6).flat_map(|_| it.commit()).filter(|event| matches!(event, Event::Reply { .. })).count();
    assert_eq!((replies, it.logged_messages()), (3, 1));
}

#[test]
fn an_unconditional_deletion_does_not_wait_for_a_late_node() {
    let limits = QueueLimits { dead_letters: true, ..QueueLimits::default() };
    let mut it = with_late_node(|it| it.limits = Some(Box::new(limits)));
    it.send(2, [Op::Delete { queue: QUEUE, if_unused: false, if_empty: false, token: Some(TOKEN) }]);
    assert!(it.queues.queue(QUEUE).is_none());
}

#[test]
fn rule_17_a_queue_is_not_unused_while_a_node_is_late() {
    let expiry = QueueLimits { expires_ms: Some(1000), ..QueueLimits::default() };
    for (auto_delete, limits) in [(true, None), (false, Some(expiry))] {
        let mut it = with_late_node(|it| (it.auto_delete, it.limits) = (auto_delete, limits.map(Box::new)));
        let detach = Op::Detach { queue: QUEUE, consumer: CONSUMER, requeue: true, is_bulk_close: false, token: None };
        it.send(2, if auto_delete { vec![consume(), detach] } else { Vec::new() });
        it.queues.set_now(9000);
        it.turn();
        report_late_consumer(&mut it);
        it.commit();
        let counts = it.queues.queue(QUEUE).expect("it has a consumer").counts();
        assert_eq!((counts.ready, counts.unacked), (1, 1));
    }
}

fn expire_after(expires_ms: u64) -> Option<Box<QueueLimits>> {
    Some(Box::new(QueueLimits { expires_ms: Some(expires_ms), ..QueueLimits::default() }))
}

#[test]
fn rule_17_a_queue_outlives_the_wait_of_its_exclusive_consumer() {
    let spec = queue::ConsumerSpec { exclusive: true, ..queue::ConsumerSpec::default() };
    let detach = Op::Detach { queue: QUEUE, consumer: CONSUMER, requeue: true, is_bulk_close: false, token: None };
    for (auto_delete, limits, earlier) in [(false, expire_after(2000), vec![]), (true, None, vec![consume(), detach])] {
        let mut it = with_late_node(|it| (it.auto_delete, it.limits) = (auto_delete, limits));
        it.send(2, earlier);
        let consumer = queue::ConsumerId { local: 2, ..CONSUMER };
        it.send(3, [Op::Attach { queue: QUEUE, consumer, spec, token: Some(TOKEN) }]);
        assert_events!(it.run_for(13_000), [Event::Reply { reply: Reply::Attached { .. }, .. }, _]);
        assert_eq!(it.logged_messages(), 2);
    }
}

#[test]
fn rule_17_a_new_queue_does_not_expire_while_its_consumer_waits_behind_a_purge() {
    let (mut it, queue) = (with_late_node(|_| {}), QueueId(QUEUE.0 + (1 << 20)));
    it.send(2, [Op::Create { queue, settings: Settings { limits: expire_after(2000), ..follower_settings() } }]);
    it.send(3, [Op::Purge { queue: QUEUE, token: Some(Token(1)) }]);
    it.send(4, [Op::Attach { queue, consumer: CONSUMER, spec: queue::ConsumerSpec::default(), token: Some(TOKEN) }]);
    it.run_for(13_000);
    assert_eq!(it.queues.queue(queue).expect("it has not expired").counts().consumers, 1);
}

#[test]
fn rule_17_an_overdue_queue_waits_for_the_requests_that_follow_the_last_report() {
    for is_consumed in [false, true] {
        let mut it = with_late_node(|it| it.limits = expire_after(2000));
        it.run_for(5000);
        it.node.dead_node.set(Some(member(3)));
        it.run_for(300);
        it.send(2, if is_consumed { vec![consume()] } else { Vec::new() });
        it.run_for(1000);
        assert_eq!(it.queues.queue(QUEUE).is_some(), is_consumed);
    }
}

#[test]
fn rule_7_an_answered_request_does_not_run_again_with_its_waiting_batch() {
    let mut it = Fixture::new(None);
    it.late.insert(member(3));
    it.fail_over();
    it.send(1, [publish(1), publish(2)]);
    it.commit();
    it.queues.hand_out_freely();
    let get = Op::Get { queue: QUEUE, holder: CONSUMER, no_ack: true, token: Token(1) };
    let delete = Op::Delete { queue: QUEUE, if_unused: true, if_empty: false, token: Some(TOKEN) };
    assert_events!(it.send(2, [get, delete.clone()]), [Event::Reply { reply: Reply::Get(Some(_)), .. }]);
    it.reconnect();
    assert_events!(it.send(2, [delete]), []);
    assert_eq!(it.queues.queue(QUEUE).expect("its deletion waits").counts().ready, 1);
}

#[test]
fn an_auto_delete_queue_outlives_the_consumer_of_a_stopping_node_that_ends_after_its_connection() {
    let detach = Op::Detach { queue: QUEUE, consumer: CONSUMER, requeue: true, is_bulk_close: false, token: None };
    for is_draining in [false, true] {
        let mut it = Fixture::new(None);
        it.settings.auto_delete = true;
        it.fail_over();
        it.send(1, [consume()]);
        it.node.is_draining.set(is_draining);
        // The detachment waits for the commit of the message.
        it.send(2, [publish(1), detach.clone()]);
        it.receive(Request::Ended { connection: CONNECTION });
        it.node.is_draining.set(false);
        let is_done = |events: Vec<Event>| events.iter().any(|it| matches!(it, Event::BatchDone { number: 2, .. }));
        assert_eq!(is_done(it.commit()), !is_draining);
        assert_eq!(is_done(it.commit()), is_draining);
        it.fail_over();
        it.run_for(10_000);
        assert_eq!(it.queues.queue(QUEUE).is_some(), is_draining);
    }
}

/// An auto-delete queue with one message and a consumer. The next batch has the number 3.
fn with_auto_delete_consumer() -> Fixture {
    let mut it = Fixture::new(None);
    it.settings.auto_delete = true;
    it.fail_over();
    it.send(1, [consume()]);
    it.send(2, [publish(1)]);
    it.commit();
    it
}

/// Whether the queue outlasts a leader change and the wait for its consumers.
fn survives_failover(mut it: Fixture) -> bool {
    it.run_for(500);
    it.fail_over();
    it.run_for(20_000);
    it.queues.queue(QUEUE).is_some()
}

#[test]
fn an_auto_delete_queue_outlives_a_detachment_that_is_served_after_its_node_was_revived() {
    let detach = Op::Detach { queue: QUEUE, consumer: CONSUMER, requeue: true, is_bulk_close: false, token: None };
    for was_draining in [false, true] {
        let (mut it, mut sent) = (with_auto_delete_consumer(), batch(3, [detach.clone()]));
        crate::forwarder::node_stop::mark(&mut sent, || was_draining);
        it.receive(Request::Batch(sent));
        assert_eq!(survives_failover(it), was_draining);
    }
}

#[test]
fn an_auto_delete_queue_outlives_a_draining_node_that_goes_down_before_its_detachment() {
    for (was_draining, restarts) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut it = with_auto_delete_consumer();
        it.node.is_draining.set(was_draining);
        let (leader, mut cx) = it.split();
        leader.node_disconnected(member(2), &mut cx);
        it.node.is_draining.set(false);
        if restarts {
            it.receive(Request::Hello {
                run: 3,
                term: None,
                holdings: Vec::new(),
                credits: Vec::new(),
                full_windows: Vec::new(),
            });
        } else {
            it.lose_forwarder();
        }
        assert_eq!(survives_failover(it), was_draining, "restarts: {restarts}");
    }
}

#[test]
fn a_consumer_that_an_uncommitted_deletion_has_cancelled_is_not_adopted() {
    let mut it = Fixture::new(None);
    it.connections.register(inboxes::ConnectionHandle::new(topology::ConnectionId(CONNECTION)));
    let delete = Op::Delete { queue: QUEUE, if_unused: false, if_empty: false, token: None };
    for op in [consume(), delete] {
        it.queues.execute(CONNECTION, op, &mut it.connections, &mut it.effects);
    }
    assert!(it.queues.is_ended(QUEUE));
    it.fail_over();
    assert_eq!(it.queues.queue(QUEUE).map(|queue| queue.counts().consumers), Some(0));
}

#[test]
fn expired_leases_confirm_and_deliver_the_batches_that_precede_their_requests() {
    // The queue has no room for the uncovered messages.
    let mut it = Fixture::new(Some(QueueLimits { max_length: Some(2), ..QueueLimits::default() }));
    it.send(1, [consume()]);
    it.node.expire_metadata_lease();
    for number in [2, 3] {
        it.begin_turn();
        it.forwarder.submit(batch(70 + number, [publish(1)]));
        assert_events!(it.send(number, [publish(1)]), []);
    }
    for expected in [2, 3] {
        assert_events!(it.node.effects.take(), []);
        let events = it.serve_with_expired_lease();
        assert!(matches!(events[..], [Event::BatchDone { number, .. }] if number == expected), "{events:?}");
        let effects = it.node.effects.take();
        assert_eq!(effects.iter().filter(|it| matches!(it, Effect::BatchDone { .. })).count(), 1);
        assert_eq!(effects.iter().filter(|it| matches!(it, Effect::Deliver(_))).count(), 2);
    }
}

#[test]
fn uncovered_publishes_are_confirmed_while_the_uncommitted_ones_fit_the_length_limit() {
    let mut it = Fixture::new(Some(QueueLimits { max_length: Some(2), ..QueueLimits::default() }));
    it.node.expire_metadata_lease();
    it.begin_turn();
    it.turn();
    it.serve_with_expired_lease();
    for number in 1..=3 {
        it.begin_turn();
        it.send(number, [publish(1)]);
    }
    it.begin_turn();
    assert_events!(it.commit(), [Event::BatchDone { number: 1, .. }, Event::BatchDone { number: 2, .. }]);
    assert_eq!(it.deferred.len(), 1);
}

#[test]
fn the_loss_of_a_node_requeues_only_under_a_lease_that_was_requested_after_it() {
    let mut it = Fixture::new(Some(QueueLimits { max_length: Some(10), ..QueueLimits::default() }));
    it.send(1, [consume()]);
    it.node.expire_metadata_lease();
    it.begin_turn();
    it.turn();
    it.begin_turn();
    it.lose_forwarder();
    it.turn();
    for consumers in [1, 0] {
        it.serve_with_expired_lease();
        assert_eq!(it.queues.queue(QUEUE).unwrap().counts().consumers, consumers);
    }
}

#[test]
fn acknowledgements_on_the_log_thread_share_their_deadlines() {
    let deadline_of_acknowledgement = |at_ms| {
        let mut it = Fixture::new(None);
        it.send(1, [consume(), publish(1)]);
        it.run_for(500);
        let (outcome, sequences) = (queue::Outcome::Ack, queue::Intervals::one(queue::Sequence(0)));
        (it.connections.is_inline, it.now_ms) = (true, at_ms - FULL_LOG_MS);
        it.send(2, [Op::Settle { queue: QUEUE, consumer: CONSUMER, outcome, sequences }]);
        it.leader.next_timer(&it.queues)
    };
    assert_eq!([2001, 2008, 2009].map(deadline_of_acknowledgement), [2024, 2024, 2032].map(Some));
}
