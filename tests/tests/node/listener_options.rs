//! Options of the client, HTTP and inter-node listeners.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use amq_protocol::protocol::connection;
use warrenmq_tests::cluster::free_address;
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{consume, queue_declare};
use warrenmq_tests::node::Starting;
use warrenmq_tests::{Http, Node, Setup, Wire, eventually};

#[test]
fn a_client_waits_while_ranch_connection_max_is_reached() {
    let node = Node::start_with("ranch_connection_max = 1\n");
    let first = Wire::open(&node);
    let mut second = Wire::connect(node.addr());
    second.send_bytes(b"AMQP\x00\x00\x09\x01");
    eventually("the listener is full", || node.log().contains("ranch_connection_max is reached"));
    assert!(!second.comes_within(Duration::from_millis(1)));
    first.close();
    second.expect_on::<connection::Start>(0);
}

#[test]
fn the_listeners_wait_for_the_startup_delay() {
    let data = tempfile::tempdir().expect("a directory");
    let node =
        Starting::begin(Setup { config: Some("listeners.startup_delay = 3600\n".into()), ..Setup::on(data.path()) });
    eventually("the node waits", || node.ctl(&["list_queues"]).1.contains("listeners.startup_delay"));
    node.ctl(&["stop"]);
    assert!(node.end().is_err(), "the node stops without having served clients");
}

#[test]
fn the_allow_header_can_be_hidden() {
    let node = Node::start_with(&format!("{WITH_API}management.http.hide_allow_header = true\n"));
    let api = Http::of(&node);
    assert_eq!(api.ask("OPTIONS", "/api/overview", "").header("allow"), None);
    assert!(api.ask("DELETE", "/api/overview", "").header("allow").is_some(), "a 405 response keeps it");
}

#[test]
fn an_http_connection_closes_after_max_keepalive_requests() {
    let node = Node::start_with(&format!("{WITH_API}management.tcp.max_keepalive = 2\n"));
    let request = "GET /api/version HTTP/1.1\r\nhost: x\r\n";
    let requests = format!("{request}\r\n{request}\r\n{request}connection: close\r\n\r\n");
    let responses = String::from_utf8(Http::of(&node).raw(requests.as_bytes())).expect("text");
    assert_eq!(responses.matches("HTTP/1.1 ").count(), 2, "{responses}");
}

#[test]
fn an_incomplete_http_request_times_out() {
    let node = Node::start_with(&format!("{WITH_API}management.tcp.request_timeout = 50\n"));
    let mut socket = TcpStream::connect(Http::of(&node).address).expect("the API listens");
    // This is half of the default timeout.
    socket.set_read_timeout(Some(Duration::from_secs(30))).expect("a socket");
    socket.write_all(b"GET /api/version HTTP/1.1\r\n").expect("sent");
    socket.read_to_end(&mut Vec::new()).expect("the node closes the connection");
}

#[test]
fn idle_timeout_permits_a_longer_pause_in_a_request_body() {
    let nodes =
        ["management.tcp.idle_timeout = 120000\n", ""].map(|line| Node::start_with(&format!("{WITH_API}{line}")));
    let [mut raised, mut default] = nodes.each_ref().map(|node| {
        let mut socket = TcpStream::connect(Http::of(node).address).expect("the API listens");
        let head = "POST /api/definitions HTTP/1.1\r\nhost: x\r\nauthorization: Basic Z3Vlc3Q6Z3Vlc3Q=\r\n\
                    content-type: application/json\r\ncontent-length: 2\r\n\r\n{";
        socket.write_all(head.as_bytes()).expect("sent");
        socket
    });
    let status = |socket: &mut TcpStream| {
        let mut line = [0; 12];
        socket.read_exact(&mut line).expect("a response");
        line
    };
    assert_eq!(&status(&mut default), b"HTTP/1.1 408");
    raised.write_all(b"}").expect("sent");
    assert_eq!(&status(&mut raised), b"HTTP/1.1 204");
}

#[test]
fn send_timeout_closes_a_consumer_that_does_not_read() {
    let node = Node::start_with("tcp_listen_options.send_timeout = 1000\ntcp_listen_options.sndbuf = 8192\n");
    let (mut stalled, mut other) = (Wire::open(&node), Wire::open(&node));
    other.call(queue_declare("q"));
    stalled.call(consume("q", "tag"));
    let body = "x".repeat(100_000);
    for _ in 0..80 {
        other.publish("", "q", &body);
    }
    eventually("the timeout is logged", || node.log().contains("send timeout"));
    eventually("the deliveries are requeued", || other.call(queue_declare("q")).message_count == 80);
}

