//! A replica while its node leads: it decides who gets what, at once, and proposes what is to be remembered.
//!
//! What clients ask in a turn becomes an entry: the messages of all their batches side by side, and the removals that came of what they
//! settled. When it is committed its messages are in their queues and its batches done. Settlements alone do not hurry: they ride
//! along with the next entry, or make one of their own after a few milliseconds.
//!
//! A new leader first hears from all nodes it is linked to what their clients hold. Until then, and whenever it cannot be sure to lead (its
//! lease has run out), it does nothing that clients could see.

mod log;
mod replies;
mod settings;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster::{MemberId, Proposed};
use durable::follower_settings;
use inboxes::{Request, ShardInput};
use queue::{Batch, Effect, Journal, Machine, Op, PublishId, QueueId, Settings};
use replication::Payload;
use runtime::clock;
use rustc_hash::FxHashMap;

use self::replies::{RequestKey, WithheldReply};
use crate::entry_builder::{EntryBuilder, bytes_of, is_entry_by_itself, is_unawaited};
use crate::forwarded_clients::{self, ForwardedBatch};
use crate::forwarder::PendingBatch;
use crate::replica::Replica;
use crate::settings_gate::SettingsGate;
use crate::shards::Shards;

/// An entry with so many bytes of messages is closed.
const ENTRY_BYTES: usize = 256 * 1024;
/// Settlements wait so long for an entry to ride along with.
const SETTLE_MS: u64 = 5;
/// The delay that replaces [`SETTLE_MS`] while the entry has deferred messages. Turns on the log thread use it too, because each
/// timer wakes the shard's task.
/// The acknowledgement of a deferred message waits for two entries, and must be on disk within 50 ms.
const DEFER_MS: u64 = 16;
/// A proposal that was not taken is made again after this.
const RETRY_MS: u64 = 10;
/// While a log is full it is looked at so often, and settlements wait so long for others: its reserve has to last until consumers have made space.
const FULL_LOG_MS: u64 = 100;
/// The entry that a batch waits for whose messages are held back: there is none yet.
pub(crate) const HELD: u64 = u64::MAX;

/// A batch that is not done.
pub(crate) struct Open {
    pub(crate) from: Option<MemberId>,
    number: u64,
    pub(crate) batch: Arc<Batch>,
    /// It waits in the line, for a removal, or for both.
    parts: u8,
    /// What is neither messages nor settlements has been done,
    is_carried_out: bool,
    /// or, of its ops, those before this one.
    next_op: usize,
}

/// Of which run which batch.
pub(crate) type Key = (u64, u64);

/// What only a leader knows beside its queues.
pub(crate) struct Leading {
    /// Nodes that have not said what their clients hold, and until when they are waited for.
    awaited: BTreeSet<MemberId>,
    open_at: u64,
    /// This node's own batches from this number on were not served.
    next_own: u64,
    pub(crate) entry: EntryBuilder,
    /// Queues that have ended here, and whose end is not in an entry.
    pub(crate) ending: Vec<QueueId>,
    journals: Vec<(QueueId, Journal)>,
    /// Made and not proposed.
    entries: VecDeque<Payload>,
    proposed: VecDeque<Proposed>,
    /// The publish identifiers in uncommitted entries.
    pub(crate) proposed_ids: BTreeSet<PublishId>,
    /// Entries that were made, and those that were committed.
    made: u64,
    committed: u64,
    retry_at: Option<u64>,
    pub(crate) open: FxHashMap<Key, Open>,
    /// Batches with messages and what must not overtake them, each with the entry that it waits for.
    pub(crate) line: VecDeque<(u64, Key)>,
    /// Batches whose messages wait until the log has room for them. They are the last in the line, with those that must not overtake them.
    pub(crate) held: Vec<Key>,
    /// Batches in the line, by connection.
    in_line: FxHashMap<u64, u32>,
    /// Batches that settled something which is not in an entry yet.
    settling: Vec<Key>,
    /// The same, if they settled a message that was delivered before its commit, each with the entry after whose commit the settlement
    /// can be logged. Later settling batches queue behind them, because a close relies on its batch for all earlier settlements.
    settling_later: VecDeque<(u64, Key)>,
    /// Since when settlements or deferred messages wait for an entry, and when it is due.
    waiting_since: Option<u64>,
    settle_at: Option<u64>,
    pub(crate) is_urgent: bool,
    /// Those whose settlements are in an entry.
    settled: VecDeque<(u64, Vec<Key>)>,
    withheld: FxHashMap<RequestKey, WithheldReply>,
    /// A withheld reply has no entry to wait for yet. This is not a property of `entry`, which a large message can close in mid-turn.
    has_unlogged_replies: bool,
    settings: SettingsGate,
}

