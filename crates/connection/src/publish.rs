//! `basic.publish` and its content: from frames to an op for each shard that has a queue for the message.

use std::sync::Arc;

use amqp::{
    ContentHeader, Exception, MethodId, Properties, PropertiesBuilder, Publish, RawValue, ReplyCode, Step, encode,
};
use bytes::Bytes;
use dead_letter::death::DEATHS;
use dead_letter::delayed_message::{self, HeldBack};
use metadata::Counted;
use shards::sender_selected;
use shards::split_envelope;
use shards::without_bcc;
use shards::{OWN_BUFFER_BYTES, OpenRecord, PUBLISH_NUMBER_BITS, Record, Route, Versions};
use topology::auth::{Permission, Resource, Tag};
use topology::{Claim, ExchangeKind, MessageHeaders, QueueRecord, Remembered};

use crate::channel::{Channel, ChannelState, Fault};
use crate::confirms::Confirms;
use crate::direct_reply;
use crate::session::{KeyOnItsWay, Session};
use crate::trace::Traced;
use crate::transaction::HeldPublish;

/// Property flags (AMQP 0-9-1 section 4.2.6.1) of what must be looked at before a message is routed.
pub(crate) const HEADERS: u16 = 1 << 13;
pub(crate) const EXPIRATION: u16 = 1 << 8;
pub(crate) const USER_ID: u16 = 1 << 4;
pub(crate) const REPLY_TO: u16 = 1 << 9;
/// A body that has arrived to this part (one in four) gets all its room: never more than four times what the client really sent.
const ROOM_FOR_ALL_AT: u64 = 4;
/// Largest `expiration`, in milliseconds: what fits 32 bits, as with RabbitMQ.
const MAX_EXPIRATION_MS: i128 = u32::MAX as i128;

impl Session {
    /// The method frame of a publish.
    pub(crate) fn publish(&mut self, number: u16, publish: &Publish<'_>) -> Result<(), Fault> {
        if publish.immediate {
            return Err(Exception::new(ReplyCode::NotImplemented, "immediate=true", MethodId::BASIC_PUBLISH).into());
        }
        self.ask_ahead(number, publish.envelope)?;
        self.spill_open_record();
        let channel = self.channels.get_mut(&number).expect("methods are handled on open channels");
        channel.assembler.publish_started();
        channel.incoming.mandatory = publish.mandatory;
        channel.incoming.oversized = false;
        channel.tally.publishes(publish.envelope);
        self.staging.begin(number, publish.envelope);
        Ok(())
    }

    /// A content header frame.
    pub(crate) fn content_header(&mut self, number: u16, payload: &[u8]) -> Result<(), Fault> {
        self.ask_about_copies(number, payload)?;
        let max_message_bytes = self.node.settings().max_message_bytes;
        let Some(channel) = self.content_channel(number)? else { return Ok(()) };
        let Step::Header { header, complete } = channel.assembler.header(payload)? else {
            unreachable!("a header frame gives a header");
        };
        let ContentHeader { body_size, properties, .. } = header;
        let raw = properties.raw();
        let properties_bytes = u32::try_from(raw.len()).expect("a frame is smaller than 4 GiB");
        channel.incoming.body_bytes = body_size;
        channel.incoming.oversized = body_size > max_message_bytes;
        channel.incoming.record.properties_bytes = properties_bytes;
        if let Some(open) = self.staging.open_record(number) {
            open.properties_bytes = properties_bytes;
        }
        self.append(number, raw);
        if body_size >= OWN_BUFFER_BYTES as u64 {
            self.spill_open_record();
        }
        if complete { self.content_complete(number) } else { Ok(()) }
    }

    /// A content body frame.
    pub(crate) fn content_body(&mut self, number: u16, payload: &[u8]) -> Result<(), Fault> {
        let Some(channel) = self.content_channel(number)? else { return Ok(()) };
        let Step::Body { fragment, complete } = channel.assembler.body(payload)? else {
            unreachable!("a body frame gives a fragment");
        };
        if !channel.incoming.oversized {
            self.append(number, fragment);
        }
        if complete { self.content_complete(number) } else { Ok(()) }
    }

