//! Requests to the other nodes of the cluster, and the responses to theirs. [`Admin::order`] forwards a CLI command.

use std::fmt::Debug;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use cluster::MemberId;
use replication::PeerRequest;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use storage::GroupId;
use tokio::time::timeout;

use crate::Admin;
use crate::json_rows::{RowWriter, read_rows};
use crate::request::Request;

/// The timeout of a request. It exceeds the time that the other node waits for its connections.
const TIMEOUT: Duration = Duration::from_secs(8);
/// The timeout of a request that needs no waiting on the other node.
pub(crate) const SHORT_TIMEOUT: Duration = Duration::from_millis(700);
/// The maximum size of a forwarded command in bytes. Client traffic between the nodes waits behind it.
const MAX_ORDER_BYTES: usize = 1 << 20;
/// The interval of checks that the node which runs a forwarded command is still connected.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(500);
/// The interval of checks whether the link to a standby has become congested while a request waits.
const CONGESTION_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the CLI commands that other nodes forward. The implementation defines their JSON.
pub trait Orders: Debug + Send + Sync {
    /// Runs a command and returns the response.
    fn carry_out(self: Arc<Self>, order: Value) -> Pin<Box<dyn Future<Output = Value> + Send>>;
}

/// Why a forwarded command has no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OrderError {
    /// The command was not sent, because the node is down.
    #[error("the node is down or unreachable")]
    NotThere,
    /// The command was not sent, because it would delay other inter-node traffic.
    #[error("the command is too long to forward to another node")]
    TooLong,
    /// The node refused the command.
    #[error("the node is still starting, is overloaded, or runs a release that does not accept forwarded commands")]
    NotTaken,
    /// The outcome is unknown.
    #[error("the node did not respond; the command may or may not have been executed")]
    NoAnswer,
}

