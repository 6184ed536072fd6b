//! The node's end of the socket.

use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use broker::CommandConnection;
use broker::admin::{Actor, Transfer};
use broker::tls::TlsAcceptor;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, BufWriter,
};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::timeout;

use super::answers::{Answer, Refusal, Request};
use super::commands::{Reach, find};
use super::orders::answer;
use super::run_time::RunTime;
use super::socket::SocketPath;
use super::tools::Tool;
use crate::supervisor::Supervisor;

/// The number of connected clients. More wait to be accepted.
const MAX_CLIENTS: usize = 16;
/// Longest request in bytes: definitions as a JSON text, in which every quote takes two bytes.
const MAX_REQUEST_BYTES: u64 = 2 * broker::admin::MAX_DEFINITIONS_BYTES as u64 + 64 * 1024;
/// How long a client may take to send its request, and to read the response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// A request with another one in it, for the node that its first argument names. A node of a version without it refuses it, and does nothing.
pub(super) const ON_NODE: &str = "on_node";
/// The name of the socket until its mode is set.
const UNFINISHED_NAME: &str = "s";
/// Pause after a failed accept.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// What the broker itself does not know of its node.
#[derive(Debug)]
pub(crate) struct NodeFacts {
    /// Where it listens, as far as it was told ([`NodeFacts::also_listens`]).
    pub(crate) listeners: Mutex<Vec<Listener>>,
    /// The files that its configuration came from.
    pub(crate) config_files: Vec<String>,
    /// The settings in force, without secrets.
    pub(crate) environment: Value,
    /// The files that it logs to.
    pub(crate) log_files: Vec<String>,
    /// The file of enabled plugins, which is kept for others to read.
    pub(crate) enabled_plugins_file: String,
    /// Settings that can be changed now.
    pub(crate) run_time: RunTime,
}

impl NodeFacts {
    /// Notes another port on which the node listens. Plugins that stand for its protocol are on from then.
    pub(crate) fn also_listens(&self, listener: Listener) {
        let mut listeners = self.listeners.lock();
        // A single node opens its inter-node port again after a failed join.
        listeners.retain(|other| other.protocol != listener.protocol || other.address != listener.address);
        listeners.push(listener);
    }

    /// Where the node listens.
    pub(crate) fn listeners(&self) -> Vec<Listener> {
        self.listeners.lock().clone()
    }
}

/// A port on which the node listens.
#[derive(Clone, Debug)]
pub(crate) struct Listener {
    /// As RabbitMQ names it: `amqp`, `amqp/ssl`, `clustering`, `http`, `https`, `http/prometheus`.
    pub(crate) protocol: &'static str,
    /// What it is for, in words.
    pub(crate) purpose: &'static str,
    /// `ADDRESS:PORT`.
    pub(crate) address: String,
    /// Whether it is closed in maintenance.
    pub(crate) is_for_clients: bool,
    /// What has the certificates, if there is TLS.
    pub(crate) tls: Option<Arc<TlsAcceptor>>,
}

impl Listener {
    /// As listings have it.
    pub(super) fn to_json(&self, node: &Value) -> Value {
        let (interface, port) = self.address.rsplit_once(':').unwrap_or((&self.address, "0"));
        json!({
            "node": node, "interface": interface, "port": port.parse::<u16>().unwrap_or(0),
            "protocol": self.protocol, "purpose": self.purpose,
        })
    }
}

/// Asks the node to stop, as a signal would.
pub(super) fn end_process() {
    let this = rustix::process::getpid();
    if let Err(error) = rustix::process::kill_process(this, rustix::process::Signal::TERM) {
        tracing::error!(%error, "cannot send the shutdown signal to this process");
    }
}

/// The listening socket. Its file goes with it.
#[derive(Debug)]
pub(crate) struct Control {
    listener: UnixListener,
    /// It is dropped after the listener, which keeps the inode in use.
    _file: SocketFile,
}

