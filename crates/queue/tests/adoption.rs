//! A leader that takes a queue over, with its messages on disk and some of them with consumers, gives each message to one consumer at a time.

use std::collections::BTreeMap;

use warrenmq_queue::{
    Admission, Chunk, ConsumerId, ConsumerSpec, Effect, Holding, Intervals, LoadedMessage, Machine, Message, Outcome,
    QueueId, Sequence, Settings, Shard, Stamp,
};

const QUEUE: QueueId = QueueId(1);

struct Disk;

impl Admission for Disk {
    fn admit(&mut self, _: ConsumerId, _: usize) -> bool {
        true
    }

    fn read_chunk(&mut self, _: QueueId, chunk: &Chunk) -> Option<Vec<Option<LoadedMessage>>> {
        let paged = |sequence: u64| LoadedMessage {
            message: Message::from_parts(b"\0\0", b"\0\0", &sequence.to_le_bytes()),
            stamp: Stamp::default(),
            offset: 0,
        };
        Some((chunk.first..chunk.end()).map(|sequence| Some(paged(sequence))).collect())
    }
}

/// Numbers below a bound.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }
}

fn consumer(local: u32) -> ConsumerId {
    ConsumerId { connection: 1, local }
}

fn deliver(shard: &mut Shard, out: &mut BTreeMap<u64, ConsumerId>, story: u64) {
    let mut effects = Vec::new();
    shard.deliver(&mut Disk, &mut effects);
    for effect in effects {
        let Effect::Deliver(delivery) = effect else { continue };
        let before = out.insert(delivery.sequence.0, delivery.consumer);
        assert_eq!(before, None, "story {story}: {:?} is with two", delivery.sequence);
    }
}

#[test]
fn a_new_leader_gives_a_message_to_one_consumer_at_a_time() {
    for story in 0..1000 {
        let mut random = Random(story);
        let mut chunks: Vec<Chunk> = Vec::new();
        for offset in 0..1 + random.below(6) {
            let gap = if random.below(3) == 0 { random.below(4) } else { 0 };
            let (first, count) = (chunks.last().map_or(0, Chunk::end) + gap, 1 + random.below(8) as u32);
            chunks.push(Chunk { first, count, bytes: count * 12, file: 1, offset: offset as u32, ..Chunk::default() });
        }
        let end = chunks.last().map_or(0, Chunk::end);
        let is_there = |sequence: &u64| chunks.iter().any(|chunk| (chunk.first..chunk.end()).contains(sequence));
        let mut there: Vec<u64> = (0..end).filter(is_there).collect();
        let removed: Vec<(u64, u64)> =
            there.extract_if(.., |_| random.below(4) == 0).map(|sequence| (sequence, sequence)).collect();
        let settings = Settings { durable: true, ..Settings::default() };
        let machine = Machine::restore(QUEUE, settings, Sequence(end), Sequence(end), chunks, &removed);
        let mut shard = Shard::new();
        shard.restore(QUEUE, machine);
        shard.begin(0, 0, true);
        let (mut out, mut committed) = (BTreeMap::new(), Vec::new());
        for local in 0..3 {
            let is_held = |sequence: &&u64| !out.contains_key(*sequence) && random.below(4) == 0;
            let held: Intervals = there.iter().filter(is_held).copied().map(Sequence).collect();
            out.extend(held.iter().map(|sequence| (sequence.0, consumer(local))));
            let spec = Some(ConsumerSpec { prefetch: random.below(6) as u32, ..ConsumerSpec::default() });
            assert!(shard.adopt(&Holding {
                queue: QUEUE,
                consumer: consumer(local),
                spec,
                arrival: u64::from(local),
                held
            }));
        }
        for _ in 0..30 {
            if random.below(3) == 0 {
                deliver(&mut shard, &mut out, story);
            }
            let place = random.below(out.len() as u64 + 1) as usize;
            let Some((&sequence, &consumer)) = out.iter().nth(place) else { continue };
            let outcome = if random.below(2) == 0 { Outcome::Ack } else { Outcome::Requeue };
            shard.settle(QUEUE, consumer, &Intervals::one(Sequence(sequence)), outcome);
            out.remove(&sequence);
            if random.below(3) == 0 {
                shard.take_journals(|queue, journal| committed.push((queue, journal.removed)));
                committed.drain(..).for_each(|(queue, removed)| shard.remove(queue, &removed));
            }
        }
        deliver(&mut shard, &mut out, story);
    }
}

#[test]
fn a_returning_exclusive_consumer_is_refused_if_another_has_taken_its_place() {
    let mut shard = Shard::new();
    shard.restore(QUEUE, Machine::new(QUEUE, Settings::default()));
    let holding = |connection, exclusive| Holding {
        queue: QUEUE,
        consumer: ConsumerId { connection, local: 1 },
        spec: Some(ConsumerSpec { exclusive, ..ConsumerSpec::default() }),
        arrival: connection,
        held: Intervals::default(),
    };
    assert!(shard.adopt(&holding(2, true)));
    assert!(shard.adopt(&holding(2, true)), "the same consumer in a new session");
    assert!(!shard.adopt(&holding(1, true)));
    assert!(!shard.adopt(&holding(3, false)));
    assert_eq!(shard.queue(QUEUE).map(|machine| machine.counts().consumers), Some(1));
}
