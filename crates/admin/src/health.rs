//! Whether this node can serve clients, and whether it can reach the queues.

use std::time::Duration;

use inboxes::ShardSlot;
use shards::Place;
use storage::GroupId;

use crate::Admin;

/// How long a readiness check waits for the metadata leader. It covers an election, and is below the usual probe timeout of 5 s.
const READINESS_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for the HTTP API, which has already waited for the leader when it accepted the request.
const HTTP_READINESS_TIMEOUT: Duration = Duration::from_millis(150);
/// The next step when a majority needs a frozen disk. It omits the forced recoveries, which can lose messages.
const FROZEN_DISK_REMEDY: &str = "Repair that disk or the network, or start the nodes that are down";

/// Why a running node cannot serve clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    /// It is drained or shutting down.
    #[error("the node is in maintenance mode or shutting down")]
    Maintenance,
    /// It has `cluster.standby`.
    #[error("the node is a standby, and serves no clients")]
    Standby,
    /// An operator has run `suspend_listeners`.
    #[error("the node's client listeners are suspended")]
    ListenersSuspended,
    /// Logins, publishes and declarations wait.
    #[error("the node cannot reach a majority of its cluster, or has not caught up with it")]
    NoQuorum,
    /// A rolling restart that relied on this node would stop the cluster.
    #[error("the node was removed or replaced, and has not regained its vote in the cluster's metadata")]
    Removed,
    /// The metadata has a majority, but a shard with other voters does not.
    #[error(
        "some queues have lost the majority of their replicas. Start the nodes that are down. If they or their disks are \
         permanently lost, run the recovery command that `problems` names"
    )]
    ShardWithoutQuorum,
    /// The metadata or a shard commits nothing, although a majority of its voters is running.
    #[error("a majority needs a node with a frozen disk. {}", FROZEN_DISK_REMEDY)]
    FrozenDisk,
}

/// The state of a shard's queues, as far as this node can tell without asking their leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Availability {
    /// The leader is connected.
    Running,
    /// A majority is connected and has no leader yet.
    Electing,
    /// No majority can elect a leader or store an entry.
    Minority,
    /// The queues are in the memory of a node that is down.
    OwnerDown,
}

impl Availability {
    /// Whether a request to the shard can be expected to complete.
    pub(crate) fn can_respond(self) -> bool {
        matches!(self, Self::Running | Self::Electing)
    }
}

impl Admin {
    /// Checks that a client could connect and log in now.
    ///
    /// # Errors
    /// The reason why it could not.
    pub async fn check_ready(&self) -> Result<(), NotReady> {
        if self.node.is_standby() {
            return Err(NotReady::Standby);
        }
        if self.node.is_in_maintenance() {
            return Err(NotReady::Maintenance);
        }
        if self.node.are_listeners_suspended() {
            return Err(NotReady::ListenersSuspended);
        }
        // With partial replication, one lost shard must not take every node out of service.
        let is_partial = self.is_partial();
        if self.groups().any(|group| (!is_partial || group == durable::METADATA) && self.needs_frozen_disk(group)) {
            return Err(NotReady::FrozenDisk);
        }
        // A frozen disk can also block the lease, so the more specific cause is checked first.
        self.check_metadata_lease().await?;
        if self.node.membership().is_removed_or_returning() {
            return Err(NotReady::Removed);
        }
        (is_partial || self.reaches_quorum()).then_some(()).ok_or(NotReady::ShardWithoutQuorum)
    }

    /// Checks that the node holds or can obtain the metadata lease, which every login needs.
    ///
    /// # Errors
    /// [`NotReady::NoQuorum`].
    pub async fn check_metadata_lease(&self) -> Result<(), NotReady> {
        let timeout = if self.is_in_a_hurry { HTTP_READINESS_TIMEOUT } else { READINESS_TIMEOUT };
        self.node.catch_up(timeout).await.then_some(()).ok_or(NotReady::NoQuorum)
    }

    /// Whether this node [reaches a quorum](Self::reaches_quorum) of every Raft group, and none of them needs a frozen disk.
    #[must_use]
    pub fn has_quorum(&self) -> bool {
        self.reaches_quorum() && !self.groups().any(|group| self.needs_frozen_disk(group))
    }

    /// Describes [`NotReady::FrozenDisk`] with the names of the nodes, if the majority of any Raft group needs a frozen disk.
    #[must_use]
    pub fn frozen_disk_outage(&self) -> Option<String> {
        self.frozen_disk_outage_of(self.groups())
    }

    /// Like [`Self::frozen_disk_outage`], for some groups.
    pub(crate) fn frozen_disk_outage_of(&self, groups: impl IntoIterator<Item = GroupId>) -> Option<String> {
        let disks = self.blocking_frozen_disks(groups.into_iter().filter(|group| self.needs_frozen_disk(*group)))?;
        Some(format!("a majority needs {disks}. {FROZEN_DISK_REMEDY}"))
    }

    /// Whether a frozen disk blocks the majority of a group. A single node has no majority to lose, and reports only its alarm.
    fn needs_frozen_disk(&self, group: GroupId) -> bool {
        self.node.membership().needs_frozen_disk(group) && self.node.peers().members().len() > 1
    }

    /// Whether this node is connected to the leader, or to a majority of the voters, of every Raft group. Nodes with frozen disks count.
    #[must_use]
    pub fn reaches_quorum(&self) -> bool {
        self.groups().all(|group| self.node.membership().has_quorum(group))
    }

    /// Whether this node has the quorum of the metadata and of at least one shard.
    #[must_use]
    pub fn has_available_shard(&self) -> bool {
        let has_quorum = |group| self.node.membership().has_quorum(group);
        has_quorum(durable::METADATA) && self.groups().any(|group| group != durable::METADATA && has_quorum(group))
    }

    /// Whether this node is a standby, which serves no clients.
    #[must_use]
    pub fn is_standby(&self) -> bool {
        self.node.is_standby()
    }

    /// Whether some members do not store every shard.
    pub(crate) fn is_partial(&self) -> bool {
        self.node.membership().shard_map().is_partial()
    }

    /// The metadata group and the groups of the durable shards.
    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        self.node.groups().ids()
    }

    /// How many queues have no leader that this node can reach.
    #[must_use]
    pub fn unavailable_queue_count(&self) -> usize {
        let shards: Vec<Availability> = self.places().iter().map(availability).collect();
        let vhosts = self.node.directory().vhosts();
        let is_unavailable = |shard: ShardSlot| shards.get(shard.index()) != Some(&Availability::Running);
        vhosts
            .iter()
            .map(|vhost| vhost.read().queues().filter(|queue| is_unavailable(self.node.shards().slot(queue))).count())
            .sum()
    }
}

/// The availability of the shard at a place from [`Admin::places`].
pub(crate) fn availability(place: &Place) -> Availability {
    match &place.leader {
        _ if place.needs_frozen_disk => Availability::Minority,
        Some(_) => Availability::Running,
        None if place.online.len() * 2 > place.voter_count => Availability::Electing,
        None if place.voter_count > 1 => Availability::Minority,
        None => Availability::OwnerDown,
    }
}
