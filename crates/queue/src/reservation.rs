//! How far a durable queue may hand out messages, so that none that was handed out comes back unmarked after a crash.
//!
//! The log says how far *before* anybody gets something: a range is reserved, and messages beyond it wait until it is longer. A node that
//! takes the queue over marks what it finds below the end of the range as redelivered. Too many marks do no harm, so the log need not hear of each delivery.
//!
//! At first a range is as long as consumers have room: somebody who holds ten messages has ten marked. Where deliveries had to wait for the log, more is
//! reserved ahead, up to [`MAX_AHEAD`], and asked for before it is needed.

use crate::{Machine, Sequence, Settings};

/// Reserved beyond what consumers have room for, once deliveries had to wait twice: more is asked for while half of it is left, and the log hears of
/// that within a few milliseconds.
const FIRST_AHEAD: u64 = 64;
/// At most so many: what the fastest consumers take while the log writes. So many messages may be marked though nobody had them.
const MAX_AHEAD: u64 = 65_536;

/// What the log is to say of how far messages are handed out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reserved {
    /// What it said before does not count any more.
    pub anew: bool,
    /// From now on everything below may be handed out.
    pub up_to: Sequence,
    /// A consumer waits for it.
    pub is_urgent: bool,
}

impl Reserved {
    /// The same as the log has it: everything below each of these may be handed out, and 0 stands for a new beginning.
    pub fn said(&self) -> impl Iterator<Item = Sequence> + use<> {
        let up_to = Some(self.up_to).filter(|&up_to| up_to > Sequence(0));
        self.anew.then_some(Sequence(0)).into_iter().chain(up_to)
    }
}

/// The ranges of a queue.
///
/// Invariant: what is handed out is below `granted`, and `granted` never above what the log has.
#[derive(Debug)]
pub(crate) struct Reservation {
    /// The log has it that everything below may have been handed out.
    logged: Sequence,
    /// What is below was there when this node took the queue over, and may have been handed out before.
    pub(crate) marked: Sequence,
    /// This node may hand out what is below.
    granted: Sequence,
    /// The log was asked for so much, and whether it was to hurry.
    asked: Sequence,
    is_urgent: bool,
    /// A consumer could have a message, if the log said so.
    is_awaited: bool,
    /// How much is reserved beyond what consumers have room for.
    ahead: u64,
    /// A late node may consume from the queue, and may hold messages below `marked`. See [`Shard::await_reports`](crate::Shard::await_reports).
    pub(crate) awaits_reports: bool,
}

impl Reservation {
    pub(crate) fn new(settings: &Settings) -> Self {
        // A queue in memory has no log that could say anything.
        let granted = Sequence(if settings.durable { 0 } else { u64::MAX });
        Self {
            logged: Sequence(0),
            marked: Sequence(0),
            granted,
            asked: granted,
            is_urgent: false,
            is_awaited: false,
            ahead: 0,
            awaits_reports: false,
        }
    }

    /// Whether a message may be handed out.
    #[inline]
    pub(crate) fn covers(&self, sequence: Sequence) -> bool {
        sequence < self.granted
    }
}

impl Machine {
    /// Everything below may have been handed out, as the log has it.
    #[must_use]
    pub fn handed_out_up_to(&self) -> Sequence {
        self.reservation.logged
    }

    /// The log says that everything below may be handed out; 0: what it said before does not count any more.
    pub fn note_handed_out(&mut self, up_to: Sequence) {
        let reservation = &mut self.reservation;
        if up_to == Sequence(0) {
            reservation.logged = up_to;
            return;
        }
        reservation.logged = reservation.logged.max(up_to);
        let granted = up_to.min(reservation.asked);
        if granted > reservation.granted {
            reservation.granted = granted;
            reservation.is_awaited = false;
        }
    }

    /// The log will never say anything again. Messages go out all the same, and are not marked after the next start.
    pub(crate) fn hand_out_freely(&mut self) {
        self.reservation.asked = Sequence(u64::MAX);
        self.note_handed_out(Sequence(u64::MAX));
    }

