//! The form encoding of names in query strings and binding keys.

use text_input::percent;

/// Decodes `%XX` and `+`. Keeps malformed escapes, and replaces invalid UTF-8.
pub(crate) fn decoded(text: &str) -> String {
    percent::decode_lossy(&text.replace('+', " ")).into_owned()
}

/// Encodes a space as `+`, and all other characters except letters, digits and `._-` as `%XX`.
pub(crate) fn encoded(text: &str) -> String {
    percent::encode(text, &const { percent::RESERVED.add(b'~').remove(b' ') }).replace(' ', "+")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_names_decode_to_the_original() {
        for name in ["", "a b", "a/b ~%ü", "+", "#.*", "%2", "100%"] {
            assert_eq!(decoded(&encoded(name)), name);
        }
        assert_eq!(encoded("a/b ~%ü"), "a%2Fb+%7E%25%C3%BC");
        assert_eq!(decoded("a+b%2fc%zz%"), "a b/c%zz%");
        assert_eq!(decoded("%ff"), "\u{FFFD}");
    }
}
