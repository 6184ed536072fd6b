//! An asynchronous client of an unlisted session, for the HTTP API and for declarations of the stream protocol. Its requests pass the
//! same checks as those of any other client.

use std::future::poll_fn;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use amqp::{Exception, MethodId, Name, ReplyCode};
use inboxes::Event;
use metadata::Vhost;
use metadata::events::EventMessage;
use node::Node;
use queue::Outcome;
use topology::auth::User;

use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::output::{Confirm, Got, Output, Reply};
use crate::record::new_record;
use crate::request::{
    AlarmPolicy, BindingSpec, DeleteQueueSpec, ExchangeSpec, Options, PublishOptions, QueueSpec, Tags,
};
use crate::session::Session;

const CHANNEL: u16 = 1;
/// How long a reply may take. RabbitMQ's HTTP API waits as long for a confirm.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
/// The bytes after which [`Client::get`] fetches no more messages. This bounds the size of an HTTP response.
pub const MAX_GOT_BYTES: usize = 64 * 1024 * 1024;
/// What a fetched message counts in addition to its bytes.
const GOT_OVERHEAD: usize = 256;
/// The internal events that are published in one turn.
const EVENTS_PER_TURN: usize = 256;
/// How long internal events wait for their queues while a shard has no majority.
const EVENT_STALL_TIMEOUT: Duration = Duration::from_millis(200);

/// A session with one channel that waits for the reply to each request. Every method fails with the session's refusal, or with
/// [`ErrorKind::Unavailable`] after a timeout.
#[derive(Debug)]
pub struct Client {
    session: Session,
    events: Vec<Event>,
}

impl Client {
    /// A client for a user who has authenticated from `peer` and may access the virtual host. Returns `None` if that does not exist.
    pub fn open(node: &Arc<Node>, user: &Arc<User>, vhost: &str, peer: IpAddr) -> Option<Self> {
        Some(Self::new(node, Some(Arc::clone(user)), node.vhost(vhost)?, peer))
    }

    fn new(node: &Arc<Node>, user: Option<Arc<User>>, vhost: Arc<Vhost>, peer: IpAddr) -> Self {
        let mut session = Session::unlisted(node, user, vhost, SocketAddr::new(peer, 0), Instant::now());
        session.set_options(Options { alarms: AlarmPolicy::Exempt, ..Options::default() });
        session.open_unlimited_channel(CHANNEL);
        Self { session, events: Vec::new() }
    }

    /// Declares a queue.
    pub async fn declare_queue(&mut self, spec: &QueueSpec) -> Result<(), Refusal> {
        self.call(|session| session.declare_queue(CHANNEL, spec.clone())).await.map(drop)
    }

    /// Deletes a queue. Returns the number of its ready messages.
    pub async fn delete_queue(&mut self, name: &str, if_unused: bool, if_empty: bool) -> Result<u64, Refusal> {
        let spec = DeleteQueueSpec { name: Name::new(name)?, if_unused, if_empty };
        self.call(|session| session.delete_queue(CHANNEL, spec.clone())).await.map(removed_messages)
    }

    /// Removes the ready messages of a queue. Returns their number.
    pub async fn purge_queue(&mut self, name: &str) -> Result<u64, Refusal> {
        let name = Name::new(name)?;
        self.call(|session| session.purge_queue(CHANNEL, &name)).await.map(removed_messages)
    }

    /// Declares an exchange.
    pub async fn declare_exchange(&mut self, spec: &ExchangeSpec) -> Result<(), Refusal> {
        self.call(|session| session.declare_exchange(CHANNEL, spec.clone())).await.map(drop)
    }

    /// Deletes an exchange.
    pub async fn delete_exchange(&mut self, name: &str, if_unused: bool) -> Result<(), Refusal> {
        let name = Name::new(name)?;
        self.call(|session| session.delete_exchange(CHANNEL, &name, if_unused)).await.map(drop)
    }

    /// Creates a binding.
    pub async fn bind(&mut self, spec: &BindingSpec) -> Result<(), Refusal> {
        self.call(|session| session.bind(CHANNEL, spec.clone())).await.map(drop)
    }

