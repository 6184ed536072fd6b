//! Messages to the client: deliveries from queues, retained messages, and their acknowledgements.
//!
//! The packet identifier of a message from the session's queue is derived from its position in that queue. It is therefore the same when
//! the message is sent again, on any node, without being stored.

mod assigned;
mod interrupted;
mod oversized;
mod unmatched;

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use metadata::mqtt::{MqttOp, QueuePosition};
use mqtt::convert::{Expiry, Stored, remaining_secs};
use mqtt::encode::PublishHead;
use mqtt::{Ack, AckKind, MAX_PACKET_BYTES, Property, Qos, Reason, SubscriptionOptions, Version, topic};
use queue::{Message, Outcome, QueueId, Sequence, Token};
use runtime::clock;
use rustc_hash::FxHashMap;
use session::{Delivered, Tags, delivery_cost};

use self::oversized::Oversized;
use super::exactly_once::Origin;
use super::progress::checksum;
use super::retained_progress::RetainedProgress;
use super::{Adapter, CHANNEL, Phase, mapping, propose};
use crate::protocol::Wire;
use crate::spooled_output::UNREADABLE_OUTPUT;
use crate::waiting_deliveries::WaitingDeliveries;

/// The identifiers up to this one are derived from queue positions. The others are assigned in turn.
const LAST_DERIVED_ID: u16 = 3 << 14;
/// The most unacknowledged messages. An assigned identifier is therefore always free.
const MAX_WINDOW: u16 = u16::MAX - LAST_DERIVED_ID;
/// Retained messages are added to the output only while it is smaller than this.
const RETAINED_OUTPUT_BYTES: usize = 256 * 1024;
/// Any turn may examine this many retained topics, which costs about as much as the turn itself.
const MIN_SEARCH_TOPICS: usize = 500;
/// The long searches of a node together examine about this many further topics before other connections get their turns.
const SHARED_SEARCH_TOPICS: usize = 40_000;

/// The queue of a delivery, and its position there.
pub(super) type Place = (QueueId, Sequence);

/// A message with QoS 1 or 2 that the client has not finished.
#[derive(Clone, Copy, Debug)]
struct InFlight {
    /// The packet that the client sends next.
    expected: AckKind,
    /// The delivery tag, or 0 if there is nothing to acknowledge.
    tag: u64,
}

/// The retained messages that a new subscription has not received yet.
#[derive(Debug)]
struct RetainedCursor {
    filter: Box<str>,
    options: SubscriptionOptions,
    /// The last topic that was sent or skipped.
    after: Option<Box<str>>,
}

/// Why a delivery is not sent.
enum Withheld {
    /// The client does not receive it.
    Settled(Outcome),
    /// The authorization backend has not decided about its topic.
    Undecided,
}

impl From<Outcome> for Withheld {
    fn from(outcome: Outcome) -> Self {
        Self::Settled(outcome)
    }
}

/// A PUBLISH, before it has a packet identifier and a topic alias.
struct Outgoing<'a> {
    topic: &'a str,
    qos: Qos,
    retain: bool,
    is_duplicate: bool,
    /// The preferred packet identifier.
    packet_id: Option<u16>,
    tag: u64,
    /// Set for a QoS 2 message from a queue.
    source: Option<(QueuePosition, Origin)>,
    properties: Vec<u8>,
    payload: Bytes,
}

#[derive(Debug)]
pub(super) struct Outbound {
    window: u16,
    max_packet_bytes: usize,
    in_flight: FxHashMap<u16, InFlight>,
    last_assigned_id: u16,
    /// Deliveries that wait for the window. The prefetch of the consumers bounds them.
    pub(super) waiting: WaitingDeliveries<Option<Place>>,
    /// A delivery has waited for the authorization backend. Those with QoS 0 wait too until `waiting` is empty, to keep their order.
    pub(super) is_authorizing: bool,
    /// At most one cursor per subscription.
    retained: VecDeque<RetainedCursor>,
    /// Counts the connection among the long searches, from a turn that used up its topics until one that did not.
    long_search: Option<Arc<()>>,
    /// Exists while the replicated session has cursors.
    retained_progress: Option<Box<RetainedProgress>>,
    /// Consecutive delivery tags that are acknowledged and not settled yet.
    acknowledged: Option<(u64, u64)>,
    /// Exists once a message of a shared subscription has exceeded `max_packet_bytes`.
    oversized: Option<Box<Oversized>>,
    max_aliases: u16,
    aliases: BTreeMap<Box<str>, u16>,
    /// A delivery was dropped, so its bytes will not be reported as written.
    has_dropped: bool,
    /// A buffer for the topic of the current message.
    topic: String,
}

