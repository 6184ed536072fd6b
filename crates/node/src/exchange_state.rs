//! What exchanges remember ([`ExchangeStates`]), between nodes.
//!
//! Each node has all of it in its own memory, so that no publish waits for another node. What is new is told to all that there is a link to. A node that
//! starts, or has a new link, asks for everything: what was said meanwhile is lost. So a key that came through one node is known to the others a
//! moment after its message has arrived, and stays known as long as one of them runs.

use std::sync::Arc;
use std::time::Duration;

use cluster::MemberId;
use inboxes::{ExchangeStateSync, NodeMessage};
use metadata::Directory;
use runtime::MessageMemory;
use tokio::time::timeout;
use topology::ExchangeState as ExchangeStates;

use crate::driver::Cluster;

/// How long a node that starts waits for what others remember. Millions of keys take less; who is silent for longer is not there.
const PATIENCE: Duration = Duration::from_secs(3);

impl Cluster {
    /// Tells other nodes, if there are any, what an exchange remembers from now on.
    pub fn send_exchange_state(&self, vhost: &str, state: impl FnOnce() -> ExchangeStates) {
        if !self.connected().is_empty() {
            self.tell_all(&NodeMessage::ExchangeStateSync(ExchangeStateSync::Told {
                vhost: vhost.into(),
                state: state(),
            }));
        }
    }

    /// Asks the other nodes what their exchanges remember, and waits for the answers.
    pub async fn fetch_exchange_states(&self) {
        let others = self.connected();
        others
            .iter()
            .for_each(|&member| self.tell(member, NodeMessage::ExchangeStateSync(ExchangeStateSync::Ask).encode()));
        let answers = u32::try_from(others.len()).expect("the node count is small");
        if timeout(PATIENCE, self.exchange_states_received.acquire_many(answers)).await.is_err() {
            tracing::warn!("timed out fetching deduplication and recent-history exchange state from other nodes");
        }
    }

    /// Another node says something about what exchanges remember. To be called when this node knows the exchanges.
    pub fn receive_exchange_state(
        &self,
        from: MemberId,
        message: ExchangeStateSync,
        directory: &Directory,
        memory: &Arc<MessageMemory>,
    ) {
        match message {
            ExchangeStateSync::Ask => {
                for vhost in directory.vhosts() {
                    for state in vhost.read().exchange_states() {
                        let told = ExchangeStateSync::Told { vhost: vhost.name().into(), state };
                        self.tell(from, NodeMessage::ExchangeStateSync(told).encode());
                    }
                }
                self.tell(from, NodeMessage::ExchangeStateSync(ExchangeStateSync::Done).encode());
            }
            ExchangeStateSync::Told { vhost, state } => {
                if let Some(vhost) = directory.vhost(&vhost) {
                    vhost.read().learn(&state, |bytes| memory.hold(bytes));
                }
            }
            ExchangeStateSync::Done => self.exchange_states_received.add_permits(1),
        }
    }
}
