//! Creating and removing bindings.

use std::sync::Arc;

use amqp::{MethodId, Name, Properties, ReplyCode};
use inboxes::ADDRESS_PREFIX;
use metadata::{Binding, Op};
use shards::{Route, split_envelope};
use topology::DestinationKind::{Exchange, Queue};
use topology::auth::Resource;
use topology::{MessageHeaders, Presence, RouteSet, strip_crlf};

use crate::channels::Pending;
use crate::context::Context;
use crate::error::{Refusal, Result, Wait};
use crate::output::Reply;
use crate::permissions::Permissions;
use crate::record::split;
use crate::request::BindingSpec;

pub(crate) fn bind(
    cx: &mut Context,
    permissions: &Permissions,
    channel: u16,
    mut spec: BindingSpec,
    permission_key: Option<&str>,
) -> Result {
    let operation = if spec.kind == Queue { MethodId::QUEUE_BIND } else { MethodId::EXCHANGE_BIND };
    authorize(cx, permissions, &mut spec, permission_key, operation)?;
    let BindingSpec { source, kind, destination, key, arguments } = &spec;
    let place = match kind {
        Queue => cx.vhost().read().check_bind_queue(destination, source, key, arguments, cx.handle.id)?,
        Exchange => cx.vhost().read().check_bind_exchange(destination, source, key, arguments)?,
    };
    if cx.vhost().read().has_history(source) {
        // Each such binding stages the whole history. One at a time, they stay within the connection's publish window.
        if matches!(cx.channels.pending(cx.history_channel), Some(Pending::Bind(_))) {
            return Err(Wait::Reply(cx.history_channel).into());
        }
        cx.history_channel = channel;
    }
    match (place.presence, kind) {
        (Presence::There, _) => cx.reply_unchanged(channel, Reply::Bound(*kind)),
        (_, Queue) => cx.change(channel, Op::BindQueue(binding(&spec)), Pending::Bind(Box::new(spec))),
        (_, Exchange) => cx.change(channel, Op::BindExchange(binding(&spec)), Pending::Bind(Box::new(spec))),
    }
    Ok(())
}

pub(crate) fn unbind(
    cx: &mut Context,
    permissions: &Permissions,
    channel: u16,
    mut spec: BindingSpec,
    permission_key: Option<&str>,
) -> Result {
    let operation = if spec.kind == Queue { MethodId::QUEUE_UNBIND } else { MethodId::EXCHANGE_UNBIND };
    authorize(cx, permissions, &mut spec, permission_key, operation)?;
    let BindingSpec { source, kind, destination, key, arguments } = &spec;
    let place = match kind {
        Queue => cx.vhost().read().check_unbind_queue(destination, source, key, arguments, cx.handle.id)?,
        Exchange => cx.vhost().read().check_unbind_exchange(destination, source, key, arguments)?,
    };
    let reply = Reply::Unbound(*kind);
    match (place, kind) {
        (None, _) => cx.reply_unchanged(channel, reply),
        (_, Queue) => cx.change(channel, Op::UnbindQueue(binding(&spec)), Pending::Change(Box::new(reply))),
        (_, Exchange) => cx.change(channel, Op::UnbindExchange(binding(&spec)), Pending::Change(Box::new(reply))),
    }
    Ok(())
}

fn authorize(
    cx: &Context,
    permissions: &Permissions,
    spec: &mut BindingSpec,
    key: Option<&str>,
    operation: MethodId,
) -> Result {
    spec.source = Name::new(&strip_crlf(&spec.source))?;
    spec.destination = Name::new(&strip_crlf(&spec.destination))?;
    if spec.kind == Queue && spec.destination.starts_with(ADDRESS_PREFIX) {
        let text = "cannot bind or unbind to a volatile (direct reply-to) queue";
        return Err(Refusal::new(ReplyCode::AccessRefused, text, operation).into());
    }
    // The topology refuses the default exchange with its own text.
    let destination = match spec.kind {
        _ if spec.source.is_empty() => return Ok(()),
        Exchange if spec.destination.is_empty() => return Ok(()),
        Exchange => Resource::Exchange(&spec.destination),
        Queue => Resource::Queue(&spec.destination),
    };
    permissions.check_binding(cx, (&spec.source, key.unwrap_or(&spec.key)), destination, operation)?;
    // A subscription also receives retained messages, which pass no exchange.
    key.map_or(Ok(()), |key| permissions.check_topic_read(cx, &spec.source, key, operation))
}

fn binding(spec: &BindingSpec) -> Binding {
    Binding {
        destination: (*spec.destination).into(),
        source: (*spec.source).into(),
        routing_key: (*spec.key).into(),
        arguments: spec.arguments.clone(),
    }
}

/// Sends the messages that a recent-history exchange has kept to the destination of a new binding.
pub(crate) fn send_recent_history(cx: &mut Context, spec: &BindingSpec) {
    let BindingSpec { source, kind, destination, key, arguments } = spec;
    let vhost = Arc::clone(cx.vhost());
    let topology = vhost.read();
    for message in topology.history_for(source, destination, *kind, key, arguments) {
        let (envelope_bytes, properties_bytes) = (message.envelope_bytes, message.properties_bytes);
        let route = match kind {
            Queue => topology
                .find_queue(destination)
                .map(|queue| Route::to(&[Arc::clone(queue)], cx.node.shards().table()))
                .unwrap_or_default(),
            Exchange => {
                let (envelope, properties, _) = split(&message.bytes, envelope_bytes, properties_bytes);
                let headers = MessageHeaders(Properties::from_raw_trusted(properties));
                let mut queues = RouteSet::new();
                topology.route_internally(destination, &[split_envelope(envelope).1], &headers, &mut queues);
                Route::to(queues.as_slice(), cx.node.shards().table())
            }
        };
        cx.staging.enqueue_shared(&route, &message.bytes, envelope_bytes, properties_bytes, 0);
    }
}
