//! A user: name, password hash, tags.

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use super::password::PasswordHash;

/// What a user is, apart from the permissions in virtual hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tag {
    /// May do everything in the management interface.
    Administrator,
    /// Sees all virtual hosts and node-wide figures.
    Monitoring,
    /// Sets policies in the virtual hosts it has access to.
    Policymaker,
    /// May use the management interface for what it could do over AMQP.
    Management,
    /// May publish with a `user-id` that is not its own.
    Impersonator,
    /// Any other word: kept, shown, without effect.
    Other(String),
}

impl Tag {
    /// The tag as it is written in definitions and shown.
    #[must_use]
    pub fn as_str(&self) -> &str {
        match self {
            Self::Administrator => "administrator",
            Self::Monitoring => "monitoring",
            Self::Policymaker => "policymaker",
            Self::Management => "management",
            Self::Impersonator => "impersonator",
            Self::Other(word) => word,
        }
    }
}

impl From<&str> for Tag {
    fn from(word: &str) -> Self {
        match word {
            "administrator" => Self::Administrator,
            "monitoring" => Self::Monitoring,
            "policymaker" => Self::Policymaker,
            "management" => Self::Management,
            "impersonator" => Self::Impersonator,
            other => Self::Other(other.to_owned()),
        }
    }
}

impl fmt::Display for Tag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A user as it is stored. Shared with the connections that it has open; a change makes a new one.
#[derive(Debug)]
pub struct User {
    name: String,
    password: Option<PasswordHash>,
    tags: Vec<Tag>,
    authority: Option<Arc<dyn Any + Send + Sync>>,
    expires_at: Option<SystemTime>,
    client_id: Option<Box<str>>,
    /// Distinguishes a stored user from earlier and later ones of the same name, within this process.
    pub(super) account: u64,
}

/// The name under which a node does something itself, such as to move messages for a shovel. It may do everything, and no user can have
/// its name.
pub(super) const NODE_ITSELF: &str = "\0node";

impl User {
    /// The node itself.
    #[must_use]
    pub fn of_node() -> Arc<Self> {
        Arc::new(Self::new(NODE_ITSELF, None, vec![Tag::Impersonator]))
    }

    pub(super) fn new(name: &str, password: Option<PasswordHash>, tags: Vec<Tag>) -> Self {
        Self { name: name.to_owned(), password, tags, authority: None, expires_at: None, client_id: None, account: 0 }
    }

    /// A user whom a chain of backends has authenticated. `authority` is the opaque state of the external backend that authorizes the user.
    /// Without it, the internal permissions of this name apply.
    #[must_use]
    pub fn authenticated(
        name: &str,
        tags: Vec<Tag>,
        authority: Option<Arc<dyn Any + Send + Sync>>,
        expires_at: Option<SystemTime>,
    ) -> Self {
        Self { authority, expires_at, ..Self::new(name, None, tags) }
    }

    /// The same user on a connection that has a client ID. Topic permissions refer to it as `{client_id}`.
    #[must_use]
    pub fn with_client_id(&self, client_id: &str) -> Self {
        let user = Self::authenticated(&self.name, self.tags.clone(), self.authority.clone(), self.expires_at);
        Self { client_id: Some(client_id.into()), ..user }
    }

    /// The client ID of [`Self::with_client_id`].
    #[must_use]
    pub fn client_id(&self) -> Option<&str> {
        self.client_id.as_deref()
    }

    /// When the credential expires with which the user authenticated.
    #[must_use]
    #[inline]
    pub fn expires_at(&self) -> Option<SystemTime> {
        self.expires_at
    }

    /// Who says what the user may do, if permissions here do not count.
    #[must_use]
    #[inline]
    pub fn authority(&self) -> Option<&Arc<dyn Any + Send + Sync>> {
        self.authority.as_ref()
    }

    /// The name, as it stands in permissions, logs and the `user-id` property.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The salted hash; `None` for a user who cannot log in with a password.
    #[must_use]
    pub fn password(&self) -> Option<&PasswordHash> {
        self.password.as_ref()
    }

    /// The tags in the order in which they were given.
    #[must_use]
    pub fn tags(&self) -> &[Tag] {
        &self.tags
    }

    /// Whether the user has the tag.
    #[must_use]
    pub fn has_tag(&self, tag: &Tag) -> bool {
        self.tags.contains(tag)
    }

    pub(super) fn password_matches(&self, password: &[u8]) -> bool {
        match &self.password {
            Some(hash) => hash.matches(password),
            None => {
                PasswordHash::verify_nothing(password);
                false
            }
        }
    }
}