impl Admin {
    /// Forwards a command, which must be a JSON object, to the node with this name. Dropping the future withdraws the
    /// command (see [`crate::OrderOrigin`]).
    ///
    /// # Errors
    /// The node is down, refuses the command, or does not respond within `limit`.
    pub async fn order(&self, node: &str, mut order: Value, limit: Duration) -> Result<Value, OrderError> {
        let peers = self.node.peers();
        let found =
            self.node.membership().nodes().into_iter().find(|other| other.name == node && other.member != peers.me());
        let member = found.filter(|other| other.is_running).ok_or(OrderError::NotThere)?.member;
        let _awaited = self.shared.awaited_orders.register(peers, &mut order);
        let order = Request::Order(order).encode();
        if order.len() > MAX_ORDER_BYTES {
            return Err(OrderError::TooLong);
        }
        let gone = async {
            while peers.connected().contains(&member) {
                tokio::time::sleep(LIVENESS_INTERVAL).await;
            }
        };
        let answer = tokio::select! {
            answer = timeout(limit, peers.request(member, PeerRequest::Admin(order))) => answer.ok().flatten(),
            () = gone => None,
        };
        match answer.and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
            Some(Value::Null) => Err(OrderError::NotTaken),
            Some(answer) => Ok(answer),
            None => Err(OrderError::NoAnswer),
        }
    }

    /// Sends a request to all other nodes. A node that is down or times out is added to [`Admin::silent_nodes`].
    pub(crate) async fn ask_others(&mut self, request: &Request) -> Vec<Value> {
        self.request_others(request).await.iter().filter_map(|(_, bytes)| serde_json::from_slice(bytes).ok()).collect()
    }

    pub(crate) async fn request_others(&mut self, request: &Request) -> Vec<(MemberId, Vec<u8>)> {
        let is_quick = self.is_in_a_hurry || matches!(request, Request::Group { .. });
        let others = self.node.membership().nodes().into_iter().filter(|node| node.member != self.node.peers().me());
        let others = others.filter(|node| !(node.is_standby && request.is_about_clients()));
        let mut others: Vec<_> = others.map(|node| (node.member, node.name, node.is_running)).collect();
        if !request.lists_members() {
            others.extend(self.running_removed_nodes());
        }
        let has_timed_out = |name: &String| self.is_in_a_hurry && self.silent.contains(name);
        let (others, down): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|(_, name, is_connected)| *is_connected && !has_timed_out(name));
        self.silent.extend(down.into_iter().map(|(_, name, _)| name));
        let others = others.into_iter().map(|(member, name, _)| (member, name)).collect();
        self.request_nodes(others, request, if is_quick { SHORT_TIMEOUT } else { TIMEOUT }).await
    }

    /// The other removed nodes that can still lead queues and have clients, each with its name and whether this node is connected to it.
    pub(crate) fn running_removed_nodes(&self) -> Vec<(MemberId, String, bool)> {
        let (peers, connected) = (self.node.peers(), self.node.peers().connected());
        let mut nodes = peers.leaving();
        nodes.retain(|node| *node != peers.me() && (connected.contains(node) || peers.is_reached_by_peer(*node)));
        let name = |node: MemberId| peers.any_name(node).unwrap_or_else(|| node.to_string());
        nodes.into_iter().map(|node| (node, name(node), connected.contains(&node))).collect()
    }

    /// Sends a request to these nodes concurrently. A node that times out is added to [`Admin::silent_nodes`]. So is a standby
    /// with a congested link: it gets the request, but its response is not awaited.
    pub(crate) async fn ask_nodes(
        &mut self,
        nodes: Vec<(MemberId, String)>,
        request: &Request,
        limit: Duration,
    ) -> Vec<(MemberId, Value)> {
        let responses = self.request_nodes(nodes, request, limit).await.into_iter();
        responses.filter_map(|(member, bytes)| Some((member, serde_json::from_slice(&bytes).ok()?))).collect()
    }

    async fn request_nodes(
        &mut self,
        nodes: Vec<(MemberId, String)>,
        request: &Request,
        limit: Duration,
    ) -> Vec<(MemberId, Vec<u8>)> {
        let (needs_probe, request) = (request.is_long_listing() && limit < TIMEOUT, request.encode());
        let send = |&(member, _): &(MemberId, String)| {
            let (peers, request) = (Arc::clone(self.node.peers()), PeerRequest::Admin(request.clone()));
            tokio::spawn(async move {
                // A long listing can take seconds. The limit then applies to a cheap request, which detects a stalled node.
                let probe = PeerRequest::Admin(Request::Progress.encode());
                let congestion = async {
                    while !peers.is_congested_standby(member) {
                        tokio::time::sleep(CONGESTION_INTERVAL).await;
                    }
                };
                tokio::select! {
                    biased;
                    Err(_) = timeout(limit, peers.request(member, probe)), if needs_probe => None,
                    response = timeout(if needs_probe { TIMEOUT } else { limit }, peers.request(member, request)) => {
                        response.ok().flatten()
                    }
                    () = congestion, if peers.is_standby(member) => None,
                }
            })
        };
        let pending: Vec<_> = nodes.iter().map(send).collect();
        let mut responses = Vec::new();
        for ((member, name), response) in nodes.into_iter().zip(pending) {
            match response.await.ok().flatten() {
                Some(response) => responses.push((member, response)),
                None => self.silent.push(name),
            }
        }
        responses
    }

    /// Visits the rows that the other nodes return for a request.
    pub(crate) async fn each_of_others<T: DeserializeOwned>(&mut self, request: &Request, mut each: impl FnMut(T)) {
        for (_, response) in self.request_others(request).await {
            read_rows(&response, &mut each);
        }
    }

    /// Appends the rows that the other nodes return for a request.
    pub(crate) async fn with_others<T: DeserializeOwned>(&mut self, mut rows: Vec<T>, request: &Request) -> Vec<T> {
        self.each_of_others(request, |row| rows.push(row)).await;
        rows
    }

    /// Whether any other node responds with `true`.
    pub(crate) async fn any_other(&mut self, request: &Request) -> bool {
        self.ask_others(request).await.contains(&Value::Bool(true))
    }

    /// The nodes that did not respond in time. Their data is missing from the results.
    #[must_use]
    pub fn silent_nodes(&self) -> &[String] {
        &self.silent
    }

    pub(crate) async fn respond(&mut self, request: Request) -> Vec<u8> {
        let response = match request {
            Request::Connections(selection) => {
                let mut rows = RowWriter::new();
                self.each_own_connection(&selection, |row| rows.push(&row)).await;
                return rows.finish();
            }
            Request::ConnectionNames => json!(self.own_connection_names()),
            Request::Channels => {
                let mut rows = RowWriter::new();
                self.each_own_channel(|row| rows.push(&row)).await;
                return rows.finish();
            }
            Request::Sessions => json!(self.own_sessions().await),
            Request::Consumers { vhost } => json!(self.own_consumers(&vhost).await.unwrap_or_default()),
            Request::CloseConnection { connection, reason, in_bulk } => {
                self.close_own_connection(&connection, &reason, in_bulk).into()
            }
            Request::CloseConnections { vhost, user, reason } => {
                self.close_own_connections(vhost.as_deref(), user.as_deref(), &reason).into()
            }
            Request::Group { group } => self.own_replica(GroupId(group)).into_iter().collect(),
            Request::Replica(query) => self.own_replica_end(query.shard),
            Request::Progress => self.own_progress(),
            Request::Figures => json!([self.own_figures()]),
            Request::QueueFigures(selection) => return self.tell_queue_figures(selection).await,
            Request::MessageGroups { queue, count } => {
                json!(self.respond_as_leader(queue::QueueId(queue), count).await)
            }
            Request::Published => self.own_published().await,
            Request::Problems => self.answer_problems().await,
            Request::QueueProblems { vhost, queue } => self.own_queue_problems(&vhost, &queue).await.into(),
            Request::Trace { vhost, on } => {
                self.trace_own(&vhost, on);
                true.into()
            }
            Request::Browse(request) => self.answer_browse(request).await,
            Request::MessageActions => self.own_message_actions().into(),
            Request::StopMessageAction { id } => self.shared.message_actions.stop(&id).into(),
            Request::ScanDelayed(request) => self.answer_scan_delayed(&request).await,
            Request::VhostStorage { vhosts } => json!(crate::vhost_storage::own_report(&self.node, &vhosts).await),
            Request::Shovels => self.answer_shovels().await.into(),
            Request::RestartShovel { vhost, name } => self.restart_own_shovel(&vhost, &name).into(),
            Request::FederationLinks => self.own_federation_links().into(),
            Request::RestartFederationLink { id } => self.restart_own_link(&id).into(),
            Request::RestartStream { vhost, stream } => self.restart_own_stream(&vhost, &stream).is_ok().into(),
            Request::StreamCopy { vhost, stream } => self.answer_stream_copy(&vhost, &stream).into(),
            Request::StreamWork { of } => self.own_stream_work(of).await.into(),
            Request::ReadStream { stream, query } => self.answer_stream_query(stream, query).await.unwrap_or_default(),
            // Its response is not JSON, so `answer_others` handles it.
            Request::Backup(_) => Value::Null,
            Request::StreamEndpoint => self.shared.streaming.answer_about_stream_endpoint(),
            Request::StreamConsumers(request) => self.shared.streaming.answer_about_consumers(&request),
            Request::Usage(request) => self.node.quotas().answer_about_usage(&request),
            Request::OrderAwaited { id } => self.shared.awaited_orders.contains(&id).into(),
            Request::Order(order) => match self.shared.orders() {
                Some(orders) => orders.carry_out(order).await,
                None => Value::Null,
            },
        };
        response.to_string().into_bytes()
    }
}
