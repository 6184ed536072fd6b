//! The leader of one queue, with a simulated log, disk and clock.

use std::cell::Cell;
use std::collections::VecDeque;

use bytes::Bytes;
use warrenmq_queue::{
    Admission, Batch, Chunk, CommittedMessage, ConsumerId, ConsumerSpec, Dispatch, Effect, Enqueue, GroupKey,
    GroupListing, Grouping, Intervals, Journal, LoadedMessage, Machine, Message, MessageRef, Op, Outcome, QueueId,
    QueueLimits, Reply, Sequence, Settings, Shard, SpilledMessage, Stamp, Targets,
};

pub(crate) const QUEUE: QueueId = QueueId(1);
/// The number of messages in a log entry.
const ENTRY_MESSAGES: u32 = 50;

/// A message's body is a number. Its key is that number modulo `modulus`, and 0 stands for no key.
pub(crate) fn grouped(modulus: u32, concurrency: Option<u32>) -> Grouping {
    let extract = |source: &str, message: &Message, key: &mut Vec<u8>| {
        let value = u32::from_le_bytes(message.body_bytes().try_into().unwrap()) % source.parse::<u32>().unwrap();
        key.extend(value.to_le_bytes().iter().filter(|_| value > 0));
    };
    Grouping { key: GroupKey { source: modulus.to_string().into(), extract }, concurrency, rate: None }
}

/// Strict order for each body.
pub(crate) fn ordered() -> QueueLimits {
    let dispatch = Dispatch { grouping: Some(grouped(u32::MAX, Some(1))), ..Dispatch::default() };
    QueueLimits { dispatch, ..QueueLimits::default() }
}

pub(crate) fn worker(number: u32) -> ConsumerId {
    ConsumerId { connection: 1, local: number }
}

#[derive(Default)]
pub(crate) struct Host {
    /// The body and the stamp of each message, by sequence number.
    messages: Vec<(u32, Stamp)>,
    pub(crate) reads: u64,
    /// It advances whenever it is read.
    clock_ms: Cell<u64>,
    /// It advances by this much more, which shortens the time slices.
    pub(crate) extra_tick_ms: u64,
}

impl Host {
    fn load(&self, number: u64) -> LoadedMessage {
        let (body, stamp) = self.messages[number as usize];
        LoadedMessage { message: Message::from_parts(b"\0\0", b"\0\0", &body.to_le_bytes()), stamp, offset: 0 }
    }
}

impl Admission for Host {
    fn admit(&mut self, _: ConsumerId, _: usize) -> bool {
        true
    }

    fn read_chunk(&mut self, _: QueueId, chunk: &Chunk) -> Option<Vec<Option<LoadedMessage>>> {
        self.reads += 1;
        Some((chunk.first..chunk.end()).map(|number| Some(self.load(number))).collect())
    }

    fn spill(&mut self, messages: &[SpilledMessage<'_>]) -> Option<u64> {
        Some(messages[0].sequence.0 + 1)
    }

    fn clock_ms(&self) -> u64 {
        self.clock_ms.replace(self.clock_ms.get() + 1 + self.extra_tick_ms)
    }
}

pub(crate) struct Leader {
    pub(crate) shard: Shard,
    pub(crate) host: Host,
    pub(crate) now: u64,
    pub(crate) settings: Settings,
    pub(crate) may_cache: bool,
    /// Proposed and not committed.
    pub(crate) journals: VecDeque<Journal>,
    /// The dead letters in flight, as of the last call of [`Self::deliveries`].
    pub(crate) letters: Intervals,
    effects: Vec<Effect>,
}

impl Leader {
    pub(crate) fn new(durable: bool, limits: QueueLimits) -> Self {
        let settings = Settings { durable, limits: Some(Box::new(limits)), ..Settings::default() };
        let (shard, host, journals, letters, effects) = Default::default();
        let mut leader = Self { shard, host, now: 1_000_000, settings, may_cache: true, journals, letters, effects };
        leader.shard.set_now(leader.now);
        leader.execute(Op::Create { queue: QUEUE, settings: leader.settings.clone() });
        leader
    }

    pub(crate) fn machine(&self) -> &Machine {
        self.shard.queue(QUEUE).unwrap()
    }

    pub(crate) fn groups(&self) -> GroupListing {
        self.machine().message_groups(10).unwrap()
    }

    pub(crate) fn execute(&mut self, op: Op) {
        if !self.settings.durable || !self.shard.must_wait(&op, &mut self.host, &mut self.effects) {
            self.shard.execute(1, op, &mut self.host, &mut self.effects);
        }
    }

    pub(crate) fn configure(&mut self, change: impl FnOnce(&mut Settings)) {
        change(&mut self.settings);
        self.shard.reconfigure(QUEUE, self.settings.clone());
    }

