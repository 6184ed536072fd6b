//! How a broker is put together from its directory.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use dead_letter::DeadLetterPublisher;
use durable::Store;
use inboxes::Connections;
use parking_lot::Mutex;
use replication::{
    ClusterSettings, Credentials, Driver, Groups, IncomingRequest, Membership, Peers, ShardTable, StartError,
};
use runtime::abort_on_panic;
use shards::{LogKeeper, ShardSettings, Shards, keep_streams, start_memory_shards, start_replica};
use storage::{DiskFs, FileSystem, LogOptions, SlowSync, StorageError, Verify};
use tokio::sync::mpsc;

use crate::alarms::{Alarms, watch};
use crate::change_allowance::ChangeAllowance;
use crate::exchange_state::ExchangeStateTransfer;
use crate::metadata_task::ReplicatedMetadata;
use crate::metadata_task::state::restore_replicated;
use crate::node::{Counters, Node, Recovered};
use crate::outage_monitor::monitor_outages;
use crate::quota::Quotas;
use crate::settings::Settings;
use crate::shard_announcer::announce_shards;
use crate::shard_manager::manage_shards;

/// A reserve file is one part in so many of an ordinary one: it takes acknowledgements and removals only.
const RESERVE_SHARE: u32 = 8;
/// The log may be so many files larger than twice what is alive in it: below that, letting go of entries costs more than it frees. Two files:
/// the one that is written, and the one before it.
const LOG_SLACK_FILES: u64 = 2;

/// Listens for other nodes.
fn listen(address: std::net::SocketAddr) -> Result<tokio::net::TcpListener, StartError> {
    std::net::TcpListener::bind(address)
        .and_then(|listener| listener.set_nonblocking(true).map(|()| listener))
        .and_then(tokio::net::TcpListener::from_std)
        .map_err(|source| StartError::Listen { address, source })
}

impl Node {
    /// Starts a node: its shards run from now on. What other nodes ask for their operators goes to `admin_requests`.
    /// `claimed` is called when the data directory is this node's, and no other can use it; to read it can take long.
    ///
    /// # Errors
    /// A data directory that cannot be opened; a default user whose password or permissions are not valid.
    pub fn start(
        settings: Settings,
        admin_requests: mpsc::Sender<IncomingRequest>,
        claimed: impl FnOnce(),
    ) -> Result<Arc<Self>, StartError> {
        let disk: Arc<dyn FileSystem> = match (settings.sync_delay, settings.log_write_rate) {
            (Duration::ZERO, 0) => Arc::new(DiskFs),
            (delay, rate) => Arc::new(SlowSync::new(DiskFs, delay).with_log_write_rate(rate)),
        };
        if settings.accept_damage {
            crate::startup_repair::check_may_accept_damage(&settings)?;
        }
        let opened = crate::startup_repair::is_log_replicated(&settings).and_then(|is_replicated| {
            let options = LogOptions { is_replicated, ..log_options(&settings) };
            Store::open_telling(disk, &settings.data_dir, options, claimed)
        });
        let (store, writer, recovered) = match opened.map_err(StartError::from) {
            Err(error) if settings.cluster.is_some() => return Err(error.of_replica()),
            opened => opened?,
        };
        store.streams().set_alarm_threshold(crate::startup_repair::reserved_bytes(&settings));
        let wanted = settings.cluster.clone().unwrap_or_else(|| ClusterSettings::alone(&settings.node_name));
        if let Some(torn) = recovered.torn.filter(|_| wanted.has_links()) {
            store.record_truncation(&torn);
        }
        crate::lone_data::prepare(&settings, &wanted, &store)?;
        Self::start_in_cluster(settings, &wanted, store, writer, admin_requests).map_err(StartError::of_replica)
    }

    /// Starts a node that is one of several.
    fn start_in_cluster(
        settings: Settings,
        wanted: &ClusterSettings,
        store: Store,
        mut writer: storage::Writer,
        admin_requests: mpsc::Sender<IncomingRequest>,
    ) -> Result<Arc<Self>, StartError> {
        let links = match wanted.listen {
            Some(address) => Some((listen(address)?, Credentials::load(wanted)?)),
            None => None,
        };
        let mut run = [0; 8];
        getrandom::fill(&mut run).map_err(|error| StartError::Links(error.to_string()))?;
        let node = Self::assemble(settings, wanted, store, u64::from_le_bytes(run).max(1), admin_requests)?;
        writer.set_tenant(node.groups().log_host().tenant(node.shards.table()));
        node.store.start(writer)?;
        abort_on_panic::spawn(watch(Arc::clone(&node.alarms)));
        if let Some((listener, credentials)) = links {
            abort_on_panic::spawn(Arc::clone(&node.driver).run_links(listener, credentials));
        }
        Ok(node)
    }

