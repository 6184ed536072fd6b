//! Stories of a shard: batches in, effects out.

use std::collections::BTreeMap;

use bytes::Bytes;
use queue::{
    Admission, Batch, Chunk, CommittedMessage, ConsumerId, ConsumerSpec, ConsumerStrategy, Effect, Enqueue, Holding,
    Intervals, Journal, KeyOf, LETTERS_IN_FLIGHT, LoadedMessage, Machine, Marks, Message, MessageRef, Op, Order,
    Outcome, Overflow, Priorities, QueueId, QueueLimits, Reason, Reply, Sequence, Settings, Shard, Stamp, Targets,
    Token,
};
use warrenmq_queue as queue;

const QUEUE: QueueId = QueueId(7);

/// Takes everything, but for the consumers that it was told to turn away.
#[derive(Default)]
struct Gate {
    shut: Vec<ConsumerId>,
    /// All consumers share a limit, with so many places left.
    places: Option<usize>,
    /// What entries of the log have, by offset.
    disk: BTreeMap<u32, Vec<(Message, Stamp)>>,
    /// The disk says nothing at present.
    is_unreadable: bool,
}

impl Admission for Gate {
    fn admit(&mut self, consumer: ConsumerId, _bytes: usize) -> bool {
        if self.places == Some(0) || self.shut.contains(&consumer) {
            return false;
        }
        self.places = self.places.map(|places| places - 1);
        true
    }

    fn is_others_turn(&self) -> bool {
        self.places.is_some()
    }

    fn read_chunk(&mut self, _queue: QueueId, chunk: &Chunk) -> Option<Vec<Option<LoadedMessage>>> {
        if self.is_unreadable {
            return None;
        }
        let messages = self.disk[&chunk.offset].iter().skip(chunk.skip as usize).take(chunk.count as usize);
        Some(
            messages
                .map(|(message, stamp)| Some(LoadedMessage { message: message.clone(), stamp: *stamp, offset: 0 }))
                .collect(),
        )
    }
}

/// A shard with one queue, and what it did.
struct Story {
    shard: Shard,
    gate: Gate,
    number: u64,
}

impl Story {
    fn new() -> Self {
        Self::with(Settings::default())
    }

    fn with(settings: Settings) -> Self {
        let mut story = Self { shard: Shard::new(), gate: Gate::default(), number: 0 };
        story.run(vec![Op::Create { queue: QUEUE, settings }]);
        // Nobody writes a log here that messages would have to wait for.
        story.shard.hand_out_freely();
        story
    }

    fn run(&mut self, ops: Vec<Op>) -> Vec<Effect> {
        self.run_with(ops, Vec::new())
    }

    fn run_with(&mut self, ops: Vec<Op>, buffers: Vec<Bytes>) -> Vec<Effect> {
        self.number += 1;
        let mut effects = Vec::new();
        self.shard.apply(
            Batch { connection: 1, number: self.number, ops, buffers, ..Batch::default() },
            &mut self.gate,
            &mut effects,
        );
        self.shard.deliver(&mut self.gate, &mut effects);
        effects.retain(|effect| !matches!(effect, Effect::BatchDone { .. }));
        effects
    }

    fn publish(&mut self, bodies: &[&str]) -> Vec<String> {
        let mut data = Vec::new();
        let mut ops = Vec::new();
        for body in bodies {
            let start = data.len() as u32;
            data.extend_from_slice(b"\0\0\0\0");
            data.extend_from_slice(body.as_bytes());
            let message =
                MessageRef { buffer: 0, start, len: data.len() as u32 - start, envelope_bytes: 2, properties_bytes: 2 };
            ops.push(Op::Enqueue(Enqueue::plain(Targets::One(QUEUE), message)));
        }
        show(&self.run_with(ops, vec![Bytes::from(data)]))
    }

    fn consume(&mut self, local: u32, spec: ConsumerSpec) -> Vec<String> {
        let op = Op::Attach { queue: QUEUE, consumer: consumer(local), spec, token: Some(Token(0)) };
        show(&self.run(vec![op]))
    }

    fn settle(&mut self, local: u32, outcome: Outcome, sequences: &[u64]) -> Vec<String> {
        let sequences: Intervals = sequences.iter().copied().map(Sequence).collect();
        show(&self.run(vec![Op::Settle { queue: QUEUE, consumer: consumer(local), outcome, sequences }]))
    }

    fn detach(&mut self, local: u32, requeue: bool) -> Vec<String> {
        show(&self.run(vec![Op::Detach {
            queue: QUEUE,
            consumer: consumer(local),
            requeue,
            is_bulk_close: false,
            token: None,
        }]))
    }

    fn get(&mut self, no_ack: bool) -> Vec<String> {
        show(&self.run(vec![Op::Get { queue: QUEUE, holder: consumer(99), no_ack, token: Token(0) }]))
    }

    fn ready_and_unacked(&self) -> (u64, u64) {
        let counts = self.shard.queue(QUEUE).expect("the queue is there").counts();
        (counts.ready, counts.unacked)
    }
}

fn consumer(local: u32) -> ConsumerId {
    ConsumerId { connection: 1, local }
}

fn prefetch(prefetch: u32) -> ConsumerSpec {
    ConsumerSpec { prefetch, ..ConsumerSpec::default() }
}

fn body(message: &Message, redelivered: bool) -> String {
    let again = if redelivered { "!" } else { "" };
    format!("{}{again}", String::from_utf8_lossy(message.body_bytes()))
}

