//! What an operator can set, as the broker needs it: checked, with units, defaults as RabbitMQ's.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use auth_backends::Backends;
use metadata::events::EventExchange;
use metadata::{Directory, VhostDefaults};
use replication::ClusterSettings;
use tls::LoginName;
use topology::auth::{LoginRules, Tag};
use topology::{LeaderLocator, QueueKind};

use crate::adjustable::Adjustable;
use crate::mqtt_settings::MqttSettings;
use crate::placement::PlacementSettings;
use crate::stream_settings::StreamSettings;
use crate::threshold::Threshold;

/// The release of RabbitMQ that the node says it is: to clients in the handshake, who switch features by it, on the command line and in definitions.
pub const RABBITMQ_VERSION: &str = "4.3.6";

/// How many there may be. `None`: as many as there is room for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Client connections of the node.
    pub connections: Option<u64>,
    /// Channels of the node, on all its connections.
    pub channels: Option<u64>,
    /// Virtual hosts.
    pub vhosts: Option<u64>,
    /// Exchanges, the predeclared ones of each virtual host among them.
    pub exchanges: Option<u64>,
    /// Queues.
    pub queues: Option<u64>,
}

/// The headers that the node adds to published messages. `Some` enables an interceptor; its value tells whether the
/// interceptor overwrites what the publisher has set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Interceptors {
    /// The `timestamp` property and the `timestamp_in_ms` header.
    pub timestamp: Option<bool>,
    /// The `x-routed-by` header.
    pub routing_node: Option<bool>,
    /// Whether deliveries get the `x-opt-rabbitmq-sent-time` header.
    pub sent_time: bool,
}

impl Interceptors {
    /// Whether no interceptor applies to published messages.
    #[must_use]
    #[inline]
    pub fn is_empty(self) -> bool {
        self.timestamp.is_none() && self.routing_node.is_none()
    }
}

/// The limits of an AMQP 1.0 connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Amqp10Limits {
    /// Sessions per connection, from 1 to 65,534.
    pub sessions: u16,
    /// Links per session, at least 1.
    pub links: u32,
}

impl Default for Amqp10Limits {
    fn default() -> Self {
        Self { sessions: 64, links: 256 }
    }
}

/// `management.rates_mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RatesMode {
    /// Channels have only totals.
    None,
    /// Channels also count by exchange and by queue.
    Basic,
    /// The same as `Basic`. Some monitoring tools require this name.
    Detailed,
}

impl RatesMode {
    /// The name in the configuration and in the HTTP API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Basic => "basic",
            Self::Detailed => "detailed",
        }
    }

    /// The mode with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::None, Self::Basic, Self::Detailed].into_iter().find(|mode| mode.name() == name)
    }

    /// Whether channels count by exchange and by queue.
    #[must_use]
    pub fn has_breakdown(self) -> bool {
        self != Self::None
    }
}

