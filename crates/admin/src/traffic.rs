//! What clients of this node do, connection by connection, and exchange by exchange on all nodes: for monitoring.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use dead_letter::DeadLetters;
use inboxes::{ChannelDescription, Description, ProtocolTotals};
use metadata::{ByExchangeAndQueue, Counted, Tally};
use rustc_hash::FxHashMap;
use serde_json::{Value, json};
use storage::{LatencyCounts, LogUsage};

use crate::request::Request;
use crate::{Admin, Row};

/// A connection of this node.
#[derive(Clone, Debug)]
pub struct OwnConnection {
    /// How it is named to [`Admin::close_connection`].
    pub pid: String,
    /// The value of the `protocol` label.
    pub protocol: &'static str,
    /// Frames, as far as they are counted: reads from the socket.
    pub packets_received: u64,
    /// Writes to the socket.
    pub packets_sent: u64,
    /// Bytes that came.
    pub received: u64,
    /// Bytes that went.
    pub sent: u64,
    /// Bytes that wait for the socket.
    pub pending: u64,
    /// Its channels.
    pub channels: Vec<OwnChannel>,
}

/// A channel of this node.
#[derive(Clone, Debug)]
pub struct OwnChannel {
    /// Its name in listings.
    pub pid: String,
    /// Its virtual host.
    pub vhost: Arc<str>,
    /// Consumers.
    pub consumers: u64,
    /// Messages that are out with it.
    pub unacked: u64,
    /// Publishes that are not confirmed.
    pub unconfirmed: u64,
    /// Publishes of an open transaction.
    pub uncommitted: u64,
    /// Acknowledgements of an open transaction.
    pub acks_uncommitted: u64,
    /// Limit of each consumer that starts; 0: none.
    pub prefetch: u64,
    /// Limit of all consumers together; 0: none.
    pub global_prefetch: u64,
    /// All that happened to messages.
    pub tally: Tally,
    /// Of that, what was published, by exchange.
    pub exchanges: Vec<(Arc<str>, Tally)>,
    /// What came from queues that are still there.
    pub queues: Vec<(Arc<str>, Tally)>,
    /// How many messages went from an exchange to a queue that is still there, by the names of both.
    pub routed: Vec<(Arc<str>, Arc<str>, u64)>,
}

/// An exchange, with what this node's clients published to it.
#[derive(Clone, Debug)]
pub struct OwnExchange {
    /// Its virtual host.
    pub vhost: Arc<str>,
    /// Its name.
    pub name: Arc<str>,
    /// Its type.
    pub kind: Box<str>,
    /// How many bindings it has to queues and other exchanges.
    pub bindings: u64,
    /// What happened to the messages.
    pub tally: Tally,
}

/// How many messages this node's clients published to an exchange that went to a queue.
#[derive(Clone, Debug)]
pub struct OwnRoute {
    /// The virtual host of both.
    pub vhost: Arc<str>,
    /// The exchange.
    pub exchange: Arc<str>,
    /// The queue.
    pub queue: Arc<str>,
    /// The messages.
    pub messages: u64,
}