fn show(effects: &[Effect]) -> Vec<String> {
    effects
        .iter()
        .map(|effect| match effect {
            Effect::Deliver(d) => format!("{}<{}", d.consumer.local, body(&d.message, d.redelivered)),
            Effect::Reply { reply: Reply::Get(Some(got)), .. } => {
                format!("got {} left {}", body(&got.message, got.redelivered), got.remaining)
            }
            Effect::Reply { reply: Reply::Attached { .. }, .. } => "Attached".to_owned(),
            Effect::Reply { reply, .. } => format!("{reply:?}"),
            Effect::CancelConsumer { consumer } => format!("cancel {}", consumer.local),
            Effect::Activity { consumer, is_active, .. } => {
                format!("{} {}", consumer.local, if *is_active { "is active" } else { "waits" })
            }
            Effect::QueueGone { .. } => "gone".to_owned(),
            Effect::Rejected { publish, .. } => format!("rejected {publish}"),
            Effect::DeadLetter(letter) => format!("{:?}>{}", letter.reason, body(&letter.message, false)),
            Effect::GivenUp { messages, .. } => format!("gave up {messages}"),
            Effect::BatchDone { .. } => "done".to_owned(),
        })
        .collect()
}

#[test]
fn queues_whose_consumers_share_a_limit_have_their_turn_one_after_the_other() {
    let queues = [QueueId(1), QueueId(2), QueueId(3)];
    let mut story = Story::new();
    let create = |queue| Op::Create { queue, settings: Settings::default() };
    story.run(queues.map(create).into());
    let message = MessageRef { buffer: 0, start: 0, len: 4, envelope_bytes: 2, properties_bytes: 2 };
    let publish = |queue| Op::Enqueue(Enqueue::plain(Targets::One(queue), message));
    story.run_with((0..30).map(|n| publish(queues[n % 3])).collect(), vec![Bytes::from_static(b"\0\0\0\0")]);
    story.gate.places = Some(12);
    let attach = |queue: QueueId| Op::Attach {
        queue,
        consumer: consumer(queue.0 as u32),
        spec: ConsumerSpec::default(),
        token: None,
    };
    let effects = story.run(queues.map(attach).into());
    let got = |queue| effects.iter().filter(|effect| matches!(effect, Effect::Deliver(d) if d.queue == queue)).count();
    assert_eq!(queues.map(got), [4, 4, 4]);
}

#[test]
fn messages_go_round_robin_and_consumers_without_room_are_passed_over() {
    let mut story = Story::new();
    story.consume(1, prefetch(1));
    story.consume(2, prefetch(0));
    story.consume(3, prefetch(2));
    assert_eq!(story.publish(&["a", "b", "c", "d", "e", "f", "g"]), ["1<a", "2<b", "3<c", "2<d", "3<e", "2<f", "2<g"]);
    assert_eq!(story.settle(1, Outcome::Ack, &[0]), Vec::<String>::new());
    assert_eq!(story.publish(&["h", "i"]), ["2<h", "1<i"]);
}

#[test]
fn the_reply_to_attach_comes_before_its_first_delivery() {
    let mut story = Story::new();
    story.publish(&["a", "b"]);
    assert_eq!(story.consume(1, prefetch(1)), ["Attached", "1<a"]);
}

#[test]
fn requeued_messages_take_their_old_places_in_whatever_order_they_come_back() {
    let mut story = Story::new();
    story.publish(&["0", "1", "2", "3", "4"]);
    story.consume(1, prefetch(3));
    story.detach(1, false);
    assert_eq!(story.ready_and_unacked(), (2, 3));
    story.settle(1, Outcome::Requeue, &[2]);
    story.settle(1, Outcome::Requeue, &[0, 1]);
    assert_eq!(story.consume(2, prefetch(0)), ["Attached", "2<0!", "2<1!", "2<2!", "2<3", "2<4"]);
}

#[test]
fn a_lost_consumers_messages_go_back_and_stale_settles_are_passed_over() {
    let mut story = Story::new();
    story.consume(1, prefetch(2));
    story.publish(&["a", "b", "c"]);
    story.consume(2, prefetch(1));
    assert_eq!(story.detach(1, true), Vec::<String>::new());
    assert_eq!(story.ready_and_unacked(), (2, 1));
    assert_eq!(story.settle(1, Outcome::Ack, &[0, 1]), Vec::<String>::new(), "they are not out with 1 any more");
    assert_eq!(story.settle(2, Outcome::Ack, &[2]), ["2<a!"]);
    assert_eq!(story.settle(2, Outcome::Discard, &[0]), ["2<b!"]);
    story.settle(2, Outcome::Ack, &[1, 1]);
    assert_eq!(story.ready_and_unacked(), (0, 0));
}

#[test]
fn a_settle_counts_once() {
    let mut story = Story::new();
    story.consume(1, prefetch(1));
    story.publish(&["a", "b", "c"]);
    assert_eq!(story.settle(1, Outcome::Ack, &[0, 0]), ["1<b"]);
    assert_eq!(story.settle(1, Outcome::Ack, &[0]), Vec::<String>::new());
    assert_eq!(story.ready_and_unacked(), (1, 1));
}

#[test]
fn an_exclusive_consumer_is_alone() {
    let mut story = Story::new();
    let exclusive = ConsumerSpec { exclusive: true, ..ConsumerSpec::default() };
    assert_eq!(story.consume(1, prefetch(0)), ["Attached"]);
    assert_eq!(story.consume(2, exclusive), ["InUse"]);
    story.detach(1, false);
    assert_eq!(story.consume(2, exclusive), ["Attached"]);
    assert_eq!(story.consume(3, prefetch(0)), ["InUse"]);
}

#[test]
fn a_single_active_consumer_is_followed_in_order_of_arrival() {
    let mut story = Story::with(Settings { consumer_strategy: ConsumerStrategy::OneByArrival, ..Settings::default() });
    for local in 1..=3 {
        story.consume(local, prefetch(1));
    }
    assert_eq!(story.publish(&["a", "b"]), ["1<a"], "the others wait although the active one is full");
    assert_eq!(story.detach(1, true), ["2<a!"]);
    assert_eq!(story.detach(3, true), Vec::<String>::new());
    assert_eq!(story.settle(2, Outcome::Ack, &[0]), ["2<b"]);
}

