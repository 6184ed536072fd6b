//! The coordinator's requests to another node that takes part in a backup. `remote_server.rs` answers them.
//!
//! A request is the administrative request `backup`, and needs [`inboxes::FeatureLevel::PARTIAL_REPLICATION`]. A response is the byte 0
//! and a result, or the byte 1 and the text of an error.
//!
//! | Step | The participant | Result |
//! |---|---|---|
//! | `prepare` | Passes a read barrier | `null` |
//! | `start` | Opens a session, pins its files and takes the snapshots | `null` |
//! | `finish` | Passes a read barrier and ends the recording | The manifest's entries, as JSON |
//! | `select` | Compares the queues with the previous backup, and starts to read | Queue IDs with their `copied_from`, as JSON |
//! | `read` | | The next bytes of its frames; none if they are not ready |
//! | `keep_alive` | Extends the session | `null` |
//! | `close` | Ends the session | `null` |
//!
//! The frames are those of the backup format, first for the queues and then for the streams. Each part has blocks, a `Missing` frame and
//! an `End` frame.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail};
use backup::Missing;
use backup::frame::{Kind, Reader};
use bytes::{Buf as _, Bytes};
use cluster::MemberId;
use node::Node;
use replication::PeerRequest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use topology::{QueueRecord, ShardId};

use super::copy::{Sink, Wanted};
use crate::request::Request;

pub(super) const SUCCEEDED: u8 = 0;
pub(super) const FAILED: u8 = 1;
/// How long a participant may take to start a response. It exceeds the timeouts of the two parts of a read barrier.
const STEP_TIMEOUT: Duration = Duration::from_secs(70);
/// How often the coordinator extends a session.
pub(super) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The number of this node's next session.
static NEXT_SESSION: AtomicU64 = AtomicU64::new(0);

/// A request to a participant.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct BackupRequest {
    /// The coordinator's incarnation, and a number within it.
    pub(super) session: (u64, u64),
    pub(super) shards: Vec<u32>,
    pub(super) step: Step,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Step {
    Prepare,
    Start,
    Finish,
    Select(Wanted),
    Read,
    KeepAlive,
    Close,
}

/// The address of a session on a participant.
struct Session {
    node: Arc<Node>,
    member: MemberId,
    id: (u64, u64),
    shards: Vec<u32>,
}

impl Session {
    async fn request(&self, step: Step) -> anyhow::Result<Bytes> {
        let (peers, shards) = (self.node.peers(), self.shards.clone());
        let request = Request::Backup(BackupRequest { session: self.id, shards, step }).encode();
        let response = peers.request_data(self.member, PeerRequest::Admin(request), STEP_TIMEOUT).await;
        let (name, response) =
            (peers.name_of(self.member).unwrap_or_default(), Bytes::from(response.unwrap_or_default()));
        match response.split_first() {
            Some((&SUCCEEDED, _)) => Ok(response.slice(1..)),
            Some((&FAILED, text)) => bail!("node {name} cannot back up its shards: {}", String::from_utf8_lossy(text)),
            _ => bail!("node {name} has stopped responding; try again"),
        }
    }

    async fn call<T: DeserializeOwned>(&self, step: Step) -> anyhow::Result<T> {
        serde_json::from_slice(&self.request(step).await?).context("the response of another node is invalid")
    }

    /// Extends the session until `ended` closes, and then closes it.
    async fn keep_alive(self: Arc<Self>, ended: oneshot::Receiver<()>) {
        let extend = async {
            loop {
                tokio::time::sleep(KEEP_ALIVE_INTERVAL).await;
                // The next step reports a failure. An overloaded node drops requests, so this one must not wait for long.
                let _ = tokio::time::timeout(KEEP_ALIVE_INTERVAL, self.request(Step::KeepAlive)).await;
            }
        };
        tokio::select! {
            _ = ended => {}
            () = extend => {}
        }
        let _ = self.request(Step::Close).await;
    }
}

/// Another node's part of a backup. Dropping it releases the files of that node.
pub(super) struct RemoteCapture {
    session: Arc<Session>,
    _keep_alive: oneshot::Sender<()>,
}

