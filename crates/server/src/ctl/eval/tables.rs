//! Field tables as terms: `[{Name, Type, Value}]`. The types are part of a binding's identity, so both directions keep them.
//!
//! The interpreter bounds the depth of a term, and the table decoder that of a listing.

use amqp::{AMQPValue, DecimalValue, FieldTable, short_string};
use serde_json::Value;

use super::Term;

/// Converts the `[Name, Type, Value]` rows of a listing, or the `[Type, Value]` items of an array.
pub(super) fn table_term(rows: &Value) -> Term {
    let entry = |row: &Value| {
        let [name @ .., Value::String(kind), value] = row.as_array()?.as_slice() else { return None };
        let value = if kind == "table" || kind == "array" { table_term(value) } else { Term::from_json(value) };
        Some(Term::Tuple(name.iter().map(Term::from_json).chain([Term::atom(kind), value]).collect()))
    };
    Term::list(rows.as_array().into_iter().flatten().filter_map(entry))
}

/// Returns `None` if a name is too long, a type is unknown, or a value does not fit its type.
pub(super) fn field_table(term: &Term) -> Option<FieldTable> {
    let mut table = FieldTable::default();
    for entry in term.as_list()?.iter() {
        let [name, typed @ ..] = entry.as_tuple()? else { return None };
        table.insert(short_string(name.as_binary()?).ok()?, field_value(typed)?);
    }
    Some(table)
}

fn field_value(typed: &[Term]) -> Option<AMQPValue> {
    let [Term::Atom(kind), value] = typed else { return None };
    Some(match kind.as_str() {
        "bool" => AMQPValue::Boolean(value.as_boolean()?),
        "byte" => AMQPValue::ShortShortInt(integer(value)?),
        "unsignedbyte" => AMQPValue::ShortShortUInt(integer(value)?),
        "short" => AMQPValue::ShortInt(integer(value)?),
        "unsignedshort" => AMQPValue::ShortUInt(integer(value)?),
        // Scripts also use this type for larger limits and TTLs.
        "signedint" => integer(value).map_or(AMQPValue::LongLongInt(value.as_integer()?), AMQPValue::LongInt),
        "unsignedint" => AMQPValue::LongUInt(integer(value)?),
        "long" => AMQPValue::LongLongInt(value.as_integer()?),
        "timestamp" => AMQPValue::Timestamp(integer(value)?),
        "float" => AMQPValue::Float(value.as_number()? as f32),
        "double" => AMQPValue::Double(value.as_number()?),
        "decimal" => {
            let [scale, digits] = value.as_tuple()? else { return None };
            AMQPValue::DecimalValue(DecimalValue { scale: integer(scale)?, value: integer(digits)? })
        }
        "longstr" => AMQPValue::LongString(value.as_characters()?.as_str().into()),
        "binary" => AMQPValue::ByteArray(value.as_characters()?.into_bytes().into()),
        "void" => AMQPValue::Void,
        "table" => AMQPValue::FieldTable(field_table(value)?),
        "array" => {
            let items: Option<Vec<_>> = value.as_list()?.iter().map(|item| field_value(item.as_tuple()?)).collect();
            AMQPValue::FieldArray(items?.into())
        }
        _ => return None,
    })
}

fn integer<T: TryFrom<i64>>(value: &Term) -> Option<T> {
    T::try_from(value.as_integer()?).ok()
}
