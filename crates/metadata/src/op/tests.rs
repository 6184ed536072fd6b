//! Entries that are written and read again, and bytes that nobody wrote.

use amqp::{AMQPValue, FieldArray, ShortString};
use proptest::prelude::*;

use super::*;
use crate::EncodedChange;

fn name() -> impl Strategy<Value = Box<str>> {
    prop_oneof!["[a-zä.]{0,12}", "[a-z]{255}"].prop_map(String::into_boxed_str)
}

fn table() -> impl Strategy<Value = FieldTable> {
    let value = prop_oneof![
        any::<i32>().prop_map(AMQPValue::LongInt),
        any::<i64>().prop_map(AMQPValue::LongLongInt),
        any::<bool>().prop_map(AMQPValue::Boolean),
        "[a-z]{0,8}".prop_map(|text| AMQPValue::LongString(text.into())),
        Just(AMQPValue::Void),
        any::<i8>().prop_map(AMQPValue::ShortShortInt),
        any::<u16>().prop_map(AMQPValue::ShortUInt),
        any::<u64>().prop_map(AMQPValue::Timestamp),
        (-1e300..1e300).prop_map(AMQPValue::Double),
        any::<Vec<u8>>().prop_map(|bytes| AMQPValue::ByteArray(bytes.into())),
    ];
    let value = value.prop_recursive(3, 12, 4, |inner| {
        proptest::collection::vec(inner, 0..4).prop_map(|items| AMQPValue::FieldArray(FieldArray::from(items)))
    });
    proptest::collection::btree_map("[a-z-]{1,8}", value, 0..4).prop_map(|entries| {
        let mut table = FieldTable::default();
        for (name, value) in entries {
            table.insert(ShortString::from(name), value);
        }
        table
    })
}

fn binding() -> impl Strategy<Value = Binding> {
    (name(), name(), name(), table()).prop_map(|(destination, source, routing_key, arguments)| Binding {
        destination,
        source,
        routing_key,
        arguments,
    })
}

pub(super) fn op() -> impl Strategy<Value = Op> {
    let kind = proptest::sample::select(KINDS.to_vec());
    prop_oneof![
        (name(), kind, any::<bool>(), any::<bool>(), table()).prop_map(
            |(name, kind, auto_delete, internal, arguments)| Op::DeclareExchange {
                name,
                kind,
                auto_delete,
                internal,
                arguments
            }
        ),
        (name(), any::<bool>()).prop_map(|(name, if_unused)| Op::DeleteExchange { name, if_unused }),
        binding().prop_map(Op::BindQueue),
        binding().prop_map(Op::UnbindQueue),
        binding().prop_map(Op::BindExchange),
        binding().prop_map(Op::UnbindExchange),
        (any::<u64>(), any::<u32>(), name(), any::<bool>(), table()).prop_map(
            |(id, shard, name, auto_delete, arguments)| Op::DeclareQueue(DeclareQueue {
                id: QueueId(id),
                shard: ShardId(shard),
                name,
                auto_delete,
                arguments
            })
        ),
        any::<u64>().prop_map(|id| Op::DeleteQueue { id: QueueId(id) }),
        (any::<u64>(), name(), any::<bool>(), table()).prop_map(|(previous, name, auto_delete, arguments)| {
            let declare = DeclareQueue { id: QueueId(0), shard: ShardId(3), name, auto_delete, arguments };
            Op::RecreateQueue { previous: QueueId(previous), declare }
        }),
        (any::<u64>(), any::<u32>(), name()).prop_map(|(id, shard, exchange)| Op::DeclareDelays {
            id: QueueId(id),
            shard: ShardId(shard),
            exchange
        }),
        any::<u64>().prop_map(|run| ClusterOp::OwnerGone { run }.into()),
        (any::<u64>(), name(), name()).prop_map(|(member, name, address)| {
            ClusterOp::AddNode { member, node: cluster_op::NodeRecord { name, address } }.into()
        }),
        (name(), any::<u64>(), 1u64.., table()).prop_map(|(name, run, connection, arguments)| {
            let declare = DeclareQueue { id: QueueId(run), shard: ShardId(0), name, auto_delete: true, arguments };
            let home = cluster_op::OwnerNode { run, member: connection };
            ClusterOp::DeclareQueue { declare, home, owner: Some(topology::ConnectionId(connection)) }.into()
        }),
        (name(), any::<bool>(), any::<bool>(), table()).prop_map(|(name, auto_delete, internal, arguments)| {
            ClusterOp::DeclareExchange { name, kind: ExchangeKind::Topic, auto_delete, internal, arguments }.into()
        }),
        any::<u64>().prop_map(|member| ClusterOp::RemoveNode { member }.into()),
        any::<(u64, u64)>().prop_map(|(member, replacement)| ClusterOp::ReadmitNode { member, replacement }.into()),
        Just(ClusterOp::Nothing.into()),
        admin_op::tests::admin_op().prop_map(Op::from),
    ]
}

fn change() -> impl Strategy<Value = Change> {
    (name(), op()).prop_map(|(vhost, op)| Change { vhost, op })
}

fn entry(changes: &[Change]) -> BytesMut {
    let mut out = BytesMut::from(&[ENTRY_FORMAT][..]);
    changes.iter().for_each(|change| change.encode(&mut out));
    out
}

/// Wraps a value in tables (`true`) and arrays, the innermost first.
fn nested(levels: &[bool]) -> FieldTable {
    let table_of = |value| FieldTable::from(std::collections::BTreeMap::from([(ShortString::from("a"), value)]));
    table_of(levels.iter().fold(AMQPValue::Void, |value, is_table| match is_table {
        true => AMQPValue::FieldTable(table_of(value)),
        false => AMQPValue::FieldArray(vec![value].into()),
    }))
}

