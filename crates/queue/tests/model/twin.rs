//! A durable queue does what one in memory does, whatever of it is on disk only, and goes on as before after a crash.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use queue::{
    Admission, Attempts, Batch, Chunk, ChunkKind, CommittedMessage, ConsumerId, ConsumerSpec, Effect, Enqueue, Holding,
    Intervals, KeyOf, LoadedMessage, Machine, Message, MessageRef, Op, Order, Outcome, Overflow, QueueId, QueueLimits,
    Reason, Release, Reply, Return, Seen as LookedAt, Sequence, Settings, Shard, Stamp, Targets, Token,
};
use rustc_hash::FxHashMap;
use warrenmq_queue as queue;

use crate::{config, no_budget, settings};

const QUEUE: QueueId = QueueId(1);
/// The file of the log, and a segment that messages move to.
const LOG: u64 = 1;
const SEGMENT: u64 = 2;
/// Who holds what came by get.
const HOLDER: ConsumerId = ConsumerId { connection: 1, local: 99 };
/// Who moves messages.
const MOVER: ConsumerId = ConsumerId { connection: 1, local: u32::MAX };

#[derive(Clone, Debug)]
enum Step {
    /// Messages that come with one entry; `hot`: they may stay in memory.
    Publish {
        hot: bool,
        stamps: Vec<(u64, Option<u8>)>,
    },
    Consume {
        local: u32,
        spec: ConsumerSpec,
    },
    Cancel {
        local: u32,
        requeue: bool,
    },
    /// Some of what is out with a consumer, or with the holder.
    Settle {
        local: u32,
        outcome: Outcome,
        picks: Vec<usize>,
    },
    Get {
        no_ack: bool,
    },
    /// Somebody moves some of the messages that are ready.
    Pick {
        picks: Vec<usize>,
    },
    Purge,
    Wait {
        ms: u64,
    },
    /// The log's messages are copied into a segment.
    Move,
    /// The durable queue evicts the bodies of at least this age.
    Evict {
        age_ms: u64,
    },
    /// The node goes down and comes back: from the log, or from a snapshot.
    Crash {
        snapshot: bool,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let stamp =
        (prop::sample::select(vec![Stamp::NO_TTL, Stamp::NO_TTL, 0, 3, 10]), prop::option::weighted(0.3, 0u8..6));
    let spec = (any::<bool>(), 0u32..4, prop::sample::select(vec![0, 0, 5]));
    let spec = spec.prop_map(|(no_ack, prefetch, priority)| ConsumerSpec {
        no_ack: no_ack && prefetch < 2,
        exclusive: false,
        prefetch,
        priority,
    });
    let outcome = prop::sample::select(vec![Outcome::Ack, Outcome::Requeue, Outcome::Fail, Outcome::Discard]);
    prop_oneof![
        10 => (prop::bool::weighted(0.4), prop::collection::vec(stamp, 1..5))
            .prop_map(|(hot, stamps)| Step::Publish { hot, stamps }),
        3 => (0u32..3, spec).prop_map(|(local, spec)| Step::Consume { local, spec }),
        2 => (0u32..3, any::<bool>()).prop_map(|(local, requeue)| Step::Cancel { local, requeue }),
        5 => (0u32..5, outcome, prop::collection::vec(any::<usize>(), 1..4))
            .prop_map(|(local, outcome, picks)| Step::Settle { local, outcome, picks }),
        4 => any::<bool>().prop_map(|no_ack| Step::Get { no_ack }),
        3 => prop::collection::vec(any::<usize>(), 1..4).prop_map(|picks| Step::Pick { picks }),
        1 => Just(Step::Purge),
        3 => (1u64..8).prop_map(|ms| Step::Wait { ms }),
        1 => Just(Step::Move),
        2 => (0u64..8).prop_map(|age_ms| Step::Evict { age_ms }),
        2 => any::<bool>().prop_map(|snapshot| Step::Crash { snapshot }),
    ]
}

/// What can be seen of a queue, in terms that both have in common: a refused message of the log takes a number, one in memory does not.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Seen {
    Deliver(ConsumerId, u32, Attempts),
    Got(Option<(u32, Attempts, u64)>),
    Answer(String),
}

/// An entry of the log.
enum Entry {
    Messages(Vec<(Message, Stamp)>),
    Removed(Intervals),
    Returned(Return),
    Leaving(Reason, Intervals),
    HandedOut(Sequence),
}

