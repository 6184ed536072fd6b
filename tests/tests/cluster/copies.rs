//! Copies of data directories that start beside their running cluster, with its secret, do not change it.

use std::ffi::OsString;
use std::fs;
use std::path::Path;

use warrenmq_tests::cluster::{Cluster, free_address};
use warrenmq_tests::{Node, Setup, Starting, Wire, eventually};

use crate::catch_up_and_repair::{await_compaction, declare, fill, flip, newest_log_file};
use crate::one_history::copy;

const COUNT: usize = 150;

/// A running cluster, and a cold backup of each node in `directory`. The backups have the addresses of the members in a snapshot.
fn cluster_with_backups(directory: &Path) -> Cluster {
    let mut cluster = Cluster::start_with(crate::catch_up_and_repair::CONFIG);
    declare(cluster.node(0));
    fill(cluster.node(0), 0..COUNT);
    cluster.is_whole();
    cluster.nodes().into_iter().for_each(await_compaction);
    let originals = cluster.nodes().map(Node::data_dir);
    (0..3).for_each(|number| cluster.kill(number));
    (0..3).for_each(|number| copy(&originals[number], &directory.join(number.to_string())));
    cluster.start_missing();
    cluster.is_whole();
    cluster
}

/// The setup of a node's backup, with other values for these options.
fn setup_of_copy(cluster: &Cluster, number: usize, directory: &Path, options: &[(&str, &str)]) -> Setup {
    let mut setup = Setup { data_dir: Some(directory.join(number.to_string())), ..cluster.setup(number).clone() };
    for (option, value) in options {
        let at = setup.arguments.iter().position(|word| word == option).expect("each node has the option");
        setup.arguments[at + 1] = OsString::from(value);
    }
    setup
}

#[track_caller]
fn assert_is_unchanged(cluster: &Cluster) {
    cluster.is_whole();
    Wire::open(cluster.node(0)).has_ready("queue", COUNT as u32);
}

#[test]
fn a_restore_drill_with_a_new_node_list_forms_its_own_cluster() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = cluster_with_backups(directory.path());
    let (names, addresses) = (["x", "y", "z"], [(); 3].map(|()| free_address().to_string()));
    let peers = [0, 1, 2].map(|number| format!("{}={}", names[number], addresses[number])).join(",");
    // No connected original keeps its copy out, and no copy takes the place of the third original.
    cluster.stop(0);
    let begin = |number: usize| {
        let options = [("--node-name", names[number]), ("--cluster-listen", &addresses[number]), ("--peers", &peers)];
        Starting::begin(setup_of_copy(&cluster, number, directory.path(), &options))
    };
    let drill = [0, 1].map(begin).map(|node| node.end().expect("the copies are a majority"));
    drill[0].ctl_ok(&["purge_queue", "queue"]);
    // A new member learns the addresses from a snapshot that has the new names.
    fill(&drill[0], 0..COUNT);
    drill.iter().for_each(await_compaction);
    fs::remove_dir_all(directory.path().join("2")).expect("the backup exists");
    let empty = begin(2).end().expect("it joins the copies");
    eventually("the drill is complete", || empty.ctl_ok(&["cluster_status"]).matches("has all data").count() == 3);
    let log = cluster.node(2).log();
    assert!(names.iter().all(|name| !log.contains(&format!("node=\"{name}\""))), "{log}");
    cluster.start_missing();
    assert_is_unchanged(&cluster);
}

