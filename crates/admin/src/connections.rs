//! Connections, channels and consumers: listings, and closing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use inboxes::{ChannelDescription, ConnectionHandle, ConnectionInfo, Description, Event};
use metadata::{channel_pid, connection_pid};
use queue::{ConsumerId, QueueId};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};
use topology::{QueueRecord, values};

use crate::request::Request;
use crate::{Admin, AdminError, Connection, Consumer, Row, StreamPosition, row};

/// The number of connections that are queried concurrently.
const DESCRIBE_BATCH: usize = 256;
/// The timeout of one batch. A connection that misses it is closing or stuck, and is omitted.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for finding single active consumers in [`Admin::in_a_hurry`].
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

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

/// The connections that a listing needs. A node queries only those that match all given fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionSelection {
    /// [`Connection::name`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// [`Connection::pid`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pid: Option<String>,
    /// [`Connection::client_id`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
}

impl ConnectionSelection {
    fn contains(&self, row: &Connection) -> bool {
        self.name.as_ref().is_none_or(|name| row.name == *name)
            && self.pid.as_ref().is_none_or(|pid| row.pid == *pid)
            && self.client_id.as_deref().is_none_or(|client_id| row.client_id() == Some(client_id))
    }
}

/// An open connection with its channels and consumers.
type Described = (Arc<ConnectionHandle>, Description);

/// The `connection_name` in the client properties.
pub(crate) fn user_provided_name(info: &ConnectionInfo) -> Option<String> {
    client_property(info, "connection_name")
}

/// The name that a client has chosen: its connection name, or its MQTT client ID.
pub(crate) fn client_name(info: &ConnectionInfo) -> Option<String> {
    user_provided_name(info).or_else(|| client_property(info, "client_id"))
}

pub(crate) fn client_property(info: &ConnectionInfo, name: &str) -> Option<String> {
    match info.client_properties.get(name)? {
        amqp::AMQPValue::LongString(name) => Some(String::from_utf8_lossy(name.as_bytes()).into_owned()),
        _ => None,
    }
}

impl Admin {
    /// The identifier of a connection for [`Admin::close_connection`].
    pub(crate) fn connection_pid(&self, connection: u64) -> String {
        connection_pid(&self.node.settings().node_name, connection)
    }

    pub(crate) fn channel_pid(&self, connection: u64, channel: u16) -> String {
        channel_pid(&self.node.settings().node_name, connection, channel)
    }

    /// Queries the channels and consumers of all open connections of this node.
    pub(crate) async fn describe(&self) -> Vec<Described> {
        let mut all = Vec::new();
        self.describe_each(|handle, _, description| all.push((Arc::clone(handle), description))).await;
        all
    }

    /// Like [`Self::describe`], but keeps only one batch of descriptions in memory.
    pub(crate) async fn describe_each(&self, each: impl FnMut(&Arc<ConnectionHandle>, &ConnectionInfo, Description)) {
        self.describe_selected(&ConnectionSelection::default(), each).await;
    }

    fn is_selected(&self, handle: &ConnectionHandle, selection: &ConnectionSelection) -> bool {
        let Some(info) = handle.info.get() else { return false };
        selection.name.as_ref().is_none_or(|name| info.name() == *name)
            && selection.pid.as_ref().is_none_or(|pid| self.connection_pid(handle.id.0) == *pid)
            && (selection.client_id.is_none() || client_property(info, "client_id") == selection.client_id)
    }

    async fn describe_selected(
        &self,
        selection: &ConnectionSelection,
        mut each: impl FnMut(&Arc<ConnectionHandle>, &ConnectionInfo, Description),
    ) {
        let mut handles = self.node.connections().all();
        handles.retain(|handle| self.is_selected(handle, selection));
        if self.node.settings().reverse_dns_lookups {
            let peers = handles.iter().filter_map(|handle| Some(handle.info.get()?.peer.ip())).collect();
            self.shared.host_names.refresh(peers).await;
        }
        for some in handles.chunks(DESCRIBE_BATCH) {
            let asked: Vec<_> = some
                .iter()
                .map(|handle| {
                    let (answer, answered) = oneshot::channel();
                    handle.mailbox.send(Event::Describe(answer));
                    (handle, answered)
                })
                .collect();
            let deadline = Instant::now() + DESCRIBE_TIMEOUT;
            for (handle, answered) in asked {
                if let (Ok(Ok(description)), Some(info)) = (timeout_at(deadline, answered).await, handle.info.get()) {
                    each(handle, info, description);
                }
            }
        }
    }

    /// All open connections of all nodes, each node's oldest first.
    pub async fn connections(&mut self) -> Vec<Connection> {
        self.select_connections(&ConnectionSelection::default()).await
    }

