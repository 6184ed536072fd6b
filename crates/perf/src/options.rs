//! The command line of the load tool. Options that PerfTest has, too, have its names.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use amqp::{AMQPValue, FieldTable};
use clap::{Args, Subcommand};

use crate::link::LinkOptions;
use crate::message::STAMP_BYTES;
use crate::mqtt_load::MqttArgs;
use crate::stream_protocol::StreamArgs;
use crate::uri::Uri;

/// Largest body, in bytes: RabbitMQ's limit.
const MAX_BODY_BYTES: usize = 512 << 20;

/// `warrenmq perf`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct PerfArgs {
    #[command(subcommand)]
    pub(crate) mode: Option<Mode>,
    #[command(flatten)]
    pub(crate) load: LoadArgs,
}

/// What is measured.
#[derive(Debug, Subcommand)]
pub(crate) enum Mode {
    /// Publish and consume, and check that no message is lost (the default mode)
    Load(Box<LoadArgs>),
    /// Measure RPC round trips with direct reply-to
    Rpc(RpcArgs),
    /// Repeatedly open and close a connection and a channel
    Churn(ChurnArgs),
    /// Declare many queues
    QueueChurn(QueueChurnArgs),
    /// Open many connections and keep them idle
    Idle(IdleArgs),
    /// Publish to and consume from a stream over the stream protocol
    Stream(Box<StreamArgs>),
    /// Publish and subscribe over MQTT 3.1.1
    Mqtt(Box<MqttArgs>),
}

/// Where the broker is, and how results are printed.
#[derive(Debug, Clone, Args)]
pub(crate) struct CommonArgs {
    /// Broker URI: amqp://USER:PASSWORD@HOST:PORT/VHOST or HOST:PORT. amqps:// uses TLS without certificate
    /// verification. Comma-separated URIs are used round-robin
    #[arg(
        long = "uri",
        visible_alias = "uris",
        value_name = "URI",
        value_delimiter = ',',
        default_value = "amqp://127.0.0.1:5672"
    )]
    pub(crate) uris: Vec<Uri>,
    /// How long to retry connecting, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 0.0, value_parser = seconds)]
    pub(crate) connect_timeout: f64,
    /// Requested heartbeat timeout in seconds; 0 disables heartbeats
    #[arg(long, short = 'b', value_name = "SECONDS", default_value_t = 0)]
    pub(crate) heartbeat: u16,
    /// Requested maximum frame size in bytes; 0 accepts the broker's value
    #[arg(long, short = 'M', value_name = "BYTES", default_value_t = 0)]
    pub(crate) framemax: u32,
    /// Broker process IDs whose CPU time, memory and disk writes are reported
    #[arg(long, value_name = "PID", value_delimiter = ',')]
    pub(crate) server_pid: Vec<u32>,
    /// Print one line of JSON on standard output instead of a summary
    #[arg(long)]
    pub(crate) json: bool,
    /// Also write the result to this file as an HTML page with charts
    #[arg(long, value_name = "FILE")]
    pub(crate) html: Option<PathBuf>,
    /// Label to include in the result
    #[arg(long, short = 'd', visible_alias = "id", value_name = "TEXT", default_value = "")]
    pub(crate) label: String,
    /// Seconds between progress lines on standard error; 0 disables them
    #[arg(long, short = 'i', value_name = "SECONDS", default_value_t = 1.0, value_parser = seconds)]
    pub(crate) interval: f64,
    /// Worker threads of this tool [default: half of the CPU cores]
    #[arg(long, value_name = "N")]
    pub(crate) threads: Option<usize>,
}

impl CommonArgs {
    pub(crate) fn link_options(&self) -> LinkOptions {
        LinkOptions {
            heartbeat_s: self.heartbeat,
            frame_max: self.framemax,
            connect_timeout: Duration::from_secs_f64(self.connect_timeout),
        }
    }

    /// The broker of the client with this number.
    pub(crate) fn uri(&self, client: usize) -> &Uri {
        &self.uris[client % self.uris.len()]
    }
}

