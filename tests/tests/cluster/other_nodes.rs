//! `warrenmq ctl -n NODE`: a command does what it says to the node that is named, or nothing.

use std::net::TcpStream;
use std::process::{Command, Stdio};

use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::queue_declare;
use warrenmq_tests::{Node, Setup, Wire, With, eventually, node};

/// Commands that ask no node.
const WITHOUT_NODE: [&str; 17] = [
    "encode",
    "decode",
    "encrypt_conf_value",
    "decrypt_conf_value",
    "list_ciphers",
    "autocomplete",
    "version",
    "hash_password",
    "list_hashes",
    "resolve_hostname",
    "erlang_cookie_sources",
    "tls_versions",
    "cipher_suites",
    "erlang_version",
    "rename_cluster_node",
    "update_cluster_nodes",
    "force_boot",
];

/// What a node says to a command for a node of this name.
fn on(node: &Node, name: &str, words: &[&str]) -> (i32, String) {
    let output = node.ctl(&[&["-q", "-n", name], words].concat());
    let said = [output.stdout, output.stderr].concat();
    (output.status.code().expect("it ends by itself"), String::from_utf8(said).expect("text"))
}

/// The CLI does not see the `--node-name` that the node was started with.
#[test]
fn the_cli_uses_the_name_that_the_node_reports() {
    let node = Node::start_as(Setup { arguments: vec!["--node-name".into(), "one".into()], ..Setup::default() });
    let output = |words| String::from_utf8(node.ctl(words).stdout).expect("text");
    assert!(output(&["status"]).starts_with("Status of node one@"));
    node.ctl_ok(&["stop_app"]);
    assert!(output(&["start_app"]).starts_with("Starting node one@"));
}

/// `purge_queue -n rabbit@staging` emptied the queue of the machine that it was typed on.
#[test]
fn a_command_for_a_node_that_is_not_there_does_nothing_here() {
    let node = Node::start();
    let mut client = Wire::open(&node);
    client.call(queue_declare("q").with(|m| m.durable = true));
    client.publish("", "q", "kept");
    client.has_ready("q", 1);
    let (code, said) = on(&node, "rabbit@staging", &["purge_queue", "q"]);
    assert!(code == 69 && said.contains("unable to perform an operation on node 'rabbit@staging'"), "{code} {said}");
    // All others, with as many arguments as they want.
    let help = node.ctl_ok(&["help"]);
    let lines = help.lines().filter_map(|line| line.strip_prefix("   ")).filter(|line| !line.starts_with('-'));
    let commands = lines.filter_map(|line| line.split_whitespace().next());
    let commands: Vec<&str> = commands.filter(|command| !WITHOUT_NODE.contains(command)).collect();
    assert!(commands.len() > 130, "{commands:?}");
    // A file for those that read one.
    let file = node.directory().join("definitions.json");
    std::fs::write(&file, "{\"vhosts\": [{\"name\": \"v\"}]}").expect("written");
    for command in commands {
        let first =
            if matches!(command, "import_definitions" | "eval_file") { file.to_str().expect("text") } else { "3" };
        let words = [command, first, "1", "{}", "{}"];
        let mut ends = (1..=words.len()).map(|count| on(&node, "rabbit@staging", &words[..count]));
        // Else these are too few or too many, or a password is missing.
        let end = ends.find(|(code, _)| !matches!(code, 64 | 65));
        assert!(end.as_ref().is_some_and(|(code, _)| *code == 69), "{command}: {end:?}");
    }
    assert_eq!(node.ctl_ok(&["-s", "list_vhosts"]), "/\n");
    client.has_ready("q", 1);
    let mut command = Command::new(node::binary());
    command.arg("ctl").arg("--data-dir").arg(node.data_dir()).args(["purge_queue", "q"]).stdin(Stdio::null());
    let output = command.env("RABBITMQ_NODENAME", "rabbit@staging").output().expect("the client runs");
    assert_eq!(output.status.code(), Some(69), "{output:?}");
    client.has_ready("q", 1);
}

#[test]
fn a_node_knows_its_own_names() {
    let node = Node::start();
    let status = node.ctl_ok(&["status"]);
    let name = status.lines().find_map(|line| line.strip_prefix("Node name: ")).expect("it has a name");
    for name in [name, "rabbit", "rabbit@localhost"] {
        assert_eq!(on(&node, name, &["ping"]), (0, "Ping succeeded\n".to_owned()), "{name}");
        assert_eq!(on(&node, name, &["await_startup"]).0, 0, "{name}");
    }
    assert_eq!(on(&node, "rabbit@localhost", &["stop_app"]).0, 0);
    assert_eq!(on(&node, "rabbit@localhost", &["start_app"]).0, 0);
}

