//! What a new binding of a recent-history exchange came too late for: it is sent after it, before the bind is answered.

use std::sync::Arc;

use amqp::Properties;
use metadata::Binding;
use shards::{Route, split_envelope};
use topology::{DestinationKind, MessageHeaders, RouteSet};

use crate::session::Session;

/// A binding that a method makes.
#[derive(Debug)]
pub(crate) struct Bound {
    pub(crate) kind: DestinationKind,
    pub(crate) binding: Binding,
}

impl Session {
    /// Sends what the source of a new binding keeps to where the binding leads.
    pub(crate) fn send_recent_history(&mut self, bound: &Bound) {
        let Bound { kind, binding: Binding { destination, source, routing_key, arguments } } = bound;
        let vhost = Arc::clone(self.vhost());
        let topology = vhost.read();
        for message in topology.history_for(source, destination, *kind, routing_key, arguments) {
            let (envelope, rest) = message.bytes.split_at(usize::from(message.envelope_bytes));
            let route = match kind {
                DestinationKind::Queue => topology.find_queue(destination).map(|queue| Route::to(&[Arc::clone(queue)])),
                DestinationKind::Exchange => {
                    let properties = Properties::from_raw_trusted(&rest[..message.properties_bytes as usize]);
                    let mut routes = RouteSet::near(self.node.shards().first_remote_shard());
                    let (_, key) = split_envelope(envelope);
                    topology.route_internally(destination, &[key], &MessageHeaders(properties), &mut routes);
                    Some(Route::to(routes.as_slice()))
                }
            };
            let (envelope_bytes, properties_bytes) = (message.envelope_bytes, message.properties_bytes);
            self.staging.enqueue_shared(
                &route.unwrap_or_default(),
                &message.bytes,
                envelope_bytes,
                properties_bytes,
                0,
            );
        }
    }
}
