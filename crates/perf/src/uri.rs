//! The `--uri` option: an AMQP URI, a stream protocol URI, or `host:port`.

use std::str::FromStr;

use amqp::UriParts;
use text_input::percent;

/// Port of AMQP without TLS.
const DEFAULT_PORT: u16 = 5672;
/// Schemes, whether they have TLS, and their ports.
const SCHEMES: [(&str, bool, u16); 6] = [
    ("amqp://", false, DEFAULT_PORT),
    ("amqps://", true, 5671),
    ("rabbitmq-stream://", false, 5552),
    ("rabbitmq-stream+tls://", true, 5551),
    ("mqtt://", false, 1883),
    ("mqtts://", true, 8883),
];

/// The address of a broker and the credentials for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uri {
    /// Whether the connection uses TLS.
    pub has_tls: bool,
    /// The host name or IP address, without brackets.
    pub host: String,
    /// TCP port.
    pub port: u16,
    /// User name.
    pub user: String,
    /// Password.
    pub password: String,
    /// Virtual host.
    pub vhost: String,
}

impl FromStr for Uri {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let scheme = SCHEMES.into_iter().find_map(|(scheme, has_tls, port)| {
            let rest = text.strip_prefix(scheme)?;
            Some((rest, has_tls, port))
        });
        let (rest, has_tls, default_port) = scheme.unwrap_or((text, false, DEFAULT_PORT));
        // Client libraries take options such as `heartbeat` from the query. The load generator has flags for them.
        let parts = UriParts::with_scheme("", rest);
        if rest.strip_suffix(parts.query).is_some_and(|address| address.contains("://")) {
            return Err("expected amqp://user:password@host:port/vhost".to_owned());
        }
        if parts.host.starts_with('[') && !parts.host.ends_with(']') {
            return Err("no ']' after an IPv6 address".to_owned());
        }
        let decode = |part| percent::decode(part).map(String::from).ok_or("invalid percent-encoding or UTF-8");
        let (user, password) = parts.user.map_or(("guest", "guest"), |user| (user, parts.password.unwrap_or_default()));
        Ok(Self {
            has_tls,
            host: if parts.host_name().is_empty() { "127.0.0.1" } else { parts.host_name() }.to_owned(),
            port: parts
                .port
                .map_or(Ok(default_port), |port| port.parse().map_err(|_| format!("{port}: not a port")))?,
            user: decode(user)?,
            password: decode(password)?,
            // By RFC 3986 the path `/` is an empty name, but users mean the default virtual host.
            vhost: decode(parts.vhost.filter(|vhost| !vhost.is_empty()).unwrap_or("/"))?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uri(host: &str, port: u16, user: &str, password: &str, vhost: &str) -> Uri {
        let [host, user, password, vhost] = [host, user, password, vhost].map(str::to_owned);
        Uri { has_tls: [5551, 5671].contains(&port), host, port, user, password, vhost }
    }

    #[test]
    fn parts_are_found_and_defaults_filled_in() {
        for (text, expected) in [
            ("amqp://", uri("127.0.0.1", 5672, "guest", "guest", "/")),
            ("broker:5673", uri("broker", 5673, "guest", "guest", "/")),
            ("amqp://a:b%40c@h:1/%2f", uri("h", 1, "a", "b@c", "/")),
            ("amqp://a@h/tenant", uri("h", 5672, "a", "", "tenant")),
            ("amqp://h/%2F?heartbeat=10", uri("h", 5672, "guest", "guest", "/")),
            ("amqp://h:1?cacertfile=/ca.pem", uri("h", 1, "guest", "guest", "/")),
            ("amqp://h/a%3Fb", uri("h", 5672, "guest", "guest", "a?b")),
            ("amqps://h", uri("h", 5671, "guest", "guest", "/")),
            ("rabbitmq-stream://h", uri("h", 5552, "guest", "guest", "/")),
            ("rabbitmq-stream+tls://u:p@h/v", uri("h", 5551, "u", "p", "v")),
            ("amqp://[::1]:99/", uri("::1", 99, "guest", "guest", "/")),
        ] {
            assert_eq!(text.parse(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn invalid_uris_are_refused() {
        for text in ["http://h", "h:port", "h:70000", "amqp://h/%2", "amqp://h/%zz", "[::1"] {
            assert!(text.parse::<Uri>().is_err(), "{text}");
        }
    }
}