#[test]
fn another_node_of_the_cluster_does_what_it_is_told() {
    let mut cluster = Cluster::start();
    let here = cluster.node(0);
    let (code, said) = on(here, "b", &["status"]);
    assert!(code == 0 && said.contains(&format!("OS PID: {}\n", cluster.node(1).pid())), "{said}");
    assert_eq!(on(here, "b", &["await_online_nodes", "3"]).0, 0);
    assert_eq!(on(here, "b", &["suspend_listeners"]).0, 0);
    eventually("b lets nobody in", || TcpStream::connect(cluster.node(1).addr()).is_err());
    assert!(TcpStream::connect(here.addr()).is_ok());
    assert_eq!(on(here, "b", &["resume_listeners"]).0, 0);
    // What is set there counts there, and others say whose alarm it is.
    assert_eq!(on(here, "b", &["set_vm_memory_high_watermark", "absolute", "1MB"]).0, 0);
    let alarms = || String::from_utf8(here.ctl(&["alarms"]).stdout).expect("text");
    eventually("a names the node that is short of memory", || alarms().ends_with("\nMemory alarm on node b\n"));
    assert_eq!(on(here, "b", &["set_vm_memory_high_watermark", "0.9"]).0, 0);
    eventually("nobody is short of memory", || alarms().ends_with("reported no alarms, local or clusterwide\n"));
    // Refusals come back as they are, and listings.
    assert_eq!(on(here, "b", &["set_user_tags", "nobody"]).0, 67);
    assert_eq!(on(here, "c", &["list_vhosts"]), (0, "name\n/\n".to_owned()));

    for (name, words, why) in [
        ("b", &["stop_app"][..], "must be run on the node's own host"),
        ("b", &["reset"], "must be run on the node's own host"),
        ("b", &["shutdown"], "must be run on the node's own host"),
        ("b", &["check_port_connectivity"], "must be run on the node's own host"),
        ("b@elsewhere", &["purge_queue", "q"], "The command was not executed"),
        ("d", &["ping"], "its nodes are a, b, c"),
    ] {
        let (code, said) = on(here, name, words);
        assert!(code == 69 && said.contains(why), "{name} {words:?}: {code} {said}");
    }
    cluster.kill(2);
    eventually("c is missed", || on(cluster.node(0), "c", &["ping"]).0 == 69);
}

#[test]
fn close_all_connections_respects_the_node_and_the_limit() {
    let cluster = Cluster::start();
    let [mut oldest, newest, mut remote] = [0, 0, 1].map(|number| Wire::open(cluster.node(number)));
    cluster.node(1).ctl_ok(&["close_all_connections", "--global", "node"]);
    assert!(remote.connection_close().reply_text.as_str().ends_with("node"));
    cluster.node(0).ctl_ok(&["close_all_connections", "--limit", "1", "--per-connection-delay", "1", "limit"]);
    assert!(oldest.connection_close().reply_text.as_str().ends_with("limit"));
    newest.close();
}

#[test]
fn large_responses_on_a_slow_link_do_not_block_the_requests_of_another_node() {
    use std::io::Write as _;

    const READERS: usize = 12;
    let config = format!("{}cluster.election_timeout = 10000\n", warrenmq_tests::http::WITH_API);
    let (cluster, links) = Cluster::start_with_proxies(&config, |_| ());
    cluster.is_whole();
    warrenmq_tests::workers::fill(cluster.node(0), "q", true, (300, 4000));
    eventually("a leads the queue", || cluster.node(0).ctl(&["transfer_leadership", "q", "a"]).status.success());
    let _client = Wire::open(cluster.node(0));
    let (reading, listing) = (warrenmq_tests::Http::of(cluster.node(2)), warrenmq_tests::Http::of(cluster.node(1)));
    let lists_client = || listing.get("/api/connections").as_array().is_some_and(|all| !all.is_empty());
    eventually("the client is listed", lists_client);

    links.limit_bandwidth(100_000);
    let (sent_before, login) = (links.sent_bytes(), warrenmq_tests::http::base64("guest:guest"));
    let request =
        format!("GET /api/queues/%2F/q/messages?count=300 HTTP/1.1\r\nHost: c\r\nAuthorization: Basic {login}\r\n\r\n");
    let _readers = [(); READERS].map(|()| {
        let mut socket = std::net::TcpStream::connect(reading.address).expect("the API listens");
        socket.write_all(request.as_bytes()).expect("the request is sent");
        socket
    });
    eventually("the responses are being sent", || links.sent_bytes() > sent_before + 500_000);
    assert!(lists_client(), "node a has not responded to node b");
}
