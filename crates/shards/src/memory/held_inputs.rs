//! Holds back the inputs of a cluster node's in-memory shard until its [`SettingsGate`] admits them.

use inboxes::{ClientInput, LeaderInput, Query, Request, ShardInput};
use queue::{Op, Shard, Stamp};

use crate::settings_gate::{SettingsGate, SettingsSource};

/// The gate of an in-memory shard, and the inputs that wait for it.
#[derive(Debug, Default)]
pub(crate) struct HeldInputs {
    gate: SettingsGate,
    /// The inputs with the turns in which they arrived, in that order. It is empty unless the gate waits.
    /// The connections' own limits on unfinished batches bound their size.
    held: Vec<(u64, ShardInput)>,
}

impl HeldInputs {
    /// Begins a turn for one batch. Returns `false` if the batch has to go through the inbox.
    pub(crate) fn admit_ops(&mut self, ops: &mut [Op], source: &impl SettingsSource, shard: &mut Shard) -> bool {
        if self.gate.is_waiting() {
            return false;
        }
        self.gate.begin_turn(source, shard);
        admits(&mut self.gate, ops, false, source, shard)
    }

    /// Begins a turn, and leaves the inputs that may be applied in `inputs`. Returns `false` if the queues must not be served.
    /// `postponed` has the ops that were admitted earlier and are not applied yet.
    pub(crate) fn admit<'a>(
        &mut self,
        inputs: &mut Vec<ShardInput>,
        postponed: impl Iterator<Item = &'a Op>,
        source: &impl SettingsSource,
        shard: &mut Shard,
    ) -> bool {
        self.gate.begin_turn(source, shard);
        if self.gate.admits_uncovered() {
            self.gate.count_pending(postponed, shard);
            self.gate.count_pending(self.held.iter().flat_map(|(_, input)| ops_of(input)), shard);
        }
        let covered = self.held.partition_point(|(turn, _)| self.gate.covers_turn(*turn));
        let mut admitted = 0;
        for input in self.held.iter_mut().map(|(_, input)| input).chain(inputs.iter_mut()) {
            if !admits_input(&mut self.gate, input, admitted < covered, source, shard) {
                break;
            }
            admitted += 1;
        }
        if !self.gate.is_waiting() {
            inputs.splice(..0, std::mem::take(&mut self.held).into_iter().map(|(_, input)| input));
            return true;
        }
        let is_open = !self.gate.is_closed();
        let admitted = if is_open { admitted } else { 0 };
        let admitted_held = admitted.min(self.held.len());
        // Statistics remove nothing, and an operator needs them during a network partition.
        let waiting = inputs.extract_if(admitted - admitted_held.., |it| {
            !matches!(it, ShardInput::Query(Query::Survey(..) | Query::Look(..) | Query::StorageBytes(..)))
        });
        let turn = self.gate.turn();
        self.held.extend(waiting.filter(|input| !matches!(input, ShardInput::Wake)).map(|input| (turn, input)));
        inputs.splice(..0, self.held.drain(..admitted_held).map(|(_, input)| input));
        is_open
    }

    /// Takes back the admitted inputs that a turn has left, if the gate waits. In the mailbox, they would follow the later held inputs.
    /// Returns whether it has taken them.
    pub(crate) fn take_back(&mut self, inputs: &mut Vec<ShardInput>) -> bool {
        if self.gate.is_waiting() {
            self.held.splice(..0, inputs.drain(..).map(|input| (0, input)));
        }
        self.gate.is_waiting()
    }
}

fn ops_of(input: &ShardInput) -> &[Op] {
    match input {
        ShardInput::Client(ClientInput::Batch(batch))
        | ShardInput::Leader(LeaderInput::Forwarded { request: Request::Batch(batch), .. }) => &batch.ops,
        ShardInput::Client(ClientInput::Ops(ops) | ClientInput::OpsOfEpoch(_, ops)) => ops,
        _ => &[],
    }
}

/// Whether an input may be applied after the earlier ones, unless the gate is closed.
fn admits_input(
    gate: &mut SettingsGate,
    input: &mut ShardInput,
    is_covered: bool,
    source: &impl SettingsSource,
    shard: &mut Shard,
) -> bool {
    match input {
        ShardInput::Client(ClientInput::Batch(batch))
        | ShardInput::Leader(LeaderInput::Forwarded { request: Request::Batch(batch), .. }) => {
            admits(gate, &mut batch.ops, is_covered, source, shard)
        }
        ShardInput::Client(ClientInput::Ops(ops) | ClientInput::OpsOfEpoch(_, ops)) => {
            admits(gate, ops, is_covered, source, shard)
        }
        ShardInput::Leader(
            LeaderInput::Forwarded { request: Request::Hello { .. }, .. } | LeaderInput::ForwarderLost(_),
        ) => gate.admits_departure(is_covered, source, shard),
        // These cannot cause a removal by rule.
        ShardInput::Client(ClientInput::Register(_) | ClientInput::Unregister(_) | ClientInput::Limit(..))
        | ShardInput::Leader(LeaderInput::Forwarded {
            request: Request::Credit { .. } | Request::Taken { .. } | Request::Ended { .. },
            ..
        })
        | ShardInput::Query(_)
        | ShardInput::Wake => true,
        _ => is_covered || !gate.is_waiting(),
    }
}

