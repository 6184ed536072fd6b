//! An operator deletes, truncates or replaces the files of a running node.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use amq_protocol::protocol::{AMQPClass, BasicProperties, basic, confirm};
use amq_protocol::types::AMQPValue;
use warrenmq_tests::methods::{consume, qos, queue_declare, table, text};
use warrenmq_tests::wire::Payload;
use warrenmq_tests::{Node, Setup, Wire, With, eventually};

/// Scrubbing is off, so only the log writer can notice a change.
const CONFIG: &str = "message_log.file_size = 1MiB\nscrub.interval = 0\n";

fn publisher(node: &Node, queue: &str) -> Wire {
    let mut c = Wire::open(node);
    c.call(queue_declare(queue).with(|m| m.durable = true));
    c.call(confirm::Select::default());
    c
}

fn is_confirmed(c: &mut Wire, queue: &str, body: &str) -> bool {
    c.try_publish(queue, BasicProperties::default().with_delivery_mode(2), body)
        && matches!(c.frame_or_end(), Some((_, Payload::Method(AMQPClass::Basic(basic::AMQPMethod::Ack(_))))))
}

fn log_contents(data_dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(data_dir.join("log")).unwrap().map(|entry| entry.unwrap().path());
    let is_log = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "log");
    paths.filter(is_log).map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

fn the_next_confirm_survives(destroy: impl FnOnce(&Path)) {
    let mut node = Node::start_with(CONFIG);
    assert!(is_confirmed(&mut publisher(&node, "earlier"), "earlier", "destroyed"));
    destroy(log_contents(&node.data_dir()).keys().next_back().unwrap());
    assert!(is_confirmed(&mut publisher(&node, "later"), "later", "kept"));
    eventually("the node reports the file", || {
        String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).contains("has corrupt data")
    });
    node.kill();
    let accepting = Setup { arguments: vec!["--accept-damage".into()], ..node.setup().clone() };
    node.restart_as(accepting).expect("the damage is accepted");
    assert_eq!(Wire::open(&node).take_text("later").as_deref(), Some("kept"));
}

#[test]
fn nothing_is_confirmed_into_a_deleted_log_file() {
    the_next_confirm_survives(|path| fs::remove_file(path).unwrap());
}

#[test]
fn nothing_is_confirmed_into_a_truncated_log_file() {
    the_next_confirm_survives(|path| fs::write(path, "").unwrap());
}

/// A stopped node with one message in the queue `q`.
fn owner_of_volume() -> Node {
    let mut owner = Node::start_with(CONFIG);
    assert!(is_confirmed(&mut publisher(&owner, "q"), "q", "on the volume"));
    owner.terminate();
    assert!(owner.wait().success());
    owner
}

fn replace_directory(volume: &Path, data_dir: &Path) {
    fs::rename(data_dir, data_dir.with_file_name("hidden")).unwrap();
    fs::rename(volume, data_dir).unwrap();
}

#[test]
fn a_node_exits_without_changing_a_directory_that_replaces_its_own() {
    the_node_exits_without_changing_the_new_data(replace_directory);
}

#[test]
fn a_node_exits_without_changing_files_that_replace_the_contents_of_its_directory() {
    the_node_exits_without_changing_the_new_data(|volume, data_dir| {
        let hidden = data_dir.with_file_name("hidden");
        fs::create_dir(&hidden).unwrap();
        for (from, to) in [(data_dir, &*hidden), (volume, data_dir)] {
            for entry in fs::read_dir(from).unwrap().map(Result::unwrap).collect::<Vec<_>>() {
                fs::rename(entry.path(), to.join(entry.file_name())).unwrap();
            }
        }
    });
}

#[test]
fn a_stopped_broker_does_not_reset_a_directory_that_replaces_its_own() {
    let (owner, node) = (owner_of_volume(), Node::start_with(CONFIG));
    node.ctl_ok(&["stop_app"]);
    fs::rename(node.data_dir().join("ctl.sock"), owner.data_dir().join("ctl.sock")).unwrap();
    replace_directory(&owner.data_dir(), &node.data_dir());
    let before = log_contents(&node.data_dir());
    for command in ["reset", "force_reset", "start_app"] {
        let (_, text) = node.ctl_fails(&[command]);
        assert!(text.contains("was moved, deleted or replaced"), "{command}: {text}");
        assert!(log_contents(&node.data_dir()) == before, "{command} changed the log on the volume");
    }
}

fn the_node_exits_without_changing_the_new_data(replace: fn(&Path, &Path)) {
    let (owner, mut node) = (owner_of_volume(), Node::start_with(CONFIG));
    let mut c = publisher(&node, "q");
    replace(&owner.data_dir(), &node.data_dir());
    let before = log_contents(&node.data_dir());
    assert!(!is_confirmed(&mut c, "q", "into the hidden directory"));
    assert!(!node.wait().success());
    assert!(node.log().contains("was moved, deleted or replaced"), "{}", node.log());
    assert!(log_contents(&node.data_dir()) == before, "the node changed the log on the volume");

    node.restart();
    assert_eq!(Wire::open(&node).take_text("q").as_deref(), Some("on the volume"));
}

/// The files in a subdirectory of the data directory whose names match.
fn files(node: &Node, subdirectory: &str, matches: fn(&str) -> bool) -> Vec<PathBuf> {
    let paths = fs::read_dir(node.data_dir().join(subdirectory)).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| matches(&path.file_name().unwrap().to_string_lossy())).collect()
}

fn delete(path: &Path) {
    fs::remove_file(path).unwrap();
}

/// Does what `rsync` does to a file.
fn replace_with_copy(path: &Path) {
    let copy = path.with_file_name("copy");
    fs::copy(path, &copy).and_then(|_| fs::rename(&copy, path)).unwrap();
}

#[test]
fn the_log_does_not_continue_in_a_deleted_or_replaced_spare_file() {
    for destroy in [delete, replace_with_copy] {
        let mut node = Node::start_with(CONFIG);
        let (mut c, body) = (publisher(&node, "q"), "x".repeat(60_000));
        let spares = || files(&node, "log", |name| name.starts_with("free-") && !name.ends_with(".new"));
        (0..10).for_each(|_| assert!(is_confirmed(&mut c, "q", &body)));
        eventually("the next file is prepared", || !spares().is_empty());
        spares().iter().for_each(|path| destroy(path));
        (0..10).for_each(|_| assert!(is_confirmed(&mut c, "q", &body)));
        node.kill();
        node.restart();
        assert_eq!(Wire::open(&node).ready("q"), 20);
    }
}

#[test]
fn a_stream_continues_in_a_new_segment_if_its_file_is_deleted_replaced_or_truncated() {
    for destroy in [delete, replace_with_copy, |path: &Path| fs::write(path, "").unwrap()] {
        let node = Node::start_with(CONFIG);
        let mut c = publisher(&node, "q");
        c.call(
            queue_declare("s").with(|m| (m.durable, m.arguments) = (true, table([("x-queue-type", text("stream"))]))),
        );
        assert!(is_confirmed(&mut c, "s", "destroyed"));
        c.has_ready("s", 1);
        files(&node, "streams", |name| name.ends_with(".segment")).iter().for_each(|path| destroy(path));
        assert!(is_confirmed(&mut c, "s", "kept"));
        c.call(qos(1));
        c.call(consume("s", "t").with(|m| m.arguments = table([("x-stream-offset", AMQPValue::LongLongInt(1))])));
        assert_eq!(c.delivery().text(), "kept");
        assert_eq!(files(&node, "streams", |name| name.ends_with("01.segment")).len(), 1);
    }
}
