//! The settings of a node, checked and complete, with their defaults.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::num::NonZero;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use broker::auth::{LoginRules, Tag};
use broker::memory::Watermark;
use broker::metadata::events::EventExchange;
use broker::tls::{LoginName, TlsSettings};
use broker::topology::QueueKind;
use broker::{Amqp10Limits, IntegritySettings, Interceptors, Limits, LinkTls, VhostDefaults};

use super::plugin_listeners::{
    MQTT_PORT, STOMP_PORT, TcpDraft, TcpPlugin, WEB_AMQP_PORT, WEB_MQTT_PORT, WEB_STOMP_PORT, WebDraft, WebPlugin,
};
use super::sign_in::SignIns;
use super::stomp::StompConfig;
use super::stream::StreamConfig;
use super::value::ListenAddress;

/// Where nodes reach each other, unless something else is said: the port that RabbitMQ's nodes use, which firewalls know.
pub(crate) const CLUSTER_PORT: u16 = 25672;

/// Where the data is, unless something else is said.
pub(super) const DATA_DIR: &str = "warrenmq-data";

/// Everything that can be configured.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Config {
    /// Where the node keeps its data; absolute.
    pub data_dir: PathBuf,
    /// Start with a damaged data directory, without what is lost.
    pub accept_damage: bool,
    /// `name@host`.
    pub node_name: String,
    /// What clients are told in `server-properties`; the node's name unless set.
    pub cluster_name: String,
    /// Where to listen for AMQP without TLS. Empty: nowhere.
    pub listeners: Vec<ListenAddress>,
    /// What of a client's certificate is the name of its user.
    pub login_name: LoginName,
    /// TLS, for clients and for HTTP.
    pub tls: TlsConfig,
    /// What is created when the node starts without data.
    pub first_start: FirstStart,
    /// What new virtual hosts begin with.
    pub vhost_defaults: VhostDefaults,
    /// Definitions to import at each start: a file, or a directory of `*.json` files. With one, nothing of `first_start` is created.
    pub load_definitions: Option<PathBuf>,
    /// Definitions to download and import at each start. They also prevent the creation of `first_start`.
    pub remote_definitions: Option<super::RemoteDefinitions>,
    /// `prevent_startup_if_node_was_reset`.
    pub prevents_start_after_reset: bool,
    /// `motd_file`.
    pub motd_file: Option<PathBuf>,
    /// `server_properties.NAME`.
    pub server_properties: BTreeMap<String, String>,
    /// `stream.tcp_listen_options`.
    pub stream_socket_options: SocketOptions,
    /// `definitions.skip_if_unchanged`.
    pub skip_unchanged_definitions: bool,
    /// `cluster_tags.NAME`.
    pub cluster_tags: BTreeMap<String, String>,
    /// `tcp_listen_options`, for the AMQP listeners.
    pub socket_options: SocketOptions,
    /// Whether the declaration of a classic queue matches an existing quorum queue.
    pub relaxed_redeclaration: bool,
    /// `message_interceptors`.
    pub interceptors: Interceptors,
    /// `session_max_per_connection` and `link_max_per_session`.
    pub amqp10_limits: Amqp10Limits,
    /// Users who may only log in over loopback.
    pub loopback_users: Vec<String>,
    /// How clients log in, and what passwords may be.
    pub logins: LoginRules,
    /// Who is asked about users, and how.
    pub auth_backends: auth_backends::Settings,
    /// Heartbeat interval that is proposed to clients, in seconds; 0: none.
    pub heartbeat_s: u16,
    /// Largest frame that is proposed to clients, in bytes, with its 8 bytes of header and end.
    pub frame_max_bytes: u32,
    /// Largest frame before the client is logged in, in bytes.
    pub initial_frame_max_bytes: u32,
    /// Most channels of a connection.
    pub channel_max: u16,
    /// Time from accepting a connection to its `connection.open`.
    pub handshake_timeout: Duration,
    /// `ssl_handshake_timeout`.
    pub tls_handshake_timeout: Option<Duration>,
    /// Clients come through proxies, which say where they came from.
    pub proxy_protocol: bool,
    /// How long a client may take to settle a delivery; zero: for ever. `None`: the broker's default.
    pub consumer_timeout: Option<Duration>,
    /// `default_consumer_prefetch`.
    pub default_prefetch: u16,
    /// Most consumers of a channel.
    pub consumers_per_channel: Option<u32>,
    /// Most connections that are let in within a second; others wait. `None`: as many as come.
    pub connections_per_second: Option<NonZero<u32>>,
    /// Most of whatever clients and operators make.
    pub limits: Limits,
    /// The features that are disabled or limited.
    pub restrictions: broker::Restrictions,
    /// `ranch_connection_max`.
    pub listener_connection_max: Option<u64>,
    /// `listeners.startup_delay`.
    pub startup_delay: Duration,
    /// `shovel.topology.predeclared`.
    pub shovels_predeclared: bool,
    /// `shovel.operating_mode = standard`.
    pub runs_shovels: bool,
    /// The lower bound of `src-delete-after-duration`.
    pub min_shovel_lifetime: Duration,
    /// The default TLS options of shovels and federation links.
    pub link_tls: shovel::TlsDefaults,
    /// The virtual host and the format of events.
    pub event_exchange: EventExchange,
    /// Listings show the host names of clients.
    pub reverse_dns_lookups: bool,
    /// The type of durable queues whose declares name none.
    pub default_queue_type: Option<QueueKind>,
    /// Node tags, and how voters are placed.
    pub placement: broker::placement::PlacementSettings,
    /// `queue_leader_locator`.
    pub leader_locator: Option<broker::topology::LeaderLocator>,
    /// Shovels that run as long as the node does.
    pub shovels: Vec<shovel::StaticShovel>,
    /// Largest message body, in bytes.
    pub max_message_bytes: u64,
    /// Clients of AMQP 1.0 may use addresses of version 1.
    pub permits_amqp_address_v1: bool,
    /// Memory in use from which on publishers are blocked.
    pub memory_watermark: Watermark,
    /// The memory for cached message bodies. `None` means a share of the memory watermark.
    pub body_budget: Option<Watermark>,
    /// Size of a file of the message log, in bytes.
    pub log_file_bytes: u32,
    /// Size of the message log, in bytes, beyond which its oldest messages are moved to segments.
    pub log_budget_bytes: u64,
    /// The limits of catch-up and scrubbing.
    pub integrity: IntegritySettings,
    /// Every sync of a file takes so much longer, to see how a node does on a slow device.
    pub sync_delay: Duration,
    /// `message_log.max_write_rate`, in bytes per second. 0 means unlimited.
    pub log_write_rate: u64,
    /// `message_log.direct_io`.
    pub log_direct_io: bool,
    /// `classic_queue.deliver_before_sync`: the default for queues without the policy key or argument.
    pub deliver_before_sync: bool,
    /// `consumer_disconnected_timeout`: the default for quorum queues without the policy key or argument.
    pub consumer_disconnected_timeout_ms: u64,
    /// The memory to count as the node's own, in bytes, in place of what the system says.
    pub total_memory_bytes: Option<u64>,
    /// Free disk space below which publishers are blocked.
    pub disk_free_limit: DiskLimit,
    /// `product` in `server-properties`.
    pub product_name: String,
    /// `version` in `server-properties`.
    pub product_version: String,
    /// Being one of several nodes.
    pub cluster: ClusterConfig,
    /// The management HTTP API.
    pub management: ManagementConfig,
    /// Metrics for Prometheus.
    pub prometheus: PrometheusConfig,
    /// AMQP over WebSocket.
    pub web_amqp: WebPlugin,
    /// STOMP, apart from its listeners.
    pub stomp: StompConfig,
    /// STOMP over WebSocket.
    pub web_stomp: WebPlugin,
    /// STOMP over TCP and TLS.
    pub stomp_listeners: TcpPlugin,
    /// MQTT over WebSocket.
    pub web_mqtt: WebPlugin,
    /// MQTT over TCP and TLS.
    pub mqtt_listeners: TcpPlugin,
    /// The stream protocol.
    pub stream: StreamConfig,
    /// The MQTT settings that do not concern listeners.
    pub mqtt_settings: broker::MqttSettings,
    /// Where log lines go.
    pub log: LogConfig,
}

