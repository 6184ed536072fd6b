//! Users and groups in a directory (RabbitMQ's guide "LDAP"): who can bind with a password is who it says to be, and queries say what it may do.

mod link;
mod query;
mod template;

use std::time::Duration;

use ldap3::{Scope, ldap_escape};

pub use query::{Query, Text};
use tls::client::TlsOptions;

use crate::chain::{Found, No, Proof};
use crate::{Attempt, Identity, Question, SettingsError};
use link::{Bind, Link, Links, NoLink};
use query::Context;
use template::Variables;

/// Longest time for an answer, also where the operator wants none: who waits for it is a client, which has less patience.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// As whom the directory is asked.
#[derive(Clone, Default, PartialEq, Eq)]
pub enum BindAs {
    /// As the user that it is about.
    #[default]
    User,
    /// As nobody.
    Anonymous,
    /// As somebody who may look: the entry's name and its password.
    Entry(String, String),
}

impl std::fmt::Debug for BindAs {
    /// Passwords do not belong in logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::User => f.write_str("User"),
            Self::Anonymous => f.write_str("Anonymous"),
            Self::Entry(dn, _) => f.debug_tuple("Entry").field(dn).finish_non_exhaustive(),
        }
    }
}

/// Whether others can read what is said.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encryption {
    /// They can.
    #[default]
    None,
    /// TLS from the first byte.
    Tls,
    /// TLS after a word without it.
    StartTls,
}

/// The keys `auth_ldap`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LdapSettings {
    /// Hosts, which are tried in their order.
    pub servers: Vec<String>,
    /// Their port.
    pub port: u16,
    /// TLS or none.
    pub encryption: Encryption,
    /// Whom to trust.
    pub tls: TlsOptions,
    /// How long connecting and each answer may take.
    pub timeout: Duration,
    /// How long a connection waits for the next question.
    pub idle_timeout: Duration,
    /// Most connections.
    pub pool_size: usize,
    /// As what a user logs in to the directory, if that is not the name of its entry.
    pub user_bind_pattern: Option<String>,
    /// The name of a user's entry, or what is looked for in [`Self::dn_lookup_attribute`].
    pub user_dn_pattern: String,
    /// The attribute by which a user's entry is found. `None`: its name is known.
    pub dn_lookup_attribute: Option<String>,
    /// Below which entry it is looked for.
    pub dn_lookup_base: Option<String>,
    /// Who looks. [`BindAs::User`]: the user, once it is logged in.
    pub dn_lookup_bind: BindAs,
    /// Who asks the queries.
    pub other_bind: BindAs,
    /// Below which entry nested groups are.
    pub group_lookup_base: Option<String>,
    /// Which tags a user has.
    pub tag_queries: Vec<(String, Query)>,
    /// Whether it may open a virtual host.
    pub vhost_access_query: Query,
    /// Whether it may do something to a queue or an exchange.
    pub resource_access_query: Query,
    /// Whether it may use a routing key.
    pub topic_access_query: Query,
    /// Whether the log has each decision.
    pub logs: bool,
}

impl Default for LdapSettings {
    fn default() -> Self {
        Self {
            servers: Vec::new(),
            port: 389,
            encryption: Encryption::None,
            tls: TlsOptions::default(),
            timeout: MAX_TIMEOUT,
            idle_timeout: Duration::from_secs(300),
            pool_size: 64,
            user_bind_pattern: None,
            user_dn_pattern: "${username}".to_owned(),
            dn_lookup_attribute: None,
            dn_lookup_base: None,
            dn_lookup_bind: BindAs::User,
            other_bind: BindAs::User,
            group_lookup_base: None,
            tag_queries: vec![("administrator".to_owned(), Query::Constant(false))],
            vhost_access_query: Query::Constant(true),
            resource_access_query: Query::Constant(true),
            topic_access_query: Query::Constant(true),
            logs: false,
        }
    }
}

/// An entry in the directory.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    dn: String,
    /// `None`: it came with a certificate.
    bind: Option<Bind>,
}

/// The directory.
#[derive(Debug)]
pub(crate) struct Directory {
    settings: LdapSettings,
    links: Links,
}

impl From<NoLink> for No {
    fn from(no: NoLink) -> Self {
        match no {
            NoLink::Refused(reason) => Self::Refused(reason),
            NoLink::Unavailable(reason) => Self::Unavailable(reason),
        }
    }
}

impl Directory {
    pub(crate) fn new(settings: LdapSettings) -> Result<Self, SettingsError> {
        if settings.servers.is_empty() {
            let text = "auth_backends includes ldap, but no server is configured; set auth_ldap.servers.1";
            return Err(SettingsError(text.to_owned()));
        }
        if settings.dn_lookup_attribute.is_some() && settings.dn_lookup_base.is_none() {
            let text = "auth_ldap.dn_lookup_attribute requires auth_ldap.dn_lookup_base";
            return Err(SettingsError(text.to_owned()));
        }
        Ok(Self { links: Links::new(&settings)?, settings })
    }