    /// Removes a binding.
    pub async fn unbind(&mut self, spec: &BindingSpec) -> Result<(), Refusal> {
        self.call(|session| session.unbind(CHANNEL, spec.clone())).await.map(drop)
    }

    /// Publishes a message with encoded properties and waits for its confirm. Returns whether it reached a queue.
    pub async fn publish(
        &mut self,
        exchange: &str,
        key: &str,
        properties: &[u8],
        body: &[u8],
    ) -> Result<bool, Refusal> {
        self.check_properties_size(properties)?;
        amqp::Properties::check_from_client(properties)?;
        self.session.enable_confirms(CHANNEL)?;
        let mut record = new_record(exchange, key, properties, body)?;
        let options = PublishOptions { mandatory: true, ..PublishOptions::default() };
        let published = self.request(|session| session.publish(CHANNEL, &mut record, options)).await?;
        let confirm =
            self.output(
                |output| if let Output::Confirms { confirms, .. } = output { confirms.first().copied() } else { None },
            );
        if let Confirm::Ack { .. } = confirm.await? {
            return Ok(!published.is_unroutable);
        }
        let text = "Unable to publish message. Check queue limits.";
        Err(Refusal::with_kind(
            ErrorKind::Rejected,
            Exception::new(ReplyCode::PreconditionFailed, text, MethodId::NONE),
        ))
    }

    /// AMQP 0-9-1 consumers receive the properties in one frame.
    fn check_properties_size(&self, properties: &[u8]) -> Result<(), Refusal> {
        const HEADER_FRAME_OVERHEAD: usize = 20;
        let (bytes, max) = (properties.len() + HEADER_FRAME_OVERHEAD, self.session.node().settings().frame_max);
        if max == 0 || bytes <= max as usize {
            return Ok(());
        }
        let text = format!("message properties of {bytes} bytes exceed frame_max ({max})");
        Err(Refusal::new(ReplyCode::FrameError, text, MethodId::BASIC_PUBLISH))
    }

    /// Fetches up to `count` messages, or up to [`MAX_GOT_BYTES`], and passes each to `receive`. Then settles all of them with `outcome`,
    /// and returns their number.
    pub async fn get(
        &mut self,
        queue: &str,
        count: usize,
        outcome: Outcome,
        mut receive: impl FnMut(Got),
    ) -> Result<usize, Refusal> {
        // In a cluster, a reply can be lost in a leader change. Only a message that needs an acknowledgement then returns to its queue.
        let no_ack = outcome == Outcome::Ack && !self.session.node().peers().has_links();
        let queue = Name::new(queue)?;
        let (mut messages, mut bytes) = (0, 0);
        while messages < count && bytes < MAX_GOT_BYTES {
            let reply = match self.call(|session| session.get(CHANNEL, &queue, no_ack)).await {
                // The earlier messages have left the queue, so an error would lose them.
                Err(_) if outcome == Outcome::Ack && messages > 0 => return Ok(messages),
                reply => reply?,
            };
            let Reply::Got(Some(got)) = reply else { break };
            (messages, bytes) = (messages + 1, bytes + GOT_OVERHEAD + got.delivery.message.len());
            receive(*got);
            if outcome == Outcome::Ack && !no_ack {
                // An unacknowledged message would block its message group.
                self.session.settle(CHANNEL, Tags::UpTo(0), outcome)?;
            }
            // A non-durable queue replies at once. Its shard's task must run too, to evict the bodies that were read.
            tokio::task::yield_now().await;
        }
        self.session.settle(CHANNEL, Tags::UpTo(0), outcome)?;
        self.session.flush();
        Ok(messages)
    }

    /// Makes a request and waits for its reply.
    async fn call(&mut self, request: impl FnMut(&mut Session) -> Result) -> Result<Reply, Refusal> {
        self.request(request).await?;
        self.output(|output| if let Output::Reply { reply, .. } = output { Some(reply) } else { None }).await?
    }

