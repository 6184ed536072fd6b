//! New nodes that find each other by a registry: the addresses of a name, Consul, etcd. The last two are the real programs, where they are installed.

use std::io::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use warrenmq_tests::cluster::free_address;
use warrenmq_tests::methods::queue_declare;
use warrenmq_tests::network::Network;
use warrenmq_tests::node::Starting;
use warrenmq_tests::power::skipped;
use warrenmq_tests::{Node, Setup, WebServer, Wire, With, eventually, eventually_within};

/// Erlang's cookie, as compose files have it.
const COOKIE: &str = "SWQOKODSQALRPCLNMEQG";

/// A registry on this machine. It ends when dropped.
struct Registry {
    process: Child,
    address: String,
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn port_of(address: &str) -> &str {
    address.rsplit(':').next().expect("a port")
}

impl Registry {
    /// Starts a program with these words, in which `{address}` and `{port}` are where it is asked, `{other}` is another address and each `{free}` another port.
    /// `None`: it is not installed.
    fn start(program: &str, words: &str, directory: &Path) -> Option<Registry> {
        let address = free_address().to_string();
        let words = words.replace("{address}", &address).replace("{port}", port_of(&address));
        let mut words = words.replace("{other}", &free_address().to_string());
        while words.contains("{free}") {
            words = words.replacen("{free}", &free_address().port().to_string(), 1);
        }
        let mut command = Command::new(program);
        command.args(words.split_whitespace()).current_dir(directory).stdin(Stdio::null());
        match command.stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
            Ok(process) => Some(Registry { process, address }),
            Err(error) => {
                skipped(&format!("{program}: {error}"));
                None
            }
        }
    }

    /// Whether a request, of which there is a head and no body, is answered with success.
    fn answers(&self, head: &str) -> bool {
        let Ok(mut socket) = TcpStream::connect(&self.address) else { return false };
        let request = format!("{head} HTTP/1.0\r\nHost: x\r\n\r\n");
        let answer = socket.write_all(request.as_bytes()).and_then(|()| std::io::read_to_string(socket));
        answer.is_ok_and(|answer| answer.split(' ').nth(1) == Some("200") && !answer.ends_with("\"\""))
    }
}

/// How a node of this name is started that finds others by these lines.
fn setup(directory: &Path, name: &str, config: &str) -> Setup {
    let environment = [("RABBITMQ_NODENAME", format!("rabbit@{name}")), ("RABBITMQ_ERLANG_COOKIE", COOKIE.to_owned())];
    Setup {
        data_dir: Some(directory.join(name)),
        environment: environment.map(|(name, value)| (name.into(), value.into())).into(),
        ..Setup::config(config)
    }
}

/// Starts three nodes at the same moment. They have to be one cluster, to which one more comes.
fn are_one_cluster(directory: &Path, setups: [Setup; 3], fourth: Setup) -> Vec<Node> {
    let starting = setups.map(Starting::begin);
    let mut nodes: Vec<Node> = starting.map(|node| node.end().expect("it starts")).into();
    Wire::open(&nodes[0]).call(queue_declare("q").with(|m| m.durable = true));
    nodes.push(Node::start_as(fourth));
    for node in &nodes {
        Wire::open(node).call(queue_declare("q").with(|m| m.passive = true));
    }
    assert!(directory.exists());
    nodes
}

#[test]
fn nodes_that_share_a_name_in_dns_are_a_cluster() {
    let Some(network) = Network::new(4) else { return };
    network.name_hosts(&["one", "two", "three", "four"].map(|name| format!("{name} nodes.mq")));
    let directory = tempfile::tempdir().expect("a directory");
    let config = "cluster_formation.peer_discovery_backend = dns\ncluster_formation.dns.hostname = nodes.mq\n\
                  cluster_formation.target_cluster_size_hint = 3\nloopback_users = none\n";
    let at =
        |number: usize, name: &str| Setup { host: Some(network.host(number)), ..setup(directory.path(), name, config) };
    are_one_cluster(directory.path(), [at(0, "one"), at(1, "two"), at(2, "three")], at(3, "four"));
}

