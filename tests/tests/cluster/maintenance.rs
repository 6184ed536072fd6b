//! A node of a cluster is taken out of the way and put back, as the scripts of operators do it; and what is asked of one node about all of them.

use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::time::Duration;

use amq_protocol::types::AMQPValue;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::disk_faults::DiskFaults;
use warrenmq_tests::http::{Http, WITH_API};
use warrenmq_tests::methods::{consume, queue_declare, queue_purge, table, text};
use warrenmq_tests::node::binary;
use warrenmq_tests::{Node, Wire, With, eventually};

/// Runs a command under one of RabbitMQ's names: its exit code and all that it says.
#[track_caller]
fn tool(node: &Node, name: &str, words: &[&str]) -> (i32, String) {
    let link = node.directory().join(name);
    if !link.exists() {
        symlink(binary(), &link).expect("a link to the binary");
    }
    let output = node.ctl_as(&link, &[], words);
    let said = [output.stdout, output.stderr].concat();
    (output.status.code().expect("it ends by itself"), String::from_utf8(said).expect("text"))
}

fn leads_nothing(node: &Node, name: &str) -> bool {
    node.ctl_ok(&["cluster_status"]).contains(&format!("{name}: leads 0 durable shards"))
}

#[test]
fn a_drained_node_leads_nothing_and_serves_nobody_until_it_is_revived() {
    let mut cluster = Cluster::start();
    let mut client = Wire::open(cluster.node(0));
    client.call(queue_declare("q").with(|m| m.durable = true));
    let node = cluster.node(0);
    assert_eq!(tool(node, "rabbitmq-upgrade", &["await_online_quorum_plus_one", "-t", "60"]).0, 0);
    assert_eq!(tool(node, "rabbitmq-diagnostics", &["check_if_node_is_quorum_critical"]).0, 0);
    let (code, said) = tool(node, "rabbitmq-upgrade", &["drain"]);
    assert_eq!((code, said.lines().count()), (0, 1), "{said}");
    let close = client.connection_close();
    assert_eq!(
        (close.reply_code, close.reply_text.as_str()),
        (320, "CONNECTION_FORCED - Node was put into maintenance mode")
    );
    assert!(TcpStream::connect(node.addr()).is_err(), "nobody listens");
    assert!(leads_nothing(node, "a"));
    assert!(cluster.node(1).ctl_ok(&["cluster_status"]).contains("Node: a, status: marked for maintenance"));
    let state = "[{rabbit:is_serving(N), rabbit_maintenance:status_local_read(N)} || N <- [a, c]].";
    eventually("eval reports the mode", || {
        cluster.node(1).ctl_ok(&["eval", state]) == "[{false,draining},{true,regular}]\n"
    });
    let is_a_problem = || cluster.node(1).ctl_ok(&["problems"]).contains("Node a is in maintenance mode");
    eventually("other nodes report the drained node", is_a_problem);
    assert!(Wire::open(cluster.node(1)).try_call(queue_declare("q").with(|m| m.durable = true)).is_some());

    assert_eq!(tool(node, "rabbitmq-upgrade", &["revive"]).0, 0);
    eventually("clients are served again", || TcpStream::connect(node.addr()).is_ok());
    Wire::open(node).has_ready("q", 0);
    assert!(!is_a_problem());
    eventually("it leads its share again", || !leads_nothing(node, "a"));

    cluster.kill(2);
    let node = cluster.node(0);
    eventually("it is missed", || tool(node, "rabbitmq-queues", &["check_if_node_is_quorum_critical"]).0 == 69);
    let (code, said) = tool(node, "rabbitmq-upgrade", &["await_online_quorum_plus_one", "-t", "0.1"]);
    assert!(code == 69 && said.contains("time is up, no quorum + 1 online replicas came online"), "{said}");
}

/// Connects a consumer that holds the only message of an auto-delete queue, and of a queue that allows no failed delivery.
fn hold_messages(node: &Node) -> Wire {
    let mut client = Wire::open(node);
    let no_retries = table([("x-queue-type", text("quorum")), ("x-delivery-limit", AMQPValue::LongInt(0))]);
    client.call(queue_declare("auto").with(|m| (m.durable, m.auto_delete) = (true, true)));
    client.call(queue_declare("limited").with(|m| (m.durable, m.arguments) = (true, no_retries)));
    for queue in ["auto", "limited"] {
        client.call(consume(queue, queue));
        client.publish("", queue, "kept").delivery();
    }
    client
}

