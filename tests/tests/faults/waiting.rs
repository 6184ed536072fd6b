//! A node that cannot serve clients yet is alive: it answers operators, says what it waits for, and can be stopped.

use std::net::{TcpListener, TcpStream};
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};
use warrenmq_tests::cluster::{Cluster, free_address};
use warrenmq_tests::{Setup, Starting, Wire, eventually};

/// The only one of three that runs, with one more address to listen on.
fn alone(cluster: &Cluster, listen: &str) -> Starting {
    let mut setup = cluster.setup(0).clone();
    setup.arguments.extend(["--listen".into(), listen.into()]);
    Starting::begin(setup)
}

#[test]
fn a_node_without_a_majority_is_alive_but_not_ready() {
    let mut cluster = Cluster::start();
    (0..3).for_each(|number| cluster.kill(number));
    let address = free_address().to_string();
    let node = alone(&cluster, &address);
    let reason = "a majority of its cluster: it is not connected to b, c";
    eventually("it answers", || node.ctl(&["ping"]).1.contains(reason));
    for (words, code, said) in [
        (&["ping"][..], 0, "Ping succeeded"),
        (&["status"], 0, reason),
        (&["cluster_status"], 0, "Running Nodes\n\na\n"),
        (&["is_booting"], 0, "is booting"),
        (&["is_running"], 0, "is not running or has not fully booted yet"),
        (&["check_running"], 69, "is not running or has not fully booted yet"),
        (&["await_startup", "-t", "0.1"], 75, reason),
        (&["list_queues"], 69, reason),
        (&["check_port_connectivity"], 69, reason),
        (&["reset"], 64, "requires the 'rabbit' app to be stopped"),
    ] {
        let (found, text) = node.ctl(words);
        assert!(found == code && text.contains(said), "{words:?}: {found} {text}");
    }
    assert!(TcpStream::connect(&address).is_err(), "nobody listens");

    // It stays in the cluster that it waits for.
    assert_eq!(node.ctl(&["stop_app"]).0, 0);
    let (code, said) = node.ctl(&["join_cluster", "d@nowhere"]);
    assert!(code == 69 && said.contains("this node is already in a cluster with b, c"), "{code} {said}");
    assert_eq!(node.ctl(&["stop"]).0, 0);
    let ended = node.end().err().expect("it was never ready");
    assert!(ended.status.success(), "{ended:?}");

    let node = alone(&cluster, &address);
    eventually("it answers", || node.ctl(&["ping"]).0 == 0);
    let status = node.ctl(&["status"]).1;
    let pid = status.lines().find_map(|line| line.strip_prefix("OS PID: ")?.parse().ok()).and_then(Pid::from_raw);
    kill_process(pid.expect("a process id"), Signal::TERM).expect("it runs");
    let ended = node.end().err().expect("it was never ready");
    assert!(ended.status.success(), "{ended:?}");

    let taken = TcpListener::bind(&address).expect("nobody has it");
    let refusal = alone(&cluster, &address).end().err().expect("the port is in use");
    assert!(refusal.reason().contains("cannot listen on"), "{}", refusal.reason());
    drop(taken);

    let node = alone(&cluster, &address);
    cluster.begin_to_start(1);
    assert_eq!(node.ctl(&["await_startup"]).0, 0);
    assert!(TcpStream::connect(&address).is_ok());
    Wire::open(&node.end().expect("two of three are a majority"));
}

#[test]
fn a_node_waits_for_its_definitions() {
    let directory = tempfile::tempdir().expect("a directory");
    let definitions = directory.path().join("definitions.json");
    assert!(Command::new("mkfifo").arg(&definitions).status().expect("mkfifo runs").success());
    let mut setup = Setup::config(&format!("load_definitions = {}\n", definitions.display()));
    setup.data_dir = Some(directory.path().join("data"));
    let node = Starting::begin(setup);
    eventually("it answers", || node.ctl(&["ping"]).1.contains("definitions to be imported from"));
    assert_eq!(node.ctl(&["check_running"]).0, 69);
    std::fs::write(&definitions, "{\"vhosts\": [{\"name\": \"v\"}]}").expect("it reads");
    let node = node.end().expect("it is ready");
    assert_eq!(node.ctl_ok(&["-s", "list_vhosts"]), "v\n");
}
