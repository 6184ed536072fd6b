//! What all nodes of a cluster have alike, in memory and on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use cluster::MemberId;
use durable::{METADATA, Store};
use metadata::{ClusterOp, Directory, Input as Fields, NodeRecord, Op, OwnerNode, admin, apply_in_cluster, snapshot};
use queue::QueueId;
use replication::FeatureLevel;
use rustc_hash::FxHashMap;
use shards::Shards;
use storage::{Index, Snapshots, StorageError, aside};
use topology::{QueueLocation, QueueRecord};

use super::items::Items;
use super::{INCOMING, NAME};

/// What all nodes have alike, beside the directory.
#[derive(Debug, Default)]
pub(crate) struct Replicated {
    pub(crate) applied: Index,
    /// Of each run of a node the last change that counted.
    pub(super) runs: FxHashMap<u64, u64>,
    /// Where queues in memory live.
    pub(super) homes: FxHashMap<QueueId, OwnerNode>,
    /// The nodes of the cluster.
    pub(crate) nodes: BTreeMap<u64, NodeRecord>,
    /// The removed members. `ClusterOp::AddNode` does not admit them again.
    pub(super) forgotten: BTreeSet<u64>,
}

/// Stores what a node had alone as the state of a cluster that knows of no node yet.
///
/// # Errors
/// The disk.
pub(crate) fn store_replicated(
    snapshots: &Snapshots,
    directory: &Directory,
    applied: Index,
) -> Result<(), StorageError> {
    let state = Replicated { applied, ..Replicated::default() };
    snapshots.store(NAME, &[encode_all(directory, &state, true)]).map(drop)
}

pub(super) fn encode(shards: &Shards, state: &Replicated) -> Bytes {
    encode_all(shards.directory(), state, shards.peers().all_support(FeatureLevel::FORMER_ROUTES))
}

/// The state as bytes: counts and pairs of what is in no directory, then the directory as everywhere, then what lives in memory.
fn encode_all(directory: &Directory, state: &Replicated, has_former_routes: bool) -> Bytes {
    let mut out = BytesMut::new();
    out.extend_from_slice(&(state.runs.len() as u64).to_le_bytes());
    for (run, number) in &state.runs {
        out.extend_from_slice(&run.to_le_bytes());
        out.extend_from_slice(&number.to_le_bytes());
    }
    out.extend_from_slice(&(state.nodes.len() as u64).to_le_bytes());
    for (member, node) in &state.nodes {
        out.extend_from_slice(&member.to_le_bytes());
        node.encode(&mut out);
    }
    out.extend_from_slice(&(state.forgotten.len() as u64).to_le_bytes());
    state.forgotten.iter().for_each(|member| out.extend_from_slice(&member.to_le_bytes()));
    let mut builder = snapshot::Builder::new(state.applied);
    builder.add_directory(directory);
    builder.add_transient(directory, &state.homes);
    if has_former_routes {
        builder.add_former_routes(directory);
    }
    builder.add_mqtt(directory);
    out.extend_from_slice(&builder.finish());
    out.freeze()
}

/// Fills the directory with what is on disk.
///
/// # Errors
/// A damaged state: the node has to get it from the others.
pub(crate) fn restore_replicated(shards: &Shards) -> Result<Replicated, StorageError> {
    let compacted = shards.store().log().status(METADATA).map_or(Index(0), |status| status.compacted.0);
    let mut state = Replicated::default();
    // The second counts if the node ended between the log's taking over of a state from another node and ours.
    for name in [NAME, INCOMING] {
        if state.applied >= compacted && state.applied > Index(0) {
            break;
        }
        let loaded = match shards.store().snapshots().load(name) {
            Err(StorageError::Damaged(damage)) if shards.store().accepts_damage() => {
                tracing::error!(error = %damage, "all metadata snapshots are corrupt; recovering what the write-ahead log still contains");
                shards.store().snapshots().set_aside(name)?;
                None
            }
            loaded => loaded?,
        };
        // A received snapshot is ahead of the log if the node stopped before the log had accepted it.
        let is_unaccepted =
            |contents: &[u8]| name == INCOMING && index_of(contents).is_some_and(|index| index > compacted);
        if let Some(loaded) = loaded.filter(|it| !is_unaccepted(&it.contents)) {
            let damaged = || {
                StorageError::damaged(
                    name,
                    0,
                    "the metadata snapshot (exchanges, queues, bindings and users) is unreadable",
                )
            };
            shards.directory().clear();
            state = decode(shards, &loaded.contents).ok_or_else(damaged)?;
            // The next transfer replaces the received file.
            if name == INCOMING
                && let Err(error) = shards.store().snapshots().store(NAME, std::slice::from_ref(&loaded.contents))
            {
                tracing::error!(%error, "cannot install the received metadata snapshot on disk; the next start will complete this");
            }
        }
    }
    Ok(state)
}

/// The location of a transient queue of `owner`.
pub(super) fn location_of_owner(shards: &Shards, owner: &OwnerNode, queue: QueueId) -> QueueLocation {
    match MemberId::from_raw(owner.member) {
        Some(_) if owner.run == shards.peers().incarnation() => shards.table().memory_location(queue),
        Some(member) if shards.peers().has_links() => {
            // Listings need the owner's slot even if no client uses the queue.
            shards.table().remote_slot(member);
            QueueLocation::RemoteMemory(owner.member)
        }
        // The queue is left from an earlier incarnation, and is deleted before clients are served.
        _ => QueueLocation::LocalMemory(0),
    }
}