    /// The channel that content came on. `None`: it is closing, and the content is dropped.
    fn content_channel(&mut self, number: u16) -> Result<Option<&mut Channel>, Fault> {
        match self.channels.get_mut(&number) {
            Some(channel) if channel.state == ChannelState::Closing => Ok(None),
            Some(channel) => Ok(Some(channel)),
            None => Err(Exception::new(ReplyCode::ChannelError, "expected 'channel.open'", MethodId::NONE).into()),
        }
    }

    /// Adds to the message that a channel is receiving.
    fn append(&mut self, number: u16, bytes: &[u8]) {
        if self.staging.open_record(number).is_some() {
            self.staging.data().extend_from_slice(bytes);
            return;
        }
        let Some(channel) = self.channels.get_mut(&number) else { return };
        let body_bytes = channel.incoming.body_bytes;
        let record = &mut channel.incoming.record.bytes;
        if record.len() as u64 * ROOM_FOR_ALL_AT >= body_bytes {
            let whole = usize::try_from(body_bytes).unwrap_or(usize::MAX);
            record.reserve_exact(whole.saturating_sub(record.len()).max(bytes.len()));
        }
        record.extend_from_slice(bytes);
    }

    /// Moves a message that is not complete out of the turn's buffer.
    pub(crate) fn spill_open_record(&mut self) {
        let Some((open, bytes)) = self.staging.spill() else { return };
        if let Some(channel) = self.channels.get_mut(&open.channel) {
            let OpenRecord { envelope_bytes, properties_bytes, .. } = open;
            channel.incoming.record = Record { bytes, envelope_bytes, properties_bytes };
        }
    }

    /// All content of a publish is there.
    fn content_complete(&mut self, number: u16) -> Result<(), Fault> {
        self.check_alarm();
        let channel = self.channels.get_mut(&number).expect("content is handled on channels that are there");
        if channel.state == ChannelState::Unopened {
            let text = "expected 'channel.open'";
            return Err(Exception::new(ReplyCode::ChannelError, text, MethodId::BASIC_PUBLISH).into());
        }
        if channel.incoming.oversized {
            let (size, max) = (channel.incoming.body_bytes, self.node.settings().max_message_bytes);
            channel.incoming.record = Record::default();
            self.staging.discard(number);
            let text = format!("message size {size} is larger than configured max size {max}");
            return Err(Exception::new(ReplyCode::PreconditionFailed, text, MethodId::BASIC_PUBLISH).into());
        }
        if let Some(refused) = self.refused_publish(number) {
            self.open(number).incoming.record = Record::default();
            self.staging.discard(number);
            return Err(refused.into());
        }
        let channel = self.channels.get_mut(&number).expect("content is handled on channels that are there");
        let plain = channel.transaction.is_none() && channel.moves_to.is_none();
        channel.tally.of_publish(Counted::Publish, 1);
        self.tally.count(Counted::Publish);
        self.sizes.count(channel.incoming.body_bytes);
        match self.staging.take_open(number) {
            Some(open) if plain => self.publish_from_turn(number, open),
            Some(open) => {
                let OpenRecord { start, envelope_bytes, properties_bytes, .. } = open;
                let bytes = self.staging.data().split_off(start);
                self.publish_record(number, Record { bytes, envelope_bytes, properties_bytes })
            }
            None => {
                let record = std::mem::take(&mut channel.incoming.record);
                self.publish_record(number, record)
            }
        }
    }

