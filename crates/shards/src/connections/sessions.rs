//! The leader's side of its sessions with forwarders: their connections, their batches and the events for them.

use std::collections::BTreeSet;

use cluster::MemberId;
use inboxes::{Connections, Event, Request, ShardSlot};
use queue::{Batch, Departure, Effect, Op, Reply, Shard};
use rustc_hash::FxHashMap;

use crate::connections::ShardConnections;

/// The most message bytes in one inter-node message, unless a single message is larger. The deliveries of one turn could otherwise
/// exceed the limit of an inter-node message, which closes the connection.
const MAX_FLUSH_BYTES: usize = 8 << 20;

/// The slot in an event is not sent. The forwarder fills in its own.
const UNSENT_SLOT: ShardSlot = ShardSlot::from_index(0);

/// The session with one forwarder.
#[derive(Debug, Default)]
struct Session {
    session: u64,
    /// The session has ended. Requests are ignored until the forwarder begins a new one.
    has_ended: bool,
    /// Why the consumers end if the node does not resume this session.
    departure: Departure,
    /// The incarnation of the node.
    incarnation: u64,
    /// The last batch of that incarnation that was accepted.
    last_accepted: u64,
    /// The last batch of this session. The forwarder repeats its later pending batches before it sends new ones.
    last_received: u64,
    /// The node's connections that are registered with the shard.
    connections: BTreeSet<u64>,
    /// The events of this turn.
    events: Vec<(u64, Event)>,
    /// The completions of this turn's batches. They are sent after all other events.
    done: Vec<(u64, Event)>,
}

/// All forwarders of a shard.
#[derive(Debug, Default)]
pub(crate) struct Sessions(FxHashMap<MemberId, Session>);

/// A batch of a forwarder's connection.
#[derive(Debug)]
pub(crate) struct ForwardedBatch {
    pub(crate) from: MemberId,
    pub(crate) incarnation: u64,
    pub(crate) batch: Batch,
}

impl Sessions {
    /// Queues an event for a forwarder's connection until the next flush.
    pub(crate) fn send(&mut self, forwarder: MemberId, connection: u64, event: Event) {
        if let Some(forwarder) = self.0.get_mut(&forwarder) {
            forwarder.events.push((connection, event));
        }
    }

    /// Rejects a publish, even if its batch has not been repeated in this session yet. A later incarnation of the node restarts its batch
    /// numbers, and is not notified.
    pub(crate) fn reject(&mut self, forwarder: MemberId, incarnation: u64, batch: &Batch, publish: u64) {
        if self.0.get(&forwarder).is_some_and(|forwarder| forwarder.incarnation == incarnation) {
            self.send(
                forwarder,
                batch.connection,
                Event::Rejected { shard: UNSENT_SLOT, number: batch.number, publish },
            );
        }
    }

    /// Whether a batch of an earlier session will be repeated in this one, and must be answered only then. The batches of an earlier
    /// incarnation are never repeated.
    pub(crate) fn will_repeat(&self, forwarder: MemberId, incarnation: u64, number: u64) -> bool {
        self.0
            .get(&forwarder)
            .is_some_and(|forwarder| forwarder.incarnation == incarnation && forwarder.last_received < number)
    }

    /// Reports a batch as done, after the other events of this turn. Only the incarnation that sent it is notified.
    pub(crate) fn send_done(&mut self, forwarder: MemberId, incarnation: u64, connection: u64, number: u64) {
        let has_sent =
            |forwarder: &&mut Session| forwarder.incarnation == incarnation && forwarder.last_received >= number;
        if let Some(forwarder) = self.0.get_mut(&forwarder).filter(has_sent) {
            forwarder.done.push((connection, Event::BatchDone { shard: UNSENT_SLOT, number }));
        }
    }

    /// Sends the queued events. `send` takes the node, the session number and the events.
    pub(crate) fn flush(&mut self, mut send: impl FnMut(MemberId, u64, Vec<(u64, Event)>)) {
        for (member, forwarder) in &mut self.0 {
            forwarder.events.append(&mut forwarder.done);
            let mut events = std::mem::take(&mut forwarder.events);
            while !forwarder.has_ended && !events.is_empty() {
                let rest = events.split_off(count_fitting(&events));
                send(*member, forwarder.session, std::mem::replace(&mut events, rest));
            }
        }
    }

