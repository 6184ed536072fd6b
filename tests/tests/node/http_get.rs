//! Large responses of the HTTP API's `get`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::json;
use warrenmq_tests::http::{WITH_API, base64};
use warrenmq_tests::workers::fill;
use warrenmq_tests::{Http, Node, PATIENCE, Wire, eventually};

const PATH: &str = "/api/queues/%2F/q/get";
const BODY_BYTES: usize = 100_000;

fn arguments(ackmode: &str) -> String {
    json!({"count": 1_000_000, "ackmode": ackmode, "encoding": "auto"}).to_string()
}

#[test]
fn responses_that_wait_for_their_clients_take_little_memory() {
    const MESSAGES: u32 = 300;
    let node = Node::start_with(WITH_API);
    fill(&node, "q", false, (MESSAGES.into(), BODY_BYTES));
    let (http, mut observer, idle_bytes) = (Http::of(&node), Wire::open(&node), node.resident_bytes());
    let (body, login) = (arguments("ack_requeue_true"), base64("guest:guest"));
    let head = format!("host: x\r\nconnection: close\r\naccept: application/bert\r\nauthorization: Basic {login}");
    let sockets = [(); 4].map(|()| {
        let mut socket = TcpStream::connect(http.address).expect("the API listens");
        socket.set_read_timeout(Some(PATIENCE)).expect("a TCP socket");
        write!(socket, "POST {PATH} HTTP/1.1\r\n{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).expect("sent");
        socket.peek(&mut [0]).expect("the response begins");
        observer.has_ready("q", MESSAGES);
        socket
    });
    let growth = node.resident_bytes().saturating_sub(idle_bytes);
    assert!(growth < 60_000_000, "the node has grown by {growth} bytes");

    let mut response = Vec::new();
    (&sockets[0]).read_to_end(&mut response).expect("the whole response");
    let term = &response[response.windows(4).position(|it| it == b"\r\n\r\n").expect("a head") + 4..];
    assert_eq!(term[..6], [&[131, 108][..], &MESSAGES.to_be_bytes()].concat());
    assert!(term.len() > MESSAGES as usize * BODY_BYTES && term.ends_with(&[106, 106]));
    drop(sockets);
    eventually("the temporary files are deleted", || node.spilled_bytes() == 0);
}

#[test]
fn all_removed_messages_are_returned_even_if_no_temporary_file_can_be_written() {
    for can_write in [true, false] {
        let node = Node::start_with(WITH_API);
        if !can_write {
            std::fs::write(node.data_dir().join("spill"), "").expect("a file in the place of the directory");
        }
        fill(&node, "q", true, (10, BODY_BYTES));
        let answer = Http::of(&node).ask("POST", PATH, &arguments("ack_requeue_false"));
        assert_eq!(answer.header("content-length"), Some(&*answer.body.len().to_string()));
        let messages = answer.json();
        for (index, remaining) in (0..10).rev().enumerate() {
            assert_eq!(messages[index]["message_count"], remaining);
            assert!(messages[index]["payload"] == "x".repeat(BODY_BYTES));
        }
        assert_eq!(Wire::open(&node).ready("q"), 0);
    }
}
