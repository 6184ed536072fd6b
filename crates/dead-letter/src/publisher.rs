//! Dead letters: publishes what leaves queues to their dead-letter exchanges, and tells the queues when it has arrived.
//!
//! One task of the node does so for all queues. To shards it is a connection like others: it hands them batches, and a batch is done when
//! its messages are where a publisher would have its confirm. Only then the letter leaves its queue, so none is lost on the way: after
//! a crash it is still in its queue, and may arrive twice. How a letter's history is written is in [`death`].
//!
//! With the strategy `at-least-once` a letter that reaches no queue, or one that refuses it, stays and is tried again; else it is dropped,
//! as with RabbitMQ. Until then it counts among the messages of its queue; a purge ends that.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use amqp::{Properties, PropertiesBuilder};
use inboxes::MetadataInput;
use inboxes::{ConnectionHandle, Event, Freshness, ReplyTo};
use metadata::Vhost;
use queue::{Intervals, Letter, Message, Op, QueueId, Reason, Token};
use runtime::{Mailbox, clock};
use rustc_hash::{FxHashMap, FxHashSet};
use shards::{DeadLetterInput, PendingDeadLetter, Route, Shards, Turns, sender_selected, split_envelope, without_bcc};
use tokio::time::Instant;
use topology::{ConnectionId, DeadLetterStrategy, Kept, QueueKind, QueueRecord};

use crate::counts::DeadLetterCounts;
use crate::death;
use crate::delayed_message::DelayedMessage;
use crate::outlet::{Outgoing, Outlet, Reached};

/// Letters that are published in one turn: they are confirmed together, so that a slow target holds up few.
const TURN_LETTERS: usize = 256;
/// Bytes that are on their way to targets at a time. Beyond that letters wait in their queues' memory.
const IN_FLIGHT_BYTES: usize = 16 * 1024 * 1024;
/// How long a letter waits that nobody took, with the strategy `at-least-once`.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A smaller message can share its buffer with others. While it waits for a retry, it would keep all of them in memory.
const COPY_BELOW_BYTES: usize = 512 * 1024;

/// A letter on its way.
#[derive(Debug)]
struct Sent {
    /// The type of the queue that a dead letter leaves.
    kind: Option<QueueKind>,
    due: PendingDeadLetter,
    /// It comes back if it is refused.
    insists: bool,
    /// Its queue knows: it went on to another one of the same shard.
    is_moved: bool,
    /// By which deduplicating exchanges on its way know it.
    keys: Vec<Kept>,
    /// Its target queues, each with the name under which it reports a rejection. Empty unless the letter insists.
    targets: Vec<(QueueId, u64)>,
}