#[test]
fn a_discovered_node_with_the_name_of_a_running_member_creates_no_cluster() {
    let Some(network) = Network::new(3) else { return };
    network.name_hosts(&["new", "one nodes.mq", "two nodes.mq"].map(str::to_owned));
    let (directory, other) = (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let config = "cluster_formation.peer_discovery_backend = dns\ncluster_formation.dns.hostname = nodes.mq\n\
                  cluster_formation.discovery_retry_interval = 100\n";
    let begin = |number: usize, directory: &Path, name: &str| {
        Starting::begin(Setup { host: Some(network.host(number)), ..setup(directory, name, config) })
    };
    let members = [begin(1, directory.path(), "one"), begin(2, directory.path(), "two")];
    let members = members.map(|node| node.end().expect("it starts"));
    members[0].ctl_ok(&["await_online_nodes", "2", "-t", "30"]);
    // The new node is the first in the list, so it would create a cluster.
    network.name_hosts(&["new", "one", "two"].map(|name| format!("{name} nodes.mq")));
    let Err(refusal) = begin(0, other.path(), "two").end() else { panic!("the node has created a second cluster") };
    assert!(refusal.reason().contains("is running under this node"), "{}", refusal.stderr);
}

#[test]
fn a_node_that_joins_a_discovered_node_waits_for_the_size_hint() {
    let Some(network) = Network::new(3) else { return };
    let names = ["one", "two", "three"];
    network.name_hosts(&names.map(|name| format!("{name} nodes.mq")));
    let directory = tempfile::tempdir().expect("a directory");
    let config = "cluster_formation.peer_discovery_backend = dns\ncluster_formation.dns.hostname = nodes.mq\n\
                  cluster_formation.target_cluster_size_hint = 5\ncluster_formation.discovery_retry_limit = 1\n\
                  cluster_formation.discovery_retry_interval = 100\n";
    let begin = |number: usize| {
        Starting::begin(Setup { host: Some(network.host(number)), ..setup(directory.path(), names[number], config) })
    };
    let [first, second] = [0, 1].map(begin);
    eventually("the second node waits", || second.ctl(&["check_running"]).1.contains("3 nodes must join"));
    let _nodes = [first, second, begin(2)].map(|node| node.end().expect("it starts"));
}

#[test]
fn a_standby_that_has_created_the_cluster_does_not_count_towards_the_size_hint() {
    let Some(network) = Network::new(3) else { return };
    let names = ["one", "two", "three"];
    network.name_hosts(&names.map(|name| format!("{name} nodes.mq")));
    let directory = tempfile::tempdir().expect("a directory");
    let log = |number: usize| directory.path().join(format!("{number}.log"));
    let begin = |number: usize| {
        let config = format!(
            "cluster_formation.peer_discovery_backend = dns\ncluster_formation.dns.hostname = nodes.mq\n\
             cluster_formation.target_cluster_size_hint = 3\ncluster_formation.discovery_retry_limit = 1\n\
             cluster_formation.discovery_retry_interval = 100\ncluster.standby = {}\nlog.file = {}\nlog.console = true\n",
            number == 0,
            log(number).display()
        );
        Starting::begin(Setup { host: Some(network.host(number)), ..setup(directory.path(), names[number], &config) })
    };
    let has_logged = |number, text| std::fs::read_to_string(log(number)).is_ok_and(|log| log.contains(text));
    let standby = begin(0);
    eventually("the standby has created the cluster", || has_logged(0, "waiting until 2 nodes"));
    let member = begin(1);
    eventually("the standby has handed over the metadata", || has_logged(1, "is now the metadata leader"));
    // A node can lead the metadata before it has completed its join.
    eventually("the member waits", || member.ctl(&["check_running"]).1.contains("2 nodes must join"));
    for _ in 0..20 {
        let (_, answer) = member.ctl(&["check_running"]);
        assert!(answer.contains("2 nodes must join"), "{answer}");
    }
    let nodes = [standby, member, begin(2)].map(|node| node.end().expect("it starts"));
    let check = nodes[1].ctl(&["has_reached_target_cluster_size"]);
    assert!(!check.status.success(), "two members and a standby are not three nodes: {check:?}");
}

#[test]
fn a_node_that_is_named_by_ip_address_waits_until_dns_lists_the_expected_nodes() {
    let Some(network) = Network::new(2) else { return };
    network.name_hosts(&["nodes.mq".to_owned(), "unlisted".to_owned()]);
    let directory = tempfile::tempdir().expect("a directory");
    let config = "cluster_formation.peer_discovery_backend = dns\ncluster_formation.dns.hostname = nodes.mq\n\
                  cluster_formation.target_cluster_size_hint = 2\ncluster_formation.discovery_retry_limit = 1\n\
                  cluster_formation.discovery_retry_interval = 10\nlog.file = node.log\nlog.file.level = debug\n";
    let pod = |number: usize| {
        let (host, data_dir) = (network.host(number), directory.path().join(number.to_string()));
        let environment = vec![
            ("RABBITMQ_NODENAME".into(), format!("rabbit@{}", host.address).into()),
            ("RABBITMQ_ERLANG_COOKIE".into(), "a-secret-of-more-than-16-bytes".into()),
        ];
        Starting::begin(Setup { host: Some(host), data_dir: Some(data_dir), environment, ..Setup::config(config) })
    };
    let first = pod(0);
    let log = || std::fs::read_to_string(directory.path().join("0/node.log")).unwrap_or_default();
    eventually("the retry limit is exceeded", || log().matches("peer discovery: attempt").count() > 3);

    network.name_hosts(&["nodes.mq".to_owned(), "nodes.mq".to_owned()]);
    let nodes = [first, pod(1)].map(|pod| pod.end().expect("it starts"));
    for node in &nodes {
        node.ctl_ok(&["await_online_nodes", "2", "-t", "30"]);
    }
}

/// A mock of the metadata service and of both AWS APIs. Instance `i-N` has the address `127.0.0.N`. Higher numbers are older.
/// The group has two pages, and `i-9` is in another group.
fn aws_response(request: &str) -> Option<String> {
    let group = |name: &str, ids: &[u8], token: &str| {
        let member = |id| {
            format!(
                "<member><InstanceId>i-{id}</InstanceId><AutoScalingGroupName>{name}</AutoScalingGroupName></member>"
            )
        };
        let (result, members) =
            ("DescribeAutoScalingInstancesResult", ids.iter().map(member).collect::<Vec<_>>().concat());
        format!("<R><{result}><AutoScalingInstances>{members}</AutoScalingInstances>{token}</{result}></R>")
    };
    let instance = |id: u8| {
        let fields = format!("<launchTime>{}</launchTime><privateIpAddress>127.0.0.{id}</privateIpAddress>", 9 - id);
        format!("<item><instancesSet><item><instanceId>i-{id}</instanceId>{fields}</item></instancesSet></item>")
    };
    Some(match request.split_once("/latest/") {
        Some((own, "meta-data/instance-id")) => own.trim_start_matches('/').to_owned(),
        Some((_, "meta-data/iam/security-credentials/role")) => r#"{"AccessKeyId":"a","SecretAccessKey":"b"}"#.into(),
        Some(_) => "role".to_owned(),
        None if request.contains("NextToken=last") => group("other", &[9], ""),
        None if request.contains("NextToken=a%2Fb") => group("mq", &[4], "<NextToken>last</NextToken>"),
        None if request.contains("AutoScaling") => group("mq", &[2, 3], "<NextToken>a/b</NextToken>"),
        None => {
            let selected = (2..=9).filter(|id| request.contains(&format!("=i-{id}&")));
            format!("<R><reservationSet>{}</reservationSet></R>", selected.map(instance).collect::<Vec<_>>().concat())
        }
    })
}

/// The node on instance `i-N`. All three endpoints are those of the mock, so the node contacts nothing else.
fn on_aws(directory: &Path, mock: &WebServer, id: u8, config: &str) -> Setup {
    let config = format!(
        "cluster_formation.peer_discovery_backend = aws\ncluster_formation.aws.use_private_ip = true\n\
         cluster_formation.discovery_retry_interval = 100\n{config}"
    );
    let mut setup = setup(directory, &format!("127.0.0.{id}"), &config);
    for name in ["AWS_ENDPOINT_URL_EC2", "AWS_ENDPOINT_URL_AUTO_SCALING", "AWS_EC2_METADATA_SERVICE_ENDPOINT"] {
        setup.environment.push((name.into(), format!("http://{}/i-{id}", mock.address).into()));
    }
    for name in ["AWS_ACCESS_KEY_ID", "HTTP_PROXY", "HTTPS_PROXY", "PROXY_EXCLUSIONS"] {
        setup.environment.push((name.into(), "".into()));
    }
    setup
}

#[test]
fn the_oldest_instance_of_an_auto_scaling_group_creates_the_cluster() {
    if std::net::TcpListener::bind("127.0.0.2:0").is_err() {
        return skipped("only one loopback address");
    }
    let (directory, mock) = (tempfile::tempdir().expect("a directory"), WebServer::start(aws_response));
    let port = free_address().port();
    let starting = [2, 3, 4].map(|id| {
        let config =
            format!("cluster_formation.aws.use_autoscaling_group = true\ncluster.listen = 127.0.0.{id}:{port}\n");
        Starting::begin(on_aws(directory.path(), &mock, id, &config))
    });
    let nodes = starting.map(|node| node.end().expect("it starts"));
    nodes[0].ctl_ok(&["await_online_nodes", "3", "-t", "30"]);
    assert!(nodes[2].log().contains("found no existing cluster"), "{}", nodes[2].log());
    assert!(!mock.asked().iter().any(|request| request.contains("=i-9")));
}

#[test]
fn a_node_creates_no_cluster_if_aws_lists_no_instance() {
    let (directory, mock) = (tempfile::tempdir().expect("a directory"), WebServer::start(aws_response));
    let config = format!(
        "cluster_formation.aws.instance_tags.role = a b\ncluster_formation.discovery_retry_limit = 1\ncluster.listen = {}\n",
        free_address()
    );
    let Err(refusal) = Node::try_start(on_aws(directory.path(), &mock, 1, &config)) else { panic!("it has started") };
    assert!(refusal.reason().contains("no matching instance"), "{}", refusal.reason());
    assert!(mock.asked().iter().any(|request| request.contains("Filter.2.Name=tag%3Arole&Filter.2.Value.1=a%20b")));
}

/// Runs one discovery attempt by tags, which finds no instance.
fn attempt_by_tags(mock: &WebServer, config: &str, variables: &[(&str, &str)]) {
    let directory = tempfile::tempdir().expect("a directory");
    let config = format!(
        "cluster_formation.aws.instance_tags.role = key\ncluster_formation.discovery_retry_limit = 1\n\
         cluster.listen = {}\n{config}",
        free_address()
    );
    let mut setup = on_aws(directory.path(), mock, 1, &config);
    setup.environment.extend(variables.iter().map(|&(name, value)| (name.into(), value.into())));
    assert!(Node::try_start(setup).is_err(), "it has started");
}

#[test]
fn aws_variables_override_keys() {
    for (variable, tag) in [("role=variable", "variable"), ("malformed", "key"), ("{}", "key")] {
        let mock = WebServer::start(aws_response);
        attempt_by_tags(&mock, "", &[("AWS_EC2_TAGS", variable)]);
        assert!(mock.asked().concat().contains(&format!("Filter.2.Value.1={tag}")), "{:?}", mock.asked());
    }
    let mock = WebServer::start(|request| aws_response(request).filter(|_| request.contains("/latest/")));
    attempt_by_tags(&mock, "cluster_formation.aws.use_autoscaling_group = true\n", &[("AWS_AUTOSCALING", "True")]);
    assert!(mock.asked().concat().contains("DescribeAutoScalingInstances"), "{:?}", mock.asked());
}

#[test]
fn api_requests_use_the_proxy_and_metadata_requests_do_not() {
    let (mock, proxy) = (WebServer::start(aws_response), WebServer::start(|_| None));
    let config = format!("cluster_formation.proxy.http_proxy = {}\n", proxy.address);
    let queries_of = |server: &WebServer| server.asked().concat().matches("DescribeInstances").count();
    // This is not a loopback address, but a direct connection to it reaches the mock.
    let address = format!("0.0.0.0:{}", mock.address.port());
    let url = format!("http://{address}/i-1");
    attempt_by_tags(&mock, &config, &[("AWS_ENDPOINT_URL_EC2", &url), ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &url)]);
    assert!(queries_of(&proxy) > 0 && queries_of(&mock) == 0, "{:?}", proxy.asked());
    assert!(proxy.asked().iter().all(|asked| asked.starts_with(&format!("{url}?"))));

    attempt_by_tags(&mock, &config, &[("AWS_ENDPOINT_URL_EC2", &format!("https://{address}"))]);
    assert_eq!(proxy.asked().last(), Some(&address), "HTTPS uses CONNECT");

    let proxied = proxy.asked().len();
    let excluded = format!("{config}cluster_formation.proxy.proxy_exclusions.1 = 0.0\n");
    attempt_by_tags(&mock, &excluded, &[("AWS_ENDPOINT_URL_EC2", &url)]);
    assert!(queries_of(&mock) > 0);

    attempt_by_tags(&mock, &config, &[]);
    assert_eq!(proxy.asked().len(), proxied, "a loopback address needs no exclusion");
}

