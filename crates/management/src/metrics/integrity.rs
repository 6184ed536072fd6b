//! Metrics of scrubbing, repair and catch-up.

use admin::Admin;

use super::families::{Families, Kind};

pub(super) fn add(families: &mut Families, admin: &Admin) {
    let integrity = admin.integrity();
    let counts = integrity.counts();
    for (name, kind, help, value) in [
        ("warrenmq_corruptions_found_total", Kind::Counter, "Findings of corrupt or missing data", counts.found),
        ("warrenmq_corruptions_repaired_total", Kind::Counter, "Findings that were repaired", counts.repaired),
        (
            "warrenmq_corruptions_unrepaired",
            Kind::Gauge,
            "Findings that are not repaired yet",
            integrity.unrepaired().len() as u64,
        ),
        ("warrenmq_scrubs_total", Kind::Counter, "Completed scrubs of all stored data", counts.scrubs),
        ("warrenmq_scrub_bytes_total", Kind::Counter, "Bytes that scrubs have verified", counts.scrubbed_bytes),
        (
            "warrenmq_scrub_last_completed_timestamp_seconds",
            Kind::Gauge,
            "Unix time at which the last scrub completed; 0 before the first",
            counts.last_scrub_ms / 1000,
        ),
        (
            "warrenmq_catch_up_received_bytes_total",
            Kind::Counter,
            "Bytes of messages and stream chunks received during catch-up",
            counts.catch_up_received_bytes,
        ),
        (
            "warrenmq_catch_up_remaining_bytes",
            Kind::Gauge,
            "Estimated bytes that catch-up still has to fetch",
            integrity.catch_up_remaining_bytes().unwrap_or(0),
        ),
    ] {
        families.add_whole(name.to_owned(), kind, help, [(Vec::new(), value as f64)]);
    }
}
