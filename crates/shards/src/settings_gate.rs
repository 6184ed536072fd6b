//! A shard removes messages by rule only under settings that are known to be current. `docs/internals/removals.md` lists the rules.
//!
//! A policy may have changed while this node was cut off from the metadata leader. A turn that can remove a message therefore needs
//! the metadata lease, and the shard serves no clients until it has the lease. Other turns do not need it.

use std::collections::BTreeSet;

use queue::{Machine, Op, Outcome, QueueId, Settings, Shard};

use crate::lease_check::LeaseCheck;

/// This node's metadata, as one shard reads it.
pub(crate) trait SettingsSource {
    /// Removes and returns the shard's queues whose settings have changed.
    fn take_changed_settings(&self) -> Option<BTreeSet<QueueId>>;
    /// The settings of a queue. `None` if the metadata has no record of it.
    fn queue_settings(&self, queue: QueueId) -> Option<Settings>;
    /// See [`LeaseCheck::is_current`].
    fn has_metadata_lease(&self, check: &mut LeaseCheck) -> bool;
    /// For how long this node has been able to serve clients without interruption.
    fn available_for_ms(&self) -> u64;
}

/// Decides for each turn of a shard whether it may serve clients.
#[derive(Debug, Default)]
pub(crate) struct SettingsGate {
    /// A queue has had a TTL, a length limit, an expiry or a message with its own TTL, so any turn can remove messages.
    is_always_required: bool,
    /// A queue has had an expiry.
    has_expiry: bool,
    /// A queue has had a delivery limit.
    pub(crate) has_delivery_limit: bool,
    /// A queue has been set to deliver before the sync.
    pub(crate) delivers_early: bool,
    /// The queues that this node's metadata lacked when it became the leader. They have placeholder settings.
    undeclared: Vec<QueueId>,
    /// The result of this turn's check of the lease.
    is_current: Option<bool>,
    /// The node has not received a lease since it became the leader of the shard.
    awaits_first_lease: bool,
    lease: LeaseCheck,
}

impl SettingsGate {
    /// A gate that is closed until the node has had the lease once. A new leader could otherwise miss a pause or a group policy.
    pub(crate) fn for_new_leader(undeclared: Vec<QueueId>) -> Self {
        Self { is_current: Some(false), awaits_first_lease: true, undeclared, ..Self::default() }
    }

    /// Records that a queue has these settings.
    pub(crate) fn note(&mut self, settings: &Settings) {
        self.delivers_early |= settings.deliver_before_sync == Some(true);
        let Some(limits) = settings.limits.as_deref() else { return };
        self.has_expiry |= limits.expires_ms.is_some();
        self.has_delivery_limit |= limits.delivery_limit.is_some();
        self.is_always_required |=
            limits.message_ttl_ms.or(limits.expires_ms).or(limits.max_length).or(limits.max_length_bytes).is_some();
    }

    /// Records that a queue has a message with its own TTL. The queue's dead letter exchange decides what becomes of it.
    pub(crate) fn note_message_ttl(&mut self) {
        self.is_always_required = true;
    }

    /// The turn needs the lease and does not have it.
    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.is_current == Some(false)
    }

    /// Applies the policies that have changed, and checks the lease if the turn is already known to need it.
    pub(crate) fn begin_turn(&mut self, source: &impl SettingsSource, shard: &mut Shard) {
        let mut was_closed = self.is_current.take() == Some(false);
        // Even an expired lease covers the changes before the election. A turn that can remove messages still needs a valid one.
        if self.awaits_first_lease && self.lease.take_answered().is_some() {
            (self.awaits_first_lease, was_closed) = (false, false);
        }
        self.apply_changes(source, shard);
        if was_closed || self.is_always_required {
            self.require(source, shard);
        }
        if self.has_expiry {
            shard.set_available_for(source.available_for_ms());
        }
    }

    /// Whether these ops may be applied in this turn.
    #[inline]
    pub(crate) fn admits(&mut self, ops: &[Op], source: &impl SettingsSource, shard: &mut Shard) -> bool {
        self.is_current.unwrap_or_else(|| {
            let is_required = self.is_always_required || ops.iter().any(|op| self.can_remove(op, shard));
            !is_required || self.require(source, shard)
        })
    }

    /// Checks the lease once per turn. Returns whether the settings of the shard's queues are current.
    pub(crate) fn require(&mut self, source: &impl SettingsSource, shard: &mut Shard) -> bool {
        if self.is_current.is_none() {
            // The lease covers the changes that were applied before it was checked.
            self.is_current = Some(source.has_metadata_lease(&mut self.lease));
            self.awaits_first_lease &= self.is_closed();
            self.apply_changes(source, shard);
        }
        !self.is_closed()
    }

    /// Applies the settings that have changed in this node's metadata.
    pub(crate) fn apply_changes(&mut self, source: &impl SettingsSource, shard: &mut Shard) {
        for queue in source.take_changed_settings().into_iter().flatten() {
            self.apply_current(queue, source, shard);
        }
        if !self.undeclared.is_empty() {
            let mut undeclared = std::mem::take(&mut self.undeclared);
            undeclared.retain(|&queue| shard.queue(queue).is_some() && !self.apply_current(queue, source, shard));
            self.undeclared = undeclared;
        }
    }

    /// Returns `false` if this node's metadata lacks the queue.
    fn apply_current(&mut self, queue: QueueId, source: &impl SettingsSource, shard: &mut Shard) -> bool {
        let Some(settings) = source.queue_settings(queue) else { return false };
        self.note(&settings);
        shard.reconfigure(queue, settings);
        true
    }

    /// Whether an op rejects messages, or requeues messages that can exceed a delivery limit.
    fn can_remove(&self, op: &Op, shard: &Shard) -> bool {
        let is_limited =
            |machine: &Machine| machine.settings().limits.as_ref().is_some_and(|it| it.delivery_limit.is_some());
        match *op {
            Op::Settle { outcome: Outcome::Discard, .. } => true,
            Op::Settle { queue, outcome: Outcome::Requeue | Outcome::Fail, .. }
            | Op::Detach { queue, requeue: true, .. } => shard.queue(queue).is_some_and(is_limited),
            Op::Abandon => self.has_delivery_limit,
            _ => false,
        }
    }
}
