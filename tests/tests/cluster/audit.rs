//! The audit trail of a cluster.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use warrenmq_tests::audit::{AuditTrail, WITH_AUDIT_FILE, summaries};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::http::{WITH_API, base64};
use warrenmq_tests::{Http, eventually};

#[test]
fn a_forwarded_command_is_logged_once_with_its_origin() {
    let cluster = Cluster::start_with(WITH_AUDIT_FILE);
    cluster.is_whole();
    cluster.node(0).ctl_ok(&["-n", "b", "add_user", "u", "secret"]);
    let records = cluster.nodes().map(|node| AuditTrail::of(node).take());
    assert_eq!(records.each_ref().map(|it| summaries(it).join(",")), ["", "user.create u", ""]);
    let source = records[1][0]["source"].as_str().expect("a source");
    assert!(source.starts_with("uid ") && source.contains(" via a"), "{source}");
}

#[test]
fn a_request_whose_client_disconnects_has_an_unknown_outcome() {
    let cluster = Cluster::start_with(WITH_API);
    let address = Http::of(cluster.node(0)).address;
    let (login, body) = (base64("guest:guest"), r#"{"password": "secret", "tags": "administrator"}"#);
    let request = format!(
        "PUT /api/users/u HTTP/1.1\r\nHost: a\r\nAuthorization: Basic {login}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    // Without a majority, the change stays pending. Each attempt waits longer, until the node submits one before the disconnect.
    let mut timeout = Duration::from_millis(500);
    cluster.node(1).freeze_while(|| {
        cluster.node(2).freeze_while(|| {
            eventually("the attempt is logged", || {
                let mut socket = TcpStream::connect(address).expect("the API listens");
                socket.write_all(request.as_bytes()).expect("the request is sent");
                socket.set_read_timeout(Some(timeout)).expect("a valid timeout");
                assert!(socket.read(&mut [0]).is_err(), "the node responded without a majority");
                timeout += Duration::from_millis(500);
                cluster.node(0).log().contains(r#"action="user.create" outcome="unknown" user="guest""#)
            });
        });
    });
}
