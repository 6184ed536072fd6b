//! What comes and goes in a topology, for each subscriber that wants to hear of it.
//!
//! It is noted while somebody watches ([`Topology::watch`]), whatever it came of: a queue that goes takes its bindings along, and these an exchange that is used up.

use std::sync::Arc;

use amqp::FieldTable;

use super::bindings::BindingId;
use super::{BindingView, DestinationKind, Exchange, ExchangeKind, QueueRecord, Topology, field_value};

/// Something that came or went.
#[derive(Clone, Debug)]
pub enum Happening {
    /// An exchange was made.
    ExchangeCreated(ExchangeFacts),
    /// An exchange of this name is gone.
    ExchangeDeleted(Arc<str>),
    /// A queue was made.
    QueueCreated(Arc<QueueRecord>),
    /// A queue is gone.
    QueueDeleted(Arc<QueueRecord>),
    /// A binding was made.
    BindingCreated(BindingFacts),
    /// A binding is gone.
    BindingDeleted(BindingFacts),
}

/// An exchange as it was declared.
#[derive(Clone, Debug)]
pub struct ExchangeFacts {
    /// Its name.
    pub name: Arc<str>,
    /// Its type.
    pub kind: ExchangeKind,
    /// Survives a restart.
    pub durable: bool,
    /// Goes with its last binding as a source.
    pub auto_delete: bool,
    /// Clients cannot publish to it.
    pub internal: bool,
    /// Its arguments.
    pub arguments: FieldTable,
    /// The policy that counts for it.
    pub policy: Option<Box<str>>,
    /// The user who declared it.
    pub declared_by: Option<Box<str>>,
}

impl ExchangeFacts {
    fn of(exchange: &Exchange) -> Self {
        Self {
            name: Arc::clone(&exchange.name),
            kind: exchange.kind,
            durable: exchange.durable,
            auto_delete: exchange.auto_delete,
            internal: exchange.internal,
            arguments: exchange.arguments.clone(),
            policy: exchange.policies.policy.as_ref().map(|policy| policy.name().into()),
            declared_by: exchange.declared_by.clone(),
        }
    }
}

/// A binding as it was made.
#[derive(Clone, Debug)]
pub struct BindingFacts {
    /// The name of the exchange that routes by it.
    pub source: Box<str>,
    /// The name of what it leads to.
    pub destination: Box<str>,
    /// What that is.
    pub destination_kind: DestinationKind,
    /// The binding key.
    pub routing_key: Box<str>,
    /// Its arguments.
    pub arguments: FieldTable,
}

impl From<BindingView<'_>> for BindingFacts {
    fn from(view: BindingView<'_>) -> Self {
        Self {
            source: view.source.into(),
            destination: view.destination.into(),
            destination_kind: view.destination_kind,
            routing_key: view.routing_key.into(),
            arguments: view.arguments.clone(),
        }
    }
}

/// What is noted. `None`: nobody watches.
#[derive(Debug, Default)]
pub(super) struct Happenings(Option<Vec<Happening>>);

impl Happenings {
    fn note(&mut self, happening: impl FnOnce() -> Happening) {
        if let Some(noted) = &mut self.0 {
            noted.push(happening());
        }
    }
}

impl Topology {
    /// Notes what comes and goes from now on, or stops.
    pub fn watch(&mut self, is_watched: bool) {
        self.happenings.0 = is_watched.then(Vec::new);
    }