/// The options of a listening socket. `None` selects the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SocketOptions {
    /// The length of the accept queue.
    pub backlog: Option<i32>,
    /// `SO_KEEPALIVE`.
    pub keepalive: bool,
    /// `nodelay = false`: the kernel may delay small writes to combine them.
    pub uses_nagle: bool,
    /// The type of service of IPv4, and the traffic class of IPv6.
    pub tos: Option<u8>,
    /// `SO_SNDBUF`.
    pub send_buffer_bytes: Option<usize>,
    /// `SO_RCVBUF`.
    pub receive_buffer_bytes: Option<usize>,
    /// How long a socket may accept no output before the connection closes.
    pub send_timeout: Option<Duration>,
}

/// Where clients are served with TLS.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct TlsConfig {
    /// Where to listen for AMQP with TLS.
    pub listeners: Vec<ListenAddress>,
    /// The keys that configure TLS listeners for AMQP, such as `listeners.ssl.default`.
    pub listener_keys: Vec<String>,
    /// Certificates and more for these. `None`: no certificate is named.
    pub options: Option<TlsSettings>,
    /// The management HTTP API.
    pub management: Option<HttpsConfig>,
    /// Metrics for Prometheus.
    pub prometheus: Option<HttpsConfig>,
    /// AMQP over WebSocket.
    pub web_amqp: Option<HttpsConfig>,
    /// STOMP over WebSocket.
    pub web_stomp: Option<HttpsConfig>,
    /// MQTT over WebSocket.
    pub web_mqtt: Option<HttpsConfig>,
}

