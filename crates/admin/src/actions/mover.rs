//! The hands of an action: takes messages of a queue, publishes them elsewhere, and lets go of them when they have arrived there.
//!
//! To shards it is a connection like others, and a message that it has is out with it. What is still with it when it goes, whatever the reason, goes back to its queue
//! as it was. If the node dies, the queue's shard knows that its connections are gone.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;

use amqp::{Properties, PropertiesBuilder};
use dead_letter::death::DEATHS;
use dead_letter::{Outgoing, Outlet, Reached};
use inboxes::{ConnectionHandle, Event, ShardSlot};
use metadata::Vhost;
use node::Node;
use queue::{ConsumerId, Intervals, Op, Outcome, QueueId, Reply, Sequence, Token};
use shards::{Record, Route, Turns};
use topology::{Claim, QueueRecord, ShardId};

use super::Stop;

/// Where a message goes.
#[derive(Clone, Debug)]
pub(super) enum Destination {
    /// Wherever this exchange routes it by these keys.
    Exchange(String, Vec<String>),
    /// Straight into a queue.
    Queue(Arc<QueueRecord>),
}

/// A message on its way.
#[derive(Debug)]
pub(super) struct Parcel<'a> {
    pub(super) to: Destination,
    /// The exchange and the routing key that it is to have.
    pub(super) exchange: String,
    pub(super) routing_key: String,
    /// As on the wire.
    pub(super) properties: &'a [u8],
    pub(super) body: &'a [u8],
}

/// Encodes an exchange and a routing key as two adjacent short strings.
pub(super) fn envelope(exchange: &str, routing_key: &str) -> Vec<u8> {
    let mut envelope = Vec::with_capacity(exchange.len() + routing_key.len() + 2);
    for text in [exchange, routing_key] {
        envelope.push(u8::try_from(text.len()).expect("names and keys are short strings"));
        envelope.extend_from_slice(text.as_bytes());
    }
    envelope
}

/// The connection.
pub(super) struct Mover {
    node: Arc<Node>,
    handle: Arc<ConnectionHandle>,
    outlet: Outlet,
    turns: Turns,
    /// Publishes that queues refused, of turns that are done and that somebody waits for.
    done: BTreeMap<u64, Vec<u64>>,
    replies: BTreeMap<u64, Reply>,
    next_token: u64,
    /// What may be out with it, by shard and queue.
    held: Option<(ShardSlot, QueueId, Vec<Sequence>)>,
    stop: Arc<Stop>,
    /// The epochs of the recovered shards when the action began.
    epochs: BTreeMap<ShardId, u64>,
}

impl Mover {
    pub(super) fn new(node: &Arc<Node>, stop: Arc<Stop>) -> Self {
        let handle = ConnectionHandle::new(node.connections().new_id());
        Self {
            outlet: Outlet::new(node.shards(), handle.id.0),
            node: Arc::clone(node),
            handle,
            turns: Turns::default(),
            done: BTreeMap::new(),
            replies: BTreeMap::new(),
            next_token: 1,
            held: None,
            stop,
            epochs: node.membership().epochs(),
        }
    }

    /// Takes those of these messages that are ready, and answers which. `None`: the queue is gone.
    ///
    /// # Errors
    /// An operator has stopped the action, and there is no answer; or a node does not know the question, and would close the link on which it comes.
    pub(super) async fn pick(
        &mut self,
        record: &QueueRecord,
        wanted: &[Sequence],
    ) -> Result<Option<Vec<Sequence>>, String> {
        debug_assert!(self.held.is_none(), "the previous batch is settled");
        if let Some(node) = self.node.peers().earlier_node() {
            return Err(format!("node {node} runs an older release that cannot move messages; upgrade it first"));
        }
        let (queue, token) = (record.id, self.next_token);
        self.next_token += 1;
        let (mover, sequences) = (ConsumerId::mover(self.handle.id.0), wanted.iter().copied().collect());
        // From here on it may have them, whether or not there is an answer.
        self.held = Some((self.node.shards().slot(record), queue, wanted.to_vec()));
        self.outlet
            .staging
            .op(self.node.shards().slot(record), Op::Pick { queue, mover, sequences, token: Token(token) });
        self.flush(false);
        loop {
            match self.replies.remove(&token) {
                Some(Reply::Picked(picked)) => {
                    let picked: Vec<Sequence> = picked.iter().collect();
                    self.held = Some((self.node.shards().slot(record), queue, picked.clone()));
                    return Ok(Some(picked));
                }
                Some(_) => {
                    self.held = None;
                    return Ok(None);
                }
                None => self.hear().await?,
            }
        }
    }

