//! The leader's side of its sessions with forwarders: their connections, their batches and the events for them.

use std::collections::BTreeSet;

use cluster::MemberId;
use inboxes::{Event, NodeMessage, Request};
use queue::{Batch, Effect, Enqueue, Op, QueueId, Shard};
use replication::Cluster;
use rustc_hash::FxHashMap;

use crate::shard_connections::ShardConnections;
use crate::turns::fails_with_lost_queue;

/// The rejections that are remembered per forwarder. This is more than can be in flight, and takes at most a megabyte.
const MAX_REFUSED: usize = 32 * 1024;

/// The session with one forwarder.
#[derive(Debug, Default)]
struct ForwardingNode {
    session: u64,
    /// The session has ended. Requests are ignored until the forwarder begins a new one.
    is_over: bool,
    /// The incarnation of the node.
    run: u64,
    /// The last batch of that incarnation that was accepted.
    last: u64,
    /// The last batch of this session. The forwarder repeats its later pending batches before it sends new ones.
    heard: u64,
    connections: BTreeSet<u64>,
    /// The latest rejections of the incarnation, as batch and publish. If their events are lost, the forwarder repeats the batch.
    refused: BTreeSet<(u64, u64)>,
    /// The events of this turn.
    news: Vec<(u64, Event)>,
    /// The completions of this turn's batches. They are sent after all other events.
    done: Vec<(u64, Event)>,
}

/// All forwarders of a shard.
#[derive(Debug, Default)]
pub(crate) struct ForwardedClients(FxHashMap<MemberId, ForwardingNode>);

/// A batch of a forwarder's connection.
#[derive(Debug)]
pub(crate) struct ForwardedBatch {
    pub(crate) from: MemberId,
    pub(crate) run: u64,
    pub(crate) batch: Batch,
}

impl ForwardedClients {
    /// Queues an event for a forwarder's connection until the next flush.
    pub(crate) fn tell(&mut self, forwarder: MemberId, connection: u64, event: Event) {
        if let Some(forwarder) = self.0.get_mut(&forwarder) {
            if let Event::Rejected { number, publish, .. } = event {
                forwarder.refused.insert((number, publish));
                if forwarder.refused.len() > MAX_REFUSED {
                    forwarder.refused.pop_first();
                }
            }
            forwarder.news.push((connection, event));
        }
    }

    /// Rejects a publish, even if its batch has not been repeated in this session yet. A later incarnation of the node restarts its batch
    /// numbers, and is not notified.
    pub(crate) fn refuse(&mut self, forwarder: MemberId, run: u64, batch: &Batch, publish: u64) {
        if self.0.get(&forwarder).is_some_and(|forwarder| forwarder.run == run) {
            self.tell(forwarder, batch.connection, Event::Rejected { shard: 0, number: batch.number, publish });
        }
    }

    /// Repeats the rejections of a batch that the forwarder has repeated.
    pub(crate) fn refuse_again(&mut self, batch: &ForwardedBatch) {
        let Some(forwarder) = self.0.get_mut(&batch.from) else { return };
        let (connection, number) = (batch.batch.connection, batch.batch.number);
        let refused = forwarder.refused.range((number, 0)..=(number, u64::MAX));
        forwarder.news.extend(refused.map(|&(_, publish)| (connection, Event::Rejected { shard: 0, number, publish })));
    }

    /// Whether a batch of an earlier session will be repeated in this one, and must be answered only then. The batches of an earlier
    /// incarnation are never repeated.
    pub(crate) fn will_repeat(&self, forwarder: MemberId, run: u64, number: u64) -> bool {
        self.0.get(&forwarder).is_some_and(|forwarder| forwarder.run == run && forwarder.heard < number)
    }

    /// Reports a batch as done, after the other events of this turn. Only the incarnation that sent it is notified.
    pub(crate) fn tell_done(&mut self, forwarder: MemberId, run: u64, connection: u64, number: u64) {
        let asked = |forwarder: &&mut ForwardingNode| forwarder.run == run && forwarder.heard >= number;
        if let Some(forwarder) = self.0.get_mut(&forwarder).filter(asked) {
            forwarder.done.push((connection, Event::BatchDone { shard: 0, number }));
        }
    }

    /// Sends the queued events. `shard` is the index by which the forwarders address this shard.
    pub(crate) fn flush(&mut self, cluster: &Cluster, shard: u32) {
        for (member, forwarder) in &mut self.0 {
            forwarder.news.append(&mut forwarder.done);
            let events = std::mem::take(&mut forwarder.news);
            if !forwarder.is_over && !events.is_empty() {
                cluster.tell(*member, NodeMessage::ToForwarder { shard, session: forwarder.session, events }.encode());
            }
        }
    }

