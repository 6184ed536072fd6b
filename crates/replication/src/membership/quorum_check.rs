//! Checks whether a cluster works without one of its members. A stopped node does this before it gives up corrupt Raft state.
//!
//! The node connects with a random ID, so it takes no part in Raft. A node of an earlier release treats the request as an
//! unknown admin request and responds with JSON, which counts as no response.
//!
//! A node that has a node list uses no stored address. Its data can be a copy, and a repair from the original cluster would remove the
//! original member. The stored membership cannot rule that out, because it can be incomplete or outdated. The node learns further addresses
//! only from members that respond or that connect to it.
//!
//! | Message | Contents, little-endian |
//! |---|---|
//! | Request | The byte 3 and the member ID (u64). A repair adds its cluster ID (16 bytes), and for each group its number, and the index and the lowest and highest possible term of its last committed and its last entry (u64 each). |
//! | Response | The byte 3, 1 if the member belongs to the cluster (u8), the groups (u32 each) that do not need it, the [marked](super::log_comparison) groups that have or lack its entries, and 2^31 plus the number of shards (u32) |
//! | Response for the member ID 0 | The bytes 3 and 0, the term and the index of the last metadata entry, and the members of the metadata group (u64 each). Earlier releases send only the two bytes. |
//! | Request for a name | The byte 3, 24 zero bytes and a node name |
//! | Response for a name | The byte 3, and 1 if a member with that name is connected (u8). Earlier releases send 0. |
//!
//! A group does not need the member if the responder leads it and a majority without the member has all its committed entries, or if the
//! member has no replica of it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use cluster::formation::Id;
use cluster::link::{Inbox, Local, Role};
use cluster::wire::{Class, PeerMessage, encode_user};
use cluster::{GroupView, MemberId};
use storage::{GroupId, Snapshots, StorageError};
use tokio::io::AsyncReadExt as _;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use topology::ShardId;

use super::ShardMap;
use super::invitation::{Caller, asked_to_join};
use super::log_comparison::{self, DIVERGED_FLAG, LogEnds, REPLACED_FLAG, SUPERSEDED_FLAG, VERIFIED_FLAG};
use super::run_histories::RunHistories;
use super::stored_formation::{Contacts, StoredFormation, store_joined};
use crate::groups::Groups;
use crate::settings::ClusterSettings;
use crate::start_error::StartError;
use crate::transport::{Credentials, HANDSHAKE_TIMEOUT, Link, temporary_identity};
use crate::wire::{MAX_NODES, NodeMessage, PeerRequest, QUORUM_TAG, RunHistory};

/// The pause between two rounds of requests.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Marks the number of shards in a response. Earlier releases take it for an unknown group, and ignore it.
const SHARD_COUNT_FLAG: u32 = 1 << 31;

/// The only element of a response to a repair if the member itself is connected.
const CONNECTED_MARK: u32 = 1 << 28;

/// The member ID in a request for the responder's [`MetadataLog`]. No member has this ID.
const METADATA_LOG_ID: u64 = 0;

/// Precedes the name in a request for a name. Earlier releases read it as an unknown member ID and no cluster ID.
const NAME_PREFIX: [u8; size_of::<u64>() + size_of::<Id>()] = [0; _];

/// Why a node must keep its corrupt data.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum QuorumError {
    /// No node has responded, or none lists this node.
    #[error("no running node confirms that this node is a member of its cluster")]
    NoPeer,
    /// Some Raft groups have no leader, or a voter that they need is catching up.
    #[error("the running nodes are not a majority without this node, or are still catching up")]
    NoQuorum,
    /// This node may have committed entries that the cluster lacks.
    #[error("another node runs on an older copy of its data directory")]
    RestoredPeer,
    /// This node has committed entries that the cluster lacks.
    #[error(
        "this node has committed data that the other nodes lack, probably because they were restored from older copies"
    )]
    Diverged,
    /// Another process has a link under this node's member ID.
    #[error("this node has a copy of the data directory of a running member")]
    Copy,
    /// The nodes that respond have another cluster ID.
    #[error(
        "no running node confirms that this node is a member of its cluster; the other nodes belong to another cluster"
    )]
    OtherCluster,
    /// The secret, the certificates or the data directory cannot be used.
    #[error(transparent)]
    Start(#[from] StartError),
}

impl QuorumError {
    /// Whether the other nodes run, and this node can have the only copy of confirmed messages.
    #[must_use]
    pub fn may_have_only_copy(&self) -> bool {
        matches!(self, Self::RestoredPeer | Self::Diverged | Self::OtherCluster)
    }
}