    /// The common case: a small message at the end of the turn's buffer, on its way to one queue, routed before.
    pub(crate) fn publish_from_turn(&mut self, number: u16, open: OpenRecord) -> Result<(), Fault> {
        let OpenRecord { start, envelope_bytes, properties_bytes, .. } = open;
        let properties_start = start + usize::from(envelope_bytes);
        let data = self.staging.data();
        let flags = u16::from_be_bytes([data[properties_start], data[properties_start + 1]]);
        let properties = &data[properties_start..properties_start + properties_bytes as usize];
        if flags & (HEADERS | EXPIRATION | USER_ID) != 0
            || (flags & REPLY_TO != 0 && direct_reply::is_request(properties))
            || self.vhost.as_ref().is_some_and(|vhost| vhost.is_traced())
        {
            let bytes = data.split_off(start);
            return self.publish_record(number, Record { bytes, envelope_bytes, properties_bytes });
        }
        let versions = self.versions();
        let envelope = &self.staging.turn_data()[start..properties_start];
        let routed;
        let route = if let Some(route) = self.routes.get(envelope, versions) {
            route
        } else {
            if direct_reply::is_reply(envelope) {
                let bytes = self.staging.data().split_off(start);
                return self.publish_record(number, Record { bytes, envelope_bytes, properties_bytes });
            }
            let head: Box<[u8]> = self.staging.turn_data()[start..properties_start + properties_bytes as usize].into();
            let (envelope, properties) = head.split_at(usize::from(envelope_bytes));
            match self.route_plain(envelope, properties, versions) {
                Ok(route) => routed = route,
                Err(fault) => {
                    self.staging.data().truncate(start);
                    return Err(fault);
                }
            }
            &routed
        };
        route.remember(self.node.shards(), self.vhost().name(), || Remembered {
            bytes: self.node.shards().memory().hold(self.staging.turn_data()[start..].to_vec()),
            envelope_bytes,
            properties_bytes,
        });
        let (publish, copies) = (self.publish_name(route, number), route.copies);
        if let Some(channel) = self.channels.get_mut(&number) {
            channel.tally.routed(route);
        }
        let told = (route.may_refuse && self.amqp10.is_some()).then(|| Arc::clone(route));
        if let [(shard, targets)] = route.shards.as_slice() {
            self.staging.enqueue(*shard, targets.clone(), start, envelope_bytes, properties_bytes, publish);
        } else if route.shards.is_empty() {
            let bytes = self.staging.data().split_off(start);
            self.unroutable(number, &Record { bytes, envelope_bytes, properties_bytes });
        } else {
            for (shard, targets) in &route.shards {
                self.staging.enqueue(*shard, targets.clone(), start, envelope_bytes, properties_bytes, publish);
            }
        }
        if let Some(route) = told {
            self.note_route(number, &route);
        }
        self.count_routed(number, copies);
        Ok(())
    }

    /// Any other case: the message lies in a buffer of its own.
    pub(crate) fn publish_record(&mut self, number: u16, mut record: Record) -> Result<(), Fault> {
        if let Some(queue) = self.open(number).moves_to.clone() {
            return self.publish_moved(number, &queue, record);
        }
        self.address_request(number, &mut record)?;
        mark_history(&mut record);
        let (route, delayed) = self.route_record(number, &mut record)?;
        if route.may_refuse {
            self.note_route(number, &route);
        }
        let (claims, repeats_unconfirmed) = (self.route_set.take_claims(), self.route_set.take_repeats_unconfirmed());
        // Whether what is held back reaches a queue is not known before it is due, and then nobody waits for its return.
        let is_held_back = !delayed.is_empty();
        let mandatory = self.open(number).incoming.mandatory && !is_held_back;
        if self.open(number).transaction.is_some() {
            let delayed = delayed
                .into_iter()
                .map(|HeldBack { route, record }| self.held(Arc::new(route), Vec::new(), record, false, Vec::new()));
            let queues = self.route_set.as_slice().to_vec();
            let held = self.held(route, queues, record, mandatory, claims);
            let publishes: Vec<HeldPublish> = delayed.chain([held]).collect();
            let transaction = self.open(number).transaction.as_mut().expect("looked at above");
            transaction.publishes.extend(publishes);
            return Ok(());
        }
        if self.is_traced() {
            let queues = self.route_set.as_slice().to_vec();
            let Record { bytes, envelope_bytes, properties_bytes } = &record;
            self.trace_publish(number, Traced::whole(bytes, *envelope_bytes, *properties_bytes), &queues);
        }
        route.remember(self.node.shards(), self.vhost().name(), || self.remembered(&record));
        for HeldBack { route, record } in delayed {
            let Record { bytes, envelope_bytes, properties_bytes } = record;
            let message = self.node.shards().memory().hold(bytes);
            self.enqueue_own(&route, &message, envelope_bytes, properties_bytes, 0);
        }
        if route.shards.is_empty() {
            if !is_held_back {
                self.unroutable(number, &record);
            }
        } else {
            let Record { bytes, envelope_bytes, properties_bytes } = record;
            let publish = self.publish_name(&route, number);
            self.keep_claims(claims, publish);
            if bytes.len() < OWN_BUFFER_BYTES {
                let data = self.staging.data();
                let start = data.len();
                data.extend_from_slice(&bytes);
                for (shard, targets) in &route.shards {
                    self.staging.enqueue(*shard, targets.clone(), start, envelope_bytes, properties_bytes, publish);
                }
            } else {
                let message = self.node.shards().memory().hold(bytes);
                self.enqueue_own(&route, &message, envelope_bytes, properties_bytes, publish);
            }
        }
        if repeats_unconfirmed && let Some(confirms) = &self.open(number).confirms {
            // It was dropped because of another one that may come to nothing: the publisher is to send it again.
            let publish = name_of(number, confirms);
            self.turns.refuse(publish);
        }
        self.open(number).tally.routed(&route);
        self.count_routed(number, route.copies);
        Ok(())
    }

