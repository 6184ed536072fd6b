//! The beginning of a connection: the login (section 5.3 of the specification), and what both sides take (section 2.4).

use std::time::Duration;

use bytes::BytesMut;

use crate::encode;
use crate::error::{Condition, Error};
use crate::frame::{self, FrameKind, MIN_MAX_FRAME_SIZE, performative};
use crate::performative::{Open, code, code_of};
use crate::value::{Reader, Value};

/// The descriptor of `sasl-mechanisms`.
const MECHANISMS: u64 = 0x40;
/// The descriptor of `sasl-init`.
pub(crate) const INIT: u64 = 0x41;
/// The descriptor of `sasl-outcome`.
pub(crate) const OUTCOME: u64 = 0x44;
/// The shortest idle time that a client may ask for, as with RabbitMQ.
const MIN_IDLE_TIME: Duration = Duration::from_secs(1);

/// How a login ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum LoginOutcome {
    /// The client is known.
    Ok = 0,
    /// It is not.
    Refused = 1,
}

/// Appends the mechanisms that the server offers.
pub fn offer_mechanisms(out: &mut BytesMut, mechanisms: &[&str]) {
    frame::frame(out, FrameKind::Sasl, 0, |out| {
        encode::composite(out, MECHANISMS, |offer| _ = offer.write(|out| encode::symbols(out, mechanisms)));
    });
}

/// Appends the outcome of a login.
pub fn login_outcome(out: &mut BytesMut, outcome: LoginOutcome) {
    frame::frame(out, FrameKind::Sasl, 0, |out| {
        encode::composite(out, OUTCOME, |fields| _ = fields.put(Value::Ubyte(outcome as u8)));
    });
}

/// A login: the mechanism that the client chose, and its response. `None`: the frame has none.
#[must_use]
pub fn login(body: &[u8]) -> Option<(&str, &[u8])> {
    let Value::Described(described) = Reader::new(body).value().ok()? else { return None };
    let Value::List(fields) = described.value().ok()? else { return None };
    if code_of(described.descriptor(), &["amqp:sasl-init:list"], INIT) != Some(INIT) {
        return None;
    }
    let mut fields = fields.iter().map_while(Result::ok);
    let Some(Value::Symbol(mechanism)) = fields.next() else { return None };
    let response = if let Some(Value::Binary(response)) = fields.next() { response } else { &[] };
    Some((mechanism, response))
}

/// What a connection may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Largest frame that the server takes, in bytes.
    pub max_frame_size: u32,
    /// Highest number of a session.
    pub channel_max: u16,
    /// The server hangs up if it hears nothing for twice as long; zero: never.
    pub idle_time: Duration,
}

/// What a client and the server agreed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Agreed {
    /// Largest frame that the client takes, in bytes.
    pub max_frame_size: u32,
    /// Highest number of a session.
    pub channel_max: u16,
    /// The client wants to hear something at least so often; zero: it does not care.
    pub idle_time: Duration,
}

/// Looks at what a client asks for.
///
/// # Errors
/// It asks for what cannot be.
pub fn agree(open: &Open<'_>, limits: &Limits) -> Result<Agreed, Error> {
    if let Some(size) = open.max_frame_size.filter(|&size| size < MIN_MAX_FRAME_SIZE) {
        let text = format!("max_frame_size ({size}) < minimum maximum frame size ({MIN_MAX_FRAME_SIZE})");
        return Err(Error::new(Condition::FrameSizeTooSmall, text));
    }
    let idle_time = Duration::from_millis(open.idle_time_out_ms.unwrap_or(0).into());
    if !idle_time.is_zero() && idle_time < MIN_IDLE_TIME {
        let (ms, min_ms) = (idle_time.as_millis(), MIN_IDLE_TIME.as_millis());
        let text = format!("idle-time-out ({ms} ms) < minimum idle-time-out ({min_ms} ms)");
        return Err(Error::new(Condition::NotAllowed, text));
    }
    Ok(Agreed {
        max_frame_size: open.max_frame_size.unwrap_or(u32::MAX),
        channel_max: open.channel_max.map_or(limits.channel_max, |max| max.min(limits.channel_max)),
        idle_time,
    })
}

/// Answers `open`. `properties` are what the server says of itself.
pub fn opened(out: &mut BytesMut, container_id: &str, limits: &Limits, channel_max: u16, properties: &[(&str, &str)]) {
    performative(out, 0, code::OPEN, |open| {
        open.put(Value::String(container_id)).put(Value::Null);
        open.put(Value::Uint(limits.max_frame_size)).put(Value::Ushort(channel_max));
        let idle_ms = u32::try_from(limits.idle_time.as_millis()).unwrap_or(u32::MAX);
        open.put_some(Some(idle_ms).filter(|&ms| ms > 0)).put(Value::Null).put(Value::Null);
        // Pairs of links for requests and answers; targets without an address.
        open.write(|out| encode::symbols(out, &["LINK_PAIR_V1_0", "ANONYMOUS-RELAY"])).put(Value::Null);
        open.write(|out| {
            encode::map(out, |map| {
                properties.iter().for_each(|(key, value)| _ = map.entry(Value::Symbol(key), Value::String(value)));
            });
        });
    });
}

/// Appends `close`, perhaps because of an error.
pub fn close(out: &mut BytesMut, error: Option<&Error>) {
    performative(out, 0, code::CLOSE, |close| {
        if let Some(error) = error {
            close.write(|out| error.encode(out));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::Items;

    const LIMITS: Limits = Limits { max_frame_size: 131_072, channel_max: 63, idle_time: Duration::from_secs(30) };

    fn open() -> Open<'static> {
        Open {
            container_id: "c",
            hostname: None,
            max_frame_size: None,
            channel_max: None,
            idle_time_out_ms: None,
            properties: Items::default(),
        }
    }

    #[test]
    fn the_lower_limit_counts_and_nonsense_is_refused() {
        let agreed = agree(&open(), &LIMITS).expect("defaults are fine");
        assert_eq!((agreed.max_frame_size, agreed.channel_max, agreed.idle_time), (u32::MAX, 63, Duration::ZERO));
        let few = Open { channel_max: Some(3), max_frame_size: Some(512), idle_time_out_ms: Some(1000), ..open() };
        let agreed = agree(&few, &LIMITS).expect("little is fine");
        assert_eq!((agreed.max_frame_size, agreed.channel_max, agreed.idle_time.as_millis()), (512, 3, 1000));
        let small = agree(&Open { max_frame_size: Some(511), ..open() }, &LIMITS).expect_err("too small");
        assert_eq!(small.condition, Condition::FrameSizeTooSmall);
        let short = agree(&Open { idle_time_out_ms: Some(999), ..open() }, &LIMITS).expect_err("too short");
        assert_eq!(short.description, "idle-time-out (999 ms) < minimum idle-time-out (1000 ms)");
    }

    #[test]
    fn a_login_is_a_mechanism_and_a_response() {
        let mut body = BytesMut::new();
        encode::composite(&mut body, INIT, |init| _ = init.put(Value::Symbol("PLAIN")).put(Value::Binary(b"\0u\0p")));
        assert_eq!(login(&body), Some(("PLAIN", &b"\0u\0p"[..])));
        let mut body = BytesMut::new();
        encode::composite(&mut body, INIT, |init| _ = init.put(Value::Symbol("EXTERNAL")));
        assert_eq!(login(&body), Some(("EXTERNAL", &b""[..])));
        assert_eq!(login(b"\0\x53\x10\x45"), None);
    }
}
