//! The parts of a running node, for the protocols and the administration above it.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use amqp::{Exception, MethodId, ReplyCode};
use cluster::MemberId;
use dead_letter::DeadLetterCounts;
use durable::Store;
use inboxes::{ConnectionHandle, Connections, Event, ReplyTo};
use inboxes::{DirectReplies, MetadataInput};
use metadata::events::Events;
use metadata::{CLUSTER_NAME, Churn, Directory, OwnerNode, Vhost};
use parking_lot::Mutex;
use queue::{QueueId, Token};
use replication::{ClusterTime, Dismissal, Driver, Groups, Membership, MetadataHandle, Peers};
use shards::Shards;
use topology::auth::AccessControl;
use topology::{LeaderLocator, QueueDeclare, QueueLocation, ShardId, Topology};

use crate::alarms::Alarms;
use crate::change_allowance::ChangeAllowance;
use crate::exchange_state::ExchangeStateTransfer;
use crate::quota::Quotas;
use crate::settings::Settings;

/// How long a node that stops waits for others to take over what it leads.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a stopping or drained node waits for the leaders to end its consumers. It covers an election. A shard without a majority
/// never responds.
const DETACH_TIMEOUT: Duration = Duration::from_secs(3);

/// How long an answer is waited for. On a full disk changes wait for space; the caller is told that they do.
pub const ANSWER_PATIENCE: Duration = Duration::from_secs(30);

/// What a start found on disk, until the node takes part in its cluster.
#[derive(Debug, Default)]
pub(crate) struct Recovered {
    pub(crate) groups: Vec<cluster::GroupStart>,
    /// Messages that are lost in damage that was accepted, by queue.
    pub(crate) lost: Vec<(QueueId, u64)>,
}

/// What is counted for the node as a whole.
#[derive(Debug, Default)]
pub struct Counters {
    /// Connections, channels and queues that came and went.
    pub churn: Churn,
    /// The message counters by protocol.
    pub protocols: inboxes::ProtocolCounters,
    /// Dead letters, by queue type and reason.
    pub dead_letters: Arc<DeadLetterCounts>,
    /// From publishes to their confirms.
    pub confirm_latencies: storage::Latencies,
}

/// A running node.
#[derive(Debug)]
pub struct Node {
    pub(crate) settings: Arc<Settings>,
    pub(crate) store: Arc<Store>,
    pub(crate) directory: Arc<Directory>,
    pub(crate) driver: Arc<Driver>,
    pub(crate) direct_replies: Arc<DirectReplies>,
    pub(crate) exchange_states: Arc<ExchangeStateTransfer>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) alarms: Arc<Alarms>,
    pub(crate) change_allowance: Arc<ChangeAllowance>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) counters: Counters,
    pub(crate) closed_to_clients: AtomicBool,
    pub(crate) listeners_suspended: AtomicBool,
    pub(crate) started_at: Instant,
    pub(crate) recovered: Mutex<Recovered>,
    /// Receives the answer to a [`Node::catch_up`] that has timed out.
    pub(crate) overdue_catch_up: Mutex<Option<Arc<ConnectionHandle>>>,
}

impl Node {
    /// The node's settings.
    #[inline]
    pub fn settings(&self) -> &Arc<Settings> {
        &self.settings
    }

    /// The open data directory.
    #[inline]
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Virtual hosts, users, permissions and parameters.
    #[inline]
    pub fn directory(&self) -> &Arc<Directory> {
        &self.directory
    }

    /// This node's identity, and its links to the other nodes.
    #[inline]
    pub fn peers(&self) -> &Arc<Peers> {
        self.shards.peers()
    }

    /// The Raft groups.
    #[inline]
    pub fn groups(&self) -> &Arc<Groups> {
        self.shards.groups()
    }

    /// The cluster's members and their placement.
    #[inline]
    pub fn membership(&self) -> &Arc<Membership> {
        self.shards.membership()
    }

    /// The mailbox and the lease of the metadata task.
    #[inline]
    pub fn metadata(&self) -> &MetadataHandle {
        self.shards.metadata()
    }

