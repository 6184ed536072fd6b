//! Deliveries whose topic name matches no filter. The exchange matches routing keys, whose words are not always the topic's levels.

use metadata::mqtt::session_queues;
use mqtt::convert::Stored;
use mqtt::{Qos, SubscriptionOptions, topic};
use queue::{Message, Outcome};
use session::Delivered;

use super::Withheld;
use crate::mqtt::{Adapter, mapping};

impl Adapter<'_> {
    /// The maximum QoS and the subscription identifier of such a delivery. An alias binding changes `name`.
    #[inline(never)]
    pub(super) fn match_routing_key(
        &mut self,
        delivered: &Delivered<&Message>,
        (exchange, key): (&str, &str),
        stored: &Stored<'_>,
        name: &mut String,
    ) -> Result<(Qos, u32), Withheld> {
        let (keys, mut words) = (mapping(&self.mqtt.node).keys, String::new());
        // A filter matches `words` exactly if its binding matches the routing key.
        keys.filter(key, &mut words);
        let mut is_false_match = name.starts_with('$');
        for (filter, options) in self.mqtt.subscriptions.of_consumer(delivered.consumer) {
            // An alias binding can also match the exact key of a topic.
            let is_aliased = keys.match_alias(filter, &words).is_some()
                || stored.has_exact_topic && keys.match_alias(filter, name).is_some();
            if !is_aliased && !topic::matches(filter, &words) {
                continue;
            }
            // Between MQTT clients, a dot is not a separator.
            if stored.has_exact_topic || stored.is_marked && is_aliased {
                return Err(Outcome::Ack.into());
            }
            if !is_aliased && keys.is_ambiguous(filter) {
                // The slash or plus sign in its binding key stands for another character.
                is_false_match = true;
                continue;
            }
            if let Some(aliased) = keys.match_alias(filter, name) {
                *name = aliased;
            }
            return Ok((options.qos, options.id));
        }
        if let Some(options) = self.match_copy(delivered) {
            return Ok((options.qos, options.id));
        }
        // The message preceded an UNSUBSCRIBE, or it was routed by another binding or the default exchange. In a resumed session,
        // another user can have ended the subscription. A key with one of these characters can be a false match of an ended one.
        let needs_permission = exchange == self.settings().exchange
            && (self.mqtt.farewell.is_resumed || self.mqtt.farewell.began_during_restore || key.contains(['/', '+']))
            || self.may_match_restored_subscription(&words);
        if is_false_match || needs_permission && !self.may_read(key)? {
            return Err(Outcome::Ack.into());
        }
        Ok((Qos::AtLeastOnce, 0))
    }

    /// Whether a restore can have added a subscription for these words. A failure can prevent it from closing this connection.
    fn may_match_restored_subscription(&self, words: &str) -> bool {
        if !self.mqtt.farewell.began_during_restore && !self.mqtt.node.has_restore_record() {
            return false;
        }
        let (topology, mapping) = (self.session.vhost().read(), mapping(&self.mqtt.node));
        let names = session_queues(&self.mqtt.client_id);
        let queues = names.iter().filter_map(|name| topology.find_queue(name));
        queues.flat_map(|queue| topology.bindings_to_queue(queue.id)).any(|binding| {
            let mut filter = String::new();
            mapping.keys.filter(binding.routing_key, &mut filter);
            binding.source == mapping.exchange && topic::matches(&filter, words)
        })
    }

    /// Whether the user may read a routing key. A backend failure closes the connection, which requeues the delivery.
    fn may_read(&mut self, key: &str) -> Result<bool, Withheld> {
        let is_allowed = match self.session.authorize_topic_read(&self.settings().exchange, key) {
            Ok(()) => true,
            Err(session::Error::Refused(refusal)) if !refusal.is_unverified() => false,
            Err(error) => {
                // One request is outstanding at a time.
                if !(self.mqtt.awaits_retry && matches!(error, session::Error::Retry(_))) {
                    self.stop(error.into());
                }
                self.mqtt.outbound.is_authorizing = true;
                return Err(Withheld::Undecided);
            }
        };
        self.session.end_request();
        Ok(is_allowed)
    }

    /// The subscription that matches a routing key of the `CC` or `BCC` header.
    fn match_copy(&self, delivered: &Delivered<&Message>) -> Option<SubscriptionOptions> {
        let properties = amqp::Properties::from_raw_trusted(delivered.message.properties());
        let (keys, mut copies) = (mapping(&self.mqtt.node).keys, Vec::new());
        // A `CC` header that is not an array has no keys.
        let _ = shards::sender_selected(properties.headers()?, "CC", &mut copies);
        copies.extend(amqp10::convert::hidden_keys(properties));
        copies.into_iter().find_map(|key| {
            let mut words = String::new();
            keys.filter(key, &mut words);
            let is_match = |filter: &str| {
                if keys.is_ambiguous(filter) {
                    keys.match_alias(filter, &words).is_some()
                } else {
                    topic::matches(filter, &words)
                }
            };
            let mut subscriptions = self.mqtt.subscriptions.of_consumer(delivered.consumer);
            subscriptions.find(|(filter, _)| is_match(filter)).map(|(_, options)| options)
        })
    }
}
