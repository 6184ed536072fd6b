//! Checks that a node provides the delivery semantics that a link asks for.
//!
//! The specification lets a server answer an `attach` with a different source and expects the client to compare the two. JMS clients do not compare
//! them. A browser would then empty its queue, and a consumer with a selector would take messages that are meant for others. Such links are refused.

use crate::error::{Condition, Error};
use crate::filter::{APPLICATION_PROPERTIES, PROPERTIES, SQL};
use crate::terminus::{COPY, Filter, Terminus};
use crate::value::Value;

/// The descriptor of a JMS message selector, as a symbol and as a code.
const SELECTOR: (&str, u64) = ("apache.org:selector-filter:string", 0x0000_468C_0000_0004);
/// The capability by which JMS clients mark a topic.
const TOPIC: &str = "topic";
/// The capability by which JMS clients mark a shared subscription.
const SHARED: &str = "shared";

/// The kind of node that the address of a source resolves to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceNode {
    /// A classic or quorum queue. Each message goes to one consumer and is then removed.
    Queue,
    /// A stream. Each consumer reads every message.
    Stream,
    /// A queue that is created for this link and bound to an exchange.
    Subscription,
}

/// Checks the source of a link on which the client receives.
///
/// # Errors
/// `amqp:not-implemented` if the node cannot provide what the source asks for.
pub fn check_source(source: &Terminus<'_>, node: SourceNode) -> Result<(), Error> {
    let is_topic = source.has_capability(TOPIC);
    let is_expression =
        |filter: Filter<'_>| [PROPERTIES, APPLICATION_PROPERTIES, SQL].into_iter().any(|it| filter.is(it));
    let text = if is_topic && (source.durable > 0 || source.has_capability(SHARED)) {
        "Durable and shared topic subscriptions not supported: consume from a queue that is bound to an exchange"
    } else if is_topic && node == SourceNode::Queue {
        "JMS topics not supported: the address names a queue, which delivers each message to one consumer only"
    } else if source.distribution_mode.text() == Some(COPY) && node == SourceNode::Queue {
        "Browsing (distribution mode 'copy') is supported for streams only"
    } else if source.filters().any(is_selector) {
        "JMS message selectors not supported"
    } else if node != SourceNode::Stream && source.filters().any(is_expression) {
        "Filter expressions are supported for streams only"
    } else {
        return Ok(());
    };
    Err(Error::new(Condition::NotImplemented, text))
}

/// Checks a target whose address would declare a queue.
///
/// # Errors
/// `amqp:not-implemented` if the client expects a topic there.
pub fn check_queue_target(target: &Terminus<'_>) -> Result<(), Error> {
    if target.has_capability(TOPIC) {
        return Err(Error::new(Condition::NotImplemented, "JMS topics not supported: publish to an exchange"));
    }
    Ok(())
}

/// JMS defines the empty selector as no selector.
fn is_selector(filter: Filter<'_>) -> bool {
    filter.is(SELECTOR) && !matches!(filter.value, Value::String(text) if text.trim().is_empty())
}
