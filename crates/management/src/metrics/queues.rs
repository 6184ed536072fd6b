//! Metrics of queues.

use admin::OwnQueue;

use super::families::{Families, Kind, Labels, MetricOf, Shown, metrics_of};

const COARSE: &str = "queue_coarse_metrics";
const CONSUMERS: &str = "queue_consumer_count";
const METRICS: &str = "queue_metrics";
const DELIVERY: &str = "queue_delivery_metrics";
const STORE: &str = "node_persister_metrics";
const STREAMS: &str = "stream_consumer_metrics";

/// The groups of `/metrics/detailed` that are about queues.
pub(super) const FAMILIES: [&str; 6] = [COARSE, CONSUMERS, METRICS, DELIVERY, STORE, STREAMS];

const OF_QUEUE: &[MetricOf<OwnQueue>] = metrics_of! {
    COARSE Gauge "queue_messages" "Messages in queues, ready and unacknowledged" |queue| all(queue) as f64;
    COARSE Gauge "queue_messages_ready" "Messages ready for delivery" |queue| ready(queue) as f64;
    COARSE Gauge "queue_messages_unacked" "Delivered messages awaiting acknowledgement" |queue| queue.figures.counts.unacked as f64;
    COARSE Counter "queue_process_reductions_total" "Messages enqueued, delivered or removed by queues (a substitute for Erlang reductions)" |queue| work(queue) as f64;
    METRICS Gauge "queue_messages_bytes" "Body bytes of ready and unacknowledged messages" |queue| bytes(queue) as f64;
    METRICS Gauge "queue_messages_ready_bytes" "Body bytes of ready messages" |queue| queue.figures.ready_bytes as f64;
    METRICS Gauge "queue_messages_unacked_bytes" "Body bytes of unacknowledged messages" |queue| queue.figures.unacked_bytes as f64;
    METRICS Gauge "queue_messages_ram" "Messages in memory" |queue| (all(queue) - on_disk(queue)) as f64;
    METRICS Gauge "queue_messages_ready_ram" "Ready messages in memory" |queue| (ready(queue) - on_disk(queue)) as f64;
    METRICS Gauge "queue_messages_unacked_ram" "Unacknowledged messages in memory" |queue| queue.figures.counts.unacked as f64;
    METRICS Gauge "queue_messages_ram_bytes" "Body bytes of messages in memory" |queue| queue.figures.bodies_in_memory as f64;
    METRICS Gauge "queue_messages_persistent" "Messages on disk" |queue| if queue.durable { all(queue) as f64 } else { 0.0 };
    METRICS Gauge "queue_messages_persistent_bytes" "Body bytes of messages on disk" |queue| if queue.durable { bytes(queue) as f64 } else { 0.0 };
    METRICS Gauge "queue_process_memory_bytes" "Memory used by queues in bytes" |queue| queue.figures.memory_bytes as f64;
    METRICS Counter "queue_disk_reads_total" "Messages read from disk" |queue| queue.figures.tally.read as f64;
    METRICS Counter "queue_disk_writes_total" "Messages written to disk" |queue| if queue.durable { queue.figures.tally.published as f64 } else { 0.0 };
    METRICS Gauge "queue_consumer_capacity" "1 if consumers have received all ready messages; 0 if messages are waiting or the queue has no consumers" capacity;
    METRICS Gauge "queue_consumer_utilisation" "Older name of queue_consumer_capacity" capacity;
    METRICS Counter "stream_segments" "Stream segment files" |queue| queue.segments as f64;
    DELIVERY Counter "queue_messages_delivered_ack_total" "Messages delivered to consumers with manual acknowledgement" |queue| queue.figures.tally.delivered as f64;
    DELIVERY Counter "queue_messages_delivered_total" "Messages delivered to consumers with automatic acknowledgement" |queue| queue.figures.tally.delivered_no_ack as f64;
    DELIVERY Counter "queue_get_ack_total" "Messages fetched with basic.get with manual acknowledgement" |queue| queue.figures.tally.got as f64;
    DELIVERY Counter "queue_get_total" "Messages fetched with basic.get with automatic acknowledgement" |queue| queue.figures.tally.got_no_ack as f64;
    DELIVERY Counter "queue_get_empty_total" "basic.get calls on an empty queue" |queue| queue.figures.tally.got_nothing as f64;
    DELIVERY Counter "queue_messages_redelivered_total" "Messages redelivered" |queue| queue.figures.tally.redelivered as f64;
    DELIVERY Counter "queue_messages_acked_total" "Messages acknowledged by consumers" |queue| queue.figures.tally.acknowledged as f64;
};