/// The membership changes in a stopped node's snapshot and log.
#[derive(Default)]
pub(crate) struct StoredNodes {
    /// It includes the nodes that the log removes later.
    pub(crate) added: BTreeMap<u64, NodeRecord>,
    pub(crate) removed: BTreeSet<u64>,
}

/// Reads the membership changes of a stopped node, including uncommitted ones.
///
/// # Errors
/// The snapshot or the log cannot be read.
pub(crate) fn stored_nodes(store: &Store) -> Result<StoredNodes, StorageError> {
    let mut nodes = nodes_in_snapshot(store.snapshots())?;
    let Some(status) = store.log().status(METADATA) else { return Ok(nodes) };
    durable::for_each_entry(store.log(), METADATA, status.compacted.0, status.last, |entry| {
        if entry.tag == cluster::PROPOSED_TAG {
            add_nodes(&entry.payload, &mut nodes);
        }
        Ok::<(), StorageError>(())
    })?;
    Ok(nodes)
}

/// The membership changes in the intact parts of a corrupt data directory. It reads all log files, and changes nothing.
pub(crate) fn salvaged_nodes(snapshots: &Snapshots, data_dir: &Path) -> StoredNodes {
    let mut nodes = nodes_in_snapshot(snapshots).unwrap_or_default();
    let files = std::fs::read_dir(data_dir.join("log")).into_iter().flatten().flatten().map(|file| file.path());
    for path in files.filter(|path| path.extension().is_some_and(|it| it == "log")).collect::<BTreeSet<_>>() {
        // An unreadable file names no node.
        let _ = aside::read(&path, &mut |found| {
            if let (aside::Content::Entry { group: METADATA, payload, .. }, false) = (found.content, found.is_damaged) {
                add_nodes(&payload, &mut nodes);
            }
        });
    }
    nodes
}

/// Adds the membership changes of a log entry.
fn add_nodes(payload: &[u8], nodes: &mut StoredNodes) {
    for (.., change) in Items::new(payload).into_iter().flatten().flatten() {
        let Op::Cluster(op) = change.op else { continue };
        match *op {
            ClusterOp::AddNode { member, node } => {
                nodes.added.insert(member, node);
                nodes.removed.remove(&member);
            }
            ClusterOp::RemoveNode { member } => _ = nodes.removed.insert(member),
            ClusterOp::ReadmitNode { member, replacement }
                if nodes.removed.contains(&member) && !nodes.removed.contains(&replacement) =>
            {
                if let Some(node) = nodes.added.get(&replacement).cloned() {
                    nodes.added.insert(member, node);
                }
                nodes.removed.remove(&member);
                nodes.removed.insert(replacement);
            }
            _ => {}
        }
    }
}

fn nodes_in_snapshot(snapshots: &Snapshots) -> Result<StoredNodes, StorageError> {
    let state = snapshots.load(NAME)?.and_then(|it| Some(decode_header(&it.contents)?.0)).unwrap_or_default();
    Ok(StoredNodes { added: state.nodes, removed: state.forgotten })
}

/// Decodes the part of a snapshot that precedes the directory, and returns the rest.
pub(super) fn decode_header(contents: &[u8]) -> Option<(Replicated, &[u8])> {
    let (count, mut rest) = contents.split_first_chunk()?;
    let mut state = Replicated::default();
    for _ in 0..u64::from_le_bytes(*count) {
        let (run, after) = rest.split_first_chunk()?;
        let (number, after) = after.split_first_chunk()?;
        state.runs.insert(u64::from_le_bytes(*run), u64::from_le_bytes(*number));
        rest = after;
    }
    let mut input = Fields(rest);
    for _ in 0..input.u64().ok()? {
        state.nodes.insert(input.u64().ok()?, NodeRecord::decode(&mut input).ok()?);
    }
    for _ in 0..input.u64().ok()? {
        state.forgotten.insert(input.u64().ok()?);
    }
    Some((state, input.0))
}

/// The last entry that a snapshot includes.
fn index_of(contents: &[u8]) -> Option<Index> {
    Some(snapshot::decode(decode_header(contents)?.1).ok()?.1)
}

pub(super) fn decode(shards: &Shards, contents: &[u8]) -> Option<Replicated> {
    let (mut state, directory) = decode_header(contents)?;
    let (_, applied, changes) = snapshot::decode(directory).ok()?;
    for change in changes {
        let change = change.ok()?;
        if let Op::Admin(op) = &change.op {
            let _ = admin::apply(shards.directory(), &change.vhost, op);
            continue;
        }
        let id = match &change.op {
            Op::DeclareQueue(declare) => declare.id,
            Op::DeclareDelays { id, .. } => *id,
            Op::Cluster(change) => match &**change {
                ClusterOp::DeclareQueue { declare, .. } => declare.id,
                _ => QueueId(0),
            },
            _ => QueueId(0),
        };
        let vhost = shards.directory().vhost(&change.vhost)?;
        if let Op::Cluster(op) = &change.op
            && let ClusterOp::Mqtt(op) = &**op
        {
            metadata::mqtt::apply(&vhost, op, metadata::events::Cause::Elsewhere);
            continue;
        }
        let location_of = |home: &OwnerNode| location_of_owner(shards, home, id);
        let homes = &mut state.homes;
        let mut created = |record: &Arc<QueueRecord>, home: Option<&OwnerNode>| {
            if let Some(home) = home {
                homes.insert(record.id, *home);
            }
        };
        let _ = vhost.apply(metadata::events::Cause::Elsewhere, |topology| {
            apply_in_cluster(topology, &change.op, id, id, &location_of, &mut created)
        });
    }
    state.applied = applied;
    Some(state)
}
