//! The open connections of a node, indexed so that limits and deletions do not scan all of them.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use metadata::admin::Gone;
use rustc_hash::FxHashMap;
use topology::ConnectionId;

use crate::description::ConnectionInfo;
use crate::handle::ConnectionHandle;

/// What counts against the limits of a user or a virtual host. Refused connections do not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The connections.
    pub connections: u64,
    /// The channels of these connections.
    pub channels: u64,
}

/// The connections of one user or virtual host.
#[derive(Debug, Default)]
struct Group {
    members: BTreeSet<u64>,
    counts: Counts,
}

/// The connections that have a user and a virtual host.
///
/// Invariants:
/// - `channels` and `is_refused` of a handle change only through this type, so all counts are sums over `handles`;
/// - no group is empty.
#[derive(Debug, Default)]
pub struct OpenConnections {
    handles: FxHashMap<u64, Arc<ConnectionHandle>>,
    by_user: HashMap<Box<str>, Group>,
    by_vhost: HashMap<Box<str>, Group>,
    by_protocol: FxHashMap<&'static str, usize>,
    channels: u64,
}

impl OpenConnections {
    /// Opens a connection.
    pub fn add(&mut self, handle: &Arc<ConnectionHandle>, info: ConnectionInfo) {
        debug_assert!(handle.info.get().is_none(), "a connection opens once");
        let info = handle.info.get_or_init(|| info);
        self.handles.insert(handle.id.0, Arc::clone(handle));
        *self.by_protocol.entry(info.protocol.label()).or_default() += 1;
        for (groups, name) in [(&mut self.by_user, &info.user), (&mut self.by_vhost, &info.vhost)] {
            groups.entry(name.clone()).or_default().members.insert(handle.id.0);
        }
        self.account(handle, |sum, amount| *sum += amount);
    }

    pub(crate) fn remove(&mut self, connection: ConnectionId) {
        let Some(handle) = self.handles.remove(&connection.0) else { return };
        let Some(info) = handle.info.get() else { return };
        self.account(&handle, |sum, amount| *sum -= amount);
        self.by_protocol.entry(info.protocol.label()).and_modify(|count| *count -= 1);
        for (groups, name) in [(&mut self.by_user, &info.user), (&mut self.by_vhost, &info.vhost)] {
            if groups.get_mut(name).is_some_and(|group| group.members.remove(&connection.0) && group.members.is_empty())
            {
                groups.remove(name);
            }
        }
    }

    /// Counts a new channel of a connection.
    pub fn add_channel(&mut self, handle: &ConnectionHandle) {
        self.update(handle, || _ = handle.channels.fetch_add(1, Ordering::Relaxed));
    }

    /// Counts a closed channel of a connection.
    pub fn remove_channel(&mut self, handle: &ConnectionHandle) {
        self.update(handle, || _ = handle.channels.fetch_sub(1, Ordering::Relaxed));
    }

    /// Marks a connection that exceeds a limit. While it closes, it no longer counts for its user and virtual host.
    pub fn refuse(&mut self, handle: &ConnectionHandle) {
        self.update(handle, || handle.is_refused.store(true, Ordering::Relaxed));
    }

    fn update(&mut self, handle: &ConnectionHandle, change: impl FnOnce()) {
        if !self.handles.contains_key(&handle.id.0) {
            return change();
        }
        self.account(handle, |sum, amount| *sum -= amount);
        change();
        self.account(handle, |sum, amount| *sum += amount);
    }

    /// Adds the share of a connection to all sums, or subtracts it.
    fn account(&mut self, handle: &ConnectionHandle, apply: impl Fn(&mut u64, u64)) {
        let channels = handle.channels.load(Ordering::Relaxed).into();
        apply(&mut self.channels, channels);
        let Some(info) = handle.info.get().filter(|_| !handle.is_refused.load(Ordering::Relaxed)) else { return };
        for group in [self.by_user.get_mut(&info.user), self.by_vhost.get_mut(&info.vhost)].into_iter().flatten() {
            apply(&mut group.counts.connections, 1);
            apply(&mut group.counts.channels, channels);
        }
    }

