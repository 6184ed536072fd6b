//! The internal events that a session publishes about its channels and consumers. Connections that are not listed publish none.

use inboxes::ConnectionInfo;
use metadata::{channel_pid, connection_pid};
use serde_json::{Value, json};

use crate::context::Context;

/// Publishes an event about a channel. `fields` receives the connection and the channel's pid.
pub(crate) fn publish(cx: &Context, key: &str, channel: u16, fields: impl FnOnce(&ConnectionInfo, String) -> Value) {
    let Some(info) = cx.handle.info.get() else { return };
    cx.node.events().tell(key, || {
        let mut fields = fields(info, channel_pid(&cx.node.settings().node_name, cx.handle.id.0, channel));
        fields["user_who_performed_action"] = (&*info.user).into();
        fields
    });
}

pub(crate) fn channel_created(cx: &Context, channel: u16) {
    publish(cx, "channel.created", channel, |info, pid| {
        json!({
            "pid": pid,
            "name": format!("{} ({channel})", info.name()),
            "connection": connection_pid(&cx.node.settings().node_name, cx.handle.id.0),
            "number": channel,
            "user": &*info.user,
            "vhost": &*info.vhost,
        })
    });
}

pub(crate) fn channel_closed(cx: &Context, channel: u16, consumers: usize) {
    publish(cx, "channel.closed", channel, |_, pid| json!({"pid": pid, "consumer_count": consumers}));
}
