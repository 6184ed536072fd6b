//! A leader removes messages only under settings that are known to be current.
//!
//! A policy may have been changed while this node was cut off from the metadata leader. A shard that has a queue with a TTL, a length
//! limit or an expiry therefore serves clients only under the node's metadata lease.

use std::sync::Arc;

use inboxes::{ConnectionHandle, MetadataInput, ReplyTo};
use queue::{Settings, Token};
use topology::ConnectionId;

use crate::replica::Replica;

/// What a leader knows about the settings of its queues.
#[derive(Default)]
pub(super) struct SettingsState {
    /// At least one queue has had settings that remove messages.
    removes_messages: bool,
    /// At least one queue has been set to deliver before the sync.
    pub(super) delivers_early: bool,
    /// The shard must not serve clients in this turn.
    pub(super) is_stale: bool,
    /// Receives the answer to a request for the lease.
    lease_request: Option<Arc<ConnectionHandle>>,
}

impl SettingsState {
    /// A queue has these settings from now on.
    pub(super) fn note(&mut self, settings: &Settings) {
        self.delivers_early |= settings.deliver_before_sync == Some(true);
        self.removes_messages |= settings.limits.as_deref().is_some_and(|limits| {
            limits.message_ttl_ms.is_some()
                || limits.expires_ms.or(limits.max_length).or(limits.max_length_bytes).is_some()
        });
    }
}

impl Replica {
    /// Begins a turn of the leader: checks the lease, and applies policies that have changed.
    pub(crate) fn refresh_settings(&mut self) {
        let changed = &self.shards.changed_settings[self.durable_shard as usize];
        let Some(state) = self.leading.as_mut().map(|leading| &mut leading.settings) else {
            // A new leader reads the settings of all queues.
            return drop(changed.take());
        };
        let is_granted = state.lease_request.take_if(|handle| !handle.mailbox.is_empty()).is_some();
        // Checked before the changed queues: the lease covers the changes that were applied before it began.
        let mut is_current = is_granted || (state.removes_messages && self.cluster.is_up_to_date());
        for queue in changed.take().into_iter().flatten() {
            if let Some(settings) = self.shards.queue_settings(queue) {
                state.note(&settings);
                self.shard.reconfigure(queue, settings);
            }
        }
        is_current |= !state.removes_messages;
        state.is_stale = !is_current;
        if state.is_stale && state.lease_request.is_none() {
            let handle = Arc::clone(state.lease_request.insert(ConnectionHandle::new(ConnectionId(0))));
            self.cluster.metadata().send(MetadataInput::CatchUp(ReplyTo { handle, token: Token(0) }));
        }
    }
}
