//! The shape of one run's workload, chosen by its seed.
//!
//! Each seed disables a random part of the operations and queue arguments (swarm testing). A run with every operation
//! enabled would rarely detect a lost message, because a purge or a closed socket could explain almost any loss.

use super::topology::QueueType;
use super::transport::Framing;
use super::{FaultSelection, Options};
use crate::random::Random;

/// One step of the workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Publish,
    Reply,
    Settle,
    Get,
    Consume,
    ConsumeReplies,
    Cancel,
    Qos,
    Recover,
    EndTransaction,
    NewQueue,
    Declare,
    Bind,
    Unbind,
    Purge,
    Delete,
    OpenChannel,
    CloseChannel,
    CloseConnection,
    CloseSocket,
    /// A random operation of an AMQP 1.0 client.
    Amqp10,
}

/// Each action with its base weight and the percentage of runs that use it.
const ACTIONS: [(Action, u64, u64); 21] = [
    (Action::Publish, 60, 100),
    (Action::Reply, 6, 100),
    (Action::Settle, 30, 100),
    (Action::Get, 14, 70),
    (Action::Consume, 8, 80),
    (Action::ConsumeReplies, 3, 40),
    (Action::Cancel, 4, 60),
    (Action::Qos, 2, 50),
    (Action::Recover, 1, 40),
    (Action::EndTransaction, 14, 100),
    (Action::NewQueue, 5, 100),
    (Action::Declare, 5, 70),
    (Action::Bind, 5, 60),
    (Action::Unbind, 2, 50),
    (Action::Purge, 1, 35),
    (Action::Delete, 1, 35),
    (Action::OpenChannel, 6, 100),
    (Action::CloseChannel, 5, 80),
    (Action::CloseConnection, 1, 50),
    (Action::CloseSocket, 1, 50),
    (Action::Amqp10, 60, 50),
];

/// The parameters of a workload. Fields without a unit are percentages.
#[derive(Debug)]
pub(super) struct Profile {
    weights: Vec<(Action, u64)>,
    /// The number of actions.
    pub(super) steps: u64,
    /// The number of AMQP 0-9-1 connections.
    pub(super) connections: usize,
    /// The number of queues that the clients use at the same time.
    pub(super) active_queues: usize,
    /// The number of outstanding replies at which the workload waits.
    pub(super) pipeline: usize,
    /// The largest number of actions between two writes.
    pub(super) burst: u64,
    pub(super) framing: Framing,
    pub(super) queue_types: &'static [QueueType],
    /// The chance of each optional queue argument.
    pub(super) arguments: u64,
    pub(super) exclusive: u64,
    pub(super) transactions: u64,
    pub(super) no_ack: u64,
    pub(super) no_wait: u64,
    pub(super) requeue: u64,
    /// The chance of each optional message property.
    pub(super) properties: u64,
    pub(super) large_bodies: u64,
    /// The chance that other clients use a queue at the moment at which it is created or loses a consumer.
    pub(super) races: u64,
    /// Whether a node is restarted during the run.
    pub(super) restart: bool,
    /// See [`Options::faults`].
    pub(super) faults: Option<FaultSelection>,
    /// See [`Options::small_log`].
    pub(super) small_log: bool,
    /// See [`Options::partial`].
    pub(super) partial: bool,
    /// See [`Options::standby`].
    pub(super) standby: bool,
    /// See [`Options::rabbitmq`].
    pub(super) rabbitmq: bool,
}

impl Profile {
    pub(super) fn random(random: &mut Random, options: Options) -> Profile {
        use QueueType::{Classic, Quorum, Stream};
        let weights = ACTIONS.map(|(action, weight, runs)| {
            (action, if random.percent(runs) { weight * random.one_of(&[1, 1, 3]) } else { 0 })
        });
        let queue_types: [&[QueueType]; 4] =
            [&[Classic], &[Classic, Quorum], &[Classic, Classic, Quorum, Stream], &[Quorum, Stream]];
        Profile {
            weights: weights.into(),
            steps: 300 + random.below(700),
            connections: 2 + random.below(5) as usize,
            active_queues: *random.one_of(&[1, 1, 2, 4]),
            pipeline: *random.one_of(&[2, 8, 30, 100]),
            burst: *random.one_of(&[1, 4, 12]),
            framing: Framing {
                interleave: *random.one_of(if options.whole_messages { &[0; 3] } else { &[0, 10, 70] }),
                split: *random.one_of(&[0, 10, 60]),
            },
            queue_types: queue_types[random.below(queue_types.len() as u64) as usize],
            arguments: *random.one_of(&[0, 15, 35]),
            exclusive: *random.one_of(&[0, 10, 40]),
            transactions: *random.one_of(&[0, 15, 50]),
            no_ack: *random.one_of(&[0, 20, 80]),
            no_wait: *random.one_of(&[0, 10, 40]),
            requeue: *random.one_of(&[5, 25, 60]),
            properties: *random.one_of(&[0, 15, 50]),
            large_bodies: *random.one_of(&[0, 2, 10]),
            races: *random.one_of(&[0, 50, 100]),
            restart: random.percent(20),
            faults: options.faults,
            small_log: options.small_log,
            partial: options.partial,
            standby: options.standby,
            rabbitmq: options.rabbitmq,
        }
    }

    /// Whether the run uses an action at all.
    pub(super) fn uses(&self, action: Action) -> bool {
        self.weights.iter().any(|&(other, weight)| other == action && weight > 0)
    }

    /// Whether clients may use a queue of this type while it is being created or deleted.
    pub(super) fn allows_churn(&self, kind: QueueType) -> bool {
        !self.rabbitmq || (kind == QueueType::Classic && self.transactions == 0)
    }

    /// A random action.
    pub(super) fn action(&self, random: &mut Random) -> Action {
        let mut rest = random.below(self.weights.iter().map(|(_, weight)| weight).sum());
        let chosen =
            self.weights.iter().find(|(_, weight)| rest.checked_sub(*weight).map(|less| rest = less).is_none());
        chosen.expect("a number below the sum of the weights").0
    }
}