/// A cluster in which every Raft group has a leader and a majority without the member that asked.
#[derive(Debug)]
pub struct HealthyCluster {
    id: Id,
    contacts: Contacts,
    superseded: Vec<GroupId>,
    verified: Vec<GroupId>,
    has_replaced_shard: bool,
    shard_count: u32,
}

impl HealthyCluster {
    /// The number of shards, including the added ones.
    #[must_use]
    pub fn shard_count(&self) -> u32 {
        self.shard_count
    }

    /// The groups in which the member's last entries may have been committed, although the leader lacks them.
    #[must_use]
    pub fn superseded_groups(&self) -> &[GroupId] {
        &self.superseded
    }

    /// Whether the leader of a group has committed the member's last entry, which proves a common history up to that entry.
    #[must_use]
    pub fn has_verified(&self, group: GroupId) -> bool {
        self.verified.contains(&group)
    }

    /// Whether `recover_shard` has replaced a shard of the member, which can therefore have messages that the cluster lacks.
    #[must_use]
    pub fn has_replaced_shard(&self) -> bool {
        self.has_replaced_shard
    }

    /// Makes the node that owns `snapshots` join this cluster when it starts.
    ///
    /// # Errors
    /// The record cannot be written.
    pub fn store_joined(&self, snapshots: &Snapshots) -> Result<(), StorageError> {
        store_joined(snapshots, self.id, &self.contacts)
    }
}

/// What a stopped cluster member knows about its peers without reading its log.
pub struct QuorumCheck {
    own: ClusterSettings,
    member: MemberId,
    /// Zeros if the record is unreadable.
    cluster: Id,
    histories: RunHistories,
    /// Addresses by node name.
    addresses: BTreeMap<Box<str>, Box<str>>,
    /// The members in the node's metadata. Their addresses can be outdated, so they count only for names that `addresses` lacks.
    stored_members: Contacts,
}

struct Response {
    sender: MemberId,
    cluster: Id,
    contacts: Contacts,
    histories: Vec<(u64, RunHistory)>,
    is_member: bool,
    groups: Vec<u32>,
}

impl QuorumCheck {
    /// Returns `None` for a node that has never had peers, or that `warrenmq recover` has separated from them.
    #[must_use]
    pub fn new(own: &ClusterSettings, node: Id, snapshots: &Snapshots) -> Option<Self> {
        let member = MemberId::of(node);
        let histories = RunHistories::load(member.raw(), snapshots.clone());
        // The record can be the corrupt file.
        let formation = StoredFormation::load(own, node, snapshots.clone()).ok();
        if !own.has_links() || formation.as_ref().is_some_and(StoredFormation::is_recovering) {
            return None;
        }
        let cluster = formation.as_ref().map(StoredFormation::cluster_id).unwrap_or_default();
        let contacts = formation.as_ref().map(StoredFormation::contacts).unwrap_or_default();
        let has_contacts = contacts.iter().any(|(name, _)| **name != *own.name);
        let mut addresses: BTreeMap<_, _> = contacts.into_iter().filter(|_| own.peers.is_empty()).collect();
        addresses.extend(own.peers.iter().map(|(name, address)| (name.as_str().into(), address.as_str().into())));
        addresses.remove(own.name.as_str());
        let has_peers = has_contacts || !addresses.is_empty() || histories.knows_peers();
        has_peers.then(|| Self { own: own.clone(), member, cluster, histories, addresses, stored_members: Vec::new() })
    }

    /// Also asks the members that the node's metadata names, unless the node has a node list. A founder knows no other addresses.
    #[must_use]
    pub fn with_members(mut self, mut members: Vec<(Box<str>, Box<str>)>) -> Self {
        members.retain(|(_, address)| self.own.peers.is_empty() && !address.is_empty());
        self.stored_members = members;
        self
    }

    /// Whether the node has been connected to a peer. It has had a log since then.
    #[must_use]
    pub fn has_met_peers(node: Id, snapshots: &Snapshots) -> bool {
        RunHistories::load(MemberId::of(node).raw(), snapshots.clone()).knows_peers()
    }

