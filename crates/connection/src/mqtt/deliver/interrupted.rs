//! QoS 2 exchanges whose connection ended before the PUBREC.
//!
//! The session's queue normally repeats the PUBLISH. If a TTL, a length limit or a purge has removed the message, the client needs a
//! PUBREL instead. Otherwise it would ignore the next message with that packet identifier.

use std::collections::BTreeSet;

use metadata::mqtt::MqttOp;
use mqtt::{Ack, AckKind, Qos, Reason};
use queue::{Message, Token};
use session::Delivered;

use super::LAST_DERIVED_ID;
use super::assigned::UNCOMMITTED;
use crate::mqtt::exactly_once::Origin;
use crate::mqtt::subscribe::Request;
use crate::mqtt::{Adapter, REQUEST, propose};

impl Adapter<'_> {
    pub(in crate::mqtt) fn load_interrupted(&mut self) {
        let ids: BTreeSet<u16> =
            self.session.vhost().mqtt().interrupted(&self.mqtt.client_id).iter().copied().collect();
        if !ids.is_empty() && !self.mqtt.has_lost_subscriptions {
            self.exactly_once().interrupted = ids;
        }
    }

    /// Starts a SUBSCRIBE or UNSUBSCRIBE. It can lower the QoS of a subscription, so the session first records the exchanges in progress.
    /// They then continue with QoS 2 after a node failure too.
    pub(in crate::mqtt) fn begin_request(&mut self, mut request: Box<Request>) {
        // Without this wait, each request would propose the same record until the first proposal is committed.
        if self.save_interrupted(Some(REQUEST)) {
            request.await_save();
        }
        self.mqtt.request = Some(request);
    }

    /// Whether a new exchange has to wait, because [`Self::begin_request`] has not recorded it.
    pub(super) fn is_changing_subscriptions(&self) -> bool {
        self.saves_progress() && self.mqtt.request.as_ref().is_some_and(|request| !request.is_resumption())
    }

    /// Stores the packet identifiers of the exchanges without a PUBREC. Returns `false` if they need no save.
    pub(in crate::mqtt) fn save_interrupted(&mut self, token: Option<Token>) -> bool {
        let Some(state) = self.mqtt.exactly_once.as_ref().filter(|_| self.saves_progress()) else { return false };
        let own =
            state.unreceived.iter().filter(|(id, (_, origin))| **id <= LAST_DERIVED_ID && *origin == Origin::Session);
        let ids: BTreeSet<u16> = own.map(|(id, _)| id).chain(&state.interrupted).copied().collect();
        let packet_ids: Box<[u16]> = ids.into_iter().collect();
        let is_changed = *packet_ids != *self.session.vhost().mqtt().interrupted(&self.mqtt.client_id);
        if is_changed {
            let (client_id, connection) = (self.mqtt.client_id.clone(), Some(self.session.handle().id.0));
            propose(self.session, MqttOp::SaveInterrupted { client_id, connection, packet_ids }, token);
        }
        is_changed
    }

    /// The lowest QoS with which the QoS 1 queue repeats a message. Its exchange continues even if the subscription has changed or ended
    /// (MQTT-3.10.4-3 and MQTT-4.4.0-1).
    pub(super) fn resent_qos(&self, packet_id: u16) -> Qos {
        let is_interrupted = self.mqtt.exactly_once.as_ref().is_some_and(|it| it.interrupted.contains(&packet_id));
        if is_interrupted { Qos::ExactlyOnce } else { Qos::AtLeastOnce }
    }

    /// Handles a PUBREC that is not expected. Returns whether its PUBREL waits, because the session's queue may still repeat the
    /// PUBLISH. After a PUBREL, the client would take that PUBLISH for a new message.
    pub(super) fn defer_release(&mut self, packet_id: u16) -> bool {
        if let Some(known) = self.mqtt.outbound.in_flight.get(&packet_id) {
            return known.expected == UNCOMMITTED;
        }
        let may_be_repeated = self.mqtt.farewell.is_resumed && (1..=LAST_DERIVED_ID).contains(&packet_id);
        if may_be_repeated {
            self.exactly_once().interrupted.insert(packet_id);
        }
        may_be_repeated
    }

    /// Releases the remaining exchanges at the queue's first new message, which follows all repeated ones. Returns whether any remained.
    #[inline]
    pub(super) fn release_interrupted(&mut self, delivered: &Delivered<&Message>) -> bool {
        let Some(state) = self.mqtt.exactly_once.as_mut().filter(|state| !state.interrupted.is_empty()) else {
            return false;
        };
        if delivered.redelivered || Some(delivered.consumer) != self.mqtt.subscriptions.queue_consumers[1] {
            return false;
        }
        for packet_id in std::mem::take(&mut state.interrupted) {
            if !self.mqtt.outbound.in_flight.contains_key(&packet_id) {
                self.mqtt.outbound.resume_released(packet_id);
                self.exactly_once().released.insert(packet_id);
                self.send_ack(Ack { kind: AckKind::Release, packet_id, reason: Reason::SUCCESS });
            }
        }
        true
    }
}
