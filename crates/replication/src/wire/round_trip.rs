//! Property tests: every message between nodes decodes to itself.

use inboxes::ShardSlot;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use queue::{
    Attempts, ConsumerId, ConsumerStrategy, Counts, Delivery, Enqueue, GetReply, Intervals, MessageRef, Order, Outcome,
    Overflow, Priorities, QueueLimits, Reply, Retry, RetryOf, Sequence, Settings, Targets, Token,
};
use topology::ShardId;

use super::*;

/// Numbers of every encoded length.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![Just(u64::MAX), (any::<u64>(), 0..64).prop_map(|(number, shift)| number >> shift)]
}

fn name() -> impl Strategy<Value = Box<str>> {
    prop_oneof!["[a-zä.]{0,12}", "[a-z]{255}"].prop_map(String::into_boxed_str)
}

fn bytes() -> impl Strategy<Value = Bytes> {
    prop_oneof![vec(any::<u8>(), 0..20), Just(vec![7; 5000])].prop_map(Bytes::from)
}

fn message() -> impl Strategy<Value = Message> {
    (name(), name(), bytes()).prop_map(|(exchange, key, body)| {
        let envelope = [exchange, key].map(|text| [&[text.len() as u8], text.as_bytes()].concat()).concat();
        Message::from_parts(&envelope, b"\0\0", &body)
    })
}

fn ttl() -> impl Strategy<Value = u64> {
    let field_limit = u64::from(u32::MAX);
    prop_oneof![
        0..field_limit,
        field_limit - 1..field_limit + 2,
        field_limit..=amqp::MAX_TTL_MS,
        Just(queue::Stamp::NO_TTL)
    ]
}

fn consumer() -> impl Strategy<Value = ConsumerId> {
    (number(), any::<u32>()).prop_map(|(connection, local)| ConsumerId { connection, local })
}

/// No queue reaches the last sequence number, and the decoder refuses it.
fn sequences() -> impl Strategy<Value = Intervals> {
    vec(prop_oneof![0..8_u64, 0..u64::MAX], 0..6).prop_map(|numbers| numbers.into_iter().map(Sequence).collect())
}

fn spec() -> impl Strategy<Value = ConsumerSpec> {
    any::<(bool, bool, u32, i32)>().prop_map(|(no_ack, exclusive, prefetch, priority)| ConsumerSpec {
        no_ack,
        exclusive,
        prefetch,
        priority,
    })
}

fn settings() -> impl Strategy<Value = Settings> {
    let overflow = select(vec![Overflow::DropHead, Overflow::RejectPublish, Overflow::RejectPublishDlx]);
    let priorities = any::<(u8, u8)>().prop_map(|(max, normal)| Order::Priority(Priorities { max, normal }));
    let order = prop_oneof![Just(Order::Arrival), Just(Order::Deadline), priorities];
    let retry = (select(vec![RetryOf::All, RetryOf::Failed, RetryOf::Returned]), number(), number());
    let retry = option::of(retry.prop_map(|(returns, min_ms, max_ms)| Retry { returns, min_ms, max_ms }));
    let limits = (any::<(Option<u32>, [Option<u64>; 4], [bool; 3])>(), overflow, order, retry).prop_map(
        |((delivery_limit, large, flags), overflow, order, retry)| {
            Box::new(QueueLimits {
                message_ttl_ms: large[3],
                delivery_limit,
                expires_ms: large[0],
                max_length: large[1],
                max_length_bytes: large[2],
                expires_though_declared: flags[0],
                dead_letters: flags[1],
                tracks_returns: flags[2],
                overflow,
                order,
                retry,
                ..QueueLimits::default()
            })
        },
    );
    let strategy = select(vec![ConsumerStrategy::All, ConsumerStrategy::OneByArrival, ConsumerStrategy::OneByPriority]);
    (any::<[bool; 2]>(), strategy, option::of(limits)).prop_map(
        |([auto_delete, durable], consumer_strategy, limits)| Settings {
            auto_delete,
            consumer_strategy,
            durable,
            limits,
            deliver_before_sync: None,
        },
    )
}

