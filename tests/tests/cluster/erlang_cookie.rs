//! Nodes that have Erlang's cookie in common and no other secret, as in most compose files for RabbitMQ.

use warrenmq_tests::cluster::Cluster;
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
