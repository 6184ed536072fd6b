//! The scenarios of queues. Each function runs one round.

use super::round::{Publisher, Round, attempt, connect};
use crate::methods::{
    ack, consume, exchange_declare, publish, queue_bind, queue_declare, queue_delete, queue_purge, table, text,
};
use crate::model::history::Rule;
use crate::model::topology::LONG_TTL;
use crate::wire::Next;
use crate::wire10::{self, NULL, YES, ZERO, frame, list, node_at, string};
use crate::{PATIENCE, Wire, With};
use amq_protocol::protocol::{AMQPClass, BasicProperties, basic, queue, tx};
use amq_protocol::types::{AMQPValue, FieldTable};
use serde_json::json;
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// How long after its timeout a command may still take effect. Peers close a silent connection after 5 seconds.
const LATE_COMMAND_LIMIT: Duration = Duration::from_secs(6);
/// How long a rival tries to replace an exclusive consumer. The consumer of a silent node is removed after 5 seconds.
const RIVAL_TIMEOUT: Duration = Duration::from_secs(8);
/// How long the owner of an exclusive queue stays connected. A partition of 4 seconds and its recovery fit into it.
const OWNER_LIFETIME: Duration = Duration::from_secs(8);
/// How long a connection may stay open after its exclusive queue was removed.
const CLOSE_LIMIT: Duration = Duration::from_secs(3);
/// How many changes of leader a single request can meet.
const MAX_FAILOVERS: usize = 4;

// The descriptors of AMQP 1.0 performatives.
const ATTACH: u8 = 0x12;
const FLOW: u8 = 0x13;
const TRANSFER: u8 = 0x14;

/// Publishes to a queue that another client may be deleting. A publish can race with a deletion and still be
/// confirmed, so the messages are claimed only if the queue has counted them afterwards.
fn fill_and_claim(round: &Round<'_>, publisher: &mut Publisher, queue: &str) {
    let bodies = publisher.fill(queue, 3);
    if publisher.ready(queue) as usize == bodies.len() {
        round.claims.present(&[queue], bodies);
    }
}

/// `queue.delete` with `if-empty` does not delete messages.
pub(super) fn conditional_delete(round: &mut Round<'_>) {
    let (mut cleaner, mut publisher, queue) = round.begin(FieldTable::default());
    cleaner.ready(&queue);
    round.pause();
    cleaner.send(queue_delete(&queue).with(|method| method.if_empty = true));
    // This waits for a reply only briefly, because the cleaner's node can be partitioned.
    cleaner.comes_within(Duration::from_millis(round.random.below(50) + 1));
    publisher.declare(&queue, FieldTable::default());
    fill_and_claim(round, &mut publisher, &queue);
    cleaner.event();
}

/// A `ctl` command that has ended, successfully or not, does not remove later messages.
pub(super) fn timed_out_command(round: &mut Round<'_>) {
    let (mut publisher, _, queue) = round.begin(FieldTable::default());
    round.pause();
    let command = *round.random.one_of(&["purge_queue", "delete_queue"]);
    if !round.other.ctl(&[command, &queue, "--timeout", "1"]) {
        std::thread::sleep(LATE_COMMAND_LIMIT);
    }
    publisher.declare(&queue, FieldTable::default());
    fill_and_claim(round, &mut publisher, &queue);
}

/// A purge that was answered stays done, and is not repeated.
pub(super) fn purge(round: &mut Round<'_>) {
    let (mut purger, mut publisher, queue) = round.begin(FieldTable::default());
    let purged = publisher.fill(&queue, 3);
    round.pause();
    purger.call(queue_purge(&queue));
    round.claims.absent(&queue, purged);
    round.claims.present(&[&queue], publisher.fill(&queue, 3));
}

fn set_policy(round: &Round<'_>, definition: serde_json::Value) {
    let policy = json!({ "pattern": format!("^{}$", round.name), "definition": definition });
    round.other.http.done("PUT", &format!("/api/policies/%2F/{}", round.name), &policy.to_string());
}

fn clear_policy(round: &Round<'_>) {
    round.other.http.done("DELETE", &format!("/api/policies/%2F/{}", round.name), "");
}

/// A limit whose policy was deleted removes no message.
pub(super) fn lifted_limit(round: &mut Round<'_>) {
    let (_, mut publisher, queue) = round.begin(FieldTable::default());
    let limit = *round.random.one_of(&["max-length", "message-ttl"]);
    set_policy(round, json!({ limit: 1 }));
    round.pause();
    clear_policy(round);
    round.claims.present(&[&queue], publisher.fill(&queue, 3));
}

