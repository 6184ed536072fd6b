//! The record of a run: what the clients sent, what the brokers answered, and when.
//!
//! A client takes the time of a request before it writes the first byte, and the time of a reply after it has read the
//! last byte. If one record's reply precedes another record's request, the broker also saw them in that order.

use super::message::Content;
use super::topology::{Binding, Exchange, QueueId, QueueSpec};
use std::collections::BTreeMap;
use std::fmt::{self, Debug, Write as _};
use std::time::Instant;

/// Microseconds since the start of the run. No two events have the same time.
pub type Time = u64;
/// The time of an event that has not been observed.
pub const NEVER: Time = Time::MAX;
/// One millisecond as a [`Time`].
pub const MILLISECOND: Time = 1000;

/// Index into [`History::connections`].
pub type ConnectionId = usize;
/// Index into [`History::channels`].
pub type ChannelId = usize;
/// Index into [`History::requests`]. A consumer is identified by the request that started it.
pub type RequestId = usize;
/// Index into [`History::publishes`].
pub type MessageId = usize;
/// Index into [`History::deliveries`].
pub type DeliveryId = usize;

/// A client connection.
#[derive(Clone, Debug)]
pub struct Connection {
    /// The node that the client connected to.
    pub node: usize,
    /// The earliest time at which the broker can have started to close the connection.
    pub closing: Time,
}

/// An AMQP 0-9-1 channel or an AMQP 1.0 link. A reused channel number gets a new record.
#[derive(Clone, Debug)]
pub struct Channel {
    /// The connection.
    pub connection: ConnectionId,
    /// The broker has processed everything that was sent on the channel up to this time.
    pub processed: Time,
    /// The earliest time at which the broker can have started to close the channel.
    pub closing: Time,
    /// When the broker confirmed the client's request to close.
    pub closed: Time,
    /// The error with which the broker closed the channel.
    pub error: Option<ChannelError>,
}

/// A channel exception, or the error of a link or session.
#[derive(Clone, Debug)]
pub struct ChannelError {
    /// When the error arrived.
    pub at: Time,
    /// The AMQP 0-9-1 reply code, or the equivalent of the AMQP 1.0 error condition.
    pub code: u16,
    /// The broker's description.
    pub text: String,
    /// The requests that can have caused the error. Pipelining can leave more than one.
    pub candidates: Vec<RequestId>,
}

/// What a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "variants and fields have the names of the AMQP methods and their arguments")]
pub enum Operation {
    Open,
    Close,
    ConfirmSelect,
    TxSelect,
    Commit,
    Rollback,
    Recover,
    Qos(u16),
    DeclareExchange(Exchange),
    DeleteExchange(Exchange),
    BindExchange { source: Exchange, destination: Exchange },
    Declare { queue: QueueId, passive: bool },
    Delete { queue: QueueId, if_unused: bool, if_empty: bool },
    Purge { queue: QueueId },
    Bind(Binding),
    Unbind(Binding),
    Get { queue: QueueId, no_ack: bool },
    Consume { queue: QueueId, no_ack: bool, exclusive: bool, priority: i32 },
    ConsumeReplies,
    Cancel { consumer: RequestId },
    AttachSender(Route),
}

impl Operation {
    /// The queue that the operation names.
    pub fn queue(self) -> Option<QueueId> {
        match self {
            Self::Declare { queue, .. }
            | Self::Delete { queue, .. }
            | Self::Purge { queue }
            | Self::Bind(Binding { queue, .. })
            | Self::Unbind(Binding { queue, .. })
            | Self::Get { queue, .. }
            | Self::Consume { queue, .. }
            | Self::AttachSender(Route::Queue(queue)) => Some(queue),
            _ => None,
        }
    }
}