    /// Repeats the check until the metadata and all shards, at least `durable_shards`, pass it. Without a `limit`, it waits indefinitely.
    ///
    /// # Errors
    /// The result of the last round.
    pub async fn wait(
        mut self,
        durable_shards: u32,
        ends: &LogEnds,
        limit: Option<Duration>,
    ) -> Result<HealthyCluster, QuorumError> {
        let (credentials, local) = (Credentials::load(&self.own)?, temporary_identity(&self.own)?);
        let body = self.member.raw().to_le_bytes().into_iter().chain(self.cluster).chain(log_comparison::encode(ends));
        let (body, started) = (Bytes::from_iter(body), Instant::now());
        // The known addresses can be incomplete or outdated. Members connect to this node, and tell it the others.
        let own = self.own.clone();
        let mut listener = Box::pin(async {
            loop {
                match asked_to_join(&own, None).await {
                    Ok(Caller::FormerCluster(former)) => break former.contacts,
                    Ok(Caller::Newcomer(_)) => {}
                    Err(_) => break Vec::new(),
                }
            }
        });
        let mut is_listening = true;
        loop {
            let mut requests = JoinSet::new();
            let stored = self.stored_members.iter().filter(|(name, _)| !self.addresses.contains_key(name));
            for address in self.addresses.values().chain(stored.map(|(_, address)| address)) {
                let request = request(credentials.clone(), local.clone(), address.to_string(), body.clone());
                requests.spawn(timeout(HANDSHAKE_TIMEOUT, request));
            }
            let responses = requests.join_all().await.into_iter().flatten().flatten().collect();
            match self.evaluate(responses, durable_shards) {
                Err(QuorumError::NoPeer | QuorumError::NoQuorum | QuorumError::OtherCluster | QuorumError::Copy)
                    if limit.is_none_or(|it| started.elapsed() < it) => {}
                result => return result,
            }
            tokio::select! {
                contacts = &mut listener, if is_listening => {
                    is_listening = false;
                    self.add_addresses(contacts);
                }
                () = sleep(RETRY_INTERVAL) => {}
            }
        }
    }

    fn add_addresses(&mut self, contacts: Contacts) {
        for (name, address) in contacts {
            if *name != *self.own.name && self.addresses.len() < MAX_NODES {
                self.addresses.entry(name).or_insert(address);
            }
        }
    }

    fn evaluate(&mut self, responses: Vec<Response>, durable_shards: u32) -> Result<HealthyCluster, QuorumError> {
        let Some(id) = responses.iter().find(|response| response.is_member).map(|response| response.cluster) else {
            let is_foreign = responses.iter().any(|response| ![[0; 16], response.cluster].contains(&self.cluster));
            return Err(if is_foreign { QuorumError::OtherCluster } else { QuorumError::NoPeer });
        };
        let mut groups = BTreeSet::new();
        for response in responses.into_iter().filter(|response| response.is_member && response.cluster == id) {
            self.histories.receive(response.sender.raw(), &response.histories, |_| true);
            self.add_addresses(response.contacts);
            groups.extend(response.groups);
        }
        // It can also be this node's own link from before a power failure, which times out.
        if groups.contains(&CONNECTED_MARK) {
            return Err(QuorumError::Copy);
        }
        if !self.histories.restored_peers().is_empty() {
            return Err(QuorumError::RestoredPeer);
        }
        if groups.range(DIVERGED_FLAG..SHARD_COUNT_FLAG).next().is_some() {
            return Err(QuorumError::Diverged);
        }
        let reported = groups.last().and_then(|last| last.checked_sub(SHARD_COUNT_FLAG)).unwrap_or(0);
        let shard_count = durable_shards.max(reported).min(ShardId::MAX_COUNT);
        if !(0..=shard_count).all(|group| groups.contains(&group)) {
            return Err(QuorumError::NoQuorum);
        }
        // Without a restart, no peer can have lost an entry that it has acknowledged.
        let has_restarted_peer = self.histories.has_restarted_peer();
        let superseded = groups.range(SUPERSEDED_FLAG..DIVERGED_FLAG).filter(|_| has_restarted_peer);
        let superseded = superseded.map(|group| GroupId(group - SUPERSEDED_FLAG)).collect();
        let verified =
            groups.range(VERIFIED_FLAG..CONNECTED_MARK).map(|group| GroupId(group - VERIFIED_FLAG)).collect();
        let has_replaced_shard = groups.range(REPLACED_FLAG..VERIFIED_FLAG).next().is_some();
        let contacts = self.addresses.clone().into_iter().collect();
        Ok(HealthyCluster { id, contacts, superseded, verified, has_replaced_shard, shard_count })
    }
}

