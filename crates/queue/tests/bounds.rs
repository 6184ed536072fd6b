//! The memory of a queue and the length of a turn are bounded, whatever the size of a backlog.

use std::cell::Cell;
use std::collections::BTreeSet;

use bytes::Bytes;
use warrenmq_queue::{
    Admission, Chunk, ChunkKind, CommittedMessage, ConsumerId, ConsumerSpec, Effect, FailedLetter, Figures, Holding,
    Intervals, LETTER_BYTES_IN_FLIGHT, LoadedMessage, Machine, Marks, Message, Op, Order, Outcome, Overflow, Place,
    Priorities, QueueId, QueueLimits, Reply, Retry, RetryOf, Sequence, Settings, Shard, Stamp, Token,
};

const QUEUE: QueueId = QueueId(1);
const OTHER: QueueId = QueueId(2);
const WORKER: ConsumerId = ConsumerId { connection: 1, local: 1 };
const MESSAGES: u64 = 200_000;

/// A disk whose messages are computed from their numbers, and a clock that advances by a millisecond whenever it is read.
#[derive(Default)]
struct Host {
    body_bytes: usize,
    /// The bodies from this message on have eight bytes.
    small_from: Option<u64>,
    has_priorities: bool,
    lost: Option<u64>,
    /// This message has the highest priority and a TTL of one millisecond.
    expiring: Option<u64>,
    /// This message was enqueued too late to expire.
    fresh: Option<u64>,
    /// Unchecked reads return the wrong bytes.
    has_moved: bool,
    reads: u64,
    read_messages: u64,
    /// How many more deliveries are admitted, if that is limited.
    window: Option<u64>,
    clock_ms: Cell<u64>,
    is_clock_stopped: bool,
}

impl Host {
    fn message(&self, number: u64) -> LoadedMessage {
        let mut body = number.to_le_bytes().to_vec();
        if self.small_from.is_none_or(|first| number < first) {
            body.resize(self.body_bytes.max(8), 0);
        }
        let priority = self.has_priorities.then_some((number * 7 % 10) as u8);
        let enqueued_at_ms = if self.fresh == Some(number) { u32::MAX.into() } else { 0 };
        let expiring = Stamp { enqueued_at_ms: 1, ttl_ms: 1, priority: Some(9) };
        LoadedMessage {
            message: Message::from_parts(b"\0\0", b"\0\0", &body),
            stamp: if self.expiring == Some(number) {
                expiring
            } else {
                Stamp { priority, enqueued_at_ms, ..Stamp::default() }
            },
            offset: number as u32,
        }
    }
}

impl Admission for Host {
    fn admit(&mut self, _: ConsumerId, _: usize) -> bool {
        let has_room = self.has_room(WORKER);
        self.window = self.window.map(|left| left.saturating_sub(1));
        has_room
    }

    fn has_room(&mut self, _: ConsumerId) -> bool {
        self.window != Some(0)
    }

    fn read_chunk(&mut self, _: QueueId, chunk: &Chunk) -> Option<Vec<Option<LoadedMessage>>> {
        self.reads += 1;
        self.read_messages += u64::from(chunk.count);
        Some(
            (chunk.first..chunk.end())
                .map(|number| (self.lost != Some(number)).then(|| self.message(number)))
                .collect(),
        )
    }

    fn read_unchecked(&mut self, place: Place, _: u32) -> Option<Bytes> {
        let message = self.message(u64::from(place.offset) + u64::from(self.has_moved)).message;
        Some([message.envelope(), message.properties(), message.body_bytes()].concat().into())
    }

    fn clock_ms(&self) -> u64 {
        self.clock_ms.replace(self.clock_ms.get() + u64::from(!self.is_clock_stopped))
    }
}

/// A new leader with a backlog on disk.
struct Leader {
    shard: Shard,
    host: Host,
    now: u64,
}

impl Leader {
    fn new(limits: QueueLimits, host: Host, messages: u64, per_entry: u32) -> Self {
        let mut leader = Self::with_reservations(limits, host, messages, per_entry);
        leader.shard.hand_out_freely();
        leader
    }

    /// It delivers only what [`Shard::note_handed_out`] has allowed.
    fn with_reservations(limits: QueueLimits, host: Host, messages: u64, per_entry: u32) -> Self {
        let settings = Settings { durable: true, limits: Some(Box::new(limits)), ..Settings::default() };
        let mut machine = Machine::new(QUEUE, settings);
        for entry in 0..messages as u32 / per_entry {
            let (body_bytes, marks) =
                (per_entry * host.body_bytes.max(8) as u32, Marks { timed: false, ranked: host.has_priorities });
            let chunk =
                Chunk { count: per_entry, bytes: body_bytes + per_entry * 4, body_bytes, marks, ..Chunk::default() };
            machine.enqueue_stored(Chunk { file: 1, offset: entry * 64, length: 50, ..chunk });
        }
        let mut shard = Shard::new();
        shard.restore(QUEUE, machine);
        shard.restore(OTHER, Machine::new(OTHER, Settings { durable: true, ..Settings::default() }));
        shard.begin(1, 1, true);
        Self { shard, host, now: 1 }
    }

