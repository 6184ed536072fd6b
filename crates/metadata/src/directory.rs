//! What a node knows beside queues and exchanges: the virtual hosts, the users and their permissions, the runtime parameters.
//!
//! Changed only by changes that are in the metadata's log (`metadata::admin`), so that it is the same after a restart, and read by everyone. The one
//! thing in it that comes from the configuration is who may only log in over loopback.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{RwLock, RwLockReadGuard};
use queue::QueueId;
use rustc_hash::FxHashMap;
use tokio::sync::Notify;
use topology::auth::AccessControl;
use topology::{QueueLocation, QueueRecord, Topology};

use crate::admin_op::VhostInfo;
use crate::events::{EventExchange, Events};
use crate::limits::UserLimits;
use crate::parameters::Parameters;
use crate::queue_index::QueueIndex;
use crate::vhost::Vhost;

/// Component of the limits of a virtual host, which have the name `limits`.
pub const VHOST_LIMITS: &str = "vhost-limits";

/// The global parameter that has the name of the cluster.
pub const CLUSTER_NAME: &str = "cluster_name";

/// Component of the limits of users, in no virtual host; the name is the user's. RabbitMQ keeps them with the user, so listings leave
/// this component out.
pub const USER_LIMITS: &str = "user-limits";

/// Component of the cluster's internal placement records, in no virtual host. Listings, exports and events omit it.
pub const PLACEMENT: &str = "placement";

/// Component of the records of running and interrupted restores, in no virtual host. Listings, exports and events omit it.
pub const RESTORE: &str = "restore";
/// The name prefix of the [`RESTORE`] parameter that exists while a restore runs.
pub const RESTORE_CLAIM_PREFIX: &str = "claim/";
/// The name prefix of the [`RESTORE`] parameters that exist while a restore changes definitions.
pub const RESTORE_DEFINITIONS_PREFIX: &str = "definitions/";
/// The name prefix of the [`RESTORE`] parameters that record how far a restore has filled its queues.
pub const RESTORE_PROGRESS_PREFIX: &str = "queues/";
/// The name prefix of the [`RESTORE`] parameters that list the IDs that the cluster had before a recovery, in hexadecimal.
pub const FORMER_CLUSTER_PREFIX: &str = "former-cluster/";

/// Component of who made a virtual host, under the name `user`: its predeclared exchanges are that user's. Listings leave it out.
pub const VHOST_MAKER: &str = "vhost-declared-by";

/// A parameter of the component [`VHOST_MAKER`], which every release hides. If it exists, the queues of the virtual host skip policies
/// with keys that their type does not support.
pub const SKIP_UNSUPPORTED_POLICIES: &str = "skip-unsupported-policies";

/// The directory.
#[derive(Debug)]
pub struct Directory {
    vhosts: RwLock<FxHashMap<String, Arc<Vhost>>>,
    queue_index: Arc<QueueIndex>,
    access: RwLock<AccessControl>,
    access_version: AtomicU64,
    parameters: RwLock<Parameters>,
    parameters_changed: Notify,
    mqtt_wills_changed: Notify,
    user_limits: RwLock<FxHashMap<String, UserLimits>>,
    events: Arc<Events>,
    /// The last entry of the metadata that was applied here.
    metadata_applied: AtomicU64,
    /// What was declared before this node started is known here.
    knows_metadata: AtomicBool,
}

impl Directory {
    /// An empty one. Events are published in the default virtual host.
    pub fn new(node_name: &str, default_vhost: &str, loopback_users: &[String]) -> Self {
        let mut access = AccessControl::new();
        access.set_loopback_users(loopback_users.iter().cloned());
        Self {
            vhosts: RwLock::default(),
            queue_index: Arc::default(),
            access_version: AtomicU64::new(access.version()),
            access: RwLock::new(access),
            parameters: RwLock::default(),
            parameters_changed: Notify::new(),
            mqtt_wills_changed: Notify::new(),
            user_limits: RwLock::default(),
            metadata_applied: AtomicU64::new(0),
            knows_metadata: AtomicBool::new(false),
            events: Events::new(node_name, default_vhost),
        }
    }

    /// Configures the event exchange of a directory that has no virtual hosts yet.
    #[must_use]
    pub fn with_event_exchange(self, settings: &EventExchange) -> Self {
        Self { events: self.events.with_settings(settings), ..self }
    }

    /// Whether no change of users or virtual hosts was ever made: the configuration says what to begin with.
    pub fn is_new(&self) -> bool {
        let nobody = self.access.read().users().next().is_none();
        nobody && self.vhosts.read().values().all(|vhost| vhost.info().is_none())
    }

    /// Up to where this node knows the metadata of its cluster.
    pub fn metadata_applied(&self) -> u64 {
        self.metadata_applied.load(Ordering::Acquire)
    }

    /// Whether the metadata says what queues there are, and how they behave: nothing is led before.
    pub fn knows_metadata(&self) -> bool {
        self.knows_metadata.load(Ordering::Acquire)
    }

    /// All that was declared before this node started has been applied.
    pub fn set_knows_metadata(&self) {
        self.knows_metadata.store(true, Ordering::Release);
    }

    /// The entries up to this one have been applied.
    pub fn set_metadata_applied(&self, index: u64) {
        self.metadata_applied.store(index, Ordering::Release);
    }

