//! A message that a delayed exchange holds back, while it waits: the body of another message, whose `expiration` says for how long it stays
//! in its queue.
//!
//! | bytes | field of that body, integers little-endian |
//! |---|---|
//! | 1 | format, 1 |
//! | 8 | when the message is due, in milliseconds since 1970 |
//! | 4 | length of its properties |
//! | .. | its properties |
//! | .. | its body |
//!
//! The envelope is the message's own. Whether its `x-death` is a client's stands in the flags of the outer message
//! ([`Properties::is_history_of_client`]), where releases that do not know it pass over it.

use std::sync::Arc;

use amqp::{Properties, PropertiesBuilder, RawValue, TableWriter};
use queue::Message;
use runtime::clock;
use shards::{Record, Route, Shards};
use topology::range_of;
use topology::{DELAY_HEADER, Delay, RouteSet};

const FORMAT: u8 = 1;

/// What is in a delayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DelayedMessage<'a> {
    /// When it is due, in milliseconds since 1970.
    pub due_ms: u64,
    /// Its `x-death` was sent by a client, not written by the node.
    pub is_history_of_client: bool,
    /// Its properties, encoded.
    pub properties: &'a [u8],
    /// Its body.
    pub body: &'a [u8],
}

impl<'a> DelayedMessage<'a> {
    /// Packs a message for the queue in which it waits next. Returns which that is, by range.
    pub(crate) fn pack(self, envelope: &[u8], now_ms: u64) -> (usize, Record) {
        let (range, stay_ms) = range_of(self.due_ms.saturating_sub(now_ms));
        (range, self.pack_for(envelope, stay_ms))
    }

    /// Packs a message for a queue in which it stays for so long.
    pub fn pack_for(self, envelope: &[u8], stay_ms: u64) -> Record {
        let head = PropertiesBuilder::new()
            .set_expiration(stay_ms.to_string().as_bytes())
            .set_history_of_client(self.is_history_of_client)
            .build();
        let length = u32::try_from(self.properties.len()).expect("properties fit a frame");
        let (due, length) = (self.due_ms.to_le_bytes(), length.to_le_bytes());
        let bytes = [envelope, &head, &[FORMAT], &due, &length, self.properties, self.body].concat();
        let envelope_bytes = u16::try_from(envelope.len()).expect("two short strings are at most 512 bytes");
        let properties_bytes = u32::try_from(head.len()).expect("one short string");
        Record { bytes, envelope_bytes, properties_bytes }
    }

    /// What a message of such a queue has in it. `None`: it is none, or of a later release.
    pub fn open(message: &'a Message) -> Option<Self> {
        let (&format, rest) = message.body_bytes().split_first()?;
        let (due, rest) = rest.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let (properties, body) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        let properties = Some(Properties::from_raw_trusted(properties)).filter(Properties::is_well_formed)?.raw();
        let is_history_of_client = Properties::from_raw_trusted(message.properties()).is_history_of_client();
        (format == FORMAT).then_some(Self { due_ms: u64::from_le_bytes(*due), is_history_of_client, properties, body })
    }
}

/// A packed message, and the queue where it waits.
#[derive(Debug)]
pub struct HeldBack {
    /// To the queue in which it waits.
    pub route: Route,
    /// The message, as that queue keeps it.
    pub record: Record,
}

/// What of a message waits in delayed exchanges.
pub fn held_back(
    shards: &Shards,
    routes: &RouteSet,
    envelope: &[u8],
    properties: Properties<'_>,
    body: &[u8],
) -> Vec<HeldBack> {
    let now_ms = clock::latest_ms();
    let pack = |delay: &Delay| {
        let due_ms = now_ms.saturating_add(delay.ms);
        let is_history_of_client = properties.is_history_of_client();
        let properties = with_delay_over(properties, delay.ms);
        let delayed = DelayedMessage { due_ms, is_history_of_client, properties: &properties, body };
        let (range, record) = delayed.pack(envelope, now_ms);
        HeldBack { route: Route::to(&[Arc::clone(&delay.ranges[range])], shards.table()), record }
    };
    routes.delays().iter().map(pack).collect()
}

/// The properties with which a message goes on that was held back: its delay is negative, so that nobody holds it back again, and the consumer that gets it
/// can see what it was.
fn with_delay_over(properties: Properties<'_>, delay_ms: u64) -> Vec<u8> {
    let mut writer = TableWriter::new();
    writer.copy_without(properties.headers().unwrap_or_default(), &[DELAY_HEADER]);
    let over = -i64::try_from(delay_ms).unwrap_or(i64::MAX);
    let short = i32::try_from(over).map(RawValue::I32);
    writer.put(DELAY_HEADER, short.unwrap_or(RawValue::I64(over)));
    PropertiesBuilder::from(properties).set_history_of_client(false).set_headers_raw(&writer.finish()).build()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(record: &Record) -> Message {
        let (envelope, rest) = record.bytes.split_at(usize::from(record.envelope_bytes));
        let (properties, body) = rest.split_at(record.properties_bytes as usize);
        Message::from_parts(envelope, properties, body)
    }

    #[test]
    fn a_message_comes_out_as_it_went_in() {
        let properties = PropertiesBuilder::new().set_expiration(b"7").set_priority(3).build();
        let delayed =
            DelayedMessage { due_ms: 1_000_000, is_history_of_client: true, properties: &properties, body: b"body" };
        for (now_ms, range, stay) in [(999_000, 0, "1000"), (900_000, 1, "60000"), (2_000_000, 0, "0")] {
            let (found, record) = delayed.pack(b"\x01x\x01k", now_ms);
            let packed = message(&record);
            let head = Properties::from_raw_trusted(packed.properties());
            assert_eq!((found, head.expiration()), (range, Some(stay.as_bytes())));
            assert_eq!(packed.envelope(), b"\x01x\x01k");
            assert_eq!(DelayedMessage::open(&packed), Some(delayed));
        }
    }

    #[test]
    fn what_is_no_parcel_is_not_opened() {
        let (_, record) =
            DelayedMessage { due_ms: 1, is_history_of_client: false, properties: &[0, 0], body: b"" }.pack(b"\0\0", 0);
        let body = message(&record).body_bytes().to_vec();
        let open = |body: &[u8]| DelayedMessage::open(&Message::from_parts(b"\0\0", &[0, 0], body)).is_some();
        assert!(open(&body));
        assert!((0..body.len()).all(|end| !open(&body[..end])));
        assert!(!open(&[&[FORMAT + 1], &body[1..]].concat()));
        assert!(!open(&[&body[..13], &[255, 255]].concat()), "properties that are none");
    }

    #[test]
    fn a_delay_that_is_over_is_negative() {
        let mut table = TableWriter::new();
        table.put("x-delay", RawValue::I32(50));
        table.put("own", RawValue::Bool(true));
        let properties = PropertiesBuilder::new().set_headers_raw(&table.finish()).set_priority(3).build();
        for (delay, shown) in [(50, RawValue::I32(-50)), (5_184_000_000, RawValue::I64(-5_184_000_000))] {
            let over = with_delay_over(Properties::from_raw_trusted(&properties), delay);
            Properties::check_from_client(&over).expect("properties");
            let over = Properties::from_raw_trusted(&over);
            let headers = over.headers().expect("headers");
            assert_eq!((headers.get("x-delay"), headers.get("own")), (Some(shown), Some(RawValue::Bool(true))));
            assert_eq!(over.priority(), Some(3));
        }
    }
}
