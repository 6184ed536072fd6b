//! Publishers and consumers of the stream protocol: listings, and where the nodes take such clients.

use std::sync::Arc;

use inboxes::ProtocolKind;
use metadata::{Change, Op};
use runtime::background;
use serde_json::{Value, json};
use stream_connection::{partitions_of, store_offset};
use tokio::sync::oneshot;
use topology::{QueueKind, QueueRecord};

use crate::queues::no_queue;
use crate::remote_streams::StreamQuery;
use crate::request::{Request, StreamClients};
use crate::{Admin, AdminError, Row};

/// Most partitions of one request when the configured limit is `infinity`. The names of all of them are built in memory.
const MAX_PARTITIONS: usize = 10_000;

/// A super stream that is to be made.
#[derive(Clone, Debug, PartialEq)]
pub struct SuperStream {
    /// Its name.
    pub name: String,
    /// By which messages come to its streams: each key has one, whose name ends with it.
    pub binding_keys: Vec<String>,
    /// Those of the streams, as queues have them.
    pub arguments: Row,
}

/// The fields of [`Admin::stream_copies`], in the words of `rabbitmq-streams stream_status`.
pub const STREAM_COPY_FIELDS: &[&str] =
    &["role", "node", "epoch", "offset", "committed_offset", "committed_chunk_id", "first_offset", "segments"];
/// The fields of [`Admin::stream_publishers`].
pub const STREAM_PUBLISHER_FIELDS: &[&str] = &[
    "connection_pid",
    "publisher_id",
    "stream",
    "reference",
    "messages_published",
    "messages_confirmed",
    "messages_errored",
];
/// The fields of [`Admin::stream_consumers`].
pub const STREAM_CONSUMER_FIELDS: &[&str] = &[
    "connection_pid",
    "subscription_id",
    "stream",
    "messages_consumed",
    "offset",
    "offset_lag",
    "credits",
    "active",
    "activity_status",
    "properties",
];

impl Admin {
    /// What a stream remembers: `offsets` of consumers, and last publishing ids of `writers`, by reference.
    ///
    /// # Errors
    /// There is no such stream, or no current replica responds.
    pub async fn stream_tracking(&self, vhost: &str, name: &str) -> Result<Value, AdminError> {
        self.tracking_of(&*self.find_stream(vhost, name)?).await
    }

    pub(crate) async fn tracking_of(&self, record: &QueueRecord) -> Result<Value, AdminError> {
        self.read_current(record, StreamQuery::Tracking, Some, async { Ok(self.local_tracking(record)) }).await
    }

    pub(crate) fn local_tracking(&self, record: &QueueRecord) -> Value {
        let tracking = self.node.shards().stream(record).state().tracking;
        let text = |(reference, number): (&[u8], u64)| (String::from_utf8_lossy(reference).into_owned(), number.into());
        let (offsets, writers): (Row, Row) =
            (tracking.offsets().map(text).collect(), tracking.publishers().map(text).collect());
        json!({"offsets": offsets, "writers": writers})
    }

    fn find_stream(&self, vhost: &str, name: &str) -> Result<Arc<QueueRecord>, AdminError> {
        let record = self.find_queue(vhost, name)?;
        if record.kind == QueueKind::Stream { Ok(record) } else { Err(no_queue(vhost, name)) }
    }

    /// Sets the offset that a consumer has stored to 0.
    ///
    /// # Errors
    /// There is no such stream or offset, or no majority of the nodes.
    pub async fn reset_offset(&self, vhost: &str, name: &str, reference: &str) -> Result<(), AdminError> {
        let record = self.find_stream(vhost, name)?;
        if self.tracking_of(&record).await?["offsets"].get(reference).is_none() {
            return Err(AdminError::Unavailable(
                "There is no stored offset for this reference, no need to reset".to_owned(),
            ));
        }
        let audit = self.audit("stream_offset.reset", vhost, name).with("reference", reference);
        let is_stored = store_offset(&self.node, &record, reference, 0).await;
        is_stored.then(|| audit.succeeded()).ok_or_else(|| {
            AdminError::Unavailable("the stream is not writable now; the offset will be reset when it is".to_owned())
        })
    }

    /// Ends all publishers and subscriptions of the stream protocol on a stream; their clients make them again. Answers the node that writes it.
    ///
    /// # Errors
    /// There is no such stream, or it has no leader.
    pub async fn restart_stream(&mut self, vhost: &str, name: &str) -> Result<String, AdminError> {
        let record = self.restart_own_stream(vhost, name)?;
        self.ask_others(&Request::RestartStream { vhost: vhost.into(), stream: name.into() }).await;
        let (leader, _) = self.node.shards().places_of(&record);
        leader.ok_or_else(|| AdminError::Unavailable(format!("stream {name} has no leader")))
    }

