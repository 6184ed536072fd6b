//! The end of a connection whose client has connected again. It first handles the packets that have arrived, which can include DISCONNECT.

use std::time::{Duration, Instant};

use inboxes::FeatureLevel;
use metadata::Change;
use metadata::mqtt::{Eviction, Fence, MqttOp};
use mqtt::Reason;
use session::Session;

use super::{Adapter, Phase};

/// The connection has no more input if it has been ready for this long without a packet.
pub(super) const QUIET_PERIOD: Duration = Duration::from_millis(10);
/// The longest time for the remaining input. It is shorter than the time for which the new connection waits.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct Takeover {
    quiet_at: Instant,
    deadline: Instant,
}

impl Takeover {
    pub(super) fn closes_at(&self) -> Instant {
        self.quiet_at.min(self.deadline)
    }
}

/// Keeps an op from taking effect after another connection of the client has superseded it. A single node does not reorder ops.
pub(super) fn fenced(session: &Session, client_id: &str, fence: Fence, op: MqttOp) -> MqttOp {
    let peers = session.node().peers();
    if peers.is_single_node() || !peers.all_support(FeatureLevel::EXACTLY_ONCE) {
        return op;
    }
    let change = Change { vhost: session.vhost().name().into(), op: op.clone().into() };
    fence.guard(client_id, &change).unwrap_or(op)
}

impl Adapter<'_> {
    pub(super) fn owns_session(&self) -> bool {
        let owner = self.session.vhost().mqtt().session(&self.mqtt.client_id).and_then(|session| session.owner);
        owner.is_some_and(|owner| owner.connection == self.session.handle().id.0)
    }

    pub(super) fn begin_takeover(&mut self) {
        if !matches!(self.mqtt.phase, Phase::Connected) || !self.owns_session() {
            return self.close_taken_over();
        }
        let now = self.session.now();
        self.mqtt
            .takeover
            .get_or_insert_with(|| Box::new(Takeover { quiet_at: now + QUIET_PERIOD, deadline: now + DRAIN_TIMEOUT }));
        self.mqtt.outbound.limit_window(0);
        // The client has given up this connection, so its last packets may pass an alarm.
        if self.mqtt.node.alarms().block_publishers() {
            self.session.unblock_disconnected();
        }
    }

    /// Postpones a takeover, because more input may follow.
    #[inline]
    pub(super) fn note_activity(&mut self) {
        if let Some(takeover) = &mut self.mqtt.takeover {
            takeover.quiet_at = self.session.now() + QUIET_PERIOD;
        }
    }

    #[cold]
    pub(super) fn continue_takeover(&mut self) {
        let awaits_session = !self.session.wants_input() && !self.session.is_blocked();
        if awaits_session || self.mqtt.request.is_some() || self.mqtt.inbound.is_holding() {
            self.note_activity();
        }
        if self.mqtt.takeover.as_ref().is_some_and(|takeover| takeover.closes_at() <= self.session.now()) {
            self.close_taken_over();
        }
    }

    pub(super) fn close_taken_over(&mut self) {
        self.fail(Reason::SESSION_TAKEN_OVER, Eviction::TakenOver.text());
    }
}
