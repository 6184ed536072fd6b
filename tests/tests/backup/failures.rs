//! Interruptions, full disks and corrupt backups.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use amq_protocol::types::FieldTable;
use serde_json::{Value, json};
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::disk::SmallDisk;
use warrenmq_tests::methods::{table, text};
use warrenmq_tests::{Node, Setup, Wire, eventually};

use crate::{assert_holds, backup, binary, command, declare, fails, fill, restore, succeeds, verified};

const BYTES: usize = 20_000;

/// A node whose queue `q` has so many messages, and a place for its backup.
fn node_with(config: &str, messages: usize) -> (Node, PathBuf) {
    let node = Node::start_with(config);
    declare(&node, "q", FieldTable::default());
    fill(&node, "q", 0..messages, BYTES);
    let path = node.directory().join("backup");
    (node, path)
}

fn file_names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).expect("a directory");
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn commands_refuse_to_write_where_a_reset_deletes_files() {
    let node = Node::start();
    let snapshots = node.data_dir().join("snapshots");
    let mut relative = command("backup", &node.data_dir(), Path::new("daily"), &[]);
    let refusal = fails(relative.current_dir(&snapshots).output().expect("the binary runs"));
    assert!(refusal.contains("is reserved"), "{refusal}");
    let file = snapshots.join("daily");
    let (_, refusal) = node.ctl_fails(&["export_definitions", file.to_str().expect("UTF-8")]);
    assert!(refusal.contains("is reserved") && !file.exists(), "{refusal}");
    succeeds(backup(&node, &node.data_dir().join("backup"), &[]));
}

#[test]
fn a_killed_backup_leaves_the_previous_one_usable() {
    let (node, directory) = node_with("", 10);
    let file = node.directory().join("one.wmqbackup");
    [&directory, &file].into_iter().for_each(|path| drop(succeeds(backup(&node, path, &[]))));
    fill(&node, "q", 10..200, BYTES);
    for path in [&directory, &file] {
        // SIGXFSZ kills the command when a file reaches 1 MiB.
        let backup = command("backup", &node.data_dir(), path, &[]);
        let mut limited = Command::new("bash");
        limited
            .args(["-c", "ulimit -c 0 -f 1024 && exec \"$@\"", "bash"])
            .arg(backup.get_program())
            .args(backup.get_args());
        assert_eq!(limited.status().expect("bash runs").code(), None, "it is killed");
        assert_eq!(verified(path)["messages"], 10);
    }
    assert_eq!(file_names(&directory).len(), 3, "an incomplete data file remains");
    for path in [&directory, &file] {
        succeeds(backup(&node, path, &[]));
        succeeds(restore(&node, path, &["--if-exists", "replace"]));
    }
    assert!(!file_names(node.directory()).iter().any(|name| name.ends_with(".partial")));
    assert_holds(&node, "q", 0..200, BYTES);
}