    pub(crate) fn consume(&mut self, number: u32, prefetch: u32) {
        let spec = ConsumerSpec { prefetch, ..ConsumerSpec::default() };
        self.execute(Op::Attach { queue: QUEUE, consumer: worker(number), spec, token: None });
    }

    pub(crate) fn publish(&mut self, body: u32) -> u64 {
        self.publish_with(body, Stamp::default())
    }

    pub(crate) fn publish_with(&mut self, body: u32, stamp: Stamp) -> u64 {
        // A non-durable queue reuses the number of a rejected message.
        let number = self.machine().next_sequence().0;
        self.host.messages.truncate(number as usize);
        self.host.messages.push((body, Stamp { enqueued_at_ms: self.now, ..stamp }));
        let LoadedMessage { message, stamp, .. } = self.host.load(number);
        if self.settings.durable {
            let (offset, marks) = (number as u32 / ENTRY_MESSAGES * 1024, stamp.into());
            let chunk =
                Chunk { count: 1, bytes: 8, body_bytes: 4, file: 1, offset, length: 1000, marks, ..Chunk::default() };
            let (targets, may_cache) = (&[QUEUE], self.may_cache);
            let committed =
                CommittedMessage { targets, message, stamp, chunk, may_cache, may_deliver: true, origin: (0, 0, 0) };
            self.shard.enqueue_logged(committed, &mut self.host, &mut self.effects);
        } else {
            let message = MessageRef { buffer: 0, start: 0, len: 8, envelope_bytes: 2, properties_bytes: 2 };
            let Stamp { ttl_ms, priority, .. } = stamp;
            let ops = vec![Op::Enqueue(Enqueue { ttl_ms, priority, ..Enqueue::plain(Targets::One(QUEUE), message) })];
            let buffers = vec![Bytes::from([[0; 4], body.to_le_bytes()].concat())];
            self.shard.apply(Batch { ops, buffers, ..Batch::default() }, &mut self.host, &mut self.effects);
        }
        number
    }

    pub(crate) fn settle(&mut self, consumer: ConsumerId, number: u64, outcome: Outcome) {
        self.shard.settle(QUEUE, consumer, &Intervals::one(Sequence(number)), outcome);
    }

    pub(crate) fn confirm_letters(&mut self) {
        let sequences = std::mem::take(&mut self.letters);
        if !sequences.is_empty() {
            self.execute(Op::DeadLetterDone { queue: QUEUE, sequences });
        }
    }

    pub(crate) fn evict(&mut self) {
        while !self.shard.evict(self.now + 1, &mut self.host) {}
    }

    /// Commits the oldest journal, and returns its removals.
    pub(crate) fn commit(&mut self) -> Intervals {
        let removed = self.journals.pop_front().unwrap_or_default().removed;
        self.shard.remove(QUEUE, &removed);
        removed
    }

    /// A leader change that loses the uncommitted removals and keeps the consumers.
    pub(crate) fn fail_over(&mut self) {
        let holdings = self.shard.holdings();
        (self.journals, self.letters) = Default::default();
        self.shard.reset(|_| self.settings.clone());
        self.shard.begin(self.now, 0, false);
        holdings.iter().for_each(|holding| assert!(self.shard.adopt(holding)));
    }

    /// Takes one turn, and commits its reservations at once. Returns whether another turn is due.
    pub(crate) fn turn(&mut self) -> bool {
        self.shard.set_now(self.now);
        self.shard.deliver(&mut self.host, &mut self.effects);
        let mut journals = Vec::new();
        self.shard.take_journals(|_, journal| journals.push(journal));
        let reserved: Vec<_> = journals.iter_mut().filter_map(|journal| journal.reserved.take()).collect();
        reserved.iter().for_each(|reserved| self.shard.note_reserved(QUEUE, reserved));
        self.journals.extend(journals.into_iter().filter(|journal| !journal.removed.is_empty()));
        !reserved.is_empty() || self.shard.next_timer().is_some_and(|timer| timer <= self.now)
    }

    /// The deliveries since the last call. `basic.get` counts as worker 0.
    pub(crate) fn deliveries(&mut self) -> Vec<(ConsumerId, u64)> {
        let delivery = |effect| match effect {
            Effect::Deliver(delivery) => Some((delivery.consumer, delivery.sequence.0)),
            Effect::Reply { reply: Reply::Get(Some(got)), .. } => Some((worker(0), got.sequence.0)),
            Effect::DeadLetter(letter) => {
                self.letters.push(letter.sequence);
                None
            }
            _ => None,
        };
        self.effects.drain(..).filter_map(delivery).collect()
    }

    pub(crate) fn run_until_idle(&mut self) {
        assert!((0..10_000).any(|_| !self.turn()), "the queue never becomes idle");
    }

    /// Takes turns until the queue is idle, and returns the delivered messages.
    pub(crate) fn delivered(&mut self) -> Vec<u64> {
        self.run_until_idle();
        self.deliveries().into_iter().map(|(_, number)| number).collect()
    }
}
