//! RabbitMQ's destinations, and the names of subscription queues.

use std::fmt::Write as _;

use amqp::Name;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use md5::{Digest as _, Md5};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

use crate::frame::{Frame, Rejection};

/// The prefix of a temporary reply queue, in `reply-to` and `subscription`.
pub const TEMP_QUEUE_PREFIX: &str = "/temp-queue/";
/// The destinations that a reply can be sent to.
pub(crate) const PREFIXES: [&str; 5] = ["/exchange", "/topic", "/queue", "/amq/queue", "/reply-queue/"];
/// What the `destination` of a MESSAGE encodes, in addition to non-ASCII bytes.
const ENCODED: &AsciiSet = &CONTROLS.add(b'/').add(b'%');

/// Where a frame sends or subscribes to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    /// `/queue/NAME`, or a name without a slash: a shared queue that is declared on first use.
    Queue(Name),
    /// `/amq/queue/NAME` or `/reply-queue/NAME`: a queue that is not declared.
    ExistingQueue(Name),
    /// `/topic/KEY`: a routing key on the default topic exchange.
    Topic(Name),
    /// `/exchange/NAME[/KEY]`.
    Exchange(Name, Name),
}

impl Destination {
    /// Parses the `destination` header of a SEND or SUBSCRIBE frame.
    ///
    /// # Errors
    /// The header is missing or invalid.
    pub fn of(frame: &Frame<'_>) -> Result<Self, Rejection> {
        let command = &frame.command;
        let Some(text) = frame.get("destination") else {
            let detail = format!("\"{command}\" must include a 'destination' header\n");
            return Err(Rejection::new("Missing destination", detail));
        };
        let invalid = |detail: String| Rejection::new("Invalid destination", detail);
        let name = |part: &str| {
            let name = if part.contains("%2F") { Name::new(&part.replace("%2F", "/")) } else { Name::new(part) };
            name.map_err(|error| invalid(format!("The destination is too long: {error}\n")))
        };
        let malformed = |kind: &str, rest: &str| invalid(format!("'{rest}' is not a valid {kind} destination\n"));
        let single = |kind: &str, rest: &str| match rest.strip_prefix('/') {
            Some(part) if !part.is_empty() && !part.contains('/') => name(part),
            _ => Err(malformed(kind, rest)),
        };
        let after = |prefix: &str| text.strip_prefix(prefix).filter(|rest| rest.is_empty() || rest.starts_with('/'));
        if text.is_empty() {
            Err(invalid("Destination cannot be blank".to_owned()))
        } else if !text.contains('/') {
            name(text).map(Self::Queue)
        } else if let Some(rest) = after("/queue") {
            single("queue", rest).map(Self::Queue)
        } else if let Some(rest) = after("/topic") {
            single("topic", rest).map(Self::Topic)
        } else if let Some(rest) = after("/amq/queue") {
            single("amqqueue", rest).map(Self::ExistingQueue)
        } else if let Some(rest) = after("/exchange") {
            let mut parts = rest.split('/').skip(1);
            match (parts.next().unwrap_or_default(), parts.next().unwrap_or_default(), parts.next()) {
                ("", ..) | (_, _, Some(_)) => Err(malformed("exchange", rest)),
                (exchange, key, None) => Ok(Self::Exchange(name(exchange)?, name(key)?)),
            }
        } else if let Some(queue) = text.strip_prefix("/reply-queue/") {
            if queue.is_empty() { Err(malformed("reply_queue", "/")) } else { name(queue).map(Self::ExistingQueue) }
        } else if after("/temp-queue").is_some() {
            Err(invalid(format!("'{text}' is not a valid destination for '{command}'\n")))
        } else {
            let types = PREFIXES.join(", ");
            let detail =
                format!("'{text}' is not a valid destination.\nValid destination types are: /temp-queue, {types}.\n");
            Err(Rejection::new("Unknown destination", detail))
        }
    }

