//! Conditional requests: entity tags, `If-Match` and `If-None-Match` (RFC 9110, section 13).

use std::fmt::Write as _;

use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use sha2::{Digest as _, Sha256};

/// Bytes of the content's digest in an entity tag.
const TAG_BYTES: usize = 16;

/// The current state of a request's target.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target<'a> {
    Missing,
    /// It exists. Only definitions have an entity tag.
    Exists(Option<&'a HeaderValue>),
}

/// A strong entity tag for a response body.
pub(crate) fn entity_tag(body: &[u8]) -> HeaderValue {
    let mut hex = String::new();
    Sha256::digest(body)[..TAG_BYTES].iter().for_each(|byte| _ = write!(hex, "{byte:02x}"));
    HeaderValue::from_str(&format!("\"{hex}\"")).expect("hexadecimal digits are valid in a header")
}

/// Whether a request has a precondition.
pub(crate) fn is_conditional(headers: &HeaderMap) -> bool {
    headers.contains_key(header::IF_MATCH) || headers.contains_key(header::IF_NONE_MATCH)
}

/// The status to respond with if a precondition fails. `is_read`: the method is GET or HEAD.
pub(crate) fn failed_status(headers: &HeaderMap, target: Target<'_>, is_read: bool) -> Option<StatusCode> {
    if header_matches(headers, header::IF_MATCH, target) == Some(false) {
        return Some(StatusCode::PRECONDITION_FAILED);
    }
    let status = if is_read { StatusCode::NOT_MODIFIED } else { StatusCode::PRECONDITION_FAILED };
    (header_matches(headers, header::IF_NONE_MATCH, target) == Some(true)).then_some(status)
}

/// Whether a header lists the target's tag or `*`. `None` if the request does not have the header.
fn header_matches(headers: &HeaderMap, name: HeaderName, target: Target<'_>) -> Option<bool> {
    headers.get(&name)?;
    let Target::Exists(current) = target else { return Some(false) };
    let lists = headers.get_all(&name).into_iter().filter_map(|list| list.to_str().ok());
    // A proxy that compresses a response marks its tag as weak.
    let mut tags = lists.flat_map(|list| list.split(',')).map(|tag| tag.trim().trim_start_matches("W/"));
    Some(tags.any(|tag| tag == "*" || current.is_some_and(|current| current == tag)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preconditions_are_evaluated_against_existence_and_the_entity_tag() {
        let (tag, other) = (entity_tag(b"{}"), entity_tag(b"[]"));
        let listed = format!("\"other\", W/{}", tag.to_str().expect("ASCII"));
        let status = |name, value: &str, target, is_read| {
            let headers = HeaderMap::from_iter([(name, HeaderValue::from_str(value).expect("valid"))]);
            failed_status(&headers, target, is_read).map(|status| status.as_u16())
        };
        assert_eq!(status(header::IF_NONE_MATCH, &listed, Target::Exists(Some(&tag)), true), Some(304));
        assert_eq!(status(header::IF_NONE_MATCH, &listed, Target::Exists(Some(&other)), true), None);
        assert_eq!(status(header::IF_NONE_MATCH, "*", Target::Exists(None), false), Some(412));
        assert_eq!(status(header::IF_NONE_MATCH, "*", Target::Missing, false), None);
        assert_eq!(status(header::IF_MATCH, "*", Target::Missing, false), Some(412));
        assert_eq!(status(header::IF_MATCH, &listed, Target::Exists(None), true), Some(412));
    }
}
