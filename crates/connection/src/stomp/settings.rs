//! The configuration of STOMP connections.

use std::fmt;
use std::time::Duration;

use amqp::Name;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// A user name with a password.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct StompLogin {
    /// The user name.
    pub user: String,
    /// The password or token.
    pub password: Vec<u8>,
}

impl StompLogin {
    /// Parses the value of an `Authorization` header with the Basic scheme.
    fn from_http(authorization: &[u8]) -> Option<Self> {
        let (scheme, encoded) = str::from_utf8(authorization).ok()?.split_once(' ')?;
        let decoded = STANDARD.decode(encoded.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
        let colon = decoded.iter().position(|byte| *byte == b':')?;
        Some(Self { user: str::from_utf8(&decoded[..colon]).ok()?.to_owned(), password: decoded[colon + 1..].to_vec() })
    }
}

impl fmt::Debug for StompLogin {
    /// Omits the password, because settings are logged.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StompLogin").field("user", &self.user).finish_non_exhaustive()
    }
}

/// The settings of STOMP connections. The defaults are RabbitMQ's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StompSettings {
    /// The login of a client that sends none.
    pub default_login: StompLogin,
    /// The virtual host of a client that names none.
    pub default_vhost: String,
    /// The exchange of `/topic/` destinations.
    pub topic_exchange: Name,
    /// Whether a NACK without a `requeue` header requeues.
    pub nack_requeues: bool,
    /// Whether a TCP client may omit CONNECT.
    pub implicit_connect: bool,
    /// Whether a client certificate replaces a missing `login` header.
    pub certificate_login: bool,
    /// Whether WebSocket clients authenticate with their upgrade request instead of CONNECT.
    pub http_login: bool,
    /// Whether CONNECTED omits the `server` header.
    pub hide_server_info: bool,
    /// The time from accepting a connection to CONNECTED.
    pub login_timeout: Duration,
    /// The size limit of a frame.
    pub max_frame_bytes: usize,
    /// The size limit of a frame before authentication.
    pub max_unauthenticated_frame_bytes: usize,
}

impl StompSettings {
    /// The settings of a WebSocket connection whose upgrade request has this `Authorization` header. A malformed header yields a login
    /// that is refused.
    #[must_use]
    pub fn with_authorization(&self, authorization: &[u8]) -> Self {
        Self { default_login: StompLogin::from_http(authorization).unwrap_or_default(), ..self.clone() }
    }
}

impl Default for StompSettings {
    fn default() -> Self {
        Self {
            default_login: StompLogin { user: "guest".to_owned(), password: b"guest".to_vec() },
            default_vhost: "/".to_owned(),
            topic_exchange: Name::truncated("amq.topic"),
            nack_requeues: true,
            implicit_connect: false,
            certificate_login: false,
            http_login: false,
            hide_server_info: false,
            login_timeout: Duration::from_secs(10),
            max_frame_bytes: 4 << 20,
            max_unauthenticated_frame_bytes: 64 << 10,
        }
    }
}
