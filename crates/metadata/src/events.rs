//! What happens on a node, told to the exchange `amq.rabbitmq.event`, and its log lines, told to `amq.rabbitmq.log`: RabbitMQ's event exchange and log exchange.
//!
//! The code that makes something happen says so here ([`Events::tell`]) and goes on; a task of its own publishes it (`publisher`). While nobody is bound to an exchange
//! nothing is made for it. What waits to be published is bounded: beyond that it is dropped and counted, so that neither a slow disk behind a queue of events nor a
//! flood of them holds up the node. What there is to say about each thing is in `facts` (exchanges, queues, bindings, connections) and `directory` (users,
//! permissions, policies).

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use amqp::{FieldTable, PropertiesBuilder};
use bytes::Bytes;
use parking_lot::Mutex;
use queue::QueueId;
use runtime::{Mailbox, clock};
use rustc_hash::FxHashMap;
use serde_json::Value;
use topology::{ExchangeDeclare, ExchangeKind, Happening, Topology, values};

use crate::event_facts::of_happening;

/// The exchange of events.
const EVENTS: &str = "amq.rabbitmq.event";
/// The exchange of log lines.
const LOG: &str = "amq.rabbitmq.log";
/// Both are internal exchanges: clients can bind to them, but cannot publish.
const EXCHANGES: [&str; 2] = [EVENTS, LOG];
/// Bytes of messages that wait to be published. Beyond it they are dropped: some ten thousand events, which a node that can publish at all has in a moment.
const MAX_WAITING_BYTES: usize = 16 * 1024 * 1024;
/// What a message takes beside its bytes.
const MESSAGE_OVERHEAD: usize = 160;
/// Deletes of queues that are on their way, with the user who wants each. Beyond it nobody is named.
const MAX_DELETES: usize = 10_000;

/// Who is named where no user has done something.
pub const NODE_USER: &str = "rmq-internal";
/// Who is named for what was done on the command line.
pub const COMMAND_LINE_USER: &str = "rmq-cli";

/// Why something changes.
#[derive(Clone, Copy, Debug)]
pub enum Cause<'a> {
    /// A user wants it, or [`NODE_USER`].
    User(&'a str),
    /// It was wanted on another node, which tells of it, or is only read again.
    Elsewhere,
}

/// A message to be published.
#[derive(Debug)]
pub struct EventMessage {
    /// Where it is published.
    pub exchange: &'static str,
    /// Its routing key.
    pub key: Box<str>,
    /// Flags and values, as on the wire.
    pub properties: Vec<u8>,
    /// A log line; empty for events.
    pub body: Bytes,
}

impl EventMessage {
    fn bytes(&self) -> usize {
        MESSAGE_OVERHEAD + self.key.len() + self.properties.len() + self.body.len()
    }
}

/// Whether an exchange of this name is one of the two.
pub fn has(name: &str) -> bool {
    EXCHANGES.contains(&name)
}

/// The `event_exchange.*` settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventExchange {
    /// The virtual host in which events are published. `None` selects the default virtual host.
    pub vhost: Option<String>,
    /// An event's fields have the names of AMQP 1.0 message annotations.
    pub uses_annotations: bool,
}

/// The two exchanges.
#[derive(Debug)]
pub struct Events {
    /// This node's name.
    node: Box<str>,
    /// The default virtual host.
    home: Box<str>,
    settings: EventExchange,
    /// Whether somebody is bound to each of [`EXCHANGES`].
    wanted: [AtomicBool; EXCHANGES.len()],
    waiting: Mailbox<EventMessage>,
    waiting_bytes: AtomicUsize,
    published: AtomicU64,
    dropped: AtomicU64,
    /// Who wants these queues to be deleted.
    deletes: Mutex<FxHashMap<QueueId, Box<str>>>,
}

thread_local! {
    /// Events are being published: log lines about that would follow each other for ever.
    static IS_PUBLISHING: Cell<bool> = const { Cell::new(false) };
}

impl Events {
    /// Those of the node of this name. `home`: the virtual host that has the exchanges.
    pub(crate) fn new(node: &str, home: &str) -> Arc<Self> {
        Self::create(node, home, EventExchange::default())
    }

    /// A new instance for the same node.
    pub(crate) fn with_settings(&self, settings: &EventExchange) -> Arc<Self> {
        Self::create(&self.node, &self.home, settings.clone())
    }

    fn create(node: &str, home: &str, settings: EventExchange) -> Arc<Self> {
        Arc::new(Self {
            node: node.into(),
            settings,
            home: home.into(),
            wanted: Default::default(),
            waiting: Mailbox::default(),
            waiting_bytes: AtomicUsize::new(0),
            published: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            deletes: Mutex::default(),
        })
    }

    /// Makes the exchanges in a new topology, if it is that of their virtual host.
    pub(crate) fn add_exchanges(&self, topology: &mut Topology) {
        let (kind, arguments) = (ExchangeKind::Topic, FieldTable::default());
        for name in EXCHANGES {
            // The default virtual host always has both, so its bindings survive a change of the settings.
            if topology.vhost() != &*self.home && topology.vhost() != self.vhost_of(name) {
                continue;
            }
            let declare = ExchangeDeclare {
                name,
                kind: kind.name(),
                passive: false,
                durable: true,
                auto_delete: false,
                internal: true,
                arguments: &arguments,
            };
            topology.create_exchange(kind, &declare);
        }
    }

    /// A topology has changed: who is bound to the exchanges may be others.
    pub(crate) fn look_at(&self, topology: &Topology) {
        for (name, wanted) in EXCHANGES.iter().zip(&self.wanted) {
            if topology.vhost() == self.vhost_of(name) {
                wanted.store(topology.is_source(name), Ordering::Relaxed);
            }
        }
    }

