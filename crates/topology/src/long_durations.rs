//! Finds durations that do not fit into 32 bits.
//!
//! Nodes of earlier releases reject a queue or a policy with such a duration when they apply the committed change. Callers therefore
//! refuse the change while such a node is a member.

use amqp::FieldTable;
use serde_json::{Map, Value};

use crate::field_value;

fn is_long(number: u64) -> bool {
    number > u64::from(u32::MAX)
}

/// The name of a queue argument that earlier releases reject as too long.
#[must_use]
pub fn long_duration_argument(arguments: &FieldTable) -> Option<&'static str> {
    let number = |name| u64::try_from(field_value::integer(arguments.inner().get(name)?)?).ok();
    ["x-message-ttl", "x-expires"].into_iter().find(|&name| number(name).is_some_and(is_long))
}

/// The key of a policy definition that earlier releases reject as too long.
#[must_use]
pub fn long_duration_key(definition: &Map<String, Value>) -> Option<&'static str> {
    let number = |value: &Value| match value {
        Value::String(age) => age.trim_end_matches(char::is_alphabetic).parse().ok(),
        other => other.as_u64(),
    };
    ["message-ttl", "expires", "max-age"]
        .into_iter()
        .find(|&key| definition.get(key).and_then(number).is_some_and(is_long))
}

#[cfg(test)]
mod tests {
    use amqp::AMQPValue;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_durations_beyond_32_bits_are_long() {
        let argument = |name: &str, value| {
            let mut arguments = FieldTable::default();
            arguments.insert(name.into(), AMQPValue::LongLongInt(value));
            long_duration_argument(&arguments)
        };
        assert_eq!(argument("x-message-ttl", u32::MAX.into()), None);
        assert_eq!(argument("x-message-ttl", 1 << 32), Some("x-message-ttl"));
        assert_eq!(argument("x-expires", 1 << 32), Some("x-expires"));
        assert_eq!(argument("x-max-length", 1 << 32), None);

        let key = |definition: Value| long_duration_key(definition.as_object().expect("an object"));
        assert_eq!(key(json!({"expires": u32::MAX, "max-age": "4294967295Y", "max-length": 1_u64 << 32})), None);
        assert_eq!(key(json!({"message-ttl": 1_u64 << 32})), Some("message-ttl"));
        assert_eq!(key(json!({"expires": 1_u64 << 32})), Some("expires"));
        assert_eq!(key(json!({"max-age": "4294967296s"})), Some("max-age"));
    }
}
