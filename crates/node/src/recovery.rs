//! Recovery from the permanent loss of a majority.
//!
//! The offline step ([`inspect`], then [`begin`]) writes one record with a new cluster ID. The next start makes the node the sole voter
//! of every Raft group and removes the other members from the metadata. It admits no node until that is done, so an interrupted start
//! can safely repeat all of it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cluster::placement::MIN_VOTERS;
use cluster::{Configuration, MemberId, PROPOSED_TAG};
use durable::{METADATA, Store};
use inboxes::{MetadataInput, Query, ShardInput};
use metadata::{AdminOp, Change, ClusterOp, FORMER_CLUSTER_PREFIX, RESTORE, RESTORE_PROGRESS_PREFIX};
use replication::{ClusterSettings, RunningNode, StartError, StoredFormation};
use serde_json::Value;
use shovel::{SHOVEL, STOPPED, UPSTREAM};
use storage::{DiskFs, GroupId, GroupStatus, Identity, Index, Log, Snapshots, StorageError};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::metadata_task::state::{salvaged_nodes, stored_nodes};
use crate::metadata_task::stored_queues::StoredQueues;
use crate::placement::{NodeFlag, StoredPlacement};
use crate::start::log_options;
use crate::{Node, Settings};

/// A node that accepts no connection within this time counts as not running.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How many entries at the end of a log are searched for a timestamp. Elections and membership changes write entries without one.
const MAX_SEARCHED_ENTRIES: usize = 256;
/// How often a recovering node checks whether it leads a shard.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The name of an empty snapshot. If it exists, the start that completes the recovery stops all shovels and federation upstreams.
const STOP_LINKS: &str = "stop-links";

/// What a stopped node has on disk.
#[derive(Debug)]
pub struct LocalCopy {
    /// The cluster's ID.
    pub cluster: [u8; 16],
    /// This node's member ID.
    pub me: MemberId,
    /// The members that the node last knew of, including itself.
    pub members: Vec<Member>,
    /// The members that this copy's metadata has removed. They stay in the Raft groups until other nodes have their data.
    pub removed: Vec<MemberId>,
    /// Where the terms of the metadata log end.
    pub metadata_terms: TermEnds,
    /// The metadata group, followed by the durable shards.
    pub groups: Vec<GroupCopy>,
    /// The virtual host and name of each queue in the shards that were placed on other nodes, or that a standby has not received.
    /// `None` if there is no such shard.
    pub missing_queues: Option<Vec<(String, String)>>,
}

/// This many nodes can be a majority that has no leader yet. A copy cannot rule that out, because the voters can have changed since.
pub const MIN_MAJORITY: usize = 2;

/// The term and the index of the last entry of each term in a log, oldest first. It begins at the compaction point.
#[derive(Debug, Default)]
pub struct TermEnds(pub Vec<(u64, u64)>);

impl TermEnds {
    fn of_metadata(log: &Log) -> Self {
        let Some(GroupStatus { compacted, last, .. }) = log.status(METADATA) else { return Self::default() };
        let mut ends = vec![(compacted.1.0, compacted.0.0)];
        for index in compacted.0.0 + 1..=last.0 {
            // The term of a lost entry is unknown.
            let term = log.term(METADATA, Index(index)).map_or(0, |term| term.0);
            match ends.last_mut() {
                Some(end) if term <= end.0 => end.1 = index,
                _ => ends.push((term, index)),
            }
        }
        Self(ends)
    }

    fn last_term(&self) -> u64 {
        self.0.last().map_or(0, |(term, _)| *term)
    }

    /// Whether the log can have this entry. A later term proves nothing, because a copy can have held elections in a restore drill.
    fn may_have(&self, (term, index): (u64, u64)) -> bool {
        let is_compacted = self.0.first().is_some_and(|first| term < first.0 && index < first.1);
        is_compacted || self.0.iter().any(|end| term == end.0 && index <= end.1)
    }
}

/// The running nodes whose last metadata entry is not in a copy's log, so that they can know of other members. Every majority has a node
/// with all committed entries. A node that the copy has `removed` is in no healthy majority.
#[must_use]
pub fn newer_nodes<'a>(running: &'a [RunningNode], terms: &TermEnds, removed: &[MemberId]) -> Vec<&'a RunningNode> {
    let is_newer = |node: &RunningNode| node.metadata_end.is_none_or(|end| end.1 > 0 && !terms.may_have(end));
    running.iter().filter(|node| node.has_data && !removed.contains(&node.id) && is_newer(node)).collect()
}