impl Config {
    /// Whether the node imports definitions at each start, instead of creating the default user and virtual host.
    pub(crate) fn imports_definitions(&self) -> bool {
        self.load_definitions.is_some() || self.remote_definitions.is_some()
    }

    /// Enables the listeners of these plugins, and disables those of the others.
    pub(crate) fn enable_plugins(&mut self, plugins: &BTreeSet<String>) {
        self.stomp_listeners.is_on = plugins.contains("rabbitmq_stomp");
        self.web_stomp.is_on = plugins.contains("rabbitmq_web_stomp");
        self.mqtt_listeners.is_on = plugins.contains("rabbitmq_mqtt");
        self.web_mqtt.is_on = plugins.contains("rabbitmq_web_mqtt");
        // Its keys enable it too.
        self.web_amqp.is_on |= plugins.contains("rabbitmq_web_amqp");
    }

    /// The keys of the non-AMQP listeners that use `ssl_options`, and whether their plugin is enabled.
    pub(crate) fn other_tls_listeners(&self) -> impl Iterator<Item = (&'static str, bool)> {
        let all = [
            ("stream.listeners.ssl", &self.stream.tls_listeners, true),
            ("stomp.listeners.ssl", &self.stomp_listeners.tls_listeners, self.stomp_listeners.is_on),
            ("mqtt.listeners.ssl", &self.mqtt_listeners.tls_listeners, self.mqtt_listeners.is_on),
        ];
        all.into_iter().filter(|(_, addresses, _)| !addresses.is_empty()).map(|(key, _, is_on)| (key, is_on))
    }
}

/// Something that is served over HTTP with TLS.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct HttpsConfig {
    /// Where.
    pub listen: ListenAddress,
    /// Certificates and more.
    pub options: TlsSettings,
}

/// What a node has to know of its cluster. Without a secret it is alone.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ClusterConfig {
    /// Where the other nodes reach this one.
    pub listen: SocketAddr,
    /// `distribution.listener.port_range.min`: a second inter-node port.
    pub alternate_port: Option<u16>,
    /// A setting names the address of `listen`.
    pub has_explicit_address: bool,
    /// Where a single node waits for another node to join it. `None`: nowhere.
    pub standby: Option<SocketAddr>,
    /// The nodes that the cluster begins with, by name.
    pub peers: Vec<(String, String)>,
    /// The one of them that begins it, if the others are to wait for it.
    pub founder: Option<String>,
    /// The size hint of a peer discovery backend; 0 if there is none.
    pub expected_nodes: usize,
    /// How long the first node in `peers` waits for the others before it may create the cluster alone. `None`: forever.
    pub form_alone_after: Option<Duration>,
    /// How long a node with corrupt data waits for the peers that can repair it. `None`: forever.
    pub peer_timeout: Option<Duration>,
    /// Why the Erlang cookie is not the cluster secret, if there is one.
    pub cookie_rejection: Option<String>,
    /// `own_secret_file` holds an Erlang cookie that other nodes may have, not a generated secret.
    pub is_own_secret_shared: bool,
    /// Where a new node finds the others, if it is not told their names.
    pub discovery: Option<PeerDiscovery>,
    /// A file with the secret that all nodes share.
    pub secret_file: Option<PathBuf>,
    /// The same for a node that is alone: others that know it can join.
    pub own_secret_file: Option<PathBuf>,
    /// Certificates for TLS between the nodes: of the authority, of this node, and its key.
    pub tls: ClusterTls,
    /// How long a node may be away before others have its votes, in milliseconds.
    pub lost_after_ms: u64,
    /// How long new nodes wait for a connection from an existing cluster, in milliseconds. The default covers a connection attempt that
    /// began while the host was down.
    pub formation_delay_ms: u64,
    /// How long a majority waits for the remaining voters after a restart of all nodes, in milliseconds.
    pub full_restart_timeout_ms: u64,
    /// How long a leader may be silent, in milliseconds.
    pub election_timeout_ms: u64,
    /// `cluster.standby`.
    pub is_standby: bool,
}

