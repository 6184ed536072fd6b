//! The addresses that nodes advertise. A client asks one node for them, and connects to the nodes that store its streams.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use replication::PeerRequest;
use serde_json::{Value, json};
use stream_protocol::Code;
use stream_protocol::answer::{self, Endpoint, Place};
use topology::QueueRecord;

use crate::socket::Socket;
use crate::streaming::Streaming;
use crate::task::Connection;

/// The addresses of other nodes are cached for this time. Clients ask for each stream, and addresses rarely change.
const CACHE_TTL: Duration = Duration::from_secs(5);
/// A node answers from memory, so one that takes longer counts as unreachable.
const PEER_TIMEOUT: Duration = Duration::from_millis(700);
/// A metadata request waits this long for an election, because some clients fail if a stream has no leader.
const ELECTION_WAIT: Duration = Duration::from_secs(2);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The default port.
const PORT: u16 = 5552;

/// The advertised addresses of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Addresses {
    plain: Endpoint,
    with_tls: Endpoint,
    /// The node has a listener or an advertised port for clients without TLS.
    serves_plain: bool,
    /// The same for clients with TLS.
    serves_tls: bool,
}

/// The stream ports of this node, and the cached addresses of the other nodes.
#[derive(Debug, Default)]
pub(crate) struct Endpoints {
    /// The ports on which this node listens, without and with TLS.
    ports: Mutex<[Option<u16>; 2]>,
    others: Mutex<Option<(Instant, BTreeMap<String, Addresses>)>>,
}

impl Streaming {
    /// Records the ports of the stream listeners, without and with TLS.
    pub fn listens_for_streams(&self, ports: [Option<u16>; 2]) {
        *self.endpoints.ports.lock() = ports;
    }

    fn stream_addresses(&self) -> Addresses {
        let settings = &self.node.settings().stream;
        let [port, tls_port] = *self.endpoints.ports.lock();
        let (port, tls_port) = (settings.advertised_port.or(port), settings.advertised_tls_port.or(tls_port));
        let (_, host) = self.node.settings().node_name.split_once('@').unwrap_or_default();
        let at = |advertised: &Option<String>, port: Option<u16>| Endpoint {
            host: advertised.clone().unwrap_or_else(|| host.to_owned()),
            port: port.unwrap_or(PORT),
        };
        Addresses {
            plain: at(&settings.advertised_host, port),
            with_tls: at(&settings.advertised_tls_host, tls_port),
            serves_plain: port.is_some(),
            serves_tls: tls_port.is_some(),
        }
    }

    /// Tells another node where clients find this one. A standby, a drained node and a node without a stream listener have no endpoint.
    pub fn answer_about_stream_endpoint(&self) -> Value {
        if self.node.is_closed_to_clients() || *self.endpoints.ports.lock() == [None; 2] {
            return Value::Null;
        }
        let Addresses { plain, with_tls, serves_plain, serves_tls } = self.stream_addresses();
        // Earlier releases ignore an answer that lacks one of the addresses.
        json!({
            "node": self.name_in_cluster(),
            "plain": [plain.host, plain.port],
            "tls": [with_tls.host, with_tls.port],
            "serves_plain": serves_plain,
            "serves_tls": serves_tls,
        })
    }

    fn name_in_cluster(&self) -> String {
        self.node.peers().own_record().name.to_string()
    }

    /// The addresses of this node, and of each other node that reports them.
    async fn all_stream_addresses(self: &Arc<Self>) -> BTreeMap<String, Addresses> {
        let known = self.endpoints.others.lock().clone();
        let mut all = match known.filter(|(at, _)| at.elapsed() < CACHE_TTL) {
            Some((_, others)) => others,
            None => {
                let question = json!({"about": "stream_endpoint"}).to_string().into();
                let answers = self.node.peers().request_all(PeerRequest::Admin(question), PEER_TIMEOUT).await;
                let others: BTreeMap<String, Addresses> =
                    answers.iter().filter_map(|answer| addresses_of(&serde_json::from_slice(answer).ok()?)).collect();
                *self.endpoints.others.lock() = Some((Instant::now(), others.clone()));
                others
            }
        };
        all.insert(self.name_in_cluster(), self.stream_addresses());
        all
    }
}

