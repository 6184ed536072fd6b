//! Queues that nobody empties, that are full, or whose dead letters go nowhere.

use std::collections::BTreeSet;

use queue::{Figures, Overflow, QueueId};
use runtime::clock;
use rustc_hash::FxHashMap;
use topology::{DestinationKind, QueueKind, QueueRecord, Topology};

use super::{Problem, Severity, arguments, size};
use crate::Admin;

/// So many messages without a consumer are a warning at the first look. Fewer are when more have come since.
const MANY_MESSAGES: u64 = 1000;
/// Queues whose backlog is remembered from one look to the next: more than anybody looks after one by one.
const REMEMBERED_QUEUES: usize = 100_000;

/// When a queue was first seen with messages and without a consumer, in milliseconds since 1970, and how many had come to it by then.
pub(crate) type Backlogs = FxHashMap<QueueId, (u64, u64)>;

impl Admin {
    /// `figures` covers the queue `only`, or else all queues that this node leads.
    pub(super) fn problems_of_queues(&self, figures: &[(QueueId, Figures)], only: Option<QueueId>) -> Vec<Problem> {
        let figures: FxHashMap<QueueId, &Figures> = figures.iter().map(|(queue, figures)| (*queue, figures)).collect();
        let (now_ms, mut backlogs) = (clock::now_ms(), self.shared.backlogs.lock());
        let mut seen = Backlogs::default();
        let mut problems = Vec::new();
        for vhost in self.node.directory().vhosts() {
            let topology = vhost.read();
            let graves = dead_letter_queues(&topology);
            for record in topology.queues() {
                let Some(&figures) = figures.get(&record.id) else { continue };
                let about = About { vhost: vhost.name(), record, figures };
                problems.extend(about.full());
                problems.extend(record.is_paused.then(|| about.paused()));
                problems.extend(about.missing_exchange(&topology));
                problems.extend(about.stranded_dead_letters());
                let (ready, published) = (figures.counts.ready, figures.tally.published);
                if ready == 0 || figures.counts.consumers > 0 || !expects_consumers(record) {
                    continue;
                }
                let (since_ms, before) = backlogs.get(&record.id).copied().unwrap_or((now_ms, published));
                if seen.len() < REMEMBERED_QUEUES {
                    seen.insert(record.id, (since_ms, before));
                }
                let since_ms = Some(since_ms).filter(|&since_ms| since_ms < now_ms);
                let more = published.saturating_sub(before);
                problems.push(match graves.contains(&*record.name) {
                    true => about.dead_letters(more, since_ms),
                    false => about.no_consumers(more, since_ms),
                });
            }
        }
        match only {
            None => *backlogs = seen,
            Some(queue) => {
                backlogs.remove(&queue);
                if backlogs.len() < REMEMBERED_QUEUES {
                    backlogs.extend(seen);
                }
            }
        }
        problems
    }
}

/// Whether a backlog is abnormal. A stream retains its messages, and an MQTT session keeps them while its client is offline.
pub(crate) fn expects_consumers(record: &QueueRecord) -> bool {
    let is_mqtt_session = record.name.starts_with(metadata::mqtt::QUEUE_PREFIX) && !record.name.ends_with("-shared");
    record.kind != QueueKind::Stream && !is_mqtt_session
}

/// The names of queues that dead letters come to.
fn dead_letter_queues(topology: &Topology) -> BTreeSet<Box<str>> {
    let mut exchanges: BTreeSet<&str> = BTreeSet::new();
    let mut queues = BTreeSet::new();
    for record in topology.queues() {
        match (record.settings.dead_letter_exchange.as_deref(), record.settings.dead_letter_routing_key.as_deref()) {
            (Some(""), Some(queue)) => _ = queues.insert(queue.into()),
            (Some(exchange), _) if !exchange.is_empty() => _ = exchanges.insert(exchange),
            _ => {}
        }
    }
    for exchange in exchanges {
        let bindings = topology.bindings_from(exchange);
        let to_queues = bindings.filter(|binding| binding.destination_kind == DestinationKind::Queue);
        queues.extend(to_queues.map(|binding| Box::from(binding.destination)));
    }
    queues
}

/// A queue, and how it does.
struct About<'a> {
    vhost: &'a str,
    record: &'a QueueRecord,
    figures: &'a Figures,
}

