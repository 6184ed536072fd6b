//! The keys about AMQP over WebSocket, `web_amqp.*`: those that RabbitMQ's plugins for WebSockets have.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::keys::{HttpPlace, path};
use super::settings::WebAmqpConfig;
use super::value::ListenAddress;

/// The usual port.
const PORT: u16 = 15678;
/// The usual path.
const PATH: &str = "/ws";

/// What keys say of it, until it is complete.
#[derive(Debug, Default)]
pub(super) struct WebAmqpDraft {
    /// A configuration that names a key wants it, whether or not the plugin is enabled.
    is_on: bool,
    tcp: HttpPlace,
    path: Option<String>,
    /// `allow_origins.N`.
    allow_origins: BTreeMap<String, String>,
}

impl WebAmqpDraft {
    /// Sets a key, without its first word; `false` if it is not known.
    ///
    /// # Errors
    /// What is expected.
    pub(super) fn set(&mut self, key: &[&str], value: &str) -> Result<bool, String> {
        match key {
            ["tcp", "listener"] if value == "none" => return self.tcp.set(&[], value),
            // The key enables the listener, and is then logged as having no effect.
            ["tcp", "backlog"] => {
                self.is_on = true;
                return Ok(false);
            }
            ["tcp", rest @ ..] => {
                if !self.tcp.set(rest, value)? {
                    return Ok(false);
                }
            }
            ["ws_path"] => self.path = Some(path(value)?),
            ["allow_origins"] if value == "none" => self.allow_origins.clear(),
            ["allow_origins", number] => {
                self.allow_origins.insert((*number).to_owned(), value.trim_end_matches('/').to_owned());
            }
            _ => return Ok(false),
        }
        self.is_on = true;
        Ok(true)
    }

    pub(super) fn finish(self, named_listener: Option<ListenAddress>) -> WebAmqpConfig {
        WebAmqpConfig {
            is_on: self.is_on,
            at: self.tcp.address(PORT, named_listener),
            path: self.path.unwrap_or_else(|| PATH.to_owned()),
            allow_origins: self.allow_origins.into_values().collect(),
        }
    }
}

impl Default for WebAmqpConfig {
    fn default() -> Self {
        WebAmqpDraft::default().finish(None)
    }
}

impl HttpPlace {
    /// Names port and address together.
    pub(super) fn place(&mut self, listener: ListenAddress) {
        self.port = Some(listener.port());
        self.ip = match listener {
            ListenAddress::Any(_) => None,
            ListenAddress::Ip(address) => Some(SocketAddr::ip(&address)),
        };
    }
}
