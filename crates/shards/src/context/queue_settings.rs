//! Passes queue declarations and settings from the metadata to the shards.
//!
//! A node that starts or catches up replays superseded policies, such as a TTL that was removed long ago. No queue may act on
//! those. A leader therefore prefers its own metadata to forwarded settings, and a starting node sends no settings until its
//! metadata is current.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use amqp::{AMQPValue, Exception, FieldTable, MethodId, ReplyCode};
use inboxes::{FeatureLevel, ShardSlot};
use metadata::Vhost;
use parking_lot::Mutex;
use queue::{Dispatch, Op, QueueId, Settings};
use stream::{Status, Stream};
use topology::{QueueKind, QueueLocation, QueueRecord, ShardId, StreamSettings};

use crate::context::ShardContext;

/// The queues of a shard whose settings have changed. Its leader applies them before anything that waits in its inbox.
#[derive(Debug, Default)]
pub(crate) struct ChangedSettings {
    /// Whether `queues` has an element. It changes under the lock, and every turn reads it without the lock.
    has_queues: AtomicBool,
    queues: Mutex<BTreeSet<QueueId>>,
}

impl ChangedSettings {
    fn add(&self, queue: QueueId) {
        let mut queues = self.queues.lock();
        queues.insert(queue);
        self.has_queues.store(true, Ordering::Release);
    }

    /// Removes and returns the queues.
    #[inline]
    fn take(&self) -> Option<BTreeSet<QueueId>> {
        self.has_queues.load(Ordering::Acquire).then(|| {
            let mut queues = self.queues.lock();
            self.has_queues.store(false, Ordering::Release);
            std::mem::take(&mut *queues)
        })
    }
}

impl ShardContext {
    /// Checks that every member of the cluster supports a new queue with these arguments.
    ///
    /// # Errors
    /// 406, with the name of a node that must be upgraded first.
    pub fn check_queue_support(&self, name: &str, arguments: &FieldTable) -> Result<(), Exception> {
        self.check_new_stream(name, arguments)?;
        let peers = self.peers();
        let long = topology::long_duration_argument(arguments).map_or(Ok(()), |it| peers.check_long_duration(it));
        let relaxed = || topology::relaxed_argument(arguments).map_or(Ok(()), |it| peers.check_relaxed_value(it));
        let dispatch = topology::DISPATCH_ARGUMENTS.into_iter().find(|name| arguments.contains_key(name));
        let dispatch = dispatch.map_or(Ok(()), |name| peers.require_level(FeatureLevel::WORK_QUEUES, name));
        let ignores_ttl = Some(topology::IGNORE_TTL).filter(|name| arguments.contains_key(name));
        let ignores_ttl = ignores_ttl.map_or(Ok(()), |name| peers.require_level(FeatureLevel::IGNORED_TTL, name));
        long.and_then(|()| relaxed()).and(dispatch).and(ignores_ttl).map_err(|reason| {
            let text = format!("cannot declare queue '{name}': {reason}");
            Exception::new(ReplyCode::PreconditionFailed, text, MethodId::QUEUE_DECLARE)
        })
    }

    /// A queue was declared. The caller holds the topology's lock, so the creation precedes the ops of all clients.
    pub fn queue_created(&self, vhost: &Arc<Vhost>, record: &Arc<QueueRecord>) {
        self.remember_dead_lettering(vhost, record);
        if record.is_paused || has_groups_or_rate(&record.settings.limits.dispatch) {
            // Another node may have created the queue already, and the inter-node protocol does not carry these settings.
            self.mark_settings_changed(record);
        }
        if !self.withholds(record) {
            self.send_ops(self.slot(record), vec![create(record)]);
        }
    }

    /// A policy, a pause or an update changed the settings of a queue.
    pub fn queue_settings_changed(&self, record: &Arc<QueueRecord>) {
        if let Some(vhost) = self.directory().vhost_of(record.id) {
            self.remember_dead_lettering(&vhost, record);
        }
        self.mark_settings_changed(record);
        self.configure_stream(record);
        if !record.location.is_remote() && !self.withholds(record) {
            self.send_ops(
                self.slot(record),
                vec![Op::Configure { queue: record.id, settings: record.machine_settings() }],
            );
        }
    }

    /// The record of a queue was removed.
    pub fn queue_deleted(&self, location: QueueLocation, queue: QueueId) {
        self.dead_letter_sources.lock().deleted(queue);
        if queue.is_stream() && self.directory().knows_metadata() {
            // A replica deletes the files when it applies the deletion. Without one, the node has only the stream's settings.
            if !self.table().is_stored_locally(location) {
                self.store().streams().forget_if_empty(queue.0);
            }
            // A replica that catches up from a snapshot may never learn of the stream.
            self.stream_users().gone(queue);
        }
    }