impl Default for Outbound {
    fn default() -> Self {
        Self {
            window: MAX_WINDOW,
            max_packet_bytes: MAX_PACKET_BYTES,
            in_flight: FxHashMap::default(),
            last_assigned_id: LAST_DERIVED_ID,
            waiting: WaitingDeliveries::new(),
            is_authorizing: false,
            retained: VecDeque::new(),
            long_search: None,
            retained_progress: None,
            acknowledged: None,
            oversized: None,
            max_aliases: 0,
            aliases: BTreeMap::new(),
            has_dropped: false,
            topic: String::new(),
        }
    }
}

impl Outbound {
    pub(super) fn window(&self) -> u16 {
        self.window
    }

    pub(super) fn limit_window(&mut self, max: u16) {
        self.window = self.window.min(max);
    }

    pub(super) fn limit_packets(&mut self, max_bytes: u32) {
        self.max_packet_bytes = self.max_packet_bytes.min(max_bytes as usize);
    }

    pub(super) fn allow_aliases(&mut self, max: u16) {
        self.max_aliases = max;
    }

    /// Frees the unused buffers.
    pub(super) fn shrink(&mut self) {
        self.topic = String::new();
        if self.in_flight.is_empty() {
            self.in_flight = FxHashMap::default();
        }
        if self.waiting.is_empty() {
            self.waiting = WaitingDeliveries::new();
        }
    }

    /// Expects the PUBCOMP of an exchange that an earlier connection began.
    pub(super) fn resume_released(&mut self, packet_id: u16) {
        self.in_flight.insert(packet_id, InFlight { expected: AckKind::Complete, tag: 0 });
    }

    /// The QoS 2 exchanges whose PUBLISH the next connection cannot repeat. It releases them, so that their identifiers become free.
    pub(super) fn unrepeatable_exactly_once(&self) -> impl Iterator<Item = u16> {
        let is_unrepeatable = |id: u16, it: &InFlight| id > LAST_DERIVED_ID && it.expected == AckKind::Received;
        self.in_flight.iter().filter(move |(id, it)| is_unrepeatable(**id, it)).map(|(id, _)| *id)
    }

    /// Sends the retained messages of a filter that follow the topic `after`, or all if it is empty.
    pub(super) fn add_retained(&mut self, filter: Box<str>, options: SubscriptionOptions, after: &str) {
        self.retained.push_back(RetainedCursor { filter, options, after: (!after.is_empty()).then(|| after.into()) });
    }

    pub(super) fn retained_progress(&mut self) -> &mut RetainedProgress {
        self.retained_progress.get_or_insert_default()
    }

    pub(super) fn remove_retained(&mut self, filter: &str) {
        self.retained.retain(|cursor| *cursor.filter != *filter);
        self.retained_progress.iter_mut().for_each(|progress| progress.remove(filter));
    }

    #[inline]
    fn has_room(&self) -> bool {
        self.in_flight.len() < usize::from(self.window)
    }

    #[inline]
    pub(super) fn can_send_retained(&self, wire: &Wire) -> bool {
        !self.retained.is_empty()
            && self.waiting.is_empty()
            && self.has_room()
            && wire.outbox.len() < RETAINED_OUTPUT_BYTES
            && self.retained_progress.as_ref().is_none_or(|it| it.unacknowledged() < usize::from(MAX_WINDOW))
    }

    fn free_id(&mut self, preferred: Option<u16>) -> u16 {
        let mut id = preferred.unwrap_or(0);
        while id == 0 || self.in_flight.contains_key(&id) {
            self.last_assigned_id = self.last_assigned_id.checked_add(1).unwrap_or(LAST_DERIVED_ID + 1);
            id = self.last_assigned_id;
        }
        id
    }
}

