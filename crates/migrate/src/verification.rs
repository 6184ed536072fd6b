//! The comparison of the messages on both brokers, which decides whether a migration is complete.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::api::{ApiError, part};
use crate::changes::Problems;
use crate::definitions::{Key, Section};
use crate::queue::Queue;
use crate::side::Side;
use crate::survey::Survey;
use crate::text::many;
use crate::vhost::Vhost;

/// The age that RabbitMQ's statistics can have: they are emitted every 5 seconds by default.
pub(crate) const STATISTICS_LAG: Duration = Duration::from_secs(7);

/// Messages that only the source has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Remainder {
    /// `None` if the source cannot count them.
    pub(crate) messages: Option<u64>,
    pub(crate) reason: String,
    /// They can still move or be consumed without the operator's help.
    pub(crate) may_resolve: bool,
}

impl std::fmt::Display for Remainder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.messages {
            Some(messages) => write!(f, "{} left: {}", many(messages, "message"), self.reason),
            None => f.write_str(&self.reason),
        }
    }
}

/// The queues and delayed exchanges of the source that still have messages, in any state.
pub(crate) fn remainders(survey: &Survey, vhosts: &BTreeMap<String, Vhost>) -> BTreeMap<Key, Remainder> {
    let remainder =
        |messages, reason: &str, may_resolve| Remainder { messages, reason: reason.to_owned(), may_resolve };
    let mut all = BTreeMap::new();
    for (key, listed) in &survey.source.queues {
        let queue = vhosts.get(&key.parts[0]).and_then(|vhost| vhost.queues.get(&key.parts[1]));
        let found = match queue.filter(|_| !survey.client_queues.contains(key)) {
            None if listed.messages > Some(0) => {
                remainder(listed.messages, "the queue belongs to a client, which has not consumed them", true)
            }
            None => continue,
            Some(queue) if queue.counts[0].is_none() || (listed.messages.is_none() && !queue.is_stream()) => {
                remainder(None, "the queue is unavailable, so its messages cannot be counted", true)
            }
            Some(queue) => {
                let messages =
                    if queue.is_stream() { queue.left() } else { queue.left().max(survey.source.messages(key)) };
                let reason = match queue.obstacle() {
                    _ if messages == 0 && !(queue.is_stream() && queue.failure.is_some()) => continue,
                    Some(obstacle) => obstacle,
                    None if queue.left() == 0 => {
                        "they are unacknowledged, or wait for a delayed retry or for dead-lettering"
                    }
                    None => "they have not been moved yet, or publishers are still connected",
                };
                remainder(Some(messages), reason, !queue.is_stuck())
            }
        };
        all.insert(key.clone(), found);
    }
    for (key, &messages) in survey.source.delayed.iter().filter(|(_, messages)| **messages != Some(0)) {
        let found = match messages {
            Some(_) => remainder(messages, "they are delayed. Run the command again when they are due", true),
            None => remainder(None, "the broker does not report how many messages are delayed", false),
        };
        all.insert(key.clone(), found);
    }
    all
}

/// The moved messages that a queue of the target must still have, unless a client has taken them.
fn expected(queue: &Queue) -> u64 {
    let (totals, settings) = (queue.totals(), &queue.rules.settings[1]);
    let may_drop = settings.message_ttl.or(settings.max_length).or(settings.max_bytes).is_some() || queue.is_stream();
    // A deduplicating queue discards redelivered messages that it already has.
    if may_drop || queue.was_consumed_on_target {
        0
    } else {
        totals.moved[0].saturating_sub(totals.moved[1] + totals.expiring + totals.redelivered)
    }
}

/// The queues of the target that have fewer messages than were moved to them, although they have delivered none.
pub(crate) async fn shortfalls(target: &Side, vhosts: &BTreeMap<String, Vhost>) -> Result<Problems, ApiError> {
    let mut all = Problems::new();
    let deadline = Instant::now() + if target.facts.is_warren { Duration::ZERO } else { STATISTICS_LAG };
    for vhost in vhosts.values().filter(|_| target.facts.has_message_statistics) {
        for (name, queue) in &vhost.queues {
            let (expected, ready) = (expected(queue), queue.counts[1].map_or(0, |counts| counts.ready.into()));
            if ready >= expected {
                continue;
            }
            let path = format!("queues/{}/{}", part(&vhost.name), part(name));
            loop {
                match target.api.get(&path).await {
                    Ok(row) if row["message_stats"]["deliver_get"].as_u64() > Some(0) => break,
                    // A client has consumed from it and left.
                    Err(error) if error.is_not_found() && queue.rules.is_auto_delete => break,
                    Err(error) if !error.is_not_found() => return Err(error),
                    _ if Instant::now() < deadline => tokio::time::sleep(Duration::from_secs(1)).await,
                    _ => {
                        let reason = format!(
                            "{} moved, but {} has only {ready} and has delivered none",
                            many(expected, "message"),
                            target.name
                        );
                        all.insert(Key::new(Section::Queues, &[&vhost.name, name]), reason);
                        break;
                    }
                }
            }
        }
    }
    Ok(all)
}
