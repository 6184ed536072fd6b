//! The link from a source: transfers become deliveries, acknowledgements become outcomes and credit.

use std::collections::BTreeMap;

use amqp::{Frame, Method, MethodId, Properties, PropertiesBuilder, encode};
use amqp10::client;
use amqp10::convert::{AMQP10_TYPE, from_client};
use amqp10::message::Message;
use amqp10::performative::{Outcome, Performative};
use bytes::BytesMut;

use super::{Attached, Link, MAX_MESSAGE_BYTES, too_large};
use crate::client::CHANNEL;
use crate::error::Error;
use crate::message::short_string;

/// An envelope, or properties, with nothing in them.
const EMPTY: &[u8] = &[0, 0];
/// The size of a body frame in the pipe. Its readers buffer whole frames.
const BODY_FRAME_BYTES: u32 = 128 * 1024;

/// The link.
pub(super) struct Receiver {
    /// Messages that may be unsettled.
    prefetch: u32,
    /// The destination speaks 1.0, too.
    keeps_encoding: bool,
    /// The shovel has its destination. No credit is given before: a source counts what comes back as failed deliveries.
    is_consuming: bool,
    next_incoming_id: u32,
    delivery_count: u32,
    /// The count at which the credit is used up.
    limit: u32,
    /// The id of the message that is coming, unless its sender has settled it.
    coming: Option<u32>,
    partial: Vec<u8>,
    /// The same of messages that the shovel has, by delivery tag.
    unsettled: BTreeMap<u64, Option<u32>>,
    last_tag: u64,
}

impl Receiver {
    /// A `prefetch` of 0 is as many as one can be.
    pub(super) fn new(attached: &Attached, prefetch: u16, keeps_encoding: bool) -> Self {
        Self {
            is_consuming: false,
            prefetch: if prefetch == 0 { u16::MAX } else { prefetch }.into(),
            keeps_encoding,
            next_incoming_id: attached.next_outgoing_id,
            delivery_count: attached.delivery_count,
            limit: attached.delivery_count,
            coming: None,
            partial: Vec::new(),
            unsettled: BTreeMap::new(),
            last_tag: 0,
        }
    }

    fn deliver(&self, encoded: &[u8], pipe: &mut BytesMut) {
        let mut put = |envelope: &[u8], properties: &[u8], body: &[u8]| {
            encode::deliver_method(pipe, CHANNEL, "", self.last_tag, false, envelope);
            encode::content_header(pipe, CHANNEL, body.len(), properties, 0);
            encode::body(pipe, CHANNEL, BODY_FRAME_BYTES, body);
        };
        if self.keeps_encoding {
            return put(EMPTY, EMPTY, encoded);
        }
        let Ok(message) = Message::decode_request(encoded) else {
            // What cannot be converted is not lost, and holds up no other.
            let properties = PropertiesBuilder::new().set_delivery_mode(2).set_message_type(AMQP10_TYPE.as_bytes());
            return put(EMPTY, &properties.build(), encoded);
        };
        let said = |name| message.annotation(name).and_then(|value| value.text());
        let envelope = [said("x-exchange"), said("x-routing-key").or(message.properties.subject)];
        let envelope =
            envelope.map(|text| short_string(text.filter(|text| text.len() <= u8::MAX.into()).unwrap_or_default()));
        let mut converted = Vec::with_capacity(encoded.len());
        let properties_bytes = from_client(&message, &mut converted);
        let (properties, body) = converted.split_at(properties_bytes as usize);
        let plain = Properties::from_raw_trusted(properties).without_sections();
        put(&envelope.concat(), plain.as_deref().unwrap_or(properties), body);
    }

    /// Tells the source the outcome of deliveries: those whose ids follow each other in one frame.
    fn settle(&mut self, tag: u64, is_multiple: bool, outcome: u64, remote: &mut BytesMut) {
        let tags = if is_multiple { 0 } else { tag }..=tag;
        let ids: Vec<u32> = self.unsettled.extract_if(tags, |_, _| true).filter_map(|(_, id)| id).collect();
        for run in ids.chunk_by(|id, next| id.checked_add(1) == Some(*next)) {
            client::settle(remote, run[0], run[run.len() - 1], outcome);
        }
    }
}

impl Link for Receiver {
    fn hear(&mut self, performative: Performative<'_>, payload: &[u8], pipe: &mut BytesMut) -> Result<(), Error> {
        let Performative::Transfer(transfer) = performative else { return Ok(()) };
        if self.delivery_count == self.limit {
            return Err(Error::Protocol("the source exceeded its link credit".to_owned()));
        }
        self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
        self.coming = self.coming.or(transfer.delivery_id).filter(|_| transfer.settled != Some(true));
        let bytes = self.partial.len() + payload.len();
        if bytes > MAX_MESSAGE_BYTES {
            return Err(too_large(bytes as u64, MAX_MESSAGE_BYTES as u64));
        }
        if transfer.more || !self.partial.is_empty() {
            self.partial.extend_from_slice(payload);
        }
        if transfer.more && !transfer.aborted {
            return Ok(());
        }
        self.delivery_count = self.delivery_count.wrapping_add(1);
        let (id, whole) = (self.coming.take(), std::mem::take(&mut self.partial));
        if !transfer.aborted {
            self.last_tag += 1;
            self.unsettled.insert(self.last_tag, id);
            self.deliver(if whole.is_empty() { payload } else { &whole }, pipe);
        }
        Ok(())
    }

    fn take(&mut self, frame: Frame<'_>, remote: &mut BytesMut) -> Result<(), Error> {
        match Method::decode(frame.payload) {
            Ok(Method::Ack { delivery_tag, multiple }) => {
                self.settle(delivery_tag, multiple, Outcome::ACCEPTED, remote)
            }
            Ok(Method::Nack { delivery_tag, multiple, .. }) => {
                self.settle(delivery_tag, multiple, Outcome::RELEASED, remote)
            }
            Ok(Method::Other(MethodId::BASIC_CONSUME, _)) => self.is_consuming = true,
            other => return Err(Error::Protocol(format!("{other:?} is not supported for an AMQP 1.0 source"))),
        }
        Ok(())
    }

    fn pump(&mut self, remote: &mut BytesMut) -> Result<bool, Error> {
        let room = self.prefetch.saturating_sub(u32::try_from(self.unsettled.len()).unwrap_or(u32::MAX));
        if self.is_consuming && room > 2 * client::left(self.limit, self.delivery_count) {
            self.limit = self.delivery_count.wrapping_add(room);
            client::give_credit(remote, self.next_incoming_id, self.delivery_count, room);
        }
        Ok(true)
    }

    /// What was not sent on is released, so that it does not count as a failed delivery.
    fn finish(&mut self, remote: &mut BytesMut) {
        client::give_credit(remote, self.next_incoming_id, self.delivery_count, 0);
        self.settle(self.last_tag, true, Outcome::RELEASED, remote);
    }
}