/// The disk of the durable one.
#[derive(Default)]
struct Disk {
    log: Vec<Entry>,
    /// By number, as a segment has them.
    numbered: BTreeMap<u64, (Message, Stamp)>,
    /// What was copied into the segment.
    copied: BTreeSet<u64>,
    /// The bytes of the log, and the messages of the segment, that the queue has not released.
    retained: [u64; 2],
}

fn amounts(releases: &[Release]) -> [u64; 2] {
    let of = |file| releases.iter().filter(move |release| release.file == file);
    [of(LOG).map(|release| release.bytes).sum(), of(SEGMENT).map(|release| release.messages).sum()]
}

impl Disk {
    fn release(&mut self, releases: &[Release]) {
        self.retained.iter_mut().zip(amounts(releases)).for_each(|(retained, amount)| *retained -= amount);
    }
}

impl Admission for Disk {
    fn admit(&mut self, _: ConsumerId, _: usize) -> bool {
        true
    }

    fn read_chunk(&mut self, _: QueueId, chunk: &Chunk) -> Option<Vec<Option<LoadedMessage>>> {
        let page =
            |(message, stamp): &(Message, Stamp)| LoadedMessage { message: message.clone(), stamp: *stamp, offset: 0 };
        Some(match chunk.kind {
            ChunkKind::Entry => {
                let Entry::Messages(messages) = &self.log[chunk.offset as usize] else { panic!("{chunk:?} has none") };
                let of_chunk = messages.iter().skip(chunk.skip as usize).take(chunk.count as usize);
                of_chunk.map(|message| Some(page(message))).collect()
            }
            ChunkKind::Message { .. } => panic!("only snapshots of earlier releases have {chunk:?}"),
            ChunkKind::Run { .. } => {
                let found = |number| self.copied.contains(&number).then(|| page(&self.numbered[&number]));
                (chunk.first..chunk.end()).map(found).collect()
            }
        })
    }
}

/// One of the two.
#[derive(Default)]
struct Side {
    shard: Shard,
    disk: Disk,
    /// Who has which message.
    out: BTreeMap<ConsumerId, Vec<(u32, Sequence)>>,
    seen: Vec<(Seen, bool)>,
    letters: BTreeSet<(u32, Reason)>,
    is_durable: bool,
}

fn number_of(message: &Message) -> u32 {
    u32::from_be_bytes(message.body_bytes().try_into().expect("bodies are numbers"))
}

/// What a queue still knows of a message after a crash: others than those that track returns forget failures.
fn lasting(attempts: Attempts) -> Attempts {
    if attempts.acquired == 0 { Attempts::default() } else { attempts }
}

impl Side {
    fn new(settings: &Settings, is_durable: bool) -> Self {
        let mut side = Self { is_durable, ..Self::default() };
        side.run(Op::Create { queue: QUEUE, settings: Settings { durable: is_durable, ..settings.clone() } });
        side
    }

    fn machine(&mut self) -> &mut Machine {
        self.shard.queue_mut(QUEUE).expect("it is never deleted")
    }

    fn run(&mut self, op: Op) {
        let mut effects = Vec::new();
        match op {
            Op::Settle { queue, consumer, outcome, sequences } if self.is_durable => {
                self.shard.settle(queue, consumer, &sequences, outcome);
            }
            op if self.is_durable => {
                if self.shard.must_wait(&op, &mut self.disk, &mut effects) {
                    self.finish(std::mem::take(&mut effects));
                }
                self.shard.execute(1, op, &mut self.disk, &mut effects);
            }
            op => {
                let batch = Batch { connection: 1, number: 1, ops: vec![op], buffers: Vec::new(), ..Batch::default() };
                self.shard.apply(batch, &mut self.disk, &mut effects);
            }
        }
        self.finish(effects);
    }

