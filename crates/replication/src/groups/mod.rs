//! Drives the Raft groups of a node.
//!
//! Each method runs the resulting Raft turn on the caller's thread, so a proposal reaches the log without waking another task.

mod closing;
mod handle;
mod log_catch_up;
mod term_starts;
mod turns;

use std::sync::{Arc, Weak};
use std::time::Duration;

use cluster::{ClusterError, Config, Configuration, GroupStart, GroupView, MemberId, Node};
use durable::{METADATA, Store, shard_group};
use inboxes::ShardInput;
use parking_lot::{Mutex, RwLock};
use runtime::clock;
use rustc_hash::FxHashMap;
use storage::{GroupId, Latencies, LatencyCounts, Log};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use topology::ShardId;

pub use self::closing::ClosedGroup;
use self::closing::TombstoneWrites;
pub(crate) use self::closing::removal_response;
pub use self::handle::GroupHandle;
use self::log_catch_up::CatchUpLimit;
use self::term_starts::StoredTermStarts;
use crate::log_host::LogHost;
use crate::metadata_handle::MetadataHandle;
use crate::peers::Peers;
use crate::table::{Announcement, ShardTable};
use crate::wire::ShardStatus;

/// The largest message body that a cluster accepts from a client. It equals the default limit of a single node.
pub const MAX_MESSAGE_BYTES: u64 = 128 << 20;
/// A replica logs the messages of an incoming snapshot under its group's number plus this offset.
pub const INCOMING_GROUP_OFFSET: u32 = 1 << 16;
/// The largest log entry. It leaves room for the other entries of an append message. It must not depend on `max_message_size`: a leader
/// also logs messages that were accepted by another node, or under an earlier configuration.
const MAX_ENTRY_BYTES: usize = cluster::wire::MAX_MESSAGE_BYTES - (8 << 20);
/// How often a starting node checks whether it has replayed its log.
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The Raft tick of a node without links. It only retries writes that the log has refused.
const SINGLE_NODE_TICK: Duration = Duration::from_millis(250);

/// An announced leader counts as known for this many election timeouts. A leader repeats its announcement twice per timeout.
const ANNOUNCEMENT_TTL: u32 = 3;

/// The Raft groups of this node.
pub struct Groups {
    /// For the tasks that a turn spawns.
    this: Weak<Self>,
    /// The runtime of those tasks. A turn can run on the log thread, which is outside of it.
    runtime: Handle,
    peers: Arc<Peers>,
    table: Arc<ShardTable>,
    metadata: Arc<MetadataHandle>,
    log: Log,
    log_host: Arc<LogHost>,
    /// `None` until this node is in a cluster. A turn of one group holds the read lock and the group's own lock. A turn of all
    /// groups holds the write lock. Locked before everything in `peers` and `table`.
    node: RwLock<Option<Node>>,
    /// Notified when the next tick may be due earlier than the timer expects.
    deadline_changed: Notify,
    /// Notified when this node begins to lead a group, or a configuration changes.
    status_changed: Notify,
    catch_up_limit: CatchUpLimit,
    tombstone_writes: TombstoneWrites,
    term_starts: Arc<StoredTermStarts>,
    /// The groups without a known leader, and when they lost it.
    leaderless: Mutex<FxHashMap<GroupId, Duration>>,
    /// The durations of the leaderless periods that have ended.
    elections: Latencies,
}

