//! Tests of the MQTT state machine. Every op passes through its encoding, and every state through a snapshot.

use amqp::{AMQPValue, FieldTable};
use queue::QueueId;
use topology::{ConnectionId, QueueDeclare, QueueLocation};

use super::*;
use crate::events::{Cause, Events};
use crate::{Applied, Change, Changes, ClusterOp, EncodedChange, Op, Vhost};

fn vhost() -> std::sync::Arc<Vhost> {
    Vhost::new("/", Events::new("node", "/"), std::sync::Arc::default())
}

fn apply_encoded(vhost: &Vhost, op: MqttOp) -> (Applied, Effects) {
    let change = Change { vhost: "/".into(), op: op.clone().into() };
    let encoded = EncodedChange::new(&change).unwrap();
    let decoded = Changes(encoded.bytes()).next().unwrap().unwrap();
    assert_eq!(decoded.op, Op::from(ClusterOp::Mqtt(op.clone())));
    apply(vhost, &op, Cause::Elsewhere)
}

fn run(state: &Vhost, op: MqttOp) -> (Applied, Effects) {
    let result = apply_encoded(state, op);
    let restored = vhost();
    state.mqtt().to_ops().for_each(|op| _ = apply_encoded(&restored, op));
    assert_eq!(*restored.mqtt(), *state.mqtt());
    result
}

fn message(payload: &'static str) -> Message {
    Message { qos: 1, properties: Bytes::new(), payload: payload.into() }
}

/// Connection `connection` of node 7 connects as "c" at time `connection` seconds, with a will that is delayed by 10 seconds.
fn connect(connection: u64, clean_start: bool, force: bool) -> MqttOp {
    let will = Will { exchange: "x".into(), topic: "t".into(), message: message("w"), retain: false, delay_secs: 10 };
    let owner = Owner { connection, node: OwnerNode { run: 7, member: 1 } };
    let (client_id, now_ms) = ("c".into(), connection * 1000);
    MqttOp::Connect { client_id, owner, clean_start, force, expiry_secs: 60, will: Some(will), now_ms }
}

fn disconnect(connection: u64, expiry_secs: u32) -> MqttOp {
    let packet_ids = Some(PacketIds { received: [5].into(), released: [6].into() });
    let (client_id, now_ms) = ("c".into(), connection * 1000);
    MqttOp::Disconnect {
        client_id,
        connection,
        publishes_will: true,
        had_queues: false,
        expiry_secs,
        packet_ids,
        now_ms,
    }
}

fn declare(vhost: &Vhost, id: u64, name: &str) {
    let declare = QueueDeclare {
        name,
        server_named: false,
        passive: false,
        durable: true,
        exclusive: false,
        auto_delete: false,
        arguments: &FieldTable::default(),
        connection: ConnectionId(0),
    };
    vhost.apply(Cause::Elsewhere, |topology| {
        topology.create_queue(QueueId(id), QueueLocation::LocalMemory(0), &declare)
    });
}

fn session(vhost: &Vhost) -> Session {
    vhost.mqtt().session("c").unwrap().clone()
}

fn due_times(vhost: &Vhost) -> Vec<u64> {
    vhost.mqtt().pending_wills().map(|(.., pending)| pending.due_at_ms).collect()
}

#[test]
fn a_takeover_waits_for_the_final_state_unless_it_is_forced() {
    let vhost = vhost();
    run(&vhost, connect(1, false, false));
    let (applied, effects) = run(&vhost, connect(2, false, false));
    assert_eq!((applied, effects.evicted), (Applied::Unchanged, vec![(1, Eviction::TakenOver)]));
    run(&vhost, disconnect(1, 60));
    run(&vhost, connect(2, false, false));
    assert!(session(&vhost).is_resumed && *session(&vhost).packet_ids.received == [5]);

    assert_eq!(run(&vhost, connect(3, false, true)).0, Applied::Changed);
    assert_eq!(run(&vhost, disconnect(2, 0)).0, Applied::Unchanged);
    assert_eq!(session(&vhost).owner.unwrap().connection, 3);
}

