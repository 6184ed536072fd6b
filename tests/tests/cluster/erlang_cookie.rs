//! Nodes that have Erlang's cookie in common and no other secret, as in most compose files for RabbitMQ.

use warrenmq_tests::cluster::{Cluster, free_address};
use warrenmq_tests::methods::queue_declare;
use warrenmq_tests::{Node, Setup, Wire, With};

/// Has a node know the cookie in place of the secret.
fn share(setup: &mut Setup, cookie: &str) {
    let option = setup.arguments.iter().position(|word| word == "--cluster-secret-file").expect("all nodes have it");
    setup.arguments.drain(option..=option + 1);
    setup.environment.push(("RABBITMQ_ERLANG_COOKIE".into(), cookie.into()));
}

#[test]
fn nodes_with_the_same_cookie_are_a_cluster() {
    let cluster = Cluster::start_as("", |_, setup| share(setup, "SWQOKODSQALRPCLNMEQG"));
    Wire::open(cluster.node(0)).call(queue_declare("q").with(|m| m.durable = true));
    Wire::open(cluster.node(2)).call(queue_declare("q").with(|m| m.passive = true));
    // On an empty disk, with a cookie that anybody could guess.
    let environment = vec![("RABBITMQ_ERLANG_COOKIE".into(), "short".into())];
    let setup = Setup { environment, data_dir: None, ..cluster.setup(0).clone() };
    let refusal = Node::try_start(setup).err().expect("it does not start");
    assert!(refusal.reason().contains("must be at least 16 bytes long"), "{}", refusal.reason());
}

#[test]
fn join_cluster_names_a_short_cookie_as_the_cause() {
    let start = |name: &str, address| {
        let environment =
            vec![("RABBITMQ_ERLANG_COOKIE".into(), "short".into()), ("RABBITMQ_NODENAME".into(), name.into())];
        Node::start_as(Setup { environment, ..Setup::config(&format!("cluster.listen = {address}\n")) })
    };
    let address = free_address();
    let (_first, second) = (start("one@localhost", address), start("two@localhost", free_address()));
    second.ctl_ok(&["stop_app"]);
    // The first node opens its inter-node port shortly after it is ready.
    warrenmq_tests::eventually("the join fails because of the cookie", || {
        second.ctl_fails(&["join_cluster", &format!("one@{address}")]).1.contains("RABBITMQ_ERLANG_COOKIE is too short")
    });
}

#[test]
fn a_byte_order_mark_is_not_part_of_the_secret() {
    let directory = tempfile::tempdir().expect("a directory");
    let cluster = Cluster::start_as("", |number, setup| {
        let file = directory.path().join(number.to_string());
        std::fs::write(&file, ["", "\u{feff}", "\u{feff}"][number].to_owned() + "SWQOKODSQALRPCLNMEQG\r\n").unwrap();
        let option =
            setup.arguments.iter().position(|word| word == "--cluster-secret-file").expect("all nodes have it");
        setup.arguments[option + 1] = file.display().to_string().into();
    });
    cluster.node(0).ctl_ok(&["await_online_nodes", "3", "-t", "30"]);
}

#[test]
fn a_member_keeps_the_secret_of_its_cluster_when_setcookie_differs() {
    if std::path::Path::new("/var/lib/rabbitmq/.erlang.cookie").exists() {
        return warrenmq_tests::power::skipped("this machine has an Erlang cookie, which the nodes would use");
    }
    let start = |name: &str, address| {
        let environment = vec![("RABBITMQ_NODENAME".into(), name.into())];
        Node::start_as(Setup { environment, ..Setup::config(&format!("cluster.listen = {address}\n")) })
    };
    let address = free_address();
    let (first, mut second) = (start("one@localhost", address), start("two@localhost", free_address()));
    std::fs::copy(first.data_dir().join("cookie"), second.data_dir().join("cookie")).expect("copied");
    warrenmq_tests::eventually("the port is open", || std::net::TcpStream::connect(address).is_ok());
    second.ctl_ok(&["join_cluster", &format!("one@{address}")]);
    let mut setup = second.setup().clone();
    setup.environment.push(("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS".into(), "-setcookie SWQOKODSQALRPCLNMEQG".into()));
    assert!(second.restart_as(setup).is_ok());
    second.ctl_ok(&["await_online_nodes", "2"]);
    assert!(second.log().contains("-setcookie is ignored"));
}
