//! Decisions and requests that a network partition or a pause has made obsolete must not take effect.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use amq_protocol::protocol::{BasicProperties, basic, channel, confirm, exchange, queue};
use stream_protocol::Code;
use stream_protocol::request::{Call, Request};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::http::{WITH_API, base64};
use warrenmq_tests::methods::{
    exchange_declare, publish, queue_bind, queue_declare, queue_delete, queue_purge, reject, table, text,
};
use warrenmq_tests::mqtt::{self, Connect};
use warrenmq_tests::network::Network;
use warrenmq_tests::stream::{StreamClient, WITH_STREAMS};
use warrenmq_tests::{Http, Node, Options, Setup, Wire, With, eventually};

/// How long a reply must not arrive. Shorter than the election timeout.
const SILENCE: Duration = Duration::from_millis(300);

/// Declares a durable queue, which the node then leads.
fn declare_on(node: &Node, queue: &str) -> Wire {
    let mut c = Wire::open(node);
    c.call(queue_declare(queue).with(|m| m.durable = true));
    c
}

fn confirming(node: &Node) -> Wire {
    let mut c = Wire::open(node);
    c.call(confirm::Select::default());
    c
}

fn fill(c: &mut Wire, queue: &str, messages: u64) {
    (0..messages).for_each(|_| _ = c.publish("", queue, "order"));
    c.all_confirmed(1..=messages);
}

#[test]
fn a_purge_is_not_answered_without_a_majority() {
    let cluster = Cluster::start();
    let mut c = declare_on(cluster.node(0), "orders");
    fill(&mut confirming(cluster.node(0)), "orders", 10);
    cluster.node(1).freeze_while(|| {
        cluster.node(2).freeze_while(|| c.send(queue_purge("orders")).stays_silent(SILENCE));
    });
    c.expect::<queue::PurgeOk>();
    assert_eq!(Wire::open(cluster.node(1)).ready("orders"), 0);
}

#[test]
fn a_conditional_delete_on_a_partitioned_leader_is_evaluated_again() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    let mut publisher = confirming(cluster.node(1));
    let mut cleaner = declare_on(cluster.node(0), "orders");
    cleaner.ready("orders");
    // Both directions to the others are cut by the first two commands, well within the leader's lease.
    (1..3).for_each(|other| network.cut(0, other));
    cleaner.send(queue_delete("orders").with(|m| m.if_empty = true));
    network.isolate(0);
    fill(&mut publisher, "orders", 10);
    network.heal();
    cleaner.fails_with(406, "PRECONDITION_FAILED - queue 'orders' in vhost '/' not empty", (50, 40));
    assert_eq!(cleaner.ready("orders"), 10);
}

#[test]
fn a_delayed_request_has_no_effect_after_the_deletion_of_its_user_or_virtual_host() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    let node = cluster.node(0);
    let succeed = |command: &[&str]| eventually("the command succeeds", || node.ctl(command).status.success());
    let permit = |vhost, user| succeed(&["set_permissions", "-p", vhost, user, ".*", ".*", ".*"]);
    succeed(&["add_user", "anna", "guest"]);
    succeed(&["add_vhost", "v"]);
    permit("v", "guest");
    permit("/", "anna");
    let logins = [("guest", "v"), ("anna", "/"), ("guest", "/")];
    let mut clients =
        logins.map(|(user, vhost)| Wire::open_with(cluster.node(2), &Options { user, vhost, ..Options::default() }));
    // The requests arrive while the node still has its lease.
    (0..2).for_each(|other| network.cut(2, other));
    for (client, (user, _)) in clients.iter_mut().zip(logins) {
        client.send(exchange_declare(&format!("of {user}"), "fanout").with(|m| m.durable = true));
    }
    network.isolate(2);
    succeed(&["delete_user", "anna"]);
    succeed(&["delete_vhost", "v"]);
    succeed(&["add_vhost", "v"]);
    network.heal();
    clients[2].expect::<exchange::DeclareOk>();
    // The node's requests are applied in order, and this one is the last.
    clients[2].call(exchange_declare("last", "fanout").with(|m| m.durable = true));
    for (user, vhost) in &logins[..2] {
        let exchanges = node.ctl_ok(&["list_exchanges", "-p", vhost]);
        assert!(!exchanges.contains(&format!("of {user}")), "{exchanges}");
    }
}

