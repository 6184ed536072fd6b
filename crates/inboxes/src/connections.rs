//! The connections of a node, by number.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metadata::admin::Gone;
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use topology::ConnectionId;

use crate::description::ConnectionInfo;
use crate::handle::{ConnectionHandle, Event};
use crate::open_connections::OpenConnections;

/// Connections of a run, as a number of bits: the others name the run.
const CONNECTION_BITS: u32 = 36;

/// All connections that clients have with this node.
#[derive(Debug)]
pub struct Connections {
    handles: Mutex<FxHashMap<u64, Arc<ConnectionHandle>>>,
    open: Mutex<OpenConnections>,
    next: AtomicU64,
}

impl Connections {
    /// None yet. They get numbers that no other node gives, and no other run of this one.
    pub fn new(run: u64) -> Self {
        Self {
            handles: Mutex::default(),
            open: Mutex::default(),
            next: AtomicU64::new((run << CONNECTION_BITS).max(1)),
        }
    }

    /// A number that no connection has: also for what asks shards without a client.
    pub fn new_id(&self) -> ConnectionId {
        ConnectionId(self.next.fetch_add(1, Ordering::Relaxed))
    }

    /// A number of this incarnation that [`Self::new_id`] does not reach, for batches that the node sends on its own behalf.
    pub fn reserved_id(run: u64) -> u64 {
        run << CONNECTION_BITS | ((1 << CONNECTION_BITS) - 1)
    }

    /// Adds a connection.
    pub fn register(&self) -> Arc<ConnectionHandle> {
        let handle = ConnectionHandle::new(self.new_id());
        self.handles.lock().insert(handle.id.0, Arc::clone(&handle));
        handle
    }

    /// A connection is gone.
    pub fn unregister(&self, connection: ConnectionId) {
        self.open.lock().remove(connection);
        self.handles.lock().remove(&connection.0);
    }

    /// Whether one of this node's connections has ended, or has released its channels and exclusive queues.
    pub fn is_released(&self, connection: ConnectionId) -> bool {
        self.handles.lock().get(&connection.0).is_none_or(|handle| handle.is_released.load(Ordering::SeqCst))
    }

    /// The open connections. No connection or channel opens or closes while the guard lives.
    pub fn open(&self) -> MutexGuard<'_, OpenConnections> {
        self.open.lock()
    }

    /// How many there are.
    pub fn count(&self) -> usize {
        self.handles.lock().len()
    }

    /// All of them, by number. None comes or goes while the guard lives.
    pub fn lock(&self) -> MutexGuard<'_, FxHashMap<u64, Arc<ConnectionHandle>>> {
        self.handles.lock()
    }

    /// All of them, in the order of their numbers.
    pub fn all(&self) -> Vec<Arc<ConnectionHandle>> {
        let mut handles: Vec<_> = self.handles.lock().values().cloned().collect();
        handles.sort_unstable_by_key(|handle| handle.id);
        handles
    }

    /// Sends each an event.
    pub fn tell_all(&self, event: impl Fn() -> Event) {
        self.all().iter().for_each(|handle| handle.mailbox.send(event()));
    }

    /// Closes the connections of a deleted user or virtual host.
    pub fn close_those_of(&self, gone: &Gone) {
        let handles = self.open().members(gone);
        close_together(&handles, &gone.to_string());
    }

    /// Closes connections with `320 CONNECTION_FORCED` and this text. Returns how many were told.
    pub fn close(&self, text: &str, is_meant: impl Fn(&ConnectionInfo) -> bool) -> usize {
        let mut handles = self.all();
        handles.retain(|handle| handle.info.get().is_some_and(&is_meant));
        close_together(&handles, text);
        handles.len()
    }
}

fn close_together(handles: &[Arc<ConnectionHandle>], text: &str) {
    let text: Arc<str> = text.into();
    handles.iter().for_each(|handle| handle.close_in_bulk(Arc::clone(&text)));
}
