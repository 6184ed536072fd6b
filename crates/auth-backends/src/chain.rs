//! All backends, asked in the order in which the operator names them.

use std::sync::Arc;
use std::time::{Instant, SystemTime};

use ring::hmac;
use ring::rand::SystemRandom;

use crate::cache::Cache;
use crate::http::{Answer, Http};
use crate::ldap::{Directory, Entry};
use crate::oauth2::{Grants, OAuth2};
use crate::{Attempt, Backend, Identity, Internal, Link, Login, Question, Refusal, Settings, SettingsError, Verdict};

/// What a backend knows of somebody whom it lets in.
#[derive(Clone, Debug)]
pub(crate) struct Found {
    pub(crate) name: String,
    pub(crate) tags: Vec<String>,
    pub(crate) expires_at: Option<SystemTime>,
    pub(crate) proof: Proof,
}

/// What says later what somebody may do.
#[derive(Clone, Debug)]
pub(crate) enum Proof {
    /// The name does.
    Name,
    /// Queries to the directory do, in which it has this entry.
    Entry(Entry),
    /// What its token allows.
    Token(Arc<Grants>),
}

/// Why somebody is not let in.
pub(crate) enum No {
    /// The backend says so.
    Refused(String),
    /// It says nothing.
    Unavailable(String),
}

impl No {
    pub(crate) fn reason(self) -> String {
        let (Self::Refused(reason) | Self::Unavailable(reason)) = self;
        reason
    }
}

/// A login as it is kept: names and passwords themselves are not.
type LoginKey = (Backend, [u8; 32]);
/// A user with its tags, and what was asked.
type QuestionKey = (Backend, String, Vec<String>, Option<String>, Question);

/// The backends of a node.
#[derive(Debug)]
pub struct Backends {
    chain: Vec<Link>,
    http_api_chain: Option<Vec<Link>>,
    http: Option<Http>,
    directory: Option<Directory>,
    oauth2: Option<OAuth2>,
    logins: Cache<LoginKey, Result<Found, String>>,
    answers: Cache<QuestionKey, Verdict>,
    /// Makes the keys of logins, and is known to nobody.
    secret: hmac::Key,
}