/// A request and its reply.
#[derive(Clone, Debug)]
pub struct Request {
    /// The channel.
    pub channel: ChannelId,
    /// The operation.
    pub operation: Operation,
    /// Whether the request has the `no-wait` flag. A reply to a later request then shows that it succeeded.
    pub no_wait: bool,
    /// When the client sent the request.
    pub sent: Time,
    /// When the client learned that the request succeeded.
    pub answered: Time,
    /// The ready messages and the consumers that `queue.declare-ok` reported.
    pub counts: Option<(usize, usize)>,
    /// For a consumer, when the client sent `basic.cancel`.
    pub cancelling: Time,
    /// For a consumer, when `basic.cancel-ok` arrived.
    pub cancelled: Time,
    /// For a consumer, when the broker's own `basic.cancel` arrived.
    pub revoked: Time,
}

/// Where a message is published to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// To a queue, through the default exchange.
    Queue(QueueId),
    /// To an exchange, with the index of a routing key.
    Exchange(Exchange, usize),
    /// To the direct reply-to address of a consumer.
    Reply(RequestId),
}

/// A published message.
#[derive(Clone, Debug)]
pub struct Publish {
    /// The channel.
    pub channel: ChannelId,
    /// The destination.
    pub route: Route,
    /// The properties and the body length.
    pub content: Content,
    /// Whether the broker must return the message if it is unroutable.
    pub mandatory: bool,
    /// When the client sent the message.
    pub sent: Time,
    /// When the message may take effect: `sent`, or in a transaction the time of `tx.commit`.
    pub effective: Time,
    /// When `basic.ack`, `tx.commit-ok` or the `accepted` outcome arrived.
    pub confirmed: Time,
    /// When `basic.nack` or the `rejected` outcome arrived.
    pub nacked: Time,
    /// When `basic.return` or the `released` outcome arrived.
    pub returned: Time,
}

/// How a client settles a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settlement {
    /// The message is consumed.
    Ack,
    /// The message returns to its queue.
    Requeue,
    /// The message is dead-lettered or dropped.
    Reject,
}

/// A message that a client received.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// The `basic.get` or the consumer that received the message.
    pub request: RequestId,
    /// The message.
    pub message: MessageId,
    /// When the message arrived.
    pub at: Time,
    /// Whether the broker marked the message as redelivered.
    pub redelivered: bool,
    /// For a dead letter, the queue that it left and the reason.
    pub death: Option<(QueueId, String)>,
    /// For a message from a stream, its offset.
    pub offset: Option<u64>,
    /// The client's settlement, and when it was sent or, in a transaction, committed.
    pub settled: Option<(Settlement, Time)>,
}

/// What happens to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// The node is stopped with SIGTERM and started again.
    Restart,
    /// The node is killed with SIGKILL and started again.
    Kill,
    /// The node is suspended with SIGSTOP.
    Pause,
    /// The node is partitioned from all its peers. Clients still reach it.
    Isolation,
    /// The node is partitioned from one peer.
    Partition {
        /// The peer.
        peer: usize,
        /// Whether the node still receives what the peer sends.
        one_way: bool,
    },
    /// The connection between the node and one peer is closed, at one end or at both.
    Reset {
        /// The peer.
        peer: usize,
    },
    /// The node's system clock is wrong by days, for up to 2 seconds.
    ClockStep,
    /// The node's system clock is wrong by days, for up to 2 minutes.
    ClockSkew,
    /// The node is restarted with a system clock that is wrong by days.
    ClockAtStartup,
    /// Each sync of the node is delayed.
    SlowDisk,
    /// The node's disk has no free space. The node is restarted afterwards.
    FullDisk,
    /// The node catches up on a disk that can hold its old data or the new data, but not both.
    SmallDisk,
    /// The node is in maintenance mode.
    Drain,
    /// The node is killed and started with an empty disk.
    Wipe,
    /// The node is killed and started with flipped bits in its files. It repairs itself or refuses to start, and is wiped afterwards.
    Corruption,
    /// Bits flip in the files of the running node, and files are truncated. The node must repair them.
    BitRot,
    /// Reads of some blocks fail with EIO. A cluster node must repair the files. On a single node, the errors are transient.
    BadBlocks,
    /// All nodes are killed, and the last writes to this node's log are incomplete.
    TornTail,
    /// All nodes are stopped gracefully, and the end of this node's log is overwritten with zeros.
    ZeroedTail,
    /// All nodes are killed, and this node's disk is restored from an earlier snapshot.
    RestoredSnapshot,
    /// All nodes are killed. A minority that includes this node starts first, with empty disks.
    WipedMinority,
    /// The node is stopped, and `warrenmq recover` is run on it while the other nodes are running.
    MistakenRecovery,
    /// The node is stopped and removed from the cluster, and a new node joins in its place.
    Replacement,
    /// `shrink` moves the node's replicas away, and `grow` brings replicas back. It can interrupt the moves.
    Shrink,
    /// `rebalance` is run on the node.
    Rebalance,
    /// The node is killed, and stays down until its replicas have been rebuilt on other nodes.
    Absence,
    /// The node is shrunk, stopped and removed from the cluster. A new node joins later.
    Departure,
    /// The node stopped responding for long enough that its peers noticed. An overloaded machine causes this.
    Stall,
    /// The cluster elected a leader. An overloaded machine causes this, and no node loses its state.
    Election,
}