    pub(crate) fn restart_own_stream(&self, vhost: &str, name: &str) -> Result<Arc<QueueRecord>, AdminError> {
        self.find_stream(vhost, name).inspect(|record| self.node.shards().stream_users().gone(record.id))
    }

    /// When the first message of a stream was published, in milliseconds since 1970. 0: it has none.
    ///
    /// # Errors
    /// There is no such stream, or the disk cannot be read.
    pub async fn first_timestamp_ms(&self, vhost: &str, name: &str) -> Result<i64, AdminError> {
        let record = self.find_stream(vhost, name)?;
        match self.node.shards().is_remote_stream(&record) {
            true => self.ask_replica(&record, StreamQuery::FirstTimestamp, |it| it.as_i64()).await,
            false => self.local_first_timestamp_ms(&record).await,
        }
    }

    pub(crate) async fn local_first_timestamp_ms(&self, record: &QueueRecord) -> Result<i64, AdminError> {
        let stream = self.node.shards().stream(record);
        let (answer, answered) = oneshot::channel();
        background::run(move || _ = answer.send(stream.first_timestamp_ms()));
        match answered.await {
            Ok(Ok(timestamp)) => Ok(timestamp.unwrap_or(0)),
            Ok(Err(error)) => Err(AdminError::Unavailable(error.to_string())),
            Err(_) => Err(AdminError::Unavailable("the node is shutting down".to_owned())),
        }
    }

    /// The copies of a stream, as each node sees its own.
    ///
    /// # Errors
    /// There is no such stream.
    pub async fn stream_copies(&mut self, vhost: &str, name: &str) -> Result<Vec<Row>, AdminError> {
        let record = self.find_stream(vhost, name)?;
        let request = Request::StreamCopy { vhost: vhost.into(), stream: name.into() };
        let own = self.has_open_replica(&record).then(|| self.own_stream_copy(&record));
        let mut rows = self.with_others(own.into_iter().collect(), &request).await;
        rows.sort_by(|one, other| one["node"].as_str().cmp(&other["node"].as_str()));
        Ok(rows)
    }

    /// What another node is answered that wants to know of the copy here.
    pub(crate) fn answer_stream_copy(&self, vhost: &str, name: &str) -> Vec<Row> {
        self.find_queue(vhost, name)
            .ok()
            .filter(|record| self.has_open_replica(record))
            .map(|record| self.own_stream_copy(&record))
            .into_iter()
            .collect()
    }

    /// A replica that is still catching up counts.
    fn has_open_replica(&self, record: &QueueRecord) -> bool {
        self.node.shards().table().is_stored_locally(record.location)
    }

    fn own_stream_copy(&self, record: &QueueRecord) -> Row {
        let status = self.node.shards().stream(record).status();
        let view = record.location.shard().and_then(|shard| self.node.groups().status(shard));
        let role = if view.as_ref().is_some_and(|view| view.leading) { "writer" } else { "replica" };
        // Readers see only what is committed, and it is all that the files have.
        let last = status.next_offset.checked_sub(1).map_or(json!(-1), Value::from);
        crate::row([
            ("role", role.into()),
            ("node", self.node.settings().node_name.as_str().into()),
            ("epoch", view.map_or(0, |view| view.term.0).into()),
            ("offset", last.clone()),
            ("committed_offset", last),
            ("committed_chunk_id", status.last_chunk.map_or(json!(-1), Value::from)),
            ("first_offset", status.first_offset.into()),
            ("segments", status.segments.into()),
        ])
    }

    /// All publishers of the stream protocol, on all nodes, each with its connection.
    pub async fn stream_publishers(&mut self) -> Vec<Row> {
        self.stream_work(StreamClients::Publishers).await
    }

    /// All consumers of the stream protocol, on all nodes, each with its connection.
    pub async fn stream_consumers(&mut self) -> Vec<Row> {
        self.stream_work(StreamClients::Consumers).await
    }

    async fn stream_work(&mut self, of: StreamClients) -> Vec<Row> {
        let own = self.own_stream_work(of).await;
        self.with_others(own, &Request::StreamWork { of }).await
    }

    pub(crate) async fn own_stream_work(&self, of: StreamClients) -> Vec<Row> {
        let mut rows = Vec::new();
        for (handle, description) in self.describe().await {
            let Some(info) = handle.info.get().filter(|info| info.protocol == ProtocolKind::Stream) else { continue };
            let work = if of == StreamClients::Publishers {
                description.stream_publishers
            } else {
                description.stream_consumers
            };
            for item in work {
                let Value::Object(mut row) = item else { continue };
                row.insert("connection_pid".to_owned(), self.connection_pid(handle.id.0).into());
                row.insert("vhost".to_owned(), info.vhost.as_ref().into());
                let details = json!({
                    "name": info.name(),
                    "user": info.user,
                    "node": self.node.settings().node_name,
                    "peer_port": info.peer.port(),
                    "peer_host": self.shared.host_names.get(info.peer.ip()),
                });
                row.insert("connection_details".to_owned(), details);
                rows.push(row);
            }
        }
        rows
    }

