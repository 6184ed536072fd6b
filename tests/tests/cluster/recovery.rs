//! `warrenmq recover`, and what happens to the other members afterwards. `tests/docs` runs the runbook itself.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use amq_protocol::protocol::confirm;
use rustix::process::Signal;
use warrenmq_tests::cluster::{Cluster, NAMES};
use warrenmq_tests::methods::{queue_declare, table, text};
use warrenmq_tests::node::binary;
use warrenmq_tests::{Node, Setup, Starting, Wire, With, eventually};

use crate::catch_up_and_repair as backlog;
use crate::stale_decisions::Roles;

/// Publishes confirmed messages to a durable queue.
#[track_caller]
pub(crate) fn fill(node: &Node, queue: &str, kind: &str, count: u64) {
    let mut client = Wire::open(node);
    let arguments = table([("x-queue-type", text(kind))]);
    client.call(queue_declare(queue).with(|m| (m.durable, m.arguments) = (true, arguments)));
    client.call(confirm::Select::default());
    (1..=count).for_each(|number| _ = client.publish("", queue, number.to_string()));
    client.all_confirmed(1..=count);
}

pub(crate) fn data_dir(cluster: &Cluster, number: usize) -> &Path {
    cluster.setup(number).data_dir.as_deref().expect("each node has its own")
}

/// Waits until the first node's log has the address of the second.
#[track_caller]
fn await_recorded_address(cluster: &Cluster) {
    await_logged(cluster, 0, cluster.address(1));
}

#[track_caller]
pub(crate) fn await_logged(cluster: &Cluster, number: usize, text: &str) {
    eventually("the log has the text", || {
        let log =
            std::fs::File::open(data_dir(cluster, number).join("log/00000000000000000001.log")).expect("a log file");
        let mut bytes = Vec::new();
        log.take(4 << 20).read_to_end(&mut bytes).expect("the log is readable");
        String::from_utf8_lossy(&bytes).contains(text)
    });
}

/// Runs `warrenmq recover` without input. Returns whether it succeeded, and its output.
fn recover(cluster: &Cluster, data_dir: &Path, options: &[&str]) -> (bool, String) {
    let secret = cluster.setup(0).arguments.iter().skip_while(|word| *word != "--cluster-secret-file").take(2);
    let peer = |(number, name)| {
        format!("cluster_formation.classic_config.nodes.{number} = {name}={}\n", cluster.address(number))
    };
    let config = tempfile::Builder::new().suffix(".conf").tempfile().expect("a temporary file");
    std::fs::write(&config, NAMES.into_iter().enumerate().map(peer).collect::<String>()).expect("a configuration");
    let mut command = Command::new(binary());
    command.args(["recover", "--config"]).arg(config.path()).arg("--data-dir").arg(data_dir).args(secret).args(options);
    let output = command.stdin(Stdio::null()).output().expect("the binary runs");
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8"))
}

#[track_caller]
fn assert_refused((succeeded, output): (bool, String), reason: &str) {
    assert!(!succeeded && output.contains(reason), "{output}");
}

#[track_caller]
pub(crate) fn assert_recovers(cluster: &Cluster, data_dir: &Path) {
    let (succeeded, output) = recover(cluster, data_dir, &["--yes"]);
    assert!(succeeded, "{output}");
}

#[test]
fn recovery_is_refused_unless_it_is_needed_and_confirmed() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    let dir = data_dir(&cluster, 0).to_owned();
    assert_refused(recover(&cluster, &dir, &["--yes"]), "if the node is running, stop it first");
    let mistyped = dir.join("mistyped");
    assert_refused(recover(&cluster, &mistyped, &["--yes"]), "contains no node's data");
    assert!(!mistyped.exists());
    cluster.stop(0);
    assert_refused(recover(&cluster, &dir, &["--yes"]), "no recovery is needed");
    cluster.kill(1);
    cluster.kill(2);
    assert_refused(recover(&cluster, &dir, &[]), "recovery was not confirmed");
    assert!(recover(&cluster, &dir, &["--dry-run"]).0);
    let force_boot = Command::new(binary()).args(["ctl", "force_boot", "--data-dir"]).arg(&dir).output().unwrap();
    assert!(force_boot.status.success() && String::from_utf8_lossy(&force_boot.stdout).contains("warrenmq recover"));
    // None of these commands has changed the node.
    cluster.start_missing();
    cluster.is_whole();
}

#[test]
fn a_majority_that_returns_during_the_prompt_prevents_the_recovery() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    await_recorded_address(&cluster);
    (0..3).for_each(|number| cluster.kill(number));
    let peers = NAMES.into_iter().enumerate().map(|(number, name)| format!("{name}={}", cluster.address(number)));
    let secret = cluster.setup(0).arguments.iter().skip_while(|word| *word != "--cluster-secret-file").take(2);
    let mut command = Command::new(binary());
    command.args(["recover", "--peers", &peers.collect::<Vec<_>>().join(","), "--data-dir"]);
    command.arg(data_dir(&cluster, 0)).args(secret).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut process = command.spawn().expect("the binary runs");
    let mut report = BufReader::new(process.stdout.take().expect("a pipe")).lines().map_while(Result::ok);
    assert!(report.any(|line| line.contains("Recovery continues with")), "the first check passes");

    (1..3).for_each(|number| cluster.configure(number, "cluster.full_restart_timeout = 500"));
    cluster.begin_to_start(2);
    (1..3).for_each(|number| cluster.start_one(number));
    process.stdin.take().expect("a pipe").write_all(b"yes\n").expect("the command reads its input");
    let output = process.wait_with_output().expect("the command ends");
    assert_refused((output.status.success(), String::from_utf8_lossy(&output.stderr).into()), "no recovery is needed");
}

#[test]
fn a_healthy_majority_is_noticed_without_the_secret_and_with_corrupt_data() {
    let mut cluster = Cluster::start();
    fill(cluster.node(0), "orders", "quorum", 10);
    cluster.is_whole();
    await_recorded_address(&cluster);
    cluster.stop(0);
    let dir = data_dir(&cluster, 0).to_owned();
    let without_configuration = || {
        let output = Command::new(binary()).args(["recover", "--yes", "--data-dir"]).arg(&dir).output().unwrap();
        (output.status.success(), String::from_utf8(output.stderr).expect("UTF-8"))
    };
    assert_refused(without_configuration(), "--cluster-secret-file");

    let log = std::fs::File::options().write(true).open(dir.join("log/00000000000000000001.log")).expect("a log file");
    log.write_all_at(&[0; 64], 4096).expect("the first frame is overwritten");
    assert_refused(recover(&cluster, &dir, &["--yes"]), "other members of the cluster are running");
    // Only the log has the addresses now.
    assert_refused(without_configuration(), "--cluster-secret-file");
    cluster.kill(1);
    cluster.kill(2);
    assert!(recover(&cluster, &dir, &["--dry-run"]).0);
}

#[test]
fn a_node_that_has_lost_all_addresses_is_not_recovered_without_a_node_list() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    cluster.stop(0);
    let dir = data_dir(&cluster, 0);
    std::fs::remove_dir_all(dir.join("log")).expect("the log exists");
    // The refusal names --peers if no address remains, and the secret if a snapshot has the addresses.
    let output = Command::new(binary()).args(["recover", "--yes", "--data-dir"]).arg(dir).output().unwrap();
    let said = String::from_utf8(output.stderr).expect("UTF-8");
    assert_refused((output.status.success(), said), "cannot check whether the cluster still has a majority");
}

