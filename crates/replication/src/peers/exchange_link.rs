//! The part of a link that the replication of exchange state uses.

use std::ops::Range;
use std::sync::Arc;

use cluster::wire::{Class, encode_user};
use inboxes::ExchangeStateSync;

use crate::transport::Link;
use crate::wire::NodeMessage;

/// One inter-node connection. It does not follow a reconnect.
#[derive(Clone)]
pub struct ExchangeLink(pub(super) Arc<Link>);

impl std::fmt::Debug for ExchangeLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ExchangeLink").finish_non_exhaustive()
    }
}

impl ExchangeLink {
    /// Whether both refer to the same connection.
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Sends a message. It is lost if the connection closes.
    pub fn send(&self, message: ExchangeStateSync) {
        self.0.send(encode_user(NodeMessage::ExchangeStateSync(message).encode(), Class::User));
    }

    /// The bytes that a new message would wait for in the outbox.
    pub fn waiting_bytes(&self) -> usize {
        self.0.waiting_user_bytes()
    }

    /// Records that the peer needs the whole state.
    pub fn schedule_resync(&self) {
        self.0.exchange_backlog.lock().needs_resync = true;
        self.0.exchange_changed.notify_one();
    }

    /// Whether a resync was scheduled since the last call.
    pub fn take_resync(&self) -> bool {
        std::mem::take(&mut self.0.exchange_backlog.lock().needs_resync)
    }

    /// Passes the virtual host, the name and the times of the new entries of each changed exchange to `each`, which must take no lock.
    pub fn take_changes(&self, each: impl FnMut(&Arc<str>, Arc<str>, Range<u64>)) {
        self.0.exchange_backlog.lock().drain(each);
    }

    /// Returns when there may be a change or a resync to take.
    pub async fn changed(&self) {
        self.0.exchange_changed.notified().await;
    }

    /// Returns when the connection has closed.
    pub async fn closed(&self) {
        self.0.wait_for_close().await;
    }
}
