//! A small AMQP 0-9-1 client with one channel. It needs no thread and one descriptor, so one process can open thousands.

use std::io;

use amqp::client::{self, Handshake, Login, Mechanism};
use amqp::methods::{AMQPClass, basic, channel, confirm};
use amqp::{Assembler, FrameDecoder, FrameKind, Method, PropertiesBuilder, Step, encode};
use bytes::{Buf as _, BytesMut};
use perf::Uri;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const CHANNEL: u16 = 1;
const READ_BYTES: usize = 4096;

/// A delivered message.
#[derive(Default)]
pub(crate) struct Delivery {
    pub(crate) consumer_tag: String,
    pub(crate) tag: u64,
    pub(crate) redelivered: bool,
    pub(crate) reply_to: Option<String>,
    pub(crate) body: Vec<u8>,
}

/// What the broker has sent.
pub(crate) enum Incoming {
    Delivery(Delivery),
    /// The outcome of the publish with this number, and with `multiple` of all earlier ones.
    Confirm {
        number: u64,
        multiple: bool,
        is_accepted: bool,
    },
    Reply(AMQPClass),
}

/// A connection in confirm mode. Its output is buffered until [`Client::flush`].
pub(crate) struct Client {
    socket: TcpStream,
    input: BytesMut,
    output: BytesMut,
    frame_max: u32,
    assembler: Assembler,
    delivery: Delivery,
}

fn failure(error: impl std::fmt::Debug) -> io::Error {
    io::Error::other(format!("{error:?}"))
}

impl Client {
    pub(crate) async fn connect(uri: &Uri) -> io::Result<Self> {
        let socket = TcpStream::connect((uri.host.as_str(), uri.port)).await?;
        socket.set_nodelay(true)?;
        let (input, mut output, frame_max) = (BytesMut::new(), BytesMut::new(), client::INITIAL_FRAME_BYTES);
        let mut handshake = Handshake::begin(&mut output);
        let mut this =
            Self { socket, input, output, frame_max, assembler: Assembler::new(), delivery: Delivery::default() };
        let login = Login {
            user: &uri.user,
            password: &uri.password,
            mechanisms: &[Mechanism::Plain],
            vhost: &uri.vhost,
            properties: client::properties("openstack benchmark", &[]),
            heartbeat_s: 0,
            frame_max,
            default_frame_max: frame_max,
        };
        loop {
            let method = this.reply().await?;
            if handshake.handle(&login, &method, &mut this.output).map_err(failure)? {
                break;
            }
        }
        this.frame_max = handshake.frame_max;
        this.call(AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open::default()))).await?;
        this.call(AMQPClass::Confirm(confirm::AMQPMethod::Select(confirm::Select::default()))).await?;
        Ok(this)
    }

    /// Sends a request and waits for its reply. No consumer may be running.
    pub(crate) async fn call(&mut self, request: AMQPClass) -> io::Result<()> {
        self.send(&request);
        self.reply().await.map(drop)
    }

    async fn reply(&mut self) -> io::Result<AMQPClass> {
        self.flush().await?;
        match self.next().await? {
            Incoming::Reply(reply) => Ok(reply),
            _ => Err(failure("expected a reply")),
        }
    }

    pub(crate) fn send(&mut self, request: &AMQPClass) {
        encode::method(&mut self.output, CHANNEL, request);
    }

    pub(crate) fn ack(&mut self, tag: u64) {
        encode::ack(&mut self.output, CHANNEL, tag, false);
    }

    /// Publishes a persistent message.
    pub(crate) fn publish(&mut self, exchange: &str, key: &str, reply_to: Option<&str>, body: &[u8]) {
        let publish = basic::Publish { exchange: exchange.into(), routing_key: key.into(), ..<_>::default() };
        self.send(&AMQPClass::Basic(basic::AMQPMethod::Publish(publish)));
        let persistent = PropertiesBuilder::new().set_delivery_mode(2);
        let properties =
            reply_to.into_iter().fold(persistent, |properties, queue| properties.set_reply_to(queue.as_bytes()));
        encode::content_header(&mut self.output, CHANNEL, body.len(), &properties.build(), 0);
        encode::body(&mut self.output, CHANNEL, self.frame_max, body);
    }

    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        self.socket.write_all_buf(&mut self.output).await
    }

    /// Waits for the broker. A closed channel or connection is an error. This is safe to cancel.
    pub(crate) async fn next(&mut self) -> io::Result<Incoming> {
        loop {
            while let Some((frame, bytes)) = FrameDecoder::new(self.frame_max).decode(&self.input).map_err(failure)? {
                let incoming = take_frame(&mut self.assembler, &mut self.delivery, frame.kind, frame.payload)?;
                self.input.advance(bytes);
                if let Some(incoming) = incoming {
                    return Ok(incoming);
                }
            }
            self.input.reserve(READ_BYTES);
            if self.socket.read_buf(&mut self.input).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

fn take_frame(
    assembler: &mut Assembler,
    delivery: &mut Delivery,
    kind: FrameKind,
    payload: &[u8],
) -> io::Result<Option<Incoming>> {
    let step = match kind {
        FrameKind::Heartbeat => return Ok(None),
        FrameKind::Header => assembler.header(payload),
        FrameKind::Body => assembler.body(payload),
        FrameKind::Method => {
            let confirm = |number, multiple, is_accepted| Ok(Some(Incoming::Confirm { number, multiple, is_accepted }));
            return match Method::decode(payload).map_err(failure)? {
                Method::Ack { delivery_tag, multiple } => confirm(delivery_tag, multiple, true),
                Method::Nack { delivery_tag, multiple, .. } => confirm(delivery_tag, multiple, false),
                Method::Other(_, AMQPClass::Basic(basic::AMQPMethod::Deliver(deliver))) => {
                    assembler.publish_started();
                    let basic::Deliver { consumer_tag, delivery_tag: tag, redelivered, .. } = deliver;
                    *delivery = Delivery { consumer_tag: consumer_tag.to_string(), tag, redelivered, ..<_>::default() };
                    Ok(None)
                }
                Method::Other(_, reply) if client::close_reason(&reply).is_none() => Ok(Some(Incoming::Reply(reply))),
                other => Err(failure(other)),
            };
        }
    };
    let is_complete = match step.map_err(failure)? {
        Step::Header { header, complete } => {
            delivery.reply_to = header.properties.reply_to().map(|queue| String::from_utf8_lossy(queue).into_owned());
            complete
        }
        Step::Body { fragment, complete } => {
            delivery.body.extend_from_slice(fragment);
            complete
        }
    };
    Ok(is_complete.then(|| Incoming::Delivery(std::mem::take(delivery))))
}