#[test]
fn a_corrupt_copy_with_a_new_node_list_does_not_repair_itself_from_the_original_cluster() {
    let mut cluster = Cluster::start();
    declare(cluster.node(0));
    // The log then names more members than the cluster has.
    for number in [0, 1] {
        cluster.is_whole();
        cluster.lose_disk(number);
        cluster.start_one(number);
    }
    fill(cluster.node(0), 0..COUNT);
    cluster.is_whole();
    let (directory, original) = (tempfile::tempdir().expect("a temporary directory"), cluster.node(2).data_dir());
    cluster.stop(2);
    copy(&original, &directory.path().join("2"));
    // The corruption is in the body of the first message, so the membership changes stay readable.
    let log = newest_log_file(&directory.path().join("2"));
    let body = fs::read(&log).expect("the file is readable").windows(64).position(|bytes| bytes == [b'0'; 64]);
    flip(&log, body.expect("the log has a message") as u64);

    let [x, y, z] = [(); 3].map(|()| free_address().to_string());
    for peers in [format!("x={x},y={y},z={z}"), format!("z={z}")] {
        let options = [("--node-name", "z"), ("--cluster-listen", z.as_str()), ("--peers", peers.as_str())];
        let mut corrupt = setup_of_copy(&cluster, 2, directory.path(), &options);
        corrupt.config.get_or_insert_default().push_str("cluster_formation.discovery_retry_limit = 2\n");
        let refusal = Node::try_start(corrupt).err().expect("the copy does not start");
        assert!(refusal.reason().contains("no running node confirms"), "{}", refusal.reason());
    }
    cluster.start_missing();
    assert_is_unchanged(&cluster);
}

#[test]
fn a_copy_does_not_take_the_place_of_its_connected_original() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let cluster = cluster_with_backups(directory.path());
    let address = free_address().to_string();
    let copy = Starting::begin(setup_of_copy(&cluster, 0, directory.path(), &[("--cluster-listen", &address)]));
    for number in [1, 2] {
        eventually("the copy is refused", || {
            cluster.node(number).log().contains("copy of the data directory of a connected")
        });
    }
    assert_is_unchanged(&cluster);
    copy.ctl(&["shutdown"]);
    assert!(copy.end().is_err(), "it has no majority");
    assert!(!cluster.node(0).data_dir().join("quarantine-1").exists());

    // A repair would join under a new member ID.
    flip(&newest_log_file(&directory.path().join("0")), 20);
    let mut corrupt = setup_of_copy(&cluster, 0, directory.path(), &[("--cluster-listen", &address)]);
    corrupt.config.get_or_insert_default().push_str("cluster_formation.discovery_retry_limit = 2\n");
    let refusal = Node::try_start(corrupt).err().expect("the copy does not start");
    assert!(refusal.reason().contains("a copy of the data directory of a running member"), "{}", refusal.reason());
    assert!(!refusal.reason().contains("empty data directory"), "{}", refusal.reason());
}

#[test]
fn members_whose_node_lists_name_no_other_member_are_not_taken_for_copies() {
    let mut cluster = Cluster::start();
    // A list gives the node the listed name, so the names need their host from the start.
    let joined = [(3, "d@one"), (4, "e@two")];
    joined.into_iter().for_each(|(number, name)| crate::scaling::join(&mut cluster, name, "", number - 1));
    let is_complete = |cluster: &Cluster| cluster.status(0).matches("has all data").count() == 5;
    eventually("all nodes have all data", || is_complete(&cluster));
    // Each of the two has then joined through the other, as after a failback.
    for command in [&["stop_app"][..], &["reset"], &["join_cluster", cluster.address(4)], &["start_app"]] {
        cluster.node(3).ctl_ok(command);
    }
    for (number, name) in joined {
        let (own, absent) = (cluster.address(number).to_owned(), free_address());
        cluster.configure(number, &format!("cluster_formation.classic_config.nodes.1 = {name}={own}"));
        cluster.configure(number, &format!("cluster_formation.classic_config.nodes.2 = other-{name}={absent}"));
    }
    eventually("all nodes have all data again", || is_complete(&cluster));
    (3..5).for_each(|number| cluster.stop(number));
    cluster.start_missing();
    let running = |number| {
        let status = cluster.status(number);
        status.split_once("Running Nodes\n\n").map(|(_, rest)| rest.lines().take_while(|line| !line.is_empty()).count())
    };
    eventually("the two nodes are connected", || [3, 4].map(running) == [Some(5); 2]);
}
