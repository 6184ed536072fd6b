//! What consumers add to messages that they give back, for the consumer that gets them next: the annotations of the outcome `modified` of AMQP 1.0.
//!
//! Only queues that track returns ([`QueueLimits::tracks_returns`](crate::QueueLimits::tracks_returns)) keep it, as RabbitMQ's quorum queues do. It is replicated: the
//! leader decides what is kept, and says so in the log ([`Journal::annotated`](crate::Journal::annotated)). The message itself stays as it is; it gets its annotations when
//! it is handed out, or leaves as a dead letter.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::{Intervals, Machine, Message, Sequence};

/// Most bytes that consumers may add to one message. What would be more is left out, and what was there before stays: a message that is tried for ever must not grow for ever.
pub const MAX_ANNOTATION_BYTES: usize = 16 * 1024;
/// The same for all messages of a queue together. They are in memory, and in each state that is stored.
pub const MAX_ANNOTATION_BYTES_OF_QUEUE: usize = 16 * 1024 * 1024;

/// How annotations are written, which this crate does not know. All queues of a program use the same rules.
#[derive(Debug)]
pub struct AnnotationRules {
    /// Two of them as one: where both name the same, the second counts.
    pub merge: fn(&[u8], &[u8]) -> Vec<u8>,
    /// A message with annotations.
    pub apply: fn(&Message, &[u8]) -> Message,
}

/// What is added to a message.
#[derive(Clone, Debug)]
pub struct Annotations {
    /// As the rules have it.
    pub bytes: Arc<[u8]>,
    /// The rules.
    pub rules: &'static AnnotationRules,
}

impl PartialEq for Annotations {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for Annotations {}

/// The annotations of a queue's messages.
#[derive(Debug, Default)]
pub(crate) struct AnnotatedMessages {
    of: BTreeMap<u64, Annotations>,
    bytes: usize,
    /// Until when consumers want messages to be held back that they are about to return, in milliseconds since 1970.
    until_ms: BTreeMap<u64, u64>,
}

impl AnnotatedMessages {
    /// Discards the requested delays, which are logged only with the return of their messages.
    pub(crate) fn forget_delays(&mut self) {
        self.until_ms.clear();
    }

    pub(crate) fn get(&self, sequence: Sequence) -> Option<&Annotations> {
        if self.of.is_empty() { None } else { self.of.get(&sequence.0) }
    }

    fn insert(&mut self, sequence: Sequence, annotations: Annotations) {
        self.bytes += annotations.bytes.len();
        if let Some(before) = self.of.insert(sequence.0, annotations) {
            self.bytes -= before.bytes.len();
        }
    }

    /// What a message would have with these.
    fn with(&self, sequence: Sequence, added: &Annotations) -> Annotations {
        match self.of.get(&sequence.0) {
            None => added.clone(),
            Some(before) => {
                let bytes = (added.rules.merge)(&before.bytes, &added.bytes).into();
                Annotations { bytes, rules: added.rules }
            }
        }
    }

    pub(crate) fn take_until(&mut self, sequence: Sequence) -> Option<u64> {
        if self.until_ms.is_empty() { None } else { self.until_ms.remove(&sequence.0) }
    }

    pub(crate) fn forget_within(&mut self, first: u64, last: u64) {
        if self.of.is_empty() && self.until_ms.is_empty() {
            return;
        }
        while let Some((&sequence, annotations)) = self.of.range(first..=last).next() {
            self.bytes -= annotations.bytes.len();
            self.of.remove(&sequence);
        }
        while let Some((&sequence, _)) = self.until_ms.range(first..=last).next() {
            self.until_ms.remove(&sequence);
        }
    }
}

impl Machine {
    /// A consumer adds annotations to messages that it is about to settle, and wants them to be held back until then, if they come back; 0: it does not say. Whether it still
    /// has them is not asked: after a change of leaders they may have gone back already.
    pub fn annotate(&mut self, sequences: &Intervals, added: &Annotations, until_ms: u64) {
        if !self.settings.limits.as_deref().is_some_and(|limits| limits.tracks_returns) {
            return;
        }
        let mut taken = Intervals::default();
        for sequence in sequences.iter() {
            if !self.contains(sequence) {
                continue;
            }
            let annotated = self.returns.annotations_mut();
            if until_ms > 0 {
                annotated.until_ms.insert(sequence.0, until_ms);
            }
            let all = annotated.with(sequence, added);
            let room = MAX_ANNOTATION_BYTES_OF_QUEUE.saturating_sub(annotated.bytes);
            if all.bytes.len() <= MAX_ANNOTATION_BYTES.min(room) {
                annotated.insert(sequence, all);
                taken.push(sequence);
            }
        }
        if self.settings.durable && !taken.is_empty() {
            self.journal.annotated.push((added.clone(), taken));
        }
    }

