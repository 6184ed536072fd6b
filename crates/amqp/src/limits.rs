//! The limits on names and field tables, and the types that enforce them.
//!
//! The AMQP 0-9-1 wire format bounds a name by its one-byte length. AMQP 1.0, the stream protocol, JSON and configuration files do not, so text from
//! these becomes a [`Name`] before it is used as one. `ShortString::from` panics on longer text and is for literals only.

use std::fmt;
use std::ops::Deref;

use amq_protocol::types::{AMQPValue, FieldTable, ShortString};

use crate::raw_table::{RawTable, RawValue};
use crate::table::{MAX_TABLE_DEPTH, put_table};

/// Longest name or routing key, in bytes: the capacity of a short string.
pub const MAX_NAME_BYTES: usize = 255;
/// The longest `expiration`, `x-message-ttl` and `x-expires` in milliseconds: ten years, as in RabbitMQ.
pub const MAX_TTL_MS: u64 = 315_360_000_000;
/// Largest encoded table, in bytes. It is eight times the default frame size, and it bounds an entry of the metadata log.
pub const MAX_TABLE_BYTES: usize = 1 << 20;
/// Most values in a table, nested ones included. A value takes one byte on the wire at least and up to 600 bytes in memory.
pub const MAX_TABLE_VALUES: usize = 16_384;

/// The limit that a name or table exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitError {
    /// A name of this many bytes exceeds [`MAX_NAME_BYTES`].
    NameTooLong(usize),
    /// A table exceeds [`MAX_TABLE_DEPTH`].
    TooDeep,
    /// A table of this many bytes exceeds [`MAX_TABLE_BYTES`].
    TooLarge(usize),
    /// A table exceeds [`MAX_TABLE_VALUES`].
    TooManyValues,
}

impl fmt::Display for LimitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NameTooLong(bytes) => {
                write!(f, "name or key of {bytes} bytes exceeds the maximum of {MAX_NAME_BYTES} bytes")
            }
            Self::TooDeep => write!(f, "field table nested deeper than {MAX_TABLE_DEPTH} levels"),
            Self::TooLarge(bytes) => {
                write!(f, "field table of {bytes} bytes exceeds the maximum of {MAX_TABLE_BYTES} bytes")
            }
            Self::TooManyValues => write!(f, "field table has more than {MAX_TABLE_VALUES} values"),
        }
    }
}

impl std::error::Error for LimitError {}

/// A name or routing key of at most [`MAX_NAME_BYTES`].
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name(ShortString);

impl Name {
    /// Checks the length of a text.
    ///
    /// # Errors
    /// It is too long.
    pub fn new(text: &str) -> Result<Self, LimitError> {
        Self::check(text)?;
        Ok(Self(text.into()))
    }

    /// Checks the length without a copy.
    ///
    /// # Errors
    /// It is too long.
    pub fn check(text: &str) -> Result<(), LimitError> {
        if text.len() > MAX_NAME_BYTES { Err(LimitError::NameTooLong(text.len())) } else { Ok(()) }
    }

    /// The longest prefix that fits. For labels, which identify nothing.
    #[must_use]
    pub fn truncated(text: &str) -> Self {
        Self(text[..text.floor_char_boundary(MAX_NAME_BYTES)].into())
    }

    /// A copy for a field of a method.
    #[must_use]
    pub fn to_short(&self) -> ShortString {
        self.0.clone()
    }
}

impl Deref for Name {
    type Target = str;

    fn deref(&self) -> &str {
        self.0.as_str()
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self)
    }
}

/// Converts a text for a field of a method.
///
/// # Errors
/// It is too long.
pub fn short_string(text: &str) -> Result<ShortString, LimitError> {
    Name::new(text).map(|name| name.0)
}

/// A field table within [`MAX_TABLE_DEPTH`], [`MAX_TABLE_BYTES`] and [`MAX_TABLE_VALUES`]. Every decoder accepts its encoding.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CheckedTable(FieldTable);

impl CheckedTable {
    /// Checks a table.
    ///
    /// # Errors
    /// It exceeds a limit.
    pub fn new(table: FieldTable) -> Result<Self, LimitError> {
        Self::check(&table)?;
        Ok(Self(table))
    }

    /// Checks a table without taking it.
    ///
    /// # Errors
    /// It exceeds a limit.
    pub fn check(table: &FieldTable) -> Result<(), LimitError> {
        // The encoder recurses, so the depth is checked first.
        if table.inner().values().any(|value| is_deeper(value, MAX_TABLE_DEPTH - 1)) {
            return Err(LimitError::TooDeep);
        }
        let mut encoded = Vec::new();
        put_table(&mut encoded, table);
        check_raw(RawTable::new(&encoded[size_of::<u32>()..]))
    }

