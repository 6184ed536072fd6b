//! What is told of connections of the stream protocol: what is open on them, and what went wrong.

use std::sync::atomic::{AtomicU64, Ordering};

use inboxes::Description;
use serde_json::{Value, json};
use stream::OffsetSpec;
use stream_protocol::Code;

use crate::subscriptions::Source;
use crate::task::Connection;

/// The codes that RabbitMQ counts.
const NAMES: [(Code, &str); 17] = [
    (Code::AccessRefused, "access_refused"),
    (Code::AuthenticationFailure, "authentication_failure"),
    (Code::FrameTooLarge, "frame_too_large"),
    (Code::InternalError, "internal_error"),
    (Code::PreconditionFailed, "precondition_failed"),
    (Code::PublisherDoesNotExist, "publisher_does_not_exist"),
    (Code::LoopbackOnly, "sasl_authentication_failure_loopback"),
    (Code::SaslChallenge, "sasl_challenge"),
    (Code::SaslError, "sasl_error"),
    (Code::SaslMechanismNotSupported, "sasl_mechanism_not_supported"),
    (Code::StreamExists, "stream_already_exists"),
    (Code::StreamDoesNotExist, "stream_does_not_exist"),
    (Code::StreamNotAvailable, "stream_not_available"),
    (Code::SubscriptionIdExists, "subscription_id_already_exists"),
    (Code::SubscriptionIdDoesNotExist, "subscription_id_does_not_exist"),
    (Code::UnknownFrame, "unknown_frame"),
    (Code::VhostAccessFailure, "vhost_access_failure"),
];

/// How many commands were answered with each code but the first.
#[derive(Debug)]
pub struct Errors([AtomicU64; Self::CODES]);

impl Default for Errors {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU64::new(0)))
    }
}

impl Errors {
    const CODES: usize = Code::CannotChangeUser as usize + 1;

    fn count(&self, code: Code) {
        self.0[code as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// How many there were, by the names of RabbitMQ's metrics.
    pub fn by_name(&self) -> Vec<(&'static str, u64)> {
        NAMES.iter().map(|(code, name)| (*name, self.0[*code as usize].load(Ordering::Relaxed))).collect()
    }
}

impl Connection {
    /// Counts what was not done.
    pub(crate) fn count_error(&self, code: Code) {
        if code != Code::Ok {
            self.streaming.errors.count(code);
        }
    }

    /// Publishers and subscriptions, as the API shows them.
    pub(crate) fn describe(&self) -> Description {
        let publisher = |(number, publisher): (&u8, &crate::publishers::Publisher)| {
            json!({
                "stream": &*publisher.stream.name,
                "publisher_id": number,
                "reference": &*publisher.reference,
                "messages_published": publisher.published,
                "messages_confirmed": publisher.confirmed,
                "messages_errored": publisher.refused,
            })
        };
        let consumer = |(number, subscription): (&u8, &crate::subscriptions::Subscription)| {
            let end = match &subscription.reader {
                Some(Source::Remote(reader)) => reader.end(),
                _ => self.node.shards().stream_status(subscription.stream.id).map(|status| status.next_offset),
            };
            let (end, next) = (end.unwrap_or(0), subscription.reader.as_ref().map(Source::next_offset));
            let properties: serde_json::Map<String, Value> =
                subscription.properties.iter().map(|(name, value)| (name.clone(), value.as_str().into())).collect();
            let is_single = properties.get("single-active-consumer") == Some(&"true".into());
            json!({
                "stream": &*subscription.stream.name,
                "subscription_id": number,
                "credits": subscription.credit,
                "messages_consumed": subscription.consumed,
                "offset": next.and_then(|next| next.checked_sub(1)).unwrap_or(0),
                "offset_lag": next.map_or(0, |next| end.saturating_sub(next)),
                "active": subscription.is_active,
                "activity_status": match (is_single, subscription.is_active) {
                    (false, _) => "up",
                    (true, true) => "single_active",
                    (true, false) => "waiting",
                },
                "begins_at": match subscription.offset {
                    OffsetSpec::First => "first".into(),
                    OffsetSpec::Last => "last".into(),
                    OffsetSpec::Next => "next".into(),
                    OffsetSpec::Offset(offset) => Value::from(offset),
                    OffsetSpec::Timestamp(time_ms) => json!({"timestamp": time_ms}),
                },
                "properties": properties,
            })
        };
        Description {
            blocked: self.is_blocked,
            stream_publishers: self.publishers.all.iter().map(publisher).collect(),
            stream_consumers: self.subscriptions.all.iter().map(consumer).collect(),
            ..Description::default()
        }
    }
}