impl Leading {
    fn new(index: u32, awaited: BTreeSet<MemberId>, timeout: Duration) -> Self {
        Self {
            awaited,
            open_at: clock::now_ms() + u64::try_from(timeout.as_millis()).unwrap_or(0),
            next_own: 0,
            entry: EntryBuilder::default(),
            ending: Vec::new(),
            journals: Vec::new(),
            entries: VecDeque::new(),
            proposed: VecDeque::new(),
            proposed_ids: BTreeSet::new(),
            made: 0,
            committed: 0,
            retry_at: None,
            open: FxHashMap::default(),
            line: VecDeque::new(),
            held: Vec::new(),
            in_line: FxHashMap::default(),
            settling: Vec::new(),
            settling_later: VecDeque::new(),
            waiting_since: None,
            settle_at: None,
            is_urgent: false,
            settled: VecDeque::new(),
            withheld: FxHashMap::default(),
            has_unlogged_replies: false,
            settings: SettingsGate::for_new_leader(index),
        }
    }

    /// Whether the next entry must be written without delay.
    fn is_entry_due(&self) -> bool {
        self.entry.is_pressing || self.is_urgent || self.has_unlogged_replies
    }

    /// Drops deleted queues from the log once their records have left the metadata. Until then the log keeps them, marked as deleted,
    /// so that the next leader does not create them again.
    pub(crate) fn log_ends(&mut self, shards: &Shards) {
        for queue in self.ending.extract_if(.., |queue| shards.directory().vhost_of(*queue).is_none()) {
            self.entry.drop_queue(queue);
        }
    }

    /// Whether few batches wait for the log, with such ops only.
    pub(crate) fn has_little_in_line(&self, limit: usize, is_plain: impl Fn(&Op) -> bool) -> bool {
        let is_all_plain =
            |(_, key): &(u64, Key)| self.open.get(key).is_some_and(|open| open.batch.ops.iter().all(&is_plain));
        self.line.len() <= limit && self.line.iter().all(is_all_plain)
    }

    /// Adds the messages of a batch to an entry. Returns to which.
    fn add_messages(
        &mut self,
        (run, number): Key,
        batch: &Batch,
        may_defer: bool,
        hold: impl Fn(Vec<u8>) -> Bytes,
    ) -> u64 {
        // All messages of an entry have the same enqueue time, so restored messages do not share one.
        let restored_time = batch.restored_time();
        let is_by_itself = is_entry_by_itself(batch) || restored_time.is_some();
        if is_by_itself || self.entry.messages.len() > ENTRY_BYTES {
            self.close_entry(&hold);
        }
        if let Some(enqueued_at_ms) = restored_time {
            self.entry.ops = Some(durable::entry::Ops::new(enqueued_at_ms));
        }
        self.entry.add(run, number, batch, may_defer);
        let entry = self.made + 1;
        if is_by_itself {
            self.close_entry(&hold);
        }
        entry
    }

    /// Ends the entry in the making, if there is something in it.
    fn close_entry(&mut self, hold: impl FnOnce(Vec<u8>) -> Bytes) {
        let EntryBuilder { mut messages, uncopied, ops: Some(ops), .. } = std::mem::take(&mut self.entry) else {
            return;
        };
        self.entries.push_back(if uncopied.is_empty() {
            ops.finish(&mut messages);
            Payload { messages: Bytes::new(), ops: hold(messages) }
        } else {
            Payload { messages: uncopied, ops: ops.into_bytes().into() }
        });
        self.made += 1;
    }
}

impl Replica {
    /// When there is something to do though nothing comes.
    pub(crate) fn next_timer(&self) -> Option<u64> {
        let Some(leading) = &self.leading else { return None };
        let opens = (!leading.awaited.is_empty()).then_some(leading.open_at);
        let has_entry = leading.is_entry_due().then_some(0);
        [self.shard.next_timer(), has_entry, opens, leading.retry_at, leading.settle_at].into_iter().flatten().min()
    }

    // ---- beginning and end ----------------------------------------------------------------------------------------------

