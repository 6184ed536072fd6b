//! The headers that configure a queue or a consumer.

use amqp::{AMQPValue, CheckedTable, FieldTable};

use crate::destination::Destination;
use crate::frame::{Frame, Rejection};

/// The headers that become queue arguments with text values.
const TEXT_ARGUMENTS: [&str; 7] = [
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-delivery-rate",
    "x-max-age",
    "x-message-group-by",
    "x-message-group-rate",
    "x-queue-type",
];
/// The headers that become queue arguments with integer values.
const INTEGER_ARGUMENTS: [&str; 8] = [
    "x-expires",
    "x-max-length",
    "x-max-length-bytes",
    "x-max-priority",
    "x-message-group-concurrency",
    "x-message-ttl",
    "x-stream-filter-size-bytes",
    "x-stream-max-segment-size-bytes",
];

/// How the messages of a subscription are acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckMode {
    /// On delivery.
    Auto,
    /// An ACK or NACK also covers the subscription's earlier messages.
    Client,
    /// An ACK or NACK covers one message.
    ClientIndividual,
}

impl AckMode {
    /// Parses the `ack` header of SUBSCRIBE.
    ///
    /// # Errors
    /// The mode is unknown.
    pub fn of(frame: &Frame<'_>) -> Result<Self, Rejection> {
        match frame.get("ack") {
            None | Some("auto") => Ok(Self::Auto),
            Some("client") => Ok(Self::Client),
            Some("client-individual") => Ok(Self::ClientIndividual),
            Some(_) => Err(Rejection::invalid_header("ack", "auto, client or client-individual")),
        }
    }
}

/// Whether a SUBSCRIBE or UNSUBSCRIBE frame refers to a durable subscription.
#[must_use]
pub fn is_durable(frame: &Frame<'_>) -> bool {
    frame.flag("durable") == Some(true) || frame.flag("persistent") == Some(true)
}

/// The properties of the queue that a frame declares.
#[derive(Clone, Debug, PartialEq)]
pub struct QueueOptions {
    /// The queue survives a restart.
    pub durable: bool,
    /// The queue belongs to the connection.
    pub exclusive: bool,
    /// The queue is deleted with its last consumer.
    pub auto_delete: bool,
    /// The queue arguments.
    pub arguments: CheckedTable,
}

impl QueueOptions {
    /// Reads the options of a SEND or SUBSCRIBE frame, with RabbitMQ's defaults for the destination.
    ///
    /// # Errors
    /// An argument is invalid.
    pub fn of(frame: &Frame<'_>, destination: &Destination) -> Result<Self, Rejection> {
        let mut arguments = FieldTable::default();
        for name in TEXT_ARGUMENTS {
            if let Some(value) = frame.get(name) {
                arguments.insert(name.into(), AMQPValue::LongString(value.trim().into()));
            }
        }
        for name in INTEGER_ARGUMENTS {
            if let Some(value) = frame.integer(name)? {
                arguments.insert(name.into(), AMQPValue::LongLongInt(value));
            }
        }
        let is_shared = matches!(destination, Destination::Queue(_));
        // On SEND, `persistent` describes the message.
        let persistent = frame.flag("persistent").filter(|_| frame.command != "SEND");
        let durable = frame.flag("durable").or(persistent).unwrap_or(is_shared);
        let exclusive = frame.flag("exclusive").unwrap_or(!durable || matches!(destination, Destination::Exchange(..)));
        let is_replicated = matches!(frame.get("x-queue-type").map(str::trim), Some("quorum" | "stream"));
        Ok(Self {
            durable: durable || is_replicated,
            exclusive: exclusive && !is_replicated,
            auto_delete: frame.flag("auto-delete").unwrap_or(!durable || !is_shared),
            arguments: checked(arguments)?,
        })
    }
}

/// The consumer arguments of a SUBSCRIBE frame.
///
/// # Errors
/// An argument is invalid.
pub fn consumer_arguments(frame: &Frame<'_>) -> Result<CheckedTable, Rejection> {
    let mut arguments = FieldTable::default();
    if let Some(text) = frame.get("x-stream-offset") {
        let offset = match text.split_once('=') {
            Some(("offset", number)) => number.parse().ok().map(AMQPValue::LongLongInt),
            Some(("timestamp", seconds)) => seconds.parse().ok().map(AMQPValue::Timestamp),
            // The stream validates names and intervals.
            _ => Some(AMQPValue::LongString(text.into())),
        };
        let invalid = || Rejection::invalid_header("x-stream-offset", "first, last, next, offset=N or timestamp=N");
        arguments.insert("x-stream-offset".into(), offset.ok_or_else(invalid)?);
    }
    if let Some(text) = frame.get("x-stream-filter") {
        // One value beyond the limit is enough for the table to be refused.
        let values = text.split(',').take(amqp::MAX_TABLE_VALUES + 1).map(|value| AMQPValue::LongString(value.into()));
        arguments.insert("x-stream-filter".into(), AMQPValue::FieldArray(values.collect::<Vec<_>>().into()));
    }
    if let Some(value) = frame.flag("x-stream-match-unfiltered") {
        arguments.insert("x-stream-match-unfiltered".into(), AMQPValue::Boolean(value));
    }
    if let Some(value) = frame.integer("x-priority")? {
        arguments.insert("x-priority".into(), AMQPValue::LongInt(value));
    }
    checked(arguments)
}

fn checked(arguments: FieldTable) -> Result<CheckedTable, Rejection> {
    CheckedTable::new(arguments).map_err(|error| Rejection::new("Invalid header", format!("{error}\n")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decode::frame;

    /// Returns durable, exclusive and auto-delete.
    fn flags(command: &str, destination: &str, headers: &str) -> [bool; 3] {
        let text = format!("{command}\ndestination:{destination}\n{headers}\n\0");
        let frame = frame(&text);
        let options = QueueOptions::of(&frame, &Destination::of(&frame).expect("valid")).expect("valid");
        [options.durable, options.exclusive, options.auto_delete]
    }

    #[test]
    fn queue_flags_have_the_defaults_of_their_destination() {
        assert_eq!(flags("SEND", "/queue/q", "persistent:false\n"), [true, false, false]);
        assert_eq!(flags("SUBSCRIBE", "/queue/q", "durable:false\n"), [false, true, true]);
        assert_eq!(flags("SUBSCRIBE", "/topic/t", ""), [false, true, true]);
        assert_eq!(flags("SUBSCRIBE", "/topic/t", "persistent:true\n"), [true, false, true]);
        assert_eq!(flags("SUBSCRIBE", "/topic/t", "x-queue-type:quorum\nauto-delete:False\n"), [true, false, false]);
        assert_eq!(flags("SUBSCRIBE", "/exchange/x", "durable:true\n"), [true, true, true]);
    }

    #[test]
    fn consumer_arguments_are_typed() {
        let arguments =
            consumer_arguments(&frame("SUBSCRIBE\nx-stream-offset:timestamp=7\nx-priority: -2\nx-other:1\n\n\0"));
        let values: Vec<_> = FieldTable::from(arguments.expect("valid")).inner().values().cloned().collect();
        assert_eq!(values, [AMQPValue::LongInt(-2), AMQPValue::Timestamp(7)]);
        assert!(consumer_arguments(&frame("SUBSCRIBE\nx-stream-offset:offset=x\n\n\0")).is_err());
    }
}
