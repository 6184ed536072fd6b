//! Translates the filters of a stream source into consumer arguments.
//!
//! | filter | value | argument |
//! |---|---|---|
//! | `rabbitmq:stream-offset-spec` | `first`, `last`, `next`, an age, an offset, a time | `x-stream-offset` |
//! | `rabbitmq:stream-filter` | a string, or a list of them | `x-stream-filter` |
//! | `rabbitmq:stream-match-unfiltered` | a boolean | `x-stream-match-unfiltered` |

use amqp::{AMQPValue, FieldArray, FieldTable};
use amqp10::terminus::{Filter, Terminus};
use amqp10::value::Value;
use topology::age_ms;

/// The capabilities of a stream link: property and SQL filter expressions.
pub(super) const CAPABILITIES: [&str; 2] = ["AMQP_FILTEX_PROP_V1_0", "AMQP_FILTEX_SQL_V1_0"];

const OFFSET_SPEC: &str = "rabbitmq:stream-offset-spec";

/// Whether the offset is a string that is neither a keyword nor an age.
pub(super) fn has_invalid_offset(source: &Terminus<'_>) -> bool {
    source
        .filters()
        .any(|filter| filter.kind == OFFSET_SPEC && filter.value.text().is_some_and(|text| !is_offset(text)))
}

fn is_offset(text: &str) -> bool {
    matches!(text, "first" | "last" | "next") || age_ms(text.as_bytes()).is_some()
}

/// Adds the arguments for the filters. As on RabbitMQ, an invalid filter is ignored.
pub(super) fn add_arguments(source: &Terminus<'_>, arguments: &mut FieldTable) {
    for filter in source.filters() {
        if let Some((argument, value)) = argument_of(filter.kind, filter.value) {
            arguments.insert(argument.into(), value);
        }
    }
}

/// Whether a filter is in force.
pub(super) fn counts(filter: &Filter<'_>) -> bool {
    argument_of(filter.kind, filter.value).is_some()
}

fn argument_of(filter: &str, value: Value<'_>) -> Option<(&'static str, AMQPValue)> {
    let text = |value: Value<'_>| value.text().map(|text| AMQPValue::LongString(text.into()));
    match filter {
        OFFSET_SPEC => {
            let offset = match value {
                Value::Ulong(offset) => AMQPValue::LongLongInt(i64::try_from(offset).unwrap_or(i64::MAX)),
                Value::Long(offset) if offset >= 0 => AMQPValue::LongLongInt(offset),
                Value::Int(offset) if offset >= 0 => AMQPValue::LongLongInt(offset.into()),
                Value::Ushort(offset) => AMQPValue::LongLongInt(offset.into()),
                Value::Ubyte(offset) => AMQPValue::LongLongInt(offset.into()),
                Value::Uint(offset) => AMQPValue::LongLongInt(offset.into()),
                Value::Timestamp(ms) => AMQPValue::Timestamp(u64::try_from(ms / 1000).unwrap_or(0)),
                _ => AMQPValue::LongString(value.text().filter(|text| is_offset(text))?.into()),
            };
            Some(("x-stream-offset", offset))
        }
        "rabbitmq:stream-filter" => {
            let values = match value {
                Value::List(items) => {
                    let items = items.iter().map_while(Result::ok).filter_map(text);
                    AMQPValue::FieldArray(FieldArray::from(items.collect::<Vec<_>>()))
                }
                value => text(value)?,
            };
            Some(("x-stream-filter", values))
        }
        "rabbitmq:stream-match-unfiltered" => match value {
            Value::Bool(value) => Some(("x-stream-match-unfiltered", AMQPValue::Boolean(value))),
            _ => None,
        },
        _ => None,
    }
}
