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

/// An input of another node that could not be served yet.
pub(crate) struct DeferredInput {
    /// The leader's turn in which it arrived. A new leader sets it to its first turn.
    pub(crate) turn: u64,
    pub(crate) input: LeaderInput,
}

impl DeferredInput {
    /// The node that the input concerns.
    pub(crate) fn node(&self) -> MemberId {
        let (LeaderInput::Forwarded { from, .. } | LeaderInput::ForwarderLost(from)) = &self.input;
        *from
    }

    fn starts_or_ends_session(&self) -> bool {
        matches!(
            self.input,
            LeaderInput::Forwarded { request: Request::Hello { .. }, .. } | LeaderInput::ForwarderLost(_)
        )
    }
}

impl Leader {
    /// Serves the new batches of this node's clients.
    pub(crate) fn serve_own(&mut self, cx: &mut Context<'_, impl Environment>) {
        let is_held = self.settings.is_waiting()
            && !self.settings.covers_own_batch(self.next_own)
            && !self.settings.admits_uncovered();
        if self.next_own == cx.forwarder.next_number() || is_held || !self.may_serve(&cx.env) {
            return;
        }
        let pending = cx.forwarder.pending_from(self.next_own);
        self.proposals.entry.reserve(pending.iter().map(|pending| &*pending.batch));
        for PendingBatch { number, batch } in pending {
            let is_covered = self.settings.covers_own_batch(number);
            if !self.settings.admits(&batch.ops, is_covered, &cx.env, cx.queues) {
                return;
            }
            self.next_own = number + 1;
            self.serve(None, BatchId { incarnation: cx.forwarder.incarnation(), number }, batch, false, cx);
        }
    }

    /// Passes the uncommitted and the unserved batches to the gate. This node's batches and those of other nodes can overtake each other.
    #[cold]
    pub(super) fn count_pending(&mut self, cx: &Context<'_, impl Environment>) {
        let own = cx.forwarder.pending_from(self.next_own);
        let forwarded = cx.deferred.iter().filter_map(|deferred| match &deferred.input {
            LeaderInput::Forwarded { request: Request::Batch(batch), .. } => Some(batch),
            _ => None,
        });
        let batches = self.batches.queued().chain(own.iter().map(|pending| &*pending.batch)).chain(forwarded);
        self.settings.count_pending(batches.flat_map(|batch| &batch.ops), cx.queues);
    }

    pub(super) fn receive_deferred(&mut self, cx: &mut Context<'_, impl Environment>) {
        for DeferredInput { turn, input } in std::mem::take(cx.deferred) {
            self.receive_from_turn(turn, input, cx);
        }
    }

    /// Handles a forwarder's request or its loss, or defers it to a later turn.
    pub(crate) fn receive(&mut self, input: LeaderInput, cx: &mut Context<'_, impl Environment>) {
        self.receive_from_turn(self.settings.turn(), input, cx);
    }

    fn receive_from_turn(&mut self, turn: u64, input: LeaderInput, cx: &mut Context<'_, impl Environment>) {
        if !self.admits(&input, self.settings.covers_turn(turn), cx) {
            return cx.deferred.push(DeferredInput { turn, input });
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
    ///
    /// If it was draining, the leader may never serve its detachments. Its remaining consumers then end like those of a stopping node.
    pub(crate) fn node_disconnected(&mut self, node: MemberId, cx: &mut Context<'_, impl Environment>) {
        if cx.env.is_draining(Some(node)) {
            cx.connections.sessions.note_node_stop(node);
        }
        self.reports.awaited.remove(&node);
        self.reports.disconnected.insert(node);
    }

    /// Whether an input may be handled now. Only the start and the end of a session overtake deferred requests.
    fn admits(&mut self, input: &LeaderInput, is_covered: bool, cx: &mut Context<'_, impl Environment>) -> bool {
        match input {
            LeaderInput::Forwarded { from, request: Request::Hello { .. }, .. } | LeaderInput::ForwarderLost(from) => {
                if cx.deferred.iter().any(|earlier| earlier.node() == *from && earlier.starts_or_ends_session()) {
                    return false;
                }
                let has_connections =
                    cx.connections.sessions.has_connections(*from) || self.disconnected.contains(*from);
                !has_connections || self.settings.admits_departure(is_covered, &cx.env, cx.queues)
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
                knows_queues && self.settings.admits(&batch.ops, is_covered, &cx.env, cx.queues)
            }
            LeaderInput::Forwarded { .. } => self.settings.admits(&[], is_covered, &cx.env, cx.queues),
        }
    }
}
