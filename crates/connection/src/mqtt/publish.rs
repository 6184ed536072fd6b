//! Messages from the client.
//!
//! A retained message is routed only after its retained copy is committed. A subscriber that binds concurrently therefore receives at least
//! one of the two. A QoS 2 message of a persistent session is routed only after its identifier is saved. Later publishes wait behind both.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use inboxes::FeatureLevel;
use metadata::Applied;
use metadata::mqtt::{QUEUE_PREFIX, Retained};
use mqtt::convert::{Mapping, Publisher, expiry_time};
use mqtt::{Ack, AckKind, Message, Properties, Publish, Qos, Reason, Version, topic};
use queue::PublishIdentity;
use runtime::clock;
use session::{Confirm, KeyAlias, PublishOptions, Published, Session, new_record};

use super::progress::checksum;
use super::{Adapter, CHANNEL, RECEIVE_MAXIMUM, RETAIN, Stop, mapping, propose};

/// An empty queue of acknowledgements keeps at most this capacity.
const KEEP_ACKS: usize = 32;

/// The PUBACK or PUBREC of a message. They are sent in the order of their messages.
#[derive(Clone, Copy, Debug)]
struct AwaitedAck {
    /// The number of the latest publish on the channel when this entry was added.
    number: u64,
    packet_id: u16,
    qos: Qos,
    reason: Reason,
    is_confirmed: bool,
    /// One of its queues rejects messages when it is full.
    is_rejectable: bool,
}

/// A message that waits for a metadata commit.
#[derive(Debug)]
struct Held {
    topic: String,
    qos: Qos,
    retain: bool,
    properties: Vec<u8>,
    payload: Bytes,
    packet_id: u16,
    /// The message is not published, and gets this response.
    refusal: Option<Reason>,
    /// The message waits until this many saves of the QoS 2 state are committed.
    awaited_saves: u64,
}

impl Held {
    /// Its retained copy exceeds a limit. A client with QoS 0 cannot be told, so that message is still delivered.
    fn refuse_retained(&mut self) {
        self.refusal = (self.qos != Qos::AtMostOnce).then_some(Reason::QUOTA_EXCEEDED);
    }
}

/// The messages that wait for metadata commits.
#[derive(Debug, Default)]
struct HeldMessages {
    /// Bounded by one read, because the connection is not read while it holds messages.
    messages: VecDeque<Held>,
    /// The positions in `messages` of those whose retained copies are not committed yet. No message leaves meanwhile.
    retains_in_flight: VecDeque<usize>,
}

#[derive(Debug, Default)]
pub(super) struct Inbound {
    /// The number of publishes on the channel.
    pub(super) published: u64,
    acks: VecDeque<AwaitedAck>,
    /// The box keeps the connection's task small.
    held: Option<Box<HeldMessages>>,
    has_logged_limit: bool,
    /// The topics of the client's aliases, starting with alias 1. An empty topic is an unused alias.
    aliases: Vec<Box<str>>,
    /// Buffers for the routing key and the envelope of the current message.
    key: String,
    envelope: Vec<u8>,
}

impl Inbound {
    #[inline]
    pub(super) fn is_holding(&self) -> bool {
        self.held.as_ref().is_some_and(|held| !held.messages.is_empty())
    }

    #[inline]
    pub(super) fn awaited_acks(&self) -> usize {
        self.acks.len()
    }

    /// Frees the unused buffers.
    pub(super) fn shrink(&mut self) {
        (self.key, self.envelope) = Default::default();
        if self.acks.is_empty() {
            self.acks = VecDeque::new();
        }
    }

    /// Rejects the retransmissions of these QoS 2 messages. They were not routed, so they share the outcome of the first copy.
    #[cold]
    fn reject_duplicates(&mut self, packet_ids: &BTreeSet<u16>) {
        for ack in self.acks.iter_mut().filter(|ack| ack.qos == Qos::ExactlyOnce && packet_ids.contains(&ack.packet_id))
        {
            ack.reason = Reason::QUOTA_EXCEEDED;
        }
        for held in self
            .held
            .iter_mut()
            .flat_map(|held| held.messages.iter_mut())
            .filter(|held| held.refusal == Some(Reason::SUCCESS) && packet_ids.contains(&held.packet_id))
        {
            held.refusal = Some(Reason::QUOTA_EXCEEDED);
        }
    }

