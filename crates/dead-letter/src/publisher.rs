//! Publishes the messages that leave queues to their dead-letter exchanges, and reports the results to those queues.
//!
//! One task serves all queues of the node. Shards treat it as a connection: it sends them batches, and a batch is done when a
//! publisher would get its confirm. Only then does the letter leave its queue, so a crash can duplicate it but cannot lose it.
//! [`death`] writes a letter's history.
//!
//! With the strategy `at-least-once`, a letter that reaches no queue or is rejected goes back to its queue for a retry. Otherwise it is
//! dropped, as in RabbitMQ. With either strategy, a letter also goes back while its targets have no space for it, or while
//! their shard has no majority.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use amqp::{Properties, PropertiesBuilder};
use inboxes::{ClientInput, ConnectionHandle, Event, ShardInput, ShardSlot};
use metadata::Vhost;
use queue::{FailedLetter, Intervals, Letter, Op, QueueId, Reason};
use runtime::{Mailbox, clock};
use rustc_hash::{FxHashMap, FxHashSet};
use shards::{
    LeaseCheck, PendingDeadLetter, REASON_UNKNOWN, Route, Shards, Turns, sender_selected, split_envelope, without_bcc,
};
use topology::{Claim, ConnectionId, DeadLetterStrategy, QueueKind, QueueRecord};

use crate::counts::DeadLetterCounts;
use crate::death;
use crate::delayed_message::DelayedMessage;
use crate::outlet::{Outgoing, Outlet, Reached};

/// Letters that are published in one turn: they are confirmed together, so that a slow target holds up few.
const TURN_LETTERS: usize = 256;
/// Bytes that are on their way to available shards at a time. Beyond that letters wait in their queues' memory.
const IN_FLIGHT_BYTES: usize = 16 * 1024 * 1024;
/// The steps of a fan-out that are in flight at a time. With two, the shards apply one while the next is routed.
const IN_FLIGHT_STEPS: usize = 2;

/// A leader rejects an entry that is larger than its log files if a disk has no room. This is half of the smallest log file size; the
/// margin covers added headers.
const LARGE_BYTES: usize = 512 * 1024;
/// The shortest interval between two warnings about dropped delayed messages.
const WARNING_INTERVAL_MS: u64 = 60_000;

/// A letter on its way.
#[derive(Debug)]
struct Sent {
    /// The type of the queue that a dead letter leaves.
    kind: Option<QueueKind>,
    due: PendingDeadLetter,
    is_at_least_once: bool,
    /// Identifies it in a rejection.
    name: u64,
    /// It is retried because it was not sent to all of its targets.
    is_incomplete: bool,
    /// Its queue knows: it went on to another one of the same shard.
    is_moved: bool,
    /// By which deduplicating exchanges on its way know it.
    keys: Vec<Claim>,
    /// Its target queues, each with the name under which it reports a rejection. Empty if it cannot be retried.
    targets: Vec<(QueueId, u64)>,
    /// The shards of its targets.
    shards: BTreeSet<ShardSlot>,
}

/// One attempt to publish a letter.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    vhost: &'a Vhost,
    /// The queue that the letter leaves.
    record: &'a QueueRecord,
    letter: &'a Letter,
    /// Whether this attempt omits a target.
    is_skipped: &'a dyn Fn(&QueueRecord) -> bool,
    /// Identifies the letter in a rejection.
    name: u64,
}

/// The task.
pub struct DeadLetterPublisher {
    shards: Arc<Shards>,
    counts: Arc<DeadLetterCounts>,
    handle: Arc<ConnectionHandle>,
    inbox: Arc<Mailbox<PendingDeadLetter>>,
    waiting: VecDeque<PendingDeadLetter>,
    outlet: Outlet,
    turns: Turns,
    /// What was published in each turn.
    sent: FxHashMap<u64, Vec<Sent>>,
    /// By target shard.
    in_flight_bytes: BTreeMap<ShardSlot, usize>,
    /// The unfinished turns that have ended a step of a fan-out.
    step_turns: Vec<u64>,
    /// The letters that wait for metadata as recent as their arrival. A stale route could miss their target and drop them.
    awaiting_lease: Vec<PendingDeadLetter>,
    /// Its position is the length of `awaiting_lease`.
    lease: LeaseCheck<usize>,
    /// The monotonic time from which the next dropped delayed message is logged.
    warns_at_ms: u64,
}

