//! Scrubbing: reads all data files of the node and verifies their checksums. `repair.rs` handles the findings.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use runtime::clock;
use storage::{FileId, FileNumber, Identity, StorageError};
use stream::Finding;
use tokio::time::Instant;
use topology::ShardId;

use super::stream_repair::describe_chunk;
use super::{can_repair, forget_transient_read_errors};
use crate::context::blocking;
use crate::context::integrity_state::{Corruption, Subject};
use crate::rate_limit::RateLimit;
use crate::replica_snapshot;
use crate::shards::Shards;

/// The pause after a background scrub is at least this multiple of its duration. A large store is thus scrubbed a tenth of the time.
const PAUSE_FACTOR: u32 = 9;
/// Each step counts as at least this many bytes, so that the rate also limits the number of small files per second.
const MIN_STEP_BYTES: u64 = 16 << 10;
/// How often a scrub on request checks whether its findings are repaired.
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The result of [`scrub`].
#[derive(Clone, Debug)]
pub struct ScrubReport {
    /// The bytes that were verified.
    pub bytes: u64,
    /// The corruption that was repaired since the scrub began, followed by all that is unrepaired.
    pub findings: Vec<Corruption>,
    /// The errors of files that could not be read, and so were not verified.
    pub errors: Vec<String>,
}

/// The background scrubber.
pub(crate) async fn run(shards: Arc<Shards>) {
    let settings = shards.settings().integrity;
    let mut pause = settings.scrub_interval;
    while !settings.scrub_interval.is_zero() {
        tokio::time::sleep(pause).await;
        let started = Instant::now();
        Pass::run(&shards, settings.scrub_bytes_per_second).await;
        pause = settings.scrub_interval.max(started.elapsed() * PAUSE_FACTOR);
    }
}

/// Verifies all data of this node without a rate limit, and then waits up to `repair_timeout` for the repairs.
///
/// With `accepts_loss`, the read errors in the affected files count as corruption. The repair then gives up the unreadable messages of
/// which no other replica has an intact copy.
pub async fn scrub(shards: &Arc<Shards>, repair_timeout: Duration, accepts_loss: bool) -> ScrubReport {
    let integrity = shards.integrity();
    let _exclusive = integrity.requested_scrub.lock().await;
    let started_ms = clock::system_ms();
    let Pass { bytes, errors, .. } = Pass::run(shards, 0).await;
    if accepts_loss {
        let has_messages = |it: &Subject| matches!(it, Subject::Messages(_) | Subject::Stream { .. });
        for subject in integrity.open_subjects().into_iter().filter(|it| has_messages(it) && can_repair(shards, it)) {
            integrity.accept_loss(&subject);
        }
    }
    integrity.new_finding.notify_one();
    let scrubbed_at = Instant::now();
    while integrity.open_subjects().iter().any(|it| can_repair(shards, it)) && scrubbed_at.elapsed() < repair_timeout {
        tokio::time::sleep(REPAIR_POLL_INTERVAL).await;
    }
    let (unrepaired, mut findings) = (integrity.unrepaired(), integrity.repaired());
    findings.retain(|finding| finding.repaired_at_ms >= Some(started_ms));
    findings.extend(unrepaired);
    ScrubReport { bytes, findings, errors }
}

/// One pass over all files.
struct Pass {
    shards: Arc<Shards>,
    rate: RateLimit,
    bytes: u64,
    errors: Vec<String>,
}

impl Pass {
    /// Read errors beyond this number are only logged.
    const MAX_ERRORS: usize = 100;

    async fn run(shards: &Arc<Shards>, bytes_per_second: u64) -> Self {
        let rate = RateLimit::new(bytes_per_second);
        let mut pass = Self { shards: Arc::clone(shards), rate, bytes: 0, errors: Vec::new() };
        let store = shards.store();
        let node = Arc::clone(shards);
        blocking(move || forget_transient_read_errors(&node)).await;
        pass.verify_snapshots().await;
        for number in (store.log().oldest_file().0..=store.log().end().0.0).map(FileNumber) {
            pass.verify_file(FileId::log(number), move |shards, at| shards.store().log().verify(number, at)).await;
        }
        for number in store.segments().numbers() {
            let verify = move |shards: &Shards, at| match shards.store().segments().verify(number, at) {
                // Compaction has deleted the segment during the read.
                Err(_) if !shards.store().segments().numbers().contains(&number) => Ok(None),
                result => result,
            };
            pass.verify_file(FileId::segment(number), verify).await;
        }
        for stream in store.streams().all() {
            pass.verify_stream(&stream).await;
        }
        shards.integrity().count_scrub();
        pass
    }

    async fn count(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.shards.integrity().count_scrubbed(bytes);
        self.rate.consume(bytes.max(MIN_STEP_BYTES)).await;
    }