/// Whether the node at `address` responds that `member` does not belong to its cluster.
pub(crate) async fn is_unlisted(credentials: Credentials, local: Local, address: String, member: MemberId) -> bool {
    let response = timeout(HANDSHAKE_TIMEOUT, request(credentials, local, address, body_of(member))).await;
    matches!(response, Ok(Some(Response { is_member: false, .. })))
}

/// Whether the node at `address` responds that it is connected to a member with the name in `local`.
pub(crate) async fn is_name_connected(credentials: Credentials, local: Local, address: String) -> bool {
    let body = NAME_PREFIX.into_iter().chain(local.name.bytes()).collect();
    let response = timeout(HANDSHAKE_TIMEOUT, request(credentials, local, address, body)).await;
    matches!(response, Ok(Some(Response { is_member: true, .. })))
}

fn name_response(groups: &Groups, name: &[u8]) -> Bytes {
    let (members, mut peers) = (groups.peers().members(), groups.peers().list());
    peers.retain(|peer| peer.is_up && peer.name.as_bytes() == name && members.contains(&peer.member));
    // The connection of a host that has lost power stays open until it times out.
    groups.inspect(|node| peers.retain(|peer| !node.is_silent(peer.member)));
    Bytes::from_iter([QUORUM_TAG, u8::from(!peers.is_empty())])
}

/// What a node has stored for the metadata group. It does not depend on how many entries the node has applied since its start.
pub(crate) struct MetadataLog {
    /// The term and the index of the last entry.
    pub(crate) end: (u64, u64),
    /// The members of the Raft configuration.
    pub(crate) members: Vec<MemberId>,
}

/// The metadata log of the node at `address`. `None` if the node is unreachable, or runs an earlier release.
pub(crate) async fn metadata_log(credentials: Credentials, local: Local, address: String) -> Option<MetadataLog> {
    let body = Bytes::from_iter(METADATA_LOG_ID.to_le_bytes());
    let response = timeout(HANDSHAKE_TIMEOUT, request(credentials, local, address, body)).await.ok()??;
    let join_halves = |&[low, high]: &[u32; 2]| u64::from(low) | (u64::from(high) << u32::BITS);
    let mut numbers = response.groups.as_chunks().0.iter().map(join_halves);
    let end = (numbers.next()?, numbers.next()?);
    Some(MetadataLog { end, members: numbers.filter_map(MemberId::from_raw).collect() })
}

fn metadata_log_response(groups: &Groups) -> Bytes {
    let (term, index) = groups.log_end(durable::METADATA);
    let configuration = groups.view(durable::METADATA).map(|view| view.configuration).unwrap_or_default();
    let numbers = [term, index].into_iter().chain(configuration.members().into_iter().map(MemberId::raw));
    [QUORUM_TAG, 0].into_iter().chain(numbers.flat_map(u64::to_le_bytes)).collect()
}

/// Whether a node at one of the addresses leads the metadata of one of these clusters, with a majority that does not need `member`.
///
/// # Errors
/// The secret or the certificates cannot be used.
pub async fn has_majority_without(
    own: &ClusterSettings,
    member: MemberId,
    clusters: &[Id],
    addresses: BTreeSet<String>,
) -> Result<bool, StartError> {
    let (credentials, mut requests) = (Credentials::load(own)?, JoinSet::new());
    for address in addresses {
        let request = request(credentials.clone(), temporary_identity(own)?, address, body_of(member));
        requests.spawn(timeout(HANDSHAKE_TIMEOUT, request));
    }
    let mut responses = requests.join_all().await.into_iter().flatten().flatten();
    Ok(responses.any(|it| clusters.contains(&it.cluster) && it.groups.contains(&durable::METADATA.0)))
}

fn body_of(member: MemberId) -> Bytes {
    Bytes::from_iter(member.raw().to_le_bytes())
}

/// The cluster of the node that has sent a request with this body, if it has named one.
pub(crate) fn cluster_of_request(body: &[u8]) -> Option<Id> {
    body.get(size_of::<u64>()..)?.first_chunk().copied().filter(|cluster| *cluster != [0; 16])
}