/// How queues are declared.
#[derive(Debug, Clone, Args)]
pub(crate) struct QueueArgs {
    /// Declare durable queues
    #[arg(long)]
    pub(crate) durable: bool,
    /// Declare auto-delete queues
    #[arg(long, short = 'a')]
    pub(crate) auto_delete: bool,
    /// Queue type: classic, quorum or stream
    #[arg(long, value_name = "TYPE")]
    pub(crate) queue_type: Option<String>,
    /// Durable quorum queues: short for --durable --queue-type quorum
    #[arg(long)]
    pub(crate) quorum_queue: bool,
    /// Queue arguments; numbers and booleans are sent with their own types
    #[arg(long, visible_alias = "queue-arg", value_name = "KEY=VALUE", value_delimiter = ',', value_parser = argument)]
    pub(crate) queue_args: Vec<(String, AMQPValue)>,
}

impl QueueArgs {
    pub(crate) fn is_durable(&self) -> bool {
        self.durable || self.quorum_queue
    }

    pub(crate) fn arguments(&self) -> FieldTable {
        let mut table = FieldTable::default();
        let queue_type = if self.quorum_queue { Some("quorum") } else { self.queue_type.as_deref() };
        if let Some(queue_type) = queue_type {
            table.insert("x-queue-type".into(), AMQPValue::LongString(queue_type.into()));
        }
        for (key, value) in &self.queue_args {
            table.insert(key.as_str().into(), value.clone());
        }
        table
    }
}

/// Publish and consume.
#[derive(Debug, Clone, Args)]
pub(crate) struct LoadArgs {
    #[command(flatten)]
    pub(crate) common: CommonArgs,
    #[command(flatten)]
    pub(crate) queue_args: QueueArgs,
    /// Protocol of publishers and consumers. Queues and exchanges are always declared over AMQP 0-9-1
    #[arg(long, value_name = "PROTOCOL", default_value = "amqp091")]
    pub(crate) protocol: Protocol,
    /// Publishing connections per queue, or in total if every message is routed to all queues
    #[arg(long, short = 'x', value_name = "N", default_value_t = 1)]
    pub(crate) producers: usize,
    /// Consuming connections per queue
    #[arg(long, short = 'y', value_name = "N", default_value_t = 1)]
    pub(crate) consumers: usize,
    /// Channels per publishing connection, each with one publisher
    #[arg(long, short = 'X', value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) producer_channel_count: u16,
    /// Channels per consuming connection, each with one consumer
    #[arg(long, short = 'Y', value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) consumer_channel_count: u16,
    /// Name of the queue [default: perf-RUN, deleted afterwards]
    #[arg(long, short = 'u', value_name = "NAME", conflicts_with = "queue_pattern")]
    pub(crate) queue: Option<String>,
    /// Number of queues
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(crate) queues: usize,
    /// Queue name pattern; %d or %i is replaced by the queue number
    #[arg(long, value_name = "PATTERN")]
    pub(crate) queue_pattern: Option<String>,
    /// Number of the first queue
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(crate) queue_pattern_from: usize,
    /// Number of the last queue; overrides --queues
    #[arg(long, value_name = "N")]
    pub(crate) queue_pattern_to: Option<usize>,
    /// Publish to an exchange of this type, to which all queues are bound [default: the default exchange]
    #[arg(long = "type", short = 't', value_name = "TYPE")]
    pub(crate) exchange_type: Option<String>,
    /// Short for --type fanout
    #[arg(long, conflicts_with = "exchange_type")]
    pub(crate) fanout: bool,
    /// Name of the exchange [default: perf.TYPE, deleted afterwards]
    #[arg(long, short = 'e', value_name = "NAME")]
    pub(crate) exchange: Option<String>,
    /// Routing key of all messages and bindings [default: each queue's name]
    #[arg(long, short = 'k', value_name = "KEY")]
    pub(crate) routing_key: Option<String>,
    /// Use existing queues and exchanges; do not declare or bind
    #[arg(long, short = 'p')]
    pub(crate) predeclared: bool,
    /// Purge the queues before the run
    #[arg(long)]
    pub(crate) purge: bool,
    /// Delete the queues after the run, including named ones
    #[arg(long)]
    pub(crate) delete: bool,
    /// Prefetch count per consumer; 0 for no limit
    #[arg(long, short = 'q', value_name = "N", default_value_t = 0)]
    pub(crate) qos: u16,
    /// Use automatic acknowledgement
    #[arg(long)]
    pub(crate) autoack: bool,
    /// Acknowledge every N deliveries with one multiple ack
    #[arg(long, short = 'A', value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) multi_ack_every: u32,
    /// Hold deliveries unacknowledged, up to the prefetch count, until the end of the run
    #[arg(long, conflicts_with_all = ["autoack", "multi_ack_every"])]
    pub(crate) hold: bool,
    /// Enable publisher confirms, with at most N unconfirmed messages
    #[arg(long, short = 'c', value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) confirm: Option<u32>,
    /// Message flags: persistent, mandatory
    #[arg(long, short = 'f', value_name = "FLAG", value_delimiter = ',')]
    pub(crate) flag: Vec<Flag>,
    /// Cycle through message priorities 0 to N - 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    pub(crate) priorities: Option<u8>,
    #[command(flatten)]
    pub(crate) amount: AmountArgs,
}