    fn unreadable(&mut self, error: &dyn std::fmt::Display) {
        tracing::warn!(%error, "scrub cannot read a file; the next scrub tries again");
        if self.errors.len() < Self::MAX_ERRORS {
            self.errors.push(error.to_string());
        }
    }

    /// Runs a verification on a background thread, and records its error.
    async fn step<T: Send + 'static>(
        &mut self,
        subject: Subject,
        verify: impl FnOnce(&Shards) -> Result<T, StorageError> + Send + 'static,
    ) -> Option<T> {
        let shards = Arc::clone(&self.shards);
        let result = blocking(move || verify(&shards)).await;
        if let Err(error) = &result
            && !self.shards.integrity().found_in(subject, error)
        {
            self.unreadable(error);
        }
        result.ok()
    }

    async fn verify_snapshots(&mut self) {
        let identity = Subject::Other(self.shards.store().dir().join("identity"));
        let subject = identity.clone();
        self.step(identity, move |shards| restore_identity(shards, &subject)).await;
        for name in self.shards.store().snapshots().names() {
            let subject = Subject::Snapshot(name.clone());
            let bytes = self.step(subject, move |shards| shards.store().snapshots().verify(&name)).await;
            self.count(bytes.unwrap_or(0)).await;
        }
        for shard_id in self.shards.table().shard_ids() {
            let verify = move |shards: &Shards| {
                shards.with_replica(shard_id, |replica| replica.state().report_missing_files());
                verify_shard_snapshot(shards, shard_id)
            };
            let bytes = self.step(Subject::ShardSnapshot(shard_id), verify).await;
            self.count(bytes.unwrap_or(0)).await;
        }
    }

    /// Verifies a log file or segment up to its first corruption. The repair replaces the whole file.
    async fn verify_file<F>(&mut self, file: FileId, verify: F)
    where
        F: Fn(&Shards, u32) -> Result<Option<u32>, StorageError> + Copy + Send + 'static,
    {
        let mut offset = 0;
        while let Some(Some(end)) = self.step(Subject::Messages(file), move |shards| verify(shards, offset)).await {
            self.count((end - std::mem::replace(&mut offset, end)).into()).await;
        }
    }

    async fn verify_stream(&mut self, stream: &Arc<stream::Stream>) {
        let mut scrub = stream.scrub();
        loop {
            let step = blocking(move || {
                let mut findings = Vec::new();
                let verified = scrub.step(&mut findings);
                (scrub, verified, findings)
            });
            let (verified, findings);
            (scrub, verified, findings) = step.await;
            findings.into_iter().for_each(|finding| self.record(stream.id(), finding));
            match verified {
                Ok(Some(bytes)) => self.count(bytes).await,
                Ok(None) => return,
                Err(error) => self.unreadable(&format_args!("stream {}: {error}", stream.id())),
            }
        }
    }

    fn record(&self, id: u64, finding: Finding) {
        let integrity = self.shards.integrity();
        match finding {
            Finding::Corrupt(path, offset) => {
                integrity.found(Subject::Stream { id, offset }, path, &describe_chunk(offset, false));
            }
            Finding::Unreadable(path, offset) => {
                integrity.found(Subject::Stream { id, offset }, path, &describe_chunk(offset, true));
            }
            Finding::Rewritten(path) => {
                let subject = Subject::Other(path.clone());
                integrity.found(subject.clone(), path, "the index or the magic number is unreadable");
                integrity.resolved(&subject);
            }
        }
    }
}

/// Rewrites the identity file if it is corrupt or missing.
fn restore_identity(shards: &Shards, subject: &Subject) -> Result<(), StorageError> {
    let store = shards.store();
    let (fs, dir) = (&**store.fs(), store.dir());
    match Identity::load(fs, dir) {
        Ok(Some(_)) => {}
        Err(error) if error.is_refusal() => return Err(error),
        _ => {
            shards.integrity().found(subject.clone(), dir.join("identity"), "the node identity is unreadable");
            store.identity().store(fs, dir)?;
        }
    }
    shards.integrity().resolved(subject);
    Ok(())
}

/// Verifies the snapshot of a durable shard, and returns its size.
pub(crate) fn verify_shard_snapshot(shards: &Shards, shard_id: ShardId) -> Result<u64, StorageError> {
    let store = shards.store();
    let path = replica_snapshot::path(store.dir(), shard_id);
    let has_snapshot = || shards.with_replica(shard_id, |replica| replica.state().has_snapshot()) == Some(true);
    let must_exist = has_snapshot();
    match store.fs().read(&path) {
        Ok(bytes) if replica_snapshot::decode_parts(&bytes).is_some() => Ok(bytes.len() as u64),
        Ok(_) => Err(StorageError::damaged(path, 0, "the snapshot is unreadable")),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(StorageError::read(path, 0)(error)),
        // The replica may have closed during the read.
        Err(_) if must_exist && has_snapshot() => Err(StorageError::damaged(path, 0, "the file is missing")),
        Err(_) => Ok(0),
    }
}
