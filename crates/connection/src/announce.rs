//! The events that a connection publishes about its channels and consumers.

use metadata::channel_pid;
use serde_json::{Value, json};

use crate::channel::Consumer;
use crate::session::Session;

impl Session {
    fn announce(&self, key: &str, facts: impl FnOnce(&str, u64) -> Value) {
        let node = &self.node.settings().node_name;
        self.node.events().tell(key, || facts(node, self.handle.id.0));
    }

    /// A channel was opened. Those of connections without a socket are nobody's affair.
    pub(crate) fn announce_channel(&self, number: u16) {
        let Some(info) = self.handle.info.get() else { return };
        self.announce("channel.created", |node, id| {
            json!({
                "pid": channel_pid(node, id, number),
                "name": format!("{} ({number})", info.name()),
                "connection": metadata::connection_pid(node, id),
                "number": number,
                "user": &*info.user,
                "vhost": &*info.vhost,
                "user_who_performed_action": &*info.user,
            })
        });
    }

    /// A channel has ended.
    pub(crate) fn announce_channel_closed(&self, number: u16, consumers: usize) {
        let Some(info) = self.handle.info.get() else { return };
        self.announce("channel.closed", |node, id| {
            json!({
                "pid": channel_pid(node, id, number),
                "consumer_count": consumers,
                "user_who_performed_action": &*info.user,
            })
        });
    }

    /// A consumer begins, or ends.
    pub(crate) fn announce_consumer(&self, consumer: &Consumer, is_new: bool) {
        let (Some(info), Some(vhost)) = (self.handle.info.get(), &self.vhost) else { return };
        self.announce(if is_new { "consumer.created" } else { "consumer.deleted" }, |node, id| {
            let queue = vhost.read().find_queue_by_id(consumer.queue).map(|record| record.name.to_string());
            let mut facts = json!({
                "consumer_tag": &*consumer.tag,
                "channel": channel_pid(node, id, consumer.channel),
                // One that ends because its queue is gone cannot name it any more.
                "queue": queue.unwrap_or_default(),
                "vhost": vhost.name(),
                "user_who_performed_action": &*info.user,
            });
            if is_new {
                facts["exclusive"] = consumer.exclusive.into();
                facts["ack_required"] = (!consumer.no_ack).into();
                facts["prefetch_count"] = consumer.prefetch.into();
                facts["arguments"] = topology::argument_terms(&consumer.arguments).into();
            }
            facts
        });
    }
}
