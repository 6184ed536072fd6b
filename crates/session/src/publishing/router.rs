//! Validates a published message and finds its destinations.

use std::sync::Arc;

use amqp::{MAX_TTL_MS, MethodId, Properties, RawValue, ReplyCode};
use dead_letter::delayed_message::{self, HeldBack};
use dead_letter::with_blind_keys;
use inboxes::ReplyKey;
use shards::{Record, Route, RouteCache, Versions, sender_selected, split_envelope, without_bcc};
use topology::auth::{Tag, User};
use topology::{Claim, ExchangeKind, MessageHeaders, Original, QueueRecord, RouteSet};

use crate::context::Context;
use crate::direct_reply;
use crate::error::{Refusal, Result};
use crate::permissions::Permissions;
use crate::record::{Parts, set_properties};
use crate::request::{KeyAlias, PublishOptions};

/// Where a message goes.
#[derive(Debug)]
pub(super) struct Destinations {
    pub(super) route: Arc<Route>,
    /// Copies that wait in delayed exchanges.
    pub(super) delayed: Vec<HeldBack>,
    /// Requesters that receive the message as a direct reply.
    pub(super) replies: Vec<ReplyKey>,
    /// The queues of the route. Filled only for transactions and tracing, which need their names.
    pub(super) queues: Vec<Arc<QueueRecord>>,
    /// Keys that deduplicating exchanges have recorded for the message.
    pub(super) claims: Vec<Claim>,
    /// The messages because of which deduplicating exchanges have dropped it, unless they are stored.
    pub(super) originals: Vec<Original>,
}

impl Destinations {
    pub(super) fn of_route(route: Arc<Route>) -> Self {
        let (delayed, replies, queues, claims) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        Self { route, delayed, replies, queues, claims, originals: Vec::new() }
    }

    /// One queue, or none if it was deleted.
    pub(super) fn of_queue(cx: &Context, queue: &str) -> Self {
        let queues: Vec<_> = cx.vhost().read().find_queue(queue).cloned().into_iter().collect();
        let route = Arc::new(Route::to(&queues, cx.node.shards().table()));
        Self { queues, ..Self::of_route(route) }
    }
}

/// Routes the messages of a session, and caches their routes.
#[derive(Debug, Default)]
pub(super) struct Router {
    cache: RouteCache,
    /// Created by the first lookup, and reused for the others.
    found: Option<Box<RouteSet>>,
}

impl Router {
    #[inline]
    pub(super) fn cached(&self, envelope: &[u8], versions: Versions) -> Option<&Arc<Route>> {
        self.cache.get(envelope, versions)
    }

    /// The total number of queues in the routes that it keeps.
    pub(super) fn queue_count(&self) -> u64 {
        self.cache.queue_count() + self.found.as_ref().map_or(0, |found| found.len() as u64)
    }

