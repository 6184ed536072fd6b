//! The life of a broker, from its start to its end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use admin::{Admin, AdminError, Administration, answer_others};
use cluster::Configuration;
use node::{Node, Settings};
use replication::{JoinError, MAX_QUEUED_REQUESTS, StartError};
use runtime::abort_on_panic;
use session::publish_events;
use stream_connection::Streaming;
use tokio::sync::mpsc;

/// How long the others may take to do without a node that leaves: each group has to give its vote to somebody else first.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a node that is about to leave waits for its connections to the other nodes. It has only just started.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a dismissed node still waits to apply its removal, which tells it the remaining members.
const REMOVAL_APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a leaving node checks its connections, and later its removal.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A node that is about to leave waits this long for the next repair on another node. Repairs are retried every few seconds.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(15);
/// The limit for all repairs together, because a failing disk can keep producing new corruption.
const MAX_REPAIR_WAIT: Duration = Duration::from_secs(600);
/// How often it asks the other nodes meanwhile.
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(500);
const CATCH_UP_IN_PROGRESS: &str = "another node is still receiving the cluster's data, so nothing was changed. Run start_app, and wait \
                                    until cluster_status reports `has all data` for the running nodes";

/// A node with its protocols and its administration.
#[derive(Debug)]
pub struct Broker {
    node: Arc<Node>,
    streaming: Arc<Streaming>,
    administration: Arc<Administration>,
}

