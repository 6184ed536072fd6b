//! CLI connections on the inter-node port. They authenticate as nodes do, and then carry the protocol of the control socket.

use std::io::{self, Cursor};
use std::net::SocketAddr;
use std::sync::OnceLock;

use cluster::link::{Established, Local};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::alternate_port::{FAILURE_PAUSE, Listeners};
use super::handshake::{Credentials, HANDSHAKE_TIMEOUT, Side, Writer, temporary_identity};
use super::socket::Reader;
use crate::settings::ClusterSettings;
use crate::start_error::StartError;

/// The most authenticated connections that wait to be served. A further one is closed.
const MAX_WAITING: usize = 64;

/// The process has one control server, which outlives the brokers and listeners that pass connections to it.
static SERVER: OnceLock<mpsc::Sender<CommandConnection>> = OnceLock::new();

/// An authenticated connection between the CLI and a node.
pub struct CommandConnection {
    /// The other end.
    pub peer: SocketAddr,
    /// The incoming bytes.
    pub reader: Box<dyn AsyncRead + Send + Unpin>,
    /// The outgoing bytes.
    pub writer: Box<dyn AsyncWrite + Send + Unpin>,
}

impl CommandConnection {
    fn new(peer: SocketAddr, reader: Reader, writer: Writer, established: Established) -> Self {
        Self { peer, reader: Box::new(Cursor::new(established.rest).chain(reader)), writer }
    }

    /// Makes this process accept CLI connections. Only the first call receives them.
    #[must_use]
    pub fn listen() -> mpsc::Receiver<Self> {
        let (sender, receiver) = mpsc::channel(MAX_WAITING);
        SERVER.get_or_init(|| sender);
        receiver
    }

    /// Connects to the inter-node port at `HOST:PORT`.
    ///
    /// # Errors
    /// The node is unreachable, or one side has rejected the other's secret or certificate.
    pub async fn connect(address: &str, credentials: &Credentials) -> io::Result<Self> {
        let mut node = [0; 16];
        getrandom::fill(&mut node).map_err(|error| io::Error::other(error.to_string()))?;
        let local = Local { node, cluster: [0; 16], name: String::new() };
        let connect = async {
            let socket = credentials.connect(address).await?;
            let peer = socket.peer_addr()?;
            let opened = credentials.open_as(socket, Side::Cli, local).await;
            let (reader, writer, established) = opened.map_err(io::Error::other)?;
            Ok(Self::new(peer, reader, writer, established))
        };
        timeout(HANDSHAKE_TIMEOUT, connect).await.unwrap_or_else(|_| Err(io::Error::other("the connection timed out")))
    }

    /// Opens the inter-node port of a stopped node for the CLI alone, until the returned task is aborted.
    ///
    /// # Errors
    /// The secret is unusable, or the port is in use.
    pub async fn accept_while_stopped(
        settings: &ClusterSettings,
        address: SocketAddr,
    ) -> Result<JoinHandle<()>, StartError> {
        let (credentials, local) = (Credentials::load(settings)?, temporary_identity(settings)?);
        let listeners = Listeners::bind(address, settings.alternate_port).await?;
        let handshake = move |socket, peer| authenticate(socket, peer, credentials.clone(), local.clone());
        Ok(tokio::spawn(listeners.accept_until(handshake)))
    }
}

/// Returns `None`, so that the listener continues.
async fn authenticate(socket: TcpStream, peer: SocketAddr, credentials: Credentials, local: Local) -> Option<()> {
    match timeout(HANDSHAKE_TIMEOUT, credentials.open_as(socket, Side::CliListener, local)).await {
        Ok(Ok((reader, writer, established))) => accept(peer, reader, writer, established),
        Ok(Err(error)) if error.is_authentication_failure() => {
            tracing::warn!(%peer, %error, "inter-node handshake failed");
            tokio::time::sleep(FAILURE_PAUSE).await;
        }
        Ok(Err(_)) | Err(_) => {}
    }
    None
}

/// Passes a connection from the CLI to the control server.
pub(crate) fn accept(peer: SocketAddr, reader: Reader, writer: Writer, established: Established) {
    let Some(server) = SERVER.get() else {
        return tracing::warn!(%peer, "refused a remote CLI connection: this node has no configured secret, or is starting");
    };
    if server.try_send(CommandConnection::new(peer, reader, writer, established)).is_err() {
        tracing::warn!(%peer, "refused a remote CLI connection: too many are waiting");
    }
}
