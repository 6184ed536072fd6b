//! Queues, exchanges and bindings: listings, purge and delete.

use std::sync::Arc;
use std::time::Duration;

use amqp::FieldTable;
use inboxes::ShardSlot;
use metadata::events::NODE_USER;
use metadata::{VHOST_MAKER, connection_pid};
use node::Node;
use queue::{Counts, Figures, Op, QueueId, Reply, Retry, RetryOf, Token};
use rustc_hash::{FxHashMap, FxHashSet};
use serde_json::Value;
use shards::Place;
use stream::Status;
use tokio::time::{sleep, timeout};
use topology::{BindingView, DestinationKind, Exchange, QueueKind, QueueRecord, values};

use crate::health::{Availability, availability};
use crate::nodes::places;
use crate::{Admin, AdminError, Row, looks, row};

/// The fields of [`Admin::queues`]. Those that this version has no value for are empty.
pub const QUEUE_FIELDS: &[&str] = &[
    "name",
    "durable",
    "auto_delete",
    "arguments",
    "policy",
    "operator_policy",
    "effective_policy_definition",
    "pid",
    "owner_pid",
    "exclusive",
    "exclusive_consumer_pid",
    "exclusive_consumer_tag",
    "messages_ready",
    "messages_unacknowledged",
    "messages_delayed",
    "messages",
    "messages_ready_ram",
    "messages_unacknowledged_ram",
    "messages_ram",
    "messages_persistent",
    "message_bytes",
    "message_bytes_ready",
    "message_bytes_unacknowledged",
    "message_bytes_ram",
    "message_bytes_persistent",
    "head_message_timestamp",
    "disk_reads",
    "disk_writes",
    "consumers",
    "consumer_utilisation",
    "consumer_capacity",
    "memory",
    "slave_pids",
    "synchronised_slave_pids",
    "state",
    "type",
    "leader",
    "members",
    "online",
    "message_stats",
    "segments",
    "committed_offset",
    "delivery_limit",
    "delayed_retry",
    "messages_dlx",
    "message_bytes_dlx",
    "messages_ready_returned",
    "paused",
];
/// The fields of [`Admin::exchanges`].
pub const EXCHANGE_FIELDS: &[&str] = &["name", "type", "durable", "auto_delete", "internal", "arguments", "policy"];
/// The fields of [`Admin::bindings`].
pub const BINDING_FIELDS: &[&str] =
    &["source_name", "source_kind", "destination_name", "destination_kind", "routing_key", "arguments"];

/// Fields for which the queue's shard is asked.
const COUNTED: [&str; 5] = ["messages", "messages_ready", "messages_unacknowledged", "messages_delayed", "consumers"];

/// The timeout for a shard that has missed a survey.
const RETRY_TIMEOUT: Duration = Duration::from_millis(300);
/// How often a request checks whether its shards can still respond.
const AVAILABILITY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Fields for which all shards are asked at once.
const SURVEYED: [&str; 15] = [
    "messages_dlx",
    "message_bytes_dlx",
    "messages_ready_returned",
    "messages_ram",
    "message_bytes_ram",
    "message_stats",
    "memory",
    "message_bytes",
    "message_bytes_ready",
    "message_bytes_unacknowledged",
    "message_bytes_persistent",
    "messages_persistent",
    "consumer_utilisation",
    "consumer_capacity",
    "head_message_timestamp",
];

/// The delayed retry settings in RabbitMQ's notation.
fn describe_retry(retry: Option<Retry>) -> String {
    let Some(Retry { returns, min_ms, max_ms }) = retry else { return "disabled".to_owned() };
    let kind = match returns {
        RetryOf::All => "all",
        RetryOf::Failed => "failed",
        RetryOf::Returned => "returned",
    };
    format!("{kind} (min: {min_ms}ms, max: {max_ms}ms)")
}

