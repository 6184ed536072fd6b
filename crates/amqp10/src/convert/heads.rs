//! What stands in front of a message's data, kept for the next message: those of one publisher often differ in nothing but their bodies.

use amqp::Properties;

use super::AMQP10_TYPE;
use super::kept::data_front;
use super::to_client::Payload;

/// Longer heads are not kept: a connection holds no more than this for them.
const MAX_HEAD_BYTES: usize = 1024;

/// The head of the last message that was delivered for the first time.
#[derive(Debug, Default)]
pub struct LastHead {
    envelope: Vec<u8>,
    properties: Vec<u8>,
    head: Vec<u8>,
    /// How much of the head does not depend on the body.
    shared_bytes: usize,
}

impl LastHead {
    /// Keeps the head of what [`to_client`](super::to_client()) made of a first delivery, if it says nothing of the body but its length.
    pub fn keep(&mut self, envelope: &[u8], properties: Properties<'_>, Payload { head, body, .. }: &Payload) {
        let is_data = properties.sections().is_none() && properties.message_type() != Some(AMQP10_TYPE.as_bytes());
        if is_data && head.len().max(properties.raw().len()) <= MAX_HEAD_BYTES {
            envelope.clone_into(&mut self.envelope);
            properties.raw().clone_into(&mut self.properties);
            head[..].clone_into(&mut self.head);
            self.shared_bytes = head.len() - data_front(body.len()).1;
        }
    }

    /// The head of another first delivery, if it has the same envelope and properties.
    #[inline]
    pub fn of(&mut self, envelope: &[u8], properties: &[u8], body_bytes: usize) -> Option<&[u8]> {
        if self.properties != properties || self.envelope != envelope {
            return None;
        }
        let (front, front_bytes) = data_front(body_bytes);
        self.head.truncate(self.shared_bytes);
        self.head.extend_from_slice(&front[..front_bytes]);
        Some(&self.head)
    }
}

#[cfg(test)]
mod tests {
    use amqp::PropertiesBuilder;
    use bytes::{Bytes, BytesMut};

    use super::*;
    use crate::convert::{Outgoing, to_client};

    #[test]
    fn a_kept_head_is_that_of_messages_of_any_size_that_say_the_same() {
        let raw = PropertiesBuilder::new().set_delivery_mode(2).set_content_type(b"text/plain").build();
        let properties = Properties::from_raw_trusted(&raw);
        let encoded = |bytes| {
            let body = &Bytes::from(vec![7; bytes]);
            let message = Outgoing {
                exchange: "",
                routing_key: "q",
                properties,
                body,
                redelivered: false,
                acquired: 0,
                failed: 0,
            };
            to_client(&message, &mut BytesMut::new())
        };
        let mut last = LastHead::default();
        last.keep(b"\0\x01q", properties, &encoded(300));
        for bytes in [0, 255, 256, 70_000, 3] {
            assert_eq!(last.of(b"\0\x01q", &raw, bytes), Some(&encoded(bytes).head[..]), "{bytes}");
        }
        assert_eq!(last.of(b"\0\x01r", &raw, 300), None);
        assert_eq!(last.of(b"\0\x01q", &[0, 0], 300), None);
    }
}
