//! Connections, channels and consumers: listings, and closing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use inboxes::{ChannelDescription, ConnectionHandle, ConnectionInfo, ConsumerDescription, Description, Event};
use metadata::channel_pid;
use metadata::connection_pid;
use queue::{ConsumerId, Counts, QueueId};
use serde_json::{Value, json};
use tls::{PeerCertificate, TlsSession};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};
use topology::{QueueRecord, values};

use crate::{Admin, AdminError, Row, row};

/// Connections that are asked at a time what is open on them.
const ASKED_AT_ONCE: usize = 256;
/// How long these may take. One that does not answer is left out: it is on its end, or its task is stuck.
const PATIENCE: Duration = Duration::from_secs(5);

/// How long shards may take to say who is active, where somebody is in a hurry.
const SHORT_PATIENCE: Duration = Duration::from_millis(300);

/// The fields of [`Admin::connections`].
pub const CONNECTION_FIELDS: &[&str] = &[
    "pid",
    "name",
    "port",
    "host",
    "peer_port",
    "peer_host",
    "ssl",
    "ssl_protocol",
    "ssl_key_exchange",
    "ssl_cipher",
    "ssl_hash",
    "peer_cert_subject",
    "peer_cert_issuer",
    "peer_cert_validity",
    "state",
    "channels",
    "protocol",
    "auth_mechanism",
    "user",
    "vhost",
    "timeout",
    "frame_max",
    "channel_max",
    "client_properties",
    "connected_at",
    "node",
    "user_provided_name",
    "recv_oct",
    "recv_cnt",
    "send_oct",
    "send_cnt",
    "send_pend",
];
/// The fields of [`Admin::channels`].
pub const CHANNEL_FIELDS: &[&str] = &[
    "pid",
    "connection",
    "name",
    "number",
    "user",
    "vhost",
    "transactional",
    "confirm",
    "consumer_count",
    "messages_unacknowledged",
    "messages_uncommitted",
    "acks_uncommitted",
    "messages_unconfirmed",
    "prefetch_count",
    "global_prefetch_count",
    "state",
];
/// The fields of [`Admin::consumers`].
pub const CONSUMER_FIELDS: &[&str] = &[
    "queue_name",
    "channel_pid",
    "consumer_tag",
    "ack_required",
    "exclusive",
    "prefetch_count",
    "active",
    "arguments",
];

/// An open connection with what is open on it.
type Described = (Arc<ConnectionHandle>, Description);

impl Admin {
    /// How a connection is named to [`Admin::close_connection`].
    pub(crate) fn connection_pid(&self, connection: u64) -> String {
        connection_pid(&self.node.settings().node_name, connection)
    }

    pub(crate) fn channel_pid(&self, connection: u64, channel: u16) -> String {
        channel_pid(&self.node.settings().node_name, connection, channel)
    }

    /// Asks all open connections what is open on them.
    pub(crate) async fn describe(&self) -> Vec<Described> {
        let mut handles = self.node.connections().all();
        handles.retain(|handle| handle.info.get().is_some());
        let mut all = Vec::with_capacity(handles.len());
        for some in handles.chunks(ASKED_AT_ONCE) {
            let asked: Vec<_> = some
                .iter()
                .map(|handle| {
                    let (answer, answered) = oneshot::channel();
                    handle.mailbox.send(Event::Describe(answer));
                    (handle, answered)
                })
                .collect();
            let deadline = Instant::now() + PATIENCE;
            for (handle, answered) in asked {
                if let Ok(Ok(description)) = timeout_at(deadline, answered).await {
                    all.push((Arc::clone(handle), description));
                }
            }
        }
        all
    }

    /// All open connections of all nodes, each node's oldest first.
    pub async fn connections(&mut self) -> Vec<Row> {
        let mut rows = self.own_connections().await;
        rows.extend(self.rows_of_others(json!({"about": "connections"})).await);
        rows
    }

