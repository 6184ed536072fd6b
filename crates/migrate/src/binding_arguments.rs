//! Binding arguments that JSON does not preserve. A headers exchange routes by their exact values.

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use serde_json::Value;
use topology::{arguments_hash, values};

use crate::api::{Api, ApiError};
use crate::definitions::{Definitions, Item, Key, Section};

/// RabbitMQ's JSON form of a void argument, which matches any value of a header.
const VOID: &str = "undefined";
/// The prefix of RabbitMQ's JSON form of bytes that are not UTF-8.
const BINARY_PREFIX: &str = "Not UTF-8, base64 is: ";

/// Whether a string at any depth of a value matches. The JSON parser bounds the depth.
fn has_text(value: &Value, matches: fn(&str) -> bool) -> bool {
    match value {
        Value::Array(items) => items.iter().any(|item| has_text(item, matches)),
        Value::Object(fields) => fields.values().any(|field| has_text(field, matches)),
        other => other.as_str().is_some_and(matches),
    }
}

/// Converts the void and binary arguments in RabbitMQ's export to the form of WarrenMQ's export.
pub(crate) async fn normalize(rabbit: &Api, definitions: &mut Definitions) -> Result<(), ApiError> {
    let is_ambiguous = |key: &Key, item: &mut Item| {
        key.section == Section::Bindings
            && has_text(&item.value["arguments"], |it| it == VOID || it.starts_with(BINARY_PREFIX))
    };
    let ambiguous = Definitions(definitions.0.extract_if(.., is_ambiguous).collect());
    if ambiguous.0.is_empty() {
        return Ok(());
    }
    // Only the listing has the hash of the typed arguments.
    for mut row in rabbit.list("bindings").await? {
        if let Some(exported) = ambiguous.get(&Key::of(Section::Bindings, &row)) {
            normalize_row(&mut row);
            definitions.insert(Section::Bindings, &row, exported.position);
        }
    }
    Ok(())
}

/// Whether an import of a listing's row would give its arguments their original types.
fn has_exact_types(row: &Value) -> bool {
    has_number_types(row, "long", "double")
}

/// Whether the row's hash results from these types for its top-level numbers.
fn has_number_types(row: &Value, integer: &str, float: &str) -> bool {
    row["arguments"].as_object().zip(row["properties_key"].as_str()).is_none_or(|(arguments, listed)| {
        let mut triples = values::triples(&values::table(arguments));
        for triple in triples.as_array_mut().into_iter().flatten().filter(|triple| triple[2].is_number()) {
            triple[1] = Value::from(if triple[2].is_f64() { float } else { integer });
        }
        let hash = arguments_hash(&triples);
        listed.ends_with(&BASE64_URL_SAFE_NO_PAD.encode(hash.to_be_bytes()))
    })
}

fn normalize_row(row: &mut Value) {
    if !has_exact_types(row) {
        normalize_value(&mut row["arguments"]);
    }
}

fn normalize_value(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(normalize_value),
        Value::Object(fields) => fields.values_mut().for_each(normalize_value),
        Value::String(text) if text.as_str() == VOID => *value = Value::Null,
        Value::String(text) => {
            if let Some(bytes) = text.strip_prefix(BINARY_PREFIX).and_then(|rest| BASE64_STANDARD.decode(rest).ok()) {
                *text = String::from_utf8_lossy(&bytes).into_owned();
            }
        }
        _ => {}
    }
}

/// Whether a row of either broker's listing is this binding. Both brokers list a void argument as RabbitMQ exports it.
pub(crate) fn is_row_of(key: &Key, row: &Value) -> bool {
    let mut row = row.clone();
    normalize_row(&mut row);
    Key::of(Section::Bindings, &row) == *key
}

fn is_header_binding(key: &Key, definitions: &Definitions) -> bool {
    let is_headers = |it: &Item| it.text("type") == "headers" || it.value["arguments"]["x-delayed-type"] == "headers";
    key.ends().is_some_and(|[source, _]| {
        matches!(source.parts[1].as_str(), "amq.headers" | "amq.match")
            || definitions.get(&source).is_some_and(is_headers)
    })
}

