//! What a change of the directory means for queues and connections.

use inboxes::Event;
use metadata::admin::SideEffects;
use queue::Op;

use super::ReplicatedMetadata;

impl ReplicatedMetadata {
    /// Does what is to be done because of a change of the directory.
    pub(super) fn apply_side_effects(&mut self, side_effects: SideEffects) {
        let SideEffects { orphans, gone, policy } = side_effects;
        for (location, queue) in orphans {
            self.state.homes.remove(&queue);
            self.shards.queue_deleted(location, queue);
            self.shards.send_ops(
                self.shards.table().slot(location),
                vec![Op::Delete { queue, if_unused: false, if_empty: false, token: None }],
            );
        }
        if let Some(gone) = gone {
            self.connections.close_those_of(&gone);
        }
        for record in &policy.queues {
            self.shards.queue_settings_changed(record);
        }
        if policy.changes_consumer_timeouts {
            self.connections.tell_all(|| Event::PoliciesChanged);
        }
    }
}