#[test]
fn a_higher_priority_takes_over_when_the_active_consumer_has_settled_what_it_has() {
    let mut story = Story::with(Settings { consumer_strategy: ConsumerStrategy::OneByPriority, ..Settings::default() });
    let ranked = |priority| ConsumerSpec { priority, prefetch: 2, ..ConsumerSpec::default() };
    story.consume(1, ranked(0));
    assert_eq!(story.publish(&["a", "b"]), ["1<a", "1<b"]);
    assert_eq!(story.consume(2, ranked(5)), ["Attached"]);
    assert_eq!(story.settle(1, Outcome::Ack, &[0]), Vec::<String>::new());
    assert_eq!(story.publish(&["c"]), Vec::<String>::new(), "the one gets no more, the other not yet");
    assert_eq!(story.settle(1, Outcome::Ack, &[1]), ["1 waits", "2 is active", "2<c"]);
    // The first one waits again; one that comes later with its priority stands behind it.
    story.consume(3, ranked(0));
    assert_eq!(story.detach(2, true), ["1 is active", "1<c!"]);
}

#[test]
fn higher_priority_is_served_while_it_has_room() {
    let mut story = Story::new();
    story.consume(1, ConsumerSpec { prefetch: 2, priority: -1, ..ConsumerSpec::default() });
    story.consume(2, ConsumerSpec { prefetch: 2, priority: 5, ..ConsumerSpec::default() });
    story.consume(3, prefetch(2));
    assert_eq!(story.publish(&["a", "b", "c", "d", "e", "f", "g"]), ["2<a", "2<b", "3<c", "3<d", "1<e", "1<f"]);
    assert_eq!(story.settle(3, Outcome::Ack, &[2]), ["3<g"]);
}

#[test]
fn a_consumer_that_is_turned_away_gets_nothing_until_it_is_resumed() {
    let mut story = Story::new();
    story.consume(1, ConsumerSpec { no_ack: true, ..ConsumerSpec::default() });
    story.gate.shut.push(consumer(1));
    assert_eq!(story.publish(&["a", "b"]), Vec::<String>::new());
    story.gate.shut.clear();
    assert_eq!(story.publish(&["c"]), Vec::<String>::new());
    let effects = story.run(vec![Op::Resume { queue: QUEUE, consumer: consumer(1) }]);
    assert_eq!(show(&effects), ["1<a", "1<b", "1<c"]);
    assert_eq!(story.ready_and_unacked(), (0, 0));
}

#[test]
fn get_sees_what_consumers_left_and_holds_it_until_settled() {
    let mut story = Story::new();
    story.publish(&["a", "b", "c"]);
    assert_eq!(story.get(false), ["got a left 2"]);
    assert_eq!(story.get(true), ["got b left 1"]);
    story.settle(99, Outcome::Requeue, &[0]);
    assert_eq!(story.get(false), ["got a! left 1"]);
    story.detach(99, true);
    assert_eq!(story.ready_and_unacked(), (2, 0));
}

#[test]
fn purge_drops_the_ready_and_leaves_the_unacked() {
    let mut story = Story::new();
    story.publish(&["a", "b", "c", "d"]);
    story.get(false);
    story.get(false);
    story.settle(99, Outcome::Requeue, &[1]);
    let effects = story.run(vec![Op::Purge { queue: QUEUE, token: Some(Token(3)) }]);
    assert_eq!(show(&effects), ["Purged(3)"]);
    assert_eq!(story.ready_and_unacked(), (0, 1));
    assert_eq!(story.get(false), ["Get(None)"]);
}

#[test]
fn a_deleted_queue_answers_first_and_then_cancels_its_consumers() {
    let mut story = Story::new();
    story.consume(1, prefetch(1));
    story.publish(&["a", "b"]);
    let delete = |if_unused, if_empty| Op::Delete { queue: QUEUE, if_unused, if_empty, token: Some(Token(1)) };
    assert_eq!(show(&story.run(vec![delete(true, false)])), ["InUse"]);
    assert_eq!(show(&story.run(vec![delete(false, true)])), ["NotEmpty"]);
    assert_eq!(show(&story.run(vec![delete(false, false)])), ["gone", "Deleted(1)", "cancel 1"]);
    assert_eq!(show(&story.run(vec![delete(false, false)])), ["Gone"]);
    assert_eq!(story.publish(&["late"]), Vec::<String>::new());
}

#[test]
fn an_auto_delete_queue_goes_with_its_last_consumer_but_not_before_the_first() {
    let mut story = Story::with(Settings { auto_delete: true, ..Settings::default() });
    story.publish(&["a"]);
    story.get(false);
    story.detach(99, true);
    assert_eq!(story.ready_and_unacked(), (1, 0), "a holder is no consumer");
    story.consume(1, prefetch(0));
    story.consume(2, prefetch(0));
    assert_eq!(story.detach(1, true), ["2<a!"]);
    assert_eq!(story.detach(2, true), ["gone"]);
}

#[test]
fn a_consumer_cancelled_with_messages_out_can_still_settle_them() {
    let mut story = Story::new();
    story.consume(1, prefetch(0));
    story.publish(&["a", "b"]);
    story.detach(1, false);
    story.settle(1, Outcome::Ack, &[0]);
    story.settle(1, Outcome::Requeue, &[1]);
    assert_eq!(story.get(true), ["got b! left 0"]);
}

// ---- what a queue does by itself ----------------------------------------------------------------------------------------

fn with_rules(durable: bool, limits: QueueLimits) -> Settings {
    Settings { durable, limits: Some(Box::new(limits)), ..Settings::default() }
}