#[test]
fn a_healthy_majority_is_noticed_with_a_wrong_secret() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    await_recorded_address(&cluster);
    cluster.stop(0);
    let secret = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&secret, "the-secret-of-another-cluster-0123456789").expect("a secret");
    let mut command = Command::new(binary());
    command.args(["recover", "--yes", "--data-dir"]).arg(data_dir(&cluster, 0));
    let output = command.arg("--cluster-secret-file").arg(secret.path()).output().expect("the binary runs");
    let said = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
    assert_refused((output.status.success(), said), "nodes are running at");
}

#[test]
fn a_node_that_answers_in_another_protocol_counts_as_running() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    (0..3).for_each(|number| cluster.stop(number));
    let listener = std::net::TcpListener::bind(cluster.address(1)).expect("the address is free");
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            // What a TLS listener answers to a plain handshake: a fatal alert.
            let _ = socket.read(&mut [0; 4096]);
            let _ = std::io::Write::write_all(&mut socket, b"\x15\x03\x03\0\x02\x02\x32");
        }
    });
    assert_refused(recover(&cluster, data_dir(&cluster, 0), &["--yes"]), "nodes are running at");
}

#[test]
fn a_healthy_majority_is_noticed_if_it_has_joined_since_the_copy_was_made() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    let directory = tempfile::tempdir().expect("a temporary directory");
    let copy = directory.path().join("copy");
    cluster.stop(0);
    assert!(Command::new("cp").arg("-a").args([data_dir(&cluster, 0), &copy]).status().expect("cp runs").success());
    cluster.start_missing();
    for number in [1, 2] {
        cluster.is_whole();
        cluster.lose_disk(number);
        cluster.start_missing();
    }
    cluster.is_whole();
    cluster.stop(0);
    assert_refused(recover(&cluster, &copy, &["--yes"]), "this copy is outdated");
}

/// A cluster of four nodes, and the number of the fourth.
fn start_four_nodes() -> (Cluster, usize) {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    let (founder, fourth) = (cluster.address(0).to_owned(), cluster.start_single("d@localhost"));
    for words in [&["stop_app"][..], &["join_cluster", &founder], &["start_app"]] {
        cluster.node(fourth).ctl_ok(words);
    }
    eventually("it has all data", || cluster.status(fourth).matches("has all data").count() == 4);
    (cluster, fourth)
}

#[test]
fn a_cluster_survives_a_failure_directly_after_the_removal_of_a_voter() {
    let (mut cluster, fourth) = start_four_nodes();
    cluster.stop(fourth);
    eventually("the node is removed", || cluster.node(0).ctl(&["forget_cluster_node", "d@localhost"]).status.success());
    cluster.kill(2);
    (0..24).for_each(|number| fill(cluster.node(0), &format!("queue-{number}"), "quorum", 1));
}

#[test]
fn a_removed_member_cannot_be_recovered_while_its_former_cluster_runs() {
    let (mut cluster, fourth) = start_four_nodes();
    // The copy of the fourth node lists four members, so two of them are no majority.
    for (number, name) in [(fourth, "d@localhost"), (2, NAMES[2])] {
        cluster.stop(number);
        eventually("the node is removed", || cluster.node(0).ctl(&["forget_cluster_node", name]).status.success());
    }
    cluster.stop(1);
    assert_refused(recover(&cluster, data_dir(&cluster, fourth), &["--yes"]), "does not list");
    cluster.stop(0);
    assert!(recover(&cluster, data_dir(&cluster, fourth), &["--dry-run"]).0);
}

#[test]
fn a_restarted_node_that_has_missed_a_join_does_not_make_a_newer_copy_outdated() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    cluster.stop(2);
    let (founder, fourth) = (cluster.address(0).to_owned(), cluster.start_one_single("d@localhost", ""));
    for words in [&["stop_app"][..], &["join_cluster", &founder], &["start_app"]] {
        cluster.node(fourth).ctl_ok(words);
    }
    fill(cluster.node(fourth), "orders", "quorum", 1);
    [fourth, 0, 1].into_iter().for_each(|number| cluster.kill(number));
    cluster.begin_to_start(2);
    let dry_run = || recover(&cluster, data_dir(&cluster, fourth), &["--dry-run"]);
    eventually("the older node responds", || dry_run().1.contains("running; it may have newer data"));
    let (succeeded, output) = dry_run();
    // The cluster can stop the older node only after its start has completed.
    cluster.start_missing();
    assert!(succeeded, "{output}");
}

#[test]
fn a_recovered_node_does_not_start_beside_a_majority_that_has_returned() {
    let mut cluster = continue_beside_pending_recovery();
    assert_recovery_does_not_start(cluster.setup(0).clone());
    cluster.lose_disk(0);
    cluster.start_missing();
    Wire::open(cluster.node(0)).has_ready("orders", 3);
}

#[test]
fn a_recovered_node_does_not_start_beside_a_majority_that_has_no_leader_yet() {
    let mut cluster = Cluster::start_with("cluster.full_restart_timeout = 600000\n");
    cluster.is_whole();
    (0..3).for_each(|number| cluster.kill(number));
    assert_recovers(&cluster, data_dir(&cluster, 0));
    for number in [1, 2] {
        cluster.begin_to_start(number);
        eventually("the node listens for peers", || std::net::TcpStream::connect(cluster.address(number)).is_ok());
    }
    assert_recovery_does_not_start(cluster.setup(0).clone());
}

/// The first node is recovered by mistake while all nodes are stopped. The others then continue without it.
fn continue_beside_pending_recovery() -> Cluster {
    let mut cluster = Cluster::start_with("cluster.full_restart_timeout = 500\n");
    cluster.is_whole();
    (0..3).for_each(|number| cluster.kill(number));
    assert_recovers(&cluster, data_dir(&cluster, 0));
    cluster.begin_to_start(1);
    [2, 1].into_iter().for_each(|number| cluster.start_one(number));
    fill(cluster.node(1), "orders", "quorum", 3);
    cluster
}

#[track_caller]
fn assert_recovery_does_not_start(setup: Setup) {
    let refusal = Node::try_start(setup).err().expect("the others can have newer data");
    assert!(refusal.reason().contains("the other members have a majority again"), "{}", refusal.reason());
}

#[test]
fn a_refused_recovery_does_not_run_when_the_majority_is_down_later() {
    let mut cluster = continue_beside_pending_recovery();
    assert_refused(recover(&cluster, data_dir(&cluster, 0), &["--yes"]), "no recovery is needed");
    assert_recovery_does_not_start(cluster.setup(0).clone());
    (1..3).for_each(|number| cluster.kill(number));
    assert_recovery_does_not_start(cluster.setup(0).clone());
    let (_, report) = recover(&cluster, data_dir(&cluster, 0), &["--dry-run"]);
    assert!(report.contains("this node refuses to start"), "{report}");
    std::fs::remove_file(data_dir(&cluster, 0).join("dismissed")).expect("the refusal is stored");
    cluster.start_one(0);
}

#[test]
fn a_recovered_node_does_not_start_beside_a_member_that_has_had_a_majority_since() {
    let mut cluster = continue_beside_pending_recovery();
    cluster.kill(2);
    assert_recovery_does_not_start(cluster.setup(0).clone());
}

