//! Which messages of a queue somebody means: by what they say, where they came from, and when.

use amqp::{Properties, RawValue};
use dead_letter::death::DEATHS;
use memchr::memmem;
use queue::Standing;
use serde_json::{Map, Value, json};
use shards::split_envelope;

/// The header with the reason of the last death.
const LAST_REASON: &str = "x-last-death-reason";

/// What the exchange without a name is called.
const DEFAULT: &str = "amq.default";

/// Who has the messages that are meant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Whose {
    #[default]
    Anybody,
    /// Ready: they can be delivered.
    Ready,
    /// Consumers, and channels that got them.
    Unacked,
}

/// Conditions that a message has to meet, all of them. The default has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MessageFilter {
    whose: Whose,
    /// It is somewhere in the body.
    text: Option<String>,
    exchange: Option<String>,
    routing_key: Option<String>,
    message_id: Option<String>,
    correlation_id: Option<String>,
    /// A header, and the value that it has to have.
    header: Option<(String, Option<String>)>,
    /// Why it was dead-lettered the last time.
    reason: Option<String>,
    /// When it came, in milliseconds since 1970: then or later,
    after_ms: Option<u64>,
    /// and before this.
    before_ms: Option<u64>,
}

impl MessageFilter {
    /// The names of the conditions.
    pub const FIELDS: [&str; 10] = [
        "state",
        "text",
        "routing_key",
        "exchange",
        "message_id",
        "correlation_id",
        "header",
        "reason",
        "after",
        "before",
    ];

    /// Reads the conditions. Numbers may come as texts. An empty text is no condition; the default exchange is `amq.default`.
    ///
    /// # Errors
    /// A name that is none, or a value that makes no sense: a request that misspells a condition does not mean all messages.
    pub fn read(fields: &Map<String, Value>) -> Result<Self, String> {
        let mut filter = Self::default();
        for (name, value) in fields {
            if value == "" {
                continue;
            }
            let text = || match value {
                Value::String(text) => Ok(Some(text.clone())),
                other => Err(format!("{name}: expected a string, got {other}")),
            };
            let time = || {
                let number = value.as_u64().or_else(|| value.as_str()?.parse().ok());
                number
                    .map(Some)
                    .ok_or_else(|| format!("{name}: expected a Unix timestamp in milliseconds, got {value}"))
            };
            match name.as_str() {
                "state" => {
                    filter.whose = match value.as_str() {
                        Some("all") => Whose::Anybody,
                        Some("ready") => Whose::Ready,
                        Some("unacked") => Whose::Unacked,
                        _ => return Err(format!("state: expected ready, unacked or all, got {value}")),
                    }
                }
                "text" => filter.text = text()?,
                "exchange" => filter.exchange = text()?.map(|name| if name == DEFAULT { String::new() } else { name }),
                "routing_key" => filter.routing_key = text()?,
                "message_id" => filter.message_id = text()?,
                "correlation_id" => filter.correlation_id = text()?,
                "header" => {
                    let header = text()?.unwrap_or_default();
                    filter.header = Some(match header.split_once(':') {
                        Some((name, value)) => (name.to_owned(), Some(value.trim_start().to_owned())),
                        None => (header, None),
                    });
                }
                "reason" => filter.reason = text()?,
                "after" => filter.after_ms = time()?,
                "before" => filter.before_ms = time()?,
                other => {
                    let known = Self::FIELDS.join(", ");
                    return Err(format!("unknown condition '{other}'; expected one of {known}"));
                }
            }
        }
        Ok(filter)
    }

    /// From when on messages may have come, in milliseconds since 1970.
    pub(crate) fn after_ms(&self) -> Option<u64> {
        self.after_ms
    }

    /// Before when they have to have come, in milliseconds since 1970.
    pub(crate) fn before_ms(&self) -> Option<u64> {
        self.before_ms
    }

    /// The same, only for messages that nobody has.
    #[must_use]
    pub(crate) fn of_ready(self) -> Self {
        Self { whose: Whose::Ready, ..self }
    }

    /// As [`MessageFilter::read`] takes it.
    pub(crate) fn to_json(&self) -> Value {
        let mut fields = Map::new();
        let whose = match self.whose {
            Whose::Anybody => "all",
            Whose::Ready => "ready",
            Whose::Unacked => "unacked",
        };
        let header = self.header.as_ref().map(|(name, value)| match value {
            Some(value) => format!("{name}:{value}"),
            None => name.clone(),
        });
        let texts = [
            ("state", Some(whose.to_owned())),
            ("text", self.text.clone()),
            ("exchange", self.exchange.clone().map(|name| if name.is_empty() { DEFAULT.to_owned() } else { name })),
            ("routing_key", self.routing_key.clone()),
            ("message_id", self.message_id.clone()),
            ("correlation_id", self.correlation_id.clone()),
            ("header", header),
            ("reason", self.reason.clone()),
        ];
        fields.extend(texts.into_iter().filter_map(|(name, text)| Some((name.to_owned(), json!(text?)))));
        let times = [("after", self.after_ms), ("before", self.before_ms)];
        fields.extend(times.into_iter().filter_map(|(name, time)| Some((name.to_owned(), json!(time?)))));
        Value::Object(fields)
    }

