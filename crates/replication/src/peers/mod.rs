//! This node's identity and clock, and its links to the other nodes.

mod disk_alarms;
mod exchange_link;
mod features;
mod links;
mod members;
mod pause_detector;
mod requests;
mod round_trips;
mod stored_levels;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cluster::formation::Id;
use cluster::wire::{Class, Outgoing, encode_user};
use cluster::{Configuration, MemberId};
use inboxes::{ReplyKey, names};
use metadata::{NodeRecord, OwnerNode};
use parking_lot::{MappedRwLockReadGuard, Mutex, RwLock, RwLockReadGuard};
use rustc_hash::FxHashMap;
use storage::Snapshots;
use tokio::sync::mpsc;
use tokio::time::Instant;
use topology::StateChange;

use self::disk_alarms::DiskAlarms;
pub use self::exchange_link::ExchangeLink;
use self::links::Links;
use self::members::Members;
use self::pause_detector::PauseDetector;
use self::requests::Requests;
pub use self::requests::{IncomingRequest, MAX_QUEUED_REQUESTS};
use self::round_trips::RoundTrips;
use self::stored_levels::StoredLevels;
use crate::settings::ClusterSettings;
use crate::table::ShardTable;
use crate::timeouts::Timeouts;
use crate::transport::Link;
use crate::wire::NodeMessage;

/// After a pause of this length, received events may be stale. A new leader waits only slightly longer for its forwarders.
const SHORT_PAUSE: Duration = Duration::from_millis(200);
/// This long after a pause, every task has processed its input from before the pause.
const RESUME_PERIOD: Duration = Duration::from_secs(1);
/// A node counts as unresponsive after this time without a link. A reset connection or a quick restart is shorter.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(10);
/// A disk counts as frozen when its alarm has lasted this long. Syncs overlap, so a very slow disk can keep its alarm although it
/// completes some of them.
const FROZEN_AFTER: Duration = Duration::from_secs(5);
/// A link counts as congested when no clock request of this period has a response. One request is sent per second, so this
/// allows a round-trip time of one second.
const CONGESTED_AFTER: Duration = Duration::from_secs(2);

/// A node that has connected since this node started. It need not be a member.
#[derive(Clone, Debug)]
pub struct PeerState {
    /// Its identity in Raft groups.
    pub member: MemberId,
    /// Its node name.
    pub name: String,
    /// The address that it has announced; empty until then.
    pub address: Box<str>,
    /// It has a link.
    pub is_up: bool,
    /// The cluster that it has announced as its own, or wants to join.
    pub cluster: Option<Id>,
    /// It has received metadata from that cluster, according to its last status message. Older releases do not report that.
    pub has_data: bool,
    /// It is configured as a standby, according to that message. `None` before the first one.
    pub wants_standby: Option<bool>,
    /// The incarnation in its last status message; 0 before the first one.
    pub(crate) incarnation: u64,
    /// That message has arrived on the current link. Otherwise the node can have restarted since.
    pub(crate) is_status_current: bool,
    /// The resource alarms in that message.
    pub(crate) alarms: u8,
    /// The free disk space in that message, less what [`Peers::claim_disk_space`] has claimed since.
    pub free_bytes: Option<u64>,
    /// The disk space that shard moves may use on it, according to that message. Older releases do not report it.
    pub(crate) room_bytes: Option<u64>,
    /// The nodes to which it has a link, according to that message. Older releases report none.
    pub(crate) links: Vec<MemberId>,
    /// The round-trip times of its last clock requests.
    pub(crate) round_trips: RoundTrips,
    /// When this node sent the newest clock request that has a response, or when the link came up.
    pub(crate) responsive_at: Duration,
    /// When it will be declared dead. `None` while it is up, and after that declaration.
    dead_at: Option<Duration>,
    /// It was removed, and has told this node the same since this node started.
    pub(crate) has_disputed_removal: bool,
    /// When this node first heard of it. A reconnection does not change that.
    first_seen_at: Duration,
    /// When its last link ended.
    disconnected_at: Duration,
    /// Until when it counts as running without a link, because another node has reached it.
    running_until: Duration,
}

