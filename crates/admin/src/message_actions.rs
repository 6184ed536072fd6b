//! Actions on messages ([`crate::actions`]) for the administration of a node: who may begin one, and the list of all nodes.

use std::time::Duration;

use serde_json::Value;
use session::Refusal;
use topology::QueueKind;
use topology::auth::{Access, Permission, Resource};

use crate::actions::{Chosen, Deed, NewAction, RUNNING_AT_ONCE, TooMany, delayed};
use crate::request::Request;
use crate::{Admin, AdminError};

/// Messages that can be named one by one in an action. Others are meant by conditions.
pub const MAX_NAMED_MESSAGES: usize = 10_000;
/// Most actions are over by then: their end is answered at once.
const SHORT_ACTION: Duration = Duration::from_secs(2);

/// Why an action does not begin.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ActionError {
    /// The user may not do that.
    #[error("{0}")]
    Refused(#[from] Refusal),
    /// It cannot be done.
    #[error("{0}")]
    Impossible(#[from] AdminError),
}

impl Admin {
    /// Begins an action on messages of a queue or a delayed exchange, and answers how far it is after a moment.
    ///
    /// # Errors
    /// Queue or exchange are not there; the user may not read the one or write to the other; as many actions run as may.
    pub async fn begin_message_action(&mut self, wanted: NewAction) -> Result<Value, ActionError> {
        let source = match (&wanted.chosen, &wanted.deed) {
            (Chosen::Delayed(_), Deed::Delete | Deed::Reschedule(_)) => {
                delayed::authorize(&self.node, &wanted).await?;
                self.delay_queues(&wanted.vhost, &wanted.queue)?;
                None
            }
            (Chosen::Delayed(_), _) | (_, Deed::Reschedule(_)) => {
                return Err(AdminError::Invalid("the action does not apply to these messages".to_owned()).into());
            }
            _ => {
                let record = self.find_queue(&wanted.vhost, &wanted.queue)?;
                self.check_queue_action(&wanted, &record).await?;
                Some(record.id)
            }
        };
        let action = self.shared.message_actions.begin(&self.shared, self.link.actor(), wanted, source).map_err(|TooMany| {
            let text = format!(
                "{RUNNING_AT_ONCE} message actions are already running on this node; wait for one to finish, or stop \
                 one (see list_message_actions)"
            );
            AdminError::Refused(text)
        })?;
        action.wait(SHORT_ACTION).await;
        Ok(action.to_json(&self.own_name().unwrap_or_default()))
    }

    async fn check_queue_action(&self, wanted: &NewAction, record: &topology::QueueRecord) -> Result<(), ActionError> {
        if record.exclusive_owner.is_some() && !wanted.is_trial {
            let text = format!("queue '{}' is exclusive: only its own connection can use its messages", wanted.queue);
            return Err(AdminError::Refused(text).into());
        }
        if record.kind == QueueKind::Stream && !matches!(wanted.deed, Deed::Copy(..)) {
            let text = format!("queue '{}' is a stream: its messages can only be copied", wanted.queue);
            return Err(AdminError::Refused(text).into());
        }
        if let Chosen::Sequences(sequences) = &wanted.chosen
            && sequences.len() > MAX_NAMED_MESSAGES
        {
            let text = format!(
                "at most {MAX_NAMED_MESSAGES} messages can be selected by sequence number; use a filter instead"
            );
            return Err(AdminError::Invalid(text).into());
        }
        if let Some(user) = &wanted.user {
            let read = Access::Resource(Resource::Queue(&wanted.queue), Permission::Read);
            self.authorize(user, &wanted.vhost, read).await?;
        }
        wanted.check_generation(&self.generation(record)).map_err(AdminError::Refused)?;
        if let Deed::Move(exchange, key) | Deed::Copy(exchange, key) = &wanted.deed {
            self.check_destination(wanted, exchange, key.as_deref())?;
            if let Some(user) = &wanted.user {
                let write = Access::Resource(Resource::Exchange(exchange), Permission::Write);
                self.authorize(user, &wanted.vhost, write).await?;
            }
        }
        Ok(())
    }

    fn check_destination(&self, wanted: &NewAction, exchange: &str, key: Option<&str>) -> Result<(), ActionError> {
        let vhost = self.node.vhost(&wanted.vhost).ok_or_else(|| AdminError::NoSuchVhost(wanted.vhost.clone()))?;
        let is_internal = match vhost.read().find_exchange(exchange) {
            None => {
                let text = format!("no exchange '{exchange}' in vhost '{}'", wanted.vhost);
                return Err(AdminError::Invalid(text).into());
            }
            Some(found) => found.internal,
        };
        if is_internal {
            let text = format!("cannot publish to internal exchange '{exchange}'");
            return Err(AdminError::Refused(text).into());
        }
        if let Some(key) = key.filter(|key| key.len() > usize::from(u8::MAX)) {
            let text = format!("routing key of {} bytes exceeds the maximum of 255 bytes", key.len());
            return Err(AdminError::Invalid(text).into());
        }
        // Else each message would say so.
        if let (true, Some(queue)) = (exchange.is_empty(), key)
            && vhost.read().find_queue(queue).is_none()
        {
            let text = format!("no queue '{queue}' in vhost '{}'", wanted.vhost);
            return Err(AdminError::Invalid(text).into());
        }
        Ok(())
    }

    /// The actions that run or have run on all nodes, each node's oldest first.
    pub async fn message_actions(&mut self) -> Vec<Value> {
        self.with_others(self.own_message_actions(), &Request::MessageActions).await
    }

    pub(crate) fn own_message_actions(&self) -> Vec<Value> {
        let node = self.own_name().unwrap_or_default();
        self.shared.message_actions.all().iter().map(|action| action.to_json(&node)).collect()
    }

    /// Has an action stop, on whatever node. What it is just moving arrives, or goes back. Returns whether there is one with this id.
    pub async fn stop_message_action(&mut self, id: &str) -> bool {
        self.shared.message_actions.stop(id) || self.any_other(&Request::StopMessageAction { id: id.into() }).await
    }
}
