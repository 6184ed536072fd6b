//! Who may log in, and who may do what: users, password hashes, tags, and permissions per virtual host.
//!
//! [`AccessControl`] is the internal authentication and authorization backend. It uses no clock, no runtime and no I/O except for the salt
//! of a new password. Protocols do not call it directly: the `session` crate selects the backend that is responsible for a user.
//!
//! The rules are RabbitMQ's (its "Access Control" guide): three regular expressions per user and virtual host, named
//! configure, write and read; topic permissions narrow routing keys on top. Which operation needs which permission on
//! what is the caller's knowledge; SASL responses are taken apart in [`sasl`].

mod password;
mod pattern;
mod pcre;
mod permissions;
mod rules;
pub mod sasl;
mod user;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crate::one_or_all;

pub use password::{HashAlgorithm, Password, PasswordHash};
pub use pattern::{MAX_PATTERN_BYTES, Pattern, PatternError};
pub use permissions::{Access, Permission, Permissions, Resource, TopicPermissions};
pub use rules::{LoginRules, Mechanism, PasswordRules};
use user::NODE_ITSELF;
pub use user::{Tag, User};

/// Longest user name in bytes: what fits the short strings in which names travel.
const MAX_NAME_BYTES: usize = 255;

/// A change to users or permissions that was refused; nothing was changed.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum AuthError {
    /// A user name that is empty or too long to travel in a short string.
    #[error("a username must be 1 to {MAX_NAME_BYTES} bytes long")]
    InvalidName,
    /// The named user does not exist.
    #[error("user '{0}' does not exist")]
    NoSuchUser(String),
    /// A password hash that is not base64 of four bytes of salt and a hash of the algorithm's length.
    #[error("the password hash is not base64 of a 4-byte salt and a {0} hash")]
    InvalidHash(HashAlgorithm),
    /// A password that the operator's rules do not allow.
    #[error("{0}")]
    BadPassword(String),
    /// One of the three regular expressions cannot be used.
    #[error("invalid regular expression for {permission}: {error}")]
    InvalidPattern {
        /// Which of the three it is.
        permission: Permission,
        /// What is wrong with it.
        error: PatternError,
    },
    /// The operating system gave no random bytes for a salt.
    #[error("cannot get random bytes for a password salt: {0}")]
    NoEntropy(String),
}

/// Why a login was refused. For the log only: the peer is told the same in every case.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
pub enum LoginError {
    /// No such user. Reads like a wrong password: the log may be shown where existing names are a secret.
    #[error("user '{0}' - invalid credentials")]
    UnknownUser(String),
    /// A wrong password, or a user without one.
    #[error("user '{0}' - invalid credentials")]
    BadPassword(String),
    /// Empty passwords are refused, whatever is stored.
    #[error("user '{0}' attempted to log in with a blank password, which is never accepted")]
    BlankPassword(String),
    /// Right credentials from a place where this user may not come from.
    #[error("user '{0}' can only connect via localhost")]
    LoopbackOnly(String),
    /// The user is who a certificate says, and there is none.
    #[error("the client presented no certificate")]
    NoCertificate,
    /// The certificate does not have the name that counts.
    #[error("the certificate has no name of the type that ssl_cert_login_from selects")]
    NamelessCertificate,
    /// No backend that was asked lets the user in. Says who, and why.
    #[error("{0}")]
    Elsewhere(String),
}

/// All users and permissions of a node.
///
/// Invariants:
/// - every user in `permissions` and `topic_permissions` is in `users`;
/// - `version` grows with every change, so that a cache filled at one version is right as long as it is the current one.
#[derive(Debug, Default)]
pub struct AccessControl {
    users: BTreeMap<String, Arc<User>>,
    /// By user, then by virtual host.
    permissions: BTreeMap<String, BTreeMap<String, Arc<Permissions>>>,
    /// By user, then by virtual host and exchange.
    topic_permissions: BTreeMap<String, BTreeMap<(String, String), Arc<TopicPermissions>>>,
    loopback_users: BTreeSet<String>,
    version: u64,
}

impl AccessControl {
    /// No users, no permissions.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Counts the changes: a cache that was filled at this version is right while the version stays.
    #[must_use]
    #[inline]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Creates the user, or replaces its password and tags; permissions stay.
    ///
    /// # Errors
    /// A name that cannot travel, a malformed hash, no entropy.
    pub fn put_user(&mut self, name: &str, password: Password<'_>, tags: Vec<Tag>) -> Result<(), AuthError> {
        self.put_user_hash(name, PasswordHash::new(password)?, tags)
    }

    /// The same with a hash that was made before.
    ///
    /// # Errors
    /// A name that cannot travel.
    pub fn put_user_hash(&mut self, name: &str, hash: Option<PasswordHash>, tags: Vec<Tag>) -> Result<(), AuthError> {
        if name.is_empty() || name.len() > MAX_NAME_BYTES || name == NODE_ITSELF {
            return Err(AuthError::InvalidName);
        }
        let mut user = User::new(name, hash, tags);
        user.account = self.users.get(name).map_or(self.version, |earlier| earlier.account);
        self.users.insert(name.to_owned(), Arc::new(user));
        self.version += 1;
        Ok(())
    }