/// What clients of a run speak.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Protocol {
    /// AMQP 0-9-1
    Amqp091,
    /// AMQP 1.0: outcomes serve as confirms, and link credit as the prefetch count
    Amqp10,
}

/// Flags of a message, as PerfTest names them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Flag {
    /// Delivery mode 2
    Persistent,
    /// Return unroutable messages
    Mandatory,
}

/// An exchange of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Exchange {
    pub(crate) name: String,
    pub(crate) kind: String,
    /// The key of all, if they have the same.
    pub(crate) key: Option<String>,
}

impl Exchange {
    /// Whether every queue gets every message.
    pub(crate) fn reaches_all(&self) -> bool {
        self.key.is_some() || matches!(self.kind.as_str(), "fanout" | "headers")
    }
}

/// How much is published and consumed, whatever clients speak.
#[derive(Debug, Clone, Args)]
pub(crate) struct AmountArgs {
    /// Body size in bytes, at least 16, or FROM-TO for uniformly distributed sizes
    #[arg(long, short = 's', value_name = "BYTES", default_value = "16", value_parser = sizes)]
    pub(crate) size: RangeInclusive<usize>,
    /// Messages per second per publisher [default: unlimited]
    #[arg(long, short = 'r', value_name = "RATE", value_parser = rate)]
    pub(crate) rate: Option<f64>,
    /// Messages per publisher [default: publish until --time]
    #[arg(long, short = 'C', value_name = "N")]
    pub(crate) pmessages: Option<u64>,
    /// Stop each consumer after this many messages
    #[arg(long, short = 'D', value_name = "N")]
    pub(crate) cmessages: Option<u64>,
    /// Publishing duration in seconds [default: 10 unless --pmessages is set]
    #[arg(long, short = 'z', value_name = "SECONDS", value_parser = seconds)]
    pub(crate) time: Option<f64>,
    /// Count missing messages as lost after this many seconds without a delivery
    #[arg(long, value_name = "SECONDS", default_value_t = 10.0, value_parser = seconds)]
    pub(crate) drain_timeout: f64,
    /// Run ID stamped on messages; consumers count only matching ones. Use the same ID for separate publisher and
    /// consumer processes
    #[arg(long, value_name = "N")]
    pub(crate) run_id: Option<u16>,
}

