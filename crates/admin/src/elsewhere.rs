//! The other nodes of the cluster, asked for what only they know: who is connected to them, and how they are; and to do what an operator wants of
//! one of them ([`Admin::order`]).

use std::fmt::Debug;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use replication::Question;
use serde_json::{Value, json};
use storage::GroupId;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

use crate::administration::Administration;
use crate::{Admin, Row};

/// How long a node may take to answer: longer than it gives its own connections.
const PATIENCE: Duration = Duration::from_secs(8);
/// The same for what a node knows at once: a node that is that late is not reached.
pub(crate) const SHORT_PATIENCE: Duration = Duration::from_millis(700);
/// Questions of other nodes that are answered at a time; more wait. A listing can take as many bytes as an answer may have.
const ANSWERED_AT_ONCE: usize = 4;
/// Orders of operators at other nodes that are carried out at a time: as many as one control socket lets in. Beside the questions above, because an
/// order may ask other nodes itself, which would then wait for each other. Who brings more is refused.
const ORDERS_AT_ONCE: usize = 16;
/// Longest order in bytes: what is between the nodes' clients waits behind it.
const MAX_ORDER_BYTES: usize = 1 << 20;
/// How often it is looked whether the node that carries out an order is still there.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// Carries out what an operator at another node wants of this one. The form of orders and answers is its own affair.
pub trait Orders: Debug + Send + Sync {
    /// Carries out an order, and answers it.
    fn carry_out(self: Arc<Self>, order: Value) -> Pin<Box<dyn Future<Output = Value> + Send>>;
}

/// Why an order has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OrderError {
    /// Nothing was done: the node is not there, as far as this one knows.
    #[error("the node is down or unreachable")]
    NotThere,
    /// Nothing was done: it would hold up the nodes' other business.
    #[error("the command is too long to forward to another node")]
    TooLong,
    /// Nothing was done.
    #[error("the node is still starting, is overloaded, or runs a release that does not accept forwarded commands")]
    NotTaken,
    /// No node knows what was done.
    #[error("the node did not respond; the command may or may not have been executed")]
    NoAnswer,
}