/// Every change that has both names and arguments.
fn changes_with(name: &str, arguments: &FieldTable) -> Vec<Change> {
    let (name, arguments) = (|| Box::from(name), || arguments.clone());
    let binding = |[destination, source, routing_key]: [Box<str>; 3]| Binding {
        destination,
        source,
        routing_key,
        arguments: arguments(),
    };
    let queue =
        || DeclareQueue { id: QueueId(1), shard: ShardId(0), name: name(), auto_delete: false, arguments: arguments() };
    let (kind, auto_delete, internal) = (ExchangeKind::Direct, false, false);
    let ops = [
        Op::DeclareExchange { name: name(), kind, auto_delete, internal, arguments: arguments() },
        ClusterOp::DeclareExchange { name: name(), kind, auto_delete, internal, arguments: arguments() }.into(),
        Op::DeclareQueue(queue()),
        ClusterOp::DeclareQueue { declare: queue(), home: cluster_op::OwnerNode { run: 1, member: 2 }, owner: None }
            .into(),
        Op::BindQueue(binding([name(), "x".into(), "".into()])),
        Op::UnbindQueue(binding(["q".into(), name(), "".into()])),
        Op::BindExchange(binding([name(), "x".into(), name()])),
        Op::UnbindExchange(binding(["y".into(), name(), name()])),
    ];
    ops.into_iter().map(|op| Change { vhost: "/".into(), op }).collect()
}

#[test]
fn a_committed_change_that_is_nested_too_deep_is_skipped_and_named() {
    let next = Change { vhost: "/".into(), op: Op::DeleteQueue { id: QueueId(7) } };
    for change in changes_with("deep", &nested(&[false; 70])) {
        let decoded = decode_entry(&entry(&[change, next.clone()])).expect("the entry is readable");
        let [Change { op: Op::Cluster(first), .. }, second] = &decoded[..] else { panic!("{decoded:?}") };
        assert!(matches!(&**first, ClusterOp::Rejected { reason } if reason.contains("\"deep\"")), "{first:?}");
        assert_eq!(*second, next);
    }
}

proptest! {
    #[test]
    fn a_change_is_accepted_exactly_within_the_limits_and_then_decodes_to_itself(
        name_bytes in 250_usize..260,
        levels in proptest::collection::vec(any::<bool>(), 58..70),
    ) {
        for change in changes_with(&"n".repeat(name_bytes), &nested(&levels)) {
            let encoded = EncodedChange::new(&change);
            prop_assert_eq!(encoded.is_ok(), name_bytes <= 255 && levels.len() < 64);
            if let Ok(encoded) = encoded {
                prop_assert_eq!(Changes(encoded.bytes()).collect::<Vec<_>>(), [Ok(change)]);
            }
        }
    }

    #[test]
    fn every_valid_change_is_accepted(change in change()) {
        let encoded = EncodedChange::new(&change).expect("within the limits");
        prop_assert_eq!(Changes(encoded.bytes()).collect::<Vec<_>>(), [Ok(change)]);
    }

    #[test]
    fn changes_are_read_as_written(changes in proptest::collection::vec(change(), 0..6)) {
        prop_assert_eq!(decode_entry(&entry(&changes)), Ok(changes));
    }

    #[test]
    fn a_cut_entry_is_refused_or_ends_between_changes(changes in proptest::collection::vec(change(), 1..4), cut in any::<proptest::sample::Index>()) {
        let entry = entry(&changes);
        if let Ok(read) = decode_entry(&entry[..cut.index(entry.len())]) {
            prop_assert!(read.len() < changes.len());
            prop_assert_eq!(&read[..], &changes[..read.len()]);
        }
    }

    #[test]
    fn any_bytes_are_read_or_refused(mut bytes in proptest::collection::vec(any::<u8>(), 0..200), changes in proptest::collection::vec(change(), 1..3), at in any::<proptest::sample::Index>()) {
        let _ = decode_entry(&bytes);
        if let Some(first) = bytes.first_mut() {
            *first = ENTRY_FORMAT;
        }
        let _ = decode_entry(&bytes);
        // Nearly right: one byte of an entry is another.
        let mut entry = entry(&changes);
        let at = at.index(entry.len());
        entry[at] ^= bytes.last().copied().unwrap_or(1).max(1);
        let _ = decode_entry(&entry);
    }
}

#[test]
fn what_is_not_known_is_refused() {
    assert_eq!(decode_entry(&[]), Err(OpError::Length));
    let newer = ENTRY_FORMAT + 1;
    assert_eq!(decode_entry(&[newer]), Err(OpError::Newer(newer)));
    let kind = [1, 3, 0, 0, 0, 0, 0, 0];
    assert_eq!(decode_entry(&kind), Err(OpError::Unknown { what: "change type", value: 0 }));
    let exchange_type = [1, 5, 0, 0, 0, 1, 0, 0, 0, 200];
    assert_eq!(decode_entry(&exchange_type), Err(OpError::Unknown { what: "exchange type", value: 200 }));
    let flag = [1, 5, 0, 0, 0, 2, 0, 0, 0, 2];
    assert_eq!(decode_entry(&flag), Err(OpError::Unknown { what: "flag", value: 2 }));
    let more = [1, 12, 0, 0, 0, 8, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 7];
    assert_eq!(decode_entry(&more), Err(OpError::Length));
}
