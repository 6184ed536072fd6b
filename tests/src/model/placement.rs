//! Reads the placement of the shards from `GET /api/shards`, and waits for their moves.

use super::Options;
use super::member::{Endpoint, NAMES};
use super::scenarios::attempt;
use serde_json::Value;
use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The value of `cluster.replication_factor` with [`Options::partial`].
const FACTOR: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// One row of the response. The lists are sorted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Shard {
    has_leader: bool,
    replicas: Vec<String>,
    voters: Vec<String>,
    target: Vec<String>,
}

impl Shard {
    fn of(row: &Value) -> Shard {
        let names = |field| serde_json::from_value(row[field].clone()).expect("a list of node names");
        let has_leader = !row["leader"].is_null();
        Shard { has_leader, replicas: names("replicas"), voters: names("voters"), target: names("target") }
    }

    /// Whether the shard has its final `count` replicas, all on these nodes.
    fn is_placed(&self, count: usize, nodes: &[&str]) -> bool {
        self.has_leader
            && self.replicas == self.target
            && self.replicas.len() == count
            && self.replicas.iter().all(|node| nodes.contains(&node.as_str()))
            && self.voters.len() >= FACTOR
            && self.voters.iter().all(|node| self.replicas.contains(node))
    }
}

/// Fails if the node is down or accepts no logins.
fn read(endpoint: &Endpoint) -> Result<Vec<Shard>, String> {
    attempt(|| endpoint.http.get("/api/shards").as_array().expect("a list").iter().map(Shard::of).collect())
}

/// Waits until `observer` reports no replica on a node, or until the timeout. Other faults can prevent the moves.
pub(super) fn await_replacement(observer: &Endpoint, name: &str, timeout: Duration) {
    let is_replaced = |shards: Vec<Shard>| shards.iter().flat_map(|shard| &shard.replicas).all(|node| node != name);
    let started = Instant::now();
    while started.elapsed() < timeout && !read(observer).is_ok_and(is_replaced) {
        sleep(POLL_INTERVAL);
    }
}

/// Waits until all `endpoints` report the same complete placement, and all `members` have their data. The timeout restarts with each
/// placement that was not seen before, so a planner that moves replicas back and forth fails too.
pub(super) fn await_completion(endpoints: &[Endpoint], members: usize, options: Options) -> Result<(), String> {
    let (nodes, count) = (&NAMES[..endpoints.len()], if options.partial { FACTOR } else { endpoints.len() });
    let (mut seen, mut changed_at) = (BTreeSet::new(), Instant::now());
    loop {
        let placement = read(&endpoints[0]);
        let pending = |shards: &Vec<Shard>| {
            let unplaced = shards.iter().enumerate().find(|(_, shard)| !shard.is_placed(count, nodes));
            let differing = || endpoints.iter().zip(nodes).find(|(endpoint, _)| read(endpoint) != placement);
            (unplaced.map(|(number, shard)| format!("shard {number} is not placed: {shard:?}")))
                .or_else(|| differing().map(|(_, name)| format!("node {name} reports another placement")))
                .or_else(|| (endpoints[0].current_nodes() < members).then(|| "a node lacks data".to_owned()))
        };
        let Some(reason) = placement.as_ref().map_or_else(|error| Some(error.clone()), pending) else { return Ok(()) };
        if seen.insert(placement.ok()) {
            changed_at = Instant::now();
        } else if changed_at.elapsed() > options.timeout {
            return Err(format!("no progress within {:?}: {reason}", options.timeout));
        }
        sleep(POLL_INTERVAL);
    }
}
