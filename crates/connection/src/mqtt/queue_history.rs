//! Records what a session's queues and bindings cannot tell: that they were imported, or that subscriptions were lost.

use inboxes::FeatureLevel;
use metadata::mqtt::{MqttOp, QueueHistory, session_queues};
use session::Session;

use super::{Adapter, mapping, propose};

fn count_queues(session: &Session, client_id: &str) -> usize {
    let topology = session.vhost().read();
    session_queues(client_id).iter().filter(|name| topology.find_queue(name).is_some()).count()
}

/// Whether a client has queues but no session record, which is the result of a definitions import.
pub(super) fn is_imported(session: &Session, client_id: &str) -> bool {
    let has_record = session.vhost().mqtt().session(client_id).is_some();
    !has_record && count_queues(session, client_id) > 0
}

pub(super) fn save(session: &Session, client_id: &str, history: QueueHistory) {
    if session.node().peers().all_support(FeatureLevel::EXACTLY_ONCE) {
        let connection = Some(session.handle().id.0);
        propose(session, MqttOp::SaveQueueHistory { client_id: client_id.into(), connection, history }, None);
    }
}

impl Adapter<'_> {
    pub(super) fn load_queue_history(&mut self) {
        let stored = self.session.vhost().mqtt().queue_history(&self.mqtt.client_id);
        // The save that follows this connection's claim may not be applied yet.
        self.mqtt.history = QueueHistory { is_imported: stored.is_imported || self.mqtt.history.is_imported, ..stored };
        // The only queue can be deleted between the claim and the CONNACK.
        let had_one = self.session.vhost().mqtt().session(&self.mqtt.client_id).is_some_and(|it| it.had_queues);
        let expected = if stored.had_both { 2 } else { usize::from(had_one) };
        let is_incomplete = self.session.vhost().mqtt().is_incomplete(&self.mqtt.client_id);
        self.mqtt.has_lost_subscriptions = is_incomplete || count_queues(self.session, &self.mqtt.client_id) < expected;
    }

    /// Records that a persistent session has both queues, before the second one is bound.
    pub(super) fn record_queues(&mut self) {
        if !self.mqtt.history.had_both
            && self.mqtt.farewell.expiry_secs > 0
            && count_queues(self.session, &self.mqtt.client_id) == 2
        {
            self.mqtt.history.had_both = true;
            save(self.session, &self.mqtt.client_id, self.mqtt.history);
        }
    }

    /// The client has sent a packet after a CONNACK without Session Present, so the next CONNACK need not repeat that.
    #[cold]
    pub(super) fn forget_lost_subscriptions(&mut self) {
        self.mqtt.has_lost_subscriptions = false;
        self.mqtt.history.had_both = count_queues(self.session, &self.mqtt.client_id) == 2;
        save(self.session, &self.mqtt.client_id, self.mqtt.history);
        if self.session.vhost().mqtt().is_incomplete(&self.mqtt.client_id) {
            let (client_id, connection) = (Box::from(&*self.mqtt.client_id), Some(self.session.handle().id.0));
            propose(self.session, MqttOp::SetIncomplete { client_id, connection, is_incomplete: false }, None);
        }
    }

    /// The subscription of an imported session that stands for a filter with dots. RabbitMQ binds `a.b/c` and `a/b/c` with the same key.
    pub(super) fn imported_filter(&self, filter: &str) -> Option<String> {
        let (keys, mut imported) = (mapping(&self.mqtt.node).keys, String::new());
        keys.filter(&keys.alias_key(filter).filter(|_| self.mqtt.history.is_imported)?, &mut imported);
        self.mqtt.subscriptions.get(&imported).map(|_| imported)
    }
}
