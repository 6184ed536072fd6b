//! The effect of a resource alarm on a connection: a publisher is not read until the alarm clears.

use amqp::methods::AMQPClass;
use amqp::methods::connection::{self, AMQPMethod};

use crate::session::{Phase, Session};

/// A publisher that an alarm has blocked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Blocked {
    /// The client was sent `connection.blocked`.
    is_notified: bool,
}

impl Session {
    /// Stops reading from the client if an alarm is in effect. Returns whether the connection is blocked.
    #[cold]
    pub(crate) fn block(&mut self) -> bool {
        let may_block = self.is_blockable && self.phase == Phase::Running && self.blocked.is_none();
        if let Some(reason) = self.node.alarms().reason().filter(|_| may_block) {
            let is_notified = self.client.connection_blocked && self.amqp10.is_none();
            self.blocked = Some(Blocked { is_notified });
            if is_notified {
                self.send(0, AMQPClass::Connection(AMQPMethod::Blocked(connection::Blocked { reason: reason.into() })));
            }
            tracing::info!(connection = %self.log_name(), reason, "publisher blocked by a resource alarm");
        }
        self.blocked.is_some()
    }

    /// Blocks a publisher that backpressure has stopped during an alarm. Its next publish is not read, so that cannot block it.
    pub(crate) fn block_if_backlogged(&mut self) {
        if self.node.alarms().block_publishers()
            && (self.publishes_in_flight && self.is_backlogged() || self.fan_out.exceeds_alarm_allowance())
        {
            self.block();
        }
    }

    /// An alarm was set or cleared.
    pub(crate) fn alarm_changed(&mut self) {
        self.alarm_for_sessions();
        if self.node.alarms().block_publishers() {
            return self.block_if_backlogged();
        }
        self.fan_out.reset_alarm_allowance();
        if let Some(blocked) = self.blocked.take() {
            self.last_read = self.now;
            self.restart_consumer_timeouts();
            if blocked.is_notified {
                self.send(0, AMQPClass::Connection(AMQPMethod::Unblocked(connection::Unblocked {})));
            }
        }
    }
}
