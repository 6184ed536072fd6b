//! Routes a complete message and stages an op for each shard that has a queue for it.

use std::sync::Arc;

use amqp::{Exception, MethodId, Properties, PropertiesBuilder, RawValue, ReplyCode, encode};
use bytes::Bytes;
use dead_letter::death::DEATHS;
use dead_letter::delayed_message::{self, HeldBack};
use inboxes::ReplyKey;
use metadata::Counted;
use shards::{PUBLISH_NUMBER_BITS, Record, Route, Versions, sender_selected, split_envelope, without_bcc};
use topology::auth::Tag;
use topology::{Claim, Duplicate, ExchangeKind, MessageHeaders, QueueRecord, Remembered};

use crate::channel::Fault;
use crate::confirms::Confirms;
use crate::direct_reply;
use crate::session::{KeyOnItsWay, Session};
use crate::trace::Traced;

/// Largest `expiration`, in milliseconds: what fits 32 bits, as with RabbitMQ.
const MAX_EXPIRATION_MS: i128 = u32::MAX as i128;

/// Where a message goes.
pub(crate) struct Destinations {
    pub(crate) route: Arc<Route>,
    /// Copies that wait in delayed exchanges.
    pub(crate) delayed: Vec<HeldBack>,
    /// Requesters that receive the message as a direct reply.
    pub(crate) replies: Vec<ReplyKey>,
    /// The queues of the route. Filled only for transactions and tracing, which need their names.
    pub(crate) queues: Vec<Arc<QueueRecord>>,
    /// Keys that deduplicating exchanges have recorded for the message.
    pub(crate) claims: Vec<Claim>,
    /// A deduplicating exchange dropped the message.
    pub(crate) duplicate: Option<Duplicate>,
}

impl Destinations {
    /// Only the queues of a route.
    pub(crate) fn of(route: Arc<Route>) -> Self {
        let (delayed, replies, queues, claims) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        Self { route, delayed, replies, queues, claims, duplicate: None }
    }
}

impl Session {
    /// Publishes a complete message.
    pub(crate) fn publish_record(&mut self, number: u16, mut record: Record) -> Result<(), Fault> {
        let destinations = match self.open(number).moves_to.clone() {
            Some(queue) => self.route_moved(&queue),
            None => {
                self.address_request(number, &mut record)?;
                mark_history(&mut record);
                self.intercept(&mut record);
                self.route_record(number, &mut record)?
            }
        };
        if self.open(number).transaction.is_some() {
            self.hold_for_commit(number, record, destinations);
            return Ok(());
        }
        let Destinations { route, delayed, replies, queues, claims, duplicate } = destinations;
        if route.may_refuse {
            self.note_route(number, &route);
        }
        if self.is_traced() {
            let Record { bytes, envelope_bytes, properties_bytes } = &record;
            self.trace_publish(number, Traced::whole(bytes, *envelope_bytes, *properties_bytes), &queues);
        }
        route.remember(self.node.shards(), self.vhost().name(), || self.remembered(&record));
        let is_replied = !replies.is_empty() && self.send_replies(&replies, record.parts());
        // A delayed message is routed when it is due, and cannot be returned then.
        let is_delayed = !delayed.is_empty();
        for HeldBack { route, record } in delayed {
            self.staging.enqueue_record(&route, record, 0, self.node.shards().memory());
        }
        if !route.shards.is_empty() {
            let publish = self.open(number).confirms.as_ref().map(|confirms| name_of(number, confirms));
            self.keep_claims(claims, &route, publish.unwrap_or(0));
            let name = publish.map_or(0, |publish| route.name(self.node.shards(), publish));
            self.staging.enqueue_record(&route, record, name, self.node.shards().memory());
        } else if !is_delayed && !is_replied {
            self.unroutable(number, &record);
        }
        match (duplicate, &self.open(number).confirms) {
            // The publisher has to send it again in case the earlier message is rejected.
            (Some(Duplicate::OfRejectable), Some(confirms)) => {
                let publish = name_of(number, confirms);
                self.turns.refuse(publish);
            }
            (Some(Duplicate::OfAccepted), Some(_)) => self.await_earlier_publishes(),
            _ => {}
        }
        self.open(number).tally.routed(&route);
        self.count_routed(number, route.copies);
        Ok(())
    }

    /// Makes this turn wait until all messages that this node has sent to durable queues are committed. The confirm of a duplicate
    /// stands for the earlier message, which may belong to any connection.
    pub(crate) fn await_earlier_publishes(&mut self) {
        let shards = self.node.shards();
        let durable: Vec<u32> = (shards.durable_shard(0)..shards.first_remote_shard()).collect();
        self.await_commits(&durable);
    }

