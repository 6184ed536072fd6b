//! What operators do with messages that lie in queues: move, copy or delete them, or send dead letters back to where they came from.
//!
//! An action is a task of the node that was asked. It walks through the queue as somebody who browses it, whichever node leads that, and has the messages of each
//! page moved ([`mover`]): taken, so that no consumer gets them; published, until they are where a publisher would have its confirm; and only then let go of. A
//! crash in between leaves them in the old queue, perhaps in both, and never in none. What came after the action had begun is left alone.

pub(crate) mod delayed;
mod mover;
mod origin;
mod run;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use node::audit::{Actor, Record};
use parking_lot::Mutex;
use queue::QueueId;
use runtime::clock;
use serde_json::{Map, Value, json};
use tokio::sync::watch;
use topology::auth::User;

use crate::Row;
use crate::administration::Administration;
use crate::delayed::DelayedFilter;
use crate::message_filter::MessageFilter;

/// Actions that run on a node at a time: each has some pages of messages in memory. Who wants more is told to wait.
pub(crate) const RUNNING_AT_ONCE: usize = 4;
/// Actions that are remembered when they are over.
const REMEMBERED: usize = 100;
/// Messages that are named with why they were not moved. More are counted.
const NAMED_FAILURES: usize = 100;
/// Messages that a trial shows.
const EXAMPLES: usize = 10;
/// Once an action is to stop, it waits so long for news of what it is just moving.
const LAST_PATIENCE: Duration = Duration::from_secs(5);

/// What becomes of messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Deed {
    /// They are published to an exchange, and leave their queue. Without a routing key they keep their own.
    Move(String, Option<String>),
    /// They are published to an exchange, and stay.
    Copy(String, Option<String>),
    /// They leave their queue, and are not dead-lettered.
    Delete,
    /// Dead letters go back to the queue in which they died first.
    Return,
    /// Delayed messages become due after this many milliseconds.
    Reschedule(u64),
}

impl Deed {
    fn name(&self) -> &'static str {
        match self {
            Self::Move(..) => "move",
            Self::Copy(..) => "copy",
            Self::Delete => "delete",
            Self::Return => "return",
            Self::Reschedule(_) => "reschedule",
        }
    }
}

/// Which messages are meant.
#[derive(Clone, Debug)]
pub enum Chosen {
    /// Those with these sequences.
    Sequences(Vec<u64>),
    /// All that are ready and meet these conditions.
    Filter(Box<MessageFilter>),
    /// The messages of a delayed exchange that meet these conditions.
    Delayed(Box<DelayedFilter>),
}

/// An action that somebody wants.
#[derive(Clone, Debug)]
pub struct NewAction {
    /// The virtual host.
    pub vhost: String,
    /// The queue that has the messages, or the exchange with [`Chosen::Delayed`].
    pub queue: String,
    /// What is to be done.
    pub deed: Deed,
    /// With which messages.
    pub chosen: Chosen,
    /// The action fails if this differs from the queue's [generation](crate::Page::generation).
    pub generation: Option<String>,
    /// Nothing is done: it only says what would be.
    pub is_trial: bool,
    /// In whose name messages are published; an operator at the node needs none.
    pub user: Option<Arc<User>>,
}

impl NewAction {
    /// Fails if the messages were selected in another generation of the queue.
    pub(crate) fn check_generation(&self, current: &str) -> Result<(), String> {
        if self.generation.as_deref().is_none_or(|selected| selected == current) {
            return Ok(());
        }
        let queue = &self.queue;
        Err(format!(
            "queue '{queue}' was declared again or recovered after the messages were selected; browse it again"
        ))
    }

    /// The names of the queue and of the exchange that has the messages. Exactly one is set.
    fn source(&self) -> (Option<&str>, Option<&str>) {
        let name = Some(self.queue.as_str());
        if matches!(self.chosen, Chosen::Delayed(_)) { (None, name) } else { (name, None) }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Running,
    Done,
    Stopped,
}

/// How far an action is.
#[derive(Debug)]
struct Progress {
    state: State,
    /// Messages that were found so far.
    matched: u64,
    done: u64,
    failed: u64,
    failures: Vec<(u64, String)>,
    examples: Vec<Row>,
    /// Why it ended early.
    reason: Option<String>,
    ended_at_ms: Option<u64>,
}

/// Says that an action is to stop.
#[derive(Debug)]
struct Stop(watch::Sender<bool>);

impl Stop {
    fn is_asked(&self) -> bool {
        *self.0.borrow()
    }

