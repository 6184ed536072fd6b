//! The keys of the stream protocol, `stream.*`.

use std::collections::BTreeMap;

use broker::StreamSettings;

use super::keys::AMQP_PORT;
use super::value::{ListenAddress, boolean, integer};

/// The usual port of the stream protocol.
const PORT: u16 = 5552;
/// Smallest largest frame, in bytes: a login with a token has to fit.
const MIN_FRAME_BYTES: u64 = 4096;
/// Largest frame that may be configured, in bytes. It is read into memory whole.
const MAX_FRAME_BYTES: u64 = 128 << 20;
/// Largest frame of a client that is not logged in, in bytes: every such client may make the node hold one.
const MAX_INITIAL_FRAME_BYTES: u64 = 1 << 20;

/// Where clients of the stream protocol are served, and how.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct StreamConfig {
    /// Where to listen.
    pub listeners: Vec<ListenAddress>,
    /// No setting asked for these: the node starts without them if somebody else has the port.
    pub is_optional: bool,
    /// Where to listen with TLS.
    pub tls_listeners: Vec<ListenAddress>,
    /// Whether clients start with a PROXY protocol header.
    pub proxy_protocol: bool,
    /// What the broker is told.
    pub settings: StreamSettings,
}

impl Default for StreamConfig {
    fn default() -> Self {
        StreamDraft::default().finish(None)
    }
}

/// What the keys say.
#[derive(Debug, Default)]
pub(super) struct StreamDraft {
    /// `stream.listeners.tcp.NAME`, and with `ssl`.
    listeners: [BTreeMap<String, ListenAddress>; 2],
    /// `stream.listeners.tcp = none`, and with `ssl`.
    no_listeners: [bool; 2],
    proxy_protocol: bool,
    settings: StreamSettings,
}

impl StreamDraft {
    /// Sets one key, without its first word; `false` if it is not known. Errors say what is expected.
    pub(super) fn set(&mut self, key: &[&str], value: &str) -> Result<bool, String> {
        let settings = &mut self.settings;
        let frame = |least, most| integer(value, "a number of bytes", least..=most);
        let port = || integer(value, "a port", 1..=u64::from(u16::MAX)).map(Some);
        let number_or_infinity = |what: &str| match value {
            "infinity" => Ok(None),
            _ => integer(value, &format!("infinity, or a number of {what}"), 0..=u64::from(u32::MAX)).map(Some),
        };
        match key {
            ["listeners", kind @ ("tcp" | "ssl"), rest @ ..] => {
                let kind_at = usize::from(*kind == "ssl");
                match rest {
                    [] if value == "none" => self.no_listeners[kind_at] = true,
                    [name] => {
                        // 0 is any free port, which the log names.
                        let address = ListenAddress::parse_with_ephemeral(value)?;
                        self.listeners[kind_at].insert((*name).to_owned(), address);
                    }
                    _ => {
                        return Err(format!("expected none, or a name after the key: stream.listeners.{kind}.default"));
                    }
                }
            }
            ["proxy_protocol"] => self.proxy_protocol = boolean(value)?,
            ["advertised_host"] => settings.advertised_host = Some(value.to_owned()),
            ["advertised_tls_host"] => settings.advertised_tls_host = Some(value.to_owned()),
            ["advertised_port"] => settings.advertised_port = port()?,
            ["advertised_tls_port"] => settings.advertised_tls_port = port()?,
            ["frame_max"] if value == "0" => settings.frame_max = MAX_FRAME_BYTES as u32,
            ["frame_max"] => settings.frame_max = frame(MIN_FRAME_BYTES, MAX_FRAME_BYTES)?,
            ["initial_frame_max"] => settings.initial_frame_max = frame(MIN_FRAME_BYTES, MAX_INITIAL_FRAME_BYTES)?,
            ["heartbeat"] => {
                settings.heartbeat_secs = integer(value, "a number of seconds", 0..=u64::from(u16::MAX))?;
            }
            ["max_connections"] => settings.max_connections = number_or_infinity("connections")?,
            ["max_super_stream_partitions"] => {
                settings.max_partitions = number_or_infinity("streams")?.unwrap_or(usize::MAX);
            }
            ["max_uncompressed_sub_entry_batch_size"] => {
                settings.max_uncompressed_batch_bytes = frame(0, u64::from(u32::MAX))?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Decides where to listen. Who names the AMQP port on the command line may have several nodes on one machine: each gets a port of its own.
    pub(super) fn finish(self, named_listener: Option<ListenAddress>) -> StreamConfig {
        let [tcp, ssl] = self.listeners.map(|listeners| listeners.into_values().collect::<Vec<_>>());
        let [no_tcp, no_ssl] = self.no_listeners;
        let is_optional = tcp.is_empty();
        let listeners = match named_listener {
            _ if no_tcp => Vec::new(),
            _ if !is_optional => tcp,
            Some(listener) => listener.below(AMQP_PORT - PORT).into_iter().collect(),
            None => vec![ListenAddress::Any(PORT)],
        };
        let tls_listeners = if no_ssl { Vec::new() } else { ssl };
        StreamConfig {
            listeners,
            is_optional,
            tls_listeners,
            proxy_protocol: self.proxy_protocol,
            settings: self.settings,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn draft(keys: &[(&str, &str)]) -> StreamDraft {
        let mut draft = StreamDraft::default();
        for (key, value) in keys {
            let words: Vec<&str> = key.split('.').collect();
            assert_eq!(draft.set(&words, value), Ok(true), "{key}");
        }
        draft
    }

    #[test]
    fn the_usual_port_is_for_whoever_comes_first() {
        let usual = draft(&[]).finish(None);
        assert_eq!((usual.listeners, usual.is_optional), (vec![ListenAddress::Any(5552)], true));
        let second = ListenAddress::parse("127.0.0.1:5673").unwrap();
        assert_eq!(draft(&[]).finish(Some(second)).listeners, [ListenAddress::parse("127.0.0.1:5553").unwrap()]);
        let free = ListenAddress::parse_with_ephemeral("127.0.0.1:0").unwrap();
        assert!(draft(&[]).finish(Some(free)).listeners.is_empty(), "nobody would know the port");
        assert!(draft(&[("listeners.tcp", "none")]).finish(None).listeners.is_empty());
    }

    #[test]
    fn an_address_that_was_asked_for_is_not_optional() {
        let config = draft(&[
            ("listeners.tcp.default", "5553"),
            ("listeners.ssl.default", "5551"),
            ("advertised_host", "streams.example.com"),
            ("advertised_port", "31000"),
            ("max_connections", "infinity"),
        ]);
        let config = config.finish(Some(ListenAddress::Any(5672)));
        assert_eq!((config.listeners, config.is_optional), (vec![ListenAddress::Any(5553)], false));
        assert_eq!(config.tls_listeners, [ListenAddress::Any(5551)]);
        assert_eq!(config.settings.advertised_host.as_deref(), Some("streams.example.com"));
        assert_eq!((config.settings.advertised_port, config.settings.max_connections), (Some(31000), None));
    }

    #[test]
    fn bad_values_say_what_is_expected() {
        let mut draft = StreamDraft::default();
        assert!(draft.set(&["frame_max"], "12").unwrap_err().contains("number of bytes"));
        assert!(draft.set(&["listeners", "tcp"], "5552").unwrap_err().contains("stream.listeners.tcp.default"));
        assert_eq!(draft.set(&["initial_credits"], "50000"), Ok(false), "RabbitMQ's own affair");
    }
}
