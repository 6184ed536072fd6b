//! Deliveries to the client, and their dispositions.

use amqp::Properties;
use amqp10::Condition;
use amqp10::convert::{self, Outgoing, to_client};
use amqp10::message::term;
use amqp10::performative::{Disposition, Outcome as DeliveryState, code};
use amqp10::session::Parcel;
use amqp10::value::{Items, Value};
use inboxes::FeatureLevel;
use queue::{Attempts, Message, Outcome};
use session::{AddedAnnotations, Delivered, Tags, delivery_cost};
use shards::split_envelope;

use super::state::{Adapter, Failure};

/// The annotation of a `modified` outcome that sets the redelivery time, in milliseconds since 1970.
const DELIVERY_TIME: &str = "x-opt-delivery-time";

/// The delivery ID for a delivery tag. Tags start at 1, and IDs start at 0 and wrap around.
pub(super) fn id_of(tag: u64) -> u32 {
    u32::try_from((tag - 1) & u64::from(u32::MAX)).expect("32 bits")
}

/// The tag of the delivery with this ID, if it precedes `next_tag`.
fn tag_of(id: u32, next_tag: u64) -> Option<u64> {
    let before = id_of(next_tag).wrapping_sub(id);
    next_tag.checked_sub(before.into()).filter(|tag| *tag > 0 && before > 0)
}

impl Adapter<'_> {
    /// Sends a direct reply if its link has credit. Nothing stores it otherwise.
    pub(super) fn direct_reply(&mut self, channel: u16, consumer_tag: &str, message: Message) {
        let has_credit =
            |handle: &u32| self.state.endpoints.get(&channel).is_some_and(|it| it.machine.credit(*handle) > 0);
        let Some(handle) = consumer_tag.parse().ok().filter(has_credit) else {
            return self.session.drop_direct_reply(&message, "the requester's link has no credit");
        };
        let (tag, attempts) = (self.session.take_delivery_tag(channel), Attempts::default());
        self.send(handle, &Delivered { channel, consumer: 0, tag, redelivered: false, attempts, message: &message });
    }

    /// Sends a message over a link.
    pub(super) fn send(&mut self, handle: u32, delivery: &Delivered<&Message>) {
        let &Delivered { channel: number, redelivered, attempts, message, .. } = delivery;
        let Some(endpoint) = self.state.endpoints.get_mut(&number) else { return };
        let (delivery_id, body) = (id_of(delivery.tag), message.body_bytes());
        let properties = self.session.intercept_outgoing(message.properties());
        let is_first = !redelivered && attempts == Attempts::default();
        if is_first
            && body.len() < amqp::COPY_BELOW
            && let Some(head) = self.state.last_head.of(message.envelope(), &properties, body.len())
            && endpoint.machine.send_now(handle, delivery_id, [head, body], self.wire.outbox.buffer())
        {
            return;
        }
        let (exchange, routing_key) = split_envelope(message.envelope());
        let body = if endpoint.machine.is_remote_window_closed() { message.detached().body() } else { message.body() };
        let outgoing = Outgoing {
            exchange,
            routing_key,
            properties: Properties::from_raw_trusted(&properties),
            body: &body,
            redelivered,
            acquired: attempts.acquired,
            failed: attempts.failed,
        };
        let (payload, cost) = (to_client(&outgoing, &mut self.state.scratch), delivery_cost(message));
        if is_first {
            self.state.last_head.keep(message.envelope(), outgoing.properties, &payload);
        }
        match endpoint.machine.send(Parcel { handle, delivery_id, payload, cost }) {
            Ok(()) => {
                self.session.defer_delivery(cost);
                self.pump(number);
            }
            Err(fault) => self.raise(number, fault),
        }
    }

    pub(super) fn disposition(&mut self, number: u16, disposition: &Disposition<'_>) -> Result<(), Failure> {
        if !disposition.is_receiver || self.session.unsettled(number) == 0 {
            // The client settles its own transfers, or deliveries that are settled already.
            return Ok(());
        }
        let unknown = || {
            let text = format!("Unrecognised state: {} in DISPOSITION", term(disposition.state));
            Failure::of_session(Condition::InvalidField, text)
        };
        let state = DeliveryState::decode(disposition.state).map_err(amqp10::Fault::from)?.ok_or_else(unknown)?;
        let is_supported = || self.session.node().peers().all_support(FeatureLevel::ANNOTATIONS);
        let added = match state {
            DeliveryState::Modified { annotations, .. } if is_supported() => added(annotations),
            _ => None,
        };
        let outcome = match state {
            DeliveryState::Accepted => Outcome::Ack,
            DeliveryState::Rejected | DeliveryState::Modified { undeliverable_here: true, .. } => Outcome::Discard,
            DeliveryState::Modified { delivery_failed: true, .. } => Outcome::Fail,
            DeliveryState::Released | DeliveryState::Modified { .. } => Outcome::Requeue,
        };
        let next_tag = self.session.next_delivery_tag(number);
        let last = tag_of(disposition.last, next_tag).unwrap_or(next_tag - 1);
        if let Some(first) = tag_of(disposition.first, next_tag) {
            self.session.settle_annotated(number, Tags::Range(first, last), outcome, added.as_ref())?;
        }
        if !disposition.settled {
            let answer = |fields: &mut amqp10::encode::Writer<'_>| disposition.encode_answer(fields);
            amqp10::frame::performative(self.wire.outbox.buffer(), number - 1, code::DISPOSITION, answer);
        }
        Ok(())
    }

    /// Tells the client that deliveries have timed out and were requeued.
    pub(super) fn release_deliveries(&mut self, number: u16, tags: &[u64]) {
        for &tag in tags {
            amqp10::frame::performative(self.wire.outbox.buffer(), number - 1, code::DISPOSITION, |fields| {
                fields.put(Value::Bool(false)).put(Value::Uint(id_of(tag))).put(Value::Null).put(Value::Bool(false));
                fields.write(|out| amqp10::encode::composite(out, DeliveryState::RELEASED, |_| ()));
            });
        }
    }
}

/// The annotations that a `modified` outcome adds to its messages.
fn added(annotations: Items<'_>) -> Option<AddedAnnotations> {
    // The queue would drop larger ones, after it has merged them with those of each message.
    let added = convert::added_annotations(annotations).filter(|added| added.len() <= queue::MAX_ANNOTATION_BYTES)?;
    let until_ms = match annotations.get(DELIVERY_TIME) {
        Some(Value::Long(ms) | Value::Timestamp(ms)) => u64::try_from(ms).unwrap_or(0),
        Some(Value::Ulong(ms)) => ms,
        _ => 0,
    };
    Some(AddedAnnotations { annotations: durable::annotations(&added), until_ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delivery_ids_wrap_around_and_tags_do_not() {
        assert_eq!((id_of(1), id_of(1 << 32), id_of((1 << 32) + 1)), (0, u32::MAX, 0));
        assert_eq!((tag_of(0, 1), tag_of(0, 2), tag_of(1, 2)), (None, Some(1), None), "only what was sent");
        let next = (1 << 32) + 3;
        assert_eq!((tag_of(1, next), tag_of(0, next)), (Some(next - 1), Some(next - 2)));
        assert_eq!(tag_of(u32::MAX, next), Some(1 << 32));
        assert_eq!(tag_of(2, next), None, "it comes next");
    }
}