/// What this node writes, and how long clients and nodes wait for it.
#[derive(Clone, Debug)]
pub struct OwnWork {
    /// The log.
    pub log: LogUsage,
    /// Size of a file of the log, in bytes.
    pub log_file_bytes: u64,
    /// Client connections that the log thread serves.
    pub hosted_connections: usize,
    /// Files of messages that left the log.
    pub segments: u64,
    /// Messages that left queues as dead letters.
    pub dead_letters: Vec<DeadLetters>,
    /// From a publish to its confirm, as far as the node has part in it.
    pub confirms: LatencyCounts,
    /// For how long groups had no leader.
    pub elections: LatencyCounts,
    /// The message counters of each protocol.
    pub protocols: Vec<ProtocolTotals>,
    /// How often clients of the stream protocol were told that something was not done, by the reason.
    pub stream_errors: Vec<(&'static str, u64)>,
    /// The numbers of publishers and subscriptions of the stream protocol.
    pub stream_clients: [usize; 2],
}

impl Admin {
    /// The connections of this node. Those that do not answer in time are missing.
    pub async fn own_clients(&self) -> Vec<OwnConnection> {
        let mut names = QueueNames::default();
        let described = self.describe().await;
        let client = |(handle, description): &(_, Description)| {
            let handle: &Arc<inboxes::ConnectionHandle> = handle;
            let info = handle.info.get()?;
            let [received, packets_received] = &handle.received;
            let [sent, packets_sent] = &handle.sent;
            let vhost: Arc<str> = info.vhost.as_ref().into();
            let channels = description.channels.iter();
            let channels =
                channels.map(|channel| self.own_channel(handle.id.0, Arc::clone(&vhost), channel, &mut names));
            Some(OwnConnection {
                pid: self.connection_pid(handle.id.0),
                protocol: handle.protocol_label(),
                packets_received: packets_received.load(Ordering::Relaxed),
                packets_sent: packets_sent.load(Ordering::Relaxed),
                received: received.load(Ordering::Relaxed),
                sent: sent.load(Ordering::Relaxed),
                pending: handle.outstanding.load(Ordering::Relaxed) as u64,
                channels: channels.collect(),
            })
        };
        described.iter().filter_map(client).collect()
    }

    fn own_channel(
        &self,
        connection: u64,
        vhost: Arc<str>,
        channel: &ChannelDescription,
        names: &mut QueueNames,
    ) -> OwnChannel {
        let names = names.0.entry(Arc::clone(&vhost)).or_insert_with(|| {
            let found = self.node.vhost(&vhost);
            let queues = found
                .map(|found| found.read().all_queues().map(|record| (record.id, Arc::clone(&record.name))).collect());
            queues.unwrap_or_default()
        });
        let named = |(queue, tally): &(_, Tally)| Some((Arc::clone(names.get(queue)?), *tally));
        OwnChannel {
            pid: self.channel_pid(connection, channel.number),
            vhost,
            consumers: channel.consumers as u64,
            unacked: channel.unacked as u64,
            unconfirmed: channel.unconfirmed,
            uncommitted: channel.uncommitted_publishes as u64,
            acks_uncommitted: channel.uncommitted_acks as u64,
            prefetch: channel.prefetch.into(),
            global_prefetch: channel.global_prefetch.into(),
            tally: channel.tally,
            exchanges: channel.exchanges.clone(),
            queues: channel.queues.iter().filter_map(named).collect(),
            routed: routed_by_name(&channel.routed, names),
        }
    }

    /// Where messages went from exchanges on this node: those of these clients, and of those that have gone.
    #[must_use]
    pub fn own_routes(&self, clients: &[OwnConnection]) -> Vec<OwnRoute> {
        let mut all = BTreeMap::<(Arc<str>, Arc<str>, Arc<str>), u64>::new();
        let mut add = |vhost: &Arc<str>, (exchange, queue, messages): &(Arc<str>, Arc<str>, u64)| {
            *all.entry((Arc::clone(vhost), Arc::clone(exchange), Arc::clone(queue))).or_default() += messages;
        };
        for vhost in self.node.directory().vhosts() {
            let (name, routed) = (Arc::from(vhost.name()), vhost.routed());
            let names = vhost.read().all_queues().map(|record| (record.id, Arc::clone(&record.name))).collect();
            routed_by_name(&routed, &names).iter().for_each(|route| add(&name, route));
        }
        for channel in clients.iter().flat_map(|client| &client.channels) {
            channel.routed.iter().for_each(|route| add(&channel.vhost, route));
        }
        let route = |((vhost, exchange, queue), messages)| OwnRoute { vhost, exchange, queue, messages };
        all.into_iter().map(route).collect()
    }

