//! The keys about who is asked when somebody logs in or does something: `auth_backends`, `auth_cache`, `auth_http`, and in files of their own `auth_ldap` and `auth_oauth2`.

use std::collections::BTreeMap;
use std::time::Duration;

use auth_backends::{Backend, HttpMethod, Link, Settings};

use super::file::Entry;
use super::ldap::LdapDraft;
use super::oauth2::OAuth2Draft;
use super::value::{boolean, integer};
use super::{ConfigError, Place, client_tls};

/// Longest time for an answer of another server, in milliseconds: ten minutes. Clients give up long before.
const MAX_TIMEOUT_MS: u64 = 600_000;
/// Longest time for which answers may be kept, in milliseconds: a day. Who loses a right would have it for so long.
const MAX_LIFETIME_MS: u64 = 86_400_000;

/// A backend that may be asked, as it is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Named {
    Is(Backend),
    /// `cache`: the backend that `auth_cache.cached_backend` names, whose answers are kept.
    Cache,
}

/// One of `auth_backends`, or what is cached.
#[derive(Clone, Copy, Debug, Default)]
struct Pair {
    authn: Option<Named>,
    authz: Option<Named>,
}

type Chain = BTreeMap<(u32, String), Pair>;

/// What a known key comes to: what the operator should know, if there is something.
type Said = Option<String>;

/// All that keys say about backends, until it is complete.
#[derive(Debug, Default)]
pub(super) struct BackendsDraft {
    settings: Settings,
    pub(super) ldap: LdapDraft,
    oauth2: OAuth2Draft,
    /// `auth_backends.N`, by number.
    chain: Chain,
    /// `http_dispatch.auth_backends.N`.
    http_api_chain: Chain,
    cached: Pair,
    /// Where the first of them is, for what they say together.
    place: Option<Place>,
}

impl BackendsDraft {
    /// Takes a line of a file in. `None`: it is about something else, or its key is not known.
    ///
    /// # Errors
    /// A bad value.
    pub(super) fn apply(&mut self, entry: &Entry) -> Result<Option<Said>, ConfigError> {
        let words: Vec<&str> = entry.key.iter().map(String::as_str).collect();
        let key = entry.key_text();
        let said = self.set(&words, &entry.value).map_err(|expected| {
            let is_secret = ["password", "secret", "signing_keys"].iter().any(|word| key.contains(word));
            let written = if is_secret { key.clone() } else { format!("{key} = {}", entry.value) };
            ConfigError::new(entry.place.clone(), format!("{written}: {expected}"))
        })?;
        if said.is_some() {
            self.place.get_or_insert_with(|| entry.place.clone());
        }
        Ok(said.map(|said| said.map(|said| format!("{key} {said}"))))
    }

    fn set(&mut self, key: &[&str], value: &str) -> Result<Option<Said>, String> {
        let (http, cache) = (&mut self.settings.http, &mut self.settings.cache);
        match key {
            ["auth_backends"] => return Err("expected a number after the key: auth_backends.1".to_owned()),
            ["auth_backends", number, part @ ..] if part.len() < 2 => {
                let place = (number.parse().unwrap_or(u32::MAX), (*number).to_owned());
                if !set_pair(self.chain.entry(place).or_default(), part, named(value)?) {
                    return Ok(None);
                }
            }
            ["http_dispatch", "auth_backends", number, part @ ..] if part.len() < 2 => {
                let place = (number.parse().unwrap_or(u32::MAX), (*number).to_owned());
                if !set_pair(self.http_api_chain.entry(place).or_default(), part, named(value)?) {
                    return Ok(None);
                }
            }
            ["auth_cache", "cached_backend", part @ ..] => {
                let named = named(value)?;
                if named == Named::Cache {
                    return Err("expected a backend to cache, such as http".to_owned());
                }
                if !set_pair(&mut self.cached, part, named) {
                    return Ok(None);
                }
            }
            ["auth_cache", "cache_ttl"] => {
                cache.lifetime =
                    Duration::from_millis(integer(value, "a number of milliseconds", 0..=MAX_LIFETIME_MS)?);
            }
            ["auth_cache", "cache_refusals"] => cache.keeps_refusals = boolean(value)?,
            ["auth_cache", "cache_module"] => {
                return Ok(Some(Some("has no effect: the cache is always in memory".to_owned())));
            }
            ["auth_http", "http_method"] => {
                http.method = match value {
                    "get" => HttpMethod::Get,
                    "post" => HttpMethod::Post,
                    _ => return Err("expected get or post".to_owned()),
                };
            }
            ["auth_http", "user_path"] => value.clone_into(&mut http.user_path),
            ["auth_http", "vhost_path"] => value.clone_into(&mut http.vhost_path),
            ["auth_http", "resource_path"] => value.clone_into(&mut http.resource_path),
            ["auth_http", "topic_path"] => value.clone_into(&mut http.topic_path),
            ["auth_http", "request_timeout"] => http.request_timeout = timeout(value)?,
            ["auth_http", "connection_timeout"] => http.connection_timeout = Some(timeout(value)?),
            ["auth_http", "authorization_failure_disclosure"] => http.discloses_reasons = boolean(value)?,
            ["auth_http", "ssl_options", option @ ..] => return client_tls::set(&mut http.tls, option, value),
            ["auth_ldap", rest @ ..] => return self.ldap.set(rest, value),
            ["auth_oauth2", rest @ ..] => return self.oauth2.set(rest, value),
            _ => return Ok(None),
        }
        Ok(Some(None))
    }

