//! Tests of decoding, encoding and conversion.

use amqp::{PropertiesBuilder, RawValue, TableWriter};
use amqp10::convert::{Outgoing, to_client};
use amqp10::value::Value;
use bytes::{Bytes, BytesMut};
use proptest::prelude::*;

use crate::convert::{Expiry, Mapping, Publisher};
use crate::encode::{self, PublishHead};
use crate::topic::KeyMapping;
use crate::*;

const MAPPING: Mapping<'static> = Mapping { exchange: "amq.topic", keys: KeyMapping { sparkplug: false } };

fn decode(version: Version, bytes: &[u8]) -> Result<Packet<'_>, Error> {
    let header = FixedHeader::decode(bytes)?.expect("the header is complete");
    Packet::decode(version, header.first_byte, header.body(bytes).expect("the packet is complete"))
}

fn list(properties: &[Property<'_>]) -> Vec<u8> {
    let mut out = Vec::new();
    properties.iter().for_each(|property| property.encode(&mut out));
    out
}

#[test]
fn the_remaining_length_has_at_most_four_bytes() {
    assert_eq!(FixedHeader::decode(b"\x30\x80\x80\x80"), Ok(None));
    assert_eq!(FixedHeader::decode(b"\x30\xff\xff\xff\x7f").unwrap().unwrap().packet_bytes, MAX_PACKET_BYTES);
    assert_eq!(FixedHeader::decode(b"\x30\x80\x80\x80\x80").unwrap_err().reason, Reason::MALFORMED_PACKET);
}

#[test]
fn a_connect_has_its_fields_and_no_truncation_of_it_is_accepted() {
    let body = b"\0\x04MQTT\x05\xf6\0\x3c\x05\x11\0\0\0\x09\0\x02id\x05\x18\0\0\0\x07\0\x01t\0\x01w\0\x01u\0\x01p";
    let connect = Connect::decode(body).ok().unwrap();
    assert_eq!((connect.version, connect.clean_start, connect.keep_alive_secs), (Version::V5, true, 60));
    assert_eq!((connect.client_id, connect.user, connect.password), ("id", Some("u"), Some(&b"p"[..])));
    assert_eq!(connect.properties.session_expiry(), Some(9));
    let Will { message, delay_secs } = connect.will.unwrap();
    assert_eq!((message.topic, message.qos, message.retain, delay_secs), ("t", Qos::ExactlyOnce, true, 7));
    assert!((0..body.len()).all(|length| Connect::decode(&body[..length]).is_err()));
    assert_eq!(Connect::version(b"\0\x04MQTT\x06").unwrap_err().reason, Reason::UNSUPPORTED_PROTOCOL_VERSION);
}

#[test]
fn invalid_packets_have_the_reason_code_of_the_specification() {
    let cases: [(&[u8], Reason); 13] = [
        (b"\x36\x06\0\x01t\0\x01\0", Reason::MALFORMED_PACKET),
        (b"\x32\x06\0\x01t\0\0\0", Reason::PROTOCOL_ERROR),
        (b"\x30\x04\0\x01+\0", Reason::TOPIC_NAME_INVALID),
        (b"\x30\x04\0\x01\0\0", Reason::MALFORMED_PACKET),
        (b"\x30\x04\0\x01\xff\0", Reason::MALFORMED_PACKET),
        (b"\x30\x03\0\0\0", Reason::PROTOCOL_ERROR),
        (b"\x30\x08\0\x01t\x04\x01\0\x01\0", Reason::PROTOCOL_ERROR),
        (b"\x30\x09\0\x01t\x05\x11\0\0\0\0", Reason::MALFORMED_PACKET),
        (b"\x82\x03\0\x01\0", Reason::PROTOCOL_ERROR),
        (b"\x82\x07\0\x01\0\0\x01t\x30", Reason::PROTOCOL_ERROR),
        (b"\x80\x07\0\x01\0\0\x01t\0", Reason::MALFORMED_PACKET),
        (b"\xc0\x01\0", Reason::MALFORMED_PACKET),
        (b"\xd0\0", Reason::PROTOCOL_ERROR),
    ];
    for (bytes, reason) in cases {
        assert_eq!(decode(Version::V5, bytes).map_err(|error| error.reason), Err(reason), "{bytes:x?}");
    }
}

#[test]
fn earlier_versions_get_their_own_return_codes() {
    let mut out = BytesMut::new();
    encode::connack(&mut out, Version::V311, Reason::MALFORMED_PACKET, false, &[]);
    encode::disconnect(&mut out, Version::V311, Reason::SESSION_TAKEN_OVER);
    encode::connack(&mut out, Version::V311, Reason::BAD_USER_NAME_OR_PASSWORD, false, &[1, 2]);
    encode::suback(&mut out, Version::V311, 7, &[Reason(2), Reason::NOT_AUTHORIZED]);
    encode::unsuback(&mut out, Version::V311, 8, &[Reason::NO_SUBSCRIPTION_EXISTED]);
    assert_eq!(&out[..], b"\x20\x02\0\x04\x90\x04\0\x07\x02\x80\xb0\x02\0\x08");
}

#[test]
fn a_stored_message_is_complete_for_each_protocol() {
    let forwarded = [
        Property::PayloadFormat(1),
        Property::ResponseTopic("re/ply"),
        Property::CorrelationData(b"\0\x01"),
        Property::User("b", "1"),
        Property::User(amqp::SECTIONS, "x"),
        Property::User("b", "2"),
    ];
    let raw = [list(&[Property::MessageExpiry(60), Property::TopicAlias(1)]), list(&forwarded)].concat();
    let properties = Properties::from_raw_trusted(&raw);
    let message = Message { topic: "a.b/c", qos: Qos::ExactlyOnce, retain: true, properties, payload: b"text" };
    let publisher = Publisher { client_id: "me", has_no_local: true, is_annotated: false, is_marked: false };
    let stored = MAPPING.to_stored(&message, publisher, || 5000);
    let (stored, body) = (amqp::Properties::from_raw_trusted(&stored), Bytes::from_static(b"text"));

    let (mut name, mut out) = (String::new(), Vec::new());
    let read = MAPPING.from_stored("a.b.c", stored, body.clone(), &mut name, Some(&mut out));
    assert_eq!((read.qos, read.retain, read.publisher), (Qos::ExactlyOnce, true, "me"));
    assert_eq!((name.as_str(), read.expiry, out), ("a.b/c", Some(Expiry::AtMs(65_000)), list(&forwarded)));
    MAPPING.from_stored("dead.letter", stored, body.clone(), &mut name, None);
    assert_eq!(name, "dead/letter");

    let plain = stored.without_sections().unwrap();
    amqp::Properties::check_from_client(&plain).unwrap();
    let plain = amqp::Properties::from_raw_trusted(&plain);
    assert_eq!((plain.delivery_mode(), plain.expiration()), (Some(2), Some(&b"60000"[..])));
    let headers: Vec<_> =
        plain.headers().unwrap().iter().map(|(name, value)| (name, value.as_str().unwrap())).collect();
    assert_eq!(headers, [(&b"b"[..], "1"), (b"x-correlation-id", "\0\x01"), (b"x-reply-to-topic", "re.ply")]);

    let (exchange, routing_key) = ("amq.topic", "a.b.c");
    let outgoing =
        Outgoing { exchange, routing_key, properties: stored, body: &body, redelivered: false, acquired: 0, failed: 0 };
    let payload = to_client(&outgoing, &mut BytesMut::new());
    let encoded = [payload.head, payload.body, payload.tail].concat();
    let amqp10 = amqp10::message::Message::decode(&encoded).unwrap();
    assert_eq!(amqp10.properties.reply_to, Some("/exchanges/amq.topic/re.ply"));
    assert_eq!(amqp10.properties.correlation_id, Value::Binary(b"\0\x01"));
    assert_eq!(amqp10.body, b"\0\x53\x77\xb1\0\0\0\x04text");
}

#[test]
fn amqp_headers_become_user_properties() {
    let mut headers = TableWriter::new();
    headers.put("n", RawValue::I8(-1));
    headers.put("binary", RawValue::Bytes(b"\x01"));
    headers.put("invalid", RawValue::LongStr(b"\xff"));
    headers.put("x-reply-to-topic", RawValue::LongStr(b"re.ply"));
    let stored = PropertiesBuilder::new().set_headers_raw(&headers.finish()).set_expiration(b"2500").build();
    let (mut name, mut out) = (String::new(), Vec::new());
    let stored = amqp::Properties::from_raw_trusted(&stored);
    let read = MAPPING.from_stored("a.b", stored, Bytes::new(), &mut name, Some(&mut out));
    assert_eq!((read.qos, read.expiry, name.as_str()), (Qos::AtMostOnce, Some(Expiry::AfterSecs(2)), "a/b"));
    assert_eq!(out, list(&[Property::ResponseTopic("re/ply"), Property::User("n", "-1")]));
}

proptest! {
    #[test]
    fn an_encoded_publish_decodes_to_the_same_message(
        topic in "[a-zä/.]{1,200}",
        payload in prop::collection::vec(any::<u8>(), 0..300),
        qos in 0..3_u8,
        retain: bool,
        is_v5: bool,
    ) {
        let (version, qos) = (if is_v5 { Version::V5 } else { Version::V311 }, Qos::from_bits(qos).unwrap());
        let raw = if is_v5 { list(&[Property::User("k", &topic)]) } else { Vec::new() };
        let (topic, payload_bytes) = (topic.as_str(), payload.len());
        let head = PublishHead { topic, qos, retain, is_duplicate: true, packet_id: 9, properties: &raw, payload_bytes };
        let mut out = BytesMut::new();
        head.encode(&mut out, version);
        out.extend_from_slice(&payload);
        prop_assert_eq!(out.len(), head.packet_bytes(version));
        let message = Message { topic, qos, retain, properties: Properties::from_raw_trusted(&raw), payload: &payload };
        let packet_id = if qos == Qos::AtMostOnce { 0 } else { 9 };
        prop_assert_eq!(decode(version, &out), Ok(Packet::Publish(Publish { message, packet_id, alias: None, dup: packet_id != 0 })));
    }
}