impl ClusterConfig {
    /// The node is in a cluster with those who know its own secret, unless it was given another.
    pub(crate) fn use_own_secret(&mut self) {
        self.secret_file = self.secret_file.take().or_else(|| self.own_secret_file.clone());
    }
}

/// A peer discovery backend, and the retry settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PeerDiscovery {
    /// Where they stand.
    pub registry: discovery::Settings,
    /// So many nodes are awaited before the first of them begins a cluster; 0: it is not known.
    pub nodes: usize,
    /// How often a registry that fails is asked again.
    pub retries: u32,
    /// The attempts before the first node creates a cluster, with a backend that does not show whether one exists.
    pub settle_attempts: u32,
    /// `cluster_formation.registration.enabled`.
    pub registers: bool,
    /// The time between two attempts.
    pub retry_interval: Duration,
    /// Nodes that are gone and stand there no longer are looked for.
    pub cleanup: Option<Cleanup>,
}

/// What becomes of nodes that are gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cleanup {
    /// The time between two looks.
    pub interval: Duration,
    /// They are named in the log, and stay in the cluster.
    pub only_warns: bool,
}

/// Where something is served over HTTP.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct HttpAddress {
    /// `None`: nowhere.
    pub listen: Option<ListenAddress>,
    /// No setting asked for that address: the node starts without it if somebody else has it.
    pub is_optional: bool,
}

/// Metrics for Prometheus.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PrometheusConfig {
    /// Where they are.
    pub at: HttpAddress,
    /// `/metrics` has numbers of each queue, too.
    pub per_object: bool,
    /// Where they begin: `/metrics`.
    pub path: String,
    /// They are for users who may see the node.
    pub needs_login: bool,
    /// The limits of the plain and of the TLS listener.
    pub limits: [management::HttpLimits; 2],
}

/// The management HTTP API.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ManagementConfig {
    /// Where it is.
    pub at: HttpAddress,
    /// In front of all paths.
    pub path_prefix: String,
    /// Largest body of a request, in bytes.
    pub max_body_bytes: usize,
    /// Nothing is told of messages and rates.
    pub disable_stats: bool,
    /// RabbitMQ's word for how much is counted.
    pub rates_mode: broker::RatesMode,
    /// `collect_statistics_interval`.
    pub statistics_interval: Duration,
    /// How long a login to the page lasts, in minutes.
    pub login_minutes: u64,
    /// Sites whose pages may ask; `*`: all.
    pub allow_origins: Vec<String>,
    /// How long browsers remember that.
    pub max_age: Option<Duration>,
    /// Names and passwords do not count, only tokens.
    pub wants_tokens: bool,
    /// `management.credential_encryption_secret`.
    pub login_key: Option<management::LoginKey>,
    /// How people come to the page.
    pub sign_ins: SignIns,
    /// Whether operator policies can be changed over HTTP.
    pub allows_operator_policy_changes: bool,
    /// Whether the routes that add or remove replicas are enabled.
    pub allows_replica_operations: bool,
    /// Whether the API reference page is served.
    pub serves_reference: bool,
    /// `management.http.hide_allow_header`.
    pub hides_allow_header: bool,
    /// `management_agent.filter_aggregated_queue_metrics_pattern`.
    pub uncounted_queues: Option<broker::auth::Pattern>,
    /// `management.enable_queue_totals`.
    pub has_queue_totals: bool,
    /// `management.definitions.require_json_extension`.
    pub requires_json_extension: bool,
    /// The limits of the plain and of the TLS listener.
    pub limits: [management::HttpLimits; 2],
    /// Headers that are added to every response, by lower-case name.
    pub response_headers: BTreeMap<&'static str, String>,
}

