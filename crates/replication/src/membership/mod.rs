//! Which cluster this node belongs to, and which nodes are its members.

pub(crate) mod direct_request;
pub(crate) mod invitation;
pub(crate) mod joining;
mod log_comparison;
mod move_guard;
mod outlived_recovery;
mod placement;
pub(crate) mod quorum_check;
mod recovered_cluster;
mod restart_guard;
mod run_histories;
mod shard_map;
pub mod stored_formation;
mod superseded_addresses;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use cluster::formation::Id;
use cluster::placement::Rules;
use cluster::{ClusterError, GroupStart, MemberId};
use metadata::NodeRecord;
use parking_lot::{Mutex, RwLock};
use storage::{GroupId, StorageError};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

pub use self::log_comparison::LogEnds;
use self::move_guard::MoveGuard;
use self::outlived_recovery::OutlivedRecovery;
pub use self::placement::ClusterNode;
use self::recovered_cluster::RecoveredCluster;
use self::restart_guard::RestartGuard;
pub use self::shard_map::ShardMap;
use self::stored_formation::{Contacts, StoredFormation};
use self::superseded_addresses::superseded_addresses;
use crate::former_cluster::FormerCluster;
use crate::groups::Groups;
use crate::peers::Peers;
use crate::settings::is_name_of;
use crate::wire::{MAX_NODES, NodeMessage};

/// The longest address of a node. The metadata stores it as a short string.
pub const MAX_ADDRESS_BYTES: usize = 255;

/// A recovered node contacts its former members for this long after its start. It can be a copy that must not attract later nodes.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(600);

/// Why this node must stop, and must not start with its data again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Dismissal {
    /// The named node has reported this node's removal from the cluster.
    Removed(String),
    /// The cluster of the named node was recovered without this one.
    Recovered(String),
    /// This node runs as the only voter on a copy of its data directory that predates the other members.
    OutdatedCopy,
    /// This node runs on a copy of the named node's data directory.
    CopyOf(String),
}

/// How the addresses to which this node connects differ from those of the members.
#[derive(Default)]
struct AddressOverrides {
    /// The addresses of the members that a recovery has removed in this run, by name, until they are members again. A replacement without
    /// a node list learns of the cluster only when it is contacted.
    awaited_replacements: BTreeMap<Box<str>, Box<str>>,
    /// The stored addresses to which this run does not connect. The set only grows, because the members are renamed one at a time.
    superseded: BTreeSet<Box<str>>,
    /// The stored addresses that are avoided only until the metadata has this node's current record. A node that has joined a cluster
    /// outside its node list cannot be told from a copy before that.
    suspended: BTreeSet<Box<str>>,
    /// The node lists that peers have sent while this node had no metadata. Only the metadata leader can admit it, and its own list may
    /// lack that node.
    introductions: BTreeMap<MemberId, Contacts>,
}

impl AddressOverrides {
    fn avoids(&self, address: &str) -> bool {
        self.superseded.contains(address) || self.suspended.contains(address)
    }
}

/// What the metadata records of the cluster's recoveries from a lost majority.
#[derive(Default)]
struct Recoveries {
    /// The IDs that the cluster had before them.
    former_ids: Vec<Id>,
    /// The names of the members that they have removed.
    former_members: BTreeSet<String>,
}

