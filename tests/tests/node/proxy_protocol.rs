//! Clients that come through a proxy.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::thread;

use amq_protocol::protocol::connection::Start;
use warrenmq_tests::bytes::start_ok;
use warrenmq_tests::stream::StreamClient;
use warrenmq_tests::wire::PROTOCOL_HEADER;
use warrenmq_tests::{Node, Options, PATIENCE, Wire};

/// Passes clients on to a node, each with this header before its first byte. It lives as long as the test.
fn proxy(node: SocketAddr, header: Vec<u8>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("an address");
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let mut server = TcpStream::connect(node).expect("the node listens");
            server.write_all(&header).expect("taken");
            pass_on(client.try_clone().expect("the same"), server.try_clone().expect("the same"));
            pass_on(server, client);
        }
    });
    address
}

fn pass_on(mut from: TcpStream, mut to: TcpStream) {
    thread::spawn(move || {
        let _ = io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Write);
    });
}

#[test]
fn a_client_behind_a_proxy_has_its_own_address() {
    let node = Node::start_with("proxy_protocol = true\nloopback_users.guest = false\n");
    let version_2 =
        [&b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0C"[..], &[192, 0, 2, 8, 10, 0, 0, 1, 0x10, 0x02, 0x16, 0x28]].concat();
    let _first =
        Wire::try_open(proxy(node.addr(), b"PROXY TCP4 192.0.2.7 10.0.0.1 4097 5672\r\n".to_vec())).expect("let in");
    let _second = Wire::try_open(proxy(node.addr(), version_2)).expect("let in");
    let mut listed: Vec<_> = node
        .ctl_ok(&["-q", "--no-table-headers", "list_connections", "peer_host", "peer_port"])
        .lines()
        .map(str::to_owned)
        .collect();
    listed.sort();
    assert_eq!(listed, ["192.0.2.7\t4097", "192.0.2.8\t4098"]);
}

#[test]
fn who_may_come_from_the_nodes_own_machine_alone_is_refused_behind_a_proxy() {
    let node = Node::start_with("proxy_protocol = true\n");
    let from = |address: &str| proxy(node.addr(), format!("PROXY TCP4 {address} 10.0.0.1 4097 5672\r\n").into_bytes());
    Wire::try_open(from("127.0.0.1")).expect("let in");
    let mut client = Wire::connect(from("192.0.2.7"));
    client.send_bytes(PROTOCOL_HEADER);
    let _: Start = client.expect_on(0);
    client.send_on(0, start_ok(&Options::default()));
    assert_eq!(client.connection_close().reply_code, 403);
}

#[test]
fn a_client_without_a_proxy_is_refused_at_once() {
    let node = Node::start_with("proxy_protocol = true\n");
    let mut client = TcpStream::connect(node.addr()).expect("it listens");
    client.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    client.write_all(PROTOCOL_HEADER).expect("taken");
    let mut answer = Vec::new();
    assert!(client.read_to_end(&mut answer).is_ok_and(|bytes| bytes == 0), "{answer:?}");
}

#[test]
fn stream_listeners_have_their_own_setting() {
    let direct = Node::start_with("proxy_protocol = true\nstream.listeners.tcp.1 = 127.0.0.1:0\n");
    StreamClient::open(&direct);

    let proxied = Node::start_with("stream.proxy_protocol = true\nstream.listeners.tcp.1 = 127.0.0.1:0\n");
    let header = b"PROXY TCP4 127.0.0.1 127.0.0.1 4097 5552\r\n".to_vec();
    StreamClient::connect(proxy(StreamClient::address(&proxied), header), "guest", "guest").expect("authenticated");
    Wire::try_open(proxied.addr()).expect("AMQP clients need no header");
}
