//! Queue records: what a queue was declared with and on which shard it lives; their declaration, lookup and removal.
//!
//! The queue itself (its messages and consumers) is elsewhere, known by its [`QueueId`].

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use amqp::{Exception, FieldTable, MethodId, ReplyCode};
use queue::{ConsumerStrategy, Dispatch, QueueId, QueueLimits, Settings};
use rustc_hash::FxHashSet;

use super::arguments::{self, IMPLICIT_TYPE, QUEUE_TYPE};
use super::bindings::Destination;
use super::dispatch::{MQTT_QUEUE_PREFIX, is_mqtt_session_queue};
use super::location::QueueLocation;
use super::policies::SortedNames;
use super::queue_update::is_identical;
use super::shrink::shrink_if_sparse;
use super::{ConnectionId, ExchangeKind, QueueSettings, RESERVED_PREFIX, Topology, equivalence, field_value, method};
use crate::policy::Applied;

/// The queue types.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum QueueKind {
    /// The type of a queue that names none.
    Classic,
    /// Durable, with a delivery limit.
    Quorum,
    /// A log that is read again and again.
    Stream,
}

impl QueueKind {
    /// The name in the argument `x-queue-type`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Quorum => "quorum",
            Self::Stream => "stream",
        }
    }

    /// The name that RabbitMQ uses in its reply texts.
    #[must_use]
    pub fn module(self) -> &'static str {
        match self {
            Self::Classic => "rabbit_classic_queue",
            Self::Quorum => "rabbit_quorum_queue",
            Self::Stream => "rabbit_stream_queue",
        }
    }

    /// The type with this name.
    #[must_use]
    pub fn from_name(name: &[u8]) -> Option<Self> {
        [Self::Classic, Self::Quorum, Self::Stream].into_iter().find(|kind| kind.name().as_bytes() == name)
    }

    /// The type that the arguments ask for; none when there is no such type.
    pub fn of(arguments: &FieldTable) -> Option<Self> {
        match arguments.inner().get(QUEUE_TYPE) {
            None => Some(Self::Classic),
            Some(value) => field_value::string(value).and_then(Self::from_name),
        }
    }
}

/// The fields of `queue.declare`.
#[derive(Clone, Copy, Debug)]
pub struct QueueDeclare<'a> {
    /// The name, without `\r` and `\n`. Never empty, except when passive: the caller makes a name up where the client gave
    /// none.
    pub name: &'a str,
    /// The caller made the name up.
    pub server_named: bool,
    /// Only ask whether it exists.
    pub passive: bool,
    /// Survives a restart. Means nothing for an exclusive queue, which ends with its connection.
    pub durable: bool,
    /// Belongs to the connection alone, and ends with it.
    pub exclusive: bool,
    /// Goes with its last consumer.
    pub auto_delete: bool,
    /// Its arguments.
    pub arguments: &'a FieldTable,
    /// The connection that asks.
    pub connection: ConnectionId,
}

impl QueueDeclare<'_> {
    pub(super) fn owner(&self) -> Option<ConnectionId> {
        self.exclusive.then_some(self.connection)
    }

    /// Whether the queue will survive a restart.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        self.durable && !self.exclusive
    }
}