    /// Frees the records of deleted queues when their dead letters no longer need them. Runs for as long as the node does.
    pub async fn release_deleted_records(self: Arc<Self>) {
        loop {
            tokio::time::sleep(super::dead_letter_sources::ROTATION_INTERVAL).await;
            // The records are dropped after the lock is released.
            let _unused = self.dead_letter_sources.lock().rotate();
        }
    }

    /// The virtual host of a queue, and its last record that had a dead letter route.
    pub fn last_dead_lettering(&self, queue: QueueId) -> Option<(Weak<Vhost>, Arc<QueueRecord>)> {
        self.dead_letter_sources.lock().get(queue)
    }

    fn remember_dead_lettering(&self, vhost: &Arc<Vhost>, record: &Arc<QueueRecord>) {
        if record.last_dead_letter_route().is_some() {
            self.dead_letter_sources.lock().remember(vhost, record);
        }
    }

    /// The metadata was read from a snapshot.
    pub fn metadata_restored(&self) {
        for vhost in self.directory().vhosts() {
            vhost.read().queues().for_each(|record| self.remember_dead_lettering(&vhost, record));
        }
    }

    fn mark_settings_changed(&self, record: &QueueRecord) {
        // The in-memory shards of a single node receive every change in time as an op.
        let is_local = matches!(record.location, QueueLocation::LocalMemory(_));
        if record.location.is_durable() || (is_local && self.peers().has_links()) {
            self.changed_settings[self.slot(record).index()].add(record.id);
        }
    }

    /// Removes and returns the queues of a shard whose settings have changed.
    #[inline]
    pub(crate) fn take_changed_settings(&self, shard: ShardSlot) -> Option<BTreeSet<QueueId>> {
        self.changed_settings[shard.index()].take()
    }

    /// The queues of a shard with their settings, and a metadata index up to which that list is complete.
    pub(crate) fn queues_of_shard(&self, shard: ShardId) -> (u64, Vec<(QueueId, Settings)>) {
        let _whole = self.metadata_install.read();
        // Read first, so that a queue that is declared in between is not taken for deleted.
        let applied = self.directory().metadata_applied();
        let queues = self.directory().queues_at(QueueLocation::Durable(shard)).into_iter();
        (applied, queues.map(|(queue, settings)| (queue, self.supported(settings))).collect())
    }

    /// Removes message groups and rates during an upgrade, so that a queue behaves the same under every leader. An earlier release
    /// has stored their arguments.
    ///
    /// A member of unknown level does not count, because a joining node must not suspend the order of a group.
    fn supported(&self, mut settings: Settings) -> Settings {
        if let Some(limits) = settings.limits.as_deref_mut()
            && has_groups_or_rate(&limits.dispatch)
            && self.peers().has_member_known_below(FeatureLevel::WORK_QUEUES)
        {
            (limits.dispatch.grouping, limits.dispatch.rate) = (None, None);
            self.dispatch_awaits_upgrade.store(true, Ordering::Release);
        }
        settings
    }

    /// Applies stored message groups and rates once the last member has been upgraded. It is called periodically.
    pub fn enable_dispatch_after_upgrade(&self) {
        if !self.peers().has_member_known_below(FeatureLevel::WORK_QUEUES)
            && self.dispatch_awaits_upgrade.swap(false, Ordering::AcqRel)
        {
            for vhost in self.directory().vhosts() {
                vhost.read().queues().for_each(|record| self.mark_settings_changed(record));
            }
            self.wake_for_lease();
        }
    }

    /// Runs `install`, which replaces the metadata by another node's snapshot, and passes the result on to the shards.
    pub fn replace_metadata(&self, install: impl FnOnce()) {
        let applied_before = self.directory().metadata_applied();
        let mut deleted = BTreeMap::new();
        for vhost in self.directory().vhosts() {
            deleted.extend(vhost.read().all_queues().map(|record| (record.id, record.location)));
        }
        let whole = self.metadata_install.write();
        install();
        drop(whole);
        self.metadata_restored();
        for vhost in self.directory().vhosts() {
            for record in vhost.read().all_queues() {
                deleted.remove(&record.id);
                let has_queues = self.has_queues_of(self.slot(record));
                // A shard's leader can keep its term while its node misses declarations.
                let is_missed = record.location.is_durable() && metadata::index_of(record.id) > applied_before;
                if is_missed && has_queues || matches!(record.location, QueueLocation::LocalMemory(_)) {
                    self.queue_created(&vhost, record);
                }
                if has_queues {
                    self.queue_settings_changed(record);
                } else {
                    self.mark_settings_changed(record);
                    self.configure_stream(record);
                }
            }
        }
        for (queue, location) in deleted.into_iter().filter(|(_, location)| location.is_durable()) {
            self.queue_deleted(location, queue);
            // A later leader compares its queues with the metadata when it starts.
            let slot = self.table().slot(location);
            if self.has_queues_of(slot) {
                self.send_ops(slot, vec![Op::Delete { queue, if_unused: false, if_empty: false, token: None }]);
            }
        }
        // A leader may wait for the declaration of a queue that the snapshot no longer has.
        self.wake_replicas();
    }

