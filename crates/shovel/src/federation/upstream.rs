//! Upstreams: brokers from which exchanges and queues get what is published there (RabbitMQ's guides "Federation Plugin" and "Federation Reference").
//!
//! An upstream is a runtime parameter, and so is a set of them, in which each can have other values. A policy says by name, set or pattern which count for an
//! exchange or a queue.

use std::time::Duration;

use amqp::Name;
use serde_json::{Map, Value};
use topology::auth::Pattern;
use topology::policy::term;

use crate::check::{Key, Kind, check, key, needed};
use crate::definition::{AckMode, RECONNECT_DELAY_S, STOPPED, seconds, texts};
use crate::host::Link;
use crate::uri::Uri;

/// The component of upstreams among the runtime parameters.
pub const UPSTREAM: &str = "federation-upstream";
/// The component of sets of them.
pub const UPSTREAM_SET: &str = "federation-upstream-set";
/// The set that has all upstreams of a virtual host.
const ALL: &str = "all";

/// Messages that may be on their way, unless an upstream says otherwise.
const PREFETCH: u16 = 1000;

/// A set can override all but the first two.
const KEYS: &[Key] = &[
    needed("uri", Kind::Uris),
    key(STOPPED, Kind::Flag),
    key("exchange", Kind::Name),
    key("queue", Kind::Name),
    key("consumer-tag", Kind::Name),
    key("prefetch-count", Kind::Number),
    key("reconnect-delay", Kind::Number),
    key("max-hops", Kind::Number),
    key("expires", Kind::Number),
    key("message-ttl", Kind::Number),
    key("trust-user-id", Kind::Flag),
    key("ack-mode", Kind::OneOf(&["no-ack", "on-publish", "on-confirm"])),
    key("resource-cleanup-mode", Kind::OneOf(&["default", "never"])),
    key("queue-type", Kind::OneOf(&["classic", "quorum"])),
    key("bind-nowait", Kind::Flag),
    key("channel-use-mode", Kind::OneOf(&["multiple", "single"])),
    // Of older releases; means nothing any more.
    key("ha-policy", Kind::Text),
];

/// Whether a value can be an upstream, or a set of them.
///
/// # Errors
/// All that is wrong, a line each, as RabbitMQ says it.
pub fn check_upstream(component: &str, name: &str, value: &Value) -> Result<(), String> {
    let wrong = match (component, value) {
        (UPSTREAM, Value::Object(fields)) => check(name, KEYS, fields),
        (UPSTREAM_SET, Value::Array(items)) => {
            let mut keys = vec![needed("upstream", Kind::Text)];
            keys.extend(&KEYS[2..]);
            items
                .iter()
                .flat_map(|item| {
                    item.as_object().map_or_else(|| vec![not_a_list(name, item)], |item| check(name, &keys, item))
                })
                .collect()
        }
        // RabbitMQ does not distinguish an empty object from an empty list.
        (UPSTREAM_SET, Value::Object(fields)) if fields.is_empty() => Vec::new(),
        _ => vec![not_a_list(name, value)],
    };
    if wrong.is_empty() { Ok(()) } else { Err(wrong.join("\n")) }
}

fn not_a_list(name: &str, value: &Value) -> String {
    format!("{name} not a list {}", term(value))
}

/// The upstreams that a policy names, by their names, with what counts for each. `parameters` are those of the virtual host: component, name and value.
#[must_use]
pub fn upstreams(policy: &Map<String, Value>, parameters: &[(String, String, Value)]) -> Vec<(String, Value)> {
    let of = |component: &'static str| parameters.iter().filter(move |(other, ..)| other == component);
    let find = |component, name: &str| of(component).find(|(_, other, _)| other == name).map(|(.., value)| value);
    let text = |key: &str| policy.get(key).and_then(Value::as_str);
    let named = |name: &str| Map::from_iter([("upstream".to_owned(), Value::from(name))]);
    let chosen: Vec<Map<String, Value>> = if let Some(name) = text("federation-upstream") {
        vec![named(name)]
    } else if let Some(set) = text("federation-upstream-set") {
        match find(UPSTREAM_SET, set) {
            Some(Value::Array(items)) => items.iter().filter_map(|item| item.as_object().cloned()).collect(),
            _ if set == ALL => of(UPSTREAM).map(|(_, name, _)| named(name)).collect(),
            _ => Vec::new(),
        }
    } else if let Some(pattern) = text("federation-upstream-pattern").and_then(|it| Pattern::of_policy(it).ok()) {
        of(UPSTREAM).filter(|(_, name, _)| pattern.matches(name)).map(|(_, name, _)| named(name)).collect()
    } else {
        Vec::new()
    };
    let with_values = |item: Map<String, Value>| {
        let name = item.get("upstream")?.as_str()?.to_owned();
        let mut value = find(UPSTREAM, &name)?.as_object()?.clone();
        value.extend(item.into_iter().filter(|(key, _)| key != "upstream"));
        Some((name, Value::Object(value)))
    };
    chosen.into_iter().filter_map(with_values).collect()
}