/// The metrics that RabbitMQ lacks. Their names are the same on every endpoint.
const OF_WORK_QUEUE: &[MetricOf<OwnQueue>] = metrics_of! {
    METRICS Gauge "warrenmq_queue_paused" "Paused queues" |queue| f64::from(u8::from(queue.is_paused));
    METRICS Gauge "warrenmq_queue_message_groups" "Message groups that have messages" |queue| queue.figures.message_groups as f64;
};

/// Whatever happens to a message, each as one: it tells which queue has the most to do.
fn work(queue: &OwnQueue) -> u64 {
    let tally = &queue.figures.tally;
    let handed_out = tally.delivered + tally.delivered_no_ack + tally.got + tally.got_no_ack + tally.got_nothing;
    tally.published + handed_out + tally.acknowledged
}

fn ready(queue: &OwnQueue) -> u64 {
    queue.figures.counts.ready + queue.figures.counts.delayed
}

fn all(queue: &OwnQueue) -> u64 {
    ready(queue) + queue.figures.counts.unacked
}

fn on_disk(queue: &OwnQueue) -> u64 {
    queue.figures.on_disk.min(ready(queue))
}

fn bytes(queue: &OwnQueue) -> u64 {
    queue.figures.ready_bytes + queue.figures.unacked_bytes
}

fn capacity(queue: &OwnQueue) -> f64 {
    let counts = &queue.figures.counts;
    f64::from(u8::from(counts.consumers > 0 && counts.ready == 0))
}

fn labels(queue: &OwnQueue) -> Labels<'_> {
    vec![("vhost", &queue.vhost), ("queue", &queue.name)]
}

/// Adds the numbers of queues, as one sum or each with its name.
pub(super) fn add(families: &mut Families, queues: &[OwnQueue], is_aggregated: bool, is_wanted: &dyn Fn(&str) -> bool) {
    let shown = Shown { is_aggregated, labels, is_wanted };
    families.add_all(OF_QUEUE, queues, &shown);
    families.without_prefix(|families| families.add_all(OF_WORK_QUEUE, queues, &shown));
    // In two groups.
    if is_wanted(CONSUMERS) || is_wanted(METRICS) {
        let (name, help) = ("queue_consumers", "Consumers on queues");
        let consumers = |queue: &OwnQueue| f64::from(queue.figures.counts.consumers);
        if is_aggregated {
            families.add(name, Kind::Gauge, help, [(Vec::new(), queues.iter().map(consumers).sum())]);
        } else {
            families.add(name, Kind::Gauge, help, queues.iter().map(|queue| (labels(queue), consumers(queue))));
        }
    }
    if is_wanted(METRICS) {
        let (name, help) = (
            "queue_head_message_timestamp",
            "Lowest timestamp property of the queues' head messages, in Unix seconds; NaN if none has one",
        );
        let timestamp = |queue: &OwnQueue| queue.figures.head_timestamp.map_or(f64::NAN, |seconds| seconds as f64);
        if is_aggregated {
            let lowest = queues.iter().map(timestamp).fold(f64::NAN, f64::min);
            families.add(name, Kind::Gauge, help, [(Vec::new(), lowest)]);
        } else {
            families.add(name, Kind::Gauge, help, queues.iter().map(|queue| (labels(queue), timestamp(queue))));
        }
    }
    if is_wanted(STORE) {
        let read = queues.iter().map(|queue| queue.figures.tally.read as f64).sum();
        let help = "Messages read from disk";
        families.add("msg_store_read_total", Kind::Counter, help, [(Vec::new(), read)]);
    }
    if is_wanted(STREAMS) {
        families.add(
            "stream_consumer_max_offset_lag",
            Kind::Gauge,
            "Maximum offset lag of stream consumers (not tracked)",
            [],
        );
    }
    if !is_aggregated && [COARSE, CONSUMERS, METRICS].into_iter().any(is_wanted) {
        let info =
            |queue| [labels(queue), vec![("queue_type", queue.kind.module()), ("membership", "leader")]].concat();
        let values = queues.iter().map(|queue| (info(queue), 1.0));
        families.add("queue_info", Kind::Gauge, "Queue type and this node's role for the queue", values);
    }
}

/// Adds the number of queues and of their consumers.
pub(super) fn add_counts(families: &mut Families, queues: &[OwnQueue]) {
    let consumers: u64 = queues.iter().map(|queue| u64::from(queue.figures.counts.consumers)).sum();
    let help = "Queues whose leader is on this node";
    families.add("queues", Kind::Gauge, help, [(Vec::new(), queues.len() as f64)]);
    families.add("consumers", Kind::Gauge, "Consumers", [(Vec::new(), consumers as f64)]);
}