/// A queue as it was declared, with the policies that count for it.
#[derive(Clone, Debug)]
pub struct QueueRecord {
    /// Its identity. A queue that is declared again after it went has another.
    pub id: QueueId,
    /// Its name.
    pub name: Arc<str>,
    /// Survives a restart. Never true of an exclusive queue.
    pub durable: bool,
    /// The connection that alone may use it.
    pub exclusive_owner: Option<ConnectionId>,
    /// Goes with its last consumer.
    pub auto_delete: bool,
    /// Its arguments, as declared or last updated.
    pub arguments: Arc<FieldTable>,
    /// Its arguments before the last update. A declaration can match either set.
    pub previous_arguments: Option<FieldTable>,
    /// It delivers no messages.
    pub is_paused: bool,
    /// It belongs to a recorded MQTT session, which deletes it. Its `x-expires` argument then only reports the session's expiry interval.
    pub has_mqtt_session: bool,
    /// Its type.
    pub kind: QueueKind,
    /// The queue comes from a broker that listed it without `x-queue-type`, so the HTTP API does not add that argument.
    pub has_implicit_type: bool,
    /// The shard that owns it.
    pub location: QueueLocation,
    /// The policies that count for it.
    pub policies: Applied,
    /// What is in force: its arguments and policies together.
    pub settings: Arc<QueueSettings>,
    /// Its last dead letter route, while `settings` has no exchange.
    pub former_route: Option<Arc<crate::DeadLetterRoute>>,
    /// It is the server's own: messages of the delayed exchange of its name wait there, for so long as this range is for.
    pub delays: Option<u8>,
}

impl QueueRecord {
    /// The arguments that recreate this record from a snapshot.
    #[must_use]
    pub fn stored_arguments(&self) -> FieldTable {
        let mut stored = FieldTable::clone(&self.arguments);
        if self.has_implicit_type {
            arguments::make_type_implicit(&mut stored);
        }
        stored
    }

    /// What the queue itself needs to know.
    #[must_use]
    pub fn machine_settings(&self) -> Settings {
        // What bounds a stream is not the queue's affair.
        let mut limits =
            if self.kind == QueueKind::Stream { QueueLimits::default() } else { self.settings.limits.clone() };
        limits.dispatch = self.dispatch();
        if self.has_mqtt_session {
            let by_policy =
                QueueSettings::new(self.kind, &self.name, &FieldTable::default(), &self.policies.definition()).limits;
            (limits.expires_ms, limits.expires_though_declared) =
                (by_policy.expires_ms, by_policy.expires_though_declared);
        }
        Settings {
            auto_delete: self.auto_delete,
            consumer_strategy: self.consumer_strategy(),
            durable: self.durable,
            deliver_before_sync: self.settings.deliver_before_sync,
            limits: (limits != QueueLimits::default()).then(|| Box::new(limits)),
        }
    }

    /// How long the consumers of a dead node keep their messages. It applies to quorum queues, except those of MQTT sessions: an MQTT
    /// client that reconnects to another node must receive its unacknowledged messages first.
    #[must_use]
    pub fn consumer_disconnected_timeout_ms(&self, default_ms: u64) -> u64 {
        if self.kind != QueueKind::Quorum || self.name.starts_with(MQTT_QUEUE_PREFIX) {
            return 0;
        }
        self.settings.consumer_disconnected_timeout_ms.unwrap_or(default_ms)
    }

    /// The pause, the delivery rate and the message groups that are in effect.
    #[must_use]
    pub fn dispatch(&self) -> Dispatch {
        if self.kind == QueueKind::Stream {
            return Dispatch::default();
        }
        // A persistent MQTT session derives packet identifiers from sequence numbers. If a message overtook an unfinished one with the
        // same identifier, a QoS 2 client would discard it as a duplicate.
        let is_mqtt_session = self.durable && is_mqtt_session_queue(&self.name);
        let Dispatch { rate, grouping, .. } = self.settings.limits.dispatch.clone();
        Dispatch { is_paused: self.is_paused, rate, grouping: grouping.filter(|_| !is_mqtt_session) }
    }

    /// The type that a redeclaration without `x-queue-type` means if a default type is configured.
    #[must_use]
    pub fn implied_kind(&self, arguments: &FieldTable) -> QueueKind {
        equivalence::matching_previous_kind(self, arguments).unwrap_or(self.kind)
    }

    /// With a single active consumer priorities decide in quorum queues only, as with RabbitMQ.
    fn consumer_strategy(&self) -> ConsumerStrategy {
        match (self.settings.single_active_consumer, self.kind) {
            (false, _) => ConsumerStrategy::All,
            (true, QueueKind::Quorum) => ConsumerStrategy::OneByPriority,
            (true, _) => ConsumerStrategy::OneByArrival,
        }
    }
}

