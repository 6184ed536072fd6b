//! Messages that a full queue refused, while this node leads: the client that published them is told.

use std::sync::Arc;

use cluster::MemberId;
use queue::{Batch, Effect, Op, Overflow, QueueId};

use crate::leading::Key;
use crate::replica::Replica;

impl Replica {
    /// A full queue refused a message: the one in this place of its batch.
    pub(crate) fn refused(&mut self, key: Key, place: usize) {
        let Some(open) = self.leading.as_ref().and_then(|leading| leading.open.get(&key)) else { return };
        let (from, batch) = (open.from, Arc::clone(&open.batch));
        let messages =
            batch.ops.iter().filter_map(|op| if let Op::Enqueue(enqueue) = op { Some(enqueue) } else { None });
        if let Some(enqueue) = messages.into_iter().nth(place) {
            self.tell_refused(from, key.0, &batch, enqueue.publish);
        }
    }

    pub(crate) fn tell_refused(&mut self, from: Option<MemberId>, run: u64, batch: &Batch, publish: u64) {
        if publish == 0 {
            return;
        }
        match from {
            Some(forwarder) => self.peers.forwarders.refuse(forwarder, run, batch, publish),
            None => {
                let (connection, number) = (batch.connection, batch.number);
                self.effects.push(Effect::Rejected { connection, number, publish });
            }
        }
    }

    /// Whether a queue rejects messages when it is full.
    pub(crate) fn may_refuse(&self, queue: QueueId) -> bool {
        let limits = self.shard.queue(queue).and_then(|machine| machine.settings().limits.as_deref());
        limits.is_some_and(|limits| limits.overflow != Overflow::DropHead)
    }

    /// An earlier leader has put these messages into the log, and nobody knows whether it refused some of them. Where it may have, the publisher
    /// is told so: better twice than lost.
    pub(crate) fn nack_possibly_rejected(&mut self, from: Option<MemberId>, run: u64, batch: &Batch) {
        let may_refuse = |queue: &QueueId| self.may_refuse(*queue);
        let doubtful: Vec<u64> = batch
            .ops
            .iter()
            .filter_map(|op| match op {
                Op::Enqueue(enqueue) if enqueue.targets.as_slice().iter().any(may_refuse) => Some(enqueue.publish),
                _ => None,
            })
            .collect();
        for publish in doubtful {
            self.tell_refused(from, run, batch, publish);
        }
    }
}