    pub(crate) fn begin_to_lead(&mut self, term: u64) {
        self.step_down();
        let (known_up_to, records) = self.shards.queues_of_shard(self.index);
        let records: FxHashMap<QueueId, Settings> = records.into_iter().collect();
        self.reset_shard(|queue| records.get(&queue).cloned().unwrap_or_else(follower_settings));
        let timeouts = self.cluster.timeouts();
        self.shard.set_failover_timeouts(timeouts.of_queues());
        self.shard.keep_ended();
        self.shard.set_term(term);
        let mut leading =
            Leading::new(self.index, self.cluster.connected().into_iter().collect(), timeouts.forwarder_hello());
        let gone: Vec<QueueId> = self
            .shard
            .queues()
            .map(|(queue, _)| queue)
            .filter(|queue| !records.contains_key(queue) && metadata::index_of(*queue) <= known_up_to)
            .collect();
        for queue in gone {
            // A client deleted it, and the last leader had no time to say so.
            tracing::debug!(?queue, "deleting a queue that is no longer in the metadata");
            self.shard.drop_logged(queue);
            leading.entry.drop_queue(queue);
        }
        for (queue, settings) in records {
            leading.settings.note(&settings);
            if self.shard.queue(queue).is_none() {
                self.shard.restore(queue, Machine::new(queue, settings));
                leading.entry.create_queue(queue);
            }
        }
        if self.shard.queues().any(|(_, machine)| machine.may_have_message_ttl()) {
            leading.settings.note_message_ttl();
        }
        self.shard.end_deleted(&mut self.effects);
        let after_start = !std::mem::replace(&mut self.knows_a_leader, true);
        let (now_ms, latest_ms) = clock::bounds_ms();
        let up_since_ms = latest_ms.saturating_sub(clock::monotonic_ms().saturating_sub(self.started_ms));
        self.shard.set_time((now_ms, latest_ms));
        self.shard.begin(now_ms, up_since_ms, after_start);
        for holding in self.forwarder.hand_over(&mut self.peers) {
            if !self.shard.adopt(&holding) && holding.spec.is_some() {
                self.effects.push(Effect::CancelConsumer { consumer: holding.consumer });
            }
        }
        self.leading = Some(leading);
        self.refresh_settings();
        for input in std::mem::take(&mut self.deferred) {
            self.take_forwarded(input);
        }
    }

    /// This node leads no more. What it decided and did not get into the log did not happen: its own clients' batches are still kept, others
    /// have theirs.
    pub(crate) fn step_down(&mut self) {
        let Some(next_own) = self.leading.as_ref().map(|leading| leading.next_own) else { return };
        tracing::debug!(shard = self.durable_shard, "this node is no longer the leader of a shard");
        self.dispatch();
        self.leading = None;
        self.shard.revive_ended();
        let holdings = self.shard.holdings();
        let own = holdings.into_iter().filter(|holding| self.peers.is_local(holding.consumer.connection)).collect();
        self.forwarder.take_over(own, next_own);
        self.peers.dismiss_forwarders();
        self.reset_shard(|_| follower_settings());
    }

    // ---- turns --------------------------------------------------------------------------------------------------------

    /// The part of a turn that only a leader has.
    pub(crate) fn lead(&mut self) {
        let now = clock::now_ms();
        let Some(leading) = &mut self.leading else { return };
        if leading.open_at <= now {
            leading.awaited.clear();
        }
        if self.may_serve() {
            self.complete();
            self.take_up_held();
            for input in std::mem::take(&mut self.deferred) {
                self.take_forwarded(input);
            }
            self.serve_own();
            // A batch may have found that the settings are not current.
            if self.leading.as_ref().is_some_and(|leading| !leading.settings.is_closed()) {
                self.shard.deliver(&mut self.peers, &mut self.effects);
            }
        }
        self.dispatch();
        self.log_turn(now);
        self.propose(now);
    }

    /// Whether it is sure that nobody else decides who gets what.
    pub(crate) fn may_serve(&self) -> bool {
        let is_open = |leading: &Leading| leading.awaited.is_empty() && !leading.settings.is_closed();
        self.leading.as_ref().is_some_and(is_open) && self.lease.covers(self.cluster.now())
    }

    pub(crate) fn serve_own(&mut self) {
        if !self.may_serve() {
            return;
        }
        let Some(leading) = &mut self.leading else { return };
        let kept = self.forwarder.kept_from(leading.next_own);
        // They go into one entry, as far as it may grow; one that grows bit by bit is copied each time.
        let copied = kept.iter().filter(|kept| !is_entry_by_itself(&kept.batch));
        let bytes: usize = copied.map(|kept| bytes_of(&kept.batch)).sum();
        leading.entry.messages.reserve(bytes.min(ENTRY_BYTES));
        let run = self.cluster.incarnation();
        for PendingBatch { number, batch } in kept {
            if !self.admits(&batch) {
                return;
            }
            if let Some(leading) = &mut self.leading {
                leading.next_own = number + 1;
            }
            self.serve(None, run, number, batch, false);
        }
    }