    /// The publish numbers and packet identifiers of the QoS 2 messages that are not confirmed yet.
    pub(super) fn unconfirmed_exactly_once(&self) -> Vec<(u64, u16)> {
        let unconfirmed = self.acks.iter().filter(|ack| ack.qos == Qos::ExactlyOnce && !ack.is_confirmed);
        unconfirmed.map(|ack| (ack.number, ack.packet_id)).collect()
    }
}

/// The retained copy of a message, or `None` if the message deletes that of its topic.
pub(super) fn retained_copy(message: &Message<'_>, payload: &Bytes) -> Option<Retained> {
    let mut properties = Vec::new();
    message.properties.encode_forwarded(&mut properties);
    (!payload.is_empty()).then(|| Retained {
        message: metadata::mqtt::Message {
            qos: message.qos as u8,
            properties: properties.into(),
            payload: payload.clone(),
        },
        expires_at_ms: expiry_time(message, clock::latest_ms()).unwrap_or(u64::MAX),
    })
}

/// Publishes a message with its stored properties. A topic with an exact key of its own also reaches the subscriptions of that key.
pub(super) fn publish_stored(
    session: &mut Session,
    mapping: Mapping<'_>,
    key: &str,
    message: &Message<'_>,
    properties: &[u8],
    identity: Option<&PublishIdentity>,
) -> session::Result<Published> {
    let mut record = new_record(mapping.exchange, key, properties, message.payload)?;
    let options = PublishOptions { allows_scalar_cc: true, has_topic: true, ..PublishOptions::default() };
    if !mapping.keys.is_ambiguous(message.topic) {
        return session.publish_with(CHANNEL, &mut record, options, None, identity);
    }
    let mut exact = String::new();
    mapping.keys.exact_key(message.topic, &mut exact);
    session.publish_with(
        CHANNEL,
        &mut record,
        options,
        Some(KeyAlias { key: &exact, queue_prefix: QUEUE_PREFIX }),
        identity,
    )
}

