//! Five nodes with three replicas per shard. Replicas open and close while the nodes run.

use std::path::Path;

use durable::{group_shard, shard_group};
use inboxes::MetadataInput;
use metadata::{AdminOp, Change};
use node::placement::{NodeFlag, PlacementSettings, choose_leader};
use shards::replica_snapshot;
use storage::FileSystem as _;
use topology::ShardId;

use crate::client::QueueRef;
use crate::scenario::{Plan, STREAM, Scenario};
use crate::seeds::log_if_wanted;
use crate::trials::group_of;
use crate::world::{Process, SHARDS, World};

pub(super) const REPLICAS: usize = 3;
/// Longer than a move takes.
const TIMEOUT_MS: u64 = 20_000;

impl World {
    pub(super) fn is_partial(&self) -> bool {
        self.hosts[0].placement.replication_factor.is_some()
    }

    /// Sets the replication factor before the nodes start.
    pub(super) fn enable_partial_replication(&mut self) {
        let placement =
            PlacementSettings { replication_factor: Some(REPLICAS), shards: Some(SHARDS), ..Default::default() };
        self.hosts.iter_mut().for_each(|host| host.placement = placement.clone());
    }

    /// Requests a change of the metadata through a host, if its node is running. A fault can lose the request.
    pub(super) fn change_placement(&self, host: usize, op: AdminOp) {
        let Some(process) = self.process(host) else { return };
        let change = Change { vhost: "".into(), op: op.into() };
        process.within(|it| it.node.metadata().send(MetadataInput::Change { change, reply_to: None }));
    }

    /// Makes a host the leader of a shard, which gives it a replica.
    pub(super) fn choose_leader(&self, shard: ShardId, host: usize) {
        let Some(process) = self.process(host) else { return };
        self.change_placement(host, choose_leader(shard, Some(process.node.peers().me())));
    }

    /// Shrinks or grows a running host.
    fn set_shrunk(&self, host: usize, is_shrunk: bool) {
        let member = self.process(host).expect("the node is running").node.peers().me();
        self.change_placement(host, NodeFlag::Shrunk.set(member, is_shrunk));
    }

    pub(super) fn move_random_replica(&mut self) {
        let (shard, host) = (self.random_shard(), self.serving_host());
        self.choose_leader(shard, host);
    }

    /// Whether each shard is open on exactly the three nodes that the shard map names, and on the standby.
    pub(super) fn are_replicas_in_place(&self) -> bool {
        let standbys = self.hosts.iter().filter(|host| host.is_standby).count();
        let is_in_place = |shard| {
            self.replica_hosts(shard).len() == REPLICAS + standbys
                && self.processes().all(|Process { node, .. }| {
                    let is_assigned = node.membership().shard_map().has_replica(shard, node.peers().me());
                    is_assigned == Some(node.groups().status(shard).is_some())
                })
        };
        !self.is_partial() || self.shards().all(is_in_place)
    }

    /// Whether a host has a snapshot, a segment or a log entry of a shard.
    fn has_data(&self, host: usize, shard: ShardId) -> bool {
        let (store, group) = (self.process(host).expect("the node is running").node.store(), shard_group(shard));
        self.hosts[host].fs.contents(&replica_snapshot::path(store.dir(), shard)).is_some()
            || store.segments().numbers().into_iter().any(|number| store.segments().has(group, number))
            || store.log().status(group).is_some_and(|status| status.last > status.compacted.0)
    }

    /// The bytes of live messages in a host's log, and the number of its segment and stream files.
    fn usage(&self, host: usize) -> (u64, usize) {
        let files = |dir| self.hosts[host].fs.list(Path::new(dir)).expect("the directory exists").len();
        let log = self.process(host).expect("the node is running").node.store().log();
        (log.usage().live_bytes, files("data/segments") + files("data/streams"))
    }
}

