//! Pauses an existing queue, or changes its arguments.

use std::sync::Arc;

use amqp::table::encode_table;
use amqp::{AMQPValue, Exception, FieldTable, MethodId, ReplyCode};
use bytes::BytesMut;

use crate::arguments::{self, DEDUPLICATION, QUEUE_TYPE};
use crate::equivalence::equal;
use crate::{ConnectionId, PolicyChange, QueueDeclare, QueueKind, QueueRecord, QueueSettings, Topology};

impl Topology {
    /// Pauses or resumes a queue.
    ///
    /// # Errors
    /// 404 if the queue does not exist, and 406 for a stream.
    pub fn set_queue_paused(&mut self, name: &str, is_paused: bool) -> Result<PolicyChange, Exception> {
        let record = self.find_queue(name).ok_or_else(|| self.no_queue(name, MethodId::NONE))?;
        if record.kind == QueueKind::Stream {
            return Err(refused(format!("{} is a stream, which cannot be paused", self.queue_text(name))));
        }
        if record.is_paused == is_paused {
            return Ok(PolicyChange::default());
        }
        let record = Arc::new(QueueRecord { is_paused, ..QueueRecord::clone(record) });
        self.replace_queue(&record);
        Ok(PolicyChange { queues: vec![record], changes_consumer_timeouts: false })
    }

    /// Merges changes into the arguments of a queue, and validates the result. A void value removes an argument. Returns `None` if the
    /// arguments stay the same.
    ///
    /// # Errors
    /// 406 if the result is invalid, or the queue cannot be changed in this way.
    pub fn merge_queue_arguments(
        &self,
        record: &QueueRecord,
        changes: &FieldTable,
    ) -> Result<Option<FieldTable>, Exception> {
        let mut merged = record.arguments.inner().clone();
        for (name, value) in changes {
            // Classic queues are the same with and without the type argument.
            let is_void = matches!(value, AMQPValue::Void);
            let kind = if is_void { Some(QueueKind::Classic) } else { QueueKind::of(changes) };
            if name.as_str() == QUEUE_TYPE && kind == Some(record.kind) {
                continue;
            }
            if is_void {
                merged.remove(name);
            } else if !merged.get(name).is_some_and(|current| equal(current, value)) {
                merged.insert(name.clone(), value.clone());
            }
        }
        let merged = FieldTable::from(merged);
        self.check_queue_update(record, &merged)?;
        let declaration = QueueDeclare {
            name: &record.name,
            server_named: false,
            passive: false,
            durable: true,
            exclusive: false,
            auto_delete: record.auto_delete,
            arguments: &merged,
            connection: ConnectionId(0),
        };
        arguments::check(&declaration, &self.queue_text(&record.name))?;
        Ok(Some(merged).filter(|merged| !is_identical(merged, &record.arguments)))
    }

    /// Sets the current and the previous arguments of a queue, and selects its policies again.
    ///
    /// The queue must have one of the two sets. Otherwise another update was applied first, and nothing changes.
    ///
    /// # Errors
    /// 404 if the queue does not exist, and 406 if it cannot be changed in this way.
    pub fn update_queue(
        &mut self,
        name: &str,
        arguments: &FieldTable,
        previous: &FieldTable,
    ) -> Result<PolicyChange, Exception> {
        let current = self.find_queue(name).ok_or_else(|| self.no_queue(name, MethodId::NONE))?;
        if !is_identical(&current.arguments, previous) && !is_identical(&current.arguments, arguments) {
            return Ok(PolicyChange::default());
        }
        let kind = self.check_queue_update(current, arguments)?;
        let policies = self.policies_for_queue(kind, name);
        let settings = QueueSettings::new(kind, name, arguments, &policies.definition());
        // The default timeout depends on the type.
        let changes_consumer_timeouts =
            (kind, settings.consumer_timeout_ms) != (current.kind, current.settings.consumer_timeout_ms);
        let has_implicit_type = current.has_implicit_type && !arguments.inner().contains_key(QUEUE_TYPE);
        let (arguments, previous_arguments) = (Arc::new(arguments.clone()), Some(previous.clone()));
        let record = QueueRecord {
            arguments,
            previous_arguments,
            kind,
            has_implicit_type,
            policies,
            ..current.with_settings(Arc::new(settings))
        };
        let record = Arc::new(record);
        self.replace_queue(&record);
        Ok(PolicyChange { queues: vec![record], changes_consumer_timeouts })
    }

    /// Returns the new type. Every node applies these rules to a committed update, so a change of them needs a feature level.
    fn check_queue_update(&self, record: &QueueRecord, arguments: &FieldTable) -> Result<QueueKind, Exception> {
        let deduplicates =
            |arguments: &FieldTable| arguments.inner().get(DEDUPLICATION) == Some(&AMQPValue::Boolean(true));
        let reason = match QueueKind::of(arguments) {
            _ if !record.durable => "it is exclusive or not durable",
            None => "x-queue-type must be classic, quorum or stream",
            Some(kind) if (kind == QueueKind::Stream) != (record.kind == QueueKind::Stream) => {
                "the type cannot change to or from stream"
            }
            _ if deduplicates(arguments) != deduplicates(&record.arguments) => "x-message-deduplication cannot change",
            Some(QueueKind::Quorum) if record.auto_delete => "a quorum queue cannot be auto-delete",
            kind @ Some(QueueKind::Quorum) if self.exchange_refusing_type(record.id, kind).is_some() => {
                "a quorum queue cannot be bound to an x-local-random exchange"
            }
            Some(kind) => return Ok(kind),
        };
        Err(refused(format!("cannot update {}: {reason}", self.queue_text(&record.name))))
    }
}

/// Compares the encodings, because a table with a NaN is not equal to itself.
pub(super) fn is_identical(one: &FieldTable, other: &FieldTable) -> bool {
    let [one, other] = [one, other].map(|table| {
        let mut encoded = BytesMut::new();
        encode_table(table, &mut encoded);
        encoded
    });
    one == other
}

fn refused(text: String) -> Exception {
    Exception::new(ReplyCode::PreconditionFailed, text, MethodId::NONE)
}