impl Backends {
    /// Reads what the settings name. Other servers are not asked yet: they may start later.
    ///
    /// # Errors
    /// A file that cannot be used, or a setting that cannot be.
    pub fn new(settings: Settings) -> Result<Self, SettingsError> {
        let http = settings.asks(Backend::Http).then(|| Http::new(settings.http.clone())).transpose()?;
        let directory = settings.asks(Backend::Ldap).then(|| Directory::new(settings.ldap.clone())).transpose()?;
        let oauth2 = settings.asks(Backend::OAuth2).then(|| OAuth2::new(settings.oauth2.clone())).transpose()?;
        let secret = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new());
        Ok(Self {
            chain: settings.chain,
            http_api_chain: settings.http_api_chain,
            http,
            directory,
            oauth2,
            logins: Cache::new(settings.cache.clone()),
            answers: Cache::new(settings.cache),
            secret: secret
                .map_err(|_| SettingsError("cannot get random bytes from the operating system".to_owned()))?,
        })
    }

    /// Asks one after the other, until one lets the user in.
    ///
    /// # Errors
    /// What each of them said, for the log.
    pub async fn log_in(&self, attempt: &Attempt, internal: &dyn Internal) -> Result<Login, Refusal> {
        let mut refusals = Vec::new();
        let chain = self.http_api_chain.as_ref().filter(|_| attempt.is_over_http).unwrap_or(&self.chain);
        for link in chain {
            match self.log_in_by(link, attempt, internal).await {
                Ok(login) => return Ok(login),
                Err(refusal) => refusals.push(refusal),
            }
        }
        Err(Refusal(format!("user '{}' - {}", attempt.user, refusals.join("; "))))
    }

    async fn log_in_by(&self, link: &Link, attempt: &Attempt, internal: &dyn Internal) -> Result<Login, String> {
        let mut found = self.authenticate(link.authn, link.authn_cached, attempt, internal).await?;
        if link.authz != link.authn {
            let permissions = if link.authz == Backend::Internal {
                let tags = internal.find(&found.name).map_err(|reason| format!("{}: {reason}", link.authz))?;
                Found { tags, ..found.clone() }
            } else {
                let attempt = Attempt { user: found.name.clone(), ..attempt.clone() };
                self.authenticate(link.authz, link.authz_cached, &attempt, internal).await?
            };
            found.tags.extend(permissions.tags);
            found.expires_at = found.expires_at.into_iter().chain(permissions.expires_at).min();
            found.proof = permissions.proof;
        }
        let Found { name, mut tags, expires_at, proof } = found;
        tags.sort_unstable();
        tags.dedup();
        let identity = (link.authz != Backend::Internal).then(|| {
            let (name, tags) = (name.clone(), tags.clone());
            // Only the HTTP backend uses it, so the others share their cached decisions between client IDs.
            let client_id = attempt.client_id.clone().filter(|_| link.authz == Backend::Http);
            Arc::new(Identity { name, tags, client_id, backend: link.authz, is_cached: link.authz_cached, proof })
        });
        Ok(Login { name, tags, identity, expires_at })
    }

    async fn authenticate(
        &self,
        backend: Backend,
        is_cached: bool,
        attempt: &Attempt,
        internal: &dyn Internal,
    ) -> Result<Found, String> {
        let key = is_cached.then(|| (backend, self.key_of(backend, attempt)));
        let cached = key.as_ref().and_then(|key| self.logins.get(key, Instant::now()));
        let has_expired = |found: &Found| found.expires_at.is_some_and(|at| at <= SystemTime::now());
        if let Some(known) = cached.filter(|known| !known.as_ref().is_ok_and(has_expired)) {
            return known;
        }
        let said = match backend {
            Backend::Internal => {
                let tags = match &attempt.password {
                    Some(password) => internal.authenticate(&attempt.user, password),
                    None => internal.find(&attempt.user),
                };
                tags.map(|tags| found(attempt, tags)).map_err(No::Refused)
            }
            Backend::Http => match self.http().log_in(attempt).await {
                Ok(Answer::Allow(tags)) => Ok(found(attempt, tags)),
                Ok(Answer::Deny(None)) => Err(No::Refused("denied".to_owned())),
                Ok(Answer::Deny(Some(reason))) => Err(No::Refused(format!("denied: {reason}"))),
                Err(error) => Err(No::Unavailable(error)),
            },
            Backend::Ldap => self.directory().log_in(attempt).await,
            Backend::OAuth2 => match &attempt.password {
                Some(token) => self.oauth2().check(token).await,
                None => Err(No::Refused("a certificate cannot be used as an OAuth 2 token".to_owned())),
            },
        };
        let (said, is_answer) = match said {
            Ok(found) => (Ok(found), true),
            Err(No::Refused(reason)) => (Err(format!("{backend}: {reason}")), true),
            Err(No::Unavailable(reason)) => (Err(format!("{backend} backend is unavailable: {reason}")), false),
        };
        if let Some(key) = key.filter(|_| is_answer) {
            self.logins.put(key, said.clone(), said.is_err(), Instant::now());
        }
        said
    }

    /// Asks what a user may do, of whom [`Self::log_in`] gave the identity.
    ///
    /// # Errors
    /// There is no answer: for the log, and as good as a no.
    pub async fn ask(&self, identity: &Identity, question: &Question) -> Result<Verdict, Refusal> {
        // Two tokens of one subject can have different scopes, and checking scopes needs no request: tokens bypass the cache.
        let is_cached = identity.is_cached && !matches!(identity.proof, Proof::Token(_));
        let key = is_cached.then(|| {
            (
                identity.backend,
                identity.name.clone(),
                identity.tags.clone(),
                identity.client_id.clone(),
                question.clone(),
            )
        });
        if let Some(known) = key.as_ref().and_then(|key| self.answers.get(key, Instant::now())) {
            return Ok(known);
        }
        let answer = match &identity.proof {
            Proof::Token(grants) => Ok(grants.allow(question).into()),
            Proof::Entry(entry) => self.directory().ask(identity, entry, question).await.map(Verdict::from),
            Proof::Name => self.http().ask(identity, question).await,
        };
        let answer =
            answer.map_err(|error| Refusal(format!("{} backend is unavailable: {error}", identity.backend)))?;
        if let Some(key) = key {
            self.answers.put(key, answer.clone(), answer != Verdict::Allowed, Instant::now());
        }
        Ok(answer)
    }

    /// Authenticates a connected user again with a new token. Only links of the chain that use OAuth 2 are tried.
    ///
    /// # Errors
    /// The token is invalid or belongs to another user.
    pub async fn renew(&self, user: &str, token: &[u8], internal: &dyn Internal) -> Result<Login, Refusal> {
        let attempt = Attempt {
            user: user.to_owned(),
            password: Some(token.to_vec()),
            is_over_http: false,
            client_id: None,
            vhost: None,
        };
        let mut refusals = Vec::new();
        for link in self.chain.iter().filter(|link| [link.authn, link.authz].contains(&Backend::OAuth2)) {
            match self.log_in_by(link, &attempt, internal).await {
                Ok(login) if login.name == user => return Ok(login),
                Ok(_) => refusals.push("the new token belongs to another user".to_owned()),
                Err(refusal) => refusals.push(refusal),
            }
        }
        Err(Refusal(refusals.join("; ")))
    }

    fn oauth2(&self) -> &OAuth2 {
        self.oauth2.as_ref().expect("the backend exists if the chain uses it")
    }

    fn directory(&self) -> &Directory {
        self.directory.as_ref().expect("the backend exists if the chain uses it")
    }

    fn http(&self) -> &Http {
        self.http.as_ref().expect("the backend exists if the chain uses it")
    }

    fn key_of(&self, backend: Backend, attempt: &Attempt) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&self.secret);
        let client_id = attempt.client_id.as_deref().filter(|_| backend == Backend::Http);
        let vhost = attempt.vhost.as_deref().filter(|_| backend == Backend::Http);
        for text in [&attempt.user, client_id.unwrap_or_default(), vhost.unwrap_or_default()] {
            context.update(&text.len().to_be_bytes());
            context.update(text.as_bytes());
        }
        context.update(&[attempt.password.is_some().into()]);
        context.update(attempt.password.as_deref().unwrap_or_default());
        context.sign().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

fn found(attempt: &Attempt, tags: Vec<String>) -> Found {
    Found { name: attempt.user.clone(), tags, expires_at: None, proof: Proof::Name }
}
