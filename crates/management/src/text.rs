//! Names in addresses.

use std::fmt::Write as _;

/// Takes `%XX` out of a part of an address; in a query a plus is a blank. What is no text afterwards is shown as such.
pub(crate) fn decoded(text: &str, is_query: bool) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, behind @ ..] = rest {
        let octet = match behind {
            [high, low, ..] if *first == b'%' => hex(*high).zip(hex(*low)).map(|(high, low)| high << 4 | low),
            _ => None,
        };
        bytes.push(octet.unwrap_or(if is_query && *first == b'+' { b' ' } else { *first }));
        rest = if octet.is_some() { &behind[2..] } else { behind };
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Whether every `%` in a path is followed by two hexadecimal digits.
pub(crate) fn is_well_encoded(path: &str) -> bool {
    path.split('%').skip(1).all(|rest| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2)
}

fn hex(digit: u8) -> Option<u8> {
    char::from(digit).to_digit(16).and_then(|digit| u8::try_from(digit).ok())
}

/// Writes a name so that it can be part of an address: all but letters, digits, `.`, `_` and `-` as `%XX`, a blank as `+`.
pub(crate) fn encoded(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'.' | b'_' | b'-' => out.push(byte.into()),
            b' ' => out.push('+'),
            _ => write!(out, "%{byte:02X}").expect("writing to a string cannot fail"),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_come_back_from_addresses_as_they_were() {
        for name in ["", "a b", "a/b ~%ü", "+", "#.*", "%2", "100%"] {
            assert_eq!(decoded(&encoded(name), true), name);
        }
        assert_eq!(encoded("a/b ~%ü"), "a%2Fb+%7E%25%C3%BC");
        assert_eq!(decoded("a+b%2fc%zz%", false), "a+b/c%zz%");
        assert_eq!(decoded("%ff", false), "\u{FFFD}");
    }
}