/// This node and the nodes that it communicates with.
pub struct Peers {
    settings: ClusterSettings,
    /// The UUID of this node's data directory.
    node_id: Id,
    /// Derived from `node_id`.
    me: MemberId,
    /// Differs for each start of the node, and is never 0.
    incarnation: u64,
    /// The origin of [`Self::now`].
    started: Instant,
    /// The current link to each connected node.
    links: RwLock<FxHashMap<MemberId, Arc<Link>>>,
    /// One element per node, in the order of their first links.
    states: RwLock<Vec<PeerState>>,
    /// Locked before `levels`, and never together with `states`.
    members: RwLock<Members>,
    /// The members that the applied metadata lists as standbys.
    standbys: RwLock<BTreeSet<MemberId>>,
    /// The feature levels of the other nodes.
    levels: Arc<StoredLevels>,
    lowest_levels: features::LowestLevels,
    /// The disk space that shard moves may use on this node.
    room_bytes: AtomicU64,
    /// See [`Self::record_disk_alarms`].
    disk_alarms: Mutex<DiskAlarms>,
    /// When this node last was not connected to a majority of the metadata voters. It starts without one.
    cut_off_at: Mutex<Duration>,
    /// See [`Self::record_outage`].
    outage_at: Mutex<Duration>,
    requests: Requests,
    /// The next unused number for a forwarding session.
    next_session: AtomicU64,
    /// Detects a [`SHORT_PAUSE`].
    pauses: PauseDetector,
    /// Detects pauses during which the other nodes may have elected new leaders.
    long_pauses: PauseDetector,
}

impl std::fmt::Debug for Peers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Peers").field("me", &self.me).finish_non_exhaustive()
    }
}

/// The shortest pause during which a node with this election timeout can replace a leader. A connected follower waits one election
/// timeout from the last heartbeat, which may precede the pause.
fn long_pause(election_timeout: Duration) -> Duration {
    election_timeout * 3 / 4
}

impl Peers {
    /// Starts without links. The admin requests of other nodes go to `admin_requests`.
    pub fn new(
        settings: ClusterSettings,
        node_id: Id,
        incarnation: u64,
        snapshots: Snapshots,
        admin_requests: mpsc::Sender<IncomingRequest>,
    ) -> Self {
        let until_replaced = long_pause(Duration::from_millis(settings.election_timeout_ms));
        Self {
            settings,
            node_id,
            me: MemberId::of(node_id),
            incarnation,
            started: Instant::now(),
            links: RwLock::default(),
            states: RwLock::default(),
            members: RwLock::default(),
            standbys: RwLock::default(),
            levels: Arc::new(StoredLevels::load(snapshots)),
            lowest_levels: features::LowestLevels::default(),
            disk_alarms: Mutex::default(),
            room_bytes: AtomicU64::new(u64::MAX),
            cut_off_at: Mutex::default(),
            outage_at: Mutex::default(),
            requests: Requests::new(incarnation, admin_requests),
            next_session: AtomicU64::new(1),
            pauses: PauseDetector::new(SHORT_PAUSE),
            long_pauses: PauseDetector::new(until_replaced),
        }
    }

    pub(crate) fn settings(&self) -> &ClusterSettings {
        &self.settings
    }

    pub(crate) fn node_id(&self) -> Id {
        self.node_id
    }

    pub(crate) fn started(&self) -> Instant {
        self.started
    }

    /// This node's identity in Raft groups.
    pub fn me(&self) -> MemberId {
        self.me
    }

    /// Identifies this node's lifetime from start to exit.
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// This incarnation, as the owner of in-memory queues.
    pub fn owner_node(&self) -> OwnerNode {
        OwnerNode { run: self.incarnation, member: self.me.raw() }
    }

    /// This node's name and address.
    pub fn own_record(&self) -> NodeRecord {
        NodeRecord { name: self.settings.name.as_str().into(), address: self.settings.address.as_str().into() }
    }

    /// Whether this node accepts inter-node connections.
    pub fn has_links(&self) -> bool {
        self.settings.has_links()
    }