/// Receives both messages again, and then ends the last consumer as a client does.
fn assert_messages_return(node: &Node) {
    let mut client = Wire::open(node);
    for queue in ["auto", "limited"] {
        client.call(consume(queue, queue));
        assert_eq!(client.delivery().text(), "kept");
    }
    client.close();
    eventually("the queue is deleted", || !node.ctl_ok(&["list_queues", "name"]).contains("auto"));
}

#[test]
fn a_graceful_restart_of_a_single_node_removes_no_message_of_a_consumer() {
    let mut node = Node::start();
    let mut client = hold_messages(&node);
    node.terminate();
    client.connection_close();
    drop(client);
    assert!(node.wait().success());
    node.restart();
    assert_messages_return(&node);
}

#[test]
fn a_graceful_restart_keeps_the_auto_delete_source_of_a_shovel() {
    let mut node = Node::start();
    let mut client = Wire::open(&node);
    client.call(queue_declare("auto").with(|m| (m.durable, m.auto_delete) = (true, true)));
    client.publish("", "auto", "kept").has_ready("auto", 1);
    client.close();
    node.ctl_ok(&["pause_queue", "auto"]);
    let shovel = r#"{"src-uri": "amqp://", "src-queue": "auto", "dest-uri": "amqp://", "dest-queue": "out"}"#;
    node.ctl_ok(&["set_parameter", "shovel", "mover", shovel]);
    eventually("the shovel consumes", || node.ctl_ok(&["list_queues", "name", "consumers"]).contains("auto\t1"));
    node.terminate();
    assert!(node.wait().success());
    node.restart();
    Wire::open(&node).has_ready("auto", 1);
}

#[test]
fn the_consumers_of_a_drained_node_get_their_messages_on_another_node() {
    let cluster = Cluster::start();
    cluster.is_whole();
    let mut client = hold_messages(cluster.node(0));
    client.call(queue_declare("empty").with(|m| (m.durable, m.auto_delete) = (true, true)));
    client.call(consume("empty", "empty"));
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.node(0).ctl_ok(&["drain"]));
        client.connection_close();
        drop(client);
        // The queue with a message outlasts the timeout that deletes an empty one.
        eventually("the queue is deleted", || !cluster.node(1).ctl_ok(&["list_queues", "name"]).contains("empty"));
        assert_messages_return(cluster.node(1));
    });
}

#[test]
fn drain_returns_after_the_leader_has_ended_the_consumers() {
    // The long election timeout keeps the delayed inter-node connection open.
    let (cluster, links) = Cluster::start_with_proxies("cluster.election_timeout = 10000\n", |_| {});
    cluster.is_whole();
    let mut observer = Wire::open(cluster.node(0));
    observer.call(queue_declare("auto").with(|m| (m.durable, m.auto_delete) = (true, true)));
    eventually("node 0 leads the queue", || {
        cluster.node(0).ctl(&["transfer_leadership", "auto", "a"]).status.success()
    });
    let mut client = Wire::open(cluster.node(2));
    client.call(consume("auto", "auto"));
    client.publish("", "auto", "kept").delivery();
    links.delay((2, 0), Duration::from_millis(400));
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.node(2).ctl_ok(&["drain"]));
        client.connection_close();
        drop(client);
    });
    assert_eq!(observer.call(queue_declare("auto").with(|m| m.passive = true)).consumer_count, 0);
    cluster.node(2).ctl_ok(&["revive"]);
    observer.has_ready("auto", 1);
}

#[test]
fn a_drained_node_transfers_leadership_to_nodes_whose_disks_were_slow() {
    let Some(faults) = DiskFaults::new() else { return };
    let cluster = Cluster::start_as("", |number, setup| {
        if number > 0 {
            faults.attach(setup);
        }
    });
    cluster.is_whole();
    faults.delay_syncs(1000);
    Wire::open(cluster.node(0)).call(queue_declare("q").with(|m| m.durable = true));
    for number in [1, 2] {
        eventually("the disk counts as slow", || cluster.node(number).log().contains("disk is slow"));
    }
    faults.delay_syncs(0);
    cluster.is_whole();
    cluster.node(0).ctl_ok(&["drain"]);
    assert!(leads_nothing(cluster.node(0), "a"), "{}", cluster.status(0));
}

