//! `recover_shard` commands that overlap.

use warrenmq_tests::eventually;
use warrenmq_tests::power::shim;

use crate::scaling::{
    FACTOR_3, QUEUES, assert_all_have, await_placement, freeze_file, join, make_freezable, names, number_of,
    publish_to_all, shards, start,
};

#[test]
fn a_second_recovery_is_refused_while_the_founder_of_the_first_is_running() {
    let Some(shim) = shim() else { return };
    let mut cluster = start(5, FACTOR_3);
    let placed = await_placement(cluster.node(0), "abcde", 3);
    let voters: Vec<usize> = names(&placed[0]["voters"]).into_iter().map(number_of).collect();
    let observer = (0..5).find(|node| !voters.contains(node)).expect("two nodes have no replica");
    // The metadata keeps its majority while the disk of a standby is frozen.
    let standby = 5;
    join(&mut cluster, "f", "cluster.standby = true\n", 0);
    cluster.stop(standby);
    make_freezable(cluster.setup_mut(standby), shim);
    cluster.start_one(standby);
    // Only the standby has the message afterwards, so it becomes the founder.
    cluster.stop(voters[2]);
    publish_to_all(cluster.node(observer), QUEUES, "first");
    eventually("the standby has all data", || cluster.status(observer).matches("has all data").count() == 5);
    voters[..2].iter().for_each(|node| cluster.kill(*node));
    cluster.start_one(voters[2]);
    let node = cluster.node(observer);
    eventually("the standby has the newest replica", || {
        node.ctl_fails(&["recover_shard", "0"]).1.contains("The replica on node f")
    });

    let file = freeze_file(cluster.setup(standby));
    std::fs::write(&file, "").expect("the directory exists");
    let command = ["recover_shard", "0", "--accept-loss"];
    std::thread::scope(|scope| {
        let first = scope.spawn(|| node.ctl_ok(&command));
        eventually("the first recovery has begun", || shards(node)[0]["replicas"] != placed[0]["replicas"]);
        let (_, refusal) = cluster.node(voters[2]).ctl_fails(&command);
        std::fs::remove_file(&file).expect("the file exists");
        assert!(refusal.contains("node f") && refusal.contains("is about to lead it"), "{refusal}");
        assert!(first.join().expect("the first command succeeds").contains("is available again"));
    });
    cluster.start_missing();
    assert_all_have(cluster.node(observer), QUEUES, &["first"]);
}
