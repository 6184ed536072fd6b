//! Federation: exchanges and queues that get messages from another broker, as policies say.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use warrenmq_tests::http::{Http, WITH_API};
use warrenmq_tests::methods::{
    cancel, consume, exchange_bind, exchange_declare, exchange_delete, qos, queue_bind, queue_declare, queue_unbind,
};
use warrenmq_tests::{Node, Wire, With, eventually};

/// A node with a policy that takes all that begins with `fed` from another one.
fn downstream(upstream: &Node) -> Node {
    let node = Node::start_with(WITH_API);
    node.ctl_ok(&["set_global_parameter", "cluster_name", "\"down\""]);
    let value = json!({"uri": upstream.url(), "reconnect-delay": 0.2});
    node.ctl_ok(&["set_parameter", "federation-upstream", "up", &value.to_string()]);
    node.ctl_ok(&["set_policy", "fed", "^fed", r#"{"federation-upstream-set": "all"}"#]);
    node
}

/// The state of the only link.
fn status(node: &Node) -> Value {
    Http::of(node).get("/api/federation-links")[0]["status"].clone()
}

fn count(node: &Node, queue: &str) -> u64 {
    let listed = node.ctl_ok(&["list_queues", "name", "messages", "-s"]);
    listed.lines().find_map(|line| line.strip_prefix(queue)?.strip_prefix('\t')?.parse().ok()).unwrap_or(0)
}

#[test]
fn an_exchange_gets_what_is_published_upstream_for_what_is_bound_here() {
    let up = Node::start();
    let mut there = Wire::open(&up);
    there.call(exchange_declare("fed.x", "topic").with(|m| m.durable = true));
    let down = downstream(&up);
    let mut here = Wire::open(&down);
    here.call(exchange_declare("fed.x", "topic").with(|m| m.durable = true));
    here.call(queue_declare("q").with(|m| m.durable = true));
    here.call(queue_bind("q", "fed.x", "a.#"));
    eventually("the link runs", || status(&down) == "running");
    eventually("messages come", || {
        there.publish("fed.x", "b.1", "not wanted");
        there.publish("fed.x", "a.1", "wanted");
        here.ready("q") > 0
    });
    let message = here.get("q").expect("a message");
    assert_eq!((message.text(), message.method.routing_key.as_str()), ("wanted", "a.1"));
    assert!(format!("{:?}", message.properties.headers()).contains("x-received-from"));
    // Another binding counts as soon as it is known there, and one that is gone does not.
    here.call(queue_bind("q", "fed.x", "c"));
    here.call(queue_unbind("q", "fed.x", "a.#"));
    eventually("the new binding counts", || {
        there.publish("fed.x", "c", "new");
        std::iter::from_fn(|| here.take_text("q")).any(|text| text == "new")
    });
    eventually("all came", || count(&up, "federation: fed.x -> down") == 0);
    there.publish("fed.x", "a.1", "old");
    there.publish("fed.x", "c", "last");
    eventually("only what is bound now comes", || {
        let texts: BTreeSet<String> = std::iter::from_fn(|| here.take_text("q")).collect();
        assert!(!texts.contains("old"));
        texts.contains("last")
    });
    down.ctl_ok(&["clear_policy", "fed"]);
    eventually("nothing is left there", || !up.ctl_ok(&["list_queues", "name", "-s"]).contains("federation"));
}

/// An interrupted connection attempt, or a restore on the upstream, leaves both exchanges of a link.
#[test]
fn a_link_keeps_the_bindings_of_its_second_exchange_while_it_connects() {
    let (up, queue) = (Node::start(), "federation: fed.x -> down");
    let mut there = Wire::open(&up);
    there.call(exchange_declare("fed.x", "direct").with(|m| m.durable = true));
    there.call(queue_declare(queue).with(|m| m.durable = true));
    for suffix in ["A", "B"] {
        let name = format!("{queue} {suffix}");
        there.call(exchange_declare(&name, "fanout").with(|m| m.durable = true));
        there.call(queue_bind(queue, &name, ""));
        there.call(exchange_bind(&name, "fed.x", &format!("key-{suffix}")));
    }
    let down = downstream(&up);
    Wire::open(&down).call(exchange_declare("fed.x", "direct").with(|m| m.durable = true));
    eventually("the link runs", || status(&down) == "running");
    let bindings = up.ctl_ok(&["list_bindings"]);
    assert!(bindings.contains("key-B") && !bindings.contains("key-A"), "{bindings}");
}

/// The test acts as the other instance, which has created its exchange and is about to delete the previous one.
#[test]
fn two_instances_of_a_link_that_connect_together_leave_a_route() {
    let (up, queue) = (Node::start(), "federation: fed.x -> down");
    let [own, previous] = ["A", "B"].map(|suffix| format!("{queue} {suffix}"));
    let mut other = Wire::open(&up);
    other.call(exchange_declare("fed.x", "direct").with(|m| m.durable = true));
    other.call(queue_declare(queue).with(|m| m.durable = true));
    other.call(queue_declare(&own).with(|m| m.exclusive = true));
    for name in [&previous, &own] {
        other.call(exchange_declare(name, "fanout").with(|m| m.durable = true));
        other.call(queue_bind(queue, name, ""));
        other.call(exchange_bind(name, "fed.x", "key"));
    }
    let down = downstream(&up);
    let mut here = Wire::open(&down);
    here.call(exchange_declare("fed.x", "direct").with(|m| m.durable = true));
    here.call(queue_declare("q").with(|m| m.durable = true));
    here.call(queue_bind("q", "fed.x", "key"));
    eventually("the link has its binding", || up.ctl_ok(&["list_bindings"]).contains("x-bound-from"));
    eventually("the link runs", || status(&down) == "running");
    other.call(exchange_delete(&previous));
    other.publish("fed.x", "key", "routed");
    here.has_ready("q", 1);
}

#[test]
fn messages_do_not_run_in_circles() {
    let (one, other) = (Node::start(), Node::start());
    for (node, upstream, name) in [(&one, &other, "\"one\""), (&other, &one, "\"other\"")] {
        node.ctl_ok(&["set_global_parameter", "cluster_name", name]);
        let value = json!({"uri": upstream.url(), "reconnect-delay": 0.2, "max-hops": 5});
        node.ctl_ok(&["set_parameter", "federation-upstream", "up", &value.to_string()]);
        node.ctl_ok(&["set_policy", "fed", "^fed", r#"{"federation-upstream": "up"}"#]);
    }
    let mut wires = [&one, &other].map(|node| {
        let mut c = Wire::open(node);
        c.call(exchange_declare("fed.x", "fanout").with(|m| m.durable = true));
        c.call(queue_declare("q").with(|m| m.durable = true));
        c.call(queue_bind("q", "fed.x", ""));
        c
    });
    eventually("both links run", || {
        [&one, &other].iter().all(|node| node.ctl_ok(&["federation_status", "-s"]).contains("running"))
    });
    let [a, b] = &mut wires;
    eventually("a message comes to the other", || {
        a.publish("fed.x", "", "probe");
        std::iter::from_fn(|| b.take_text("q")).count() > 0
    });
    eventually("all is quiet", || {
        std::iter::from_fn(|| a.take_text("q")).chain(std::iter::from_fn(|| b.take_text("q"))).count() == 0
    });
    a.publish("fed.x", "", "once");
    b.has_ready("q", 1);
    // What b publishes behind it comes to a behind whatever came back.
    b.publish("fed.x", "", "behind");
    a.has_ready("q", 2);
    assert_eq!([a.take_text("q"), a.take_text("q")].map(Option::unwrap), ["once", "behind"]);
}

#[test]
fn a_queue_takes_messages_from_upstream_only_for_consumers_that_wait() {
    let up = Node::start();
    let mut there = Wire::open(&up);
    there.call(queue_declare("fed.q").with(|m| m.durable = true));
    for number in 0..5 {
        there.publish("", "fed.q", number.to_string());
    }
    there.has_ready("fed.q", 5);
    let down = downstream(&up);
    let mut here = Wire::open(&down);
    here.call(queue_declare("fed.q").with(|m| m.durable = true));
    eventually("the link runs", || status(&down) == "running");
    assert_eq!(there.ready("fed.q"), 5, "nobody consumes here");
    here.call(qos(100));
    here.call(consume("fed.q", "c"));
    let texts: Vec<String> = (0..5).map(|_| here.delivery().text().to_owned()).collect();
    assert_eq!(texts, ["0", "1", "2", "3", "4"]);
    here.call(cancel("c"));
    // The link hears of it within moments.
    eventually("messages stay where they are", || {
        there.publish("", "fed.q", "more");
        there.ready("fed.q") > 1
    });
}

#[test]
fn a_renamed_upstream_keeps_the_backlog_of_its_link() {
    let (up, queue) = (Node::start(), "federation: fed.x -> down");
    let mut there = Wire::open(&up);
    there.call(exchange_declare("fed.x", "fanout").with(|m| m.durable = true));
    let down = downstream(&up);
    let mut here = Wire::open(&down);
    here.call(queue_declare("q").with(|m| m.durable = true));
    here.call(exchange_declare("fed.x", "fanout").with(|m| m.durable = true));
    here.call(queue_bind("q", "fed.x", ""));
    eventually("the link runs", || status(&down) == "running");
    let set_second = |is_stopped: bool| {
        // Another name of the same broker.
        let uri = up.url().replace("127.0.0.1", "localhost");
        let value = json!({"uri": uri, "reconnect-delay": 0.2, "stopped": is_stopped});
        down.ctl_ok(&["set_parameter", "federation-upstream", "up2", &value.to_string()]);
    };
    set_second(true);
    down.ctl_ok(&["clear_parameter", "federation-upstream", "up"]);
    eventually("the first link has ended", || up.ctl_ok(&["list_connections", "-s", "user"]).lines().count() == 1);
    eventually("the cleanup has ended", || down.log().contains("keeping the upstream queue"));
    there.publish("", queue, "waiting");
    there.has_ready(queue, 1);
    set_second(false);
    here.has_ready("q", 1);
}

#[test]
fn a_queue_link_leaves_messages_upstream_when_its_queue_is_deleted() {
    let up = Node::start();
    let down = downstream(&up);
    let (mut there, mut admin) = (Wire::open(&up), Wire::open(&down));
    for name in (0..3).map(|round| format!("fed.q{round}")) {
        let mut here = Wire::open(&down);
        there.call(queue_declare(&name).with(|m| m.durable = true));
        here.call(queue_declare(&name).with(|m| m.durable = true));
        here.call(consume(&name, "worker"));
        there.publish("", &name, "first");
        assert_eq!(here.delivery().text(), "first");
        eventually("the upstream has the acknowledgement", || count(&up, &name) == 0);
        admin.call(warrenmq_tests::methods::queue_delete(&name));
        (0..10).for_each(|_| _ = there.publish("", &name, "later"));
        let has_link = || up.ctl_ok(&["list_consumers", "-s", "queue_name"]).contains(&name);
        eventually("the link has ended", || !has_link());
        there.has_ready(&name, 10);
    }
}

#[test]
fn an_exchange_link_without_local_bindings_keeps_its_backlog() {
    let (up, queue) = (Node::start(), "federation: fed.x -> down");
    let mut there = Wire::open(&up);
    there.call(queue_declare(queue).with(|m| m.durable = true));
    there.publish("", queue, "before the link");
    there.has_ready(queue, 1);
    let down = downstream(&up);
    let mut here = Wire::open(&down);
    here.call(queue_declare("q").with(|m| m.durable = true));
    here.call(exchange_declare("fed.x", "fanout").with(|m| m.durable = true));
    eventually("the link runs", || status(&down) == "running");
    here.call(queue_bind("q", "fed.x", ""));
    here.has_ready("q", 1);
    eventually("the upstream has the acknowledgement", || count(&up, queue) == 0);

    here.call(queue_unbind("q", "fed.x", ""));
    there.publish("", queue, "while unbound");
    eventually("the link pauses", || !up.ctl_ok(&["list_consumers", "-s", "queue_name"]).contains(queue));
    there.has_ready(queue, 1);
    here.call(queue_bind("q", "fed.x", ""));
    here.has_ready("q", 2);
}

#[test]
fn the_binding_of_a_reverse_link_does_not_drain_the_backlog() {
    let (up, queue) = (Node::start(), "federation: fed.x -> down");
    up.ctl_ok(&["set_global_parameter", "cluster_name", "\"up\""]);
    let down = downstream(&up);
    let (mut there, mut here) = (Wire::open(&up), Wire::open(&down));
    for wire in [&mut there, &mut here] {
        wire.call(exchange_declare("fed.x", "fanout").with(|m| m.durable = true));
        wire.call(queue_declare("q").with(|m| m.durable = true));
    }
    there.call(queue_bind("q", "fed.x", ""));
    up.ctl_ok(&["set_parameter", "federation-upstream", "down", &json!({"uri": down.url()}).to_string()]);
    up.ctl_ok(&["set_policy", "fed", "^fed", r#"{"federation-upstream-set": "all"}"#]);
    eventually("the link runs", || status(&down) == "running");
    eventually("the reverse link has its binding", || {
        down.ctl_ok(&["list_bindings", "-s", "source_name"]).lines().any(|source| source == "fed.x")
    });

    there.publish("", queue, "backlog");
    eventually("the link pauses", || !up.ctl_ok(&["list_consumers", "-s", "queue_name"]).contains(queue));
    there.has_ready(queue, 1);
    here.call(queue_bind("q", "fed.x", ""));
    here.has_ready("q", 1);
}