/// This node's membership of its cluster.
pub struct Membership {
    peers: Arc<Peers>,
    groups: Arc<Groups>,
    formation: StoredFormation,
    restart_guard: RestartGuard,
    /// Locked after `shard_map`.
    move_guard: MoveGuard,
    recoveries: RwLock<Recoveries>,
    addresses: RwLock<AddressOverrides>,
    /// `None` until this node's metadata is current.
    rules: RwLock<Option<Rules>>,
    lost: RwLock<placement::LostMembers>,
    /// Computed from the members, `rules` and `lost`. Locked before the Raft groups.
    shard_map: Mutex<Arc<ShardMap>>,
    /// The epochs of the groups that have a record, from the applied metadata. They only grow, so they apply before that is current. Locked
    /// before the Raft groups.
    epochs: Mutex<BTreeMap<GroupId, u64>>,
    /// Notified when `shard_map` or `epochs` changes. Each task has its own channel, because a shared one wakes its receivers in random
    /// order, and a simulation must be repeatable.
    placement_watchers: Mutex<Vec<watch::Sender<()>>>,
    /// Notified when [`Self::neighbours`] may have changed.
    members_changed: Notify,
    /// It is never reset.
    dismissal: watch::Sender<Option<Dismissal>>,
    /// Another cluster that lists this node as a member. It is looked for only while there is a subscriber.
    former_cluster: watch::Sender<Option<FormerCluster>>,
    /// The sender and the arrival time of the last claim that [`Self::check_claim`] has rejected.
    unconfirmed_claim: Mutex<Option<(String, Instant)>>,
    /// The subscriber of `former_cluster` has never served a client.
    is_unused: AtomicBool,
    /// That subscriber has received a cluster, and stops the broker.
    is_giving_way: AtomicBool,
    outlived_recovery: OutlivedRecovery,
    recovered_cluster: RecoveredCluster,
}

impl Membership {
    /// Loads the stored membership, and records the start of this incarnation.
    ///
    /// # Errors
    /// The record is corrupt, or is from a later release.
    pub fn load(groups: Arc<Groups>, store: &durable::Store) -> Result<Self, StorageError> {
        let (peers, snapshots) = (Arc::clone(groups.peers()), store.snapshots());
        let formation = StoredFormation::load(peers.settings(), peers.node_id(), snapshots.clone())?;
        // A joining node has not moved. It knows its cluster only by its contacts.
        let started_empty = !groups.has_entries(durable::METADATA);
        let contacts = if started_empty { Vec::new() } else { formation.contacts() };
        let suspended = superseded_addresses(peers.settings(), &contacts);
        Ok(Self {
            formation,
            addresses: RwLock::new(AddressOverrides { suspended, ..AddressOverrides::default() }),
            restart_guard: RestartGuard::new(Arc::clone(&groups), store),
            peers,
            groups,
            move_guard: MoveGuard::default(),
            recoveries: RwLock::default(),
            rules: RwLock::default(),
            lost: RwLock::default(),
            shard_map: Mutex::default(),
            epochs: Mutex::default(),
            placement_watchers: Mutex::default(),
            members_changed: Notify::new(),
            dismissal: watch::Sender::default(),
            former_cluster: watch::Sender::default(),
            unconfirmed_claim: Mutex::default(),
            is_unused: AtomicBool::new(false),
            is_giving_way: AtomicBool::new(false),
            outlived_recovery: OutlivedRecovery::load(snapshots.clone()),
            recovered_cluster: RecoveredCluster::new(started_empty),
        })
    }

    /// The Raft groups whose members this manages.
    pub fn groups(&self) -> &Arc<Groups> {
        &self.groups
    }

    /// The cluster's identity and founders.
    pub fn formation(&self) -> &StoredFormation {
        &self.formation
    }

    pub(crate) fn restart_guard(&self) -> &RestartGuard {
        &self.restart_guard
    }

    /// Waits until this node is in a cluster, and opens its Raft groups.
    ///
    /// # Errors
    /// The disk has failed, or the log lacks entries that this node has acknowledged.
    pub async fn join(&self, mut starts: Vec<GroupStart>) -> Result<(), ClusterError> {
        let members = self.formation.wait(&self.peers).await?;
        for start in &mut starts {
            start.bootstrap = Some(members.clone());
            start.force_sole_voter = self.formation.is_recovering();
        }
        self.restart_guard.open_groups(&starts)?;
        self.fence_groups();
        self.groups.with_node(|node, _| node.set_standbys(self.peers.standbys()));
        if self.wants_standby() {
            // It can still be a voter. Stream protocol publishers are fastest on the leader.
            self.groups.avoid_leadership();
        } else if self.peers.settings().is_standby {
            tracing::warn!(
                "cluster.standby is ignored, because this node was recovered; reset the node to make it a standby"
            );
        }
        Ok(())
    }

