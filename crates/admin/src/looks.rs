//! The numbers of queues and connections without a row for each: for the sampler, which looks at all of them every few seconds.

use std::sync::atomic::Ordering;

use queue::{Figures, Tally as QueueTally};
use serde_json::json;
use topology::QueueRecord;

use crate::Admin;

/// What happened to the messages of a queue, by RabbitMQ's names, in the order of these.
pub const QUEUE_STATS: [&str; 11] = [
    "ack",
    "deliver",
    "deliver_get",
    "deliver_no_ack",
    "disk_reads",
    "disk_writes",
    "get",
    "get_empty",
    "get_no_ack",
    "publish",
    "redeliver",
];

/// A queue in numbers.
#[derive(Clone, Copy, Debug)]
pub struct QueueNumbers<'a> {
    /// Its name.
    pub name: &'a str,
    /// Messages: all, ready and unacknowledged.
    pub lengths: [u64; 3],
    /// Those of [`QUEUE_STATS`].
    pub stats: [u64; QUEUE_STATS.len()],
    /// Consumers.
    pub consumers: u64,
    /// Memory that it takes, in bytes.
    pub memory: u64,
}

impl<'a> QueueNumbers<'a> {
    pub(crate) fn of(record: &'a QueueRecord, figures: &Figures) -> Self {
        let counts = figures.counts;
        Self {
            name: &record.name,
            lengths: [counts.ready + counts.unacked + counts.delayed, counts.ready, counts.unacked],
            stats: stats(&figures.tally, record.durable),
            consumers: counts.consumers.into(),
            memory: figures.memory_bytes,
        }
    }
}

/// The numbers of [`QUEUE_STATS`].
pub(crate) fn stats(tally: &QueueTally, is_durable: bool) -> [u64; QUEUE_STATS.len()] {
    let deliver_get = tally.delivered + tally.delivered_no_ack + tally.got + tally.got_no_ack;
    [
        tally.acknowledged,
        tally.delivered,
        deliver_get,
        tally.delivered_no_ack,
        tally.read,
        if is_durable { tally.published } else { 0 },
        tally.got,
        tally.got_nothing,
        tally.got_no_ack,
        tally.published,
        tally.redelivered,
    ]
}

impl Admin {
    /// The numbers of the queues in a virtual host, or in all, from the leader that decides about them; `each` is told the virtual host of each. Queues for which nobody
    /// answers are missing.
    pub async fn look_at_queues(&mut self, vhost: Option<&str>, mut each: impl FnMut(&str, &QueueNumbers<'_>)) {
        let all = self.queue_figures().await;
        let vhosts = match vhost {
            Some(name) => self.node.vhost(name).into_iter().collect(),
            None => self.node.directory().vhosts(),
        };
        for vhost in vhosts {
            for record in vhost.read().queues() {
                if let Some(figures) = all.get(&record.id) {
                    each(vhost.name(), &QueueNumbers::of(record, figures));
                }
            }
        }
    }

    /// How many queues and exchanges a virtual host has.
    #[must_use]
    pub fn count_in(&self, vhost: &str) -> [usize; 2] {
        self.node.vhost(vhost).map_or([0; 2], |vhost| {
            let topology = vhost.read();
            [topology.queue_count(), topology.exchanges().count()]
        })
    }

    /// The name of each connection of this node, and the bytes that came and went on it. They are not asked, so nobody wakes up.
    pub fn look_at_connections(&self, mut each: impl FnMut(&str, [u64; 2])) {
        for handle in self.node.connections().all() {
            if let Some(info) = handle.info.get() {
                each(&info.name(), [&handle.received, &handle.sent].map(|[bytes, _]| bytes.load(Ordering::Relaxed)));
            }
        }
    }

    /// How many events and log lines were published, and how many were dropped because too many waited.
    #[must_use]
    pub fn own_events(&self) -> [u64; 2] {
        self.node.events().counts()
    }

    /// Whether other nodes have queues and connections, too.
    #[must_use]
    pub fn has_other_nodes(&self) -> bool {
        self.node.cluster().nodes().len() > 1
    }
}

/// What happened to the messages of a queue, as an object.
pub(crate) fn message_stats(tally: &QueueTally, is_durable: bool) -> serde_json::Value {
    let mut all = json!({});
    for (name, number) in QUEUE_STATS.into_iter().zip(stats(tally, is_durable)) {
        all[name] = number.into();
    }
    all
}
