//! One queue: its messages, its consumers, and who gets what.

use std::collections::BTreeSet;

use crate::cold::{Chunk, Cold, Release};
use crate::consumers::Consumers;
use crate::early::Early;
use crate::line::{Key, Line};
use crate::live::{Live, Place, Slot, State};
use crate::reservation::{Reservation, Reserved};
use crate::returns::Returns;
use crate::timers_and_limits::TimersAndLimits;
use crate::{
    Annotations, ConsumerId, ConsumerSpec, ConsumerStrategy, Counts, Delivery, Effect, GetReply, Intervals, Message,
    Outcome, QueueId, Reason, Return, Sequence, Settings, Stamp, Tally,
};

/// What a durable queue wants in its log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Journal {
    /// Messages that are settled: to be removed.
    pub removed: Intervals,
    /// Messages that came back, in a queue that tracks returns, in order.
    pub returned: Vec<Return>,
    /// What consumers have added to messages.
    pub annotated: Vec<(Annotations, Intervals)>,
    /// Messages that leave as dead letters, and why.
    pub leaving: Vec<(Reason, Intervals)>,
    /// The queue counts as used until this time, in milliseconds since 1970; [`Journal::IN_USE`]: until somebody says otherwise.
    pub used_until_ms: Option<u64>,
    /// How far messages may be handed out; `None`: as before.
    pub reserved: Option<Reserved>,
}

impl Journal {
    /// A queue has consumers, which are a use of it.
    pub const IN_USE: u64 = u64::MAX;
    /// The queue's leader has deleted it. Final: no later use replaces it.
    pub const DELETED: u64 = u64::MAX - 1;

    /// Whether somebody waits for it.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        self.reserved.is_some_and(|reserved| reserved.is_urgent)
    }
}

/// A message that was brought back from disk, and where it lies there.
#[derive(Clone, Debug)]
pub struct Paged {
    /// The message.
    pub message: Message,
    /// Its place.
    pub place: Place,
    /// What it said when it entered.
    pub stamp: Stamp,
}

/// Decides, at the moment of delivery, whether a consumer's connection can take one more message. This is how a slow reader
/// stops its deliveries: bytes wait in the queue, not in front of its socket.
pub trait Admission {
    /// Whether `consumer` may be given a message of `bytes`. After a `false` the consumer gets nothing until it is resumed.
    fn admit(&mut self, consumer: ConsumerId, bytes: usize) -> bool;

    /// Whether other queues have their turn after the message that was just admitted: its consumer shares a limit with consumers of these.
    fn is_others_turn(&self) -> bool {
        false
    }

    /// Reads a chunk of a durable queue back from disk: all messages that its entry brought for the queue, in order; `None` among them
    /// stands for one that is lost. `None` in place of all says nothing about them: the disk cannot be read at present, and is asked again.
    /// Queues in memory have no chunks.
    fn read_chunk(&mut self, _queue: QueueId, _chunk: &Chunk) -> Option<Vec<Option<Paged>>> {
        Some(Vec::new())
    }
}

/// Why a consumer cannot be attached: another one, or this one, wants the queue for itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AttachRefused;

/// A queue.
///
/// Invariants:
/// - `line` holds the `Ready` messages that do not simply follow each other from `cursor` on (`order.rs`);
/// - `ready` and `unacked` count the `Ready` and the `Out` messages in memory, `ready_bytes` the bodies of the `Ready` ones;
/// - what is cold follows what is in memory and was not handed out since the node started; below `purged_up_to` it is settled.
#[derive(Debug)]
pub struct Machine {
    pub(crate) id: QueueId,
    pub(crate) settings: Settings,
    pub(crate) live: Live,
    /// No message below was never handed out, but for those in the line.
    pub(crate) cursor: Sequence,
    pub(crate) line: Line,
    pub(crate) ready: u64,
    pub(crate) ready_bytes: u64,
    pub(crate) unacked: u64,
    pub(crate) unacked_bytes: u64,
    pub(crate) tally: Tally,
    pub(crate) consumers: Consumers,
    pub(crate) cold: Cold,
    pub(crate) returns: Returns,
    /// What more there is to do; most queues have none.
    pub(crate) timers: Option<Box<TimersAndLimits>>,
    /// Cold messages below this were purged and wait for their removal.
    pub(crate) purged_up_to: u64,
    pub(crate) reservation: Reservation,
    pub(crate) journal: Journal,
    /// Messages below this were here when the node took the queue over, at this time in milliseconds since 1970.
    pub(crate) begun: (Sequence, u64),
    /// The log entry that brought the last message, and how many it brought so far.
    pub(crate) last_entry: (u64, u32, u32),
    /// Set once the queue has been allowed to deliver before the sync.
    pub(crate) early: Option<Box<Early>>,
}