    /// The tasks of the replication layer.
    #[inline]
    pub fn driver(&self) -> &Arc<Driver> {
        &self.driver
    }

    /// The agreement on the cluster time.
    #[inline]
    pub fn time(&self) -> &ClusterTime {
        self.driver.time()
    }

    /// The consumers of direct replies.
    #[inline]
    pub fn direct_replies(&self) -> &Arc<DirectReplies> {
        &self.direct_replies
    }

    /// Where the queues are.
    #[inline]
    pub fn shards(&self) -> &Arc<Shards> {
        &self.shards
    }

    /// The connections of clients.
    #[inline]
    pub fn connections(&self) -> &Arc<Connections> {
        &self.connections
    }

    /// What this node or another runs short of.
    #[inline]
    pub fn alarms(&self) -> &Arc<Alarms> {
        &self.alarms
    }

    /// The limit on metadata changes while a write-ahead log is full.
    pub fn change_allowance(&self) -> &ChangeAllowance {
        &self.change_allowance
    }

    /// Limits of connections and channels.
    #[inline]
    pub fn quotas(&self) -> &Arc<Quotas> {
        &self.quotas
    }

    /// What is counted for the node as a whole.
    #[inline]
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Changes `consumer_timeout` until the next start, for existing consumers too. Zero disables the timeout.
    pub fn set_consumer_timeout(&self, timeout: Duration) {
        self.settings.consumer_timeout.set(Some(timeout));
        self.connections.tell_all(|| inboxes::Event::PoliciesChanged);
    }

    /// Returns the reason when this node is no longer a member. The node must then stop. The reason is
    /// stored, because dismissed nodes can be a majority of their old configuration when they restart.
    pub async fn dismissed(&self) -> String {
        let this = &self.settings.node_name;
        let reason = match self.membership().dismissed().await {
            Dismissal::Recovered(other) => crate::recovery::exclusion_message(this, &other),
            Dismissal::OutdatedCopy => cluster::Fault::RanAlone.to_string(),
            Dismissal::CopyOf(other) => format!(
                "node {this} has a copy of the data directory of node {other}, which is running. Restore this node's own archive, or start \
                 it with an empty data directory"
            ),
            Dismissal::Removed(other) => format!(
                "Node {this} thinks it's clustered with node {other}, but {other} disagrees: this node was removed from \
                 the cluster. Start it with an empty data directory to rejoin as a new node, and keep the old one until all nodes have \
                 all data and `rabbitmqctl problems` reports no loss"
            ),
        };
        if let Err(error) = self.shards.store().record_dismissal(&reason) {
            tracing::error!(%error, "cannot record that this node is no longer a cluster member");
        }
        reason
    }