impl LoadArgs {
    /// Where is published to, unless it is the default exchange.
    pub(crate) fn exchange(&self) -> Option<Exchange> {
        let asked = self.exchange.is_some() || self.routing_key.is_some();
        let kind = if self.fanout { Some("fanout") } else { self.exchange_type.as_deref() };
        let kind = kind.or_else(|| asked.then_some("direct"))?.to_owned();
        let name = self.exchange.clone().unwrap_or_else(|| format!("perf.{kind}"));
        Some(Exchange { name, kind, key: self.routing_key.clone() })
    }

    /// Names of all queues.
    pub(crate) fn queue_names(&self, run: u16) -> Vec<String> {
        let first = self.queue_pattern_from;
        let last = self.queue_pattern_to.unwrap_or(first + self.queues - 1);
        if let Some(pattern) = &self.queue_pattern {
            return (first..=last)
                .map(|n| pattern.replace("%d", &n.to_string()).replace("%i", &n.to_string()))
                .collect();
        }
        let base = self.queue.clone().unwrap_or_else(|| format!("perf-{run}"));
        if first == last { vec![base] } else { (first..=last).map(|n| format!("{base}-{n}")).collect() }
    }

    /// What options mean together.
    ///
    /// # Errors
    /// In words, for combinations that cannot work.
    pub(crate) fn check(&self) -> Result<(), String> {
        let last = self.queue_pattern_to.unwrap_or(self.queue_pattern_from + self.queues.max(1) - 1);
        if self.queues == 0 || last < self.queue_pattern_from {
            return Err(
                "the queue range is empty; check --queues, --queue-pattern-from and --queue-pattern-to".to_owned()
            );
        }
        let many = last > self.queue_pattern_from;
        if many && self.queue_pattern.as_deref().is_some_and(|p| !p.contains("%d") && !p.contains("%i")) {
            return Err("--queue-pattern must contain %d or %i as a placeholder for the queue number".to_owned());
        }
        if self.protocol == Protocol::Amqp10
            && (self.producer_channel_count > 1 || self.consumer_channel_count > 1 || self.priorities.is_some())
        {
            return Err(
                "--protocol amqp10 supports only one session per connection, and does not support --priorities"
                    .to_owned(),
            );
        }
        // The highest run number gives the longest generated names.
        let exchange = self.exchange().into_iter().flat_map(|it| [it.name, it.kind].into_iter().chain(it.key));
        let mut names = self.queue_names(u16::MAX).into_iter().chain(exchange);
        names.try_for_each(|name| amqp::Name::check(&name)).map_err(|error| error.to_string())?;
        let queues = last - self.queue_pattern_from + 1;
        let reaches_all = self.exchange().is_some_and(|exchange| exchange.reaches_all());
        let connections = if reaches_all { Some(self.producers) } else { self.producers.checked_mul(queues) };
        let publishers = connections.and_then(|n| n.checked_mul(usize::from(self.producer_channel_count)));
        if publishers.is_none_or(|n| n > usize::from(u16::MAX)) {
            return Err("at most 65,535 publishers are supported".to_owned());
        }
        if self.qos > 0 && !self.hold && !self.autoack && self.multi_ack_every > u32::from(self.qos) {
            return Err("--multi-ack-every must not exceed --qos, or no acknowledgement would ever be sent".to_owned());
        }
        Ok(())
    }
}

/// Requests and answers.
#[derive(Debug, Args)]
pub(crate) struct RpcArgs {
    #[command(flatten)]
    pub(crate) common: CommonArgs,
    /// Number of clients, each with one outstanding request
    #[arg(long, short = 'x', visible_alias = "producers", value_name = "N", default_value_t = 1)]
    pub(crate) clients: usize,
    /// Number of servers, all consuming from one queue
    #[arg(long, short = 'y', visible_alias = "consumers", value_name = "N", default_value_t = 1)]
    pub(crate) servers: usize,
    /// Duration in seconds
    #[arg(long, short = 'z', value_name = "SECONDS", default_value_t = 10.0, value_parser = seconds)]
    pub(crate) time: f64,
    /// Request and response size in bytes, at least 16
    #[arg(long, short = 's', value_name = "BYTES", default_value = "16", value_parser = sizes)]
    pub(crate) size: RangeInclusive<usize>,
}

