//! Direct reply-to: responses that reach a requester without a queue.
//!
//! A requester consumes from [`REPLY_TO_QUEUE`] and publishes requests with that name as `reply-to`. The session replaces the name
//! with an *address* that identifies the requester's channel. A message to the default exchange with that address as its routing key
//! goes straight to the requester's connection. Nothing is stored, so replies are delivered at most once.
//!
//! An address identifies the node that created it and the requester's virtual host, and holds 78 random bits. Only a declaration of
//! the address checks whether a requester on another node still exists.
//!
//! A responder is not read while the requester of its last reply has a backlog. For requesters on other nodes, it regularly sends
//! the query of a declaration, which their node answers only when the backlog has shrunk.

use std::collections::BTreeMap;
use std::sync::Arc;

use amqp::{MethodId, Properties, PropertiesBuilder, ReplyCode};
use inboxes::{Event, ReplyKey, RequesterQuery};
use queue::{Message, Token};
use replication::NodeMessage;
use shards::Record;

use crate::channels::Pending;
use crate::context::Context;
use crate::error::{Refusal, Result};
use crate::output::{Reply, delivery_cost};
use crate::session::REQUESTER_READY;

/// The pseudo-queue from which a requester consumes direct replies.
pub const REPLY_TO_QUEUE: &str = "amq.rabbitmq.reply-to";

/// The cost of the replies to other nodes after which a responder waits for one of these nodes. This bounds what it adds to their
/// backlogs and to the inter-node connections, at one round trip per megabyte.
const UNCHECKED_REPLY_BYTES: usize = 1024 * 1024;

/// The flow control of a session's replies.
#[derive(Debug, Default)]
pub(crate) struct Responding {
    /// The requesters that the input waits for.
    awaited: u32,
    /// The cost of the replies to other nodes since the last query, by requester.
    unchecked: BTreeMap<ReplyKey, usize>,
    /// The sum of `unchecked`.
    unchecked_bytes: usize,
}

impl Responding {
    #[inline]
    pub(crate) fn is_paused(&self) -> bool {
        self.awaited > 0
    }

    pub(crate) fn requester_is_ready(&mut self) {
        self.awaited = self.awaited.saturating_sub(1);
    }

    /// Counts a reply to another node. When a query is due, returns the requester that has received the most since the last one.
    fn count_remote(&mut self, key: ReplyKey, cost: usize) -> Option<ReplyKey> {
        *self.unchecked.entry(key).or_default() += cost;
        self.unchecked_bytes += cost;
        if self.unchecked_bytes < UNCHECKED_REPLY_BYTES {
            return None;
        }
        self.unchecked_bytes = 0;
        std::mem::take(&mut self.unchecked).into_iter().max_by_key(|(_, cost)| *cost).map(|(key, _)| key)
    }
}

/// Whether a message asks for a direct reply.
#[inline]
pub(crate) fn is_request(properties: Properties<'_>) -> bool {
    properties.reply_to() == Some(REPLY_TO_QUEUE.as_bytes())
}

/// The distinct requesters among the routing keys of a message.
pub(crate) fn reply_keys(exchange: &str, keys: &[&str]) -> Vec<ReplyKey> {
    if !exchange.is_empty() {
        return Vec::new();
    }
    let mut found: Vec<ReplyKey> = keys.iter().filter_map(|key| ReplyKey::of_address(key)).collect();
    found.sort_unstable();
    found.dedup();
    found
}

/// Replaces the pseudo-queue in a request's `reply-to` with the address of the channel's reply consumer.
pub(crate) fn address_request<'a>(record: &mut Record, address: impl FnOnce() -> Option<&'a str>) -> Result {
    let properties = Properties::from_raw_trusted(record.parts().1);
    if !is_request(properties) {
        return Ok(());
    }
    let text = "fast reply consumer does not exist";
    let address =
        address().ok_or_else(|| Refusal::new(ReplyCode::PreconditionFailed, text, MethodId::BASIC_PUBLISH))?;
    let rewritten = PropertiesBuilder::from(properties).set_reply_to(address.as_bytes()).build();
    crate::record::set_properties(record, rewritten);
    Ok(())
}

