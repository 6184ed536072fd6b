//! Administration operations, shared by `warrenmq ctl`, the HTTP API and definition imports.
//!
//! An [`Admin`] is a client of the node without a socket. Its changes go through the metadata log and are on disk when
//! a method returns. Listings query shards and connections in bounded portions, so that a long listing cannot flood a
//! mailbox. Rows are JSON objects with RabbitMQ's field names.
//!
//! The caller is responsible for authorization. Operations are added to the audit trail here, so that no entry point can omit them.

mod actions;
mod administration;
mod audit;
mod backups;
mod browse;
mod browse_stream;
pub mod build_info;
mod client;
mod client_rows;
mod connections;
mod definitions;
mod delayed;
mod elsewhere;
mod features;
mod figures;
mod health;
mod host_names;
mod integrity;
mod json_rows;
mod leadership;
mod link;
mod looks;
mod memory;
mod message_actions;
mod message_filter;
mod mqtt;
mod nodes;
mod order_origin;
mod own;
mod parameters;
mod peer_requests;
mod placement;
mod policy_selection;
mod problems;
mod progress;
mod queue_list;
mod queues;
mod remote_streams;
mod request;
mod rights;
mod search;
mod shard_placement;
mod shard_recovery;
mod shovel_host;
mod shovels;
mod status;
mod stream_pages;
mod streams;
mod traffic;
mod users;
mod vhost_storage;
mod vhosts;
mod work_queues;

use std::sync::Arc;

use amqp::{Exception, ReplyCode};
use metadata::{AdminOp, Applied, Change};
use node::Node;
use queue::{Counts, Figures, QueueId};
use rustc_hash::FxHashMap;
use serde_json::{Map, Value};

use self::link::Link;

pub use cluster::GroupCounts;
pub use dead_letter::DeadLetters;
pub use inboxes::ProtocolTotals;
pub use metadata::{CHURN, Counted, MESSAGE_SIZES, Tally};
pub use node::audit::{Actor, CATEGORY as AUDIT_CATEGORY, Record as AuditRecord};
pub use parameters::DEFINITIONS_HASH;
pub use policy_selection::is_own_export;
pub use queue::Outcome as Settlement;
pub use session::{BindingSpec, ErrorKind, ExchangeSpec, Got, MAX_GOT_BYTES, QueueSpec, Refusal};
pub use shards::split_envelope;
pub use storage::{LATENCY_BOUNDS_US, LatencyCounts, LogActivity, LogUsage};
pub use stream::OffsetSpec;
pub use topology::values;

pub use actions::{Chosen, Deed, NewAction};
pub use administration::Administration;
pub use backups::{LastBackup, Transfer, has_only_delayed_messages};
pub use browse::{Browse, Browsed, MAX_PAGE_BYTES, MAX_PAGE_MESSAGES, Page};
pub use client::Client;
pub use client_rows::{Connection, Consumer, StreamPosition, to_row};
pub use connections::{CHANNEL_FIELDS, CONNECTION_FIELDS, CONSUMER_FIELDS, ConnectionSelection};
pub use definitions::{ImportReport, MAX_DEFINITIONS_BYTES};
pub use delayed::{DelayedBrowse, DelayedCursor, DelayedFilter, DelayedPage};
pub use elsewhere::{OrderError, Orders};
pub use features::{DEPRECATED_FEATURE_FIELDS, FEATURE_FLAG_FIELDS, feature_flags};
pub use figures::auth_attempts;
pub use health::NotReady;
pub use looks::{QUEUE_STATS, QueueNumbers, UnavailableQueue};
pub use message_actions::{ActionError, MAX_NAMED_MESSAGES};
pub use message_filter::MessageFilter;
pub use mqtt::{MQTT_SESSION_FIELDS, NameFilter, RETAINED_MESSAGE_FIELDS};
pub use nodes::{LEADER_FIELDS, REPLICA_FIELDS};
pub use order_origin::OrderOrigin;
pub use own::{OwnQueue, OwnReplica};
pub use peer_requests::answer_others;
pub use queue_list::{QueueList, QueueOrder};
pub use queues::{BINDING_FIELDS, EXCHANGE_FIELDS, QUEUE_FIELDS};
pub use search::{MAX_FINDS, Visible};
pub use shard_placement::SHARD_FIELDS;
pub use stream_pages::{StreamPage, Stretch, StretchEnd};
pub use streams::{STREAM_CONSUMER_FIELDS, STREAM_COPY_FIELDS, STREAM_PUBLISHER_FIELDS, SuperStream};
pub use traffic::{OwnChannel, OwnConnection, OwnExchange, OwnRoute, OwnWork};
pub use vhost_storage::{VhostSelection, enforce_storage_limits};
pub use vhosts::VHOST_FIELDS;
pub use work_queues::{DEFAULT_LISTED_GROUPS, MessageGroup, MessageGroups};

/// An item of a listing: fields by their names.
pub type Row = Map<String, Value>;

