//! Configuration keys that change what a running node does, and input files with a byte order mark.

use std::fs;
use std::io::Write as _;
use std::process::{Command, Stdio};

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::AMQPValue;
use serde_json::json;
use warrenmq_tests::http::{Http, WITH_API};
use warrenmq_tests::methods::{publish, queue_declare, table, text};
use warrenmq_tests::node::binary;
use warrenmq_tests::{Node, Setup, Wire, With, eventually, stomp, wire10};

/// Text as PowerShell writes it to a file.
fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn unchanged_definitions_are_imported_once() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("definitions.json");
    let write = |password: &str| {
        fs::write(&file, utf16(&json!({"users": [{"name": "app", "password": password}]}).to_string())).unwrap();
    };
    write("first");
    let mut node =
        Node::start_with(&format!("load_definitions = {}\ndefinitions.skip_if_unchanged = true\n", file.display()));
    node.ctl_ok(&["change_password", "app", "changed"]);
    node.restart();
    node.ctl_ok(&["authenticate_user", "app", "changed"]);
    assert!(!node.ctl_ok(&["export_definitions", "-"]).contains("definitions_hash"));

    write("second");
    node.restart();
    node.ctl_ok(&["authenticate_user", "app", "second"]);
}

#[test]
fn a_node_without_users_logs_a_warning() {
    let empty = tempfile::tempdir().expect("a directory");
    let node = Node::start_with(&format!("load_definitions = {}\n", empty.path().display()));
    eventually("the warning is logged", || node.log().contains("the node has no users"));
}

#[test]
fn a_relaxed_redeclaration_matches_a_quorum_queue() {
    let declare = |kind: &str, durable: bool, max_length: i32| {
        queue_declare("q").with(|m| {
            m.durable = durable;
            m.arguments = table([("x-queue-type", text(kind)), ("x-max-length", AMQPValue::LongInt(max_length))]);
        })
    };
    let node = Node::start_with("quorum_queue.property_equivalence.relaxed_checks_on_redeclaration = true\n");
    let mut client = Wire::open(&node);
    client.call(declare("quorum", true, 5));
    client.call(declare("classic", false, 5));
    let inequivalent = "PRECONDITION_FAILED - inequivalent arg 'x-max-length' for queue 'q' in vhost '/': received '6' \
                        but current is '5'";
    client.send(declare("classic", true, 6)).fails_with(406, inequivalent, (50, 10));
}

#[test]
fn interceptors_add_headers_and_overwrite_only_if_configured() {
    let node = Node::start_with(
        "message_interceptors.incoming.set_header_timestamp.overwrite = false\n\
         message_interceptors.incoming.set_header_routing_node.overwrite = true\n",
    );
    let mut client = Wire::open(&node);
    client.call(queue_declare("q"));
    // The second message has a cached route.
    client.publish("", "q", "plain").publish("", "q", "plain");
    let own = table([("timestamp_in_ms", AMQPValue::LongLongInt(7000)), ("x-routed-by", text("forged"))]);
    client.publish_with(publish("", "q"), BasicProperties::default().with_timestamp(7).with_headers(own), "own");
    client.has_ready("q", 3);
    for is_own in [false, false, true] {
        let properties = client.get("q").expect("a message").properties;
        let (seconds, headers) = (properties.timestamp().unwrap(), properties.headers().clone().unwrap());
        let milliseconds = headers.inner()["timestamp_in_ms"].as_long_long_int().unwrap();
        assert_eq!((milliseconds.unsigned_abs() / 1000, seconds == 7), (seconds, is_own));
        assert!(headers.inner()["x-routed-by"].as_long_string().unwrap().to_string().contains('@'));
    }
}

