//! A shard removes messages by rule only under settings that are known to be current. `docs/internals/removals.md` lists the rules.
//!
//! A policy may have changed while this node was cut off from the metadata leader. A turn that can remove a message therefore needs
//! the metadata lease. Other turns do not need it.
//!
//! Without a valid lease, the shard requests one, and *waits*: it stops the time of its queues and applies no further inputs. A lease
//! that has expired on arrival *covers* the inputs and deadlines up to its request, so the shard advances that far. It then also
//! applies the *uncovered* inputs, up to the first one that can cause a removal.

use std::collections::BTreeSet;

use queue::{Enqueue, Machine, Op, Outcome, QueueId, Settings, Shard};
use rustc_hash::FxHashMap;

use crate::lease_check::LeaseCheck;

/// An older response ends an outage. Serving the queues as of its request would deliver messages that expired long ago.
/// For the same reason, the gate closes when a request has been pending for this long.
const MAX_RESPONSE_AGE_MS: u64 = 5000;

/// This node's metadata, as one shard reads it.
pub(crate) trait SettingsSource {
    /// Removes and returns the shard's queues whose settings have changed.
    fn take_changed_settings(&self) -> Option<BTreeSet<QueueId>>;
    /// The settings of a queue. `None` if the metadata has no record of it.
    fn queue_settings(&self, queue: QueueId) -> Option<Settings>;
    /// See [`LeaseCheck::current_as_of`].
    fn current_as_of(&self, check: &mut LeaseCheck<u64>, turn: u64) -> Option<u64>;
    /// For how long this node has been able to serve clients without interruption.
    fn available_for_ms(&self) -> u64;
}

/// The inputs and deadlines that precede a lease request.
#[derive(Clone, Copy, Debug, Default)]
struct Cutoff {
    /// The turn that sent the request. The inputs of a turn have arrived before it begins.
    turn: u64,
    /// The lower bound of the cluster time in that turn.
    time_ms: u64,
    /// The number of this node's first batch after that turn. Only a durable shard sets it.
    next_own_batch: u64,
}

impl Cutoff {
    fn is_old(self, shard: &Shard) -> bool {
        shard.clock_ms().saturating_sub(self.time_ms) > MAX_RESPONSE_AGE_MS
    }
}

/// Decides which inputs and deadlines a shard may apply.
#[derive(Debug, Default)]
pub(crate) struct SettingsGate {
    /// A queue has had a TTL, a length limit, an expiry or a message with its own TTL, so any turn can remove messages.
    is_always_required: bool,
    /// A queue has had an expiry.
    has_expiry: bool,
    /// A queue has had a delivery limit.
    has_delivery_limit: bool,
    /// A queue has been set to deliver before the sync.
    pub(crate) delivers_early: bool,
    /// The queues that this node's metadata lacked when it became the leader. They have placeholder settings.
    undeclared: Vec<QueueId>,
    /// The number of this turn, from 1.
    turn: u64,
    /// This turn has found a valid lease, or waits.
    is_checked: bool,
    /// The pending lease request. The shard waits exactly while it is set.
    requested: Option<Cutoff>,
    /// The last request whose lease had expired on arrival.
    covered: Cutoff,
    /// The shard has waited ever since that request, so `covered` includes the time of the queues and all applied inputs that can
    /// cause a removal.
    is_state_covered: bool,
    /// An input waits for the pending request. No uncovered input overtakes it.
    is_holding: bool,
    /// Upper bounds of the number and the body bytes of the messages that have arrived for each queue and are not in it yet. It is
    /// valid while the gate admits uncovered inputs.
    arriving: FxHashMap<QueueId, (u64, u64)>,
    /// The last turn that admitted an uncovered input.
    last_uncovered_turn: u64,
    /// A length limit has changed after the uncovered inputs of this turn. The gate is closed until a lease covers them.
    closed_until_turn: u64,
    /// The last response was too old to be used. The next one is used at any age, so a node with a constant long delay still advances.
    has_skipped_response: bool,
    /// The node has not received a lease since it became the leader of the shard.
    awaits_first_lease: bool,
    lease: LeaseCheck<u64>,
}

