//! The storage usage of virtual hosts, and the enforcement of `max-storage-bytes`.
//!
//! Each node polls all nodes for the usage of the shards that they lead, and blocks its own publishers. The last report of a shard
//! counts until the next one arrives, so a leader change does not end a block. Virtual hosts without a limit are measured only on
//! request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use inboxes::{Event, Query, ShardInput, ShardSlot};
use metadata::Vhost;
use node::Node;
use queue::QueueId;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::elsewhere::SHORT_TIMEOUT;
use crate::request::Request;
use crate::{Admin, Administration};

/// The pause between two polls. With two request timeouts, it stays below the two seconds in which a limit takes effect.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the shards may take to respond. It is shorter than the timeout of the requesting node.
const SHARD_TIMEOUT: Duration = Duration::from_millis(500);
/// The block ends below this share of the limit, so that it does not start and end with every message.
const RELEASE_PERCENT: u128 = 95;

/// Bytes by virtual host. A missing virtual host uses none.
type Usage = BTreeMap<String, u64>;

/// The virtual hosts to measure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VhostSelection {
    /// All of them.
    All,
    /// Those with a storage limit.
    Limited,
    /// The one with this name.
    Named(String),
}

impl VhostSelection {
    fn resolve(&self, node: &Node) -> Vec<Arc<Vhost>> {
        if let Self::Named(name) = self {
            return Vec::from_iter(node.vhost(name));
        }
        let mut vhosts = node.directory().vhosts();
        vhosts.retain(|vhost| *self == Self::All || vhost.limits().max_storage_bytes.is_some());
        vhosts
    }
}

/// The usage of the queues that one node leads. It omits shards that did not respond.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    /// By durable shard.
    durable: Vec<(u32, Usage)>,
    /// The sum of the node's in-memory shards.
    transient: Option<Usage>,
    /// The virtual hosts that the node blocks.
    blocked: Vec<String>,
}

/// Measures the queues that this node leads.
pub(crate) async fn own_report(node: &Node, selection: &VhostSelection) -> Report {
    let (shards, vhosts) = (node.shards(), selection.resolve(node));
    let led = shards.table().own_slots().filter(|&shard| shards.has_queues_of(shard));
    let mut queues: BTreeMap<ShardSlot, Vec<(QueueId, &str)>> = led.map(|shard| (shard, Vec::new())).collect();
    for vhost in &vhosts {
        for record in vhost.read().all_queues() {
            if let Some(of_shard) = queues.get_mut(&shards.slot(record)) {
                of_shard.push((record.id, vhost.name()));
            }
        }
    }
    let mut pending = Vec::new();
    for (shard, queues) in queues {
        let (respond, response) = oneshot::channel();
        if queues.is_empty() {
            _ = respond.send(Vec::new());
        } else {
            shards
                .mailbox(shard)
                .send(ShardInput::Query(Query::StorageBytes(queues.iter().map(|(id, _)| *id).collect(), respond)));
        }
        pending.push((shard, queues, response));
    }
    let deadline = Instant::now() + SHARD_TIMEOUT;
    let mut report = Report { transient: Some(Usage::new()), ..Report::default() };
    for (shard, queues, response) in pending {
        let sizes = timeout_at(deadline, response).await.ok().and_then(Result::ok);
        let added_to = |usage: Usage| Some(add_queues(node, usage, &queues, sizes.as_deref()?));
        match shards.table().shard_id(shard) {
            Some(durable) => report.durable.extend(added_to(Usage::new()).map(|usage| (durable.0, usage))),
            None => report.transient = report.transient.take().and_then(added_to),
        }
    }
    report.blocked = vhosts.iter().filter(|it| it.is_at_storage_limit()).map(|it| it.name().to_owned()).collect();
    report
}

fn add_queues(node: &Node, mut usage: Usage, queues: &[(QueueId, &str)], sizes: &[u64]) -> Usage {
    for (&(queue, vhost), &size) in queues.iter().zip(sizes) {
        let stream = queue.is_stream().then(|| node.shards().stream_status(queue)).flatten();
        let bytes = stream.map_or(size, |status| status.bytes);
        match usage.get_mut(vhost) {
            Some(total) => *total = total.saturating_add(bytes),
            None if bytes > 0 => _ = usage.insert(vhost.to_owned(), bytes),
            None => {}
        }
    }
    usage
}

/// The last reports of all nodes.
#[derive(Debug, Default)]
struct ClusterUsage {
    /// By durable shard.
    durable: BTreeMap<u32, Usage>,
    /// By member ID.
    transient: BTreeMap<u64, Usage>,
    /// The virtual hosts that any node blocked at the last poll. A node that has missed a peak then decides like the others.
    blocked: BTreeSet<String>,
}

