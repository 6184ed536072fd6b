//! What nodes of the first release say to each other, byte by byte, in `version_1.txt`. Later ones say and read the same on links that have agreed on version 1:
//! a cluster is upgraded node by node.

use inboxes::ShardSlot;
use queue::{
    Attempts, ConsumerId, ConsumerStrategy, Counts, Delivery, Enqueue, GetReply, Intervals, MessageRef, Order, Outcome,
    Overflow, Priorities, QueueLimits, Reply, Retry, RetryOf, Sequence, Settings, Targets, Token,
};
use topology::ShardId;

use super::*;

const KEPT: &str = include_str!("version_1.txt");

fn requests() -> Vec<Request> {
    let (queue, consumer, token) = (QueueId(1 << 40), ConsumerId { connection: 300, local: 4 }, Token(7));
    let limits = QueueLimits {
        message_ttl_ms: Some(1000),
        expires_ms: Some(2000),
        expires_though_declared: true,
        max_length: Some(3),
        max_length_bytes: Some(4),
        overflow: Overflow::RejectPublishDlx,
        dead_letters: true,
        order: Order::Priority(Priorities { max: 9, normal: 4 }),
        tracks_returns: true,
        delivery_limit: Some(5),
        retry: Some(Retry { returns: RetryOf::Failed, min_ms: 6, max_ms: 7 }),
        ..QueueLimits::default()
    };
    let settings = Settings {
        deliver_before_sync: None,
        auto_delete: true,
        consumer_strategy: ConsumerStrategy::OneByPriority,
        durable: true,
        limits: Some(Box::new(limits)),
    };
    let sequences: Intervals = [1, 2, 9].map(Sequence).into_iter().collect();
    let message = b"\0\x01k\0\0body".to_vec();
    let place = MessageRef { buffer: 0, start: 0, len: message.len() as u32, envelope_bytes: 3, properties_bytes: 2 };
    let spec = ConsumerSpec { no_ack: true, exclusive: true, prefetch: 300, priority: -3 };
    let plain = Enqueue::plain(Targets::One(queue), place);
    let ops = vec![
        Op::Enqueue(Enqueue {
            ttl_ms: 50,
            priority: Some(3),
            publish: 8,
            targets: Targets::Many([queue, QueueId(5)].into()),
            ..plain.clone()
        }),
        Op::Enqueue(plain),
        Op::Settle { queue, consumer, outcome: Outcome::Fail, sequences: sequences.clone() },
        Op::Create { queue, settings: settings.clone() },
        Op::Configure { queue, settings: Settings::default() },
        Op::DeadLetterDone { queue, sequences: sequences.clone() },
        Op::Declared { queue, token },
        Op::Delete { queue, if_unused: true, if_empty: false, token: Some(token) },
        Op::Count { queue, token },
        Op::Purge { queue, token: None },
        Op::Get { queue, holder: consumer, no_ack: true, token },
        Op::Attach { queue, consumer, spec, token: Some(token) },
        Op::Detach { queue, consumer, requeue: true, is_bulk_close: false, token: None },
        Op::Resume { queue, consumer },
        Op::Abandon,
    ];
    let batch =
        Batch { connection: 300, number: 9, urgent: true, ops, buffers: vec![message.into()], ..Batch::default() };
    let holding = Holding { queue, consumer, spec: Some(spec), arrival: 11, held: sequences };
    let hello =
        Request::Hello { run: 12, term: None, holdings: vec![holding], credits: Vec::new(), full_windows: Vec::new() };
    vec![
        hello,
        Request::Batch(batch),
        Request::Ended { connection: 300 },
        Request::Taken { connection: 300, bytes: 1 << 20 },
    ]
}