    /// Whether this node is configured as a standby. `warrenmq recover` promotes a standby, whatever its configuration says.
    pub fn wants_standby(&self) -> bool {
        self.peers.settings().is_standby && self.formation.former_ids().is_empty()
    }

    /// Whether this node has joined a cluster that has sent it no data yet.
    pub fn is_awaiting_admission(&self) -> bool {
        !self.formation.is_forming()
            && self.formation.founders().is_empty()
            && !self.groups.ids().any(|group| self.groups.has_entries(group))
    }

    /// Takes the members and the removed members from the applied metadata.
    pub fn set_nodes(&self, nodes: &BTreeMap<u64, NodeRecord>, removed: &BTreeSet<u64>) {
        let me = self.peers.me().raw();
        if nodes.get(&me) == Some(&self.peers.own_record()) {
            self.addresses.write().suspended.clear();
        } else {
            let others = nodes.iter().filter(|(member, _)| **member != me);
            let others = others.map(|(_, node)| (node.name.clone(), node.address.clone())).collect();
            let superseded = superseded_addresses(self.peers.settings(), &others);
            let mut addresses = self.addresses.write();
            match nodes.get(&me) {
                // This node's original can be running at its former address.
                Some(former) if !superseded.is_empty() => {
                    addresses.superseded.extend(superseded.into_iter().chain([former.address.clone()]));
                }
                _ => addresses.suspended.extend(superseded),
            }
        }
        self.peers.set_members(nodes, &self.leaving_among(removed));
        self.addresses
            .write()
            .awaited_replacements
            .retain(|name, address| nodes.values().all(|node| node.name != *name && node.address != *address));
        self.members_changed.notify_one();
        self.update_placement();
    }

    pub(crate) async fn members_changed(&self) {
        self.members_changed.notified().await;
    }

    /// The names of the other members. Until a leader is elected, which applies the log, they may be known only from the
    /// time when this node founded or joined the cluster.
    pub fn others(&self) -> Vec<String> {
        let mut names: Vec<String> = self.peers.member_records().values().map(|node| node.name.to_string()).collect();
        if names.is_empty() {
            names.extend(self.formation.founders().into_iter().map(|(_, name)| name));
            names.extend(self.formation.contacts().into_iter().map(|(name, _)| name.into()));
        }
        names.retain(|name| *name != self.peers.settings().name);
        names.sort();
        names
    }

    /// The names and addresses of the nodes that this node connects to.
    pub fn neighbours(&self) -> BTreeMap<Box<str>, Box<str>> {
        let nodes = self.peers.member_records().clone();
        let mut neighbours: BTreeMap<Box<str>, Box<str>> = if nodes.is_empty() {
            self.introduced_nodes().into_iter().chain(self.formation.contacts()).collect()
        } else {
            nodes.values().map(|node| (node.name.clone(), node.address.clone())).collect()
        };
        if self.peers.now() < REPLACEMENT_TIMEOUT {
            neighbours.extend(self.addresses.read().awaited_replacements.clone());
        }
        let overrides = self.addresses.read();
        neighbours.retain(|_, address| !address.is_empty() && !overrides.avoids(address));
        // A configured address overrides the one that a node announces.
        let configured = self.peers.settings().peers.iter();
        neighbours.extend(configured.map(|(name, address)| (name.as_str().into(), address.as_str().into())));
        neighbours.remove(self.peers.settings().name.as_str());
        neighbours
    }