#[test]
fn a_delayed_will_is_cancelled_by_a_resumption_and_hastened_by_a_clean_start() {
    let vhost = vhost();
    run(&vhost, connect(1, false, false));
    run(&vhost, MqttOp::NodeDown { run: 7, now_ms: 1500 });
    assert_eq!(due_times(&vhost), [11_500]);
    run(&vhost, connect(2, false, false));
    assert!(due_times(&vhost).is_empty());
    run(&vhost, disconnect(2, 3));
    assert_eq!(due_times(&vhost), [5000], "the session expires before the delay");
    run(&vhost, connect(3, true, false));
    assert_eq!(due_times(&vhost), [0]);
    run(&vhost, MqttOp::WillPublished { client_id: "c".into(), connection: 2 });
    assert!(!vhost.mqtt().has_pending_will("c"));
}

#[test]
fn queues_follow_the_expiry_of_their_session() {
    let vhost = vhost();
    declare(&vhost, 1, "mqtt-subscription-cqos1");
    declare(&vhost, 2, "mqtt-subscription-$share/g/t-shared");
    run(&vhost, connect(1, false, false));
    assert!(session(&vhost).is_resumed, "imported queues are a session");
    let options = Some(SharedOptions { flags: 1, id: 0 });
    run(&vhost, MqttOp::Share { client_id: "c".into(), connection: 1, filter: "$share/g/t".into(), options });
    let (_, effects) = run(&vhost, disconnect(1, 5));
    assert_eq!(effects.reconfigured[0].arguments.inner().get("x-expires"), Some(&AMQPValue::LongLongInt(5000)));
    assert!(!vhost.mqtt().has_expired(5999) && vhost.mqtt().has_expired(6000));
    assert_eq!(run(&vhost, MqttOp::Expire { now_ms: 6000 }).1.deleted.len(), 2);
    assert_eq!((vhost.read().queue_count(), vhost.mqtt().session("c")), (0, None));
}

#[test]
fn only_a_queue_without_a_session_expires_by_itself() {
    let [name, other] = session_queues("c");
    let declare_expiring = |vhost: &Vhost, id, name: &str| {
        declare(vhost, id, name);
        let record = vhost.read().with_queue_expiry(name, Some(60_000)).unwrap();
        vhost.apply(Cause::Elsewhere, |topology| topology.replace_queue(&record));
        queue_declared(vhost, name, Cause::Elsewhere);
    };
    let expires =
        |vhost: &Vhost, name: &str| vhost.read().find_queue(name).unwrap().machine_settings().limits.is_some();
    let (vhost, restored) = (vhost(), vhost());
    for vhost in [&vhost, &restored] {
        declare_expiring(vhost, 1, &name);
        assert!(expires(vhost, &name));
    }
    run(&vhost, connect(1, false, false));
    declare_expiring(&vhost, 2, &other);
    run(&vhost, disconnect(1, 5));
    vhost.mqtt().to_ops().for_each(|op| _ = apply_encoded(&restored, op));
    assert!(!expires(&vhost, &name) && !expires(&vhost, &other) && !expires(&restored, &name));
}

#[test]
fn a_session_whose_queues_were_deleted_is_not_resumed() {
    let vhost = vhost();
    run(&vhost, connect(1, false, false));
    declare(&vhost, 1, "mqtt-subscription-cqos0");
    run(&vhost, disconnect(1, 60));
    vhost.apply(Cause::Elsewhere, |topology| topology.delete_queue(QueueId(1)));
    run(&vhost, connect(2, false, false));
    assert!(!session(&vhost).is_resumed);
}

