//! What a user may do in a virtual host.

use std::collections::VecDeque;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use amqp::{Exception, MethodId, ReplyCode};

use super::AuthError;
use super::pattern::Pattern;

/// One of the three permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Permission {
    /// To create and delete.
    Configure,
    /// To put messages in: publish, the queue's side of a bind.
    Write,
    /// To take messages out: consume, get, purge, the exchange's side of a bind.
    Read,
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Configure => "configure",
            Self::Write => "write",
            Self::Read => "read",
        })
    }
}

/// What a permission is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource<'a> {
    /// The queue of that name.
    Queue(&'a str),
    /// The exchange of that name; the empty name is the default exchange.
    Exchange(&'a str),
}

impl Resource<'_> {
    /// The name that permissions are matched against and messages show: the default exchange is `amq.default`.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Exchange("") => "amq.default",
            Self::Exchange(name) | Self::Queue(name) => name,
        }
    }
}

impl fmt::Display for Resource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self {
            Self::Queue(_) => "queue",
            Self::Exchange(_) => "exchange",
        };
        write!(f, "{kind} '{}'", self.name())
    }
}

/// An operation in a virtual host that needs authorization.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access<'a> {
    /// Using the virtual host from this client address.
    Vhost(IpAddr),
    /// Configuring, writing to or reading from a queue or an exchange.
    Resource(Resource<'a>, Permission),
    /// Publishing with (write) or binding (read) a routing key on a topic exchange. This is checked in addition to the exchange itself.
    Topic {
        /// The name of the exchange.
        exchange: &'a str,
        /// The routing key or binding key.
        routing_key: &'a str,
        /// Write or read.
        permission: Permission,
    },
}

impl Access<'_> {
    /// The error for a user who is denied this access, with RabbitMQ's reply code and text.
    #[must_use]
    pub fn refusal(self, user: &str, vhost: &str, method: MethodId) -> Exception {
        let (code, access) = match self {
            Self::Vhost(_) => (ReplyCode::NotAllowed, "access to".to_owned()),
            Self::Resource(resource, permission) => {
                (ReplyCode::AccessRefused, format!("{permission} access to {resource} in"))
            }
            Self::Topic { exchange, routing_key, permission } => {
                let exchange = Resource::Exchange(exchange);
                (ReplyCode::AccessRefused, format!("{permission} access to topic '{routing_key}' in {exchange} in"))
            }
        };
        Exception::new(code, format!("{access} vhost '{vhost}' refused for user '{user}'"), method)
    }
}

/// A user's three regular expressions in one virtual host.
#[derive(Clone, Debug)]
pub struct Permissions {
    configure: Pattern,
    write: Pattern,
    read: Pattern,
}

impl Permissions {
    pub(super) fn new(configure: &str, write: &str, read: &str) -> Result<Self, AuthError> {
        let compile =
            |permission, source| Pattern::new(source).map_err(|error| AuthError::InvalidPattern { permission, error });
        Ok(Self {
            configure: compile(Permission::Configure, configure)?,
            write: compile(Permission::Write, write)?,
            read: compile(Permission::Read, read)?,
        })
    }

    /// The regular expression of one permission.
    #[must_use]
    pub fn pattern(&self, permission: Permission) -> &Pattern {
        match permission {
            Permission::Configure => &self.configure,
            Permission::Write => &self.write,
            Permission::Read => &self.read,
        }
    }

    /// Whether the permission covers a resource of that name.
    #[must_use]
    pub fn allows(&self, permission: Permission, name: &str) -> bool {
        self.pattern(permission).matches(name)
    }
}

/// A user's regular expressions on the routing keys of one topic exchange.
#[derive(Clone, Debug)]
pub struct TopicPermissions {
    write: Pattern,
    read: Pattern,
}

impl TopicPermissions {
    /// Compiles the expressions for a user in a virtual host.
    ///
    /// # Errors
    /// [`AuthError::InvalidPattern`].
    pub fn new(vhost: &str, user: &str, write: &str, read: &str) -> Result<Self, AuthError> {
        let compile = |permission, source: &str| {
            Pattern::compile(source, &expand(source, vhost, user, CLIENT_ID))
                .map_err(|error| AuthError::InvalidPattern { permission, error })
        };
        Ok(Self { write: compile(Permission::Write, write)?, read: compile(Permission::Read, read)? })
    }

    /// The regular expression on keys that are published with.
    #[must_use]
    pub fn write(&self) -> &Pattern {
        &self.write
    }

    /// The regular expression on keys that are bound.
    #[must_use]
    pub fn read(&self) -> &Pattern {
        &self.read
    }

