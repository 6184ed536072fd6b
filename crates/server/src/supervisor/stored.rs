//! What a stopped node knows about its data. `reset`, `force_reset` and `join_cluster` decide from it what they may delete.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::DirEntry;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use broker::Broker;

use super::{Supervisor, spawn_with_runtime};
use crate::config::Config;
use crate::node_settings;

/// How long a command waits for a node to apply its log. A node that needs other nodes for that can wait forever.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// A summary of a stopped broker's data. The default means that nothing is known.
#[derive(Debug, Default)]
pub(super) struct Stored {
    /// The other nodes of its cluster.
    pub(super) others: Vec<String>,
    /// That cluster has removed this node, but a shard can still need it.
    pub(super) is_removed: bool,
    /// Its cluster results from `warrenmq recover`.
    pub(super) is_recovered: bool,
    pub(super) durable_queues: usize,
    /// Whether it may have delayed messages or retained MQTT messages, which need no durable queue.
    pub(super) has_messages: bool,
    /// Whether the broker had applied its metadata log. Otherwise the data can have more nodes and queues.
    pub(super) is_complete: bool,
    /// The data that this summary describes.
    pub(super) data: DataId,
}

/// Identifies the contents of a data directory. An operator can replace them while the process runs, for example to undo a reset.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum DataId {
    Unused,
    /// The name, size and modification time of each file of the write-ahead log.
    Log(BTreeSet<(OsString, u64, SystemTime)>),
    #[default]
    Unknown,
}

impl DataId {
    pub(super) fn of(dir: &Path) -> Self {
        if broker::is_unused(dir) {
            return Self::Unused;
        }
        let describe = |entry: io::Result<DirEntry>| {
            let entry = entry.ok()?;
            let metadata = entry.metadata().ok()?;
            Some((entry.file_name(), metadata.len(), metadata.modified().ok()?))
        };
        Self::Log(std::fs::read_dir(dir.join("log")).into_iter().flatten().filter_map(describe).collect())
    }
}

impl Stored {
    pub(super) const EMPTY: Self = Self {
        others: Vec::new(),
        is_removed: false,
        is_recovered: false,
        durable_queues: 0,
        has_messages: false,
        is_complete: true,
        data: DataId::Unused,
    };

    /// Forgets everything if the directory no longer has the data that this summary describes. The summary of a cluster member stays,
    /// because it permits no deletion.
    pub(super) fn validate(&mut self, dir: &Path) {
        let data = DataId::of(dir);
        if data != self.data && (self.others.is_empty() || data == DataId::Unused) {
            *self = Self::default();
        }
        self.data = data;
    }

    pub(super) async fn by(broker: &Arc<Broker>) -> Self {
        let mut stored = Self::without_counts(broker);
        // Otherwise the count changes no decision.
        if stored.others.is_empty() && stored.durable_queues == 0 {
            let mut admin = broker.admin();
            stored.has_messages = admin.may_have_delayed_or_retained().await;
        }
        stored
    }

    /// A summary that asks no queue, and assumes that messages exist.
    pub(super) fn without_counts(broker: &Arc<Broker>) -> Self {
        let (node, admin) = (broker.node(), broker.admin());
        // This is read first, because the broker is still running. A node with peers has no log until their cluster has formed.
        let is_complete = node.directory().knows_metadata() || node.membership().formation().is_forming();
        Self {
            others: admin.other_members(),
            is_removed: node.membership().is_removed(),
            is_recovered: node.membership().is_recovered_cluster(),
            durable_queues: admin.durable_queue_count(),
            has_messages: true,
            is_complete,
            data: DataId::Unknown,
        }
    }

    /// Runs a broker without clients or shovels until it has applied its log.
    async fn load(config: &Config) -> anyhow::Result<Self> {
        let broker = Broker::start(node_settings::settings(config)?)?;
        let ready = tokio::time::timeout(LOAD_TIMEOUT, broker.node().ready()).await;
        let stored = Self::by(&broker).await;
        broker.node().close().await;
        if !stored.is_complete {
            ready.context("the node did not become ready")??;
        }
        Ok(stored)
    }
}

impl Supervisor {
    /// Reads the data of a stopped node whose broker ended too early to tell whether it has peers or queues.
    ///
    /// # Errors
    /// The data cannot be loaded.
    pub(super) async fn complete_summary(&self, stored: &mut Stored) -> anyhow::Result<()> {
        if stored.is_complete || !stored.others.is_empty() {
            return Ok(());
        }
        anyhow::ensure!(!self.has_pending_recovery()?, "this node has a pending recovery; run start_app first");
        self.close_cli_listener().await;
        let config = self.effective_config();
        let loaded = spawn_with_runtime(move |runtime| runtime.block_on(Stored::load(&config)));
        let loaded = loaded.await.context("the broker panicked")?;
        *stored = loaded.context("this node cannot check what its data contains, so nothing was changed")?;
        stored.data = DataId::of(&self.config.data_dir);
        Ok(())
    }
}
