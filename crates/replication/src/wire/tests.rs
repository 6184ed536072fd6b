use inboxes::ShardSlot;
use proptest::prelude::*;
use queue::{
    Attempts, ConsumerId, Counts, Delivery, Enqueue, Intervals, MessageRef, Order, Outcome, Priorities, QueueLimits,
    Reply, Sequence, Settings, Targets, Token,
};
use topology::ShardId;

use super::*;

fn sent(note: &NodeMessage) -> NodeMessage {
    let frame: Bytes = note.encode().concat().into();
    NodeMessage::decode(&frame).expect("as it was written")
}

#[test]
fn a_batch_decodes_with_its_messages() {
    let messages = [b"\0\0\0\0small".to_vec(), [b"\0\0\0\0", &vec![7; 5000][..]].concat()];
    let place = |buffer: u32, len: usize| MessageRef {
        buffer,
        start: 0,
        len: len as u32,
        envelope_bytes: 2,
        properties_bytes: 2,
    };
    let consumer = ConsumerId { connection: 3, local: 4 };
    let limits = QueueLimits {
        message_ttl_ms: Some(0),
        order: Order::Priority(Priorities { max: 9, normal: 4 }),
        ..QueueLimits::default()
    };
    let settings = Settings { durable: true, limits: Some(Box::new(limits)), ..Settings::default() };
    let ops = vec![
        Op::Create { queue: QueueId(1 << 40), settings },
        Op::Enqueue(Enqueue::plain(Targets::One(QueueId(5)), place(0, messages[0].len()))),
        Op::Enqueue(Enqueue::plain(Targets::Many([QueueId(5), QueueId(6)].into()), place(1, messages[1].len()))),
        Op::Settle { queue: QueueId(5), consumer, outcome: Outcome::Requeue, sequences: Intervals::one(Sequence(8)) },
        Op::Attach {
            queue: QueueId(5),
            consumer,
            spec: ConsumerSpec { priority: -3, ..ConsumerSpec::default() },
            token: None,
        },
        Op::Abandon,
    ];
    let buffers = messages.iter().map(|message| Bytes::from(message.clone())).collect();
    let batch = Batch { connection: 3, number: 9, urgent: true, ops: ops.clone(), buffers, ..Batch::default() };
    let note =
        NodeMessage::ToLeader { shard: ShardAddress::Durable(ShardId(1)), session: 1, request: Request::Batch(batch) };
    let NodeMessage::ToLeader { shard: ShardAddress::Durable(ShardId(1)), session: 1, request: Request::Batch(batch) } =
        sent(&note)
    else {
        panic!("another note");
    };
    assert_eq!((batch.connection, batch.number, batch.urgent, batch.ops.len()), (3, 9, true, 6));
    let mut found = Vec::new();
    for (op, was) in batch.ops.iter().zip(&ops) {
        match op {
            Op::Enqueue(enqueue) => {
                let message = enqueue.message.resolve(&batch.buffers).expect("in the frame");
                found.push([message.envelope(), message.properties(), message.body_bytes()].concat());
            }
            other => assert_eq!(format!("{other:?}"), format!("{was:?}")),
        }
    }
    assert_eq!(found, messages);
}

#[test]
fn exchange_state_decodes_to_itself() {
    let state = ExchangeState {
        is_all: true,
        keys: vec![(b"sone"[..].into(), 5), (b"v"[..].into(), u64::MAX)],
        messages: vec![
            Message::from_parts(b"\0\x01k", b"\0\0", &[7; 5000]),
            Message::from_parts(b"\0\0", b"\0\0", b""),
        ],
        ..ExchangeState::of(&"x".into())
    };
    let sync = NodeMessage::ExchangeStateSync(ExchangeStateSync::State { vhost: "/".into(), state: state.clone() });
    let NodeMessage::ExchangeStateSync(ExchangeStateSync::State { vhost, state: found }) = sent(&sync) else {
        panic!("another note")
    };
    assert_eq!((&*vhost, found), ("/", state));
    assert!(matches!(
        sent(&NodeMessage::ExchangeStateSync(ExchangeStateSync::Request)),
        NodeMessage::ExchangeStateSync(ExchangeStateSync::Request)
    ));
    assert!(matches!(
        sent(&NodeMessage::ExchangeStateSync(ExchangeStateSync::Done)),
        NodeMessage::ExchangeStateSync(ExchangeStateSync::Done)
    ));
}

#[test]
fn a_batch_of_exchange_states_keeps_its_stamps() {
    let state = ExchangeState {
        messages: vec![Message::from_parts(b"\0\x01k", b"\0\0", b"body")],
        stamps: vec![topology::Stamp { time: 5, origin: 6 }],
        cutoff: 4,
        ..ExchangeState::of(&"x".into())
    };
    let batch =
        super::ExchangeStateBatch { index_before_read: 6, metadata_index: 7, states: vec![("/".into(), state); 2] };
    let piece = ExchangeStateSync::Piece { number: 1, offset: 2, is_last: true, bytes: batch.encode() };
    let NodeMessage::ExchangeStateSync(ExchangeStateSync::Piece { number: 1, offset: 2, is_last: true, bytes }) =
        sent(&NodeMessage::ExchangeStateSync(piece))
    else {
        panic!("the piece has changed")
    };
    assert_eq!(super::ExchangeStateBatch::decode(&bytes), Some(batch));
    assert_eq!(super::ExchangeStateBatch::decode(&bytes.slice(..bytes.len() - 1)), None);
}