    /// The exchange and the routing key.
    #[must_use]
    pub fn route<'a>(&'a self, topic_exchange: &'a str) -> (&'a str, &'a str) {
        match self {
            Self::Queue(queue) | Self::ExistingQueue(queue) => ("", queue),
            Self::Topic(key) => (topic_exchange, key),
            Self::Exchange(exchange, key) => (exchange, key),
        }
    }
}

/// The `destination` of a MESSAGE that was published with this exchange and routing key.
pub(crate) fn of_message(exchange: &[u8], routing_key: &[u8]) -> String {
    let key = percent_encode(routing_key, ENCODED);
    let mut text = String::with_capacity(16 + exchange.len() + routing_key.len());
    let _ = match exchange {
        b"" => write!(text, "/queue/{key}"),
        b"amq.topic" => write!(text, "/topic/{key}"),
        _ if routing_key.is_empty() => write!(text, "/exchange/{}", percent_encode(exchange, ENCODED)),
        _ => write!(text, "/exchange/{}/{key}", percent_encode(exchange, ENCODED)),
    };
    text
}

/// The name of a subscription's queue. It must equal RabbitMQ's, so that a durable subscriber finds its messages after a
/// migration. RabbitMQ hashes the pair of both strings in Erlang's external term format.
#[must_use]
pub fn subscription_queue_name(routing_key: &str, id: &str) -> Name {
    const PAIR: [u8; 3] = [131, 104, 2];
    const EMPTY_LIST: u8 = 106;
    const STRING: u8 = 107;
    let mut hash = Md5::new_with_prefix(PAIR);
    for text in [routing_key, id] {
        if text.is_empty() {
            hash.update([EMPTY_LIST]);
        } else {
            hash.update([STRING]);
            hash.update(u16::try_from(text.len()).unwrap_or(u16::MAX).to_be_bytes());
            hash.update(text);
        }
    }
    Name::truncated(&format!("stomp-subscription-{}", URL_SAFE_NO_PAD.encode(hash.finalize())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decode::frame;

    fn parse(text: &str) -> Result<Destination, &'static str> {
        Destination::of(&frame(&format!("SEND\ndestination:{text}\n\n\0"))).map_err(|rejection| rejection.message)
    }

    #[test]
    fn destinations_map_to_an_exchange_and_a_routing_key() {
        for (text, route) in [
            ("/queue/a", ("", "a")),
            ("a", ("", "a")),
            ("/amq/queue/a%2Fb", ("", "a/b")),
            ("/reply-queue/a/b", ("", "a/b")),
            ("/topic/a.%20", ("topics", "a.%20")),
            ("/exchange/x", ("x", "")),
            ("/exchange/x/", ("x", "")),
            ("/exchange/x/k", ("x", "k")),
        ] {
            assert_eq!(parse(text).expect(text).route("topics"), route);
        }
    }

    #[test]
    fn malformed_destinations_are_rejected() {
        let long = format!("/topic/{}", "k".repeat(256));
        for text in ["", "/queue", "/queue/", "/topic/a/b", "/exchange//k", "/exchange/x/k/l", "/temp-queue/t", &long] {
            assert_eq!(parse(text), Err("Invalid destination"), "{text}");
        }
        for text in ["/queues/a", "queue/a", "/amq/a", "/reply-queue"] {
            assert_eq!(parse(text), Err("Unknown destination"), "{text}");
        }
    }

    #[test]
    fn message_destinations_are_percent_encoded() {
        assert_eq!(of_message(b"amq.topic", "a/%ä b".as_bytes()), "/topic/a%2F%25%C3%A4 b");
        assert_eq!(
            [of_message(b"", b"q"), of_message(b"x", b""), of_message(b"x", b"k")],
            ["/queue/q", "/exchange/x", "/exchange/x/k"]
        );
    }

    #[test]
    fn a_durable_subscription_has_the_queue_name_that_rabbitmq_computes() {
        assert_eq!(&*subscription_queue_name("tp.d", "d1"), "stomp-subscription-E0kEOnTSs2o1AglNKch1lQ");
    }
}