impl FaultKind {
    /// Whether the node loses its copy of the data, or a part of it.
    pub fn destroys_data(self) -> bool {
        use FaultKind::{BadBlocks, BitRot, Corruption, Departure, Replacement, Wipe};
        matches!(self, Wipe | Corruption | BitRot | BadBlocks | Replacement | Departure) || self.stops_all_nodes()
    }

    /// Whether it only moves replicas and leaders. That explains no lost message, no nack and no cancelled consumer.
    pub fn is_online_operation(self) -> bool {
        matches!(self, FaultKind::Shrink | FaultKind::Rebalance)
    }

    /// Whether the fault includes a restart of the whole cluster.
    pub fn stops_all_nodes(self) -> bool {
        use FaultKind::{RestoredSnapshot, TornTail, WipedMinority, ZeroedTail};
        matches!(self, TornTail | ZeroedTail | RestoredSnapshot | WipedMinority)
    }
}

/// A period in which a node was not healthy.
#[derive(Clone, Debug)]
pub struct Fault {
    /// What happened.
    pub kind: FaultKind,
    /// The node.
    pub node: usize,
    /// The start of the period.
    pub from: Time,
    /// The end of the period.
    pub to: Time,
}

impl Fault {
    /// Whether the fault can end this node's connections and transient queues.
    pub fn affects(&self, node: usize) -> bool {
        match self.kind {
            FaultKind::Election | FaultKind::ClockStep | FaultKind::ClockSkew => false,
            kind if kind.is_online_operation() => false,
            FaultKind::Partition { peer, .. } | FaultKind::Reset { peer } => self.node == node || peer == node,
            kind => self.node == node || kind.stops_all_nodes(),
        }
    }
}

/// The guarantee that a [`Violation`] breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// A message is missing, and no operation or queue argument explains it.
    Lost,
    /// A message was delivered again without the redelivered flag, while a client held it, or after it was consumed.
    Duplicate,
    /// A message differs from what was published.
    Corrupt,
    /// Messages were delivered out of order.
    Reordered,
    /// A message was delivered that was rolled back, purged, or never routed to that queue. Or a harmful command succeeded.
    Unexpected,
    /// The broker refused a valid request or message, or closed a connection or consumer without a cause.
    Refused,
    /// A queue at rest reports a wrong number of messages or consumers.
    Count,
    /// A request or publish got no reply.
    Unanswered,
    /// An exclusive or auto-delete queue outlived its connection or its last consumer.
    Leaked,
    /// A queue had two exclusive consumers.
    Exclusivity,
    /// The broker sent a frame that the protocol does not allow at that point.
    Protocol,
    /// The shards did not reach their target nodes after the last fault, or a standby has a vote.
    Placement,
    /// A node panicked, exited or did not start.
    Crash,
}

/// One failure of a run.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The guarantee that does not hold.
    pub rule: Rule,
    /// The details, with the indexes of the records in the history.
    pub text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.rule, self.text)
    }
}

