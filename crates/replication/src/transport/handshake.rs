//! Mutual authentication of two nodes, or of the CLI and a node.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cluster::link::{Established, Handshake, HandshakeError, Local, Role, Secret};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use super::socket::{Reader, Socket};
use crate::link_tls::{LinkTls, Tls};
use crate::settings::ClusterSettings;
use crate::start_error::StartError;

/// How long connecting and the handshake may take.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A shorter secret can be guessed from one recorded handshake.
const MIN_SECRET_BYTES: usize = 16;
/// A larger secret file is a mistake, such as the path of a device.
const MAX_SECRET_FILE_BYTES: u64 = 1 << 20;

/// Why a connection could not be established.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    #[error(transparent)]
    Refused(#[from] HandshakeError),
    #[error("TLS error: {0}. Either all nodes or none must use inter-node TLS, with certificates from the same CA")]
    Tls(std::io::Error),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// A health check of a load balancer does this.
    #[error("the peer closed the connection without sending anything")]
    Probe,
}

impl LinkError {
    /// Whether the secret or the TLS handshake was rejected. A connection that was only closed, as by a health check, is not.
    pub(crate) fn is_authentication_failure(&self) -> bool {
        match self {
            Self::Refused(error) => matches!(error, HandshakeError::Secret),
            Self::Tls(error) => error.kind() == std::io::ErrorKind::InvalidData,
            Self::Io(_) | Self::Probe => false,
        }
    }
}

/// The local end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Node(Role),
    Cli,
    /// A stopped node. It accepts the CLI, and closes the connection of a node without a response.
    CliListener,
}

/// The sending direction of a connection, with or without TLS.
pub(crate) type Writer = Box<dyn AsyncWrite + Send + Unpin>;

/// The cluster secret and the TLS configuration.
#[derive(Clone)]
pub struct Credentials {
    secret: Secret,
    tls: Option<Arc<Tls>>,
    pub(crate) alternate_port: Option<u16>,
}

impl Credentials {
    /// Also tries this port of a peer whose address is unreachable.
    #[must_use]
    pub fn with_alternate_port(self, alternate_port: Option<u16>) -> Self {
        Self { alternate_port, ..self }
    }

    /// Opens a TCP connection to another node.
    pub(crate) async fn connect(&self, address: &str) -> std::io::Result<TcpStream> {
        super::alternate_port::connect(address, self.alternate_port).await
    }

    /// Loads the files that the settings name.
    ///
    /// # Errors
    /// The secret or the certificates cannot be used.
    pub fn load(settings: &ClusterSettings) -> Result<Self, StartError> {
        Ok(Self::from_file(&settings.secret_file, settings.tls.as_ref())?.with_alternate_port(settings.alternate_port))
    }

    /// With the secret in this file.
    ///
    /// # Errors
    /// The secret or the certificates cannot be used.
    pub fn from_file(path: &Path, tls: Option<&LinkTls>) -> Result<Self, StartError> {
        let file = path.display();
        let contents = std::fs::File::open(path).and_then(|file| text_input::read_bytes(file, MAX_SECRET_FILE_BYTES));
        let contents = contents.map_err(|error| {
            StartError::Links(format!(
                "cannot read the cluster secret from {file}: {error}. Copy the file from another node, or generate \
                 it (head -c 32 /dev/urandom | base64), and make it readable by the node's user"
            ))
        })?;
        Self::new(&contents, &file.to_string(), tls)
    }