#[test]
fn concurrent_commands_for_one_user_or_virtual_host_do_not_undo_each_other() {
    let cluster = Cluster::start();
    let [a, b, _] = cluster.nodes();
    let together = |first: &[&str], second: &[&str]| {
        std::thread::scope(|scope| {
            let first = scope.spawn(|| a.ctl(first).status.success());
            (b.ctl(second).status.success(), first.join().expect("the command runs"))
        })
    };
    let listed = |command: &[&str], name: &str| {
        a.ctl_ok(command).lines().find(|line| line.split('\t').next() == Some(name)).map(str::to_owned)
    };
    for round in 0..10 {
        let name = &*format!("name{round}");
        let (is_second, is_first) = together(&["add_user", name, "old"], &["add_user", name, "old"]);
        assert_ne!(is_first, is_second);
        together(&["change_password", name, "new"], &["set_user_tags", name, "monitoring"]);
        a.ctl_ok(&["authenticate_user", name, "new"]);
        assert_eq!(listed(&["list_users"], name), Some(format!("{name}\t[monitoring]")));
        together(&["change_password", name, "newer"], &["delete_user", name]);
        assert_eq!(listed(&["list_users"], name), None);
        a.ctl_ok(&["add_vhost", name]);
        let (is_protected, is_deleted) = together(&["delete_vhost", name], &["enable_vhost_deletion_protection", name]);
        assert_eq!((is_protected, listed(&["list_vhosts"], name).is_some()), (!is_deleted, !is_deleted));
    }
}

#[test]
fn commands_that_timed_out_are_not_carried_out_after_the_partition() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    declare_on(cluster.node(0), "orders");
    cluster.node(0).ctl_ok(&["add_user", "anna", "secret"]);
    network.isolate(2);
    eventually("the node has lost its peers", || cluster.status(2).contains("Running Nodes\n\nc\n"));
    cluster.node(2).ctl_fails(&["delete_queue", "orders", "--timeout", "1"]);
    cluster.node(2).ctl_fails(&["delete_user", "anna", "--timeout", "1"]);
    fill(&mut confirming(cluster.node(0)), "orders", 10);
    network.heal();
    // Both follow the node's earlier requests.
    assert_eq!(declare_on(cluster.node(2), "later").ready("orders"), 10);
    assert!(cluster.node(2).ctl_ok(&["list_users"]).contains("anna"));
}

