//! Where clients find the nodes: they ask one, and connect to those that have their streams.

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

/// For so long it is known where others are: clients ask for each stream, and nodes seldom move.
const KNOWN_FOR: Duration = Duration::from_secs(5);
/// A node knows its addresses at once: one that takes longer is not reached.
const PEER_TIMEOUT: Duration = Duration::from_millis(700);
/// A question where a stream is waits so long for an election: some clients give up when they hear that it has no leader.
const ELECTION_PATIENCE: Duration = Duration::from_secs(2);
/// Meanwhile the leader is looked for so often.
const ELECTION_LOOK: Duration = Duration::from_millis(10);
/// The usual port.
const PORT: u16 = 5552;

/// Where a node takes clients of the stream protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Addresses {
    plain: Endpoint,
    with_tls: Endpoint,
}

/// Where nodes take clients of the stream protocol.
#[derive(Debug, Default)]
pub(crate) struct Endpoints {
    /// The ports on which this node listens, without and with TLS.
    ports: Mutex<[Option<u16>; 2]>,
    others: Mutex<Option<(Instant, BTreeMap<String, Addresses>)>>,
}

impl Streaming {
    /// Says on which ports clients of the stream protocol are let in, without and with TLS.
    pub fn listens_for_streams(&self, ports: [Option<u16>; 2]) {
        *self.endpoints.ports.lock() = ports;
    }

    fn stream_addresses(&self) -> Addresses {
        let settings = &self.node.settings().stream;
        let [port, tls_port] = *self.endpoints.ports.lock();
        let (_, host) = self.node.settings().node_name.split_once('@').unwrap_or_default();
        let at = |advertised: &Option<String>, port: Option<u16>| Endpoint {
            host: advertised.clone().unwrap_or_else(|| host.to_owned()),
            port: port.unwrap_or(PORT),
        };
        Addresses {
            plain: at(&settings.advertised_host, settings.advertised_port.or(port)),
            with_tls: at(&settings.advertised_tls_host, settings.advertised_tls_port.or(tls_port)),
        }
    }

    /// Tells another node where clients find this one. A standby or drained node has no endpoint, because it serves no clients.
    pub fn answer_about_stream_endpoint(&self) -> Value {
        if self.node.is_closed_to_clients() {
            return Value::Null;
        }
        let Addresses { plain, with_tls } = self.stream_addresses();
        json!({"node": self.name_in_cluster(), "plain": [plain.host, plain.port], "tls": [with_tls.host, with_tls.port]})
    }

    fn name_in_cluster(&self) -> String {
        self.node.peers().own_record().name.to_string()
    }

    /// Where clients find each node that says so.
    async fn all_stream_addresses(self: &Arc<Self>) -> BTreeMap<String, Addresses> {
        let known = self.endpoints.others.lock().clone();
        let mut all = match known.filter(|(at, _)| at.elapsed() < KNOWN_FOR) {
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
    let addresses = Addresses { plain: endpoint(&answer["plain"])?, with_tls: endpoint(&answer["tls"])? };
    Some((answer["node"].as_str()?.to_owned(), addresses))
}

impl Connection {
    fn endpoint(&self, addresses: Addresses) -> Endpoint {
        match self.socket {
            Socket::Plain(_) => addresses.plain,
            Socket::Tls(_) => addresses.with_tls,
        }
    }

    /// Where the client finds this node.
    pub(crate) fn own_endpoint(&self) -> Endpoint {
        self.endpoint(self.streaming.stream_addresses())
    }

    /// Answers where streams are, or why that is not told.
    pub(crate) async fn tell_places(&mut self, correlation: u32, streams: &[(&str, Result<Arc<QueueRecord>, Code>)]) {
        let (mut brokers, mut numbers) = (Vec::new(), BTreeMap::new());
        if streams.iter().any(|(_, stream)| stream.is_ok()) {
            for (node, addresses) in self.streaming.all_stream_addresses().await {
                numbers.insert(node, u16::try_from(brokers.len()).unwrap_or(u16::MAX));
                brokers.push(self.endpoint(addresses));
            }
        }
        let until = Instant::now() + ELECTION_PATIENCE;
        for stream in streams.iter().filter_map(|(_, stream)| stream.as_ref().ok()) {
            while Instant::now() < until && !self.node.shards().has_leader(stream) {
                tokio::time::sleep(ELECTION_LOOK).await;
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

    /// Where a stream is, in numbers of nodes.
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
