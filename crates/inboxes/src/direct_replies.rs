//! The channels that receive direct replies, by the secret part of their addresses. Responders put replies straight into their mailboxes.
//!
//! No queue holds these replies. When a requester's connection has a backlog, its responders are therefore paused until it has read
//! some of it. Replies are dropped only if the requester has stalled, or if responders that cannot be paused exceed a hard limit.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cluster::MemberId;
use parking_lot::{Mutex, RwLock};
use queue::{Counts, Message, Reply, Token};
use rustc_hash::FxHashMap;

use crate::handle::{ConnectionHandle, Event};
use crate::names;

/// The prefix of all addresses.
pub const ADDRESS_PREFIX: &str = "amq.rabbitmq.reply-to.";

/// 16 random bytes in base64.
const KEY_BYTES: usize = 22;
/// The position of the virtual host's mark in a key. The 13 characters between the node's mark and this one are random.
const VHOST_MARK: std::ops::Range<usize> = 17..21;
/// The last character of a key that has a virtual host's mark. The keys of earlier releases end with `A`, `Q`, `g` or `w`.
const MARKED: u8 = b'_';

/// The outstanding bytes of a connection at which replies are dropped although it reads. A responder is paused only after a reply, so
/// many responders together can exceed a requester's backlog limit. Nodes of earlier releases do not pause responders at all.
const MAX_OUTSTANDING_BYTES: usize = 256 * 1024 * 1024;
/// The least time between two log lines about dropped replies.
const DROP_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The secret part of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ReplyKey(pub [u8; KEY_BYTES]);

impl ReplyKey {
    /// The key of an address. `None` if the name is not an address.
    pub fn of_address(name: &str) -> Option<Self> {
        let key = name.strip_prefix(ADDRESS_PREFIX)?;
        Some(Self(key.as_bytes().try_into().ok()?))
    }

    /// Whether a client of this virtual host may use the address. The mark is part of the key, so an address with a
    /// forged mark names no requester.
    pub fn is_visible_in(&self, vhost: &str) -> bool {
        self.0[KEY_BYTES - 1] != MARKED || self.0[VHOST_MARK] == names::vhost_mark(vhost)
    }
}

/// A channel that receives direct replies.
#[derive(Clone, Debug)]
pub struct Requester {
    /// Its connection.
    pub connection: Arc<ConnectionHandle>,
    /// Its number within the connection.
    pub channel: u16,
}

/// A responder that waits for a requester to read its backlog. Dropping this resumes the responder.
pub struct PausedResponder(Option<Box<dyn FnOnce() + Send + Sync>>);

impl Drop for PausedResponder {
    fn drop(&mut self) {
        if let Some(resume) = self.0.take() {
            resume();
        }
    }
}

impl fmt::Debug for PausedResponder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PausedResponder")
    }
}

/// The node's requesters. The node generates the keys, so no peer can cause hash collisions.
#[derive(Debug, Default)]
pub struct DirectReplies {
    requesters: RwLock<FxHashMap<ReplyKey, Requester>>,
    queries: Mutex<Queries>,
    drops: Mutex<Drops>,
}

#[derive(Debug, Default)]
struct Drops {
    total: u64,
    logged_at: Option<Instant>,
}

/// The unanswered queries to other nodes.
#[derive(Debug, Default)]
struct Queries {
    next: u64,
    open: FxHashMap<u64, RequesterQuery>,
}

/// Asks another node whether one of its requesters exists. It answers when that requester does not pause its responders.
#[derive(Debug)]
pub struct RequesterQuery {
    /// The node that is asked.
    pub node: MemberId,
    /// The requester's key.
    pub key: ReplyKey,
    /// The connection that waits for the answer.
    pub reply_to: Arc<ConnectionHandle>,
    /// The token of the answer's event.
    pub token: Token,
}

