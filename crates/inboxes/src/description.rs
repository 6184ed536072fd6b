//! What listings and events know of a connection, its channels and its consumers.

use std::net::SocketAddr;
use std::sync::Arc;

use amqp::{AMQPValue, FieldTable, ShortString};
use metadata::{ByExchangeAndQueue, Tally};
use queue::QueueId;
use tls::TlsSession;

/// An end of a socket as people know it: a listener on `[::]` sees clients of IPv4 as `[::ffff:a.b.c.d]`.
pub fn unmapped(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

/// The protocol of a client connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProtocolKind {
    /// AMQP 0-9-1.
    Amqp091,
    /// AMQP 1.0.
    Amqp10,
    /// The stream protocol.
    Stream,
    /// STOMP.
    Stomp {
        /// The `x` of version 1.x.
        minor: u8,
        /// Whether the client uses WebSocket.
        websocket: bool,
    },
    /// MQTT.
    Mqtt {
        /// The protocol level: 3 for 3.1, 4 for 3.1.1 and 5 for 5.0.
        level: u8,
        /// Whether the client uses WebSocket.
        websocket: bool,
    },
}

impl ProtocolKind {
    /// The name in listings and events, as RabbitMQ's tools show it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Amqp091 => "{0,9,1}",
            Self::Amqp10 => "{1,0}",
            Self::Stream => "stream",
            Self::Stomp { minor, websocket } => {
                let names =
                    [["STOMP 1.0", "Web STOMP 1.0"], ["STOMP 1.1", "Web STOMP 1.1"], ["STOMP 1.2", "Web STOMP 1.2"]];
                names[usize::from(minor.min(2))][usize::from(websocket)]
            }
            Self::Mqtt { level, websocket } => {
                let names =
                    [["MQTT 3-1", "Web MQTT 3-1"], ["MQTT 3-1-1", "Web MQTT 3-1-1"], ["MQTT 5-0", "Web MQTT 5-0"]];
                names[usize::from(level.clamp(3, 5) - 3)][usize::from(websocket)]
            }
        }
    }

    /// The name in log messages, without the version.
    pub fn label(self) -> &'static str {
        match self {
            Self::Amqp091 | Self::Amqp10 => "AMQP",
            Self::Stream => "stream",
            Self::Stomp { websocket: false, .. } => "STOMP",
            Self::Stomp { websocket: true, .. } => "Web STOMP",
            Self::Mqtt { websocket: false, .. } => "MQTT",
            Self::Mqtt { websocket: true, .. } => "Web MQTT",
        }
    }
}

/// The client properties of a connection. A [`FieldTable`] would take more than 600 bytes for a single one.
#[derive(Clone, Debug, Default)]
pub struct ClientProperties(Box<[(ShortString, AMQPValue)]>);

impl From<&FieldTable> for ClientProperties {
    fn from(table: &FieldTable) -> Self {
        let mut properties = Vec::with_capacity(table.inner().len());
        properties.extend(table.inner().iter().map(|(name, value)| (name.clone(), value.clone())));
        Self(properties.into())
    }
}

impl ClientProperties {
    /// The value of a property.
    pub fn get(&self, name: &str) -> Option<&AMQPValue> {
        self.0.iter().find(|(other, _)| other.as_str() == name).map(|(_, value)| value)
    }

    /// All properties.
    pub fn to_table(&self) -> FieldTable {
        self.0.iter().cloned().collect::<std::collections::BTreeMap<_, _>>().into()
    }
}

