//! The limits that the configuration sets for all virtual hosts together.

use amqp::{Exception, MethodId, ReplyCode};
use metadata::events;
use topology::Exchange;

use crate::node::Node;

/// What is made is counted before, without a lock on all virtual hosts: those who come at the same time may go beyond by their number.
impl Node {
    /// Whether there may be another exchange.
    ///
    /// # Errors
    /// 406 when there are as many as the configuration allows.
    pub fn check_new_exchange(&self, vhost: &str, name: &str) -> Result<(), Exception> {
        let Some(limit) = self.settings().limits.exchanges else { return Ok(()) };
        // Those of events and log lines came later than limits that people have set.
        let counts = |exchange: &&Exchange| !events::has(&exchange.name);
        if self.directory().count(|topology| topology.exchanges().filter(counts).count()) < limit {
            return Ok(());
        }
        let text = format!("cannot declare exchange '{name}' in vhost '{vhost}': exchange limit of {limit} is reached");
        Err(Exception::new(ReplyCode::PreconditionFailed, text, MethodId::EXCHANGE_DECLARE))
    }

    /// Whether there may be another queue.
    ///
    /// # Errors
    /// 406 when there are as many as the configuration allows.
    pub fn check_new_queue(&self, name: &str) -> Result<(), Exception> {
        let Some(limit) = self.settings().limits.queues else { return Ok(()) };
        if self.directory().queue_count() < limit {
            return Ok(());
        }
        let text = format!("cannot declare queue '{name}': queue limit in cluster ({limit}) is reached");
        Err(Exception::new(ReplyCode::PreconditionFailed, text, MethodId::QUEUE_DECLARE))
    }
}
