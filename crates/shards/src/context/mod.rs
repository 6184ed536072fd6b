//! The state that all shard tasks of a node share. It does not depend on the tasks.

pub(crate) mod body_cache;
mod dead_letter_sources;
pub(crate) mod integrity_state;
pub(crate) mod loss_record;
pub(crate) mod outages;
pub(crate) mod outdated_replicas;
pub(crate) mod places;
mod queue_settings;
pub(crate) mod remote_streams;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use durable::Store;
use inboxes::{ClientInput, MetadataInput, ReplicaInput, ShardAddress, ShardInput, ShardSlot, StreamUsers};
use metadata::{Change, Directory};
use parking_lot::{Mutex, RwLock};
use queue::{Letter, Op, QueueId};
use replication::{DataLoss, Groups, Membership, MetadataHandle, Peers, ShardTable};
use runtime::{Failure, Mailbox, MessageMemory, background, clock};
use rustc_hash::FxHashSet;
use tokio::sync::oneshot;
use topology::{QueueRecord, ShardId};

use self::body_cache::BodyCache;
use self::dead_letter_sources::DeadLetterSources;
use self::integrity_state::{Integrity, IntegritySettings};
use self::outages::Outages;
use self::outdated_replicas::OutdatedReplicas;
use self::queue_settings::ChangedSettings;
use self::remote_streams::RemoteStreams;

/// A message for the dead-letter publisher.
#[derive(Debug)]
pub struct PendingDeadLetter {
    /// The shard of its queue.
    pub shard: ShardSlot,
    /// The shard's epoch. A later epoch can give the letter's sequence number to another message.
    pub epoch: u64,
    /// The message, with the reason.
    pub letter: Letter,
}

/// The configuration of the shards.
#[derive(Clone, Copy, Debug)]
pub struct ShardSettings {
    /// The initial memory budget for message bodies.
    pub body_budget_bytes: u64,
    /// The size of a file of the log.
    pub log_file_bytes: u32,
    /// Whether classic queues deliver before the sync unless a policy or argument decides.
    pub deliver_before_sync: bool,
    /// `consumer_disconnected_timeout`: the default for quorum queues without the policy key or argument.
    pub consumer_disconnected_timeout_ms: u64,
    /// The limits of catch-up and scrubbing.
    pub integrity: IntegritySettings,
}

/// The services and the shared state of a node's shards.
pub struct ShardContext {
    settings: ShardSettings,
    store: Arc<Store>,
    directory: Arc<Directory>,
    table: Arc<ShardTable>,
    peers: Arc<Peers>,
    membership: Arc<Membership>,
    failure: Failure,
    /// The mailbox of the dead-letter publisher. Each queue limits its dead letters in flight.
    letters: Arc<Mailbox<PendingDeadLetter>>,
    stream_users: StreamUsers,
    pub(crate) remote_streams: RemoteStreams,
    pub(crate) outdated_replicas: OutdatedReplicas,
    /// Durable queues that were declared or changed during the replay of the metadata. `None` after the replay.
    withheld: Mutex<Option<FxHashSet<QueueId>>>,
    /// Held for writing while a snapshot replaces the metadata, so that no shard sees half of it.
    metadata_install: RwLock<()>,
    /// By slot, the queues whose settings changed since its last turn.
    changed_settings: Box<[ChangedSettings]>,
    /// A queue runs without its message groups or rate, because a member does not support them.
    dispatch_awaits_upgrade: AtomicBool,
    /// For each queue, its last record that had a dead letter exchange.
    dead_letter_sources: Mutex<DeadLetterSources>,
    /// A stream has begun a segment.
    pub(crate) retention_is_due: tokio::sync::Notify,
    memory: Arc<MessageMemory>,
    body_cache: BodyCache,
    outages: Outages,
    /// The log of another node has room for removals only.
    is_log_of_others_full: AtomicBool,
    /// [`Store::message_bytes`] when the current disk alarm was set, plus later growth that copies cannot explain. [`NO_DISK_ALARM`]
    /// without an alarm.
    message_bytes_at_alarm: AtomicU64,
    /// The bytes of the copies that were sent during the current disk alarm.
    copied_bytes: AtomicU64,
    /// The number of backups that read the log and the segments. It stays locked while dead segments are deleted.
    pub(crate) pins: Mutex<usize>,
    /// The shards whose failed snapshot was to release files. The log keeper requests another one.
    pub(crate) failed_snapshots: Mutex<BTreeSet<ShardId>>,
    integrity: Integrity,
    do_clocks_disagree: AtomicBool,
}