#[test]
fn a_length_limit_that_was_lifted_drops_nothing_on_a_leader_that_missed_the_change() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    // In one of the rounds, `far` leads the metadata.
    for (owner, far, near) in [(0, 1, 2), (1, 2, 0), (2, 0, 1)] {
        let queue = format!("orders-{owner}");
        declare_on(cluster.node(owner), &queue);
        cluster.node(far).ctl_ok(&["set_policy", "short", &queue, r#"{"max-length":2}"#]);
        let mut publisher = confirming(cluster.node(near));
        network.cut(owner, far);
        network.cut(far, owner);
        cluster.node(near).ctl_ok(&["clear_policy", "short"]);
        fill(&mut publisher, &queue, 10);
        network.heal();
        cluster.is_whole();
        assert_eq!(publisher.ready(&queue), 10, "{queue}");
    }
}

/// The nodes of a partial network partition: `owner` leads a queue and cannot reach `far`, the metadata leader. `near` reaches both.
pub(crate) struct Roles {
    pub(crate) owner: usize,
    pub(crate) far: usize,
    pub(crate) near: usize,
}

impl Roles {
    pub(crate) fn of(cluster: &Cluster) -> Self {
        let last_term = |number: &usize| {
            let log = cluster.node(*number).log();
            let line = log.lines().rfind(|line| line.contains("this node is now the metadata leader"))?;
            line.split_once("term=")?.1.split_whitespace().next()?.parse::<u64>().ok()
        };
        let far = (0..3).max_by_key(last_term).filter(|number| last_term(number).is_some()).expect("a node leads");
        Self { owner: (far + 1) % 3, far, near: (far + 2) % 3 }
    }

    /// Starts the partition, and then replaces the policy of the queue `orders`.
    fn change_policy(&self, network: &Network, cluster: &Cluster, policy: &str) {
        network.cut(self.owner, self.far);
        network.cut(self.far, self.owner);
        set_policy(cluster.node(self.near), policy);
    }
}

const DEAD_LETTERING: &str = r#"{"dead-letter-exchange":"","dead-letter-routing-key":"dead"}"#;

fn set_policy(node: &Node, policy: &str) {
    node.ctl_ok(&["set_policy", "orders", "^orders$", policy]);
}

#[test]
fn a_rejected_message_follows_a_dead_letter_exchange_that_its_leader_missed() {
    for durable in [true, false] {
        let Some(network) = Network::new(3) else { return };
        let cluster = Cluster::start_in(&network);
        let roles = Roles::of(&cluster);
        Wire::open(cluster.node(roles.owner)).call(queue_declare("orders").with(|m| m.durable = durable));
        let mut c = declare_on(cluster.node(roles.near), "dead");
        fill(&mut confirming(cluster.node(roles.near)), "orders", 1);
        c.get("orders").expect("the message is ready");
        roles.change_policy(&network, &cluster, DEAD_LETTERING);
        c.send(reject(1, false)).has_ready("dead", 1);
    }
}

#[test]
fn a_message_with_its_own_ttl_follows_a_dead_letter_exchange_that_its_leader_missed() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    let roles = Roles::of(&cluster);
    declare_on(cluster.node(roles.owner), "orders");
    let mut c = declare_on(cluster.node(roles.near), "dead");
    roles.change_policy(&network, &cluster, DEAD_LETTERING);
    c.publish_with(publish("", "orders"), BasicProperties::default().with_expiration("0".into()), "order");
    c.has_ready("dead", 1);
}