    /// Publishes messages, and waits until each is where a publisher would have its confirm. Answers why some are not there.
    ///
    /// # Errors
    /// An operator has stopped the action before all were confirmed.
    pub(super) async fn publish(
        &mut self,
        vhost: &Vhost,
        parcels: &[Parcel<'_>],
    ) -> Result<Vec<Result<(), &'static str>>, String> {
        let (mut outcomes, mut refused) = (vec![Ok(()); parcels.len()], Vec::<u64>::new());
        let mut keys: Vec<Vec<Claim>> = Vec::with_capacity(parcels.len());
        for (name, (parcel, outcome)) in (1..).zip(parcels.iter().zip(&mut outcomes)) {
            *outcome = self.send(vhost, parcel, name);
            keys.push(std::mem::take(&mut self.outlet.keys));
            if self.outlet.is_step_full() {
                let turn = self.flush(false);
                refused.extend(self.finished(turn).await?);
                self.outlet.end_step().await;
            }
        }
        let turn = self.flush(false);
        refused.extend(self.finished(turn).await?);
        for (name, (keys, outcome)) in (1..).zip(keys.into_iter().zip(&mut outcomes)) {
            let is_refused = refused.contains(&name);
            self.outlet.look_after_keys(keys, Some(vhost), is_refused);
            if is_refused {
                *outcome = Err("a destination queue is full and rejected the message");
            }
        }
        Ok(outcomes)
    }

    /// Lets go of messages that have arrived, and gives the others back that it took. Those are gone from the disk, too, when this is done.
    ///
    /// # Errors
    /// An operator has stopped the action before that was confirmed.
    pub(super) async fn settle(&mut self, arrived: &[Sequence]) -> Result<(), String> {
        let Some((shard, queue, held)) = self.held.take() else { return Ok(()) };
        let consumer = ConsumerId::mover(self.handle.id.0);
        let (gone, back): (Vec<Sequence>, Vec<Sequence>) =
            held.into_iter().partition(|sequence| arrived.binary_search(sequence).is_ok());
        for (outcome, sequences) in [(Outcome::Ack, gone), (Outcome::Requeue, back)] {
            let sequences: Intervals = sequences.into_iter().collect();
            if !sequences.is_empty() {
                self.outlet.staging.op(shard, Op::Settle { queue, consumer, outcome, sequences });
            }
        }
        let turn = self.flush(true);
        self.finished(turn).await.map(drop)
    }

    /// Stages the replacement of a picked message by one in a queue of the same shard. One log entry makes both changes.
    pub(super) fn stage_replacement(
        &mut self,
        from: &QueueRecord,
        sequence: Sequence,
        to: &Arc<QueueRecord>,
        message: Record,
    ) {
        self.outlet.stage(&Route::to(std::slice::from_ref(to), self.node.shards().table()), message, sequence.0 + 1);
        self.outlet.staging.op(
            self.node.shards().slot(from),
            Op::DeadLetterDone { queue: from.id, sequences: Intervals::one(sequence) },
        );
    }

    /// Waits until the staged replacements are committed, and releases the other picked messages.
    ///
    /// # Errors
    /// The action was stopped, or the leader has no disk space for a message.
    pub(super) async fn commit_replacements(&mut self) -> Result<(), String> {
        let turn = self.flush(true);
        if !self.finished(turn).await?.is_empty() {
            return Err("not enough disk space for a message".to_owned());
        }
        self.settle(&[]).await
    }

