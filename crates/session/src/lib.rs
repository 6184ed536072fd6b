//! The protocol-neutral rules of a client connection: authentication, authorization, declarations, publishing, consuming, confirms
//! and transactions.
//!
//! A [`Session`] is a state machine without sockets or frames. A protocol adapter calls its request methods and translates its
//! [`Output`]s. The session never asks which protocol it serves: [`Options`] describe what the client can do.
//!
//! The task that owns a session repeats these steps, called a *turn*, and takes all outputs after each step:
//!
//! 1. [`Session::set_now`].
//! 2. [`Session::event`] for each event in the mailbox.
//! 3. While [`Session::wants_input`]: [`Session::begin_input`], and then the requests of each frame and [`Session::end_request`].
//! 4. [`Session::flush`], and [`Session::written`] after each write to the socket.
//! 5. [`Session::tick`], if it is due.
//!
//! A request never blocks. It succeeds, is refused with an [`ErrorKind`], or fails with [`Error::Retry`] and is then safe to repeat.
//!
//! [`Client`] drives a session for callers that can await each reply. [`log_in`], [`decide`] and [`authorize`] serve callers that need
//! no session.

mod admission;
mod authentication;
mod authorization;
mod backpressure;
mod channels;
mod client;
mod consuming;
mod context;
mod counters;
mod declaring;
mod direct_reply;
mod error;
mod events;
mod login;
mod output;
mod permissions;
mod publish_window;
mod publishing;
mod record;
mod request;
mod sasl;
mod session;
mod trace;

pub use admission::server_properties;
pub use authentication::{is_renewable, log_in, log_in_internally, renew};
pub use authorization::{Decision, accessible_vhosts, ask, authorize, decide, question, time_to_expiry};
pub use backpressure::GRACE_FACTOR;
pub use client::{Client, MAX_GOT_BYTES, publish_events};
pub use direct_reply::REPLY_TO_QUEUE;
pub use error::{Error, ErrorKind, Refusal, Result, Retry};
pub use output::{AuthenticationFailure, Confirm, Delivered, Got, Output, Published, Reply, delivery_cost};
pub use publishing::PublishRun;
pub use record::{begin_record, new_record, set_properties};
pub use request::{
    AddedAnnotations, AlarmPolicy, BindingSpec, Credentials, DeclareMode, DeleteQueueSpec, ExchangeSpec, KeyAlias,
    OpenSpec, Options, PublishOptions, QueueSpec, SubscribeSpec, Tags, TimeoutPolicy,
};
pub use session::Session;
