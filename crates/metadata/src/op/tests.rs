//! Entries that are written and read again, and bytes that nobody wrote.

use amqp::{AMQPValue, FieldArray, ShortString};
use proptest::prelude::*;

use super::*;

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
                shard,
                name,
                auto_delete,
                arguments
            })
        ),
        any::<u64>().prop_map(|id| Op::DeleteQueue { id: QueueId(id) }),
        (any::<u64>(), any::<u32>(), name()).prop_map(|(id, shard, exchange)| Op::DeclareDelays {
            id: QueueId(id),
            shard,
            exchange
        }),
        any::<u64>().prop_map(|run| ClusterOp::OwnerGone { run }.into()),
        (any::<u64>(), name(), name()).prop_map(|(member, name, address)| {
            ClusterOp::AddNode { member, node: cluster_op::NodeRecord { name, address } }.into()
        }),
        (name(), any::<u64>(), 1u64.., table()).prop_map(|(name, run, connection, arguments)| {
            let declare = DeclareQueue { id: QueueId(run), shard: 0, name, auto_delete: true, arguments };
            let home = cluster_op::OwnerNode { run, member: connection };
            ClusterOp::DeclareQueue { declare, home, owner: Some(topology::ConnectionId(connection)) }.into()
        }),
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

proptest! {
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
    assert_eq!(decode_entry(&kind), Err(OpError::Unknown { what: "kind of change", value: 0 }));
    let exchange_type = [1, 5, 0, 0, 0, 1, 0, 0, 0, 200];
    assert_eq!(decode_entry(&exchange_type), Err(OpError::Unknown { what: "exchange type", value: 200 }));
    let flag = [1, 5, 0, 0, 0, 2, 0, 0, 0, 2];
    assert_eq!(decode_entry(&flag), Err(OpError::Unknown { what: "flag", value: 2 }));
    let more = [1, 12, 0, 0, 0, 8, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 7];
    assert_eq!(decode_entry(&more), Err(OpError::Length));
}
