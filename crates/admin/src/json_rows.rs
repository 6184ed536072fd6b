//! Writes and reads a JSON array row by row. A row takes several kilobytes as a [`Value`], and a node can have 100,000 connections.

use std::fmt;

use serde::de::{DeserializeOwned, SeqAccess, Visitor};
use serde::{Deserializer as _, Serialize};
use serde_json::Value;

/// An encoded array without its closing bracket.
pub(crate) struct RowWriter(Vec<u8>);

impl RowWriter {
    pub(crate) fn new() -> Self {
        Self(vec![b'['])
    }

    pub(crate) fn push(&mut self, row: &impl Serialize) {
        if self.0.len() > 1 {
            self.0.push(b',');
        }
        serde_json::to_writer(&mut self.0, row).expect("the keys of a row are strings");
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.0.push(b']');
        self.0
    }
}

/// Passes each row of an array to `each`, and skips those that are no `T`. Any other value, such as `null`, has no rows.
pub(crate) fn read_rows<T: DeserializeOwned>(json: &[u8], mut each: impl FnMut(T)) {
    let visitor = Rows(|row| serde_json::from_value(row).into_iter().for_each(&mut each));
    let _ = serde_json::Deserializer::from_slice(json).deserialize_seq(visitor);
}

struct Rows<F>(F);

impl<'de, F: FnMut(Value)> Visitor<'de> for Rows<F> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut rows: A) -> Result<(), A::Error> {
        while let Some(row) = rows.next_element()? {
            (self.0)(row);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn numbers(json: &[u8]) -> Vec<u8> {
        let mut all = Vec::new();
        read_rows(json, |number| all.push(number));
        all
    }

    #[test]
    fn rows_of_another_type_are_skipped() {
        let mut writer = RowWriter::new();
        [json!(1), json!("two"), json!(3)].iter().for_each(|row| writer.push(row));
        assert_eq!(numbers(&writer.finish()), [1, 3]);
        assert_eq!(RowWriter::new().finish(), b"[]");
        assert!(numbers(b"null").is_empty());
    }
}