/// One op of every kind but `Enqueue`, whose message moves to another place.
fn ops() -> impl Strategy<Value = Vec<Op>> {
    let outcome = select(vec![Outcome::Ack, Outcome::Requeue, Outcome::Fail, Outcome::Discard]);
    (number(), number(), consumer(), sequences(), spec(), settings(), outcome, any::<[bool; 3]>()).prop_map(
        |(queue, number, consumer, sequences, spec, settings, outcome, [first, second, has_token])| {
            // Tokens count the channels of a connection and the requests of an operator.
            let (queue, token) = (QueueId(queue), Token(number >> 1));
            let optional = has_token.then_some(token);
            vec![
                Op::Settle { queue, consumer, outcome, sequences: sequences.clone() },
                Op::Annotate {
                    queue,
                    sequences: sequences.clone(),
                    annotations: durable::annotations(b"map"),
                    until_ms: number,
                },
                Op::Create { queue, settings: settings.clone() },
                Op::Configure { queue, settings },
                Op::DeadLetterDone { queue, sequences: sequences.clone() },
                Op::Declared { queue, token },
                Op::Delete { queue, if_unused: first, if_empty: second, token: optional },
                Op::Count { queue, token },
                Op::Purge { queue, token: optional },
                Op::Get { queue, holder: consumer, no_ack: first, token },
                Op::Pick { queue, mover: consumer, sequences, token },
                Op::Attach { queue, consumer, spec, token: optional },
                Op::Detach { queue, consumer, requeue: first, is_bulk_close: first && second, token: optional },
                Op::Resume { queue, consumer },
                Op::Abandon,
                Op::Identify(queue::PublishIdentity {
                    id: queue::PublishId { connection: consumer.connection, number: queue.0 },
                    completed_below: token.0,
                }),
                Op::Restore {
                    enqueued_at_ms: queue.0,
                    attempts: Attempts { acquired: (queue.0 % 3) as u32, failed: (queue.0 % 2) as u32 },
                },
            ]
        },
    )
}

fn events() -> impl Strategy<Value = Vec<(u64, Event)>> {
    (number(), number(), consumer(), message(), sequences(), any::<([u32; 2], bool)>()).prop_map(
        |(first, second, consumer, message, sequences, ([acquired, failed], redelivered))| {
            let (queue, sequence, attempts) = (QueueId(first), Sequence(second), Attempts { acquired, failed });
            let got = GetReply { queue, sequence, redelivered, attempts, message: message.clone(), remaining: first };
            let active = redelivered.then_some(consumer);
            let counts = Counts {
                ready: first,
                unacked: second,
                delayed: first,
                consumers: failed,
                active,
                is_waited_for: false,
            };
            let replies = [
                Reply::Counts(counts),
                Reply::Purged(first),
                Reply::Deleted(second),
                Reply::Get(None),
                Reply::Get(Some(got)),
                Reply::Picked(sequences),
                Reply::Attached { arrival: first },
                Reply::Detached,
                Reply::InUse,
                Reply::NotEmpty,
                Reply::Gone,
            ];
            let events = [
                Event::Deliver(Delivery { consumer, queue, sequence, redelivered, attempts, message }),
                Event::BatchDone { shard: ShardSlot::default(), number: first },
                Event::Rejected { shard: ShardSlot::default(), number: first, publish: second },
                Event::Cancelled { consumer: consumer.local },
            ];
            let replies = replies.into_iter().map(|reply| Event::Reply { token: Token(second), reply });
            events.into_iter().chain(replies).map(|event| (consumer.connection, event)).collect()
        },
    )
}

fn sent(message: &NodeMessage) -> NodeMessage {
    NodeMessage::decode(&message.encode().concat().into()).unwrap_or_else(|_| panic!("{message:?} cannot be decoded"))
}

fn assert_decodes_to_itself(message: &NodeMessage) {
    assert_eq!(format!("{:?}", sent(message)), format!("{message:?}"));
}

fn shard_address(group: u32) -> ShardAddress {
    durable::group_shard(storage::GroupId(group)).map_or(ShardAddress::Memory, ShardAddress::Durable)
}

