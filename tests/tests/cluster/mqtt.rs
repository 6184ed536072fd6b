//! MQTT in a cluster.

use std::collections::BTreeSet;
use std::sync::{Mutex, mpsc};

use rustix::process::Signal;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::consume;
use warrenmq_tests::model::proxy::Proxies;
use warrenmq_tests::mqtt::{
    Client, Connect, LISTENERS, Publish, address, enable, kind, number_property, packet, string,
};
use warrenmq_tests::{WebServer, Wire, eventually};

fn start() -> Cluster {
    Cluster::start_as(LISTENERS, |_, setup| enable(setup))
}

pub(crate) fn metadata_leader(cluster: &Cluster) -> usize {
    metadata_leader_of(cluster, 3)
}

pub(crate) fn metadata_leader_of(cluster: &Cluster, nodes: usize) -> usize {
    let term = |number: &usize| {
        let log = cluster.node(*number).log();
        log.lines()
            .rfind(|line| line.contains("is now the metadata leader"))?
            .rsplit_once("term=")?
            .1
            .parse::<u64>()
            .ok()
    };
    (0..nodes).max_by_key(term).expect("the cluster has nodes")
}

#[test]
fn a_client_id_is_connected_once_and_its_session_moves_between_nodes() {
    let cluster = start();
    let mut publisher = Connect::clean("p").to(cluster.node(2));
    for connect in [Connect::clean("clean"), Connect::persistent("persistent")] {
        let mut client = connect.to(cluster.node(0)).subscribed("t", 1);
        for node in [1, 2, 0] {
            publisher.publish(&Publish::new("t", node.to_string(), 1));
            let unacknowledged = client.peek();
            let successor = connect.to(cluster.node(node));
            assert_eq!(std::mem::replace(&mut client, successor).closed(), Some(0x8E));
            assert_eq!(client.session_present, !connect.clean);
            if connect.clean {
                client = client.subscribed("t", 1);
            } else {
                assert_eq!(client.receive(), Publish { dup: true, ..unacknowledged });
                client.ping();
            }
        }
    }
}

#[test]
fn unacknowledged_messages_of_a_frozen_node_arrive_before_newer_ones() {
    let cluster = start();
    cluster.is_whole();
    // The node that declares the queue leads it.
    Connect::persistent("valve").to(cluster.node(0)).subscribed("setpoint", 1).disconnect();
    let mut device = Connect::persistent("valve").to(cluster.node(1));
    let mut publisher = Connect::clean("p").to(cluster.node(0));
    (0..30).for_each(|number| _ = publisher.publish(&Publish::new("setpoint", number.to_string(), 1)));
    device.peek();
    let texts = cluster.node(1).freeze_while(|| Connect::persistent("valve").to(cluster.node(0)).texts(30));
    assert_eq!(texts, Vec::from_iter((0..30).map(|number| format!("setpoint {number}"))));
}

#[test]
fn a_resumed_session_is_served_while_its_queue_has_another_consumer() {
    let cluster = start();
    cluster.is_whole();
    Connect::persistent("valve").to(cluster.node(0)).subscribed("setpoint", 1).disconnect();
    let mut other = Wire::open(cluster.node(0));
    other.call(consume("mqtt-subscription-valveqos1", "other"));
    Connect::clean("p").to(cluster.node(0)).publish(&Publish::new("setpoint", "held", 1));
    other.delivery();
    let mut device = Connect::persistent("valve").to(cluster.node(0)).subscribed("setpoint", 1);
    device.ping();
    let consumers = cluster.node(0).ctl_ok(&["-s", "list_consumers", "queue_name"]);
    assert_eq!(consumers.lines().count(), 1, "the session still waits");
    other.close();
    assert_eq!(device.receive().text(), "setpoint held");
}