    /// The metadata includes all changes from before this node's start. Sends the withheld declarations, and lets replicas lead.
    pub fn metadata_known(&self) {
        let withheld = self.withheld.lock().take().unwrap_or_default();
        for vhost in self.directory().vhosts() {
            let topology = vhost.read();
            topology.queues().for_each(|record| self.configure_stream(record));
            for record in topology.all_queues().filter(|record| withheld.contains(&record.id)) {
                self.send_ops(self.slot(record), vec![create(record)]);
            }
        }
        self.directory().set_knows_metadata();
        self.wake_replicas();
    }

    /// The settings of a queue in this node's metadata.
    pub(crate) fn queue_settings(&self, queue: QueueId) -> Option<Settings> {
        let _whole = self.metadata_install.read();
        self.directory().queue_record(queue).map(|record| self.supported(record.machine_settings()))
    }

    /// The log of a stream on this node.
    #[must_use]
    pub fn stream(&self, record: &QueueRecord) -> Arc<Stream> {
        debug_assert!(record.kind == QueueKind::Stream, "the queue is a stream");
        self.store().streams().of(record.id.0)
    }

    /// Checks that all members support streams, if the arguments declare one. An existing stream proves that they do.
    ///
    /// # Errors
    /// 406, with the name of a node that has to be upgraded first.
    fn check_new_stream(&self, name: &str, arguments: &FieldTable) -> Result<(), Exception> {
        let kind = arguments.inner().get("x-queue-type");
        let is_stream =
            matches!(kind, Some(AMQPValue::LongString(kind)) if kind.as_bytes() == QueueKind::Stream.name().as_bytes());
        let Some(node) = is_stream.then(|| self.peers().member_below(FeatureLevel::STREAMS)).flatten() else {
            return Ok(());
        };
        let has_stream = |vhost: &Arc<Vhost>| vhost.read().queues().any(|record| record.kind == QueueKind::Stream);
        if self.directory().vhosts().iter().any(has_stream) {
            return Ok(());
        }
        let text = format!(
            "cannot declare stream '{name}': node {node} runs a release without stream support, or has not \
                 connected yet"
        );
        Err(Exception::new(ReplyCode::PreconditionFailed, text, MethodId::QUEUE_DECLARE))
    }

    /// Applies the settings in a record, if it is a stream's.
    pub fn configure_stream(&self, record: &QueueRecord) {
        if record.kind == QueueKind::Stream {
            self.stream(record).configure(stream_settings(record));
        }
    }

    /// The size and offsets of a stream on this node. [`crate::stream_statuses`] also covers the streams of other nodes.
    pub fn stream_status(&self, queue: QueueId) -> Option<Status> {
        self.store().streams().find(queue.0).map(|stream| stream.status())
    }

    /// Whether the ops for a queue wait for [`Self::metadata_known`].
    fn withholds(&self, record: &QueueRecord) -> bool {
        record.location.is_durable() && self.withheld.lock().as_mut().map(|all| all.insert(record.id)).is_some()
    }
}

fn has_groups_or_rate(dispatch: &Dispatch) -> bool {
    dispatch.grouping.is_some() || dispatch.rate.is_some()
}

fn create(record: &QueueRecord) -> Op {
    Op::Create { queue: record.id, settings: record.machine_settings() }
}

/// The segment size and retention limits in a stream's record.
fn stream_settings(record: &QueueRecord) -> stream::Settings {
    let StreamSettings { max_age_ms, segment_bytes, filter_bytes } = record.settings.stream;
    let default = stream::Settings::default();
    stream::Settings {
        segment_bytes: segment_bytes.unwrap_or(default.segment_bytes),
        max_bytes: record.settings.limits.max_length_bytes,
        max_age_ms,
        filter_bytes: filter_bytes.unwrap_or(default.filter_bytes),
    }
}
