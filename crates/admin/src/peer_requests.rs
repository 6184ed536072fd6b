//! Schedules the administrative requests of other nodes, so that neither a slow read nor a slow link delays the other requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster::MemberId;
use replication::{IncomingRequest, MAX_QUEUED_REQUESTS};
use tokio::sync::{Semaphore, mpsc};

use crate::Admin;
use crate::administration::Administration;
use crate::request::Request;

/// The number of requests of each [`Lane`] that are handled concurrently, and whose responses are sent to one node concurrently. Each may
/// build a response of the maximum size.
const MAX_CONCURRENT_REQUESTS: usize = 4;
/// The number of forwarded commands that run concurrently, which is the limit of one control socket. More are refused.
/// The limit is separate because a command can send requests itself, and a shared limit would deadlock.
const MAX_CONCURRENT_ORDERS: usize = 16;
/// The response to a request of a later release, and to one that this node refuses.
const REFUSAL: &[u8] = b"null";

/// A class of requests with its own limits.
#[derive(Clone, Copy)]
enum Lane {
    /// Reads of messages, which can wait for a repair or a disk.
    Reads,
    Others,
}

/// One semaphore for each [`Lane`].
struct Lanes([Semaphore; 2]);

impl Lanes {
    fn new(permits: usize) -> Self {
        Self([(); 2].map(|()| Semaphore::new(permits)))
    }

    fn of(&self, lane: Lane) -> &Semaphore {
        &self.0[lane as usize]
    }
}

/// The limits of this node.
struct Limits {
    running: Lanes,
    orders: Semaphore,
}

/// The limits of one requesting node.
struct NodeLimits {
    /// Further requests are refused.
    admitted: Lanes,
    /// A request keeps this permit until the link has taken its response.
    active: Lanes,
}

/// Responds to the requests of other nodes until the node stops.
pub async fn answer_others(shared: Arc<Administration>, mut requests: mpsc::Receiver<IncomingRequest>) {
    let limits = Arc::new(Limits {
        running: Lanes::new(MAX_CONCURRENT_REQUESTS),
        orders: Semaphore::new(MAX_CONCURRENT_ORDERS),
    });
    let mut by_node: BTreeMap<MemberId, Arc<NodeLimits>> = BTreeMap::new();
    while let Some(incoming) = requests.recv().await {
        by_node.retain(|_, limits| Arc::strong_count(limits) > 1);
        let of_node = by_node.entry(incoming.from).or_insert_with(|| {
            Arc::new(NodeLimits {
                admitted: Lanes::new(MAX_QUEUED_REQUESTS),
                active: Lanes::new(MAX_CONCURRENT_REQUESTS),
            })
        });
        let (shared, limits, of_node) = (Arc::clone(&shared), Arc::clone(&limits), Arc::clone(of_node));
        tokio::spawn(async move {
            if serve(&shared, &incoming, &limits, &of_node).await.is_none() {
                shared.node.peers().respond(&incoming, REFUSAL.into()).await;
            }
        });
    }
}

/// Returns `None` if the request is refused.
async fn serve(
    shared: &Arc<Administration>,
    incoming: &IncomingRequest,
    limits: &Limits,
    of_node: &NodeLimits,
) -> Option<()> {
    let (peers, request) = (shared.node.peers(), serde_json::from_slice(incoming.request.body()).ok()?);
    let lane = match request {
        // A step can wait for a read barrier. Each coordinating node has at most two requests in flight.
        Request::Backup(request) => {
            peers.respond(incoming, Admin::new(shared).answer_backup(request).await).await;
            return Some(());
        }
        Request::Order(_) => {
            let _running = limits.orders.try_acquire().ok()?;
            peers.respond(incoming, Admin::in_a_hurry(shared).respond(request).await.into()).await;
            return Some(());
        }
        Request::ReadStream { .. } | Request::Browse(_) | Request::ScanDelayed(_) => Lane::Reads,
        _ => Lane::Others,
    };
    let _admitted = of_node.admitted.of(lane).try_acquire().ok()?;
    // An unavailable stream must not occupy the permits below.
    if let Request::ReadStream { stream, query } = &request
        && !Admin::in_a_hurry(shared).prepare_stream_query(*stream, query).await
    {
        return None;
    }
    let _active = of_node.active.of(lane).acquire().await.ok()?;
    let running = limits.running.of(lane).acquire().await.ok()?;
    let response = Admin::in_a_hurry(shared).respond(request).await;
    drop(running);
    peers.respond(incoming, response.into()).await;
    Some(())
}
