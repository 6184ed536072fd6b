//! The state of one lane.
//!
//! ```text
//!          stop or failure            no more deliveries            confirms received            both close-ok
//! Running ────────────────▶ Stopping ───────────────────▶ Stopped ───────────────────▶ Closing ───────────────▶ (removed)
//! ```

use amqp::methods::{AMQPClass, basic};
use amqp::{AMQPValue, Assembler, Name, Properties, PropertiesBuilder, Property, TableWriter, encode};
use bytes::BytesMut;

use super::entry::Entry;
use super::stream::StreamLane;
use super::{Budget, CONSUMER_TAG, LaneOptions, Reading};
use crate::window::Window;

/// The header of messages that had been delivered before they moved.
const REDELIVERED: &str = "x-redelivered";
/// Indexes of [`Lane::is_open`].
pub(super) const SOURCE: usize = 0;
pub(super) const DESTINATION: usize = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The lane moves messages.
    Running,
    /// The lane requests no more messages, but some can still arrive.
    Stopping,
    /// No more messages arrive.
    Stopped,
    /// The channels are being closed.
    Closing,
}

/// The progress of a [`Budget`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Fetch {
    /// What the lane may still request.
    pub(super) budget: Budget,
    /// `basic.get` requests without a response.
    pub(super) pending: u16,
}

/// One queue that is being moved.
#[derive(Debug)]
pub(super) struct Lane {
    pub(super) queue: Name,
    pub(super) phase: Phase,
    pub(super) window: Window,
    /// The position within the current message.
    pub(super) assembler: Assembler,
    /// The exchange and routing key of the current message.
    pub(super) envelope: Vec<u8>,
    pub(super) is_redelivered: bool,
    /// The current message is published to the destination.
    pub(super) is_forwarded: bool,
    /// `None` if the destination accepts the original envelope.
    pub(super) entry: Option<Entry>,
    keeps_user_id: bool,
    has_consumer: bool,
    pub(super) fetch: Option<Fetch>,
    /// Whether the channel is open at the source and at the destination.
    pub(super) is_open: [bool; 2],
    pub(super) moved: u64,
    pub(super) redelivered: u64,
    pub(super) expiring: u64,
    pub(super) failure: Option<String>,
    /// The destination returned a message. Its confirms no longer prove that a message was stored.
    pub(super) has_returned: bool,
    /// The lane has changed since it was last settled.
    pub(super) is_touched: bool,
    pub(super) stream: Option<StreamLane>,
}

impl Lane {
    pub(super) fn new(queue: Name, options: LaneOptions, reading: Reading) -> Self {
        Self {
            entry: (!options.keeps_envelope).then(|| Entry::new(&queue)),
            queue,
            phase: Phase::Running,
            window: Window::default(),
            assembler: Assembler::new(),
            envelope: Vec::new(),
            is_redelivered: false,
            is_forwarded: false,
            keeps_user_id: options.keeps_user_id,
            has_consumer: reading != Reading::Get,
            fetch: None,
            is_open: [true; 2],
            moved: 0,
            redelivered: 0,
            expiring: 0,
            failure: None,
            has_returned: false,
            is_touched: false,
            stream: if let Reading::Copy(copying) = reading { Some(StreamLane::new(copying)) } else { None },
        }
    }

    /// The properties of the current message at the destination, if they differ.
    pub(super) fn properties(&self, properties: Properties<'_>) -> Option<Vec<u8>> {
        let drops_user_id = !self.keeps_user_id && properties.user_id().is_some();
        if !self.is_redelivered && !drops_user_id {
            return None;
        }
        let mut builder = PropertiesBuilder::from(properties);
        if drops_user_id {
            builder = builder.remove(Property::UserId);
        }
        if !self.is_redelivered {
            return Some(builder.build());
        }
        let mut table = TableWriter::new();
        table.copy_without(properties.headers().unwrap_or_default(), &[REDELIVERED]);
        table.put_value(REDELIVERED, &AMQPValue::Boolean(true));
        Some(builder.set_headers_raw(&table.finish()).build())
    }