    /// The node takes the queue over. What it finds may have been handed out before, what comes from now on was not.
    pub(crate) fn begin_to_hand_out(&mut self) {
        if !self.settings.durable {
            return;
        }
        let known = self.reservation.logged.min(self.next_sequence());
        let Reservation { logged, awaits_reports, .. } = self.reservation;
        let new = Reservation::new(&self.settings);
        self.reservation = Reservation { logged, marked: known, granted: known, asked: known, awaits_reports, ..new };
        if logged > known {
            self.reserve_anew(known);
        }
    }

    /// No client gets anything any more: the log is to say what was handed out, and not what might have been.
    pub(crate) fn end_to_hand_out(&mut self) {
        let exact = self.delivered_below.max(self.reservation.marked).min(self.next_sequence());
        if self.settings.durable && self.reservation.asked > exact {
            self.reserve_anew(exact);
        }
    }

    fn reserve_anew(&mut self, up_to: Sequence) {
        (self.reservation.granted, self.reservation.asked) = (up_to, up_to);
        self.journal.reserved = Some(Reserved { anew: true, up_to, is_urgent: false });
    }

    /// Messages from this one on go to somebody soon.
    fn reserve(&mut self, from: Sequence, is_urgent: bool) {
        let room = self.consumers.room(MAX_AHEAD).max(1);
        let up_to =
            Sequence(from.0.saturating_add(room).saturating_add(self.reservation.ahead)).max(self.reservation.asked);
        (self.reservation.asked, self.reservation.is_urgent) = (up_to, is_urgent);
        let reserved = self.journal.reserved.get_or_insert_default();
        reserved.up_to = up_to;
        reserved.is_urgent |= is_urgent;
    }

    /// There is another consumer.
    pub(crate) fn reserve_for_consumers(&mut self) {
        if !self.settings.durable {
            return;
        }
        let is_empty = self.ready.len() == 0;
        let from = self.ready.head().map_or(self.next, |head| head.max(self.delivered_below));
        if from.0.saturating_add(self.consumers.room(MAX_AHEAD)) > self.reservation.asked.0 {
            // What is published from now on comes behind it in the log.
            self.reserve(from, !is_empty);
        }
    }

    /// Messages were handed out: more is reserved before that is needed.
    #[inline]
    pub(crate) fn reserve_ahead(&mut self) {
        let Reservation { asked, ahead, .. } = self.reservation;
        if ahead > 0 && asked.0.saturating_sub(self.delivered_below.0) < ahead / 2 {
            self.reserve(self.delivered_below, false);
        }
    }

    /// A consumer wants this message, which may not be handed out yet.
    pub(crate) fn await_log(&mut self, sequence: Sequence) {
        self.reservation.is_awaited = true;
        if sequence < self.reservation.asked && self.reservation.is_urgent {
            return;
        }
        self.reserve(sequence, true);
        // It should have been asked for earlier.
        self.reservation.ahead = (self.reservation.ahead * 2).clamp(FIRST_AHEAD, MAX_AHEAD);
    }

    /// Whether deliveries wait for the log.
    pub(crate) fn awaits_log(&self) -> bool {
        self.reservation.is_awaited
    }

    /// How many of the ready messages go to consumers as soon as the log says that they may.
    pub(crate) fn due_out(&self) -> u64 {
        let most = if self.dispatcher.is_some() { 1 } else { MAX_AHEAD };
        if self.awaits_log() { self.consumers.room(most).min(self.ready.len()) } else { 0 }
    }

    /// Whether the next message may not be handed out yet. Then the log is asked for it.
    pub(crate) fn must_wait(&mut self) -> bool {
        match self.next_delivery() {
            Some(next) if !self.reservation.covers(next) && !self.is_stale(next) => {
                self.await_log(next);
                true
            }
            _ => false,
        }
    }

    /// Whether whatever is there may be handed out.
    pub(crate) fn may_hand_out_all(&self) -> bool {
        self.reservation.granted >= self.next_sequence()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ConsumerId, ConsumerSpec, Effect, Intervals, Message, Outcome, QueueId, Stamp};

    const CONSUMER: ConsumerId = ConsumerId { connection: 1, local: 1 };

    /// A queue, and what its log says of it.
    struct CommittedMessage {
        machine: Machine,
        log: Vec<Sequence>,
    }