/// Nodes on this machine, of which each has an address for the others.
fn on_this_machine(directory: &Path, registry: &str) -> Vec<Node> {
    let one = |name: &str| {
        let config = format!("{registry}cluster.listen = {}\n", free_address());
        setup(directory, name, &config)
    };
    are_one_cluster(directory, [one("one"), one("two"), one("three")], one("four"))
}

#[test]
fn nodes_find_each_other_in_consul_as_long_as_they_run() {
    let directory = tempfile::tempdir().expect("a directory");
    let words = "agent -dev -bind 127.0.0.1 -client 127.0.0.1 -http-port {port} -dns-port -1 -grpc-port -1 -server-port {free} \
                 -serf-lan-port {free} -serf-wan-port -1";
    let Some(consul) = Registry::start("consul", words, directory.path()) else { return };
    eventually("Consul has a leader", || consul.answers("GET /v1/status/leader"));
    let port = port_of(&consul.address);
    let registry = format!(
        "cluster_formation.peer_discovery_backend = consul\ncluster_formation.consul.host = 127.0.0.1\n\
         cluster_formation.consul.port = {port}\ncluster_formation.consul.svc_addr_auto = true\n\
         cluster_formation.consul.svc_addr_use_nodename = true\ncluster_formation.consul.svc_ttl = 10\n"
    );
    let mut nodes = on_this_machine(directory.path(), &registry);
    let is_there = |name: &str| consul.answers(&format!("GET /v1/agent/health/service/id/rabbitmq:{name}"));
    assert!(["one", "two", "three", "four"].into_iter().all(is_there));
    let mut last = nodes.pop().expect("four nodes");
    last.terminate();
    assert!(last.wait().success());
    assert!(!is_there("four") && is_there("one"), "who stops says so");
}