#[test]
fn retained_messages_stay_within_their_limits() {
    let vhost = vhost();
    let retain = |topic: &str, payload, expires_at_ms| {
        let retained = Some(Retained { message: message(payload), expires_at_ms });
        run(&vhost, MqttOp::Retain { topic: topic.into(), retained, limits: RetainedLimits { messages: 2, bytes: 6 } })
            .0
    };
    let topics = || vhost.mqtt().retained_from(Bound::Unbounded).map(|(topic, _)| topic).collect::<String>();
    assert_eq!([retain("a", "1", 9), retain("b", "1", u64::MAX), retain("b", "123", u64::MAX)], [Applied::Changed; 3]);
    assert_eq!((retain("c", "1", 9), topics().as_str()), (Applied::Unchanged, "ab"));
    assert_eq!((retain("b", "1234", 9), topics().as_str()), (Applied::Unchanged, "a"));
    run(&vhost, MqttOp::Expire { now_ms: 9 });
    assert_eq!((retain("c", "12345", 9), topics().as_str()), (Applied::Changed, "c"));
}

#[test]
fn a_shared_message_is_claimed_from_its_assignment_until_its_acknowledgement() {
    let (vhost, position) = (vhost(), QueuePosition { queue: 1, sequence: 2, checksum: 3 });
    let assignment = Assignment { packet_id: 6, position, topic: "t".into(), retain: false, message: message("m") };
    let assign = |connection| {
        run(
            &vhost,
            MqttOp::Assign { client_id: "c".into(), connection: Some(connection), assignment: assignment.clone() },
        )
        .0
    };
    let save = |delivered: &[QueuePosition], assigned: &[QueuePosition]| {
        let pending = [PendingPublish { packet_id: 1, checksum: 2, id: queue::PublishId { connection: 3, number: 4 } }];
        let (progress, packet_ids) =
            (Progress { pending: pending.into(), delivered: delivered.into() }, session(&vhost).packet_ids);
        run(
            &vhost,
            MqttOp::SaveProgress {
                client_id: "c".into(),
                connection: Some(2),
                packet_ids,
                progress,
                assigned: assigned.into(),
            },
        );
        vhost.mqtt().exchanges().is_claimed(position)
    };
    [connect(1, false, false), disconnect(1, 60), connect(2, false, false)]
        .into_iter()
        .for_each(|op| _ = run(&vhost, op));
    assert_eq!([1, 2, 2].map(assign), [Applied::Unchanged, Applied::Changed, Applied::Unchanged]);
    assert!(session(&vhost).packet_ids.released.is_empty(), "the assignment has reused the identifier");
    assert_eq!([save(&[], &[position]), save(&[position], &[]), save(&[], &[])], [true, true, false]);

    assign(2);
    run(&vhost, MqttOp::SetUser { client_id: "c".into(), connection: Some(2), user: "u".into() });
    let history = QueueHistory { is_imported: true, had_both: false };
    run(&vhost, MqttOp::SaveQueueHistory { client_id: "c".into(), connection: Some(2), history });
    run(&vhost, MqttOp::SetIncomplete { client_id: "c".into(), connection: None, is_incomplete: true });
    run(&vhost, MqttOp::SaveInterrupted { client_id: "c".into(), connection: Some(2), packet_ids: [7].into() });
    run(&vhost, MqttOp::SetPacketLimit { client_id: "c".into(), connection: Some(2), max_bytes: 100 });
    run(&vhost, disconnect(2, 60));
    delete_user(&vhost, "u", Cause::Elsewhere);
    assert_eq!(*vhost.mqtt(), MqttState::default());
}

#[test]
fn a_large_delayed_will_is_counted_while_its_client_is_connected() {
    let (vhost, mut op) = (vhost(), connect(1, false, false));
    let MqttOp::Connect { will: Some(will), .. } = &mut op else { unreachable!("the connection has a will") };
    will.message.payload = vec![0; 2000].into();
    let bytes = will.bytes();
    let counted = [op, disconnect(1, 60), connect(2, false, false)].map(|op| {
        run(&vhost, op);
        let state = vhost.mqtt();
        (state.reserved_will_bytes(), state.pending_will_bytes())
    });
    assert_eq!(counted, [(bytes, 0), (0, bytes), (0, 0)]);
}
