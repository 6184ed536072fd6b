//! Publishing without a client: for dead letters, and for messages that somebody moves. To shards it is a connection like others; what is routed here needs no
//! permission.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use amqp::Properties;
use inboxes::ShardSlot;
use metadata::Vhost;
use metadata::mqtt::QUEUE_PREFIX;
use queue::{Overflow, QueueId};
use shards::{REASON_UNKNOWN, Record, Route, Shards, Staging};
use topology::{Claim, ExchangeKind, MessageHeaders, QueueRecord, Remembered, RouteSet};

use crate::delayed_message::{self, HeldBack};

/// The name of a group of targets has its position above this bit, and the name of the message below.
const TARGET_SHIFT: u32 = 16;
/// Stands for all delayed exchanges among a message's targets. No queue has this ID.
const DELAYED_EXCHANGES: QueueId = QueueId(0);
/// The queue entries of one step of a fan-out. A client connection can have as many in flight.
const STEP_ENTRIES: usize = 32 * 1024;

/// A message that is to be routed.
#[derive(Clone, Copy, Debug)]
pub struct Outgoing<'a> {
    /// Exchange and routing key as two adjacent short strings.
    pub envelope: &'a [u8],
    /// Its properties.
    pub properties: Properties<'a>,
    /// Its body.
    pub body: &'a [u8],
    /// The keys of the `BCC` header, which `properties` no longer have.
    pub blind_keys: &'a [&'a str],
}

/// The properties with which a message is stored if it has the keys of a removed `BCC` header. Dead-lettering routes by these keys. An MQTT
/// subscriber needs them to tell the message from one of an ended subscription, which its user may have no access to.
#[must_use]
pub fn with_blind_keys(shards: &Shards, properties: Properties<'_>, body: &[u8], keys: &[&str]) -> Option<Vec<u8>> {
    // A release without sections would pass them on to its clients.
    let is_stored = !keys.is_empty() && shards.peers().earlier_node().is_none();
    is_stored.then(|| amqp10::convert::with_hidden_keys(properties, body, keys))?
}

/// The result of routing a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reached {
    /// At least one queue.
    Queues,
    /// The queue where it is held back from now on.
    NextRange,
    /// No queue matches. A retry can succeed.
    NoQueue,
    /// No queue for now: the disk has no space for several copies, the message duplicates one whose result is unknown, or the shard
    /// of a delayed exchange has no majority.
    Postponed,
    /// No queue, for good.
    Dropped,
}

/// Routes messages and stages them for the shards that they go to.
pub struct Outlet {
    shards: Arc<Shards>,
    /// What was routed and is not handed to shards yet.
    pub staging: Staging,
    routes: RouteSet,
    /// Of the message that was sent last: by which deduplicating exchanges on its way know it.
    pub keys: Vec<Claim>,
    /// The queues of the last message and their names, if rejections identify their queues.
    targets: Option<Vec<(QueueId, u64)>>,
    /// The shards for which messages were staged since the caller last took this set.
    pub(crate) staged_shards: BTreeSet<ShardSlot>,
    /// The delayed exchanges have accepted the next message in an earlier attempt.
    skips_delayed: bool,
    /// An earlier attempt has added the next message to the recent history exchanges on its route.
    skips_histories: bool,
    /// The queue entries of the current step, beyond one per message.
    step_entries: usize,
}

impl Outlet {
    /// In the name of this connection.
    pub fn new(shards: &Arc<Shards>, connection: u64) -> Self {
        Self {
            staging: Staging::new(connection),
            routes: RouteSet::new(),
            keys: Vec::new(),
            targets: None,
            staged_shards: BTreeSet::new(),
            skips_delayed: false,
            skips_histories: false,
            step_entries: 0,
            shards: Arc::clone(shards),
        }
    }

