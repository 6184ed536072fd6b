//! All shards of a node: how they are numbered and reached, and what their tasks share.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use durable::Store;
use inboxes::MetadataInput;
use inboxes::{ShardInput, StreamUsers};
use metadata::{Change, Directory};
use parking_lot::{Mutex, RwLock};
use queue::{Letter, Op, QueueId};
use replication::Cluster;
use runtime::{Failure, Mailbox, MessageMemory, background};
use rustc_hash::FxHashSet;

use crate::body_cache::BodyCache;
use crate::inline::SharedReplica;
use crate::integrity::{Integrity, IntegritySettings};
use crate::letters::PendingDeadLetter;
use crate::local_shard::LocalShard;
use crate::queue_settings::ChangedSettings;

/// What shards need of the configuration.
#[derive(Clone, Copy, Debug)]
pub struct ShardSettings {
    /// How many shards there are for queues in this node's memory.
    pub local_shards: u32,
    /// How many there are for durable queues.
    pub durable_shards: u32,
    /// The initial memory budget for message bodies.
    pub body_budget_bytes: u64,
    /// The size of a file of the log.
    pub log_file_bytes: u32,
    /// Whether classic queues deliver before the sync unless a policy or argument decides.
    pub deliver_before_sync: bool,
    /// The limits of catch-up and scrubbing.
    pub integrity: IntegritySettings,
}

/// The shards of a node.
#[derive(Debug)]
pub struct Shards {
    settings: ShardSettings,
    store: Arc<Store>,
    directory: Arc<Directory>,
    cluster: Arc<Cluster>,
    failure: Failure,
    /// Of the local shards, then of the durable ones, then of those in the memory of other nodes.
    inboxes: Vec<Arc<Mailbox<ShardInput>>>,
    /// The shards of queues in memory.
    local_shards: Vec<Mutex<LocalShard>>,
    /// Bounded by what each queue may have on its way.
    letters: Arc<Mailbox<PendingDeadLetter>>,
    stream_users: StreamUsers,
    /// Durable queues that were declared or changed in the metadata's past; `None` once the node has reached the present.
    pub(crate) withheld: Mutex<Option<FxHashSet<QueueId>>>,
    /// Held for writing while a snapshot replaces the metadata, so that no shard sees half of it.
    pub(crate) metadata_install: RwLock<()>,
    /// For each in-memory and durable shard, the queues whose settings changed since its last turn.
    pub(crate) changed_settings: Box<[ChangedSettings]>,
    /// A queue runs without its message groups or rate, because a member does not support them.
    pub(crate) dispatch_awaits_upgrade: AtomicBool,
    /// For each queue, its last record that had a dead letter exchange.
    pub(crate) dead_letter_sources: Mutex<crate::dead_letter_sources::DeadLetterSources>,
    /// A stream has begun a segment.
    pub(crate) retention_is_due: tokio::sync::Notify,
    memory: Arc<MessageMemory>,
    body_cache: BodyCache,
    /// The log of another node has room for removals only.
    is_log_of_others_full: AtomicBool,
    /// The number of backups that read the log and the segments. It stays locked while dead segments are deleted.
    pub(crate) pins: Mutex<usize>,
    /// The replicas of the durable shards. Their tasks own them.
    pub(crate) replicas: RwLock<Vec<Weak<SharedReplica>>>,
    integrity: Integrity,
}

/// Runs disk I/O on a background thread. Never completes if the runtime shuts down first.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (done, result) = tokio::sync::oneshot::channel();
    background::run(move || drop(done.send(work())));
    match result.await {
        Ok(result) => result,
        Err(_) => std::future::pending().await,
    }
}

impl Shards {
    /// Shards behind these inboxes, whose tasks are still to be started.
    pub fn new(
        settings: ShardSettings,
        store: Arc<Store>,
        directory: Arc<Directory>,
        cluster: Arc<Cluster>,
        inboxes: Vec<Arc<Mailbox<ShardInput>>>,
    ) -> Self {
        let memory = Arc::<MessageMemory>::default();
        let local_shard = |index| Mutex::new(LocalShard::new(index, &store, Arc::clone(&memory), cluster.has_links()));
        let own_shards = settings.local_shards + settings.durable_shards;
        Self {
            local_shards: (0..settings.local_shards).map(local_shard).collect(),
            body_cache: BodyCache::new(Arc::clone(&memory), settings.body_budget_bytes, own_shards),
            settings,
            store,
            directory,
            cluster,
            inboxes,
            failure: Failure::default(),
            letters: Arc::default(),
            stream_users: StreamUsers::default(),
            withheld: Mutex::new(Some(FxHashSet::default())),
            metadata_install: RwLock::default(),
            changed_settings: (0..own_shards).map(|_| ChangedSettings::default()).collect(),
            dispatch_awaits_upgrade: AtomicBool::new(false),
            dead_letter_sources: Mutex::default(),
            retention_is_due: tokio::sync::Notify::new(),
            memory,
            is_log_of_others_full: AtomicBool::new(false),
            pins: Mutex::new(0),
            replicas: RwLock::default(),
            integrity: Integrity::new(settings.integrity),
        }
    }

    /// Their numbers and limits.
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

