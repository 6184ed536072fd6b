//! Direct reply-to: answers that reach a requester without a queue.
//!
//! A requester consumes from [`PSEUDO_QUEUE`] and publishes requests with that name as `reply-to`. The name is replaced by an
//! *address*, the name and a [`ReplyKey`] that stands for the requester's channel. A client that publishes to the default exchange with
//! the address as routing key has the message put straight into the mailbox of the requester's connection. No queue exists,
//! nothing is stored, and a requester that does not read its answers loses them: replies are delivered at most once.
//!
//! An address is 128 random bits, looked up in [`DirectReplies`]. What is not found there reaches nobody, whatever it looks like. In a cluster the first
//! 24 bits say which node made it, and others send replies there. Whether the requester still waits is asked only by those who declare the address.

use std::sync::Arc;

use amqp::methods::AMQPClass;
use amqp::methods::basic::{AMQPMethod, Consume, ConsumeOk};
use amqp::methods::queue::Declare;
use amqp::{Exception, MethodId, Properties, PropertiesBuilder, ReplyCode, encode};
use inboxes::{ADDRESS_PREFIX, ConnectionHandle, NodeMessage, ReplyKey, Requester, RequesterQuestion, names};
use queue::{Attempts, Message};
use shards::Record;

use crate::amqp10::deliver::Delivered;
use crate::channel::{Fault, Pending};
use crate::session::Session;

/// What a requester consumes from and puts in `reply-to`.
pub(crate) const PSEUDO_QUEUE: &str = "amq.rabbitmq.reply-to";

/// Refuses to bind or unbind what looks like an address, as RabbitMQ does since 4.3.
pub(crate) fn refuse_binding(queue: &str, method: MethodId) -> Result<(), Exception> {
    if !queue.starts_with(ADDRESS_PREFIX) {
        return Ok(());
    }
    let text = "cannot bind or unbind to a volatile (direct reply-to) queue";
    Err(Exception::new(ReplyCode::AccessRefused, text, method))
}

/// Whether properties ask for a direct reply.
pub(crate) fn is_request(properties: &[u8]) -> bool {
    Properties::from_raw_trusted(properties).reply_to() == Some(PSEUDO_QUEUE.as_bytes())
}

/// The requesters among the routing keys of a message to `exchange`, each once.
pub(crate) fn reply_keys(exchange: &str, keys: &[&str]) -> Vec<ReplyKey> {
    if !exchange.is_empty() {
        return Vec::new();
    }
    let mut found: Vec<ReplyKey> = keys.iter().filter_map(|key| ReplyKey::of_address(key)).collect();
    found.sort_unstable();
    found.dedup();
    found
}

impl Session {
    /// `basic.consume` of the pseudo-queue.
    pub(crate) fn consume_replies(&mut self, number: u16, consume: &Consume) -> Result<(), Fault> {
        let tag = consume.consumer_tag.as_str();
        let channel = self.open(number);
        let (code, text) = if channel.consumers.contains_key(tag) {
            (ReplyCode::NotAllowed, format!("attempt to reuse consumer tag '{tag}'"))
        } else if !consume.no_ack {
            (ReplyCode::PreconditionFailed, "reply consumer cannot acknowledge".to_owned())
        } else if channel.reply_consumer.is_some() {
            (ReplyCode::PreconditionFailed, "reply consumer already set".to_owned())
        } else {
            let tag: Arc<str> = if tag.is_empty() { names::server_named("amq.ctag-").into() } else { tag.into() };
            let requester = Requester { connection: Arc::clone(&self.handle), channel: number };
            let node = Some(self.node.cluster().me());
            let consumer = self.node.cluster().direct_replies().register(Arc::clone(&tag), requester, node);
            self.open(number).reply_consumer = Some(Box::new(consumer));
            if !consume.nowait {
                let ok = ConsumeOk { consumer_tag: (&*tag).into() };
                self.send(number, AMQPClass::Basic(AMQPMethod::ConsumeOk(ok)));
            }
            return Ok(());
        };
        Err(Exception::new(code, text, MethodId::BASIC_CONSUME).into())
    }

    /// `basic.cancel` of the channel's reply consumer. `false`: the tag is not its tag.
    pub(crate) fn cancel_replies(&mut self, number: u16, tag: &str) -> bool {
        self.open(number).reply_consumer.take_if(|consumer| *consumer.tag == *tag).is_some()
    }

    /// Where the replies of a channel go to.
    pub(crate) fn reply_address(&mut self, number: u16) -> Option<Box<str>> {
        self.open(number).reply_consumer.as_ref().map(|consumer| consumer.address.clone())
    }

    /// Ends the reply consumer of a channel, if that is there.
    pub(crate) fn end_replies(&mut self, number: u16) {
        if let Some(channel) = self.channels.get_mut(&number) {
            channel.reply_consumer = None;
        }
    }