    /// Charges a message to the byte budget. The lane fails if the message does not fit.
    pub(super) fn charge(&mut self, body_bytes: u64) {
        let Some(bytes) = self.fetch.as_mut().and_then(|fetch| fetch.budget.bytes.as_mut()) else { return };
        match bytes.checked_sub(body_bytes) {
            Some(rest) => *bytes = rest,
            None => self.fail("the next message would exceed the destination queue's max-length-bytes".to_owned()),
        }
    }

    /// Records the first failure. The lane forwards no further messages.
    pub(super) fn fail(&mut self, reason: String) {
        self.failure.get_or_insert(reason);
    }

    /// Stops requesting messages. `out` is the output to the source.
    pub(super) fn stop(&mut self, out: &mut BytesMut, channel: u16) {
        if self.phase != Phase::Running {
            return;
        }
        self.phase = Phase::Stopping;
        if self.has_consumer && self.is_open[SOURCE] {
            let cancel = basic::Cancel { consumer_tag: CONSUMER_TAG.into(), nowait: false };
            encode::method(out, channel, &AMQPClass::Basic(basic::AMQPMethod::Cancel(cancel)));
        }
    }

    /// Sends the `basic.get` requests that the budget and the prefetch limit allow. Returns true once, when the fetch is complete.
    pub(super) fn request(&mut self, out: &mut BytesMut, channel: u16, prefetch: u16) -> bool {
        let mut is_complete = false;
        if let Some(Fetch { budget, pending }) = &mut self.fetch {
            if self.phase != Phase::Running {
                budget.messages = 0;
            }
            // The size of a message is unknown until it arrives, and one that does not fit has to be requeued.
            let pipeline = if budget.bytes.is_some() { 1 } else { prefetch };
            while budget.messages > 0
                && *pending < pipeline
                && u64::from(*pending) + self.window.open() < prefetch.into()
            {
                let get = basic::Get { queue: self.queue.to_short(), no_ack: false };
                encode::method(out, channel, &AMQPClass::Basic(basic::AMQPMethod::Get(get)));
                (budget.messages, *pending) = (budget.messages - 1, *pending + 1);
            }
            is_complete = budget.messages == 0 && *pending == 0 && self.assembler.is_idle();
        }
        if is_complete {
            self.fetch = None;
        }
        if self.phase == Phase::Stopping && !self.has_consumer && self.fetch.is_none() {
            self.phase = Phase::Stopped;
        }
        is_complete
    }

    /// Whether the lane expects no more deliveries or confirms.
    pub(super) fn is_finished(&self) -> bool {
        let awaits_confirms = self.window.open() > 0 && self.is_open[DESTINATION] && !self.has_returned;
        // A channel cannot be closed in the middle of a message.
        self.assembler.is_idle() && (!self.is_open[SOURCE] || (self.phase == Phase::Stopped && !awaits_confirms))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use topology::values;

    use super::*;

    fn lane(keeps_all: bool) -> Lane {
        let options = LaneOptions { keeps_envelope: keeps_all, keeps_user_id: keeps_all, prefetch: 1 };
        Lane::new(Name::new("q1").expect("a short name"), options, Reading::Get)
    }

    /// The properties at the destination; `None` if they are unchanged.
    fn sent(lane: &Lane, properties: &Value) -> Option<Value> {
        let raw = values::wire_properties(properties.as_object().expect("an object")).expect("valid");
        let sent = lane.properties(Properties::from_raw_trusted(&raw))?;
        Some(values::properties(Properties::from_raw_trusted(&sent)).into())
    }

    #[test]
    fn only_a_user_id_that_the_destination_would_reject_is_removed() {
        let properties = json!({"user_id": "u", "priority": 3, "headers": {"CC": ["q2"]}});
        assert_eq!(sent(&lane(true), &properties), None);
        assert_eq!(sent(&lane(false), &properties), Some(json!({"priority": 3, "headers": {"CC": ["q2"]}})));
    }

    #[test]
    fn a_possible_duplicate_is_marked() {
        let lane = Lane { is_redelivered: true, ..lane(true) };
        assert_eq!(
            sent(&lane, &json!({"headers": {"a": 1}})),
            Some(json!({"headers": {"a": 1, "x-redelivered": true}}))
        );
        assert_eq!(sent(&lane, &json!({})), Some(json!({"headers": {"x-redelivered": true}})));
    }
}