/// Waits until some of these shards cannot respond, and returns them.
async fn await_unavailable(node: &Node, slots: &FxHashSet<ShardSlot>) -> FxHashSet<ShardSlot> {
    loop {
        let places = places(node);
        let can_respond = |slot: &ShardSlot| places.get(slot.index()).is_some_and(|it| availability(it).can_respond());
        let unavailable: FxHashSet<ShardSlot> = slots.iter().copied().filter(|slot| !can_respond(slot)).collect();
        if !unavailable.is_empty() {
            return unavailable;
        }
        sleep(AVAILABILITY_POLL_INTERVAL).await;
    }
}

/// Puts numbers in the place of those fields that are wanted.
fn add_figures(record: &QueueRecord, figures: &Figures, row: &mut Row) {
    let all = figures.counts.ready + figures.counts.unacked + figures.counts.delayed;
    let bytes = figures.ready_bytes + figures.unacked_bytes;
    let persistent = |number: u64| if record.durable { number } else { 0 };
    // Now, and not on average: whether consumers could take more at once than there is.
    let capacity: Value = match (figures.counts.consumers, figures.counts.ready) {
        (0, _) => 0.into(),
        (_, 0) => 1.0.into(),
        _ => 0.0.into(),
    };
    let fields = [
        ("message_stats", looks::message_stats(&figures.tally, record.durable)),
        ("memory", figures.memory_bytes.into()),
        ("message_bytes", bytes.into()),
        ("message_bytes_ready", figures.ready_bytes.into()),
        ("message_bytes_unacknowledged", figures.unacked_bytes.into()),
        // All that is in a durable queue is on disk.
        ("message_bytes_persistent", persistent(bytes).into()),
        ("messages_persistent", persistent(all).into()),
        ("consumer_utilisation", capacity.clone()),
        ("consumer_capacity", capacity),
        ("messages_ram", all.saturating_sub(figures.on_disk).into()),
        ("message_bytes_ram", figures.bodies_in_memory.into()),
        ("messages_dlx", figures.dead_letters.into()),
        ("message_bytes_dlx", figures.dead_letter_bytes.into()),
        ("messages_ready_returned", figures.requeued.into()),
        ("head_message_timestamp", figures.head_timestamp.map_or(Value::Null, Into::into)),
    ];
    for (name, value) in fields {
        if let Some(field) = row.get_mut(name) {
            *field = value;
        }
    }
}

impl Admin {
    /// The queues of a virtual host with these fields, oldest first. One that goes meanwhile is left out.
    ///
    /// # Errors
    /// The virtual host is not there; a shard does not answer.
    pub async fn queues(&mut self, vhost: &str, fields: &[&str]) -> Result<Vec<Row>, AdminError> {
        let vhost = self.node.vhost(vhost).ok_or_else(|| AdminError::NoSuchVhost(vhost.to_owned()))?;
        let records: Vec<Arc<QueueRecord>> = vhost.read().queues().cloned().collect();
        if fields.iter().any(|field| SURVEYED.contains(field)) {
            return Ok(self.rows_of(&records, fields).await);
        }
        let (streams, places) = (self.stream_fields(&records, fields).await, self.places());
        if !fields.iter().any(|field| COUNTED.contains(field)) {
            return Ok(records.iter().map(|record| self.queue_row(record, None, fields, &places, &streams)).collect());
        }
        let (counts, places) = (self.available_counts(&records).await?, self.places());
        let rows = records
            .iter()
            .filter_map(|record| Some(self.queue_row(record, *counts.get(&record.id)?, fields, &places, &streams)));
        Ok(rows.collect())
    }

    /// One queue with these fields, if it is there.
    pub async fn queue_named(&mut self, vhost: &str, name: &str, fields: &[&str]) -> Option<Row> {
        let record = Arc::clone(self.node.vhost(vhost)?.read().find_queue(name)?);
        self.rows_of(&[record], fields).await.pop()
    }

