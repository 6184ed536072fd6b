//! Histograms of the time that clients and nodes wait. RabbitMQ does not have them.

use admin::{LATENCY_BOUNDS_US, LatencyCounts, OwnWork};

use super::families::{Classes, Families, Kind};

/// Adds the histograms.
pub(super) fn add(families: &mut Families, work: &OwnWork) {
    let (help, hosted) =
        ("Client and inter-node connections that the write-ahead log's thread serves", work.hosted_connections as f64);
    families.add_whole("warrenmq_log_hosted_connections".to_owned(), Kind::Gauge, help, [(Vec::new(), hosted)]);
    for (name, help, LatencyCounts { classes, sum_us, .. }) in [
        ("warrenmq_log_sync_seconds", "Duration of write-ahead log syncs", work.log.activity.syncs),
        (
            "warrenmq_publish_confirm_seconds",
            "Time from publish to confirm, excluding the client's network latency",
            work.confirms,
        ),
        ("warrenmq_leaderless_seconds", "Duration of periods in which a Raft group had no leader", work.elections),
    ] {
        let bounds = LATENCY_BOUNDS_US.map(|us| us as f64 / 1e6).to_vec();
        let classes = Classes { bounds, texts: &[], counts: &classes, sum: sum_us as f64 / 1e6 };
        families.add_histogram(name, help, [(Vec::new(), classes)]);
    }
}
