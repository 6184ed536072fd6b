//! Runs the commands of the disaster recovery runbook against a cluster that has lost two of its three disks.

use std::io::Write as _;
use std::os::unix::fs::symlink;
use std::process::{Command, Stdio};

use amq_protocol::protocol::confirm;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::methods::queue_declare;
use warrenmq_tests::node::binary;
use warrenmq_tests::{Node, Wire, With};

use crate::markdown::Page;

/// Runs a script on a node's host with this input, and returns its output.
#[track_caller]
fn run(node: &Node, script: &str, input: &str) -> String {
    let directory = tempfile::tempdir().expect("a temporary directory");
    symlink(binary().canonicalize().expect("the binary exists"), directory.path().join("warrenmq")).expect("a link");
    let path = format!("{}:{}", directory.path().display(), std::env::var("PATH").expect("PATH is set"));
    let mut command = Command::new("sh");
    command.args(["-e", "-c", script]).env("PATH", path).env("WARRENMQ_DATA_DIR", node.data_dir());
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("sh");
    child.stdin.take().expect("a pipe").write_all(input.as_bytes()).expect("the input fits into the pipe");
    let output = child.wait_with_output().expect("an exit status");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
    assert!(output.status.success(), "{script}\nfailed:\n{text}");
    text
}

#[test]
fn the_runbook_recovers_every_message_from_the_last_disk() {
    let page = Page::read("docs/disaster-recovery.md");
    let [stop, report, recover, start, verify] = page.code("sh")[..] else {
        panic!("the runbook's shell blocks have changed; update this test to run all of them");
    };
    let mut cluster = Cluster::start();
    let mut client = Wire::open(cluster.node(0));
    client.call(queue_declare("orders").with(|m| m.durable = true));
    client.call(confirm::Select::default());
    (1..=100).for_each(|number| _ = client.publish("", "orders", number.to_string()));
    client.all_confirmed(1..=100);
    drop(client);
    cluster.is_whole();
    cluster.lose_disk(1);
    cluster.lose_disk(2);

    let survivor = cluster.node(0);
    run(survivor, stop, "");
    let report = run(survivor, report, "");
    let newest = report.lines().find(|line| line.starts_with("Newest queue operation"));
    assert!(newest.is_some_and(|line| line.ends_with(" UTC")), "{report}");
    assert!(["a ", "b ", "c "].iter().all(|name| report.lines().any(|line| line.starts_with(name))), "{report}");
    run(survivor, recover, "yes\n");
    assert!(run(survivor, start, "").contains("orders\t100"));

    cluster.start_missing();
    run(cluster.node(0), verify, "");
    cluster.is_whole();
    // The replacements have the data and form a majority.
    cluster.lose_disk(0);
    let mut client = Wire::open(cluster.node(1));
    for number in 1..=100 {
        assert_eq!(client.take_text("orders"), Some(number.to_string()));
    }
}