impl DeadLetterPublisher {
    /// To shards it is the connection with this number.
    pub fn new(shards: Arc<Shards>, connection: ConnectionId, counts: Arc<DeadLetterCounts>) -> Self {
        let handle = ConnectionHandle::new(connection);
        Self {
            inbox: shards.letters(),
            outlet: Outlet::new(&shards, handle.id.0),
            shards,
            counts,
            handle,
            waiting: VecDeque::new(),
            turns: Turns::default(),
            sent: FxHashMap::default(),
            in_flight_bytes: BTreeMap::new(),
            step_turns: Vec::new(),
            awaiting_lease: Vec::new(),
            lease: LeaseCheck::default(),
            warns_at_ms: 0,
        }
    }

    /// Runs for as long as the node does.
    pub async fn run(mut self) {
        let (mut letters, mut events) = (Vec::new(), Vec::new());
        loop {
            let has_outage = tokio::select! {
                biased;
                () = self.shards.outages().reported() => true,
                () = wait(&self.inbox, &self.handle, &self.lease, &mut letters, &mut events) => false,
            };
            if has_outage {
                self.bypass_unavailable_shards();
            }
            self.awaiting_lease.append(&mut letters);
            while !self.awaiting_lease.is_empty()
                && let Some(covered) = self.lease.current_as_of(self.shards.metadata(), self.awaiting_lease.len())
            {
                self.waiting.extend(self.awaiting_lease.drain(..covered));
            }
            for event in events.drain(..) {
                self.event(event);
            }
            while !self.waiting.is_empty() && self.has_room() && self.step_turns.len() < IN_FLIGHT_STEPS {
                self.turn();
                if self.outlet.is_step_full() {
                    self.outlet.end_step().await;
                }
            }
            tokio::task::yield_now().await;
        }
    }

    fn has_room(&self) -> bool {
        let available = self.in_flight_bytes.iter().filter(|(shard, _)| !self.shards.outages().contains(**shard));
        available.map(|(_, bytes)| bytes).sum::<usize>() < IN_FLIGHT_BYTES
    }

    /// Finds the turns that wait only for shards without a majority, and settles their letters for other shards.
    fn bypass_unavailable_shards(&mut self) {
        let (outages, mut finished) = (self.shards.outages(), Vec::new());
        for turn in self.turns.open().filter(|turn| turn.awaited_shards().all(|shard| outages.contains(shard))) {
            self.step_turns.retain(|unfinished| *unfinished != turn.id);
            let Some(sent) = self.sent.get_mut(&turn.id) else { continue };
            let has_arrived = |letter: &mut Sent| turn.awaited_shards().all(|shard| !letter.shards.contains(&shard));
            let letters: Vec<Sent> = sent.extract_if(.., has_arrived).collect();
            if !letters.is_empty() {
                finished.push((letters, turn.refused().collect::<FxHashSet<u64>>()));
            }
        }
        for (letters, refused) in finished {
            self.settle(letters, &refused);
        }
    }

    fn event(&mut self, event: Event) {
        match event {
            Event::Rejected { shard, number, publish } => self.turns.refused(shard, number, publish),
            Event::BatchDone { shard, number } => {
                let (bytes, done) = self.turns.batch_done(shard, number);
                *self.in_flight_bytes.entry(shard).or_default() -= bytes;
                if let Some(turn) = done {
                    self.arrived(turn.id, &turn.refused().collect());
                }
            }
            _ => {}
        }
    }