impl Story {
    /// Takes what a log brought: one entry with these bodies, published at this time.
    fn logged(&mut self, at_ms: u64, bodies: &[&str], may_cache: bool) -> (Vec<Effect>, Vec<bool>) {
        let mut effects = Vec::new();
        let mut refused = Vec::new();
        self.number += 1;
        for body in bodies {
            let message = Message::from_parts(b"\0\0", b"\0\0", body.as_bytes());
            let bytes = message.len() as u32;
            let offset = self.number as u32 * 4096;
            let chunk = Chunk {
                count: 1,
                bytes,
                body_bytes: body.len() as u32,
                file: 1,
                offset,
                length: 100,
                enqueued_at_ms: at_ms,
                ..Chunk::default()
            };
            let stamp = Stamp { enqueued_at_ms: at_ms, ..Stamp::default() };
            let targets = &[QUEUE];
            let logged = CommittedMessage {
                targets,
                message: message.clone(),
                stamp,
                chunk,
                may_cache,
                may_deliver: true,
                origin: (0, 0, 0),
            };
            self.gate.disk.entry(offset).or_default().push((message, stamp));
            refused.push(self.shard.enqueue_logged(logged, &mut self.gate, &mut effects).refused);
        }
        self.shard.deliver(&mut self.gate, &mut effects);
        (effects, refused)
    }

    fn at(&mut self, now_ms: u64) -> Vec<String> {
        self.shard.set_now(now_ms);
        let mut effects = Vec::new();
        self.shard.deliver(&mut self.gate, &mut effects);
        show(&effects)
    }

    /// The messages that are in the queue's state if it is stored now.
    fn stored(&self) -> Vec<u64> {
        let machine = self.shard.queue(QUEUE).expect("the queue is there");
        machine.chunks().flat_map(|chunk| machine.live_in(&chunk)).flat_map(|(first, last)| first..=last).collect()
    }

    fn removed(&mut self) -> Vec<u64> {
        let mut removed = Vec::new();
        self.shard.take_journals(|_, journal| removed.extend(journal.removed.iter().map(|sequence| sequence.0)));
        removed
    }
}

