//! Series for the queues that need attention. An alert can then name a queue without a scrape of every queue.

use std::cmp::Reverse;

use admin::OwnQueue;

use super::families::{Families, Kind};

/// The most series of one metric on the aggregated endpoint, whose size must not depend on the number of queues.
const MAX_AGGREGATED_SERIES: usize = 20;
/// Smaller backlogs are omitted, so that short-lived queues do not create a new series with each scrape.
const MIN_MESSAGES: u64 = 100;
/// Younger head messages are omitted for the same reason.
const MIN_AGE_SECONDS: u64 = 60;

pub(super) fn add(families: &mut Families, queues: &[OwnQueue], is_aggregated: bool) {
    let limit = if is_aggregated { MAX_AGGREGATED_SERIES } else { usize::MAX };
    let mut add_highest = |name: &str, help: &str, minimum: u64, value: fn(&OwnQueue) -> u64| {
        let mut selected: Vec<_> = queues.iter().filter(|it| it.expects_consumers && value(it) >= minimum).collect();
        selected.sort_unstable_by_key(|&queue| (Reverse(value(queue)), &queue.vhost, &queue.name));
        let series = selected.into_iter().take(limit);
        let series = series.map(|it| (vec![("vhost", &*it.vhost), ("queue", &*it.name)], value(it) as f64));
        families.add_whole(name.to_owned(), Kind::Gauge, help, series);
    };
    add_highest(
        "warrenmq_queue_messages_without_consumers",
        "Ready messages of the longest queues that have no consumer",
        MIN_MESSAGES,
        |queue| if queue.figures.counts.consumers == 0 { queue.figures.counts.ready } else { 0 },
    );
    add_highest(
        "warrenmq_queue_head_message_age_seconds",
        "Time since a queue's oldest message was enqueued, for the queues with the oldest messages",
        MIN_AGE_SECONDS,
        |queue| queue.head_age_ms / 1000,
    );
}
