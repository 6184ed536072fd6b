//! What is on this node alone, for monitoring that asks every node for its own.

use std::collections::BTreeSet;
use std::sync::Arc;

use cluster::GroupCounts;
use durable::{METADATA, shard_group};
use metadata::{FORMER_CLUSTER_PREFIX, RESTORE};
use queue::{Figures, QueueId};
use rustc_hash::FxHashMap;
use storage::GroupId;
use topology::QueueKind;

use crate::problems::queues::expects_consumers;
use crate::{Admin, Row};

const CLUSTER_ID_PREFIX: &str = "rabbitmq-cluster-id-";

/// A queue that is decided about on this node, in numbers.
#[derive(Clone, Debug)]
pub struct OwnQueue {
    /// Its virtual host.
    pub vhost: Arc<str>,
    /// Its name.
    pub name: Arc<str>,
    /// Its type.
    pub kind: QueueKind,
    /// It survives a restart.
    pub durable: bool,
    /// It delivers no messages.
    pub is_paused: bool,
    /// The group of replicas that it is in, as [`Admin::own_replicas`] has it, if it is in one.
    pub group: Option<u32>,
    /// Messages, consumers, and what happened so far.
    pub figures: Figures,
    /// Files of a stream; other queues have none of their own.
    pub segments: u64,
    /// A backlog in this queue is abnormal.
    pub expects_consumers: bool,
    /// The time since its oldest message was enqueued, or 0 if it has none.
    pub head_age_ms: u64,
}

/// One of this node's replicas.
#[derive(Clone, Debug)]
pub struct OwnReplica {
    /// Its group: 0 is that of the metadata.
    pub group: u32,
    /// How it stands, by the names of `quorum_status`.
    pub row: Row,
    /// What it has done since the node started.
    pub counts: GroupCounts,
}

impl Admin {
    /// The queues that are decided about on this node. Those whose numbers do not come in time are missing.
    pub async fn own_queues(&self) -> Vec<OwnQueue> {
        let figures: FxHashMap<QueueId, Figures> = self.own_queue_figures(None).await.into_iter().collect();
        let mut queues = Vec::with_capacity(figures.len());
        let now_ms = runtime::clock::now_ms();
        for vhost in self.node.directory().vhosts() {
            let name: Arc<str> = vhost.name().into();
            for record in vhost.read().queues() {
                if let Some(&figures) = figures.get(&record.id) {
                    let (vhost, name) = (Arc::clone(&name), Arc::clone(&record.name));
                    let group = record.location.shard();
                    let group = group.map(|durable_shard| shard_group(durable_shard).0);
                    let segments = self.node.shards().stream_status(record.id).map_or(0, |stream| stream.segments);
                    let (kind, durable) = (record.kind, record.durable);
                    queues.push(OwnQueue {
                        vhost,
                        name,
                        kind,
                        durable,
                        is_paused: record.is_paused,
                        group,
                        figures,
                        segments,
                        expects_consumers: expects_consumers(record),
                        head_age_ms: figures.head_enqueued_at_ms.map_or(0, |ms| now_ms.saturating_sub(ms)),
                    });
                }
            }
        }
        queues
    }

    /// This node in numbers: its process, its machine, and what its clients do.
    #[must_use]
    pub fn own_node(&self) -> Row {
        self.own_figures()
    }

    /// This node's replicas: that of the metadata, and those of the durable shards.
    #[must_use]
    pub fn own_replicas(&self) -> Vec<OwnReplica> {
        let groups = self.node.shards().table().shard_ids().map(shard_group);
        let replica = |group: GroupId| {
            let view = self.node.groups().view(group);
            let counts = view.map(|view| view.counts).unwrap_or_default();
            Some(OwnReplica { group: group.0, row: self.own_replica(group)?, counts })
        };
        std::iter::once(METADATA).chain(groups).filter_map(replica).collect()
    }

    /// The largest difference between this node's clocks and those of the majority, in milliseconds.
    #[must_use]
    pub fn clock_skew_ms(&self) -> u64 {
        let status = self.node.time().clock_status();
        status.skew_ms.max(status.uncertainty_ms).max(status.lead_ms)
    }

    /// The certificate and CA files of listeners and inter-node connections, each with its [`tls::earliest_expiry`].
    #[must_use]
    pub fn certificate_expiries(&self) -> Vec<(String, i64)> {
        let listeners = self.shared.certificates.lock().clone();
        let mut files = BTreeSet::new();
        for settings in listeners.iter().map(|(_, acceptor)| acceptor.settings()) {
            files.insert(&settings.certificate);
            files.extend(&settings.authorities);
        }
        if let Some(tls) = self.node.settings().cluster.as_ref().and_then(|cluster| cluster.tls.as_ref()) {
            files.extend([&tls.server, &tls.client].into_iter().flat_map(|it| [&it.certificate, &it.authority]));
        }
        files.into_iter().map(|file| (file.display().to_string(), tls::earliest_expiry(file))).collect()
    }

    /// The nodes of the cluster to which this one has no link.
    #[must_use]
    pub fn unreachable_nodes(&self) -> usize {
        self.nodes().iter().filter(|node| node["running"] != true).count()
    }

    /// The cluster's ID. A single node has one too, and a recovery changes it.
    #[must_use]
    pub fn cluster_id(&self) -> String {
        format_cluster_id(self.node.membership().formation().cluster_id())
    }

    /// Whether the cluster has this ID, or had it before a recovery. After a recovery by an earlier release, only the survivor knows that.
    pub(crate) fn is_own_cluster_id(&self, id: &str) -> bool {
        let former_ids = self.node.membership().formation().former_ids();
        let record = id.strip_prefix(CLUSTER_ID_PREFIX).map(|digits| format!("{FORMER_CLUSTER_PREFIX}{digits}"));
        let is_recorded =
            record.is_some_and(|name| self.node.directory().parameters().get("", RESTORE, &name).is_some());
        is_recorded || self.cluster_id() == id || former_ids.into_iter().any(|former| format_cluster_id(former) == id)
    }
}

fn format_cluster_id(id: [u8; 16]) -> String {
    format!("{CLUSTER_ID_PREFIX}{}", id.iter().map(|byte| format!("{byte:02x}")).collect::<String>())
}