#[test]
fn nodes_find_each_other_in_etcd_and_one_that_is_gone_for_good_is_forgotten() {
    let directory = tempfile::tempdir().expect("a directory");
    let words = "--data-dir etcd --listen-client-urls http://{address} --advertise-client-urls http://{address} \
                 --listen-peer-urls http://{other} --initial-advertise-peer-urls http://{other} --initial-cluster default=http://{other}";
    let Some(etcd) = Registry::start("etcd", words, directory.path()) else { return };
    eventually("etcd is there", || etcd.answers("GET /health"));
    let registry = format!(
        "cluster_formation.peer_discovery_backend = etcd\ncluster_formation.etcd.endpoints.1 = {}\n\
         cluster_formation.node_cleanup.interval = 1\ncluster_formation.node_cleanup.only_log_warning = false\n",
        etcd.address
    );
    let mut nodes = on_this_machine(directory.path(), &registry);
    let mut last = nodes.pop().expect("four nodes");
    last.terminate();
    assert!(last.wait().success());
    eventually("it is no longer in the cluster", || !nodes[0].ctl_ok(&["cluster_status"]).contains("rabbit@four"));
}

#[test]
fn nodes_use_grpc_if_the_etcd_gateway_is_disabled_and_skip_a_failing_member() {
    let directory = tempfile::tempdir().expect("a directory");
    let words = "--data-dir etcd --listen-client-urls http://{address} --advertise-client-urls http://{address} \
                 --listen-peer-urls http://{other} --initial-advertise-peer-urls http://{other} \
                 --initial-cluster default=http://{other} --enable-grpc-gateway=false";
    let Some(etcd) = Registry::start("etcd", words, directory.path()) else { return };
    eventually("etcd is healthy", || etcd.answers("GET /health"));
    let without_quorum = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let failing = without_quorum.local_addr().expect("an address");
    std::thread::spawn(move || {
        for mut socket in without_quorum.incoming().flatten() {
            let _ = std::io::Read::read(&mut socket, &mut [0; 4096]);
            let _ = socket.write_all(b"HTTP/1.1 500 Internal Server Error\r\ncontent-length: 2\r\n\r\n{}");
        }
    });
    let nodes = ["one", "two"].map(|name| {
        let config = format!(
            "cluster_formation.peer_discovery_backend = etcd\ncluster_formation.etcd.endpoints.1 = {failing}\n\
             cluster_formation.etcd.endpoints.2 = {}\ncluster.listen = {}\n",
            etcd.address,
            free_address()
        );
        Node::start_as(setup(directory.path(), name, &config))
    });
    nodes[0].ctl_ok(&["await_online_nodes", "2", "-t", "30"]);
}