impl Groups {
    /// Subscribes to the completed writes of `store`. The groups open when the node joins its cluster.
    pub fn new(peers: Arc<Peers>, table: ShardTable, store: &Store) -> Arc<Self> {
        let groups = Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            runtime: Handle::current(),
            metadata: Arc::new(MetadataHandle::new(peers.started())),
            catch_up_limit: CatchUpLimit::new(ShardId::MAX_COUNT as usize + 1),
            peers,
            table: Arc::new(table),
            log: store.log().clone(),
            log_host: Arc::new(LogHost::new(store.log().clone())),
            node: RwLock::default(),
            deadline_changed: Notify::new(),
            status_changed: Notify::new(),
            term_starts: Arc::new(StoredTermStarts::new(store.snapshots().clone())),
            tombstone_writes: TombstoneWrites::default(),
            leaderless: Mutex::default(),
            elections: Latencies::default(),
        });
        store.listen(&(Arc::clone(&groups) as Arc<dyn storage::Completion>));
        groups
    }

    /// Opens the groups. `prepare` runs before their first turn.
    pub(crate) fn open(&self, starts: &[GroupStart], prepare: impl FnOnce(&mut Node)) -> Result<(), ClusterError> {
        let peers = &self.peers;
        let mut config = Config { seed: peers.incarnation(), max_entry_bytes: MAX_ENTRY_BYTES, ..Config::default() };
        config.tick =
            if peers.has_links() { peers.election_timeout() / config.election_ticks } else { SINGLE_NODE_TICK };
        // The lock precedes the first write, whose completion must find the node.
        let mut locked = self.node.write();
        let node = locked.insert(Node::open(peers.me(), config, self.log.clone(), starts, peers.now())?);
        self.term_starts.load(node);
        prepare(node);
        peers.connected().into_iter().for_each(|member| node.link_up(member, peers.now()));
        drop(locked);
        self.with_node(|_, _| ());
        self.reschedule_tick();
        Ok(())
    }

    /// The nodes to which the groups replicate.
    pub fn peers(&self) -> &Arc<Peers> {
        &self.peers
    }

    /// The recipients of the shard groups' events.
    pub fn table(&self) -> &Arc<ShardTable> {
        &self.table
    }

    /// The recipient of the metadata group's events.
    pub fn metadata(&self) -> &Arc<MetadataHandle> {
        &self.metadata
    }

    /// The handle for a group's state machine. It has no effect while the group is not open.
    pub fn handle(self: &Arc<Self>, id: GroupId) -> GroupHandle {
        GroupHandle { groups: Arc::clone(self), id }
    }

    /// All groups of the cluster: the metadata, then the durable shards.
    pub fn ids(&self) -> impl Iterator<Item = GroupId> + use<> {
        std::iter::once(METADATA).chain(self.table.shard_ids().map(shard_group))
    }

    /// Calls the Raft node without a turn. Returns `None` until the groups are open.
    pub(crate) fn inspect<R>(&self, call: impl FnOnce(&Node) -> R) -> Option<R> {
        self.node.read().as_ref().map(call)
    }

    /// The Raft state of a group, or `None` if it is not open on this node.
    pub fn view(&self, group: GroupId) -> Option<GroupView> {
        self.node.read().as_ref()?.view(group)
    }

    /// The Raft state of this node's replica of a shard.
    pub fn status(&self, shard: ShardId) -> Option<GroupView> {
        self.view(shard_group(shard))
    }

    /// The leader of a shard, whether or not this node has a replica.
    pub fn leader(&self, shard: ShardId) -> Option<MemberId> {
        let (view, announced) = self.latest_state(shard);
        let ttl = self.peers.election_timeout() * ANNOUNCEMENT_TTL;
        match view {
            Some(view) if view.configuration.contains(self.peers.me()) => view.leader,
            view => {
                let announced = announced.filter(|it| self.peers.now() < it.received_at + ttl);
                announced.map(|it| it.leader).or_else(|| view?.leader)
            }
        }
    }

    /// The newest configuration of a shard that this node knows, from its replica or from an announcement.
    pub fn configuration(&self, shard: ShardId) -> Option<Configuration> {
        let (view, announced) = self.latest_state(shard);
        let own = view.map(|view| view.configuration).filter(|configuration| !configuration.is_empty());
        own.or_else(|| Some(announced?.status.configuration.clone()))
    }

    /// Whether this node's replica of a shard has received the group's state, and is not known to have been removed from the group.
    pub fn has_current_replica(&self, shard: ShardId) -> bool {
        self.latest_state(shard).0.is_some_and(|view| view.configuration.contains(self.peers.me()))
    }

    /// The state of the local replica, unless the latest announcement shows that the replica has left the group; and that announcement.
    fn latest_state(&self, shard: ShardId) -> (Option<GroupView>, Option<Arc<Announcement>>) {
        let announced = self.table.announcement(shard);
        let has_left = |view: &GroupView, status: &ShardStatus| {
            let (own, latest) = (cluster::epoch_of(view.term), cluster::epoch_of(status.term));
            let is_removed =
                view.configured_at < status.configured_at && !status.configuration.contains(self.peers.me());
            own < latest || own == latest && is_removed
        };
        let view = self.status(shard).filter(|view| announced.as_ref().is_none_or(|it| !has_left(view, &it.status)));
        (view, announced)
    }

    /// Records the status that a shard's leader has announced. The leader passes its own status, too.
    pub fn status_announced(&self, leader: MemberId, status: ShardStatus) {
        let (shard, term) = (status.shard, status.term);
        let is_current = self.table.record_announcement(Announcement { leader, received_at: self.peers.now(), status });
        if is_current && leader != self.peers.me() && shard.0 < self.table.shard_count() {
            self.table.durable_mailbox(shard).send(ShardInput::LeaderAnnounced { term, leader });
        }
    }

    /// A node has connected, and may have missed announcements.
    pub(crate) fn repeat_announcements(&self) {
        self.status_changed.notify_one();
    }

    /// Waits until this node has begun to lead a group, a configuration has changed, or a node has connected. Only one task may wait.
    pub async fn status_changed(&self) {
        self.status_changed.notified().await;
    }

    /// Whether this node leads a group under a valid lease, so that no other leader can be active.
    pub fn has_lease(&self, group: GroupId) -> bool {
        self.node.read().as_ref().is_some_and(|node| node.lease_until(group) > self.peers.now())
    }

    /// Whether this node has ever logged an entry of a group.
    pub fn has_entries(&self, group: GroupId) -> bool {
        self.log.status(group).is_some_and(|status| status.last.0 > 0)
    }

    /// The term and the index of a group's last log entry. Both are 0 if the log is empty.
    pub(crate) fn log_end(&self, group: GroupId) -> (u64, u64) {
        let Some(status) = self.log.status(group) else { return (0, 0) };
        (self.log.term(group, status.last).unwrap_or(status.compacted.1).0, status.last.0)
    }

    /// Whether a group is open and knows no leader.
    pub(crate) fn is_leaderless(&self, group: GroupId) -> bool {
        self.view(group).is_some_and(|view| view.leader.is_none())
    }

    /// The durations for which groups had no leader.
    pub fn elections(&self) -> LatencyCounts {
        self.elections.read()
    }

    /// Hosts connections on the log thread.
    pub fn log_host(&self) -> &Arc<LogHost> {
        &self.log_host
    }

    /// The names of the nodes whose disks are stalled.
    pub fn slow_disks(&self) -> Vec<String> {
        let name = |member| self.peers.name_of(member).unwrap_or_else(|| self.peers.settings().name.clone());
        self.inspect(Node::stalled).unwrap_or_default().into_iter().map(name).collect()
    }

    /// If this node is too distant for a leader lease: the round trip to the nearest of its distant peers, in milliseconds.
    pub fn distant_round_trip_ms(&self) -> Option<u64> {
        if self.inspect(Node::is_distant) != Some(true) {
            return None;
        }
        let (peers, election_timeout) = (self.peers.list(), self.peers.election_timeout());
        let distant =
            peers.iter().filter(|peer| peer.is_up && peer.round_trips.is_too_long_for_lease(election_timeout));
        distant.map(|peer| peer.round_trips.network_ms()).min()
    }

    /// Whether a member is stopping gracefully, or is in maintenance mode.
    pub fn is_draining(&self, member: MemberId) -> bool {
        self.node.read().as_ref().is_some_and(|node| node.is_draining(member))
    }

    /// See [`Node::has_announced_drain`].
    pub fn has_announced_drain(&self, member: MemberId) -> bool {
        self.inspect(|node| node.has_announced_drain(member)) == Some(true)
    }

    /// Transfers all leaderships to other nodes, and waits up to `timeout` for that.
    pub async fn drain(&self, timeout: Duration) {
        let deadline = self.peers.now() + timeout;
        while self.with_node(|node, _| (node.drain(), node.is_drained()).1) == Some(false)
            && self.peers.now() < deadline
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Lets this node lead again after [`Self::drain`].
    pub fn revive(&self) {
        self.with_node(|node, _| node.revive());
    }

    /// Leaves the leadership of the groups to the other voters, because this node serves no clients in this run.
    pub fn avoid_leadership(&self) {
        self.with_node(|node, _| node.avoid_leadership());
    }

    /// Sets whether this node is still starting. The other nodes then keep the leadership of their groups.
    pub fn set_starting(&self, is_starting: bool) {
        self.with_node(|node, _| node.set_starting(is_starting));
    }

    /// Waits until the shards whose only member is this node have applied their logs. Returns whether there are such shards.
    pub async fn wait_for_replay(&self) -> bool {
        let groups = self.table.shard_ids().map(shard_group);
        let ends = groups.filter_map(|group| {
            let view = self.view(group)?;
            (view.configuration.members() == [self.peers.me()]).then_some((group, view.last))
        });
        let ends: Vec<_> = ends.collect();
        for &(group, end) in &ends {
            while self.view(group).is_some_and(|view| view.applied < end && !view.failed) {
                tokio::time::sleep(REPLAY_POLL_INTERVAL).await;
            }
        }
        !ends.is_empty()
    }

    /// Waits for the next Raft deadline, but at most `max_wait`, and advances the timers. Returns `false` while the groups are not open.
    pub(crate) async fn tick(&self, max_wait: Duration) -> bool {
        let deadline = self.inspect(Node::deadline);
        let delay = deadline.map_or(max_wait, |deadline| deadline.saturating_sub(self.peers.now()).min(max_wait));
        let _ = tokio::time::timeout(delay, self.deadline_changed.notified()).await;
        let tick = |node: &mut Node, now| {
            node.set_time(clock::now_ms());
            node.tick(now);
        };
        deadline.is_some() && self.with_node(tick).is_some()
    }

    pub(crate) fn reschedule_tick(&self) {
        self.deadline_changed.notify_one();
    }

    /// Records the new terms of the groups, and stores any change.
    pub(crate) fn update_term_starts(&self) {
        if let Some(starts) = self.inspect(Node::record_term_starts) {
            self.term_starts.store(starts);
        }
    }
}