    /// Ends the session of a node that has reconnected. Requests may have been lost, and later ones must not overtake them.
    pub(crate) fn await_hello(&mut self, member: MemberId) {
        if let Some(forwarder) = self.0.get_mut(&member) {
            forwarder.has_ended = true;
        }
    }

    /// Records that a node has disconnected while it was stopping or drained.
    pub(crate) fn note_node_stop(&mut self, member: MemberId) {
        if let Some(forwarder) = self.0.get_mut(&member) {
            forwarder.departure = Departure::OtherNodeStops;
        }
    }

    /// Whether a later session of this incarnation has begun, so that a [`Request::Hello`] for this one is ignored.
    pub(crate) fn is_superseded(&self, member: MemberId, incarnation: u64, session: u64) -> bool {
        self.0.get(&member).is_some_and(|forwarder| forwarder.incarnation == incarnation && session < forwarder.session)
    }

    /// Whether a forwarder has registered connections.
    pub(crate) fn has_connections(&self, member: MemberId) -> bool {
        self.0.get(&member).is_some_and(|forwarder| !forwarder.connections.is_empty())
    }

    /// Whether a batch was accepted before, and is repeated because its completion may have been lost.
    pub(crate) fn is_repeated(&mut self, batch: &ForwardedBatch) -> bool {
        let Some(forwarder) = self.0.get_mut(&batch.from) else { return false };
        let is_repeated = batch.batch.number <= forwarder.last_accepted;
        forwarder.last_accepted = forwarder.last_accepted.max(batch.batch.number);
        is_repeated
    }
}

/// The number of leading events whose messages fit into [`MAX_FLUSH_BYTES`]. It is at least one.
fn count_fitting(events: &[(u64, Event)]) -> usize {
    let mut bytes = 0;
    let fitting = events.iter().take_while(|(_, event)| {
        bytes += match event {
            Event::Deliver(delivery) => delivery.message.len(),
            Event::Reply { reply: Reply::Get(Some(reply)), .. } => reply.message.len(),
            _ => 0,
        };
        bytes <= MAX_FLUSH_BYTES
    });
    fitting.count().max(1)
}

/// Handles the part of a forwarder's request that is common to all kinds of shards. Returns a batch that the caller must apply.
pub(crate) fn receive(
    from: MemberId,
    session: u64,
    request: Request,
    shard: &mut Shard,
    connections: &mut ShardConnections,
    effects: &mut Vec<Effect>,
) -> Option<ForwardedBatch> {
    if let Request::Hello { run: incarnation, holdings, credits, full_windows, .. } = request {
        tracing::debug!(?from, session, holdings = holdings.len(), "forwarding session opened by another node");
        let forwarder = connections.sessions.0.entry(from).or_default();
        if forwarder.incarnation == incarnation && session < forwarder.session {
            // It was in flight on a connection that has been replaced.
            return None;
        }
        let last_accepted = if forwarder.incarnation == incarnation { forwarder.last_accepted } else { 0 };
        let Session { connections: before, departure, .. } =
            std::mem::replace(forwarder, Session { session, incarnation, last_accepted, ..Session::default() });
        let named: BTreeSet<u64> = holdings.iter().map(|holding| holding.consumer.connection).collect();
        // Answers of this leader may have been lost, so a connection without holdings can be waiting for its first consumer.
        let (known, ended): (BTreeSet<u64>, BTreeSet<u64>) =
            before.into_iter().partition(|it| named.contains(it) || is_of_incarnation(*it, incarnation));
        forget(&ended, departure, shard, connections, effects);
        shard.forget_unnamed(&known, &holdings);
        known.difference(&named).for_each(|&connection| connections.unregister(connection));
        for &connection in &named {
            register(connections, from, connection);
            connections.forget_credits(connection);
        }
        full_windows.into_iter().filter(|it| named.contains(it)).for_each(|it| connections.fill_window(it));
        for (consumer, limit) in credits {
            connections.set_credit(consumer, limit);
        }
        for holding in holdings {
            if holding.spec.is_some() {
                connections.set_remote_consumer(holding.consumer, Some(holding.queue));
            }
            if !shard.adopt(&holding) && holding.spec.is_some() {
                // Its queue was deleted between the sessions.
                effects.push(Effect::CancelConsumer { consumer: holding.consumer });
            }
        }
        return None;
    }
    // A late request of an earlier session is ignored, because the current session repeats it.
    let forwarder =
        connections.sessions.0.get(&from).filter(|forwarder| forwarder.session == session && !forwarder.has_ended)?;
    let incarnation = forwarder.incarnation;
    match request {
        Request::Batch(batch) => {
            register(connections, from, batch.connection);
            if let Some(forwarder) = connections.sessions.0.get_mut(&from) {
                forwarder.last_received = batch.number;
            }
            for op in &batch.ops {
                match *op {
                    Op::Attach { queue, consumer, .. } => connections.set_remote_consumer(consumer, Some(queue)),
                    Op::Detach { consumer, .. } => connections.set_remote_consumer(consumer, None),
                    _ => {}
                }
            }
            return Some(ForwardedBatch { from, incarnation, batch });
        }
        Request::Credit { consumer, limit } => {
            register(connections, from, consumer.connection);
            connections.set_credit(consumer, limit);
        }
        Request::Ended { connection } => {
            if let Some(forwarder) = connections.sessions.0.get_mut(&from) {
                forwarder.connections.remove(&connection);
            }
            connections.unregister(connection);
        }
        Request::Taken { connection, bytes } => connections.taken(connection, bytes, shard, effects),
        Request::Hello { .. } => unreachable!("the request was handled above"),
    }
    None
}