fn events() -> Vec<(u64, Event)> {
    let (queue, consumer, sequence) = (QueueId(5), ConsumerId { connection: 7, local: 1 }, Sequence(2));
    let (attempts, message) = (Attempts { acquired: 3, failed: 2 }, Message::from_parts(b"\0\x01k", b"\0\0", b"body"));
    let delivery = Delivery { consumer, queue, sequence, redelivered: true, attempts, message: message.clone() };
    let got = GetReply { queue, sequence, redelivered: false, attempts, message, remaining: 4 };
    let counts =
        Counts { ready: 1, unacked: 2, delayed: 4, consumers: 3, active: Some(consumer), is_waited_for: false };
    let replies = [
        Reply::Counts(counts),
        Reply::Get(None),
        Reply::Get(Some(got)),
        Reply::Attached { arrival: 5 },
        Reply::Detached,
        Reply::InUse,
        Reply::Gone,
    ];
    let events = [
        Event::Deliver(delivery),
        Event::BatchDone { shard: ShardSlot::default(), number: 4 },
        Event::Rejected { shard: ShardSlot::default(), number: 4, publish: 5 },
        Event::Cancelled { consumer: 6 },
    ];
    let replies = replies.into_iter().map(|reply| Event::Reply { token: Token(1), reply });
    events.into_iter().chain(replies).map(|event| (7, event)).collect()
}

fn messages() -> Vec<NodeMessage> {
    let to_leader = requests().into_iter().map(|request| NodeMessage::ToLeader {
        shard: ShardAddress::Durable(ShardId(1)),
        session: 1,
        request,
    });
    let states = ExchangeState {
        is_all: true,
        keys: vec![(b"key"[..].into(), 5)],
        messages: vec![Message::from_parts(b"\0\x01k", b"\0\0", b"body")],
        ..ExchangeState::of(&"x".into())
    };
    let others = [
        NodeMessage::ToForwarder { shard: ShardAddress::Durable(ShardId(1)), session: 3, events: events() },
        NodeMessage::Changes(b"changes"[..].into()),
        NodeMessage::Formation(b"formation"[..].into()),
        NodeMessage::NodeStatus {
            run: 300,
            alarms: 5,
            level: FeatureLevel::BASE,
            others: Vec::new(),
            histories: Vec::new(),
            has_data: false,
            free_bytes: None,
            is_standby: false,
            links: Vec::new(),
            room_bytes: None,
            may_be_outdated: false,
        },
        NodeMessage::DirectReply { key: [9; 22], message: Message::from_parts(b"\0\x01k", b"\0\0", b"body") },
        NodeMessage::Progress(Progress::Applied(7)),
        NodeMessage::Progress(Progress::LeaseRequest { asked_at_us: 8, applied: 9 }),
        NodeMessage::Progress(Progress::Lease { asked_at_us: 8, applied: 9 }),
        NodeMessage::Progress(Progress::KnownToAll(10)),
        NodeMessage::Nodes(vec![("a".into(), "host:25672".into())]),
        NodeMessage::Forgotten,
        NodeMessage::Request { number: 1, request: PeerRequest::Admin(b"{}"[..].into()) },
        NodeMessage::Response { number: 1, is_last: true, piece: b"{}"[..].into() },
        NodeMessage::ExchangeStateSync(ExchangeStateSync::Request),
        NodeMessage::ExchangeStateSync(ExchangeStateSync::State { vhost: "/".into(), state: states }),
        NodeMessage::ExchangeStateSync(ExchangeStateSync::Done),
        NodeMessage::IsRequester { number: 1, key: [9; 22] },
        NodeMessage::RequesterIs { number: 1, exists: true },
    ];
    to_leader.chain(others).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn the_encoding_is_compatible_with_the_first_release() {
    let encoded: Vec<Vec<u8>> = messages().iter().map(|message| message.encode().concat()).collect();
    let lines: Vec<String> = encoded.iter().map(|bytes| hex(bytes)).collect();
    let kept: Vec<&str> = KEPT.lines().collect();
    for (number, (line, kept)) in lines.iter().zip(&kept).enumerate() {
        assert_eq!(line, kept, "the encoding of message {number} has changed, which needs a new protocol version");
    }
    assert_eq!(lines.len(), kept.len(), "{}", lines.join("\n"));
    for (bytes, message) in encoded.into_iter().zip(messages()) {
        let read = NodeMessage::decode(&bytes.into()).unwrap_or_else(|_| panic!("{message:?} cannot be read"));
        assert_eq!(std::mem::discriminant(&read), std::mem::discriminant(&message));
        assert_eq!(read.encode().concat(), message.encode().concat(), "{message:?}");
    }
}
