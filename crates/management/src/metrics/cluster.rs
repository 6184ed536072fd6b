//! Metrics of the cluster's availability and replication, as this node sees them.

use admin::Admin;

use super::families::{Families, Kind};

pub(super) async fn add(families: &mut Families, mut admin: Admin) {
    let help = "1 if this node can reach a majority in every Raft group";
    let has_quorum = f64::from(u8::from(admin.has_quorum()));
    families.add_whole("warrenmq_has_quorum".to_owned(), Kind::Gauge, help, [(Vec::new(), has_quorum)]);

    let help = "Queues without a leader that this node can reach";
    let unavailable = admin.unavailable_queue_count() as f64;
    families.add_whole("warrenmq_unavailable_queues".to_owned(), Kind::Gauge, help, [(Vec::new(), unavailable)]);

    let counts = admin.shard_replica_counts();
    let shards: Vec<String> = (0..counts.len()).map(|shard| shard.to_string()).collect();
    let replicas = shards.iter().zip(&counts).map(|(shard, (count, _))| (vec![("shard", &**shard)], *count as f64));
    let help = "Nodes that store a durable shard, without standbys";
    families.add_whole("warrenmq_shard_replicas".to_owned(), Kind::Gauge, help, replicas);

    let help = "Durable shards that are not on their target nodes yet";
    let pending = counts.iter().filter(|(_, is_moving)| *is_moving).count() as f64;
    families.add_whole("warrenmq_shard_moves_pending".to_owned(), Kind::Gauge, help, [(Vec::new(), pending)]);

    let help = "1 while this node's disk does not complete its syncs";
    let is_frozen = f64::from(u8::from(admin.local_alarms().contains(&"frozen disk")));
    families.add_whole("warrenmq_frozen_disk_alarm".to_owned(), Kind::Gauge, help, [(Vec::new(), is_frozen)]);

    let help = "Difference between this node's clock and the clocks of the majority";
    let skew = admin.clock_skew_ms() as f64 / 1000.0;
    families.add_whole("warrenmq_clock_skew_seconds".to_owned(), Kind::Gauge, help, [(Vec::new(), skew)]);

    // RabbitMQ's alert rules and dashboards count the peers that are in state 3.
    let help = "State of the inter-node connection to a peer: 3 if it is up, 1 while it is being established";
    let nodes = admin.nodes();
    let states = nodes.iter().filter(|node| node["is_self"] != true).map(|peer| {
        let state = if peer["running"] == true { 3.0 } else { 1.0 };
        (vec![("peer", peer["name"].as_str().unwrap_or_default())], state)
    });
    families.add_whole("erlang_vm_dist_node_state".to_owned(), Kind::Gauge, help, states);

    // `Admin::is_standby` is also true for a node that has the setting but still votes. The alarms of that node block publishers.
    let standbys = || nodes.iter().filter(|node| node["standby"] == true);
    let help = "1 if this node is a standby";
    let is_standby = f64::from(u8::from(standbys().any(|node| node["is_self"] == true)));
    families.add_whole("warrenmq_standby".to_owned(), Kind::Gauge, help, [(Vec::new(), is_standby)]);

    let help = "1 if a standby is this node or is connected to it";
    let connected = standbys().map(|node| {
        (vec![("member", node["name"].as_str().unwrap_or_default())], f64::from(u8::from(node["running"] == true)))
    });
    families.add_whole("warrenmq_standby_connected".to_owned(), Kind::Gauge, help, connected);

    let help = "Committed log entries that a cluster member lacks, in all Raft groups; NaN if unknown";
    let lags = admin.replication_lags().await;
    let lags = lags.iter().map(|(node, lag)| (vec![("member", &**node)], lag.map_or(f64::NAN, |lag| lag as f64)));
    families.add_whole("warrenmq_replication_lag_entries".to_owned(), Kind::Gauge, help, lags);
}