    fn send(&mut self, vhost: &Vhost, parcel: &Parcel<'_>, name: u64) -> Result<(), &'static str> {
        let envelope = envelope(&parcel.exchange, &parcel.routing_key);
        // An action that decides that a dead letter goes on begins a history anew, as with one that a client publishes again.
        let properties = Properties::from_raw_trusted(parcel.properties);
        let has_died = properties.headers().is_some_and(|headers| headers.get(DEATHS).is_some());
        let marked = has_died.then(|| PropertiesBuilder::from(properties).set_history_of_client(true).build());
        let properties = marked.as_deref().unwrap_or(parcel.properties);
        // The original still has its key, so its queue would drop the copy as a duplicate.
        let (source, is_duplicate) = (self.held.as_ref().map(|(_, queue, _)| *queue), Cell::new(false));
        let has_key = || topology::has_deduplication_key(Properties::from_raw_trusted(properties));
        let is_barred = |target: &QueueRecord| {
            let drops_copy = Some(target.id) == source && target.settings.limits.unique.is_some() && has_key();
            is_duplicate.set(is_duplicate.get() || drops_copy);
            drops_copy
        };
        let reached = match &parcel.to {
            Destination::Exchange(exchange, keys) => {
                let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
                let properties = Properties::from_raw_trusted(properties);
                let message = Outgoing { envelope: &envelope, properties, body: parcel.body, blind_keys: &[] };
                self.outlet.send(vhost, exchange, &keys, message, &is_barred, name)
            }
            Destination::Queue(record) if is_barred(record) => Reached::Dropped,
            Destination::Queue(record) => {
                let staged = Record {
                    bytes: [&envelope, properties, parcel.body].concat(),
                    envelope_bytes: u16::try_from(envelope.len()).expect("two short strings are at most 512 bytes"),
                    properties_bytes: u32::try_from(properties.len())
                        .expect("the message's size was validated when it was published"),
                };
                self.outlet.stage(&Route::to(std::slice::from_ref(record), self.node.shards().table()), staged, name);
                Reached::Queues
            }
        };
        match reached {
            Reached::Queues if is_duplicate.get() => {
                Err("a deduplicating queue cannot take its own message again; the other destinations have a copy")
            }
            _ if is_duplicate.get() => Err("a deduplicating queue cannot take its own message again"),
            Reached::Queues => Ok(()),
            _ => Err("the message is unroutable: no binding matches its routing key"),
        }
    }

    /// Hands over what is staged. Returns the turn that is done with it.
    fn flush(&mut self, is_urgent: bool) -> u64 {
        let turn = self.turns.current();
        let mut batches = Vec::new();
        self.outlet.staging.flush(self.node.shards(), &self.handle, is_urgent, |batch| {
            batches.push((batch.shard, batch.number, batch.bytes));
        });
        if self.turns.end(batches, Vec::new()).is_some() {
            self.done.insert(turn, Vec::new());
        }
        turn
    }

    /// Waits for the end of a turn. Returns which of its publishes were refused.
    async fn finished(&mut self, turn: u64) -> Result<Vec<u64>, String> {
        loop {
            if let Some(refused) = self.done.remove(&turn) {
                // Nothing asks for earlier ones any more.
                self.done.retain(|other, _| *other > turn);
                return Ok(refused);
            }
            self.hear().await?;
        }
    }

    /// Fails if a queue's shard was recovered during the action. It can have given the selected sequence numbers to new messages.
    /// It also fails without the metadata's majority, because `recover_shard` may then replace the shard that has confirmed the copies.
    pub(super) async fn check_epoch(&self, record: &QueueRecord) -> Result<(), String> {
        if !self.node.catch_up(node::ANSWER_PATIENCE).await {
            return Err(
                "this node cannot reach the metadata leader; the remaining messages stay in their queue".to_owned()
            );
        }
        match record.location.shard().filter(|shard| self.node.membership().was_recovered_since(*shard, &self.epochs)) {
            Some(shard) => Err(format!(
                "shard {shard} was recovered during the action; the remaining messages stay in their queue"
            )),
            None => Ok(()),
        }
    }

    /// Waits for the next events of the shards.
    async fn hear(&mut self) -> Result<(), String> {
        let mut events = Vec::new();
        tokio::select! {
            () = poll_fn(|context| self.handle.mailbox.poll_take(context, &mut events)) => {}
            () = self.stop.is_final() => {
                return Err("the action was stopped while waiting for confirms; messages in flight may be in both the source \
                     and the destination".to_owned());
            }
        }
        for event in events {
            match event {
                Event::Rejected { shard, number, publish } => self.turns.refused(shard, number, publish),
                Event::BatchDone { shard, number } => {
                    if let (_, Some(turn)) = self.turns.batch_done(shard, number) {
                        self.done.insert(turn.id, turn.refused().collect());
                    }
                }
                Event::Reply { token, reply } => _ = self.replies.insert(token.0, reply),
                // The local leader has rejected a message for which it has no disk space.
                Event::Close(reason) => return Err(reason.to_string()),
                // It asks nothing else, and consumes nothing.
                _ => {}
            }
        }
        Ok(())
    }
}

impl Drop for Mover {
    fn drop(&mut self) {
        if let Some((shard, queue, held)) = self.held.take() {
            let (consumer, outcome) = (ConsumerId::mover(self.handle.id.0), Outcome::Requeue);
            let sequences = held.into_iter().collect();
            self.outlet.staging.op(shard, Op::Settle { queue, consumer, outcome, sequences });
            self.flush(false);
        }
        self.outlet.staging.unregister(self.node.shards());
    }
}
