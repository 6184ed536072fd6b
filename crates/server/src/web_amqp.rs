//! AMQP over WebSocket (`web_amqp.*`), in either version of the protocol: what RabbitMQ's plugin `rabbitmq_web_amqp` is for.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use broker::tls::{self, ServerConfig, TlsAcceptor};
use broker::{Acceptor, Pipe};
use tokio::net::TcpStream;
use tokio::time::timeout;
use websocket::Settings;

use crate::config::{Config, ListenAddress};

/// A client may always send so many bytes in a message, and a frame of AMQP in any case.
const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// What clients have to ask for.
pub(crate) fn settings(config: &Config) -> Arc<Settings> {
    let web = &config.web_amqp;
    Arc::new(Settings {
        path: if web.path.is_empty() { "/".to_owned() } else { web.path.clone() },
        allow_origins: web.allow_origins.clone(),
        max_message_bytes: MAX_MESSAGE_BYTES.max(config.frame_max_bytes as usize),
        patience: config.handshake_timeout,
    })
}

/// Where there is to be AMQP over WebSocket.
///
/// # Errors
/// The certificate for one with TLS cannot be used.
pub(crate) fn addresses(config: &Config) -> anyhow::Result<Vec<(ListenAddress, Option<Arc<TlsAcceptor>>)>> {
    if !config.web_amqp.is_on {
        return Ok(Vec::new());
    }
    let plain = config.web_amqp.at.listen;
    let mut addresses: Vec<_> = plain.into_iter().map(|address| (address, None)).collect();
    if let Some(with_tls) = &config.tls.web_amqp {
        let acceptor = crate::tls::for_http(with_tls, "AMQP over WebSocket")?;
        addresses.push((with_tls.listen, Some(acceptor)));
    }
    Ok(addresses)
}

/// Lets a client in when it has its WebSocket. Has to run where its connection will.
pub(crate) async fn accept(
    acceptor: Arc<Acceptor>,
    socket: TcpStream,
    peer: SocketAddr,
    config: Option<Arc<ServerConfig>>,
    settings: Arc<Settings>,
) {
    let local = socket.local_addr().ok();
    let opened = async {
        // The socket was accepted on another runtime.
        let socket = TcpStream::from_std(socket.into_std()?)?;
        let Some(config) = config else { return anyhow::Ok((websocket::accept(socket, &settings).await?, None)) };
        let shaken = timeout(settings.patience, tls::accept(socket, config)).await;
        let (socket, session) = shaken.context("TLS handshake timed out")??;
        anyhow::Ok((websocket::accept(socket, &settings).await?, Some(session)))
    };
    match opened.await {
        Ok((client, tls)) => acceptor.accept_piped(Pipe { bytes: client.into_bytes(), local, tls }, peer),
        Err(error) => tracing::info!(%peer, "WebSocket handshake failed: {error:#}"),
    }
}