    /// Routes a message and stages it for where it goes, but for targets that are `barred`. `name` comes back if a queue refuses it.
    pub fn send(
        &mut self,
        vhost: &Vhost,
        exchange: &str,
        keys: &[&str],
        message: Outgoing<'_>,
        barred: &dyn Fn(&QueueRecord) -> bool,
        name: u64,
    ) -> Reached {
        let Outgoing { envelope, properties, body, blind_keys } = message;
        self.routes.clear();
        let version = {
            let topology = vhost.read();
            topology.route_internally(exchange, keys, &MessageHeaders(properties), &mut self.routes);
            // MQTT subscriptions are bound with exact keys.
            if let Some(key) = keys.first().and_then(|key| mqtt::convert::exact_key(properties, key))
                && topology.find_exchange(exchange).is_some_and(|found| found.kind == ExchangeKind::Topic)
            {
                topology.route_alias(exchange, &key, QUEUE_PREFIX, &MessageHeaders(properties), &mut self.routes);
            }
            topology.version()
        };
        let claims = self.routes.take_claims();
        if !self.routes.take_originals().is_empty() {
            return Reached::Postponed;
        }
        let found = self.routes.as_slice();
        let delayed = delayed_message::held_back(&self.shards, &self.routes, envelope, properties, body);
        if found.is_empty() && delayed.is_empty() {
            return if self.routes.is_duplicate() { Reached::Dropped } else { Reached::NoQueue };
        }
        let delayed = if self.skips_delayed { Vec::new() } else { delayed };
        // Only a message with named targets can be retried.
        let mut delayed_shards = delayed.iter().flat_map(|held| &held.route.shards);
        if self.targets.is_some() && delayed_shards.any(|(shard, _)| self.shards.outages().contains(*shard)) {
            return Reached::Postponed;
        }
        let targets: Vec<Arc<QueueRecord>> = found.iter().filter(|target| !barred(target)).cloned().collect();
        if targets.is_empty() && delayed.is_empty() {
            tracing::debug!(
                exchange,
                "no target of a dead-lettered message is eligible, for example because of a cycle"
            );
            return Reached::Dropped;
        }
        // One copy frees as much as it takes. Several copies wait until consumers have removed the earlier ones.
        let copies = targets.iter().filter(|target| target.location.is_durable()).count();
        if copies > 1 {
            if self.shards.has_grown_during_disk_alarm() {
                return Reached::Postponed;
            }
            self.shards.count_copies(copies as u64 * (envelope.len() + properties.raw().len() + body.len()) as u64);
        }
        self.step_entries += targets.len().saturating_sub(1);
        let histories = Route::found(&self.routes, version, self.shards.table());
        self.keys = claims;
        if let Some(named) = self.targets.as_mut().filter(|_| !delayed.is_empty()) {
            named.push((DELAYED_EXCHANGES, name));
        }
        for HeldBack { route, record } in delayed {
            self.stage(&route, record, name);
        }
        let with_keys = with_blind_keys(&self.shards, properties, body, blind_keys);
        let properties = with_keys.as_deref().map_or(properties, Properties::from_raw_trusted);
        let record = Record {
            bytes: [envelope, properties.raw(), body].concat(),
            envelope_bytes: u16::try_from(envelope.len()).expect("two short strings are at most 512 bytes"),
            properties_bytes: u32::try_from(properties.raw().len()).expect("headers are smaller than 4 GiB"),
        };
        if !self.skips_histories {
            histories.remember(&self.shards, vhost.name(), || Remembered {
                bytes: self.shards.memory().hold(record.bytes.clone()),
                envelope_bytes: record.envelope_bytes,
                properties_bytes: record.properties_bytes,
            });
        }
        let Some(named) = &mut self.targets else {
            self.stage(&Route::to(&targets, self.shards.table()), record, name);
            return Reached::Queues;
        };
        let Record { bytes, envelope_bytes, properties_bytes } = record;
        let message = self.shards.memory().hold(bytes);
        // Each group stores and replicates the message once. A shard rejects it for all of its queues, so only a queue that can reject
        // it alone needs a group of its own.
        let mut groups: BTreeMap<_, Vec<Arc<QueueRecord>>> = BTreeMap::new();
        for target in targets {
            let alone = (target.settings.overflow != Overflow::DropHead).then_some(target.id);
            groups.entry((self.shards.slot(&target), alone)).or_default().push(target);
        }
        for (place, ((shard, _), group)) in (1..).zip(groups) {
            // Only a durable shard rejects a message for a lack of disk space.
            let name = place << TARGET_SHIFT
                | if self.shards.table().is_durable(shard) { name } else { name & !REASON_UNKNOWN };
            named.extend(group.iter().map(|target| (target.id, name)));
            self.staged_shards.insert(shard);
            let route = Route::to(&group, self.shards.table());
            self.staging.enqueue_shared(&route, &message, envelope_bytes, properties_bytes, name);
        }
        Reached::Queues
    }

    /// Whether the messages since [`Self::end_step`] have filled a step. The caller then flushes them and ends the step.
    pub fn is_step_full(&self) -> bool {
        self.step_entries >= STEP_ENTRIES
    }

    /// Begins the next step of a fan-out when eviction has caught up.
    pub async fn end_step(&mut self) {
        self.step_entries = 0;
        self.shards.body_cache().await_eviction().await;
    }

    /// Sets whether a rejection of the next message identifies its queues, so that a retry can skip the others.
    /// `accepted_by` has the targets that accepted it before.
    pub(crate) fn name_each_target(&mut self, is_wanted: bool, accepted_by: &[QueueId]) {
        self.skips_histories = !accepted_by.is_empty();
        self.skips_delayed = accepted_by.contains(&DELAYED_EXCHANGES);
        self.targets = is_wanted.then(Vec::new);
    }

    /// The queues of the last message and their names.
    pub(crate) fn take_targets(&mut self) -> Vec<(QueueId, u64)> {
        self.targets.take().unwrap_or_default()
    }

    /// Stages a message for all targets of a route.
    pub fn stage(&mut self, route: &Route, record: Record, name: u64) {
        let Record { bytes, envelope_bytes, properties_bytes } = record;
        let message = self.shards.memory().hold(bytes);
        self.staged_shards.extend(route.shards.iter().map(|(shard, _)| *shard));
        self.staging.enqueue_shared(route, &message, envelope_bytes, properties_bytes, name);
    }

    /// Shares the deduplication keys of a stored message with the other nodes. Forgets those of a rejected message.
    pub fn look_after_keys(&self, keys: Vec<Claim>, vhost: Option<&Vhost>, is_refused: bool) {
        if let Some(vhost) = vhost.filter(|_| !is_refused) {
            keys.into_iter().map(Claim::stored).for_each(|it| self.shards.peers().exchange_changed(vhost.name(), &it));
        }
    }
}