#[test]
fn a_recovered_node_does_not_start_beside_a_member_that_has_joined_since() {
    let mut cluster = continue_beside_pending_recovery();
    crate::scaling::join(&mut cluster, "d", "", 1);
    let mut setup = cluster.setup(0).clone();
    // The node list leads to node d, which this copy does not know.
    let peers = setup.arguments.iter().position(|it| it == "--peers").expect("the node has a list") + 1;
    let list = setup.arguments[peers].to_string_lossy().replace(cluster.address(1), cluster.address(3));
    setup.arguments[peers] = list.into();
    (1..3).for_each(|number| cluster.kill(number));
    assert_recovery_does_not_start(setup.clone());
    std::fs::remove_file(data_dir(&cluster, 0).join("dismissed")).expect("the refusal is stored");
    setup.arguments.push("--accept-damage".into());
    assert_recovery_does_not_start(setup);
}

#[test]
fn a_recovered_node_does_not_start_beside_members_that_reject_its_secret() {
    let cluster = continue_beside_pending_recovery();
    let secret = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&secret, "the-secret-of-another-cluster-0123456789").expect("a secret");
    let mut setup = cluster.setup(0).clone();
    let option = setup.arguments.iter().position(|it| it == "--cluster-secret-file").expect("the node has a secret");
    setup.arguments[option + 1] = secret.path().into();
    let refusal = Node::try_start(setup).err().expect("the others have newer data");
    assert!(refusal.reason().contains("nodes are running at"), "{}", refusal.reason());
    assert!(!data_dir(&cluster, 0).join("dismissed").exists());
}

#[test]
fn a_start_with_accept_damage_notices_a_majority_that_has_no_leader_yet() {
    let mut cluster = Cluster::start_with("cluster.full_restart_timeout = 600000\n");
    cluster.is_whole();
    await_recorded_address(&cluster);
    (0..3).for_each(|number| cluster.stop(number));
    let log = std::fs::File::options().write(true).open(data_dir(&cluster, 0).join("log/00000000000000000001.log"));
    log.and_then(|log| log.write_all_at(&[0; 64], 4096)).expect("the first frame is overwritten");
    assert_recovers(&cluster, data_dir(&cluster, 0));
    for number in [1, 2] {
        cluster.begin_to_start(number);
        eventually("the node listens for peers", || std::net::TcpStream::connect(cluster.address(number)).is_ok());
    }
    let mut setup = cluster.setup(0).clone();
    setup.arguments.push("--accept-damage".into());
    assert_recovery_does_not_start(setup);
}

#[test]
fn a_selection_from_before_a_recovery_is_refused() {
    let mut cluster = Cluster::start();
    fill(cluster.node(0), "orders", "quorum", 3);
    cluster.is_whole();
    let listing = cluster.node(0).ctl_ok(&["-q", "browse_messages", "orders", "generation"]);
    let generation = listing.lines().last().expect("the queue has messages");
    (0..3).for_each(|number| cluster.kill(number));
    assert_recovers(&cluster, data_dir(&cluster, 0));
    cluster.start_one(0);
    let (_, error) =
        cluster.node(0).ctl_fails(&["delete_messages", "orders", "--sequences", "0", "--generation", generation]);
    assert!(error.contains("browse it again"), "{error}");
}

#[test]
fn a_new_queue_has_no_messages_of_a_queue_whose_declaration_the_survivor_has_missed() {
    /// A reused ID has an effect only on the same shard.
    const QUEUES: usize = 120;
    // The long election timeout keeps the leaders in place.
    let (mut cluster, links) = Cluster::start_with_proxies("cluster.election_timeout = 10000\n", |_| {});
    cluster.is_whole();
    let Roles { owner: survivor, far, near } = Roles::of(&cluster);
    // The ID of a stream is higher than those of all later queues.
    fill(cluster.node(survivor), "events", "stream", 1);
    links.block(&[(far, survivor)]);
    // Concurrent declarations share their syncs, so they end before the election timeout.
    let (node, numbers) = (cluster.node(near), Vec::from_iter(0..QUEUES));
    let fill_lost = |number: &usize| fill(node, &format!("lost{number}"), "classic", 1);
    std::thread::scope(|scope| {
        numbers[..QUEUES - 1].chunks(8).for_each(|numbers| _ = scope.spawn(|| numbers.iter().for_each(fill_lost)));
    });
    fill_lost(&(QUEUES - 1));
    await_logged(&cluster, survivor, &format!("lost{}", QUEUES - 1));
    [survivor, near, far].into_iter().for_each(|number| cluster.kill(number));

    assert_recovers(&cluster, data_dir(&cluster, survivor));
    let recovered = Node::start_as(cluster.setup(survivor).clone());
    if recovered.ctl_ok(&["list_queues", "name"]).lines().any(|name| name == "lost0") {
        return warrenmq_tests::power::skipped("the survivor received the declarations before it was killed");
    }
    assert!(recovered.log().contains("metadata is older than its shards"), "{}", recovered.log());
    for queue in (0..QUEUES).map(|number| format!("new{number}")) {
        fill(&recovered, &queue, "classic", 1);
        assert_eq!(Wire::open(&recovered).ready(&queue), 1, "{queue}");
    }
}

#[test]
fn a_reset_does_not_complete_a_pending_recovery() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    fill(cluster.node(0), "orders", "quorum", 3);
    cluster.is_whole();
    cluster.node(0).ctl_ok(&["stop_app"]);
    (1..3).for_each(|number| cluster.kill(number));
    assert_recovers(&cluster, data_dir(&cluster, 0));
    cluster.begin_to_start(1);
    eventually("the node listens for peers", || std::net::TcpStream::connect(cluster.address(1)).is_ok());
    cluster.node(0).ctl_ok(&["reset"]);
    assert!(data_dir(&cluster, 0).join("before-reset-1").exists(), "the data is kept");
    cluster.start_missing();
    Wire::open(cluster.node(1)).has_ready("orders", 3);
}

#[test]
fn a_join_does_not_delete_data_that_was_moved_back_after_a_forced_reset() {
    assert_join_notices_data_that_was_moved_back(&["stop_app", "force_reset"]);
}

#[test]
fn a_join_does_not_delete_data_that_has_replaced_that_of_an_empty_node() {
    assert_join_notices_data_that_was_moved_back(&["stop_app", "force_reset", "start_app", "stop_app"]);
}

#[test]
fn a_join_does_not_delete_an_earlier_copy_of_the_same_node() {
    let mut cluster = Cluster::empty();
    let [number, other] = ["a", "b"].map(|name| cluster.start_single(name));
    let (node, dir, copy) =
        (cluster.node(number), data_dir(&cluster, number), tempfile::tempdir().expect("a directory"));
    fill(node, "orders", "quorum", 3);
    node.ctl_ok(&["stop_app"]);
    let stored = |dir: &Path| {
        let entries = std::fs::read_dir(dir).expect("the directory is readable").flatten().map(|entry| entry.path());
        Vec::from_iter(entries.filter(|path| path.is_dir() || path.is_file() && !path.ends_with("lock")))
    };
    let run = |command: &mut Command| assert!(command.status().expect("it runs").success());
    run(Command::new("cp").arg("-a").args(stored(dir)).arg(copy.path()));
    [&["start_app"][..], &["delete_queue", "orders"], &["stop_app"]]
        .iter()
        .for_each(|command| _ = node.ctl_ok(command));
    run(Command::new("rm").arg("-r").args(stored(dir)));
    run(Command::new("cp").arg("-a").args(stored(copy.path())).arg(dir));
    let (_, error) = node.ctl_fails(&["join_cluster", cluster.address(other)]);
    assert!(error.contains("1 durable queues"), "{error}");
}