/// A member of the cluster.
#[derive(Debug)]
pub struct Member {
    /// Its ID in Raft groups.
    pub id: MemberId,
    /// Its node name.
    pub name: String,
    /// Its inter-node address; empty if unknown.
    pub address: String,
}

/// A stopped node's replica of one Raft group.
#[derive(Debug)]
pub struct GroupCopy {
    /// The group's members. Empty if the node has never received the group's data.
    pub configuration: Configuration,
    /// The index of the last log entry.
    pub last_index: u64,
    /// The time of a shard's newest log entry, in milliseconds since 1970. `None` if the log has no entry with a timestamp.
    pub last_write_ms: Option<u64>,
}

/// Reads the data directory of a stopped node.
///
/// # Errors
/// The directory is in use, unreadable or corrupt.
pub fn inspect(settings: &Settings) -> Result<LocalCopy, StartError> {
    check_segments(settings)?;
    // Opening would otherwise replace a missing log, or extend a truncated one, and hide that loss from the next start.
    crate::startup_repair::is_log_replicated(settings)?;
    let options = storage::LogOptions { is_replicated: true, ..log_options(settings) };
    let (store, ..) = Store::open(Arc::new(DiskFs), &settings.data_dir, options)?;
    let log = store.log();
    let mut groups = Vec::new();
    let stored = StoredQueues::read(store.snapshots(), log)?;
    let count = shards::replica_snapshot::stored_shard_count(&store, settings.durable_shards);
    for group in (0..=count.max(stored.placement.shard_count())).map(GroupId) {
        groups.push(GroupCopy {
            configuration: cluster::stored_members(log, group)?.unwrap_or_default(),
            last_index: log.status(group).map_or(0, |status| status.last.0),
            last_write_ms: if group == METADATA { None } else { last_write_ms(log, group)? },
        });
    }
    let nodes = stored_nodes(&store)?;
    let removed = nodes.removed.into_iter().filter_map(MemberId::from_raw).collect();
    let members = nodes.added.into_iter().filter_map(|(id, node)| {
        Some(Member { id: MemberId::from_raw(id)?, name: node.name.into(), address: node.address.into() })
    });
    let is_member = |member: &Member| groups.iter().any(|group| group.configuration.contains(member.id));
    let mut members: Vec<Member> = members.filter(is_member).collect();
    members.sort_by(|one, other| one.name.cmp(&other.name));
    let formation = stored_formation(settings, store.snapshots().clone())?;
    // Without the cluster's ID, no running node would be recognized as a member.
    formation.restore_if_lost(log)?;
    let cluster = formation.cluster_id_of_members();
    // Without records, a voter lacks a shard only if it has just joined. A standby can lack one indefinitely, because nothing waits for it.
    let me = MemberId::of(store.node_id());
    let is_standby = stored.placement.standbys.contains(&me);
    // A node that is being repaired has the messages of such a shard in files that the recovery does not use.
    let is_repairing = durable::is_repairing(&settings.data_dir);
    let is_missing = |group: GroupId| {
        let copy = groups.get(group.0 as usize);
        (is_standby || is_repairing || stored.placement.shards.contains_key(&group))
            && copy.is_none_or(|copy| copy.configuration.is_empty())
    };
    let missing = stored.shards.iter().filter(|(_, shard)| is_missing(durable::shard_group(**shard)));
    let missing_queues = (1..groups.len() as u32)
        .map(GroupId)
        .any(is_missing)
        .then(|| missing.map(|((vhost, name), _)| (vhost.to_string(), name.to_string())).collect());
    Ok(LocalCopy { cluster, me, members, removed, metadata_terms: TermEnds::of_metadata(log), groups, missing_queues })
}

/// What a stopped node with corrupt data still knows: its cluster's ID, and addresses of other nodes. Either can be missing.
#[must_use]
pub fn known_peers(settings: &Settings) -> (Option<[u8; 16]>, Vec<String>) {
    let dir = &settings.data_dir;
    let Ok((snapshots, _lock)) = durable::open_snapshots(dir) else { return (None, Vec::new()) };
    let me = storage::Identity::load(&DiskFs, dir).ok().flatten().map(|identity| MemberId::of(identity.node).raw());
    // A removal can be uncommitted, so a removed node can still be part of a majority.
    let others = salvaged_nodes(&snapshots, dir).added.into_iter().filter(|(id, _)| Some(*id) != me);
    let formation = stored_formation(settings, snapshots).ok();
    let contacts = formation.iter().flat_map(StoredFormation::contacts).map(|(_, address)| address);
    let addresses = others.map(|(_, node)| node.address).chain(contacts).map(String::from).collect();
    (formation.filter(|it| !it.is_forming()).map(|it| it.cluster_id_of_members()), addresses)
}