/// The socket's directory entry. Dropping it leaves an empty file in the private directory, which reserves an inode for the next start.
#[derive(Debug)]
struct SocketFile {
    path: SocketPath,
    /// Device and number of the file: there may be another node's by now.
    file: Option<(u64, u64)>,
}

impl Control {
    /// Listens in a data directory, which nobody else uses: a socket that is there is of a node that is gone.
    ///
    /// # Errors
    /// The system's.
    pub(crate) fn bind(data_dir: &Path) -> io::Result<Self> {
        let path = SocketPath::of(data_dir)?;
        // The socket is created where no other user can reach it, and is moved when its mode is set. The directory is kept, because
        // creating one fails on a full disk.
        let directory = path.unfinished();
        let unfinished: PathBuf = directory.join(UNFINISHED_NAME);
        // The previous process has left one of these files. Its inode may be the last free one.
        let _ = std::fs::remove_file(path.socket());
        let _ = std::fs::remove_file(&unfinished);
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(0o700))?;
        let listener = UnixListener::bind(&unfinished)?;
        std::fs::set_permissions(&unfinished, std::fs::Permissions::from_mode(0o600))?;
        std::fs::rename(&unfinished, path.socket())?;
        let file = file_id(&path.socket());
        Ok(Self { listener, _file: SocketFile { path, file } })
    }

    /// Answers clients for as long as the node runs.
    pub(crate) async fn serve(self, supervisor: Arc<Supervisor>) {
        let slots = Arc::new(Semaphore::new(MAX_CLIENTS));
        loop {
            let slot = Arc::clone(&slots).acquire_owned().await.expect("the semaphore is never closed");
            match self.listener.accept().await {
                Ok((stream, _)) => {
                    let supervisor = Arc::clone(&supervisor);
                    tokio::spawn(async move {
                        if let Err(error) = client(stream, &supervisor, slot).await {
                            tracing::debug!(%error, "control socket client disconnected");
                        }
                    });
                }
                Err(error) => {
                    tracing::error!(%error, "cannot accept a control socket connection");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            }
        }
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        let socket = self.path.socket();
        if self.file.is_some() && file_id(&socket) == self.file {
            let _ = std::fs::remove_file(socket);
            let _ = std::fs::File::create_new(self.path.unfinished().join(UNFINISHED_NAME));
        }
    }
}

