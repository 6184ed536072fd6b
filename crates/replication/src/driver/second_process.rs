//! Keeps a copy of a data directory from taking the place of its running original.
//!
//! A new link normally replaces the old one of the same member, which may have failed unnoticed. A link from another process must wait
//! until the old one has ended, because the two processes would share one vote.

use std::time::Duration;

use cluster::MemberId;
use cluster::link::{Established, Inbox, Role};
use cluster::wire::PeerMessage;
use tokio::io::AsyncReadExt as _;
use tokio::time::{sleep, timeout};

use super::{Driver, STATUS_INTERVAL};
use crate::transport::{HANDSHAKE_TIMEOUT, Reader};
use crate::wire::NodeMessage;

/// How often a waiting link checks whether the old one has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The most input that is searched for a status. A node sends its status as soon as it has a link.
const MAX_SEARCHED_BYTES: usize = 1 << 20;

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
            Role::Listener => match timeout(HANDSHAKE_TIMEOUT, read_incarnation(reader, peer, self.peers.me())).await {
                Ok(Ok(incarnation)) => incarnation,
                _ => return false,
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

/// The incarnation in the peer's first status. The input stays in `peer.rest`.
async fn read_incarnation(reader: &mut Reader, peer: &mut Established, me: MemberId) -> std::io::Result<Option<u64>> {
    let (mut inbox, mut input, mut buffer) = (Inbox::default(), peer.rest.to_vec(), vec![0; 4096]);
    inbox.input(&input);
    let incarnation = loop {
        match inbox.next_message().map_err(std::io::Error::other)? {
            Some((_, bytes)) => {
                if let Ok(PeerMessage::User(body)) = cluster::wire::decode(&bytes, MemberId::of(peer.node), me)
                    && let Ok(NodeMessage::NodeStatus { run, .. }) = NodeMessage::decode(&body)
                {
                    break Some(run);
                }
            }
            None if input.len() > MAX_SEARCHED_BYTES => break None,
            None => {
                let count = reader.read(&mut buffer).await?;
                if count == 0 {
                    return Err(std::io::ErrorKind::UnexpectedEof.into());
                }
                inbox.input(&buffer[..count]);
                input.extend_from_slice(&buffer[..count]);
            }
        }
    };
    peer.rest = input.into();
    Ok(incarnation)
}
