//! Tokens of OAuth 2 in place of passwords: a signed text says who somebody is, what it may do and until when (RabbitMQ's guide "OAuth 2").
//!
//! No server is asked about a user. The issuer is asked for its keys, once per key.

mod issuer;
mod keys;
mod rich;
mod scopes;
mod sign_in;
#[cfg(test)]
mod tests;
mod token;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use serde_json::Value;

pub use issuer::IssuerSettings;
pub(crate) use scopes::Grants;
pub use sign_in::{Begun, Grant, SignIn, SignInSettings, Tokens};

use crate::SettingsError;
use crate::chain::{Found, No, Proof};
use issuer::Issuer;
use token::UnverifiedToken;

/// Claims that name a user where none of those does that the operator prefers.
const USERNAME_CLAIMS: [&str; 2] = ["sub", "client_id"];

/// As whom tokens know this broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceServer {
    /// The name, which tokens have in their audience.
    pub id: String,
    /// The type, in permissions that are objects.
    pub resource_server_type: Option<String>,
    /// What scopes for it begin with.
    pub scope_prefix: String,
    /// Where else in a token scopes are: paths with dots, and spaces between them.
    pub additional_scopes_key: Option<String>,
    /// What scopes of another form stand for.
    pub scope_aliases: BTreeMap<String, Vec<String>>,
    /// Which claims name the user, the first that is there.
    pub preferred_username_claims: Vec<String>,
    /// Whether tokens have to be for it.
    pub verify_aud: bool,
    /// Whether tokens must have an `exp` claim. A token without one never expires.
    pub require_exp: bool,
    /// Whose tokens count: a name among [`OAuth2Settings::issuers`].
    pub issuer: String,
}

impl ResourceServer {
    /// One with RabbitMQ's defaults.
    #[must_use]
    pub fn named(id: &str) -> Self {
        Self {
            id: id.to_owned(),
            resource_server_type: None,
            scope_prefix: format!("{id}."),
            additional_scopes_key: None,
            scope_aliases: BTreeMap::new(),
            preferred_username_claims: Vec::new(),
            verify_aud: true,
            require_exp: true,
            issuer: String::new(),
        }
    }
}

/// The keys `auth_oauth2`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OAuth2Settings {
    /// As whom the broker is known.
    pub resource_servers: Vec<ResourceServer>,
    /// Who gives out tokens.
    pub issuers: BTreeMap<String, IssuerSettings>,
}

/// All that it takes to check tokens.
#[derive(Debug)]
pub(crate) struct OAuth2 {
    servers: Vec<ResourceServer>,
    issuers: BTreeMap<String, Issuer>,
}

impl OAuth2 {
    pub(crate) fn new(settings: OAuth2Settings) -> Result<Self, SettingsError> {
        let OAuth2Settings { resource_servers: servers, issuers } = settings;
        if servers.is_empty() {
            let text = "auth_backends includes oauth2, but no token audience is configured; set \
                 auth_oauth2.resource_server_id";
            return Err(SettingsError(text.to_owned()));
        }
        for server in &servers {
            let has_keys = |issuer: &IssuerSettings| {
                issuer.issuer.is_some() || issuer.jwks_uri.is_some() || !issuer.signing_keys.is_empty()
            };
            if !issuers.get(&server.issuer).is_some_and(has_keys) {
                let whose = if server.issuer.is_empty() { "auth_oauth2" } else { &server.issuer };
                return Err(SettingsError(format!(
                    "cannot verify tokens for {}: {whose} has no issuer, jwks_uri or signing_keys",
                    server.id
                )));
            }
        }
        let issuers = issuers.into_iter().map(|(name, settings)| Ok((name, Issuer::new(settings)?)));
        Ok(Self { issuers: issuers.collect::<Result<_, SettingsError>>()?, servers })
    }

    /// Checks a token.
    pub(crate) async fn check(&self, token: &[u8]) -> Result<Found, No> {
        let token = UnverifiedToken::parse(token).map_err(No::Refused)?;
        let server = self.server(&token.audience()).map_err(No::Refused)?;
        let issuer = &self.issuers[&server.issuer];
        let key = issuer.key(token.key.as_deref()).await?;
        let (claims, expires_at) = token.verify(&key, issuer.algorithms(), SystemTime::now()).map_err(No::Refused)?;
        if server.require_exp && expires_at.is_none() {
            return Err(No::Refused("the token has no exp claim (see auth_oauth2.require_exp)".to_owned()));
        }
        let grants = Grants::of(&claims, server).map_err(No::Refused)?;
        let preferred = server.preferred_username_claims.iter().map(String::as_str);
        let name = preferred.chain(USERNAME_CLAIMS).find_map(|name| claims.get(name).and_then(Value::as_str));
        Ok(Found {
            name: name.unwrap_or("unknown").to_owned(),
            tags: grants.tags.clone(),
            expires_at,
            proof: Proof::Token(Arc::new(grants)),
        })
    }

    /// The server for which a token is.
    fn server(&self, audience: &[&str]) -> Result<&ResourceServer, String> {
        let mut named = self.servers.iter().filter(|server| audience.contains(&server.id.as_str()));
        match (named.next(), named.next()) {
            (Some(server), None) => return Ok(server),
            (Some(_), Some(_)) => {
                return Err("the token's audience matches more than one configured resource server".to_owned());
            }
            (None, _) => {}
        }
        let mut others = self.servers.iter().filter(|server| !server.verify_aud);
        match (others.next(), others.next()) {
            (Some(server), None) => Ok(server),
            _ => Err(format!("the token's audience {audience:?} matches no configured resource server")),
        }
    }
}