impl Machine {
    /// An empty queue.
    #[must_use]
    pub fn new(id: QueueId, settings: Settings) -> Self {
        let consumers = Consumers::new(settings.consumer_strategy);
        let timers = settings.need_upkeep().then(Box::default);
        let reservation = Reservation::new(&settings);
        Self {
            id,
            settings,
            live: Live::default(),
            cursor: Sequence(0),
            line: Line::default(),
            ready: 0,
            ready_bytes: 0,
            unacked: 0,
            unacked_bytes: 0,
            tally: Tally::default(),
            consumers,
            cold: Cold::default(),
            returns: Returns::default(),
            timers,
            purged_up_to: 0,
            reservation,
            journal: Journal::default(),
            begun: (Sequence(0), 0),
            last_entry: (0, 0, 0),
            early: None,
        }
    }

    /// How it behaves.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Ready messages, unacked messages and consumers.
    #[must_use]
    pub fn counts(&self) -> Counts {
        Counts {
            ready: self.ready + self.cold_ready(),
            unacked: self.unacked + self.cold.picks.out().count() as u64,
            consumers: u32::try_from(self.consumers.len()).unwrap_or(u32::MAX),
            delayed: self.delayed() + self.letters(),
            active: self.consumers.active(),
            is_waited_for: self.consumers.has_room(),
        }
    }

    /// Whether there is something to deliver and somebody who can take it.
    #[must_use]
    pub fn can_deliver(&self) -> bool {
        self.ready + self.cold_ready() > 0 && self.consumers.next().is_some()
    }

    /// Whether a message that comes now would be delivered at once: then it need not go to disk only, whatever the budget says.
    #[must_use]
    pub fn has_waiting_consumer(&self) -> bool {
        self.ready == 0 && self.cold.is_empty() && self.consumers.next().is_some()
    }

    // ---- replicated state -------------------------------------------------------------------------------------------

    /// Puts a message at the end, in memory. While there is a cold part only those do that [`stand out`](Machine::stands_out); for others see
    /// [`Machine::enqueue_cold`].
    pub fn enqueue(&mut self, message: Message, stamp: Stamp, place: Option<Place>) -> Sequence {
        if stamp.ttl_ms != Stamp::NO_TTL {
            self.need_upkeep();
        }
        self.tally.published += 1;
        let slot = Slot { message, state: State::Ready, redelivered: false, stamp, place };
        if !self.is_cold() && !self.stands_out(&stamp) {
            // The common case: it goes when all before it have.
            self.ready += 1;
            self.ready_bytes += slot.message.body_len() as u64;
            return self.live.push(slot);
        }
        debug_assert!(self.stands_out(&stamp), "in-memory messages precede those on disk");
        let sequence = self.put_last(slot);
        self.line_up(sequence);
        self.refuse_duplicate(sequence);
        sequence
    }

    /// Gives a message the next number, and a place in memory wherever those before it are.
    pub(crate) fn put_last(&mut self, slot: Slot) -> Sequence {
        let sequence = self.next_sequence();
        if self.is_cold() {
            self.cold.push_held();
        }
        self.live.put(sequence, slot);
        sequence
    }

    /// All messages of this queue are in memory: it has to know them all.
    pub(crate) fn is_whole(&self) -> bool {
        self.settings.rule(|limits| limits.unique).is_some()
    }

