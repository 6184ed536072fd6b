//! The audit trail of a cluster.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use warrenmq_tests::audit::{AuditTrail, WITH_AUDIT_FILE, summaries};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::disk_faults::DiskFaults;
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
    let Some(faults) = DiskFaults::new() else { return };
    let cluster = Cluster::start_as(WITH_API, |_, setup| faults.attach(setup));
    cluster.is_whole();
    let address = Http::of(cluster.node(0)).address;
    let (login, body) = (base64("guest:guest"), r#"{"password": "secret", "tags": "administrator"}"#);
    // Slow syncs keep a change pending, while the node can still authorize requests.
    faults.delay_syncs(3000);
    let mut attempt = 0;
    eventually("an attempt is logged", || {
        attempt += 1;
        let request = format!(
            "PUT /api/users/u{attempt} HTTP/1.1\r\nHost: a\r\nAuthorization: Basic {login}\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut socket = TcpStream::connect(address).expect("the API listens");
        socket.write_all(request.as_bytes()).expect("the request is sent");
        socket.set_read_timeout(Some(Duration::from_millis(1500))).expect("a valid timeout");
        _ = socket.read(&mut [0]);
        cluster.node(0).log().contains(r#"action="user.create" outcome="unknown" user="guest""#)
    });
    faults.delay_syncs(0);
}
