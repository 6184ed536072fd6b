//! Replicates the state of deduplication and recent-history exchanges.
//!
//! Each node has the whole state in memory, so a publish never waits for another node. Updates are broadcast and can be lost,
//! so a node requests the whole state at startup and on each new link. The state survives as long as one node runs.

use std::time::Duration;

use cluster::MemberId;
use inboxes::ExchangeStateSync;
use replication::{NodeMessage, Peers};
use shards::Shards;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// How long a starting node waits for the state. Millions of keys take less.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Transfers of the whole state.
#[derive(Debug)]
pub(crate) struct ExchangeStateTransfer {
    /// One permit for each complete response.
    responses: Semaphore,
}

impl ExchangeStateTransfer {
    pub(crate) fn new() -> Self {
        Self { responses: Semaphore::new(0) }
    }

    /// Requests the state from all connected nodes, and waits for their responses.
    pub(crate) async fn fetch(&self, peers: &Peers) {
        let others = peers.connected_without_standbys();
        others
            .iter()
            .for_each(|&member| peers.send(member, &NodeMessage::ExchangeStateSync(ExchangeStateSync::Request)));
        let count = u32::try_from(others.len()).expect("the node count is small");
        if timeout(FETCH_TIMEOUT, self.responses.acquire_many(count)).await.is_err() {
            tracing::warn!("timed out fetching deduplication and recent-history exchange state from other nodes");
        }
    }

    /// Handles a message from another node. This node must know the exchanges.
    pub(crate) fn receive(&self, from: MemberId, message: ExchangeStateSync, shards: &Shards) {
        let respond = |message| shards.peers().send(from, &NodeMessage::ExchangeStateSync(message));
        match message {
            ExchangeStateSync::Request => {
                for vhost in shards.directory().vhosts() {
                    for state in vhost.read().exchange_states() {
                        respond(ExchangeStateSync::State { vhost: vhost.name().into(), state });
                    }
                }
                respond(ExchangeStateSync::Done);
            }
            ExchangeStateSync::State { vhost, state } => {
                if let Some(vhost) = shards.directory().vhost(&vhost) {
                    vhost.read().learn(&state, |bytes| shards.memory().hold(bytes));
                }
            }
            ExchangeStateSync::Done => self.responses.add_permits(1),
        }
    }
}
