//! Log lines: where they go, and that nobody waits for them.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use rustix::process::Signal;
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::methods::{get, queue_declare};
use warrenmq_tests::{Http, Node, Options, Setup, Wire, With, bytes, eventually, node};

/// A program that is the broker, with what this line of shell does before: `"$@"` are its arguments.
fn wrapped(directory: &Path, line: &str) -> PathBuf {
    let script = directory.join("broker");
    let line = line.replace("BROKER", &format!("'{}'", node::binary().display()));
    fs::write(&script, format!("#!/bin/sh\n{line}\n")).expect("written");
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).expect("its own file");
    script
}

/// It serves clients and operators, and ends in order.
#[track_caller]
fn works(mut node: Node) {
    Wire::open(&node).call(queue_declare("q"));
    assert_eq!(node.ctl_ok(&["ping"]), "Ping succeeded\n");
    node.terminate();
    assert!(node.wait().success());
}

/// With standard error on a disk that did not answer, or a pipe that nobody read, the whole node hung.
#[test]
fn standard_error_that_takes_nothing_stops_nobody() {
    let directory = tempfile::tempdir().expect("a directory");
    let pipe = directory.path().join("pipe");
    let unread =
        format!("mkfifo '{0}'; exec 3<>'{0}'; head -c 65536 /dev/zero >&3; exec BROKER \"$@\" 2>&3", pipe.display());
    for line in [unread.as_str(), "exec BROKER \"$@\" 2>/dev/full", "exec BROKER \"$@\" 2>&-"] {
        let binary = Some(wrapped(directory.path(), line));
        works(Node::start_as(Setup { binary, ..Setup::default() }));
    }
}

#[test]
fn a_log_file_that_was_moved_away_is_begun_anew() {
    let node = Node::start_with("log.file = node.log\nlog.file.rotation.count = 2\n");
    let log = |name: &str| fs::read_to_string(node.data_dir().join(name)).unwrap_or_default();
    eventually("there are lines", || log("node.log").contains("starting"));
    fs::rename(node.data_dir().join("node.log"), node.data_dir().join("moved")).expect("it is there");
    node.signal(Signal::HUP);
    eventually("there is another file", || log("node.log").contains("SIGHUP"));
    assert!(!log("moved").contains("SIGHUP"));
    node.ctl_ok(&["rotate_logs"]);
    eventually("the file is an old one", || log("node.log.0").contains("SIGHUP"));
    works(node);
}

#[test]
fn signals_without_a_meaning_end_nothing() {
    let node = Node::start();
    for signal in [Signal::USR1, Signal::USR2, Signal::PIPE, Signal::HUP] {
        node.signal(signal);
    }
    eventually("it heard them", || ["SIGUSR1", "SIGUSR2", "SIGHUP"].iter().all(|name| node.log().contains(name)));
    works(node);
}

#[test]
fn client_text_cannot_start_a_log_line() {
    const NAME: &str = "x\nFORGED\rFORGED\u{85}FORGED\u{2028}FORGED\u{1b}[2J";
    for format in ["plaintext", "json"] {
        let node = Node::start_with(&format!("log.console.formatter = {format}\n"));
        Wire::greeted(&node).send_on(0, bytes::start_ok(&Options { user: NAME, ..Options::default() }));
        let mut client = Wire::open(&node);
        client.send(get(NAME));
        eventually("both names are logged", || ["login refused", "no queue"].iter().all(|it| node.log().contains(it)));
        let log = node.log();
        assert!(!log.contains("\nFORGED") && !log.contains(['\r', '\u{85}', '\u{2028}', '\u{1b}']), "{log}");
        assert!(log.contains(r"x\nFORGED\rFORGED"), "{log}");
    }
}

#[test]
fn connections_and_failed_logins_are_logged_with_rabbitmqs_phrases() {
    let node = Node::start_with(WITH_API);
    Wire::open(&node).close();
    Wire::greeted(&node).send_on(0, bytes::start_ok(&Options { password: "wrong", ..Options::default() }));
    Http::of(&node).by("guest:wrong").ask("GET", "/api/whoami", "");
    let _silent = Wire::open_with(&node, &Options { tune: |tune| tune.heartbeat = 1, ..Options::default() });
    for phrase in [
        "Server startup complete",
        "accepting AMQP connection",
        "user 'guest' authenticated and granted access to vhost '/'",
        "closing AMQP connection",
        "PLAIN login refused: user 'guest' - invalid credentials",
        "HTTP access denied: user 'guest' - invalid credentials",
        "missed heartbeats from client, timeout: 1s",
    ] {
        eventually(phrase, || node.log().contains(phrase));
    }
}

#[test]
fn a_start_does_not_log_a_line_per_shard() {
    let node = Node::start();
    Wire::open(&node).call(queue_declare("q").with(|m| m.durable = true));
    eventually("the connection is logged", || node.log().contains("accepting AMQP connection"));
    let log = node.log();
    assert!(log.contains("started TCP listener") && !log.contains("shard="), "{log}");
}