    fn execute(&mut self, op: Op) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.shard.execute(1, op, &mut self.host, &mut effects);
        effects
    }

    fn consume(&mut self, queue: QueueId, prefetch: u32) {
        let spec = ConsumerSpec { prefetch, ..ConsumerSpec::default() };
        self.execute(Op::Attach { queue, consumer: WORKER, spec, token: None });
    }

    fn turn(&mut self) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.now += 1;
        self.shard.set_now(self.now);
        self.shard.deliver(&mut self.host, &mut effects);
        effects
    }

    /// Takes turns until no work is due. Returns their number, and the delivered messages.
    fn finish(&mut self) -> (usize, Vec<u64>) {
        let (mut turns, mut delivered) = (0, Vec::new());
        while turns == 0 || self.shard.next_timer().is_some_and(|timer| timer <= self.now) {
            turns += 1;
            delivered.extend(self.turn().iter().filter_map(delivered_number));
        }
        (turns, delivered)
    }

    fn figures(&mut self) -> Figures {
        let timestamp = |message: &Message| message.body_bytes().first_chunk().map(|it| u64::from_le_bytes(*it));
        self.shard.figures(Some(&[QUEUE]), timestamp, &mut self.host)[0].1
    }

    /// The memory for each message once all bodies are evicted.
    fn bytes_per_message(&mut self) -> u64 {
        while !self.shard.evict(self.now + 1, &mut self.host) {}
        assert_eq!((self.shard.cached_bodies(), self.figures().bodies_in_memory), (0, 0));
        self.figures().memory_bytes / MESSAGES
    }

    /// Whether a message for another queue is delivered in the next turn.
    fn serves_other_queue(&mut self) -> bool {
        self.consume(OTHER, 0);
        let LoadedMessage { message, stamp, .. } = self.host.message(0);
        let (targets, chunk) = (&[OTHER], Chunk { count: 1, bytes: 12, file: 2, ..Chunk::default() });
        let committed =
            CommittedMessage { targets, message, stamp, chunk, may_cache: true, may_deliver: true, origin: (0, 0, 0) };
        self.shard.set_now(self.now);
        self.shard.enqueue_logged(committed, &mut self.host, &mut Vec::new());
        self.turn().iter().any(|effect| matches!(effect, Effect::Deliver(delivery) if delivery.queue == OTHER))
    }
}

fn delivered_number(effect: &Effect) -> Option<u64> {
    let Effect::Deliver(delivery) = effect else { return None };
    delivery.message.body_bytes().first_chunk().map(|it| u64::from_le_bytes(*it))
}

fn all_messages() -> Intervals {
    (0..MESSAGES).map(Sequence).collect()
}

fn with_priorities() -> (QueueLimits, Host) {
    let order = Order::Priority(Priorities { max: 9, normal: 0 });
    (QueueLimits { order, ..QueueLimits::default() }, Host { has_priorities: true, ..Host::default() })
}

#[test]
fn memory_per_message_is_small_in_every_state() {
    let retry = Some(Retry { returns: RetryOf::All, min_ms: 1_000_000, max_ms: 1_000_000 });
    let limits = QueueLimits { tracks_returns: true, retry, ..QueueLimits::default() };
    let mut leader = Leader::new(limits, Host::default(), MESSAGES, 1);
    assert!(leader.bytes_per_message() < 16, "ready");
    leader.consume(QUEUE, 0);
    leader.finish();
    assert_eq!(leader.figures().counts.unacked, MESSAGES);
    assert!(leader.bytes_per_message() < 40, "unacknowledged: {}", leader.bytes_per_message());
    leader.shard.settle(QUEUE, WORKER, &all_messages(), Outcome::Fail);
    assert!(leader.shard.holdings()[0].held.is_empty(), "the next leader does not count requeued messages as held");
    assert!(leader.finish().0 > 1, "the requeue takes several turns");
    assert_eq!(leader.figures().counts.delayed, MESSAGES);
    assert!(leader.bytes_per_message() < 68, "delayed: {}", leader.bytes_per_message());

    let (limits, host) = with_priorities();
    let mut leader = Leader::new(limits, host, MESSAGES, 1);
    leader.finish();
    assert!(leader.bytes_per_message() < 56, "priorities: {}", leader.bytes_per_message());
}