#[test]
fn a_bulk_close_on_any_node_is_no_failed_delivery() {
    let cluster = Cluster::start();
    cluster.is_whole();
    let commands: [&[&str]; 3] = [
        &["close_all_connections", "test"],
        &["close_all_connections", "--limit", "10", "test"],
        &["close_all_user_connections", "guest", "test"],
    ];
    // At least two of the nodes do not lead the queues.
    for number in 0..3 {
        for command in commands {
            let mut client = hold_messages(cluster.node(number));
            cluster.node(0).ctl_ok(command);
            client.connection_close();
            drop(client);
            let mut observer = Wire::open(cluster.node(number));
            observer.has_ready("limited", 1);
            observer.call(queue_purge("limited"));
            observer.close();
            for node in [0, 1, 2].map(|other| cluster.node(other)) {
                eventually("the queue is deleted", || !node.ctl_ok(&["list_queues", "name"]).contains("auto"));
            }
        }
    }
}

#[test]
fn each_node_knows_the_replicas_of_a_queue() {
    let cluster = Cluster::start();
    Wire::open(cluster.node(0)).call(queue_declare("q").with(|m| m.durable = true));
    for number in 0..3 {
        // The command omits a node that responds late, and lists no leader during an election.
        eventually("three replicas and one leader are listed", || {
            let (code, said) =
                tool(cluster.node(number), "rabbitmq-queues", &["-q", "quorum_status", "q", "--formatter", "csv"]);
            assert_eq!(code, 0, "{said}");
            let states: Vec<&str> = said.lines().skip(1).filter_map(|line| line.split(',').nth(1)).collect();
            states.len() == 3 && states.iter().filter(|state| **state == "\"leader\"").count() == 1
        });
    }
    let (code, said) = tool(cluster.node(1), "rabbitmq-queues", &["quorum_status", "none"]);
    assert!(code == 65 && said.contains("not_found"), "{said}");
    let members = cluster.node(2).ctl_ok(&["list_queues", "name", "members", "online"]);
    assert!(members.contains("q\t[a, b, c]\t[a, b, c]"), "{members}");
    for (words, code) in [
        (&["rebalance", "all"][..], 0),
        // Each node has each queue already, and cannot be without.
        (&["grow", "c", "all"], 0),
        (&["add_member", "q", "b"], 0),
        (&["grow", "d", "all"], 64),
        (&["shrink", "c"], 69),
        (&["delete_member", "q", "b"], 69),
    ] {
        let (found, said) = tool(cluster.node(1), "rabbitmq-queues", words);
        assert_eq!(found, code, "{words:?}: {said}");
    }
}

#[test]
fn checks_say_what_rabbitmqs_say() {
    let mut cluster = Cluster::start();
    let node = cluster.node(0);
    Wire::open(node).call(queue_declare("q").with(|m| m.durable = true));
    eventually("it has everything", || node.ctl_ok(&["cluster_status"]).matches("has all data").count() == 3);
    for (words, said) in [
        (&["check_protocol_listener", "amqp"][..], "A listener for protocol amqp is running on node"),
        (&["check_for_quorum_queues_without_an_elected_leader", ".*"], "reported all quorum queue leaders as healthy"),
        (&["check_if_new_quorum_queue_replicas_have_finished_initial_sync"], "no replicas that are still performing"),
        (&["check_if_metadata_store_is_initialized"], "has completed its initialization"),
        (&["check_if_metadata_store_is_initialized_with_data"], "has completed its initialization and has data"),
        (&["node_health_check"], "Health check passed"),
        (&["await_online_nodes", "3"], "Will wait for at least 3 nodes"),
    ] {
        let (code, found) = tool(node, "rabbitmq-diagnostics", words);
        assert!(code == 0 && found.contains(said), "{words:?}: {code} {found}");
    }
    // The command omits a node that responds late, and lists no leader during an election.
    eventually("the metadata leader is listed", || {
        let (code, found) = tool(node, "rabbitmq-diagnostics", &["metadata_store_status"]);
        assert_eq!(code, 0, "{found}");
        found.contains("leader")
    });
    for (words, code, said) in [
        (&["check_protocol_listener", "mqtt"][..], 69, "Found listeners for the following protocols: amqp"),
        (&["await_online_nodes", "4", "-t", "0.1"], 70, "timed out while waiting. Not enough nodes joined"),
    ] {
        let (found, text) = tool(node, "rabbitmq-diagnostics", words);
        assert!(found == code && text.contains(said), "{words:?}: {found} {text}");
    }
    node.ctl_ok(&["suspend_listeners"]);
    eventually("nobody is let in", || TcpStream::connect(node.addr()).is_err());
    assert_eq!(tool(node, "rabbitmq-diagnostics", &["check_protocol_listener", "amqp"]).0, 0);
    assert_eq!(tool(node, "rabbitmq-diagnostics", &["check_readiness"]).0, 69);
    node.ctl_ok(&["resume_listeners"]);
    eventually("clients are served again", || TcpStream::connect(node.addr()).is_ok());
    node.ctl_ok(&["set_cluster_name", "burrow"]);
    eventually("all nodes have one name", || {
        (0..3).all(|number| cluster.node(number).ctl_ok(&["cluster_status"]).contains("Cluster name: burrow\n"))
    });

    cluster.kill(1);
    cluster.kill(2);
    let leaderless = ["check_for_quorum_queues_without_an_elected_leader", "^q$"];
    eventually("nobody leads", || {
        let (code, said) = tool(cluster.node(0), "rabbitmq-diagnostics", &leaderless);
        code == 69 && said.contains("queue 'q' in vhost '/' does not have an elected leader")
    });
    cluster.node(0).ctl_ok(&["node_health_check"]);
}