    /// Exchanges remember the keys of a message that is on its way. `publish` is its name if a queue may refuse it.
    pub(crate) fn keep_claims(&mut self, claims: Vec<Claim>, publish: u64) {
        for key in claims.into_iter().map(Claim::keep) {
            if publish != 0 {
                key.set_unconfirmed();
            }
            // Other nodes are told of what has arrived: who sends the message again after this node's death is not to be turned away for nothing.
            self.on_their_way.push(KeyOnItsWay { turn: self.turns.current(), publish, key });
        }
    }

    /// A message of a transaction, until that is committed.
    fn held(
        &self,
        route: Arc<Route>,
        queues: Vec<Arc<QueueRecord>>,
        record: Record,
        mandatory: bool,
        claims: Vec<Claim>,
    ) -> HeldPublish {
        let Record { bytes, envelope_bytes, properties_bytes } = record;
        let message = self.node.shards().memory().hold(bytes);
        HeldPublish { message, envelope_bytes, properties_bytes, mandatory, route, queues, claims }
    }

    /// A copy of a message for exchanges that keep it.
    fn remembered(&self, record: &Record) -> Remembered {
        let &Record { ref bytes, envelope_bytes, properties_bytes } = record;
        Remembered { bytes: self.node.shards().memory().hold(bytes.clone()), envelope_bytes, properties_bytes }
    }

    /// Stages a message that lies in a buffer of its own.
    pub(crate) fn enqueue_own(
        &mut self,
        route: &Route,
        message: &Bytes,
        envelope_bytes: u16,
        properties_bytes: u32,
        publish: u64,
    ) {
        for (shard, targets) in &route.shards {
            let (targets, message) = (targets.clone(), message.clone());
            self.staging.enqueue_own(*shard, targets, message, envelope_bytes, properties_bytes, publish);
        }
    }

    pub(crate) fn unroutable(&mut self, number: u16, record: &Record) {
        if self.open(number).incoming.mandatory {
            self.return_message(number, &record.bytes, record.envelope_bytes, record.properties_bytes);
        } else {
            let envelope = &record.bytes[..usize::from(record.envelope_bytes)];
            self.count_of_publish(number, envelope, Counted::DropUnroutable);
        }
    }

    /// `basic.return`: a mandatory message reached no queue.
    pub(crate) fn return_message(&mut self, number: u16, message: &[u8], envelope_bytes: u16, properties_bytes: u32) {
        let (envelope, rest) = message.split_at(usize::from(envelope_bytes));
        self.count_of_publish(number, envelope, Counted::ReturnUnroutable);
        if self.note_returned(number) {
            return;
        }
        let (properties, body) = rest.split_at(properties_bytes as usize);
        encode::return_method(self.outbox.buffer(), number, ReplyCode::NoRoute, envelope);
        self.outbox.content(number, self.frame_max, properties, &Bytes::copy_from_slice(body));
    }