#[test]
fn a_new_leader_scans_priorities_in_steps_and_keeps_no_bodies() {
    let (limits, host) = with_priorities();
    let mut leader = Leader::new(limits, host, MESSAGES, 100);
    assert!(leader.serves_other_queue());
    leader.consume(QUEUE, 3);
    let (turns, delivered) = leader.finish();
    assert!(turns > 5, "{turns}");
    assert_eq!(delivered, [7, 17, 27]);
    assert!(leader.shard.cached_bodies() <= 100);
}

#[test]
fn a_get_during_the_scan_reads_few_large_chunks_per_turn() {
    let (limits, host) = with_priorities();
    let mut leader = Leader::new(limits, host, MESSAGES, 5000);
    leader.turn();
    let (get, before) = (Op::Get { queue: QUEUE, token: Token(1), holder: WORKER, no_ack: true }, leader.host.reads);
    assert!(leader.shard.must_wait(&get, &mut leader.host, &mut Vec::new()));
    assert!(leader.host.reads - before <= 2, "{} chunks", leader.host.reads - before);
}

#[test]
fn a_get_waits_for_a_consumer_whose_deliveries_did_not_fit_into_the_time_slice() {
    for prefetch in (100..6000).step_by(100) {
        let mut leader = Leader::with_reservations(QueueLimits::default(), Host::default(), 10_000, 100);
        leader.consume(QUEUE, prefetch);
        let get = Op::Get { queue: QUEUE, token: Token(1), holder: WORKER, no_ack: true };
        loop {
            leader.shard.note_handed_out(QUEUE, Sequence(u64::MAX));
            leader.now += 1;
            leader.shard.set_now(leader.now);
            if !leader.shard.must_wait(&get, &mut leader.host, &mut Vec::new()) {
                break;
            }
        }
        let effects = leader.execute(get);
        assert!(matches!(effects.last(), Some(Effect::Reply { reply: Reply::Get(Some(_)), .. })), "{prefetch}");
    }
}

#[test]
fn a_large_purge_keeps_few_or_many_held_messages_and_leaves_the_freeing_to_the_task() {
    for prefetch in [10, 70_000] {
        let (limits, host) = with_priorities();
        let mut leader = Leader::new(limits, host, MESSAGES, 500);
        leader.consume(QUEUE, prefetch);
        let (_, held) = leader.finish();
        leader.execute(Op::Purge { queue: QUEUE, token: None });
        assert_eq!(leader.shard.take_garbage().len(), 1);
        let mut removed = Intervals::default();
        leader.shard.take_journals(|_, journal| removed = journal.removed);
        let kept: BTreeSet<u64> = held.iter().copied().collect();
        assert!(removed.iter().map(|sequence| sequence.0).eq((0..MESSAGES).filter(|number| !kept.contains(number))));
        leader.shard.settle(QUEUE, WORKER, &held.iter().copied().map(Sequence).collect(), Outcome::Requeue);
        assert_eq!(leader.finish().1, held);
    }
}

#[test]
fn a_backlog_expires_in_steps() {
    let limits = QueueLimits { message_ttl_ms: Some(0), ..QueueLimits::default() };
    let mut leader = Leader::new(limits, Host::default(), MESSAGES, 100);
    assert!(leader.serves_other_queue());
    assert!(leader.figures().counts.ready > MESSAGES / 2);
    leader.finish();
    assert_eq!(leader.figures().counts.ready, 0);
}

#[test]
fn a_turn_logs_a_bounded_number_of_scattered_removals() {
    const BACKLOG: u64 = 50_000;
    for (message_ttl_ms, max_length_bytes) in [(Some(0), None), (None, Some(0))] {
        let (limits, host) = with_priorities();
        let limits = QueueLimits { message_ttl_ms, max_length_bytes, ..limits };
        let mut leader = Leader::new(limits, Host { is_clock_stopped: true, ..host }, BACKLOG, 100);
        let mut removed = 0;
        for _ in 0..10 {
            leader.turn();
            leader.shard.take_journals(|_, journal| {
                assert!(journal.removed.count() < BACKLOG / 2);
                removed += journal.removed.count();
            });
        }
        assert_eq!(removed, BACKLOG);
    }
}

