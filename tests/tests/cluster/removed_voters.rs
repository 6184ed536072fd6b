//! A forgotten node keeps its votes until its replacements have caught up. It can be running for that time.

use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use warrenmq_tests::cluster::Cluster;
use warrenmq_tests::disk::SmallDisk;
use warrenmq_tests::{Starting, Wire, eventually};

use crate::scaling::{await_placement, join, leader_of, names, number_of, publish_to_all, shards};

const SHARDS: usize = 12;
/// No catch-up completes at this rate.
const SLOW_CATCH_UP: &str = "catch_up.max_rate = 1\n";

/// A forgotten node that is running again. It is stopped at the end of the test.
struct Removed(Option<Starting>);

impl Removed {
    #[track_caller]
    fn restart(cluster: &mut Cluster, number: usize, name: &str) -> Self {
        cluster.stop(number);
        eventually("the node is removed", || {
            cluster.node(0).ctl(&["forget_cluster_node", name, "--timeout", "2"]);
            !cluster.status(0).contains(&format!("{name}: leads"))
        });
        let node = Starting::begin(cluster.setup(number).clone());
        let has_learned =
            || matches!(node.ctl(&["cluster_status"]), (0, text) if !text.contains(&format!("{name}: leads")));
        eventually("the node has applied its removal", has_learned);
        Self(Some(node))
    }

    fn node(&self) -> &Starting {
        self.0.as_ref().expect("the node runs until the end of the test")
    }

    fn pid(&self) -> Pid {
        let (_, text) = self.node().ctl(&["eval", "os:getpid()."]);
        text.trim().trim_matches('"').parse().ok().and_then(Pid::from_raw).expect("a process ID")
    }
}

impl Drop for Removed {
    fn drop(&mut self) {
        if let Some(node) = self.0.take() {
            node.ctl(&["stop"]);
            drop(node.end());
        }
    }
}

/// Four nodes with three replicas per shard. Node `d` is forgotten, and uses `disk` if there is one.
fn start_with_removed_voter(disk: Option<&SmallDisk>) -> (Cluster, Removed) {
    let config = format!(
        "{SLOW_CATCH_UP}cluster.replication_factor = 3\ncluster.shards = {SHARDS}\nmessage_log.file_size = 1MiB\n\
         disk_free_limit.absolute = 1MiB\n"
    );
    let mut cluster = Cluster::start_many(&vec![config; 4], |setup| {
        if let Some(disk) = disk.filter(|_| setup.data_dir.as_ref().is_some_and(|dir| dir.ends_with("d"))) {
            setup.data_dir = Some(disk.data_dir());
        }
    });
    await_placement(cluster.node(0), "abcd", 3);
    publish_to_all(cluster.node(0), SHARDS, &"x".repeat(100_000));
    let removed = Removed::restart(&mut cluster, 3, "d");
    (cluster, removed)
}

#[test]
fn a_removed_voter_leaves_the_leadership_to_the_members() {
    let (cluster, _removed) = start_with_removed_voter(None);
    // Members that are catching up would transfer all nine shards of the node within about a second. It can still win an election.
    let mut since = Instant::now();
    eventually("the members keep their leaderships for four seconds", || {
        if shards(cluster.node(0)).iter().filter(|shard| leader_of(shard) == Some(3)).count() > 3 {
            since = Instant::now();
        }
        since.elapsed() > Duration::from_secs(4)
    });
}

#[test]
fn the_members_list_and_close_the_connections_of_a_removed_voter() {
    let (cluster, mut removed) = start_with_removed_voter(None);
    let node = removed.0.take().and_then(|node| node.end().ok()).expect("the node serves clients");
    let mut client = Wire::open(&node);
    let member = cluster.node(0);
    eventually("the connection is listed", || member.ctl_ok(&["list_connections", "user"]).contains("guest"));
    member.ctl_ok(&["close_all_user_connections", "guest", "revoked"]);
    assert_eq!(client.connection_close().reply_code, 320);
}

#[test]
fn the_full_log_of_a_removed_voter_blocks_publishers_only_while_its_vote_is_needed() {
    let Some(disk) = SmallDisk::mount(24) else { return };
    let (mut cluster, _removed) = start_with_removed_voter(Some(&disk));
    disk.fill(0);
    (0..10).for_each(|_| publish_to_all(cluster.node(0), SHARDS, &"x".repeat(100_000)));
    let has_vote = |shard: &Value| names(&shard["voters"]).contains(&"d");
    let shard = shards(cluster.node(0)).into_iter().find(has_vote).expect("the removed node still votes");
    let other = names(&shard["voters"]).into_iter().rfind(|name| *name != "d").map(number_of).expect("a member votes");
    cluster.kill(other);
    eventually("the removed node is reported", || {
        let problems = cluster.node(0).ctl(&["problems"]).stdout;
        String::from_utf8_lossy(&problems).contains("disk alarm on the removed node d")
    });
    disk.empty();
}

