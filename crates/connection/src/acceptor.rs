//! Starts the task of a new connection.
//!
//! Plain TCP connections begin on the acceptor's own thread. Many clients connect, send little and leave, and serving them there wakes
//! no worker thread. A connection that stays moves to the workers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use inboxes::unmapped;
use node::Node;
use session::Session;
use tls::TlsSession;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_rustls::rustls::ServerConfig;
use websocket::WebSocket;

use crate::amqp::Amqp;
use crate::connection::Connection;
use crate::mqtt::Mqtt;
use crate::protocol::{Protocol, Wire};
use crate::socket::{Socket, TlsSocket};
use crate::stomp::{Stomp, StompSettings};
use crate::task::SharedTask;

/// The number of concurrent handshakes on the acceptor's thread. When thousands of clients reconnect, the rest go straight to the
/// workers, so that all cores take part.
const MAX_LOCAL_HANDSHAKES: usize = 64;

/// The protocol that a listener serves.
#[derive(Clone, Debug)]
pub enum ListenerProtocol {
    /// AMQP 0-9-1 and 1.0.
    Amqp,
    /// MQTT 3.1, 3.1.1 and 5.0.
    Mqtt,
    /// STOMP 1.0 to 1.2.
    Stomp(Arc<StompSettings>),
}

impl ListenerProtocol {
    /// The protocol of one WebSocket connection, whose upgrade request may have an `Authorization` header.
    #[must_use]
    pub fn with_authorization(&self, header: Option<&[u8]>) -> Self {
        match (self, header) {
            (Self::Stomp(settings), Some(header)) if settings.http_login => {
                Self::Stomp(Arc::new(settings.with_authorization(header)))
            }
            _ => self.clone(),
        }
    }
}

/// How a client's bytes arrive. A socket inherits `TCP_NODELAY` from its listener.
#[derive(Debug)]
pub enum Transport {
    /// Plain TCP.
    Tcp(TcpStream),
    /// TCP with a TLS handshake still to be done. It counts against the protocol's handshake timeout.
    Tls(TcpStream, Arc<ServerConfig>),
    /// An upgraded WebSocket, and its TLS session if it has one.
    WebSocket(Box<WebSocket>, Option<TlsSession>),
}

/// Starts connections on the runtime on which [`Acceptor::accept`] is called.
#[derive(Debug)]
pub struct Acceptor {
    node: Arc<Node>,
    workers: Handle,
    handshakes: Arc<Semaphore>,
}

impl Acceptor {
    /// Connections that stay move to `workers`.
    #[must_use]
    pub fn new(node: Arc<Node>, workers: Handle) -> Self {
        Self { node, workers, handshakes: Arc::new(Semaphore::new(MAX_LOCAL_HANDSHAKES)) }
    }

    /// Serves a client until it disconnects.
    pub fn accept(&self, protocol: &ListenerProtocol, transport: Transport, peer: SocketAddr) {
        let mut websocket_tls = None;
        let socket = match transport {
            Transport::Tcp(stream) => Socket::Plain(stream),
            Transport::WebSocket(stream, tls) => {
                websocket_tls = tls;
                Socket::Web(stream)
            }
            Transport::Tls(stream, config) => match TlsSocket::new(stream, peer, config) {
                Ok(tls) => Socket::Tls(Box::new(tls)),
                Err(error) => return tracing::error!(%peer, "cannot set up TLS for a client connection: {error}"),
            },
        };
        let settings = self.node.settings();
        let (handshake_timeout, send_timeout) = match protocol {
            ListenerProtocol::Amqp => (settings.handshake_timeout, settings.amqp_send_timeout),
            ListenerProtocol::Mqtt => (settings.mqtt.login_timeout, settings.mqtt_send_timeout),
            ListenerProtocol::Stomp(stomp) => (stomp.login_timeout, settings.stomp_send_timeout),
        };
        let mut wire = Wire::new(handshake_timeout);
        // `tcp_listen_options` does not apply to WebSocket listeners.
        wire.send_timeout = send_timeout.filter(|_| !matches!(socket, Socket::Web(_)));
        match protocol {
            ListenerProtocol::Amqp => self.start(Amqp::AwaitingHeader, wire, socket, websocket_tls, peer),
            ListenerProtocol::Mqtt => {
                let mqtt = Mqtt::new(&self.node, matches!(socket, Socket::Web(_)));
                self.start(mqtt, wire, socket, websocket_tls, peer);
            }
            ListenerProtocol::Stomp(settings) => {
                let stomp = Stomp::new(Arc::clone(settings), matches!(socket, Socket::Web(_)));
                self.start(stomp, wire, socket, websocket_tls, peer);
            }
        }
    }

    fn start<P: Protocol>(
        &self,
        protocol: P,
        mut wire: Wire,
        socket: Socket,
        websocket_tls: Option<TlsSession>,
        peer: SocketAddr,
    ) {
        if let (Socket::Tls(_), Some(timeout)) = (&socket, self.node.settings().tls_handshake_timeout) {
            wire.limit_tls_handshake(timeout);
        }
        let mut session = Session::new(&self.node, unmapped(peer), socket.local_addr().map(unmapped), Instant::now());
        if let Some(tls) = websocket_tls {
            session.set_tls(tls);
        }
        // A TLS handshake takes a millisecond, which is too long for this thread.
        let is_plain = matches!(socket, Socket::Plain(_));
        let task = SharedTask::new(Connection::new(session, wire, protocol), socket);
        if !is_plain {
            self.workers.spawn(task.run());
            return;
        }
        let (handshakes, workers) = (Arc::clone(&self.handshakes), self.workers.clone());
        tokio::spawn(async move {
            if let Ok(permit) = handshakes.try_acquire()
                && task.run_briefly(permit).await
            {
                return;
            }
            workers.spawn(task.run());
        });
    }
}