    /// Answers how many were refused.
    fn publish(&mut self, hot: bool, messages: &[(Message, Stamp)]) -> usize {
        let (mut effects, mut refused) = (Vec::new(), 0);
        if !self.is_durable {
            let (mut ops, mut data) = (Vec::new(), Vec::new());
            for (message, stamp) in messages {
                let start = data.len() as u32;
                data.extend([message.envelope(), message.properties(), message.body_bytes()].concat());
                let len = data.len() as u32 - start;
                let message = MessageRef { buffer: 0, start, len, envelope_bytes: 2, properties_bytes: 2 };
                let (targets, ttl_ms, priority) = (Targets::One(QUEUE), stamp.ttl_ms, stamp.priority);
                ops.push(Op::Enqueue(Enqueue { targets, message, ttl_ms, priority, publish: 1 }));
            }
            let batch = Batch { connection: 1, number: 1, ops, buffers: vec![Bytes::from(data)], ..Batch::default() };
            self.shard.apply(batch, &mut self.disk, &mut effects);
            refused = effects.iter().filter(|effect| matches!(effect, Effect::Rejected { .. })).count();
        } else {
            let offset = self.disk.log.len() as u32;
            self.disk.log.push(Entry::Messages(messages.to_vec()));
            for (message, stamp) in messages {
                let number = self.machine().next_sequence().0;
                self.disk.numbered.insert(number, (message.clone(), *stamp));
                let chunk = chunk_of(offset, message, *stamp);
                self.disk.retained[0] += u64::from(chunk.bytes);
                let message = message.clone();
                let logged = CommittedMessage {
                    origin: (0, 0, 0),
                    targets: &[QUEUE],
                    message,
                    stamp: *stamp,
                    chunk,
                    may_cache: hot,
                    may_deliver: true,
                };
                refused += usize::from(self.shard.enqueue_logged(logged, &mut self.disk, &mut effects).refused);
            }
        }
        self.finish(effects);
        refused
    }

    /// Delivers, takes note of what happened, has letters arrive, and logs.
    fn finish(&mut self, mut effects: Vec<Effect>) {
        loop {
            self.shard.deliver(&mut self.disk, &mut effects);
            let letters: Intervals = effects.drain(..).filter_map(|effect| self.note(effect)).collect();
            if !self.log() && letters.is_empty() {
                return;
            }
            let posted = Op::DeadLetterDone { queue: QUEUE, sequences: letters };
            self.shard.execute(0, posted, &mut self.disk, &mut effects);
        }
    }

    fn note(&mut self, effect: Effect) -> Option<Sequence> {
        match effect {
            Effect::Deliver(d) => {
                let number = number_of(&d.message);
                self.out.entry(d.consumer).or_default().push((number, d.sequence));
                self.seen.push((Seen::Deliver(d.consumer, number, lasting(d.attempts)), d.redelivered));
            }
            Effect::Reply { reply: Reply::Get(got), .. } => {
                let redelivered = got.as_ref().is_some_and(|got| got.redelivered);
                let got = got.map(|got| {
                    let number = number_of(&got.message);
                    self.out.entry(HOLDER).or_default().push((number, got.sequence));
                    (number, lasting(got.attempts), got.remaining)
                });
                self.seen.push((Seen::Got(got), redelivered));
            }
            Effect::Reply { reply: Reply::Picked(picked), .. } => {
                // The same message has another number on the other side.
                let picked: Vec<(u32, Sequence)> =
                    self.ready().into_iter().filter(|(_, sequence)| picked.iter().any(|it| it == *sequence)).collect();
                let numbers: Vec<u32> = picked.iter().map(|(number, _)| *number).collect();
                self.out.entry(MOVER).or_default().extend(picked);
                self.seen.push((Seen::Answer(format!("{numbers:?}")), false));
            }
            Effect::Reply { reply, .. } => self.seen.push((Seen::Answer(format!("{reply:?}")), false)),
            Effect::DeadLetter(letter) => {
                self.letters.insert((number_of(&letter.message), letter.reason));
                return Some(letter.sequence);
            }
            Effect::Rejected { .. } | Effect::BatchDone { .. } | Effect::Activity { .. } | Effect::GivenUp { .. } => {}
            Effect::CancelConsumer { .. } | Effect::QueueGone { .. } => panic!("the queue is never deleted"),
        }
        None
    }

    /// The journal goes to the log, and removals take effect. Returns whether more may be handed out than before.
    fn log(&mut self) -> bool {
        let mut has_reserved = false;
        let mut journals = Vec::new();
        self.shard.take_journals(|_, journal| journals.push(journal));
        for journal in journals {
            self.disk.log.extend(journal.returned.into_iter().map(Entry::Returned));
            self.disk
                .log
                .extend(journal.leaving.into_iter().map(|(reason, sequences)| Entry::Leaving(reason, sequences)));
            if let Some(reserved) = journal.reserved {
                self.disk.log.extend(reserved.said().map(Entry::HandedOut));
                self.shard.note_reserved(QUEUE, &reserved);
                has_reserved = true;
            }
            self.shard.remove(QUEUE, &journal.removed);
            self.disk.log.push(Entry::Removed(journal.removed));
        }
        self.disk.release(&self.shard.take_releases());
        assert_eq!(amounts(&self.machine().claims()), self.disk.retained, "what the queue retains on disk");
        has_reserved
    }

