//! The fields `paused` and `previous_arguments` of a queue. RabbitMQ and earlier releases ignore them.

use backup::definitions::{PAUSED, PREVIOUS_ARGUMENTS};
use metadata::AdminOp;
use serde_json::{Map, Value};
use topology::{QueueDeclare, QueueKind, QueueRecord, values};

use crate::{Admin, AdminError};

/// Adds the fields that are set.
pub(super) fn export(queue: &QueueRecord, item: &mut Value) {
    if queue.is_paused {
        item[PAUSED] = true.into();
    }
    if let Some(previous) = &queue.previous_arguments {
        item[PREVIOUS_ARGUMENTS] = values::object(previous);
    }
}

impl Admin {
    /// The changes that follow the declaration of an imported queue.
    pub(super) fn queue_state_changes(
        &self,
        item: &Map<String, Value>,
        queue: &QueueDeclare<'_>,
    ) -> Result<Vec<AdminOp>, AdminError> {
        let invalid = |field: &str, reason: &str| AdminError::Invalid(format!("'{field}': {reason}"));
        let is_stream = QueueKind::of(queue.arguments) == Some(QueueKind::Stream);
        let mut changes = Vec::new();
        match item.get(PAUSED) {
            None | Some(Value::Null | Value::Bool(false)) => {}
            Some(Value::Bool(true)) if is_stream => return Err(invalid(PAUSED, "a stream cannot be paused")),
            Some(Value::Bool(true)) => {
                self.require_work_queues("paused queues")?;
                changes.push(AdminOp::SetQueuePaused { name: queue.name.into(), is_paused: true });
            }
            Some(_) => return Err(invalid(PAUSED, "expected true or false")),
        }
        match item.get(PREVIOUS_ARGUMENTS) {
            None | Some(Value::Null) => {}
            Some(Value::Object(previous)) => {
                self.require_work_queues("queue updates")?;
                let previous = values::bounded_table(previous).map(amqp::FieldTable::from);
                let previous = previous.map_err(|error| invalid(PREVIOUS_ARGUMENTS, &error.to_string()))?;
                if !queue.durable || QueueKind::of(&previous).map(|kind| kind == QueueKind::Stream) != Some(is_stream) {
                    return Err(invalid(PREVIOUS_ARGUMENTS, "the queue is not durable, or cannot have had this type"));
                }
                changes.push(AdminOp::UpdateQueue {
                    name: queue.name.into(),
                    arguments: queue.arguments.clone(),
                    previous,
                });
            }
            Some(_) => return Err(invalid(PREVIOUS_ARGUMENTS, "expected an object")),
        }
        Ok(changes)
    }
}