    /// Publishes some of the letters that wait.
    fn turn(&mut self) {
        let turn = self.turns.current();
        let mut sent = Vec::new();
        let mut vhosts: FxHashMap<QueueId, Option<Arc<Vhost>>> = FxHashMap::default();
        let (shards, mut bytes) = (Arc::clone(&self.shards), 0);
        let (is_exhausted, has_outage) = (shards.body_cache().is_exhausted(), shards.outages().any());
        while sent.len() < TURN_LETTERS
            && bytes < IN_FLIGHT_BYTES
            && !self.outlet.is_step_full()
            && let Some(due) = self.waiting.pop_front()
        {
            bytes += due.letter.message.len();
            if !self.shards.has_queues_of(due.shard) || self.is_of_earlier_epoch(&due) {
                // Another node leads the queue by now, and has the letter, too.
                continue;
            }
            let queue = due.letter.queue;
            let vhost = vhosts.entry(queue).or_insert_with(|| self.shards.directory().vhost_of(queue)).clone();
            let current = vhost.as_ref().and_then(|vhost| vhost.read().find_queue_by_id(queue).cloned());
            let lacks_route =
                current.as_ref().is_none_or(|it| it.delays.is_none() && it.last_dead_letter_route().is_none());
            let (last_vhost, last) = lacks_route.then(|| self.shards.last_dead_lettering(queue)).flatten().unzip();
            // A metadata snapshot replaces the virtual host, so the current one comes first.
            let (Some(vhost), Some(record)) = (vhost.or_else(|| last_vhost?.upgrade()), last.or(current)) else {
                continue;
            };
            // The snapshots of earlier releases lack a removed exchange. The letter then waits for a new one.
            let is_at_least_once = match record.last_dead_letter_route() {
                Some(route) => route.is_at_least_once,
                None => lacks_route || record.settings.dead_letter_strategy == Some(DeadLetterStrategy::AtLeastOnce),
            };
            let is_large = due.letter.message.len() > LARGE_BYTES;
            let name = (sent.len() as u64 + 1) | if is_large { REASON_UNKNOWN } else { 0 };
            let may_retry = is_at_least_once || is_large || is_exhausted || has_outage;
            self.outlet.name_each_target(may_retry, &due.letter.accepted_by);
            let is_postponed = Cell::new(false);
            let is_skipped = |target: &QueueRecord| {
                let is_accepted = due.letter.accepted_by.contains(&target.id);
                let is_unavailable = has_outage && shards.outages().contains(shards.slot(target));
                let must_wait = !is_accepted && (is_unavailable || (is_exhausted && !target.location.is_durable()));
                is_postponed.set(is_postponed.get() || must_wait);
                is_accepted || must_wait
            };
            let attempt =
                Attempt { vhost: &vhost, record: &record, letter: &due.letter, is_skipped: &is_skipped, name };
            let reached = if record.delays.is_some() { self.release(attempt) } else { self.publish(attempt) };
            let is_incomplete = is_postponed.get()
                || reached == Reached::Postponed
                || (reached == Reached::NoQueue && is_at_least_once);
            let is_moved = reached == Reached::NextRange;
            let kind = record.delays.is_none().then_some(record.kind);
            let (keys, targets) = (std::mem::take(&mut self.outlet.keys), self.outlet.take_targets());
            let shards = std::mem::take(&mut self.outlet.staged_shards);
            sent.push(Sent { kind, due, is_at_least_once, name, is_incomplete, is_moved, keys, targets, shards });
        }
        if let Some(last) = sent.last().filter(|_| self.outlet.is_step_full()) {
            self.step_turns.push(turn);
            // The letters of other queues go first. The sort is stable, so each queue keeps its order.
            self.waiting.make_contiguous().sort_by_key(|due| due.letter.queue == last.due.letter.queue);
        }
        self.sent.insert(turn, sent);
        let mut batches = Vec::new();
        self.outlet.staging.flush(&self.shards, &self.handle, false, |batch| {
            batches.push((batch.shard, batch.number, batch.bytes));
        });
        for &(shard, _, bytes) in &batches {
            *self.in_flight_bytes.entry(shard).or_default() += bytes;
        }
        if self.turns.end(batches, Vec::new()).is_some() {
            self.arrived(turn, &FxHashSet::default());
        }
    }