    /// The nodes to which this node connects by their ID, because [`Self::neighbours`] cannot identify them by name.
    ///
    /// A member can be restarted under the name of another one. A leaving node connects to the members itself, but two leaving nodes can
    /// also be a majority of a shard.
    pub(crate) fn neighbours_by_id(&self) -> BTreeMap<MemberId, NodeRecord> {
        let (me, own, leaving) = (self.peers.me(), self.peers.own_record(), self.peers.leaving());
        let members = self.peers.member_records().clone();
        let mut nodes = BTreeMap::new();
        if leaving.contains(&me) {
            nodes.extend(leaving.into_iter().filter_map(|node| Some((node, self.peers.leaving_record(node)?))));
        } else if members.get(&me.raw()) == Some(&own) {
            let has_namesake = |node: &NodeRecord| members.values().any(|it| it.name == node.name && it != node);
            let namesakes = members.iter().filter(|(_, node)| has_namesake(node));
            nodes.extend(namesakes.filter_map(|(raw, node)| Some((MemberId::from_raw(*raw)?, node.clone()))));
        }
        let overrides = self.addresses.read();
        let is_usable = |node: &NodeRecord| !node.address.is_empty() && !overrides.avoids(&node.address);
        nodes.retain(|id, node| *id != me && node.address != own.address && is_usable(node));
        nodes
    }

    /// Takes the node list of a new link.
    pub(crate) fn introduction_received(&self, from: MemberId, nodes: Contacts) {
        let (is_joining, connected) = (!self.groups.has_entries(durable::METADATA), self.peers.connected());
        let introductions = &mut self.addresses.write().introductions;
        introductions.retain(|member, _| is_joining && connected.contains(member));
        if is_joining {
            introductions.insert(from, nodes);
        }
    }

    /// The nodes that the connected members of this node's cluster have named.
    fn introduced_nodes(&self) -> Contacts {
        let cluster = Some(self.formation.cluster_id());
        let members =
            self.peers.list().into_iter().filter(|peer| peer.is_up && peer.has_data && peer.cluster == cluster);
        let introductions = &self.addresses.read().introductions;
        members.filter_map(|peer| introductions.get(&peer.member)).flatten().cloned().collect()
    }

    /// Whether the configured node list has replaced this stored address.
    pub fn is_superseded(&self, address: &str) -> bool {
        self.addresses.read().avoids(address)
    }

    /// The number of running nodes, including this one, that have not received the cluster's metadata. They cannot vote.
    pub fn count_empty_nodes(&self) -> usize {
        let peers = self.peers.list().into_iter().filter(|peer| peer.is_up && !peer.has_data).count();
        peers + usize::from(!self.groups.has_entries(durable::METADATA))
    }

    /// Whether the other nodes know this one, and will connect to it.
    pub(crate) fn is_expected(&self) -> bool {
        !self.peers.settings().peers.is_empty() || self.peers.member_records().contains_key(&self.peers.me().raw())
    }

    /// The node list for a new link, from which a joining node learns all addresses. If the recipient is configured but is not a
    /// known member, its own address is empty. A single node gives way to a cluster in which it is a member, so that must be certain.
    /// The nodes that a recovery has removed count as members.
    pub(crate) fn introduction(&self, recipient: &str) -> NodeMessage {
        let mut members = self.formation.founders();
        let records = self.peers.member_records().clone();
        if !records.is_empty() {
            let member = |(id, node): (u64, NodeRecord)| Some((MemberId::from_raw(id)?, node.name.into()));
            members = records.into_iter().filter_map(member).collect();
        }
        // A starting node has the members of its last snapshot. The stored Raft configuration also reflects later removals.
        let configuration = self.configuration(durable::METADATA);
        members.retain(|(member, _)| configuration.contains(*member));
        let is_member = |name: &str| members.iter().any(|(_, member)| member == name);
        let is_non_member = |name: &str| {
            is_name_of(name, recipient)
                && !is_member(name)
                && !self.recoveries.read().former_members.iter().any(|former| is_name_of(former, recipient))
        };
        let (NodeRecord { name, address }, neighbours) = (self.peers.own_record(), self.neighbours());
        let neighbours = neighbours.into_iter().map(|(name, address)| {
            let address = if is_non_member(&name) { Box::default() } else { address };
            (name, address)
        });
        let nodes = std::iter::once((name, address)).chain(neighbours);
        NodeMessage::Nodes(nodes.filter(|(_, address)| address.len() <= MAX_ADDRESS_BYTES).take(MAX_NODES).collect())
    }

