//! Bindings: the record of each, found by its content and by both its ends.
//!
//! Everything about one binding takes constant or logarithmic time, so that a queue with one binding goes as quickly from
//! an exchange with 100,000 bindings as from one with two.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use amqp::FieldTable;
use queue::QueueId;
use rustc_hash::FxHashMap;

use super::exchange::ExchangeId;
use super::history::Remembered;
use super::shrink::shrink_if_sparse;
use super::targets::Target;
use super::{Presence, Topology, field_value};

/// The argument of an alias binding. It lets other protocols reach an MQTT filter that contains a dot, and its value is that filter.
pub const MQTT_ALIAS_ARGUMENT: &str = "x-mqtt-alias-of";

/// A binding's number: they are walked in the order in which they were made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct BindingId(u64);

/// Where a binding leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum Destination {
    Queue(QueueId),
    Exchange(ExchangeId),
}

/// One binding.
#[derive(Debug)]
pub(super) struct Binding {
    pub(super) id: BindingId,
    pub(super) source: ExchangeId,
    pub(super) destination: Destination,
    pub(super) routing_key: Arc<str>,
    pub(super) arguments: FieldTable,
    /// The first version of the topology that has it.
    since: u64,
}

impl Binding {
    fn key(&self) -> BindingKey {
        BindingKey {
            source: self.source,
            destination: self.destination,
            routing_key: Arc::clone(&self.routing_key),
            arguments: field_value::content_key(&self.arguments),
        }
    }
}

/// What makes two bindings the same one.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BindingKey {
    source: ExchangeId,
    destination: Destination,
    routing_key: Arc<str>,
    arguments: Box<[u8]>,
}

/// All bindings.
///
/// Invariants: each binding is found by its key, by its source and by its destination; no index holds an empty set.
#[derive(Debug, Default)]
pub(super) struct Bindings {
    pub(super) all: BTreeMap<BindingId, Binding>,
    by_key: BTreeMap<BindingKey, BindingId>,
    by_source: FxHashMap<ExchangeId, BTreeSet<BindingId>>,
    by_destination: BTreeSet<(Destination, BindingId)>,
    made: u64,
    /// The number of bindings with [`MQTT_ALIAS_ARGUMENT`].
    mqtt_aliases: usize,
}

impl Bindings {
    /// Notes a binding; nothing when it is there already.
    fn insert(
        &mut self,
        source: ExchangeId,
        destination: Destination,
        routing_key: &str,
        arguments: &FieldTable,
        since: u64,
    ) -> Option<&Binding> {
        let routing_key: Arc<str> = routing_key.into();
        let key = BindingKey {
            source,
            destination,
            routing_key: Arc::clone(&routing_key),
            arguments: field_value::content_key(arguments),
        };
        if self.by_key.contains_key(&key) {
            return None;
        }
        let id = self.next_id();
        Some(self.index(key, Binding { id, source, destination, routing_key, arguments: arguments.clone(), since }))
    }

    fn next_id(&mut self) -> BindingId {
        let id = BindingId(self.made);
        self.made += 1;
        id
    }

    fn index(&mut self, key: BindingKey, binding: Binding) -> &Binding {
        let id = binding.id;
        self.mqtt_aliases += usize::from(binding.arguments.contains_key(MQTT_ALIAS_ARGUMENT));
        self.by_key.insert(key, id);
        self.by_source.entry(binding.source).or_default().insert(id);
        self.by_destination.insert((binding.destination, id));
        self.all.entry(id).or_insert(binding)
    }

    pub(super) fn find(
        &self,
        source: ExchangeId,
        destination: Destination,
        routing_key: &str,
        arguments: &FieldTable,
    ) -> Option<BindingId> {
        let arguments = field_value::content_key(arguments);
        self.by_key.get(&BindingKey { source, destination, routing_key: routing_key.into(), arguments }).copied()
    }