/// All records of one run.
#[derive(Debug)]
pub struct History {
    started: Instant,
    /// The time of the latest event.
    pub latest: Time,
    /// The prefix of the names of all queues and exchanges.
    pub prefix: String,
    /// When the workload had ended and all its requests were answered.
    pub rest: Time,
    /// Whether queues can have changed their leader without a recorded fault, as they do on an overloaded cluster.
    pub failover_possible: bool,
    /// Whether classic queues deliver before the sync.
    pub delivers_before_sync: bool,
    /// The queues.
    pub queues: Vec<QueueSpec>,
    /// The connections.
    pub connections: Vec<Connection>,
    /// The channels and links.
    pub channels: Vec<Channel>,
    /// The requests, in the order in which they were sent.
    pub requests: Vec<Request>,
    /// The published messages, in the order in which they were sent.
    pub publishes: Vec<Publish>,
    /// The deliveries, in the order in which they arrived.
    pub deliveries: Vec<Delivery>,
    /// The faults.
    pub faults: Vec<Fault>,
    /// The direct reply-to addresses that clients have learned from deliveries.
    pub reply_addresses: BTreeMap<RequestId, String>,
    /// Connections that the broker closed, with the time and the reason.
    pub disconnects: Vec<(ConnectionId, Time, String)>,
    /// Violations that a client sees directly, such as a corrupt body or a timeout.
    pub observed: Vec<Violation>,
}

impl History {
    /// An empty history.
    pub fn new(prefix: String) -> History {
        History {
            started: Instant::now(),
            latest: 0,
            prefix,
            rest: NEVER,
            failover_possible: false,
            delivers_before_sync: false,
            queues: Vec::new(),
            connections: Vec::new(),
            channels: Vec::new(),
            requests: Vec::new(),
            publishes: Vec::new(),
            deliveries: Vec::new(),
            faults: Vec::new(),
            reply_addresses: BTreeMap::new(),
            disconnects: Vec::new(),
            observed: Vec::new(),
        }
    }

    /// The time of a new event.
    pub fn now(&mut self) -> Time {
        self.latest = (self.latest + 1).max(self.started.elapsed().as_micros() as Time);
        self.latest
    }

    /// Records a new connection.
    pub fn connect(&mut self, node: usize) -> ConnectionId {
        self.connections.push(Connection { node, closing: NEVER });
        self.connections.len() - 1
    }

    /// Records that a connection and its channels can be closing from `time` on.
    pub fn connection_closing(&mut self, connection: ConnectionId, time: Time) {
        self.connections[connection].closing = self.connections[connection].closing.min(time);
        for channel in self.channels.iter_mut().filter(|channel| channel.connection == connection) {
            channel.closing = channel.closing.min(time);
        }
        // A request without a reply can have failed its channel already, and the client may never see the error.
        for request in self.requests.iter().filter(|request| request.answered == NEVER) {
            let channel = &mut self.channels[request.channel];
            if channel.connection == connection {
                channel.closing = channel.closing.min(request.sent);
            }
        }
    }

    /// Records that the broker closed a connection. The client cannot know when the broker started to do so.
    pub fn disconnected(&mut self, connection: ConnectionId, reason: String) {
        let now = self.now();
        self.connection_closing(connection, 0);
        self.disconnects.push((connection, now, reason));
    }

    /// Records a new channel or link.
    pub fn open_channel(&mut self, connection: ConnectionId) -> ChannelId {
        self.channels.push(Channel { connection, processed: 0, closing: NEVER, closed: NEVER, error: None });
        self.channels.len() - 1
    }

    /// Records that the client starts to close a channel.
    pub fn channel_closing(&mut self, channel: ChannelId) {
        self.channels[channel].closing = self.channels[channel].closing.min(self.now());
    }

    /// Records that the broker confirmed the end of a channel.
    pub fn channel_closed(&mut self, channel: ChannelId) {
        self.channels[channel].closed = self.now();
    }

    /// Records that the broker closed a channel because of one of the `candidates`.
    pub fn channel_failed(&mut self, channel: ChannelId, code: u16, text: String, candidates: Vec<RequestId>) {
        let earliest = candidates.iter().map(|&request| self.requests[request].sent).min().unwrap_or(0);
        let at = self.now();
        let channel = &mut self.channels[channel];
        channel.closing = channel.closing.min(earliest);
        channel.error = Some(ChannelError { at, code, text, candidates });
    }

