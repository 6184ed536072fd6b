//! The node's side of `warrenmq backup` and `warrenmq restore`. The `backup` crate has the format and the protocol.
//!
//! A task coordinates each transfer, and a thread moves its bytes. The task shuts the socket down when it ends or is cancelled, which
//! also ends the thread.

mod batches;
mod cancellation;
mod capture;
mod connected_clients;
mod copies;
mod copy;
pub(crate) mod disk_space;
mod forecast;
mod live_messages;
mod live_queues;
mod live_routes;
mod merged_policies;
mod mqtt_sessions;
mod participant;
mod pending_definitions;
mod plan;
mod policy_order;
mod queue_ttl;
mod record;
mod remote;
mod remote_server;
mod replacement;
mod restore;
mod retained;
mod safeguards;
mod status;

use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use backup::frame::{Header, Kind, Span, Writer};
use inboxes::FeatureLevel;
use node::Node;
use tokio::sync::oneshot;
use topology::ShardId;

pub use batches::has_only_delayed_messages;
pub(crate) use remote::BackupRequest;
pub(crate) use remote_server::BackupSessions;
pub use status::LastBackup;

use crate::Admin;

/// How long the command may neither send nor receive. A stalled backup would keep log files from being deleted.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a transfer waits for the previous one. That is enough for an interrupted one to end.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);

/// What a command requests over the control socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transfer {
    /// `warrenmq backup`.
    Backup,
    /// `warrenmq restore`.
    Restore,
}

impl Transfer {
    /// The transfer that a control socket command starts.
    #[must_use]
    pub fn of_command(command: &str) -> Option<Self> {
        match command {
            backup::protocol::BACKUP => Some(Self::Backup),
            backup::protocol::RESTORE => Some(Self::Restore),
            _ => None,
        }
    }
}

/// The connection to the command. Threads use clones of the blocking socket.
struct Connection(UnixStream);

impl Connection {
    fn socket(&self) -> anyhow::Result<UnixStream> {
        self.0.set_nonblocking(false)?;
        self.0.set_read_timeout(Some(SOCKET_TIMEOUT))?;
        self.0.set_write_timeout(Some(SOCKET_TIMEOUT))?;
        Ok(self.0.try_clone()?)
    }

    async fn send(&self, kind: Kind, payload: Vec<u8>) -> anyhow::Result<()> {
        let (socket, header) = (self.socket()?, Header::new(kind, Span::default(), &payload)?);
        on_thread(move || Ok(Writer::new(socket).write(&header, &payload)?))?.await
    }

    /// Makes the reads and writes of all threads fail, including those that are blocked.
    fn shut_down(&self) {
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.shut_down();
    }
}

/// Starts blocking work on a new thread. The runtime's pool is not used, because the work can lower its thread's priority.
fn on_thread<T: Send + 'static, F: FnOnce() -> anyhow::Result<T> + Send + 'static>(
    work: F,
) -> anyhow::Result<impl Future<Output = anyhow::Result<T>> + use<T, F>> {
    let (done, result) = oneshot::channel();
    std::thread::Builder::new().name("backup".into()).spawn(move || _ = done.send(work()))?;
    Ok(async { result.await.context("the thread has panicked")? })
}

impl Admin {
    /// Serves a backup or restore command on its socket. A node serves one at a time.
    pub async fn serve_transfer(mut self, transfer: Transfer, socket: UnixStream) {
        let (connection, shared) = (Connection(socket), Arc::clone(&self.shared));
        let turn = tokio::time::timeout(TURN_TIMEOUT, shared.transfer.lock()).await;
        let result = match (&turn, transfer) {
            (Err(_), _) => Err(anyhow::anyhow!("another backup or restore is running on this node")),
            (Ok(_), Transfer::Backup) => self.back_up(&connection).await,
            (Ok(_), Transfer::Restore) => self.restore(&connection).await,
        };
        drop(turn);
        if let Err(error) = result {
            let error = format!("{error:#}");
            match transfer {
                Transfer::Backup => {
                    tracing::warn!(error, "backup failed");
                    status::record_failure(&self.node, &error);
                }
                Transfer::Restore => tracing::warn!(error, "restore failed"),
            }
            // The command may have exited.
            let _ = connection.send(Kind::Error, error.into_bytes()).await;
        }
    }

    /// Waits until this node has all definitions that were committed before the call, and all such messages of its replicas.
    async fn read_barrier(&self) -> anyhow::Result<()> {
        let shards = self.node.shards();
        let is_needed = |shard: &ShardId| shards.reads_locally(*shard) && has_majority(&self.node, *shard);
        let mut needed: Vec<_> = shards.table().shard_ids().filter(is_needed).collect();
        loop {
            match read_barrier(&self.node, &needed).await {
                // A barrier fails when its replica moves away.
                Err(_) if needed.iter().any(|shard| !shards.reads_locally(*shard)) => {
                    needed.retain(|shard| shards.reads_locally(*shard));
                }
                result => return result,
            }
        }
    }
}

/// Whether this node is connected to a majority of a shard's voters. A cluster with an earlier release waits for all shards.
pub(crate) fn has_majority(node: &Node, shard: ShardId) -> bool {
    let (peers, connected) = (node.peers(), node.peers().connected());
    let is_reachable = |member| member == peers.me() || connected.contains(&member);
    let is_available = match node.groups().configuration(shard).filter(|it| !it.is_empty()) {
        Some(configuration) => configuration.quorum(is_reachable),
        // A node that is still receiving a shard knows its leader, but not its voters.
        None => node.groups().leader(shard).is_some_and(is_reachable),
    };
    is_available || !peers.all_support(FeatureLevel::PARTIAL_REPLICATION)
}

/// Waits until this node has all definitions that were committed before the call, and all such messages of these shards.
async fn read_barrier(node: &Node, shards: &[ShardId]) -> anyhow::Result<()> {
    if let Some(name) = node.peers().member_below(FeatureLevel::STREAMS) {
        anyhow::bail!("node {name} runs a release that does not support online backups, or has not connected yet");
    }
    let is_current = node.shards().read_barrier(shards, || node.connections().new_id()).await
        && node.catch_up(node::ANSWER_PATIENCE).await;
    anyhow::ensure!(
        is_current,
        "timed out waiting for the cluster: this node is far behind or cannot reach a majority, or a node's disk is full"
    );
    Ok(())
}
