//! Admission of an authenticated connection to a virtual host, and the record of its opening and closing.

use std::sync::Arc;

use amqp::{AMQPValue, Exception, MethodId, ReplyCode};
use inboxes::{ConnectionHandle, ConnectionInfo, of_closed_connection, of_connection};
use metadata::{Happened, Vhost};
use node::quota::Question;
use node::{Node, Settings};
use topology::auth::{Access, User};

/// What the server tells a connecting client about itself.
pub fn server_properties<'a>(settings: &'a Settings, cluster_name: &'a str) -> Vec<(&'a str, &'a str)> {
    let built_in = [
        ("cluster_name", cluster_name),
        ("copyright", "Copyright (c) the WarrenMQ authors"),
        ("information", concat!("WarrenMQ ", env!("CARGO_PKG_VERSION"), ". Licensed under the Apache License 2.0")),
        ("platform", "Rust"),
        ("product", &settings.product),
        ("version", &settings.product_version),
    ];
    let configured = &settings.server_properties;
    let built_in = built_in.into_iter().filter(|(name, _)| !configured.contains_key(*name));
    built_in.chain(configured.iter().map(|(name, value)| (name.as_str(), value.as_str()))).collect()
}

fn not_allowed(text: String) -> Exception {
    Exception::new(ReplyCode::NotAllowed, text, MethodId::CONNECTION_OPEN)
}

/// Looks up the virtual host that a client asks for.
///
/// # Errors
/// 530: it does not exist.
pub(crate) fn find_vhost(node: &Node, name: &str) -> Result<Arc<Vhost>, Exception> {
    node.vhost(name).ok_or_else(|| not_allowed(format!("vhost {name} not found")))
}

/// Counts the connection against the connection limits and makes it visible in listings.
///
/// # Errors
/// 530: a limit is reached.
pub(crate) fn reserve(
    node: &Node,
    handle: &Arc<ConnectionHandle>,
    info: ConnectionInfo,
    max_connections: Option<(&str, usize)>,
) -> Result<Option<Question>, Exception> {
    if let Some((key, max)) = max_connections
        && node.connections().open().of_protocol(info.protocol.label()) >= max
    {
        return Err(not_allowed(format!("{key} = {max} is reached")));
    }
    node.quotas().admit_connection(handle, info)
}

/// Returns the virtual host of a reserved connection. Deleting a user or a virtual host closes only the connections that are already
/// visible, so both are checked again here. `account` is the internal user at the time of the authentication.
///
/// # Errors
/// 530: the user or the virtual host has been deleted.
pub(crate) fn enter(
    node: &Node,
    user: &User,
    account: Option<&User>,
    info: &ConnectionInfo,
) -> Result<Arc<Vhost>, Exception> {
    let vhost = find_vhost(node, &info.vhost)?;
    let is_deleted = match account {
        Some(account) => !node.access().still_has(account),
        None => user.authority().is_none() && node.access().user(user.name()).is_none(),
    };
    if vhost.is_ended() || is_deleted {
        return Err(Access::Vhost(info.peer.ip()).refusal(user.name(), &info.vhost, MethodId::CONNECTION_OPEN));
    }
    Ok(vhost)
}

/// Logs, counts and announces an opened connection. The log line has RabbitMQ's key phrases, which alert rules match.
pub(crate) fn opened(node: &Node, handle: &ConnectionHandle) {
    let Some(info) = handle.info.get() else { return };
    tracing::info!(
        client = property(info, "product").unwrap_or("?"),
        "accepting {}: user '{}' authenticated and granted access to vhost '{}'",
        label(info),
        info.user,
        info.vhost
    );
    node.counters().churn.count(Happened::ConnectionCreated);
    node.events().tell("connection.created", || of_connection(&node.settings().node_name, handle.id.0, info));
}

/// Logs, counts and announces the end of a connection that was [`opened`].
pub(crate) fn closed(node: &Node, handle: &ConnectionHandle) {
    let Some(info) = handle.info.get() else { return };
    tracing::info!("closing {} (vhost: '{}', user: '{}')", label(info), info.vhost, info.user);
    node.counters().churn.count(Happened::ConnectionClosed);
    node.events().tell("connection.closed", || of_closed_connection(&node.settings().node_name, handle.id.0, info));
}

/// The protocol, both ends of the socket, and the name that the client gave the connection.
fn label(info: &ConnectionInfo) -> String {
    let protocol = info.protocol.label();
    match given_name(info) {
        Some(given) => format!("{protocol} connection {} - {given}", info.name()),
        None => format!("{protocol} connection {}", info.name()),
    }
}

/// The name that the client gave the connection.
pub(crate) fn given_name(info: &ConnectionInfo) -> Option<&str> {
    info.container.as_deref().or_else(|| property(info, "connection_name"))
}

fn property<'a>(info: &'a ConnectionInfo, name: &str) -> Option<&'a str> {
    match info.client_properties.get(name)? {
        AMQPValue::LongString(text) => str::from_utf8(text.as_bytes()).ok(),
        _ => None,
    }
}
