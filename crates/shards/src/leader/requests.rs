//! Decides when the leader serves the batches of this node and the requests of other nodes.

use std::sync::Arc;

use cluster::MemberId;
use durable::BatchId;
use inboxes::{LeaderInput, Request};
use queue::Op;

use super::entry_builder::is_entry_by_itself;
use super::{Context, Environment, Leader};
use crate::connections::sessions::{self, ForwardedBatch};
use crate::forwarder::PendingBatch;

impl Leader {
    /// Serves the new batches of this node's clients.
    pub(crate) fn serve_own(&mut self, cx: &mut Context<'_, impl Environment>) {
        if !self.may_serve(&cx.env) {
            return;
        }
        let pending = cx.forwarder.pending_from(self.next_own);
        self.proposals.entry.reserve(pending.iter().map(|pending| &*pending.batch));
        for PendingBatch { number, batch } in pending {
            if !self.settings.admits(&batch.ops, &cx.env, cx.queues) {
                return;
            }
            self.next_own = number + 1;
            self.serve(None, BatchId { incarnation: cx.forwarder.incarnation(), number }, batch, false, cx);
        }
    }

    pub(super) fn receive_deferred(&mut self, cx: &mut Context<'_, impl Environment>) {
        for input in std::mem::take(cx.deferred) {
            self.receive(input, cx);
        }
    }

    /// Handles a forwarder's request or its loss, or defers it to a later turn.
    pub(crate) fn receive(&mut self, input: LeaderInput, cx: &mut Context<'_, impl Environment>) {
        if !self.admits(&input, cx) {
            return cx.deferred.push(input);
        }
        let (from, session, request) = match input {
            LeaderInput::Forwarded { from, session, request } => (from, session, request),
            LeaderInput::ForwarderLost(node) => {
                self.reports.disconnected.remove(&node);
                return self.disconnected.disconnect(node, cx);
            }
        };
        if let Request::Hello { term, .. } = request {
            if term.is_some_and(|term| term < self.term) {
                // Another leader may have served the session's requests since. The forwarder begins a new session for this term.
                return;
            }
            self.reports.received(from);
            // Earlier effects belong to the previous session.
            self.dispatch(cx);
            self.disconnected.reconnect(from, cx.connections);
        }
        let Some(forwarded) = sessions::receive(from, session, request, cx.queues, cx.connections, cx.effects) else {
            return;
        };
        let is_repeated = cx.connections.sessions.is_repeated(&forwarded);
        let ForwardedBatch { incarnation, mut batch, .. } = forwarded;
        if is_entry_by_itself(&batch) {
            // Other batches are copied into an entry, which is counted.
            cx.connections.disk.count(&mut batch);
        }
        self.serve(Some(from), BatchId { incarnation, number: batch.number }, Arc::new(batch), is_repeated, cx);
    }

    /// A node has disconnected. Clients no longer wait for its report, but it stays late.
    pub(crate) fn stop_awaiting(&mut self, node: MemberId) {
        self.reports.awaited.remove(&node);
        self.reports.disconnected.insert(node);
    }

    /// Whether an input may be handled now. Only the start and the end of a session overtake deferred requests.
    fn admits(&mut self, input: &LeaderInput, cx: &mut Context<'_, impl Environment>) -> bool {
        match input {
            LeaderInput::Forwarded { from, request: Request::Hello { .. }, .. } | LeaderInput::ForwarderLost(from) => {
                // The end of a forwarder's connections counts against delivery limits.
                let has_connections =
                    cx.connections.sessions.has_connections(*from) || self.disconnected.contains(*from);
                let can_remove = self.settings.has_delivery_limit && has_connections;
                !can_remove || self.settings.require(&cx.env, cx.queues)
            }
            _ if !cx.deferred.is_empty() || !self.may_serve(&cx.env) => false,
            LeaderInput::Forwarded { request: Request::Batch(batch), .. } => {
                // Forwarded settings lack message groups and rates, so a consumer waits until this node knows its queue.
                let knows_queues = batch.ops.iter().all(|op| match op {
                    Op::Attach { queue, .. } | Op::Get { queue, .. } => {
                        cx.env.knows_declaration(*queue) && self.prepare_queue(*queue, cx)
                    }
                    Op::Enqueue(enqueue) => {
                        enqueue.targets.as_slice().iter().all(|queue| self.prepare_queue(*queue, cx))
                    }
                    _ => true,
                });
                // The declaration may have been applied during this turn.
                self.settings.apply_changes(&cx.env, cx.queues);
                knows_queues && self.settings.admits(&batch.ops, &cx.env, cx.queues)
            }
            LeaderInput::Forwarded { .. } => true,
        }
    }
}