proptest! {
    #[test]
    fn ops_decode_to_themselves(ops in ops(), connection in number(), number in number(), urgent: bool, logs_rejections: bool) {
        let batch = Batch { connection, number, urgent, logs_rejections, ops: ops.clone(), buffers: Vec::new() };
        let decoded = sent(&NodeMessage::ToLeader { shard: ShardAddress::Durable(ShardId(0)), session: 2, request: Request::Batch(batch) });
        let NodeMessage::ToLeader { request: Request::Batch(batch), .. } = decoded else { panic!("{decoded:?}") };
        prop_assert_eq!((batch.connection, batch.number, batch.urgent), (connection, number, urgent));
        prop_assert_eq!(batch.logs_rejections, logs_rejections);
        prop_assert_eq!(format!("{:?}", batch.ops), format!("{ops:?}"));
    }

    #[test]
    fn a_published_message_decodes_to_itself(message in message(), queues in vec(number(), 1..4), ttl_ms in ttl(), priority: Option<u8>, publish in number()) {
        let mut properties = amqp::PropertiesBuilder::new();
        let expiration = ttl_ms.to_string();
        if ttl_ms != queue::Stamp::NO_TTL {
            properties = properties.set_expiration(expiration.as_bytes());
        }
        let message = Message::from_parts(message.envelope(), &properties.build(), message.body_bytes());
        let properties_bytes = message.properties().len() as u32;
        let buffer = Bytes::from([message.envelope(), message.properties(), message.body_bytes()].concat());
        let envelope_bytes = message.envelope().len() as u16;
        let place = MessageRef { buffer: 0, start: 0, len: buffer.len() as u32, envelope_bytes, properties_bytes };
        let targets = Targets::Many(queues.into_iter().map(QueueId).collect());
        let ops = vec![Op::Enqueue(Enqueue { targets: targets.clone(), message: place, ttl_ms, priority, publish })];
        let batch = Batch { ops, buffers: vec![buffer], ..Batch::default() };
        let decoded = sent(&NodeMessage::ToLeader { shard: ShardAddress::Durable(ShardId(0)), session: 2, request: Request::Batch(batch) });
        let NodeMessage::ToLeader { request: Request::Batch(batch), .. } = decoded else { panic!("{decoded:?}") };
        let [Op::Enqueue(found)] = &batch.ops[..] else { panic!("{batch:?}") };
        prop_assert_eq!((found.targets.as_slice(), found.ttl_ms, found.priority, found.publish), (targets.as_slice(), ttl_ms, priority, publish));
        prop_assert_eq!(found.message.resolve(&batch.buffers), Some(message));
    }

    #[test]
    fn events_decode_to_themselves(events in events(), group: u32, session in number()) {
        assert_decodes_to_itself(&NodeMessage::ToForwarder { shard: shard_address(group), session, events });
    }

    #[test]
    fn other_messages_decode_to_themselves(
        (first, second, flag, key) in (number(), number(), any::<bool>(), any::<[u8; 22]>()),
        (name, address, bytes, message) in (name(), name(), bytes(), message()),
        (consumer, spec, held) in (consumer(), option::of(spec()), sequences()),
    ) {
        let holdings = vec![Holding { queue: QueueId(first), consumer, spec, arrival: second, held }];
        let requests = [Request::Hello { run: first, term: flag.then_some(second), holdings, credits: Vec::new(), full_windows: vec![first; usize::from(key[4] % 3)] }, Request::Ended { connection: first }, Request::Taken { connection: first, bytes: second }];
        let state = ExchangeState { is_all: flag, keys: vec![(bytes[..].into(), first)], messages: vec![message.clone()], ..ExchangeState::of(&(*name).into()) };
        let level = FeatureLevel::NEGOTIATED;
        let others = [
            NodeMessage::Changes(bytes.clone()),
            NodeMessage::FencedChanges { applied: first, changes: bytes.clone() },
            NodeMessage::Formation(bytes.clone()),
            NodeMessage::NodeStatus { run: first, alarms: key[0] & 3, level, others: vec![(second, FeatureLevel(key[1]))], histories: vec![(second, RunHistory::default().with_run(first))], has_data: key[2] > 127, free_bytes: (key[3] > 127).then_some(second), is_standby: key[3] > 191, links: cluster::MemberId::from_raw(first).filter(|_| key[3] > 127).into_iter().collect(), room_bytes: (key[3] > 159).then_some(first), may_be_outdated: key[3] > 207 },
            NodeMessage::DirectReply { key, message },
            NodeMessage::Progress(Progress::Applied(first)),
            NodeMessage::Progress(Progress::LeaseRequest { asked_at_us: first, applied: second }),
            NodeMessage::Progress(Progress::Lease { asked_at_us: first, applied: second }),
            NodeMessage::Progress(Progress::KnownToAll(first)),
            NodeMessage::Nodes(vec![(name.clone(), address)]),
            NodeMessage::Forgotten,
            NodeMessage::Request { number: first, request: PeerRequest::decode(bytes.clone()) },
            NodeMessage::Response { number: first, is_last: flag, piece: bytes },
            NodeMessage::ExchangeStateSync(ExchangeStateSync::State { vhost: name, state }),
            NodeMessage::Shards(vec![super::ShardStatus {
                shard: ShardId(key[0].into()),
                term: storage::Term(first),
                configuration: cluster::Configuration::of_voters(cluster::MemberId::from_raw(second)),
                lagging: cluster::MemberId::from_raw(first).into_iter().collect(),
                bytes: second,
                ..Default::default()
            }]),
            NodeMessage::IsRequester { number: first, key },
            NodeMessage::RequesterIs { number: first, exists: flag },
            NodeMessage::ClockRequest { sent_ms: first },
            NodeMessage::ClockReport(ClockReport { sent_ms: first, system_ms: second, confirmed_ms: flag.then_some(first | 1), is_outlier: flag }),
        ];
        let to_leader = requests.into_iter().map(|request| NodeMessage::ToLeader { shard: shard_address(consumer.local), session: second, request });
        to_leader.chain(others).for_each(|message| assert_decodes_to_itself(&message));
    }
}