    /// This node among others.
    #[inline]
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    /// Why the node cannot go on.
    #[inline]
    pub fn failure(&self) -> &Failure {
        &self.failure
    }

    /// The connections that hear when a stream is deleted.
    #[inline]
    pub fn stream_users(&self) -> &StreamUsers {
        &self.stream_users
    }

    /// Writes what the durable shards still have for the log.
    pub async fn flush(&self) {
        let flushed: Vec<_> = (0..self.settings.durable_shards)
            .map(|durable_shard| {
                let (done, flushed) = tokio::sync::oneshot::channel();
                self.shard(self.durable_shard(durable_shard)).send(ShardInput::Flush(done));
                flushed
            })
            .collect();
        for flushed in flushed {
            // A shard that is gone has nothing left to write.
            let _ = flushed.await;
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

    /// How many shards there are, of all kinds.
    pub fn shard_count(&self) -> u32 {
        u32::try_from(self.inboxes.len()).expect("the shard count is small")
    }

    /// The inbox of a shard.
    pub fn shard(&self, shard: u32) -> &Mailbox<ShardInput> {
        &self.inboxes[shard as usize]
    }

    pub(crate) fn shard_inbox(&self, shard: usize) -> Arc<Mailbox<ShardInput>> {
        Arc::clone(&self.inboxes[shard])
    }

    /// The line of dead letters.
    pub fn letters(&self) -> Arc<Mailbox<PendingDeadLetter>> {
        Arc::clone(&self.letters)
    }

    /// A message leaves a queue of this shard as a dead letter.
    pub(crate) fn emit_dead_letter(&self, shard: u32, letter: Letter) {
        self.letters.send(PendingDeadLetter { shard, letter });
    }

    /// Messages of a queue failed too often and are gone: an operator who looks for them shall find out why.
    pub(crate) fn given_up(&self, queue: QueueId, messages: u64) {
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

    /// Which of the shards in memory a new queue is on.
    pub fn local_shard_of(&self, queue: QueueId) -> u32 {
        (metadata::index_of(queue) % u64::from(self.local_shard_count())) as u32
    }

    /// The place of a durable shard among all shards.
    pub fn durable_shard(&self, durable_shard: u32) -> u32 {
        self.local_shard_count() + durable_shard
    }

    /// Whether a shard is the memory of another node.
    pub fn is_elsewhere(&self, shard: u32) -> bool {
        shard >= self.first_remote_shard()
    }

    /// Shards of queues in memory; they come first among all shards.
    pub fn local_shard_count(&self) -> u32 {
        u32::try_from(self.local_shards.len()).expect("the shard count is small")
    }

    /// The queues of one of them. The holder of this lock may take that of a topology, not the other way round.
    pub(crate) fn local_shard(&self, shard: u32) -> &Mutex<LocalShard> {
        &self.local_shards[shard as usize]
    }

    /// Whether a shard, counted among all, is a durable one.
    pub fn is_durable(&self, shard: u32) -> bool {
        let local = self.local_shard_count();
        shard >= local && shard < local + self.settings.durable_shards
    }

    /// Shards from this one on are what is in the memory of other nodes.
    pub fn first_remote_shard(&self) -> u32 {
        self.durable_shard(self.settings.durable_shards)
    }

    /// Whether the queues of a shard are decided about here: those that are on disk in a cluster have one leader.
    pub fn has_queues_of(&self, shard: u32) -> bool {
        let group = || durable::shard_group(shard - self.local_shard_count());
        !self.is_durable(shard) || self.cluster.view(group()).is_some_and(|view| view.leading)
    }

    /// A shard's queue is gone: so are its name and bindings, as soon as that is in the log. A caller that has to know waits with
    /// [`MetadataInput::Barrier`].
    pub(crate) fn forget_queue(&self, queue: QueueId) {
        if let Some(vhost) = self.directory.vhost_of(queue) {
            let op = metadata::Op::DeleteQueue { id: queue };
            let change = Change { vhost: vhost.name().into(), op };
            self.cluster.metadata().send(MetadataInput::Change { change, reply_to: None });
        }
    }

    /// Ops that no connection waits for.
    pub fn send_ops(&self, shard: u32, ops: Vec<Op>) {
        self.shard(shard).send(ShardInput::Ops(ops));
    }

    /// Has all replicas look again at what had to wait.
    pub fn wake_replicas(&self) {
        for durable_shard in 0..self.settings.durable_shards {
            self.shard(self.durable_shard(durable_shard)).send(ShardInput::Retry);
        }
    }

    /// Gives a turn to the shards that may be waiting for the metadata lease.
    pub fn wake_for_lease(&self) {
        for shard in 0..self.first_remote_shard() {
            self.shard(shard).send(ShardInput::Retry);
        }
    }

    /// Whether the log of a node, this or another, has room only for what makes it shorter.
    pub(crate) fn is_log_full(&self) -> bool {
        self.is_log_of_others_full.load(Ordering::Relaxed) || self.store.is_full()
    }

    /// Says whether the log of another node has room for removals only.
    pub fn set_log_of_others_full(&self, is_full: bool) {
        self.is_log_of_others_full.store(is_full, Ordering::Relaxed);
    }
}