/// The position by which sessions claim a message. Only a QoS 2 message has one.
#[inline]
fn exactly_once_position(place: Option<Place>, topic: &str, stored: &Stored<'_>) -> Option<QueuePosition> {
    place.filter(|_| stored.qos == Qos::ExactlyOnce).map(|(queue, sequence)| QueuePosition {
        queue: queue.0,
        sequence: sequence.0,
        checksum: checksum(topic, &stored.payload),
    })
}

impl Adapter<'_> {
    #[inline]
    pub(super) fn deliver(&mut self, delivered: Delivered<&Message>, place: Option<Place>) {
        let needs_window = Some(delivered.consumer) != self.mqtt.subscriptions.queue_consumers[0];
        let must_wait = needs_window && (!self.mqtt.outbound.has_room() || !self.mqtt.outbound.waiting.is_empty());
        if self.is_closing() {
            // The end of the session requeues it.
        } else if needs_window && delivered.redelivered && self.is_claimed(delivered.message, place) {
            // The claim can end while the delivery waits.
            self.acknowledge(delivered.tag);
            self.mqtt.outbound.has_dropped = true;
        } else if must_wait || self.mqtt.outbound.is_authorizing || !self.send_delivery(&delivered, place) {
            self.session.defer_delivery(delivery_cost(delivered.message));
            self.mqtt.outbound.waiting.push_back((delivered.with_message(delivered.message.detached()), place));
        }
    }

    /// Whether a session has received or stored this QoS 2 message.
    #[inline(never)]
    fn is_claimed(&self, message: &Message, place: Option<Place>) -> bool {
        let (_, key) = shards::split_envelope(message.envelope());
        let (properties, mut topic) = (amqp::Properties::from_raw_trusted(message.properties()), String::new());
        let stored = mapping(&self.mqtt.node).from_stored(key, properties, message.body(), &mut topic, None);
        let position = exactly_once_position(place, &topic, &stored);
        position.is_some_and(|it| self.session.vhost().mqtt().exchanges().is_claimed(it))
    }

    /// Returns `false` if the delivery has to wait for an assigned message, a change of subscriptions, the window or the authorization backend.
    #[inline]
    fn send_delivery(&mut self, delivered: &Delivered<&Message>, place: Option<Place>) -> bool {
        if self.release_interrupted(delivered) && !self.mqtt.outbound.has_room() {
            return false;
        }
        let mut topic = std::mem::take(&mut self.mqtt.outbound.topic);
        let tag =
            if Some(delivered.consumer) == self.mqtt.subscriptions.queue_consumers[0] { 0 } else { delivered.tag };
        let outgoing = self.outgoing(delivered, place, tag, &mut topic);
        let is_sent = match outgoing {
            Ok(ref outgoing) if self.leave_to_other_member(delivered.consumer, outgoing) => false,
            Ok(ref outgoing @ Outgoing { source: Some((position, origin)), .. })
                if self.needs_assignment(origin, delivered.message) && self.assign(outgoing, position) =>
            {
                false
            }
            Ok(Outgoing { source: Some((_, Origin::Session)), .. }) if self.is_changing_subscriptions() => {
                return false;
            }
            Ok(_) if tag != 0 && self.has_unsent_assigned() => return false,
            Ok(outgoing) => self.send_publish(outgoing),
            Err(Withheld::Undecided) => return false,
            Err(Withheld::Settled(Outcome::Ack)) => {
                self.acknowledge(tag);
                false
            }
            Err(Withheld::Settled(outcome)) => {
                self.settle(tag, tag, outcome);
                false
            }
        };
        self.mqtt.outbound.has_dropped |= !is_sent;
        self.mqtt.outbound.topic = topic;
        true
    }

    /// The PUBLISH for a delivery.
    #[inline]
    fn outgoing<'a>(
        &mut self,
        delivered: &Delivered<&Message>,
        place: Option<Place>,
        tag: u64,
        topic: &'a mut String,
    ) -> Result<Outgoing<'a>, Withheld> {
        let (message, is_v5, mut properties) = (delivered.message, self.mqtt.version == Version::V5, Vec::new());
        let (exchange, key) = shards::split_envelope(message.envelope());
        let stored = amqp::Properties::from_raw_trusted(message.properties());
        let stored =
            mapping(&self.mqtt.node).from_stored(key, stored, message.body(), topic, is_v5.then_some(&mut properties));
        let position = exactly_once_position(place, topic, &stored);
        if delivered.redelivered && position.is_some_and(|it| self.session.vhost().mqtt().exchanges().is_claimed(it)) {
            return Err(Outcome::Ack.into());
        }
        let queue =
            self.mqtt.subscriptions.queue_consumers.iter().position(|consumer| *consumer == Some(delivered.consumer));
        let (mut is_matched, mut granted, mut retain) = (false, None, false);
        let mut add = |options: SubscriptionOptions| {
            is_matched = true;
            if !(options.no_local && *stored.publisher == *self.mqtt.client_id) {
                granted = granted.max(Some(options.qos));
                retain |= options.retain_as_published && stored.retain;
                if options.id != 0 && is_v5 {
                    Property::SubscriptionId(options.id).encode(&mut properties);
                }
            }
        };
        match queue {
            Some(queue) => {
                if self.mqtt.subscriptions.matching(queue, topic).map(&mut add).count() == 0 {
                    let mut loose_name = String::new();
                    mapping(&self.mqtt.node).keys.name(key, &mut loose_name);
                    if self.mqtt.history.is_imported {
                        self.mqtt.subscriptions.matching(queue, &loose_name).for_each(&mut add);
                    }
                    // The exchange's wildcards also match a leading dollar sign.
                    let loose_name = loose_name.strip_prefix('$').unwrap_or(&loose_name);
                    // The window does not apply to the queue for QoS 0.
                    let max_qos = if queue == 0 { Qos::AtMostOnce } else { Qos::ExactlyOnce };
                    for options in self.mqtt.subscriptions.moved(queue, topic, loose_name) {
                        add(SubscriptionOptions { qos: options.qos.min(max_qos), ..options });
                    }
                }
            }
            None => {
                // The client may have left the shared subscription while the delivery waited.
                let shared = self.mqtt.subscriptions.shared.iter().find(|shared| shared.consumer == delivered.consumer);
                let shared = shared.ok_or(Outcome::Requeue)?;
                if topic::plain_filter(&shared.filter).is_some_and(|filter| topic::matches(filter, topic)) {
                    add(shared.options);
                }
            }
        }
        if !is_matched {
            let (qos, id) = self.match_routing_key(delivered, (exchange, key), &stored, topic)?;
            granted = Some(if queue == Some(0) { Qos::AtMostOnce } else { qos });
            if id != 0 && is_v5 {
                Property::SubscriptionId(id).encode(&mut properties);
            }
        }
        let granted = granted.filter(|_| !topic.is_empty()).ok_or(Outcome::Ack)?;
        let packet_id =
            place.filter(|_| queue == Some(1)).map(|(_, it)| (it.0 % u64::from(LAST_DERIVED_ID)) as u16 + 1);
        let qos = packet_id.filter(|_| delivered.redelivered).map_or(granted, |id| granted.max(self.resent_qos(id)));
        let qos = qos.min(stored.qos);
        if let Some((state, id)) = self.mqtt.exactly_once.as_mut().zip(packet_id) {
            if !delivered.redelivered {
                state.delivered_before.clear();
            } else if state.delivered_before.remove(&id) && qos == Qos::ExactlyOnce {
                return Err(Outcome::Ack.into());
            }
        }
        match stored.expiry.filter(|_| is_v5) {
            Some(Expiry::AtMs(at)) => {
                Property::MessageExpiry(remaining_secs(at, clock::now_ms())).encode(&mut properties)
            }
            Some(Expiry::AfterSecs(secs)) => Property::MessageExpiry(secs).encode(&mut properties),
            None => {}
        }
        topic::replace_disallowed(topic);
        let is_duplicate = delivered.redelivered && queue.is_some();
        let origin = if queue.is_some() { Origin::Session } else { Origin::Shared };
        let source = position.filter(|_| qos == Qos::ExactlyOnce).map(|position| (position, origin));
        Ok(Outgoing { topic, qos, retain, is_duplicate, packet_id, tag, source, properties, payload: stored.payload })
    }

    /// Writes a PUBLISH, for which the window must have room. Returns `false` if it is too large for the client, and dead-letters it.
    #[inline]
    fn send_publish(&mut self, outgoing: Outgoing<'_>) -> bool {
        let allows_alias = self.mqtt.outbound.allows_alias(&outgoing);
        let Outgoing { topic, qos, retain, is_duplicate, packet_id, tag, source, mut properties, payload } = outgoing;
        if !properties.is_empty()
            && let Some(clean) = mqtt::Properties::from_raw_trusted(&properties).without_disallowed_characters()
        {
            properties = clean;
        }
        let outbound = &mut self.mqtt.outbound;
        let known_alias = if allows_alias { outbound.aliases.get(topic).copied() } else { None };
        let next_alias = u16::try_from(outbound.aliases.len() + 1).ok().filter(|alias| *alias <= outbound.max_aliases);
        let alias = known_alias.or(next_alias).filter(|_| allows_alias);
        alias.into_iter().for_each(|alias| Property::TopicAlias(alias).encode(&mut properties));
        let head = PublishHead {
            topic: if known_alias.is_some() { "" } else { topic },
            qos,
            retain,
            is_duplicate,
            packet_id: if qos == Qos::AtMostOnce { 0 } else { outbound.free_id(packet_id) },
            properties: &properties,
            payload_bytes: payload.len(),
        };
        if head.packet_bytes(self.mqtt.version) > outbound.max_packet_bytes {
            tracing::debug!(
                client_id = &*self.mqtt.client_id,
                topic,
                "dropped a message that exceeds the client's maximum packet size"
            );
            if tag != 0 {
                self.settle(tag, tag, Outcome::Discard);
            }
            return false;
        }
        if let (None, Some(alias)) = (known_alias, alias) {
            outbound.aliases.insert(topic.into(), alias);
        }
        head.encode(self.wire.outbox.buffer(), self.mqtt.version);
        self.wire.outbox.bytes(payload);
        match qos {
            // The end of the session requeues the message.
            Qos::AtMostOnce if self.session.has_client_disconnected() => {}
            Qos::AtMostOnce => self.acknowledge(tag),
            Qos::AtLeastOnce => _ = outbound.in_flight.insert(head.packet_id, InFlight { expected: AckKind::Ack, tag }),
            Qos::ExactlyOnce => {
                outbound.in_flight.insert(head.packet_id, InFlight { expected: AckKind::Received, tag });
                self.exactly_once().unreceived.extend(source.map(|source| (head.packet_id, source)));
            }
        }
        true
    }

    /// Handles a PUBACK, PUBREC or PUBCOMP. An unexpected one is ignored, because it can belong to an earlier connection.
    #[inline]
    pub(super) fn receive_ack(&mut self, Ack { kind, packet_id, reason }: Ack) {
        let release = |reason| Ack { kind: AckKind::Release, packet_id, reason };
        let known = self.mqtt.outbound.in_flight.get(&packet_id).copied();
        let Some(InFlight { tag, .. }) = known.filter(|it| it.expected == kind) else {
            if kind == AckKind::Received && !reason.is_failure() && !self.defer_release(packet_id) {
                let reason = if known.is_some() { Reason::SUCCESS } else { Reason::PACKET_IDENTIFIER_NOT_FOUND };
                self.send_when_saved(release(reason), 0);
            }
            return;
        };
        if kind == AckKind::Received {
            self.note_received(packet_id, tag, reason);
        }
        if kind == AckKind::Received && !reason.is_failure() {
            self.mqtt.outbound.resume_released(packet_id);
            self.exactly_once().released.insert(packet_id);
            return self.send_when_saved(release(Reason::SUCCESS), tag);
        }
        self.mqtt.outbound.in_flight.remove(&packet_id);
        if kind == AckKind::Complete {
            self.exactly_once().released.remove(&packet_id);
            self.exactly_once().changed(None);
        }
        if reason.is_failure() && tag != 0 {
            // As on RabbitMQ, a message that the client refuses is dead-lettered.
            self.settle(tag, tag, Outcome::Discard);
        } else {
            self.acknowledge(tag);
        }
    }

    /// Records the PUBREC of a message from a queue.
    fn note_received(&mut self, packet_id: u16, tag: u64, reason: Reason) {
        let (is_saved, is_persistent) = (self.saves_progress(), self.mqtt.farewell.expiry_secs > 0);
        let state = self.exactly_once();
        state.interrupted.remove(&packet_id);
        let Some((position, origin)) = state.unreceived.remove(&packet_id) else { return };
        if tag == 0 {
            // The client can answer the PUBLISH of an earlier connection.
            state.unsent.retain(|unsent| unsent.assignment.packet_id != packet_id);
        } else if is_persistent && origin != Origin::Session && !reason.is_failure() {
            state.received_shared.insert(tag);
        }
        if is_saved && !reason.is_failure() {
            state.progress.note_delivered(position, tag != 0);
        }
        state.changed(None);
    }

    /// Acknowledges a delivery, together with its neighbours. The tag 0 is ignored.
    #[inline]
    pub(super) fn acknowledge(&mut self, tag: u64) {
        match &mut self.mqtt.outbound.acknowledged {
            _ if tag == 0 => {}
            Some((_, last)) if *last + 1 == tag => *last = tag,
            _ => {
                self.settle_acknowledged();
                self.mqtt.outbound.acknowledged = Some((tag, tag));
            }
        }
    }

    pub(super) fn settle_acknowledged(&mut self) {
        if let Some((first, last)) = self.mqtt.outbound.acknowledged.take() {
            self.settle(first, last, Outcome::Ack);
        }
    }

    fn settle(&mut self, first: u64, last: u64, outcome: Outcome) {
        if let Err(refusal) = self.session.settle(CHANNEL, Tags::Range(first, last), outcome) {
            self.stop(refusal.into());
        }
    }

    /// Sends the deliveries and retained messages for which there is room. Deliveries go first, because they can be older than the
    /// retained message of their topic.
    pub(super) fn send_waiting(&mut self) {
        if !matches!(self.mqtt.phase, Phase::Connected) {
            return;
        }
        self.requeue_oversized();
        self.send_assigned();
        while self.mqtt.outbound.has_room() {
            let (delivered, place) = match self.mqtt.outbound.waiting.pop_front() {
                Ok(Some(next)) => next,
                Ok(None) => break,
                Err(error) => {
                    tracing::error!(connection = %self.session.log_name(), %error, "{UNREADABLE_OUTPUT}");
                    return self.fail(Reason::UNSPECIFIED_ERROR, "cannot read deliveries from a temporary file");
                }
            };
            if !self.send_delivery(&delivered.borrowed(), place) {
                self.mqtt.outbound.waiting.push_front((delivered, place));
                break;
            }
            self.session.undefer_deliveries(delivery_cost(&delivered.message));
        }
        self.mqtt.outbound.is_authorizing &= !self.mqtt.outbound.waiting.is_empty();
        let share =
            self.mqtt.outbound.long_search.take().map_or(0, |all| SHARED_SEARCH_TOPICS / Arc::strong_count(&all));
        let topics_left = Cell::new(MIN_SEARCH_TOPICS + share);
        while self.mqtt.outbound.can_send_retained(self.wire) {
            if topics_left.get() == 0 {
                self.mqtt.outbound.long_search = Some(Arc::clone(self.mqtt.node.alarms().retained_searches()));
                break;
            }
            self.send_next_retained(&topics_left);
        }
        if self.mqtt.outbound.retained_progress.is_some() && self.advance_retained_progress() {
            self.save_retained_progress(None);
            self.mqtt.outbound.retained_progress = None;
        }
        if std::mem::take(&mut self.mqtt.outbound.has_dropped) && self.wire.outbox.is_empty() {
            self.session.written(0, 0);
        }
    }

    /// Returns whether the client has acknowledged all retained messages.
    fn advance_retained_progress(&mut self) -> bool {
        let Outbound { retained_progress: Some(progress), in_flight, .. } = &mut *self.mqtt.outbound else {
            return true;
        };
        progress.advance(|packet_id| in_flight.get(&packet_id).is_some_and(|it| it.expected != AckKind::Complete));
        progress.cursors().is_empty()
    }

    /// Stores in the session which retained messages the client has not acknowledged, if that is recorded.
    pub(super) fn save_retained_progress(&mut self, token: Option<Token>) {
        self.advance_retained_progress();
        let Some(progress) = &self.mqtt.outbound.retained_progress else { return };
        let (client_id, connection) = (self.mqtt.client_id.clone(), Some(self.session.handle().id.0));
        propose(
            self.session,
            MqttOp::SaveRetainedCursors { client_id, connection, cursors: progress.cursors().clone() },
            token,
        );
    }

    /// Whether a new subscription may have a retained message to receive. `examined` counts the topics of this turn's searches.
    pub(super) fn may_have_retained(&self, filter: &str, examined: &Cell<usize>) -> bool {
        let (state, start) = (self.session.vhost().mqtt(), Bound::Included(topic::literal_prefix(filter).to_owned()));
        let retained_from = |start: Bound<&str>| {
            let topics = state.retained_from(start).take(MIN_SEARCH_TOPICS - examined.get());
            topics.inspect(|_| examined.set(examined.get() + 1))
        };
        mqtt::search::find_matching(filter, start, retained_from, |_| true).is_some()
            || examined.get() == MIN_SEARCH_TOPICS
    }

    /// Continues the first search until it finds a message, ends, or has used up `topics_left`, which must not be zero.
    fn send_next_retained(&mut self, topics_left: &Cell<usize>) {
        let Some(RetainedCursor { filter, options, after }) = self.mqtt.outbound.retained.front_mut() else { return };
        let (prefix, now_ms, options) = (topic::literal_prefix(filter), clock::now_ms(), *options);
        let start = after.as_deref().map_or(Bound::Included(prefix), Bound::Excluded).map(str::to_owned);
        let state = self.session.vhost().mqtt();
        let last_examined = Cell::new("");
        let retained_from = |start: Bound<&str>| {
            state.retained_from(start).take(topics_left.get()).inspect(|&(name, _)| {
                topics_left.set(topics_left.get() - 1);
                last_examined.set(name);
            })
        };
        let found =
            mqtt::search::find_matching(filter, start, retained_from, |retained| retained.expires_at_ms > now_ms)
                .map(|(name, retained)| (Box::<str>::from(name), retained.clone()));
        if found.is_none() && topics_left.get() == 0 {
            *after = Some(last_examined.get().into());
            return;
        }
        drop(state);
        let Some((topic, retained)) = found else {
            let Outbound { retained, retained_progress, .. } = &mut *self.mqtt.outbound;
            if let Some((cursor, progress)) = retained.pop_front().zip(retained_progress.as_mut()) {
                progress.note_sent(&cursor.filter, None);
            }
            return self.mqtt.outbound.retained.shrink_to(2 * self.mqtt.outbound.retained.len());
        };
        *after = Some(topic.clone());
        // Earlier releases stored such topics.
        let mut topic = String::from(topic);
        topic::replace_disallowed(&mut topic);
        let mut properties = Vec::new();
        if self.mqtt.version == Version::V5 {
            properties.extend_from_slice(&retained.message.properties);
            if options.id != 0 {
                Property::SubscriptionId(options.id).encode(&mut properties);
            }
            if retained.expires_at_ms != u64::MAX {
                Property::MessageExpiry(remaining_secs(retained.expires_at_ms, now_ms)).encode(&mut properties);
            }
        }
        let (qos, payload) = (Qos::from_bits(retained.message.qos).unwrap_or_default(), retained.message.payload);
        let qos = qos.min(options.qos);
        let is_sent = self.send_publish(Outgoing {
            topic: &topic,
            qos,
            retain: true,
            is_duplicate: false,
            packet_id: None,
            tag: 0,
            source: None,
            properties,
            payload,
        });
        let Outbound { retained, retained_progress, last_assigned_id, .. } = &mut *self.mqtt.outbound;
        if let Some((cursor, progress)) = retained.front().zip(retained_progress.as_mut())
            && is_sent
            && qos != Qos::AtMostOnce
        {
            progress.note_sent(&cursor.filter, cursor.after.clone().map(|topic| (*last_assigned_id, topic)));
        }
    }
}
