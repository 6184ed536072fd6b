//! Browsing the messages of a queue. It delivers nothing, changes no state and does not use the cache.
//!
//! Browsing proceeds in bounded steps, so the shard serves its clients in between. A step returns the locations of evicted messages,
//! and the caller reads them. No message is seen twice, because sequence numbers are permanent.

use crate::slot::State;
use crate::{Annotations, Chunk, ConsumerId, Machine, Message, QueueId, Sequence, Shard, Stamp};

/// A step ends after this many messages, or at the end of the chunk that exceeds it.
const STEP_MESSAGES: usize = 1000;
/// A step ends after chunks of this many bytes that the caller has to read.
const STEP_DISK_BYTES: u64 = 4 << 20;

/// The state of a browsed message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It can be delivered.
    Ready,
    /// It was requeued and waits for its retry.
    Delayed,
    /// It is unacknowledged.
    Out(ConsumerId),
    /// It is being dead-lettered.
    Leaving,
}

/// A browsed message.
#[derive(Clone, Debug)]
pub struct Sight {
    /// Its sequence number.
    pub sequence: Sequence,
    /// Its state.
    pub standing: Standing,
    /// A client may have received it before.
    pub redelivered: bool,
    /// Its enqueue time, TTL and priority.
    pub stamp: Stamp,
    /// The message with its annotations.
    pub message: Message,
}

/// A browsed message without the parts that are on disk.
#[derive(Clone, Debug)]
pub struct Outline {
    /// Its sequence number.
    pub sequence: Sequence,
    standing: Standing,
    redelivered: bool,
    annotations: Option<Annotations>,
}

impl Outline {
    fn settled(sequence: Sequence) -> Self {
        Self { sequence, standing: Standing::Leaving, redelivered: false, annotations: None }
    }

    /// Adds the parts that are on disk.
    #[must_use]
    pub fn complete(&self, message: Message, stamp: Stamp) -> Sight {
        let Self { sequence, standing, redelivered, .. } = *self;
        let annotated = self.annotations.as_ref().map(|added| (added.rules.apply)(&message, &added.bytes));
        Sight { sequence, standing, redelivered, stamp, message: annotated.unwrap_or(message) }
    }
}

/// A part of a step. The parts are in sequence order.
#[derive(Clone, Debug)]
pub enum Seen {
    /// A cached message.
    Here(Sight),
    /// Messages that the caller has to read.
    OnDisk {
        /// Their location.
        chunk: Chunk,
        /// The messages in sequence order, at least one.
        messages: Vec<Outline>,
    },
}

/// What decides when the messages of a queue expire.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lifetimes {
    /// The queue's message TTL in milliseconds.
    pub(crate) ttl_ms: Option<u64>,
    /// No message expires.
    pub(crate) ignores_ttl: bool,
    /// The next sequence number, and the time, when this node became the queue's leader.
    pub(crate) begun: (Sequence, u64),
}

impl Lifetimes {
    /// When a message expires, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn deadline(&self, sequence: Sequence, mut stamp: Stamp) -> Option<u64> {
        let (end, begun_ms) = self.begun;
        if sequence < end {
            // The clock of an earlier leader may have been ahead.
            stamp.enqueued_at_ms = stamp.enqueued_at_ms.min(begun_ms);
        }
        stamp.deadline(self.ttl_ms).filter(|_| !self.ignores_ttl)
    }
}

/// One step of browsing.
#[derive(Clone, Debug, Default)]
pub struct Look {
    /// The messages.
    pub seen: Vec<Seen>,
    /// The settled messages of this step whose removal is not committed yet.
    pub settled: Vec<Seen>,
    /// Where the next step begins; `None` at the end of the queue.
    pub next: Option<Sequence>,
    /// When the messages expire.
    pub lifetimes: Lifetimes,
    /// The number that the next message will get.
    pub end: Sequence,
}

impl Machine {
    pub(crate) fn lifetimes(&self) -> Lifetimes {
        let ignores_ttl = self.settings.limits.as_deref().is_some_and(|limits| limits.ignores_ttl);
        Lifetimes { ttl_ms: self.settings.rule(|limits| limits.message_ttl_ms), ignores_ttl, begun: self.begun }
    }

