//! Connects the state machines of a shard to the node's clock, metadata and inter-node connections.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use cluster::{LeaseTerm, MemberId};
use inboxes::{FeatureLevel, Request, ShardSlot};
use queue::{Effect, Op, QueueId, Settings};
use replication::{NodeMessage, encode_batch};

use crate::connections::ShardConnections;
use crate::context::ShardContext;
use crate::forwarder::{PendingBatch, Transport};
use crate::leader::Environment;
use crate::lease_check::LeaseCheck;
use crate::settings_gate::SettingsSource;

/// The node, as one shard uses it.
pub(crate) struct NodeEnvironment<'a> {
    context: &'a ShardContext,
    slot: ShardSlot,
    /// The delivery lease. Only a replica has one.
    lease: Option<&'a LeaseTerm>,
}

impl<'a> NodeEnvironment<'a> {
    pub(crate) fn new(context: &'a ShardContext, slot: ShardSlot) -> Self {
        Self { context, slot, lease: None }
    }

    pub(crate) fn with_lease(self, lease: &'a LeaseTerm) -> Self {
        Self { lease: Some(lease), ..self }
    }
}

impl Transport for NodeEnvironment<'_> {
    fn now(&self) -> Duration {
        self.context.peers().now()
    }

    fn resumed_at(&self) -> Duration {
        self.context.peers().resumed_at()
    }

    fn next_session(&self) -> u64 {
        self.context.peers().next_session()
    }

    fn enforces_credit(&self, leader: MemberId) -> bool {
        self.context.peers().peer_supports(leader, FeatureLevel::NEGOTIATED)
    }

    fn checks_term(&self, leader: MemberId) -> bool {
        self.context.peers().peer_supports(leader, FeatureLevel::SESSION_TERMS)
    }

    fn accepts_full_windows(&self, leader: MemberId) -> bool {
        self.context.peers().peer_supports(leader, FeatureLevel::FULL_WINDOWS)
    }

    fn logs_rejections(&self, leader: MemberId) -> bool {
        self.context.peers().peer_supports(leader, FeatureLevel::LOGGED_REJECTIONS)
    }

    fn send(&self, leader: MemberId, session: u64, request: Request) {
        let shard = self.context.address(self.slot);
        self.context.peers().send(leader, &NodeMessage::ToLeader { shard, session, request });
    }

    fn send_batch(&self, leader: MemberId, session: u64, pending: &PendingBatch, filter: impl Fn(&Op) -> bool) {
        // The pending batch stays unchanged, because the next leader may have another release.
        let downgraded = (pending.has_bulk_close()
            && !self.context.peers().peer_supports(leader, FeatureLevel::BULK_CLOSE))
        .then(|| pending.without_bulk_close());
        let batch = downgraded.as_ref().unwrap_or(&*pending.batch);
        let parts = encode_batch(self.context.address(self.slot), session, pending.number, batch, filter);
        self.context.peers().send_encoded(leader, parts);
    }
}

impl SettingsSource for NodeEnvironment<'_> {
    fn take_changed_settings(&self) -> Option<BTreeSet<QueueId>> {
        self.context.take_changed_settings(self.slot)
    }

    fn queue_settings(&self, queue: QueueId) -> Option<Settings> {
        self.context.queue_settings(queue)
    }

    fn available_for_ms(&self) -> u64 {
        if self.is_draining(None) {
            return 0;
        }
        let (peers, table) = (self.context.peers(), self.context.table());
        let of_shard = table.shard_id(self.slot).map_or(Duration::MAX, |id| table.load(id).available_for(peers.now()));
        u64::try_from(peers.available_for().min(of_shard).as_millis()).unwrap_or(u64::MAX)
    }

    fn current_as_of(&self, check: &mut LeaseCheck<u64>, turn: u64) -> Option<u64> {
        check.current_as_of(self.context.metadata(), turn)
    }
}

impl Environment for NodeEnvironment<'_> {
    fn has_lease(&self) -> bool {
        self.lease.is_some_and(|lease| lease.covers(self.now()))
    }

    fn entry_time_ms(&self) -> u64 {
        runtime::clock::latest_ms()
    }

    fn is_log_full(&self) -> bool {
        self.context.is_log_full()
    }

    fn blocks_messages(&self) -> bool {
        self.context.is_log_full() || self.context.awaits_clock_step()
    }

    fn needs_own_file(&self, bytes: u64) -> bool {
        bytes > u64::from(self.context.settings().log_file_bytes)
    }

    fn claim_disk_space(&self, bytes: u64) -> bool {
        let (store, file_bytes) = (self.context.store(), u64::from(self.context.settings().log_file_bytes));
        let members = self.context.table().shard_id(self.slot).and_then(|it| self.context.groups().configuration(it));
        let is_replica = |node| members.as_ref().is_none_or(|members| members.contains(node));
        store.fs().free_bytes(store.dir()).is_ok_and(|free| free >= bytes + file_bytes)
            && self.context.peers().claim_disk_space(bytes, file_bytes, is_replica)
    }

    fn logs_results(&self) -> bool {
        self.context.logs_results()
    }

    fn delivers_before_sync(&self) -> bool {
        self.context.settings().deliver_before_sync
    }

    fn consumer_disconnected_timeout_ms(&self, queue: QueueId) -> u64 {
        let default_ms = self.context.settings().consumer_disconnected_timeout_ms;
        let record = self.context.directory().queue_record(queue);
        record.map_or(0, |record| record.consumer_disconnected_timeout_ms(default_ms))
    }

    fn may_have_clients(&self, node: MemberId) -> bool {
        let peers = self.context.peers();
        // For a connected node, `has_ended` compares incarnations. The node can reconnect during that call, so it is checked again.
        let is_up = || peers.connected().contains(&node);
        let any_incarnation = metadata::OwnerNode { run: 0, member: node.raw() };
        !peers.is_standby(node) && (is_up() || !peers.has_ended(any_incarnation) || is_up())
    }

    fn may_be_cut_off(&self) -> bool {
        !self.context.peers().had_time_to_connect()
    }

    fn is_draining(&self, node: Option<MemberId>) -> bool {
        self.context.groups().has_announced_drain(node.unwrap_or(self.context.peers().me()))
    }

    fn has_record(&self, queue: QueueId) -> bool {
        // Unlike the directory, this lookup waits until a snapshot is completely installed.
        self.queue_settings(queue).is_some()
    }

    fn knows_declaration(&self, queue: QueueId) -> bool {
        metadata::index_of(queue) <= self.context.directory().metadata_applied() || self.queue_settings(queue).is_some()
    }

    fn hold(&self, buffer: Vec<u8>) -> Bytes {
        self.context.memory().hold(buffer)
    }

    fn dispatch(&self, connections: &mut ShardConnections, effects: &mut Vec<Effect>) {
        connections.dispatch(self.context, self.slot, effects);
    }
}