    /// Whether anybody wants to hear of events.
    #[inline]
    pub(crate) fn are_wanted(&self) -> bool {
        self.wanted[0].load(Ordering::Relaxed)
    }

    /// Whether anybody wants to hear log lines. Not those about telling them.
    pub fn log_is_wanted(&self) -> bool {
        self.wanted[1].load(Ordering::Relaxed) && !IS_PUBLISHING.get()
    }

    /// How many messages were published, and how many were dropped because too many waited.
    pub fn counts(&self) -> [u64; 2] {
        [&self.published, &self.dropped].map(|count| count.load(Ordering::Relaxed))
    }

    /// Something happened. `facts`: an object, asked for if somebody wants to hear of it. `key` as RabbitMQ has it: `queue.created`.
    pub fn tell(&self, key: &str, facts: impl FnOnce() -> Value) {
        if !self.are_wanted() {
            return;
        }
        let now_ms = clock::system_ms();
        let mut facts = facts();
        if self.settings.uses_annotations {
            // An AMQP 1.0 consumer receives the headers that start with `x-` as message annotations.
            let fields = facts.as_object().into_iter().flatten();
            facts = fields.map(|(name, value)| (format!("x-opt-{}", name.replace('_', "-")), value.clone())).collect();
        } else {
            facts["timestamp_in_ms"] = now_ms.into();
        }
        let headers = facts.as_object().map(values::table).unwrap_or_default();
        let properties =
            PropertiesBuilder::new().set_headers(&headers).set_delivery_mode(2).set_timestamp(now_ms / 1000);
        self.send(EventMessage {
            exchange: EVENTS,
            key: key.into(),
            properties: properties.build(),
            body: Bytes::new(),
        });
    }

    /// Publishes the event `queue.purged`.
    pub fn queue_purged(&self, vhost: &str, name: &str, user: &str, messages: u64) {
        self.tell("queue.purged", || {
            serde_json::json!({"name": name, "vhost": vhost, "messages": messages, "user_who_performed_action": user})
        });
    }

    /// A line was logged.
    pub fn tell_log(&self, level: &str, content_type: &str, line: Vec<u8>) {
        let mut headers = FieldTable::default();
        headers.insert("node".into(), amqp::AMQPValue::LongString((&*self.node).into()));
        let properties = PropertiesBuilder::new()
            .set_content_type(content_type.as_bytes())
            .set_headers(&headers)
            .set_timestamp(clock::system_ms() / 1000);
        self.send(EventMessage { exchange: LOG, key: level.into(), properties: properties.build(), body: line.into() });
    }

    fn send(&self, message: EventMessage) {
        let bytes = message.bytes();
        if self.waiting_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > MAX_WAITING_BYTES {
            self.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        self.waiting.send(message);
    }

    /// Things came and went in a virtual host.
    pub(crate) fn tell_happenings(&self, vhost: &str, user: &str, happenings: Vec<Happening>) {
        // What goes along with a queue goes because of the same user.
        let deleted_by = happenings.iter().find_map(|happening| match happening {
            Happening::QueueDeleted(record) => self.deletes.lock().remove(&record.id),
            _ => None,
        });
        for happening in happenings {
            let user = deleted_by.as_deref().unwrap_or(user);
            let (key, facts) = of_happening(&self.node, vhost, user, &happening);
            self.tell(key, || facts);
        }
    }

    /// A user wants a queue to be deleted. Who hears of it later hears from whom.
    pub fn note_delete(&self, queue: QueueId, user: &str) {
        if self.are_wanted() {
            let mut deletes = self.deletes.lock();
            if deletes.len() >= MAX_DELETES {
                // Of deletes that were refused.
                deletes.clear();
            }
            deletes.insert(queue, user.into());
        }
    }

    /// The virtual host in which the messages for one of the two exchanges are published.
    pub fn vhost_of(&self, exchange: &str) -> &str {
        self.settings.vhost.as_deref().filter(|_| exchange == EVENTS).unwrap_or(&self.home)
    }

    /// Waits for messages to publish. What `messages` had is done with, and makes room for more.
    pub async fn take(&self, messages: &mut Vec<EventMessage>) {
        self.waiting_bytes.fetch_sub(messages.drain(..).map(|message| message.bytes()).sum(), Ordering::Relaxed);
        std::future::poll_fn(|context| self.waiting.poll_take(context, messages)).await;
    }

    /// Has so many messages published. What is logged meanwhile becomes no message.
    pub fn publishing(&self, messages: usize, publish: impl FnOnce()) {
        IS_PUBLISHING.set(true);
        publish();
        IS_PUBLISHING.set(false);
        self.published.fetch_add(messages as u64, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nothing_is_made_for_nobody_and_what_is_too_much_is_dropped() {
        let events = Events::new("node", "/");
        events.tell("queue.created", || unreachable!("nobody is bound"));
        let mut topology = Topology::new("/");
        events.add_exchanges(&mut topology);
        events.look_at(&topology);
        assert!(!events.are_wanted());
        let (arguments, connection) = (FieldTable::default(), topology::ConnectionId(1));
        topology.bind_exchange("amq.fanout", EVENTS, "#", &arguments).expect("clients bind to it");
        events.look_at(&topology);
        assert!(events.are_wanted() && !events.log_is_wanted());
        assert!(topology.delete_exchange(EVENTS, false).is_err(), "{connection:?}");
        let large = "x".repeat(MAX_WAITING_BYTES / 2);
        (0..3).for_each(|_| events.tell("queue.created", || json!({"name": large})));
        let mut waiting = Vec::new();
        events.waiting.take(&mut waiting);
        assert_eq!((waiting.len(), events.counts()), (1, [0, 2]));
    }
}
