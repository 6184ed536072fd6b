//! The node that shovels run on, as they see it.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use amqp::FieldTable;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::definition::StaticShovel;
use crate::error::Error;
use crate::spool::Spool;
use crate::uri::{TlsDefaults, Uri};

/// The bytes of a connection.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// An open connection to the node itself: what comes next on it is `channel.open`.
pub struct LocalStream {
    /// Frames in both directions.
    pub stream: Box<dyn Stream>,
    /// Largest frame, in bytes.
    pub frame_max: u32,
}

impl std::fmt::Debug for LocalStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LocalStream")
    }
}

/// Something that is to run on one node of the cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct Assigned {
    /// Its virtual host. `None`: it is of the node's configuration.
    pub vhost: Option<String>,
    /// Its name, or that of the exchange or queue here.
    pub name: String,
    /// What it does.
    pub job: Job,
    /// On this node.
    pub is_here: bool,
}

/// What is to be done.
#[derive(Clone, Debug, PartialEq)]
pub enum Job {
    /// A shovel, as a runtime parameter has it.
    Shovel(Value),
    /// A shovel of the configuration.
    Static(Box<StaticShovel>),
    /// A link to an upstream.
    Link(Box<Link>),
}

/// What a link brings messages to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkKind {
    /// An exchange.
    Exchange,
    /// A queue.
    Queue,
}

impl LinkKind {
    /// As listings have it.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Exchange => "exchange",
            Self::Queue => "queue",
        }
    }
}

/// A link to an upstream.
#[derive(Clone, Debug, PartialEq)]
pub struct Link {
    /// What it is for.
    pub kind: LinkKind,
    /// The virtual host here.
    pub vhost: String,
    /// The exchange or queue here.
    pub name: String,
    /// The policy that wants it.
    pub policy: String,
    /// The name of the upstream.
    pub upstream: String,
    /// What the upstream says, with what a set says of it.
    pub value: Value,
    /// The type of the exchange.
    pub exchange_type: String,
    /// It survives a restart: what is made at the upstream does then, too.
    pub is_durable: bool,
    /// It goes when nobody uses it.
    pub is_auto_delete: bool,
    /// Its arguments.
    pub arguments: FieldTable,
}

/// A binding of an exchange to something else.
#[derive(Clone, Debug, PartialEq)]
pub struct Binding {
    /// The binding key.
    pub routing_key: String,
    /// Its arguments.
    pub arguments: FieldTable,
}

/// A local connection that is being opened. Authentication may wait for an external backend.
pub type Connecting<'a> = Pin<Box<dyn Future<Output = Result<LocalStream, Error>> + Send + 'a>>;

/// The result of [`Host::remote_shovels`].
pub type RemoteStatus<'a> = Pin<Box<dyn Future<Output = Vec<serde_json::Map<String, Value>>> + Send + 'a>>;

/// How brokers are reached.
pub trait Network: Send + Sync + 'static {
    /// Connects to the node itself. `name` is what listings show.
    ///
    /// # Errors
    /// The virtual host is not there, or the user may not use it.
    fn connect<'a>(&'a self, uri: &'a Uri, name: &'a str) -> Connecting<'a>;

    /// The name of the cluster.
    fn cluster_name(&self) -> String;

    /// The TLS options that apply where a URI has none.
    fn tls_defaults(&self) -> TlsDefaults {
        TlsDefaults::default()
    }

    /// An empty temporary file for one buffer. Without one, the buffer stays in memory.
    fn spool(&self) -> Option<Box<dyn Spool>> {
        None
    }
}

/// What the node does for its shovels.
pub trait Host: Network {
    /// All that is to run in the cluster.
    fn assigned(&self) -> Vec<Assigned>;

    /// Whether this node may run shovels that the placement assigns to another one.
    fn may_keep_shovels(&self) -> bool;

    /// The status rows of the shovels on the other nodes that respond in time. An instance whose queue may have been deleted counts as
    /// the newest.
    fn remote_shovels(&self) -> RemoteStatus<'_>;

    /// Whether a running restore can have bindings of existing exchanges that it has not created yet.
    fn is_restoring_definitions(&self) -> bool;

    /// Whether a virtual host exists and has a queue or a delayed exchange.
    fn has_queues(&self, vhost: &str) -> bool;

    /// The lower bound of `src-delete-after-duration`. It gives a shovel time to move messages.
    fn min_lifetime(&self) -> Duration;

    /// Returns when that may have changed.
    fn changed(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;

    /// Deletes a shovel that has done its work.
    fn delete(&self, vhost: &str, name: &str) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;

    /// Goes up when exchanges, queues or bindings of a virtual host change.
    fn version(&self, vhost: &str) -> u64;

    /// Whether a queue exists, and is both durable and auto-delete.
    fn is_durable_auto_delete(&self, vhost: &str, queue: &str) -> bool;

    /// Whether `queue` deduplicates, and is the only target of a message with this envelope and these properties.
    fn routes_only_to_deduplicating_queue(&self, vhost: &str, queue: &str, envelope: &[u8], properties: &[u8]) -> bool;

    /// Whether an exchange is the source of a binding whose arguments satisfy `accepts`. The topology is locked during the calls.
    fn has_binding(&self, vhost: &str, exchange: &str, accepts: &dyn Fn(&FieldTable) -> bool) -> bool;

    /// The bindings from an exchange.
    fn bindings(&self, vhost: &str, exchange: &str) -> Vec<Binding>;

    /// Whether a queue has consumers that wait, other than links of federation, and nothing for them.
    fn wants_messages<'a>(&'a self, vhost: &'a str, queue: &'a str) -> Pin<Box<dyn Future<Output = bool> + Send + 'a>>;
}
