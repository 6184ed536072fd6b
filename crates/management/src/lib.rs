//! The RabbitMQ-compatible HTTP API, the Prometheus metrics and the management UI.
//!
//! [`serve`] accepts connections (`server.rs`). The table in `routes.rs` gives each path its access rule and handlers.
//! `rest.rs` implements what they share: method checks, authentication, authorization, bodies and errors. The handlers
//! in `resources/` call [`admin::Admin`], as the CLI does, and convert its rows. `listing.rs` selects columns, sorts
//! and paginates.
//!
//! Operations on queues, exchanges and messages run as AMQP methods on behalf of the user ([`admin::Client`]).

mod access;
mod access_log;
mod bert;
mod body;
mod call;
mod failure;
mod kept;
mod listing;
mod login;
mod login_token;
mod metrics;
mod page;
mod pages;
mod preconditions;
mod query;
mod resources;
mod rest;
mod routes;
mod sampler;
mod samples;
mod server;
mod slots;
mod spooled_list;
mod text;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use auth_backends::SignIn;
use tls::TlsAcceptor;
use tokio::net::TcpListener;

pub use access_log::AccessLog;
pub use login_token::LoginKey;
pub use metrics::{MetricsSettings, serve_metrics};
pub use sampler::{is_retained, sampling_interval};
pub use server::serve;

/// How long a login to the page lasts unless something else is said, in minutes: as with RabbitMQ.
pub const LOGIN_MINUTES: u64 = 480;

/// How the API behaves.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The release of RabbitMQ whose API this is, for clients that switch features by it.
    pub version: String,
    /// In front of all paths: empty, or begins with a slash and ends without.
    pub path_prefix: String,
    /// Most connections at a time.
    pub max_connections: usize,
    /// Largest body of a request, in bytes.
    pub max_body_bytes: usize,
    /// Listings say what there is and nothing of messages and rates.
    pub disable_stats: bool,
    /// How long a login to the page lasts, in minutes.
    pub login_minutes: u64,
    /// Encrypts the credentials that the management UI stores in the browser.
    pub login_key: Option<LoginKey>,
    /// Pages of other sites that may ask.
    pub cors: Cors,
    /// With whose accounts people can log in to the page.
    pub sign_ins: Vec<Arc<SignIn>>,
    /// Whether they can with a name and a password.
    pub allows_passwords: bool,
    /// Names and passwords do not count for the whole API.
    pub wants_tokens: bool,
    /// Whether operator policies can be set and deleted over HTTP.
    pub allows_operator_policy_changes: bool,
    /// Whether the routes that add or remove replicas are enabled.
    pub allows_replica_operations: bool,
    /// Whether the API reference page is served. It needs no authentication.
    pub serves_reference: bool,
    /// Whether only responses with the status 405 have an `Allow` header.
    pub hides_allow_header: bool,
    /// The queues whose messages are left out of the totals of virtual hosts and of the cluster.
    pub uncounted_queues: Option<topology::auth::Pattern>,
    /// Whether queues are listed with their lengths although statistics are disabled.
    pub has_queue_totals: bool,
    /// Whether the name of an uploaded definitions file must end with `.json`.
    pub requires_json_extension: bool,
    /// Headers that are added to every response, such as `strict-transport-security`. Names are in lower case.
    pub response_headers: Vec<(&'static str, String)>,
}

impl Settings {
    /// What a queue adds to the totals of messages.
    pub(crate) fn counted_lengths(&self, queue: &admin::QueueNumbers<'_>) -> [u64; 3] {
        let is_left_out = self.uncounted_queues.as_ref().is_some_and(|pattern| pattern.matches(queue.name));
        if is_left_out { [0; 3] } else { queue.lengths }
    }
}

/// Cross-origin resource sharing.
#[derive(Clone, Debug, Default)]
pub struct Cors {
    /// Sites, such as `https://example.org`; `*`: all. Empty: none.
    pub allow_origins: Vec<String>,
    /// How long a browser may remember the answer.
    pub max_age: Option<Duration>,
}

/// Somewhere the node listens.
#[derive(Clone, Debug)]
pub struct Served {
    /// For what, by RabbitMQ's name: `amqp/ssl`.
    pub protocol: &'static str,
    /// Where.
    pub address: SocketAddr,
    /// What has the certificates, if there is TLS.
    pub tls: Option<Arc<TlsAcceptor>>,
}

/// A socket for HTTP, with or without TLS.
#[derive(Debug)]
pub struct HttpListener {
    /// It listens.
    pub socket: TcpListener,
    /// What puts TLS on connections.
    pub tls: Option<Arc<TlsAcceptor>>,
    /// The limits of its connections.
    pub limits: HttpLimits,
    /// Where its requests are logged.
    pub access_log: Option<AccessLog>,
}

/// The configurable limits of an HTTP connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HttpLimits {
    /// How long a client may take to send the head of its next request. `None`: one minute.
    pub request_timeout: Option<Duration>,
    /// Replaces the default of [`Self::body_pause`].
    pub idle_timeout: Option<Duration>,
    /// Raises [`Self::request_duration`].
    pub inactivity_timeout: Option<Duration>,
    /// The number of requests after which the connection closes.
    pub max_requests: Option<std::num::NonZero<u64>>,
    /// The number of concurrent connections. It can only lower the limit of the service.
    pub max_connections: Option<usize>,
    /// Whether responses are compressed for clients that accept it. `None`: only those of the HTTP API.
    pub compresses: Option<bool>,
    /// The length of the accept queue. The owner of the socket applies it.
    pub backlog: Option<i32>,
}

impl HttpLimits {
    const DEFAULT_BODY_PAUSE: Duration = Duration::from_secs(10);
    const DEFAULT_REQUEST_DURATION: Duration = Duration::from_secs(60);

    /// The longest pause within a request body. A stalled upload releases its memory reservation after this time.
    #[must_use]
    pub fn body_pause(&self) -> Duration {
        self.idle_timeout.unwrap_or(Self::DEFAULT_BODY_PAUSE)
    }

    /// The longest time for a request body, including the wait for its reservation. The last request of a connection also has this time.
    #[must_use]
    pub fn request_duration(&self) -> Duration {
        self.inactivity_timeout.unwrap_or(Self::DEFAULT_REQUEST_DURATION).max(self.body_pause())
    }
}

/// What the API says of the process around the broker.
#[derive(Clone, Debug)]
pub struct Facts {
    /// The node's listeners. They change when a plugin is enabled or disabled.
    pub listeners: tokio::sync::watch::Receiver<Vec<Served>>,
    /// Files that the configuration came from.
    pub config_files: Vec<String>,
    /// Files that log lines go to.
    pub log_files: Vec<String>,
    /// What is in force, as text.
    pub effective_config: String,
    /// The number of nodes that peer discovery expects, or 0.
    pub target_cluster_size: usize,
    /// The history that the API samples into.
    pub statistics: Statistics,
}

/// A shared handle to the node's history of rates and queue lengths.
#[derive(Clone, Debug, Default)]
pub struct Statistics(Arc<samples::Samples>);

impl Statistics {
    /// Deletes the history, as `DELETE /api/reset` does.
    pub fn reset(&self) {
        self.0.clear();
    }
}