    /// The Raft clock: the monotonic time since this node started.
    pub fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// How long a leader may be silent before it is replaced.
    pub fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.settings.election_timeout_ms)
    }

    /// The failure-detection timeouts.
    pub fn timeouts(&self) -> Timeouts {
        Timeouts { election: self.election_timeout() }
    }

    /// A new number for a session between a forwarder and a leader.
    pub fn next_session(&self) -> u64 {
        self.next_session.fetch_add(1, Ordering::Relaxed)
    }

    /// Records that this node is not paused. It is called on every Raft tick.
    pub(crate) fn record_tick(&self) {
        self.pauses.record_tick(self.now());
        self.long_pauses.record_tick(self.now());
    }

    /// Sets the election timeouts of the members. The member with the shortest one is the first to replace this node during a pause.
    pub fn set_election_timeouts(&self, timeouts: impl Iterator<Item = Duration>) {
        self.long_pauses.set_threshold(long_pause(timeouts.fold(self.election_timeout(), Duration::min)));
    }

    /// When this node last resumed from a pause. Events from before that time may be stale.
    pub fn resumed_at(&self) -> Duration {
        self.pauses.resumed_at(self.now())
    }

    /// Whether this node has just resumed from a pause during which it may have lost its leaderships. `known` is the last
    /// resumption that the caller has seen, and is updated.
    pub fn resumed_from_pause(&self, known: &mut Duration) -> bool {
        if !self.has_links() {
            return false;
        }
        let now = self.now();
        let resumed_at = self.long_pauses.resumed_at(now);
        std::mem::replace(known, resumed_at) != resumed_at && now < resumed_at + RESUME_PERIOD
    }

    /// All members, including this node.
    pub fn members(&self) -> Vec<MemberId> {
        self.members.read().ids().collect()
    }

    /// The removed members that can still vote and lead.
    pub fn leaving(&self) -> Vec<MemberId> {
        self.members.read().leaving().collect()
    }

    /// The members, and the leaving nodes that have not been down for more than a few seconds. An operator removes a lost node so that
    /// the cluster no longer waits for it.
    pub fn participants(&self) -> Vec<MemberId> {
        let members = self.members.read();
        let (mut nodes, leaving) = (Vec::from_iter(members.ids()), Vec::from_iter(members.leaving()));
        drop(members);
        let timeout = self.timeouts().scale(UNRESPONSIVE_AFTER);
        nodes.extend(leaving.into_iter().filter(|node| self.downtime(*node) <= timeout));
        nodes
    }

    /// Whether the cluster has at most one [participant](Self::participants).
    pub fn is_single_node(&self) -> bool {
        self.participants().len() <= 1
    }

    /// The name of a member.
    pub fn member_name(&self, member: MemberId) -> Option<String> {
        self.member_records().get(&member.raw()).map(|node| node.name.to_string())
    }

    /// The name of a member or of any other node, for listings and errors.
    pub fn any_name(&self, node: MemberId) -> Option<String> {
        self.member_name(node)
            .or_else(|| (node == self.me).then(|| self.settings.name.clone()))
            .or_else(|| self.name_of(node))
            .or_else(|| Some(self.leaving_record(node)?.name.into()))
    }

    pub(crate) fn member_records(&self) -> MappedRwLockReadGuard<'_, BTreeMap<u64, NodeRecord>> {
        RwLockReadGuard::map(self.members.read(), Members::records)
    }

    /// The name and address that a leaving node had as a member.
    pub(crate) fn leaving_record(&self, node: MemberId) -> Option<NodeRecord> {
        self.members.read().leaving_record(node).cloned()
    }

    pub(crate) fn set_members(&self, members: &BTreeMap<u64, NodeRecord>, leaving: &BTreeSet<u64>) {
        self.members.write().set(members, leaving);
        self.update_common_level();
    }

    /// Whether a node was removed, and no group needs it any more. `None` while that is unknown.
    pub(crate) fn is_released(&self, node: MemberId) -> Option<bool> {
        self.members.read().released.as_ref().map(|released| released.contains(&node))
    }

    pub(crate) fn set_released(&self, nodes: BTreeSet<MemberId>) {
        self.members.write().released = Some(nodes);
    }

    pub(crate) fn set_leaving(&self, leaving: &BTreeSet<u64>) {
        let is_changed = self.members.write().set_leaving(leaving);
        if is_changed {
            self.update_common_level();
        }
    }

    /// Whether the cluster treats a member as a standby.
    pub fn is_standby(&self, member: MemberId) -> bool {
        self.standbys.read().contains(&member)
    }

    /// Whether a member is a standby whose link is saturated or stalled. No caller should wait for a response on that link.
    pub fn is_congested_standby(&self, member: MemberId) -> bool {
        let is_late = |peer: &PeerState| peer.member == member && self.now() > peer.responsive_at + CONGESTED_AFTER;
        self.is_standby(member)
            && self.peer_supports(member, inboxes::FeatureLevel::CLOCKS)
            && self.states.read().iter().any(is_late)
    }

    pub(crate) fn standbys(&self) -> BTreeSet<MemberId> {
        self.standbys.read().clone()
    }

    pub(crate) fn set_standbys(&self, standbys: &BTreeSet<MemberId>) {
        self.standbys.write().clone_from(standbys);
    }

    /// The connected nodes that can have clients.
    pub fn connected_without_standbys(&self) -> Vec<MemberId> {
        self.connected_in_cluster().into_iter().filter(|member| !self.is_standby(*member)).collect()
    }

    /// The connected nodes that are or were members. A refused node stays connected, and must not affect the members.
    pub fn connected_in_cluster(&self) -> Vec<MemberId> {
        let with_data = |peer: &PeerState| peer.is_up.then_some((peer.member, peer.has_data));
        let mut connected: Vec<_> = self.states.read().iter().filter_map(with_data).collect();
        let members = self.members.read();
        // A node with data was admitted, even if this node has not applied that yet.
        connected
            .retain(|(node, has_data)| *has_data || members.may_be_member(*node) || members.is_leaving(node.raw()));
        connected.into_iter().map(|(node, _)| node).collect()
    }

    /// The nodes that have connected since this node started.
    pub fn list(&self) -> Vec<PeerState> {
        self.states.read().clone()
    }

    /// The name of a node in [`Self::list`].
    pub fn name_of(&self, member: MemberId) -> Option<String> {
        self.states.read().iter().find(|peer| peer.member == member).map(|peer| peer.name.clone())
    }

    /// The nodes that have a link.
    pub fn connected(&self) -> Vec<MemberId> {
        self.states.read().iter().filter(|peer| peer.is_up).map(|peer| peer.member).collect()
    }

    /// The incarnation of a connected node. `None` before its first status message.
    pub fn incarnation_of(&self, member: MemberId) -> Option<u64> {
        let states = self.states.read();
        states.iter().find(|it| it.member == member && it.is_up && it.is_status_current).map(|it| it.incarnation)
    }

    /// The union of the connected members' resource alarms. A refused or removed node can stay connected, but no listing shows its alarms.
    pub fn alarms_of_others(&self) -> u8 {
        self.alarms_of(Members::may_be_member).fold(0, |all, (_, alarms)| all | alarms)
    }

    /// As [`Self::alarms_of_others`], but with the leaving nodes.
    pub fn alarms_of_replicas(&self) -> u8 {
        let reports = self.alarms_of(|members, node| members.may_be_member(node) || members.is_leaving(node.raw()));
        reports.fold(0, |all, (_, alarms)| all | alarms)
    }

    /// The connected leaving nodes that report this alarm.
    pub fn leaving_with_alarm(&self, alarm: u8) -> BTreeSet<MemberId> {
        let reports = self.alarms_of(|members, node| members.is_leaving(node.raw()));
        reports.filter(|(_, alarms)| alarms & alarm != 0).map(|(node, _)| node).collect()
    }

    fn alarms_of(&self, is_counted: fn(&Members, MemberId) -> bool) -> impl Iterator<Item = (MemberId, u8)> {
        let with_alarm = |peer: &PeerState| (peer.is_up && peer.alarms != 0).then_some((peer.member, peer.alarms));
        let mut reports: Vec<_> = self.states.read().iter().filter_map(with_alarm).collect();
        let members = self.members.read();
        reports.retain(|(node, _)| is_counted(&members, *node));
        reports.into_iter()
    }

    /// Records which nodes have the frozen disk alarm. `alarm` is the bit by which a peer reports it. Call it periodically.
    pub fn record_disk_alarms(&self, alarm: u8, has_own_alarm: bool) {
        let mut nodes = Vec::from_iter(has_own_alarm.then_some(self.me));
        nodes.extend(self.states.read().iter().filter(|it| it.is_up && it.alarms & alarm != 0).map(|it| it.member));
        self.disk_alarms.lock().update(nodes, self.now());
    }

    /// The running nodes, this one included, whose disks have stopped completing writes.
    pub fn frozen_nodes(&self) -> BTreeSet<MemberId> {
        self.disk_alarms.lock().older_than(self.timeouts().scale(FROZEN_AFTER), self.now())
    }

    /// The [frozen nodes](Self::frozen_nodes), and the members that have been down for more than a few seconds.
    pub fn unresponsive_nodes(&self) -> BTreeSet<MemberId> {
        let timeout = self.timeouts().scale(UNRESPONSIVE_AFTER);
        self.members().into_iter().filter(|node| self.downtime(*node) > timeout).chain(self.frozen_nodes()).collect()
    }

    /// Whether a majority of a configuration is running, is not `excluded`, and has links to one of its own nodes.
    pub fn has_connected_majority(&self, configuration: &Configuration, excluded: &BTreeSet<MemberId>) -> bool {
        self.links().has_majority(configuration, excluded)
    }

    /// The links of this node and of its connected peers.
    pub(crate) fn links(&self) -> Links {
        let mut links = Links::default();
        let states = self.states.read();
        let connected = || states.iter().filter(|peer| peer.is_up);
        links.add(self.me, connected().map(|peer| peer.member).collect());
        connected().for_each(|peer| links.add(peer.member, peer.links.clone()));
        links
    }

    /// Claims disk space on the connected replicas until their next status. Returns `false` if one would have less than `keep_free` left.
    pub fn claim_disk_space(&self, bytes: u64, keep_free: u64, is_replica: impl Fn(MemberId) -> bool) -> bool {
        let mut states = self.states.write();
        let free: Vec<_> = states
            .iter_mut()
            .filter(|it| it.is_up && is_replica(it.member))
            .filter_map(|it| it.free_bytes.as_mut())
            .collect();
        let has_room = free.iter().all(|free| **free >= bytes + keep_free);
        free.into_iter().filter(|_| has_room).for_each(|free| *free -= bytes);
        has_room
    }

    /// Sets the disk space that shard moves may use on this node. The next status reports it.
    pub fn set_own_room_bytes(&self, bytes: u64) {
        self.room_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn own_room_bytes(&self) -> u64 {
        self.room_bytes.load(Ordering::Relaxed)
    }

    /// The disk space that shard moves may use on each node, if it is known. A node that reports only its free space is assumed to
    /// have this `disk_free_limit`.
    pub fn room_for_moves(&self, disk_free_limit: u64) -> BTreeMap<MemberId, u64> {
        let of_peer = |peer: &PeerState| {
            let above_limit = peer.free_bytes.map(|free| free.saturating_sub(disk_free_limit));
            Some((peer.member, peer.room_bytes.or(above_limit)?))
        };
        self.states.read().iter().filter_map(of_peer).chain([(self.me, self.own_room_bytes())]).collect()
    }

    /// The network round-trip time to the farthest connected node that is no standby, in milliseconds.
    pub fn round_trip_ms(&self) -> u64 {
        let counted = self.connected_without_standbys();
        let states = self.states.read();
        let connected = states.iter().filter(|peer| counted.contains(&peer.member));
        connected.map(|peer| peer.round_trips.network_ms()).max().unwrap_or(0)
    }

    /// The connected nodes that may have issued a direct reply-to key. A key has only a hash of its node, so two can match.
    pub fn issuers_of(&self, key: ReplyKey) -> Vec<MemberId> {
        let is_issuer = |peer: &&PeerState| peer.is_up && key.0.starts_with(&names::node_mark(peer.member));
        self.states.read().iter().filter(is_issuer).map(|peer| peer.member).collect()
    }

    /// Sends a message. It is lost if the link is down or ends, so a sender that needs delivery repeats it on the next link.
    pub fn send(&self, member: MemberId, message: &NodeMessage) {
        let class = message.class(|level| self.peer_supports(member, level));
        self.send_in_class(member, message.encode(), class);
    }

    /// Like [`Self::send`], for a message that is already encoded.
    pub fn send_encoded(&self, member: MemberId, parts: Vec<Bytes>) {
        self.send_in_class(member, parts, Class::User);
    }

    fn send_in_class(&self, member: MemberId, parts: Vec<Bytes>, class: Class) {
        if let Some(link) = self.links.read().get(&member) {
            link.send(encode_user(parts, class));
        }
    }

    /// Sends a message to all connected nodes.
    pub fn broadcast(&self, message: &NodeMessage) {
        self.connected().into_iter().for_each(|member| self.send(member, message));
    }

    /// Schedules a new entry of an exchange's state for all connected nodes.
    pub fn exchange_changed(&self, vhost: &str, change: &StateChange) {
        for link in self.links.read().values() {
            link.exchange_backlog.lock().add(vhost, change);
            link.exchange_changed.notify_one();
        }
    }

    /// The current link to a node, for the transfer of exchange state.
    pub fn exchange_link(&self, member: MemberId) -> Option<ExchangeLink> {
        self.link(member).map(ExchangeLink)
    }

    /// Consecutive messages for one peer share a write, and so a wake-up of that peer.
    pub(crate) fn send_raft(&self, messages: Vec<(MemberId, Outgoing)>) {
        let (links, mut messages) = (self.links.read(), messages.into_iter().peekable());
        while let Some((to, first)) = messages.next() {
            if let Some(link) = links.get(&to) {
                let rest = std::iter::from_fn(|| Some(messages.next_if(|(next, _)| *next == to)?.1));
                link.send_all(std::iter::once(first).chain(rest));
            }
        }
    }

    pub(crate) fn link(&self, member: MemberId) -> Option<Arc<Link>> {
        self.links.read().get(&member).cloned()
    }

    /// Makes `link` the current link to a node. Returns `false` if the existing link takes precedence.
    pub(crate) fn add_link(&self, node: Id, name: &str, link: &Arc<Link>) -> bool {
        let (member, mut links) = (MemberId::of(node), self.links.write());
        // If both nodes have connected simultaneously, both keep the same connection.
        if links.get(&member).is_some_and(|other| other.initiator != link.initiator)
            && cluster::link::keeps_connection_of(self.node_id, node) != link.initiator
        {
            return false;
        }
        let replaced = links.insert(member, Arc::clone(link));
        drop(links);
        if let Some(replaced) = replaced {
            // A late message could otherwise reopen an ended forwarding session, or replace that of the node's next incarnation.
            replaced.close_and_wait();
        }
        self.update(member, |peer| {
            (peer.is_up, peer.dead_at, peer.name) = (true, None, name.to_owned());
            (peer.responsive_at, peer.is_status_current) = (self.now(), false);
        });
        true
    }

    /// Marks a node as down, unless `link` has been replaced. Returns whether it did. It must not overlap with [`Self::add_link`].
    pub(crate) fn remove_link(&self, member: MemberId, link: &Arc<Link>, closed_by_peer: bool) -> bool {
        let is_current = self.link(member).is_some_and(|current| Arc::ptr_eq(&current, link));
        if is_current {
            self.links.write().remove(&member);
            let (now, timeout) = (self.now(), self.timeouts().node_dead(closed_by_peer));
            self.update(member, |peer| {
                (peer.is_up, peer.dead_at, peer.disconnected_at) = (false, Some(now + timeout), now)
            });
        }
        is_current
    }

    /// Changes the state of a node, which is added if it is unknown.
    pub(crate) fn update<R>(&self, member: MemberId, change: impl FnOnce(&mut PeerState) -> R) -> R {
        let mut states = self.states.write();
        let index = states.iter().position(|peer| peer.member == member).unwrap_or(states.len());
        if index == states.len() {
            states.push(PeerState {
                member,
                name: String::new(),
                address: Box::default(),
                is_up: false,
                cluster: None,
                has_data: false,
                wants_standby: None,
                incarnation: 0,
                is_status_current: false,
                alarms: 0,
                free_bytes: None,
                room_bytes: None,
                links: Vec::new(),
                round_trips: RoundTrips::default(),
                responsive_at: self.now(),
                dead_at: None,
                has_disputed_removal: false,
                first_seen_at: self.now(),
                disconnected_at: Duration::ZERO,
                running_until: Duration::ZERO,
            });
        }
        change(&mut states[index])
    }

    /// Whether a node is connected, and was first seen less than `age` ago.
    pub fn is_new_within(&self, member: MemberId, age: Duration) -> bool {
        self.states
            .read()
            .iter()
            .any(|peer| peer.member == member && peer.is_up && self.now() < peer.first_seen_at + age)
    }

    /// For how long a node has had no link.
    pub fn downtime(&self, member: MemberId) -> Duration {
        match self.states.read().iter().find(|peer| peer.member == member) {
            _ if member == self.me => Duration::ZERO,
            Some(peer) if peer.is_up => Duration::ZERO,
            Some(peer) => self.now().saturating_sub(peer.disconnected_at),
            None => self.now(),
        }
    }

    /// Declares the nodes dead whose timeout has expired. A node cannot come up again while `report` runs.
    ///
    /// A closed connection does not prove that its node has exited, because a proxy or a firewall can reset it. The short timeout therefore
    /// runs only while no connected node has a link to that node.
    ///
    /// No timeout runs while this node lacks a majority. It can still lead a shard whose consumers are on the other side of the partition.
    pub(crate) fn expire_dead_nodes(&self, is_cut_off: bool, report: impl Fn(MemberId)) {
        let (now, timeouts) = (self.now(), self.timeouts());
        if is_cut_off {
            *self.cut_off_at.lock() = now;
        }
        if self.states.read().iter().all(|peer| peer.dead_at.is_none()) {
            return;
        }
        let mut states = self.states.write();
        let linked: BTreeSet<MemberId> = reported_links(&states).collect();
        for peer in states.iter_mut() {
            let Some(dead_at) = &mut peer.dead_at else { continue };
            // A probe has no incarnation.
            if is_cut_off && peer.incarnation != 0 {
                *dead_at = now + timeouts.node_dead(false);
            } else if linked.contains(&peer.member) {
                let latest = peer.disconnected_at + timeouts.node_dead(false);
                *dead_at = (now + timeouts.node_dead(true)).min(latest).max(*dead_at);
            }
            if *dead_at <= now {
                peer.dead_at = None;
                report(peer.member);
            }
        }
    }

    /// Forgets the dead nodes whose raw member ID is not in use, and frees their slots in `table`.
    pub fn forget_unused(&self, table: &ShardTable, is_in_use: impl Fn(u64) -> bool) {
        let mut states = self.states.write();
        states.retain(|peer| peer.is_up || peer.dead_at.is_some() || is_in_use(peer.member.raw()));
        table.retain_remote_slots(|owner| states.iter().any(|peer| peer.member.raw() == owner) || is_in_use(owner));
    }

    /// Whether this node has had a majority for so long that all running nodes of that majority have connected.
    pub fn had_time_to_connect(&self) -> bool {
        self.now() > *self.cut_off_at.lock() + self.timeouts().node_dead(false)
    }

    /// Records that clients cannot use this node now: it is cut off or drained, or the metadata has no leader.
    pub(crate) fn record_outage(&self) {
        *self.outage_at.lock() = self.now();
    }

    /// For how long this node has had neither a pause nor an outage.
    pub fn available_for(&self) -> Duration {
        let now = self.now();
        now.saturating_sub(self.long_pauses.resumed_at(now).max(*self.outage_at.lock()))
    }

    /// Takes the links that a node reports.
    pub(crate) fn links_reported(&self, links: &[MemberId]) {
        let (now, timeouts) = (self.now(), self.timeouts());
        for peer in self.states.write().iter_mut().filter(|peer| !peer.is_up && links.contains(&peer.member)) {
            // An earlier report can predate the peer's exit.
            if now > peer.disconnected_at + timeouts.node_dead(true) {
                peer.running_until = now + timeouts.silence();
            }
        }
    }

    /// Whether a connected node reports a link to this member.
    pub fn is_reached_by_peer(&self, member: MemberId) -> bool {
        reported_links(&self.states.read()).any(|linked| linked == member)
    }

    /// Whether an incarnation has ended, as far as this node can tell.
    pub fn has_ended(&self, owner: OwnerNode) -> bool {
        if owner.member == self.me.raw() {
            return owner.run != self.incarnation;
        }
        let had_time_to_connect = self.had_time_to_connect();
        let peers = self.states.read();
        match peers.iter().find(|peer| peer.member.raw() == owner.member) {
            Some(peer) if peer.is_up => peer.is_status_current && peer.incarnation != owner.run,
            // Only the connection to this node is down, so the owner can still serve its queues.
            _ if reported_links(&peers).any(|member| member.raw() == owner.member) => false,
            Some(peer) if self.now() < peer.running_until => false,
            Some(peer) => peer.dead_at.is_none() && (peer.incarnation != 0 || had_time_to_connect),
            None => had_time_to_connect,
        }
    }
}

/// The nodes to which a connected node has a link.
fn reported_links(states: &[PeerState]) -> impl Iterator<Item = MemberId> {
    states.iter().filter(|peer| peer.is_up).flat_map(|peer| &peer.links).copied()
}