impl Scenario {
    /// Checks that closed replicas free their disk space.
    pub(super) fn verify_closed_replicas(&mut self) {
        self.until(TIMEOUT_MS, "a closed replica keeps its data", |Scenario { world, .. }| {
            (0..world.hosts.len()).all(|host| {
                let is_closed = |shard: &ShardId| !world.replica_hosts(*shard).contains(&host);
                let closed: Vec<ShardId> = world.shards().filter(is_closed).collect();
                closed.iter().all(|shard| !world.has_data(host, *shard))
                    && (closed.len() < world.shard_count() as usize || world.usage(host) == (0, 0))
            })
        });
    }

    /// A cluster in which only the queue with this number is used. Returns a host that has no replica of its shard.
    pub(super) fn with_partial_replication(number: usize) -> (Self, QueueRef, ShardId, usize) {
        log_if_wanted();
        let mut scenario = Self::begin(Plan::MovingReplicas.world(0), number + 1);
        scenario.until(TIMEOUT_MS, "surplus replicas stay open", |it| it.is_healthy());
        let queue = scenario.queues[number];
        let shard = group_shard(group_of(queue)).expect("the queue is durable");
        let host = (0..).find(|host| !scenario.world.replica_hosts(shard).contains(host)).expect("two have none");
        (scenario, queue, shard, host)
    }

    fn open_replica(&mut self, shard: ShardId, host: usize) {
        self.world.choose_leader(shard, host);
        self.world.set_shrunk(host, false);
        let leads = |it: &Process| it.node.groups().status(shard).is_some_and(|view| view.leading);
        self.until(TIMEOUT_MS, "the replica does not open", |it| {
            it.is_healthy() && it.world.process(host).is_some_and(leads)
        });
    }

    /// Returns when the replica has begun to close.
    fn close_replica(&mut self, shard: ShardId, host: usize) {
        self.world.set_shrunk(host, true);
        self.until(TIMEOUT_MS, "the replica does not close", |it| !it.world.replica_hosts(shard).contains(&host));
    }

    fn until_freed(&mut self, shard: ShardId, host: usize) {
        self.until(TIMEOUT_MS, "the space is not freed", |it| {
            it.is_healthy() && !it.world.has_data(host, shard) && it.world.usage(host) == (0, 0)
        });
    }
}

#[test]
fn a_closing_replica_frees_its_space_after_a_power_failure() {
    let (mut scenario, queue, shard, host) = Scenario::with_partial_replication(0);
    scenario.fill(host, queue, 50);
    // The tombstone and the deletions take about this many file system calls.
    for calls in (0..10).step_by(2) {
        scenario.open_replica(shard, host);
        scenario.fill(host, queue, 50);
        assert!(matches!(scenario.world.usage(host), (1.., 1..)), "messages are in the log and in a segment");
        scenario.close_replica(shard, host);
        scenario.lose_power_after(host, calls);
        scenario.until_freed(shard, host);
    }
    let replicas = scenario.compare_replicas();
    scenario.drain(&replicas);
}

#[test]
fn a_backup_delays_the_deletion_of_a_replica() {
    let (mut scenario, queue, shard, host) = Scenario::with_partial_replication(0);
    scenario.open_replica(shard, host);
    scenario.fill(host, queue, 50);
    let pinned = scenario.world.process(host).expect("the node is running").node.shards().pin_files();
    scenario.close_replica(shard, host);
    scenario.fill(host, queue, 50);
    scenario.pass(1000);
    assert!(scenario.world.has_data(host, shard));
    drop(pinned);
    scenario.until_freed(shard, host);
}

#[test]
fn a_stream_is_deleted_with_its_replica_and_fetched_again() {
    let (mut scenario, stream, shard, host) = Scenario::with_partial_replication(STREAM);
    for messages in [50, 100] {
        scenario.fill(host, stream, 50);
        scenario.open_replica(shard, host);
        let status = scenario.world.process(host).and_then(|it| it.node.shards().stream_status(stream.id));
        assert_eq!(status.map(|it| it.messages), Some(messages));
        scenario.close_replica(shard, host);
        scenario.until_freed(shard, host);
    }
}