    /// Repeats a request until the session carries it out or refuses it.
    async fn request<T>(&mut self, mut request: impl FnMut(&mut Session) -> Result<T>) -> Result<T, Refusal> {
        loop {
            // A change names its virtual host, and the name can belong to a later one.
            if self.session.vhost().is_ended() {
                let text = format!("vhost '{}' is deleted", self.session.vhost().name());
                return Err(Refusal::new(ReplyCode::NotFound, text, MethodId::NONE));
            }
            self.session.set_now(Instant::now());
            self.session.begin_input();
            let result = match request(&mut self.session) {
                Err(Error::Retry(retry)) => {
                    self.session.wait(retry);
                    self.output(|output| matches!(output, Output::Resumed).then_some(())).await?;
                    continue;
                }
                Err(Error::Refused(refusal)) => Err(refusal),
                Ok(value) => Ok(value),
            };
            self.session.end_request();
            return result;
        }
    }

    /// Waits for the first output that `select` accepts.
    async fn output<T>(&mut self, mut select: impl FnMut(Output) -> Option<T>) -> Result<T, Refusal> {
        let deadline = tokio::time::Instant::now() + REPLY_TIMEOUT;
        loop {
            self.turn();
            if let Some(selected) = std::iter::from_fn(|| self.session.next_output()).find_map(&mut select) {
                return Ok(selected);
            }
            if tokio::time::timeout_at(deadline, self.more_events()).await.is_err() {
                let text = format!("timed out after {REPLY_TIMEOUT:?}; the operation may still take effect");
                return Err(Refusal::new(ReplyCode::ResourceError, text, MethodId::NONE));
            }
        }
    }

    /// Waits until the session takes more events. Returns `false` if it may be waiting for a shard without a majority.
    async fn await_room_for_events(&mut self, node: &Node) -> bool {
        while !self.session.wants_input() {
            let is_stalled = tokio::time::timeout(EVENT_STALL_TIMEOUT, self.more_events()).await.is_err();
            if is_stalled && node.shards().outages().any() {
                return false;
            }
            self.turn();
        }
        true
    }

    async fn more_events(&mut self) {
        poll_fn(|context| self.session.handle().mailbox.poll_ready(context)).await;
    }

    fn turn(&mut self) {
        self.session.set_now(Instant::now());
        self.session.handle().mailbox.take(&mut self.events);
        let was_paused = self.session.was_paused();
        for event in self.events.drain(..) {
            // The client has no consumers, so there is no delivery.
            self.session.event(event, was_paused);
        }
        self.session.flush();
    }
}

fn removed_messages(reply: Reply) -> u64 {
    match reply {
        Reply::QueuePurged { messages } | Reply::QueueDeleted { messages } => messages,
        _ => 0,
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.turn();
        self.session.end();
    }
}

/// Publishes the node's internal events and log lines to their exchanges, for as long as the node runs.
pub async fn publish_events(node: Arc<Node>) {
    let events = Arc::clone(node.events());
    let (mut clients, mut messages) = (std::collections::BTreeMap::new(), Vec::new());
    loop {
        events.take(&mut messages).await;
        let runs = messages.chunk_by(|one, next| events.vhost_of(one.exchange) == events.vhost_of(next.exchange));
        let batches: Vec<_> = runs.flat_map(|run| run.chunks(EVENTS_PER_TURN)).collect();
        for batch in batches {
            let name = events.vhost_of(batch[0].exchange);
            let Some(vhost) = node.vhost(name) else {
                clients.remove(name);
                continue;
            };
            let connect = || Client::new(&node, None, Arc::clone(&vhost), Ipv4Addr::LOCALHOST.into());
            let client = clients.entry(name).or_insert_with(connect);
            // The virtual host may have been deleted and created again.
            if !Arc::ptr_eq(&vhost, client.session.vhost()) {
                *client = connect();
            }
            events.publishing(batch.len(), || {
                for EventMessage { exchange, key, properties, body } in batch {
                    client.session.publish_internal(exchange, key, properties, body);
                }
                client.turn();
            });
            // The batches of an ended session stay with their forwarders, which limit them for an unavailable shard.
            if !client.await_room_for_events(&node).await {
                clients.remove(name);
            }
        }
    }
}
