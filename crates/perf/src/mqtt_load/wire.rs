//! The client side of MQTT 3.1.1.

use std::ops::RangeInclusive;

use bytes::{Buf as _, BufMut as _, BytesMut};
use mqtt::encode::{self, PublishHead};
use mqtt::{Ack, AckKind, FixedHeader, Packet, Qos, Reason, Version};

use crate::content::Complete;
use crate::error::Error;
use crate::link::{ANSWER_TIMEOUT, Link, LinkOptions};
use crate::message::{Filling, Stamp};
use crate::uri::Uri;

const VERSION: Version = Version::V311;

/// A packet from the broker.
pub(crate) enum Incoming {
    /// A successful CONNACK or SUBACK.
    Accepted,
    /// A PUBACK with its packet identifier.
    Acknowledged(u16),
    /// A PUBLISH. Its packet identifier is 0 for QoS 0.
    Message { packet_id: u16, message: Complete },
}

/// The next complete packet of the input.
///
/// # Errors
/// The broker refused a request or sent an unexpected packet.
pub(crate) fn next(input: &[u8], consumed: &mut usize) -> Result<Option<Incoming>, Error> {
    let invalid = |error: mqtt::Error| Error::Protocol(error.to_string());
    let rest = &input[*consumed..];
    let Some(header) = FixedHeader::decode(rest).map_err(invalid)? else { return Ok(None) };
    let Some(body) = header.body(rest) else { return Ok(None) };
    *consumed += header.packet_bytes;
    Ok(Some(match (header.first_byte, body) {
        (0x20, [_, 0]) | (0x90, [_, _, 0 | 1]) => Incoming::Accepted,
        (0x20, [_, code]) => return Err(Error::Ended(format!("the connection was refused with return code {code}"))),
        (0x90, _) => return Err(Error::Ended("the subscription was refused".to_owned())),
        (first, _) => match Packet::decode(VERSION, first, body).map_err(invalid)? {
            Packet::Ack(Ack { kind: AckKind::Ack, packet_id, .. }) => Incoming::Acknowledged(packet_id),
            Packet::Publish(mqtt::Publish { message: mqtt::Message { payload, .. }, packet_id, .. }) => {
                let message = Complete { stamp: payload.first_chunk().map(Stamp::decode), size: payload.len() as u64 };
                Incoming::Message { packet_id, message }
            }
            other => return Err(Error::Protocol(format!("unexpected packet: {other:?}"))),
        },
    }))
}

/// Appends the PUBACK of a QoS 1 message.
pub(crate) fn acknowledge(out: &mut BytesMut, packet_id: u16) {
    if packet_id != 0 {
        encode::ack(out, VERSION, Ack { kind: AckKind::Ack, packet_id, reason: Reason::SUCCESS });
    }
}

fn string(text: &str) -> Vec<u8> {
    let text = &text[..text.floor_char_boundary(u16::MAX.into())];
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

pub(super) fn subscribe(out: &mut BytesMut, filter: &str, qos: Qos) {
    encode::packet(out, 0x82, &[&[0, 1][..], &string(filter), &[qos as u8]].concat());
}

impl Link {
    pub(super) async fn open_mqtt(
        uri: &Uri,
        options: &LinkOptions,
        client_id: &str,
        clean: bool,
    ) -> Result<Self, Error> {
        let mut link = Self::connect(uri, options).await?;
        let user = if uri.vhost == "/" { uri.user.clone() } else { format!("{}:{}", uri.vhost, uri.user) };
        // Protocol level 4, with a user name and a password, and without keep-alive.
        let fixed = vec![4, 0xC0 | u8::from(clean) << 1, 0, 0];
        let body = [string("MQTT"), fixed, string(client_id), string(&user), string(&uri.password)].concat();
        encode::packet(&mut link.output, 0x10, &body);
        link.flush().await?;
        let connack = async {
            let mut consumed = 0;
            while next(&link.input, &mut consumed)?.is_none() {
                link.more().await?;
            }
            link.input.advance(consumed);
            Ok::<(), Error>(())
        };
        tokio::time::timeout(ANSWER_TIMEOUT, connack).await.map_err(|_| Error::Timeout(ANSWER_TIMEOUT.as_secs()))??;
        Ok(link)
    }

    pub(super) async fn close_mqtt(mut self) -> Result<(), Error> {
        encode::packet(&mut self.output, 0xE0, &[]);
        self.flush().await
    }
}

/// The messages of a publisher.
#[derive(Debug)]
pub(crate) struct MqttPublishes {
    topic: String,
    qos: Qos,
    filling: Filling,
}

impl MqttPublishes {
    pub(super) fn new(topic: &str, qos: Qos, sizes: RangeInclusive<usize>, seed: u64) -> Self {
        Self { topic: topic.to_owned(), qos, filling: Filling::new(sizes, seed) }
    }

    /// The packet identifier of the message with this sequence number.
    pub(crate) fn packet_id(sequence: u64) -> u16 {
        (sequence % u64::from(u16::MAX)) as u16 + 1
    }

    /// Appends a PUBLISH and returns the size of its payload.
    pub(crate) fn write(&mut self, out: &mut BytesMut, stamp: Stamp) -> usize {
        let payload = self.filling.next(stamp);
        let head = PublishHead {
            topic: &self.topic,
            qos: self.qos,
            retain: false,
            is_duplicate: false,
            packet_id: Self::packet_id(stamp.sequence),
            properties: &[],
            payload_bytes: payload.len(),
        };
        head.encode(out, VERSION);
        out.put_slice(payload);
        payload.len()
    }
}