#[test]
fn a_length_limit_keeps_up_with_more_enqueues_than_a_time_slice_can_read() {
    const MAX_LENGTH: u64 = 1000;
    for (message_ttl_ms, max_length_bytes) in [(None, None), (Some(1_000_000), None), (None, Some(8 * MAX_LENGTH))] {
        let limits =
            QueueLimits { max_length: Some(MAX_LENGTH), message_ttl_ms, max_length_bytes, ..QueueLimits::default() };
        let mut leader = Leader::new(limits, Host::default(), 0, 1);
        for number in 0..5000 {
            let LoadedMessage { message, stamp, .. } = leader.host.message(number.into());
            let (targets, chunk) =
                (&[QUEUE], Chunk { count: 1, bytes: 12, body_bytes: 8, file: 2, ..Chunk::default() });
            let chunk = Chunk { offset: number * 64, length: 50, ..chunk };
            let committed = CommittedMessage {
                targets,
                message,
                stamp,
                chunk,
                may_cache: false,
                may_deliver: true,
                origin: (0, 0, 0),
            };
            leader.shard.enqueue_logged(committed, &mut leader.host, &mut Vec::new());
            if number % 500 == 499 {
                let reads = leader.host.reads;
                leader.turn();
                assert!(leader.host.reads - reads < 100, "the reads stay within the time slice");
                let ready = leader.figures().counts.ready;
                assert!(ready <= MAX_LENGTH + 100, "{ready} messages are ready");
            }
        }
        leader.finish();
        assert_eq!(leader.figures().ready_bytes, 8 * MAX_LENGTH);
        leader.consume(QUEUE, 0);
        assert!(leader.finish().1.into_iter().eq(5000 - MAX_LENGTH..5000));
    }
}

#[test]
fn a_queue_lags_until_it_has_removed_as_many_messages_as_were_added() {
    for (message_ttl_ms, max_length_bytes) in [(Some(0), None), (None, Some(8000))] {
        let limits = QueueLimits { message_ttl_ms, max_length_bytes, ..QueueLimits::default() };
        let mut leader = Leader::new(limits, Host::default(), 5000, 1);
        leader.turn();
        assert!(leader.shard.has_unfinished_work() && !leader.shard.lags(QUEUE), "a backlog alone is no lag");
        for number in 0..1000 {
            let LoadedMessage { message, stamp, .. } = leader.host.message(number.into());
            let chunk = Chunk {
                count: 1,
                bytes: 12,
                body_bytes: 8,
                file: 2,
                offset: number * 64,
                length: 50,
                ..Chunk::default()
            };
            let committed = CommittedMessage {
                targets: &[QUEUE],
                message,
                stamp,
                chunk,
                may_cache: false,
                may_deliver: true,
                origin: (0, 0, 0),
            };
            leader.shard.enqueue_logged(committed, &mut leader.host, &mut Vec::new());
        }
        assert!(leader.shard.lags(QUEUE) && !leader.shard.lags(OTHER));
        while leader.shard.lags(QUEUE) {
            assert!(leader.shard.has_unfinished_work());
            leader.turn();
        }
        let ready = leader.figures().counts.ready;
        assert!((4500..=5100).contains(&ready), "{ready} messages are ready");
        leader.finish();
        assert!(!leader.shard.may_lag());
    }
}

#[test]
fn the_requeue_of_many_consumers_proceeds_in_steps() {
    const CONSUMERS: u32 = 400;
    let mut leader = Leader::new(QueueLimits::default(), Host::default(), MESSAGES, 100);
    let consumers = || (0..CONSUMERS).map(|local| ConsumerId { connection: 2, local });
    for consumer in consumers() {
        let spec = ConsumerSpec { prefetch: MESSAGES as u32 / CONSUMERS, ..ConsumerSpec::default() };
        leader.execute(Op::Attach { queue: QUEUE, consumer, spec, token: None });
    }
    leader.finish();
    assert_eq!(leader.figures().counts.unacked, MESSAGES);
    for consumer in consumers() {
        leader.execute(Op::Detach { queue: QUEUE, consumer, requeue: true, is_bulk_close: false, token: None });
    }
    leader.consume(QUEUE, 0);
    assert!(leader.turn().is_empty());
    assert!(leader.finish().1.into_iter().eq(0..MESSAGES));
}

#[test]
fn a_large_requeue_proceeds_in_steps_and_keeps_the_order() {
    let mut leader = Leader::new(QueueLimits::default(), Host::default(), MESSAGES, 100);
    leader.consume(QUEUE, 0);
    leader.finish();
    leader.execute(Op::Detach { queue: QUEUE, consumer: WORKER, requeue: true, is_bulk_close: false, token: None });
    assert_eq!((leader.figures().counts.ready, leader.figures().counts.unacked), (MESSAGES, 0));
    leader.consume(QUEUE, 0);
    assert!(leader.turn().is_empty() && leader.serves_other_queue());
    assert!(leader.finish().1.into_iter().eq(0..MESSAGES));
}

