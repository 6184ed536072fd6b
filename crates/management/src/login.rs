//! Who asks, and what users with which tags may do.

use std::net::IpAddr;
use std::sync::Arc;

use admin::Admin;
use axum::http::{HeaderMap, StatusCode, header};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use topology::auth::{Tag, User};

use crate::failure::Failure;

/// Who may use a path. A user who may has one of the tags that let into the API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Every client, also without a login.
    Public,
    /// Every user of the API.
    Anyone,
    /// A user who has access to the virtual host in the path, and administrators.
    Vhost,
    /// Those who see the whole node.
    Monitor,
    /// Those who set policies, where they have access to the virtual host.
    Policymaker,
    /// Administrators.
    Administrator,
}

/// What the header says, if there is one.
pub(crate) enum Credentials {
    None,
    Basic(String, String),
    /// A token, which has the user's name in it.
    Token(String),
}

pub(crate) fn is_administrator(user: &User) -> bool {
    user.has_tag(&Tag::Administrator)
}

/// Whether somebody sees what others have.
pub(crate) fn is_monitor(user: &User) -> bool {
    is_administrator(user) || user.has_tag(&Tag::Monitoring)
}

pub(crate) fn is_policymaker(user: &User) -> bool {
    is_administrator(user) || user.has_tag(&Tag::Policymaker)
}

fn has_access_to_api(user: &User) -> bool {
    is_monitor(user) || is_policymaker(user) || user.has_tag(&Tag::Management)
}

/// Reads the header.
///
/// # Errors
/// It is none that anybody understands.
pub(crate) fn credentials(headers: &HeaderMap) -> Result<Credentials, Failure> {
    let Some(header) = headers.get(header::AUTHORIZATION) else { return Ok(Credentials::None) };
    let unreadable = || Failure::silent(StatusCode::BAD_REQUEST);
    let (scheme, rest) = header.to_str().ok().and_then(|text| text.trim().split_once(' ')).ok_or_else(unreadable)?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Ok(Credentials::Token(rest.trim().to_owned()));
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return Err(unreadable());
    }
    let decoded = STANDARD.decode(rest.trim()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let decoded = decoded.ok_or_else(unreadable)?;
    let (name, password) = decoded.split_once(':').ok_or_else(unreadable)?;
    Ok(Credentials::Basic(name.to_owned(), password.to_owned()))
}

/// Logs a user in, by the same checks as AMQP clients.
///
/// # Errors
/// No user can log in like that, or not into the API.
pub(crate) async fn log_in(admin: &Admin, name: &str, password: &str, peer: IpAddr) -> Result<Arc<User>, Failure> {
    let user = admin.log_in(name, password, peer).await.map_err(|error| {
        tracing::warn!(%peer, "HTTP access denied: {error}");
        match error {
            topology::auth::LoginError::LoopbackOnly(_) => {
                Failure::not_authorised("User can only log in via localhost")
            }
            _ => Failure::not_authorized(),
        }
    })?;
    if has_access_to_api(&user) {
        return Ok(user);
    }
    tracing::warn!(%peer, "HTTP access denied: user '{name}' - Not management user");
    Err(Failure::not_authorised("Not management user"))
}

/// Has those asked who know a user's permissions, if it is not the node: about the virtual host in the path, or else about all that the user may see.
pub(crate) async fn with_vhosts(admin: &Admin, user: Arc<User>, vhost: Option<&str>, peer: IpAddr) -> Arc<User> {
    let vhosts = match vhost {
        _ if user.authority().is_none() => return user,
        Some(vhost) if admin.has_vhost(vhost) => vec![vhost.to_owned()],
        None if !is_administrator(&user) => admin.vhost_names(),
        _ => Vec::new(),
    };
    admin.with_vhosts(user, vhosts, peer).await
}

/// Whether a user may use a path of this kind. `vhost`: the virtual host in it, if it is there.
///
/// # Errors
/// It may not.
pub(crate) fn check(access: Access, user: &User, vhost: Option<&str>, admin: &Admin) -> Result<(), Failure> {
    let is_in_vhost = || vhost.is_none_or(|vhost| admin.may_use(user, vhost));
    // What a user may not see is not there.
    let hidden = || Failure::missing("Not Found");
    let refused = |reason: &str| Err(Failure::not_authorised(reason));
    match access {
        Access::Public | Access::Anyone => Ok(()),
        _ if is_administrator(user) => Ok(()),
        Access::Vhost if is_in_vhost() => Ok(()),
        Access::Vhost => Err(hidden()),
        Access::Monitor if is_monitor(user) => Ok(()),
        Access::Monitor => refused("Not monitor user"),
        Access::Policymaker if !is_policymaker(user) => refused("User not authorised to access object"),
        Access::Policymaker if is_in_vhost() => Ok(()),
        Access::Policymaker => Err(hidden()),
        Access::Administrator => refused("Not administrator user"),
    }
}