    /// Whether an earlier result of [`Self::user`] still exists. A later user of the same name counts only if it has the same password hash
    /// and tags, as the users of a snapshot do.
    #[must_use]
    pub fn still_has(&self, earlier: &User) -> bool {
        self.users.get(earlier.name()).is_some_and(|it| {
            it.account == earlier.account || it.password() == earlier.password() && it.tags() == earlier.tags()
        })
    }

    /// Deletes the user and all its permissions. Its connections are the caller's to close.
    ///
    /// # Errors
    /// [`AuthError::NoSuchUser`].
    pub fn delete_user(&mut self, name: &str) -> Result<(), AuthError> {
        self.users.remove(name).ok_or_else(|| AuthError::NoSuchUser(name.to_owned()))?;
        self.permissions.remove(name);
        self.topic_permissions.remove(name);
        self.version += 1;
        Ok(())
    }

    /// The users in the order of their names.
    pub fn users(&self) -> impl Iterator<Item = &Arc<User>> {
        self.users.values()
    }

    /// One user, or all in the order of their names.
    pub fn select_users(&self, name: Option<&str>) -> impl Iterator<Item = &Arc<User>> {
        one_or_all(&self.users, name).map(|(_, user)| user)
    }

    /// The user of that name.
    #[must_use]
    pub fn user(&self, name: &str) -> Option<&Arc<User>> {
        self.users.get(name)
    }

    /// Names the users who may only log in over loopback, in place of those named before.
    pub fn set_loopback_users(&mut self, names: impl IntoIterator<Item = String>) {
        self.loopback_users = names.into_iter().collect();
        self.version += 1;
    }

    /// Gives the user access to the virtual host, with these three regular expressions in place of former ones. Whether the
    /// virtual host exists is the caller's to check.
    ///
    /// # Errors
    /// [`AuthError::NoSuchUser`], [`AuthError::InvalidPattern`].
    pub fn set_permissions(
        &mut self,
        vhost: &str,
        user: &str,
        configure: &str,
        write: &str,
        read: &str,
    ) -> Result<(), AuthError> {
        self.check_user(user)?;
        let permissions = Permissions::new(configure, write, read)?;
        self.permissions.entry(user.to_owned()).or_default().insert(vhost.to_owned(), Arc::new(permissions));
        self.version += 1;
        Ok(())
    }

    /// Takes the user's access to the virtual host away. Nothing to take is no error.
    ///
    /// # Errors
    /// [`AuthError::NoSuchUser`].
    pub fn clear_permissions(&mut self, vhost: &str, user: &str) -> Result<(), AuthError> {
        self.check_user(user)?;
        if let Some(of_user) = self.permissions.get_mut(user) {
            of_user.remove(vhost);
        }
        self.version += 1;
        Ok(())
    }

    /// The user's permissions in the virtual host.
    #[must_use]
    pub fn permissions(&self, vhost: &str, user: &str) -> Option<&Arc<Permissions>> {
        self.permissions.get(user)?.get(vhost)
    }

    /// All permissions as (user, virtual host, permissions), in the order of the names.
    pub fn all_permissions(&self) -> impl Iterator<Item = (&str, &str, &Arc<Permissions>)> {
        self.select_permissions(None, None)
    }

