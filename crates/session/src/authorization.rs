//! Decides whether an authenticated user may perform an operation.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use amqp::MethodId;
use auth_backends::{Backends, Identity, Question, ResourceKind, Verdict};
use node::Node;
use tokio::task::JoinSet;
use topology::auth::{Access, Permission, Resource, User};

use crate::error::{ErrorKind, Refusal};

/// Concurrent backend requests of [`accessible_vhosts`]: enough to hide latency without flooding the backend.
const CONCURRENT_REQUESTS: usize = 16;

/// The time until the user's credential expires: zero if it has expired, `None` if it never does.
#[must_use]
#[inline]
pub fn time_to_expiry(user: &User) -> Option<Duration> {
    Some(user.expires_at()?.duration_since(SystemTime::now()).unwrap_or_default())
}

/// The external backend that authorizes a user.
#[derive(Debug)]
pub(crate) struct Authority {
    pub(crate) backends: Arc<Backends>,
    pub(crate) identity: Arc<Identity>,
}

impl Authority {
    /// `None` if the internal permissions apply to the user.
    pub(crate) fn of(user: &User) -> Option<&Self> {
        user.authority()?.downcast_ref()
    }
}

/// The result of [`decide`].
#[derive(Debug, PartialEq, Eq)]
pub enum Decision {
    /// The operation is allowed.
    Allowed,
    /// The operation is refused.
    Refused,
    /// An external backend decides: pass the question to [`ask`].
    Ask(Question),
}

/// The authorization decision for every protocol and for the HTTP API. It never waits. An expired credential is refused everything.
#[must_use]
pub fn decide(node: &Node, user: &User, vhost: &str, access: Access<'_>) -> Decision {
    if time_to_expiry(user).is_some_and(|left| left.is_zero()) {
        Decision::Refused
    } else if user.authority().is_some() {
        Decision::Ask(question(vhost, access))
    } else if node.access().allows(user, vhost, access) {
        Decision::Allowed
    } else {
        Decision::Refused
    }
}

/// Sends the question of a [`Decision::Ask`] to the user's backend.
///
/// # Errors
/// The backend is unavailable.
pub async fn ask(user: &User, question: &Question) -> Result<Verdict, auth_backends::Refusal> {
    let Some(authority) = Authority::of(user) else { return Ok(Verdict::Denied(None)) };
    authority.backends.ask(&authority.identity, question).await
}

/// [`decide`], followed by [`ask`] if necessary. An unavailable backend counts as a refusal.
///
/// # Errors
/// Access is refused.
pub async fn authorize(node: &Node, user: &User, vhost: &str, access: Access<'_>) -> Result<(), Refusal> {
    let verdict = match decide(node, user, vhost, access) {
        Decision::Allowed => Verdict::Allowed,
        Decision::Refused => Verdict::Denied(None),
        Decision::Ask(question) => ask(user, &question).await.unwrap_or_else(|refusal| {
            tracing::error!(user = user.name(), check = ?question, "authorization check failed: {refusal}; access refused");
            Verdict::Denied(None)
        }),
    };
    match verdict {
        Verdict::Allowed => Ok(()),
        Verdict::Denied(reason) => {
            Err(denied(user, vhost, access, MethodId::NONE).with_backend_reason(reason.as_deref()))
        }
    }
}

pub(crate) fn denied(user: &User, vhost: &str, access: Access<'_>, operation: MethodId) -> Refusal {
    Refusal::with_kind(ErrorKind::PermissionDenied, access.refusal(user.name(), vhost, operation))
}

/// Those of `vhosts` that the user may access from `peer`.
pub async fn accessible_vhosts(
    node: &Arc<Node>,
    user: &Arc<User>,
    vhosts: Vec<String>,
    peer: IpAddr,
) -> BTreeSet<String> {
    let (mut requests, mut accessible) = (JoinSet::new(), BTreeSet::new());
    for vhost in vhosts {
        if requests.len() == CONCURRENT_REQUESTS {
            accessible.extend(requests.join_next().await.and_then(Result::ok).flatten());
        }
        match decide(node, user, &vhost, Access::Vhost(peer)) {
            Decision::Allowed => _ = accessible.insert(vhost),
            Decision::Refused => {}
            Decision::Ask(_) => {
                let (node, user) = (Arc::clone(node), Arc::clone(user));
                requests.spawn(async move {
                    authorize(&node, &user, &vhost, Access::Vhost(peer)).await.is_ok().then_some(vhost)
                });
            }
        }
    }
    while let Some(answer) = requests.join_next().await {
        accessible.extend(answer.ok().flatten());
    }
    accessible
}

/// The form in which external backends receive an access request.
#[must_use]
pub fn question(vhost: &str, access: Access<'_>) -> Question {
    let vhost = vhost.to_owned();
    let of_backend = |permission| match permission {
        Permission::Configure => auth_backends::Permission::Configure,
        Permission::Write => auth_backends::Permission::Write,
        Permission::Read => auth_backends::Permission::Read,
    };
    match access {
        Access::Vhost(peer) => Question::Vhost { vhost, peer },
        Access::Resource(resource, permission) => {
            let kind = match resource {
                Resource::Queue(_) => ResourceKind::Queue,
                Resource::Exchange(_) => ResourceKind::Exchange,
            };
            Question::Resource { vhost, kind, name: resource.name().to_owned(), permission: of_backend(permission) }
        }
        Access::Topic { exchange, routing_key, permission } => Question::Topic {
            vhost,
            exchange: exchange.to_owned(),
            routing_key: routing_key.to_owned(),
            permission: of_backend(permission),
        },
    }
}
