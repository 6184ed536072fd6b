//! Consumers that have all that they may have, and do nothing with it.

use runtime::clock;

use super::{Problem, Severity, arguments};
use crate::Admin;
use crate::connections::client_name;

/// A consumer that has acknowledged nothing for so long, in milliseconds, is told of: most work on a message takes less.
const STUCK_AFTER_MS: u64 = 10_000;
/// After this time it is a warning.
const STUCK_FOR_LONG_MS: u64 = 5 * 60_000;

impl Admin {
    pub(super) async fn problems_of_consumers(&self) -> Vec<Problem> {
        let described = self.describe().await;
        let now_ms = clock::now_ms();
        let mut problems = Vec::new();
        for (handle, description) in &described {
            let Some(info) = handle.info.get() else { continue };
            let Some(vhost) = self.node.vhost(&info.vhost) else { continue };
            for consumer in &description.consumers {
                // While it has all that it may have, the last delivery was made when it last acknowledged something.
                let is_stuck = consumer.prefetch > 0
                    && consumer.unacked >= u64::from(consumer.prefetch)
                    && consumer.idle_ms >= STUCK_AFTER_MS;
                let record = vhost.read().find_queue_by_id(consumer.queue).cloned();
                let Some(record) = record.filter(|_| is_stuck) else { continue };
                let (name, connection) = (&record.name, info.name());
                let client = client_name(info).map(|name| format!(" (client '{name}')")).unwrap_or_default();
                let seconds = consumer.idle_ms / 1000;
                let is_long = consumer.idle_ms >= STUCK_FOR_LONG_MS;
                problems.push(Problem {
                    kind: "stuck_consumer",
                    severity: if is_long { Severity::Warning } else { Severity::Note },
                    object: ("queue", Some(info.vhost.to_string()), name.to_string()),
                    title: format!("A consumer of queue '{name}' has not acknowledged a message for {seconds} s"),
                    cause: format!(
                        "Consumer '{}' of user '{}' on connection {connection}{client} has reached its prefetch limit with \
                         {} unacknowledged messages. It is slow or stuck",
                        consumer.tag, info.user, consumer.unacked
                    ),
                    next_step: format!(
                        "Inspect the messages: rabbitmqctl browse_messages {} --state unacked. To requeue them: \
                         rabbitmqctl close_connection '{connection}' 'stuck consumer'",
                        arguments(&info.vhost, name)
                    ),
                    since_ms: Some(now_ms.saturating_sub(consumer.idle_ms)),
                    weight: consumer.idle_ms,
                });
            }
        }
        problems
    }
}