    /// Browses one step, beginning at a sequence number.
    #[must_use]
    pub fn look(&self, from: Sequence) -> Look {
        let mut look = Look { lifetimes: self.lifetimes(), end: self.next, ..Look::default() };
        let (mut visited, mut disk_bytes) = (0, 0);
        for chunk in self.chunks_from(from.0) {
            let first = chunk.first.max(from.0);
            if visited >= STEP_MESSAGES || disk_bytes >= STEP_DISK_BYTES {
                return Look { next: Some(Sequence(first)), ..look };
            }
            let live = self.locations.live().within(first, chunk.end() - 1).flat_map(|(first, last)| first..=last);
            let (mut messages, mut settled) = (Vec::new(), Vec::new());
            for number in live.inspect(|_| visited += 1) {
                match self.outline(number) {
                    Some(outline) => messages.push(outline),
                    None => settled.push(Outline::settled(Sequence(number))),
                }
            }
            if !settled.is_empty() {
                disk_bytes += u64::from(chunk.bytes);
                look.settled.push(Seen::OnDisk { chunk, messages: settled });
            }
            if let Some(cached) = messages.iter().map(|outline| self.sight(outline)).collect::<Option<Vec<_>>>() {
                look.seen.extend(cached);
            } else {
                disk_bytes += u64::from(chunk.bytes);
                look.seen.push(Seen::OnDisk { chunk, messages });
            }
        }
        for (number, _) in self.bodies.range(self.stored_below.max(from.0), u64::MAX) {
            if visited >= STEP_MESSAGES {
                return Look { next: Some(Sequence(number)), ..look };
            }
            visited += 1;
            look.seen.extend(self.outline(number).and_then(|outline| self.sight(&outline)));
        }
        look
    }

    /// Returns `None` for a settled message.
    fn outline(&self, number: u64) -> Option<Outline> {
        let (sequence, slot) = (Sequence(number), self.slots.get(number));
        let standing = match slot.map(|slot| (slot.state, slot.holder)) {
            None if !self.contains(sequence) => return None,
            None | Some((State::Ready, _)) => Standing::Ready,
            Some((State::Delayed, _)) => Standing::Delayed,
            Some((State::Held, holder)) => Standing::Out(self.holders.id(holder)),
            Some((State::Leaving, _)) => Standing::Leaving,
        };
        let annotations = self.returns.annotations().and_then(|all| all.get(sequence)).cloned();
        Some(Outline { sequence, standing, redelivered: self.is_redelivered(sequence, slot), annotations })
    }

    /// Returns `None` if the body is not cached.
    fn sight(&self, outline: &Outline) -> Option<Seen> {
        let (message, slot) = (self.cached(outline.sequence)?, self.slots.get(outline.sequence.0)?);
        Some(Seen::Here(outline.complete(message.clone(), slot.stamp())))
    }
}

impl Shard {
    /// [`Machine::look`] for one of the queues. Returns `None` if the queue does not exist.
    #[must_use]
    pub fn look(&self, queue: QueueId, from: Sequence) -> Option<Look> {
        self.queue(queue).map(|machine| machine.look(from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Intervals, Settings};

    const HOLDER: ConsumerId = ConsumerId { connection: 1, local: 1 };

    fn queue(messages: u64) -> Machine {
        let mut machine = Machine::new(QueueId(1), Settings::default());
        for number in 0..messages {
            machine.enqueue(Message::from_parts(b"\0\0", b"\0\0", &number.to_be_bytes()), Stamp::default(), 0);
        }
        machine
    }

    /// All sequences with who has them, and how many steps that took.
    fn walk(machine: &Machine) -> (Vec<(u64, Standing)>, usize) {
        let (mut all, mut steps, mut from) = (Vec::new(), 0, Some(Sequence(0)));
        while let Some(next) = from {
            let look = machine.look(next);
            all.extend(look.seen.into_iter().map(|seen| match seen {
                Seen::Here(sight) => (sight.sequence.0, sight.standing),
                Seen::OnDisk { .. } => panic!("nothing is on disk"),
            }));
            (from, steps) = (look.next, steps + 1);
        }
        (all, steps)
    }

    #[test]
    fn a_settled_message_is_listed_separately_until_its_removal_is_committed() {
        let mut machine = Machine::new(QueueId(1), Settings { durable: true, ..Settings::default() });
        machine.enqueue_stored(Chunk { count: 3, file: 1, ..Chunk::default() });
        assert!(machine.take_letter(Sequence(1)));
        let look = machine.look(Sequence(0));
        assert!(matches!(&look.seen[..], [Seen::OnDisk { messages, .. }] if messages.len() == 2));
        assert!(matches!(&look.settled[..], [Seen::OnDisk { messages, .. }] if messages[0].sequence == Sequence(1)));
        machine.remove(&Intervals::one(Sequence(1)), &mut Vec::new());
        assert!(machine.look(Sequence(0)).settled.is_empty());
    }

    #[test]
    fn a_look_sees_each_message_once_in_bounded_steps_and_changes_nothing() {
        let mut machine = queue(2500);
        let got = machine.get(HOLDER, false).expect("there are some");
        machine.remove(&Intervals::one(Sequence(7)), &mut Vec::new());
        let counts = machine.counts();
        let (all, steps) = walk(&machine);
        assert_eq!(steps, 3);
        assert_eq!(all.len(), 2499);
        assert_eq!(all[0], (got.sequence.0, Standing::Out(HOLDER)));
        assert!(all.windows(2).all(|pair| pair[0].0 < pair[1].0), "in the order of their places");
        assert!(all[1..].iter().all(|(number, standing)| *number != 7 && *standing == Standing::Ready));
        assert_eq!(machine.counts(), counts);
        assert_eq!(machine.get(HOLDER, false).map(|got| (got.sequence, got.redelivered)), Some((Sequence(1), false)));
    }
}