/// Whether a stopped node with corrupt data lacks shards that other nodes stored. `None` if the readable data does not show that.
#[must_use]
pub fn lacks_shards(settings: &Settings) -> Option<bool> {
    let (identity, snapshots, _lock) = crate::startup_repair::open_existing(&settings.data_dir)?;
    let log = readable_log(settings, identity)?;
    let member_count = |group| cluster::stored_members(&log, group).ok().flatten().map_or(0, |it| it.members().len());
    let placement = StoredQueues::read(&snapshots, &log).map(|stored| stored.placement).unwrap_or_default();
    let logged = log.groups().into_iter().map(|group| group.0).filter(|id| *id < replication::INCOMING_GROUP_OFFSET);
    let count = logged.fold(settings.durable_shards.max(placement.shard_count()), u32::max);
    let absent: Vec<GroupId> = (1..=count).map(GroupId).filter(|group| member_count(*group) == 0).collect();
    if absent.is_empty() {
        return Some(false);
    }
    // The corruption can hide the shard records. Without a record, each of up to three members stores every shard.
    let members = member_count(METADATA);
    let is_partial = members > MIN_VOTERS
        || placement.standbys.contains(&MemberId::of(identity.node))
        || absent.iter().any(|group| placement.shards.contains_key(group));
    (is_partial || members > 0).then_some(is_partial)
}

/// Opens the log without changing it, also if it is corrupt.
fn readable_log(settings: &Settings, identity: Identity) -> Option<Log> {
    let dir = Some(settings.data_dir.join("log")).filter(|dir| dir.exists())?;
    Log::open_read_only(Arc::new(DiskFs), &dir, identity, log_options(settings)).ok().map(|(log, _)| log)
}

/// How far the system clock of a stopped node was ahead of its cluster's time, unless it has evidently been corrected.
#[must_use]
pub fn clock_lead(settings: &Settings) -> Option<Duration> {
    let (_, snapshots, _lock) = crate::startup_repair::open_existing(&settings.data_dir)?;
    replication::recorded_clock_lead(&snapshots)
}

/// Fails on a corrupt segment. The store of a cluster member would quarantine it and rely on the other nodes.
fn check_segments(settings: &Settings) -> Result<(), StorageError> {
    let dir = &settings.data_dir;
    let (_, _lock) = durable::open_snapshots(dir)?;
    let Some(identity) = storage::Identity::load(&DiskFs, dir)?.filter(|_| !settings.accept_damage) else {
        return Ok(());
    };
    storage::Segments::open(Arc::new(DiskFs), &dir.join("segments"), identity.node, Default::default()).map(drop)
}

/// The time of a shard's newest log entry, in milliseconds since 1970. `None` if the log has no entry with a timestamp.
///
/// # Errors
/// The log cannot be read.
pub fn last_write_ms(log: &Log, group: GroupId) -> Result<Option<u64>, StorageError> {
    let Some(status) = log.status(group) else { return Ok(None) };
    for index in (status.compacted.0.0 + 1..=status.last.0).rev().take(MAX_SEARCHED_ENTRIES) {
        let entries = log.entries(group, Index(index), 1)?;
        let entry = entries.first().filter(|entry| entry.tag == PROPOSED_TAG);
        let time = entry.and_then(|entry| durable::entry::decode(&entry.payload)).map(|entry| entry.now_ms);
        if time.is_some_and(|ms| ms > 0) {
            return Ok(time);
        }
    }
    Ok(None)
}

