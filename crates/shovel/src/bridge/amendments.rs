//! What a shovel sets in messages for a destination of AMQP 1.0, from the JSON of its definition.

use amqp10::amend::{Amendments, PROPERTY_NAMES};
use amqp10::value::Value;
use bytes::BytesMut;
use serde_json::{Map, Value as Json};

use crate::error::Error;
use crate::status::now_ms;

/// A value as its section has it under this name. `None`: it cannot be there.
type Read = for<'a> fn(&str, &'a Json) -> Option<Value<'a>>;

/// The keys of a definition, in the order of the sections.
const SECTIONS: [(&str, Read); 4] = [
    ("dest-delivery-annotations", annotation),
    ("dest-message-annotations", annotation),
    ("dest-properties", property),
    ("dest-application-properties", simple),
];
/// The place of message annotations among them.
const MESSAGE_ANNOTATIONS: usize = 1;

/// What is set in each message.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Amending {
    sections: [Map<String, Json>; 4],
    adds_timestamp: bool,
}

impl Amending {
    /// That of a definition.
    pub(crate) fn of(definition: &Json, adds_timestamp: bool) -> Self {
        Self {
            sections: SECTIONS.map(|(key, _)| definition[key].as_object().cloned().unwrap_or_default()),
            adds_timestamp,
        }
    }

    /// Messages also say which shovel they came by, in annotations `x-opt-...`.
    pub(crate) fn with_way(mut self, way: Vec<(&'static str, String)>) -> Self {
        self.sections[MESSAGE_ANNOTATIONS]
            .extend(way.into_iter().map(|(name, value)| (format!("x-opt-{name}"), value.into())));
        self
    }

    /// Appends a message with all that set.
    ///
    /// # Errors
    /// It is no message.
    pub(super) fn apply(&self, message: &[u8], out: &mut BytesMut) -> Result<(), Error> {
        let [delivery_annotations, annotations, mut properties, application_properties] =
            std::array::from_fn(|place| {
                let (_, read) = SECTIONS[place];
                self.sections[place]
                    .iter()
                    .filter_map(|(name, json)| Some((name.as_str(), read(name, json)?)))
                    .collect::<Vec<_>>()
            });
        properties.extend(self.adds_timestamp.then(|| ("creation_time", Value::Timestamp(now_ms().cast_signed()))));
        let amendments = Amendments { delivery_annotations, annotations, properties, application_properties };
        amendments.apply(message, out).map_err(|error| Error::Protocol(error.to_string()))
    }
}

/// What a definition wants to set that messages cannot have, a line each.
pub(crate) fn wrong_amendments(definition: &Json) -> impl Iterator<Item = String> {
    SECTIONS.into_iter().flat_map(|(key, read)| {
        // As by RabbitMQ, names that are no properties are passed over.
        let counts = move |name: &str| key != "dest-properties" || PROPERTY_NAMES.contains(&name);
        let wrong = definition[key]
            .as_object()
            .into_iter()
            .flatten()
            .filter(move |(name, json)| counts(name) && read(name, json).is_none());
        wrong.map(move |(name, json)| format!("{key}: invalid value {json} for {name}"))
    })
}

fn simple<'a>(_name: &str, json: &'a Json) -> Option<Value<'a>> {
    match json {
        Json::Null => Some(Value::Null),
        Json::Bool(flag) => Some(Value::Bool(*flag)),
        Json::String(text) => Some(Value::String(text)),
        Json::Number(number) => number.as_i64().map(Value::Long).or_else(|| number.as_f64().map(Value::Double)),
        Json::Array(_) | Json::Object(_) => None,
    }
}

fn annotation<'a>(name: &str, json: &'a Json) -> Option<Value<'a>> {
    simple(name, json).filter(|_| name.is_ascii())
}

fn property<'a>(name: &str, json: &'a Json) -> Option<Value<'a>> {
    match name {
        "message_id" | "correlation_id" if json.is_u64() => json.as_u64().map(Value::Ulong),
        "user_id" => json.as_str().map(|user| Value::Binary(user.as_bytes())),
        "content_type" | "content_encoding" => json.as_str().filter(|text| text.is_ascii()).map(Value::Symbol),
        "absolute_expiry_time" | "creation_time" => json.as_i64().map(Value::Timestamp),
        "group_sequence" => json.as_u64()?.try_into().ok().map(Value::Uint),
        _ => json.as_str().filter(|_| PROPERTY_NAMES.contains(&name)).map(Value::String),
    }
}