#[test]
fn a_pause_of_the_node_causes_no_send_timeout() {
    let node = Node::start_with("tcp_listen_options.send_timeout = 3000\ntcp_listen_options.sndbuf = 131072\n");
    let mut client = Wire::open(&node);
    client.call(queue_declare("q"));
    let mut buffer = vec![b'x'; 2_000_000];
    client.publish("", "q", &buffer).send(consume("q", "tag"));
    let mut socket = client.socket();
    let (start, rest) = buffer.split_at_mut(1000);
    socket.read_exact(start).expect("the delivery starts");
    // The client drains the socket. Its last read outlasts the send timeout.
    let mut drained = Vec::new();
    socket.set_read_timeout(Some(Duration::from_millis(3500))).expect("a timeout");
    node.freeze_while(|| socket.read_to_end(&mut drained).expect_err("the connection is open"));
    socket.set_read_timeout(Some(Duration::from_secs(30))).expect("a timeout");
    socket.read_exact(&mut rest[drained.len()..]).expect("the delivery continues");
}

/// A node of a cluster of two. `peers` has the addresses at which it expects both nodes.
fn member(directory: &Path, name: &str, listen: SocketAddr, peers: [SocketAddr; 2], alternate_port: u16) -> Starting {
    let terms = format!("[{{kernel, [{{inet_dist_listen_min, {alternate_port}}}]}}].\n");
    let mut setup = Setup { config: Some(terms), ..Setup::on(&directory.join(name)) };
    let peers = format!("one={},two={}", peers[0], peers[1]);
    setup.arguments =
        ["--node-name", name, "--cluster-listen", &listen.to_string(), "--peers", &peers].map(Into::into).into();
    setup.environment.push(("RABBITMQ_ERLANG_COOKIE".into(), "Vb7Nq2Lx9Tk4Rm6Wc3Hs8Zd1".into()));
    Starting::begin(setup)
}

#[test]
fn nodes_connect_through_the_port_of_inet_dist_listen_min() {
    let data = tempfile::tempdir().expect("a directory");
    let [one, two, alternate, closed] = [(); 4].map(|()| free_address());
    // A firewall blocks the usual ports. On one host, only the first node gets the alternate port.
    let first = member(data.path(), "one", one, [one, closed], alternate.port());
    eventually("the alternate port is open", || TcpStream::connect(alternate).is_ok());
    let second = member(data.path(), "two", two, [closed, two], alternate.port());
    let nodes = [first, second].map(|node| node.end().expect("the cluster forms"));
    nodes[0].ctl_ok(&["add_vhost", "shared"]);
    assert!(nodes[1].ctl_ok(&["list_vhosts"]).contains("shared"));
    assert!(TcpStream::connect(one).is_ok(), "nodes that ignore the setting still reach the usual port");
}

/// Linux ignores a connection attempt while the accept queue is full. Other systems differ.
#[cfg(target_os = "linux")]
#[test]
fn http_and_websocket_listeners_have_the_configured_backlog() {
    let node =
        warrenmq_tests::stomp::start(&format!("{WITH_API}management.tcp.backlog = 1\nweb_stomp.tcp.backlog = 1\n"));
    let addresses = [Http::of(&node).address, Http::told(&node, "STOMP over WebSocket").address];
    node.freeze_while(|| {
        for address in addresses {
            let connections: Result<Vec<_>, _> =
                (0..20).map(|_| TcpStream::connect_timeout(&address, Duration::from_millis(200))).collect();
            assert!(connections.is_err(), "{address} has queued all connections");
        }
    });
}

/// The system assigns only ports that no socket has bound. A socket without `SO_REUSEADDR` is subject to the same rule.
#[cfg(target_os = "linux")]
#[test]
fn an_ephemeral_port_stays_reserved_while_its_listener_is_closed() {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with};
    for (close, open) in [("stop_app", "start_app"), ("drain", "revive")] {
        let node = Node::start();
        node.ctl_ok(&[close]);
        // A connection would keep the port in use after its close.
        let listening = format!("0100007F:{:04X} 00000000:0000 0A", node.addr().port());
        eventually("the listener is closed", || {
            !std::fs::read_to_string("/proc/net/tcp").expect("the table of sockets").contains(&listening)
        });
        let other = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None).expect("a socket");
        assert_eq!(bind(&other, &node.addr()), Err(rustix::io::Errno::ADDRINUSE), "after {close}");
        assert!(TcpStream::connect(node.addr()).is_err(), "clients are refused after {close}");
        node.ctl_ok(&[open]);
        eventually("the listener is open", || TcpStream::connect(node.addr()).is_ok());
        Wire::open(&node).close();
    }
}