/// The setup of a listed node. It waits 10 ms for its peers.
fn listed(directory: &Path, addresses: &[std::net::SocketAddr], number: usize) -> Setup {
    let mut config = format!(
        "cluster_formation.discovery_retry_limit = 1\ncluster_formation.discovery_retry_interval = 10\n\
         cluster.listen = {}\nlog.file = node.log\n",
        addresses[number]
    );
    for (peer, address) in addresses.iter().enumerate() {
        config.push_str(&format!("cluster_formation.classic_config.nodes.{peer} = rabbit@n{peer}={address}\n"));
    }
    setup(directory, &format!("n{number}"), &config)
}

#[test]
fn listed_nodes_that_start_one_at_a_time_form_one_cluster() {
    let directory = tempfile::tempdir().expect("a directory");
    let addresses = [(); 3].map(|()| free_address());
    let first = Node::start_as(listed(directory.path(), &addresses, 2));
    Wire::open(&first).call(queue_declare("q").with(|m| m.durable = true));
    let missing_nodes = || first.ctl_ok(&["problems"]).matches("is not a cluster member").count();
    eventually("both missing nodes are reported", || missing_nodes() == 2);
    for node in [0, 1].map(|number| Node::start_as(listed(directory.path(), &addresses, number))).iter() {
        Wire::open(node).call(queue_declare("q").with(|m| m.passive = true));
        node.ctl_ok(&["await_online_nodes", "3", "-t", "30"]);
        eventually("no node is reported as missing", || missing_nodes() == 0);
    }
}

