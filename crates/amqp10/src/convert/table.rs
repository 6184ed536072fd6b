//! Converts a map into a field table: arguments of a declaration, or properties of a connection.

use amqp::{CheckedTable, LimitError, MAX_TABLE_BYTES, Name, TableWriter};

use super::from_client::put_value;
use crate::message::term;
use crate::value::{Items, Malformed, Value};

/// Why a map cannot become a field table.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTable {
    /// It is not valid AMQP 1.0.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// It exceeds a limit of field tables.
    #[error(transparent)]
    Limit(#[from] LimitError),
    /// The key of this entry is not text. The wording is RabbitMQ's.
    #[error("unsupported argument {0}")]
    Key(String),
}

/// Converts a map from a peer.
///
/// # Errors
/// It is malformed or exceeds a limit.
pub fn to_table(map: Items<'_>) -> Result<CheckedTable, InvalidTable> {
    if map.bytes().len() > MAX_TABLE_BYTES {
        return Err(LimitError::TooLarge(map.bytes().len()).into());
    }
    Value::Map(map).check()?;
    check_names(Value::Map(map))?;
    let mut table = TableWriter::new();
    for (key, value) in map.pairs() {
        let name = key.text().ok_or_else(|| InvalidTable::Key(format!("{{{},{}}}", term(key), term(value))))?;
        put_value(value, &mut |value| table.put(name, value));
    }
    Ok(CheckedTable::decode(table.table())?)
}

fn check_names(value: Value<'_>) -> Result<(), LimitError> {
    match value {
        Value::Map(map) => map.pairs().try_for_each(|(key, value)| {
            Name::check(key.text().unwrap_or_default())?;
            check_names(value)
        }),
        Value::List(items) => items.iter().flatten().try_for_each(check_names),
        Value::Array(items) => items.iter().flatten().try_for_each(check_names),
        Value::Described(described) => described.value().map_or(Ok(()), check_names),
        _ => Ok(()),
    }
}