    /// The selected ones of [`Self::connections`]. All nodes list theirs at the same time.
    pub async fn select_connections(&mut self, selection: &ConnectionSelection) -> Vec<Connection> {
        let (local, request, mut rows) = (Self::new(&self.shared), Request::Connections(selection.clone()), Vec::new());
        let (others, ()) = tokio::join!(
            self.with_others::<Connection>(Vec::new(), &request),
            local.each_own_connection(selection, |row| rows.push(row))
        );
        // A node of an earlier release ignores the selection.
        rows.extend(others.into_iter().filter(|row| selection.contains(row)));
        rows
    }

    /// The open connections of this node, oldest first.
    pub async fn own_connections(&self) -> Vec<Connection> {
        let mut rows = Vec::new();
        self.each_own_connection(&ConnectionSelection::default(), |row| rows.push(row)).await;
        rows
    }

    pub(crate) async fn each_own_connection(&self, selection: &ConnectionSelection, mut each: impl FnMut(Connection)) {
        self.describe_selected(selection, |handle, info, description| {
            each(self.connection_row(handle, info, &description))
        })
        .await;
    }

    fn connection_row(
        &self,
        handle: &ConnectionHandle,
        info: &ConnectionInfo,
        description: &Description,
    ) -> Connection {
        let read = |counter: &AtomicU64| Some(counter.load(Ordering::Relaxed));
        let tls = info.tls.as_deref();
        let certificate = tls.and_then(|tls| tls.certificate.as_ref());
        let mut extra = Row::new();
        if let Some(container) = &info.container {
            extra.insert("container_id".to_owned(), container.as_ref().into());
        }
        let state = match (description.closed, description.blocked) {
            (true, _) => "closed",
            (false, true) => "blocked",
            (false, false) => "running",
        };
        Connection {
            pid: self.connection_pid(handle.id.0),
            name: info.name(),
            node: self.node.settings().node_name.clone(),
            user: info.user.to_string(),
            vhost: info.vhost.to_string(),
            protocol: info.protocol().into(),
            state: state.into(),
            host: info.local.map(|address| address.ip()),
            port: info.local.map(|address| address.port()),
            peer_host: self.shared.host_names.get(info.peer.ip()),
            peer_port: info.peer.port(),
            ssl: tls.is_some(),
            ssl_protocol: tls.map(|tls| tls.protocol.into()),
            ssl_key_exchange: tls.map(|tls| tls.key_exchange.into()),
            ssl_cipher: tls.map(|tls| tls.cipher.into()),
            ssl_hash: tls.map(|tls| tls.hash.into()),
            peer_cert_subject: certificate.map(|certificate| certificate.subject.to_string()),
            peer_cert_issuer: certificate.map(|certificate| certificate.issuer.to_string()),
            peer_cert_validity: certificate.map(|certificate| certificate.validity.to_string()),
            auth_mechanism: info.mechanism.to_string(),
            channels: description.channels.len(),
            timeout: info.heartbeat_secs,
            frame_max: info.frame_max,
            channel_max: info.channel_max,
            client_properties: values::triples(&info.client_properties.to_table()),
            user_provided_name: user_provided_name(info),
            connected_at: info.connected_at_ms,
            recv_oct: read(&handle.received[0]),
            recv_cnt: read(&handle.received[1]),
            send_oct: read(&handle.sent[0]),
            send_cnt: read(&handle.sent[1]),
            send_pend: Some(handle.outstanding.load(Ordering::Relaxed) as u64),
            extra,
        }
    }

    /// All channels of all nodes.
    pub async fn channels(&mut self) -> Vec<Row> {
        let mut own = Vec::new();
        self.each_own_channel(|row| own.push(row)).await;
        self.with_others(own, &Request::Channels).await
    }

    pub(crate) async fn each_own_channel(&self, mut each: impl FnMut(Row)) {
        self.describe_each(|handle, info, description| {
            description.channels.iter().for_each(|channel| each(self.channel_row(handle.id.0, info, channel)));
        })
        .await;
    }