/// Replaces superseded settings in the ops, and returns whether the ops may be applied in this turn.
fn admits(
    gate: &mut SettingsGate,
    ops: &mut [Op],
    is_covered: bool,
    source: &impl SettingsSource,
    shard: &mut Shard,
) -> bool {
    for op in &mut *ops {
        match op {
            Op::Enqueue(enqueue) if enqueue.ttl_ms != Stamp::NO_TTL => gate.note_message_ttl(),
            Op::Create { queue, settings } | Op::Configure { queue, settings } => {
                if let Some(current) = source.queue_settings(*queue) {
                    *settings = current;
                }
                gate.note(settings);
            }
            _ => {}
        }
    }
    gate.admits(ops, is_covered, source, shard)
}

#[cfg(test)]
mod tests {
    use inboxes::ConnectionHandle;
    use queue::{ConsumerSpec, Dispatch, Intervals, Outcome, QueueLimits, Rate, Sequence, Settings};
    use topology::ConnectionId;

    use super::*;
    use crate::connections::{Disk, ShardConnections};
    use crate::test_support::{CONNECTION, CONSUMER, FakeNode, QUEUE, batch, consume, publish};

    /// An in-memory shard with one queue, on a node without a valid lease.
    struct Fixture {
        node: FakeNode,
        held: HeldInputs,
        shard: Shard,
    }

    impl Fixture {
        /// Creates the queue and publishes a message at the time 1000.
        fn new(limits: QueueLimits) -> Self {
            let mut it = Self { node: FakeNode::default(), held: HeldInputs::default(), shard: Shard::new() };
            let settings = Settings { limits: Some(Box::new(limits)), ..Settings::default() };
            it.turn(1000, vec![Op::Create { queue: QUEUE, settings }, publish(1)]);
            it.node.expire_metadata_lease();
            it
        }

        /// Runs a turn with one new batch. Returns the number of ready messages, or `None` if the queue is deleted.
        fn turn(&mut self, now_ms: u64, ops: Vec<Op>) -> Option<u64> {
            let (mut connections, mut effects) = (ShardConnections::new(Disk::Remote), Vec::new());
            connections.register(ConnectionHandle::new(ConnectionId(CONNECTION)));
            let mut inputs = vec![ShardInput::Client(ClientInput::Batch(batch(now_ms, ops)))];
            self.shard.set_time((now_ms, now_ms));
            if self.held.admit(&mut inputs, std::iter::empty(), &&self.node, &mut self.shard) {
                for input in inputs {
                    let ShardInput::Client(ClientInput::Batch(batch)) = input else { panic!("not a batch") };
                    self.shard.apply(batch, &mut connections, &mut effects);
                }
                self.shard.deliver(&mut connections, &mut effects);
            }
            self.shard.queue(QUEUE).map(|queue| queue.counts().ready)
        }

        /// Like [`Self::new`], after an expired lease that was requested at 1100. The next request is from 1200.
        fn covered(limits: QueueLimits) -> Self {
            let mut it = Self::new(limits);
            it.turn(1100, Vec::new());
            it.turn_with_expired_lease(1200);
            it
        }

        fn turn_with_expired_lease(&mut self, now_ms: u64) -> Option<u64> {
            self.node.grant_expired_lease();
            self.turn(now_ms, Vec::new())
        }
    }

    fn settle(sequence: u64, outcome: Outcome) -> Op {
        Op::Settle { queue: QUEUE, consumer: CONSUMER, outcome, sequences: Intervals::one(Sequence(sequence)) }
    }

    #[test]
    fn each_expired_lease_admits_the_inputs_that_precede_its_request() {
        let mut it = Fixture::new(QueueLimits { max_length: Some(10), ..QueueLimits::default() });
        let reject_and_publish = |number| vec![settle(0, Outcome::Discard), publish(number)];
        assert_eq!(it.turn(1100, reject_and_publish(2)), Some(1));
        assert_eq!(it.turn(1200, reject_and_publish(3)), Some(1));
        assert_eq!(it.turn_with_expired_lease(1300), Some(2));
        assert_eq!(it.turn(1400, reject_and_publish(4)), Some(2));
        assert_eq!(it.turn_with_expired_lease(1500), Some(3));
        assert_eq!(it.turn_with_expired_lease(1600), Some(4));
    }

