//! Applies a policy change to the existing queues and exchanges of a virtual host.
//!
//! Only the names that the previous or the new pattern matches are affected. They are found by the pattern's literal prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use super::{QueueKind, QueueRecord, QueueSettings, Topology};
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

/// The effect of a policy change on existing queues.
#[derive(Debug, Default)]
pub struct PolicyChange {
    /// The new records of the queues to which other policies apply now, oldest queue first.
    pub queues: Vec<Arc<QueueRecord>>,
    /// At least one of these queues has another consumer timeout.
    pub changes_consumer_timeouts: bool,
}

impl Topology {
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

    fn policies_of(&mut self, author: Author) -> &mut Policies {
        match author {
            Author::User => &mut self.policies,
            Author::Operator => &mut self.operator_policies,
        }
    }

    pub(super) fn policies_for_queue(&self, kind: QueueKind, name: &str) -> Applied {
        let target = Target::Queue(kind);
        Applied {
            policy: self.policies.find(target, name).cloned(),
            operator: self.operator_policies.find(target, name).cloned(),
        }
    }

    /// Operator policies do not apply to exchanges.
    pub(super) fn policies_for_exchange(&self, name: &str) -> Applied {
        Applied { policy: self.policies.find(Target::Exchange, name).cloned(), operator: None }
    }

    /// Updates the queues and exchanges that match one of the added or removed policies.
    fn reapply_policies(&mut self, changed: &[Arc<Policy>]) -> PolicyChange {
        let (mut queues, mut exchanges) = (BTreeMap::new(), BTreeSet::new());
        for policy in changed {
            let records = self.queues.names.starting_with(policy.prefix()).filter_map(|name| self.queues.find(name));
            let records = records.filter(|record| policy.matches(Target::Queue(record.kind), &record.name));
            queues.extend(records.map(|record| (record.id, Arc::clone(record))));
            let names = self.exchanges.names.starting_with(policy.prefix());
            let names = names.filter(|name| policy.matches(Target::Exchange, name));
            exchanges.extend(names.filter_map(|name| self.exchanges.find(name)));
        }
        let mut change = PolicyChange::default();
        for record in queues.into_values() {
            let policies = self.policies_for_queue(record.kind, &record.name);
            if !policies.is_same(&record.policies) {
                let settings = QueueSettings::new(record.kind, &record.arguments, &policies.definition());
                change.changes_consumer_timeouts |= settings.consumer_timeout_ms != record.settings.consumer_timeout_ms;
                let record = Arc::new(QueueRecord { policies, settings, ..QueueRecord::clone(&record) });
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