/// What becomes of a declare.
#[derive(Clone, Debug)]
pub enum Declared {
    /// The queue is there, and as the declare wants it.
    Existing(Arc<QueueRecord>),
    /// There is no such queue, and it may be made.
    New,
}

/// All queue records.
///
/// Invariant: each is found by name and by identity, an exclusive one by its owner too; no owner has an empty set.
#[derive(Debug, Default)]
pub(super) struct Queues {
    by_name: HashMap<Arc<str>, Arc<QueueRecord>>,
    pub(super) names: SortedNames,
    by_id: BTreeMap<QueueId, Arc<QueueRecord>>,
    by_owner: BTreeSet<(ConnectionId, QueueId)>,
    /// Queues whose overflow behaviour has changed. Routes depend on it, and routing tables keep the record that was bound.
    changed_overflow: FxHashSet<QueueId>,
}

impl Queues {
    pub(super) fn find(&self, name: &str) -> Option<&Arc<QueueRecord>> {
        self.by_name.get(name)
    }

    pub(super) fn get(&self, id: QueueId) -> &Arc<QueueRecord> {
        self.by_id.get(&id).expect("bindings lead to queues that exist")
    }

    /// The newest queues. Streams and node-local queues have their own ranges of IDs, above those of the other queues.
    fn recent(&self) -> impl Iterator<Item = &Arc<QueueRecord>> {
        /// Covers a few kinds of clients that declare their queues at the same time.
        const RECENT_QUEUES: usize = 8;
        let boundary = QueueId(0).of_stream();
        let ranges = [self.by_id.range(..boundary), self.by_id.range(boundary..)];
        ranges.into_iter().flat_map(|range| range.rev().take(RECENT_QUEUES)).map(|(_, record)| record)
    }

    /// Reuses the settings of a recent queue if they are equal. They are twice as large as the rest of a record.
    fn share_settings(&self, settings: QueueSettings) -> Arc<QueueSettings> {
        let shared = self.recent().map(|it| &it.settings).find(|other| ***other == settings);
        shared.cloned().unwrap_or_else(|| Arc::new(settings))
    }

    /// Reuses the table of a recent queue with identical arguments. Even a table with one entry takes over 600 bytes.
    fn share_arguments(&self, arguments: FieldTable) -> Arc<FieldTable> {
        let mut recent = self.recent().map(|it| &it.arguments);
        let shared = recent.find(|other| ***other == arguments && is_identical(other, &arguments));
        shared.cloned().unwrap_or_else(|| Arc::new(arguments))
    }

    fn insert(&mut self, record: &Arc<QueueRecord>) {
        let before = self.by_id.insert(record.id, Arc::clone(record));
        assert!(before.is_none(), "the identity of a queue is never used twice");
        self.by_name.insert(Arc::clone(&record.name), Arc::clone(record));
        self.names.insert(&record.name);
        if let Some(owner) = record.exclusive_owner {
            self.by_owner.insert((owner, record.id));
        }
    }

    /// Puts another record of the same queue in the place of the one there.
    pub(super) fn replace(&mut self, record: &Arc<QueueRecord>) {
        let replaced = self.by_id.insert(record.id, Arc::clone(record));
        if replaced.is_some_and(|replaced| replaced.settings.overflow != record.settings.overflow) {
            self.changed_overflow.insert(record.id);
        }
        self.by_name.insert(Arc::clone(&record.name), Arc::clone(record));
    }

    /// Replaces the records from routing tables that are too old for a route.
    #[inline]
    pub(super) fn refresh(&self, routed: &mut [Arc<QueueRecord>]) {
        if !self.changed_overflow.is_empty() {
            for record in routed.iter_mut().filter(|record| self.changed_overflow.contains(&record.id)) {
                *record = Arc::clone(self.get(record.id));
            }
        }
    }

