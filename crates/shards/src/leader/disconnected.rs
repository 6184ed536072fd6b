//! The consumers of dead nodes, which keep their messages for their queue's `consumer-disconnected-timeout`.
//!
//! Like all consumers, they are leader-local state. The next leader does not know them, and requeues their messages at once.

use std::collections::{BTreeMap, BTreeSet};

use cluster::MemberId;
use queue::Departure;

use super::{Context, Environment};
use crate::connections::{ShardConnections, sessions};
use crate::settings_gate::SettingsGate;

/// The longest timeout, about 49 days. It keeps the deadline within the range of the timer.
const MAX_TIMEOUT_MS: u64 = u32::MAX as u64;

/// The dead nodes that still have consumers.
#[derive(Default)]
pub(super) struct DisconnectedNodes(BTreeMap<MemberId, Disconnected>);

/// The connections of a dead node.
struct Disconnected {
    connections: BTreeSet<u64>,
    /// Whether the node has failed or was stopping.
    departure: Departure,
    /// When the node was declared dead.
    since_ms: u64,
    /// When the next timeout expires.
    due_at_ms: u64,
}

impl DisconnectedNodes {
    pub(super) fn contains(&self, node: MemberId) -> bool {
        self.0.contains_key(&node)
    }

    /// When the next timeout expires.
    pub(super) fn due_at_ms(&self) -> Option<u64> {
        self.0.values().map(|node| node.due_at_ms).min()
    }

    /// A node is considered dead. Its consumers end at once, unless their queue has a timeout.
    pub(super) fn disconnect(&mut self, node: MemberId, cx: &mut Context<'_, impl Environment>) {
        let ((connections, departure), since_ms) = (sessions::dismiss(node, cx.connections), cx.env.entry_time_ms());
        let mut disconnected = Disconnected { connections, departure, since_ms, due_at_ms: since_ms };
        if disconnected.end_expired(since_ms, cx) {
            self.0.insert(node, disconnected);
        }
    }

    /// A node is about to report its consumers.
    pub(super) fn reconnect(&mut self, node: MemberId, connections: &mut ShardConnections) {
        if let Some(disconnected) = self.0.remove(&node) {
            sessions::reinstate(node, disconnected.connections, disconnected.departure, connections);
        }
    }

    /// Ends the consumers whose timeout has expired.
    pub(super) fn expire(&mut self, now_ms: u64, settings: &mut SettingsGate, cx: &mut Context<'_, impl Environment>) {
        self.0.retain(|_, disconnected| {
            if now_ms < disconnected.due_at_ms {
                return true;
            }
            if settings.admits_departure(false, &cx.env, cx.queues) {
                return disconnected.end_expired(now_ms, cx);
            }
            let covered_ms = settings.covered_until_ms();
            let is_admitted =
                disconnected.due_at_ms <= covered_ms && settings.admits_departure(true, &cx.env, cx.queues);
            !is_admitted || disconnected.end_expired(covered_ms, cx)
        });
    }
}

impl Disconnected {
    /// Ends the consumers whose timeout has expired, and requeues their messages. Returns whether any remain.
    fn end_expired(&mut self, now_ms: u64, cx: &mut Context<'_, impl Environment>) -> bool {
        let mut next_ms: Option<u64> = None;
        cx.queues.forget_connections_if(&self.connections, self.departure, cx.effects, |queue| {
            let due_at_ms =
                self.since_ms.saturating_add(cx.env.consumer_disconnected_timeout_ms(queue).min(MAX_TIMEOUT_MS));
            if now_ms < due_at_ms {
                next_ms = Some(next_ms.map_or(due_at_ms, |next_ms| next_ms.min(due_at_ms)));
            }
            due_at_ms <= now_ms
        });
        self.due_at_ms = next_ms.unwrap_or_default();
        next_ms.is_some()
    }
}