impl About<'_> {
    fn problem(
        &self,
        kind: &'static str,
        severity: Severity,
        title: String,
        cause: String,
        next_step: String,
    ) -> Problem {
        Problem {
            kind,
            severity,
            object: ("queue", Some(self.vhost.to_owned()), self.record.name.to_string()),
            title,
            cause,
            next_step,
            since_ms: None,
            weight: self.figures.counts.ready,
        }
    }

    fn no_consumers(&self, more: u64, since_ms: Option<u64>) -> Problem {
        let (name, ready) = (&self.record.name, self.figures.counts.ready);
        let is_much = more > 0 || ready >= MANY_MESSAGES;
        let growth = if more > 0 {
            format!(", and it has grown by {more} messages since the problem was detected")
        } else {
            String::new()
        };
        let arguments = arguments(self.vhost, name);
        let problem = self.problem(
            "no_consumers",
            if is_much { Severity::Warning } else { Severity::Note },
            format!("Queue '{name}' has {ready} messages and no consumers"),
            format!("No application is consuming from the queue{growth}"),
            format!(
                "Start the consuming application. If the messages are not needed: rabbitmqctl purge_queue \
                 {arguments}, or delete_queue {arguments}"
            ),
        );
        Problem { since_ms, ..problem }
    }

    fn dead_letters(&self, more: u64, since_ms: Option<u64>) -> Problem {
        let (name, ready) = (&self.record.name, self.figures.counts.ready);
        let arguments = arguments(self.vhost, name);
        let problem = self.problem(
            "dead_letters",
            if more > 0 { Severity::Warning } else { Severity::Note },
            format!("Queue '{name}' holds {ready} dead-lettered messages"),
            match more {
                0 => "The messages were rejected by consumers, expired, or exceeded a queue length limit".to_owned(),
                more => format!(
                    "Messages are being rejected, are expiring or exceed a queue length limit: {more} more since the \
                     problem was detected"
                ),
            },
            format!(
                "Inspect the reasons: rabbitmqctl browse_messages {arguments} properties payload. After fixing the \
                 cause, return the messages to their queues: rabbitmqctl return_messages {arguments}"
            ),
        );
        Problem { since_ms, ..problem }
    }

    fn paused(&self) -> Problem {
        let (name, ready) = (&self.record.name, self.figures.counts.ready);
        self.problem(
            "queue_paused",
            Severity::Note,
            format!("Queue '{name}' is paused"),
            format!("The queue accepts messages but delivers none. It has {ready} ready messages"),
            format!("Resume it: rabbitmqctl resume_queue {}", arguments(self.vhost, name)),
        )
    }

    /// It holds as many messages as it may.
    fn full(&self) -> Option<Problem> {
        let (limits, Figures { counts, ready_bytes, .. }) = (&self.record.settings.limits, self.figures);
        let is_long = limits.max_length.is_some_and(|max| max > 0 && counts.ready >= max);
        // Another message of the usual size would be too much.
        let usual = ready_bytes.checked_div(counts.ready).unwrap_or(0);
        let is_large = limits.max_length_bytes.is_some_and(|max| counts.ready > 0 && ready_bytes + usual > max);
        if !is_long && !is_large {
            return None;
        }
        let name = &self.record.name;
        let limit = match (is_long, limits.max_length, limits.max_length_bytes) {
            (true, Some(max), _) => format!("Its length limit is {max} messages, and it holds {}", counts.ready),
            (_, _, max) => {
                format!("Its size limit is {}, and it holds {}", size(max.unwrap_or(0)), size(*ready_bytes))
            }
        };
        let (severity, title) = match self.record.settings.overflow {
            Overflow::DropHead => (Severity::Warning, format!("Queue '{name}' is full and drops its oldest messages")),
            _ => (Severity::Critical, format!("Queue '{name}' is full and rejects publishes")),
        };
        let next_step = match counts.consumers {
            0 => "Start a consumer, or raise max-length or max-length-bytes in its policy".to_owned(),
            some => format!("Add consumers (currently {some}), or raise max-length or max-length-bytes in its policy"),
        };
        Some(self.problem("queue_full", severity, title, limit, next_step))
    }

    /// The messages follow the removed exchange, unless it was lost with a snapshot of an earlier release.
    fn stranded_dead_letters(&self) -> Option<Problem> {
        let (name, count) = (&self.record.name, self.figures.dead_letters);
        (count > 0 && self.record.settings.dead_letter_exchange.is_none()).then(|| {
            self.problem(
                "stranded_dead_letters",
                Severity::Warning,
                format!("Queue '{name}' holds {count} dead-lettered messages, but has no dead-letter exchange"),
                "Its dead-letter exchange was removed before they had reached their targets".to_owned(),
                "If this persists, set a dead-letter exchange in the queue's policy again. Do so before a backup, because a restore \
                 drops the expired ones".to_owned(),
            )
        })
    }

    /// Its dead letters are lost.
    fn missing_exchange(&self, topology: &Topology) -> Option<Problem> {
        let exchange = self.record.settings.dead_letter_exchange.as_deref()?;
        if topology.find_exchange(exchange).is_some() {
            return None;
        }
        let name = &self.record.name;
        Some(self.problem(
            "missing_dead_letter_exchange",
            Severity::Warning,
            format!("Messages dead-lettered from queue '{name}' are dropped"),
            format!("Its dead-letter exchange '{exchange}' does not exist"),
            format!(
                "Declare exchange '{exchange}' and bind a queue to it, or set another dead-letter exchange in the \
                 queue's policy"
            ),
        ))
    }
}
