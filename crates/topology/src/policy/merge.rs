//! Which value counts when an argument, a policy and an operator policy name different ones.

use serde_json::Value;

use super::saturating_integer;
use crate::queue_settings::Given;

/// How the values of a key and of the argument of its name count beside each other. An operator policy is first merged into the policy of
/// users, and the result into the argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Merge {
    /// The lowest number.
    Lower,
    /// The lowest number, where -1 is no limit.
    LowerLimit,
    /// The lowest rate.
    LowerRate,
    /// Of the two policies the higher number, and of that and the argument the lower.
    HigherOfPolicies,
    /// The argument, or else the operator's value, or else the policy's.
    ArgumentFirst,
    /// The operator's value, or else the policy's, or else the argument.
    PolicyFirst,
}

impl Merge {
    /// What counts of an argument and the policies.
    pub(crate) fn with_argument<'a>(self, own: Option<Given<'a>>, policy: Option<Given<'a>>) -> Option<Given<'a>> {
        match (self, own, policy) {
            (Self::ArgumentFirst, ..) => own.or(policy),
            (Self::PolicyFirst, ..) => policy.or(own),
            (Self::LowerRate, ..) => own.into_iter().chain(policy).max_by_key(|rate| interval_ns(*rate)),
            // What is no number limits nothing.
            (Self::LowerLimit, Some(own), Some(policy)) => {
                let limit = |value: Given<'_>| value.number().unwrap_or(-1);
                Some(Given::Number(lower_limit(limit(own), limit(policy))))
            }
            (Self::LowerLimit, ..) => own.or(policy),
            (Self::Lower | Self::HigherOfPolicies, ..) => {
                let numbers = [own, policy].into_iter().flatten().filter_map(Given::number);
                numbers.filter(|&number| number >= 0).min().map(Given::Number)
            }
        }
    }

    /// An operator's bound on a policy's value. What is no number is the operator's to say.
    pub(super) fn bounded(self, value: &Value, bound: &Value) -> Value {
        match (saturating_integer(value), saturating_integer(bound)) {
            (Some(number), Some(limit)) => match self {
                Self::LowerLimit => lower_limit(number, limit),
                Self::HigherOfPolicies => number.max(limit),
                Self::Lower | Self::LowerRate | Self::ArgumentFirst | Self::PolicyFirst => number.min(limit),
            }
            .into(),
            _ if self == Self::LowerRate && interval_ns(value.into()) > interval_ns(bound.into()) => value.clone(),
            _ => bound.clone(),
        }
    }
}

fn interval_ns(rate: Given<'_>) -> Option<u64> {
    crate::dispatch::rate(rate).map(queue::Rate::interval_ns)
}

/// A negative limit means unlimited, so any other limit is lower.
fn lower_limit(one: i64, other: i64) -> i64 {
    match (one < 0, other < 0) {
        (true, _) => other,
        (_, true) => one,
        _ => one.min(other),
    }
}