/// What counts for a link.
#[derive(Clone, Debug)]
pub(crate) struct Upstream {
    pub(crate) uris: Vec<Uri>,
    /// The exchange or queue there, if it has another name than here.
    pub(crate) name: Option<String>,
    pub(crate) consumer_tag: Name,
    pub(crate) prefetch: u16,
    pub(crate) reconnect_delay: Duration,
    /// How many brokers a message may come through, this link included.
    pub(crate) max_hops: usize,
    /// How long the queue there outlives the link, in milliseconds.
    pub(crate) expires_ms: Option<i64>,
    /// How long messages wait there, in milliseconds.
    pub(crate) message_ttl_ms: Option<i64>,
    /// The property `user-id` stays.
    pub(crate) trusts_user_id: bool,
    pub(crate) ack_mode: AckMode,
    pub(crate) queue_type: Option<String>,
    /// What was declared there stays when the link is not wanted any more.
    pub(crate) leaves_all: bool,
}

impl Upstream {
    /// Reads what [`upstreams`] has found for a link.
    ///
    /// # Errors
    /// What is wrong with it.
    pub(crate) fn of(link: &Link) -> Result<Self, String> {
        let Link { upstream: name, value, vhost, .. } = link;
        let text = |key: &str| value.get(key).and_then(Value::as_str).map(str::to_owned);
        let number = |key: &str| value.get(key).and_then(Value::as_i64);
        let uris =
            texts(value.get("uri")).iter().map(|uri| Uri::parse(uri, vhost)).collect::<Result<Vec<Uri>, String>>()?;
        if uris.is_empty() {
            return Err(format!("Key \"uri\" not found in {name}"));
        }
        Ok(Self {
            uris,
            name: text(link.kind.word()),
            consumer_tag: Name::truncated(&text("consumer-tag").unwrap_or_else(|| format!("federation-link-{name}"))),
            prefetch: number("prefetch-count").map_or(PREFETCH, |count| u16::try_from(count).unwrap_or(u16::MAX)),
            reconnect_delay: seconds(value.get("reconnect-delay"), RECONNECT_DELAY_S),
            max_hops: number("max-hops").and_then(|hops| usize::try_from(hops).ok()).unwrap_or(1),
            expires_ms: number("expires"),
            message_ttl_ms: number("message-ttl"),
            trusts_user_id: value.get("trust-user-id").and_then(Value::as_bool).unwrap_or(false),
            ack_mode: AckMode::of_word(text("ack-mode").as_deref()),
            queue_type: text("queue-type"),
            leaves_all: text("resource-cleanup-mode").is_some_and(|mode| mode == "never"),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parameters() -> Vec<(String, String, Value)> {
        [
            (UPSTREAM, "a", json!({"uri": "amqp://a", "max-hops": 2})),
            (UPSTREAM, "b", json!({"uri": "amqp://b"})),
            (UPSTREAM_SET, "some", json!([{"upstream": "a", "exchange": "x"}, {"upstream": "missing"}])),
        ]
        .map(|(component, name, value)| (component.to_owned(), name.to_owned(), value))
        .to_vec()
    }

    fn named(policy: Value) -> Vec<(String, Value)> {
        upstreams(policy.as_object().expect("an object"), &parameters())
    }

    #[test]
    fn a_policy_names_upstreams_one_by_one_in_sets_and_by_pattern() {
        let names = |policy: Value| named(policy).into_iter().map(|(name, _)| name).collect::<Vec<_>>();
        assert_eq!(names(json!({"federation-upstream": "b"})), ["b"]);
        assert_eq!(names(json!({"federation-upstream-set": "all"})), ["a", "b"]);
        assert_eq!(names(json!({"federation-upstream-pattern": "^b"})), ["b"]);
        assert_eq!(names(json!({"max-length": 1})), Vec::<String>::new());
        let some = named(json!({"federation-upstream-set": "some"}));
        assert_eq!(some, [("a".to_owned(), json!({"uri": "amqp://a", "max-hops": 2, "exchange": "x"}))]);
    }

    #[test]
    fn upstreams_that_cannot_be_are_refused() {
        let wrong = |component: &str, value: Value| check_upstream(component, "u", &value).expect_err("refused");
        assert_eq!(wrong(UPSTREAM, json!({"uri": 5})), "uri should be list, actually was 5");
        assert_eq!(wrong(UPSTREAM, json!({})), "Key \"uri\" not found in u");
        assert_eq!(wrong(UPSTREAM_SET, json!([{}])), "Key \"upstream\" not found in u");
        assert_eq!(wrong(UPSTREAM_SET, json!("x")), "u not a list <<\"x\">>");
        assert!(check_upstream(UPSTREAM_SET, "u", &json!([{"upstream": "a", "uri": "amqp://"}])).is_err());
        assert!(
            check_upstream(UPSTREAM, "u", &json!({"uri": ["amqp://h"], "expires": 60000, "ack-mode": "no-ack"}))
                .is_ok()
        );
    }
}