    /// It was to stop for longer than it may take to end in order.
    async fn is_final(&self) {
        let mut asked = self.0.subscribe();
        // The sender is here, so this waits until it says so.
        let _ = asked.wait_for(|is_asked| *is_asked).await;
        tokio::time::sleep(LAST_PATIENCE).await;
    }
}

/// An action.
#[derive(Debug)]
pub(crate) struct Action {
    id: String,
    pub(crate) wanted: NewAction,
    /// The queue that was checked. `None` for the messages of a delayed exchange.
    source: Option<QueueId>,
    began_at_ms: u64,
    progress: Mutex<Progress>,
    stop: Arc<Stop>,
    /// Whether it is over.
    ended: watch::Sender<bool>,
}

impl Action {
    fn new(wanted: NewAction, source: Option<QueueId>, id: String) -> Self {
        let progress = Progress {
            state: State::Running,
            matched: 0,
            done: 0,
            failed: 0,
            failures: Vec::new(),
            examples: Vec::new(),
            reason: None,
            ended_at_ms: None,
        };
        Self {
            id,
            wanted,
            source,
            began_at_ms: clock::now_ms(),
            progress: Mutex::new(progress),
            stop: Arc::new(Stop(watch::Sender::new(false))),
            ended: watch::Sender::new(false),
        }
    }

    /// The audit record. It omits the filter, which can quote a payload.
    fn audit_record(&self, actor: &Actor) -> Record {
        let NewAction { vhost, queue, deed, is_trial, .. } = &self.wanted;
        let record = |action| actor.record(action, vhost, queue).with("id", self.id.as_str());
        let with_target = |action, exchange: &str, key: Option<&str>| {
            record(action).with("exchange", exchange).with("routing_key", key)
        };
        match deed {
            // A dry run shows example messages.
            _ if *is_trial => record("messages.browse"),
            Deed::Move(exchange, key) => with_target("messages.move", exchange, key.as_deref()),
            Deed::Copy(exchange, key) => with_target("messages.copy", exchange, key.as_deref()),
            Deed::Delete => record("messages.delete"),
            Deed::Return => record("messages.return"),
            Deed::Reschedule(delay_ms) => record("messages.reschedule").with("delay", *delay_ms),
        }
    }

    fn is_running(&self) -> bool {
        self.progress.lock().state == State::Running
    }

    fn fail(&self, sequence: u64, reason: impl Into<String>) {
        let mut progress = self.progress.lock();
        progress.failed += 1;
        if progress.failures.len() < NAMED_FAILURES {
            progress.failures.push((sequence, reason.into()));
        }
    }

    fn end(&self, outcome: Result<(), String>) {
        let mut progress = self.progress.lock();
        progress.state = if outcome.is_ok() { State::Done } else { State::Stopped };
        progress.reason = outcome.err();
        progress.ended_at_ms = Some(clock::now_ms());
        let (NewAction { vhost, deed, .. }, (queue, exchange)) = (&self.wanted, self.wanted.source());
        let Progress { done, failed, reason, .. } = &*progress;
        tracing::info!(
            id = self.id,
            action = deed.name(),
            vhost,
            queue,
            exchange,
            done,
            failed,
            reason,
            "message action finished"
        );
        drop(progress);
        self.ended.send_replace(true);
    }

    /// Waits until it is over, but not for longer than this.
    pub(crate) async fn wait(&self, patience: Duration) {
        let mut ended = self.ended.subscribe();
        let _ = tokio::time::timeout(patience, ended.wait_for(|ended| *ended)).await;
    }

