//! Changes of the topology, which all go through the log of the metadata.

use std::sync::Arc;

use amqp::methods::AMQPClass;
use amqp::{Exception, MethodId, ReplyCode};
use inboxes::{MetadataInput, ReplyTo};
use metadata::{Applied, Change, Op};
use queue::Token;
use topology::Topology;

use crate::channel::{Channel, Fault, Pending};
use crate::recent_history::Bound;
use crate::session::Session;

/// What a method asks of the topology as it is.
pub(crate) enum Step {
    /// Nothing: all is as wanted.
    Nothing,
    /// A change.
    Change(Op),
}

/// A method that changes the topology.
pub(crate) struct Request {
    /// Its answer; `None` if the client wants none.
    pub(crate) ok: Option<AMQPClass>,
    /// The binding that it makes, if it makes one.
    pub(crate) binds: Option<Box<Bound>>,
}

impl Session {
    /// Makes a change. `look` says what there is to do, or refuses.
    pub(crate) fn change_topology(
        &mut self,
        number: u16,
        Request { ok, binds }: Request,
        look: impl Fn(&Topology) -> Result<Step, Exception>,
    ) -> Result<(), Fault> {
        let step = look(&self.vhost().read())?;
        match step {
            Step::Nothing => self.confirm_existing(number, ok),
            Step::Change(op) => {
                self.log_change(number, op, Pending::Change { ok: ok.map(Box::new), binds });
            }
        }
        Ok(())
    }

    /// Answers a method that found its queue, exchange or binding already in place. Another client may have created it a moment ago,
    /// so the answer waits until the client would find it on every node.
    pub(crate) fn confirm_existing(&mut self, number: u16, ok: Option<AMQPClass>) {
        if ok.is_none() || !self.node.cluster().is_propagating() {
            return self.send_ok(number, ok);
        }
        let reply_to = self.reply_to(number, Pending::Change { ok: ok.map(Box::new), binds: None });
        self.node.cluster().metadata().send(MetadataInput::AwaitPropagation(reply_to));
    }

    /// Sends a change to the log. The channel waits until it has taken effect.
    pub(crate) fn log_change(&mut self, number: u16, op: Op, pending: Pending) {
        let change = Change { vhost: self.vhost().name().into(), op };
        let reply_to = self.reply_to(number, pending);
        self.node.cluster().metadata().send(MetadataInput::Change { change, reply_to: Some(reply_to) });
    }

    /// The channel waits until changes that were asked for before have taken effect.
    pub(crate) fn wait_for_metadata(&mut self, number: u16, pending: Pending) {
        let reply_to = self.reply_to(number, pending);
        self.node.cluster().metadata().send(MetadataInput::Barrier(reply_to));
    }

    fn reply_to(&mut self, number: u16, pending: Pending) -> ReplyTo {
        let token = self.pend(number, pending);
        ReplyTo { handle: Arc::clone(&self.handle), token }
    }

    /// What became of a change. An answer to a channel that was closed meanwhile is passed over.
    pub(crate) fn metadata(&mut self, token: Token, result: Result<Applied, Exception>) {
        let Some((number, pending)) = self.take_pending(token) else { return };
        let answered = match result {
            Ok(applied) => self.repeat(|session| session.changed(number, pending, applied)),
            Err(exception) => Err(exception.into()),
        };
        if let Err(fault) = answered {
            self.fault(number, fault);
        }
    }

    /// Whether a channel waits for a change of the topology, such as the deletion of a queue.
    pub(crate) fn waits_for_change(&self) -> bool {
        let waits =
            |channel: &Channel| matches!(channel.pending, Some(Pending::Change { .. } | Pending::Delete { .. }));
        self.channels.values().any(waits)
    }

    /// Sends the consumer cancellations that waited for a `queue.delete-ok`.
    pub(crate) fn release_cancels(&mut self) {
        if !self.held_cancels.is_empty() && !self.waits_for_change() {
            for local in std::mem::take(&mut self.held_cancels) {
                self.consumer_cancelled(local);
            }
        }
    }

    fn changed(&mut self, number: u16, pending: Pending, applied: Applied) -> Result<(), Fault> {
        match pending {
            Pending::Change { ok, binds } => {
                if let (Applied::Changed, Some(bound)) = (applied, binds) {
                    self.send_recent_history(&bound);
                }
                self.send_ok(number, ok.map(|ok| *ok));
            }
            Pending::DeclareNew { name, declare } => match applied {
                Applied::Changed if declare.nowait => {}
                Applied::Changed => self.declare_ok(number, &name, 0, 0),
                // Another connection was quicker: the queue may have messages by now.
                Applied::Unchanged => self.queue_declare(number, *declare)?,
            },
            Pending::Retry(method) => self.cold_method(number, MethodId::NONE, *method, &[])?,
            pending => {
                tracing::error!(?pending, "internal error: unexpected reply from the metadata store");
                return Err(Exception::new(ReplyCode::InternalError, "", MethodId::NONE).into());
            }
        }
        Ok(())
    }

    fn send_ok(&mut self, number: u16, ok: Option<AMQPClass>) {
        if let Some(ok) = ok {
            self.send(number, ok);
        }
    }
}
