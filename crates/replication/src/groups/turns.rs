//! Raft turns: their locks, and the recipients of their outputs.

use std::time::Duration;

use cluster::wire::PeerMessage;
use cluster::{LockedGroup, MemberId, Node, Outputs};
use durable::{METADATA, group_shard};
use inboxes::{MetadataInput, ReplicaInput, ShardInput};
use runtime::{AbortOnPanic, Mailbox};
use storage::{Completion, GroupId, StorageError, Ticket, Written};

use super::{Groups, INCOMING_GROUP_OFFSET};
use crate::table::InlineLimits;
use crate::transport::Link;

const _: () = assert!(METADATA.0 == cluster::wire::PRIORITY_GROUP.0);

/// More work means load, and the log thread is then needed for writing.
const INLINE_LIMITS: InlineLimits = InlineLimits { steps: 16, bytes: 64 * 1024 };

/// The thread that handles a shard's events.
#[derive(Clone, Copy)]
pub(super) enum Handler {
    /// The shard's task, or the log thread if a hosted connection has caused them.
    Shard,
    /// The caller, directly after the group's turn.
    Caller,
}

impl Groups {
    /// Calls the Raft node and runs a turn, which blocks all groups. Returns `None` until the groups are open.
    pub(crate) fn with_node<R>(&self, call: impl FnOnce(&mut Node, Duration) -> R) -> Option<R> {
        let _abort_on_panic = AbortOnPanic::new();
        let mut node = self.node.write();
        let node = node.as_mut()?;
        let now = self.peers.now();
        if node.has_deferred() {
            self.dispatch(node.turn(now), Handler::Shard);
        }
        let result = call(node, now);
        // The lock is still held, so that events arrive in order.
        self.dispatch(node.turn(now), Handler::Shard);
        Some(result)
    }

    /// Lets shard leaders step down if the logs of a majority have no room for their entries. `alarm` is the bit by which a peer reports
    /// a full log. Call it periodically while any log is full.
    pub fn watch_full_logs(&self, is_own_full: bool, alarm: u8) {
        let peers = self.peers.list();
        let up = || peers.iter().filter(|peer| peer.is_up);
        let full = up().filter(|peer| peer.alarms & alarm != 0).map(|peer| peer.member);
        let full: Vec<MemberId> = full.chain(is_own_full.then_some(self.peers.me())).collect();
        let connected: Vec<MemberId> = up().map(|peer| peer.member).collect();
        let shards: Vec<GroupId> = self.ids().filter(|group| *group != METADATA).collect();
        self.with_node(|node, now| shards.iter().for_each(|id| node.step_down_if_stalled(*id, &full, &connected, now)));
    }

    /// See [`cluster::Node::note_blocked_peers`]. The arguments are the bits by which a peer reports a full log and a frozen disk.
    pub fn note_blocked_peers(&self, full_alarm: u8, frozen_alarm: u8) {
        let peers = self.peers.list();
        let [full, frozen] = [full_alarm, frozen_alarm]
            .map(|alarm| peers.iter().filter(|it| it.is_up && it.alarms & alarm != 0).map(|it| it.member).collect());
        self.with_node(|node, now| node.note_blocked_peers(&full, frozen, now));
    }

    /// See [`cluster::Node::note_stall`].
    pub fn note_stall(&self, duration: Duration) {
        self.with_node(|node, now| node.note_stall(duration, now));
    }

    /// The connected nodes, except those with a frozen disk.
    pub fn writable_peers(&self) -> Vec<MemberId> {
        let mut peers = self.peers.connected();
        self.inspect(|node| peers.retain(|peer| !node.has_frozen_disk(*peer)));
        peers
    }

