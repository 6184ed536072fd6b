//! A corrupt message on the node does not prevent the backup of the others, and does not displace a backup that has it.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Output;

use amq_protocol::types::FieldTable;
use serde_json::Value;
use stream_protocol::Code;
use stream_protocol::request::Call;
use warrenmq_tests::methods::{table, text};
use warrenmq_tests::stream::{StreamClient, WITH_STREAMS};
use warrenmq_tests::{Node, eventually};

use crate::{assert_holds, backup, body, declare, fill, restore, succeeds, verified};

const BYTES: usize = 100;

/// Changes one byte of a numbered message in all files of a directory tree. Returns the number of changed files.
fn corrupt(directory: &Path, number: usize) -> usize {
    let wanted = body(number, BYTES);
    let change = |path: &Path| {
        let bytes = fs::read(path).ok()?;
        let position = bytes.windows(BYTES).position(|window| window == wanted)?;
        fs::File::options().write(true).open(path).ok()?.write_all_at(b"!", position as u64 + 20).ok()
    };
    let paths = fs::read_dir(directory).expect("a directory").flatten().map(|entry| entry.path());
    paths.map(|path| if path.is_dir() { corrupt(&path, number) } else { change(&path).into_iter().count() }).sum()
}

/// The standard error of a backup that must be incomplete.
#[track_caller]
fn is_incomplete(output: Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(3), "{text}");
    text
}

fn counts(path: &Path) -> [Option<u64>; 2] {
    let contents = verified(path);
    ["messages", "missing_messages"].map(|field| contents[field].as_u64())
}

/// A node with ten chunks in the stream `s`, and three messages in the queue `q`.
fn node_with_a_stream() -> Node {
    let node = Node::start_with(WITH_STREAMS);
    declare(&node, "s", table([("x-queue-type", text("stream"))]));
    (0..10).for_each(|number| fill(&node, "s", number..number + 1, BYTES));
    declare(&node, "q", FieldTable::default());
    fill(&node, "q", 100..103, BYTES);
    let mut client = StreamClient::open(&node);
    for (reference, offset) in [("behind", 2), ("ahead", 8)] {
        client.store_offset(reference, "s", offset);
        eventually("the offset is stored", || client.number(&Call::QueryOffset { reference, stream: "s" }) == offset);
    }
    node
}

/// Restores a backup of [`node_with_a_stream`] that lacks the messages 4 and 6.
fn assert_restores_the_rest(path: &Path) {
    let target = Node::start_with(WITH_STREAMS);
    assert!(succeeds(restore(&target, path, &[])).contains("lacks 2 corrupt messages of stream 's'"));
    assert_holds(&target, "q", 100..103, BYTES);
    let parse = |line| serde_json::from_str::<Value>(line).expect("JSON");
    let exported = target.ctl_ok(&["export_stream", "s"]);
    let found = exported.lines().map(parse).map(|it| (it["offset"].as_u64(), it["payload"].as_str().map(Vec::from)));
    let expected =
        (2..).zip([0, 1, 2, 3, 5, 7, 8, 9]).map(|(offset, number)| (Some(offset), Some(body(number, BYTES))));
    assert_eq!(Vec::from_iter(found), Vec::from_iter(expected));
    let mut client = StreamClient::open(&target);
    assert_eq!(
        ["behind", "ahead"].map(|reference| client.number(&Call::QueryOffset { reference, stream: "s" })),
        [4, 8]
    );
}

#[test]
fn corrupt_stream_chunks_are_omitted_and_later_offsets_are_kept() {
    let node = node_with_a_stream();
    assert_eq!([4, 6].map(|number| corrupt(&node.data_dir().join("streams"), number)), [1, 1]);
    for name in ["directory", "directory", "file.wmqbackup", "file.wmqbackup"] {
        let path = node.directory().join(name);
        assert!(is_incomplete(backup(&node, &path, &["--quiet"])).contains("lacks 2 corrupt messages of stream 's'"));
        assert_eq!(counts(&path), [Some(11), Some(2)]);
        assert_restores_the_rest(&path);
    }
    eventually("the problem is listed", || node.ctl_ok(&["problems"]).contains("backup is incomplete"));
}

