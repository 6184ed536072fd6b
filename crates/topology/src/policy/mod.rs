//! Policies: what an operator says about queues and exchanges by patterns of their names.
//!
//! A [`Policy`] is a runtime parameter of component `policy` or `operator_policy`. Of those that match a queue or exchange one counts, the one
//! with the highest priority (RabbitMQ's guides "Parameters and Policies" and "Operator Policies"). An operator's policy is merged into
//! it, and the result into the arguments: the lower of two numbers counts; of other values the operator's before the
//! policy's, and the argument before both (`merge` has the exceptions). Which keys there are and what values they take is in `keys`.

mod keys;
mod merge;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use serde_json::{Map, Number, Value};

use crate::QueueKind;
use crate::auth::Pattern;

use self::keys::unsupported_key;
pub(crate) use self::keys::{PolicyKey, Rule, operators, users};
pub use self::keys::{saturating_integer, term};
pub(crate) use self::merge::Merge;

/// The component of policies among the runtime parameters.
pub const POLICY: &str = "policy";
/// The component of operator policies.
pub const OPERATOR_POLICY: &str = "operator_policy";

/// The field of exported definitions that lists the virtual hosts whose queues skip policies with unsupported keys.
pub const SKIPPING_VHOSTS_FIELD: &str = "warrenmq_skip_unsupported_policies";

/// Whether the queue type of this name supports all keys of a definition.
#[must_use]
pub fn is_supported_by(queue_type: &str, definition: &Value) -> bool {
    let known = QueueKind::from_name(queue_type.as_bytes()).zip(definition.as_object());
    known.is_none_or(|(kind, definition)| unsupported_key(kind, definition).is_none())
}

/// Whose policy it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Author {
    /// A user with the tag `policymaker` or above.
    User,
    /// The operator, who sets bounds.
    Operator,
}

/// What a policy applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplyTo {
    /// All queues and exchanges.
    All,
    /// All queues.
    Queues,
    /// Queues of one type.
    QueuesOf(QueueKind),
    /// All exchanges.
    Exchanges,
}

impl ApplyTo {
    /// The word for it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::Queues => "queues",
            Self::QueuesOf(QueueKind::Classic) => "classic_queues",
            Self::QueuesOf(QueueKind::Quorum) => "quorum_queues",
            Self::QueuesOf(QueueKind::Stream) => "streams",
            Self::Exchanges => "exchanges",
        }
    }

    fn from_word(word: &str) -> Option<Self> {
        let kinds = [QueueKind::Classic, QueueKind::Quorum, QueueKind::Stream].map(Self::QueuesOf);
        [Self::All, Self::Queues, Self::Exchanges].into_iter().chain(kinds).find(|apply_to| apply_to.as_str() == word)
    }

    fn covers(self, target: Target) -> bool {
        match (self, target) {
            (Self::All, _) | (Self::Queues, Target::Queue(_)) | (Self::Exchanges, Target::Exchange) => true,
            (Self::QueuesOf(wanted), Target::Queue(kind)) => wanted == kind,
            _ => false,
        }
    }
}

/// What a policy is looked for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target {
    Queue(QueueKind),
    Exchange,
}

/// A policy.
#[derive(Clone, Debug)]
pub struct Policy {
    name: Box<str>,
    pattern: Pattern,
    /// Every name that the pattern matches starts with this text.
    prefix: Box<str>,
    apply_to: ApplyTo,
    priority: Number,
    definition: Map<String, Value>,
}

