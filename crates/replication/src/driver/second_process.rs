//! Keeps a copy of a data directory from taking the place of its running original.
//!
//! A new link normally replaces the old one of the same member, which may have failed unnoticed. A link from another process must wait
//! until the old one has ended, because the two processes would share one vote.

use std::time::Duration;

use cluster::MemberId;
use cluster::link::{Established, Role};
use tokio::time::sleep;

use super::peek::peek;
use super::{Driver, STATUS_INTERVAL};
use crate::transport::Reader;
use crate::wire::NodeMessage;

/// How often a waiting link checks whether the old one has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Driver {
    /// Waits until no other process has a link as the peer's member. Returns `false` if the new link must be closed.
    pub(super) async fn await_sole_process(&self, reader: &mut Reader, role: Role, peer: &mut Established) -> bool {
        let member = MemberId::of(peer.node);
        if self.peers.link(member).is_none() {
            return true;
        }
        // Only the listener reads first, because both sides can have an old link.
        let incarnation = match role {
            Role::Connector => None,
            Role::Listener => match peek(reader, peer, self.peers.me(), incarnation_of).await {
                Ok(incarnation) => incarnation,
                Err(_) => return false,
            },
        };
        let other_process = || {
            let linked = self.peers.list().into_iter().find(|linked| linked.member == member && linked.is_up)?;
            let is_other_incarnation = incarnation.is_some_and(|it| ![0, it].contains(&linked.incarnation));
            (linked.name != peer.name || is_other_incarnation).then_some(linked)
        };
        // By then, the link of a failed process has timed out.
        let deadline = self.peers.now() + self.peers.timeouts().silence() + STATUS_INTERVAL;
        while let Some(linked) = other_process() {
            if self.peers.now() >= deadline {
                tracing::error!(
                    node = peer.name,
                    original = linked.name,
                    "refused a node that runs on a copy of the data directory of a connected member; stop it, or give it another cluster secret"
                );
                return false;
            }
            sleep(POLL_INTERVAL).await;
        }
        true
    }
}

fn incarnation_of(message: NodeMessage) -> Option<u64> {
    match message {
        NodeMessage::NodeStatus { run, .. } => Some(run),
        _ => None,
    }
}
