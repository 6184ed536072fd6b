//! Prevents a deadlock in a StatefulSet with `podManagementPolicy: OrderedReady`.
//!
//! After a full restart, the first pod waits for a majority, and Kubernetes creates the second pod only when the first
//! is ready. A node detects this from DNS: a headless service has no record for a pod that does not exist.

use std::collections::BTreeMap;
use std::time::Duration;

use broker::Broker;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

use crate::config::Config;

/// The time between checks, and before the first. A node whose peers are running normally connects to them sooner.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A name that does not resolve within this time counts as missing.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns when this node has to pass its probes, because the pods of a majority do not exist yet. Otherwise it never returns.
pub(crate) async fn detect_deadlock(config: &Config, broker: &Broker) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let peers = broker.node().membership().neighbours();
        let Some(first_pod) = &config.cluster.founder else { return std::future::pending().await };
        if !precedes_majority(&config.node_name, first_pod, &peers) {
            continue;
        }
        let mut existing = 1;
        for address in peers.values() {
            existing += usize::from(matches!(timeout(LOOKUP_TIMEOUT, lookup_host(&**address)).await, Ok(Ok(_))));
        }
        if existing < majority(&peers) {
            return;
        }
    }
}

/// A node that waits has at least one peer, even if it has not read the peer's name yet.
fn majority(peers: &BTreeMap<Box<str>, Box<str>>) -> usize {
    (peers.len() + 1).max(2) / 2 + 1
}

/// Whether this pod and those with lower ordinals are fewer than a majority.
///
/// No other pod passes its probes early. A rolling update starts at the highest ordinal, so a DNS outage stops it there.
fn precedes_majority(own_name: &str, first_pod: &str, peers: &BTreeMap<Box<str>, Box<str>>) -> bool {
    let position = ordinal(own_name).zip(ordinal(first_pod)).and_then(|(own, first)| own.checked_sub(first));
    position.is_some_and(|position| position < majority(peers) - 1)
}

/// The ordinal in a node name such as `rabbit@server-1.nodes.mq`.
fn ordinal(node_name: &str) -> Option<usize> {
    node_name.split_once('@')?.1.split('.').next()?.rsplit_once('-')?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_pods_before_the_first_majority_pass_their_probes_early() {
        let name = |ordinal: usize| format!("rabbit@my-mq-{ordinal}.nodes-1.prod");
        for (first, size, expected) in [(0, 1, vec![0]), (0, 3, vec![0]), (0, 5, vec![0, 1]), (9, 4, vec![9, 10])] {
            let peers = (1..size).map(|number| (name(number).into(), "".into())).collect();
            let early = (first..first + size).filter(|own| precedes_majority(&name(*own), &name(first), &peers));
            assert_eq!(early.collect::<Vec<_>>(), expected, "{size} replicas");
        }
        assert!(!precedes_majority("rabbit@one", "rabbit@one", &BTreeMap::new()));
    }
}