    /// As the API shows it.
    pub(crate) fn to_json(&self, node: &str) -> Value {
        let NewAction { vhost, queue, deed, chosen, is_trial, user, .. } = &self.wanted;
        let progress = self.progress.lock();
        let failed: Vec<Value> = progress
            .failures
            .iter()
            .map(|(sequence, reason)| json!({"sequence": sequence, "reason": reason}))
            .collect();
        let state = match progress.state {
            State::Running => "running",
            State::Done => "done",
            State::Stopped => "stopped",
        };
        let mut fields: Map<String, Value> = Map::new();
        let mut put = |name: &str, value: Value| _ = fields.insert(name.to_owned(), value);
        put("id", self.id.as_str().into());
        put("state", state.into());
        put("action", deed.name().into());
        put("vhost", vhost.as_str().into());
        put("queue", self.wanted.source().0.into());
        if let Deed::Reschedule(delay_ms) = deed {
            put("delay", (*delay_ms).into());
        }
        if let Deed::Move(exchange, routing_key) | Deed::Copy(exchange, routing_key) = deed {
            put("to", json!({"exchange": exchange, "routing_key": routing_key}));
        }
        match chosen {
            Chosen::Sequences(sequences) => put("sequences", sequences.len().into()),
            Chosen::Filter(filter) => put("filter", filter.to_json()),
            Chosen::Delayed(filter) => {
                put("exchange", queue.as_str().into());
                put("filter", filter.to_json());
            }
        }
        put("dry_run", (*is_trial).into());
        put("matched", progress.matched.into());
        put("done", progress.done.into());
        put("failed", failed.into());
        put("failed_count", progress.failed.into());
        if *is_trial {
            put("examples", progress.examples.iter().cloned().map(Value::Object).collect());
        }
        put("reason", progress.reason.as_deref().into());
        put("user", user.as_ref().map(|user| user.name()).into());
        put("node", node.into());
        put("started_at", self.began_at_ms.into());
        put("ended_at", progress.ended_at_ms.into());
        Value::Object(fields)
    }
}

/// Why an action does not begin.
#[derive(Debug)]
pub(crate) struct TooMany;

/// The actions of a node, the latest last.
#[derive(Debug, Default)]
pub(crate) struct MessageActions(Mutex<VecDeque<Arc<Action>>>);

impl MessageActions {
    pub(crate) fn all(&self) -> Vec<Arc<Action>> {
        self.0.lock().iter().cloned().collect()
    }

    /// Has an action stop. Returns whether it is one of this node.
    pub(crate) fn stop(&self, id: &str) -> bool {
        let found = self.0.lock().iter().find(|action| action.id == id).cloned();
        if let Some(action) = &found {
            action.stop.0.send_replace(true);
        }
        found.is_some()
    }

    /// Begins an action.
    ///
    /// # Errors
    /// As many run as may.
    pub(crate) fn begin(
        &self,
        shared: &Arc<Administration>,
        actor: &Actor,
        wanted: NewAction,
        source: Option<QueueId>,
    ) -> Result<Arc<Action>, TooMany> {
        let mut id = [0; 8];
        // Without randomness the time has to do: an id is no secret.
        if getrandom::fill(&mut id).is_err() {
            id = clock::now_ms().to_be_bytes();
        }
        let id = id.iter().map(|byte| format!("{byte:02x}")).collect();
        let action = Arc::new(Action::new(wanted, source, id));
        {
            let mut all = self.0.lock();
            if all.iter().filter(|action| action.is_running()).count() >= RUNNING_AT_ONCE {
                return Err(TooMany);
            }
            if all.len() >= REMEMBERED
                && let Some(oldest) = all.iter().position(|action| !action.is_running())
            {
                all.remove(oldest);
            }
            all.push_back(Arc::clone(&action));
        }
        action.audit_record(actor).started();
        let (node, running) = (Arc::clone(shared), Arc::clone(&action));
        tokio::spawn(async move {
            // A task of its own, so that an action ends in the list also if something in it panics.
            let outcome = tokio::spawn(run::run(node, Arc::clone(&running))).await;
            running.end(outcome.unwrap_or_else(|_| Err("internal error; see the node's log".to_owned())));
        });
        Ok(action)
    }
}