impl Policy {
    /// Reads a policy from the value of its parameter.
    ///
    /// # Errors
    /// What is wrong, in RabbitMQ's words.
    pub fn from_value(name: &str, value: &Value, author: Author) -> Result<Self, String> {
        let Value::Object(fields) = value else { return Err("policy is not an object".to_owned()) };
        if let Some(unknown) = fields.keys().find(|key| !FIELDS.contains(&key.as_str())) {
            return Err(format!("Unrecognised terms [{unknown}] in policy"));
        }
        let pattern = match fields.get("pattern") {
            Some(Value::String(pattern)) => pattern,
            Some(other) => return Err(format!("pattern should be a binary but was {}", keys::term(other))),
            None => return Err("Key \"pattern\" not found in policy".to_owned()),
        };
        let pattern = Pattern::of_policy(pattern)
            .map_err(|error| format!("pattern should be regular expression but is invalid: {error}"))?;
        let apply_to = match fields.get("apply-to") {
            None => ApplyTo::All,
            Some(Value::String(word)) => ApplyTo::from_word(word).ok_or_else(|| {
                format!(
                    "apply-to '{word}' unrecognised; should be one of: 'queues', 'classic_queues',  \
                     'quorum_queues', 'streams', 'exchanges', or 'all'"
                )
            })?,
            Some(other) => return Err(format!("apply-to should be binary, actually was {}", keys::term(other))),
        };
        let priority = match fields.get("priority") {
            None => Number::from(0),
            Some(Value::Number(number)) => number.clone(),
            Some(other) => return Err(format!("priority should be a number, actually was {}", keys::term(other))),
        };
        let definition = match fields.get("definition") {
            Some(Value::Object(definition)) => definition.clone(),
            _ => return Err("no policy provided".to_owned()),
        };
        keys::check(&definition, author)?;
        Ok(Self { name: name.into(), prefix: pattern.literal_prefix().into(), pattern, apply_to, priority, definition })
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The regular expression on names.
    #[must_use]
    pub fn pattern(&self) -> &str {
        self.pattern.as_str()
    }

    /// What it applies to.
    #[must_use]
    pub fn apply_to(&self) -> ApplyTo {
        self.apply_to
    }

    /// Of several that match the highest counts.
    #[must_use]
    pub fn priority(&self) -> Number {
        self.priority.clone()
    }

    /// Keys and values.
    #[must_use]
    pub fn definition(&self) -> &Map<String, Value> {
        &self.definition
    }

    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Whether its pattern and its `apply-to` cover a queue. Another policy can have a higher priority.
    #[must_use]
    pub fn matches_queue(&self, queue: &crate::QueueRecord) -> bool {
        self.matches(Target::Queue(queue.kind), &queue.name)
    }

    pub(crate) fn matches(&self, target: Target, name: &str) -> bool {
        crate::work::examine();
        self.apply_to.covers(target) && self.pattern.matches(name)
    }

    /// A key that the target's queue type does not support.
    pub(crate) fn unsupported_key(&self, target: Target) -> Option<&'static str> {
        match target {
            Target::Queue(kind) if self.apply_to.covers(target) => unsupported_key(kind, &self.definition),
            _ => None,
        }
    }

    /// A key for which the classic or quorum queues that the policy covers would skip it.
    #[must_use]
    pub fn skipped_key(&self) -> Option<&'static str> {
        [crate::QueueKind::Classic, crate::QueueKind::Quorum]
            .into_iter()
            .find_map(|kind| self.unsupported_key(Target::Queue(kind)))
    }

    /// The field or key whose value releases before relaxed validation reject.
    #[must_use]
    pub fn relaxed_setting(&self) -> Option<&str> {
        let field = [("pattern", self.pattern.is_translated()), ("priority", !self.priority.is_i64())];
        let field = field.into_iter().find_map(|(name, is_relaxed)| is_relaxed.then_some(name));
        field.or_else(|| crate::relaxed_values::relaxed_key(&self.definition))
    }

    /// Whether all keys belong to a removed feature.
    pub(crate) fn has_no_effect(&self) -> bool {
        self.definition.keys().all(|key| keys::is_void(key))
    }

    fn rank(&self) -> Rank {
        let number = self.priority.as_f64().unwrap_or_default();
        let whole = self.priority.as_i128().unwrap_or(number.floor() as i128);
        // The bit patterns of non-negative floats have the order of their values.
        let priority = Reverse((whole, (number - number.floor()).to_bits()));
        Rank { priority, has_no_effect: self.has_no_effect(), name: self.name.clone() }
    }
}