    /// What somebody sees who looks: all messages that nobody has, and what is on disk only.
    fn ready(&mut self) -> Vec<(u32, Sequence)> {
        let (mut all, mut from) = (Vec::new(), Some(Sequence(0)));
        while let Some(next) = from {
            let look = self.shard.look(QUEUE, next).expect("it is never deleted");
            for seen in look.seen {
                match seen {
                    LookedAt::Here(sight) => all.push((number_of(&sight.message), sight.sequence)),
                    LookedAt::OnDisk { chunk, messages } => {
                        let records = self.disk.read_chunk(QUEUE, &chunk).expect("the disk can be read");
                        for sequence in messages.iter().map(|outline| outline.sequence) {
                            let record = records[(sequence.0 - chunk.first) as usize].as_ref().expect("it is live");
                            all.push((number_of(&record.message), sequence));
                        }
                    }
                }
            }
            from = look.next;
        }
        all
    }

    fn settle(&mut self, consumer: ConsumerId, outcome: Outcome, picks: &[usize]) {
        let out = self.out.entry(consumer).or_default();
        let mut sequences = Intervals::default();
        for pick in picks {
            if !out.is_empty() {
                let at = pick % out.len();
                sequences.push(out.remove(at).1);
            }
        }
        self.run(Op::Settle { queue: QUEUE, consumer, outcome, sequences });
    }

    /// Everybody is gone, and what they had is ready again without having come back.
    fn lose_consumers(&mut self) {
        for consumer in std::mem::take(&mut self.out).into_keys().chain((0..3).map(consumer)) {
            self.machine().detach(consumer, false);
            let holding = Holding { queue: QUEUE, consumer, spec: None, arrival: 0, held: Intervals::default() };
            self.shard.adopt(&holding);
        }
    }

    /// All messages lie in a segment from now on.
    fn copy(&mut self) {
        let machine = self.shard.queue(QUEUE).expect("it is there");
        let runs: Vec<(u64, u64)> = machine.chunks().flat_map(|chunk| machine.live_in(&chunk)).collect();
        let run = |&(first, last): &(u64, u64)| {
            let count = (last - first + 1) as u32;
            let kind = ChunkKind::Run { records: count };
            Chunk { kind, first, count, bytes: count * 8, body_bytes: count * 4, file: SEGMENT, ..Chunk::default() }
        };
        self.disk.copied.extend(runs.iter().flat_map(|&(first, last)| first..=last));
        let runs: Vec<Chunk> = runs.iter().map(run).collect();
        let (mut releases, mut alive) = (Vec::new(), FxHashMap::default());
        let lost = self.machine().relocate(&|place| place.file == LOG, &runs, &mut releases, &mut alive);
        self.disk.release(&releases);
        self.disk.retained[1] += alive.values().sum::<u64>();
        assert_eq!(lost, 0, "everything was copied");
    }

    /// The node is back.
    fn restart(&mut self, snapshot: bool, now: u64) {
        let machine = self.machine();
        let settings = machine.settings().clone();
        let restored = if snapshot {
            let chunks: Vec<Chunk> = machine.chunks().collect();
            let removed: Vec<(u64, u64)> = chunks.iter().flat_map(|chunk| machine.removed_in(chunk)).collect();
            let (next, handed_out) = (machine.next_sequence(), machine.handed_out_up_to());
            let mut restored = Machine::restore(QUEUE, settings, next, handed_out, chunks, &removed);
            machine.returned().for_each(|(sequence, returned)| restored.restore_returned(sequence, returned));
            restored
        } else {
            self.replay(settings)
        };
        self.disk.retained = amounts(&restored.claims());
        self.shard = Shard::new();
        self.shard.restore(QUEUE, restored);
        self.out.clear();
        self.shard.begin(now, now, true);
        self.finish(Vec::new());
    }

