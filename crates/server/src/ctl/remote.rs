//! The CLI's connection to a node on another host, through the inter-node port.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use broker::{CommandConnection, Credentials, LinkTls};
use tokio::io::AsyncWriteExt as _;

use crate::config::{Config, Environment, node_address};
use crate::{erlang_cookie, node_settings};

/// How to reach a node without its control socket.
pub(super) struct Remote {
    /// `HOST:PORT`.
    pub(super) address: String,
    /// The error is reported only if the connection is needed.
    credentials: Result<Credentials, String>,
}

impl Remote {
    /// `cookie` is the value of `--erlang-cookie`. Returns `None` if the name has no host, or if this host has no secret.
    pub(super) fn new(name: &str, cookie: Option<&str>, config: &Config, environment: &Environment) -> Option<Self> {
        let peers = &config.cluster.peers;
        if !name.contains('@') && peers.iter().all(|(peer, _)| peer != name) {
            return None;
        }
        let (configured, tls) = (config.cluster.secret_file.clone(), client_tls(config, environment));
        let tls = tls.map_err(|error| error.to_string());
        let of_node = environment.cookie_argument().filter(|_| cookie_file().is_none());
        let of_environment = environment.erlang_cookie().or(environment.cli_cookie_argument()).or(of_node);
        let loaded = match cookie.or(of_environment.filter(|_| configured.is_none())) {
            Some(cookie) => {
                tls.map(|tls| Credentials::new(cookie.trim().as_bytes(), "the Erlang cookie", tls.as_ref()))
            }
            None => {
                let file = configured.or_else(cookie_file)?;
                tls.map(|tls| Credentials::from_file(&file, tls.as_ref()))
            }
        };
        let credentials = loaded.and_then(|loaded| loaded.map_err(|error| error.to_string()));
        let credentials = credentials.map(|loaded| loaded.with_alternate_port(config.cluster.alternate_port));
        Some(Self { address: node_address(name, peers), credentials })
    }

    /// Returns a socket that behaves like the node's control socket. A thread relays its bytes.
    pub(super) fn connect(&self) -> io::Result<UnixStream> {
        let credentials = self.credentials.clone().map_err(io::Error::other)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut node = match runtime.block_on(CommandConnection::connect(&self.address, &credentials)) {
            Ok(node) => node,
            Err(error) => {
                // A DNS lookup that has timed out may still be running.
                runtime.shutdown_background();
                return Err(error);
            }
        };
        let (near, far) = UnixStream::pair()?;
        far.set_nonblocking(true)?;
        let relay = async move { relay(tokio::net::UnixStream::from_std(far)?, &mut node).await };
        std::thread::Builder::new().name("relay".into()).spawn(move || runtime.block_on(relay))?;
        Ok(near)
    }
}

/// The CLI's TLS settings. `cluster.ssl_options` overrides the Erlang arguments.
fn client_tls(config: &Config, environment: &Environment) -> anyhow::Result<Option<LinkTls>> {
    let of_node = node_settings::link_tls(config)?;
    let tls = if config.cluster.tls.certificate.is_some() { of_node } else { environment.cli_tls()? };
    // The CLI accepts no connections, and its host may not have the server's key.
    Ok(tls.map(|tls| LinkTls { server: tls.client.clone(), client: tls.client }))
}

/// Copies bytes in both directions until the node has closed the connection. It passes on the end of the requests, because a response
/// can still follow.
async fn relay(local: tokio::net::UnixStream, node: &mut CommandConnection) -> io::Result<()> {
    let (mut requests, mut responses) = local.into_split();
    let send = async {
        let _ = tokio::io::copy(&mut requests, &mut node.writer).await;
        let _ = node.writer.shutdown().await;
        std::future::pending().await
    };
    tokio::select! {
        never = send => never,
        _ = tokio::io::copy(&mut node.reader, &mut responses) => responses.shutdown().await,
    }
}

/// The first readable cookie file: that of the user, as for RabbitMQ's tools, or that of a node.
pub(super) fn cookie_file() -> Option<PathBuf> {
    erlang_cookie::home_file()
        .into_iter()
        .chain([erlang_cookie::USUAL_FILE.into()])
        .find(|file| std::fs::File::open(file).is_ok())
}

/// A node's name without the port that `rabbit@host:port` adds.
pub(super) fn without_port(name: &str) -> &str {
    name.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(name, |(name, _)| name)
}