    /// Forgets a binding. The source's routing table is not touched.
    pub(super) fn remove(&mut self, id: BindingId) -> Binding {
        let binding = self.all.remove(&id).expect("a removed binding exists");
        self.mqtt_aliases -= usize::from(binding.arguments.contains_key(MQTT_ALIAS_ARGUMENT));
        self.by_key.remove(&binding.key());
        remove_from(&mut self.by_source, &binding.source, id);
        self.by_destination.remove(&(binding.destination, id));
        binding
    }

    /// The bindings whose source is the exchange.
    pub(super) fn from(&self, source: ExchangeId) -> Vec<BindingId> {
        self.by_source.get(&source).into_iter().flatten().copied().collect()
    }

    /// The bindings that lead to the queue or exchange.
    fn to(&self, destination: Destination) -> Vec<BindingId> {
        self.iter_to(destination).collect()
    }

    fn iter_to(&self, destination: Destination) -> impl Iterator<Item = BindingId> {
        self.by_destination.range((destination, BindingId(0))..=(destination, BindingId(u64::MAX))).map(|&(_, id)| id)
    }

    /// Whether a binding has the exchange as its source.
    pub(super) fn is_source(&self, exchange: ExchangeId) -> bool {
        self.by_source.contains_key(&exchange)
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty() && self.by_key.is_empty() && self.by_source.is_empty() && self.by_destination.is_empty()
    }
}

fn remove_from<K: std::hash::Hash + Eq>(index: &mut FxHashMap<K, BTreeSet<BindingId>>, key: &K, id: BindingId) {
    let ids = index.get_mut(key).expect("a binding is in the index of each of its ends");
    ids.remove(&id);
    if ids.is_empty() {
        index.remove(key);
        shrink_if_sparse(index);
    }
}

/// Whether a binding leads to a queue or to an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DestinationKind {
    /// To a queue.
    Queue,
    /// To another exchange (an extension of RabbitMQ).
    Exchange,
}

/// What a binding that is asked for would be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BindingPlace {
    /// Whether it is there.
    pub presence: Presence,
    /// Whether it survives a restart: both its ends do.
    pub durable: bool,
}

/// A binding as it is listed.
#[derive(Clone, Copy, Debug)]
pub struct BindingView<'a> {
    /// The name of the exchange that routes by it.
    pub source: &'a str,
    /// The name of what it leads to.
    pub destination: &'a str,
    /// What that is.
    pub destination_kind: DestinationKind,
    /// The binding key.
    pub routing_key: &'a str,
    /// Its arguments.
    pub arguments: &'a FieldTable,
}

impl BindingView<'_> {
    /// Whether it has [`MQTT_ALIAS_ARGUMENT`].
    #[must_use]
    pub fn is_mqtt_alias(&self) -> bool {
        self.arguments.contains_key(MQTT_ALIAS_ARGUMENT)
    }
}

impl Topology {
    /// Whether any binding has [`MQTT_ALIAS_ARGUMENT`].
    #[must_use]
    pub fn has_mqtt_aliases(&self) -> bool {
        self.bindings.mqtt_aliases > 0
    }

