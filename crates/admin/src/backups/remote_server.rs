//! Takes part in a backup that another node coordinates. `remote.rs` describes the requests.
//!
//! A session pins this node's files. It expires without requests, so a coordinator that has failed does not keep them pinned.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use backup::frame::{Header, Kind, Writer};
use bytes::Bytes;
use node::Node;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use topology::ShardId;

use super::cancellation::Cancellation;
use super::copy::{Output, Part, Selection, Wanted};
use super::participant::{FinishedCapture, StartedCapture};
use super::remote::{BackupRequest, FAILED, KEEP_ALIVE_INTERVAL, SUCCEEDED, Step};
use super::{on_thread, read_barrier};
use crate::{Admin, Administration};

/// A session ends after this time without a request.
const SESSION_TIMEOUT: Duration = Duration::from_secs(15);
/// Each node coordinates one backup at a time. The sessions of a node that has restarted can remain for a while.
const MAX_SESSIONS: usize = 2 * cluster::MAX_MEMBERS;
/// The size of a response with frames. Other inter-node traffic waits behind it.
const RESPONSE_BYTES: usize = 1 << 20;
/// How long a request waits for frames. The coordinator repeats it.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

type Pieces = mpsc::Receiver<anyhow::Result<Vec<u8>>>;

/// What a session holds between two steps.
enum Stage {
    Started(StartedCapture),
    Finished(FinishedCapture),
    /// A thread reads the messages. It ends when the receiver is dropped.
    Copying(Pieces),
    Cancelled(&'static str),
}

struct Session {
    /// `None` during a step.
    stage: Option<Stage>,
    used_at: Instant,
}

/// The open sessions by ID.
#[derive(Default)]
pub(crate) struct BackupSessions(Mutex<BTreeMap<(u64, u64), Session>>);

impl std::fmt::Debug for BackupSessions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackupSessions").finish_non_exhaustive()
    }
}

impl BackupSessions {
    fn open(&self, id: (u64, u64)) -> anyhow::Result<()> {
        let mut sessions = self.0.lock();
        ensure!(sessions.len() < MAX_SESSIONS, "too many backups are running");
        sessions.insert(id, Session { stage: None, used_at: Instant::now() });
        Ok(())
    }

    /// Extends a session and calls it.
    fn with<T>(&self, id: (u64, u64), call: impl FnOnce(&mut Option<Stage>) -> T) -> anyhow::Result<T> {
        let mut sessions = self.0.lock();
        let session = sessions.get_mut(&id).context("its part of the backup has expired; try again")?;
        session.used_at = Instant::now();
        Ok(call(&mut session.stage))
    }

    fn close(&self, id: (u64, u64)) {
        // The files are released after the lock.
        let _session = self.0.lock().remove(&id);
    }
}

/// Ends a session when it expires. Releases its files when the backup is cancelled, because its thread may be waiting for its turn.
async fn supervise(shared: Weak<Administration>, id: (u64, u64), cancellation: Cancellation) {
    loop {
        sleep(KEEP_ALIVE_INTERVAL).await;
        let Some(shared) = shared.upgrade() else { return };
        let reason = cancellation.reason(&shared.node);
        let (is_expired, _released) = {
            let mut sessions = shared.backup_sessions.0.lock();
            let Some(session) = sessions.get_mut(&id) else { return };
            let released =
                session.stage.as_mut().zip(reason).map(|(it, reason)| std::mem::replace(it, Stage::Cancelled(reason)));
            (session.used_at.elapsed() > SESSION_TIMEOUT, released)
        };
        if is_expired {
            tracing::warn!("released the files of a backup: the coordinating node has stopped responding");
            return shared.backup_sessions.close(id);
        }
    }
}

impl Admin {
    pub(crate) async fn answer_backup(&self, request: BackupRequest) -> Bytes {
        match self.run_backup_step(request).await {
            Ok(result) => [&[SUCCEEDED], &result[..]].concat().into(),
            Err(error) => [&[FAILED], format!("{error:#}").as_bytes()].concat().into(),
        }
    }

