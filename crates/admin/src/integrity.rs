//! Scrubbing on request, and the figures of scrubbing, repair and catch-up.

use std::time::Duration;

use serde_json::{Value, json};
use shards::{Corruption, Integrity};

use crate::Admin;

/// How long a scrub waits for its repairs. Those that take longer continue in the background.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);

impl Admin {
    /// The state of scrubbing, repair and catch-up on this node.
    pub fn integrity(&self) -> &Integrity {
        self.node.shards().integrity()
    }

    /// Verifies all data files of this node, waits for the repairs, and reports the result.
    /// With `accepts_loss`, the repairs give up unreadable messages of which no other replica has an intact copy.
    pub async fn scrub(&self, accepts_loss: bool) -> Value {
        let report = shards::scrub(self.node.shards(), REPAIR_TIMEOUT, accepts_loss).await;
        let list = |is_repaired: bool| {
            let findings = report.findings.iter().filter(|finding| finding.repaired_at_ms.is_some() == is_repaired);
            let row = |finding: &Corruption| json!({"file": finding.file.to_string_lossy(), "detail": finding.detail});
            findings.map(row).collect::<Vec<_>>()
        };
        json!({
            "verified_bytes": report.bytes,
            "repaired": list(true),
            "unrepaired": list(false),
            "errors": report.errors,
        })
    }
}
