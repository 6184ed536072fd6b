//! Repairs the data directory of a stopped cluster member that cannot start or continue with it.
//!
//! The identity file is restored from the log's headers. Any other loss can include votes and acknowledged entries, so the
//! node must not use its member ID again. It rejoins as a new member, which has no vote until it has caught up.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cluster::{MemberId, StoredEnd};
use durable::rejoin::{PendingRepair, Rejoin, message_bytes};
use replication::{DataLoss, LogEnds, QuorumCheck, QuorumError, StartError};
use storage::fs::Lock;
use storage::{DiskFs, FileSystem, GroupId, Identity, Index, Log, Snapshots, StorageError};
use tokio::time::{Instant, sleep};
use topology::ShardId;

use crate::Settings;
use crate::metadata_task::state::salvaged_nodes;

/// A request that is in progress can keep the stopped broker, and so its lock, for a short time.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The space that a new log needs, in files: the current one, the next one, room to compact one, and the reserve.
const NEW_LOG_FILES: u64 = 4;
/// The files that remain of a pruned log: the corrupt one and the newest one.
const PRUNED_LOG_FILES: u64 = 2;
/// The log retries a bad block for ten seconds. After this many entries, the repair saves a shard's messages only up to the next one.
const MAX_ENTRIES_IN_BAD_BLOCKS: u32 = 6;

/// Prepares the data directory for another start. Waits up to `timeout` for the other nodes, and blocks on the disk.
/// Returns `false`, and changes nothing, if the node has no peers or its operator has chosen another remedy.
/// Calls `on_locked` when it has locked the directory.
///
/// # Errors
/// The other nodes cannot replace the lost data, and the directory is unchanged; or a file system error.
pub async fn repair(
    settings: &Settings,
    loss: &DataLoss,
    timeout: Option<Duration>,
    on_locked: impl FnOnce(),
) -> Result<bool, QuorumError> {
    let Some(own) = settings.cluster.as_ref().filter(|_| !settings.accept_damage) else { return Ok(false) };
    let dir = &settings.data_dir;
    let _lock = lock(dir).await.map_err(StartError::from)?;
    on_locked();
    let stored = Identity::load(&DiskFs, dir).ok().flatten();
    let Some(identity) = stored.or_else(|| Identity::of_log(&DiskFs, &dir.join("log"))) else { return Ok(false) };
    let snapshots = Snapshots::open(Arc::new(DiskFs), &dir.join("snapshots"), identity.node);
    let snapshots = snapshots.map_err(StartError::from)?;
    let Some(check) = QuorumCheck::new(own, identity.node, &snapshots) else { return Ok(false) };
    let (nodes, me) = (salvaged_nodes(&snapshots, dir), MemberId::of(identity.node).raw());
    let others = nodes.added.into_iter().filter(|(id, _)| *id != me && !nodes.removed.contains(id));
    let check = check.with_members(others.map(|(_, node)| (node.name, node.address)).collect());
    let (file, detail) = match loss {
        DataLoss::File(damage) => (damage.file.clone(), format!("{} (at byte {})", damage.lost, damage.offset)),
        DataLoss::Group(detail) => (dir.clone(), detail.clone()),
    };
    if stored.is_none() {
        restore_identity(dir, identity, PendingRepair { quarantine: 0, file, detail }).map_err(StartError::from)?;
        tracing::warn!(error = %loss, "restored the node identity from the write-ahead log");
        return Ok(true);
    }
    tracing::error!(error = %loss, "this node has lost Raft state; waiting for a majority of the other nodes to repair it");
    let log = open_corrupt_log(settings, identity)
        .inspect_err(|error| tracing::warn!(%error, "cannot compare the corrupt log with those of the other nodes"))
        .ok();
    let is_log_intact = log.as_ref().is_some_and(|(_, is_corrupt)| !is_corrupt);
    let log = log.map(|(log, _)| log);
    let mut ends = log.as_ref().map(log_ends).unwrap_or_default();
    let is_comparable = include_snapshots(dir, &mut ends, is_log_intact);
    let cluster = check.wait(settings.durable_shards, &ends, timeout).await?;
    // The tombstone of a replica that has moved away has no history to compare.
    let is_closed = |group: GroupId, end: &StoredEnd| {
        end.last.index == 0 && log.as_ref().is_some_and(|log| cluster::has_tombstone(log, group))
    };
    let has_common_history = is_comparable
        && !cluster.has_replaced_shard()
        && ends
            .iter()
            .all(|(&group, end)| group == durable::METADATA || is_closed(group, end) || cluster.has_verified(group));
    let switch = || {
        let rejoin = Rejoin::begin(dir)?;
        if let Some(log) = log {
            save_superseded_messages(dir, &log, &ends, cluster.superseded_groups())?;
        }
        cluster.store_joined(&rejoin.snapshots()?)?;
        if cluster.has_replaced_shard() {
            rejoin.mark_replaced_shard()?;
        }
        // The catch-up deletes the messages of another history, which can be their only copy.
        if !has_common_history && has_room_for_second_copy(settings) {
            rejoin.quarantine_messages()?;
            let note =
                "its segments and streams were quarantined, because the other nodes could not verify their history";
            return rejoin.commit(file, format!("{detail}; {note}")).map(|quarantine| (quarantine, false));
        }
        for shard in ShardId::all(cluster.shard_count()) {
            shards::replica_snapshot::checkpoint_for_repair(&DiskFs, dir, &rejoin.staging_dir(), shard)?;
        }
        rejoin.commit(file, detail).map(|quarantine| (quarantine, true))
    };
    let (quarantine, reuses_messages) = switch().map_err(StartError::from)?;
    tracing::warn!(
        directory = %quarantine.display(),
        has_common_history,
        reuses_messages,
        "quarantined the write-ahead log and the snapshots; rejoining the cluster as a new member"
    );
    if let Err(error) = make_room_for_catch_up(settings) {
        tracing::warn!(%error, "cannot free disk space for the catch-up; delete the quarantine directory if the disk fills up");
    }
    Ok(true)
}