/// Marks the data directory of a stopped node, so that the node starts as the only member of its cluster. With `stop_links`, its dynamic
/// shovels and federation links do not connect.
///
/// # Errors
/// The directory is in use or cannot be written.
pub fn begin(settings: &Settings, stop_links: bool) -> Result<(), StartError> {
    let dir = &settings.data_dir;
    let (snapshots, _lock) = durable::open_snapshots(dir)?;
    if durable::is_leaving(dir) {
        // The next start would complete the interrupted reset and erase the data.
        durable::cancel_leaving(dir).map_err(StorageError::io("write to", dir))?;
    }
    durable::forget_dismissal(dir).map_err(StorageError::io("write to", dir))?;
    durable::abandon_repair(dir).map_err(StorageError::io("write to", dir))?;
    replication::stored_formation::quarantine_if_corrupt(&snapshots)?;
    if stop_links {
        snapshots.store(STOP_LINKS, &[])?;
    } else {
        snapshots.remove(STOP_LINKS)?;
    }
    let mut random = [0; 16];
    getrandom::fill(&mut random).map_err(|error| StartError::Links(error.to_string()))?;
    Ok(stored_formation(settings, snapshots)?.begin_recovery(storage::identity::uuid(random))?)
}

/// The ID and the formation record of a stopped node whose next start completes a recovery.
fn pending(settings: &Settings) -> Option<(MemberId, StoredFormation)> {
    let (identity, snapshots, _lock) = crate::startup_repair::open_existing(&settings.data_dir)?;
    let formation = stored_formation(settings, snapshots).ok().filter(StoredFormation::is_recovering)?;
    Some((MemberId::of(identity.node), formation))
}

/// Whether the next start of a stopped node completes a recovery.
#[must_use]
pub fn is_pending(settings: &Settings) -> bool {
    pending(settings).is_some()
}

/// Whether the next start of a stopped node completes a recovery that stops the shovels and federation links.
#[must_use]
pub fn stops_links(settings: &Settings) -> bool {
    let has_record = |(_, snapshots, _lock): (_, Snapshots, _)| has_stop_links(&snapshots);
    crate::startup_repair::open_existing(&settings.data_dir).is_some_and(has_record) && is_pending(settings)
}

/// The snapshot has no contents, so an unreadable one counts too.
fn has_stop_links(snapshots: &Snapshots) -> bool {
    !matches!(snapshots.load(STOP_LINKS), Ok(None))
}

/// Repeats the majority check before the start that completes a recovery. The other members can have returned since [`begin`].
///
/// A refusal is stored. A service manager would otherwise repeat the start until one of those members is down.
///
/// # Errors
/// They have a majority, or a node is running that does not accept this node's secret or certificates.
pub async fn check_majority_is_lost(settings: &Settings) -> Result<(), StartError> {
    // A node without a secret contacts no member. Operators start a copy that way to read its messages.
    let Some(own) = settings.cluster.as_ref().filter(|own| own.has_links()) else { return Ok(()) };
    let Some((me, former_ids)) = pending(settings).map(|(me, it)| (me, it.former_ids())) else { return Ok(()) };
    let listed = own.peers.iter().filter(|(name, _)| *name != own.name).map(|(_, address)| address.clone());
    let mut addresses: BTreeSet<_> = listed.chain(known_peers(settings).1).collect();
    // With this option, opening the log would discard corrupt entries before the start can report them.
    let copy = if settings.accept_damage { None } else { inspect(settings).ok() };
    addresses.extend(copy.iter().flat_map(|copy| &copy.members).filter(|it| it.id != me).map(|it| it.address.clone()));
    addresses.remove("");
    let mut running = Vec::new();
    if let Some(cluster) = former_ids.first() {
        match replication::running_nodes(own, *cluster, addresses.iter().cloned().collect(), &[me]).await {
            Ok(nodes) => running = nodes,
            Err(_) => check_nothing_runs_at(addresses.clone()).await?,
        }
    }
    // The members can have changed since this copy was written, so their leader is asked too.
    if shows_majority(settings, &running, &copy.map(|copy| copy.removed).unwrap_or_default())
        || replication::has_majority_without(own, me, &former_ids, addresses).await?
    {
        let dir = &settings.data_dir;
        if let Err(error) = durable::dismiss(dir, &StartError::MajorityReturned.to_string()) {
            tracing::error!(%error, "cannot store the refusal of the recovery; keep this node stopped");
        }
        return Err(StartError::MajorityReturned);
    }
    Ok(())
}

/// Replaces the majority check if the running nodes cannot be identified.
async fn check_nothing_runs_at(addresses: BTreeSet<String>) -> Result<(), StartError> {
    let open = open_addresses(addresses).await;
    if open.is_empty() {
        return Ok(());
    }
    Err(StartError::Links(format!(
        "cannot check whether the other members have a majority again, and nodes are running at {}. Start this node with the secret and \
         the TLS settings of its cluster, and stop the nodes that have others",
        open.join(", ").escape_debug()
    )))
}

