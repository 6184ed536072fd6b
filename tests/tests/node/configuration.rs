//! What people bring from RabbitMQ: configuration, environment, and files beside them. Who gets in is who was meant to, or the node says why it does not start.

use std::os::unix::net::UnixDatagram;

use amq_protocol::protocol::{AMQPClass, connection};
use warrenmq_tests::bytes::{Options, start_ok};
use warrenmq_tests::methods::queue_declare;
use warrenmq_tests::wire::{PROTOCOL_HEADER, Payload};
use warrenmq_tests::{Node, PATIENCE, Setup, Wire, With};

fn with_environment(setup: Setup, variables: &[(&str, &str)]) -> Setup {
    let environment = variables.iter().map(|(name, value)| (name.into(), value.into())).collect();
    Setup { environment, ..setup }
}

/// Whether somebody logs in with this mechanism. `response` is what it sends.
fn logs_in(node: &Node, mechanism: &str, response: &str) -> bool {
    let mut c = Wire::greeted(node);
    let options = Options { capabilities: &["authentication_failure_close"], ..Options::default() };
    c.send_on(
        0,
        start_ok(&options).with(|m| {
            m.mechanism = mechanism.into();
            m.response = response.into();
        }),
    );
    matches!(c.frame_or_end(), Some((_, Payload::Method(AMQPClass::Connection(connection::AMQPMethod::Tune(_))))))
}

#[test]
fn logins_that_others_should_check_keep_the_node_from_starting() {
    for line in ["auth_mechanisms.1 = EXTERNAL", "auth_backends.1 = amqp", "default_user = $(NOBODY_SET_THIS)"] {
        let refusal = Node::try_start(Setup::config(&format!("# site\n{line}\n"))).err().expect(line);
        let reason = refusal.reason();
        assert!(reason.contains(&format!("warrenmq.conf:2: {line}: ")), "{reason}");
    }
}

#[test]
fn only_mechanisms_that_are_named_let_anybody_in() {
    let node = Node::start_with(
        "auth_mechanisms.1 = PLAIN\nauth_mechanisms.2 = ANONYMOUS\nanonymous_login_user = visitor\nanonymous_login_pass = v1\n",
    );
    let mut c = Wire::connect(node.addr());
    c.send_bytes(PROTOCOL_HEADER);
    assert_eq!(c.expect_on::<connection::Start>(0).mechanisms.to_string(), "PLAIN ANONYMOUS");
    assert!(logs_in(&node, "PLAIN", "\0guest\0guest"));
    assert!(!logs_in(&node, "AMQPLAIN", "\x05LOGINS\0\0\0\x05guest\x08PASSWORDS\0\0\0\x05guest"));
    assert!(!logs_in(&node, "ANONYMOUS", ""), "there is no visitor yet");
    node.ctl_ok(&["add_user", "visitor", "v1"]);
    assert!(logs_in(&node, "ANONYMOUS", "guest"));
}

#[test]
fn passwords_are_as_good_as_the_operator_wants() {
    let node = Node::start_with(
        "default_pass = long enough\npassword_hashing_module = rabbit_password_hashing_sha512\ncredential_validator.min_length = 8\n\
         credential_validator.validation_backend = rabbit_credential_validator_min_password_length\n",
    );
    let (_, text) = node.ctl_fails(&["add_user", "u", "short"]);
    assert!(text.contains("minimum required password length is 8"), "{text}");
    node.ctl_ok(&["add_user", "u", "not so short"]);
    node.ctl_ok(&["authenticate_user", "u", "not so short"]);
    let exported = node.ctl_ok(&["export_definitions", "-"]);
    assert_eq!(exported.matches("rabbit_password_hashing_sha512").count(), 2, "{exported}");
}

#[test]
fn first_user_has_the_password_of_the_secret_file() {
    let directory = tempfile::tempdir().expect("a directory");
    let secret = directory.path().join("secret");
    std::fs::write(&secret, "T0p-s3cret\n").expect("written");
    let secret = secret.to_str().expect("text");
    let variables = [("RABBITMQ_DEFAULT_USER", "admin"), ("RABBITMQ_DEFAULT_PASS_FILE", secret)];
    let node = Node::start_as(with_environment(Setup::default(), &variables));
    node.ctl_ok(&["authenticate_user", "admin", "T0p-s3cret"]);
    assert_eq!(node.ctl_fails(&["authenticate_user", "admin", "guest"]).0, 65);
}

