//! Where a broker is and how to log in there: URIs with all that RabbitMQ's Erlang client takes from them.
//!
//! ```text
//! amqp://user:password@host:port/vhost?heartbeat=10     another broker
//! amqps://host?cacertfile=/ca.pem&verify=verify_peer    the same with TLS
//! amqp:///vhost                                         this node, without a socket
//! ```

use std::time::Duration;

use tls::client::TlsOptions;

/// How a client says who it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mechanism {
    /// Name and password.
    Plain,
    /// The same in a table.
    AmqPlain,
    /// The certificate of the client says it.
    External,
}

/// A broker that is reached over the network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remote {
    /// Name or address.
    pub host: String,
    /// TCP port.
    pub port: u16,
    /// With TLS.
    pub tls: Option<TlsOptions>,
}

/// A URI.
#[derive(Clone, PartialEq, Eq)]
pub struct Uri {
    /// `None`: this node.
    pub remote: Option<Remote>,
    /// Who logs in. `None`: at another broker `guest`, and here the node itself.
    pub user: Option<String>,
    /// The password.
    pub password: Option<String>,
    /// The virtual host.
    pub vhost: String,
    /// What to try, in this order.
    pub mechanisms: Vec<Mechanism>,
    /// Heartbeat to ask for, in seconds; 0: none.
    pub heartbeat_s: u16,
    /// Largest frame to agree to, in bytes; 0: what the broker proposes.
    pub frame_max: u32,
    /// How long connecting and logging in may take.
    pub patience: Duration,
    /// Of AMQP 1.0: how to log in, if not as user and password suggest.
    pub sasl: Option<String>,
    /// Of AMQP 1.0: the host that is asked for.
    pub hostname: Option<String>,
    /// Of AMQP 1.0: in place of the heartbeat, in milliseconds; 0: none.
    pub idle_time_out_ms: Option<u32>,
    /// The URI without secrets.
    shown: String,
}

/// Passwords are for nobody's log.
impl std::fmt::Debug for Uri {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.shown)
    }
}

/// Without the user, the password and what stands behind the virtual host.
impl std::fmt::Display for Uri {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.shown)
    }
}

/// What the Erlang client asks for where a URI says nothing.
const HEARTBEAT_S: u16 = 10;
/// The same for the time that connecting may take.
const PATIENCE: Duration = Duration::from_secs(60);

/// The parts of a URI, as they stand there.
struct Parts<'a> {
    scheme: &'a str,
    login: Option<&'a str>,
    host: &'a str,
    port: Option<&'a str>,
    path: Option<&'a str>,
    query: &'a str,
}

impl<'a> Parts<'a> {
    fn of(text: &'a str) -> Option<Self> {
        let (scheme, rest) = text.split_once("://")?;
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, path) = match rest.find('/') {
            Some(slash) => (&rest[..slash], Some(&rest[slash..])),
            None => (rest, None),
        };
        let (login, address) = match authority.rsplit_once('@') {
            Some((login, address)) => (Some(login), address),
            None => (None, authority),
        };
        let colon = address.rfind(':').filter(|&colon| !address[colon..].contains(']'));
        let (host, port) = match colon {
            Some(colon) => (&address[..colon], Some(&address[colon + 1..])),
            None => (address, None),
        };
        Some(Self { scheme, login, host, port, path, query })
    }

    fn shown(&self) -> String {
        let Self { scheme, host, path, .. } = self;
        let port = self.port.map(|port| format!(":{port}")).unwrap_or_default();
        format!("{scheme}://{host}{port}{}", path.unwrap_or_default())
    }
}

/// A URI as it may be shown, whether it makes sense or not.
#[must_use]
pub fn without_secrets(text: &str) -> String {
    Parts::of(text).map_or_else(|| "(invalid URI)".to_owned(), |parts| parts.shown())
}

impl Uri {
    /// This node, as itself.
    #[must_use]
    pub fn local(vhost: &str) -> Self {
        let uri = Self::parse("amqp://", "").expect("the value is a valid URI");
        Self { shown: format!("amqp:///{vhost}"), vhost: vhost.to_owned(), ..uri }
    }