#[test]
fn an_export_omits_corrupt_chunks_and_fails() {
    let node = node_with_a_stream();
    assert_eq!([0, 4, 9].map(|number| corrupt(&node.data_dir().join("streams"), number)), [1, 1, 1]);
    let output = node.ctl(&["export_stream", "s"]);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!((output.status.code(), String::from_utf8_lossy(&output.stdout).lines().count()), (Some(69), 7));
    for offset in [0, 4, 9] {
        assert!(errors.contains(&format!("lacks offsets {offset} to {offset}")), "{errors}");
    }
    assert_eq!(node.ctl_ok(&["export_stream", "s", "--from", "1", "--to", "3"]).lines().count(), 3);
}

#[test]
fn a_stream_without_an_intact_message_is_restored_without_stored_offsets() {
    let (node, target) = (node_with_a_stream(), Node::start_with(WITH_STREAMS));
    (0..10).for_each(|number| assert_eq!(corrupt(&node.data_dir().join("streams"), number), 1));
    let path = node.directory().join("directory");
    assert!(is_incomplete(backup(&node, &path, &[])).contains("lacks 10 corrupt messages of stream 's'"));
    succeeds(restore(&target, &path, &[]));
    let query = Call::QueryOffset { reference: "ahead", stream: "s" };
    assert_eq!(StreamClient::open(&target).code(&query), Code::NoOffset);
}

#[test]
fn the_first_backup_format_with_missing_messages_is_restored() {
    assert_restores_the_rest(&Path::new(env!("CARGO_MANIFEST_DIR")).join("data/incomplete.wmqbackup"));
}

#[test]
fn an_incomplete_backup_does_not_replace_one_that_has_the_messages() {
    let node = node_with_a_stream();
    let places = [("directory", "directory/incomplete"), ("a.wmqbackup", "a.wmqbackup.incomplete.wmqbackup")];
    let places = places.map(|(path, aside)| (node.directory().join(path), node.directory().join(aside)));
    places.iter().for_each(|(path, _)| _ = succeeds(backup(&node, path, &[])));
    assert_eq!(corrupt(&node.data_dir().join("streams"), 4), 1);
    fill(&node, "q", 103..104, BYTES);
    for (path, aside) in &places {
        for _ in 0..2 {
            assert!(is_incomplete(backup(&node, path, &["--full"])).contains("is unchanged"));
            assert_eq!((counts(path), counts(aside)), ([Some(13), Some(0)], [Some(13), Some(1)]));
        }
    }
    succeeds(backup(&node, &places[0].0, &[]));
    assert_eq!(counts(&places[0].0), [Some(14), Some(0)], "an incremental backup does not read the message again");
    is_incomplete(backup(&node, &places[1].0, &["--replace"]));
    assert_eq!(counts(&places[1].0), [Some(13), Some(1)]);
}

#[test]
fn an_incomplete_backup_does_not_replace_a_better_incomplete_one() {
    let node = node_with_a_stream();
    let places = [("directory", "directory/incomplete@"), ("a.wmqbackup", "a.wmqbackup.incomplete@.wmqbackup")];
    let path = |name: &str, number: &str| node.directory().join(name.replace('@', number));
    places.iter().for_each(|(name, _)| _ = succeeds(backup(&node, &path(name, ""), &[])));
    for number in [4, 6] {
        assert_eq!(corrupt(&node.data_dir().join("streams"), number), 1);
        places.iter().for_each(|(name, _)| _ = is_incomplete(backup(&node, &path(name, ""), &["--full"])));
    }
    for (_, aside) in places {
        assert_eq!(["", "-2"].map(|number| counts(&path(aside, number))[1]), [Some(1), Some(2)]);
    }
}