    fn remove(&mut self, record: &QueueRecord) {
        self.by_id.remove(&record.id);
        self.changed_overflow.remove(&record.id);
        self.by_name.remove(&record.name);
        shrink_if_sparse(&mut self.by_name);
        self.names.remove(&record.name);
        if let Some(owner) = record.exclusive_owner {
            self.by_owner.remove(&(owner, record.id));
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.by_name.is_empty() && self.by_id.is_empty() && self.by_owner.is_empty()
    }
}

impl Topology {
    /// All queues, oldest first.
    pub fn queues(&self) -> impl Iterator<Item = &Arc<QueueRecord>> {
        self.queues.by_id.values()
    }

    /// The number of queues, exclusive ones among them.
    #[must_use]
    pub fn queue_count(&self) -> usize {
        self.queues.by_id.len()
    }

    /// The queue of this name.
    #[must_use]
    #[inline]
    pub fn find_queue(&self, name: &str) -> Option<&Arc<QueueRecord>> {
        self.queues.find(name)
    }

    /// The queue with this identity.
    #[must_use]
    pub fn find_queue_by_id(&self, id: QueueId) -> Option<&Arc<QueueRecord>> {
        self.queues.by_id.get(&id).or_else(|| self.delays.find(id))
    }

    /// The exclusive queues of a connection, oldest first.
    #[must_use]
    pub fn exclusive_queues_of(&self, connection: ConnectionId) -> Vec<Arc<QueueRecord>> {
        let owned = self.queues.by_owner.range((connection, QueueId(0))..=(connection, QueueId(u64::MAX)));
        owned.map(|&(_, id)| Arc::clone(self.queues.get(id))).collect()
    }

    /// Checks a `queue.declare` and changes nothing.
    ///
    /// # Errors
    /// 404 when passive and there is none; 405 when it is exclusive to another connection, or exclusive and declared as
    /// not, or the other way round; 406 when other properties differ or an argument makes no sense; 403 for reserved names.
    pub fn check_declare_queue(&self, d: &QueueDeclare<'_>) -> Result<Declared, Exception> {
        let found = self.find_queue(d.name);
        if d.passive {
            let Some(record) = found else { return Err(self.no_queue(d.name, method::QUEUE_DECLARE)) };
            self.refuse_locked(record, d.connection, method::QUEUE_DECLARE)?;
            return Ok(Declared::Existing(Arc::clone(record)));
        }
        // Reserved even if the queue exists: a client does not declare again what got a made-up name.
        if !d.server_named && d.name.starts_with(RESERVED_PREFIX) {
            let text = format!("queue name '{}' contains reserved prefix 'amq.*'", d.name);
            return Err(Exception::new(ReplyCode::AccessRefused, text, method::QUEUE_DECLARE));
        }
        if let Some(record) = found {
            if record.exclusive_owner != d.owner() {
                return Err(self.locked(record, method::QUEUE_DECLARE));
            }
            equivalence::check_queue(record, d, &self.queue_text(d.name))?;
            return Ok(Declared::Existing(Arc::clone(record)));
        }
        self.check_queue_properties(d).map(|()| Declared::New)
    }

    /// Checks the properties and arguments of a new queue, whether or not its name is free.
    ///
    /// # Errors
    /// 406 if they are invalid.
    pub fn check_queue_properties(&self, d: &QueueDeclare<'_>) -> Result<(), Exception> {
        if d.server_named {
            arguments::check_server_named(d.arguments)?;
        }
        arguments::check(d, &self.queue_text(d.name))?;
        Ok(())
    }