    /// Checks a number of partitions against `stream.max_super_stream_partitions`.
    ///
    /// # Errors
    /// There are none, or too many.
    pub fn check_partition_count(&self, count: usize) -> Result<(), AdminError> {
        let max = self.node.settings().stream.max_partitions.min(MAX_PARTITIONS);
        if count == 0 {
            return Err(AdminError::Invalid("The partition number must be greater than 0".to_owned()));
        }
        if count <= max {
            return Ok(());
        }
        Err(AdminError::Invalid(format!("The partition number must be between 1 and {max}")))
    }

    /// Makes a super stream.
    ///
    /// # Errors
    /// Something of that name is there, or an argument is not valid.
    pub async fn add_super_stream(&mut self, vhost: &str, new: &SuperStream) -> Result<(), AdminError> {
        let SuperStream { name, binding_keys, arguments } = new;
        self.check_partition_count(binding_keys.len())?;
        let partitions: Vec<String> = binding_keys.iter().map(|key| format!("{name}-{key}")).collect();
        {
            let found = self.node.vhost(vhost).ok_or_else(|| AdminError::NoSuchVhost(vhost.to_owned()))?;
            let topology = found.read();
            if topology.find_exchange(name).is_some() {
                return Err(AdminError::AlreadyExists(format!("there is already an exchange named {name}")));
            }
            if let Some(partition) = partitions.iter().find(|partition| topology.find_queue(partition).is_some()) {
                return Err(AdminError::AlreadyExists(format!("there is already a queue named {partition}")));
            }
        }
        let mut arguments = arguments.clone();
        arguments.insert("x-queue-type".to_owned(), "stream".into());
        let queue = |partition: &String| json!({"name": partition, "vhost": vhost, "durable": true, "auto_delete": false, "arguments": arguments});
        let binding = |(order, (partition, key)): (usize, (&String, &String))| {
            json!({
                "source": name, "vhost": vhost, "destination": partition, "destination_type": "queue", "routing_key": key,
                "arguments": {"x-stream-partition-order": order},
            })
        };
        let definitions = json!({
            "exchanges": [{
                "name": name, "vhost": vhost, "type": "direct", "durable": true, "auto_delete": false, "internal": false,
                "arguments": {"x-super-stream": true},
            }],
            "queues": partitions.iter().map(queue).collect::<Value>(),
            "bindings": partitions.iter().zip(binding_keys).enumerate().map(binding).collect::<Value>(),
        });
        let report = self.import_definitions(definitions.to_string().as_bytes()).await?;
        match report.problems.first() {
            None => Ok(()),
            Some(problem) => {
                // The creation's error is the more useful one.
                let _ = self.delete_parts(vhost, name, &partitions).await;
                Err(AdminError::Invalid(problem.clone()))
            }
        }
    }

    /// Deletes a super stream with its streams.
    ///
    /// # Errors
    /// It does not exist, or a partition is unavailable. The deletion can then be repeated.
    pub async fn delete_super_stream(&mut self, vhost: &str, name: &str) -> Result<(), AdminError> {
        let partitions: Vec<String> = {
            let found = self.node.vhost(vhost).ok_or_else(|| AdminError::NoSuchVhost(vhost.to_owned()))?;
            let topology = found.read();
            if topology.find_exchange(name).is_none() {
                return Err(AdminError::NotFound(format!("super stream {name} not found")));
            }
            partitions_of(&topology, name).into_iter().map(|(_, partition)| partition).collect()
        };
        self.delete_parts(vhost, name, &partitions).await
    }

    /// The exchange goes last, so that a failed deletion can be repeated.
    async fn delete_parts(&mut self, vhost: &str, name: &str, partitions: &[String]) -> Result<(), AdminError> {
        for partition in partitions {
            // A failed creation may not have reached this partition.
            if let Err(AdminError::Unavailable(reason)) = self.delete_queue(vhost, partition, false, false).await {
                return Err(AdminError::Unavailable(format!("cannot delete the partition {partition}: {reason}")));
            }
        }
        let op = Op::DeleteExchange { name: name.into(), if_unused: false };
        if let Err(error) = self.link.change(Change { vhost: vhost.into(), op }).await {
            tracing::warn!(exchange = name, "cannot delete the exchange of a super stream: {}", error.text);
        }
        Ok(())
    }
}
