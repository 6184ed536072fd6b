//! A connection's cached routes. Consecutive publishes with the same exchange and routing key are routed once.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault};
use std::sync::Arc;

use amqp::{Properties, RawValue};
use inboxes::{FeatureLevel, ShardSlot};
use queue::{Overflow, QueueId, Targets};
use replication::ShardTable;
use rustc_hash::FxHasher;
use topology::{History, QueueRecord, Remembered, RouteSet};

use crate::publish_name::TOLERATES_LOST_QUEUE;
use crate::shards::Shards;

/// Routes a connection keeps. A publisher rarely uses more exchange and key pairs in turn; RPC replies use one each.
const CACHED_ROUTES: usize = 16;

/// Recent-history exchanges do not store a message with this header.
const NO_STORE: &str = "x-recent-history-no-store";

/// The target queues of a message.
#[derive(Debug, Default)]
pub struct Route {
    /// The queues by shard, in slot order. Empty if the message is unroutable.
    pub shards: Vec<(ShardSlot, Targets)>,
    /// One of the queues refuses messages when it is full.
    pub may_refuse: bool,
    /// The number of queues.
    pub copies: u64,
    /// The recent-history exchanges on the route.
    histories: Vec<Arc<History>>,
    /// The version of the topology that it was found in.
    version: u64,
}

impl Route {
    /// The route for a routing result in this version of the topology.
    pub fn found(routes: &RouteSet, version: u64, table: &ShardTable) -> Self {
        Self { histories: routes.histories().to_vec(), version, ..Self::to(routes.as_slice(), table) }
    }

    /// Stores the message in the route's recent-history exchanges, on all nodes. Calls `message` only if the route has any.
    pub fn remember(&self, shards: &Shards, vhost: &str, message: impl FnOnce() -> Remembered) {
        if self.histories.is_empty() {
            return;
        }
        let message = message();
        let properties_start = usize::from(message.envelope_bytes);
        let properties = &message.bytes[properties_start..properties_start + message.properties_bytes as usize];
        let headers = Properties::from_raw_trusted(properties).headers();
        if headers.and_then(|headers| headers.get(NO_STORE)) != Some(RawValue::Bool(true)) {
            let peers = shards.peers();
            let origin = peers.all_support(FeatureLevel::EXCHANGE_STAMPS).then_some(peers.me().raw());
            for history in &self.histories {
                peers.exchange_changed(vhost, &history.add(self.version, message.clone(), origin));
            }
        }
    }

    /// Whether it leads to queues, and no exchange on the way keeps messages.
    #[inline]
    pub fn is_plain(&self) -> bool {
        !self.shards.is_empty() && self.histories.is_empty()
    }

    /// Whether a publish can be nacked: a queue rejects when it is full, or all queues are in the memory of one other node.
    #[inline]
    pub fn may_fail(&self, shards: &Shards) -> bool {
        self.may_refuse || matches!(self.shards.as_slice(), [(shard, _)] if shards.table().is_remote(*shard))
    }

    /// The name under which shards report that they did not accept a publish. Any queue can reject a message, because a policy may take
    /// effect between routing and enqueueing.
    #[inline]
    pub fn name(&self, shards: &Shards, publish: u64) -> u64 {
        let has_remote = self.shards.iter().any(|(shard, _)| shards.table().is_remote(*shard));
        if has_remote && !self.may_fail(shards) { publish | TOLERATES_LOST_QUEUE } else { publish }
    }

    /// Groups queues by the shard that owns them.
    pub fn to(queues: &[Arc<QueueRecord>], table: &ShardTable) -> Self {
        let may_refuse = queues.iter().any(|queue| queue.settings.overflow != Overflow::DropHead);
        let copies = queues.len() as u64;
        if let [queue] = queues {
            return Self {
                shards: vec![(table.slot(queue.location), Targets::One(queue.id))],
                may_refuse,
                copies,
                ..Self::default()
            };
        }
        let mut shards: BTreeMap<ShardSlot, Vec<QueueId>> = BTreeMap::new();
        for queue in queues {
            shards.entry(table.slot(queue.location)).or_default().push(queue.id);
        }
        let shards = shards
            .into_iter()
            .map(|(shard, queues)| match queues.as_slice() {
                [queue] => (shard, Targets::One(*queue)),
                _ => (shard, Targets::Many(queues.into())),
            })
            .collect();
        Self { shards, may_refuse, copies, ..Self::default() }
    }
}

/// A cached route is valid while both versions are unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// That of the virtual host's topology.
    pub topology: u64,
    /// That of users and permissions.
    pub access: u64,
}

#[derive(Debug)]
struct Entry {
    envelope: Box<[u8]>,
    versions: Versions,
    route: Arc<Route>,
}

/// Routes by envelope.
#[derive(Debug, Default)]
pub struct RouteCache {
    entries: Vec<Option<Entry>>,
}

impl RouteCache {
    /// The cached route of an envelope, if it is still valid.
    pub fn get(&self, envelope: &[u8], versions: Versions) -> Option<&Arc<Route>> {
        if self.entries.is_empty() {
            return None;
        }
        let entry = self.entries[place(envelope)].as_ref()?;
        (entry.versions == versions && *entry.envelope == *envelope).then_some(&entry.route)
    }

    /// The total number of queues in the cached routes.
    pub fn queue_count(&self) -> u64 {
        self.entries.iter().flatten().map(|entry| entry.route.copies).sum()
    }

    /// Caches the route of an envelope.
    pub fn put(&mut self, envelope: &[u8], versions: Versions, route: Arc<Route>) {
        if self.entries.is_empty() {
            self.entries.resize_with(CACHED_ROUTES, || None);
        }
        self.entries[place(envelope)] = Some(Entry { envelope: envelope.into(), versions, route });
    }
}

fn place(envelope: &[u8]) -> usize {
    let hash = BuildHasherDefault::<FxHasher>::default().hash_one(envelope);
    usize::try_from(hash >> 32).expect("32 bits fit") % CACHED_ROUTES
}
