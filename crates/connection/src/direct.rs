//! A connection without a socket: what an operator asks in a user's name goes the way of all clients' methods, with the same checks, limits and texts.
//!
//! It has one channel and waits for the answer to each method. Listings do not show it.

use std::future::poll_fn;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use amqp::methods::{AMQPClass, basic, channel, connection, parse_class};
use amqp::{Exception, FrameDecoder, FrameKind, Outbox, encode};
use bytes::{Buf as _, Bytes, BytesMut};
use inboxes::{ConnectionHandle, Event};
use metadata::{Happened, Vhost};
use node::Node;
use topology::auth::User;

use crate::channel::{Channel, ChannelState};
use crate::session::{Phase, Session};

/// The one channel.
const CHANNEL: u16 = 1;
/// How long an answer is waited for: as long as RabbitMQ's HTTP API waits for a confirm.
const PATIENCE: Duration = Duration::from_secs(15);

/// Why a method was not carried out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{code} {text}")]
pub struct Refusal {
    /// The reply code of AMQP.
    pub code: u16,
    /// `NAME - explanation`, as a client would be told.
    pub text: String,
}

impl From<Exception> for Refusal {
    fn from(exception: Exception) -> Self {
        Self { code: exception.code as u16, text: exception.reply_text() }
    }
}

impl Refusal {
    /// The text without the code's name.
    #[must_use]
    pub fn explanation(&self) -> &str {
        self.text.split_once(" - ").map_or(&self.text, |(_, explanation)| explanation)
    }

    fn silence() -> Self {
        let text = format!("RESOURCE_ERROR - timed out after {PATIENCE:?}; the operation may still take effect");
        Self { code: 506, text }
    }
}

/// What the server says, with its content.
#[derive(Debug)]
pub(crate) struct Said {
    pub(crate) method: AMQPClass,
    /// Flags and values, as on the wire.
    pub(crate) properties: Bytes,
    pub(crate) body: Bytes,
}

/// The connection.
pub(crate) struct DirectConnection {
    session: Session,
    handle: Arc<ConnectionHandle>,
    events: Vec<Event>,
    /// Frames that the session has not taken yet.
    input: BytesMut,
    /// Frames that it has sent.
    output: BytesMut,
    decoder: FrameDecoder,
}

impl DirectConnection {
    /// Opens one for a user that has logged in from `peer`. Whether it may use the virtual host is the caller's to check.
    pub(crate) fn open(node: &Arc<Node>, user: Arc<User>, vhost: Arc<Vhost>, peer: IpAddr) -> Self {
        Self::new(node, Some(user), vhost, peer)
    }

    /// One that belongs to the node itself. All it can do is [`DirectConnection::publish_own`].
    pub(crate) fn of_node(node: &Arc<Node>, vhost: Arc<Vhost>) -> Self {
        Self::new(node, None, vhost, Ipv4Addr::LOCALHOST.into())
    }

    fn new(node: &Arc<Node>, user: Option<Arc<User>>, vhost: Arc<Vhost>, peer: IpAddr) -> Self {
        let handle = ConnectionHandle::new(node.connections().new_id());
        let peer = SocketAddr::new(peer, 0);
        let mut session = Session::new(Arc::clone(node), Arc::clone(&handle), peer, Instant::now());
        session.decoder.set_frame_max(session.frame_max);
        session.phase = Phase::Running;
        if let Some(user) = &user {
            let _ = handle.acts_for.set(user.name().into());
        }
        session.user = user;
        session.vhost = Some(vhost);
        session.is_blockable = false;
        let epoch = session.new_epoch();
        session.channels.insert(CHANNEL, Channel::new(ChannelState::Open, epoch));
        handle.channels.store(1, Ordering::Relaxed);
        node.counters().churn.count(Happened::ChannelCreated);
        let decoder = FrameDecoder::new(session.frame_max);
        Self { session, handle, events: Vec::new(), input: BytesMut::new(), output: BytesMut::new(), decoder }
    }

    /// Sends a method that is answered, and waits for the answer.
    ///
    /// # Errors
    /// The channel was closed, or there is no answer in time.
    pub(crate) async fn call(&mut self, method: &AMQPClass) -> Result<Said, Refusal> {
        self.send(method);
        self.next().await
    }

    /// Sends a method.
    pub(crate) fn send(&mut self, method: &AMQPClass) {
        encode::method(&mut self.input, CHANNEL, method);
    }