#[test]
fn a_listed_node_that_ran_alone_after_a_forced_reset_hands_over_its_messages() {
    let directory = tempfile::tempdir().expect("a directory");
    let addresses = [(); 3].map(|()| free_address());
    let listed = |number| {
        let mut setup = listed(directory.path(), &addresses, number);
        setup.config.get_or_insert_default().push_str("cluster.full_restart_timeout = 500\n");
        setup
    };
    let [mut a, mut b, c] = [0, 1, 2].map(|number| Node::start_as(listed(number)));
    eventually("all members have all data", || a.ctl_ok(&["cluster_status"]).matches("has all data").count() == 3);
    a.kill();
    b.kill();
    for command in ["stop_app", "force_reset", "start_app"] {
        c.ctl_ok(&[command]);
    }
    let mut client = Wire::open(&c);
    client.call(queue_declare("q").with(|m| m.durable = true));
    client.call(amq_protocol::protocol::confirm::Select::default());
    client.publish("", "q", "message");
    client.all_confirmed(1..=1);
    let [a, _b] = [0, 1].map(|number| Starting::begin(listed(number))).map(|node| node.end().expect("it starts"));
    eventually("the cluster has the message", || {
        String::from_utf8_lossy(&a.ctl(&["list_queues", "name", "messages"]).stdout).contains("q\t1")
    });
}