    /// Whether the letter's shard has been recovered since the letter left its queue.
    fn is_of_earlier_epoch(&self, due: &PendingDeadLetter) -> bool {
        self.shards.table().shard_id(due.shard).is_some_and(|shard| due.epoch < self.shards.membership().epoch(shard))
    }

    /// Stages a letter for those of its targets that are not skipped.
    fn publish(&mut self, attempt: Attempt<'_>) -> Reached {
        let Attempt { vhost, record, letter, is_skipped, name } = attempt;
        let Some(route) = record.last_dead_letter_route() else { return Reached::NoQueue };
        let (exchange, key) = (route.exchange, route.routing_key);
        let dead = death::dead(&letter.message, &record.name, letter.reason, key, clock::now_ms() / 1000);
        let keys: Vec<&str> = dead.keys.iter().map(String::as_str).collect();
        let mut envelope = Vec::with_capacity(exchange.len() + keys[0].len() + 2);
        for text in [exchange, keys[0]] {
            envelope.push(u8::try_from(text.len()).expect("names and keys are short strings"));
            envelope.extend_from_slice(text.as_bytes());
        }
        let properties = Properties::from_raw_trusted(&dead.properties);
        let has_cycle = Cell::new(false);
        let is_barred = |target: &QueueRecord| {
            let is_cycle = letter.reason != Reason::Rejected && death::is_cycle(&dead.properties, &target.name);
            has_cycle.set(has_cycle.get() || is_cycle);
            is_cycle || is_skipped(target)
        };
        let message = Outgoing { envelope: &envelope, properties, body: letter.message.body_bytes(), blind_keys: &[] };
        match self.outlet.send(vhost, exchange, &keys, message, &is_barred, name) {
            Reached::Dropped if has_cycle.get() && letter.accepted_by.is_empty() => Reached::NoQueue,
            reached => reached,
        }
    }

    /// A message that a delayed exchange held back goes on: to the queue where it waits on, or, when it is due, where the exchange has it go.
    fn release(&mut self, attempt: Attempt<'_>) -> Reached {
        let Attempt { vhost, record, letter, is_skipped, name } = attempt;
        let Some(delayed) = DelayedMessage::open(&letter.message) else {
            tracing::error!(exchange = &*record.name, "delayed message is corrupt; dropped the message");
            return Reached::Dropped;
        };
        let (envelope, (now_ms, latest_ms)) = (letter.message.envelope(), clock::bounds_ms());
        if delayed.due_ms > now_ms {
            let (range, packed) = delayed.pack(envelope, latest_ms);
            let Some(next) = vhost.read().delays_of(&record.name).map(|ranges| Arc::clone(&ranges[range])) else {
                return Reached::Dropped;
            };
            // Both queues are on one shard, and in its log the message leaves the one when it comes to the other: a crash in between does not double it.
            debug_assert_eq!(next.location, record.location, "an exchange has its ranges on one shard");
            self.outlet.stage(&Route::to(&[next], self.shards.table()), packed, name);
            let (queue, sequences) = (letter.queue, Intervals::one(letter.sequence));
            self.outlet.staging.op(self.shards.slot(record), Op::DeadLetterDone { queue, sequences });
            return Reached::NextRange;
        }
        let properties = Properties::from_raw_trusted(delayed.properties);
        let headers = properties.headers().unwrap_or_default();
        let mut keys = vec![split_envelope(envelope).1];
        // Checked when it was published.
        let _ = sender_selected(headers, "CC", &mut keys);
        let visible_keys = keys.len();
        let has_bcc = sender_selected(headers, "BCC", &mut keys).unwrap_or(false);
        // A dead letter has these instead of the header.
        keys.extend(amqp10::convert::hidden_keys(properties));
        let mut shown = if has_bcc { without_bcc(properties) } else { delayed.properties.to_vec() };
        if delayed.is_history_of_client {
            let marked = PropertiesBuilder::from(Properties::from_raw_trusted(&shown)).set_history_of_client(true);
            shown = marked.build();
        }
        let (properties, blind_keys) = (Properties::from_raw_trusted(&shown), &keys[visible_keys..]);
        let message = Outgoing { envelope, properties, body: delayed.body, blind_keys };
        self.outlet.send(vhost, &record.name, &keys, message, is_skipped, name)
    }