    pub(crate) async fn own_connections(&self) -> Vec<Row> {
        let described = self.describe().await;
        let open = described.iter().filter_map(|(handle, description)| Some((handle, handle.info.get()?, description)));
        open.map(|(handle, info, description)| self.connection_row(handle, info, description)).collect()
    }

    fn connection_row(&self, handle: &ConnectionHandle, info: &ConnectionInfo, description: &Description) -> Row {
        let id = handle.id.0;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed).into();
        let named = match info.client_properties.inner().get("connection_name") {
            Some(amqp::AMQPValue::LongString(name)) => String::from_utf8_lossy(name.as_bytes()).into(),
            _ => Value::Null,
        };
        let local = |part: fn(std::net::SocketAddr) -> Value| info.local.map_or(Value::Null, part);
        let tls = |part: fn(&TlsSession) -> &str| info.tls.as_deref().map_or(Value::Null, |tls| part(tls).into());
        let certificate = |part: fn(&PeerCertificate) -> &str| {
            let shown = info.tls.as_ref().and_then(|tls| tls.certificate.as_ref());
            shown.map_or(Value::Null, |certificate| part(certificate).into())
        };
        let mut row = row([
            ("pid", self.connection_pid(id).into()),
            ("name", info.name().into()),
            ("port", local(|address| address.port().into())),
            ("host", local(|address| address.ip().to_string().into())),
            ("peer_port", info.peer.port().into()),
            ("peer_host", info.peer.ip().to_string().into()),
            ("ssl", info.tls.is_some().into()),
            ("ssl_protocol", tls(|tls| tls.protocol)),
            ("ssl_key_exchange", tls(|tls| tls.key_exchange)),
            ("ssl_cipher", tls(|tls| tls.cipher)),
            ("ssl_hash", tls(|tls| tls.hash)),
            ("peer_cert_subject", certificate(|certificate| &certificate.subject)),
            ("peer_cert_issuer", certificate(|certificate| &certificate.issuer)),
            ("peer_cert_validity", certificate(|certificate| &certificate.validity)),
            ("state", if description.blocked { "blocked" } else { "running" }.into()),
            ("channels", description.channels.len().into()),
            ("protocol", info.protocol().into()),
            ("auth_mechanism", info.mechanism.as_ref().into()),
            ("user", info.user.as_ref().into()),
            ("vhost", info.vhost.as_ref().into()),
            ("timeout", info.heartbeat_secs.into()),
            ("frame_max", info.frame_max.into()),
            ("channel_max", info.channel_max.into()),
            ("client_properties", values::triples(&info.client_properties)),
            ("connected_at", info.connected_at_ms.into()),
            ("node", self.node.settings().node_name.as_str().into()),
            ("recv_oct", read(&handle.received[0])),
            ("recv_cnt", read(&handle.received[1])),
            ("send_oct", read(&handle.sent[0])),
            ("send_cnt", read(&handle.sent[1])),
            ("send_pend", handle.outstanding.load(Ordering::Relaxed).into()),
            ("user_provided_name", named),
        ]);
        if let Some(container) = &info.container {
            row.insert("container_id".to_owned(), container.as_ref().into());
        }
        row
    }

    /// All channels of all nodes.
    pub async fn channels(&mut self) -> Vec<Row> {
        let mut rows = self.own_channels().await;
        rows.extend(self.rows_of_others(json!({"about": "channels"})).await);
        rows
    }

    pub(crate) async fn own_channels(&self) -> Vec<Row> {
        let mut rows = Vec::new();
        for (handle, description) in self.describe().await {
            let Some(info) = handle.info.get() else { continue };
            rows.extend(description.channels.iter().map(|channel| self.channel_row(handle.id.0, info, channel)));
        }
        rows
    }

    fn channel_row(&self, connection: u64, info: &ConnectionInfo, channel: &ChannelDescription) -> Row {
        row([
            ("node", self.node.settings().node_name.as_str().into()),
            ("connection_name", info.name().into()),
            ("peer_host", info.peer.ip().to_string().into()),
            ("peer_port", info.peer.port().into()),
            ("pid", self.channel_pid(connection, channel.number).into()),
            ("connection", self.connection_pid(connection).into()),
            ("name", format!("{} ({})", info.name(), channel.number).into()),
            ("number", channel.number.into()),
            ("user", info.user.as_ref().into()),
            ("vhost", info.vhost.as_ref().into()),
            ("transactional", channel.transactional.into()),
            ("confirm", channel.confirm.into()),
            ("consumer_count", channel.consumers.into()),
            ("messages_unacknowledged", channel.unacked.into()),
            ("messages_uncommitted", channel.uncommitted_publishes.into()),
            ("acks_uncommitted", channel.uncommitted_acks.into()),
            ("messages_unconfirmed", channel.unconfirmed.into()),
            ("prefetch_count", channel.prefetch.into()),
            ("global_prefetch_count", channel.global_prefetch.into()),
            ("message_stats", channel.tally.to_json()),
            ("state", "running".into()),
        ])
    }

    /// All sessions of clients of AMQP 1.0, each with the `pid` of its connection.
    pub async fn sessions(&mut self) -> Vec<Row> {
        let mut rows = self.own_sessions().await;
        rows.extend(self.rows_of_others(json!({"about": "sessions"})).await);
        rows
    }

    pub(crate) async fn own_sessions(&self) -> Vec<Row> {
        let described = self.describe().await;
        let sessions = described.into_iter().flat_map(|(handle, description)| {
            let connection = self.connection_pid(handle.id.0);
            description
                .sessions
                .into_iter()
                .map(move |session| row([("connection", connection.as_str().into()), ("session", session)]))
        });
        sessions.collect()
    }

    /// The consumers in a virtual host, on all nodes.
    ///
    /// # Errors
    /// The virtual host is not there.
    pub async fn consumers(&mut self, vhost: &str) -> Result<Vec<Row>, AdminError> {
        let mut rows = self.own_consumers(vhost).await?;
        rows.extend(self.rows_of_others(json!({"about": "consumers", "vhost": vhost})).await);
        Ok(rows)
    }

    pub(crate) async fn own_consumers(&mut self, vhost: &str) -> Result<Vec<Row>, AdminError> {
        let found = self.node.vhost(vhost).ok_or_else(|| AdminError::NoSuchVhost(vhost.to_owned()))?;
        let described = self.describe().await;
        let mut consumers = Vec::new();
        {
            let topology = found.read();
            for (handle, description) in &described {
                if handle.info.get().is_none_or(|info| *info.vhost != *vhost) {
                    continue;
                }
                for consumer in &description.consumers {
                    if let Some(record) = topology.find_queue_by_id(consumer.queue) {
                        consumers.push((handle, Arc::clone(record), consumer));
                    }
                }
            }
        }
        let active = self.single_active(consumers.iter().map(|(_, record, _)| record)).await?;
        let rows = consumers.iter().filter_map(|&(handle, ref record, consumer)| {
            let id = ConsumerId { connection: handle.id.0, local: consumer.local };
            let is_active = active.get(&record.id).is_none_or(|&active| active == Some(id));
            let mut row = self.consumer_row(handle.id.0, handle.info.get()?, &record.name, consumer, is_active);
            if let Some(next) = consumer.next_offset {
                let end = self.node.shards().stream_status(record.id).map_or(next, |status| status.next_offset);
                row.insert("offset".to_owned(), next.checked_sub(1).into());
                row.insert("offset_lag".to_owned(), end.saturating_sub(next).into());
            }
            Some(row)
        });
        Ok(rows.collect())
    }

    /// Who is active in those of the queues that have a single active consumer.
    async fn single_active(
        &mut self,
        queues: impl Iterator<Item = &Arc<QueueRecord>>,
    ) -> Result<BTreeMap<QueueId, Option<ConsumerId>>, AdminError> {
        let single = queues.filter(|record| record.settings.single_active_consumer);
        let records: BTreeMap<QueueId, Arc<QueueRecord>> =
            single.map(|record| (record.id, Arc::clone(record))).collect();
        let records: Vec<Arc<QueueRecord>> = records.into_values().collect();
        let patience = if self.is_in_a_hurry { SHORT_PATIENCE } else { Duration::MAX };
        let counts = match timeout(patience, self.counts(&records)).await {
            Ok(counts) => counts?,
            // No node leads them. Then nobody can say who is active.
            Err(_) => return Ok(BTreeMap::new()),
        };
        let active = |counts: Option<Counts>| counts.and_then(|counts| counts.active);
        Ok(records.iter().map(|record| record.id).zip(counts.into_iter().map(active)).collect())
    }

    fn consumer_row(
        &self,
        connection: u64,
        info: &ConnectionInfo,
        queue: &str,
        consumer: &ConsumerDescription,
        is_active: bool,
    ) -> Row {
        row([
            ("node", self.node.settings().node_name.as_str().into()),
            ("connection_name", info.name().into()),
            ("peer_host", info.peer.ip().to_string().into()),
            ("peer_port", info.peer.port().into()),
            ("user", info.user.as_ref().into()),
            ("channel_number", consumer.channel.into()),
            ("consumer_timeout", consumer.timeout_ms.into()),
            ("queue_name", queue.into()),
            ("channel_pid", self.channel_pid(connection, consumer.channel).into()),
            ("consumer_tag", consumer.tag.as_ref().into()),
            ("ack_required", (!consumer.no_ack).into()),
            ("exclusive", consumer.exclusive.into()),
            ("prefetch_count", consumer.prefetch.into()),
            ("active", is_active.into()),
            ("arguments", values::triples(&consumer.arguments)),
        ])
    }

    /// Closes a connection, which is named as in [`Admin::connections`]: by `pid` or by `name`.
    ///
    /// # Errors
    /// There is none.
    pub async fn close_connection(&mut self, pid_or_name: &str, reason: &str) -> Result<(), AdminError> {
        if self.close_own_connection(pid_or_name, reason) {
            return Ok(());
        }
        let question = json!({"about": "close_connection", "connection": pid_or_name, "reason": reason});
        if self.ask_others(question).await.contains(&true.into()) {
            return Ok(());
        }
        Err(AdminError::NotFound(format!("connection {pid_or_name} not found")))
    }

    pub(crate) fn close_own_connection(&self, pid_or_name: &str, reason: &str) -> bool {
        let handles = self.node.connections().all();
        let meant = handles.iter().find(|handle| {
            handle
                .info
                .get()
                .is_some_and(|info| self.connection_pid(handle.id.0) == pid_or_name || info.name() == pid_or_name)
        });
        if let Some(handle) = meant {
            handle.mailbox.send(Event::Close(reason.into()));
        }
        meant.is_some()
    }

    /// Closes connections on all nodes: of a virtual host, of a user, or all. Returns how many were told.
    pub async fn close_connections(&mut self, vhost: Option<&str>, user: Option<&str>, reason: &str) -> u64 {
        let question = json!({"about": "close_connections", "vhost": vhost, "user": user, "reason": reason});
        let elsewhere: u64 = self.ask_others(question).await.iter().filter_map(Value::as_u64).sum();
        elsewhere + self.close_own_connections(vhost, user, reason) as u64
    }

    pub(crate) fn close_own_connections(&self, vhost: Option<&str>, user: Option<&str>, reason: &str) -> usize {
        self.node.connections().close(reason, |info| {
            vhost.is_none_or(|vhost| *info.vhost == *vhost) && user.is_none_or(|user| *info.user == *user)
        })
    }
}
