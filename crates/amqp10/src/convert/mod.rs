//! Messages between AMQP 1.0 and 0-9-1, as RabbitMQ does it.
//!
//! The server keeps all messages in the form of 0-9-1: properties and a body. So queues, exchanges and dead letters know one kind of message. What a client of
//! 1.0 sent is converted when it comes ([`from_client`]), and what has no place in that form is kept beside it ([`Kept`]): a client of 1.0 gets the bare message
//! byte for byte as it was sent ([`to_client`]).
//!
//! | AMQP 1.0 | AMQP 0-9-1 |
//! |---|---|
//! | `header`: durable, priority, ttl | delivery-mode 2, priority, expiration |
//! | `properties`: message-id, correlation-id | the same as text; a UUID as `urn:uuid:..`; what is no short text: headers `x-message-id`, `x-correlation-id` |
//! | reply-to `/queues/q` | reply-to `q` |
//! | user-id, content-type, content-encoding | the same |
//! | creation-time, group-id | timestamp, app-id |
//! | `application-properties` | headers |
//! | `message-annotations` `x-..` | headers `x-..`; `x-cc` is `CC` |
//! | `data` | the body |
//! | any other body, with its footer | the body, as it is encoded, and the type `amqp-1.0` |
//!
//! Headers come in alphabetical order. In the other direction headers `x-..` become message annotations, other ones application properties, if their values
//! are no tables or arrays; the type becomes the annotation `x-basic-type`.

mod annotate;
mod death;
mod from_client;
mod heads;
mod hidden_keys;
mod kept;
mod table;
mod to_client;

pub use annotate::{added_annotations, annotated, merged_annotations};
pub use from_client::{bare_parts, from_client};
pub use heads::LastHead;
pub use hidden_keys::{hidden_keys, with_hidden_keys, without_hidden_keys};
pub use kept::Kept;
pub use table::{InvalidTable, to_table};
pub use to_client::{Outgoing, Payload, from_table_value, to_client};

/// The type of a message whose body is encoded as AMQP 1.0 does it.
pub const AMQP10_TYPE: &str = "amqp-1.0";
/// Where 0-9-1 has the history of a dead letter.
const DEATHS: &str = "x-death";
/// The same as an annotation.
const OPT_DEATHS: &str = "x-opt-deaths";
/// What a UUID looks like as text.
const URN: &str = "urn:uuid:";
/// Longest text that is looked at to see whether it is text; anything longer is bytes to a client of 1.0, as with RabbitMQ.
const LONGEST_TEXT: usize = 4096;

/// A UUID in an id.
fn uuid_of(text: &[u8]) -> Option<[u8; 16]> {
    let digits = text.strip_prefix(URN.as_bytes()).filter(|digits| digits.len() == 36)?;
    let mut uuid = [0; 16];
    let mut nibbles = digits.iter().filter(|&&digit| digit != b'-').map(|&digit| char::from(digit).to_digit(16));
    for byte in &mut uuid {
        let (high, low) = (nibbles.next()??, nibbles.next()??);
        *byte = u8::try_from(high << 4 | low).ok()?;
    }
    nibbles.next().is_none().then_some(uuid)
}

/// A UUID as text.
fn urn(uuid: [u8; 16]) -> String {
    let hex: String = uuid.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{URN}{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
}

#[cfg(test)]
mod tests;