    /// What came and went since this was last asked, in the order in which it did.
    pub fn take_happenings(&mut self) -> Vec<Happening> {
        self.happenings.0.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Whether a binding leads away from the exchange of this name.
    #[must_use]
    pub fn is_source(&self, exchange: &str) -> bool {
        self.exchanges.find(exchange).is_some_and(|id| self.bindings.is_source(id))
    }

    pub(super) fn note_exchange(&mut self, name: &str) {
        if self.happenings.0.is_some()
            && let Some(facts) = self.find_exchange(name).map(ExchangeFacts::of)
        {
            self.happenings.note(|| Happening::ExchangeCreated(facts));
        }
    }

    pub(super) fn note_exchange_gone(&mut self, name: &Arc<str>) {
        self.happenings.note(|| Happening::ExchangeDeleted(Arc::clone(name)));
    }

    pub(super) fn note_queue(&mut self, record: &Arc<QueueRecord>) {
        self.happenings.note(|| Happening::QueueCreated(Arc::clone(record)));
    }

    pub(super) fn note_queue_gone(&mut self, record: &Arc<QueueRecord>) {
        self.happenings.note(|| Happening::QueueDeleted(Arc::clone(record)));
    }

    /// A binding was made, or is about to go.
    pub(super) fn note_binding(&mut self, id: BindingId, is_new: bool) {
        if self.happenings.0.is_some() {
            let facts = BindingFacts::from(self.view(&self.bindings.all[&id]));
            let happening = if is_new { Happening::BindingCreated } else { Happening::BindingDeleted };
            self.happenings.note(|| happening(facts));
        }
    }
}

/// Arguments as RabbitMQ's events have them: a text for each, `{<<"x-max-length">>,long,5}`.
#[must_use]
pub fn argument_terms(arguments: &FieldTable) -> Vec<String> {
    let name = |name: &str| field_value::term(&amqp::AMQPValue::LongString(name.into()));
    let term = |(key, value): (&amqp::ShortString, &amqp::AMQPValue)| {
        format!("{{{},{},{}}}", name(key.as_str()), field_value::type_name(value), field_value::term(value))
    };
    arguments.into_iter().map(term).collect()
}

#[cfg(test)]
mod tests {
    use queue::QueueId;

    use super::*;
    use crate::{ConnectionId, ExchangeDeclare, QueueDeclare};

    fn told(topology: &mut Topology) -> Vec<String> {
        let tell = |happening| match happening {
            Happening::ExchangeCreated(facts) => format!("+x {}", facts.name),
            Happening::ExchangeDeleted(name) => format!("-x {name}"),
            Happening::QueueCreated(record) => format!("+q {}", record.name),
            Happening::QueueDeleted(record) => format!("-q {}", record.name),
            Happening::BindingCreated(binding) => format!("+b {}>{}", binding.source, binding.destination),
            Happening::BindingDeleted(binding) => format!("-b {}>{}", binding.source, binding.destination),
        };
        topology.take_happenings().into_iter().map(tell).collect()
    }

    #[test]
    fn what_goes_along_is_noted_while_somebody_watches() {
        let mut topology = Topology::new("/");
        let (arguments, connection) = (FieldTable::default(), ConnectionId(1));
        let exchange = |name| ExchangeDeclare {
            name,
            kind: "fanout",
            passive: false,
            durable: false,
            auto_delete: true,
            internal: false,
            arguments: &arguments,
        };
        topology.declare_exchange(&exchange("unseen")).expect("declared");
        assert!(topology.take_happenings().is_empty(), "nobody watches");
        topology.watch(true);
        topology.declare_exchange(&exchange("x")).expect("declared");
        topology.declare_exchange(&exchange("x")).expect("it is there");
        let queue = QueueDeclare {
            name: "q",
            server_named: false,
            passive: false,
            durable: false,
            exclusive: false,
            auto_delete: false,
            arguments: &arguments,
            connection,
        };
        topology.create_queue(QueueId(7), crate::QueueLocation::LocalMemory(0), &queue);
        topology.bind_queue("q", "x", "", &arguments, connection).expect("bound");
        topology.bind_queue("q", "x", "", &arguments, connection).expect("it is there");
        assert_eq!(told(&mut topology), ["+x x", "+q q", "+b x>q"]);
        topology.delete_queue(QueueId(7));
        assert_eq!(told(&mut topology), ["-b x>q", "-q q", "-x x"]);
    }

    #[test]
    fn arguments_are_terms() {
        let mut arguments = FieldTable::default();
        arguments.insert("x-max-length".into(), amqp::AMQPValue::LongLongInt(5));
        arguments.insert("x-overflow".into(), amqp::AMQPValue::LongString("drop-head".into()));
        let expected = [r#"{<<"x-max-length">>,long,5}"#, r#"{<<"x-overflow">>,longstr,<<"drop-head">>}"#];
        assert_eq!(argument_terms(&arguments), expected);
    }
}
