//! A connection to a broker, as a client has it: the login, calls one at a time, and under load frames as they come.
//!
//! Who moves messages looks at [`Client::input`] and appends to [`Client::output`]: a body is copied once, from the one buffer to the other. Everything is done
//! on one channel.

use std::collections::BTreeSet;
use std::future::{Future as _, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use amqp::client::{self, Handshake, INITIAL_FRAME_BYTES, Login, MAX_FRAME_BYTES};
use amqp::methods::{AMQPClass, basic, channel, connection};
use amqp::{AMQPValue, DecodeError, FieldTable, FrameDecoder, FrameKind, Method, MethodId, Name, encode};
use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWrite as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::error::Error;
use crate::host::{LocalStream, Network, Stream};
use crate::spool::SpooledPrefix;
use crate::uri::{Remote, Uri};

/// The channel on which all is done.
pub(crate) const CHANNEL: u16 = 1;
/// Free room before each read, in bytes: a read takes more than a hundred small messages at once.
const READ_BYTES: usize = 256 * 1024;
/// The timeout of a method call. A queue may have to elect a leader first.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of a graceful close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a broker may take to cancel consumers and requeue their messages before the connection is closed.
const REQUEUE_TIMEOUT: Duration = Duration::from_secs(3);
/// The reply code with which older RabbitMQ releases reject `basic.nack` for a stream.
const NOT_IMPLEMENTED: u16 = 540;

/// How both sides know that the other is alive.
#[derive(Clone, Copy)]
pub(crate) struct Heartbeats {
    /// One is sent after so long without anything else.
    pub(crate) every: Duration,
    /// A broker that says nothing for longer is gone.
    pub(crate) silence: Duration,
    pub(crate) encode: fn(&mut BytesMut),
}

/// An open connection with an open channel.
pub(crate) struct Client {
    stream: Box<dyn Stream>,
    /// Received bytes that are not handled yet.
    pub(crate) input: BytesMut,
    /// The input of a client that is not read, after `spooled_input`. `input` is empty meanwhile, and the next read restores it.
    paused_input: BytesMut,
    spooled_input: SpooledPrefix,
    /// The unwritten bytes after `spooled`. The buffer is freed when they are written.
    pub(crate) output: BytesMut,
    spooled: SpooledPrefix,
    pub(crate) decoder: FrameDecoder,
    /// Largest frame in bytes, as agreed.
    pub(crate) frame_max: u32,
    /// Channels that the broker allows.
    pub(crate) channel_max: u16,
    /// The broker takes no messages now: it is short of memory or disk.
    pub(crate) is_blocked: bool,
    /// The URI that led here, without secrets.
    pub(crate) uri: String,
    /// The virtual host.
    pub(crate) vhost: String,
    /// The name of the broker's cluster, if it says it.
    pub(crate) cluster_name: Option<String>,
    pub(crate) heartbeats: Option<Heartbeats>,
    last_read: Instant,
    last_write: Instant,
    timer: Pin<Box<Sleep>>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Client({})", self.uri)
    }
}

impl Client {
    /// Connects to the first of these brokers that lets the client in. `name` is what its listings show.
    ///
    /// # Errors
    /// None does: the reason of each.
    pub(crate) async fn open_any(network: &dyn Network, uris: &[Uri], name: &str) -> Result<Self, Error> {
        first_that_opens(uris, |uri| Self::open(network, uri, name)).await
    }

    /// Connects, logs in, opens the virtual host and a channel.
    ///
    /// # Errors
    /// Everything of [`Error`].
    pub(crate) async fn open(network: &dyn Network, uri: &Uri, name: &str) -> Result<Self, Error> {
        let opening = async {
            let mut client = match &uri.remote {
                None => {
                    let LocalStream { stream, frame_max } = network.connect(uri, name).await?;
                    let mut client = Self::new(network, stream, uri, frame_max);
                    client.cluster_name = Some(network.cluster_name());
                    client
                }
                Some(remote) => {
                    let stream = reach(remote, &network.tls_defaults().amqp091).await?;
                    let mut client = Self::new(network, stream, uri, INITIAL_FRAME_BYTES);
                    client.log_in(uri, name).await?;
                    client
                }
            };
            // A header frame cannot be split, and dead-lettering or a protocol conversion can make it larger than `frame_max`.
            client.decoder.set_frame_max(client.frame_max.max(MAX_FRAME_BYTES));
            client.open_channel().await?;
            Ok(client)
        };
        timeout(uri.connect_timeout, opening).await.map_err(|_| Error::Timeout(uri.connect_timeout))?
    }

