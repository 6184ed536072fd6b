//! The load over RabbitMQ's stream protocol (`warrenmq perf stream`): publishers of one stream, and consumers that each read all of it.
//!
//! `link` logs in and asks what is there. What a publisher and a consumer do is the same as over AMQP: [`Entries`] and [`Subscription`] are how they say it.

mod entries;
mod link;
mod options;
mod run;
mod subscription;

pub(crate) use entries::Entries;
pub(crate) use options::StreamArgs;
pub(crate) use run::run;
pub(crate) use subscription::{Came, Subscription};

use stream_protocol::answer::Answer;
use stream_protocol::client::answer;
use stream_protocol::{Code, FrameDecoder, Malformed};

use crate::error::Error;

/// The number of a connection's only publisher, and of its only subscription.
const NUMBER: u8 = 0;

/// The next frame of the input, if it is there as a whole.
///
/// # Errors
/// The broker has ended something, or sends what makes no sense.
fn next<'a>(input: &'a [u8], consumed: &mut usize) -> Result<Option<Answer<'a>>, Error> {
    let decoded = FrameDecoder { frame_max: 0 }.decode(&input[*consumed..]);
    let Some((frame, bytes)) = decoded.map_err(|error| Error::Protocol(error.to_string()))? else { return Ok(None) };
    *consumed += bytes;
    match answer(frame).map_err(malformed)? {
        Answer::Close { code, reason } => Err(Error::Ended(format!("{}: {reason}", in_words(code)))),
        Answer::MetadataUpdate { stream } => {
            Err(Error::Ended(format!("stream {stream} was deleted or is unavailable")))
        }
        Answer::PublishError { id, code, .. } => {
            Err(Error::Ended(format!("message {id} was rejected: {}", in_words(code))))
        }
        said => Ok(Some(said)),
    }
}

fn malformed(error: Malformed) -> Error {
    Error::Protocol(error.to_string())
}

fn in_words(code: Result<Code, u16>) -> String {
    code.map_or_else(|number| format!("code {number}"), |code| code.text().to_owned())
}
