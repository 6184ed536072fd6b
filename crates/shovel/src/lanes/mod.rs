//! Lanes move many queues of one virtual host to queues of the same names on another broker, over one connection per broker.
//!
//! A thousand shovels would need a thousand connections to a broker that also serves clients. A lane is a channel with the same number
//! on both connections, so frames are forwarded unchanged. Each lane settles, stops and fails independently. It keeps the order of its
//! queue, and acknowledges a message at the source only after the destination has confirmed it.
//!
//! [`Lanes`] is the handle for the code that decides which queues move. A task (`task.rs`) does the work.

mod entry;
mod lane;
mod position;
mod stream;
mod task;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use amqp::Name;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::client::Client;
use crate::error::Error;
use crate::host::Network;
use crate::uri::Uri;
use task::Task;

pub use entry::ENTRY_EXCHANGE_PREFIX;
pub use position::{copied_up_to, stream_end};
pub use stream::Copying;

/// The capacity of the task's command queue.
const COMMANDS: usize = 64;
/// How long lanes wait for outstanding confirms at shutdown, to avoid duplicates.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// The tag of a lane's consumer.
const CONSUMER_TAG: &str = "warrenmq-migrate";

/// How messages are published at the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneOptions {
    /// Messages keep their exchange name in addition to their routing key. This requires WarrenMQ and the `impersonator` tag.
    pub keeps_envelope: bool,
    /// Messages keep the `user-id` property. This requires the `impersonator` tag.
    pub keeps_user_id: bool,
    /// The maximum number of unconfirmed messages per lane.
    pub prefetch: u16,
}

/// How a lane reads from its source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reading {
    /// With a consumer that has a lower priority than the consumers of clients.
    Consume,
    /// With `basic.get`, as far as [`Lanes::fetch`] allows. This is slower than a consumer, but it does not block an exclusive consumer
    /// and does not trigger auto-deletion.
    Get,
    /// With a stream consumer.
    Copy(Copying),
}

/// How much a [`Reading::Get`] lane may move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// The number of messages.
    pub messages: u64,
    /// The total size of their bodies, if it is limited.
    pub bytes: Option<u64>,
}

/// The state of a lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LaneState {
    /// The lane is running or stopping.
    #[default]
    Open,
    /// The lane has stopped, and the destination has every message that the lane took.
    Closed,
    /// The lane has failed for this reason. Unconfirmed messages were requeued at the source.
    Failed(String),
}

/// The state and counters of a lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LaneStatus {
    /// The state.
    pub state: LaneState,
    /// Messages that the destination has confirmed.
    pub moved: u64,
    /// Forwarded messages that the source had delivered before. They can be duplicates.
    pub redelivered: u64,
    /// Forwarded messages that have an `expiration` property.
    pub expiring: u64,
    /// Messages that the destination has not confirmed yet.
    pub unconfirmed: u64,
    /// A [`Lanes::fetch`] is in progress.
    pub is_fetching: bool,
    /// For a stream, the offset after the last message that was read.
    pub next_offset: u64,
}

#[derive(Debug)]
enum Command {
    Open(Name, Reading),
    Fetch(String, Budget),
    Close(String),
    Shutdown,
}

/// The statuses by queue name.
type Statuses = Arc<Mutex<BTreeMap<String, LaneStatus>>>;

/// The lanes between two brokers.
#[derive(Debug)]
pub struct Lanes {
    commands: mpsc::Sender<Command>,
    statuses: Statuses,
    task: JoinHandle<Result<(), Error>>,
    capacity: usize,
}

impl Lanes {
    /// Connects to both brokers. `name` is the connection name.
    ///
    /// # Errors
    /// A broker is unreachable or rejects the login.
    pub async fn connect(
        network: &dyn Network,
        from: &[Uri],
        to: &[Uri],
        name: &str,
        options: LaneOptions,
    ) -> Result<Self, Error> {
        let source = Client::open_any(network, from, name).await?;
        let destination = Client::open_any(network, to, name).await?;
        // Each client already has one open channel.
        let capacity = usize::from(source.channel_max.min(destination.channel_max).saturating_sub(1));
        let (commands, receiver) = mpsc::channel(COMMANDS);
        let statuses = Statuses::default();
        let task = tokio::spawn(Task::new(source, destination, options, receiver, Arc::clone(&statuses)).run());
        Ok(Self { commands, statuses, task, capacity })
    }

    /// The maximum number of lanes, which follows from the brokers' channel limits.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Opens a lane for a queue that exists on both brokers. The queue's previous lane must have ended.
    pub async fn open(&self, queue: &str, reading: Reading) {
        let name = Name::new(queue);
        let state = name.as_ref().map_or_else(|error| LaneState::Failed(error.to_string()), |_| LaneState::Open);
        self.statuses.lock().insert(queue.to_owned(), LaneStatus { state, ..LaneStatus::default() });
        if let Ok(name) = name {
            self.send(Command::Open(name, reading)).await;
        }
    }

    /// Moves messages on a [`Reading::Get`] lane until the budget is used up or the queue is empty. The previous fetch must have ended.
    pub async fn fetch(&self, queue: &str, budget: Budget) {
        if let Some(status) = self.statuses.lock().get_mut(queue) {
            status.is_fetching = true;
        }
        self.send(Command::Fetch(queue.to_owned(), budget)).await;
    }

    /// Closes the lane of a queue after its outstanding confirms have arrived.
    pub async fn close(&self, queue: &str) {
        self.send(Command::Close(queue.to_owned())).await;
    }

    async fn send(&self, command: Command) {
        // `has_failed` reports a task that has exited.
        let _ = self.commands.send(command).await;
    }

    /// The status of the queue's latest lane.
    #[must_use]
    pub fn status(&self, queue: &str) -> Option<LaneStatus> {
        self.statuses.lock().get(queue).cloned()
    }

    /// Whether a connection was lost, which ends all lanes. [`Self::shut_down`] returns the reason.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.task.is_finished()
    }

    /// Closes all lanes and both connections. Returns the final statuses, and an error if a connection was lost or confirms timed out.
    pub async fn shut_down(mut self) -> (BTreeMap<String, LaneStatus>, Result<(), Error>) {
        self.send(Command::Shutdown).await;
        let outcome = match timeout(SHUTDOWN_TIMEOUT * 2, &mut self.task).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(panicked)) => Err(Error::Protocol(panicked.to_string())),
            Err(_) => {
                self.task.abort();
                Err(Error::Timeout(SHUTDOWN_TIMEOUT * 2))
            }
        };
        let statuses = std::mem::take(&mut *self.statuses.lock());
        (statuses, outcome)
    }
}
