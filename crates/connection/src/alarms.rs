//! What an alarm does to a connection: a publisher is not read until it has ended.

use amqp::methods::AMQPClass;

use crate::session::{IN_FLIGHT_HIGH, Session};

/// A publisher that is held back.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Blocked {
    told: bool,
}

impl Session {
    /// Called for each publish: while an alarm is on, the first one is the last.
    #[inline]
    pub(crate) fn check_alarm(&mut self) {
        self.publishes_in_flight = true;
        if self.node.alarms().block_publishers() && self.blocked.is_none() {
            self.block();
        }
    }

    #[cold]
    fn block(&mut self) {
        use amqp::methods::connection::{AMQPMethod, Blocked as BlockedMethod};
        let Some(reason) = self.node.alarms().reason() else { return };
        let told = self.client.connection_blocked;
        self.blocked = Some(Blocked { told });
        if told {
            let reason = reason.into();
            self.send(0, AMQPClass::Connection(AMQPMethod::Blocked(BlockedMethod { reason })));
        }
        tracing::info!(connection = %self.log_name(), reason, "publisher blocked");
    }

    pub(crate) fn alarm_changed(&mut self) {
        use amqp::methods::connection::{AMQPMethod, Unblocked};
        if self.alarm_for_sessions() {
            return;
        }
        if self.node.alarms().block_publishers() {
            // What it published waits, so it is not read, and there will be no next publish to tell it after.
            if self.publishes_in_flight && self.in_flight_bytes >= IN_FLIGHT_HIGH && self.blocked.is_none() {
                self.block();
            }
            return;
        }
        if let Some(blocked) = self.blocked.take() {
            self.last_read = self.now;
            self.restart_consumer_timeouts();
            if blocked.told {
                self.send(0, AMQPClass::Connection(AMQPMethod::Unblocked(Unblocked {})));
            }
        }
    }
}