    /// Handles a forwarder's request or its loss, or defers it to a later turn.
    pub(crate) fn take_forwarded(&mut self, input: ShardInput) {
        let is_hello = matches!(input, ShardInput::Forwarded { request: Request::Hello { .. }, .. });
        let is_lost = matches!(input, ShardInput::ForwarderLost(_));
        // Other requests keep their order.
        let is_next = is_hello || is_lost || (self.deferred.is_empty() && self.may_serve());
        if self.leading.is_none() || !is_next || !self.admits_forwarded(&input) {
            return self.deferred.push(input);
        }
        if let ShardInput::ForwarderLost(member) = input {
            return forwarded_clients::dismiss(member, &mut self.shard, &mut self.peers, &mut self.effects);
        }
        let (ShardInput::Forwarded { from, session, request }, Some(leading)) = (input, &mut self.leading) else {
            return;
        };
        if is_hello {
            leading.awaited.remove(&from);
            // What was decided before belongs to the session before.
            self.dispatch();
        }
        let (shard, peers, effects) = (&mut self.shard, &mut self.peers, &mut self.effects);
        if let Some(forwarder) = forwarded_clients::take(from, session, request, shard, peers, effects) {
            let is_repeated = peers.forwarders.is_repeated(&forwarder);
            if is_repeated {
                peers.forwarders.refuse_again(&forwarder);
            }
            let ForwardedBatch { from, run, mut batch } = forwarder;
            if is_entry_by_itself(&batch) {
                // Other batches are copied into an entry, which is counted.
                peers.disk.count(&mut batch);
            }
            self.serve(Some(from), run, batch.number, Arc::new(batch), is_repeated);
        }
    }

    pub(crate) fn forwarder_link_changed(&mut self, member: MemberId, is_up: bool) {
        if is_up {
            self.peers.forwarders.await_hello(member);
            self.deferred.retain(|input| {
                !matches!(input, ShardInput::Forwarded { from, .. } | ShardInput::ForwarderLost(from) if *from == member)
            });
        } else if let Some(leading) = &mut self.leading {
            leading.awaited.remove(&member);
        }
    }

    /// Settlements count at once; messages go into the entry; the rest is done now, unless it would overtake messages of its connection.
    fn serve(&mut self, from: Option<MemberId>, run: u64, number: u64, batch: Arc<Batch>, is_repeated: bool) {
        let key = (run, number);
        let Some(leading) = &mut self.leading else { return };
        if !leading.entry.deferred.is_empty() && !is_unawaited(&batch) {
            // It may have to follow the deferred messages.
            leading.entry.hurry();
        }
        if let Some(open) = leading.open.get_mut(&key) {
            // Said again because a link was new: it is answered when it is done. Answers that were lost with the old link are given again.
            open.next_op = 0;
            if open.is_carried_out
                && let Some(next_op) = self.carry_out(from, number, &batch, 0)
            {
                let open = self.open(key);
                (open.is_carried_out, open.next_op) = (false, next_op);
                open.parts += 1;
                self.enter_line(key, batch.connection, None);
            }
            return;
        }
        let (mut has_messages, mut settles, mut settles_uncommitted) = (false, batch.urgent, false);
        for op in &batch.ops {
            match op {
                Op::Enqueue(_) => has_messages = true,
                Op::Settle { queue, consumer, outcome, sequences } => {
                    settles_uncommitted |= self.shard.settle(*queue, *consumer, sequences, *outcome);
                    settles = true;
                }
                Op::Annotate { queue, sequences, annotations, until_ms } => {
                    self.shard.annotate(*queue, sequences, annotations, *until_ms);
                    settles = true;
                }
                // Done when that is in the log: else the next leader might not hear of the queue.
                Op::Create { .. } => settles = true,
                // Else the next leader might send these letters once more.
                Op::DeadLetterDone { .. } => settles = true,
                _ => {}
            }
        }
        if has_messages && self.runs.batches.get(&run).is_some_and(|&last| number <= last) {
            // They are in the log already.
            has_messages = false;
            if !is_repeated {
                self.nack_possibly_rejected(from, run, &batch);
            }
        }
        let batch = if has_messages { self.without_what_has_no_place(from, run, batch) } else { batch };
        has_messages &= has_enqueue(&batch);
        let is_held = has_messages && self.holds_messages_back();
        let batch = if has_messages && !is_held { self.without_moved(batch) } else { batch };
        has_messages &= has_enqueue(&batch);
        tracing::trace!(
            shard = self.index,
            connection = batch.connection,
            run,
            number,
            has_messages,
            settles,
            "processing a batch"
        );
        let connection = batch.connection;
        let has_to_follow = |leading: &Leading| leading.in_line.contains_key(&connection);
        // One that was done before, and is said again, comes before what is in line.
        let mut in_line = has_messages || (!is_repeated && self.leading.as_ref().is_some_and(has_to_follow));
        let mut next_op = 0;
        if !in_line && let Some(waiting) = self.carry_out(from, number, &batch, 0) {
            (in_line, next_op) = (true, waiting);
        }
        let mut awaited = if has_messages && !is_held { self.log_messages(key, &batch) } else { None };
        let Some(leading) = &mut self.leading else { return };
        if is_held {
            leading.held.push(key);
            awaited = Some(HELD);
        }
        if settles_uncommitted {
            leading.settling_later.push_back((leading.made + u64::from(leading.entry.is_needed()), key));
        } else if let Some(&(entry, _)) = leading.settling_later.back().filter(|_| settles) {
            leading.settling_later.push_back((entry, key));
        } else if settles {
            leading.settling.push(key);
            leading.is_urgent |= batch.urgent;
        }
        let parts = u8::from(in_line) + u8::from(settles);
        if parts > 0 {
            let batch = Arc::clone(&batch);
            leading.open.insert(key, Open { from, number, batch, parts, is_carried_out: !in_line, next_op });
        }
        if in_line {
            self.enter_line(key, connection, awaited);
        }
        if parts == 0 {
            self.done(from, run, number, connection);
        }
    }

