//! Lanes: many queues of one virtual host that move to queues of the same names at another broker, over one connection at each end.
//!
//! A thousand shovels would be a thousand connections at a broker that has to serve its clients meanwhile. A lane is a channel: it has the same number on both connections, so
//! that frames go on as they came, and it settles, stops and fails for itself. Order within a queue is kept, and a message leaves its queue when the destination has
//! confirmed it.
//!
//! The code that decides which queues move when holds [`Lanes`]; the work is done by a task (`task.rs`).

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

pub use position::copied_up_to;
pub use stream::Copying;

/// Orders that wait for the task. A task that gives more waits.
const ORDERS: usize = 64;
/// How long lanes that are to end may wait for confirms, so that nothing comes twice.
const END_PATIENCE: Duration = Duration::from_secs(10);

/// How messages are published at the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Manner {
    /// Straight into the queue, with the exchange and the routing key that they had before. It takes a WarrenMQ there, and a user with the tag `impersonator`. Otherwise they come
    /// through the default exchange, with the name of the queue as their key.
    pub keeps_envelope: bool,
    /// The property `user-id` stays, for which the user needs the same tag.
    pub keeps_user_id: bool,
    /// Messages of a queue that may be on their way.
    pub prefetch: u16,
}

/// How a lane is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LaneState {
    /// Messages move as they come.
    #[default]
    Open,
    /// It has ended in order: all that it took is at the destination.
    Closed,
    /// It has ended, and why. What was not confirmed is in the source's queue again.
    Failed(String),
}

/// A lane, for listings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LaneStatus {
    /// What it does.
    pub state: LaneState,
    /// Messages that the destination has confirmed, since the lane was opened.
    pub moved: u64,
    /// Those among them that had been handed out before: the destination may have them twice.
    pub again: u64,
    /// Messages on their way.
    pub open: u64,
    /// Of a stream: behind the last message that came from the source.
    pub next_offset: u64,
}

/// What the task is told.
#[derive(Debug)]
enum Order {
    Open(Name, Option<Copying>),
    Close(String),
    End,
}

/// By the name of the queue.
type Statuses = Arc<Mutex<BTreeMap<String, LaneStatus>>>;

/// Lanes between two brokers.
#[derive(Debug)]
pub struct Lanes {
    orders: mpsc::Sender<Order>,
    statuses: Statuses,
    task: JoinHandle<Result<(), Error>>,
    capacity: usize,
}

impl Lanes {
    /// Connects both ends. `name` is what their listings show.
    ///
    /// # Errors
    /// One of them cannot be reached, or lets nobody in.
    pub async fn connect(
        network: &dyn Network,
        from: &[Uri],
        to: &[Uri],
        name: &str,
        manner: Manner,
    ) -> Result<Self, Error> {
        let source = Client::open_any(network, from, name).await?;
        let destination = Client::open_any(network, to, name).await?;
        // One channel is open from the beginning.
        let capacity = usize::from(source.channel_max.min(destination.channel_max).saturating_sub(1));
        let (orders, receiver) = mpsc::channel(ORDERS);
        let statuses = Statuses::default();
        let task = tokio::spawn(Task::new(source, destination, manner, receiver, Arc::clone(&statuses)).run());
        Ok(Self { orders, statuses, task, capacity })
    }

    /// How many there may be at once: as many as the brokers allow channels.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Begins to move a queue, which must be there at both ends. If it has moved before, that lane must have ended.
    pub async fn open(&self, queue: &str) {
        self.begin(queue, None).await;
    }

    /// Begins to copy a stream, which must be there at both ends, and goes on with what comes.
    pub async fn copy(&self, stream: &str, copying: Copying) {
        self.begin(stream, Some(copying)).await;
    }

    async fn begin(&self, queue: &str, copying: Option<Copying>) {
        let name = Name::new(queue);
        let state = name.as_ref().map_or_else(|error| LaneState::Failed(error.to_string()), |_| LaneState::Open);
        self.statuses.lock().insert(queue.to_owned(), LaneStatus { state, ..LaneStatus::default() });
        if let Ok(name) = name {
            self.tell(Order::Open(name, copying)).await;
        }
    }

    /// Ends the lane of a queue in order.
    pub async fn close(&self, queue: &str) {
        self.tell(Order::Close(queue.to_owned())).await;
    }

    async fn tell(&self, order: Order) {
        // A task that has failed needs no orders: `has_failed` says so.
        let _ = self.orders.send(order).await;
    }

    /// How the lane of a queue is, if there ever was one.
    #[must_use]
    pub fn status(&self, queue: &str) -> Option<LaneStatus> {
        self.statuses.lock().get(queue).cloned()
    }

    /// A connection has ended, and all lanes with it: [`Self::end`] says why.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.task.is_finished()
    }

    /// Ends all lanes in order, and both connections. Returns how each lane was in the end, and why they had ended before or that confirms did not come in time.
    pub async fn end(mut self) -> (BTreeMap<String, LaneStatus>, Result<(), Error>) {
        self.tell(Order::End).await;
        let outcome = match timeout(END_PATIENCE * 2, &mut self.task).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(panicked)) => Err(Error::Protocol(panicked.to_string())),
            Err(_) => {
                self.task.abort();
                Err(Error::Timeout(END_PATIENCE * 2))
            }
        };
        let statuses = std::mem::take(&mut *self.statuses.lock());
        (statuses, outcome)
    }
}
