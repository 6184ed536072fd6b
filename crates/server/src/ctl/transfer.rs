//! Hands a control socket connection over to `warrenmq backup` or `warrenmq restore`.
//!
//! The client sends an ordinary request and waits for the `done` line. From then on, both sides use `backup::protocol`.

use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, bail};
use backup::NodeArgs;
use broker::CommandConnection;
use broker::admin::{Actor, Transfer};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use super::remote::Remote;
use super::socket::SocketPath;
use crate::cli::ServerArgs;
use crate::config::{self, Environment};
use crate::supervisor::Supervisor;

/// How long the node may take to accept the request.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a node on another host may be silent. That exceeds the node's own timeouts, so it detects only a lost host.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the node discards input after its last frame. Closing a TCP connection with unread input could destroy that frame.
const LINGER: Duration = Duration::from_secs(5);
/// The longest response line.
const MAX_RESPONSE_BYTES: usize = 4096;

/// The node's side.
pub(super) async fn serve(
    mut stream: tokio::net::UnixStream,
    supervisor: &Supervisor,
    transfer: Transfer,
    actor: Actor,
) -> io::Result<()> {
    let Some(app) = supervisor.phase().app().cloned() else {
        let refusal = json!({"error": {"kind": "unavailable", "text": "it is stopped or still starting"}});
        return stream.write_all(format!("{refusal}\n").as_bytes()).await;
    };
    stream.write_all(b"{\"done\":true}\n").await?;
    let served = app.runtime.spawn(app.broker.admin().acting_as(actor).serve_transfer(transfer, stream.into_std()?));
    drop(app);
    served.await.map_err(io::Error::other)
}

/// The node's side for a command on another host.
pub(super) async fn serve_remote(
    CommandConnection { mut reader, mut writer, .. }: CommandConnection,
    supervisor: &Supervisor,
    transfer: Transfer,
    actor: Actor,
) -> io::Result<()> {
    let (near, far) = tokio::net::UnixStream::pair()?;
    // It owns its end of the pair, so the transfer fails as soon as the relay ends.
    let relay = async move {
        let (mut output, mut input) = near.into_split();
        let mut receive = pin!(async {
            let _ = tokio::io::copy(&mut reader, &mut input).await;
            let _ = input.shutdown().await;
            tokio::io::copy(&mut reader, &mut tokio::io::sink()).await
        });
        let mut send = pin!(async {
            let _ = tokio::io::copy(&mut output, &mut writer).await;
            writer.shutdown().await
        });
        tokio::select! {
            _ = &mut send => drop(timeout(LINGER, receive).await),
            _ = &mut receive => drop(send.await),
        }
    };
    tokio::join!(serve(far, supervisor, transfer, actor), relay).0
}

/// The command's side.
///
/// # Errors
/// The node is not running, or refuses the command.
pub(crate) fn connect(node: &NodeArgs, command: &str) -> anyhow::Result<UnixStream> {
    let args = ServerArgs { config: node.config.clone(), data_dir: node.data_dir.clone(), ..ServerArgs::default() };
    let environment = Environment::of_process()?;
    let config = config::load_for_tools(&args, &environment)?;
    let remote = node.node.as_ref().map(|name| {
        Remote::new(name, None, &config, &environment).with_context(|| {
            format!("--node needs a name such as rabbit@host, and the cluster secret or Erlang cookie; got {name:?}")
        })
    });
    let remote = remote.transpose()?;
    let request = || {
        let mut stream = match &remote {
            Some(remote) => remote.connect()?,
            None => UnixStream::connect(SocketPath::of(&config.data_dir)?.socket())?,
        };
        stream.set_read_timeout(Some(ACCEPT_TIMEOUT))?;
        stream.write_all(format!("{}\n", json!({"command": command, "arguments": [], "options": {}})).as_bytes())?;
        // Unbuffered, because frames can follow the line.
        let (mut line, mut byte) = (Vec::new(), [0]);
        while byte != *b"\n" && line.len() < MAX_RESPONSE_BYTES {
            stream.read_exact(&mut byte)?;
            line.extend(byte);
        }
        let timeout = remote.is_some().then_some(REMOTE_TIMEOUT);
        stream.set_read_timeout(timeout)?;
        stream.set_write_timeout(timeout)?;
        io::Result::Ok((stream, serde_json::from_slice::<Value>(&line)?))
    };
    let (place, advice) = match &remote {
        Some(remote) => (format!("at {}", remote.address), "check --node and the cluster secret"),
        None => (format!("in {}", config.data_dir.display()), "check --data-dir, and run as the node's user or root"),
    };
    let (stream, response) =
        request().with_context(|| format!("cannot connect to a running node {place}; {advice}"))?;
    match (response["error"]["kind"].as_str(), response["error"]["text"].as_str()) {
        (Some("unavailable"), Some(text)) => bail!("the node {place} is not ready: {text}"),
        (_, Some(text)) => bail!("the node {place} may run an older release without online backups: {text}"),
        _ => Ok(stream),
    }
}
