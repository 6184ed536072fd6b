//! The scenarios of MQTT.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use amq_protocol::types::FieldTable;

use super::round::{Publisher, Round, attempt};
use crate::methods::{queue_bind, queue_declare};
use crate::model::history::Rule;
use crate::mqtt::{Client, Connect, Publish, kind};
use crate::{With, eventually};

/// The QoS 2 messages of a round. They exceed the subscriber's window.
const MESSAGES: u16 = 24;
/// The messages that the publisher sends without waiting.
const BURST: usize = 3;
/// The connections after which a client gives up its round.
const MAX_CONNECTIONS: usize = 20;

fn connect(connect: Connect, address: SocketAddr) -> Client {
    let (client, code) = connect.attempt(address);
    assert_eq!(code, 0, "the connection is refused");
    client
}

/// Declares a queue with the round's name that receives the topic of that name.
fn observe(round: &Round<'_>) -> Publisher {
    let mut observer = Publisher::open(round.other);
    observer.declare(&round.name, FieldTable::default());
    observer.call(queue_bind(&round.name, "amq.topic", &round.name));
    observer
}

/// Runs the steps of a persistent session, and repeats them on the other node after a failure. Returns the number of connections.
fn with_failover(round: &mut Round<'_>, client_id: &str, mut steps: impl FnMut(&mut Client)) -> usize {
    let mut error = String::new();
    for (connections, endpoint) in (1..=MAX_CONNECTIONS).zip([round.home, round.other].into_iter().cycle()) {
        match attempt(|| steps(&mut connect(Connect::persistent(client_id), endpoint.mqtt))) {
            Ok(()) => return connections,
            Err(text) => error = text,
        }
        round.pause();
    }
    panic!("{client_id} gave up: {error}");
}

/// The will of an accepted connection is published, whether the client or its node fails.
pub(super) fn will(round: &mut Round<'_>) {
    let name = round.name.clone();
    observe(round);
    let _device = connect(Connect::clean(&name).will(&name, 0), round.home.mqtt);
    round.claims.present(&[&name], [name.clone()]);
    round.pause();
}

/// QoS 2 messages arrive once and in order, although their publisher and their subscriber fail over.
pub(super) fn exactly_once(round: &mut Round<'_>) {
    let name = round.name.clone();
    let policy = r#"{"pattern": "^mqtt-subscription-mqtt-qos2", "definition": {"deliver-before-sync": false}}"#;
    round.home.http.done("PUT", "/api/policies/%2F/mqtt-qos2", policy);
    let mut observer = observe(round);
    connect(Connect::persistent(&name), round.home.mqtt).subscribed(&name, 2).disconnect();
    let inspect = || queue_declare(&format!("mqtt-subscription-{name}qos1")).with(|method| method.passive = true);
    eventually("the subscriber is offline", || observer.call(inspect()).consumer_count == 0);

    let body = |id: u16| format!("<{id}>");
    let expected: Vec<String> = (1..=MESSAGES).map(body).collect();
    let mut is_refused = false;
    // The unfinished exchanges, and whether each has its PUBREC.
    let (mut unfinished, mut unsent) = (BTreeMap::<u16, bool>::new(), 1..=MESSAGES);
    with_failover(round, &format!("{name}-publisher"), |client| {
        while !(unfinished.is_empty() && unsent.is_empty()) {
            let dup = !unfinished.is_empty();
            unfinished.extend(unsent.by_ref().take(if dup { 0 } else { BURST }).map(|id| (id, false)));
            for (&id, _) in unfinished.iter().filter(|(_, is_received)| !**is_received) {
                client.send_message(&Publish { id, dup, ..Publish::new(&name, body(id), 2) });
            }
            for (id, is_received) in unfinished.iter_mut().filter(|(_, is_received)| !**is_received) {
                let pubrec = client.expect(kind::PUBREC);
                is_refused |= pubrec != id.to_be_bytes();
                *is_received = true;
            }
            unfinished.keys().for_each(|id| client.send_ack(kind::PUBREL, *id));
            unfinished.keys().for_each(|_| _ = client.expect(kind::PUBCOMP));
            unfinished.clear();
        }
    });
    assert!(!is_refused, "a message is refused");
    round.claims.present(&[&name], expected.clone());

    let (mut received, mut unreleased) = (Vec::<String>::new(), BTreeSet::new());
    let connections = with_failover(round, &name, |client| {
        while !expected.iter().all(|body| received.contains(body)) {
            client.serve_exactly_once(&mut unreleased, |message| {
                received.push(String::from_utf8_lossy(&message.payload).into())
            });
        }
    });
    if received.len() > expected.len() {
        round.claims.report(Rule::Duplicate, format!("{name} received {received:?}"));
    } else if connections == 1 && received != expected {
        // A resumed session waits only for a limited time until its queue has released the earlier messages.
        round.claims.report(Rule::Reordered, format!("{name} received {received:?}"));
    }
}

/// A persistent session keeps every message that was acknowledged to its publisher and not by its subscriber, also across a takeover.
pub(super) fn persistent_session(round: &mut Round<'_>) {
    let (name, topic) = (round.name.clone(), format!("mqtt/{}", round.name));
    let queue = format!("mqtt-subscription-{name}qos1");
    let _replaced = connect(Connect::persistent(&name), round.home.mqtt).subscribed(&topic, 2);
    let mut publisher = connect(Connect::persistent(&format!("{name}-publisher")), round.other.mqtt);
    for qos in [1, 2] {
        round.pause();
        assert_eq!(publisher.publish(&Publish::new(&topic, format!("qos{qos}"), qos)), 0, "the message is refused");
        round.claims.present(&[&queue], vec![format!("qos{qos}")]);
    }
    let mut successor = connect(Connect::persistent(&name), round.other.mqtt);
    successor.peek();
    successor.disconnect();
}