    /// Decodes a table. The limits are checked before anything is allocated.
    ///
    /// # Errors
    /// It exceeds a limit.
    pub fn decode(table: RawTable<'_>) -> Result<Self, LimitError> {
        check_raw(table)?;
        Ok(Self(table.to_table()))
    }
}

impl From<CheckedTable> for FieldTable {
    fn from(table: CheckedTable) -> Self {
        table.0
    }
}

/// Whether a value has more than this many levels of tables and arrays.
fn is_deeper(value: &AMQPValue, levels: usize) -> bool {
    match value {
        AMQPValue::FieldTable(table) => levels == 0 || table.inner().values().any(|it| is_deeper(it, levels - 1)),
        AMQPValue::FieldArray(array) => levels == 0 || array.as_slice().iter().any(|it| is_deeper(it, levels - 1)),
        _ => false,
    }
}

fn check_raw(table: RawTable<'_>) -> Result<(), LimitError> {
    let bytes = table.entries().len();
    if bytes > MAX_TABLE_BYTES {
        return Err(LimitError::TooLarge(bytes));
    }
    let mut values_left = MAX_TABLE_VALUES;
    table.iter().try_for_each(|(_, value)| count(value, MAX_TABLE_DEPTH - 1, &mut values_left))
}

fn count(value: RawValue<'_>, levels: usize, values_left: &mut usize) -> Result<(), LimitError> {
    *values_left = values_left.checked_sub(1).ok_or(LimitError::TooManyValues)?;
    match value {
        RawValue::Table(_) | RawValue::Array(_) if levels == 0 => Err(LimitError::TooDeep),
        RawValue::Table(table) => table.iter().try_for_each(|(_, value)| count(value, levels - 1, values_left)),
        RawValue::Array(array) => array.iter().try_for_each(|value| count(value, levels - 1, values_left)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::check_entries;

    fn table_of(value: AMQPValue) -> FieldTable {
        let mut table = FieldTable::default();
        table.insert("a".into(), value);
        table
    }

    /// The verdicts of both constructors, which must agree.
    fn verdict(table: &FieldTable) -> Result<(), LimitError> {
        let mut encoded = Vec::new();
        put_table(&mut encoded, table);
        let decoded = CheckedTable::decode(RawTable::new(&encoded[4..]));
        assert_eq!(decoded, CheckedTable::new(table.clone()));
        assert_eq!(check_entries(&encoded[4..]).is_err(), decoded == Err(LimitError::TooDeep));
        decoded.map(drop)
    }

    #[test]
    fn a_name_has_255_bytes_at_most() {
        assert_eq!(Name::new(&"n".repeat(255)).map(|name| name.len()), Ok(255));
        assert_eq!(Name::new(&"ä".repeat(128)), Err(LimitError::NameTooLong(256)));
        assert_eq!(*Name::truncated(&"ä".repeat(128)), "ä".repeat(127));
    }

    #[test]
    fn each_limit_of_a_table_is_exact() {
        let in_array: fn(AMQPValue) -> AMQPValue = |value| AMQPValue::FieldArray(vec![value].into());
        for wrap in [in_array, |value| AMQPValue::FieldTable(table_of(value))] {
            let nested = |depth| table_of((1..depth).fold(AMQPValue::Void, |value, _| wrap(value)));
            assert_eq!(verdict(&nested(MAX_TABLE_DEPTH)), Ok(()));
            assert_eq!(verdict(&nested(MAX_TABLE_DEPTH + 1)), Err(LimitError::TooDeep));
        }
        let values = |count: usize| table_of(AMQPValue::FieldArray(vec![AMQPValue::Void; count - 1].into()));
        assert_eq!(verdict(&values(MAX_TABLE_VALUES)), Ok(()));
        assert_eq!(verdict(&values(MAX_TABLE_VALUES + 1)), Err(LimitError::TooManyValues));
        let sized = |bytes: usize| table_of(AMQPValue::LongString(vec![0; bytes - 7].into()));
        assert_eq!(verdict(&sized(MAX_TABLE_BYTES)), Ok(()));
        assert_eq!(verdict(&sized(MAX_TABLE_BYTES + 1)), Err(LimitError::TooLarge(MAX_TABLE_BYTES + 1)));
    }
}
