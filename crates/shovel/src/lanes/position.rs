//! How far a stream was copied: read from its copy, of which the last messages say where they are from.

use std::future::poll_fn;
use std::time::Duration;

use amqp::methods::{AMQPClass, basic};
use amqp::{AMQPValue, ContentHeader, Delivery, FieldTable, FrameKind, MethodId, encode};
use bytes::Buf as _;
use tokio::time::timeout;

use super::stream::{OFFSET, offset, offset_at};
use crate::client::{CHANNEL, Client, check_close, decode};
use crate::error::Error;
use crate::host::Network;
use crate::uri::Uri;

/// Messages before the last chunk that are looked at first. Then it is four times as many each time: copies may have messages of clients behind them.
const FIRST_STEP: u64 = 1000;
/// Messages that may come before the first is acknowledged.
const PREFETCH: u16 = 2000;
/// A stream does not say where it ends. After so long nothing more comes.
const SILENCE: Duration = Duration::from_secs(2);

/// What was found in a part of a stream.
#[derive(Debug, Default)]
struct Part {
    /// Of its first message.
    first_offset: Option<u64>,
    /// The offset of the last message that was read.
    last_offset: Option<u64>,
    /// The highest offset that a copy had in the cluster it is from.
    copied: Option<u64>,
}

/// Where copying goes on: behind the last message of the cluster `from` that the stream has.
///
/// # Errors
/// The broker cannot be reached, or the stream is not there.
pub async fn copied_up_to(
    network: &dyn Network,
    uris: &[Uri],
    name: &str,
    stream: &str,
    from: &str,
) -> Result<u64, Error> {
    let last = AMQPValue::LongString("last".into());
    let Part { first_offset, mut copied, .. } = read(network, uris, name, (stream, from), last, None).await?;
    let (mut end, mut step) = (first_offset.unwrap_or_default(), FIRST_STEP);
    while copied.is_none() && end > 0 {
        let start = end.saturating_sub(step);
        let begin = AMQPValue::LongLongInt(i64::try_from(start).unwrap_or(i64::MAX));
        let part = read(network, uris, name, (stream, from), begin, Some(end)).await?;
        copied = part.copied;
        // What was before is gone.
        if part.first_offset.is_none_or(|first| first > start) {
            break;
        }
        (end, step) = (start, step.saturating_mul(4));
    }
    Ok(copied.map_or(0, |offset| offset + 1))
}

/// An offset in or directly after the last chunk of a stream. A copy that has not reached it is incomplete.
///
/// # Errors
/// The broker is unreachable, or the stream does not exist.
pub async fn stream_end(network: &dyn Network, uris: &[Uri], name: &str, stream: &str) -> Result<u64, Error> {
    let part = read(network, uris, name, (stream, ""), AMQPValue::LongString("last".into()), Some(0)).await?;
    Ok(part.last_offset.map_or(0, |offset| offset + 1))
}

/// Reads a part of a stream, up to the offset `end` if there is one.
async fn read(
    network: &dyn Network,
    uris: &[Uri],
    name: &str,
    (stream, from): (&str, &str),
    begin: AMQPValue,
    end: Option<u64>,
) -> Result<Part, Error> {
    let mut client = Client::open_any(network, uris, name).await?;
    let qos = basic::Qos { prefetch_count: PREFETCH, global: false };
    client.call(CHANNEL, &AMQPClass::Basic(basic::AMQPMethod::Qos(qos))).await?;
    let mut arguments = FieldTable::default();
    arguments.insert(OFFSET.into(), begin);
    let consume = basic::Consume {
        queue: amqp::short_string(stream)?,
        consumer_tag: "".into(),
        no_local: false,
        no_ack: false,
        exclusive: false,
        nowait: false,
        arguments,
    };
    client.call(CHANNEL, &AMQPClass::Basic(basic::AMQPMethod::Consume(consume))).await?;
    let mut part = Part::default();
    loop {
        let (mut used, mut delivered, mut last) = (0, None, None);
        while let Some((frame, bytes)) = client.decoder.decode(&client.input[used..])? {
            used += bytes;
            match frame.kind {
                FrameKind::Method if MethodId::of(frame.payload) == Some(MethodId::BASIC_DELIVER) => {
                    delivered = Delivery::decode(&frame.payload[4..]).map(|delivery| delivery.delivery_tag);
                }
                FrameKind::Method => decode(frame.payload)?.as_ref().map_or(Ok(()), check_close)?,
                FrameKind::Header => {
                    let properties = ContentHeader::decode(frame.payload)?.properties;
                    last = offset(properties);
                    part.last_offset = last;
                    part.first_offset = part.first_offset.or(last);
                    part.copied = part.copied.max(offset_at(properties, from));
                }
                FrameKind::Body | FrameKind::Heartbeat => {}
            }
        }
        client.input.advance(used);
        if last.zip(end).is_some_and(|(last, end)| last + 1 >= end) {
            break;
        }
        if let Some(delivery_tag) = delivered {
            encode::ack(&mut client.output, CHANNEL, delivery_tag, true);
        }
        let more = poll_fn(|context| {
            if let std::task::Poll::Ready(Err(error)) = client.poll_write(context) {
                return std::task::Poll::Ready(Err(error));
            }
            client.poll_read(context)
        });
        match timeout(SILENCE, more).await {
            Ok(read) => read?,
            Err(_) => break,
        }
    }
    // What was read counts, however the connection ends: a busy broker may take its time.
    let _ = client.close().await;
    Ok(part)
}
