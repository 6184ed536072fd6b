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

fn texts(binding: &Value) -> impl Iterator<Item = &str> {
    binding["arguments"].as_object().into_iter().flat_map(|arguments| arguments.values()).filter_map(Value::as_str)
}

/// Converts the void and binary arguments in RabbitMQ's export to the form of WarrenMQ's export.
pub(crate) async fn normalize(rabbit: &Api, definitions: &mut Definitions) -> Result<(), ApiError> {
    let is_ambiguous = |key: &Key, item: &mut Item| {
        key.section == Section::Bindings && texts(&item.value).any(|it| it == VOID || it.starts_with(BINARY_PREFIX))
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

fn normalize_row(row: &mut Value) {
    let listed = row["properties_key"].as_str().unwrap_or_default().to_owned();
    let Some(arguments) = row["arguments"].as_object_mut() else { return };
    let hash = arguments_hash(&values::triples(&values::table(arguments)));
    // With an equal hash, the strings are literal values.
    if listed.ends_with(&BASE64_URL_SAFE_NO_PAD.encode(hash.to_be_bytes())) {
        return;
    }
    for value in arguments.values_mut() {
        let bytes = value.as_str().and_then(|text| BASE64_STANDARD.decode(text.strip_prefix(BINARY_PREFIX)?).ok());
        if let Some(bytes) = bytes {
            *value = String::from_utf8_lossy(&bytes).into();
        } else if *value == VOID {
            *value = Value::Null;
        }
    }
}

/// Whether a row of either broker's listing is this binding. Both brokers list a void argument as RabbitMQ exports it.
pub(crate) fn is_row_of(key: &Key, row: &Value) -> bool {
    let mut row = row.clone();
    normalize_row(&mut row);
    Key::of(Section::Bindings, &row) == *key
}

/// Whether the object is a binding with an argument that is not UTF-8. Its copy would match other messages.
pub(crate) fn is_binary(key: &Key, item: &Item) -> bool {
    key.section == Section::Bindings && texts(&item.value).any(|text| text.contains(char::REPLACEMENT_CHARACTER))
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