    /// A publish went to so many queues. On a confirm channel it is confirmed when the turn's batches are done.
    pub(crate) fn count_routed(&mut self, number: u16, copies: u64) {
        let channel = self.channels.get_mut(&number).expect("content is handled on channels that are there");
        channel.tally.of_publish(Counted::Route, copies);
        if let Some(confirms) = &mut channel.confirms {
            confirms.published(channel.tally.exchange());
            self.confirm_with_turn(number, 1);
        }
    }

    /// So many publishes of a channel wait for the batches of this turn.
    pub(crate) fn confirm_with_turn(&mut self, number: u16, publishes: u64) {
        self.tally.add(Counted::PublishToConfirm, publishes);
        if self.confirming.last() != Some(&number) && !self.confirming.contains(&number) {
            self.confirming.push(number);
        }
    }

    /// The publish that is being handled, for a shard that refuses it: its channel and number. 0: no queue may refuse it, or the channel is
    /// without confirms.
    pub(crate) fn publish_name(&self, route: &Route, number: u16) -> u64 {
        if !route.may_fail(self.node.shards()) {
            return 0;
        }
        let confirms = self.channels.get(&number).and_then(|channel| channel.confirms.as_ref());
        confirms.map_or(0, |confirms| name_of(number, confirms))
    }

    // ---- routing ----------------------------------------------------------------------------------------------------

    pub(crate) fn versions(&self) -> Versions {
        Versions { topology: self.vhost().version(), access: self.node.directory().access_version() }
    }

    /// Routes a message without headers, and keeps the route unless another message would go another way.
    fn route_plain(&mut self, envelope: &[u8], properties: &[u8], versions: Versions) -> Result<Arc<Route>, Fault> {
        let (exchange, routing_key) = split_envelope(envelope);
        let (route, varies) = self.route(exchange, &[routing_key], Properties::from_raw_trusted(properties))?;
        if !varies {
            self.routes.put(envelope, versions, Arc::clone(&route));
        }
        Ok(route)
    }

    /// Routes a message in all its generality: sender-selected keys, headers, and the checks of its properties. Returns also what of it waits
    /// in delayed exchanges, and where.
    fn route_record(&mut self, number: u16, record: &mut Record) -> Result<(Arc<Route>, Vec<HeldBack>), Fault> {
        let (envelope, rest) = record.bytes.split_at(usize::from(record.envelope_bytes));
        let properties = Properties::from_raw_trusted(&rest[..record.properties_bytes as usize]);
        self.check_user_id(&properties)?;
        check_expiration(&properties)?;
        let (exchange, routing_key) = split_envelope(envelope);
        let headers = properties.headers();
        let mut keys = vec![routing_key];
        let mut has_bcc = false;
        if let Some(headers) = headers {
            // A property of an application of AMQP 1.0 may have such a name, too. It is none of ours, unless it is a list.
            let is_ours = |name| self.amqp10.is_none() || matches!(headers.get(name), Some(RawValue::Array(_)));
            if is_ours("CC") {
                sender_selected(headers, "CC", &mut keys)?;
            }
            has_bcc = is_ours("BCC") && sender_selected(headers, "BCC", &mut keys)?;
        }
        let replies = direct_reply::reply_keys(exchange, &keys);
        let versions = self.versions();
        // A transaction keeps the queues that the route was found with.
        let is_held = self.channels.get(&number).is_some_and(|channel| channel.transaction.is_some());
        // And the tracer is told their names.
        let cacheable = keys.len() == 1 && replies.is_empty() && !is_held && !self.is_traced();
        if cacheable && let Some(route) = self.routes.get(envelope, versions) {
            return Ok((Arc::clone(route), Vec::new()));
        }
        let (route, varies) = self.route(exchange, &keys, properties)?;
        if cacheable && !varies {
            self.routes.put(envelope, versions, Arc::clone(&route));
        }
        // With its blind copies: they are routed when it is due.
        let body = &rest[record.properties_bytes as usize..];
        let delayed = delayed_message::held_back(&self.route_set, envelope, properties, body);
        if has_bcc {
            remove_bcc(record);
        }
        if !replies.is_empty() && self.send_replies(&replies, record) {
            // A requester takes it, so it has a route.
            self.open(number).incoming.mandatory = false;
        }
        Ok((route, delayed))
    }