    /// With this secret. `source` names it in an error.
    ///
    /// # Errors
    /// The secret is too short, or the certificates cannot be used.
    pub fn new(contents: &[u8], source: &str, tls: Option<&LinkTls>) -> Result<Self, StartError> {
        let secret = text_input::to_utf8(contents);
        if contents.trim_ascii().len() < MIN_SECRET_BYTES {
            return Err(StartError::Links(format!(
                "{source}: the cluster secret must be at least {MIN_SECRET_BYTES} bytes long. Generate one (head -c 32 \
                 /dev/urandom | base64) and copy it to all nodes"
            )));
        }
        let tls = tls.map(Tls::load).transpose().map_err(StartError::Links)?;
        // Earlier releases use the file's bytes with their byte order mark. Both nodes of a pair try to connect, so
        // accepting that form is enough for a rolling upgrade.
        let secret = Secret::new(&secret).also_accepting(Secret::new(contents));
        Ok(Self { secret, tls: tls.map(Arc::new), alternate_port: None })
    }

    /// Authenticates both ends of a connection between nodes.
    ///
    /// # Errors
    /// Authentication or the connection failed.
    pub(crate) async fn open(
        &self,
        socket: TcpStream,
        role: Role,
        local: Local,
    ) -> Result<(Reader, Writer, Established), LinkError> {
        if role == Role::Listener && !socket.peek(&mut [0]).await.is_ok_and(|count| count > 0) {
            return Err(LinkError::Probe);
        }
        self.open_as(socket, Side::Node(role), local).await
    }

    /// The same for a node or the CLI.
    pub(crate) async fn open_as(
        &self,
        socket: TcpStream,
        side: Side,
        local: Local,
    ) -> Result<(Reader, Writer, Established), LinkError> {
        let role = match side {
            Side::Node(role) => role,
            Side::Cli => Role::Connector,
            Side::CliListener => Role::Listener,
        };
        let _ = socket.set_nodelay(true);
        let (socket, reader, writer) = Socket::split(socket);
        let (mut reader, mut writer, secret): (Reader, Writer, Secret) = match &self.tls {
            None => (Reader::new(reader, Some(socket)), Box::new(writer), self.secret.clone()),
            Some(tls) => {
                let stream = tokio::io::join(reader, writer);
                let (stream, secret) = tls.wrap(stream, role, &self.secret).await.map_err(LinkError::Tls)?;
                let (reader, writer) = tokio::io::split(stream);
                (Reader::new(reader, Some(socket)), Box::new(writer), secret)
            }
        };
        let established = handshake(&mut reader, &mut writer, side, local, secret).await?;
        Ok((reader, writer, established))
    }
}

/// A random identity for a connection that takes no part in Raft.
pub(crate) fn temporary_identity(own: &ClusterSettings) -> Result<Local, StartError> {
    let mut random = [0; 16];
    getrandom::fill(&mut random)
        .map_err(|error| StartError::Links(format!("cannot get random bytes from the operating system: {error}")))?;
    Ok(Local { node: storage::identity::uuid(random), cluster: [0; 16], name: own.name.clone() })
}

pub(crate) async fn handshake(
    reader: &mut Reader,
    writer: &mut Writer,
    side: Side,
    local: Local,
    secret: Secret,
) -> Result<Established, LinkError> {
    let mut nonce = [0; cluster::link::NONCE_BYTES];
    getrandom::fill(&mut nonce).map_err(|error| std::io::Error::other(error.to_string()))?;
    let mut handshake = match side {
        Side::Node(role) => Handshake::new(role, local, secret, nonce),
        Side::Cli => Handshake::of_cli(local, secret, nonce),
        Side::CliListener => Handshake::new(Role::Listener, local, secret, nonce),
    };
    let mut buffer = [0; 1024];
    let mut result: Result<Option<Established>, HandshakeError> = Ok(None);
    loop {
        // The peer receives the last output even if the handshake has failed.
        while let Some(bytes) = handshake.output() {
            writer.write_all(&bytes).await?;
        }
        writer.flush().await?;
        if let Some(established) = result? {
            return Ok(established);
        }
        let count = reader.read(&mut buffer).await?;
        if count == 0 {
            return Err(std::io::Error::other("the peer closed the connection").into());
        }
        result = handshake.input(&buffer[..count]);
        if side == Side::CliListener && handshake.is_peer_a_node() {
            return Err(std::io::Error::other("the broker is stopped").into());
        }
    }
}
