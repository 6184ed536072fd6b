//! Applies a policy change to the existing queues and exchanges of a virtual host.
//!
//! Only the names that the previous or the new pattern matches are affected. They are found by the pattern's literal prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use super::{Exchange, QueueKind, QueueRecord, QueueSettings, Topology};
use crate::policy::{Applied, Author, Policies, Policy, Target};

/// The names of all queues or of all exchanges, in order.
#[derive(Debug, Default)]
pub(super) struct SortedNames(BTreeSet<Arc<str>>);

impl SortedNames {
    pub(super) fn insert(&mut self, name: &Arc<str>) {
        self.0.insert(Arc::clone(name));
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.0.remove(name);
    }

    fn starting_with<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<str>> {
        let following = self.0.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        following.take_while(move |name| name.starts_with(prefix))
    }
}

/// The effect of a policy change, a pause or an update on existing queues.
#[derive(Debug, Default)]
pub struct PolicyChange {
    /// The new records of the changed queues, oldest queue first.
    pub queues: Vec<Arc<QueueRecord>>,
    /// At least one of these queues has another consumer timeout.
    pub changes_consumer_timeouts: bool,
}

/// A policy that matches a queue with the highest priority, and has a key that the queue's type does not support.
#[derive(Clone, Copy, Debug)]
pub struct TypeConflict<'a> {
    /// The policy.
    pub policy: &'a Policy,
    /// Whether it is a policy or an operator policy.
    pub author: Author,
    /// The unsupported key.
    pub key: &'static str,
    /// The queue.
    pub queue: &'a QueueRecord,
}

impl Topology {
    /// Whether a queue skips each policy with a key that its type does not support, as on RabbitMQ.
    ///
    /// Earlier releases applied such a policy. Changing the rule can remove a dead letter exchange or enable another policy's TTL, so a
    /// virtual host keeps the earlier rule until [`Self::can_skip_unsupported_policies`] allows the change.
    #[must_use]
    pub fn skips_unsupported_policies(&self) -> bool {
        self.skips_unsupported_policies
    }

    /// Whether both rules select the same policies for all existing queues, and the same user policy for every future classic or quorum
    /// queue.
    #[must_use]
    pub fn can_skip_unsupported_policies(&self) -> bool {
        self.policies.iter().all(|policy| policy.skipped_key().is_none()) && self.type_conflicts().next().is_none()
    }

    /// Selects the rule, and applies it to the existing queues.
    pub fn set_skips_unsupported_policies(&mut self, skips: bool) -> PolicyChange {
        self.skips_unsupported_policies = skips;
        let all: Vec<_> = self.policies.iter().chain(self.operator_policies.iter()).cloned().collect();
        self.reapply_policies(&all)
    }

