//! Answers in Erlang's external term format, for clients that ask for `application/bert`: some exporters of metrics do.
//!
//! Objects are lists of pairs, whose first half is an atom; texts are binaries.

use serde_json::{Number, Value};

const VERSION: u8 = 131;
const NEW_FLOAT: u8 = 70;
const SMALL_INTEGER: u8 = 97;
const INTEGER: u8 = 98;
const ATOM: u8 = 100;
const SMALL_TUPLE: u8 = 104;
const NIL: u8 = 106;
const LIST: u8 = 108;
const BINARY: u8 = 109;
const SMALL_BIG: u8 = 110;

/// The term for a value.
pub(crate) fn encode(value: &Value) -> Vec<u8> {
    let mut out = vec![VERSION];
    term(value, &mut out);
    out
}

/// What precedes and what follows the [`term`]s of the items in a response that is a list.
pub(crate) fn list_delimiters(items: usize) -> (Vec<u8>, u8) {
    let mut head = vec![VERSION];
    list(items, &mut head, |_| ());
    let end = head.pop().expect("a list has an end marker");
    (head, end)
}

/// Appends the term for a value, without the version.
pub(crate) fn term(value: &Value, out: &mut Vec<u8>) {
    match value {
        Value::Null => atom("null", out),
        Value::Bool(value) => atom(if *value { "true" } else { "false" }, out),
        Value::Number(value) => number(value, out),
        Value::String(text) => binary(text, out),
        Value::Array(items) => list(items.len(), out, |out| items.iter().for_each(|item| term(item, out))),
        Value::Object(fields) => list(fields.len(), out, |out| {
            for (name, value) in fields {
                out.extend([SMALL_TUPLE, 2]);
                // An atom is short and has no other letters.
                if name.is_ascii() && name.len() <= 255 {
                    atom(name, out)
                } else {
                    binary(name, out)
                }
                term(value, out);
            }
        }),
    }
}

fn length(length: usize, out: &mut Vec<u8>) {
    out.extend(u32::try_from(length).expect("answers are smaller than 4 GiB").to_be_bytes());
}

fn atom(name: &str, out: &mut Vec<u8>) {
    out.push(ATOM);
    out.extend(u16::try_from(name.len()).expect("the atom name is short").to_be_bytes());
    out.extend(name.as_bytes());
}

fn binary(text: &str, out: &mut Vec<u8>) {
    out.push(BINARY);
    length(text.len(), out);
    out.extend(text.as_bytes());
}

fn list(items: usize, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    if items > 0 {
        out.push(LIST);
        length(items, out);
        write(out);
    }
    out.push(NIL);
}

fn number(value: &Number, out: &mut Vec<u8>) {
    let (is_negative, size) = match (value.as_i64(), value.as_u64()) {
        (Some(number), _) => (number < 0, number.unsigned_abs()),
        (None, Some(number)) => (false, number),
        (None, None) => {
            out.push(NEW_FLOAT);
            return out.extend(value.as_f64().unwrap_or(0.0).to_be_bytes());
        }
    };
    let small = value.as_i64().and_then(|number| i32::try_from(number).ok());
    match small {
        Some(number @ 0..=255) => out.extend([SMALL_INTEGER, number.to_be_bytes()[3]]),
        Some(number) => {
            out.push(INTEGER);
            out.extend(number.to_be_bytes());
        }
        None => {
            out.extend([SMALL_BIG, 8, u8::from(is_negative)]);
            out.extend(size.to_le_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_are_terms() {
        assert_eq!(encode(&json!([])), [131, 106]);
        assert_eq!(encode(&json!({"a": 5})), [131, 108, 0, 0, 0, 1, 104, 2, 100, 0, 1, b'a', 97, 5, 106]);
        assert_eq!(encode(&json!("ü")), [131, 109, 0, 0, 0, 2, 0xC3, 0xBC]);
        assert_eq!(encode(&json!(-2)), [131, 98, 255, 255, 255, 254]);
        assert_eq!(encode(&json!(1_u64 << 32)), [131, 110, 8, 0, 0, 0, 0, 0, 1, 0, 0, 0]);
        assert_eq!(encode(&json!(true)), [131, 100, 0, 4, b't', b'r', b'u', b'e']);
        assert_eq!(encode(&json!(0.5))[..3], [131, 70, 0x3F]);
    }
}