    /// All exchanges, with what was published to them on this node: by these clients, and by those that have gone.
    #[must_use]
    pub fn own_exchanges(&self, clients: &[OwnConnection]) -> Vec<OwnExchange> {
        let mut all = Vec::new();
        let mut channels = BTreeMap::<&str, Vec<&OwnChannel>>::new();
        for channel in clients.iter().flat_map(|client| &client.channels) {
            channels.entry(&channel.vhost).or_default().push(channel);
        }
        for vhost in self.node.directory().vhosts() {
            let mut published = vhost.published();
            for (exchange, tally) in channels.get(vhost.name()).into_iter().flatten().flat_map(|it| &it.exchanges) {
                published.entry(Arc::clone(exchange)).or_default().plus(tally);
            }
            let name: Arc<str> = vhost.name().into();
            let topology = vhost.read();
            let exchanges = topology.exchanges().map(|exchange| OwnExchange {
                vhost: Arc::clone(&name),
                name: Arc::clone(&exchange.name),
                kind: exchange.kind.name().into(),
                bindings: topology.bindings_from(&exchange.name).count() as u64,
                tally: published.get(&*exchange.name).copied().unwrap_or_default(),
            });
            all.extend(exchanges);
        }
        all
    }

    /// What was published to exchanges on all nodes: by virtual host and name.
    pub async fn published(&mut self) -> BTreeMap<(String, String), Row> {
        let mut all = BTreeMap::<(String, String), [u64; 2]>::new();
        let own = self.own_published().await;
        let others = self.ask_others(&Request::Published).await;
        for answer in std::iter::once(own).chain(others) {
            for item in answer.as_array().into_iter().flatten() {
                let (Some(vhost), Some(exchange)) = (item[0].as_str(), item[1].as_str()) else { continue };
                let sums = all.entry((vhost.to_owned(), exchange.to_owned())).or_default();
                [2, 3].into_iter().zip(sums).for_each(|(place, sum)| *sum += item[place].as_u64().unwrap_or(0));
            }
        }
        let row = |[publish_in, publish_out]: [u64; 2]| {
            crate::row([("publish_in", publish_in.into()), ("publish_out", publish_out.into())])
        };
        all.into_iter().map(|(exchange, sums)| (exchange, row(sums))).collect()
    }

    /// The response to [`Request::Published`]. It omits the exchanges without a publish on this node.
    pub(crate) async fn own_published(&self) -> Value {
        let mut of_clients = BTreeMap::<(Arc<str>, Arc<str>), Tally>::new();
        self.describe_each(|_, info, description| {
            for (exchange, tally) in description.channels.into_iter().flat_map(|channel| channel.exchanges) {
                of_clients.entry((info.vhost.as_ref().into(), exchange)).or_default().plus(&tally);
            }
        })
        .await;
        let item = |OwnExchange { vhost, name, mut tally, .. }: OwnExchange| {
            tally.plus(&of_clients.get(&(Arc::clone(&vhost), Arc::clone(&name))).copied().unwrap_or_default());
            (tally != Tally::default())
                .then(|| json!([&*vhost, &*name, tally.get(Counted::Publish), tally.get(Counted::Route)]))
        };
        self.own_exchanges(&[]).into_iter().filter_map(item).collect()
    }

    /// What this node writes, and how long that takes.
    #[must_use]
    pub fn own_work(&self) -> OwnWork {
        let node = &self.node;
        OwnWork {
            log: node.store().log().usage(),
            log_file_bytes: node.settings().log_file_bytes.into(),
            hosted_connections: node.groups().log_host().connections(),
            segments: node.store().segments().number() as u64,
            dead_letters: node.counters().dead_letters.read(),
            confirms: node.counters().confirm_latencies.read(),
            elections: node.groups().elections(),
            protocols: node.counters().protocols.read(node.connections()),
            stream_errors: self.shared.streaming.errors.by_name(),
            stream_clients: self.shared.streaming.clients(),
        }
    }
}

/// Names of queues by virtual host, looked up once for all channels.
#[derive(Default)]
struct QueueNames(FxHashMap<Arc<str>, FxHashMap<queue::QueueId, Arc<str>>>);

fn routed_by_name(
    routed: &ByExchangeAndQueue,
    names: &FxHashMap<queue::QueueId, Arc<str>>,
) -> Vec<(Arc<str>, Arc<str>, u64)> {
    let named = |((exchange, queue), messages): (&(Arc<str>, _), &u64)| {
        Some((Arc::clone(exchange), Arc::clone(names.get(queue)?), *messages))
    };
    routed.iter().filter_map(named).collect()
}