    /// Asks the topology. Returns whether the route is good for this message only.
    fn route(
        &mut self,
        exchange: &str,
        keys: &[&str],
        properties: Properties<'_>,
    ) -> Result<(Arc<Route>, bool), Fault> {
        let vhost = Arc::clone(self.vhost());
        let user = Arc::clone(self.user());
        let method = MethodId::BASIC_PUBLISH;
        let topology = vhost.read();
        // If another server says what the user may do, it was asked when the method came.
        if user.authority().is_none() {
            let access = self.node.access();
            access.authorize(user.name(), vhost.name(), Resource::Exchange(exchange), Permission::Write, method)?;
            if topology.find_exchange(exchange).is_some_and(|found| found.routes_as == ExchangeKind::Topic) {
                for key in keys {
                    access.authorize_topic(user.name(), vhost.name(), exchange, key, Permission::Write, method)?;
                }
            }
        }
        self.route_set.clear();
        topology.route_keys(exchange, keys, &MessageHeaders(properties), &mut self.route_set)?;
        Ok((Arc::new(Route::found(&self.route_set, topology.version())), self.route_set.varies()))
    }

    /// `user-id` must be the login's name, unless the user may speak for others.
    pub(crate) fn check_user_id(&self, properties: &Properties<'_>) -> Result<(), Fault> {
        let Some(claimed) = properties.user_id() else { return Ok(()) };
        let user = self.user();
        if claimed == user.name().as_bytes() || user.has_tag(&Tag::Impersonator) {
            return Ok(());
        }
        let claimed = String::from_utf8_lossy(claimed);
        let text = format!("user_id property set to '{claimed}' but authenticated user was '{}'", user.name());
        Err(Exception::new(ReplyCode::PreconditionFailed, text, MethodId::BASIC_PUBLISH).into())
    }
}

pub(crate) fn name_of(channel: u16, confirms: &Confirms) -> u64 {
    u64::from(channel) << PUBLISH_NUMBER_BITS | confirms.next_number()
}

/// An `x-death` that a client sends is data, whatever it says.
fn mark_history(record: &mut Record) {
    let start = usize::from(record.envelope_bytes);
    let range = start..start + record.properties_bytes as usize;
    let properties = Properties::from_raw_trusted(&record.bytes[range.clone()]);
    if properties.headers().is_some_and(|headers| headers.get(DEATHS).is_some()) {
        let marked = PropertiesBuilder::from(properties).set_history_of_client(true).build();
        record.bytes[range].copy_from_slice(&marked);
    }
}

fn remove_bcc(record: &mut Record) {
    let properties_start = usize::from(record.envelope_bytes);
    let properties_end = properties_start + record.properties_bytes as usize;
    let properties = Properties::from_raw_trusted(&record.bytes[properties_start..properties_end]);
    let rewritten = without_bcc(properties);
    record.properties_bytes = u32::try_from(rewritten.len()).expect("smaller than before");
    record.bytes.splice(properties_start..properties_end, rewritten);
}

/// `expiration` must be a whole number of milliseconds in text. The texts are RabbitMQ's.
fn check_expiration(properties: &Properties<'_>) -> Result<(), Fault> {
    let Some(expiration) = properties.expiration() else { return Ok(()) };
    let text = String::from_utf8_lossy(expiration);
    let digits_start = usize::from(text.starts_with(['-', '+']));
    let digits_end =
        text[digits_start..].find(|c: char| !c.is_ascii_digit()).map_or(text.len(), |offset| digits_start + offset);
    let reason = if digits_end == digits_start {
        "no_integer".to_owned()
    } else if digits_end < text.len() {
        format!("{{leftover_string,\"{}\"}}", &text[digits_end..])
    } else {
        match text.trim_start_matches('+').parse::<i128>() {
            Ok(value) if value < 0 => format!("{{value_negative,{value}}}"),
            Ok(value) if value <= MAX_EXPIRATION_MS => return Ok(()),
            Ok(value) => format!("{{value_too_large,{value}}}"),
            Err(_) => format!("{{value_too_large,{text}}}"),
        }
    };
    let text = format!("invalid expiration '{text}': {reason}");
    Err(Exception::new(ReplyCode::PreconditionFailed, text, MethodId::BASIC_PUBLISH).into())
}