#[test]
fn a_new_leader_adopts_and_settles_messages_without_reading_them() {
    let mut leader = Leader::new(QueueLimits::default(), Host::default(), MESSAGES, 100);
    leader.shard.adopt(&Holding { queue: QUEUE, consumer: WORKER, spec: None, arrival: 0, held: all_messages() });
    leader.shard.settle(QUEUE, WORKER, &all_messages(), Outcome::Ack);
    leader.finish();
    assert_eq!((leader.figures().counts.unacked, leader.figures().counts.ready, leader.host.reads), (0, 0, 0));
}

#[test]
fn large_dead_letters_are_loaded_a_few_at_a_time() {
    let limits = QueueLimits { message_ttl_ms: Some(0), dead_letters: true, ..QueueLimits::default() };
    let mut leader = Leader::new(limits, Host { body_bytes: 1 << 20, ..Host::default() }, 20, 1);
    let mut sent = 0;
    while sent < 20 {
        let letters: Intervals = (leader.turn().into_iter())
            .filter_map(|effect| if let Effect::DeadLetter(letter) = effect { Some(letter.sequence) } else { None })
            .collect();
        assert!((1..=LETTER_BYTES_IN_FLIGHT as u64 >> 20).contains(&letters.count()), "{letters:?}");
        sent += letters.count();
        leader.bytes_per_message();
        leader.execute(Op::DeadLetterDone { queue: QUEUE, sequences: letters });
    }
    assert_eq!(leader.figures().dead_letters, 0);
}

#[test]
fn the_timestamp_of_a_head_on_disk_is_read_once() {
    let mut leader = Leader::new(QueueLimits::default(), Host::default(), 100, 10);
    leader.shard.remove(QUEUE, &(0..15).map(Sequence).collect());
    assert_eq!([leader.figures().head_timestamp, leader.figures().head_timestamp], [Some(15); 2]);
    assert_eq!((leader.host.reads, leader.shard.cached_bodies()), (1, 0));
}

#[test]
fn a_lost_message_is_skipped_and_its_space_waits_for_a_snapshot() {
    let mut leader = Leader::new(QueueLimits::default(), Host { lost: Some(1), ..Host::default() }, 4, 2);
    leader.consume(QUEUE, 0);
    assert_eq!(leader.finish().1, [0, 2, 3]);
    assert_eq!(leader.shard.take_releases().iter().map(|it| (it.messages, it.lost)).collect::<Vec<_>>(), [(1, true)]);
}

#[test]
fn messages_that_were_requeued_in_random_order_are_read_one_by_one() {
    for has_moved in [false, true] {
        let limits = QueueLimits { tracks_returns: true, ..QueueLimits::default() };
        let mut leader = Leader::new(limits, Host { body_bytes: 1000, has_moved, ..Host::default() }, 2000, 100);
        leader.consume(QUEUE, 0);
        leader.finish();
        leader.bytes_per_message();
        let order: Vec<u64> = (0..2000).map(|index| index * 777 % 2000).collect();
        leader.shard.settle(QUEUE, WORKER, &order.iter().copied().map(Sequence).collect(), Outcome::Requeue);
        leader.host.reads = 0;
        let mut delivered = Vec::new();
        while delivered.len() < order.len() {
            delivered.extend(leader.turn().iter().filter_map(delivered_number));
            leader.bytes_per_message();
        }
        assert_eq!(delivered, order, "a wrong hint must not deliver another message");
        assert!(has_moved || leader.host.reads <= 21, "{} reads of 20 chunks", leader.host.reads);
    }
}

#[test]
fn a_queue_whose_bodies_are_evicted_between_its_turns_reads_each_message_about_once() {
    for (per_entry, per_turn) in [(1, 1), (500, 3), (500, 100)] {
        let mut leader =
            Leader::new(QueueLimits::default(), Host { window: Some(0), ..Host::default() }, 3000, per_entry);
        leader.consume(QUEUE, 0);
        let mut delivered = leader.finish().1;
        assert_eq!(leader.host.reads, 0, "nothing is read for a consumer without room");
        while delivered.len() < 3000 {
            leader.host.window = Some(per_turn);
            leader.execute(Op::Resume { queue: QUEUE, consumer: WORKER });
            delivered.extend(leader.finish().1);
            while !leader.shard.evict(leader.now + 1, &mut leader.host) {}
        }
        assert!(delivered.into_iter().eq(0..3000));
        assert!(leader.host.read_messages < 3 * 3000, "{} with {per_turn} per turn", leader.host.read_messages);
    }
}