#[test]
fn not_more_letters_than_the_limit_are_on_their_way_and_what_waits_is_not_delivered() {
    let limits = QueueLimits { message_ttl_ms: Some(10), dead_letters: true, ..QueueLimits::default() };
    let mut story = Story::with(with_rules(false, limits));
    let bodies: Vec<String> = (0..LETTERS_IN_FLIGHT + 5).map(|number| number.to_string()).collect();
    story.publish(&bodies.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(story.at(10).len(), LETTERS_IN_FLIGHT);
    assert_eq!(story.ready_and_unacked(), (5, 0));
    assert_eq!(story.shard.next_timer(), None, "the arrival of letters is what goes on from");
    assert_eq!(story.consume(1, prefetch(0)), ["Attached"]);
    assert_eq!(story.get(true), ["Get(None)"]);
    let arrived = [Sequence(0), Sequence(1)].into_iter().collect();
    let effects = story.run(vec![Op::DeadLetterDone { queue: QUEUE, sequences: arrived }]);
    assert_eq!(show(&effects), ["Expired>1000", "Expired>1001"]);
    assert_eq!(story.ready_and_unacked(), (3, 0));
}

#[test]
fn what_is_on_disk_only_expires_when_it_is_at_the_head_and_is_removed() {
    let limits = QueueLimits { message_ttl_ms: Some(10), ..QueueLimits::default() };
    let mut story = Story::with(with_rules(true, limits));
    story.logged(0, &["a", "b"], false);
    story.logged(5, &["c"], false);
    assert_eq!(story.ready_and_unacked(), (3, 0));
    assert_eq!(story.shard.next_timer(), Some(10), "the head was looked at");
    assert_eq!(story.at(10), Vec::<String>::new());
    assert_eq!((story.ready_and_unacked(), story.removed()), ((1, 0), vec![0, 1]));
    assert_eq!(story.shard.next_timer(), Some(15));
    story.at(15);
    assert_eq!((story.ready_and_unacked(), story.removed()), ((0, 0), vec![2]));
}

/// Messages were taken for lost, and their files deleted, when a node had no file descriptor left for a second.
#[test]
fn what_cannot_be_read_for_a_while_waits_and_is_delivered_as_soon_as_it_can() {
    for limits in [QueueLimits::default(), QueueLimits { max_length: Some(100), ..QueueLimits::default() }] {
        let mut story = Story::with(with_rules(true, limits));
        story.shard.set_now(1000);
        story.logged(1000, &["a", "b"], false);
        story.gate.is_unreadable = true;
        assert_eq!(story.get(false), ["Get(None)"]);
        assert_eq!(story.consume(1, prefetch(0)), ["Attached"]);
        for now_ms in [1100, 1400] {
            // What others do meanwhile does not put off the next try.
            story.shard.set_now(now_ms);
            story.logged(now_ms, &["c"], false);
        }
        assert_eq!(story.stored(), [0, 1, 2, 3]);
        story.gate.is_unreadable = false;
        let again_at = story.shard.next_timer().expect("it is tried again");
        assert!(again_at <= 1500, "{again_at}");
        assert_eq!(story.at(again_at), ["1<a", "1<b", "1<c", "1<c"]);
        assert_eq!(story.removed(), Vec::<u64>::new());
    }
}

#[test]
fn who_asks_for_a_message_that_cannot_be_read_for_a_while_waits_for_it() {
    let mut story = Story::with(with_rules(true, QueueLimits::default()));
    story.shard.set_now(1000);
    story.logged(1000, &["a"], false);
    let get = Op::Get { queue: QUEUE, holder: ConsumerId { connection: 1, local: 0 }, no_ack: false, token: Token(1) };
    for is_unreadable in [true, true, false] {
        story.gate.is_unreadable = is_unreadable;
        assert_eq!(story.shard.must_wait(&get, &mut story.gate, &mut Vec::new()), is_unreadable);
        if let Some(again_at) = story.shard.next_timer() {
            story.at(again_at);
        }
    }
    assert_ne!(story.get(false), ["Get(None)"]);
}

#[test]
fn what_has_expired_behind_one_that_was_too_many_goes_with_it() {
    let limits = QueueLimits { message_ttl_ms: Some(10), max_length: Some(1), ..QueueLimits::default() };
    let mut story = Story::with(with_rules(true, limits));
    story.at(10);
    story.logged(5, &["a"], true);
    story.logged(0, &["b"], true);
    assert_eq!((story.ready_and_unacked(), story.removed()), ((0, 0), vec![0, 1]));
    assert_eq!(story.shard.next_timer(), None);
}

#[test]
fn a_message_of_the_log_that_is_refused_keeps_its_number_and_is_removed() {
    let limits = QueueLimits { max_length: Some(2), overflow: Overflow::RejectPublish, ..QueueLimits::default() };
    for hot in [true, false] {
        let mut story = Story::with(with_rules(true, limits.clone()));
        let (_, refused) = story.logged(0, &["a", "b", "c", "d"], hot);
        assert_eq!(refused, [false, false, true, true]);
        assert_eq!((story.ready_and_unacked(), story.removed()), ((2, 0), vec![2, 3]), "hot: {hot}");
        assert_eq!(story.stored(), [0, 1, 2, 3], "hot: {hot}: the log does not say yet that they are gone");
        assert_eq!(story.get(true), ["got a left 1"]);
        let (_, refused) = story.logged(0, &["e", "f"], hot);
        assert_eq!(refused, [false, true]);
        assert_eq!(story.get(true), ["got b left 1"]);
        assert_eq!(story.get(true), ["got e left 0"]);
        assert_eq!(story.get(true), ["Get(None)"]);
        assert_eq!(story.removed(), [0, 5, 1, 4]);
    }
}

#[test]
fn a_refused_message_that_is_dead_lettered_is_removed_when_it_has_arrived() {
    let limits = QueueLimits {
        max_length: Some(1),
        overflow: Overflow::RejectPublishDlx,
        dead_letters: true,
        ..QueueLimits::default()
    };
    for hot in [true, false] {
        let mut story = Story::with(with_rules(true, limits.clone()));
        let (effects, refused) = story.logged(0, &["a", "b"], hot);
        assert_eq!((show(&effects), refused), (vec!["MaxLen>b".to_owned()], vec![false, true]));
        assert_eq!((story.ready_and_unacked(), story.removed()), ((1, 0), vec![]));
        story.run(vec![Op::DeadLetterDone { queue: QUEUE, sequences: Intervals::one(Sequence(1)) }]);
        assert_eq!(story.removed(), [1]);
        assert_eq!(story.get(true), ["got a left 0"]);
        assert_eq!(story.get(true), ["Get(None)"]);
    }
}

#[test]
fn a_queue_without_duplicates_has_each_key_once_at_a_time() {
    // The first letter of a body is its key; capitals are none.
    let key =
        KeyOf(|message| message.body_bytes().first().filter(|key| key.is_ascii_lowercase()).map(|&key| [key; 16]));
    let mut story = Story::with(with_rules(false, QueueLimits { unique: Some(key), ..QueueLimits::default() }));
    story.publish(&["a1", "a2", "b1", "A", "A"]);
    assert_eq!(story.get(false), ["got a1 left 3"]);
    story.publish(&["a3"]);
    assert_eq!(story.get(false), ["got b1 left 2"], "a1 is out, and so still there");
    story.settle(99, Outcome::Ack, &[0]);
    story.publish(&["a4", "a5"]);
    let rest: Vec<String> = (0..3).flat_map(|_| story.get(true)).collect();
    assert_eq!(rest, ["got A left 2", "got A left 1", "got a4 left 0"]);
    story.publish(&["a6"]);
    assert_eq!(story.get(true), ["got a6 left 0"]);
}

#[test]
fn messages_of_a_queue_with_priorities_come_back_from_disk_before_any_is_delivered() {
    let mut story = Story::with(with_rules(
        true,
        QueueLimits { order: Order::Priority(Priorities { max: 9, normal: 0 }), ..QueueLimits::default() },
    ));
    let message = |body: &[u8]| Message::from_parts(b"\0\0", b"\0\0", body);
    let low = (message(b"low"), Stamp { priority: Some(1), ..Stamp::default() });
    let high = (message(b"high"), Stamp { priority: Some(8), ..Stamp::default() });
    story.gate.disk.insert(1, vec![low]);
    story.gate.disk.insert(2, vec![high]);
    let marks = Marks { ranked: true, ..Marks::default() };
    let chunk =
        |first, offset| Chunk { first, count: 1, bytes: 8, file: 1, offset, length: 9, marks, ..Chunk::default() };
    let settings = story.shard.queue(QUEUE).expect("it is there").settings().clone();
    let chunks = vec![chunk(0, 1), chunk(1, 2)];
    story.shard.restore(QUEUE, Machine::restore(QUEUE, settings, Sequence(2), Sequence(0), chunks, &[]));
    story.shard.begin(0, 0, true);
    story.shard.hand_out_freely();
    assert_eq!(story.get(false), ["got high left 1"]);
    assert_eq!(story.get(false), ["got low left 0"]);
}

#[test]
fn a_letter_that_was_on_its_way_leaves_again_for_the_same_reason_and_reaches_no_consumer() {
    let settings = with_rules(true, QueueLimits { dead_letters: true, ..QueueLimits::default() });
    let mut story = Story::with(settings.clone());
    let message = |body: &[u8]| (Message::from_parts(b"\0\0", b"\0\0", body), Stamp::default());
    story.gate.disk.insert(1, vec![message(b"refused"), message(b"next")]);
    let chunk = Chunk { count: 2, bytes: 20, file: 1, offset: 1, length: 9, ..Chunk::default() };
    let mut machine = Machine::restore(QUEUE, settings, Sequence(2), Sequence(2), vec![chunk], &[]);
    machine.note_leaving(Reason::Rejected, &Intervals::one(Sequence(0)));
    story.shard.restore(QUEUE, machine);
    story.shard.begin(0, 0, true);
    assert_eq!(story.consume(1, prefetch(0)), ["Rejected>refused", "Attached", "1<next!"]);
    story.run(vec![Op::DeadLetterDone { queue: QUEUE, sequences: Intervals::one(Sequence(0)) }]);
    assert_eq!(story.removed(), [0]);
}

impl Story {
    /// A new leader with the messages "a" and "b". A node has reported that `holder` has "a".
    fn after_adoption(holder: ConsumerId, spec: Option<ConsumerSpec>) -> Self {
        let mut story = Self::with(with_rules(true, QueueLimits { dead_letters: true, ..QueueLimits::default() }));
        story.logged(0, &["a", "b"], false);
        let held = Intervals::one(Sequence(0));
        assert!(story.shard.adopt(&Holding { queue: QUEUE, consumer: holder, spec, arrival: 0, held }));
        story
    }

    fn confirm_letter(&mut self, sequence: u64) -> Vec<String> {
        show(&self.run(vec![Op::DeadLetterDone { queue: QUEUE, sequences: Intervals::one(Sequence(sequence)) }]))
    }
}

#[test]
fn a_resent_rejection_sends_no_second_letter_after_the_first_is_confirmed() {
    let mut story = Story::after_adoption(consumer(1), Some(prefetch(2)));
    assert_eq!(story.at(0), ["1<b"]);
    story.confirm_letter(0);
    assert_eq!(story.settle(1, Outcome::Discard, &[0]), Vec::<String>::new());
    assert_eq!((story.ready_and_unacked(), story.removed()), ((0, 1), vec![0]));
    let (effects, _) = story.logged(0, &["c", "d"], true);
    assert_eq!(show(&effects), ["1<c"], "the consumer regains one credit");
}

#[test]
fn a_confirmed_letter_does_not_remove_a_message_that_this_leader_delivered_or_a_mover_holds() {
    let mut story = Story::after_adoption(consumer(1), Some(prefetch(1)));
    assert_eq!(story.settle(1, Outcome::Requeue, &[0]), ["1<a!"]);
    story.confirm_letter(0);
    assert_eq!((story.ready_and_unacked(), story.removed()), ((1, 1), vec![]));

    let mut story = Story::after_adoption(ConsumerId::mover(1), None);
    story.confirm_letter(0);
    assert_eq!((story.ready_and_unacked(), story.removed()), ((1, 1), vec![]));
}

#[test]
fn the_time_of_an_unused_queue_goes_on_with_its_next_leader_and_begins_anew_with_a_node() {
    const EXPIRES_MS: u64 = 1600;
    let settings = with_rules(true, QueueLimits { expires_ms: Some(EXPIRES_MS), ..QueueLimits::default() });
    let mut story = Story::with(settings.clone());
    let mut logged = None;
    let mut at = |story: &mut Story, now: u64, ops: Vec<Op>| {
        story.shard.set_now(now);
        story.run(ops);
        story.shard.take_journals(|_, journal| logged = journal.used_until_ms.or(logged));
        logged.expect("its creation was a use")
    };
    let get = || vec![Op::Get { queue: QUEUE, holder: consumer(99), no_ack: true, token: Token(0) }];
    let first = at(&mut story, 1000, get());
    assert!((1000..1000 + EXPIRES_MS / 8).contains(&first), "{first}");
    assert_eq!(at(&mut story, 1010, get()), first, "not each use is logged");
    let attach = Op::Attach { queue: QUEUE, consumer: consumer(1), spec: prefetch(0), token: None };
    assert_eq!(at(&mut story, 1020, vec![attach]), Journal::IN_USE);
    let detach = Op::Detach { queue: QUEUE, consumer: consumer(1), requeue: true, is_bulk_close: false, token: None };
    let last = at(&mut story, 5000, vec![detach]);
    // Since when the next leader is up, when it takes over, and when the queue goes then.
    for (up_since, now, goes_at) in [(0, 5500, last + EXPIRES_MS), (5500, 5500, 5500 + EXPIRES_MS)] {
        let mut next = Shard::new();
        let mut machine = Machine::new(QUEUE, settings.clone());
        machine.note_use(last);
        next.restore(QUEUE, machine);
        next.begin(now, up_since, false);
        for (now, is_there) in [(goes_at - 1, true), (goes_at, false)] {
            next.set_now(now);
            next.deliver(&mut story.gate, &mut Vec::new());
            assert_eq!(next.queue(QUEUE).is_some(), is_there, "{now}");
        }
    }
}

#[test]
fn an_auto_delete_queue_whose_last_consumer_went_with_its_leader_goes_unless_another_comes() {
    let settings = Settings { auto_delete: true, durable: true, ..Settings::default() };
    let attach = |local| Op::Attach { queue: QUEUE, consumer: consumer(local), spec: prefetch(0), token: None };
    let mut logged = Vec::new();
    let mut story = Story::with(settings.clone());
    for ops in [vec![], vec![attach(1)], vec![attach(2)]] {
        story.run(ops);
        story.shard.take_journals(|_, journal| logged.extend(journal.used_until_ms));
    }
    assert_eq!(logged, [Journal::IN_USE], "once, when it has its first consumer");
    let next = |had_consumer: bool, after_start: bool| {
        let mut machine = Machine::new(QUEUE, settings.clone());
        if had_consumer {
            machine.note_use(Journal::IN_USE);
        }
        let mut next = Shard::new();
        next.restore(QUEUE, machine);
        next.begin(1000, 0, after_start);
        next
    };
    let is_there = |mut shard: Shard, now: u64| {
        shard.set_now(now);
        shard.deliver(&mut Gate::default(), &mut Vec::new());
        shard.queue(QUEUE).is_some()
    };
    let late = 1000 + queue::FailoverTimeouts::DEFAULT.consumers_return_ms;
    assert!(is_there(next(true, false), late - 1));
    assert!(!is_there(next(true, false), late));
    assert!(is_there(next(false, false), 10 * late), "it had no consumer");
    assert!(is_there(next(true, true), 10 * late), "all nodes were down, and its consumers may come back");
    let mut shard = next(true, false);
    shard.execute(1, attach(3), &mut Gate::default(), &mut Vec::new());
    assert!(is_there(shard, 10 * late), "one came back");
}

#[test]
fn a_queue_that_has_ended_goes_on_as_the_log_says_until_its_end_is_there() {
    let settings = Settings { auto_delete: true, durable: true, ..Settings::default() };
    let mut story = Story::with(settings);
    story.shard.keep_ended();
    story.consume(1, prefetch(0));
    let log = |story: &mut Story, offset: u32| {
        let message = Message::from_parts(b"\0\0", b"\0\0", b"");
        let chunk = Chunk { count: 1, bytes: 4, file: 1, offset, length: 9, ..Chunk::default() };
        let stamp = Stamp::default();
        let logged = CommittedMessage {
            targets: &[QUEUE],
            message,
            stamp,
            chunk,
            may_cache: true,
            may_deliver: true,
            origin: (0, 0, 0),
        };
        let taken = story.shard.enqueue_logged(logged, &mut story.gate, &mut Vec::new());
        assert_eq!(taken.queues, 1);
    };
    (1..=2).for_each(|offset| log(&mut story, offset));
    story.shard.deliver(&mut story.gate, &mut Vec::new());
    // It acknowledges one and leaves, and a message comes that was on its way.
    story.shard.settle(QUEUE, consumer(1), &Intervals::one(Sequence(0)), Outcome::Ack);
    let leave = Op::Detach { queue: QUEUE, consumer: consumer(1), requeue: true, is_bulk_close: false, token: None };
    story.shard.execute(1, leave, &mut story.gate, &mut Vec::new());
    assert!(story.shard.queue(QUEUE).is_none() && story.shard.is_ended(QUEUE));
    log(&mut story, 3);
    let mut removed = Intervals::default();
    story.shard.take_journals(|_, journal| removed = journal.removed);
    assert_eq!(removed, Intervals::one(Sequence(0)), "what was acknowledged does not come back");
    story.shard.remove(QUEUE, &removed);
    story.shard.revive_ended();
    let machine = story.shard.queue(QUEUE).expect("its end is not in the log");
    assert_eq!((machine.next_sequence(), machine.counts().ready), (Sequence(3), 2));
}

#[test]
fn closing_several_consumers_together_is_one_failed_delivery() {
    let limits = QueueLimits { tracks_returns: true, delivery_limit: Some(1), ..QueueLimits::default() };
    let mut story = Story::with(Settings { limits: Some(Box::new(limits)), ..Settings::default() });
    for local in 1..=3 {
        story.consume(local, prefetch(0));
    }
    story.publish(&["a"]);
    assert_eq!(story.ready_and_unacked(), (0, 1));
    let detach = |local| Op::Detach {
        queue: QUEUE,
        consumer: consumer(local),
        requeue: true,
        is_bulk_close: false,
        token: None,
    };
    assert_eq!(show(&story.run((1..=3).map(detach).collect())), Vec::<String>::new());
    assert_eq!(story.ready_and_unacked(), (1, 0));
}

#[test]
fn a_queue_counts_what_happens_to_its_messages() {
    let mut story = Story::new();
    story.publish(&["a", "bc", "def"]);
    let get = |no_ack| Op::Get { queue: QUEUE, holder: consumer(9), no_ack, token: Token(0) };
    story.run(vec![get(true)]);
    story.consume(1, ConsumerSpec { prefetch: 1, ..ConsumerSpec::default() });
    let figures = |story: &Story| story.shard.queue(QUEUE).expect("the queue exists").figures();
    let now = figures(&story);
    assert_eq!((now.ready_bytes, now.unacked_bytes), (3, 2));
    story.settle(1, Outcome::Requeue, &[1]);
    assert_eq!((figures(&story).ready_bytes, figures(&story).unacked_bytes), (3, 2), "it is delivered again");
    story.settle(1, Outcome::Ack, &[1]);
    story.run(vec![Op::Detach {
        queue: QUEUE,
        consumer: consumer(1),
        requeue: true,
        is_bulk_close: false,
        token: None,
    }]);
    story.run(vec![get(true), get(true)]);
    let now = figures(&story);
    assert_eq!((now.ready_bytes, now.unacked_bytes, now.counts.ready), (0, 0, 0));
    let tally = now.tally;
    assert_eq!((tally.published, tally.delivered, tally.redelivered, tally.acknowledged), (3, 3, 2, 1));
    assert_eq!((tally.got_no_ack, tally.got_nothing, tally.got), (2, 1, 0));
}

#[test]
fn a_new_leader_sends_the_logged_letters_before_those_of_resent_rejections() {
    let settings = with_rules(true, QueueLimits { dead_letters: true, ..QueueLimits::default() });
    let mut story = Story::with(settings.clone());
    let message = |body: &[u8]| (Message::from_parts(b"\0\0", b"\0\0", body), Stamp::default());
    story.gate.disk.insert(1, vec![message(b"first"), message(b"second"), message(b"third")]);
    let chunk = Chunk { count: 3, bytes: 30, file: 1, offset: 1, length: 9, ..Chunk::default() };
    let mut machine = Machine::restore(QUEUE, settings, Sequence(3), Sequence(3), vec![chunk], &[]);
    machine.note_leaving(Reason::Rejected, &[Sequence(0), Sequence(1)].into_iter().collect());
    story.shard.restore(QUEUE, machine);
    story.shard.begin(0, 0, true);
    let held = Intervals::one(Sequence(2));
    story.shard.adopt(&queue::Holding { queue: QUEUE, consumer: consumer(1), spec: None, arrival: 0, held });
    assert_eq!(story.settle(1, Outcome::Discard, &[2]), ["Rejected>first", "Rejected>second", "Rejected>third"]);
}

/// The first letter of a body is the key.
fn deduplicating(durable: bool, limits: QueueLimits) -> Settings {
    let unique = Some(KeyOf(|message| message.body_bytes().first().map(|&key| [key; 16])));
    with_rules(durable, QueueLimits { unique, ..limits })
}

#[test]
fn a_message_that_the_length_limit_displaces_in_the_same_batch_frees_its_key() {
    let mut story = Story::with(deduplicating(false, QueueLimits { max_length: Some(2), ..QueueLimits::default() }));
    story.publish(&["a1", "b1"]);
    story.publish(&["c1", "a2", "c2"]);
    let all: Vec<String> = (0..2).flat_map(|_| story.get(true)).collect();
    assert_eq!(all, ["got c1 left 1", "got a2 left 0"]);
}

#[test]
fn a_new_leader_keeps_a_message_whose_key_belongs_to_an_expired_one() {
    let settings = deduplicating(true, QueueLimits::default());
    let mut story = Story::with(settings.clone());
    let message = |body: &[u8], ttl_ms| {
        (Message::from_parts(b"\0\0", b"\0\0", body), Stamp { enqueued_at_ms: 0, ttl_ms, priority: None })
    };
    let messages = [(b"b1", 5000), (b"a1", 10), (b"a2", Stamp::NO_TTL), (b"b2", Stamp::NO_TTL)];
    story.gate.disk.insert(1, messages.map(|(body, ttl_ms)| message(body, ttl_ms)).into());
    let marks = Marks { timed: true, ..Marks::default() };
    let chunk = Chunk { count: 4, bytes: 40, file: 1, offset: 1, length: 9, marks, ..Chunk::default() };
    story.shard.restore(QUEUE, Machine::restore(QUEUE, settings, Sequence(4), Sequence(0), vec![chunk], &[]));
    story.shard.begin(1000, 1000, true);
    story.shard.hand_out_freely();
    let all: Vec<String> = (0..2).flat_map(|_| story.get(true)).collect();
    assert_eq!(all, ["got b1 left 1", "got a2 left 0"]);
}

/// A new leader of a deduplicating queue with these messages. An earlier leader may have delivered the first `reserved` of them.
fn elected_with(bodies: &[&str], reserved: u64, limits: QueueLimits) -> Story {
    let settings = deduplicating(true, limits);
    let mut story = Story::with(settings.clone());
    let message = |body: &&str| (Message::from_parts(b"\0\0", b"\0\0", body.as_bytes()), Stamp::default());
    story.gate.disk.insert(1, bodies.iter().map(message).collect());
    let count = bodies.len() as u32;
    let chunk = Chunk { count, bytes: 10 * count, file: 1, offset: 1, length: 9, ..Chunk::default() };
    let machine = Machine::restore(QUEUE, settings, Sequence(count.into()), Sequence(reserved), vec![chunk], &[]);
    story.shard.restore(QUEUE, machine);
    story.shard.await_reports();
    story.shard.begin(0, 0, false);
    story.shard.hand_out_freely();
    story
}

impl Story {
    fn commit(&mut self, body: &str) {
        let (message, stamp) = (Message::from_parts(b"\0\0", b"\0\0", body.as_bytes()), Stamp::default());
        let offset = self.gate.disk.len() as u32 + 1;
        self.gate.disk.insert(offset, vec![(message.clone(), stamp)]);
        let chunk = Chunk { count: 1, bytes: 10, file: 1, offset, length: 9, ..Chunk::default() };
        let (targets, origin) = (&[QUEUE], (1, offset.into(), 0));
        let committed = CommittedMessage { targets, message, stamp, chunk, may_cache: true, may_deliver: true, origin };
        self.shard.enqueue_logged(committed, &mut self.gate, &mut Vec::new());
        self.run(Vec::new());
    }

    fn report_holding(&mut self, sequence: u64) {
        let held = Intervals::one(Sequence(sequence));
        self.shard.adopt(&Holding { queue: QUEUE, consumer: consumer(1), spec: None, arrival: 0, held });
    }

    fn remaining_bodies(&mut self) -> Vec<String> {
        self.shard.end_reports();
        self.run(Vec::new());
        let body = |reply: &String| reply.split(' ').nth(1).expect("a body").trim_end_matches('!').to_owned();
        (0..self.ready_and_unacked().0).flat_map(|_| self.get(true)).map(|reply| body(&reply)).collect()
    }
}

#[test]
fn a_new_leader_keeps_a_logged_message_that_follows_a_repeated_acknowledgement() {
    let mut story = elected_with(&["a1", "b1", "a2", "b2"], 1, QueueLimits::default());
    story.report_holding(0);
    story.shard.end_reports();
    story.run(Vec::new());
    story.settle(1, Outcome::Ack, &[0]);
    assert_eq!(story.remaining_bodies(), ["b1", "a2"]);
}

#[test]
fn a_publish_can_overtake_the_report_or_the_repeated_acknowledgement_of_its_key() {
    for overtakes_report in [false, true] {
        let mut story = elected_with(&["a1", "b1"], 1, QueueLimits::default());
        if !overtakes_report {
            story.report_holding(0);
            story.shard.end_reports();
        }
        story.run(Vec::new());
        ["a2", "a3", "b2"].into_iter().for_each(|body| story.commit(body));
        story.report_holding(0);
        story.settle(1, Outcome::Ack, &[0]);
        assert_eq!(story.remaining_bodies(), ["b1", "a2"], "{overtakes_report}");
    }
}

#[test]
fn a_message_that_no_node_reports_keeps_its_key() {
    let mut story = elected_with(&["a1"], 1, QueueLimits::default());
    story.shard.end_reports();
    story.run(Vec::new());
    story.commit("a2");
    assert_eq!(story.remaining_bodies(), ["a1"]);
}

#[test]
fn a_message_whose_drop_is_postponed_gives_up_its_key() {
    let limits = || QueueLimits { max_length: Some(2), ..QueueLimits::default() };
    let mut scanning = elected_with(&["a1", "b1", "c1", "a2", "a3"], 0, limits());
    assert_eq!(scanning.remaining_bodies(), ["c1", "a2"]);

    // The limit waits for the node that may hold the first message.
    let mut waiting = elected_with(&["z1"], 1, limits());
    waiting.run(Vec::new());
    ["a1", "b1", "c1", "a2", "a3"].into_iter().for_each(|body| waiting.commit(body));
    assert_eq!(waiting.remaining_bodies(), ["c1", "a2"]);
}
