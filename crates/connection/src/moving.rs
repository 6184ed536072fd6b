//! Messages that move here from another broker: they go straight into their queue, with the exchange, the routing key and the headers that they had there.
//!
//! Published as others are they would be routed a second time, to queues that have them already, or they would lose their routing key, which consumers look at. So a
//! channel can be told, by a passive declare with the argument [`MOVES_HERE`], that all it publishes is for that queue alone. It is for `warrenmq migrate`, whose user has the tag
//! `impersonator`.

use std::sync::Arc;

use amqp::methods::queue::Declare;
use amqp::{AMQPValue, Exception, MethodId, ReplyCode};
use shards::Route;
use topology::auth::Tag;

use crate::publish::Destinations;
use crate::session::Session;

/// The argument of `queue.declare`.
const MOVES_HERE: &str = "x-moves-here";

impl Session {
    /// Whether a channel's publishes go to the queue that it asks for.
    ///
    /// # Errors
    /// The user may not speak for others.
    pub(crate) fn moves_here(&self, declare: &Declare) -> Result<bool, Exception> {
        if !declare.passive || declare.arguments.inner().get(MOVES_HERE) != Some(&AMQPValue::Boolean(true)) {
            return Ok(false);
        }
        if self.user().has_tag(&Tag::Impersonator) {
            return Ok(true);
        }
        let text =
            format!("{MOVES_HERE} requires the 'impersonator' tag, which user '{}' does not have", self.user().name());
        Err(Exception::new(ReplyCode::AccessRefused, text, MethodId::QUEUE_DECLARE))
    }

    /// Routes a message to this queue regardless of its exchange and routing key. It is unroutable if the queue was deleted.
    pub(crate) fn route_moved(&self, queue: &str) -> Destinations {
        let queues: Vec<_> = self.vhost().read().find_queue(queue).cloned().into_iter().collect();
        let route = Arc::new(Route::to(&queues));
        Destinations { queues, ..Destinations::of(route) }
    }
}