    /// `queue.declare` of the pseudo-queue or of an address: clients ask this way whether a requester still waits. `false`: it does not.
    pub(crate) fn declare_replies(&mut self, number: u16, name: &str, declare: &Declare) -> Result<bool, Fault> {
        if !name.starts_with(PSEUDO_QUEUE) {
            return Ok(false);
        }
        let key = ReplyKey::of_address(name);
        let is_here = name == PSEUDO_QUEUE || key.is_some_and(|key| self.node.cluster().direct_replies().is_live(key));
        let maker = |key: &ReplyKey| self.node.cluster().maker_of(&key.0);
        if let Some(key) = key.filter(|_| !is_here)
            && let Some(node) = maker(&key)
        {
            let token = self.pend(number, Pending::Requester { address: name.into(), nowait: declare.nowait });
            self.ask_for_requester(RequesterQuestion { node, key, reply_to: Arc::clone(&self.handle), token });
            return Ok(true);
        }
        self.replies_declared(number, name, declare.nowait, is_here)?;
        Ok(true)
    }

    /// Answers the declare of an address.
    pub(crate) fn replies_declared(
        &mut self,
        number: u16,
        name: &str,
        nowait: bool,
        is_there: bool,
    ) -> Result<(), Fault> {
        if !is_there {
            let text = format!("no {}", self.vhost().read().queue_text(name));
            return Err(Exception::new(ReplyCode::NotFound, text, MethodId::QUEUE_DECLARE).into());
        }
        self.open(number).last_queue = Some(name.into());
        if !nowait {
            self.declare_ok(number, name, 0, 1);
        }
        Ok(())
    }

    fn ask_for_requester(&self, question: RequesterQuestion) {
        let cluster = self.node.cluster();
        let (node, key, replies) = (question.node, question.key.0, self.node.cluster().direct_replies());
        let number = replies.ask(question);
        cluster.tell(node, NodeMessage::IsRequester { number, key }.encode());
        // If the link went before the question was noted, nobody else answers it.
        if !cluster.connected().contains(&node) {
            replies.answered(number, false);
        }
    }

    /// A request gets the address of its channel.
    pub(crate) fn address_request(&mut self, number: u16, record: &mut Record) -> Result<(), Fault> {
        let start = usize::from(record.envelope_bytes);
        let end = start + record.properties_bytes as usize;
        let properties = &record.bytes[start..end];
        if !is_request(properties) {
            return Ok(());
        }
        let Some(consumer) = &self.open(number).reply_consumer else {
            let text = "fast reply consumer does not exist";
            return Err(Exception::new(ReplyCode::PreconditionFailed, text, MethodId::BASIC_PUBLISH).into());
        };
        let rewritten = PropertiesBuilder::from(Properties::from_raw_trusted(properties))
            .set_reply_to(consumer.address.as_bytes())
            .build();
        record.properties_bytes = u32::try_from(rewritten.len()).expect("the length grows by at most one short string");
        record.bytes.splice(start..end, rewritten);
        Ok(())
    }

    /// Sends a message, given as envelope, properties and body, to requesters. Returns `false` if none of them exists.
    pub(crate) fn send_replies(&self, keys: &[ReplyKey], (envelope, properties, body): (&[u8], &[u8], &[u8])) -> bool {
        let replies = self.node.cluster().direct_replies();
        if !keys.iter().any(|&key| self.may_be_live(key)) {
            return false;
        }
        let message = Message::from_parts(envelope, properties, body);
        for &key in keys {
            match replies.is_live(key) {
                true => replies.deliver(key, &message),
                false => self.node.cluster().pass_reply(key.0, &message),
            }
        }
        true
    }

    /// Whether somebody may wait for replies under this key: of a requester on another node it is only known whether that node is there.
    fn may_be_live(&self, key: ReplyKey) -> bool {
        self.node.cluster().direct_replies().is_live(key) || self.node.cluster().may_have_requester(&key.0)
    }

    /// A reply for a channel of this connection. If that went meanwhile, or consumes no more, nobody gets it.
    pub(crate) fn direct_reply(&mut self, number: u16, key: ReplyKey, message: &Message) {
        self.unwritten_deliveries += message.len() + ConnectionHandle::DELIVERY_OVERHEAD;
        let Some(channel) = self.channels.get_mut(&number) else { return };
        let Some(consumer) = channel.reply_consumer.as_ref().filter(|consumer| consumer.key == key) else { return };
        let consumer_tag = Arc::clone(&consumer.tag);
        if !self.takes_reply(number, &consumer_tag) {
            return;
        }
        let tag = self.open(number).delivery_tag();
        let cost = message.len() + ConnectionHandle::DELIVERY_OVERHEAD;
        let delivered = Delivered { message, redelivered: false, attempts: Attempts::default(), cost };
        if self.send_over_link(number, &consumer_tag, tag, &delivered) {
            return;
        }
        encode::deliver_method(self.outbox.buffer(), number, &consumer_tag, tag, false, message.envelope());
        self.outbox.content(number, self.frame_max, message.properties(), &message.body());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_exactly_an_address_has_no_key() {
        let long = format!("{ADDRESS_PREFIX}{}", "a".repeat(200));
        let short = format!("{ADDRESS_PREFIX}{}", "a".repeat(21));
        for name in ["", PSEUDO_QUEUE, ADDRESS_PREFIX, "q", &long, &short] {
            assert_eq!(ReplyKey::of_address(name), None, "{name}");
        }
        assert!(reply_keys("amq.direct", &[&format!("{ADDRESS_PREFIX}{}", "a".repeat(22))]).is_empty());
    }
}
