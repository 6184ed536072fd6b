//! The keys of the configuration files: what each one sets.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::time::Duration;

use broker::auth::Mechanism;
use broker::memory::Watermark;
use broker::placement::{MAX_NODE_TAG_BYTES, MAX_NODE_TAGS};
use broker::topology::LeaderLocator;
use broker::topology::QueueKind;

use super::backends::BackendsDraft;
use super::data_dir::Location;
use super::definitions::DefinitionsDraft;
use super::discovery::Discovery;
use super::distribution::DistributionDraft;
use super::file::Entry;
use super::identity::Identity;
use super::log_keys::LogDraft;
use super::mqtt::MqttDraft;
use super::names::{self, Unknown};
use super::plugin_listeners::{
    MQTT_PORT, STOMP_PORT, TcpDraft, WEB_AMQP_PORT, WEB_MQTT_PORT, WEB_STOMP_PORT, WebDraft,
};
use super::settings::{
    Config, DATA_DIR, DiskLimit, HttpAddress, MANAGEMENT_PORT, MIN_REPLICAS, PROMETHEUS_PORT, short_host_name,
};
use super::sign_in::SignInDraft;
use super::stream::StreamDraft;
use super::terms::Term;
use super::tls::TlsDraft;
use super::value::{ListenAddress, at_most, boolean, frame_size, integer, parse_peer, ratio, size};
use super::vhost_defaults::Defaults;
use super::{ConfigError, Place, Warning, client_tls, lenient, unsupported};

/// Largest frame that may be configured, in bytes; what 0, "no limit", stands for. A frame is read into memory whole.
const MAX_FRAME_BYTES: u64 = 128 << 20;

/// Of a value with a `#` in it.
const CUT: &str = "the value ends before '#', which starts a comment; put the value in single quotes to keep the rest";

/// Smallest largest frame: the specification's `frame-min-size`.
const MIN_FRAME_BYTES: u64 = 4096;

/// Largest frame of a peer that is not logged in, in bytes: every such peer may make the node hold one.
const MAX_INITIAL_FRAME_BYTES: u64 = 1 << 20;

/// Most connections a second that can be asked for: more is no limit.
const MAX_RATE: u64 = 1_000_000;

/// Largest message that may be configured, in bytes: RabbitMQ's limit.
const MAX_MESSAGE_BYTES: u64 = 512 << 20;

/// Smallest file of the message log, in bytes: a switch to the next one costs four syncs, and reserve files are an eighth of it.
const MIN_LOG_FILE_BYTES: u64 = 1 << 20;

/// Largest file of the message log, in bytes: it is prepared as a whole, and leaves as a whole.
const MAX_LOG_FILE_BYTES: u64 = 512 << 20;

/// Longest handshake, in milliseconds: an hour. A client that says nothing has a socket and some memory for so long.
pub(super) const MAX_HANDSHAKE_MS: u64 = 3_600_000;

/// Longest time to settle a delivery, in milliseconds: ten years. More is for ever.
pub(crate) const MAX_CONSUMER_TIMEOUT_MS: u64 = 315_576_000_000;

/// Slowest syncs that may be asked for, in milliseconds: slower, a node that stops would seem to hang.
const MAX_SYNC_DELAY_MS: u64 = 10_000;

/// How long a leader may be silent, in milliseconds: less is less than a pause of a busy machine, more than a minute helps nobody.
const ELECTION_MS: std::ops::RangeInclusive<u64> = 200..=60_000;

/// How long new nodes may wait for an existing cluster, in milliseconds: up to an hour.
const FORMATION_DELAY_MS: std::ops::RangeInclusive<u64> = 0..=3_600_000;

/// How long a majority may wait for the remaining voters after a full restart, in milliseconds: up to a day.
const FULL_RESTART_MS: std::ops::RangeInclusive<u64> = 0..=86_400_000;

/// How long a node may be away before others have its votes, in milliseconds: less would move them whenever a node is started again.
const LOST_AFTER_MS: std::ops::RangeInclusive<u64> = 1000..=86_400_000;

/// Most nodes whose majority decides about a message: what a group of the log can have.
const MAX_REPLICAS: u64 = broker::MAX_MEMBERS as u64;
/// The lowest `message_log.max_write_rate`. With less, the writes of an election would take longer than its timeout.
const MIN_WRITE_RATE: u64 = 1 << 20;
/// Every cluster begins with twelve shards, and their number never shrinks.
const SHARDS: std::ops::RangeInclusive<u64> = 12..=broker::topology::ShardId::MAX_COUNT as u64;
/// The downtime after which a node's replicas are rebuilt, in milliseconds. A year means in effect never.
const REPLACE_AFTER_MS: std::ops::RangeInclusive<u64> = 1000..=365 * 86_400_000;

/// Largest body of a request to the HTTP API that may be configured, in bytes: what definitions may have.
const MAX_HTTP_BODY_BYTES: u64 = broker::admin::MAX_DEFINITIONS_BYTES as u64;