fn assert_join_notices_data_that_was_moved_back(commands: &[&str]) {
    let mut cluster = Cluster::empty();
    let [node, other] = ["a", "b"].map(|name| cluster.start_single(name));
    fill(cluster.node(node), "orders", "quorum", 3);
    commands.iter().for_each(|command| _ = cluster.node(node).ctl_ok(&[command]));
    let dir = data_dir(&cluster, node);
    for entry in std::fs::read_dir(dir.join("before-reset-1")).expect("the data is kept").flatten() {
        let target = dir.join(entry.file_name());
        if target.is_dir() {
            std::fs::remove_dir_all(&target).expect("the new directory is removed");
        }
        std::fs::rename(entry.path(), target).expect("the file is moved back");
    }
    let (_, error) = cluster.node(node).ctl_fails(&["join_cluster", cluster.address(other)]);
    assert!(error.contains("1 durable queues"), "{error}");
    cluster.node(node).ctl_ok(&["start_app"]);
    assert_eq!(cluster.node(node).ctl_ok(&["list_queues", "-s", "messages"]), "3\n");
}

#[test]
fn a_node_does_not_join_a_node_that_waits_for_its_admission() {
    let mut cluster = Cluster::empty();
    let [a, b] = ["a", "b"].map(|name| cluster.start_single(name));
    cluster.node(b).ctl_ok(&["add_vhost", "kept"]);
    cluster.node(a).ctl_ok(&["stop_app"]);
    cluster.node(a).ctl_ok(&["join_cluster", cluster.address(b)]);
    cluster.node(b).ctl_ok(&["stop_app"]);
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.node(a).ctl(&["start_app"]));
        let (_, error) = cluster.node(b).ctl_fails(&["join_cluster", cluster.address(a)]);
        assert!(error.contains("has joined this node"), "{error}");
        cluster.node(b).ctl_ok(&["start_app"]);
    });
    eventually("the node has the definitions", || {
        cluster.node(a).ctl(&["list_permissions", "-p", "kept"]).status.success()
    });
}

#[test]
fn a_reset_that_has_timed_out_does_not_remove_the_node_later() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    cluster.node(0).ctl_ok(&["stop_app"]);
    (1..3).for_each(|number| cluster.kill(number));
    let path = data_dir(&cluster, 0).join("identity");
    let identity = std::fs::read(&path).expect("the node has an identity");
    assert_eq!(cluster.node(0).ctl_fails(&["reset", "--timeout", "1"]).0, 75);
    cluster.start_missing();
    cluster.node(0).ctl_ok(&["start_app"]);
    assert!(std::fs::read(&path).is_ok_and(|now| now == identity), "the node has its data");
    cluster.is_whole();
}

#[test]
fn a_force_reset_or_start_that_has_timed_out_behind_another_command_has_no_effect() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    cluster.node(0).ctl_ok(&["stop_app"]);
    (1..3).for_each(|number| cluster.kill(number));
    let (node, path) = (cluster.node(0), data_dir(&cluster, 0).join("identity"));
    let identity = std::fs::read(&path).expect("the node has an identity");
    std::thread::scope(|scope| {
        scope.spawn(|| node.ctl_fails(&["reset", "--timeout", "10"]));
        let is_blocked = || node.ctl(&["stop_app", "--timeout", "1"]).status.code() == Some(75);
        eventually("the reset blocks other commands", is_blocked);
        assert_eq!(node.ctl_fails(&["force_reset", "--force", "--timeout", "1"]).0, 75);
        assert_eq!(node.ctl_fails(&["start_app", "--timeout", "1"]).0, 75);
    });
    // This command waits for all earlier ones, and fails if one of them has started the broker.
    let (_, failure) = node.ctl_fails(&["reset", "--timeout", "2"]);
    assert!(!failure.contains("stop_app"), "{failure}");
    cluster.start_missing();
    cluster.node(0).ctl_ok(&["start_app"]);
    assert!(std::fs::read(&path).is_ok_and(|now| now == identity), "the node has its data");
}

#[test]
fn a_reset_is_refused_while_a_handover_is_pending() {
    let cluster = Cluster::start();
    cluster.is_whole();
    cluster.node(2).ctl_ok(&["stop_app"]);
    let retired = data_dir(&cluster, 2).join("before-reset-1");
    std::fs::create_dir(&retired).expect("a new directory");
    std::fs::write(retired.join("handover.wmqbackup"), "").expect("a new file");
    for command in ["reset", "force_reset"] {
        let (_, error) = cluster.node(2).ctl_fails(&[command]);
        assert!(error.contains("handover.wmqbackup has messages that the cluster lacks"), "{error}");
    }
    std::fs::remove_dir_all(retired).expect("the directory exists");
    cluster.node(2).ctl_ok(&["start_app"]);
    cluster.is_whole();
}

/// The first node is recovered, and the other two continue as the original cluster. Only that has the queue `orders`.
fn split_by_recovery() -> Cluster {
    let mut cluster = Cluster::start_with("cluster.full_restart_timeout = 500\n");
    cluster.is_whole();
    (0..3).for_each(|number| cluster.kill(number));
    assert_recovers(&cluster, data_dir(&cluster, 0));
    cluster.start_one(0);
    cluster.stop(0);
    cluster.begin_to_start(1);
    [2, 1].into_iter().for_each(|number| cluster.start_one(number));
    cluster.start_one(0);
    for number in [1, 2] {
        eventually("the split is reported", || {
            String::from_utf8_lossy(&cluster.node(number).ctl(&["problems"]).stdout)
                .contains("belong to different clusters")
        });
    }
    fill(cluster.node(1), "orders", "quorum", 3);
    cluster
}

#[test]
fn a_new_node_stays_in_the_running_cluster_that_it_has_joined_beside_a_recovered_node() {
    let mut cluster = split_by_recovery();
    for (number, name) in [(3, "d"), (4, "e")] {
        crate::scaling::join(&mut cluster, name, "", 1);
        Wire::open(cluster.node(number)).has_ready("orders", 3);
    }
}

#[test]
fn a_recovered_node_does_not_stop_a_majority_that_kept_serving() {
    let mut cluster = split_by_recovery();
    cluster.kill(2);
    let refusals = || cluster.node(0).log().matches("from before the recovery").count();
    let before = refusals();
    eventually("the remaining node is refused again", || refusals() >= before + 3);
    assert!(cluster.node(1).ctl(&["ping"]).status.success(), "{}", cluster.node(1).log());
    cluster.start_one(2);
    Wire::open(cluster.node(2)).has_ready("orders", 3);
}