    /// The connections and channels of the node, including refused ones.
    pub fn of_node(&self) -> Counts {
        Counts { connections: self.handles.len() as u64, channels: self.channels }
    }

    /// The connections and channels of a user.
    pub fn of_user(&self, user: &str) -> Counts {
        self.by_user.get(user).map(|group| group.counts).unwrap_or_default()
    }

    /// The connections and channels of a virtual host.
    pub fn of_vhost(&self, vhost: &str) -> Counts {
        self.by_vhost.get(vhost).map(|group| group.counts).unwrap_or_default()
    }

    /// The number of connections whose protocol has this label.
    pub fn of_protocol(&self, label: &str) -> usize {
        self.by_protocol.get(label).copied().unwrap_or(0)
    }

    /// Describes a connection that counts for its user and virtual host.
    pub fn counted(&self, connection: ConnectionId) -> Option<&ConnectionInfo> {
        self.handles.get(&connection.0).filter(|handle| !handle.is_refused.load(Ordering::Relaxed))?.info.get()
    }

    /// The connections of a deleted user or virtual host, oldest first.
    pub(crate) fn members(&self, gone: &Gone) -> Vec<Arc<ConnectionHandle>> {
        let group = match gone {
            Gone::User(name) => self.by_user.get(name),
            Gone::Vhost(name) => self.by_vhost.get(name),
        };
        group.into_iter().flat_map(|group| &group.members).map(|id| Arc::clone(&self.handles[id])).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::description::ProtocolKind;

    fn open(all: &mut OpenConnections, id: u64, user: &str, vhost: &str) -> Arc<ConnectionHandle> {
        let handle = ConnectionHandle::new(ConnectionId(id));
        let info = ConnectionInfo {
            user: user.into(),
            vhost: vhost.into(),
            peer: ([127, 0, 0, 1], 1).into(),
            local: None,
            tls: None,
            mechanism: "PLAIN".into(),
            container: None,
            protocol: ProtocolKind::Amqp091,
            frame_max: 0,
            channel_max: 0,
            heartbeat_secs: 0,
            client_properties: crate::ClientProperties::default(),
            connected_at_ms: 0,
        };
        all.add(&handle, info);
        handle
    }

    #[test]
    fn counts_follow_connections_channels_and_refusals() {
        let counts = |connections, channels| Counts { connections, channels };
        let mut all = OpenConnections::default();
        let handles = [(1, "ann", "a"), (2, "ann", "b"), (3, "bob", "a")]
            .map(|(id, user, vhost)| open(&mut all, id, user, vhost));
        [0, 0, 1, 2].into_iter().for_each(|index| all.add_channel(&handles[index]));
        all.remove_channel(&handles[2]);
        // The node's own sessions are not listed, and do not count.
        all.add_channel(&ConnectionHandle::new(ConnectionId(4)));
        assert_eq!([all.of_node(), all.of_user("ann"), all.of_vhost("a")], [counts(3, 3), counts(2, 3), counts(2, 2)]);

        all.refuse(&handles[0]);
        all.remove_channel(&handles[0]);
        assert_eq!([all.of_node(), all.of_user("ann"), all.of_vhost("a")], [counts(3, 2), counts(1, 1), counts(1, 0)]);
        assert_eq!(Vec::from_iter(all.members(&Gone::Vhost("a".into())).iter().map(|handle| handle.id.0)), [1, 3]);

        // A connection whose task panicked is removed with open channels, and possibly twice.
        [1, 2, 2, 3].into_iter().for_each(|id| all.remove(ConnectionId(id)));
        assert_eq!((all.of_node(), all.of_protocol("AMQP")), (counts(0, 0), 0));
        assert!(all.by_user.is_empty() && all.by_vhost.is_empty());
    }
}