    /// Returns the existing quorum queue if a non-exclusive declaration asks for a classic queue of its name.
    ///
    /// # Errors
    /// 406 if an argument that both queue types support differs.
    pub fn check_relaxed_redeclaration(&self, d: &QueueDeclare<'_>) -> Result<Option<Arc<QueueRecord>>, Exception> {
        let is_classic = !d.passive && !d.exclusive && QueueKind::of(d.arguments) == Some(QueueKind::Classic);
        let Some(record) = self.find_queue(d.name).filter(|record| is_classic && record.kind == QueueKind::Quorum)
        else {
            return Ok(None);
        };
        equivalence::check_relaxed(record, d, &self.queue_text(d.name))?;
        Ok(Some(Arc::clone(record)))
    }

    /// Makes the record of a queue whose declare was checked and found [`Declared::New`]. If the name has been taken
    /// meanwhile, the record that has it is returned and nothing changes.
    ///
    /// # Panics
    /// When the identity is that of another queue.
    pub fn create_queue(&mut self, id: QueueId, location: QueueLocation, d: &QueueDeclare<'_>) -> Arc<QueueRecord> {
        if let Some(record) = self.find_queue(d.name) {
            return Arc::clone(record);
        }
        let kind = QueueKind::of(d.arguments).unwrap_or(QueueKind::Classic);
        let id = if kind == QueueKind::Stream { id.of_stream() } else { id };
        let policies = self.policies_for_queue(kind, d.name);
        let settings = QueueSettings::new(kind, d.name, d.arguments, &policies.definition());
        let mut arguments = d.arguments.inner().clone();
        let has_implicit_type = arguments.remove(IMPLICIT_TYPE).is_some() && !arguments.contains_key(QUEUE_TYPE);
        let record = Arc::new(QueueRecord {
            id,
            name: d.name.into(),
            durable: d.is_durable(),
            exclusive_owner: d.owner(),
            auto_delete: d.auto_delete,
            arguments: self.queues.share_arguments(arguments.into()),
            previous_arguments: None,
            is_paused: false,
            has_mqtt_session: false,
            kind,
            has_implicit_type,
            location,
            policies,
            settings: self.queues.share_settings(settings),
            former_route: None,
            delays: None,
        });
        self.queues.insert(&record);
        self.changed_queues.push(id);
        self.note_queue(&record);
        self.changed();
        record
    }

    /// Deletes `previous`, and creates a queue of the same name that takes over its bindings and its pause. No auto-delete exchange
    /// is deleted. Every node applies these rules to a committed change, so a change of them needs a feature level.
    ///
    /// # Errors
    /// 406 if the new type does not permit one of the bindings. Nothing has changed then.
    pub fn recreate_queue(
        &mut self,
        previous: &Arc<QueueRecord>,
        id: QueueId,
        location: QueueLocation,
        d: &QueueDeclare<'_>,
    ) -> Result<Arc<QueueRecord>, Exception> {
        if let Some(exchange) = self.exchange_refusing_type(previous.id, QueueKind::of(d.arguments)) {
            let text =
                format!("exchange '{exchange}' routes to {}, and requires a classic queue", self.queue_text(d.name));
            return Err(Exception::new(ReplyCode::PreconditionFailed, text, method::QUEUE_DECLARE));
        }
        let bindings = self.detach_bindings(Destination::Queue(previous.id));
        self.delete_queue(previous.id);
        let mut record = self.create_queue(id, location, d);
        if previous.is_paused && record.kind != QueueKind::Stream {
            record = Arc::new(QueueRecord { is_paused: true, ..QueueRecord::clone(&record) });
            self.replace_queue(&record);
        }
        self.attach_bindings(bindings, Destination::Queue(record.id), previous.durable);
        Ok(record)
    }

    /// The name of an exchange that is bound to a queue, and could not route to a queue of this type.
    #[must_use]
    pub fn exchange_refusing_type(&self, queue: QueueId, kind: Option<QueueKind>) -> Option<&str> {
        if !matches!(kind, Some(QueueKind::Quorum | QueueKind::Stream)) {
            return None;
        }
        let mut sources = self.bindings_to_queue(queue).map(|binding| binding.source);
        sources.find(|name| self.find_exchange(name).is_some_and(|it| it.routes_as == ExchangeKind::LocalRandom))
    }