/// The addresses that accept a TCP connection.
pub async fn open_addresses(addresses: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut attempts = JoinSet::new();
    for address in addresses {
        attempts.spawn(timeout(CONNECT_TIMEOUT, async { TcpStream::connect(&address).await.map(|_| address) }));
    }
    attempts.join_all().await.into_iter().flatten().flatten().collect()
}

/// Whether the running members can be a majority, even without a leader. One fewer is enough if they have elected a leader that this
/// node has missed: they may have confirmed messages since [`begin`].
fn shows_majority(settings: &Settings, running: &[RunningNode], removed: &[MemberId]) -> bool {
    let stored = crate::startup_repair::open_existing(&settings.data_dir).and_then(|(identity, _, _lock)| {
        let log = readable_log(settings, identity)?;
        let configuration = cluster::stored_members(&log, METADATA).ok()??;
        (!configuration.voters.is_empty()).then(|| (configuration, TermEnds::of_metadata(&log)))
    });
    let with_data = || running.iter().filter(|node| node.has_data);
    // Corruption can hide the voters.
    let Some((configuration, terms)) = stored else { return with_data().count() >= MIN_MAJORITY };
    let (newer, voters) = (newer_nodes(running, &terms, removed), &configuration.voters);
    if newer.len() >= MIN_MAJORITY || newer.iter().any(|node| !configuration.contains(node.id)) {
        return true;
    }
    let present: Vec<_> = with_data().filter(|node| voters.contains(&node.id)).collect();
    // A node that holds a lease reports no log end.
    let has_missed_leader = present.iter().any(|node| node.metadata_end.is_none_or(|end| end.0 > terms.last_term()));
    2 * (present.len() + usize::from(has_missed_leader)) > voters.len()
}

pub(crate) fn stored_formation(settings: &Settings, snapshots: Snapshots) -> Result<StoredFormation, StorageError> {
    // The node's name and ID matter only while a cluster forms.
    StoredFormation::load(&ClusterSettings::alone(&settings.node_name), [0; 16], snapshots)
}

/// Why a former member of a recovered cluster stops.
pub(crate) fn exclusion_message(this: &str, other: &str) -> String {
    format!(
        "node {this} is no longer a cluster member: the cluster of node {other} was recovered with `warrenmq recover`. This node's data \
         is kept, and may contain messages that the cluster lacks. To rejoin, move the data directory away and start this node with an empty one"
    )
}

/// The IDs that the cluster had before its recoveries, and the names of the members that these have removed.
pub(crate) fn former_clusters(directory: &metadata::Directory) -> (Vec<[u8; 16]>, BTreeSet<String>) {
    let (mut ids, mut members) = (Vec::new(), BTreeSet::new());
    for (_, name, record) in directory.parameters().of_component(RESTORE) {
        let Some(digits) = name.strip_prefix(FORMER_CLUSTER_PREFIX) else { continue };
        ids.extend(u128::from_str_radix(digits, 16).map(u128::to_be_bytes));
        let names = record["members"].as_array().into_iter().flatten();
        members.extend(names.filter_map(|name| Some(name.as_str()?.to_owned())));
    }
    (ids, members)
}

