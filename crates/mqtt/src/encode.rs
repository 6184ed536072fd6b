//! The packets that a server sends. Property lists are passed encoded, and are omitted before MQTT 5.0.

use bytes::{BufMut, BytesMut};

use crate::wire::{put_binary, put_variable, variable_len};
use crate::{Ack, Qos, Reason, Version};

#[inline]
fn header(out: &mut BytesMut, first_byte: u8, remaining: usize) {
    out.put_u8(first_byte);
    put_variable(out, remaining);
}

#[inline]
fn properties_len(version: Version, properties: &[u8]) -> usize {
    if version == Version::V5 { variable_len(properties.len()) + properties.len() } else { 0 }
}

#[inline]
fn put_properties(out: &mut BytesMut, version: Version, properties: &[u8]) {
    if version == Version::V5 {
        put_variable(out, properties.len());
        out.put_slice(properties);
    }
}

/// Appends any packet, given everything after its fixed header.
pub fn packet(out: &mut BytesMut, first_byte: u8, body: &[u8]) {
    header(out, first_byte, body.len());
    out.put_slice(body);
}

/// Appends a CONNACK. Before MQTT 5.0, a failure without a return code appends nothing: the server just closes the connection.
pub fn connack(out: &mut BytesMut, version: Version, reason: Reason, session_present: bool, properties: &[u8]) {
    let code = match reason {
        _ if version == Version::V5 => reason.0,
        Reason::SUCCESS => 0,
        Reason::UNSUPPORTED_PROTOCOL_VERSION => 1,
        Reason::CLIENT_IDENTIFIER_NOT_VALID => 2,
        Reason::SERVER_UNAVAILABLE | Reason::SERVER_BUSY => 3,
        Reason::BAD_USER_NAME_OR_PASSWORD => 4,
        Reason::NOT_AUTHORIZED | Reason::QUOTA_EXCEEDED => 5,
        _ => return,
    };
    header(out, 0x20, 2 + properties_len(version, properties));
    out.put_slice(&[u8::from(session_present), code]);
    put_properties(out, version, properties);
}

/// A PUBLISH without its payload.
#[derive(Clone, Copy, Debug)]
pub struct PublishHead<'a> {
    /// The topic name, or the empty string with a topic alias.
    pub topic: &'a str,
    /// The quality of service.
    pub qos: Qos,
    /// The RETAIN flag.
    pub retain: bool,
    /// The DUP flag. It is ignored for QoS 0.
    pub is_duplicate: bool,
    /// The packet identifier. It is ignored for QoS 0.
    pub packet_id: u16,
    /// The encoded properties.
    pub properties: &'a [u8],
    /// The length of the payload that follows.
    pub payload_bytes: usize,
}

impl PublishHead<'_> {
    #[inline]
    fn remaining(&self, version: Version) -> usize {
        let id_bytes = if self.qos == Qos::AtMostOnce { 0 } else { 2 };
        2 + self.topic.len() + id_bytes + properties_len(version, self.properties) + self.payload_bytes
    }

    /// The length of the whole packet.
    #[inline]
    #[must_use]
    pub fn packet_bytes(&self, version: Version) -> usize {
        let remaining = self.remaining(version);
        1 + variable_len(remaining) + remaining
    }

    /// Appends everything that precedes the payload. The packet must not exceed [`crate::MAX_PACKET_BYTES`].
    #[inline]
    pub fn encode(&self, out: &mut BytesMut, version: Version) {
        let has_id = self.qos != Qos::AtMostOnce;
        let flags = u8::from(self.is_duplicate && has_id) << 3 | (self.qos as u8) << 1 | u8::from(self.retain);
        header(out, 0x30 | flags, self.remaining(version));
        put_binary(out, self.topic.as_bytes());
        if has_id {
            out.put_u16(self.packet_id);
        }
        put_properties(out, version, self.properties);
    }
}

/// Appends a PUBACK, PUBREC, PUBREL or PUBCOMP.
#[inline]
pub fn ack(out: &mut BytesMut, version: Version, Ack { kind, packet_id, reason }: Ack) {
    let [high, low] = packet_id.to_be_bytes();
    if version == Version::V5 && reason != Reason::SUCCESS {
        out.put_slice(&[kind as u8, 3, high, low, reason.0]);
    } else {
        out.put_slice(&[kind as u8, 2, high, low]);
    }
}

/// Appends a SUBACK. A successful result is the granted QoS.
pub fn suback(out: &mut BytesMut, version: Version, packet_id: u16, results: &[Reason]) {
    header(out, 0x90, 2 + properties_len(version, &[]) + results.len());
    out.put_u16(packet_id);
    put_properties(out, version, &[]);
    out.extend(results.iter().map(|result| if version == Version::V5 { result.0 } else { result.0.min(0x80) }));
}

/// Appends an UNSUBACK.
pub fn unsuback(out: &mut BytesMut, version: Version, packet_id: u16, results: &[Reason]) {
    let results = if version == Version::V5 { results } else { &[] };
    header(out, 0xB0, 2 + properties_len(version, &[]) + results.len());
    out.put_u16(packet_id);
    put_properties(out, version, &[]);
    out.extend(results.iter().map(|result| result.0));
}

/// Appends a PINGRESP.
pub fn ping_response(out: &mut BytesMut) {
    out.put_slice(&[0xD0, 0]);
}

/// Appends a DISCONNECT. Servers send none before MQTT 5.0.
pub fn disconnect(out: &mut BytesMut, version: Version, reason: Reason) {
    if version == Version::V5 {
        out.put_slice(&[0xE0, 2, reason.0, 0]);
    }
}