/// A message that a policy dead-letters reaches the dead-letter queue, even if the policy is deleted meanwhile.
pub(super) fn dead_letter_policy(round: &mut Round<'_>) {
    let (mut publisher, mut other, queue) = round.begin(FieldTable::default());
    let dead_letters = format!("{queue}-dead");
    other.declare(&dead_letters, FieldTable::default());
    round.claims.present(&[&queue, &dead_letters], publisher.fill(&queue, 10));
    round.pause();
    set_policy(round, json!({ "max-length": 1, "dead-letter-exchange": "", "dead-letter-routing-key": dead_letters }));
    clear_policy(round);
}

/// A message does not expire long before its TTL.
pub(super) fn long_ttl(round: &mut Round<'_>) {
    let (_, mut publisher, queue) = round.begin(table([("x-message-ttl", AMQPValue::LongLongInt(LONG_TTL as i64))]));
    round.claims.present(&[&queue], publisher.fill(&queue, 2));
    round.pause();
}

/// If a deduplicating exchange or queue confirms a retry, the queue has the message.
pub(super) fn deduplicated_retry(round: &mut Round<'_>) {
    let by_queue = round.random.percent(50);
    let (mut home, mut first, queue) = round.begin(table([("x-message-deduplication", AMQPValue::Boolean(by_queue))]));
    let exchange = if by_queue { "" } else { &queue };
    if !by_queue {
        let arguments = table([("x-cache-size", AMQPValue::LongLongInt(10))]);
        let declare = exchange_declare(exchange, "x-message-deduplication");
        home.call(declare.with(|method| (method.durable, method.arguments) = (true, arguments)));
        home.call(queue_bind(&queue, exchange, &queue));
    }
    let mut retry = Publisher::open(round.other);
    round.pause();
    for publisher in [&mut first, &mut retry] {
        let properties = BasicProperties::default().with_headers(table([("x-deduplication-header", text("key"))]));
        publisher.publish_with(publish(exchange, &queue), properties, "message");
    }
    retry.all_confirmed(1..=1);
    round.claims.present(&[&queue], ["message".to_owned()]);
}

/// A transaction that moves a message leaves it in at least one queue, and after `tx.commit-ok` only in the target.
pub(super) fn transaction(round: &mut Round<'_>) {
    let (mut publisher, mut other, source) = round.begin(FieldTable::default());
    let target = format!("{source}-target");
    other.declare(&target, FieldTable::default());
    let bodies = publisher.fill(&source, 1);
    round.claims.present(&[&source, &target], bodies.clone());
    let mut mover = connect(round.home);
    mover.call(tx::Select {});
    let message = mover.get(&source).expect("the queue has a message");
    mover.publish("", &target, &message.body).send(ack(message.method.delivery_tag));
    round.pause();
    mover.call(tx::Commit {});
    round.claims.present(&[&target], bodies.clone());
    round.claims.absent(&source, bodies);
}

/// An exclusive queue keeps its messages for as long as its connection stays open.
pub(super) fn exclusive_queue(round: &mut Round<'_>) {
    let (mut owner, queue) = (Publisher::open(round.home), round.name.clone());
    owner.call(queue_declare(&queue).with(|method| method.exclusive = true));
    let confirmed = owner.fill(&queue, 3).len();
    let deadline = Instant::now() + OWNER_LIFETIME;
    while Instant::now() < deadline {
        round.pause();
        let loss = match attempt(|| owner.ready(&queue)) {
            Ok(ready) if ready as usize == confirmed => continue,
            Ok(ready) => format!("has {ready} of {confirmed} messages"),
            Err(error) if error.contains("NOT_FOUND") => "is missing".to_owned(),
            Err(error) => panic!("{error}"),
        };
        owner.stays_silent(CLOSE_LIMIT);
        owner.open_channel(2);
        return round.claims.report(Rule::Lost, format!("{queue} {loss} although its connection is open"));
    }
}

/// Starts an exclusive consumer. Returns `None` if the broker refuses it.
fn consume_exclusively(mut wire: Wire, queue: &str) -> Option<Wire> {
    wire.send(consume(queue, "").with(|method| (method.exclusive, method.no_ack) = (true, true)));
    matches!(wire.try_next()?, Next::Method(AMQPClass::Basic(basic::AMQPMethod::ConsumeOk(_)))).then_some(wire)
}

/// The next delivery or method. Panics if the broker closes the channel or connection.
fn next(wire: &mut Wire) -> Next {
    let is_close = |next: &Next| matches!(next, Next::Method(AMQPClass::Connection(_) | AMQPClass::Channel(_)));
    wire.try_next().filter(|next| !is_close(next)).expect("an open channel")
}