/// Numbers match by value, but within an array or a table their types must be equal too. `x-bound-from` is federation's record.
fn has_nested_condition(binding: &Item) -> bool {
    let mut arguments = binding.value["arguments"].as_object().into_iter().flatten();
    arguments.any(|(name, value)| name != "x-bound-from" && (value.is_array() || value.is_object()))
}

fn has_fraction(binding: &Item) -> bool {
    binding.value["arguments"].as_object().is_some_and(|arguments| arguments.values().any(Value::is_f64))
}

/// JSON shows a decimal as a float, and a float condition does not match a decimal header.
fn may_have_decimal(binding: &Item) -> bool {
    let is_float =
        |integer: &str| ["double", "float"].into_iter().any(|float| has_number_types(&binding.value, integer, float));
    has_fraction(binding) && !["long", "signedint", "short", "byte"].into_iter().any(is_float)
}

/// RabbitMQ lists a decimal as `scale.digits`, so 1.5 is 1.15. WarrenMQ lists its value.
fn is_same_decimal(rabbit: &Value, warren: &Value) -> bool {
    let listed = |(rabbit, warren): (f64, f64)| {
        let scale = rabbit as u8;
        format!("{scale}.{:.0}", warren * 10_f64.powi(scale.into())).parse::<Value>().ok()
    };
    rabbit.as_f64().zip(warren.as_f64()).and_then(listed).as_ref() == Some(rabbit)
}

/// Whether the target has the binding, with its own JSON form of the decimals.
fn has_decimal_copy(key: &Key, binding: &Item, target: &Definitions) -> bool {
    // The arguments are the last part of the key.
    let (Some((_, parts)), Some(arguments)) = (key.parts.split_last(), binding.value["arguments"].as_object()) else {
        return false;
    };
    let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
    let is_same =
        |one: &Value, other: &Value| one == other || is_same_decimal(one, other) || is_same_decimal(other, one);
    target.under(Section::Bindings, &parts).filter_map(|(_, item)| item.value["arguments"].as_object()).any(|copy| {
        copy.len() == arguments.len()
            && arguments.iter().all(|(name, value)| copy.get(name).is_some_and(|other| is_same(value, other)))
    })
}

/// Adds the `properties_key` to the bindings for which [`is_inexact`] needs it.
pub(crate) async fn add_hashes(api: &Api, definitions: &mut Definitions) -> Result<(), ApiError> {
    let is_needed = definitions
        .section(Section::Bindings)
        .any(|(key, item)| (has_nested_condition(item) || has_fraction(item)) && is_header_binding(key, definitions));
    if is_needed {
        for mut row in api.list("bindings").await? {
            normalize_row(&mut row);
            if let Some(item) = definitions.0.get_mut(&Key::of(Section::Bindings, &row)) {
                item.value["properties_key"] = row["properties_key"].clone();
            }
        }
    }
    Ok(())
}

/// Whether the object is a binding whose copy would match other messages.
pub(crate) fn is_inexact(key: &Key, item: &Item, source: &Definitions, target: &Definitions) -> bool {
    is_header_binding(key, source)
        && (has_text(&item.value["arguments"], |text| text.contains(char::REPLACEMENT_CHARACTER))
            || (has_nested_condition(item) && !has_exact_types(&item.value))
            || (may_have_decimal(item) && !has_decimal_copy(key, item, target)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_hash_distinguishes_typed_values_from_strings() {
        for (listed, key, expected) in [
            (VOID, "~OfJhaA", Value::Null),
            (VOID, "~UjVH5Q", json!(VOID)),
            ("Not UTF-8, base64 is: /w==", "~exLkIg", json!("\u{fffd}")),
        ] {
            let mut row = json!({"arguments": {"a": listed}, "properties_key": key});
            normalize_row(&mut row);
            assert_eq!(row["arguments"], json!({"a": expected}), "{key}");
        }
    }
}