    /// Adds the messages of a batch to an entry, and offers them to queues that deliver before the sync. Returns the entry's number.
    pub(crate) fn log_messages(&mut self, key: Key, batch: &Batch) -> Option<u64> {
        let (leading, is_default) = (self.leading.as_mut()?, self.shards.settings().deliver_before_sync);
        let delivers_early = is_default || leading.settings.delivers_early;
        if delivers_early {
            self.shard.propose(key, batch, is_default);
        }
        Some(leading.add_messages(key, batch, delivers_early, |bytes| self.shards.memory().hold(bytes)))
    }

    /// A letter that goes on to another queue of this shard comes with the end of its stay in the one before: both are in one entry. If it has gone on
    /// already, because an earlier leader, or this one, has sent it as well, it does not go once more. The retransmissions of clients are removed too.
    pub(crate) fn without_moved(&mut self, batch: Arc<Batch>) -> Arc<Batch> {
        if !batch.ops.iter().any(|op| matches!(op, Op::DeadLetterDone { .. } | Op::Identify(_))) {
            return batch;
        }
        // Only clients publish with identifiers, and they send no dead letters.
        if batch.ops.iter().any(|op| matches!(op, Op::Identify(_))) {
            return self.without_retransmissions(&batch);
        }
        let mut ops: Vec<Op> = Vec::with_capacity(batch.ops.len());
        for op in &batch.ops {
            if let Op::DeadLetterDone { queue, sequences } = op
                && !self.shard.move_on(batch.connection, *queue, sequences)
            {
                ops.pop_if(|before| matches!(before, Op::Enqueue(_)));
                // A message action holds it. A removal without the enqueue would lose it.
                if self.shard.contains_any(*queue, sequences) {
                    continue;
                }
            }
            ops.push(op.clone());
        }
        let Batch { connection, number, urgent, ref buffers, .. } = *batch;
        Arc::new(Batch { connection, number, urgent, ops, buffers: buffers.clone() })
    }