/// Settings of a node.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The node's name, for logs and listings.
    pub node_name: String,
    /// The cluster's name, told to clients.
    pub cluster_name: String,
    /// `product` of the server properties. Clients switch features by it.
    pub product: String,
    /// `version` of the server properties. Clients switch features by it.
    pub product_version: String,
    /// Further server properties. They replace the built-in ones of the same name.
    pub server_properties: std::collections::BTreeMap<String, String>,
    /// Most channels of a connection; 0 is no limit.
    pub channel_max: u16,
    /// Largest frame in bytes; 0 is no limit.
    pub frame_max: u32,
    /// Proposed heartbeat interval in seconds; 0 is off.
    pub heartbeat_secs: Adjustable<u16>,
    /// How long a client may take from connecting to an open connection.
    pub handshake_timeout: Duration,
    /// The timeout of a client's TLS handshake. `None`: that handshake counts towards the timeout of the protocol's handshake.
    pub tls_handshake_timeout: Option<Duration>,
    /// How long a client may take to settle a delivery; zero: for ever. `None`: half an hour, and only for quorum queues.
    pub consumer_timeout: Adjustable<Option<Duration>>,
    /// The prefetch of an AMQP 0-9-1 consumer whose channel has not set one. Zero is unlimited.
    pub default_prefetch: Adjustable<u16>,
    /// Most consumers of a channel.
    pub consumers_per_channel: Option<u32>,
    /// Most of whatever clients and operators make.
    pub limits: Limits,
    /// The features that are disabled or limited.
    pub restrictions: crate::Restrictions,
    /// The default of `src-predeclared` and `dest-predeclared` for dynamic shovels.
    pub shovels_predeclared: bool,
    /// Whether the node runs the static and dynamic shovels that are assigned to it.
    pub runs_shovels: bool,
    /// The lower bound of `src-delete-after-duration`.
    pub min_shovel_lifetime: Duration,
    /// How long the socket of an AMQP connection may accept no output before the connection closes.
    pub amqp_send_timeout: Option<Duration>,
    /// The same for MQTT.
    pub mqtt_send_timeout: Option<Duration>,
    /// The same for STOMP.
    pub stomp_send_timeout: Option<Duration>,
    /// The default TLS options of shovels and federation links.
    pub link_tls: shovel::TlsDefaults,
    /// The virtual host and the format of events.
    pub event_exchange: EventExchange,
    /// Listings show the host names of clients.
    pub reverse_dns_lookups: bool,
    /// What of a client's certificate is the name of its user.
    pub login_name: LoginName,
    /// The type of durable queues whose declares name none, in virtual hosts that have no default of their own.
    pub default_queue_type: Option<QueueKind>,
    /// Whether the declaration of a classic queue matches an existing quorum queue.
    pub relaxed_redeclaration: bool,
    /// The message interceptors.
    pub interceptors: Interceptors,
    /// The limits of AMQP 1.0 connections.
    pub amqp10_limits: Amqp10Limits,
    /// The static shovels of this node's configuration.
    pub shovels: Vec<shovel::StaticShovel>,
    /// The detail of the statistics of new channels.
    pub rates_mode: Adjustable<RatesMode>,
    /// The shortest interval between two samples of the statistics.
    pub statistics_interval: Adjustable<Duration>,
    /// Whether `/metrics` has series for each queue, channel and exchange.
    pub per_object_metrics: Adjustable<bool>,
    /// Largest frame in bytes before the connection is tuned.
    pub initial_frame_max: u32,
    /// Largest message body in bytes.
    pub max_message_bytes: u64,
    /// Clients of AMQP 1.0 may use addresses of version 1, which RabbitMQ took until 4.2.
    pub permits_amqp_address_v1: bool,
    /// Of clients of the stream protocol.
    pub stream: StreamSettings,
    /// The settings of MQTT.
    pub mqtt: MqttSettings,
    /// Above this many bytes of memory publishers are blocked.
    pub memory_high_watermark_bytes: Threshold,
    /// The memory for cached message bodies. `None` means a share of the memory high watermark.
    pub body_budget_bytes: Option<u64>,
    /// Size of a file of the log of durable queues, in bytes.
    pub log_file_bytes: u32,
    /// Size of that log, in bytes, beyond which its oldest messages are moved to segments.
    pub log_budget_bytes: u64,
    /// The limits of catch-up and scrubbing.
    pub integrity: shards::IntegritySettings,
    /// Every sync of a file takes so much longer, to see how a node does on a slow device.
    pub sync_delay: Duration,
    /// `message_log.max_write_rate`, in bytes per second. 0 means unlimited.
    pub log_write_rate: u64,
    /// Whether the write-ahead log bypasses the page cache on a fast device.
    pub log_direct_io: bool,
    /// `classic_queue.deliver_before_sync`: the default for queues without the policy key or argument.
    pub deliver_before_sync: bool,
    /// `consumer_disconnected_timeout`: the default for quorum queues without the policy key or argument.
    pub consumer_disconnected_timeout_ms: u64,
    /// Below this many free bytes on the data directory's disk publishers are blocked.
    pub disk_free_limit_bytes: Threshold,
    /// Definitions will be imported: a new node begins without the user and virtual hosts below.
    pub begins_empty: bool,
    /// Virtual hosts beside the default one.
    pub vhosts: Vec<String>,
    /// The virtual host that is there from the start.
    pub default_vhost: String,
    /// The user that is there from the start.
    pub default_user: String,
    /// Its password.
    pub default_password: String,
    /// Its tags.
    pub default_user_tags: Vec<Tag>,
    /// Its configure, write and read permissions on the default virtual host.
    pub default_permissions: [String; 3],
    /// What new virtual hosts begin with.
    pub vhost_defaults: VhostDefaults,
    /// Users that may only log in over loopback.
    pub loopback_users: Vec<String>,
    /// How clients log in, and what passwords may be.
    pub logins: LoginRules,
    /// Who is asked about users. `None`: nobody, the node knows all itself.
    pub auth_backends: Option<Arc<Backends>>,
    /// Where the node keeps its data.
    pub data_dir: PathBuf,
    /// Start with a damaged data directory, without what is lost.
    pub accept_damage: bool,
    /// Tasks that own queues in memory; 0 is one per core.
    pub shards: usize,
    /// What it takes to be one of several nodes; `None`: the node is alone.
    pub cluster: Option<ClusterSettings>,
    /// The size of the cluster according to the node list or the size hint; 0 if there is neither.
    pub expected_nodes: usize,
    /// Node tags, and how replicas and voters are placed.
    pub placement: PlacementSettings,
    /// The leader locator of queues for which neither a policy nor an argument sets one. `None`: it depends on the placement.
    pub leader_locator: Option<LeaderLocator>,
    /// The durable shards with which a new cluster begins. It must be the same on all nodes, and only tests change it.
    pub durable_shards: u32,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            node_name: "warrenmq@localhost".to_owned(),
            cluster_name: "warrenmq@localhost".to_owned(),
            product: "RabbitMQ".to_owned(),
            product_version: RABBITMQ_VERSION.to_owned(),
            server_properties: std::collections::BTreeMap::new(),
            channel_max: 2047,
            frame_max: 131_072,
            heartbeat_secs: 60.into(),
            handshake_timeout: Duration::from_secs(10),
            tls_handshake_timeout: None,
            consumer_timeout: None.into(),
            default_prefetch: 0.into(),
            consumers_per_channel: None,
            limits: Limits::default(),
            restrictions: crate::Restrictions::default(),
            shovels_predeclared: false,
            runs_shovels: true,
            min_shovel_lifetime: Duration::from_secs(60),
            amqp_send_timeout: None,
            mqtt_send_timeout: None,
            stomp_send_timeout: None,
            link_tls: shovel::TlsDefaults::default(),
            event_exchange: EventExchange::default(),
            reverse_dns_lookups: false,
            login_name: LoginName::default(),
            default_queue_type: None,
            relaxed_redeclaration: false,
            interceptors: Interceptors::default(),
            amqp10_limits: Amqp10Limits::default(),
            shovels: Vec::new(),
            rates_mode: RatesMode::Basic.into(),
            statistics_interval: Duration::from_secs(5).into(),
            per_object_metrics: false.into(),
            initial_frame_max: 8192,
            max_message_bytes: 134_217_728,
            permits_amqp_address_v1: true,
            stream: StreamSettings::default(),
            mqtt: MqttSettings::default(),
            memory_high_watermark_bytes: u64::MAX.into(),
            body_budget_bytes: None,
            log_file_bytes: 64 << 20,
            log_budget_bytes: 16 << 30,
            integrity: shards::IntegritySettings::default(),
            sync_delay: Duration::ZERO,
            log_write_rate: 0,
            log_direct_io: true,
            deliver_before_sync: false,
            consumer_disconnected_timeout_ms: 0,
            disk_free_limit_bytes: 50_000_000.into(),
            begins_empty: false,
            vhosts: Vec::new(),
            default_vhost: "/".to_owned(),
            default_user: "guest".to_owned(),
            default_password: "guest".to_owned(),
            default_user_tags: vec![Tag::Administrator],
            default_permissions: [".*".to_owned(), ".*".to_owned(), ".*".to_owned()],
            vhost_defaults: VhostDefaults::default(),
            loopback_users: vec!["guest".to_owned()],
            logins: LoginRules::default(),
            auth_backends: None,
            data_dir: PathBuf::from("warrenmq-data"),
            accept_damage: false,
            shards: 0,
            cluster: None,
            expected_nodes: 0,
            placement: PlacementSettings::default(),
            leader_locator: None,
            durable_shards: 12,
        }
    }
}