/// Messages are accepted during a pending clock step of up to this many milliseconds. They expire that much too late if it is undone.
const MAX_ANTICIPATED_STEP_MS: u64 = 60_000;
/// During a disk alarm, copies of dead-lettered and delayed messages may add this fraction of a log file to the stored messages.
const ALARM_GROWTH_DIVISOR: u64 = 4;
const NO_DISK_ALARM: u64 = u64::MAX;

/// Runs disk I/O on a background thread. Never completes if the runtime shuts down first.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (done, result) = oneshot::channel();
    background::run(move || drop(done.send(work())));
    match result.await {
        Ok(result) => result,
        Err(_) => std::future::pending().await,
    }
}

impl ShardContext {
    pub(crate) fn new(
        settings: ShardSettings,
        store: Arc<Store>,
        directory: Arc<Directory>,
        membership: Arc<Membership>,
    ) -> Self {
        let (memory, groups) = (Arc::<MessageMemory>::default(), membership.groups());
        let own_shards = groups.table().capacity();
        let integrity = Integrity::new(settings.integrity, store.snapshots().clone());
        Self {
            body_cache: BodyCache::new(Arc::clone(&memory), settings.body_budget_bytes, own_shards),
            outages: Outages::new(own_shards),
            table: Arc::clone(groups.table()),
            peers: Arc::clone(groups.peers()),
            membership,
            settings,
            store,
            directory,
            failure: Failure::default(),
            letters: Arc::default(),
            stream_users: StreamUsers::default(),
            remote_streams: RemoteStreams::default(),
            outdated_replicas: OutdatedReplicas::default(),
            withheld: Mutex::new(Some(FxHashSet::default())),
            metadata_install: RwLock::default(),
            changed_settings: (0..own_shards).map(|_| ChangedSettings::default()).collect(),
            dispatch_awaits_upgrade: AtomicBool::new(false),
            dead_letter_sources: Mutex::default(),
            retention_is_due: tokio::sync::Notify::new(),
            memory,
            is_log_of_others_full: AtomicBool::new(false),
            message_bytes_at_alarm: AtomicU64::new(NO_DISK_ALARM),
            copied_bytes: AtomicU64::new(0),
            pins: Mutex::new(0),
            failed_snapshots: Mutex::default(),
            do_clocks_disagree: AtomicBool::new(false),
            integrity,
        }
    }

    /// Whether another node can become a shard's leader, and all nodes can decode batch results.
    pub(crate) fn logs_results(&self) -> bool {
        self.peers.has_links() && self.peers.all_support(inboxes::FeatureLevel::BATCH_RESULTS)
    }

    /// Whether another node can become the leader, and all nodes support [`queue::Batch::logs_rejections`].
    pub(crate) fn all_log_rejections(&self) -> bool {
        self.peers.has_links() && self.peers.all_support(inboxes::FeatureLevel::LOGGED_REJECTIONS)
    }

    /// The configuration.
    #[inline]
    pub fn settings(&self) -> &ShardSettings {
        &self.settings
    }

    /// The state of scrubbing, repair and catch-up.
    pub fn integrity(&self) -> &Integrity {
        &self.integrity
    }

    /// The open data directory.
    #[inline]
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Virtual hosts, users, permissions and parameters.
    #[inline]
    pub fn directory(&self) -> &Arc<Directory> {
        &self.directory
    }

    /// The mailboxes of the shards.
    #[inline]
    pub fn table(&self) -> &Arc<ShardTable> {
        &self.table
    }

    /// The other nodes.
    #[inline]
    pub fn peers(&self) -> &Arc<Peers> {
        &self.peers
    }

    /// The Raft groups.
    #[inline]
    pub fn groups(&self) -> &Arc<Groups> {
        self.membership.groups()
    }

