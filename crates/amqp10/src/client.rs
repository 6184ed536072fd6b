//! What a client says and understands beyond what a server does: for shovels and the load tool. All is on session 0 and its link 0.

use bytes::BytesMut;

use crate::encode::composite;
use crate::frame::{FrameKind, frame, performative};
use crate::message::term;
use crate::opening::{INIT, OUTCOME};
use crate::performative::{SENDER_SETTLED, SENDER_UNSETTLED, code};
use crate::terminus::{SOURCE, TARGET};
use crate::value::{Reader, Value};

/// The number of the only link.
pub const HANDLE: u32 = 0;
/// A session window that holds nothing back: credit does.
const WIDE_WINDOW: Value<'static> = Value::Uint(u32::MAX / 2);
/// The descriptor of an error (section 2.8.14).
const ERROR: Value<'static> = Value::Ulong(0x1d);

/// Why the broker has ended something: the condition, and what it says of it.
#[must_use]
pub fn reason(body: &[u8]) -> Option<String> {
    let Ok(Value::Described(ended)) = Reader::new(body).value() else { return None };
    let Ok(Value::List(fields)) = ended.value() else { return None };
    let error = fields.iter().flatten().find_map(|field| match field {
        Value::Described(error) if error.descriptor() == ERROR => error.value().ok(),
        _ => None,
    });
    let Some(Value::List(error)) = error else { return None };
    let words: Vec<String> = error
        .iter()
        .flatten()
        .take(2)
        .map(|word| match word {
            Value::Symbol(text) | Value::String(text) => text.to_owned(),
            other => term(other),
        })
        .collect();
    Some(words.join(": "))
}

/// Appends `sasl-init`.
pub fn log_in(out: &mut BytesMut, mechanism: &str, response: &[u8]) {
    frame(out, FrameKind::Sasl, 0, |out| {
        composite(out, INIT, |init| _ = init.put(Value::Symbol(mechanism)).put(Value::Binary(response)));
    });
}

/// Whether the client is let in, if this is the body of `sasl-outcome`.
#[must_use]
pub fn is_let_in(body: &[u8]) -> Option<bool> {
    let Ok(Value::Described(said)) = Reader::new(body).value() else { return None };
    let Ok(Value::List(fields)) = said.value() else { return None };
    (said.descriptor() == Value::Ulong(OUTCOME)).then(|| fields.iter().next() == Some(Ok(Value::Ubyte(0))))
}

/// Appends `begin`.
pub fn begin(out: &mut BytesMut) {
    performative(out, 0, code::BEGIN, |begin| {
        _ = begin.put(Value::Null).put(Value::Uint(0)).put(WIDE_WINDOW).put(WIDE_WINDOW)
    });
}

/// Which way messages go on a link, and the address at the server.
#[derive(Clone, Copy, Debug)]
pub enum Role<'a> {
    /// The client sends to this target.
    Sender(&'a str),
    /// It receives from this source.
    Receiver(&'a str),
}

/// Appends `attach`. `is_settled`: messages are sent settled, and have no outcome.
pub fn attach(out: &mut BytesMut, name: &str, role: Role<'_>, is_settled: bool) {
    let (source, target) = match role {
        Role::Sender(target) => (None, Some(target)),
        Role::Receiver(source) => (Some(source), None),
    };
    performative(out, 0, code::ATTACH, |attach| {
        attach.put(Value::String(name)).put(Value::Uint(HANDLE)).put(Value::Bool(source.is_some()));
        attach.put(Value::Ubyte(if is_settled { SENDER_SETTLED } else { SENDER_UNSETTLED })).put(Value::Null);
        attach.write(|out| composite(out, SOURCE, |fields| _ = fields.put_some(source)));
        attach.write(|out| composite(out, TARGET, |fields| _ = fields.put_some(target)));
        attach.put(Value::Null).put(Value::Null).put_some(target.map(|_| 0_u32));
    });
}

/// Appends a receiver's `flow`: it takes `credit` messages behind `delivery_count`.
pub fn give_credit(out: &mut BytesMut, next_incoming_id: u32, delivery_count: u32, credit: u32) {
    performative(out, 0, code::FLOW, |flow| {
        flow.put(Value::Uint(next_incoming_id)).put(WIDE_WINDOW).put(Value::Uint(0)).put(WIDE_WINDOW);
        flow.put(Value::Uint(HANDLE)).put(Value::Uint(delivery_count)).put(Value::Uint(credit));
    });
}

/// Appends a receiver's `disposition` that settles deliveries with the outcome of this descriptor.
pub fn settle(out: &mut BytesMut, first: u32, last: u32, outcome: u64) {
    performative(out, 0, code::DISPOSITION, |disposition| {
        disposition.put(Value::Bool(true)).put(Value::Uint(first)).put(Value::Uint(last)).put(Value::Bool(true));
        disposition.write(|out| composite(out, outcome, |_| ()));
    });
}

/// How far `limit` is ahead of `count`. Both wrap around; a limit that is behind leaves nothing.
#[must_use]
pub fn left(limit: u32, count: u32) -> u32 {
    limit.wrapping_sub(count).cast_signed().max(0).cast_unsigned()
}
