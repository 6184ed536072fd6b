//! The tasks that find and repair corruption, and that supply data to other replicas.

mod repair;
pub(crate) mod scrubber;
mod server;
mod stream_repair;

use std::sync::Arc;
use std::time::Duration;

use cluster::MemberId;
use cluster::placement::ShardRecord;
use durable::rejoin::PendingRepair;
use inboxes::MetadataInput;
use metadata::{Change, ClusterOp};
use runtime::abort_on_panic;

use crate::context::blocking;
use crate::context::integrity_state::{Corruption, Subject};
use crate::discarded::RETRY_INTERVAL;
use crate::shards::Shards;

/// How often a node checks whether the repair that preceded its start is complete.
const STARTUP_REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Starts the scrubber, the repair tasks and the server for other replicas. They run for as long as the node does.
pub fn start_integrity_tasks(shards: &Arc<Shards>) {
    let pending = PendingRepair::load(&**shards.store().fs(), shards.store().dir());
    abort_on_panic::spawn(scrubber::run(Arc::clone(shards)));
    abort_on_panic::spawn(repair::run(Arc::clone(shards)));
    if shards.peers().has_links() {
        abort_on_panic::spawn(stream_repair::repair_streams(Arc::clone(shards)));
        abort_on_panic::spawn(server::serve(Arc::clone(shards), pending.is_some()));
    }
    for (path, offset) in shards.store().streams().take_lost_starts() {
        let detail = format!("the oldest files of a stream are missing, from offset {offset} on");
        shards.integrity().found(Subject::Other(path.clone()), path, &detail);
    }
    if let Some(pending) = pending {
        shards.integrity().found(Subject::Startup, pending.file.clone(), &pending.detail);
        abort_on_panic::spawn(finish_startup_repair(Arc::clone(shards), pending));
    }
}

/// Reports the repair when this node has its role in every Raft group. It gets a role only with the group's data.
async fn finish_startup_repair(shards: Arc<Shards>, pending: PendingRepair) {
    let (membership, me) = (shards.membership(), shards.peers().me());
    let former = pending.former_node(&**shards.store().fs(), shards.store().dir()).map(MemberId::of);
    if let Some(former) = former {
        shards.former_replicas().set_member(former);
        remove_former_member(&shards, former).await;
    }
    // The planner assigns shards to this node one by one, so it has all its roles before the first move too.
    let is_replaced = || {
        let map = membership.shard_map();
        let lists_former = |record: &ShardRecord| former.is_some_and(|former| record.replicas.contains(&former));
        !map.voters(durable::METADATA).is_empty() && !map.rules().shards.values().any(lists_former)
    };
    let is_complete =
        || is_replaced() && membership.nodes().iter().any(|node| node.member == me && node.has_assigned_roles);
    // The restoration of an identity file leaves no quarantine, and the operator can have deleted it.
    let mut may_prune_log = former.is_some();
    loop {
        let is_done = shards.groups().view(durable::METADATA).is_some() && is_complete();
        if may_prune_log && has_replaced_shard(&shards).await {
            let (store, repair) = (Arc::clone(shards.store()), pending.clone());
            if let Err(error) = blocking(move || repair.mark_replaced_shard(&**store.fs(), store.dir())).await {
                tracing::warn!(%error, "cannot record that the quarantine has a replica of a recovered shard; retrying");
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            may_prune_log = false;
        }
        if is_done {
            break;
        }
        tokio::time::sleep(STARTUP_REPAIR_POLL_INTERVAL).await;
    }
    let dir = shards.store().dir().to_owned();
    if let Err(error) = blocking(move || pending.finish(&dir)).await {
        tracing::warn!(%error, "cannot delete quarantined write-ahead log files; the next start tries again");
    }
    shards.integrity().resolved(&Subject::Startup);
}

/// Whether `recover_shard` has replaced a shard that this node stored before its repair.
async fn has_replaced_shard(shards: &Shards) -> bool {
    for shard in shards.table().shard_ids().collect::<Vec<_>>() {
        if shards.former_replicas().is_replaced(shards, shard).await {
            return true;
        }
    }
    false
}

/// Removes the member that this node was before its repair. The metadata leader does that by itself only if the name is the same.
async fn remove_former_member(shards: &Shards, former: MemberId) {
    let is_member = |member| shards.peers().members().contains(&member);
    while !is_member(shards.peers().me()) {
        tokio::time::sleep(STARTUP_REPAIR_POLL_INTERVAL).await;
    }
    if is_member(former) {
        let change = Change { vhost: "".into(), op: ClusterOp::RemoveNode { member: former.raw() }.into() };
        shards.groups().metadata().send(MetadataInput::Change { change, reply_to: None });
    }
    // The record of the repair must outlast the member, so that a restart repeats the request.
    while is_member(former) {
        tokio::time::sleep(STARTUP_REPAIR_POLL_INTERVAL).await;
    }
}

/// Whether this node can repair a subject. Messages and stream chunks need another replica.
fn can_repair(shards: &Shards, subject: &Subject) -> bool {
    !matches!(subject, Subject::Messages(_) | Subject::Stream { .. }) || !shards.peers().is_single_node()
}

/// Removes the findings of bad blocks that this node cannot repair and that are readable again. Blocks.
fn forget_transient_read_errors(shards: &Shards) {
    let open = shards.integrity().open_findings();
    for (subject, Corruption { file, bad_block, .. }) in open {
        let read = |offset| shards.store().fs().open(&file)?.read_at(&mut [0], offset);
        if !can_repair(shards, &subject) && bad_block.is_some_and(|offset| read(offset).is_ok()) {
            tracing::warn!(file = %file.display(), "a read error was transient; the file is readable again");
            shards.integrity().forget(&subject);
        }
    }
}