/// Sends a message, given as envelope, properties and body, to requesters. Returns `false` if it is known to reach none of them.
pub(crate) fn send(cx: &mut Context, keys: &[ReplyKey], (envelope, properties, body): (&[u8], &[u8], &[u8])) -> bool {
    let (mut message, mut is_sent) = (None, false);
    for &key in keys {
        if !key.is_visible_in(cx.vhost().name()) {
            continue;
        }
        let peers = cx.node.peers();
        let replies = cx.node.direct_replies();
        let is_local = replies.is_live(key);
        // For a requester on another node, only the reachability of that node is known.
        if !is_local && peers.issuers_of(key).is_empty() {
            continue;
        }
        let message = message.get_or_insert_with(|| Message::from_parts(envelope, properties, body));
        if is_local {
            is_sent |= replies.deliver(key, message);
            if replies.is_backlogged(key) {
                pause_for_local(cx, key);
            }
            continue;
        }
        for node in peers.issuers_of(key) {
            peers.send(node, &NodeMessage::DirectReply { key: key.0, message: message.clone() });
        }
        is_sent = true;
        if let Some(key) = cx.responding.count_remote(key, delivery_cost(message)) {
            cx.responding.awaited += 1;
            query_remote(cx, key, REQUESTER_READY);
        }
    }
    is_sent
}

#[cold]
fn pause_for_local(cx: &mut Context, key: ReplyKey) {
    cx.responding.awaited += 1;
    let responder = Arc::downgrade(&cx.handle);
    cx.node.direct_replies().when_ready(key, move || {
        if let Some(responder) = responder.upgrade() {
            responder.mailbox.send(Event::Reply { token: REQUESTER_READY, reply: queue::Reply::Gone });
        }
    });
}

/// Asks the node of a requester whether it exists. A reply with this token always follows.
fn query_remote(cx: &Context, key: ReplyKey, token: Token) {
    let peers = cx.node.peers();
    let Some(node) = peers.issuers_of(key).first().copied() else {
        return cx.handle.mailbox.send(Event::Reply { token, reply: queue::Reply::Gone });
    };
    let number = cx.node.direct_replies().ask(RequesterQuery { node, key, reply_to: Arc::clone(&cx.handle), token });
    peers.send(node, &NodeMessage::IsRequester { number, key: key.0 });
    // If the inter-node connection was lost before the request was recorded, nothing else answers it.
    if !peers.connected().contains(&node) {
        cx.node.direct_replies().answered(number, false);
    }
}

/// Declares the pseudo-queue or an address. Clients do this to find out whether a requester still exists.
pub(crate) fn declare(cx: &mut Context, channel: u16, name: &str) -> Result<(), Refusal> {
    let key = ReplyKey::of_address(name).filter(|key| key.is_visible_in(cx.vhost().name()));
    let is_local = name == REPLY_TO_QUEUE || key.is_some_and(|key| cx.node.direct_replies().is_live(key));
    let Some(key) = key.filter(|key| !is_local && !cx.node.peers().issuers_of(*key).is_empty()) else {
        return declared(cx, channel, name, is_local);
    };
    let token = cx.channels.begin(channel, Pending::FindRequester(name.into()));
    query_remote(cx, key, token);
    Ok(())
}

pub(crate) fn declared(cx: &mut Context, channel: u16, name: &str, exists: bool) -> Result<(), Refusal> {
    if !exists {
        return Err(cx.no_queue(name, MethodId::QUEUE_DECLARE));
    }
    cx.reply(channel, Reply::QueueDeclared { name: name.into(), messages: 0, consumers: 1 });
    Ok(())
}

#[cfg(test)]
mod tests {
    use inboxes::ADDRESS_PREFIX;

    use super::*;

    #[test]
    fn only_an_exact_address_has_a_key() {
        let long = format!("{ADDRESS_PREFIX}{}", "a".repeat(200));
        let short = format!("{ADDRESS_PREFIX}{}", "a".repeat(21));
        for name in ["", REPLY_TO_QUEUE, ADDRESS_PREFIX, "q", &long, &short] {
            assert_eq!(ReplyKey::of_address(name), None, "{name}");
        }
        assert!(reply_keys("amq.direct", &[&format!("{ADDRESS_PREFIX}{}", "a".repeat(22))]).is_empty());
    }
}
