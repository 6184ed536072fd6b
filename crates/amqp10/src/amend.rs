//! A message with some of its properties and annotations set, and all else as it was: what a shovel sends on.

use bytes::{BufMut as _, BytesMut};

use crate::encode;
use crate::message::{NoMessage, Section, next, section};
use crate::value::{Items, Reader, Value};

/// The fields of the section `properties`, in their order (section 3.2.4 of the specification).
pub const PROPERTY_NAMES: [&str; 13] = [
    "message_id",
    "user_id",
    "to",
    "subject",
    "reply_to",
    "correlation_id",
    "content_type",
    "content_encoding",
    "absolute_expiry_time",
    "creation_time",
    "group_id",
    "group_sequence",
    "reply_to_group_id",
];

/// What is set, by name.
#[derive(Clone, Debug, Default)]
pub struct Amendments<'a> {
    /// Delivery annotations. Those that the message came with were for its last receiver, and are dropped.
    pub delivery_annotations: Vec<(&'a str, Value<'a>)>,
    /// Message annotations.
    pub annotations: Vec<(&'a str, Value<'a>)>,
    /// Properties, with [`PROPERTY_NAMES`].
    pub properties: Vec<(&'a str, Value<'a>)>,
    /// Application properties.
    pub application_properties: Vec<(&'a str, Value<'a>)>,
}

impl Amendments<'_> {
    /// Appends the message as it is then. A section in which nothing is set stays byte for byte.
    ///
    /// # Errors
    /// The bytes in front of the body are no sections.
    pub fn apply(&self, message: &[u8], out: &mut BytesMut) -> Result<(), NoMessage> {
        let mut reader = Reader::new(message);
        let all =
            [&[][..], &self.delivery_annotations, &self.annotations, &self.properties, &self.application_properties];
        for (code, set) in (section::HEADER..).zip(all) {
            let (mut ahead, mut encoded, mut items) = (reader, &[][..], Items::default());
            if let Some(Section { at, value, .. }) = next(message, &mut ahead)?.filter(|found| found.code == code) {
                reader = ahead;
                if let (Value::List(found) | Value::Map(found), false) = (value, code == section::DELIVERY_ANNOTATIONS)
                {
                    (encoded, items) = (&message[at..message.len() - reader.rest().len()], found);
                }
            }
            match code {
                _ if set.is_empty() => out.put_slice(encoded),
                section::PROPERTIES => put_properties(out, items, set),
                _ => put_map(out, code, items, set),
            }
        }
        out.put_slice(reader.rest());
        Ok(())
    }
}

fn put_properties(out: &mut BytesMut, own: Items<'_>, set: &[(&str, Value<'_>)]) {
    let own = own.iter().map_while(Result::ok).chain(std::iter::repeat(Value::Null));
    encode::composite(out, section::PROPERTIES, |fields| {
        for (name, own) in PROPERTY_NAMES.into_iter().zip(own) {
            fields.put(set.iter().rfind(|(key, _)| *key == name).map_or(own, |(_, value)| *value));
        }
    });
}

fn put_map(out: &mut BytesMut, code: u64, own: Items<'_>, set: &[(&str, Value<'_>)]) {
    encode::descriptor_of(out, code);
    encode::map(out, |map| {
        for (key, value) in own.pairs().filter(|(key, _)| !set.iter().any(|(name, _)| key.text() == Some(name))) {
            map.entry(key, value);
        }
        for &(name, value) in set {
            map.entry(
                if code == section::APPLICATION_PROPERTIES { Value::String(name) } else { Value::Symbol(name) },
                value,
            );
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::Message;

    fn applied(amendments: &Amendments<'_>, message: &[u8]) -> BytesMut {
        let mut out = BytesMut::new();
        amendments.apply(message, &mut out).unwrap();
        out
    }

    #[test]
    fn what_is_set_takes_the_place_of_its_namesake_and_the_rest_stays() {
        let body = b"\0\x53\x77\xa1\x02hi";
        let first = Amendments {
            properties: vec![("subject", "old".into()), ("to", "there".into())],
            application_properties: vec![("a", 1_u32.into()), ("b", 2_u32.into())],
            ..Amendments::default()
        };
        let message = applied(&first, body);
        let for_one_hop = applied(&Amendments { delivery_annotations: vec![("x-hop", true.into())], ..first }, body);
        assert_ne!(for_one_hop, message);
        assert_eq!(applied(&Amendments::default(), &for_one_hop), message);
        let second = Amendments {
            annotations: vec![("x-new", true.into())],
            properties: vec![("subject", "new".into())],
            application_properties: vec![("a", 3_u32.into())],
            ..Amendments::default()
        };
        let message = applied(&second, &message);
        let read = Message::decode(&message).unwrap();
        assert_eq!((read.properties.subject, read.properties.to, read.body), (Some("new"), Some("there"), &body[..]));
        assert!(read.application_properties.pairs().eq([("b".into(), 2_u32.into()), ("a".into(), 3_u32.into())]));
        assert_eq!(read.annotation("x-new"), Some(true.into()));
    }
}
