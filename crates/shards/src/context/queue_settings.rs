//! How shards learn from the metadata which queues there are, and how they behave.
//!
//! A node that starts, or was cut off, goes through the metadata's past: also through a length limit or a time to live that was lifted long ago. No queue may
//! act on that. So a queue's leader goes by its own metadata, whatever another node says, and a node that starts says nothing before it has reached the present.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use amqp::{Exception, FieldTable, MethodId, ReplyCode};
use inboxes::FeatureLevel;
use metadata::Vhost;
use parking_lot::Mutex;
use queue::{Dispatch, Op, QueueId, Settings};
use topology::QueueRecord;

use crate::shards::Shards;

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

impl Shards {
    /// Checks that every member of the cluster supports a new queue with these arguments.
    ///
    /// # Errors
    /// 406, with the name of a node that must be upgraded first.
    pub fn check_queue_support(&self, name: &str, arguments: &FieldTable) -> Result<(), Exception> {
        self.check_new_stream(name, arguments)?;
        let cluster = self.cluster();
        let long = topology::long_duration_argument(arguments).map_or(Ok(()), |it| cluster.check_long_duration(it));
        let relaxed = || topology::relaxed_argument(arguments).map_or(Ok(()), |it| cluster.check_relaxed_value(it));
        let dispatch = topology::DISPATCH_ARGUMENTS.into_iter().find(|name| arguments.contains_key(name));
        let dispatch = dispatch.map_or(Ok(()), |name| cluster.require_level(FeatureLevel::WORK_QUEUES, name));
        long.and_then(|()| relaxed()).and(dispatch).map_err(|reason| {
            let text = format!("cannot declare queue '{name}': {reason}");
            Exception::new(ReplyCode::PreconditionFailed, text, MethodId::QUEUE_DECLARE)
        })
    }

    /// A queue was declared. Called under the topology's lock: ops of clients that find the record come behind this one.
    pub fn queue_created(&self, vhost: &Arc<Vhost>, record: &Arc<QueueRecord>) {
        self.remember_dead_lettering(vhost, record);
        if has_groups_or_rate(&record.settings.limits.dispatch) {
            // Another node may have created the queue already, and the inter-node protocol does not carry these settings.
            self.mark_settings_changed(record);
        }
        if !self.withholds(record) {
            self.send_ops(record.shard, vec![create(record)]);
        }
    }

    /// A policy, a pause or an update changed the settings of a queue.
    pub fn queue_settings_changed(&self, record: &Arc<QueueRecord>) {
        if let Some(vhost) = self.directory().vhost_of(record.id) {
            self.remember_dead_lettering(&vhost, record);
        }
        self.mark_settings_changed(record);
        self.configure_stream(record);
        if !self.is_elsewhere(record.shard) && !self.withholds(record) {
            self.send_ops(record.shard, vec![Op::Configure { queue: record.id, settings: record.machine_settings() }]);
        }
    }

    /// The record of a queue was removed.
    pub fn queue_deleted(&self, queue: QueueId) {
        self.dead_letter_sources.lock().deleted(queue, runtime::clock::monotonic_ms());
    }

    /// The virtual host of a queue, and its last record that had a dead letter exchange.
    pub fn last_dead_lettering(&self, queue: QueueId) -> Option<(Weak<Vhost>, Arc<QueueRecord>)> {
        self.dead_letter_sources.lock().get(queue)
    }

