//! AMQP over WebSocket: adapts a client's binary messages to a byte stream.
//!
//! [`accept`] performs the HTTP upgrade with the subprotocol `amqp` (RFC 6455; AMQP WebSocket Binding 1.0).
//! [`Client::into_bytes`] then relays data in both directions. Message boundaries are unrelated to AMQP frame
//! boundaries. Both directions have bounded buffers, so a slow reader applies backpressure.
//!
//! This crate does not know about AMQP or the broker.

mod relay;
mod request;

use std::time::Duration;

use hyper::server::conn::http1;
use hyper::upgrade::Upgraded;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

/// Largest head of a request, in bytes: browsers send their cookies, too.
const MAX_HEAD_BYTES: usize = 64 * 1024;

/// What clients have to ask for, and how much they may send at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The path of the address, as `/ws`.
    pub path: String,
    /// The sites whose pages may connect, as `https://example.org`; empty: all. Clients that are no browsers name none, and come in.
    pub allow_origins: Vec<String>,
    /// Largest message in bytes: it is in memory as a whole before it is taken.
    pub max_message_bytes: usize,
    /// How long a client may take until it has its WebSocket.
    pub patience: Duration,
}

/// Why there is no WebSocket.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The client went away, or has asked for something else.
    #[error("the client did not request a WebSocket upgrade")]
    NotAsked,
    /// It took too long.
    #[error("timed out waiting for the WebSocket upgrade request")]
    Late,
    /// What it sent is no HTTP.
    #[error("{0}")]
    Http(#[from] hyper::Error),
}

/// A client that has its WebSocket.
#[derive(Debug)]
pub struct Client(WebSocketStream<TokioIo<Upgraded>>);

/// Speaks HTTP with a client until it has its WebSocket.
///
/// # Errors
/// There is none. The client was told why, if it speaks HTTP.
pub async fn accept<T>(socket: T, settings: &Settings) -> Result<Client, Error>
where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    // One connection becomes one WebSocket.
    let (upgrading, mut upgrade) = mpsc::channel(1);
    let service = hyper::service::service_fn(|mut request| {
        let answer = request::answer(&request, settings);
        if answer.status() == hyper::StatusCode::SWITCHING_PROTOCOLS {
            let _ = upgrading.try_send(hyper::upgrade::on(&mut request));
        }
        std::future::ready(Ok::<_, std::convert::Infallible>(answer))
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(settings.patience).max_buf_size(MAX_HEAD_BYTES);
    let connection = builder.serve_connection(TokioIo::new(socket), service).with_upgrades();
    timeout(settings.patience, connection).await.map_err(|_| Error::Late)??;
    let upgrade = upgrade.try_recv().map_err(|_| Error::NotAsked)?;
    let limit = Some(settings.max_message_bytes);
    let config = WebSocketConfig::default().max_message_size(limit).max_frame_size(limit);
    let socket = TokioIo::new(upgrade.await?);
    Ok(Client(WebSocketStream::from_raw_socket(socket, Role::Server, Some(config)).await))
}

impl Client {
    /// What the client says, and what it is told, as bytes. They end when the client goes, and the WebSocket when they are dropped. A task goes between, on the runtime
    /// that this is called on.
    #[must_use]
    pub fn into_bytes(self) -> DuplexStream {
        let (ours, theirs) = tokio::io::duplex(relay::BUFFER_BYTES);
        tokio::spawn(relay::run(self.0, theirs));
        ours
    }
}
