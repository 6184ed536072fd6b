//! A connection of the node to itself: a client's frames go through memory, and are worked off on the task of the client.
//!
//! It has all that other connections have, listings and alarms included, but the handshake: it is open from the beginning.

use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use amqp::FieldTable;
use bytes::{Buf as _, BytesMut};
use inboxes::{ConnectionHandle, ConnectionInfo, Event, ProtocolKind};
use metadata::Vhost;
use node::Node;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;
use topology::auth::User;

use crate::session::{Client, Phase, Session};

/// Pieces of the outbox that are copied at a time.
const MAX_IO_SLICES: usize = 16;
/// What listings show as the mechanism by which the client logged in.
const MECHANISM: &str = "DIRECT";

/// The client's end.
pub struct LocalConnection {
    session: Session,
    handle: Arc<ConnectionHandle>,
    events: Vec<Event>,
    /// Bytes that the session has not taken yet: of one write at most.
    input: BytesMut,
    timer: Pin<Box<Sleep>>,
}

impl LocalConnection {
    /// Opens one. Whether the user may use the virtual host is the caller's to check. `name` and `properties` are what the client says of itself.
    pub fn open(node: &Arc<Node>, user: Arc<User>, vhost: Arc<Vhost>, name: &str, properties: FieldTable) -> Self {
        let handle = node.connections().register();
        // The port makes the name that tools use one of its own.
        let port = u16::try_from(handle.id.0 % u64::from(u16::MAX)).expect("the port number fits 16 bits");
        let peer = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port);
        let mut session = Session::new(Arc::clone(node), Arc::clone(&handle), peer, Instant::now());
        session.decoder.set_frame_max(session.frame_max);
        session.phase = Phase::Running;
        session.mechanism = MECHANISM.into();
        session.client = Client {
            name: Some(name.to_owned()),
            consumer_cancel_notify: true,
            connection_blocked: true,
            ..Client::default()
        };
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let info = ConnectionInfo {
            user: user.name().trim_start_matches('\0').into(),
            vhost: vhost.name().into(),
            peer,
            local: None,
            tls: None,
            mechanism: MECHANISM.into(),
            container: None,
            protocol: ProtocolKind::Amqp091,
            frame_max: session.frame_max,
            channel_max: session.channel_max,
            heartbeat_secs: 0,
            client_properties: properties,
            connected_at_ms: u64::try_from(now.as_millis()).unwrap_or(u64::MAX),
        };
        let is_first = handle.info.set(info).is_ok();
        debug_assert!(is_first, "a connection opens once");
        ::session::admission::opened(node, &handle);
        session.set_user(user);
        session.vhost = Some(vhost);
        let timer = Box::pin(tokio::time::sleep(Duration::ZERO));
        Self { session, handle, events: Vec::new(), input: BytesMut::new(), timer }
    }

    /// Does what can be done now with what is there.
    fn turn(&mut self, context: &mut Context<'_>) {
        self.session.set_now(Instant::now());
        self.handle.mailbox.take(&mut self.events);
        self.session.take_events(&mut self.events);
        if !self.input.is_empty() && self.session.wants_input() {
            let used = self.session.input(&self.input);
            self.input.advance(used);
        }
        if let Some(next) = self.session.next_tick() {
            if self.timer.deadline() != next.into() {
                self.timer.as_mut().reset(next.into());
            }
            if self.timer.as_mut().poll(context).is_ready() {
                self.session.tick();
            }
        }
        self.session.flush();
    }
}

impl AsyncRead for LocalConnection {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            this.turn(context);
            let mut taken = 0;
            while !this.session.outbox.is_empty() && buffer.remaining() > 0 {
                let mut slices = [IoSlice::new(&[]); MAX_IO_SLICES];
                let count = this.session.outbox.io_slices(&mut slices);
                let mut bytes = 0;
                for slice in &slices[..count] {
                    let part = slice.len().min(buffer.remaining());
                    buffer.put_slice(&slice[..part]);
                    bytes += part;
                }
                this.session.written(bytes);
                taken += bytes;
            }
            // None taken is the end.
            if taken > 0 || this.session.is_gone() {
                // Consumers that waited for room go on.
                this.session.flush();
                return Poll::Ready(Ok(()));
            }
            ready!(this.handle.mailbox.poll_ready(context));
        }
    }
}

impl AsyncWrite for LocalConnection {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        loop {
            this.turn(context);
            if this.session.is_gone() {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            }
            if this.session.wants_input() {
                break;
            }
            ready!(this.handle.mailbox.poll_ready(context));
        }
        let used = if this.input.is_empty() { this.session.input(bytes) } else { 0 };
        this.input.extend_from_slice(&bytes[used..]);
        ConnectionHandle::count_bytes(&this.handle.received, bytes.len());
        this.turn(context);
        // A task that waits to read does not know what came of this, and a turn takes the waker together with the events.
        if !this.session.outbox.is_empty() || this.handle.mailbox.poll_ready(context).is_ready() {
            context.waker().wake_by_ref();
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// However the client ends: what it held goes back.
impl Drop for LocalConnection {
    fn drop(&mut self) {
        self.session.set_now(Instant::now());
        self.handle.mailbox.take(&mut self.events);
        self.session.take_events(&mut self.events);
        self.session.end();
    }
}
