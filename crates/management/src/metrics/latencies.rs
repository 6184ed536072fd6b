//! How long clients and nodes wait: what RabbitMQ does not tell, and how large messages are, which it does.

use admin::{LATENCY_BOUNDS_US, LatencyCounts, MESSAGE_SIZES, OwnWork};

use super::families::{Classes, Families, Kind};

/// How RabbitMQ writes [`MESSAGE_SIZES`]: its dashboards ask for them so.
const SIZE_TEXTS: [&str; MESSAGE_SIZES.len()] =
    ["100.0", "1000.0", "10000.0", "100000.0", "1e+06", "1e+07", "5e+07", "1e+08"];

/// Adds the histograms.
pub(super) fn add(families: &mut Families, work: &OwnWork) {
    let sizes = &work.message_sizes;
    let (counts, bytes) = sizes.split_at(MESSAGE_SIZES.len() + 1);
    let bounds = MESSAGE_SIZES.map(|bytes| bytes as f64).to_vec();
    let sum = bytes.first().copied().unwrap_or(0) as f64;
    let classes = Classes { bounds, texts: &SIZE_TEXTS, counts, sum };
    let help = "Body sizes of published messages";
    families.add_histogram("rabbitmq_message_size_bytes", help, vec![("protocol", "amqp091")], &classes);
    let (help, hosted) =
        ("Client connections that the write-ahead log's thread serves", work.hosted_connections as f64);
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
        families.add_histogram(name, help, Vec::new(), &classes);
    }
}
