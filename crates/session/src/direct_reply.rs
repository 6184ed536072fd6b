//! Direct reply-to: responses that reach a requester without a queue.
//!
//! A requester consumes from [`REPLY_TO_QUEUE`] and publishes requests with that name as `reply-to`. The session replaces the name
//! with an *address* that identifies the requester's channel. A message to the default exchange with that address as its routing key
//! goes straight to the requester's connection. Nothing is stored, so replies are delivered at most once.
//!
//! An address holds 128 random bits. In a cluster, the first 24 bits identify the node that created it. Only a declaration of the
//! address checks whether a requester on another node still exists.

use std::sync::Arc;

use amqp::{MethodId, Properties, PropertiesBuilder, ReplyCode};
use inboxes::{NodeMessage, ReplyKey, RequesterQuestion};
use node::Node;
use queue::Message;
use shards::Record;

use crate::channels::Pending;
use crate::context::Context;
use crate::error::{Refusal, Result};
use crate::output::Reply;

/// The pseudo-queue from which a requester consumes direct replies.
pub const REPLY_TO_QUEUE: &str = "amq.rabbitmq.reply-to";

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

/// Sends a message, given as envelope, properties and body, to requesters. Returns `false` if none of them exists.
pub(crate) fn send(node: &Node, keys: &[ReplyKey], (envelope, properties, body): (&[u8], &[u8], &[u8])) -> bool {
    let (cluster, replies) = (node.cluster(), node.cluster().direct_replies());
    // For a requester on another node, only the reachability of that node is known.
    if !keys.iter().any(|&key| replies.is_live(key) || cluster.may_have_requester(&key.0)) {
        return false;
    }
    let message = Message::from_parts(envelope, properties, body);
    for &key in keys {
        match replies.is_live(key) {
            true => replies.deliver(key, &message),
            false => cluster.pass_reply(key.0, &message),
        }
    }
    true
}

/// Declares the pseudo-queue or an address. Clients do this to find out whether a requester still exists.
pub(crate) fn declare(cx: &mut Context, channel: u16, name: &str) -> Result<(), Refusal> {
    let (cluster, key) = (cx.node.cluster(), ReplyKey::of_address(name));
    let is_local = name == REPLY_TO_QUEUE || key.is_some_and(|key| cluster.direct_replies().is_live(key));
    let Some((key, node)) = key.filter(|_| !is_local).and_then(|key| Some((key, cluster.maker_of(&key.0)?))) else {
        return declared(cx, channel, name, is_local);
    };
    let token = cx.channels.begin(channel, Pending::FindRequester(name.into()));
    let number = cluster.direct_replies().ask(RequesterQuestion { node, key, reply_to: Arc::clone(&cx.handle), token });
    cluster.tell(node, NodeMessage::IsRequester { number, key: key.0 }.encode());
    // If the inter-node connection was lost before the request was recorded, nothing else answers it.
    if !cluster.connected().contains(&node) {
        cluster.direct_replies().answered(number, false);
    }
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