    /// Handles a node's formation state. Returns `false` if it is malformed.
    pub(crate) fn announcement_received(&self, node: Id, announcement: &Bytes) -> bool {
        let (from, cluster) = (MemberId::of(node), StoredFormation::announced_cluster(announcement));
        self.peers.update(from, |peer| peer.cluster = cluster);
        // A new node may have met a former member first.
        if cluster.is_some_and(|cluster| self.former_cluster_ids().contains(&cluster)) {
            self.peers.send(from, &NodeMessage::Forgotten);
        }
        self.formation.receive(node, announcement)
    }

    /// Whether a connected node has announced this node's cluster. `None` while either node has no cluster.
    pub(crate) fn is_in_same_cluster(&self, member: MemberId) -> Option<bool> {
        let announced = self.peers.update(member, |peer| peer.cluster)?;
        (!self.formation.is_forming()).then(|| announced == self.formation.cluster_id())
    }

    /// Whether the Raft groups may see the messages of a node. Old copies of removed nodes can have elected a leader, whose entries would
    /// make this node stop as diverged. Until it has replayed its metadata, this node cannot tell them from new members.
    pub(crate) fn accepts_raft_messages(&self, from: MemberId) -> bool {
        self.peers.is_released(from).map_or_else(|| self.is_needed(from), |is_released| !is_released)
    }

    /// Whether a node can still be in a group, as far as this node knows them.
    fn is_needed(&self, member: MemberId) -> bool {
        let metadata = self.configuration(durable::METADATA);
        metadata.is_empty() || metadata.contains(member) || self.may_be_in_shard(&self.shard_map(), member)
    }

    /// Notifies a node of its removal from the cluster, unless a group still needs it.
    pub fn dismiss(&self, member: MemberId) {
        // A removed member may have been recovered as another cluster.
        if !self.is_needed(member) && self.is_in_same_cluster(member) != Some(false) {
            self.peers.send(member, &NodeMessage::Forgotten);
        }
    }

    /// Waits until this node is no longer a member.
    pub async fn dismissed(&self) -> Dismissal {
        let mut dismissal = self.dismissal.subscribe();
        let dismissal = dismissal.wait_for(Option::is_some).await.ok().and_then(|dismissal| dismissal.clone());
        dismissal.expect("the sender lives as long as the membership")
    }

    /// The result of [`Self::dismissed`], if there is one yet.
    pub fn dismissal(&self) -> Option<Dismissal> {
        self.dismissal.borrow().clone()
    }

    /// Ends this node's membership. A removal does not replace another reason, because only a removed node may delete its data.
    pub fn dismiss_self(&self, reason: Dismissal) {
        self.dismissal.send_modify(|dismissal| {
            if dismissal.is_none() || !matches!(reason, Dismissal::Removed(_)) {
                *dismissal = Some(reason);
            }
        });
    }

    /// Handles another node's notice that this one is not a member.
    pub(crate) fn dismissal_received(&self, from: MemberId) {
        let (name, announced) = self.peers.update(from, |peer| (peer.name.clone(), peer.cluster));
        // Only a member of a recovered cluster completes a handshake with a node of another cluster ID.
        let Some(recovered) = announced.filter(|cluster| *cluster != self.formation.cluster_id()) else {
            // Old copies of removed nodes can have removed this node in their own history.
            if self.accepts_raft_messages(from) {
                self.dismiss_self(Dismissal::Removed(name));
            } else if self.peers.is_released(from) == Some(true)
                && !self.peers.update(from, |peer| std::mem::replace(&mut peer.has_disputed_removal, true))
            {
                tracing::error!(node = name, "a removed node runs as a separate cluster that has removed this node");
            }
            return;
        };
        if self.recovered_cluster.is_new_node(self) {
            let cluster = FormerCluster {
                node: name,
                is_member: true,
                is_recovered: true,
                leaves_peers: false,
                leaves_first: false,
                id: recovered,
                contacts: self.formation.contacts(),
                has_met_peers: true,
                may_be_outdated: false,
            };
            self.recovered_cluster.report(cluster);
            return;
        }
        if self.serves_without(from) {
            // Both clusters report the split, because their nodes cannot link.
            self.outlived_recovery.record(recovered);
        } else if !self.outlived_recovery.is_of(recovered) {
            self.dismiss_self(Dismissal::Recovered(name));
        }
    }