/// The default body budget is this fraction of the memory high watermark. The rest is for indexes, connections and messages in flight.
const WATERMARKS_PER_BODY_BUDGET: u64 = 6;
/// A configured budget is reduced to this fraction of the watermark. Otherwise evictable bodies could keep the memory alarm set.
const MIN_WATERMARKS_PER_BODY_BUDGET: u64 = 2;
/// Group indexes cannot be evicted, so they get only this fraction of the watermark. The default watermark of a node with 1 GiB has
/// room for a queue with the most groups and the longest keys.
const WATERMARKS_PER_GROUP_BUDGET: u64 = 8;
/// The default body budget is at most this large: half a second of messages at full speed. A larger backlog is drained from disk as
/// fast as from memory.
const MAX_DEFAULT_BODY_BUDGET_BYTES: u64 = 256 << 20;

impl Settings {
    /// The memory for cached message bodies under the current watermark.
    pub(crate) fn body_budget(&self) -> u64 {
        let watermark = self.memory_high_watermark_bytes.bytes();
        let default = (watermark / WATERMARKS_PER_BODY_BUDGET).min(MAX_DEFAULT_BODY_BUDGET_BYTES);
        self.body_budget_bytes.unwrap_or(default).min(watermark / MIN_WATERMARKS_PER_BODY_BUDGET)
    }

    /// The memory for the message group indexes of all queues.
    pub(crate) fn group_budget(&self) -> u64 {
        self.memory_high_watermark_bytes.bytes() / WATERMARKS_PER_GROUP_BUDGET
    }

    /// A directory with nothing in it yet.
    pub(crate) fn empty_directory(&self) -> Directory {
        Directory::new(&self.node_name, &self.default_vhost, &self.loopback_users)
            .with_event_exchange(&self.event_exchange)
    }
}