#[test]
fn clients_of_a_failed_node_resume_elsewhere_and_lose_nothing() {
    let mut cluster = start();
    let mut observer = Connect::clean("o").to(cluster.node(1)).subscribed("will", 1);
    let _subscriber = Connect::persistent("s").to(cluster.node(0)).subscribed("t/+", 1);
    let _device = Connect::clean("device").will("will", 0).to(cluster.node(0));
    let mut publisher = Connect::persistent("p").to(cluster.node(0));
    let once = Publish { id: 500, ..Publish::new("t/once", "", 2) };
    publisher.send_message(&once);
    publisher.expect(kind::PUBREC);
    for id in 1..=100 {
        publisher.send_message(&Publish { id, ..Publish::new("t/n", id.to_string(), 1).retained() });
    }
    (0..100).for_each(|_| _ = publisher.expect(kind::PUBACK));

    cluster.kill(0);
    let mut publisher = Connect::persistent("p").to(cluster.node(1));
    assert!(publisher.session_present);
    publisher.publish(&Publish { dup: true, ..once });
    publisher.publish(&Publish::new("t/last", "", 1));
    let mut subscriber = Connect::persistent("s").to(cluster.node(2));
    assert!(subscriber.session_present);
    // Messages that the failed node held can arrive after later ones.
    let received: BTreeSet<String> = subscriber.texts(102).into_iter().collect();
    let expected = (1..=100).map(|id| format!("t/n {id}")).chain(["t/once ".to_owned(), "t/last ".to_owned()]);
    assert_eq!(received, expected.collect());
    assert_eq!(observer.receive().text(), "will device");
    assert_eq!(observer.subscribed("t/#", 1).receive().text(), "t/n 100");
}

#[test]
fn a_node_without_data_receives_sessions_and_retained_messages() {
    let mut cluster = start();
    cluster.kill(2);
    let mut client = Connect::persistent("c").to(cluster.node(0)).subscribed("$share/g/t", 1);
    // More than the metadata log keeps, so that the new node needs a snapshot.
    for round in 0..30 {
        client.publish(&Publish::new("r/large", vec![round; 500_000], 1).retained());
    }
    client.disconnect();
    cluster.lose_disk(2);
    cluster.start_missing();
    let mut client = Connect::persistent("c").to(cluster.node(2)).subscribed("r/+", 1);
    assert!(client.session_present);
    assert!(client.receive().payload == vec![29; 500_000]);
    Connect::clean("p").to(cluster.node(1)).publish(&Publish::new("t", "shared", 1));
    assert_eq!(client.receive().text(), "t shared");
}

#[test]
fn a_node_without_a_majority_disconnects_its_clients() {
    let mut cluster = start();
    let mut device = Connect::persistent("device").to(cluster.node(0)).subscribed("commands", 1);
    (1..3).for_each(|number| cluster.kill(number));
    assert_eq!(device.closed(), Some(0x98));
}

#[test]
fn a_will_that_waits_for_a_subscriber_delays_no_other_will() {
    let cluster = Cluster::start_as(&format!("{LISTENERS}cluster.election_timeout = 3000\n"), |_, setup| enable(setup));
    cluster.is_whole();
    let leader = metadata_leader(&cluster);
    let (frozen, healthy) = (cluster.node((leader + 1) % 3), cluster.node(leader));
    let _dashboard = Connect::clean("dashboard").to(frozen).subscribed("status/first", 1);
    let mut observer = Connect::clean("observer").to(healthy).subscribed("status/#", 1);
    let device = |name: &str| Connect::clean(name).will(&format!("status/{name}"), 0).to(healthy);
    let (first, second) = (device("first"), device("second"));
    frozen.freeze_while(|| {
        first.hang_up();
        assert_eq!(observer.receive().text(), "status/first first");
        second.hang_up();
        let mut second = device("second");
        second.publish(&Publish::new("status/second", "online", 1).retained());
        assert_eq!(observer.texts(2), ["status/second second", "status/second online"]);
    });
}

