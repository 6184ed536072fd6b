//! Encodes the events that a shard's leader sends to a forwarder.

use inboxes::{Event, ShardSlot};
use queue::{ConsumerId, Counts, Delivery, GetReply, QueueId, Reply, Sequence, Token};

use super::Read;
use super::fields::{Reader, Writer};

pub(super) fn put_event(out: &mut Writer, event: &Event) {
    match event {
        Event::Deliver(Delivery { consumer, queue, sequence, redelivered, attempts, message }) => {
            out.byte(1);
            out.number(u64::from(consumer.local));
            out.number(queue.0);
            out.number(sequence.0);
            out.flag(*redelivered);
            out.attempts(*attempts);
            out.message(message);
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

pub(super) fn read_event(input: &mut Reader<'_>, connection: u64) -> Read<Event> {
    Some(match input.byte()? {
        1 => Event::Deliver(Delivery {
            consumer: ConsumerId { connection, local: input.as_()? },
            queue: QueueId(input.number()?),
            sequence: Sequence(input.number()?),
            redelivered: input.flag()?,
            attempts: input.attempts()?,
            message: input.message()?,
        }),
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