    /// The policies and queues for which the two rules differ, oldest queue first.
    pub fn type_conflicts(&self) -> impl Iterator<Item = TypeConflict<'_>> {
        let authors = [(Author::User, &self.policies), (Author::Operator, &self.operator_policies)];
        self.queues().flat_map(move |queue| {
            authors.into_iter().filter_map(move |(author, policies)| {
                let target = Target::Queue(queue.kind);
                let policy = policies.find(target, &queue.name)?;
                // A policy without an effect matters only if it hides another one.
                if policy.has_no_effect() && policies.select(target, &queue.name, true).is_none() {
                    return None;
                }
                Some(TypeConflict { policy, author, key: policy.unsupported_key(target)?, queue })
            })
        })
    }

    /// Adds a policy, or replaces the one of the same name.
    pub fn set_policy(&mut self, author: Author, policy: Policy) -> PolicyChange {
        let policy = Arc::new(policy);
        let replaced = self.policies_of(author).put(Arc::clone(&policy));
        self.reapply_policies(&Vec::from_iter(replaced.into_iter().chain([policy])))
    }

    /// Removes the policy of this name, if it exists.
    pub fn clear_policy(&mut self, author: Author, name: &str) -> PolicyChange {
        let removed = self.policies_of(author).remove(name);
        self.reapply_policies(removed.as_slice())
    }

    /// A new topology with the same policies, on which changes of policies can be tried.
    #[must_use]
    pub fn only_policies(&self) -> Self {
        let (policies, operator_policies) = (self.policies.clone(), self.operator_policies.clone());
        Self {
            policies,
            operator_policies,
            skips_unsupported_policies: self.skips_unsupported_policies,
            ..Self::new(&self.vhost)
        }
    }

    /// The settings that a queue would have under the current policies.
    #[must_use]
    pub fn settings_for(&self, kind: QueueKind, name: &str, arguments: &amqp::FieldTable) -> QueueSettings {
        QueueSettings::new(kind, name, arguments, &self.policies_for_queue(kind, name).definition())
    }

    /// The alternate exchange that an exchange would have under the current policies.
    #[must_use]
    pub fn alternate_for(&self, name: &str, arguments: &amqp::FieldTable) -> Option<Box<str>> {
        crate::exchange::alternate(arguments, &self.policies_for_exchange(name))
    }

    /// The policy of this name.
    #[must_use]
    pub fn find_policy(&self, author: Author, name: &str) -> Option<&Policy> {
        let policies = if author == Author::User { &self.policies } else { &self.operator_policies };
        policies.iter().find(|policy| policy.name() == name).map(Arc::as_ref)
    }

    /// The queues that a policy matches, whatever its priority is.
    pub fn queues_matching<'a>(&'a self, policy: &'a Policy) -> impl Iterator<Item = &'a Arc<QueueRecord>> {
        let records = self.queues.names.starting_with(policy.prefix()).filter_map(|name| self.queues.find(name));
        records.filter(|record| policy.matches_queue(record))
    }

    /// The exchanges that a policy matches, whatever its priority is.
    pub fn exchanges_matching<'a>(&'a self, policy: &'a Policy) -> impl Iterator<Item = &'a Exchange> {
        let names = self.exchanges.names.starting_with(policy.prefix());
        names.filter(|name| policy.matches(Target::Exchange, name)).filter_map(|name| self.find_exchange(name))
    }

    fn policies_of(&mut self, author: Author) -> &mut Policies {
        match author {
            Author::User => &mut self.policies,
            Author::Operator => &mut self.operator_policies,
        }
    }

    /// The policies that a queue of this type and name would have.
    #[must_use]
    pub fn policies_for_queue(&self, kind: QueueKind, name: &str) -> Applied {
        let (target, skips) = (Target::Queue(kind), self.skips_unsupported_policies);
        Applied {
            policy: self.policies.select(target, name, skips).cloned(),
            operator: self.operator_policies.select(target, name, skips).cloned(),
        }
    }

    /// The policy that an exchange of this name would have. Operator policies do not apply to exchanges.
    #[must_use]
    pub fn policies_for_exchange(&self, name: &str) -> Applied {
        Applied { policy: self.policies.find(Target::Exchange, name).cloned(), operator: None }
    }

    /// Updates the queues and exchanges that match one of the added or removed policies.
    fn reapply_policies(&mut self, changed: &[Arc<Policy>]) -> PolicyChange {
        let (mut queues, mut exchanges) = (BTreeMap::new(), BTreeSet::new());
        for policy in changed {
            queues.extend(self.queues_matching(policy).map(|record| (record.id, Arc::clone(record))));
            exchanges.extend(self.exchanges_matching(policy).filter_map(|it| self.exchanges.find(&it.name)));
        }
        let mut change = PolicyChange::default();
        for record in queues.into_values() {
            let policies = self.policies_for_queue(record.kind, &record.name);
            if !policies.is_same(&record.policies) {
                let settings = QueueSettings::new(record.kind, &record.name, &record.arguments, &policies.definition());
                change.changes_consumer_timeouts |= settings.consumer_timeout_ms != record.settings.consumer_timeout_ms;
                // The queues of one policy mostly have equal settings.
                let previous = change.queues.last().map(|it| &it.settings).filter(|other| ***other == settings);
                let settings = previous.cloned().unwrap_or_else(|| Arc::new(settings));
                let record = Arc::new(QueueRecord { policies, ..record.with_settings(settings) });
                self.queues.replace(&record);
                change.queues.push(record);
            }
        }
        let mut is_rerouted = false;
        for id in exchanges {
            let policies = self.policies_for_exchange(&self.exchanges.get(id).name);
            is_rerouted |= self.exchanges.get_mut(id).set_policies(policies);
        }
        if is_rerouted || !change.queues.is_empty() {
            self.changed();
        }
        change
    }
}