#[test]
fn a_message_that_expires_during_the_scan_is_not_delivered() {
    let (limits, host) = with_priorities();
    let mut leader = Leader::new(limits, host, MESSAGES, 500);
    leader.consume(QUEUE, 0);
    leader.host.expiring = Some(MESSAGES);
    let LoadedMessage { message, stamp, .. } = leader.host.message(MESSAGES);
    let (targets, chunk) = (&[QUEUE], Chunk { count: 1, bytes: 12, file: 2, marks: stamp.into(), ..Chunk::default() });
    let committed =
        CommittedMessage { targets, message, stamp, chunk, may_cache: true, may_deliver: true, origin: (0, 0, 0) };
    leader.shard.enqueue_logged(committed, &mut leader.host, &mut Vec::new());
    assert_eq!(leader.finish().1.len() as u64, MESSAGES);
}

#[test]
fn a_limit_in_bytes_drops_nothing_because_of_an_estimate() {
    // The run has 100 bodies of 8 bytes, but its size is known only with the record headers.
    let kind = ChunkKind::Run { records: 100 };
    let run = Chunk { kind, count: 100, bytes: 5000, body_bytes: 5000, file: 1, ..Chunk::default() };
    for (max_bytes, ready) in [(720, 90), (719, 89)] {
        let limits = QueueLimits { max_length_bytes: Some(max_bytes), ..QueueLimits::default() };
        let settings = Settings { durable: true, limits: Some(Box::new(limits)), ..Settings::default() };
        let mut leader = Leader { shard: Shard::new(), host: Host::default(), now: 1 };
        leader.shard.restore(QUEUE, Machine::restore(QUEUE, settings, Sequence(0), Sequence(0), [run], &[(5, 14)]));
        leader.shard.begin(1, 1, true);
        leader.finish();
        assert_eq!((leader.figures().counts.ready, leader.figures().ready_bytes), (ready, ready * 8));
    }
}

#[test]
fn a_backlog_is_measured_again_after_its_large_messages_were_adopted_or_purged() {
    for is_purged in [false, true] {
        let limits = QueueLimits { max_length_bytes: Some(11_000), ..QueueLimits::default() };
        let mut leader = Leader::new(limits, Host { body_bytes: 1000, small_from: Some(10), ..Host::default() }, 10, 1);
        leader.finish();
        let small = Chunk { count: 20, bytes: 240, body_bytes: 160, file: 2, length: 50, ..Chunk::default() };
        leader.shard.queue_mut(QUEUE).expect("it exists").enqueue_stored(small);
        if is_purged {
            let purge = (Op::Purge { queue: QUEUE, token: None }, Some(Sequence(10)));
            leader.shard.execute_postponed(1, purge, &mut leader.host, &mut Vec::new());
        } else {
            let held = (0..10).map(Sequence).collect();
            leader.shard.adopt(&Holding { queue: QUEUE, consumer: WORKER, spec: None, arrival: 0, held });
        }
        leader.execute(Op::Count { queue: QUEUE, token: Token(1) });
        leader.finish();
        assert_eq!((leader.figures().counts.ready, leader.figures().ready_bytes), (20, 160));
    }
}

#[test]
fn a_ttl_of_zero_does_not_expire_what_a_waiting_consumer_gets_in_a_later_time_slice() {
    let limits = QueueLimits { message_ttl_ms: Some(0), ..QueueLimits::default() };
    let mut leader = Leader::new(limits, Host::default(), 0, 1);
    leader.consume(QUEUE, 0);
    leader.finish();
    for number in 0..2000 {
        let LoadedMessage { message, stamp, .. } = leader.host.message(number.into());
        let (targets, chunk) = (&[QUEUE], Chunk { count: 1, bytes: 12, body_bytes: 8, file: 2, ..Chunk::default() });
        let chunk = Chunk { offset: number * 64, length: 50, ..chunk };
        let committed =
            CommittedMessage { targets, message, stamp, chunk, may_cache: false, may_deliver: true, origin: (0, 0, 0) };
        leader.shard.enqueue_logged(committed, &mut leader.host, &mut Vec::new());
    }
    let (turns, delivered) = leader.finish();
    assert_eq!((delivered.len(), turns > 1), (2000, true));
}

#[test]
fn a_large_requeue_keeps_the_order_of_priorities() {
    let (limits, host) = with_priorities();
    let mut leader = Leader::new(QueueLimits { tracks_returns: true, ..limits }, host, 40_000, 100);
    leader.consume(QUEUE, 0);
    let first = leader.finish().1;
    leader.execute(Op::Detach { queue: QUEUE, consumer: WORKER, requeue: true, is_bulk_close: false, token: None });
    leader.consume(QUEUE, 0);
    assert!(first.len() == 40_000 && leader.finish().1 == first);
}

