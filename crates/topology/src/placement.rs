//! The queue arguments and policy keys that affect where queues are led and replicated.

use amqp::FieldTable;

use crate::queue_settings::Given;
use crate::{QueueKind, Topology};

/// How the leader of a new durable queue is chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LeaderLocator {
    /// The node that the declaring client is connected to.
    #[default]
    ClientLocal,
    /// The node that leads the fewest queues.
    Balanced,
}

impl LeaderLocator {
    /// Parses a locator. RabbitMQ's deprecated names are aliases of `balanced`.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "client-local" => Some(Self::ClientLocal),
            "balanced" | "random" | "least-leaders" | "min-masters" => Some(Self::Balanced),
            _ => None,
        }
    }
}

/// Where a queue names its placement tag. A source that needs more privileges sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TagSource {
    /// The queue's operator policy.
    OperatorPolicy,
    /// The queue's policy.
    Policy,
    /// An argument of the queue's declaration.
    Argument,
}

impl Topology {
    /// The locator for a new queue, if a policy or an argument sets one. A policy overrides the argument, as in RabbitMQ.
    #[must_use]
    pub fn leader_locator(&self, name: &str, arguments: &FieldTable) -> Option<LeaderLocator> {
        let kind = QueueKind::of(arguments).unwrap_or(QueueKind::Classic);
        let policy = self.policies_for_queue(kind, name).definition();
        ["x-queue-leader-locator", "x-queue-master-locator"].into_iter().find_map(|argument| {
            let of_policy = policy.get(argument.trim_start_matches("x-")).map(Given::from);
            LeaderLocator::from_name(of_policy.or_else(|| arguments.inner().get(argument).map(Given::from))?.text()?)
        })
    }

    /// The node tags that durable queues name in `member-placement-tag` or `x-member-placement-tag`, with repetitions.
    pub fn member_placement_tags(&self) -> impl Iterator<Item = (TagSource, &str)> {
        self.queues().filter(|queue| queue.durable).filter_map(|queue| {
            let policies =
                [(TagSource::OperatorPolicy, &queue.policies.operator), (TagSource::Policy, &queue.policies.policy)];
            let of_policy = policies.into_iter().find_map(|(source, policy)| {
                Some((source, Given::from(policy.as_ref()?.definition().get("member-placement-tag")?)))
            });
            let argument = || queue.arguments.inner().get("x-member-placement-tag").map(Given::from);
            let (source, tag) = of_policy.or_else(|| Some((TagSource::Argument, argument()?)))?;
            Some((source, tag.text()?))
        })
    }
}
