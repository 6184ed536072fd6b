//! Reads a node's audit trail from its JSON log file.

use serde_json::Value;

use crate::{Node, eventually};

/// The configuration that [`AuditTrail`] needs.
pub const WITH_AUDIT_FILE: &str = "log.file = audit.json\nlog.file.formatter = json\n";

/// A reader of audit records.
pub struct AuditTrail<'a> {
    node: &'a Node,
    position: usize,
}

impl<'a> AuditTrail<'a> {
    /// Reads from the start of the log.
    pub fn of(node: &'a Node) -> Self {
        Self { node, position: 0 }
    }

    /// The records since the last call, except those of cluster formation.
    ///
    /// The log is written asynchronously, so this adds a marker record and waits for it.
    pub fn take(&mut self) -> Vec<Value> {
        let marker = format!("marker-{}-{}", self.node.pid(), self.position);
        self.node.ctl_ok(&["set_global_parameter", &marker, "1"]);
        let mut records = Vec::new();
        eventually("the marker is logged", || {
            let log = std::fs::read_to_string(self.node.data_dir().join("audit.json")).expect("the log file exists");
            let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            records = lines.filter(|line| line["message"] == "audit").skip(self.position).collect();
            records.iter().any(|record| record["name"] == marker)
        });
        self.position += records.len();
        records.retain(|record| record["name"] != marker && record["action"] != "node.add");
        records
    }
}

/// The action of each record, followed by the name of its object.
pub fn summaries(records: &[Value]) -> Vec<String> {
    let summary =
        |record: &Value| Vec::from_iter(["action", "name"].iter().filter_map(|it| record[it].as_str())).join(" ");
    records.iter().map(summary).collect()
}