impl Node {
    /// Removes the former members. The node is the sole voter of all groups and has applied its whole metadata log.
    pub(crate) async fn complete_recovery(&self) -> Result<(), StartError> {
        let former: Vec<_> =
            self.membership().nodes().into_iter().filter(|it| it.member != self.peers().me()).collect();
        let removed: Vec<&str> = former.iter().map(|node| node.name.as_str()).collect();
        let (neighbours, last_definition) = (self.membership().neighbours(), self.directory.metadata_applied());
        self.record_former_ids(&removed);
        let removals = former.iter().map(|node| ClusterOp::RemoveNode { member: node.member.raw() });
        // The log can contain the removal of this node, for example after an interrupted reset.
        let addition = ClusterOp::AddNode { member: self.peers().me().raw(), node: self.peers().own_record() };
        let (me, stored) = (self.peers().me(), StoredPlacement::read(self.directory()));
        let flags = [(NodeFlag::Standby, self.is_standby()), (NodeFlag::Shrunk, stored.shrunk.contains(&me))];
        let promotion = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag.set(me, false).into());
        // A shard would wait forever for the former members in its record to become voters.
        let records = stored.clear_node_lists().into_iter().map(metadata::Op::from);
        for op in removals.chain([addition]).map(metadata::Op::from).chain(promotion).chain(records) {
            let change = Change { vhost: "".into(), op };
            self.metadata().send(MetadataInput::Change { change, reply_to: None });
        }
        self.invalidate_restore_progress();
        let snapshots = self.store().snapshots();
        if has_stop_links(snapshots) {
            self.stop_links();
        }
        // A queue's ID is the index of its declaration. A shard may have queues whose declarations this node never received, and a new
        // queue with such an ID would inherit their messages. Each barrier uses up one index.
        let last_declaration = self.last_declaration_in_shards().await;
        if last_declaration > last_definition {
            tracing::error!(
                "this node's metadata is older than its shards. Review the policies, and import the saved messages that `problems` lists"
            );
        }
        while self.wait_for_metadata().await.is_err() || self.directory.metadata_applied() < last_declaration {}
        self.membership().end_recovery(neighbours)?;
        snapshots.remove(STOP_LINKS)?;
        tracing::warn!(removed = removed.join(", "), "recovery is complete: this node is the only cluster member");
        crate::audit::Actor::internal().record("cluster.recover", "", "").with("removed", removed).succeeded();
        Ok(())
    }

    /// Replicates the cluster's former IDs, so that every node recognizes the backups and nodes from before the recovery. A new record
    /// also names the `removed` members, whose replacements hand over their data.
    fn record_former_ids(&self, removed: &[&str]) {
        for id in self.membership().formation().former_ids() {
            let name = format!("{FORMER_CLUSTER_PREFIX}{:032x}", u128::from_be_bytes(id));
            if self.directory.parameters().get("", RESTORE, &name).is_some() {
                continue;
            }
            let value = serde_json::json!({"members": removed}).to_string().into();
            let op = AdminOp::SetParameter { component: RESTORE.into(), name: name.into(), value };
            let change = Change { vhost: "".into(), op: op.into() };
            self.metadata().send(MetadataInput::Change { change, reply_to: None });
        }
    }

    /// Marks all shovels and federation upstreams as stopped.
    fn stop_links(&self) {
        let parameters = self.directory.parameters();
        for component in [SHOVEL, UPSTREAM] {
            for (vhost, name, value) in parameters.of_component(component) {
                let Value::Object(mut fields) = value.clone() else { continue };
                fields.insert(STOPPED.to_owned(), true.into());
                let value = Value::Object(fields).to_string().into();
                let op = AdminOp::SetParameter { component: component.into(), name: name.into(), value };
                let change = Change { vhost: vhost.into(), op: op.into() };
                self.metadata().send(MetadataInput::Change { change, reply_to: None });
            }
        }
    }

    /// Marks the positions of an interrupted restore as unknown. This node can have their record without the messages before them.
    fn invalidate_restore_progress(&self) {
        let parameters = self.directory.parameters();
        let records = parameters.of_component(RESTORE).filter(|(_, name, _)| name.starts_with(RESTORE_PROGRESS_PREFIX));
        for (_, name, record) in records {
            let mut record = record.clone();
            let queues = record.as_object_mut().into_iter().flat_map(|queues| queues.values_mut());
            // The highest number means that the backup has no messages for the queue.
            let positions = queues.filter_map(|queue| queue.get_mut("next")).filter(|next| **next != u64::MAX);
            positions.for_each(|next| *next = Value::Null);
            let op = AdminOp::SetParameter {
                component: RESTORE.into(),
                name: name.into(),
                value: record.to_string().into(),
            };
            let change = Change { vhost: "".into(), op: op.into() };
            self.metadata().send(MetadataInput::Change { change, reply_to: None });
        }
    }

    /// The highest metadata index that declared a queue of a durable shard.
    async fn last_declaration_in_shards(&self) -> u64 {
        for shard in self.shards.table().durable_slots() {
            loop {
                let (reply, response) = tokio::sync::oneshot::channel();
                self.shards.mailbox(shard).send(ShardInput::Query(Query::Survey(None, reply)));
                match response.await {
                    Ok(_) => break,
                    // Only a leader responds. It has applied its whole log.
                    Err(_) => tokio::time::sleep(LEADER_POLL_INTERVAL).await,
                }
            }
        }
        self.shards.table().shard_ids().filter_map(|shard| self.shards.last_declaration(shard)).max().unwrap_or(0)
    }
}