    fn channel_row(&self, connection: u64, info: &ConnectionInfo, channel: &ChannelDescription) -> Row {
        row([
            ("node", self.node.settings().node_name.as_str().into()),
            ("connection_name", info.name().into()),
            ("peer_host", self.shared.host_names.get(info.peer.ip()).into()),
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
        let own = self.own_sessions().await;
        self.with_others(own, &Request::Sessions).await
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
    /// The virtual host does not exist.
    pub async fn consumers(&mut self, vhost: &str) -> Result<Vec<Consumer>, AdminError> {
        let own = self.own_consumers(vhost).await?;
        Ok(self.with_others(own, &Request::Consumers { vhost: vhost.into() }).await)
    }

    pub(crate) async fn own_consumers(&mut self, vhost: &str) -> Result<Vec<Consumer>, AdminError> {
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
        let mut records: Vec<_> = consumers.iter().map(|(_, record, _)| Arc::clone(record)).collect();
        records.sort_unstable_by_key(|record| record.id);
        records.dedup_by_key(|record| record.id);
        let streams = shards::stream_statuses(self.node.shards().context(), &records).await;
        let rows = consumers.iter().filter_map(|&(handle, ref record, consumer)| {
            let id = ConsumerId { connection: handle.id.0, local: consumer.local };
            let info = handle.info.get()?;
            let position = consumer.next_offset.map(|next| {
                let end = streams.get(&record.id).map_or(next, |status| status.next_offset);
                StreamPosition { offset: next.checked_sub(1), offset_lag: end.saturating_sub(next) }
            });
            Some(Consumer {
                queue_name: record.name.to_string(),
                consumer_tag: consumer.tag.to_string(),
                ack_required: !consumer.no_ack,
                exclusive: consumer.exclusive,
                active: active.get(&record.id).is_none_or(|&active| active == Some(id)),
                prefetch_count: consumer.prefetch,
                consumer_timeout: Some(consumer.timeout_ms),
                arguments: values::triples(&consumer.arguments),
                channel_pid: self.channel_pid(handle.id.0, consumer.channel),
                channel_number: Some(consumer.channel),
                connection_name: Some(info.name()),
                client_name: client_name(info),
                node: Some(self.node.settings().node_name.clone()),
                user: Some(info.user.to_string()),
                peer_host: Some(self.shared.host_names.get(info.peer.ip())),
                peer_port: Some(info.peer.port()),
                position,
            })
        });
        Ok(rows.collect())
    }

    /// The active consumer of each queue that has the single active consumer setting.
    async fn single_active(
        &mut self,
        queues: impl Iterator<Item = &Arc<QueueRecord>>,
    ) -> Result<BTreeMap<QueueId, Option<ConsumerId>>, AdminError> {
        let single = queues.filter(|record| record.settings.single_active_consumer);
        let records: BTreeMap<QueueId, Arc<QueueRecord>> =
            single.map(|record| (record.id, Arc::clone(record))).collect();
        let records: Vec<Arc<QueueRecord>> = records.into_values().collect();
        let limit = if self.is_in_a_hurry { SHORT_TIMEOUT } else { Duration::MAX };
        let counts = match timeout(limit, self.available_counts(&records)).await {
            Ok(counts) => counts?,
            // The queues have no leader, so the active consumers are unknown.
            Err(_) => return Ok(BTreeMap::new()),
        };
        Ok(counts.into_iter().filter_map(|(queue, counts)| Some((queue, counts?.active))).collect())
    }

    /// Closes a connection, which is named as in [`Admin::connections`]: by `pid` or by `name`.
    ///
    /// # Errors
    /// The connection does not exist.
    pub async fn close_connection(&mut self, pid_or_name: &str, reason: &str) -> Result<(), AdminError> {
        self.close_named(pid_or_name, reason, false).await
    }

    /// Like [`Self::close_connection`], for one of many connections. Its unsettled deliveries do not count as failed.
    ///
    /// # Errors
    /// The connection does not exist.
    pub async fn close_connection_in_bulk(&mut self, pid_or_name: &str, reason: &str) -> Result<(), AdminError> {
        self.close_named(pid_or_name, reason, true).await
    }

    async fn close_named(&mut self, pid_or_name: &str, reason: &str, in_bulk: bool) -> Result<(), AdminError> {
        let request = Request::CloseConnection { connection: pid_or_name.into(), reason: reason.into(), in_bulk };
        if self.close_own_connection(pid_or_name, reason, in_bulk) || self.any_other(&request).await {
            return Ok(());
        }
        Err(AdminError::NotFound(format!("connection {pid_or_name} not found")))
    }

    pub(crate) fn close_own_connection(&self, pid_or_name: &str, reason: &str, in_bulk: bool) -> bool {
        let handles = self.node.connections().all();
        let meant = handles.iter().find(|handle| {
            handle
                .info
                .get()
                .is_some_and(|info| self.connection_pid(handle.id.0) == pid_or_name || info.name() == pid_or_name)
        });
        match meant {
            Some(handle) if in_bulk => handle.close_in_bulk(reason.into()),
            Some(handle) => handle.mailbox.send(Event::Close(reason.into())),
            None => {}
        }
        meant.is_some()
    }

    /// Closes connections on all nodes: of a virtual host, of a user, or all. Returns their number.
    pub async fn close_connections(&mut self, vhost: Option<&str>, user: Option<&str>, reason: &str) -> u64 {
        let request = Request::CloseConnections {
            vhost: vhost.map(Into::into),
            user: user.map(Into::into),
            reason: reason.into(),
        };
        let elsewhere: u64 = self.ask_others(&request).await.iter().filter_map(Value::as_u64).sum();
        if !self.silent_nodes().is_empty() {
            tracing::warn!(nodes = ?self.silent_nodes(), "cannot close the connections of nodes that do not respond");
        }
        elsewhere + self.close_own_connections(vhost, user, reason) as u64
    }

    /// Like [`Self::close_connections`], on this node only.
    pub fn close_own_connections(&self, vhost: Option<&str>, user: Option<&str>, reason: &str) -> usize {
        self.node.connections().close(reason, |info| {
            vhost.is_none_or(|vhost| *info.vhost == *vhost) && user.is_none_or(|user| *info.user == *user)
        })
    }
}