impl DirectReplies {
    /// Creates an address for a requester in `vhost`. In a cluster it names `node`.
    pub fn register(
        self: &Arc<Self>,
        tag: Arc<str>,
        requester: Requester,
        vhost: &str,
        node: Option<MemberId>,
    ) -> ReplyConsumer {
        let mut address = names::server_named(ADDRESS_PREFIX);
        address.truncate(ADDRESS_PREFIX.len() + VHOST_MARK.start);
        address.extend(names::vhost_mark(vhost).into_iter().chain([MARKED]).map(char::from));
        if let Some(node) = node {
            let mark = names::node_mark(node);
            let mark = std::str::from_utf8(&mark).expect("it is base64");
            address.replace_range(ADDRESS_PREFIX.len()..ADDRESS_PREFIX.len() + mark.len(), mark);
        }
        let address: Box<str> = address.into();
        let key = ReplyKey::of_address(&address).expect("generated names have 22 characters behind their prefix");
        self.requesters.write().insert(key, requester);
        ReplyConsumer { tag, address, key, replies: Arc::clone(self) }
    }

    /// Whether the requester with this key exists.
    pub fn is_live(&self, key: ReplyKey) -> bool {
        self.requesters.read().contains_key(&key)
    }

    /// Records a query to another node, and returns its number.
    pub fn ask(&self, query: RequesterQuery) -> u64 {
        let mut queries = self.queries.lock();
        queries.next += 1;
        let number = queries.next;
        queries.open.insert(number, query);
        number
    }

    /// Another node has answered, or is unreachable.
    pub fn answered(&self, number: u64, exists: bool) {
        let query = self.queries.lock().open.remove(&number);
        if let Some(RequesterQuery { reply_to, token, .. }) = query {
            let found = Reply::Counts(Counts {
                ready: 0,
                unacked: 0,
                delayed: 0,
                consumers: 1,
                active: None,
                is_waited_for: false,
            });
            reply_to.mailbox.send(Event::Reply { token, reply: if exists { found } else { Reply::Gone } });
        }
    }

    /// The unanswered queries to a node, with their numbers.
    pub fn queries_to(&self, node: MemberId) -> Vec<(u64, ReplyKey)> {
        let queries = self.queries.lock();
        let to_node = queries.open.iter().filter(|(_, query)| query.node == node);
        to_node.map(|(&number, query)| (number, query.key)).collect()
    }

    /// Whether the responders of this requester must pause.
    pub fn is_backlogged(&self, key: ReplyKey) -> bool {
        self.requesters.read().get(&key).is_some_and(|it| it.connection.pauses_responders())
    }

    /// Calls `resume` as soon as the responders of this requester need not pause, on any thread.
    pub fn when_ready(&self, key: ReplyKey, resume: impl FnOnce() + Send + Sync + 'static) {
        let requester = self.requesters.read().get(&key).cloned();
        match requester.filter(|it| it.connection.pauses_responders()) {
            Some(it) => it.connection.mailbox.send(Event::ResponderPaused(PausedResponder(Some(Box::new(resume))))),
            None => resume(),
        }
    }

    /// Sends a reply to a requester of this node. Returns `false` if the reply was dropped.
    pub fn deliver(&self, key: ReplyKey, message: &Message) -> bool {
        let Some(Requester { connection, channel }) = self.requesters.read().get(&key).cloned() else {
            self.count_drop(None, "the requester no longer exists");
            return false;
        };
        let (limit, reason) = match connection.is_stalled.load(Ordering::Relaxed) {
            true => (
                connection.backlog_limit.load(Ordering::Relaxed),
                "the requester has stopped reading from its connection",
            ),
            false => (MAX_OUTSTANDING_BYTES, "the requester's backlog has reached its hard limit"),
        };
        if connection.outstanding.load(Ordering::Relaxed) >= limit {
            self.count_drop(Some(&connection), reason);
            return false;
        }
        connection.reserve(0, message.len());
        connection.mailbox.send(Event::DirectReply { channel, key, message: message.clone() });
        true
    }