    /// Builds a node on an open store and spawns its tasks. It starts no log thread, inter-node connection or resource monitor:
    /// [`Node::start`] adds the real ones, and the node simulator supplies its own. `run` is the node's incarnation number, which
    /// must differ for each start and must not be zero.
    ///
    /// # Errors
    /// The stored state cannot be restored.
    pub fn assemble(
        mut settings: Settings,
        wanted: &ClusterSettings,
        store: Store,
        run: u64,
        admin_requests: mpsc::Sender<IncomingRequest>,
    ) -> Result<Arc<Self>, StartError> {
        if wanted.has_links() {
            // A message is in one entry of a replicated log, and that in one message between nodes.
            settings.max_message_bytes = settings.max_message_bytes.min(replication::MAX_MESSAGE_BYTES);
        }
        // A cluster member has one local shard, so that other nodes need not know its number of cores.
        let memory_shards = match (wanted.has_links(), settings.shards) {
            (true, _) => 1,
            (false, 0) => std::thread::available_parallelism().map_or(1, usize::from),
            (false, shards) => shards,
        };
        let table = ShardTable::new(memory_shards, settings.durable_shards, wanted.has_links());
        table.grow(shards::replica_snapshot::stored_shard_count(&store, settings.durable_shards));
        let peers =
            Arc::new(Peers::new(wanted.clone(), store.node_id(), run, store.snapshots().clone(), admin_requests));
        let groups = Groups::new(Arc::clone(&peers), table, &store);
        groups.limit_log_catch_up(settings.integrity.catch_up_bytes_per_second);
        let (membership, direct_replies) = (Arc::new(Membership::load(groups, &store)?), Arc::default());
        let driver = Arc::new(Driver::new(Arc::clone(&membership), Arc::clone(&direct_replies), store.snapshots()));
        let (store, directory) = (Arc::new(store), Arc::new(settings.empty_directory()));
        let Settings { log_file_bytes, deliver_before_sync, consumer_disconnected_timeout_ms, integrity, .. } =
            settings;
        let of_shards = ShardSettings {
            body_budget_bytes: settings.body_budget(),
            log_file_bytes,
            deliver_before_sync,
            consumer_disconnected_timeout_ms,
            integrity,
        };
        let shards = Arc::new(Shards::new(of_shards, Arc::clone(&store), Arc::clone(&directory), membership));
        let (settings, connections) = (Arc::new(settings), Arc::new(Connections::new(run)));
        let quotas = Quotas::new(Arc::clone(&settings), Arc::clone(&directory), peers, Arc::clone(&connections));
        let node = Arc::new(Self {
            alarms: Arc::new(Alarms::new(
                Arc::clone(&settings),
                Arc::clone(&shards),
                Arc::clone(&driver),
                Arc::clone(&connections),
            )),
            change_allowance: Arc::new(ChangeAllowance::new(Arc::clone(&shards))),
            quotas: Arc::new(quotas),
            settings,
            store,
            directory,
            driver,
            direct_replies,
            exchange_states: Arc::new(ExchangeStateTransfer::new()),
            shards,
            connections,
            counters: Counters::default(),
            closed_to_clients: AtomicBool::new(false),
            listeners_suspended: AtomicBool::new(false),
            started_at: Instant::now(),
            recovered: Mutex::default(),
            overdue_catch_up: Mutex::default(),
        });
        node.restore()?;
        Ok(node)
    }

