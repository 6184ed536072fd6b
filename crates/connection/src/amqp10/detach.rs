//! A client detaches a link.
//!
//! A receiver usually has prefetched messages that its application never read. Detaching releases them and does not count against the delivery limit
//! of a quorum queue. The end of a session or connection does count, as in RabbitMQ.
//!
//! The consumer is cancelled first, and the `detach` is answered when the queue has confirmed that. Deliveries that were in flight have then arrived
//! and are released too.

use queue::Outcome;
use topology::QueueKind;

use super::state::{Adapter, Awaited, Detaching, Failure, Link};

impl Adapter<'_> {
    pub(super) fn detach(&mut self, number: u16, handle: u32, closed: bool) -> Result<(), Failure> {
        let Some(&Link::Receiver { consumer, ref credit, .. }) = self.endpoint(number).links.get(&handle) else {
            self.answer_detach(number, handle, closed);
            return Ok(());
        };
        credit.give_up();
        // A classic queue has no delivery limit. It reports the redelivery in the delivery count, from which JMS derives `JMSRedelivered`.
        let is_quorum = self.session.consumer_queue(consumer).is_some_and(|queue| queue.kind == QueueKind::Quorum);
        let outcome = if is_quorum { Outcome::Requeue } else { Outcome::Fail };
        // These return before the queue turns to another consumer, which keeps the order of messages.
        self.session.return_deliveries(number, consumer, outcome);
        self.endpoint(number).awaited = Some(Awaited::Detach(Detaching { handle, closed, consumer, outcome }));
        Ok(self.session.unsubscribe(number, &handle.to_string())?)
    }

    /// The queue has cancelled the consumer and sends it no more messages.
    pub(super) fn consumer_detached(&mut self, number: u16, detaching: &Detaching) {
        self.session.return_deliveries(number, detaching.consumer, detaching.outcome);
        self.answer_detach(number, detaching.handle, detaching.closed);
    }

    fn answer_detach(&mut self, number: u16, handle: u32, closed: bool) {
        if self.remove_link(number, handle) {
            let (machine, out) = self.machine(number);
            machine.detached(handle, closed, out);
        }
    }
}