fn log_ends(log: &Log) -> LogEnds {
    let groups = log.groups().into_iter().filter(|group| group.0 < replication::INCOMING_GROUP_OFFSET);
    groups.filter_map(|group| Some((group, StoredEnd::read(log, group)?))).collect()
}

/// Marks the entries in the shards' snapshots as committed. Returns whether the log has them all, so that a comparison of the log also
/// covers the segments and streams.
fn include_snapshots(dir: &Path, ends: &mut LogEnds, is_log_intact: bool) -> bool {
    let mut is_complete = ends.contains_key(&durable::METADATA);
    for shard in ShardId::all(ShardId::MAX_COUNT) {
        let Some(applied) = shards::replica_snapshot::applied_index(&DiskFs, dir, shard) else {
            // An unreadable snapshot can include entries that a corrupt log has lost.
            let is_missing = matches!(shards::replica_snapshot::path(dir, shard).try_exists(), Ok(false));
            is_complete &= is_missing || is_log_intact && ends.contains_key(&durable::shard_group(shard));
            continue;
        };
        match ends.get_mut(&durable::shard_group(shard)).filter(|end| applied <= end.last.index) {
            Some(end) => {
                end.committed.index = end.committed.index.max(applied);
                end.committed.max_term = end.committed.max_term.max(end.last.max_term);
            }
            None => is_complete = false,
        }
    }
    is_complete
}