#[test]
fn a_delivery_limit_that_was_raised_drops_nothing_on_a_leader_that_missed_the_change() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    let roles = Roles::of(&cluster);
    set_policy(cluster.node(roles.near), r#"{"delivery-limit":0}"#);
    let quorum = table([("x-queue-type", text("quorum"))]);
    Wire::open(cluster.node(roles.owner))
        .call(queue_declare("orders").with(|m| (m.durable, m.arguments) = (true, quorum)));
    let mut c = confirming(cluster.node(roles.near));
    fill(&mut c, "orders", 1);
    c.get("orders").expect("the message is ready");
    roles.change_policy(&network, &cluster, r#"{"delivery-limit":10}"#);
    c.close();
    Wire::open(cluster.node(roles.near)).has_ready("orders", 1);
}

#[test]
fn a_length_limit_that_was_raised_drops_nothing_from_a_transient_queue_whose_node_missed_the_change() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    let roles = Roles::of(&cluster);
    set_policy(cluster.node(roles.near), r#"{"max-length":2}"#);
    Wire::open(cluster.node(roles.owner)).call(queue_declare("orders"));
    let mut publisher = confirming(cluster.node(roles.near));
    roles.change_policy(&network, &cluster, r#"{"max-length":100}"#);
    fill(&mut publisher, "orders", 10);
    assert_eq!(publisher.ready("orders"), 10);
}

#[test]
fn a_queue_with_a_ttl_confirms_and_delivers_although_all_leases_of_its_leader_arrive_expired() {
    /// A third of the election timeout. The holder of a lease uses only 90% of it.
    const LEASE: Duration = Duration::from_millis(334);
    let (cluster, links) = Cluster::start_with_proxies("cluster.election_timeout = 1000\n", |_| {});
    let Roles { owner, far, near } = Roles::of(&cluster);
    cluster.node(near).ctl_ok(&["set_policy", "orders", "^orders", r#"{"message-ttl":3600000}"#]);
    // A non-durable queue cannot move to a leader with valid leases.
    declare_on(cluster.node(owner), "orders").call(queue_declare("orders-transient"));
    let mut c = Wire::open(cluster.node(near));
    links.delay((far, owner), LEASE);
    // This change completes when it has reached the owner or the owner's lease has expired. No earlier lease is valid after that.
    c.call(queue_declare("later"));
    for queue in ["orders", "orders-transient"] {
        fill(&mut confirming(cluster.node(near)), queue, 10);
        assert_eq!(c.take_text(queue).as_deref(), Some("order"));
    }
}

#[test]
fn a_follower_with_a_longer_election_timeout_routes_by_a_binding_that_it_missed() {
    let (mut cluster, links) = Cluster::start_with_proxies("", |_| {});
    let Roles { owner: follower, far: leader, near } = Roles::of(&cluster);
    cluster.stop(follower);
    cluster.configure(follower, "cluster.election_timeout = 4500");
    cluster.start_one(follower);
    cluster.is_whole();
    let mut c = declare_on(cluster.node(leader), "orders");
    let mut publisher = confirming(cluster.node(follower));
    // The follower obtains a lease for this unroutable message.
    publisher.publish("amq.fanout", "", "unroutable");
    publisher.all_confirmed(1..=1);
    let partition = [(leader, follower), (follower, leader), (near, follower), (follower, near)];
    links.block(&partition);
    c.call(queue_bind("orders", "amq.fanout", ""));
    publisher.publish("amq.fanout", "", "routed").stays_silent(SILENCE);
    links.unblock(&partition);
    publisher.all_confirmed(2..=2);
    assert_eq!(c.take_text("orders").as_deref(), Some("routed"));
    eventually("the different values are reported", || {
        cluster.node(leader).ctl_ok(&["problems"]).contains("different values of cluster.election_timeout")
    });
}

#[test]
fn a_connection_is_closed_when_a_pause_has_cost_it_its_exclusive_queue() {
    let cluster = Cluster::start();
    let mut owner = Wire::open(cluster.node(1));
    owner.call(queue_declare("replies").with(|m| m.exclusive = true));
    cluster.node(1).freeze_while(|| {
        eventually("the others delete the queue", || {
            let mut c = Wire::open(cluster.node(0));
            c.declare_if_free(queue_declare("replies").with(|m| m.exclusive = true))
        });
    });
    assert_eq!(owner.connection_close().reply_code, 320);
}

#[test]
fn a_publish_to_a_transient_queue_behind_a_broken_connection_is_answered() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    let mut owner = declare_on(cluster.node(0), "orders");
    owner.call(queue_declare("watcher"));
    for queue in ["orders", "watcher"] {
        owner.call(queue_bind(queue, "amq.fanout", ""));
    }
    let mut publisher = confirming(cluster.node(1));
    network.cut(0, 1);
    network.cut(1, 0);
    publisher.publish("amq.fanout", "", "event").expect::<basic::Nack>();
}

#[test]
fn maintenance_commands_consider_a_broken_connection_between_two_nodes() {
    let Some(network) = Network::new(3) else { return };
    let cluster = Cluster::start_in(&network);
    let is_critical = || !cluster.node(2).ctl(&["check_if_node_is_quorum_critical"]).status.success();
    eventually("the node may stop", || !is_critical());
    network.cut(0, 1);
    network.cut(1, 0);
    eventually("the node has lost its peer", || cluster.status(0).contains("Running Nodes\n\na\nc\n"));
    eventually("all nodes have all data", || cluster.status(2).matches("has all data").count() == 3);
    eventually("the third node is critical", is_critical);
    let (_, failure) = cluster.node(0).ctl_fails(&["forget_cluster_node", "b"]);
    assert!(failure.contains("but another one does"), "{failure}");
    cluster.node(2).ctl_ok(&["stop_app"]);
    let (_, failure) = cluster.node(2).ctl_fails(&["reset"]);
    assert!(failure.contains("nothing was changed"), "{failure}");
    network.heal();
    cluster.node(2).ctl_ok(&["start_app"]);
    eventually("the node may stop again", || !is_critical());
}

#[test]
fn the_api_of_a_node_without_a_majority_does_not_call_a_queue_missing() {
    let mut cluster = Cluster::start_with(WITH_API);
    let http = Http::of(cluster.node(0));
    let status = || http.ask("GET", "/api/queues/%2F/unknown", "").status;
    eventually("a node with a majority knows", || status() == 404);
    (1..3).for_each(|other| cluster.kill(other));
    eventually("a node without one does not", || status() == 503);
}

#[test]
fn the_api_of_a_node_with_outdated_metadata_authorizes_no_change() {
    let mut cluster = Cluster::start_with(WITH_API);
    let http = Http::of(cluster.node(0));
    eventually("a node with a majority authorizes", || http.ask("GET", "/api/users", "").status == 200);
    (1..3).for_each(|other| cluster.kill(other));
    eventually("the lease expires", || http.ask("GET", "/api/queues/%2F/unknown", "").status == 503);
    let answer = http.ask("PUT", "/api/users/new", r#"{"password":"p","tags":"administrator"}"#);
    assert!(answer.status == 503 && answer.body.contains("cannot authorize"), "{answer:?}");
    let answer = http.ask("GET", "/api/queues/%2F/unknown/groups", "");
    assert!(answer.status == 503 && answer.body.contains("cannot authorize"), "{answer:?}");
    eventually("the definitions can be exported", || http.ask("GET", "/api/definitions", "").status == 200);
}

#[test]
fn a_request_body_that_arrives_after_the_deletion_of_its_user_is_refused() {
    const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
    let user = r#"{"password":"p","tags":"administrator"}"#;
    for (kind, framing, body) in [
        ("users", format!("content-length: {}", user.len()), user),
        ("vhosts", "transfer-encoding: chunked".to_owned(), "0\r\n\r\n"),
    ] {
        let node = Node::start_as(Setup::config(WITH_API));
        let mut socket = TcpStream::connect(Http::of(&node).address).expect("the API listens");
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT)).expect("a timeout");
        let head = format!(
            "PUT /api/{kind}/intruder HTTP/1.1\r\nhost: x\r\nconnection: close\r\nauthorization: Basic {}\r\n\
             content-type: application/json\r\nexpect: 100-continue\r\n{framing}\r\n\r\n",
            base64("guest:guest"),
        );
        socket.write_all(head.as_bytes()).expect("the header is sent");
        // The node asks for the body after it has authorized the request.
        let mut interim = [0; 25];
        socket.read_exact(&mut interim).expect("an interim response");
        assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
        node.ctl_ok(&["delete_user", "guest"]);
        socket.write_all(body.as_bytes()).expect("the body is sent");
        let mut status = [0; 12];
        socket.read_exact(&mut status).expect("a response");
        assert_eq!(&status, b"HTTP/1.1 401", "{kind}");
        assert!(!node.ctl_ok(&[&format!("list_{kind}")]).contains("intruder"));
    }
}

#[test]
fn a_partitioned_node_does_not_use_revoked_permissions_for_shared_subscriptions_and_offsets() {
    const FILTER: &str = "$share/g/jobs";
    const NOT_AUTHORIZED: u8 = 0x87;
    let config = format!("{WITH_STREAMS}{}mqtt.disconnect_on_unauthorized = false\n", mqtt::LISTENERS);
    let (cluster, links) = Cluster::start_with_proxies(&config, mqtt::enable);
    cluster.is_whole();
    let Roles { owner, far, near } = Roles::of(&cluster);
    let mut member = Connect::persistent("member").to(cluster.node(owner)).subscribed(FILTER, 1);
    let mut reader = StreamClient::open(cluster.node(owner));
    reader.create("s");

    let partition = [(owner, far), (far, owner), (owner, near), (near, owner)];
    links.block(&partition);
    cluster.node(far).ctl_ok(&["set_permissions", "guest", "^$", ".*", "^(mqtt|amq)"]);
    // The last member that unsubscribes deletes the queue, which needs the configure permission.
    member.send(&mqtt::packet(0xA2, &[&[0, 1, 0][..], &mqtt::string(FILTER)].concat()));
    reader.0.send(&Request::StoreOffset { reference: "app", stream: "s", offset: 1 }).expect("the offset is sent");
    links.unblock(&partition);

    assert_eq!(member.expect(mqtt::kind::UNSUBACK)[3], NOT_AUTHORIZED);
    let query = Call::QueryOffset { reference: "app", stream: "s" };
    assert_eq!(reader.code(&query), Code::AccessRefused);
    cluster.node(far).ctl_ok(&["set_permissions", "guest", ".*", ".*", ".*"]);
    eventually("no offset is stored", || reader.code(&query) == Code::NoOffset);
}

#[test]
fn a_command_does_not_succeed_because_its_node_has_missed_a_user() {
    let (mut cluster, links) = Cluster::start_with_proxies("", |_| ());
    cluster.is_whole();
    let Roles { owner, far, near } = Roles::of(&cluster);
    let partition = [(owner, far), (far, owner), (owner, near), (near, owner)];
    links.block(&partition);
    cluster.node(far).ctl_ok(&["add_user", "anna", "secret"]);
    cluster.node(far).ctl_ok(&["set_permissions", "anna", ".*", ".*", ".*"]);
    cluster.node(owner).ctl_fails(&["clear_permissions", "anna", "--timeout", "1"]);
    links.unblock(&partition);
    cluster.node(owner).ctl_ok(&["clear_permissions", "anna"]);
    assert!(!cluster.node(far).ctl_ok(&["list_permissions"]).contains("anna"));

    cluster.kill(owner);
    let closed = cluster.node(far).ctl(&["close_all_user_connections", "anna", "revoked"]);
    assert!(closed.status.success());
    assert!(String::from_utf8_lossy(&closed.stderr).contains("its connections may still be open"));
}

#[test]
fn a_waiting_stream_request_does_not_use_the_permissions_of_a_later_user() {
    let (cluster, links) = Cluster::start_with_proxies(WITH_STREAMS, |_| ());
    cluster.is_whole();
    let Roles { owner, far, near } = Roles::of(&cluster);
    let add_user = |password, configure| {
        cluster.node(far).ctl_ok(&["add_user", "anna", password]);
        cluster.node(far).ctl_ok(&["set_permissions", "anna", configure, ".*", ".*"]);
    };
    add_user("old", "^$");
    let mut client = StreamClient::log_in(cluster.node(owner), "anna", "old").expect("the user exists");
    let partition = [(owner, far), (far, owner), (owner, near), (near, owner)];
    links.block(&partition);
    // The deletion returns after the lease of the partitioned node has expired.
    cluster.node(far).ctl_ok(&["delete_user", "anna"]);
    std::thread::scope(|scope| {
        let request = scope.spawn(|| client.0.create("s", &[]).map(|response| response.code));
        add_user("new", ".*");
        links.unblock(&partition);
        assert!(!matches!(request.join().expect("the request ends"), Ok(Ok(Code::Ok))));
    });
    assert_eq!(cluster.node(owner).ctl_ok(&["list_queues", "name", "--silent"]).trim(), "");
}

#[test]
fn a_command_that_timed_out_on_a_paused_node_is_not_carried_out() {
    let node = Node::start();
    let mut c = declare_on(&node, "orders");
    fill(&mut confirming(&node), "orders", 10);
    node.freeze_while(|| node.ctl_fails(&["purge_queue", "orders", "--timeout", "1"]));
    // The node accepts this command after the first one, and answers it after a write to the log.
    node.ctl_ok(&["add_vhost", "later"]);
    assert_eq!(c.ready("orders"), 10);
}

#[test]
fn a_forwarded_command_that_timed_out_is_not_carried_out() {
    let cluster = Cluster::start();
    let (local, target) = (cluster.node(0), cluster.node(1));
    let mut c = declare_on(local, "orders");
    local.ctl_ok(&["-n", "b", "purge_queue", "orders"]);
    target.freeze_while(|| {
        assert_eq!(local.ctl_fails(&["-n", "b", "purge_queue", "orders", "--timeout", "0.5"]).0, 75);
        fill(&mut confirming(local), "orders", 10);
    });
    eventually("the command has ended", || target.log().contains("discarded a forwarded") || c.ready("orders") == 0);
    assert_eq!(c.ready("orders"), 10);
}

#[test]
fn commands_that_timed_out_without_a_majority_do_not_block_the_cli() {
    let mut cluster = Cluster::start();
    (1..3).for_each(|other| cluster.kill(other));
    let node = cluster.node(0);
    // The node serves 16 clients at a time.
    let abandon = |words: &[&str]| (0..17).for_each(|_| _ = node.ctl_fails(&[words, &["--timeout", "0.1"]].concat()));
    abandon(&["add_vhost", "v"]);
    node.ctl_ok(&["ping", "--timeout", "10"]);
    node.ctl_ok(&["stop_app"]);
    abandon(&["start_app"]);
    node.ctl_ok(&["ping", "--timeout", "10"]);
    node.ctl_ok(&["stop_app"]);
}

#[test]
fn expressions_that_timed_out_without_a_majority_do_not_block_an_eval_probe() {
    let mut cluster = Cluster::start();
    (1..3).for_each(|other| cluster.kill(other));
    let node = cluster.node(0);
    let expression =
        r#"rabbit_exchange:declare(rabbit_misc:r(<<"/">>, exchange, <<"x">>), direct, true, false, false, [])."#;
    // The node runs 64 commands of a class at a time.
    std::thread::scope(|scope| {
        for _ in 0..12 {
            scope.spawn(|| (0..6).for_each(|_| _ = node.ctl_fails(&["eval", expression, "--timeout", "0.4"])));
        }
    });
    assert_eq!(node.ctl_ok(&["eval", "rabbit:is_running().", "--timeout", "10"]), "true\n");
}

#[test]
fn a_listing_on_a_node_that_was_paused_has_the_changes_that_it_missed() {
    let cluster = Cluster::start();
    for number in 0..3 {
        let (paused, other) = (cluster.node(number), cluster.node((number + 1) % 3));
        let name = format!("added-{number}");
        let listing = paused.freeze_while(|| {
            other.ctl_ok(&["add_vhost", &name]);
            let mut command = Command::new(warrenmq_tests::node::binary());
            command.args(["ctl", "list_vhosts", "--data-dir"]).arg(paused.data_dir());
            let listing = command.stdout(Stdio::piped()).spawn().expect("the client starts");
            // This gives the client the time to send its request.
            other.ctl_ok(&["set_vhost_tags", &name, "tag"]);
            listing
        });
        let listing = String::from_utf8(listing.wait_with_output().expect("the client ends").stdout).expect("text");
        assert!(listing.lines().any(|line| line == name), "{listing}");
    }
}

#[test]
fn a_new_leader_does_not_delete_a_queue_as_empty_while_its_dead_letters_wait() {
    let mut cluster = Cluster::start();
    let quorum = table([("x-queue-type", text("quorum"))]);
    Wire::open(cluster.node(0)).call(queue_declare("orders").with(|m| (m.durable, m.arguments) = (true, quorum)));
    let policy = r#"{"message-ttl":1,"dead-letter-exchange":"","dead-letter-routing-key":"missing",
        "dead-letter-strategy":"at-least-once","overflow":"reject-publish"}"#;
    let mut publisher = confirming(cluster.node(0));
    fill(&mut publisher, "orders", 5);
    cluster.node(0).ctl_ok(&["set_policy", "short", "^orders$", policy]);
    publisher.has_ready("orders", 0);
    // The confirm shows that the log has recorded the earlier messages as dead letters.
    fill(&mut confirming(cluster.node(0)), "orders", 1);
    let mut cleaner = Wire::open(cluster.node(1));
    cluster.kill(0);
    cleaner.has_ready("orders", 0);
    cleaner.send(queue_delete("orders").with(|m| m.if_empty = true));
    assert_eq!(cleaner.expect::<channel::Close>().reply_code, 406);
}

#[test]
fn a_reset_connection_between_two_nodes_ends_no_consumer() {
    let (cluster, proxies) = Cluster::start_with_proxies("", |_| {});
    cluster.is_whole();
    let Roles { owner, far, near } = Roles::of(&cluster);
    let mut publisher = confirming(cluster.node(owner));
    publisher.call(queue_declare("orders").with(|m| (m.durable, m.auto_delete) = (true, true)));
    let mut consumer = Wire::open(cluster.node(far));
    consumer.call(warrenmq_tests::methods::consume("orders", "worker"));
    publisher.publish("", "orders", "first").all_confirmed(1..=1);
    assert_eq!(consumer.delivery().text(), "first");

    proxies.sever(owner, far);
    confirming(cluster.node(near)).publish("", "orders", "second").all_confirmed(1..=1);
    // The delivery needs a leader that the consumer's node can reach. A loaded machine can redeliver the first message.
    while consumer.delivery().text() != "second" {}
    assert_eq!(cluster.node(near).ctl_ok(&["list_queues", "-s", "name", "messages"]), "orders\t2\n");
}