/// The port of the management HTTP API, unless something else is said.
pub(crate) const MANAGEMENT_PORT: u16 = 15672;
/// The port of metrics for Prometheus, likewise.
pub(crate) const PROMETHEUS_PORT: u16 = 15692;
/// Files for TLS between nodes: all three, or none.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ClusterTls {
    /// The authority's certificate.
    pub authority: Option<PathBuf>,
    /// The node's certificate.
    pub certificate: Option<PathBuf>,
    /// Its key.
    pub key: Option<PathBuf>,
    /// The files that `-proto_dist inet_tls` asks for. They apply if none of the three keys is set.
    pub from_erlang: Option<LinkTls>,
}

/// With fewer a confirmed message could be lost with one node.
pub(crate) const MIN_REPLICAS: usize = 3;

/// The virtual hosts and the user that a node without data begins with.
#[derive(Clone, PartialEq)]
pub(crate) struct FirstStart {
    /// The first virtual host, in which the user gets its permissions.
    pub vhost: String,
    /// Further virtual hosts; the user gets the same permissions there.
    pub more_vhosts: Vec<String>,
    /// The user's name.
    pub user: String,
    /// The user's password.
    pub password: String,
    /// The user's tags.
    pub tags: Vec<Tag>,
    /// Regular expression of what the user may create and delete.
    pub configure: String,
    /// Regular expression of what the user may write to.
    pub write: String,
    /// Regular expression of what the user may read from.
    pub read: String,
}

impl std::fmt::Debug for FirstStart {
    /// Leaves out the password: settings are logged.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FirstStart")
            .field("vhost", &self.vhost)
            .field("more_vhosts", &self.more_vhosts)
            .field("user", &self.user)
            .field("tags", &self.tags)
            .field("configure", &self.configure)
            .field("write", &self.write)
            .field("read", &self.read)
            .finish_non_exhaustive()
    }
}

/// Free disk space that must be left.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum DiskLimit {
    /// Bytes.
    Absolute(u64),
    /// A multiple of the node's total memory.
    Relative(f64),
}

impl DiskLimit {
    /// The limit in bytes, on a node with so much memory.
    pub(crate) fn bytes(self, total_memory_bytes: u64) -> u64 {
        match self {
            Self::Absolute(bytes) => bytes,
            Self::Relative(ratio) => (total_memory_bytes as f64 * ratio) as u64,
        }
    }
}

/// Where log lines go, and which.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogConfig {
    /// To the console.
    pub console: Option<LogOutput>,
    /// Whether the console is standard output instead of standard error.
    pub uses_stdout: bool,
    /// To a syslog server.
    pub syslog: super::SyslogConfig,
    /// To the systemd journal.
    pub journald: super::JournaldConfig,
    /// The HTTP access log.
    pub access_file: Option<PathBuf>,
    /// To a file, to which lines are appended.
    pub file: Option<(PathBuf, LogOutput)>,
    /// When that file begins anew.
    pub rotation: Rotation,
    /// To the exchange `amq.rabbitmq.log`.
    pub exchange: Option<LogOutput>,
    /// The levels of log categories. They take precedence over the levels of the outputs.
    pub categories: BTreeMap<String, LogLevel>,
    /// The categories that go to a file of their own instead of the other outputs.
    pub category_files: BTreeMap<String, (PathBuf, LogOutput, Rotation)>,
    /// The outputs whose lines have RabbitMQ's layout, by name: `console`, `file`, `exchange` or `syslog`.
    pub layouts: BTreeMap<String, super::Layout>,
    /// Whether the console has colours if it is a terminal.
    pub uses_colours: bool,
}

