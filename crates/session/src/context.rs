//! What all parts of a session share: the node, the time, the ops of the current turn and the outputs.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use amqp::{MethodId, ReplyCode};
use inboxes::{ConnectionHandle, Freshness, MetadataInput, ReplyTo, ShardSlot};
use metadata::{Change, Tally, Vhost};
use node::Node;
use queue::{ConsumerId, Intervals, Op, Outcome, QueueId, Token};
use shards::{Staging, Turns};
use topology::QueueRecord;

use crate::channels::{AfterTurn, Channels, Pending};
use crate::direct_reply::Responding;
use crate::error::{Refusal, Result, Wait};
use crate::output::{Output, Reply};
use crate::request::Options;

/// An entry of the output queue.
#[derive(Debug)]
pub(crate) enum Queued {
    Output(Output),
    /// Up to `budget` deliveries to a stream consumer. They are read when the adapter takes them.
    ReadStream {
        consumer: u32,
        budget: usize,
    },
}

/// The environment in which the parts of a session work.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) node: Arc<Node>,
    pub(crate) handle: Arc<ConnectionHandle>,
    pub(crate) options: Options,
    pub(crate) peer: SocketAddr,
    /// The name that the client gave the connection.
    pub(crate) name: Option<Box<str>>,
    pub(crate) created_at: Instant,
    /// The time of this turn.
    pub(crate) now: Instant,
    /// The same, in milliseconds since `created_at`.
    pub(crate) now_ms: u64,
    /// Set when the client has been admitted.
    pub(crate) vhost: Option<Arc<Vhost>>,
    pub(crate) channels: Channels,
    pub(crate) staging: Staging,
    pub(crate) turns: Turns,
    pub(crate) responding: Responding,
    /// A client waits for the ops of this turn, so the shards log them without delay.
    pub(crate) is_urgent: bool,
    /// This turn has a `basic.get` for an in-memory shard.
    pub(crate) is_turn_full: bool,
    /// The message counters of all channels.
    pub(crate) counters: Tally,
    pub(crate) outputs: VecDeque<Queued>,
    /// The channel of the last binding to a recent-history exchange, or 0.
    pub(crate) history_channel: u16,
    /// Whether the metadata lease has been checked for the current input.
    is_lease_checked: bool,
    freshness: Freshness,
}

impl Context {
    pub(crate) fn new(node: Arc<Node>, handle: Arc<ConnectionHandle>, peer: SocketAddr, now: Instant) -> Self {
        Self {
            staging: Staging::new(handle.id.0),
            node,
            handle,
            options: Options::default(),
            peer,
            name: None,
            created_at: now,
            now,
            now_ms: 0,
            vhost: None,
            channels: Channels::default(),
            turns: Turns::default(),
            responding: Responding::default(),
            is_urgent: false,
            is_turn_full: false,
            counters: Tally::default(),
            outputs: VecDeque::new(),
            history_channel: 0,
            is_lease_checked: false,
            freshness: Freshness::Open,
        }
    }

    #[inline]
    pub(crate) fn vhost(&self) -> &Arc<Vhost> {
        self.vhost.as_ref().expect("an open connection has a virtual host")
    }

    /// Whether the broker closes this connection together with others.
    pub(crate) fn is_closed_in_bulk(&self) -> bool {
        self.handle.is_closed_in_bulk.load(Ordering::Relaxed)
    }

    /// Whether the session has released its channels and exclusive queues.
    pub(crate) fn is_released(&self) -> bool {
        self.handle.is_released.load(Ordering::Relaxed)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.vhost.is_some() && !self.is_released()
    }

    #[inline]
    pub(crate) fn is_at_storage_limit(&self) -> bool {
        self.vhost.as_ref().is_some_and(|vhost| vhost.is_at_storage_limit())
    }

    /// Whether a resource alarm or the virtual host's storage limit blocks publishers.
    #[inline]
    pub(crate) fn blocks_publishers(&self) -> bool {
        self.node.alarms().block_publishers() || self.is_at_storage_limit()
    }