    fn replay(&self, settings: Settings) -> Machine {
        let mut machine = Machine::new(QUEUE, settings);
        for (offset, entry) in self.disk.log.iter().enumerate() {
            match entry {
                Entry::Messages(messages) => {
                    for (message, stamp) in messages {
                        machine.enqueue_stored(chunk_of(offset as u32, message, *stamp));
                    }
                }
                Entry::Removed(sequences) => machine.remove(sequences, &mut Vec::new()),
                Entry::Returned(returned) => machine.note_return(returned),
                Entry::Leaving(reason, sequences) => machine.note_leaving(*reason, sequences),
                Entry::HandedOut(up_to) => machine.note_handed_out(*up_to),
            }
        }
        machine
    }
}

fn chunk_of(offset: u32, message: &Message, stamp: Stamp) -> Chunk {
    let (bytes, body_bytes) = (message.len() as u32, message.body_len() as u32);
    let (enqueued_at_ms, marks) = (stamp.enqueued_at_ms, stamp.into());
    Chunk { count: 1, bytes, body_bytes, file: LOG, offset, length: 1, enqueued_at_ms, marks, ..Chunk::default() }
}

fn consumer(local: u32) -> ConsumerId {
    match local {
        3 => HOLDER,
        4 => MOVER,
        _ => ConsumerId { connection: 1, local },
    }
}

/// Settings under which both are alike in every detail.
fn common(settings: Settings) -> Settings {
    // Byte limits have their own test, and unused queues are deleted.
    let mut limits =
        settings.limits.map(|limits| Box::new(QueueLimits { max_length_bytes: None, expires_ms: None, ..*limits }));
    if let Some(limits) = limits.as_deref_mut().filter(|limits| limits.order != Order::Arrival) {
        // Of messages that come together a full queue in memory delivers the first, to make room. The durable one waits for its log, and by then an urgent
        // one has come.
        limits.overflow = Overflow::DropHead;
    }
    Settings { auto_delete: false, limits, ..settings }
}

/// Excludes two cases in which deduplicating queues may differ.
fn avoid_differences_of_deduplication(limits: &mut QueueLimits, steps: &mut Vec<Step>) {
    // An expired message that has given up its key claims it again after a restart. The claim has an effect if a mover holds it.
    if steps.iter().any(|step| matches!(step, Step::Crash { .. })) {
        steps.retain(|step| !matches!(step, Step::Pick { .. }));
    }
    // A duplicate makes a queue in memory deliver and expire the earlier messages of its batch. A durable queue waits for its log first,
    // so it can still be full, or prefer a later message with a higher priority.
    limits.max_length = limits.max_length.filter(|_| limits.order == Order::Arrival);
    limits.message_ttl_ms = limits.message_ttl_ms.map(|ttl_ms| ttl_ms.max(1));
    for step in steps {
        if let Step::Publish { stamps, .. } = step {
            stamps.iter_mut().for_each(|(ttl_ms, _)| *ttl_ms = (*ttl_ms).max(1));
        }
    }
}

struct Pair {
    sides: [Side; 2],
    now: u64,
    next: u32,
    holds_back: bool,
}

impl Pair {
    fn new(settings: &Settings) -> Self {
        let holds_back = settings.limits.as_ref().is_some_and(|limits| limits.retry.is_some());
        Self { sides: [false, true].map(|durable| Side::new(settings, durable)), now: 0, next: 0, holds_back }
    }

    fn both(&mut self, op: &Op) {
        self.sides.iter_mut().for_each(|side| side.run(op.clone()));
    }