#[test]
fn what_is_not_taken_over_has_a_line_in_the_log() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = |name: &str, content: &str| {
        let path = directory.path().join(name);
        std::fs::write(&path, content).expect("written");
        path.to_str().expect("text").to_owned()
    };
    let plugins = file("enabled_plugins", "[rabbitmq_management,rabbitmq_top].\n");
    let advanced = file("advanced.config", "[{rabbit, [{heartbeat, 33}]},\n {rabbitmq_top, [{interval, 5}]}].\n");
    let variables = [
        ("RABBITMQ_ENABLED_PLUGINS_FILE", plugins.as_str()),
        ("RABBITMQ_ADVANCED_CONFIG_FILE", advanced.as_str()),
        ("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "-rabbit channel_max 7 +P 1048576"),
        ("RABBITMQ_MOTD_FILE", "/etc/motd"),
    ];
    let log = directory.path().join("not/there/yet/node.log");
    let config = format!("log.file = {}\ntracing.username = guest\nhartbeat = 9\n", log.display());
    let node = Node::start_as(with_environment(Setup::config(&config), &variables));
    let mut c = Wire::greeted(&node);
    c.send_on(0, start_ok(&Options::default()));
    let tune: connection::Tune = c.expect_on(0);
    assert_eq!((tune.heartbeat, tune.channel_max), (33, 7));
    let log = std::fs::read_to_string(log).expect("the folder was made");
    for line in [
        "warrenmq.conf:2: tracing.username has no effect",
        "warrenmq.conf:3: unknown key hartbeat. Did you mean heartbeat?",
        "advanced.config:2: rabbitmq_top has no effect",
        "enabled_plugins: unsupported plugins are ignored: rabbitmq_top",
        "RABBITMQ_MOTD_FILE: has no effect",
        "+P has no effect",
    ] {
        assert!(log.contains(line), "{line} is in\n{log}");
    }
}

