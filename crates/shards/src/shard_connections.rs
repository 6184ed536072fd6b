//! The connections that a shard deals with: what is on its way to each, and whether it can take more.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cluster::MemberId;
use inboxes::{ConnectionHandle, Event, Limit, Share};
use queue::{Admission, Chunk, ConsumerId, Effect, LoadedMessage, Op, QueueId, SpilledMessage};
use rustc_hash::FxHashMap;
use topology::ConnectionId;

use crate::disk::Disk;
use crate::forwarded_clients::ForwardedClients;
use crate::shards::Shards;

/// The connections that a shard deals with.
pub(crate) struct ShardConnections {
    connections: FxHashMap<u64, Peer>,
    /// Connections that have something in `outgoing`, each once.
    touched: Vec<u64>,
    /// Where the shard's evicted messages are.
    pub(crate) disk: Disk,
    /// Other nodes whose clients use this shard.
    pub(crate) forwarders: ForwardedClients,
    /// The last message that was admitted was for a consumer with a shared limit.
    is_shared: bool,
    /// The task that makes this turn has time to take to the sockets what comes of it.
    pub(crate) is_inline: bool,
}

struct Peer {
    handle: Arc<ConnectionHandle>,
    outgoing: Vec<Event>,
    /// Limits that consumers share with the others of their channels.
    shares: FxHashMap<u32, Share>,
    /// It is on another node.
    away: Option<Box<Away>>,
}

/// What is known of a connection on another node. Its handle here only counts what is on its way.
struct Away {
    node: MemberId,
    consumers: FxHashMap<u32, QueueId>,
    /// Consumers that were turned away since the last time they were resumed.
    parked: Vec<u32>,
}

impl Admission for ShardConnections {
    #[inline]
    fn admit(&mut self, consumer: ConsumerId, bytes: usize) -> bool {
        let Some(peer) = self.connections.get(&consumer.connection) else { return false };
        let share = if peer.shares.is_empty() { None } else { peer.shares.get(&consumer.local) };
        if share.is_some_and(|share| !share.take()) {
            return false;
        }
        self.is_shared = share.is_some_and(Share::is_shared);
        if peer.handle.reserve(bytes) {
            return true;
        }
        if let Some(share) = share {
            share.give_back();
        }
        if let Some(away) = self.connections.get_mut(&consumer.connection).and_then(|peer| peer.away.as_mut()) {
            away.parked.push(consumer.local);
        }
        false
    }

    fn is_others_turn(&self) -> bool {
        self.is_shared
    }

    fn read_chunk(&mut self, queue: QueueId, chunk: &Chunk) -> Option<Vec<Option<LoadedMessage>>> {
        self.disk.read(queue, chunk)
    }

    fn spill(&mut self, messages: &[SpilledMessage<'_>]) -> Option<u64> {
        self.disk.spill(messages)
    }

    fn clock_ms(&self) -> u64 {
        runtime::clock::now_ms()
    }
}

impl ShardConnections {
    pub(crate) fn new(disk: Disk) -> Self {
        Self {
            connections: FxHashMap::default(),
            touched: Vec::new(),
            disk,
            forwarders: ForwardedClients::default(),
            is_shared: false,
            is_inline: false,
        }
    }

    pub(crate) fn register(&mut self, handle: Arc<ConnectionHandle>) {
        let peer = Peer { handle, outgoing: Vec::new(), shares: FxHashMap::default(), away: None };
        self.connections.insert(peer.handle.id.0, peer);
    }

    /// A connection on another node.
    pub(crate) fn register_forwarded(&mut self, node: MemberId, connection: u64) {
        let handle = ConnectionHandle::new(ConnectionId(connection));
        let away = Some(Box::new(Away { node, consumers: FxHashMap::default(), parked: Vec::new() }));
        let peer = Peer { handle, outgoing: Vec::new(), shares: FxHashMap::default(), away };
        self.connections.insert(connection, peer);
    }

    /// This node has no forwarders any more: they have another host.
    pub(crate) fn dismiss_forwarders(&mut self) {
        self.forwarders = ForwardedClients::default();
        self.connections.retain(|_, peer| peer.away.is_none());
    }

    /// Whether a connection is there, on whatever node.
    pub(crate) fn has(&self, connection: u64) -> bool {
        self.connections.contains_key(&connection)
    }

    /// Whether a connection is one of this node.
    pub(crate) fn is_local(&self, connection: u64) -> bool {
        self.connections.get(&connection).is_some_and(|peer| peer.away.is_none())
    }

    /// The handle of a connection of this node.
    pub(crate) fn local_handle(&self, connection: u64) -> Option<&Arc<ConnectionHandle>> {
        self.connections.get(&connection).filter(|peer| peer.away.is_none()).map(|peer| &peer.handle)
    }

    /// What a consumer shares with the others of its channel.
    pub(crate) fn share(&self, consumer: ConsumerId) -> Option<&Share> {
        self.connections.get(&consumer.connection)?.shares.get(&consumer.local)
    }