    /// All that was published in a turn is where it was to go, or was refused.
    fn arrived(&mut self, turn: u64, refused: &FxHashSet<u64>) {
        self.step_turns.retain(|unfinished| *unfinished != turn);
        let letters = self.sent.remove(&turn).unwrap_or_default();
        self.settle(letters, refused);
    }

    /// Reports the results of letters to their queues. `refused` has the rejections of their turn.
    fn settle(&mut self, letters: Vec<Sent>, refused: &FxHashSet<u64>) {
        let mut done: BTreeMap<(ShardSlot, u64, QueueId), Intervals> = BTreeMap::new();
        let mut failed: BTreeMap<ShardSlot, Vec<FailedLetter>> = BTreeMap::new();
        let is_rejected = |name: u64| refused.contains(&name) || refused.contains(&(name & !REASON_UNKNOWN));
        for sent in letters {
            let Sent { kind, due, is_at_least_once, name, is_incomplete, is_moved, keys, targets, .. } = sent;
            let is_outdated = self.is_of_earlier_epoch(&due);
            let Letter { queue, sequence, reason, mut accepted_by, .. } = due.letter;
            let names = || targets.iter().map(|&(_, name)| name).chain([name]);
            let may_lack_space = |name: u64| name & REASON_UNKNOWN != 0 && refused.contains(&name);
            let needs_retry = |name: u64| may_lack_space(name) || ((is_at_least_once || is_moved) && is_rejected(name));
            let is_refused = names().any(is_rejected);
            let vhost = if keys.is_empty() { None } else { self.shards.directory().vhost_of(queue) };
            self.outlet.look_after_keys(keys, vhost.as_deref(), is_refused || is_incomplete);
            if is_incomplete || names().any(needs_retry) {
                accepted_by.extend(targets.iter().filter(|(_, name)| !needs_retry(*name)).map(|(target, _)| target));
                // A recovered queue can have given the sequence number to another letter.
                if !is_outdated {
                    failed.entry(due.shard).or_default().push(FailedLetter { queue, sequence, accepted_by });
                }
            } else if !is_moved {
                if let Some(kind) = kind {
                    self.counts.count(kind, is_at_least_once, reason);
                } else if is_refused && clock::monotonic_ms() >= self.warns_at_ms {
                    self.warns_at_ms = clock::monotonic_ms() + WARNING_INTERVAL_MS;
                    tracing::warn!(
                        "a queue was full or unreachable when a delayed message was due; dropped the message"
                    );
                }
                done.entry((due.shard, due.epoch, queue)).or_default().push(sequence);
            }
        }
        for (shard, letters) in failed {
            self.shards.mailbox(shard).send(ShardInput::FailedLetters(letters));
        }
        for ((shard, epoch, queue), sequences) in done {
            let ops = vec![Op::DeadLetterDone { queue, sequences }];
            self.shards.mailbox(shard).send(ShardInput::Client(ClientInput::OpsOfEpoch(epoch, ops)));
        }
    }
}

/// Takes letters and events as soon as there are some of either, or the lease request is answered.
async fn wait(
    inbox: &Mailbox<PendingDeadLetter>,
    handle: &ConnectionHandle,
    lease: &LeaseCheck<usize>,
    letters: &mut Vec<PendingDeadLetter>,
    events: &mut Vec<Event>,
) {
    poll_fn(|context| {
        let letters = inbox.poll_take(context, letters);
        let events = handle.mailbox.poll_take(context, events);
        let lease = lease.poll_response(context);
        if letters.is_ready() || events.is_ready() || lease.is_ready() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}