/// Runs a step on all participants concurrently. The results are in no particular order.
pub(super) async fn on_all<T: DeserializeOwned + Send + 'static>(
    participants: &[RemoteCapture],
    step: Step,
) -> anyhow::Result<Vec<T>> {
    let (mut calls, mut results) = (JoinSet::new(), Vec::new());
    for participant in participants {
        let (session, step) = (Arc::clone(&participant.session), step.clone());
        calls.spawn(async move { session.call::<T>(step).await });
    }
    while let Some(result) = calls.join_next().await {
        results.push(result??);
    }
    Ok(results)
}

impl RemoteCapture {
    pub(super) fn new(node: &Arc<Node>, member: MemberId, shards: &[ShardId]) -> Self {
        let id = (node.peers().incarnation(), NEXT_SESSION.fetch_add(1, Ordering::Relaxed));
        let shards = shards.iter().map(|shard| shard.0).collect();
        let session = Arc::new(Session { node: Arc::clone(node), member, id, shards });
        let (keep_alive, ended) = oneshot::channel();
        tokio::spawn(Arc::clone(&session).keep_alive(ended));
        Self { session, _keep_alive: keep_alive }
    }

    /// Starts a task that makes the remaining requests for the copying thread. It reads one response ahead.
    pub(super) fn into_blocking(self, records: &[(String, Arc<QueueRecord>)]) -> RemoteFrames {
        let is_stored_there =
            |record: &QueueRecord| record.location.shard().is_some_and(|shard| self.session.shards.contains(&shard.0));
        let queues =
            records.iter().filter(|(_, record)| is_stored_there(record)).map(|(_, record)| record.id.0).collect();
        let ((select, selected), (sender, responses)) = (oneshot::channel(), mpsc::channel(1));
        tokio::spawn(async move {
            let capture = self;
            let Ok(wanted) = selected.await else { return };
            let read_all = async {
                let mut step = Step::Select(wanted);
                loop {
                    let response = capture.session.request(std::mem::replace(&mut step, Step::Read)).await;
                    let has_failed = response.is_err();
                    if sender.send(response).await.is_err() || has_failed {
                        return;
                    }
                }
            };
            tokio::select! {
                () = read_all => {}
                () = sender.closed() => {}
            }
        });
        RemoteFrames { queues, select: Some(select), responses, rest: Bytes::new() }
    }
}

/// The frames of a participant. Its methods block.
pub(super) struct RemoteFrames {
    /// The IDs of the queues in its shards.
    queues: BTreeSet<u64>,
    select: Option<oneshot::Sender<Wanted>>,
    responses: mpsc::Receiver<anyhow::Result<Bytes>>,
    /// The unread part of the last response.
    rest: Bytes,
}

impl RemoteFrames {
    fn next_response(&mut self) -> anyhow::Result<Bytes> {
        self.responses.blocking_recv().context("the node is shutting down")?
    }

    /// Starts the copy. Returns the first sequence number or offset that is copied, by queue ID.
    pub(super) fn select(&mut self, wanted: &Wanted) -> anyhow::Result<Vec<(u64, u64)>> {
        let wanted = wanted.only(&self.queues);
        let _ = self.select.take().map(|select| select.send(wanted));
        Ok(serde_json::from_slice(&self.next_response()?)?)
    }

    /// Passes the blocks of the next part to `sink`. Returns the messages that the participant has omitted.
    pub(super) fn relay(&mut self, sink: &mut Sink<'_>) -> anyhow::Result<Missing> {
        // A part ends with a response, so the reader's buffer takes nothing of the next part.
        let (mut frames, mut buffer, mut missing) = (Reader::new(self), Vec::new(), Missing::new());
        loop {
            let header = frames.header()?;
            let payload = frames.payload(&header, &mut buffer)?;
            match header.kind {
                Kind::End => return Ok(missing),
                Kind::Missing => missing = serde_json::from_slice(payload)?,
                _ => sink(&header, payload)?,
            }
        }
    }
}

impl Read for RemoteFrames {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            self.rest = self.next_response().map_err(io::Error::other)?;
        }
        let length = buffer.len().min(self.rest.len());
        self.rest.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}