    pub(crate) fn new(network: &dyn Network, stream: Box<dyn Stream>, uri: &Uri, frame_max: u32) -> Self {
        let now = Instant::now();
        Self {
            stream,
            input: BytesMut::new(),
            paused_input: BytesMut::new(),
            spooled_input: SpooledPrefix::new(network.spool()),
            output: BytesMut::new(),
            spooled: SpooledPrefix::new(network.spool()),
            decoder: FrameDecoder::new(frame_max),
            frame_max,
            channel_max: u16::MAX,
            is_blocked: false,
            uri: uri.to_string(),
            vhost: uri.vhost.clone(),
            cluster_name: None,
            heartbeats: None,
            last_read: now,
            last_write: now,
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
        }
    }

    async fn log_in(&mut self, uri: &Uri, name: &str) -> Result<(), Error> {
        let (user, password) = uri.credentials();
        let login = Login {
            user,
            password,
            mechanisms: &uri.mechanisms,
            vhost: &uri.vhost,
            properties: client_properties(name),
            heartbeat_s: uri.heartbeat_s,
            frame_max: uri.frame_max,
            default_frame_max: MAX_FRAME_BYTES,
        };
        let mut handshake = Handshake::begin(&mut self.output);
        while !handshake.handle(&login, &self.answer(0).await?, &mut self.output)? {}
        (self.frame_max, self.channel_max) = (handshake.frame_max, handshake.channel_max);
        self.cluster_name = handshake.cluster_name;
        let interval = Duration::from_secs(uri.heartbeat_s.into());
        let heartbeats = Heartbeats { every: interval / 4, silence: interval * 2, encode: encode::heartbeat };
        self.heartbeats = (uri.heartbeat_s > 0).then_some(heartbeats);
        Ok(())
    }