/// What is known of an open connection.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    /// The user's name.
    pub user: Box<str>,
    /// The virtual host's name.
    pub vhost: Box<str>,
    /// The client's end of the socket.
    pub peer: SocketAddr,
    /// The node's end.
    pub local: Option<SocketAddr>,
    /// What was agreed on, if it has TLS.
    pub tls: Option<Arc<TlsSession>>,
    /// The SASL mechanism.
    pub mechanism: Box<str>,
    /// What a client of AMQP 1.0 calls itself; `None`: this one speaks 0-9-1.
    pub container: Option<Box<str>>,
    /// The protocol that the client speaks.
    pub protocol: ProtocolKind,
    /// Largest frame in bytes.
    pub frame_max: u32,
    /// Most channels.
    pub channel_max: u16,
    /// Heartbeat interval in seconds.
    pub heartbeat_secs: u64,
    /// What the client says of itself.
    pub client_properties: ClientProperties,
    /// When it was opened, in milliseconds since 1970.
    pub connected_at_ms: u64,
}

impl ConnectionInfo {
    /// The protocol, as RabbitMQ's tools show it.
    pub fn protocol(&self) -> &'static str {
        self.protocol.name()
    }

    /// The name that RabbitMQ's tools show: both ends.
    pub fn name(&self) -> String {
        match self.local {
            Some(local) => format!("{} -> {local}", self.peer),
            None => self.peer.to_string(),
        }
    }
}

/// A channel, for listings.
#[derive(Clone, Debug)]
pub struct ChannelDescription {
    /// Its number on the connection.
    pub number: u16,
    /// It is in confirm mode.
    pub confirm: bool,
    /// It has transactions.
    pub transactional: bool,
    /// The limit for new consumers; 0 is none.
    pub prefetch: u32,
    /// The limit for all its consumers together; 0 is none.
    pub global_prefetch: u32,
    /// Deliveries that are not settled.
    pub unacked: usize,
    /// Publishes of the open transaction.
    pub uncommitted_publishes: usize,
    /// Settlements of the open transaction.
    pub uncommitted_acks: usize,
    /// Publishes that wait for their confirms.
    pub unconfirmed: u64,
    /// How many consumers it has.
    pub consumers: usize,
    /// What it did with messages.
    pub tally: Tally,
    /// Of that, what was published, by exchange.
    pub exchanges: Vec<(Arc<str>, Tally)>,
    /// And what came from queues.
    pub queues: Vec<(QueueId, Tally)>,
    /// What went from which exchange to which queue.
    pub routed: ByExchangeAndQueue,
}

/// A consumer, for listings.
#[derive(Clone, Debug)]
pub struct ConsumerDescription {
    /// Its number on the connection.
    pub local: u32,
    /// The number of its channel.
    pub channel: u16,
    /// What it consumes from.
    pub queue: QueueId,
    /// Its consumer tag.
    pub tag: Arc<str>,
    /// Its deliveries need no acknowledgement.
    pub no_ack: bool,
    /// The queue takes no other consumer.
    pub exclusive: bool,
    /// Most unsettled deliveries; 0 is no limit.
    pub prefetch: u32,
    /// How long it may take to settle a delivery, in milliseconds; 0: for ever.
    pub timeout_ms: u64,
    /// Those of `basic.consume`.
    pub arguments: FieldTable,
    /// Messages that it has and that are not settled.
    pub unacked: u64,
    /// How long ago it got the last of these, in milliseconds.
    pub idle_ms: u64,
    /// Of a stream: the offset that it gets next.
    pub next_offset: Option<u64>,
}

/// What is open on a connection.
#[derive(Clone, Debug, Default)]
pub struct Description {
    /// Publishers are blocked, and it is one.
    pub blocked: bool,
    /// The connection is closed, but its socket is still open.
    pub closed: bool,
    /// In the order of their numbers.
    pub channels: Vec<ChannelDescription>,
    /// In the order in which they were started.
    pub consumers: Vec<ConsumerDescription>,
    /// What a client of AMQP 1.0 has in place of channels, as the API shows it.
    pub sessions: Vec<serde_json::Value>,
    /// What a client of the stream protocol has, as the API shows it.
    pub stream_publishers: Vec<serde_json::Value>,
    /// Its subscriptions.
    pub stream_consumers: Vec<serde_json::Value>,
}