    /// The permissions of one user or all users, in one virtual host or all.
    pub fn select_permissions<'a>(
        &'a self,
        user: Option<&'a str>,
        vhost: Option<&'a str>,
    ) -> impl Iterator<Item = (&'a str, &'a str, &'a Arc<Permissions>)> {
        one_or_all(&self.permissions, user).flat_map(move |(user, of_user)| {
            one_or_all(of_user, vhost).map(move |(vhost, permissions)| (user.as_str(), vhost.as_str(), permissions))
        })
    }

    /// Limits the routing keys that the user may publish with to the exchange (write) and bind to it (read). `{username}` and `{vhost}`
    /// in the regular expressions stand for the user's and the virtual host's names, taken literally.
    ///
    /// # Errors
    /// [`AuthError::NoSuchUser`], [`AuthError::InvalidPattern`].
    pub fn set_topic_permissions(
        &mut self,
        vhost: &str,
        user: &str,
        exchange: &str,
        write: &str,
        read: &str,
    ) -> Result<(), AuthError> {
        self.check_user(user)?;
        let permissions = TopicPermissions::new(vhost, user, write, read)?;
        let of_user = self.topic_permissions.entry(user.to_owned()).or_default();
        of_user.insert((vhost.to_owned(), exchange.to_owned()), Arc::new(permissions));
        self.version += 1;
        Ok(())
    }

    /// Takes the limits on routing keys away: of one exchange, or of all exchanges of the virtual host.
    ///
    /// # Errors
    /// [`AuthError::NoSuchUser`].
    pub fn clear_topic_permissions(
        &mut self,
        vhost: &str,
        user: &str,
        exchange: Option<&str>,
    ) -> Result<(), AuthError> {
        self.check_user(user)?;
        if let Some(of_user) = self.topic_permissions.get_mut(user) {
            of_user.retain(|(v, x), _| v != vhost || exchange.is_some_and(|exchange| x != exchange));
        }
        self.version += 1;
        Ok(())
    }

    /// All topic permissions as (user, virtual host, exchange, permissions), in the order of the names.
    pub fn all_topic_permissions(&self) -> impl Iterator<Item = (&str, &str, &str, &Arc<TopicPermissions>)> {
        self.select_topic_permissions(None, None)
    }

    /// The topic permissions of one user or all users, in one virtual host or all.
    pub fn select_topic_permissions<'a>(
        &'a self,
        user: Option<&'a str>,
        vhost: Option<&'a str>,
    ) -> impl Iterator<Item = (&'a str, &'a str, &'a str, &'a Arc<TopicPermissions>)> {
        one_or_all(&self.topic_permissions, user).flat_map(move |(user, of_user)| {
            (of_user.range((vhost.unwrap_or_default().to_owned(), String::new())..))
                .take_while(move |((other, _), _)| vhost.is_none_or(|vhost| vhost == other))
                .map(move |((vhost, exchange), p)| (user.as_str(), vhost.as_str(), exchange.as_str(), p))
        })
    }

    /// Forgets all permissions in a virtual host that is being deleted: a new one of the same name starts without.
    pub fn delete_vhost(&mut self, vhost: &str) {
        for of_user in self.permissions.values_mut() {
            of_user.remove(vhost);
        }
        for of_user in self.topic_permissions.values_mut() {
            of_user.retain(|(v, _), _| v != vhost);
        }
        self.version += 1;
    }

    /// Checks a name and a password that came from `peer`, which is the address of the socket's other end.
    ///
    /// The time taken tells neither whether the name exists nor how much of the password is right.
    ///
    /// # Errors
    /// Why the login is refused; for the log, not for the peer.
    pub fn authenticate(&self, user: &str, password: &[u8], peer: IpAddr) -> Result<Arc<User>, LoginError> {
        if password.is_empty() {
            return Err(LoginError::BlankPassword(user.to_owned()));
        }
        let Some(known) = self.users.get(user) else {
            PasswordHash::verify_nothing(password);
            return Err(LoginError::UnknownUser(user.to_owned()));
        };
        if !known.password_matches(password) {
            return Err(LoginError::BadPassword(user.to_owned()));
        }
        self.let_in(known, peer)
    }

    /// Lets a user in whom a certificate names that was checked.
    ///
    /// # Errors
    /// As [`Self::authenticate`].
    pub fn identified(&self, user: &str, peer: IpAddr) -> Result<Arc<User>, LoginError> {
        let known = self.users.get(user).ok_or_else(|| LoginError::UnknownUser(user.to_owned()))?;
        self.let_in(known, peer)
    }

    /// Whether a user may log in from this address. Whichever backend has let it in, nobody has the name of the node itself, which may do everything.
    ///
    /// # Errors
    /// [`LoginError::LoopbackOnly`], [`LoginError::UnknownUser`].
    pub fn let_in(&self, user: &Arc<User>, peer: IpAddr) -> Result<Arc<User>, LoginError> {
        if user.name() == NODE_ITSELF {
            return Err(LoginError::UnknownUser(user.name().to_owned()));
        }
        // Canonical first: on a dual-stack socket 127.0.0.1 arrives as ::ffff:127.0.0.1.
        if self.loopback_users.contains(user.name()) && !peer.to_canonical().is_loopback() {
            return Err(LoginError::LoopbackOnly(user.name().to_owned()));
        }
        Ok(Arc::clone(user))
    }

    /// Whether the stored permissions grant `access` in a virtual host. They grant nothing to a user whom an external backend authorizes,
    /// even if an internal user has the same name.
    #[must_use]
    pub fn allows(&self, user: &User, vhost: &str, access: Access<'_>) -> bool {
        let name = user.name();
        if user.authority().is_some() {
            return false;
        }
        if name == NODE_ITSELF {
            return true;
        }
        match access {
            // Three empty patterns are enough.
            Access::Vhost(_) => self.permissions(vhost, name).is_some(),
            Access::Resource(resource, permission) => {
                self.permissions(vhost, name).is_some_and(|stored| stored.allows(permission, resource.name()))
            }
            Access::Topic { exchange, routing_key, permission } => self
                .topic_permissions_of(name, vhost, exchange)
                .is_none_or(|stored| stored.allows_client(permission, routing_key, vhost, name, user.client_id())),
        }
    }

    fn topic_permissions_of(&self, user: &str, vhost: &str, exchange: &str) -> Option<&Arc<TopicPermissions>> {
        // Most users have no topic permissions: only those who do pay for a key.
        let of_user = self.topic_permissions.get(user).filter(|of_user| !of_user.is_empty())?;
        of_user.get(&(vhost.to_owned(), exchange.to_owned()))
    }

    fn check_user(&self, user: &str) -> Result<(), AuthError> {
        if self.users.contains_key(user) { Ok(()) } else { Err(AuthError::NoSuchUser(user.to_owned())) }
    }
}

#[cfg(test)]
mod tests;