    /// Rows of queues, with what their shards say of them. Where nobody answers in time the numbers are missing.
    pub(crate) async fn rows_of(&mut self, records: &[Arc<QueueRecord>], fields: &[&str]) -> Vec<Row> {
        let figures = self.figures_of(records).await;
        let missed: Vec<_> = records.iter().filter(|record| !figures.contains_key(&record.id)).cloned().collect();
        let counts = self.retry_counts(missed).await;
        let (streams, places) = (self.stream_fields(records, fields).await, self.places());
        let row = |record: &Arc<QueueRecord>| {
            let figures = figures.get(&record.id);
            let counts = figures.map(|figures| figures.counts).or_else(|| counts.get(&record.id).copied().flatten());
            let mut row = self.queue_row(record, counts, fields, &places, &streams);
            if let Some(figures) = figures {
                add_figures(record, figures, &mut row);
            }
            if let Some(state) = row.get_mut("state").filter(|state| counts.is_none() && *state == "running") {
                *state = "unknown".into();
            }
            row
        };
        records.iter().map(row).collect()
    }

    /// Like [`Self::available_counts`], for queues that a survey missed, for example during a leader change. It waits only briefly.
    pub(crate) async fn retry_counts(&mut self, missed: Vec<Arc<QueueRecord>>) -> FxHashMap<QueueId, Option<Counts>> {
        match timeout(RETRY_TIMEOUT, self.available_counts(&missed)).await {
            Ok(Ok(counts)) => counts,
            _ => missed.iter().map(|record| (record.id, None)).collect(),
        }
    }

    /// The counts of queues. They are `None` if the queue's shard has no quorum, or loses it meanwhile. Deleted queues are omitted.
    pub(crate) async fn available_counts(
        &mut self,
        records: &[Arc<QueueRecord>],
    ) -> Result<FxHashMap<QueueId, Option<Counts>>, AdminError> {
        let mut all: FxHashMap<_, _> = records.iter().map(|record| (record.id, None)).collect();
        let (node, mut pending) = (Arc::clone(&self.node), records.to_vec());
        while !pending.is_empty() {
            let slots: FxHashSet<ShardSlot> = pending.iter().map(|record| node.shards().slot(record)).collect();
            // This node notices a lost quorum only after a timeout.
            let unavailable = tokio::select! {
                biased;
                unavailable = await_unavailable(&node, &slots) => unavailable,
                counts = self.counts(&pending) => {
                    for (record, counts) in pending.iter().zip(counts?) {
                        match counts {
                            Some(counts) => all.insert(record.id, Some(counts)),
                            None => all.remove(&record.id),
                        };
                    }
                    break;
                }
            };
            pending.retain(|record| !unavailable.contains(&node.shards().slot(record)));
        }
        Ok(all)
    }

    /// Whether there is a queue of this name.
    #[must_use]
    pub fn has_queue(&self, vhost: &str, name: &str) -> bool {
        self.node.vhost(vhost).is_some_and(|vhost| vhost.read().find_queue(name).is_some())
    }

    /// Whether a queue exists and is exclusive.
    #[must_use]
    pub fn is_exclusive_queue(&self, vhost: &str, name: &str) -> bool {
        self.find_queue(vhost, name).is_ok_and(|record| record.exclusive_owner.is_some())
    }

    /// How many durable queues there are.
    #[must_use]
    pub fn durable_queue_count(&self) -> usize {
        let vhosts = self.node.directory().vhosts();
        vhosts.iter().map(|vhost| vhost.read().queues().filter(|record| record.durable).count()).sum()
    }

    /// Whether a delayed message or a retained MQTT message exists. A delayed exchange that does not respond counts as not empty.
    pub async fn may_have_delayed_or_retained(&mut self) -> bool {
        let mut records = Vec::new();
        for vhost in self.node.directory().vhosts() {
            if vhost.mqtt().retained_from(std::ops::Bound::Unbounded).next().is_some() {
                return true;
            }
            records.extend(vhost.read().all_queues().filter(|record| record.delays.is_some()).cloned());
        }
        let mut counts = self.retry_counts(records).await.into_values();
        counts.any(|counts| counts.is_none_or(|counts| counts.ready + counts.unacked + counts.delayed > 0))
    }