    /// Finds a user and checks its password.
    pub(crate) async fn log_in(&self, attempt: &Attempt) -> Result<Found, No> {
        let settings = &self.settings;
        let mut variables = Variables::of(&attempt.user);
        let pattern = variables.fill_dn(&settings.user_dn_pattern);
        let (mut link, entry) = match &attempt.password {
            // A directory lets everybody in without a password, as nobody (RFC 4513, section 5.1.2).
            Some(password) if password.is_empty() => return Err(No::Refused("the password is empty".to_owned())),
            Some(password) => {
                let password = String::from_utf8(password.clone());
                let password = password.map_err(|_| No::Refused("the password is not valid UTF-8".to_owned()))?;
                let found_before = match self.bind_of(&settings.dn_lookup_bind, None) {
                    Some(lookup) if settings.dn_lookup_attribute.is_some() => {
                        let mut link = self.links.bind(&lookup).await.map_err(unavailable)?;
                        let dn = self.look_up(&mut link, &attempt.user, &pattern).await?;
                        self.links.keep(link);
                        Some(dn)
                    }
                    _ => None,
                };
                let as_whom = match (&found_before, &settings.user_bind_pattern) {
                    (Some(dn), _) => dn.clone(),
                    (None, Some(pattern)) => variables.fill(pattern),
                    (None, None) => pattern.clone(),
                };
                let bind = Bind { dn: as_whom, password };
                let mut link = self.links.bind(&bind).await?;
                let dn = match found_before {
                    Some(dn) => dn,
                    None => self.look_up(&mut link, &attempt.user, &pattern).await?,
                };
                (link, Entry { dn, bind: Some(bind) })
            }
            None => {
                let bind = self.bind_of(&settings.other_bind, None).ok_or_else(|| {
                    let text = "authenticating a user without a password requires auth_ldap.other_bind";
                    No::Refused(text.to_owned())
                })?;
                let mut link = self.links.bind(&bind).await.map_err(unavailable)?;
                let dn = self.look_up(&mut link, &attempt.user, &pattern).await?;
                (link, Entry { dn, bind: None })
            }
        };
        if let Some(other) = self.bind_of(&settings.other_bind, None) {
            self.links.keep(link);
            link = self.links.bind(&other).await.map_err(unavailable)?;
        }
        variables.add("user_dn", &entry.dn);
        let mut tags = Vec::new();
        for (tag, query) in &settings.tag_queries {
            if query.ask(&mut link, &self.context(&variables)).await.map_err(No::Unavailable)? {
                tags.push(tag.clone());
            }
        }
        self.links.keep(link);
        if settings.logs {
            tracing::info!(user = attempt.user, dn = entry.dn, ?tags, "LDAP authentication succeeded");
        }
        Ok(Found { name: attempt.user.clone(), tags, expires_at: None, proof: Proof::Entry(entry) })
    }

    /// Asks what a user may do.
    pub(crate) async fn ask(&self, identity: &Identity, entry: &Entry, question: &Question) -> Result<bool, String> {
        let mut variables = Variables::of(&identity.name);
        variables.add("user_dn", &entry.dn);
        let query = match question {
            Question::Vhost { vhost, .. } => {
                variables.add("vhost", vhost);
                &self.settings.vhost_access_query
            }
            Question::Resource { vhost, kind, name, permission } => {
                variables.add("vhost", vhost);
                variables.add("resource", kind.name());
                variables.add("name", name);
                variables.add("permission", permission.name());
                &self.settings.resource_access_query
            }
            Question::Topic { vhost, exchange, routing_key, permission } => {
                variables.add("vhost", vhost);
                variables.add("resource", "topic");
                variables.add("name", exchange);
                variables.add("permission", permission.name());
                variables.add("routing_key", routing_key);
                &self.settings.topic_access_query
            }
        };
        // Most installations leave most questions as they are: nobody needs to be asked then.
        let answer = if let Query::Constant(answer) = query {
            *answer
        } else {
            let bind = self.bind_of(&self.settings.other_bind, entry.bind.as_ref());
            let bind = bind.ok_or("cannot bind as a user who has no password; set auth_ldap.other_bind")?;
            let mut link = self.links.bind(&bind).await.map_err(|no| No::from(no).reason())?;
            let answer = query.ask(&mut link, &self.context(&variables)).await?;
            self.links.keep(link);
            answer
        };
        if self.settings.logs {
            tracing::info!(user = identity.name, check = ?question, allowed = answer, "LDAP authorization result");
        }
        Ok(answer)
    }

    fn context<'a>(&'a self, variables: &'a Variables) -> Context<'a> {
        let settings = &self.settings;
        let group_base = settings.group_lookup_base.as_deref().or(settings.dn_lookup_base.as_deref());
        Context { variables, group_base }
    }

    /// The name of a user's entry.
    async fn look_up(&self, link: &mut Link, user: &str, pattern: &str) -> Result<String, No> {
        let (Some(attribute), Some(base)) = (&self.settings.dn_lookup_attribute, &self.settings.dn_lookup_base) else {
            return Ok(pattern.to_owned());
        };
        let value = Variables::of(user).fill(&self.settings.user_dn_pattern);
        let filter = format!("({attribute}={})", ldap_escape(value));
        let found = link.find(base, Scope::Subtree, &filter).await.map_err(No::Unavailable)?;
        match found.as_slice() {
            [dn] => Ok(dn.clone()),
            [] => Err(No::Refused(format!("no entry matches {filter} under {base}"))),
            several => Err(No::Refused(format!("{} entries match {filter} under {base}", several.len()))),
        }
    }

    /// As whom to ask; `None`: as a user who is not known yet.
    fn bind_of(&self, bind: &BindAs, user: Option<&Bind>) -> Option<Bind> {
        match bind {
            BindAs::User => user.cloned(),
            BindAs::Anonymous => Some(Bind { dn: String::new(), password: String::new() }),
            BindAs::Entry(dn, password) => Some(Bind { dn: dn.clone(), password: password.clone() }),
        }
    }
}

/// If the operator's own entry is refused, that says nothing about a user.
fn unavailable(no: NoLink) -> No {
    No::Unavailable(No::from(no).reason())
}
