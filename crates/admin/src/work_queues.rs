//! Pauses and updates queues, and lists their message groups.

use std::sync::Arc;
use std::time::Duration;

use amqp::{AMQPValue, FieldTable};
use inboxes::{FeatureLevel, Query, ShardInput};
use metadata::{AdminOp, Applied};
use queue::{GroupCounts, GroupListing, QueueId};
use replication::PeerRequest;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use topology::auth::{Access, Permission, Resource, User};
use topology::{QueueKind, QueueRecord, values};

use crate::request::Request;
use crate::{ActionError, Admin, AdminError};

/// The default number of groups in a listing.
pub const DEFAULT_LISTED_GROUPS: usize = 100;
/// The most groups in a listing. It bounds the response, which the queue's shard builds in one turn.
const MAX_LISTED_GROUPS: usize = 1000;
/// How long a request waits for the metadata leader or the queue's leader. It covers an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout of one request to a leader, which may have been replaced.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The largest message groups of a queue.
#[derive(Debug, Serialize, Deserialize)]
pub struct MessageGroups {
    /// The groups with the most ready messages come first.
    pub groups: Vec<MessageGroup>,
    /// The number of groups that have messages.
    pub group_count: u64,
    /// Whether the leader has indexed all messages.
    pub complete: bool,
}

/// One of the [`MessageGroups`].
#[derive(Debug, Serialize, Deserialize)]
pub struct MessageGroup {
    /// `None` for the keyless group.
    key: Option<String>,
    messages_ready: u64,
    messages_unacknowledged: u64,
}

impl From<GroupListing> for MessageGroups {
    fn from(GroupListing { groups, group_count, is_complete }: GroupListing) -> Self {
        let group = |GroupCounts { key, ready, unacked }| MessageGroup {
            key: (!key.is_empty()).then(|| String::from_utf8_lossy(&key).into_owned()),
            messages_ready: ready,
            messages_unacknowledged: unacked,
        };
        Self { groups: groups.into_iter().map(group).collect(), group_count, complete: is_complete }
    }
}

/// The response of a queue's leader. It proves that the queue follows all metadata changes that were completed before the request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LeaderResponse {
    /// `None` if the queue does not group its messages.
    listing: Option<MessageGroups>,
}

impl Admin {
    /// Pauses or resumes a queue, and waits until its leader has applied that.
    ///
    /// # Errors
    /// The queue does not exist or is a stream, a member runs an earlier release, or a leader does not respond.
    pub async fn set_queue_paused(&mut self, vhost: &str, name: &str, is_paused: bool) -> Result<(), AdminError> {
        self.require_work_queues("paused queues")?;
        self.check_vhost(vhost)?;
        self.change(vhost, AdminOp::SetQueuePaused { name: name.into(), is_paused }).await?;
        self.await_leader(vhost, name).await
    }

    /// Merges `changes` into the arguments of a queue, and waits until its leader has applied them. `null` removes an argument.
    ///
    /// The caller checks the configure permission. This method checks what a dead letter exchange requires of `user`.
    ///
    /// # Errors
    /// The queue does not exist, the update is invalid or not permitted, a member runs an earlier release, or a leader does not respond.
    pub async fn update_queue(
        &mut self,
        vhost: &str,
        name: &str,
        changes: &Map<String, Value>,
        user: Option<&User>,
    ) -> Result<(), ActionError> {
        self.require_work_queues("queue updates")?;
        let changes = values::bounded_table(changes).map_err(|error| AdminError::Invalid(error.to_string()))?;
        let (changes, deadline) = (FieldTable::from(changes), Instant::now() + LEADER_TIMEOUT);
        let mut first = self.find_queue(vhost, name).ok();
        while Instant::now() < deadline && self.node.catch_up(LEADER_TIMEOUT).await && !self.is_disconnected() {
            let record = match &first {
                Some(first) => self.find_same_queue(vhost, first)?,
                None => Arc::clone(first.insert(self.find_queue(vhost, name)?)),
            };
            let found = self.node.vhost(vhost).ok_or_else(|| AdminError::NoSuchVhost(vhost.to_owned()))?;
            let merged = found.read().merge_queue_arguments(&record, &changes).map_err(AdminError::from)?;
            if let Some(arguments) = merged {
                if let Some(user) = user {
                    self.authorize_dead_lettering(user, vhost, name, &arguments).await?;
                }
                self.check_update(vhost, &record, &arguments).await?;
                let update =
                    AdminOp::UpdateQueue { name: name.into(), arguments, previous: (*record.arguments).clone() };
                if self.change(vhost, update).await? == Applied::Unchanged {
                    // Another update was applied first.
                    continue;
                }
            }
            return Ok(self.await_leader(vhost, name).await?);
        }
        Err(AdminError::Unavailable(format!("timed out waiting for the metadata; queue '{name}' was not updated"))
            .into())
    }