#[test]
fn a_stalled_backup_keeps_messages_that_are_consumed_meanwhile() {
    let (node, path) =
        node_with("body_budget.absolute = 1\nmessage_log.file_size = 1MiB\nmessage_log.budget = 4MiB\n", 400);
    let mut backup = command("backup", &node.data_dir(), Path::new("-"), &["--quiet"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("it runs");
    let (mut pipe, mut bytes) = (backup.stdout.take().expect("a pipe"), vec![0; 100_000]);
    pipe.read_exact(&mut bytes).expect("the backup has started");
    // Without the backup, this traffic would recycle every log file.
    assert_holds(&node, "q", 0..400, BYTES);
    for _ in 0..3 {
        fill(&node, "q", 0..200, BYTES);
        assert_holds(&node, "q", 0..200, BYTES);
    }
    pipe.read_to_end(&mut bytes).expect("readable");
    assert!(backup.wait().expect("it exits").success());
    let log_files = || file_names(&node.data_dir().join("log")).iter().filter(|name| name.ends_with(".log")).count();
    eventually("the log shrinks after the backup", || log_files() < 10);
    fs::write(&path, bytes).expect("written");
    succeeds(restore(&node, &path, &[]));
    assert_holds(&node, "q", 0..400, BYTES);
}

#[test]
fn the_disk_alarm_cancels_a_stalled_backup() {
    let (node, _) = node_with("", 400);
    let mut backup = command("backup", &node.data_dir(), Path::new("-"), &["--quiet"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("it runs");
    let (mut pipe, mut bytes) = (backup.stdout.take().expect("a pipe"), vec![0; 100_000]);
    pipe.read_exact(&mut bytes).expect("the backup has started");
    node.ctl_ok(&["set_disk_free_limit", "1PB"]);
    assert_reported(&node, "cancelled the backup to free its log files");
    pipe.read_to_end(&mut bytes).expect("readable");
    assert_eq!(backup.wait().expect("it exits").code(), Some(1));
}

#[test]
fn a_backup_fails_if_its_node_is_killed() {
    let (mut node, path) = node_with("", 400);
    let mut backup =
        command("backup", &node.data_dir(), Path::new("-"), &[]).stdout(Stdio::piped()).spawn().expect("it runs");
    let (mut pipe, mut bytes) = (backup.stdout.take().expect("a pipe"), vec![0; 100_000]);
    pipe.read_exact(&mut bytes).expect("the backup has started");
    node.kill();
    pipe.read_to_end(&mut bytes).expect("readable");
    assert_eq!(backup.wait().expect("it exits").code(), Some(1));
    fs::write(&path, bytes).expect("written");
    node.restart();
    assert!(fails(restore(&node, &path, &["--if-exists", "replace"])).contains("truncated"));
}

#[test]
fn a_killed_restore_is_reported_and_completed_by_repeating_it() {
    interrupt_and_repeat(&[]);
}

#[test]
fn repeating_a_killed_replacement_keeps_newer_messages() {
    interrupt_and_repeat(&["--if-exists", "replace"]);
}

#[test]
fn a_restore_does_not_resume_at_a_position_from_before_a_recovery() {
    let ((source, path), mut cluster) = (node_with("", 300), Cluster::start());
    succeeds(backup(&source, &path, &[]));
    interrupt_restore(cluster.node(0), &path, &[]);
    eventually("the position is recorded", || restore(cluster.node(0), &path, &["--dry-run"]).status.success());
    cluster.is_whole();
    (1..3).for_each(|number| cluster.kill(number));
    recover(&cluster, 0);
    let survivor = cluster.node(0);
    let error = fails(restore(survivor, &path, &["--if-exists", "skip"]));
    assert!(error.contains("an unknown part") && error.contains("Use --if-exists replace or append,"), "{error}");
    succeeds(restore(survivor, &path, &["--if-exists", "replace"]));
    assert_holds(survivor, "q", 0..300, BYTES);
}

#[test]
fn a_restore_does_not_resume_at_a_position_from_before_the_recovery_of_a_shard() {
    let ((source, path), mut cluster) = (node_with("", 300), partially_replicated_cluster());
    succeeds(backup(&source, &path, &[]));
    interrupt_restore(cluster.node(0), &path, &[]);
    eventually("the position is recorded", || restore(cluster.node(0), &path, &["--dry-run"]).status.success());
    let (number, voters) = shard_of_the_queue(cluster.node(0));
    voters[1..].iter().for_each(|voter| cluster.kill(*voter));
    let survivor = cluster.node(voters[0]);
    eventually("the shard is recovered", || {
        survivor.ctl(&["recover_shard", &number, "--accept-loss"]).status.success()
    });
    let error = fails(restore(survivor, &path, &["--if-exists", "skip"]));
    assert!(error.contains("an unknown part"), "{error}");
}

#[test]
fn a_running_restore_fails_after_the_recovery_of_a_shard() {
    let ((source, path), cluster) = (node_with("", 300), partially_replicated_cluster());
    succeeds(backup(&source, &path, &[]));
    let node = cluster.node(0);
    let (output, _) = try_through_proxy(node, &path, &[], |_| {
        let (number, voters) = shard_of_the_queue(node);
        voters
            .iter()
            .filter(|voter| **voter != 0)
            .take(2)
            .for_each(|voter| _ = cluster.node(*voter).ctl_ok(&["stop_app"]));
        eventually("the shard is recovered", || {
            node.ctl(&["recover_shard", &number, "--accept-loss"]).status.success()
        });
    });
    fails(output);
    let error = fails(restore(node, &path, &["--if-exists", "skip"]));
    assert!(error.contains("an unknown part"), "{error}");
    succeeds(restore(node, &path, &["--if-exists", "replace"]));
    assert_holds(node, "q", 0..300, BYTES);
}

fn shards(node: &Node) -> Vec<Value> {
    serde_json::from_str(&node.ctl_ok(&["list_shards", "--formatter", "json"])).expect("JSON")
}

/// Five nodes with three replicas of each shard.
fn partially_replicated_cluster() -> Cluster {
    let config = "cluster.replication_factor = 3\ncluster.shards = 12\n".to_owned();
    let cluster = Cluster::start_many(&vec![config; 5], |_| ());
    let is_placed = |shard: &Value| {
        let has_three_voters = shard["voters"].as_array().is_some_and(|voters| voters.len() == 3);
        has_three_voters && shard["voters"] == shard["replicas"] && shard["replicas"] == shard["target"]
    };
    eventually("the shards are placed", || shards(cluster.node(0)).iter().all(is_placed));
    eventually("all nodes have their data", || cluster.status(0).matches("has all data").count() == 5);
    cluster
}

/// The number and the voters of the shard that has the only queue.
fn shard_of_the_queue(node: &Node) -> (String, [usize; 3]) {
    let mut found = None;
    eventually("the queue's shard is listed", || {
        found = shards(node).into_iter().find(|shard| shard["queues"] == 1);
        found.is_some()
    });
    let shard = found.expect("it is listed");
    let voter = |at: usize| usize::from(shard["voters"][at].as_str().expect("a name").as_bytes()[0] - b'a');
    (shard["shard"].to_string(), [0, 1, 2].map(voter))
}

/// Makes a running node the only member of its cluster.
pub(crate) fn recover(cluster: &Cluster, number: usize) {
    let survivor = cluster.node(number);
    survivor.ctl_ok(&["stop_app"]);
    let secret = cluster.setup(number).arguments.iter().skip_while(|word| *word != "--cluster-secret-file").take(2);
    let mut recover = Command::new(binary());
    recover.args(["recover", "--yes", "--data-dir"]).arg(survivor.data_dir()).args(secret);
    succeeds(recover.output().expect("it runs"));
    survivor.ctl_ok(&["start_app"]);
}

/// Runs a restore through a proxy, which calls `meanwhile` after it has passed the first 2 MB to the node.
pub(crate) fn through_proxy(
    target: &Node,
    path: &Path,
    options: &[&str],
    meanwhile: impl FnOnce(&mut Child),
) -> Output {
    let (output, copied) = try_through_proxy(target, path, options, meanwhile);
    copied.expect("copied");
    output
}

/// Like [`through_proxy`], and also returns whether the node has read the rest of the backup.
fn try_through_proxy(
    target: &Node,
    path: &Path,
    options: &[&str],
    meanwhile: impl FnOnce(&mut Child),
) -> (Output, io::Result<()>) {
    let proxy = tempfile::tempdir().expect("a directory");
    let listener = UnixListener::bind(proxy.path().join("ctl.sock")).expect("a socket");
    let mut child = command("restore", proxy.path(), path, options).stderr(Stdio::piped()).spawn().expect("it runs");
    let (client, _) = listener.accept().expect("the command connects");
    let node = UnixStream::connect(target.data_dir().join("ctl.sock")).expect("the node listens");
    let mut copied = Ok(());
    std::thread::scope(|scope| {
        scope.spawn(|| io::copy(&mut &node, &mut &client));
        io::copy(&mut (&client).take(2_000_000), &mut &node).expect("copied");
        meanwhile(&mut child);
        if child.try_wait().expect("its status").is_none() {
            // A node that has failed the restore closes the connection.
            copied = io::copy(&mut &client, &mut &node).map(drop).inspect_err(|_| _ = client.shutdown(Shutdown::Read));
        }
        node.shutdown(Shutdown::Write).expect("a socket");
    });
    (child.wait_with_output().expect("it exits"), copied)
}

/// Kills a restore after its first 2 MB.
pub(crate) fn interrupt_restore(target: &Node, path: &Path, options: &[&str]) {
    through_proxy(target, path, options, |child| _ = child.kill().and_then(|()| child.wait()).expect("killed"));
}

fn interrupt_and_repeat(options: &[&str]) {
    let ((source, path), target) = (node_with("", 300), Node::start());
    source.ctl_ok(&["set_vhost_limits", r#"{"max-queues": 5}"#]);
    declare(&source, "empty", FieldTable::default());
    succeeds(backup(&source, &path, &[]));
    let scheduled = target.directory().join("scheduled");
    succeeds(backup(&target, &scheduled, &[]));
    interrupt_restore(&target, &path, options);
    let partial = Wire::open(&target).ready("q");
    assert!((1..300).contains(&partial), "{partial} messages");
    let is_reported = || target.ctl_ok(&["problems"]).contains("may lack messages of its backup");
    eventually("the interruption is reported", is_reported);
    assert_eq!(backup(&target, &scheduled, &[]).status.code(), Some(3));
    eventually("the backup does not count as complete", || {
        target.ctl_ok(&["problems"]).contains("last backup has failed")
    });
    assert_eq!(verified(&scheduled)["messages"], 0, "the previous backup is unchanged");
    assert_eq!(verified(&scheduled.join("incomplete"))["messages"], partial);
    assert_eq!(verified(&scheduled.join("incomplete"))["unfinished_restore"], true);
    fill(&target, "q", 1000..1001, BYTES);
    let published = 0..usize::from(!options.is_empty());
    published.clone().for_each(|number| fill(&target, "empty", number..number + 1, BYTES));
    succeeds(restore(&target, &path, options));
    assert!(!is_reported());
    assert_holds(&target, "empty", published, BYTES);
    assert_eq!(target.ctl_ok(&["list_vhost_limits"]), source.ctl_ok(&["list_vhost_limits"]));
    assert_holds(&target, "q", (0..partial as usize).chain([1000]).chain(partial as usize..300), BYTES);
}

#[track_caller]
fn assert_reported(node: &Node, cause: &str) {
    eventually("the cause is reported", || node.ctl_ok(&["problems", "--formatter", "json"]).contains(cause));
}

#[test]
fn the_node_reports_why_the_command_has_refused_its_target() {
    let ((node, path), other) = (node_with("", 100), Node::start());
    fs::write(&path, "notes").expect("written");
    fails(backup(&node, &path, &[]));
    assert_reported(&node, "is not a backup");
    succeeds(backup(&other, &path, &["--replace"]));
    fails(backup(&node, &path, &[]));
    assert_reported(&node, "holds the backup of another cluster");
}

#[test]
fn the_disk_check_of_a_restore_includes_the_write_ahead_log() {
    let Some(disk) = SmallDisk::mount(32) else { return };
    let (source, path) = node_with("", 300);
    succeeds(backup(&source, &path, &[]));
    let config = Setup::config("message_log.file_size = 2MiB\ndisk_free_limit.absolute = 4MB\n");
    let target = Node::start_as(Setup { data_dir: Some(disk.data_dir()), ..config });
    succeeds(restore(&target, &path, &["--dry-run"]));
    // This leaves 9 MB above the limit for 6 MB of messages.
    disk.fill(13_000_000);
    eventually("the node measures its disk", || !restore(&target, &path, &["--dry-run"]).status.success());
    let error = fails(restore(&target, &path, &[]));
    assert!(error.contains("disk space") && error.contains("Nothing has changed"), "{error}");
}

#[test]
fn the_disk_check_of_an_import_includes_the_headers() {
    let Some(disk) = SmallDisk::mount(16) else { return };
    let config = Setup::config("message_log.file_size = 1MiB\ndisk_free_limit.absolute = 4MB\n");
    let node = Node::start_as(Setup { data_dir: Some(disk.data_dir()), ..config });
    declare(&node, "q", FieldTable::default());
    let properties = json!({"headers": {"h": "y".repeat(BYTES)}});
    let line = json!({"exchange": "", "routing_key": "q", "payload": "x", "payload_encoding": "string", "properties": properties});
    let path = node.directory().join("messages.json");
    fs::write(&path, format!("{line}\n").repeat(1000)).expect("the directory is writable");
    let error = fails(restore(&node, &path, &["--vhost", "/", "--queue", "q"]));
    assert!(error.contains("disk space") && error.contains("Nothing has changed"), "{error}");
}

#[test]
fn a_full_backup_disk_leaves_the_previous_backup_usable() {
    let Some(disk) = SmallDisk::mount(2) else { return };
    let (node, _) = node_with("", 10);
    let paths = [disk.path().join("backup"), disk.path().join("one.wmqbackup")];
    paths.iter().for_each(|path| drop(succeeds(backup(&node, path, &[]))));
    let free_bytes = disk.free_bytes();
    fill(&node, "q", 10..200, BYTES);
    for path in &paths {
        let error = fails(backup(&node, path, &[]));
        assert!(error.contains("No space left") && error.contains(path.to_str().expect("UTF-8")), "{error}");
        assert_eq!(verified(path)["messages"], 10);
        assert_eq!(disk.free_bytes(), free_bytes, "the incomplete files are deleted");
        assert_reported(&node, &format!("{}: No space left", path.display()));
    }
    assert_holds(&node, "q", 0..200, BYTES);
}

#[test]
fn a_restore_that_would_fill_the_disk_is_refused_and_a_full_node_can_be_backed_up() {
    let Some(disk) = SmallDisk::mount(16) else { return };
    let (source, path) = node_with("", 1500);
    succeeds(backup(&source, &path, &[]));
    let config = Setup::config("message_log.file_size = 1MiB\ndisk_free_limit.absolute = 4MB\n");
    let target = Node::start_as(Setup { data_dir: Some(disk.data_dir()), ..config });
    for options in [&["--dry-run"][..], &[]] {
        let error = fails(restore(&target, &path, options));
        assert!(error.contains("disk space") && error.contains("Nothing has changed"), "{error}");
    }
    declare(&target, "q", FieldTable::default());
    fill(&target, "q", 0..100, BYTES);
    disk.fill(1 << 20);
    eventually("the disk alarm is set", || target.ctl_ok(&["status"]).contains("isk space alarm"));
    let rescued = source.directory().join("rescued");
    // A backup is cancelled if the disk becomes full while it runs.
    eventually("the full node is backed up", || backup(&target, &rescued, &[]).status.success());
    succeeds(restore(&source, &rescued, &["--if-exists", "replace"]));
    assert_holds(&source, "q", 0..100, BYTES);
}

#[test]
fn a_stream_that_waits_for_disk_space_does_not_prevent_a_backup() {
    let Some(disk) = SmallDisk::mount(16) else { return };
    let config = Setup::config("message_log.file_size = 1MiB\ndisk_free_limit.absolute = 0\n");
    let node = Node::start_as(Setup { data_dir: Some(disk.data_dir()), ..config });
    declare(&node, "q", FieldTable::default());
    declare(&node, "s", table([("x-queue-type", text("stream"))]));
    ["q", "s"].into_iter().for_each(|name| fill(&node, name, 0..3, BYTES));
    let path = node.directory().join("daily");
    succeeds(backup(&node, &path, &[]));
    disk.fill(0);
    fill(&node, "s", 3..4, BYTES);
    // A backup is cancelled if the node notices the full disk while it runs.
    eventually("the backup is incomplete", || backup(&node, &path, &[]).status.code() == Some(3));
    let (target, incomplete) = (Node::start(), path.join("incomplete"));
    assert!(succeeds(restore(&target, &incomplete, &[])).contains("wait for disk space"));
    assert_holds(&target, "q", 0..3, BYTES);
    assert_eq!(target.ctl_ok(&["export_stream", "s"]).lines().count(), 3);

    disk.empty();
    eventually("the backup is complete", || backup(&node, &path, &[]).status.success());
    assert_eq!(verified(&path)["messages"], 7);
}

#[test]
fn a_corrupt_backup_is_refused_before_anything_changes() {
    let ((source, path), target) = (node_with("", 60), Node::start());
    succeeds(backup(&source, &path, &[]));
    fill(&source, "q", 60..120, BYTES);
    succeeds(backup(&source, &path, &[]));
    for name in ["manifest", "00000002.wmqdata"] {
        let (file, good) = (path.join(name), fs::read(path.join(name)).expect("a file"));
        let mut flipped = good.clone();
        flipped[good.len() - 100] ^= 1;
        let other = fs::read(path.join("00000001.wmqdata")).expect("a file");
        for bad in [Some(&flipped[..]), Some(&good[..good.len() - 1]), Some(&other), None] {
            bad.map_or_else(|| fs::remove_file(&file), |bad| fs::write(&file, bad)).expect("changed");
            assert!(fails(restore(&target, &path, &[])).contains(name));
            assert_eq!(target.ctl_ok(&["list_queues", "--silent"]), "");
        }
        fs::write(&file, good).expect("written");
    }
    // The next backup copies everything again if a data file is missing.
    fs::remove_file(path.join("00000001.wmqdata")).expect("removed");
    succeeds(backup(&source, &path, &[]));
    assert_eq!(verified(&path)["messages"], 120);
}

#[test]
fn a_message_that_is_too_large_for_the_target_is_refused_before_anything_changes() {
    let ((source, path), target) = (node_with("", 0), Node::start_with("max_message_size = 1000\n"));
    fill(&source, "q", 0..1, 2_000_000);
    succeeds(backup(&source, &path, &[]));
    assert!(fails(restore(&target, &path, &[])).contains("max_message_size"));
    assert_eq!(target.ctl_ok(&["list_queues", "--silent"]), "");
}

/// Withholds the node's response to the plan of a restore, runs `meanwhile`, and kills the command.
pub(crate) fn interrupt_after_definitions(target: &Node, path: &Path, meanwhile: impl FnOnce()) {
    let proxy = tempfile::tempdir().expect("a directory");
    let listener = UnixListener::bind(proxy.path().join("ctl.sock")).expect("a socket");
    let mut killed = command("restore", proxy.path(), path, &[]).spawn().expect("it runs");
    let (mut client, _) = listener.accept().expect("the command connects");
    let mut node = UnixStream::connect(target.data_dir().join("ctl.sock")).expect("the node listens");
    let [mut from, mut to] = [&client, &node].map(|socket| socket.try_clone().expect("a socket"));
    std::thread::spawn(move || io::copy(&mut from, &mut to));
    let (mut response, mut byte) = (Vec::new(), [0]);
    while !response.ends_with(b"\"problems\"") {
        node.read_exact(&mut byte).and_then(|()| client.write_all(&byte)).expect("copied");
        response.extend(byte);
    }
    meanwhile();
    killed.kill().and_then(|()| killed.wait()).expect("killed");
}

#[test]
fn an_interrupted_restore_without_queued_messages_is_reported() {
    let (node, path) = node_with("", 0);
    succeeds(backup(&node, &path, &[]));
    interrupt_after_definitions(&node, &path, || {});
    assert_eq!(backup(&node, &path, &[]).status.code(), Some(3));
    assert_reported(&node, "restore was interrupted");
    succeeds(restore(&node, &path, &[]));
    succeeds(backup(&node, &path, &[]));
}

#[test]
fn a_restore_whose_command_has_exited_before_the_first_change_removes_nothing() {
    let (node, path) = node_with("", 1);
    succeeds(backup(&node, &path, &[]));
    fill(&node, "q", 1..3, BYTES);
    let proxy = tempfile::tempdir().expect("a directory");
    let listener = UnixListener::bind(proxy.path().join("ctl.sock")).expect("a socket");
    let mut cancelled = command("restore", proxy.path(), &path, &["--if-exists", "replace"]).spawn().expect("it runs");
    let (mut client, _) = listener.accept().expect("the command connects");
    let mut server = UnixStream::connect(node.data_dir().join("ctl.sock")).expect("the node listens");
    let pass_line = |mut from: &UnixStream, mut to: &UnixStream| {
        let mut byte = [0];
        while byte != *b"\n" {
            from.read_exact(&mut byte).and_then(|()| to.write_all(&byte)).expect("copied");
        }
    };
    pass_line(&client, &server);
    pass_line(&server, &client);
    // The command sends its plan, and exits because no report can follow.
    let mut plan = Vec::new();
    client.shutdown(Shutdown::Write).and_then(|()| client.read_to_end(&mut plan)).expect("the plan is read");
    cancelled.wait().expect("it exits");
    node.freeze_while(|| server.write_all(&plan).and_then(|()| server.shutdown(Shutdown::Write))).expect("sent");
    io::copy(&mut server, &mut io::sink()).expect("the node ends the transfer");
    assert_holds(&node, "q", 0..3, BYTES);
    succeeds(backup(&node, &path, &[]));
}

#[test]
fn the_files_of_a_backup_directory_are_not_overwritten() {
    let (node, path) = node_with("", 3);
    succeeds(backup(&node, &path, &[]));
    for name in file_names(&path) {
        assert!(fails(backup(&node, &path.join(name), &[])).contains("part of a backup directory"));
    }
    assert_eq!(verified(&path)["messages"], 3);
}

/// A restored stream keeps its timestamps. After a rollback, it also reuses the offsets of the stream in the previous backup.
#[test]
fn a_backup_after_a_rollback_and_a_restore_reuses_no_other_messages() {
    let (source, mut node) = (Node::start(), Node::start());
    let [other, daily, cold] = ["other", "daily", "cold"].map(|name| source.directory().join(name));
    for node in [&source, &node] {
        declare(node, "s", table([("x-queue-type", text("stream"))]));
    }
    node.kill();
    assert!(Command::new("cp").arg("-a").arg(node.data_dir()).arg(&cold).status().expect("cp runs").success());
    node.restart();
    for (node, path, first) in [(&source, &other, 0), (&node, &daily, 10)] {
        fill(node, "s", first..first + 1, 0);
        succeeds(backup(node, path, &[]));
    }
    node.kill();
    fs::remove_dir_all(node.data_dir()).and_then(|()| fs::rename(&cold, node.data_dir())).expect("rolled back");
    node.restart();
    succeeds(restore(&node, &other, &[]));
    assert!(succeeds(backup(&node, &daily, &[])).contains("Copied 1 new messages"));
}

/// The node and the backup directory are those of the previous test, before its last backup.
#[test]
fn the_first_format_of_the_last_restore_prevents_the_reuse_of_an_older_backup() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/data/restored.tar.gz");
    assert!(
        Command::new("tar").args(["-xzf", archive, "-C"]).arg(directory.path()).status().expect("tar runs").success()
    );
    let node = Node::start_as(Setup::on(&directory.path().join("alone")));
    assert!(succeeds(backup(&node, &directory.path().join("daily"), &[])).contains("Copied 1 new messages"));
    assert!(!node.ctl_ok(&["list_global_parameters"]).contains("backup/"));
}