/// When a log file begins anew, and what becomes of the old one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Rotation {
    /// Beyond this size in bytes. `None`: only when it is asked for.
    pub size: Option<NonZero<u64>>,
    /// At these times, too.
    pub schedule: Option<Schedule>,
    /// So many old files are kept: `NAME.0`, the newest, `NAME.1` and so on. With none the file is emptied.
    pub count: u32,
    /// Whether old files are compressed, as `NAME.0.gz`.
    pub compress: bool,
}

/// When something is done again and again, in UTC as the times in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Schedule {
    /// How often.
    pub every: Period,
    /// At this hour, unless it is every hour.
    pub hour: u8,
    /// At this minute.
    pub minute: u8,
}

/// How often.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Period {
    Hour,
    Day,
    /// On this day of each week; 0: Sunday.
    Week(u8),
    /// On this day of each month; its last one if it is shorter.
    Month(u8),
}

/// One place of logging.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogOutput {
    /// The least important lines that are written.
    pub level: LogLevel,
    /// How they look.
    pub format: LogFormat,
}

/// Importance of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogLevel {
    /// What a developer wants to follow.
    Debug,
    /// What happens.
    Info,
    /// What somebody should look at one day.
    Warning,
    /// What went wrong.
    Error,
    /// No lines.
    None,
}

impl FromStr for LogLevel {
    type Err = String;

    /// RabbitMQ has eight levels; those between ours count as the next.
    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "debug" => Ok(Self::Debug),
            "info" | "notice" => Ok(Self::Info),
            "warning" | "warn" => Ok(Self::Warning),
            "error" | "critical" | "alert" | "emergency" => Ok(Self::Error),
            "none" => Ok(Self::None),
            _ => Err("expected debug, info, notice, warning, error, critical, alert, emergency or none".to_owned()),
        }
    }
}

/// How log lines look.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum LogFormat {
    /// A line for people.
    #[default]
    Text,
    /// A JSON object per line.
    Json,
}

