//! A second inter-node port, which `distribution.listener.port_range.min` selects.
//!
//! The port is an addition. Members have stored each other's addresses, and nodes of earlier releases know only the
//! usual port, so moving the listener would split a cluster during an upgrade. A node therefore listens on both ports,
//! and connects to the alternate port of a peer whose usual port is unreachable.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::start_error::StartError;

/// The most concurrent handshakes of a node that runs no links. Each holds a socket and half a kilobyte.
const MAX_HANDSHAKES: usize = 16;
/// The pause after a failed handshake or accept.
pub(crate) const FAILURE_PAUSE: Duration = Duration::from_secs(1);
/// How long the usual port may take before the alternate port is tried as well. A firewall may drop packets silently.
const FALLBACK_DELAY: Duration = Duration::from_millis(250);

/// Connects to `HOST:PORT`, or else to the alternate port of that host. The error is that of the first address.
pub(crate) async fn connect(address: &str, alternate_port: Option<u16>) -> io::Result<TcpStream> {
    let mut usual = pin!(TcpStream::connect(address));
    let (Some(port), Some((host, _))) = (alternate_port, address.rsplit_once(':')) else { return usual.await };
    let mut alternate = pin!(TcpStream::connect(format!("{host}:{port}")));
    let failed = match timeout(FALLBACK_DELAY, &mut usual).await {
        Ok(result) => result,
        Err(_) => tokio::select! {
            result = &mut usual => result,
            result = &mut alternate => return if result.is_ok() { result } else { usual.await },
        },
    };
    match failed {
        Ok(socket) => Ok(socket),
        Err(error) => alternate.await.map_err(|_| error),
    }
}

/// The listeners on both ports.
pub(crate) struct Listeners {
    usual: TcpListener,
    alternate: Option<TcpListener>,
}

impl Listeners {
    /// Opens the alternate port on the interface of `usual`. A failure is only logged, because the node can run without it.
    pub(crate) async fn new(usual: TcpListener, alternate_port: Option<u16>) -> Self {
        let mut alternate = None;
        if let Some((own, port)) = usual.local_addr().ok().zip(alternate_port).filter(|(own, port)| own.port() != *port)
        {
            let address = SocketAddr::new(own.ip(), port);
            match TcpListener::bind(address).await {
                Ok(listener) => {
                    tracing::info!(%address, "listener started: alternate inter-node port");
                    alternate = Some(listener);
                }
                Err(error) => tracing::warn!(%address, "cannot listen on the alternate inter-node port: {error}"),
            }
        }
        Self { usual, alternate }
    }

    pub(crate) async fn bind(address: SocketAddr, alternate_port: Option<u16>) -> Result<Self, StartError> {
        let usual = TcpListener::bind(address).await.map_err(|source| StartError::Listen { address, source })?;
        Ok(Self::new(usual, alternate_port).await)
    }

    /// Runs `handshake` for each connection, until one returns a value.
    pub(crate) async fn accept_until<T: Send + 'static, F>(self, handshake: impl Fn(TcpStream, SocketAddr) -> F) -> T
    where
        F: Future<Output = Option<T>> + Send + 'static,
    {
        let mut handshakes = JoinSet::new();
        loop {
            tokio::select! {
                accepted = self.accept(), if handshakes.len() < MAX_HANDSHAKES => match accepted {
                    Ok((socket, peer)) => _ = handshakes.spawn(handshake(socket, peer)),
                    Err(_) => tokio::time::sleep(FAILURE_PAUSE).await,
                },
                Some(result) = handshakes.join_next() => if let Ok(Some(value)) = result {
                    return value;
                },
            }
        }
    }

    pub(crate) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let Some(alternate) = &self.alternate else { return self.usual.accept().await };
        tokio::select! {
            accepted = self.usual.accept() => accepted,
            accepted = alternate.accept() => accepted,
        }
    }
}