impl ClusterUsage {
    /// Returns whether every shard and every running node except the standbys has a report.
    async fn poll(&mut self, admin: &mut Admin, selection: &VhostSelection) -> bool {
        let node = Arc::clone(&admin.node);
        let me = node.peers().me();
        let others = node.membership().nodes().into_iter().filter(|other| other.is_running && other.member != me);
        let removed = admin.running_removed_nodes().into_iter().filter(|(.., is_connected)| *is_connected);
        let removed = removed.map(|(member, name, _)| (member, name));
        let others: Vec<_> = others.map(|other| (other.member, other.name)).chain(removed).collect();
        // The non-durable queues of a node that is down have no successor, and no consumer could drain them.
        self.transient.retain(|&id, _| id == me.raw() || others.iter().any(|(member, _)| member.raw() == id));
        let required = others.iter().map(|(member, _)| *member).filter(|member| !node.peers().is_standby(*member));
        let required: Vec<_> = required.chain([me]).collect();
        let request = Request::VhostStorage { vhosts: selection.clone() };
        let (own, responses) =
            tokio::join!(own_report(&node, selection), admin.ask_nodes(others, &request, SHORT_TIMEOUT));
        let reports =
            responses.into_iter().filter_map(|(member, it)| Some((member, serde_json::from_value::<Report>(it).ok()?)));
        self.blocked.clear();
        let mut unreported: BTreeSet<u32> = self.durable.keys().copied().collect();
        for (member, report) in reports.chain([(me, own)]) {
            report.durable.iter().for_each(|(shard, _)| _ = unreported.remove(shard));
            self.durable.extend(report.durable);
            self.transient.extend(report.transient.map(|usage| (member.raw(), usage)));
            self.blocked.extend(report.blocked);
        }
        self.forget_deleted_queues(&node, &unreported);
        self.durable.len() == node.shards().table().shard_ids().len()
            && required.iter().all(|member| self.transient.contains_key(&member.raw()))
    }

    /// Drops the last usage of a virtual host in the `unreported` shards that have none of its queues any more. A shard without a
    /// majority sends no report, and would block a new virtual host of the same name.
    fn forget_deleted_queues(&mut self, node: &Node, unreported: &BTreeSet<u32>) {
        let mut shards_of: BTreeMap<String, BTreeSet<u32>> = BTreeMap::new();
        let used_shards = |name: &String| {
            let Some(vhost) = node.vhost(name) else { return BTreeSet::new() };
            let topology = vhost.read();
            topology.all_queues().filter_map(|queue| Some(queue.location.shard()?.0)).collect()
        };
        for (shard, usage) in self.durable.iter_mut().filter(|(shard, _)| unreported.contains(shard)) {
            usage.retain(|name, _| shards_of.entry(name.clone()).or_insert_with_key(used_shards).contains(shard));
        }
    }

    fn bytes(&self, vhost: &str) -> u64 {
        let parts = self.durable.values().chain(self.transient.values());
        parts.filter_map(|usage| usage.get(vhost).copied()).fold(0, u64::saturating_add)
    }
}

/// Blocks and releases the publishers of virtual hosts with a storage limit, until the node stops.
pub async fn enforce_storage_limits(shared: Arc<Administration>) {
    let (node, mut usage) = (&shared.node, ClusterUsage::default());
    loop {
        let mut limited = Vec::new();
        for vhost in node.directory().vhosts() {
            match vhost.limits().max_storage_bytes {
                Some(limit) => limited.push((vhost, limit)),
                None => set_blocked(node, &vhost, false),
            }
        }
        if limited.is_empty() {
            usage = ClusterUsage::default();
        } else {
            usage.poll(&mut Admin::new(&shared), &VhostSelection::Limited).await;
        }
        *shared.storage_usage.lock() =
            limited.iter().map(|(vhost, _)| (vhost.name().to_owned(), usage.bytes(vhost.name()))).collect();
        for (vhost, limit) in limited {
            let percent = if usage.blocked.contains(vhost.name()) { RELEASE_PERCENT } else { 100 };
            set_blocked(node, &vhost, u128::from(usage.bytes(vhost.name())) * 100 >= u128::from(limit) * percent);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn set_blocked(node: &Node, vhost: &Vhost, is_blocked: bool) {
    if vhost.is_at_storage_limit() == is_blocked {
        return;
    }
    vhost.set_at_storage_limit(is_blocked);
    let (limit_bytes, vhost) = (vhost.limits().max_storage_bytes, vhost.name());
    if is_blocked {
        tracing::warn!(vhost, limit_bytes, "vhost storage limit reached; its publishers are blocked");
    } else {
        tracing::info!(vhost, limit_bytes, "vhost storage limit no longer blocks publishers");
    }
    for handle in node.connections().all() {
        if handle.info.get().is_some_and(|info| *info.vhost == *vhost) {
            handle.mailbox.send(Event::Alarm);
        }
    }
}

impl Admin {
    /// The storage usage of virtual hosts in the whole cluster, in bytes. Those whose usage is unknown are omitted.
    pub async fn vhost_storage_bytes(&mut self, selection: &VhostSelection) -> BTreeMap<String, u64> {
        let (mut known, mut unpolled) = (Usage::new(), Vec::new());
        for vhost in selection.resolve(&self.node) {
            match self.shared.storage_usage.lock().get(vhost.name()) {
                Some(&bytes) => _ = known.insert(vhost.name().to_owned(), bytes),
                None => unpolled.push(vhost),
            }
        }
        // A node that has timed out during this request would delay it again.
        let has_timed_out = self
            .node
            .membership()
            .nodes()
            .iter()
            .any(|it| it.is_running && !it.is_standby && self.silent.contains(&it.name));
        let mut usage = ClusterUsage::default();
        if !unpolled.is_empty() && !has_timed_out && usage.poll(self, selection).await {
            known.extend(unpolled.iter().map(|vhost| (vhost.name().to_owned(), usage.bytes(vhost.name()))));
        }
        known
    }

    /// Whether the storage limit of a virtual host blocks its publishers.
    #[must_use]
    pub fn is_at_storage_limit(&self, vhost: &str) -> bool {
        self.node.vhost(vhost).is_some_and(|vhost| vhost.is_at_storage_limit())
    }
}
