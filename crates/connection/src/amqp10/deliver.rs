//! Messages for the client, and what it says of them.

use amqp::Properties;
use amqp10::convert::{self, Outgoing, to_client};
use amqp10::message::term;
use amqp10::performative::{Disposition, Outcome as Said10, code};
use amqp10::session::Parcel;
use amqp10::value::{Items, Value};
use amqp10::{Condition, Error, Fault as Said};
use queue::{Attempts, ConsumerId, Message, Op, Outcome, QueueId};
use shards::split_envelope;

use super::Fault10;
use crate::close::delete_own_queue;
use crate::session::Session;
use crate::settle::AddedAnnotations;
use crate::unacked::Unacked;

/// The annotation of an outcome that says when the message is to come again, in milliseconds since 1970.
const DELIVERY_TIME: &str = "x-opt-delivery-time";

/// The number of a delivery on its session, by its tag on the channel: tags begin with 1, and numbers wrap around.
fn id_of(tag: u64) -> u32 {
    u32::try_from((tag - 1) & u64::from(u32::MAX)).expect("32 bits")
}

/// The tag of a delivery, by its number, if it is one of those before `next_tag`.
fn tag_of(id: u32, next_tag: u64) -> Option<u64> {
    let before = id_of(next_tag).wrapping_sub(id);
    next_tag.checked_sub(before.into()).filter(|tag| *tag > 0 && before > 0)
}

/// A message on its way to a client.
#[derive(Debug)]
pub(crate) struct Delivered<'a> {
    pub(crate) message: &'a Message,
    pub(crate) redelivered: bool,
    /// How often it came back.
    pub(crate) attempts: Attempts,
    /// What it counts for until it is in the socket.
    pub(crate) cost: usize,
}

impl Session {
    /// Whether the client takes a reply now: nothing keeps it. One of AMQP 0-9-1 takes all.
    pub(crate) fn takes_reply(&self, number: u16, consumer_tag: &str) -> bool {
        let Some(amqp10) = &self.amqp10 else { return true };
        let credit = |handle| Some(amqp10.conversations.get(&number)?.talk.credit(handle));
        consumer_tag.parse().ok().and_then(credit).is_some_and(|credit| credit > 0)
    }

    /// Sends a message over a link. `false`: the client speaks AMQP 0-9-1.
    pub(crate) fn send_over_link(
        &mut self,
        number: u16,
        consumer_tag: &str,
        delivery_tag: u64,
        delivered: &Delivered<'_>,
    ) -> bool {
        let Delivered { message, redelivered, attempts, cost } = *delivered;
        let Some(amqp10) = &mut self.amqp10 else { return false };
        let Some(conversation) = amqp10.conversations.get_mut(&number) else { return true };
        let Ok(handle) = consumer_tag.parse() else { return true };
        let (is_first, body) = (!redelivered && attempts == Attempts::default(), message.body_bytes());
        if is_first
            && body.len() < amqp::COPY_BELOW
            && let Some(head) = amqp10.last_head.of(message.envelope(), message.properties(), body.len())
            && conversation.talk.send_now(handle, id_of(delivery_tag), [head, body], self.outbox.buffer())
        {
            return true;
        }
        let (exchange, routing_key) = split_envelope(message.envelope());
        let outgoing = Outgoing {
            exchange,
            routing_key,
            properties: Properties::from_raw_trusted(message.properties()),
            body: &message.body(),
            redelivered,
            acquired: attempts.acquired,
            failed: attempts.failed,
        };
        let payload = to_client(&outgoing, &mut amqp10.scratch);
        if is_first {
            amqp10.last_head.keep(message.envelope(), outgoing.properties, &payload);
        }
        let sent = conversation.talk.send(Parcel { handle, delivery_id: id_of(delivery_tag), payload, cost });
        // It counts until it is in the socket, and it may have to wait for the client's window before.
        self.unwritten_deliveries -= cost;
        match sent {
            Ok(()) => self.pump(number),
            Err(fault) => {
                self.unwritten_deliveries += cost;
                self.amqp10_fault(number, fault.into());
            }
        }
        true
    }

    /// Sends what waits for the window of a session, as far as that is open.
    pub(super) fn pump(&mut self, number: u16) {
        let conversation = self.amqp10.as_mut().and_then(|amqp10| amqp10.conversations.get_mut(&number));
        if let Some(conversation) = conversation {
            self.unwritten_deliveries += conversation.talk.pump(&mut self.outbox);
        }
    }