    #[test]
    fn publishes_and_acknowledgements_do_not_wait_for_the_next_lease() {
        let mut it = Fixture::covered(QueueLimits { message_ttl_ms: Some(500), ..QueueLimits::default() });
        assert_eq!(it.turn(1210, vec![publish(2), publish(3)]), Some(3));
        let spec = ConsumerSpec { prefetch: 1, ..ConsumerSpec::default() };
        assert_eq!(it.turn(1220, vec![Op::Attach { queue: QUEUE, consumer: CONSUMER, spec, token: None }]), Some(2));
        assert_eq!(it.turn(1230, vec![settle(0, Outcome::Ack)]), Some(1));
        assert_eq!(it.turn(1240, vec![settle(1, Outcome::Ack)]), Some(0));
    }

    #[test]
    fn inputs_wait_from_the_first_publish_that_can_exceed_a_length_limit() {
        let messages = QueueLimits { max_length: Some(3), ..QueueLimits::default() };
        // An arriving message counts with its envelope and properties, which have four bytes.
        let bytes = QueueLimits { max_length_bytes: Some(7), ..QueueLimits::default() };
        for limits in [messages, bytes] {
            let mut it = Fixture::covered(limits);
            assert_eq!(it.turn(1210, vec![publish(2)]), Some(2));
            assert_eq!(it.turn(1220, vec![publish(3), publish(4)]), Some(2));
            assert_eq!(it.turn(1230, vec![consume()]), Some(2));
            assert_eq!(it.turn_with_expired_lease(1300), Some(2));
            assert_eq!(it.turn_with_expired_lease(1400), Some(0));
        }
    }

    #[test]
    fn an_uncovered_message_with_a_ttl_of_zero_expires_under_a_lease_that_was_requested_after_it() {
        let mut it = Fixture::covered(QueueLimits { message_ttl_ms: Some(0), ..QueueLimits::default() });
        assert_eq!(it.turn(1210, vec![publish(2)]), Some(1));
        assert_eq!(it.turn_with_expired_lease(1300), Some(1));
        assert_eq!(it.turn_with_expired_lease(1400), Some(0));
    }

    #[test]
    fn a_shard_stops_serving_when_its_lease_request_stays_unanswered() {
        let mut it = Fixture::covered(QueueLimits { message_ttl_ms: Some(500), ..QueueLimits::default() });
        assert_eq!(it.turn(6200, vec![publish(2)]), Some(2));
        assert_eq!(it.turn(6201, vec![consume()]), Some(2));
        assert!(it.held.gate.is_closed());
    }

    #[test]
    fn a_queue_reaches_its_delivery_rate_under_expired_leases() {
        let dispatch = Dispatch { rate: Rate::new(100, 1000), ..Dispatch::default() };
        let mut it = Fixture::new(QueueLimits { max_length: Some(1000), dispatch, ..QueueLimits::default() });
        it.turn(1100, (2..=1000).map(publish).chain([consume()]).collect());
        assert_eq!(it.turn_with_expired_lease(1600), Some(999));
        assert_eq!(it.turn_with_expired_lease(2100), Some(949));
        assert_eq!(it.turn_with_expired_lease(2600), Some(899));
    }

    #[test]
    fn the_first_lease_after_an_outage_delivers_no_expired_message() {
        let mut it = Fixture::new(QueueLimits { message_ttl_ms: Some(500), ..QueueLimits::default() });
        it.turn(1100, vec![consume()]);
        assert_eq!(it.turn_with_expired_lease(600_000), Some(1), "the consumer waits for the next lease");
        // The second response is used although it is as old.
        assert_eq!(it.turn_with_expired_lease(1_200_000), Some(0));
        assert_eq!(it.shard.queue(QUEUE).map(|queue| queue.counts().unacked), Some(0));
    }

    #[test]
    fn a_deadline_after_the_request_waits_for_the_next_lease() {
        let ttl = QueueLimits { message_ttl_ms: Some(500), ..QueueLimits::default() };
        let expiry = QueueLimits { expires_ms: Some(500), ..QueueLimits::default() };
        for (limits, expected) in [(ttl, Some(0)), (expiry, None)] {
            let mut it = Fixture::new(limits);
            it.turn(1100, Vec::new());
            assert_eq!(it.turn_with_expired_lease(2000), Some(1));
            assert_eq!(it.turn(2100, Vec::new()), Some(1));
            assert_eq!(it.shard.next_timer(), None, "a deadline that waits must not cause a busy loop");
            assert_eq!(it.turn_with_expired_lease(2200), expected);
        }
    }
}
