//! Which connections of the stream protocol use which stream, and what they are told.

use std::sync::Arc;

use parking_lot::Mutex;
use queue::QueueId;
use runtime::Mailbox;
use rustc_hash::FxHashMap;

/// What a connection hears from others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the text of a variant says what its fields are")]
pub enum Notice {
    /// A single active consumer becomes active, or is to step down.
    SingleActive { subscription: u8, is_active: bool },
    /// A stream that it uses is deleted, or restarted.
    Gone(QueueId),
    /// This node's replica of a stream has closed or become outdated. Its subscriptions continue from another node.
    ReplicaClosed(QueueId),
}

/// The connections that use each stream.
#[derive(Debug, Default)]
pub struct StreamUsers {
    users: Mutex<FxHashMap<QueueId, Vec<Arc<Mailbox<Notice>>>>>,
}

impl StreamUsers {
    /// A stream is deleted, or restarted: those who use it hear of it.
    pub fn gone(&self, stream: QueueId) {
        let users = self.users.lock().remove(&stream).unwrap_or_default();
        users.into_iter().for_each(|user| user.send(Notice::Gone(stream)));
    }

    /// Notifies the users of a stream that this node's replica has closed. They stay registered.
    pub fn replica_closed(&self, stream: QueueId) {
        self.users.lock().get(&stream).into_iter().flatten().for_each(|user| user.send(Notice::ReplicaClosed(stream)));
    }

    /// A connection uses a stream from now on.
    pub fn add_user(&self, stream: QueueId, user: &Arc<Mailbox<Notice>>) {
        let mut users = self.users.lock();
        let of_stream = users.entry(stream).or_default();
        if !of_stream.iter().any(|other| Arc::ptr_eq(other, user)) {
            of_stream.push(Arc::clone(user));
        }
    }

    /// It does not any more.
    pub fn remove_user(&self, stream: QueueId, user: &Arc<Mailbox<Notice>>) {
        let mut users = self.users.lock();
        if let Some(of_stream) = users.get_mut(&stream) {
            of_stream.retain(|other| !Arc::ptr_eq(other, user));
            if of_stream.is_empty() {
                users.remove(&stream);
            }
        }
    }
}
