//! Slow, stalled and oversized HTTP requests do not affect other clients of the management API.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::json;
use warrenmq_tests::http::{WITH_API, base64};
use warrenmq_tests::{Http, Node, Setup};

/// Opens a connection and sends the beginning of a request.
fn stall(http: &Http, bytes: &str) -> TcpStream {
    let mut socket = TcpStream::connect(http.address).expect("the API listens");
    // The node may have evicted the connection already.
    let _ = socket.write_all(bytes.as_bytes());
    socket
}

#[test]
fn a_large_body_without_authentication_is_refused_before_it_is_sent() {
    let node = Node::start_with(WITH_API);
    for path in ["/api/login", "/api/auth/token", "/api/auth/authorization"] {
        let head = format!("POST {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 100000\r\n\r\n");
        let answer = String::from_utf8(Http::of(&node).raw(head.as_bytes())).expect("text");
        assert!(answer.starts_with("HTTP/1.1 400") && answer.contains("body size limit"), "{path}: {answer}");
    }
}

#[test]
fn a_client_that_sends_a_refused_body_completely_can_read_the_response() {
    let node = Node::start_with(WITH_API);
    let mut socket = stall(&Http::of(&node), "POST /api/login HTTP/1.1\r\nhost: x\r\ncontent-length: 9000000\r\n\r\n");
    socket.write_all(&vec![b'x'; 9_000_000]).expect("the node discards the body");
    let mut response = String::new();
    socket.read_to_string(&mut response).expect("a response");
    assert!(response.starts_with("HTTP/1.1 400"), "{response}");
}

#[test]
fn json_with_too_many_values_is_refused_before_it_is_parsed() {
    let node = Node::start_with(WITH_API);
    let body = format!(r#"{{"unused": [{}0]}}"#, r#"{"":0},"#.repeat(100_000));
    for (method, path) in [("PUT", "/api/queues/%2F/q"), ("POST", "/api/definitions")] {
        assert_eq!(Http::of(&node).ask(method, path, &body).reason(), "the request body has too many JSON values");
    }
}

#[test]
fn announced_bodies_that_never_arrive_do_not_block_other_requests() {
    let node = Node::start_with(WITH_API);
    let http = Http::of(&node);
    let login = base64("guest:guest");
    let head = format!(
        "PUT /api/vhosts/v HTTP/1.1\r\nhost: x\r\nauthorization: Basic {login}\r\ncontent-length: 10000000\r\n\r\n"
    );
    let _stalled: Vec<TcpStream> = (0..60).map(|_| stall(&http, &head)).collect();
    http.done("PUT", "/api/queues/%2F/q", &json!({"padding": "x".repeat(1_000_000)}).to_string());
}

#[test]
fn idle_connections_do_not_exhaust_the_connection_limit() {
    // The API gets a sixteenth of the file descriptors.
    let node = Node::start_as(Setup { open_files: Some(512), ..Setup::config(WITH_API) });
    let http = Http::of(&node);
    let _stalled: Vec<TcpStream> = ["", "GET /api/over"].repeat(40).iter().map(|bytes| stall(&http, bytes)).collect();
    assert_eq!(http.get("/api/whoami")["name"], "guest");
}