    /// Whether the routing key is covered; configure does not depend on it.
    #[must_use]
    pub fn allows(&self, permission: Permission, routing_key: &str) -> bool {
        match permission {
            Permission::Configure => true,
            Permission::Write => self.write.matches(routing_key),
            Permission::Read => self.read.matches(routing_key),
        }
    }

    /// [`Self::allows`] for a connection that may have a client ID.
    pub(super) fn allows_client(
        &self,
        permission: Permission,
        routing_key: &str,
        vhost: &str,
        user: &str,
        client_id: Option<&str>,
    ) -> bool {
        let stored = if permission == Permission::Write { &self.write } else { &self.read };
        let source = stored.as_str();
        // In a binding key, such a client ID would match the topics of all clients.
        let has_wildcard = |client_id: &str| client_id.split('.').any(|word| word == "*" || word == "#");
        let client_id = client_id.filter(|client_id| permission != Permission::Read || !has_wildcard(client_id));
        match client_id.filter(|_| permission != Permission::Configure && source.contains(CLIENT_ID)) {
            Some(client_id) => compile_cached(&expand(source, vhost, user, client_id))
                // A client ID that makes the stored expression invalid must not gain access through a translation.
                .is_some_and(|pattern| {
                    (stored.is_translated() || !pattern.is_translated()) && pattern.matches(routing_key)
                }),
            None => self.allows(permission, routing_key),
        }
    }
}

/// The variable for an MQTT client ID. For other connections it is literal text.
const CLIENT_ID: &str = "{client_id}";

/// The number of cached expressions with a client ID. One per connection would take more memory than the connection itself.
const MAX_CACHED_PATTERNS: usize = 128;

/// Compiles an expression unless it was compiled recently. Returns `None` if it is invalid.
fn compile_cached(expression: &str) -> Option<Arc<Pattern>> {
    static CACHE: Mutex<VecDeque<Arc<Pattern>>> = Mutex::new(VecDeque::new());
    let lock = || CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(pattern) = lock().iter().find(|pattern| pattern.as_str() == expression) {
        return Some(Arc::clone(pattern));
    }
    let pattern = Arc::new(Pattern::new(expression).ok()?);
    let mut cache = lock();
    cache.truncate(MAX_CACHED_PATTERNS - 1);
    cache.push_front(Arc::clone(&pattern));
    Some(pattern)
}

/// Replaces the variables of an expression with escaped values, so that a user called `.*` gains nothing.
fn expand(source: &str, vhost: &str, user: &str, client_id: &str) -> String {
    let mut expression = String::with_capacity(source.len());
    let mut rest = source;
    while let Some(open) = rest.find('{') {
        expression.push_str(&rest[..open]);
        rest = &rest[open..];
        let variables = [
            ("{username}", regex::escape(user)),
            ("{vhost}", regex::escape(vhost)),
            (CLIENT_ID, regex::escape(client_id)),
        ];
        match variables.iter().find(|(variable, _)| rest.starts_with(variable)) {
            Some((variable, value)) => {
                expression.push_str(value);
                rest = &rest[variable.len()..];
            }
            None => {
                expression.push('{');
                rest = &rest[1..];
            }
        }
    }
    expression.push_str(rest);
    expression
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_in_topic_patterns_are_taken_literally_and_never_expanded_again() {
        assert_eq!(expand("^{username}-{vhost}$", "a.b", ".*", ""), r"^\.\*-a\.b$");
        assert_eq!(expand("{username}", "v", "{vhost}", ""), r"\{vhost\}");
        assert_eq!(expand("a{2,3}{client_id}{", "v", "u", CLIENT_ID), r"a{2,3}\{client_id\}{");
        assert_eq!(expand("^{client_id}$", "v", "u", ".*"), r"^\.\*$");
    }

    #[test]
    fn the_expression_of_a_client_is_cached_until_others_replace_it() {
        let compile = |client: usize| compile_cached(&format!("^cached{client}$")).expect("a valid expression");
        let first = compile(0);
        assert!(Arc::ptr_eq(&first, &compile(0)));
        assert!((1..=MAX_CACHED_PATTERNS).all(|client| !compile(client).matches("cached0")));
        assert!(!Arc::ptr_eq(&first, &compile(0)));
    }

    #[test]
    fn default_exchange_is_matched_and_shown_as_amq_default() {
        assert_eq!(Resource::Exchange("").name(), "amq.default");
        assert_eq!(Resource::Exchange("").to_string(), "exchange 'amq.default'");
        assert_eq!(Resource::Queue("").to_string(), "queue ''");
    }
}