#[test]
fn two_removed_voters_elect_a_leader_without_a_node_list() {
    let mut cluster = Cluster::empty();
    cluster.start_single("a@one");
    ["b@two", "c@three"].into_iter().for_each(|name| join(&mut cluster, name, "", 0));
    await_placement(cluster.node(0), "abc", 3);
    publish_to_all(cluster.node(0), SHARDS, &"x".repeat(100_000));
    ["d@four", "e@five"].into_iter().for_each(|name| join(&mut cluster, name, SLOW_CATCH_UP, 0));
    let removed = [(2, "c@three"), (1, "b@two")].map(|(number, name)| Removed::restart(&mut cluster, number, name));
    // The two nodes have connected while they replayed their logs. A pause ends that connection.
    let (pid, logged) = (removed[0].pid(), cluster.node(0).log().len());
    kill_process(pid, Signal::STOP).expect("the node is a child process");
    let mut closed_at = None;
    let deadline = Instant::now() + Duration::from_secs(30);
    // Each node times out up to one status interval later than the first.
    while closed_at.is_none_or(|at: Instant| at.elapsed() < Duration::from_secs(2)) && Instant::now() < deadline {
        cluster.node(0).ctl(&["ping"]);
        closed_at = closed_at.or(cluster.node(0).log()[logged..].contains("node down").then(Instant::now));
    }
    kill_process(pid, Signal::CONT).expect("the node is a child process");
    assert!(closed_at.is_some(), "the paused node has lost its connections");
    cluster.kill(0);
    eventually("a removed voter leads a shard", || {
        shards(cluster.node(3)).iter().any(|shard| matches!(leader_of(shard), Some(1 | 2)))
    });
}

#[test]
fn a_removed_voter_leads_while_the_other_voters_cannot_reach_each_other() {
    let (mut cluster, links) = Cluster::start_with_proxies("", |_| ());
    publish_to_all(cluster.node(0), SHARDS, &"x".repeat(100_000));
    join(&mut cluster, "d", SLOW_CATCH_UP, 0);
    let _removed = Removed::restart(&mut cluster, 2, "c");
    links.block(&[(0, 1), (1, 0)]);
    eventually("the removed node leads all shards", || {
        shards(cluster.node(0)).iter().all(|shard| leader_of(shard) == Some(2))
    });
    // The metadata also needs a leader that both reach.
    for (number, user) in ["anna", "ben"].into_iter().enumerate() {
        cluster.node(number).ctl_ok(&["add_user", user, "secret", "--timeout", "25"]);
    }
}

#[test]
fn a_removed_voter_refuses_to_join_or_to_recover_a_shard() {
    let (_cluster, removed) = start_with_removed_voter(None);
    for command in [&["join_cluster", "a"][..], &["recover_shard", "0", "--accept-loss"]] {
        eventually("the node names its removal", || {
            let (code, text) = removed.node().ctl(command);
            code != 0 && text.contains("this node was removed")
        });
    }
}

#[test]
fn recover_shard_finds_a_removed_voter_after_a_restart() {
    let config = format!("{SLOW_CATCH_UP}cluster.replication_factor = 3\ncluster.shards = {SHARDS}\n");
    let mut cluster = Cluster::start_many(&vec![config; 5], |_| ());
    let placed = await_placement(cluster.node(0), "abcde", 3);
    publish_to_all(cluster.node(0), SHARDS, &"x".repeat(100_000));
    let shard =
        placed.iter().position(|shard| !names(&shard["replicas"]).contains(&"a")).expect("a shard is elsewhere");
    let [member, lost, running] = names(&placed[shard]["replicas"])[..] else { panic!("a shard has three replicas") };
    let _running = Removed::restart(&mut cluster, number_of(running), running);
    drop(Removed::restart(&mut cluster, number_of(lost), lost));
    cluster.kill(number_of(member));
    cluster.kill(0);
    cluster.start_one(0);
    eventually("the command names the removed node", || {
        let refusal = cluster.node(0).ctl(&["recover_shard", &shard.to_string()]).stderr;
        String::from_utf8_lossy(&refusal).contains(&format!("node {running} has the newest replica"))
    });
}