impl Adapter<'_> {
    #[inline]
    pub(super) fn receive_publish(
        &mut self,
        Publish { message, packet_id, alias, dup }: Publish<'_>,
    ) -> Result<(), Stop> {
        if message.qos == Qos::ExactlyOnce
            && let Some(state) = &mut self.mqtt.exactly_once
        {
            state.check_inherited(packet_id, dup);
        }
        let Some(alias) = alias else { return self.accept_message(&message, packet_id) };
        if alias == 0 || alias > self.settings().topic_alias_maximum {
            return Err(mqtt::Error::new(Reason::TOPIC_ALIAS_INVALID, "the topic alias is out of range").into());
        }
        let (aliases, index) = (&mut self.mqtt.inbound.aliases, usize::from(alias - 1));
        if !message.topic.is_empty() {
            aliases.resize(aliases.len().max(index + 1), Box::default());
            // A longer topic is refused whatever its end is.
            aliases[index] = message.topic[..message.topic.ceil_char_boundary(amqp::MAX_NAME_BYTES + 1)].into();
        }
        let topic = aliases.get_mut(index).map(std::mem::take).filter(|topic| !topic.is_empty());
        let topic = topic.ok_or(mqtt::Error::protocol("the topic alias has not been set"))?;
        let result = self.accept_message(&Message { topic: &topic, ..message }, packet_id);
        self.mqtt.inbound.aliases[index] = topic;
        result
    }

    /// Publishes a message, or holds it.
    #[inline]
    fn accept_message(&mut self, message: &Message<'_>, packet_id: u16) -> Result<(), Stop> {
        let is_retained = message.retain && self.settings().stores_retained;
        let is_duplicate = self.is_duplicate(message, packet_id);
        let is_identified = message.qos == Qos::ExactlyOnce && self.mqtt.tracks_progress && !is_duplicate;
        let awaited_saves = if is_identified { self.identify_publish(message, packet_id) } else { 0 };
        if !is_retained && awaited_saves == 0 && !self.mqtt.inbound.is_holding() {
            return self.publish(message, packet_id);
        }
        let payload = Bytes::copy_from_slice(message.payload);
        let (topic, properties) = (message.topic.to_owned(), message.properties.raw().to_vec());
        let Message { qos, retain, .. } = *message;
        // A PUBREL can overtake a held duplicate.
        let refusal = is_duplicate.then_some(Reason::SUCCESS);
        let mut held = Held { topic, qos, retain, properties, payload, packet_id, refusal, awaited_saves };
        if is_retained && !is_duplicate {
            match self.check_retained(message) {
                Ok(()) => self.retain(message, &mut held),
                Err(stop) => held.refusal = Some(self.refusal_response(stop, message.qos)?),
            }
        }
        self.mqtt.inbound.held.get_or_insert_default().messages.push_back(held);
        Ok(())
    }

    /// Gives a QoS 2 message its identifier. Returns the number of saves that it has to wait for.
    fn identify_publish(&mut self, message: &Message<'_>, packet_id: u16) -> u64 {
        let (connection, is_saved) = (self.session.handle().id.0, self.saves_progress());
        let state = self.exactly_once();
        state.progress.begin_publish(connection, packet_id, checksum(message.topic, message.payload));
        if is_saved { state.request_save() } else { 0 }
    }

    fn committed_saves(&self) -> u64 {
        self.mqtt.exactly_once.as_ref().map_or(0, |state| state.saves)
    }

    fn is_duplicate(&self, message: &Message<'_>, packet_id: u16) -> bool {
        message.qos == Qos::ExactlyOnce
            && self.mqtt.exactly_once.as_ref().is_some_and(|state| state.contains(packet_id))
    }

    /// Checks the limits of a message, and computes its routing key.
    #[inline]
    fn prepare(&mut self, message: &Message<'_>) -> Result<(), Stop> {
        let keys = mapping(&self.mqtt.node).keys;
        if !keys.fits(message.topic) {
            return Err(mqtt::Error::new(Reason::TOPIC_NAME_INVALID, "the topic name is longer than 255 bytes").into());
        }
        if topic::has_disallowed_character(message.topic) {
            return Err(mqtt::Error::new(Reason::TOPIC_NAME_INVALID, "the topic name has a control character").into());
        }
        let size = self.session.check_body_size(message.payload.len() as u64);
        size.map_err(|refusal| Stop::Failed(Reason::PACKET_TOO_LARGE, refusal.text().to_owned()))?;
        self.mqtt.inbound.key.clear();
        keys.routing_key(message.topic, &mut self.mqtt.inbound.key);
        Ok(())
    }

    fn check_retained(&mut self, message: &Message<'_>) -> Result<(), Stop> {
        self.prepare(message)?;
        self.session.check_lease()?;
        Ok(self.session.authorize_publish(&self.settings().exchange, &self.mqtt.inbound.key)?)
    }

    /// Stores the retained copy of the message that is held next.
    fn retain(&mut self, message: &Message<'_>, held: &mut Held) {
        let (retained, limits) = (retained_copy(message, &held.payload), self.settings().retained_limits);
        let supports_try_retain = self.mqtt.node.peers().all_support(FeatureLevel::EXACTLY_ONCE);
        let op = self.session.vhost().mqtt().retain_op(message.topic, retained, limits, supports_try_retain);
        let Some(op) = op else {
            held.refuse_retained();
            return self.log_retained_limit();
        };
        propose(self.session, op, Some(RETAIN));
        let HeldMessages { messages, retains_in_flight } = &mut **self.mqtt.inbound.held.get_or_insert_default();
        retains_in_flight.push_back(messages.len());
    }

    pub(super) fn retained(&mut self, applied: Applied) {
        let Some(HeldMessages { messages, retains_in_flight }) = self.mqtt.inbound.held.as_deref_mut() else { return };
        let message = retains_in_flight.pop_front().and_then(|position| messages.get_mut(position));
        if let Some(message) = message.filter(|_| applied == Applied::Unchanged) {
            message.refuse_retained();
            self.log_retained_limit();
        }
    }

    fn log_retained_limit(&mut self) {
        if !std::mem::replace(&mut self.mqtt.inbound.has_logged_limit, true) {
            let (connection, client_id) = (self.session.log_name(), &*self.mqtt.client_id);
            let reason = "it exceeds 16 MiB, or mqtt.retained_message_store.max_messages or max_size_bytes is reached";
            tracing::warn!(connection, client_id, reason, "an MQTT retained message was not stored");
        }
    }

    /// Publishes the oldest held message, once its identifier and all retained copies are committed.
    pub(super) fn publish_held(&mut self) -> Result<(), Stop> {
        let saves = self.committed_saves();
        let all =
            self.mqtt.inbound.held.as_deref_mut().filter(|all| all.retains_in_flight.is_empty()).ok_or(Stop::Later)?;
        let held = all.messages.pop_front_if(|held| held.awaited_saves <= saves).ok_or(Stop::Later)?;
        let Held { ref topic, qos, retain, ref properties, ref payload, packet_id, refusal, .. } = held;
        let message = Message { topic, qos, retain, properties: Properties::from_raw_trusted(properties), payload };
        let result = match refusal {
            Some(reason) => {
                self.await_ack(qos, packet_id, reason, true);
                Ok(())
            }
            None => self.publish(&message, packet_id),
        };
        match result {
            Err(Stop::Retry(_)) => self.mqtt.inbound.held.get_or_insert_default().messages.push_front(held),
            _ if result.is_err() || !self.mqtt.inbound.is_holding() => self.mqtt.inbound.held = None,
            _ => {}
        }
        result
    }

    /// Publishes the held messages of a connection that ends.
    pub(super) fn publish_all_held(&mut self) {
        if self.mqtt.inbound.is_holding() && !self.owns_session() {
            // They are unacknowledged, and would follow the will or the messages of the next connection.
            self.mqtt.inbound.held = None;
        }
        let saves = self.committed_saves();
        if let Some(HeldMessages { messages, retains_in_flight }) = self.mqtt.inbound.held.as_deref_mut() {
            retains_in_flight.clear();
            // The client sends these again, and its next connection may not know their identifiers.
            messages.retain(|held| held.awaited_saves <= saves);
        }
        self.session.begin_input();
        while self.publish_held().is_ok() {}
    }

    #[inline]
    fn publish(&mut self, message: &Message<'_>, packet_id: u16) -> Result<(), Stop> {
        if self.is_duplicate(message, packet_id) {
            self.await_ack(message.qos, packet_id, Reason::SUCCESS, true);
            return Ok(());
        }
        if message.qos == Qos::ExactlyOnce
            && self.mqtt.version == Version::V5
            && self.exactly_once().unreleased() >= usize::from(RECEIVE_MAXIMUM)
        {
            return Err(mqtt::Error::new(Reason::RECEIVE_MAXIMUM_EXCEEDED, "too many unreleased QoS 2 messages").into());
        }
        let state = self.mqtt.exactly_once.as_ref().filter(|_| message.qos == Qos::ExactlyOnce);
        let identity = state.and_then(|state| state.progress.identity(self.session.handle().id.0, packet_id));
        match self.route(message, identity.as_ref()) {
            Ok(Published { is_unroutable, rejectable_route, .. }) => {
                self.mqtt.inbound.published += 1;
                if message.qos == Qos::ExactlyOnce {
                    self.exactly_once().unconfirmed.insert(packet_id);
                }
                let reason = if is_unroutable { Reason::NO_MATCHING_SUBSCRIBERS } else { Reason::SUCCESS };
                self.await_ack(message.qos, packet_id, reason, false);
                if let Some(ack) = self.mqtt.inbound.acks.back_mut().filter(|_| message.qos != Qos::AtMostOnce) {
                    ack.is_rejectable = rejectable_route.is_some();
                }
            }
            Err(stop) => {
                let reason = self.refusal_response(stop, message.qos)?;
                self.await_ack(message.qos, packet_id, reason, true);
            }
        }
        Ok(())
    }

    /// Hands a message to the session.
    #[inline]
    fn route(&mut self, message: &Message<'_>, identity: Option<&PublishIdentity>) -> Result<Published, Stop> {
        self.prepare(message)?;
        let (mapping, Inbound { key, envelope, .. }) = (mapping(&self.mqtt.node), &mut self.mqtt.inbound);
        let publisher = Publisher {
            client_id: &self.mqtt.client_id,
            has_no_local: self.mqtt.subscriptions.has_no_local(),
            is_annotated: self.mqtt.node.settings().mqtt.annotates_client_id,
            is_marked: self.session.vhost().read().has_mqtt_aliases(),
        };
        let properties = mapping.to_stored(message, publisher, clock::latest_ms);
        if identity.is_none() && !mapping.keys.is_ambiguous(message.topic) {
            envelope.clear();
            for text in [mapping.exchange, key] {
                envelope.push(u8::try_from(text.len()).map_err(|_| amqp::LimitError::TooLarge(text.len()))?);
                envelope.extend_from_slice(text.as_bytes());
            }
            let stored = amqp::Properties::from_raw_trusted(&properties);
            let run = self.session.publish_run(CHANNEL);
            if let Some(published) = run.and_then(|mut run| run.publish_numbered(envelope, stored, message.payload)) {
                return Ok(published);
            }
        }
        Ok(publish_stored(self.session, mapping, key, message, &properties, identity)?)
    }

    /// The reason code with which a message is refused while the connection stays open. Otherwise returns the error.
    #[cold]
    fn refusal_response(&self, stop: Stop, qos: Qos) -> Result<Reason, Stop> {
        let Stop::Failed(reason, text) = &stop else { return Err(stop) };
        let stays_open = match *reason {
            Reason::NOT_AUTHORIZED => !self.settings().disconnects_unauthorized,
            Reason::TOPIC_NAME_INVALID => self.mqtt.version == Version::V5 && qos != Qos::AtMostOnce,
            _ => false,
        };
        if !stays_open {
            return Err(stop);
        }
        tracing::debug!(connection = self.session.log_name(), reason = text, "refused an MQTT message");
        Ok(*reason)
    }

    #[inline]
    fn await_ack(&mut self, qos: Qos, packet_id: u16, reason: Reason, is_confirmed: bool) {
        if qos == Qos::ExactlyOnce && reason.is_failure() {
            self.exactly_once().progress.end_publish(packet_id);
        }
        if qos != Qos::AtMostOnce {
            let number = self.mqtt.inbound.published;
            self.mqtt.inbound.acks.push_back(AwaitedAck {
                number,
                packet_id,
                qos,
                reason,
                is_confirmed,
                is_rejectable: false,
            });
            if is_confirmed {
                self.send_confirmed_acks();
            }
        }
    }

    pub(super) fn confirmed(&mut self, confirms: &[Confirm]) {
        let (mut is_queue_lost, mut rejected) = (false, BTreeSet::new());
        for &confirm in confirms {
            let (Confirm::Ack { tag, multiple } | Confirm::Nack { tag, multiple }) = confirm;
            let acks = &mut self.mqtt.inbound.acks;
            let first = if multiple { 0 } else { acks.partition_point(|ack| ack.number < tag) };
            for ack in acks.range_mut(first..).take_while(|ack| ack.number <= tag).filter(|ack| !ack.is_confirmed) {
                ack.is_confirmed = true;
                if let Confirm::Nack { .. } = confirm {
                    ack.reason = Reason::QUOTA_EXCEEDED;
                    is_queue_lost |= !ack.is_rejectable;
                }
                if let Some(state) = self.mqtt.exactly_once.as_mut().filter(|_| ack.qos == Qos::ExactlyOnce) {
                    state.unconfirmed.remove(&ack.packet_id);
                    let is_rejected = ack.reason.is_failure();
                    let ids = if is_rejected { &mut rejected } else { &mut state.received };
                    ids.insert(ack.packet_id);
                    // An MQTT 3 client repeats a rejected message. The shards that have accepted it recognize its identifier.
                    if !is_rejected || self.mqtt.version == Version::V5 {
                        state.progress.end_publish(ack.packet_id);
                    }
                }
            }
        }
        if !rejected.is_empty() {
            self.mqtt.inbound.reject_duplicates(&rejected);
        }
        self.send_confirmed_acks();
        self.save_packet_ids();
        // An MQTT 3 client repeats a message only after it has connected again.
        if is_queue_lost && self.mqtt.version != Version::V5 {
            self.fail(Reason::SERVER_UNAVAILABLE, "a queue of a published message is unavailable");
        }
    }

    fn send_confirmed_acks(&mut self) {
        while let Some(AwaitedAck { packet_id, qos, reason, .. }) =
            self.mqtt.inbound.acks.pop_front_if(|ack| ack.is_confirmed)
        {
            match qos {
                // Without a response, an MQTT 3 client keeps the message and sends it again.
                _ if reason == Reason::QUOTA_EXCEEDED && self.mqtt.version != Version::V5 => {}
                Qos::ExactlyOnce => self.send_when_saved(Ack { kind: AckKind::Received, packet_id, reason }, 0),
                _ => self.send_ack(Ack { kind: AckKind::Ack, packet_id, reason }),
            }
        }
        if self.mqtt.inbound.acks.is_empty() && self.mqtt.inbound.acks.capacity() > KEEP_ACKS {
            self.mqtt.inbound.acks = VecDeque::new();
        }
    }

    /// Handles a PUBREL.
    pub(super) fn receive_release(&mut self, packet_id: u16) {
        let is_known = self.exactly_once().received.remove(&packet_id);
        let reason = if is_known { Reason::SUCCESS } else { Reason::PACKET_IDENTIFIER_NOT_FOUND };
        self.send_when_saved(Ack { kind: AckKind::Complete, packet_id, reason }, 0);
    }
}
