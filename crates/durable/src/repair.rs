//! Makes stored messages with a corrupt envelope or corrupt properties deliverable.
//!
//! Releases up to 41fb3ac could mix the bytes of two messages whose frames were interleaved on one connection. The checksums of such
//! a message are valid. Delivered as it is, it would be a malformed frame: every consumer would disconnect, and the message would
//! block its queue.
//!
//! Each malformed part is replaced by a placeholder of the same length, because queues and log files account for messages by
//! their lengths. The body is not changed.

use amqp::{Properties, PropertiesBuilder, RawValue, TableWriter};
use queue::{Message, QueueId};

/// The header that marks a message whose properties were replaced.
const MARKER_HEADER: &str = "x-corrupt";
/// Fills placeholders up to the original length.
const FILLER: u8 = b'?';
/// The property flags, and the two length bytes of an envelope.
const EMPTY_BYTES: usize = 2;

/// Returns a deliverable version of a message of `queue`, or `None` if the message is well formed.
pub fn repaired(queue: QueueId, message: &Message) -> Option<Message> {
    if message.is_record() {
        return None;
    }
    let (envelope, properties) = (message.envelope(), message.properties());
    let new_envelope = (!is_envelope(envelope)).then(|| placeholder_envelope(envelope.len()));
    let is_well_formed = Properties::from_raw_trusted(properties).is_well_formed();
    let new_properties = (!is_well_formed).then(|| placeholder_properties(properties.len()));
    if new_envelope.is_none() && new_properties.is_none() {
        return None;
    }
    tracing::warn!(
        ?queue,
        bytes = message.len(),
        "stored message is corrupt; replaced its malformed routing key or properties with placeholders"
    );
    let envelope = new_envelope.as_deref().unwrap_or(envelope);
    Some(Message::from_parts(envelope, new_properties.as_deref().unwrap_or(properties), message.body_bytes()))
}

/// Whether `bytes` are exactly two short strings of UTF-8.
fn is_envelope(bytes: &[u8]) -> bool {
    fn skip_text(bytes: &[u8]) -> Option<&[u8]> {
        let (&length, rest) = bytes.split_first()?;
        let (text, rest) = rest.split_at_checked(length.into())?;
        (text.is_ascii() || std::str::from_utf8(text).is_ok()).then_some(rest)
    }
    skip_text(bytes).and_then(skip_text).is_some_and(<[u8]>::is_empty)
}

fn placeholder_envelope(bytes: usize) -> Vec<u8> {
    let short = |length: usize| u8::try_from(length).unwrap_or(u8::MAX);
    let text_bytes = bytes.saturating_sub(EMPTY_BYTES);
    let key = short(text_bytes);
    let exchange = short(text_bytes - usize::from(key));
    let string = |length: u8| std::iter::once(length).chain(std::iter::repeat_n(FILLER, length.into()));
    string(exchange).chain(string(key)).collect()
}

/// The marker header if it fits, else a message type of filler characters.
fn placeholder_properties(bytes: usize) -> Vec<u8> {
    let with_marker = |filler: usize| {
        let mut headers = TableWriter::new();
        headers.put(MARKER_HEADER, RawValue::LongStr(&vec![FILLER; filler]));
        PropertiesBuilder::new().set_headers_raw(&headers.finish()).build()
    };
    if let Some(filler) = bytes.checked_sub(with_marker(0).len()) {
        return with_marker(filler);
    }
    match bytes.checked_sub(EMPTY_BYTES + 1) {
        Some(filler) => PropertiesBuilder::new().set_message_type(&vec![FILLER; filler]).build(),
        None => PropertiesBuilder::new().build(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn well_formed_messages_are_left_alone() {
        let internal = PropertiesBuilder::new().set_headers_and_sections(TableWriter::new(), b"sections");
        for properties in [PropertiesBuilder::new(), internal.set_priority(3).set_history_of_client(true)] {
            let message = Message::from_parts("\x02ex\x02é".as_bytes(), &properties.build(), b"body");
            assert_eq!(repaired(QueueId(1), &message), None);
        }
    }

    proptest! {
        #[test]
        fn any_bytes_become_a_well_formed_message_with_the_same_lengths(
            envelope in vec(any::<u8>(), 2..=512),
            properties in vec(any::<u8>(), 2..60),
        ) {
            let stored = Message::from_parts(&envelope, &properties, b"body");
            let message = repaired(QueueId(1), &stored).unwrap_or(stored);
            prop_assert!(is_envelope(message.envelope()));
            prop_assert!(Properties::from_raw_trusted(message.properties()).is_well_formed());
            prop_assert_eq!((message.envelope().len(), message.properties().len()), (envelope.len(), properties.len()));
            prop_assert_eq!(message.body_bytes(), b"body");
        }
    }
}