    /// The record that a durable queue would have as part of an MQTT session. `None` if nothing would change.
    #[must_use]
    pub fn with_mqtt_session(&self, name: &str) -> Option<Arc<QueueRecord>> {
        let record = self.find_durable_queue(name).filter(|record| !record.has_mqtt_session)?;
        Some(Arc::new(QueueRecord { has_mqtt_session: true, ..QueueRecord::clone(record) }))
    }

    fn find_durable_queue(&self, name: &str) -> Option<&Arc<QueueRecord>> {
        self.find_queue(name).filter(|record| record.durable && record.kind != QueueKind::Stream)
    }

    /// The record that a durable queue would have with another `x-expires` argument. `None` if nothing would change.
    #[must_use]
    pub fn with_queue_expiry(&self, name: &str, expires_ms: Option<i64>) -> Option<Arc<QueueRecord>> {
        const EXPIRES: &str = "x-expires";
        let record = self.find_durable_queue(name)?;
        if record.arguments.inner().get(EXPIRES).and_then(crate::integer) == expires_ms {
            return None;
        }
        let mut arguments = record.arguments.inner().clone();
        arguments.remove(EXPIRES);
        arguments.extend(expires_ms.map(|ms| (EXPIRES.into(), amqp::AMQPValue::LongLongInt(ms))));
        let arguments = self.queues.share_arguments(arguments.into());
        let settings = QueueSettings::new(record.kind, &record.name, &arguments, &record.policies.definition());
        let settings = self.queues.share_settings(settings);
        Some(Arc::new(QueueRecord { arguments, settings, ..QueueRecord::clone(record) }))
    }

    /// Stores a changed record of an existing queue.
    pub fn replace_queue(&mut self, record: &Arc<QueueRecord>) {
        self.queues.replace(record);
        self.changed();
    }

    /// The queue of this name, for a method that uses it.
    ///
    /// # Errors
    /// 404 when there is none, 405 when it is exclusive to another connection.
    pub fn access_queue(
        &self,
        name: &str,
        connection: ConnectionId,
        method: MethodId,
    ) -> Result<Arc<QueueRecord>, Exception> {
        let Some(record) = self.find_queue(name) else { return Err(self.no_queue(name, method)) };
        self.refuse_locked(record, connection, method)?;
        Ok(Arc::clone(record))
    }

    /// Removes the record and the bindings to it, and auto-delete exchanges that lose their last binding as a source.
    pub fn delete_queue(&mut self, id: QueueId) -> Option<Arc<QueueRecord>> {
        let Some(record) = self.queues.by_id.get(&id).cloned() else { return self.drop_delays_by_id(id) };
        // While the record is there: a binding is taken apart by what it leads to.
        let used_up = self.remove_bindings_to(Destination::Queue(id));
        self.queues.remove(&record);
        self.changed_queues.push(id);
        self.note_queue_gone(&record);
        self.drop_used_up(used_up);
        self.changed();
        Some(record)
    }

    /// Refuses a connection that uses another's exclusive queue.
    ///
    /// # Errors
    /// The queue is exclusive to another connection (405).
    pub fn refuse_locked(
        &self,
        record: &QueueRecord,
        connection: ConnectionId,
        method: MethodId,
    ) -> Result<(), Exception> {
        match record.exclusive_owner {
            Some(owner) if owner != connection => Err(self.locked(record, method)),
            _ => Ok(()),
        }
    }

    fn locked(&self, record: &QueueRecord, method: MethodId) -> Exception {
        let text = format!(
            "cannot obtain exclusive access to locked {}. It could be originally declared on another connection or the \
             exclusive property value does not match that of the original declaration.",
            self.queue_text(&record.name)
        );
        Exception::new(ReplyCode::ResourceLocked, text, method)
    }
}