#[test]
fn a_corrupt_queue_message_is_omitted() {
    // A direct write repeats the log's last block from memory, which would undo the corruption.
    let (node, target) = (Node::start_with("message_log.direct_io = false\n"), Node::start());
    declare(&node, "q", FieldTable::default());
    (0..5).for_each(|number| fill(&node, "q", number..number + 1, BYTES));
    assert_eq!(corrupt(&node.data_dir().join("log"), 2), 1);
    let path = node.directory().join("backup");
    assert!(is_incomplete(backup(&node, &path, &[])).contains("lacks 1 corrupt messages of queue 'q'"));
    succeeds(restore(&target, &path, &[]));
    assert_holds(&target, "q", [0, 1, 3, 4], BYTES);
}

#[test]
fn a_corrupt_message_with_a_new_queue_id_does_not_displace_a_backup() {
    let node = node_with_a_stream();
    let places = [("directory", "directory/incomplete@"), ("a.wmqbackup", "a.wmqbackup.incomplete@.wmqbackup")];
    let path = |name: &str, number: &str| node.directory().join(name.replace('@', number));
    places.iter().for_each(|(name, _)| _ = succeeds(backup(&node, &path(name, ""), &[])));
    for number in [4, 6] {
        succeeds(restore(&node, &path("a.wmqbackup", ""), &["--queue", "s", "--if-exists", "replace"]));
        eventually("the stream has the message", || corrupt(&node.data_dir().join("streams"), number) > 0);
        // The second backup lacks the same message, and adds no copy.
        for (name, _) in places.iter().chain(&places) {
            is_incomplete(backup(&node, &path(name, ""), &[]));
        }
    }
    for (name, aside) in places {
        assert_eq!(counts(&path(name, "")), [Some(13), Some(0)]);
        assert_eq!(["", "-2"].map(|number| counts(&path(aside, number))[1]), [Some(1); 2]);
        assert!(!path(aside, "-3").exists());
    }
}

#[test]
fn spreading_corruption_reuses_the_last_name() {
    let node = node_with_a_stream();
    let path = node.directory().join("a.wmqbackup");
    let aside = |number: &str| path.with_added_extension(format!("incomplete{number}.wmqbackup"));
    succeeds(backup(&node, &path, &[]));
    assert_eq!(corrupt(&node.data_dir().join("streams"), 4), 1);
    is_incomplete(backup(&node, &path, &[]));
    (2..=100).for_each(|number| _ = fs::copy(aside(""), aside(&format!("-{number}"))).expect("a copy"));
    assert_eq!(corrupt(&node.data_dir().join("streams"), 6), 1);
    assert!(is_incomplete(backup(&node, &path, &[])).contains("replaces 'incomplete-100'"));
    assert_eq!(["", "-99", "-100"].map(|number| counts(&aside(number))[1]), [1, 1, 2].map(Some));
}

#[test]
fn a_deleted_segment_does_not_prevent_the_backup_of_other_queues() {
    let mut node = Node::start_with("message_log.file_size = 1MiB\n");
    let files = |directory: &Path, extension: &str| {
        let paths = fs::read_dir(directory).expect("a directory").flatten().map(|entry| entry.path());
        Vec::from_iter(paths.filter(|path| path.extension().is_some_and(|it| it == extension)))
    };
    declare(&node, "old", FieldTable::default());
    declare(&node, "new", FieldTable::default());
    fill(&node, "old", 0..3, BYTES);
    let log_files = files(&node.data_dir().join("log"), "log");
    eventually("the messages have left the log", || {
        fill(&node, "new", 0..10, 100_000);
        node.ctl_ok(&["purge_queue", "new"]);
        log_files.iter().all(|path| !path.exists())
    });
    // A node can still read a deleted file that it has open.
    node.restart();
    fill(&node, "new", 0..2, BYTES);
    files(&node.data_dir().join("segments"), "segment").iter().for_each(|path| _ = fs::remove_file(path));
    let path = node.directory().join("backup");
    assert!(is_incomplete(backup(&node, &path, &[])).contains("lacks 3 corrupt messages of queue 'old'"));
    assert_eq!(counts(&path), [Some(2), Some(3)]);
}