    /// A consumer on another node, and its queue.
    pub(crate) fn consumes(&mut self, consumer: ConsumerId, queue: QueueId) {
        let peer = self.connections.get_mut(&consumer.connection);
        if let Some(away) = peer.and_then(|peer| peer.away.as_mut()) {
            away.consumers.insert(consumer.local, queue);
        }
    }

    /// A socket on another node has taken so many bytes. Returns what resumes the consumers that waited for that.
    pub(crate) fn taken(&mut self, connection: u64, bytes: u64) -> Vec<Op> {
        let Some(peer) = self.connections.get_mut(&connection) else { return Vec::new() };
        // More than was counted is never taken, whatever somebody says.
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX).min(peer.handle.outstanding.load(Ordering::Relaxed));
        let Some(away) = peer.away.as_mut().filter(|_| peer.handle.written(bytes)) else { return Vec::new() };
        let parked = std::mem::take(&mut away.parked);
        let resume = |local: u32| {
            let queue = *away.consumers.get(&local)?;
            Some(Op::Resume { queue, consumer: ConsumerId { connection, local } })
        };
        parked.into_iter().filter_map(resume).collect()
    }

    pub(crate) fn unregister(&mut self, connection: u64) {
        self.connections.remove(&connection);
    }

    pub(crate) fn limit(&mut self, consumer: ConsumerId, share: Share) {
        if let Some(peer) = self.connections.get_mut(&consumer.connection) {
            peer.shares.insert(consumer.local, share);
        }
    }

    /// A consumer on another node takes this many deliveries in its node's session.
    pub(crate) fn set_credit(&mut self, consumer: ConsumerId, limit: u32) {
        let Some(peer) = self.connections.get_mut(&consumer.connection).filter(|peer| peer.away.is_some()) else {
            return;
        };
        let new_link = || Share { limit: Limit::Link(Arc::default()), no_ack: false };
        if let Limit::Link(credit) = &peer.shares.entry(consumer.local).or_insert_with(new_link).limit {
            credit.set_limit(limit);
        }
    }

    /// The node of a connection begins a session, in which the credit of its links is counted from zero.
    pub(crate) fn forget_credits(&mut self, connection: u64) {
        if let Some(peer) = self.connections.get_mut(&connection).filter(|peer| peer.away.is_some()) {
            peer.shares.clear();
        }
    }

    /// Carries out effects; each connection gets all that is for it at once.
    pub(crate) fn dispatch(&mut self, shards: &Shards, shard: u32, effects: &mut Vec<Effect>) {
        for effect in effects.drain(..) {
            match effect {
                Effect::Deliver(delivery) => self.send(delivery.consumer.connection, Event::Deliver(delivery)),
                Effect::BatchDone { connection, number } => {
                    self.send(connection, Event::BatchDone { shard, number });
                }
                Effect::Rejected { connection, number, publish } => {
                    self.send(connection, Event::Rejected { shard, number, publish });
                }
                Effect::DeadLetter(letter) => shards.emit_dead_letter(shard, *letter),
                Effect::PurgeLetters { queue } => shards.purge_letters(queue),
                Effect::Reply { connection, token, reply } => self.send(connection, Event::Reply { token, reply }),
                Effect::CancelConsumer { consumer } => {
                    if let Some(peer) = self.connections.get_mut(&consumer.connection) {
                        peer.shares.remove(&consumer.local);
                    }
                    self.send(consumer.connection, Event::Cancelled { consumer: consumer.local });
                }
                Effect::Activity { consumer: ConsumerId { connection, local }, is_active, ready } => {
                    let away = self.connections.get(&connection).and_then(|peer| peer.away.as_ref());
                    // Nodes of earlier releases do not know the news, which are for clients of AMQP 1.0.
                    if away.is_none_or(|away| {
                        shards.cluster().peer_supports(away.node, inboxes::FeatureLevel::ANNOTATIONS)
                    }) {
                        self.send(connection, Event::Activity { consumer: local, is_active, ready });
                    }
                }
                Effect::GivenUp { queue, messages } => shards.given_up(queue, messages),
                Effect::QueueGone { queue } => shards.forget_queue(queue),
            }
        }
        self.flush(shards, shard);
    }

    /// Says something to a connection, at the end of the turn.
    #[inline]
    pub(crate) fn send(&mut self, connection: u64, event: Event) {
        let Some(peer) = self.connections.get_mut(&connection) else { return };
        if let Some(away) = &peer.away {
            return self.forwarders.tell(away.node, connection, event);
        }
        if peer.outgoing.is_empty() {
            self.touched.push(connection);
        }
        peer.outgoing.push(event);
    }

    /// Hands over what was said.
    pub(crate) fn flush(&mut self, shards: &Shards, shard: u32) {
        if !self.forwarders.is_empty() {
            self.forwarders.flush(shards.cluster(), shard);
        }
        for connection in self.touched.drain(..) {
            if let Some(peer) = self.connections.get_mut(&connection) {
                if self.is_inline {
                    peer.handle.serve_now(&mut peer.outgoing);
                } else {
                    peer.handle.mailbox.send_all(&mut peer.outgoing);
                }
            }
        }
    }
}
