//! A connection to a broker: socket, handshake, calls one at a time. What runs under load is in [`crate::drive`].

use std::io;
use std::time::Duration;

use amqp::client::{self, Handshake, INITIAL_FRAME_BYTES, Login, Mechanism};
use amqp::methods::{AMQPClass, channel, connection};
use amqp::{FrameDecoder, encode};
use bytes::{Buf as _, BytesMut};
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::error::Error;
use crate::stream::Stream;
use crate::uri::Uri;
use crate::wire::Incoming;

/// Free room before each read, in bytes: a read takes hundreds of small messages at once.
pub(crate) const READ_BYTES: usize = 128 * 1024;
/// How long a broker may take for an answer: 10,000 declares at once take RabbitMQ a while.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// Between two attempts to connect while the broker starts.
const RETRY_EVERY: Duration = Duration::from_millis(20);

/// How to connect.
#[derive(Clone, Debug)]
pub(crate) struct LinkOptions {
    /// Heartbeat to ask for, in seconds; 0 for none.
    pub(crate) heartbeat_s: u16,
    /// Largest frame to agree to, in bytes; 0 for what the broker proposes.
    pub(crate) frame_max: u32,
    /// How long to try again while nobody listens.
    pub(crate) connect_timeout: Duration,
}

/// An open connection.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) stream: Stream,
    pub(crate) input: BytesMut,
    pub(crate) output: BytesMut,
    pub(crate) decoder: FrameDecoder,
    /// Largest frame in bytes, as agreed.
    pub(crate) frame_max: u32,
    /// Heartbeat as agreed, if any.
    pub(crate) heartbeat: Option<Duration>,
    /// It speaks AMQP 1.0.
    pub(crate) is_amqp10: bool,
}

impl Link {
    /// Connects, logs in and opens the virtual host.
    ///
    /// # Errors
    /// Everything of [`Error`]; nobody listening only after the connect timeout.
    pub(crate) async fn open(uri: &Uri, options: &LinkOptions) -> Result<Self, Error> {
        let mut link = Self::connect(uri, options).await?;
        link.handshake(uri, options).await?;
        Ok(link)
    }

    /// Connects, and says nothing yet.
    pub(crate) async fn connect(uri: &Uri, options: &LinkOptions) -> Result<Self, Error> {
        let deadline = Instant::now() + options.connect_timeout;
        let stream = loop {
            match TcpStream::connect((uri.host.as_str(), uri.port)).await {
                Ok(stream) => break stream,
                Err(error) if Instant::now() >= deadline => {
                    let Uri { host, port, .. } = uri;
                    let text = format!(
                        "cannot connect to port {port} of {host}: {error}. Start a broker there, or specify another \
                         with --uri"
                    );
                    return Err(std::io::Error::new(error.kind(), text).into());
                }
                Err(_) => tokio::time::sleep(RETRY_EVERY).await,
            }
        };
        stream.set_nodelay(true)?;
        let stream = if uri.has_tls { Stream::with_tls(stream, &uri.host)? } else { Stream::plain(stream) };
        Ok(Self {
            stream,
            input: BytesMut::new(),
            output: BytesMut::new(),
            decoder: FrameDecoder::new(0),
            frame_max: 0,
            heartbeat: None,
            is_amqp10: false,
        })
    }

    async fn handshake(&mut self, uri: &Uri, options: &LinkOptions) -> Result<(), Error> {
        let login = Login {
            user: &uri.user,
            password: &uri.password,
            mechanisms: &[Mechanism::Plain],
            vhost: &uri.vhost,
            properties: client::properties("warrenmq perf", &[]),
            heartbeat_s: options.heartbeat_s,
            frame_max: options.frame_max,
            default_frame_max: READ_BYTES as u32,
        };
        self.decoder.set_frame_max(INITIAL_FRAME_BYTES);
        let mut handshake = Handshake::begin(&mut self.output);
        while !handshake.handle(&login, &self.answer(0).await?, &mut self.output)? {}
        self.frame_max = handshake.frame_max;
        self.decoder.set_frame_max(self.frame_max);
        self.heartbeat = (options.heartbeat_s > 0).then(|| Duration::from_secs(options.heartbeat_s.into()));
        Ok(())
    }

    /// Opens a channel.
    pub(crate) async fn open_channel(&mut self, channel: u16) -> Result<(), Error> {
        self.call(channel, channel::AMQPMethod::Open(channel::Open {}).into_class()).await.map(drop)
    }