impl FromStr for LogFormat {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "text" | "plaintext" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            _ => Err("expected plaintext or json".to_owned()),
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            data_dir: DATA_DIR.into(),
            accept_damage: false,
            node_name: default_node_name(),
            cluster_name: String::new(),
            listeners: vec![ListenAddress::Any(5672)],
            login_name: LoginName::default(),
            tls: TlsConfig::default(),
            first_start: FirstStart {
                vhost: "/".to_owned(),
                more_vhosts: Vec::new(),
                user: "guest".to_owned(),
                password: "guest".to_owned(),
                tags: vec![Tag::Administrator],
                configure: ".*".to_owned(),
                write: ".*".to_owned(),
                read: ".*".to_owned(),
            },
            vhost_defaults: VhostDefaults::default(),
            load_definitions: None,
            remote_definitions: None,
            prevents_start_after_reset: false,
            motd_file: None,
            server_properties: BTreeMap::new(),
            stream_socket_options: SocketOptions::default(),
            skip_unchanged_definitions: false,
            cluster_tags: BTreeMap::new(),
            socket_options: SocketOptions::default(),
            relaxed_redeclaration: false,
            interceptors: Interceptors::default(),
            amqp10_limits: Amqp10Limits::default(),
            loopback_users: vec!["guest".to_owned()],
            logins: LoginRules::default(),
            auth_backends: auth_backends::Settings::default(),
            heartbeat_s: 60,
            frame_max_bytes: 131_072,
            // Room for a token as a password; a stranger's frame is held in memory before anybody knows who sent it.
            initial_frame_max_bytes: 8192,
            channel_max: 2047,
            handshake_timeout: Duration::from_secs(10),
            tls_handshake_timeout: None,
            proxy_protocol: false,
            consumer_timeout: None,
            default_prefetch: 0,
            consumers_per_channel: None,
            connections_per_second: None,
            limits: Limits::default(),
            restrictions: broker::Restrictions::default(),
            listener_connection_max: None,
            startup_delay: Duration::ZERO,
            shovels_predeclared: false,
            runs_shovels: true,
            min_shovel_lifetime: Duration::from_secs(60),
            link_tls: shovel::TlsDefaults::default(),
            event_exchange: EventExchange::default(),
            reverse_dns_lookups: false,
            default_queue_type: None,
            placement: broker::placement::PlacementSettings::default(),
            leader_locator: None,
            shovels: Vec::new(),
            // RabbitMQ 4 lowered it to 16 MiB; clients of 3.x send larger ones, so it stays what it was.
            max_message_bytes: 134_217_728,
            permits_amqp_address_v1: true,
            memory_watermark: Watermark::default(),
            // Below the watermark, so that a backlog goes to disk before it blocks publishers.
            body_budget: None,
            log_file_bytes: 64 << 20,
            log_budget_bytes: 16 << 30,
            integrity: IntegritySettings::default(),
            sync_delay: Duration::ZERO,
            log_write_rate: 0,
            log_direct_io: true,
            deliver_before_sync: false,
            consumer_disconnected_timeout_ms: 0,
            total_memory_bytes: None,
            disk_free_limit: DiskLimit::Absolute(50_000_000),
            product_name: "RabbitMQ".to_owned(),
            product_version: broker::RABBITMQ_VERSION.to_owned(),
            cluster: ClusterConfig {
                listen: SocketAddr::from(([0, 0, 0, 0], CLUSTER_PORT)),
                alternate_port: None,
                has_explicit_address: false,
                standby: None,
                peers: Vec::new(),
                founder: None,
                expected_nodes: 0,
                form_alone_after: None,
                peer_timeout: Some(Duration::from_secs(30)),
                cookie_rejection: None,
                is_own_secret_shared: false,
                discovery: None,
                secret_file: None,
                own_secret_file: None,
                tls: ClusterTls::default(),
                lost_after_ms: 60_000,
                formation_delay_ms: 3000,
                full_restart_timeout_ms: 20_000,
                election_timeout_ms: 1000,
                is_standby: false,
            },
            prometheus: PrometheusConfig {
                at: HttpAddress { listen: Some(ListenAddress::Any(PROMETHEUS_PORT)), is_optional: true },
                per_object: false,
                path: "/metrics".to_owned(),
                needs_login: false,
                limits: Default::default(),
            },
            stream: StreamConfig::default(),
            mqtt_settings: broker::MqttSettings::default(),
            management: ManagementConfig {
                at: HttpAddress { listen: Some(ListenAddress::Any(MANAGEMENT_PORT)), is_optional: true },
                path_prefix: String::new(),
                max_body_bytes: 10_000_000,
                disable_stats: false,
                rates_mode: broker::RatesMode::Basic,
                statistics_interval: Duration::from_secs(5),
                login_minutes: management::LOGIN_MINUTES,
                allow_origins: Vec::new(),
                max_age: None,
                wants_tokens: false,
                login_key: None,
                sign_ins: SignIns { issuers: Vec::new(), allows_passwords: true },
                allows_operator_policy_changes: true,
                allows_replica_operations: true,
                serves_reference: true,
                hides_allow_header: false,
                uncounted_queues: None,
                has_queue_totals: false,
                requires_json_extension: false,
                limits: Default::default(),
                response_headers: BTreeMap::new(),
            },
            web_amqp: WebDraft::default().finish(WEB_AMQP_PORT, None),
            stomp: StompConfig::default(),
            web_stomp: WebDraft::default().finish(WEB_STOMP_PORT, None),
            stomp_listeners: TcpDraft::default().finish(STOMP_PORT, None),
            web_mqtt: WebDraft::default().finish(WEB_MQTT_PORT, None),
            mqtt_listeners: TcpDraft::default().finish(MQTT_PORT, None),
            log: LogConfig {
                console: Some(LogOutput { level: LogLevel::Info, format: LogFormat::Text }),
                uses_stdout: false,
                syslog: super::SyslogConfig::default(),
                journald: super::JournaldConfig::default(),
                access_file: None,
                file: None,
                rotation: Rotation::default(),
                exchange: None,
                categories: BTreeMap::new(),
                category_files: BTreeMap::new(),
                layouts: BTreeMap::new(),
                uses_colours: true,
            },
        }
    }
}

/// `rabbit@` and the first part of the host's name: the name under which tools look for a node.
fn default_node_name() -> String {
    format!("rabbit@{}", short_host_name())
}

/// The host's name up to its first dot.
pub(super) fn short_host_name() -> String {
    let system = rustix::system::uname();
    let host = system.nodename().to_string_lossy();
    match host.split('.').next() {
        Some(short) if !short.is_empty() => short.to_owned(),
        _ => "localhost".to_owned(),
    }
}