impl Broker {
    /// Starts a broker: its shards run from now on.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub fn start(settings: Settings) -> Result<Arc<Self>, StartError> {
        Self::start_telling(settings, || ())
    }

    /// The same. `claimed` is called when the data directory is this node's, and no other can use it; to read it can take long.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub fn start_telling(settings: Settings, claimed: impl FnOnce()) -> Result<Arc<Self>, StartError> {
        let (questions, asked) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let node = Node::start(settings, questions, claimed)?;
        let streaming = Arc::new(Streaming::new(Arc::clone(&node)));
        let administration = Arc::new(Administration::new(Arc::clone(&node), Arc::clone(&streaming)));
        abort_on_panic::spawn(publish_events(Arc::clone(&node)));
        abort_on_panic::spawn(connection::publish_wills(Arc::clone(&node)));
        abort_on_panic::spawn(answer_others(Arc::clone(&administration), asked));
        abort_on_panic::spawn(admin::enforce_storage_limits(Arc::clone(&administration)));
        Ok(Arc::new(Self { node, streaming, administration }))
    }

    /// Waits until clients can be served, and starts shovels and federation.
    ///
    /// # Errors
    /// As [`Node::ready`].
    pub async fn ready(&self) -> Result<(), StartError> {
        self.node.ready().await?;
        self.administration.start_shovels();
        Ok(())
    }

    /// What connections stand on.
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Where clients of the stream protocol come in.
    pub fn streaming(&self) -> &Arc<Streaming> {
        &self.streaming
    }

    /// What interfaces for operators stand on.
    pub fn administration(&self) -> &Arc<Administration> {
        &self.administration
    }

    /// A client for administration.
    pub fn admin(&self) -> Admin {
        Admin::new(&self.administration)
    }

    /// The node's settings.
    pub fn settings(&self) -> &Settings {
        self.node.settings()
    }

    /// Removes this node from its cluster, and returns when the others no longer need its vote. The caller then empties the data
    /// directory; [`crate::is_leaving`] shows that this was interrupted. The caller must keep the data if there are
    /// [`crate::reasons_to_keep_data`].
    ///
    /// # Errors
    /// The cluster has no majority, or still needs this node.
    pub async fn leave_cluster(&self) -> Result<(), AdminError> {
        let dir = &self.settings().data_dir;
        let unwritable = |error| AdminError::Unavailable(format!("{}: {error}", dir.display()));
        self.check_leaving().await?;
        let unrepaired = self.await_repairs_of_others().await;
        // A node can have failed meanwhile.
        self.check_leaving().await?;
        let is_repeated = durable::is_leaving(dir);
        let mut reasons = self.reasons_to_keep_data(&unrepaired);
        if let Err(error) = durable::begin_leaving(dir, &reasons) {
            if !is_repeated {
                // The file can exist without its contents, for example on a full disk.
                let _ = durable::cancel_leaving(dir);
            }
            return Err(unwritable(error));
        }
        // The last member must lead, so that the removed nodes can leave.
        if !self.is_last_member() {
            self.node.groups().avoid_leadership();
            if let Err(error) = self.remove_self().await {
                // An earlier attempt can have committed the removal.
                if !is_repeated {
                    durable::cancel_leaving(dir).map_err(unwritable)?;
                }
                return Err(error);
            }
        }
        let deadline = tokio::time::Instant::now() + LEAVE_TIMEOUT;
        loop {
            let has_left = self.node.membership().dismissal().is_some() || self.has_released_all_others();
            // Other nodes can leave at the same time.
            let current = self.reasons_to_keep_data(&unrepaired);
            if current != reasons {
                durable::begin_leaving(dir, &current).map_err(unwritable)?;
                reasons = current;
            }
            if has_left {
                return Ok(());
            }
            if tokio::time::Instant::now() >= deadline
                && !self.keeps_majority_of_shard()
                && !self.admin().would_leave_lagging_majority().await
            {
                let needed = "this node's removal has begun and cannot be undone, but its data is still being replicated to the other \
                              nodes. Start or forget the nodes that are down, and wait for those that are catching up. Repeat reset \
                              until it succeeds";
                return Err(AdminError::Unavailable(needed.to_owned()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Proposes this node's removal. The metadata leader can stop replicating to this node before it has sent the commit, so the
    /// dismissal by a peer also counts as a result.
    async fn remove_self(&self) -> Result<(), AdminError> {
        let mut admin = self.admin();
        let dismissed = async {
            self.node.membership().dismissed().await;
            tokio::time::sleep(REMOVAL_APPLY_TIMEOUT).await;
        };
        tokio::select! {
            removed = admin.forget(self.node.peers().me()) => removed.map(drop),
            () = dismissed => Ok(()),
        }
    }

    /// Why this node can have the only intact copy of a message after it has left.
    fn reasons_to_keep_data(&self, unrepaired: &[String]) -> Vec<String> {
        let mut reasons: Vec<String> =
            unrepaired.iter().map(|node| format!("The corrupt data on {node} is not repaired yet.")).collect();
        let shards = self.node.shards();
        let has_messages =
            || shards.table().shard_ids().any(|id| shards.replica_bytes(id).is_some_and(|bytes| bytes > 0));
        let mut others = self.node.membership().nodes();
        // A standby can lack any message.
        others.retain(|node| node.member != self.node.peers().me() && !node.is_standby);
        // Corruption is unknown until a node reads the file, and a restart forgets it.
        if let [other] = &others[..]
            && has_messages()
        {
            let name = &other.name;
            reasons.push(format!("Only {name} has another copy of the messages; verify it with `rabbitmqctl scrub`."));
        }
        // Other nodes can have left in the entries that this node has missed.
        let is_member = self.node.peers().members().contains(&self.node.peers().me());
        if is_member && self.node.membership().dismissal().is_some() && has_messages() {
            reasons.push("This node does not know which members remain.".to_owned());
        }
        reasons
    }

    /// Checks that the removal can complete. A committed one cannot be undone, and would take effect whenever enough nodes return.
    async fn check_leaving(&self) -> Result<(), AdminError> {
        // An interrupted reset may not have committed the removal.
        let is_member = self.node.peers().members().contains(&self.node.peers().me());
        if durable::is_leaving(&self.settings().data_dir) && (!is_member || self.is_last_member()) {
            return Ok(());
        }
        // This node has just started, and may not have evaluated the alarms of its peers.
        self.node.alarms().check();
        let deadline = tokio::time::Instant::now() + CONNECT_TIMEOUT;
        while let Some(reason) = self.obstacle_to_leaving().await {
            if tokio::time::Instant::now() >= deadline {
                return Err(AdminError::Unavailable(reason.into()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.admin().check_room_for_leaving().await
    }

    /// Waits for the repairs of the other nodes, for which this node can have the only intact copy. Returns the nodes that still need one.
    async fn await_repairs_of_others(&self) -> Vec<String> {
        let started = tokio::time::Instant::now();
        let (mut reports, mut changed_at) = (BTreeMap::new(), started);
        loop {
            // A node that stops responding keeps its last report.
            let previous = reports.clone();
            reports.extend(self.admin().corruption_on_others().await);
            reports.retain(|_, pending| !pending.is_empty());
            if reports != previous {
                changed_at = tokio::time::Instant::now();
            }
            if reports.is_empty() || changed_at.elapsed() >= REPAIR_TIMEOUT || started.elapsed() >= MAX_REPAIR_WAIT {
                return reports.into_keys().collect();
            }
            tokio::time::sleep(REPAIR_POLL_INTERVAL).await;
        }
    }

    /// Whether a group would lose its majority if the leaving nodes stopped. A two-node cluster has none from `stop_app` on.
    fn keeps_majority_of_shard(&self) -> bool {
        let (peers, membership) = (self.node.peers(), self.node.membership());
        let (members, connected) = (peers.members(), peers.connected());
        let writable = self.node.groups().writable_peers();
        let mut available = self.node.groups().ids().filter(|group| membership.has_quorum(*group));
        (members.len() > 1 || connected.iter().any(|other| !members.contains(other)))
            && available.any(|group| {
                let configuration = membership.configuration(group);
                configuration.contains(peers.me())
                    && !configuration.quorum(|voter| members.contains(&voter) && writable.contains(&voter))
            })
    }

    fn is_last_member(&self) -> bool {
        self.node.peers().members() == [self.node.peers().me()]
    }

    /// Whether this is the last member, and no removed node waits for it to take over a vote or to confirm the removal.
    fn has_released_all_others(&self) -> bool {
        let (peers, membership) = (self.node.peers(), self.node.membership());
        self.is_last_member()
            && self.node.groups().ids().all(|group| membership.configuration(group).members() == [peers.me()])
            && !peers.list().iter().any(|peer| peer.is_up && peer.has_data)
    }

    /// Why the cluster cannot continue without this node yet.
    async fn obstacle_to_leaving(&self) -> Option<&'static str> {
        if self.node.membership().has_joining_voter() {
            Some(CATCH_UP_IN_PROGRESS)
        } else if self.has_majority_without_this_node() {
            let is_lagging = !self.is_last_member() && self.admin().would_leave_lagging_majority().await;
            is_lagging.then_some(CATCH_UP_IN_PROGRESS)
        } else {
            Some(
                "the other running nodes would not be a majority without this one, so nothing was changed. Run start_app, and \
                 start the nodes that are down or remove them with forget_cluster_node. A node with a frozen disk counts as down. \
                 The other nodes must also reach each other. Standbys do not count, so add a node if only standbys would remain",
            )
        }
    }

    /// Whether most of the other voters have no frozen disk, and are connected to this node and to a possible leader, in every Raft
    /// group of this node.
    fn has_majority_without_this_node(&self) -> bool {
        let peers = self.node.peers();
        let connected = self.node.groups().writable_peers();
        let groups = self.node.groups().ids();
        self.is_last_member()
            || groups.filter_map(|group| self.node.groups().view(group)).all(|view| {
                let others = || view.configuration.voters.iter().copied().filter(|&voter| voter != peers.me());
                let unusable = others().filter(|voter| !connected.contains(voter)).collect();
                // A node that has not received a group cannot be one of its voters.
                view.configuration.is_empty()
                    || peers.has_connected_majority(&Configuration::of_voters(others()), &unusable)
            })
    }

    /// Stops shovels, closes all client connections and waits until they are gone, at most `timeout`.
    pub async fn stop(&self, timeout: Duration) {
        // A shovel can be the last consumer of an auto-delete queue.
        self.node.begin_stop().await;
        self.administration.stop_shovels().await;
        self.node.close_connections(timeout).await;
    }
}

/// Has a node join the cluster that the node at `address` is in. No broker runs on its data directory, and what is there is given up.
///
/// # Errors
/// As [`replication::join_cluster`].
///
/// # Panics
/// Without settings for a cluster.
pub async fn join_cluster(settings: &Settings, address: &str) -> Result<(), JoinError> {
    let own = settings.cluster.as_ref().expect("the caller checked this");
    replication::join_cluster(own, &settings.data_dir, address).await
}