#[test]
fn a_qos_2_message_that_was_enqueued_before_its_node_failed_is_not_enqueued_again() {
    let mut cluster = start();
    cluster.is_whole();
    let metadata_leader = metadata_leader(&cluster);
    let (failing, frozen) = ((metadata_leader + 1) % 3, (metadata_leader + 2) % 3);
    let mut subscribers = [Connect::persistent("durable"), Connect::clean("transient")]
        .map(|connect| connect.to(cluster.node(metadata_leader)).subscribed("t", 2));
    // The queue on the frozen node delays the PUBREC.
    let _slow = Connect::clean("slow").to(cluster.node(frozen)).subscribed("t", 2);
    let mut publisher = Connect::persistent("p").to(cluster.node(failing));
    // The large message needs a log entry of its own.
    let messages =
        [(1, 1), (2, 100_000), (3, 3)].map(|(id, bytes)| Publish { id, ..Publish::new("t", vec![0; bytes], 2) });
    cluster.node(frozen).signal(Signal::STOP);
    messages.iter().for_each(|message| publisher.send_message(message));
    for subscriber in &mut subscribers {
        assert_eq!([(); 3].map(|()| subscriber.receive().payload.len()), [1, 100_000, 3]);
    }
    cluster.kill(failing);
    cluster.node(frozen).signal(Signal::CONT);

    let mut publisher = Connect::persistent("p").to(cluster.node(metadata_leader));
    messages.iter().for_each(|message| _ = publisher.publish(&Publish { dup: true, ..message.clone() }));
    // Its exchange is complete, so this is a new message.
    publisher.publish(&messages[2]);
    assert_eq!(subscribers.map(|mut subscriber| subscriber.receive().payload.len()), [3, 3]);
}

#[test]
fn a_shared_qos_2_message_stays_with_the_member_of_a_failed_node() {
    let mut cluster = start();
    cluster.is_whole();
    let mut first = Connect::persistent("first").to(cluster.node(0)).subscribed("$share/g/t", 2);
    let mut publisher = Connect::clean("p").to(cluster.node(1));
    let [charge, _] = [("charge", 2), ("requeued", 1)].map(|(payload, qos)| {
        publisher.publish(&Publish::new("t", payload, qos));
        first.peek()
    });
    cluster.kill(0);
    let mut second = Connect::persistent("second").to(cluster.node(1)).subscribed("$share/g/t", 2);
    assert_eq!(second.receive().text(), "t requeued");
    assert_eq!(Connect::persistent("first").to(cluster.node(2)).receive(), Publish { dup: true, ..charge });
}

#[test]
fn an_mqtt_3_publisher_is_answered_or_disconnected_when_the_node_of_its_subscriber_fails() {
    let mut cluster = start();
    cluster.is_whole();
    let healthy = metadata_leader(&cluster);
    let failing = (healthy + 1) % 3;
    let _subscriber = Connect::clean("s").to(cluster.node(failing)).subscribed("t", 1);
    let mut publisher = Connect { version: 4, ..Connect::clean("p") }.to(cluster.node(healthy));
    cluster.node(failing).signal(Signal::STOP);
    publisher.send_message(&Publish::new("t", "", 1));
    cluster.kill(failing);
    assert!(matches!(publisher.response(), None | Some((kind::PUBACK, _))));
}

/// A cluster that does not take a stalled link for a failure. The first node number is that of the metadata leader.
fn start_with_slow_links() -> (Cluster, Proxies, [usize; 3]) {
    start_with_slow_links_and("")
}

fn start_with_slow_links_and(config: &str) -> (Cluster, Proxies, [usize; 3]) {
    let (cluster, links) =
        Cluster::start_with_proxies(&format!("{LISTENERS}cluster.election_timeout = 10000\n{config}"), enable);
    cluster.is_whole();
    let leader = metadata_leader(&cluster);
    (cluster, links, [0, 1, 2].map(|offset| (leader + offset) % 3))
}

#[test]
fn a_will_on_a_slow_link_does_not_follow_the_messages_of_the_next_connection() {
    let (cluster, links, [leader, near, far]) = start_with_slow_links();
    let mut dashboard = Connect::clean("dashboard").to(cluster.node(far)).subscribed("status", 1);
    let connect = Connect::clean("device").will("status", 0);
    let device = connect.to(cluster.node(near));
    links.block(&[(leader, far)]);
    device.hang_up();
    let mut device = connect.to(cluster.node(near));
    device.publish(&Publish::new("status", "online", 1));
    links.unblock(&[(leader, far)]);
    Connect::clean("p").to(cluster.node(leader)).publish(&Publish::new("status", "end", 1));
    assert_eq!(dashboard.texts(3), ["status device", "status online", "status end"]);
}