#[test]
fn a_provisional_minority_of_two_nodes_hands_over_its_messages_once() {
    let directory = tempfile::tempdir().expect("a directory");
    let addresses = [(); 5].map(|()| free_address());
    let listed = |number| {
        let mut setup = listed(directory.path(), &addresses, number);
        setup.config.get_or_insert_default().push_str("cluster.full_restart_timeout = 500\n");
        setup
    };
    let publish = |node: &Node| {
        let mut client = Wire::open(node);
        client.call(queue_declare("q").with(|m| m.durable = true));
        client.call(amq_protocol::protocol::confirm::Select::default());
        client.publish("", "q", "message");
        client.all_confirmed(1..=1);
    };
    let await_complete = |node: &Node, members: usize| {
        eventually("all members have all data", || {
            String::from_utf8_lossy(&node.ctl(&["cluster_status"]).stdout).matches("has all data").count() == members
        });
    };
    let mut nodes = [0, 1, 2, 3, 4].map(|number| Node::start_as(listed(number)));
    await_complete(&nodes[0], 5);
    publish(&nodes[0]);
    await_complete(&nodes[0], 5);
    nodes.iter_mut().for_each(Node::kill);

    let wiped = [3, 1].map(|number| {
        std::fs::remove_dir_all(nodes[number].data_dir()).expect("the data directory exists");
        Node::start_as(listed(number))
    });
    await_complete(&wiped[0], 2);
    wiped.iter().for_each(publish);

    let returning = [0, 2, 4].map(|number| Starting::begin(listed(number)));
    let returned = returning.map(|node| node.end().expect("it starts"));
    // The two nodes restart five times in all.
    let timeout = std::time::Duration::from_secs(120);
    eventually_within(timeout, "the queue has the messages of both clusters", || {
        returned[0].ctl_ok(&["list_queues", "name", "messages"]).contains("q\t3")
    });
    await_complete(&returned[0], 5);
    for node in &wiped {
        node.ctl_ok(&["await_startup"]);
        Wire::open(node).has_ready("q", 3);
    }
}

#[test]
fn a_listed_node_that_ran_alone_hands_over_to_the_cluster_that_its_peers_formed_meanwhile() {
    for is_running in [false, true] {
        let directory = tempfile::tempdir().expect("a directory");
        let addresses = [(); 3].map(|()| free_address());
        let publish = |node: &Node| {
            let mut client = Wire::open(node);
            client.call(queue_declare("q").with(|m| m.durable = true));
            client.call(amq_protocol::protocol::confirm::Select::default());
            client.publish("", "q", "message");
            client.all_confirmed(1..=1);
        };
        let mut first = Node::start_as(listed(directory.path(), &addresses, 0));
        publish(&first);
        let start_others = || {
            let starting = [1, 2].map(|number| Starting::begin(listed(directory.path(), &addresses, number)));
            let others = starting.map(|node| node.end().expect("it starts"));
            publish(&others[0]);
            others
        };
        let others = if is_running {
            first.freeze_while(start_others)
        } else {
            first.kill();
            let others = start_others();
            first.restart();
            others
        };
        eventually("the queue has the messages of both clusters", || {
            others[0].ctl_ok(&["list_queues", "name", "messages"]).contains("q\t2")
        });
        others[0].ctl_ok(&["await_online_nodes", "3", "-t", "30"]);
    }
}