/// Why something was not done.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The user is not there.
    #[error("User \"{0}\" does not exist")]
    NoSuchUser(String),
    /// The virtual host is not there.
    #[error("Virtual host '{0}' does not exist")]
    NoSuchVhost(String),
    /// Something else is not there.
    #[error("{0}")]
    NotFound(String),
    /// It is there already.
    #[error("{0}")]
    AlreadyExists(String),
    /// A value that cannot be.
    #[error("{0}")]
    Invalid(String),
    /// The state of things forbids it.
    #[error("{0}")]
    Refused(String),
    /// The node cannot answer.
    #[error("{0}")]
    Unavailable(String),
}

impl From<Exception> for AdminError {
    fn from(exception: Exception) -> Self {
        let text = exception.text.to_string();
        match exception.code {
            ReplyCode::NotFound => Self::NotFound(text),
            ReplyCode::PreconditionFailed => Self::Invalid(text),
            ReplyCode::InternalError | ReplyCode::ResourceError => Self::Unavailable(text),
            _ => Self::Refused(text),
        }
    }
}

/// How often a change is derived from a record that other requests keep changing. One of them succeeds in each attempt.
const MAX_MODIFY_ATTEMPTS: usize = 100;

/// A client for administration.
#[derive(Debug)]
pub struct Admin {
    node: Arc<Node>,
    shared: Arc<Administration>,
    link: Link,
    /// Other nodes that did not answer.
    silent: Vec<String>,
    /// A node that does not answer within a second is not waited for.
    is_in_a_hurry: bool,
    /// The numbers of queues, once somebody wanted them.
    surveyed: Option<Arc<FxHashMap<QueueId, Figures>>>,
    /// The queues that this survey missed, with their counts if a second request got them.
    missed: Option<Arc<FxHashMap<QueueId, Option<Counts>>>>,
    /// The shards that a restore has chosen for its new queues.
    planned_shards: std::collections::BTreeMap<backups::disk_space::NewResource, topology::ShardId>,
}

impl Admin {
    /// A client of this node.
    #[must_use]
    pub fn new(shared: &Arc<Administration>) -> Self {
        Self {
            node: Arc::clone(&shared.node),
            shared: Arc::clone(shared),
            link: Link::new(&shared.node),
            silent: Vec::new(),
            is_in_a_hurry: false,
            surveyed: None,
            missed: None,
            planned_shards: Default::default(),
        }
    }

    /// The same for somebody who wants what can be known within a second.
    #[must_use]
    pub fn in_a_hurry(shared: &Arc<Administration>) -> Self {
        Self { is_in_a_hurry: true, ..Self::new(shared) }
    }

    /// Sets the actor that audit records and events name. The default is [`Actor::internal`].
    #[must_use]
    pub fn acting_as(mut self, actor: Actor) -> Self {
        self.link.act_for(actor);
        self
    }

    /// Starts an audit record. Changes of definitions need no call, because `Link::changes` records them.
    pub fn audit(&self, action: &'static str, vhost: &str, name: &str) -> AuditRecord {
        self.link.actor().record(action, vhost, name)
    }

    /// Has a change of the directory written and applied.
    async fn change(&mut self, vhost: &str, op: AdminOp) -> Result<Applied, AdminError> {
        Ok(self.link.change(Change { vhost: vhost.into(), op: op.into() }).await?)
    }

    /// Changes the record of `user`, or else of the virtual host. `build` derives the change from the current record, and is called again
    /// if another change has modified that record meanwhile. It returns `None` if nothing is to be changed.
    async fn modify(
        &mut self,
        vhost: &str,
        user: Option<&str>,
        build: impl Fn(&Self) -> Result<Option<AdminOp>, AdminError>,
    ) -> Result<Applied, AdminError> {
        for _ in 0..MAX_MODIFY_ATTEMPTS {
            let expected = metadata::admin::record(self.node.directory(), vhost, user).map(Box::new);
            let Some(mut op) = build(self)? else { return Ok(Applied::Unchanged) };
            if self.node.peers().all_support(inboxes::FeatureLevel::CONDITIONAL_CHANGES) {
                op = AdminOp::Conditional { expected, op: Box::new(op) };
            }
            match self.link.change(Change { vhost: vhost.into(), op: op.into() }).await {
                Err(exception) if exception.code == metadata::admin::CONFLICT => {}
                result => return Ok(result?),
            }
        }
        Err(AdminError::Unavailable("other requests keep changing the same record; try again".to_owned()))
    }

    fn check_vhost(&self, vhost: &str) -> Result<(), AdminError> {
        match self.node.vhost(vhost) {
            Some(_) => Ok(()),
            None => Err(AdminError::NoSuchVhost(vhost.to_owned())),
        }
    }

    fn check_user(&self, user: &str) -> Result<(), AdminError> {
        match self.node.access().user(user) {
            Some(_) => Ok(()),
            None => Err(AdminError::NoSuchUser(user.to_owned())),
        }
    }

    /// Returns a function to call when the client no longer waits for an answer. Its requests are then not sent to another leader.
    pub fn on_disconnect(&self) -> impl FnOnce() + Send + use<> {
        self.link.on_disconnect()
    }

    /// Whether the client no longer waits for an answer.
    #[must_use]
    pub fn is_disconnected(&self) -> bool {
        self.link.is_disconnected()
    }
}

/// A row of these fields.
fn row<const N: usize>(fields: [(&str, Value); N]) -> Row {
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}