#[test]
fn events_keep_their_order() {
    let message = Message::from_parts(b"\0\x01k", b"\0\0", b"body");
    let consumer = ConsumerId { connection: 7, local: 1 };
    let delivery = Delivery {
        consumer,
        queue: QueueId(1),
        sequence: Sequence(2),
        redelivered: true,
        attempts: Attempts { acquired: 3, failed: 2 },
        message,
    };
    let events = vec![
        (7, Event::Deliver(delivery)),
        (8, Event::Rejected { shard: ShardSlot::default(), number: 4, publish: 5 }),
        (8, Event::BatchDone { shard: ShardSlot::default(), number: 4 }),
        (
            7,
            Event::Reply {
                token: Token(1),
                reply: Reply::Counts(Counts {
                    ready: 1,
                    unacked: 2,
                    delayed: 4,
                    consumers: 3,
                    active: Some(consumer),
                    is_waited_for: false,
                }),
            },
        ),
    ];
    let text = format!("{events:?}");
    let NodeMessage::ToForwarder { events, .. } =
        sent(&NodeMessage::ToForwarder { shard: ShardAddress::Memory, session: 3, events })
    else {
        panic!("another note");
    };
    assert_eq!(format!("{events:?}"), text);
}

#[test]
fn metadata_progress_decodes_to_itself() {
    let lease = Progress::Lease { asked_at_us: 1 << 40, applied: 3 };
    let request = Progress::LeaseRequest { asked_at_us: 0, applied: u64::MAX };
    for progress in [Progress::Applied(7), request, lease, Progress::KnownToAll(300)] {
        let NodeMessage::Progress(found) = sent(&NodeMessage::Progress(progress)) else { panic!("another note") };
        assert_eq!(found, progress);
    }
}

#[test]
fn the_feature_level_is_compatible_with_the_bits_of_older_nodes() {
    let status = |level, others, histories| NodeMessage::NodeStatus {
        run: 7,
        alarms: 1,
        level,
        others,
        histories,
        has_data: false,
        free_bytes: None,
        is_standby: false,
        links: Vec::new(),
        room_bytes: None,
        may_be_outdated: false,
    };
    let history = RunHistory::default().with_run(7);
    let encodings: [(_, &[u8]); 4] = [
        (status(FeatureLevel::BASE, vec![], vec![]), &[5, 7, 0x01]),
        (status(FeatureLevel::STREAMS, vec![], vec![]), &[5, 7, 0x81]),
        (status(FeatureLevel::ANNOTATIONS, vec![], vec![]), &[5, 7, 0xc1]),
        (
            status(FeatureLevel(9), vec![(4, FeatureLevel::STREAMS)], vec![(3, history)]),
            &[5, 7, 0xc1, 9, 1, 4, 1, 1, 3, 1, 7, 0, 0, 0],
        ),
    ];
    for (status, bytes) in encodings {
        assert_eq!(status.encode().concat(), bytes);
        assert_eq!(format!("{:?}", sent(&status)), format!("{status:?}"));
    }
}

#[test]
fn a_range_that_overflows_is_rejected() {
    let mut out = Writer::default();
    out.intervals(&Intervals::one(Sequence(u64::MAX)));
    let frame: Bytes = out.finish().concat().into();
    assert!(Reader { frame: &frame, rest: &frame }.intervals().is_none());
}

proptest! {
    #[test]
    fn arbitrary_bytes_cause_no_panic(bytes in proptest::collection::vec(0u8..20, 0..60), kind in 1u8..20, request in 1u8..5) {
        for start in [&[][..], &[kind], &[1, 1, 1, request], &[2, 1, 1, 1, request]] {
            crate::fuzzing::cluster_note(&[start, &bytes[..]].concat());
        }
    }
}

#[test]
fn each_kind_of_request_has_a_stable_encoding() {
    let body = || Bytes::from_static(b"{}");
    for (request, expected) in [
        (PeerRequest::Admin(body()), &b"\x0d\x07{}"[..]),
        (PeerRequest::StreamChunks(body()), b"\x0d\x07\x01{}"),
        (PeerRequest::Fetch(body()), b"\x0d\x07\x02{}"),
        (PeerRequest::Quorum(body()), b"\x0d\x07\x03{}"),
        (PeerRequest::Removal(body()), b"\x0d\x07\x04{}"),
    ] {
        let message = NodeMessage::Request { number: 7, request };
        assert_eq!(message.encode().concat(), expected);
        assert_eq!(format!("{:?}", sent(&message)), format!("{message:?}"));
    }
}

#[test]
fn leases_are_control_traffic_only_for_a_peer_that_accepts_them_in_that_class() {
    use cluster::wire::Class;
    let class = |message: &NodeMessage, peer: inboxes::FeatureLevel| message.class(|level| peer >= level);
    let request = Progress::LeaseRequest { asked_at_us: 1, applied: 2 };
    let lease = Progress::Lease { asked_at_us: 1, applied: 2 };
    for message in [request, lease, Progress::Applied(2), Progress::KnownToAll(2)].map(NodeMessage::Progress) {
        assert_eq!(class(&message, inboxes::FeatureLevel::CURRENT), Class::Control);
        assert_eq!(class(&message, inboxes::FeatureLevel::EXCHANGE_STAMPS), Class::User);
    }
    assert_eq!(class(&NodeMessage::Forgotten, inboxes::FeatureLevel::CURRENT), Class::User);
}