impl SettingsGate {
    /// A gate that is closed until the node has had the lease once. A new leader could otherwise miss a pause or a group policy.
    pub(crate) fn for_new_leader(undeclared: Vec<QueueId>) -> Self {
        Self { awaits_first_lease: true, undeclared, ..Self::default() }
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

    /// The queues must not be served, because that could remove messages under superseded settings.
    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.awaits_first_lease
            || (self.is_waiting()
                && ((self.is_always_required && !self.is_state_covered) || !self.covers_turn(self.closed_until_turn)))
    }

    /// Whether the shard waits, and admits the uncovered inputs that cannot cause a removal.
    #[inline]
    pub(crate) fn admits_uncovered(&self) -> bool {
        self.is_state_covered && !self.is_holding && !self.is_closed()
    }

    /// Records the ops that have arrived in earlier turns and have not taken effect. It must follow [`Self::begin_turn`] if
    /// [`Self::admits_uncovered`] is true.
    pub(crate) fn count_pending<'a>(&mut self, ops: impl Iterator<Item = &'a Op>, shard: &Shard) {
        for op in ops {
            match op {
                Op::Enqueue(enqueue) => {
                    for &queue in enqueue.targets.as_slice() {
                        self.add_arriving(queue, enqueue);
                    }
                }
                // It can lower a length limit.
                Op::Create { queue, settings } | Op::Configure { queue, settings } => {
                    self.is_holding |= shard.queue(*queue).is_some_and(|machine| machine.settings() != settings);
                }
                _ => {}
            }
        }
    }

    /// Counts a message in `arriving`, and returns the new totals of its queue.
    fn add_arriving(&mut self, queue: QueueId, enqueue: &Enqueue) -> (u64, u64) {
        let totals = self.arriving.entry(queue).or_default();
        *totals = (totals.0 + 1, totals.1 + u64::from(enqueue.message.len));
        *totals
    }

    /// A lease request is pending, and an input that can cause a removal must be covered. The response wakes the shard.
    #[inline]
    pub(crate) fn is_waiting(&self) -> bool {
        self.requested.is_some()
    }

    /// The number of this turn. An input that has to wait keeps it for [`Self::covers_turn`].
    #[inline]
    pub(crate) fn turn(&self) -> u64 {
        self.turn
    }

    /// Whether an expired lease covers the inputs that arrived in this turn. Turn 0 is always covered.
    #[inline]
    pub(crate) fn covers_turn(&self, turn: u64) -> bool {
        turn <= self.covered.turn
    }

    /// Whether an expired lease covers the batch of this node that has this number.
    #[inline]
    pub(crate) fn covers_own_batch(&self, number: u64) -> bool {
        number < self.covered.next_own_batch
    }

    /// The time up to which an expired lease covers deadlines.
    pub(crate) fn covered_until_ms(&self) -> u64 {
        self.covered.time_ms
    }

    /// Applies the policies that have changed, and checks the lease if the turn is already known to need it.
    pub(crate) fn begin_turn(&mut self, source: &impl SettingsSource, shard: &mut Shard) {
        self.turn += 1;
        self.is_checked = false;
        self.apply_changes(source, shard);
        if self.is_always_required || self.awaits_first_lease || self.is_waiting() {
            self.check(source, shard);
        }
        if self.has_expiry {
            shard.set_available_for(source.available_for_ms());
        }
    }

    /// Records the number of this node's next batch. A request of this turn covers the earlier batches.
    #[inline]
    pub(crate) fn end_turn(&mut self, next_own_batch: u64) {
        if let Some(requested) = self.requested.as_mut().filter(|requested| requested.turn == self.turn) {
            requested.next_own_batch = next_own_batch;
        }
    }

    /// Whether the ops of an input may be applied in this turn. `is_covered` says whether an expired lease covers the input.
    #[inline]
    pub(crate) fn admits(
        &mut self,
        ops: &[Op],
        is_covered: bool,
        source: &impl SettingsSource,
        shard: &mut Shard,
    ) -> bool {
        if !self.is_checked
            && (self.is_always_required || (!is_covered && ops.iter().any(|op| self.can_remove(op, shard))))
        {
            self.check(source, shard);
        }
        !self.is_waiting() || self.admits_while_waiting(ops, is_covered, shard)
    }

    #[cold]
    fn admits_while_waiting(&mut self, ops: &[Op], is_covered: bool, shard: &Shard) -> bool {
        if is_covered {
            return !self.is_closed();
        }
        self.is_holding = !(self.admits_uncovered() && ops.iter().all(|op| self.removes_nothing(op, shard)));
        if !self.is_holding {
            self.last_uncovered_turn = self.turn;
        }
        !self.is_holding
    }

    /// Whether an uncovered op is certain to cause no removal by rule while the time is stopped. It counts an enqueue in `arriving`.
    fn removes_nothing(&mut self, op: &Op, shard: &Shard) -> bool {
        match op {
            // A new message gets the current time, so even a TTL of zero ends after the time of the queues.
            Op::Enqueue(enqueue) => enqueue.targets.as_slice().iter().all(|&queue| {
                let (messages, bytes) = self.add_arriving(queue, enqueue);
                shard.queue(queue).is_some_and(|machine| machine.stays_within_limits(messages, bytes))
            }),
            Op::Settle { outcome: Outcome::Ack, .. }
            | Op::Attach { .. }
            | Op::Resume { .. }
            | Op::Identify(_)
            | Op::DeadLetterDone { .. }
            | Op::Count { .. }
            | Op::Declared { .. } => true,
            _ => false,
        }
    }

    /// Like [`Self::admits`], for the end of another node's connections. The requeue can exceed a delivery limit or a length limit.
    pub(crate) fn admits_departure(
        &mut self,
        is_covered: bool,
        source: &impl SettingsSource,
        shard: &mut Shard,
    ) -> bool {
        self.admits(&[Op::Abandon], is_covered, source, shard)
    }

    /// Whether the queues may be served. It checks the lease if the shard has begun to need it during this turn.
    #[inline]
    pub(crate) fn admits_deliveries(&mut self, source: &impl SettingsSource, shard: &mut Shard) -> bool {
        self.admits(&[], true, source, shard)
    }

    /// Checks the lease, and requests the next one if the shard needs it. A lease covers the changes that were applied before the check.
    fn check(&mut self, source: &impl SettingsSource, shard: &mut Shard) {
        loop {
            let as_of = source.current_as_of(&mut self.lease, self.turn);
            self.apply_changes(source, shard);
            let Some(turn) = as_of else { return self.wait(shard) };
            (self.awaits_first_lease, self.is_holding) = (false, false);
            // A request is never answered in its own turn, so this turn's number stands for a valid lease.
            self.is_checked = turn == self.turn;
            let expired = self.requested.take().filter(|_| !self.is_checked);
            let is_old = expired.is_some_and(|it| it.is_old(shard));
            self.has_skipped_response = is_old && self.is_always_required && !self.has_skipped_response;
            if self.has_skipped_response {
                self.is_state_covered = false;
                continue;
            }
            self.covered = expired.unwrap_or(self.covered);
            // Without a TTL or a limit, only single inputs need a lease.
            self.is_state_covered = expired.is_some() && self.is_always_required;
            shard.limit_time(self.is_state_covered.then_some(self.covered.time_ms));
            if !self.is_state_covered {
                return;
            }
        }
    }

    /// Records the cutoff of a request that has just been sent. An earlier request that is still pending keeps its cutoff.
    fn wait(&mut self, shard: &mut Shard) {
        self.is_checked = true;
        self.arriving.clear();
        if self.requested.is_some_and(|it| it.is_old(shard)) {
            self.is_state_covered = false;
        }
        if self.requested.is_none() {
            self.requested = Some(Cutoff { turn: self.turn, time_ms: shard.clock_ms(), ..self.covered });
            if !self.is_state_covered {
                shard.limit_time(Some(shard.clock_ms()));
            }
        }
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
        self.reconfigure(queue, settings, shard);
        true
    }

    /// Replaces the settings of a queue. A new length limit may itself have been superseded before an uncovered enqueue arrived.
    pub(crate) fn reconfigure(&mut self, queue: QueueId, settings: Settings, shard: &mut Shard) {
        let length_limits = |settings: &Settings| {
            settings.limits.as_deref().map_or((None, None), |it| (it.max_length, it.max_length_bytes))
        };
        if shard.queue(queue).is_some_and(|machine| length_limits(machine.settings()) != length_limits(&settings)) {
            self.closed_until_turn = self.last_uncovered_turn;
        }
        shard.reconfigure(queue, settings);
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

#[cfg(test)]
mod tests {
    use queue::{Intervals, QueueLimits};

    use super::*;
    use crate::test_support::{CONSUMER, FakeNode, QUEUE, publish};

    #[test]
    fn an_expired_lease_covers_only_the_inputs_and_the_time_before_its_request() {
        let (node, mut shard, mut gate) = (FakeNode::default(), Shard::new(), SettingsGate::default());
        node.expire_metadata_lease();
        gate.note_message_ttl();
        for (now_ms, next_own_batch) in [(100, 3), (200, 5)] {
            shard.set_now(now_ms);
            gate.begin_turn(&&node, &mut shard);
            gate.end_turn(next_own_batch);
            assert!(gate.is_closed());
        }
        node.grant_expired_lease();
        gate.begin_turn(&&node, &mut shard);
        assert!(!gate.is_closed() && gate.is_waiting());
        assert!(gate.covers_turn(1) && !gate.covers_turn(2));
        assert!(gate.covers_own_batch(2) && !gate.covers_own_batch(3));
        assert_eq!(gate.covered_until_ms(), 100);
        assert!(gate.admits(&[publish(1)], true, &&node, &mut shard));
        assert!(!gate.admits(&[publish(1)], false, &&node, &mut shard));
    }

    #[test]
    fn a_length_limit_that_follows_uncovered_enqueues_closes_the_gate_until_a_lease_covers_them() {
        let (node, mut shard, mut gate) = (FakeNode::default(), Shard::new(), SettingsGate::default());
        shard.restore(QUEUE, Machine::new(QUEUE, Settings::default()));
        node.expire_metadata_lease();
        gate.note_message_ttl();
        gate.begin_turn(&&node, &mut shard);
        node.grant_expired_lease();
        gate.begin_turn(&&node, &mut shard);
        gate.begin_turn(&&node, &mut shard);
        assert!(gate.admits(&[publish(1), publish(2)], false, &&node, &mut shard));
        let limits = QueueLimits { max_length: Some(1), ..QueueLimits::default() };
        gate.reconfigure(QUEUE, Settings { limits: Some(Box::new(limits)), ..Settings::default() }, &mut shard);
        // The pending request precedes the enqueues.
        for _ in 0..2 {
            assert!(gate.is_closed());
            node.grant_expired_lease();
            gate.begin_turn(&&node, &mut shard);
        }
        assert!(!gate.is_closed());
    }

    #[test]
    fn a_limit_that_follows_uncovered_inputs_needs_another_lease() {
        let (node, mut shard, mut gate) = (FakeNode::default(), Shard::new(), SettingsGate::default());
        let sequences = Intervals::default();
        let reject = [Op::Settle { queue: QUEUE, consumer: CONSUMER, outcome: Outcome::Discard, sequences }];
        node.expire_metadata_lease();
        gate.begin_turn(&&node, &mut shard);
        assert!(!gate.admits(&reject, false, &&node, &mut shard));
        node.grant_expired_lease();
        gate.begin_turn(&&node, &mut shard);
        assert!(gate.admits(&reject, true, &&node, &mut shard));
        assert!(gate.admits(&[publish(1)], false, &&node, &mut shard));
        let limits = QueueLimits { max_length: Some(1), ..QueueLimits::default() };
        gate.note(&Settings { limits: Some(Box::new(limits)), ..Settings::default() });
        assert!(!gate.admits_deliveries(&&node, &mut shard));
    }
}