    /// Whether a message is meant that came at this time.
    pub(crate) fn matches(&self, standing: Standing, enqueued_at_ms: u64, message: &queue::Message) -> bool {
        let is_whose = match self.whose {
            Whose::Anybody => true,
            Whose::Ready => standing == Standing::Ready,
            Whose::Unacked => matches!(standing, Standing::Out(_)),
        };
        let (exchange, routing_key) = split_envelope(message.envelope());
        let properties = Properties::from_raw_trusted(message.properties());
        is_whose
            && self.after_ms.is_none_or(|after| enqueued_at_ms >= after)
            && self.before_ms.is_none_or(|before| enqueued_at_ms < before)
            && self.exchange.as_ref().is_none_or(|wanted| wanted == exchange)
            && self.routing_key.as_ref().is_none_or(|wanted| wanted == routing_key)
            && self.message_id.as_ref().is_none_or(|id| properties.message_id() == Some(id.as_bytes()))
            && self.correlation_id.as_ref().is_none_or(|id| properties.correlation_id() == Some(id.as_bytes()))
            && self.matches_headers(properties)
            && self.text.as_ref().is_none_or(|text| memmem::find(message.body_bytes(), text.as_bytes()).is_some())
    }

    fn matches_headers(&self, properties: Properties<'_>) -> bool {
        if self.header.is_none() && self.reason.is_none() {
            return true;
        }
        let headers = properties.headers().unwrap_or_default();
        let has_header = self.header.as_ref().is_none_or(|(name, wanted)| match headers.get(name) {
            Some(value) => wanted.as_ref().is_none_or(|wanted| says(&value, wanted)),
            None => false,
        });
        let last_death = || match headers.get(DEATHS) {
            Some(RawValue::Array(deaths)) => match deaths.iter().next() {
                Some(RawValue::Table(death)) => death.get("reason"),
                _ => None,
            },
            _ => None,
        };
        has_header
            && self.reason.as_ref().is_none_or(|wanted| {
                headers.get(LAST_REASON).or_else(last_death).is_some_and(|reason| says(&reason, wanted))
            })
    }
}

/// Whether a value is what somebody typed.
fn says(value: &RawValue<'_>, text: &str) -> bool {
    match value {
        RawValue::LongStr(value) | RawValue::Bytes(value) => *value == text.as_bytes(),
        RawValue::Bool(value) => text == if *value { "true" } else { "false" },
        RawValue::F32(value) => text.parse() == Ok(*value),
        RawValue::F64(value) => text.parse() == Ok(*value),
        RawValue::Timestamp(value) => text.parse() == Ok(*value),
        other => other.as_i64().is_some_and(|number| text.parse() == Ok(number)),
    }
}

#[cfg(test)]
mod tests {
    use amqp::{PropertiesBuilder, TableWriter};
    use queue::{ConsumerId, Message};

    use super::*;

    fn filter(conditions: Value) -> MessageFilter {
        MessageFilter::read(conditions.as_object().expect("an object")).expect("conditions that there are")
    }

    #[test]
    fn all_conditions_have_to_be_met() {
        let mut table = TableWriter::new();
        table.put("tenant", RawValue::LongStr(b"acme"));
        table.put("tries", RawValue::I32(3));
        table.put(LAST_REASON, RawValue::LongStr(b"rejected"));
        let properties = PropertiesBuilder::new().set_headers_raw(&table.finish()).build();
        let message = Message::from_parts(b"\x01x\x01k", &properties, b"order 17 failed");
        let out = Standing::Out(ConsumerId { connection: 1, local: 1 });
        let meets = |conditions| filter(conditions).matches(Standing::Ready, 1000, &message);
        for met in [
            json!({}),
            json!({"text": "17", "exchange": "x", "routing_key": "k", "state": "ready"}),
            json!({"header": "tenant", "text": ""}),
            json!({"header": "tenant:acme", "reason": "rejected"}),
            json!({"header": "tries: 3"}),
            json!({"after": 1000, "before": "1001"}),
        ] {
            assert!(meets(met.clone()), "{met}");
        }
        for not_met in [
            json!({"text": "18"}),
            json!({"text": "17", "exchange": "amq.default"}),
            json!({"header": "tenants"}),
            json!({"header": "tenant:acm"}),
            json!({"reason": "expired"}),
            json!({"after": 1001}),
            json!({"before": 1000}),
            json!({"state": "unacked"}),
        ] {
            assert!(!meets(not_met.clone()), "{not_met}");
        }
        assert!(filter(json!({"state": "unacked"})).matches(out, 1000, &message));
    }

    #[test]
    fn message_and_correlation_ids_match_exactly() {
        let properties = PropertiesBuilder::new().set_message_id(b"m-17").set_correlation_id(b"c-4").build();
        let message = Message::from_parts(b"\x01x\x01k", &properties, b"");
        let meets = |conditions| filter(conditions).matches(Standing::Ready, 0, &message);
        assert!(meets(json!({"message_id": "m-17", "correlation_id": "c-4"})));
        assert!(!meets(json!({"message_id": "m-1"})) && !meets(json!({"correlation_id": "m-17"})));
        let without_ids = Message::from_parts(b"\x01x\x01k", &PropertiesBuilder::new().build(), b"");
        assert!(!filter(json!({"message_id": "m-17"})).matches(Standing::Ready, 0, &without_ids));
        let both = json!({"state": "all", "message_id": "m", "correlation_id": "c"});
        assert_eq!(filter(both.clone()).to_json(), both);
    }

    #[test]
    fn what_is_misspelt_does_not_mean_everything() {
        for wrong in [json!({"txt": "17"}), json!({"after": "yesterday"}), json!({"state": "new"}), json!({"text": 17})]
        {
            assert!(MessageFilter::read(wrong.as_object().expect("an object")).is_err(), "{wrong}");
        }
    }

    #[test]
    fn other_nodes_are_told_the_same() {
        let all = json!({"state": "ready", "text": "a", "exchange": "amq.default", "routing_key": "k", "header": "h:v:w", "reason": "maxlen", "after": 5, "before": 9});
        assert_eq!(filter(all.clone()).to_json(), all);
        assert_eq!(filter(filter(json!({"header": "h"})).to_json()), filter(json!({"header": "h"})));
    }
}