fn file_id(path: &Path) -> Option<(u64, u64)> {
    std::fs::symlink_metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

/// Serves the CLI of other hosts for as long as the node runs.
pub(crate) async fn serve_remote(supervisor: Arc<Supervisor>, mut connections: mpsc::Receiver<CommandConnection>) {
    let slots = Arc::new(Semaphore::new(MAX_CLIENTS));
    while let (Ok(slot), Some(connection)) = (Arc::clone(&slots).acquire_owned().await, connections.recv().await) {
        let supervisor = Arc::clone(&supervisor);
        tokio::spawn(async move {
            if let Err(error) = remote_client(connection, &supervisor, slot).await {
                tracing::debug!(%error, "remote CLI client disconnected");
            }
        });
    }
}

async fn remote_client(
    connection: CommandConnection,
    supervisor: &Arc<Supervisor>,
    slot: OwnedSemaphorePermit,
) -> io::Result<()> {
    let CommandConnection { peer, mut reader, writer } = connection;
    let actor = Actor::cli(peer.ip().to_canonical().to_string());
    let request = receive(&mut reader).await?;
    if let Some(transfer) = transfer_of(&request) {
        tracing::info!(?transfer, %peer, "received a CLI command");
        return super::transfer::serve_remote(CommandConnection { peer, reader, writer }, supervisor, transfer, actor)
            .await;
    }
    let request = request.and_then(|request| match find(&request.command, Tool::Ctl) {
        Some(command) if command.reach == Reach::OwnMachine => {
            Err(Refusal { kind: "elsewhere", text: format!("{} must be run on the node's own host", command.name) })
        }
        _ => Ok(request),
    });
    respond(supervisor, request, actor, Some(peer.to_string()), reader, writer, slot).await
}

async fn client(mut stream: UnixStream, supervisor: &Arc<Supervisor>, slot: OwnedSemaphorePermit) -> io::Result<()> {
    let actor =
        Actor::cli(stream.peer_cred().map_or_else(|_| "local".to_owned(), |peer| format!("uid {}", peer.uid())));
    let (mut reader, mut writer) = stream.split();
    let request = receive(&mut reader).await?;
    // The request can have waited in the socket, while this node was paused or busy, until its client timed out.
    // An empty write fails if the client has closed the socket.
    let _ = writer.write(&[]).await?;
    if let Some(transfer) = transfer_of(&request) {
        return super::transfer::serve(stream, supervisor, transfer, actor).await;
    }
    respond(supervisor, request, actor, None, reader, writer, slot).await
}

fn transfer_of(request: &Result<Request, Refusal>) -> Option<Transfer> {
    request.as_ref().ok().filter(|it| it.node.is_none()).and_then(|it| Transfer::of_command(&it.command))
}

async fn receive(reader: impl AsyncRead + Unpin) -> io::Result<Result<Request, Refusal>> {
    let mut text = Vec::new();
    timeout(CLIENT_TIMEOUT, BufReader::new(reader).take(MAX_REQUEST_BYTES).read_until(b'\n', &mut text)).await??;
    Ok(read(&text))
}

/// `peer` is the address of a remote client.
async fn respond(
    supervisor: &Arc<Supervisor>,
    request: Result<Request, Refusal>,
    actor: Actor,
    peer: Option<String>,
    mut reader: impl AsyncRead + Unpin,
    writer: impl AsyncWrite + Unpin,
    slot: OwnedSemaphorePermit,
) -> io::Result<()> {
    let answered = match request {
        Ok(request) => {
            // Arguments may be passwords. A client that waits for something asks ten times a second.
            match find(&request.command, Tool::Ctl).is_some_and(|command| command.changes) {
                true => tracing::info!(command = request.command, peer, "received a CLI command"),
                false => tracing::debug!(command = request.command, peer, "received a CLI command"),
            }
            let is_direct = find(&request.command, Tool::Ctl).is_some_and(|command| command.reach == Reach::Direct);
            let (connected, disconnected) = oneshot::channel::<()>();
            let mut running = pin!(answer(supervisor, request, actor, async { _ = disconnected.await }));
            let answered = tokio::select! {
                // The connection is checked first, so that the command does not start after its client has timed out.
                biased;
                // A client sends nothing after its request, so the read returns when the client disconnects.
                _ = reader.read_u8() => {
                    drop((connected, slot));
                    running.await
                }
                answered = &mut running => answered,
            };
            if is_direct && peer.is_some() {
                supervisor.open_cli_listener().await;
            }
            answered
        }
        Err(refusal) => Err(refusal),
    };
    timeout(CLIENT_TIMEOUT, write(BufWriter::new(writer), answered)).await?
}

fn malformed(what: &str) -> Refusal {
    Refusal { kind: "usage", text: format!("malformed request: {what}") }
}

fn read(text: &[u8]) -> Result<Request, Refusal> {
    let Some(text) = text.strip_suffix(b"\n") else { return Err(malformed("too long or truncated")) };
    parse(serde_json::from_slice(text).map_err(|error| malformed(&error.to_string()))?)
}

/// Reads a request.
///
/// # Errors
/// It is none.
pub(super) fn parse(value: Value) -> Result<Request, Refusal> {
    let Value::Object(mut fields) = value else { return Err(malformed("not a JSON object")) };
    let Some(Value::String(command)) = fields.remove("command") else {
        return Err(malformed("the command is missing"));
    };
    let arguments = match fields.remove("arguments") {
        Some(Value::Array(words)) => words.into_iter().map(|word| match word {
            Value::String(word) => Ok(word),
            _ => Err(malformed("an argument is not a string")),
        }),
        _ => return Err(malformed("the arguments are missing")),
    };
    let mut arguments = arguments.collect::<Result<Vec<_>, _>>()?;
    let Some(Value::Object(options)) = fields.remove("options") else {
        return Err(malformed("the options are missing"));
    };
    if command != ON_NODE {
        return Ok(Request { node: None, command, arguments, options });
    }
    if arguments.len() < 2 {
        return Err(malformed("the node or its command is missing"));
    }
    let rest = arguments.split_off(2);
    let [node, command] = <[String; 2]>::try_from(arguments).expect("two arguments remain");
    Ok(Request { node: Some(node), command, arguments: rest, options })
}

/// An answer as it goes over the socket.
pub(super) fn lines(answered: Result<Answer, Refusal>) -> Box<dyn Iterator<Item = Value> + Send> {
    let done = std::iter::once(json!({"done": true}));
    match answered {
        Ok(Answer::Done) => Box::new(done),
        Ok(Answer::Value(value)) => Box::new(std::iter::once(json!({"value": value})).chain(done)),
        Ok(Answer::Partial(value, silent)) => {
            let silent = silent.into_iter().map(|node| json!({"silent": node}));
            Box::new(std::iter::once(json!({"value": value})).chain(silent).chain(done))
        }
        Ok(Answer::Listing(fields, rows, silent)) => {
            let silent = silent.into_iter().map(|node| json!({"silent": node}));
            let names = std::iter::once(json!({"fields": fields}));
            let rows = rows.into_iter().map(move |mut row| {
                let cells: Vec<Value> = fields.iter().map(|field| row.remove(field).unwrap_or(Value::Null)).collect();
                json!({"row": cells})
            });
            Box::new(silent.chain(names).chain(rows).chain(done))
        }
        Ok(Answer::Lines(lines)) => Box::new(lines.into_iter()),
        Err(Refusal { kind, text }) => Box::new(std::iter::once(json!({"error": {"kind": kind, "text": text}}))),
    }
}

async fn write(mut out: BufWriter<impl AsyncWrite + Unpin>, answered: Result<Answer, Refusal>) -> io::Result<()> {
    for line in lines(answered) {
        out.write_all(format!("{line}\n").as_bytes()).await?;
    }
    out.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_read_or_refused() {
        let request = read(b"{\"command\":\"x\",\"arguments\":[\"a\"],\"options\":{}}\n").expect("valid");
        assert_eq!((request.node, request.command.as_str(), request.arguments), (None, "x", vec!["a".to_owned()]));
        let request = read(b"{\"command\":\"on_node\",\"arguments\":[\"n\",\"x\",\"a\"],\"options\":{}}\n");
        let request = request.expect("valid");
        assert_eq!((request.node.as_deref(), request.command.as_str()), (Some("n"), "x"));
        assert_eq!(request.arguments, ["a"]);
        for bad in [
            &b""[..],
            b"\n",
            b"{}\n",
            b"[]\n",
            b"{\"command\":\"x\",\"arguments\":[1],\"options\":{}}\n",
            b"{\"command\":\"x\",\"arguments\":[],\"options\":[]}\n",
            b"{\"command\":\"x\",\"arguments\":[],\"options\":{}}",
            b"{\"command\":\"on_node\",\"arguments\":[\"n\"],\"options\":{}}\n",
            b"\xff\n",
        ] {
            assert_eq!(read(bad).expect_err("refused").kind, "usage");
        }
    }

    #[tokio::test]
    async fn the_socket_is_its_owners_alone_and_goes_with_the_listener() {
        let directory = tempfile::tempdir().expect("a directory");
        // Longer than a socket's path may be.
        let long = directory.path().join("d".repeat(150));
        std::fs::create_dir(&long).expect("a directory");
        for data_dir in [directory.path(), &long] {
            let control = Control::bind(data_dir).expect("bound");
            let socket = data_dir.join("ctl.sock");
            assert_eq!(std::fs::metadata(&socket).expect("it is there").permissions().mode() & 0o777, 0o600);
            let path = SocketPath::of(data_dir).expect("a path");
            UnixStream::connect(path.socket()).await.expect("it listens");
            drop(control);
            assert!(!socket.exists());
        }
    }
}
