//! `recover_shard` during another recovery, and during a rolling upgrade.

use serde_json::Value;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::eventually;
use warrenmq_tests::power::{shim, skipped};

use crate::scaling::{
    FACTOR_3, QUEUES, assert_all_have, await_placement, freeze_file, join, make_freezable, names, number_of,
    publish_to_all, shards, start,
};

const STANDBY: usize = 5;
const RECOVER: [&str; 3] = ["recover_shard", "0", "--accept-loss"];

/// Shard 0 has lost two of its voters, and a recovery would choose the standby, whose disk is frozen. Returns the voters, of which the last
/// is running, and a node without a replica.
fn lose_majority_beside_a_frozen_standby() -> Option<(Cluster, Vec<usize>, usize)> {
    let shim = shim()?;
    let mut cluster = start(5, FACTOR_3);
    let placed = await_placement(cluster.node(0), "abcde", 3);
    let voters: Vec<usize> = names(&placed[0]["voters"]).into_iter().map(number_of).collect();
    let observer = (0..5).find(|node| !voters.contains(node)).expect("two nodes have no replica");
    // The metadata keeps its majority while the disk of a standby is frozen.
    join(&mut cluster, "f", "cluster.standby = true\n", 0);
    cluster.stop(STANDBY);
    make_freezable(cluster.setup_mut(STANDBY), shim);
    cluster.start_one(STANDBY);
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
    std::fs::write(freeze_file(cluster.setup(STANDBY)), "").expect("the directory exists");
    Some((cluster, voters, observer))
}

#[test]
fn a_second_recovery_is_refused_while_the_founder_of_the_first_is_running() {
    let Some((mut cluster, voters, observer)) = lose_majority_beside_a_frozen_standby() else { return };
    let (node, file) = (cluster.node(observer), freeze_file(cluster.setup(STANDBY)));
    let replicas = shards(node)[0]["replicas"].clone();
    std::thread::scope(|scope| {
        let first = scope.spawn(|| node.ctl_ok(&RECOVER));
        eventually("the first recovery has begun", || shards(node)[0]["replicas"] != replicas);
        let (_, refusal) = cluster.node(voters[2]).ctl_fails(&RECOVER);
        std::fs::remove_file(&file).expect("the file exists");
        assert!(refusal.contains("node f") && refusal.contains("is about to lead it"), "{refusal}");
        let report = first.join().expect("the first command succeeds");
        assert!(report.contains("is available again") && report.contains("so keep it running"), "{report}");
    });
    cluster.start_missing();
    assert_all_have(cluster.node(observer), QUEUES, &["first"]);
}

#[test]
fn a_shard_whose_founder_is_down_is_reported_although_its_former_voters_are_running() {
    let Some((mut cluster, voters, observer)) = lose_majority_beside_a_frozen_standby() else { return };
    let node = cluster.node(observer);
    let replicas = shards(node)[0]["replicas"].clone();
    node.ctl_fails(&[&RECOVER[..], &["--timeout", "10"]].concat());
    eventually("the recovery has begun", || shards(node)[0]["replicas"] != replicas);
    cluster.kill(STANDBY);
    voters[..2].iter().for_each(|voter| cluster.begin_to_start(*voter));
    eventually("the former voters are running", || {
        cluster.status(observer).contains("Running Nodes\n\na\nb\nc\nd\ne\n")
    });
    for number in [observer, voters[2]] {
        eventually("the report names the founder and the remedy", || {
            let problems = cluster.node(number).ctl_ok(&["problems"]);
            problems.contains("Most of its voters (f") && problems.contains("recover_shard 0")
        });
    }
    eventually("the remedy works", || cluster.node(observer).ctl(&RECOVER).status.success());
    std::fs::remove_file(freeze_file(cluster.setup(STANDBY))).expect("the file exists");
    cluster.start_missing();
    assert_all_have(cluster.node(observer), QUEUES, &["first"]);
}

#[test]
fn a_shard_is_recovered_after_its_lost_voters_of_an_earlier_release_were_replaced() {
    let Some(earlier) = std::env::var_os("WARRENMQ_EARLIER_BIN") else {
        return skipped("no previous release to upgrade from: run `./test previous rust`, or set WARRENMQ_EARLIER_BIN");
    };
    let mut cluster = Cluster::start_many(&vec![String::new(); 4], |setup| setup.binary = Some(earlier.clone().into()));
    let upgrade = |cluster: &mut Cluster, number| {
        cluster.stop(number);
        cluster.upgrade(number);
        cluster.start_one(number);
        eventually("all nodes have all data", || cluster.status(number).matches("has all data").count() == 4);
    };
    // The metadata keeps its majority, because one of the lost nodes is its learner.
    let mut learners = Vec::new();
    eventually("the metadata has one learner", || {
        let status = cluster.node(0).ctl_ok(&["metadata_store_status", "--formatter", "json"]);
        let rows: Vec<Value> = serde_json::from_str(&status).expect("JSON");
        let rows = rows.iter().filter(|row| row["Membership"] != "voter");
        learners = rows.filter_map(|row| row["Node Name"].as_str()).map(number_of).collect();
        learners.len() == 1
    });
    let observer = (learners[0] + 1) % 4;
    upgrade(&mut cluster, observer);
    publish_to_all(cluster.node(observer), QUEUES, "first");
    let lost_shards = |cluster: &Cluster, lost: [usize; 2]| -> Vec<String> {
        let has_vote = |shard: &Value, node| names(&shard["voters"]).into_iter().any(|name| number_of(name) == node);
        let all = shards(cluster.node(observer)).into_iter();
        all.filter(|it| lost.iter().all(|node| has_vote(it, *node))).map(|it| it["shard"].to_string()).collect()
    };
    let mut pairs = [1, 2].map(|step| [learners[0], (observer + step) % 4]).into_iter();
    let lost = pairs.find(|pair| !lost_shards(&cluster, *pair).is_empty()).expect("the learner votes in a shard");
    upgrade(&mut cluster, (0..4).find(|node| *node != observer && !lost.contains(node)).expect("a fourth node"));
    let lost_shards = lost_shards(&cluster, lost);

    lost.into_iter().for_each(|node| cluster.lose_disk(node));
    let mut refusal = String::new();
    eventually("the command refuses while the lost nodes are members", || {
        refusal = cluster.node(observer).ctl_fails(&["recover_shard", &lost_shards[0], "--accept-loss"]).1;
        refusal.contains("does not support recover_shard")
    });
    lost.into_iter().for_each(|node| cluster.upgrade(node));
    cluster.start_missing();
    for shard in &lost_shards {
        eventually("the shard is recovered", || {
            cluster.node(observer).ctl(&["recover_shard", shard, "--accept-loss"]).status.success()
        });
    }
    publish_to_all(cluster.node(observer), QUEUES, "second");
    assert_all_have(cluster.node(observer), QUEUES, &["first", "second"]);
    assert!(refusal.contains("start an empty node of this release"), "{refusal}");
}