/// Saves the messages that follow the last known commit in these groups, as a node with an intact log would.
fn save_superseded_messages(dir: &Path, log: &Log, ends: &LogEnds, groups: &[GroupId]) -> Result<(), StorageError> {
    let mut bad_entries = 0;
    for (&group, end) in ends.iter().filter(|(group, _)| **group != durable::METADATA && groups.contains(group)) {
        let range = (Index(end.committed.index).next(), Index(end.last.index));
        let skip = |error: StorageError| {
            bad_entries += u32::from(error.is_refusal());
            if error.damage().is_none() || error.is_refusal() && bad_entries > MAX_ENTRIES_IN_BAD_BLOCKS {
                return Err(error);
            }
            tracing::warn!(%error, "skipped unreadable messages while saving a queue to a file");
            Ok(())
        };
        match shards::discarded::write_messages(&DiskFs, dir, log, group, range, skip) {
            Err(error) if error.damage().is_some() => {
                tracing::warn!(%error, "cannot read messages that the cluster lacks")
            }
            written => written?,
        }
    }
    Ok(())
}

/// Whether the disk can hold `bytes` and a new log without a disk alarm, which would block the publishers of all nodes.
fn has_room(settings: &Settings, free_bytes: u64, bytes: u64) -> bool {
    let needed = bytes + NEW_LOG_FILES * u64::from(settings.log_file_bytes);
    free_bytes.saturating_sub(settings.disk_free_limit_bytes.bytes()) >= needed
}

/// The free disk space that the copy of a stream segment must leave at startup. The original stays in quarantine, so the disk alarm
/// would persist if the new log or the catch-up needed the space of the copy.
pub(crate) fn reserved_bytes(settings: &Settings) -> u64 {
    let dir = &settings.data_dir;
    let catch_up_bytes = PendingRepair::load(&DiskFs, dir).map_or(0, |pending| pending.quarantined_bytes(dir));
    let log_bytes = NEW_LOG_FILES * u64::from(settings.log_file_bytes);
    settings.disk_free_limit_bytes.bytes().saturating_add(log_bytes + catch_up_bytes)
}

/// Whether the catch-up can fetch all segments and streams again. The messages in the log take the space that its pruning frees.
/// If the free space is unknown, the answer is the one that deletes no data.
fn has_room_for_second_copy(settings: &Settings) -> bool {
    let dir = &settings.data_dir;
    let bytes = message_bytes(dir) + PRUNED_LOG_FILES * u64::from(settings.log_file_bytes);
    DiskFs.free_bytes(dir).ok().is_none_or(|free_bytes| has_room(settings, free_bytes, bytes))
}

/// Prunes the quarantined log early if the disk cannot hold a second copy of the quarantined files. The catch-up could otherwise
/// never finish. The caller has just verified that a majority has the data.
fn make_room_for_catch_up(settings: &Settings) -> std::io::Result<()> {
    let dir = &settings.data_dir;
    let Some(pending) = PendingRepair::load(&DiskFs, dir) else { return Ok(()) };
    let (free_bytes, quarantined_bytes) = (DiskFs.free_bytes(dir)?, pending.quarantined_bytes(dir));
    if has_room(settings, free_bytes, quarantined_bytes) {
        return Ok(());
    }
    tracing::warn!(
        free_bytes,
        quarantined_bytes,
        "catch-up needs disk space; deleting quarantined write-ahead log files first"
    );
    pending.prune_log(dir)
}

/// Whether other nodes may rely on entries that this node has acknowledged. The caller reports an unusable directory.
///
/// # Errors
/// The node has had a log, and all of it is missing. It would otherwise start a new log under its old member ID.
/// With `--accept-damage`, that loss is recorded instead.
pub(crate) fn is_log_replicated(settings: &Settings) -> Result<bool, StorageError> {
    let dir = &settings.data_dir;
    let Some((identity, snapshots, _lock)) = open_existing(dir) else { return Ok(false) };
    let peers = settings.cluster.as_ref().and_then(|own| QuorumCheck::new(own, identity.node, &snapshots));
    let log = dir.join("log");
    let is_missing = match DiskFs.list(&log) {
        Ok(files) => !files.iter().any(|file| file.name.ends_with(".log")),
        Err(error) => error.kind() == ErrorKind::NotFound,
    };
    let has_had_log = QuorumCheck::has_met_peers(identity.node, &snapshots)
        || peers.is_none() && replication::stored_formation::is_founded(&snapshots);
    if is_missing && has_had_log {
        if !settings.accept_damage {
            return Err(StorageError::damaged(log, 0, "all write-ahead log files are missing"));
        }
        storage::Log::begin_accepting_loss(&DiskFs, &log)?;
    }
    Ok(peers.is_some())
}