#[test]
fn a_node_that_does_not_answer_is_named_in_a_listing() {
    let cluster = Cluster::start();
    let clients: Vec<Wire> = (0..3).map(|number| Wire::open(cluster.node(number))).collect();
    let listed = cluster.node(2).freeze_while(|| cluster.node(0).ctl(&["list_connections", "node"]));
    let lines = String::from_utf8(listed.stdout).expect("text");
    assert_eq!(lines.lines().skip(2).count(), 2, "{lines}");
    let said = String::from_utf8(listed.stderr).expect("text");
    assert_eq!(said, "Node c did not respond, so the output is incomplete\n");
    drop(clients);
}

#[test]
fn connections_of_all_nodes_are_listed_and_closed_from_any() {
    let cluster = Cluster::start();
    let mut clients: Vec<Wire> = (0..3).map(|number| Wire::open(cluster.node(number))).collect();
    clients[0].call(queue_declare("q").with(|m| m.durable = true));
    clients.iter_mut().enumerate().for_each(|(number, client)| _ = client.call(consume("q", &number.to_string())));
    let lines = |words: &[&str]| cluster.node(1).ctl_ok(words).lines().skip(1).map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(lines(&["list_channels", "number"]).len(), 3);
    let mut tags = lines(&["list_consumers", "consumer_tag"]);
    tags.sort();
    assert_eq!(tags, ["0", "1", "2"]);
    let connections = lines(&["list_connections", "node", "pid"]);
    let of_last = connections.iter().find_map(|line| line.strip_prefix("c@")?.split_once('\t'));
    let (_, pid) = of_last.unwrap_or_else(|| panic!("no connection of c: {connections:?}"));
    cluster.node(1).ctl_ok(&["close_connection", pid, "enough"]);
    assert_eq!(clients[2].connection_close().reply_text.as_str(), "CONNECTION_FORCED - enough");
    assert_eq!(cluster.node(1).ctl_ok(&["close_all_connections", "over"]), "");
    for client in &mut clients[..2] {
        assert_eq!(client.connection_close().reply_text.as_str(), "CONNECTION_FORCED - over");
    }
}

#[test]
fn a_member_that_is_down_counts_towards_the_target_cluster_size() {
    let mut cluster = Cluster::start();
    cluster.kill(2);
    let node = cluster.node(0);
    eventually("the member is down", || node.ctl_ok(&["eval", "rabbit_nodes:running_count()."]) == "2\n");
    assert_eq!(node.ctl_ok(&["eval", "rabbit_nodes:reached_target_cluster_size()."]), "true\n");
    node.ctl_ok(&["has_reached_target_cluster_size"]);
}