    /// For how long the node has run.
    #[must_use]
    pub fn uptime(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Whether the node refuses new clients: it is stopping, is in maintenance mode or is a standby.
    #[must_use]
    pub fn is_closed_to_clients(&self) -> bool {
        self.is_in_maintenance() || self.is_standby()
    }

    /// Whether the node is stopping or in maintenance mode.
    #[must_use]
    pub fn is_in_maintenance(&self) -> bool {
        self.closed_to_clients.load(Ordering::Acquire)
    }

    /// Whether the node is configured as a standby, or the cluster still treats it as one.
    #[must_use]
    pub fn is_standby(&self) -> bool {
        self.membership().wants_standby() || self.peers().is_standby(self.peers().me())
    }

    /// The name of the node that has this non-durable queue, if only other nodes are connected to it. The queue then exists, although
    /// its shard answers as for a deleted one.
    #[must_use]
    pub fn unreachable_owner(&self, location: QueueLocation) -> Option<String> {
        let QueueLocation::RemoteMemory(raw) = location else { return None };
        let (owner, peers) = (MemberId::from_raw(raw)?, self.peers());
        let is_unreachable =
            owner != peers.me() && !peers.connected().contains(&owner) && peers.is_reached_by_peer(owner);
        peers.member_name(owner).filter(|_| is_unreachable)
    }

    /// Turns new clients away, or lets them in again.
    pub fn close_to_clients(&self, is_closed: bool) {
        self.closed_to_clients.store(is_closed, Ordering::Release);
    }

    /// Whether an operator has closed the client listeners.
    #[must_use]
    pub fn are_listeners_suspended(&self) -> bool {
        self.listeners_suspended.load(Ordering::Acquire)
    }

    /// Sets [`Self::are_listeners_suspended`].
    pub fn set_listeners_suspended(&self, are_suspended: bool) {
        self.listeners_suspended.store(are_suspended, Ordering::Release);
    }

    /// The durable shard for a queue that is being declared; 0, which is ignored, for a transient queue.
    pub fn shard_for_new_queue(&self, topology: &Topology, declare: &QueueDeclare<'_>) -> ShardId {
        if !declare.is_durable() {
            return ShardId::default();
        }
        let locator = topology.leader_locator(declare.name, declare.arguments);
        self.membership().shard_for_new_queue(locator.unwrap_or_else(|| self.default_leader_locator()))
    }

    /// The node that stores a new non-durable queue that is not exclusive. A standby chooses a connected member, because confirms must not
    /// depend on the standby.
    #[must_use]
    pub fn owner_for_new_queue(&self) -> OwnerNode {
        let peers = self.peers();
        let nodes = if self.is_standby() { self.membership().nodes() } else { Vec::new() };
        let mut members = nodes.iter().filter(|it| !it.is_standby && !it.wants_standby).map(|it| it.member);
        let owner = |member: MemberId| Some(OwnerNode { run: peers.incarnation_of(member)?, member: member.raw() });
        members.find_map(owner).unwrap_or_else(|| peers.owner_node())
    }

    /// The locator of a queue without a policy or an argument for it. Unless one is configured, it is `balanced` if some nodes lack
    /// replicas or will lack them. One definitions import would otherwise fill only the shards of one node, and a queue never changes
    /// its shard.
    pub fn default_leader_locator(&self) -> LeaderLocator {
        self.settings.leader_locator.unwrap_or_else(|| {
            let nodes = self.settings.expected_nodes.max(self.peers().members().len());
            if self.membership().shard_map().expects_partial(nodes, self.settings.placement.factor()) {
                LeaderLocator::Balanced
            } else {
                LeaderLocator::ClientLocal
            }
        })
    }

    /// The name of the cluster, the same on all nodes: the configuration has the first one.
    #[must_use]
    pub fn cluster_name(&self) -> String {
        let parameters = self.directory.parameters();
        let set = parameters.get("", "", CLUSTER_NAME).and_then(serde_json::Value::as_str);
        set.unwrap_or(&self.settings.cluster_name).to_owned()
    }

    /// Tells a log line to each queue that is bound to `amq.rabbitmq.log`. `level` is its routing key. Never waits.
    pub fn tell_log(&self, level: &str, content_type: &str, line: &[u8]) {
        if self.events().log_is_wanted() {
            self.events().tell_log(level, content_type, line.to_vec());
        }
    }

    /// Runs [`Self::begin_stop`] and [`Self::close_connections`].
    pub async fn stop(&self, timeout: Duration) {
        self.begin_stop().await;
        self.close_connections(timeout).await;
    }

    /// Refuses new clients and transfers leadership. From then on, the end of a consumer removes no message from a durable queue.
    pub async fn begin_stop(&self) {
        self.close_to_clients(true);
        self.groups().drain(DRAIN_TIMEOUT).await;
    }

    /// Closes all client connections with `320 CONNECTION_FORCED`, and waits up to `timeout` for them and their consumers to end.
    pub async fn close_connections(&self, timeout: Duration) {
        self.connections.tell_all(|| Event::Shutdown);
        let _ = tokio::time::timeout(timeout, async {
            self.await_no_connections().await;
            self.await_detachments().await
        })
        .await;
    }

    /// Waits until all client connections have ended. It has no timeout.
    pub async fn await_no_connections(&self) {
        while self.connections.count() > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits until the leaders have ended the consumers of this node's closed connections. Returns `false` on timeout.
    ///
    /// The log has then recorded that their auto-delete queues stay. A new leader cannot learn that from a node that has stopped.
    pub async fn await_detachments(&self) -> bool {
        tokio::time::timeout(DETACH_TIMEOUT, self.shards.await_detachments()).await.is_ok()
    }

    /// Writes what the durable shards still have for the log, and closes it. Comes last: nothing durable works after it.
    pub async fn close(self: &Arc<Self>) {
        self.shards.flush().await;
        let node = Arc::clone(self);
        if tokio::task::spawn_blocking(move || node.store.close()).await.is_err() {
            tracing::error!("cannot close the write-ahead log cleanly");
        }
    }

    /// Each subscriber that hears of what happens.
    pub fn events(&self) -> &Arc<Events> {
        self.directory.events()
    }

    /// The virtual host of this name.
    pub fn vhost(&self, name: &str) -> Option<Arc<Vhost>> {
        self.directory.vhost(name)
    }

    /// Users and permissions.
    pub fn access(&self) -> parking_lot::RwLockReadGuard<'_, AccessControl> {
        self.directory.access()
    }

    /// Returns, with the reason, when this node has to stop because it cannot go on.
    pub async fn has_failed(&self) -> String {
        let why = self.shards.failure().wait().await;
        match self.membership().others().is_empty() {
            false => format!("this cluster node has failed: {why}"),
            true => format!("this node has failed: {why}"),
        }
    }

    /// Waits until this node has all metadata changes that any node has acknowledged, and returns whether it has. After a timeout,
    /// further calls return `false` at once until the node reaches the metadata leader again.
    pub async fn catch_up(&self, timeout: Duration) -> bool {
        if self.metadata().is_up_to_date() {
            return true;
        }
        if self.overdue_catch_up.lock().as_ref().is_some_and(|handle| handle.mailbox.is_empty()) {
            return false;
        }
        self.request_catch_up(timeout).await
    }

    /// Like [`Self::catch_up`], for a request that changes the metadata. It waits as long as the change itself would.
    ///
    /// # Errors
    /// It takes longer than [`ANSWER_PATIENCE`].
    pub async fn catch_up_for_change(&self) -> Result<(), Exception> {
        let is_current = self.metadata().is_up_to_date() || self.request_catch_up(ANSWER_PATIENCE).await;
        if is_current { Ok(()) } else { Err(no_answer()) }
    }

    async fn request_catch_up(&self, timeout: Duration) -> bool {
        let handle = ConnectionHandle::new(self.connections.new_id());
        self.metadata().send(MetadataInput::CatchUp(ReplyTo { handle: Arc::clone(&handle), token: Token(1) }));
        let answered = poll_fn(|context| handle.mailbox.poll_ready(context));
        let is_current = tokio::time::timeout(timeout, answered).await.is_ok();
        if !is_current {
            *self.overdue_catch_up.lock() = Some(handle);
        }
        is_current
    }

    /// Waits until all that was changed before, on whatever node, has taken effect here.
    ///
    /// # Errors
    /// It takes longer than [`ANSWER_PATIENCE`].
    pub async fn wait_for_metadata(&self) -> Result<(), Exception> {
        let (handle, mut events) = (ConnectionHandle::new(self.connections.new_id()), Vec::new());
        self.metadata().send(MetadataInput::Barrier(ReplyTo { handle: Arc::clone(&handle), token: Token(1) }));
        let answered = poll_fn(|context| handle.mailbox.poll_take(context, &mut events));
        let _ = tokio::time::timeout(ANSWER_PATIENCE, answered).await;
        match events.pop() {
            Some(Event::Metadata { result, .. }) => result.map(drop),
            _ => Err(no_answer()),
        }
    }
}

/// The error for a change that was not answered within [`ANSWER_PATIENCE`].
pub fn no_answer() -> Exception {
    let text = format!("timed out after {ANSWER_PATIENCE:?}; the change may still take effect");
    Exception::new(ReplyCode::ResourceError, text, MethodId::NONE)
}