/// Forgets a forwarder that is considered dead, and returns its connections and why they end. Their consumers receive nothing more,
/// and the caller must end them.
pub(crate) fn dismiss(from: MemberId, connections: &mut ShardConnections) -> (BTreeSet<u64>, Departure) {
    let Session { connections: ended, departure, .. } = connections.sessions.0.remove(&from).unwrap_or_default();
    ended.iter().for_each(|&connection| connections.unregister(connection));
    (ended, departure)
}

/// Returns the result of [`dismiss`], just before the forwarder's [`Request::Hello`]. That ends the consumers that it does not name.
pub(crate) fn reinstate(
    from: MemberId,
    dismissed: BTreeSet<u64>,
    departure: Departure,
    connections: &mut ShardConnections,
) {
    let forwarder = connections.sessions.0.entry(from).or_default();
    forwarder.connections.extend(dismissed);
    forwarder.departure = departure;
}

/// Requeues the deliveries of a dead forwarder's clients, but remembers which batches were applied. The node may only be partitioned,
/// and then repeats its open batches.
/// An in-memory shard has no log from which it could recognize them.
pub(crate) fn suspend(
    from: MemberId,
    shard: &mut Shard,
    connections: &mut ShardConnections,
    effects: &mut Vec<Effect>,
) {
    let Some(forwarder) = connections.sessions.0.get_mut(&from) else { return };
    forwarder.has_ended = true;
    forget(&std::mem::take(&mut forwarder.connections), Departure::Client, shard, connections, effects);
}

/// Whether a connection was opened by this incarnation of its node. Its reserved ID has all lower bits set.
fn is_of_incarnation(connection: u64, incarnation: u64) -> bool {
    connection | Connections::reserved_id(0) == Connections::reserved_id(incarnation)
}

fn forget(
    ended: &BTreeSet<u64>,
    departure: Departure,
    shard: &mut Shard,
    connections: &mut ShardConnections,
    effects: &mut Vec<Effect>,
) {
    shard.forget_connections_if(ended, departure, effects, |_| true);
    ended.iter().for_each(|&connection| connections.unregister(connection));
}

fn register(connections: &mut ShardConnections, from: MemberId, connection: u64) {
    if let Some(forwarder) = connections.sessions.0.get_mut(&from)
        && forwarder.connections.insert(connection)
    {
        connections.register_forwarded(from, connection);
    }
}

#[cfg(test)]
mod tests {
    use queue::{Attempts, ConsumerId, ConsumerSpec, Delivery, Message, Sequence, Settings};

    use super::*;
    use crate::test_support::{CONSUMER, QUEUE, member};

    #[test]
    fn large_deliveries_are_divided_among_inter_node_messages() {
        let mut sessions = Sessions([(member(2), Session::default())].into_iter().collect());
        for bytes in [MAX_FLUSH_BYTES / 3, MAX_FLUSH_BYTES / 2, MAX_FLUSH_BYTES + 1, 1] {
            let (message, attempts) = (Message::from_parts(b"\0\0", b"\0\0", &vec![0; bytes]), Attempts::default());
            let delivery = Delivery {
                consumer: CONSUMER,
                queue: QUEUE,
                sequence: Sequence(1),
                redelivered: false,
                attempts,
                message,
            };
            sessions.send(member(2), CONSUMER.connection, Event::Deliver(delivery));
        }
        let mut lengths = Vec::new();
        sessions.flush(|_, _, events| lengths.push(events.len()));
        assert_eq!(lengths, [2, 1, 1]);
    }