    /// The counts of queues; `None` of one that is gone.
    pub(crate) async fn counts(&mut self, records: &[Arc<QueueRecord>]) -> Result<Vec<Option<Counts>>, AdminError> {
        let question = |record: &Arc<QueueRecord>| {
            let queue = record.id;
            (self.node.shards().slot(record), move |token: Token| Op::Count { queue, token })
        };
        let replies = self.link.ask(records.iter().map(question)).await;
        let streams = shards::stream_statuses(self.node.shards().context(), records).await;
        let count = |(reply, record): (Option<Reply>, &Arc<QueueRecord>)| match reply {
            Some(Reply::Counts(counts)) => {
                let stream = streams.get(&record.id);
                Ok(Some(Counts { ready: stream.map_or(counts.ready, |stream| stream.messages), ..counts }))
            }
            Some(_) => Ok(None),
            None => Err(AdminError::Unavailable("timed out waiting for the queue's leader".to_owned())),
        };
        replies.into_iter().zip(records).map(count).collect()
    }

    /// The status of the streams among these queues, if one of the fields needs it.
    async fn stream_fields(&self, records: &[Arc<QueueRecord>], fields: &[&str]) -> FxHashMap<QueueId, Status> {
        let is_needed = fields.iter().any(|field| matches!(*field, "segments" | "committed_offset"));
        shards::stream_statuses(self.node.shards().context(), if is_needed { records } else { &[] }).await
    }

    fn queue_row(
        &self,
        record: &QueueRecord,
        counts: Option<Counts>,
        fields: &[&str],
        places: &[Place],
        streams: &FxHashMap<QueueId, Status>,
    ) -> Row {
        let stream = streams.get(&record.id).copied();
        let nowhere = Place::default();
        let place = places.get(self.node.shards().slot(record).index()).unwrap_or(&nowhere);
        let fields =
            fields.iter().map(|field| ((*field).to_owned(), self.queue_field(record, counts, stream, field, place)));
        fields.collect()
    }

    fn queue_field(
        &self,
        record: &QueueRecord,
        counts: Option<Counts>,
        stream: Option<Status>,
        field: &str,
        place: &Place,
    ) -> Value {
        let node = place.leader.as_deref().unwrap_or_default();
        let policy = |policy: &Option<Arc<topology::policy::Policy>>| {
            policy.as_ref().map_or(Value::Null, |policy| policy.name().into())
        };
        let counted = |count: fn(Counts) -> u64| counts.map_or(Value::Null, |counts| count(counts).into());
        let of_stream = |number: fn(Status) -> Option<u64>| stream.and_then(number).map_or(Value::Null, Into::into);
        // RabbitMQ lists the exclusive queues of MQTT sessions as durable, and has a type of its own for those of QoS 0.
        let is_of_mqtt = record.exclusive_owner.is_some() && record.name.starts_with(metadata::mqtt::QUEUE_PREFIX);
        match field {
            "name" => record.name.as_ref().into(),
            "durable" => (record.durable || is_of_mqtt).into(),
            "auto_delete" => record.auto_delete.into(),
            "exclusive" => record.exclusive_owner.is_some().into(),
            "paused" => record.is_paused.into(),
            "arguments" => values::triples(&record.arguments),
            "policy" => policy(&record.policies.policy),
            "operator_policy" => policy(&record.policies.operator),
            "effective_policy_definition" => Value::Object(record.policies.definition()),
            "pid" => format!("<{node}.1.{}.{}>", record.id.0, self.node.shards().slot(record).index()).into(),
            // An exclusive queue is in the memory of its connection's node.
            "owner_pid" => record.exclusive_owner.map_or(Value::Null, |owner| connection_pid(node, owner.0).into()),
            "messages_ready" => counted(|counts| counts.ready),
            "messages_unacknowledged" => counted(|counts| counts.unacked),
            "messages_delayed" => counted(|counts| counts.delayed),
            "messages" => counted(|counts| counts.ready + counts.unacked + counts.delayed),
            "consumers" => counted(|counts| counts.consumers.into()),
            "segments" => of_stream(|status| Some(status.segments)),
            "committed_offset" => of_stream(|status| status.next_offset.checked_sub(1)),
            "state" => match availability(place) {
                _ if counts.is_some() && !place.needs_frozen_disk => "running".into(),
                Availability::Running => "running".into(),
                Availability::Minority => "minority".into(),
                Availability::Electing | Availability::OwnerDown => "down".into(),
            },
            "delivery_limit" if record.kind == QueueKind::Quorum => {
                record.settings.limits.delivery_limit.map_or_else(|| "unlimited".into(), Into::into)
            }
            "delayed_retry" => describe_retry(record.settings.limits.retry).into(),
            "type" if is_of_mqtt && record.name.ends_with("qos0") => "rabbit_mqtt_qos0_queue".into(),
            "type" => record.kind.name().into(),
            "leader" => node.into(),
            "members" => place.members.as_slice().into(),
            "online" => place.online.as_slice().into(),
            _ => Value::Null,
        }
    }

