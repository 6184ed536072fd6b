//! Where the leader of a durable shard consults its [`SettingsGate`](crate::settings_gate::SettingsGate).

use inboxes::{Request, ShardInput};
use queue::{Batch, Op};

use crate::replica::Replica;

impl Replica {
    /// Begins a turn: applies policies that have changed, and checks the metadata lease if the shard needs it.
    pub(crate) fn refresh_settings(&mut self) {
        match &mut self.leading {
            Some(leading) => leading.settings.begin_turn(&self.shards, &mut self.shard),
            // A new leader reads the settings of all queues.
            None => drop(self.shards.take_changed_settings(self.index)),
        }
    }

    /// Called when a message with its own TTL has been enqueued.
    pub(crate) fn note_message_ttl(&mut self) {
        if let Some(leading) = &mut self.leading {
            leading.settings.note_message_ttl();
            leading.settings.require(&self.shards, &mut self.shard);
        }
    }

    /// Whether the settings allow a batch to be served in this turn.
    pub(super) fn admits(&mut self, batch: &Batch) -> bool {
        self.leading.as_mut().is_some_and(|it| it.settings.admits(&batch.ops, &self.shards, &mut self.shard))
    }

    /// Whether this node's metadata has the queues that a forwarded batch starts to consume from. Until then, a queue has the settings
    /// that the forwarder sent, which lack message groups and rates.
    fn knows_consumed_queues(&mut self, batch: &Batch) -> bool {
        let is_known = batch.ops.iter().all(|op| match op {
            Op::Attach { queue, .. } | Op::Get { queue, .. } => self.shards.knows_declaration(*queue),
            _ => true,
        });
        // The declaration may have been applied during this turn.
        if let Some(leading) = &mut self.leading {
            leading.settings.apply_changes(&self.shards, &mut self.shard);
        }
        is_known
    }

    /// Whether the settings allow a forwarder's request or its loss. The end of a forwarder's connections counts against delivery limits.
    pub(super) fn admits_forwarded(&mut self, input: &ShardInput) -> bool {
        let from = match input {
            ShardInput::Forwarded { request: Request::Batch(batch), .. } => {
                return self.knows_consumed_queues(batch) && self.admits(batch);
            }
            ShardInput::Forwarded { from, request: Request::Hello { .. }, .. } | ShardInput::ForwarderLost(from) => {
                *from
            }
            _ => return true,
        };
        let Some(leading) = &mut self.leading else { return true };
        let can_remove = leading.settings.has_delivery_limit && self.peers.forwarders.has_connections(from);
        !can_remove || leading.settings.require(&self.shards, &mut self.shard)
    }
}