    /// Counts a dropped reply, and logs it unless another one was logged recently.
    #[cold]
    pub fn count_drop(&self, requester: Option<&ConnectionHandle>, reason: &str) {
        let mut drops = self.drops.lock();
        drops.total += 1;
        if drops.logged_at.is_none_or(|at| at.elapsed() >= DROP_LOG_INTERVAL) {
            drops.logged_at = Some(Instant::now());
            let connection =
                requester.and_then(|handle| handle.info.get()).map(|info| tracing::field::display(info.peer));
            tracing::warn!(connection, total = drops.total, "dropped a direct reply: {reason}");
        }
    }

    /// The number of replies that this node has dropped since it started.
    pub fn dropped(&self) -> u64 {
        self.drops.lock().total
    }
}

/// The consumer of a channel's replies. The address ends with it.
#[derive(Debug)]
pub struct ReplyConsumer {
    /// Its consumer tag.
    pub tag: Arc<str>,
    /// The `reply-to` property of its requests.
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
    /// Sets the outstanding cost at which responders are paused.
    pub fn set_backlog_limit(&self, cost: usize) {
        self.backlog_limit.store(cost, Ordering::Relaxed);
    }

    /// Whether the connection has reached its backlog limit and is still expected to read.
    pub fn pauses_responders(&self) -> bool {
        self.outstanding.load(Ordering::Relaxed) >= self.backlog_limit.load(Ordering::Relaxed)
            && !self.is_stalled.load(Ordering::Relaxed)
    }

    /// Records whether the client has stopped reading its backlog.
    #[inline]
    pub fn set_stalled(&self, is_stalled: bool) {
        self.is_stalled.store(is_stalled, Ordering::Relaxed);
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
        let consumer = replies.register("t".into(), Requester { connection, channel: 1 }, "/", None);
        let key = ReplyKey::of_address(&consumer.address).expect("an address");
        assert!(replies.is_live(key));
        drop(consumer);
        assert!(!replies.is_live(key));
    }

    #[test]
    fn only_an_address_of_an_earlier_release_is_visible_in_other_virtual_hosts() {
        let requester = Requester { connection: ConnectionHandle::new(ConnectionId(1)), channel: 1 };
        let key = Arc::new(DirectReplies::default()).register("t".into(), requester, "a", None).key;
        assert!(key.is_visible_in("a") && !key.is_visible_in("b"));
        let earlier = ReplyKey::of_address(&names::server_named(ADDRESS_PREFIX)).expect("an address");
        assert!(earlier.is_visible_in("a") && earlier.is_visible_in("b"));
    }

    #[test]
    fn a_backlog_pauses_responders_and_is_bounded() {
        const MIB: usize = 1024 * 1024;
        let (replies, connection) = (Arc::new(DirectReplies::default()), ConnectionHandle::new(ConnectionId(1)));
        let requester = Requester { connection: Arc::clone(&connection), channel: 1 };
        connection.set_backlog_limit(16 * MIB);
        let consumer = replies.register("t".into(), requester, "/", None);
        let message = Message::from_parts(b"\x00\x01k", b"\x00\x00", &vec![0; MIB]);
        let accepted = |count| (0..count).filter(|_| replies.deliver(consumer.key, &message)).count();
        assert_eq!(accepted(20), 20);

        let (resumed, is_resumed) = std::sync::mpsc::channel();
        replies.when_ready(consumer.key, move || resumed.send(()).expect("the test waits"));
        assert!(replies.is_backlogged(consumer.key) && is_resumed.try_recv().is_err());
        connection.mailbox.take(&mut Vec::new());
        assert!(is_resumed.try_recv().is_ok());

        connection.set_stalled(true);
        assert_eq!((accepted(5), replies.is_backlogged(consumer.key)), (0, false));
        connection.set_stalled(false);
        assert_eq!((accepted(300), replies.dropped()), (236, 5 + 64));
    }
}