    async fn authorize_dead_lettering(
        &self,
        user: &User,
        vhost: &str,
        queue: &str,
        arguments: &FieldTable,
    ) -> Result<(), session::Refusal> {
        let Some(AMQPValue::LongString(exchange)) = arguments.inner().get("x-dead-letter-exchange") else {
            return Ok(());
        };
        let exchange = String::from_utf8_lossy(exchange.as_bytes());
        self.authorize(user, vhost, Access::Resource(Resource::Queue(queue), Permission::Read)).await?;
        self.authorize(user, vhost, Access::Resource(Resource::Exchange(&exchange), Permission::Write)).await
    }

    /// Checks new arguments against the node's configuration and the queue's consumers.
    async fn check_update(
        &mut self,
        vhost: &str,
        record: &QueueRecord,
        arguments: &FieldTable,
    ) -> Result<(), AdminError> {
        let refused = |reason: &str| {
            AdminError::Invalid(format!("cannot update queue '{}' in vhost '{vhost}': {reason}", record.name))
        };
        if let Some(kind) = QueueKind::of(arguments).filter(|kind| *kind != record.kind)
            && self.node.settings().restrictions.disabled_queue_types.contains(&kind)
        {
            return Err(refused(&format!("the type is disabled by queue_types.{}.enabled", kind.name())));
        }
        if !record.settings.single_active_consumer
            && arguments.inner().get("x-single-active-consumer") == Some(&AMQPValue::Boolean(true))
            && self.consumers(vhost).await?.iter().any(|it| it.exclusive && it.queue_name == *record.name)
        {
            return Err(refused("x-single-active-consumer cannot be set while the queue has an exclusive consumer"));
        }
        Ok(())
    }

    /// Lists up to `count` message groups of a queue, whichever node leads it.
    ///
    /// # Errors
    /// The queue does not exist or has no groups, a member runs an earlier release, or the leader does not respond.
    pub async fn message_groups(&self, vhost: &str, name: &str, count: usize) -> Result<MessageGroups, AdminError> {
        self.require_work_queues("message groups")?;
        let Some(LeaderResponse { listing }) = self.ask_leader(vhost, name, count).await? else {
            return Err(AdminError::Unavailable(format!("timed out waiting for the leader of queue '{name}'")));
        };
        listing.ok_or_else(|| {
            AdminError::Invalid(format!("queue '{name}' in vhost '{vhost}' does not group its messages"))
        })
    }

    pub(crate) fn require_work_queues(&self, feature: &str) -> Result<(), AdminError> {
        self.node.peers().require_level(FeatureLevel::WORK_QUEUES, feature).map_err(AdminError::Invalid)
    }

    /// Waits until the leader of a queue has applied a completed metadata change.
    async fn await_leader(&self, vhost: &str, name: &str) -> Result<(), AdminError> {
        self.ask_leader(vhost, name, 0).await?.map(drop).ok_or_else(|| {
            AdminError::Unavailable(format!(
                "the change is stored, but the leader of queue '{name}' has not confirmed it; repeat the request"
            ))
        })
    }

    /// Returns `None` after [`LEADER_TIMEOUT`].
    async fn ask_leader(&self, vhost: &str, name: &str, count: usize) -> Result<Option<LeaderResponse>, AdminError> {
        let (first, deadline) = (self.find_queue(vhost, name)?, Instant::now() + LEADER_TIMEOUT);
        while Instant::now() < deadline {
            let record = self.find_same_queue(vhost, &first)?;
            let response = match self.host_of(record.location) {
                None => self.respond_as_leader(record.id, count).await,
                Some(leader) => {
                    let request = Request::MessageGroups { queue: record.id.0, count }.encode();
                    let response =
                        timeout(ATTEMPT_TIMEOUT, self.node.peers().request(leader, PeerRequest::Admin(request))).await;
                    response.ok().flatten().and_then(|bytes| serde_json::from_slice(&bytes).ok())
                }
            };
            if response.is_some() {
                return Ok(response);
            }
            sleep(RETRY_INTERVAL).await;
        }
        Ok(None)
    }

    /// Returns `None` if this node does not lead the queue, or cannot confirm that its metadata is current.
    pub(crate) async fn respond_as_leader(&self, queue: QueueId, count: usize) -> Option<LeaderResponse> {
        if !self.node.catch_up(ATTEMPT_TIMEOUT).await {
            return None;
        }
        let (shard, (sender, receiver)) =
            (self.node.shards().slot(&*self.node.directory().queue_record(queue)?), oneshot::channel());
        self.node.shards().mailbox(shard).send(ShardInput::Query(Query::MessageGroups(
            queue,
            count.min(MAX_LISTED_GROUPS),
            sender,
        )));
        let listing = timeout(ATTEMPT_TIMEOUT, receiver).await.ok()?.ok()?;
        Some(LeaderResponse { listing: listing.map(Into::into) })
    }
}