impl Admin {
    /// Has another node carry out an order, which is an object, within a time. `node`: its name in the cluster.
    ///
    /// # Errors
    /// It is not there, or does not answer.
    pub async fn order(&self, node: &str, mut order: Value, patience: Duration) -> Result<Value, OrderError> {
        let cluster = self.node.cluster();
        let found = cluster.nodes().into_iter().find(|other| other.name == node && other.member != cluster.me());
        let member = found.filter(|other| other.is_running).ok_or(OrderError::NotThere)?.member;
        order["about"] = "order".into();
        let order = Bytes::from(order.to_string());
        if order.len() > MAX_ORDER_BYTES {
            return Err(OrderError::TooLong);
        }
        let gone = async {
            while cluster.connected().contains(&member) {
                tokio::time::sleep(LOOK_INTERVAL).await;
            }
        };
        let answer = tokio::select! {
            answer = timeout(patience, cluster.ask(member, order)) => answer.ok().flatten(),
            () = gone => None,
        };
        match answer.and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
            Some(Value::Null) => Err(OrderError::NotTaken),
            Some(answer) => Ok(answer),
            None => Err(OrderError::NoAnswer),
        }
    }

    /// Asks all other nodes, at the same time. Who does not answer, or is not there, is among [`Admin::silent_nodes`] from then on.
    pub(crate) async fn ask_others(&mut self, question: Value) -> Vec<Value> {
        let cluster = Arc::clone(self.node.cluster());
        let is_quick = self.is_in_a_hurry || question["about"] == "group";
        let patience = if is_quick { SHORT_PATIENCE } else { PATIENCE };
        let question: Bytes = question.to_string().into();
        let others = cluster.nodes().into_iter().filter(|node| node.member != cluster.me());
        // Who was waited for once is not waited for again.
        let is_known_silent = |name: &String| self.is_in_a_hurry && self.silent.contains(name);
        let (others, away): (Vec<_>, Vec<_>) = others.partition(|node| node.is_running && !is_known_silent(&node.name));
        self.silent.extend(away.into_iter().map(|node| node.name));
        let asked: Vec<_> = others
            .into_iter()
            .map(|node| {
                let (cluster, question) = (Arc::clone(&cluster), question.clone());
                let answer = async move { timeout(patience, cluster.ask(node.member, question)).await.ok().flatten() };
                (node.name, tokio::spawn(answer))
            })
            .collect();
        let mut answers = Vec::new();
        for (name, answer) in asked {
            let bytes = answer.await.ok().flatten();
            match bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
                Some(answer) => answers.push(answer),
                None => self.silent.push(name),
            }
        }
        answers
    }

    /// The same, where the answers are rows of a listing.
    pub(crate) async fn rows_of_others(&mut self, question: Value) -> Vec<Row> {
        let answers = self.ask_others(question).await;
        let rows = answers.into_iter().filter_map(|answer| match answer {
            Value::Array(rows) => Some(rows),
            _ => None,
        });
        let row = |row| match row {
            Value::Object(row) => Some(row),
            _ => None,
        };
        rows.flatten().filter_map(row).collect()
    }

    /// The nodes that were asked something and did not answer in time: what they have is missing.
    #[must_use]
    pub fn silent_nodes(&self) -> &[String] {
        &self.silent
    }

    async fn answer(&mut self, question: Value) -> Value {
        let text = |name: &str| question[name].as_str();
        let reason = text("reason").unwrap_or_default();
        match text("about") {
            Some("connections") => json!(self.own_connections().await),
            Some("channels") => json!(self.own_channels().await),
            Some("sessions") => json!(self.own_sessions().await),
            Some("consumers") => json!(self.own_consumers(text("vhost").unwrap_or("/")).await.unwrap_or_default()),
            Some("close_connection") => {
                json!(self.close_own_connection(text("connection").unwrap_or_default(), reason))
            }
            Some("close_connections") => json!(self.close_own_connections(text("vhost"), text("user"), reason)),
            Some("group") => {
                let group = question["group"].as_u64().and_then(|group| u32::try_from(group).ok());
                json!(group.and_then(|group| self.own_replica(GroupId(group))).into_iter().collect::<Vec<Row>>())
            }
            Some("progress") => self.own_progress(),
            Some("figures") => json!([self.own_figures()]),
            Some("queue_figures") => self.tell_queue_figures(&question).await,
            Some("published") => self.own_published(&self.own_clients().await),
            Some("trace") => {
                self.trace_own(text("vhost").unwrap_or_default(), question["on"] == true);
                Value::Bool(true)
            }
            Some("message_actions") => json!(self.own_message_actions()),
            Some("stop_message_action") => json!(self.shared.message_actions.stop(text("id").unwrap_or_default())),
            Some("problems") => self.answer_problems().await,
            Some("connection_names") => json!(self.own_connection_names()),
            Some("browse") => self.answer_browse(&question).await,
            Some("federation_links") => json!(self.own_federation_links()),
            Some("restart_federation_link") => self.restart_own_link(text("id").unwrap_or_default()).into(),
            Some("shovels") => json!(self.own_shovels()),
            Some("restart_shovel") => {
                self.restart_own_shovel(text("vhost").unwrap_or_default(), text("name").unwrap_or_default()).into()
            }
            Some("stream_endpoint") => self.shared.streaming.answer_about_stream_endpoint(),
            Some("restart_stream") => self
                .restart_own_stream(text("vhost").unwrap_or_default(), text("stream").unwrap_or_default())
                .is_ok()
                .into(),
            Some("stream_copy") => {
                json!(self.answer_stream_copy(text("vhost").unwrap_or_default(), text("stream").unwrap_or_default()))
            }
            Some("stream_consumers") => self.shared.streaming.answer_about_consumers(&question),
            Some("stream_work") => json!(self.own_stream_work(text("of").unwrap_or_default()).await),
            Some("usage") => self.node.quotas().answer_about_usage(&question),
            // Of a later release.
            _ => Value::Null,
        }
    }
}

/// Answers other nodes. Runs for as long as the node does.
pub async fn answer_others(shared: Arc<Administration>, mut questions: mpsc::Receiver<Question>) {
    let places = Arc::new(Semaphore::new(ANSWERED_AT_ONCE));
    let places_of_orders = Arc::new(Semaphore::new(ORDERS_AT_ONCE));
    while let Some(question) = questions.recv().await {
        let mut place = Some(Arc::clone(&places).acquire_owned().await.expect("the semaphore is never closed"));
        let (shared, places_of_orders) = (Arc::clone(&shared), Arc::clone(&places_of_orders));
        tokio::spawn(async move {
            let asked: Value = serde_json::from_slice(&question.question).unwrap_or_default();
            let answer = if asked["about"] == "order" {
                place = None;
                match (shared.orders(), places_of_orders.try_acquire()) {
                    (Some(orders), Ok(_place)) => orders.carry_out(asked).await,
                    // As a node answers that knows no orders.
                    _ => Value::Null,
                }
            } else {
                Admin::in_a_hurry(&shared).answer(asked).await
            };
            shared.node.cluster().answer(&question, answer.to_string().into()).await;
            drop(place);
        });
    }
}