    /// Reads a URI. Without a path it means `default_vhost`.
    ///
    /// # Errors
    /// What is wrong, as RabbitMQ says it.
    pub fn parse(text: &str, default_vhost: &str) -> Result<Self, String> {
        Self::read(text, default_vhost).map_err(|reason| format!("{{{reason},\"{text}\"}}"))
    }

    fn read(text: &str, default_vhost: &str) -> Result<Self, String> {
        let parts = Parts::of(text).ok_or("{unable_to_parse_uri,no_scheme}")?;
        let has_tls = match parts.scheme.to_ascii_lowercase().as_str() {
            "amqp" => false,
            "amqps" => true,
            other => return Err(format!("{{unexpected_uri_scheme,\"{other}\"}}")),
        };
        let port = match parts.port {
            None | Some("") => None,
            Some(port) => match port.parse() {
                Ok(0) | Err(_) => return Err(format!("{{port_out_of_range,{port}}}")),
                Ok(port) => Some(port),
            },
        };
        let vhost = match parts.path {
            None => default_vhost.to_owned(),
            Some(path) if path[1..].contains('/') => return Err(format!("{{invalid_vhost,\"{}\"}}", &path[1..])),
            Some(path) => unescape(&path[1..])?,
        };
        amqp::Name::check(&vhost).map_err(|error| format!("{{invalid_vhost,\"{error}\"}}"))?;
        let (user, password) = match parts.login.map(|login| login.split_once(':').unwrap_or((login, ""))) {
            None => (None, None),
            Some((user, password)) => (Some(unescape(user)?), Some(unescape(password)?)),
        };
        // Without a colon there is a name and no password.
        let password = password.filter(|_| parts.login.is_some_and(|login| login.contains(':')));
        let mut uri = Self {
            remote: None,
            user,
            password,
            vhost,
            mechanisms: Vec::new(),
            heartbeat_s: HEARTBEAT_S,
            frame_max: 0,
            patience: PATIENCE,
            sasl: None,
            hostname: None,
            idle_time_out_ms: None,
            shown: parts.shown(),
        };
        let mut tls = TlsOptions::default();
        for pair in parts.query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            uri.take(name, &unescape(value)?, &mut tls)?;
        }
        if uri.mechanisms.is_empty() {
            uri.mechanisms = vec![Mechanism::Plain, Mechanism::AmqPlain];
        }
        let host = unescape(parts.host.trim_start_matches('[').trim_end_matches(']'))?;
        match (host.is_empty(), port, has_tls) {
            (true, Some(_), _) => return Err("port_requires_host".to_owned()),
            (true, None, true) => return Err("tls_requires_host".to_owned()),
            (true, None, false) => {}
            (false, port, _) => {
                let port = port.unwrap_or(if has_tls { 5671 } else { 5672 });
                uri.remote = Some(Remote { host, port, tls: has_tls.then_some(tls) });
            }
        }
        Ok(uri)
    }

    /// Takes a parameter. Those that mean nothing here are passed over, as RabbitMQ does.
    fn take(&mut self, name: &str, value: &str, tls: &mut TlsOptions) -> Result<(), String> {
        let wrong = || format!("{{invalid_amqp_params_parameter,{name},\"{value}\"}}");
        let number = || value.parse::<u64>().map_err(|_| wrong());
        match name {
            "heartbeat" => self.heartbeat_s = number()?.try_into().map_err(|_| wrong())?,
            "frame_max" => self.frame_max = number()?.try_into().map_err(|_| wrong())?,
            "connection_timeout" => self.patience = Duration::from_millis(number()?),
            "channel_max" | "depth" => drop(number()?),
            "auth_mechanism" => self.mechanisms.push(match value.rsplit(':').next().unwrap_or_default() {
                "plain" => Mechanism::Plain,
                "amqplain" => Mechanism::AmqPlain,
                "external" => Mechanism::External,
                _ => return Err(format!("{{unknown_mechanism,\"{value}\"}}")),
            }),
            "sasl" => self.sasl = Some(value.to_owned()),
            "hostname" => self.hostname = Some(value.to_owned()),
            "idle_time_out" => self.idle_time_out_ms = value.parse().ok(),
            "cacertfile" => tls.authorities = Some(value.into()),
            "certfile" => tls.certificate = Some(value.into()),
            "keyfile" => tls.key = Some(value.into()),
            "password" => tls.key_password = Some(value.to_owned()),
            "server_name_indication" if value != "disable" => tls.server_name = Some(value.to_owned()),
            "verify" => {
                tls.verify_none = match value {
                    "verify_peer" => false,
                    "verify_none" => true,
                    _ => return Err(format!("{{invalid_ssl_parameter,verify,\"{value}\"}}")),
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// Text with `%2F` for a slash.
fn unescape(text: &str) -> Result<String, String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&first, after)) = rest.split_first() {
        rest = after;
        if first != b'%' {
            bytes.push(first);
            continue;
        }
        let digits = rest.get(..2).and_then(|digits| std::str::from_utf8(digits).ok());
        let byte = digits.and_then(|digits| u8::from_str_radix(digits, 16).ok());
        bytes.push(byte.ok_or_else(|| format!("{{unterminated_entity,\"{text}\"}}"))?);
        rest = &rest[2..];
    }
    String::from_utf8(bytes).map_err(|_| "not_utf8".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Uri {
        Uri::parse(text, "/").expect(text)
    }

    #[test]
    fn a_uri_without_a_host_is_this_node() {
        for (text, vhost, user) in [
            ("amqp://", "/", None),
            ("amqp:///v", "v", None),
            ("amqp:///%2F", "/", None),
            ("amqp://me@/v", "v", Some("me")),
        ] {
            let uri = parse(text);
            assert_eq!((uri.remote, uri.vhost.as_str(), uri.user.as_deref()), (None, vhost, user), "{text}");
        }
        assert_eq!(Uri::parse("amqp://", "mine").expect("valid").vhost, "mine");
    }

    #[test]
    fn all_that_a_uri_says_is_understood() {
        let uri = parse(
            "amqps://a:b%40c@[::1]:99/v%2f1?heartbeat=5&cacertfile=%2Fca.pem&certfile=c&keyfile=k&password=p&verify=verify_none\
             &server_name_indication=x&auth_mechanism=external&connection_timeout=1500&depth=2&unknown=1",
        );
        let remote = uri.remote.as_ref().expect("another broker");
        assert_eq!((remote.host.as_str(), remote.port), ("::1", 99));
        let tls = remote.tls.as_ref().expect("with TLS");
        assert_eq!(tls.authorities.as_deref(), Some(std::path::Path::new("/ca.pem")));
        assert!(tls.verify_none && tls.server_name.as_deref() == Some("x") && tls.key_password.is_some());
        assert_eq!((uri.user.as_deref(), uri.password.as_deref(), uri.vhost.as_str()), (Some("a"), Some("b@c"), "v/1"));
        assert_eq!(
            (uri.heartbeat_s, uri.patience, &uri.mechanisms[..]),
            (5, Duration::from_millis(1500), &[Mechanism::External][..])
        );
        assert_eq!(uri.to_string(), "amqps://[::1]:99/v%2f1", "without secrets");
        assert_eq!(format!("{uri:?}"), uri.to_string());
        assert_eq!(parse("amqps://h").remote.expect("a host").port, 5671);
        assert_eq!(parse("amqp://h/").vhost, "", "as RabbitMQ has it");
    }

    #[test]
    fn what_makes_no_sense_is_refused_with_the_reason() {
        for (text, reason) in [
            ("http://h", "unexpected_uri_scheme"),
            ("h", "unable_to_parse_uri"),
            ("amqp://:5672", "port_requires_host"),
            ("amqp://h:0", "port_out_of_range"),
            ("amqp://h:70000", "port_out_of_range"),
            ("amqp://h/a/b", "invalid_vhost"),
            ("amqp://h/%2", "unterminated_entity"),
            ("amqp://h?heartbeat=soon", "invalid_amqp_params_parameter"),
            ("amqps://h?verify=maybe", "invalid_ssl_parameter"),
            ("amqp://h?auth_mechanism=crdemo", "unknown_mechanism"),
        ] {
            let error = Uri::parse(text, "/").expect_err(text);
            assert!(error.contains(reason), "{error}");
        }
        assert_eq!(without_secrets("amqp://a:b@h:1/v?password=x"), "amqp://h:1/v");
    }
}
