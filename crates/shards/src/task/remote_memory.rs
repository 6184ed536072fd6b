//! Runs the task for the in-memory shard of another node. That node is the fixed leader, and this node has no replica.

use std::sync::Arc;
use std::time::Duration;

use inboxes::{ShardInput, ShardSlot};
use tokio::time::Instant;

use super::ShardTask;
use crate::clients::Clients;
use crate::context::ShardContext;
use crate::publish_name::fails_with_lost_queue;

/// How long requests wait for an owner node that the cluster can reach but this node cannot. A dead node loses its queues sooner.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(12);

/// Runs for as long as the node does.
pub(crate) async fn run(context: Arc<ShardContext>, slot: ShardSlot) {
    let (mut task, mut inputs) = (ShardTask::new(Arc::clone(&context), slot), Vec::new());
    let next_deadline = || Instant::now() + context.peers().timeouts().scale(UNREACHABLE_TIMEOUT);
    // When waiting requests fail. `None` while the owner is connected, because it answers even for its earlier incarnations.
    let mut deadline = Some(next_deadline());
    loop {
        let receive = std::future::poll_fn(|cx| context.mailbox(slot).poll_take(cx, &mut inputs));
        match deadline.filter(|_| task.clients.forwarder.is_in_use()) {
            Some(deadline) => _ = tokio::time::timeout_at(deadline, receive).await,
            None => receive.await,
        }
        for input in inputs.drain(..) {
            match input {
                ShardInput::Link { member, .. } if context.table().remote_slot(member) != slot => {}
                ShardInput::Link { is_up: false, .. } => _ = deadline.get_or_insert_with(next_deadline),
                ShardInput::Link { member, is_up: true } => {
                    deadline = None;
                    task.connect(member);
                }
                input => task.receive(input),
            }
        }
        let Clients { forwarder, connections, .. } = &mut task.clients;
        if let Some(deadline) = deadline.as_mut().filter(|_| forwarder.is_in_use()) {
            let vhosts = context.directory().vhosts();
            if !vhosts.iter().any(|vhost| vhost.read().all_queues().any(|record| context.slot(record) == slot)) {
                forwarder.fail_all(fails_with_lost_queue, connections);
            } else if *deadline <= Instant::now() {
                tracing::warn!(
                    "a node with transient queues is unreachable from this node; failing the requests that wait for it"
                );
                *deadline = next_deadline();
                forwarder.fail_all(|publish| publish != 0, connections);
            }
        }
        task.end_turn();
        tokio::task::yield_now().await;
    }
}
