//! The publishes that a transactional channel holds until its commit.

use std::sync::Arc;

use amqp::{MethodId, ReplyCode};
use bytes::Bytes;
use dead_letter::delayed_message::HeldBack;
use node::{Node, Reservation, TransactionMemory};
use shards::{Record, Route};
use topology::{QueueRecord, Topology};

use super::fan_out;
use super::router::Destinations;
use crate::error::Refusal;

/// What a channel has published since the last commit or rollback.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    pub(super) publishes: Vec<HeldPublish>,
    memory: TransactionMemory,
}

/// A publish that waits for the commit. It was routed to queue names when it arrived, and the commit resolves the names.
#[derive(Debug)]
pub(super) struct HeldPublish {
    /// Counts in the node's message memory.
    pub(super) message: Bytes,
    pub(super) envelope_bytes: u16,
    pub(super) properties_bytes: u32,
    pub(super) mandatory: bool,
    /// Deduplicating exchanges forget its keys unless the message is committed.
    pub(super) destinations: Destinations,
    /// The memory that the commit will need in the queues of a fan-out.
    _fan_out: Option<Reservation>,
}

impl Transaction {
    /// Counts a further message, or refuses it because the node's transactions hold too much.
    pub(super) fn admit(&mut self, node: &Node, record: &Record, destinations: &Destinations) -> Result<(), Refusal> {
        let copies = destinations.delayed.iter().map(|delayed| &delayed.record);
        let contents: usize = copies.chain([record]).map(|record| record.bytes.len()).sum();
        // Each queue takes an entry at the commit, and a reference until then.
        let of_queues = destinations.queues.len() as u64 * (fan_out::ENTRY_BYTES + 2 * size_of::<usize>() as u64);
        self.memory.try_add(node, contents as u64 + of_queues).map_err(|limit| {
            let text = format!(
                "open transactions exceed {limit} bytes, three quarters of the memory high watermark; commit more often"
            );
            Refusal::new(ReplyCode::PreconditionFailed, text, MethodId::BASIC_PUBLISH)
        })
    }

    /// The error that ends the transaction if it keeps the memory alarm set.
    pub(super) fn check_alarm(&self, node: &Node) -> Option<Refusal> {
        let text = "open transactions keep the memory alarm set; commit more often";
        self.memory.must_abort(node).then(|| Refusal::new(ReplyCode::PreconditionFailed, text, MethodId::BASIC_PUBLISH))
    }

    pub(super) fn hold(&mut self, node: &Node, record: Record, mut destinations: Destinations, mandatory: bool) {
        let delayed = std::mem::take(&mut destinations.delayed);
        let mandatory = mandatory && delayed.is_empty();
        let copies = delayed.into_iter();
        let copies = copies.map(|HeldBack { route, record }| (record, Destinations::of_route(Arc::new(route)), false));
        for (record, destinations, mandatory) in copies.chain([(record, destinations, mandatory)]) {
            self.publishes.push(HeldPublish {
                envelope_bytes: record.envelope_bytes,
                properties_bytes: record.properties_bytes,
                message: record.share(node.shards().memory()),
                mandatory,
                _fan_out: fan_out::reserve(node.alarms(), destinations.route.copies.saturating_sub(1)),
                destinations,
            });
        }
    }
}

impl HeldPublish {
    /// The route at commit time. A queue that was deleted and declared again receives the message; a deleted queue does not.
    pub(super) fn current_route(&self, node: &Node, topology: &Topology) -> Arc<Route> {
        let Destinations { route, queues, .. } = &self.destinations;
        let find = |queue: &Arc<QueueRecord>| topology.find_queue(&queue.name);
        if queues.iter().all(|queue| find(queue).is_some_and(|now| now.id == queue.id)) {
            return Arc::clone(route);
        }
        let queues: Vec<_> = queues.iter().filter_map(|queue| find(queue).cloned()).collect();
        Arc::new(Route::to(&queues, node.shards().table()))
    }
}
