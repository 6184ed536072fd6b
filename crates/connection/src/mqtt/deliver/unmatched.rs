//! Deliveries whose topic name matches no filter. The exchange matches routing keys, whose words are not always the topic's levels.

use mqtt::convert::Stored;
use mqtt::{Qos, topic};

use crate::mqtt::{Adapter, mapping};

impl Adapter<'_> {
    /// The maximum QoS and the subscription identifier of such a delivery, or `None` if it is dropped. An alias binding changes `name`.
    #[inline(never)]
    pub(super) fn match_routing_key(
        &self,
        consumer: u32,
        (exchange, key): (&str, &str),
        stored: &Stored<'_>,
        name: &mut String,
    ) -> Option<(Qos, u32)> {
        let (keys, mut words) = (mapping(&self.mqtt.node).keys, String::new());
        // A filter matches `words` exactly if its binding matches the routing key.
        keys.filter(key, &mut words);
        let mut is_false_match = name.starts_with('$');
        for (filter, options) in self.mqtt.subscriptions.of_consumer(consumer) {
            let is_aliased = keys.match_alias(filter, &words).is_some();
            if !is_aliased && !topic::matches(filter, &words) {
                continue;
            }
            // Between MQTT clients, a dot is not a separator.
            if stored.has_exact_topic || stored.is_marked && is_aliased {
                return None;
            }
            if !is_aliased && keys.is_ambiguous(filter) {
                // The slash or plus sign in its binding key stands for another character.
                is_false_match = true;
                continue;
            }
            if let Some(aliased) = keys.match_alias(filter, name) {
                *name = aliased;
            }
            return Some((options.qos, options.id));
        }
        // The message preceded an UNSUBSCRIBE, or it was routed by another binding or the default exchange. In a resumed session,
        // another user can have ended the subscription. A key with one of these characters can be a false match of an ended one.
        let needs_permission =
            exchange == self.settings().exchange && (self.mqtt.farewell.is_resumed || key.contains(['/', '+']));
        let is_dropped =
            is_false_match || needs_permission && self.session.authorize_topic_read(exchange, key).is_err();
        (!is_dropped).then_some((Qos::AtLeastOnce, 0))
    }
}
