//! What stands behind the question mark.

use crate::failure::Failure;
use crate::text::decoded;

/// Most samples of a series: an answer has many series.
const MAX_SAMPLES: u64 = 500;

/// Names and values in their order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query(Vec<(String, String)>);

/// The moments for which somebody wants to know what was counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Range {
    /// How far back the first one is, in milliseconds.
    pub(crate) age_ms: u64,
    /// How far they are apart, in milliseconds.
    pub(crate) step_ms: u64,
}

impl Query {
    pub(crate) fn parse(text: Option<&str>) -> Self {
        let pairs = text.unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
        let pair = |pair: &str| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            (decoded(name), decoded(value))
        };
        Self(pairs.map(pair).collect())
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_str())
    }

    /// All values of a name, which may be there several times.
    pub(crate) fn all(&self, name: &str) -> Vec<String> {
        self.0.iter().filter(|(other, _)| other == name).map(|(_, value)| value.clone()).collect()
    }

    pub(crate) fn is_true(&self, name: &str) -> bool {
        self.get(name) == Some("true")
    }

    /// The samples that are wanted: of `lengths`, `msg_rates`, `data_rates` or `node_stats`.
    ///
    /// # Errors
    /// Too many.
    pub(crate) fn range(&self, prefix: &str) -> Result<Option<Range>, Failure> {
        let number = |name: &str| self.get(&format!("{prefix}_{name}")).and_then(|value| value.parse::<i64>().ok());
        let (Some(age), Some(step)) = (number("age"), number("incr")) else { return Ok(None) };
        let in_ms = |seconds: i64| u64::try_from(seconds).ok().filter(|seconds| *seconds > 0)?.checked_mul(1000);
        match in_ms(age).zip(in_ms(step)) {
            Some((age_ms, step_ms)) if age_ms / step_ms <= MAX_SAMPLES => Ok(Some(Range { age_ms, step_ms })),
            _ => Err(Failure::bad_request(format!("Invalid range parameters: age {age}, incr {step}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_found_by_name() {
        let query = Query::parse(Some("a=1&b=x%20y+z&a=2&c&=&disable_stats=true"));
        assert_eq!(
            (query.get("a"), query.get("b"), query.get("c"), query.get("d")),
            (Some("1"), Some("x y z"), Some(""), None)
        );
        assert!(query.is_true("disable_stats") && !query.is_true("a"));
    }

    #[test]
    fn ranges_are_bounded_and_garbage_is_none() {
        let range = |text: &str| Query::parse(Some(text)).range("lengths").map_err(|failure| failure.reason);
        assert_eq!(range("lengths_age=60&lengths_incr=5"), Ok(Some(Range { age_ms: 60_000, step_ms: 5000 })));
        assert_eq!(range("lengths_age=60"), Ok(None));
        assert_eq!(range("lengths_age=x&lengths_incr=y"), Ok(None));
        for wrong in ["99999999999", "-1", "9223372036854775807"] {
            let text = format!("Invalid range parameters: age {wrong}, incr 1");
            assert_eq!(range(&format!("lengths_age={wrong}&lengths_incr=1")), Err(text));
        }
        assert!(range("lengths_age=1&lengths_incr=0").is_err());
    }
}