    /// The queues on a shard, and how they behave.
    pub fn queues_at(&self, location: QueueLocation) -> Vec<(QueueId, queue::Settings)> {
        let mut queues = Vec::new();
        for vhost in self.vhosts() {
            let topology = vhost.read();
            let of_shard = topology.all_queues().filter(|record| record.location == location);
            queues.extend(of_shard.map(|record| (record.id, record.machine_settings())));
        }
        queues
    }

    /// The virtual host that a queue is in.
    pub fn vhost_of(&self, queue: QueueId) -> Option<Arc<Vhost>> {
        self.queue_index.vhost_of(queue)
    }

    /// The record of a queue in any virtual host.
    pub fn queue_record(&self, queue: QueueId) -> Option<Arc<QueueRecord>> {
        self.vhost_of(queue)?.read().find_queue_by_id(queue).cloned()
    }

    /// The sum of a number over all virtual hosts.
    pub fn count(&self, of_vhost: impl Fn(&Topology) -> usize) -> u64 {
        self.vhosts().iter().map(|vhost| of_vhost(&vhost.read()) as u64).sum()
    }

    /// How many queues there are.
    pub fn queue_count(&self) -> u64 {
        self.count(Topology::queue_count)
    }

    /// Forgets everything: another state takes its place.
    pub fn clear(&self) {
        for vhost in std::mem::take(&mut *self.vhosts.write()).into_values() {
            vhost.end();
        }
        self.change_access(|access| {
            let names: Vec<String> = access.users().map(|user| user.name().to_owned()).collect();
            for name in names {
                access.delete_user(&name).expect("the key was listed above");
            }
        });
        *self.parameters.write() = Parameters::default();
        self.user_limits.write().clear();
    }

    /// Each subscriber that hears of what comes and goes.
    pub fn events(&self) -> &Arc<Events> {
        &self.events
    }

    /// Messages of a queue are lost in damage that was accepted.
    pub fn report_lost(&self, queue: QueueId, messages: u64) {
        if let Some((vhost, record)) = self.vhost_of(queue).zip(self.queue_record(queue)) {
            let (vhost, queue) = (vhost.name(), &*record.name);
            tracing::error!(queue, vhost, messages, "messages were lost to corruption (--accept-damage)");
            return;
        }
        // A node of a cluster reads the newest declarations later. `warrenmq salvage` has the number with each message.
        tracing::error!(
            queue_id = queue.0,
            messages,
            "messages were lost to corruption (--accept-damage); the queue's name is not known yet"
        );
    }

    // ---- virtual hosts ------------------------------------------------------------------------------------------------

    /// The virtual host of this name.
    pub fn vhost(&self, name: &str) -> Option<Arc<Vhost>> {
        self.vhosts.read().get(name).cloned()
    }

    /// All virtual hosts, in any order.
    pub fn vhosts(&self) -> Vec<Arc<Vhost>> {
        self.vhosts.read().values().cloned().collect()
    }

    /// Makes a virtual host, or gives one other information. Without any it is one of data that knew of none.
    pub fn put_vhost(&self, name: &str, info: Option<VhostInfo>) -> bool {
        let mut vhosts = self.vhosts.write();
        let made = !vhosts.contains_key(name);
        let new = || Vhost::new(name, Arc::clone(&self.events), Arc::clone(&self.queue_index));
        let vhost = vhosts.entry(name.to_owned()).or_insert_with(new);
        let updated = info.is_some_and(|info| vhost.set_info(info));
        made || updated
    }

    pub(crate) fn remove_vhost(&self, name: &str) -> Option<Arc<Vhost>> {
        self.vhosts.write().remove(name)
    }

    /// Notified when an MQTT will becomes pending. One task waits for it.
    pub fn mqtt_wills_changed(&self) -> &Notify {
        &self.mqtt_wills_changed
    }

    // ---- users --------------------------------------------------------------------------------------------------------

    /// Users and permissions.
    pub fn access(&self) -> RwLockReadGuard<'_, AccessControl> {
        self.access.read()
    }

    /// Goes up with every change of users or permissions.
    pub fn access_version(&self) -> u64 {
        self.access_version.load(Ordering::Acquire)
    }

    /// Changes users or permissions. A thread that sees the new version sees the change.
    pub(crate) fn change_access<R>(&self, change: impl FnOnce(&mut AccessControl) -> R) -> R {
        let mut access = self.access.write();
        let result = change(&mut access);
        self.access_version.store(access.version(), Ordering::Release);
        result
    }

    /// The limits of a user.
    pub fn user_limits(&self, user: &str) -> UserLimits {
        self.user_limits.read().get(user).copied().unwrap_or_default()
    }

    pub(crate) fn set_user_limits(&self, user: &str, limits: UserLimits) {
        let mut all = self.user_limits.write();
        if limits == UserLimits::default() {
            all.remove(user);
        } else {
            all.insert(user.to_owned(), limits);
        }
    }

    // ---- parameters ---------------------------------------------------------------------------------------------------

    /// Runtime parameters.
    pub fn parameters(&self) -> RwLockReadGuard<'_, Parameters> {
        self.parameters.read()
    }

    pub(crate) fn change_parameters<R>(&self, change: impl FnOnce(&mut Parameters) -> R) -> R {
        let result = change(&mut self.parameters.write());
        self.parameters_changed.notify_one();
        result
    }

    /// Returns when parameters have changed since the last time. One task asks.
    pub async fn parameters_changed(&self) {
        self.parameters_changed.notified().await;
    }
}