#[test]
fn the_outgoing_interceptor_adds_the_time_of_delivery() {
    const SENT_TIME: &str = "x-opt-rabbitmq-sent-time";
    let node = stomp::start("message_interceptors.outgoing.timestamp.enabled = true\n");
    let mut client = Wire::open(&node);
    client.call(queue_declare("q").with(|m| m.durable = true));
    let forged = BasicProperties::default().with_headers(table([(SENT_TIME, AMQPValue::LongLongInt(7))]));
    client.publish_with(publish("", "q"), forged, "fetched").publish("", "q", "stomp").has_ready("q", 2);
    let headers = client.get("q").expect("a message").properties.headers().clone().unwrap();
    assert!(headers.inner()[SENT_TIME].as_long_long_int().unwrap() > 7);
    let mut subscriber = stomp::Stomp::open(&node);
    subscriber.send("SUBSCRIBE", "id:1\ndestination:/amq/queue/q", "");
    assert!(subscriber.message().get(SENT_TIME).is_some());

    client.call(queue_declare("ten").with(|m| m.durable = true));
    client.publish("", "ten", "amqp10").has_ready("ten", 1);
    let mut receiver = wire10::Client::begin(&node);
    receiver.attach_receiver("/queues/ten");
    receiver.give_credit();
    assert!(wire10::contains(&receiver.next(0x14), SENT_TIME));
}

#[test]
fn the_log_says_that_mqtt_default_user_refuses_anonymous_clients() {
    let node = Node::start_with("mqtt.default_user = device\n");
    eventually("the warning is logged", || node.log().contains("mqtt.default_user"));
    assert!(node.log().contains("refuse MQTT clients without credentials"), "{}", node.log());
}

