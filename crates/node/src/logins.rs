//! Logins, whichever backend knows the users: the node itself, or backends that are asked (`auth_backends`). Clients and the HTTP API come this way.
//!
//! A user whose permissions others know has an [`Authority`] with it, which its connections ask (`crates/connection/src/permissions.rs`).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use auth_backends::{Attempt, Backends, Identity, Internal, Login, Question, Refusal};
use metadata::Directory;
use tokio::task::JoinSet;
use topology::auth::{LoginError, Tag, User};

use crate::settings::Settings;

/// Who says what a user may do.
#[derive(Debug)]
pub struct Authority {
    backends: Arc<Backends>,
    /// The user, as the backends know it.
    pub identity: Arc<Identity>,
    /// Virtual hosts that it may open, for who cannot wait for an answer: see [`Authority::with_vhosts`].
    vhosts: BTreeSet<String>,
}

impl Authority {
    /// That of a user, if it is not the node's permissions.
    pub fn of(user: &User) -> Option<&Self> {
        user.authority()?.downcast_ref()
    }

    /// Asks. Takes as long as another server does.
    pub async fn ask(&self, question: &Question) -> Result<bool, Refusal> {
        self.backends.ask(&self.identity, question).await
    }

    /// Whether it is known to be let into a virtual host.
    pub fn has_vhost(&self, vhost: &str) -> bool {
        self.vhosts.contains(vhost)
    }
}

/// Logs a user in whom the node knows, and who comes from `peer`.
///
/// # Errors
/// Why not; for the log, not for the peer.
pub fn log_in_here(directory: &Directory, attempt: &Attempt, peer: IpAddr) -> Result<Arc<User>, LoginError> {
    let access = directory.access();
    match &attempt.password {
        Some(password) => access.authenticate(&attempt.user, password, peer),
        None => access.identified(&attempt.user, peer),
    }
}

/// Logs a user in who comes from `peer`, whichever backend knows it.
///
/// # Errors
/// Why not; for the log, not for the peer.
pub async fn log_in(
    settings: &Settings,
    directory: &Directory,
    attempt: &Attempt,
    peer: IpAddr,
) -> Result<Arc<User>, LoginError> {
    let Some(backends) = settings.auth_backends.clone() else { return log_in_here(directory, attempt, peer) };
    let login = backends.log_in(attempt, &Own(directory)).await;
    let login = login.map_err(|refusal| LoginError::Elsewhere(refusal.to_string()))?;
    directory.access().let_in(&Arc::new(user_of(login, backends)), peer)
}

fn user_of(login: Login, backends: Arc<Backends>) -> User {
    let authority = login.identity.map(|identity| {
        let authority = Authority { backends, identity, vhosts: BTreeSet::new() };
        Arc::new(authority) as Arc<dyn std::any::Any + Send + Sync>
    });
    let tags = login.tags.iter().map(|tag| Tag::from(tag.as_str())).collect();
    User::let_in(&login.name, tags, authority)
}

/// Takes a new secret of a user who is logged in. `None`: its login does not expire.
///
/// # Errors
/// It is no good; for the log, not for the peer.
pub async fn renew(user: &User, secret: &[u8]) -> Result<Option<Arc<User>>, LoginError> {
    let Some(authority) = Authority::of(user) else { return Ok(None) };
    let backends = &authority.backends;
    let login = backends.renew(&authority.identity, secret).await;
    let login = login.map_err(|refusal| LoginError::Elsewhere(refusal.to_string()))?;
    Ok(login.map(|login| Arc::new(user_of(login, Arc::clone(backends)))))
}

/// Finds out which of these virtual hosts a user may open, for who will ask without waiting. Who has permissions here needs nobody's answer.
pub async fn with_vhosts(user: Arc<User>, vhosts: Vec<String>, peer: IpAddr) -> Arc<User> {
    let Some(authority) = Authority::of(&user) else { return user };
    let mut questions = JoinSet::new();
    let mut allowed = BTreeSet::new();
    let mut vhosts = vhosts.into_iter();
    loop {
        if questions.len() < QUESTIONS_AT_ONCE
            && let Some(vhost) = vhosts.next()
        {
            let (backends, identity) = (Arc::clone(&authority.backends), Arc::clone(&authority.identity));
            questions.spawn(async move {
                let question = Question::Vhost { vhost: vhost.clone(), peer };
                let answer = backends.ask(&identity, &question).await;
                let is_allowed = answer.unwrap_or_else(|refusal| {
                    tracing::warn!(vhost, "no access to a virtual host: {refusal}");
                    false
                });
                is_allowed.then_some(vhost)
            });
            continue;
        }
        let Some(answer) = questions.join_next().await else { break };
        allowed.extend(answer.ok().flatten());
    }
    let (backends, identity) = (Arc::clone(&authority.backends), Arc::clone(&authority.identity));
    let authority = Authority { backends, identity, vhosts: allowed };
    Arc::new(User::let_in(user.name(), user.tags().to_vec(), Some(Arc::new(authority))))
}

/// Has something done that waits for another server. No task is there to hear of it where there is no runtime.
pub fn in_background(asking: impl Future<Output = ()> + Send + 'static) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(asking);
    }
}

/// Questions about one user that are asked side by side.
const QUESTIONS_AT_ONCE: usize = 16;

/// What the node itself knows.
struct Own<'a>(&'a Directory);

impl Internal for Own<'_> {
    fn authenticate(&self, user: &str, password: &[u8]) -> Result<Vec<String>, String> {
        // Where it comes from is looked at when all is said.
        let loopback = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);
        let user = self.0.access().authenticate(user, password, loopback).map_err(|error| error.to_string())?;
        Ok(tags(&user))
    }

    fn find(&self, user: &str) -> Result<Vec<String>, String> {
        let access = self.0.access();
        access.user(user).map(|user| tags(user)).ok_or_else(|| format!("there is no user '{user}' here"))
    }
}

fn tags(user: &User) -> Vec<String> {
    user.tags().iter().map(ToString::to_string).collect()
}
