//! A node catches up on a disk that can hold its old data or the new data, but not both.

use super::Context;
use crate::eventually;
use crate::model::member::{Endpoint, Member, list_files};
use crate::model::shim::Knob;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The size of the backlog that is replaced while the node is down.
const BACKLOG_BYTES: usize = 32_000_000;
/// The space beyond the old or the new data, whichever is larger. It covers the log, the workload's new messages and `disk_free_limit`.
const SPARE_BYTES: u64 = 24_000_000;
/// Twice the log's budget. A log with no more files than this has moved a backlog to segments.
const COMPACTED_LOG_FILES: usize = 4;
/// Compaction can take about 20 seconds while a node is down. This leaves room for a loaded machine.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn apply(member: &mut Member, node: usize, context: Context<'_>) {
    let (Context { endpoints, members, markers, .. }, peer) = (context, context.peer_of(node));
    markers.replace_backlog(peer, BACKLOG_BYTES, || {
        peer.await_replicas(members);
        await_compaction(&member.endpoint);
        member.stop();
    });
    // Otherwise the node receives log entries, and applies the purge before it stores the new backlog.
    (0..endpoints.len()).filter(|&other| other != node).for_each(|other| await_compaction(&endpoints[other]));

    // The workload can let the new data grow beyond the old. The smallest copy on another node has the least garbage.
    let old_bytes = data_bytes(&member.endpoint);
    let resize = |member: &Member| {
        let others = (0..endpoints.len()).filter(|&other| other != node).map(|other| data_bytes(&endpoints[other]));
        let disk_bytes = old_bytes.max(others.min().unwrap_or(0)) + SPARE_BYTES;
        member.shim.set(Knob::DiskBytes, disk_bytes.cast_signed());
    };
    resize(member);
    member.node.restart();
    eventually("the node has all data", || {
        resize(member);
        member.endpoint.current_nodes() == members
    });
    // A disk alarm would block this publish.
    markers.publish(peer);
    member.shim.set(Knob::DiskBytes, 0);
}

/// The log is not counted, because most of it is spare files that the node can delete.
fn data_bytes(endpoint: &Endpoint) -> u64 {
    let log = endpoint.data_dir.join("log");
    list_files(&endpoint.data_dir).into_iter().filter(|(path, _)| !path.starts_with(&log)).map(|(_, bytes)| bytes).sum()
}

fn await_compaction(endpoint: &Endpoint) {
    let _no_backups = crate::model::scenarios::backup::TURN.lock();
    let (log, started) = (endpoint.data_dir.join("log"), Instant::now());
    let log_files =
        || list_files(&log).iter().filter(|(path, _)| path.extension().is_some_and(|it| it == "log")).count();
    while log_files() > COMPACTED_LOG_FILES {
        assert!(started.elapsed() < COMPACTION_TIMEOUT, "{} is not compacted", log.display());
        sleep(POLL_INTERVAL);
    }
}
