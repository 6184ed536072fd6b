//! Accepts client connections: limits, the PROXY protocol header, the WebSocket upgrade, and the hand-over to the protocol.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use broker::tls::{self, ServerConfig, TlsSession};
use broker::{Acceptor, Broker, Transport};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::connection_rate::ConnectionRate;
use crate::listener_table::{Protocol, Row};
use crate::listeners::{self, Bound};
use crate::{open_files, proxy_protocol};

/// The pause after a failed accept. Without free file descriptors, the next attempt would fail at once.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// The number of connections that can be accepted before the runtime lets their tasks run.
const ACCEPTED_AT_ONCE: usize = 128;
/// How often a full listener checks whether one of its connections has closed.
const FULL_LISTENER_POLL: Duration = Duration::from_millis(100);

/// What all client listeners share.
pub(crate) struct Shared {
    pub(crate) broker: Arc<Broker>,
    pub(crate) acceptor: Arc<Acceptor>,
    /// The runtime that serves established connections.
    pub(crate) workers: Handle,
    /// `connection_rate`.
    pub(crate) rate: Option<ConnectionRate>,
    /// `ranch_connection_max`.
    pub(crate) listener_connection_max: Option<u64>,
}

/// An accepted connection.
struct Incoming {
    socket: TcpStream,
    peer: SocketAddr,
    tls: Option<Arc<ServerConfig>>,
}