    /// Reads the stored states, and starts the tasks that own them.
    fn restore(&self) -> Result<(), StartError> {
        let Self { settings, shards, connections, .. } = self;
        let formation = self.membership().formation();
        let accept_damage = self.settings.accept_damage;
        if accept_damage && !formation.is_recovering() {
            let members = cluster::stored_members(self.store.log(), durable::METADATA)?;
            if members.map_or(formation.founders().len(), |members| members.members().len()) > 1 {
                return Err(crate::startup_repair::accept_damage_refusal());
            }
        }
        if let Err(error) = durable::remove_spill_files(&**self.store.fs(), self.store.dir()) {
            tracing::warn!(%error, "cannot delete the spill files of the previous run");
        }
        runtime::abort_on_panic::spawn(shards::run_eviction(Arc::clone(shards.context())));
        runtime::abort_on_panic::spawn(Arc::clone(shards.context()).release_deleted_records());
        let state = restore_replicated(shards)?;
        let mut metadata = ReplicatedMetadata::new(
            Arc::clone(settings),
            Arc::clone(shards),
            Arc::clone(connections),
            Arc::clone(self.driver.time()),
            Arc::clone(&self.exchange_states),
            Arc::clone(&self.change_allowance),
            state,
        );
        let declared_streams = if accept_damage {
            metadata.pass_over_damage(self.membership().formation().is_recovering())?;
            metadata.declared_streams()?
        } else {
            Vec::new()
        };
        self.directory.set_metadata_applied(metadata.applied().0);
        let mut lost = Vec::new();
        let start = |group, applied| cluster::GroupStart {
            group,
            applied,
            bootstrap: None,
            accept_damage,
            force_sole_voter: false,
        };
        let mut groups = vec![start(durable::METADATA, metadata.applied())];
        let replicas = shards::replica_snapshot::restore_all(
            &self.store,
            settings.durable_shards,
            shards.table().shard_count(),
            self.peers().me(),
            &declared_streams,
            self.membership().formation().is_recovering(),
        )?;
        // Before replicas run, which write files of the same names.
        let streams = self.store.streams();
        match accept_damage {
            true => streams.keep_others().map_err(StorageError::io("read", self.store.dir()))?,
            false => streams.forget_others(),
        }
        for (durable_shard, restored) in shards.table().shard_ids().zip(replicas) {
            if let Some(restored) = &restored {
                lost.extend(restored.lost.iter().map(|(&queue, &messages)| (queue, messages)));
                groups.push(start(durable::shard_group(durable_shard), storage::Index(restored.applied)));
            }
            start_replica(shards, durable_shard, restored);
        }
        *self.recovered.lock() = Recovered { groups, lost };
        // No node else has what is lost.
        self.store.log().remember_accepted()?;
        self.store.log().accounting_complete();
        abort_on_panic::spawn(metadata.run());
        start_memory_shards(shards);
        abort_on_panic::spawn(
            DeadLetterPublisher::new(Arc::clone(shards), connections.new_id(), Arc::clone(&self.counters.dead_letters))
                .run(),
        );
        abort_on_panic::spawn(LogKeeper::new(Arc::clone(shards)).run());
        abort_on_panic::spawn(keep_streams(Arc::clone(shards.context())));
        shards::start_integrity_tasks(shards);
        abort_on_panic::spawn(Arc::clone(&self.driver).run_timer());
        Ok(())
    }

    /// Waits until clients can be served: at once on a node that is alone; in a cluster when a majority of the nodes is there, and this one
    /// knows all that was declared.
    ///
    /// # Errors
    /// This node cannot take part.
    pub async fn ready(self: &Arc<Self>) -> Result<(), StartError> {
        let groups = self.groups();
        let Recovered { groups: starts, lost } = std::mem::take(&mut *self.recovered.lock());
        self.membership().join(starts).await.map_err(|error| StartError::from(error).of_replica())?;
        groups.set_starting(true);
        abort_on_panic::spawn(manage_shards(Arc::clone(&self.shards)));
        abort_on_panic::spawn(announce_shards(Arc::clone(&self.shards)));
        if self.peers().has_links() {
            let (shards, connections) = (Arc::clone(&self.shards), Arc::clone(&self.connections));
            abort_on_panic::spawn(monitor_outages(shards, connections, Arc::clone(&self.settings)));
            abort_on_panic::spawn(shards::watch_replica_lag(Arc::clone(self.shards.context())));
        }
        while let Err(error) = self.wait_for_metadata().await {
            match groups.slow_disks() {
                slow if slow.is_empty() => {
                    tracing::warn!(%error, "still waiting for a majority of the metadata voters")
                }
                slow => {
                    tracing::warn!(%error, nodes = slow.join(", "), "still waiting for nodes with slow disks")
                }
            }
        }
        self.time().wait_for_time().await;
        if groups.wait_for_replay().await {
            // What lived in the memory of the run before is on its way out: nobody is to find it.
            while self.wait_for_metadata().await.is_err() {}
        }
        lost.into_iter().for_each(|(queue, messages)| self.directory.report_lost(queue, messages));
        self.exchange_states.fetch(self.peers()).await;
        if self.membership().formation().is_recovering() {
            for shard in self.shards.table().shard_ids().collect::<Vec<_>>() {
                shards::save_partial_copy(&self.shards, shard).await;
            }
            shards::save_messages_at_risk(&self.shards, self.settings.accept_damage).await;
        }
        self.shards.metadata_known();
        groups.set_starting(false);
        if self.membership().formation().is_recovering() {
            self.complete_recovery().await?;
        }
        Ok(())
    }
}

/// The options with which a node opens its write-ahead log.
pub fn log_options(settings: &Settings) -> LogOptions {
    LogOptions {
        file_bytes: settings.log_file_bytes,
        reserve_bytes: settings.log_file_bytes / RESERVE_SHARE,
        min_free_bytes: u64::from(settings.log_file_bytes),
        budget_bytes: settings.log_budget_bytes,
        direct_io: settings.log_direct_io,
        accept_damage: settings.accept_damage,
        // Then the log has to end before whatever is damaged: a replay that passes over an entry would number messages anew.
        verify: if settings.accept_damage { Verify::All } else { Verify::Newest },
        slack_bytes: u64::from(settings.log_file_bytes) * LOG_SLACK_FILES,
        ..LogOptions::default()
    }
}
