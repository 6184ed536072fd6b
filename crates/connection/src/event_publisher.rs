//! The task that publishes events and log lines: a connection without a socket, which waits while queues have not taken what it published.

use std::sync::Arc;

use metadata::Vhost;
use metadata::events::EventMessage;
use node::Node;

use crate::direct::DirectConnection;

/// Messages that are handed to the queues at once.
const PORTION: usize = 256;

/// Runs for as long as the node does.
pub async fn publish_events(node: Arc<Node>) {
    let events = Arc::clone(node.events());
    let mut connection: Option<(Arc<Vhost>, DirectConnection)> = None;
    let mut messages = Vec::new();
    loop {
        events.take(&mut messages).await;
        // The virtual host may have been deleted, and made again.
        let home = node.vhost(events.home());
        if !home.as_ref().is_some_and(|home| connection.as_ref().is_some_and(|(known, _)| Arc::ptr_eq(home, known))) {
            connection = home.map(|home| (Arc::clone(&home), DirectConnection::of_node(&node, home)));
        }
        for portion in messages.chunks(PORTION) {
            let Some((_, connection)) = &mut connection else { break };
            events.publishing(portion.len(), || {
                for EventMessage { exchange, key, properties, body } in portion {
                    connection.publish_own(exchange, key, properties, body);
                }
                connection.turn();
            });
            connection.wait_for_room().await;
        }
    }
}