const FIELDS: [&str; 4] = ["pattern", "apply-to", "priority", "definition"];

/// Of the policies that match a name, the one with the lowest rank applies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// The whole part, and the bits of the fraction.
    priority: Reverse<(i128, u64)>,
    /// A policy for mirrored queues, for example, must not hide another one of the same priority.
    has_no_effect: bool,
    /// Breaks ties, so that all nodes choose the same policy.
    name: Box<str>,
}

/// The policies of one author in a virtual host.
///
/// Invariants: both maps hold the same policies; no prefix has an empty map.
#[derive(Clone, Debug, Default)]
pub(crate) struct Policies {
    by_name: HashMap<Box<str>, Arc<Policy>>,
    by_prefix: HashMap<Box<str>, BTreeMap<Rank, Arc<Policy>>>,
}

impl Policies {
    /// Adds a policy, and returns the one of the same name that it replaces.
    pub(crate) fn put(&mut self, policy: impl Into<Arc<Policy>>) -> Option<Arc<Policy>> {
        let policy = policy.into();
        let replaced = self.remove(&policy.name);
        self.by_prefix.entry(policy.prefix.clone()).or_default().insert(policy.rank(), Arc::clone(&policy));
        self.by_name.insert(policy.name.clone(), policy);
        replaced
    }

    pub(crate) fn remove(&mut self, name: &str) -> Option<Arc<Policy>> {
        let policy = self.by_name.remove(name)?;
        let ranked = self.by_prefix.get_mut(&policy.prefix).expect("every policy is indexed by its prefix");
        ranked.remove(&policy.rank());
        if ranked.is_empty() {
            self.by_prefix.remove(&policy.prefix);
        }
        Some(policy)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Policy>> {
        self.by_name.values()
    }

    /// Returns the matching policy with the highest priority, whatever its keys are.
    pub(crate) fn find(&self, target: Target, name: &str) -> Option<&Arc<Policy>> {
        self.select(target, name, false)
    }

    /// Returns the policy that applies to a name. Only the patterns whose prefix the name has are tried.
    pub(crate) fn select(&self, target: Target, name: &str, skips_unsupported: bool) -> Option<&Arc<Policy>> {
        let applies = |policy: &Policy| {
            policy.matches(target, name) && !(skips_unsupported && policy.unsupported_key(target).is_some())
        };
        if self.by_prefix.is_empty() {
            return None;
        }
        (0..=name.len())
            .filter_map(|length| self.by_prefix.get(name.get(..length)?))
            .filter_map(|ranked| ranked.iter().find(|(_, policy)| applies(policy)))
            .min_by_key(|&(rank, _)| rank)
            .map(|(_, policy)| policy)
    }
}

/// The policies that count for a queue or exchange.
#[derive(Clone, Debug, Default)]
pub struct Applied {
    /// That of the users.
    pub policy: Option<Arc<Policy>>,
    /// That of the operator.
    pub operator: Option<Arc<Policy>>,
}

impl Applied {
    /// Whether the same policies count in the same version.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        let same = |a: &Option<Arc<Policy>>, b: &Option<Arc<Policy>>| match (a, b) {
            (None, None) => true,
            (Some(a), Some(b)) => Arc::ptr_eq(a, b),
            _ => false,
        };
        same(&self.policy, &other.policy) && same(&self.operator, &other.operator)
    }

    /// Keys and values of both, merged: what is shown as the effective definition.
    #[must_use]
    pub fn definition(&self) -> Map<String, Value> {
        let mut merged = self.policy.as_ref().map(|policy| policy.definition.clone()).unwrap_or_default();
        for (key, bound) in self.operator.iter().flat_map(|policy| &policy.definition) {
            let value = match merged.get(key) {
                Some(value) => keys::find(key).map_or(Merge::Lower, |key| key.merge).bounded(value, bound),
                None => bound.clone(),
            };
            merged.insert(key.clone(), value);
        }
        merged
    }
}

#[cfg(test)]
mod tests;