    /// Drops the ready messages of a queue, and answers how many there were.
    ///
    /// # Errors
    /// Virtual host or queue are not there.
    pub async fn purge_queue(&mut self, vhost: &str, name: &str) -> Result<u64, AdminError> {
        let record = self.find_queue(vhost, name)?;
        if record.kind == QueueKind::Stream {
            return Err(AdminError::Refused("not_supported: a stream cannot be purged".to_owned()));
        }
        let queue = record.id;
        let purge = move |token: Token| Op::Purge { queue, token: Some(token) };
        match self.remove_audited("queue.purge", vhost, &record, purge).await {
            Some(Reply::Purged(messages)) => {
                self.node.events().queue_purged(vhost, name, self.link.user(), messages);
                Ok(messages)
            }
            Some(_) => Err(self.queue_is_gone(vhost, &record)),
            None => Err(AdminError::Unavailable("timed out waiting for the queue's leader".to_owned())),
        }
    }

    /// Deletes a queue, and answers how many messages were ready.
    ///
    /// # Errors
    /// Virtual host or queue are not there; it has consumers (`if_unused`) or messages (`if_empty`); it is exclusive.
    pub async fn delete_queue(
        &mut self,
        vhost: &str,
        name: &str,
        if_unused: bool,
        if_empty: bool,
    ) -> Result<u64, AdminError> {
        let record = self.find_queue(vhost, name)?;
        if record.exclusive_owner.is_some() {
            return Err(AdminError::Refused("Queue is exclusive: it is deleted when its connection closes".to_owned()));
        }
        let queue = record.id;
        let delete = move |token: Token| Op::Delete { queue, if_unused, if_empty, token: Some(token) };
        let messages = match self.remove_audited("queue.delete", vhost, &record, delete).await {
            Some(Reply::Deleted(messages)) => messages,
            Some(Reply::InUse) => return Err(AdminError::Refused("Queue is in use".to_owned())),
            Some(Reply::NotEmpty) => return Err(AdminError::Refused("Queue is not empty".to_owned())),
            Some(_) => return Err(self.queue_is_gone(vhost, &record)),
            None => return Err(AdminError::Unavailable("timed out waiting for the queue's leader".to_owned())),
        };
        self.remove_queue_record(queue).await?;
        Ok(messages)
    }

    /// The error of a request that a shard has answered with [`Reply::Gone`].
    fn queue_is_gone(&self, vhost: &str, record: &QueueRecord) -> AdminError {
        match self.node.unreachable_owner(record.location) {
            Some(owner) => AdminError::Unavailable(format!("this node cannot reach the queue's node '{owner}'")),
            None => no_queue(vhost, &record.name),
        }
    }