/// Refuses `--accept-damage` on a cluster member before the log is opened. Opening would continue the log after the corruption, so
/// the next start would not notice the loss, and would vote without entries that the node has acknowledged.
///
/// # Errors
/// The node has other members, or has had some and has lost its member list.
pub(crate) fn check_may_accept_damage(settings: &Settings) -> Result<(), StartError> {
    let dir = &settings.data_dir;
    let Some((identity, snapshots, _lock)) = open_existing(dir) else { return Ok(()) };
    let has_met_peers = QuorumCheck::has_met_peers(identity.node, &snapshots);
    let is_recovering = crate::recovery::stored_formation(settings, snapshots).is_ok_and(|it| it.is_recovering());
    if is_recovering || settings.cluster.is_none() && !has_met_peers {
        return Ok(());
    }
    let (log, is_corrupt) = open_corrupt_log(settings, identity)?;
    let hard_state = log.status(durable::METADATA).map(|status| status.hard_state).unwrap_or_default();
    let members = cluster::Configuration::of_hard_state(&hard_state).unwrap_or_default().members().len();
    if members > 1 || members == 0 && is_corrupt && has_met_peers { Err(accept_damage_refusal()) } else { Ok(()) }
}

fn open_corrupt_log(settings: &Settings, identity: Identity) -> Result<(Log, bool), StorageError> {
    Log::open_read_only(Arc::new(DiskFs), &settings.data_dir.join("log"), identity, crate::start::log_options(settings))
}

pub(crate) fn accept_damage_refusal() -> StartError {
    let text = "--accept-damage is not allowed on a cluster member, because the other nodes have the \
         lost data; start this node without it, and it repairs itself. That needs a majority of the other voters. If the only \
         other member is a standby, recover from the standby instead. If the other nodes are permanently lost, \
         keep the data directory, run `warrenmq recover`, and then start with --accept-damage";
    StartError::Links(text.to_owned())
}

pub(crate) fn open_existing(dir: &Path) -> Option<(Identity, storage::Snapshots, Box<dyn Lock>)> {
    Identity::load(&DiskFs, dir).ok()??;
    // Opening completes an interrupted rejoin, which changes the identity.
    let (snapshots, lock) = durable::open_snapshots(dir).ok()?;
    Some((Identity::load(&DiskFs, dir).ok()??, snapshots, lock))
}

async fn lock(dir: &Path) -> Result<Box<dyn Lock>, StorageError> {
    let started = Instant::now();
    loop {
        match DiskFs.lock(&dir.join("lock")) {
            Err(error) if error.kind() == ErrorKind::WouldBlock && started.elapsed() < LOCK_TIMEOUT => {}
            result => return result.map_err(StorageError::io("lock", dir)),
        }
        sleep(LOCK_RETRY_INTERVAL).await;
    }
}

fn restore_identity(dir: &Path, identity: Identity, finding: PendingRepair) -> Result<(), StorageError> {
    let path = dir.join("identity");
    if path.exists() {
        let quarantined = storage::fs::free_name(&DiskFs, &path, "damaged")?;
        DiskFs.rename(&path, &quarantined).map_err(StorageError::io("rename", &path))?;
    }
    // The record of an unfinished rejoin is still needed.
    if PendingRepair::load(&DiskFs, dir).is_none() {
        finding.store(dir)?;
    }
    identity.store(&DiskFs, dir)
}
