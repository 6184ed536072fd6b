//! Messages that move here from another broker: they go straight into their queue, with the exchange, the routing key and the headers that they had there.
//!
//! Published as others are they would be routed a second time, to queues that have them already, or they would lose their routing key, which consumers look at. So a
//! channel can be told, by a passive declare with the argument [`MOVES_HERE`], that all it publishes is for that queue alone. It is for `warrenmq migrate`, whose user has the tag
//! `impersonator`.

use amqp::methods::queue::Declare;
use amqp::{AMQPValue, Exception, MethodId, ReplyCode};
use shards::{Record, Route};
use topology::auth::Tag;

use crate::channel::Fault;
use crate::session::Session;
use crate::trace::Traced;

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
        let text = format!("{MOVES_HERE} needs the tag 'impersonator', which user '{}' has not", self.user().name());
        Err(Exception::new(ReplyCode::AccessRefused, text, MethodId::QUEUE_DECLARE))
    }

    /// Puts a message into the queue, whatever it says of where it goes. One whose queue is gone reaches none.
    pub(crate) fn publish_moved(&mut self, number: u16, queue: &str, record: Record) -> Result<(), Fault> {
        let queues: Vec<_> = self.vhost().read().find_queue(queue).cloned().into_iter().collect();
        let route = Route::to(&queues);
        let Record { bytes, envelope_bytes, properties_bytes } = &record;
        if self.is_traced() {
            self.trace_publish(number, Traced::whole(bytes, *envelope_bytes, *properties_bytes), &queues);
        }
        if queues.is_empty() {
            self.unroutable(number, &record);
        } else {
            let publish = self.publish_name(&route, number);
            let message = self.node.shards().memory().hold(record.bytes);
            self.enqueue_own(&route, &message, record.envelope_bytes, record.properties_bytes, publish);
        }
        self.count_routed(number, route.copies);
        Ok(())
    }
}