    fn step(&mut self, step: Step) {
        let queue = QUEUE;
        let token = Some(Token(1));
        match step {
            Step::Publish { hot, stamps } => {
                let messages: Vec<(Message, Stamp)> = stamps
                    .into_iter()
                    .map(|(ttl_ms, priority)| {
                        self.next += 1;
                        let message = Message::from_parts(b"\0\0", b"\0\0", &self.next.to_be_bytes());
                        (message, Stamp { enqueued_at_ms: self.now, ttl_ms, priority })
                    })
                    .collect();
                let refused = self.sides.each_mut().map(|side| side.publish(hot, &messages));
                assert_eq!(refused[0], refused[1], "refused publishes");
            }
            Step::Consume { local, spec } => {
                self.both(&Op::Detach {
                    queue,
                    consumer: consumer(local),
                    requeue: true,
                    is_bulk_close: false,
                    token: None,
                });
                self.sides.iter_mut().for_each(|side| drop(side.out.remove(&consumer(local))));
                self.both(&Op::Attach { queue, consumer: consumer(local), spec, token });
            }
            Step::Cancel { local, requeue } => {
                self.both(&Op::Detach { queue, consumer: consumer(local), requeue, is_bulk_close: false, token });
                if requeue {
                    self.sides.iter_mut().for_each(|side| drop(side.out.remove(&consumer(local))));
                }
            }
            Step::Settle { local, outcome, picks } => {
                // A mover acknowledges or gives back.
                let outcome = match outcome {
                    Outcome::Ack | Outcome::Discard if local == 4 => Outcome::Ack,
                    other => other,
                };
                self.sides.iter_mut().for_each(|side| side.settle(consumer(local), outcome, &picks));
            }
            Step::Get { no_ack } => self.both(&Op::Get { queue, holder: HOLDER, no_ack, token: Token(1) }),
            Step::Pick { picks } => {
                let seen = self.sides.each_mut().map(Side::ready);
                let numbers = seen.each_ref().map(|seen| seen.iter().map(|(number, _)| *number).collect::<Vec<_>>());
                assert_eq!(numbers[1], numbers[0], "what somebody sees who looks");
                for (side, seen) in self.sides.iter_mut().zip(seen).filter(|(_, seen)| !seen.is_empty()) {
                    let sequences = picks.iter().map(|pick| seen[pick % seen.len()].1).collect();
                    side.run(Op::Pick { queue, mover: MOVER, sequences, token: Token(1) });
                }
            }
            Step::Purge => self.both(&Op::Purge { queue, token }),
            Step::Wait { ms } => {
                self.now += ms;
                for side in &mut self.sides {
                    side.shard.set_now(self.now);
                    side.finish(Vec::new());
                }
            }
            Step::Move => self.sides[1].copy(),
            Step::Evict { age_ms } => {
                let Side { shard, disk, .. } = &mut self.sides[1];
                assert!(shard.evict((self.now + 1).saturating_sub(age_ms), disk));
                assert!(age_ms > 0 || shard.cached_bodies() == 0, "a body can be evicted in any state");
            }
            // In which order those come back that were held back meanwhile is not logged.
            Step::Crash { .. } if self.holds_back => {}
            Step::Crash { snapshot } => {
                self.sides[0].lose_consumers();
                self.sides[0].finish(Vec::new());
                self.sides[1].restart(snapshot, self.now);
            }
        }
        self.compare();
    }

    fn compare(&mut self) {
        let [memory, durable] = self.sides.each_mut().map(|side| std::mem::take(&mut side.seen));
        let what = |seen: &[(Seen, bool)]| seen.iter().map(|(seen, _)| seen.clone()).collect::<Vec<_>>();
        assert_eq!(what(&durable), what(&memory), "what the durable queue did, and the one in memory");
        // After a crash more may have been handed out than was: only that is said of messages which may be new.
        let honest = memory.iter().zip(&durable).all(|((_, memory), (_, durable))| *durable || !memory);
        assert!(honest, "a message that came back says so: {durable:?}");
        let letters = self.sides.each_mut().map(|side| std::mem::take(&mut side.letters));
        assert_eq!(letters[1], letters[0], "dead letters");
        let returns =
            self.sides.each_ref().map(|side| side.shard.queue(QUEUE).expect("it is there").returned().count());
        assert_eq!(returns[1], returns[0], "messages of which it is known that they came back");
        let counts = self.sides.each_ref().map(|side| side.shard.queue(QUEUE).expect("it is there").counts());
        assert_eq!(counts[1], counts[0]);
        let bytes = self.sides.each_mut().map(|side| side.machine().figures().ready_bytes);
        assert_eq!(bytes[1], bytes[0], "the size of the ready messages");
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn a_durable_queue_does_what_one_in_memory_does(
        settings in settings().prop_map(common),
        steps in prop::collection::vec(step(), 1..40),
        has_no_budget in no_budget(),
        is_unique in prop::bool::weighted(0.2),
    ) {
        let (mut settings, mut steps) = (settings, steps);
        if is_unique {
            let limits = settings.limits.get_or_insert_default();
            limits.unique = Some(KeyOf(|message| Some([number_of(message) as u8 % 7; 16])));
            avoid_differences_of_deduplication(limits, &mut steps);
        }
        let mut pair = Pair::new(&settings);
        for step in steps {
            pair.step(step);
            if has_no_budget {
                pair.step(Step::Evict { age_ms: 0 });
            }
        }
    }
}