/// Connections that come and go.
#[derive(Debug, Args)]
pub(crate) struct ChurnArgs {
    #[command(flatten)]
    pub(crate) common: CommonArgs,
    /// Number of concurrent clients
    #[arg(long, short = 'x', value_name = "N", default_value_t = 1)]
    pub(crate) clients: usize,
    /// Duration in seconds
    #[arg(long, short = 'z', value_name = "SECONDS", default_value_t = 10.0, value_parser = seconds)]
    pub(crate) time: f64,
}

/// Queues that are declared, and deleted again.
#[derive(Debug, Args)]
pub(crate) struct QueueChurnArgs {
    #[command(flatten)]
    pub(crate) common: CommonArgs,
    #[command(flatten)]
    pub(crate) queue_args: QueueArgs,
    /// Number of queues
    #[arg(long, value_name = "N", default_value_t = 1000)]
    pub(crate) queues: usize,
    /// Number of declaring connections
    #[arg(long, short = 'x', value_name = "N", default_value_t = 1)]
    pub(crate) clients: usize,
    /// Queue name pattern; %d or %i is replaced by the queue number
    #[arg(long, value_name = "PATTERN", default_value = "perf-churn-%d")]
    pub(crate) queue_pattern: String,
    /// Keep the queues instead of deleting them
    #[arg(long, conflicts_with = "only_delete")]
    pub(crate) keep: bool,
    /// Delete the queues without declaring them first
    #[arg(long)]
    pub(crate) only_delete: bool,
}

/// Connections that do nothing.
#[derive(Debug, Args)]
pub(crate) struct IdleArgs {
    #[command(flatten)]
    pub(crate) common: CommonArgs,
    /// Number of connections, each with one channel
    #[arg(long, value_name = "N", default_value_t = 1000)]
    pub(crate) connections: usize,
    /// Number of connections to open concurrently
    #[arg(long, short = 'x', value_name = "N", default_value_t = 20)]
    pub(crate) clients: usize,
    /// How long to keep the connections open, in seconds
    #[arg(long, short = 'z', value_name = "SECONDS", default_value_t = 5.0, value_parser = seconds)]
    pub(crate) time: f64,
}

/// A time that a clock can be set to; a day is longer than any run.
fn seconds(text: &str) -> Result<f64, String> {
    let number: f64 = text.parse().map_err(|_| "not a number of seconds".to_owned())?;
    if (0.0..=86_400.0).contains(&number) { Ok(number) } else { Err("expected 0 to 86400 seconds".to_owned()) }
}

fn rate(text: &str) -> Result<f64, String> {
    let number: f64 = text.parse().map_err(|_| "not a number".to_owned())?;
    if number > 0.0 && number.is_finite() { Ok(number) } else { Err("expected a number above 0".to_owned()) }
}

fn sizes(text: &str) -> Result<RangeInclusive<usize>, String> {
    let number = |text: &str| text.parse::<usize>().map_err(|_| format!("{text}: not a number of bytes"));
    let (least, most) = match text.split_once('-') {
        Some((least, most)) => (number(least)?, number(most)?),
        None => (number(text)?, number(text)?),
    };
    if least < STAMP_BYTES || most < least || most > MAX_BODY_BYTES {
        return Err(format!("expected {STAMP_BYTES} to {MAX_BODY_BYTES} bytes"));
    }
    Ok(least..=most)
}

fn argument(text: &str) -> Result<(String, AMQPValue), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    if key.is_empty() || key.len() > 255 {
        return Err("a key must be 1 to 255 bytes long".to_owned());
    }
    let value = match (value, value.parse::<i64>()) {
        ("true", _) => AMQPValue::Boolean(true),
        ("false", _) => AMQPValue::Boolean(false),
        (_, Ok(number)) => AMQPValue::LongLongInt(number),
        (text, Err(_)) => AMQPValue::LongString(text.into()),
    };
    Ok((key.to_owned(), value))
}