    /// Closes the connection in order: what was sent before is worked off by the broker.
    pub(crate) async fn close(mut self) -> Result<(), Error> {
        if self.is_amqp10 {
            return self.close_amqp10().await;
        }
        encode::method(&mut self.output, 0, &client::close());
        self.flush().await?;
        // Deliveries may be under way; only the answer counts.
        loop {
            match self.next_method().await {
                Ok((0, AMQPClass::Connection(connection::AMQPMethod::CloseOk(_)))) | Err(Error::Hangup) => {
                    return Ok(());
                }
                Ok(_) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends a method and waits for the next one on its channel.
    ///
    /// # Errors
    /// [`Error::Refused`] when the broker closes the channel or the connection in answer.
    pub(crate) async fn call(&mut self, channel: u16, method: AMQPClass) -> Result<AMQPClass, Error> {
        encode::method(&mut self.output, channel, &method);
        self.answer(channel).await
    }

    pub(crate) async fn flush(&mut self) -> Result<(), Error> {
        while !self.is_written() {
            if !self.write()? {
                self.stream.ready(Interest::WRITABLE).await?;
            }
        }
        Ok(())
    }

    /// Flushes the output and waits for the next method on a channel.
    async fn answer(&mut self, channel: u16) -> Result<AMQPClass, Error> {
        self.flush().await?;
        let wait = async {
            loop {
                let (on, method) = self.next_method().await?;
                check_close(&method)?;
                if on == channel && !is_notice(&method) {
                    return Ok(method);
                }
            }
        };
        tokio::time::timeout(ANSWER_TIMEOUT, wait).await.map_err(|_| Error::Timeout(ANSWER_TIMEOUT.as_secs()))?
    }

    /// The next method that is not sent per message; what comes before it is passed over.
    async fn next_method(&mut self) -> Result<(u16, AMQPClass), Error> {
        loop {
            while let Some((frame, bytes)) = self.decoder.decode(&self.input).map_err(protocol)? {
                let channel = frame.channel;
                let incoming = Incoming::decode(&frame)?;
                if let Incoming::Other(method) = incoming {
                    self.input.advance(bytes);
                    return Ok((channel, *method));
                }
                self.input.advance(bytes);
            }
            self.stream.ready(Interest::READABLE).await?;
            self.read()?;
        }
    }

    /// Waits until more has come.
    pub(crate) async fn more(&mut self) -> Result<(), Error> {
        while !self.read()? {
            self.stream.ready(Interest::READABLE).await?;
        }
        Ok(())
    }

    /// Reads once, without waiting. `false` if nothing is there.
    pub(crate) fn read(&mut self) -> Result<bool, Error> {
        // A frame is at most `frame_max` and 8 bytes of tolerance, so the buffer stays below that and one read.
        self.input.reserve(READ_BYTES);
        match self.stream.try_read_buf(&mut self.input) {
            Ok(0) => Err(Error::Hangup),
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Err(Error::Hangup),
            Err(error) => Err(error.into()),
        }
    }

    /// Whether nothing waits for room in the socket.
    pub(crate) fn is_written(&self) -> bool {
        self.output.is_empty() && self.stream.is_flushed()
    }

    /// Writes once, without waiting. `false` if the socket is full.
    pub(crate) fn write(&mut self) -> Result<bool, Error> {
        match self.stream.try_write(&self.output) {
            Ok(written) => {
                self.output.advance(written);
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

/// The short way from a method to what the encoder takes.
pub(crate) trait IntoClass {
    fn into_class(self) -> AMQPClass;
}

macro_rules! into_class {
    ($($module:ident $class:ident),*) => {$(
        impl IntoClass for amqp::methods::$module::AMQPMethod {
            fn into_class(self) -> AMQPClass {
                AMQPClass::$class(self)
            }
        }
    )*};
}

into_class! { channel Channel, exchange Exchange, queue Queue, basic Basic, confirm Confirm }

/// Returns an error if the method closes a channel or the connection.
pub(crate) fn check_close(method: &AMQPClass) -> Result<(), Error> {
    client::close_reason(method).map_or(Ok(()), |(code, text)| Err(Error::Refused { code, text }))
}

fn is_notice(method: &AMQPClass) -> bool {
    use connection::AMQPMethod::{Blocked, Unblocked};
    matches!(method, AMQPClass::Connection(Blocked(_) | Unblocked(_)))
}

pub(crate) fn protocol(exception: amqp::Exception) -> Error {
    Error::Protocol(exception.to_string())
}
