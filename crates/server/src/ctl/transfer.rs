//! Hands a control socket connection over to `warrenmq backup` or `warrenmq restore`.
//!
//! The client sends an ordinary request and waits for the `done` line. From then on, both sides use `backup::protocol`.

use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context as _, bail};
use backup::NodeArgs;
use broker::admin::Transfer;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use super::socket::SocketPath;
use crate::cli::ServerArgs;
use crate::config::{self, Environment};
use crate::supervisor::Supervisor;

/// How long the node may take to accept the request.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest response line.
const MAX_RESPONSE_BYTES: usize = 4096;

/// The node's side.
pub(super) async fn serve(
    mut stream: tokio::net::UnixStream,
    supervisor: &Supervisor,
    transfer: Transfer,
) -> io::Result<()> {
    let Some(app) = supervisor.phase().app().cloned() else {
        let refusal = json!({"error": {"kind": "unavailable", "text": "it is stopped or still starting"}});
        return stream.write_all(format!("{refusal}\n").as_bytes()).await;
    };
    stream.write_all(b"{\"done\":true}\n").await?;
    let served = app.runtime.spawn(app.broker.admin().serve_transfer(transfer, stream.into_std()?));
    drop(app);
    served.await.map_err(io::Error::other)
}

/// The command's side.
///
/// # Errors
/// The node is not running, or refuses the command.
pub(crate) fn connect(node: &NodeArgs, command: &str) -> anyhow::Result<UnixStream> {
    let args = ServerArgs { config: node.config.clone(), data_dir: node.data_dir.clone(), ..ServerArgs::default() };
    let data_dir = config::load_for_tools(&args, &Environment::of_process()?)?.data_dir;
    let request = || {
        let path = SocketPath::of(&data_dir)?;
        let mut stream = UnixStream::connect(path.socket())?;
        stream.set_read_timeout(Some(ACCEPT_TIMEOUT))?;
        stream.write_all(format!("{}\n", json!({"command": command, "arguments": [], "options": {}})).as_bytes())?;
        // Unbuffered, because frames can follow the line.
        let (mut line, mut byte) = (Vec::new(), [0]);
        while byte != *b"\n" && line.len() < MAX_RESPONSE_BYTES {
            stream.read_exact(&mut byte)?;
            line.extend(byte);
        }
        stream.set_read_timeout(None)?;
        io::Result::Ok((stream, serde_json::from_slice::<Value>(&line)?))
    };
    let directory = data_dir.display();
    let (stream, response) = request().with_context(|| {
        format!("cannot connect to a running node in {directory}; check --data-dir, and run as the node's user or root")
    })?;
    match (response["error"]["kind"].as_str(), response["error"]["text"].as_str()) {
        (Some("unavailable"), Some(text)) => bail!("the node in {directory} is not ready: {text}"),
        (_, Some(text)) => bail!("the node in {directory} may run an older release without online backups: {text}"),
        _ => Ok(stream),
    }
}