#[test]
fn two_recovered_nodes_do_not_stop_a_majority_that_kept_serving() {
    const RECOVERED: [usize; 2] = [3, 4];
    let mut cluster = crate::scaling::start(5, "");
    eventually("all nodes have all data", || cluster.status(0).matches("has all data").count() == 5);
    (0..5).for_each(|number| cluster.kill(number));
    for number in RECOVERED {
        assert_recovers(&cluster, data_dir(&cluster, number));
        cluster.start_one(number);
        cluster.stop(number);
    }
    (0..3).for_each(|number| cluster.begin_to_start(number));
    (0..3).for_each(|number| cluster.start_one(number));
    fill(cluster.node(0), "orders", "quorum", 3);
    let await_refusals = |cluster: &Cluster, recovered: usize| {
        let is_refusal = |line: &&str| line.contains("from before the recovery") && line.contains("node=\"a\"");
        let refusals = || cluster.node(recovered).log().lines().filter(is_refusal).count();
        let before = refusals();
        eventually("the former member is refused", || refusals() >= before + 3);
    };
    let meet_both = |cluster: &mut Cluster| {
        for number in RECOVERED {
            cluster.start_one(number);
            await_refusals(cluster, number);
            cluster.stop(number);
        }
    };
    meet_both(&mut cluster);
    [1, 2].into_iter().for_each(|number| cluster.kill(number));
    meet_both(&mut cluster);
    assert!(cluster.node(0).ctl(&["ping"]).status.success(), "{}", cluster.node(0).log());
}

#[test]
fn a_recovery_that_fails_on_a_corrupt_log_keeps_the_files_of_a_stream() {
    const COUNT: usize = 150;
    let mut cluster = Cluster::start_with("message_log.file_size = 1MiB\n");
    backlog::declare(cluster.node(0));
    backlog::fill(cluster.node(0), 0..COUNT);
    backlog::assert_has_all(cluster.node(0), "stream", COUNT);
    (0..3).for_each(|number| cluster.kill(number));
    // Only the replay of the shards reads a file in the middle. The range has messages of the queue and of the stream.
    let file = backlog::files(&data_dir(&cluster, 0).join("log"), ".log").remove(3);
    (500_000..600_000).step_by(10_000).for_each(|offset| backlog::flip(&file, offset));
    assert_recovers(&cluster, data_dir(&cluster, 0));
    backlog::assert_has_all(&crate::damage_of_clusters::accepting_once(&cluster, 0), "stream", COUNT);
}

#[test]
fn a_renamed_survivor_dismisses_a_former_member() {
    let mut cluster = Cluster::start();
    // The former member then knows the names of all members from its metadata snapshot.
    for round in 0..100 {
        cluster.node(1).ctl_ok(&["set_global_parameter", "filler", &format!("\"{round}{}\"", "x".repeat(50_000))]);
    }
    cluster.is_whole();
    (0..3).for_each(|number| cluster.kill(number));
    assert_recovers(&cluster, data_dir(&cluster, 0));
    let mut setup = cluster.setup(0).clone();
    for (flag, value) in [("--node-name", "x".to_owned()), ("--peers", format!("x={}", cluster.address(0)))] {
        let position = setup.arguments.iter().position(|it| it == flag).expect("the node has that flag");
        setup.arguments[position + 1] = value.into();
    }
    let _survivor = Node::start_as(setup);
    let refusal = Node::try_start(cluster.setup(1).clone()).err().expect("a former member does not start");
    assert!(refusal.reason().contains("the cluster of node x was recovered"), "{}", refusal.reason());
}

#[test]
fn a_node_that_has_joined_after_the_recovery_dismisses_a_former_member() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    (0..3).for_each(|number| cluster.kill(number));
    assert_recovers(&cluster, data_dir(&cluster, 0));
    cluster.start_one(0);
    cluster.lose_disk(1);
    cluster.start_one(1);
    cluster.kill(0);
    let refusal = Node::try_start(cluster.setup(2).clone()).err().expect("a former member does not start");
    assert!(refusal.reason().contains("the cluster of node b was recovered"), "{}", refusal.reason());
}

#[test]
fn a_dismissed_member_does_not_start_while_the_survivor_is_down() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    (0..3).for_each(|number| cluster.kill(number));
    assert_recovers(&cluster, data_dir(&cluster, 0));
    cluster.start_one(0);
    assert!(Node::try_start(cluster.setup(1).clone()).is_err());
    cluster.kill(0);
    let refusal = Node::try_start(cluster.setup(1).clone()).err().expect("it remembers the dismissal");
    assert!(refusal.reason().contains("the cluster of node a was recovered"), "{}", refusal.reason());
}