    /// Ends the session of a node that has reconnected. Requests may have been lost, and later ones must not overtake them.
    pub(crate) fn await_hello(&mut self, member: MemberId) {
        if let Some(forwarder) = self.0.get_mut(&member) {
            forwarder.is_over = true;
        }
    }

    /// Whether a forwarder has registered connections.
    pub(crate) fn has_connections(&self, member: MemberId) -> bool {
        self.0.get(&member).is_some_and(|forwarder| !forwarder.connections.is_empty())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Rejects confirmed publishes whose queues do not exist. They may have been lost with an earlier incarnation of this node.
    pub(crate) fn refuse_lost(&mut self, batch: &ForwardedBatch, exists: impl Fn(QueueId) -> bool) {
        let ForwardedBatch { from, batch, .. } = batch;
        for op in &batch.ops {
            if let Op::Enqueue(Enqueue { targets, publish, .. }) = op
                && fails_with_lost_queue(*publish)
                && !targets.as_slice().iter().any(|queue| exists(*queue))
            {
                let (number, publish) = (batch.number, *publish);
                self.tell(*from, batch.connection, Event::Rejected { shard: 0, number, publish });
            }
        }
    }

    /// Whether a batch was accepted before, and is repeated because its completion may have been lost.
    pub(crate) fn is_repeated(&mut self, batch: &ForwardedBatch) -> bool {
        let Some(forwarder) = self.0.get_mut(&batch.from) else { return false };
        let is_repeated = batch.batch.number <= forwarder.last;
        forwarder.last = forwarder.last.max(batch.batch.number);
        is_repeated
    }
}

/// Handles the part of a forwarder's request that is common to all kinds of shards. Returns a batch that the caller must apply.
pub(crate) fn take(
    from: MemberId,
    session: u64,
    request: Request,
    shard: &mut Shard,
    peers: &mut ShardConnections,
    effects: &mut Vec<Effect>,
) -> Option<ForwardedBatch> {
    if let Request::Hello { run, holdings, credits } = request {
        tracing::debug!(?from, session, holdings = holdings.len(), "forwarding session opened by another node");
        let forwarder = peers.forwarders.0.entry(from).or_default();
        if forwarder.run == run && session < forwarder.session {
            // It was in flight on a connection that has been replaced.
            return None;
        }
        let (last, refused) = match forwarder.run == run {
            true => (forwarder.last, std::mem::take(&mut forwarder.refused)),
            false => Default::default(),
        };
        let before =
            std::mem::replace(forwarder, ForwardingNode { session, run, last, refused, ..ForwardingNode::default() })
                .connections;
        let named: BTreeSet<u64> = holdings.iter().map(|holding| holding.consumer.connection).collect();
        forget(&before.difference(&named).copied().collect(), shard, peers, effects);
        // Answers of this leader may have been lost.
        let known = before.intersection(&named).copied().collect();
        shard.forget_unnamed(&known, &holdings);
        for &connection in &named {
            register(peers, from, connection);
            peers.forget_credits(connection);
        }
        for (consumer, limit) in credits {
            peers.set_credit(consumer, limit);
        }
        for holding in holdings {
            if holding.spec.is_some() {
                peers.set_remote_consumer(holding.consumer, Some(holding.queue));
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
        peers.forwarders.0.get(&from).filter(|forwarder| forwarder.session == session && !forwarder.is_over)?;
    let run = forwarder.run;
    match request {
        Request::Batch(batch) => {
            register(peers, from, batch.connection);
            if let Some(forwarder) = peers.forwarders.0.get_mut(&from) {
                forwarder.heard = batch.number;
            }
            for op in &batch.ops {
                match *op {
                    Op::Attach { queue, consumer, .. } => peers.set_remote_consumer(consumer, Some(queue)),
                    Op::Detach { consumer, .. } => peers.set_remote_consumer(consumer, None),
                    _ => {}
                }
            }
            return Some(ForwardedBatch { from, run, batch });
        }
        Request::Credit { consumer, limit } => {
            register(peers, from, consumer.connection);
            peers.set_credit(consumer, limit);
        }
        Request::Ended { connection } => {
            if let Some(forwarder) = peers.forwarders.0.get_mut(&from) {
                forwarder.connections.remove(&connection);
            }
            peers.unregister(connection);
        }
        Request::Taken { connection, bytes } => peers.taken(connection, bytes, shard, effects),
        Request::Hello { .. } => unreachable!("the request was handled above"),
    }
    None
}

/// Forgets a forwarder that is down or has another leader, and requeues the deliveries of its clients.
pub(crate) fn dismiss(from: MemberId, shard: &mut Shard, peers: &mut ShardConnections, effects: &mut Vec<Effect>) {
    suspend(from, shard, peers, effects);
    peers.forwarders.0.remove(&from);
}

/// Like [`dismiss`], but remembers which batches were applied. The node may only be partitioned, and then repeats its open batches.
/// An in-memory shard has no log from which it could recognize them.
pub(crate) fn suspend(from: MemberId, shard: &mut Shard, peers: &mut ShardConnections, effects: &mut Vec<Effect>) {
    let Some(forwarder) = peers.forwarders.0.get_mut(&from) else { return };
    forwarder.is_over = true;
    forget(&std::mem::take(&mut forwarder.connections), shard, peers, effects);
}

fn forget(connections: &BTreeSet<u64>, shard: &mut Shard, peers: &mut ShardConnections, effects: &mut Vec<Effect>) {
    shard.forget_connections(connections, effects);
    connections.iter().for_each(|&connection| peers.unregister(connection));
}

fn register(peers: &mut ShardConnections, from: MemberId, connection: u64) {
    if let Some(forwarder) = peers.forwarders.0.get_mut(&from)
        && forwarder.connections.insert(connection)
    {
        peers.register_forwarded(from, connection);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// It was confirmed: the second time nothing was published any more, and so nothing refused.
    #[test]
    fn what_a_full_queue_refused_is_refused_again_when_the_news_was_lost() {
        let from = MemberId::from_raw(7).expect("not zero");
        let hello = |session| (session, Request::Hello { run: 1, holdings: Vec::new(), credits: Vec::new() });
        let (mut shard, mut peers, mut effects) =
            (Shard::new(), ShardConnections::new(crate::disk::Disk::Remote), Vec::new());
        let mut says = |peers: &mut ShardConnections, (session, request)| {
            take(from, session, request, &mut shard, peers, &mut effects)
        };
        let batch = || Batch { connection: 5, number: 3, urgent: false, ops: Vec::new(), buffers: Vec::new() };

        says(&mut peers, hello(1));
        let first = says(&mut peers, (1, Request::Batch(batch()))).expect("a batch");
        assert!(!peers.forwarders.is_repeated(&first));
        peers.forwarders.tell(from, 5, Event::Rejected { shard: 0, number: 3, publish: 9 });
        says(&mut peers, hello(2));
        let again = says(&mut peers, (2, Request::Batch(batch()))).expect("a batch");
        assert!(peers.forwarders.is_repeated(&again));
        peers.forwarders.refuse_again(&again);
        let news = &peers.forwarders.0[&from].news;
        assert!(matches!(news[..], [(5, Event::Rejected { number: 3, publish: 9, .. })]), "{news:?}");
    }

    #[test]
    fn a_batch_is_recognized_when_its_node_returns_from_a_partition() {
        let from = MemberId::from_raw(7).expect("not zero");
        let (mut shard, mut peers, mut effects) =
            (Shard::new(), ShardConnections::new(crate::disk::Disk::Remote), Vec::new());
        // The third session belongs to a new run of the node, which numbers its batches from the start.
        for (session, run, is_repeated) in [(1, 1, false), (2, 1, true), (3, 2, false)] {
            let hello = Request::Hello { run, holdings: Vec::new(), credits: Vec::new() };
            take(from, session, hello, &mut shard, &mut peers, &mut effects);
            let batch = Request::Batch(Batch { connection: 5, number: 3, ..Batch::default() });
            let batch = take(from, session, batch, &mut shard, &mut peers, &mut effects).expect("a batch");
            assert_eq!(peers.forwarders.is_repeated(&batch), is_repeated);
            suspend(from, &mut shard, &mut peers, &mut effects);
            assert!(!peers.has(5));
        }
    }

    #[test]
    fn what_a_node_asked_before_it_died_is_neither_awaited_nor_said_to_be_done() {
        let from = MemberId::from_raw(7).expect("not zero");
        let (mut shard, mut peers, mut effects) =
            (Shard::new(), ShardConnections::new(crate::disk::Disk::Remote), Vec::new());
        for run in [1, 2] {
            let hello = Request::Hello { run, holdings: Vec::new(), credits: Vec::new() };
            assert!(take(from, 1, hello, &mut shard, &mut peers, &mut effects).is_none());
            let batch = Batch { connection: run, number: 3, urgent: false, ops: Vec::new(), buffers: Vec::new() };
            let batch = take(from, 1, Request::Batch(batch), &mut shard, &mut peers, &mut effects).expect("a batch");
            assert_eq!((batch.run, peers.forwarders.will_repeat(from, run, 4)), (run, true));
        }
        // The first run's fourth batch was waiting for the log.
        assert!(!peers.forwarders.will_repeat(from, 1, 4));
        peers.forwarders.tell_done(from, 1, 1, 3);
        assert!(peers.forwarders.0[&from].done.is_empty(), "the second run numbers its own anew");
        peers.forwarders.tell_done(from, 2, 2, 3);
        assert_eq!(peers.forwarders.0[&from].done.len(), 1);
    }
}