    /// Sends a message. `properties` are flags and values, as on the wire.
    pub(crate) fn publish(&mut self, publish: basic::Publish, properties: &[u8], body: &Bytes) {
        self.send(&AMQPClass::Basic(basic::AMQPMethod::Publish(publish)));
        let mut content = Outbox::new();
        content.content(CHANNEL, self.session.frame_max, properties, body);
        move_out(&mut content, &mut self.input);
    }

    /// Publishes a message of the node's own to an internal exchange. It is with its queues after the next turn.
    pub(crate) fn publish_own(&mut self, exchange: &str, key: &str, properties: &[u8], body: &[u8]) {
        self.session.publish_own(exchange, key, properties, body);
    }

    /// Waits until queues have taken so much of what was published that there may be more.
    pub(crate) async fn wait_for_room(&mut self) {
        while !self.session.wants_input() && !self.session.is_gone() {
            poll_fn(|context| self.handle.mailbox.poll_ready(context)).await;
            self.turn();
        }
    }

    /// Waits for what the server says next.
    ///
    /// # Errors
    /// It closed the channel or the connection, or says nothing in time.
    pub(crate) async fn next(&mut self) -> Result<Said, Refusal> {
        let deadline = tokio::time::Instant::now() + PATIENCE;
        loop {
            self.turn();
            if let Some(said) = self.take_said() {
                return match said.method {
                    AMQPClass::Channel(channel::AMQPMethod::Close(close)) => {
                        Err(Refusal { code: close.reply_code, text: close.reply_text.to_string() })
                    }
                    AMQPClass::Connection(connection::AMQPMethod::Close(close)) => {
                        Err(Refusal { code: close.reply_code, text: close.reply_text.to_string() })
                    }
                    _ => Ok(said),
                };
            }
            let more = poll_fn(|context| self.handle.mailbox.poll_ready(context));
            if self.session.is_gone() || tokio::time::timeout_at(deadline, more).await.is_err() {
                return Err(Refusal::silence());
            }
        }
    }

    /// Does what can be done now.
    pub(crate) fn turn(&mut self) {
        loop {
            self.session.set_now(Instant::now());
            self.handle.mailbox.take(&mut self.events);
            let had_events = !self.events.is_empty();
            self.session.take_events(&mut self.events);
            let mut used = 0;
            if !self.input.is_empty() && self.session.wants_input() {
                used = self.session.input(&self.input);
                self.input.advance(used);
            }
            self.session.flush();
            move_out(&mut self.session.outbox, &mut self.output);
            if !had_events && used == 0 {
                return;
            }
        }
    }

    /// The next method that is there with all its content.
    fn take_said(&mut self) -> Option<Said> {
        let mut at = 0;
        let mut said: Option<(AMQPClass, Bytes, usize)> = None;
        let mut body = BytesMut::new();
        loop {
            let (frame, bytes) = self.decoder.decode(&self.output[at..]).ok().flatten()?;
            at += bytes;
            match frame.kind {
                FrameKind::Method => {
                    let (_, method) = parse_class(frame.payload).ok()?;
                    let has_content =
                        matches!(method, AMQPClass::Basic(basic::AMQPMethod::GetOk(_) | basic::AMQPMethod::Return(_)));
                    if !has_content {
                        self.output.advance(at);
                        return Some(Said { method, properties: Bytes::new(), body: Bytes::new() });
                    }
                    said = Some((method, Bytes::new(), usize::MAX));
                }
                FrameKind::Header => {
                    let header = amqp::ContentHeader::decode(frame.payload).ok()?;
                    let (_, properties, wanted) = said.as_mut()?;
                    *properties = Bytes::copy_from_slice(header.properties.raw());
                    *wanted = usize::try_from(header.body_size).ok()?;
                }
                FrameKind::Body => body.extend_from_slice(frame.payload),
                FrameKind::Heartbeat => {}
            }
            if let Some((method, properties, _)) = said.take_if(|(_, _, wanted)| body.len() == *wanted) {
                self.output.advance(at);
                return Some(Said { method, properties, body: body.freeze() });
            }
        }
    }
}

impl Drop for DirectConnection {
    fn drop(&mut self) {
        self.turn();
        self.session.end();
    }
}

/// Moves what waits for a socket to the end of a buffer.
fn move_out(from: &mut Outbox, to: &mut BytesMut) {
    while !from.is_empty() {
        let mut slices = [std::io::IoSlice::new(&[])];
        from.io_slices(&mut slices);
        let bytes = slices[0].len();
        to.extend_from_slice(&slices[0]);
        from.advance(bytes);
    }
}
