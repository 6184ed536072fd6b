//! Turns credentials into an authenticated user, with the internal backend or the configured chain of backends.

use std::any::Any;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use auth_backends::{Attempt, Backend, Backends, Internal, Login};
use metadata::Directory;
use node::Node;
use topology::auth::{Access, LoginError, Tag, User};

use crate::authorization::{Authority, authorize};

/// Authenticates against the internal user database without waiting. Only for nodes that have no other backend.
///
/// # Errors
/// The reason for the refusal. It is meant for the log, not for the client.
pub fn log_in_internally(node: &Node, attempt: &Attempt, peer: IpAddr) -> Result<Arc<User>, LoginError> {
    let access = node.access();
    let user = match &attempt.password {
        Some(password) => access.authenticate(&attempt.user, password, peer),
        None => access.identified(&attempt.user, peer),
    };
    user.map(|user| with_client_id(user, attempt))
}

fn with_client_id(user: Arc<User>, attempt: &Attempt) -> Arc<User> {
    attempt.client_id.as_deref().map(|client_id| Arc::new(user.with_client_id(client_id))).unwrap_or(user)
}

/// Authenticates a client at `peer` with the configured backends.
///
/// # Errors
/// The reason for the refusal. It is meant for the log, not for the client.
pub async fn log_in(node: &Node, attempt: &Attempt, peer: IpAddr) -> Result<Arc<User>, LoginError> {
    let Some(backends) = &node.settings().auth_backends else { return log_in_internally(node, attempt, peer) };
    let login = backends.log_in(attempt, &InternalUsers(node.directory())).await;
    let login = login.map_err(|refusal| LoginError::Elsewhere(refusal.to_string()))?;
    node.access().let_in(&user_of(login, backends), peer).map(|user| with_client_id(user, attempt))
}

/// Whether the user authenticated with a token, which [`renew`] can replace.
#[must_use]
pub fn is_renewable(user: &User) -> bool {
    let has_token = |authority: &Authority| authority.identity.backend() == Backend::OAuth2;
    user.expires_at().is_some() || Authority::of(user).is_some_and(has_token)
}

/// Replaces the token of a connected user. The new token must belong to the same user and grant access to the connection's virtual host.
///
/// # Errors
/// The reason for the refusal. It is meant for the log, not for the client.
pub async fn renew(node: &Node, user: &User, vhost: &str, peer: IpAddr, token: &[u8]) -> Result<Arc<User>, LoginError> {
    let backends = node.settings().auth_backends.as_ref();
    let backends =
        backends.ok_or_else(|| LoginError::Elsewhere("no authentication backend accepts tokens".to_owned()))?;
    let login = backends.renew(user.name(), token, &InternalUsers(node.directory())).await;
    let renewed = user_of(login.map_err(|refusal| LoginError::Elsewhere(refusal.to_string()))?, backends);
    let allowed = authorize(node, &renewed, vhost, Access::Vhost(peer)).await;
    allowed.map_err(|refusal| LoginError::Elsewhere(refusal.text().to_owned()))?;
    Ok(renewed)
}

fn user_of(login: Login, backends: &Arc<Backends>) -> Arc<User> {
    let authority = login
        .identity
        .map(|identity| Arc::new(Authority { backends: Arc::clone(backends), identity }) as Arc<dyn Any + Send + Sync>);
    let tags = login.tags.iter().map(|tag| Tag::from(tag.as_str())).collect();
    Arc::new(User::authenticated(&login.name, tags, authority, login.expires_at))
}

/// The internal user database as a link of the backend chain.
struct InternalUsers<'a>(&'a Directory);

impl Internal for InternalUsers<'_> {
    fn authenticate(&self, user: &str, password: &[u8]) -> Result<Vec<String>, String> {
        // `log_in` checks the client's address after the chain has accepted the user.
        let loopback = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let user = self.0.access().authenticate(user, password, loopback).map_err(|error| error.to_string())?;
        Ok(tags(&user))
    }

    fn find(&self, user: &str) -> Result<Vec<String>, String> {
        self.0.access().user(user).map(|user| tags(user)).ok_or_else(|| format!("user '{user}' does not exist"))
    }
}

fn tags(user: &User) -> Vec<String> {
    user.tags().iter().map(ToString::to_string).collect()
}