    /// Removes the record of a queue that its shard has deleted, and waits for that. The replicas request the same removal, but
    /// their requests can arrive after this node's barrier.
    async fn remove_queue_record(&self, queue: QueueId) -> Result<(), AdminError> {
        self.node.shards().forget_queue(queue);
        Ok(self.node.wait_for_metadata().await?)
    }

    /// Whether a queue is listed without `x-queue-type`, as on the broker that it was imported from.
    #[must_use]
    pub fn has_implicit_type(&self, vhost: &str, name: &str) -> bool {
        self.find_queue(vhost, name).is_ok_and(|record| record.has_implicit_type)
    }

    /// Sends a purge or a deletion to the queue's shard, and adds it to the audit trail. Returns `None` after a timeout.
    async fn remove_audited(
        &mut self,
        action: &'static str,
        vhost: &str,
        queue: &QueueRecord,
        op: impl FnOnce(Token) -> Op,
    ) -> Option<Reply> {
        let record = self.audit(action, vhost, &queue.name);
        let reply = self.link.ask([(self.node.shards().slot(queue), op)]).await.pop().flatten()?;
        match reply {
            Reply::Purged(messages) | Reply::Deleted(messages) => record.with("messages", messages).succeeded(),
            _ => record.discard(),
        }
        Some(reply)
    }

    pub(crate) fn find_queue(&self, vhost: &str, name: &str) -> Result<Arc<QueueRecord>, AdminError> {
        let found = self.node.vhost(vhost).ok_or_else(|| AdminError::NoSuchVhost(vhost.to_owned()))?;
        let record = found.read().find_queue(name).cloned();
        record.ok_or_else(|| no_queue(vhost, name))
    }

    /// Finds a queue again after a wait. A later queue of its name can be in a new virtual host, to which the client has no access.
    pub(crate) fn find_same_queue(&self, vhost: &str, queue: &QueueRecord) -> Result<Arc<QueueRecord>, AdminError> {
        let current = self.find_queue(vhost, &queue.name)?;
        if current.id == queue.id { Ok(current) } else { Err(no_queue(vhost, &queue.name)) }
    }

    /// The exchanges of a virtual host.
    ///
    /// # Errors
    /// The virtual host is not there.
    pub fn exchanges(&self, vhost: &str) -> Result<Vec<Row>, AdminError> {
        self.select_exchanges(vhost, None)
    }

    /// The exchange with this name, or all exchanges of the virtual host.
    ///
    /// # Errors
    /// The virtual host does not exist.
    pub fn select_exchanges(&self, vhost: &str, name: Option<&str>) -> Result<Vec<Row>, AdminError> {
        let found = self.node.vhost(vhost).ok_or_else(|| AdminError::NoSuchVhost(vhost.to_owned()))?;
        let maker = {
            let parameters = self.node.directory().parameters();
            parameters.get(vhost, VHOST_MAKER, "user").cloned().unwrap_or_else(|| NODE_USER.into())
        };
        let topology = found.read();
        let describe = |exchange: &Exchange| {
            let policy = exchange.policies.policy.as_ref().map_or(Value::Null, |policy| policy.name().into());
            let is_predeclared = exchange.name.is_empty() || exchange.name.starts_with("amq.");
            let user = match &exchange.declared_by {
                Some(user) => Value::from(&**user),
                None if is_predeclared => maker.clone(),
                // Of one that was declared before this was noted nobody knows.
                None => NODE_USER.into(),
            };
            row([
                ("name", exchange.name.as_ref().into()),
                ("type", exchange.kind.name().into()),
                ("durable", exchange.durable.into()),
                ("auto_delete", exchange.auto_delete.into()),
                ("internal", exchange.internal.into()),
                ("arguments", values::triples(&exchange.arguments)),
                ("policy", policy),
                ("user_who_performed_action", user),
            ])
        };
        Ok(match name {
            Some(name) => Vec::from_iter(topology.find_exchange(name).map(describe)),
            None => topology.exchanges().map(describe).collect(),
        })
    }

