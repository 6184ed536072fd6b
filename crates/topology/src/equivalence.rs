//! Whether a declare asks for what is there already: the comparison of properties and arguments, in RabbitMQ's order and
//! with its texts. Arguments that the type does not know are not compared.

use std::fmt::Display;

use amqp::{AMQPValue, Exception, FieldTable, MethodId, ReplyCode};

use super::argument_checks::age_ms;
use super::arguments::{MAX_AGE, QUEUE_TYPE};
use super::dispatch::{DISPATCH_ARGUMENTS, GROUP_BY, GROUP_CONCURRENCY};
use super::exchange::ALTERNATE_EXCHANGE;
use super::{
    Exchange, ExchangeDeclare, ExchangeKind, QueueDeclare, QueueKind, QueueRecord, arguments, field_value, method,
};

/// Compares a declare with the exchange that has its name. `label` names the exchange in texts.
pub(super) fn check_exchange(
    current: &Exchange,
    kind: ExchangeKind,
    d: &ExchangeDeclare<'_>,
    label: &str,
) -> Result<(), Exception> {
    let at = Place { label, method: method::EXCHANGE_DECLARE };
    at.check_property("type", kind.name(), current.kind.name())?;
    at.check_property("durable", d.durable, current.durable)?;
    at.check_property("auto_delete", d.auto_delete, current.auto_delete)?;
    at.check_property("internal", d.internal, current.internal)?;
    at.check_argument(ALTERNATE_EXCHANGE, d.arguments, &current.arguments)
}

/// Compares a declare with the queue that has its name and the same owner. `label` names the queue in texts.
pub(super) fn check_queue(current: &QueueRecord, d: &QueueDeclare<'_>, label: &str) -> Result<(), Exception> {
    let at = Place { label, method: method::QUEUE_DECLARE };
    at.check_property("durable", d.is_durable(), current.durable)?;
    at.check_property("auto_delete", d.auto_delete, current.auto_delete)?;
    if matching_previous_kind(current, d.arguments).is_some_and(|kind| QueueKind::of(d.arguments) == Some(kind)) {
        return Ok(());
    }
    // A classic queue is one whether its declare says so or nothing.
    let skips_type = QueueKind::of(d.arguments) == Some(current.kind);
    at.check_arguments(current.kind, skips_type, d.arguments, &current.arguments)
}

/// The type that a queue had before its last update, if the other arguments of that time match.
pub(super) fn matching_previous_kind(current: &QueueRecord, received: &FieldTable) -> Option<QueueKind> {
    let (previous, at) = (current.previous_arguments.as_ref()?, Place { label: "", method: method::QUEUE_DECLARE });
    QueueKind::of(previous).filter(|kind| at.check_arguments(*kind, true, received, previous).is_ok())
}

/// The arguments that a relaxed redeclaration compares.
const RELAXED_ARGUMENTS: [&str; 7] = [
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-expires",
    "x-max-length",
    "x-max-length-bytes",
    "x-single-active-consumer",
    "x-message-ttl",
];

/// Compares the declaration of a classic queue with an existing quorum queue. The type and the flags may differ.
pub(super) fn check_relaxed(current: &QueueRecord, d: &QueueDeclare<'_>, label: &str) -> Result<(), Exception> {
    let at = Place { label, method: method::QUEUE_DECLARE };
    let check = |arguments: &FieldTable| {
        let mut names = RELAXED_ARGUMENTS.iter().chain(&DISPATCH_ARGUMENTS);
        names.try_for_each(|name| at.check_argument(name, d.arguments, arguments))
    };
    if current.previous_arguments.as_ref().is_some_and(|previous| check(previous).is_ok()) {
        return Ok(());
    }
    check(&current.arguments)
}

/// What is compared, for the texts.
struct Place<'a> {
    label: &'a str,
    method: MethodId,
}

impl Place<'_> {
    fn differs(&self, name: &str, received: &str, current: &str) -> Exception {
        let label = self.label;
        let text = format!("inequivalent arg '{name}' for {label}: received {received} but current is {current}");
        Exception::new(ReplyCode::PreconditionFailed, text, self.method)
    }

    fn check_property<T: PartialEq + Display>(&self, name: &str, received: T, current: T) -> Result<(), Exception> {
        if received == current {
            return Ok(());
        }
        Err(self.differs(name, &format!("'{received}'"), &format!("'{current}'")))
    }

    /// Compares the arguments that queues of this type have.
    fn check_arguments(
        &self,
        kind: QueueKind,
        skips_type: bool,
        received: &FieldTable,
        current: &FieldTable,
    ) -> Result<(), Exception> {
        let mut names = arguments::compared(kind).iter().filter(|name| !(skips_type && **name == QUEUE_TYPE));
        names.try_for_each(|name| self.check_argument(name, received, current))
    }

    fn check_argument(&self, name: &str, received: &FieldTable, current: &FieldTable) -> Result<(), Exception> {
        let has_default_concurrency = |arguments: &FieldTable| match arguments.inner().get(name) {
            Some(value) => field_value::integer(value) == Some(1),
            None => arguments.contains_key(GROUP_BY),
        };
        if name == GROUP_CONCURRENCY && has_default_concurrency(received) && has_default_concurrency(current) {
            return Ok(());
        }
        let (received, current) = (received.inner().get(name), current.inner().get(name));
        match (received, current) {
            (None, None) => Ok(()),
            (Some(received), Some(current)) if equal(received, current) => Ok(()),
            (Some(received), Some(current)) => Err(self.differs(name, &bare(received), &bare(current))),
            _ => Err(self.differs(name, &typed(name, received), &typed(name, current))),
        }
    }
}

/// Equal by value: integers of any width, floats of either, strings and byte arrays. An integer is no float.
pub(super) fn equal(a: &AMQPValue, b: &AMQPValue) -> bool {
    let number = |value: &AMQPValue| match value {
        AMQPValue::Timestamp(seconds) => Some(i128::from(*seconds)),
        other => field_value::integer(other).map(i128::from),
    };
    if let (Some(a), Some(b)) = (number(a), number(b)) {
        return a == b;
    }
    if let (Some(a), Some(b)) = (field_value::float(a), field_value::float(b)) {
        return a == b;
    }
    if let (Some(a), Some(b)) = (field_value::bytes(a), field_value::bytes(b)) {
        return a == b;
    }
    a == b
}

/// A value when both sides have one.
fn bare(value: &AMQPValue) -> String {
    match value {
        AMQPValue::Void => "none".to_owned(),
        other => format!("'{}'", field_value::text(other)),
    }
}

/// A value, or none, when one side has none.
fn typed(name: &str, value: Option<&AMQPValue>) -> String {
    let Some(value) = value else { return "none".to_owned() };
    let age_ms = field_value::string(value).filter(|_| name == MAX_AGE).and_then(age_ms);
    // An age is said in milliseconds.
    let text = age_ms.map_or_else(|| field_value::text(value), |ms| ms.to_string());
    format!("the value '{text}' of type '{}'", field_value::type_name(value))
}