#[test]
fn the_quorum_critical_check_lists_queues_as_objects() {
    let mut cluster = Cluster::start_with(WITH_API);
    let mut client = Wire::open(cluster.node(0));
    client.call(queue_declare("classic").with(|m| m.durable = true));
    client.call(queue_declare("quorum").with(|m| {
        m.durable = true;
        m.arguments.insert("x-queue-type".into(), amq_protocol::types::AMQPValue::LongString("quorum".into()));
    }));
    cluster.kill(2);
    let check = || cluster.node(0).ctl(&["check_if_node_is_quorum_critical", "--formatter", "json"]);
    let expected = serde_json::json!([
        ["rabbitmq_metadata", "(not applicable)", "process"],
        ["quorum", "/", "rabbit_quorum_queue"],
        ["classic", "/", "rabbit_classic_queue"],
    ]);
    eventually("the check lists the queues", || {
        let report: serde_json::Value = serde_json::from_slice(&check().stderr).unwrap_or_default();
        let queues = report["queues"].as_array().into_iter().flatten();
        let fields = queues.map(|queue| serde_json::json!([queue["name"], queue["virtual_host"], queue["type"]]));
        let response = Http::of(cluster.node(0)).ask("GET", "/api/health/checks/node-is-quorum-critical", "");
        fields.collect::<serde_json::Value>() == expected && response.json()["queues"] == report["queues"]
    });
}

#[test]
fn health_checks_name_only_the_queues_that_the_user_can_see() {
    let mut cluster = Cluster::start_with(WITH_API);
    Wire::open(cluster.node(0)).call(queue_declare("payroll").with(|m| m.durable = true));
    for tag in ["management", "monitoring"] {
        let user = serde_json::json!({"password": "secret", "tags": tag});
        Http::of(cluster.node(0)).done("PUT", &format!("/api/users/{tag}"), &user.to_string());
    }
    for (stopped, check) in [(2, "node-is-quorum-critical"), (1, "quorum-queues-without-elected-leaders/all-vhosts")] {
        cluster.kill(stopped);
        let ask = |login| Http::of(cluster.node(0)).by(login).ask("GET", &format!("/api/health/checks/{check}"), "");
        eventually("the check names the queue", || ask("monitoring:secret").body.contains("payroll"));
        let response = ask("management:secret");
        assert_eq!((response.status, &response.json()["status"]), (503, &"failed".into()), "{check}");
        assert!(!response.body.contains("payroll"), "{check}: {}", response.body);
    }
}

#[test]
fn a_plugin_command_for_another_node_does_not_change_the_local_file() {
    let mut cluster = Cluster::start();
    let node = cluster.node(0);
    let file = node.data_dir().join("enabled_plugins");
    let enabled = || std::fs::read_to_string(&file).expect("the file exists");
    assert_eq!(tool(node, "rabbitmq-plugins", &["-n", "a", "enable", "rabbitmq_shovel"]).0, 0);
    for command in [["enable", "rabbitmq_federation"], ["disable", "rabbitmq_shovel"], ["set", "rabbitmq_federation"]] {
        for name in ["b", "rabbit@unknown.invalid"] {
            let (code, output) = tool(node, "rabbitmq-plugins", &["-n", name, command[0], command[1]]);
            assert!(code == 69 && output.contains("was not executed"), "{name} {command:?}: {output}");
        }
    }
    assert_eq!(enabled(), "[rabbitmq_shovel].\n");

    let (link, data_dir) = (cluster.node(1).directory().join("rabbitmq-plugins"), node.data_dir());
    symlink(binary(), &link).expect("a link to the binary");
    cluster.stop(0);
    let disable = |options: &[&str]| {
        let mut command = std::process::Command::new(&link);
        command.arg("--data-dir").arg(&data_dir).args(options).args(["disable", "rabbitmq_shovel"]);
        command.output().expect("the command runs").status.code()
    };
    assert_eq!(disable(&["-n", "rabbit@unknown.invalid"]), Some(69));
    assert_eq!(enabled(), "[rabbitmq_shovel].\n");
    assert_eq!(disable(&["-n", "a", "--offline"]), Some(0));
    assert_eq!(enabled(), "[].\n");
}

#[test]
fn eval_reaches_the_alarms_and_statistics_of_other_nodes() {
    let cluster = Cluster::start();
    cluster.node(1).ctl_ok(&["set_disk_free_limit", "100000GB"]);
    let eval = |number: usize, expression: &str| cluster.node(number).ctl_ok(&["eval", expression]);
    let alarms = format!("[{{{{resource_limit,disk,{}}},[]}}]\n", eval(1, "node().").trim());
    eventually("the other node's alarm is listed", || eval(0, "rabbit_alarm:get_alarms().") == alarms);
    assert_eq!(eval(0, "rabbit_alarm:get_local_alarms()."), "[]\n");
    assert_eq!(eval(0, "rabbit_mgmt_storage:reset_all()."), "ok\n");
}
