//! Which channels take direct replies, by the secret part of their addresses. Clients of this node and of others put replies straight into their mailboxes.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cluster::MemberId;
use parking_lot::{Mutex, RwLock};
use queue::{Counts, Message, Reply, Token};
use rustc_hash::FxHashMap;

use crate::handle::{ConnectionHandle, Event};
use crate::names;
use crate::wire::NodeMessage;

/// What the addresses begin with.
pub const ADDRESS_PREFIX: &str = "amq.rabbitmq.reply-to.";

/// 16 random bytes in base64.
const KEY_BYTES: usize = 22;

/// Replies on the way to one requester, in bytes with their overhead: what comes on top is dropped. A client that reads
/// has far less waiting; one that does not must not fill the node's memory with the help of others.
const WAITING_REPLIES_BYTES: usize = 16 * 1024 * 1024;

/// The secret part of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ReplyKey(pub [u8; KEY_BYTES]);

impl ReplyKey {
    /// The key of an address. `None` for all that cannot be one.
    pub fn of_address(name: &str) -> Option<Self> {
        let key = name.strip_prefix(ADDRESS_PREFIX)?;
        Some(Self(key.as_bytes().try_into().ok()?))
    }
}

/// A channel that takes replies.
#[derive(Clone, Debug)]
pub struct Requester {
    /// Its connection.
    pub connection: Arc<ConnectionHandle>,
    /// Its number there.
    pub channel: u16,
}

/// The node's requesters. The keys are made here, so no peer can choose them to make the map slow.
#[derive(Debug, Default)]
pub struct DirectReplies {
    requesters: RwLock<FxHashMap<ReplyKey, Requester>>,
    questions: Mutex<Questions>,
}

/// Who waits for another node to say whether one of its requesters is there.
#[derive(Debug, Default)]
struct Questions {
    next: u64,
    open: FxHashMap<u64, RequesterQuestion>,
}

/// A question to another node: whether one of its requesters is there.
#[derive(Debug)]
pub struct RequesterQuestion {
    /// The node that is asked.
    pub node: MemberId,
    /// The requester's key.
    pub key: ReplyKey,
    /// The connection that waits for the answer.
    pub reply_to: Arc<ConnectionHandle>,
    /// What the answer is known by there.
    pub token: Token,
}

impl DirectReplies {
    /// Makes an address for a requester. In a cluster it names `node`.
    pub fn register(self: &Arc<Self>, tag: Arc<str>, requester: Requester, node: Option<MemberId>) -> ReplyConsumer {
        let mut address = names::server_named(ADDRESS_PREFIX);
        if let Some(node) = node {
            let mark = names::node_mark(node);
            let mark = std::str::from_utf8(&mark).expect("it is base64");
            address.replace_range(ADDRESS_PREFIX.len()..ADDRESS_PREFIX.len() + mark.len(), mark);
        }
        let address: Box<str> = address.into();
        let key = ReplyKey::of_address(&address).expect("made-up names have 22 characters behind their prefix");
        self.requesters.write().insert(key, requester);
        ReplyConsumer { tag, address, key, replies: Arc::clone(self) }
    }

    /// Whether the requester with this key is still there.
    pub fn is_live(&self, key: ReplyKey) -> bool {
        self.requesters.read().contains_key(&key)
    }

    /// Notes that somebody waits for an answer of another node. Returns the number of the question.
    pub fn ask(&self, question: RequesterQuestion) -> u64 {
        let mut questions = self.questions.lock();
        questions.next += 1;
        let number = questions.next;
        questions.open.insert(number, question);
        number
    }

    /// Another node has answered, or cannot.
    pub fn answered(&self, number: u64, is_there: bool) {
        let question = self.questions.lock().open.remove(&number);
        if let Some(RequesterQuestion { reply_to, token, .. }) = question {
            let there = Reply::Counts(Counts {
                ready: 0,
                unacked: 0,
                delayed: 0,
                consumers: 1,
                active: None,
                is_waited_for: false,
            });
            reply_to.mailbox.send(Event::Reply { token, reply: if is_there { there } else { Reply::Gone } });
        }
    }

    /// What a node was asked and has not answered: numbers and notes.
    pub fn questions_to(&self, node: MemberId) -> Vec<(u64, NodeMessage)> {
        let questions = self.questions.lock();
        let to_node = questions.open.iter().filter(|(_, question)| question.node == node);
        to_node.map(|(&number, question)| (number, NodeMessage::IsRequester { number, key: question.key.0 })).collect()
    }

    /// Whether a requester of this node has this key.
    pub fn has(&self, key: [u8; KEY_BYTES]) -> bool {
        self.is_live(ReplyKey(key))
    }

    /// A reply from a client of another node.
    pub fn deliver_from_afar(&self, key: [u8; KEY_BYTES], message: &Message) {
        self.deliver(ReplyKey(key), message);
    }

    /// Gives a reply to a requester. It is dropped if that is gone, or does not read.
    pub fn deliver(&self, key: ReplyKey, message: &Message) {
        let Some(Requester { connection, channel }) = self.requesters.read().get(&key).cloned() else { return };
        if connection.reserve_reply(message) {
            connection.mailbox.send(Event::DirectReply { channel, key, message: message.clone() });
        } else {
            tracing::debug!(
                connection = connection.id.0,
                channel,
                "dropped a direct reply: the requester is not reading from its connection"
            );
        }
    }
}

/// The consumer of a channel's replies. The address ends with it.
#[derive(Debug)]
pub struct ReplyConsumer {
    /// Its consumer tag.
    pub tag: Arc<str>,
    /// What requests have as `reply-to`.
    pub address: Box<str>,
    /// The secret part of the address.
    pub key: ReplyKey,
    replies: Arc<DirectReplies>,
}

impl Drop for ReplyConsumer {
    fn drop(&mut self) {
        self.replies.requesters.write().remove(&self.key);
    }
}

impl ConnectionHandle {
    /// Counts a reply as on its way to the client, as deliveries are. `false`: too much is already, the reply is to be dropped.
    fn reserve_reply(&self, message: &Message) -> bool {
        if self.outstanding.load(Ordering::Relaxed) >= WAITING_REPLIES_BYTES {
            return false;
        }
        self.outstanding.fetch_add(message.len() + Self::DELIVERY_OVERHEAD, Ordering::Relaxed);
        true
    }
}

#[cfg(test)]
mod tests {
    use topology::ConnectionId;

    use super::*;

    #[test]
    fn an_address_lives_as_long_as_its_consumer() {
        let replies = Arc::new(DirectReplies::default());
        let connection = ConnectionHandle::new(ConnectionId(1));
        let consumer = replies.register("t".into(), Requester { connection, channel: 1 }, None);
        let key = ReplyKey::of_address(&consumer.address).expect("an address");
        assert!(replies.is_live(key));
        drop(consumer);
        assert!(!replies.is_live(key));
    }

    #[test]
    fn a_requester_that_does_not_read_loses_replies_and_takes_no_more_memory() {
        let connection = ConnectionHandle::new(ConnectionId(1));
        let message = Message::from_parts(b"\x00\x01k", b"\x00\x00", &vec![0; 1024 * 1024]);
        let taken = (0..100).filter(|_| connection.reserve_reply(&message)).count();
        assert_eq!(taken, 16);
        connection.written(2 * 1024 * 1024);
        assert!(connection.reserve_reply(&message), "it reads again");
    }
}
