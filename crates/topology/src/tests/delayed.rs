//! Exchanges that hold messages back.

use super::*;

const DECLARE: (u16, u16) = (40, 10);

fn delayed(kind: &str) -> FieldTable {
    table([("x-delayed-type", text(kind))])
}

fn with(kind: &str) -> Vhost {
    let mut v = Vhost::new();
    let arguments = delayed(kind);
    let declare = ExchangeDeclare { arguments: &arguments, ..exchange("x", "x-delayed-message") };
    v.topology.declare_exchange(&declare).expect("declared");
    assert_eq!(v.topology.create_delays("x", QueueId(1 << 16), ShardId(0)).len(), 6);
    v
}

/// The queues, and for how long exchanges hold the message back.
fn ways(v: &Vhost, exchange: &str, headers: &FieldTable) -> (Vec<String>, Vec<u64>) {
    let mut routes = RouteSet::new();
    v.topology.route(exchange, "a.b", headers, &mut routes).expect("it takes messages");
    assert!(routes.varies());
    (names(&routes), routes.delays().iter().map(|delay| delay.ms).collect())
}

#[test]
fn a_message_with_a_delay_waits_and_others_go_as_the_type_says() {
    let mut v = with("topic");
    for (queue, pattern) in [("yes", "a.*"), ("no", "b.#")] {
        v.queue(queue);
        v.bind(queue, "x", pattern, &none());
    }
    assert_eq!(ways(&v, "x", &none()), (vec!["yes".to_owned()], vec![]));
    assert_eq!(ways(&v, "x", &table([("x-delay", int(-5))])), (vec!["yes".to_owned()], vec![]));
    assert_eq!(ways(&v, "x", &table([("x-delay", int(5))])), (vec![], vec![5]));
    v.queue("now");
    v.bind("now", "amq.fanout", "", &none());
    v.bind_exchange("x", "amq.fanout", "");
    assert_eq!(ways(&v, "amq.fanout", &table([("x-delay", int(7))])), (vec!["now".to_owned()], vec![7]));
}

#[test]
fn the_queues_of_an_exchange_are_nobodys_and_go_with_it() {
    let mut v = with("direct");
    let ids: Vec<QueueId> = v.topology.delays_of("x").expect("made").iter().map(|queue| queue.id).collect();
    assert_eq!((v.topology.queue_count(), v.topology.queues().count()), (0, 0));
    assert!(v.topology.find_queue("x").is_none() && v.topology.find_queue_by_id(ids[3]).is_some());
    assert!(v.topology.create_delays("x", QueueId(2 << 16), ShardId(0)).is_empty(), "they are there");
    v.topology.delete_exchange("x", false).expect("deleted");
    assert_eq!(v.topology.take_orphans().iter().map(|queue| queue.id).collect::<Vec<_>>(), ids);
    assert!(v.topology.delays_of("x").is_none() && v.topology.find_queue_by_id(ids[3]).is_none());
}

#[test]
fn a_delayed_exchange_needs_a_type_to_route_by() {
    let text = "PRECONDITION_FAILED - Invalid argument, 'x-delayed-type' must be an existing exchange type";
    let mut v = Vhost::new();
    let number = table([("x-delayed-type", int(1))]);
    for arguments in [none(), number, delayed("nonsense"), delayed("x-delayed-message")] {
        let declare = ExchangeDeclare { arguments: &arguments, ..exchange("x", "x-delayed-message") };
        refused(v.topology.declare_exchange(&declare), 406, text, DECLARE);
    }
}