    /// The number of messages that wait in a delayed exchange. `None` means another exchange type, or that a queue did not respond.
    pub async fn delayed_messages(&mut self, vhost: &str, exchange: &str) -> Option<u64> {
        let records = self.node.vhost(vhost)?.read().delays_of(exchange)?.to_vec();
        let counts = self.retry_counts(records).await.into_values();
        counts.map(|counts| counts.map(|counts| counts.ready + counts.unacked + counts.delayed)).sum()
    }

    /// The bindings of a virtual host: first those of every queue to the default exchange, then those that were made.
    ///
    /// # Errors
    /// The virtual host is not there.
    pub fn bindings(&self, vhost: &str) -> Result<Vec<Row>, AdminError> {
        self.select_bindings(vhost, None, None)
    }

    /// The bindings with the given source and destination. `None` selects all.
    ///
    /// # Errors
    /// The virtual host does not exist.
    pub fn select_bindings(
        &self,
        vhost: &str,
        source: Option<&str>,
        destination: Option<(DestinationKind, &str)>,
    ) -> Result<Vec<Row>, AdminError> {
        let vhost = self.node.vhost(vhost).ok_or_else(|| AdminError::NoSuchVhost(vhost.to_owned()))?;
        let topology = vhost.read();
        let binding = |source: &str, destination: &str, kind: &str, key: &str, arguments: Value| {
            row([
                ("source_name", source.into()),
                ("source_kind", "exchange".into()),
                ("destination_name", destination.into()),
                ("destination_kind", kind.into()),
                ("routing_key", key.into()),
                ("arguments", arguments),
            ])
        };
        let queues = match (source, destination) {
            (None | Some(""), None) => topology.queues().collect(),
            (None | Some(""), Some((DestinationKind::Queue, name))) => Vec::from_iter(topology.find_queue(name)),
            _ => Vec::new(),
        };
        let default =
            |queue: &Arc<QueueRecord>| binding("", &queue.name, "queue", &queue.name, Value::Array(Vec::new()));
        let mut rows: Vec<Row> = queues.into_iter().map(default).collect();
        let views: Vec<BindingView<'_>> = match (source, destination) {
            (_, Some((kind, name))) => {
                topology.bindings_to(kind, name).filter(|view| source.is_none_or(|it| it == view.source)).collect()
            }
            (Some(source), None) => topology.bindings_from(source).collect(),
            (None, None) => topology.bindings().collect(),
        };
        rows.extend(views.into_iter().map(|view| {
            let kind = destination_kind(view.destination_kind);
            binding(view.source, view.destination, kind, view.routing_key, values::triples(view.arguments))
        }));
        Ok(rows)
    }
}

impl Admin {
    /// The keys and arguments of the bindings that were made between an exchange and a queue, or another exchange.
    #[must_use]
    pub fn bindings_between(
        &self,
        vhost: &str,
        source: &str,
        destination: &str,
        to_queue: bool,
    ) -> Vec<(String, FieldTable)> {
        let kind = if to_queue { DestinationKind::Queue } else { DestinationKind::Exchange };
        let Some(vhost) = self.node.vhost(vhost) else { return Vec::new() };
        let topology = vhost.read();
        let found = topology.bindings_to(kind, destination).filter(|binding| binding.source == source);
        found.map(|binding| (binding.routing_key.to_owned(), binding.arguments.clone())).collect()
    }

    /// Whether there is an exchange of this name.
    #[must_use]
    pub fn has_exchange(&self, vhost: &str, name: &str) -> bool {
        self.node.vhost(vhost).is_some_and(|vhost| vhost.read().find_exchange(name).is_some())
    }
}

/// The word for what a binding leads to.
pub(crate) fn destination_kind(kind: DestinationKind) -> &'static str {
    match kind {
        DestinationKind::Queue => "queue",
        DestinationKind::Exchange => "exchange",
    }
}

pub(crate) fn no_queue(vhost: &str, name: &str) -> AdminError {
    AdminError::NotFound(format!("no queue '{name}' in vhost '{vhost}'"))
}
