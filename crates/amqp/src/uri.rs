//! The syntax of AMQP URIs: `scheme://user:password@host:port/vhost?query`.
//!
//! The caller decodes the parts, and decides which schemes, defaults and query parameters apply.

/// The parts of a URI, still percent-encoded. The type has no `Debug`, because it contains passwords.
#[derive(Clone, Copy)]
pub struct UriParts<'a> {
    /// The text before `://`.
    pub scheme: &'a str,
    /// The user name. `None`: the URI has no `@`.
    pub user: Option<&'a str>,
    /// The password. `None`: no colon follows the user name.
    pub password: Option<&'a str>,
    /// The host, which may be empty. An IPv6 address includes its brackets.
    pub host: &'a str,
    /// The port, which may be empty or invalid.
    pub port: Option<&'a str>,
    /// The path without its first slash. `None`: the URI has no path.
    pub vhost: Option<&'a str>,
    /// The text after `?`.
    pub query: &'a str,
}

impl<'a> UriParts<'a> {
    /// Splits a URI. Returns `None` if it has no scheme.
    #[must_use]
    pub fn split(text: &'a str) -> Option<Self> {
        text.split_once("://").map(|(scheme, rest)| Self::with_scheme(scheme, rest))
    }

    /// Splits the text that follows `://`.
    #[must_use]
    pub fn with_scheme(scheme: &'a str, rest: &'a str) -> Self {
        let split = |text: &'a str, at: char| text.split_once(at).map_or((text, None), |(a, b)| (a, Some(b)));
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, vhost) = split(rest, '/');
        let (login, address) = authority.rsplit_once('@').map_or((None, authority), |(a, b)| (Some(split(a, ':')), b));
        let with_port = address.rsplit_once(':').filter(|(_, port)| !port.contains(']'));
        let (host, port) = with_port.map_or((address, None), |(host, port)| (host, Some(port)));
        let (user, password) = login.unzip();
        Self { scheme, user, password: password.flatten(), host, port, vhost, query }
    }

    /// The host without the brackets of an IPv6 address.
    #[must_use]
    pub fn host_name(&self) -> &'a str {
        self.host.trim_start_matches('[').trim_end_matches(']')
    }
}

/// Omits the credentials and the query, so that the result can be logged.
impl std::fmt::Display for UriParts<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}://{}", self.scheme, self.host)?;
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))?;
        self.vhost.map_or(Ok(()), |vhost| write!(f, "/{vhost}"))
    }
}
