//! Encodes the events that a shard's leader sends to a forwarder.

use inboxes::{Event, ShardSlot};
use queue::{ConsumerId, Counts, Delivery, GetReply, Message, QueueId, Reply, Sequence, Token};
use rustc_hash::FxHashMap;

use super::Read;
use super::fields::{Reader, Writer};

const DELIVERY: u8 = 1;
/// A delivery with the position of an earlier delivery in place of its message.
const REPEATED_DELIVERY: u8 = 7;
/// A smaller message costs less to send again than to look up.
const MIN_REPEATED_BYTES: usize = 256;
/// The most message bytes to which the deliveries of one inter-node message refer. It bounds the work that a short frame can cause.
const MAX_REPEATED_BYTES: usize = 8 << 20;

/// With `may_repeat`, a message that several deliveries share in memory is written once.
pub(super) fn put_events(out: &mut Writer, events: &[(u64, Event)], may_repeat: bool) {
    let (mut first_positions, mut repeated_bytes) = (FxHashMap::default(), 0);
    for (position, (connection, event)) in events.iter().enumerate() {
        out.number(*connection);
        if let Event::Deliver(delivery) = event
            && may_repeat
            && (MIN_REPEATED_BYTES..=MAX_REPEATED_BYTES - repeated_bytes).contains(&delivery.message.len())
            && let first = *first_positions.entry(identity(&delivery.message)).or_insert(position)
            && first < position
        {
            repeated_bytes += delivery.message.len();
            put_delivery_header(out, REPEATED_DELIVERY, delivery);
            out.number(first as u64);
        } else {
            put_event(out, event);
        }
    }
}

/// Reads the events up to the end of the input.
pub(super) fn read_events(input: &mut Reader<'_>) -> Read<Vec<(u64, Event)>> {
    let (mut events, mut repeatable_bytes) = (Vec::new(), MAX_REPEATED_BYTES);
    while !input.rest.is_empty() {
        let connection = input.number()?;
        let event = match input.byte()? {
            DELIVERY => read_delivery(input, connection, Reader::message)?,
            REPEATED_DELIVERY => read_delivery(input, connection, |input| {
                let (_, Event::Deliver(first)) = events.get(input.as_::<usize>()?)? else { return None };
                repeatable_bytes = repeatable_bytes.checked_sub(first.message.len())?;
                Some(first.message.clone())
            })?,
            kind => read_other_event(input, kind)?,
        };
        events.push((connection, event));
    }
    Some(events)
}

/// Two messages that exist at the same time are equal if this is.
fn identity(message: &Message) -> (usize, u32, u16, u32) {
    let (place, bytes) = message.layout();
    (bytes.as_ptr().addr(), place.len, place.envelope_bytes, place.properties_bytes)
}

fn put_delivery_header(out: &mut Writer, kind: u8, delivery: &Delivery) {
    out.byte(kind);
    out.number(u64::from(delivery.consumer.local));
    out.number(delivery.queue.0);
    out.number(delivery.sequence.0);
    out.flag(delivery.redelivered);
    out.attempts(delivery.attempts);
}

fn put_event(out: &mut Writer, event: &Event) {
    match event {
        Event::Deliver(delivery) => {
            put_delivery_header(out, DELIVERY, delivery);
            out.message(&delivery.message);
        }
        Event::BatchDone { number, .. } => {
            out.byte(2);
            out.number(*number);
        }
        Event::Rejected { number, publish, .. } => {
            out.byte(3);
            out.number(*number);
            out.number(*publish);
        }
        Event::Reply { token, reply } => {
            out.byte(4);
            out.number(token.0);
            put_reply(out, reply);
        }
        Event::Cancelled { consumer } => {
            out.byte(5);
            out.number(u64::from(*consumer));
        }
        Event::Activity { consumer, is_active, ready } => {
            out.byte(6);
            out.number(u64::from(*consumer));
            out.flag(*is_active);
            out.number(*ready);
        }
        other => unreachable!("not a shard event: {other:?}"),
    }
}

fn read_delivery<'a>(
    input: &mut Reader<'a>,
    connection: u64,
    read_message: impl FnOnce(&mut Reader<'a>) -> Read<Message>,
) -> Read<Event> {
    Some(Event::Deliver(Delivery {
        consumer: ConsumerId { connection, local: input.as_()? },
        queue: QueueId(input.number()?),
        sequence: Sequence(input.number()?),
        redelivered: input.flag()?,
        attempts: input.attempts()?,
        message: read_message(input)?,
    }))
}

fn read_other_event(input: &mut Reader<'_>, kind: u8) -> Read<Event> {
    Some(match kind {
        2 => Event::BatchDone { shard: ShardSlot::default(), number: input.number()? },
        3 => Event::Rejected { shard: ShardSlot::default(), number: input.number()?, publish: input.number()? },
        4 => Event::Reply { token: Token(input.number()?), reply: read_reply(input)? },
        5 => Event::Cancelled { consumer: input.as_()? },
        6 => Event::Activity { consumer: input.as_()?, is_active: input.flag()?, ready: input.number()? },
        _ => return None,
    })
}