/// Asks one node. Returns `None` if it is unreachable, or runs an earlier release.
async fn request(credentials: Credentials, local: Local, address: String, body: Bytes) -> Option<Response> {
    let (socket, own_id) = (credentials.connect(&address).await.ok()?, local.node);
    let (mut reader, writer, established) = credentials.open(socket, Role::Connector, local).await.ok()?;
    let link = Link::new(own_id, writer);
    let request = PeerRequest::Quorum(body);
    link.send(encode_user(NodeMessage::Request { number: 0, request }.encode(), Class::User));
    let read = async {
        let (sender, mut inbox, mut buffer) = (MemberId::of(established.node), Inbox::default(), vec![0; 4096]);
        inbox.input(&established.rest);
        let (mut cluster, mut contacts, mut histories) = (None, Vec::new(), Vec::new());
        loop {
            while let Some((_, bytes)) = inbox.next_message().ok()? {
                let message = cluster::wire::decode(&bytes, sender, MemberId::of(own_id));
                let Ok(PeerMessage::User(bytes)) = message else { continue };
                // A node sends the first three messages before it reads a request.
                match NodeMessage::decode(&bytes) {
                    Ok(NodeMessage::NodeStatus { histories: sent, .. }) => histories = sent,
                    Ok(NodeMessage::Nodes(sent)) => contacts = sent,
                    Ok(NodeMessage::Formation(sent)) => cluster = StoredFormation::announced_cluster(&sent),
                    Ok(NodeMessage::Response { piece, .. }) => {
                        let (is_member, groups) = piece.strip_prefix(&[QUORUM_TAG])?.split_first()?;
                        let groups = groups.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect();
                        let is_member = *is_member == 1;
                        return Some(Response { sender, cluster: cluster?, contacts, histories, is_member, groups });
                    }
                    _ => {}
                }
            }
            let count = reader.read(&mut buffer).await.ok().filter(|count| *count > 0)?;
            inbox.input(&buffer[..count]);
        }
    };
    tokio::select! {
        response = read => response,
        _ = link.write() => None,
    }
}

/// Responds to the body of a request.
pub(crate) fn quorum_response(groups: &Groups, map: &ShardMap, request: &[u8]) -> Bytes {
    if request == METADATA_LOG_ID.to_le_bytes().as_slice() {
        return metadata_log_response(groups);
    }
    if let Some(name) = request.strip_prefix(&NAME_PREFIX) {
        return name_response(groups, name);
    }
    let peers = groups.peers();
    let member = request.first_chunk().and_then(|id| MemberId::from_raw(u64::from_le_bytes(*id)));
    let Some(member) = member.filter(|member| peers.members().contains(member)) else {
        return Bytes::from_static(&[QUORUM_TAG, 0]);
    };
    let connected = peers.connected();
    let is_repair = request.len() > size_of::<u64>();
    if is_repair && (member == peers.me() || connected.contains(&member)) {
        return [QUORUM_TAG, 1].into_iter().chain(CONNECTED_MARK.to_le_bytes()).collect();
    }
    let frozen = peers.frozen_nodes();
    let is_available = |voter: MemberId| {
        voter != member && !frozen.contains(&voter) && (voter == peers.me() || connected.contains(&voter))
    };
    let has_quorum = |group: &GroupId| {
        // A voter that is catching up can still need an entry of which the member has the only intact copy.
        let is_complete = |view: GroupView| view.configuration.quorum(|it| is_available(it) && view.has_committed(it));
        groups.has_lease(*group) && groups.view(*group).is_some_and(is_complete)
    };
    // A node with outdated metadata could name a shard that has moved to the member since.
    let is_elsewhere = |group: GroupId| {
        let shard = durable::group_shard(group).filter(|_| groups.has_lease(durable::METADATA));
        // A cancelled move can leave its receiver in the configuration.
        let is_outside = |shard| groups.configuration(shard).is_some_and(|it| !it.contains(member));
        shard.is_some_and(|shard| map.has_replica(shard, member) == Some(false) && is_outside(shard))
    };
    let led: BTreeSet<GroupId> = groups.ids().filter(has_quorum).collect();
    let healthy = groups.ids().filter(|group| led.contains(group) || is_elsewhere(*group)).map(|group| group.0);
    let ends = log_comparison::decode(request.get(size_of::<u64>() + size_of::<Id>()..).unwrap_or_default());
    let marked = led.iter().filter_map(|group| log_comparison::compare(groups, member, *group, *ends.get(group)?));
    let marked = marked.chain(log_comparison::replaced(map, &ends));
    let count = SHARD_COUNT_FLAG + groups.table().shard_count();
    [QUORUM_TAG, 1].into_iter().chain(healthy.chain(marked).chain([count]).flat_map(u32::to_le_bytes)).collect()
}
