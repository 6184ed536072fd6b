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
    pub(crate) fn admit(
        &mut self,
        inputs: &mut Vec<ShardInput>,
        source: &impl SettingsSource,
        shard: &mut Shard,
    ) -> bool {
        self.gate.begin_turn(source, shard);
        let covered = self.held.partition_point(|(turn, _)| self.gate.covers_turn(*turn));
        let held = self.held.iter_mut().map(|(_, input)| input);
        for (index, input) in held.chain(inputs.iter_mut()).enumerate() {
            if !admits_input(&mut self.gate, input, index < covered, source, shard) {
                break;
            }
        }
        if !self.gate.is_waiting() {
            inputs.splice(..0, std::mem::take(&mut self.held).into_iter().map(|(_, input)| input));
            return true;
        }
        // Statistics remove nothing, and an operator needs them during a network partition.
        inputs.retain(|input| !matches!(input, ShardInput::Wake));
        let turn = self.gate.turn();
        let waiting = inputs.extract_if(.., |it| {
            !matches!(it, ShardInput::Query(Query::Survey(..) | Query::Look(..) | Query::StorageBytes(..)))
        });
        self.held.extend(waiting.map(|input| (turn, input)));
        if self.gate.is_closed() {
            return false;
        }
        inputs.splice(..0, self.held.drain(..covered).map(|(_, input)| input));
        true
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

/// Whether an input lets the later ones be examined. An input without ops waits only if the gate already does.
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
        _ => true,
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
    use queue::{Dispatch, QueueLimits, Rate, Settings};
    use topology::ConnectionId;

    use super::*;
    use crate::connections::{Disk, ShardConnections};
    use crate::test_support::{CONNECTION, FakeNode, QUEUE, batch, consume, publish};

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
            if self.held.admit(&mut inputs, &&self.node, &mut self.shard) {
                for input in inputs {
                    let ShardInput::Client(ClientInput::Batch(batch)) = input else { panic!("not a batch") };
                    self.shard.apply(batch, &mut connections, &mut effects);
                }
                self.shard.deliver(&mut connections, &mut effects);
            }
            self.shard.queue(QUEUE).map(|queue| queue.counts().ready)
        }

        fn turn_with_expired_lease(&mut self, now_ms: u64) -> Option<u64> {
            self.node.grant_expired_lease();
            self.turn(now_ms, Vec::new())
        }
    }

    #[test]
    fn each_expired_lease_admits_the_inputs_that_precede_its_request() {
        let mut it = Fixture::new(QueueLimits { max_length: Some(10), ..QueueLimits::default() });
        assert_eq!(it.turn(1100, vec![publish(2)]), Some(1));
        assert_eq!(it.turn(1200, vec![publish(3)]), Some(1));
        assert_eq!(it.turn_with_expired_lease(1300), Some(2));
        assert_eq!(it.turn(1400, vec![publish(4)]), Some(2));
        assert_eq!(it.turn_with_expired_lease(1500), Some(3));
        assert_eq!(it.turn_with_expired_lease(1600), Some(4));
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