    /// The reason for [`Self::blocks_publishers`], as clients receive it.
    pub(crate) fn block_reason(&self) -> Option<&'static str> {
        self.node.alarms().reason().or(self.is_at_storage_limit().then_some("vhost storage limit"))
    }

    pub(crate) fn log_name(&self) -> String {
        match &self.name {
            Some(name) => format!("{} ({name})", self.peer),
            None => self.peer.to_string(),
        }
    }

    #[inline]
    pub(crate) fn consumer_id(&self, local: u32) -> ConsumerId {
        ConsumerId { connection: self.handle.id.0, local }
    }

    pub(crate) fn queue_by_id(&self, queue: QueueId) -> Option<Arc<QueueRecord>> {
        self.vhost().read().find_queue_by_id(queue).cloned()
    }

    /// `queue 'name' in vhost 'vhost'`.
    pub(crate) fn queue_text(&self, name: &str) -> String {
        self.vhost().read().queue_text(name)
    }

    pub(crate) fn no_queue(&self, name: &str, operation: MethodId) -> Refusal {
        Refusal::new(ReplyCode::NotFound, format!("no {}", self.queue_text(name)), operation)
    }

    /// Refuses a request for a non-durable queue whose node only other nodes can reach. RabbitMQ uses the same reply code.
    pub(crate) fn check_reachable(&self, name: &str, operation: MethodId) -> Result<(), Refusal> {
        let location = self.vhost().read().find_queue(name).map(|record| record.location);
        let Some(owner) = location.and_then(|location| self.node.unreachable_owner(location)) else { return Ok(()) };
        let text = format!("home node '{owner}' of {} is inaccessible", self.queue_text(name));
        Err(Refusal::new(ReplyCode::NotFound, text, operation))
    }

    /// The refusal of a request that a shard has answered with [`queue::Reply::Gone`].
    pub(crate) fn queue_is_gone(&self, name: &str, operation: MethodId) -> Refusal {
        self.check_reachable(name, operation).err().unwrap_or_else(|| self.no_queue(name, operation))
    }

    #[inline]
    pub(crate) fn emit(&mut self, output: Output) {
        self.outputs.push_back(Queued::Output(output));
    }

    pub(crate) fn reply(&mut self, channel: u16, reply: Reply) {
        self.emit(Output::Reply { channel, reply: Ok(reply) });
    }

    /// Counts a direct reply to this connection that was dropped.
    pub(crate) fn count_dropped_reply(&self, reason: &str) {
        self.node.direct_replies().count_drop(Some(&self.handle), reason);
    }

    // ---- the metadata lease -----------------------------------------------------------------------------------------

    /// New input needs a new check of the lease, unless it has just waited for the node to catch up.
    #[inline]
    pub(crate) fn begin_input(&mut self) {
        self.is_lease_checked = self.freshness == Freshness::Enough;
        if self.is_lease_checked {
            self.freshness = Freshness::Open;
        }
    }

    /// Checks that this node has applied every metadata change that any client has been told about.
    #[inline]
    pub(crate) fn check_lease(&mut self) -> Result {
        self.is_lease_checked = self.is_lease_checked || self.node.metadata().is_up_to_date();
        if self.is_lease_checked { Ok(()) } else { Err(Wait::Metadata.into()) }
    }

    /// Requests the lease for the input that has been read. The response arrives as an event with this token.
    pub(crate) fn request_lease(&mut self, token: Token) {
        self.freshness = Freshness::Awaited;
        self.ask_metadata(token, MetadataInput::CatchUp);
    }

    /// Handles the response to [`Self::request_lease`].
    pub(crate) fn caught_up(&mut self) {
        if self.freshness == Freshness::Awaited {
            (self.freshness, self.is_lease_checked) = (Freshness::Enough, true);
        }
    }

    /// Discards the result of the last lease check, and that of a pending request.
    pub(crate) fn discard_lease_check(&mut self) {
        (self.freshness, self.is_lease_checked) = (Freshness::Open, false);
    }

    /// The checks before every request that depends on metadata.
    #[inline]
    pub(crate) fn begin_request(&mut self, channel: u16) -> Result {
        self.channels.check_idle(channel)?;
        self.check_lease()
    }

    // ---- requests that wait -----------------------------------------------------------------------------------------

    /// Stages an op whose reply the channel waits for.
    pub(crate) fn ask_shard(&mut self, channel: u16, pending: Pending, shard: ShardSlot, op: impl FnOnce(Token) -> Op) {
        let token = self.channels.begin(channel, pending);
        self.staging.op(shard, op(token));
    }

    /// Sends a request to the metadata store. Its result arrives as an event with this token.
    pub(crate) fn ask_metadata(&self, token: Token, input: impl FnOnce(ReplyTo) -> MetadataInput) {
        self.node.metadata().send(input(ReplyTo { handle: Arc::clone(&self.handle), token }));
    }

    /// Proposes a metadata change. The channel waits until it has been applied.
    pub(crate) fn change(&mut self, channel: u16, op: metadata::Op, pending: Pending) {
        let change = Change { vhost: self.vhost().name().into(), op };
        let token = self.channels.begin(channel, pending);
        self.ask_metadata(token, |reply_to| MetadataInput::Change { change, reply_to: Some(reply_to) });
    }

    /// The channel waits until all earlier metadata changes have been applied.
    pub(crate) fn await_metadata(&mut self, channel: u16, pending: Pending) {
        let token = self.channels.begin(channel, pending);
        self.ask_metadata(token, MetadataInput::Barrier);
    }

    /// Replies to a request that had nothing to change. Another client may have made the change a moment ago, so the reply waits
    /// until every node has applied it.
    pub(crate) fn reply_unchanged(&mut self, channel: u16, reply: Reply) {
        if !self.node.metadata().is_propagating() {
            return self.reply(channel, reply);
        }
        let token = self.channels.begin(channel, Pending::Change(Box::new(reply)));
        self.ask_metadata(token, MetadataInput::AwaitPropagation);
    }

    /// The channel waits until the shards have applied the ops of this turn.
    pub(crate) fn await_turn(&mut self, channel: u16, then: AfterTurn) {
        self.channels.begin(channel, Pending::Turn(self.turns.current(), then));
        self.is_urgent = true;
    }

    /// Makes this turn end only when these shards have committed what the node sent them earlier. That excludes the messages of other
    /// connections that wait for room in a full log.
    pub(crate) fn await_commits(&mut self, shards: impl IntoIterator<Item = ShardSlot>) {
        let consumer = self.consumer_id(0);
        for shard in shards {
            // This op settles nothing. Only its position in the log matters.
            let sequences = Intervals::default();
            self.staging.op(shard, Op::Settle { queue: QueueId(0), consumer, outcome: Outcome::Ack, sequences });
        }
        self.is_urgent = true;
    }

    /// Deletes an exclusive queue of this connection without waiting.
    pub(crate) fn delete_own_queue(&self, queue: &QueueRecord) {
        let change = Change { vhost: self.vhost().name().into(), op: metadata::Op::DeleteQueue { id: queue.id } };
        self.node.metadata().send(MetadataInput::Change { change, reply_to: None });
    }
}

/// Runs a request to an external backend in a task of its own. Does nothing outside a runtime.
pub(crate) fn in_background(request: impl Future<Output = ()> + Send + 'static) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(request);
    }
}