#[test]
fn an_earlier_backup_does_not_return_a_cleared_policy_to_a_recovered_cluster() {
    let mut cluster = Cluster::start();
    let directory = tempfile::tempdir().expect("a temporary directory");
    let run = |cluster: &Cluster, words: &[&str]| {
        let mut command = Command::new(binary());
        command.args(words).arg(directory.path().join("old")).arg("--data-dir").arg(data_dir(cluster, 0));
        let output = command.output().expect("the binary runs");
        (output.status.success(), String::from_utf8(output.stderr).expect("UTF-8"))
    };
    fill(cluster.node(0), "orders", "quorum", 3);
    cluster.node(0).ctl_ok(&["set_policy", "ttl", "^orders$", r#"{"message-ttl": 3600000}"#]);
    cluster.is_whole();
    let (succeeded, output) = run(&cluster, &["backup", "--to"]);
    assert!(succeeded, "{output}");
    cluster.node(0).ctl_ok(&["clear_policy", "ttl"]);
    cluster.stop(0);
    (1..3).for_each(|number| cluster.kill(number));
    assert_recovers(&cluster, data_dir(&cluster, 0));
    cluster.start_one(0);

    let appended = run(&cluster, &["restore", "--if-exists", "append", "--from"]);
    assert_refused(appended, "would change the settings of queue 'orders'");
    assert!(!cluster.node(0).ctl_ok(&["list_policies"]).contains("3600000"));
    assert_eq!(Wire::open(cluster.node(0)).ready("orders"), 6);
}

#[test]
fn a_reset_that_would_leave_no_majority_has_no_later_effect() {
    let mut cluster = Cluster::start();
    fill(cluster.node(0), "orders", "quorum", 10);
    cluster.is_whole();
    cluster.kill(2);
    cluster.node(1).ctl_ok(&["stop_app"]);
    let (code, said) = cluster.node(1).ctl_fails(&["reset"]);
    assert!(code == 69 && said.contains("nothing was changed"), "{code} {said}");
    cluster.node(1).ctl_ok(&["start_app"]);
    cluster.start_missing();
    cluster.is_whole();
    Wire::open(cluster.node(1)).has_ready("orders", 10);
}

/// The messages in each queue of [`growing_cluster`]. Their transfer takes minutes.
const BACKLOG: usize = 300;
const SLOW_CATCH_UP: &str = "catch_up.max_rate = 32KiB\n";

/// The first node has the only copy of its queues. The others vote on the metadata, and are still catching up.
fn growing_cluster(size: usize) -> Cluster {
    let mut cluster = Cluster::empty();
    for name in &NAMES[..size] {
        cluster.start_single_with(&format!("{name}@localhost"), &format!("{}{SLOW_CATCH_UP}", backlog::CONFIG));
    }
    backlog::declare(cluster.node(0));
    backlog::fill(cluster.node(0), 0..BACKLOG);
    (1..size).for_each(|number| _ = cluster.node(number).ctl_ok(&["join_cluster", cluster.address(0)]));
    eventually("all nodes vote on the metadata", || {
        cluster.node(0).ctl_ok(&["metadata_store_status", "--formatter", "json"]).matches("\"voter\"").count() == size
    });
    cluster
}

fn with_fast_catch_up(setup: &Setup) -> Setup {
    Setup { config: setup.config.as_ref().map(|config| config.replace(SLOW_CATCH_UP, "")), ..setup.clone() }
}

/// Stops both nodes of a [`growing_cluster`] after the removal of the first has been committed.
fn interrupt_removal(cluster: &mut Cluster) {
    let (leaving, remaining) = (cluster.node(0), cluster.node(1));
    leaving.ctl_ok(&["stop_app"]);
    // With this marker, the reset is past its checks.
    std::fs::write(leaving.data_dir().join("leaving"), "").expect("the directory is writable");
    std::thread::scope(|scope| {
        scope.spawn(|| leaving.ctl(&["reset"]));
        eventually("the second node leads alone", || {
            let status = remaining.ctl_ok(&["metadata_store_status", "--formatter", "json"]);
            status.contains("\"leader\"") && !status.contains("a@localhost")
        });
        remaining.ctl_ok(&["add_vhost", "after-the-removal"]);
        leaving.signal(Signal::KILL);
    });
    (0..2).for_each(|number| cluster.kill(number));
}

#[test]
fn the_node_with_the_only_copy_of_a_queue_is_not_removed() {
    let cluster = growing_cluster(3);
    cluster.node(0).ctl_ok(&["stop_app"]);
    eventually("readiness names the cause", || {
        let output = cluster.node(1).ctl(&["check_readiness"]);
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).contains("lost the majority")
    });
    let (_, said) = cluster.node(1).ctl_fails(&["forget_cluster_node", "a@localhost"]);
    assert!(said.contains("was not removed"), "{said}");
    let (_, said) = cluster.node(0).ctl_fails(&["reset"]);
    assert!(said.contains("nothing was changed") && !said.contains("force_reset"), "{said}");
    cluster.node(0).ctl_ok(&["start_app"]);
    Wire::open(cluster.node(1)).has_ready("queue", BACKLOG.try_into().expect("it is small"));
}

#[test]
fn a_removed_node_restarts_and_transfers_its_only_copy() {
    let mut cluster = growing_cluster(2);
    interrupt_removal(&mut cluster);
    let leaving = Starting::begin(with_fast_catch_up(cluster.setup(0)));
    let remaining = Node::start_as(with_fast_catch_up(cluster.setup(1)));
    eventually("the remaining node has all data", || remaining.ctl_ok(&["cluster_status"]).contains("has all data"));
    drop(leaving.end());
    backlog::assert_has_all(&remaining, "queue", BACKLOG);
}

#[test]
fn a_node_that_is_recovered_after_its_removal_is_a_member_again() {
    let mut cluster = growing_cluster(2);
    let third = cluster.start_single("c");
    interrupt_removal(&mut cluster);
    assert_recovers(&cluster, data_dir(&cluster, 0));
    let recovered = Node::start_as(with_fast_catch_up(cluster.setup(0)));
    cluster.node(third).ctl_ok(&["join_cluster", cluster.address(0)]);
    eventually("both nodes have all data", || {
        recovered.ctl_ok(&["cluster_status"]).matches("has all data").count() == 2
    });
}

#[test]
fn a_former_member_is_refused_and_keeps_its_newer_data() {
    let mut cluster = Cluster::start();
    fill(cluster.node(0), "orders", "quorum", 10);
    fill(cluster.node(1), "events", "stream", 5);
    cluster.is_whole();
    cluster.kill(0);
    fill(cluster.node(1), "orders", "quorum", 7);
    cluster.kill(1);
    cluster.kill(2);

    assert_recovers(&cluster, data_dir(&cluster, 0));
    cluster.start_one(0);
    fill(cluster.node(0), "orders", "quorum", 1);
    let refusal = Node::try_start(cluster.setup(1).clone()).err().expect("a former member does not start");
    assert!(refusal.reason().contains("the cluster of node a was recovered"), "{}", refusal.reason());
    // A restart replays the log, which still names the former members.
    cluster.kill(0);
    cluster.start_one(0);
    fill(cluster.node(0), "orders", "quorum", 1);
    let queues = cluster.node(0).ctl_ok(&["list_queues", "-s", "name", "messages", "members"]);
    assert_eq!(queues, "orders\t12\t[a]\nevents\t5\t[a]\n");

    // The former member's copy can be opened separately.
    let copy = data_dir(&cluster, 1).with_file_name("former");
    std::fs::rename(data_dir(&cluster, 1), &copy).expect("the directory is moved");
    assert_recovers(&cluster, &copy);
    Wire::open(&Node::start_as(Setup::on(&copy))).has_ready("orders", 17);

    // After the cluster has grown again, a restart of the survivor does not repeat the recovery.
    cluster.lose_disk(2);
    cluster.start_missing();
    cluster.is_whole();
    cluster.kill(0);
    fill(cluster.node(1), "orders", "quorum", 1);
    cluster.start_missing();
    cluster.is_whole();
    Wire::open(cluster.node(0)).has_ready("orders", 13);
}

#[test]
fn a_reset_keeps_the_newer_data_of_a_former_member() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    cluster.stop(0);
    fill(cluster.node(1), "orders", "quorum", 7);
    cluster.node(1).ctl_ok(&["stop_app"]);
    cluster.kill(2);
    assert_recovers(&cluster, data_dir(&cluster, 0));
    cluster.start_one(0);
    let notice = cluster.node(1).ctl_ok(&["reset"]);
    assert!(notice.contains("before-reset-1"), "{notice}");
    let copy = data_dir(&cluster, 1).join("before-reset-1");
    assert_recovers(&cluster, &copy);
    Wire::open(&Node::start_as(Setup::on(&copy))).has_ready("orders", 7);
}

#[test]
fn a_reset_keeps_the_messages_that_a_node_has_received_since_its_recovery() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    (0..3).for_each(|number| cluster.stop(number));
    let (succeeded, report) = recover(&cluster, data_dir(&cluster, 0), &["--yes"]);
    assert!(succeeded, "{report}");
    cluster.start_one(0);
    fill(cluster.node(0), "orders", "quorum", 7);
    cluster.node(0).ctl_ok(&["stop_app"]);
    let notice = cluster.node(0).ctl_ok(&["reset"]);
    assert!(notice.contains("before-reset-1"), "{notice}");
    Wire::open(&Node::start_as(Setup::on(&data_dir(&cluster, 0).join("before-reset-1")))).has_ready("orders", 7);
    assert!(report.contains("Shovels and federation links"), "{report}");
}