    /// The members of the cluster.
    #[inline]
    pub fn membership(&self) -> &Arc<Membership> {
        &self.membership
    }

    /// The mailbox and the lease of the metadata.
    #[inline]
    pub fn metadata(&self) -> &Arc<MetadataHandle> {
        self.groups().metadata()
    }

    /// The error that stops the node.
    #[inline]
    pub fn failure(&self) -> &Failure {
        &self.failure
    }

    /// The connections to notify when a stream is deleted.
    #[inline]
    pub fn stream_users(&self) -> &StreamUsers {
        &self.stream_users
    }

    /// Waits until the leaders of the durable shards have ended the consumers of this node's closed connections.
    pub async fn await_detachments(&self) {
        for shard in self.table.shard_ids() {
            let (done, response) = oneshot::channel();
            self.table.durable_mailbox(shard).send(ShardInput::Client(ClientInput::AwaitDetachments(done)));
            let _ = response.await;
        }
    }

    /// Waits until the durable shards have proposed their remaining entries.
    pub async fn flush(&self) {
        let mut responses = Vec::new();
        for shard in self.table.shard_ids() {
            let (done, response) = oneshot::channel();
            self.table.send_to_replica(shard, ReplicaInput::Flush(done));
            responses.push(response);
        }
        for response in responses {
            let _ = response.await;
        }
    }

    /// Counts the bytes of message buffers.
    pub fn memory(&self) -> &Arc<MessageMemory> {
        &self.memory
    }

    /// The budget for message bodies in memory.
    pub fn body_cache(&self) -> &BodyCache {
        &self.body_cache
    }

    /// The shards that have no majority.
    #[inline]
    pub fn outages(&self) -> &Outages {
        &self.outages
    }

    /// The shard of a queue.
    #[inline]
    pub fn slot(&self, queue: &QueueRecord) -> ShardSlot {
        self.table.slot(queue.location)
    }

    /// The mailbox of a shard.
    #[inline]
    pub fn mailbox(&self, shard: ShardSlot) -> &Mailbox<ShardInput> {
        self.table.mailbox(shard)
    }

    /// How messages between nodes refer to a shard.
    pub(crate) fn address(&self, shard: ShardSlot) -> ShardAddress {
        self.table.shard_id(shard).map_or(ShardAddress::Memory, ShardAddress::Durable)
    }

    /// The mailbox of the dead-letter publisher.
    pub fn letters(&self) -> Arc<Mailbox<PendingDeadLetter>> {
        Arc::clone(&self.letters)
    }

    /// A message leaves a queue of this shard as a dead letter.
    pub(crate) fn emit_dead_letter(&self, shard: ShardSlot, epoch: u64, letter: Letter) {
        self.letters.send(PendingDeadLetter { shard, epoch, letter });
    }

    /// Logs that messages have exceeded their delivery limit and were dropped.
    pub(crate) fn log_dropped(&self, queue: QueueId, messages: u64) {
        let Some(vhost) = self.directory.vhost_of(queue) else { return };
        let record = vhost.read().find_queue_by_id(queue).cloned();
        let (vhost, queue) = (vhost.name(), record.as_ref().map_or("", |record| &*record.name));
        tracing::warn!(
            vhost,
            queue,
            messages,
            "dropped messages: delivery limit exceeded, and the queue has no dead-letter exchange"
        );
    }

    /// Whether a shard is an in-memory one, or this node leads it.
    pub fn has_queues_of(&self, shard: ShardSlot) -> bool {
        self.table.shard_id(shard).is_none_or(|id| self.groups().status(id).is_some_and(|view| view.leading))
    }

    /// Stops the node because one of its Raft groups has stopped.
    pub fn group_failed(&self, fault: &cluster::Fault) {
        if matches!(fault, cluster::Fault::RanAlone) {
            return self.membership.dismiss_self(replication::Dismissal::OutdatedCopy);
        }
        if let Some(loss) = DataLoss::of_fault(fault) {
            let _ = self.integrity.data_loss.set(loss);
        }
        self.failure.give_up(fault);
    }

    pub(crate) fn has_pinned_files(&self) -> bool {
        *self.pins.lock() > 0
    }