    /// Whether this node has completed its start, and is connected to a majority of the metadata voters that does not need `other`.
    /// Such a majority can have confirmed messages since `other` was recovered.
    fn serves_without(&self, other: MemberId) -> bool {
        let connected = self.peers.connected();
        let is_reachable = |member| member != other && (member == self.peers.me() || connected.contains(&member));
        self.groups.inspect(|node| node.is_starting()) == Some(false)
            && self.groups.view(durable::METADATA).is_some_and(|view| view.configuration.quorum(is_reachable))
    }

    /// Handles a running node that has this node's ID under another name. One of the two must stop, because they would share one vote.
    pub(crate) fn duplicate_found(&self, other: String) {
        let own = (self.peers.me(), self.peers.settings().name.as_str());
        // This node is the copy if it has the name of another member, or if the cluster knows its ID by the other node's name.
        let shows_copy = |member: u64, name: &str| name == if member == own.0.raw() { other.as_str() } else { own.1 };
        let members = self.peers.member_records().clone();
        // The members are unknown until the log is applied.
        let is_copy = match members.is_empty() {
            true => self.formation.founders().iter().any(|(member, name)| shows_copy(member.raw(), name)),
            false => members.iter().any(|(member, node)| shows_copy(*member, &node.name)),
        };
        if is_copy && other != own.1 {
            return self.dismiss_self(Dismissal::CopyOf(other));
        }
        tracing::error!(
            node = other,
            "two nodes run on copies of the same data directory; stop the one that has the other's data, and start it with its own or an \
             empty data directory"
        );
    }

    /// Returns if this node is a replacement that was started before a recovery. It must join the recovered cluster under a new member
    /// ID, because the survivor may have admitted its present one, and the recovery has then removed it.
    pub async fn recovered_cluster(&self) -> FormerCluster {
        self.recovered_cluster.wait(self).await
    }

    /// Stops contacting a former member whose address has a node of another cluster.
    pub(crate) fn stop_awaiting_replacement(&self, name: &str) {
        self.addresses.write().awaited_replacements.remove(name);
    }

    /// Sets the IDs that the cluster had before its recoveries, and the names of the members that these have removed.
    pub fn set_former_clusters(&self, former_ids: Vec<Id>, former_members: BTreeSet<String>) {
        *self.recoveries.write() = Recoveries { former_ids, former_members };
    }

    /// The cluster IDs of the nodes that must be dismissed. Every member knows them, because the recovered node can leave the cluster or
    /// lose its disk before those nodes return.
    pub(crate) fn former_cluster_ids(&self) -> Vec<Id> {
        let (own, mut ids) = (self.formation.cluster_id(), self.formation.former_ids());
        ids.extend(self.recoveries.read().former_ids.iter().filter(|id| **id != own));
        ids
    }

    /// Whether this cluster results from a recovery. The former cluster can have continued behind a network partition.
    pub fn is_recovered_cluster(&self) -> bool {
        !self.former_cluster_ids().is_empty()
    }

    /// Completes a recovery. The metadata must list no other member. `former_neighbours` are the [`Self::neighbours`] from before.
    ///
    /// # Errors
    /// The record cannot be written. The next start repeats the recovery.
    pub fn end_recovery(&self, mut former_neighbours: BTreeMap<Box<str>, Box<str>>) -> Result<(), StorageError> {
        former_neighbours.retain(|_, address| **address != self.peers.settings().address);
        self.addresses.write().awaited_replacements = former_neighbours;
        self.members_changed.notify_one();
        self.formation.end_recovery()?;
        self.update_placement();
        Ok(())
    }
}
