//! The keys `stomp.*` and `web_stomp.*` that do not configure a listener.

use std::time::Duration;

use amqp::Name;
use broker::StompSettings;

use super::value::{boolean, integer, size};

/// The largest frame limit, in bytes: that of a message. A frame is buffered as a whole.
const MAX_FRAME_BYTES: u64 = 512 << 20;
/// The largest frame limit before authentication, in bytes. Every peer can make the node buffer one such frame.
const MAX_UNAUTHENTICATED_FRAME_BYTES: u64 = 1 << 20;
/// The longest login timeout, in milliseconds: one hour.
const MAX_LOGIN_TIMEOUT_MS: u64 = 3_600_000;

/// The settings of both STOMP plugins.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct StompConfig {
    /// What the adapter needs.
    pub settings: StompSettings,
    /// `web_stomp.ws_frame = binary`.
    pub binary_messages: bool,
}

impl StompConfig {
    /// Sets a key. Returns `false` if it is not known.
    ///
    /// # Errors
    /// What is expected.
    pub(super) fn set(&mut self, key: &[&str], value: &str) -> Result<bool, String> {
        let settings = &mut self.settings;
        match key {
            // The second forms are those of `advanced.config`.
            ["stomp", "default_user"] | ["stomp", "default_user", "login"] => {
                value.clone_into(&mut settings.default_login.user)
            }
            ["stomp", "default_pass"] | ["stomp", "default_user", "passcode"] => {
                settings.default_login.password = value.into()
            }
            ["stomp", "default_vhost"] => value.clone_into(&mut settings.default_vhost),
            ["stomp", "default_topic_exchange"] => {
                settings.topic_exchange = Name::new(value).map_err(|error| error.to_string())?;
            }
            ["stomp", "default_nack_requeue"] => settings.nack_requeues = boolean(value)?,
            ["stomp", "implicit_connect"] => settings.implicit_connect = boolean(value)?,
            ["stomp", "ssl_cert_login"] => settings.certificate_login = boolean(value)?,
            ["stomp", "hide_server_info"] => settings.hide_server_info = boolean(value)?,
            ["stomp", "max_frame_size"] => settings.max_frame_bytes = size(value, 1..=MAX_FRAME_BYTES)?,
            ["stomp", "max_frame_size_unauthenticated"] => {
                settings.max_unauthenticated_frame_bytes = size(value, 1..=MAX_UNAUTHENTICATED_FRAME_BYTES)?;
            }
            ["stomp", "login_timeout"] => {
                let milliseconds = integer(value, "a number of milliseconds", 1..=MAX_LOGIN_TIMEOUT_MS)?;
                settings.login_timeout = Duration::from_millis(milliseconds);
            }
            ["web_stomp", "use_http_auth"] => settings.http_login = boolean(value)?,
            ["web_stomp", "ws_frame"] if matches!(value, "text" | "binary") => self.binary_messages = value == "binary",
            ["web_stomp", "ws_frame"] => return Err("expected text or binary".to_owned()),
            _ => return Ok(false),
        }
        Ok(true)
    }
}