    /// The ops of a batch that are neither messages nor settlements, from one on. Returns which of them has to wait for the log: it asks for a message
    /// that may not be handed out yet.
    fn carry_out(&mut self, from: Option<MemberId>, number: u64, batch: &Batch, first: usize) -> Option<usize> {
        let connection = batch.connection;
        // It may have ended since it asked, or its node.
        let is_there = self.peers.has(connection);
        for (index, op) in batch.ops.iter().enumerate().skip(first) {
            match op {
                Op::Enqueue(_) | Op::Settle { .. } | Op::Annotate { .. } | Op::Restore { .. } | Op::Identify(_) => {}
                // No client would ever settle what it got.
                Op::Attach { .. } | Op::Get { .. } | Op::Pick { .. } if !is_there => {}
                Op::Create { queue, settings } => self.create_queue(*queue, settings),
                Op::Configure { queue, settings } => self.configure_queue(*queue, settings),
                // One that was answered by an earlier leader is not asked again.
                other if from.is_some() || self.forwarder.is_open(number, connection, other) => {
                    if self.shard.must_wait(other, &mut self.peers, &mut self.effects)
                        || !self.execute(connection, number, other)
                    {
                        return Some(index);
                    }
                    if from.is_none() {
                        self.forwarder.answered(number, connection, std::slice::from_ref(op));
                    }
                }
                _ => {}
            }
        }
        None
    }

    /// Every node says of every queue that it is there, before its clients use it. The first one counts.
    fn create_queue(&mut self, queue: QueueId, settings: &Settings) {
        match self.shard.queue(queue) {
            // A node that says so has not heard of its end.
            None if self.shard.is_ended(queue) => {}
            // It may have been made by an earlier leader, before this one heard of it.
            Some(_) => self.configure_queue(queue, settings),
            None => {
                let settings = self.shards.queue_settings(queue).unwrap_or_else(|| settings.clone());
                let create = Op::Create { queue, settings: settings.clone() };
                self.shard.execute(0, create, &mut self.peers, &mut self.effects);
                if let Some(leading) = &mut self.leading {
                    leading.settings.note(&settings);
                    leading.entry.create_queue(queue);
                }
            }
        }
    }

    /// What a node says of a queue's settings may be long past: it counts only while this node's metadata does not have the queue.
    fn configure_queue(&mut self, queue: QueueId, said: &Settings) {
        if self.shard.queue(queue).is_some_and(|machine| machine.settings() != said)
            && let Some(leading) = &mut self.leading
        {
            let settings = self.shards.queue_settings(queue).unwrap_or_else(|| said.clone());
            leading.settings.note(&settings);
            self.shard.reconfigure(queue, settings);
        }
    }

    pub(crate) fn open(&mut self, key: Key) -> &mut Open {
        let open = self.leading.as_mut().and_then(|leading| leading.open.get_mut(&key));
        open.expect("a queued batch is open")
    }

    /// A batch is carried out when those before it are, and when its messages are committed, if an entry has some.
    fn enter_line(&mut self, key: Key, connection: u64, awaited: Option<u64>) {
        let Some(leading) = &mut self.leading else { return };
        let is_behind_held = |leading: &Leading| {
            let is_of_connection = |key| leading.open.get(key).is_some_and(|open| open.batch.connection == connection);
            leading.held.iter().any(is_of_connection)
        };
        let at = if awaited.is_some() || leading.held.is_empty() || is_behind_held(leading) {
            leading.line.len()
        } else {
            leading.line.partition_point(|&(entry, _)| entry < HELD)
        };
        let behind = at.checked_sub(1).map_or(0, |before| leading.line[before].0);
        leading.line.insert(at, (awaited.unwrap_or(behind), key));
        *leading.in_line.entry(connection).or_default() += 1;
    }

    /// Removes a batch that has been carried out from the line.
    fn leave_line(&mut self, at: usize, connection: u64) {
        let Some(leading) = &mut self.leading else { return };
        leading.line.remove(at);
        let count = leading.in_line.get_mut(&connection).expect("a queued batch is counted");
        *count -= 1;
        if *count == 0 {
            leading.in_line.remove(&connection);
        }
    }

    fn finish_part(&mut self, key: Key) {
        let Some(leading) = &mut self.leading else { return };
        let open = leading.open.get_mut(&key).expect("the batch has an unfinished part");
        open.parts -= 1;
        if open.parts == 0 {
            let Open { from, number, batch, .. } = leading.open.remove(&key).expect("the entry was checked above");
            self.done(from, key.0, number, batch.connection);
        }
    }

    fn done(&mut self, from: Option<MemberId>, run: u64, number: u64, connection: u64) {
        if let Some(forwarder) = from {
            return self.peers.forwarders.tell_done(forwarder, run, connection, number);
        }
        if let Some(batch) = self.forwarder.done(number) {
            self.effects.push(Effect::BatchDone { connection, number: batch.number });
        }
    }
}

/// Whether a batch has messages, or the identifiers of messages.
pub(crate) fn has_enqueue(batch: &Batch) -> bool {
    batch.ops.iter().any(|op| matches!(op, Op::Enqueue(_) | Op::Identify(_)))
}