/// Two exclusive consumers never receive messages in alternation.
pub(super) fn exclusive_consumer(round: &mut Round<'_>) {
    let (mut publisher, _, queue) = round.begin(FieldTable::default());
    let mut first = consume_exclusively(connect(round.other), &queue).expect("the queue has no consumer");
    let deadline = Instant::now() + RIVAL_TIMEOUT;
    let second = loop {
        if let Some(second) = consume_exclusively(connect(round.home), &queue) {
            break second;
        } else if Instant::now() > deadline {
            return;
        }
        round.pause();
    };
    // The reply shows that the first consumer's node has returned. A cancellation may precede it.
    first.send(queue::Declare { queue: queue.as_str().into(), passive: true, ..Default::default() });
    while !matches!(next(&mut first), Next::Method(AMQPClass::Queue(_))) {}
    let bodies = publisher.fill(&queue, 12);
    let mut receivers = vec![None; bodies.len()];
    for (index, mut consumer) in [first, second].into_iter().enumerate() {
        while consumer.comes_within(Duration::from_millis(500)) {
            if let Next::Delivery(message) = next(&mut consumer)
                && let Some(position) = bodies.iter().position(|body| body == message.text())
            {
                receivers[position] = Some(index);
            }
        }
    }
    let mut turns: Vec<usize> = receivers.into_iter().flatten().collect();
    turns.dedup();
    if turns.len() > 2 {
        round.claims.report(Rule::Exclusivity, format!("{queue} alternated between two exclusive consumers"));
    }
}

/// The next AMQP 1.0 frame, which must have this descriptor.
fn expect_performative(link: &mut wire10::Client, code: u8) -> Vec<u8> {
    let frame = std::iter::repeat_with(|| link.frame()).find(|frame| !frame.starts_with(&[0, 0x53, FLOW]));
    frame.filter(|frame| frame.starts_with(&[0, 0x53, code])).expect("the link is attached")
}

/// An AMQP 1.0 link with pre-settled deliveries takes no more messages than its credit from each leader.
pub(super) fn settled_link(round: &mut Round<'_>) {
    const SETTLED: &[u8] = b"\x50\x01";
    const ONE: &[u8] = b"\x52\x01";
    const WINDOW: &[u8] = b"\x52\x64";
    let (mut publisher, _, queue) = round.begin(FieldTable::default());
    let bodies = publisher.fill(&queue, 10);
    let socket = TcpStream::connect(round.other.amqp).expect("the node accepts a connection");
    socket.set_read_timeout(Some(PATIENCE)).expect("a TCP socket");
    let mut link = wire10::Client::over(socket, "guest", "guest").expect("the login succeeds");
    let source = node_at(0x28, &format!("/queues/{queue}"));
    link.send(&frame(0, &list(ATTACH, &[&string("in"), ZERO, YES, SETTLED, NULL, &source])));
    expect_performative(&mut link, ATTACH);
    round.pause();
    link.send(&frame(0, &list(FLOW, &[ZERO, WINDOW, ZERO, WINDOW, ZERO, ZERO, ONE])));
    let transfer = expect_performative(&mut link, TRANSFER);
    // Each new leader can use the credit once more before the first delivery arrives, and such deliveries can be lost.
    let later = bodies.into_iter().skip_while(|body| !wire10::contains(&transfer, body)).skip(1 + MAX_FAILOVERS);
    round.claims.present(&[&queue], later);
}

/// A message that the HTTP API reports as routed is stored, and a request for one message takes only one.
pub(super) fn http(round: &mut Round<'_>) {
    let queue = round.name.clone();
    round.home.http.done("PUT", &format!("/api/queues/%2F/{queue}"), r#"{"durable":true}"#);
    for body in ["first", "second"] {
        round.pause();
        let message = json!({ "properties": {}, "routing_key": queue, "payload": body, "payload_encoding": "string" });
        let answer = round.other.http.ask("POST", "/api/exchanges/%2F/amq.default/publish", &message.to_string());
        assert_eq!(answer.json()["routed"], true, "{answer:?}");
    }
    round.claims.present(&[&queue], ["second".to_owned()]);
    round.pause();
    let request = r#"{"count":1,"ackmode":"ack_requeue_false","encoding":"auto"}"#;
    let answer = round.home.http.ask("POST", &format!("/api/queues/%2F/{queue}/get"), request);
    assert_eq!(answer.json()[0]["payload"], "first", "{answer:?}");
}