    /// Calls one group and runs its turn, concurrently with other groups.
    pub(super) fn with_group<R>(
        &self,
        group: GroupId,
        handler: Handler,
        call: impl FnOnce(&mut LockedGroup<'_>, Duration) -> R,
    ) -> Option<R> {
        let _abort_on_panic = AbortOnPanic::new();
        let (result, has_deferred) = {
            let node = self.node.read();
            let node = node.as_ref()?;
            let mut group = node.lock_group(group)?;
            let now = self.peers.now();
            let result = call(&mut group, now);
            group.turn(now, |outputs| self.dispatch(outputs, handler));
            (result, node.has_deferred())
        };
        if has_deferred {
            self.with_node(|_, _| ());
        }
        Some(result)
    }

    /// Passes a Raft message from another node to its groups.
    pub(crate) fn receive(&self, from: MemberId, message: PeerMessage) {
        match message.sole_group() {
            Some(group) => self.with_group(group, Handler::Shard, |group, now| group.receive(from, message, now)),
            None => self.with_node(|node, now| {
                if matches!(message, PeerMessage::Snapshot(..)) {
                    let backlog = self.peers.link(from).map_or(0, |link| link.waiting_snapshot_bytes());
                    node.set_snapshot_backlog(from, backlog);
                }
                node.receive_decoded(from, message, now);
            }),
        };
    }

    fn dispatch(&self, outputs: Outputs, handler: Handler) {
        let Outputs { sends, events, fetches, .. } = outputs;
        if !sends.is_empty() {
            self.peers.send_raft(sends);
        }
        for (group, event) in events {
            self.time_election(group, &event);
            if matches!(event, cluster::Event::Leading { .. } | cluster::Event::Members(_)) {
                self.status_changed.notify_one();
            }
            match group_shard(group) {
                None => self.metadata.send(MetadataInput::Group(event)),
                Some(shard) => {
                    let input = ShardInput::Replica(ReplicaInput::Group(event));
                    match handler {
                        Handler::Shard => self.log_host.send(&self.table, self.table.durable_slot(shard), input),
                        Handler::Caller => self.table.durable_mailbox(shard).put(input),
                    }
                }
            }
        }
        for (group, fetch) in fetches {
            let Some(groups) = self.this.upgrade() else { continue };
            self.runtime.spawn(groups.read_for_follower(group, fetch.from, fetch.max_bytes));
        }
    }

    /// Measures for how long a group has no leader.
    fn time_election(&self, group: GroupId, event: &cluster::Event) {
        match event {
            cluster::Event::Following { leader: None, .. } => {
                let since = self.peers.now();
                self.leaderless.lock().entry(group).or_insert(since);
            }
            cluster::Event::Following { .. } | cluster::Event::Leading { .. } => {
                if let Some(since) = self.leaderless.lock().remove(&group) {
                    self.elections.count(self.peers.now().saturating_sub(since));
                }
            }
            _ => {}
        }
    }

    /// The shard that writes an incoming snapshot under this number; `None` for the number of a Raft group.
    fn snapshot_receiver(&self, group: GroupId) -> Option<&Mailbox<ShardInput>> {
        let group = GroupId(group.0.checked_sub(INCOMING_GROUP_OFFSET)?);
        Some(self.table.durable_mailbox(group_shard(group)?))
    }
}

/// A completed write runs its group's turn immediately, on the log thread.
impl Completion for Groups {
    fn written(&self, written: Written<'_>) {
        if let Some(inbox) = self.snapshot_receiver(written.group) {
            return inbox.send(ShardInput::Replica(ReplicaInput::Written(written.placed.to_vec())));
        }
        let replica = || group_shard(written.group).and_then(|shard| Some((shard, self.table.local_replica(shard)?)));
        let hosting_limits = self.log_host.inline_limits();
        if hosting_limits.is_some() {
            // The host uncorks when the sync has been reported to all groups.
            Link::cork();
        }
        let limits = hosting_limits.or(written.is_calm.then_some(INLINE_LIMITS));
        let limits = limits.filter(|limits| written.placed.len() <= limits.steps);
        let replica = limits.and_then(|_| replica());
        let handler = if replica.is_some() { Handler::Caller } else { Handler::Shard };
        let turn =
            self.with_group(written.group, handler, |group, now| group.written(written.up_to, written.placed, now));
        if turn.is_none() {
            self.tombstone_writes.complete(written.group, Ok(()));
        }
        if let Some(((shard, replica), limits)) = replica.zip(limits) {
            replica.take_turn(self.table.durable_mailbox(shard), &self.runtime, limits);
        }
    }

    fn failed(&self, group: GroupId, ticket: Ticket, error: &StorageError) {
        if let Some(inbox) = self.snapshot_receiver(group) {
            return inbox.send(ShardInput::Replica(ReplicaInput::WriteFailed(error.clone())));
        }
        self.tombstone_writes.complete(group, Err(error.clone()));
        self.with_node(|node, now| {
            node.write_failed(group, ticket, error);
            // Changes of the metadata are small, and some were applied already.
            if error.is_full()
                && group != METADATA
                && let Err(error) = node.withdraw_refused(group, now)
            {
                tracing::error!(%group, %error, "disk is full; a Raft group is waiting for free space");
            }
        });
    }
}
