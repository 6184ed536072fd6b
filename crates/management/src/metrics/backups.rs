//! Metrics of the last backup that this node made.

use admin::LastBackup;

use super::families::{Families, Kind};
use crate::samples::now_ms;

pub(super) fn add(families: &mut Families, LastBackup { created_ms, bytes }: LastBackup) {
    let seconds = |ms: u64| ms as f64 / 1000.0;
    for (name, help, value) in [
        (
            "warrenmq_backup_last_success_timestamp_seconds",
            "Unix time of the last successful backup on this node; 0 if there was none",
            seconds(created_ms),
        ),
        (
            "warrenmq_backup_age_seconds",
            "Age of the last successful backup on this node; the Unix time if there was none",
            seconds(now_ms().saturating_sub(created_ms)),
        ),
        ("warrenmq_backup_size_bytes", "Size of the last successful backup on this node", bytes as f64),
    ] {
        families.add_whole(name.to_owned(), Kind::Gauge, help, [(Vec::new(), value)]);
    }
}