    fn remember_dead_lettering(&self, vhost: &Arc<Vhost>, record: &Arc<QueueRecord>) {
        if record.settings.dead_letter_exchange.is_some() {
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
        let is_local = record.shard < self.local_shard_count();
        if self.is_durable(record.shard) || (is_local && self.cluster().has_links()) {
            self.changed_settings[record.shard as usize].add(record.id);
        }
    }

    /// Removes and returns the queues of a shard whose settings have changed.
    #[inline]
    pub(crate) fn take_changed_settings(&self, shard: u32) -> Option<BTreeSet<QueueId>> {
        self.changed_settings[shard as usize].take()
    }

    /// The queues of a shard with their settings, and a metadata index up to which that list is complete.
    pub(crate) fn queues_of_shard(&self, shard: u32) -> (u64, Vec<(QueueId, Settings)>) {
        let _whole = self.metadata_install.read();
        // Read first, so that a queue that is declared in between is not taken for deleted.
        let applied = self.directory().metadata_applied();
        let queues = self.directory().queues_of_shard(shard).into_iter();
        (applied, queues.map(|(queue, settings)| (queue, self.supported(settings))).collect())
    }

    /// Removes message groups and rates during an upgrade, so that a queue behaves the same under every leader. An earlier release
    /// has stored their arguments.
    ///
    /// A member of unknown level does not count, because a joining node must not suspend the order of a group.
    fn supported(&self, mut settings: Settings) -> Settings {
        if let Some(limits) = settings.limits.as_deref_mut()
            && has_groups_or_rate(&limits.dispatch)
            && self.cluster().has_member_known_below(FeatureLevel::WORK_QUEUES)
        {
            (limits.dispatch.grouping, limits.dispatch.rate) = (None, None);
            self.dispatch_awaits_upgrade.store(true, Ordering::Release);
        }
        settings
    }

    /// Applies stored message groups and rates once the last member has been upgraded. It is called periodically.
    pub fn enable_dispatch_after_upgrade(&self) {
        if !self.cluster().has_member_known_below(FeatureLevel::WORK_QUEUES)
            && self.dispatch_awaits_upgrade.swap(false, Ordering::AcqRel)
        {
            for vhost in self.directory().vhosts() {
                vhost.read().queues().for_each(|record| self.mark_settings_changed(record));
            }
            self.wake_for_lease();
        }
    }

    /// Whether this node has applied the declaration of a durable queue. The queue may have been deleted since.
    pub(crate) fn knows_declaration(&self, queue: QueueId) -> bool {
        metadata::index_of(queue) <= self.directory().metadata_applied() || self.queue_settings(queue).is_some()
    }

    /// Runs `install`, which replaces the metadata by another node's snapshot, and passes the result on to the shards.
    pub fn replace_metadata(&self, install: impl FnOnce()) {
        let whole = self.metadata_install.write();
        install();
        drop(whole);
        self.metadata_restored();
        for vhost in self.directory().vhosts() {
            for record in vhost.read().queues() {
                if record.shard < self.local_shard_count() {
                    self.queue_created(&vhost, record);
                }
                if self.has_queues_of(record.shard) {
                    self.queue_settings_changed(record);
                } else {
                    self.mark_settings_changed(record);
                    self.configure_stream(record);
                }
            }
        }
        // A leader may wait for the declaration of a queue that the snapshot no longer has.
        self.wake_replicas();
    }

    /// The metadata has all that was declared before this node started: shards hear what has come of it, and may lead.
    pub fn metadata_known(&self) {
        let withheld = self.withheld.lock().take().unwrap_or_default();
        for vhost in self.directory().vhosts() {
            let topology = vhost.read();
            topology.queues().for_each(|record| self.configure_stream(record));
            for record in topology.all_queues().filter(|record| withheld.contains(&record.id)) {
                self.send_ops(record.shard, vec![create(record)]);
            }
        }
        self.directory().set_knows_metadata();
        self.wake_replicas();
    }

    /// How a queue behaves by this node's metadata; `None` if it is not there yet, or not any more.
    pub(crate) fn queue_settings(&self, queue: QueueId) -> Option<Settings> {
        let _whole = self.metadata_install.read();
        self.directory().queue_record(queue).map(|record| self.supported(record.machine_settings()))
    }

    /// Whether news of a queue waits for [`Self::metadata_known`].
    fn withholds(&self, record: &QueueRecord) -> bool {
        self.is_durable(record.shard) && self.withheld.lock().as_mut().map(|all| all.insert(record.id)).is_some()
    }
}

fn has_groups_or_rate(dispatch: &Dispatch) -> bool {
    dispatch.grouping.is_some() || dispatch.rate.is_some()
}

fn create(record: &QueueRecord) -> Op {
    Op::Create { queue: record.id, settings: record.machine_settings() }
}
