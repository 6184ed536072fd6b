//! Faults that change a disk while all nodes are stopped. The nodes then start in the order that is most likely to lose messages.

use super::log_file::LogFile;
use super::{Context, Injection, in_parallel};
use crate::eventually;
use crate::model::history::FaultKind;
use crate::model::member::Member;
use crate::random::Random;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

/// How much later the nodes with intact data start. It is enough for an election, and far below `cluster.full_restart_timeout`.
const LATE_START: Duration = Duration::from_secs(4);

pub(super) fn apply(injection: Injection, members: &mut [Member], context: Context<'_>) {
    let Injection { kind, node, delay, seed, .. } = injection;
    let random = &mut Random::new(seed);
    sleep(delay);
    members[node].endpoint.await_replicas(members.len());
    match (kind, members) {
        (FaultKind::WipedMinority, members) => wipe_minority(members, node, context, random),
        (FaultKind::TornTail, [member]) => {
            context.markers.publish(&member.endpoint);
            member.node.kill();
            LogFile::newest(&member.endpoint).append_torn_write(random);
            member.node.restart();
        }
        (FaultKind::ZeroedTail, [member]) => zero_tail_of_single_node(member, context),
        (_, members) => shorten_log(kind, members, node, context),
    }
}

/// A single node has no other copy, so it must refuse to start until the file is restored.
fn zero_tail_of_single_node(member: &mut Member, context: Context<'_>) {
    let marker = context.markers.publish(&member.endpoint);
    member.stop();
    let log = LogFile::newest(&member.endpoint);
    log.zero_blocks_from(&marker);
    if let Err(refusal) = member.node.restart_as(member.node.setup().clone()) {
        assert!(refusal.reason().contains("is corrupt"), "{refusal:?}");
        log.restore();
        member.node.restart();
    }
}

/// Makes `victim` lose confirmed entries that a minority never received. Together they are a majority, and they start first.
fn shorten_log(kind: FaultKind, members: &mut [Member], victim: usize, context: Context<'_>) {
    let (nodes, endpoint) = (context.endpoints.len(), &context.endpoints[victim]);
    let is_lagging =
        |node: usize| node < nodes && (1..=context.minority()).contains(&((node + nodes - victim) % nodes));
    let (snapshot, recorded_end) = (endpoint.data_dir.with_extension("snapshot"), endpoint.data_dir.join("log/end"));
    if kind == FaultKind::RestoredSnapshot {
        members[victim].node.freeze_while(|| copy_directory(&endpoint.data_dir, &snapshot));
    }
    (0..nodes).filter(|&node| is_lagging(node)).for_each(|node| members[node].node.kill());
    // The first marker waits for the elections, so that the second is among the last writes.
    context.markers.publish(endpoint);
    let earlier_end = fs::read(&recorded_end);
    let marker = context.markers.publish(endpoint);
    in_parallel(members, |node, member| match kind {
        FaultKind::ZeroedTail if !is_lagging(node) => member.stop(),
        _ => member.node.kill(),
    });
    match kind {
        FaultKind::TornTail => {
            LogFile::newest(endpoint).tear_at(&marker);
            // A running node does not sync this file, so a power failure can undo its last update.
            earlier_end.into_iter().for_each(|bytes| fs::write(&recorded_end, bytes).expect("the file is writable"));
        }
        FaultKind::ZeroedTail => LogFile::newest(endpoint).zero_blocks_from(&marker),
        _ => {
            members[victim].wipe();
            fs::rename(&snapshot, &endpoint.data_dir).expect("the snapshot is restored");
        }
    }
    in_parallel(members, |node, member| {
        if node != victim && !is_lagging(node) {
            sleep(LATE_START);
        }
        member.node.restart();
    });
    endpoint.await_replicas(context.members);
}

fn copy_directory(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").args([from, to]).status().expect("cp runs");
    assert!(status.success(), "cannot copy {}", from.display());
}

/// Starts a minority first, with empty disks. A node with a list of peers must wait for the others. A node without one creates a
/// provisional cluster, and must hand over the messages that it has confirmed.
fn wipe_minority(members: &mut [Member], first: usize, context: Context<'_>, random: &mut Random) {
    let nodes = context.endpoints.len();
    let (wiped, is_listed) = (1 + random.below(context.minority() as u64) as usize, random.percent(40));
    let is_wiped = |node: usize| node < nodes && (node + nodes - first) % nodes < wiped;
    context.markers.publish(&context.endpoints[first]);
    in_parallel(members, |node, member| if is_wiped(node) { member.wipe() } else { member.node.kill() });
    let setups: Vec<_> = members.iter().map(|member| member.node.setup().clone()).collect();
    let is_provisional = |node: usize| is_wiped(node) && !is_listed;
    for (_, member) in members.iter_mut().enumerate().filter(|&(node, _)| is_provisional(node)) {
        let (setup, endpoint) = member.unlisted_setup();
        member.node.restart_as(setup).expect("the node creates a provisional cluster");
        context.markers.publish(&endpoint);
    }
    in_parallel(members, |node, member| {
        if is_provisional(node) {
            return;
        }
        if is_listed && !is_wiped(node) {
            sleep(LATE_START);
        }
        member.node.restart();
    });
    for (node, member) in members.iter_mut().enumerate().filter(|&(node, _)| is_provisional(node)) {
        eventually("the provisional cluster hands over its messages", || {
            assert!(!member.node.has_exited(), "the node of the provisional cluster exited");
            member.node.log().contains("handed over the definitions and messages")
        });
        member.stop();
        member.node.restart_as(setups[node].clone()).expect("the node starts with its list of peers");
    }
    context.endpoints[first].await_replicas(context.members);
}
