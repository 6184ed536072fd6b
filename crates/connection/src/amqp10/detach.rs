//! A client detaches a link.
//!
//! A receiver usually has prefetched messages that its application never read. Detaching releases them and does not count against the delivery limit
//! of a quorum queue. The end of a session or connection does count, as in RabbitMQ.
//!
//! The consumer is cancelled first, and the `detach` is answered when the queue has confirmed that. Deliveries that were in flight have then arrived
//! and are released too.

use amqp::methods::basic::Cancel;
use queue::{ConsumerId, Outcome};
use topology::QueueKind;

use super::{Asked, Fault10, Link};
use crate::session::Session;

/// A link whose consumer is being cancelled.
#[derive(Debug)]
pub(super) struct Detaching {
    handle: u32,
    closed: bool,
    local: u32,
    /// How its unsettled deliveries return to the queue.
    outcome: Outcome,
}

impl Session {
    /// Handles a `detach` frame.
    pub(super) fn detach_link(&mut self, number: u16, handle: u32, closed: bool) -> Result<(), Fault10> {
        let local = match self.conversation(number).links.get(&handle) {
            Some(Link::Receiver { local, credit, .. }) => {
                credit.give_up();
                Some(*local)
            }
            _ => None,
        };
        let Some((local, (queue, _))) = local.and_then(|local| Some((local, self.queue_of(local)?))) else {
            self.answer_detach(number, handle, closed);
            return Ok(());
        };
        // A classic queue has no delivery limit. It reports the redelivery in the delivery count, from which JMS derives `JMSRedelivered`.
        let is_quorum = self.vhost().read().find_queue_by_id(queue).is_some_and(|it| it.kind == QueueKind::Quorum);
        let outcome = if is_quorum { Outcome::Requeue } else { Outcome::Fail };
        let detaching = Detaching { handle, closed, local, outcome };
        // These return before the queue turns to another consumer, which keeps the order of messages.
        self.return_unsettled(number, &detaching);
        self.conversation(number).asked = Some(Asked::Detach(detaching));
        Ok(self.cancel(number, &Cancel { consumer_tag: handle.to_string().into(), nowait: false })?)
    }

    /// The queue has cancelled the consumer and sends it no more messages.
    pub(super) fn consumer_detached(&mut self, number: u16, detaching: &Detaching) {
        self.return_unsettled(number, detaching);
        self.answer_detach(number, detaching.handle, detaching.closed);
    }

    fn return_unsettled(&mut self, number: u16, &Detaching { local, outcome, .. }: &Detaching) {
        let consumer = ConsumerId { connection: self.handle.id.0, local };
        let unacked = &mut self.open(number).unacked;
        let unsettled = unacked.return_all(local);
        unacked.forget(local);
        for entry in unsettled.iter().filter(|entry| !entry.queue.is_stream()) {
            self.staging.settle(entry.shard, entry.queue, consumer, outcome, entry.sequence);
        }
    }

    fn answer_detach(&mut self, number: u16, handle: u32, closed: bool) {
        if self.forget_link(number, handle) {
            let (talk, out) = self.talk(number);
            talk.detached(handle, closed, out);
        }
    }
}
