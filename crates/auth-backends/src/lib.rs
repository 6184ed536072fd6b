//! External authentication and authorization backends: HTTP, LDAP and OAuth 2.
//!
//! The broker passes an [`Attempt`] to [`Backends::log_in`], which tries each [`Link`] of the chain in order and
//! returns a [`Login`]. If an external backend authorizes the user, the login has an [`Identity`], and each permission
//! check is a [`Question`] for [`Backends::ask`]. Both calls wait for remote servers, so the caller runs them in a
//! separate task.
//!
//! The internal user database is behind the [`Internal`] trait. This crate has no users, AMQP or connections.
//!
//! Behaviour and defaults follow RabbitMQ's guides on access control, OAuth 2 and LDAP, and the README of its HTTP
//! backend.

mod cache;
mod chain;
mod client;
mod http;
mod ldap;
mod oauth2;
mod question;

use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

pub use cache::CacheSettings;
pub use chain::Backends;
pub use http::{HttpMethod, HttpSettings};
pub use ldap::{BindAs, Encryption, LdapSettings, MAX_TIMEOUT as MAX_LDAP_TIMEOUT, Query, Text};
pub use oauth2::{Begun, Grant, IssuerSettings, OAuth2Settings, ResourceServer, SignIn, SignInSettings, Tokens};
pub use question::{Permission, Question, ResourceKind, Verdict};

/// Something that knows users.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Backend {
    /// The node's own users and permissions.
    #[default]
    Internal,
    /// A server that is asked over HTTP.
    Http,
    /// A directory of users and groups.
    Ldap,
    /// Tokens say it themselves.
    OAuth2,
}

impl Backend {
    /// Its name in `auth_backends`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Internal => "internal",
            Self::Http => "http",
            Self::Ldap => "ldap",
            Self::OAuth2 => "oauth2",
        }
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// One of `auth_backends`: who says that somebody is who it says to be, and who says what it may do then.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// Checks names and passwords.
    pub authn: Backend,
    /// Knows the permissions.
    pub authz: Backend,
    /// Answers of the first are kept for a while: `auth_backends.N = cache`.
    pub authn_cached: bool,
    /// Those of the second likewise.
    pub authz_cached: bool,
}

impl Link {
    /// One that does both.
    #[must_use]
    pub fn to(backend: Backend) -> Self {
        Self { authn: backend, authz: backend, ..Self::default() }
    }
}

/// What an operator says about backends.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// In the order in which they are asked, until one lets the user in.
    pub chain: Vec<Link>,
    /// The same for the HTTP API. `None`: it is no other.
    pub http_api_chain: Option<Vec<Link>>,
    /// How answers are kept.
    pub cache: CacheSettings,
    /// The server that is asked over HTTP.
    pub http: HttpSettings,
    /// The directory.
    pub ldap: LdapSettings,
    /// Whose tokens count.
    pub oauth2: OAuth2Settings,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            chain: vec![Link::default()],
            http_api_chain: None,
            cache: CacheSettings::default(),
            http: HttpSettings::default(),
            ldap: LdapSettings::default(),
            oauth2: OAuth2Settings::default(),
        }
    }
}

impl Settings {
    /// Whether the node decides all by itself.
    #[must_use]
    pub fn are_internal(&self) -> bool {
        self.links().all(|link| *link == Link::default())
    }

    /// Whether somebody is asked there.
    fn asks(&self, backend: Backend) -> bool {
        self.links().any(|link| link.authn == backend || link.authz == backend)
    }

    fn links(&self) -> impl Iterator<Item = &Link> {
        self.chain.iter().chain(self.http_api_chain.iter().flatten())
    }
}

/// Who wants to log in.
#[derive(Clone)]
pub struct Attempt {
    /// The name. Who shows a token may leave it empty.
    pub user: String,
    /// A password or a token. `None`: a certificate was checked that has this name.
    pub password: Option<Vec<u8>>,
    /// It wants to use the HTTP API.
    pub is_over_http: bool,
    /// The client ID of the connection, if its protocol has one.
    pub client_id: Option<String>,
    /// The virtual host, if the protocol sends it with the credentials.
    pub vhost: Option<String>,
}

impl fmt::Debug for Attempt {
    /// Passwords do not belong in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Attempt").field("user", &self.user).finish_non_exhaustive()
    }
}

/// A user who is let in.
#[derive(Clone, Debug)]
pub struct Login {
    /// The user's name: that of the attempt, or the one in a token.
    pub name: String,
    /// Its tags.
    pub tags: Vec<String>,
    /// Whom to ask what it may do. `None`: the node knows.
    pub identity: Option<Arc<Identity>>,
    /// When the token expires that authenticated or authorizes the user.
    pub expires_at: Option<SystemTime>,
}

/// What a backend has to be told to know a user again.
#[derive(Debug)]
pub struct Identity {
    name: String,
    tags: Vec<String>,
    client_id: Option<String>,
    backend: Backend,
    is_cached: bool,
    proof: chain::Proof,
}

impl Identity {
    /// Who answers for it.
    #[must_use]
    pub fn backend(&self) -> Backend {
        self.backend
    }
}

/// Why somebody is not let in, or not answered: for the log, not for the peer. Names the backend and the reason.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
#[error("{0}")]
pub struct Refusal(pub(crate) String);

/// What a backend cannot be without: the node does not start.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
#[error("{0}")]
pub struct SettingsError(pub(crate) String);

/// What the node itself knows of users.
pub trait Internal: Sync {
    /// Checks a name and a password. Returns the user's tags.
    ///
    /// # Errors
    /// Why not, for the log.
    fn authenticate(&self, user: &str, password: &[u8]) -> Result<Vec<String>, String>;

    /// Looks a user up whom somebody else has checked. Returns its tags.
    ///
    /// # Errors
    /// It is not there.
    fn find(&self, user: &str) -> Result<Vec<String>, String>;
}
