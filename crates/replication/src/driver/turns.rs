//! Turns of the consensus core: under which lock they are made, and where their outputs go.

use std::time::Duration;

use cluster::{LockedGroup, Node, Outputs};
use durable::METADATA;
use inboxes::MetadataInput;
use inboxes::ShardInput;
use runtime::{AbortOnPanic, Mailbox};
use storage::{Completion, GroupId, StorageError, Ticket, Written};

use super::{Cluster, INCOMING_GROUP_OFFSET, InlineLimits};

/// Puts something into the inbox of a shard, with a wake-up or without.
type Tell = fn(&Mailbox<ShardInput>, ShardInput);

impl Cluster {
    /// Calls the core, has it take its turn, and carries out what comes of it. All groups wait meanwhile. `None`: this node does not take part yet.
    pub(super) fn with<R>(&self, call: impl FnOnce(&mut Node, Duration) -> R) -> Option<R> {
        let _abort_on_panic = AbortOnPanic::new();
        let mut node = self.node.write();
        let node = node.as_mut()?;
        let now = self.now();
        if node.has_deferred() {
            self.carry_out(node.turn(now), Mailbox::send);
        }
        let result = call(node, now);
        // Under the lock, so that events arrive in their order.
        self.carry_out(node.turn(now), Mailbox::send);
        Some(result)
    }

    /// The same for one group, while others go on. `tell` puts events into its shard's inbox.
    pub(super) fn with_group<R>(
        &self,
        group: GroupId,
        tell: Tell,
        call: impl FnOnce(&mut LockedGroup<'_>, Duration) -> R,
    ) -> Option<R> {
        let _abort_on_panic = AbortOnPanic::new();
        let (result, has_deferred) = {
            let node = self.node.read();
            let node = node.as_ref()?;
            let mut group = node.lock_group(group)?;
            let now = self.now();
            let result = call(&mut group, now);
            group.turn(now, |outputs| self.carry_out(outputs, tell));
            (result, node.has_deferred())
        };
        if has_deferred {
            self.with(|_, _| ());
        }
        Some(result)
    }

    fn carry_out(&self, outputs: Outputs, tell: Tell) {
        let Outputs { sends, events, fetches, .. } = outputs;
        if !sends.is_empty() {
            let links = self.links.read();
            for (to, message) in sends {
                if let Some(link) = links.get(&to) {
                    link.send(message);
                }
            }
        }
        for (group, event) in events {
            self.time_election(group, &event);
            if group == METADATA {
                self.inboxes.metadata.send(MetadataInput::Group(event));
            } else {
                tell(self.inboxes.of_group(group), ShardInput::Group(event));
            }
        }
        for (group, fetch) in fetches {
            let Some(cluster) = self.this.upgrade() else { continue };
            self.runtime.spawn(cluster.read_for_follower(group, fetch.from, fetch.max_bytes));
        }
    }

    /// Counts for how long a group has no leader.
    fn time_election(&self, group: GroupId, event: &cluster::Event) {
        match event {
            cluster::Event::Following { leader: None, .. } => {
                let since = self.now();
                self.leaderless.lock().entry(group).or_insert(since);
            }
            cluster::Event::Following { .. } | cluster::Event::Leading { .. } => {
                if let Some(since) = self.leaderless.lock().remove(&group) {
                    self.elections.count(self.now().saturating_sub(since));
                }
            }
            _ => {}
        }
    }

    /// Runs a shard's turn on the log thread, for the batches of hosted connections. Wakes the shard's task if that is not possible.
    pub(crate) fn run_turn_inline(&self, durable_shard: u32) {
        let inbox = self.inboxes.of_group(durable::shard_group(durable_shard));
        let replica = self.replicas.read().get(durable_shard as usize).and_then(std::sync::Weak::upgrade);
        match replica {
            Some(replica) => replica.take_turn(inbox, &self.runtime, InlineLimits::HOSTING),
            None => inbox.wake(),
        }
    }

    /// Who hears of what is written beside a group: its shard.
    fn beside(&self, group: GroupId) -> Option<&Mailbox<ShardInput>> {
        let group = GroupId(group.0.checked_sub(INCOMING_GROUP_OFFSET)?);
        Some(self.inboxes.of_group(group))
    }
}

/// The log's writer reports here, and the core goes on at once, on the writer's thread.
impl Completion for Cluster {
    fn written(&self, written: Written<'_>) {
        if let Some(inbox) = self.beside(written.group) {
            return inbox.send(ShardInput::Written(written.placed.to_vec()));
        }
        let replica = || self.replicas.read().get(written.group.0.checked_sub(1)? as usize)?.upgrade();
        let is_hosting = self.log_host.connections() > 0;
        let limits = if is_hosting { InlineLimits::HOSTING } else { InlineLimits::USUAL };
        let is_little = (written.is_calm || is_hosting) && written.placed.len() <= limits.steps;
        let replica = is_little.then(replica).flatten();
        let tell = if replica.is_some() { Mailbox::put } else { Mailbox::send };
        self.with_group(written.group, tell, |group, now| group.written(written.up_to, written.placed, now));
        if let Some(replica) = replica {
            replica.take_turn(self.inboxes.of_group(written.group), &self.runtime, limits);
        }
    }

    fn failed(&self, group: GroupId, ticket: Ticket, error: &StorageError) {
        if let Some(inbox) = self.beside(group) {
            return inbox.send(ShardInput::Failed(error.clone()));
        }
        self.with(|node, now| {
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