    /// All bindings that were made, oldest first. That every queue is bound to the default exchange goes without saying.
    pub fn bindings(&self) -> impl Iterator<Item = BindingView<'_>> {
        self.bindings.all.values().map(|binding| self.view(binding))
    }

    /// The bindings from an exchange, oldest first.
    pub fn bindings_from(&self, exchange: &str) -> impl Iterator<Item = BindingView<'_>> {
        let ids = self.exchanges.find(exchange).and_then(|id| self.bindings.by_source.get(&id));
        ids.into_iter().flatten().map(|id| self.view(&self.bindings.all[id]))
    }

    /// The bindings to a queue, oldest first.
    pub fn bindings_to_queue(&self, id: QueueId) -> impl Iterator<Item = BindingView<'_>> {
        self.bindings.iter_to(Destination::Queue(id)).map(|id| self.view(&self.bindings.all[&id]))
    }

    /// The bindings to a queue or exchange, oldest first.
    pub fn bindings_to(&self, kind: DestinationKind, name: &str) -> impl Iterator<Item = BindingView<'_>> {
        let destination = match kind {
            DestinationKind::Queue => self.find_queue(name).map(|record| Destination::Queue(record.id)),
            DestinationKind::Exchange => self.exchanges.find(name).map(Destination::Exchange),
        };
        let ids = destination.map(|destination| self.bindings.iter_to(destination));
        ids.into_iter().flatten().map(|id| self.view(&self.bindings.all[&id]))
    }

    /// The bindings from an exchange to a queue with one routing key. They differ only in their arguments.
    pub fn bindings_with_key<'a>(
        &'a self,
        exchange: &str,
        queue: &str,
        routing_key: &'a str,
    ) -> impl Iterator<Item = BindingView<'a>> + use<'a> {
        let ends =
            self.exchanges.find(exchange).zip(self.find_queue(queue).map(|record| Destination::Queue(record.id)));
        ends.into_iter().flat_map(move |(source, destination)| {
            let first = BindingKey { source, destination, routing_key: routing_key.into(), arguments: Box::default() };
            (self.bindings.by_key.range(first..))
                .take_while(move |(key, _)| {
                    crate::work::examine();
                    (key.source, key.destination, &*key.routing_key) == (source, destination, routing_key)
                })
                .map(|(_, id)| self.view(&self.bindings.all[id]))
        })
    }

    /// The bindings that survive a restart, oldest first.
    pub fn durable_bindings(&self) -> impl Iterator<Item = BindingView<'_>> {
        let durable = self.bindings.all.values().filter(|binding| self.is_durable_binding(binding));
        durable.map(|binding| self.view(binding))
    }

    /// Whether the exchange is the source of a binding that survives a restart.
    pub fn is_durable_source(&self, exchange: &str) -> bool {
        let ids = self.exchanges.find(exchange).and_then(|id| self.bindings.by_source.get(&id));
        ids.into_iter().flatten().any(|id| self.is_durable_binding(&self.bindings.all[id]))
    }

    pub(super) fn view<'a>(&'a self, binding: &'a Binding) -> BindingView<'a> {
        BindingView {
            source: &self.exchanges.get(binding.source).name,
            destination: self.name_of(binding.destination),
            destination_kind: match binding.destination {
                Destination::Queue(_) => DestinationKind::Queue,
                Destination::Exchange(_) => DestinationKind::Exchange,
            },
            routing_key: &binding.routing_key,
            arguments: &binding.arguments,
        }
    }

    pub(super) fn place(
        &self,
        source: ExchangeId,
        destination: Destination,
        routing_key: &str,
        arguments: &FieldTable,
    ) -> BindingPlace {
        let presence = match self.bindings.find(source, destination, routing_key, arguments) {
            Some(_) => Presence::There,
            None => Presence::Missing,
        };
        BindingPlace { presence, durable: self.joins_durable(source, destination) }
    }

    pub(super) fn place_of(&self, id: BindingId) -> BindingPlace {
        BindingPlace { presence: Presence::There, durable: self.is_durable_binding(&self.bindings.all[&id]) }
    }

    fn is_durable_binding(&self, binding: &Binding) -> bool {
        self.joins_durable(binding.source, binding.destination)
    }

    /// A binding survives a restart if both its ends do.
    fn joins_durable(&self, source: ExchangeId, destination: Destination) -> bool {
        let destination = match destination {
            Destination::Queue(id) => self.queues.get(id).durable,
            Destination::Exchange(id) => self.exchanges.get(id).durable,
        };
        destination && self.exchanges.get(source).durable
    }

    fn name_of(&self, destination: Destination) -> &Arc<str> {
        match destination {
            Destination::Queue(id) => &self.queues.get(id).name,
            Destination::Exchange(id) => &self.exchanges.get(id).name,
        }
    }

    /// The messages that a binding came too late for, oldest first, if its source keeps any. Empty: there is no such binding.
    pub fn history_for(
        &self,
        source: &str,
        destination: &str,
        kind: DestinationKind,
        routing_key: &str,
        arguments: &FieldTable,
    ) -> Vec<Remembered> {
        let binding = || {
            let source = self.exchanges.find(source)?;
            let history = self.exchanges.get(source).history.as_ref()?;
            let destination = match kind {
                DestinationKind::Queue => Destination::Queue(self.find_queue(destination)?.id),
                DestinationKind::Exchange => Destination::Exchange(self.exchanges.find(destination)?),
            };
            let id = self.bindings.find(source, destination, routing_key, arguments)?;
            Some(history.before(self.bindings.all[&id].since))
        };
        binding().unwrap_or_default()
    }

    /// Whether an exchange keeps recent messages for its new bindings.
    pub fn has_history(&self, exchange: &str) -> bool {
        self.find_exchange(exchange).is_some_and(|exchange| exchange.history.is_some())
    }

    fn target(&self, destination: Destination) -> Target {
        match destination {
            Destination::Queue(id) => Target::Queue(Arc::clone(self.queues.get(id))),
            Destination::Exchange(id) => Target::Exchange(id),
        }
    }

    pub(super) fn add_binding(
        &mut self,
        source: ExchangeId,
        destination: Destination,
        routing_key: &str,
        arguments: &FieldTable,
    ) {
        let (target, name) = (self.target(destination), Arc::clone(self.name_of(destination)));
        let (since, is_durable) = (self.version + 1, self.joins_durable(source, destination));
        if let Some(binding) = self.bindings.insert(source, destination, routing_key, arguments, since) {
            let id = binding.id;
            self.exchanges.get_mut(source).table.add(binding, &name, is_durable, target);
            self.note_binding(id, true);
            self.changed();
        }
    }

    pub(super) fn unbind(&mut self, id: BindingId) {
        let used_up = self.remove_binding(id);
        self.drop_used_up(used_up);
    }

    /// Removes one binding; the source if that is auto-delete and used up by it.
    fn remove_binding(&mut self, id: BindingId) -> Option<ExchangeId> {
        let source = self.detach_binding(id).source;
        (self.exchanges.get(source).auto_delete && !self.bindings.is_source(source)).then_some(source)
    }

    fn detach_binding(&mut self, id: BindingId) -> Binding {
        self.note_binding(id, false);
        let binding = self.bindings.remove(id);
        let target = self.target(binding.destination);
        self.exchanges.get_mut(binding.source).table.remove(&binding, &target);
        self.changed();
        binding
    }

    /// Removes and returns the bindings to a destination. It deletes no auto-delete exchange.
    pub(super) fn detach_bindings(&mut self, destination: Destination) -> Vec<Binding> {
        self.bindings.to(destination).into_iter().map(|id| self.detach_binding(id)).collect()
    }

    /// Gives detached bindings to a destination that has none. They keep their numbers, so hashing exchanges keep their mapping.
    ///
    /// A binding that becomes durable gets a new number. A snapshot stores transient bindings after durable ones, so its previous position
    /// among the durable bindings differs between nodes. `was_durable` describes the previous destination.
    pub(super) fn attach_bindings(&mut self, bindings: Vec<Binding>, destination: Destination, was_durable: bool) {
        let name = Arc::clone(self.name_of(destination));
        for mut binding in bindings {
            binding.destination = destination;
            let (target, is_durable) = (self.target(destination), self.joins_durable(binding.source, destination));
            if is_durable && !was_durable {
                binding.id = self.bindings.next_id();
            }
            let (id, source) = (binding.id, binding.source);
            let binding = self.bindings.index(binding.key(), binding);
            self.exchanges.get_mut(source).table.add(binding, &name, is_durable, target);
            self.note_binding(id, true);
            self.changed();
        }
    }

    /// Removes all bindings to a queue or exchange that goes; those auto-delete sources that are used up by it.
    pub(super) fn remove_bindings_to(&mut self, destination: Destination) -> Vec<ExchangeId> {
        self.bindings.to(destination).into_iter().filter_map(|id| self.remove_binding(id)).collect()
    }
}
