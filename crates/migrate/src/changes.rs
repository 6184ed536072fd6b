//! Decides which definitions are created, updated or deleted on the target, by comparing both brokers with the [`Baseline`].
//!
//! | Source | Target | Action |
//! |---|---|---|
//! | new or changed | missing or unchanged | The object is created or updated. |
//! | unchanged | changed | The target keeps its version. |
//! | unchanged | deleted | It stays deleted. A new run restores virtual hosts, exchanges and queues. |
//! | changed | changed | WarrenMQ's version wins. |
//! | deleted | present | A rollback deletes the object. Otherwise it stays. |

use std::collections::BTreeMap;

use topology::auth::Pattern;

use crate::baseline::Baseline;
use crate::binding_arguments;
use crate::definitions::{Definitions, Item, Key, Section};

/// The default user. A rollback must not bring its well-known password to RabbitMQ.
const GUEST: &str = "guest";

/// Objects with the reason why they were not migrated.
pub(crate) type Problems = BTreeMap<Key, String>;

/// Why an object deliberately differs between the brokers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Difference {
    ChangedOnTarget,
    DeletedOnTarget,
    DeletedOnSource,
    Guest,
}

/// The inputs of a comparison.
pub(crate) struct Comparison<'a> {
    pub(crate) source: &'a Definitions,
    pub(crate) target: &'a Definitions,
    pub(crate) baseline: &'a Baseline,
    pub(crate) is_rollback: bool,
    /// The comparison is the first of this run. Later deletions on the source are usually clients that are leaving it.
    pub(crate) is_first: bool,
    /// Whether a queue has messages on the source.
    pub(crate) has_messages: &'a dyn Fn(&Key) -> bool,
    /// Whether the target supports an exchange type.
    pub(crate) supports_type: &'a dyn Fn(&str) -> bool,
}

/// The result of a comparison.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Changes {
    /// Objects to delete from the target, before anything is created.
    pub(crate) delete: Definitions,
    /// Objects to create or update.
    pub(crate) put: Definitions,
    /// Objects that differ and cannot be changed.
    pub(crate) conflicts: Problems,
    pub(crate) differences: BTreeMap<Difference, Vec<Key>>,
}

enum Action {
    Put,
    Replace,
    Conflict(&'static str),
    Keep(Difference),
}

impl Comparison<'_> {
    pub(crate) fn changes(&self) -> Changes {
        let mut changes = Changes::default();
        for (key, item) in self.source.iter() {
            let existing = self.target.get(key);
            let action = match existing {
                Some(other) if other.fingerprint == item.fingerprint => continue,
                _ if self.is_guest_default(key) => Action::Keep(Difference::Guest),
                Some(other) => self.resolve_difference(key, item, other),
                None if self.stays_deleted(key) => Action::Keep(Difference::DeletedOnTarget),
                None if binding_arguments::is_inexact(key, item, self.source, self.target) => Action::Conflict(
                    "JSON cannot represent its arguments. Create the binding on the target with an AMQP client",
                ),
                None => Action::Put,
            };
            match action {
                Action::Put | Action::Replace => {
                    let replaced = existing.filter(|_| matches!(action, Action::Replace));
                    changes.delete.0.extend(replaced.map(|other| (key.clone(), other.clone())));
                    changes.put.0.insert(key.clone(), item.clone());
                }
                Action::Conflict(reason) => {
                    changes.conflicts.insert(key.clone(), reason.to_owned());
                }
                Action::Keep(difference) => changes.differences.entry(difference).or_default().push(key.clone()),
            }
        }
        self.add_deletions(&mut changes);
        changes
    }

    fn add_deletions(&self, changes: &mut Changes) {
        // The keys are sorted, so exchanges and queues are decided before their bindings.
        for (key, item) in self.target.iter() {
            let is_deleted = !self.source.contains(key) && self.baseline.contains(key);
            let is_rebound =
                self.source.contains(key) && key.ends().iter().flatten().any(|end| changes.delete.contains(end));
            if is_rebound || (is_deleted && self.is_rollback && self.is_first && !self.expires_by_itself(key)) {
                changes.delete.0.insert(key.clone(), item.clone());
            } else if is_deleted && !self.expires_by_itself(key) {
                changes.differences.entry(Difference::DeletedOnSource).or_default().push(key.clone());
            }
        }
    }

    /// An auto-delete object disappears from the source when its clients leave. That says nothing about the target's copy.
    fn expires_by_itself(&self, key: &Key) -> bool {
        let is_auto_delete =
            |key: &Key| !self.source.contains(key) && self.target.get(key).is_some_and(|it| it.flag("auto_delete"));
        is_auto_delete(key) || key.ends().iter().flatten().any(is_auto_delete)
    }

    /// Whether a rollback would create `guest`, or give it a password or permissions that WarrenMQ had from the start.
    fn is_guest_default(&self, key: &Key) -> bool {
        let is_in_new_vhost =
            || key.vhost().is_some_and(|vhost| !self.target.contains(&Key::new(Section::Vhosts, &[vhost])));
        self.is_rollback
            && key.user() == Some(GUEST)
            && (!self.target.contains(&Key::new(Section::Users, &[GUEST]))
                || !(self.baseline.contains(key) || is_in_new_vhost()))
    }

