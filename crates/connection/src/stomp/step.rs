//! The units of work that frames are translated into.

use amqp::{FieldTable, Name};
use queue::Outcome;
use session::{BindingSpec, OpenSpec, QueueSpec};
use shards::Record;

use super::settings::StompLogin;
use super::subscriptions::Subscription;

/// One session request, or one point at which the connection waits or answers.
#[derive(Debug)]
pub(super) enum Step {
    /// Authenticates with a password, or else with the client certificate.
    Authenticate(Option<StompLogin>),
    Open(Box<OpenSpec>),
    OpenChannel,
    /// Completes the login. `answers` is false after an implicit CONNECT.
    Connected {
        answers: bool,
    },
    /// Checks that a binding and a consumer will be allowed, so that a refused subscription leaves no queue behind.
    CheckBinding(Box<BindingSpec>),
    /// Declares a queue. `is_shared` marks a `/queue/` destination.
    Declare {
        spec: Box<QueueSpec>,
        is_shared: bool,
    },
    Bind(Box<BindingSpec>),
    Subscribe(Box<NewSubscription>),
    Unsubscribe(Name),
    DeleteQueue(Name),
    Publish {
        record: Record,
        receipt: Option<Box<str>>,
    },
    Settle {
        consumer: Option<u32>,
        delivery: u64,
        outcome: Outcome,
    },
    /// Waits until every publish has an outcome.
    AwaitConfirms,
    /// Fails if a queue has rejected a publish after this one.
    CheckAcceptedAfter(u64),
    Receipt(Box<str>),
    /// Closes the session.
    Close,
    /// Closes the socket.
    Disconnect,
}

#[derive(Debug)]
pub(super) struct NewSubscription {
    pub(super) tag: Name,
    /// An empty queue name is replaced with the name that the server generates.
    pub(super) subscription: Subscription,
    pub(super) prefetch: Option<u32>,
    pub(super) arguments: FieldTable,
}
