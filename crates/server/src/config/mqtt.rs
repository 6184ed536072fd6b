//! The `mqtt.*` keys, except for those of the listeners.

use std::time::Duration;

use broker::MqttSettings;
use broker::tls::{LoginName, NameType};
use broker::topology::QueueKind;

use super::value::{boolean, integer, name};
use super::{ConfigError, Place, Warning};

/// The smallest packet size limit. A CONNECT with an empty client ID has 14 bytes.
const MIN_PACKET_BYTES: u64 = 14;
/// The largest packet that MQTT can express.
const MAX_PACKET_BYTES: u64 = 268_435_460;
/// The largest CONNECT that can be configured. Every unauthenticated client can make the node hold one.
const MAX_CONNECT_BYTES: u64 = 1 << 20;
/// The largest total of retained messages that can be configured. They are part of each metadata snapshot.
const MAX_RETAINED_BYTES: u64 = 1 << 30;

/// The keys that have been read.
#[derive(Debug, Default)]
pub(super) struct MqttDraft {
    settings: MqttSettings,
    name_type: NameType,
    name_index: usize,
    /// `mqtt.default_user`, which was the user of clients without credentials before RabbitMQ 4.0.
    pub(super) default_user: Option<(Place, String)>,
}

impl MqttDraft {
    /// Sets one key, without its first word. Returns `false` if the key is unknown. Errors describe the expected value.
    pub(super) fn set(&mut self, key: &[&str], value: &str) -> Result<bool, String> {
        let settings = &mut self.settings;
        let number_or_infinity = |what: &str, max: u64| match value {
            "infinity" => Ok(None),
            _ => integer::<u64>(value, &format!("infinity, or a number of {what}"), 0..=max).map(Some),
        };
        let packet_bytes = |max| integer(value, "a number of bytes", MIN_PACKET_BYTES..=max);
        let (max_u16, max_u32) = (u64::from(u16::MAX), u64::from(u32::MAX));
        match key {
            ["allow_anonymous"] => settings.allows_anonymous = boolean(value)?,
            ["ssl_cert_login"] => settings.certificate_login = boolean(value)?,
            ["ssl_cert_client_id_from"] => {
                settings.client_id_from = Some(match value {
                    "distinguished_name" => LoginName::DistinguishedName,
                    "subject_alternative_name" => LoginName::AlternativeName { of: NameType::Dns, index: 0 },
                    _ => return Err("expected distinguished_name or subject_alternative_name".to_owned()),
                });
            }
            ["ssl_cert_login_san_type"] => self.name_type = super::tls::san_type(value)?,
            ["ssl_cert_login_san_index"] => self.name_index = integer(value, "an index", 0..=max_u16)?,
            ["vhost"] => settings.vhost = name(value)?,
            ["exchange"] => settings.exchange = name(value)?,
            // As in AMQP, 0 means no limit.
            ["prefetch"] if value == "0" => settings.prefetch = u16::MAX,
            ["prefetch"] => settings.prefetch = integer(value, "a number of messages", 0..=max_u16)?,
            ["max_session_expiry_interval_seconds"] => {
                settings.max_session_expiry_secs = number_or_infinity("seconds", max_u32)?.unwrap_or(max_u32) as u32;
            }
            ["durable_queue_type"] => {
                let kind = QueueKind::from_name(value.as_bytes()).filter(|kind| *kind != QueueKind::Stream);
                settings.durable_queue_type = kind.ok_or("expected classic or quorum")?;
            }
            ["disconnect_on_unauthorized"] => settings.disconnects_unauthorized = boolean(value)?,
            ["topic_alias_maximum"] => settings.topic_alias_maximum = integer(value, "a number", 0..=max_u16)?,
            ["max_packet_size_authenticated"] => settings.max_packet_bytes = packet_bytes(MAX_PACKET_BYTES)?,
            ["max_packet_size_unauthenticated"] => settings.max_connect_bytes = packet_bytes(MAX_CONNECT_BYTES)?,
            ["max_connections"] => {
                settings.max_connections = number_or_infinity("connections", max_u32)?.map(|max| max as usize);
            }
            ["max_sessions"] => settings.max_sessions = number_or_infinity("sessions", u64::MAX)?.unwrap_or(u64::MAX),
            ["max_pending_will_bytes"] => {
                settings.max_pending_will_bytes = number_or_infinity("bytes", u64::MAX)?.unwrap_or(u64::MAX);
            }
            ["login_timeout"] => {
                settings.login_timeout =
                    Duration::from_millis(integer(value, "a number of milliseconds", 1..=max_u32)?);
            }
            ["sparkplug"] => settings.sparkplug = boolean(value)?,
            ["message_interceptors", "incoming", "set_client_id_annotation", "enabled"] => {
                settings.annotates_client_id = boolean(value)?;
            }
            ["retained_message_store"] => {
                settings.stores_retained = match value.strip_prefix("rabbit_mqtt_retained_msg_store_") {
                    Some("dets" | "ets") => true,
                    Some("noop") => false,
                    _ => return Err("expected rabbit_mqtt_retained_msg_store_dets, _ets or _noop".to_owned()),
                };
            }
            ["retained_message_store", "max_messages"] => {
                settings.retained_limits.messages = number_or_infinity("messages", u64::MAX)?.unwrap_or(u64::MAX);
            }
            ["retained_message_store", "max_size_bytes"] => {
                let bytes = number_or_infinity("bytes", u64::MAX)?.unwrap_or(u64::MAX);
                settings.retained_limits.bytes = bytes.min(MAX_RETAINED_BYTES);
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Refuses clients without credentials if they would be `implicit_user`, although `mqtt.default_user` names another user.
    /// `implicit_user` is `None` if `anonymous_login_user` is set. The warning states the effect of `mqtt.default_user`.
    pub(super) fn restrict_anonymous(&mut self, implicit_user: Option<&str>) -> Option<Warning> {
        let (place, user) = self.default_user.take()?;
        let refuses = self.settings.allows_anonymous && implicit_user.is_some_and(|implicit| implicit != user);
        self.settings.allows_anonymous &= !refuses;
        let effect = if refuses { "makes the node refuse MQTT clients without credentials" } else { "has no effect" };
        let text = format!(
            "mqtt.default_user {effect}: RabbitMQ removed it in 4.0; use anonymous_login_user and anonymous_login_pass to \
             admit clients without credentials"
        );
        Some(ConfigError::new(place, text))
    }

    pub(super) fn finish(mut self) -> MqttSettings {
        if let Some(LoginName::AlternativeName { of, index }) = &mut self.settings.client_id_from {
            (*of, *index) = (self.name_type, self.name_index);
        }
        self.settings
    }
}