    /// The log says that messages got annotations.
    pub fn note_annotations(&mut self, sequences: &Intervals, added: &Annotations) {
        for sequence in self.live_among(sequences).iter() {
            let annotated = self.returns.annotations_mut();
            let all = annotated.with(sequence, added);
            annotated.insert(sequence, all);
        }
    }

    /// All annotations, for a snapshot.
    pub fn annotations(&self) -> impl Iterator<Item = (Sequence, &Annotations)> + '_ {
        self.returns
            .annotations()
            .into_iter()
            .flat_map(|all| &all.of)
            .map(|(&sequence, annotations)| (Sequence(sequence), annotations))
    }

    /// A message with what consumers have added to it. `None`: that is nothing.
    #[inline]
    pub(crate) fn annotated(&self, sequence: Sequence, message: &Message) -> Option<Message> {
        let Annotations { bytes, rules } = self.returns.annotations()?.get(sequence)?;
        Some((rules.apply)(message, bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ConsumerId, Outcome, QueueId, QueueLimits, Settings, Stamp};

    /// Annotations are text here, and stand behind the body.
    static RULES: AnnotationRules = AnnotationRules {
        merge: |older, newer| [older, newer].concat(),
        apply: |message, added| Message::from_parts(message.envelope(), message.properties(), added),
    };
    const HOLDER: ConsumerId = ConsumerId { connection: 1, local: 1 };

    fn annotations(bytes: &[u8]) -> Annotations {
        Annotations { bytes: bytes.into(), rules: &RULES }
    }

    fn queue(tracks_returns: bool) -> Machine {
        let limits = QueueLimits { tracks_returns, ..QueueLimits::default() };
        let mut machine = Machine::new(QueueId(1), Settings { limits: Some(Box::new(limits)), ..Settings::default() });
        for _ in 0..2 {
            machine.enqueue(Message::from_parts(b"\0\0", b"\0\0", b"body"), Stamp::default(), 0);
        }
        machine
    }

    /// Gets the first message, gives it back with these annotations, and answers what it had.
    fn give_back(machine: &mut Machine, added: &[u8], until_ms: u64) -> Vec<u8> {
        let got = machine.get(HOLDER, false).expect("there is one");
        let sequences = Intervals::one(got.sequence);
        machine.annotate(&sequences, &annotations(added), until_ms);
        machine.settle(HOLDER, &sequences, Outcome::Requeue);
        got.message.body_bytes().to_vec()
    }

    #[test]
    fn what_consumers_add_comes_with_the_next_delivery() {
        let mut machine = queue(true);
        assert_eq!(give_back(&mut machine, b"one ", 0), b"body");
        assert_eq!(give_back(&mut machine, b"two", 0), b"one ");
        assert_eq!(give_back(&mut machine, b"", 0), b"one two");
        machine.remove(&Intervals::one(Sequence(0)), &mut Vec::new());
        assert_eq!((machine.annotations().count(), machine.returns.annotations_mut().bytes), (0, 0));
        assert_eq!(give_back(&mut machine, b"", 0), b"body");
    }

    #[test]
    fn queues_that_do_not_track_returns_keep_none() {
        let mut machine = queue(false);
        give_back(&mut machine, b"one", 0);
        assert_eq!(give_back(&mut machine, b"one", 0), b"body");
    }

    #[test]
    fn a_message_gets_no_more_than_it_may_have() {
        let mut machine = queue(true);
        give_back(&mut machine, &vec![b'a'; MAX_ANNOTATION_BYTES], 0);
        give_back(&mut machine, b"b", 0);
        assert_eq!(give_back(&mut machine, b"b", 0), vec![b'a'; MAX_ANNOTATION_BYTES]);
    }

    #[test]
    fn a_message_is_held_back_until_its_consumer_wants_it_again() {
        let mut machine = queue(true);
        machine.set_now(1000);
        give_back(&mut machine, b"later", 2000);
        assert_eq!((machine.counts().ready, machine.next_retry()), (1, Some(2000)));
        machine.serve_for_test(2000);
        assert_eq!(give_back(&mut machine, b"", 1500), b"later");
        assert_eq!(machine.counts().ready, 2, "that time is over");
    }
}