#[test]
fn a_single_node_that_gets_a_list_later_does_not_give_way_to_a_new_node() {
    let directory = tempfile::tempdir().expect("a directory");
    let addresses = [(); 3].map(|()| free_address());
    let mut single = Node::start_as(setup(directory.path(), "n1", &format!("cluster.listen = {}\n", addresses[1])));
    single.ctl_ok(&["add_user", "app", "secret"]);
    single.kill();
    // The new node has the lower name, and forms a cluster alone.
    let new = Node::start_as(listed(directory.path(), &addresses, 0));
    let single = new.freeze_while(|| Node::start_as(listed(directory.path(), &addresses, 1)));
    let log = |name: &str| std::fs::read_to_string(directory.path().join(name).join("node.log")).unwrap_or_default();
    eventually("the clusters meet", || {
        ["another cluster lists it", "belongs to another cluster"].iter().any(|text| log("n1").contains(text))
    });
    assert!(!log("n1").contains("rejoining it"), "{}", log("n1"));
    let problems = || [&single, &new].map(|node| node.ctl(&["problems"]).stdout).concat();
    eventually("the split is reported", || String::from_utf8_lossy(&problems()).contains("different clusters"));
    assert!(single.ctl_ok(&["list_users"]).contains("app"));
}

#[test]
fn a_single_node_does_not_give_way_to_a_recovered_cluster_that_only_lists_it() {
    let directory = tempfile::tempdir().expect("a directory");
    let addresses = [(); 3].map(|()| free_address());
    let mut single = Node::start_as(setup(directory.path(), "n1", &format!("cluster.listen = {}\n", addresses[1])));
    single.ctl_ok(&["add_user", "app", "secret"]);
    single.kill();
    let starting = [0, 2].map(|number| Starting::begin(listed(directory.path(), &addresses, number)));
    let nodes = starting.map(|node| node.end().expect("it starts"));
    // A sole voter needs no recovery.
    eventually("both nodes vote", || nodes[0].ctl_ok(&["cluster_status"]).matches("has all data").count() == 2);
    nodes[0].ctl_ok(&["add_vhost", "after-the-promotion"]);
    drop(nodes);
    let mut recover = Command::new(warrenmq_tests::node::binary());
    recover.args(["recover", "--yes", "--data-dir"]).arg(directory.path().join("n0"));
    let output = recover.env("RABBITMQ_ERLANG_COOKIE", COOKIE).output().expect("the binary runs");
    assert!(output.status.success(), "{output:?}");

    let single = Node::start_as(listed(directory.path(), &addresses, 1));
    let _recovered = single.freeze_while(|| Node::start_as(listed(directory.path(), &addresses, 0)));
    let log = || std::fs::read_to_string(directory.path().join("n1/node.log")).unwrap_or_default();
    eventually("the clusters meet", || {
        ["another cluster lists it", "belongs to another cluster"].iter().any(|text| log().contains(text))
    });
    assert!(!log().contains("rejoining it"), "{}", log());
    assert!(single.ctl_ok(&["list_users"]).contains("app"));
}

#[test]
fn a_listed_node_does_not_form_a_cluster_alone_while_a_peer_may_be_running() {
    let directory = tempfile::tempdir().expect("a directory");
    let addresses = [(); 3].map(|()| free_address());
    let silent_peer = std::net::TcpListener::bind(addresses[1]).expect("a free port");
    let starting = Starting::begin(listed(directory.path(), &addresses, 0));
    let log = || std::fs::read_to_string(directory.path().join("n0/node.log")).unwrap_or_default();
    eventually("the node logs why it waits", || log().contains("other listed nodes may be running"));
    assert!(!log().contains("cluster formed"), "{}", log());
    drop(silent_peer);
    starting.end().expect("it starts once the peer is down");
}

#[test]
fn a_registry_that_is_not_there_is_told_with_the_cure() {
    let directory = tempfile::tempdir().expect("a directory");
    let config = format!(
        "cluster_formation.peer_discovery_backend = etcd\ncluster_formation.etcd.endpoints.1 = {}\n\
         cluster_formation.discovery_retry_limit = 2\ncluster_formation.discovery_retry_interval = 10\n",
        free_address()
    );
    let refusal = Node::try_start(setup(directory.path(), "one", &config)).err().expect("it does not start");
    let reason = refusal.reason();
    assert!(reason.contains("cannot connect to") && reason.contains("classic_config.nodes"), "{reason}");
}