    /// Keeps the deduplication keys of a message until its turn is done. `publish` identifies the message in rejections.
    pub(crate) fn keep_claims(&mut self, claims: Vec<Claim>, route: &Route, publish: u64) {
        for key in claims.into_iter().map(Claim::keep) {
            if publish != 0 && route.may_fail(self.node.shards()) {
                key.set_unconfirmed();
            }
            // Other nodes learn of a key only after the message has arrived, so that a retry after this node's failure is accepted.
            self.on_their_way.push(KeyOnItsWay { turn: self.turns.current(), publish, key });
        }
    }

    /// A copy of a message for exchanges that keep it.
    fn remembered(&self, record: &Record) -> Remembered {
        let &Record { ref bytes, envelope_bytes, properties_bytes } = record;
        Remembered { bytes: self.node.shards().memory().hold(bytes.clone()), envelope_bytes, properties_bytes }
    }

    fn unroutable(&mut self, number: u16, record: &Record) {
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
        let channel = self.channels.get_mut(&number).expect("the frame's channel exists");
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

    // ---- routing ----------------------------------------------------------------------------------------------------

    pub(crate) fn versions(&self) -> Versions {
        Versions { topology: self.vhost().version(), access: self.node.directory().access_version() }
    }

    /// Checks the properties of a message and routes it, including the keys of its `CC` and `BCC` headers.
    fn route_record(&mut self, number: u16, record: &mut Record) -> Result<Destinations, Fault> {
        let (envelope, rest) = record.bytes.split_at(usize::from(record.envelope_bytes));
        let properties = Properties::from_raw_trusted(&rest[..record.properties_bytes as usize]);
        self.check_user_id(&properties)?;
        check_expiration(&properties)?;
        let (exchange, routing_key) = split_envelope(envelope);
        let headers = properties.headers();
        let mut more_keys = Vec::new();
        let mut has_bcc = false;
        if let Some(headers) = headers {
            // A property of an application of AMQP 1.0 may have such a name, too. It is none of ours, unless it is a list.
            let is_ours = |name| self.amqp10.is_none() || matches!(headers.get(name), Some(RawValue::Array(_)));
            if is_ours("CC") {
                sender_selected(headers, "CC", &mut more_keys)?;
            }
            has_bcc = is_ours("BCC") && sender_selected(headers, "BCC", &mut more_keys)?;
        }
        let keys = if more_keys.is_empty() {
            std::slice::from_ref(&routing_key)
        } else {
            more_keys.insert(0, routing_key);
            &more_keys
        };
        let replies = direct_reply::reply_keys(exchange, keys);
        let versions = self.versions();
        let needs_queues = self.is_traced() || self.open(number).transaction.is_some();
        let cacheable = keys.len() == 1 && !has_bcc && replies.is_empty() && !needs_queues;
        if cacheable && let Some(route) = self.routes.get(envelope, versions) {
            return Ok(Destinations::of(Arc::clone(route)));
        }
        let (route, varies) = self.route(exchange, keys, properties)?;
        if cacheable && !varies {
            self.routes.put(envelope, versions, Arc::clone(&route));
        }
        // Delayed copies keep their `BCC` header: they are routed when they are due.
        let body = &rest[record.properties_bytes as usize..];
        let delayed = delayed_message::held_back(&self.route_set, envelope, properties, body);
        if has_bcc {
            remove_bcc(record);
        }
        Ok(Destinations {
            route,
            delayed,
            replies,
            queues: if needs_queues { self.route_set.as_slice().to_vec() } else { Vec::new() },
            claims: self.route_set.take_claims(),
            duplicate: self.route_set.duplicate(),
        })
    }

    /// Asks the topology. Returns whether the route is good for this message only.
    fn route(
        &mut self,
        exchange: &str,
        keys: &[&str],
        properties: Properties<'_>,
    ) -> Result<(Arc<Route>, bool), Fault> {
        let vhost = Arc::clone(self.vhost());
        let topology = vhost.read();
        // If another server says what the user may do, it was asked when the method came.
        if self.user().authority().is_none() {
            let is_topic = topology.find_exchange(exchange).is_some_and(|found| found.routes_as == ExchangeKind::Topic);
            self.authorize_publish(exchange, if is_topic { keys } else { &[] })?;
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
    record.properties_bytes = u32::try_from(rewritten.len()).expect("the new length is below the validated one");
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