    #[test]
    fn a_batch_is_recognized_when_its_node_returns_from_a_partition() {
        let from = MemberId::from_raw(7).expect("not zero");
        let (mut shard, mut connections, mut effects) =
            (Shard::new(), ShardConnections::new(crate::connections::Disk::Remote), Vec::new());
        // The third session belongs to a new incarnation of the node, which numbers its batches from the start.
        for (session, incarnation, is_repeated) in [(1, 1, false), (2, 1, true), (3, 2, false)] {
            let hello = Request::Hello {
                run: incarnation,
                term: None,
                holdings: Vec::new(),
                credits: Vec::new(),
                full_windows: Vec::new(),
            };
            receive(from, session, hello, &mut shard, &mut connections, &mut effects);
            let batch = Request::Batch(Batch { connection: 5, number: 3, ..Batch::default() });
            let batch = receive(from, session, batch, &mut shard, &mut connections, &mut effects).expect("a batch");
            assert_eq!(connections.sessions.is_repeated(&batch), is_repeated);
            suspend(from, &mut shard, &mut connections, &mut effects);
            assert!(!connections.has(5));
        }
    }

    #[test]
    fn an_auto_delete_queue_outlives_a_lost_reply_to_its_first_consumer() {
        // Only a restart of the node proves that the consumer has ended.
        for (next_incarnation, is_kept) in [(1, true), (2, false)] {
            let (mut shard, mut connections, mut effects) =
                (Shard::new(), ShardConnections::new(crate::connections::Disk::Remote), Vec::new());
            let hello = |run| Request::Hello {
                run,
                term: None,
                holdings: Vec::new(),
                credits: Vec::new(),
                full_windows: Vec::new(),
            };
            let connection = Connections::reserved_id(1) - 1;
            receive(member(2), 1, hello(1), &mut shard, &mut connections, &mut effects);
            let batch = Request::Batch(Batch { connection, number: 1, ..Batch::default() });
            receive(member(2), 1, batch, &mut shard, &mut connections, &mut effects);
            let create = Op::Create { queue: QUEUE, settings: Settings { auto_delete: true, ..Settings::default() } };
            let (consumer, spec) = (ConsumerId { connection, local: 1 }, ConsumerSpec::default());
            for op in [create, Op::Attach { queue: QUEUE, consumer, spec, token: None }] {
                shard.execute(connection, op, &mut connections, &mut effects);
            }
            receive(member(2), 2, hello(next_incarnation), &mut shard, &mut connections, &mut effects);
            assert_eq!(shard.queue(QUEUE).map(|queue| queue.counts().consumers), is_kept.then_some(0));
        }
    }

    #[test]
    fn a_batch_of_an_earlier_incarnation_is_neither_awaited_nor_completed() {
        let from = MemberId::from_raw(7).expect("not zero");
        let (mut shard, mut connections, mut effects) =
            (Shard::new(), ShardConnections::new(crate::connections::Disk::Remote), Vec::new());
        for incarnation in [1, 2] {
            let hello = Request::Hello {
                run: incarnation,
                term: None,
                holdings: Vec::new(),
                credits: Vec::new(),
                full_windows: Vec::new(),
            };
            assert!(receive(from, 1, hello, &mut shard, &mut connections, &mut effects).is_none());
            let batch =
                Batch { connection: incarnation, number: 3, ops: Vec::new(), buffers: Vec::new(), ..Batch::default() };
            let batch =
                receive(from, 1, Request::Batch(batch), &mut shard, &mut connections, &mut effects).expect("a batch");
            assert_eq!(
                (batch.incarnation, connections.sessions.will_repeat(from, incarnation, 4)),
                (incarnation, true)
            );
        }
        // The first incarnation's fourth batch was waiting for the log.
        assert!(!connections.sessions.will_repeat(from, 1, 4));
        connections.sessions.send_done(from, 1, 1, 3);
        assert!(connections.sessions.0[&from].done.is_empty(), "each incarnation has its own batch numbers");
        connections.sessions.send_done(from, 2, 2, 3);
        assert_eq!(connections.sessions.0[&from].done.len(), 1);
    }
}
