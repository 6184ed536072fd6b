//! The faults and operations that move replicas between nodes.

use super::Context;
use crate::eventually;
use crate::model::member::{Member, NAMES};
use crate::model::placement;
use std::thread::sleep;
use std::time::Duration;

/// How long a fault waits for a node to lose its replicas. An overlapping fault can wait for that node, so the wait must end.
const MOVES_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs `shrink`, and returns whether its moves ended within the timeout. The command fails if too few other nodes are running.
fn shrink(member: &Member, node: usize, timeout: Duration) -> bool {
    member.endpoint.ctl(&["shrink", NAMES[node], "--timeout", &timeout.as_secs().max(1).to_string()])
}

fn grow(member: &Member, node: usize) {
    eventually("the node accepts replicas again", || member.endpoint.ctl(&["grow", NAMES[node], "all"]));
}

/// A short `duration` reverses the moves before they end.
pub(super) fn shrink_and_grow(member: &Member, node: usize, duration: Duration) {
    shrink(member, node, duration);
    grow(member, node);
}

/// The node returns with replicas that their groups have removed.
pub(super) fn stay_absent(member: &mut Member, node: usize, context: Context<'_>) {
    member.node.kill();
    placement::await_replacement(context.peer_of(node), NAMES[node], MOVES_TIMEOUT);
    member.node.restart();
}

/// Removes a node as the manual describes it, and adds an empty one. The node stays if it cannot be shrunk.
pub(super) fn leave_and_join(member: &mut Member, node: usize, duration: Duration, context: Context<'_>) {
    if !shrink(member, node, MOVES_TIMEOUT) {
        return grow(member, node);
    }
    member.stop();
    eventually("the node is removed", || context.peer_of(node).forget(NAMES[node]));
    sleep(duration);
    member.wipe();
    member.node.restart();
}