    /// The number that the next message will get.
    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.cold.end().map_or(self.live.next_sequence(), Sequence)
    }

    /// Takes messages out, whatever their state, and says which bytes on disk are needed no more. Returns how many bytes of
    /// memory they had.
    pub fn remove(&mut self, sequences: &Intervals, releases: &mut Vec<Release>) -> u64 {
        let mut bytes = 0;
        let mut ahead = Vec::new();
        for &(first, last) in sequences.runs() {
            let cold_from = self.live.next_sequence().0;
            for sequence in first..=last.min(cold_from.saturating_sub(1)) {
                bytes += self.remove_one(Sequence(sequence), releases);
            }
            if last >= cold_from {
                let first = first.max(cold_from);
                ahead.extend(self.live.ahead_within(first, last));
                for sequence in ahead.drain(..) {
                    bytes += self.remove_one(sequence, releases);
                }
                self.cold.remove(first, last);
                self.returns.forget_within(first, last);
            }
        }
        self.drop_dead_chunks(releases);
        bytes
    }

    fn remove_one(&mut self, sequence: Sequence, releases: &mut Vec<Release>) -> u64 {
        let Some(slot) = self.live.remove(sequence) else { return 0 };
        if self.settings.limits.is_some() {
            self.forget_key(&slot.message, sequence);
        }
        let bytes = slot.message.len() as u64;
        if let Some(place) = slot.place {
            // Neighbours mostly lie in the same file, and each release takes a lock of the log.
            match releases.last_mut().filter(|last| last.file == place.file && !last.lost) {
                Some(last) => (last.bytes, last.messages) = (last.bytes + bytes, last.messages + 1),
                None => releases.push(Release { file: place.file, bytes, messages: 1, lost: false }),
            }
        }
        match slot.state {
            State::Out(consumer) => {
                self.unacked -= 1;
                self.unacked_bytes -= slot.message.body_len() as u64;
                self.consumers.credit(consumer, 1);
            }
            State::Delayed => self.forget_delayed(sequence),
            State::Ready => drop(self.forget_ready(sequence, &slot.stamp, slot.message.body_len())),
            State::Settled | State::Leaving => {}
        }
        self.returns.forget(sequence);
        bytes
    }

    /// The queue is deleted: says what it needs no more, and how many bytes of memory it had.
    pub fn forget_all(&mut self, releases: &mut Vec<Release>) -> u64 {
        let mut bytes = 0;
        for (_, slot) in self.live.iter() {
            bytes += slot.message.len() as u64;
            releases.extend(slot.release());
        }
        releases.extend(self.cold_chunks().map(Chunk::release));
        bytes
    }

    /// What is to be written to the log since the last call.
    pub fn take_journal(&mut self) -> Journal {
        std::mem::take(&mut self.journal)
    }

    /// A message in memory, its place and whether it was handed out before: for snapshots and moves.
    pub fn messages(&self) -> impl Iterator<Item = (Sequence, &Message, Option<Place>, Stamp)> {
        self.live.iter().map(|(sequence, slot)| (sequence, &slot.message, slot.place, slot.stamp))
    }

    // ---- leader-local state -----------------------------------------------------------------------------------------

    /// Settles deliveries that are out with `consumer`, and answers which of them are now to be removed. Those that go back to the queue
    /// are not; nor are dead letters, which go when they have arrived. Stale numbers are passed over.
    pub fn settle(&mut self, consumer: ConsumerId, sequences: &Intervals, outcome: Outcome) -> Intervals {
        let (settled, count) = self.settle_held(consumer, sequences, outcome);
        if outcome == Outcome::Ack && !consumer.is_mover() {
            self.tally.acknowledged += u64::from(count);
        }
        self.consumers.credit(consumer, count);
        settled
    }

    /// [`Machine::settle`] without the consumer's credit. Also returns the number of deliveries that the consumer held.
    #[inline]
    pub(crate) fn settle_held(
        &mut self,
        consumer: ConsumerId,
        sequences: &Intervals,
        outcome: Outcome,
    ) -> (Intervals, u32) {
        let mut settled = Intervals::default();
        let (mut count, mut bytes) = (0, 0);
        for sequence in sequences.iter() {
            let Some(slot) = self.live.get_mut(sequence).filter(|slot| slot.state == State::Out(consumer)) else {
                if self.settle_moved(consumer, sequence, outcome) {
                    settled.push(sequence);
                    if self.settings.durable {
                        self.journal.removed.push(sequence);
                    }
                }
                continue;
            };
            count += 1;
            bytes += slot.message.body_len() as u64;
            match outcome {
                Outcome::Discard if self.settings.dead_letters() => self.dispose(sequence, Reason::Rejected),
                Outcome::Ack | Outcome::Discard => {
                    slot.state = State::Settled;
                    settled.push(sequence);
                    if self.settings.durable {
                        self.journal.removed.push(sequence);
                    }
                }
                Outcome::Requeue => self.come_back(consumer, sequence, false),
                Outcome::Fail => self.come_back(consumer, sequence, true),
            }
        }
        self.unacked -= u64::from(count);
        self.unacked_bytes -= bytes;
        (settled, count)
    }

    /// A message was out and is ready again.
    pub(crate) fn make_ready(&mut self, sequence: Sequence) {
        let slot = self.live.get_mut(sequence).expect("delivered messages are live");
        slot.state = State::Ready;
        slot.redelivered = true;
        self.line_up(sequence);
    }

    /// Messages were out with a consumer and never reached it: ready again, and not counted as returned.
    pub(crate) fn return_lost(&mut self, consumer: ConsumerId, sequences: &[Sequence]) {
        self.unacked -= sequences.len() as u64;
        let bodies = sequences.iter().filter_map(|&sequence| self.live.get(sequence));
        self.unacked_bytes -= bodies.map(|slot| slot.message.body_len() as u64).sum::<u64>();
        for &sequence in sequences {
            if consumer.is_mover() { self.settle_down(sequence) } else { self.make_ready(sequence) }
        }
        self.consumers.credit(consumer, u32::try_from(sequences.len()).unwrap_or(u32::MAX));
    }

    /// A message that nobody seemed to have turns out to be with a consumer. Returns whether that was so.
    pub(crate) fn claim(&mut self, sequence: Sequence, consumer: ConsumerId) -> bool {
        let Some(slot) = self.live.get(sequence) else { return false };
        let (stamp, bytes) = (slot.stamp, slot.message.body_len() as u64);
        match slot.state {
            // It was held back for long enough, but nobody has looked yet.
            State::Delayed => self.forget_delayed(sequence),
            State::Ready => self.take_from_anywhere(sequence, &stamp),
            State::Out(_) | State::Settled | State::Leaving => return false,
        }
        self.live.get_mut(sequence).expect("ready messages are live").state = State::Out(consumer);
        self.unacked += 1;
        self.unacked_bytes += bytes;
        true
    }

    /// A ready message with this stamp is ready no more, though others may go before it; its state is still to be changed.
    pub(crate) fn take_from_anywhere(&mut self, sequence: Sequence, stamp: &Stamp) {
        if !self.is_lined(sequence, stamp) && sequence < self.live.next_sequence() {
            self.move_cursor_over(sequence);
        }
        self.take_out(sequence);
    }

    /// Starts a consumer. Returns its place among all that ever came.
    ///
    /// # Errors
    /// When it or another one wants to be alone, or an exclusive one meets a single active consumer queue.
    pub fn attach(&mut self, consumer: ConsumerId, spec: ConsumerSpec) -> Result<u64, AttachRefused> {
        if self.consumers.has_exclusive()
            || (spec.exclusive
                && (self.consumers.len() > 0 || self.settings.consumer_strategy != ConsumerStrategy::All))
        {
            return Err(AttachRefused);
        }
        let arrival = self.consumers.add(consumer, spec);
        self.reserve_for_consumers();
        Ok(arrival)
    }

    /// Tells consumers which one is the single active one now.
    pub(crate) fn tell_activity(&mut self, effects: &mut Vec<Effect>) {
        let ready = self.counts().ready;
        for (consumer, is_active) in self.consumers.take_news().into_iter().zip([false, true]) {
            let ready = if is_active { ready } else { 0 };
            effects.extend(consumer.map(|consumer| Effect::Activity { consumer, is_active, ready }));
        }
    }

    /// Ends a consumer, or gives back what a holder got. Returns whether a consumer went.
    pub fn detach(&mut self, consumer: ConsumerId, requeue: bool) -> bool {
        let held = self.consumers.remove(consumer);
        if requeue {
            // A consumer's deliveries are counted, a holder's are not: it has as many as there are.
            let left = usize::try_from(held.map_or(u64::MAX, u64::from).min(self.unacked)).unwrap_or(usize::MAX);
            let below = self.live.below(self.out_up_to());
            let out = below.filter(|(_, slot)| slot.state == State::Out(consumer));
            let mut bytes = 0;
            let out = out.take(left).map(|(sequence, slot)| {
                bytes += slot.message.body_len() as u64;
                (sequence, slot.stamp)
            });
            let out: Vec<(Sequence, Stamp)> = out.collect();
            self.unacked_bytes -= bytes;
            // As they were handed out, so they come back.
            let mut out: Vec<(Key, Sequence)> =
                out.into_iter().map(|(sequence, stamp)| (self.key_of(sequence, &stamp), sequence)).collect();
            out.sort_unstable();
            self.unacked -= out.len() as u64;
            out.into_iter().for_each(|(_, sequence)| self.come_back(consumer, sequence, true));
            self.put_back_picks(consumer);
            self.return_early(consumer, |_| false);
        }
        held.is_some()
    }

    /// The consumers of connections, and whoever else of them holds messages.
    #[must_use]
    pub fn holders(&mut self, is_of_one: impl Fn(u64) -> bool) -> Vec<ConsumerId> {
        let mut holders: BTreeSet<ConsumerId> = self.consumers.ids().collect();
        holders.extend(self.cold.picks.out().map(|(_, mover)| mover).chain(self.early_holders()));
        for (_, slot) in self.live.below(self.out_up_to()) {
            if let State::Out(holder) = slot.state {
                holders.insert(holder);
            }
        }
        holders.into_iter().filter(|holder| is_of_one(holder.connection)).collect()
    }

    /// The consumers.
    pub fn consumers(&self) -> impl Iterator<Item = ConsumerId> + '_ {
        self.consumers.ids()
    }

    /// A consumer that admission turned away can take messages again.
    pub fn resume(&mut self, consumer: ConsumerId) {
        self.consumers.resume(consumer);
    }

    /// Takes the next message for `holder`, which is not one of the consumers.
    pub fn get(&mut self, holder: ConsumerId, no_ack: bool) -> Option<GetReply> {
        let Some(sequence) = self.next_ready().filter(|&sequence| !self.is_stale(sequence)) else {
            self.tally.got_nothing += 1;
            return None;
        };
        let (attempts, annotated) = (self.attempts(sequence), self.annotated(sequence));
        let (message, redelivered) = self.hand_out(sequence, holder, no_ack);
        let message = annotated.unwrap_or(message);
        self.tally.handed_out(true, no_ack, redelivered);
        self.reserve_ahead();
        // What has expired behind it is at the head now, and not among those that are left.
        self.expire(false);
        Some(GetReply { queue: self.id, sequence, redelivered, attempts, message, remaining: self.counts().ready })
    }

    /// Settles all ready messages, and answers which: they are to be removed.
    pub fn purge(&mut self) -> Intervals {
        let mut sequences: Intervals = std::mem::take(&mut self.line).into_sequences().collect();
        self.take_delayed().into_iter().for_each(|sequence| sequences.push(sequence));
        for sequence in sequences.iter() {
            self.live.get_mut(sequence).expect("ready messages are live").state = State::Settled;
        }
        while let Some(sequence) = self.live.next_at(self.cursor) {
            let slot = self.live.get_mut(sequence).expect("the entry was found above");
            if slot.state == State::Ready {
                slot.state = State::Settled;
                sequences.push(sequence);
            }
            self.cursor = Sequence(sequence.0 + 1);
        }
        for (sequence, slot) in self.live.ahead().filter(|(_, slot)| slot.state == State::Ready) {
            slot.state = State::Settled;
            sequences.push(sequence);
        }
        self.ready = 0;
        self.ready_bytes = 0;
        if let (Some(front), Some(end)) = (self.cold.front(), self.cold.end()) {
            if front.first >= self.purged_up_to {
                // Those that are held in memory may be out with somebody.
                let alive = self.cold.removed().gaps_within(front.first, end - 1);
                alive.into_iter().for_each(|(first, last)| sequences.push_run(first, last));
            }
            self.purged_up_to = end;
        }
        if self.settings.durable {
            sequences.runs().iter().for_each(|&(first, last)| self.journal.removed.push_run(first, last));
        }
        sequences
    }

    /// Delivers while there are messages and consumers with room. Returns whether it stopped before that, because it is the turn of other queues.
    pub fn pump<A: Admission>(&mut self, admission: &mut A, effects: &mut Vec<Effect>) -> bool {
        let mut is_others_turn = false;
        while self.ready > 0 && !is_others_turn {
            let Some(slot) = self.consumers.next() else { break };
            let Some(sequence) = self.next_ready() else { break };
            if self.timers.is_some() && self.is_stale(sequence) {
                self.expire(false);
                // Of what has expired not all can go now: it is not delivered either.
                if self.next_ready() == Some(sequence) {
                    break;
                }
                continue;
            }
            if !self.reservation.covers(sequence) {
                self.await_log(sequence);
                break;
            }
            let consumer = self.consumers.get(slot);
            let (id, no_ack) = (consumer.id, consumer.spec.no_ack);
            let annotated = self.annotated(sequence);
            let plain = || self.live.get(sequence).expect("ready messages are live").message.len();
            let bytes = annotated.as_ref().map_or_else(plain, Message::len);
            if !admission.admit(id, bytes) {
                self.consumers.park(slot);
                continue;
            }
            let attempts = self.attempts(sequence);
            let (message, redelivered) = self.hand_out(sequence, id, no_ack);
            let message = annotated.unwrap_or(message);
            self.tally.handed_out(false, no_ack, redelivered);
            self.consumers.served(slot);
            let delivery = Delivery { consumer: id, queue: self.id, sequence, redelivered, attempts, message };
            effects.push(Effect::Deliver(delivery));
            is_others_turn = admission.is_others_turn();
        }
        self.reserve_ahead();
        is_others_turn
    }

    fn hand_out(&mut self, sequence: Sequence, to: ConsumerId, no_ack: bool) -> (Message, bool) {
        debug_assert!(self.reservation.covers(sequence), "a delivery is logged before it is sent");
        if self.timers.is_none() && self.line.is_empty() {
            // The common case: it is the one at the cursor.
            let slot = self.live.get(sequence).expect("ready messages are live");
            self.ready -= 1;
            self.ready_bytes -= slot.message.body_len() as u64;
            self.cursor = Sequence(sequence.0 + 1);
        } else {
            self.take_out(sequence);
        }
        if no_ack && !self.settings.durable {
            self.returns.forget(sequence);
            let slot = self.live.remove(sequence).expect("ready messages are live");
            self.forget_key(&slot.message, sequence);
            return (slot.message, slot.redelivered);
        }
        let slot = self.live.get_mut(sequence).expect("ready messages are live");
        if no_ack {
            slot.state = State::Settled;
            self.journal.removed.push(sequence);
        } else {
            self.unacked += 1;
            self.unacked_bytes += slot.message.body_len() as u64;
            slot.state = State::Out(to);
        }
        (slot.message.clone(), slot.redelivered)
    }
}