/// Runs a listener. It closes its socket while `is_open` is false.
pub(crate) async fn run(shared: Arc<Shared>, listener: TcpListener, row: Row, mut is_open: watch::Receiver<bool>) {
    let (row, mut listener) = (Arc::new(row), Some(listener));
    let (limit, mut is_limit_logged) = (open_files::for_clients(), false);
    // Connections that wait for a PROXY protocol header or a WebSocket upgrade.
    let mut handshakes = JoinSet::new();
    let websockets = Arc::new(Semaphore::new(row.max_websockets.unwrap_or(Semaphore::MAX_PERMITS)));
    loop {
        let Some(open) = &listener else {
            if is_open.wait_for(|open| *open).await.is_err() {
                return;
            }
            match listeners::bind_with(row.address, row.options).and_then(Bound::listen) {
                Ok(bound) => listener = Some(bound),
                Err(error) => {
                    tracing::error!(address = %row.address, "cannot resume a listener: {error}");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            }
            continue;
        };
        let next = async {
            if let Some(rate) = &shared.rate {
                rate.turn().await;
            }
            let accepted = open.accept().await?;
            shared.wait_for_capacity(open.local_addr()?.port()).await;
            io::Result::Ok(accepted)
        };
        let accepted = tokio::select! {
            accepted = next => accepted,
            closed = is_open.wait_for(|open| !*open) => {
                if closed.is_ok() {
                    listener = None;
                    continue;
                }
                return;
            }
        };
        while handshakes.try_join_next().is_some() {}
        let connections = || shared.broker.node().connections().count() + handshakes.len();
        if connections().saturating_add(ACCEPTED_AT_ONCE) > limit {
            // An accepted connection is counted only after its task has run.
            tokio::task::yield_now().await;
        }
        match accepted {
            // The remaining file descriptors are reserved for the write-ahead log.
            Ok((_, peer)) if connections() >= limit => {
                if !std::mem::replace(&mut is_limit_logged, true) {
                    tracing::error!(%peer, connections = limit, "file descriptor limit reached; refusing new connections");
                }
            }
            Ok((socket, peer)) => {
                is_limit_logged = is_limit_logged && connections() > limit / 10 * 9;
                let tls = match &row.tls {
                    None => None,
                    Some(tls) => match tls.current().await {
                        Ok(config) => Some(config),
                        Err(problem) => {
                            tracing::error!(%peer, "TLS is misconfigured; closing the connection: {problem}");
                            continue;
                        }
                    },
                };
                let incoming = Incoming { socket, peer, tls };
                if row.proxy_timeout.is_none() && row.websocket.is_none() {
                    shared.serve(&row.protocol, incoming);
                } else {
                    handshakes.spawn(Arc::clone(&shared).handshake(
                        Arc::clone(&row),
                        Arc::clone(&websockets),
                        incoming,
                    ));
                }
            }
            Err(error) => {
                tracing::error!("cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

impl Shared {
    /// Waits until the listener on this port has fewer open connections than `ranch_connection_max`. As in RabbitMQ,
    /// further clients wait in the accept queue, and concurrent handshakes can exceed the limit.
    async fn wait_for_capacity(&self, port: u16) {
        let Some(limit) = self.listener_connection_max else { return };
        let connections = self.broker.node().connections();
        let is_full = || {
            let all = connections.all();
            let ports = all.iter().filter_map(|handle| Some(handle.info.get()?.local?.port()));
            ports.filter(|local| *local == port).count() as u64 >= limit
        };
        let mut is_logged = false;
        while connections.count() as u64 >= limit && is_full() {
            if !std::mem::replace(&mut is_logged, true) {
                tracing::warn!(port, limit, "ranch_connection_max is reached; new connections wait");
            }
            tokio::time::sleep(FULL_LISTENER_POLL).await;
        }
    }

    fn serve(&self, protocol: &Protocol, Incoming { socket, peer, tls }: Incoming) {
        match (protocol, tls) {
            (Protocol::Stream, tls) => self.broker.streaming().accept(&self.workers, socket, peer, tls),
            (Protocol::Session(protocol), None) => self.acceptor.accept(protocol, Transport::Tcp(socket), peer),
            (Protocol::Session(protocol), Some(config)) => {
                self.acceptor.accept(protocol, Transport::Tls(socket, config), peer);
            }
        }
    }

    /// Reads the PROXY protocol header and upgrades to WebSocket, as far as the listener requires, and serves the client.
    async fn handshake(self: Arc<Self>, row: Arc<Row>, websockets: Arc<Semaphore>, mut incoming: Incoming) {
        if let Some(limit) = row.proxy_timeout {
            let Some(client) = read_proxy_header(&mut incoming, limit).await else { return };
            incoming.peer = client;
        }
        let (Some(settings), Protocol::Session(protocol)) = (row.websocket.clone(), row.protocol.clone()) else {
            return self.serve(&row.protocol, incoming);
        };
        let (workers, peer) = (self.workers.clone(), incoming.peer);
        let Ok(permit) = websockets.try_acquire_owned() else {
            return tracing::warn!(%peer, "refused a WebSocket connection: the listener's max_connections is reached");
        };
        let upgraded = async move {
            match upgrade(incoming, &settings, permit).await {
                Ok((client, tls)) => {
                    let protocol = protocol.with_authorization(client.authorization.as_ref().map(|it| it.as_bytes()));
                    self.acceptor.accept(&protocol, Transport::WebSocket(Box::new(client.stream), tls), peer);
                }
                Err(error) => tracing::info!(%peer, "WebSocket handshake failed: {error:#}"),
            }
        };
        let _ = workers.spawn(upgraded).await;
    }
}

/// Returns the client's address, or logs why the connection is closed.
async fn read_proxy_header(incoming: &mut Incoming, limit: Duration) -> Option<SocketAddr> {
    let peer = incoming.peer;
    match timeout(limit, proxy_protocol::read_source(&mut incoming.socket)).await {
        Ok(Ok(client)) => return Some(client.unwrap_or(peer)),
        // A health check connects and disconnects.
        Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {}
        Ok(Err(error)) => {
            tracing::warn!(%peer, "invalid PROXY protocol header; closing the connection: {error}. With proxy_protocol = true, all \
                 clients must connect through the proxy");
        }
        Err(_) => tracing::warn!(%peer, "timed out waiting for the PROXY protocol header; closing the connection"),
    }
    None
}

/// Performs the TLS and WebSocket handshakes. Must run on the runtime that will serve the connection.
async fn upgrade(
    Incoming { socket, tls, .. }: Incoming,
    settings: &websocket::Settings,
    permit: OwnedSemaphorePermit,
) -> anyhow::Result<(websocket::Client, Option<TlsSession>)> {
    // The socket was accepted on another runtime.
    let socket = TcpStream::from_std(socket.into_std()?)?;
    Ok(match tls {
        None => (websocket::accept(socket, settings, permit).await?, None),
        Some(config) => {
            let handshake = timeout(settings.handshake_timeout, tls::accept(socket, config)).await;
            let (socket, session) = handshake.context("TLS handshake timed out")??;
            (websocket::accept(socket, settings, permit).await?, Some(session))
        }
    })
}
