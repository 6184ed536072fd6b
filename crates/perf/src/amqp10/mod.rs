//! The load in AMQP 1.0 (`--protocol amqp10`): queues and exchange are declared in 0-9-1, and messages go over links.
//!
//! `link` logs in and begins the session of a connection. What a publisher and a consumer do is the same in both protocols; [`Sender`] and [`Receiver`] are how they say it.

mod link;
mod receiver;
mod sender;

pub(crate) use receiver::{Came, Receiver};
pub(crate) use sender::{Outcomes, Sender};

use amqp10::Fault;
use amqp10::client::reason;
use amqp10::frame::{FrameDecoder, FrameKind};
use amqp10::performative::Performative;

use crate::error::Error;

/// Takes the next performative and its payload from the front of the input.
///
/// # Errors
/// What is malformed, and the end of link, session or connection.
fn next<'a>(input: &'a [u8], consumed: &mut usize) -> Result<Option<(Performative<'a>, &'a [u8])>, Error> {
    let decoder = FrameDecoder { kind: FrameKind::Amqp, max_frame_size: u32::MAX };
    while let Some((frame, bytes)) =
        decoder.decode(&input[*consumed..]).map_err(|error| Error::Protocol(error.to_string()))?
    {
        *consumed += bytes;
        if frame.body.is_empty() {
            continue;
        }
        let decoded = Performative::decode(frame.body);
        let (performative, payload) = decoded.map_err(|fault: Fault| Error::Protocol(format!("{fault:?}")))?;
        if let Performative::Detach(_) | Performative::End | Performative::Close = performative {
            return Err(Error::Ended(reason(frame.body).unwrap_or_else(|| "no reason given".to_owned())));
        }
        return Ok(Some((performative, payload)));
    }
    Ok(None)
}