    /// Opens the channel: at the beginning, and when the broker has closed it.
    pub(crate) async fn open_channel(&mut self) -> Result<(), Error> {
        self.call(CHANNEL, &AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {}))).await.map(drop)
    }

    /// Appends a method to what is to go.
    pub(crate) fn send(&mut self, channel: u16, method: &AMQPClass) {
        encode::method(&mut self.output, channel, method);
    }

    /// Sends a method and waits for the next one on its channel.
    ///
    /// # Errors
    /// [`Error::Refused`] when the broker closes the channel or the connection in answer. The channel can be opened again then.
    pub(crate) async fn call(&mut self, channel: u16, method: &AMQPClass) -> Result<AMQPClass, Error> {
        self.send(channel, method);
        self.answer(channel).await
    }

    /// The next method on a channel. Those on others are passed over.
    ///
    /// # Errors
    /// As [`Self::call`].
    pub(crate) async fn answer(&mut self, channel: u16) -> Result<AMQPClass, Error> {
        let wait = async {
            loop {
                let (on, method) = self.next_method().await?;
                if let AMQPClass::Channel(channel::AMQPMethod::Close(_)) = method {
                    self.send(on, &AMQPClass::Channel(channel::AMQPMethod::CloseOk(channel::CloseOk {})));
                }
                check_close(&method)?;
                self.notice(&method);
                if on == channel {
                    return Ok(method);
                }
            }
        };
        timeout(REPLY_TIMEOUT, wait).await.map_err(|_| Error::Timeout(REPLY_TIMEOUT))?
    }

    /// Notes what the broker says of itself.
    pub(crate) fn notice(&mut self, method: &AMQPClass) {
        use connection::AMQPMethod::{Blocked, Unblocked};
        match method {
            AMQPClass::Connection(Blocked(_)) => self.is_blocked = true,
            AMQPClass::Connection(Unblocked(_)) => self.is_blocked = false,
            _ => {}
        }
    }

    /// The next method; content is passed over.
    async fn next_method(&mut self) -> Result<(u16, AMQPClass), Error> {
        loop {
            while let Some((frame, bytes)) = self.decoder.decode(&self.input)? {
                let (kind, channel) = (frame.kind, frame.channel);
                let method = if kind == FrameKind::Method { decode(frame.payload)? } else { None };
                self.input.advance(bytes);
                if let Some(method) = method {
                    return Ok((channel, method));
                }
            }
            self.read_more().await?;
        }
    }

    /// Waits for more input.
    ///
    /// # Errors
    /// The end of the connection.
    pub(crate) async fn read_more(&mut self) -> Result<(), Error> {
        poll_fn(|context| {
            // What is to go goes while the answer is waited for.
            if let Poll::Ready(Err(error)) = self.poll_write(context) {
                return Poll::Ready(Err(error));
            }
            self.poll_read(context)
        })
        .await
    }

    /// Reads once.
    ///
    /// # Errors
    /// The end of the connection.
    pub(crate) fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        if self.spooled_input.len_with(&self.paused_input) > 0 {
            self.input = self.spooled_input.take_with(&mut self.paused_input)?;
            return Poll::Ready(Ok(()));
        }
        // A frame is at most the decoder's limit and 8 bytes of tolerance, so the buffer stays below that and one read.
        self.input.reserve(READ_BYTES);
        let polled = pin!(self.stream.read_buf(&mut self.input)).poll(context);
        if polled.is_pending() && self.input.is_empty() {
            // A waiting client keeps no read buffer, because a node can run thousands of them.
            self.input = BytesMut::new();
        }
        let read = std::task::ready!(polled);
        self.last_read = Instant::now();
        Poll::Ready(match read {
            Ok(0) => Err(Error::Hangup),
            Ok(_) => Ok(()),
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => Err(Error::Hangup),
            Err(error) => Err(error.into()),
        })
    }

    /// The number of unwritten bytes, in memory and on disk.
    pub(crate) fn unwritten_bytes(&self) -> usize {
        self.spooled.len_with(&self.output)
    }

    /// Writes as long as there is something and room for it. Ready when all is gone.
    ///
    /// # Errors
    /// The end of the connection.
    pub(crate) fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        while self.unwritten_bytes() > 0 {
            match Pin::new(&mut self.stream).poll_write(context, self.spooled.front(&self.output)?)? {
                Poll::Ready(0) => return Poll::Ready(Err(Error::Hangup)),
                Poll::Ready(written) => self.spooled.advance(&mut self.output, written),
                Poll::Pending => {
                    self.spooled.poll_stalled(context, &mut self.output);
                    return Poll::Pending;
                }
            }
            self.last_write = Instant::now();
        }
        self.output = BytesMut::new();
        Pin::new(&mut self.stream).poll_flush(context).map_err(Error::from)
    }

    /// Sends a heartbeat when one is due, and detects a silent broker. Without `is_read`, silence does not count, and the unhandled input
    /// can move to disk until the next read.
    ///
    /// # Errors
    /// [`Error::Silence`]
    pub(crate) fn poll_tick(&mut self, context: &mut Context<'_>, is_read: bool) -> Result<(), Error> {
        if !is_read {
            self.paused_input.extend_from_slice(&std::mem::take(&mut self.input));
            self.spooled_input.poll_stalled(context, &mut self.paused_input);
        }
        let Some(Heartbeats { every, silence, encode }) = self.heartbeats else { return Ok(()) };
        while self.timer.as_mut().poll(context).is_ready() {
            let now = Instant::now();
            if !is_read {
                self.last_read = now;
            }
            if now.duration_since(self.last_read) > silence {
                return Err(Error::Silence);
            }
            if self.unwritten_bytes() == 0 && now.duration_since(self.last_write) >= every {
                encode(&mut self.output);
            }
            self.timer.as_mut().reset(now + every);
        }
        Ok(())
    }

    /// Cancels the consumer on each channel, requeues all unacknowledged messages, and closes the connection.
    ///
    /// A quorum queue counts a closed channel as a failed delivery of each unacknowledged message, and drops a message that exceeds the
    /// delivery limit. WarrenMQ and RabbitMQ 4.3 do not count `basic.nack`.
    ///
    /// # Errors
    /// As [`Self::close`].
    pub(crate) async fn requeue_and_close(mut self, channels: &[u16], consumer_tag: &Name) -> Result<(), Error> {
        let requeue = async {
            // A consumer that is still active would receive the requeued messages again.
            let cancel = basic::Cancel { consumer_tag: consumer_tag.to_short(), nowait: false };
            let cancel = AMQPClass::Basic(basic::AMQPMethod::Cancel(cancel));
            channels.iter().for_each(|&number| self.send(number, &cancel));
            let (mut open, mut consuming) = (channels.len(), BTreeSet::from_iter(channels));
            while open > 0 {
                match self.next_method().await? {
                    (number, AMQPClass::Basic(basic::AMQPMethod::CancelOk(_))) if consuming.remove(&number) => {
                        encode::nack(&mut self.output, number, 0, true, true);
                        self.send(number, &channel_close());
                    }
                    (number, AMQPClass::Channel(channel::AMQPMethod::Close(_) | channel::AMQPMethod::CloseOk(_))) => {
                        open -= usize::from(channels.contains(&number));
                    }
                    (_, method) => check_close(&method)?,
                }
            }
            Ok(())
        };
        match timeout(REQUEUE_TIMEOUT, requeue).await {
            // The broker has processed the earlier acknowledgements, and is closing the connection.
            Ok(Err(Error::Refused { code: NOT_IMPLEMENTED, .. })) => Ok(()),
            Ok(Err(error)) => Err(error),
            Ok(Ok(())) | Err(_) => self.close().await,
        }
    }

    /// Closes the connection in order: what was sent before is worked off by the broker.
    ///
    /// # Errors
    /// The broker does not say that it has.
    pub(crate) async fn close(mut self) -> Result<(), Error> {
        self.send(0, &client::close());
        let closed = async {
            // Deliveries may be under way; only the answer counts.
            loop {
                if let (0, AMQPClass::Connection(connection::AMQPMethod::CloseOk(_))) = self.next_method().await? {
                    return Ok(());
                }
            }
        };
        timeout(CLOSE_TIMEOUT, closed).await.map_err(|_| Error::Timeout(CLOSE_TIMEOUT))?
    }
}

