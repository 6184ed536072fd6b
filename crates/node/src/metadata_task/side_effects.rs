//! What a change of the directory means for queues and connections.

use inboxes::Event;
use metadata::admin::{Gone, SideEffects};
use queue::Op;

use super::ReplicatedMetadata;

impl ReplicatedMetadata {
    /// Does what is to be done because of a change of the directory.
    pub(super) fn apply_side_effects(&self, side_effects: SideEffects) {
        let SideEffects { orphans, gone, settings } = side_effects;
        for (shard, queue) in orphans {
            self.shards.queue_deleted(queue);
            self.shards.send_ops(shard, vec![Op::Delete { queue, if_unused: false, if_empty: false, token: None }]);
        }
        if let Some(gone) = gone {
            self.connections.close(&gone.to_string(), |info| match &gone {
                Gone::Vhost(name) => *info.vhost == **name,
                Gone::User(name) => *info.user == **name,
            });
        }
        for record in &settings {
            self.shards.queue_settings_changed(record);
        }
        if !settings.is_empty() {
            // Timeouts of consumers are their connections' affair.
            self.connections.tell_all(|| Event::PoliciesChanged);
        }
    }
}
