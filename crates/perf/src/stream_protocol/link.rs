//! From the first command to an open connection, and what is asked on it.

use bytes::Buf as _;
use stream_protocol::answer::Answer;
use stream_protocol::client::pairs_of;
use stream_protocol::read::Reader;
use stream_protocol::request::{Call, Request};
use stream_protocol::{Code, Key};

use super::{in_words, malformed, next};
use crate::error::Error;
use crate::link::{ANSWER_TIMEOUT, Link, LinkOptions};
use crate::uri::Uri;

/// The offsets of what is in a stream.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extent {
    pub(super) first: u64,
    /// That of the last message, or with older brokers of the last chunk.
    pub(super) last: u64,
}

impl Link {
    /// Connects, logs in and opens the virtual host.
    ///
    /// # Errors
    /// Everything of [`Error`]; nobody listening only after the connect timeout.
    pub(super) async fn open_stream(uri: &Uri, options: &LinkOptions) -> Result<Self, Error> {
        let mut link = Self::connect(uri, options).await?;
        let properties = pairs_of(&[("product", "warrenmq perf"), ("connection_name", "warrenmq perf")]);
        let properties = Reader::new(&properties).pairs().map_err(malformed)?;
        link.must(Call::PeerProperties(properties)).await?;
        link.must(Call::SaslHandshake).await?;
        let response = format!("\0{}\0{}", uri.user, uri.password);
        link.must(Call::SaslAuthenticate { mechanism: "PLAIN", response: response.as_bytes() }).await?;
        let theirs = link.wait_for(|said| match said {
            Answer::Tune { frame_max, .. } => Some(frame_max),
            _ => None,
        });
        // 0 is no limit.
        let limits = [theirs.await?, options.frame_max].into_iter().filter(|limit| *limit > 0);
        let frame_max = limits.min().unwrap_or(0);
        link.frame_max = if frame_max == 0 { u32::MAX } else { frame_max };
        Request::Tune { frame_max, heartbeat_secs: 0 }.encode(&mut link.output);
        link.must(Call::Open { vhost: &uri.vhost }).await?;
        Ok(link)
    }

    /// Closes the connection in order.
    pub(super) async fn close_stream(mut self) -> Result<(), Error> {
        match self.ask(Call::Close { code: Code::Ok as u16, reason: "done" }).await {
            Ok(_) | Err(Error::Hangup) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Makes a stream, if it is not there.
    pub(super) async fn create_stream(&mut self, stream: &str, arguments: &[(String, String)]) -> Result<(), Error> {
        let arguments: Vec<_> = arguments.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
        let arguments = pairs_of(&arguments);
        let arguments = Reader::new(&arguments).pairs().map_err(malformed)?;
        match self.ask(Call::Create { stream, arguments }).await?.0 {
            Ok(Code::Ok | Code::StreamExists) => Ok(()),
            code => Err(Error::Ended(format!("cannot create the stream: {}", in_words(code)))),
        }
    }

    /// Where a stream begins and ends; `None`: it is empty.
    pub(super) async fn extent(&mut self, stream: &str) -> Result<Option<Extent>, Error> {
        let fields = self.must(Call::StreamStats { stream }).await?;
        let mut fields = Reader::new(&fields);
        let (mut first, mut last) = (-1, -1);
        for _ in 0..fields.u32().map_err(malformed)? {
            let (name, number) = (fields.string().map_err(malformed)?, fields.i64().map_err(malformed)?);
            match name {
                "first_chunk_id" => first = number,
                "committed_chunk_id" | "committed_offset" => last = last.max(number),
                _ => {}
            }
        }
        Ok(u64::try_from(first).ok().zip(u64::try_from(last).ok()).map(|(first, last)| Extent { first, last }))
    }

    /// Sends a command that has to be carried out. Returns what else is said.
    pub(super) async fn must(&mut self, call: Call<'_>) -> Result<Vec<u8>, Error> {
        let name = call.key().name();
        match self.ask(call).await? {
            (Ok(Code::Ok), fields) => Ok(fields),
            (code, _) => Err(Error::Ended(format!("{name}: {}", in_words(code)))),
        }
    }

    /// Sends a command: what becomes of it, and what else is said.
    async fn ask(&mut self, call: Call<'_>) -> Result<(Result<Code, u16>, Vec<u8>), Error> {
        let asked: Key = call.key();
        Request::Call(0, call).encode(&mut self.output);
        self.wait_for(|said| match said {
            Answer::Response { key, code, fields, .. } if key == asked => Some((code, fields.rest().to_vec())),
            _ => None,
        })
        .await
    }

    /// Sends what is to be sent, and waits for something. What comes before it is passed over.
    async fn wait_for<T>(&mut self, take: impl Fn(Answer<'_>) -> Option<T>) -> Result<T, Error> {
        self.flush().await?;
        let wait = async {
            loop {
                let mut consumed = 0;
                let taken = next(&self.input, &mut consumed)?.and_then(&take);
                self.input.advance(consumed);
                match taken {
                    Some(taken) => return Ok(taken),
                    None if consumed == 0 => self.more().await?,
                    None => {}
                }
            }
        };
        tokio::time::timeout(ANSWER_TIMEOUT, wait).await.map_err(|_| Error::Timeout(ANSWER_TIMEOUT.as_secs()))?
    }
}