    pub(super) fn disposition(&mut self, number: u16, disposition: &Disposition<'_>) -> Result<(), Fault10> {
        let channel = self.open(number);
        if !disposition.is_receiver || channel.unacked.iter().next().is_none() {
            // The client forgets what it sent, or speaks of what is settled.
            return Ok(());
        }
        let unknown = || {
            let text = format!("Unrecognised state: {} in DISPOSITION", term(disposition.state));
            Fault10::from(Said::Session(Error::new(Condition::InvalidField, text)))
        };
        let said = Said10::decode(disposition.state).map_err(Said::from)?.ok_or_else(unknown)?;
        let added = match said {
            Said10::Modified { annotations, .. }
                if self.node.cluster().all_support(inboxes::FeatureLevel::ANNOTATIONS) =>
            {
                added(annotations)
            }
            _ => None,
        };
        let outcome = match said {
            Said10::Accepted => Outcome::Ack,
            Said10::Rejected | Said10::Modified { undeliverable_here: true, .. } => Outcome::Discard,
            Said10::Modified { delivery_failed: true, .. } => Outcome::Fail,
            Said10::Released | Said10::Modified { .. } => Outcome::Requeue,
        };
        let next_tag = self.open(number).next_delivery_tag;
        let last = tag_of(disposition.last, next_tag).unwrap_or(next_tag - 1);
        if let Some(first) = tag_of(disposition.first, next_tag) {
            self.settle_range(number, first, last, outcome, added.as_ref());
        }
        if !disposition.settled {
            let session = self.conversation(number).talk.channel();
            let answer = |fields: &mut amqp10::encode::Writer<'_>| disposition.encode_answer(fields);
            amqp10::frame::performative(self.outbox.buffer(), session, code::DISPOSITION, answer);
        }
        Ok(())
    }

    /// Deliveries were out for too long and went back: tells the client. `false`: the client speaks AMQP 0-9-1.
    pub(crate) fn release_late(&mut self, number: u16, returned: &[Unacked]) -> bool {
        if self.amqp10.is_none() {
            return false;
        }
        let session = number - 1;
        for entry in returned {
            amqp10::frame::performative(self.outbox.buffer(), session, code::DISPOSITION, |fields| {
                fields
                    .put(Value::Bool(false))
                    .put(Value::Uint(id_of(entry.tag)))
                    .put(Value::Null)
                    .put(Value::Bool(false));
                fields.write(|out| amqp10::encode::composite(out, Said10::RELEASED, |_| ()));
            });
        }
        true
    }

    /// Ends the consumer of a link; what is out with it goes back.
    pub(super) fn end_consumer(&mut self, number: u16, local: u32) {
        let Some(consumer) = self.consumers.remove(&local) else { return };
        self.announce_consumer(&consumer, false);
        let id = ConsumerId { connection: self.handle.id.0, local };
        self.staging.op(consumer.shard, Op::Detach { queue: consumer.queue, consumer: id, requeue: true, token: None });
        if let Some(channel) = self.channels.get_mut(&number) {
            channel.consumers.remove(&consumer.tag);
            channel.unacked.forget(local);
        }
    }

    /// The queue of a consumer is gone, and its link with it.
    pub(crate) fn end_link_of_queue(&mut self, number: u16, consumer_tag: &str) {
        let Ok(handle) = consumer_tag.parse() else { return };
        if self.amqp10.as_ref().is_some_and(|amqp10| amqp10.conversations.contains_key(&number)) {
            let error = Error::new(Condition::ResourceDeleted, "");
            self.amqp10_fault(number, Said::Link(handle, error).into());
        }
    }

    /// Deletes a queue that was made for a link.
    pub(super) fn delete_temporary(&mut self, name: &str) {
        let vhost = std::sync::Arc::clone(self.vhost());
        let found = vhost.read().find_queue(name).cloned();
        if let Some(queue) = found.filter(|queue| queue.exclusive_owner == Some(self.handle.id)) {
            delete_own_queue(&self.node, &vhost, &queue);
        }
    }

    /// Counts a delivery for an answer to a request: it has a number like all others.
    pub(super) fn next_delivery_id(&mut self, number: u16) -> u32 {
        id_of(self.open(number).delivery_tag())
    }

    /// The queue of a consumer, and its shard.
    pub(super) fn queue_of(&self, local: u32) -> Option<(QueueId, u32)> {
        self.consumers.get(&local).map(|consumer| (consumer.queue, consumer.shard))
    }
}

/// What an outcome adds to messages: annotations, of which one may say when their consumer wants them again.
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
    fn numbers_of_deliveries_wrap_around_and_tags_do_not() {
        assert_eq!((id_of(1), id_of(1 << 32), id_of((1 << 32) + 1)), (0, u32::MAX, 0));
        assert_eq!((tag_of(0, 1), tag_of(0, 2), tag_of(1, 2)), (None, Some(1), None), "only what was sent");
        let next = (1 << 32) + 3;
        assert_eq!((tag_of(1, next), tag_of(0, next)), (Some(next - 1), Some(next - 2)));
        assert_eq!(tag_of(u32::MAX, next), Some(1 << 32));
        assert_eq!(tag_of(2, next), None, "it comes next");
    }
}