/// Longest time for which browsers may remember which sites may use the HTTP API, in seconds: a day, more than any of them takes.
const MAX_CORS_AGE_S: u64 = 86_400;
/// Longest login to the management page, in minutes: a year.
const MAX_LOGIN_MINUTES: u64 = 525_600;

/// The most AMQP 1.0 sessions of a connection. Each needs a channel number, and one more marks an invalid session.
const MAX_SESSIONS: u64 = u16::MAX as u64 - 1;

/// The usual port of AMQP: the other ports are so much higher than it.
pub(super) const AMQP_PORT: u16 = 5672;

/// Where something is served over HTTP, as far as keys say so.
#[derive(Debug, Default)]
pub(super) struct HttpPlace {
    is_off: bool,
    pub(super) port: Option<u16>,
    pub(super) ip: Option<IpAddr>,
}

impl HttpPlace {
    /// The keys behind `tcp`.
    pub(super) fn set(&mut self, key: &[&str], value: &str) -> Result<bool, String> {
        match key {
            [] if value == "none" => self.is_off = true,
            [] => return Err("expected none, or .port after the key".to_owned()),
            // 0 is any free port, which the log names.
            ["listener"] if value == "none" => self.is_off = true,
            ["listener"] => self.place(ListenAddress::parse(value)?),
            ["port"] => self.port = Some(integer(value, "a port", 0..=u64::from(u16::MAX))?),
            ["ip"] => self.ip = Some(value.parse().map_err(|_| "expected an IP address".to_owned())?),
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// The address, with its usual port. Who names the AMQP port on the command line may have several nodes on one machine: each gets ports of its own.
    pub(super) fn address(&self, usual_port: u16, named_listener: Option<ListenAddress>) -> HttpAddress {
        if self.is_off {
            return HttpAddress { listen: None, is_optional: false };
        }
        let is_optional = self.port.is_none() && self.ip.is_none();
        if let (true, Some(listener)) = (is_optional, named_listener) {
            return HttpAddress { listen: listener.above(usual_port - AMQP_PORT), is_optional };
        }
        let port = self.port.unwrap_or(usual_port);
        let address = self.ip.map(|ip| ListenAddress::Ip(SocketAddr::new(ip, port)));
        HttpAddress { listen: Some(address.unwrap_or(ListenAddress::Any(port))), is_optional }
    }
}

/// Settings that are several keys, of which a later source replaces all: those that [`Draft::forget`] knows.
pub(super) const LISTS: [&str; 8] = [
    "auth_backends",
    "auth_mechanisms",
    "cluster_formation.classic_config.nodes",
    "default_user_tags",
    "disk_free_limit",
    "listeners.tcp",
    "loopback_users",
    "vm_memory_high_watermark",
];

/// Settings while they are being gathered: what single keys cannot decide alone stands beside the [`Config`].
#[derive(Debug, Default)]
pub(super) struct Draft {
    /// What is decided.
    pub config: Config,
    /// What the log keys say.
    pub log: LogDraft,
    /// What the keys about TLS say.
    pub tls: TlsDraft,
    /// What new virtual hosts begin with.
    defaults: Defaults,
    /// The import of definitions from a URL.
    pub definitions: DefinitionsDraft,
    /// `management_agent.disable_metrics_collector`, which overrides `management.disable_stats`.
    pub disables_collector: bool,
    /// The files of `-config` arguments do not apply.
    pub ignores_config_argument: bool,
    /// The paths and contents of those files.
    pub config_argument_files: Vec<(PathBuf, Term)>,
    /// The first error in those files.
    pub config_argument_error: Option<ConfigError>,
    /// One of those files is being applied.
    pub is_in_config_argument: bool,
    /// The keys and lists that the other configuration files set. They replace the lists of a `-config` file.
    pub file_keys: Vec<Vec<String>>,
    /// How the others are found.
    pub discovery: Discovery,
    /// RabbitMQ's settings for inter-node connections.
    pub distribution: DistributionDraft,
    /// Who is asked about users.
    pub backends: BackendsDraft,
    /// Where logins by certificate are asked for, and how that is written.
    pub external: Option<(Place, String)>,
    /// `listeners.tcp.NAME`.
    listeners: BTreeMap<String, ListenAddress>,
    /// `listeners.tcp = none`.
    no_listeners: bool,
    identity: Identity,
    /// `cluster_formation.classic_config.nodes.N`.
    peers: BTreeMap<String, (String, String)>,
    management: HttpPlace,
    /// Logins to the management page with accounts of others.
    pub sign_in: SignInDraft,
    prometheus: HttpPlace,
    pub web_amqp: WebDraft,
    pub web_stomp: WebDraft,
    pub web_mqtt: WebDraft,
    stomp_listeners: TcpDraft,
    mqtt_listeners: TcpDraft,
    stream: StreamDraft,
    mqtt: MqttDraft,
    /// `management.cors.allow_origins.N`.
    allow_origins: BTreeMap<String, String>,
    /// The environment names the first user.
    pub names_user: bool,
    /// Where RabbitMQ would have its data: a directory, or one with a directory for each node.
    pub rabbitmqs_data: Option<(PathBuf, bool)>,
    /// The directories that RabbitMQ would use for parts of its data.
    pub data_locations: Vec<Location>,
    /// Where RabbitMQ would have its log.
    pub log_base: Option<PathBuf>,
    /// The first of the addresses on the command line.
    named_listener: Option<ListenAddress>,
    memory_relative: Option<f64>,
    memory_absolute: Option<u64>,
    bodies_relative: Option<f64>,
    bodies_absolute: Option<u64>,
    disk_relative: Option<f64>,
    disk_absolute: Option<u64>,
    /// What there is to say about the key that is being set.
    remark: Option<String>,
}

impl Draft {
    /// Takes a line of a file in. Returns what the operator should know about a line without, or with an unexpected, effect.
    ///
    /// # Errors
    /// A bad value of a known key; a misspelt key that may be about logins.
    pub(super) fn apply(&mut self, entry: &Entry) -> Result<Option<String>, ConfigError> {
        let words: Vec<&str> = entry.key.iter().map(String::as_str).collect();
        let key = entry.key_text();
        if matches!(words[..], ["raft" | "stream", "data_dir"]) {
            let (place, directory) = (entry.place.clone(), entry.value.clone().into());
            self.data_locations.push(Location { place, setting: key.clone(), directory });
        }
        // Its warning depends on other keys.
        if words == ["mqtt", "default_user"] {
            self.mqtt.default_user = Some((entry.place.clone(), entry.value.clone()));
            return Ok(None);
        }
        match lenient::set(self, &words, &entry.value) {
            Ok(false) => {}
            Ok(true) => return Ok(entry.cut.then(|| format!("{key}: {CUT}"))),
            Err(reason) => return Ok(Some(format!("{key} has no effect: {reason}"))),
        }
        if let Some(said) = self.tls.apply(entry)? {
            return Ok(said.or_else(|| entry.cut.then(|| format!("{}: {CUT}", entry.key_text()))));
        }
        if let Some(warning) = self.definitions.apply(entry)? {
            return Ok(warning);
        }
        if let Some(said) = self.discovery.apply(entry)? {
            return Ok(said);
        }
        if let Some(said) = self.backends.apply(entry)? {
            return Ok(said.or_else(|| entry.cut.then(|| format!("{}: {CUT}", entry.key_text()))));
        }
        let is_known = self.set(&words, &entry.value).map_err(|expected| {
            // Errors are shown to many.
            let is_secret = ["pass", "secret"].iter().any(|word| key.contains(word));
            let written = if is_secret { key.clone() } else { format!("{key} = {}", entry.value) };
            ConfigError::new(entry.place.clone(), format!("{written}: {expected}"))
        })?;
        let remark = self.remark.take();
        if is_known {
            if let ["auth_mechanisms", _] = words.as_slice()
                && entry.value == Mechanism::External.name()
            {
                self.external = Some((entry.place.clone(), format!("{key} = {}", entry.value)));
            }
            return Ok(remark.or_else(|| entry.cut.then(|| CUT.to_owned())).map(|remark| format!("{key}: {remark}")));
        }
        if names::is_security_setting(&words) {
            let problem = format!("{key} is an unknown or unsupported security setting. Correct or remove it");
            return Err(ConfigError::new(entry.place.clone(), problem));
        }
        if let Some(reason) = unsupported::reason(&words) {
            return Ok(Some(format!("{key} has no effect: {reason}")));
        }
        let meant = match names::unknown(&words) {
            // Without the intended line, a pattern matches everything and a restriction does not apply.
            Unknown::OfRabbitMq | Unknown::Misspelt(None)
                if matches!(
                    words[..],
                    ["default_limits" | "default_policies" | "default_users" | "loopback_users", ..]
                ) =>
            {
                let problem = format!("unknown key {key}. Correct or remove it, and write a dot in a name as \\.");
                return Err(ConfigError::new(entry.place.clone(), problem));
            }
            Unknown::OfRabbitMq => return Ok(Some(format!("{key} has no effect: unknown or unsupported key"))),
            Unknown::Misspelt(None) => return Ok(Some(format!("{key} has no effect: unknown key"))),
            Unknown::Misspelt(Some(meant)) => meant,
        };
        let problem = format!("unknown key {key}. Did you mean {meant}?");
        match names::controls_access(meant) {
            // With the right name it may keep somebody out.
            true => Err(ConfigError::new(entry.place.clone(), problem)),
            false => Ok(Some(format!("{problem} The line has no effect"))),
        }
    }

    /// Forgets what was said of a list that is now said as a whole.
    pub(super) fn forget(&mut self, list: &str) {
        match list {
            "listeners.tcp" => {
                self.listeners.clear();
                self.no_listeners = false;
            }
            "auth_backends" => self.backends.forget_chain(),
            "default_users" | "default_limits" | "default_policies" => self.defaults.forget(list),
            "cluster_formation.classic_config.nodes" => self.peers.clear(),
            "vm_memory_high_watermark" => (self.memory_absolute, self.memory_relative) = (None, None),
            "disk_free_limit" => (self.disk_absolute, self.disk_relative) = (None, None),
            other => self.identity.forget(other),
        }
    }

    /// What keys ask for together that cannot be.
    ///
    /// # Errors
    /// What it is, and what to do.
    pub(super) fn check(&self) -> Result<(), String> {
        self.identity.check()
    }

    /// Sets one key; `false` if it is not known. Errors say what is expected.
    pub(super) fn set(&mut self, key: &[&str], value: &str) -> Result<bool, String> {
        let config = &mut self.config;
        match key {
            ["data_dir"] => config.data_dir = value.into(),
            ["accept_damage"] => config.accept_damage = boolean(value)?,
            ["cluster_name"] => value.clone_into(&mut config.cluster_name),
            ["cluster_tags", name] => _ = config.cluster_tags.insert((*name).to_owned(), value.to_owned()),
            ["listeners", "tcp"] if value == "none" => self.no_listeners = true,
            ["listeners", "tcp"] => {
                return Err("expected none, or a name after the key: listeners.tcp.default".to_owned());
            }
            ["listeners", "tcp", name] => {
                self.listeners.insert((*name).to_owned(), ListenAddress::parse(value)?);
            }
            ["heartbeat"] => {
                let seconds = at_most(value, "a number of seconds", u64::from(u16::MAX), &mut self.remark)?;
                config.heartbeat_s = seconds as u16;
            }
            ["frame_max"] if value == "0" => config.frame_max_bytes = MAX_FRAME_BYTES as u32,
            ["frame_max"] => config.frame_max_bytes = frame_size(value, MIN_FRAME_BYTES..=MAX_FRAME_BYTES)?,
            ["initial_frame_max"] => {
                config.initial_frame_max_bytes = frame_size(value, MIN_FRAME_BYTES..=MAX_INITIAL_FRAME_BYTES)?;
            }
            // 0 is RabbitMQ's word for as many as there are numbers.
            ["channel_max" | "max_channels_per_connection"] => {
                let channels = at_most(value, "a number of channels", u64::from(u16::MAX), &mut self.remark)?;
                config.channel_max = if channels == 0 { u16::MAX } else { channels as u16 };
            }
            ["handshake_timeout"] => {
                let milliseconds = match value {
                    "infinity" => {
                        self.remark = Some(format!("is limited to {MAX_HANDSHAKE_MS} ms (one hour)"));
                        MAX_HANDSHAKE_MS
                    }
                    _ => at_most(value, "infinity, or a number of milliseconds", MAX_HANDSHAKE_MS, &mut self.remark)?,
                };
                config.handshake_timeout = Duration::from_millis(milliseconds.max(1));
            }
            // As `advanced.config` and older guides turn it off.
            ["consumer_timeout"] if matches!(value, "infinity" | "undefined" | "false") => {
                config.consumer_timeout = Some(Duration::ZERO);
            }
            ["consumer_timeout"] => {
                let milliseconds: u64 = integer(value, "infinity, or a number of milliseconds", 0..=u64::MAX)?;
                let milliseconds = if milliseconds > MAX_CONSUMER_TIMEOUT_MS { 0 } else { milliseconds };
                config.consumer_timeout = Some(Duration::from_millis(milliseconds));
            }
            ["default_consumer_prefetch"] => {
                config.default_prefetch = integer(value, "a number of messages", 0..=u64::from(u16::MAX))?;
            }
            ["consumer_max_per_channel"] if value == "infinity" => config.consumers_per_channel = None,
            ["consumer_max_per_channel"] => {
                let max = integer(value, "infinity, or a number of consumers", 1..=u64::from(u32::MAX))?;
                config.consumers_per_channel = Some(max);
            }
            ["connection_rate"] if value == "infinity" => config.connections_per_second = None,
            ["connection_rate"] => {
                let per_second = integer(value, "infinity, or a number of connections per second", 1..=MAX_RATE)?;
                config.connections_per_second = NonZero::new(per_second);
            }
            ["default_users" | "default_limits" | "default_policies", ..] => return self.defaults.set(key, value),
            ["connection_max" | "max_connections"] => config.limits.connections = limit(value, "connections")?,
            ["channel_max_per_node"] => config.limits.channels = limit(value, "channels")?,
            ["vhost_max"] => config.limits.vhosts = limit(value, "virtual hosts")?,
            ["cluster_exchange_limit"] => config.limits.exchanges = limit(value, "exchanges")?,
            ["cluster_queue_limit"] => config.limits.queues = limit(value, "queues")?,
            ["default_queue_type"] => {
                // RabbitMQ's modules are names of the types, too.
                let name = value.strip_prefix("rabbit_").and_then(|name| name.strip_suffix("_queue")).unwrap_or(value);
                let kind = QueueKind::from_name(name.as_bytes()).filter(|kind| *kind != QueueKind::Stream);
                config.default_queue_type = Some(kind.ok_or("expected classic or quorum")?);
            }
            ["deprecated_features", "permit", "amqp_address_v1"] => {
                config.permits_amqp_address_v1 = boolean(value)?;
            }
            ["max_message_size"] => config.max_message_bytes = size(value, 1..=MAX_MESSAGE_BYTES)?,
            ["vm_memory_high_watermark", "relative"] => self.memory_relative = Some(ratio(value)?),
            ["vm_memory_high_watermark", "absolute"] => self.memory_absolute = Some(size(value, 0..=u64::MAX)?),
            ["total_memory_available_override_value"] => {
                config.total_memory_bytes = Some(size(value, 1..=u64::MAX)?);
            }
            ["body_budget", "relative"] => self.bodies_relative = Some(ratio(value)?),
            ["body_budget", "absolute"] => self.bodies_absolute = Some(size(value, 0..=u64::MAX)?),
            ["message_log", "file_size"] => {
                config.log_file_bytes = size(value, MIN_LOG_FILE_BYTES..=MAX_LOG_FILE_BYTES)?
            }
            ["message_log", "budget"] => config.log_budget_bytes = size(value, 0..=u64::MAX)?,
            ["catch_up", "max_rate"] => config.integrity.catch_up_bytes_per_second = size(value, 0..=u64::MAX)?,
            ["scrub", "max_rate"] => config.integrity.scrub_bytes_per_second = size(value, 0..=u64::MAX)?,
            ["scrub", "interval"] => {
                let milliseconds = integer(value, "a number of milliseconds", 0..=u64::from(u32::MAX))?;
                config.integrity.scrub_interval = Duration::from_millis(milliseconds);
            }
            ["classic_queue", "deliver_before_sync"] => config.deliver_before_sync = boolean(value)?,
            ["message_log", "direct_io"] => config.log_direct_io = boolean(value)?,
            ["message_log", "max_write_rate"] => {
                config.log_write_rate = size(value, 0..=u64::MAX)?;
                if (1..MIN_WRITE_RATE).contains(&config.log_write_rate) {
                    return Err(format!("expected 0, or at least {MIN_WRITE_RATE} bytes per second"));
                }
            }
            ["message_log", "sync_delay"] => {
                let milliseconds = integer(value, "a number of milliseconds", 0..=MAX_SYNC_DELAY_MS)?;
                config.sync_delay = Duration::from_millis(milliseconds);
            }
            ["disk_free_limit", "relative"] => self.disk_relative = Some(ratio(value)?),
            ["disk_free_limit", "absolute"] => self.disk_absolute = Some(size(value, 0..=u64::MAX)?),
            ["product", "name"] => value.clone_into(&mut config.product_name),
            ["product", "version"] => value.clone_into(&mut config.product_version),
            ["log", rest @ ..] => return self.log.set(rest, value),
            ["distribution", "listener", "interface"] => {
                self.distribution.interface = Some(value.parse().map_err(|_| "expected an IP address".to_owned())?);
            }
            ["cluster_formation" | "cluster", ..] => return self.set_cluster(key, value),
            // RabbitMQ's three names for the same, in the order in which they came up.
            ["management", "load_definitions"] | ["load_definitions"] | ["definitions", "local", "path"] => {
                config.load_definitions = (value != "none").then(|| value.into());
            }
            ["definitions", "skip_if_unchanged"] => config.skip_unchanged_definitions = boolean(value)?,
            ["management", rest @ ..] => return self.set_management(rest, value),
            ["web_amqp", rest @ ..] => return self.web_amqp.set(rest, value),
            ["web_stomp", rest @ ..] => return Ok(self.web_stomp.set(rest, value)? || config.stomp.set(key, value)?),
            ["stomp", rest @ ..] => return Ok(self.stomp_listeners.set(rest, value)? || config.stomp.set(key, value)?),
            ["prometheus", "tcp", rest @ ..] => return self.prometheus.set(rest, value),
            ["prometheus", "authentication", "enabled"] => config.prometheus.needs_login = boolean(value)?,
            ["prometheus", "path"] => config.prometheus.path = path(value)?,
            ["stream", rest @ ..] => return self.stream.set(rest, value),
            ["web_mqtt", rest @ ..] => return self.web_mqtt.set(rest, value),
            ["mqtt", rest @ ..] => return Ok(self.mqtt.set(rest, value)? || self.mqtt_listeners.set(rest, value)?),
            ["proxy_protocol"] => config.proxy_protocol = boolean(value)?,
            ["prometheus", "return_per_object_metrics"] => config.prometheus.per_object = boolean(value)?,
            ["quorum_queue", "initial_cluster_size"]
            | ["quorum_queue", "continuous_membership_reconciliation", "target_group_size"] => {
                let replicas: usize = integer(value, "a number of nodes", 1..=MAX_REPLICAS)?;
                config.placement.voters = Some(replicas.max(MIN_REPLICAS));
            }
            ["quorum_queue", "member_placement_tag"] => config.placement.zone_tag = Some(node_tag(value)?),
            ["node_tags"] if value == "none" => config.placement.tags.clear(),
            ["node_tags", name] => {
                let tags = &mut config.placement.tags;
                tags.insert(node_tag(name)?, node_tag(value)?);
                if tags.len() > MAX_NODE_TAGS {
                    return Err(format!("a node can have at most {MAX_NODE_TAGS} tags"));
                }
            }
            ["queue_leader_locator" | "queue_master_locator"] => {
                config.leader_locator =
                    Some(LeaderLocator::from_name(value).ok_or("expected client-local or balanced")?);
            }
            _ => return self.set_client_behaviour(key, value),
        }
        Ok(true)
    }

    /// The keys about client sockets, declarations and published messages.
    fn set_client_behaviour(&mut self, key: &[&str], value: &str) -> Result<bool, String> {
        let config = &mut self.config;
        match key {
            ["tcp_listen_options", rest @ ..] => return config.socket_options.set(rest, value),
            ["session_max_per_connection"] => {
                let sessions = at_most(value, "a number of sessions", MAX_SESSIONS, &mut self.remark)?;
                config.amqp10_limits.sessions = sessions.max(1) as u16;
            }
            ["link_max_per_session"] => {
                let links = at_most(value, "a number of links", u64::from(u32::MAX), &mut self.remark)?;
                config.amqp10_limits.links = links.max(1) as u32;
            }
            ["quorum_queue", "property_equivalence", "relaxed_checks_on_redeclaration"] => {
                config.relaxed_redeclaration = boolean(value)?;
            }
            // `advanced.config` has no third level.
            ["message_interceptors", "incoming", name, rest @ ..] if rest.is_empty() || rest == ["overwrite"] => {
                match *name {
                    "set_header_timestamp" => config.interceptors.timestamp = Some(boolean(value)?),
                    "set_header_routing_node" => config.interceptors.routing_node = Some(boolean(value)?),
                    _ => return Ok(false),
                }
            }
            [client @ ("amqp_client" | "amqp10_client"), "ssl_options", option @ ..] => {
                let defaults = &mut config.link_tls;
                let tls = if *client == "amqp_client" { &mut defaults.amqp091 } else { &mut defaults.amqp10 };
                // RabbitMQ translates `none` to `disable` only for these two clients.
                let value = if matches!((option, value), (["sni"], "none")) { "disable" } else { value };
                let Some(remark) = client_tls::set_leniently(tls, option, value)? else { return Ok(false) };
                self.remark = remark;
            }
            _ => return self.identity.set(config, key, value),
        }
        Ok(true)
    }

    /// The keys about the management HTTP API, without their first word.
    fn set_management(&mut self, key: &[&str], value: &str) -> Result<bool, String> {
        let management = &mut self.config.management;
        match key {
            // The second name is that of older releases.
            ["tcp" | "listener", rest @ ..] => return self.management.set(rest, value),
            ["path_prefix"] => {
                management.path_prefix = path(value)?;
            }
            ["http", "max_body_size"] => management.max_body_bytes = size(value, 1..=MAX_HTTP_BODY_BYTES)?,
            ["disable_stats"] => management.disable_stats = boolean(value)?,
            ["rates_mode"] => {
                management.rates_mode =
                    broker::RatesMode::from_name(value).ok_or("expected none, basic or detailed")?;
            }
            ["disable_basic_auth"] => management.wants_tokens = boolean(value)?,
            ["login_session_timeout"] => {
                management.login_minutes = integer(value, "a number of minutes", 1..=MAX_LOGIN_MINUTES)?;
            }
            ["cors", "allow_origins"] if value == "none" => self.allow_origins.clear(),
            ["cors", "allow_origins", number] => {
                self.allow_origins.insert((*number).to_owned(), value.trim_end_matches('/').to_owned());
            }
            ["cors", "max_age"] => {
                let seconds = integer(value, "a number of seconds", 0..=MAX_CORS_AGE_S)?;
                management.max_age = Some(Duration::from_secs(seconds));
            }
            ["restrictions", "operator_policy_changes", "disabled"] => {
                management.allows_operator_policy_changes = !boolean(value)?;
            }
            ["restrictions", "quorum_queue_replica_operations", "disabled"] => {
                management.allows_replica_operations = !boolean(value)?;
            }
            ["require_auth_for_api_reference"] => management.serves_reference = !boolean(value)?,
            _ => {
                let Some(name) = response_header(key) else { return self.sign_in.set(key, value) };
                management.response_headers.insert(name, header_value(value)?);
            }
        }
        Ok(true)
    }

    /// The keys about other nodes.
    fn set_cluster(&mut self, key: &[&str], value: &str) -> Result<bool, String> {
        let cluster = &mut self.config.cluster;
        match key {
            ["cluster_formation", "classic_config", "nodes", number] => {
                self.peers.insert((*number).to_owned(), parse_peer(value)?);
            }
            ["cluster", "listen"] => {
                cluster.listen = value.parse().map_err(|_| "expected an address and a port".to_owned())?;
                cluster.has_explicit_address = true;
            }
            ["cluster", "ssl_options", "verify" | "fail_if_no_peer_cert" | "versions", ..] => {
                self.remark = Some("has no effect: nodes always use TLS 1.3 and verify each other".to_owned());
            }
            ["cluster", "ssl_options", "cacertfile"] => cluster.tls.authority = Some(value.into()),
            ["cluster", "ssl_options", "certfile"] => cluster.tls.certificate = Some(value.into()),
            ["cluster", "ssl_options", "keyfile"] => cluster.tls.key = Some(value.into()),
            ["cluster", "secret_file"] => cluster.secret_file = Some(value.into()),
            ["cluster", "election_timeout"] => {
                cluster.election_timeout_ms = integer(value, "a number of milliseconds", ELECTION_MS)?;
            }
            ["cluster", "formation_delay"] => {
                cluster.formation_delay_ms = integer(value, "a number of milliseconds", FORMATION_DELAY_MS)?;
            }
            ["cluster", "full_restart_timeout"] => {
                cluster.full_restart_timeout_ms = integer(value, "a number of milliseconds", FULL_RESTART_MS)?;
            }
            ["cluster", "replication_factor"] => {
                let factor = integer(value, "a number of nodes", MIN_REPLICAS as u64..=MAX_REPLICAS)?;
                self.config.placement.replication_factor = Some(factor);
            }
            ["cluster", "shards"] => self.config.placement.shards = Some(integer(value, "a number of shards", SHARDS)?),
            ["cluster", "replace_after"] => {
                self.config.placement.replace_after_ms =
                    Some(integer(value, "a number of milliseconds", REPLACE_AFTER_MS)?);
            }
            ["cluster", "standby"] => cluster.is_standby = boolean(value)?,
            ["cluster", "lost_after"] => {
                cluster.lost_after_ms = integer(value, "a number of milliseconds", LOST_AFTER_MS)?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Whether the peers come from `cluster_formation.classic_config.nodes`.
    pub(super) fn has_node_list(&self) -> bool {
        self.peers.len() > 1
    }

    /// Takes these nodes in place of all that the files say.
    pub(super) fn replace_peers(&mut self, peers: Vec<(String, String)>) {
        self.peers.clear();
        self.config.cluster.peers = peers;
    }

    /// The command line names these addresses.
    pub(super) fn name_listeners(&mut self, addresses: Vec<ListenAddress>) {
        self.named_listener = addresses.first().copied();
        self.replace_listeners(addresses);
    }

    /// Takes these addresses in place of all that the files say.
    pub(super) fn replace_listeners(&mut self, addresses: Vec<ListenAddress>) {
        self.config.listeners = addresses;
        self.listeners.clear();
        self.no_listeners = false;
    }

    /// Decides what keys decide together.
    pub(super) fn finish(mut self, warnings: &mut Vec<Warning>) -> Config {
        let mut config = self.config;
        config.management.at = self.management.address(MANAGEMENT_PORT, self.named_listener);
        config.prometheus.at = self.prometheus.address(PROMETHEUS_PORT, self.named_listener);
        let is_on = self.web_amqp.has_keys;
        config.web_amqp = self.web_amqp.finish(WEB_AMQP_PORT, self.named_listener);
        config.web_amqp.is_on = is_on;
        config.web_amqp.proxy_protocol |= config.proxy_protocol;
        config.web_stomp = self.web_stomp.finish(WEB_STOMP_PORT, self.named_listener);
        config.web_mqtt = self.web_mqtt.finish(WEB_MQTT_PORT, self.named_listener);
        config.stomp_listeners = self.stomp_listeners.finish(STOMP_PORT, self.named_listener);
        config.mqtt_listeners = self.mqtt_listeners.finish(MQTT_PORT, self.named_listener);
        let implicit_user = (!self.identity.sets_anonymous_user()).then_some(config.logins.anonymous.0.as_str());
        warnings.extend(self.mqtt.restrict_anonymous(implicit_user));
        config.mqtt_settings = self.mqtt.finish();
        config.stream = self.stream.finish(self.named_listener);
        config.management.disable_stats |= self.disables_collector;
        config.management.allow_origins = self.allow_origins.into_values().collect();
        if self.no_listeners {
            config.listeners = Vec::new();
        } else if !self.listeners.is_empty() {
            config.listeners = self.listeners.into_values().collect();
        }
        config.vhost_defaults = self.defaults.finish();
        self.identity.finish(&mut config);
        // Of the two forms RabbitMQ takes the absolute one, wherever it stands.
        match (self.memory_absolute, self.memory_relative) {
            (Some(bytes), _) => config.memory_watermark = Watermark::Absolute(bytes),
            (None, Some(ratio)) => config.memory_watermark = Watermark::Relative(ratio),
            (None, None) => {}
        }
        match (self.bodies_absolute, self.bodies_relative) {
            (Some(bytes), _) => config.body_budget = Some(Watermark::Absolute(bytes)),
            (None, Some(ratio)) => config.body_budget = Some(Watermark::Relative(ratio)),
            (None, None) => {}
        }
        match (self.disk_absolute, self.disk_relative) {
            (Some(bytes), _) => config.disk_free_limit = DiskLimit::Absolute(bytes),
            (None, Some(ratio)) => config.disk_free_limit = DiskLimit::Relative(ratio),
            (None, None) => {}
        }
        if !config.node_name.contains('@') {
            config.node_name = format!("{}@{}", config.node_name, short_host_name());
        }
        if let Some((directory, is_of_all)) = self.rabbitmqs_data
            && config.data_dir == Path::new(DATA_DIR)
            // Data that is there stays where it is.
            && !config.data_dir.is_dir()
        {
            let own = if is_of_all { directory.join(&config.node_name) } else { directory };
            // Beside RabbitMQ's files, which stay what they are: so there is a way back.
            config.data_dir = own.join("warrenmq");
        }
        // Fails only where there is no current directory; then the path stays as it is, and creating it tells why.
        config.data_dir = std::path::absolute(&config.data_dir).unwrap_or(config.data_dir);
        if config.cluster_name.is_empty() {
            config.cluster_name.clone_from(&config.node_name);
        }
        if !self.peers.is_empty() {
            config.cluster.peers = self.peers.into_values().collect();
        }
        let mut log = self.log;
        if let Some(directory) = self.log_base.filter(|_| !log.decides_file) {
            log.file = Some(directory.join(format!("{}.log", config.node_name)));
        }
        warnings.extend(log.apply_root(&config.data_dir));
        config.log = log.finish(&config.data_dir);
        let first = &config.first_start;
        if self.names_user && first.password == "guest" && !config.imports_definitions() {
            let text = format!(
                "the default user, {}, has the well-known password guest; set RABBITMQ_DEFAULT_PASS",
                first.user
            );
            warnings.push(ConfigError::new(Place::Environment("RABBITMQ_DEFAULT_USER".to_owned()), text));
        }
        config
    }
}

/// The response header that a `management.*` key sets. The single words are the names in `advanced.config`.
fn response_header(key: &[&str]) -> Option<&'static str> {
    match key {
        ["hsts", "policy"] | ["strict_transport_security"] => Some("strict-transport-security"),
        ["csp", "policy"] | ["content_security_policy"] => Some("content-security-policy"),
        ["headers", "content_type_options"] => Some("x-content-type-options"),
        ["headers", "frame_options"] => Some("x-frame-options"),
        ["headers", "referrer_policy"] => Some("referrer-policy"),
        ["headers", "xss_protection"] => Some("x-xss-protection"),
        _ => None,
    }
}

pub(super) fn header_value(value: &str) -> Result<String, String> {
    if !value.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        return Err("expected a header value of printable ASCII characters".to_owned());
    }
    Ok(value.to_owned())
}

/// A path, which begins with a slash and ends without, or is empty.
pub(super) fn path(value: &str) -> Result<String, String> {
    let path = value.trim_matches('/');
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-._~".contains(c);
    if !path.chars().all(is_plain) {
        return Err("expected a path of letters, digits and -._~".to_owned());
    }
    Ok(if path.is_empty() { String::new() } else { format!("/{path}") })
}

/// `infinity`, or how many of something there may be.
fn limit(value: &str, what: &str) -> Result<Option<u64>, String> {
    if value == "infinity" {
        return Ok(None);
    }
    integer(value, &format!("infinity, or a number of {what}"), 0..=u64::MAX).map(Some)
}

/// The name or the value of a node tag.
fn node_tag(text: &str) -> Result<String, String> {
    if text.is_empty() || text.len() > MAX_NODE_TAG_BYTES || text.contains(char::is_control) {
        return Err(format!("expected 1 to {MAX_NODE_TAG_BYTES} bytes without control characters"));
    }
    Ok(text.to_owned())
}