/// The task.
pub struct DeadLetterPublisher {
    shards: Arc<Shards>,
    counts: Arc<DeadLetterCounts>,
    handle: Arc<ConnectionHandle>,
    inbox: Arc<Mailbox<DeadLetterInput>>,
    waiting: VecDeque<PendingDeadLetter>,
    outlet: Outlet,
    turns: Turns,
    /// What was published in each turn. A letter's place in it, from 1, is its name in its batches.
    sent: FxHashMap<u64, Vec<Sent>>,
    in_flight_bytes: usize,
    /// Whether this node knows of the queues that others have declared: letters wait until then, or they might be dropped for want of one.
    freshness: Freshness,
    /// In the order of their times.
    again: VecDeque<(Instant, PendingDeadLetter)>,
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
            in_flight_bytes: 0,
            freshness: Freshness::Open,
            again: VecDeque::new(),
        }
    }

    /// Runs for as long as the node does.
    pub async fn run(mut self) {
        let (mut letters, mut events) = (Vec::new(), Vec::new());
        loop {
            let retry = self.again.front().map(|(when, _)| *when);
            tokio::select! {
                biased;
                () = wait(&self.inbox, &self.handle, &mut letters, &mut events) => {}
                () = tokio::time::sleep_until(retry.unwrap_or_else(Instant::now)), if retry.is_some() => {}
            }
            for mail in letters.drain(..) {
                match mail {
                    DeadLetterInput::Due(due) => self.waiting.push_back(due),
                    DeadLetterInput::Purged(queue) => self.purge(queue),
                }
            }
            for event in events.drain(..) {
                self.event(event);
            }
            let now = Instant::now();
            while let Some((_, due)) = self.again.pop_front_if(|(when, _)| *when <= now) {
                // If another node leads the queue by now, that one has the letter, too.
                self.waiting.extend(Some(due).filter(|due| self.shards.has_queues_of(due.shard)));
            }
            if !self.waiting.is_empty() && self.in_flight_bytes < IN_FLIGHT_BYTES && self.knows_targets() {
                while !self.waiting.is_empty() && self.in_flight_bytes < IN_FLIGHT_BYTES {
                    self.turn();
                }
            }
            tokio::task::yield_now().await;
        }
    }

    fn event(&mut self, event: Event) {
        match event {
            Event::Rejected { shard, number, publish } => self.turns.refused(shard, number, publish),
            Event::BatchDone { shard, number } => {
                let (bytes, done) = self.turns.batch_done(shard, number);
                self.in_flight_bytes -= bytes;
                if let Some(turn) = done {
                    self.arrived(turn.id, &turn.refused().collect());
                }
            }
            // It asks nothing else, and consumes nothing.
            Event::Metadata { .. } => self.freshness = Freshness::Enough,
            _ => {}
        }
    }

    /// Whether this node knows of all exchanges and queues.
    fn knows_targets(&mut self) -> bool {
        let is_sure = self.freshness == Freshness::Enough || self.shards.cluster().is_up_to_date();
        if self.freshness != Freshness::Awaited && !is_sure {
            let reply_to = ReplyTo { handle: Arc::clone(&self.handle), token: Token(0) };
            self.shards.cluster().metadata().send(MetadataInput::CatchUp(reply_to));
        }
        self.freshness = if is_sure { Freshness::Open } else { Freshness::Awaited };
        is_sure
    }

    /// Publishes some of the letters that wait.
    fn turn(&mut self) {
        let turn = self.turns.current();
        let mut sent = Vec::new();
        let mut vhosts: FxHashMap<QueueId, Option<Arc<Vhost>>> = FxHashMap::default();
        let mut bytes = 0;
        while sent.len() < TURN_LETTERS
            && bytes < IN_FLIGHT_BYTES
            && let Some(due) = self.waiting.pop_front()
        {
            bytes += due.letter.message.len();
            if !self.shards.has_queues_of(due.shard) {
                // Another node leads the queue by now, and has the letter, too.
                continue;
            }
            let queue = due.letter.queue;
            let vhost = vhosts.entry(queue).or_insert_with(|| self.shards.directory().vhost_of(queue)).clone();
            let Some(vhost) = vhost else { continue };
            let Some(record) = vhost.read().find_queue_by_id(queue).cloned() else { continue };
            let insists =
                record.settings.dead_letter_strategy == Some(DeadLetterStrategy::AtLeastOnce) && !due.letter.is_purged;
            let name = sent.len() as u64 + 1;
            self.outlet.name_each_target(insists);
            let is_removed = record.delays.is_none() && record.settings.dead_letter_exchange.is_none();
            let earlier = is_removed.then(|| self.shards.last_dead_lettering(queue)).flatten();
            let reached = self.publish(&vhost, earlier.as_ref().unwrap_or(&record), &due, name);
            if reached == Reached::Nobody && insists {
                self.retry_later(due);
            } else {
                let is_moved = reached == Reached::NextRange;
                let kind = record.delays.is_none().then_some(record.kind);
                let (keys, targets) = (std::mem::take(&mut self.outlet.keys), self.outlet.take_targets());
                sent.push(Sent { kind, due, insists, is_moved, keys, targets });
            }
        }
        self.sent.insert(turn, sent);
        let mut batches = Vec::new();
        self.outlet.staging.flush(&self.shards, &self.handle, false, |batch| {
            batches.push((batch.shard, batch.number, batch.bytes));
        });
        self.in_flight_bytes += batches.iter().map(|&(_, _, bytes)| bytes).sum::<usize>();
        if self.turns.end(batches, Vec::new()).is_some() {
            self.arrived(turn, &FxHashSet::default());
        }
    }

    fn retry_later(&mut self, mut due: PendingDeadLetter) {
        if due.letter.message.len() < COPY_BELOW_BYTES {
            Message::detach_together(vec![&mut due.letter.message], Into::into);
        }
        self.again.push_back((Instant::now() + RETRY_INTERVAL, due));
    }

    /// Stages a letter for its targets.
    fn publish(&mut self, vhost: &Vhost, record: &QueueRecord, due: &PendingDeadLetter, name: u64) -> Reached {
        let letter = &due.letter;
        if record.delays.is_some() {
            return self.release(vhost, record, letter, name);
        }
        let Some(exchange) = record.settings.dead_letter_exchange.as_deref() else { return Reached::Dropped };
        let key = record.settings.dead_letter_routing_key.as_deref();
        let dead = death::dead(&letter.message, &record.name, letter.reason, key, clock::now_ms() / 1000);
        let keys: Vec<&str> = dead.keys.iter().map(String::as_str).collect();
        let mut envelope = Vec::with_capacity(exchange.len() + keys[0].len() + 2);
        for text in [exchange, keys[0]] {
            envelope.push(u8::try_from(text.len()).expect("names and keys are short strings"));
            envelope.extend_from_slice(text.as_bytes());
        }
        let properties = Properties::from_raw_trusted(&dead.properties);
        let is_barred = |target: &QueueRecord| {
            let is_cycle = letter.reason != Reason::Rejected && death::is_cycle(&dead.properties, &target.name);
            is_cycle || due.accepted_by.contains(&target.id)
        };
        let message = Outgoing { envelope: &envelope, properties, body: letter.message.body_bytes() };
        self.outlet.send(vhost, exchange, &keys, message, &is_barred, name)
    }

    /// A message that a delayed exchange held back goes on: to the queue where it waits on, or, when it is due, where the exchange has it go.
    fn release(&mut self, vhost: &Vhost, record: &QueueRecord, letter: &Letter, name: u64) -> Reached {
        let Some(delayed) = DelayedMessage::open(&letter.message) else {
            tracing::error!(exchange = &*record.name, "delayed message is corrupt; dropped the message");
            return Reached::Dropped;
        };
        let (envelope, now_ms) = (letter.message.envelope(), clock::now_ms());
        if delayed.due_ms > now_ms {
            let (range, packed) = delayed.pack(envelope, now_ms);
            let Some(next) = vhost.read().delays_of(&record.name).map(|ranges| Arc::clone(&ranges[range])) else {
                return Reached::Dropped;
            };
            // Both queues are on one shard, and in its log the message leaves the one when it comes to the other: a crash in between does not double it.
            debug_assert_eq!(next.shard, record.shard, "an exchange has its ranges on one shard");
            self.outlet.stage(&Route::to(&[next]), packed, name);
            let (queue, sequences) = (letter.queue, Intervals::one(letter.sequence));
            self.outlet.staging.op(record.shard, Op::DeadLetterDone { queue, sequences });
            return Reached::NextRange;
        }
        let properties = Properties::from_raw_trusted(delayed.properties);
        let headers = properties.headers().unwrap_or_default();
        let mut keys = vec![split_envelope(envelope).1];
        // Checked when it was published.
        let mut copies = |header| sender_selected(headers, header, &mut keys).unwrap_or(false);
        copies("CC");
        let mut shown = if copies("BCC") { without_bcc(properties) } else { delayed.properties.to_vec() };
        if delayed.is_history_of_client {
            let marked = PropertiesBuilder::from(Properties::from_raw_trusted(&shown)).set_history_of_client(true);
            shown = marked.build();
        }
        let message = Outgoing { envelope, properties: Properties::from_raw_trusted(&shown), body: delayed.body };
        self.outlet.send(vhost, &record.name, &keys, message, &|_| false, name)
    }

    /// The letters of a queue that nobody has taken go, and none that is on its way is tried again.
    fn purge(&mut self, queue: QueueId) {
        self.waiting.iter_mut().filter(|due| due.letter.queue == queue).for_each(|due| due.letter.is_purged = true);
        let of_queue = |sent: &&mut Sent| sent.due.letter.queue == queue;
        self.sent.values_mut().flatten().filter(of_queue).for_each(|sent| sent.insists = false);
        let mut purged = FxHashMap::<u32, Intervals>::default();
        self.again.retain(|(_, due)| {
            let stays = due.letter.queue != queue;
            if !stays {
                purged.entry(due.shard).or_default().push(due.letter.sequence);
            }
            stays
        });
        for (shard, sequences) in purged {
            self.shards.send_ops(shard, vec![Op::DeadLetterDone { queue, sequences }]);
        }
    }

    /// All that was published in a turn is where it was to go, or was refused.
    fn arrived(&mut self, turn: u64, refused: &FxHashSet<u64>) {
        let mut done: BTreeMap<(u32, QueueId), Intervals> = BTreeMap::new();
        for (name, Sent { kind, mut due, insists, is_moved, keys, targets }) in
            (1..).zip(self.sent.remove(&turn).unwrap_or_default())
        {
            let is_refused = refused.contains(&name) || targets.iter().any(|(_, name)| refused.contains(name));
            let vhost = if keys.is_empty() { None } else { self.shards.directory().vhost_of(due.letter.queue) };
            self.outlet.look_after_keys(keys, vhost.as_deref(), is_refused);
            if insists && is_refused {
                due.accepted_by
                    .extend(targets.iter().filter(|(_, name)| !refused.contains(name)).map(|(queue, _)| queue));
                self.retry_later(due);
            } else if !is_moved {
                if let Some(kind) = kind {
                    self.counts.count(kind, insists, due.letter.reason);
                }
                done.entry((due.shard, due.letter.queue)).or_default().push(due.letter.sequence);
            }
        }
        for ((shard, queue), sequences) in done {
            self.shards.send_ops(shard, vec![Op::DeadLetterDone { queue, sequences }]);
        }
    }
}

/// Takes letters and events as soon as there are some of either.
async fn wait(
    inbox: &Mailbox<DeadLetterInput>,
    handle: &ConnectionHandle,
    letters: &mut Vec<DeadLetterInput>,
    events: &mut Vec<Event>,
) {
    poll_fn(|context| {
        let letters = inbox.poll_take(context, letters);
        let events = handle.mailbox.poll_take(context, events);
        if letters.is_ready() || events.is_ready() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}