    async fn run_backup_step(
        &self,
        BackupRequest { session: id, shards, step }: BackupRequest,
    ) -> anyhow::Result<Vec<u8>> {
        let (node, sessions, null) = (&self.node, &self.shared.backup_sessions, b"null".to_vec());
        let stored_shards = || {
            let is_stored = |shard: &ShardId| shards.contains(&shard.0) && node.shards().reads_locally(*shard);
            let stored: Vec<_> = node.shards().table().shard_ids().filter(is_stored).collect();
            ensure!(stored.len() == shards.len(), "a replica has moved to another node; try again");
            Ok(stored)
        };
        let (next, result) = match step {
            Step::Prepare => return read_barrier(node, &stored_shards()?).await.map(|()| null),
            Step::KeepAlive => return sessions.with(id, |_| null),
            Step::Close => {
                sessions.close(id);
                return Ok(null);
            }
            Step::Start => {
                let shards = stored_shards()?;
                sessions.open(id)?;
                tokio::spawn(supervise(Arc::downgrade(&self.shared), id, Cancellation::new(node)));
                (Stage::Started(StartedCapture::new(node, shards).await), null)
            }
            step => continue_session(node, sessions.with(id, Option::take)?, step).await?,
        };
        sessions.with(id, |stage| *stage = Some(next))?;
        Ok(result)
    }
}

async fn continue_session(node: &Arc<Node>, stage: Option<Stage>, step: Step) -> anyhow::Result<(Stage, Vec<u8>)> {
    Ok(match (stage, step) {
        (Some(Stage::Started(capture)), Step::Finish) => {
            let (entries, capture) = capture.finish(node).await?;
            (Stage::Finished(capture), serde_json::to_vec(&entries)?)
        }
        (Some(Stage::Finished(capture)), Step::Select(wanted)) => {
            let (node, (sender, pieces), (done, selected)) = (Arc::clone(node), mpsc::channel(1), oneshot::channel());
            // The thread reports its result through the channels.
            drop(on_thread(move || {
                if let Err(error) = copy(&node, capture, &wanted, done, &sender) {
                    let _ = sender.blocking_send(Err(error));
                }
                Ok(())
            })?);
            (Stage::Copying(pieces), serde_json::to_vec(&selected.await?)?)
        }
        (Some(Stage::Copying(mut pieces)), Step::Read) => {
            let piece = match timeout(READ_TIMEOUT, pieces.recv()).await {
                // The coordinator reads ahead, and ignores this error after the last frame.
                Ok(piece) => piece.ok_or_else(|| anyhow!("the copy has ended"))??,
                Err(_) => Vec::new(),
            };
            (Stage::Copying(pieces), piece)
        }
        (Some(Stage::Cancelled(reason)), _) => bail!(reason),
        _ => bail!("the steps of the backup are out of order"),
    })
}

/// Writes the frames of all parts. Blocks.
fn copy(
    node: &Node,
    capture: FinishedCapture,
    wanted: &Wanted,
    selected: oneshot::Sender<Vec<(u64, u64)>>,
    pieces: &mpsc::Sender<anyhow::Result<Vec<u8>>>,
) -> anyhow::Result<()> {
    backup::lower_priority();
    let mut selection = Selection::new(node, capture, wanted);
    let _ = selected.send(selection.copied_from());
    for part in Part::IN_ORDER {
        let mut writer = Writer::new(BufWriter::with_capacity(RESPONSE_BYTES, PieceWriter(pieces)));
        let mut sink = |header: &Header, payload: &[u8]| writer.write(header, payload);
        let mut output = Output::new(node, &mut sink);
        selection.send(part, &mut output)?;
        let missing = output.into_missing();
        writer.json(Kind::Missing, &missing)?;
        writer.end()?;
    }
    Ok(())
}

/// Turns each write into one response.
struct PieceWriter<'a>(&'a mpsc::Sender<anyhow::Result<Vec<u8>>>);

impl Write for PieceWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(RESPONSE_BYTES)];
        self.0.blocking_send(Ok(piece.to_vec())).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
