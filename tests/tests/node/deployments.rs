//! Settings and commands that published deployments of RabbitMQ use.

use std::io::Read as _;
use std::net::{Shutdown, TcpStream};

use amq_protocol::protocol::basic;
use warrenmq_tests::cluster::free_address;
use warrenmq_tests::methods::{ack, consume, get, qos, queue_declare};
use warrenmq_tests::workers::fill;
use warrenmq_tests::{Node, Setup, Wire, With, eventually, stomp};

#[test]
fn a_channel_wide_prefetch_limits_the_consumer_of_a_quorum_queue() {
    let node = Node::start_with("default_queue_type = quorum\n");
    fill(&node, "tasks", true, (10, 10));
    let mut worker = Wire::open(&node);
    worker.call(basic::Qos { prefetch_count: 4, global: true });
    worker.call(consume("tasks", "worker"));
    (0..4).for_each(|_| drop(worker.delivery()));
    Wire::open(&node).has_ready("tasks", 6);
    worker.send(ack(1));
    assert_eq!(worker.delivery().method.delivery_tag, 5);
}

#[test]
fn the_default_prefetch_applies_unless_the_channel_sets_one() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let advanced = directory.path().join("advanced.config");
    std::fs::write(&advanced, "[{rabbit, [{default_consumer_prefetch, {false, 25}}]}].").expect("it is writable");
    let environment = vec![("RABBITMQ_ADVANCED_CONFIG_FILE".into(), advanced.into())];
    let node = Node::start_as(Setup { environment, ..Setup::default() });
    fill(&node, "backlog", true, (100, 10));
    let [mut plain, mut limited, mut observer] = [(); 3].map(|()| Wire::open(&node));
    plain.call(consume("backlog", "plain"));
    limited.call(qos(40));
    limited.call(consume("backlog", "limited"));
    observer.has_ready("backlog", 35);
}

#[test]
fn a_log_category_has_its_own_level_and_probes_are_not_logged() {
    let (mut setup, address) = (Setup::config("log.connection.level = error\n"), free_address());
    // Only a node in cluster mode logs every failed handshake.
    let secret = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&secret, "KQWMZNXBCVLAHSGDFJTY").expect("it is writable");
    setup.arguments = ["--cluster-listen", &address.to_string(), "--cluster-secret-file"].map(Into::into).into();
    setup.arguments.push(secret.path().into());
    let node = Node::start_as(setup);
    eventually("the port is open", || TcpStream::connect(address).is_ok());
    let mut probe = TcpStream::connect(address).expect("the port is open");
    probe.shutdown(Shutdown::Write).expect("a TCP socket");
    assert_eq!(probe.read(&mut [0]).expect("the node closes the connection"), 0);
    Wire::open(&node).send(get("missing"));
    eventually("the channel error is logged", || node.log().contains("Channel error"));
    assert!(!node.log().contains("accepting AMQP") && !node.log().contains("handshake failed"), "{}", node.log());

    node.ctl_ok(&["set_log_level", "info"]);
    Wire::open(&node).close();
    eventually("the connection is logged", || node.log().contains("accepting AMQP"));
}

#[test]
fn a_node_list_with_one_name_on_localhost_starts_a_single_node() {
    let node = Node::start_with("cluster_formation.classic_config.nodes.1 = other@localhost\n");
    Wire::open(&node).call(queue_declare("q").with(|m| m.durable = true));
    assert!(node.log().contains("ignored the node list"));
}

#[test]
fn eval_checks_a_password() {
    let node = Node::start();
    node.ctl_ok(&["add_user", "nova", "pa\"ss"]);
    let check = |user: &str, password: &str| {
        let arguments = format!("list_to_binary({user:?}), list_to_binary({password:?})");
        node.ctl_ok(&["eval", &format!("rabbit_access_control:check_user_pass_login({arguments}).")])
    };
    assert!(check("nova", "pa\"ss").starts_with("{ok,"));
    assert!(check("nova", "other").starts_with("{refused,") && check("unknown", "pa\"ss").starts_with("{refused,"));
    let membership = "[rabbit_nodes:is_running(node(), rabbit), rabbit_mnesia:is_clustered()].";
    assert_eq!(node.ctl_ok(&["eval", membership]), "[true,false]\n");
}

#[test]
fn an_empty_stomp_default_user_refuses_clients_without_credentials() {
    let mut setup = Setup::default();
    stomp::enable(&mut setup);
    setup.environment.push(("RABBITMQ_SERVER_START_ARGS".into(), "-rabbitmq_stomp default_user []".into()));
    let node = Node::start_as(setup);
    let log_in = |headers| stomp::Stomp::connect(stomp::address(&node)).send("CONNECT", headers, "").answer().command;
    assert_eq!(["", "login:guest", "login:guest\npasscode:guest"].map(log_in), ["ERROR", "ERROR", "CONNECTED"]);
}

#[test]
fn the_cli_finds_the_service_if_no_configuration_file_names_its_data_directory() {
    let node = Node::start();
    // The mounts exist only in the command's own namespace.
    let run = |command: &str| {
        let script = format!(
            "mount -t tmpfs none /etc && mount -t tmpfs none /var/lib && ln -s \"$1\" /var/lib/warrenmq && \
             mkdir /etc/warrenmq && echo 'heartbeat = 5' > /etc/warrenmq/warrenmq.conf && cd /etc && {command}"
        );
        let program = warrenmq_tests::node::binary().canonicalize().expect("the binary exists");
        let mut unshare = std::process::Command::new("unshare");
        unshare.args(["--mount", "sh", "-c", &script]).arg(program).arg(node.data_dir());
        unshare.output().is_ok_and(|output| output.status.success())
    };
    if !run("test -x \"$0\"") {
        return warrenmq_tests::power::skipped("cannot create a mount namespace: needs root and unshare");
    }
    assert!(run("\"$0\" ctl ping"));
    assert!(!run("WARRENMQ_DATA_DIR=/var/lib/other \"$0\" ctl ping"), "the command is for another node");
}