/// What comes of the first URI that can be opened.
///
/// # Errors
/// None can: the reason of each.
pub(crate) async fn first_that_opens<'a, T, F: Future<Output = Result<T, Error>>>(
    uris: &'a [Uri],
    open: impl Fn(&'a Uri) -> F,
) -> Result<T, Error> {
    let mut reasons = Vec::new();
    for uri in uris {
        match open(uri).await {
            Ok(opened) => return Ok(opened),
            Err(error) if uris.len() == 1 => return Err(error),
            Err(error) => reasons.push(format!("{uri}: {error}")),
        }
    }
    Err(Error::Unreachable(reasons.join("; ")))
}

/// A socket to another broker, with TLS if the URI wants it.
pub(crate) async fn reach(remote: &Remote, defaults: &tls::client::TlsOptions) -> Result<Box<dyn Stream>, Error> {
    let stream = TcpStream::connect((remote.host.as_str(), remote.port)).await?;
    stream.set_nodelay(true)?;
    let Some(tls) = &remote.tls_with(defaults) else { return Ok(Box::new(stream)) };
    let name = tls.sni.server_name_or(&remote.host).map_err(Error::Impossible)?;
    let connector = TlsConnector::from(tls::client::config(tls).map_err(Error::Impossible)?);
    Ok(Box::new(connector.connect(name, stream).await?))
}

/// The client properties of a connection with this name.
#[must_use]
pub fn client_properties(name: &str) -> FieldTable {
    let mut properties = client::properties("WarrenMQ", &["exchange_exchange_bindings"]);
    properties.insert("connection_name".into(), AMQPValue::LongString(name.into()));
    properties
}

pub(crate) fn channel_close() -> AMQPClass {
    let close = channel::Close { reply_code: 200, reply_text: "OK".into(), class_id: 0, method_id: 0 };
    AMQPClass::Channel(channel::AMQPMethod::Close(close))
}

/// A method that does not come with every message; `None` for those that do.
pub(crate) fn decode(payload: &[u8]) -> Result<Option<AMQPClass>, Error> {
    if MethodId::of(payload) == Some(MethodId::BASIC_DELIVER) {
        return Ok(None);
    }
    match Method::decode(payload) {
        Ok(Method::Other(_, class)) => Ok(Some(class)),
        Ok(_) => Ok(None),
        Err(DecodeError::Exception(exception)) => Err(exception.into()),
        Err(DecodeError::Drop { method, reason }) => Err(Error::Protocol(format!("{method:?}: {reason}"))),
    }
}

/// Returns an error if the method closes a channel or the connection.
pub(crate) fn check_close(method: &AMQPClass) -> Result<(), Error> {
    client::close_reason(method).map_or(Ok(()), |(code, text)| Err(Error::Refused { code, text }))
}

pub(crate) fn unexpected(method: &AMQPClass) -> Error {
    Error::Protocol(format!("unexpected {method:?}"))
}