    /// Asks all queues to free the capacity that they have kept from earlier backlogs. A drained queue keeps up to 300 KB, so that
    /// steady traffic does not allocate.
    pub fn shrink_queues(&self) {
        if self.body_cache.request_shrink(clock::now_ms()) {
            self.table.own_slots().for_each(|shard| self.mailbox(shard).send(ShardInput::Wake));
        }
    }

    /// Asks the metadata to remove the record of a deleted queue. [`MetadataInput::Barrier`] waits for that.
    pub fn forget_queue(&self, queue: QueueId) {
        if let Some(vhost) = self.directory.vhost_of(queue) {
            let op = metadata::Op::DeleteQueue { id: queue };
            let change = Change { vhost: vhost.name().into(), op };
            self.metadata().send(MetadataInput::Change { change, reply_to: None });
        }
    }

    /// Sends ops whose completion is not reported.
    pub fn send_ops(&self, shard: ShardSlot, ops: Vec<Op>) {
        self.mailbox(shard).send(ShardInput::Client(ClientInput::Ops(ops)));
    }

    /// Starts a turn of each durable shard.
    pub fn wake_replicas(&self) {
        for shard_id in self.table().shard_ids() {
            self.table().durable_mailbox(shard_id).send(ShardInput::Wake);
        }
    }

    /// Gives a turn to the shards that may be waiting for the metadata lease.
    pub fn wake_for_lease(&self) {
        for shard in self.table.own_slots() {
            self.mailbox(shard).send(ShardInput::Wake);
        }
    }

    /// Whether the log of any node has room for removals only.
    pub fn is_log_full(&self) -> bool {
        self.is_log_of_others_full.load(Ordering::Relaxed) || self.store.is_full()
    }

    /// Whether the system clocks have stepped far forwards, and the cluster time has not followed yet. If they returned, a message
    /// with the new time would keep all later ones in its queue from expiring.
    pub(crate) fn awaits_clock_step(&self) -> bool {
        let (now_ms, latest_ms) = runtime::clock::bounds_ms();
        latest_ms.saturating_sub(now_ms) > MAX_ANTICIPATED_STEP_MS && !self.do_clocks_disagree.load(Ordering::Relaxed)
    }

    /// Records whether no majority agrees on the time. That can last, so it blocks no messages.
    pub fn set_clocks_disagree(&self, do_disagree: bool) {
        self.do_clocks_disagree.store(do_disagree, Ordering::Relaxed);
    }

    /// Records whether any node has a disk alarm.
    pub fn set_disk_alarm(&self, is_set: bool) {
        if !is_set {
            self.message_bytes_at_alarm.store(NO_DISK_ALARM, Ordering::Relaxed);
        } else if self.message_bytes_at_alarm.load(Ordering::Relaxed) == NO_DISK_ALARM {
            self.copied_bytes.store(0, Ordering::Relaxed);
            self.message_bytes_at_alarm.store(self.store.message_bytes(), Ordering::Relaxed);
        } else {
            // Publishes that were in flight arrive after the alarm is set. Consumers of the copies could never remove that growth.
            let copied = self.copied_bytes.load(Ordering::Relaxed);
            self.message_bytes_at_alarm.fetch_max(self.store.message_bytes().saturating_sub(copied), Ordering::Relaxed);
        }
    }

    /// Counts the copies of a dead-lettered or delayed message for several durable queues.
    pub fn count_copies(&self, bytes: u64) {
        self.copied_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Whether copies have grown the stored messages by more than a quarter of a log file during the current disk alarm.
    pub fn has_grown_during_disk_alarm(&self) -> bool {
        let at_alarm = self.message_bytes_at_alarm.load(Ordering::Relaxed);
        let allowed = u64::from(self.settings().log_file_bytes) / ALARM_GROWTH_DIVISOR;
        at_alarm != NO_DISK_ALARM && self.store.message_bytes() > at_alarm + allowed
    }

    /// Records whether the log of another node has room for removals only.
    pub fn set_log_of_others_full(&self, is_full: bool) {
        self.is_log_of_others_full.store(is_full, Ordering::Relaxed);
    }
}