    /// Forgets who was named before: somebody else is named as a whole.
    pub(super) fn forget_chain(&mut self) {
        self.chain.clear();
    }

    /// Decides what keys decide together.
    ///
    /// # Errors
    /// A backend is to be asked of which not enough is known.
    pub(super) fn finish(mut self) -> Result<Settings, ConfigError> {
        let place = self.place.take().unwrap_or_else(|| Place::File("configuration".into()));
        let refuse = |problem| ConfigError::new(place.clone(), problem);
        let links = |chain: &Chain| {
            let links = chain.values().map(|pair| link(*pair, self.cached));
            links.collect::<Result<Vec<Link>, String>>().map_err(refuse)
        };
        if !self.chain.is_empty() {
            self.settings.chain = links(&self.chain)?;
        }
        if !self.http_api_chain.is_empty() {
            self.settings.http_api_chain = Some(links(&self.http_api_chain)?).filter(|own| *own != self.settings.chain);
        }
        self.settings.ldap = self.ldap.finish().map_err(refuse)?;
        self.settings.oauth2 = self.oauth2.finish();
        Ok(self.settings)
    }
}

fn set_pair(pair: &mut Pair, part: &[&str], named: Named) -> bool {
    match part {
        [] => *pair = Pair { authn: Some(named), authz: Some(named) },
        ["authn"] => pair.authn = Some(named),
        ["authz"] => pair.authz = Some(named),
        _ => return false,
    }
    true
}

/// With one of the two named, it does both.
fn link(pair: Pair, cached: Pair) -> Result<Link, String> {
    let whole = |pair: Pair| (pair.authn.or(pair.authz), pair.authz.or(pair.authn));
    let ((authn, authz), (cached_authn, cached_authz)) = (whole(pair), whole(cached));
    let resolve = |named: Option<Named>, cached: Option<Named>| match (named, cached) {
        (Some(Named::Is(backend)), _) | (None, Some(Named::Is(backend))) => Ok((backend, false)),
        // What the node knows itself needs no cache.
        (Some(Named::Cache), Some(Named::Is(backend))) => Ok((backend, backend != Backend::Internal)),
        _ => Err("auth_backends includes cache, but no backend is configured for it; set auth_cache.cached_backend"
            .to_owned()),
    };
    let ((authn, authn_cached), (authz, authz_cached)) = (resolve(authn, cached_authn)?, resolve(authz, cached_authz)?);
    Ok(Link { authn, authz, authn_cached, authz_cached })
}

/// By RabbitMQ's short names, or those of its modules.
fn named(value: &str) -> Result<Named, String> {
    match value.strip_prefix("rabbit_auth_backend_").unwrap_or(value) {
        "internal" => Ok(Named::Is(Backend::Internal)),
        "http" => Ok(Named::Is(Backend::Http)),
        "ldap" => Ok(Named::Is(Backend::Ldap)),
        "oauth2" | "oauth" => Ok(Named::Is(Backend::OAuth2)),
        "cache" => Ok(Named::Cache),
        _ => Err("expected internal, http, ldap, oauth2 or cache. Other backends are not supported, and ignoring one \
             could admit users that it would refuse. Use a supported backend, or create the users with \
             load_definitions or rabbitmqctl"
            .to_owned()),
    }
}

fn timeout(value: &str) -> Result<Duration, String> {
    integer(value, "a number of milliseconds", 1..=MAX_TIMEOUT_MS).map(Duration::from_millis)
}
