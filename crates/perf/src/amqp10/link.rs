//! From the first eight bytes to a session.

use amqp10::client;
use amqp10::frame::{AMQP_HEADER, FrameDecoder, FrameKind, SASL_HEADER, performative};
use amqp10::performative::code;
use amqp10::value::{Reader, Value};
use bytes::Buf as _;

use super::reason;
use crate::error::Error;
use crate::link::{Link, LinkOptions};
use crate::uri::Uri;

impl Link {
    /// Connects, logs in, opens the virtual host and begins a session.
    ///
    /// # Errors
    /// Everything of [`Error`]; nobody listening only after the connect timeout.
    pub(crate) async fn open_amqp10(uri: &Uri, options: &LinkOptions) -> Result<Self, Error> {
        let mut link = Self::connect(uri, options).await?;
        link.is_amqp10 = true;
        link.greet(SASL_HEADER).await?;
        let response = format!("\0{}\0{}", uri.user, uri.password);
        client::log_in(&mut link.output, "PLAIN", response.as_bytes());
        link.flush().await?;
        while !link.take_frame(FrameKind::Sasl, is_let_in).await?? {}
        link.greet(AMQP_HEADER).await?;
        let vhost = format!("vhost:{}", uri.vhost);
        performative(&mut link.output, 0, code::OPEN, |open| {
            open.put(Value::String("warrenmq perf")).put(Value::String(&vhost));
            open.put_some((options.frame_max > 0).then_some(options.frame_max)).put(Value::Ushort(0));
        });
        client::begin(&mut link.output);
        link.flush().await?;
        link.frame_max = link.take_frame(FrameKind::Amqp, largest_frame).await??;
        link.take_frame(FrameKind::Amqp, |body| expect(body, code::BEGIN)).await??;
        Ok(link)
    }

    /// Closes the connection in order.
    pub(crate) async fn close_amqp10(mut self) -> Result<(), Error> {
        performative(&mut self.output, 0, code::CLOSE, |_| ());
        self.flush().await?;
        // Deliveries may be under way; only the answer counts.
        loop {
            match self.take_frame(FrameKind::Amqp, |body| expect(body, code::CLOSE).is_ok()).await {
                Ok(true) | Err(Error::Hangup) => return Ok(()),
                Ok(false) => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn greet(&mut self, header: [u8; 8]) -> Result<(), Error> {
        self.output.extend_from_slice(&header);
        self.flush().await?;
        while self.input.len() < header.len() {
            self.more().await?;
        }
        if !self.input.starts_with(&header) {
            return Err(Error::Protocol("the broker does not support AMQP 1.0".to_owned()));
        }
        self.input.advance(header.len());
        Ok(())
    }

    async fn take_frame<T>(&mut self, kind: FrameKind, take: impl FnOnce(&[u8]) -> T) -> Result<T, Error> {
        let decoder = FrameDecoder { kind, max_frame_size: u32::MAX };
        loop {
            let decoded = decoder.decode(&self.input).map_err(|error| Error::Protocol(error.to_string()))?;
            if let Some((frame, bytes)) = decoded {
                let taken = take(frame.body);
                self.input.advance(bytes);
                return Ok(taken);
            }
            self.more().await?;
        }
    }
}

/// Whether this says that the login was good. Before that the mechanisms are told.
fn is_let_in(body: &[u8]) -> Result<bool, Error> {
    match client::is_let_in(body) {
        Some(false) => Err(Error::Ended("authentication failed".to_owned())),
        outcome => Ok(outcome.is_some()),
    }
}

fn expect(body: &[u8], code: u64) -> Result<(), Error> {
    match Reader::new(body).value() {
        Ok(Value::Described(said)) if said.descriptor() == Value::Ulong(code) => Ok(()),
        _ => Err(Error::Ended(reason(body).unwrap_or_else(|| "unexpected response".to_owned()))),
    }
}

fn largest_frame(body: &[u8]) -> Result<u32, Error> {
    expect(body, code::OPEN)?;
    let Ok(Value::Described(open)) = Reader::new(body).value() else { return Ok(u32::MAX) };
    let Ok(Value::List(fields)) = open.value() else { return Ok(u32::MAX) };
    Ok(match fields.iter().nth(2) {
        Some(Ok(Value::Uint(size))) => size,
        _ => u32::MAX,
    })
}