pub(super) fn put_reply(out: &mut Writer, reply: &Reply) {
    match reply {
        Reply::Counts(Counts { ready, unacked, delayed, consumers, active, is_waited_for: _ }) => {
            out.byte(1);
            [*ready, *unacked, *delayed, u64::from(*consumers)].into_iter().for_each(|number| out.number(number));
            out.flag(active.is_some());
            if let Some(active) = active {
                out.consumer(*active);
            }
        }
        Reply::Purged(messages) => {
            out.byte(2);
            out.number(*messages);
        }
        Reply::Deleted(messages) => {
            out.byte(3);
            out.number(*messages);
        }
        Reply::Get(None) => out.byte(4),
        Reply::Get(Some(GetReply { queue, sequence, redelivered, attempts, message, remaining })) => {
            out.byte(5);
            out.number(queue.0);
            out.number(sequence.0);
            out.flag(*redelivered);
            out.attempts(*attempts);
            out.number(*remaining);
            out.message(message);
        }
        Reply::Attached { arrival } => {
            out.byte(6);
            out.number(*arrival);
        }
        Reply::Detached => out.byte(7),
        Reply::InUse => out.byte(8),
        Reply::NotEmpty => out.byte(9),
        Reply::Gone => out.byte(10),
        Reply::Picked(picked) => {
            out.byte(11);
            out.intervals(picked);
        }
    }
}

pub(super) fn read_reply(input: &mut Reader<'_>) -> Read<Reply> {
    Some(match input.byte()? {
        1 => {
            let (ready, unacked, delayed) = (input.number()?, input.number()?, input.number()?);
            let consumers = input.as_()?;
            let active = if input.flag()? { Some(input.consumer()?) } else { None };
            Reply::Counts(Counts { ready, unacked, delayed, consumers, active, is_waited_for: false })
        }
        2 => Reply::Purged(input.number()?),
        3 => Reply::Deleted(input.number()?),
        4 => Reply::Get(None),
        5 => {
            let (queue, sequence) = (QueueId(input.number()?), Sequence(input.number()?));
            let (redelivered, attempts, remaining) = (input.flag()?, input.attempts()?, input.number()?);
            Reply::Get(Some(GetReply { queue, sequence, redelivered, attempts, message: input.message()?, remaining }))
        }
        6 => Reply::Attached { arrival: input.number()? },
        7 => Reply::Detached,
        8 => Reply::InUse,
        9 => Reply::NotEmpty,
        10 => Reply::Gone,
        11 => Reply::Picked(input.intervals()?),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use queue::Attempts;

    use super::*;

    fn message(fill: u8, body_bytes: usize) -> Message {
        Message::from_parts(b"\0\0", b"\0\0", &vec![fill; body_bytes])
    }

    fn delivery(connection: u64, message: &Message) -> (u64, Event) {
        let delivery = Delivery {
            consumer: ConsumerId { connection, local: 1 },
            queue: QueueId(connection),
            sequence: Sequence(connection + 1),
            redelivered: connection.is_multiple_of(2),
            attempts: Attempts::default(),
            message: message.clone(),
        };
        (connection, Event::Deliver(delivery))
    }

    fn encode(events: &[(u64, Event)], may_repeat: bool) -> Vec<u8> {
        let mut out = Writer::default();
        put_events(&mut out, events, may_repeat);
        out.finish().concat()
    }

    fn decode(frame: Vec<u8>) -> Read<Vec<(u64, Event)>> {
        let frame = Bytes::from(frame);
        read_events(&mut Reader { frame: &frame, rest: &frame })
    }

    #[test]
    fn the_messages_of_a_fanout_are_sent_once_if_the_receiver_supports_it() {
        let messages = [message(1, 1000), message(2, 1000), message(3, 5000)];
        let mut events = vec![(9, Event::Cancelled { consumer: 1 })];
        events.extend((0..20).flat_map(|connection| messages.iter().map(move |it| delivery(connection, it))));
        for (may_repeat, copies) in [(true, 1), (false, 20)] {
            let frame = encode(&events, may_repeat);
            assert_eq!(frame.len() / 7000, copies);
            assert_eq!(format!("{:?}", decode(frame).unwrap()), format!("{events:?}"));
        }
    }

    #[test]
    fn a_message_is_sent_again_when_the_references_reach_their_limit() {
        let large = message(1, MAX_REPEATED_BYTES / 3);
        let frame = encode(&Vec::from_iter((0..4).map(|connection| delivery(connection, &large))), true);
        assert_eq!(frame.len() / large.len(), 2);
        assert_eq!(decode(frame).unwrap().len(), 4);
    }

    #[test]
    fn references_to_no_earlier_delivery_and_beyond_the_limit_are_rejected() {
        let large = message(1, MAX_REPEATED_BYTES / 3);
        let events = [(9, Event::Cancelled { consumer: 1 }), delivery(1, &large)];
        let is_accepted = |positions: &[u8]| {
            let references = positions.iter().flat_map(|&it| [1, REPEATED_DELIVERY, 1, 1, 1, 0, 0, 0, it]);
            decode(encode(&events, true).into_iter().chain(references).collect()).is_some()
        };
        assert!(is_accepted(&[1, 1]));
        for positions in [&[0][..], &[2], &[1, 1, 1]] {
            assert!(!is_accepted(positions), "{positions:?}");
        }
    }
}