#[test]
fn a_will_does_not_overtake_the_last_message_on_a_slow_link() {
    let (cluster, links, [_, near, far]) = start_with_slow_links();
    let mut dashboard = Connect::clean("dashboard").to(cluster.node(far)).subscribed("status", 1);
    let [mut device, idle] = ["device", "idle"].map(|id| Connect::clean(id).will("status", 0).to(cluster.node(near)));
    links.block(&[(near, far)]);
    device.publish(&Publish::new("status", "online", 0));
    device.hang_up();
    idle.hang_up();
    assert_eq!(dashboard.receive().text(), "status idle");
    links.unblock(&[(near, far)]);
    assert_eq!(dashboard.texts(2), ["status online", "status device"]);
}

#[test]
fn requests_that_a_partition_delays_do_not_change_newer_sessions() {
    let (cluster, links, [leader, near, far]) = start_with_slow_links();
    let (healthy, isolated) = (cluster.node(leader), cluster.node(far));
    let mut sensor = Connect::clean("sensor").to(isolated);
    Connect::persistent("valve").to(healthy).subscribed("commands", 1).disconnect();
    let mut valve = Connect::persistent("valve").to(isolated).subscribed("commands", 1);
    let send_connect = |connect: Connect, node| {
        let mut client = Client::over(address(node), 5);
        client.send(&connect.bytes());
        client
    };
    // The isolated node still has its lease, so it proposes these changes.
    links.block(&[(far, leader)]);
    sensor.send_message(&Publish::new("state", "old", 1).retained());
    valve.send(&packet(0xA2, &[&[0, 9, 0][..], &string("commands")].concat()));
    drop(send_connect(Connect::clean("pump"), isolated));

    let successors = ["sensor", "valve", "pump"].map(|id| send_connect(Connect::persistent(id), cluster.node(near)));
    let [mut sensor, valve, pump] = successors.map(|mut client| {
        assert_eq!(client.expect(kind::CONNACK)[1], 0);
        client
    });
    sensor.publish(&Publish::new("state", "new", 1).retained());
    [valve, pump].into_iter().for_each(|client| client.subscribed("commands", 1).disconnect());
    links.unblock(&[(far, leader)]);

    // The changes of a node are applied in order, so this connection follows the delayed ones.
    let mut observer = Connect::clean("observer").to(isolated).subscribed("state", 1);
    assert_eq!(observer.receive().text(), "state new");
    observer.publish(&Publish::new("commands", "open", 1));
    for id in ["valve", "pump"] {
        assert_eq!(Connect::persistent(id).to(healthy).receive().text(), "commands open");
    }
}

#[test]
fn a_client_learns_that_its_queue_was_deleted_while_its_connack_waited() {
    let (cluster, links, [leader, _, far]) = start_with_slow_links();
    let node = cluster.node(leader);
    let await_connected = |is_connected: bool| {
        eventually("the session changes", || {
            node.ctl_ok(&["list_mqtt_sessions", "name", "connected"]).contains(&format!("device\t{is_connected}"))
        });
    };
    let _dashboard = Connect::clean("dashboard").to(cluster.node(far)).subscribed("status", 1);
    let device = Connect::persistent("device").will("status", 0).to(node).subscribed("commands", 1);
    links.block(&[(leader, far)]);
    device.hang_up();
    await_connected(false);
    let mut device = Client::over(address(node), 5);
    device.send(&Connect::persistent("device").bytes());
    await_connected(true);
    node.ctl_ok(&["delete_queue", "mqtt-subscription-deviceqos1"]);
    links.unblock(&[(leader, far)]);
    // On a slow machine, the CONNACK precedes the deletion.
    assert!(device.expect(kind::CONNACK)[0] == 0 || device.closed().is_some());
}