/// The policy of OpenStack's guides and many cookbooks.
#[test]
fn policy_for_all_but_reserved_names_counts() {
    let node = Node::start();
    node.ctl_ok(&["set_policy", "short", r"^(?!amq\.).*", r#"{"max-length":1}"#, "--apply-to", "queues"]);
    let mut c = Wire::open(&node);
    let reserved = c.call(queue_declare("")).queue;
    c.call(queue_declare("mine"));
    for queue in ["mine", reserved.as_str()] {
        c.publish("", queue, "1").publish("", queue, "2");
    }
    c.has_ready(reserved.as_str(), 2);
    c.has_ready("mine", 1);
    node.ctl_ok(&["set_policy", "all", "", r#"{"max-length":1}"#, "--priority", "1"]);
    c.publish("", reserved.as_str(), "3");
    c.has_ready(reserved.as_str(), 1);
}

#[test]
fn the_service_manager_hears_when_clients_are_served() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("notify");
    let manager = UnixDatagram::bind(&path).expect("a socket");
    manager.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    let _node = Node::start_as(with_environment(Setup::default(), &[("NOTIFY_SOCKET", path.to_str().expect("text"))]));
    let mut said = [0; 64];
    let length = manager.recv(&mut said).expect("it says something");
    assert_eq!(&said[..length], b"READY=1\n");
}

#[test]
fn a_single_pod_needs_no_secret() {
    let config = "cluster_formation.peer_discovery_backend = k8s\ncluster_formation.target_cluster_size_hint = 1\n";
    let variables = [("RABBITMQ_NODENAME", "rabbit@server-0.nodes.mq"), ("RABBITMQ_ERLANG_COOKIE", "short")];
    let node = Node::start_as(with_environment(Setup::config(config), &variables));
    Wire::open(&node).call(queue_declare("q"));
    assert!(node.log().contains("clustering is disabled"));
}

#[test]
fn the_http_check_and_the_cli_agree_on_the_target_cluster_size() {
    let config = |size: usize| {
        format!(
            "{}cluster_formation.peer_discovery_backend = k8s\ncluster_formation.k8s.seed_node = rabbit@localhost\n\
             cluster_formation.target_cluster_size_hint = {size}\ncluster.listen = {}\n",
            warrenmq_tests::http::WITH_API,
            warrenmq_tests::cluster::free_address()
        )
    };
    let results = |node: &Node| {
        let response = warrenmq_tests::Http::of(node).ask("GET", "/api/health/checks/reached-target-cluster-size", "");
        (response.status, node.ctl(&["has_reached_target_cluster_size"]).status.success())
    };
    let variables = [("RABBITMQ_NODENAME", "rabbit@localhost"), ("RABBITMQ_ERLANG_COOKIE", "SWQOKODSQALRPCLNMEQG")];
    let environment = variables.map(|(name, value)| (name.into(), value.into())).into();
    let mut node = Node::start_as(Setup { environment, ..Setup::config(&config(1)) });
    assert_eq!(results(&node), (200, true));
    assert!(node.restart_as(Setup { config: Some(config(3)), ..node.setup().clone() }).is_ok());
    assert_eq!(results(&node), (503, false));
}

#[test]
fn a_node_with_data_ignores_a_faulty_config_argument_only_until_it_has_applied_one() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("extra.config");
    let argument = format!("-config {}", file.display());
    let mut node = Node::start();
    let setup = with_environment(node.setup().clone(), &[("RABBITMQ_SERVER_START_ARGS", &argument)]);
    for (setting, warning) in [
        ("{auth_mechanisms, ['EXTERNAL']}".to_owned(), "could not start with its settings"),
        ("{heartbeat, often}".to_owned(), "heartbeat = often"),
        (format!("{{load_definitions, {:?}}}", directory.path().join("absent")), "its settings: load_definitions"),
        (format!("{{data_dir, {:?}}}", directory.path().join("data")), "data_dir has no effect"),
    ] {
        std::fs::write(&file, format!("[{{rabbit, [{setting}]}}].")).expect("written");
        assert!(node.restart_as(setup.clone()).is_ok());
        assert!(node.log().contains(warning), "{}", node.log());
    }
    std::fs::write(&file, "[{rabbit, [{auth_mechanisms, ['EXTERNAL']}]}].").expect("written");
    let refusal = node.restart_as(setup).expect_err("the node has applied the file before");
    assert!(refusal.reason().contains("EXTERNAL"), "{refusal:?}");
}

#[test]
fn a_new_node_with_an_error_in_the_file_of_a_config_argument_fails_on_every_start() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (file, definitions) = (directory.path().join("extra.config"), directory.path().join("absent.json"));
    std::fs::write(&file, format!("[{{rabbit, [{{load_definitions, {definitions:?}}}]}}].")).expect("written");
    let argument = format!("-config {}", file.display());
    let setup =
        with_environment(Setup::on(&directory.path().join("data")), &[("RABBITMQ_SERVER_START_ARGS", &argument)]);
    for _ in 0..2 {
        let Err(refusal) = Node::try_start(setup.clone()) else { panic!("the node has started") };
        assert!(refusal.reason().contains("absent.json"), "{refusal:?}");
    }
}

#[test]
fn a_list_in_the_main_file_replaces_that_of_a_config_argument() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("extra.config");
    let argument = format!("-config {}", file.display());
    let variables = [("RABBITMQ_SERVER_START_ARGS", &*argument), ("RABBITMQ_ENABLED_PLUGINS", "rabbitmq_mqtt")];
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = occupied.local_addr().expect("it is bound").port();
    for list in [format!(r#"[{{"127.0.0.1", {port}}}]"#), "[]".to_owned()] {
        std::fs::write(&file, format!("[{{rabbitmq_mqtt, [{{tcp_listeners, {list}}}]}}].")).expect("written");
        let setup = Setup::config("mqtt.listeners.tcp.default = 127.0.0.1:0\n");
        let listeners = Node::start_as(with_environment(setup, &variables)).ctl_ok(&["listeners"]);
        assert_eq!(listeners.matches("protocol: mqtt").count(), 1, "{listeners}");
    }
}

#[test]
fn the_log_and_a_reload_name_the_file_of_a_config_argument() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("extra.config");
    std::fs::write(&file, "[{rabbit, [{heartbeat, 7}]}].").expect("written");
    let argument = format!("-config {}", file.display());
    let node = Node::start_as(with_environment(Setup::config(""), &[("RABBITMQ_SERVER_START_ARGS", &argument)]));
    let line = format!("loaded configuration from {}", file.display());
    warrenmq_tests::eventually("the log names the file", || node.log().contains(&line));
    std::fs::write(&file, "[{rabbit, [{heartbeat, 8}]}].").expect("written");
    let report = node.ctl_ok(&["reload_config"]);
    assert!(report.contains(&format!("Restart required: {}", file.display())), "{report}");
}