#[test]
fn queues_whose_letters_are_not_confirmed_share_one_limit_and_do_not_stop_the_others() {
    const QUEUES: u64 = 40;
    const BYTES: u32 = 10_000;
    let limits = QueueLimits { message_ttl_ms: Some(0), dead_letters: true, ..QueueLimits::default() };
    let settings = Settings { durable: true, limits: Some(Box::new(limits)), ..Settings::default() };
    let mut leader =
        Leader { shard: Shard::new(), host: Host { body_bytes: BYTES as usize, ..Host::default() }, now: 1 };
    for queue in (0..QUEUES).map(QueueId) {
        let mut machine = Machine::new(queue, settings.clone());
        machine.enqueue_stored(Chunk { count: 300, bytes: 300 * BYTES, body_bytes: 300 * BYTES, ..Chunk::default() });
        leader.shard.restore(queue, machine);
    }
    leader.shard.begin(1, 1, true);
    let send = |leader: &mut Leader| -> Vec<QueueId> {
        let effects = (0..100).flat_map(|_| leader.turn());
        effects.filter_map(|it| if let Effect::DeadLetter(letter) = it { Some(letter.queue) } else { None }).collect()
    };
    let letters = send(&mut leader);
    assert!((0..QUEUES).all(|queue| letters.contains(&QueueId(queue))));
    assert!(letters.len() * (BYTES as usize) < 2 * LETTER_BYTES_IN_FLIGHT, "{} letters", letters.len());

    let last = *letters.last().unwrap();
    for queue in (0..QUEUES).map(QueueId).filter(|&queue| queue != last) {
        leader.execute(Op::Delete { queue, token: None, if_unused: false, if_empty: false });
    }
    let effects = leader.execute(Op::DeadLetterDone { queue: last, sequences: Intervals::one(Sequence(0)) });
    assert!(effects.len() + send(&mut leader).len() > 150, "deleted queues no longer count");
}

#[test]
fn parked_letters_hold_no_memory_do_not_stop_deliveries_and_are_retried() {
    const EXPIRED: u64 = 3000;
    let limits = QueueLimits { message_ttl_ms: Some(100), dead_letters: true, ..QueueLimits::default() };
    let limits = QueueLimits { max_length: Some(EXPIRED + 1), overflow: Overflow::RejectPublish, ..limits };
    let mut leader =
        Leader::new(limits, Host { body_bytes: 10_000, fresh: Some(EXPIRED), ..Host::default() }, EXPIRED, 100);
    let LoadedMessage { message, stamp, .. } = leader.host.message(EXPIRED);
    let (targets, chunk) = (&[QUEUE], Chunk { count: 1, bytes: 4004, body_bytes: 4000, file: 2, ..Chunk::default() });
    let committed =
        CommittedMessage { targets, message, stamp, chunk, may_cache: true, may_deliver: true, origin: (0, 0, 0) };
    leader.shard.enqueue_logged(committed, &mut leader.host, &mut Vec::new());
    leader.consume(QUEUE, 0);
    leader.now = 200;
    // Fails every letter. Returns the letters and the deliveries.
    let fail_all = |leader: &mut Leader| {
        let (mut letters, mut delivered) = (Vec::new(), Vec::new());
        for _ in 0..200 {
            for effect in leader.turn() {
                delivered.extend(delivered_number(&effect));
                let Effect::DeadLetter(letter) = effect else { continue };
                letters.push((letter.sequence.0, letter.accepted_by));
                let failed = FailedLetter { queue: QUEUE, sequence: letter.sequence, accepted_by: vec![OTHER] };
                leader.shard.park_letters(vec![failed]);
            }
        }
        (letters, delivered)
    };
    assert_eq!(fail_all(&mut leader).1, [EXPIRED]);
    leader.bytes_per_message();
    assert!(leader.figures().memory_bytes < 200 * EXPIRED);

    leader.now = leader.shard.next_timer().expect("a retry is scheduled");
    assert!(fail_all(&mut leader).0.into_iter().eq((0..1000).map(|number| (number, vec![OTHER]))));

    let delete = Op::Delete { queue: QUEUE, token: Some(Token(1)), if_unused: false, if_empty: true };
    assert!(matches!(leader.execute(delete)[..], [Effect::Reply { reply: Reply::NotEmpty, .. }]));
    leader.execute(Op::Detach { queue: QUEUE, consumer: WORKER, requeue: false, is_bulk_close: false, token: None });
    let is_refused = [1, 2, 3].map(|file| {
        let LoadedMessage { message, stamp, .. } = leader.host.message(EXPIRED);
        let chunk = Chunk { file: 2 + file, ..chunk };
        let committed =
            CommittedMessage { targets, message, stamp, chunk, may_cache: true, may_deliver: false, origin: (0, 0, 0) };
        leader.shard.enqueue_logged(committed, &mut leader.host, &mut Vec::new()).refused
    });
    assert!(is_refused[2], "the letters count towards the length limit");
    leader.execute(Op::Purge { queue: QUEUE, token: None });
    assert_eq!((fail_all(&mut leader).0.len(), leader.figures().dead_letters), (0, 0));
}