#[test]
fn the_queues_of_a_session_do_not_expire_while_its_connack_waits() {
    let (cluster, links, [leader, _, far]) = start_with_slow_links();
    let node = cluster.node(leader);
    let connect = Connect { properties: number_property(17, 3), ..Connect::persistent("device") }.will("status", 0);
    let _dashboard = Connect::clean("dashboard").to(cluster.node(far)).subscribed("status", 1);
    let _previous = connect.to(node).subscribed("commands", 1).subscribed("news", 0);
    Connect::clean("p").to(node).publish(&Publish::new("commands", "stop", 1));
    // The CONNACK waits five seconds for the will of the previous connection.
    links.block(&[(leader, far)]);
    let mut device = connect.to(node);
    links.unblock(&[(leader, far)]);
    assert!(device.session_present);
    assert_eq!(device.receive().text(), "commands stop");
}

#[test]
fn a_connect_that_fails_after_it_has_cancelled_a_delayed_will_publishes_its_own() {
    let (cluster, links, [leader, near, far]) = start_with_slow_links();
    let node = cluster.node(leader);
    Connect::persistent("device").will("status", 3600).to(cluster.node(far)).hang_up();
    // The changes of a node are applied in order, so this connection follows the end of the previous one.
    Connect::persistent("other").to(cluster.node(far)).disconnect();
    links.block(&[(leader, far)]);
    let mut device = Client::over(address(cluster.node(far)), 5);
    device.send(&Connect::persistent("device").will("status", 1).bytes());
    eventually("the CONNECT has taken the session", || {
        node.ctl_ok(&["list_mqtt_sessions", "name", "connected"]).contains("device\ttrue")
    });
    cluster.node(near).ctl_ok(&["close_all_connections", "test"]);
    assert_eq!(device.response(), None);
    links.unblock(&[(leader, far)]);
    assert_eq!(Connect::clean("dashboard").to(node).subscribed("status", 1).receive().text(), "status device");
}

#[test]
fn a_limit_that_arrives_before_the_commit_loses_no_qos_2_message() {
    let is_second_pulse = |question: &str| question.contains("pulses.2") && question.contains("permission=write");
    // The backend holds the message after its identifier is saved, which needs the links that are blocked next.
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    let backend = WebServer::start(move |question| {
        if is_second_pulse(question) {
            let _ = released.lock().ok()?.recv();
        }
        Some("allow".to_owned())
    });
    let paths = ["user", "vhost", "resource", "topic"];
    let paths = paths.map(|name| format!("auth_http.{name}_path = http://{}/{name}\n", backend.address));
    let (cluster, links, [leader, near, far]) =
        start_with_slow_links_and(&format!("auth_backends.1 = http\n{}", paths.concat()));
    let node = cluster.node(leader);
    // The node that declares the queue leads it.
    Connect::persistent("counter").to(cluster.node(far)).subscribed("pulses/+", 2).disconnect();
    let mut observer = Connect::clean("observer").to(node).subscribed("pulses/2", 0);
    let (connect, message) = (Connect { version: 4, ..Connect::persistent("meter") }, Publish::new("pulses/2", "", 2));
    let mut meter = connect.to(node);
    meter.publish(&Publish::new("pulses/1", "", 2));
    meter.send_message(&message);
    eventually("the message is being authorized", || backend.asked().iter().any(|question| is_second_pulse(question)));
    let commits = [(far, leader), (far, near)];
    links.block(&commits);
    drop(release);
    observer.receive();
    node.ctl_ok(&["set_policy", "short", "qos1$", r#"{"max-length":1,"overflow":"reject-publish"}"#]);
    links.unblock(&commits);
    // The response to this message follows the outcome of the first one.
    meter.send_message(&Publish { id: 2, ..Publish::new("other", "", 1) });
    while meter.response().expect("the connection is open").0 != kind::PUBACK {}
    node.ctl_ok(&["clear_policy", "short"]);
    let mut meter = connect.to(node);
    meter.publish(&Publish { dup: true, ..message });
    meter.publish(&Publish::new("pulses/3", "", 1));
    let mut counter = Connect::persistent("counter").to(node);
    for topic in ["pulses/1", "pulses/2", "pulses/3"] {
        assert_eq!(counter.receive().topic, topic);
    }
}