#[test]
fn a_recovery_with_stop_links_takes_no_messages_from_another_broker() {
    let (mut cluster, other) = (Cluster::start(), Node::start());
    cluster.is_whole();
    let uri = other.url();
    let shovel =
        serde_json::json!({"src-uri": uri, "src-queue": "orders", "dest-uri": "amqp://", "dest-queue": "orders"});
    fill(&other, "orders", "quorum", 1);
    fill(cluster.node(0), "orders", "quorum", 1);
    cluster.node(0).ctl_ok(&["set_parameter", "shovel", "pull", &shovel.to_string()]);
    cluster.node(0).ctl_ok(&[
        "set_parameter",
        "federation-upstream",
        "up",
        &serde_json::json!({"uri": uri}).to_string(),
    ]);
    let has =
        |node: &Node, count| node.ctl_ok(&["list_queues", "-s", "name", "messages"]) == format!("orders\t{count}\n");
    eventually("the shovel moves the first message", || has(&other, 0) && has(cluster.node(0), 2));
    cluster.is_whole();
    (0..3).rev().for_each(|number| cluster.stop(number));
    fill(&other, "orders", "quorum", 5);
    let (succeeded, report) = recover(&cluster, data_dir(&cluster, 0), &["--yes", "--stop-links"]);
    assert!(succeeded, "{report}");
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let parameters = serde_json::json!([
        {"vhost": "/", "component": "shovel", "name": "pull", "value": shovel},
        {"component": "federation-upstream", "name": "up", "value": {"uri": uri}},
    ]);
    std::fs::write(&file, serde_json::json!({"parameters": parameters}).to_string()).expect("the file is written");
    cluster.configure(0, &format!("load_definitions = {}", file.path().display()));
    cluster.start_one(0);
    let node = cluster.node(0);
    eventually("the shovel is stopped", || node.ctl_ok(&["shovel_status"]).contains("stopped by its definition"));
    assert_eq!(node.ctl_ok(&["list_parameters"]).matches(r#""stopped":true"#).count(), 2);
    assert!(has(&other, 5));
    node.ctl_ok(&["restart_shovel", "pull"]);
    eventually("the shovel moves the other messages", || has(&other, 0) && has(node, 7));
}

#[test]
fn a_replacement_that_was_started_before_the_recovery_joins_afterwards() {
    let mut cluster = Cluster::start();
    fill(cluster.node(0), "orders", "quorum", 10);
    cluster.is_whole();
    cluster.lose_disk(1);
    cluster.lose_disk(2);
    let replacement = Starting::begin(cluster.setup(1).clone());
    let snapshots = data_dir(&cluster, 1).join("snapshots");
    eventually("the replacement has stored the old cluster ID", || {
        let mut files = std::fs::read_dir(&snapshots).into_iter().flatten().flatten().map(|file| file.file_name());
        files.any(|name| name.to_str().is_some_and(|it| it.starts_with("cluster.") && it.ends_with(".snapshot")))
    });
    // A node that is repairing itself has an empty log too, and must keep its quarantine.
    let dir = data_dir(&cluster, 1).to_owned();
    std::fs::create_dir(dir.join("quarantine-1")).expect("it is writable");
    std::fs::write(dir.join("repairing"), "1\nlog\ncorrupt").expect("it is writable");
    cluster.stop(0);
    assert_recovers(&cluster, data_dir(&cluster, 0));
    cluster.start_one(0);
    let replacement = replacement.end().expect("the replacement joins");
    Wire::open(&replacement).has_ready("orders", 10);
    assert!(dir.join("before-reset-1/quarantine-1").exists());
}

#[test]
fn a_replacement_without_a_list_hands_over_to_the_recovered_cluster() {
    let mut cluster = Cluster::start();
    fill(cluster.node(0), "orders", "quorum", 10);
    cluster.is_whole();
    cluster.stop(0);
    (1..3).for_each(|number| cluster.lose_disk(number));
    let mut setup = cluster.setup(1).clone();
    let list = setup.arguments.iter().position(|word| word == "--peers").expect("the node has a list");
    setup.arguments.drain(list..list + 2);
    let mut replacement = Node::start_as(setup);
    fill(&replacement, "orders", "quorum", 5);
    replacement.kill();
    assert_recovers(&cluster, data_dir(&cluster, 0));
    cluster.start_one(0);
    let _replacement = Starting::begin(replacement.setup().clone());
    Wire::open(cluster.node(0)).has_ready("orders", 15);
}

#[test]
fn two_members_keep_their_place_after_a_start_on_empty_directories() {
    // The metadata leader must not have stepped down when the empty nodes connect.
    let mut cluster = Cluster::start_with("cluster.election_timeout = 3000\n");
    fill(cluster.node(0), "orders", "quorum", 10);
    cluster.is_whole();
    let leader = crate::mqtt::metadata_leader(&cluster);
    let others = [1, 2].map(|offset| (leader + offset) % 3);
    others.into_iter().for_each(|number| cluster.kill(number));
    let empty = tempfile::tempdir().expect("a temporary directory");
    let start_empty = |number: usize| {
        Starting::begin(Setup { data_dir: Some(empty.path().join(NAMES[number])), ..cluster.setup(number).clone() })
    };
    let (mistaken, node) = (others.map(start_empty), cluster.node(leader));
    eventually("the leader steps down", || !node.ctl_ok(&["metadata_store_status"]).contains("leader"));
    for starting in mistaken {
        eventually("the empty node stops", || starting.ctl(&["stop"]).0 == 0);
        assert!(starting.end().is_err(), "an empty node has become ready");
    }
    others.into_iter().for_each(|number| cluster.start_one(number));
    cluster.is_whole();
    assert!(!cluster.node(leader).log().contains("replaces=true"));
    others.into_iter().for_each(|number| Wire::open(cluster.node(number)).has_ready("orders", 10));
}

#[test]
fn a_replacement_that_connects_to_the_survivor_before_the_recovery_joins_after_it() {
    // The replacement connects before the metadata leader steps down.
    let mut cluster = Cluster::start_with("cluster.election_timeout = 3000\n");
    fill(cluster.node(0), "orders", "quorum", 10);
    cluster.is_whole();
    let survivor = crate::mqtt::metadata_leader(&cluster);
    let lost = [1, 2].map(|offset| (survivor + offset) % 3);
    lost.into_iter().for_each(|number| cluster.lose_disk(number));
    let replacement = Starting::begin(cluster.setup(lost[0]).clone());
    let node = cluster.node(survivor);
    eventually("the survivor steps down", || !node.ctl_ok(&["metadata_store_status"]).contains("leader"));
    cluster.stop(survivor);
    assert_recovers(&cluster, data_dir(&cluster, survivor));
    cluster.start_one(survivor);
    let replacement = replacement.end().expect("the replacement joins");
    Wire::open(&replacement).has_ready("orders", 10);
}

#[test]
fn two_recovered_nodes_report_the_split_and_a_new_node_links_only_to_one() {
    let mut cluster = Cluster::start();
    cluster.is_whole();
    cluster.lose_disk(2);
    (0..2).for_each(|number| cluster.kill(number));
    (0..2).for_each(|number| assert_recovers(&cluster, data_dir(&cluster, number)));
    cluster.start_one(0);
    // The second node would refuse to start if the first one responded.
    cluster.node(0).signal(Signal::STOP);
    cluster.start_one(1);
    cluster.node(0).signal(Signal::CONT);
    let await_report = |node: &Node| {
        eventually("the split is reported", || {
            String::from_utf8_lossy(&node.ctl(&["problems"]).stdout).contains("belong to different clusters")
        });
    };
    await_report(cluster.node(0));
    cluster.start_one(2);
    cluster.nodes().into_iter().for_each(await_report);
    cluster.nodes().into_iter().for_each(|node| fill(node, "orders", "quorum", 1));
}

#[test]
fn force_reset_keeps_the_last_copy_unless_it_is_told_to_delete_it() {
    let mut cluster = Cluster::start();
    fill(cluster.node(0), "orders", "quorum", 10);
    cluster.is_whole();
    cluster.lose_disk(1);
    cluster.lose_disk(2);
    cluster.node(0).ctl_ok(&["stop_app"]);
    let notice = cluster.node(0).ctl_ok(&["force_reset"]);
    let kept = data_dir(&cluster, 0).join("before-reset-1");
    assert!(notice.contains(kept.to_str().expect("UTF-8")), "{notice}");
    assert!(!data_dir(&cluster, 0).join("log").exists());

    assert_recovers(&cluster, &kept);
    let node = Node::start_as(Setup::on(&kept));
    Wire::open(&node).has_ready("orders", 10);
    node.ctl_ok(&["stop_app"]);
    node.ctl_ok(&["force_reset", "--force"]);
    assert!(!kept.join("log").exists() && !kept.join("before-reset-1").exists());
}

#[test]
fn a_node_that_is_stopped_during_its_start_does_not_count_as_empty() {
    let mut cluster = Cluster::empty();
    let (a, b) = (cluster.start_single("a"), cluster.start_single("b"));
    // These definitions delay the replay of the queue's declaration.
    let exchange = |n| serde_json::json!({"vhost": "/", "name": format!("e{n}"), "type": "direct", "durable": true});
    let definitions = serde_json::json!({"exchanges": Vec::from_iter((0..2000).map(exchange))});
    let file = cluster.node(a).directory().join("definitions.json");
    std::fs::write(&file, definitions.to_string()).expect("the directory is writable");
    cluster.node(a).ctl_ok(&["import_definitions", file.to_str().expect("the path is UTF-8")]);
    fill(cluster.node(a), "orders", "classic", 1);
    cluster.kill(a);
    for (command, expected) in
        [(&["join_cluster", cluster.address(b)][..], "1 durable queues"), (&["force_reset"][..], "before-reset-1")]
    {
        let starting = Starting::begin(cluster.setup(a).clone());
        eventually("the broker stops", || starting.ctl(&["stop_app"]).0 == 0);
        let (_, said) = starting.ctl(command);
        starting.ctl(&["start_app"]);
        drop(starting.end());
        assert!(said.contains(expected), "{said}");
    }
}

#[test]
fn a_start_completes_an_interrupted_force_reset() {
    let mut node = Node::start();
    fill(&node, "orders", "quorum", 3);
    node.kill();
    let dir = node.data_dir();
    std::fs::create_dir(dir.join("retiring")).expect("a directory");
    std::fs::rename(dir.join("log"), dir.join("retiring/log")).expect("the log is moved");
    node.restart();
    assert_eq!(node.ctl_ok(&["list_queues", "-s", "name"]), "");
    Wire::open(&Node::start_as(Setup::on(&dir.join("before-reset-1")))).has_ready("orders", 3);
}

/// The generations of a node's cluster membership record, oldest first.
pub(crate) fn membership_records(dir: &Path) -> Vec<std::path::PathBuf> {
    let mut files = backlog::files(&dir.join("snapshots"), ".snapshot");
    files.retain(|path| path.to_string_lossy().contains("snapshots/cluster."));
    files
}

#[test]
fn a_lost_membership_record_neither_hides_a_majority_nor_prevents_a_recovery() {
    let mut cluster = Cluster::start();
    fill(cluster.node(0), "orders", "quorum", 10);
    cluster.is_whole();
    cluster.stop(0);
    let dir = data_dir(&cluster, 0).to_owned();
    for record in membership_records(&dir).iter().rev() {
        std::fs::remove_file(record).expect("the record exists");
        assert_refused(recover(&cluster, &dir, &["--yes"]), "majority");
    }
    membership_records(&dir).iter().for_each(|record| std::fs::remove_file(record).expect("the record exists"));
    assert_refused(recover(&cluster, &dir, &["--yes"]), "nodes are running at");
    cluster.start_missing();
    cluster.is_whole();
    eventually("the node has rejoined", || cluster.node(0).log().contains("repaired corruption in stored data"));

    (0..3).for_each(|number| cluster.kill(number));
    membership_records(&dir).iter().for_each(|record| std::fs::write(record, "corrupt").expect("it is writable"));
    assert_recovers(&cluster, &dir);
    cluster.start_one(0);
    Wire::open(cluster.node(0)).has_ready("orders", 10);
}

#[test]
fn a_survivor_without_shard_snapshots_keeps_its_streams() {
    let mut cluster = Cluster::start_with(backlog::CONFIG);
    backlog::declare(cluster.node(0));
    backlog::fill(cluster.node(0), 0..150);
    backlog::await_compaction(cluster.node(0));
    (0..3).for_each(|number| cluster.kill(number));
    let dir = data_dir(&cluster, 0);
    backlog::files(dir, ".snapshot").iter().for_each(|file| std::fs::remove_file(file).expect("it exists"));
    assert_recovers(&cluster, dir);
    backlog::assert_has_all(&crate::damage_of_clusters::accepting_once(&cluster, 0), "stream", 150);
}

#[test]
fn a_refused_command_does_not_hide_a_lost_log_from_the_next_start() {
    let mut cluster = Cluster::start_with("cluster_formation.discovery_retry_limit = 1\n");
    fill(cluster.node(0), "orders", "quorum", 1000);
    cluster.is_whole();
    (1..3).for_each(|number| cluster.kill(number));
    cluster.stop(0);
    let (dir, mut accepting) = (data_dir(&cluster, 0), cluster.setup(0).clone());
    accepting.arguments.push("--accept-damage".into());
    let assert_loss_is_noticed = || {
        assert!(Node::try_start(accepting.clone()).is_err_and(|it| it.reason().contains("not allowed")));
        let (_, report) = recover(&cluster, dir, &["--dry-run"]);
        assert!(report.contains("The data is corrupt"), "{report}");
        assert!(Node::try_start(cluster.setup(0).clone()).is_err_and(|it| it.reason().contains("cannot repair")));
    };
    let log = std::fs::File::options().write(true).open(backlog::newest_log_file(dir)).expect("a log file");
    log.set_len(16 << 10).expect("the file is writable");
    assert_loss_is_noticed();
    std::fs::remove_dir_all(dir.join("log")).expect("the log exists");
    assert_loss_is_noticed();
}

#[test]
fn a_recovery_during_a_repair_keeps_the_quarantine() {
    let mut cluster = Cluster::start_with("message_log.file_size = 1MiB\n");
    backlog::declare(cluster.node(0));
    backlog::fill(cluster.node(0), 0..100);
    cluster.is_whole();
    cluster.stop(0);
    let dir = data_dir(&cluster, 0).to_owned();
    backlog::flip(&backlog::newest_log_file(&dir), 20);
    cluster.configure(0, "catch_up.max_rate = 1KiB");
    // The leaders pace the entries of a catch-up.
    for number in [1, 2] {
        cluster.stop(number);
        cluster.configure(number, "catch_up.max_rate = 1KiB");
    }
    cluster.start_missing();
    (0..3).for_each(|number| cluster.kill(number));
    let quarantined = || backlog::files(&dir.join("quarantine-1/log"), ".log");
    let before = quarantined();
    assert!(before.len() > 2 && dir.join("repairing").exists(), "{before:?}");

    let (succeeded, report) = recover(&cluster, &dir, &["--yes", "--accept-loss"]);
    assert!(succeeded && report.contains("has not completed a repair"), "{report}");
    cluster.start_one(0);
    assert!(!cluster.node(0).ctl_ok(&["problems"]).contains("has repaired"));
    assert_eq!(quarantined(), before);
}