    impl CommittedMessage {
        fn new(messages: usize) -> Self {
            let mut machine = Machine::new(QueueId(1), Settings { durable: true, ..Settings::default() });
            (0..messages).for_each(|_| publish(&mut machine));
            Self { machine, log: Vec::new() }
        }

        fn consume(&mut self, prefetch: u32) {
            let spec = ConsumerSpec { prefetch, ..ConsumerSpec::default() };
            self.machine.attach(CONSUMER, spec).expect("it is alone");
        }

        fn deliver(&mut self) -> Vec<u64> {
            let effects = self.machine.serve_for_test(0);
            let sequence =
                |effect| if let Effect::Deliver(delivery) = effect { Some(delivery.sequence.0) } else { None };
            effects.into_iter().filter_map(sequence).collect()
        }

        /// Writes what is to be written; answers whether it was to hurry.
        fn write(&mut self) -> Option<bool> {
            let reserved = self.machine.take_journal().reserved?;
            for up_to in reserved.said() {
                self.machine.note_handed_out(up_to);
                self.log.push(up_to);
            }
            Some(reserved.is_urgent)
        }

        /// How many of these messages are marked after a start that finds this log.
        fn marked(&self, messages: usize) -> u64 {
            let mut next = Self::new(messages).machine;
            self.log.iter().for_each(|&up_to| next.note_handed_out(up_to));
            next.begin_to_hand_out();
            next.reservation.marked.0
        }
    }

    fn publish(machine: &mut Machine) {
        machine.enqueue(Message::from_parts(b"\0\0", b"\0\0", b""), Stamp::default(), 0);
    }

    #[test]
    fn nothing_is_handed_out_before_the_log_says_so_and_exactly_what_a_consumer_has_room_for_is_marked() {
        let mut queue = CommittedMessage::new(10);
        assert_eq!(queue.marked(10), 0, "nobody was ever there");
        queue.consume(3);
        assert_eq!(queue.deliver(), []);
        assert_eq!(queue.write(), Some(true));
        assert_eq!(queue.deliver(), [0, 1, 2]);
        assert_eq!((queue.write(), queue.marked(10)), (None, 3));
    }

    #[test]
    fn a_consumer_that_comes_first_waits_for_nothing() {
        let mut queue = CommittedMessage::new(0);
        queue.consume(0);
        assert_eq!(queue.write(), Some(false), "what is published comes behind it in the log");
        (0..1000).for_each(|_| publish(&mut queue.machine));
        assert_eq!(queue.deliver().len(), 1000);
    }

    #[test]
    fn deliveries_that_go_on_wait_for_the_log_a_few_times_only_and_are_always_covered() {
        let mut queue = CommittedMessage::new(100_000);
        queue.consume(10);
        let (mut waits, mut out) = (0, 0);
        while out < 100_000 {
            let delivered = queue.deliver();
            assert!(delivered.iter().all(|&sequence| Sequence(sequence) < queue.machine.handed_out_up_to()));
            waits += u32::from(delivered.is_empty());
            out += delivered.len();
            let delivered: Intervals = delivered.into_iter().map(Sequence).collect();
            queue.machine.settle(CONSUMER, &delivered, Outcome::Ack);
            queue.write();
        }
        assert!(waits <= 4, "{waits}");
        assert!(queue.marked(200_000) <= 100_000 + 10 + 2 * FIRST_AHEAD);
    }

    #[test]
    fn marks_are_exact_after_an_orderly_end_and_what_comes_after_a_start_has_none() {
        let mut queue = CommittedMessage::new(10);
        queue.consume(0);
        queue.write();
        assert_eq!(queue.deliver().len(), 10);
        (0..10).for_each(|_| publish(&mut queue.machine));
        assert_eq!(queue.marked(20), 20, "they may have been handed out");
        queue.machine.end_to_hand_out();
        queue.write();
        assert_eq!(queue.marked(20), 10);

        let mut next = CommittedMessage::new(10);
        next.machine.note_handed_out(Sequence(65_536));
        next.machine.begin_to_hand_out();
        (0..10).for_each(|_| publish(&mut next.machine));
        next.write();
        assert_eq!(next.marked(20), 10);
    }
}