/// `/dev` stands for a mounted volume. The node only inspects the path.
#[test]
fn a_new_node_refuses_a_default_data_directory_outside_the_configured_volume() {
    let base = tempfile::tempdir().expect("a directory");
    let check = |config: &str, variable: (&str, &str)| {
        let file = base.path().join("rabbitmq.conf");
        fs::write(&file, config).expect("written");
        let mut command = Command::new(binary());
        command.arg("check-config").current_dir(base.path()).env("RABBITMQ_CONFIG_FILE", file).envs([variable]);
        let output = command.env("RABBITMQ_MNESIA_DIR", base.path()).output().expect("it runs");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        (output.status.success(), text.contains("on another volume"))
    };
    let none = ("RABBITMQ_STREAM_DIR", "");
    let cases = [
        ("raft.data_dir = /dev/quorum\n", none),
        ("stream.data_dir = /dev/stream\n", none),
        ("[{ra, [{wal_data_dir, \"/dev/wal\"}]}].\n", none),
        ("", ("RABBITMQ_QUORUM_DIR", "/dev/quorum")),
        ("", ("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "-mnesia dir '\"/dev/mnesia\"'")),
    ];
    for (config, variable) in cases {
        assert_eq!(check(config, variable), (false, true), "{config}{variable:?}");
    }
    assert_eq!(check("raft.data_dir = quorum\n", none), (true, false), "the same volume");
    assert_eq!(check("[{mnesia, [{dir, \"\"}]}].\n", none), (true, false), "an empty path names no volume");
    assert_eq!(check("raft.data_dir = /dev/quorum\ndata_dir = chosen\n", none), (true, false));

    drop(Node::start_as(Setup::on(&base.path().join("warrenmq"))));
    assert_eq!(check(cases[0].0, none), (true, true), "a node with data only warns");
}

#[test]
fn the_http_api_follows_the_path_prefix_and_reports_cluster_tags() {
    let node = Node::start_with(&format!("{WITH_API}management.path_prefix = /mq\ncluster_tags.region = west\n"));
    let http = Http::of(&node);
    let root = http.ask("GET", "/", "");
    assert_eq!((root.status, root.header("location")), (301, Some("/mq/")));
    assert_eq!(http.get("/mq/api/overview")["cluster_tags"], json!({"region": "west"}));
}

#[test]
fn uploaded_definitions_may_have_a_byte_order_mark_and_a_priority_with_a_fraction() {
    let node = Node::start_with(WITH_API);
    let http = Http::of(&node);
    let policy = json!({"vhost": "/", "name": "p", "pattern": "", "priority": 2.0, "definition": {"max-length": 1}});
    http.done("POST", "/api/definitions", &format!("\u{feff}{}", json!({"policies": [policy]})));
    assert_eq!(http.get("/api/policies/%2F/p")["priority"], 2);
}

#[test]
fn a_byte_order_mark_is_not_part_of_a_password() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("password");
    fs::write(&file, "\u{feff}secret\r\n").unwrap();
    let node = Node::start_as(Setup::config(&format!("default_pass = $(<{})\n", file.display())));
    node.ctl_ok(&["authenticate_user", "guest", "secret"]);

    let mut command = Command::new(binary());
    command.args(["ctl", "--data-dir"]).arg(node.data_dir()).args(["add_user", "app"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("the CLI starts");
    child.stdin.take().unwrap().write_all(&utf16("pässword\r\n")).unwrap();
    assert!(child.wait().unwrap().success());
    node.ctl_ok(&["authenticate_user", "app", "pässword"]);
}

#[test]
fn reverse_dns_lookups_list_a_client_by_its_host_name() {
    let hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
    let mut entries = hosts.lines().map(str::split_whitespace);
    let Some(name) = entries.find_map(|mut words| words.next().filter(|it| *it == "127.0.0.1").and(words.next()))
    else {
        return warrenmq_tests::power::skipped("/etc/hosts has no name for 127.0.0.1");
    };
    let node = Node::start_with("reverse_dns_lookups = true\n");
    let _client = Wire::open(&node);
    eventually("the name is listed", || node.ctl_ok(&["-s", "list_connections", "peer_host"]).trim() == name);
}

#[test]
fn a_node_that_was_reset_starts_only_without_its_marker() {
    let mut node = Node::start_with("prevent_startup_if_node_was_reset = true\n");
    node.restart();
    node.ctl_ok(&["stop_app"]);
    node.ctl_ok(&["reset"]);
    let (_, error) = node.ctl_fails(&["start_app"]);
    assert!(error.contains("database appears empty"), "{error}");
    let refusal = node.restart_as(node.setup().clone()).expect_err("the marker exists");
    assert!(refusal.reason().contains("node_initialized.marker"), "{}", refusal.reason());
    fs::remove_file(node.data_dir().join("node_initialized.marker")).expect("the marker exists");
    node.restart();
    node.ctl_ok(&["authenticate_user", "guest", "guest"]);
}

#[test]
fn definitions_are_downloaded_and_a_failure_prevents_the_start() {
    let server = warrenmq_tests::web_server::WebServer::start(|request| {
        request.contains("/definitions").then(|| json!({"users": [{"name": "app", "password": "p"}]}).to_string())
    });
    let config = |path: &str| {
        format!(
            "definitions.import_backend = https\ndefinitions.https.url = http://u:hidden@{}{path}\n\
             definitions.local.path = /missing.json\n",
            server.address
        )
    };
    let node = Node::start_with(&config("/definitions"));
    node.ctl_ok(&["authenticate_user", "app", "p"]);
    assert!(node.log().contains("definitions.local.path has no effect"), "{}", node.log());
    node.ctl_fails(&["authenticate_user", "guest", "guest"]);
    let Err(refusal) = Node::try_start(Setup::config(&config("/other?key=hidden"))) else { panic!("the node runs") };
    assert!(refusal.reason().contains("status 500") && !refusal.reason().contains("hidden"), "{}", refusal.reason());
}

#[test]
fn authentication_backends_send_the_configured_server_name() {
    for (backend, sni, expected) in
        [("http", "auth.test", "auth.test"), ("http", "none", "localhost"), ("ldap", "auth.test", "auth.test")]
    {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = listener.local_addr().expect("an address").port();
        let server = std::thread::spawn(move || {
            let (mut socket, mut hello) = (listener.accept().expect("a connection").0, vec![0; 16384]);
            let length = std::io::Read::read(&mut socket, &mut hello).expect("a ClientHello");
            String::from_utf8_lossy(&hello[..length]).into_owned()
        });
        let path = |kind| format!("auth_http.{kind}_path = https://localhost:{port}/\n");
        let address = match backend {
            "http" => ["user", "vhost", "resource", "topic"].map(path).concat(),
            _ => format!("auth_ldap.servers.1 = localhost\nauth_ldap.port = {port}\nauth_ldap.use_ssl = true\n"),
        };
        let node = Node::start_with(&format!(
            "auth_backends.1 = {backend}\n{address}auth_{backend}.ssl_options.sni = {sni}\n\
             auth_{backend}.ssl_options.verify = verify_none\n"
        ));
        node.ctl_fails(&["authenticate_user", "app", "p"]);
        eventually("the node has connected", || server.is_finished());
        assert!(server.join().expect("no panic").contains(expected), "{backend} with sni = {sni}");
    }
}

#[test]
fn keys_of_the_http_api_apply() {
    let node = Node::start_with(&format!(
        "{WITH_API}management_agent.disable_metrics_collector = true\nmanagement.enable_queue_totals = true\n\
         management.definitions.require_json_extension = true\nmanagement.tcp.compress = false\n\
         management.tcp.max_connections = 1\n"
    ));
    let http = Http::of(&node);
    let mut idle = std::net::TcpStream::connect(http.address).expect("the API listens");
    http.done("PUT", "/api/queues/%2F/q", "{}");
    idle.set_read_timeout(Some(std::time::Duration::from_secs(20))).expect("a socket");
    assert_eq!(std::io::Read::read(&mut idle, &mut [0]).ok(), Some(0), "the idle connection was replaced");
    let queue = http.get("/api/queues/%2F/q");
    assert!(queue["messages"] == 0 && queue.get("memory").is_none(), "{queue}");
    assert_eq!(http.ask_with("GET", "/api/overview", "accept-encoding: gzip\r\n", "").header("content-encoding"), None);
    for (name, status) in [("a.txt", 400), ("a.JSON", 204)] {
        let form = format!(
            "--b\r\ncontent-disposition: form-data; name=\"file\"; filename=\"{name}\"\r\n\r\n{{}}\r\n--b--\r\n"
        );
        let answer =
            http.ask_with("POST", "/api/definitions", "content-type: multipart/form-data; boundary=b\r\n", &form);
        assert_eq!(answer.status, status, "{answer:?}");
    }
}

#[test]
fn terms_can_contain_character_literals() {
    let formatter = |separator| {
        format!(r#"{{formatter, {{rabbit_logger_text_fmt, #{{time_format => {{rfc3339, {separator}, ""}}}}}}}}"#)
    };
    let (console, file) = (formatter(r"$\s"), formatter("$T"));
    let node = Node::start_with(&format!(
        "[{{rabbit, [{{log, [{{console, [{console}]}}, {{file, [{file}]}}]}}, {{heartbeat, $%}}]}}]."
    ));
    assert_eq!(node.ctl_ok(&["eval", "application:get_env(rabbit, heartbeat)."]), "{ok,37}\n");
}

#[test]
fn server_properties_are_added_and_replaced() {
    has_server_properties("server_properties.region = eu-west\nserver_properties.platform = Linux\n");
    has_server_properties(
        r#"[{rabbit, [{server_properties, [{<<"region">>, longstr, <<"eu-west">>}, {<<"platform">>, "Linux"}]}]}]."#,
    );
}

fn has_server_properties(config: &str) {
    let node = Node::start_with(config);
    let mut socket = std::net::TcpStream::connect(node.addr()).expect("the node listens");
    socket.write_all(warrenmq_tests::wire::PROTOCOL_HEADER).expect("sent");
    let mut header = [0; 7];
    std::io::Read::read_exact(&mut socket, &mut header).expect("a frame header");
    let mut start = vec![0; usize::from(u16::from_be_bytes([header[5], header[6]]))];
    std::io::Read::read_exact(&mut socket, &mut start).expect("connection.start");
    let start = String::from_utf8_lossy(&start);
    assert!(start.contains("eu-west") && start.contains("Linux") && !start.contains("Rust"), "{start}");
}

#[test]
fn matching_queues_are_left_out_of_the_totals() {
    let node =
        Node::start_with(&format!("{WITH_API}management_agent.filter_aggregated_queue_metrics_pattern = ^log\n"));
    let (http, mut client) = (Http::of(&node), Wire::open(&node));
    for queue in ["logs", "orders"] {
        client.call(queue_declare(queue));
        client.publish("", queue, "x").has_ready(queue, 1);
    }
    assert_eq!(http.get("/api/overview")["queue_totals"]["messages"], 1);
    assert_eq!(http.get("/api/vhosts/%2F")["messages"], 1);
}