    /// Whether an object is missing from the target because an operator or a client deleted it there.
    fn stays_deleted(&self, key: &Key) -> bool {
        let mut missing_owners = key.owners().filter(|owner| !self.target.contains(owner)).peekable();
        if missing_owners.peek().is_some() {
            // The object returns with its owners.
            return missing_owners.any(|owner| self.source.contains(&owner) && self.stays_deleted(&owner));
        }
        let is_restored = match key.section {
            Section::Vhosts | Section::Exchanges => self.is_first,
            Section::Queues => self.is_first || (self.has_messages)(key),
            // RabbitMQ 4.3 deletes topic permissions with their exchange.
            Section::TopicPermissions if self.is_rollback => key
                .restricts()
                .is_some_and(|[_, exchange]| !exchange.is_system_exchange() && !self.target.contains(&exchange)),
            _ => false,
        };
        !is_restored && self.baseline.contains(key)
    }

    fn resolve_difference(&self, key: &Key, item: &Item, other: &Item) -> Action {
        let is_known = self.baseline.contains(key);
        let is_target_unchanged = self.baseline.matches(key, other);
        if self.baseline.matches(key, item) {
            return Action::Keep(Difference::ChangedOnTarget);
        }
        match key.section {
            Section::Exchanges | Section::Queues if is_target_unchanged && self.is_rollback && self.is_first => {
                Action::Replace
            }
            // The operator has declared it in advance, for example as a quorum queue or with a supported type.
            Section::Queues if !is_known => Action::Keep(Difference::ChangedOnTarget),
            Section::Exchanges if !(self.supports_type)(item.text("type")) => Action::Keep(Difference::ChangedOnTarget),
            Section::Exchanges | Section::Queues => Action::Conflict(
                "the target has it with another type or other arguments. Delete it there and run the command again",
            ),
            // WarrenMQ refused the original and stored a substitute, which must not overwrite the original.
            Section::TopicPermissions if self.is_rollback && !is_known && denies_all_topics(item) => {
                Action::Keep(Difference::ChangedOnTarget)
            }
            _ if is_known && !is_target_unchanged && !self.is_rollback => Action::Keep(Difference::ChangedOnTarget),
            _ => Action::Put,
        }
    }
}

fn denies_all_topics(permission: &Item) -> bool {
    ["write", "read"].iter().all(|field| permission.text(field) == Pattern::NOTHING)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The deletions and the writes, given the document that both brokers once had.
    fn compare(common: &Value, source: &Value, target: &Value, is_rollback: bool) -> [Vec<String>; 2] {
        let [common, source, target] = [common, source, target].map(Definitions::read);
        let mut baseline = Baseline::default();
        baseline.update([&common, &common]);
        let (source, target, baseline) = (&source, &target, &baseline);
        let (has_messages, supports_type) = (&|_: &Key| false, &|_: &str| true);
        let changes =
            Comparison { source, target, baseline, is_rollback, is_first: true, has_messages, supports_type }.changes();
        [changes.delete, changes.put].map(|all| all.iter().map(|(key, _)| key.to_string()).collect())
    }

    fn users(users: &[(&str, &str)]) -> Value {
        json!({"users": users.iter().map(|(name, hash)| json!({"name": name, "password_hash": hash})).collect::<Vec<_>>()})
    }

    #[test]
    fn a_rollback_applies_only_what_changed_on_the_source() {
        let common = users(&[("changed", "1"), ("deleted", "1"), ("changed there", "1"), ("deleted there", "1")]);
        let source =
            users(&[("changed", "2"), ("new", "1"), ("changed there", "1"), ("deleted there", "1"), ("guest", "1")]);
        let target = users(&[("changed", "1"), ("deleted", "1"), ("changed there", "2"), ("new there", "1")]);
        let put = ["user 'changed'", "user 'new'"];
        assert_eq!(compare(&common, &source, &target, true), [&["user 'deleted'"][..], &put]);
        assert!(compare(&common, &source, &target, false)[0].is_empty(), "only a rollback deletes");
    }

    #[test]
    fn a_rollback_keeps_the_password_of_guest_unless_it_was_changed() {
        let (default, strong) = (users(&[("guest", "default")]), users(&[("guest", "strong")]));
        assert!(compare(&json!({}), &default, &strong, true)[1].is_empty());
        assert_eq!(compare(&default, &strong, &default, true)[1], ["user 'guest'"]);
    }

    #[test]
    fn a_deleted_queue_returns_with_its_bindings_but_a_deleted_binding_does_not() {
        let (vhosts, queues) = (json!([{"name": "/"}]), json!([{"vhost": "/", "name": "q"}]));
        let binding = json!({"vhost": "/", "source": "amq.topic", "destination": "q", "destination_type": "queue", "routing_key": "k"});
        let all = json!({"vhosts": vhosts, "queues": queues, "bindings": [binding]});
        let restored = ["queue 'q'", "binding of 'q' to 'amq.topic' with key 'k'"];
        assert_eq!(compare(&all, &all, &json!({"vhosts": vhosts}), false)[1], restored);
        assert!(compare(&all, &all, &json!({"vhosts": vhosts, "queues": queues}), false)[1].is_empty());
    }
}
