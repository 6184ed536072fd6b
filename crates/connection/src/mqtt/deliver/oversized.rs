//! Messages of shared subscriptions that exceed the client's Maximum Packet Size. They are requeued while another member may accept them.
//!
//! A member records its limit in the metadata with its first such message. Each requeue therefore needs a member with a higher or an
//! unknown limit, and a message that no member accepts does not circulate.

use std::time::{Duration, Instant};

use inboxes::FeatureLevel;
use metadata::mqtt::MqttOp;
use mqtt::encode::PublishHead;
use mqtt::{MAX_PACKET_BYTES, Version};
use queue::Outcome;

use super::{Outbound, Outgoing};
use crate::mqtt::{Adapter, propose};

/// The queue returns the message at once while the other members are busy. This delay prevents a busy loop.
const REQUEUE_DELAY: Duration = Duration::from_millis(50);
/// The most that a Topic Alias adds to a packet: the property, and one byte in each of two lengths.
const ALIAS_BYTES: usize = 5;

#[derive(Debug, Default)]
pub(super) struct Oversized {
    /// The deliveries to requeue. The prefetch of the consumers bounds them.
    tags: Vec<u64>,
    requeue_at: Option<Instant>,
}

impl Outgoing<'_> {
    /// The size without a Topic Alias. Only MQTT 5.0 has size limits and aliases.
    fn packet_bytes(&self) -> usize {
        let Self { topic, qos, retain, is_duplicate, ref properties, ref payload, .. } = *self;
        PublishHead { topic, qos, retain, is_duplicate, packet_id: 0, properties, payload_bytes: payload.len() }
            .packet_bytes(Version::V5)
    }
}

impl Outbound {
    /// Whether a message may have a Topic Alias. The alias must not be what makes it too large.
    #[inline]
    pub(super) fn allows_alias(&self, outgoing: &Outgoing<'_>) -> bool {
        self.max_aliases > 0
            && self.max_packet_bytes.checked_sub(outgoing.packet_bytes()).is_none_or(|room| room >= ALIAS_BYTES)
    }

    #[inline]
    pub(in crate::mqtt) fn requeue_at(&self) -> Option<Instant> {
        self.oversized.as_ref()?.requeue_at
    }
}

impl Adapter<'_> {
    /// Returns whether the message is requeued instead of being sent.
    #[inline]
    pub(super) fn leave_to_other_member(&mut self, consumer: u32, outgoing: &Outgoing<'_>) -> bool {
        let max_bytes = self.mqtt.outbound.max_packet_bytes;
        if max_bytes == MAX_PACKET_BYTES {
            return false;
        }
        let bytes = outgoing.packet_bytes();
        if bytes <= max_bytes || !self.mqtt.node.peers().all_support(FeatureLevel::EXACTLY_ONCE) {
            return false;
        }
        let Some(shared) = self.mqtt.subscriptions.shared.iter().find(|it| it.consumer == consumer) else {
            return false;
        };
        let oversized = self.mqtt.outbound.oversized.get_or_insert_with(|| {
            let (client_id, connection) = (self.mqtt.client_id.clone(), Some(self.session.handle().id.0));
            let max_bytes = u32::try_from(max_bytes).unwrap_or(u32::MAX);
            propose(self.session, MqttOp::SetPacketLimit { client_id, connection, max_bytes }, None);
            Box::default()
        });
        let is_requeued = self.session.vhost().mqtt().other_member_accepts(&shared.filter, &self.mqtt.client_id, bytes);
        if is_requeued {
            oversized.tags.push(outgoing.tag);
            oversized.requeue_at.get_or_insert(self.session.now() + REQUEUE_DELAY);
        }
        is_requeued
    }

    #[inline]
    pub(super) fn requeue_oversized(&mut self) {
        if let Some(oversized) = &mut self.mqtt.outbound.oversized
            && oversized.requeue_at.take_if(|at| *at <= self.session.now()).is_some()
        {
            for tag in std::mem::take(&mut oversized.tags) {
                self.settle(tag, tag, Outcome::Requeue);
            }
        }
    }
}