#[test]
fn a_postponed_purge_keeps_the_parked_letters_of_newer_messages() {
    let limits = QueueLimits { message_ttl_ms: Some(100), dead_letters: true, ..QueueLimits::default() };
    let mut leader = Leader::new(limits, Host::default(), 4, 4);
    leader.now = 200;
    let fail_all = |leader: &mut Leader| {
        for _ in 0..10 {
            for effect in leader.turn() {
                let Effect::DeadLetter(letter) = effect else { continue };
                let failed = FailedLetter { queue: QUEUE, sequence: letter.sequence, accepted_by: Vec::new() };
                leader.shard.park_letters(vec![failed]);
            }
        }
        leader.figures().dead_letters
    };
    assert_eq!(fail_all(&mut leader), 4);
    let purge = (Op::Purge { queue: QUEUE, token: None }, Some(Sequence(3)));
    leader.shard.execute_postponed(1, purge, &mut leader.host, &mut Vec::new());
    assert_eq!(fail_all(&mut leader), 1);
}

#[test]
fn a_get_does_not_cache_the_expired_backlog_that_it_skips() {
    const EXPIRED: u64 = 900;
    let limits = QueueLimits { message_ttl_ms: Some(100), dead_letters: true, ..QueueLimits::default() };
    let host = Host { body_bytes: 100_000, ..Host::default() };
    let mut leader = Leader::new(limits, host, EXPIRED, 1);
    leader.now = 200;
    leader.shard.set_now(leader.now);
    let mut effects = leader.execute(Op::Get { queue: QUEUE, holder: WORKER, no_ack: true, token: Token(1) });
    assert!(matches!(effects.pop(), Some(Effect::Reply { reply: Reply::Get(None), .. })));
    assert_eq!(leader.figures().dead_letters, EXPIRED);
    assert!(leader.shard.cached_bodies() < EXPIRED / 4, "{} bodies are cached", leader.shard.cached_bodies());

    for number in 0..EXPIRED {
        effects.extend(leader.turn());
        let Effect::DeadLetter(letter) = effects.remove(0) else { panic!("expected a dead letter") };
        assert!(letter.message.body_bytes().starts_with(&number.to_le_bytes()));
        effects.extend(leader.execute(Op::DeadLetterDone { queue: QUEUE, sequences: Intervals::one(letter.sequence) }));
    }
}

#[test]
fn picking_under_a_limit_in_bytes_reads_each_chunk_once_and_caches_nothing() {
    let limits = QueueLimits { max_length_bytes: Some(1 << 30), ..QueueLimits::default() };
    let mut leader = Leader::new(limits, Host::default(), 1000, 10);
    let sequences = (0..1000).step_by(2).map(Sequence).collect();
    leader.execute(Op::Pick { queue: QUEUE, mover: ConsumerId::mover(1), sequences, token: Token(1) });
    assert_eq!((leader.host.reads, leader.shard.cached_bodies()), (100, 0));
    assert_eq!((leader.figures().counts.unacked, leader.figures().ready_bytes), (500, 500 * 8));
}

#[test]
fn limits_remove_no_message_that_a_late_node_may_hold() {
    let length = QueueLimits { max_length: Some(5), overflow: Overflow::DropHead, ..QueueLimits::default() };
    let ttl = QueueLimits { message_ttl_ms: Some(1), ..QueueLimits::default() };
    for (limits, remaining) in [(length, 5), (ttl, 0)] {
        let mut leader = Leader::with_reservations(limits, Host::default(), 25, 5);
        leader.shard.note_handed_out(QUEUE, Sequence(20));
        leader.shard.await_reports();
        leader.shard.begin(leader.now, 1, false);
        leader.finish();
        assert_eq!(leader.shard.queue(QUEUE).unwrap().counts().ready, 25);
        leader.shard.end_reports();
        leader.finish();
        assert_eq!(leader.shard.queue(QUEUE).unwrap().counts().ready, remaining);
    }
}