fn addresses_of(answer: &Value) -> Option<(String, Addresses)> {
    let endpoint = |value: &Value| {
        Some(Endpoint { host: value[0].as_str()?.to_owned(), port: u16::try_from(value[1].as_u64()?).ok()? })
    };
    let addresses = Addresses {
        plain: endpoint(&answer["plain"])?,
        with_tls: endpoint(&answer["tls"])?,
        serves_plain: answer["serves_plain"] != false,
        serves_tls: answer["serves_tls"] != false,
    };
    Some((answer["node"].as_str()?.to_owned(), addresses))
}

impl Connection {
    fn endpoint(&self, addresses: Addresses) -> Endpoint {
        match self.socket {
            Socket::Plain(_) => addresses.plain,
            Socket::Tls(_) => addresses.with_tls,
        }
    }

    /// The endpoints of the nodes that accept this client's transport.
    async fn usable_endpoints(&mut self) -> BTreeMap<String, Endpoint> {
        let mut all = self.streaming.all_stream_addresses().await;
        all.retain(|_, addresses| match self.socket {
            Socket::Plain(_) => addresses.serves_plain,
            Socket::Tls(_) => addresses.serves_tls,
        });
        all.into_iter().map(|(node, addresses)| (node, self.endpoint(addresses))).collect()
    }

    /// The endpoint of this node for this client.
    pub(crate) fn own_endpoint(&self) -> Endpoint {
        self.endpoint(self.streaming.stream_addresses())
    }

    /// Whether this node has a replica of a stream, or another node with a replica serves this client.
    pub(crate) async fn has_replica_endpoint(&mut self, stream: &QueueRecord) -> bool {
        if !self.node.shards().is_remote_stream(stream) {
            return true;
        }
        let endpoints = self.usable_endpoints().await;
        self.node.shards().places_of(stream).1.iter().any(|node| endpoints.contains_key(node))
    }

    /// Answers a metadata request with the nodes or the error code of each stream.
    pub(crate) async fn tell_places(&mut self, correlation: u32, streams: &[(&str, Result<Arc<QueueRecord>, Code>)]) {
        let (mut brokers, mut numbers) = (Vec::new(), BTreeMap::new());
        if streams.iter().any(|(_, stream)| stream.is_ok()) {
            for (node, endpoint) in self.usable_endpoints().await {
                numbers.insert(node, u16::try_from(brokers.len()).unwrap_or(u16::MAX));
                brokers.push(endpoint);
            }
        }
        let until = Instant::now() + ELECTION_WAIT;
        for stream in streams.iter().filter_map(|(_, stream)| stream.as_ref().ok()) {
            while Instant::now() < until && !self.node.shards().has_leader(stream) {
                tokio::time::sleep(ELECTION_POLL_INTERVAL).await;
            }
        }
        let places: Vec<Place<'_>> = streams
            .iter()
            .map(|(name, stream)| match stream {
                Ok(stream) => self.place_of(name, stream, &numbers),
                Err(code) => Place { stream: name, code: *code, leader: None, replicas: Vec::new() },
            })
            .collect();
        places.iter().for_each(|place| self.count_error(place.code));
        answer::metadata(self.output.buffer(), correlation, &brokers, &places);
    }

    /// The leader and the replicas of a stream, as indexes into the list of nodes.
    fn place_of<'a>(&self, name: &'a str, stream: &QueueRecord, numbers: &BTreeMap<String, u16>) -> Place<'a> {
        let (leader, members) = self.node.shards().places_of(stream);
        // A leader can lack an endpoint, for example as a future standby. This node then forwards the publishes.
        let this_node =
            || numbers.get(&self.streaming.name_in_cluster()).filter(|_| self.node.shards().has_leader(stream));
        let leader = leader.as_ref().and_then(|leader| numbers.get(leader)).or_else(this_node).copied();
        let others = members.iter().filter_map(|node| numbers.get(node)).copied().filter(|node| Some(*node) != leader);
        let code = if leader.is_some() { Code::Ok } else { Code::StreamNotAvailable };
        Place { stream: name, code, leader, replicas: others.collect() }
    }
}
