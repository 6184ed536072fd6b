//! Virtual hosts at their storage limit.

use super::{Problem, Severity, quoted, size};
use crate::Admin;

impl Admin {
    pub(super) fn problems_of_storage_limits(&self) -> Vec<Problem> {
        let usage = self.shared.storage_usage.lock().clone();
        let problem = |(name, bytes): (String, u64)| {
            let limit =
                self.node.vhost(&name).filter(|vhost| vhost.is_at_storage_limit())?.limits().max_storage_bytes?;
            Some(Problem {
                kind: "vhost_storage_limit",
                severity: Severity::Critical,
                title: format!("Publishers in virtual host '{name}' are blocked by its storage limit"),
                cause: format!("Its messages use {}, and max-storage-bytes is {}", size(bytes), size(limit)),
                next_step: format!(
                    "Consume or delete messages, or raise the limit. Find the largest queues with: rabbitmqctl list_queues -p {} \
                     name message_bytes",
                    quoted(&name)
                ),
                object: ("vhost", Some(name.clone()), name),
                since_ms: None,
                weight: bytes,
            })
        };
        usage.into_iter().filter_map(problem).collect()
    }
}