    /// The node that a channel is connected to.
    pub fn node_of(&self, channel: ChannelId) -> usize {
        self.connections[self.channels[channel].connection].node
    }

    /// Records a request.
    pub fn request(&mut self, channel: ChannelId, operation: Operation, no_wait: bool) -> RequestId {
        let sent = self.now();
        let (answered, cancelling, cancelled, revoked) = (NEVER, NEVER, NEVER, NEVER);
        let counts = None;
        self.requests.push(Request {
            channel,
            operation,
            no_wait,
            sent,
            answered,
            counts,
            cancelling,
            cancelled,
            revoked,
        });
        match operation {
            Operation::Cancel { consumer } => self.requests[consumer].cancelling = sent,
            Operation::Close => self.channel_closing(channel),
            _ => {}
        }
        self.requests.len() - 1
    }

    /// Records that a request succeeded.
    pub fn answer(&mut self, request: RequestId) {
        let now = self.now();
        self.requests[request].answered = now;
        let Request { channel, operation, no_wait, sent, .. } = self.requests[request];
        self.channels[channel].processed = self.channels[channel].processed.max(sent);
        match operation {
            Operation::Cancel { consumer } if !no_wait => self.requests[consumer].cancelled = now,
            Operation::Close => self.channel_closed(channel),
            _ => {}
        }
    }

    /// Records a publish that takes effect immediately.
    pub fn publish(&mut self, channel: ChannelId, route: Route, content: Content, mandatory: bool) -> MessageId {
        let sent = self.now();
        let (effective, confirmed, nacked, returned) = (sent, NEVER, NEVER, NEVER);
        self.publishes.push(Publish {
            channel,
            route,
            content,
            mandatory,
            sent,
            effective,
            confirmed,
            nacked,
            returned,
        });
        self.publishes.len() - 1
    }

    /// Records a delivery.
    pub fn deliver(&mut self, request: RequestId, message: MessageId, redelivered: bool) -> DeliveryId {
        let at = self.now();
        self.deliveries.push(Delivery { request, message, at, redelivered, death: None, offset: None, settled: None });
        self.deliveries.len() - 1
    }

    /// Records that the client settles a delivery.
    pub fn settle(&mut self, delivery: DeliveryId, settlement: Settlement) {
        self.deliveries[delivery].settled = Some((settlement, self.now()));
    }

    /// The queue that a delivery came from. A direct reply has none.
    pub fn queue_of(&self, delivery: DeliveryId) -> Option<QueueId> {
        self.requests[self.deliveries[delivery].request].operation.queue()
    }

    /// Whether the queue can deliver a message that is not committed.
    pub fn may_deliver_early(&self, queue: QueueId) -> bool {
        self.delivers_before_sync && self.queues[queue].kind == super::topology::QueueType::Classic
    }

    /// Whether the run has recorded elections that it does not test.
    pub fn has_elections(&self) -> bool {
        self.faults.iter().any(|fault| fault.kind == FaultKind::Election)
    }

    /// Records a violation that needs no checker.
    pub fn report(&mut self, rule: Rule, text: String) {
        self.observed.push(Violation { rule, text });
    }

    /// All records as text, one per line.
    pub fn dump(&self) -> String {
        fn section(text: &mut String, name: &str, records: &[impl Debug]) {
            for (index, record) in records.iter().enumerate() {
                let _ = writeln!(text, "{name} {index}: {record:?}");
            }
        }
        let mut text = format!("at rest from {}\n", self.rest);
        section(&mut text, "fault", &self.faults);
        section(&mut text, "queue", &self.queues);
        section(&mut text, "connection", &self.connections);
        section(&mut text, "disconnect", &self.disconnects);
        section(&mut text, "channel", &self.channels);
        section(&mut text, "request", &self.requests);
        section(&mut text, "message", &self.publishes);
        section(&mut text, "delivery", &self.deliveries);
        text.replace(&NEVER.to_string(), "never")
    }
}