    /// Routes a message by its routing key and the keys in its `CC` and `BCC` headers, and removes the `BCC` header.
    pub(super) fn route(
        &mut self,
        cx: &Context,
        permissions: &Permissions,
        record: &mut Record,
        (options, alias): (PublishOptions, Option<KeyAlias<'_>>),
        needs_queues: bool,
    ) -> Result<Destinations> {
        let (envelope, properties, body) = record.parts();
        let properties = Properties::from_raw_trusted(properties);
        check_user_id(permissions.user(), &properties)?;
        check_expiration(&properties)?;
        let (exchange, routing_key) = split_envelope(envelope);
        let (mut more_keys, mut has_bcc, mut visible_keys) = (Vec::new(), false, 1);
        if let Some(headers) = properties.headers() {
            let selects = |name| !options.allows_scalar_cc || matches!(headers.get(name), Some(RawValue::Array(_)));
            if selects("CC") {
                sender_selected(headers, "CC", &mut more_keys)?;
            }
            visible_keys += more_keys.len();
            has_bcc = selects("BCC") && sender_selected(headers, "BCC", &mut more_keys)?;
        }
        let keys = if more_keys.is_empty() {
            std::slice::from_ref(&routing_key)
        } else {
            more_keys.insert(0, routing_key);
            &more_keys
        };
        let replies = direct_reply::reply_keys(exchange, keys);
        let versions = versions(cx);
        let is_cacheable = keys.len() == 1 && alias.is_none() && !has_bcc && replies.is_empty() && !needs_queues;
        if is_cacheable && let Some(route) = self.cache.get(envelope, versions) {
            return Ok(Destinations::of_route(Arc::clone(route)));
        }

        let topology = cx.vhost().read();
        // An external backend has decided already, because its decisions expire independently of the cache.
        if !permissions.is_external() {
            let is_topic = options.has_topic
                || topology.find_exchange(exchange).is_some_and(|found| found.routes_as == ExchangeKind::Topic);
            permissions.check_publish(cx, exchange, if is_topic { keys } else { &[] })?;
        }
        let found = &mut **self.found.get_or_insert_default();
        found.clear();
        topology.route_keys(exchange, keys, &MessageHeaders(properties), found)?;
        if let Some(KeyAlias { key, queue_prefix }) = alias {
            topology.route_alias(exchange, key, queue_prefix, &MessageHeaders(properties), found);
        }
        let route = Arc::new(Route::found(found, topology.version(), cx.node.shards().table()));
        drop(topology);
        let (claims, originals) = (found.take_claims(), found.take_originals());
        if is_cacheable && !found.varies() {
            self.cache.put(envelope, versions, Arc::clone(&route));
        }
        // Delayed copies keep their `BCC` header, because they are routed when they are due.
        let delayed = delayed_message::held_back(cx.node.shards(), found, envelope, properties, body);
        if has_bcc {
            let shown = without_bcc(properties);
            let with_keys =
                with_blind_keys(cx.node.shards(), Properties::from_raw_trusted(&shown), body, &keys[visible_keys..]);
            set_properties(record, with_keys.unwrap_or(shown));
        }
        Ok(Destinations {
            route,
            delayed,
            replies,
            queues: if needs_queues { found.as_slice().to_vec() } else { Vec::new() },
            claims,
            originals,
        })
    }
}

/// The versions of the metadata on which a cached route depends.
#[inline]
pub(super) fn versions(cx: &Context) -> Versions {
    Versions { topology: cx.vhost().version(), access: cx.node.directory().access_version() }
}

/// The routing key of a message, and those in its `CC` and `BCC` headers. Routing reports malformed headers.
pub(super) fn all_keys<'a>((envelope, properties, _): Parts<'a>) -> Vec<&'a str> {
    let mut keys = vec![split_envelope(envelope).1];
    if let Some(headers) = Properties::from_raw_trusted(properties).headers() {
        for name in ["CC", "BCC"] {
            let _ = sender_selected(headers, name, &mut keys);
        }
    }
    keys
}

/// The `user-id` property must be the user's name, unless the user has the `impersonator` tag.
pub(crate) fn check_user_id(user: &User, properties: &Properties<'_>) -> Result<(), Refusal> {
    let Some(claimed) = properties.user_id() else { return Ok(()) };
    if claimed == user.name().as_bytes() || user.has_tag(&Tag::Impersonator) {
        return Ok(());
    }
    let claimed = String::from_utf8_lossy(claimed);
    let text = format!("user_id property set to '{claimed}' but authenticated user was '{}'", user.name());
    Err(Refusal::new(ReplyCode::PreconditionFailed, text, MethodId::BASIC_PUBLISH))
}

/// `expiration` must be a whole number of milliseconds in text. The texts are RabbitMQ's.
fn check_expiration(properties: &Properties<'_>) -> Result<(), Refusal> {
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
            Ok(value) if value <= i128::from(MAX_TTL_MS) => return Ok(()),
            Ok(value) => format!("{{value_too_large,{value}}}"),
            Err(_) => format!("{{value_too_large,{text}}}"),
        }
    };
    let text = format!("invalid expiration '{text}': {reason}");
    Err(Refusal::new(ReplyCode::PreconditionFailed, text, MethodId::BASIC_PUBLISH))
}
